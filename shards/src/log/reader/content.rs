//! The content of a window, and a scan over its frames. This module does no I/O.
//!
//! Batches are checked when their window arrives, unless the driver has done so. The bytes are in the processor's cache
//! then, no consumer waits for a prefetched window, and all its readers share one check.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::super::segment::format::{FRAME_HEADER_BYTES, FRAME_PREFIX_BYTES, Seed};
use super::super::segment::scan::{BadFrame, Frame, FrameCheckLevel, ScanResult, Scanner};
use crate::batch;
use crate::ids::LeaderEpoch;

/// Maximum number of batches that one step checks or returns. Tiny batches would otherwise make a turn long.
pub(super) const BATCHES_MAX: usize = 1024;

/// A part of a segment in memory.
#[derive(Clone, Debug)]
pub(in crate::log) struct WindowContent {
    bytes: Bytes,
    /// Number of bytes of the segment that the content stands for.
    len: usize,
    /// Length of the leading run of whole frames whose batches have passed their CRC; `checked <= len`.
    checked: usize,
    /// `None` if `bytes` are those of the segment. Otherwise they are a journal's, with the batches at these places.
    batches: Option<Arc<[BatchSpan]>>,
    /// Whether the batches were copied out of an extent that mostly holds those of other partitions.
    pub(super) is_copy: bool,
}

#[derive(Debug)]
struct BatchSpan {
    /// Where the batch's frame would begin, counted from the start of the content.
    frame_at: usize,
    in_bytes: Range<usize>,
}

impl WindowContent {
    /// Checks the frames at the front of a part of a segment, behind the first `checked` bytes.
    pub(super) fn check(seed: Seed, bytes: Bytes, checked: usize) -> Self {
        let (rest, len) = (&bytes[checked..], bytes.len() as u64);
        let mut scanner = Scanner::new(seed, FrameCheckLevel::All, rest, checked as u64, len);
        for _ in 0..BATCHES_MAX {
            let ScanResult::Frame(_) = scanner.scan() else { break };
        }
        let checked = usize::try_from(scanner.position()).expect("a position within a buffer");
        Self { len: bytes.len(), checked, bytes, batches: None, is_copy: false }
    }

    /// Takes whole frames whose batches the caller has checked and copied out of an extent.
    pub fn of_frames(bytes: Bytes) -> Self {
        Self { len: bytes.len(), checked: bytes.len(), bytes, batches: None, is_copy: true }
    }

    /// Takes consecutive batches of a segment that the caller has checked, and leaves them where they are in `bytes`.
    pub fn of_batches(bytes: Bytes, batches: impl Iterator<Item = Range<usize>>) -> Self {
        let mut len = 0;
        let place = |in_bytes: Range<usize>| {
            let frame_at = len;
            len += FRAME_HEADER_BYTES + in_bytes.len();
            BatchSpan { frame_at, in_bytes }
        };
        let batches = Some(batches.map(place).collect());
        Self { bytes, len, checked: len, batches, is_copy: false }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn checked(&self) -> usize {
        self.checked
    }

    /// Returns the number of bytes that the content keeps in memory.
    pub(super) fn memory(&self) -> usize {
        self.bytes.len() + self.batches.as_deref().map_or(0, size_of_val)
    }

    /// Begins a scan at `within.start` of a segment that ends at `within.end`. The content begins at `begins_at`.
    pub(super) fn frames(&self, seed: Seed, begins_at: u64, within: Range<u64>) -> WindowFrames<'_> {
        let skipped = usize::try_from(within.start - begins_at).expect("the window holds the position");
        let (window, source) = match &self.batches {
            Some(batches) => {
                let rest = &batches[batches.partition_point(|batch| batch.frame_at < skipped)..];
                (self.bytes.clone(), FrameSource::Placed { rest, within })
            }
            None => {
                let scanner = Scanner::new(
                    seed,
                    FrameCheckLevel::Headers,
                    &self.bytes[skipped..],
                    within.start,
                    within.end,
                );
                (self.bytes.slice(skipped..), FrameSource::Segment(scanner))
            }
        };
        WindowFrames { window, begins_at, checked_end: begins_at + self.checked as u64, source }
    }
}

/// Steps through the frames of a [`WindowContent`], as a [`Scanner`] does with [`FrameCheckLevel::Headers`].
pub(super) struct WindowFrames<'a> {
    /// The buffer to which [`Frame::batch`] refers.
    pub window: Bytes,
    begins_at: u64,
    checked_end: u64,
    source: FrameSource<'a>,
}

enum FrameSource<'a> {
    Segment(Scanner<'a>),
    Placed { rest: &'a [BatchSpan], within: Range<u64> },
}

impl WindowFrames<'_> {
    pub fn position(&self) -> u64 {
        match &self.source {
            FrameSource::Segment(scanner) => scanner.position(),
            FrameSource::Placed { within, .. } => within.start,
        }
    }

    pub fn skip_byte(&mut self) {
        match &mut self.source {
            FrameSource::Segment(scanner) => scanner.skip_byte(),
            FrameSource::Placed { within, .. } => within.start += 1,
        }
    }

    pub fn scan(&mut self) -> ScanResult {
        let (rest, within) = match &mut self.source {
            FrameSource::Segment(scanner) => return scanner.scan(),
            FrameSource::Placed { within, .. } if within.is_empty() => return ScanResult::End,
            FrameSource::Placed { within, .. } if within.start >= self.checked_end => {
                return ScanResult::Incomplete { need: FRAME_PREFIX_BYTES };
            }
            FrameSource::Placed { rest, within } => (rest, within),
        };
        let Some(placed) = rest.first().filter(|next| self.begins_at + next.frame_at as u64 == within.start)
        else {
            return ScanResult::Bad(BadFrame::Crc);
        };
        let batch = placed.in_bytes.clone();
        let frame = batch::parse_header(&self.window[batch.clone()]).ok().and_then(|header| {
            let epoch = LeaderEpoch::from_wire(header.leader_epoch)?;
            Some(Frame { position: within.start, header, base: header.base()?, epoch, batch })
        });
        match frame {
            None => ScanResult::Bad(BadFrame::Batch),
            Some(frame) if frame.end_position() > within.end => ScanResult::Bad(BadFrame::CutShort),
            Some(frame) => {
                (*rest, within.start) = (&rest[1..], frame.end_position());
                ScanResult::Frame(frame)
            }
        }
    }

    /// Checks the CRC of a frame's records, unless that was done when the window arrived.
    pub fn check_records(&self, frame: &Frame) -> Result<(), BadFrame> {
        if frame.end_position() <= self.checked_end { Ok(()) } else { frame.check_records(&self.window) }
    }
}
