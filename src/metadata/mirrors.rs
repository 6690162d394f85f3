//! What the cluster agrees on about its mirrors, and about the topics that they have copied. These types are stored.

use std::sync::Arc;

use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId, TopicId};
use highwater_shards::mail::copy::{CopyPhase, CopyRole};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::stored_map::read_map;

pub const MIRRORS_MAX: usize = 16;
/// The most topics in one [`MirrorChange::Promote`].
pub const PROMOTED_AT_ONCE_MAX: usize = 1000;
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

/// What the leaders of a copied partition have noted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionCopy {
    /// No copied batch had a higher leader epoch at the source.
    pub source_epoch: Option<LeaderEpoch>,
    /// A time at which the copy was empty, or whose records it has all.
    pub level_ms: i64,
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
        Some(CopyRole { phase: copy.phase(), first_epoch: copy.first_epoch, floor, end })
    }

    /// Returns the leader epoch that marks a group's offset as copied in this round.
    pub fn offsets_epoch(&self) -> i32 {
        (i32::MIN + 1).saturating_add_unsigned(self.offsets_round).min(COPIED_EPOCH_END - 1)
    }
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
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyNote {
    Progress {
        source_epoch: Option<LeaderEpoch>,
        level_ms: i64,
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
            Self::Note(..) | Self::NextOffsetsRound => 0,
        }
    }
}
