//! Tests of fencing by the controller, and of what becomes of a removed node's replicas.

use super::*;
use crate::liveness::{GossipStateChange, Hint, LastContactReport};

pub(super) const OTHER: NodeId = NodeId(2);

impl World {
    /// Starts two nodes that serve clients. The node under test leads the metadata log.
    pub(super) fn of_two() -> Self {
        let mut world = Self::serving(1);
        let node = RegisterNode {
            node: OTHER,
            incarnation: Incarnation(3),
            disk: DiskId(2),
            ..RegisterNode::default()
        };
        world.commit_elsewhere(vec![Command::RegisterNode(node)]);
        world.unfence_elsewhere();
        world
    }

    /// Commits an entry that another node proposed.
    pub(super) fn commit_elsewhere(&mut self, commands: Vec<Command>) {
        let entry = Entry { commands };
        let revision = Revision(self.disk.image.revision.0 + 1);
        self.disk.image.apply(revision, &entry);
        self.input(Input::Committed { revision, proposal: None, entry });
        self.run();
    }

    pub(super) fn unfence_elsewhere(&mut self) {
        let epoch = self.control.image().nodes[&OTHER].epoch;
        self.commit_elsewhere(vec![Command::UnfenceNode { node: OTHER, epoch }]);
        assert!(self.control.image().serves(OTHER));
    }

    fn hint(&mut self, sign: GossipStateChange) {
        self.input(Input::Hint(Hint { node: OTHER, incarnation: Incarnation(3), sign }));
    }

    fn silent(&mut self, ms: u64) {
        let silent = vec![(ME, Duration::ZERO), (OTHER, Duration::from_millis(ms))];
        self.input(Input::Heard(LastContactReport { patience: Duration::from_millis(300), silent }));
    }
}

#[test]
fn a_death_that_the_controller_also_sees_is_one_entry_that_fences_and_elects() {
    let mut world = World::of_two();
    let topic = CreateTopic {
        id: TopicId(7),
        name: "t".into(),
        replicas: vec![vec![OTHER], vec![ME]],
        ..CreateTopic::default()
    };
    world.commit_elsewhere(vec![Command::CreateTopics(vec![topic])]);
    world.hint(GossipStateChange::Died);
    assert!(world.proposals.is_empty(), "a hint decides nothing");
    world.silent(10);
    assert!(world.proposals.is_empty(), "the log hears it");
    world.silent(1900);
    let (_, entry) = world.proposals.back().expect("a proposal");
    assert!(matches!(&entry.commands[..], [Command::FenceNode { node: OTHER, .. }]), "{entry:?}");
    world.run();
    assert!(!world.control.image().serves(OTHER));
    assert_eq!(world.control.stats().fences, 1);
    let image = world.control.image();
    let leaders: Vec<_> = image.topics().flat_map(|t| &t.partitions).map(|p| p.leader).collect();
    assert_eq!(leaders, [None, Some(ME)]);
    // The node unfences itself, and the old hint does not fence it again.
    world.unfence_elsewhere();
    world.silent(1900);
    assert!(world.proposals.is_empty());
}

#[test]
fn only_the_controller_fences() {
    let mut world = World::of_two();
    world.hint(GossipStateChange::Died);
    world.input(Input::Leadership { term: 2, leader: Some(OTHER) });
    world.silent(60_000);
    world.run();
    assert!(world.control.image().serves(OTHER));
    // Hints that the node received as a follower count as soon as it is the leader.
    world.input(Input::Leadership { term: 3, leader: Some(ME) });
    world.run();
    world.silent(1900);
    world.run();
    assert!(!world.control.image().serves(OTHER));
}

#[test]
fn a_fence_that_did_not_get_into_the_log_is_proposed_again() {
    let mut world = World::of_two();
    world.hint(GossipStateChange::Left);
    world.silent(0);
    let (proposal, _) = world.proposals.pop_front().expect("a proposal");
    world.input(Input::ProposalFailed { proposal, reason: "lost".into() });
    world.pass(RETRY_BACKOFF_MAX + RETRY_BACKOFF_MAX);
    world.silent(0);
    world.run();
    assert!(!world.control.image().serves(OTHER));
}

#[test]
fn replicas_of_a_removed_node_go_to_one_that_comes_and_count_until_then() {
    const NEW: NodeId = NodeId(3);
    let mut world = World::of_two();
    let replicas = vec![vec![ME, OTHER]; 3];
    let topic = CreateTopic { id: TopicId(7), name: "t".into(), replicas, ..CreateTopic::default() };
    world.commit_elsewhere(vec![Command::CreateTopics(vec![topic])]);
    world.silent(60_000);
    world.run();
    let hear = |world: &mut World, members: &[NodeId]| {
        let silent = members.iter().map(|node| (*node, Duration::ZERO)).collect();
        world.input(Input::Heard(LastContactReport { patience: Duration::from_millis(300), silent }));
        world.run();
    };
    let replicas = |world: &World| -> Vec<Vec<NodeId>> {
        let image = world.control.image();
        image.topics().flat_map(|topic| &topic.partitions).map(|state| state.replicas.clone()).collect()
    };
    hear(&mut world, &[ME]);
    assert_eq!(replicas(&world), vec![vec![ME, OTHER]; 3], "asked for, and not there");
    let node = RegisterNode { node: NEW, incarnation: Incarnation(1), ..RegisterNode::default() };
    world.commit_elsewhere(vec![Command::RegisterNode(node)]);
    let epoch = world.control.image().nodes[&NEW].epoch;
    world.commit_elsewhere(vec![Command::UnfenceNode { node: NEW, epoch }]);
    hear(&mut world, &[ME, NEW]);
    assert_eq!(replicas(&world), vec![vec![ME, NEW, OTHER]; 3], "until the new one has caught up");
    assert!(world.control.image().nodes.contains_key(&OTHER));
}
