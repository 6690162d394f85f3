//! Translates the settings that hold one value each.

use super::Rules;
use super::properties::Property;
use super::translation::Translation;
use highwater_config::{Config, JOURNAL_FILES_MIN, REQUEST_OVERHEAD_BYTES};
use highwater_metadata::topic_config::BATCH_BYTES_LIMIT;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const CENTURY_MS: u64 = 36_525 * DAY_MS;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// How a value is converted.
#[derive(Clone, Copy)]
pub(super) enum Conversion {
    /// The key reads Kafka's value as it is.
    Same,
    /// A whole number. Kafka's users write the largest number for "no limit", so more than this maximum is lowered to it.
    UpTo(u64),
    /// A whole number, which means no limit if it is negative or above this maximum.
    OrNone(u64),
    /// A conversion of its own.
    With(fn(&mut Translation, &'static str, &Property)),
}
use Conversion::{OrNone, Same, UpTo, With};

/// A key, with Kafka's names for it from the highest precedence down.
pub(super) type Row = (&'static str, &'static [&'static str], Conversion);

/// The classes that decide by Kafka's ACLs.
const ACL_AUTHORIZERS: [&str; 3] = [
    "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "kafka.security.authorizer.AclAuthorizer",
    "kafka.security.auth.SimpleAclAuthorizer",
];

pub(super) const KEYS: &[Row] = &[
    ("cluster.node_id", &["node.id", "broker.id"], With(node_id)),
    ("cluster.rack", &["broker.rack"], With(rack)),
    ("cluster.replication.lag_max_ms", &["replica.lag.time.max.ms"], UpTo(10 * MINUTE_MS)),
    ("cluster.groups.first_rebalance_delay_ms", &["group.initial.rebalance.delay.ms"], UpTo(MINUTE_MS)),
    ("cluster.groups.session_timeout_min_ms", &["group.min.session.timeout.ms"], Same),
    ("cluster.groups.session_timeout_max_ms", &["group.max.session.timeout.ms"], Same),
    ("cluster.groups.offsets_retention_ms", &["offsets.retention.minutes"], UpTo(CENTURY_MS)),
    ("cluster.groups.consumer_session_timeout_ms", &["group.consumer.session.timeout.ms"], Same),
    ("cluster.topic_defaults.partitions", &["num.partitions"], With(partitions)),
    ("cluster.topic_defaults.replication_factor", &["default.replication.factor"], Same),
    ("cluster.topic_defaults.min_insync_replicas", &["min.insync.replicas"], Same),
    ("cluster.topic_defaults.batch_bytes_max", &["message.max.bytes"], UpTo(BATCH_BYTES_LIMIT as u64)),
    ("cluster.topic_defaults.cleanup_policy", &["log.cleanup.policy"], With(cleanup_policy)),
    (
        "cluster.topic_defaults.retention_ms",
        &["log.retention.ms", "log.retention.minutes", "log.retention.hours"],
        OrNone(CENTURY_MS),
    ),
    ("cluster.topic_defaults.retention_bytes", &["log.retention.bytes"], OrNone(i64::MAX as u64)),
    ("cluster.topic_defaults.segment_bytes", &["log.segment.bytes"], Same),
    ("cluster.topic_defaults.segment_ms", &["log.roll.ms", "log.roll.hours"], UpTo(CENTURY_MS)),
    ("cluster.topic_defaults.tombstone_ms", &["log.cleaner.delete.retention.ms"], UpTo(CENTURY_MS)),
    ("cluster.topic_defaults.compaction_lag_ms", &["log.cleaner.min.compaction.lag.ms"], UpTo(CENTURY_MS)),
    ("cluster.topic_defaults.dirty_permille", &["log.cleaner.min.cleanable.ratio"], With(permille)),
    ("security.superusers", &["super.users"], With(superusers)),
    ("security.tls.client_auth", &["ssl.client.auth"], Same),
    ("security.acl.enabled", &["authorizer.class.name"], With(authorizer)),
    ("security.acl.allow_if_no_acl", &["allow.everyone.if.no.acl.found"], With(allow_everyone)),
    ("storage.data_dir", &["log.dirs", "log.dir", "metadata.log.dir"], With(data_dir)),
    ("storage.compaction_bytes_per_second", &["log.cleaner.io.max.bytes.per.second"], With(cleaner_rate)),
    ("kafka.auto_create_topics", &["auto.create.topics.enable"], Same),
    ("kafka.request_bytes_max", &["socket.request.max.bytes"], UpTo(GIB)),
    ("kafka.fetch_bytes_max", &["fetch.max.bytes"], UpTo(GIB)),
    ("kafka.transaction_timeout_ms_max", &["transaction.max.timeout.ms"], Same),
    ("kafka.transactional_id_expiration_ms", &["transactional.id.expiration.ms"], Same),
    ("kafka.producer_id_expiration_ms", &["producer.id.expiration.ms"], Same),
    ("kafka.offset_metadata_bytes_max", &["offset.metadata.max.bytes"], UpTo(i16::MAX as u64)),
    ("kafka.connections_max", &["max.connections"], With(connections)),
    ("kafka.connection_idle_ms", &["connections.max.idle.ms"], UpTo(7 * DAY_MS)),
];

/// The keys whose settings each listener may have for itself in Kafka.
pub(super) const LOGIN_KEYS: &[Row] = &[
    ("security.principal_mapping_rules", &["ssl.principal.mapping.rules"], Same),
    ("security.sasl.mechanisms", &["sasl.enabled.mechanisms"], Same),
    ("security.sasl.reauthenticate_after_ms", &["connections.max.reauth.ms"], With(reauthentication)),
];

/// Like [`LOGIN_KEYS`], for listeners that offer OAUTHBEARER.
pub(super) const OAUTH_KEYS: &[Row] = &[
    ("security.oauth.jwks_url", &["sasl.oauthbearer.jwks.endpoint.url"], With(jwks)),
    ("security.oauth.issuer", &["sasl.oauthbearer.expected.issuer"], Same),
    ("security.oauth.audience", &["sasl.oauthbearer.expected.audience"], With(audience)),
    ("security.oauth.user_claim", &["sasl.oauthbearer.sub.claim.name"], Same),
    ("security.oauth.clock_skew_ms", &["sasl.oauthbearer.clock.skew.seconds"], UpTo(HOUR_MS)),
];

pub(super) fn translate(out: &mut Translation) {
    convert(out, KEYS);
    make_room_for_batches(out);
}

pub(super) fn convert(out: &mut Translation, rows: &[Row]) {
    for &(path, names, conversion) in rows {
        let Some(source) = out.take_first(names) else { continue };
        match conversion {
            Same => out.set(path, &source.value, &source),
            UpTo(max) => up_to(out, path, &source, max),
            OrNone(max) => match number(out, &source) {
                Some((count, _)) if !(0..=i128::from(max)).contains(&count) => out.set(path, "none", &source),
                Some((_, text)) => out.set(path, &text, &source),
                None => {}
            },
            With(own) => own(out, path, &source),
        }
    }
}

/// Returns a whole number in milliseconds or bytes, and as text with the unit that the setting's name gives it.
fn number(out: &mut Translation, source: &Property) -> Option<(i128, String)> {
    let Ok(count) = source.value.parse::<i64>() else {
        out.refuse_value(source, "a whole number", &source.value);
        return None;
    };
    let (scale, unit) = match source.name.rsplit('.').next() {
        Some("hours") => (HOUR_MS, "h"),
        Some("minutes") => (MINUTE_MS, "min"),
        Some("seconds") => (1000, "s"),
        _ => (1, ""),
    };
    Some((i128::from(count) * i128::from(scale), format!("{count}{unit}")))
}

fn up_to(out: &mut Translation, path: &'static str, source: &Property, max: u64) {
    let Some((count, text)) = number(out, source) else { return };
    // With -1, Kafka never closes an idle connection.
    if count > i128::from(max) || (count < 0 && source.name == "connections.max.idle.ms") {
        out.set_with_note(path, &max.to_string(), source, Some(format!("{max} is the most that it takes")));
    } else {
        out.set(path, &text, source);
    }
}

fn node_id(out: &mut Translation, path: &'static str, source: &Property) {
    match &*source.value {
        "-1" => out.ignored.push((source.clone(), "ids are not generated; set `cluster.node_id`".into())),
        id => out.set(path, id, source),
    }
}

fn rack(out: &mut Translation, path: &'static str, source: &Property) {
    if out.rules == Rules::Second && source.value.eq_ignore_ascii_case("none") {
        return out.refuse_unless(
            path,
            source,
            "is `none`, which means no rack here; give the rack another name",
        );
    }
    out.set(path, &source.value, source);
}

fn partitions(out: &mut Translation, path: &'static str, source: &Property) {
    out.set(path, &source.value, source);
    // At its default, the key does not apply to topics that are created automatically.
    if source.value.parse() == Ok(Config::default().cluster.topic_defaults.partitions) {
        out.set("kafka.auto_create_partitions", &source.value, source);
    }
}

fn cleanup_policy(out: &mut Translation, path: &'static str, source: &Property) {
    let mut words: Vec<&str> = source.items().collect();
    words.sort_unstable();
    words.dedup();
    out.set(path, &words.join(","), source);
}

fn permille(out: &mut Translation, path: &'static str, source: &Property) {
    match source.value.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => out.set(path, &format!("{:.0}", ratio * 1000.0), source),
        _ => out.refuse_value(source, "a number from 0 to 1", &source.value),
    }
}

fn reauthentication(out: &mut Translation, path: &'static str, source: &Property) {
    match &*source.value {
        "0" => out.set(path, "never", source),
        _ => up_to(out, path, source, 30 * DAY_MS),
    }
}

fn superusers(out: &mut Translation, path: &'static str, source: &Property) {
    if out.rules == Rules::First {
        return out.set(path, &source.value, source);
    }
    let users = source.value.split(';').map(str::trim).filter(|user| !user.is_empty());
    match users.clone().find(|user| !user.starts_with("User:")) {
        Some(other) => out.refuse_value(source, "a list such as User:admin;User:ops", other),
        // With a semicolon in the list, a comma is a part of a name, as it is in Kafka.
        None => out.set(path, &(Vec::from_iter(users).join(";") + ";"), source),
    }
}

fn allow_everyone(out: &mut Translation, path: &'static str, source: &Property) {
    if out.rules == Rules::First || ["true", "false"].iter().any(|it| source.value.eq_ignore_ascii_case(it)) {
        return out.set(path, &source.value, source);
    }
    out.refuse_unless(path, source, "must be true or false; Kafka takes any other word for false");
}

fn jwks(out: &mut Translation, path: &'static str, source: &Property) {
    match source.value.strip_prefix("file:") {
        Some(file) => out.set("security.oauth.jwks_file", file.strip_prefix("//").unwrap_or(file), source),
        None => out.set(path, &source.value, source),
    }
}

fn audience(out: &mut Translation, path: &'static str, source: &Property) {
    match source.value.contains(',') {
        true => out.refuse_unless(path, source, "names several audiences, and a node takes only one"),
        false => out.set(path, &source.value, source),
    }
}

fn authorizer(out: &mut Translation, path: &'static str, source: &Property) {
    out.is_protected = true;
    if out.rules == Rules::Second && !ACL_AUTHORIZERS.contains(&&*source.value) {
        let why = format!("names a class whose rules are unknown; for ACLs, name {}", ACL_AUTHORIZERS[0]);
        return out.refuse_unless(path, source, &why);
    }
    out.set_with_note(path, "true", source, Some("create the ACLs anew, with `highwater acl`".into()));
}

fn data_dir(out: &mut Translation, path: &'static str, source: &Property) {
    let note = source.items().nth(1).map(|_| "only the first directory is used".into());
    out.set_with_note(path, source.items().next().unwrap_or_default(), source, note);
}

fn cleaner_rate(out: &mut Translation, path: &'static str, source: &Property) {
    match source.value.parse::<f64>() {
        Ok(rate) if rate > 0.0 => {
            let taken = (rate as u64).clamp(MIB, 1024 * GIB);
            let note = (taken != rate as u64).then(|| format!("{taken} is the nearest value that it takes"));
            out.set_with_note(path, &taken.to_string(), source, note);
        }
        _ => out.refuse_value(source, "a number above 0", &source.value),
    }
}

fn connections(out: &mut Translation, path: &'static str, source: &Property) {
    if let Some((count, _)) = number(out, source) {
        let note = Some("the limit is for each shard, and at most 1000000".into());
        out.set_with_note(path, &count.min(1_000_000).to_string(), source, note);
    }
}

/// Takes the key store and the trust store if they are PEM files. Java's own formats are left.
pub(super) fn pem_files(out: &mut Translation) {
    for (store, paths) in [
        ("keystore", &["security.tls.cert_file", "security.tls.key_file"][..]),
        ("truststore", &["security.tls.client_ca_file"]),
    ] {
        let (kind, location) = (format!("ssl.{store}.type"), format!("ssl.{store}.location"));
        let is_pem = out.last(&kind).is_some_and(|it| it.value.eq_ignore_ascii_case("PEM"));
        if is_pem && let Some(source) = out.take(&location) {
            out.take(&kind);
            paths.iter().for_each(|path| out.set(path, &source.value, &source));
        }
    }
}

/// Raises the limits that must exceed the largest batch. Kafka has no such rule, so its settings may break ours.
fn make_room_for_batches(out: &mut Translation) {
    let default = Config::default();
    let given = |path| {
        let key = out.keys.iter().find(|key| key.path == path)?;
        Some((key.value.parse::<u64>().ok()?, key.source.clone()))
    };
    let (batch, request) =
        (given("cluster.topic_defaults.batch_bytes_max"), given("kafka.request_bytes_max"));
    let Some((_, source)) = batch.as_ref().or(request.as_ref()) else { return };
    let largest = batch.as_ref().map_or(default.cluster.topic_defaults.batch_bytes_max, |(bytes, _)| *bytes);
    let needed = (largest + REQUEST_OVERHEAD_BYTES).next_multiple_of(MIB);
    for (path, bytes, needed) in [
        (
            "kafka.request_bytes_max",
            request.as_ref().map_or(default.kafka.request_bytes_max, |it| it.0),
            needed,
        ),
        ("storage.journal_file_bytes", default.storage.journal_file_bytes, needed),
        ("storage.journal_bytes_max", default.storage.journal_bytes_max, needed * JOURNAL_FILES_MIN),
    ] {
        if bytes < needed {
            let note = Some(format!("raised to {needed}, to hold the largest batch"));
            out.set_with_note(path, &needed.to_string(), source, note);
        }
    }
}
