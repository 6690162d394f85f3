//! A *job*: the state of one read or timestamp search over a log's segments. This module does no I/O.
//!
//! A job scans the data that is already in memory, and then tells the reader which file range or index it needs next.
//! Once it has batches, it returns them instead of waiting. The exception is a sequential read of an adopted segment,
//! whose windows may be small: it *gathers* several of them into one answer.
//!
//! A job verifies each index entry that it uses: the frame at the entry's position must have the entry's offset. On a
//! mismatch, either the index is wrong or the frame is damaged. To find out which, the job scans again from the
//! previous entry:
//! - If the index is wrong, its first wrong entry and all later entries are dropped.
//! - If the frame is damaged, the index is kept, since it still leads to the frames after the damage.
//! - If the previous entry does not match either, the whole index is dropped.
//!
//! A read that meets a damaged frame header before its first offset looks for the next frame, so that damage hides no
//! batch from a repair.
//!
//! The offset ranges of consecutive frames must not overlap. Gaps are allowed only in a compacted segment.

use bytes::Bytes;

use super::super::disk::{DiskPurpose, SegmentName};
use super::super::segment::SegmentMeta;
use super::super::segment::format::{FRAME_PREFIX_BYTES, Seed};
use super::super::segment::index::{INTERVAL_BYTES, IndexEntry};
use super::super::segment::scan::{BadFrame, FIRST_FRAME, Frame, ScanResult};
use super::content::{BATCHES_MAX, WindowContent};
use super::cursors::NextBatch;
use super::prefetch::{self, PrefetchPlan};
use super::shared::ReaderShared;
use super::windows::{WindowKey, WindowLookup};
use super::{ReadFault, ReadOutput};
use crate::batch;
use crate::ids::{Offset, PartitionId};
use crate::log::Slot;

/// Maximum number of segments scanned by a single read.
pub(super) const SEGMENTS_MAX: usize = 4;
/// A segment up to this size is scanned from its start, and its index is not loaded.
const UNINDEXED_BYTES_MAX: u64 = 2 * INTERVAL_BYTES;

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadGoal {
    Read { bytes_max: usize, first_whole: bool, is_urgent: bool, purpose: DiskPurpose },
    Timestamp(i64),
}

#[derive(Debug)]
pub(super) struct ReadJob {
    pub ticket: u64,
    pub slot: Slot,
    pub partition: PartitionId,
    pub goal: ReadGoal,
    pub from: Offset,
    pub below: Offset,
    /// The segments that may hold batches for this job, limited to the first [`SEGMENTS_MAX`].
    pub segments: Vec<SegmentMeta>,
    /// Whether `segments` lists every segment that may hold batches for this job. `false` if there were more than
    /// `SEGMENTS_MAX` such segments.
    has_all_segments: bool,
    /// Whether the job is running and may issue disk reads. If `false`, the job is still queued.
    pub is_active: bool,
    /// Whether the job may wait for the disk while it holds batches.
    pub may_gather: bool,
    /// Whether an earlier file of a segment's name is damage (rule R62b). Its frames do not show that, only its header.
    pub checks_headers: bool,
    /// Whether the current segment's header is still to be checked.
    owes_header: bool,
    /// Index of the current segment in `segments`.
    at: usize,
    /// Position of the next frame in the current segment. `None` if it must be located first.
    position: Option<u64>,
    /// Number of bytes that the job needs next, starting at `position`.
    need: usize,
    /// The index entry that `position` came from. It is cleared once the frame at that position has been checked.
    hint: Option<IndexEntry>,
    /// An index entry that is under suspicion, because no valid batch with the entry's offset was found at its
    /// position. Either the entry is wrong or the segment is damaged there.
    suspect_entry: Option<IndexEntry>,
    /// Number of times that the scan of the current segment restarted because the index entry in `hint` was wrong.
    restarts: u32,
    /// End offset of the previous frame, if it is known.
    end_before: Option<Offset>,
    /// The position of the damage behind which the job looks for the next frame.
    skipping: Option<(u64, BadFrame)>,
    /// Whether the job continues where an earlier read ended.
    is_sequential: bool,
    /// Whether this job has already scanned past the end of one read buffer. If so, its further disk reads use the full
    /// read size, instead of a size estimated from the request.
    is_long: bool,
    /// The read buffer that was scanned last.
    held: Option<HeldWindow>,
    /// Length of the last window that was scanned to its end.
    last_window_bytes: usize,
    /// Number of windows that were scanned to their end and were copies; see [`WindowContent::is_copy`].
    copies: usize,
    /// Length of the batch at `position`, if it is known not to fit; otherwise 0.
    unfit_bytes: u32,
    /// Whether the scan stopped before a batch without records.
    pub is_at_filler: bool,
    batches: Vec<Bytes>,
    bytes: usize,
    next: Offset,
}

