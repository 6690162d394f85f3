//! Tests that nothing holds up the replacement of a dead node's replicas without need.

use highwater_shards::ids::{NodeId, PartitionId};

use super::rig::Rig;
use super::{even, filling, notes};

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
