//! Tests of the balancer in clusters whose nodes have declared themselves, and whose leaders drain before a change.

use highwater_metadata::command::{Command, ConfigChange, ConfigOp, SetTopicConfig};
use highwater_metadata::declarations::Declaration;
use highwater_metadata::topic_config::REMOTE;
use highwater_shards::ids::{NodeId, TopicId};

use super::rig::Rig;
use crate::balancing::{BalanceMode, BalancerConfig, Blocker, Goal, MODE, plan};

fn no_bucket(own: &mut Declaration) {
    own.bucket = None;
}

/// Returns three nodes at rest, with the tiered topic 1 and the plain topic 2.
fn declared(replicas: usize) -> Rig {
    let mut rig = Rig::new(0, 3, 0);
    (0..3).for_each(|id| rig.declare(id, |_| {}));
    let topic = rig.create(30, replicas, 1.0);
    let changes = vec![ConfigChange { key: REMOTE.into(), op: ConfigOp::Set("true".into()) }];
    rig.apply(Command::SetTopicConfig(vec![SetTopicConfig { topic, changes }]));
    rig.create(30, replicas, 1.0);
    rig.settle();
    rig.moves.clear();
    rig
}

fn held(rig: &Rig, node: u32, topic: u128) -> usize {
    rig.states()
        .filter(|(id, state)| id.topic == TopicId(topic) && state.replicas.contains(&NodeId(node)))
        .count()
}

#[test]
fn a_node_without_the_bucket_gets_its_share_from_other_topics_and_the_cluster_comes_to_rest() {
    let mut rig = declared(2);
    rig.start(3);
    rig.declare(3, no_bucket);
    rig.settle();
    assert!(held(&rig, 3, 2) >= 25, "{}", held(&rig, 3, 2));
    rig.kill(2);
    rig.run(130);
    rig.settle();
    assert_eq!((rig.held(2), held(&rig, 3, 1)), (0, 0));
    rig.moves.clear();
    rig.run(3600);
    assert_eq!(rig.moves, []);
    rig.apply(Command::RemoveNode { node: NodeId(2), force: false });
    let goal = Goal::Evacuate { node: NodeId(1), may_shrink: &|_| false };
    let blocked = plan(&rig.image, rig.balancer.loads(), true, goal).blocked;
    assert_eq!(blocked.len(), 30);
    assert!(blocked.iter().all(|(id, why)| (id.topic, *why) == (TopicId(1), Blocker::CannotServe)));
}

#[test]
fn a_replica_that_cannot_serve_is_not_made_the_preferred_leader() {
    let mut rig = declared(3);
    rig.declare(2, no_bucket);
    let preferring = |rig: &Rig| {
        rig.states().filter(|(id, state)| id.topic == TopicId(1) && state.replicas[0] == NodeId(2)).count()
    };
    let (before, states) = (preferring(&rig), rig.states());
    let hot = states.filter(|(id, state)| id.topic == TopicId(1) && state.leader == Some(NodeId(0)));
    for id in Vec::from_iter(hot.map(|(id, _)| id)) {
        rig.weights.get_mut(&id).unwrap()[1] *= 20.0;
    }
    rig.run(600);
    rig.settle();
    assert!(!rig.moves.is_empty() && preferring(&rig) <= before, "{} of {before}", preferring(&rig));
}

#[test]
fn a_move_whose_leader_puts_the_drain_off_is_neither_repeated_nor_undone() {
    let mut rig = declared(3);
    rig.leaders_drain = false;
    let hot = Vec::from_iter(rig.states().filter(|(_, it)| it.leader == Some(NodeId(0))).map(|(id, _)| id));
    hot.iter().for_each(|id| rig.weights.get_mut(id).unwrap()[1] *= 20.0);
    rig.run(600);
    rig.start(3);
    rig.declare(3, |_| {});
    for factor in [0.05, 20.0, 0.05] {
        let waiting =
            Vec::from_iter(rig.states().map(|(id, _)| id).filter(|id| rig.image.succession(*id).is_some()));
        hot.iter().for_each(|id| rig.weights.get_mut(id).unwrap()[1] *= factor);
        rig.moves.clear();
        rig.run(3600);
        assert!(
            !waiting.is_empty() && rig.moves.iter().all(|(id, _)| !waiting.contains(id)),
            "{:?}",
            rig.moves
        );
    }
    rig.leaders_drain = true;
    rig.run(600);
    rig.settle();
    assert!(rig.image.balance.moves.is_empty() && rig.held(3) > 35, "{}", rig.held(3));
}

#[test]
fn the_controller_follows_its_own_mode_only_if_all_running_nodes_have_it() {
    let mut rig = declared(3);
    rig.balancer.configure(BalancerConfig { mode: Some(BalanceMode::Off), ..BalancerConfig::default() });
    let mode = |rig: &mut Rig| {
        rig.run(5);
        rig.balancer.status(&rig.image).mode
    };
    for id in [0, 1] {
        rig.declare(id, |own| _ = own.settings.insert(MODE.into(), "off".into()));
        assert_eq!(mode(&mut rig), BalanceMode::On);
    }
    rig.kill(2);
    assert_eq!(mode(&mut rig), BalanceMode::Off);
}
