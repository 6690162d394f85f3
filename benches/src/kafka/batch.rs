//! Writes the record batches (magic 2) that a run produces, and reads those that it fetches.
//!
//! Byte layout: <https://kafka.apache.org/documentation/#recordbatch>.

use crc_fast::crc32_iscsi;

use super::values::random_bytes;

/// Bytes of a batch before its first record.
const HEADER_BYTES: usize = 61;
const LENGTH_AT: usize = 8;
const MAGIC_AT: usize = 16;
const CRC_AT: usize = 17;
/// Position of the attributes. The checksum covers the attributes and all bytes after them.
const ATTRIBUTES_AT: usize = 21;
const LAST_OFFSET_DELTA_AT: usize = 23;
const COUNT_AT: usize = 57;

#[derive(Clone, Copy, Debug)]
pub struct BatchOrigin {
    pub timestamp_ms: i64,
    /// Id of an idempotent producer. This and the next two fields are -1 without idempotence.
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub sequence: i32,
}

impl BatchOrigin {
    pub fn plain(timestamp_ms: i64) -> BatchOrigin {
        BatchOrigin { timestamp_ms, producer_id: -1, producer_epoch: -1, sequence: -1 }
    }
}

/// Appends one batch to a buffer.
pub struct BatchWriter<'a> {
    out: &'a mut Vec<u8>,
    start: usize,
    records: i32,
}

impl<'a> BatchWriter<'a> {
    pub fn begin(out: &'a mut Vec<u8>, origin: BatchOrigin) -> BatchWriter<'a> {
        let start = out.len();
        out.extend_from_slice(&0i64.to_be_bytes());
        out.extend_from_slice(&0i32.to_be_bytes());
        out.extend_from_slice(&(-1i32).to_be_bytes());
        out.push(2);
        out.extend_from_slice(&0u32.to_be_bytes());
        out.extend_from_slice(&0i16.to_be_bytes());
        out.extend_from_slice(&0i32.to_be_bytes());
        out.extend_from_slice(&origin.timestamp_ms.to_be_bytes());
        out.extend_from_slice(&origin.timestamp_ms.to_be_bytes());
        out.extend_from_slice(&origin.producer_id.to_be_bytes());
        out.extend_from_slice(&origin.producer_epoch.to_be_bytes());
        out.extend_from_slice(&origin.sequence.to_be_bytes());
        out.extend_from_slice(&0i32.to_be_bytes());
        assert_eq!(out.len() - start, HEADER_BYTES);
        BatchWriter { out, start, records: 0 }
    }

    /// Adds a record whose value is `stamp` followed by `rest`.
    #[inline]
    pub fn push(&mut self, key: Option<u64>, stamp: &[u8], rest: &[u8]) {
        let (offset_delta, value_bytes) = (self.records as usize, stamp.len() + rest.len());
        let key_bytes = key.map_or(0, |key| size_of_val(&key));
        // The attributes, the timestamp's delta, the key's length and the number of headers take one byte each.
        let length = 4 + varint_bytes(offset_delta) + key_bytes + varint_bytes(value_bytes) + value_bytes;
        put_varint(self.out, length as i64);
        self.out.extend_from_slice(&[0, 0]);
        put_varint(self.out, offset_delta as i64);
        put_varint(self.out, key.map_or(-1, |_| key_bytes as i64));
        if let Some(key) = key {
            self.out.extend_from_slice(&key.to_be_bytes());
        }
        put_varint(self.out, value_bytes as i64);
        self.out.extend_from_slice(stamp);
        self.out.extend_from_slice(rest);
        self.out.push(0);
        self.records += 1;
    }

    pub fn finish(self) {
        assert!(self.records > 0);
        let batch = &mut self.out[self.start..];
        let length = (batch.len() - LENGTH_AT - 4) as i32;
        for (at, value) in
            [(LENGTH_AT, length), (LAST_OFFSET_DELTA_AT, self.records - 1), (COUNT_AT, self.records)]
        {
            batch[at..at + 4].copy_from_slice(&value.to_be_bytes());
        }
        let crc = crc32_iscsi(&batch[ATTRIBUTES_AT..]);
        batch[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_be_bytes());
    }
}

/// Returns a batch of records with random values, and without keys or a producer.
pub fn random(records: usize, value_bytes: usize, timestamp_ms: i64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = BatchWriter::begin(&mut bytes, BatchOrigin::plain(timestamp_ms));
    (0..records).for_each(|_| writer.push(None, &[], &random_bytes(value_bytes)));
    writer.finish();
    bytes
}

fn varint_bytes(value: usize) -> usize {
    (value << 1 | 1).ilog2() as usize / 7 + 1
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut zigzag = ((value << 1) ^ (value >> 63)) as u64;
    while zigzag >= 0x80 {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    out.push(zigzag as u8);
}

/// One batch of a fetch answer.
#[derive(Clone, Copy, Debug)]
pub struct FetchedBatch<'a> {
    pub base_offset: i64,
    pub last_offset: i64,
    pub records: u64,
    /// The whole batch.
    pub bytes: &'a [u8],
}

#[derive(Clone, Copy, Debug)]
pub struct FetchedRecord<'a> {
    pub key: Option<&'a [u8]>,
    pub value: &'a [u8],
}

