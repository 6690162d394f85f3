//! The in-sync replicas (ISR) of one partition, as its leader tracks them: each replica's progress, and when the ISR
//! expands or shrinks. This module does no I/O and reads no clock.
//!
//! The leader tracks its own replica like a follower, so the high watermark advances in the same way with or without
//! followers (rule R11).
//!
//! The module can be used on its own. Given each replica's progress, it computes the high watermark and proposes ISR
//! changes:
//!
//! ```
//! # mod highwater { pub use highwater_shards::{self as shards, partition::isr}; }
//! use std::time::Duration;
//!
//! use highwater::shards::ids::{NodeId, Offset, PartitionEpoch, RegistrationEpoch};
//! use highwater::shards::mail::Durability;
//! use highwater::isr::{Ends, EntryThreshold, InSync};
//! use highwater::shards::time::Instant;
//!
//! let (leader, a, b) = (NodeId(1), NodeId(2), NodeId(3));
//! let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
//! let ends = |log, flushed| Ends { log: Offset(log), flushed: Offset(flushed) };
//! let mut replicas = InSync::new(leader, at(0), &[leader, a, b], &[leader, a, b]);
//! for follower in [a, b] {
//!     replicas.on_subscribed(follower, RegistrationEpoch(1), Offset(0));
//! }
//!
//! // The leader has 100 records. One follower has all of them, the other only 70, and less on disk.
//! replicas.on_local(at(1), ends(100, 100));
//! replicas.on_progress(at(1), a, RegistrationEpoch(1), ends(100, 90), Offset(0));
//! replicas.on_progress(at(1), b, RegistrationEpoch(1), ends(70, 60), Offset(0));
//! assert_eq!(replicas.common_end(Durability::Replicated), Some(Offset(70)));
//! assert_eq!(replicas.common_end(Durability::Fsync), Some(Offset(60)));
//!
//! // Follower `b` lags for longer than 10 s, so the leader proposes to remove it from the ISR.
//! let bar = EntryThreshold {
//!     high_watermark: Offset(70),
//!     epoch_start: Offset(0),
//!     log_end: Offset(100),
//!     durability: Durability::Replicated,
//! };
//! let lag_max = Some(Duration::from_secs(10));
//! let proposed = replicas.propose_isr(at(20), PartitionEpoch(1), lag_max, bar, |_| None).expect("a change");
//! assert_eq!(proposed.into_iter().map(|(node, _)| node).collect::<Vec<_>>(), [leader, a]);
//! ```
//!
//! The leader can only propose an ISR change. The change takes effect when it is committed to the cluster's metadata.
//! At most one proposal is pending (rule R6). It stays pending until any change to the partition is committed, or until
//! the controller replies that the proposal will never be committed (rule R10).
//!
//! Meanwhile the high watermark waits for every member of the *maximal* ISR, which is the union of the committed ISR
//! and the proposed ISR (KIP-497). So a joining replica counts as soon as the proposal is made, and a leaving replica
//! counts until the change is committed.

mod entry;
mod quorum;

use std::time::Duration;

use self::entry::{EntryHold, HoldBackoff};
#[doc(hidden)]
pub use self::{EntryThreshold as Bar, NodeStatus as Standing};
use crate::ids::{NodeId, Offset, PartitionEpoch, RegistrationEpoch};
use crate::mail::Durability;
use crate::quorum::Quorum;
use crate::time::Instant;

/// The delay between a refused ISR proposal and the next one.
pub(crate) const PROPOSAL_BACKOFF: Duration = Duration::from_millis(200);

/// For so long an acknowledgement of further records shows that a follower receives what its leader sends.
const RECEIVING_FOR: Duration = Duration::from_secs(1);

/// A replica's two log end offsets: one in memory and one on disk. `flushed <= log` always holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ends {
    /// The offset after the last record in the replica's memory.
    pub log: Offset,
    /// The offset after the last record on the replica's disk.
    pub flushed: Offset,
}

