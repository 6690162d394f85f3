//! Writes one damaged segment at a time anew, and puts it in the place of the old one. The log's owner chooses the
//! moment, and supplies the batches that the files lack.
//!
//! The same work sets committed records aside before a leader has them truncated, and evacuates adopted files. The
//! owner hears nothing of an evacuation.

use std::ops::Range;

use bytes::Bytes;

use super::agenda::Agenda;
use super::core::StorageCore;
use super::damage::Damages;
use super::disk_queue::StorageOp;
use super::evacuation::LIVE_PER_DEAD;
use super::log::PartitionLog;
use super::scrub::{Scrubber, time_for};
use super::task::LogTask;
use super::{RepairEvent, ReplicationStateSource, StorageEvent};
use crate::batch::BatchError;
use crate::ids::{LeaderEpoch, Offset, PartitionId, PartitionIndex};
use crate::log::compaction::GENERATION_MAX;
use crate::log::compaction::segment_writer::QueuedDiskOp;
use crate::log::disk::{ASIDE, DiskError, DiskEvent, FolderName, SegmentName};
use crate::log::journal::Urgency;
use crate::log::repair::{RewriteStep, SegmentRewrite, SegmentWalk};
use crate::log::segment::SegmentMeta;
use crate::log::stored_epochs::StoredEpochs;
use crate::log::{Note, Slot};
use crate::marks::{self, RareBranch};
use crate::time::Instant;

/// The lowest rate of an evacuation that gives way to appends. A repair does not, since records lack a copy meanwhile.
const YIELDING_BYTES_PER_SECOND: u64 = 8 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Rewriter {
    running: Option<Box<RunningRewrite>>,
    /// What the shard had appended at the last step.
    appended_bytes: u64,
}

#[derive(Debug)]
struct RunningRewrite {
    slot: Slot,
    job: SegmentRewrite,
    waits: RewriteWait,
    paused_until: Instant,
    is_evacuation: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RewriteWait {
    No,
    ForDisk,
    ForBatches,
    /// For the end of other work that changes the log's list of segments.
    ForLog,
}

/// Returns the offsets that a new segment for `range` may cover without displacing a readable record. `hole` is the first
/// one that ends behind `range`.
fn replaceable_range(
    range: &Range<Offset>,
    log: &PartitionLog,
    hole: Option<Range<Offset>>,
) -> Range<Offset> {
    let earlier = &log.segments[..log.segments.partition_point(|segment| segment.base < range.start)];
    let start =
        earlier.last().map(|segment| segment.end).filter(|&end| end > log.start).unwrap_or(Offset::ZERO);
    let Some(hole) = hole.filter(|hole| hole.start <= range.end && log.notes.is_empty()) else {
        return start..range.end;
    };
    let may_grow = log.segments.active().is_some() || matches!(log.task(), Some(LogTask::Move(_)));
    let behind = log.segments.get(log.segments.partition_point(|segment| segment.end <= hole.end));
    let kept = behind.or(log.segments.last().filter(|_| may_grow));
    start..kept.map_or(log.moved.end, |segment| segment.base).min(hole.end).max(range.end)
}

/// Whether the partitions' disk has room above its floor for a second copy of the segment with the offset `at`.
pub(super) fn has_room(core: &StorageCore, slot: Slot, at: Offset) -> bool {
    let segments = core.logs.live(slot).map_or(&[][..], |log| &log.segments);
    let old =
        segments.get(segments.partition_point(|segment| segment.end <= at)).filter(|old| old.base <= at);
    // A checkpoint that the journal's disk refuses causes a pause too.
    let is_paused = core.is_disk_full() && !core.space.has_two_disks();
    !is_paused && core.space.has_room_above_floor(old.map_or(0, |old| old.bytes))
}

impl Rewriter {
    /// Returns the log of the rewrite under way.
    pub fn slot(&self) -> Option<Slot> {
        self.running.as_ref().map(|running| running.slot)
    }

    /// Whether a rewrite of the log is cancelled, but has not removed its files yet.
    pub fn is_cancelling(&self, slot: Slot) -> bool {
        self.running.as_ref().is_some_and(|running| running.slot == slot && running.job.is_cancelled())
    }

    /// Whether a rewrite can begin as far as other rewrites are concerned.
    fn may_begin(&self, core: &StorageCore) -> bool {
        self.running.is_none() && core.is_serving()
    }

