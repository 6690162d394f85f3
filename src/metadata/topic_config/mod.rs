//! The settings of topics, the values that they allow, and the partition config that follows from them.
//!
//! Control core, pure. Client sessions use it too, to describe the settings. A value is accepted only if this node
//! honors it, if it matches the node's fixed behavior, or if the setting's `doc` says that it has no effect.

use std::collections::BTreeMap;

use highwater_shards::mail::{Durability, LogConfig, PartitionConfig};

use super::command::{ConfigChange, ConfigOp};
use super::image::{FeatureLevel, Image, Topic};

/// The largest record batch that any topic can be set to accept, in bytes.
pub const BATCH_BYTES_LIMIT: u32 = 512 * 1024 * 1024;

const BATCH_BYTES_DEFAULT: u32 = 1024 * 1024 + 12;
const CLEANUP_POLICY: &str = "cleanup.policy";
const TOMBSTONE_MS: &str = "delete.retention.ms";
const DURABILITY: &str = "highwater.durability";
const BATCH_BYTES: &str = "max.message.bytes";
const DIRTY_RATIO: &str = "min.cleanable.dirty.ratio";
const COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
const ISR_MIN: &str = "min.insync.replicas";
const RETENTION_BYTES: &str = "retention.bytes";
const RETENTION_MS: &str = "retention.ms";
const SEGMENT_BYTES: &str = "segment.bytes";
const SEGMENT_MS: &str = "segment.ms";
const TIMESTAMP_AHEAD_MS: &str = "message.timestamp.after.max.ms";
const TIMESTAMP_BEHIND_MS: &str = "message.timestamp.before.max.ms";
const UNCLEAN: &str = "unclean.leader.election.enable";

/// Settings that decide when records are acknowledged and which replicas can lead. Every node must use the same values,
/// so a node ignores those in its own config file. Where the cluster has no value yet, the controller proposes the
/// value from its config file as the cluster-wide default.
pub const CLUSTER_WIDE: [&str; 3] = [DURABILITY, ISR_MIN, UNCLEAN];

/// The smallest segment that a topic can be set to have, in bytes. Kafka's tools and tests set small segments to see
/// old records deleted. A batch that is larger gets a segment of its own.
pub const SEGMENT_BYTES_MIN: u32 = 1024;

/// Defaults for topics, from the node's config file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicDefaults {
    /// Partition count of a topic whose creation request specifies none.
    pub partitions: u32,
    /// Replication factor of a topic whose creation request specifies none.
    pub replication_factor: u16,
    /// The largest record batch that this node's journal and its request limit allow, in bytes.
    pub batch_bytes_limit: u32,
    settings: BTreeMap<String, String>,
}

impl Default for TopicDefaults {
    fn default() -> Self {
        Self {
            partitions: 4,
            replication_factor: 1,
            batch_bytes_limit: BATCH_BYTES_LIMIT,
            settings: BTreeMap::new(),
        }
    }
}

impl TopicDefaults {
    /// Overrides the built-in default of a setting. A value equal to the built-in default counts as not set.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), InvalidSetting> {
        self.check(name, value)?;
        if setting(name)?.default == value {
            self.settings.remove(name);
        } else {
            self.settings.insert(name.to_owned(), value.to_owned());
        }
        Ok(())
    }

    /// Validates a setting with [`check`], and also refuses a `max.message.bytes` above `batch_bytes_limit`.
    pub fn check(&self, name: &str, value: &str) -> Result<(), InvalidSetting> {
        check(name, value)?;
        let limit = self.batch_bytes_limit;
        if name == BATCH_BYTES && value.parse::<u32>().is_ok_and(|bytes| bytes > limit) {
            let rule = format!("this node's journal files and request limit leave room for {limit} bytes");
            return Err(InvalidSetting::Value { name: BATCH_BYTES, value: value.to_owned(), rule });
        }
        Ok(())
    }
}

