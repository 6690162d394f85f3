//! A shard's partition replicas, their logs, and the operations on them. This module does no I/O.
//!
//! Clients and followers reach the replicas only through this module, which knows nothing of their connections. Each
//! answer is queued with a token that identifies its request. [`Replicas::changed`] lists the replicas with updates for
//! their followers, and [`Replicas::progressed`] lists the replicas with progress to report to their leaders.

mod append_queue;
mod appends;
mod backlog_pacer;
mod bulk_pacer;
mod copies;
mod damage;
mod deferred;
mod deletions;
mod fairness;
mod floor;
mod handoff;
mod load;
mod names;
mod paused;
mod producers;
mod reads;
mod search;
mod table;
mod tier;
mod tracer;
mod transactions;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use self::appends::HeldAppendAnswer;
pub use self::appends::{AppendRules, urgency};
use self::deletions::PendingDeleteRecords;
pub use self::fairness::Fairness;
use self::fairness::{FlowRates, WriterFlow};
pub use self::names::TopicLookup;
pub use self::producers::ProducerBudget;
pub use self::reads::{PendingDiskReads, RepairRead, StreamRead};
pub use self::table::ReplicaTable;
use super::ShardConfig;
use crate::batch::{BatchHeader, DecompressionExcess};
use crate::ids::{ConnId, Map, Offset, PartitionId, ShardId};
use crate::log::checkpoint::LogState;
use crate::log::disk::{DISK_WINDOW_BYTES, DiskEvent, DiskOp, FileName, OpNo};
use crate::log::journal::{AppendRefused, Marker};
use crate::log::storage::{ReadFault, Storage};
use crate::log::{Note, Slot};
use crate::mail::tier::{TierCommand, TierJob};
use crate::mail::{Acks, Answer, Durability, Locate, Located, Op, PartitionError, ReplyTo, ShardMail, Token};
use crate::stats::ShardStats;
use crate::time::{Instant, TimerTable};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ReplicasTimer {
    /// The earliest deadline of this partition's pending produce requests has passed.
    Waiters(Slot),
    /// This partition's longest-idle producer may have expired.
    Producers(Slot),
    /// The earliest deadline of the delayed append responses in `Replicas::held` has passed.
    Held,
    /// The pause that keeps bulk at the disk's pace is over.
    Pause,
    /// The earliest deadline of the queued appends has passed.
    Queue,
    /// Queued bulk may run, because a new turn of the loop has begun or the shard is no longer urgent.
    Room,
    /// The earliest deadline of the pending record deletions has passed.
    Deletions,
    /// The earliest deadline of the requests that wait for a flush has passed.
    Deferred,
    /// The leadership lease has expired.
    Lease,
    /// A request to verify a transaction has had no answer from the coordinator, and must be retried or failed. The
    /// field is the request's number.
    Verification(u64),
}

