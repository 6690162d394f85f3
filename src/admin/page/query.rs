//! The queries that a node sends to other nodes to fill its admin page, and their answers. All rates are per second.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, ShardId, TopicId};
use highwater_shards::log::room::Shortage;
use highwater_shards::observation::{Replica, Stream, Trace};
use serde::{Deserialize, Serialize};

use crate::net::body::Schema;
use crate::runtime::cluster::CALL_QUERY;
use crate::set_aside::SetAsideRequest;

/// The schema of queries and answers. Increase its `schema` number when any query or answer type changes. The admin
/// page shows no statistics for a node with a different number.
pub const SCHEMA: Schema = Schema { name: "page query", kind: CALL_QUERY, schema: 1 };

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PageQuery {
    /// Requests the node's [`NodeFigures`].
    Node,
    /// Requests a [`CoreDetail`] for each shard.
    Cores,
    /// Requests a map of [`TopicFigures`] by topic id.
    Topics,
    /// Requests the [`ReplicaFigures`] of each listed partition that has a replica on the node.
    Replicas(Vec<PartitionId>),
    /// Requests the [`GroupFigures`] of all groups that the node coordinates, or only of the named group.
    Groups(Option<String>),
    /// Requests an [`Excerpt`] of `partition`, if the node leads it. If `partition` is `None`, the node returns
    /// excerpts of the busiest partitions that it leads in `topic`.
    Messages { topic: TopicId, partition: Option<PartitionIndex>, position: ExcerptPosition },
    /// Requests the node's [`FileFigures`]. New variants come last, so that the schema stays: a node of an older
    /// release refuses only these queries.
    Files,
    /// Requests a `Result<NodeRepairReport, NoReportReason>` of the node's damage, from the sample that all viewers share.
    Damage,
    /// Requests the same from the shards themselves, after they have taken the command, if there is one.
    Repair(Option<RepairCommand>),
    /// Requests each shard's recent turns, counted as in `Observation::turns`.
    Turns,
    /// Requests the node's [`ReplicaShards`].
    Placed,
    /// Moves the node's replicas to these shards. The answer has a `Result<(), String>` for each.
    Move(Vec<(PartitionId, ShardId)>),
    /// Requests the node's latest [`RecentHandoff`].
    Handoffs,
    /// Requests the status of each replica of a service, by partition.
    Services,
    /// Requests the status of each queue that the node serves.
    Queues,
    /// Requests the status of the node's bucket.
    Bucket,
    /// Requests a `Result<SetAsideListing, NoReportReason>` of the node's set-aside folders.
    SetAside { is_for_page: bool },
    /// Runs a request on the set-aside folder of a partition. The answer is a `Result<String, String>` with JSON.
    SetAsideFiles(PartitionId, SetAsideRequest),
    /// Requests the node's `IoStatus`.
    Io,
    /// Requests an `Option<StallFigures>` for each shard.
    Stalls,
    /// Requests the `ServiceDetails` of each replica of a service, by partition.
    ServiceDetails,
    /// Requests an `Option<String>` with the boot id of the node's kernel.
    BootId,
    /// Requests the node's part in the mirrors.
    Mirrors,
    /// Requests the node's [`SpaceFigures`].
    Space,
    /// Requests the groups that each mirror would leave behind, as far as the node knows them.
    MirrorLeftovers,
    /// Requests the node's `NodeLinks`.
    Links,
    /// Requests an `Option<Shortage>` that says why the node's disk refuses writes.
    Shortage,
}

/// The longest of a shard's recent stalls.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StallFigures {
    pub us: u64,
    pub cause: String,
}

/// The shards of a node's replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicaShards {
    pub shards: u16,
    pub replicas: Vec<(PartitionId, ShardId)>,
    /// The moves that would even out their numbers.
    pub plan: Vec<(PartitionId, ShardId)>,
}

/// A replica that has changed shards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecentHandoff {
    pub ago_ms: i64,
    pub partition: PartitionId,
    pub from: ShardId,
    pub to: ShardId,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RepairCommand {
    Verify,
    AcceptLoss(Vec<PartitionId>),
}

/// The disk space that a node takes beside its partitions' logs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FileFigures {
    pub journal_bytes: u64,
    pub metadata_bytes: u64,
}

/// The disk space that a node is about to free or keeps free.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct SpaceFigures {
    /// The bytes of shared files that no log uses any more.
    pub dead_bytes: u64,
    /// The bytes that the reserve files take now.
    pub reserve_bytes: u64,
    /// The bytes of the logs that only the journals hold.
    pub unmoved_bytes: u64,
    /// The number of file systems that the data directory lies on, and what is used of them together.
    pub disks: u8,
    pub used_bytes: u64,
    pub floor_bytes: u64,
    pub is_below_floor: bool,
}

