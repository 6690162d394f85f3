//! Finds the file position at which a truncation cuts a segment, and cuts there.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Mover, task_mut};
use crate::ids::Offset;
use crate::log::disk::{DiskError, DiskOp, FileName, SegmentName};
use crate::log::segment::format::{SEGMENT_HEADER_BYTES, Seed};
use crate::log::segment::index::Index;
use crate::log::segment::scan::{Frame, FrameCheckLevel, ScanResult, Scanner};
use crate::log::storage::agenda::Agenda;
use crate::log::storage::core::StorageCore;
use crate::log::storage::damage::Damages;
use crate::log::storage::disk_queue::StorageOp;
use crate::log::storage::task::{
    ActiveSegmentEffect, FileChange, FileChangeEffect, LogTask, SEEK_BYTES, TruncationScan,
};
use crate::log::{FatalReason, Note, Slot};
use crate::marks::{self, RareBranch};

/// Where the scan has found that a segment ends after the truncation.
enum CutPoint {
    /// At this position in the file, and at this offset.
    Found(u64, Offset),
    /// The scan does not reach the offset, and a later note takes more away.
    ///
    /// For example, the log was truncated to 100 and then to 50 before a restart. Replaying the truncation to 100 only
    /// closes the segment to appends. It keeps its length, since damage may have stopped the scan before intact batches.
    /// Replaying the truncation to 50 then fixes the file.
    LeftToLaterNote,
    /// The last batch that stays is damaged. The file keeps its length, and is written anew without the batches behind the
    /// new end. Until then, a hole keeps reads from running on into them.
    InDamage,
}

impl Mover {
    pub(super) fn on_seek_window(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        slot: Slot,
        result: Result<Bytes, DiskError>,
    ) {
        let log = core.logs.get(slot).expect("a log with work is kept");
        let Some(LogTask::Seek(seek)) = log.task() else { unreachable!("the caller saw it") };
        let segment = log.segments[seek.at];
        let name = log.name(&segment);
        let file = FileName::Segment(name);
        let is_there = result.is_ok();
        let window = match result {
            Ok(window) => window,
            Err(DiskError::Missing) => Bytes::new(),
            Err(error) if core.is_repair_enabled && error.is_corruption() => Bytes::new(),
            Err(error) => return core.fail(FatalReason::SegmentFailed { file, error }),
        };
        let asked = SEEK_BYTES.max(seek.need) as u64;
        let is_cut_short = (window.len() as u64) < asked.min(segment.bytes - seek.position);
        let mut scanner = Scanner::new(
            Seed::of_segment(&name),
            FrameCheckLevel::Headers,
            &window,
            seek.position,
            segment.bytes,
        );
        let (end, hint, seek_from) = (seek.end, seek.hint, seek.position);
        let (mut reached, mut is_misled, mut has_skipped) = (seek.reached, false, false);
        let mut is_in_damage = seek.is_in_damage;
        // Otherwise a bad frame may be the fault of the index, or of an earlier incarnation.
        let is_damage = core.is_repair_enabled
            && hint.is_none()
            && !core.is_recovering()
            && !core.logs.has_pending_truncation(slot, end);
        let found = loop {
            match scanner.scan() {
                ScanResult::Frame(frame)
                    if reached.is_none() && hint.is_some_and(|hint| hint != frame.base) =>
                {
                    is_misled = true;
                    break ScanResult::Frame(frame);
                }
                ScanResult::Frame(frame) if frame.end() <= end => {
                    (reached, is_in_damage) = (Some(frame.end()), false)
                }
                // The batches behind it may be the only copies.
                ScanResult::Bad(_) if is_damage && reached != Some(end) => {
                    (has_skipped, is_in_damage) = (true, true);
                    scanner.skip_byte();
                }
                other => break other,
            }
        };
        let position = scanner.position();
        let ends_between = is_there && seek_from + window.len() as u64 == position;
        let log_start = log.start;
        if has_skipped {
            marks::reach(RareBranch::TruncationInDamage);
            damages.on_damaged(core, agenda, slot, &segment, segment.base..segment.base);
        }
        // A log is cut within a batch of records only if that goes as a whole. Any other is from before a truncation (rule
        // R62), and stands where records belong.
        let is_foreign = |frame: &Frame| {
            let goes = end <= log_start || core.logs.has_pending_removal(slot, frame.base..end);
            frame.base < end && frame.header.records > 0 && !goes && core.is_repair_enabled
        };
        let point = match found {
            _ if is_misled => return seek_without_hint(core, slot),
            ScanResult::Frame(frame) if !is_in_damage && !is_foreign(&frame) => {
                CutPoint::Found(frame.position, frame.base.min(end))
            }
            ScanResult::Incomplete { need } if !is_cut_short => {
                let LogTask::Seek(seek) = task_mut(core, slot) else { unreachable!("it was just seen") };
                (seek.reached, seek.is_in_damage) = (reached, is_in_damage);
                seek.position = position;
                seek.need = need;
                return continue_seek(core, slot);
            }
            // The skipped bytes may hold batches from both sides of the cut.
            _ if is_in_damage => CutPoint::InDamage,
            // An earlier incarnation has already truncated the file at
            // this position. What it wrote afterwards is incomplete.
            _ if reached == Some(end) => CutPoint::Found(position, end),
            _ if hint.is_some() => return seek_without_hint(core, slot),
            // Compaction has removed the batch that ended at this offset. A compacted segment
            // is durable as a whole before it is used, and only truncations shorten it. So a
            // file that ends between two batches was truncated, perhaps by this very note.
            ScanResult::End | ScanResult::Incomplete { .. } if segment.compactions() > 0 && ends_between => {
                CutPoint::Found(position, end)
            }
            // An earlier incarnation has truncated the file further, because of a later
            // note. This note is still to be applied, and will find its own position.
            _ if core.logs.has_pending_truncation(slot, end) => CutPoint::LeftToLaterNote,
            _ if core.is_recovering() => {
                let _ = agenda.moves.take_task(core, slot);
                return agenda.moves.park(core, slot);
            }
            _ if core.is_repair_enabled => CutPoint::InDamage,
            _ => {
                let what = "there is no valid batch";
                return core.fail(FatalReason::SegmentDamaged { file, position, what });
            }
        };
        self.truncate(core, agenda, damages, slot, point);
    }

