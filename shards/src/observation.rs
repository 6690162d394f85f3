//! A detailed snapshot of one shard for operators: its replicas, its outgoing replication streams, and latency traces
//! of sampled appends.
//!
//! This module has only data types. Unlike [`crate::stats`], the snapshot grows with the number of partitions, so a
//! shard takes one only while an operator is watching.

use std::time::Duration;

use crate::ids::{NodeId, Offset, PartitionId, ShardId};
use crate::time::Instant;

/// The upper bounds by which [`Observation::turns`] counts.
pub const TURN_BOUNDS: [Duration; 6] = [
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2500),
    Duration::from_millis(10),
];

/// A turn of a shard's loop that kept new requests waiting for 2 ms or more.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Stall {
    /// The turn's wall time.
    pub took: Duration,
    /// Where most of that time went, as far as the kernel's counters tell.
    pub cause: StallCause,
}

/// Why a turn was a [`Stall`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum StallCause {
    /// The thread computed, in the shard's code or in the kernel.
    Work,
    /// The thread touched memory that was fresh or paged out.
    PageFaults,
    /// The thread slept in the kernel.
    Blocked,
    /// Another thread, a CPU quota or a hypervisor took the core.
    Preempted,
}

impl StallCause {
    #[cfg(feature = "uring")]
    pub(crate) const ALL: [Self; 4] = [Self::Work, Self::PageFaults, Self::Blocked, Self::Preempted];

    /// Returns the cause's label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Work => "work",
            Self::PageFaults => "page_faults",
            Self::Blocked => "blocked",
            Self::Preempted => "preempted",
        }
    }

    /// Describes the cause for the log and the admin page.
    pub fn description(self) -> &'static str {
        match self {
            Self::Work => "its own work",
            Self::PageFaults => "page faults",
            Self::Blocked => "asleep in the kernel",
            Self::Preempted => "others had its CPU",
        }
    }
}

/// The state of one shard at one moment. Counters are totals since the shard started.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Observation {
    /// When the observation was made.
    pub at: Instant,
    /// Processor time of the shard's thread, without the time spent spinning for work.
    pub busy: Duration,
    /// The turns of the shard's loop by their processor time: up to each of [`TURN_BOUNDS`], and longer.
    pub turns: [u64; TURN_BOUNDS.len() + 1],
    /// The longest of the recent stalls. Each is remembered for a minute.
    pub stall: Option<Stall>,
    /// Client connections that are open now.
    pub connections: u64,
    /// Number of records appended to the partitions that the shard leads.
    pub records_appended: u64,
    /// Number of bytes appended to the partitions that the shard leads.
    pub bytes_appended: u64,
    /// Bytes of record batches returned to consumers.
    pub bytes_read: u64,
    /// Batches that failed a check when they were read from a segment.
    pub damaged_batches: u64,
    /// The damage that the shard knows of, and its checks and repairs.
    pub repair: crate::repair::RepairStats,
    /// All replicas of the shard.
    pub replicas: Vec<Replica>,
    /// The replication streams on which the shard is the leader.
    pub streams: Vec<Stream>,
    /// The follower of each stream that is connected and has acknowledged nothing for some seconds, with that time.
    pub silent_streams: Vec<(NodeId, Duration)>,
    /// Timelines of the appends sampled in the last few seconds, oldest first.
    pub traces: Vec<Trace>,
}

/// A snapshot of one partition replica on this shard. Its offsets satisfy `log_start <= high_watermark <= log_end`.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Replica {
    /// The partition to which the replica belongs.
    pub partition: PartitionId,
    /// Whether the replica leads its partition.
    pub is_leader: bool,
    /// The log start offset.
    pub log_start: Offset,
    /// The offset after the last record that the replica knows to be committed.
    pub high_watermark: Offset,
    /// The log end offset.
    pub log_end: Offset,
    /// Total size of the log's batches, including those that are still only in the journal.
    pub size_bytes: u64,
    /// Bytes appended to the log, as leader or as follower.
    pub bytes_written: u64,
    /// The lag of each follower that is behind, as `(follower, number of records)`. Only a leader reports this.
    pub lags: Vec<(NodeId, u64)>,
}

/// A replication stream as its leader sees it.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Stream {
    /// The follower's node.
    pub node: NodeId,
    /// The follower's shard.
    pub shard: ShardId,
    /// Number of partitions that the follower subscribes to.
    pub partitions: u64,
    /// Number of partitions on this stream in which the follower is outside the ISR.
    pub out_of_sync: u64,
    /// Bytes of records sent since the stream was opened.
    pub bytes_sent: u64,
    /// The remaining flow-control credit: how many bytes of records the leader may send until the follower grants more.
    /// `credit_bytes <= window_bytes`.
    pub credit_bytes: u64,
    /// The flow-control window: the value of `credit_bytes` when nothing is in flight.
    pub window_bytes: u64,
    /// The follower's lag in records, summed over its partitions.
    pub lag_records: u64,
    /// Microseconds since the follower was last caught up. This is the maximum over the partitions whose ISR contains
    /// the follower.
    pub lag_us: u64,
}

/// The timeline of one append until its commit. Times are relative to the append's arrival at the leader's shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Trace {
    /// The partition that the records went to.
    pub partition: PartitionId,
    /// Size of the append, in bytes.
    pub bytes: u64,
    /// The time from the records' arrival until they were appended to the log. It is zero unless they had to wait for
    /// room in the journal.
    pub appended_us: u64,
    /// When the leader's flush of the records completed, or `None` if the topic commits without waiting for a flush.
    pub flushed_us: Option<u64>,
    /// The in-sync followers to which the records were sent.
    pub followers: Vec<FollowerTrace>,
    /// When the high watermark passed the records.
    pub committed_us: u64,
}

/// One follower's part of a [`Trace`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct FollowerTrace {
    /// The follower's node.
    pub node: NodeId,
    /// When the records were sent to the follower. Sending is delayed while the stream has no flow-control credit.
    pub sent_us: u64,
    /// Microseconds from the append's arrival to this follower's acknowledgement. `None` if the follower left the ISR
    /// instead.
    pub acked_us: Option<u64>,
}

pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
