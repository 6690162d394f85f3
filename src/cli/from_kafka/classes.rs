//! Gives each of Kafka's broker settings a class, and settles those that no key has taken.
//!
//! A setting that bears on what is kept, who gets in, or who forms a cluster is translated or refused. Only the others
//! are in `harmless.txt`. The differential tests fail for a setting of Kafka that has no class.

use super::older::ADDRESS_NAMES;
use super::properties::Property;
use super::translation::Translation;
use super::values::{KEYS, LOGIN_KEYS, OAUTH_KEYS};
use highwater_config::listeners::{ClientAuth, Listener};

pub(super) enum Class {
    Translated,
    Refused,
    Harmless,
    /// Kafka ignores it too. It may be meant for an image's scripts, or for a plugin.
    Unknown,
}

/// Settings that have no counterpart, and must not be dropped.
struct Refusal {
    names: &'static [&'static str],
    /// Whether a value asks for no more than a node does anyway.
    is_met: fn(&str) -> bool,
    /// The key with which the user can take the matter over, or nothing.
    key: &'static str,
    /// What to do instead.
    advice: &'static str,
}

/// The translated settings that are in no table of `values.rs`.
const TRANSLATED: [&str; 11] = [
    "advertised.listeners",
    "controller.listener.names",
    "controller.quorum.bootstrap.servers",
    "controller.quorum.voters",
    "listener.security.protocol.map",
    "listeners",
    "metadata.log.dir",
    "process.roles",
    "ssl.keystore.location",
    "ssl.truststore.location",
    "zookeeper.connect",
];
const MECHANISMS: [&str; 5] = ["gssapi.", "oauthbearer.", "plain.", "scram-sha-256.", "scram-sha-512."];

const AS_TOPIC_DEFAULT: &str =
    "remove it, and set it in the running cluster (kafka-configs --broker-defaults) before you write records";
const AS_PEM: &str = "TLS takes PEM files with a key that is not encrypted: name such a file as the store's `location`, \
                      with the `type` PEM";
const NO_PLUGINS: &str = "a node loads no Java classes; remove it if you can do without what the class does";

const fn refusal(
    names: &'static [&'static str],
    is_met: fn(&str) -> bool,
    key: &'static str,
    advice: &'static str,
) -> Refusal {
    Refusal { names, is_met, key, advice }
}

const fn never(_: &str) -> bool {
    false
}

fn is_true(value: &str) -> bool {
    value.eq_ignore_ascii_case("true")
}

fn is_false(value: &str) -> bool {
    value.eq_ignore_ascii_case("false")
}

fn is_unlimited(value: &str) -> bool {
    value.parse() == Ok(i64::MAX)
}

