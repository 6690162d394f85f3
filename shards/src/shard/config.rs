//! Limits and delays of a shard's connections and of its replication.

use std::time::Duration;

/// Memory limits for all client connections of a shard together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardMemory {
    /// The limit on the bytes of large requests that are being received or
    /// handled. When it is reached, no further large request is received.
    pub requests_bytes_max: usize,
    /// The limit on the bytes of answers that clients have not received yet. Beyond
    /// it, a client gets no further answer before it has received the previous ones.
    pub answers_bytes_max: usize,
}

impl Default for ShardMemory {
    /// Sets no limits.
    fn default() -> Self {
        Self { requests_bytes_max: usize::MAX, answers_bytes_max: usize::MAX }
    }
}

/// Limits and delays of a shard's replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicationConfig {
    /// A follower leaves the ISR if it last had the leader's whole log longer ago than this. The default is shorter
    /// than Kafka's 30 s, so that a produce request that waits for a silent follower ends well before its own timeout
    /// of 30 s. It can be shorter because a stream shows earlier than polling fetches do that a follower has stopped.
    pub lag_max: Duration,
    /// The number of record bytes that a leader may have in flight to this shard on one stream.
    /// A batch that exceeds the remaining credit is still sent, as long as some credit is left.
    pub stream_credit_bytes: u32,
    /// The largest number of bytes on one stream that may wait until the
    /// kernel accepts them. Beyond it, nothing more is sent on the stream.
    pub unsent_bytes_max: usize,
    /// The number of record bytes of one partition that are sent before it is the next partition's turn.
    pub turn_bytes: usize,
    /// The limit on record bytes that are in flight on one stream to followers outside the ISR. Records are in flight
    /// until the follower has acknowledged them as received, or as flushed if the partition counts flushed records.
    ///
    /// The limit exists because a follower's journal writes these records before any later
    /// record that a producer waits for. At the limit, each of these followers still gets an
    /// occasional turn. A turn is a quarter of the limit, or `turn_bytes` if that is less. For
    /// a follower that does not get closer to the log end, the limit grows up to sixteen times.
    pub catch_up_in_flight_max: usize,
    /// While this many segment reads are in progress on a stream, the stream's followers outside the ISR must wait.
    pub reads_in_flight_max: usize,
    /// The number of record bytes per second that this shard sends to followers outside the
    /// ISR, over all streams together. If this is `None`, they get the capacity that the
    /// in-sync followers leave over, and more while they do not get closer to the log end.
    pub catch_up_bytes_per_second: Option<u64>,
    /// How long a new high watermark may wait to be sent together with records.
    pub watermark_delay: Duration,
    /// The first delay before a failed connection or a refused subscription is tried again. The delay
    /// doubles with each attempt, up to `retry_max`, and is then shortened at random by up to half.
    pub retry_min: Duration,
    /// The longest delay before a failed connection or a refused subscription is tried again.
    pub retry_max: Duration,
    /// Seeds the random part of the retry delays.
    pub seed: u64,
}

impl Default for ReplicationConfig {
    fn default() -> Self {
        Self {
            lag_max: Duration::from_secs(10),
            stream_credit_bytes: 16 * 1024 * 1024,
            unsent_bytes_max: 4 * 1024 * 1024,
            turn_bytes: 512 * 1024,
            catch_up_in_flight_max: 512 * 1024,
            reads_in_flight_max: 4,
            catch_up_bytes_per_second: None,
            watermark_delay: Duration::from_millis(5),
            retry_min: Duration::from_millis(10),
            retry_max: Duration::from_secs(1),
            seed: 0,
        }
    }
}