#[derive(Clone, Debug)]
struct HeldWindow {
    place: WindowKey,
    content: WindowContent,
    /// Whether the disk read hit the end of the file and returned fewer bytes than requested.
    is_short: bool,
}

/// The result of [`ReadJob::walk`]: the job is done, or it needs data that is not in memory.
#[derive(Debug)]
pub(super) enum ReadJobStep {
    Done(Result<ReadOutput, ReadFault>),
    /// The job needs a new disk read. The fields are the start of the read and its length in bytes.
    Window(WindowKey, u32),
    /// The data that is needed next is already being fetched, so the caller must wait for that disk read. The field is
    /// the segment and file position at which that disk read begins.
    Loading(WindowKey),
    /// The job needs the index of this segment.
    Index(SegmentName),
}

/// What a job does next, after it has scanned one read buffer.
enum WindowScanEnd {
    Elsewhere,
    End,
    Damaged(u64, BadFrame),
}

impl ReadJob {
    pub fn new(
        (ticket, slot, partition): (u64, Slot, PartitionId),
        goal: ReadGoal,
        from: Offset,
        below: Offset,
        segments: &[SegmentMeta],
    ) -> Self {
        let first = segments.partition_point(|s| s.end <= from);
        let wanted = segments[first..].iter().take_while(|s| s.base < below);
        let mut wanted = wanted.filter(|s| {
            let is_older = matches!(goal, ReadGoal::Timestamp(ms) if s.max_timestamp_ms < ms);
            s.end > from && !is_older
        });
        Self {
            ticket,
            slot,
            partition,
            goal,
            from,
            below,
            segments: wanted.by_ref().take(SEGMENTS_MAX).copied().collect(),
            has_all_segments: wanted.next().is_none(),
            is_active: false,
            may_gather: false,
            checks_headers: false,
            owes_header: false,
            at: 0,
            position: None,
            need: FRAME_PREFIX_BYTES,
            hint: None,
            suspect_entry: None,
            restarts: 0,
            end_before: None,
            skipping: None,
            is_sequential: false,
            is_long: false,
            held: None,
            last_window_bytes: 0,
            copies: 0,
            unfit_bytes: 0,
            is_at_filler: false,
            batches: Vec::new(),
            bytes: 0,
            next: from,
        }
    }

    pub fn name(&self, segment: &SegmentMeta) -> SegmentName {
        SegmentName { partition: self.partition, base: segment.base, generation: segment.generation }
    }

    /// Whether `name` is one of the segments that this job may have to read.
    pub fn needs(&self, name: SegmentName) -> bool {
        self.partition == name.partition && self.segments.iter().any(|s| self.name(s) == name)
    }

    pub fn segment_bytes(&self, name: SegmentName) -> u64 {
        self.segments.iter().find(|s| self.name(s) == name).map_or(0, |s| s.bytes)
    }

    /// Whether the job's disk reads are issued without delay, instead of yielding to writes.
    pub fn is_urgent(&self) -> bool {
        matches!(self.goal, ReadGoal::Read { is_urgent: true, .. })
    }

