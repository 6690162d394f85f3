//! Schedules the compactions of a shard: which log is next, at what rate, and what happens to the files.
//!
//! One compaction job runs at a time. It reads only closed segments and writes its output to new files, so the log can
//! accept new batches meanwhile. Some changes conflict with a job: a truncation, a new log start that deletes segments,
//! or the removal of the log's folder. Such a change cancels the job and waits for it to end. The job's input files
//! stay on disk until a completed checkpoint no longer references them (`checkpoints.rs`).
//!
//! A log is examined for compaction when:
//!
//! - one of its segments is closed
//! - its configuration changes
//! - a truncation or a new log start has been applied to its segments
//! - the compaction lag of its records has passed
//! - the tombstones that its last compaction kept have expired
//!
//! Pending checks are kept in one set, ordered by time, so an idle log costs nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::budgets::SharedRateLimiter;
use super::checkpoints::state_of;
use super::{RepairEvent, ReplicationStateSource, Storage, StorageEvent, StorageOp, StorageShutdown};
use crate::ids::Offset;
use crate::log::compaction::{
    Cleaning, ClosedSegments, CompactableRange, CompactionResult, Failure, Job, Outcome, due,
};
use crate::log::disk::{DiskError, DiskEvent, FileName, OpNo, SegmentName};
use crate::log::segment::SegmentMeta;
use crate::log::stored_epochs::StoredEpochs;
use crate::log::{Note, Slot};
use crate::time::Instant;

/// Number of bytes that a compaction job may read, decompress and write in one time slice, before it yields the core.
/// Any overrun is deducted from the following slices.
const SLICE_BYTES: u64 = 256 * 1024;
/// The compaction rate limiter allows a burst of `bytes per second / BURST_PER_SECOND` bytes, or of `SLICE_BYTES` if
/// that is more.
const BURST_PER_SECOND: u64 = 10;
/// Delay before retrying a compaction that had to wait for the log's last stable offset to advance.
const UNSTABLE_RETRY_MS: i64 = 10_000;
/// Delay before retrying a compaction after a disk error.
const RETRY_MS: i64 = 60_000;
/// After a compaction, a log pauses for one second per this many generations. A log compacted every second would
/// otherwise reach the last generation in twelve days, and never be compacted again. With pauses it takes 15 years.
const GENERATIONS_PER_PAUSE_SECOND: u32 = 1_000;
/// Maximum number of logs that are examined for compaction in one event loop iteration.
const CHECKS_PER_TURN: usize = 256;

#[derive(Debug)]
pub(super) struct Compactions {
    job: Option<RunningCompaction>,
    /// Logs to examine for compaction, each with the time at which to do so, in ms since the epoch.
    later: BTreeSet<(i64, Slot)>,
    /// Logs that are due for compaction. Those with the largest share of uncompacted bytes come first.
    ready: BTreeSet<(Reverse<u32>, Slot)>,
    /// Each log's place in the compaction schedule: its next check time, or its priority if the log is already due.
    queue_keys: BTreeMap<Slot, CompactionQueueKey>,
    /// Maps a log to the segment in which compaction found corruption. A log is not compacted while it contains that
    /// segment.
    damaged: BTreeMap<Slot, SegmentName>,
    /// Logs that must wait before changing their files. Each log waits for its compaction to end, or for the removal of
    /// files that a compaction replaced.
    held: Vec<Slot>,
    bandwidth: CompactionThrottle,
    /// Whether the running compaction has already had its time slice in this event loop iteration. A compaction gets at
    /// most one slice per iteration, so that other work is not held up.
    is_turn_over: bool,
}

#[derive(Debug)]
struct RunningCompaction {
    slot: Slot,
    cleaning: Box<Cleaning>,
}

#[derive(Clone, Copy, Debug)]
enum CompactionQueueKey {
    Later(i64),
    Ready(Reverse<u32>),
}

