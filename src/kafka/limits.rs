//! The limits of a shard's sessions that depend on the node's memory. This module is pure.

use super::wire::ELEMENTS_MAX;

/// The memory that an array element of a request takes while it is decoded, handled and answered.
const ELEMENT_BYTES: usize = 256;
/// The memory that a partition takes in a fetch session.
const SESSION_PARTITION_BYTES: usize = 512;
/// The memory that a connection takes to remember the refused batches of one producer in one partition.
const REFUSED_BATCH_BYTES: usize = 128;
/// How many such refusals a connection may keep when others have used up the shard's limit.
pub(super) const REFUSED_BATCHES_ASSURED: usize = 8;

#[derive(Clone, Copy, Debug)]
pub(super) struct SessionLimits {
    /// Maximum number of array elements in one request.
    pub elements_max: usize,
    /// Maximum length of a request other than Produce. The texts of such a request are copied and often repeated in the
    /// response, so it takes several times its length.
    pub decoded_bytes_max: usize,
    /// Maximum number of partitions in all fetch sessions. Once it is reached, further clients fetch without a session.
    pub session_partitions_max: usize,
    /// Maximum number of refusals that all connections remember. A connection that adds one more is closed.
    pub refused_batches_max: usize,
}

impl SessionLimits {
    /// Returns the limits of a shard that has `bytes` of memory for requests.
    pub fn within(bytes: usize) -> Self {
        Self {
            elements_max: (bytes / ELEMENT_BYTES).clamp(1 << 14, ELEMENTS_MAX),
            decoded_bytes_max: (bytes / 4).max(2 << 20),
            session_partitions_max: (bytes / 2 / SESSION_PARTITION_BYTES).min(1 << 16),
            refused_batches_max: (bytes / 4 / REFUSED_BATCH_BYTES).min(1 << 20),
        }
    }
}
