//! The state of one replica of one partition: its role, its offsets and its pending requests. This module is pure.
//!
//! One shard owns this state exclusively. The replica decides whether an append or a read is allowed; the log stores
//! the records, and the shard sends the responses. `leader.rs` implements the leader role, and `follower.rs` the
//! follower role. The numbered rules that comments cite, such as R11, are in the crate's README.

mod completeness;
mod copy;
pub(crate) mod election;
mod epoch_repair;
#[cfg_attr(not(internals), doc(hidden))]
pub mod epochs;
#[cfg_attr(not(internals), doc(hidden))]
pub mod follower;
pub mod isr;
pub(crate) mod join;
#[cfg_attr(not(internals), doc(hidden))]
pub mod leader;
pub(crate) mod producer_memory;
#[cfg_attr(not(internals), doc(hidden))]
pub mod producers;
pub(crate) mod repair;
mod tombstone_removal;
mod transactions;
#[cfg_attr(not(internals), doc(hidden))]
pub mod waiters;

use std::time::Duration;

use crate::batch::{BatchHeader, Batches as ProducedBatches};
use crate::ids::{ConnId, LeaderEpoch, NodeId, Offset, PartitionEpoch, PartitionId};
use crate::log::checkpoint::LogState;
use crate::mail::copy::{CopyPhase, CopyRole};
use crate::mail::{Assignment, Durability, EpochEnd, PartitionConfig, PartitionError, ReadEnds};
use crate::quorum::Quorum;
use crate::repair::Veto;
use crate::stream::Handle;
use crate::tier::TieredRange;
use crate::time::Instant;
use crate::transaction::ledger::Ledger;
use crate::trust::ReplicaTrust;

use epochs::EpochCache;
use follower::Follower;
use isr::Ends;
use join::{Join, JoinedEpoch};
use leader::LeaderRole;
use producers::{Producers, SequenceCheck};
use waiters::Waiters;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{AssignmentEffect as Assigned, SubscribedFollowers as Audience};

#[derive(Debug)]
enum PartitionRole {
    /// The replica is offline: the partition has no leader, or it is assigned only to other nodes, or no assignment has
    /// arrived since recovery.
    None,
    Leader(LeaderRole),
    Follower(Follower),
}

/// One replica of a partition. `log_start <= high_watermark <= log_end` and `flushed_end <= log_end` always
/// hold. Under `Durability::Fsync` the high watermark of an in-sync replica is also at most `flushed_end`, unless the
/// partition commits by quorum.
#[derive(Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Partition {
    /// The topic id and index of the partition.
    pub id: PartitionId,
    pub(crate) node: NodeId,
    role: PartitionRole,
    partition_epoch: PartitionEpoch,
    config: PartitionConfig,
    epochs: EpochCache,
    producers: Producers,
    /// Whether a timer will call [`Partition::expire_producers`].
    is_producer_expiry_armed: bool,
    /// The bytes that the shard has counted against its memory for producers on behalf of this replica.
    pub(crate) counted_bytes: usize,
    /// Idle time after which a producer is forgotten.
    pub(crate) producer_expiry: Duration,
    ledger: Option<Box<Ledger>>,
    is_fully_replicated: bool,
    /// Whether a reassignment adds this replica, and nothing relies on its log yet: it is no holder, and has acknowledged
    /// nothing in this leader epoch. That log may be from an earlier stay.
    pub(crate) is_added: bool,
    pub(crate) has_other_replicas: bool,
    joined: Option<JoinedEpoch>,
    /// Whether the partition has other replicas, and all of them say how complete their logs are.
    pub(crate) compares: bool,
    /// Changed only by `Replicas::change_trust`, which tells the storage.
    pub(crate) trust: ReplicaTrust,
    pub(crate) repairability: repair::Repairability,
    /// What the metadata says of a veto in the leader epoch of the latest assignment.
    pub(crate) veto: Option<Veto>,
    /// The quorum settings of the latest assignment, if the partition commits by quorum.
    pub(crate) quorum: Option<Quorum>,
    /// See [`Damage::derived_end`](crate::log::checkpoint::Damage::derived_end).
    derived_end: Option<Offset>,
    pub(crate) removal: tombstone_removal::TombstoneRemoval,
    /// What is in the bucket, if the topic is tiered.
    pub(crate) tiered: Option<Box<TieredRange>>,
    /// Set if the topic is or was a mirror's copy.
    pub(crate) copy: Option<Box<CopyRole>>,
    log_start: Offset,
    ends: Ends,
    high_watermark: Offset,
    /// The end of the records that were acknowledged without a wait for the high watermark.
    pub(crate) early_acked_end: Offset,
    /// Bytes appended as leader or as follower since the shard's start.
    pub(crate) bytes_written: u64,
    /// The produce and fetch requests that wait for the high watermark to advance.
    pub waiters: Waiters,
    /// A list of subscribed followers, for programs that embed this crate and implement their own replication. The
    /// built-in replication does not use this field.
    pub audience: SubscribedFollowers,
}

