//! What one replica knows of its partition: its assignment, its high watermark, and as leader its followers' progress.
//!
//! This module does no I/O and reads no clock.

use std::time::Duration;

use highwater_shards::ids::{NodeId, Offset, PartitionEpoch, RegistrationEpoch};
use highwater_shards::mail::Durability;
use highwater_shards::partition::isr::{Ends, EntryThreshold, InSync, NodeStatus};
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

/// The program says when a node has lost entries, by taking it out of the ISR. So all have one registration.
const FIXED_REGISTRATION: RegistrationEpoch = RegistrationEpoch(1);

/// Who has a partition. The program keeps this where all nodes agree on it, such as in a
/// `raft::Store`, and gives each new version to every replica's manager.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Assignment {
    /// Grows with every change.
    pub version: u32,
    /// Grows with every new leader.
    pub epoch: u32,
    /// The replica that takes appends.
    pub leader: NodeId,
    /// All replicas.
    pub replicas: Vec<NodeId>,
    /// The replicas that have every committed entry.
    pub isr: Vec<NodeId>,
    /// Nothing is committed with fewer of those.
    pub isr_min: u32,
}

impl Assignment {
    /// Returns the first assignment of a partition, whose logs are all empty. The first replica leads.
    ///
    /// # Panics
    /// If there are no replicas.
    pub fn new(replicas: Vec<NodeId>, isr_min: u32) -> Self {
        Self { version: 0, epoch: 0, leader: replicas[0], isr: replicas.clone(), replicas, isr_min }
    }

    /// Returns the next version, in which `node` has left the ISR and does not lead. Commit this when a node dies, and
    /// before one returns that may have lost entries. Returns `None` if no other replica has all committed entries.
    pub fn without(&self, node: NodeId) -> Option<Self> {
        let isr: Vec<_> = self.isr.iter().copied().filter(|member| *member != node).collect();
        let leader = if self.leader == node { *isr.first()? } else { self.leader };
        // A new epoch also voids what the node has acknowledged so far.
        Some(Self { version: self.version + 1, epoch: self.epoch + 1, leader, isr, ..self.clone() })
    }
}

/// A replica's state.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// The newest assignment that the replica has.
    pub assignment: Assignment,
    /// The offset after the last entry that it knows to be committed.
    pub high_watermark: u64,
    /// The offset after its last entry.
    pub end: u64,
}

pub(super) struct StandaloneReplicaState {
    pub progress: Progress,
    leading: Option<StandaloneLeaderState>,
}

struct StandaloneLeaderState {
    in_sync: InSync,
    epoch_start: u64,
    /// The ISR change that waits to be committed or overtaken.
    proposed: Option<Assignment>,
}

fn ends(end: u64) -> Ends {
    Ends { log: Offset(end), flushed: Offset(end) }
}

impl StandaloneReplicaState {
    pub fn new(now: Instant, node: NodeId, assignment: Assignment, end: u64, high_watermark: u64) -> Self {
        let in_sync = || InSync::new(node, now, &assignment.replicas, &assignment.isr);
        let leading = (assignment.leader == node).then(|| StandaloneLeaderState {
            in_sync: in_sync(),
            epoch_start: end,
            proposed: None,
        });
        let mut state = Self { progress: Progress { assignment, high_watermark, end }, leading };
        state.on_end(now, end);
        state
    }

    /// Takes a newer assignment. Returns whether it begins an epoch.
    pub fn assign(&mut self, now: Instant, node: NodeId, new: Assignment) -> bool {
        let Progress { assignment: old, end, high_watermark } = &mut self.progress;
        if new.version <= old.version {
            return false;
        }
        if (new.epoch, new.leader) != (old.epoch, old.leader) {
            *self = Self::new(now, node, new, *end, *high_watermark);
            return true;
        }
        if let Some(leading) = &mut self.leading {
            leading.in_sync.on_committed(now, PartitionEpoch(new.version), &new.replicas, &new.isr);
            leading.proposed = None;
        }
        *old = new;
        self.advance(now);
        false
    }

