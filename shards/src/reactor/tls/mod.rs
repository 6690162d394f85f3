//! This module defines the TLS settings that the control core gives to shards. It also defines the interface between a
//! driver (a shard's I/O loop) and the TLS library.
//!
//! The types exist even without the feature `tls`, so that drivers need no `cfg` attributes. In such a build, they
//! cannot be constructed.

#[cfg(feature = "tls")]
mod peer;
#[cfg(feature = "tls")]
mod records;
#[cfg(feature = "tls")]
mod session;
#[cfg(feature = "tls")]
mod subject;

use std::io::IoSlice;
#[cfg(feature = "tls")]
use std::sync::Arc;

use bytes::BytesMut;

use crate::front::VerifiedCertificate;
#[cfg(feature = "tls")]
pub use session::provider;

/// A shard's role in a TLS handshake, with its settings.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Tls {
    /// The shard begins the handshake. It sends no server name, so the certificate verifier must not depend on one.
    #[cfg(feature = "tls")]
    Client(Arc<rustls::ClientConfig>),
    /// The other end begins the handshake.
    #[cfg(feature = "tls")]
    Server(Arc<rustls::ServerConfig>),
}

/// The TLS settings of a listener.
#[derive(Debug)]
#[non_exhaustive]
pub struct ListenerTls {
    /// The settings of new connections.
    pub tls: Tls,
    #[cfg(feature = "tls")]
    verifier: Arc<dyn rustls::server::danger::ClientCertVerifier>,
}

#[cfg(feature = "tls")]
impl ListenerTls {
    /// Creates the settings. `verifier` must be the client verifier of `config`; the shard uses it to recheck the
    /// certificates of clients that are already connected.
    pub fn new(
        config: Arc<rustls::ServerConfig>,
        verifier: Arc<dyn rustls::server::danger::ClientCertVerifier>,
    ) -> Self {
        Self { tls: Tls::Server(config), verifier }
    }
}

impl Tls {
    pub(super) fn begin(&self) -> Result<Box<dyn TlsSession>, String> {
        match *self {
            #[cfg(feature = "tls")]
            Self::Client(ref config) => session::client(config),
            #[cfg(feature = "tls")]
            Self::Server(ref config) => session::server(config),
        }
    }

    /// Begins the session of a replication stream, which copies less if the settings allow the extraction of secrets.
    pub(super) fn begin_with_peer(&self) -> Result<Box<dyn TlsSession>, String> {
        #[cfg(feature = "tls")]
        if match self {
            Self::Client(config) => config.enable_secret_extraction,
            Self::Server(config) => config.enable_secret_extraction,
        } {
            return Ok(Box::new(peer::PeerSession::new(self).map_err(session::explain)?));
        }
        self.begin()
    }
}

/// One end of a TLS connection, without I/O. Each error is a string that is ready to be logged.
pub(super) trait TlsSession: Send + Sync {
    fn is_handshaking(&self) -> bool;

    /// Processes received bytes and passes their plaintext to `each`. Returns whether the other end has closed.
    fn decrypt(&mut self, records: &[u8], each: &mut dyn FnMut(&[u8])) -> Result<bool, String>;

    /// Like [`Self::decrypt`], but replaces the `records` with their plaintext. Returns `None`, and leaves them as they
    /// are, if the session cannot do that now.
    fn decrypt_within(&mut self, _records: &mut BytesMut) -> Option<Result<bool, String>> {
        None
    }

    /// Takes out the start of a record whose end has not arrived, for [`Self::decrypt_in_place`]. Returns `None` if the
    /// session cannot decrypt in place.
    fn take_partial_record(&mut self) -> Option<Vec<u8>> {
        None
    }

    /// Like [`Self::decrypt`], but replaces the records in `bytes[from..]` with their plaintext. They must begin with
    /// what [`Self::take_partial_record`] has returned. After an error, nothing is left of them.
    fn decrypt_in_place(&mut self, _bytes: &mut Vec<u8>, _from: usize) -> Result<bool, String> {
        unreachable!("the session has said that it cannot")
    }

    /// Encrypts `plain` and appends the resulting TLS records to `records`, along with any pending TLS protocol
    /// messages. If `is_last` is set, a `close_notify` alert follows. Returns `false` if the session keys have reached
    /// their usage limit, which is 2^24 records with TLS 1.2.
    fn encrypt(&mut self, plain: &[IoSlice<'_>], is_last: bool, records: &mut BytesMut) -> bool;

    /// Returns the client's certificate and its expiry time in ms since 1970, or `None` if the client presented no
    /// certificate.
    fn certificate(&self) -> Result<Option<(VerifiedCertificate, i64)>, String>;

    /// Verifies the client's certificate again, with the new settings in `listener`.
    fn verify(&self, listener: &ListenerTls) -> Result<(), String>;
}