/// What to do with a log after it was examined for compaction.
enum CompactionCheck {
    Due(CompactableRange),
    Later(i64),
    /// The log needs no further compaction check until it changes.
    Nothing,
}

/// A token bucket, which limits how many bytes compactions process per second.
#[derive(Debug)]
struct CompactionThrottle {
    per_second: u64,
    tokens: u64,
    refilled: Instant,
    /// Holds all shards of the node to the rate, and the end of this shard's pause.
    shared: Option<(SharedRateLimiter, Instant)>,
}

const SECOND: u128 = Duration::from_secs(1).as_nanos();

impl CompactionThrottle {
    fn refill(&mut self, now: Instant) {
        let nanos = now.since(self.refilled).as_nanos();
        let gained = u64::try_from(nanos * u128::from(self.per_second) / SECOND).unwrap_or(u64::MAX);
        let max = (self.per_second / BURST_PER_SECOND).max(SLICE_BYTES);
        if self.tokens.saturating_add(gained) >= max {
            self.tokens = max;
            self.refilled = now;
            return;
        }
        self.tokens += gained;
        // Time that was too short for a whole token counts at the next call, so that frequent calls lose nothing.
        self.refilled = self.refilled + self.time_for(gained, false);
    }

    /// Returns how long the bucket takes to accumulate tokens for `bytes` bytes.
    fn time_for(&self, bytes: u64, is_rounded_up: bool) -> Duration {
        let nanos = u128::from(bytes) * SECOND;
        let per_second = u128::from(self.per_second);
        let nanos = if is_rounded_up { nanos.div_ceil(per_second) } else { nanos / per_second };
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    fn take_slice(&mut self, now: Instant) -> bool {
        self.refill(now);
        let is_there = self.tokens >= SLICE_BYTES && self.paused_until() <= now;
        if is_there {
            self.tokens -= SLICE_BYTES;
            let time = self.time_for(SLICE_BYTES, true);
            if let Some((pacer, until)) = &mut self.shared {
                let burst = Instant::ZERO + Duration::from_secs(1) / BURST_PER_SECOND as u32;
                *until = Instant::ZERO + pacer.reserve(now, time).since(burst);
            }
        }
        is_there
    }

    /// Returns the time at which there are enough tokens for `SLICE_BYTES` of work.
    fn slice_at(&self) -> Instant {
        (self.refilled + self.time_for(SLICE_BYTES.saturating_sub(self.tokens), true))
            .max(self.paused_until())
    }

    fn paused_until(&self) -> Instant {
        self.shared.as_ref().map_or(Instant::ZERO, |(_, until)| *until)
    }
}

impl Compactions {
    pub fn new(bytes_per_second: u64) -> Self {
        assert!(bytes_per_second > 0, "without bandwidth no job ends");
        Self {
            job: None,
            later: BTreeSet::new(),
            ready: BTreeSet::new(),
            queue_keys: BTreeMap::new(),
            damaged: BTreeMap::new(),
            held: Vec::new(),
            bandwidth: CompactionThrottle {
                per_second: bytes_per_second,
                tokens: 0,
                refilled: Instant::ZERO,
                shared: None,
            },
            is_turn_over: false,
        }
    }

    pub fn share(&mut self, pacer: SharedRateLimiter) {
        self.bandwidth.shared = Some((pacer, Instant::ZERO));
    }

    pub fn is_busy(&self) -> bool {
        self.job.is_some()
    }

    /// Offers a disk event to the running compaction. Returns `false` and does nothing if the event is unrelated.
    pub fn handle(&mut self, event: &DiskEvent) -> bool {
        self.job.as_mut().is_some_and(|job| job.cleaning.handle(event))
    }

    pub fn begin_turn(&mut self) {
        self.is_turn_over = false;
    }

