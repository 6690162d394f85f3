//! The basic types that describe a member: id, incarnation, status, and index in the member table.

use siphasher::sip::SipHasher13;

/// A version number for a member's state. An update with a higher incarnation overrides one with a lower incarnation. A
/// member raises its incarnation when it restarts, changes its metadata, or refutes a claim that it is not alive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Incarnation {
    /// How many times the member has started. Incarnations are ordered by this field first, and then by `refutation`.
    pub boot_count: u32,
    /// Number of refutations and metadata changes since the member last started.
    pub refutation: u32,
}

impl Incarnation {
    pub(super) fn packed(self) -> u64 {
        (u64::from(self.boot_count) << 32) | u64::from(self.refutation)
    }

    pub(super) fn unpack(packed: u64) -> Self {
        Self { boot_count: (packed >> 32) as u32, refutation: packed as u32 }
    }

    /// Returns the incarnation with which a member refutes a suspicion: a copy with the `refutation` field incremented.
    /// The increment saturates, because a wrapped incarnation would compare as older.
    pub(super) fn refuted(self) -> Self {
        Self { refutation: self.refutation.saturating_add(1), ..self }
    }
}

/// A member's state in the SWIM failure detector.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Status {
    /// The member is believed to be running and is not suspected.
    Alive,
    /// The member failed a probe and has not refuted the suspicion yet.
    Suspect,
    /// The member did not refute a suspicion in time.
    Dead,
    /// The member announced that it left the cluster.
    Left,
}

impl Status {
    /// Returns the name that JSON output and metrics use for this status.
    pub fn name(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Left => "left",
        }
    }

    /// Whether a member with this status counts as live. A suspect counts as live until it is declared dead.
    pub fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// A member's id. It is a hash of the member's name, so every node computes the same id. The id 0 means "no member".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct GossipId(pub u64);

impl GossipId {
    pub(super) const NOBODY: Self = Self(0);

    pub(super) fn of(name: &str) -> Self {
        Self(
            SipHasher13::new_with_keys(0x6869_6768_7761_7465, 0x7273_7769_6d2d_6964)
                .hash(name.as_bytes())
                .max(1),
        )
    }
}

/// Index into the member table. An index can be reused after its member is removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct MemberIndex(pub u32);

impl MemberIndex {
    /// The local member's index in the member table.
    pub(super) const SELF: Self = Self(0);

    pub(super) fn index(self) -> usize {
        self.0 as usize
    }
}

/// Applies the finalizer of splitmix64, a bijection that spreads its input over all bits.
pub(super) fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
