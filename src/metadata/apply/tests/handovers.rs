//! Tests of a leader's request to pass its lead on, and of a follower's veto.

use highwater_shards::repair::{Handover, Veto};

use super::*;

/// Returns four nodes that repair, of which the first three hold the partition.
fn three_of_four() -> World {
    let mut world = World::upgraded(4);
    world.hold(&[1, 2, 3], &[("min.insync.replicas", "2")]);
    world
}

impl World {
    fn handover(&self, to: u32) -> Handover {
        Handover::new(
            HELD,
            (self.held().leader_epoch, self.held().partition_epoch),
            (NodeId(to), self.epoch(to)),
        )
    }

    fn hand(&mut self, handover: Handover) -> Result<(), Why> {
        let before = self.held().clone();
        let (delta, outcome) = self.apply(Command::HandOver(vec![handover]));
        assert_eq!(delta.changed.contains(&HELD), *self.held() != before);
        let Outcome::Elected(mut results) = outcome else { panic!("{outcome:?}") };
        results.remove(0).map_err(|refusal| refusal.why)
    }
}

#[test]
fn a_successor_from_the_isr_keeps_it_and_one_from_outside_is_alone_in_it() {
    for (isr, to, expected) in [
        (&[1, 2, 3][..], 3, seen(3, &[1, 2, 3], &[])),
        (&[1, 2], 1, seen(1, &[1, 2], &[])),
        (&[1, 2], 3, seen(3, &[3], &[1, 2])),
        (&[1], 2, seen(2, &[2], &[1, 3])),
    ] {
        let mut world = three_of_four();
        if isr.len() < 3 {
            world.propose_isr(isr).unwrap();
        }
        let (leader_epoch, partition_epoch) = world.epochs();
        assert_eq!(world.hand(world.handover(to)), Ok(()));
        assert_eq!((world.seen(), world.epochs()), (expected, (leader_epoch + 1, partition_epoch + 1)));
        assert_eq!(world.0.feature_level, FeatureLevel::REPAIR);
    }
}

#[test]
fn a_drained_successor_leads_if_it_alone_has_the_best_log() {
    let mut world = three_of_four();
    world.propose_isr(&[1]).unwrap();
    Arc::make_mut(world.0.nodes.get_mut(&NodeId(2)).unwrap()).drained = true;
    assert_eq!((world.hand(world.handover(2)), world.seen()), (Ok(()), seen(2, &[2], &[1, 3])));
}

#[test]
fn a_request_for_an_earlier_state_changes_nothing() {
    let mut world = three_of_four();
    let late = world.handover(2);
    world.propose_isr(&[1, 2]).unwrap();
    let before = world.held().clone();
    assert_eq!((world.hand(late), world.held()), (Err(Why::Conflict), &before));
}

#[test]
fn a_successor_that_cannot_lead_or_has_restarted_is_refused_once_and_for_all() {
    let changes: [fn(&mut World); 3] = [
        |world| world.fence(3),
        |world| world.stop(3),
        |world| {
            world.done(upgraded(NodeId(3), 2));
            world.unfence(3);
        },
    ];
    for (change, to) in changes.into_iter().map(|change| (change, 3)).chain([(changes[0], 4)]) {
        let mut world = three_of_four();
        world.propose_isr(&[1, 2]).unwrap();
        let (handover, (leader_epoch, partition_epoch)) = (world.handover(to), world.epochs());
        change(&mut world);
        assert_eq!(world.hand(handover), Err(Why::IneligibleNode));
        assert_eq!(
            (world.seen(), world.epochs()),
            (seen(1, &[1, 2], &[]), (leader_epoch, partition_epoch + 1))
        );
        assert_eq!(world.hand(handover), Err(Why::Conflict));
    }
}

#[test]
fn no_lead_is_passed_on_while_a_node_runs_an_older_release() {
    let mut world = three_of_four();
    world.join(NodeId(5), 1);
    assert_eq!((world.hand(world.handover(2)), world.epochs()), (Err(Why::InvalidRequest), (0, 0)));
}

#[test]
fn a_stored_request_keeps_its_bytes_and_weighs_at_least_as_much() {
    let request = |topic, small, large| {
        let partition = PartitionId { topic: TopicId(topic), index: PartitionIndex(small) };
        let epochs = (LeaderEpoch(small - 1), PartitionEpoch(small - 2));
        Command::HandOver(vec![Handover::new(
            partition,
            epochs,
            (NodeId(small - 3), RegistrationEpoch(large)),
        )])
    };
    let body = |command| Entry { commands: vec![command] }.encode()[16..].to_vec();
    assert_eq!(body(request(7, 5, 9)), [1, 27, 1, 7, 5, 4, 3, 2, 9]);
    let largest = request(u128::MAX, u32::MAX, u64::MAX);
    assert!(largest.weight() >= body(largest).len());
}

impl World {
    fn ask(&mut self, command: fn(Vec<Handover>) -> Command, node: u32) -> Result<(), Why> {
        let (_, outcome) = self.apply(command(vec![self.handover(node)]));
        let Outcome::Elected(mut results) = outcome else { panic!("{outcome:?}") };
        let stored = crate::snapshot::decode(&crate::snapshot::encode(&self.0)).unwrap();
        assert_eq!(stored.veto(HELD), self.0.veto(HELD));
        results.remove(0).map_err(|refusal| refusal.why)
    }
}

#[test]
fn a_veto_begins_one_epoch_of_comparison_in_which_no_further_one_counts() {
    let mut world = three_of_four();
    assert_eq!(world.ask(Command::UpholdVeto, 2), Err(Why::Conflict));
    assert_eq!(world.ask(Command::RaiseVeto, 4), Err(Why::Conflict));
    assert_eq!(world.0.feature_level, FeatureLevel::FIRST);
    assert_eq!(world.ask(Command::RaiseVeto, 2), Ok(()));
    assert_eq!((world.seen(), world.epochs().0), (seen(1, &[1, 2, 3], &[]), 1));
    assert_eq!(
        (world.0.veto(HELD), world.0.feature_level),
        (Some(Veto::Raised(NodeId(2))), FeatureLevel::VETO)
    );
    assert_eq!([2, 3].map(|node| world.ask(Command::RaiseVeto, node)), [Err(Why::Conflict); 2]);
    world.fence(1);
    assert_eq!(world.0.veto(HELD), None);
}

#[test]
fn a_veto_that_is_upheld_leaves_the_better_log_as_the_only_one_that_may_lead() {
    let mut world = three_of_four();
    world.ask(Command::RaiseVeto, 2).unwrap();
    assert_eq!(world.ask(Command::UpholdVeto, 3), Ok(()));
    assert_eq!((world.seen(), world.0.veto(HELD)), (seen(3, &[3], &[]), Some(Veto::Upheld)));
    assert_eq!(world.ask(Command::RaiseVeto, 2), Ok(()));
}

#[test]
fn a_veto_against_an_unclean_election_is_overruled_at_once() {
    let mut world = three_of_four();
    let unclean = PartitionState { recovering: true, ..world.held().clone() };
    world.0.put_state(HELD, unclean, &mut Delta::default());
    assert_eq!(world.ask(Command::RaiseVeto, 2), Ok(()));
    assert_eq!((world.0.veto(HELD), world.epochs().0), (Some(Veto::Overruled), 0));
}

#[test]
fn no_veto_counts_while_a_node_runs_an_older_release() {
    let mut world = three_of_four();
    world.join(NodeId(5), 1);
    assert_eq!((world.ask(Command::RaiseVeto, 2), world.epochs()), (Err(Why::InvalidRequest), (0, 0)));
}