    /// Removes a dropped log from the schedule. This does not stop a running compaction of the log. That job is
    /// cancelled later, just before the log's folder is removed.
    pub fn on_dropped(&mut self, slot: Slot) {
        self.forget(slot);
        self.damaged.remove(&slot);
    }

    fn forget(&mut self, slot: Slot) {
        match self.queue_keys.remove(&slot) {
            Some(CompactionQueueKey::Later(at)) => self.later.remove(&(at, slot)),
            Some(CompactionQueueKey::Ready(dirty)) => self.ready.remove(&(dirty, slot)),
            None => false,
        };
    }

    fn schedule_check(&mut self, slot: Slot, at_ms: i64) {
        self.forget(slot);
        self.later.insert((at_ms, slot));
        self.queue_keys.insert(slot, CompactionQueueKey::Later(at_ms));
    }

    fn put(&mut self, slot: Slot, look: &CompactionCheck) {
        match look {
            CompactionCheck::Due(due) => {
                self.forget(slot);
                let dirty = Reverse(due.dirty_permille);
                self.ready.insert((dirty, slot));
                self.queue_keys.insert(slot, CompactionQueueKey::Ready(dirty));
            }
            CompactionCheck::Later(at_ms) => self.schedule_check(slot, *at_ms),
            CompactionCheck::Nothing => self.forget(slot),
        }
    }
}

impl Storage {
    /// Returns an offset below which compaction has removed all aborted records from the log.
    ///
    /// The same holds for the segments in every checkpoint that is encoded after this call.
    pub fn compacted_before(&self, slot: Slot) -> Offset {
        // A pending truncation may lower `cleaned`.
        let log = self.live(slot).filter(|log| log.notes.is_empty() && !self.checkpoints.is_syncing());
        log.map_or(Offset::ZERO, |log| log.cleaned)
    }

    /// Schedules a compaction check of the log for this or the next event loop iteration.
    pub(super) fn compact_soon(&mut self, slot: Slot) {
        match self.live(slot) {
            Some(log) if log.config.compact => self.compactions.schedule_check(slot, i64::MIN),
            _ => self.compactions.forget(slot),
        }
    }

    pub(super) fn on_compaction_configured(&mut self, slot: Slot) {
        self.compactions.damaged.remove(&slot);
        self.compact_soon(slot);
        let is_unwanted = self.live(slot).is_some_and(|log| !log.config.compact);
        if is_unwanted && self.compactions.job.as_ref().is_some_and(|job| job.slot == slot) {
            self.cancel_compaction();
        }
    }

    /// Whether compactions may run: `false` during recovery or shutdown, and while the disk is full.
    fn may_compact(&self) -> bool {
        self.is_running() && self.stop == StorageShutdown::No && self.no_space_until.is_none()
    }

    /// Returns the next compaction deadline. If a job is running, this is when the rate limit lets it continue.
    /// Otherwise it is when the next log must be examined.
    pub(super) fn compaction_due(&self) -> Option<Instant> {
        if !self.may_compact() {
            return None;
        }
        if let Some(job) = &self.compactions.job {
            let owes = job.cleaning.owes();
            let at = if owes { self.compactions.bandwidth.slice_at() } else { self.now };
            return job.cleaning.wants_credit().then_some(at);
        }
        if !self.compactions.ready.is_empty() {
            return Some(self.now);
        }
        let &(at, _) = self.compactions.later.first()?;
        Some(self.deadline_from_wall_ms(at))
    }

    /// Whether any log has an immediate compaction check pending. Always `false` while a compaction is running or
    /// compactions are paused.
    pub(super) fn has_pending_compaction_checks(&self) -> bool {
        let is_new = |(at, _): &(i64, Slot)| *at == i64::MIN;
        self.may_compact()
            && !self.compactions.is_busy()
            && self.compactions.later.first().is_some_and(is_new)
    }

