//! Tests of a leader that drains before a planned change.

use super::cluster::*;
use super::world::*;
use super::*;
use crate::repair::Succession;

fn plan(world: &mut World, succession: Succession) {
    world.succession = Some(succession);
    world.publish();
}

/// Sends A a record with `acks=1`.
fn send(world: &mut World, text: &str) -> u64 {
    let deadline = world.now() + WAIT;
    let token = world.rig(A).op(0, Op::Append { acks: Acks::Leader, deadline, records: keyed(text) });
    world.run();
    token
}

/// Returns a cluster in which A drains for B, and has acknowledged a record that B lacks.
fn paused(is_stop: bool) -> World {
    let mut world = World::new(RecordLocation::Journal, 1);
    // B has the log as it was when the drain began only once its acknowledgement arrives.
    world.held.insert((B, A));
    send(&mut world, "first");
    world.held.insert((A, B));
    if !is_stop {
        plan(&mut world, Succession::new(Some(B), Vec::new(), false));
    }
    let token = send(&mut world, "second");
    assert_eq!(world.base(A, token), Some(2), "appends go on while the successor is behind");
    if is_stop {
        plan(&mut world, Succession::new(Some(B), Vec::new(), true));
    }
    world.held.remove(&(B, A));
    world.run();
    world.written.extend(["first".into(), "second".into()]);
    world
}

#[test]
fn the_lead_passes_once_the_successor_has_all_and_appends_wait_for_that() {
    let mut world = paused(false);
    let token = send(&mut world, "waits");
    world.pass(SECOND / 2);
    assert_eq!((world.leader(), world.rig(A).answer(token).is_none()), (A, true));
    world.held.clear();
    world.pass(Duration::ZERO);
    assert_eq!((world.leader(), world.error(A, token)), (B, Some(PartitionError::NotLeader)));
    world.assert_whole();
}

#[test]
fn a_change_is_put_off_after_a_second_and_the_appends_run_in_their_order() {
    let mut world = paused(false);
    let tokens = ["third", "fourth"].map(|text| send(&mut world, text));
    world.pass(SECOND);
    assert_eq!((world.leader(), tokens.map(|token| world.base(A, token))), (A, [Some(3), Some(4)]));
    world.held.clear();
    world.pass(4 * SECOND);
    assert_eq!(world.leader(), B);
    world.written.extend(["third".into(), "fourth".into()]);
    world.assert_whole();
}

#[test]
fn a_stop_while_a_move_waits_asks_only_for_the_lead() {
    let mut world = paused(true);
    plan(&mut world, Succession { move_waits: true, ..Succession::new(Some(B), Vec::new(), true) });
    assert_eq!(world.leader(), A);
    world.held.clear();
    world.pass(Duration::ZERO);
    assert_eq!(world.leader(), B);
    world.assert_whole();
}

#[test]
fn a_stop_goes_on_after_a_second_with_the_replica_that_has_most() {
    let mut world = paused(true);
    world.pass(SECOND / 2);
    assert_eq!(world.leader(), A);
    world.pass(SECOND / 2);
    assert_eq!(world.leader(), C);
    world.held.clear();
    world.assert_whole();
}

#[test]
fn appends_wait_for_as_long_as_the_request_may_be_granted() {
    let mut world = World::new(RecordLocation::Journal, 1);
    plan(&mut world, Succession::new(Some(B), Vec::new(), false));
    let token = send(&mut world, "waits");
    for _ in 0..8 {
        assert!(world.handovers.pop().is_some(), "the request is repeated");
        let later = world.now() + SECOND / 2;
        world.at(later);
    }
    assert!(world.rig(A).answer(token).is_none());
    world.succession = None;
    world.publish();
    world.pass(Duration::ZERO);
    assert_eq!((world.leader(), world.base(A, token)), (A, Some(1)));
}

#[test]
fn a_replica_is_dropped_only_when_those_that_stay_have_flushed() {
    let mut world = World::new(RecordLocation::Journal, 1);
    world.slow_disks.insert(C);
    send(&mut world, "first");
    plan(&mut world, Succession::new(Some(B), vec![B, C], false));
    world.pass(SECOND / 2);
    assert_eq!(world.leader(), A);
    world.slow_disks.clear();
    world.pass(Duration::ZERO);
    assert_eq!(world.leader(), B);
}
