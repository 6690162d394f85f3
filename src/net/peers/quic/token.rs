//! The dialer's initial QUIC connection id. The id proves that the dialer knows the cluster's secret.
//!
//! This module does no I/O. The id is 8 random bytes and a 12-byte MAC. The MAC covers the random bytes and the kind of
//! TLS key to use ([`TlsCredential`]). By checking the MAC, the acceptor learns which of its TLS keys to present.
//!
//! The acceptor ignores a connection attempt whose id has no valid MAC. A dialer without the secret therefore cannot
//! trigger public-key operations or see the acceptor's public key. An eavesdropper can copy a valid id, but then fails
//! the TLS handshake.

use hmac::{Hmac, Mac as _};
use quinn::ConnectionId;
use sha2::Sha256;

use crate::auth::{NONCE_LEN, QUIC_TOKEN, Secret, TlsCredential};

const RANDOM_LEN: usize = 8;
const TAG_LEN: usize = 12;

/// How a QUIC dialer wants to authenticate. The acceptor learns this from the MAC in the dialer's initial connection
/// id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct DialToken {
    /// Index into the accepting node's list of cluster secrets. It identifies the secret that the dialer used.
    pub secret: usize,
    pub credential: TlsCredential,
}

pub(super) fn seal(secret: &Secret, credential: TlsCredential, nonce: &[u8; NONCE_LEN]) -> ConnectionId {
    let random = &nonce[..RANDOM_LEN];
    let tag = mac(secret, credential, random).finalize().into_bytes();
    ConnectionId::new(&[random, &tag[..TAG_LEN]].concat())
}

pub(super) fn open(secrets: &[Secret], id: &[u8]) -> Option<DialToken> {
    let (random, tag) = id.split_at_checked(RANDOM_LEN).filter(|(_, tag)| tag.len() == TAG_LEN)?;
    let tokens = |secret| {
        [TlsCredential::Derived, TlsCredential::Certificate]
            .map(|credential| DialToken { secret, credential })
    };
    (0..secrets.len()).flat_map(tokens).find(|token| {
        mac(&secrets[token.secret], token.credential, random).verify_truncated_left(tag).is_ok()
    })
}

fn mac(secret: &Secret, credential: TlsCredential, random: &[u8]) -> Hmac<Sha256> {
    secret.mac(QUIC_TOKEN).chain_update(random).chain_update([credential as u8])
}
