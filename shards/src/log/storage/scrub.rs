//! The scrubber: reads segments to find damage before a reader does. It has one disk operation under way at most.
//!
//! A *round* reads every segment once. It is divided into slices of time, and a hash of its name and the journal's id
//! puts each segment into one slice. The wall clock says which slice is due. So a round goes on after a restart without
//! any stored position, and the replicas of a segment are checked at different times.
//!
//! Some checks do not wait for their slice: of all folders after a start, of a segment that failed a read, and of
//! everything when an operator asks.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::log::PartitionLog;
use super::{ReadFault, ReplicationStateSource, Storage, StorageOp, StorageShutdown};
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, SegmentName};
use crate::log::reader::index_bytes_max;
use crate::log::repair::{SegmentWalk, SegmentWalkStep};
use crate::log::segment::SegmentMeta;
use crate::log::segment::index::Index;
use crate::log::stored_epochs::StoredEpochs;
use crate::marks::{self, RareBranch};
use crate::time::Instant;

const SLICES_MAX: u64 = 1024;
const SLICE_MS_MIN: u64 = 1000;
/// The lowest rate of a round, in bytes per second.
const RATE_MIN: u64 = 1024 * 1024;
/// How long a round pauses when the disk has no slack.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Scrubber {
    /// The length of a round, or `None` for no rounds.
    pub every: Option<Duration>,
    urgent: BTreeSet<(Slot, ScrubTarget)>,
    /// What is left of the last slice, and the bytes per second at which it is read.
    routine: (VecDeque<(Slot, ScrubTarget)>, u64),
    /// The next slice, counted from the Unix epoch.
    slice: Option<u64>,
    job: Option<ScrubJob>,
    is_waiting: bool,
    paused_until: Instant,
    pub bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ScrubTarget {
    /// Whether all segments are in the folder. A file that is open can still be read after it was removed.
    Folder,
    /// The segment with this base offset.
    Segment(Offset),
}

#[derive(Debug)]
struct ScrubJob {
    slot: Slot,
    is_urgent: bool,
    /// The value of `PartitionLog::changes` at the start. If it changes, the files may differ on purpose.
    changes: u32,
    what: ScrubStage,
}

#[derive(Debug)]
enum ScrubStage {
    Folder(Vec<SegmentMeta>),
    Segment(Box<SegmentWalk>),
    Index(SegmentName),
}

impl Scrubber {
    /// Whether a check of the log that must not be lost waits or runs.
    pub fn is_urgent_for(&self, slot: Slot) -> bool {
        self.urgent.range((slot, ScrubTarget::Folder)..).next().is_some_and(|(of, _)| *of == slot)
            || self.job.as_ref().is_some_and(|job| job.slot == slot && job.is_urgent)
    }

    /// Gives up the round's check of a log that leaves the shard. Returns `false` while that waits for the disk.
    pub fn leave(&mut self, slot: Slot) -> bool {
        self.job.take_if(|job| job.slot == slot && !job.is_urgent && !self.is_waiting);
        self.job.as_ref().is_none_or(|job| job.slot != slot)
    }
}

impl Storage {
    /// Checks all segments without delay, and writes a checkpoint, so that no unchecked file is needed any more.
    pub fn verify(&mut self) {
        for slot in self.slots().collect::<Vec<_>>() {
            self.check_folder(slot);
            let segments = &self.logs[slot.0 as usize].as_ref().expect("it is live").segments;
            self.scrubber
                .urgent
                .extend(segments.iter().map(|segment| (slot, ScrubTarget::Segment(segment.base))));
        }
        self.renew_journal();
    }

    /// Replaces the checkpoint and the journal's files instead of checking them. Nothing reads them while the shard runs.
    fn renew_journal(&mut self) {
        let (now, is_running) = (self.now, self.is_running());
        if let Some(marker) =
            self.journal.as_mut().filter(|_| is_running).and_then(|journal| journal.roll_file(now))
        {
            self.checkpoints.wanted_after_chunk = marker.0;
        }
        self.checkpoints.want();
    }

    /// Returns how many checks are to be made without delay, and how many bytes all checks have read.
    pub(crate) fn scrub_progress(&self) -> (u64, u64) {
        let Scrubber { urgent, job, bytes, .. } = &self.scrubber;
        let is_running = job.as_ref().is_some_and(|job| job.is_urgent);
        (urgent.len() as u64 + u64::from(is_running) + u64::from(self.checkpoints.is_wanted()), *bytes)
    }

