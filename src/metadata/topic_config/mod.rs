//! Defines and validates topic settings, and derives each partition's config from them.
//!
//! This module runs on the control core and is pure. Client sessions also use it to answer DescribeConfigs. Highwater
//! does not implement every Kafka setting, so it accepts a value in only two cases:
//!
//! - Highwater implements the setting.
//! - The setting has no effect, and its `doc` text says so.

mod table;
mod tiering;

use std::collections::{BTreeMap, BTreeSet};

use highwater_shards::batch::{Compression, Intake};
use highwater_shards::mail::{Durability, LogConfig, PartitionConfig};

use self::table::*;
pub use self::table::{FOLLOWER_THROTTLED, LEADER_THROTTLED, REMOTE, SERVICE, SKIPPED, TAKES_DEAD_LETTERS};
pub(crate) use self::tiering::check_tiering;
pub use self::tiering::{is_copied, is_tiered, whole_log};
use super::broker_settings::{FOLLOWER_RATE, LEADER_RATE, in_file};
use super::command::{ConfigChange, ConfigOp};
use super::declarations::{PARTITIONS, REPLICATION_FACTOR, keeping_most};
use super::image::{FeatureLevel, Image, Topic};
use super::queues::is_ledger;
use super::slots::is_internal;
use crate::collect::Collect as _;

/// Upper limit for any topic's `max.message.bytes`.
pub const BATCH_BYTES_LIMIT: u32 = 512 * 1024 * 1024;

/// Maximum length of a value, in bytes. Older versions of the protocol cannot carry longer strings.
const VALUE_BYTES_MAX: usize = i16::MAX as usize;
const BATCH_BYTES_DEFAULT: u32 = 1024 * 1024 + 12;

/// The settings on which all nodes must agree, because they decide when records are acknowledged and which replicas can
/// lead. Nodes read them from the metadata, not from their config files.
///
/// Below [`FeatureLevel::DECLARATIONS`], a controller proposes the value in its own config file as the cluster-wide
/// default if the metadata has none.
pub const CLUSTER_WIDE: [&str; 3] = [DURABILITY, ISR_MIN, UNCLEAN];

/// Minimum segment size of a topic, in bytes. It is low because Kafka's tools and tests use tiny segments to trigger
/// retention. A batch larger than the segment size gets a segment of its own.
pub const SEGMENT_BYTES_MIN: u32 = 1024;

/// Defaults for topics, from the node's config file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicDefaults {
    /// Partition count of a topic whose creation request specifies none.
    pub partitions: u32,
    /// Replication factor of a topic whose creation request specifies none.
    pub replication_factor: u16,
    /// The highest `max.message.bytes` that this node supports, in bytes. It is derived from the journal file size, and
    /// capped at `BATCH_BYTES_LIMIT`.
    pub batch_bytes_limit: u32,
    /// Whether this node is configured with a bucket.
    #[doc(hidden)]
    pub has_bucket: bool,
    pub(crate) settings: BTreeMap<String, String>,
}

impl Default for TopicDefaults {
    fn default() -> Self {
        Self {
            partitions: 4,
            replication_factor: 1,
            batch_bytes_limit: BATCH_BYTES_LIMIT,
            has_bucket: false,
            settings: BTreeMap::new(),
        }
    }
}

impl TopicDefaults {
    /// Returns the partition count on which the cluster has agreed, or else this node's.
    #[doc(hidden)]
    pub fn partitions_in(&self, image: &Image) -> u32 {
        image.agreed(PARTITIONS).and_then(|value| value.parse().ok()).unwrap_or(self.partitions)
    }

    /// Returns the replication factor on which the cluster has agreed, or else this node's.
    #[doc(hidden)]
    pub fn replication_factor_in(&self, image: &Image) -> u16 {
        image
            .agreed(REPLICATION_FACTOR)
            .and_then(|value| value.parse().ok())
            .unwrap_or(self.replication_factor)
    }