    pub fn purpose(&self) -> DiskPurpose {
        match self.goal {
            ReadGoal::Read { purpose, .. } => purpose,
            ReadGoal::Timestamp(_) => DiskPurpose::Consumer,
        }
    }

    pub fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Gives the job the result of the disk read that it waited for.
    pub fn take(&mut self, place: WindowKey, content: WindowContent, is_short: bool) {
        self.held = Some(HeldWindow { place, content, is_short });
    }

    /// Releases the job's read buffer while the job is queued.
    pub fn rest(&mut self) {
        self.held = None;
    }

    /// Advances this read or search through the segments, using only data that is already in memory. Returns the final
    /// result, or says which data must come from disk first. `shared` holds the caches that all jobs share.
    pub fn walk(&mut self, shared: &mut ReaderShared) -> ReadJobStep {
        loop {
            let Some(segment) = self.segments.get(self.at).copied() else {
                if self.has_all_segments && self.batches.is_empty() {
                    self.next = self.next.max(self.below);
                }
                return self.done(shared);
            };
            let name = self.name(&segment);
            let position = match self.position {
                Some(position) => position,
                None => match self.locate(shared, &segment) {
                    Some(position) => position,
                    None => return ReadJobStep::Index(name),
                },
            };
            self.position = Some(position);
            if self.has_reached_end() || self.unfit_bytes > 0 {
                return self.done(shared);
            }
            if position >= segment.bytes {
                if segment.compactions() == 0 && self.end_before.is_some_and(|end| end != segment.end) {
                    return self.damaged(shared, &segment, position, BadFrame::CutShort);
                }
                if !self.batches.is_empty() && self.at + 1 == self.segments.len() {
                    return self.done(shared);
                }
                self.next_segment(&segment);
                continue;
            }
            if let Some(step) = self.check_header(shared, &segment) {
                return step;
            }
            let left = segment.bytes - position;
            let need = self.need.min(usize::try_from(left).unwrap_or(usize::MAX));
            let may_wait = self.batches.is_empty() || (name.is_adopted() && self.gathers(shared));
            let held = match self.window(shared, (name, position), need) {
                Ok(held) => held,
                Err(WindowLookup::Loading(place)) if may_wait => {
                    return ReadJobStep::Loading(place);
                }
                Err(_) if may_wait => {
                    let held = self.held.as_ref().filter(|h| h.place.0 == name && h.place.1 <= position);
                    if held.is_some_and(|h| h.is_short) {
                        return self.damaged(shared, &segment, position, BadFrame::CutShort);
                    }
                    let len = u64::from(self.window_len(shared)).max(need as u64).min(left);
                    let len = u32::try_from(len).expect("a batch has at most 2^31 bytes");
                    return ReadJobStep::Window((name, position), len);
                }
                // The batches found so far are returned now. The next read waits for the rest.
                Err(_) => return self.done(shared),
            };
            match self.scan(shared, &segment, position, &held) {
                WindowScanEnd::Elsewhere => {
                    shared.windows.mark_consumed(held.place);
                    self.is_long = true;
                    self.last_window_bytes = held.content.len();
                    self.copies += usize::from(held.content.is_copy);
                }
                WindowScanEnd::End => {
                    // The next read finds a batch that this window cuts off in the next window.
                    let (start, end) = (held.place.1, held.place.1 + held.content.len() as u64);
                    if self.position.is_some_and(|at| at > start && at + u64::from(self.unfit_bytes) >= end) {
                        shared.windows.mark_consumed(held.place);
                    }
                    return self.done(shared);
                }
                WindowScanEnd::Damaged(position, bad) => {
                    return self.damaged(shared, &segment, position, bad);
                }
            }
        }
    }

