//! Mutual authentication between nodes: both prove that they know the cluster's secret. This module does no I/O.
//!
//! # Handshake
//!
//! The dialer opens the connection, and the acceptor answers. All messages have a fixed size. A *code* is 0 to accept
//! the connection, or else the number of a [`Refusal`].
//!
//! | from | bytes | what |
//! |---|---|---|
//! | dialer | [`HELLO_LEN`] | hello: version, identity, the node it means to reach, a nonce of 256 bits |
//! | acceptor | [`HELLO_LEN`] | hello: the same fields, a nonce of its own |
//! | dialer | [`PROOF_LEN`] | HMAC-SHA256(secret, "dialer" , both hellos) |
//! | acceptor | [`VERDICT_LEN`] | a code, and HMAC-SHA256(secret, "acceptor", both hellos, dialer's proof, code) |
//! | dialer | [`OPEN_LEN`] | a code, and an authentication tag over it, computed as for a frame |
//!
//! The two HMACs are the *proofs*. Each covers both hellos, so a modified, replayed or reflected message fails. The
//! acceptor gives no reason for a refusal until the dialer's proof is verified.
//!
//! On QUIC, TLS already authenticates both ends and prevents replays, so two messages suffice. The dialer sends its
//! hello with a proof of that hello alone. The acceptor answers with its hello, code and proof.
//!
//! # After the handshake
//!
//! The dialer's hello selects one [`Purpose`] for the connection:
//!
//! - An RPC connection carries frames. Each frame ends with a tag: a MAC over its sequence number and bytes
//!   ([`session::FrameKey`]). Each direction has its own key, derived from the secret and the handshake (RFC 5869).
//! - A stream between two shards carries raw bytes. Each end accepts a stream only if its committed metadata lists the
//!   other node's current process.
//! - A Kafka connection carries the dialer's Kafka requests.
//!
//! The hellos also negotiate encryption. If the nodes agree to encrypt, TLS 1.3 starts on the same socket, and frames
//! have no tags. Otherwise an attacker on the network can read frames, and can read or change a stream.

mod handshake;
mod hello;
#[cfg_attr(not(internals), doc(hidden))]
pub mod session;
#[cfg(test)]
pub(crate) mod tests;
mod transport_params;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use zeroize::Zeroizing;

pub use handshake::Refusal;
#[cfg_attr(not(internals), doc(hidden))]
pub use handshake::{
    Acceptor, Dialer, HandshakeError, HandshakeOutcome, KnownPeer, OPEN_LEN, PROOF_LEN, PeerLookup,
    VERDICT_LEN,
};
pub use hello::{ClusterId, DiskId, PeerIdentity, VERSION};
#[cfg_attr(not(internals), doc(hidden))]
pub use hello::{HELLO_LEN, NONCE_LEN, Purpose};
pub(crate) use hello::{TransportOffer, VERSION_KAFKA};
pub use highwater_gossip::Encryption;
#[cfg(feature = "tls")]
pub(crate) use transport_params::TlsCredential;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{HandshakeOutcome as Judged, KnownPeer as Known, PeerLookup as Knows};

/// Minimum length of a secret, in bytes. 32 random bytes are better.
#[cfg_attr(not(internals), doc(hidden))]
pub const SECRET_LEN_MIN: usize = 16;

const LABEL_LEN: usize = 24;
/// A prefix that states the purpose of a MAC (domain separation). All labels have the same length, so no label is a
/// prefix of another, and MACs for different purposes never have the same input.
type MacLabel = [u8; LABEL_LEN];
const PROOF_OF_DIALER: &MacLabel = b"highwater peers: dialer ";
const PROOF_OF_ACCEPTOR: &MacLabel = b"highwater peers: accept ";
const EXTRACT: &MacLabel = b"highwater peers: session";
const KEY_OF_DIALER: &MacLabel = b"highwater peers: from d ";
const GOSSIP_KEY: &MacLabel = b"highwater gossip: secret";
const GOSSIP_NUMBER: &MacLabel = b"highwater gossip: number";
const KEY_OF_ACCEPTOR: &MacLabel = b"highwater peers: from a ";
const TLS_BINDING: &MacLabel = b"highwater peers: binding";
#[cfg(feature = "tls")]
pub(crate) const TLS_KEY: &MacLabel = b"highwater peers: tls key";
#[cfg(feature = "quic")]
pub(crate) const QUIC_TOKEN: &MacLabel = b"highwater quic: initial ";
#[cfg(feature = "quic")]
pub(crate) const QUIC_RESET: &MacLabel = b"highwater quic: reset   ";
#[cfg(feature = "quic")]
const PROOF_OVER_QUIC: &MacLabel = b"highwater quic: dialer  ";

/// The secret that all nodes of a cluster share. It is wiped when it is dropped, and can be neither copied nor printed.
pub struct Secret {
    /// The HMAC state, keyed with the secret. The state is wiped on drop. It is boxed so that moving a `Secret` leaves
    /// no copy of the state in memory.
    keyed: Box<Hmac<Sha256>>,
}

/// The secret is too short.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the cluster secret has {len} bytes but needs at least {SECRET_LEN_MIN}: make one with \
     `head -c 32 /dev/urandom | base64`"
)]
pub struct WeakSecret {
    /// Length of the rejected secret, in bytes.
    pub len: usize,
}

impl Secret {
    /// Creates the secret from `bytes`, which the caller has to wipe afterwards.
    pub fn new(bytes: &[u8]) -> Result<Self, WeakSecret> {
        if bytes.len() < SECRET_LEN_MIN {
            return Err(WeakSecret { len: bytes.len() });
        }
        Ok(Self { keyed: keyed(bytes) })
    }

    /// Derives the key for gossip messages from this secret, and returns `(key id, key)`. All nodes get the same pair.
    /// Neither value reveals anything about the secret.
    pub fn gossip_key(&self) -> (u8, Zeroizing<[u8; 32]>) {
        (self.derive(GOSSIP_NUMBER)[0], self.derive(GOSSIP_KEY))
    }

    /// Derives a key from the secret, for the purpose that `label` names.
    pub(crate) fn derive(&self, label: &MacLabel) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.mac(label).finalize().into_bytes().into())
    }

    /// Starts a MAC over `label`.
    pub(crate) fn mac(&self, label: &MacLabel) -> Hmac<Sha256> {
        (*self.keyed).clone().chain_update(label)
    }

    /// Starts a MAC over `label` and the hello messages of the dialer and the acceptor.
    fn over(&self, label: &MacLabel, dialer: &[u8; HELLO_LEN], acceptor: &[u8; HELLO_LEN]) -> Hmac<Sha256> {
        self.mac(label).chain_update(dialer).chain_update(acceptor)
    }
}

fn keyed(key: &[u8]) -> Box<Hmac<Sha256>> {
    Box::new(Hmac::new_from_slice(key).expect("HMAC takes keys of any length"))
}
