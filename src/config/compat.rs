//! Lets Highwater load the configuration files of another project, `rivven-cluster`, unchanged. This module lists
//! that project's configuration keys that Highwater names differently or does not have.

/// How a configuration key of `rivven-cluster` maps to a Highwater key.
pub enum KeyMapping {
    /// An alias of the given key.
    Same(&'static str),
    /// The `rivven-cluster` key is a duration that maps to this Highwater key. A number without a unit means
    /// seconds.
    Seconds(&'static str),
    /// The configuration key has no equivalent in Highwater. The text explains why the setting is not needed.
    Nothing(&'static str),
}

pub static OTHER_KEYS: &[(&str, KeyMapping)] = &[
    ("cluster.raft.election_timeout_min_ms", KeyMapping::Same("cluster.raft.election_timeout_ms")),
    (
        "cluster.raft.election_timeout_max_ms",
        KeyMapping::Nothing("each wait is drawn from once to twice `cluster.raft.election_timeout_ms`"),
    ),
    ("cluster.replication.min_isr", KeyMapping::Same("cluster.topic_defaults.min_insync_replicas")),
    ("cluster.replication.replica_lag_max_time_secs", KeyMapping::Seconds("cluster.replication.lag_max_ms")),
    (
        "cluster.replication.replica_lag_max_messages",
        KeyMapping::Nothing(
            "a replica is in sync by time alone (`cluster.replication.lag_max_ms`), so that a burst removes none",
        ),
    ),
    (
        "cluster.replication.fetch_interval_ms",
        KeyMapping::Nothing("leaders send records to their followers at once"),
    ),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::KEYS;

    #[test]
    fn other_keys_lead_to_keys_and_take_the_name_of_none() {
        for (path, meaning) in OTHER_KEYS {
            assert!(KEYS.iter().all(|key| key.path != *path), "{path}");
            if let KeyMapping::Same(own) | KeyMapping::Seconds(own) = meaning {
                assert!(KEYS.iter().any(|key| key.path == *own), "{own}");
            }
        }
    }
}