    pub fn leads_in(&self, epoch: u32) -> bool {
        self.leading.is_some() && self.progress.assignment.epoch == epoch
    }

    pub fn has_enough_replicas(&self) -> bool {
        self.leading
            .as_ref()
            .is_some_and(|leading| leading.in_sync.has_quorum(self.progress.assignment.isr_min))
    }

    pub fn on_end(&mut self, now: Instant, end: u64) {
        self.progress.end = end;
        self.leading.iter_mut().for_each(|leading| leading.in_sync.on_local(now, ends(end)));
        self.advance(now);
    }

    /// Notes that a follower's log equals this one up to `end`.
    pub fn on_fetch(&mut self, now: Instant, follower: NodeId, end: u64) {
        let Some(StandaloneLeaderState { in_sync, .. }) = &mut self.leading else { return };
        if in_sync.ends(follower).is_some_and(|known| known.log == Offset::ZERO || known.log.0 > end) {
            in_sync.on_subscribed(follower, FIXED_REGISTRATION, Offset(end));
        }
        in_sync.on_progress(now, follower, FIXED_REGISTRATION, ends(end), Offset::ZERO);
        self.advance(now);
    }

    /// Takes the leader's high watermark, once this log is known to match the leader's.
    pub fn advance_high_watermark(&mut self, high_watermark: u64) {
        self.progress.high_watermark =
            self.progress.high_watermark.max(high_watermark.min(self.progress.end));
    }

    fn advance(&mut self, now: Instant) {
        let Some(StandaloneLeaderState { in_sync, .. }) = &mut self.leading else { return };
        in_sync.end_hold(now);
        let may_commit = in_sync.held_for().is_none() && self.has_enough_replicas();
        let leading = self.leading.as_ref().filter(|_| may_commit);
        if let Some(common) = leading.and_then(|leading| leading.in_sync.common_end(Durability::Fsync)) {
            self.advance_high_watermark(common.0);
        }
    }

    /// Returns the change of the ISR that the leader wants, for as long as no newer assignment has come.
    pub fn proposal(&mut self, now: Instant, lag_max: Duration) -> Option<Assignment> {
        let (leading, Progress { assignment, high_watermark, end }) =
            (self.leading.as_mut()?, &self.progress);
        let threshold = EntryThreshold {
            high_watermark: Offset(*high_watermark),
            epoch_start: Offset(leading.epoch_start),
            log_end: Offset(*end),
            durability: Durability::Fsync,
        };
        let status = |_| Some(NodeStatus { epoch: FIXED_REGISTRATION, eligible: true });
        if let Some(isr) = leading.in_sync.propose_isr(
            now,
            PartitionEpoch(assignment.version),
            Some(lag_max),
            threshold,
            status,
        ) {
            let isr = isr.into_iter().map(|(node, _)| node).collect();
            leading.proposed =
                Some(Assignment { version: assignment.version + 1, isr, ..assignment.clone() });
        }
        // Under steady appends, a follower reaches the high watermark only if that waits for it (rule R77).
        for &follower in &assignment.replicas {
            leading.in_sync.hold_for(now, follower);
        }
        let proposed = leading.proposed.clone();
        self.advance(now);
        proposed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_is_always_one_fetch_behind_enters_the_isr() {
        let (leader, follower) = (NodeId(1), NodeId(2));
        let alone = Assignment::new(vec![leader, follower], 1).without(follower).unwrap();
        let mut state = StandaloneReplicaState::new(Instant::ZERO, leader, alone, 1, 1);
        let entered = (1..20).find(|&end| {
            let now = Instant::ZERO + Duration::from_millis(100 * end);
            state.on_fetch(now, follower, end);
            state.on_end(now, end + 1);
            state.proposal(now, Duration::from_secs(10)).is_some_and(|proposed| proposed.isr.len() == 2)
        });
        assert_eq!(entered, Some(state.progress.high_watermark));
    }
}
