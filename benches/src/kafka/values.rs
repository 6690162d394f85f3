//! What a run's records contain: values from a pool, and keys.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use crc_fast::crc32_iscsi;
use ring::rand::{SecureRandom as _, SystemRandom};

/// This is more than the window of the usual compressors, so they do not see that the pool repeats.
const POOL_BYTES_MAX: usize = 64 << 20;
const VALUES_MAX: usize = 1 << 20;
/// The most that a batch needs for a record, besides its key and its value.
pub const RECORD_OVERHEAD_BYTES: usize = 16;
/// 2^64 divided by the golden ratio. Its multiples spread evenly, however many there are.
pub const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

pub fn random_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    SystemRandom::new().fill(&mut bytes).expect("the kernel has entropy");
    bytes
}

#[derive(Clone, Copy)]
struct PoolEntry {
    start: u32,
    end: u32,
    crc: u32,
}

/// The values that producers send in turn. There is at least one.
pub struct ValuePool {
    bytes: Vec<u8>,
    entries: Vec<PoolEntry>,
    pub mean_bytes: usize,
    /// Whether the pool has only the start of its file.
    pub is_partial: bool,
}

impl ValuePool {
    /// Has at most `count_max` values.
    pub fn random(value_bytes: usize, count_max: usize) -> ValuePool {
        let count = (POOL_BYTES_MAX / value_bytes.max(1)).min(count_max).clamp(1, VALUES_MAX);
        let bounds = (0..count).map(|nth| (nth * value_bytes, (nth + 1) * value_bytes)).collect();
        ValuePool::of(random_bytes(count * value_bytes), bounds)
    }

    /// Takes each line that is not empty as a value.
    pub fn read(path: &Path) -> Result<ValuePool> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(POOL_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .with_context(|| format!("--values {}", path.display()))?;
        ValuePool::of_lines(bytes).with_context(|| format!("--values {}", path.display()))
    }

    fn of_lines(mut bytes: Vec<u8>) -> Result<ValuePool> {
        let is_line_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
        let is_utf_16 = bytes.starts_with(b"\xFF\xFE") || bytes.starts_with(b"\xFE\xFF");
        ensure!(!is_utf_16, "the file is in UTF-16: save it as UTF-8");
        let is_cut = bytes.len() > POOL_BYTES_MAX;
        if is_cut {
            let end = bytes.iter().rposition(is_line_end);
            bytes.truncate(end.context("the first line is too long: put one value on each line")?);
        }
        let mut start = if bytes.starts_with("\u{FEFF}".as_bytes()) { 3 } else { 0 };
        let lines = bytes[start..].split(is_line_end).map(|line| {
            let bounds = (start, start + line.len());
            start += line.len() + 1;
            bounds
        });
        let mut lines = lines.filter(|(start, end)| start < end);
        let bounds = Vec::from_iter(lines.by_ref().take(VALUES_MAX));
        let is_partial = is_cut || lines.next().is_some();
        ensure!(!bounds.is_empty(), "the file has no values: put one on each line");
        Ok(ValuePool { is_partial, ..ValuePool::of(bytes, bounds) })
    }

    fn of(bytes: Vec<u8>, bounds: Vec<(usize, usize)>) -> ValuePool {
        assert!(u32::try_from(bytes.len()).is_ok());
        let total: usize = bounds.iter().map(|(start, end)| end - start).sum();
        let entry = |(start, end): (usize, usize)| PoolEntry {
            start: start as u32,
            end: end as u32,
            crc: crc32_iscsi(&bytes[start..end]),
        };
        let entries = Vec::from_iter(bounds.into_iter().map(entry));
        let mean_bytes = (total + entries.len() / 2) / entries.len();
        ValuePool { bytes, entries, mean_bytes, is_partial: false }
    }

    /// Returns where the `nth` sender begins, far from those before it.
    pub fn start_of(&self, nth: u64) -> u64 {
        scaled(nth.wrapping_mul(GOLDEN), self.entries.len() as u64)
    }

    /// Returns the values from the `first` on without end, each with its CRC-32C.
    pub fn values_from(&self, first: u64) -> impl Iterator<Item = (&[u8], u32)> {
        let rest = &self.entries[(first % self.entries.len() as u64) as usize..];
        let entries = rest.iter().chain(self.entries.iter().cycle());
        entries.map(|entry| (&self.bytes[entry.start as usize..entry.end as usize], entry.crc))
    }

    /// Returns the most bytes that so many values in a row have.
    pub fn bytes_max(&self, count: usize) -> usize {
        let lengths = |first: usize| self.values_from(first as u64).map(|(value, _)| value.len());
        let (rounds, rest) = (count / self.entries.len(), count % self.entries.len());
        let mut window: usize = lengths(0).take(rest).sum();
        let (mut total, mut largest) = (0, window);
        for (leaving, entering) in lengths(0).zip(lengths(rest)).take(self.entries.len()) {
            total += leaving;
            window = window + entering - leaving;
            largest = largest.max(window);
        }
        rounds.saturating_mul(total).saturating_add(largest)
    }
}

/// The keys `0..count`. Each belongs to one partition, as it would under a partitioner.
#[derive(Clone, Copy)]
pub struct KeySpace {
    count: u64,
    partitions: u64,
}

impl KeySpace {
    pub const KEY_BYTES: usize = size_of::<u64>();

    pub fn new(count: u64, partitions: usize) -> Result<KeySpace> {
        let partitions = partitions as u64;
        ensure!(count >= partitions, "--keys must be at least {partitions}, so that each partition has one");
        Ok(KeySpace { count, partitions })
    }

    /// Returns the key of a partition's `nth` record.
    pub fn key(&self, partition: i32, nth: u64) -> u64 {
        let own = (self.count - partition as u64).div_ceil(self.partitions);
        partition as u64 + self.partitions * scaled(nth.wrapping_mul(GOLDEN), own)
    }
}

/// Maps all `u64` evenly to `0..bound`.
fn scaled(value: u64, bound: u64) -> u64 {
    ((u128::from(value) * u128::from(bound)) >> 64) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_file_gives_its_lines_in_turn_however_it_was_saved() {
        for text in ["a\nbbb\ncc", "\u{FEFF}a\r\nbbb\r\n\r\ncc\r\n", "a\rbbb\rcc\r"] {
            let pool = ValuePool::of_lines(text.into()).unwrap();
            let values = Vec::from_iter(pool.values_from(4).take(4).map(|(value, _)| value));
            assert_eq!(values, ["bbb", "cc", "a", "bbb"].map(str::as_bytes));
            assert_eq!([1, 2, 3, 7].map(|count| pool.bytes_max(count)), [3, 5, 6, 15]);
            assert_eq!(pool.mean_bytes, 2);
        }
        assert!(ValuePool::of_lines(b"\n\r\n".into()).is_err());
        assert!(ValuePool::of_lines(b"\xFF\xFEa\0".into()).is_err());
    }

    #[test]
    fn each_key_is_used_and_stays_in_one_partition() {
        let keys = KeySpace::new(8, 3).unwrap();
        let of = |partition| BTreeSet::from_iter((0..100).map(|nth| keys.key(partition, nth)));
        assert_eq!([0, 1, 2].map(of), [[0, 3, 6].into(), [1, 4, 7].into(), [2, 5].into()]);
        assert!(KeySpace::new(2, 3).is_err());
    }
}
