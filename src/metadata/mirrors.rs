//! What the cluster agrees on about its mirrors, and about the topics that they have copied. These types are stored.

use std::sync::Arc;

use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId, TopicId};
use highwater_shards::mail::copy::{CopyPhase, CopyRole};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::stored_map::read_map;
use crate::topic_changes::{CreatePartitions, SetTopicConfig};
use crate::wildcards::is_chosen;

pub const MIRRORS_MAX: usize = 16;
/// The most topics in one [`MirrorChange::Promote`].
pub const PROMOTED_AT_ONCE_MAX: usize = 1000;
/// How far a copy's leader epochs lie above its source's. A consumer hangs if it brings an epoch above the leader's.
pub const EPOCH_LEAD: u32 = 1 << 20;
/// A node that cannot reach sources declares this among its services, which older releases pass over.
pub const NO_SOURCES: &str = "no sources of mirrors";
/// The bits in which the ids of a topic differ that was copied more than once.
const GENERATION_BITS: u128 = 0xffff;
/// The leader epoch of a group's offset is below this if a mirror has committed it.
const COPIED_EPOCH_END: i32 = i32::MIN / 2;

/// The settings that a copy takes from its source. Those of replication stay local.
pub const COPIED_SETTINGS: [&str; 14] = [
    "cleanup.policy",
    "compression.type",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
    "segment.bytes",
    "segment.ms",
];

/// A mirror as its operator has defined it. Its source's address and secrets are in files of the nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MirrorSpec {
    pub name: String,
    /// Names in which `*` stands for any text.
    pub topics: Vec<String>,
    pub groups: Vec<String>,
    /// For all nodes together.
    pub bytes_per_second: Option<u64>,
    /// The source's.
    #[serde(default)]
    pub cluster_id: String,
    /// Topics that were deleted after their promotion. They are not copied anew.
    #[serde(default)]
    pub retired: Vec<String>,
}

impl MirrorSpec {
    /// Whether the mirror copies a topic of this name, if the source has one and this cluster has none.
    pub fn wants(&self, topic: &str) -> bool {
        is_chosen(&self.topics, topic) && !self.retired.iter().any(|retired| retired == topic)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyState {
    Copying,
    Failed(Arc<str>),
    /// With the number of partitions that are not sealed yet.
    Promoting(u32),
    Promoted,
    /// Promoted, but the source has more.
    Stranded(Arc<str>),
}

/// A topic that began as a copy. This outlasts its mirror, since consumers may still bring the source's leader epochs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TopicCopy {
    /// `None` once the mirror is deleted.
    pub mirror: Option<Arc<str>>,
    /// Zero if the source has no topic ids.
    pub source_id: TopicId,
    /// The leader epoch with which the partitions begin. It is above all of the source's.
    pub first_epoch: LeaderEpoch,
    pub state: CopyState,
}

impl TopicCopy {
    pub fn phase(&self) -> CopyPhase {
        match self.state {
            CopyState::Copying => CopyPhase::Copying,
            CopyState::Failed(_) => CopyPhase::Failed,
            CopyState::Promoting(_) => CopyPhase::Promoting,
            CopyState::Promoted | CopyState::Stranded(_) => CopyPhase::Promoted,
        }
    }
}

/// What is known of the equality of a copied partition and its source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Audit {
    /// The copy may have missed a tombstone. The two sides have been compared up to this offset since.
    pub doubt: Option<Offset>,
    /// Whether the source has deleted records after the copy began, and before it had them.
    pub has_gap: bool,
}

/// An [`Audit`] as a negative number, or 0 before the first note. Release 0.1.5 stores a time here, and takes a negative one
/// for long ago, so each release is careful with what the other has noted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredAudit(pub i64);

impl StoredAudit {
    pub fn read(self, is_compacted: bool) -> Audit {
        match u64::try_from(!self.0) {
            Ok(bits) => Audit { doubt: (bits & 2 != 0).then_some(Offset(bits >> 2)), has_gap: bits & 1 != 0 },
            Err(_) => Audit { doubt: (self.0 > 0 && is_compacted).then_some(Offset::ZERO), has_gap: false },
        }
    }
}

impl From<Audit> for StoredAudit {
    fn from(Audit { doubt, has_gap }: Audit) -> Self {
        let doubt = doubt.map_or(0, |compared| (compared.0.min(u64::MAX >> 3) << 2) | 2);
        Self(!(doubt | u64::from(has_gap)).cast_signed())
    }
}

/// What the leaders of a copied partition have noted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionCopy {
    /// No copied batch had a higher leader epoch at the source.
    pub source_epoch: Option<LeaderEpoch>,
    pub audit: StoredAudit,
    /// See [`CopyRole`].
    pub floor: Offset,
    pub end: Option<Offset>,
    /// Whether the source's open transactions are aborted.
    pub is_sealed: bool,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Mirrors {
    pub specs: Vec<Arc<MirrorSpec>>,
    #[serde(deserialize_with = "read_map")]
    pub topics: OrdMap<TopicId, TopicCopy>,
    #[serde(deserialize_with = "read_map")]
    pub(crate) partitions: OrdMap<PartitionId, PartitionCopy>,
    /// A group's offset that was read from a source in one round never replaces one of a later round.
    pub(crate) offsets_round: u32,
}