impl Ends {
    /// Returns the end offset that counts towards a commit: `flushed` for [`Durability::Fsync`], and `log` for
    /// [`Durability::Replicated`].
    pub fn of(&self, durability: Durability) -> Offset {
        match durability {
            Durability::Fsync => self.flushed,
            Durability::Replicated => self.log,
        }
    }
}

/// The state of a node in the cluster's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeStatus {
    /// The epoch of the node's current registration (Kafka's broker epoch).
    pub epoch: RegistrationEpoch,
    /// Whether the node is neither fenced nor stopping, so that it may enter an ISR.
    pub eligible: bool,
}

/// The leader's offsets that decide ISR membership. To enter the ISR, a replica must reach both `high_watermark` and
/// `epoch_start`.
#[derive(Clone, Copy, Debug)]
pub struct EntryThreshold {
    /// The leader's high watermark, which a replica must reach to enter the ISR.
    pub high_watermark: Offset,
    /// The offset at which the present leader epoch began.
    pub epoch_start: Offset,
    /// The leader's log end offset, from which lag is measured.
    pub log_end: Offset,
    /// Selects which offset of a replica must reach the high watermark: its flushed end or its log end.
    pub durability: Durability,
}

/// The replicas of one partition as their leader sees them, during one leader epoch.
#[derive(Clone, Debug)]
pub struct InSync {
    this: NodeId,
    replicas: Vec<ReplicaProgress>,
    /// The partition epoch on which the pending ISR proposal is based; `None` if no proposal is pending.
    isr_proposal: Option<PartitionEpoch>,
    /// The earliest time for the next ISR proposal.
    wait_until: Instant,
    /// The log start offset that a replica must have to enter the ISR, so that it brings no deleted records back.
    pub(super) log_start: Offset,
    /// The followers that the next proposal leaves out, because their disks stand still or are full.
    pub(super) stalled: Vec<NodeId>,
    hold: Option<EntryHold>,
}

#[derive(Clone, Copy, Debug)]
struct ReplicaProgress {
    node: NodeId,
    /// Whether the committed ISR contains this replica.
    in_sync: bool,
    /// Whether the proposed ISR contains this replica. This equals `in_sync` while no proposal is pending.
    proposed: bool,
    /// How far the replica has appended and flushed, according to its acknowledgements.
    ///
    /// Acknowledgements from older leader epochs do not count, because those records may still be truncated. Nor do
    /// those from older broker epochs, because a restart may lose records.
    ends: Ends,
    /// The log end in its last acknowledgement. `ends.log` may come from its subscription, before it has joined (rule R36).
    acked_log: Offset,
    log_start: Offset,
    registration: Option<RegistrationEpoch>,
    /// When the replica was last caught up to the leader's log end; `None` if never in this leader epoch.
    caught_up: Option<Instant>,
    /// The time of an earlier acknowledgement, and the leader's log end offset at that time. It stays until the replica
    /// reaches that offset, since a far replica acknowledges many times in a round trip.
    heard: Option<(Instant, Offset)>,
    /// When the replica last acknowledged further records, since it has subscribed or left the ISR.
    advanced: Option<Instant>,
    /// Whether it met the conditions of rule R7 at the last check, apart from the offsets that move: the high watermark
    /// and the log start.
    is_ready: bool,
    holds: HoldBackoff,
}

impl ReplicaProgress {
    fn counts(&self) -> bool {
        self.in_sync || self.proposed
    }

    /// Returns the end that counts for a commit.
    fn acked_end(&self, durability: Durability) -> Offset {
        Ends { log: self.acked_log, ..self.ends }.of(durability)
    }

    /// Whether this follower is at the leader's log end, or was there within the last `lag_max` (rule R5). Do not call
    /// this for the leader's own replica.
    fn is_caught_up(&self, now: Instant, log_end: Offset, lag_max: Duration) -> bool {
        self.ends.log == log_end || self.caught_up.is_some_and(|at| now - at <= lag_max)
    }

