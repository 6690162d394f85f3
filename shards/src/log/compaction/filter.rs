//! Decides which records to keep when a batch is compacted, and builds the new batch. This module does no I/O.

use std::collections::BTreeSet;

use super::super::segment::scan::Frame;
use super::keys::KeyMap;
use crate::batch::codec::{self, CodecError};
use crate::batch::{
    BatchError, BatchHeader, Compression, HEADER_BYTES, RebuiltBatch, Records, TimestampType, plain_records,
    put_header_only, put_rebuilt,
};
use crate::ids::{Offset, ProducerId};
use crate::transaction::ledger::Ledger;

/// The state and settings that decide which records compaction keeps.
#[derive(Debug)]
pub(super) struct RecordFilter {
    pub keys: KeyMap,
    /// The offset range that is being compacted for the first time. Only keys in this range can supersede older
    /// records.
    pub dirty: std::ops::Range<Offset>,
    pub now_ms: i64,
    pub tombstone_ms: i64,
    pub decompressed_bytes_max: usize,
    pub batch_bytes_max: usize,
    pub ledger: Ledger,
    pub removes_markers: bool,
    /// Tombstones and markers stay in the batches that end after this offset.
    pub removable: Offset,
    /// The producers whose next commit or abort marker must stay, because records of that transaction survived
    /// compaction.
    pub unmarked: BTreeSet<ProducerId>,
}

/// What happens to a batch in compaction's second pass, which writes the new segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BatchRetention {
    /// The batch is copied unchanged, because this job does not need to change anything in it.
    Unchanged,
    /// The batch is replaced with its rewritten form in [`FilterBuffers::batch`]. `records` is the new record count.
    Rewritten { records: u32 },
    /// The batch is removed.
    Gone,
    /// The batch is copied unchanged, although it may hold obsolete records. Either its records cannot be read, or the
    /// rewritten batch would be too large.
    Whole,
}

/// Buffers that are reused for each batch.
#[derive(Debug, Default)]
pub(super) struct FilterBuffers {
    unpacked: Vec<u8>,
    stays: Vec<bool>,
    body: Vec<u8>,
    packed: Vec<u8>,
    pub batch: Vec<u8>,
}

/// Maximum capacity that each scratch buffer keeps between batches, in bytes. Without shrinking, the memory for one
/// huge batch would stay allocated until the job ends.
const SCRATCH_BYTES_KEPT: usize = 2 * 1024 * 1024;

impl FilterBuffers {
    /// Returns the size of the last batch's decompressed records, in bytes.
    pub fn unpacked_bytes(&self) -> usize {
        self.unpacked.len()
    }

    pub fn unpacked_mut(&mut self) -> &mut Vec<u8> {
        &mut self.unpacked
    }

    pub fn clear(&mut self) {
        for buffer in [&mut self.unpacked, &mut self.body, &mut self.packed, &mut self.batch] {
            buffer.clear();
            buffer.shrink_to(SCRATCH_BYTES_KEPT);
        }
        self.stays.clear();
        self.stays.shrink_to(SCRATCH_BYTES_KEPT);
    }
}

/// The error for a batch whose records cannot be read or rewritten.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct UnreadableBatch;

impl From<CodecError> for UnreadableBatch {
    fn from(_: CodecError) -> Self {
        Self
    }
}

impl From<BatchError> for UnreadableBatch {
    fn from(_: BatchError) -> Self {
        Self
    }
}

/// Returns the records of a batch. Compressed records are decompressed into `unpacked`.
pub(super) fn records<'a>(
    header: &BatchHeader,
    batch: &'a [u8],
    bytes_max: usize,
    unpacked: &'a mut Vec<u8>,
) -> Result<Records<'a>, UnreadableBatch> {
    Ok(Records::new(header, plain_records(header, batch, bytes_max, unpacked)?))
}

