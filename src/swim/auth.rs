//! Datagram framing and authentication. A header gives the sender and a sequence number. A trailing tag authenticates
//! the datagram and binds it to its receiver.
//!
//! This module does no I/O. A "boot" is one run of a member's process, identified by a random id.
//!
//! | bytes | |
//! |---|---|
//! | 1 | version and addressing mode (see below) |
//! | 1 | key id |
//! | 8 | sender's id |
//! | 8 | sender's boot |
//! | 8 | sequence number, counted per receiving process |
//! | ... | body |
//! | 16 | tag: HMAC-SHA256, truncated to 16 bytes |
//!
//! The first byte is `0x11` if the datagram is addressed to a specific member and is valid for only one boot of that
//! member. `0x13` means the same, but the datagram is encrypted. `0x12` marks a join request, which any member may
//! accept.
//!
//! Numbers are little endian. The tag covers all preceding bytes, plus three values that are not sent: the cluster
//! name, the receiver's id and the receiver's boot.
//! A join request has no known receiver, so its tag covers placeholders for the last two values.
//!
//! In an encrypted datagram, all bytes between the key id and the tag are encrypted with AES-256-CTR. The tag is
//! computed over the plaintext and serves as the initial counter. This is the SIV construction (Rogaway, Shrimpton
//! 2006), which needs no unique nonce. Sequence numbers could not serve as nonces, because they repeat after a member
//! has forgotten a peer.
//!
//! A join request is never encrypted, because its receiver is not known yet. Its body is only a random number.

use super::encryption::{self, Encryption};
use super::identity::GossipId;
use super::keyring::{Keyring, TAG_BYTES};

pub(super) const HEADER_BYTES: usize = 26;
/// Length of a datagram's header and tag together, in bytes.
pub(super) const FRAME_BYTES: usize = HEADER_BYTES + TAG_BYTES;

/// Length of the part of the header that is never encrypted, in bytes.
const CLEAR_BYTES: usize = 2;

pub(super) const TO_ONE: u8 = 0x11;
const TO_ONE_ENCRYPTED: u8 = 0x13;
pub(super) const TO_ANY: u8 = 0x12;

/// Why a received datagram was discarded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Reject {
    /// The datagram is too short or too long.
    Size,
    /// The datagram's first byte names an unknown protocol version or addressing mode. This also covers a plaintext
    /// datagram when encryption is required.
    Version,
    /// The datagram is sealed with a key that is not installed.
    Key,
    /// The tag is wrong: the datagram is not authentic, or it is meant for another cluster, another member, or another
    /// run of this member's process.
    Tag,
    /// The datagram is a replay, or is older than the replay window.
    Replay,
    /// The sender's current process has not yet echoed a handshake challenge from this member. The datagram could
    /// therefore be a replay from an earlier run of the sender.
    UnknownBoot,
    /// The datagram is authentic, but its body cannot be decoded.
    Malformed,
    /// The datagram is an unsolicited or outdated handshake message.
    Unasked,
    /// The datagram requests an indirect probe, and this member refuses. Either a relay limit is reached, or the sender
    /// or the target is not a live member.
    Relay,
}

impl Reject {
    /// Returns the reason's name in JSON and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Size => "size",
            Self::Version => "version",
            Self::Key => "key",
            Self::Tag => "tag",
            Self::Replay => "replay",
            Self::UnknownBoot => "unknown_boot",
            Self::Malformed => "malformed",
            Self::Unasked => "unasked",
            Self::Relay => "relay",
        }
    }
}

pub(super) const REJECTS: usize = Reject::ALL.len();

impl Reject {
    /// All reasons, in the order of their discriminants.
    pub const ALL: [Self; 9] = [
        Self::Size,
        Self::Version,
        Self::Key,
        Self::Tag,
        Self::Replay,
        Self::UnknownBoot,
        Self::Malformed,
        Self::Unasked,
        Self::Relay,
    ];
}

/// A datagram whose tag was verified.
#[derive(Debug)]
pub(super) struct VerifiedDatagram<'a> {
    pub from: GossipId,
    pub from_boot: u64,
    pub number: u64,
    pub to_any: bool,
    pub body: &'a [u8],
}

/// Returns the key id from a datagram's header, without authenticating the datagram.
pub(super) fn key_of(datagram: &[u8]) -> Option<u8> {
    datagram.get(1).copied()
}

