//! Reads batches: immediately from memory, or asynchronously from segments.
//!
//! Segments serve only the offsets before the batches in memory, and never offsets past the log end. A truncation
//! lowers this bound at once, so reads never return truncated batches that are still in a file.

use super::core::StorageCore;
use super::damage::Damages;
use super::log::PartitionLog;
use super::scrub::Scrubber;
use super::sleeper::Sleeper;
use super::task::{FileChangeEffect, FileChanges, LogTask};
use super::{FoundBatch, ReadFault, ReadLookup, ReadRequest, StorageEvent};
use crate::ids::{Map, Offset};
use crate::log::Slot;
use crate::log::disk::{DiskError, DiskPurpose};
use crate::log::reader::{FinishedRead, ReadOutput, SegmentRead, TimestampRead};
use crate::log::segment::SegmentMeta;

/// Maximum number of retries of a read whose file was removed or changed while the read was in flight.
const TRIES_MAX: u8 = 32;

/// Reads and timestamp searches that are waiting for the disk, keyed by the caller's ticket.
#[derive(Debug, Default)]
pub(super) struct LogReads {
    pending: Map<u64, PendingLogRead>,
}

#[derive(Clone, Copy, Debug)]
struct PendingLogRead {
    slot: Slot,
    what: LogReadKind,
    tries: u8,
    /// The read's first offset, if only a batch of another history can stop it there.
    must_pass: Option<MustPass>,
}

#[derive(Clone, Copy, Debug)]
struct MustPass {
    from: Offset,
    /// One filler may stand for several batches, so the high watermark or the last stable offset may lie within it.
    spares_filler: bool,
}

/// What the caller knows of the offset at which its read or search ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadBound {
    Anywhere,
    BetweenBatches,
}

#[derive(Clone, Copy, Debug)]
enum LogReadKind {
    /// A read of batches, with the end offset of the part that comes from segments rather than from memory.
    Read((ReadRequest, DiskPurpose, ReadBound), Offset),
    Find(LogTimestampSearch),
}

/// A search for the first batch with a record at `timestamp_ms` or later.
#[derive(Clone, Copy, Debug)]
struct LogTimestampSearch {
    timestamp_ms: i64,
    /// The offset at which the search continues. The batches before this offset have been searched without finding the
    /// timestamp.
    from: Offset,
    below: Offset,
    bound: ReadBound,
    /// End offset of the timestamp search that is running on disk. If that search finds nothing, the next step starts
    /// here.
    searched: Offset,
}

/// Returns the segments that reads may use.
///
/// If a truncation or a new log start is being applied to the files, the result already reflects that change. Reads
/// thus never see batches that are being removed.
fn readable(log: &PartitionLog) -> &[SegmentMeta] {
    match log.task() {
        Some(LogTask::FileChanges(FileChanges {
            then: FileChangeEffect::NoteApplied { segments, .. },
            ..
        })) => segments,
        _ => &log.segments,
    }
}

/// Returns `from` if the batch there is known to end by `below`, as it does by the end of its segment, where memory
/// begins, and where `bound` says so. A stored batch that reaches further is from before a truncation (rule R62).
fn must_pass(
    core: &StorageCore,
    log: &PartitionLog,
    from: Offset,
    below: Offset,
    bound: ReadBound,
) -> Option<MustPass> {
    let segments = readable(log);
    let segment = segments.get(segments.partition_point(|segment| segment.end <= from))?;
    // In recovery, a file may be ahead of the replay. A log can be emptied within a batch, at its new start.
    let is_settled = core.is_running() && from >= log.start;
    let is_stored_end = below >= segment.end.min(log.tail_base());
    let ends_by_then = is_stored_end || bound == ReadBound::BetweenBatches;
    (is_settled && ends_by_then).then_some(MustPass { from, spares_filler: !is_stored_end })
}

