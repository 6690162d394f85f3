//! What an operator of the simulated cluster does: creates the topics, moves replicas and elects leaders.

use highwater::metadata::command::{
    Command, ConfigChange, ConfigOp, CreateTopic, ElectLeaders, ElectionKind, Entry, NewReplicas,
    ReassignTopic, SetTopicConfig,
};
use highwater::metadata::image::{FeatureLevel, Image};
use highwater::metadata::slots::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use highwater_shards::ids::{NodeId, PartitionId, TopicId};
use highwater_shards::mail::Durability;

use super::plot::INHERITING;
use super::{ControlPlanes, SimClusterEvent};
use crate::cluster::node_id;
use crate::cluster::plane::ClusterCx;
use crate::cluster::users::word;

const COMMIT: &str = "highwater.commit";

pub fn set(key: &str, value: &str) -> ConfigChange {
    ConfigChange { key: key.to_owned(), op: ConfigOp::Set(value.to_owned()) }
}

fn has_declared(node: NodeId, image: &Image) -> bool {
    image.declarations.of(node).is_some()
}

impl ControlPlanes {
    /// Creates the topics, once all nodes are registered.
    pub(super) fn on_create(&mut self, cx: &mut ClusterCx<'_>) {
        let users = cx.config.users.as_ref();
        let founders = cx.config.balancing.as_ref().map_or(cx.config.nodes, |run| run.founders);
        let founders = users.map_or(founders, |users| users.early);
        let nodes: Vec<NodeId> = (0..founders).map(node_id).collect();
        let image = self.oracle.newest();
        let is_ready =
            |node: &NodeId| image.is_active(*node) && (users.is_none() || has_declared(*node, image));
        if !nodes.iter().all(is_ready) {
            cx.later.push((cx.now + self.patience, SimClusterEvent::Create));
            return;
        }
        let has_offsets = cx.config.groups || cx.config.transactions;
        if cx.config.quorum {
            let by_quorum = Command::SetClusterConfig(vec![set(COMMIT, "quorum")]);
            self.append(
                Entry { commands: vec![Command::SetFeatureLevel(FeatureLevel::QUORUM), by_quorum] },
                None,
                cx,
            );
        } else if has_offsets && users.is_none() {
            let level = if cx.config.groups { FeatureLevel::GROUPS } else { FeatureLevel::TRANSACTIONS };
            let commands = vec![Command::SetFeatureLevel(level)];
            self.append(Entry { commands }, None, cx);
        }
        // The other seeds stand for a cluster that can still be downgraded.
        if cx.config.has_apps()
            || cx.config.space.is_some()
            || (cx.config.triggers() && cx.rng.chance(850) && cx.config.outdated.is_none())
        {
            self.append(Entry { commands: vec![Command::SetFeatureLevel(FeatureLevel::HIGHEST)] }, None, cx);
        }
        // In a users' cluster, the product makes the internal topics.
        let left_out = if users.is_some() && cx.config.transactions { 2 } else { 0 };
        for at in (1..).take(cx.config.topics.len() - left_out) {
            let name = match cx.config.topics.len() as u128 - at {
                0 if has_offsets => OFFSETS_TOPIC.to_owned(),
                0 if cx.config.space.is_some() => "__internal".to_owned(),
                1 if cx.config.transactions => TRANSACTIONS_TOPIC.to_owned(),
                _ => format!("t{at}"),
            };
            self.create_topic(TopicId(at), name, &nodes, cx);
        }
        if cx.config.transactions && users.is_none() {
            self.transactions.begin(cx);
        }
        if let Some(apps) = &self.apps {
            apps.begin();
        }
    }

    /// Creates a topic with the settings that the run's configuration has for its id.
    pub(super) fn create_topic(
        &mut self,
        id: TopicId,
        name: String,
        nodes: &[NodeId],
        cx: &mut ClusterCx<'_>,
    ) {
        let made =
            *cx.config.topic(PartitionId { topic: id, ..PartitionId::default() }).expect("it is the run's");
        self.topic_last = id;
        let replicas = (0..made.partitions).map(|_| {
            let first = cx.rng.index(nodes.len());
            (0..made.replicas).map(|n| nodes[(first + n) % nodes.len()]).collect()
        });
        let mut config = vec![
            ("min.insync.replicas".to_owned(), made.isr_min.to_string()),
            ("max.message.bytes".to_owned(), cx.config.batch_bytes_max.to_string()),
        ];
        if cx.config.users.is_none() || id != INHERITING {
            config.push(("highwater.durability".to_owned(), word(made.durability).to_owned()));
        }
        let topic = CreateTopic { id, name, replicas: replicas.collect(), config, automatic: false };
        let entry = Entry { commands: vec![Command::CreateTopics(vec![topic])] };
        self.append(entry, None, cx);
    }

