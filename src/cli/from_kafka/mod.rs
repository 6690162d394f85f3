//! Translates the settings of a Kafka broker into our keys, for the image and for `highwater config from-kafka`.
//!
//! This code is pure. A setting means what it means in Kafka, or is refused. Only one that has no bearing on what is
//! kept, who gets in or who forms a cluster may be listed as ignored.

mod classes;
mod logins;
mod network;
mod older;
mod properties;
mod render;
mod spelling;
#[cfg(test)]
mod tests;
mod translation;
mod values;

pub use properties::{
    Property, add_default_listener, read_debezium_variables, read_properties, read_variables,
};
pub use render::render;
pub use translation::Translation;

use highwater_config::Problems;
use highwater_shards::sort;

/// The version of the translation. A data directory keeps the one with which it was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rules {
    /// Ignores whatever has no key, and reads some values otherwise than Kafka does. A change must not give such a
    /// node other addresses, more deletion or more access, nor keep it from starting.
    First,
    /// Translates as Kafka reads, or refuses.
    #[default]
    Second,
}

/// What is known of the node besides Kafka's settings.
#[derive(Clone, Copy, Default)]
pub struct NodeHints<'a> {
    /// Advertised by a listener that names no host. Without it, the node advertises its host name.
    pub own_host: Option<&'a str>,
    /// Whether the node belongs to a cluster even if it is its own only controller.
    pub is_member: bool,
    /// The rules of the node's data directory.
    pub rules: Rules,
    /// Whether the node has run before. If it ran alone, it goes on so.
    pub has_data: bool,
    /// Whether a socket for every IPv6 address takes IPv4 too.
    pub has_dual_stack: bool,
    /// The keys that the user has set. They take the place of settings that would be refused.
    pub own_keys: &'a [&'static str],
    /// The node's variables, for references to a config provider.
    pub env: &'a [(String, String)],
}

/// Translates `properties`, of which later ones win.
///
/// # Errors
/// Fails for values that Kafka would refuse too or that our keys do not take, and for settings that must not be dropped.
pub fn translate(properties: Vec<Property>, hints: NodeHints<'_>) -> Result<Translation, Problems> {
    let own_keys = hints.own_keys.to_vec();
    let mut out = Translation { rest: properties, rules: hints.rules, own_keys, ..Translation::default() };
    match hints.rules {
        Rules::First => by_first_rules(&mut out, hints),
        Rules::Second => by_second_rules(&mut out, hints),
    }
    if !out.problems.is_empty() {
        return Err(Problems(out.problems));
    }
    sort::by(&mut out.ignored, |(a, _), (b, _)| a.origin.cmp(&b.origin));
    Ok(out)
}

fn by_second_rules(out: &mut Translation, hints: NodeHints<'_>) {
    spelling::read_as_kafka(out, hints.env);
    older::addresses(out);
    let sign = older::sign_of_several(out).filter(|_| !hints.has_data);
    values::translate(out);
    let listeners = network::translate(out, hints, sign.as_deref());
    older::zookeeper(out, sign.as_deref());
    logins::translate(out, &listeners);
    values::pem_files(out);
    classes::settle(out, &listeners);
}

fn by_first_rules(out: &mut Translation, hints: NodeHints<'_>) {
    let unread =
        Vec::from_iter(out.rest.extract_if(.., |it| it.is_debeziums() || it.name == "metadata.log.dir"));
    let empty_policy = out.last("log.cleanup.policy").filter(|it| it.value.is_empty()).cloned();
    values::translate(out);
    if let Some(source) = empty_policy {
        out.ignored.retain(|(it, _)| it.origin != source.origin);
        let paths = ["cluster.topic_defaults.retention_ms", "cluster.topic_defaults.retention_bytes"];
        out.withdraw(&paths, "`log.cleanup.policy` is empty");
        let note = "Kafka keeps all records; here, a topic with a retention of its own still deletes them";
        paths.into_iter().for_each(|path| out.set_with_note(path, "none", &source, Some(note.into())));
    }
    network::translate(out, hints, None);
    values::convert(out, values::LOGIN_KEYS);
    values::pem_files(out);
    for property in std::mem::take(&mut out.rest).into_iter().chain(unread) {
        let why = classes::why_ignored_at_first(&property);
        out.ignored.push((property, why.into()));
    }
}
