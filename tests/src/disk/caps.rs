//! The caps of a cloud's volume on writes and bytes: two token buckets, which the shards of a node share.

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::log::disk::DiskOp;
use highwater_shards::time::Instant;

/// A bucket saves up the tokens of this time.
const BURST: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
pub struct DiskCaps {
    pub writes_per_second: u64,
    pub bytes_per_second: u64,
}

#[derive(Debug, Default)]
pub struct CapBuckets {
    /// When the bucket of writes and that of bytes are full again.
    full_at: [Instant; 2],
}

impl CapBuckets {
    /// Takes the tokens of `op`, and returns how long it waits for them.
    pub fn take(&mut self, now: Instant, caps: DiskCaps, op: &DiskOp) -> Duration {
        let bytes = match op {
            DiskOp::Write { parts, .. } | DiskOp::Put { parts, .. } | DiskOp::Replace { parts, .. } => {
                parts.iter().map(Bytes::len).sum::<usize>() as u64
            }
            DiskOp::Prepare { size, .. } => *size,
            DiskOp::Sync { .. } | DiskOp::SyncFolder { .. } => 0,
            _ => return Duration::ZERO,
        };
        let costs = [(1, caps.writes_per_second), (bytes, caps.bytes_per_second)];
        for (full_at, (tokens, per_second)) in self.full_at.iter_mut().zip(costs) {
            *full_at = now.max(*full_at) + Duration::from_nanos(tokens * 1_000_000_000 / per_second);
        }
        self.full_at[0].max(self.full_at[1]).since(now + BURST)
    }
}
