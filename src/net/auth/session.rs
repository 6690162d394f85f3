//! The keys of one connection, and the tag at the end of each of its frames.
//!
//! This module is pure. A tag is an HMAC-SHA256 over the frame's sequence number and the frame's bytes, truncated to
//! [`TAG_LEN`] bytes. The sequence number has 8 bytes, is little endian, and counts from 0 in each direction.
//!
//! The tag check fails for:
//!
//! - a modified frame;
//! - a frame that is replayed, is reordered or follows a missing frame, because its sequence number is wrong;
//! - a frame from another connection or the opposite direction, because each direction of each connection has its own
//!   key.

use hmac::{Hmac, Mac};
use sha2::Sha256;
use zeroize::Zeroizing;

use super::{EXTRACT, HELLO_LEN, KEY_OF_ACCEPTOR, KEY_OF_DIALER, MacLabel, Secret, keyed};

/// Length of a frame's authentication tag, a truncated HMAC-SHA256, in bytes.
pub const TAG_LEN: usize = 16;

/// The state for authenticating frames in one direction of a connection. It holds a key and the sequence number of the
/// next frame. The key is wiped on drop, and can be neither copied nor printed.
pub struct FrameKey {
    /// The keyed HMAC state; `None` if frames have no tags.
    keyed: Option<Box<Hmac<Sha256>>>,
    next: u64,
}

/// The frame was modified in transit, or is out of sequence. The connection has to be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a frame was altered in transit, or arrived out of order")]
pub struct BadTag;

impl FrameKey {
    pub(crate) fn has_tags(&self) -> bool {
        self.keyed.is_some()
    }

    /// Returns the tag for `frame`, which has to be the next frame that is sent.
    pub fn sign(&mut self, frame: &[u8]) -> [u8; TAG_LEN] {
        let full = self.mac(frame).finalize().into_bytes();
        self.next += 1;
        let mut tag = [0; TAG_LEN];
        tag.copy_from_slice(&full[..TAG_LEN]);
        tag
    }

    /// Checks `tag` to verify that `frame` is unmodified and is next in sequence. The check takes constant time for a
    /// given frame length, so its timing reveals nothing.
    pub fn verify(&mut self, frame: &[u8], tag: &[u8]) -> Result<(), BadTag> {
        if tag.len() != TAG_LEN {
            return Err(BadTag);
        }
        self.mac(frame).verify_truncated_left(tag).map_err(|_| BadTag)?;
        self.next += 1;
        Ok(())
    }

    fn mac(&self, frame: &[u8]) -> Hmac<Sha256> {
        let mut mac = self.keyed.as_deref().expect("the frames have tags").clone();
        mac.update(&self.next.to_le_bytes());
        mac.update(frame);
        mac
    }
}

/// The two frame authentication keys that one end of a connection holds: one for sending and one for receiving.
pub struct Keys {
    /// Signs the frames that this end sends.
    pub send: FrameKey,
    /// Verifies the frames that this end receives.
    pub receive: FrameKey,
}

impl Keys {
    /// Returns keys that add no MAC to frames. Use them on TLS connections, where TLS already authenticates the data.
    pub(crate) fn untagged() -> Self {
        Self { send: FrameKey { keyed: None, next: 0 }, receive: FrameKey { keyed: None, next: 0 } }
    }
}

/// Derives a connection's keys from the cluster secret and the whole handshake. Returns the dialer's keys if
/// `is_dialer` is set, and the acceptor's otherwise.
pub(super) fn keys(
    secret: &Secret,
    dialer: &[u8; HELLO_LEN],
    acceptor: &[u8; HELLO_LEN],
    dialer_proof: &[u8],
    acceptor_proof: &[u8],
    is_dialer: bool,
) -> Keys {
    let mut extract = secret.over(EXTRACT, dialer, acceptor);
    extract.update(dialer_proof);
    extract.update(acceptor_proof);
    let root: Zeroizing<[u8; 32]> = Zeroizing::new(extract.finalize().into_bytes().into());
    let root = keyed(&root[..]);
    let expand = |label: &MacLabel| {
        let mut mac = (*root).clone();
        mac.update(label);
        let key: Zeroizing<[u8; 32]> = Zeroizing::new(mac.finalize().into_bytes().into());
        FrameKey { keyed: Some(keyed(&key[..])), next: 0 }
    };
    let (from_dialer, from_acceptor) = (expand(KEY_OF_DIALER), expand(KEY_OF_ACCEPTOR));
    if is_dialer {
        Keys { send: from_dialer, receive: from_acceptor }
    } else {
        Keys { send: from_acceptor, receive: from_dialer }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns fixed keys for both ends of one connection.
    pub(crate) fn pair() -> (Keys, Keys) {
        let secret = Secret::new(b"the secret of this cluster").expect("it is long enough");
        let end = |is_dialer| keys(&secret, &[1; HELLO_LEN], &[2; HELLO_LEN], b"proof", b"proof", is_dialer);
        (end(true), end(false))
    }

    #[test]
    fn a_tag_of_another_length_does_not_pass() {
        let (mut a, mut b) = pair();
        let tag = a.send.sign(b"frame");
        for len in 0..TAG_LEN {
            assert_eq!(b.receive.verify(b"frame", &tag[..len]), Err(BadTag));
        }
        assert_eq!(b.receive.verify(b"frame", &tag), Ok(()));
    }
}
