//! Tests of planned changes that wait for the leader, and of replicas that stay eligible at a cold start.

use highwater_shards::repair::{Handover, Succession};

use super::*;

/// Returns four nodes at the level of successions, of which `replicas` hold the partition.
fn holding(replicas: &[u32], config: &[(&str, &str)]) -> World {
    let mut world = World::upgraded(4);
    world.apply(Command::SetFeatureLevel(FeatureLevel::SUCCESSION));
    world.hold(replicas, config);
    world
}

fn to(node: u32, flushes: &[u32]) -> Option<Succession> {
    Some(Succession::new(Some(NodeId(node)), ids(flushes), false))
}

fn move_to(replicas: Option<&[u32]>) -> Command {
    let partitions = vec![NewReplicas { index: HELD.index, replicas: replicas.map(ids) }];
    Command::Reassign(vec![ReassignTopic { topic: HELD.topic, partitions }])
}

fn prefer() -> Command {
    Command::ElectLeaders(ElectLeaders {
        kind: ElectionKind::Preferred,
        topics: vec![(HELD.topic, vec![HELD.index])],
    })
}

impl World {
    fn request_for(&self, to: u32) -> Handover {
        let epochs = (self.held().leader_epoch, self.held().partition_epoch);
        Handover::new(HELD, epochs, (NodeId(to), self.epoch(to)))
    }

    fn drained_for(&self, to: u32) -> Command {
        Command::PassLead(vec![self.request_for(to)])
    }

    fn pass_lead(&mut self, to: u32) {
        assert_eq!(self.apply(self.drained_for(to)).1, Outcome::Elected(vec![Ok(())]));
        assert_eq!((self.held().leader, self.0.succession(HELD)), (Some(NodeId(to)), None));
    }
}

#[test]
fn no_planned_change_takes_the_lead_before_the_leader_has_drained() {
    let drain = Command::DrainNode { node: ME, drained: true };
    for (commands, flushes) in [
        (vec![drain], &[][..]),
        (vec![move_to(Some(&[2, 1, 3])), prefer()], &[]),
        (vec![move_to(Some(&[2, 3]))], &[2, 3]),
    ] {
        let mut world = holding(&[1, 2, 3], &[]);
        commands.into_iter().for_each(|command| _ = world.apply(command));
        assert_eq!((world.seen(), world.0.succession(HELD)), (seen(1, &[1, 2, 3], &[]), to(2, flushes)));
        assert_eq!(snapshot::decode(&snapshot::encode(&world.0)).unwrap(), world.0);
        world.pass_lead(2);
        assert!(!world.held().is_reassigned() && !world.0.awaits_preferred_leader(HELD));
    }
}

#[test]
fn a_stopping_leader_leaves_the_isr_when_it_has_passed_the_lead_on() {
    let mut world = holding(&[1, 2, 3], &[("min.insync.replicas", "2")]);
    world.stop(1);
    assert_eq!(world.seen(), seen(1, &[1, 2, 3], &[]));
    assert_eq!(world.0.succession(HELD), Some(Succession::new(Some(NodeId(2)), Vec::new(), true)));
    world.pass_lead(2);
    assert_eq!(world.seen(), seen(2, &[2, 3], &[]));
}

#[test]
fn a_replica_is_dropped_only_on_the_leaders_word_that_the_others_have_flushed() {
    for (had, target, leader) in [(&[1][..], &[4][..], 4), (&[1, 2], &[1, 4], 1)] {
        let mut world = holding(had, &[]);
        world.apply(move_to(Some(target)));
        assert_eq!(world.0.succession(HELD), None);
        world.propose_isr(&[had, &[4]].concat()).unwrap();
        assert_eq!((world.held().removing.len(), world.0.succession(HELD)), (1, to(leader, target)));
        world.pass_lead(leader);
        assert_eq!(world.held().replicas, ids(target));
    }
}

#[test]
fn a_move_drops_no_copy_while_fewer_than_the_minimum_would_stay() {
    let mut world = holding(&[1, 2, 3], &[("min.insync.replicas", "2")]);
    world.propose_isr(&[1, 3]).unwrap();
    world.apply(move_to(Some(&[1, 2])));
    assert_eq!(world.0.succession(HELD), None);
    world.propose_isr(&[1, 2, 3]).unwrap();
    assert_eq!(world.0.succession(HELD), to(1, &[1, 2]));
}

