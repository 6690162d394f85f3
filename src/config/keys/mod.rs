//! The table of all configuration keys. Each entry gives a key's name, its value type ([`ValueShape`]), its field in
//! the configuration, and its documentation.
//!
//! This is the only list of keys. A key that is not in it is
//! unknown, and `config show-default` prints exactly these keys.

use std::marker::PhantomData;
use std::sync::LazyLock;
use std::time::Duration;

use super::host_name::NodeNumber;
use super::listeners::{ClientAuth, ListenersShape};
use super::remote::Url;
use super::shape::*;
use super::{
    AdminMessages, CleanupPolicy, Config, Durability, Io, LogFormat, Mode, OnDamage, Profile, Roles, Routing,
    Runtime, SECRET_BYTES_MAX, SECRET_BYTES_MIN, SHARDS_MAX, Secret,
};
use crate::metadata::placement::{Strategy, VIRTUAL_NODES_MAX};
use crate::metadata::topic_config::{BATCH_BYTES_LIMIT, SEGMENT_BYTES_MIN};

#[derive(Clone, Copy)]
pub struct ConfigKey {
    /// The key's section and name, joined by dots.
    pub path: &'static str,
    /// The key's documentation, as lines of text. `config show-default` prints it.
    pub doc: &'static [&'static str],
    /// Describes the key's valid values. Error messages put this text after "must be".
    pub expected: fn() -> String,
    /// Describes a rejected value. Error messages put this text after "found".
    pub found: fn(&RawSetting) -> String,
    /// Parses a value and stores it in the key's field. Returns false if the value is not valid for this key.
    pub set: fn(&mut Config, &RawSetting) -> bool,
    /// Returns the field's value as YAML on one line.
    pub show: fn(&Config) -> String,
}

impl ConfigKey {
    /// Returns the last part of the path, which is the key's name within its section.
    pub fn name(&self) -> &'static str {
        self.path.rsplit('.').next().unwrap_or(self.path)
    }

    /// Returns the value as it may be printed.
    pub fn shown(&self, config: &Config) -> String {
        super::redaction::shown((self.show)(config))
    }
}

macro_rules! key {
    ($path:literal, $shape:expr, |$c:ident| $field:expr, [$($doc:literal),+ $(,)?]) => {
        ConfigKey {
            path: $path,
            doc: &[$($doc),+],
            expected: || $shape.expected(),
            found: |raw| $shape.found(raw),
            set: |$c, raw| match $shape.read(raw) {
                Some(value) => {
                    $field = value;
                    true
                }
                None => false,
            },
            show: |$c| $shape.show(&$field),
        }
    };
}

mod clients;
mod cluster;
mod node;
mod security;

const fn words<T>() -> OneOf<T> {
    OneOf(PhantomData)
}

const fn ms(min: u64, max: u64) -> DurationShape {
    DurationShape { unit: TimeUnit::Ms, min: Duration::from_millis(min), max: Duration::from_millis(max) }
}

const fn us(min: u64, max: u64) -> DurationShape {
    DurationShape { unit: TimeUnit::Us, min: Duration::from_micros(min), max: Duration::from_micros(max) }
}

const fn size(min: u64, max: u64, step: u64) -> SizeShape {
    SizeShape { min, max, step }
}

const fn count(what: &'static str, min: u32, max: u32) -> CountShape {
    CountShape { what, min, max }
}

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// A hundred years in milliseconds, which is as good as forever.
const CENTURY_MS: u64 = 36_525 * 86_400_000;

