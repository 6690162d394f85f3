//! Keeps count of the copies of committed records where a quorum commits (rules R47, R48 and R51 in
//! `shards/README.md`).
//!
//! This module runs on the control core, and is pure and deterministic. The *holders* of a partition are its ISR and its
//! ELR, and each committed record is on an *assured* number of them. That number falls at once with whatever may lower
//! it, and rises only by the leader's ISR proposal, which *confirms* that its members have the wanted copies.

use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::marks::{self, Branch};
use highwater_shards::quorum::Quorum;

use crate::election::Commit;
use crate::image::{Image, PartitionState, Topic};
use crate::topic_config;

/// Returns how many replicas are to commit a record, given the topic's number. `None` means the whole ISR.
///
/// A reassignment that may end or be cancelled at any moment drops members of the ISR, so the others need every record.
pub(super) fn wanted(of_topic: Option<usize>, state: &PartitionState) -> Option<usize> {
    let may_drop = match &state.adding[..] {
        [] => !state.removing.is_empty(),
        adding => adding.iter().any(|node| state.isr.contains(node)),
    };
    of_topic.filter(|_| !may_drop)
}

/// Returns the rule under which a partition with `assured` copies changes.
pub(super) fn commit(assured: Option<usize>) -> Commit {
    assured.map_or(Commit::Isr, |_| Commit::Quorum)
}

/// Returns how many of the `assured` copies in `old` are left on the holders for which `stays` is true.
pub(super) fn copies_left(assured: usize, old: &PartitionState, stays: impl Fn(&NodeId) -> bool) -> usize {
    let holders = || old.isr.iter().chain(&old.elr);
    match holders().filter(|node| !stays(node)).count() {
        0 => assured,
        gone => assured.min(holders().count()).saturating_sub(gone),
    }
}

impl Image {
    /// Returns the terms of a partition whose ISR and ELR may lack committed records, and `None` for any other.
    #[doc(hidden)]
    pub fn quorum(&self, id: PartitionId) -> Option<Quorum> {
        let topic = self.topic_by_id(id.topic)?;
        let (of_topic, state) = (self.quorum_of(topic), topic.partition(id.index)?);
        let assured = self.assured(id, of_topic, state)?;
        let mut quorum = Quorum::new(wanted(of_topic, state), assured, state.elr.clone());
        quorum.allows_loss = self.settings_of(topic).unclean;
        Some(quorum)
    }

    pub(super) fn quorum_of(&self, topic: &Topic) -> Option<usize> {
        topic_config::quorum(&topic.config, self)
    }

    /// Returns how many holders have each committed record, or `None` if all do.
    pub(super) fn assured(
        &self,
        id: PartitionId,
        of_topic: Option<usize>,
        state: &PartitionState,
    ) -> Option<usize> {
        self.assured.get(&id).copied().or_else(|| wanted(of_topic, state))
    }

    /// Records that a partition has `assured` copies, and that `wanted` are to commit from now on.
    pub(super) fn assure(&mut self, id: PartitionId, assured: Option<usize>, wanted: Option<usize>) {
        match assured.filter(|&assured| wanted.is_none_or(|wanted| assured < wanted)) {
            Some(fewer) => self.assured.insert(id, fewer),
            None => self.assured.remove(&id),
        };
    }

    /// Updates the assured copies of a partition that is about to change from `old` to `new`.
    pub(super) fn recount(
        &mut self,
        id: PartitionId,
        of_topic: Option<usize>,
        (old, new): (&PartitionState, &PartitionState),
    ) {
        let Some(assured) = self.assured(id, of_topic, old) else { return };
        let left = copies_left(assured, old, |node| new.isr.contains(node) || new.elr.contains(node));
        if left < assured {
            marks::reach(Branch::AssuredFalls);
        }
        // If no copy is sure to be left, an election asks every holder.
        self.assure(id, Some(left.max(1)), wanted(of_topic, new));
    }
}