/// The followers that subscribe to a partition.
#[derive(Debug, Default)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct SubscribedFollowers {
    /// The subscriptions, at most one per node.
    pub members: Vec<Member>,
    /// Whether an update to the followers is scheduled.
    pub is_marked: bool,
}

/// A follower's subscription to a partition. Each follower node has at most one subscription per partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Member {
    /// The follower's node.
    pub node: NodeId,
    /// The replication stream that carries the subscription.
    pub conn: ConnId,
    /// Identifies the subscription within its stream.
    pub handle: Handle,
}

/// The effect of an [`Assignment`] on a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub enum AssignmentEffect {
    /// The assignment was ignored, because its partition epoch is older than the replica's (rule R2 in
    /// `shards/README.md`).
    Stale,
    /// This replica still leads, in the same leader epoch.
    Leading,
    /// This replica is the leader in a new leader epoch. The caller must fail produce requests from earlier epochs with
    /// `NotLeader` (rule R15 in `shards/README.md`).
    LeadingAnew,
    /// This replica still follows, in the same leader epoch.
    Following,
    /// This replica is a follower in a new leader epoch. The caller must fail any waiting produce requests with
    /// `NotLeader` (rule R15 in `shards/README.md`).
    FollowingAnew,
    /// This replica has no role: the partition has no leader, or is not assigned to this node. The caller must fail any
    /// waiting produce requests with `NotLeader` (rule R15 in `shards/README.md`).
    NotLeading,
}

/// The result of checking an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub enum Admission {
    /// The batches are new. They must be appended at the log's end, in leader epoch `epoch`.
    New {
        /// The current leader epoch, to be written into each batch.
        epoch: LeaderEpoch,
    },
    /// The producer retried a batch that the log already holds at `base_offset..end`. The batch must not be appended
    /// again.
    Duplicate {
        /// The base offset that the batch got when it was first appended.
        base_offset: Offset,
        /// The offset after the batch's last record.
        end: Offset,
    },
}

impl Partition {
    /// Creates an empty replica, which is offline until it is assigned.
    pub fn new(id: PartitionId, node: NodeId) -> Self {
        Self {
            id,
            node,
            role: PartitionRole::None,
            partition_epoch: PartitionEpoch::default(),
            config: PartitionConfig::default(),
            epochs: EpochCache::default(),
            producers: Producers::default(),
            is_producer_expiry_armed: false,
            counted_bytes: 0,
            producer_expiry: producers::EXPIRY,
            ledger: None,
            is_fully_replicated: false,
            is_added: false,
            has_other_replicas: false,
            joined: None,
            compares: false,
            trust: ReplicaTrust::default(),
            repairability: repair::Repairability::default(),
            veto: None,
            quorum: None,
            derived_end: None,
            removal: tombstone_removal::TombstoneRemoval::default(),
            tiered: None,
            copy: None,
            log_start: Offset::ZERO,
            ends: Ends::default(),
            high_watermark: Offset::ZERO,
            early_acked_end: Offset::ZERO,
            bytes_written: 0,
            waiters: Waiters::default(),
            audience: SubscribedFollowers::default(),
        }
    }

    /// Returns the log start offset, before which all records are deleted.
    pub fn log_start(&self) -> Offset {
        self.log_start
    }

    /// Returns the first offset that consumers can read, from the log or from the bucket.
    pub(crate) fn first_offset(&self) -> Offset {
        self.tiered.as_ref().map_or(self.log_start, |tiered| tiered.first(self.log_start))
    }

