//! The limits and timeouts of the control core.

use std::time::Duration;

/// The control core's shares of the node's memory, in bytes.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ControlMemory {
    /// Topics, partitions, users, ACLs and quotas.
    pub metadata: usize,
    /// Consumer groups and their committed offsets.
    pub groups: usize,
    /// The members of consumer groups.
    pub members: usize,
    pub transactional_ids: usize,
}

/// Maximum number of pending requests. Further requests are answered with
/// [`highwater_metadata::request::Why::TimedOut`], on which clients retry.
pub const REQUESTS_MAX: usize = 4096;
/// Maximum number of topics, partitions or resources in one request. The excess items get an error. A request that
/// changes too many users or ACLs fails as a whole.
pub const ITEMS_MAX: usize = 10_000;
/// Maximum number of partitions that one request may create, summed over its topics. A topic that would exceed the
/// limit is refused.
pub const PARTITIONS_PER_REQUEST_MAX: usize = 10_000;
/// Soft limit on the size of a metadata log entry, in bytes. Larger entries would delay Raft heartbeats.
///
/// The limit is soft because the state of a single consumer group may be larger.
pub const ENTRY_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of partitions changed by one metadata log entry. This keeps the time to apply an entry within a few
/// milliseconds.
pub const ENTRY_PARTITIONS_MAX: usize = 1000;
/// Maximum length of one metadata command, in bytes. A longer request is split into several commands.
pub const STEP_BYTES_MAX: usize = 30 * 1024;
/// Maximum number of partitions changed by one metadata command. A request that changes more is split into several
/// commands.
pub const STEP_PARTITIONS_MAX: usize = 1000;
/// Upper bound for the timeout of any request.
pub const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// Timeout of requests that do not set one.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying a failed write of the partition-to-shard mapping.
pub const PERSIST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Grace period after the shutdown deadline. A shard that is still running after this period is reported as late.
pub const STOP_GRACE: Duration = Duration::from_secs(1);
/// Length of each timer in the wait for the shards to stop.
///
/// The wait uses many short timers, so that suspending the process cannot use up the whole shutdown timeout.
pub const STOP_STEP: Duration = Duration::from_millis(100);
/// How long requests wait while the metadata log has no leader. This is enough for about two elections. After that,
/// requests are refused until a leader is elected.
pub const LEADER_WAIT: Duration = Duration::from_secs(4);
/// Initial backoff after a failed proposal. It delays the commands that the node itself initiates, such as its
/// registration. The backoff doubles with each failure, up to [`RETRY_BACKOFF_MAX`].
pub const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum backoff after a failed proposal.
pub const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Number of requests per metadata log entry at which batching delays begin. After an entry with at least this many
/// requests, the next entry may wait briefly for more (see `core/linger.rs`).
pub const LINGER_REQUESTS_MIN: usize = 8;
/// Once this many requests are queued, the next entry is proposed without a batching delay.
pub const LINGER_REQUESTS_TARGET: usize = 256;
/// Maximum time by which a metadata log entry is delayed to batch more requests.
pub const LINGER_TIME_MAX: Duration = Duration::from_millis(1);
/// Maximum number of metadata log entries that skip the batching delay after a delay has timed out.
///
/// Consecutive timeouts turn the delay off for 1, 2, 4, … entries, up to this limit.
pub const LINGER_SKIPS_MAX: u32 = 1024;
/// Maximum number of metadata deltas in flight to the shards. Further changes are merged into one delta.
pub const DELTAS_MAX: usize = 16;
/// Maximum backlog of metadata changes to send to this node's shards, counted in partitions.
///
/// A full backlog causes backpressure: the node stops proposing client requests to the metadata log, and leaves them
/// queued.
pub const CHANGES_WAITING_MAX: usize = 10_000;
/// How long a stopping node waits for other nodes to take over its leaderships.
pub const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping node stays up after it has handed over its leaderships, so that clients can learn the new
/// leaders. This is enough for a client to complete its request in flight and one more request.
pub const SHUTDOWN_LINGER: Duration = Duration::from_millis(200);
/// In the last phase of its shutdown, after its shards have stopped, a node proposes a command to fence itself. This is
/// how long the node waits for that command to commit.
pub const FENCE_SELF_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which the controller returns leadership to preferred replicas.
pub const PREFERRED_ELECTION_INTERVAL: Duration = Duration::from_secs(60);
