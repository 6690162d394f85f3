//! Tests of the copies that are assured where a quorum commits.

use super::*;

/// Returns five nodes, of which the first three hold a partition that two commit.
fn by_quorum(durability: &str) -> World {
    let mut world = World(Image::default());
    for node in 1..=5 {
        world.done(upgraded(NodeId(node), 1));
        world.unfence(node);
    }
    world.apply(Command::SetFeatureLevel(FeatureLevel::QUORUM));
    world.apply(Command::SetClusterConfig(vec![set("highwater.commit", "quorum")]));
    world.hold(&[1, 2, 3], &[("min.insync.replicas", "2"), ("highwater.durability", durability)]);
    world
}

impl World {
    /// Returns the wanted copies, the assured ones, and the answers that an election needs. They survive a snapshot.
    fn copies(&self) -> Option<(Option<usize>, usize, usize)> {
        assert_eq!(snapshot::decode(&snapshot::encode(&self.0)).unwrap(), self.0);
        let quorum = self.0.quorum(HELD)?;
        Some((quorum.wanted, quorum.assured, quorum.answers_needed(self.held().isr.len())))
    }
}

#[test]
fn a_fenced_replica_is_a_holder_until_the_leader_confirms_the_others() {
    let mut world = by_quorum("fsync");
    world.fence(1);
    assert_eq!((world.seen(), world.copies()), (seen(2, &[2, 3], &[1]), Some((Some(2), 2, 2))));
    world.propose_isr(&[2]).unwrap();
    assert_eq!(world.seen(), seen(2, &[2], &[1, 3]), "too small an ISR confirms nothing");
    world.propose_isr(&[2, 3]).unwrap();
    assert_eq!((world.seen(), world.copies()), (seen(2, &[2, 3], &[]), Some((Some(2), 2, 1))));
}

#[test]
fn a_replica_that_has_lost_its_records_takes_a_copy_with_it() {
    let mut world = by_quorum("replicated");
    world.done(upgraded(NodeId(1), 2));
    assert_eq!((world.seen(), world.copies()), (seen(2, &[2, 3], &[]), Some((Some(2), 1, 2))));
    world.propose_isr(&[2, 3]).unwrap();
    assert_eq!(world.copies(), Some((Some(2), 2, 1)));
}

#[test]
fn stricter_settings_hold_once_the_leader_confirms_them_and_weaker_ones_at_once() {
    let mut world = by_quorum("fsync");
    let before = world.epochs();
    world.configure("min.insync.replicas", "3");
    assert_eq!(world.proposal_of(1, before, &[1, 2, 3]), Err(Why::Conflict), "it was made for two copies");
    assert_eq!(world.copies(), Some((Some(3), 2, 2)));
    world.propose_isr(&[1, 2, 3]).unwrap();
    assert_eq!(world.copies(), Some((Some(3), 3, 1)));
    world.configure("min.insync.replicas", "1");
    assert_eq!(world.copies(), Some((Some(2), 2, 2)), "a quorum is never one of several");
    world.configure("highwater.commit", "isr");
    world.fence(3);
    assert_eq!((world.seen(), world.copies()), (seen(1, &[1, 2], &[3]), Some((None, 2, 2))));
    world.propose_isr(&[1, 2]).unwrap();
    assert_eq!((world.seen(), world.copies()), (seen(1, &[1, 2], &[]), None));
}

#[test]
fn a_reassignment_ends_only_when_the_whole_isr_has_all_records() {
    let mut world = by_quorum("fsync");
    world.reassign(Some(&[3, 4, 5])).unwrap();
    assert_eq!(world.copies(), Some((Some(2), 2, 2)));
    world.propose_isr(&[1, 2, 3, 4, 5]).unwrap();
    assert!(world.held().is_reassigned());
    assert_eq!(world.copies(), Some((None, 2, 4)));
    assert_eq!(world.reassign(None), Err(Why::InvalidAssignment), "nodes 4 and 5 may be the two copies");
    world.propose_isr(&[1, 2, 3, 4, 5]).unwrap();
    assert_eq!((world.seen(), world.copies()), (seen(3, &[3, 4, 5], &[]), Some((Some(2), 2, 2))));
}