/// Why a setting is refused, in words for the user.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidSetting {
    /// No topic setting has the given name.
    #[error("unknown topic setting '{name}'")]
    Unknown {
        /// The unknown name, shortened for display.
        name: String,
    },
    /// The setting cannot be changed for a single node at run time.
    #[error(
        "setting '{name}' cannot be changed on a running node: set the default of the cluster (broker resource with an \
         empty name), or use the node's config file"
    )]
    NotOfNode {
        /// Name of the refused setting.
        name: String,
    },
    /// The setting exists in Kafka, but Highwater does not support it.
    #[error("topic setting '{name}' is known to Kafka but not supported here")]
    Unsupported {
        /// Name of the refused setting.
        name: String,
    },
    /// The setting does not allow the given value.
    #[error("setting '{name}' cannot be '{value}': {rule}")]
    Value {
        /// Name of the refused setting.
        name: &'static str,
        /// The refused value, possibly shortened for display.
        value: String,
        /// The rule that the value breaks, in words for the user.
        rule: String,
    },
    /// An append or subtract operation names a setting that is not a list.
    #[error("setting '{name}' is not a list: it can be set or deleted, not appended to or subtracted from")]
    NotAList {
        /// Name of the refused setting.
        name: &'static str,
    },
    /// One request changes a setting more than once.
    #[error("setting '{name}' is changed more than once in one request")]
    Twice {
        /// Name of the repeated setting.
        name: String,
    },
}

/// Where the value of a setting comes from. The first variant that has a value wins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigSource {
    /// The value was set for the topic itself.
    Topic,
    /// The value was set for this node at run time.
    Node,
    /// The value was set for the whole cluster at run time.
    Cluster,
    /// The node's config file.
    File,
    /// The value is the built-in default.
    Default,
}

/// The type of a setting's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigKind {
    /// Either `true` or `false`.
    Boolean,
    /// Text, which a setting may restrict to certain words.
    String,
    /// A signed 32-bit integer.
    Int,
    /// A signed 64-bit integer.
    Long,
    /// A 64-bit floating-point number.
    Double,
    /// A comma-separated list, which supports append and subtract operations.
    List,
}

/// One setting as clients see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigEntry {
    /// Name of the setting, such as `retention.ms`.
    pub name: &'static str,
    /// The effective value, whether set explicitly or inherited.
    pub value: String,
    /// Where the effective value comes from.
    pub source: ConfigSource,
    /// The value's type, as DescribeConfigs reports it.
    pub kind: ConfigKind,
    /// The documentation that DescribeConfigs returns for the setting.
    pub doc: &'static str,
}

/// The values that a setting allows.
#[derive(Debug)]
enum Allowed {
    /// A whole number from `min` to `max`, both included.
    Number {
        min: i64,
        max: i64,
    },
    /// A decimal number from 0 to 1.
    Fraction,
    OneOf(&'static [&'static str]),
    /// A comma-separated list of these words, which must not be empty.
    ListOf(&'static [&'static str]),
    /// Only this value, because the node cannot behave in any other way. `instead` describes the node's behavior.
    Only {
        value: &'static str,
        instead: &'static str,
    },
}

#[derive(Debug)]
struct Setting {
    name: &'static str,
    kind: ConfigKind,
    default: &'static str,
    allowed: Allowed,
    doc: &'static str,
}

