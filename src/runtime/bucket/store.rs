//! Opens the bucket that the configuration names, and runs requests on it.
//!
//! The library's errors quote addresses and answers, which can hold tokens. So only words of our own leave this file.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_tier::Fault;
use object_store::aws::{AmazonS3Builder, AwsCredential};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    ClientOptions, CredentialProvider, Error, ObjectMeta, ObjectStore, ObjectStoreExt as _, RetryConfig,
};
use zeroize::{Zeroize as _, Zeroizing};

use crate::config::{Remote, read_text};

/// With the retries, a request stays below [`highwater_tier::REQUEST_TIME_MAX`].
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];
const CREDENTIALS_BYTES_MAX: usize = 64 * 1024;

type Variables = BTreeMap<String, Zeroizing<String>>;

pub(super) struct Store {
    objects: Arc<dyn ObjectStore>,
    prefix: Path,
    url: String,
    /// Where the credentials are from, in words.
    source: String,
}

/// The keys of an S3 bucket, which are wiped when the last request has let go of them.
struct Keys(Arc<AwsCredential>);

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Keys(hidden)")
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        if let Some(keys) = Arc::get_mut(&mut self.0) {
            keys.secret_key.zeroize();
            keys.token.zeroize();
        }
    }
}

impl CredentialProvider for Keys {
    type Credential = AwsCredential;

    fn get_credential<'own: 'call, 'call>(&'own self) -> BoxFuture<'call, Result<Arc<AwsCredential>, Error>> {
        Box::pin(async { Ok(Arc::clone(&self.0)) })
    }
}

/// Parses `NAME=value` lines, as in a file for a shell, for systemd or for `~/.aws/credentials`, or a key of Google's.
/// Returns the number of the first line that is neither.
fn parse(text: &str) -> Result<Variables, usize> {
    if text.trim_start().starts_with('{') {
        return Ok(Variables::from([(
            "google_service_account_key".into(),
            Zeroizing::new(text.trim().into()),
        )]));
    }
    let (mut variables, mut is_wanted) = (Variables::new(), true);
    let has_default = text.split(['\n', '\r']).any(|line| line.trim() == "[default]");
    for (number, line) in (1..)
        .zip(text.lines())
        .flat_map(|(number, line)| line.split('\r').map(move |line| (number, line.trim())))
    {
        if line.starts_with('[') {
            is_wanted = if has_default { line == "[default]" } else { variables.is_empty() };
        } else if is_wanted && !line.is_empty() && !line.starts_with(['#', ';']) {
            let (name, value) =
                line.strip_prefix("export ").unwrap_or(line).split_once('=').ok_or(number as usize)?;
            let value = value.trim().trim_matches(['"', '\'']);
            variables.insert(name.trim().to_ascii_lowercase(), Zeroizing::new(value.into()));
        }
    }
    Ok(variables)
}

/// Returns the provider's variables, whose names begin with `family`, and where they are from.
fn variables(config: &Remote, family: &str) -> Result<(Variables, String), String> {
    let (mut all, source) = match &config.credentials_file {
        Some(path) => {
            let parsed = parse(&read_text(path, CREDENTIALS_BYTES_MAX)?);
            let all =
                parsed.map_err(|line| format!("line {line} of {} must be NAME=value", path.display()))?;
            (all, path.display().to_string())
        }
        None => {
            let texts = std::env::vars_os()
                .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
            let all = texts.map(|(name, value)| (name.to_ascii_lowercase(), Zeroizing::new(value))).collect();
            (all, format!("the variables {}*", family.to_ascii_uppercase()))
        }
    };
    all.retain(|name, value| name.starts_with(family) && !value.is_empty());
    Ok((all, source))
}

/// Passes on the variables that a builder knows.
fn configured<B, K: std::str::FromStr>(
    builder: B,
    variables: &Variables,
    set: impl Fn(B, K, &str) -> B,
) -> B {
    let known = variables.iter().filter_map(|(name, value)| Some((name.parse().ok()?, value.as_str())));
    known.fold(builder, |builder, (key, value)| set(builder, key, value))
}