    /// Whether this follower gets its leader's records (rule R7). The high watermark cannot tell, since it stands still
    /// while the ISR is too small.
    fn is_receiving(&self, now: Instant, log_end: Offset) -> bool {
        self.ends.log >= log_end || self.advanced.is_some_and(|at| now - at <= RECEIVING_FOR)
    }
}

/// How far one follower is behind its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FollowerLag {
    /// The node that hosts the follower.
    pub node: NodeId,
    /// Whether the committed ISR contains the follower.
    pub in_sync: bool,
    /// The number of the leader's records that the follower lacks.
    pub records: u64,
    /// The time since the follower was last caught up, or `None` if that has not happened in this leader epoch.
    pub time: Option<Duration>,
}

impl InSync {
    /// Begins a leader epoch (rule R3). Members of the ISR count as caught up at `now`, and all other replicas as never
    /// caught up.
    pub fn new(this: NodeId, now: Instant, replicas: &[NodeId], isr: &[NodeId]) -> Self {
        let replica = |&node: &NodeId| {
            let in_sync = isr.contains(&node);
            ReplicaProgress {
                node,
                in_sync,
                proposed: in_sync,
                ends: Ends::default(),
                acked_log: Offset::ZERO,
                log_start: Offset::ZERO,
                registration: None,
                caught_up: in_sync.then_some(now),
                heard: None,
                advanced: None,
                is_ready: false,
                holds: HoldBackoff::default(),
            }
        };
        let replicas = replicas.iter().map(replica).collect();
        Self {
            this,
            replicas,
            isr_proposal: None,
            wait_until: Instant::ZERO,
            log_start: Offset::ZERO,
            stalled: Vec::new(),
            hold: None,
        }
    }

    /// Applies a committed change of the replicas or of the ISR within the same leader epoch. Replicas
    /// that stay keep their progress. Returns whether the change ended a pending ISR proposal.
    pub fn on_committed(
        &mut self,
        now: Instant,
        partition_epoch: PartitionEpoch,
        replicas: &[NodeId],
        isr: &[NodeId],
    ) -> bool {
        let ended = self.isr_proposal.is_some_and(|upon| partition_epoch > upon);
        if ended {
            self.isr_proposal = None;
        }
        let mut next = Self::new(self.this, now, replicas, isr);
        for replica in &mut next.replicas {
            let Some(known) = self.replicas.iter().find(|known| known.node == replica.node) else {
                replica.caught_up = None;
                continue;
            };
            let proposed = if self.isr_proposal.is_some() { known.proposed } else { replica.in_sync };
            let advanced = known.advanced.filter(|_| !known.in_sync);
            let holds = if replica.in_sync { HoldBackoff::default() } else { known.holds };
            *replica = ReplicaProgress { in_sync: replica.in_sync, proposed, advanced, holds, ..*known };
        }
        self.replicas = next.replicas;
        ended
    }

    /// Returns the last known log end and flushed end of `node`, or `None` if it is not a replica.
    pub fn ends(&self, node: NodeId) -> Option<Ends> {
        self.replicas.iter().find(|r| r.node == node).map(|r| r.ends)
    }

    /// Whether `node` is an assigned replica of the partition, in sync or not.
    pub fn is_replica(&self, node: NodeId) -> bool {
        self.replicas.iter().any(|r| r.node == node)
    }

    /// Whether `node` is in the committed or the proposed ISR, so that the high watermark waits for it.
    pub fn counts(&self, node: NodeId) -> bool {
        self.replicas.iter().any(|r| r.node == node && r.counts())
    }

    /// Whether the partition has a replica besides the leader's.
    pub fn has_followers(&self) -> bool {
        self.replicas.iter().any(|r| r.node != self.this)
    }

    /// Whether the leader already knows a newer broker epoch for `node` than the given one.
    pub fn is_stale(&self, node: NodeId, registration: RegistrationEpoch) -> bool {
        self.replicas.iter().any(|r| r.node == node && r.registration > Some(registration))
    }

    fn get_mut(&mut self, node: NodeId) -> Option<&mut ReplicaProgress> {
        self.replicas.iter_mut().find(|r| r.node == node)
    }

