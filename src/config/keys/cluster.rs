//! The keys of the section `cluster`.

use super::*;
use crate::metadata::image::FeatureLevel;
use crate::{BalanceMode, Congestion, Transport};

impl Keywords for BalanceMode {
    const ALL: &'static [(&'static str, Self)] =
        &[("off", Self::Off), ("advise", Self::Advise), ("on", Self::On)];
}

pub(super) const KEYS: &[ConfigKey] = &[
    key!(
        "cluster.node_id",
        NodeNumber,
        |c| c.cluster.node_id.0,
        [
            "The broker id. It must not change once the node has data. A name that ends in a number stands for that number:",
            "`node-1` is 1. `auto` takes it from the host name, which suits the pods of a StatefulSet.",
        ]
    ),
    key!(
        "cluster.mode",
        words::<Mode>(),
        |c| c.cluster.mode,
        [
            "`standalone`: one node, which is its own cluster. `cluster`: a node among others, found by `seeds`.",
        ]
    ),
    key!(
        "cluster.rack",
        Or("none", TextShape { what: "a text", len_max: 255 }),
        |c| c.cluster.rack,
        [
            "The failure domain of this node. Replicas are spread over racks, and consumers that name theirs (client.rack)",
            "read from a replica there that is in sync.",
        ]
    ),
    key!("cluster.client_addr", Addr, |c| c.cluster.client_addr, ["IP address and port for Kafka clients."]),
    key!(
        "cluster.client_addr_advertised",
        Or("auto", AdvertisedShape),
        |c| c.cluster.client_addr_advertised,
        [
            "HOST:PORT that clients are told to connect to. `auto`: the same as client_addr, or the name of this host when that",
            "is 0.0.0.0 or [::]. Needed when clients know the host by another name, or behind address translation.",
        ]
    ),
    key!(
        "cluster.cluster_addr",
        Addr,
        |c| c.cluster.cluster_addr,
        ["With `mode: cluster`: IP address and port for the other nodes.",]
    ),
    key!(
        "cluster.cluster_addr_advertised",
        Or("auto", AdvertisedShape),
        |c| c.cluster.cluster_addr_advertised,
        [
            "HOST:PORT that other nodes are told to connect to. `auto`: the same as cluster_addr, or the name of this host when",
            "that is 0.0.0.0 or [::]. Needed when they know the host by another name, or behind address translation.",
        ]
    ),
    key!(
        "cluster.seeds",
        HostPorts { what: "hosts", count_max: SEEDS_MAX },
        |c| c.cluster.seeds,
        [
            "The first nodes, such as [n1.example:9093, n2.example:9093, n3.example:9093]; the same on all nodes, but each may",
            "leave itself out. They form the cluster once all of them run. Later nodes join through any of them.",
        ]
    ),
    key!(
        "cluster.roles",
        RolesShape,
        |c| c.cluster.roles,
        [
            "What this node may become: `voter` (agrees on metadata), `replica-eligible` (keeps partitions),",
            "`leader-eligible` (leads partitions that it keeps).",
        ]
    ),
    key!(
        "cluster.balance",
        Or("auto", words::<BalanceMode>()),
        |c| c.cluster.balancer.mode,
        [
            "`on`: the controller evens out the nodes, relieves full disks and replaces the replicas of dead nodes. `advise`:",
            "it only shows its plan. `auto`: `on` in a new cluster, `advise` in an upgraded one. The same on all nodes.",
        ]
    ),
    key!(
        "cluster.feature_level_max",
        Or("none", count("a feature level", 1, FeatureLevel::HIGHEST.0 as u32)),
        |c| c.cluster.feature_level_max,
        [
            "Keeps the cluster at this feature level or below, and so keeps the way back to an older release open. Set it",
            "when you upgrade. A node does not start with less than its cluster's level. `none`: all of this release.",
        ]
    ),
    key!(
        "cluster.transport",
        words::<Transport>(),
        |c| c.cluster.transport,
        [
            "`tcp`, or `quic` for calls to nodes that have it too, on the UDP port of gossip. Records always use TCP.",
        ]
    ),
    key!(
        "cluster.tcp.connections_per_peer",
        count("a number of connections", 1, 3),
        |c| c.cluster.tcp.connections_per_peer,
        [
            "Connections for calls (RPCs) to each node. With 1, all calls share it. With 2, Raft snapshots have their own. With",
            "3, so do Raft log entries. Records use separate connections.",
        ]
    ),
    key!(
        "cluster.tcp.connect_timeout_ms",
        ms(100, 600_000),
        |c| c.cluster.tcp.connect_timeout,
        ["Time limit for resolving a name, connecting and authenticating.",]
    ),
    key!(
        "cluster.tcp.idle_timeout_ms",
        ms(1000, 86_400_000),
        |c| c.cluster.tcp.idle_timeout,
        ["A pooled connection is closed after this time without calls.",]
    ),
    key!(
        "cluster.tcp.keepalive_ms",
        ms(100, 3_600_000),
        |c| c.cluster.tcp.keepalive,
        ["Silence after which the other end is probed.",]
    ),
    key!(
        "cluster.tcp.keepalive_timeout_ms",
        ms(200, 7_200_000),
        |c| c.cluster.tcp.keepalive_timeout,
        ["Silence after which a connection is closed and opened again.",]
    ),
    key!(
        "cluster.tcp.congestion",
        Or("auto", words::<Congestion>()),
        |c| c.cluster.tcp.congestion,
        ["`cubic`, `bbr`, or `auto` for the host's default. Choose `bbr` for long links that lose packets.",]
    ),
    key!(
        "cluster.quic.congestion",
        words::<Congestion>(),
        |c| c.cluster.quic.congestion,
        ["`cubic` or `bbr`.",]
    ),
    key!(
        "cluster.raft.voters",
        Or("auto", count("a number", 1, SEEDS_MAX_U32)),
        |c| c.cluster.raft.voters,
        [
            "How many nodes vote on metadata, if the cluster has that many. A majority of them must be up. `auto`: 3 in",
            "clusters of up to 4 nodes, 5 in larger ones unless that gives one of three racks a majority.",
        ]
    ),
    key!(
        "cluster.raft.heartbeat_interval_ms",
        ms(10, 10_000),
        |c| c.cluster.raft.heartbeat_interval,
        ["How often the Raft leader sends heartbeats.",]
    ),
    key!(
        "cluster.raft.election_timeout_ms",
        ms(50, 60_000),
        |c| c.cluster.raft.election_timeout,
        [
            "How long the Raft leader must be silent, at least, before a voter starts an election. Each wait is random, up to",
            "twice this value, and an election starts within four times this value. The same on all nodes.",
        ]
    ),
    key!(
        "cluster.raft.snapshot_threshold",
        count("a number", 100, 10_000_000),
        |c| c.cluster.raft.snapshot_threshold,
        ["Entries of the metadata log between two snapshots. Older entries are deleted after a snapshot.",]
    ),
    key!(
        "cluster.replication.lag_max_ms",
        ms(500, 600_000),
        |c| c.cluster.replication.lag_max,
        [
            "How long a follower may lag before it is removed from the ISR (Kafka: `replica.lag.time.max.ms`). A produce with",
            "`acks=all` waits up to this long for a silent follower.",
        ]
    ),
    key!(
        "cluster.replication.election_wait_ms",
        ms(0, 366 * 24 * 3_600_000),
        |c| c.cluster.replication.election_wait,
        [
            "How long a node that is elected after a crash waits for a second replica to compare its log with. After that it",
            "leads unless it knows of damage, and records that its disk has lost unnoticed are lost.",
            "Also how long nodes that start wait for a missing voter before they elect a metadata leader without it.",
        ]
    ),
    key!(
        "cluster.replication.stream_credit_bytes",
        size(MIB, GIB, 1),
        |c| c.cluster.replication.stream_credit_bytes,
        [
            "Record bytes in flight from a leading shard to a following shard. Raise it for links with a long round trip. A",
            "shard may need this much memory for each shard that it follows. A node with little memory lowers it.",
        ]
    ),
    key!(
        "cluster.replication.catch_up_bytes_per_second",
        Or("none", size(MIB, 1024 * GIB, 1)),
        |c| c.cluster.replication.catch_up_bytes_per_second,
        [
            "How fast replicas that are not in sync may read from this node, shared by the shards. `none`: they get the",
            "capacity that in-sync replicas leave, and more while their lag is not shrinking.",
        ]
    ),
    key!(
        "cluster.groups.first_rebalance_delay_ms",
        ms(0, 60_000),
        |c| c.cluster.groups.first_rebalance_delay,
        [
            "How long an empty group waits for more members before its first rebalance. Each new member restarts the wait",
            "(Kafka: `group.initial.rebalance.delay.ms`).",
        ]
    ),
    key!(
        "cluster.groups.session_timeout_min_ms",
        ms(100, 1_800_000),
        |c| c.cluster.groups.session_timeout_min,
        [
            "The shortest `session.timeout.ms` that a member may ask for (Kafka: `group.min.session.timeout.ms`)."
        ]
    ),
    key!(
        "cluster.groups.session_timeout_max_ms",
        ms(100, 2_147_483_647),
        |c| c.cluster.client_limits.session_timeout_max,
        [
            "The longest `session.timeout.ms` that a member may ask for (Kafka: `group.max.session.timeout.ms`)."
        ]
    ),
    key!(
        "cluster.groups.offsets_retention_ms",
        ms(60_000, CENTURY_MS),
        |c| c.cluster.client_limits.offsets_retention,
        [
            "How long a group's offsets are kept after its last member has left, such as `40d` (Kafka:",
            "`offsets.retention.minutes`).",
        ]
    ),
    key!(
        "cluster.groups.consumer_session_timeout_ms",
        ms(1000, 1_800_000),
        |c| c.cluster.groups.consumer_session_timeout,
        [
            "How long a silent member with `group.protocol=consumer` keeps its partitions (Kafka:",
            "`group.consumer.session.timeout.ms`). Members send heartbeats nine times as often, and at least every 5 s.",
        ]
    ),
    key!(
        "cluster.swim.port",
        Or("auto", count("a port", 1, 65_535)),
        |c| c.cluster.swim.port,
        [
            "The UDP port of gossip, at the IP address of cluster_addr. `auto`: the port number of each node's cluster_addr.",
            "Any other value must be the same on all nodes.",
        ]
    ),
    key!(
        "cluster.swim.addr_advertised",
        Or("auto", Addr),
        |c| c.cluster.swim.addr_advertised,
        [
            "IP address and UDP port that other nodes are told to send to. `auto`: that of cluster_addr_advertised, whose host",
            "name is resolved again while its address is not local. Set it if other nodes resolve that name differently.",
        ]
    ),
    key!(
        "cluster.swim.ping_interval_ms",
        ms(20, 60_000),
        |c| c.cluster.swim.ping_interval,
        [
            "How often each node probes one other node. In a small cluster, all know of a crash after about five intervals.",
        ]
    ),
    key!(
        "cluster.swim.ping_timeout_ms",
        ms(5, 30_000),
        |c| c.cluster.swim.ping_timeout,
        [
            "How long a node waits for the answer to a probe before it asks others to try. A far node's round trip is added.",
            "Keep it below ping_interval_ms.",
        ]
    ),
    key!(
        "cluster.swim.indirect_probes",
        count("a number", 0, 16),
        |c| c.cluster.swim.indirect_probes,
        ["How many other nodes are asked to probe a node that did not answer.",]
    ),
    key!(
        "cluster.swim.suspicion_multiplier",
        count("a number", 1, 100),
        |c| c.cluster.swim.suspicion_multiplier,
        [
            "How long a silent node is suspected, and can object, before it counts as dead: this many intervals when others",
            "confirm it, times the logarithm to base 10 of the number of nodes; longer when nobody does.",
        ]
    ),
    key!(
        "cluster.topic_defaults.partitions",
        count("a number", 1, 10_000),
        |c| c.cluster.topic_defaults.partitions,
        ["Partitions of a topic.",]
    ),
    key!(
        "cluster.topic_defaults.replication_factor",
        count("a number", 1, 32),
        |c| c.cluster.topic_defaults.replication_factor,
        ["Replicas of each partition. The cluster needs at least that many nodes.",]
    ),
    key!(
        "cluster.topic_defaults.min_insync_replicas",
        count("a number", 1, 32),
        |c| c.cluster.topic_defaults.isr_min,
        ["The fewest in-sync replicas with which acks=all is accepted.",]
    ),
    key!(
        "cluster.topic_defaults.durability",
        words::<Durability>(),
        |c| c.cluster.topic_defaults.durability,
        [
            "`fsync`: a record is acknowledged when it is on disk.",
            "`replicated`: when it is in memory. A power cut or `kill -9` of all replicas loses what is not flushed yet.",
        ]
    ),
    key!(
        "cluster.topic_defaults.batch_bytes_max",
        size(KIB, BATCH_BYTES_LIMIT as u64, 1),
        |c| c.cluster.topic_defaults.batch_bytes_max,
        ["The largest record batch a producer may send.",]
    ),
    key!(
        "cluster.topic_defaults.cleanup_policy",
        words::<CleanupPolicy>(),
        |c| c.cluster.topic_defaults.cleanup_policy,
        [
            "What happens to old records (Kafka's cleanup.policy): `delete` removes them by age and size, `compact` keeps",
            "the last record of each key, `compact,delete` does both.",
        ]
    ),
    key!(
        "cluster.topic_defaults.retention_ms",
        Or("none", ms(0, CENTURY_MS)),
        |c| c.cluster.topic_defaults.retention,
        ["How long records are kept, such as 7d (retention.ms). `none`: for ever.",]
    ),
    key!(
        "cluster.topic_defaults.retention_bytes",
        Or("none", size(0, i64::MAX as u64, 1)),
        |c| c.cluster.topic_defaults.retention_bytes,
        ["How many bytes each partition keeps (retention.bytes). `none`: all.",]
    ),
    key!(
        "cluster.topic_defaults.segment_bytes",
        size(SEGMENT_BYTES_MIN as u64, i32::MAX as u64, 1),
        |c| c.cluster.topic_defaults.segment_bytes,
        ["The size of a segment file (segment.bytes). Retention deletes whole segments.",]
    ),
    key!(
        "cluster.topic_defaults.segment_ms",
        ms(1, CENTURY_MS),
        |c| c.cluster.topic_defaults.segment_age,
        ["The age at which a segment is rolled, however small it is (segment.ms).",]
    ),
    key!(
        "cluster.topic_defaults.tombstone_ms",
        ms(0, CENTURY_MS),
        |c| c.cluster.topic_defaults.tombstone_age,
        ["How long a compacted topic keeps tombstones (delete.retention.ms).",]
    ),
    key!(
        "cluster.topic_defaults.compaction_lag_ms",
        ms(0, CENTURY_MS),
        |c| c.cluster.topic_defaults.compaction_lag,
        ["How long records of a compacted topic stay as they are (min.compaction.lag.ms).",]
    ),
    key!(
        "cluster.topic_defaults.dirty_permille",
        count("a number", 0, 1000),
        |c| c.cluster.topic_defaults.dirty_permille,
        [
            "How much of a compacted log, in thousandths, must be new before it is compacted again",
            "(min.cleanable.dirty.ratio).",
        ]
    ),
    key!(
        "cluster.placement.strategy",
        words::<Strategy>(),
        |c| c.cluster.placement.strategy,
        [
            "`round_robin`: each topic evenly over all nodes. `least_loaded`: on the nodes with the fewest replicas.",
            "`consistent_hash`: near a partition's point on a hash ring, with loads kept near the mean.",
        ]
    ),
    key!(
        "cluster.placement.virtual_nodes",
        count("a number", 1, VIRTUAL_NODES_MAX),
        |c| c.cluster.placement.virtual_nodes,
        ["Points of each node on the ring of `consistent_hash`.",]
    ),
    key!(
        "cluster.placement.rack_aware",
        BoolShape,
        |c| c.cluster.placement.rack_aware,
        ["Whether the replicas of a partition are spread over racks (cluster.rack), with any strategy.",]
    ),
    key!(
        "cluster.balancer.interval_ms",
        ms(250, 3_600_000),
        |c| c.cluster.balancer.interval,
        ["How often the controller measures the nodes. Traffic is averaged over 360 intervals."]
    ),
    key!(
        "cluster.balancer.dead_after_ms",
        Or("none", ms(1000, CENTURY_MS)),
        |c| c.cluster.balancer.dead_after,
        [
            "How long a node may be down before its replicas are rebuilt elsewhere, unless it is drained. `none`: for ever.",
        ]
    ),
    key!(
        "cluster.balancer.disk_percent_max",
        count("a number", 20, 100),
        |c| c.cluster.balancer.disk_percent_max,
        [
            "Replicas move off a disk that is fuller than this, until it is 5 percentage points below. They move to disks that",
            "stay 10 points below.",
        ]
    ),
    key!(
        "cluster.balancer.moves_max",
        count("a number", 1, 64),
        |c| c.cluster.balancer.moves_max,
        ["How many replicas a node receives at a time, and how many partitions it sends."]
    ),
    key!(
        "cluster.balancer.bytes_per_second",
        Or("none", size(64 * KIB, 1024 * GIB, 1)),
        |c| c.cluster.balancer.bytes_per_second,
        [
            "How fast a node receives the replicas that the balancer moves. Each move gets this divided by `moves_max`, plus",
            "1.5 times its partition's produce rate. `none`: as fast as any replica that catches up.",
        ]
    ),
];