    /// Returns the log end offset, including records that are not yet flushed or committed.
    pub fn log_end(&self) -> Offset {
        self.ends.log
    }

    /// Returns the leader epoch in which this replica leads, or `None` if it does not lead.
    pub fn leads(&self) -> Option<LeaderEpoch> {
        match &self.role {
            PartitionRole::Leader(leader) => Some(leader.epoch),
            PartitionRole::None | PartitionRole::Follower(_) => None,
        }
    }

    /// Returns the high watermark: the offset after the last record that this replica knows to be committed.
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns the durability level: whether a commit requires the in-sync replicas to flush a record or only to
    /// receive it.
    pub fn durability(&self) -> Durability {
        self.config.durability
    }

    /// Returns the settings of the latest assignment, or the defaults before the first assignment.
    pub fn config(&self) -> &PartitionConfig {
        &self.config
    }

    /// Updates the replica's role and settings from an [`Assignment`], the partition's committed metadata. The log does
    /// not change.
    pub fn assign(&mut self, now: Instant, assignment: &Assignment) -> AssignmentEffect {
        assert_eq!(assignment.partition, self.id, "an assignment went to another partition");
        if assignment.partition_epoch < self.partition_epoch {
            return AssignmentEffect::Stale;
        }
        self.partition_epoch = assignment.partition_epoch;
        self.config = assignment.config;
        self.is_fully_replicated = assignment.isr.len() == assignment.replicas.len();
        self.has_other_replicas = assignment.replicas.len() > 1;
        if assignment.leader != Some(self.node) {
            return self.assign_follower(assignment);
        }
        let assigned = match &mut self.role {
            PartitionRole::Leader(leader) if leader.epoch == assignment.leader_epoch => {
                leader.in_sync.on_committed(
                    now,
                    assignment.partition_epoch,
                    &assignment.replicas,
                    &assignment.isr,
                );
                AssignmentEffect::Leading
            }
            _ => {
                self.lead(now, assignment);
                AssignmentEffect::LeadingAnew
            }
        };
        self.advance_high_watermark();
        assigned
    }

    /// Returns where the records in the bucket end, if this log does not continue them (rule R55).
    pub(crate) fn history_end_if_apart(&self) -> Option<Offset> {
        let is_apart = |tiered: &&TieredRange| {
            !tiered.is_continued_by(self.log_start..self.ends.log, |at| self.epoch_of(at))
        };
        let floor = self.copy.as_ref().map(|copy| copy.floor).filter(|floor| *floor > self.ends.log);
        self.tiered.as_deref().filter(is_apart).map(|tiered| tiered.end).max(floor)
    }

    pub(crate) fn would_become_leader(&self, assignment: &Assignment) -> bool {
        assignment.leader == Some(self.node) && self.leads() != Some(assignment.leader_epoch)
    }

    fn assign_follower(&mut self, assignment: &Assignment) -> AssignmentEffect {
        // If this replica led and appended nothing, its leader epoch has no records and is forgotten.
        self.epochs.cut(self.ends.log);
        let Some(leader) = assignment.leader.filter(|_| assignment.replicas.contains(&self.node)) else {
            self.role = PartitionRole::None;
            return AssignmentEffect::NotLeading;
        };
        let epoch = assignment.leader_epoch;
        let in_sync = assignment.isr.contains(&self.node);
        let before =
            std::mem::replace(&mut self.role, PartitionRole::Follower(Follower { leader, epoch, in_sync }));
        match before {
            PartitionRole::Follower(known) if known.leader == leader && known.epoch == epoch => {
                AssignmentEffect::Following
            }
            _ => AssignmentEffect::FollowingAnew,
        }
    }

    /// Restores the replica from `state`, which comes from a checkpoint or from a scan of the segments.
    pub fn restore(&mut self, now: Instant, state: &LogState) {
        self.log_start = state.start;
        self.ends = Ends { log: state.end, flushed: state.end };
        self.high_watermark = state.high_watermark;
        self.epochs = EpochCache::from_list(&state.epochs);
        self.producers = Producers::from_list(now, &state.producers, &state.superseded);
        self.ledger.clone_from(&state.ledger);
        self.joined = state.epochs.last().map(|&(epoch, end)| JoinedEpoch { epoch, end, join: Join::Done });
        self.removal.removed = state.cleaned;
    }