#[test]
fn a_leader_that_stops_drains_for_another_and_drops_no_needed_replica() {
    for (target, isr_min) in [([1, 3], "2"), ([2, 3], "2"), ([1, 3], "1")] {
        let mut world = holding(&[1, 2, 3], &[("min.insync.replicas", isr_min)]);
        world.propose_isr(&[1, 2]).unwrap();
        world.apply(move_to(Some(&target)));
        world.stop(1);
        let next = world.0.succession(HELD).expect("the leader drains");
        assert_eq!((next.to, next.is_stop, next.move_waits), (Some(NodeId(2)), true, true));
        world.apply(Command::HandOver(vec![world.request_for(2)]));
        assert_eq!((world.seen(), world.held().replicas.len()), (seen(2, &[2], &[1]), 3));
    }
}

#[test]
fn a_move_is_not_cancelled_while_its_new_replica_has_a_needed_copy() {
    let mut world = holding(&[1, 2], &[("min.insync.replicas", "2")]);
    world.apply(move_to(Some(&[1, 3, 4])));
    assert!(world.0.check_copies_stay(HELD, None).is_ok());
    world.propose_isr(&[1, 4]).unwrap();
    assert_eq!(world.0.check_copies_stay(HELD, None).unwrap_err().why, Why::InvalidAssignment);
    assert!(world.0.check_copies_stay(HELD, Some(&ids(&[1, 3]))).is_err());
    assert!(world.0.check_copies_stay(HELD, Some(&ids(&[1, 4]))).is_ok());
    world.propose_isr(&[1, 2, 4]).unwrap();
    assert!(world.0.check_copies_stay(HELD, None).is_ok());
}

#[test]
fn nor_is_it_where_a_quorum_commits() {
    let mut world = holding(&[1, 2], &[("min.insync.replicas", "2"), ("highwater.commit", "quorum")]);
    world.apply(move_to(Some(&[1, 3, 4])));
    assert!(world.0.check_copies_stay(HELD, None).is_ok());
    (0..2).for_each(|_| world.propose_isr(&[1, 4]).unwrap());
    world.fence(4);
    assert!(world.0.quorum(HELD).is_some() && world.0.check_copies_stay(HELD, None).is_err());
}

#[test]
fn below_this_level_a_move_is_refused_if_it_could_end_with_too_few_copies() {
    let mut world = World::upgraded(4);
    world.hold(&[1, 2, 3], &[("min.insync.replicas", "2")]);
    world.propose_isr(&[1, 3]).unwrap();
    let allows = |world: &World, target: &[u32]| world.0.check_copies_stay(HELD, Some(&ids(target))).is_ok();
    assert!(!allows(&world, &[1, 2]) && !allows(&world, &[2, 4]));
    assert!(allows(&world, &[1, 3]) && allows(&world, &[1, 2, 4]) && allows(&world, &[1]));
    world.apply(Command::SetFeatureLevel(FeatureLevel::SUCCESSION));
    assert!(allows(&world, &[1, 2]) && allows(&world, &[2, 4]));
}

#[test]
fn a_healthy_partition_that_commits_by_quorum_may_shrink_below_this_level() {
    let mut world = World::upgraded(4);
    world.apply(Command::SetFeatureLevel(FeatureLevel::QUORUM));
    world.hold(&[1, 2, 3], &[("min.insync.replicas", "2"), ("highwater.commit", "quorum")]);
    assert!(world.0.quorum(HELD).is_some() && !world.0.has_successions());
    for target in [&[1, 2][..], &[1]] {
        assert_eq!(world.0.check_copies_stay(HELD, Some(&ids(target))), Ok(()));
    }
}

#[test]
fn a_dead_leader_is_replaced_at_once_and_its_replica_stays_until_the_successor_has_flushed() {
    let mut world = holding(&[1], &[]);
    world.apply(move_to(Some(&[4])));
    world.propose_isr(&[1, 4]).unwrap();
    world.fence(1);
    assert_eq!((world.held().leader, &world.held().removing), (Some(NodeId(4)), &ids(&[1])));
    assert_eq!(world.0.succession(HELD), to(4, &[4]));
}

