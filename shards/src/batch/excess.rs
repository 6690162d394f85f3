//! Measures the decompression work caused by batches with extreme compression ratios. This module does no I/O.
//!
//! Even a tiny batch may decompress to several MiB, so one request with thousands of such batches could stall its
//! shard.

use super::{Compression, UNPACKED_BYTES_MAX, parse_header};

/// The highest compression ratio (decompressed size / compressed size) that counts as ordinary.
pub(super) const UNPACKED_PER_BYTE_MAX: usize = 256;

/// Counts the bytes by which decompressed batches exceed their allowance, to detect decompression bombs.
///
/// A batch's allowance is `UNPACKED_PER_BYTE_MAX` times its compressed size.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DecompressionExcess(usize);

impl DecompressionExcess {
    /// Whether validating `records` would decompress any batch, and so could raise this decompression-bomb counter.
    ///
    /// `reads_records` is true if the topic's settings make the leader inspect every record.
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

    /// Whether this decompression-bomb counter has grown by more than `UNPACKED_BYTES_MAX` bytes since the snapshot
    /// `earlier`.
    pub(crate) fn is_too_large(self, earlier: Self) -> bool {
        self.0 - earlier.0 > UNPACKED_BYTES_MAX
    }
}