    /// Updates the leader's own end offsets.
    ///
    /// Followers that had the whole log until this append count as caught up at `now`. Idle followers send no
    /// acknowledgements, so the first append after a pause would otherwise make them look far behind.
    pub fn on_local(&mut self, now: Instant, ends: Ends) {
        assert!(ends.flushed <= ends.log, "a replica cannot have flushed what it does not have");
        let this = self.this;
        let Some(own) = self.get_mut(this) else { return };
        own.acked_log = ends.log;
        let before = std::mem::replace(&mut own.ends, ends).log;
        if before < ends.log && self.replicas.len() > 1 {
            for replica in self.replicas.iter_mut().filter(|r| r.node != this && r.ends.log == before) {
                if replica.registration.is_some() {
                    replica.caught_up = Some(now);
                }
            }
        }
    }

    /// Resets a follower's progress when it subscribes. `log` is the follower's log end offset, up to which its log
    /// matches the leader's. Earlier progress is discarded, because the node may have restarted and lost records
    /// (KIP-903). No record counts for a commit until the follower acknowledges it.
    pub fn on_subscribed(&mut self, node: NodeId, registration: RegistrationEpoch, log: Offset) {
        if let Some(replica) = self.get_mut(node) {
            replica.ends = Ends { log, flushed: Offset::ZERO };
            replica.log_start = Offset::ZERO;
            replica.registration = Some(registration);
            replica.advanced = None;
            replica.acked_log = Offset::ZERO;
        }
    }

    /// Records a follower's acknowledged offsets, and when it was last caught up (rule R5 in `shards/README.md`). An
    /// acknowledgement never lowers the recorded offsets.
    pub fn on_progress(
        &mut self,
        now: Instant,
        node: NodeId,
        registration: RegistrationEpoch,
        ends: Ends,
        log_start: Offset,
    ) {
        assert!(ends.flushed <= ends.log, "a replica cannot have flushed what it does not have");
        let log_end = self.ends(self.this).unwrap_or_default().log;
        let Some(replica) = self.get_mut(node).filter(|r| r.registration == Some(registration)) else {
            return;
        };
        replica.acked_log = replica.acked_log.max(ends.log);
        if ends.log > replica.ends.log {
            (replica.ends.log, replica.advanced) = (ends.log, Some(now));
        }
        replica.ends.flushed = replica.ends.flushed.max(ends.flushed);
        replica.log_start = replica.log_start.max(log_start);
        if ends.log >= log_end {
            replica.caught_up = Some(now);
        } else if let Some((at, end_then)) = replica.heard {
            if ends.log < end_then {
                return;
            }
            replica.caught_up = replica.caught_up.max(Some(at));
        }
        replica.heard = Some((now, log_end));
    }

    /// Discards the progress that `node` acknowledged under broker epochs older than `registration`.
    pub fn forget_before(&mut self, node: NodeId, registration: RegistrationEpoch) {
        if let Some(replica) = self.get_mut(node)
            && replica.registration.is_some_and(|known| known < registration)
        {
            replica.ends = Ends::default();
            replica.acked_log = Offset::ZERO;
            replica.log_start = Offset::ZERO;
            replica.registration = None;
            replica.heard = None;
        }
    }

    /// Returns the number of replicas in the committed ISR.
    pub fn len(&self) -> usize {
        self.replicas.iter().filter(|r| r.in_sync).count()
    }

    /// Whether the ISR is empty, ignoring any pending proposal. With an empty ISR, no record can be committed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of assigned replicas, including the leader and replicas outside the ISR.
    pub fn replicas(&self) -> usize {
        self.replicas.len()
    }

    /// Returns the effective minimum ISR size: `configured`, clamped between 1 and the number of replicas.
    fn quorum(&self, configured: u32) -> usize {
        usize::try_from(configured).unwrap_or(usize::MAX).min(self.replicas.len()).max(1)
    }

