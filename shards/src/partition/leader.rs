//! The leader role of a replica: it accepts followers, tracks their progress, and decides what is committed. This
//! module is pure.

use std::collections::BTreeMap;
use std::time::Duration;

use super::isr::{Ends, EntryThreshold, InSync, NodeStatus};
use super::{Partition, PartitionRole};
use crate::ids::{LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, RegistrationEpoch};
use crate::mail::{Assignment, IsrChange, PartitionError};
use crate::stream::{Refusal, Subscribe};
use crate::time::Instant;
use crate::transaction::CoordinatorStamp;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::SubscribeOutcome as Followed;

/// The state of a replica that leads, during one leader epoch.
#[derive(Debug)]
pub(super) struct LeaderRole {
    pub epoch: LeaderEpoch,
    /// The offset at which this epoch's records begin. While the high watermark is below this offset, the leader does
    /// not know which records were committed by earlier leaders (rules R3 and R16 in `shards/README.md`).
    pub epoch_start: Offset,
    pub in_sync: InSync,
    /// Whether it takes no records, because its disk stands still and it has asked a follower to take the lead.
    pub is_resigning: bool,
    /// The producers with a transaction that the coordinator verified in this leader epoch. An entry is removed when
    /// the transaction's commit or abort marker is appended.
    pub verified: BTreeMap<ProducerId, ProducerEpoch>,
    /// The coordinator's logical timestamp for each producer's last commit or abort in this leader epoch. A
    /// verification or marker without a newer timestamp is stale, and is ignored.
    pub marked: BTreeMap<ProducerId, CoordinatorStamp>,
    /// New producers whose first batch has arrived, but is not in the log yet.
    pub starting: BTreeMap<ProducerId, ProducerEpoch>,
}

/// The leader's response to a subscription request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubscribeOutcome {
    /// The subscription is accepted. The leader sends records, beginning at the requested offset.
    Accepted {
        /// The leader's current epoch.
        epoch: LeaderEpoch,
    },
    /// The follower's log diverges from the leader's at or before the offset `end` (rule R19 in `shards/README.md`).
    Diverging {
        /// The follower's last epoch or, if the leader's log lacks it, the closest earlier epoch in that log. The
        /// follower uses it to find where to truncate.
        epoch: LeaderEpoch,
        /// The end offset of `epoch` in the leader's log.
        end: Offset,
    },
    /// The subscription is refused for a reason other than divergence.
    Refused(Refusal),
}

impl Partition {
    pub(super) fn lead(&mut self, now: Instant, assignment: &Assignment) {
        let epoch = assignment.leader_epoch;
        self.epochs.begin(epoch, self.ends.log);
        self.removal.cut(self.ends.log);
        let mut in_sync = InSync::new(self.node, now, &assignment.replicas, &assignment.isr);
        in_sync.on_local(now, self.ends);
        self.role = PartitionRole::Leader(LeaderRole {
            epoch,
            epoch_start: self.ends.log,
            in_sync,
            is_resigning: false,
            verified: BTreeMap::new(),
            marked: BTreeMap::new(),
            starting: BTreeMap::new(),
        });
    }

    /// Validates a follower's subscription request, which names the follower's log end offset. On acceptance, that
    /// offset becomes the follower's tracked progress. Otherwise the tracked progress is unchanged (rule R21 in
    /// `shards/README.md`).
    pub fn follow(
        &mut self,
        node: NodeId,
        registration: RegistrationEpoch,
        asked: &Subscribe,
    ) -> SubscribeOutcome {
        let PartitionRole::Leader(leader) = &mut self.role else {
            return SubscribeOutcome::Refused(Refusal::NotLeader);
        };
        if asked.leader_epoch < leader.epoch {
            return SubscribeOutcome::Refused(Refusal::FencedEpoch);
        }
        if asked.leader_epoch > leader.epoch {
            return SubscribeOutcome::Refused(Refusal::UnknownEpoch);
        }
        if node == self.node
            || !leader.in_sync.is_replica(node)
            || leader.in_sync.is_stale(node, registration)
        {
            return SubscribeOutcome::Refused(Refusal::NotReplica);
        }
        let out_of_range =
            SubscribeOutcome::Refused(Refusal::OutOfRange { start: self.log_start, end: self.ends.log });
        if asked.offset < self.log_start {
            return out_of_range;
        }
        if let Some(last_epoch) = asked.last_epoch {
            // All records of this log have later epochs, so the logs have no record in common.
            let Some(known) = self.epochs.end_of(last_epoch, self.ends.log) else { return out_of_range };
            if known.epoch < last_epoch || known.end < asked.offset {
                return SubscribeOutcome::Diverging { epoch: known.epoch, end: known.end };
            }
        } else if asked.offset > self.ends.log {
            return out_of_range;
        }
        leader.in_sync.on_subscribed(node, registration, asked.offset);
        SubscribeOutcome::Accepted { epoch: leader.epoch }
    }

