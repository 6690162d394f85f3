//! The table of topic settings: those of Kafka 4.1, and those that begin with `highwater.`.

use super::{BATCH_BYTES_LIMIT, ConfigKind, SEGMENT_BYTES_MIN, TopicSetting, TopicSettingValues};

pub const CLEANUP_POLICY: &str = "cleanup.policy";
pub const COMPRESSION: &str = "compression.type";
pub const TOMBSTONE_MS: &str = "delete.retention.ms";
pub const FLUSH_MESSAGES: &str = "flush.messages";
pub const FLUSH_MS: &str = "flush.ms";
/// The setting that lists the replicas which are throttled as followers.
pub const FOLLOWER_THROTTLED: &str = "follower.replication.throttled.replicas";
pub const COMMIT: &str = "highwater.commit";
pub const DURABILITY: &str = "highwater.durability";
/// The setting that marks the topics of a service.
pub const SERVICE: &str = "highwater.service";
/// The setting that lists the commands which a service skips.
pub const SKIPPED: &str = "highwater.service.skipped";
/// The setting that lists the replicas which are throttled as leaders.
pub const LEADER_THROTTLED: &str = "leader.replication.throttled.replicas";
/// The setting that lets share groups write dead letters to a topic.
pub const TAKES_DEAD_LETTERS: &str = "errors.deadletterqueue.group.enable";
pub const COMPACTION_LAG_MS_MAX: &str = "max.compaction.lag.ms";
pub const BATCH_BYTES: &str = "max.message.bytes";
pub const TIMESTAMP_AHEAD_MS: &str = "message.timestamp.after.max.ms";
pub const TIMESTAMP_BEHIND_MS: &str = "message.timestamp.before.max.ms";
pub const TIMESTAMP_TYPE: &str = "message.timestamp.type";
pub const DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";
pub const COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
pub const ISR_MIN: &str = "min.insync.replicas";
pub const LOCAL_BYTES: &str = "local.retention.bytes";
pub const LOCAL_MS: &str = "local.retention.ms";
pub const COPY_DISABLE: &str = "remote.log.copy.disable";
pub const DELETE_ON_DISABLE: &str = "remote.log.delete.on.disable";
/// The setting that keeps a topic's history in the bucket.
pub const REMOTE: &str = "remote.storage.enable";
pub const RETENTION_BYTES: &str = "retention.bytes";
pub const RETENTION_MS: &str = "retention.ms";
pub const SEGMENT_BYTES: &str = "segment.bytes";
pub const SEGMENT_MS: &str = "segment.ms";
pub const UNCLEAN: &str = "unclean.leader.election.enable";

