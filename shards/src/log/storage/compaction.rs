//! Runs the compactions of a shard at a limited rate, and puts their output in the place of their input.
//!
//! One compaction job runs at a time. It reads only closed segments and writes its output to new files, so the log can
//! accept new batches meanwhile. Some changes conflict with a job: a truncation, a new log start that deletes segments,
//! or the removal of the log's folder. Such a change cancels the job and waits for it to end. The job's input files
//! stay on disk until a completed checkpoint no longer references them (`obsolete.rs`).

use std::time::Duration;

use super::agenda::Agenda;
use super::budgets::SharedRateLimiter;
use super::compaction_schedule::CompactionCheck;
use super::core::StorageCore;
use super::damage::Damages;
use super::log::state_of;
use super::scrub::Scrubber;
use super::{RepairEvent, ReplicationStateSource, StorageEvent, retention};
use crate::ids::Offset;
use crate::log::compaction::{Cleaning, ClosedSegments, CompactionResult, Failure, Job, Outcome, due};
use crate::log::disk::{DiskError, DiskEvent, DiskPurpose, FileName, SegmentName};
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
pub(super) struct Compactor {
    job: Option<RunningCompaction>,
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

impl Compactor {
    pub fn new(bytes_per_second: u64) -> Self {
        assert!(bytes_per_second > 0, "without bandwidth no job ends");
        Self {
            job: None,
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

    /// Cancels the running job, which the disk has no room for, and keeps it from beginning again at once.
    pub fn give_up(&mut self, core: &mut StorageCore, agenda: &mut Agenda, scrubber: &mut Scrubber) {
        let Some(log) = self.job.as_ref().and_then(|job| core.logs.get_mut(job.slot)) else { return };
        tracing::warn!(partition = %log.partition, "disk full: no room to compact the log; retrying in a minute");
        log.compaction.paused_until = core.now + Duration::from_secs(60);
        self.cancel(core, agenda, scrubber);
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

    pub fn is_compacting(&self, slot: Slot) -> bool {
        self.job.as_ref().is_some_and(|job| job.slot == slot)
    }

    /// Returns the next compaction deadline. If a job is running, this is when the rate limit lets it continue.
    /// Otherwise it is when the next log must be examined.
    pub fn due(&self, core: &StorageCore, agenda: &Agenda) -> Option<Instant> {
        if !may_compact(core) {
            return None;
        }
        if let Some(job) = &self.job {
            let owes = job.cleaning.owes();
            let at = if owes { self.bandwidth.slice_at() } else { core.now };
            return job.cleaning.wants_credit().then_some(at);
        }
        if agenda.compactions.first_ready().is_some() {
            return Some(core.now);
        }
        let (at, _) = agenda.compactions.first_check()?;
        Some(core.deadline_from_wall_ms(at))
    }

    /// Whether any log has an immediate compaction check pending. Always `false` while a compaction is running or
    /// compactions are paused.
    pub fn has_pending_checks(&self, core: &StorageCore, agenda: &Agenda) -> bool {
        let is_new = |(at, _): (i64, Slot)| at == i64::MIN;
        may_compact(core) && !self.is_busy() && agenda.compactions.first_check().is_some_and(is_new)
    }

    /// Continues the compaction in progress. If there is none, starts compacting the next log that needs it. `rewriting`
    /// is the log in which a segment is being rewritten.
    pub fn step(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &Damages,
        scrubber: &mut Scrubber,
        rewriting: Option<Slot>,
        replicas: &dyn ReplicationStateSource,
    ) {
        if !core.is_running() {
            return;
        }
        if may_compact(core) {
            if self.job.is_none() {
                run_checks(core, agenda, damages, rewriting, replicas);
                self.begin(core, agenda, damages, rewriting, replicas);
            }
            self.grant_budget(core);
        }
        self.poll(core, agenda, scrubber);
    }

    fn begin(
        &mut self,
        core: &StorageCore,
        agenda: &mut Agenda,
        damages: &Damages,
        rewriting: Option<Slot>,
        replicas: &dyn ReplicationStateSource,
    ) {
        let now_ms = core.wall_ms();
        assert!(self.job.is_none(), "one compaction at a time");
        while let Some(slot) = agenda.compactions.first_ready() {
            let look = check(core, agenda, damages, slot, rewriting, replicas, now_ms);
            let CompactionCheck::Due(due) = look else {
                agenda.compactions.put(slot, &look);
                continue;
            };
            agenda.compactions.forget(slot);
            let log = core.logs.get(slot).expect("a log that is due is there");
            let mut state = state_of(log);
            let mut segments = std::mem::take(&mut state.segments);
            segments.truncate(due.segments);
            state.noted = log.last.max(state.moved);
            replicas.noted(slot, &mut state);
            let config = log.config;
            let (partition, segment_count) = (log.partition, segments.len());
            let journal = core.journal.as_ref().expect("a running log has a journal");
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
                limits: core.config.cleaner,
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
            self.job = Some(RunningCompaction { slot, cleaning: Box::new(cleaning) });
            return;
        }
    }

    /// Grants the running job the byte budget for its next step, at most once per event loop iteration.
    fn grant_budget(&mut self, core: &StorageCore) {
        let Some(job) = &mut self.job else { return };
        if self.is_turn_over || !job.cleaning.wants_credit() {
            return;
        }
        let bytes = if job.cleaning.owes() { SLICE_BYTES } else { 0 };
        if bytes > 0 && !self.bandwidth.take_slice(core.now) {
            return;
        }
        job.cleaning.credit(bytes);
        self.is_turn_over = true;
    }

    /// Issues the running job's next operation, and handles the outcome if the job has ended.
    fn poll(&mut self, core: &mut StorageCore, agenda: &mut Agenda, scrubber: &mut Scrubber) {
        let Some(job) = &mut self.job else { return };
        if let Some(op) = job.cleaning.poll_op(&mut || core.io.next_op().with_purpose(DiskPurpose::Check)) {
            core.io.push(core.space.count(op));
        }
        if job.cleaning.outcome().is_none() {
            return;
        }
        let RunningCompaction { slot, cleaning } = self.job.take().expect("it was just seen");
        match cleaning.outcome().expect("it was just seen") {
            Outcome::Done(done) => on_compacted(core, agenda, slot, done, &cleaning),
            Outcome::Nothing => {}
            Outcome::Failed(failure) => on_failed(core, agenda, scrubber, slot, failure),
        }
        agenda.moves.resume_held(core);
    }

    /// Cancels the running job, if there is one. The job ends once it has removed its output files.
    pub fn cancel(&mut self, core: &mut StorageCore, agenda: &mut Agenda, scrubber: &mut Scrubber) {
        if let Some(job) = &mut self.job {
            job.cleaning.cancel();
            self.poll(core, agenda, scrubber);
        }
    }

    /// Cancels the running job if it compacts this log. Returns whether it has yet to end.
    pub fn cancel_for(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        scrubber: &mut Scrubber,
        slot: Slot,
    ) -> bool {
        if self.is_compacting(slot) {
            self.cancel(core, agenda, scrubber);
        }
        self.is_compacting(slot)
    }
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

/// Whether compactions may run: `false` during recovery or shutdown, and while the disk is full.
fn may_compact(core: &StorageCore) -> bool {
    core.is_serving() && !core.is_disk_full()
}

fn run_checks(
    core: &StorageCore,
    agenda: &mut Agenda,
    damages: &Damages,
    rewriting: Option<Slot>,
    replicas: &dyn ReplicationStateSource,
) {
    let now_ms = core.wall_ms();
    for _ in 0..CHECKS_PER_TURN {
        let Some((at, slot)) = agenda.compactions.first_check() else { return };
        if at > now_ms {
            return;
        }
        let look = check(core, agenda, damages, slot, rewriting, replicas, now_ms);
        agenda.compactions.put(slot, &look);
    }
}

fn check(
    core: &StorageCore,
    agenda: &Agenda,
    damages: &Damages,
    slot: Slot,
    rewriting: Option<Slot>,
    replicas: &dyn ReplicationStateSource,
    now_ms: i64,
) -> CompactionCheck {
    let Some(log) = core.logs.live(slot) else { return CompactionCheck::Nothing };
    // The listing of an untidy folder would remove the job's
    // files as leftovers. A pending note may change the segments.
    if !log.config.compact || !log.notes.is_empty() || !core.has_no_stray_files(log) {
        return CompactionCheck::Nothing;
    }
    let has_holes = damages.of(slot).is_some_and(|damage| !damage.holes.is_empty());
    if has_holes || replicas.derived_end(slot).is_some() || rewriting == Some(slot) {
        return CompactionCheck::Nothing;
    }
    if core.logs.is_leaving(slot) || (log.is_rebuilt && !replicas.epochs(slot).is_empty()) {
        return CompactionCheck::Nothing;
    }
    let damaged = agenda.compactions.damaged(slot);
    if damaged.is_some_and(|damaged| log.segments.position(&damaged).is_some()) {
        return CompactionCheck::Nothing;
    }
    if core.now < log.compaction.paused_until {
        return CompactionCheck::Later(core.wall_ms_at(log.compaction.paused_until).max(now_ms + 1));
    }
    let count = log.segments.len() - usize::from(log.segments.active().is_some());
    let aged;
    let segments = if log.config.compaction_lag_ms > 0 {
        aged = retention::aged(core, log, count);
        &aged
    } else {
        &log.segments[..count]
    };
    let stable = replicas.last_stable(slot).min(log.end);
    let sealed = ClosedSegments { segments, cleaned: log.compaction.cleaned(), stable };
    let has_expired = log.compaction.horizon_ms.is_some_and(|at_ms| at_ms <= now_ms)
        || log.compaction.held.is_some_and(|end| end <= replicas.removable_below(slot));
    if let Some(due) = due(sealed, &log.config, now_ms).or_else(|| sealed.clean().filter(|_| has_expired)) {
        return CompactionCheck::Due(due);
    }
    let times = [sealed.overdue_ms(&log.config), log.compaction.horizon_ms];
    let next_ms =
        next_check_ms(segments, log.compaction.cleaned(), stable, log.config.compaction_lag_ms, now_ms);
    match times.into_iter().flatten().filter(|&at_ms| at_ms > now_ms).chain(next_ms).min() {
        Some(at_ms) => CompactionCheck::Later(at_ms),
        None => CompactionCheck::Nothing,
    }
}

/// Replaces the old segments of the log with the new ones.
fn on_compacted(
    core: &mut StorageCore,
    agenda: &mut Agenda,
    slot: Slot,
    done: &CompactionResult,
    cleaning: &Cleaning,
) {
    let now = core.now;
    let Some(log) = core.logs.get_mut(slot) else { return };
    if log.dropped.is_some() {
        // The new files are removed with the folder.
        return;
    }
    let count = done.replaced.len();
    let is_as_before = log.segments.len() >= count
        && log.segments.iter().zip(&done.replaced).all(|(segment, &old)| log.name(segment) == old);
    assert!(is_as_before, "segments do not change under a job");
    let ends: Vec<Offset> = log.segments[..count].iter().map(|segment| segment.end).collect();
    log.segments.splice(&mut core.counts, 0..count, &done.by);
    log.compaction.on_compacted(done.cleaned, cleaning.horizon_ms(), cleaning.held());
    // The other replicas keep their expired tombstones until this compaction is durable.
    if core.is_repair_enabled && log.compaction.held.is_some_and(|end| log.compaction.stored() < end) {
        agenda.checkpoint.want();
    }
    let generation = done.by.iter().map(SegmentMeta::compactions).max().unwrap_or(0);
    log.compaction.paused_until =
        now + Duration::from_secs((generation / GENERATIONS_PER_PAUSE_SECOND).into());
    // Consumers would otherwise receive records that compaction has removed, as long as these are in memory.
    log.tail.evict_before(done.cleaned);
    let partition = log.partition;
    for (&name, &end) in done.replaced.iter().zip(&ends) {
        core.reader.forget(name);
        agenda.obsolete.add(now, name, end);
    }
    core.counts.compactions += 1;
    core.counts.compaction_bytes_in += done.bytes_in;
    core.counts.compaction_bytes_out += done.bytes_out;
    let CompactionResult { cleaned, bytes_in, bytes_out, records_in, records_out, kept_whole, .. } = *done;
    tracing::debug!(
        %partition, %cleaned, bytes_in, bytes_out, records_in, records_out, kept_whole, "compacted"
    );
    agenda.retention.schedule(core, slot);
    agenda.compactions.check_soon(core, slot);
    if core.is_repair_enabled {
        core.events.push_back(StorageEvent::Repair(slot, RepairEvent::Changed));
    }
}

fn on_failed(
    core: &mut StorageCore,
    agenda: &mut Agenda,
    scrubber: &mut Scrubber,
    slot: Slot,
    failure: &Failure,
) {
    let retry_ms = core.wall_ms().saturating_add(RETRY_MS);
    let Some(log) = core.logs.get_mut(slot).filter(|log| log.dropped.is_none()) else { return };
    // The job has created and removed files.
    log.unsynced.folder = true;
    let partition = log.partition;
    match failure {
        Failure::Cancelled => agenda.compactions.check_soon(core, slot),
        Failure::Damaged { file, position, .. } => {
            tracing::error!(%partition, %file, position, %failure, "cannot compact the log: a segment is damaged");
            if let FileName::Segment(name) = *file {
                agenda.compactions.on_damaged(slot, name);
                scrubber.check_segment(core, slot, name.base);
            }
        }
        Failure::Disk { file, error: DiskError::NoSpace } => {
            core.on_no_space(file);
            agenda.compactions.schedule_check(slot, retry_ms);
        }
        Failure::Disk { file, .. } => {
            if let FileName::Segment(name) = file {
                scrubber.check_segment(core, slot, name.base);
            }
            tracing::error!(%partition, %failure, "compaction failed; retrying in a minute");
            agenda.compactions.schedule_check(slot, retry_ms);
        }
    }
}

/// Handles the removal of a file that compaction has replaced.
pub(super) fn on_obsolete_removed(core: &mut StorageCore, agenda: &mut Agenda, name: SegmentName) {
    if let Some(slot) = core.logs.slot(name.partition)
        && let Some(log) = core.logs.get_mut(slot)
    {
        // A power loss may bring the file back until the folder is synced, which the next checkpoint does.
        log.unsynced.folder = true;
    }
    if !core.io.is_removing_obsolete(Some(name.partition)) {
        agenda.moves.resume_held(core);
    }
}

/// Whether the log change `note` conflicts with compaction, and so must wait for any compaction of the log.
///
/// Truncations and log deletions always conflict. A new log start offset conflicts only if it removes a segment.
pub(super) fn changes_segments(core: &StorageCore, slot: Slot, note: Note) -> bool {
    match note {
        Note::Started { start } => {
            let first = core.logs.get(slot).and_then(|log| log.segments.first());
            first.is_some_and(|first| first.end <= start)
        }
        // Even a truncation that changes no segment conflicts. A later segment could reuse the name of a replaced
        // file that is still being removed.
        Note::Truncated { .. } | Note::Dropped => true,
    }
}
