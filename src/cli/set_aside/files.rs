//! Reads the batches of a node's set-aside files through the admin port, and deletes the files.

use std::collections::VecDeque;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use highwater_shards::batch::{self, BatchHeader, Record, Records};
use highwater_shards::ids::Offset;
use highwater_shards::log::adopted::{ChunkScan, ChunkScanStop, Layout};
use highwater_shards::log::disk::SegmentName;
use highwater_shards::log::segment::format::{Seed, SegmentHeader};
use highwater_shards::log::segment::scan::{BadFrame, FIRST_FRAME, FrameCheckLevel, ScanResult, Scanner};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::admin::AdminApi;
use crate::output::refused;
use highwater_admin::set_aside::{INDEX_BIT, SetAsideFile, SetAsideFolder, SetAsideRequest, partition_of};
use highwater_base::error::Failure;

/// The most files that one request deletes.
const REMOVED_MAX: usize = 64;
/// The largest batch, once it is decompressed, and the largest index.
const BYTES_MAX: usize = 1 << 30;

/// A leader epoch and an offset. Records that were appended later have a later place, even in another history.
pub(super) type EpochAndOffset = (i32, i64);

/// One node's folder, with the files that it had when it was opened. Files that come later are never deleted.
pub(super) struct NodeFolder<'a> {
    pub folder: &'a SetAsideFolder,
    files: Vec<SetAsideFile>,
}

#[derive(Clone, Copy)]
pub(super) struct SetAsideSegment<'a> {
    pub copy: &'a NodeFolder<'a>,
    pub file: &'a SetAsideFile,
    name: SegmentName,
}

pub(super) struct SetAsideBatch {
    pub header: BatchHeader,
    pub bytes: Bytes,
}

pub(super) enum BatchOrDamage {
    Batch(SetAsideBatch),
    /// A part of the file cannot be read, for this reason.
    Damage(String),
}

impl<'a> NodeFolder<'a> {
    pub fn open(node: &mut dyn AdminApi, folder: &'a SetAsideFolder) -> Result<Self, Failure> {
        Ok(Self { folder, files: request(node, folder, &SetAsideRequest::List)? })
    }

    /// Returns the segments, ordered by their first offset.
    pub fn segments(&self) -> impl Iterator<Item = SetAsideSegment<'_>> {
        self.files.iter().filter_map(move |file| {
            let name =
                SegmentName::parse(partition_of(&self.folder.folder)?, file.name.strip_suffix(".log")?)?;
            Some(SetAsideSegment { copy: self, file, name })
        })
    }

    /// Deletes the files from the first to the last, so that no transaction's records outlast its marker.
    pub fn remove(&self, node: &mut dyn AdminApi) -> Result<(), Failure> {
        let remove =
            |some: &[SetAsideFile]| request(node, self.folder, &SetAsideRequest::Remove(some.to_vec()));
        self.files.chunks(REMOVED_MAX).try_for_each(remove)
    }

    /// Appends the file's bytes from `position` on to `bytes`, until that has the length `len` or the file ends.
    fn read(
        &self,
        node: &mut dyn AdminApi,
        file: &SetAsideFile,
        position: u64,
        len: usize,
        bytes: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        while bytes.len() < len && position + (bytes.len() as u64) < file.bytes {
            let read = SetAsideRequest::Read { file: file.clone(), position: position + bytes.len() as u64 };
            let text: String = request(node, self.folder, &read)?;
            if text.is_empty() || BASE64_STANDARD.decode_vec(text, bytes).is_err() {
                return Err(refused(format!("node {} sent no valid part of a file", self.folder.node)));
            }
        }
        Ok(())
    }
}

fn request<T: DeserializeOwned>(
    node: &mut dyn AdminApi,
    of: &SetAsideFolder,
    request: &SetAsideRequest,
) -> Result<T, Failure> {
    node.post("/logs/set-aside", &json!({ "node": of.node, "folder": of.folder, "order": request }))?.read()
}

impl SetAsideBatch {
    pub fn place(&self) -> EpochAndOffset {
        (self.header.leader_epoch, self.header.base_offset)
    }

    /// Returns the records. `unpacked` holds them if the batch is compressed.
    pub fn records<'a>(&'a self, unpacked: &'a mut Vec<u8>) -> Result<Vec<Record<'a>>, String> {
        let failed = |why: String| format!("the batch at offset {}: {why}", self.header.base_offset);
        let plain = batch::plain_records(&self.header, &self.bytes, BYTES_MAX, unpacked);
        let records = Records::new(&self.header, plain.map_err(|why| failed(why.to_string()))?);
        records.collect::<Result<_, _>>().map_err(|why| failed(why.to_string()))
    }
}

/// Goes through a segment, and past its damage. It checks every bit of the batches that it returns.
pub(super) struct SetAsideReader<'a> {
    segment: SetAsideSegment<'a>,
    /// The segment's name as a follower's own writing gives it, and as it was in the partition's folder.
    names: [SegmentName; 2],
    /// Whether the file holds all that was set aside at one time, and is no part of a longer log.
    pub stands_alone: bool,
    /// For a segment that is a file of the journal: the cursor, and the end offset that its index gives.
    adopted: Option<(ChunkScan, Option<Offset>)>,
    position: u64,
    /// The file's bytes from `position` on, as far as they were read.
    window: Bytes,
    is_in_damage: bool,
    found: VecDeque<BatchOrDamage>,
}

