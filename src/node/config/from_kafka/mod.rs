//! Translates the settings of a Kafka broker into our keys, for the image and for `highwater config from-kafka`.
//!
//! This code is pure. A setting takes effect, or is listed as ignored, or is refused: none is dropped in silence, and
//! no listener gets less protection than it has in Kafka.

mod network;
mod properties;
mod render;
#[cfg(test)]
mod tests;
mod translation;
mod values;

pub use properties::{Property, add_default_listener, read_properties, read_variables};
pub use render::render;
pub use translation::{TranslatedKey, Translation};

use super::layers::Problems;
use highwater_shards::sort;

/// What is known of the node besides Kafka's settings.
#[derive(Clone, Copy, Default)]
pub struct NodeHints<'a> {
    /// Advertised by a listener that names no host. Without it, the node advertises its host name.
    pub own_host: Option<&'a str>,
    /// Whether the node belongs to a cluster even if it is its own only controller.
    pub is_member: bool,
}

/// Translates `properties`, of which later ones win.
///
/// # Errors
/// Fails for values that Kafka would refuse too, or that our keys do not take.
pub fn translate(properties: Vec<Property>, hints: NodeHints<'_>) -> Result<Translation, Problems> {
    let mut out = Translation { rest: properties, ..Translation::default() };
    values::translate(&mut out);
    network::translate(&mut out, hints);
    if !out.problems.is_empty() {
        return Err(Problems(out.problems));
    }
    for property in std::mem::take(&mut out.rest) {
        let why = why_ignored(&property.name);
        out.ignored.push((property, why.into()));
    }
    sort::by(&mut out.ignored, |(a, _), (b, _)| a.origin.cmp(&b.origin));
    Ok(out)
}

/// Says what takes the place of a setting that has no key here.
fn why_ignored(name: &str) -> &'static str {
    let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
    if name == "zookeeper.connect" {
        "there is no ZooKeeper, and a node runs alone unless it has `cluster.mode: cluster` and `cluster.seeds`"
    } else if has(&["zookeeper", "inter.broker", "controller."]) {
        "nodes reach each other at `cluster.cluster_addr`, with the cluster's secret"
    } else if has(&["ssl.", "tls.", "certificate"]) {
        "TLS takes PEM files with a key that is not encrypted, under `security.tls`"
    } else if has(&["oauthbearer"]) {
        "the keys for tokens are under `security.oauth`"
    } else if has(&["sasl.", "client.users", "client.passwords"]) {
        "users come from `security.first_user_file` and `highwater user create`"
    } else if name.starts_with("log.flush.") {
        "`cluster.topic_defaults.durability` decides when records are flushed"
    } else if has(&["offsets.topic.", "transaction.state.log.", "share.coordinator.state.topic."]) {
        "the cluster sizes and replicates its internal topics by itself"
    } else if crate::metadata::node_config::is_topic_default(name) {
        "set it in the running cluster (kafka-configs --broker-defaults), or for each topic"
    } else {
        "there is no such setting here"
    }
}