impl LogReads {
    pub fn begin_read(
        &mut self,
        core: &mut StorageCore,
        damages: &Damages,
        slot: Slot,
        (wanted, purpose, bound): (ReadRequest, DiskPurpose, ReadBound),
        ticket: u64,
        tries: u8,
    ) -> ReadLookup {
        let Some(log) = core.logs.live(slot) else { return ReadLookup::Nothing };
        let below = wanted.below.min(log.end);
        if wanted.from >= below {
            return ReadLookup::Nothing;
        }
        let below = match damages.of(slot).and_then(|damage| damage.hole_from(wanted.from)) {
            Some(hole) if hole.start <= wanted.from => {
                let result = Err(ReadFault::Hole { from: hole.start, to: hole.end });
                core.events.push_back(StorageEvent::Read { ticket, result });
                return ReadLookup::Later;
            }
            hole => hole.map_or(below, |hole| hole.start.min(below)),
        };
        let tail_base = log.tail_base();
        if wanted.from >= tail_base || log.segments.is_empty() {
            let mut parts = Vec::new();
            log.tail.find(ReadRequest { below, ..wanted }, &mut parts);
            // The first batch reaches into the hole. A read from a segment goes on there too.
            if parts.is_empty() && wanted.first_whole && below < wanted.below.min(log.end) {
                let rest = (ReadRequest { from: below, ..wanted }, purpose, bound);
                return self.begin_read(core, damages, slot, rest, ticket, tries);
            }
            return if parts.is_empty() { ReadLookup::Nothing } else { ReadLookup::Memory(parts) };
        }
        let read = SegmentRead {
            ticket,
            slot,
            partition: log.partition,
            from: wanted.from,
            below: below.min(tail_base),
            bytes_max: wanted.bytes_max,
            first_whole: wanted.first_whole,
            is_urgent: wanted.is_urgent,
            segments: readable(log),
        };
        // A hole may begin within a batch.
        let known = if below == wanted.below { bound } else { ReadBound::Anywhere };
        let must_pass = must_pass(core, log, wanted.from, read.below, known).filter(|_| wanted.first_whole);
        core.reader.read_for(purpose, log.is_compared && log.config.compact, read);
        let what = LogReadKind::Read((wanted, purpose, bound), below.min(tail_base));
        self.pending.insert(ticket, PendingLogRead { slot, what, tries, must_pass });
        ReadLookup::Later
    }

    /// Finds the first batch with a record at `timestamp_ms` or later. The offset `below` is the exclusive end of the
    /// search; only whole batches count.
    ///
    /// A search that must read segments delivers its result later, as a [`StorageEvent::FoundBatch`] with this
    /// `ticket`.
    pub fn find_timestamp(
        &mut self,
        core: &mut StorageCore,
        slot: Slot,
        timestamp_ms: i64,
        (below, bound): (Offset, ReadBound),
        ticket: u64,
    ) -> FoundBatch {
        self.begin_find(
            core,
            slot,
            LogTimestampSearch { timestamp_ms, from: Offset::ZERO, below, bound, searched: Offset::ZERO },
            ticket,
            0,
        )
    }

    fn begin_find(
        &mut self,
        core: &mut StorageCore,
        slot: Slot,
        find: LogTimestampSearch,
        ticket: u64,
        tries: u8,
    ) -> FoundBatch {
        let Some(log) = core.logs.live(slot) else { return FoundBatch::Nothing };
        let LogTimestampSearch { timestamp_ms, .. } = find;
        let below = find.below.min(log.end);
        let from = find.from.max(log.start);
        let in_segments = below.min(log.tail_base());
        let is_there = log.segments.iter().any(|segment| {
            segment.max_timestamp_ms >= timestamp_ms && segment.base < in_segments && segment.end > from
        });
        if !is_there || from >= in_segments {
            return find_in_memory(core, slot, timestamp_ms, below);
        }
        let must_pass = must_pass(core, log, from, in_segments, find.bound);
        core.reader.find_timestamp(TimestampRead {
            ticket,
            slot,
            partition: log.partition,
            timestamp_ms,
            from,
            below: in_segments,
            segments: readable(log),
        });
        let what = LogReadKind::Find(LogTimestampSearch { searched: in_segments, ..find });
        self.pending.insert(ticket, PendingLogRead { slot, what, tries, must_pass });
        FoundBatch::Later
    }

    pub fn drain(&mut self, core: &mut StorageCore, damages: &Damages, scrubber: &mut Sleeper<Scrubber>) {
        while let Some((FinishedRead { ticket, result }, is_at_filler)) = core.reader.poll_stopped() {
            let pending = self.pending.remove(&ticket).expect("each read ends once");
            let must_pass =
                pending.must_pass.filter(|it| !(is_at_filler && it.spares_filler)).map(|it| it.from);
            let result = match result {
                Ok(ReadOutput { batches, next }) if batches.is_empty() && must_pass == Some(next) => {
                    Err(scrubber.on_foreign_batch(core, pending.slot, next))
                }
                result => result,
            };
            match pending.what {
                LogReadKind::Read(..) => self.on_read_done(core, damages, scrubber, ticket, pending, result),
                LogReadKind::Find(_) => self.on_find_done(core, scrubber, ticket, pending, result),
            }
        }
    }

