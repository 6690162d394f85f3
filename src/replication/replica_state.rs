//! What one replica knows of its partition: its assignment, its high watermark, and as leader its followers' progress.
//!
//! This module does no I/O and reads no clock.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use highwater_shards::ids::{NodeId, Offset, PartitionEpoch, RegistrationEpoch};
use highwater_shards::mail::Durability;
use highwater_shards::partition::isr::{Ends, EntryThreshold, InSync, NodeStatus};
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

use crate::epochs::EpochCache;
use crate::log::{Entry, encoded_len, fitting};

/// The program says when a node has lost entries, by taking it out of the ISR. So all have one registration.
const FIXED_REGISTRATION: RegistrationEpoch = RegistrationEpoch(1);
/// Stands for the leader while a coordinator elects one.
pub(crate) const NO_LEADER: NodeId = NodeId(u32::MAX);
/// A leader keeps so much of what is not committed yet in memory, so that followers in sync cause no read.
const TAIL_BYTES_MAX: usize = 8 << 20;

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
    ///
    /// This trusts the remaining members. If those may have lost entries too, as after a crash of all nodes, the logs
    /// have to be compared, which only a `Coordinator` does.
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
    /// What is wrong with the replica, if anything.
    pub fault: Option<Fault>,
}

/// Why a replica cannot lead or follow.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// A method of the log has returned this error.
    #[error("the log has failed: {0}")]
    Failed(String),
    /// A method of the log has not returned for half of `lag_max`.
    #[error("the log hangs")]
    Hangs,
    /// The leader lacks entries from this offset on, which this replica knows as committed. It keeps them, and stands.
    #[error(
        "the leader lacks committed entries from offset {0} on, so this replica keeps them and does not follow: \
         save a copy of its log, and then call `accept_loss` to truncate it"
    )]
    LeaderLacks(u64),
}

pub(crate) struct StandaloneReplicaState {
    node: NodeId,
    lag_max: Duration,
    pub progress: Progress,
    /// The log's start when it was last used. The program may have deleted more since.
    pub start: u64,
    pub epochs: EpochCache,
    /// Whether a change of the log is under way, so that its end is not known.
    pub is_writing: bool,
    pub is_closed: bool,
    leading: Option<StandaloneLeaderState>,
}

struct StandaloneLeaderState {
    in_sync: InSync,
    epoch_start: u64,
    /// The ISR change that waits to be committed or overtaken.
    proposed: Option<Assignment>,
    /// Whether too few members of the ISR keep up. They stay in it, since they have all committed entries.
    is_short: bool,
    /// The last entries of the log.
    tail: VecDeque<Entry>,
    tail_bytes: usize,
}

fn ends(end: u64) -> Ends {
    Ends { log: Offset(end), flushed: Offset(end) }
}

impl StandaloneReplicaState {
    pub fn new(
        now: Instant,
        node: NodeId,
        lag_max: Duration,
        assignment: Assignment,
        log: Range<u64>,
    ) -> Self {
        let mut state = Self {
            node,
            lag_max,
            progress: Progress { assignment, high_watermark: log.start, end: log.end, fault: None },
            start: log.start,
            epochs: EpochCache::default(),
            is_writing: false,
            is_closed: false,
            leading: None,
        };
        state.on_written(now, log, &[]);
        state
    }

    pub fn epoch(&self) -> u32 {
        self.progress.assignment.epoch
    }

    pub fn is_leader(&self) -> bool {
        self.progress.assignment.leader == self.node
    }

    pub fn leads(&self) -> bool {
        self.leading.is_some()
    }

    pub fn leads_in(&self, epoch: u32) -> bool {
        self.leads() && self.epoch() == epoch
    }

    /// Takes a newer assignment. Returns whether it begins an epoch.
    pub fn assign(&mut self, now: Instant, new: Assignment) -> bool {
        let old = &self.progress.assignment;
        if new.version <= old.version {
            return false;
        }
        let begins_epoch = (new.epoch, new.leader) != (old.epoch, old.leader);
        if let Some(leading) = &mut self.leading {
            leading.in_sync.on_committed(now, PartitionEpoch(new.version), &new.replicas, &new.isr);
            leading.proposed = None;
        }
        self.progress.assignment = new;
        if begins_epoch {
            self.progress.fault.take_if(|fault| *fault != Fault::Hangs);
            // A write of an earlier role may still change what the log has, so the lead waits for it.
            let has_led = self.leading.take().is_some();
            if has_led || !self.is_writing {
                self.begin_leading(now);
            }
        }
        self.count_followers(now);
        self.advance(now);
        begins_epoch
    }

    fn begin_leading(&mut self, now: Instant) {
        let Progress { assignment, end, .. } = &self.progress;
        self.leading = self.is_leader().then(|| {
            let mut in_sync = InSync::new(self.node, now, &assignment.replicas, &assignment.isr);
            in_sync.on_local(now, ends(*end));
            let tail = VecDeque::new();
            StandaloneLeaderState {
                in_sync,
                epoch_start: *end,
                proposed: None,
                is_short: false,
                tail,
                tail_bytes: 0,
            }
        });
    }

    /// Whether a leader has too few replicas to commit anything.
    pub fn lacks_replicas(&self) -> bool {
        let isr_min = self.progress.assignment.isr_min;
        self.leading.as_ref().is_some_and(|leading| leading.is_short || !leading.in_sync.has_quorum(isr_min))
    }

