//! Finds the nodes whose files or programs differ from what the cluster uses, and says what to do about each.
//!
//! The status, the page, the metrics and the log all show what [`mismatches`] returns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use highwater_shards::ids::NodeId;
use highwater_shards::sort;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::Config;
use crate::config::declared::{Authority, authority_of, key_of, spelled};
use crate::metadata::declarations::{DURABILITY, Declaration, Disagreement};
use crate::metadata::image::{FeatureLevel, Image};
use crate::metadata::topic_config::broker_name;

/// Maximum number of topics that a sentence names.
const TOPICS_MAX: usize = 3;

/// The kinds are in the order of their urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MismatchKind {
    /// A node leads partitions that it cannot serve.
    LeadsUnserved,
    /// A node holds such partitions, and others lead them.
    HoldsUnserved,
    /// The files differ in a key.
    Differs,
    /// All files have a value that no member has decided on.
    NotAgreed,
    /// Kafka's tools have set another value than the files have.
    Outranked,
    /// Some members cannot take part in an agreement.
    #[serde(other)]
    Undeclared,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mismatch {
    pub kind: MismatchKind,
    /// The configuration key, if it is about one.
    pub key: Option<String>,
    /// The nodes that differ from what is in force.
    pub nodes: Vec<NodeId>,
    pub title: String,
    pub detail: String,
    /// A command that mends it.
    pub command: Option<String>,
}

impl Mismatch {
    pub fn summary(&self) -> String {
        let command = self.command.as_ref().map_or_else(String::new, |command| format!(" Run `{command}`."));
        format!("{}. {}{command}", self.title, self.detail)
    }
}

/// Returns all mismatches, the most urgent first.
pub fn mismatches(image: &Image) -> Vec<Mismatch> {
    let mut all = unserved(image);
    all.extend(image.disagreements().into_iter().filter_map(|found| of_setting(found, image)));
    all.extend(undeclared(image));
    sort::by_key(&mut all, |mismatch| mismatch.kind);
    all
}

/// Logs each mismatch that a change of declarations or defaults brings, and each default that changes, until the node
/// stops.
pub(super) async fn log_changes(
    mut images: watch::Receiver<Arc<Image>>,
    mut ready: watch::Receiver<bool>,
) -> Option<()> {
    // What a node replays at its start is long past.
    ready.wait_for(|is_ready| *is_ready).await.ok()?;
    let (mut old, mut logged) = (Arc::<Image>::default(), Vec::new());
    loop {
        let image = Arc::clone(&images.borrow_and_update());
        if image.declarations != old.declarations || image.cluster_config != old.cluster_config {
            let names = &image.declarations.names() | &old.declarations.names();
            for name in names.into_iter().filter(|name| is_agreed_by_members(name)) {
                if let Some((was, is)) =
                    old.agreed(name).zip(image.agreed(name)).filter(|(was, is)| was != is)
                {
                    let [was, is] = [was, is].map(|value| spelled(name, value));
                    highwater_base::info!(
                        "the nodes agree on `{}`: it changes from {was} to {is}",
                        key_of(name)
                    );
                }
            }
            let all = mismatches(&image);
            // While nodes declare themselves one after the other, some always have not.
            for new in all.iter().filter(|it| it.kind != MismatchKind::Undeclared && !logged.contains(*it)) {
                highwater_base::warn!("{}", new.summary());
            }
            logged = all;
        }
        old = image;
        images.changed().await.ok()?;
    }
}

fn is_agreed_by_members(name: &str) -> bool {
    authority_of(key_of(name)) == Authority::Members
}

/// What one node holds and cannot serve, for one reason.
#[derive(Default)]
struct UnservedReplicas<'a> {
    topics: BTreeSet<&'a str>,
    held: usize,
    led: usize,
}

