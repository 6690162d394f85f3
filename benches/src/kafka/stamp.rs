//! The stamp at the start of each value in an end-to-end run.
//!
//! | bytes | field, big-endian |
//! |---|---|
//! | 2 | the producer |
//! | 4 | the record's number among those of this producer for this partition, wrapping |
//! | 6 | when the record was due, in nanoseconds since the run's start, wrapping |
//! | 4 | a checksum of these fields, the rest of the value, the key, the partition and the run's id |

use crc_fast::crc32_iscsi;

use super::batch::FetchedRecord;
use super::values::GOLDEN;

pub const STAMP_BYTES: usize = 16;
const DUE_MASK: u64 = (1 << 48) - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordStamp {
    pub producer: u16,
    pub number: u32,
    pub due_ns: u64,
}

/// Writes and checks the stamps of one partition in one run.
#[derive(Clone, Copy)]
pub struct Stamper {
    seed: u64,
}

impl Stamper {
    pub fn new(run_id: u64, partition: i32) -> Stamper {
        Stamper { seed: mix(mix(GOLDEN, run_id), partition as u64) }
    }

    /// `rest_crc` is the CRC-32C of what follows the stamp in the value.
    pub fn write(self, stamp: RecordStamp, key: Option<u64>, rest_crc: u32) -> [u8; STAMP_BYTES] {
        let fields = u128::from(stamp.producer) << 112
            | u128::from(stamp.number) << 80
            | u128::from(stamp.due_ns & DUE_MASK) << 32;
        (fields | u128::from(self.checksum(fields, key, rest_crc))).to_be_bytes()
    }

    /// Returns `None` unless the record is as this run has sent it. It was due within a day of `near_ns`.
    pub fn read(self, record: FetchedRecord<'_>, near_ns: u64) -> Option<RecordStamp> {
        let (stamp, rest) = record.value.split_first_chunk()?;
        let key = record.key.map(|key| key.try_into().map(u64::from_be_bytes)).transpose().ok()?;
        let stamp = u128::from_be_bytes(*stamp);
        let fields = stamp >> 32 << 32;
        let later_ns = (((fields >> 32) as u64).wrapping_sub(near_ns) << 16) as i64 >> 16;
        (stamp as u32 == self.checksum(fields, key, crc32_iscsi(rest))).then(|| RecordStamp {
            producer: (fields >> 112) as u16,
            number: (fields >> 80) as u32,
            due_ns: near_ns.saturating_add_signed(later_ns),
        })
    }

    fn checksum(self, fields: u128, key: Option<u64>, rest_crc: u32) -> u32 {
        let hash = mix(mix(self.seed, (fields >> 64) as u64), fields as u64 | u64::from(rest_crc));
        mix(hash, key.unwrap_or(u64::MAX)) as u32
    }
}

fn mix(hash: u64, word: u64) -> u64 {
    let product = u128::from(hash ^ word) * u128::from(GOLDEN);
    (product >> 64) as u64 ^ product as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_holds_only_for_its_own_bytes_key_partition_and_run() {
        let stamp = RecordStamp { producer: 7, number: u32::MAX, due_ns: 3 * DUE_MASK };
        let value = [&Stamper::new(1, 2).write(stamp, Some(5), crc32_iscsi(b"rest"))[..], b"rest"].concat();
        let read = |run, partition, key: Option<u64>, value: &[u8]| {
            let key = key.map(u64::to_be_bytes);
            let record = FetchedRecord { key: key.as_ref().map(|key| &key[..]), value };
            Stamper::new(run, partition).read(record, stamp.due_ns + 9)
        };
        assert_eq!(read(1, 2, Some(5), &value), Some(stamp));
        for (run, partition, key) in [(0, 2, Some(5)), (1, 3, Some(5)), (1, 2, Some(4)), (1, 2, None)] {
            assert_eq!(read(run, partition, key, &value), None);
        }
        for bit in 0..value.len() * 8 {
            let mut changed = value.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(1, 2, Some(5), &changed), None);
            assert_eq!(read(1, 2, Some(5), &value[..bit / 8]), None);
        }
    }
}