    /// Returns the job's next step, unless the segment's header has passed its check.
    fn check_header(&mut self, shared: &mut ReaderShared, segment: &SegmentMeta) -> Option<ReadJobStep> {
        if !self.owes_header {
            return None;
        }
        let place = (self.name(segment), 0);
        let is_short = self.held.as_ref().is_some_and(|held| held.place == place && held.is_short);
        let is_earlier = match self.window(shared, place, FIRST_FRAME as usize) {
            Ok(held) => segment.succeeds(place.0, held.content.bytes()),
            // The scan reports that.
            Err(_) if is_short => false,
            Err(_) if self.has_batches() => return Some(self.done(shared)),
            Err(WindowLookup::Loading(place)) => return Some(ReadJobStep::Loading(place)),
            Err(_) => return Some(ReadJobStep::Window(place, FIRST_FRAME as u32)),
        };
        self.owes_header = false;
        is_earlier.then(|| self.damaged(shared, segment, FIRST_FRAME, BadFrame::EarlierFile))
    }

    /// Whether the job waits for another window of an adopted segment, although it has batches.
    ///
    /// A window like the last one must fit whole into the answer, and into the memory of one full disk read.
    fn gathers(&self, shared: &ReaderShared) -> bool {
        let ReadGoal::Read { bytes_max, .. } = self.goal else { return false };
        let bytes_max = bytes_max.min(shared.urgent_read_bytes as usize);
        let has_room = self.bytes + self.last_window_bytes <= bytes_max;
        self.may_gather && self.is_sequential && has_room && self.copies < shared.copies_max
    }

    /// Returns what to prefetch for the next reads, if this job is a sequential read.
    pub fn ahead(&self, shared: &mut ReaderShared) -> PrefetchPlan {
        if !self.is_sequential || self.bytes == 0 || self.next >= self.below {
            return PrefetchPlan::default();
        }
        let mut position = self.position;
        let rest = self.segments.iter().skip(self.at);
        let rest =
            rest.map(|segment| ((self.name(segment), position.take().unwrap_or(FIRST_FRAME)), segment.bytes));
        prefetch::plan(shared, rest, self.read_bytes(shared))
    }

    /// Returns the position at which to begin reading in a segment, or `None` if the segment's
    /// index must be loaded first.
    fn locate(&mut self, shared: &mut ReaderShared, segment: &SegmentMeta) -> Option<u64> {
        let name = self.name(segment);
        self.end_before = None;
        self.hint = None;
        self.need = FRAME_PREFIX_BYTES;
        self.owes_header = self.checks_headers && !segment.is_adopted();
        if matches!(self.goal, ReadGoal::Read { .. }) && self.from > segment.base {
            if let Some(NextBatch { position, batch_bytes }) = shared.cursors.find(self.from, name) {
                self.owes_header = false;
                // A fetch of many partitions asks most of them with the little room that is left.
                self.unfit_bytes = if self.fits(batch_bytes) { 0 } else { batch_bytes };
                shared.stats.cursor_hits += 1;
                self.is_sequential = true;
                self.end_before = Some(self.from);
                return Some(position);
            }
        } else if matches!(self.goal, ReadGoal::Read { .. }) {
            if self.at == 0 && shared.cursors.is_known(self.partition, self.from) {
                shared.stats.cursor_hits += 1;
                self.is_sequential = true;
            }
            self.end_before = Some(segment.base);
            return Some(FIRST_FRAME);
        }
        let found = match shared.indexes.get(name) {
            // An index that was wrong twice was dropped. It would be wrong again if it were loaded again.
            _ if self.restarts > 1 => None,
            Some(index) => {
                let entries = index.entries();
                let mut count = entries.partition_point(|e| e.offset <= self.from);
                if let ReadGoal::Timestamp(timestamp_ms) = self.goal {
                    let older = entries.partition_point(|e| e.timestamp_before_ms < timestamp_ms);
                    // The file need not hold anything after the end of the search.
                    count = count.max(older).min(entries.partition_point(|e| e.offset < self.below));
                }
                if let Some(suspect_entry) = self.suspect_entry {
                    count = count.min(entries.partition_point(|e| e.position < suspect_entry.position));
                }
                count.checked_sub(1).map(|last| entries[last])
            }
            None if segment.bytes <= UNINDEXED_BYTES_MAX => None,
            None => return None,
        };
        self.hint = found.filter(|entry| entry.position < segment.bytes);
        if self.hint.is_none() {
            self.end_before = Some(segment.base);
        }
        Some(self.hint.map_or(FIRST_FRAME, |entry| entry.position))
    }

