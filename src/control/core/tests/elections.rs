//! Tests of how long an elected replica waits for the others, and of the feature level from which any majority elects.

use super::fencing::OTHER;
use super::*;

const SHORT: Option<Duration> = Some(Duration::from_secs(3));
const LONG: Option<Duration> = Some(Duration::from_secs(30));

fn topic(replicas: Vec<NodeId>, config: &[(&str, &str)]) -> Command {
    let config = config.iter().map(|&(key, value)| (key.into(), value.into())).collect();
    let topic =
        CreateTopic { id: TopicId(7), name: "t".into(), replicas: vec![replicas], config, automatic: false };
    Command::CreateTopics(vec![topic])
}

impl World {
    /// Starts two nodes that hold one partition. The node under test leads it.
    fn of_a_pair() -> Self {
        let mut world = Self::of_two();
        world.commit_elsewhere(vec![topic(vec![ME, OTHER], &[("min.insync.replicas", "2")])]);
        world
    }

    fn fence_elsewhere(&mut self, node: NodeId) {
        let epoch = self.control.image().nodes[&node].epoch;
        self.commit_elsewhere(vec![Command::FenceNode { node, epoch }]);
    }

    fn mark_clean_stop(&mut self) {
        self.disk.clean_stop = Some(self.control.image().nodes[&ME].epoch);
    }

    fn restarted(self) -> Self {
        let mut world = Self::start(1, self.disk);
        world.recover_empty();
        world.run();
        assert!(world.ready);
        world
    }

    fn election_wait(&self) -> Option<Duration> {
        self.shards[0].election_wait
    }
}

#[test]
fn the_last_replica_in_sync_waits_briefly_after_its_clean_stop_and_not_after_a_later_crash() {
    let mut world = World::of_a_pair();
    world.fence_elsewhere(OTHER);
    world.mark_clean_stop();
    let world = world.restarted();
    assert_eq!(world.election_wait(), SHORT);
    assert_eq!(world.restarted().election_wait(), LONG, "the mark is of the start before the last");
}

#[test]
fn a_replica_that_stopped_cleanly_while_another_went_on_waits_long() {
    let mut world = World::of_a_pair();
    world.mark_clean_stop();
    // The node is down, so these entries reach only the log from which it starts again.
    for node in [ME, OTHER] {
        let image = &mut world.disk.image;
        let commands = vec![Command::FenceNode { node, epoch: image.nodes[&node].epoch }];
        image.apply(Revision(image.revision.0 + 1), &Entry { commands });
    }
    assert_eq!(world.restarted().election_wait(), LONG);
}

#[test]
fn a_clean_stop_shortens_only_the_first_election_after_it() {
    let mut world = World::of_a_pair();
    world.fence_elsewhere(OTHER);
    world.mark_clean_stop();
    let mut world = world.restarted();
    // The node unfences itself, and is elected again.
    world.fence_elsewhere(ME);
    assert!(world.control.image().serves(ME));
    assert_eq!(world.election_wait(), LONG);
}

#[test]
fn the_controller_raises_the_level_once_a_partition_gains_by_a_majority_and_all_nodes_can() {
    let register = |node: u32, incarnation, feature_level| {
        let (node, incarnation) = (NodeId(node), Incarnation(incarnation));
        Command::RegisterNode(RegisterNode { node, incarnation, feature_level, ..RegisterNode::default() })
    };
    for is_upgraded_first in [false, true] {
        let mut world = World::serving(1);
        let others = (2..=5).map(|node| register(node, 1, FeatureLevel::HIGHEST));
        world.commit_elsewhere(others.chain([register(6, 1, FeatureLevel::TIERS)]).collect());
        let epoch = world.control.image().nodes[&OTHER].epoch;
        let unfence = (2..=5).map(|node| Command::UnfenceNode { node: NodeId(node), epoch });
        world.commit_elsewhere(unfence.chain([Command::SetFeatureLevel(FeatureLevel::QUORUM)]).collect());
        let mut steps = [
            topic((1..=5).map(NodeId).collect(), &[("highwater.commit", "quorum")]),
            register(6, 2, FeatureLevel::HIGHEST),
        ];
        steps.rotate_left(is_upgraded_first.into());
        for (step, level) in steps.into_iter().zip([FeatureLevel::QUORUM, FeatureLevel::MAJORITIES]) {
            world.commit_elsewhere(vec![step]);
            assert_eq!(world.control.image().feature_level, level);
        }
    }
}
