//! Limits and delays of a shard's connections and of its replication.

use std::time::Duration;

/// Memory limits for all client connections of a shard together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardMemory {
    /// The memory limit for large requests. A request counts against it from its first byte until the request is
    /// handled. At the limit, further large requests wait.
    pub requests_bytes_max: usize,
    /// The limit on unsent response bytes, summed over all clients. Above the limit, the shard takes a client's next
    /// request only after that client's earlier responses are sent.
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
    /// A follower leaves the ISR once more than this time has passed since it was last caught up.
    ///
    /// The default is below Kafka's 30 s, so that an unresponsive follower leaves the ISR before produce requests reach
    /// their 30 s timeout. A lower value is safe here because the leader pushes records instead of waiting for fetches.
    /// It therefore notices a stopped follower sooner.
    pub lag_max: Duration,
    /// The flow-control credit of one replication stream: how many record bytes a leader may have in flight to this
    /// shard. As long as any credit is left, the leader may send a whole batch, even if the batch exceeds the credit.
    pub stream_credit_bytes: u32,
    /// The limit on a stream's send queue: the bytes that the kernel has not accepted yet. Above the limit, no more
    /// records are queued.
    pub unsent_bytes_max: usize,
    /// The round-robin quantum: the record bytes sent for one partition before the next partition is served.
    pub turn_bytes: usize,
    /// The per-stream limit on in-flight bytes of catch-up records, meaning records sent to followers outside the ISR.
    /// A record is in flight until the follower acknowledges it: on receipt, or after a flush under
    /// `Durability::Fsync`.
    ///
    /// The limit protects produce latency, because new records queue behind catch-up records in a follower's journal.
    /// - At the limit, each follower outside the ISR is still sent records now and then, so that it does not starve.
    /// - One catch-up send is capped at a quarter of the limit, and at `turn_bytes`.
    /// - If a follower's lag does not shrink, the limit for that follower grows up to sixteenfold.
    pub catch_up_in_flight_max: usize,
    /// Maximum number of concurrent segment reads per stream. At the limit, followers outside the ISR must wait.
    pub reads_in_flight_max: usize,
    /// The shard-wide rate limit on record bytes sent to followers outside the ISR. `None` means no fixed rate: these
    /// followers get the capacity that in-sync followers leave unused, and a follower gets more if its lag does not
    /// shrink.
    pub catch_up_bytes_per_second: Option<u64>,
    /// How long a leader may delay a high watermark update, so that the update can be sent along with records.
    pub watermark_delay: Duration,
    /// The initial retry backoff after a failed connection or a refused subscription. The backoff doubles with each
    /// attempt, up to `retry_max`; jitter then shortens it by up to half.
    pub retry_min: Duration,
    /// The maximum retry backoff after a failed connection or a refused subscription.
    pub retry_max: Duration,
    /// The random seed for the retry jitter.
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