    /// Saves the replica's high watermark, leader epochs, producers and transactions in `state` for a checkpoint.
    /// [`Self::restore`] reads them back.
    pub fn note(&self, state: &mut LogState) {
        state.high_watermark = self.high_watermark;
        state.epochs = self.epochs.to_list();
        // The joined epoch is stored as one that has no records yet.
        let joined = self.joined.filter(|joined| Some(joined.epoch) > self.epochs.latest());
        state.epochs.extend(joined.map(|joined| (joined.epoch, self.ends.log)));
        state.producers = self.producers.to_list();
        state.superseded = self.producers.superseded(self.settled());
        state.ledger.clone_from(&self.ledger);
    }

    /// Replays a batch from the journal during recovery.
    ///
    /// Set `is_noted` if the restored checkpoint already includes the batch's effects. The replay then only moves the
    /// log end offset, and leaves the leader epochs and the producer state alone.
    pub fn replay(&mut self, now: Instant, header: &BatchHeader, base: Offset, is_noted: bool) {
        if !is_noted {
            // A checkpoint that was made while this replica led contains the
            // leader epoch of that time, even if the epoch has no records.
            self.epochs.cut(base);
            if let Some(epoch) = LeaderEpoch::from_wire(header.leader_epoch) {
                self.epochs.begin(epoch, base);
            }
            self.record_producer(now, header, base, Offset::ZERO);
        }
        let end = base.plus(header.offsets());
        self.ends = Ends { log: end, flushed: end };
    }

    /// Returns the offset below which records are both committed and flushed. These records survive any crash. Only an
    /// unclean election can cause them to be truncated.
    fn settled(&self) -> Offset {
        self.high_watermark.min(self.ends.flushed)
    }

    /// Adjusts the replica's state to a log that was truncated to `end`.
    pub fn cut(&mut self, end: Offset) {
        // A later leader has all that an earlier one had committed, so the log still has that, unless it is emptied.
        let epoch = self.joined_epoch().filter(|_| end > self.log_start);
        let join = self.joined.map_or(Join::Done, |joined| joined.join);
        self.rewind(end);
        self.joined = epoch.map(|epoch| JoinedEpoch { epoch, end: self.ends.log, join });
    }

    /// Like [`Self::cut`], for records that were lost, and not truncated on a leader's word.
    pub(crate) fn rewind(&mut self, end: Offset) {
        self.joined = self.joined.filter(|joined| joined.end <= end);
        self.derived_end = self.derived_end.filter(|&derived| derived < end);
        // What takes the place of committed records may lack their markers.
        if end <= self.log_start && end < self.high_watermark {
            self.forget_derived(end);
        }
        // An empty log has what is removed from the leader that it is about to copy.
        if self.log_start < self.ends.log {
            self.removal.cut(end);
        }
        self.ends = Ends { log: self.ends.log.min(end), flushed: self.ends.flushed.min(end) };
        self.log_start = self.log_start.min(end);
        self.high_watermark = self.high_watermark.min(end);
        self.early_acked_end = self.early_acked_end.min(end);
        self.epochs.cut(end);
        self.producers.cut(end);
        if let Some(ledger) = &mut self.ledger {
            ledger.cut(end);
        }
        self.trim_ledger();
    }

    /// Replays a truncation from the journal during recovery.
    ///
    /// Set `is_noted` if the restored checkpoint already includes the truncation's effects. The replay then only lowers
    /// the log's start and end.
    pub fn replay_cut(&mut self, end: Offset, is_noted: bool) {
        if is_noted {
            self.ends = Ends { log: self.ends.log.min(end), flushed: self.ends.flushed.min(end) };
            self.log_start = self.log_start.min(end);
        } else {
            self.cut(end);
        }
    }

    /// Advances the log start to `start`, because the records before it were deleted.
    pub fn start_at(&mut self, start: Offset) {
        self.replay_start(start, false);
    }