    /// Whether the scan has reached the request's end offset.
    ///
    /// The scan must not read further, because during recovery the file may be shorter than its metadata says.
    fn has_reached_end(&mut self) -> bool {
        // In recovery, the metadata of a truncated file is stale until the replay reaches the truncation.
        let has_reached_end = self.end_before.is_some_and(|end| end >= self.below);
        if has_reached_end && self.batches.is_empty() {
            self.next = self.next.max(self.below);
        }
        has_reached_end
    }

    fn next_segment(&mut self, segment: &SegmentMeta) {
        if self.batches.is_empty() {
            self.next = self.next.max(segment.end.min(self.below));
        }
        self.at += 1;
        self.position = None;
        self.suspect_entry = None;
        self.restarts = 0;
    }

    /// Returns an in-memory buffer that covers the requested bytes. The request starts at `place` and has length
    /// `need`.
    fn window(
        &mut self,
        shared: &mut ReaderShared,
        place: WindowKey,
        need: usize,
    ) -> Result<HeldWindow, WindowLookup> {
        if let Some(held) = &self.held
            && held.place.0 == place.0
            && held.place.1 <= place.1
            && held.place.1 + held.content.len() as u64 >= place.1 + need as u64
        {
            return Ok(held.clone());
        }
        match shared.windows.find(place, need) {
            WindowLookup::Cached(begins_at, content) => {
                shared.stats.window_hits += 1;
                let held = HeldWindow { place: (place.0, begins_at), content, is_short: false };
                self.held = Some(held.clone());
                Ok(held)
            }
            other => Err(other),
        }
    }

    /// Returns how many bytes this job fetches per disk read when it scans sequentially.
    fn read_bytes(&self, shared: &ReaderShared) -> u32 {
        if self.is_urgent() { shared.urgent_read_bytes } else { shared.read_bytes }
    }

    /// Returns the size of the next disk read, in bytes.
    fn window_len(&self, shared: &ReaderShared) -> u32 {
        if self.is_long && !self.is_sequential {
            return self.read_bytes(shared);
        }
        // The position from the index may lie this far before the first match.
        let wanted = match self.goal {
            ReadGoal::Read { bytes_max, .. } => (bytes_max as u64).saturating_add(INTERVAL_BYTES),
            ReadGoal::Timestamp(_) => 2 * INTERVAL_BYTES,
        };
        let least =
            if self.is_sequential { prefetch::window_bytes(shared, self.read_bytes(shared)) } else { 0 };
        u32::try_from(wanted.max(least)).unwrap_or(u32::MAX).min(self.read_bytes(shared))
    }

    /// Whether the job looks for a frame behind the bad bytes at `position`. The index leads past longer damage.
    fn skips(&mut self, position: u64, bad: BadFrame) -> bool {
        if !matches!(self.goal, ReadGoal::Read { .. }) || self.end_before.is_some_and(|end| end >= self.from)
        {
            return false;
        }
        // The damage explains why an index entry led to no frame.
        self.suspect_entry = None;
        position - self.skipping.get_or_insert((position, bad)).0 < UNINDEXED_BYTES_MAX
    }

