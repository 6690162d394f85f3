//! Directed tests of the balancer's rules. The cluster simulator runs it with real replicas under faults.

mod declared;
mod goals;
mod new_topics;
mod replacements;
mod rig;

use highwater_metadata::command::{Command, Edit, Entry, NewReplicas, QueueChange, ReassignTopic};
use highwater_metadata::snapshot;
use highwater_shards::ids::{PartitionEpoch, PartitionIndex, TopicId};

use self::rig::{GIB, Rig};
use super::*;

const FIRST: PartitionId = PartitionId { topic: TopicId(1), index: PartitionIndex(0) };

/// Returns a cluster at rest with 60 equal partitions of three replicas.
fn even(nodes: u32, racks: u32) -> Rig {
    let mut rig = Rig::new(0, nodes, racks);
    rig.create(60, 3, 1.0);
    rig.settle();
    assert_eq!(rig.moves, []);
    rig
}

/// Returns a cluster in which the first moves to the new node 3 are under way, and stay so.
fn filling() -> Rig {
    let mut rig = even(3, 0);
    rig.copies_finish = false;
    rig.start(3);
    rig.run(60);
    assert_eq!(rig.held(3), 2, "a node receives two replicas at a time");
    rig
}

fn notes(rig: &Rig) -> String {
    rig.balancer.status(&rig.image).notes.join("\n")
}

#[test]
fn a_new_node_gets_its_share_of_empty_partitions_and_of_their_leaders() {
    let mut rig = even(3, 0);
    rig.weights.values_mut().for_each(|weight| *weight = [0.0; 3]);
    rig.balancer.meter = LoadMeter::default();
    rig.start(3);
    rig.settle();
    let (_, load) = rig.image.loads().last().unwrap();
    assert!((41..=45).contains(&load.replicas) && (12..=18).contains(&load.leaders), "{load:?}");
}

#[test]
fn leaderships_alone_move_where_every_node_has_every_partition() {
    let mut rig = even(3, 0);
    let hot = Vec::from_iter(rig.states().filter(|(_, it)| it.leader == Some(NodeId(0))).map(|(id, _)| id));
    hot.iter().for_each(|id| rig.weights.get_mut(id).unwrap()[1] *= 20.0);
    rig.run(600);
    let left = hot.iter().filter(|id| rig.image.partition(**id).unwrap().leader == Some(NodeId(0))).count();
    assert!((6..=7).contains(&left) && rig.copied_bytes == 0.0, "{left}");
}

#[test]
fn partitions_that_differ_only_by_noise_are_not_exchanged() {
    // Whatever is done, one of the three nodes has two of the four partitions.
    for replicas in [1, 3] {
        let mut rig = Rig::new(0, 3, 0);
        rig.create(4, replicas, 1.0);
        rig.weights.values_mut().for_each(|weight| weight[1] = 1e7);
        rig.run(7200);
        assert_eq!(rig.moves, [], "{replicas} replicas");
    }
}

#[test]
fn logs_that_retention_cuts_by_whole_segments_move_nothing() {
    let mut rig = Rig::new(0, 4, 0);
    rig.create(16, 1, 1.0);
    for step in 0..200 {
        for (phase, weight) in (0..).zip(rig.weights.values_mut()) {
            weight[0] = GIB * (2.0 - f64::from(step * (1 + phase % 4) % 20) / 20.0);
        }
        rig.run(30);
    }
    assert_eq!(rig.moves, []);
}

#[test]
fn a_dead_node_is_replaced_after_its_time_and_a_drained_one_never() {
    let mut rig = even(6, 0);
    rig.apply(Command::DrainNode { node: NodeId(2), drained: true });
    [1, 2].into_iter().for_each(|node| rig.kill(node));
    rig.start(6);
    rig.run(115);
    assert!(rig.moves.is_empty() && notes(&rig).contains("node 1 is down"), "{}", notes(&rig));
    rig.settle();
    assert_eq!((rig.held(1), rig.held(2)), (0, 30));
}

#[test]
fn half_of_the_nodes_are_not_replaced_and_their_time_begins_when_one_returns() {
    let mut rig = even(6, 0);
    // Node 3 goes last, so that it can lead all partitions that were offline.
    (3..6).rev().for_each(|node| rig.kill(node));
    rig.run(1000);
    assert!(notes(&rig).contains("cut network"));
    rig.start(3);
    rig.run(115);
    assert_eq!(rig.moves, []);
    rig.settle();
    assert_eq!((rig.held(4), rig.held(5)), (0, 0));
}

