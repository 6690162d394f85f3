//! This module moves leadership back to preferred replicas that are in sync and able to lead (rule R29 in
//! `shards/README.md`). It also cancels a reassignment if all of its target nodes have left the cluster, because such a
//! reassignment can never complete.
//!
//! The module is pure, and runs on the control core of the controller (the Raft leader). It scans all partitions for
//! changes that are not urgent. Urgent leader elections happen elsewhere, when metadata log entries are applied. The
//! scan may be interrupted at any time: its decisions depend only on the metadata, so a new controller reaches the same
//! result.

use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};

use highwater_metadata::command::{Command, ElectLeaders, ElectionKind, NewReplicas, ReassignTopic};
use highwater_metadata::image::{Image, PartitionState, Topic};
use highwater_metadata::queues::is_ledger;

/// The controller's progress in scanning all topics for partitions that are not led by their preferred replica.
#[derive(Debug, Default)]
pub struct PreferredLeaderScan {
    /// The topic at which the scan resumes; `None` once all topics have been checked.
    next: Option<TopicId>,
}

impl PreferredLeaderScan {
    /// Starts a new scan of all topics for partitions that are not led by their preferred replica.
    pub fn restart(&mut self) {
        self.next = Some(TopicId::default());
    }

    pub fn stop(&mut self) {
        self.next = None;
    }

    pub fn is_due(&self) -> bool {
        self.next.is_some()
    }

    /// Continues the controller's scan of all partitions, and returns the next metadata command. The command either
    /// elects preferred leaders or cancels a reassignment that can never complete.
    ///
    /// The command takes at most `bytes_max` bytes. Returns `None` if no change is needed, or if not even one change
    /// fits. Call this method again while [`Self::is_due`] is true.
    pub fn next(&mut self, image: &Image, bytes_max: usize) -> Option<Command> {
        const TOPIC_BYTES: usize = 22;
        const INDEX_BYTES: usize = 5;
        let first = self.next.take()?;
        let (mut topics, mut bytes) = (Vec::new(), 8);
        for topic in image.topics_from(first) {
            let states = || (0..).map(PartitionIndex).zip(&topic.partitions);
            if let Some((index, _)) = states().find(|(_, state)| state.removing.len() == state.replicas.len())
            {
                self.next = Some(first);
                let partitions = vec![NewReplicas { index, replicas: None }];
                let cancel = Command::Reassign(vec![ReassignTopic { topic: topic.id, partitions }]);
                return (cancel.weight() <= bytes_max).then_some(cancel);
            }
            let is_open = |(index, state): &(PartitionIndex, &PartitionState)| {
                let id = topic.partition_id(*index);
                let preferred = if is_ledger(&topic.name) {
                    image.preferred_leader(id)
                } else {
                    state.replicas.first().copied()
                };
                is_wanted(state, preferred, topic, image) && !image.awaits_preferred_leader(id)
            };
            let wanted = states().filter(is_open).map(|(index, _)| index);
            let room = bytes_max.saturating_sub(bytes + TOPIC_BYTES) / INDEX_BYTES;
            // Partitions with a new leader are skipped, so a topic that is begun again continues where it stopped.
            let mut indexes: Vec<PartitionIndex> = wanted.take(room + 1).collect();
            let is_full = indexes.len() > room;
            indexes.truncate(room);
            if !indexes.is_empty() {
                bytes += TOPIC_BYTES + INDEX_BYTES * indexes.len();
                topics.push((topic.id, indexes));
            }
            if is_full {
                self.next = Some(topic.id);
                break;
            }
        }
        (!topics.is_empty())
            .then_some(Command::ElectLeaders(ElectLeaders { kind: ElectionKind::Preferred, topics }))
    }
}

/// Whether leadership should move back to the preferred replica: it is eligible, but another replica leads.
fn is_wanted(state: &PartitionState, preferred: Option<NodeId>, topic: &Topic, image: &Image) -> bool {
    preferred.is_some_and(|node| {
        state.leader.is_some()
            && state.leader != preferred
            && state.isr.contains(&node)
            && image.can_lead(node)
            && !image.is_drained(node)
            && image.can_serve(node, topic)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use highwater_metadata::image::NodeInfo;

    #[test]
    fn a_reassignment_whose_only_target_was_removed_by_force_is_cancelled() {
        let (mut image, [old, new]) = (Image::default(), [1, 2].map(NodeId));
        for id in [old, new] {
            image.nodes.insert(id, Arc::new(NodeInfo { id, ..NodeInfo::default() }));
        }
        let state = PartitionState {
            leader: Some(old),
            replicas: vec![new, old],
            isr: vec![old],
            adding: vec![new],
            removing: vec![old],
            ..PartitionState::default()
        };
        let partitions = std::iter::once(state).collect();
        image.put_topic(Topic { id: TopicId(1), name: "t".into(), partitions, config: Arc::default() });
        image.try_out(&Command::RemoveNode { node: new, force: true });
        let mut review = PreferredLeaderScan::default();
        review.restart();
        image.try_out(&review.next(&image, 100).unwrap());
        let state = &image.topic("t").unwrap().partitions[0];
        assert!(state.replicas == [old] && !state.is_reassigned(), "{state:?}");
        assert_eq!(review.next(&image, 100), None);
    }

    #[test]
    fn preferred_leaders_are_elected_where_they_are_in_sync_and_can_lead_in_entries_of_a_bounded_size() {
        let mut image = Image::default();
        for id in [1, 2, 3].map(NodeId) {
            let info = NodeInfo { id, fenced: id == NodeId(3), ..NodeInfo::default() };
            image.nodes.insert(id, Arc::new(info));
        }
        let led_by_2 = |replicas: &[u32], isr: &[u32]| PartitionState {
            leader: Some(NodeId(2)),
            replicas: replicas.iter().map(|&id| NodeId(id)).collect(),
            isr: isr.iter().map(|&id| NodeId(id)).collect(),
            ..PartitionState::default()
        };
        for id in 1..=50 {
            let partitions = [
                led_by_2(&[1, 2], &[1, 2]),
                led_by_2(&[1, 2], &[2]),
                led_by_2(&[2, 1], &[1, 2]),
                led_by_2(&[3, 2], &[3, 2]),
            ];
            let partitions = partitions.into_iter().cycle().take(id % 9).collect();
            let name = format!("t{id}").into();
            image.put_topic(Topic { id: TopicId(id as u128), name, partitions, config: Arc::default() });
        }
        let mut review = PreferredLeaderScan::default();
        assert_eq!(review.next(&image, 1000), None, "nothing is due");
        review.restart();
        let mut commands = 0;
        while review.is_due() {
            let Some(command) = review.next(&image, 100) else { continue };
            assert!(command.weight() <= 100, "{}", command.weight());
            image.try_out(&command);
            commands += 1;
        }
        assert!(commands > 10, "{commands}");
        for (at, state) in image.topics().flat_map(|t| t.partitions.iter().enumerate()) {
            assert_eq!(state.leader, Some(NodeId(if at % 4 == 0 { 1 } else { 2 })));
            assert_eq!(state.leader_epoch.0, u32::from(at % 4 == 0));
        }
    }
}
