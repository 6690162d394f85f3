//! What the cluster agrees on about queues: which share groups consume which topics, and from where.
//!
//! The state of single records is not here. A partition's leader keeps it in the partition of the same index of the
//! topic's *ledger*, an internal topic that is created, grown, moved and deleted with the topic.

use std::collections::BTreeMap;

use highwater_shards::ids::{Revision, TopicId};
use serde::{Deserialize, Serialize};

const LEDGER_PREFIX: &str = "__highwater_queues_";
/// The longest name of a share group, or of a group with settings, in bytes.
pub const NAME_BYTES_MAX: usize = 1024;
/// The most topics that one share group consumes.
pub const TOPICS_MAX: usize = 1000;

/// Returns the name of the ledger of a topic.
pub fn ledger_name(topic: TopicId) -> String {
    format!("{LEDGER_PREFIX}{:032x}", topic.0)
}

/// Whether this is the name of a ledger.
#[inline]
pub fn is_ledger(topic: &str) -> bool {
    topic.starts_with(LEDGER_PREFIX)
}

/// Returns the topic whose ledger has this name.
#[inline]
pub(crate) fn topic_of_ledger(name: &str) -> Option<TopicId> {
    u128::from_str_radix(name.strip_prefix(LEDGER_PREFIX)?, 16).ok().map(TopicId)
}

/// The topics in which a share group has state.
pub type ShareGroup = BTreeMap<TopicId, Subscription>;

/// A share group's use of one topic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Subscription {
    pub(crate) since: Revision,
    /// The topic's partitions at that time, or 0 if it replaces a deleted topic of the group.
    pub(crate) partitions: u32,
    /// The partitions whose offsets an operator has set.
    pub(crate) offset_overrides: BTreeMap<u32, (Revision, u64)>,
}

/// Where a group begins in a partition. State of another origin is void.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// The revision that has decided it.
    pub revision: Revision,
    /// `None` leaves it to `share.auto.offset.reset`.
    pub offset: Option<u64>,
}

impl Subscription {
    /// Returns the origin of a partition. One that was added later is consumed whole.
    pub fn origin(&self, index: u32) -> Origin {
        match self.offset_overrides.get(&index) {
            Some(&(revision, offset)) => Origin { revision, offset: Some(offset) },
            None => Origin { revision: self.since, offset: (index >= self.partitions).then_some(0) },
        }
    }

    /// Estimates its memory in the metadata of a node.
    pub fn bytes(&self) -> usize {
        256 + 48 * self.offset_overrides.len()
    }
}