    /// Continues the compaction in progress. If there is none, starts compacting the next log that needs it.
    pub(super) fn step_compaction(&mut self, replicas: &dyn ReplicationStateSource) {
        if !self.is_running() {
            return;
        }
        if self.may_compact() {
            if self.compactions.job.is_none() {
                self.run_compaction_checks(replicas);
                self.begin_compaction(replicas);
            }
            self.grant_compaction_budget();
        }
        self.poll_compaction();
    }

    fn run_compaction_checks(&mut self, replicas: &dyn ReplicationStateSource) {
        let now_ms = self.wall_ms();
        for _ in 0..CHECKS_PER_TURN {
            let Some(&(at, slot)) = self.compactions.later.first() else { return };
            if at > now_ms {
                return;
            }
            let look = self.check_for_compaction(slot, replicas, now_ms);
            self.compactions.put(slot, &look);
        }
    }

    fn check_for_compaction(
        &self,
        slot: Slot,
        replicas: &dyn ReplicationStateSource,
        now_ms: i64,
    ) -> CompactionCheck {
        let Some(log) = self.live(slot) else { return CompactionCheck::Nothing };
        // The listing of an untidy folder would remove the job's
        // files as leftovers. A pending note may change the segments.
        if !log.config.compact || !log.notes.is_empty() || !self.has_no_stray_files(log) {
            return CompactionCheck::Nothing;
        }
        let has_holes = self.damage(slot).is_some_and(|damage| !damage.holes.is_empty());
        if has_holes || replicas.derived_end(slot).is_some() || self.is_rewriting(slot) {
            return CompactionCheck::Nothing;
        }
        if self.handoffs.is_leaving(slot) || (log.has_unconfirmed_epochs && !replicas.epochs(slot).is_empty())
        {
            return CompactionCheck::Nothing;
        }
        let damaged = self.compactions.damaged.get(&slot);
        if damaged.is_some_and(|&damaged| log.segments.iter().any(|segment| log.name(segment) == damaged)) {
            return CompactionCheck::Nothing;
        }
        if self.now < log.paused_until {
            return CompactionCheck::Later(self.wall_ms_at(log.paused_until).max(now_ms + 1));
        }
        let count = log.segments.len() - usize::from(log.is_last_segment_active);
        let aged;
        let segments = if log.config.compaction_lag_ms > 0 {
            aged = self.aged(log, count);
            &aged
        } else {
            &log.segments[..count]
        };
        let stable = replicas.last_stable(slot).min(log.end);
        let sealed = ClosedSegments { segments, cleaned: log.cleaned, stable };
        let has_expired = log.horizon_ms.is_some_and(|at_ms| at_ms <= now_ms)
            || log.held.is_some_and(|end| end <= replicas.removable_below(slot));
        if let Some(due) = due(sealed, &log.config, now_ms).or_else(|| sealed.clean().filter(|_| has_expired))
        {
            return CompactionCheck::Due(due);
        }
        let times = [sealed.overdue_ms(&log.config), log.horizon_ms];
        let next_ms = next_check_ms(segments, log.cleaned, stable, log.config.compaction_lag_ms, now_ms);
        match times.into_iter().flatten().filter(|&at_ms| at_ms > now_ms).chain(next_ms).min() {
            Some(at_ms) => CompactionCheck::Later(at_ms),
            None => CompactionCheck::Nothing,
        }
    }

