//! Goes through a segment, checks every bit, and reports the offsets that its damaged parts held.
//!
//! The walk trusts no index. Behind damage it looks for the next frame byte by byte, so that damage to one batch costs
//! one batch. The CRC of a frame is seeded with the segment's name, so other bytes do not pass for one. A batch of another
//! history counts as damage.

use std::ops::Range;

use bytes::Bytes;

use crate::batch::{self, MAGIC};
use crate::ids::Offset;
use crate::log::disk::{DiskError, SegmentName};
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::{FRAME_HEADER_BYTES, Seed, SegmentHeader};
use crate::log::segment::scan::{BadFrame, FIRST_FRAME, Frame, FrameCheckLevel, ScanResult, Scanner};
use crate::log::stored_epochs::StoredEpochs;

const WINDOW_BYTES: usize = 256 * 1024;
/// Position of a batch's format version in its frame.
const MAGIC_AT: usize = FRAME_HEADER_BYTES + batch::MAGIC_AT;

#[derive(Debug)]
pub(in crate::log) struct SegmentWalk {
    pub name: SegmentName,
    pub segment: SegmentMeta,
    is_log_compacted: bool,
    position: u64,
    /// The offset after the last batch or gap that was reported.
    next: Offset,
    /// Whether bytes were skipped since then.
    has_skipped: bool,
    /// The file's bytes from `position` on, as far as they were read.
    window: Bytes,
    requested_bytes: usize,
    is_at_eof: bool,
}

#[derive(Debug)]
pub(in crate::log) enum SegmentWalkStep {
    /// Read this part of the segment, and pass the result to [`SegmentWalk::on_read`].
    Read {
        position: u64,
        len: u32,
    },
    Batch(Frame, Bytes),
    /// These offsets are damaged or missing. The range is empty if the damaged bytes held no batch.
    Gap(Range<Offset>),
    End,
}

impl SegmentWalk {
    pub fn new(name: SegmentName, segment: SegmentMeta, is_log_compacted: bool) -> Self {
        let (next, window) = (segment.base, Bytes::new());
        Self {
            name,
            segment,
            is_log_compacted,
            position: 0,
            next,
            has_skipped: false,
            window,
            requested_bytes: 0,
            is_at_eof: false,
        }
    }

    pub fn step(&mut self, history: &StoredEpochs) -> SegmentWalkStep {
        let seed = Seed::of_segment(&self.name);
        while self.position < self.segment.bytes {
            let scan =
                |check| Scanner::new(seed, check, &self.window, self.position, self.segment.bytes).scan();
            let scanned = match self.position {
                0 if self.window.len() < FIRST_FRAME as usize => {
                    ScanResult::Incomplete { need: FIRST_FRAME as usize }
                }
                0 => {
                    let header = SegmentHeader::parse_of(&self.name, &self.window);
                    let is_outdated = self.is_outdated(history);
                    self.has_skipped = header.is_err() || is_outdated;
                    self.advance(if is_outdated { self.segment.bytes } else { FIRST_FRAME });
                    continue;
                }
                _ => scan(FrameCheckLevel::All),
            };
            let skipped = match scanned {
                ScanResult::Frame(frame) if history.excludes(&self.window[frame.batch.clone()]) => {
                    frame.end_position() - self.position
                }
                ScanResult::Frame(frame) if self.next <= frame.base && frame.end() <= self.segment.end => {
                    return self.gap_before(frame.base).unwrap_or_else(|| self.take(frame));
                }
                ScanResult::Incomplete { .. } if self.is_at_eof => self.segment.bytes,
                ScanResult::Incomplete { need } => {
                    let left = usize::try_from(self.segment.bytes - self.position).unwrap_or(usize::MAX);
                    self.requested_bytes = WINDOW_BYTES.max(need).min(left);
                    let len = u32::try_from(self.requested_bytes).expect("a batch has at most 2^31 bytes");
                    return SegmentWalkStep::Read { position: self.position, len };
                }
                ScanResult::Bad(BadFrame::Records) => match scan(FrameCheckLevel::Headers) {
                    ScanResult::Frame(frame) => frame.end_position() - self.position,
                    _ => unreachable!("the records are checked after the headers"),
                },
                _ => {
                    let later = self.window.get(MAGIC_AT + 1..).unwrap_or_default();
                    1 + later.iter().position(|&byte| byte == MAGIC).unwrap_or(later.len()) as u64
                }
            };
            self.has_skipped = true;
            self.advance(skipped);
        }
        self.gap_before(self.segment.end).unwrap_or(SegmentWalkStep::End)
    }

    /// Whether the file is an earlier one of the same name, from before a replica copied its log anew. Its epochs may be
    /// right, but it brings back what compaction has removed: deleted keys, and records whose abort is forgotten.
    fn is_outdated(&self, history: &StoredEpochs) -> bool {
        self.is_log_compacted && !history.0.is_empty() && self.segment.succeeds(self.name, &self.window)
    }

    /// Reports the offsets before `offset` that no batch held, unless compaction has removed them.
    fn gap_before(&mut self, offset: Offset) -> Option<SegmentWalkStep> {
        let is_gap =
            std::mem::take(&mut self.has_skipped) || (self.next < offset && self.name.compactions() == 0);
        is_gap.then(|| SegmentWalkStep::Gap(std::mem::replace(&mut self.next, offset)..offset))
    }

    fn take(&mut self, frame: Frame) -> SegmentWalkStep {
        let batch = self.window.slice(frame.batch.clone());
        self.next = frame.end();
        self.advance(frame.end_position() - self.position);
        SegmentWalkStep::Batch(frame, batch)
    }

    fn advance(&mut self, bytes: u64) {
        self.position += bytes;
        let kept = usize::try_from(bytes).unwrap_or(usize::MAX).min(self.window.len());
        self.window = self.window.slice(kept..);
    }

    /// Takes the result of the last [`SegmentWalkStep::Read`].
    ///
    /// # Errors
    /// Returns an error that says nothing about the file, such as a lack of descriptors.
    pub fn on_read(&mut self, result: Result<Bytes, DiskError>) -> Result<(), DiskError> {
        self.window = match result {
            Ok(bytes) => bytes,
            Err(DiskError::Missing) => Bytes::new(),
            Err(error) if error.is_corruption() => {
                (self.window, self.has_skipped) = (Bytes::new(), true);
                self.position += self.requested_bytes as u64;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.is_at_eof = self.window.len() < self.requested_bytes;
        Ok(())
    }
}