#[test]
fn a_lost_rack_is_made_up_for_and_gets_a_replica_of_everything_when_it_returns() {
    let mut rig = even(6, 3);
    let racks = |rig: &Rig| {
        BTreeSet::from_iter(
            rig.states()
                .map(|(_, it)| (it.isr.len(), BTreeSet::from_iter(it.isr.iter().map(|id| id.0 % 3)).len())),
        )
    };
    [1, 4].into_iter().for_each(|node| rig.kill(node));
    rig.run(130);
    rig.settle();
    assert_eq!(racks(&rig), [(3, 2)].into());
    [1, 4].into_iter().for_each(|node| rig.start(node));
    rig.settle();
    assert_eq!((racks(&rig), rig.copied_bytes / GIB), ([(3, 3)].into(), 120.0));
}

#[test]
fn a_disk_that_fills_is_relieved_while_others_have_room() {
    let mut rig = even(5, 0);
    rig.disk_bytes = (0..5).map(|node| (NodeId(node), GIB * if node == 1 { 50.0 } else { 130.0 })).collect();
    let grow = |rig: &mut Rig| {
        rig.weights.values_mut().for_each(|weight| weight[0] += GIB / 100.0);
        rig.run(10);
    };
    for _ in 0..100 {
        grow(&mut rig);
        assert!(rig.sums(0)[&NodeId(1)] < 44.0 * GIB);
    }
    assert!(rig.moves.iter().any(|(_, reason)| *reason == MoveReason::DiskFull(NodeId(1))));
    (0..70).for_each(|_| grow(&mut rig));
    assert!(notes(&rig).contains("the disk of node 1 is filling up"), "{}", notes(&rig));
}

#[test]
fn the_relief_of_a_disk_goes_on_below_the_limit_until_its_goal() {
    let mut rig = Rig::new(0, 5, 0);
    rig.create(300, 3, 1.0);
    rig.settle();
    let disk_bytes = rig.sums(0)[&NodeId(1)] / 0.86;
    rig.disk_bytes =
        (0..5).map(|node| (NodeId(node), disk_bytes * if node == 1 { 1.0 } else { 3.0 })).collect();
    rig.run(600);
    let share = rig.sums(0)[&NodeId(1)] / disk_bytes;
    assert!((0.75..=0.80).contains(&share), "{share}");
}

#[test]
fn pinned_partitions_stay_but_for_a_replica_on_a_dead_node_and_damaged_ones_wholly() {
    let mut rig = even(3, 0);
    rig.apply(Command::Balance(BalanceChange::Pin {
        topic: FIRST.topic,
        indexes: 1..u32::MAX,
        is_pinned: true,
    }));
    rig.damaged.push(FIRST);
    (3..5).for_each(|node| rig.start(node));
    rig.run(400);
    assert_eq!(rig.moves, []);
    rig.kill(2);
    rig.run(400);
    assert_eq!([0, 1, 2].map(|node| rig.held(node)), [60, 60, 1]);
    assert!(notes(&rig).contains("is damaged"));
}

#[test]
fn an_upgraded_cluster_only_shows_its_plan_and_keeps_its_feature_level() {
    let mut rig = even(3, 0);
    (rig.image.balance, rig.image.feature_level) = Default::default();
    rig.start(3);
    rig.run(400);
    assert!(rig.moves.is_empty() && rig.balancer.status(&rig.image).planned > 0);
    assert_eq!(rig.image.feature_level, FeatureLevel::FIRST);
    rig.balancer.configure(BalancerConfig { mode: Some(BalanceMode::On), ..BalancerConfig::default() });
    rig.settle();
    assert!(rig.held(3) > 40);
}

#[test]
fn a_pause_and_a_dead_destination_cancel_the_moves() {
    let mut rig = filling();
    rig.apply(Command::Balance(BalanceChange::Pause(true)));
    rig.run(200);
    assert_eq!((rig.held(3), rig.image.balance.moves.len()), (0, 0));
    rig.apply(Command::Balance(BalanceChange::Pause(false)));
    rig.run(60);
    assert_eq!(rig.held(3), 2);
    rig.kill(3);
    rig.run(70);
    assert!(rig.states().all(|(_, state)| is_whole(state) && state.isr.len() == 3));
}

#[test]
fn the_limit_of_a_move_stays_above_the_traffic_of_its_partition() {
    let mut rig = filling();
    let limit = |rig: &Rig| rig.image.balance.moves.values().next().unwrap().bytes_per_second.unwrap();
    assert_eq!(limit(&rig) >> 20, 32);
    rig.weights.values_mut().for_each(|weight| weight[1] = 2e8);
    rig.run(30);
    assert!(limit(&rig) > 200_000_000);
}

/// Returns an even cluster of three nodes, and the ledger of its topic.
fn with_ledger() -> (Rig, TopicId) {
    let mut rig = even(3, 0);
    rig.apply(Command::Queue(QueueChange { group: "g".into(), edit: Edit::Open(Some(FIRST.topic)) }));
    let topic = rig.image.ledger_of(FIRST.topic).unwrap().id;
    rig.weights.extend((0..60).map(|index| (PartitionId { topic, index: PartitionIndex(index) }, [0.0; 3])));
    (rig, topic)
}

