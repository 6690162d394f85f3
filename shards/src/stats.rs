//! Counters that a shard keeps about itself.
//!
//! This module has only data types. The control core requests a snapshot by message, so that no counter
//! is shared between cores.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::ids::{NodeId, Offset, PartitionId};

/// A snapshot of one shard's counters since its start.
#[derive(Clone, Debug, Default)]
pub struct ShardStats {
    /// The damage that the shard knows of, and its checks and repairs.
    pub repair: crate::repair::RepairStats,
    /// Client connections that are open now.
    pub connections: u64,
    /// Client connections opened since the start.
    pub connections_opened: u64,
    /// Client connections that came from another shard, to be near their partitions.
    pub connections_moved: u64,
    /// How long the replicas that went to another shard held their requests, in nanoseconds.
    pub handoff_pauses: Option<Histogram<u64>>,
    /// How many connections were closed for each [`crate::front::CloseReason`]. The string is the reason's name in
    /// snake case.
    pub connections_closed: Vec<(&'static str, u64)>,
    /// Frames received from clients.
    pub frames: u64,
    /// Bytes received from clients, counting a 4-byte length prefix for each frame.
    pub bytes_received: u64,
    /// Bytes sent to clients, counted when the kernel accepts the bytes.
    pub bytes_sent: u64,
    /// Records that the shard appended as leader.
    pub records_appended: u64,
    /// Bytes of the batches that the shard appended as leader, including their headers.
    pub bytes_appended: u64,
    /// Record batches that the shard appended as leader.
    pub batches_appended: u64,
    /// Appends that were refused at once. Failures while waiting for replicas do not count.
    pub appends_refused: u64,
    /// Appends refused because of overload, usually a disk that cannot keep up. Other causes are too much decompression
    /// work, and too many bytes waiting for transaction verification. Also counted in `appends_refused`.
    pub appends_overloaded: u64,
    /// Appends whose response told the producer to slow down.
    pub appends_throttled: u64,
    /// Read operations on the shard's partitions, excluding reads for replication.
    pub reads: u64,
    /// Bytes of the record batches that read operations returned.
    pub bytes_read: u64,
    /// How often a read operation or a timestamp lookup had to wait for the disk.
    pub reads_from_disk: u64,
    /// Reads that were redirected to a replica nearer to the client.
    pub reads_pointed: u64,
    /// Messages sent to other shards or to threads of the embedding program. Each is an operation on a partition, or
    /// the answer to one.
    pub mail_sent: u64,
    /// Counters of replication, as leader and as follower.
    pub replication: ReplicationStats,
    /// The lag of each node that follows a partition led by this shard, sorted by node id.
    pub followers: Vec<FollowerStats>,
    /// Counters of the shard's journal (write-ahead log).
    pub journal: JournalStats,
    /// Counters of segments, checkpoints, retention and compaction.
    pub storage: StorageStats,
    /// Counters of the client protocol.
    pub front: FrontStats,
    /// Counters of each authentication mechanism that clients have tried.
    pub logins: Vec<LoginStats>,
    /// Counters of each protocol of the embedding program.
    pub protocols: Vec<ProtocolStats>,
    /// The driver's counters by name, such as loop turns, system calls, wake-ups and overflows of the completion queue.
    pub driver: Vec<(&'static str, u64)>,
    /// Append latency in nanoseconds, from arrival at the partition's shard until the append is answered.
    pub append_latency: Option<Histogram<u64>>,
    /// Time that the disk takes for a flush of the journal, in nanoseconds.
    pub flush_latency: Option<Histogram<u64>>,
    /// Processor time of the turns of the shard's loop, in nanoseconds. The driver fills this in.
    pub turn_times: Option<Histogram<u64>>,
    /// Wall time of those turns, and the causes of long ones. The driver fills this in.
    pub stalls: StallStats,
    /// The offsets of the shard's partitions. If there are more than
    /// [`PARTITIONS_MAX`], only those with the smallest ids are listed.
    pub partitions: Vec<PartitionStats>,
    /// How many partitions the shard has, including those that are not listed in `partitions`.
    pub partitions_total: u64,
    /// The size of each log in bytes, counting its segments and the records that are so far only in the journal.
    pub log_bytes: Vec<(PartitionId, u64)>,
}

/// How long a shard's loop kept new requests waiting, and why.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct StallStats {
    /// Wall time of the turns without parks and spins, in nanoseconds.
    pub turn_times: Option<Histogram<u64>>,
    /// The number of stalls with each cause.
    pub by_cause: Vec<(crate::observation::StallCause, u64)>,
    /// Page faults of the shard's thread.
    pub page_faults: u64,
    /// How long the journal's writes took without their flushes, in nanoseconds.
    pub journal_writes: Option<Histogram<u64>>,
    /// How long answers to producers were held, in nanoseconds, by reason: `backlog`, `journal_file` or `disk_full`.
    pub held_answers: std::collections::BTreeMap<&'static str, Histogram<u64>>,
}

/// Returns a histogram of nanoseconds, from a microsecond to a minute.
pub(crate) fn durations() -> Histogram<u64> {
    Histogram::new_with_bounds(1000, 60_000_000_000, 2).expect("the bounds are sound")
}

/// Largest number of partitions in [`ShardStats::partitions`].
pub const PARTITIONS_MAX: usize = 1000;

/// A shard's replication metrics, as leader and as follower. The fields from `leading` through `streams_in` are gauges.
/// The rest are cumulative counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicationStats {
    /// Partitions that this shard leads.
    pub leading: u64,
    /// Partitions that this shard follows.
    pub following: u64,
    /// Replicas on this shard that neither lead nor follow, for example because their partition has no leader.
    pub offline: u64,
    /// Partitions that this shard leads, and whose ISR lacks some of the replicas.
    pub under_replicated: u64,
    /// Partitions that this shard leads, and whose ISR is smaller than the topic's minimum.
    pub under_min_isr: u64,
    /// Largest number of records that an in-sync follower lacks, over all partitions led by this shard.
    pub lag_records_max: u64,
    /// The largest time lag among the in-sync followers. A follower's time lag is the time since it was last caught up.
    /// This value and `lag_records_max` may come from different followers.
    pub lag_max: Duration,
    /// Open replication streams on which this shard is the leader.
    pub streams_out: u64,
    /// Open replication streams on which this shard is the follower.
    pub streams_in: u64,

