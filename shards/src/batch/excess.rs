//! Measures the decompression work caused by batches with extreme compression ratios. This module does no I/O.
//!
//! Even a tiny batch may decompress to several MiB, so one request with thousands of such batches could stall its
//! shard.

use super::{Compression, UNPACKED_BYTES_MAX, parse_header};

/// The highest compression ratio that counts as ordinary. Bytes decompressed beyond this ratio count as `Excess`.
pub(super) const UNPACKED_PER_BYTE_MAX: usize = 256;

/// A running total of the bytes that were decompressed beyond the ordinary ratio. Each batch adds
/// `decompressed size - UNPACKED_PER_BYTE_MAX * compressed size`, if that is positive.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Excess(usize);

impl Excess {
    /// Whether validating `records` would decompress any batch, and so could add excess bytes. `reads_records` is true
    /// if the topic's settings make the leader inspect every record.
    pub(crate) fn may_grow_by(mut records: &[u8], reads_records: bool) -> bool {
        while let Ok(header) = parse_header(records) {
            let is_compressed = header.attributes.compression() != Some(Compression::None);
            if is_compressed && (reads_records || header.max_timestamp_ms <= 0) {
                return true;
            }
            records = records.get(header.len as usize..).unwrap_or_default();
        }
        false
    }

    pub(super) fn add(&mut self, batch: &[u8], unpacked: &[u8]) {
        self.0 += unpacked.len().saturating_sub(batch.len().saturating_mul(UNPACKED_PER_BYTE_MAX));
    }

    /// Whether the excess bytes have grown by more than `UNPACKED_BYTES_MAX` since `earlier`.
    pub(crate) fn is_too_large(self, earlier: Self) -> bool {
        self.0 - earlier.0 > UNPACKED_BYTES_MAX
    }
}