#[test]
fn a_new_replica_that_leads_drains_before_its_move_is_cancelled() {
    let mut world = holding(&[1], &[]);
    world.apply(move_to(Some(&[4])));
    world.propose_isr(&[1, 4]).unwrap();
    world.fence(1);
    world.unfence(1);
    world.propose_isr(&[1, 4]).unwrap();
    world.apply(move_to(None));
    assert_eq!((world.held().leader, world.0.succession(HELD)), (Some(NodeId(4)), to(1, &[1])));
    world.pass_lead(1);
    assert_eq!(world.held().replicas, ids(&[1]));
}

#[test]
fn a_request_whose_plan_has_changed_only_ends_the_partition_epoch() {
    let mut world = holding(&[1, 2, 3], &[]);
    world.apply(Command::DrainNode { node: ME, drained: true });
    let (request, (leader_epoch, partition_epoch)) = (world.drained_for(2), world.epochs());
    world.apply(Command::DrainNode { node: ME, drained: false });
    for _ in 0..2 {
        assert_ne!(world.apply(request.clone()).1, Outcome::Elected(vec![Ok(())]));
        assert_eq!((world.held().leader, world.epochs()), (Some(ME), (leader_epoch, partition_epoch + 1)));
    }
}

#[test]
fn replicas_that_return_before_a_dead_leader_is_fenced_take_over() {
    let mut world = holding(&[3, 1, 2], &[]);
    for node in [1, 2] {
        world.restart(node, false);
        world.unfence(node);
    }
    assert_eq!(world.seen(), seen(3, &[3], &[1, 2]));
    let quorum = world.0.quorum(HELD).unwrap();
    assert_eq!((quorum.wanted, quorum.assured), (None, 3), "a leader that runs commits nothing yet");
    world.fence(3);
    assert_eq!((world.seen(), world.held().recovering), (seen(1, &[1], &[3, 2]), false));
}

#[test]
fn a_replica_is_no_longer_eligible_once_its_leader_goes_on_or_if_it_has_lost_records() {
    let mut world = holding(&[3, 1, 2], &[]);
    world.restart(1, false);
    world.propose_isr(&[3, 2]).unwrap();
    assert_eq!((world.seen(), world.0.quorum(HELD)), (seen(3, &[3, 2], &[]), None));

    let mut world = holding(&[3, 1, 2], &[("highwater.durability", "replicated")]);
    world.restart(1, true);
    world.restart(2, false);
    assert_eq!(world.seen(), seen(3, &[3], &[1]));
}

#[test]
fn a_confirmation_keeps_those_eligible_who_left_too_small_an_isr() {
    let mut world = holding(&[3, 1, 2], &[("min.insync.replicas", "2")]);
    world.restart(1, false);
    world.restart(2, false);
    world.propose_isr(&[3]).unwrap();
    assert_eq!((world.seen(), world.0.quorum(HELD)), (seen(3, &[3], &[1, 2]), None));
}

#[test]
fn replicas_that_are_fenced_in_an_outage_stay_eligible() {
    let mut world = holding(&[1, 2, 3], &[]);
    world.done(Command::FenceInOutage { node: ME, epoch: world.epoch(1) });
    world.fence(2);
    world.fence(3);
    world.restart(1, false);
    world.unfence(1);
    assert_eq!(world.seen(), seen(1, &[1], &[2, 3]));
}

#[test]
fn nodes_that_stop_together_all_stay_eligible() {
    let mut world = holding(&[3, 1, 2], &[]);
    [1, 3, 2].into_iter().for_each(|node| world.stop(node));
    assert_eq!(world.0.succession(HELD), Some(Succession::new(None, Vec::new(), true)));
    assert_eq!(world.propose_isr(&[3]), Err(Why::IneligibleNode));
    world.fence(3);
    assert_eq!(world.seen(), seen(0, &[], &[3, 1, 2]));
}

#[test]
fn the_only_holder_of_a_partition_is_not_removed_for_a_half_copied_replica() {
    let mut world = holding(&[1], &[]);
    world.apply(move_to(Some(&[4])));
    world.fence(1);
    assert_eq!(Vec::from_iter(world.0.partitions_only_on(ME)), [HELD]);
    let before = world.held().clone();
    for command in
        [Command::RemoveNode { node: ME, force: true }, Command::LoseDisk { node: ME, returns: false }]
    {
        let (Outcome::NodeRemoved(result) | Outcome::Fenced(result)) = world.apply(command).1 else {
            panic!()
        };
        assert!(result.unwrap_err().message.contains("held:0"));
    }
    assert_eq!(*world.held(), before);
}
