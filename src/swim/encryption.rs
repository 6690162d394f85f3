//! Decides which datagrams are encrypted, in a cluster whose members may run different releases and settings.
//!
//! Each member announces its encryption setting in its boot id, a 64-bit number that it generates at every start. The
//! upper 24 bits encode the setting, and the other 40 bits are random. All releases forward boot ids unchanged, even
//! releases without encryption.
//!
//! A datagram's authentication tag covers the receiver's boot id. So a sender always knows that id, and with it the
//! receiver's setting. This has two benefits:
//!
//! - No negotiation is needed, so even the first datagram can be encrypted.
//! - An attacker without the key cannot force a downgrade.
//!
//! A member without encryption support has a fully random boot id. With a chance of one in eight million, that id looks
//! like a valid setting. Other members may then send encrypted datagrams that the member cannot read.
//!
//! This module does no I/O.

const RANDOM_BITS: u32 = 40;
const MARK_ACCEPTS: u64 = 0xe7_c35a;
const MARK_WANTS: u64 = 0xe7_c35b;

/// The policy for encrypting traffic between this node and another node. Traffic is always authenticated, whatever the
/// setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Encryption {
    /// Does not request encryption, but agrees to encrypt if the other node requests it.
    Off,
    /// Encrypts whenever the other node supports it.
    #[default]
    On,
    /// Always encrypts, and refuses nodes that cannot.
    Required,
}

impl Encryption {
    /// Whether two nodes encrypt: both must support it, and at least one must request it. A setting of `None` means
    /// that the node does not support encryption.
    pub fn is_agreed(settings: [Option<Self>; 2]) -> bool {
        !settings.contains(&None) && settings != [Some(Self::Off); 2]
    }
}

/// Builds the random id of this process run. The id's upper bits advertise the encryption setting to peers.
pub(super) fn boot_id(setting: Option<Encryption>, random: u64) -> u64 {
    let mark = match setting {
        None => return random,
        Some(Encryption::Off) => MARK_ACCEPTS,
        Some(Encryption::On | Encryption::Required) => MARK_WANTS,
    };
    (mark << RANDOM_BITS) | (random >> (u64::BITS - RANDOM_BITS))
}

/// Whether to encrypt a datagram, given the encryption settings of both ends.
///
/// - `own` is the sender's setting.
/// - `to_boot` is the receiver's boot id, whose upper bits encode the receiver's setting.
pub(super) fn applies(own: Option<Encryption>, to_boot: u64) -> bool {
    let other = match to_boot >> RANDOM_BITS {
        MARK_ACCEPTS => Some(Encryption::Off),
        MARK_WANTS => Some(Encryption::On),
        _ => None,
    };
    own == Some(Encryption::Required) || Encryption::is_agreed([own, other])
}
