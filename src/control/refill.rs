//! Moves replicas off dead nodes that were removed from the Raft group. This module also adds replicas to the internal
//! topics as nodes join.
//!
//! This module runs on the Raft leader's control core and is pure. All decisions derive from the metadata image and the
//! Raft membership, so a new controller continues where the last one stopped.
//!
//! A dead node is removed in three steps:
//!
//! 1. The node leaves the Raft group, but stays in the metadata as a fenced node. Its partitions keep their replication
//!    factor and count as under-replicated.
//! 2. Each replica moves as soon as another node can take it, by the placement rules for new partitions.
//! 3. Once the node has no replicas left, it is deleted from the metadata.
//!
//! Steps 2 and 3 are skipped for a node that is expected to rejoin with a new disk.
//!
//! An internal topic has too few replicas if it was created while the cluster was small. Step 2 adds the missing
//! replicas too, by treating each as a replica on a removed node.

use std::collections::BTreeSet;
use std::sync::Arc;

use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};

use super::limits::ENTRY_PARTITIONS_MAX;
use super::plan::PlacementInput;
use highwater_metadata::command::{Command, NewReplicas, ReassignTopic};
use highwater_metadata::image::{DiskId, Image, NodeInfo, PartitionState, Topic};
use highwater_metadata::placement::{Placed, Placement};
use highwater_metadata::queues::is_ledger;
use highwater_metadata::slots::{REPLICAS, is_internal};

/// Placeholder node ids for a partition's missing replicas.
const PLACEHOLDER_NODES: [NodeId; REPLICAS] = [NodeId(u32::MAX), NodeId(u32::MAX - 1), NodeId(u32::MAX - 2)];

/// The controller's progress in reassigning the replicas of removed nodes.
#[derive(Debug, Default)]
pub struct ReplicaRefill {
    /// Nodes that are still registered in the metadata but are no longer Raft members.
    gone: Vec<NodeId>,
    /// The nodes that were eligible for new replicas when [`Self::update_nodes`] last ran.
    eligible_nodes: Vec<NodeId>,
    /// The next topic to check for replicas to reassign; `None` once all topics have been checked.
    next: Option<TopicId>,
}

impl ReplicaRefill {
    /// Updates which nodes were removed from the cluster and which can take their replicas. Any change restarts the
    /// scan for replicas to reassign.
    ///
    /// `members` lists the current Raft members.
    pub fn update_nodes(&mut self, members: impl Iterator<Item = NodeId>, image: &Image) {
        let members: BTreeSet<NodeId> = members.collect();
        let nodes = || image.nodes.values();
        let returns = |info: &&Arc<NodeInfo>| info.disk == DiskId::ANY;
        let gone = nodes().filter(|info| info.fenced && !members.contains(&info.id) && !returns(info));
        let mut gone: Vec<NodeId> = gone.map(|info| info.id).collect();
        let eligible_nodes: Vec<NodeId> =
            nodes().filter(|info| info.takes_replicas()).map(|info| info.id).collect();
        let wanted = REPLICAS.min(eligible_nodes.len());
        if image.internal_topics().any(|t| t.partitions.iter().any(|s| s.replicas.len() < wanted)) {
            gone.extend(PLACEHOLDER_NODES);
        }
        if gone.is_empty() {
            return self.stop();
        }
        if (&gone, &eligible_nodes) != (&self.gone, &self.eligible_nodes) {
            (self.gone, self.eligible_nodes) = (gone, eligible_nodes);
            self.restart();
        }
    }

    /// Schedules another pass over all partitions, if there are removed nodes to move replicas from.
    pub fn restart(&mut self) {
        self.next = (!self.gone.is_empty()).then(TopicId::default);
    }

    pub fn stop(&mut self) {
        *self = Self::default();
    }

    pub fn is_due(&self, image: &Image) -> bool {
        self.next.is_some() || self.empty_removed_node(image).is_some()
    }

    /// Returns a removed node that no longer holds any replicas.
    fn empty_removed_node(&self, image: &Image) -> Option<NodeId> {
        let holds = |node: &NodeId| image.loads().any(|(holder, _)| holder == *node);
        self.gone.iter().copied().find(|node| image.nodes.contains_key(node) && !holds(node))
    }

