//! What the checkers of services, queues and the bucket read from batches that nodes have served.

use std::ops::Range;

use highwater_shards::batch::{BatchHeader, HEADER_BYTES, Record, Records, parse_header};
use highwater_shards::ids::Offset;

/// Whether a `read_committed` consumer gets a batch, as far as its producer knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Visibility {
    #[default]
    Unknown,
    Visible,
    /// Its producer has not asked for a commit.
    Aborted,
}

pub fn header(batch: &[u8]) -> BatchHeader {
    parse_header(batch).expect("a node serves whole batches")
}

pub fn offsets(batch: &[u8]) -> Range<Offset> {
    let header = header(batch);
    let base = header.base().unwrap_or_default();
    base..base.plus(header.offsets())
}

pub fn records(batch: &[u8]) -> impl Iterator<Item = Record<'_>> {
    Records::new(&header(batch), &batch[HEADER_BYTES..])
        .map(|record| record.expect("a node serves whole records"))
}

/// Returns the number with which the record's value begins.
pub fn number(record: &Record<'_>) -> Option<usize> {
    record.value?.first_chunk().copied().map(usize::from_be_bytes)
}

/// Splits batches that lie one after the other.
pub fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || bytes.split_off(..parse_header(bytes).ok()?.len as usize))
}
