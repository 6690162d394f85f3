//! Decides which datagrams are encrypted, in a cluster whose members may differ in release and settings.
//!
//! Control core, pure. A member states its setting in the upper 24 bits of its boot id, and the other 40 bits are
//! random. Whoever sends to a member knows its boot id, because the tag covers it. Members of every release pass boot
//! ids on unchanged. So even the first datagram to a member is encrypted, and nobody without the key can prevent that.
//! A member that cannot decrypt has 64 random bits, which look like a setting once in eight million starts.

const RANDOM_BITS: u32 = 40;
const MARK_ACCEPTS: u64 = 0xe7_c35a;
const MARK_WANTS: u64 = 0xe7_c35b;

/// When a node encrypts its traffic with another node. Traffic is authenticated with every setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Encryption {
    /// Only if the other node asks for it.
    Off,
    /// Whenever the other node is able to.
    #[default]
    On,
    /// Always. Nodes that cannot encrypt are refused.
    Required,
}

impl Encryption {
    /// Whether two nodes encrypt: both can, and one wants to. `None` stands for a node that cannot.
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

/// Whether a member with the setting `own` encrypts its datagrams to the boot `to_boot`.
pub(super) fn applies(own: Option<Encryption>, to_boot: u64) -> bool {
    let other = match to_boot >> RANDOM_BITS {
        MARK_ACCEPTS => Some(Encryption::Off),
        MARK_WANTS => Some(Encryption::On),
        _ => None,
    };
    own == Some(Encryption::Required) || Encryption::is_agreed([own, other])
}
