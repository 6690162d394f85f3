//! Searches a stored batch for a given timestamp, or for the batch's largest timestamp. This module does no I/O.
//!
//! Compressed records are decompressed, up to [`UNPACKED_BYTES_MAX`]. A search may return an approximate result if
//! decompression fails, or if the header's max timestamp matches no record. See each function for details.

use super::{BatchHeader, DecompressionExcess, UNPACKED_BYTES_MAX, plain_records, record};
use crate::ids::Offset;

/// The record that a search has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimestampMatch {
    /// The record's offset in the partition.
    pub offset: Offset,
    /// The record's timestamp, in ms since the Unix epoch.
    pub timestamp_ms: i64,
}

/// Maximum compression ratio when a batch is decompressed to find its max timestamp. The limit keeps a decompression
/// bomb from stalling the shard. The first [`TIMED_BYTES_MIN`] bytes of output are always allowed.
const TIMED_BYTES_PER_BYTE: usize = 64;
const TIMED_BYTES_MIN: usize = 1024 * 1024;

/// Returns the largest timestamp of the batch's records, in ms since the epoch, or -1 if they have none.
///
/// The value normally comes from the header. If the header says -1 or 0, the records are scanned, as in Kafka. The scan
/// skips records that cannot be decompressed because of damage or size.
///
/// Sarama before 1.45.1 always sends -1, and librdkafka sends 0 for records without timestamps.
pub fn max_timestamp_ms(header: &BatchHeader, batch: &[u8]) -> i64 {
    max_timestamp_counted(header, batch, &mut DecompressionExcess::default())
}

pub(super) fn max_timestamp_counted(
    header: &BatchHeader,
    batch: &[u8],
    excess: &mut DecompressionExcess,
) -> i64 {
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

/// Finds the first record in `batch` with `offset >= from` and `timestamp >= timestamp_ms`. Returns `None` if the batch
/// is empty or its max timestamp is too low.
///
/// The search can still fail, for example if the batch cannot be decompressed. The result is then a fallback from which
/// a consumer misses nothing:
/// - The offset is `max(base offset, from)`.
/// - The timestamp is the first record's, or the max timestamp if compaction has changed the batch.
pub fn first_at_or_after(
    header: &BatchHeader,
    batch: &[u8],
    from: Offset,
    timestamp_ms: i64,
) -> Option<TimestampMatch> {
    let max_ms = max_timestamp_ms(header, batch);
    if max_ms < timestamp_ms || header.records == 0 {
        return None;
    }
    let base = header.base()?;
    let first_ms = if header.is_as_produced() { header.timestamp_ms(0) } else { max_ms };
    let first = TimestampMatch { offset: base.max(from), timestamp_ms: first_ms };
    if header.is_as_produced() && first_ms >= timestamp_ms && from <= base {
        return Some(first);
    }
    let mut unpacked = Vec::new();
    let found =
        timestamps(header, batch, from, &mut unpacked)?.find(|found| found.timestamp_ms >= timestamp_ms);
    Some(found.unwrap_or(first))
}

/// Finds the record with the largest timestamp among those with `offset >= from`. Ties go to the earliest record.
/// Returns `None` if the batch is empty.
///
/// If no such record can be read, falls back to the batch's last offset and the header's max timestamp.
pub fn largest_timestamp(header: &BatchHeader, batch: &[u8], from: Offset) -> Option<TimestampMatch> {
    if header.records == 0 {
        return None;
    }
    let base = header.base()?;
    let last = TimestampMatch {
        offset: base.plus(header.last_offset_delta.into()),
        timestamp_ms: header.max_timestamp_ms,
    };
    let mut unpacked = Vec::new();
    let found = timestamps(header, batch, from, &mut unpacked)?
        .reduce(|best, found| if found.timestamp_ms > best.timestamp_ms { found } else { best });
    Some(found.unwrap_or(last))
}

/// Iterates over the offsets and timestamps of the records with `offset >= from`. Yields nothing if decompression
/// fails.
///
/// Returns `None` if the header is invalid because its base offset is negative.
fn timestamps<'a>(
    header: &'a BatchHeader,
    batch: &'a [u8],
    from: Offset,
    unpacked: &'a mut Vec<u8>,
) -> Option<impl Iterator<Item = TimestampMatch> + 'a> {
    let base = header.base()?;
    let records = plain_records(header, batch, UNPACKED_BYTES_MAX, unpacked).unwrap_or_default();
    let all = record::timestamps(records, header);
    let found = all
        .map(move |(delta, timestamp_ms)| TimestampMatch { offset: base.plus(delta.into()), timestamp_ms });
    Some(found.filter(move |found| found.offset >= from))
}