fn unserved(image: &Image) -> Vec<Mismatch> {
    // The controller is about to raise the feature level, which ends such a difference.
    if image.awaits_unequal_batch_limits() {
        return Vec::new();
    }
    // Nearly all nodes are alike, so each topic is checked against one node of each kind.
    let mut alike: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
    for &node in image.nodes.keys() {
        if let Some(Declaration { bucket, services, compresses, batch_bytes_limit, .. }) =
            image.declarations.of(node)
        {
            alike.entry((bucket, services, compresses, batch_bytes_limit)).or_default().push(node);
        }
    }
    let mut found: BTreeMap<(NodeId, &str), UnservedReplicas<'_>> = BTreeMap::new();
    for topic in image.topics() {
        for nodes in alike.values() {
            let Some(why) = image.why_cannot_serve(nodes[0], topic) else { continue };
            for state in &topic.partitions {
                for &node in state.replicas.iter().filter(|node| nodes.contains(node)) {
                    let replicas = found.entry((node, why)).or_default();
                    replicas.topics.insert(&topic.name);
                    replicas.held += 1;
                    replicas.led += usize::from(state.leader == Some(node));
                }
            }
        }
    }
    let describe = |((node, why), UnservedReplicas { topics, held, led }): (
        (NodeId, &str),
        UnservedReplicas<'_>,
    )| {
        let mut names = Vec::from_iter(topics.iter().copied().take(TOPICS_MAX)).join(", ");
        if topics.len() > TOPICS_MAX {
            names += &format!(" and {} more", topics.len() - TOPICS_MAX);
        }
        let (kind, verb, effect) = match led {
            0 => (MismatchKind::HoldsUnserved, "holds", "It leads them only if no other replica can"),
            _ => (MismatchKind::LeadsUnserved, "leads", "Clients may fail to read or write what it leads"),
        };
        Mismatch {
            kind,
            key: None,
            nodes: vec![node],
            title: format!("Node {node} {verb} partitions that it cannot serve"),
            detail: format!(
                "It {why}, and leads {led} of its {held} replicas of {names}. {effect}. Restart it with the settings and \
                 the program of the other nodes."
            ),
            command: None,
        }
    };
    found.into_iter().map(describe).collect()
}

fn of_setting(found: Disagreement, image: &Image) -> Option<Mismatch> {
    let (name, key) = (found.name.as_str(), key_of(&found.name));
    let (in_force, mut nodes) = (spelled(name, &found.in_force), found.nodes.clone());
    let (kind, title, advice, command) = match authority_of(key) {
        _ if found.is_outranked => {
            // A file that leaves the key out contradicts nobody, unless its `fsync` has no effect.
            let usual = Config::default().declaration();
            nodes.retain(|(_, value)| name == DURABILITY || usual.value(name) != Some(value));
            let advice = format!(
                "The cluster uses {in_force}, which Kafka's tools or an older release have set for all nodes. Put that \
                 into the files, or let the files count again."
            );
            let command = Some(format!(
                "kafka-configs --bootstrap-server {} --broker-defaults --alter --delete-config {}",
                bootstrap(image),
                broker_name(name).unwrap_or(name)
            ));
            (MismatchKind::Outranked, format!("`{key}` in the files has no effect"), advice, command)
        }
        Authority::Members if found.is_unanimous => {
            let advice = match image.nodes.values().find(|node| node.fenced) {
                Some(down) => format!("The cluster still uses {in_force}, because node {} is down.", down.id),
                None => format!(
                    "The cluster still uses {in_force}, because removing a node decides nothing. To keep that, put it \
                     into the files. To change it, restart one node with {in_force} and again with the new value."
                ),
            };
            (MismatchKind::NotAgreed, format!("`{key}` in the files is not in force"), advice, None)
        }
        _ if found.is_unanimous => return None,
        authority => {
            let advice = match authority {
                Authority::Members => {
                    format!("The cluster uses {in_force} until all members run with the same other value.")
                }
                Authority::RunningNodes => format!("The cluster uses {in_force} while running nodes differ."),
                Authority::EachNode => "Each node uses its own value, so give all the same.".into(),
            };
            (MismatchKind::Differs, format!("The nodes differ in `{key}`"), advice, None)
        }
    };
    let nodes = Vec::from_iter(nodes.into_iter().map(|(node, _)| node));
    let detail = format!("{}. {advice}", values_by_node(name, image));
    (!nodes.is_empty()).then(|| Mismatch { kind, key: Some(key.into()), nodes, title, detail, command })
}