    fn on_read_done(
        &mut self,
        core: &mut StorageCore,
        damages: &Damages,
        scrubber: &mut Scrubber,
        ticket: u64,
        pending: PendingLogRead,
        result: Result<ReadOutput, ReadFault>,
    ) {
        let PendingLogRead {
            slot, tries, what: LogReadKind::Read((wanted, purpose, bound), searched), ..
        } = pending
        else {
            unreachable!("the caller saw it")
        };
        let result = match result {
            // The read ended in a gap that compaction has left. It continues after the gap, where the
            // batches in memory may begin. Or it stopped at a batch that reaches over the caller's bound, or into a hole.
            Ok(stretch)
                if stretch.batches.is_empty()
                    && (stretch.next > wanted.from || (wanted.first_whole && searched > wanted.from)) =>
            {
                let from = if stretch.next > wanted.from { stretch.next } else { searched };
                match self.begin_read(
                    core,
                    damages,
                    slot,
                    (ReadRequest { from, ..wanted }, purpose, bound),
                    ticket,
                    tries,
                ) {
                    ReadLookup::Later => return,
                    ReadLookup::Memory(parts) => Ok(parts),
                    ReadLookup::Nothing => Ok(Vec::new()),
                }
            }
            Ok(stretch) => Ok(stretch.batches),
            Err(ReadFault::Gone) if tries < TRIES_MAX && core.logs.live(slot).is_some() => {
                match self.begin_read(core, damages, slot, (wanted, purpose, bound), ticket, tries + 1) {
                    ReadLookup::Later => return,
                    ReadLookup::Memory(parts) => Ok(parts),
                    ReadLookup::Nothing => Ok(Vec::new()),
                }
            }
            Err(fault) => Err(on_fault(core, scrubber, slot, wanted.from, fault)),
        };
        core.events.push_back(StorageEvent::Read { ticket, result });
    }

    fn on_find_done(
        &mut self,
        core: &mut StorageCore,
        scrubber: &mut Scrubber,
        ticket: u64,
        pending: PendingLogRead,
        result: Result<ReadOutput, ReadFault>,
    ) {
        let PendingLogRead { slot, tries, what: LogReadKind::Find(find), .. } = pending else {
            unreachable!("the caller saw it")
        };
        let again = match result {
            Ok(ReadOutput { batches, .. }) if !batches.is_empty() => Err(Ok(batches.into_iter().next())),
            // One job scans only a few segments, so it may end before `searched`.
            Ok(ReadOutput { next, .. }) if next > find.from => {
                Ok((LogTimestampSearch { from: next, ..find }, tries))
            }
            // No batch up to `searched` matches. The search continues there,
            // because the next batches may have left memory meanwhile.
            Ok(_) => Ok((LogTimestampSearch { from: find.searched, ..find }, tries)),
            Err(ReadFault::Gone) if tries < TRIES_MAX && core.logs.live(slot).is_some() => {
                Ok((find, tries + 1))
            }
            Err(fault) => Err(Err(on_fault(core, scrubber, slot, find.from, fault))),
        };
        let result = match again {
            Ok((find, tries)) => match self.begin_find(core, slot, find, ticket, tries) {
                FoundBatch::Later => return,
                FoundBatch::Memory(bytes) => Ok(Some(bytes)),
                FoundBatch::Nothing => Ok(None),
            },
            Err(result) => result,
        };
        core.events.push_back(StorageEvent::FoundBatch { ticket, result });
    }
}

fn find_in_memory(core: &StorageCore, slot: Slot, timestamp_ms: i64, below: Offset) -> FoundBatch {
    let Some(log) = core.logs.live(slot) else { return FoundBatch::Nothing };
    let from = log.tail.partition_point(|b| b.max_timestamp_ms < timestamp_ms || b.next <= log.start);
    // `max_timestamp_ms` may come from an earlier batch, which may
    // have left memory. So each batch's own timestamp is checked.
    let found = log.tail.iter_from(from).find(|b| b.timestamp_ms >= timestamp_ms && b.next > log.start);
    match found {
        Some(batch) if batch.next <= below => FoundBatch::Memory(batch.bytes.clone()),
        _ => FoundBatch::Nothing,
    }
}

/// Returns the largest timestamp before the given offset, without reading from the disk.
///
/// The result may be too high. If the offset lies inside a segment, that whole segment's largest timestamp is used.
pub(super) fn largest_timestamp(core: &StorageCore, slot: Slot, below: Offset) -> Option<i64> {
    let log = core.logs.live(slot)?;
    let tail_base = log.tail_base();
    let in_segments = log
        .segments
        .iter()
        .filter(|segment| segment.base < below.min(tail_base) && segment.end > log.start)
        .map(|segment| segment.max_timestamp_ms)
        .max();
    let after = log.tail.partition_point(|batch| batch.next <= below);
    let in_memory = after.checked_sub(1).map(|at| log.tail[at].max_timestamp_ms);
    in_segments.max(in_memory)
}

/// Has the segment checked at which a read from `from` has failed. Returns the fault to report.
fn on_fault(
    core: &StorageCore,
    scrubber: &mut Scrubber,
    slot: Slot,
    from: Offset,
    fault: ReadFault,
) -> ReadFault {
    match fault {
        ReadFault::Damaged { file, .. } | ReadFault::Failed { file, .. } => {
            scrubber.check_segment(core, slot, file.base)
        }
        // The file was gone at every try, so it is not being replaced.
        ReadFault::Gone => {
            let log = core.logs.live(slot);
            let file = log.and_then(|log| Some(log.name(log.segments.iter().find(|s| s.end > from)?)));
            if let Some(file) = file {
                scrubber.check_folder(core, slot);
                return ReadFault::Failed { file, error: DiskError::Missing };
            }
        }
        _ => {}
    }
    fault
}