    /// Overrides the built-in default of a setting. If `value` equals the built-in default, the override is removed.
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
        "setting '{name}' cannot be set for one node: set it for a topic, or as the default of the cluster \
         (kafka-configs --broker-defaults)"
    )]
    NotOfNode {
        /// Name of the refused setting.
        name: String,
    },
    /// The setting can only be set for a single node.
    #[error(
        "setting '{name}' is set for each node (kafka-configs --broker ID), not for the cluster or a topic"
    )]
    OfNodeOnly {
        /// Name of the refused setting.
        name: &'static str,
    },
    /// A node takes this broker setting from its config file.
    #[error(
        "setting '{name}' cannot be changed at run time: set `{key}` in the config file of each node, and restart them{}",
        unit_advice(name)
    )]
    InFile {
        /// Kafka's name of the setting.
        name: &'static str,
        /// The setting's key in the config file.
        key: &'static str,
    },
    /// No broker setting of this name can be set, at run time or in the config file.
    #[error(
        "there is no broker setting '{name}' here: `highwater config show-default` lists what a node can be given"
    )]
    NotOfBroker {
        /// The unknown name, shortened for display.
        name: String,
    },
    /// The setting existed in Kafka before 4.0, and Highwater does not support it.
    #[error("topic setting '{name}' was removed in Kafka 4.0 and is not supported here: leave it out")]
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
    /// The same setting is changed more than once in one request.
    #[error("setting '{name}' is changed more than once in one request")]
    Twice {
        /// Name of the repeated setting.
        name: String,
    },
}

/// Returns an error that says where the broker setting `name` is set, if that is on a single node or in its file.
pub(crate) fn set_elsewhere_error(name: &str) -> Option<InvalidSetting> {
    let of_node = [FOLLOWER_RATE, LEADER_RATE]
        .into_iter()
        .find(|own| *own == name)
        .map(|name| InvalidSetting::OfNodeOnly { name });
    of_node.or_else(|| {
        in_file().find(|(own, _)| *own == name).map(|(name, key)| InvalidSetting::InFile { name, key })
    })
}

/// Returns a warning to append to advice about the broker setting `name`, if its key in the config file has another
/// unit.
#[doc(hidden)]
pub fn unit_advice(name: &str) -> &'static str {
    let differs = name.ends_with(".minutes") || name.ends_with(".hours");
    if differs { "; that key takes milliseconds, or a time with a unit, such as 30d" } else { "" }
}

/// Where the value of a setting comes from. The variants are listed in order of precedence, highest first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigSource {
    /// The value was set for the topic itself.
    Topic,
    /// The value was set for this node at run time.
    Node,
    /// The value was set for the whole cluster at run time.
    Cluster,
    /// The value comes from the config files: the one on which the nodes have agreed, or until then this node's.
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
enum TopicSettingValues {
    /// A whole number from `min` to `max`, both included.
    Number {
        min: i64,
        max: i64,
    },
    /// A decimal number from 0 to 1.
    Fraction,
    OneOf(&'static [&'static str]),
    /// A non-empty, comma-separated list of these words.
    ListOf(&'static [&'static str]),
    /// A comma-separated list of `partition:broker` pairs, or `*`.
    Replicas,
    /// A comma-separated list of `partition:offset` pairs.
    Offsets,
}

#[derive(Debug)]
struct TopicSetting {
    name: &'static str,
    /// The name of the broker setting that holds the cluster-wide default, if there is one.
    broker_name: Option<&'static str>,
    kind: ConfigKind,
    default: &'static str,
    allowed: TopicSettingValues,
    doc: &'static str,
}

/// Checks that the setting exists and may have this value.
pub fn check(name: &str, value: &str) -> Result<(), InvalidSetting> {
    setting(name)?.check(value)
}

/// Returns the feature level that the cluster must reach before the setting can be changed. Below that level, some node
/// may run an older release that does not know the setting. Such a node would reject the change in the metadata log
/// while the others apply it, so their metadata would diverge.
pub fn feature_level(name: &str) -> FeatureLevel {
    match name {
        TIMESTAMP_AHEAD_MS | TIMESTAMP_BEHIND_MS => FeatureLevel::TIMESTAMP_BOUNDS,
        COMMIT | SERVICE | SKIPPED => FeatureLevel::QUORUM,
        TAKES_DEAD_LETTERS => FeatureLevel::QUEUES,
        CLEANUP_POLICY | COMPRESSION | TOMBSTONE_MS | DURABILITY | BATCH_BYTES | TIMESTAMP_TYPE
        | DIRTY_RATIO | COMPACTION_LAG_MS | ISR_MIN | "preallocate" | RETENTION_BYTES | RETENTION_MS
        | SEGMENT_BYTES | SEGMENT_MS | UNCLEAN => FeatureLevel::FIRST,
        _ if setting(name).is_ok() => FeatureLevel::KAFKA_SETTINGS,
        _ => FeatureLevel::FIRST,
    }
}