/// All topic settings, sorted by name.
pub(super) const SETTINGS: &[TopicSetting] = &[
    TopicSetting {
        name: CLEANUP_POLICY,
        broker_name: Some("log.cleanup.policy"),
        kind: ConfigKind::List,
        default: "delete",
        allowed: TopicSettingValues::ListOf(&["compact", "delete"]),
        doc: "What happens to old records: 'delete' removes them by age and size, 'compact' keeps the last record \
              of each key, and both together do both. A compacted topic takes only records with keys.",
    },
    TopicSetting {
        name: "compression.gzip.level",
        broker_name: Some("compression.gzip.level"),
        kind: ConfigKind::Int,
        default: "-1",
        allowed: TopicSettingValues::Number { min: -1, max: 9 },
        doc: "Has no effect: the leader uses gzip at level 6.",
    },
    TopicSetting {
        name: "compression.lz4.level",
        broker_name: Some("compression.lz4.level"),
        kind: ConfigKind::Int,
        default: "9",
        allowed: TopicSettingValues::Number { min: 1, max: 17 },
        doc: "Has no effect: the leader uses the fast mode of lz4.",
    },
    TopicSetting {
        name: COMPRESSION,
        broker_name: Some(COMPRESSION),
        kind: ConfigKind::String,
        default: "producer",
        allowed: TopicSettingValues::OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]),
        doc: "The codec with which batches are stored. The leader recompresses batches that arrive with another \
              one; 'producer' stores them as they arrive.",
    },
    TopicSetting {
        name: "compression.zstd.level",
        broker_name: Some("compression.zstd.level"),
        kind: ConfigKind::Int,
        default: "3",
        allowed: TopicSettingValues::Number { min: -131_072, max: 22 },
        doc: "Has no effect: the leader uses zstd at level 3.",
    },
    TopicSetting {
        name: TOMBSTONE_MS,
        broker_name: Some("log.cleaner.delete.retention.ms"),
        kind: ConfigKind::Long,
        default: "86400000",
        allowed: TopicSettingValues::Number { min: 0, max: i64::MAX },
        doc: "How long a compacted topic keeps a tombstone. A consumer that reads the whole topic within that time \
              sees every deletion.",
    },
    TopicSetting {
        name: TAKES_DEAD_LETTERS,
        broker_name: None,
        kind: ConfigKind::Boolean,
        default: "false",
        allowed: TopicSettingValues::OneOf(&["false", "true"]),
        doc: "Whether share groups may write their dead letters to the topic.",
    },
    TopicSetting {
        name: "file.delete.delay.ms",
        broker_name: Some("log.segment.delete.delay.ms"),
        kind: ConfigKind::Long,
        default: "60000",
        allowed: TopicSettingValues::Number { min: 0, max: i64::MAX },
        doc: "Has no effect: a file is deleted once nothing needs it.",
    },
    TopicSetting {
        name: FLUSH_MESSAGES,
        broker_name: Some("log.flush.interval.messages"),
        kind: ConfigKind::Long,
        default: "1",
        allowed: TopicSettingValues::Number { min: 1, max: i64::MAX },
        doc: "1 selects the durability 'fsync' (see highwater.durability). Other values have no effect.",
    },
    TopicSetting {
        name: FLUSH_MS,
        broker_name: Some("log.flush.interval.ms"),
        kind: ConfigKind::Long,
        default: "9223372036854775807",
        allowed: TopicSettingValues::Number { min: 0, max: i64::MAX },
        doc: "0 selects the durability 'fsync'. Other values have no effect: a node flushes all records within \
              storage.flush_interval.",
    },
    TopicSetting {
        name: FOLLOWER_THROTTLED,
        broker_name: None,
        kind: ConfigKind::List,
        default: "",
        allowed: TopicSettingValues::Replicas,
        doc: "The replicas to which follower.replication.throttled.rate applies: partition:broker pairs, or * for \
              all.",
    },
    TopicSetting {
        name: COMMIT,
        broker_name: Some(COMMIT),
        kind: ConfigKind::String,
        default: "isr",
        allowed: TopicSettingValues::OneOf(&["isr", "quorum"]),
        doc: "With 'isr', a record is committed when every in-sync replica has it. With 'quorum', the leader and \
              enough of them to make a majority and min.insync.replicas suffice: a slow follower delays nothing.",
    },
    TopicSetting {
        name: DURABILITY,
        broker_name: Some(DURABILITY),
        kind: ConfigKind::String,
        default: "fsync",
        allowed: TopicSettingValues::OneOf(&["fsync", "replicated"]),
        doc: "With 'fsync', an acknowledged record is on the disk of every in-sync replica. With 'replicated', it \
              is in their memory, and on disk a flush interval later. If flush.messages or flush.ms is set beside \
              it and they disagree, 'fsync' wins.",
    },
    TopicSetting {
        name: SERVICE,
        broker_name: None,
        kind: ConfigKind::String,
        default: "none",
        allowed: TopicSettingValues::OneOf(&["none", "log", "snapshots"]),
        doc: "What a replicated service keeps in the topic. The engine sets this when it creates the topic. Only the \
              service writes and deletes records there, whatever other settings say.",
    },
    TopicSetting {
        name: SKIPPED,
        broker_name: None,
        kind: ConfigKind::List,
        default: "",
        allowed: TopicSettingValues::Offsets,
        doc: "The commands that all replicas of a service skip, as partition:offset pairs. 'highwater service skip' \
              adds one.",
    },
    TopicSetting {
        name: "index.interval.bytes",
        broker_name: Some("log.index.interval.bytes"),
        kind: ConfigKind::Int,
        default: "4096",
        allowed: TopicSettingValues::Number { min: 0, max: i32::MAX as i64 },
        doc: "Has no effect: the interval of the index is fixed.",
    },
    TopicSetting {
        name: LEADER_THROTTLED,
        broker_name: None,
        kind: ConfigKind::List,
        default: "",
        allowed: TopicSettingValues::Replicas,
        doc: "The replicas to which leader.replication.throttled.rate applies: partition:broker pairs, or * for \
              all.",
    },
    TopicSetting {
        name: LOCAL_BYTES,
        broker_name: Some("log.local.retention.bytes"),
        kind: ConfigKind::Long,
        default: "-2",
        allowed: TopicSettingValues::Number { min: -2, max: i64::MAX },
        doc: "How much of a tiered partition stays on disk once it is uploaded. -2 means retention.bytes.",
    },
    TopicSetting {
        name: LOCAL_MS,
        broker_name: Some("log.local.retention.ms"),
        kind: ConfigKind::Long,
        default: "-2",
        allowed: TopicSettingValues::Number { min: -2, max: i64::MAX },
        doc: "How long the records of a tiered topic stay on disk once they are uploaded. -2 means retention.ms.",
    },
    TopicSetting {
        name: COMPACTION_LAG_MS_MAX,
        broker_name: Some("log.cleaner.max.compaction.lag.ms"),
        kind: ConfigKind::Long,
        default: "9223372036854775807",
        allowed: TopicSettingValues::Number { min: 1, max: i64::MAX },
        doc: "The age at which a segment of a compacted topic is closed, and compacted whatever the dirty ratio \
              is.",
    },
    TopicSetting {
        name: BATCH_BYTES,
        broker_name: Some("message.max.bytes"),
        kind: ConfigKind::Int,
        default: "1048588",
        allowed: TopicSettingValues::Number { min: 0, max: BATCH_BYTES_LIMIT as i64 },
        doc: "The size of the largest record batch that the topic takes, after compression.",
    },
    TopicSetting {
        name: TIMESTAMP_AHEAD_MS,
        broker_name: Some("log.message.timestamp.after.max.ms"),
        kind: ConfigKind::Long,
        default: "3600000",
        allowed: TopicSettingValues::Number { min: 0, max: i64::MAX },
        doc: "Records whose timestamps are further ahead of the leader's clock are refused. They would hold up the \
              deletion by age.",
    },
    TopicSetting {
        name: TIMESTAMP_BEHIND_MS,
        broker_name: Some("log.message.timestamp.before.max.ms"),
        kind: ConfigKind::Long,
        default: "9223372036854775807",
        allowed: TopicSettingValues::Number { min: 0, max: i64::MAX },
        doc: "Records whose timestamps are further behind the leader's clock are refused.",
    },
    TopicSetting {
        name: TIMESTAMP_TYPE,
        broker_name: Some("log.message.timestamp.type"),
        kind: ConfigKind::String,
        default: "CreateTime",
        allowed: TopicSettingValues::OneOf(&["CreateTime", "LogAppendTime"]),
        doc: "With 'CreateTime', records keep their producers' timestamps. With 'LogAppendTime', they get the time \
              at which the leader appends them.",
    },
    TopicSetting {
        name: DIRTY_RATIO,
        broker_name: Some("log.cleaner.min.cleanable.ratio"),
        kind: ConfigKind::Double,
        default: "0.5",
        allowed: TopicSettingValues::Fraction,
        doc: "The share of a log that must be uncompacted before a compaction begins.",
    },
    TopicSetting {
        name: COMPACTION_LAG_MS,
        broker_name: Some("log.cleaner.min.compaction.lag.ms"),
        kind: ConfigKind::Long,
        default: "0",
        allowed: TopicSettingValues::Number { min: 0, max: i64::MAX },
        doc: "The age that records must have before they are compacted.",
    },
    TopicSetting {
        name: ISR_MIN,
        broker_name: Some(ISR_MIN),
        kind: ConfigKind::Int,
        default: "1",
        allowed: TopicSettingValues::Number { min: 1, max: i32::MAX as i64 },
        doc: "A produce with acks=all is refused while fewer replicas are in sync. A number above the replication \
              factor means all replicas.",
    },
    TopicSetting {
        name: "preallocate",
        broker_name: Some("log.preallocate"),
        kind: ConfigKind::Boolean,
        default: "false",
        allowed: TopicSettingValues::OneOf(&["false", "true"]),
        doc: "Has no effect: journal files are always allocated ahead.",
    },
    TopicSetting {
        name: COPY_DISABLE,
        broker_name: None,
        kind: ConfigKind::Boolean,
        default: "false",
        allowed: TopicSettingValues::OneOf(&["false", "true"]),
        doc: "Stops the uploads of a tiered topic. What is in the bucket can still be read, and local.retention.* \
              no longer applies.",
    },
    TopicSetting {
        name: DELETE_ON_DISABLE,
        broker_name: None,
        kind: ConfigKind::Boolean,
        default: "false",
        allowed: TopicSettingValues::OneOf(&["false", "true"]),
        doc: "Allows remote.storage.enable to be switched off, which deletes what is in the bucket.",
    },
    TopicSetting {
        name: REMOTE,
        broker_name: None,
        kind: ConfigKind::Boolean,
        default: "false",
        allowed: TopicSettingValues::OneOf(&["false", "true"]),
        doc: "Whether the topic keeps its history in the bucket of storage.remote.url. It is set for each topic.",
    },
    TopicSetting {
        name: RETENTION_BYTES,
        broker_name: Some("log.retention.bytes"),
        kind: ConfigKind::Long,
        default: "-1",
        allowed: TopicSettingValues::Number { min: -1, max: i64::MAX },
        doc: "With the policy 'delete', the oldest segments of a partition are removed as long as the others have \
              this size. -1 means no limit.",
    },
    TopicSetting {
        name: RETENTION_MS,
        broker_name: Some("log.retention.ms"),
        kind: ConfigKind::Long,
        default: "604800000",
        allowed: TopicSettingValues::Number { min: -1, max: i64::MAX },
        doc: "With the policy 'delete', a segment is removed when its newest record is older than this. -1 means \
              no limit.",
    },
    TopicSetting {
        name: SEGMENT_BYTES,
        broker_name: Some("log.segment.bytes"),
        kind: ConfigKind::Int,
        default: "1073741824",
        allowed: TopicSettingValues::Number { min: SEGMENT_BYTES_MIN as i64, max: i32::MAX as i64 },
        doc: "The size at which a segment is closed. Records are deleted and compacted by whole segments.",
    },
    TopicSetting {
        name: "segment.index.bytes",
        broker_name: Some("log.index.size.max.bytes"),
        kind: ConfigKind::Int,
        default: "10485760",
        allowed: TopicSettingValues::Number { min: 4, max: i32::MAX as i64 },
        doc: "Has no effect: an index grows with its segment.",
    },
    TopicSetting {
        name: "segment.jitter.ms",
        broker_name: Some("log.roll.jitter.ms"),
        kind: ConfigKind::Long,
        default: "0",
        allowed: TopicSettingValues::Number { min: 0, max: i64::MAX },
        doc: "Has no effect: appends go to the journal, and do not wait for a new segment.",
    },
    TopicSetting {
        name: SEGMENT_MS,
        broker_name: Some("log.roll.ms"),
        kind: ConfigKind::Long,
        default: "604800000",
        allowed: TopicSettingValues::Number { min: 1, max: i64::MAX },
        doc: "The age at which a segment is closed, however small it is. Less than a second counts as a second.",
    },
    TopicSetting {
        name: UNCLEAN,
        broker_name: Some(UNCLEAN),
        kind: ConfigKind::Boolean,
        default: "false",
        allowed: TopicSettingValues::OneOf(&["false", "true"]),
        doc: "Whether a replica that may lack acknowledged records is elected when no other can be. Those records \
              are then lost.",
    },
];

/// The topic settings that Kafka 4.0 removed, sorted. They are refused as unsupported
/// rather than unknown, so that users do not look for a typing error.
pub const UNSUPPORTED: &[&str] =
    &["message.downconversion.enable", "message.format.version", "message.timestamp.difference.max.ms"];
