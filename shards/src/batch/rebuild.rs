//! Rewrites a stored batch with fewer records, for compaction.
//!
//! Base offset, last offset delta, leader epoch, producer and sequence are preserved, so the new batch covers the same
//! offsets and yields the same producer state.

use super::{Attributes, CRC_AT, HEADER_BYTES, OUTSIDE_CRC_BYTES, PREFIX_BYTES};

/// The new field values for a rewritten batch.
#[derive(Clone, Copy, Debug)]
pub struct RebuiltBatch<'a> {
    /// The batch header's new `attributes` field. It must name the codec with which the new records are compressed.
    pub attributes: Attributes,
    /// The base of the timestamp deltas in `body`, in ms. If `attributes` has the delete horizon bit, this value is
    /// also the delete horizon.
    pub base_timestamp_ms: i64,
    /// Largest timestamp of the remaining records, in ms since the Unix epoch; -1 if there is none.
    pub max_timestamp_ms: i64,
    /// Number of records in `body`.
    pub records: u32,
    /// The records, compressed as `attributes` states.
    pub body: &'a [u8],
}

/// Appends a rewritten copy of `original` to `out`. The copy has the field values from `new` and a recomputed CRC.
/// `original` must be one whole batch.
pub fn put_rebuilt(out: &mut Vec<u8>, original: &[u8], new: RebuiltBatch<'_>) {
    let start = out.len();
    let header: &[u8; HEADER_BYTES] = original.first_chunk().expect("a batch is at least its header");
    let len =
        i32::try_from(HEADER_BYTES - PREFIX_BYTES + new.body.len()).expect("a batch has less than 2 GiB");
    out.extend_from_slice(header);
    out.extend_from_slice(new.body);
    let batch = &mut out[start..];
    batch[8..12].copy_from_slice(&len.to_be_bytes());
    batch[21..23].copy_from_slice(&new.attributes.0.to_be_bytes());
    batch[27..35].copy_from_slice(&new.base_timestamp_ms.to_be_bytes());
    batch[35..43].copy_from_slice(&new.max_timestamp_ms.to_be_bytes());
    batch[57..61].copy_from_slice(&new.records.to_be_bytes());
    set_crc(batch);
}

/// Recomputes the CRC of a modified batch in place.
pub(super) fn set_crc(batch: &mut [u8]) {
    let crc = crc_fast::crc32_iscsi(&batch[OUTSIDE_CRC_BYTES..]);
    batch[CRC_AT..OUTSIDE_CRC_BYTES].copy_from_slice(&crc.to_be_bytes());
}

/// Appends the header of `batch` without its records. It keeps the batch's offsets and its producer's sequence.
pub(crate) fn put_header_only(out: &mut Vec<u8>, header: &super::BatchHeader, batch: &[u8]) {
    let attributes = header.attributes.without_records();
    put_rebuilt(
        out,
        batch,
        RebuiltBatch { attributes, base_timestamp_ms: -1, max_timestamp_ms: -1, records: 0, body: &[] },
    );
}