    /// Advances the log start offset during journal replay.
    ///
    /// Transactions whose records are now deleted are forgotten. Set `is_noted` if the restored checkpoint has already
    /// forgotten them.
    pub fn replay_start(&mut self, start: Offset, is_noted: bool) {
        // A checkpoint can reflect retention's entry before the replica has heard of it.
        if !is_noted || self.derived_end.is_some() {
            self.skip_derived(start);
        }
        if start >= self.ends.log {
            self.keep_last_epoch();
        }
        self.log_start = self.log_start.max(start);
        // A log that ended before `start` is now empty and continues at `start`.
        self.ends.log = self.ends.log.max(self.log_start);
        self.ends.flushed = self.ends.flushed.max(self.log_start);
        self.high_watermark = self.high_watermark.max(self.log_start);
        self.epochs.start_at(self.log_start);
        if !is_noted {
            self.trim_ledger();
        }
    }

    /// Ends recovery, and clamps the restored state to the recovered log end offset.
    pub fn recovered(&mut self) {
        // A copy that was under way goes on.
        let removal = self.removal;
        self.rewind(self.ends.log);
        self.removal = removal;
        self.high_watermark = self.high_watermark.max(self.log_start);
    }

    /// Checks whether all of these batches may be appended now.
    ///
    /// # Errors
    /// - [`PartitionError::NotLeader`] if this replica does not lead
    /// - [`PartitionError::NotEnoughReplicas`] if `needs_quorum` is set and the ISR is too small (rule R12)
    /// - [`PartitionError::SequenceBeforeMarker`] if a transactional batch repeats an earlier transaction's numbers
    /// - the errors of [`Self::check_transaction`] and [`Producers::check`] for batches of idempotent producers
    pub fn admit(
        &self,
        batches: &ProducedBatches<'_>,
        needs_quorum: bool,
    ) -> Result<Admission, PartitionError> {
        let leader = self.leader()?;
        if leader.is_resigning {
            return Err(PartitionError::NotLeader);
        }
        if needs_quorum && !leader.in_sync.has_quorum(self.config.isr_min) {
            return Err(PartitionError::NotEnoughReplicas);
        }
        for (header, _) in batches.iter() {
            self.check_transaction(header)?;
            self.check_sequence_in_transaction(header)?;
            match self.producers.check(header)? {
                SequenceCheck::New => {}
                SequenceCheck::Duplicate { base_offset } => {
                    let end = base_offset.plus(u64::from(header.records));
                    return Ok(Admission::Duplicate { base_offset, end });
                }
            }
        }
        Ok(Admission::New { epoch: leader.epoch })
    }

    /// Arms the producer expiry timer and returns its deadline, or `None` if the timer is already armed.
    ///
    /// Call this for each idempotent append, and call [`Partition::expire_producers`] at the deadline.
    pub fn arm_producers(&mut self, now: Instant) -> Option<Instant> {
        let first = !std::mem::replace(&mut self.is_producer_expiry_armed, true);
        first.then(|| self.producers.idle_since().unwrap_or(now) + self.producer_expiry)
    }

    /// Expires producers that were idle for too long and have no open transaction. Returns the time at which to call this
    /// again, or `None` if no such producer is left.
    pub fn expire_producers(&mut self, now: Instant) -> Option<Instant> {
        let ledger = self.ledger.as_deref();
        self.producers.expire_idle(now, self.producer_expiry, |id| producer_memory::is_open(ledger, id));
        let next = self.idlest_producer().map(|(since, _)| since + self.producer_expiry);
        self.is_producer_expiry_armed = next.is_some();
        next
    }

    /// Updates the replica's state after a batch has been appended to the journal.
    pub fn appended(&mut self, now: Instant, header: &BatchHeader, base: Offset) {
        assert_eq!(base, self.ends.log, "a batch is appended at the log's end");
        if header.producer.is_some() {
            self.record_producer(now, header, base, self.settled());
        }
        self.ends.log = base.plus(header.offsets());
        self.bytes_written += u64::from(header.len);
        self.on_local_progress(now);
    }

    /// Updates the state after everything before `end` has reached this node's disk.
    pub fn flushed(&mut self, now: Instant, end: Offset) {
        assert!(end <= self.ends.log, "only what was appended can have been flushed");
        self.ends.flushed = self.ends.flushed.max(end);
        self.on_local_progress(now);
    }

    fn on_local_progress(&mut self, now: Instant) {
        if let PartitionRole::Leader(leader) = &mut self.role {
            leader.in_sync.on_local(now, self.ends);
        }
        self.advance_high_watermark();
    }

