//! Defines and validates the node settings that can be changed at run time.
//!
//! This module does no I/O and reads no clock. The control core uses it to change the settings, and client sessions use
//! it to describe them.

use std::collections::BTreeMap;

pub use super::broker_settings::{FOLLOWER_RATE, LEADER_RATE, in_file};
use super::command::{ConfigChange, ConfigOp};
use super::topic_config::{
    ConfigEntry, ConfigKind, ConfigSource, InvalidSetting, broker_name, set_elsewhere_error, shorten,
};

struct NodeSetting {
    name: &'static str,
    doc: &'static str,
}

/// The replication throttles that Kafka's tools set on every broker before a reassignment.
const SETTINGS: [NodeSetting; 2] = [
    NodeSetting {
        name: FOLLOWER_RATE,
        doc: "The bytes per second that this node's throttled replicas receive while they are outside the ISR. -1 \
              means no limit.",
    },
    NodeSetting {
        name: LEADER_RATE,
        doc: "The bytes per second that this node's throttled replicas send to followers outside the ISR. -1 means \
              no limit.",
    },
];

/// Returns the names of all settings of a node, sorted.
pub fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.name)
}

const DEFAULT: &str = "-1";

fn setting(name: &str) -> Result<&'static NodeSetting, InvalidSetting> {
    let found = SETTINGS.iter().find(|s| s.name == name);
    found.ok_or_else(|| match is_topic_default(name) || super::topic_config::names().any(|own| own == name) {
        true => InvalidSetting::NotOfNode { name: shorten(name) },
        false => {
            set_elsewhere_error(name).unwrap_or_else(|| InvalidSetting::NotOfBroker { name: shorten(name) })
        }
    })
}

/// Whether `name` is Kafka's broker setting for the default of a topic setting.
#[doc(hidden)]
pub fn is_topic_default(name: &str) -> bool {
    super::topic_config::names().any(|own| broker_name(own) == Some(name))
}

/// Applies all of `changes` to a copy of `current`, and returns the copy.
///
/// # Errors
/// Fails if a setting is unknown, is changed twice, or is given an invalid value. No change is applied in that case.
pub fn change(
    current: &BTreeMap<String, String>,
    changes: &[ConfigChange],
) -> Result<BTreeMap<String, String>, InvalidSetting> {
    let mut out = current.clone();
    for (at, ConfigChange { key: name, op }) in changes.iter().enumerate() {
        let setting = setting(name)?;
        if changes[..at].iter().any(|earlier| earlier.key == *name) {
            return Err(InvalidSetting::Twice { name: shorten(name) });
        }
        match op {
            ConfigOp::Delete => {
                out.remove(setting.name);
            }
            ConfigOp::Append(_) | ConfigOp::Subtract(_) => {
                return Err(InvalidSetting::NotAList { name: setting.name });
            }
            ConfigOp::Set(value) => {
                let number = value.parse::<i64>().ok().filter(|n| *n >= -1 && *n != 0);
                let number = number.ok_or_else(|| InvalidSetting::Value {
                    name: setting.name,
                    value: shorten(value),
                    rule: "it must be -1, or a number of at least 1".to_owned(),
                })?;
                out.insert(setting.name.to_owned(), number.to_string());
            }
        }
    }
    Ok(out)
}

/// Returns all settings of a node, sorted by name.
pub fn describe(config: &BTreeMap<String, String>) -> impl Iterator<Item = ConfigEntry> + '_ {
    SETTINGS.iter().map(|setting| {
        let own = config.get(setting.name);
        ConfigEntry {
            name: setting.name,
            value: own.cloned().unwrap_or_else(|| DEFAULT.to_owned()),
            source: if own.is_some() { ConfigSource::Node } else { ConfigSource::Default },
            kind: ConfigKind::Long,
            doc: setting.doc,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_place_that_takes_the_setting() {
        let refusals = |name: &str| {
            let changes = [ConfigChange { key: name.into(), op: ConfigOp::Set("5".into()) }];
            let of_cluster = crate::topic_config::change(&BTreeMap::new(), &changes, |_| String::new());
            [change(&BTreeMap::new(), &changes), of_cluster].map(|result| result.err().map(|e| e.to_string()))
        };
        let says = |why: &Option<String>, words| why.as_ref().is_some_and(|why| why.contains(words));
        for why in refusals("offsets.retention.minutes") {
            assert!(says(&why, "`cluster.groups.offsets_retention_ms` in the config file"), "{why:?}");
            assert!(says(&why, "such as 30d"), "minutes must not be taken for milliseconds: {why:?}");
        }
        assert!(says(&refusals("log.retention.ms")[0], "--broker-defaults"));
        assert!(says(&refusals("num.io.threads")[0], "no broker setting"));
        assert!(says(&refusals(LEADER_RATE)[1], "for each node"));
    }

    #[test]
    fn a_rate_is_set_once_or_not_at_all() {
        let rate = |name: &str, op| ConfigChange { key: name.into(), op };
        let set = |value: &str| ConfigOp::Set(value.into());
        let name = "leader.replication.throttled.rate";
        let config = change(&BTreeMap::new(), &[rate(name, set("0050"))]).unwrap();
        assert_eq!(config[name], "50");
        assert_eq!(change(&config, &[rate(name, ConfigOp::Delete)]), Ok(BTreeMap::new()));
        for bad in ["", "x", "0", "-2", "9223372036854775808"] {
            assert!(change(&config, &[rate(name, set(bad))]).is_err(), "{bad}");
        }
        assert!(change(&config, &[rate("retention.ms", set("5"))]).is_err());
        assert!(change(&config, &[rate(name, set("5")), rate(name, set("5"))]).is_err());
        assert!(change(&config, &[rate(name, ConfigOp::Append("5".into()))]).is_err());
        let described: Vec<_> = describe(&config).map(|e| (e.name, e.value)).collect();
        assert_eq!(described[1], (name, "50".to_owned()));
        assert_eq!(described[0].1, "-1");
    }
}