/// Returns the feature level that the cluster must reach before the setting `name` can take this value. A non-default
/// value may need a higher level than [`feature_level`] returns, because older releases reject the value.
pub fn feature_level_of_value(name: &str, value: Option<&str>) -> FeatureLevel {
    if name == REMOTE && value == Some("true") {
        return FeatureLevel::TIERS;
    }
    let is_new = matches!(name, COMPRESSION | TIMESTAMP_TYPE | TIMESTAMP_BEHIND_MS)
        && value.is_some_and(|value| setting(name).is_ok_and(|setting| setting.default != value));
    if is_new { FeatureLevel::KAFKA_SETTINGS } else { feature_level(name) }
}

/// Returns the names of all topic settings, sorted.
pub fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.name)
}

/// Returns the broker-level name of a topic setting, such as `log.retention.ms` for `retention.ms`.
pub fn broker_name(name: &str) -> Option<&'static str> {
    setting(name).ok()?.broker_name
}

/// Converts `value` to its stored form: trims whitespace, and lowercases `true` and `false`. Kafka is equally lenient.
pub fn normalize(value: &str) -> String {
    let value = value.trim();
    ["true", "false"].into_iter().find(|word| word.eq_ignore_ascii_case(value)).unwrap_or(value).to_owned()
}

/// Returns a setting's value from each source that has one, highest precedence first. If `topic` is `None`, the
/// topic-level value is left out.
pub fn synonyms<'a>(
    name: &str,
    topic: Option<&'a Topic>,
    image: &'a Image,
    defaults: &'a TopicDefaults,
) -> Vec<(&'a str, ConfigSource)> {
    setting(name).map(|setting| values(setting, topic, image, defaults).collect()).unwrap_or_default()
}