/// Handles a batch that loses all its records. If `header_stays` is set, writes a header-only version of the batch to
/// `out`. Otherwise returns `BatchRetention::Gone`.
fn emptied(header: &BatchHeader, batch: &[u8], header_stays: bool, out: &mut Vec<u8>) -> BatchRetention {
    if !header_stays {
        return BatchRetention::Gone;
    }
    put_header_only(out, header, batch);
    BatchRetention::Rewritten { records: 0 }
}

impl RecordFilter {
    /// Decides whether to keep, rewrite or remove the batch in `frame`.
    ///
    /// - `header_stays`: keep the header even if all records are removed.
    /// - `is_behind_whole`: an earlier batch could not be compacted. New tombstones must then stay, because the values
    ///   that they delete may still exist.
    pub fn retention(
        &self,
        frame: &Frame,
        batch: &[u8],
        header_stays: bool,
        is_behind_whole: bool,
        scratch: &mut FilterBuffers,
    ) -> BatchRetention {
        scratch.clear();
        let header = &frame.header;
        if frame.base >= self.dirty.end {
            return BatchRetention::Unchanged;
        }
        if header.attributes.is_control() {
            return self.marker_retention(
                header,
                batch,
                header_stays || self.waits_for(header, frame.end()) > self.removable,
                scratch,
            );
        }
        if header.records == 0 && batch.len() == HEADER_BYTES {
            return if header_stays { BatchRetention::Unchanged } else { BatchRetention::Gone };
        }
        if self.ledger.aborted_of(header).is_some() {
            return emptied(header, batch, header_stays, &mut scratch.batch);
        }
        self.try_retention(frame, batch, header_stays, is_behind_whole, scratch)
            .unwrap_or(BatchRetention::Whole)
    }

    /// Returns how far all replicas must have compacted before the tombstones or the marker of a batch may go. A
    /// committed transaction has lost its records to later ones, which may lie anywhere in what is compacted here.
    pub fn waits_for(&self, header: &BatchHeader, end: Offset) -> Offset {
        if header.attributes.is_control() { end.max(self.dirty.end) } else { end }
    }

    /// Tracks which transactions still need their commit or abort marker. Call this for each batch that compaction
    /// keeps. `records` is the number of records left in the batch.
    pub fn on_kept(&mut self, header: &BatchHeader, records: u32) {
        let Some(producer) = header.transactional() else { return };
        if header.attributes.is_control() {
            self.unmarked.remove(&producer.id);
        } else if records > 0 {
            self.unmarked.insert(producer.id);
        }
    }

    fn marker_retention(
        &self,
        header: &BatchHeader,
        batch: &[u8],
        header_stays: bool,
        scratch: &mut FilterBuffers,
    ) -> BatchRetention {
        let is_needed = header.transactional().is_none_or(|producer| self.unmarked.contains(&producer.id));
        if is_needed || !self.removes_markers {
            return BatchRetention::Unchanged;
        }
        if let Some(horizon_ms) = header.delete_horizon_ms() {
            return if horizon_ms <= self.now_ms && !header_stays {
                BatchRetention::Gone
            } else {
                BatchRetention::Unchanged
            };
        }
        let (1, Some(Ok(record))) = (header.records, Records::new(header, &batch[HEADER_BYTES..]).next())
        else {
            return BatchRetention::Unchanged;
        };
        let base_timestamp_ms = self.now_ms.saturating_add(self.tombstone_ms);
        let (attributes, max_timestamp_ms) =
            (header.attributes.with_delete_horizon(), header.max_timestamp_ms);
        record.put_with_timestamp_delta(&mut scratch.body, max_timestamp_ms.wrapping_sub(base_timestamp_ms));
        let new =
            RebuiltBatch { attributes, base_timestamp_ms, max_timestamp_ms, records: 1, body: &scratch.body };
        put_rebuilt(&mut scratch.batch, batch, new);
        BatchRetention::Rewritten { records: 1 }
    }