    /// Plans the rewrite of the first segment of `range`, and ends the appends to it. `keeps` says whether the sound
    /// batches of the old one stay. Returns the job, and whether it must wait for other work on the log's files.
    pub fn plan(
        &self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        range: Range<Offset>,
        keeps: bool,
    ) -> Option<(SegmentRewrite, bool)> {
        let (Some(log), true) = (core.logs.live(slot), self.may_begin(core)) else { return None };
        let at = range.start;
        let index = log.segments.partition_point(|segment| segment.end <= at);
        let next = log.segments.get(index).copied();
        let job = match next.filter(|segment| segment.base <= at) {
            Some(old) if keeps => SegmentRewrite::of_segment(
                SegmentWalk::new(log.name(&old), old, log.config.compact),
                log.start,
            ),
            Some(old) => SegmentRewrite::of_copy(log.name(&old), old, log.start),
            None => {
                let end = next.map_or(log.moved.end, |next| next.base).min(range.end);
                let name = SegmentName { partition: log.partition, base: at, generation: 1 };
                SegmentRewrite::of_gap(name, end, log.config.segment_bytes.into(), core.wall_ms())
            }
        };
        let is_last_segment_active =
            index + 1 >= log.segments.len() && matches!(log.task(), Some(LogTask::Move(_)));
        let is_busy = is_last_segment_active || !log.notes.is_empty() || !core.has_no_stray_files(log);
        if job.range.is_empty() {
            // The batches behind the hole must be in a segment first.
            agenda.moves.schedule_move(core, slot);
            return None;
        }
        core.logs.close_if_last(slot, job.range.start);
        Some((job, is_busy))
    }

    /// Begins to write `range` to a folder beside the log's, and returns that folder. `epoch` keeps apart what is set
    /// aside at different times.
    pub fn begin_set_aside(
        &mut self,
        core: &StorageCore,
        slot: Slot,
        range: Range<Offset>,
        epoch: LeaderEpoch,
    ) -> Option<FolderName> {
        let PartitionId { topic, index } = core
            .logs
            .partition(slot)
            .filter(|_| self.may_begin(core) && has_room(core, slot, range.start))?;
        let partition = PartitionId { topic, index: PartitionIndex(index.0 | ASIDE) };
        let name = SegmentName { partition, base: range.start, generation: 1 + epoch.0 % GENERATION_MAX };
        self.begin(core, slot, SegmentRewrite::of_gap(name, range.end, u64::MAX, core.wall_ms()));
        Some(FolderName(partition))
    }

    /// Begins to copy an adopted segment, unless the log's files are busy.
    pub fn begin_evacuation(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        name: SegmentName,
    ) {
        if let Some((job, false)) = self.plan(core, agenda, slot, name.base..Offset(u64::MAX), true)
            && job.replaces == Some(name)
        {
            tracing::debug!(partition = %name.partition, segment = %name, "copying a segment out of a mostly dead file");
            self.begin(core, slot, job);
            self.running.as_mut().expect("it has just begun").is_evacuation = true;
        }
    }

    pub fn begin(&mut self, core: &StorageCore, slot: Slot, job: SegmentRewrite) {
        assert!(self.running.is_none(), "one rewrite at a time");
        let (waits, paused_until) = (RewriteWait::No, core.now);
        self.running =
            Some(Box::new(RunningRewrite { slot, job, waits, paused_until, is_evacuation: false }));
    }

    /// Answers [`RepairEvent::Wanted`] with batches from the start of the range.
    ///
    /// # Errors
    /// Fails if a batch is damaged or out of place. What is still missing is wanted again.
    pub fn supply(
        &mut self,
        core: &StorageCore,
        damages: &Damages,
        scrubber: &mut Scrubber,
        batches: Bytes,
    ) -> Result<(), BatchError> {
        let Some(rewriting) = self.running.as_mut().filter(|r| r.waits == RewriteWait::ForBatches) else {
            return Ok(());
        };
        rewriting.waits = RewriteWait::No;
        let (slot, range) = (rewriting.slot, rewriting.job.range.clone());
        let partition = rewriting.job.name.partition;
        let room = match core.logs.live(slot).filter(|log| log.partition == partition) {
            Some(log) => {
                replaceable_range(&range, log, damages.of(slot).and_then(|d| d.hole_from(range.end)))
            }
            None => Offset::ZERO..range.end,
        };
        let job = &mut self.running.as_mut().expect("it was just found").job;
        job.supply(batches, room.clone()).inspect_err(|_| check_neighbours(core, scrubber, slot, room))
    }

    /// Gives the rewrite up. [`RepairEvent::Ended`] follows once its files are removed.
    pub fn cancel(&mut self, core: &StorageCore) {
        if let Some(rewriting) = &mut self.running {
            rewriting.job.cancel();
            if rewriting.waits != RewriteWait::ForDisk {
                (rewriting.waits, rewriting.paused_until) = (RewriteWait::No, core.now);
            }
        }
    }

