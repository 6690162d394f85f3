//! Parses the frames of a segment in place, starting at any frame. A frame is one batch, preceded by a frame header.
//!
//! This module does no I/O, copying or allocation. A [`Scanner`] works on a *window*: a part of the segment that was
//! read into memory. Each scan either returns the next frame, asks for more bytes, or reports why the frame is invalid.
//! The scanner checks each frame in isolation. To check that offsets and leader epochs are in order across frames,
//! callers that read a segment from its beginning also use [`FrameOrderChecker`].
//!
//! A position from an index is only a hint. If no valid frame begins there, the fault may lie in the index rather than
//! in the segment. The caller must then scan again from the segment's first frame.

use std::ops::Range;

use super::format::{FRAME_HEADER_BYTES, FRAME_PREFIX_BYTES, SEGMENT_HEADER_BYTES, Seed, frame_crc};
use crate::batch::{self, BatchHeader, HEADER_BYTES};
use crate::ids::{LeaderEpoch, Offset};
use crate::log::disk::SegmentName;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{FrameCheckLevel as Check, FrameOrderChecker as Order, ScanResult as Scanned};

/// How much of a frame is checked before it is returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameCheckLevel {
    /// Checks only the frame header and the batch header, which is enough to trust the fields of [`Frame`]. The records
    /// are not checked and may lie outside the scanner's window. Call [`Frame::check_records`] before they are served.
    Headers,
    /// Checks every bit of the frame. The whole batch must lie in the scanner's window.
    All,
}

/// A frame that a [`Scanner`] has found: one batch and its position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// Position of the frame in its segment.
    pub position: u64,
    /// The batch's header, verified by the frame's CRC.
    pub header: BatchHeader,
    /// The batch's base offset.
    pub base: Offset,
    /// The leader epoch in which the batch was appended.
    pub epoch: LeaderEpoch,
    /// The batch's byte range in the scanned buffer. [`FrameCheckLevel::Headers`] needs only the headers in the buffer, so in
    /// that mode the range may run past the buffer's end.
    pub batch: Range<usize>,
}

impl Frame {
    /// Returns the position in the segment at which this frame ends and the next one begins.
    pub fn end_position(&self) -> u64 {
        self.position + FRAME_HEADER_BYTES as u64 + u64::from(self.header.len)
    }

    /// Returns the batch's last offset plus one.
    pub fn end(&self) -> Offset {
        self.base.plus(self.header.offsets())
    }

    /// Whether the whole batch lies in `window`.
    pub fn is_within(&self, window: &[u8]) -> bool {
        self.batch.end <= window.len()
    }

    /// Checks the CRC of the batch's records, which [`FrameCheckLevel::Headers`] skips. Pass the scanned buffer, which must hold
    /// the whole batch.
    pub fn check_records(&self, window: &[u8]) -> Result<(), BadFrame> {
        let batch = window.get(self.batch.clone()).ok_or(BadFrame::CutShort)?;
        if batch::check_crc(batch) { Ok(()) } else { Err(BadFrame::Records) }
    }
}

/// What the scanner found at its position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScanResult {
    /// The scanner has found this frame and moved past it.
    Frame(Frame),
    /// The scanner is at the end of the segment.
    End,
    /// The window (the part of the segment that is in memory) ends too early. Continue with a window that begins at
    /// [`Scanner::position`] and holds at least `need` bytes.
    Incomplete {
        /// Minimum number of bytes that the caller must supply to continue the scan.
        need: usize,
    },
    /// The bytes at the scanner's position are not a valid frame. The scanner has not moved.
    Bad(BadFrame),
}

/// Why bytes are not a valid frame, or not the expected one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BadFrame {
    /// The segment ends in the middle of a frame.
    #[error("the segment ends within a frame")]
    CutShort,
    /// The frame header and the batch header are all zeros, as in an unwritten part of a file.
    #[error("nothing but zeros where a frame should be")]
    Zeros,
    /// The frame fails its CRC: its headers are corrupt, or it belongs to another segment.
    #[error("the frame header is damaged or belongs to another segment: its CRC is wrong")]
    Crc,
    /// The frame's CRC is correct, but the batch header is invalid or disagrees with the frame's length.
    #[error("the frame does not hold a valid batch")]
    Batch,
    /// The batch fails its own CRC, which covers the records.
    #[error("the records are damaged: the batch's CRC is wrong")]
    Records,
    /// The frame is in an earlier file of the segment's name.
    #[error("the file is an older copy, from before this log was copied anew")]
    EarlierFile,
    /// The batch begins before the expected offset, or leaves an offset gap in a segment that was never compacted.
    #[error("a batch at offset {found} where {expected} should be")]
    Offset {
        /// End offset of the previous batch, or the segment's base offset for the first batch.
        expected: Offset,
        /// Base offset of the rejected batch.
        found: Offset,
    },
    /// The batch has an older leader epoch than the previous batch.
    #[error("a batch of leader epoch {found} after one of the newer epoch {last}")]
    Epoch {
        /// Leader epoch of the previous batch.
        last: LeaderEpoch,
        /// Leader epoch of the rejected batch.
        found: LeaderEpoch,
    },
}

/// Steps through the frames in a *window*, which is a part of a segment that was read into memory.
#[derive(Clone, Debug)]
pub struct Scanner<'a> {
    seed: Seed,
    check: FrameCheckLevel,
    window: &'a [u8],
    window_at: u64,
    position: u64,
    end: u64,
}