    /// Whether the ISR has its minimum size, ignoring any pending proposal. Below that size, `acks=all` appends are
    /// refused and the high watermark stands still (rules R11 and R12 in `shards/README.md`).
    pub fn has_quorum(&self, configured: u32) -> bool {
        self.len() >= self.quorum(configured)
    }

    /// Whether the *maximal ISR* meets `min.insync.replicas`. The maximal ISR is the committed ISR plus its proposed
    /// new members, which must also hold every committed record.
    ///
    /// A waiting `acks=all` append succeeds only if this is true (rule R13 in `shards/README.md`).
    pub fn has_maximal_quorum(&self, configured: u32) -> bool {
        self.replicas.iter().filter(|r| r.counts()).count() >= self.quorum(configured)
    }

    /// Returns the smallest end offset in the maximal ISR (committed plus proposed members). `durability` selects
    /// flushed ends or in-memory ends.
    pub fn common_end(&self, durability: Durability) -> Option<Offset> {
        self.replicas.iter().filter(|r| r.counts()).map(|r| r.acked_end(durability)).min()
    }

    /// Returns the log end offset of `node` if that node can serve a read at `offset`, otherwise `None`. To serve the
    /// read, the node must be a follower in the committed ISR, with `log start <= offset <= log end`.
    pub fn end_of_holder(&self, node: NodeId, offset: Offset) -> Option<Offset> {
        let replica = self.replicas.iter().find(|r| r.node == node && r.node != self.this)?;
        let is_known = replica.in_sync && replica.registration.is_some();
        (is_known && replica.log_start <= offset && offset <= replica.ends.log).then_some(replica.ends.log)
    }

    /// Whether every in-sync follower has a log start offset of at least `start`. The check includes followers that are
    /// proposed as new ISR members.
    pub fn all_start_at(&self, start: Offset) -> bool {
        self.replicas.iter().all(|r| r.node == self.this || !r.counts() || r.log_start >= start)
    }

    pub(super) fn have_all_subscribed(&self) -> bool {
        self.replicas.iter().all(|r| r.node == self.this || !r.counts() || r.registration.is_some())
    }

    /// If the ISR should change, returns the new ISR and records it as the pending proposal.
    /// - An eligible follower is added once it reaches the high watermark and the start of the leader epoch (rule R7 in
    ///   `shards/README.md`). The parameter `threshold` supplies both offsets. The follower must also have the whole
    ///   log, or have just acknowledged further records.
    /// - A lagging follower is removed, but only if `lag_max` is given.
    pub fn propose_isr(
        &mut self,
        now: Instant,
        partition_epoch: PartitionEpoch,
        lag_max: Option<Duration>,
        threshold: EntryThreshold,
        node_status: impl Fn(NodeId) -> Option<NodeStatus>,
    ) -> Option<Vec<(NodeId, RegistrationEpoch)>> {
        self.propose_under(None, now, partition_epoch, lag_max, threshold, node_status)
    }