    /// Cancels the rewrite if the owner has begun it.
    pub fn cancel_repair(&mut self, core: &StorageCore) {
        if self.progress().is_some() {
            self.cancel(core);
        }
    }

    /// Cancels the rewrite if `note` removes offsets that it needs.
    pub fn cancel_for(&mut self, core: &StorageCore, slot: Slot, note: Note) {
        let Some(rewriting) = self.running.as_ref().filter(|r| r.slot == slot) else { return };
        let is_affected = match note {
            // An extended segment also replaces files that end behind it.
            Note::Truncated { end } => end < rewriting.job.range.end || rewriting.job.is_extended,
            Note::Started { start } => start > rewriting.job.written || start >= rewriting.job.range.end,
            Note::Dropped => true,
        };
        if is_affected {
            self.cancel(core);
        }
    }

    /// Returns the log of the owner's rewrite, and how much of it is done in percent.
    pub fn progress(&self) -> Option<(Slot, u8)> {
        let RunningRewrite { slot, job: SegmentRewrite { range, written, .. }, .. } =
            self.running.as_deref().filter(|running| !running.is_evacuation)?;
        let share =
            u128::from(written.0 - range.start.0) * 100 / u128::from(range.end.0 - range.start.0).max(1);
        Some((*slot, u8::try_from(share).unwrap_or(100)))
    }

    pub fn due(&self) -> Option<Instant> {
        self.running.as_ref().filter(|r| r.waits == RewriteWait::No).map(|r| r.paused_until)
    }

    /// Continues the rewrite until it ends or has to wait.
    pub fn step(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        scrubber: &mut Scrubber,
        replicas: &dyn ReplicationStateSource,
    ) {
        self.step_once(core, agenda, damages, scrubber, replicas);
        // A cancellation or a batch from memory issues no operation. Batches from memory soon fill a write, which does.
        while self.due().is_some_and(|at| at <= core.now) {
            self.step_once(core, agenda, damages, scrubber, replicas);
        }
    }

    fn step_once(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        scrubber: &mut Scrubber,
        replicas: &dyn ReplicationStateSource,
    ) {
        let now = core.now;
        let may_go_on = |r: &&mut Box<RunningRewrite>| {
            matches!(r.waits, RewriteWait::No | RewriteWait::ForLog) && r.paused_until <= now
        };
        let Some(rewriting) = self.running.as_mut().filter(may_go_on) else { return };
        let slot = rewriting.slot;
        rewriting.job.piece_bytes = core.piece_bytes().filter(|_| rewriting.is_evacuation);
        match rewriting.job.next(&StoredEpochs(replicas.epochs(slot))) {
            RewriteStep::Disk(QueuedDiskOp::Put { bytes, .. })
                if rewriting.is_evacuation && !core.space.may_continue_evacuation(bytes.len() as u64) =>
            {
                agenda.evacuator.on_no_room(core);
                self.cancel(core);
            }
            RewriteStep::Disk(todo) => {
                let (bytes, appended) = (todo.bytes() / 2, core.pieces.appended_bytes);
                // Each appended byte may die, so the copies that it would then call for do not wait.
                let owed = (appended - std::mem::replace(&mut self.appended_bytes, appended)) * LIVE_PER_DEAD;
                let yielding = rewriting.job.piece_bytes.map_or(0, |_| bytes.saturating_sub(owed));
                let pause =
                    time_for(bytes, core.repair_rate()).max(time_for(yielding, YIELDING_BYTES_PER_SECOND));
                (rewriting.waits, rewriting.paused_until) = (RewriteWait::ForDisk, now + pause);
                core.issue(StorageOp::Rewrite, |op| todo.into_op(op));
            }
            RewriteStep::Wants(_) if rewriting.is_evacuation => {
                scrubber.check_segment(core, slot, rewriting.job.name.base);
                self.cancel(core);
            }
            RewriteStep::Wants(range) => {
                rewriting.waits = RewriteWait::ForBatches;
                let is_copy = rewriting.job.is_copy();
                let log = core.logs.live(slot).filter(|_| !is_copy);
                let kept =
                    log.and_then(|log| log.tail.get(log.tail.partition_point(|b| b.next <= range.start)));
                match kept.filter(|batch| batch.base <= range.start).map(|batch| batch.bytes.clone()) {
                    Some(batch) => {
                        self.supply(core, damages, scrubber, batch).unwrap_or_else(|_| self.cancel(core))
                    }
                    None => {
                        // The walk may be the first to find what the segment lacks.
                        if rewriting.job.is_fill() {
                            damages.add_hole(core, agenda, slot, range.clone());
                        }
                        core.events.push_back(StorageEvent::Repair(slot, RepairEvent::Wanted(range)));
                    }
                }
            }
            RewriteStep::Done(new) => {
                rewriting.waits = RewriteWait::ForLog;
                let work = core.logs.get(slot).and_then(|log| log.task());
                if new.is_none() || !matches!(work, Some(LogTask::FileChanges(_) | LogTask::Seek(_))) {
                    self.end(core, agenda, damages, new);
                }
            }
        }
    }