/// All topic settings that are accepted, sorted by name.
const SETTINGS: &[Setting] = &[
    Setting {
        name: CLEANUP_POLICY,
        kind: ConfigKind::List,
        default: "delete",
        allowed: Allowed::ListOf(&["compact", "delete"]),
        doc: "What happens to old records: 'delete' removes them by age and size, 'compact' keeps the last record of \
              each key, and both together do both. A compacted topic takes only records with keys.",
    },
    Setting {
        name: "compression.type",
        kind: ConfigKind::String,
        default: "producer",
        allowed: Allowed::Only {
            value: "producer",
            instead: "batches are stored as the producer compressed them",
        },
        doc: "Batches are stored as the producer compressed them ('producer').",
    },
    Setting {
        name: TOMBSTONE_MS,
        kind: ConfigKind::Long,
        default: "86400000",
        allowed: Allowed::Number { min: 0, max: i64::MAX },
        doc: "How long a compacted topic keeps the deletion of a key, in ms: a consumer that reads all of it within \
              that time sees every deletion.",
    },
    Setting {
        name: DURABILITY,
        kind: ConfigKind::String,
        default: "fsync",
        allowed: Allowed::OneOf(&["fsync", "replicated"]),
        doc: "What an acknowledged record has survived: 'fsync' is on the disk of every in-sync replica; \
              'replicated' is in the memory of every in-sync replica and on disk a flush interval later.",
    },
    Setting {
        name: BATCH_BYTES,
        kind: ConfigKind::Int,
        default: "1048588",
        allowed: Allowed::Number { min: 0, max: BATCH_BYTES_LIMIT as i64 },
        doc: "The largest record batch that the topic takes, in bytes, as it is sent (compressed).",
    },
    Setting {
        name: TIMESTAMP_AHEAD_MS,
        kind: ConfigKind::Long,
        default: "3600000",
        allowed: Allowed::Number { min: 0, max: i64::MAX },
        doc: "Records whose timestamps are further ahead of the broker's clock than this, in ms, are refused. Such a \
              record would hold up the deletion by age of all that came before and after it.",
    },
    Setting {
        name: TIMESTAMP_BEHIND_MS,
        kind: ConfigKind::Long,
        default: "9223372036854775807",
        allowed: Allowed::Only { value: "9223372036854775807", instead: "records of any age are taken" },
        doc: "Records of any age are taken (9223372036854775807).",
    },
    Setting {
        name: "message.timestamp.type",
        kind: ConfigKind::String,
        default: "CreateTime",
        allowed: Allowed::Only {
            value: "CreateTime",
            instead: "records keep the timestamps that their producers gave them",
        },
        doc: "Records keep the timestamps that their producers gave them ('CreateTime').",
    },
    Setting {
        name: DIRTY_RATIO,
        kind: ConfigKind::Double,
        default: "0.5",
        allowed: Allowed::Fraction,
        doc: "The log of a compacted topic is compacted when the part of it that never was is at least so large.",
    },
    Setting {
        name: COMPACTION_LAG_MS,
        kind: ConfigKind::Long,
        default: "0",
        allowed: Allowed::Number { min: 0, max: i64::MAX },
        doc: "Records of a compacted topic stay as they are for so long, in ms.",
    },
    Setting {
        name: ISR_MIN,
        kind: ConfigKind::Int,
        default: "1",
        allowed: Allowed::Number { min: 1, max: i32::MAX as i64 },
        doc: "In-sync replicas without which a produce with acks=all is refused; more than the topic has \
              replicas means all of them.",
    },
    Setting {
        name: "preallocate",
        kind: ConfigKind::Boolean,
        default: "false",
        allowed: Allowed::OneOf(&["false", "true"]),
        doc: "Accepted and without effect: journal files are always allocated ahead.",
    },
    Setting {
        name: RETENTION_BYTES,
        kind: ConfigKind::Long,
        default: "-1",
        allowed: Allowed::Number { min: -1, max: i64::MAX },
        doc: "With the policy 'delete', the oldest segments of a partition are removed as long as the others have so \
              many bytes. -1 means no bound.",
    },
    Setting {
        name: RETENTION_MS,
        kind: ConfigKind::Long,
        default: "604800000",
        allowed: Allowed::Number { min: -1, max: i64::MAX },
        doc: "With the policy 'delete', a segment is removed when its newest record is older than this, in ms. -1 \
              means no bound.",
    },
    Setting {
        name: SEGMENT_BYTES,
        kind: ConfigKind::Int,
        default: "1073741824",
        allowed: Allowed::Number { min: SEGMENT_BYTES_MIN as i64, max: i32::MAX as i64 },
        doc: "The size of the files that hold a partition. Records are deleted and compacted by whole files.",
    },
    Setting {
        name: SEGMENT_MS,
        kind: ConfigKind::Long,
        default: "604800000",
        allowed: Allowed::Number { min: 1, max: i64::MAX },
        doc: "The age, in ms, at which the file that a partition is written to is closed and the next one begun, \
              however small it is.",
    },
    Setting {
        name: UNCLEAN,
        kind: ConfigKind::Boolean,
        default: "false",
        allowed: Allowed::OneOf(&["false", "true"]),
        doc: "Whether a replica that may lack acknowledged records is made leader when no other can be: 'true' gives them \
              up for being there.",
    },
];

