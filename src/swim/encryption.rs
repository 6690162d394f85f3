//! Decides which datagrams are encrypted. The members of a cluster may run different releases and settings.
//!
//! This module runs on the control core and is pure. Each time a member starts, it generates a boot id. The upper 24
//! bits of this id encode the member's encryption setting, and the other 40 bits are random. All releases, even those
//! without encryption, forward other members' boot ids unchanged.
//!
//! A sender needs the receiver's boot id to compute the authentication tag. Since that id contains the receiver's
//! setting, no negotiation is needed. Even the first datagram can be encrypted, and an attacker without the key cannot
//! force a downgrade.
//!
//! A member without encryption support has a fully random boot id. The chance that such an id looks like a valid
//! setting is one in eight million.

const RANDOM_BITS: u32 = 40;
const MARK_ACCEPTS: u64 = 0xe7_c35a;
const MARK_WANTS: u64 = 0xe7_c35b;

/// The policy for encrypting traffic between this node and another node. Traffic is always authenticated, whatever the
/// setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Encryption {
    /// Encrypts only if the other node requests it.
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

/// Builds a boot id (the id of one process run) from `random`, with `setting` encoded in its upper bits.
pub(super) fn boot_id(setting: Option<Encryption>, random: u64) -> u64 {
    let mark = match setting {
        None => return random,
        Some(Encryption::Off) => MARK_ACCEPTS,
        Some(Encryption::On | Encryption::Required) => MARK_WANTS,
    };
    (mark << RANDOM_BITS) | (random >> (u64::BITS - RANDOM_BITS))
}

/// Whether to encrypt a datagram. `own` is the sender's setting. `to_boot` is the receiver's boot id, which encodes the
/// receiver's setting.
pub(super) fn applies(own: Option<Encryption>, to_boot: u64) -> bool {
    let other = match to_boot >> RANDOM_BITS {
        MARK_ACCEPTS => Some(Encryption::Off),
        MARK_WANTS => Some(Encryption::On),
        _ => None,
    };
    own == Some(Encryption::Required) || Encryption::is_agreed([own, other])
}