    fn begin_compaction(&mut self, replicas: &dyn ReplicationStateSource) {
        let now_ms = self.wall_ms();
        while let Some(&(_, slot)) = self.compactions.ready.first() {
            let look = self.check_for_compaction(slot, replicas, now_ms);
            let CompactionCheck::Due(due) = look else {
                self.compactions.put(slot, &look);
                continue;
            };
            self.compactions.forget(slot);
            let log = self.log(slot).expect("a log that is due is there");
            let mut state = state_of(log);
            let mut segments = std::mem::take(&mut state.segments);
            segments.truncate(due.segments);
            state.noted = log.last.max(state.moved);
            replicas.noted(slot, &mut state);
            let config = log.config;
            let (partition, segment_count) = (log.partition, segments.len());
            let journal = self.journal.as_ref().expect("a running log has a journal");
            let job = Job {
                partition,
                segments,
                dirty_from: due.dirty_from,
                upto: due.upto,
                producers: state.producers,
                tombstone_ms: config.tombstone_ms,
                now_ms,
                segment_bytes: u64::from(config.segment_bytes),
                // Clients do not know the id of the journal, so they cannot choose keys whose hashes collide.
                seed: journal.journal_id(),
                limits: self.config.cleaner,
            };
            tracing::debug!(
                %partition, segments = segment_count, upto = %due.upto, dirty_permille = due.dirty_permille,
                "compacting"
            );
            let ledger = *state.ledger.unwrap_or_default();
            let cleaning = if due.upto > due.dirty_from {
                Cleaning::new(job)
            } else {
                Cleaning::for_clean_segments(job)
            };
            let cleaning = cleaning
                .within(StoredEpochs(replicas.epochs(slot)))
                .with_transactions(ledger, replicas.is_fully_replicated(slot))
                .removing_below(replicas.removable_below(slot));
            self.compactions.job = Some(RunningCompaction { slot, cleaning: Box::new(cleaning) });
            return;
        }
    }

    /// Grants the running job the byte budget for its next step, at most once per event loop iteration.
    fn grant_compaction_budget(&mut self) {
        let Compactions { job: Some(job), bandwidth, is_turn_over, .. } = &mut self.compactions else {
            return;
        };
        if *is_turn_over || !job.cleaning.wants_credit() {
            return;
        }
        let bytes = if job.cleaning.owes() { SLICE_BYTES } else { 0 };
        if bytes > 0 && !bandwidth.take_slice(self.now) {
            return;
        }
        job.cleaning.credit(bytes);
        *is_turn_over = true;
    }

    /// Issues the running job's next operation, and handles the outcome if the job has ended.
    fn poll_compaction(&mut self) {
        let Some(job) = &mut self.compactions.job else { return };
        let last = &mut self.last_op;
        let op = job.cleaning.poll_op(&mut || {
            *last += 1;
            OpNo(*last).with_purpose(crate::log::disk::DiskPurpose::Check)
        });
        self.ops.extend(op);
        if job.cleaning.outcome().is_none() {
            return;
        }
        let RunningCompaction { slot, cleaning } = self.compactions.job.take().expect("it was just seen");
        match cleaning.outcome().expect("it was just seen") {
            Outcome::Done(done) => self.on_compacted(slot, done, &cleaning),
            Outcome::Nothing => {}
            Outcome::Failed(failure) => self.on_compaction_failed(slot, failure),
        }
        self.resume_held();
    }