/// Kafka's other topic settings, sorted. They are refused as unsupported
/// rather than unknown, so that users do not look for a typing error.
const UNSUPPORTED: &[&str] = &[
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "follower.replication.throttled.replicas",
    "index.interval.bytes",
    "leader.replication.throttled.replicas",
    "local.retention.bytes",
    "local.retention.ms",
    "max.compaction.lag.ms",
    "message.downconversion.enable",
    "message.format.version",
    "message.timestamp.difference.max.ms",
    "remote.log.copy.disable",
    "remote.log.delete.on.disable",
    "remote.storage.enable",
    "segment.index.bytes",
    "segment.jitter.ms",
];

/// Checks that the setting exists and may have this value.
pub fn check(name: &str, value: &str) -> Result<(), InvalidSetting> {
    setting(name)?.check(value)
}

/// Returns the feature level that the cluster needs before the setting may be
/// changed. An older release does not know the setting: it would refuse the change
/// in the metadata log, and its metadata would diverge from that of the other nodes.
pub fn feature_level(name: &str) -> FeatureLevel {
    match name {
        TIMESTAMP_AHEAD_MS | TIMESTAMP_BEHIND_MS => FeatureLevel::TIMESTAMP_BOUNDS,
        _ => FeatureLevel::FIRST,
    }
}

/// Returns `current` with `changes` applied. If a list setting is absent from `current`, append and subtract start from
/// the value that `inherited` returns.
pub fn change(
    current: &BTreeMap<String, String>,
    changes: &[ConfigChange],
    inherited: impl Fn(&'static str) -> String,
) -> Result<BTreeMap<String, String>, InvalidSetting> {
    let mut seen: Vec<&str> = changes.iter().map(|c| c.key.as_str()).collect();
    seen.sort_unstable();
    if let Some(pair) = seen.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(InvalidSetting::Twice { name: shorten(pair[0]) });
    }
    let mut out = current.clone();
    for ConfigChange { key: name, op } in changes {
        let setting = setting(name)?;
        let value = match op {
            ConfigOp::Delete => {
                out.remove(setting.name);
                continue;
            }
            ConfigOp::Set(value) => value.clone(),
            ConfigOp::Append(items) | ConfigOp::Subtract(items) => {
                if setting.kind != ConfigKind::List {
                    return Err(InvalidSetting::NotAList { name: setting.name });
                }
                let old = out.get(setting.name).cloned().unwrap_or_else(|| inherited(setting.name));
                let mut list: Vec<&str> = items_of(&old).collect();
                for item in items_of(items) {
                    match op {
                        ConfigOp::Append(_) if !list.contains(&item) => list.push(item),
                        ConfigOp::Subtract(_) => list.retain(|had| *had != item),
                        _ => {}
                    }
                }
                list.join(",")
            }
        };
        setting.check(&value)?;
        out.insert(setting.name.to_owned(), value);
    }
    Ok(out)
}

/// Returns all settings of the topic, sorted by name.
pub fn describe(topic: &Topic, image: &Image, defaults: &TopicDefaults) -> Vec<ConfigEntry> {
    SETTINGS.iter().map(|setting| entry(setting, Some(topic), image, defaults)).collect()
}

