//! The leader epochs against which stored batches are checked. An older copy of a segment has valid checksums, and may
//! hold records that were truncated since.

use crate::batch;
use crate::ids::{LeaderEpoch, Offset};

/// A log's leader epochs, each with its first offset. An empty list objects to no batch.
#[derive(Debug, Default)]
pub(in crate::log) struct StoredEpochs(pub Vec<(LeaderEpoch, Offset)>);

impl StoredEpochs {
    /// See [`batch::is_foreign`].
    pub fn excludes(&self, batch: &[u8]) -> bool {
        batch::is_foreign(batch, |offset| {
            let after = self.0.partition_point(|&(_, start)| start <= offset);
            self.0[..after].last().map(|&(epoch, _)| epoch)
        })
    }
}