/// Returns `current` with `changes` applied. An append or subtract operation needs an existing list. If `current` has
/// no value for the setting, `inherited` supplies that list.
pub fn change(
    current: &BTreeMap<String, String>,
    changes: &[ConfigChange],
    inherited: impl Fn(&'static str) -> String,
) -> Result<BTreeMap<String, String>, InvalidSetting> {
    change_with(current, changes, &inherited)
}

fn change_with(
    current: &BTreeMap<String, String>,
    changes: &[ConfigChange],
    inherited: &dyn Fn(&'static str) -> String,
) -> Result<BTreeMap<String, String>, InvalidSetting> {
    let seen = changes.iter().map(|c| c.key.as_str()).collect_sorted();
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
                if matches!(op, ConfigOp::Append(_)) {
                    let mut had: BTreeSet<&str> = items_of(&old).collect_tree();
                    list.extend(items_of(items).filter(|item| had.insert(item)));
                } else {
                    let gone: BTreeSet<&str> = items_of(items).collect_tree();
                    list.retain(|item| !gone.contains(item));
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

/// Returns all topic settings, sorted by name, with the values that apply when a topic overrides nothing.
pub fn describe_cluster(image: &Image, defaults: &TopicDefaults) -> Vec<ConfigEntry> {
    SETTINGS.iter().map(|setting| entry(setting, None, image, defaults)).collect()
}

/// Returns the value of the setting `name` for a topic that does not override it.
pub fn inherited(name: &'static str, image: &Image, defaults: &TopicDefaults) -> String {
    value(setting(name).expect("callers pass names from the table"), None, image, defaults).0.to_owned()
}

/// One topic's values for the [`CLUSTER_WIDE`] settings. Every node computes the same values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The topic's `min.insync.replicas`, not yet capped at a partition's replica count.
    pub isr_min: usize,
    /// Whether a replica that may lack acknowledged records can be elected (`unclean.leader.election.enable`).
    pub unclean: bool,
    /// What an acknowledgement waits for: an fsync, or only replication (`highwater.durability`).
    pub durability: Durability,
}

/// Returns a topic's effective values for the [`CLUSTER_WIDE`] settings. `config` holds the topic's overrides.
pub fn settings(config: &BTreeMap<String, String>, image: &Image) -> Settings {
    let agreed = image.declarations.agreed.as_deref();
    let value = |name| {
        let own = config.get(name).or_else(|| image.cluster_config.get(name)).or_else(|| agreed?.get(name));
        own.map_or_else(
            || setting(name).expect("the constants name settings of the table").default,
            String::as_str,
        )
    };
    Settings {
        isr_min: value(ISR_MIN).parse().unwrap_or(1),
        unclean: value(UNCLEAN) == "true",
        durability: [config, &*image.cluster_config]
            .into_iter()
            .chain(agreed)
            .find_map(durability)
            .unwrap_or_default(),
    }
}

/// Returns the built-in default of a topic setting.
pub(crate) fn built_in(name: &str) -> Option<&'static str> {
    SETTINGS.binary_search_by(|setting| setting.name.cmp(name)).ok().map(|at| SETTINGS[at].default)
}

/// Whether a node needs the codecs to compact the topic, or to apply its settings to compressed batches.
pub(crate) fn needs_codecs(topic: &Topic, image: &Image) -> bool {
    let PartitionConfig { log, intake, .. } = partition_config(topic, image, &TopicDefaults::default());
    // Coordinators do not compress their records.
    (log.compact && !is_internal(&topic.name))
        || intake.compression.is_some()
        || intake.behind_ms_max.is_some()
}

/// Returns how many replicas commit a record of a topic with the overrides `config`, or `None` if the whole ISR does.
pub(crate) fn quorum(config: &BTreeMap<String, String>, image: &Image) -> Option<usize> {
    let word = config.get(COMMIT).or_else(|| image.cluster_config.get(COMMIT))?;
    // With one copy, no election could do without the last leader.
    (word == "quorum").then(|| settings(config, image).isr_min.max(2))
}

/// Returns the durability that `config` selects, if any. `config` holds the settings of a topic or of the cluster.
fn durability(config: &BTreeMap<String, String>) -> Option<Durability> {
    let number = |name| config.get(name).and_then(|value| value.parse::<i64>().ok());
    let (word, messages) = (config.get(DURABILITY), number(FLUSH_MESSAGES));
    if word.is_some_and(|word| word != "replicated") || messages == Some(1) || number(FLUSH_MS) == Some(0) {
        return Some(Durability::Fsync);
    }
    // Kafka's settings only add flushes, so they never weaken the durability.
    word.map(|_| Durability::Replicated)
}

/// Returns the [`CLUSTER_WIDE`] settings that the metadata lacks, with their values from this node's config file. A new
/// controller proposes these values as the cluster's defaults. One node of several does not weaken topics that exist.
pub fn not_cluster_wide_yet<'a>(
    image: &'a Image,
    defaults: &'a TopicDefaults,
) -> impl Iterator<Item = (&'static str, &'a str)> {
    CLUSTER_WIDE.into_iter().filter_map(|name| {
        let value = defaults.settings.get(name)?;
        let keeps_more =
            keeping_most(name, built_in(name).into_iter().chain([value.as_str()])) == Some(value);
        let may_impose = (keeps_more && image.supported_level() < FeatureLevel::DECLARATIONS)
            || image.nodes.len() <= 1
            || image.topic_count() == 0;
        let is_open = !image.cluster_config.contains_key(name) && image.declarations.agreed.is_none();
        (is_open && may_impose).then_some((name, value.as_str()))
    })
}

/// Returns the config of the topic's partitions on this node.
pub fn partition_config(topic: &Topic, image: &Image, defaults: &TopicDefaults) -> PartitionConfig {
    let value = |name| {
        let setting = setting(name).expect("the constants name settings of the table");
        value(setting, Some(topic), image, defaults).0
    };
    let mut log = log_config(value);
    // Retention would delete offsets and transactional ids that change rarely, whoever created their topic.
    log.delete &= image.internal_topics().all(|internal| internal.id != topic.id);
    if is_tiered(&topic.config) {
        log = tiering::local_log(topic, log, value);
    }
    // A copy starts where its source does.
    if image.mirrors.is_read_only(topic.id) {
        (log.retention_ms, log.retention_bytes) = (None, None);
    }
    // A service trims its topics itself, behind its snapshots, and so does a queue with its ledger.
    let is_service = topic.config.get(SERVICE).is_some_and(|word| word != "none") || is_ledger(&topic.name);
    if is_service {
        log = LogConfig { delete: true, compact: false, retention_ms: None, retention_bytes: None, ..log };
    }
    // Coordinators and services choose the size of their batches themselves, so only the limit of the node applies.
    let is_limited = !is_internal(&topic.name) && !is_service;
    // Values were checked when they were set. A value that a later release does not accept any more counts as unset.
    PartitionConfig {
        durability: settings(&topic.config, image).durability,
        isr_min: value(ISR_MIN).parse().unwrap_or(1),
        batch_bytes_max: if is_limited {
            value(BATCH_BYTES).parse().unwrap_or(BATCH_BYTES_DEFAULT)
        } else {
            u32::MAX
        }
        .min(defaults.batch_bytes_limit),
        log,
        // Coordinators must be able to write their records whatever the cluster's defaults are.
        intake: if is_service {
            Intake::default()
        } else if is_internal(&topic.name) {
            intake(|name| topic.config.get(name).map_or("", String::as_str))
        } else {
            intake(value)
        },
    }
}

fn intake<'a>(value: impl Fn(&'static str) -> &'a str) -> Intake {
    Intake {
        compression: match value(COMPRESSION) {
            "uncompressed" => Some(Compression::None),
            "gzip" => Some(Compression::Gzip),
            "snappy" => Some(Compression::Snappy),
            "lz4" => Some(Compression::Lz4),
            "zstd" => Some(Compression::Zstd),
            _ => None,
        },
        log_append_time: value(TIMESTAMP_TYPE) == "LogAppendTime",
        behind_ms_max: limit(value(TIMESTAMP_BEHIND_MS)),
    }
}