    /// Takes the offsets that the log has after a change. It is known to end with `appended`.
    pub fn on_written(&mut self, now: Instant, log: Range<u64>, appended: &[Entry]) {
        let first = log.end - appended.len() as u64;
        self.epochs.truncate(first);
        self.epochs.learn(first, appended);
        if let Some(leading) = &mut self.leading {
            if first != self.progress.end {
                leading.tail.clear();
                leading.tail_bytes = 0;
            }
            leading.tail.extend(appended.iter().cloned());
            leading.tail_bytes += appended.iter().map(encoded_len).sum::<usize>();
            leading.in_sync.on_local(now, ends(log.end));
        }
        self.start = log.start;
        self.progress.end = log.end;
        self.progress.high_watermark = self.progress.high_watermark.min(log.end);
        self.is_writing = false;
        if !self.leads() {
            self.begin_leading(now);
        }
        self.advance(now);
    }

    /// Returns entries from `from` on, if the leader has them in memory.
    pub fn tail(&self, from: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let tail = &self.leading.as_ref()?.tail;
        let index = (tail.len() as u64).checked_sub(self.progress.end.checked_sub(from)?)?;
        let entries = tail.range(index as usize..);
        Some(entries.clone().take(fitting(entries, bytes_max)).cloned().collect())
    }

    /// Notes that a follower's log equals this one up to `end`.
    pub fn on_fetch(&mut self, now: Instant, follower: NodeId, end: u64) {
        let Some(StandaloneLeaderState { in_sync, is_short, .. }) = &mut self.leading else { return };
        if in_sync.ends(follower).is_some_and(|known| known.log == Offset::ZERO || known.log.0 > end) {
            in_sync.on_subscribed(follower, FIXED_REGISTRATION, Offset(end));
        }
        in_sync.on_progress(now, follower, FIXED_REGISTRATION, ends(end), Offset::ZERO);
        if *is_short {
            self.count_followers(now);
        }
        self.advance(now);
    }

    /// Takes the leader's high watermark, once this log is known to match the leader's.
    pub fn advance_high_watermark(&mut self, high_watermark: u64) {
        self.progress.high_watermark =
            self.progress.high_watermark.max(high_watermark.min(self.progress.end));
    }

    /// Whether the log has entries from `offset` on that are known as committed.
    pub fn has_committed_from(&self, offset: u64) -> bool {
        self.progress.high_watermark > offset.max(self.start)
    }

    fn count_followers(&mut self, now: Instant) {
        let Some(leading) = &mut self.leading else { return };
        let Progress { assignment, end, .. } = &self.progress;
        let followers = leading.in_sync.followers(now, Offset(*end));
        let keep_up =
            followers.filter(|lag| lag.in_sync && lag.time.is_some_and(|time| time <= self.lag_max));
        leading.is_short = 1 + keep_up.count() < assignment.replicas.len().min(assignment.isr_min as usize);
    }

    fn advance(&mut self, now: Instant) {
        let Some(leading) = &mut self.leading else { return };
        let Progress { assignment, high_watermark, end, .. } = &mut self.progress;
        leading.in_sync.end_hold(now);
        if leading.in_sync.held_for().is_none()
            && leading.in_sync.has_quorum(assignment.isr_min)
            && let Some(common) = leading.in_sync.common_end(Durability::Fsync)
        {
            *high_watermark = common.0.min(*end).max(*high_watermark);
        }
        while (leading.tail.len() as u64 > *end - *high_watermark || leading.tail_bytes > TAIL_BYTES_MAX)
            && let Some(entry) = leading.tail.pop_front()
        {
            leading.tail_bytes -= encoded_len(&entry);
        }
    }

    /// Returns the assignment that the leader wants, for as long as no newer one has come.
    pub fn proposal(&mut self, now: Instant) -> Option<Assignment> {
        // The followers of a failed log lag through no fault of theirs.
        let has_failed = self.is_leader() && self.progress.fault.is_some();
        if has_failed && let Some(resigned) = self.progress.assignment.without(self.node) {
            return Some(resigned);
        }
        self.count_followers(now);
        let leading = self.leading.as_mut()?;
        let Progress { assignment, high_watermark, end, .. } = &self.progress;
        let threshold = EntryThreshold {
            high_watermark: Offset(*high_watermark),
            epoch_start: Offset(leading.epoch_start),
            log_end: Offset(*end),
            durability: Durability::Fsync,
        };
        let status = |_| Some(NodeStatus { epoch: FIXED_REGISTRATION, eligible: true });
        let lag_max = Some(self.lag_max).filter(|_| !leading.is_short);
        let version = PartitionEpoch(assignment.version);
        if let Some(isr) = leading.in_sync.propose_isr(now, version, lag_max, threshold, status) {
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
        let mut state =
            StandaloneReplicaState::new(Instant::ZERO, leader, Duration::from_secs(10), alone, 0..1);
        let entered = (1..20).find(|&end| {
            let now = Instant::ZERO + Duration::from_millis(100 * end);
            state.on_fetch(now, follower, end);
            state.on_written(now, 0..end + 1, &[]);
            state.proposal(now).is_some_and(|proposed| proposed.isr.len() == 2)
        });
        assert_eq!(entered, Some(state.progress.high_watermark));
    }
}