/// A shard's partition replicas, with their logs and pending requests.
pub struct Replicas {
    pub shard: ShardId,
    /// Size in bytes of the largest batch that any topic may allow.
    pub batch_bytes_max: u32,
    /// Whether no node is known to refuse a leader's batch that exceeds `batch_bytes_max`, as older releases do.
    pub peers_take_any_batch: bool,
    /// Time of the last input.
    pub now: Instant,
    pub partitions: ReplicaTable,
    pub producer_budget: ProducerBudget,
    pub storage: Storage,
    pub reads: PendingDiskReads,
    /// The latest topic metadata, or `None` until the first metadata arrives.
    pub topics: Option<Box<dyn TopicLookup>>,
    /// Whether the shard is shutting down. If so, it accepts no new requests and follows no leader.
    pub is_stopping: bool,
    /// Leadership lease expiry; `None` means no limit.
    lease: Option<Instant>,
    /// Append responses that are held back while the disk is behind, to slow producers down. Under
    /// `Durability::Replicated`, this limits how many unflushed records a crash can lose.
    held: VecDeque<HeldAppendAnswer>,
    /// For each flow in `held`, the journal position that its newest response waits for.
    held_flows: BTreeMap<WriterFlow, Marker>,
    queue: append_queue::AppendQueue,
    paused: paused::PausedAppends,
    pub full_followers: floor::FullFollowers,
    pub flow_rates: FlowRates,
    bulk_pacer: bulk_pacer::BulkPacer,
    backlog_pacer: backlog_pacer::BacklogPacer,
    pub usage: load::PartitionCpuUsage,
    excess: DecompressionExcess,
    /// The start time of this event loop iteration, and how many excess bytes had been decompressed by then. Excess
    /// bytes are those beyond a compression ratio of 256:1.
    ///
    /// This guards against decompression bombs. After 32 MiB of excess in one iteration, appends that need
    /// decompression are refused until the next iteration.
    excess_before: (Instant, DecompressionExcess),
    pub unverified: transactions::UnverifiedAppends,
    deletions: VecDeque<PendingDeleteRecords>,
    deferred: Vec<deferred::DeferredOp>,
    tier: tier::TieredReplicas,
    /// The journal flushes in progress, each with the time at which it began.
    flushes: Map<OpNo, Instant>,
    pub timers: TimerTable<ReplicasTimer>,
    /// Leader replicas whose log, log start or high watermark has changed. Their followers are informed when the driver
    /// polls for outputs.
    pub changed: Vec<Slot>,
    /// Follower replicas that have progress to report to their leaders.
    pub progressed: Vec<Slot>,
    /// Operation results that the shard has yet to deliver to its own client sessions.
    pub answers: VecDeque<(ConnId, Token, Answer)>,
    /// The answers that must be sent to sessions on other shards.
    pub mail: VecDeque<(ShardId, ShardMail)>,
    /// Reads that a repair asked for and that have ended.
    pub repair_reads: VecDeque<(Slot, RepairRead, Result<Vec<Bytes>, ReadFault>)>,
    pub stats: ShardStats,
    pub tracer: tracer::Tracer,
}

impl Replicas {
    pub fn new(config: &ShardConfig) -> Self {
        let histogram = || hdrhistogram::Histogram::new_with_bounds(100, 60_000_000_000, 2).ok();
        Self {
            shard: config.shard,
            batch_bytes_max: config.batch_bytes_max(),
            peers_take_any_batch: true,
            now: Instant::ZERO,
            partitions: ReplicaTable::new(config.node),
            producer_budget: ProducerBudget::new(usize::MAX),
            storage: Storage::new(config.storage.clone()),
            reads: PendingDiskReads::default(),
            topics: None,
            is_stopping: false,
            lease: None,
            held: VecDeque::new(),
            queue: append_queue::AppendQueue::new(config.storage.journal.backlog_bytes_max.saturating_mul(2)),
            paused: paused::PausedAppends::default(),
            held_flows: BTreeMap::new(),
            full_followers: floor::FullFollowers::default(),
            flow_rates: FlowRates::default(),
            bulk_pacer: bulk_pacer::BulkPacer::new(DISK_WINDOW_BYTES),
            backlog_pacer: backlog_pacer::BacklogPacer::new(config.storage.journal.backlog_bytes_max as u64),
            usage: load::PartitionCpuUsage::default(),
            excess: DecompressionExcess::default(),
            excess_before: (Instant::ZERO, DecompressionExcess::default()),
            unverified: transactions::UnverifiedAppends::default(),
            deletions: VecDeque::new(),
            deferred: Vec::new(),
            tier: tier::TieredReplicas::default(),
            flushes: Map::default(),
            timers: TimerTable::default(),
            changed: Vec::new(),
            progressed: Vec::new(),
            answers: VecDeque::new(),
            mail: VecDeque::new(),
            repair_reads: VecDeque::new(),
            tracer: tracer::Tracer::default(),
            stats: ShardStats {
                append_latency: histogram(),
                flush_latency: histogram(),
                handoff_pauses: histogram(),
                ..ShardStats::default()
            },
        }
    }

    /// Executes an operation on a partition of this shard. The answer is queued at once, unless the operation has to
    /// wait, for example for followers or for the disk.
    pub fn run(&mut self, to: ReplyTo, id: PartitionId, op: Op, rules: AppendRules<'_>) {
        let slot = self.slot(id);
        let op = match slot {
            Some(_) if matches!(op, Op::Append { .. }) && !self.is_lease_over() => {
                self.hold_if_paused(to, id, op)
            }
            Some(slot) => self.defer(to, slot, op),
            None => Some(op),
        };
        if let Some(op) = op {
            self.execute(to, slot, op, rules);
        }
    }

