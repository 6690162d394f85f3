//! Limits and delays of a shard's connections and of its replication.

use std::time::Duration;

/// Memory limits for all client connections of a shard together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardMemory {
    /// The memory limit for large requests, which count from their first byte until they are handled. At the limit,
    /// further large requests wait.
    pub requests_bytes_max: usize,
    /// The limit on unsent response bytes. Above it, a client gets its next response only
    /// after its earlier responses are sent.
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
    /// A follower leaves the ISR if it has not been caught up for longer than this. The default is below Kafka's 30 s,
    /// so that an unresponsive follower leaves the ISR before a waiting produce request reaches its 30 s timeout. The
    /// lower value is possible because the leader streams records, and so notices a stopped follower sooner than if
    /// followers polled.
    pub lag_max: Duration,
    /// The number of record bytes that a leader may have in flight to this shard on one stream.
    /// A batch that exceeds the remaining credit is still sent, as long as some credit is left.
    pub stream_credit_bytes: u32,
    /// The limit on one stream's queued bytes that the kernel has not accepted yet. Above it, the stream stops sending.
    pub unsent_bytes_max: usize,
    /// The round-robin quantum: the record bytes sent for one partition before the next partition is served.
    pub turn_bytes: usize,
    /// The per-stream limit on in-flight catch-up bytes, which are records sent to followers outside the ISR. Records
    /// are in flight until the follower acknowledges receiving them or, under `Durability::Fsync`, flushing them.
    ///
    /// The limit protects produce latency: in a follower's journal, new records queue behind catch-up records. At the
    /// limit, each follower outside the ISR is still served occasionally. Each of these sends is limited to a quarter
    /// of this value, and to `turn_bytes`. For a follower whose lag does not shrink, the in-flight limit grows up to
    /// sixteenfold.
    pub catch_up_in_flight_max: usize,
    /// Maximum number of concurrent segment reads per stream. At the limit, followers outside the ISR must wait.
    pub reads_in_flight_max: usize,
    /// The shard-wide rate limit on record bytes sent to followers outside the ISR. With `None`, these followers get
    /// the capacity that in-sync followers leave unused. They get more if their lag does not shrink.
    pub catch_up_bytes_per_second: Option<u64>,
    /// How long a leader may delay a high watermark update, so that the update can be sent along with records.
    pub watermark_delay: Duration,
    /// The initial retry backoff after a failed connection or a refused subscription. The backoff doubles with each
    /// attempt, up to `retry_max`; jitter then shortens it by up to half.
    pub retry_min: Duration,
    /// The maximum retry backoff after a failed connection or a refused subscription.
    pub retry_max: Duration,
    /// Seeds the retry jitter.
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
