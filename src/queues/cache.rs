//! The batches whose records are likely to be delivered soon, and the cutting of batches to the records that a worker
//! has locked. Without that, a large batch would travel to each worker that has a part of it.
//!
//! A record whose batch is too large to keep, or which comes from a page, is in the cache as a *copy*.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use highwater_shards::batch::{
    self, Attributes, BatchHeader, BatchWriter, Compression, RebuiltBatch, Record, Records,
};
use serde::{Deserialize, Serialize};

/// The bits of a batch's attributes that name its codec.
const CODEC: u16 = 0b111;
const LOG_APPEND_TIME: u16 = 0b1000;
/// Where a batch's header has its last offset delta.
const LAST_DELTA: Range<usize> = 23..27;
/// The memory of a copy besides its record.
pub(crate) const COPY_OVERHEAD_BYTES: usize = 72;

/// What a copy keeps of its batch. The encoded record follows it. Pages store copies, so this is format 2 of the ledger.
#[derive(Serialize, Deserialize)]
struct CopyHeader {
    offset_delta: u32,
    leader_epoch: i32,
    attributes: u16,
    base_timestamp_ms: i64,
}

#[derive(Debug)]
pub(crate) struct UnpackedBatch {
    pub header: BatchHeader,
    stored: Bytes,
    plain: Bytes,
    /// Each record's offset delta, and its end in `plain`.
    ends: Vec<(u32, u32)>,
}

impl UnpackedBatch {
    pub fn unpack(header: BatchHeader, bytes: &[u8]) -> Result<Self, String> {
        let unreadable =
            |why: &dyn std::fmt::Display| format!("the batch at offset {}: {why}", header.base_offset);
        // A slice would keep a whole block of the log in memory.
        let (stored, mut unpacked) = (Bytes::copy_from_slice(bytes), Vec::new());
        let plain = batch::plain_records(&header, &stored, batch::UNPACKED_BYTES_MAX, &mut unpacked);
        let (plain, mut end) = (plain.map_err(|why| unreadable(&why))?, 0);
        let mut ends = Vec::with_capacity(plain.len().min(header.records as usize));
        for record in Records::new(&header, plain) {
            let record = record.map_err(|why| unreadable(&why))?;
            end += record.bytes.len() as u32;
            ends.push((record.offset_delta, end));
        }
        let is_part = header.attributes.compression() == Some(Compression::None);
        let plain = if is_part { stored.slice_ref(plain) } else { unpacked.into_boxed_slice().into() };
        Ok(Self { header, stored, plain, ends })
    }

    /// Returns a batch with only this record, or `None` if the bytes are no copy of one at `offset`.
    fn of_copy(offset: u64, copy: &[u8]) -> Option<Self> {
        static EMPTY: LazyLock<Bytes> =
            LazyLock::new(|| BatchWriter::default().finish(Attributes::default(), None));
        let (own, body) = postcard::take_from_bytes::<CopyHeader>(copy).ok()?;
        let mut header: [u8; batch::HEADER_BYTES] = *EMPTY.first_chunk()?;
        header[..8].copy_from_slice(&offset.checked_sub(own.offset_delta.into())?.to_be_bytes());
        header[12..16].copy_from_slice(&own.leader_epoch.to_be_bytes());
        header[LAST_DELTA].copy_from_slice(&own.offset_delta.to_be_bytes());
        let new = RebuiltBatch {
            attributes: Attributes(own.attributes & LOG_APPEND_TIME),
            base_timestamp_ms: own.base_timestamp_ms,
            max_timestamp_ms: own.base_timestamp_ms,
            records: 1,
            body,
        };
        let mut bytes = Vec::with_capacity(header.len() + body.len());
        batch::put_rebuilt(&mut bytes, &header, new);
        let batch = Self::unpack(batch::parse_header(&bytes).ok()?, &bytes).ok()?;
        (batch.ends == [(own.offset_delta, body.len() as u32)]).then_some(batch)
    }

    fn put_copy(&self, out: &mut Vec<u8>, at: usize) {
        let own = CopyHeader {
            offset_delta: self.ends[at].0,
            leader_epoch: self.header.leader_epoch,
            attributes: self.header.attributes.0 & LOG_APPEND_TIME,
            base_timestamp_ms: self.header.timestamp_ms(0),
        };
        let (mut buffer, record) = ([0; 24], self.encoded(at));
        let own = postcard::to_slice(&own, &mut buffer).expect("four numbers fit");
        out.reserve_exact(own.len() + record.len());
        out.extend_from_slice(own);
        out.extend_from_slice(record);
    }

    pub fn offsets(&self) -> Range<u64> {
        let base = self.header.base_offset.cast_unsigned();
        base..base + self.header.offsets()
    }

    pub fn bytes(&self) -> usize {
        let is_part = self.header.attributes.compression() == Some(Compression::None);
        256 + self.stored.len() + 8 * self.ends.len() + if is_part { 0 } else { self.plain.len() }
    }

    /// Returns the position and the offset of each record from `offset` on.
    pub fn records_from(&self, offset: u64) -> impl Iterator<Item = (usize, u64)> {
        let base = self.offsets().start;
        let first = self.ends.partition_point(|(delta, _)| base + u64::from(*delta) < offset);
        (first..self.ends.len()).map(move |at| (at, base + u64::from(self.ends[at].0)))
    }