    fn scan(
        &mut self,
        shared: &mut ReaderShared,
        segment: &SegmentMeta,
        position: u64,
        held: &HeldWindow,
    ) -> WindowScanEnd {
        let name = self.name(segment);
        let mut scanner = held.content.frames(Seed::of_segment(&name), held.place.1, position..segment.bytes);
        loop {
            let position = scanner.position();
            self.position = Some(position);
            self.need = FRAME_PREFIX_BYTES;
            if self.has_reached_end() || self.batches.len() == BATCHES_MAX {
                return WindowScanEnd::End;
            }
            let frame = match scanner.scan() {
                ScanResult::Frame(frame) => frame,
                ScanResult::End if self.skipping.is_some() => {
                    return WindowScanEnd::Damaged(position, BadFrame::CutShort);
                }
                ScanResult::End => return WindowScanEnd::Elsewhere,
                ScanResult::Incomplete { need } => {
                    self.need = need;
                    return WindowScanEnd::Elsewhere;
                }
                ScanResult::Bad(_) if self.hint.is_some() => return self.restart_scan(shared, name),
                ScanResult::Bad(bad) if self.skips(position, bad) => {
                    scanner.skip_byte();
                    continue;
                }
                ScanResult::Bad(bad) => return WindowScanEnd::Damaged(position, bad),
            };
            if let Some((position, bad)) = self.skipping.take() {
                if frame.base > self.from {
                    return WindowScanEnd::Damaged(position, bad);
                }
                self.end_before = None;
            }
            if let Some(hint) = self.hint {
                if hint.offset != frame.base {
                    return self.restart_scan(shared, name);
                }
                self.hint = None;
            }
            if let Some(expected) = self.end_before
                && (frame.base < expected || (frame.base > expected && segment.compactions() == 0))
            {
                return WindowScanEnd::Damaged(position, BadFrame::Offset { expected, found: frame.base });
            }
            let Some(max_timestamp_ms) = self.max_timestamp_ms(segment, &frame, &scanner.window) else {
                return self.need_whole(&frame);
            };
            let is_before = frame.end() <= self.from
                || matches!(self.goal, ReadGoal::Timestamp(ms) if max_timestamp_ms < ms);
            self.verify_suspect_entry(shared, name, &frame, is_before);
            shared.indexes.note_frame(name, &frame, max_timestamp_ms);
            if is_before && frame.end() <= self.below {
                self.end_before = Some(frame.end());
                continue;
            }
            if frame.end() > self.below || !self.fits(frame.header.len) {
                self.unfit_bytes = if frame.end() > self.below { 0 } else { frame.header.len };
                self.is_at_filler = frame.header.records == 0;
                if frame.base >= self.below && self.batches.is_empty() {
                    // Compaction left a gap up to `below`, and memory may hold what follows.
                    self.next = self.next.max(self.below);
                } else if matches!(self.goal, ReadGoal::Timestamp(_)) {
                    // Skipped segments must not be blamed for this batch. Its own base may be of another history.
                    self.next = self.next.max(segment.base);
                }
                return WindowScanEnd::End;
            }
            if !frame.is_within(&scanner.window) {
                return self.need_whole(&frame);
            }
            if let Err(bad) = scanner.check_records(&frame) {
                return WindowScanEnd::Damaged(position, bad);
            }
            self.end_before = Some(frame.end());
            self.next = frame.end();
            self.position = Some(frame.end_position());
            self.bytes += frame.batch.len();
            self.batches.push(scanner.window.slice(frame.batch));
            if matches!(self.goal, ReadGoal::Timestamp(_)) {
                return WindowScanEnd::End;
            }
        }
    }

    fn need_whole(&mut self, frame: &Frame) -> WindowScanEnd {
        self.need = usize::try_from(frame.end_position() - frame.position).expect("a frame fits memory");
        WindowScanEnd::Elsewhere
    }

    /// Returns an upper bound for the batch's timestamps, normally the max timestamp in the batch header.
    ///
    /// If the producer left that field unset, the bound is the segment's max timestamp. A timestamp search instead
    /// parses the records of a candidate batch, and gets `None` if the buffer `window` ends mid-batch.
    fn max_timestamp_ms(&self, segment: &SegmentMeta, frame: &Frame, window: &[u8]) -> Option<i64> {
        let header = &frame.header;
        if header.max_timestamp_ms >= 0 || header.records == 0 {
            return Some(header.max_timestamp_ms);
        }
        match self.goal {
            ReadGoal::Timestamp(ms)
                if segment.max_timestamp_ms >= ms && frame.end() > self.from && frame.end() <= self.below =>
            {
                Some(batch::max_timestamp_ms(header, window.get(frame.batch.clone())?))
            }
            _ => Some(segment.max_timestamp_ms),
        }
    }

