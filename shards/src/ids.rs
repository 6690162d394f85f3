//! Newtypes for identities and positions, so that one kind cannot be passed for another by mistake.
//!
//! An absent value is `None`, never a sentinel such as the -1 of the wire protocol.

use std::fmt;

/// A hash map with an unseeded hash function, which makes simulations reproducible: the iteration order depends only on
/// earlier insertions and removals. Never use keys that clients choose, because a client could force collisions.
pub type Map<K, V> = hashbrown::HashMap<K, V, rustc_hash::FxBuildHasher>;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// The position of a record in its partition, counted from 0.
    Offset(u64)
}
number! {
    /// The number of a leader's term in one partition. It grows by one at each election. An ISR change alone does not
    /// increase it.
    LeaderEpoch(u32)
}
number! {
    /// The version of a partition's metadata. It grows by one whenever the partition's ISR, leader or replicas change.
    PartitionEpoch(u32)
}
number! {
    /// The id of a node in the cluster. Kafka calls it a broker id.
    NodeId(u32)
}
number! {
    /// The number of a shard (a data core) within its node, counted from 0.
    ShardId(u16)
}
number! {
    /// The number of a partition within its topic, counted from 0.
    PartitionIndex(u32)
}
number! {
    /// A position in the replicated log of metadata changes. Each shard receives revisions in ascending order, which
    /// the simulator checks (invariant I7).
    Revision(u64)
}
number! {
    /// The metadata revision at which a node registered. A node gets a higher value each time it registers. This lets a
    /// receiver recognise and refuse messages for an earlier incarnation of the node.
    RegistrationEpoch(u64)
}
number! {
    /// The id of an idempotent producer, which it obtains with InitProducerId.
    ProducerId(u64)
}
number! {
    /// The epoch of an idempotent producer. A newer epoch fences the older ones.
    ProducerEpoch(u16)
}
number! {
    /// The number that an idempotent producer gives to a record, counted per partition. After `i32::MAX` it wraps to 0.
    Sequence(u32)
}
number! {
    /// The id of a shard's connection to a client or a peer. The shard does not reuse ids while it runs.
    ConnId(u64)
}

impl ShardId {
    /// Stands for the threads of the embedding program, which are no shard.
    pub(crate) const OUTSIDE: Self = Self(u16::MAX);
}

impl ConnId {
    /// The connection id of the in-process session, through which the embedding program acts as a client. The session
    /// has no socket. See [`crate::front::Front::has_inside`].
    pub const INSIDE: Self = Self(u64::MAX - 1);
    /// The value of `listener()` for connections on which another cluster node sends client requests. This node's
    /// control plane has already authenticated these connections.
    pub const NODES: u8 = u8::MAX - 1;
    /// The bit position of the listener index within a connection id.
    pub const LISTENER_SHIFT: u32 = 56;

    /// Returns the listener that accepted this connection, as an index into the shard's list of listeners.
    pub const fn listener(self) -> u8 {
        (self.0 >> Self::LISTENER_SHIFT) as u8
    }
}

impl Offset {
    /// The offset of the first record ever appended to a partition.
    pub const ZERO: Self = Self(0);

    /// Returns the offset that is `n` records later.
    #[must_use]
    pub fn plus(self, n: u64) -> Self {
        Self(self.0 + n)
    }

    /// Returns the offset as the signed number that is sent on the wire.
    pub fn wire(self) -> i64 {
        i64::try_from(self.0).expect("an offset counts appended records and stays far below 2^63")
    }

    /// Converts a number that was received on the wire. Returns `None` if it is negative.
    pub fn from_wire(wire: i64) -> Option<Self> {
        u64::try_from(wire).ok().map(Self)
    }
}

impl LeaderEpoch {
    /// Returns the epoch as the signed number that is sent on the wire.
    pub fn wire(self) -> i32 {
        i32::try_from(self.0).expect("a leader epoch counts elections and stays below 2^31")
    }

    /// Converts a number that was received on the wire. Returns `None` if it is negative, such as -1 for "not known".
    pub fn from_wire(wire: i32) -> Option<Self> {
        u32::try_from(wire).ok().map(Self)
    }
}

/// The id of a topic. A topic that is deleted and recreated with the same name gets a new id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct TopicId(pub u128);

impl TopicId {
    /// Returns the id as 16 big-endian bytes, as it is sent on the wire and stored in files.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Reads an id from 16 big-endian bytes.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(u128::from_be_bytes(bytes))
    }
}

impl fmt::Display for TopicId {
    /// Writes the id like a UUID: as 8-4-4-4-12 hexadecimal digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let v = self.0;
        write!(
            f,
            "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
            v >> 96,
            (v >> 80) & 0xffff,
            (v >> 64) & 0xffff,
            (v >> 48) & 0xffff,
            v & 0xffff_ffff_ffff
        )
    }
}

impl fmt::Debug for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies a partition within the cluster, by its topic and its number in the topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PartitionId {
    /// The topic to which the partition belongs.
    pub topic: TopicId,
    /// The partition's number within the topic, counted from 0.
    pub index: PartitionIndex,
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.index)
    }
}

/// A producer id with a producer epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Producer {
    /// The id that the producer received from InitProducerId.
    pub id: ProducerId,
    /// The producer epoch. A newer epoch fences all older epochs of the same id.
    pub epoch: ProducerEpoch,
}

/// Position of an entry in the journal: the sequence number of its chunk, then the entry's index in that chunk, counted
/// from 0. [`Lsn::ZERO`] precedes every entry, since the first chunk has number 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Lsn {
    /// Sequence number of the chunk that holds the entry, counted from 1.
    pub chunk: u64,
    /// Index of the entry in its chunk, counted from 0.
    pub entry: u32,
}

impl Lsn {
    /// The position before every journal entry.
    pub const ZERO: Self = Self { chunk: 0, entry: 0 };

    /// Returns the last position before that of an entry.
    pub(crate) fn previous(self) -> Self {
        match self.entry.checked_sub(1) {
            Some(entry) => Self { entry, ..self },
            None => Self { chunk: self.chunk - 1, entry: u32::MAX },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_id_survives_its_bytes_and_reads_as_a_uuid() {
        let id = TopicId(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef);
        assert_eq!(TopicId::from_bytes(id.to_bytes()), id);
        assert_eq!(id.to_string(), "01234567-89ab-cdef-0123-456789abcdef");
    }

    #[test]
    fn negative_wire_values_are_absence() {
        assert_eq!(Offset::from_wire(-1), None);
        assert_eq!(Offset::from_wire(7), Some(Offset(7)));
        assert_eq!(LeaderEpoch::from_wire(-1), None);
    }
}
