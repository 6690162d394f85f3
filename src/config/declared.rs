//! The keys that should be the same on all nodes, and which a node therefore declares to its cluster. This module is pure.

use super::Config;
use super::keys::KEYS;
use crate::control::balancing::{DEAD_AFTER_MS, DISK_PERCENT_MAX, MODE};
use crate::metadata::declarations::{
    AUTO_CREATE, AUTO_CREATE_PARTITIONS, DELETE_DELAY_MS, Declaration, OFFSETS_RETENTION_MS, PARTITIONS,
    PRODUCER_ID_EXPIRY_MS, RACK_AWARE, REPLICATION_FACTOR, TRANSACTIONAL_ID_EXPIRY_MS, VOTERS,
};

/// Whose value of a declared key counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub enum Authority {
    /// The value on which all members have agreed.
    Members,
    /// The value that all running nodes have, and else the agreed one.
    RunningNodes,
    /// Each node uses its own.
    EachNode,
}

/// The keys that follow the members' agreement, each after its name in the metadata.
const AGREED: [(&str, &str); 21] = [
    (PARTITIONS, "cluster.topic_defaults.partitions"),
    (REPLICATION_FACTOR, "cluster.topic_defaults.replication_factor"),
    ("min.insync.replicas", "cluster.topic_defaults.min_insync_replicas"),
    ("highwater.durability", "cluster.topic_defaults.durability"),
    ("max.message.bytes", "cluster.topic_defaults.batch_bytes_max"),
    ("cleanup.policy", "cluster.topic_defaults.cleanup_policy"),
    ("retention.ms", "cluster.topic_defaults.retention_ms"),
    ("retention.bytes", "cluster.topic_defaults.retention_bytes"),
    ("segment.bytes", "cluster.topic_defaults.segment_bytes"),
    ("segment.ms", "cluster.topic_defaults.segment_ms"),
    ("delete.retention.ms", "cluster.topic_defaults.tombstone_ms"),
    ("min.compaction.lag.ms", "cluster.topic_defaults.compaction_lag_ms"),
    ("min.cleanable.dirty.ratio", "cluster.topic_defaults.dirty_permille"),
    (OFFSETS_RETENTION_MS, "cluster.groups.offsets_retention_ms"),
    (RACK_AWARE, "cluster.placement.rack_aware"),
    (VOTERS, VOTERS),
    (DELETE_DELAY_MS, "storage.remote.delete_delay_ms"),
    (AUTO_CREATE, "kafka.auto_create_topics"),
    (AUTO_CREATE_PARTITIONS, "kafka.auto_create_partitions"),
    (TRANSACTIONAL_ID_EXPIRY_MS, "kafka.transactional_id_expiration_ms"),
    (PRODUCER_ID_EXPIRY_MS, "kafka.producer_id_expiration_ms"),
];

/// The keys that are declared only so that a difference shows. An operator has to be able to change them while a node
/// is down, or a node needs them before it has the metadata.
const COMPARED: [&str; 11] = [
    "cluster.raft.election_timeout_ms",
    "cluster.replication.lag_max_ms",
    "cluster.replication.election_wait_ms",
    "cluster.groups.session_timeout_min_ms",
    "cluster.groups.session_timeout_max_ms",
    "security.acl.enabled",
    "security.acl.allow_if_no_acl",
    "storage.flush_interval_ms",
    "storage.remote.interval_ms",
    "kafka.transaction_timeout_ms_max",
    "kafka.offset_metadata_bytes_max",
];

/// Returns the key that a declared setting comes from.
pub fn key_of(name: &str) -> &str {
    AGREED.iter().find(|(own, _)| *own == name).map_or(name, |(_, key)| key)
}

/// Returns whose value of a key counts.
pub fn authority_of(key: &str) -> Authority {
    if AGREED.iter().any(|(_, own)| *own == key) {
        Authority::Members
    } else if [MODE, DEAD_AFTER_MS, DISK_PERCENT_MAX].contains(&key) {
        Authority::RunningNodes
    } else {
        Authority::EachNode
    }
}