/// Each section's path and purpose, in the order in which `config show-default` prints them.
pub const SECTIONS: &[(&str, &str)] = &[
    ("cluster", "Who this node is and what it serves."),
    ("cluster.tcp", "Connections between nodes. The times apply to QUIC as well."),
    ("cluster.quic", "Calls between nodes with `transport: quic`."),
    ("cluster.raft", "The Raft group that holds the metadata: nodes, topics and settings."),
    ("cluster.replication", "How records get from the leader of a partition to its other replicas."),
    ("cluster.groups", "Consumer groups."),
    ("cluster.swim", "Failure detection by gossip over UDP. The times should be the same on all nodes."),
    (
        "cluster.topic_defaults",
        "What a topic has unless it sets its own. A change takes effect once all nodes run with it.",
    ),
    ("cluster.placement", "Where the replicas of new partitions go."),
    ("cluster.balancer", "How replicas move between nodes with `cluster.balance`; the same on all nodes."),
    ("security", "How nodes prove to each other that they belong together, and how clients are protected."),
    (
        "security.tls",
        "The certificate for clients and the admin port. All files are PEM, and are reloaded when they change.",
    ),
    ("security.sasl", "How clients log in at listeners with SASL_PLAINTEXT or SASL_SSL."),
    ("security.acl", "What clients may do. `highwater acl` edits the ACLs."),
    ("security.oauth", "The JSON Web Tokens that OAUTHBEARER accepts."),
    (
        "cores",
        "Threads and CPU cores. `cores: 0-3` puts the control thread on 0 and shards on 1-3; `cores: auto` lets the node choose.",
    ),
    ("storage", "Where and how records are kept."),
    (
        "storage.remote",
        "The bucket for the history of topics with remote.storage.enable; the same on all nodes.",
    ),
    ("kafka", "The listeners for Kafka clients."),
    ("admin", "The admin port, which speaks HTTP."),
    ("mirror", "Copies of the topics of other clusters; see `highwater mirror`."),
    ("log", "What the node prints about itself, on standard error."),
];

/// All configuration keys, in the order in which `config show-default` prints them. A section's own keys must be
/// adjacent: `a.b.x` may not come between `a.y` and `a.z`.
pub static KEYS: LazyLock<Vec<ConfigKey>> = LazyLock::new(|| {
    [TOP, cluster::KEYS, clients::USERS, security::KEYS, clients::KEYS, node::KEYS].concat()
});

/// The top-level keys, which belong to no section.
const TOP: &[ConfigKey] = &[
    key!(
        "profile",
        Or("none", words::<Profile>()),
        |c| c.profile,
        [
            "Settings for a kind of host, in place of the defaults below:",
            "`latency` (dedicated cores), `throughput` (large batches), `dev` (small, beside other work).",
        ]
    ),
    key!(
        "memory_bytes",
        Or("auto", size(32 * MIB, 1024 * 1024 * GIB, 1)),
        |c| c.memory_bytes,
        [
            "The node's total memory budget. Recent records, requests and responses share it, and clients are slowed down when",
            "it runs out. `auto`: the limit of the container or host; set less if other programs share that.",
        ]
    ),
    key!(
        "raise_file_limit",
        BoolShape,
        |c| c.raise_file_limit,
        ["Whether the node raises the soft limit on open files of its process to the hard limit."]
    ),
];

impl Keywords for Profile {
    const ALL: &'static [(&'static str, Self)] =
        &[("latency", Self::Latency), ("throughput", Self::Throughput), ("dev", Self::Dev)];
}

impl Keywords for Durability {
    const ALL: &'static [(&'static str, Self)] = &[("fsync", Self::Fsync), ("replicated", Self::Replicated)];
}

impl Keywords for Strategy {
    const ALL: &'static [(&'static str, Self)] = &[
        ("round_robin", Self::RoundRobin),
        ("least_loaded", Self::LeastLoaded),
        ("consistent_hash", Self::ConsistentHash),
    ];
}

impl Keywords for CleanupPolicy {
    const ALL: &'static [(&'static str, Self)] =
        &[("delete", Self::Delete), ("compact", Self::Compact), ("compact,delete", Self::CompactAndDelete)];
}

impl Keywords for OnDamage {
    const ALL: &'static [(&'static str, Self)] =
        &[("repair", Self::Repair), ("stop", Self::Refuse), ("truncate", Self::Truncate)];
}

impl Keywords for Routing {
    const ALL: &'static [(&'static str, Self)] = &[("node", Self::Node), ("core", Self::Core)];
}

impl Keywords for Io {
    const ALL: &'static [(&'static str, Self)] =
        &[("auto", Self::Auto), ("uring", Self::Uring), ("epoll", Self::Epoll)];
}

impl Keywords for Runtime {
    const ALL: &'static [(&'static str, Self)] = &[("uring", Self::Uring), ("glommio", Self::Glommio)];
}

impl Keywords for AdminMessages {
    const ALL: &'static [(&'static str, Self)] =
        &[("loopback", Self::Loopback), ("anywhere", Self::Anywhere), ("nowhere", Self::Nowhere)];
}

