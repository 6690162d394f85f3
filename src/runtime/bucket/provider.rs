//! Makes the library's client for the bucket that the configuration names.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use object_store::aws::{AmazonS3Builder, AwsCredential, Checksum};
use object_store::azure::{AzureCredentialProvider, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Certificate, ClientOptions, CredentialProvider, Error, ObjectStore, RetryConfig};
use zeroize::{Zeroize as _, Zeroizing};

use super::checksums::Md5Connector;
use super::credentials::{self, CredentialVariables};
use super::hashing::S3Crypto;
use super::stalls::WatchedConnector;
use crate::config::{Remote, read_text};

/// Includes the TLS handshake, whose round trips take seconds on a narrow link that is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const CA_BYTES_MAX: usize = 1 << 20;

pub(super) struct Provider {
    pub objects: Arc<dyn ObjectStore>,
    pub prefix: Path,
    /// Where the credentials are from, in words.
    pub source: String,
    pub needs_md5: bool,
    pub azure: Option<AzureCredentialProvider>,
}

/// The keys of an S3 bucket, which are wiped when the last request has let go of them.
struct S3Keys(Arc<AwsCredential>);

impl std::fmt::Debug for S3Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("S3Keys(hidden)")
    }
}

impl Drop for S3Keys {
    fn drop(&mut self) {
        if let Some(keys) = Arc::get_mut(&mut self.0) {
            keys.secret_key.zeroize();
            keys.token.zeroize();
        }
    }
}

impl CredentialProvider for S3Keys {
    type Credential = AwsCredential;

    fn get_credential<'own: 'call, 'call>(&'own self) -> BoxFuture<'call, Result<Arc<AwsCredential>, Error>> {
        Box::pin(async { Ok(Arc::clone(&self.0)) })
    }
}

fn certificates(path: &std::path::Path) -> Result<Vec<Certificate>, String> {
    let all = Certificate::from_pem_bundle(read_text(path, CA_BYTES_MAX)?.as_bytes()).ok();
    all.filter(|all| !all.is_empty())
        .ok_or_else(|| format!("{} must hold certificates in PEM", path.display()))
}

/// Passes on the variables that a builder knows.
fn configured<B, K: std::str::FromStr>(
    builder: B,
    variables: &CredentialVariables,
    set: impl Fn(B, K, &str) -> B,
) -> B {
    let known = variables.iter().filter_map(|(name, value)| Some((name.parse().ok()?, value.as_str())));
    known.fold(builder, |builder, (key, value)| set(builder, key, value))
}