    /// Replaces the old segments of the log with the new ones.
    fn on_compacted(&mut self, slot: Slot, done: &CompactionResult, cleaning: &Cleaning) {
        let now = self.now;
        let Some(log) = self.logs[slot.0 as usize].as_deref_mut() else { return };
        if log.dropped.is_some() {
            // The new files are removed with the folder.
            return;
        }
        let count = done.replaced.len();
        let is_as_before = log.segments.len() >= count
            && log.segments.iter().zip(&done.replaced).all(|(segment, &old)| log.name(segment) == old);
        assert!(is_as_before, "segments do not change under a job");
        let before = (log.segments.len(), log.segment_bytes);
        let ends: Vec<Offset> = log.segments[..count].iter().map(|segment| segment.end).collect();
        log.segments.splice(..count, done.by.iter().copied());
        log.recount();
        log.cleaned = done.cleaned;
        (log.horizon_ms, log.held) = (cleaning.horizon_ms(), cleaning.held());
        // The other replicas keep their expired tombstones until this compaction is durable.
        if self.is_repair_enabled && log.held.is_some_and(|end| log.cleaned_stored < end) {
            self.checkpoints.want();
        }
        let generation = done.by.iter().map(SegmentMeta::compactions).max().unwrap_or(0);
        log.paused_until = now + Duration::from_secs((generation / GENERATIONS_PER_PAUSE_SECOND).into());
        // Consumers would otherwise receive records that compaction has removed, as long as these are in memory.
        log.evict_compacted(done.cleaned);
        let after = (log.segments.len(), log.segment_bytes);
        let partition = log.partition;
        for (&name, &end) in done.replaced.iter().zip(&ends) {
            self.reader.forget(name);
            self.checkpoints.mark_obsolete(now, name, end);
        }
        self.counts.segments = self.counts.segments + after.0 as u64 - before.0 as u64;
        self.counts.segment_bytes = self.counts.segment_bytes + after.1 - before.1;
        self.counts.compactions += 1;
        self.counts.compaction_bytes_in += done.bytes_in;
        self.counts.compaction_bytes_out += done.bytes_out;
        let CompactionResult { cleaned, bytes_in, bytes_out, records_in, records_out, kept_whole, .. } =
            *done;
        tracing::debug!(
            %partition, %cleaned, bytes_in, bytes_out, records_in, records_out, kept_whole, "compacted"
        );
        self.schedule_expiry(slot);
        self.compact_soon(slot);
        if self.is_repair_enabled {
            self.events.push_back(StorageEvent::Repair(slot, RepairEvent::Changed));
        }
    }

    fn on_compaction_failed(&mut self, slot: Slot, failure: &Failure) {
        let retry_ms = self.wall_ms().saturating_add(RETRY_MS);
        let Some(log) = self.log_mut(slot).filter(|log| log.dropped.is_none()) else { return };
        // The job has created and removed files.
        log.folder_unsynced = true;
        let partition = log.partition;
        match failure {
            Failure::Cancelled => self.compact_soon(slot),
            Failure::Damaged { file, position, .. } => {
                tracing::error!(%partition, %file, position, %failure, "cannot compact the log: a segment is damaged");
                if let FileName::Segment(name) = *file {
                    self.compactions.damaged.insert(slot, name);
                    self.check_segment(slot, name.base);
                }
            }
            Failure::Disk { file, error: DiskError::NoSpace } => {
                self.on_no_space(file);
                self.compactions.schedule_check(slot, retry_ms);
            }
            Failure::Disk { file, .. } => {
                if let FileName::Segment(name) = file {
                    self.check_segment(slot, name.base);
                }
                tracing::error!(%partition, %failure, "compaction failed; retrying in a minute");
                self.compactions.schedule_check(slot, retry_ms);
            }
        }
    }

    /// Cancels the running job, if there is one. The job ends once it has removed its output files.
    pub(super) fn cancel_compaction(&mut self) {
        if let Some(job) = &mut self.compactions.job {
            job.cleaning.cancel();
            self.poll_compaction();
        }
    }

    /// Cancels the running job if it compacts this log. Returns whether it has yet to end.
    pub(crate) fn cancel_compaction_of(&mut self, slot: Slot) -> bool {
        if self.compactions.job.as_ref().is_some_and(|job| job.slot == slot) {
            self.cancel_compaction();
        }
        self.compactions.job.as_ref().is_some_and(|job| job.slot == slot)
    }

    /// Has compaction look at the log again, because more of its tombstones and markers may go.
    pub(crate) fn on_removable(&mut self, slot: Slot) {
        if self.live(slot).is_some_and(|log| log.held.is_some()) {
            self.compact_soon(slot);
        }
    }

    fn is_rewriting(&self, slot: Slot) -> bool {
        self.rewriting.as_ref().is_some_and(|rewriting| rewriting.slot == slot)
    }