/// Returns all settings of a topic without overrides, sorted by name.
pub fn describe_cluster(image: &Image, defaults: &TopicDefaults) -> Vec<ConfigEntry> {
    SETTINGS.iter().map(|setting| entry(setting, None, image, defaults)).collect()
}

/// Returns the value of the setting `name` for a topic that does not override it.
pub fn inherited(name: &'static str, image: &Image, defaults: &TopicDefaults) -> String {
    value(setting(name).expect("callers pass names from the table"), None, image, defaults).0.to_owned()
}

/// The values of the [`CLUSTER_WIDE`] settings for one topic, which are the same on every node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The topic's `min.insync.replicas`, not yet capped at a partition's replica count.
    pub isr_min: usize,
    /// Whether a replica that may lack acknowledged records can be elected (`unclean.leader.election.enable`).
    pub unclean: bool,
    /// Whether records are flushed or only replicated before they are acknowledged (`highwater.durability`).
    pub durability: Durability,
}

/// Returns the [`CLUSTER_WIDE`] settings of a topic whose own config is `config`.
pub fn settings(config: &BTreeMap<String, String>, image: &Image) -> Settings {
    let value = |name| {
        let own = config.get(name).or_else(|| image.cluster_config.get(name));
        own.map_or_else(
            || setting(name).expect("the constants name settings of the table").default,
            String::as_str,
        )
    };
    Settings {
        isr_min: value(ISR_MIN).parse().unwrap_or(1),
        unclean: value(UNCLEAN) == "true",
        durability: durability(value(DURABILITY)),
    }
}

fn durability(value: &str) -> Durability {
    match value {
        "replicated" => Durability::Replicated,
        _ => Durability::Fsync,
    }
}

/// Returns the names and values of [`CLUSTER_WIDE`] settings that are in the config file but not yet in the metadata.
pub fn not_cluster_wide_yet<'a>(
    image: &'a Image,
    defaults: &'a TopicDefaults,
) -> impl Iterator<Item = (&'static str, &'a str)> {
    CLUSTER_WIDE.into_iter().filter_map(|name| {
        let value = defaults.settings.get(name)?;
        (!image.cluster_config.contains_key(name)).then_some((name, value.as_str()))
    })
}

/// Returns the config of the topic's partitions on this node.
pub fn partition_config(topic: &Topic, image: &Image, defaults: &TopicDefaults) -> PartitionConfig {
    let value = |name| {
        let setting = setting(name).expect("the constants name settings of the table");
        value(setting, Some(topic), image, defaults).0
    };
    let mut log = log_config(value);
    // Retention would delete the offsets of groups that commit rarely, whoever created this topic.
    log.delete &= image.offsets_topic().is_none_or(|offsets| offsets.id != topic.id);
    // Values were checked when they were set. A value that a later release does not accept any more counts as unset.
    PartitionConfig {
        durability: durability(value(DURABILITY)),
        isr_min: value(ISR_MIN).parse().unwrap_or(1),
        batch_bytes_max: value(BATCH_BYTES)
            .parse()
            .unwrap_or(BATCH_BYTES_DEFAULT)
            .min(defaults.batch_bytes_limit),
        log,
    }
}

/// Returns how far the timestamps of the topic's records may be ahead of the broker's clock, in ms.
pub fn timestamp_ahead_ms_max(topic: &Topic, image: &Image, defaults: &TopicDefaults) -> i64 {
    let setting = setting(TIMESTAMP_AHEAD_MS).expect("the constants name settings of the table");
    value(setting, Some(topic), image, defaults).0.parse().unwrap_or(i64::MAX)
}

