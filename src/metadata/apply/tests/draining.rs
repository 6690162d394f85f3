//! Tests of drained nodes.

use super::*;

/// Returns a cluster of three nodes with one partition. The first node was drained after the partition was created.
fn drained(replicas: &[u32]) -> World {
    let mut world = World::of(3);
    world.hold(replicas, &[]);
    world.apply(Command::DrainNode { node: ME, drained: true });
    assert!(!world.0.is_drained(ME), "the feature level is too low");
    world.0.feature_level = FeatureLevel::DRAINING;
    world.apply(Command::DrainNode { node: ME, drained: true });
    world
}

#[test]
fn a_drained_node_stays_in_sync_and_leads_only_as_the_last_one() {
    let mut world = drained(&[1, 2]);
    assert_eq!(world.seen(), seen(2, &[1, 2], &[]));
    assert_eq!(world.elect(ElectionKind::Preferred), Err(Why::PreferredLeaderNotAvailable));
    world.fence(2);
    assert_eq!(world.seen(), seen(1, &[1], &[]));
    world.unfence(2);
    world.propose_isr(&[1, 2]).unwrap();
    assert_eq!(world.seen(), seen(2, &[1, 2], &[]));
    world.apply(Command::DrainNode { node: ME, drained: false });
    assert_eq!(world.seen(), seen(1, &[1, 2], &[]));
}

#[test]
fn a_drained_node_takes_no_replicas_after_a_restart_and_a_snapshot() {
    let mut world = drained(&[2, 3]);
    let again = RegisterNode {
        node: ME,
        incarnation: Incarnation(2),
        feature_level: FeatureLevel::HIGHEST,
        ..RegisterNode::default()
    };
    world.done(Command::RegisterNode(again));
    world.unfence(1);
    world.0 = snapshot::decode(&snapshot::encode(&world.0)).unwrap();
    assert!(!world.0.nodes[&ME].takes_replicas());
    assert_eq!(world.reassign(Some(&[1, 2])), Err(Why::InvalidAssignment));
    assert_eq!(world.why(new_topic(9, "new", 1)), Why::InvalidAssignment);
}