impl Mirrors {
    pub fn spec(&self, name: &str) -> Option<&Arc<MirrorSpec>> {
        self.specs.iter().find(|spec| spec.name == name)
    }

    pub fn copies_of<'a>(&'a self, mirror: &'a str) -> impl Iterator<Item = (&'a TopicId, &'a TopicCopy)> {
        self.topics.iter().filter(move |(_, copy)| copy.mirror.as_deref() == Some(mirror))
    }

    pub fn phase(&self, topic: TopicId) -> Option<CopyPhase> {
        self.topics.get(&topic).map(TopicCopy::phase)
    }

    pub fn is_read_only(&self, topic: TopicId) -> bool {
        self.phase(topic).is_some_and(|phase| phase != CopyPhase::Promoted)
    }

    pub fn partition(&self, id: PartitionId) -> PartitionCopy {
        self.partitions.get(&id).copied().unwrap_or_default()
    }

    pub fn role(&self, id: PartitionId) -> Option<CopyRole> {
        let (copy, PartitionCopy { floor, end, .. }) = (self.topics.get(&id.topic)?, self.partition(id));
        // A failed copy may be made again, so a consumer that is ahead of it goes on waiting.
        let phase = if copy.phase() == CopyPhase::Failed { CopyPhase::Copying } else { copy.phase() };
        Some(CopyRole { phase, first_epoch: copy.first_epoch, floor, end })
    }

    /// Whether `topic` is a copy that has replaced `earlier`, and so keeps the offsets of its groups.
    pub fn has_replaced(&self, topic: TopicId, earlier: TopicId) -> bool {
        topic.0 ^ earlier.0 <= GENERATION_BITS && self.topics.contains_key(&topic)
    }

    /// Whether a group's offset is told without its leader epoch. If a tool took that epoch back to the source, Java's
    /// consumers would wait there for a leader that has it.
    pub fn hides_epoch(&self, topic: TopicId, leader_epoch: i32) -> bool {
        leader_epoch >= EPOCH_LEAD.cast_signed()
            && self.topics.get(&topic).is_some_and(|copy| copy.mirror.is_some())
    }

    /// Returns the leader epoch that marks a group's offset as copied in this round.
    pub fn offsets_epoch(&self) -> i32 {
        (i32::MIN + 1).saturating_add_unsigned(self.offsets_round).min(COPIED_EPOCH_END - 1)
    }
}

/// Returns the id of the copy that replaces this one.
pub(crate) fn next_generation(topic: TopicId) -> TopicId {
    TopicId((topic.0 & !GENERATION_BITS) | (topic.0.wrapping_add(1) & GENERATION_BITS))
}

/// Whether a group's offset with this leader epoch is a mirror's.
pub fn is_copied_offset(leader_epoch: i32) -> bool {
    (i32::MIN + 1..COPIED_EPOCH_END).contains(&leader_epoch)
}

/// A change of [`Mirrors`]. A repeated one does no harm.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MirrorChange {
    /// Adds a mirror, or changes the one of this name.
    Define(MirrorSpec),
    Delete(String),
    /// Makes a topic a copy, in the entry that creates it.
    Adopt(TopicId, TopicCopy),
    /// Is refused in any other leader epoch.
    Note(PartitionId, LeaderEpoch, CopyNote),
    NextOffsetsRound,
    Promote {
        topics: Vec<TopicId>,
        accepts_loss: bool,
    },
    Strand(TopicId, String),
    /// Replaces a failed copy by an empty one with at most so many partitions. Needs feature level 15.
    Recopy {
        topic: TopicId,
        source_id: TopicId,
        first_epoch: LeaderEpoch,
        partitions: u32,
    },
    /// Adds partitions to a topic, unless it is not copied any more. Needs feature level 16.
    Grow {
        /// The proposing node and the number of replica sets that it has staged, if `more` has only the last ones.
        staged: Option<(NodeId, u32)>,
        more: CreatePartitions,
    },
    /// Changes settings of a topic, unless it is not copied any more. Needs feature level 16.
    Configure(SetTopicConfig),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyNote {
    Progress {
        source_epoch: Option<LeaderEpoch>,
        audit: StoredAudit,
    },
    /// Begins a new leader epoch.
    Floor(Offset),
    Failed(String),
    End(Offset),
    Sealed,
}

impl MirrorChange {
    /// Returns an upper bound of the encoded length.
    pub fn weight(&self) -> usize {
        64 + match self {
            Self::Define(MirrorSpec { name, topics, groups, cluster_id, retired, .. }) => topics
                .iter()
                .chain(groups)
                .chain(retired)
                .chain([name, cluster_id])
                .map(|text| 3 + text.len())
                .sum(),
            Self::Delete(text) | Self::Strand(_, text) | Self::Note(.., CopyNote::Failed(text)) => text.len(),
            Self::Adopt(_, copy) => copy.mirror.as_deref().map_or(0, str::len),
            Self::Promote { topics, .. } => 19 * topics.len(),
            Self::Grow { more, .. } => more.weight(),
            Self::Configure(set) => set.weight(),
            Self::Note(..) | Self::NextOffsetsRound | Self::Recopy { .. } => 0,
        }
    }
}