    fn execute(&mut self, to: ReplyTo, slot: Option<Slot>, op: Op, rules: AppendRules<'_>) {
        if let Op::Unwatch = op {
            if let Some(partition) = slot.and_then(|slot| self.partitions.get_mut(slot)) {
                partition.waiters.unwatch(to);
            }
            return;
        }
        let Some(slot) = slot else {
            return self.answer(to, Answer::refusal(&op, PartitionError::NotOwned));
        };
        // A follower stops serving reads too when the lease expires. The records that it would serve
        // are committed, but a node that is cut off gets no new ones, so the leader serves its readers
        // better. For the same reason, a leader sends no readers to followers outside the ISR.
        if self.is_lease_over() {
            return self.answer(to, Answer::refusal(&op, PartitionError::NotLeader));
        }
        if let Some(error) = self.refusal_by_damage(slot) {
            return self.answer(to, Answer::refusal(&op, error));
        }
        let (op, is_committed) = match op {
            Op::Committed(op) => (*op, true),
            op => (op, false),
        };
        match op {
            Op::Append { acks, deadline, records } => {
                let options = appends::AppendOptions { to, acks, deadline };
                self.append(slot, options, &records, rules);
            }
            Op::Read {
                from_follower,
                nearer,
                current_epoch,
                offset,
                bytes_max,
                first_batch_whole,
                watch_below_bytes,
            } => {
                let wanted = reads::ReadOp {
                    is_read_committed: is_committed,
                    forgotten: Offset::ZERO,
                    from_follower,
                    current_epoch,
                    from: offset,
                    bytes_max: bytes_max as usize,
                    first_whole: first_batch_whole,
                    watch_below_bytes: watch_below_bytes as usize,
                };
                self.read_or_redirect(to, slot, wanted, &nearer);
            }
            Op::Locate { current_epoch, at } => match self.partitions[slot].check_epoch(current_epoch) {
                Ok(()) => self.locate(to, slot, at, is_committed),
                Err(error) => self.answer(to, Answer::Located(Err(error))),
            },
            Op::EpochEnd { current_epoch, epoch } => {
                let partition = &self.partitions[slot];
                let result =
                    partition.check_epoch(current_epoch).map(|()| partition.end_of_epoch_for_client(epoch));
                let is_older = partition.first_offset() < partition.log_start()
                    && partition.end_of_epoch(epoch).is_none()
                    && partition.end_of_source_epoch(epoch).is_none();
                match result {
                    Ok(Some(local)) if is_older => self.pass_to_tier(to, slot, TierJob::EpochEnd { local }),
                    _ => self.answer(to, Answer::EpochEnd(result)),
                }
            }
            Op::DeleteRecords { before, deadline } => {
                let allowed = self.partitions[slot].check_writable();
                if let Err(error) = allowed.and_then(|()| self.delete_records(to, slot, before, deadline)) {
                    self.answer(to, Answer::Deleted(Err(error)));
                }
            }
            Op::WriteTransactional { current_epoch, deadline, writes } => {
                let options = appends::AppendOptions { to, acks: Acks::All, deadline };
                self.write_transactional(slot, options, current_epoch, &writes);
            }
            Op::Copy(ref copy) => {
                if let Err(error) = self.copy(to, slot, copy) {
                    self.answer(to, Answer::refusal(&op, error));
                }
            }
            Op::Call(_) => self.answer(to, Answer::Called(Err(PartitionError::NotOwned))),
            Op::Tier(order) => {
                let TierCommand::Border { current_epoch, is_local } = *order else {
                    unreachable!("the shard takes these")
                };
                self.answer(to, Answer::Located(self.border(slot, current_epoch, is_local)));
            }
            Op::DescribeProducers => {
                let all = self.partitions[slot].active_producers(self.now, self.wall_ms());
                self.answer(to, Answer::Producers(Ok(all)));
            }
            Op::Committed(_) | Op::InTransaction(..) => unreachable!("an operation is wrapped at most once"),
            Op::Unwatch => unreachable!("handled above"),
        }
    }