/// Says which nodes have which value, the rarest first.
fn values_by_node(name: &str, image: &Image) -> String {
    let mut by_value: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for (node, value) in image.declarations.values(name) {
        by_value.entry(value).or_default().push(node);
    }
    let mut groups = Vec::from_iter(by_value);
    sort::by_key(&mut groups, |(_, nodes)| nodes.len());
    let words =
        |(value, nodes): &(&str, Vec<NodeId>)| format!("{} on {}", spelled(name, value), named(nodes));
    format!("It is {}", Vec::from_iter(groups.iter().map(words)).join(", and "))
}

fn undeclared(image: &Image) -> Option<Mismatch> {
    let is_raised = image.feature_level >= FeatureLevel::DECLARATIONS;
    let silent = image.nodes.values().filter(|node| match is_raised {
        true => image.declarations.of(node.id).is_none(),
        false => node.feature_level < FeatureLevel::DECLARATIONS,
    });
    let nodes = Vec::from_iter(silent.map(|node| node.id));
    let advice = match is_raised {
        true => format!("They wait for {}, which must run or be removed.", named(&nodes)),
        false => format!(
            "Each node uses those in its own file. Upgrade {}, and take `cluster.feature_level_max` out of all files.",
            named(&nodes)
        ),
    };
    (image.nodes.len() > 1 && !nodes.is_empty()).then(|| Mismatch {
        kind: MismatchKind::Undeclared,
        key: None,
        nodes,
        title: "The nodes cannot agree on defaults yet".into(),
        detail: advice,
        command: None,
    })
}

pub fn named(nodes: &[NodeId]) -> String {
    let ids = Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", ");
    format!("node{} {ids}", if nodes.len() == 1 { "" } else { "s" })
}

fn bootstrap(image: &Image) -> String {
    let node = image.nodes.values().min_by_key(|node| node.fenced);
    node.map_or_else(String::new, |node| crate::control::forming::show(&node.client))
}

#[cfg(any(test, feature = "testing"))]
pub mod samples {
    use highwater_shards::ids::{Revision, TopicId};

    use super::*;
    use crate::metadata::command::{Command, CreateTopic, Entry, RegisterNode};
    use crate::metadata::image::Incarnation;

    pub(super) fn apply(image: &mut Image, command: Command) {
        image.apply(Revision(image.revision.0 + 1), &Entry { commands: vec![command] });
    }

    /// Starts a node that has a bucket, unless `change` says otherwise.
    pub(super) fn start(image: &mut Image, id: u32, change: fn(&mut Config)) {
        let (node, incarnation, mut config) = (NodeId(id), Incarnation(image.revision.0), Config::default());
        config.storage.remote.url = Some("s3://records".into());
        change(&mut config);
        let feature_level = FeatureLevel::HIGHEST;
        apply(
            image,
            Command::RegisterNode(RegisterNode { node, incarnation, feature_level, ..Default::default() }),
        );
        let epoch = image.nodes[&node].epoch;
        apply(image, Command::Declare { node, epoch, declaration: config.declaration() });
        apply(image, Command::UnfenceNode { node, epoch });
    }

    pub(super) fn create_tiered(image: &mut Image, replicas: Vec<Vec<NodeId>>) {
        let config = vec![("remote.storage.enable".into(), "true".into())];
        let topic =
            CreateTopic { id: TopicId(99), name: "history".into(), replicas, config, automatic: false };
        apply(image, Command::CreateTopics(vec![topic]));
    }