impl Store {
    /// Reads the credentials, and sends no request.
    pub fn open(config: &Remote, url: &str) -> Result<Self, String> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        if scheme == "file" {
            let folder = std::fs::create_dir_all(rest).map_err(|error| error.to_string());
            let files = folder
                .and_then(|()| LocalFileSystem::new_with_prefix(rest).map_err(|error| error.to_string()))?;
            let (objects, source) =
                (Arc::new(files.with_fsync(true).with_automatic_cleanup(true)), "the node's user".into());
            return Ok(Self { objects, prefix: Path::default(), url: url.into(), source });
        }
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::parse(prefix).map_err(|_| "the prefix must not have empty parts, `.` or `..`")?;
        let (family, needed, keys): (_, _, &[&str]) = match scheme {
            "s3" => ("aws_", "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY", &["aws_secret_access_key"]),
            "gs" => (
                "google_",
                "a service account's key",
                &["google_service_account", "google_application_credentials"],
            ),
            _ => (
                "azure_",
                "AZURE_STORAGE_ACCOUNT_KEY",
                &["azure_storage_account_key", "azure_storage_sas_", "azure_client_secret"],
            ),
        };
        let (mut variables, source) = variables(config, family)?;
        if !config.host_identity && !variables.keys().any(|name| keys.iter().any(|key| name.starts_with(key)))
        {
            return Err(format!(
                "there are no credentials in {source}: put {needed} into `storage.remote.credentials_file`, or set \
                 `storage.remote.host_identity` to use the role of this host"
            ));
        }
        // Fails if the embedding program has chosen a provider, which then serves as well.
        _ = Arc::unwrap_or_clone(highwater_shards::reactor::tls::provider()).install_default();
        let is_plain = config.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
        // A host without root certificates can still reach a server without TLS.
        let options = ClientOptions::new()
            .with_timeout(ATTEMPT_TIME_MAX)
            .with_allow_http(is_plain)
            .with_no_system_certificates(is_plain);
        // The library would log the errors that it retries.
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        let mut set = |name: &str, value: &Option<String>| {
            variables.extend(value.clone().map(|value| (name.to_owned(), Zeroizing::new(value))));
        };
        let objects: Result<Arc<dyn ObjectStore>, Error> = match scheme {
            "s3" => {
                let mut take =
                    |name: &str| variables.remove(name).map(|mut value| std::mem::take(&mut *value));
                let (id, secret, token) =
                    (take("aws_access_key_id"), take("aws_secret_access_key"), take("aws_session_token"));
                if config.endpoint.is_some() {
                    variables.retain(|name, _| !name.starts_with("aws_endpoint"));
                }
                let builder = AmazonS3Builder::new().with_client_options(options).with_retry(retry);
                let mut builder =
                    configured(builder, &variables, |to, key, value| to.with_config(key, value));
                builder = config.endpoint.iter().fold(builder, AmazonS3Builder::with_endpoint);
                builder = config.region.iter().fold(builder, AmazonS3Builder::with_region);
                if let Some(secret_key) = secret {
                    let keys =
                        Keys(Arc::new(AwsCredential { key_id: id.unwrap_or_default(), secret_key, token }));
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
                let builder = GoogleCloudStorageBuilder::new().with_client_options(options).with_retry(retry);
                let builder = configured(builder, &variables, |to, key, value| to.with_config(key, value));
                builder.with_bucket_name(bucket).build().map(|store| Arc::new(store) as _)
            }
            _ => {
                set("azure_storage_endpoint", &config.endpoint);
                let builder = MicrosoftAzureBuilder::new().with_client_options(options).with_retry(retry);
                let builder = configured(builder, &variables, |to, key, value| to.with_config(key, value));
                builder.with_container_name(bucket).build().map(|store| Arc::new(store) as _)
            }
        };
        let objects =
            objects.map_err(|_| format!("the credentials in {source} are incomplete or malformed"))?;
        Ok(Self { objects, prefix, url: url.into(), source })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').map(Into::into)).collect()
    }

    fn fault(&self, name: &str, error: &Error) -> Fault {
        let (text, url) = (Zeroizing::new(error.to_string()), &self.url);
        let between = |start: &str, end: char| {
            let found = text.split_once(start)?.1.split(end).next()?;
            (found.len() <= 64 && found.chars().all(|c| c.is_ascii_alphanumeric() || c == ' '))
                .then_some(found)
        };
        let (code, status) = (between("<Code>", '<'), between("status code: ", ':'));
        let is_denied = matches!(error, Error::PermissionDenied { .. } | Error::Unauthenticated { .. })
            || status.is_some_and(|status| status.starts_with("401") || status.starts_with("403"));
        let causes = std::iter::successors(Some(error as &dyn std::error::Error), |cause| cause.source());
        let of_host = causes.filter_map(|cause| cause.downcast_ref::<std::io::Error>()).last();
        match (code, code.or(status)) {
            (Some("NoSuchBucket" | "ContainerNotFound"), _) => {
                Fault::Denied(format!("the bucket of {url} does not exist"))
            }
            (_, answer) if is_denied => {
                let (source, answer) = (&self.source, answer.unwrap_or("access denied"));
                Fault::Denied(format!("{url} refuses the credentials in {source}: {answer}"))
            }
            _ if matches!(error, Error::NotFound { .. }) => Fault::Missing(name.into()),
            (_, Some(answer)) => Fault::Other(format!("{url} answers {answer}")),
            _ => Fault::Other(
                of_host.map_or_else(|| format!("{url} does not answer"), |cause| format!("{url}: {cause}")),
            ),
        }
    }