impl<'a> FetchedBatch<'a> {
    pub fn has_its_checksum(&self) -> bool {
        u32::from_be_bytes(field(self.bytes, CRC_AT)) == crc32_iscsi(&self.bytes[ATTRIBUTES_AT..])
    }

    pub fn is_compressed(&self) -> bool {
        u16::from_be_bytes(field(self.bytes, ATTRIBUTES_AT)) & 0b111 != 0
    }

    /// Returns the records up to the first that does not parse. A compressed batch gives none.
    pub fn records(&self) -> impl Iterator<Item = FetchedRecord<'a>> + use<'a> {
        let mut rest = if self.is_compressed() { &[] } else { &self.bytes[HEADER_BYTES..] };
        std::iter::from_fn(move || {
            let mut record = take_bytes(&mut rest)??.get(1..)?;
            take_varint(&mut record)?;
            take_varint(&mut record)?;
            let key = take_bytes(&mut record)?;
            Some(FetchedRecord { key, value: take_bytes(&mut record)?.unwrap_or_default() })
        })
    }
}

/// Iterates over the complete batches at the start of `records`. A broker may truncate the last batch of a Fetch
/// answer. Such a partial batch is skipped.
pub fn walk(records: &[u8]) -> impl Iterator<Item = FetchedBatch<'_>> {
    let mut rest = records;
    std::iter::from_fn(move || {
        let header = rest.first_chunk::<HEADER_BYTES>()?;
        let length = i32::from_be_bytes(field(header, LENGTH_AT));
        let total = usize::try_from(length).ok()?.checked_add(LENGTH_AT + 4)?;
        if header[MAGIC_AT] != 2 || total < HEADER_BYTES || total > rest.len() {
            return None;
        }
        let base_offset = i64::from_be_bytes(field(header, 0));
        let last_delta = i32::from_be_bytes(field(header, LAST_OFFSET_DELTA_AT));
        let count = i32::from_be_bytes(field(header, COUNT_AT));
        let (bytes, after) = rest.split_at(total);
        rest = after;
        Some(FetchedBatch {
            base_offset,
            last_offset: base_offset.saturating_add(i64::from(last_delta)),
            records: u64::try_from(count).unwrap_or(0),
            bytes,
        })
    })
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("a fixed field lies within the header")
}

/// Takes a length and as many bytes. The inner `None` is a null.
fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let Ok(length) = usize::try_from(take_varint(bytes)?) else { return Some(None) };
    bytes.split_off(..length).map(Some)
}

fn take_varint(bytes: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0u64;
    for group in 0..10 {
        let byte = *bytes.split_off_first()?;
        zigzag |= u64::from(byte & 0x7f) << (7 * group);
        if byte < 0x80 {
            return Some((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use kafka_protocol::records::RecordBatchDecoder;

    #[test]
    fn the_generated_codec_reads_our_batches() {
        for (records, value_bytes) in [(1, 0), (1, 63), (1, 64), (1, 8192), (3, 100), (1000, 70)] {
            let mut bytes = bytes::Bytes::from(random(records, value_bytes, 5));
            let set = RecordBatchDecoder::decode(&mut bytes).unwrap();
            assert_eq!(set.records.len(), records);
            assert!(set.records.iter().all(|r| r.value.as_ref().map_or(0, bytes::Bytes::len) == value_bytes));
            assert_eq!(set.records[records - 1].offset, records as i64 - 1);
        }
    }

    #[test]
    fn walking_finds_batches_and_records_and_stops_at_a_cut_one() {
        let second = random(2, 4, 5);
        let log = [&random(3, 100, 5), &second, &second[..50]].concat();
        let sizes = |batch: FetchedBatch| Vec::from_iter(batch.records().map(|record| record.value.len()));
        assert_eq!(Vec::from_iter(walk(&log).map(sizes)), [vec![100; 3], vec![4; 2]]);
        assert!(walk(&log).all(|batch| batch.has_its_checksum()));
        for at in 0..log.len() {
            let mut changed = log.clone();
            changed[at] = 0xff;
            assert!(walk(&log[..at]).chain(walk(&changed)).flat_map(sizes).count() <= 10);
        }
    }
}