/// Returns the log's part of the partition config. `value` returns the text of a setting.
fn log_config<'a>(value: impl Fn(&'static str) -> &'a str) -> LogConfig {
    let default = LogConfig::default();
    let millis = |name, unset: i64| value(name).parse().unwrap_or(unset);
    let policy = |word| items_of(value(CLEANUP_POLICY)).any(|item| item == word);
    LogConfig {
        segment_bytes: value(SEGMENT_BYTES).parse().unwrap_or(default.segment_bytes),
        segment_ms: millis(SEGMENT_MS, default.segment_ms),
        delete: policy("delete"),
        compact: policy("compact"),
        retention_ms: value(RETENTION_MS).parse().map_or(default.retention_ms, |ms: i64| {
            // -1 is the only negative value that is allowed.
            (ms >= 0).then_some(ms)
        }),
        retention_bytes: value(RETENTION_BYTES).parse().ok(),
        compaction_lag_ms: millis(COMPACTION_LAG_MS, default.compaction_lag_ms),
        tombstone_ms: millis(TOMBSTONE_MS, default.tombstone_ms),
        dirty_permille: fraction(value(DIRTY_RATIO))
            .map_or(default.dirty_permille, |ratio| (ratio * 1000.0).round() as u32),
    }
}

fn fraction(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number| (0.0..=1.0).contains(number))
}

fn setting(name: &str) -> Result<&'static Setting, InvalidSetting> {
    match SETTINGS.binary_search_by(|s| s.name.cmp(name)) {
        Ok(at) => Ok(&SETTINGS[at]),
        Err(_) if UNSUPPORTED.binary_search(&name).is_ok() => {
            Err(InvalidSetting::Unsupported { name: name.to_owned() })
        }
        Err(_) => Err(InvalidSetting::Unknown { name: shorten(name) }),
    }
}

fn value<'a>(
    setting: &Setting,
    topic: Option<&'a Topic>,
    image: &'a Image,
    defaults: &'a TopicDefaults,
) -> (&'a str, ConfigSource) {
    if let Some(own) = topic.and_then(|t| t.config.get(setting.name)) {
        (own, ConfigSource::Topic)
    } else if let Some(set) = image.cluster_config.get(setting.name) {
        (set, ConfigSource::Cluster)
    } else if let Some(set) = defaults.settings.get(setting.name)
        && !CLUSTER_WIDE.contains(&setting.name)
    {
        (set, ConfigSource::File)
    } else {
        (setting.default, ConfigSource::Default)
    }
}

fn entry(
    setting: &'static Setting,
    topic: Option<&Topic>,
    image: &Image,
    defaults: &TopicDefaults,
) -> ConfigEntry {
    let (value, source) = value(setting, topic, image, defaults);
    ConfigEntry { name: setting.name, value: value.to_owned(), source, kind: setting.kind, doc: setting.doc }
}

fn items_of(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

impl Setting {
    fn check(&self, value: &str) -> Result<(), InvalidSetting> {
        let rule = match self.allowed {
            Allowed::Number { min, max } => match value.parse::<i64>() {
                Ok(number) if (min..=max).contains(&number) => return Ok(()),
                _ if max == i64::MAX => format!("it must be a whole number of at least {min}"),
                _ => format!("it must be a whole number from {min} to {max}"),
            },
            Allowed::Fraction if fraction(value).is_some() => return Ok(()),
            Allowed::Fraction => "it must be a number from 0 to 1".to_owned(),
            Allowed::OneOf(values) if values.contains(&value) => return Ok(()),
            Allowed::OneOf(values) => format!("it must be one of {}", values.join(", ")),
            Allowed::ListOf(values) => {
                let mut items = items_of(value).peekable();
                if items.peek().is_some() && items.all(|item| values.contains(&item)) {
                    return Ok(());
                }
                format!("it must be a list of {}, not empty", values.join(", "))
            }
            Allowed::Only { value: only, .. } if value == only => return Ok(()),
            Allowed::Only { value, instead } => format!("only '{value}' is supported, because {instead}"),
        };
        Err(InvalidSetting::Value { name: self.name, value: shorten(value), rule })
    }
}

/// Truncates user input for display in an error message.
pub fn shorten(text: &str) -> String {
    const SHOWN_MAX: usize = 80;
    match text.char_indices().nth(SHOWN_MAX) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests;
