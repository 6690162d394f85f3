//! Builds the rustls settings of a listener from the contents of its certificate and key files.

use std::sync::Arc;

use highwater_shards::reactor::tls::{ListenerTls, provider};
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{ServerConfig, SignatureAlgorithm};
use x509_cert::certificate::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::time::Time;

use super::clients::ClientVerifier;
use super::{CertificateFiles, ExpectedSubject, LoadedCertificate};
use crate::config::ClientAuth;

pub(super) fn build(
    files: &CertificateFiles,
    client_auth: ClientAuth,
    subject: Option<&ExpectedSubject>,
) -> Result<LoadedCertificate, String> {
    let identity = files.chain.with_key(&files.key)?;
    let leaf = &identity.cert[0];
    let parsed = Certificate::from_der(leaf).map_err(|e| files.chain.fault(format!("is not X.509: {e}")))?;
    let validity = parsed.tbs_certificate().validity();
    let seconds = |time: Time| i64::try_from(time.to_unix_duration().as_secs()).unwrap_or(i64::MAX);

    let mut warnings = Vec::new();
    let names = |host: &str| {
        verify_server_name(&ParsedCertificate::try_from(leaf).ok()?, &ServerName::try_from(host).ok()?).ok()
    };
    if let Some(ExpectedSubject::Host(host)) = subject
        && names(host).is_none()
    {
        warnings.push(format!(
            "the advertised host {host} is not among the certificate's subject alternative names, so clients will refuse \
             it: add the name, or advertise another"
        ));
    }
    if identity.key.algorithm() == SignatureAlgorithm::RSA {
        warnings.push(
            "with an RSA key, each new connection holds up a shard six times as long as with P-256".into(),
        );
    }

    let mut for_peers = None;
    if let (Some(ExpectedSubject::Node(node)), Some(cas)) = (subject, &files.client_cas) {
        let checked = crate::net::tls::Certificate::new(Arc::new(identity.clone()), cas.roots()?, *node);
        for_peers =
            Some(Arc::new(checked.map_err(|why| files.chain.fault(format!("cannot be used: {why}")))?));
    }

    let verifier = match &files.client_cas {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(cas) => Arc::new(ClientVerifier::new(cas, client_auth)?),
    };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has ciphers for TLS 1.2 and 1.3")
        .with_client_cert_verifier(Arc::clone(&verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    config.ignore_client_order = true;
    // A resumed handshake is barely cheaper than a full one, and would skip the check of the client's certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    let tls = Arc::new(ListenerTls::new(Arc::new(config), verifier));
    Ok(LoadedCertificate {
        tls,
        for_peers,
        valid_s: seconds(validity.not_before)..seconds(validity.not_after),
        warnings,
    })
}