    pub fn position(&self, offset: u64) -> Option<usize> {
        // Most batches have no gaps.
        let delta = offset.checked_sub(self.offsets().start)?;
        if self.ends.get(delta as usize).is_some_and(|(own, _)| u64::from(*own) == delta) {
            return Some(delta as usize);
        }
        self.records_from(offset).next().filter(|(_, found)| *found == offset).map(|(at, _)| at)
    }

    pub fn encoded(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before].1);
        &self.plain[start as usize..self.ends[at].1 as usize]
    }

    pub fn record(&self, at: usize) -> Record<'_> {
        Records::new(&self.header, self.encoded(at)).next().and_then(Result::ok).expect("it was read before")
    }

    /// Appends a batch with only these records, as compaction would leave it.
    pub fn put(&self, out: &mut Vec<u8>, positions: &[usize]) {
        if positions.len() == self.ends.len() {
            return out.extend_from_slice(&self.stored);
        }
        let new = RebuiltBatch {
            attributes: Attributes(self.header.attributes.0 & !CODEC),
            base_timestamp_ms: self.header.base_timestamp_ms,
            max_timestamp_ms: self.header.max_timestamp_ms,
            records: positions.len() as u32,
            body: &Vec::from_iter(positions.iter().map(|at| self.encoded(*at))).concat(),
        };
        // Clients pass over all offsets of a batch, and more of its records may follow in the same response.
        let mut header: [u8; batch::HEADER_BYTES] = *self.stored.first_chunk().expect("it was parsed");
        header[LAST_DELTA].copy_from_slice(&self.ends[positions[positions.len() - 1]].0.to_be_bytes());
        batch::put_rebuilt(out, &header, new);
    }
}

#[derive(Debug, Default)]
pub(crate) struct DeliveryCache {
    batches: BTreeMap<u64, Arc<UnpackedBatch>>,
    copies: BTreeMap<u64, Box<[u8]>>,
    bytes: usize,
}

impl DeliveryCache {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn batches(&self) -> impl DoubleEndedIterator<Item = &Arc<UnpackedBatch>> {
        self.batches.values()
    }

    pub fn has_batch(&self, batch: &UnpackedBatch) -> bool {
        self.batches.contains_key(&batch.offsets().start)
    }

    fn in_batch(&self, offset: u64) -> Option<(&Arc<UnpackedBatch>, usize)> {
        let (_, batch) = self.batches.range(..=offset).next_back()?;
        Some((batch, batch.position(offset)?))
    }

    /// Returns the size of a record, if it is here.
    pub fn size(&self, offset: u64) -> Option<usize> {
        let of_copy = || self.copies.get(&offset).map(|copy| copy.len());
        self.in_batch(offset).map(|(batch, at)| batch.encoded(at).len()).or_else(of_copy)
    }

    pub fn has(&self, offset: u64) -> bool {
        self.size(offset).is_some()
    }

    pub fn find(&self, offset: u64) -> Option<(Arc<UnpackedBatch>, usize)> {
        let of_copy = || Some((Arc::new(UnpackedBatch::of_copy(offset, self.copies.get(&offset)?)?), 0));
        self.in_batch(offset).map(|(batch, at)| (Arc::clone(batch), at)).or_else(of_copy)
    }

    /// Appends a copy of a record, if that is here and not too large.
    pub fn put_copy(&self, out: &mut Vec<u8>, offset: u64, bytes_max: usize) {
        match (self.in_batch(offset), self.copies.get(&offset)) {
            (Some((batch, at)), _) if batch.encoded(at).len() <= bytes_max => batch.put_copy(out, at),
            (_, Some(copy)) if copy.len() <= bytes_max => out.extend_from_slice(copy),
            _ => {}
        }
    }

    pub fn insert(&mut self, batch: &Arc<UnpackedBatch>) {
        self.remove(batch);
        self.bytes += batch.bytes();
        self.batches.insert(batch.offsets().start, Arc::clone(batch));
    }

    pub fn remove(&mut self, batch: &UnpackedBatch) {
        self.bytes -= self.batches.remove(&batch.offsets().start).map_or(0, |old| old.bytes());
    }

    pub fn copy_from(&mut self, batch: &UnpackedBatch, at: usize) {
        let mut copy = Vec::new();
        batch.put_copy(&mut copy, at);
        self.insert_copy(batch.offsets().start + u64::from(batch.ends[at].0), copy.into());
    }

    pub fn insert_copy(&mut self, offset: u64, copy: Box<[u8]>) {
        self.bytes += COPY_OVERHEAD_BYTES + copy.len();
        self.bytes -= self.copies.insert(offset, copy).map_or(0, |old| COPY_OVERHEAD_BYTES + old.len());
    }

    pub fn remove_copy(&mut self, offset: u64) {
        if !self.copies.is_empty() {
            self.bytes -= self.copies.remove(&offset).map_or(0, |old| COPY_OVERHEAD_BYTES + old.len());
        }
    }

    /// Drops copies from the back until the rest fits, but not those with these offsets.
    pub fn shrink_copies(&mut self, bytes_max: usize, kept: &[Option<u64>]) {
        while self.bytes > bytes_max
            && let Some(&offset) = self.copies.keys().rfind(|offset| !kept.contains(&Some(**offset)))
        {
            self.remove_copy(offset);
        }
    }
}
