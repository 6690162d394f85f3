//! Searches a stored batch for a given timestamp, or for the batch's largest timestamp. This module does no I/O.
//!
//! Compressed records are decompressed, up to [`UNPACKED_BYTES_MAX`]. A search may return an approximate result if
//! decompression fails, or if the header's max timestamp matches no record. See each function for details.

use super::{BatchHeader, Excess, UNPACKED_BYTES_MAX, plain_records, record};
use crate::ids::Offset;

/// The record that a search has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Found {
    /// The record's offset in the partition.
    pub offset: Offset,
    /// The record's timestamp, in ms since the Unix epoch.
    pub timestamp_ms: i64,
}

/// The function `max_timestamp_ms` decompresses at most this many bytes per stored byte, so that a decompression bomb
/// cannot stall the shard. The limit for one batch is never below [`TIMED_BYTES_MIN`] bytes.
const TIMED_BYTES_PER_BYTE: usize = 64;
const TIMED_BYTES_MIN: usize = 1024 * 1024;

/// Returns the largest timestamp of the batch's records, in ms since the epoch, or -1 if they have none.
///
/// The value normally comes from the header. If the header field is -1 or 0, the value is computed from the records, as
/// in Kafka. Sarama before 1.45.1 always sends -1, and librdkafka sends 0 for records without timestamps. If compressed
/// records are damaged or too large, only the part that was decompressed counts.
pub fn max_timestamp_ms(header: &BatchHeader, batch: &[u8]) -> i64 {
    max_timestamp_counted(header, batch, &mut Excess::default())
}

pub(super) fn max_timestamp_counted(header: &BatchHeader, batch: &[u8], excess: &mut Excess) -> i64 {
    if header.max_timestamp_ms > 0 || header.records == 0 {
        return header.max_timestamp_ms;
    }
    let most = batch.len().saturating_mul(TIMED_BYTES_PER_BYTE).clamp(TIMED_BYTES_MIN, UNPACKED_BYTES_MAX);
    let mut unpacked = Vec::new();
    let records = match plain_records(header, batch, most, &mut unpacked) {
        Ok(records) => records,
        Err(_) => &unpacked,
    };
    let first_ms = if header.is_as_produced() { header.base_timestamp_ms } else { -1 };
    excess.add(batch, records);
    record::timestamps(records, header).fold(first_ms.max(-1), |max_ms, (_, ms)| max_ms.max(ms))
}

/// Searches the stored `batch`, starting at offset `from`, for the first record with a timestamp of at least
/// `timestamp_ms`. `None` means that all timestamps in the batch are smaller, or that compaction left no record.
///
/// Sometimes the header's max timestamp is at least `timestamp_ms`, but the search finds no such record. The result is
/// then the batch's first offset at or after `from`, so a consumer that starts there misses nothing. That result has
/// the first record's timestamp, or the batch's max timestamp if compaction has changed the batch.
pub fn first_at_or_after(
    header: &BatchHeader,
    batch: &[u8],
    from: Offset,
    timestamp_ms: i64,
) -> Option<Found> {
    let max_ms = max_timestamp_ms(header, batch);
    if max_ms < timestamp_ms || header.records == 0 {
        return None;
    }
    let base = header.base()?;
    let first_ms = if header.is_as_produced() { header.timestamp_ms(0) } else { max_ms };
    let first = Found { offset: base.max(from), timestamp_ms: first_ms };
    if header.is_as_produced() && first_ms >= timestamp_ms && from <= base {
        return Some(first);
    }
    let mut unpacked = Vec::new();
    let found =
        timestamps(header, batch, from, &mut unpacked)?.find(|found| found.timestamp_ms >= timestamp_ms);
    Some(found.unwrap_or(first))
}

/// Returns the record with the largest timestamp in the stored `batch`, ignoring offsets before `from`. Ties go
/// to the earliest record. `None` means that the batch has no records. If the records cannot be decompressed,
/// the result is the last offset of the batch.
pub fn largest_timestamp(header: &BatchHeader, batch: &[u8], from: Offset) -> Option<Found> {
    if header.records == 0 {
        return None;
    }
    let base = header.base()?;
    let last =
        Found { offset: base.plus(header.last_offset_delta.into()), timestamp_ms: header.max_timestamp_ms };
    let mut unpacked = Vec::new();
    let found = timestamps(header, batch, from, &mut unpacked)?
        .reduce(|best, found| if found.timestamp_ms > best.timestamp_ms { found } else { best });
    Some(found.unwrap_or(last))
}

/// Returns the offsets and timestamps of the records at or after `from`. The iterator is empty if the records
/// cannot be decompressed. `None` means that the batch's base offset is negative.
fn timestamps<'a>(
    header: &'a BatchHeader,
    batch: &'a [u8],
    from: Offset,
    unpacked: &'a mut Vec<u8>,
) -> Option<impl Iterator<Item = Found> + 'a> {
    let base = header.base()?;
    let records = plain_records(header, batch, UNPACKED_BYTES_MAX, unpacked).unwrap_or_default();
    let all = record::timestamps(records, header);
    let found = all.map(move |(delta, timestamp_ms)| Found { offset: base.plus(delta.into()), timestamp_ms });
    Some(found.filter(move |found| found.offset >= from))
}
