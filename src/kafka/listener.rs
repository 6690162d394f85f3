//! Describes this node's listeners, with only the settings that client sessions need. This module does no I/O.

use std::borrow::Cow;

use highwater_metadata::listeners::DEFAULT_LISTENER;

/// Kafka's `security.protocol`: how a listener protects connections and identifies clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SecurityProtocol {
    /// Connections are not encrypted, and clients do not log in.
    #[default]
    Plaintext,
    /// Connections use TLS. If a client presents a certificate, the certificate identifies the client.
    Ssl,
    /// Clients log in with SASL. Connections are not encrypted.
    SaslPlaintext,
    /// Connections use TLS, and clients log in with SASL.
    SaslSsl,
}

impl SecurityProtocol {
    /// Whether connections are encrypted.
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Ssl | Self::SaslSsl)
    }

    /// Whether clients must log in.
    pub fn has_sasl(self) -> bool {
        matches!(self, Self::SaslPlaintext | Self::SaslSsl)
    }
}

/// One listener for Kafka clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listener {
    /// The name, which is the same on all nodes.
    pub name: Cow<'static, str>,
    /// How connections are protected.
    pub protocol: SecurityProtocol,
}

/// The listener used when a node configures no named listeners.
pub(super) static DEFAULT: Listener =
    Listener { name: Cow::Borrowed(DEFAULT_LISTENER), protocol: SecurityProtocol::Plaintext };

/// The listener for connections from other nodes. These connections were already authenticated on the cluster port.
pub(super) static NODES: Listener =
    Listener { name: Cow::Borrowed(""), protocol: SecurityProtocol::Plaintext };
