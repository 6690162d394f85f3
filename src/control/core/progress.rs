//! Which revisions of the metadata the shards were sent, and which they have applied. This module is pure.

use std::collections::VecDeque;

use highwater_shards::ids::{Revision, ShardId};

use crate::limits::DELTAS_MAX;

#[derive(Debug)]
pub(super) struct ShardProgress {
    /// The revisions (metadata log positions) that were sent to the shards, but that some shard has not yet applied.
    sent: VecDeque<Revision>,
    /// The last metadata revision that was sent to the shards.
    sent_last: Revision,
    /// The last revision that each shard has applied.
    applied: Vec<Revision>,
}

impl ShardProgress {
    pub fn new(shards: u16) -> Self {
        let none = Revision::default();
        Self { sent: VecDeque::new(), sent_last: none, applied: vec![none; shards.into()] }
    }

    /// Whether the shards may be sent another revision.
    pub fn has_room(&self) -> bool {
        self.sent.len() < DELTAS_MAX
    }

    pub fn on_sent(&mut self, revision: Revision) {
        assert!(self.has_room(), "further changes wait, and are merged");
        assert!(revision >= self.sent_last, "the shards see revisions in order");
        self.sent.push_back(revision);
        self.sent_last = revision;
    }

    pub fn on_applied(&mut self, shard: ShardId, revision: Revision) {
        let applied = &mut self.applied[usize::from(shard.0)];
        *applied = revision.max(*applied);
    }

    /// Makes room by forgetting the revisions that every shard has applied.
    pub fn forget_applied(&mut self) {
        let applied = self.applied_by_all();
        while self.sent.front().is_some_and(|first| *first <= applied) {
            self.sent.pop_front();
        }
    }

    pub fn applied_by_all(&self) -> Revision {
        *self.applied.iter().min().expect("a node has at least one shard")
    }

    /// Whether `revision` was sent, and every shard but `exempt` has applied it.
    pub fn is_applied(&self, revision: Revision, exempt: Option<ShardId>) -> bool {
        let mut shards = (0..).map(ShardId).zip(&self.applied);
        self.sent_last >= revision && shards.all(|(id, applied)| Some(id) == exempt || *applied >= revision)
    }
}