impl Provider {
    /// Reads the credentials, and sends no request. `deletes_singly` is for an S3 without DeleteObjects.
    pub fn open(config: &Remote, url: &str, deletes_singly: bool) -> Result<Self, String> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        if scheme == "file" {
            let folder = std::fs::create_dir_all(rest).map_err(|error| error.to_string());
            let files = folder
                .and_then(|()| LocalFileSystem::new_with_prefix(rest).map_err(|error| error.to_string()))?;
            let (objects, source) =
                (Arc::new(files.with_fsync(true).with_automatic_cleanup(true)), "the node's user".into());
            return Ok(Self { objects, prefix: Path::default(), source, needs_md5: false, azure: None });
        }
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::parse(prefix).map_err(|_| "the prefix must not have empty parts, `.` or `..`")?;
        let (mut variables, source) = credentials::read(config, scheme)?;
        // Fails if the embedding program has chosen a provider, which then serves as well.
        _ = Arc::unwrap_or_clone(highwater_shards::reactor::tls::provider()).install_default();
        let is_plain = config.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
        // A host without root certificates can still reach a server without TLS.
        let options = ClientOptions::new()
            .with_timeout_disabled()
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_allow_http(is_plain)
            .with_no_system_certificates(is_plain);
        let roots = config.ca_file.as_deref().map(certificates).transpose()?.unwrap_or_default();
        let options = roots.into_iter().fold(options, ClientOptions::with_root_certificate);
        // The library would log the errors that it retries.
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        let mut set = |name: &str, value: &Option<String>| {
            variables.extend(value.clone().map(|value| (name.to_owned(), Zeroizing::new(value))));
        };
        let mut azure = None;
        let objects: Result<Arc<dyn ObjectStore>, Error> = match scheme {
            "s3" => {
                let mut take =
                    |name: &str| variables.remove(name).map(|mut value| std::mem::take(&mut *value));
                let (id, secret, token) =
                    (take("aws_access_key_id"), take("aws_secret_access_key"), take("aws_session_token"));
                if config.endpoint.is_some() {
                    variables.retain(|name, _| !name.starts_with("aws_endpoint"));
                }
                let builder = AmazonS3Builder::new()
                    .with_crypto_provider(Arc::new(S3Crypto))
                    .with_http_connector(WatchedConnector)
                    .with_client_options(options)
                    .with_retry(retry);
                // Object Lock demands a checksum, and the signature needs this one anyway.
                let is_unchecked =
                    variables.get("aws_checksum_algorithm").is_some_and(|name| name.as_str() == "none");
                variables.retain(|name, _| !is_unchecked || name != "aws_checksum_algorithm");
                let builder =
                    if is_unchecked { builder } else { builder.with_checksum_algorithm(Checksum::SHA256) };
                let mut builder =
                    configured(builder, &variables, |to, key, value| to.with_config(key, value));
                builder = config.endpoint.iter().fold(builder, AmazonS3Builder::with_endpoint);
                builder = config.region.iter().fold(builder, AmazonS3Builder::with_region);
                if deletes_singly {
                    builder = builder.with_disable_bulk_delete(true);
                }
                if let Some(secret_key) = secret {
                    let keys =
                        S3Keys(Arc::new(AwsCredential { key_id: id.unwrap_or_default(), secret_key, token }));
                    if keys.0.key_id.is_empty()
                        || ![Some(&keys.0.key_id), keys.0.token.as_ref()]
                            .iter()
                            .flatten()
                            .all(|text| text.bytes().all(|byte| byte.is_ascii_graphic()))
                    {
                        return Err(format!(
                            "AWS_ACCESS_KEY_ID is missing in {source}, or it or the token has stray characters"
                        ));
                    }
                    builder = builder.with_credentials(Arc::new(keys));
                }
                builder.with_bucket_name(bucket).build().map(|store| Arc::new(store) as _)
            }
            "gs" => {
                set("google_base_url", &config.endpoint);
                let builder = GoogleCloudStorageBuilder::new()
                    .with_http_connector(Md5Connector)
                    .with_client_options(options)
                    .with_retry(retry);
                let builder = configured(builder, &variables, |to, key, value| to.with_config(key, value));
                builder.with_bucket_name(bucket).build().map(|store| Arc::new(store) as _)
            }
            _ => {
                set("azure_storage_endpoint", &config.endpoint);
                let builder = MicrosoftAzureBuilder::new()
                    .with_http_connector(Md5Connector)
                    .with_client_options(options)
                    .with_retry(retry);
                let builder = configured(builder, &variables, |to, key, value| to.with_config(key, value));
                let store = builder.with_container_name(bucket).build();
                azure = store.as_ref().ok().map(|store| Arc::clone(store.credentials()));
                store.map(|store| Arc::new(store) as _)
            }
        };
        let objects =
            objects.map_err(|_| format!("the credentials in {source} are incomplete or malformed"))?;
        Ok(Self { objects, prefix, source, needs_md5: scheme != "s3", azure })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_provider_is_opened_without_credentials() {
        let file = std::env::temp_dir().join(format!("highwater-credentials-{}", std::process::id()));
        let mut config = Remote::default();
        (config.credentials_file, config.endpoint) = (Some(file.clone()), Some("http://127.0.0.1:1".into()));
        let open = |text: &str, url| {
            std::fs::write(&file, text).unwrap();
            Provider::open(&config, url, false).map(drop)
        };
        let near = "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY_OLD=x\nGOOGLE_SERVICE_ACCOUNT_EMAIL=x\n\
                    AZURE_STORAGE_ACCOUNT_NAME=a\nAZURE_STORAGE_SAS_URL=x\nAZURE_CLIENT_SECRET=x";
        for url in ["s3://b/p", "gs://b", "az://b/p/q"] {
            assert!(open(near, url).unwrap_err().starts_with("there are no credentials"));
        }
        assert_eq!(
            open("AZURE_STORAGE_ACCOUNT_NAME=a\nAZURE_STORAGE_ACCOUNT_KEY=c2VjcmV0", "az://b/p"),
            Ok(())
        );
        let refusal = open(r#"{"private_key": "hunter2"}"#, "gs://b").unwrap_err();
        assert!(refusal.contains("malformed") && !refusal.contains("hunter2"), "{refusal}");
        std::fs::remove_file(file).unwrap();
    }
}
