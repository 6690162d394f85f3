//! The settings that correspond to those of a Kafka broker, and their description under Kafka's names.

use std::time::Duration;

use super::Config;
use crate::metadata::node_config;
use crate::metadata::topic_config::{ConfigEntry, ConfigKind, ConfigSource, unit_advice};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Limits on groups, offsets and producers. They should be the same on all nodes. The defaults are Kafka's.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ClientLimits {
    /// The longest session timeout that a member of a classic group may ask for.
    pub session_timeout_max: Duration,
    /// How long the offsets of a group are kept after its last member has left.
    pub offsets_retention: Duration,
    /// Maximum length of the metadata of a committed offset. As in Kafka, it is counted in characters.
    pub offset_metadata_bytes_max: u32,
    /// How long a partition remembers an idle producer.
    pub producer_id_expiration: Duration,
    /// How long an idle transactional id is kept.
    pub transactional_id_expiration: Duration,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            session_timeout_max: Duration::from_secs(30 * 60),
            offsets_retention: 7 * DAY,
            offset_metadata_bytes_max: 4096,
            producer_id_expiration: DAY,
            transactional_id_expiration: 7 * DAY,
        }
    }
}

impl Config {
    /// Returns the broker settings that DescribeConfigs lists beside those that the Kafka sessions know themselves.
    #[doc(hidden)]
    pub fn broker_settings(&self) -> Vec<ConfigEntry> {
        let (groups, limits) = (&self.cluster.groups, &self.cluster.client_limits);
        let entry = |name, kind, value: u128, doc| ConfigEntry {
            name,
            value: value.to_string(),
            source: ConfigSource::File,
            kind,
            doc,
        };
        // Clients parse these as 32-bit numbers.
        let int = |name, value: u128, doc| entry(name, ConfigKind::Int, value.min(i32::MAX as u128), doc);
        let long = |name, value, doc| entry(name, ConfigKind::Long, value, doc);
        vec![
            long(
                "connections.max.idle.ms",
                self.kafka.connection_idle.as_millis(),
                "How long a connection may be idle before it is closed.",
            ),
            int(
                "group.consumer.session.timeout.ms",
                groups.consumer_session_timeout.as_millis(),
                "How long a silent member with group.protocol=consumer keeps its partitions.",
            ),
            int(
                "group.initial.rebalance.delay.ms",
                groups.first_rebalance_delay.as_millis(),
                "How long the first members of a group wait for others.",
            ),
            int(
                "group.max.session.timeout.ms",
                limits.session_timeout_max.as_millis(),
                "The longest session timeout of a member of a classic group.",
            ),
            int(
                "group.min.session.timeout.ms",
                groups.session_timeout_min.as_millis(),
                "The shortest session timeout of a member of a classic group.",
            ),
            int(
                "offset.metadata.max.bytes",
                limits.offset_metadata_bytes_max.into(),
                "The longest metadata of a committed offset.",
            ),
            int(
                "offsets.retention.minutes",
                limits.offsets_retention.as_millis() / 60_000,
                "How long the offsets of a group are kept after its last member has left.",
            ),
            int(
                "producer.id.expiration.ms",
                limits.producer_id_expiration.as_millis(),
                "How long a partition remembers an idle producer.",
            ),
            long(
                "replica.lag.time.max.ms",
                self.cluster.replication.lag_max.as_millis(),
                "How long a follower may lag before it leaves the ISR.",
            ),
            int(
                "transaction.max.timeout.ms",
                self.kafka.transaction_timeout_ms_max.into(),
                "The largest transaction.timeout.ms of a producer.",
            ),
            int(
                "transactional.id.expiration.ms",
                limits.transactional_id_expiration.as_millis(),
                "How long an idle transactional id is kept.",
            ),
        ]
    }
}

/// Says what takes the place of an unknown key, if that is the name of one of Kafka's broker settings.
pub(super) fn advice(unknown: &str) -> Option<String> {
    let name = unknown.replace(['_', '-'], ".");
    if let Some((_, key)) = node_config::in_file().find(|(kafkas, _)| *kafkas == name) {
        return Some(format!("Kafka's `{name}` is `{key}` here{}", unit_advice(&name)));
    }
    node_config::is_topic_default(&name).then(|| {
        format!("set Kafka's `{name}` in the running cluster (kafka-configs --broker-defaults), or see `cluster.topic_defaults`")
    })
}

/// Returns the number of the first line that sets a broker setting in the form of Kafka's properties files.
pub(super) fn first_property(text: &str) -> Option<usize> {
    let is_setting = |name: &str| {
        ["listeners", "process.roles", "zookeeper.connect"].contains(&name)
            || (name.contains('.') && !name.contains(['_', '-']) && advice(name).is_some())
    };
    let is_property = |line: &str| line.split_once('=').is_some_and(|(name, _)| is_setting(name.trim()));
    text.lines().position(is_property).map(|index| index + 1)
}

#[cfg(test)]
mod tests {
    use super::super::keys::KEYS;
    use super::super::{Setting, Sources, load};
    use super::*;

    fn with(path: &str, value: &str) -> Result<Config, String> {
        let flags = vec![Setting { path: path.into(), value: value.into(), flag: "--set".into() }];
        load(&Sources { flags, ..Sources::default() })
            .map(|loaded| loaded.config)
            .map_err(|why| why.to_string())
    }

    #[test]
    fn each_of_kafkas_names_leads_to_a_key_that_sets_it() {
        for (name, key) in node_config::in_file() {
            assert!(KEYS.iter().any(|known| known.path == key), "{key}");
            let why = with(name, "1").unwrap_err();
            assert!(why.contains(&format!("`{key}`")), "{why}");
        }
        for ConfigEntry { name, .. } in Config::default().broker_settings() {
            let (_, key) = node_config::in_file().find(|(kafkas, _)| *kafkas == name).expect(name);
            let value = if name.ends_with(".bytes") || name.contains("delay") { "18000" } else { "180000" };
            let settings = with(key, value).unwrap().broker_settings();
            let shown = &settings.iter().find(|entry| entry.name == name).unwrap().value;
            assert_eq!(shown, if name.ends_with(".minutes") { "3" } else { value }, "{name}");
        }
    }

    #[test]
    fn kafkas_names_in_a_file_are_refused_with_the_key_and_its_unit() {
        for text in
            ["offsets.retention.minutes: 43200", "cluster: {groups: {offsets_retention_minutes: 43200}}"]
        {
            let sources = Sources { file: Some(("f".into(), text.into())), ..Sources::default() };
            let why = load(&sources).unwrap_err().to_string();
            assert!(why.contains("`cluster.groups.offsets_retention_ms`") && why.contains("30d"), "{why}");
        }
        assert!(with("cluster.groups.offsets_retention_ms", "43200").is_err(), "minutes, not milliseconds");
        assert!(
            with("cluster.groups.session_timeout_max_ms", "5s")
                .unwrap_err()
                .contains("session_timeout_min_ms")
        );
    }
}