static REFUSALS: &[Refusal] = &[
    // What is kept.
    refusal(
        &["delete.topic.enable"],
        is_true,
        "",
        "topics can always be deleted; remove it, and deny that with ACLs",
    ),
    refusal(
        &["log.cleaner.enable"],
        is_true,
        "",
        "compaction always runs; remove it if no topic needs that off",
    ),
    refusal(
        &["log.cleaner.threads"],
        |it| it != "0",
        "",
        "compaction always runs; remove it if no topic needs that off",
    ),
    refusal(
        &[
            "log.initial.task.delay.ms",
            "log.retention.check.interval.ms",
            "offsets.retention.check.interval.ms",
        ],
        |it| it.parse::<u64>().is_ok_and(|ms| ms <= 86_400_000),
        "",
        "what has expired is deleted without such a delay; remove it, and lengthen the retention",
    ),
    refusal(&["log.message.timestamp.type"], |it| it == "CreateTime", "", AS_TOPIC_DEFAULT),
    refusal(&["log.message.timestamp.after.max.ms"], |it| it == "3600000", "", AS_TOPIC_DEFAULT),
    refusal(
        &["log.cleaner.max.compaction.lag.ms", "log.message.timestamp.before.max.ms"],
        is_unlimited,
        "",
        AS_TOPIC_DEFAULT,
    ),
    refusal(
        &["log.message.timestamp.difference.max.ms"],
        is_unlimited,
        "",
        "remove it, and give the topics `message.timestamp.before.max.ms` and `message.timestamp.after.max.ms`",
    ),
    refusal(&["unclean.leader.election.enable"], is_false, "", AS_TOPIC_DEFAULT),
    refusal(&["log.local.retention.bytes", "log.local.retention.ms"], |it| it == "-2", "", AS_TOPIC_DEFAULT),
    refusal(
        &["remote.log.storage.system.enable"],
        is_false,
        "storage.remote.url",
        "remove it, and name the bucket in `storage.remote.url`",
    ),
    refusal(
        &["group.share.delivery.count.limit"],
        |it| it == "5",
        "",
        "remove it, and give each group `share.delivery.count.limit`",
    ),
    refusal(
        &["create.topics"],
        |it| !it.contains("compact"),
        "",
        "these topics would not be compacted; remove it, and create them with `highwater topic create`",
    ),
    // Who gets in.
    refusal(
        &[
            "ssl.keystore.certificate.chain",
            "ssl.keystore.filename",
            "ssl.keystore.key",
            "ssl.keystore.location",
        ],
        never,
        "security.tls.cert_file",
        AS_PEM,
    ),
    refusal(
        &["ssl.truststore.certificates", "ssl.truststore.filename", "ssl.truststore.location"],
        never,
        "security.tls.client_ca_file",
        AS_PEM,
    ),
    refusal(&["tls.client.auth"], |it| it == "none", "security.tls.client_auth", "write `ssl.client.auth`"),
    refusal(
        &["ssl.cipher.suites"],
        never,
        "",
        "the ciphers are AES-GCM and ChaCha20; remove it if they will do",
    ),
    refusal(
        &["ssl.enabled.protocols"],
        |it| it.contains("TLSv1.2"),
        "",
        "clients may always use TLS 1.2 and 1.3; remove it if that will do",
    ),
    refusal(&["ssl.trustmanager.algorithm"], |it| ["PKIX", "SunX509"].contains(&it), "", NO_PLUGINS),
    refusal(
        &["client.passwords", "client.users"],
        never,
        "security.first_user_file",
        "remove it, and create the users with `security.first_user_file` and `highwater user create`",
    ),
    refusal(
        &["opts", "sasl.jaas.config"],
        |it| !it.contains("user_") && !it.contains("java.security.auth.login.config"),
        "security.first_user_file",
        "JAAS is not read; remove it, and create the users with `security.first_user_file` and `highwater user create`",
    ),
    refusal(
        &["sasl.kerberos.service.name"],
        never,
        "security.sasl.mechanisms",
        "there is no Kerberos; remove it, and name other mechanisms in `sasl.enabled.mechanisms`",
    ),
    refusal(
        &["delegation.token.master.key", "delegation.token.secret.key"],
        never,
        "",
        "there are no delegation tokens; remove it, and give their holders passwords",
    ),
    refusal(
        &["max.connections.per.ip", "max.connections.per.ip.overrides"],
        |it| it.parse() == Ok(i32::MAX),
        "",
        "connections are not limited by address; remove it, and use a firewall, or ACLs with hosts",
    ),
    refusal(
        &[
            "alter.config.policy.class.name",
            "create.topic.policy.class.name",
            "security.providers",
            "ssl.engine.factory.class",
        ],
        never,
        "",
        NO_PLUGINS,
    ),
    // Kafka's own classes do what a node does.
    refusal(
        &[
            "group.share.dlq.manager.class.name",
            "group.share.persister.class.name",
            "principal.builder.class",
            "sasl.oauthbearer.jwt.validator.class",
            "sasl.server.callback.handler.class",
        ],
        |it| it.starts_with("org.apache.kafka."),
        "",
        NO_PLUGINS,
    ),
];

/// Splits a name into that of the listener to which it is limited, if any, and that of the broker's setting.
fn split(name: &str) -> (Option<&str>, &str) {
    let Some((listener, rest)) = name.strip_prefix("listener.name.").and_then(|it| it.split_once('.')) else {
        return (None, name);
    };
    (Some(listener), MECHANISMS.iter().find_map(|mechanism| rest.strip_prefix(mechanism)).unwrap_or(rest))
}

fn refusal_of(name: &str) -> Option<&'static Refusal> {
    REFUSALS.iter().find(|refusal| refusal.names.contains(&name))
}

pub(super) fn of(name: &str) -> Class {
    let (_, name) = split(name);
    let mut rows = KEYS.iter().chain(LOGIN_KEYS).chain(OAUTH_KEYS);
    if TRANSLATED.contains(&name) || ADDRESS_NAMES.contains(&name) || rows.any(|row| row.1.contains(&name)) {
        Class::Translated
    } else if refusal_of(name).is_some() {
        Class::Refused
    } else if harmless().any(|it| it == name) {
        Class::Harmless
    } else {
        Class::Unknown
    }
}