/// Parses a limit. Returns `None` for `i64::MAX`, which means no limit, and for invalid text.
fn limit(value: &str) -> Option<i64> {
    value.parse().ok().filter(|&number| number < i64::MAX)
}

/// Returns how many milliseconds a record's timestamp may be ahead of the broker's clock in this topic.
pub fn timestamp_ahead_ms_max(topic: &Topic, image: &Image, defaults: &TopicDefaults) -> i64 {
    let setting = setting(TIMESTAMP_AHEAD_MS).expect("the constants name settings of the table");
    value(setting, Some(topic), image, defaults).0.parse().unwrap_or(i64::MAX)
}

/// Builds the log settings of a partition config. `value` looks up a setting by name.
fn log_config<'a>(value: impl Fn(&'static str) -> &'a str) -> LogConfig {
    let default = LogConfig::default();
    let millis = |name, unset: i64| value(name).parse().unwrap_or(unset);
    let policy = |word| items_of(value(CLEANUP_POLICY)).any(|item| item == word);
    let compaction_lag_ms_max = limit(value(COMPACTION_LAG_MS_MAX)).filter(|_| policy("compact"));
    LogConfig {
        segment_bytes: value(SEGMENT_BYTES).parse().unwrap_or(default.segment_bytes),
        segment_ms: millis(SEGMENT_MS, default.segment_ms).min(compaction_lag_ms_max.unwrap_or(i64::MAX)),
        delete: policy("delete"),
        compact: policy("compact"),
        retention_ms: value(RETENTION_MS).parse().map_or(default.retention_ms, |ms: i64| {
            // -1 is the only negative value that is allowed.
            (ms >= 0).then_some(ms)
        }),
        retention_bytes: value(RETENTION_BYTES).parse().ok(),
        compaction_lag_ms: millis(COMPACTION_LAG_MS, default.compaction_lag_ms),
        compaction_lag_ms_max,
        tombstone_ms: millis(TOMBSTONE_MS, default.tombstone_ms),
        dirty_permille: fraction(value(DIRTY_RATIO))
            .map_or(default.dirty_permille, |ratio| (ratio * 1000.0).round() as u32),
    }
}

fn fraction(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number| (0.0..=1.0).contains(number))
}

fn setting(name: &str) -> Result<&'static TopicSetting, InvalidSetting> {
    match SETTINGS.binary_search_by(|s| s.name.cmp(name)) {
        Ok(at) => Ok(&SETTINGS[at]),
        Err(_) if UNSUPPORTED.binary_search(&name).is_ok() => {
            Err(InvalidSetting::Unsupported { name: name.to_owned() })
        }
        Err(_) => {
            Err(set_elsewhere_error(name).unwrap_or_else(|| InvalidSetting::Unknown { name: shorten(name) }))
        }
    }
}