    /// Checks that a consumer may fetch at offset `from`. Returns the high watermark, which is the limit of the read. A
    /// follower serves the fetch only if `from_follower` is set (KIP-392).
    ///
    /// Reading from a follower is safe, because a follower serves only committed records. Only an unclean election can
    /// truncate those records. After such an election, a consumer's offset may lie beyond the end of a follower's log.
    /// The consumer must then ask the leader, because only the leader knows where the log ends.
    ///
    /// # Errors
    /// - [`PartitionError::OffsetOutOfRange`] if `from` is below the log start offset, or this replica leads and `from`
    ///   is beyond its log end
    /// - [`PartitionError::OffsetNotAvailable`] if this replica follows and `from` is beyond its log end
    /// - [`PartitionError::NotLeader`] if this replica may not answer
    /// - [`PartitionError::FencedLeaderEpoch`] or [`PartitionError::UnknownLeaderEpoch`] if `current_epoch` is not the
    ///   replica's leader epoch (rule R4 in `shards/README.md`)
    pub fn readable(
        &self,
        current_epoch: Option<LeaderEpoch>,
        from: Offset,
        from_follower: bool,
    ) -> Result<Offset, PartitionError> {
        let epoch = match self.follower() {
            Some(follower) if from_follower => follower.epoch,
            _ => self.leader()?.epoch,
        };
        compare_epochs(current_epoch, epoch)?;
        // After a change of leader, a consumer's offset may lie between the high watermark and the log's
        // end. This is no error: the consumer waits until the high watermark has passed its offset.
        if from < self.log_start {
            return Err(PartitionError::OffsetOutOfRange);
        }
        if from > self.ends.log {
            // The leader may have records that a follower does not have yet, and so may the source of a copy.
            let is_behind = self.follower().is_some() || self.copy_phase() == Some(CopyPhase::Copying);
            return Err(match is_behind {
                true => PartitionError::OffsetNotAvailable,
                false => PartitionError::OffsetOutOfRange,
            });
        }
        Ok(self.high_watermark)
    }

    /// Returns the high watermark and the log start offset, as reported to consumers and followers.
    pub fn read_ends(&self) -> ReadEnds {
        ReadEnds { high_watermark: self.high_watermark, log_start: self.log_start() }
    }

    /// Returns this replica's log end offset and flushed end offset.
    pub fn ends(&self) -> Ends {
        self.ends
    }

    /// Returns the leader epoch if this replica leads.
    pub(crate) fn leading_epoch(&self) -> Option<LeaderEpoch> {
        self.leader().ok().map(|leader| leader.epoch)
    }

    /// Checks that this replica leads, and that the client's leader epoch, if given, matches the replica's (rule R4 in
    /// `shards/README.md`).
    pub fn check_epoch(&self, current: Option<LeaderEpoch>) -> Result<(), PartitionError> {
        compare_epochs(current, self.leader()?.epoch)
    }

    /// Returns the last leader epoch that begins at or before `offset`, or `None` if there is no such epoch.
    pub fn epoch_of(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.epochs.epoch_of(offset)
    }

    /// Returns the largest known leader epoch at or below `asked`, and its end offset. Returns `None` if there is no
    /// such epoch.
    pub fn end_of_epoch(&self, asked: LeaderEpoch) -> Option<EpochEnd> {
        self.epochs.end_of(asked, self.ends.log)
    }

    /// Returns the end of a leader epoch as Kafka clients expect it. It differs from [`Self::end_of_epoch`] in two
    /// cases:
    /// - An epoch newer than all known epochs yields `None`.
    /// - An epoch older than all known epochs ends where the oldest known epoch begins.
    pub fn end_of_epoch_for_client(&self, asked: LeaderEpoch) -> Option<EpochEnd> {
        self.end_of_source_epoch(asked).or_else(|| self.epochs.end_for_client(asked, self.ends.log))
    }
}

/// Compares the leader epoch of a request with the replica's (rule R4).
fn compare_epochs(asked: Option<LeaderEpoch>, known: LeaderEpoch) -> Result<(), PartitionError> {
    match asked {
        Some(asked) if asked < known => Err(PartitionError::FencedLeaderEpoch),
        Some(asked) if asked > known => Err(PartitionError::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod quorum_model;
#[cfg(test)]
mod tests;