    pub fn handle(&mut self, core: &StorageCore, agenda: &mut Agenda, event: DiskEvent) {
        let rewriting = self.running.as_mut().expect("an operation belongs to a rewrite");
        assert_eq!(rewriting.waits, RewriteWait::ForDisk, "a rewrite has one operation under way");
        rewriting.waits = RewriteWait::No;
        if let Err(error) = rewriting.job.on_disk(event) {
            let SegmentName { partition, .. } = rewriting.job.name;
            tracing::error!(%partition, %error, "a segment could not be rewritten; trying again later");
            if error == DiskError::NoSpace && rewriting.is_evacuation {
                agenda.evacuator.on_no_room(core);
            }
            self.cancel(core);
        }
    }

    fn end(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        new: Option<SegmentMeta>,
    ) {
        let RunningRewrite { slot, job, is_evacuation, .. } =
            *self.running.take().expect("the caller saw it");
        // The owner hears of the end before it hears that the log is whole, and forgets its repair.
        let ended = RepairEvent::Ended { range: job.range, is_done: new.is_some() };
        core.events.extend((!is_evacuation).then_some(StorageEvent::Repair(slot, ended)));
        if let Some(new) = new.filter(|_| Some(job.name.partition) == core.logs.partition(slot)) {
            replace_segment(core, agenda, damages, slot, job.replaces, new);
        }
        agenda.moves.resume_held(core);
        agenda.compactions.check_soon(core, slot);
    }
}

/// Has the segments that border on `room` checked. One that is in the way of a batch belongs to another history.
fn check_neighbours(core: &StorageCore, scrubber: &mut Scrubber, slot: Slot, room: Range<Offset>) {
    let segments = core.logs.live(slot).into_iter().flat_map(|log| log.segments.iter());
    let neighbours = segments.filter(|segment| segment.end == room.start || segment.base == room.end);
    for base in neighbours.map(|segment| segment.base).collect::<Vec<_>>() {
        scrubber.check_segment(core, slot, base);
    }
}

fn replace_segment(
    core: &mut StorageCore,
    agenda: &mut Agenda,
    damages: &mut Damages,
    slot: Slot,
    old: Option<SegmentName>,
    new: SegmentMeta,
) {
    let log = core.logs.get_mut(slot).expect("it is live");
    let at = log.segments.partition_point(|segment| segment.base < new.base);
    marks::reach(RareBranch::SegmentReplaced);
    let is_as_before = old.is_none_or(|name| log.segments.position(&name) == Some(at));
    assert!(is_as_before, "segments do not change under a rewrite");
    // A later segment that the new one overlaps lies wholly in a hole, so the rest of its offsets is fetched next.
    let end = log.segments.partition_point(|next| next.base < new.end).max(at + usize::from(old.is_some()));
    for replaced in &log.segments[at..end] {
        core.reader.forget(log.name(replaced));
        agenda.obsolete.add(core.now, log.name(replaced), replaced.end);
    }
    log.segments.splice(&mut core.counts, at..end, &[new]);
    // The supplier may have compacted less.
    log.compaction.dirty_from(new.base);
    // The batches in memory may have the hole between them.
    log.tail.evict_before(new.end);
    damages.change(core, agenda, slot, |damage| damage.remove(new.base..new.end));
    agenda.retention.schedule(core, slot);
}

/// Keeps a recovery without a checkpoint from replaying the batches that recopied segments have replaced. Returns
/// `false` if that is not possible now.
///
/// The journal gets a truncation of the whole log, which counts as applied to the segments. So it takes effect
/// only in a recovery from before the next checkpoint.
pub(super) fn invalidate_journal_entries(core: &mut StorageCore, now: Instant, slot: Slot) -> bool {
    let is_settled = |log: &&PartitionLog| log.first_unmoved().is_none() && log.work.task.is_none();
    let Some(log) = core.logs.live(slot).filter(is_settled) else { return false };
    let (partition, note) = (log.partition, Note::Truncated { end: log.start });
    let journal = core.journal.as_mut().expect("a log that is recopied runs");
    let Ok(noted) = journal.note(now, partition, note, Urgency::Sync) else { return false };
    let log = core.logs.get_mut(slot).expect("it was just found");
    (log.last, log.moved.lsn) = (noted.lsn, noted.lsn);
    true
}