    /// Adds a node whose file differs, and which cannot serve its replica.
    pub fn add_mismatches(image: &mut Image) {
        [11, 12].into_iter().for_each(|id| start(image, id, |_| {}));
        create_tiered(image, vec![vec![NodeId(12)]]);
        start(image, 12, |config| {
            (config.storage.remote.url, config.kafka.auto_create_topics) = (None, false)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::samples::{apply, create_tiered, start};
    use super::*;
    use crate::metadata::command::{Command, ConfigChange, ConfigOp};

    /// Returns three nodes that are alike, with a tiered topic on the first two.
    fn cluster() -> Image {
        let mut image = Image::default();
        (1..=3).for_each(|id| start(&mut image, id, |_| {}));
        create_tiered(&mut image, vec![vec![NodeId(1)], vec![NodeId(1), NodeId(2)]]);
        assert_eq!((image.topic_count(), mismatches(&image)), (1, Vec::new()));
        image
    }

    fn only(image: &Image, kind: MismatchKind, nodes: &[u32]) -> String {
        let [found] = &mismatches(image)[..] else { panic!("{:?}", mismatches(image)) };
        assert_eq!((found.kind, Vec::from_iter(found.nodes.iter().map(|node| node.0))), (kind, nodes.into()));
        found.summary()
    }

    fn keep_for_ever(config: &mut Config) {
        config.cluster.topic_defaults.retention = None;
    }

    #[test]
    fn a_file_that_differs_is_named_until_all_agree() {
        let mut image = cluster();
        start(&mut image, 2, keep_for_ever);
        assert_eq!(
            only(&image, MismatchKind::Differs, &[2]),
            "The nodes differ in `cluster.topic_defaults.retention_ms`. It is none on node 2, and 604800000 on nodes 1, \
             3. The cluster uses 604800000 until all members run with the same other value."
        );
        [1, 3].into_iter().for_each(|id| start(&mut image, id, keep_for_ever));
        assert_eq!(mismatches(&image), []);
    }

    #[test]
    fn a_value_that_a_removal_leaves_in_all_files_is_named_and_the_advice_puts_it_in_force() {
        let mut image = cluster();
        [1, 2].into_iter().for_each(|id| start(&mut image, id, keep_for_ever));
        let epoch = image.nodes[&NodeId(3)].epoch;
        apply(&mut image, Command::FenceNode { node: NodeId(3), epoch });
        apply(&mut image, Command::RemoveNode { node: NodeId(3), force: false });
        assert!(only(&image, MismatchKind::NotAgreed, &[1, 2]).contains("restart one node with 604800000"));
        start(&mut image, 2, |_| {});
        start(&mut image, 2, keep_for_ever);
        assert_eq!((image.agreed("retention.ms"), mismatches(&image)), (Some("-1"), Vec::new()));
    }

    #[test]
    fn kafkas_tools_contradict_only_the_files_that_have_the_key() {
        let mut image = cluster();
        let set = ConfigChange { key: "max.message.bytes".into(), op: ConfigOp::Set("5000".into()) };
        apply(&mut image, Command::SetClusterConfig(vec![set]));
        assert_eq!(mismatches(&image), []);
        start(&mut image, 3, |config| config.cluster.topic_defaults.batch_bytes_max = 9000);
        assert!(only(&image, MismatchKind::Outranked, &[3]).contains("--delete-config message.max.bytes"));
    }

    #[test]
    fn a_durability_that_is_weaker_than_that_of_all_files_is_named_until_the_advice_is_followed() {
        let mut image = cluster();
        let change = |op| Command::SetClusterConfig(vec![ConfigChange { key: DURABILITY.into(), op }]);
        apply(&mut image, change(ConfigOp::Set("replicated".into())));
        let said = only(&image, MismatchKind::Outranked, &[1, 2, 3]);
        assert!(said.contains("--delete-config highwater.durability"), "{said}");
        apply(&mut image, change(ConfigOp::Delete));
        assert_eq!(mismatches(&image), []);
    }

    #[test]
    fn a_key_that_each_node_applies_itself_is_named_only_while_they_differ() {
        let (mut image, patient) =
            (cluster(), |config: &mut Config| config.cluster.replication.lag_max = Duration::from_secs(20));
        start(&mut image, 3, patient);
        assert!(only(&image, MismatchKind::Differs, &[3]).contains("Each node uses its own"));
        [1, 2].into_iter().for_each(|id| start(&mut image, id, patient));
        assert_eq!(mismatches(&image), []);
    }

    #[test]
    fn a_node_without_the_clusters_bucket_is_named_if_it_holds_a_tiered_topic() {
        let mut image = cluster();
        start(&mut image, 3, |config| config.storage.remote.url = None);
        assert_eq!(mismatches(&image), []);
        start(&mut image, 3, |_| {});
        start(&mut image, 2, |config| config.storage.remote.url = Some("s3://other".into()));
        assert!(only(&image, MismatchKind::HoldsUnserved, &[2]).contains("has another bucket"));
        start(&mut image, 2, |_| {});
        start(&mut image, 1, |config| config.storage.remote.url = None);
        assert!(only(&image, MismatchKind::LeadsUnserved, &[1]).contains("has no bucket"));
    }
}