    fn fits(&self, batch_bytes: u32) -> bool {
        match self.goal {
            ReadGoal::Read { bytes_max, first_whole, .. } => {
                self.bytes.saturating_add(batch_bytes as usize) <= bytes_max
                    || (first_whole && self.batches.is_empty())
            }
            ReadGoal::Timestamp(_) => true,
        }
    }

    /// Restarts the scan of the current segment after an index entry pointed to an invalid frame or the wrong offset.
    fn restart_scan(&mut self, shared: &mut ReaderShared, name: SegmentName) -> WindowScanEnd {
        self.restarts += 1;
        self.suspect_entry = self.hint.take();
        if self.restarts > 1 {
            shared.stats.index_rebuilds += 1;
            tracing::warn!(
                partition = %name.partition, index = %name,
                "the index does not match its segment; rebuilding it"
            );
            shared.indexes.truncate(name, 0);
            self.suspect_entry = None;
        }
        self.position = None;
        WindowScanEnd::Elsewhere
    }

    /// Checks a suspect index entry, `self.doubted`, against one batch of a rescan that started before the entry.
    ///
    /// The entry is right if the rescan finds the entry's offset at the entry's position. A wrong entry is dropped,
    /// with all later entries. `is_before` is `true` if the batch precedes the requested data.
    fn verify_suspect_entry(
        &mut self,
        shared: &mut ReaderShared,
        name: SegmentName,
        frame: &Frame,
        is_before: bool,
    ) {
        let Some(suspect_entry) = self.suspect_entry else { return };
        let is_right = frame.position == suspect_entry.position && frame.base == suspect_entry.offset;
        // If the entry is right, no match lies before its position. So a frame
        // before this position decides nothing unless the frame matches.
        if !is_right && frame.position < suspect_entry.position && is_before {
            return;
        }
        self.suspect_entry = None;
        if !is_right {
            shared.stats.index_rebuilds += 1;
            let position = suspect_entry.position;
            tracing::warn!(
                partition = %name.partition, index = %name, position,
                "the index does not match its segment from this position on; rebuilding the rest"
            );
            shared.indexes.truncate(name, position);
        }
    }

    fn done(&mut self, shared: &mut ReaderShared) -> ReadJobStep {
        let is_at_next =
            !self.batches.is_empty() || (self.unfit_bytes > 0 && self.end_before == Some(self.next));
        if let (Some(segment), ReadGoal::Read { .. }, true) =
            (self.segments.get(self.at), self.goal, is_at_next)
        {
            let next_batch =
                NextBatch { position: self.position.unwrap_or(FIRST_FRAME), batch_bytes: self.unfit_bytes };
            shared.cursors.put(self.next, self.name(segment), next_batch);
        }
        shared.stats.bytes += self.bytes as u64;
        ReadJobStep::Done(Ok(ReadOutput { batches: std::mem::take(&mut self.batches), next: self.next }))
    }

    /// Ends the job at a damaged frame. If the job has already found batches, it returns them without an error, and the
    /// caller's next read reports the damage.
    fn damaged(
        &mut self,
        shared: &mut ReaderShared,
        segment: &SegmentMeta,
        position: u64,
        reason: BadFrame,
    ) -> ReadJobStep {
        let (position, reason) = self.skipping.take().unwrap_or((position, reason));
        self.position = Some(position);
        if !self.batches.is_empty() {
            return self.done(shared);
        }
        shared.stats.damaged_batches += 1;
        let (partition, file) = (self.partition, self.name(segment));
        shared.windows.drop_cached(file);
        shared.suspects.insert(file);
        let offset = self.end_before.unwrap_or(segment.base);
        tracing::error!(%partition, %offset, file = %format_args!("{file}.log"), position, %reason, "damaged batch in a segment");
        ReadJobStep::Done(Err(ReadFault::Damaged { partition, offset, file, position }))
    }
}