/// Checks size, version, key and tag of a datagram, in this order. At most one MAC is computed. An encrypted
/// datagram is decrypted into `plaintext`.
pub(super) fn open<'a>(
    keys: &mut Keyring,
    own: GossipId,
    own_boot: u64,
    bytes_max: usize,
    datagram: &'a [u8],
    plaintext: &'a mut Vec<u8>,
) -> Result<VerifiedDatagram<'a>, Reject> {
    if datagram.len() <= FRAME_BYTES || datagram.len() > bytes_max {
        return Err(Reject::Size);
    }
    let to_any = match datagram[0] {
        TO_ONE if keys.encryption != Some(Encryption::Required) => false,
        TO_ONE_ENCRYPTED if keys.encryption.is_some() => false,
        TO_ANY => true,
        _ => return Err(Reject::Version),
    };
    let key = keys.find(datagram[1]).ok_or(Reject::Key)?;
    let (mut sealed, tag) = datagram.split_last_chunk::<TAG_BYTES>().ok_or(Reject::Size)?;
    if datagram[0] == TO_ONE_ENCRYPTED {
        sealed.clone_into(plaintext);
        keys.apply_cipher(key, tag, &mut plaintext[CLEAR_BYTES..]);
        sealed = plaintext;
    }
    let (to, to_boot) = if to_any { (GossipId::NOBODY, 0) } else { (own, own_boot) };
    if !keys.verify(key, to.0, to_boot, sealed, tag) {
        return Err(Reject::Tag);
    }
    let number = |at: usize| {
        u64::from_le_bytes(
            sealed[at..at + 8].try_into().expect("the length was checked: the header is whole"),
        )
    };
    Ok(VerifiedDatagram {
        from: GossipId(number(2)),
        from_boot: number(10),
        number: number(18),
        to_any,
        body: &sealed[HEADER_BYTES..],
    })
}

/// The receiver of a datagram. For `One`, the authentication tag covers the receiver's identity, so no other member
/// accepts the datagram. `Any` is for join requests.
#[derive(Clone, Copy, Debug)]
pub(super) enum DatagramRecipient {
    One { id: GossipId, boot: u64, number: u64 },
    Any,
}

/// Begins a datagram with room for the header. The caller appends the body.
pub(super) fn begin(datagram: &mut Vec<u8>) {
    datagram.clear();
    datagram.resize(HEADER_BYTES, 0);
}

/// Completes a datagram: fills in its header and appends the tag. A datagram for a single receiver is also encrypted if
/// the encryption settings of the sender and the receiver call for that.
pub(super) fn seal(
    keys: &Keyring,
    own: GossipId,
    own_boot: u64,
    to: DatagramRecipient,
    datagram: &mut Vec<u8>,
) {
    let (version, to, to_boot, number) = match to {
        DatagramRecipient::One { id, boot, number } if encryption::applies(keys.encryption, boot) => {
            (TO_ONE_ENCRYPTED, id, boot, number)
        }
        DatagramRecipient::One { id, boot, number } => (TO_ONE, id, boot, number),
        DatagramRecipient::Any => (TO_ANY, GossipId::NOBODY, 0, 0),
    };
    datagram[0] = version;
    datagram[1] = keys.primary();
    datagram[2..10].copy_from_slice(&own.0.to_le_bytes());
    datagram[10..18].copy_from_slice(&own_boot.to_le_bytes());
    datagram[18..26].copy_from_slice(&number.to_le_bytes());
    let tag = keys.tag(to.0, to_boot, datagram);
    if version == TO_ONE_ENCRYPTED {
        keys.apply_cipher(0, &tag, &mut datagram[CLEAR_BYTES..]);
    }
    datagram.extend_from_slice(&tag);
}

/// A replay window. It tracks the highest sequence number received from a peer, and which of the latest 128 numbers
/// have arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplayWindow {
    highest: u64,
    /// Bit `n` is set if number `highest - n` was received.
    seen: u128,
}

impl ReplayWindow {
    /// Creates a replay protection window that rejects all sequence numbers up to and including `number`.
    pub(super) fn from(number: u64) -> Self {
        Self { highest: number, seen: u128::MAX }
    }

    /// Marks a sequence number as received, and returns whether it is new. A number older than the window is never new.
    pub(super) fn accept(&mut self, number: u64) -> bool {
        if number > self.highest {
            let ahead = number - self.highest;
            self.seen = if ahead < 128 { self.seen << ahead | 1 } else { 1 };
            self.highest = number;
            return true;
        }
        let behind = self.highest - number;
        if number == 0 || behind >= 128 || self.seen >> behind & 1 == 1 {
            return false;
        }
        self.seen |= 1 << behind;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_takes_every_number_once_in_any_order_within_128() {
        let mut window = ReplayWindow::default();
        for number in [1, 5, 3, 4, 2, 130, 129, 6] {
            assert!(window.accept(number), "{number}");
            assert!(!window.accept(number), "{number} again");
        }
        assert!(!window.accept(2), "too old to tell");
        assert!(!window.accept(0));
        assert!(window.accept(u64::MAX) && !window.accept(u64::MAX) && window.accept(u64::MAX - 127));
        let mut window = ReplayWindow::from(9);
        assert!(!window.accept(9) && !window.accept(3) && window.accept(10));
    }
}
