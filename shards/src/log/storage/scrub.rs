//! The scrubber: reads segments to find damage before a reader does. It has one disk operation under way at most.
//!
//! A *round* reads every segment once. It is divided into slices of time, and a hash of its name and the journal's id
//! puts each segment into one slice. The wall clock says which slice is due. So a round goes on after a restart without
//! any stored position, and the replicas of a segment are checked at different times.
//!
//! Some checks do not wait for their slice: of all folders after a start, of a segment that failed a read, and of
//! everything when an operator asks.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::agenda::Agenda;
use super::backlog::Backlog;
use super::core::StorageCore;
use super::damage::Damages;
use super::disk_queue::StorageOp;
use super::log::PartitionLog;
use super::{ReadFault, ReplicationStateSource};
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
    every: Option<Duration>,
    urgent: BTreeSet<(Slot, ScrubTarget)>,
    /// What is left of the last slice, and the bytes per second at which it is read.
    routine: (VecDeque<(Slot, ScrubTarget)>, u64),
    /// The next slice, counted from the Unix epoch.
    slice: Option<u64>,
    job: Option<ScrubJob>,
    is_waiting: bool,
    /// Whether the last turn had checks to make, and so has not looked which slice is next.
    has_worked: bool,
    paused_until: Instant,
    bytes: u64,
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
    pub fn set_round(&mut self, every: Option<Duration>) {
        self.every = every;
    }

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

    /// Checks all segments without delay, and writes a checkpoint, so that no unchecked file is needed any more.
    pub fn verify(&mut self, core: &mut StorageCore, agenda: &mut Agenda) {
        for slot in core.logs.slots().collect::<Vec<_>>() {
            self.check_folder(core, slot);
            let segments = &core.logs.get(slot).expect("it is live").segments;
            self.urgent.extend(segments.iter().map(|segment| (slot, ScrubTarget::Segment(segment.base))));
        }
        renew_journal(core, agenda);
    }

    /// Returns how many checks are to be made without delay, and how many bytes all checks have read.
    pub fn progress(&self, agenda: &Agenda) -> (u64, u64) {
        let Scrubber { urgent, job, bytes, .. } = self;
        let is_running = job.as_ref().is_some_and(|job| job.is_urgent);
        (urgent.len() as u64 + u64::from(is_running) + u64::from(agenda.checkpoint.is_wanted()), *bytes)
    }

    pub fn check_folder(&mut self, core: &StorageCore, slot: Slot) {
        if core.is_repair_enabled && core.logs.live(slot).is_some_and(|log| !log.segments.is_empty()) {
            self.urgent.insert((slot, ScrubTarget::Folder));
        }
    }

    /// Has a segment checked that could not be read or synced.
    pub fn check_segment(&mut self, core: &StorageCore, slot: Slot, base: Offset) {
        let is_running = |job: &ScrubJob| match &job.what {
            ScrubStage::Segment(walk) => job.is_urgent && job.slot == slot && walk.name.base == base,
            ScrubStage::Folder(_) | ScrubStage::Index(_) => false,
        };
        if core.is_repair_enabled && !self.job.as_ref().is_some_and(is_running) {
            self.urgent.insert((slot, ScrubTarget::Segment(base)));
        }
    }

    /// Has the segment checked in which a read has met a batch of another history at `offset`. Returns the read's fault.
    pub fn on_foreign_batch(&mut self, core: &mut StorageCore, slot: Slot, offset: Offset) -> ReadFault {
        let holder =
            |log: &PartitionLog| Some(log.name(log.segments.iter().find(|segment| segment.end > offset)?));
        let Some(file) = core.logs.live(slot).and_then(holder) else { return ReadFault::Gone };
        marks::reach(RareBranch::ForeignBatchRead);
        core.reader.forget(file);
        self.check_segment(core, slot, file.base);
        ReadFault::Foreign { file, offset }
    }

    /// Notes that a segment's file is missing or too short.
    pub fn on_file_missing_or_short(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        slot: Slot,
        segment: &SegmentMeta,
    ) {
        marks::reach(RareBranch::SegmentFileLacking);
        damages.on_damaged(core, agenda, slot, segment, segment.base..segment.base);
        self.check_segment(core, slot, segment.base);
    }

    /// Returns the length of a slice in ms, and the number of slices in a round.
    fn slices(&self) -> Option<(u64, u64)> {
        let every_ms = u64::try_from(self.every?.as_millis()).unwrap_or(u64::MAX).max(SLICE_MS_MIN);
        let count = (every_ms / SLICE_MS_MIN).min(SLICES_MAX);
        Some((every_ms / count, count))
    }

    pub fn due(&self, core: &StorageCore) -> Option<Instant> {
        let Scrubber { urgent, routine, slice, job, is_waiting, paused_until, .. } = self;
        if *is_waiting || !core.is_serving() {
            return None;
        }
        if job.is_some() || !urgent.is_empty() || !routine.0.is_empty() {
            return Some(*paused_until);
        }
        let at_ms = (*slice)?.saturating_mul(self.slices()?.0);
        Some(core.deadline_from_wall_ms(i64::try_from(at_ms).unwrap_or(i64::MAX)).max(*paused_until))
    }

    /// Returns when the scrubber needs a turn if its deadline does not come first. After a pause or a check it looks which
    /// slice is next, and no timer is set for that.
    pub fn next_look(&self, now: Instant, latest: Instant) -> Instant {
        if self.paused_until > now || (self.has_worked && !self.is_waiting) {
            self.paused_until.min(latest)
        } else {
            latest
        }
    }

    /// Queues the checks of the next slice, if it is due.
    fn begin_slice(&mut self, core: &mut StorageCore, agenda: &mut Agenda) {
        let Some((slice_ms, count)) = self.slices() else { return };
        let current = u64::try_from(core.wall_ms()).unwrap_or(0) / slice_ms;
        // The clock may have been set, and a round may have fallen behind.
        let slice = self.slice.unwrap_or(current).clamp(current.saturating_sub(count), current + 1);
        self.slice = Some(slice + u64::from(slice <= current));
        if slice > current {
            return;
        }
        let seed = core.journal.as_ref().map_or(0, |journal| journal.journal_id());
        if slice % count == seed % count {
            renew_journal(core, agenda);
        }
        let (mut checks, mut bytes) = (VecDeque::new(), 0);
        for (slot, log) in core.logs.slots().filter_map(|slot| Some((slot, core.logs.get(slot)?))) {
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
        self.routine = (checks, (bytes.saturating_mul(2000) / slice_ms).max(RATE_MIN));
    }

    pub fn step(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        backlog: &Backlog,
        damages: &mut Damages,
        replicas: &dyn ReplicationStateSource,
    ) {
        if self.is_waiting || !core.is_repair_enabled || core.is_stopping() {
            return;
        }
        if !self.urgent.is_empty()
            && let Some(job) = self.job.take_if(|job| !job.is_urgent)
        {
            if let ScrubStage::Segment(walk) = job.what {
                self.routine.0.push_front((job.slot, ScrubTarget::Segment(walk.name.base)));
            }
            self.paused_until = core.now;
        }
        if self.paused_until > core.now {
            return;
        }
        if self.job.is_none() && self.urgent.is_empty() && self.routine.0.is_empty() {
            self.begin_slice(core, agenda);
        }
        self.has_worked = self.job.is_some() || !self.urgent.is_empty() || !self.routine.0.is_empty();
        while self.job.is_none() {
            let (next, is_urgent) = match self.urgent.pop_first() {
                None => (self.routine.0.pop_front(), false),
                urgent => (urgent, true),
            };
            let Some((slot, check)) = next else { return };
            self.begin_check(core, slot, check, is_urgent);
        }
        self.continue_check(core, agenda, backlog, damages, replicas);
    }

    fn begin_check(&mut self, core: &mut StorageCore, slot: Slot, check: ScrubTarget, is_urgent: bool) {
        let Some(log) = core.logs.live(slot).filter(|_| !core.logs.is_frozen(slot)) else { return };
        let changes = log.changes;
        let what = match check {
            ScrubTarget::Folder => ScrubStage::Folder(log.segments.to_vec()),
            ScrubTarget::Segment(base) => {
                let Ok(at) = log.segments.binary_search_by_key(&base, |segment| segment.base) else { return };
                let (name, segment) = (log.name(&log.segments[at]), log.segments[at]);
                let walk = SegmentWalk::new(name, segment, log.config.compact);
                core.io.forget_view(name);
                ScrubStage::Segment(Box::new(walk))
            }
        };
        self.job = Some(ScrubJob { slot, is_urgent, changes, what });
    }

    /// Whether the files of the log are as they were when `job` began, or else grown. If not, the check begins again.
    fn is_check_current(&mut self, core: &StorageCore, job: &ScrubJob) -> bool {
        let Some(log) = core.logs.live(job.slot) else { return false };
        let (check, is_there) = match &job.what {
            ScrubStage::Folder(_) => (ScrubTarget::Folder, true),
            ScrubStage::Segment(walk) => {
                (ScrubTarget::Segment(walk.name.base), core.logs.has_segment(job.slot, walk.name))
            }
            ScrubStage::Index(name) => {
                (ScrubTarget::Segment(name.base), core.logs.has_segment(job.slot, *name))
            }
        };
        if is_there && log.changes == job.changes && log.notes.is_empty() {
            return true;
        }
        if job.is_urgent {
            self.urgent.insert((job.slot, check));
        } else {
            self.routine.0.push_back((job.slot, check));
        }
        self.paused_until = core.now + PAUSE;
        false
    }

    fn continue_check(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        backlog: &Backlog,
        damages: &mut Damages,
        replicas: &dyn ReplicationStateSource,
    ) {
        let Some(mut job) = self.job.take() else { return };
        let Some(partition) = core.logs.partition(job.slot) else { return };
        if !job.is_urgent && !backlog.has_slack(core) {
            (self.job, self.paused_until) = (Some(job), core.now + PAUSE);
            return;
        }
        let history = StoredEpochs(replicas.epochs(job.slot));
        loop {
            let ScrubStage::Segment(walk) = &mut job.what else {
                break core.issue(StorageOp::Scrub, |op| DiskOp::ListFolder { op, partition });
            };
            let (segment, file) = (walk.segment, FileName::Segment(walk.name));
            match walk.step(&history) {
                SegmentWalkStep::Batch(..) => {}
                SegmentWalkStep::End => {
                    let name = walk.name;
                    // The index of the active segment is still being written.
                    if core
                        .logs
                        .live(job.slot)
                        .is_some_and(|log| log.segments.active().is_some() && log.moved.end <= segment.end)
                        || !self.is_check_current(core, &job)
                    {
                        return;
                    }
                    job.what = ScrubStage::Index(name);
                    let len = u32::try_from(index_bytes_max(segment.bytes)).unwrap_or(u32::MAX);
                    break core.issue(StorageOp::Scrub, |op| DiskOp::Read {
                        op,
                        file: FileName::Index(name),
                        position: 0,
                        len,
                    });
                }
                SegmentWalkStep::Gap(_) if !self.is_check_current(core, &job) => return,
                SegmentWalkStep::Gap(gap) => damages.on_damaged(core, agenda, job.slot, &segment, gap),
                SegmentWalkStep::Read { position, len } => {
                    let rate = if job.is_urgent { core.repair_rate() } else { self.routine.1 };
                    self.paused_until = core.now + time_for(len.into(), rate.min(core.repair_rate()));
                    self.bytes += u64::from(len);
                    break core.issue(StorageOp::Scrub, |op| DiskOp::Read { op, file, position, len });
                }
            }
        }
        (self.job, self.is_waiting) = (Some(job), true);
    }

    pub fn handle(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        event: DiskEvent,
    ) {
        assert!(self.is_waiting, "the scrubber has one operation under way");
        self.is_waiting = false;
        let mut job = self.job.take().expect("an operation belongs to a check");
        let result = match (event, &mut job.what) {
            (DiskEvent::Read { result, .. }, ScrubStage::Segment(walk)) => {
                walk.on_read(result).map(|()| self.job = Some(job))
            }
            (DiskEvent::Read { result, .. }, &mut ScrubStage::Index(name)) => {
                return self.on_index_checked(core, job, name, result);
            }
            (DiskEvent::Done { result, .. }, ScrubStage::Index(_)) => result,
            (DiskEvent::FolderListed { result, .. }, ScrubStage::Folder(_)) => {
                result.map(|files| self.on_folder_checked(core, agenda, damages, &job, files))
            }
            (event, _) => unreachable!("{event:?} answers nothing of a check"),
        };
        if let Err(error) = result {
            tracing::warn!(shard = %core.config.journal.shard, %error, "the scrubber skips a file that it cannot open");
        }
    }

    /// Removes an index that is damaged, or that a crash has left unfinished. That is no loss: reads rebuild one in memory.
    fn on_index_checked(
        &mut self,
        core: &mut StorageCore,
        job: ScrubJob,
        name: SegmentName,
        read: Result<Bytes, DiskError>,
    ) {
        let fault = match read {
            Ok(bytes) => Index::load(&name, &bytes, u64::MAX)
                .bad
                .map(|bad| if bad.is_unfinished() { "an unfinished" } else { "a damaged" }),
            Err(error) => error.is_corruption().then_some("a damaged"),
        };
        let is_idle = core.logs.live(job.slot).is_some_and(|log| log.work.task.is_none());
        if let Some(fault) = fault
            && is_idle
            && core.logs.has_segment(job.slot, name)
            && self.is_check_current(core, &job)
        {
            tracing::warn!(partition = %name.partition, index = %name, "removing {fault} index; no record is affected");
            core.issue(StorageOp::Scrub, |op| DiskOp::Remove { op, file: FileName::Index(name) });
            (self.job, self.is_waiting) = (Some(job), true);
        }
    }

    fn on_folder_checked(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        job: &ScrubJob,
        mut files: Vec<(FileName, u64)>,
    ) {
        let (ScrubStage::Folder(segments), Some(partition)) = (&job.what, core.logs.partition(job.slot))
        else {
            return;
        };
        files.sort_unstable();
        for segment in segments {
            let name = SegmentName { partition, base: segment.base, generation: segment.generation };
            let at = files.binary_search_by_key(&FileName::Segment(name), |&(file, _)| file);
            if !at.is_ok_and(|at| files[at].1 >= segment.bytes) && core.logs.has_segment(job.slot, name) {
                if !self.is_check_current(core, job) {
                    return;
                }
                self.on_file_missing_or_short(core, agenda, damages, job.slot, segment);
            }
        }
    }
}

pub(super) fn time_for(bytes: u64, bytes_per_second: u64) -> Duration {
    Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / bytes_per_second)
}

/// Replaces the checkpoint and the journal's files instead of checking them. Nothing reads them while the shard runs.
fn renew_journal(core: &mut StorageCore, agenda: &mut Agenda) {
    let (now, is_running) = (core.now, core.is_running());
    if let Some(marker) =
        core.journal.as_mut().filter(|_| is_running).and_then(|journal| journal.roll_file(now))
    {
        agenda.checkpoint.defer_to(marker.0);
    }
    agenda.checkpoint.want();
}
