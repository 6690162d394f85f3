//! Decides which datagrams are encrypted, in a cluster whose members may differ in release and settings.
//!
//! This module runs on the control core and is pure. A member encodes its encryption setting in the upper 24 bits of
//! its boot id (one id per process start); the other 40 bits are random. All releases, even those without encryption,
//! forward other members' boot ids unchanged.
//!
//! A sender needs the receiver's boot id to compute the authentication tag, so it always knows the receiver's setting.
//! Thus even the first datagram to a member is encrypted, and an attacker without the key cannot force a downgrade.
//!
//! A member without encryption support has a fully random boot id. Once in eight million starts, that id encodes a
//! valid setting by accident.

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

/// Returns the boot id of a member with this setting.
pub(super) fn boot_id(setting: Option<Encryption>, random: u64) -> u64 {
    let mark = match setting {
        None => return random,
        Some(Encryption::Off) => MARK_ACCEPTS,
        Some(Encryption::On | Encryption::Required) => MARK_WANTS,
    };
    (mark << RANDOM_BITS) | (random >> (u64::BITS - RANDOM_BITS))
}

/// Whether a member with the setting `own` encrypts its datagrams to the process with the boot id `to_boot`.
pub(super) fn applies(own: Option<Encryption>, to_boot: u64) -> bool {
    let other = match to_boot >> RANDOM_BITS {
        MARK_ACCEPTS => Some(Encryption::Off),
        MARK_WANTS => Some(Encryption::On),
        _ => None,
    };
    own == Some(Encryption::Required) || Encryption::is_agreed([own, other])
}