    /// Applies the progress that a follower has acknowledged, and advances the high watermark if possible.
    pub fn on_follower_progress(
        &mut self,
        now: Instant,
        node: NodeId,
        registration: RegistrationEpoch,
        ends: Ends,
        log_start: Offset,
    ) {
        if let PartitionRole::Leader(leader) = &mut self.role {
            leader.in_sync.on_progress(now, node, registration, ends, log_start);
            self.advance_high_watermark();
        }
    }

    /// Discards the progress that `node` acknowledged under a broker epoch older than `registration`.
    pub fn forget_before(&mut self, node: NodeId, registration: RegistrationEpoch) {
        if let PartitionRole::Leader(leader) = &mut self.role {
            leader.in_sync.forget_before(node, registration);
        }
    }

    /// If the ISR should change, returns a proposal and records it as pending. Followers that lag are
    /// removed only if `lag_max` is given.
    pub fn propose_isr(
        &mut self,
        now: Instant,
        lag_max: Option<Duration>,
        node_status: impl Fn(NodeId) -> Option<NodeStatus>,
    ) -> Option<IsrChange> {
        let threshold = self.threshold();
        // A quorum's proposal vouches for the leader's own copy too.
        if self.quorum.is_some() && self.own_end()? < self.leader().ok()?.epoch_start {
            return None;
        }
        let PartitionRole::Leader(leader) = &mut self.role else { return None };
        let quorum = self.quorum.as_ref().map(|quorum| (quorum, self.config.isr_min));
        let threshold = EntryThreshold { epoch_start: leader.epoch_start, ..threshold };
        leader.in_sync.log_start = self.log_start;
        let isr = leader.in_sync.propose_under(
            quorum,
            now,
            self.partition_epoch,
            lag_max,
            threshold,
            node_status,
        )?;
        Some(IsrChange {
            partition: self.id,
            leader_epoch: leader.epoch,
            partition_epoch: self.partition_epoch,
            isr,
        })
    }

    /// Notes that `node` has been sent the records below `end`. Returns whether the high watermark is now held for it
    /// (rule R77). The caller must then call [`Self::end_hold`] from time to time.
    pub(crate) fn on_catch_up_sent(&mut self, now: Instant, node: NodeId, end: Offset) -> bool {
        let PartitionRole::Leader(leader) = &mut self.role else { return false };
        end >= self.high_watermark && leader.in_sync.hold_for(now, node)
    }

    /// Lets the high watermark move again if its hold is over, and returns the follower that it was held for.
    pub(crate) fn end_hold(&mut self, now: Instant) -> Option<NodeId> {
        let PartitionRole::Leader(leader) = &mut self.role else { return None };
        let node = leader.in_sync.end_hold(now)?;
        self.advance_high_watermark();
        Some(node)
    }

    /// Sets the followers whose disks stand still. Returns those that the next ISR proposal leaves out for that.
    pub(crate) fn set_stalled(&mut self, is_stalled: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let PartitionRole::Leader(leader) = &mut self.role else { return Vec::new() };
        leader.in_sync.stalled = leader.in_sync.stalled_behind_leader(self.config.isr_min, is_stalled);
        leader.in_sync.stalled.clone()
    }

    /// Follows [`Self::set_stalled`] with the followers whose disks are full, and returns those that are left out too.
    pub(crate) fn set_full(&mut self, is_full: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let PartitionRole::Leader(leader) = &mut self.role else { return Vec::new() };
        leader.in_sync.leave_out(self.config.isr_min, is_full)
    }

