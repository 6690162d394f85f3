//! Tests that nothing holds up the replacement of a dead node's replicas without need.

use highwater_metadata::balance::{Measure, MoveReason};
use highwater_shards::ids::{NodeId, PartitionId};

use super::rig::Rig;
use super::{even, filling, notes};
use crate::balancing::PlannedMove;

fn held_by(rig: &Rig, node: u32) -> impl Iterator<Item = PartitionId> {
    rig.states().filter(move |(_, state)| state.replicas.contains(&NodeId(node))).map(|(id, _)| id)
}

#[test]
fn partitions_whose_leaders_do_not_serve_hold_up_no_others() {
    let mut rig = even(5, 0);
    rig.unserved = held_by(&rig, 1).take(12).collect();
    rig.kill(1);
    rig.run(130);
    rig.settle();
    assert_eq!(Vec::from_iter(held_by(&rig, 1)), rig.unserved);
    assert!(rig.image.balance.moves.is_empty() && notes(&rig).contains("no leader"), "{}", notes(&rig));
    rig.unserved.clear();
    rig.settle();
    assert_eq!(rig.held(1), 0);
}

#[test]
fn moves_whose_leaders_stop_serving_make_room_for_others() {
    let mut rig = filling();
    (rig.unserved, rig.copies_finish) = (held_by(&rig, 3).collect(), true);
    rig.settle();
    assert!(rig.held(3) > 40, "{}", rig.held(3));
}

#[test]
fn a_leader_that_one_report_lacks_keeps_the_place_of_its_move() {
    let mut rig = filling();
    rig.unserved = held_by(&rig, 3).collect();
    rig.run(10);
    rig.unserved.clear();
    rig.run(60);
    assert_eq!(rig.held(3), 2);
}

#[test]
fn a_replacement_that_becomes_possible_does_not_wait_for_the_rest_of_the_plan() {
    let mut rig = Rig::new(0, 8, 0);
    rig.create(240, 3, 1.0);
    rig.settle();
    rig.damaged = held_by(&rig, 1).take(1).collect();
    rig.kill(1);
    (8..11).for_each(|node| rig.start(node));
    for _ in 0..100 {
        if rig.held(1) > 1 {
            rig.run(5);
        }
    }
    let (held, planned) = (rig.held(1), rig.balancer.status(&rig.image).planned);
    assert!(held == 1 && planned > 40, "the situation was not reached: {held} held, {planned} planned");
    rig.damaged.clear();
    rig.run(20);
    assert_eq!(rig.held(1), 0);
}

#[test]
fn a_replacement_that_waits_for_its_leader_keeps_its_place_on_its_destination() {
    let mut rig = even(3, 0);
    (3..6).for_each(|node| rig.start(node));
    rig.balancer.config.moves_max = 1;
    let planned = |leader: u32, nth: usize, to: u32, reason: MoveReason| {
        let mut led = rig.states().filter(|(_, state)| state.leader == Some(NodeId(leader)));
        let (partition, state) = led.nth(nth).unwrap();
        let to = state.replicas.iter().map(|node| if node.0 == 2 { NodeId(to) } else { *node }).collect();
        PlannedMove { partition, from: state.replicas.clone(), to, reason, bytes: 0 }
    };
    let (dead, uneven) = (MoveReason::Dead(NodeId(2)), MoveReason::Above(NodeId(2), Measure::Bytes));
    let queue =
        [planned(0, 0, 3, dead), planned(0, 1, 4, dead), planned(1, 0, 4, uneven), planned(1, 1, 5, uneven)];
    rig.balancer.queue = queue.into();
    let begun = rig.balancer.take_next_moves(&rig.image);
    assert_eq!(Vec::from_iter(begun.iter().flat_map(PlannedMove::adding)), [NodeId(3), NodeId(5)]);
}