    pub(super) fn check_folder(&mut self, slot: Slot) {
        if self.is_repair_enabled && self.live(slot).is_some_and(|log| !log.segments.is_empty()) {
            self.scrubber.urgent.insert((slot, ScrubTarget::Folder));
        }
    }

    /// Has a segment checked that could not be read or synced.
    pub(super) fn check_segment(&mut self, slot: Slot, base: Offset) {
        let is_running = |job: &ScrubJob| match &job.what {
            ScrubStage::Segment(walk) => job.is_urgent && job.slot == slot && walk.name.base == base,
            ScrubStage::Folder(_) | ScrubStage::Index(_) => false,
        };
        if self.is_repair_enabled && !self.scrubber.job.as_ref().is_some_and(is_running) {
            self.scrubber.urgent.insert((slot, ScrubTarget::Segment(base)));
        }
    }

    /// Has the segment checked in which a read has met a batch of another history at `offset`. Returns the read's fault.
    pub(crate) fn on_foreign_batch(&mut self, slot: Slot, offset: Offset) -> ReadFault {
        let holder =
            |log: &PartitionLog| Some(log.name(log.segments.iter().find(|segment| segment.end > offset)?));
        let Some(file) = self.live(slot).and_then(holder) else { return ReadFault::Gone };
        marks::reach(RareBranch::ForeignBatchRead);
        self.reader.forget(file);
        self.check_segment(slot, file.base);
        ReadFault::Foreign { file, offset }
    }

    /// Notes that a segment's file is missing or too short.
    pub(super) fn on_file_missing_or_short(&mut self, slot: Slot, segment: &SegmentMeta) {
        marks::reach(RareBranch::SegmentFileLacking);
        self.on_damaged(slot, segment, segment.base..segment.base);
        self.check_segment(slot, segment.base);
    }

    /// Notes that a segment must be written anew, and that it lacks the offsets `gap`.
    pub(super) fn on_damaged(&mut self, slot: Slot, segment: &SegmentMeta, gap: Range<Offset>) {
        let first = self.log(slot).map_or(segment.base, |log| log.start.max(segment.base));
        if first < segment.end {
            self.close_if_last(slot, segment.base);
            self.add_hole(slot, if gap.start.max(first) < gap.end { gap } else { first..first });
        }
    }

    /// Returns the length of a slice in ms, and the number of slices in a round.
    fn slices(&self) -> Option<(u64, u64)> {
        let every_ms = u64::try_from(self.scrubber.every?.as_millis()).unwrap_or(u64::MAX).max(SLICE_MS_MIN);
        let count = (every_ms / SLICE_MS_MIN).min(SLICES_MAX);
        Some((every_ms / count, count))
    }

    pub(super) fn scrub_due(&self) -> Option<Instant> {
        let Scrubber { urgent, routine, slice, job, is_waiting, paused_until, .. } = &self.scrubber;
        if *is_waiting || !self.is_running() || self.stop != StorageShutdown::No {
            return None;
        }
        if job.is_some() || !urgent.is_empty() || !routine.0.is_empty() {
            return Some(*paused_until);
        }
        let at_ms = (*slice)?.saturating_mul(self.slices()?.0);
        Some(self.deadline_from_wall_ms(i64::try_from(at_ms).unwrap_or(i64::MAX)).max(*paused_until))
    }