    /// Returns the next metadata command for replacing removed nodes, or `None` if this call finds none. The command
    /// does one of two things:
    ///
    /// - It reassigns replicas to other nodes. The size of this command is at most `bytes_max` bytes.
    /// - It deletes a removed node from the metadata, once the node has no replicas left.
    ///
    /// Call this method again while [`Self::is_due`] is true.
    pub fn next(&mut self, image: &Image, placement: &Placement, bytes_max: usize) -> Option<Command> {
        if let Some(node) = self.empty_removed_node(image) {
            return Some(Command::RemoveNode { node, force: false });
        }
        let first = self.next.take()?;
        let placement_input = PlacementInput::new(image);
        let (mut topics, mut bytes, mut count) = (Vec::new(), 8, 0);
        for topic in image.topics_from(first) {
            for new in self.of_topic(topic, image, &placement_input, placement) {
                let new = ReassignTopic { topic: topic.id, partitions: vec![new] };
                if count >= ENTRY_PARTITIONS_MAX || bytes + new.weight() > bytes_max {
                    // Partitions that were reassigned are skipped, so a
                    // topic that is begun again continues where it stopped.
                    self.next = Some(topic.id);
                    return (!topics.is_empty()).then_some(Command::Reassign(topics));
                }
                (bytes, count) = (bytes + new.weight(), count + 1);
                topics.push(new);
            }
        }
        (!topics.is_empty()).then_some(Command::Reassign(topics))
    }