    /// Whether the ISR stays large enough without the members that `leave`. Returns `None` if no member does.
    pub(crate) fn can_do_without(&self, leaves: impl Fn(NodeId) -> bool) -> Option<bool> {
        self.in_sync()?.can_do_without(self.config.isr_min, leaves)
    }

    /// Makes a leader refuse records, or take them again. Returns whether that is a change.
    pub(crate) fn set_resigning(&mut self, is_resigning: bool) -> bool {
        let PartitionRole::Leader(leader) = &mut self.role else { return false };
        std::mem::replace(&mut leader.is_resigning, is_resigning) != is_resigning
    }

    /// Whether the controller waits for this leader to confirm that the ISR has the copies of a quorum (rule R47).
    pub(crate) fn owes_confirmation(&self) -> bool {
        let quorum_and_isr = self.quorum.as_ref().zip(self.in_sync());
        quorum_and_isr.is_some_and(|(quorum, in_sync)| in_sync.owes_confirmation(quorum, self.config.isr_min))
    }

    /// Whether this replica leads, and every later leader will hear of a log start of at least `start` (rule R44).
    pub(crate) fn is_log_start_replicated(&self, start: Offset) -> bool {
        self.in_sync().is_some_and(|in_sync| {
            let is_isr_too_small =
                self.quorum.as_ref().is_some_and(|quorum| in_sync.is_isr_too_small(quorum));
            in_sync.all_start_at(start) && !(is_isr_too_small && self.owes_confirmation())
        })
    }

    fn threshold(&self) -> EntryThreshold {
        EntryThreshold {
            high_watermark: self.high_watermark,
            epoch_start: Offset::ZERO,
            log_end: self.ends.log,
            durability: self.config.durability,
        }
    }

    /// Drops the pending ISR proposal after the controller refused it, then advances the high watermark if possible.
    /// `partition_epoch` identifies the refused proposal; any other proposal stays pending.
    ///
    /// Call this only if the proposal is certain never to take effect. A timeout does not prove that.
    pub fn on_isr_refused(&mut self, now: Instant, partition_epoch: crate::ids::PartitionEpoch) {
        if let PartitionRole::Leader(leader) = &mut self.role {
            leader.in_sync.on_refused(now, partition_epoch);
            self.advance_high_watermark();
        }
    }

    #[doc(hidden)]
    pub fn wish(
        &mut self,
        now: Instant,
        lag_max: Option<Duration>,
        node_status: impl Fn(NodeId) -> Option<NodeStatus>,
    ) -> Option<IsrChange> {
        self.propose_isr(now, lag_max, node_status)
    }

    #[doc(hidden)]
    pub fn on_wish_refused(&mut self, now: Instant, partition_epoch: crate::ids::PartitionEpoch) {
        self.on_isr_refused(now, partition_epoch);
    }

    /// Advances the high watermark to the smallest log end among the in-sync replicas (rule R11), or among a quorum of
    /// them (rule R45). The high watermark never decreases, and does not move while the ISR is smaller than the
    /// configured minimum, or while it is held (rule R77).
    pub(crate) fn advance_high_watermark(&mut self) {
        let PartitionRole::Leader(leader) = &self.role else { return };
        let has_uncommitted = self.high_watermark < self.ends.of(self.config.durability);
        if !has_uncommitted
            || leader.in_sync.held_for().is_some()
            || !leader.in_sync.has_quorum(self.config.isr_min)
        {
            return;
        }
        if let Some(end) = self.replicated_end().filter(|&end| end >= leader.epoch_start) {
            self.high_watermark = self.high_watermark.max(end);
        }
    }

    /// Returns how far the replicas have confirmed the log in this leader epoch, whatever the high watermark was before.
    pub(super) fn replicated_end(&self) -> Option<Offset> {
        let (in_sync, durability) = (self.in_sync()?, self.config.durability);
        let end = match &self.quorum {
            Some(quorum) => in_sync.quorum_end(quorum, durability),
            None => in_sync.common_end(durability),
        };
        end.min(self.own_end())
    }

    /// Returns the epoch that this leader has to join, and its start. Where no logs are compared, that needs no mark.
    pub(crate) fn epoch_to_join(&self) -> Option<(LeaderEpoch, Offset)> {
        let leader = self.leader().ok()?;
        Some((leader.epoch, if self.compares { leader.epoch_start } else { Offset::ZERO }))
    }

