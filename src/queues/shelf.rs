//! The batches whose records are likely to be delivered soon, and the cutting of batches to the records that a worker
//! has locked. Without that, a large batch would travel to each worker that has a part of it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use highwater_shards::batch::{self, Attributes, BatchHeader, Compression, Rebuilt, Record, Records};

/// The bits of a batch's attributes that name its codec.
const CODEC: u16 = 0b111;

#[derive(Debug)]
pub(crate) struct Batch {
    pub header: BatchHeader,
    stored: Bytes,
    plain: Bytes,
    /// Each record's offset delta, and its end in `plain`.
    ends: Vec<(u32, u32)>,
}

impl Batch {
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
        let plain = if is_part { stored.slice_ref(plain) } else { unpacked.into() };
        Ok(Self { header, stored, plain, ends })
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
        let new = Rebuilt {
            attributes: Attributes(self.header.attributes.0 & !CODEC),
            base_timestamp_ms: self.header.base_timestamp_ms,
            max_timestamp_ms: self.header.max_timestamp_ms,
            records: positions.len() as u32,
            body: &Vec::from_iter(positions.iter().map(|at| self.encoded(*at))).concat(),
        };
        batch::put_rebuilt(out, &self.stored, new);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Shelf {
    batches: BTreeMap<u64, Arc<Batch>>,
    bytes: usize,
}

impl Shelf {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn find(&self, offset: u64) -> Option<(&Arc<Batch>, usize)> {
        let (_, batch) = self.batches.range(..=offset).next_back()?;
        Some((batch, batch.position(offset)?))
    }

    pub fn insert(&mut self, batch: &Arc<Batch>) {
        self.bytes += batch.bytes();
        self.bytes -=
            self.batches.insert(batch.offsets().start, Arc::clone(batch)).map_or(0, |old| old.bytes());
    }

    /// Drops the batches that are not needed: all of them, or those in front.
    pub fn prune(&mut self, is_thorough: bool, is_needed: impl Fn(Range<u64>) -> bool) {
        let all = self.batches.values().map(|batch| (batch.offsets().start, is_needed(batch.offsets())));
        let unneeded =
            all.take_while(|(_, is_needed)| is_thorough || !is_needed).filter(|(_, is_needed)| !is_needed);
        for base in Vec::from_iter(unneeded.map(|(base, _)| base)) {
            self.bytes -= self.batches.remove(&base).map_or(0, |batch| batch.bytes());
        }
    }

    /// Drops batches from the back until the rest fits, but not those with these offsets.
    pub fn shrink(&mut self, bytes_max: usize, kept: [Option<u64>; 2]) {
        let is_kept = |batch: &Batch| kept.iter().flatten().any(|offset| batch.offsets().contains(offset));
        while self.bytes > bytes_max
            && let Some((&base, _)) = self.batches.iter().rev().find(|(_, batch)| !is_kept(batch))
        {
            self.bytes -= self.batches.remove(&base).map_or(0, |batch| batch.bytes());
        }
    }
}