/// Returns a setting's value from each config source. The effective value comes first, and the built-in default last.
fn values<'a>(
    setting: &TopicSetting,
    topic: Option<&'a Topic>,
    image: &'a Image,
    defaults: &'a TopicDefaults,
) -> impl Iterator<Item = (&'a str, ConfigSource)> {
    let own = (!CLUSTER_WIDE.contains(&setting.name)).then_some(&defaults.settings);
    let files = image.declarations.agreed.as_deref().or(own).filter(|_| setting.name != COMMIT);
    let layers = [
        (topic.map(|topic| &*topic.config), ConfigSource::Topic),
        (Some(&*image.cluster_config), ConfigSource::Cluster),
        (files, ConfigSource::File),
    ];
    let set =
        layers.into_iter().filter_map(|(layer, source)| Some((layer?.get(setting.name)?.as_str(), source)));
    set.chain([(setting.default, ConfigSource::Default)])
}

fn value<'a>(
    setting: &TopicSetting,
    topic: Option<&'a Topic>,
    image: &'a Image,
    defaults: &'a TopicDefaults,
) -> (&'a str, ConfigSource) {
    values(setting, topic, image, defaults).next().expect("every setting has a default")
}

fn entry(
    setting: &'static TopicSetting,
    topic: Option<&Topic>,
    image: &Image,
    defaults: &TopicDefaults,
) -> ConfigEntry {
    let (value, source) = value(setting, topic, image, defaults);
    let own = if topic.is_some() { ConfigSource::Topic } else { ConfigSource::Cluster };
    let is_fsync = || {
        settings(topic.map_or(&image.cluster_config, |t| &t.config), image).durability == Durability::Fsync
    };
    // Two settings select the durability. One that is inherited shows the durability in effect.
    let value = match setting.name {
        _ if source == own => value,
        DURABILITY if is_fsync() => "fsync",
        DURABILITY => "replicated",
        FLUSH_MESSAGES if is_fsync() => "1",
        FLUSH_MESSAGES if value == "1" => "9223372036854775807",
        _ => value,
    };
    ConfigEntry { name: setting.name, value: value.to_owned(), source, kind: setting.kind, doc: setting.doc }
}

/// Parses a list of throttled replicas into `(partition, broker id)` pairs. Returns `None` for `*` and for malformed
/// text.
pub fn replica_list(list: &str) -> Option<BTreeSet<(u32, u32)>> {
    Some(pairs(list)?.into_iter().collect_tree())
}

/// Parses a list of `partition:number` pairs.
pub(crate) fn pairs<T: std::str::FromStr>(list: &str) -> Option<Vec<(u32, T)>> {
    let pair = |(partition, number): (&str, &str)| partition.parse().ok().zip(number.parse().ok());
    items_of(list).map(|item| item.split_once(':').and_then(pair)).collect()
}

fn items_of(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

impl TopicSetting {
    fn check(&self, value: &str) -> Result<(), InvalidSetting> {
        let rule = match self.allowed {
            TopicSettingValues::Number { min, max } => match value.parse::<i64>() {
                Ok(number) if (min..=max).contains(&number) => return Ok(()),
                _ if max == i64::MAX => format!("it must be a whole number of at least {min}"),
                _ => format!("it must be a whole number from {min} to {max}"),
            },
            TopicSettingValues::Fraction if fraction(value).is_some() => return Ok(()),
            TopicSettingValues::Fraction => "it must be a number from 0 to 1".to_owned(),
            TopicSettingValues::OneOf(values) if values.contains(&value) => return Ok(()),
            TopicSettingValues::OneOf(values) => format!("it must be one of {}", values.join(", ")),
            TopicSettingValues::ListOf(values) => {
                let mut items = items_of(value).peekable();
                if items.peek().is_some() && items.all(|item| values.contains(&item)) {
                    return Ok(());
                }
                format!("it must be a list of {}, not empty", values.join(", "))
            }
            TopicSettingValues::Replicas | TopicSettingValues::Offsets if value.len() > VALUE_BYTES_MAX => {
                format!("it may have {VALUE_BYTES_MAX} bytes at most")
            }
            TopicSettingValues::Replicas if value == "*" || replica_list(value).is_some() => return Ok(()),
            TopicSettingValues::Replicas => "it must be a list of partition:broker pairs, or *".to_owned(),
            TopicSettingValues::Offsets if pairs::<u64>(value).is_some() => return Ok(()),
            TopicSettingValues::Offsets => "it must be a list of partition:offset pairs".to_owned(),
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
