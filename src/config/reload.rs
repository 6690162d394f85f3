//! Compares a running node's configuration with a new one, and defines which keys can change without a restart.

use serde::{Deserialize, Serialize};

use super::keys::KEYS;
use super::shape::RawSetting;
use super::{Config, LoadedConfig};

/// Copies the value of one key from the second configuration into the first.
type CopyValueFn = fn(&mut Config, &Config);

/// The keys that a running node can change.
const RELOADABLE_KEYS: &[(&str, CopyValueFn)] = &[
    ("security.cluster_secret", |to, new| {
        to.security.cluster_secret.clone_from(&new.security.cluster_secret)
    }),
    ("security.cluster_secret_file", |to, new| {
        to.security.cluster_secret_file.clone_from(&new.security.cluster_secret_file)
    }),
    ("security.cluster_secret_next_file", |to, new| {
        to.security.cluster_secret_next_file.clone_from(&new.security.cluster_secret_next_file)
    }),
    ("cluster.balance", adopt_balancer),
    ("cluster.balancer.interval_ms", adopt_balancer),
    ("cluster.balancer.dead_after_ms", adopt_balancer),
    ("cluster.balancer.disk_percent_max", adopt_balancer),
    ("cluster.balancer.moves_max", adopt_balancer),
    ("cluster.balancer.bytes_per_second", adopt_balancer),
    ("log.level", |to, new| to.log.level.clone_from(&new.log.level)),
    ("cluster.replication.catch_up_bytes_per_second", |to, new| {
        to.cluster.replication.catch_up_bytes_per_second = new.cluster.replication.catch_up_bytes_per_second;
    }),
];

fn adopt_balancer(to: &mut Config, new: &Config) {
    to.cluster.balancer = new.cluster.balancer;
}

/// A key whose value differs between two configurations. Secrets are hidden.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigDifference {
    pub key: String,
    pub old: String,
    pub new: String,
    pub needs_restart: bool,
}

pub fn differences(old: &Config, new: &Config) -> Vec<ConfigDifference> {
    let has_other_secret = old.security.cluster_secret != new.security.cluster_secret;
    let changed = KEYS.iter().filter(|key| {
        (key.show)(old) != (key.show)(new) || (has_other_secret && key.path == "security.cluster_secret")
    });
    let all = changed.map(|key| ConfigDifference {
        key: key.path.into(),
        old: key.shown(old),
        new: key.shown(new),
        needs_restart: !is_live(key.path),
    });
    all.collect()
}

/// Returns three strings for each configuration key: its dotted path, its value, and where the value came from.
pub fn effective(loaded: &LoadedConfig) -> impl Iterator<Item = (&str, String, String)> {
    KEYS.iter()
        .zip(&loaded.origins)
        .map(|(key, origin)| (key.path, key.shown(&loaded.config), origin.to_string()))
}

pub(super) fn is_live(path: &str) -> bool {
    RELOADABLE_KEYS.iter().any(|(live, _)| *live == path)
}

/// Returns a copy of `running` in which every key that can change at runtime has its value from `new`.
pub fn adopt(running: &Config, new: &Config) -> Config {
    let mut config = running.clone();
    RELOADABLE_KEYS.iter().for_each(|(_, adopt)| adopt(&mut config, new));
    config
}

/// Sets one key that can change at runtime. Rejects `security` keys: a secret set this way would be lost at
/// restart, so it must come from the node's own files.
pub fn set(config: &mut Config, path: &str, value: &str) -> Result<(), String> {
    let settable = || KEYS.iter().filter(|key| is_live(key.path) && !key.path.starts_with("security."));
    let Some(key) = settable().find(|key| key.path == path) else {
        let all = settable().map(|key| key.path).collect::<Vec<_>>().join(", ");
        return Err(format!("`{path}` cannot be set while a node runs; these keys can: {all}"));
    };
    match (key.set)(config, &RawSetting::Text(value.into())) {
        true => Ok(()),
        false => Err(format!("`{path}` must be {}", (key.expected)())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Secret;

    #[test]
    fn a_changed_secret_is_a_difference_and_is_not_shown() {
        assert!(RELOADABLE_KEYS.iter().all(|(path, _)| KEYS.iter().any(|key| key.path == *path)));
        let [old, new] = ["the old swordfish", "the new swordfish"].map(|secret| {
            let mut config = Config::default();
            config.security.cluster_secret = Secret::new(secret.as_bytes());
            config
        });
        let found = differences(&old, &new);
        assert!(found.len() == 1 && !format!("{found:?}").contains("swordfish"), "{found:?}");
    }
}
