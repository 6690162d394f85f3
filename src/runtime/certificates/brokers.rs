//! Verifies the brokers of a mirror's source. Beside what webpki takes, the source's file can accept what old clusters
//! have: certificates that it pins, and certificates of a trusted CA, also of X.509 v1, whose common name it lists.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme};
use x509_cert::der::Decode as _;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::{Certificate, Version};

use super::algorithms::ALGORITHMS;
use super::clients::{bare_key, check_dates, damaged, verify_tls12_with_key, verify_version_1};
use crate::client::pem::Pem;

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

#[derive(Debug)]
pub(crate) struct BrokerVerifier {
    roots: RootCertStore,
    pins: Vec<CertificateDer<'static>>,
    names: Vec<String>,
}

impl BrokerVerifier {
    pub fn new(roots: RootCertStore, pins: Option<&Path>, names: Vec<String>) -> Result<Self, String> {
        let pins = pins.map(|path| Pem::read(path)?.certificates()).transpose()?.unwrap_or_default();
        Ok(Self { roots, pins, names })
    }
}

fn refusal(words: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(std::io::Error::other(words)))).into()
}

impl ServerCertVerifier for BrokerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = ParsedCertificate::try_from(leaf).and_then(|leaf| {
            verify_server_cert_signed_by_trust_anchor(
                &leaf,
                &self.roots,
                intermediates,
                now,
                ALGORITHMS.all,
            )?;
            Ok(verify_server_name(&leaf, host).is_ok())
        });
        // This comes first, since the parser below refuses some of what webpki takes, such as a long serial number.
        if matches!(chain, Ok(true)) {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = Certificate::from_der(leaf).map_err(damaged)?;
        let tbs = parsed.tbs_certificate();
        check_dates(tbs, now)?;
        if self.pins.iter().any(|pin| pin == leaf) {
            return Ok(ServerCertVerified::assertion());
        }
        let lack = if tbs.version() == Version::V1 {
            verify_version_1(&self.roots.roots, leaf, &parsed).map_err(|_| {
                refusal(
                    "its certificate is X.509 v1, and no trusted CA has signed it directly with SHA-256 or better: name \
                     its issuer with `tls_ca`, or the certificate itself with `tls_pin`"
                        .into(),
                )
            })?;
            "is X.509 v1".into()
        } else {
            chain?;
            format!("does not have {} among its alternative names", host.to_str())
        };
        let common = tbs.subject().iter().filter(|part| part.oid == COMMON_NAME).last();
        let common = common.map(|part| String::from_utf8_lossy(part.value.value())).unwrap_or_default();
        if self.names.iter().any(|name| name.eq_ignore_ascii_case(&common)) {
            return Ok(ServerCertVerified::assertion());
        }
        Err(refusal(format!(
            "its certificate {lack}: if it is the right one, name it with `tls_pin`, or its common name {common:?} with `tls_names`"
        )))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match bare_key(leaf) {
            Some(key) => verify_tls12_with_key(message, &key, signed),
            None => verify_tls12_signature(message, leaf, signed, &ALGORITHMS),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match bare_key(leaf) {
            Some(key) => verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS),
            None => verify_tls13_signature(message, leaf, signed, &ALGORITHMS),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