    /// The number of attempts to connect to a leader's shard.
    pub dials: u64,
    /// How many of the `dials` failed.
    pub dials_failed: u64,
    /// How often the peer or the network, rather than this shard, closed a replication stream to a leader.
    pub streams_broken: u64,
    /// Record bytes sent to followers.
    pub bytes_out: u64,
    /// The part of `bytes_out` that was sent to followers outside the ISR.
    pub bytes_out_catch_up: u64,
    /// Record bytes sent with raised priority to out-of-sync followers that were catching up too slowly. Also counted
    /// in `bytes_out_catch_up`.
    pub bytes_out_urgent: u64,
    /// Record bytes received from leaders and appended.
    pub bytes_in: u64,
    /// Subscription requests received from followers, each for one partition.
    pub subscriptions: u64,
    /// Followers' requests to replicate a partition that this shard, as leader, rejected or later cancelled.
    pub subscriptions_refused: u64,

    /// How often this shard proposed to shrink an ISR, whether or not the proposal was committed.
    pub isr_shrinks: u64,
    /// How often this shard proposed to expand an ISR, whether or not the proposal was committed.
    pub isr_expands: u64,
    /// How many of this shard's ISR proposals were refused.
    pub isr_refused: u64,
    /// How often this shard, as follower, truncated a log that had diverged from the leader's.
    pub truncations: u64,
    /// How many of the `truncations` went below the follower's high watermark. This happens after an unclean election,
    /// or after a failure that the durability setting does not protect against.
    pub truncations_below_high_watermark: u64,
    /// Replicated batches that this shard refused as follower, because they were damaged or did not continue its log.
    pub misfits: u64,
}

/// The lag of one follower node, aggregated over the partitions that this shard leads.
#[derive(Clone, Copy, Debug, Default)]
pub struct FollowerStats {
    /// The node that holds the follower replicas.
    pub node: NodeId,
    /// How many of the node's replicas are outside the ISR.
    pub out_of_sync: u64,
    /// The largest lag behind the leader among this follower node's replicas, in records.
    pub lag_records_max: u64,
    /// The longest time since one of the node's replicas was last caught up. Replicas that have not yet caught up in
    /// the current leader epoch are left out.
    pub lag_max: Duration,
    /// Time from sending records to an in-sync replica until the replica acknowledges them. This is sampled: each
    /// connection times only one send at once.
    pub acks: Latencies,
}

/// A histogram of durations whose buckets are powers of two.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Latencies {
    /// Number of recorded durations.
    pub count: u64,
    /// Number of durations per bucket. Bucket `i` covers `2^(i-1)..2^i` microseconds. The first bucket has no lower
    /// bound, and the last has no upper bound.
    pub buckets: [u64; LATENCY_BUCKETS],
    /// Sum of all recorded durations.
    pub sum: Duration,
}