#[test]
fn a_deleted_topic_leaves_no_count_behind() {
    let mut world = by_quorum("fsync");
    world.configure("highwater.commit", "isr");
    assert!(!world.0.assured.is_empty());
    world.apply(Command::DeleteTopics(vec![HELD.topic]));
    assert!(world.0.assured.is_empty());
}

#[test]
fn the_setting_needs_a_feature_level_of_its_own() {
    assert_eq!(topic_config::feature_level_of_value("highwater.commit", Some("isr")), FeatureLevel::QUORUM);
}

/// Returns five nodes at the level before majorities, which all hold a partition with a minimum ISR of 2.
fn of_five() -> World {
    let mut world = by_quorum("fsync");
    world.reassign(Some(&[1, 2, 3, 4, 5])).unwrap();
    world.propose_isr(&[1, 2, 3, 4, 5]).unwrap();
    world.propose_isr(&[1, 2, 3, 4, 5]).unwrap();
    assert_eq!(world.copies(), Some((Some(2), 2, 4)));
    world
}

impl World {
    fn begin_majorities(&mut self) -> Delta {
        self.apply(Command::SetFeatureLevel(FeatureLevel::MAJORITIES)).0
    }

    fn awaits_majorities(&self) -> bool {
        self.0.awaits_majorities(self.0.topics().map(AsRef::as_ref))
    }
}

#[test]
fn older_records_count_as_a_majority_only_once_the_leader_confirms_that() {
    let mut world = of_five();
    assert!(world.begin_majorities().changed.contains(&HELD));
    assert_eq!(world.copies(), Some((Some(3), 2, 4)));
    world.propose_isr(&[1, 2, 3, 4, 5]).unwrap();
    assert_eq!(world.copies(), Some((Some(3), 3, 3)));
}

#[test]
fn the_switch_voids_a_proposal_that_would_add_holders() {
    let mut world = of_five();
    world.propose_isr(&[1, 2, 3]).unwrap();
    let before = world.epochs();
    world.begin_majorities();
    assert_eq!(world.proposal_of(1, before, &[1, 2, 3, 4, 5]), Err(Why::Conflict));
}

#[test]
fn the_majority_follows_the_holders_with_each_confirmation() {
    let mut world = of_five();
    world.begin_majorities();
    world.propose_isr(&[1, 2, 3, 4, 5]).unwrap();
    world.fence(1);
    world.fence(2);
    assert_eq!((world.seen(), world.copies()), (seen(3, &[3, 4, 5], &[1, 2]), Some((Some(3), 3, 3))));
    world.propose_isr(&[3, 4, 5]).unwrap();
    assert_eq!(world.copies(), Some((Some(2), 2, 2)));
    world.unfence(1);
    world.unfence(2);
    world.propose_isr(&[1, 2, 3, 4, 5]).unwrap();
    assert_eq!(world.copies(), Some((Some(3), 3, 3)), "one confirmation is enough for two more holders");
    world.propose_isr(&[2, 3, 4, 5]).unwrap();
    assert_eq!(world.copies(), Some((Some(3), 3, 2)));
    world.configure("min.insync.replicas", "4");
    assert_eq!(world.copies(), Some((Some(4), 3, 2)));
}

#[test]
fn the_level_is_awaited_only_where_it_changes_a_commit() {
    let mut three = by_quorum("fsync");
    assert!(!three.awaits_majorities());
    three.reassign(Some(&[3, 4, 5])).unwrap();
    three.propose_isr(&[1, 2, 3, 4]).unwrap();
    assert!(!three.awaits_majorities(), "a move adds holders only while the whole ISR commits");
    assert!(by_quorum("fsync").begin_majorities().changed.is_empty());

    let mut five = of_five();
    assert!(five.awaits_majorities());
    five.configure("min.insync.replicas", "3");
    assert!(!five.awaits_majorities());
    five.configure("min.insync.replicas", "2");
    let Command::RegisterNode(old) = register(NodeId(6), 1) else { unreachable!() };
    five.done(Command::RegisterNode(RegisterNode { feature_level: FeatureLevel::TIERS, ..old }));
    assert!(!five.awaits_majorities());
}