    fn locate(&mut self, to: ReplyTo, slot: Slot, at: Locate, is_committed: bool) {
        let partition = &self.partitions[slot];
        let below = reads::visible_end(partition, is_committed);
        let end_of_log =
            |offset| Located { offset, timestamp_ms: None, leader_epoch: partition.epoch_of(offset) };
        let result = match at {
            Locate::Earliest => {
                let mut first = end_of_log(partition.first_offset());
                first.leader_epoch =
                    first.leader_epoch.or(partition.tiered.as_ref().and_then(|of| of.first_epoch));
                Ok(Some(first))
            }
            Locate::Latest => partition.latest().map(|_| Some(end_of_log(below))),
            Locate::LargestTimestamp => return self.locate_max_timestamp(to, slot, below),
            Locate::Timestamp(timestamp_ms) => return self.locate_at_or_after(to, slot, timestamp_ms, below),
        };
        self.answer(to, Answer::Located(result));
    }

    /// Returns the slot (shard-local log id) of `id`, or `None` if this shard has no replica of that partition.
    pub fn slot(&self, id: PartitionId) -> Option<Slot> {
        self.storage.slot(id).filter(|&slot| self.partitions.get(slot).is_some())
    }

    /// Routes an answer to the requesting session, on this or another shard.
    pub fn answer(&mut self, to: ReplyTo, answer: Answer) {
        if to.shard == self.shard {
            self.answers.push_back((to.conn, to.token, answer));
        } else {
            self.stats.mail_sent += 1;
            self.mail.push_back((to.shard, ShardMail::Answer { conn: to.conn, token: to.token, answer }));
        }
    }

    /// Marks a partition as changed, so that its followers are sent the new records, log start or high watermark.
    pub fn mark(&mut self, slot: Slot) {
        let has_followers = self
            .partitions
            .get(slot)
            .and_then(|partition| partition.in_sync())
            .is_some_and(|in_sync| in_sync.has_followers());
        if has_followers && self.changed.last() != Some(&slot) {
            self.changed.push(slot);
        }
    }

    /// Removes a partition that is no longer assigned to this node, and deletes its records.
    pub fn remove(&mut self, slot: Slot) {
        self.timers.cancel(ReplicasTimer::Waiters(slot));
        self.timers.cancel(ReplicasTimer::Producers(slot));
        self.partitions.remove(slot);
        self.finish_deletions();
        // This is refused only if the shard's log has failed. In that
        // case the next start finds an unassigned log and removes it.
        let _ = self.storage.drop_log(self.now, slot);
    }

    pub fn restore(&mut self, slot: Slot, state: &LogState) {
        self.partitions.get_or_new(slot, state.partition).restore(self.now, state);
        self.count_producers(slot);
    }

    pub fn replay(&mut self, slot: Slot, header: &BatchHeader, base: Offset, is_noted: bool) {
        // If the slot holds no log, a later entry of the journal has dropped the log.
        if let Some(id) = self.storage.partition(slot) {
            self.partitions.get_or_new(slot, id).replay(self.now, header, base, is_noted);
            self.count_producers(slot);
        }
    }

    pub fn replay_note(&mut self, slot: Slot, note: Note, is_noted: bool) {
        match note {
            Note::Dropped => self.partitions.remove(slot),
            Note::Truncated { end } => {
                self.partitions.get_mut(slot).into_iter().for_each(|p| p.replay_cut(end, is_noted))
            }
            // This is the first entry of a replica that began where its leader's log starts.
            Note::Started { start } => {
                self.recovering(slot).into_iter().for_each(|p| p.replay_start(start, is_noted))
            }
        }
    }

    pub fn on_recovered(&mut self) {
        for slot in self.partitions.taken() {
            self.partitions[slot].recovered();
            if self.partitions[slot].footprint().bytes() > 0 {
                self.arm_producers(slot);
            }
        }
    }

    /// Updates the replica after retention has advanced the log start offset to `start`.
    pub fn on_started(&mut self, slot: Slot, start: Offset) {
        if let Some(partition) = self.partitions.get_mut(slot) {
            partition.start_at(start);
        }
        self.mark(slot);
        // A leader that knows only the old log start would continue
        // to send readers of the deleted records to this node.
        self.progressed.push(slot);
    }

    pub fn on_flushed(&mut self, upto: Marker) {
        while let Some((slot, end)) = self.partitions.pop_flushed(upto) {
            let Some(partition) = self.partitions.get_mut(slot) else { continue };
            partition.flushed(self.now, end);
            if partition.follower().is_none() {
                self.settle(slot);
            } else if partition.durability() == Durability::Fsync {
                // Otherwise the leader learns of the flush with the next acknowledgement.
                self.progressed.push(slot);
            }
        }
        self.bulk_pacer.on_flushed(upto);
        if self.backlog_pacer.on_flushed(self.now, self.storage.unflushed_bytes()) {
            self.timers.set(ReplicasTimer::Pause, self.now);
        }
        self.release_flushed(upto);
        self.on_deletions_flushed(upto);
        self.resume_deferred();
    }

