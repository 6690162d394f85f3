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
    /// How long a follower may go without catching up before it leaves the ISR.
    ///
    /// The default is below Kafka's 30 s, so that an unresponsive follower leaves the ISR before produce requests reach
    /// their 30 s timeout. A lower value is safe because the leader pushes records, and so notices a stopped follower
    /// sooner.
    pub lag_max: Duration,
    /// The flow-control credit of one replication stream: how many record bytes a leader may have in flight to this
    /// shard. As long as any credit is left, the leader may send a whole batch, even if the batch exceeds the credit.
    pub stream_credit_bytes: u32,
    /// The limit on a stream's send queue: the bytes that the kernel has not accepted yet. Above the limit, no more
    /// records are queued.
    pub unsent_bytes_max: usize,
    /// The round-robin quantum: the record bytes sent for one partition before the next partition is served.
    pub turn_bytes: usize,
    /// Maximum number of unacknowledged bytes sent to replicas outside the ISR, per replication connection. Under
    /// `Durability::Fsync`, bytes count until the follower has flushed them. One send uses at most a quarter of the
    /// limit, unless a single batch is larger.
    ///
    /// The limit protects produce latency, because new records queue behind these bytes in the follower's journal.
    ///
    /// To prevent starvation, an occasional send ignores the limit. The limit also grows up to 16-fold for a replica
    /// whose lag does not shrink.
    pub catch_up_in_flight_max: usize,
    /// Maximum number of concurrent segment reads per replication connection. The limit delays only followers outside
    /// the ISR.
    pub reads_in_flight_max: usize,
    /// The shard-wide rate limit for sending records to followers outside the ISR, in bytes per second.
    ///
    /// With `None`, the rate adapts. In-sync followers are served first, and the other followers share the remaining
    /// capacity. A follower's share is raised if its lag does not shrink.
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
