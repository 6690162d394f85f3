//! TLS sessions on rustls. They use the buffered API of rustls, which can pack several plaintext buffers into one TLS
//! record.

use std::io::{BufRead as _, IoSlice, Write as _};
use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, cipher_suite, kx_group};
use rustls::pki_types::UnixTime;
use rustls::{
    AlertDescription as Alert, CertificateError, ClientConfig, ClientConnection, Connection, Error,
    ServerConfig, ServerConnection,
};
use x509_cert::certificate::Certificate;
use x509_cert::der::Decode as _;

use super::subject::as_in_java;
use super::{ListenerTls, TlsSession};
use crate::front::{ClientCertificate, VerifiedCertificate};
use crate::sort;

/// Returns the crypto provider for all TLS in a node: the `ring` crate, with the fastest ciphers first.
pub fn provider() -> Arc<CryptoProvider> {
    let fastest = [
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ];
    #[allow(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but encrypts 50 % faster than aws-lc"
    )]
    let mut provider = ring::default_provider();
    sort::by_key(&mut provider.cipher_suites, |suite| !fastest.contains(suite));
    // P-384 is left out: it is six times slower than X25519, and rustls would otherwise prefer it.
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    Arc::new(provider)
}

pub(super) fn client(config: &Arc<ClientConfig>) -> Result<Box<dyn TlsSession>, String> {
    boxed(ClientConnection::new(Arc::clone(config), Ipv4Addr::UNSPECIFIED.into()).map(Connection::from))
}

pub(super) fn server(config: &Arc<ServerConfig>) -> Result<Box<dyn TlsSession>, String> {
    boxed(ServerConnection::new(Arc::clone(config)).map(Connection::from))
}

fn boxed(connection: Result<Connection, Error>) -> Result<Box<dyn TlsSession>, String> {
    let mut connection = connection.map_err(explain)?;
    // The driver bounds what it encrypts at a time.
    connection.set_buffer_limit(None);
    Ok(Box::new(connection))
}

impl TlsSession for Connection {
    fn is_handshaking(&self) -> bool {
        rustls::CommonState::is_handshaking(self)
    }

    fn decrypt(&mut self, mut records: &[u8], each: &mut dyn FnMut(&[u8])) -> Result<bool, String> {
        while !records.is_empty() {
            let read = self.read_tls(&mut records).map_err(|error| error.to_string())?;
            let state = self.process_new_packets().map_err(explain)?;
            let mut reader = self.reader();
            while let Ok(plain @ [_, ..]) = reader.fill_buf() {
                each(plain);
                let len = plain.len();
                reader.consume(len);
            }
            if read == 0 || state.peer_has_closed() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn encrypt(&mut self, plain: &[IoSlice<'_>], is_last: bool, records: &mut BytesMut) -> bool {
        let len = plain.iter().map(|part| part.len()).sum();
        let is_taken = len == 0 || self.writer().write_vectored(plain).ok() == Some(len);
        if is_last {
            self.send_close_notify();
        }
        while self.wants_write() {
            self.write_tls(&mut (&mut *records).writer()).expect("a buffer takes all bytes");
        }
        is_taken
    }

    fn certificate(&self) -> Result<Option<(VerifiedCertificate, i64)>, String> {
        let Some([leaf, ..]) = self.peer_certificates() else { return Ok(None) };
        let leaf = Certificate::from_der(leaf).map_err(|e| format!("its certificate cannot be read: {e}"))?;
        let leaf = leaf.tbs_certificate();
        let expiry_ms = leaf.validity().not_after.to_unix_duration().as_millis();
        let certificate = ClientCertificate { subject: leaf.subject().to_string() };
        let certified = VerifiedCertificate { certificate, java_subject: as_in_java(leaf.subject()) };
        Ok(Some((certified, i64::try_from(expiry_ms).unwrap_or(i64::MAX))))
    }

    fn verify(&self, listener: &ListenerTls) -> Result<(), String> {
        match self.peer_certificates() {
            Some([leaf, chain @ ..]) if listener.verifier.offer_client_auth() => {
                listener.verifier.verify_client_cert(leaf, chain, UnixTime::now()).map(drop).map_err(explain)
            }
            _ if listener.verifier.client_auth_mandatory() => Err(explain(Error::NoCertificatesPresented)),
            _ => Ok(()),
        }
    }
}

/// Turns a TLS error into a log message that names the remote end's mistake and the remedy.
pub(super) fn explain(error: Error) -> String {
    let cause = match &error {
        Error::NoCertificatesPresented => {
            "it shows no certificate, and this listener requires one: give it a certificate from a trusted CA; a \
             client also holds back a certificate whose CA is not in this node's CA file, or whose key is DSA, RSA-PSS or Ed448"
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "its certificate is not signed by a trusted CA: add that CA to this node's CA file, and let the client show \
             its intermediate CAs"
        }
        Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
            "its certificate has expired: renew it"
        }
        Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => "its certificate is not valid yet: compare the clocks",
        Error::InvalidCertificate(CertificateError::Other(why)) => {
            return format!("its certificate is refused: {why}");
        }
        Error::InvalidCertificate(_) => "its certificate is refused",
        Error::AlertReceived(Alert::UnknownCA) => {
            "it does not trust this node's certificate: give it the CA, and put intermediate CAs into the certificate file"
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            "it finds this node's certificate expired: renew it"
        }
        Error::AlertReceived(Alert::BadCertificate | Alert::CertificateUnknown) => {
            "it refuses this node's certificate: it must trust the CA, and connect by a name that the certificate has"
        }
        Error::PeerIncompatible(_) => {
            "it offers no acceptable version or cipher: it needs TLS 1.2 or 1.3 with X25519 or P-256, and AES-GCM or ChaCha20"
        }
        _ => return error.to_string(),
    };
    format!("{cause} ({error})")
}