/// Returns a declared value as a file spells it.
pub fn spelled(name: &str, value: &str) -> String {
    match (name, value.parse::<f64>()) {
        ("min.cleanable.dirty.ratio", Ok(ratio)) => (ratio * 1000.0).round().to_string(),
        _ if value == "-1" => "none".into(),
        _ => value.into(),
    }
}

impl Config {
    /// Returns what a node with this configuration declares, if its program runs no service.
    #[doc(hidden)]
    pub fn declaration(&self) -> Declaration {
        let (limits, remote) = (&self.cluster.client_limits, &self.storage.remote);
        let mut declaration = Declaration::of(&self.topic_defaults());
        declaration.bucket = remote.url.as_ref().map(|url| url.trim_end_matches('/').to_owned());
        declaration.compresses = cfg!(feature = "compression");
        let agreed = [
            (OFFSETS_RETENTION_MS, limits.offsets_retention.as_millis().to_string()),
            (RACK_AWARE, self.cluster.placement.rack_aware.to_string()),
            (VOTERS, self.cluster.raft.voters.map_or_else(|| "auto".into(), |voters| voters.to_string())),
            (DELETE_DELAY_MS, remote.delete_delay.as_millis().to_string()),
            (AUTO_CREATE, self.kafka.auto_create_topics.to_string()),
            (AUTO_CREATE_PARTITIONS, self.auto_create_partitions().to_string()),
            (TRANSACTIONAL_ID_EXPIRY_MS, limits.transactional_id_expiration.as_millis().to_string()),
            (PRODUCER_ID_EXPIRY_MS, limits.producer_id_expiration.as_millis().to_string()),
        ];
        let compared =
            KEYS.iter().filter(|key| COMPARED.contains(&key.path)).map(|key| (key.path, key.shown(self)));
        let all = agreed.into_iter().chain(self.cluster.balancer.declared()).chain(compared);
        declaration.settings.extend(all.map(|(name, value)| (name.to_owned(), value)));
        declaration
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shape::RawSetting;

    fn declared_with(path: &str, value: &str) -> Option<Declaration> {
        let (key, mut config) = (KEYS.iter().find(|key| key.path == path).expect(path), Config::default());
        (key.set)(&mut config, &RawSetting::Text(value.into())).then(|| config.declaration())
    }

    #[test]
    fn each_key_changes_the_setting_that_is_declared_for_it() {
        let usual = Config::default().declaration();
        let same_name =
            COMPARED.into_iter().chain([MODE, DEAD_AFTER_MS, DISK_PERCENT_MAX]).map(|key| (key, key));
        for (name, key) in AGREED.into_iter().chain(same_name) {
            let values = ["7", "77", "7777", "77777", "true", "false", "off", "replicated", "compact"];
            let changes = |value: &&str| {
                declared_with(key, value).is_some_and(|declared| {
                    let new = declared.value(name).expect(name);
                    Some(new) != usual.value(name) && spelled(name, new) == *value
                })
            };
            assert!(values.iter().any(changes), "{key}");
            assert_eq!(key_of(name), key);
        }
    }

    #[test]
    fn every_default_of_topics_follows_the_agreement() {
        for key in KEYS.iter().filter(|key| key.path.starts_with("cluster.topic_defaults.")) {
            assert_eq!(authority_of(key.path), Authority::Members, "{}", key.path);
        }
    }

    #[test]
    fn a_slash_at_the_end_makes_no_other_bucket() {
        let bucket = |url| declared_with("storage.remote.url", url).unwrap().bucket;
        assert_eq!(bucket("s3://records/one/"), bucket("s3://records/one"));
        assert_ne!(bucket("s3://records/two"), bucket("s3://records/one"));
    }
}
