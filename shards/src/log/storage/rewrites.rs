//! Writes one damaged segment at a time anew, and puts it in the place of the old one. The log's owner chooses the
//! moment, and supplies the batches that the files lack.
//!
//! The same work sets committed records aside before a leader has them truncated.

use std::ops::Range;

use bytes::Bytes;

use super::index::IndexState;
use super::scrub::time_for;
use super::task::LogTask;
use super::{RepairEvent, ReplicationStateSource, Storage, StorageEvent, StorageOp, StorageShutdown};
use crate::batch::BatchError;
use crate::ids::{LeaderEpoch, Offset, PartitionId, PartitionIndex};
use crate::log::compaction::GENERATION_MAX;
use crate::log::disk::{ASIDE, DiskEvent, FolderName, SegmentName};
use crate::log::journal::Urgency;
use crate::log::repair::{RewriteStep, SegmentRewrite, SegmentWalk};
use crate::log::segment::SegmentMeta;
use crate::log::stored_epochs::StoredEpochs;
use crate::log::{Note, Slot};
use crate::marks::{self, RareBranch};
use crate::time::Instant;

#[derive(Debug)]
pub(super) struct RunningRewrite {
    pub slot: Slot,
    pub job: SegmentRewrite,
    waits: RewriteWait,
    paused_until: Instant,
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
    log: &super::PartitionLog,
    hole: Option<Range<Offset>>,
) -> Range<Offset> {
    let earlier = &log.segments[..log.segments.partition_point(|segment| segment.base < range.start)];
    let start =
        earlier.last().map(|segment| segment.end).filter(|&end| end > log.start).unwrap_or(Offset::ZERO);
    let Some(hole) = hole.filter(|hole| hole.start <= range.end && log.notes.is_empty()) else {
        return start..range.end;
    };
    let may_grow = log.is_last_segment_active || matches!(log.work.as_deref(), Some(LogTask::Move(_)));
    let behind = log.segments.get(log.segments.partition_point(|segment| segment.end <= hole.end));
    let kept = behind.or(log.segments.last().filter(|_| may_grow));
    start..kept.map_or(log.moved.end, |segment| segment.base).min(hole.end).max(range.end)
}

impl Storage {
    /// Ends the appends to the segment at `base`, if it is the active one.
    pub(super) fn close_if_last(&mut self, slot: Slot, base: Offset) {
        if let Some(log) =
            self.log_mut(slot).filter(|log| log.segments.last().is_some_and(|last| last.base == base))
        {
            (log.is_last_segment_active, log.index) = (false, IndexState::Unknown);
        }
    }

    /// Whether a rewrite can begin as far as other rewrites are concerned.
    pub(crate) fn may_rewrite(&self) -> bool {
        self.rewriting.is_none()
            && self.is_running()
            && self.stop == StorageShutdown::No
            && self.no_space_until.is_none()
    }

    /// Begins to repair the first hole from `from` on. Returns `false` if the log's files are busy, or there is none.
    pub(crate) fn begin_repair(&mut self, slot: Slot, from: Offset) -> bool {
        let hole = self
            .damage(slot)
            .and_then(|damage| damage.holes.iter().find(|h| h.end > from || h.start >= from));
        hole.cloned().is_some_and(|hole| self.begin_segment(slot, hole.start.max(from)..hole.end, true))
    }

    /// Begins to replace the segment with the offset `at` by supplied batches. Returns `false` if the log's files are busy.
    pub(crate) fn begin_recopy(&mut self, slot: Slot, at: Offset) -> bool {
        self.begin_segment(slot, at..Offset(u64::MAX), false)
    }