pub(super) fn harmless() -> impl Iterator<Item = &'static str> {
    include_str!("harmless.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Refuses or ignores each setting that is left. `listeners` are those for clients.
pub(super) fn settle(out: &mut Translation, listeners: &[Listener]) {
    let asks_all = out.value("security.tls.client_auth").is_some_and(|it| !it.eq_ignore_ascii_case("none"));
    let mut names = std::collections::BTreeSet::new();
    for property in std::mem::take(&mut out.rest).into_iter().rev() {
        let is_last = names.insert(property.name.clone());
        let (scope, name) = split(&property.name);
        let is_in_scope = |it: &&Listener| scope.is_none_or(|scope| it.name.to_ascii_lowercase() == scope);
        let is_used = |it: &Listener| uses(it, name, asks_all || scope.is_some());
        let is_for_listeners = scope.is_some() || is_of_tls(name) || is_of_sasl(name);
        // A store that is translated is left only if it is no PEM file.
        let why = match (refusal_of(name), of(name)) {
            (_, Class::Harmless) => why_ignored(name),
            (_, Class::Unknown) => UNKNOWN,
            _ if !is_last => "it is set again",
            _ if property.value.is_empty() && !(scope.is_some() && name.contains("store.")) => {
                "it has no value"
            }
            _ if is_for_listeners && !listeners.iter().filter(is_in_scope).any(is_used) => {
                "no listener for clients uses it"
            }
            (Some(refusal), _) if (refusal.is_met)(&property.value) => {
                "it has no counterpart, and with this value no bearing on what is kept or who gets in"
            }
            (Some(refusal), _) => {
                // The node's own stores must not take the place of a listener's.
                let key = if scope.is_some() && is_of_tls(name) { "kafka.listeners" } else { refusal.key };
                out.refuse_unless(key, &property, &format!("cannot be translated: {}", refusal.advice));
                continue;
            }
            (None, _) => {
                let why =
                    if scope.is_some() { "cannot be set for one listener" } else { "cannot be translated" };
                out.refuse(&property, &format!("{why}; remove it"));
                continue;
            }
        };
        out.ignored.push((property, why.into()));
    }
}

fn is_of_tls(name: &str) -> bool {
    name.starts_with("ssl.") || name.starts_with("tls.")
}

fn is_of_sasl(name: &str) -> bool {
    name.starts_with("sasl.")
        || ["client.passwords", "client.users", "connections.max.reauth.ms", "opts"].contains(&name)
}

/// Whether the setting `name` would have an effect on the clients of `listener`.
fn uses(listener: &Listener, name: &str, asks_by_default: bool) -> bool {
    let has_tls = listener.protocol.has_tls();
    let asks = listener.client_auth.map_or(asks_by_default, |auth| auth != ClientAuth::None);
    match name {
        _ if name.starts_with("ssl.keystore.") => has_tls && listener.files.cert_file.is_none(),
        _ if name.starts_with("ssl.truststore.") => {
            has_tls && asks && listener.files.client_ca_file.is_none()
        }
        "ssl.principal.mapping.rules" => has_tls && !listener.protocol.has_sasl(),
        _ if is_of_tls(name) => has_tls,
        _ => !is_of_sasl(name) || listener.protocol.has_sasl(),
    }
}

const UNKNOWN: &str = "Kafka has no such setting";

/// Says what takes the place of a harmless setting.
fn why_ignored(name: &str) -> &'static str {
    let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
    if has(&["zookeeper", "inter.broker", "controller."]) {
        "nodes reach each other at `cluster.cluster_addr`, with the cluster's secret"
    } else if is_of_tls(name) {
        "TLS takes PEM files with a key that is not encrypted, under `security.tls`"
    } else if has(&["oauthbearer"]) {
        "the keys for tokens are under `security.oauth`"
    } else if has(&["sasl."]) {
        "users come from `security.first_user_file` and `highwater user create`"
    } else if name.starts_with("log.flush.") {
        "`cluster.topic_defaults.durability` decides when records are flushed"
    } else if has(&["offsets.topic.", "transaction.state.log.", "share.coordinator.state.topic."]) {
        "the cluster sizes and replicates its internal topics by itself"
    } else if highwater_metadata::node_config::is_topic_default(name) {
        "set it in the running cluster (kafka-configs --broker-defaults), or for each topic"
    } else {
        "it has no counterpart, and no bearing on what is kept or who gets in"
    }
}

/// Says why a setting that is left has no effect under [`super::Rules::First`].
pub(super) fn why_ignored_at_first(property: &Property) -> &'static str {
    match of(&property.name) {
        Class::Harmless => why_ignored(split(&property.name).1),
        Class::Unknown => UNKNOWN,
        _ if property.name == "zookeeper.connect" => {
            "there is no ZooKeeper, so a node without controllers runs alone, also beside other brokers"
        }
        Class::Translated | Class::Refused => "it did not apply when the data directory was made",
    }
}