    /// Truncates the segment that was scanned, and removes all later segments.
    fn truncate(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        slot: Slot,
        point: CutPoint,
    ) {
        let LogTask::Seek(seek) = agenda.moves.take_task(core, slot) else {
            unreachable!("the caller saw it")
        };
        let TruncationScan { lsn, end, at, mut index, .. } = *seek;
        let log = core.logs.get(slot).expect("a log with work is kept");
        let (mut segments, start) = (log.segments.to_vec(), log.moved.start.min(end));
        let (name, cut) = (log.name(&segments[at]), &mut segments[at]);
        let is_taken_whole = log.notes.iter().any(|noticed| match noticed.note {
            Note::Started { start } => start >= end,
            Note::Dropped => true,
            Note::Truncated { .. } => false,
        });
        let (mut kept, mut todo, mut grows) = (at + 1, VecDeque::new(), ActiveSegmentEffect::Closed);
        match point {
            CutPoint::Found(position, segment_end) => {
                (cut.bytes, cut.end) = (position, segment_end);
                index.truncate(position);
                let index_bytes = if index.entries().is_empty() { 0 } else { index.file_bytes() };
                if name.is_adopted() {
                    todo.push_back(FileChange::MarkEnd(SegmentName { base: segment_end, ..name }));
                } else {
                    todo.push_back(FileChange::Cut(FileName::Segment(name), position));
                    todo.push_back(FileChange::Cut(FileName::Index(name), index_bytes));
                }
                core.reader.cut(name, position);
                marks::reach(RareBranch::TruncatedSegmentClosed);
                grows = ActiveSegmentEffect::Cut;
            }
            CutPoint::LeftToLaterNote if is_taken_whole => kept = at,
            CutPoint::LeftToLaterNote => {
                cut.end = end;
                core.reader.forget(name);
            }
            CutPoint::InDamage => {
                cut.end = end;
                core.reader.forget(name);
                marks::reach(RareBranch::TruncationInDamage);
                damages.on_damaged(core, agenda, slot, cut, Offset(end.0 - 1)..end);
            }
        }
        let removed = segments.split_off(kept);
        let then = FileChangeEffect::NoteApplied { lsn, segments, start, end, grows };
        if self.change_files(core, agenda, slot, &removed, todo, then) {
            agenda.requeue_if_pending(core, slot);
        }
    }
}

pub(super) fn on_seek_index(core: &mut StorageCore, slot: Slot, result: Result<Bytes, DiskError>) {
    let log = core.logs.get(slot).expect("a log with work is kept");
    let Some(LogTask::Seek(seek)) = log.task() else { unreachable!("the caller saw it") };
    let segment = log.segments[seek.at];
    let index = Index::load(&log.name(&segment), &result.unwrap_or_default(), segment.bytes).index;
    let position = index.position_for(seek.end);
    let LogTask::Seek(seek) = task_mut(core, slot) else { unreachable!("it was just seen") };
    seek.is_index_loaded = true;
    seek.hint = index.entries().iter().find(|entry| entry.position == position).map(|e| e.offset);
    seek.position = position;
    seek.index = index;
    continue_seek(core, slot);
}

fn continue_seek(core: &mut StorageCore, slot: Slot) {
    let log = core.logs.get(slot).expect("a log with work is kept");
    let Some(LogTask::Seek(seek)) = log.task() else { unreachable!("the caller saw it") };
    let segment = log.segments[seek.at];
    let file = FileName::Segment(log.name(&segment));
    let position = seek.position;
    let left = usize::try_from(segment.bytes.saturating_sub(position)).unwrap_or(usize::MAX);
    let len = u32::try_from(SEEK_BYTES.max(seek.need).min(left)).unwrap_or(u32::MAX);
    core.issue(StorageOp::Read(slot), |op| DiskOp::Read { op, file, position, len });
}

/// Rescans the segment from its start to find the truncation position, because the index entry was wrong.
fn seek_without_hint(core: &mut StorageCore, slot: Slot) {
    let LogTask::Seek(seek) = task_mut(core, slot) else { unreachable!("the caller saw it") };
    seek.hint = None;
    seek.reached = None;
    seek.need = 0;
    seek.position = SEGMENT_HEADER_BYTES as u64;
    seek.index = Index::default();
    continue_seek(core, slot);
}