impl<'a> SetAsideReader<'a> {
    pub fn open(node: &mut dyn AdminApi, segment: SetAsideSegment<'a>) -> Result<Self, Failure> {
        let (name, mut aside) = (segment.name, segment.name);
        aside.partition.index.0 |= INDEX_BIT;
        let mut reader = Self {
            segment,
            names: [aside, name],
            stands_alone: false,
            adopted: None,
            position: 0,
            window: Bytes::new(),
            is_in_damage: false,
            found: VecDeque::new(),
        };
        if name.is_adopted() {
            let (index, mut bytes) = (format!("{name}.index"), Vec::new());
            if let Some(file) = segment.copy.files.iter().find(|file| file.name == index) {
                segment.copy.read(node, file, 0, BYTES_MAX, &mut bytes)?;
            }
            let scan = ChunkScan::new(name);
            reader.position = scan.position;
            reader.adopted = Some((scan, Layout::parse(&name, &bytes).map(|layout| layout.segment().end)));
            return Ok(reader);
        }
        reader.fill(node, FIRST_FRAME as usize)?;
        let is_unwritten = reader.window.iter().take(FIRST_FRAME as usize).all(|byte| *byte == 0);
        reader.stands_alone = SegmentHeader::parse_of(&name, &reader.window).is_err();
        match SegmentHeader::parse_of(&aside, &reader.window) {
            // The header is written last.
            Err(_) if is_unwritten => reader.on_damage("the node still writes it, or stopped while it did"),
            Err(bad) if reader.stands_alone => reader.on_damage(bad),
            _ => {}
        }
        reader.advance(FIRST_FRAME);
        Ok(reader)
    }

    pub fn next(&mut self, node: &mut dyn AdminApi) -> Result<Option<BatchOrDamage>, Failure> {
        while self.found.is_empty() && self.position < self.segment.file.bytes {
            match self.adopted {
                Some((scan, end)) => self.scan_chunks(node, scan, end)?,
                None => self.scan_frame(node)?,
            }
        }
        if self.found.is_empty()
            && let Some((scan, end)) = self.adopted.take()
        {
            match end {
                Some(end) if scan.next >= end => {}
                Some(end) => {
                    self.on_damage(format!("the offsets from {} to {end} cannot be read", scan.next))
                }
                None => self.on_damage("its index is missing or damaged, so its end is unknown"),
            }
        }
        Ok(self.found.pop_front())
    }

    fn scan_frame(&mut self, node: &mut dyn AdminApi) -> Result<(), Failure> {
        let scan = |name: &SegmentName| {
            let (seed, end) = (Seed::of_segment(name), self.segment.file.bytes);
            Scanner::new(seed, FrameCheckLevel::All, &self.window, self.position, end).scan()
        };
        let scanned = self.names.iter().map(scan).find(|found| *found != ScanResult::Bad(BadFrame::Crc));
        match scanned.unwrap_or(ScanResult::Bad(BadFrame::Crc)) {
            ScanResult::Frame(frame) => {
                let batch =
                    SetAsideBatch { header: frame.header, bytes: self.window.slice(frame.batch.clone()) };
                self.found.push_back(BatchOrDamage::Batch(batch));
                self.is_in_damage = false;
                self.advance(frame.end_position());
            }
            ScanResult::Incomplete { need } => self.fill(node, need)?,
            // The CRC of a frame depends on the segment's name, so other bytes do not pass for the next one.
            ScanResult::Bad(bad) => {
                self.on_damage(format!("at byte {}, {bad}", self.position));
                self.advance(self.position + 1);
            }
            ScanResult::End => unreachable!("the position is within the file"),
        }
        Ok(())
    }

    fn scan_chunks(
        &mut self,
        node: &mut dyn AdminApi,
        mut scan: ChunkScan,
        end: Option<Offset>,
    ) -> Result<(), Failure> {
        let stopped = scan.scan(self.window.clone(), |_, header, bytes| {
            if end.is_none_or(|end| header.base() < Some(end)) {
                self.found.push_back(BatchOrDamage::Batch(SetAsideBatch { header: *header, bytes }));
            }
        });
        self.adopted = Some((scan, end));
        self.advance(scan.position);
        match stopped {
            ChunkScanStop::Needs(need) if self.position + need as u64 <= self.segment.file.bytes => {
                self.fill(node, need)?
            }
            _ => self.advance(self.segment.file.bytes),
        }
        Ok(())
    }

    fn on_damage(&mut self, why: impl ToString) {
        if !std::mem::replace(&mut self.is_in_damage, true) {
            self.found.push_back(BatchOrDamage::Damage(why.to_string()));
        }
    }

    fn fill(&mut self, node: &mut dyn AdminApi, len: usize) -> Result<(), Failure> {
        let mut bytes = self.window.to_vec();
        self.segment.copy.read(node, self.segment.file, self.position, len, &mut bytes)?;
        self.window = bytes.into();
        Ok(())
    }

    fn advance(&mut self, to: u64) {
        let passed = (to - self.position).min(self.window.len() as u64);
        (self.window, self.position) = (self.window.slice(passed as usize..), to);
    }
}
