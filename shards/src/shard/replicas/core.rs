//! What all jobs on a shard's replicas borrow: the time, the replicas and their logs, the timers, and the outputs. It
//! holds the state of no job, and calls none.

use std::collections::VecDeque;

use super::load::PartitionCpuUsage;
use super::names::{PartitionDisplay, TopicLookup};
use super::table::ReplicaTable;
use super::tracer::Tracer;
use crate::batch::BatchHeader;
use crate::ids::{ConnId, LeaderEpoch, Offset, PartitionId, ShardId};
use crate::log::Slot;
use crate::log::journal::AppendRefused;
use crate::log::storage::{Sleeper, Storage};
use crate::mail::{Answer, PartitionError, ReplyTo, ShardMail, Token};
use crate::shard::ShardConfig;
use crate::stats::ShardStats;
use crate::time::{Instant, TimerTable};
use crate::transaction::ledger::Entry;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ReplicasTimer {
    /// The earliest deadline of this partition's pending produce requests has passed.
    Waiters(Slot),
    /// This partition's longest-idle producer may have expired.
    Producers(Slot),
    /// The earliest deadline of the delayed append responses has passed.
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

pub struct ReplicaCore {
    pub shard: ShardId,
    /// Size in bytes of the largest batch that any topic may allow.
    pub batch_bytes_max: u32,
    /// Whether no node is known to refuse a leader's batch that exceeds `batch_bytes_max`, as older releases do.
    pub peers_take_any_batch: bool,
    /// Time of the last input.
    pub now: Instant,
    pub partitions: ReplicaTable,
    pub storage: Sleeper<Storage>,
    /// The latest topic metadata, or `None` until the first metadata arrives.
    pub topics: Option<Box<dyn TopicLookup>>,
    pub is_founded_by_mistake: bool,
    /// Whether the shard is shutting down. If so, it accepts no new requests and follows no leader.
    pub is_stopping: bool,
    /// Leadership lease expiry; `None` means no limit.
    lease: Option<Instant>,
    pub(super) timers: TimerTable<ReplicasTimer>,
    /// Leader replicas whose log, log start or high watermark has changed. Their followers are informed when the driver
    /// polls for outputs.
    pub changed: Vec<Slot>,
    /// Follower replicas that have progress to report to their leaders.
    pub progressed: Vec<Slot>,
    /// Operation results that the shard has yet to deliver to its own client sessions.
    pub answers: VecDeque<(ConnId, Token, Answer)>,
    /// The answers that must be sent to sessions on other shards.
    pub mail: VecDeque<(ShardId, ShardMail)>,
    pub stats: ShardStats,
    pub usage: PartitionCpuUsage,
    pub tracer: Tracer,
}

impl ReplicaCore {
    pub(super) fn new(config: &ShardConfig) -> Self {
        let histogram = || hdrhistogram::Histogram::new_with_bounds(100, 60_000_000_000, 2).ok();
        Self {
            shard: config.shard,
            batch_bytes_max: config.batch_bytes_max(),
            peers_take_any_batch: true,
            now: Instant::ZERO,
            partitions: ReplicaTable::new(config.node),
            storage: Sleeper::new(Storage::new(config.storage.clone())),
            topics: None,
            is_founded_by_mistake: false,
            is_stopping: false,
            lease: None,
            timers: TimerTable::default(),
            changed: Vec::new(),
            progressed: Vec::new(),
            answers: VecDeque::new(),
            mail: VecDeque::new(),
            stats: ShardStats {
                append_latency: histogram(),
                flush_latency: histogram(),
                handoff_pauses: histogram(),
                ..ShardStats::default()
            },
            usage: PartitionCpuUsage::default(),
            tracer: Tracer::default(),
        }
    }

    /// Returns the slot (shard-local log id) of `id`, or `None` if this shard has no replica of that partition.
    pub fn slot(&self, id: PartitionId) -> Option<Slot> {
        self.storage.slot(id).filter(|&slot| self.partitions.get(slot).is_some())
    }

    pub(super) fn leading_epoch(&self, id: PartitionId) -> Option<LeaderEpoch> {
        self.partitions[self.slot(id)?].leading_epoch()
    }

    pub(super) fn wall_ms(&self) -> i64 {
        self.storage.wall_ms_at(self.now)
    }

    pub fn named(&self, partition: PartitionId) -> PartitionDisplay<'_> {
        PartitionDisplay::new(self.topics.as_deref(), partition)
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

    pub(super) fn refuse_append(&mut self, to: ReplyTo, error: PartitionError) {
        self.stats.appends_refused += 1;
        self.answer(to, Answer::Appended(Err(error)));
    }

    pub(super) fn refuse_as_overloaded(&mut self, to: ReplyTo) {
        self.stats.appends_overloaded += 1;
        self.refuse_append(to, PartitionError::Overloaded);
    }

    /// Fails the pending produce requests, because this replica no longer leads.
    pub fn refuse_waiters(&mut self, slot: Slot) {
        self.tracer.abandon(slot);
        let Some(partition) = self.partitions.get_mut(slot) else { return };
        for waiter in partition.waiters.take_produces() {
            self.answer(waiter.reply_to, Answer::Appended(Err(PartitionError::NotLeader)));
        }
    }

    /// Wakes the pending fetch requests. Call this when the replica loses its leadership or its lease, because it might
    /// be unable to serve them from then on.
    pub fn wake_watchers(&mut self, slot: Slot) {
        let Some(partition) = self.partitions.get_mut(slot) else { return };
        for to in partition.waiters.take_watches() {
            self.answer(to, Answer::Readable);
        }
    }

    /// Has the followers of a partition sent the new records, log start or high watermark.
    pub fn notify_followers(&mut self, slot: Slot) {
        let has_followers = self
            .partitions
            .get(slot)
            .and_then(|partition| partition.in_sync())
            .is_some_and(|in_sync| in_sync.has_followers());
        if has_followers && self.changed.last() != Some(&slot) {
            self.changed.push(slot);
        }
    }

    /// Updates the replica after retention has advanced the log start offset to `start`.
    pub fn on_started(&mut self, slot: Slot, start: Offset) {
        if let Some(partition) = self.partitions.get_mut(slot) {
            partition.start_at(start);
        }
        self.notify_followers(slot);
        // A leader that knows only the old log start would continue
        // to send readers of the deleted records to this node.
        self.progressed.push(slot);
    }

    /// Sets the timer that expires idle producers of the partition, unless it is set already.
    pub fn arm_producers(&mut self, slot: Slot) {
        if let Some(at) = self.partitions[slot].arm_producers(self.now) {
            self.timers.set(ReplicasTimer::Producers(slot), at);
        }
    }

    /// Updates the replica's transaction state for a batch that was just appended at offset `base`.
    #[inline]
    pub fn note_transactional(&mut self, slot: Slot, header: &BatchHeader, base: Offset, batch: &[u8]) {
        if let Some(entry) = Entry::of(header, base, batch) {
            self.partitions[slot].record_transactional(entry, self.storage.compacted_before(slot));
        }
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
}

pub(super) fn refused(refused: AppendRefused) -> PartitionError {
    match refused {
        AppendRefused::Full => PartitionError::StorageFull,
        AppendRefused::Overloaded | AppendRefused::NotReady => PartitionError::Overloaded,
    }
}