    fn own_end(&self) -> Option<Offset> {
        let (epoch, start) = self.epoch_to_join()?;
        Some(self.counted_ends(epoch, start)?.of(self.config.durability))
    }

    /// Whether this replica leads and its ISR meets `min.insync.replicas`. Replicas whose addition to the ISR is
    /// pending count too.
    ///
    /// A waiting `acks=all` append needs this to succeed, in addition to being committed (rule R13 in
    /// `shards/README.md`).
    pub fn has_quorum(&self) -> bool {
        self.in_sync().is_some_and(|in_sync| in_sync.has_maximal_quorum(self.config.isr_min))
    }

    /// Returns the ISR and the progress of all replicas, or `None` if this replica does not lead.
    pub fn in_sync(&self) -> Option<&InSync> {
        match &self.role {
            PartitionRole::Leader(leader) => Some(&leader.in_sync),
            PartitionRole::Follower(_) | PartitionRole::None => None,
        }
    }

    /// Picks the follower that a consumer should fetch from (the preferred read replica of KIP-392).
    ///
    /// Only in-sync `candidates` that hold offset `from` qualify. The longest log wins, since it is the most likely to
    /// have the consumer's next records.
    pub fn nearer(&self, candidates: &[NodeId], from: Offset) -> Option<NodeId> {
        let in_sync = self.in_sync()?;
        let found = candidates.iter().filter_map(|&node| Some((in_sync.end_of_holder(node, from)?, node)));
        // `max_by_key` returns the last of equal elements. In the reversed order, that is the first candidate.
        found.rev().max_by_key(|&(end, _)| end).map(|(_, node)| node)
    }

    /// Whether the ISR is smaller than the topic's minimum.
    pub fn is_under_min(&self) -> bool {
        self.in_sync().is_some_and(|in_sync| !in_sync.has_quorum(self.config.isr_min))
    }

    /// Returns the new log start offset for a DeleteRecords request. If `before` is `None`, the high watermark is used.
    ///
    /// # Errors
    /// [`PartitionError::OffsetOutOfRange`] if `before` lies above the high
    /// watermark; [`PartitionError::NotLeader`] if this replica does not lead.
    pub fn delete_before(&self, before: Option<Offset>) -> Result<Offset, PartitionError> {
        self.leader()?;
        match before {
            Some(offset) if offset > self.high_watermark => Err(PartitionError::OffsetOutOfRange),
            Some(offset) => Ok(offset.max(self.log_start)),
            None => Ok(self.high_watermark.max(self.log_start)),
        }
    }

    /// Returns the offset at which the log ends for consumers, which is the high watermark.
    ///
    /// # Errors
    /// [`PartitionError::OffsetNotAvailable`] until the high watermark has reached the start of this leader epoch (rule
    /// R16 in `shards/README.md`); [`PartitionError::NotLeader`] if this replica does not lead.
    pub fn latest(&self) -> Result<Offset, PartitionError> {
        self.check_committed_before(self.high_watermark)?;
        Ok(self.high_watermark)
    }

    /// Checks that a timestamp search may report "not found". `below` is the high watermark at the time the search
    /// began.
    ///
    /// A new leader's high watermark can lag behind what earlier leaders committed, so the search may have missed
    /// records (rule R16 in `shards/README.md`).
    ///
    /// # Errors
    /// - [`PartitionError::OffsetNotAvailable`] if the current leader epoch starts after `below`
    /// - [`PartitionError::NotLeader`] if this replica does not lead
    pub fn check_committed_before(&self, below: Offset) -> Result<(), PartitionError> {
        if below < self.leader()?.epoch_start { Err(PartitionError::OffsetNotAvailable) } else { Ok(()) }
    }

    pub(super) fn leader(&self) -> Result<&LeaderRole, PartitionError> {
        match &self.role {
            PartitionRole::Leader(leader) => Ok(leader),
            PartitionRole::Follower(_) | PartitionRole::None => Err(PartitionError::NotLeader),
        }
    }

    /// Whether the latest assignment makes this replica the leader. The leadership lease is not checked.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, PartitionRole::Leader(_))
    }
}
