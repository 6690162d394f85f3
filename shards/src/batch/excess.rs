//! Counts the work that extremely compressed batches cause. Pure.
//!
//! Each batch may unpack to some MiB however small it is, so one request with thousands of them could stall its shard.

use super::UNPACKED_BYTES_MAX;

/// The highest compression ratio that counts as ordinary.
pub(super) const UNPACKED_PER_BYTE_MAX: usize = 256;

/// The bytes that were unpacked beyond the ordinary ratio.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Excess(usize);

impl Excess {
    pub(super) fn add(&mut self, batch: &[u8], unpacked: &[u8]) {
        self.0 += unpacked.len().saturating_sub(batch.len().saturating_mul(UNPACKED_PER_BYTE_MAX));
    }

    /// Whether more than the limit of one batch was added since `earlier`.
    pub(crate) fn is_too_large(self, earlier: Self) -> bool {
        self.0 - earlier.0 > UNPACKED_BYTES_MAX
    }
}
