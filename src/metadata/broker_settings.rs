//! The names of Kafka's broker settings that are neither settings of topics nor their defaults.

/// The setting that limits how fast a node's throttled replicas catch up.
pub const FOLLOWER_RATE: &str = "follower.replication.throttled.rate";
/// The setting that limits how fast a leader sends records of throttled partitions to out-of-sync followers.
pub const LEADER_RATE: &str = "leader.replication.throttled.rate";

/// Kafka's broker settings that a node takes from its config file, each with its key there.
const CONFIG_FILE_KEYS: [(&str, &str); 28] = [
    ("advertised.listeners", "kafka.listeners"),
    ("auto.create.topics.enable", "kafka.auto_create_topics"),
    ("broker.id", "cluster.node_id"),
    ("broker.rack", "cluster.rack"),
    ("connections.max.idle.ms", "kafka.connection_idle_ms"),
    ("connections.max.reauth.ms", "security.sasl.reauthenticate_after_ms"),
    ("default.replication.factor", "cluster.topic_defaults.replication_factor"),
    ("fetch.max.bytes", "kafka.fetch_bytes_max"),
    ("group.consumer.session.timeout.ms", "cluster.groups.consumer_session_timeout_ms"),
    ("group.initial.rebalance.delay.ms", "cluster.groups.first_rebalance_delay_ms"),
    ("group.max.session.timeout.ms", "cluster.groups.session_timeout_max_ms"),
    ("group.min.session.timeout.ms", "cluster.groups.session_timeout_min_ms"),
    ("log.cleaner.io.max.bytes.per.second", "storage.compaction_bytes_per_second"),
    ("log.dirs", "storage.data_dir"),
    ("log.retention.hours", "cluster.topic_defaults.retention_ms"),
    ("log.retention.minutes", "cluster.topic_defaults.retention_ms"),
    ("log.roll.hours", "cluster.topic_defaults.segment_ms"),
    ("max.connections", "kafka.connections_max"),
    ("node.id", "cluster.node_id"),
    ("num.partitions", "cluster.topic_defaults.partitions"),
    ("offset.metadata.max.bytes", "kafka.offset_metadata_bytes_max"),
    ("offsets.retention.minutes", "cluster.groups.offsets_retention_ms"),
    ("producer.id.expiration.ms", "kafka.producer_id_expiration_ms"),
    ("replica.lag.time.max.ms", "cluster.replication.lag_max_ms"),
    ("socket.request.max.bytes", "kafka.request_bytes_max"),
    ("super.users", "security.superusers"),
    ("transaction.max.timeout.ms", "kafka.transaction_timeout_ms_max"),
    ("transactional.id.expiration.ms", "kafka.transactional_id_expiration_ms"),
];

/// Returns each of Kafka's broker settings that a node takes from its config file, with its key there.
#[doc(hidden)]
pub fn in_file() -> impl Iterator<Item = (&'static str, &'static str)> {
    CONFIG_FILE_KEYS.into_iter()
}