    /// Whether the log change `note` conflicts with compaction, and so must wait for any compaction of the log.
    ///
    /// Truncations and log deletions always conflict. A new log start offset conflicts only if it removes a segment.
    pub(super) fn changes_segments(&self, slot: Slot, note: Note) -> bool {
        match note {
            Note::Started { start } => {
                let first = self.log(slot).and_then(|log| log.segments.first());
                first.is_some_and(|first| first.end <= start)
            }
            // Even a truncation that changes no segment conflicts. A later segment could reuse the name of a replaced
            // file that is still being removed.
            Note::Truncated { .. } | Note::Dropped => true,
        }
    }

    /// Suspends updates to the log's files while a compaction is using those files. Returns `true` if it suspended
    /// them.
    ///
    /// Also cancels a running compaction of the log. Updates resume once the compaction has ended, or once the files
    /// that it replaced are removed.
    pub(super) fn waits_for_compaction(&mut self, slot: Slot) -> bool {
        let Some(log) = self.log(slot) else { return false };
        let partition = log.partition;
        let is_running = self.compactions.job.as_ref().is_some_and(|job| job.slot == slot);
        let is_removing = self.in_flight.values().any(|what| is_removal(what, Some(partition)));
        let is_cancelled = self.rewriting.as_ref().is_some_and(|r| r.slot == slot && r.job.is_cancelled());
        if !is_running && !is_removing && !is_cancelled {
            return false;
        }
        self.wait(slot);
        self.compactions.held.push(slot);
        if is_running {
            self.cancel_compaction();
        }
        true
    }

    pub(super) fn resume_held(&mut self) {
        for slot in std::mem::take(&mut self.compactions.held) {
            self.resume_work(slot);
        }
    }

    /// Handles the removal of a file that compaction has replaced.
    pub(super) fn on_old_removed(&mut self, name: SegmentName) {
        if let Some(slot) = self.slot(name.partition)
            && let Some(log) = self.log_mut(slot)
        {
            // A power loss may bring the file back until the folder is synced, which the next checkpoint does.
            log.folder_unsynced = true;
        }
        if !self.in_flight.values().any(|what| is_removal(what, Some(name.partition))) {
            self.resume_held();
        }
    }

    /// Whether a compaction of the log, or the removal of what one has replaced, is under way.
    pub(super) fn is_cleaning_up_after(&self, slot: Slot) -> bool {
        self.compactions.job.as_ref().is_some_and(|job| job.slot == slot)
            || self.is_rewriting(slot)
            || self.in_flight.values().any(|what| is_removal(what, self.partition(slot)))
    }

    /// Whether shutdown must still wait for a compaction, or for the removal of replaced files.
    pub(super) fn is_cleaning_up(&self) -> bool {
        self.compactions.is_busy()
            || self.rewriting.is_some()
            || self.in_flight.values().any(|what| is_removal(what, None))
    }
}

fn is_removal(what: &StorageOp, of: Option<crate::ids::PartitionId>) -> bool {
    matches!(what, StorageOp::RemoveObsolete(name) if of.is_none_or(|partition| name.partition == partition))
}

/// Returns when to re-examine a log that is not yet due for compaction, in ms since the epoch. Returns `None` if the
/// log cannot become due until another segment is closed.
fn next_check_ms(
    sealed: &[SegmentMeta],
    cleaned: Offset,
    stable: Offset,
    lag_ms: i64,
    now_ms: i64,
) -> Option<i64> {
    let mut dirty = sealed.iter().filter(|segment| segment.end > cleaned);
    let young_ms = now_ms.saturating_sub(lag_ms);
    let blocks = dirty.find(|s| s.end > stable || (lag_ms > 0 && s.max_timestamp_ms > young_ms))?;
    if blocks.end > stable {
        return Some(now_ms.saturating_add(UNSTABLE_RETRY_MS));
    }
    Some(blocks.max_timestamp_ms.saturating_add(lag_ms).max(now_ms + 1))
}
