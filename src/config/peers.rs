//! The settings of the connections between nodes: transport, timeouts and encryption.

use std::path::PathBuf;
use std::time::Duration;

use super::shape::Keywords;
use super::{Config, Secret, Security};
pub use crate::swim::Encryption;

/// The protocol for RPCs between nodes. Record replication always uses TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Transport {
    /// RPCs use TCP.
    #[default]
    Tcp,
    /// RPCs use QUIC if the other node has this setting too, and TCP otherwise.
    Quic,
}

/// A congestion control algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Congestion {
    /// CUBIC (RFC 9438), which slows down at every lost packet.
    #[default]
    Cubic,
    /// BBR, which keeps its rate on long links that lose packets.
    Bbr,
}

impl Congestion {
    /// Returns the algorithm's name. The Linux kernel uses the same name.
    pub fn name(self) -> &'static str {
        self.word()
    }
}

/// The `cluster.tcp` section. Its timeouts and intervals also apply to QUIC.
#[derive(Debug, Clone, PartialEq)]
pub struct Tcp {
    /// Number of pooled RPC connections to each peer, from 1 to 3.
    pub connections_per_peer: u32,
    /// Time limit for resolving a name, connecting and authenticating.
    pub connect_timeout: Duration,
    /// Time without RPCs after which a connection is closed.
    pub idle_timeout: Duration,
    /// How long a peer may be silent before a keepalive probe is sent.
    pub keepalive: Duration,
    /// How long a peer may be silent before it is considered dead. It must be at least twice `keepalive`.
    pub keepalive_timeout: Duration,
    /// The congestion control of TCP. `None` means the host's default.
    pub congestion: Option<Congestion>,
}

impl Default for Tcp {
    fn default() -> Self {
        Self {
            connections_per_peer: 2,
            connect_timeout: Duration::from_secs(3),
            idle_timeout: Duration::from_secs(60),
            keepalive: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
            congestion: None,
        }
    }
}

/// The `cluster.quic` section.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Quic {
    /// The congestion control of QUIC.
    pub congestion: Congestion,
}

/// The `security.peer_*` settings. `ca_file`, `cert_file` and `key_file` are either all set or all unset.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct PeerSecurity {
    /// The policy for encrypting traffic between nodes.
    pub encryption: Encryption,
    /// The CAs that sign the certificates of nodes.
    pub ca_file: Option<PathBuf>,
    /// This node's certificate, followed by the intermediate CAs.
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key.
    pub key_file: Option<PathBuf>,
}

impl Keywords for Transport {
    const ALL: &'static [(&'static str, Self)] = &[("tcp", Self::Tcp), ("quic", Self::Quic)];
}

impl Keywords for Congestion {
    const ALL: &'static [(&'static str, Self)] = &[("cubic", Self::Cubic), ("bbr", Self::Bbr)];
}

impl Keywords for Encryption {
    const ALL: &'static [(&'static str, Self)] =
        &[("on", Self::On), ("required", Self::Required), ("off", Self::Off)];
}

impl Security {
    /// Returns the path of the file that holds a second cluster secret during a rotation. The path is
    /// `cluster_secret_next_file` if it is set, and otherwise `cluster_secret_file` with `.next` appended.
    pub fn next_secret_file(&self) -> Option<PathBuf> {
        self.cluster_secret_next_file.clone().or_else(|| {
            let mut path = self.cluster_secret_file.clone()?;
            path.as_mut_os_string().push(".next");
            Some(path)
        })
    }

    /// Reads the second secret, which is also accepted during a rotation. Returns `None` if its file does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain a valid secret.
    pub fn next_secret(&self) -> Result<Option<Secret>, String> {
        let path = self.next_secret_file().filter(|path| path.try_exists().unwrap_or(true));
        path.as_deref()
            .map(Secret::read)
            .transpose()
            .map_err(|why| format!("security.cluster_secret_next_file: {why}"))
    }
}

impl Config {
    pub(super) fn peer_contradictions(&self, out: &mut Vec<(&'static [&'static str], String)>) {
        let (tcp, peer) = (&self.cluster.tcp, &self.security.peer);
        let files = [&peer.ca_file, &peer.cert_file, &peer.key_file].into_iter().flatten().count();
        let has_quic = self.cluster.transport == Transport::Quic;
        let mut refuse = |applies: bool, keys: &'static [&'static str], why: &str| {
            out.extend(applies.then(|| (keys, why.into())));
        };
        refuse(
            tcp.keepalive_timeout / 2 < tcp.keepalive,
            &["cluster.tcp.keepalive_timeout_ms", "cluster.tcp.keepalive_ms"],
            "`cluster.tcp.keepalive_timeout_ms` must be at least twice `cluster.tcp.keepalive_ms`",
        );
        refuse(
            matches!(files, 1 | 2),
            &["security.peer_ca_file", "security.peer_cert_file", "security.peer_key_file"],
            "set all of `security.peer_ca_file`, `peer_cert_file` and `peer_key_file`, or none",
        );
        refuse(
            peer.encryption == Encryption::Off && (has_quic || files > 0),
            &["security.peer_encryption", "cluster.transport", "security.peer_cert_file"],
            "QUIC and certificates between nodes need `security.peer_encryption: on` or `required`",
        );
        refuse(
            peer.encryption == Encryption::Required && cfg!(not(feature = "tls")),
            &["security.peer_encryption"],
            "`security.peer_encryption: required` needs a build with the feature `tls`",
        );
        refuse(
            has_quic && cfg!(not(feature = "quic")),
            &["cluster.transport"],
            "`cluster.transport: quic` needs a build with the feature `quic`",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cannot_work_together_are_refused() {
        for (text, why) in [
            ("cluster: {tcp: {keepalive_ms: 4s}}", "at least twice"),
            ("security: {peer_ca_file: ca.pem}", "or none"),
            ("cluster: {transport: quic}\nsecurity: {peer_encryption: off}", "QUIC and certificates"),
        ] {
            let refusal = Config::from_yaml(text).unwrap_err().to_string();
            assert!(refusal.contains(why), "{refusal}");
        }
    }
}