    fn of_topic(
        &self,
        topic: &Topic,
        image: &Image,
        placement_input: &PlacementInput,
        placement: &Placement,
    ) -> Vec<NewReplicas> {
        let wanted = if is_internal(&topic.name) && !is_ledger(&topic.name) {
            REPLICAS.min(self.eligible_nodes.len())
        } else {
            0
        };
        let staying = |state: &PartitionState| -> Vec<NodeId> {
            let stays = |node: &NodeId| !state.removing.contains(node);
            let mut staying: Vec<NodeId> = state.replicas.iter().copied().filter(stays).collect();
            staying.extend(PLACEHOLDER_NODES.into_iter().take(wanted.saturating_sub(staying.len())));
            staying
        };
        if !topic.partitions.iter().any(|state| staying(state).iter().any(|node| self.gone.contains(node))) {
            return Vec::new();
        }
        let indexes = || (0..).map(PartitionIndex);
        let placed: Vec<Placed> = indexes()
            .zip(&topic.partitions)
            .map(|(index, state)| (topic.partition_id(index), staying(state)).into())
            .collect();
        // Without a node that could take the replicas, they all stay.
        let refilled = image
            .agreed_placement(*placement)
            .refill(&placement_input.able_nodes(topic, image), &placement_input.load, &placed, &self.gone)
            .unwrap_or_default();
        let has_new =
            |before: &Placed, after: &[NodeId]| after.iter().any(|id| !before.replicas.contains(id));
        let all = indexes().zip(placed.iter().zip(refilled));
        all.filter(|(_, (before, after))| has_new(before, after))
            .map(|(index, (_, mut after))| {
                after.retain(|node| !PLACEHOLDER_NODES.contains(node));
                NewReplicas { index, replicas: Some(after) }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_metadata::image::FeatureLevel;
    use highwater_metadata::slots::OFFSETS_TOPIC;

    fn ids(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    /// Returns metadata in which three nodes hold a replica of each partition. Node 3 is fenced.
    fn image() -> Image {
        let mut image = Image::default();
        for id in ids(&[1, 2, 3]) {
            let info = NodeInfo { id, fenced: id == NodeId(3), disk: DiskId(7), ..NodeInfo::default() };
            image.nodes.insert(id, Arc::new(info));
        }
        let state = |n: u32| PartitionState {
            leader: Some(NodeId(1)),
            replicas: ids(&[1 + n % 3, 1 + (n + 1) % 3, 1 + (n + 2) % 3]),
            isr: ids(&[1, 2]),
            ..PartitionState::default()
        };
        for id in 1..=40 {
            let partitions = (0..u32::try_from(id).unwrap() % 9).map(state).collect();
            let name = format!("t{id}").into();
            image.put_topic(Topic { id: TopicId(id), name, partitions, config: Arc::default() });
        }
        image
    }

    fn all(image: &Image) -> impl Iterator<Item = &PartitionState> {
        image.topics().flat_map(|topic| &topic.partitions)
    }

    #[test]
    fn replicas_of_a_removed_node_wait_for_another_one_and_the_node_leaves_when_it_has_none() {
        let (mut image, placement) = (image(), Placement::default());
        let mut refill = ReplicaRefill::default();
        refill.update_nodes(ids(&[1, 2, 3]).into_iter(), &image);
        assert!(!refill.is_due(&image), "it is only fenced");
        refill.update_nodes(ids(&[1, 2]).into_iter(), &image);
        assert!(refill.is_due(&image));
        assert_eq!(refill.next(&image, &placement, 500), None, "nobody could take them");
        assert!(!refill.is_due(&image) && all(&image).all(|state| state.replicas.len() == 3));
        let new = NodeInfo { id: NodeId(4), ..NodeInfo::default() };
        image.nodes.insert(NodeId(4), Arc::new(new));
        refill.update_nodes(ids(&[1, 2, 4]).into_iter(), &image);
        let mut commands = 0;
        while refill.is_due(&image) {
            let Some(command) = refill.next(&image, &placement, 500) else { continue };
            assert!(command.weight() <= 500, "{}", command.weight());
            image.try_out(&command);
            commands += 1;
        }
        assert!(commands > 3, "{commands}");
        for state in all(&image) {
            assert_eq!((&state.adding, &state.removing), (&ids(&[4]), &ids(&[3])), "{state:?}");
            assert_eq!(state.replicas.len(), 4, "until the new one has caught up");
        }
        // The new replicas have caught up.
        let states: Vec<_> = image.topics().map(|topic| (topic.id, topic.partitions.clone())).collect();
        for (topic, partitions) in states {
            let settled = partitions.into_iter().map(|state| PartitionState {
                replicas: state.replicas.into_iter().filter(|node| *node != NodeId(3)).collect(),
                adding: Vec::new(),
                removing: Vec::new(),
                ..state
            });
            image.put_partitions(topic, settled.enumerate().collect());
        }
        refill.update_nodes(ids(&[1, 2, 4]).into_iter(), &image);
        assert!(refill.is_due(&image));
        let command = refill.next(&image, &placement, 500);
        assert_eq!(command, Some(Command::RemoveNode { node: NodeId(3), force: false }));
        image.try_out(&command.unwrap());
        refill.update_nodes(ids(&[1, 2, 4]).into_iter(), &image);
        assert!(!refill.is_due(&image) && all(&image).all(|state| state.replicas.len() == 3));
    }

    #[test]
    fn committed_offsets_get_more_replicas_as_nodes_join() {
        let (mut image, placement) = (Image::default(), Placement::default());
        image.feature_level = FeatureLevel::GROUPS;
        let mut refill = ReplicaRefill::default();
        let state =
            PartitionState { leader: Some(NodeId(1)), replicas: ids(&[1]), ..PartitionState::default() };
        for (id, name) in [(1, OFFSETS_TOPIC), (2, "of a client")] {
            let partitions = std::iter::repeat_n(state.clone(), 6).collect();
            image.put_topic(Topic { id: TopicId(id), name: name.into(), partitions, config: Arc::default() });
        }
        for (nodes, replicas) in [(1, 1), (2, 2), (4, 3)] {
            for id in ids(&[1, 2, 3, 4]).into_iter().take(nodes) {
                image.nodes.insert(id, Arc::new(NodeInfo { id, ..NodeInfo::default() }));
            }
            refill.update_nodes(image.nodes.keys().copied().collect::<Vec<_>>().into_iter(), &image);
            assert_eq!(refill.is_due(&image), replicas > 1);
            while refill.is_due(&image) {
                let Some(command) = refill.next(&image, &placement, 500) else { continue };
                image.try_out(&command);
            }
            let counts = |topic: u128| -> Vec<usize> {
                let topic = image.topic_by_id(TopicId(topic)).unwrap();
                topic.partitions.iter().map(|state| state.replicas.len()).collect()
            };
            assert_eq!((counts(1), counts(2)), (vec![replicas; 6], vec![1; 6]), "{nodes} nodes");
        }
    }
}