#[test]
fn a_ledger_that_a_person_has_placed_is_not_taken_along() {
    let (mut rig, topic) = with_ledger();
    let place = |index| NewReplicas { index: PartitionIndex(index), replicas: Some(vec![NodeId(index % 3)]) };
    rig.apply(Command::Place(vec![ReassignTopic { topic, partitions: (0..20).map(place).collect() }]));
    rig.start(3);
    rig.settle();
    let ledger = rig.image.topic_by_id(topic).unwrap();
    assert!(rig.held(3) > 40 && ledger.partitions.iter().take(20).all(|it| it.replicas.len() == 1));
}

#[test]
fn a_ledger_moves_with_its_topic() {
    let (mut rig, topic) = with_ledger();
    rig.start(3);
    rig.settle();
    let places = |id| {
        Vec::from_iter(
            rig.image.topic_by_id(id).unwrap().partitions.iter().map(|it| (it.leader, &it.replicas)),
        )
    };
    assert!(rig.held(3) > 80 && places(topic) == places(FIRST.topic));
}

#[test]
fn a_move_that_was_decided_before_a_pause_a_pin_or_an_election_is_refused() {
    let to = |nodes: [u32; 3]| Vec::from(nodes.map(NodeId));
    let place = vec![NewReplicas { index: FIRST.index, replicas: Some(to([0, 1, 2])) }];
    for (first, is_made) in [
        (Command::Balance(BalanceChange::Pause(false)), true),
        (Command::Balance(BalanceChange::Pause(true)), false),
        (Command::Place(vec![ReassignTopic { topic: FIRST.topic, partitions: place }]), false),
        (Command::TakeControl { node: NodeId(1), term: 2 }, false),
        (Command::DrainNode { node: NodeId(0), drained: true }, false),
    ] {
        let mut rig = even(3, 0);
        rig.start(3);
        let change = rig.balancer.change(FIRST, to([0, 1, 3]), MoveReason::Racks, &rig.image);
        rig.apply(first.clone());
        rig.apply(Command::Balance(change));
        assert_eq!(rig.held(3) == 1, is_made, "{first:?}");
        assert_eq!(snapshot::decode(&snapshot::encode(&rig.image)).unwrap(), rig.image);
    }
}

#[test]
fn an_evacuation_names_all_that_is_in_its_way_and_shrinks_only_what_it_may() {
    let mut rig = even(3, 0);
    rig.create(3, 3, 1.0);
    rig.create(3, 1, 1.0);
    rig.kill(2);
    let goal = Goal::Evacuate { node: NodeId(2), may_shrink: &|topic| topic == "t2" };
    let plan = plan(&rig.image, &ClusterLoads::default(), true, goal);
    let [few, offline] = &plan.obstacles(&rig.image)[..] else { panic!("{plan:?}") };
    assert!(few.contains("of t1 cannot move, because there are too few"), "{few}");
    assert!(offline.contains("of t3 cannot move, because they have no leader"), "{offline}");
    assert_eq!(Vec::from_iter(plan.moves.iter().map(|it| it.to.len())), [2; 3]);
}

#[test]
fn the_stored_bytes_stay_the_same() {
    let mut new = BalanceMove::new(vec![NodeId(4)], MoveReason::Dead(NodeId(3)));
    (new.automatic, new.bytes_per_second) = (Some((5, PartitionEpoch(6))), Some(7));
    let pin = BalanceChange::Pin { topic: FIRST.topic, indexes: 2..3, is_pinned: true };
    let changes = [
        BalanceChange::Enable { by_default: true },
        BalanceChange::Pause(true),
        pin,
        BalanceChange::Move(FIRST, new.clone()),
    ];
    let commands = changes.map(Command::Balance).into_iter().chain([Command::Place(Vec::new())]).collect();
    let of_move = [1, 0, 1, 4, 0, 3, 1, 5, 6, 1, 7];
    let expected = [&[5, 32, 0, 1, 32, 1, 1, 32, 2, 1, 2, 3, 1, 32, 3][..], &of_move, &[33, 0]].concat();
    assert_eq!(Entry { commands }.encode()[16..], expected);

    let mut image = Rig::new(0, 1, 0).image;
    image.balance.pinned.insert(FIRST);
    image.balance.moves.insert(FIRST, new);
    let bytes = snapshot::encode(&image);
    assert!(bytes[4] == 11 && bytes.ends_with(&[&[1, 0, 1, 1, 0, 1][..], &of_move].concat()));
    (image.balance, image.feature_level) = (Default::default(), FeatureLevel::VETO);
    let bytes = snapshot::encode(&image);
    assert_eq!((bytes[4], snapshot::decode(&bytes)), (10, Ok(image)));
}