    /// Queues the checks of the next slice, if it is due.
    fn begin_slice(&mut self) {
        let Some((slice_ms, count)) = self.slices() else { return };
        let current = u64::try_from(self.wall_ms()).unwrap_or(0) / slice_ms;
        // The clock may have been set, and a round may have fallen behind.
        let slice = self.scrubber.slice.unwrap_or(current).clamp(current.saturating_sub(count), current + 1);
        self.scrubber.slice = Some(slice + u64::from(slice <= current));
        if slice > current {
            return;
        }
        let seed = self.journal.as_ref().map_or(0, |journal| journal.journal_id());
        if slice % count == seed % count {
            self.renew_journal();
        }
        let (mut checks, mut bytes) = (VecDeque::new(), 0);
        for (slot, log) in self.slots().filter_map(|slot| Some((slot, self.log(slot)?))) {
            let id = seed ^ (log.partition.topic.0 as u64) ^ (u64::from(log.partition.index.0) << 40);
            let is_due =
                |base: u64| ((id ^ base).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % count == slice % count;
            checks.extend(
                (is_due(u64::MAX) && !log.segments.is_empty()).then_some((slot, ScrubTarget::Folder)),
            );
            for segment in log.segments.iter().filter(|segment| is_due(segment.base.0)) {
                checks.push_back((slot, ScrubTarget::Segment(segment.base)));
                bytes += segment.bytes;
            }
        }
        // At twice the rate that fills the slice, pauses do not put the round behind.
        self.scrubber.routine = (checks, (bytes.saturating_mul(2000) / slice_ms).max(RATE_MIN));
    }

    pub(super) fn step_scrub(&mut self, replicas: &dyn ReplicationStateSource) {
        let scrubber = &mut self.scrubber;
        if scrubber.is_waiting || !self.is_repair_enabled || self.stop != StorageShutdown::No {
            return;
        }
        if !scrubber.urgent.is_empty()
            && let Some(job) = scrubber.job.take_if(|job| !job.is_urgent)
        {
            if let ScrubStage::Segment(walk) = job.what {
                scrubber.routine.0.push_front((job.slot, ScrubTarget::Segment(walk.name.base)));
            }
            scrubber.paused_until = self.now;
        }
        if scrubber.paused_until > self.now {
            return;
        }
        if scrubber.job.is_none() && scrubber.urgent.is_empty() && scrubber.routine.0.is_empty() {
            self.begin_slice();
        }
        while self.scrubber.job.is_none() {
            let (next, is_urgent) = match self.scrubber.urgent.pop_first() {
                None => (self.scrubber.routine.0.pop_front(), false),
                urgent => (urgent, true),
            };
            let Some((slot, check)) = next else { return };
            self.begin_check(slot, check, is_urgent);
        }
        self.continue_check(replicas);
    }

    fn begin_check(&mut self, slot: Slot, check: ScrubTarget, is_urgent: bool) {
        let Some(log) = self.live(slot).filter(|_| !self.handoffs.is_frozen(slot)) else { return };
        let changes = log.changes;
        let what = match check {
            ScrubTarget::Folder => ScrubStage::Folder(log.segments.clone()),
            ScrubTarget::Segment(base) => {
                let Ok(at) = log.segments.binary_search_by_key(&base, |segment| segment.base) else { return };
                let (name, segment) = (log.name(&log.segments[at]), log.segments[at]);
                let walk = SegmentWalk::new(name, segment, log.config.compact);
                self.adopted_reads.forget(name);
                ScrubStage::Segment(Box::new(walk))
            }
        };
        self.scrubber.job = Some(ScrubJob { slot, is_urgent, changes, what });
    }

    /// Whether the files of the log are as they were when `job` began, or else grown. If not, the check begins again.
    fn is_check_current(&mut self, job: &ScrubJob) -> bool {
        let Some(log) = self.live(job.slot) else { return false };
        let (check, is_there) = match &job.what {
            ScrubStage::Folder(_) => (ScrubTarget::Folder, true),
            ScrubStage::Segment(walk) => {
                (ScrubTarget::Segment(walk.name.base), self.has_segment(job.slot, walk.name))
            }
            ScrubStage::Index(name) => (ScrubTarget::Segment(name.base), self.has_segment(job.slot, *name)),
        };
        if is_there && log.changes == job.changes && log.notes.is_empty() {
            return true;
        }
        if job.is_urgent {
            self.scrubber.urgent.insert((job.slot, check));
        } else {
            self.scrubber.routine.0.push_back((job.slot, check));
        }
        self.scrubber.paused_until = self.now + PAUSE;
        false
    }

    fn has_segment(&self, slot: Slot, name: SegmentName) -> bool {
        self.live(slot).is_some_and(|log| {
            let at = log.segments.binary_search_by_key(&name.base, |segment| segment.base);
            at.is_ok_and(|at| log.segments[at].generation == name.generation)
        })
    }

    fn continue_check(&mut self, replicas: &dyn ReplicationStateSource) {
        let Some(mut job) = self.scrubber.job.take() else { return };
        let Some(partition) = self.partition(job.slot) else { return };
        if !job.is_urgent && !self.has_slack() {
            (self.scrubber.job, self.scrubber.paused_until) = (Some(job), self.now + PAUSE);
            return;
        }
        let history = StoredEpochs(replicas.epochs(job.slot));
        loop {
            let ScrubStage::Segment(walk) = &mut job.what else {
                break self.issue(StorageOp::Scrub, |op| DiskOp::ListFolder { op, partition });
            };
            let (segment, file) = (walk.segment, FileName::Segment(walk.name));
            match walk.step(&history) {
                SegmentWalkStep::Batch(..) => {}
                SegmentWalkStep::End => {
                    let name = walk.name;
                    // The index of the active segment is still being written.
                    if self
                        .live(job.slot)
                        .is_some_and(|log| log.is_last_segment_active && log.moved.end <= segment.end)
                        || !self.is_check_current(&job)
                    {
                        return;
                    }
                    job.what = ScrubStage::Index(name);
                    let len = u32::try_from(index_bytes_max(segment.bytes)).unwrap_or(u32::MAX);
                    break self.issue(StorageOp::Scrub, |op| DiskOp::Read {
                        op,
                        file: FileName::Index(name),
                        position: 0,
                        len,
                    });
                }
                SegmentWalkStep::Gap(_) if !self.is_check_current(&job) => return,
                SegmentWalkStep::Gap(gap) => self.on_damaged(job.slot, &segment, gap),
                SegmentWalkStep::Read { position, len } => {
                    let rate = if job.is_urgent { self.repair_rate() } else { self.scrubber.routine.1 };
                    self.scrubber.paused_until =
                        self.now + time_for(len.into(), rate.min(self.repair_rate()));
                    self.scrubber.bytes += u64::from(len);
                    break self.issue(StorageOp::Scrub, |op| DiskOp::Read { op, file, position, len });
                }
            }
        }
        (self.scrubber.job, self.scrubber.is_waiting) = (Some(job), true);
    }

    pub(super) fn on_scrub_event(&mut self, event: DiskEvent) {
        self.scrubber.is_waiting = false;
        let mut job = self.scrubber.job.take().expect("an operation belongs to a check");
        let result = match (event, &mut job.what) {
            (DiskEvent::Read { result, .. }, ScrubStage::Segment(walk)) => {
                walk.on_read(result).map(|()| self.scrubber.job = Some(job))
            }
            (DiskEvent::Read { result, .. }, &mut ScrubStage::Index(name)) => {
                return self.on_index_checked(job, name, result);
            }
            (DiskEvent::Done { result, .. }, ScrubStage::Index(_)) => result,
            (DiskEvent::FolderListed { result, .. }, ScrubStage::Folder(_)) => {
                result.map(|files| self.on_folder_checked(&job, files))
            }
            (event, _) => unreachable!("{event:?} answers nothing of a check"),
        };
        if let Err(error) = result {
            tracing::warn!(shard = %self.config.journal.shard, %error, "the scrubber skips a file that it cannot open");
        }
    }

    /// Removes an index that is damaged. That is no loss, and a power cut may cause it: reads rebuild one in memory.
    fn on_index_checked(&mut self, job: ScrubJob, name: SegmentName, read: Result<Bytes, DiskError>) {
        let is_damaged = match read {
            Ok(bytes) => Index::load(&name, &bytes, u64::MAX).bad.is_some(),
            Err(error) => error.is_corruption(),
        };
        let is_idle = self.live(job.slot).is_some_and(|log| log.work.is_none());
        if is_damaged && is_idle && self.has_segment(job.slot, name) && self.is_check_current(&job) {
            tracing::warn!(partition = %name.partition, index = %name, "removing a damaged index; no record is affected");
            self.issue(StorageOp::Scrub, |op| DiskOp::Remove { op, file: FileName::Index(name) });
            (self.scrubber.job, self.scrubber.is_waiting) = (Some(job), true);
        }
    }

    fn on_folder_checked(&mut self, job: &ScrubJob, mut files: Vec<(FileName, u64)>) {
        let (ScrubStage::Folder(segments), Some(partition)) = (&job.what, self.partition(job.slot)) else {
            return;
        };
        files.sort_unstable();
        for segment in segments {
            let name = SegmentName { partition, base: segment.base, generation: segment.generation };
            let at = files.binary_search_by_key(&FileName::Segment(name), |&(file, _)| file);
            if !at.is_ok_and(|at| files[at].1 >= segment.bytes) && self.has_segment(job.slot, name) {
                if !self.is_check_current(job) {
                    return;
                }
                self.on_file_missing_or_short(job.slot, segment);
            }
        }
    }

    /// Returns the bytes per second of checks that do not wait, and of rewrites.
    pub(super) fn repair_rate(&self) -> u64 {
        self.config.compaction_bytes_per_second.saturating_mul(4).max(64 * RATE_MIN)
    }
}

pub(super) fn time_for(bytes: u64, bytes_per_second: u64) -> Duration {
    Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / bytes_per_second)
}