    /// Does what an operator might do to a random partition: moves
    /// its replicas, cancels such a move, or elects another leader.
    pub(super) fn operate(&mut self, cx: &mut ClusterCx<'_>) {
        let mut places = self.committed_assignments.iter();
        if places.len() == 0 {
            return;
        }
        let (&id, now) =
            places.nth(cx.rng.index(self.committed_assignments.len())).expect("within the length");
        let may_shrink = now.config.durability == Durability::Fsync
            && cx.config.damage.is_none()
            && cx.config.topic(id).is_some();
        let target = match cx.rng.below(10) {
            0..4 => {
                // Without fsync, or on a bad disk, a topic with fewer replicas than
                // its minimum ISR would promise less than it was created for.
                let same = now.replicas.len();
                let most = cx.config.nodes.min(3).max(cx.config.topic(id).map_or(0, |topic| topic.replicas));
                let count = if may_shrink { 1 + cx.rng.index(most) } else { same.min(most) };
                let mut nodes: Vec<NodeId> = (0..cx.config.nodes).map(node_id).collect();
                let chosen = (0..count).map(|_| nodes.swap_remove(cx.rng.index(nodes.len())));
                Some(Vec::from_iter(chosen))
            }
            4 => None,
            _ => {
                let by = cx.rng.index(now.replicas.len());
                let commands = prefer_another(id, &now.replicas, by);
                return self.append(Entry { commands }, None, cx);
            }
        };
        // A request that the planner would refuse stands for one that an older or lagging node has let through. Below the
        // level of successions that can leave one copy, which must then not be damaged (see the known gaps of elections).
        let image = self.oracle.newest();
        let needs_planner = cx.config.damage.is_some() && !image.has_successions();
        if !needs_planner || image.check_copies_stay(id, target.as_deref()).is_ok() {
            cx.judge.tell(|| format!("an operator moves {id} to {target:?}"));
            self.append(Entry { commands: vec![reassign(id, target)] }, None, cx);
        }
    }

    /// Changes the rule of commit of the cluster or of a topic, or the minimum ISR size of a topic.
    pub(super) fn change_commit(&mut self, cx: &mut ClusterCx<'_>) {
        if self.committed_assignments.is_empty() {
            return;
        }
        let at = cx.rng.index(cx.config.topics.len());
        let rule = set(COMMIT, cx.rng.pick::<&str>(&["isr", "quorum", "quorum"]));
        // Other runs rely on the minimum that their topics were created with.
        let may_resize = cx.config.topics[at].durability == Durability::Fsync && !cx.config.repairs();
        let of_topic = |change| {
            Command::SetTopicConfig(vec![SetTopicConfig {
                topic: TopicId(at as u128 + 1),
                changes: vec![change],
            }])
        };
        let command = match cx.rng.below(4) {
            0 => Command::SetClusterConfig(vec![rule]),
            1 | 2 if may_resize => of_topic(set("min.insync.replicas", &cx.rng.range(1..4).to_string())),
            _ => of_topic(rule),
        };
        cx.judge.tell(|| format!("an operator commits {command:?}"));
        self.append(Entry { commands: vec![command] }, None, cx);
    }

    /// Elects the leader that `next` names for each partition. A node becomes leader only if it is in sync.
    pub(super) fn elect_leaders(&mut self, next: &[(PartitionId, NodeId)], cx: &mut ClusterCx<'_>) {
        let commands = next.iter().flat_map(|&(id, node)| {
            let now = &self.committed_assignments[&id];
            let at = now.replicas.iter().position(|&n| n == node).unwrap_or_default();
            prefer_another(id, &now.replicas, at)
        });
        let commands: Vec<_> = commands.collect();
        if !commands.is_empty() {
            self.append(Entry { commands }, None, cx);
        }
    }
}

/// Returns the command that moves a partition, or with `None` cancels its move.
pub fn reassign(id: PartitionId, replicas: Option<Vec<NodeId>>) -> Command {
    let partitions = vec![NewReplicas { index: id.index, replicas }];
    Command::Reassign(vec![ReassignTopic { topic: id.topic, partitions }])
}

/// Returns the commands that make `replicas[at]` the partition's leader.
pub fn prefer_another(id: PartitionId, replicas: &[NodeId], at: usize) -> Vec<Command> {
    let mut order = replicas.to_vec();
    order.rotate_left(at);
    let (kind, topics) = (ElectionKind::Preferred, vec![(id.topic, vec![id.index])]);
    vec![reassign(id, Some(order)), Command::ElectLeaders(ElectLeaders { kind, topics })]
}