    fn try_retention(
        &self,
        frame: &Frame,
        batch: &[u8],
        header_stays: bool,
        is_behind_whole: bool,
        scratch: &mut FilterBuffers,
    ) -> Result<BatchRetention, UnreadableBatch> {
        let FilterBuffers { unpacked, stays, body, packed, batch: out } = scratch;
        let header = &frame.header;
        let records = records(header, batch, self.decompressed_bytes_max, unpacked)?;
        let horizon_ms = header.delete_horizon_ms();
        let mut tombstones = 0_u32;
        let mut all_settled = true;
        for record in records.clone() {
            let record = record?;
            let offset = frame.base.plus(u64::from(record.offset_delta));
            let stay = match record.key {
                None => true,
                Some(key) => {
                    let newest = self.keys.newest(key);
                    let is_newest = newest.is_none_or(|newest| newest <= offset);
                    if is_newest && record.value.is_none() {
                        // Whether no older value of the key is left, once this job is done: an earlier job saw the
                        // deletion, or this one has it in the map.
                        let is_settled =
                            offset < self.dirty.start || (newest == Some(offset) && !is_behind_whole);
                        let goes = is_settled
                            && frame.end() <= self.removable
                            && horizon_ms.is_some_and(|at| at <= self.now_ms);
                        tombstones += u32::from(!goes);
                        // If an earlier job has seen this deletion and set no horizon,
                        // it had a reason that is no longer known. So none is set now.
                        all_settled &= is_settled && offset >= self.dirty.start;
                        !goes
                    } else {
                        is_newest
                    }
                }
            };
            stays.push(stay);
        }
        assert_eq!(stays.len(), header.records as usize, "a rule keeps or drops each record");
        let left =
            u32::try_from(stays.iter().filter(|&&stay| stay).count()).expect("at most the header's number");
        let new_horizon_ms = (horizon_ms.is_none() && tombstones > 0 && all_settled)
            .then(|| self.now_ms.saturating_add(self.tombstone_ms));
        if left == header.records && new_horizon_ms.is_none() {
            return Ok(BatchRetention::Unchanged);
        }
        if left == 0 {
            return Ok(emptied(header, batch, header_stays, out));
        }
        let base_timestamp_ms = new_horizon_ms.unwrap_or(header.base_timestamp_ms);
        let mut max_timestamp_ms = -1;
        for (record, _) in records.zip(&*stays).filter(|(_, stay)| **stay) {
            let record = record?;
            let timestamp_ms = header.base_timestamp_ms.wrapping_add(record.timestamp_delta_ms);
            max_timestamp_ms = max_timestamp_ms.max(timestamp_ms);
            if new_horizon_ms.is_some() {
                record.put_with_timestamp_delta(body, timestamp_ms.wrapping_sub(base_timestamp_ms));
            } else {
                body.extend_from_slice(record.bytes);
            }
        }
        let mut copied = Records::new(&BatchHeader { records: left, ..*header }, body);
        assert!(copied.all(|record| record.is_ok()), "the new batch has as many records as were kept");
        if header.attributes.timestamp_type() == TimestampType::LogAppend {
            max_timestamp_ms = header.max_timestamp_ms;
        }
        let attributes = header.attributes;
        let codec = attributes.compression().ok_or(UnreadableBatch)?;
        let body = if codec == Compression::None {
            body
        } else {
            codec::compress(codec, body, packed)?;
            packed
        };
        if HEADER_BYTES + body.len() > batch.len().max(self.batch_bytes_max) {
            return Err(UnreadableBatch);
        }
        let attributes = if new_horizon_ms.is_some() { attributes.with_delete_horizon() } else { attributes };
        let new = RebuiltBatch { attributes, base_timestamp_ms, max_timestamp_ms, records: left, body };
        put_rebuilt(out, batch, new);
        Ok(BatchRetention::Rewritten { records: left })
    }
}