impl<'a> Scanner<'a> {
    /// Creates a scanner over `window`, which holds the segment's bytes from `position` onward. A frame must begin at
    /// `position`. `end` is the length of the segment; the scanner ignores any part of the window beyond it.
    pub fn new(seed: Seed, check: FrameCheckLevel, window: &'a [u8], position: u64, end: u64) -> Self {
        Self { seed, check, window, window_at: position, position, end }
    }

    /// Returns the file position of the next batch's on-disk header.
    ///
    /// The position may lie past the scanner's buffer, because a header-only scan skips records without reading them.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Moves on by one byte, to look for a frame behind damage.
    pub(in crate::log) fn skip_byte(&mut self) {
        self.position += 1;
    }

    /// Reads the next frame.
    pub fn scan(&mut self) -> ScanResult {
        if self.position >= self.end {
            return ScanResult::End;
        }
        let left = self.end - self.position;
        if left < FRAME_PREFIX_BYTES as u64 {
            return ScanResult::Bad(BadFrame::CutShort);
        }
        let skipped = usize::try_from(self.position - self.window_at).unwrap_or(usize::MAX);
        let bytes = self.window.get(skipped..).unwrap_or_default();
        let Some(prefix) = bytes.first_chunk::<FRAME_PREFIX_BYTES>() else {
            return ScanResult::Incomplete { need: FRAME_PREFIX_BYTES };
        };
        let (base, epoch, header) = match read_prefix(self.seed, prefix) {
            Ok(read) => read,
            Err(bad) => return ScanResult::Bad(bad),
        };
        let frame_bytes = FRAME_HEADER_BYTES + header.len as usize;
        if frame_bytes as u64 > left {
            return ScanResult::Bad(BadFrame::CutShort);
        }
        let batch = skipped + FRAME_HEADER_BYTES..skipped + frame_bytes;
        let frame = Frame { position: self.position, header, base, epoch, batch };
        if self.check == FrameCheckLevel::All {
            if !frame.is_within(self.window) {
                return ScanResult::Incomplete { need: frame_bytes };
            }
            if let Err(bad) = frame.check_records(self.window) {
                return ScanResult::Bad(bad);
            }
        }
        self.position = frame.end_position();
        ScanResult::Frame(frame)
    }

    /// Skips ahead to the frame that holds `offset`, and returns that frame. If compaction left a gap at `offset`,
    /// returns the first frame after the gap.
    pub fn scan_to(&mut self, offset: Offset) -> ScanResult {
        loop {
            match self.scan() {
                ScanResult::Frame(frame) if frame.end() <= offset => {}
                other => return other,
            }
        }
    }
}

/// Checks a frame's header and the header of its batch. Returns the batch's base offset, leader epoch and header.
fn read_prefix(
    seed: Seed,
    prefix: &[u8; FRAME_PREFIX_BYTES],
) -> Result<(Offset, LeaderEpoch, BatchHeader), BadFrame> {
    let stored = u32::from_be_bytes(prefix[..4].try_into().expect("four bytes"));
    let len = u32::from_be_bytes(prefix[4..8].try_into().expect("four bytes"));
    let header: &[u8; HEADER_BYTES] =
        prefix[FRAME_HEADER_BYTES..].try_into().expect("the rest is the header");
    if stored != frame_crc(seed, len, header) {
        let is_zero = prefix.iter().all(|&byte| byte == 0);
        return Err(if is_zero { BadFrame::Zeros } else { BadFrame::Crc });
    }
    let header = batch::parse_header(header).map_err(|_| BadFrame::Batch)?;
    let base = header.base().ok_or(BadFrame::Batch)?;
    let epoch = LeaderEpoch::from_wire(header.leader_epoch).ok_or(BadFrame::Batch)?;
    if header.len != len || header.last_offset_delta > i32::MAX as u32 {
        return Err(BadFrame::Batch);
    }
    // The batch's last offset must be a valid offset too.
    if base.0.checked_add(header.offsets()).is_none_or(|end| i64::try_from(end).is_err()) {
        return Err(BadFrame::Batch);
    }
    Ok((base, epoch, header))
}

/// Checks the order of frames while a segment is read from its beginning. Offsets must begin at the segment's base and
/// have no gaps, unless the segment was compacted. Leader epochs must never decrease.
#[derive(Clone, Copy, Debug)]
pub struct FrameOrderChecker {
    gaps: bool,
    end: Offset,
    epoch: LeaderEpoch,
}

impl FrameOrderChecker {
    /// Creates a checker that starts at the segment's base offset and allows gaps only in a compacted segment.
    pub fn new(name: &SegmentName) -> Self {
        Self { gaps: name.compactions() > 0, end: name.base, epoch: LeaderEpoch(0) }
    }

    /// Checks that `frame` correctly follows the frames checked so far.
    pub fn check(&mut self, frame: &Frame) -> Result<(), BadFrame> {
        if frame.base < self.end || (frame.base > self.end && !self.gaps) {
            return Err(BadFrame::Offset { expected: self.end, found: frame.base });
        }
        if frame.epoch < self.epoch {
            return Err(BadFrame::Epoch { last: self.epoch, found: frame.epoch });
        }
        self.end = frame.end();
        self.epoch = frame.epoch;
        Ok(())
    }

    /// Returns the offset after the last frame so far, or the segment's base offset if there was none.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns the leader epoch of the last frame so far, or 0 if there was none.
    pub fn epoch(&self) -> LeaderEpoch {
        self.epoch
    }
}

/// Position at which the first frame of every segment begins.
pub const FIRST_FRAME: u64 = SEGMENT_HEADER_BYTES as u64;