/// What all nodes say of their disk space.
#[derive(Debug, Default, Serialize)]
pub struct SpaceSurvey {
    pub nodes: BTreeMap<NodeId, SpaceFigures>,
    pub missing: Vec<NodeId>,
    pub shortages: BTreeMap<NodeId, Option<Shortage>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeFigures {
    pub version: String,
    pub data_dir: String,
    /// Size of the file system of `data_dir`, or 0 if it is unknown.
    pub disk_bytes: u64,
    pub disk_free_bytes: u64,
    pub cores: Vec<CoreFigures>,
    pub streams: Vec<StreamFigures>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CoreFigures {
    pub shard: ShardId,
    /// The processor to which the shard is pinned.
    pub cpu: Option<u16>,
    /// Whether the shard did not answer in time. All figures are zero then.
    pub is_silent: bool,
    /// The fraction of time that the shard was busy, from 0 to 1.
    pub busy: f32,
    pub connections: u64,
    pub leaders: usize,
    pub replicas: usize,
    pub size_bytes: u64,
    pub damaged_batches: u64,
    /// Records appended by producers per second.
    pub records_in: f32,
    /// Bytes appended by producers per second.
    pub bytes_in: f32,
    /// Bytes read by consumers per second.
    pub bytes_out: f32,
    /// Bytes appended per second to the logs of both leader and follower replicas.
    pub bytes_written: f32,
    /// Median time from the arrival of an append until the high watermark passes it. Only sampled appends count.
    pub ack_us: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StreamFigures {
    /// The shard at the leader's end of this replication stream.
    pub shard: ShardId,
    pub to: Stream,
    /// Record bytes sent to the follower per second.
    pub bytes_out: f32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CoreDetail {
    pub figures: CoreFigures,
    /// The replicas with the most traffic, in descending order.
    pub busiest: Vec<ReplicaFigures>,
    /// Number of sampled appends.
    pub samples: usize,
    /// Timing traces of the median and the slowest of the sampled appends, in that order.
    pub traces: Option<(Trace, Trace)>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaFigures {
    pub shard: ShardId,
    pub state: Replica,
    /// The log's growth in records per second. `bytes_in` is its growth in bytes per second.
    pub records_in: f32,
    pub bytes_in: f32,
}

/// A topic's figures, summed over its partition leaders. Only `disk_bytes` also includes the followers.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct TopicFigures {
    pub records: u64,
    pub size_bytes: u64,
    pub disk_bytes: u64,
    pub records_in: f32,
    pub bytes_in: f32,
}

impl TopicFigures {
    pub fn of(replica: &ReplicaFigures) -> Self {
        let ReplicaFigures { ref state, records_in, bytes_in, .. } = *replica;
        let disk_bytes = state.size_bytes;
        if !state.is_leader {
            return Self { disk_bytes, ..Self::default() };
        }
        let records = state.high_watermark.0.saturating_sub(state.log_start.0);
        Self { records, size_bytes: disk_bytes, disk_bytes, records_in, bytes_in }
    }

    pub fn include(&mut self, other: Self) {
        self.records += other.records;
        self.size_bytes += other.size_bytes;
        self.disk_bytes += other.disk_bytes;
        self.records_in += other.records_in;
        self.bytes_in += other.bytes_in;
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupFigures {
    pub name: String,
    pub state: String,
    /// The group's committed offsets. `None` if they are unavailable, or omitted to keep the list of groups small.
    pub offsets: Option<Vec<(PartitionId, u64)>>,
}

/// Which records of a partition to read.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ExcerptPosition {
    /// Reads backward from this offset, or from the high watermark if that is lower.
    Before(u64),
    /// Reads forward from this offset, or from the log start offset if that is higher.
    From(u64),
    /// Reads forward from the first record at or after this timestamp, in ms since the Unix epoch.
    Time(i64),
}

/// The records that were read from one partition, in the offset range `from..next`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Excerpt {
    pub partition: PartitionIndex,
    pub from: u64,
    pub next: u64,
    pub messages: Vec<RecordPreview>,
    /// Why some or all records could not be read.
    pub error: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecordPreview {
    pub offset: u64,
    pub timestamp_ms: i64,
    pub key: Option<Preview>,
    pub value: Option<Preview>,
    pub headers: Vec<(Preview, Option<Preview>)>,
}

/// A record's key, value or header as it is displayed. Long data is truncated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Preview {
    pub text: String,
    /// Whether `text` is in hexadecimal, which is used for data that is not text.
    pub is_hex: bool,
    pub is_cut: bool,
    /// Length of the untruncated data.
    pub bytes: usize,
}