impl Latencies {
    /// Adds one duration to the histogram.
    pub fn record(&mut self, took: Duration) {
        self.count += 1;
        self.sum += took;
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = usize::try_from(u64::BITS - micros.leading_zeros()).unwrap_or(usize::MAX);
        self.buckets[bucket.min(LATENCY_BUCKETS - 1)] += 1;
    }
}

/// Counters of a shard's journal, the write-ahead log that all its partitions share.
#[derive(Clone, Copy, Debug, Default)]
pub struct JournalStats {
    /// Current number of journal files.
    pub files: u64,
    /// Completed journal writes. The data of one write is called a chunk.
    pub chunks_written: u64,
    /// Total bytes of the completed journal writes.
    pub bytes_written: u64,
    /// Completed flushes to disk, including writes that also flush.
    pub syncs: u64,
    /// Bytes that are appended but not yet durable.
    pub unflushed_bytes: u64,
    /// Bytes of recent batches that are kept in memory for readers.
    pub tail_bytes: u64,
    /// Bytes of the journal that recovery would have to read after a crash.
    pub live_bytes: u64,
}

/// Counters of segments, checkpoints, retention, compaction and segment reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct StorageStats {
    /// Current number of segments, over all partitions of the shard.
    pub segments: u64,
    /// Current size of all segments of the shard.
    pub segment_bytes: u64,
    /// Bytes of batches that have been appended to the journal but not yet moved to a segment.
    pub unmoved_bytes: u64,
    /// Checkpoints completed since the start.
    pub checkpoints: u64,
    /// Bytes of batches that became part of a segment without being copied: their journal file was hard-linked as the
    /// segment.
    pub adopted_bytes: u64,
    /// Segments deleted by retention, or because a client deleted all their records.
    pub segments_deleted: u64,
    /// Compactions completed since the start.
    pub compactions: u64,
    /// Size of the segments that compactions have replaced, in bytes.
    pub compaction_bytes_in: u64,
    /// Size of the segments that compactions have written to replace old ones, in bytes.
    pub compaction_bytes_out: u64,
    /// How many segment reads were served from the read-ahead buffer.
    pub read_ahead_hits: u64,
    /// How many segment reads were urgent, and so were issued at once instead of yielding to disk writes.
    pub urgent_reads: u64,
    /// Batches that failed a check when they were read from a segment.
    pub damaged_batches: u64,
}

/// Counters of the client protocol.
#[derive(Clone, Debug, Default)]
pub struct FrontStats {
    /// Counters of each kind of request that has arrived at least once.
    pub requests: Vec<RequestStats>,
    /// Frames that could not be read as a request.
    pub malformed: u64,
    /// How often the shard paused reading from a connection to throttle its producer.
    pub pauses: u64,
}

/// Counters of one protocol of the embedding program.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ProtocolStats {
    /// The protocol's name.
    pub name: &'static str,
    /// Its position among the node's protocols.
    pub index: usize,
    /// Open connections.
    pub connections: u64,
    /// Bytes that wait for clients to read them.
    pub unsent_bytes: u64,
    /// The engine's and the program's counters, by name.
    pub events: Vec<(&'static str, u64)>,
}

/// Login counters of one authentication mechanism.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoginStats {
    /// The protocol's name for the mechanism.
    pub mechanism: &'static str,
    /// Successful logins.
    pub accepted: u64,
    /// Logins that were refused or not completed.
    pub failed: u64,
}

/// Number of buckets in [`RequestStats::latency`] and [`Latencies::buckets`].
pub const LATENCY_BUCKETS: usize = 32;

/// Counters of one kind of client request, such as Produce.
#[derive(Clone, Debug, Default)]
pub struct RequestStats {
    /// The protocol's name for the request.
    pub name: &'static str,
    /// Completed requests, including those that need no response.
    pub requests: u64,
    /// Histogram of the time from a request's arrival to its response, with the buckets of [`Latencies::buckets`].
    pub latency: [u64; LATENCY_BUCKETS],
    /// Sum of all durations in the `latency` histogram.
    pub latency_sum: Duration,
    /// Number of errors in responses, by the protocol's error name. Each failed partition or
    /// topic of a request counts separately.
    pub errors: Vec<(&'static str, u64)>,
}

/// The offsets of one local replica. `log_start <= high_watermark <= log_end`.
#[derive(Clone, Copy, Debug)]
pub struct PartitionStats {
    /// The partition to which the replica belongs.
    pub partition: PartitionId,
    /// The log start offset, below which records are deleted.
    pub log_start: Offset,
    /// The offset after the last record that the replica knows to be committed.
    pub high_watermark: Offset,
    /// The log end offset, which the next appended record gets.
    pub log_end: Offset,
}