    /// Sets the expiry of the leadership lease. After `until` another node may
    /// lead, so this node must refuse requests that only a leader may serve.
    pub fn on_lease(&mut self, until: Instant) {
        self.lease = Some(until);
        self.timers.set(ReplicasTimer::Lease, until);
    }

    pub fn is_lease_over(&self) -> bool {
        self.lease.is_some_and(|until| until <= self.now)
    }

    /// Fails the pending requests, so that their clients look for the new leader.
    fn on_lease_over(&mut self) {
        tracing::warn!(
            shard = %self.shard,
            "leadership lease expired without contact to the controller; refusing requests as leader"
        );
        self.refuse_all_waiters();
        for slot in self.partitions.taken() {
            self.wake_watchers(slot);
        }
    }

    /// Returns whether the answers that waited for the disk may go.
    pub fn on_timeout(&mut self) -> bool {
        let mut is_pause_over = false;
        while let Some(timer) = self.timers.pop_due(self.now) {
            match timer {
                ReplicasTimer::Waiters(slot) => self.expire_waiters(slot),
                ReplicasTimer::Producers(slot) => self.expire_producers(slot),
                ReplicasTimer::Queue => self.expire_queued(),
                // The shard looks at the queue after each input.
                ReplicasTimer::Room => {}
                ReplicasTimer::Held => self.expire_held(),
                ReplicasTimer::Pause => {
                    self.backlog_pacer.end_pause();
                    is_pause_over = true;
                }
                ReplicasTimer::Deletions => self.expire_deletions(),
                ReplicasTimer::Deferred => self.resume_deferred(),
                ReplicasTimer::Lease => self.on_lease_over(),
                ReplicasTimer::Verification(number) => self.on_verification_overdue(number),
            }
        }
        if self.storage.poll_timeout().is_some_and(|at| at <= self.now) {
            self.storage.handle_timeout(self.now);
        }
        is_pause_over && !self.storage.over_backlog()
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        [self.timers.next(), self.storage.poll_timeout(), self.usage.due].into_iter().flatten().min()
    }

    pub fn on_disk(&mut self, event: DiskEvent) {
        if let DiskEvent::Written { op, .. } | DiskEvent::Synced { op, .. } = &event
            && let Some(since) = self.flushes.remove(op)
            && let Some(histogram) = &mut self.stats.flush_latency
        {
            histogram.saturating_record(u64::try_from((self.now - since).as_nanos()).unwrap_or(u64::MAX));
        }
        self.storage.handle(self.now, event);
    }

    /// Returns when the oldest journal flush in progress began.
    pub fn flushing_since(&self) -> Option<Instant> {
        self.flushes.values().min().copied()
    }

    pub fn poll_disk(&mut self) -> Option<DiskOp> {
        let op = self.storage.poll_op(self.now, &self.partitions)?;
        if let DiskOp::Write { op, sync: true, .. } | DiskOp::Sync { op, file: FileName::Journal(_) } = op {
            self.flushes.insert(op, self.now);
        }
        Some(op)
    }

    pub fn urgent_until(&self) -> Instant {
        self.bulk_pacer.urgent_until
    }

    pub fn set_disk_window(&mut self, bytes: usize) {
        self.bulk_pacer.window_bytes = bytes;
    }

    /// Returns the current state of the partitions and their logs, and the shard's counters.
    pub fn snapshot(&self) -> ShardStats {
        ShardStats {
            journal: self.storage.journal_stats(),
            storage: self.storage.stats(),
            partitions_total: self.partitions.len() as u64,
            partitions: self.partitions.stats(),
            log_bytes: self.storage.log_bytes(),
            ..self.stats.clone()
        }
    }
}

fn refused(refused: AppendRefused) -> PartitionError {
    match refused {
        AppendRefused::Full => PartitionError::StorageFull,
        AppendRefused::Overloaded | AppendRefused::NotReady => PartitionError::Overloaded,
    }
}
