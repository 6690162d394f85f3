//! TLS 1.3 configuration for connections between nodes.
//!
//! Both ends authenticate. By default, all nodes derive the same Ed25519 key from the cluster's secret, and present it
//! as a raw public key (RFC 7250). This needs no CA, host name or clock. With a private CA, each node presents its
//! [`Certificate`].

mod certificate;
mod verifier;

use std::sync::Arc;

use highwater_shards::ids::NodeId;
use highwater_shards::reactor::tls::provider;
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::ring::sign;
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};
use zeroize::Zeroizing;

pub use self::certificate::Certificate;
use crate::auth::{Secret, TLS_KEY};

/// The bytes that precede the seed in the PKCS #8 encoding of an Ed25519 private key (RFC 8410).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// A placeholder server name, which rustls requires. It is neither sent nor verified.
pub(crate) const SERVER_NAME: &str = "highwater";

pub(crate) fn server_name() -> ServerName<'static> {
    SERVER_NAME.try_into().expect("it is a valid name")
}

/// Derives a TLS key pair from the cluster secret. All nodes with the same secret get the same key pair.
pub(crate) fn derive_key(secret: &Secret) -> Arc<CertifiedKey> {
    let encoded = Zeroizing::new([PKCS8_PREFIX, &secret.derive(TLS_KEY)[..]].concat());
    let key = sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(&encoded[..])).expect("any 32 bytes are a seed");
    let public = key.public_key().expect("ring provides it").to_vec();
    Arc::new(CertifiedKey::new(vec![public.into()], key))
}

/// How the two ends of a TLS session authenticate each other.
#[derive(Clone, Debug)]
pub(crate) enum TlsTrust {
    /// Both ends authenticate with the same key pair, which is derived from the cluster secret.
    Derived(Arc<CertifiedKey>),
    /// Each end presents a certificate, and both certificates must name the same cluster. If `peer` is set, the remote
    /// certificate must also name that node id.
    Certified { own: Arc<Certificate>, peer: Option<NodeId> },
}

impl TlsTrust {
    /// Returns the TLS settings for the side that opens connections. Session resumption is turned off.
    pub fn client(self, alpn: &[u8]) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()));
        let mut config = builder.with_client_cert_resolver(match self {
            Self::Derived(key) => Arc::new(AlwaysResolvesClientRawPublicKeys::new(key)),
            Self::Certified { own, .. } => Arc::new(SingleCertAndKey::from(Arc::clone(&own.key))),
        });
        config.alpn_protocols = vec![alpn.to_vec()];
        config.enable_sni = false;
        config.resumption = Resumption::disabled();
        config.enable_secret_extraction = true;
        config
    }

    /// Returns the TLS settings for the side that accepts connections. Session resumption is turned off.
    pub fn server(self, alpn: &[u8]) -> ServerConfig {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has TLS 1.3")
            .with_client_cert_verifier(Arc::new(self.clone()));
        let mut config = builder.with_cert_resolver(match self {
            Self::Derived(key) => Arc::new(AlwaysResolvesServerRawPublicKeys::new(key)),
            Self::Certified { own, .. } => Arc::new(SingleCertAndKey::from(Arc::clone(&own.key))),
        });
        config.alpn_protocols = vec![alpn.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        // Shards encrypt the records of their streams themselves.
        config.enable_secret_extraction = true;
        config
    }
}
