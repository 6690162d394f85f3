//! Tests of disks that stand still.

use super::cluster::*;
use super::world::*;
use super::*;

/// Stalls these disks, and returns the token of a record that is sent to A then.
fn stall(world: &mut World, nodes: &[NodeId]) -> u64 {
    world.slow_disks.extend(nodes);
    // Their metadata logs are on the same disks.
    world.deaf.extend(nodes);
    let deadline = world.now() + WAIT;
    world.rig(A).op(0, Op::Append { acks: Acks::All, deadline, records: keyed("waits") })
}

fn resume(world: &mut World) {
    world.slow_disks.clear();
    world.deaf.clear();
    world.publish();
    world.written.insert(1, "waits".into());
    world.assert_whole();
}

#[test]
fn a_follower_whose_disk_stands_still_leaves_the_isr_within_a_second_and_returns() {
    let mut world = World::new(RecordLocation::Journal, 1);
    let token = stall(&mut world, &[C]);
    world.pass(SECOND / 2);
    assert_eq!(world.base(A, token), None);
    world.pass(SECOND / 2);
    assert_eq!((world.base(A, token), &world.state.isr[..]), (Some(1), &[A, B][..]));
    resume(&mut world);
}

#[test]
fn a_leader_whose_disk_stands_still_is_replaced_within_a_second() {
    for by_quorum in [false, true] {
        let mut world = World::new(RecordLocation::Journal, 1);
        world.by_quorum = by_quorum;
        world.publish();
        let token = stall(&mut world, &[A]);
        world.pass(SECOND);
        assert_eq!(world.error(A, token), Some(PartitionError::NotLeader));
        assert_eq!((world.leader(), &world.state.isr[..]), (B, &[B, C][..]));
        let deadline = world.now() + WAIT;
        world.pass(SECOND);
        let late = world.ask(A, Op::Append { acks: Acks::All, deadline, records: keyed("late") });
        assert!(matches!(late, Answer::Appended(Err(PartitionError::NotLeader))), "{late:?}");
        world.write("more");
        resume(&mut world);
    }
}

#[test]
fn nothing_moves_if_the_others_are_no_better() {
    for stalled in [&ALL[..], &[B, C]] {
        let mut world = World::new(RecordLocation::Journal, 1);
        let token = stall(&mut world, stalled);
        world.deaf.clear();
        world.pass(5 * SECOND);
        assert_eq!((world.leader(), &world.state.isr[..]), (A, &ALL[..]), "{stalled:?}");
        world.slow_disks.clear();
        world.pass(SECOND);
        assert_eq!(world.base(A, token), Some(1));
    }
}

#[test]
fn a_process_that_was_paused_during_a_flush_does_not_blame_its_disk() {
    let mut world = World::new(RecordLocation::Journal, 1);
    let token = stall(&mut world, &[A]);
    world.run();
    let later = world.now() + 3 * SECOND;
    world.at(later);
    world.slow_disks.clear();
    world.pass(SECOND);
    assert_eq!((world.base(A, token), world.leader()), (Some(1), A));
}