    /// Runs a request, and again if the server may only have stumbled.
    async fn request<T>(
        &self,
        name: &str,
        attempt: impl AsyncFn(&Path) -> Result<T, Error>,
    ) -> Result<T, Fault> {
        let (path, mut pauses) = (self.path(name), RETRY_PAUSES.into_iter());
        loop {
            match (attempt(&path).await.map_err(|error| self.fault(name, &error)), pauses.next()) {
                (Err(Fault::Other(_)), Some(pause)) => tokio::time::sleep(pause).await,
                (result, _) => return result,
            }
        }
    }

    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Fault> {
        self.request(name, async |path| self.objects.put(path, bytes.clone().into()).await.map(drop)).await
    }

    pub async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Fault> {
        self.request(name, async |path| match range.clone() {
            Some(range) => self.objects.get_range(path, range).await,
            None => self.objects.get(path).await?.bytes().await,
        })
        .await
    }

    pub async fn list(&self, folder: &str) -> Result<Vec<(String, u64)>, Fault> {
        let skipped = self.prefix.parts().count();
        let named = |object: ObjectMeta| {
            (Path::from_iter(object.location.parts().skip(skipped)).to_string(), object.size)
        };
        self.request(folder, async |path| self.objects.list(Some(path)).map_ok(named).try_collect().await)
            .await
    }

    pub async fn delete(&self, names: &[String]) -> Result<(), Fault> {
        self.request("", async |_| {
            let paths = Vec::from_iter(names.iter().map(|name| Ok(self.path(name))));
            let mut results = self.objects.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok(())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read_as_shells_and_the_aws_tools_write_them() {
        for text in [
            "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=s/e=c",
            "# keys\r\nexport AWS_ACCESS_KEY_ID='id'\r\n\r\nexport AWS_SECRET_ACCESS_KEY=\"s/e=c\" \r\n",
            "[other]\naws_access_key_id = x\n[default]\naws_access_key_id = id\naws_secret_access_key = s/e=c\n",
            "[one]\raws_access_key_id=id\raws_secret_access_key=s/e=c\r[two]\raws_access_key_id=x",
        ] {
            let found = parse(text).unwrap();
            assert_eq!(
                (&**found["aws_access_key_id"], &**found["aws_secret_access_key"]),
                ("id", "s/e=c"),
                "{text}"
            );
        }
        assert_eq!(parse("a=b\nsecret").err(), Some(2));
    }

    #[test]
    fn no_provider_is_opened_without_credentials() {
        let file = std::env::temp_dir().join(format!("highwater-credentials-{}", std::process::id()));
        let mut config = Remote::default();
        (config.credentials_file, config.endpoint) = (Some(file.clone()), Some("http://127.0.0.1:1".into()));
        let open = |text: &str, url| {
            std::fs::write(&file, text).unwrap();
            Store::open(&config, url).map(drop)
        };
        for url in ["s3://b/p", "gs://b", "az://b/p/q"] {
            assert!(open("AWS_ACCESS_KEY_ID=id", url).unwrap_err().starts_with("there are no credentials"));
        }
        assert_eq!(
            open("AZURE_STORAGE_ACCOUNT_NAME=a\nAZURE_STORAGE_ACCOUNT_KEY=c2VjcmV0", "az://b/p"),
            Ok(())
        );
        let refusal = open(r#"{"private_key": "hunter2"}"#, "gs://b").unwrap_err();
        assert!(refusal.contains("malformed") && !refusal.contains("hunter2"), "{refusal}");
        std::fs::remove_file(file).unwrap();
    }

    #[test]
    fn faults_quote_neither_addresses_nor_answers() {
        let (objects, prefix) = (Arc::new(object_store::memory::InMemory::new()), Path::default());
        let store = Store { objects, prefix, url: "s3://b".into(), source: "keys".into() };
        let answer = "GET http://h/b?sig=hunter2 - Server returned non-2xx status code: 403 Forbidden: \
                      <Error><Code>SignatureDoesNotMatch</Code><Token>hunter2</Token></Error>";
        let fault = store.fault("x", &Error::Generic { store: "S3", source: answer.into() });
        assert_eq!(
            fault,
            Fault::Denied("s3://b refuses the credentials in keys: SignatureDoesNotMatch".into())
        );
    }
}