    /// Begins to write the first segment of `range`. `keeps` says whether the sound batches of the old one stay.
    fn begin_segment(&mut self, slot: Slot, range: Range<Offset>, keeps: bool) -> bool {
        let (Some(log), true) = (self.live(slot), self.may_rewrite()) else { return false };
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
                SegmentRewrite::of_gap(name, end, log.config.segment_bytes.into(), self.wall_ms())
            }
        };
        let is_last_segment_active =
            index + 1 >= log.segments.len() && matches!(log.work.as_deref(), Some(LogTask::Move(_)));
        let is_busy = is_last_segment_active || !log.notes.is_empty() || !self.has_no_stray_files(log);
        if job.range.is_empty() {
            // The batches behind the hole must be in a segment first.
            self.schedule_move(slot);
            return false;
        }
        self.close_if_last(slot, job.range.start);
        if self.cancel_compaction_of(slot) || is_busy {
            return false;
        }
        self.begin_rewrite(slot, job);
        true
    }

    /// Keeps a recovery without a checkpoint from replaying the batches that recopied segments have replaced. Returns
    /// `false` if that is not possible now.
    ///
    /// The journal gets a truncation of the whole log, which counts as applied to the segments. So it takes effect
    /// only in a recovery from before the next checkpoint.
    pub(crate) fn invalidate_journal_entries(&mut self, now: Instant, slot: Slot) -> bool {
        let is_settled = |log: &&super::PartitionLog| log.first_unmoved().is_none() && log.work.is_none();
        let Some(log) = self.live(slot).filter(is_settled) else { return false };
        let (partition, note) = (log.partition, Note::Truncated { end: log.start });
        let journal = self.journal.as_mut().expect("a log that is recopied runs");
        let Ok(noted) = journal.note(now, partition, note, Urgency::Sync) else { return false };
        let log = self.log_mut(slot).expect("it was just found");
        (log.last, log.moved.lsn) = (noted.lsn, noted.lsn);
        true
    }

    /// Begins to write `range` to a folder beside the log's, and returns that folder. `epoch` keeps apart what is set
    /// aside at different times.
    pub(crate) fn begin_set_aside(
        &mut self,
        slot: Slot,
        range: Range<Offset>,
        epoch: LeaderEpoch,
    ) -> Option<FolderName> {
        let PartitionId { topic, index } = self.partition(slot).filter(|_| self.may_rewrite())?;
        let partition = PartitionId { topic, index: PartitionIndex(index.0 | ASIDE) };
        let name = SegmentName { partition, base: range.start, generation: 1 + epoch.0 % GENERATION_MAX };
        self.begin_rewrite(slot, SegmentRewrite::of_gap(name, range.end, u64::MAX, self.wall_ms()));
        Some(FolderName(partition))
    }

    fn begin_rewrite(&mut self, slot: Slot, job: SegmentRewrite) {
        self.rewriting =
            Some(Box::new(RunningRewrite { slot, job, waits: RewriteWait::No, paused_until: self.now }));
    }

    /// Answers [`RepairEvent::Wanted`] with batches from the start of the range.
    ///
    /// # Errors
    /// Fails if a batch is damaged or out of place. What is still missing is wanted again.
    pub(crate) fn supply(&mut self, batches: Bytes) -> Result<(), BatchError> {
        let Some(rewriting) = self.rewriting.as_mut().filter(|r| r.waits == RewriteWait::ForBatches) else {
            return Ok(());
        };
        rewriting.waits = RewriteWait::No;
        let (slot, range) = (rewriting.slot, rewriting.job.range.clone());
        let partition = rewriting.job.name.partition;
        let room = match self.live(slot).filter(|log| log.partition == partition) {
            Some(log) => {
                replaceable_range(&range, log, self.damage(slot).and_then(|d| d.hole_from(range.end)))
            }
            None => Offset::ZERO..range.end,
        };
        let job = &mut self.rewriting.as_mut().expect("it was just found").job;
        job.supply(batches, room.clone()).inspect_err(|_| self.check_neighbours(slot, room))
    }

    /// Has the segments that border on `room` checked. One that is in the way of a batch belongs to another history.
    fn check_neighbours(&mut self, slot: Slot, room: Range<Offset>) {
        let segments = self.live(slot).into_iter().flat_map(|log| &log.segments);
        let neighbours = segments.filter(|segment| segment.end == room.start || segment.base == room.end);
        for base in neighbours.map(|segment| segment.base).collect::<Vec<_>>() {
            self.check_segment(slot, base);
        }
    }

    /// Gives the rewrite up. [`RepairEvent::Ended`] follows once its files are removed.
    pub(crate) fn cancel_rewrite(&mut self) {
        if let Some(rewriting) = &mut self.rewriting {
            rewriting.job.cancel();
            if rewriting.waits != RewriteWait::ForDisk {
                (rewriting.waits, rewriting.paused_until) = (RewriteWait::No, self.now);
            }
        }
    }

    /// Cancels the rewrite if `note` removes offsets that it needs.
    pub(super) fn cancel_rewrite_for(&mut self, slot: Slot, note: Note) {
        let Some(rewriting) = self.rewriting.as_ref().filter(|r| r.slot == slot) else { return };
        let is_affected = match note {
            // An extended segment also replaces files that end behind it.
            Note::Truncated { end } => end < rewriting.job.range.end || rewriting.job.is_extended,
            Note::Started { start } => start > rewriting.job.written || start >= rewriting.job.range.end,
            Note::Dropped => true,
        };
        if is_affected {
            self.cancel_rewrite();
        }
    }

    /// Returns the log of the rewrite under way, and how much of it is done in percent.
    pub(crate) fn rewrite_progress(&self) -> Option<(Slot, u8)> {
        let RunningRewrite { slot, job: SegmentRewrite { range, written, .. }, .. } =
            self.rewriting.as_deref()?;
        let share =
            u128::from(written.0 - range.start.0) * 100 / u128::from(range.end.0 - range.start.0).max(1);
        Some((*slot, u8::try_from(share).unwrap_or(100)))
    }

    pub(super) fn rewrite_due(&self) -> Option<Instant> {
        self.rewriting.as_ref().filter(|r| r.waits == RewriteWait::No).map(|r| r.paused_until)
    }

    pub(super) fn step_segment_rewrite(&mut self, replicas: &dyn ReplicationStateSource) {
        let (now, rate) = (self.now, self.repair_rate());
        let may_go_on = |r: &&mut Box<RunningRewrite>| {
            matches!(r.waits, RewriteWait::No | RewriteWait::ForLog) && r.paused_until <= now
        };
        let Some(rewriting) = self.rewriting.as_mut().filter(may_go_on) else { return };
        let slot = rewriting.slot;
        match rewriting.job.next(&StoredEpochs(replicas.epochs(slot))) {
            RewriteStep::Disk(todo) => {
                (rewriting.waits, rewriting.paused_until) =
                    (RewriteWait::ForDisk, now + time_for(todo.bytes() / 2, rate));
                self.issue(StorageOp::Rewrite, |op| todo.into_op(op));
            }
            RewriteStep::Wants(range) => {
                rewriting.waits = RewriteWait::ForBatches;
                let is_copy = rewriting.job.is_copy();
                let log = self.live(slot).filter(|_| !is_copy);
                let kept =
                    log.and_then(|log| log.tail.get(log.tail.partition_point(|b| b.next <= range.start)));
                match kept.filter(|batch| batch.base <= range.start).map(|batch| batch.bytes.clone()) {
                    Some(batch) => self.supply(batch).unwrap_or_else(|_| self.cancel_rewrite()),
                    None => self.events.push_back(StorageEvent::Repair(slot, RepairEvent::Wanted(range))),
                }
            }
            RewriteStep::Done(new) => {
                rewriting.waits = RewriteWait::ForLog;
                let work = self.log(slot).and_then(|log| log.work.as_deref());
                if new.is_none() || !matches!(work, Some(LogTask::FileChanges(_) | LogTask::Seek(_))) {
                    self.end_rewrite(new);
                }
            }
        }
    }

    pub(super) fn on_rewrite_event(&mut self, event: DiskEvent) {
        let rewriting = self.rewriting.as_mut().expect("an operation belongs to a rewrite");
        rewriting.waits = RewriteWait::No;
        if let Err(error) = rewriting.job.on_disk(event) {
            let SegmentName { partition, .. } = rewriting.job.name;
            tracing::error!(%partition, %error, "a segment could not be rewritten; trying again later");
            self.cancel_rewrite();
        }
    }

    fn end_rewrite(&mut self, new: Option<SegmentMeta>) {
        let RunningRewrite { slot, job, .. } = *self.rewriting.take().expect("the caller saw it");
        // The owner hears of the end before it hears that the log is whole, and forgets its repair.
        let ended = RepairEvent::Ended { range: job.range, is_done: new.is_some() };
        self.events.push_back(StorageEvent::Repair(slot, ended));
        if let Some(new) = new.filter(|_| Some(job.name.partition) == self.partition(slot)) {
            self.replace_segment(slot, job.replaces, new);
        }
        self.resume_held();
        self.compact_soon(slot);
    }

    fn replace_segment(&mut self, slot: Slot, old: Option<SegmentName>, new: SegmentMeta) {
        let log = self.logs[slot.0 as usize].as_deref_mut().expect("it is live");
        let at = log.segments.partition_point(|segment| segment.base < new.base);
        marks::reach(RareBranch::SegmentReplaced);
        let before = log.segment_bytes;
        if let Some(name) = old {
            assert_eq!(name, log.name(&log.segments[at]), "segments do not change under a rewrite");
            self.reader.forget(name);
            self.checkpoints.mark_obsolete(self.now, name, log.segments[at].end);
            log.segments[at] = new;
        } else {
            log.is_last_segment_active &= at < log.segments.len();
            log.segments.insert(at, new);
            self.counts.segments += 1;
        }
        // Such a segment lies wholly in a hole, so the rest of its offsets is fetched next.
        while let Some(overlapped) = log.segments.get(at + 1).copied().filter(|next| next.base < new.end) {
            let name = log.name(&overlapped);
            self.reader.forget(name);
            self.checkpoints.mark_obsolete(self.now, name, overlapped.end);
            log.segments.remove(at + 1);
            self.counts.segments -= 1;
        }
        log.recount();
        self.counts.segment_bytes = self.counts.segment_bytes + log.segment_bytes - before;
        // The supplier may have compacted less.
        log.dirty_from(new.base);
        // The batches in memory may have the hole between them.
        log.evict_compacted(new.end);
        self.change_damage(slot, |damage| damage.remove(new.base..new.end));
        self.schedule_expiry(slot);
    }
}