impl Keywords for LogFormat {
    const ALL: &'static [(&'static str, Self)] = &[("human", Self::Human), ("json", Self::Json)];
}

/// Returns a profile's embedded YAML file. The values in the file override the built-in defaults.
pub fn profile_text(profile: Profile) -> &'static str {
    match profile {
        Profile::Latency => include_str!("../profiles/latency.yaml"),
        Profile::Throughput => include_str!("../profiles/throughput.yaml"),
        Profile::Dev => include_str!("../profiles/dev.yaml"),
    }
}

/// Maximum number of seed nodes. All seeds become Raft voters, and more voters would only slow down consensus.
const SEEDS_MAX: usize = 9;
const SEEDS_MAX_U32: u32 = SEEDS_MAX as u32;

impl Keywords for Mode {
    const ALL: &'static [(&'static str, Self)] =
        &[("standalone", Self::Standalone), ("cluster", Self::Cluster)];
}

/// Parses and prints `cluster.roles`, a list that names each role at most once.
struct RolesShape;

const VOTER: &str = "voter";
const LEADER: &str = "leader-eligible";
const REPLICA: &str = "replica-eligible";

impl ValueShape for RolesShape {
    type Value = Roles;

    fn expected(&self) -> String {
        format!("a list with one or more of {VOTER}, {REPLICA}, and {LEADER} (which needs {REPLICA} too)")
    }

    fn read(&self, raw: &RawSetting) -> Option<Roles> {
        let mut roles = Roles { voter: false, leader: false, replica: false };
        for word in raw.items()? {
            let role = match word {
                VOTER => &mut roles.voter,
                LEADER => &mut roles.leader,
                REPLICA => &mut roles.replica,
                _ => return None,
            };
            if std::mem::replace(role, true) {
                return None;
            }
        }
        (roles.voter || roles.replica).then_some(roles).filter(|roles| roles.replica || !roles.leader)
    }

    fn show(&self, value: &Roles) -> String {
        let words = [(value.voter, VOTER), (value.leader, LEADER), (value.replica, REPLICA)];
        let words: Vec<&str> = words.iter().filter(|(set, _)| *set).map(|(_, word)| *word).collect();
        format!("[{}]", words.join(", "))
    }
}

/// Parses and prints the cluster secret setting. It prints [`SECRET_HIDDEN`] in place of the secret.
struct SecretText;

impl ValueShape for SecretText {
    type Value = Secret;

    fn expected(&self) -> String {
        format!("a text of {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes")
    }

    fn read(&self, raw: &RawSetting) -> Option<Secret> {
        // The text that `show` writes is too short to be accepted as a secret.
        Secret::new(raw.text()?.as_bytes())
    }

    fn show(&self, _: &Secret) -> String {
        SECRET_HIDDEN.into()
    }
}

/// Text that is printed in place of the secret.
const SECRET_HIDDEN: &str = "(hidden)";

/// Whether the value of the key `path` must be redacted in messages. An unknown key is redacted too if it
/// could be meant for a secret.
pub fn is_secret(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    let is_misspelt =
        ["security", "remote", "pass", "token", "key", "cred", "jaas"].iter().any(|word| path.contains(word))
            && KEYS.iter().all(|key| key.path != path);
    (is_misspelt || path.contains("secr")) && !path.ends_with("_file")
}

/// Parses and prints `log.level`, which sets one level for everything or separate levels for named modules.
struct LogLevel;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

impl ValueShape for LogLevel {
    type Value = String;

    fn expected(&self) -> String {
        "error, warn, info, debug, trace or off, or pairs such as `info,highwater::kafka=debug`".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<String> {
        let RawSetting::Text(text) = raw else { return None };
        let level = |text: &str| LEVELS.iter().any(|level| level.eq_ignore_ascii_case(text));
        let target = |text: &str| {
            !text.is_empty()
                && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':' | '-'))
        };
        let valid = |part: &str| match part.split_once('=') {
            Some((name, value)) => target(name) && level(value),
            None => level(part),
        };
        // YAML 1.1 tools read `off` as a boolean and write it back as `false`.
        let text = if is_one_of(text.trim(), &FALSE) { "off" } else { text.trim() };
        (text.len() <= 1024 && text.split(',').all(|part| valid(part.trim()))).then(|| text.replace(' ', ""))
    }

    fn show(&self, value: &String) -> String {
        quote(value)
    }
}