    /// Like [`Self::propose_isr`]. `quorum` has the partition's settings if it commits by quorum, and its minimum ISR size.
    pub(super) fn propose_under(
        &mut self,
        quorum: Option<(&Quorum, u32)>,
        now: Instant,
        partition_epoch: PartitionEpoch,
        lag_max: Option<Duration>,
        threshold: EntryThreshold,
        node_status: impl Fn(NodeId) -> Option<NodeStatus>,
    ) -> Option<Vec<(NodeId, RegistrationEpoch)>> {
        if self.isr_proposal.is_some() || now < self.wait_until {
            return None;
        }
        let this = self.this;
        for r in self.replicas.iter_mut().filter(|r| !r.in_sync) {
            let reached = r.acked_end(threshold.durability);
            r.is_ready = r.registration.is_some()
                && reached >= threshold.epoch_start
                && r.is_receiving(now, threshold.log_end)
                && node_status(r.node)
                    .is_some_and(|node| node.eligible && Some(node.epoch) == r.registration);
        }
        let stays = |r: &ReplicaProgress| {
            let keeps_up = lag_max.is_none_or(|lag_max| r.is_caught_up(now, threshold.log_end, lag_max));
            r.node == this || (keeps_up && !self.stalled.contains(&r.node))
        };
        let enters = |r: &ReplicaProgress| {
            r.is_ready
                && r.acked_end(threshold.durability) >= threshold.high_watermark
                && r.log_start >= self.log_start
        };
        let proposed = |r: &ReplicaProgress| if r.in_sync { stays(r) } else { enters(r) };
        let confirms = quorum.is_some_and(|(quorum, isr_min)| self.owes_confirmation(quorum, isr_min));
        if !confirms && self.replicas.iter().all(|r| proposed(r) == r.in_sync) {
            return None;
        }
        // The others stop being holders, so these must have the wanted copies of all that is committed (rule R47).
        let committed = threshold.high_watermark.max(threshold.epoch_start);
        let end = quorum.map(|(quorum, _)| self.end_of_proposed(proposed, quorum, threshold.durability));
        let members = self.replicas.iter().filter(|r| proposed(r)).count();
        if end.is_some_and(|end| end < committed)
            || quorum.is_some_and(|(quorum, isr_min)| self.gives_up_copies(quorum, isr_min, members))
        {
            return None;
        }
        let mut isr = Vec::with_capacity(self.replicas.len());
        for replica in self.replicas.iter().filter(|r| proposed(r)) {
            // A member that has not subscribed in this leader epoch is proposed under its current registration.
            let epoch = replica.registration.or_else(|| node_status(replica.node).map(|node| node.epoch));
            isr.push((replica.node, epoch.unwrap_or_default()));
        }
        for replica in &mut self.replicas {
            replica.proposed = isr.iter().any(|&(node, _)| node == replica.node);
        }
        self.isr_proposal = Some(partition_epoch);
        Some(isr)
    }

    /// The old name of [`Self::propose_isr`], kept for compatibility.
    #[doc(hidden)]
    pub fn wish(
        &mut self,
        now: Instant,
        partition_epoch: PartitionEpoch,
        lag_max: Option<Duration>,
        threshold: EntryThreshold,
        node_status: impl Fn(NodeId) -> Option<NodeStatus>,
    ) -> Option<Vec<(NodeId, RegistrationEpoch)>> {
        self.propose_isr(now, partition_epoch, lag_max, threshold, node_status)
    }

    /// Handles the controller's definite refusal of an ISR proposal (rule R10 in `shards/README.md`). The pending
    /// proposal is dropped if its epoch equals the `partition_epoch` argument. The committed ISR is unchanged.
    pub fn on_refused(&mut self, now: Instant, partition_epoch: PartitionEpoch) {
        if self.isr_proposal == Some(partition_epoch) {
            self.isr_proposal = None;
            self.wait_until = now + PROPOSAL_BACKOFF;
            for replica in &mut self.replicas {
                replica.proposed = replica.in_sync;
            }
        }
    }

    /// Returns the lag of each follower, in the order of the assignment's replicas.
    pub fn followers(&self, now: Instant, log_end: Offset) -> impl Iterator<Item = FollowerLag> {
        self.replicas.iter().filter(|r| r.node != self.this).map(move |r| {
            let records = log_end.0.saturating_sub(r.ends.log.0);
            let time = if records == 0 { Some(Duration::ZERO) } else { r.caught_up.map(|at| now - at) };
            FollowerLag { node: r.node, in_sync: r.in_sync, records, time }
        })
    }

    /// Returns the maximum lag of the in-sync followers as `(records behind, time since last caught up)`. The two
    /// values may come from different followers.
    pub fn lag(&self, now: Instant, log_end: Offset) -> (u64, Duration) {
        let behind =
            self.replicas.iter().filter(|r| r.in_sync && r.node != self.this && r.ends.log < log_end);
        behind.fold((0, Duration::ZERO), |(records, time), r| {
            let since = r.caught_up.map_or(Duration::ZERO, |at| now - at);
            (records.max(log_end.0 - r.ends.log.0), time.max(since))
        })
    }
}

#[cfg(test)]
mod tests;
