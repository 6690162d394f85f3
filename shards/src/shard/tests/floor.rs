//! Tests of disks that are below their floors.

use super::cluster::*;
use super::world::*;
use super::*;
use crate::log::storage::space::DiskSpace;
use crate::repair::Succession;

const FLOOR_BYTES: u64 = 1 << 30;

fn set_free(rig: &mut Rig, free_bytes: u64) {
    rig.free_bytes = free_bytes;
    if !rig.shard.replicas.storage.is_below_floor() {
        rig.shard.replicas.storage.set_space(&DiskSpace::new(1, 1 << 20, None, Some(FLOOR_BYTES)));
    }
    rig.handle(Input::Timeout);
}

fn set_full(world: &mut World, nodes: &[NodeId], is_full: bool) {
    for &node in nodes {
        set_free(world.rig(node), if is_full { FLOOR_BYTES / 2 } else { 2 * FLOOR_BYTES });
    }
    world.pass(if is_full { Duration::ZERO } else { 3 * SECOND });
}

#[test]
fn a_leader_refuses_producers_but_serves_internal_topics_and_deletions() {
    let (mut rig, internal) = (Rig::new(), PartitionId { topic: TopicId(8), ..partition(0) });
    rig.assign(0, Some(NODE), 0, PartitionConfig::default());
    let assignment = Assignment {
        partition: internal,
        leader: Some(NODE),
        leader_epoch: LeaderEpoch(0),
        partition_epoch: PartitionEpoch(0),
        replicas: vec![NODE],
        isr: vec![NODE],
        config: PartitionConfig::default(),
    };
    rig.revision += 1;
    rig.delta(vec![assignment], vec![]);
    rig.append(0, Acks::All, batch("before"));
    rig.run_disk();
    set_free(&mut rig, FLOOR_BYTES / 2);
    let (refused, deadline) = (rig.append(0, Acks::All, batch("refused")), rig.now + WAIT);
    assert_eq!(rig.error(refused), Some(PartitionError::StorageFull));
    let deletion = rig.op(0, Op::DeleteRecords { before: None, deadline });
    let reply_to = ReplyTo { shard: OTHER_SHARD, conn: ConnId(1), token: Token(99) };
    let op = Op::Append { acks: Acks::All, deadline, records: batch("commit") };
    rig.handle(Input::Mail(ShardMail::Op { reply_to, partition: internal, op }));
    rig.run_disk();
    assert_eq!(rig.base(99), Some(0));
    assert!(matches!(rig.answer(deletion), Some(Answer::Deleted(Ok(Offset(1))))));
    set_free(&mut rig, 2 * FLOOR_BYTES);
    rig.after(SECOND);
    let accepted = rig.append(0, Acks::All, batch("after"));
    rig.run_disk();
    assert_eq!(rig.base(accepted), Some(1));
}

#[test]
fn a_follower_leaves_the_isr_with_the_next_record_and_gets_only_the_log_start_until_it_has_room() {
    for by_quorum in [false, true] {
        let mut world = World::new(RecordLocation::Journal, 2);
        world.by_quorum = by_quorum;
        world.publish();
        set_full(&mut world, &[C], true);
        world.pass(20 * SECOND);
        assert_eq!(world.state.isr, ALL, "an idle partition keeps its replicas");
        world.write_numbered(2..4);
        world.pass(20 * SECOND);
        let end = world.replica(C, 0).log_end();
        world.write_numbered(4..8);
        let deadline = world.now() + WAIT;
        world.ask(A, Op::DeleteRecords { before: Some(Offset(1)), deadline });
        world.pass(20 * SECOND);
        assert_eq!(world.state.isr, [A, B]);
        assert_eq!((world.replica(C, 0).log_start(), world.replica(C, 0).log_end()), (Offset(1), end));
        set_full(&mut world, &[C], false);
        assert_eq!((&world.state.isr[..], world.replica(C, 0).log_end()), (&ALL[..], Offset(8)));
    }
}

#[test]
fn a_follower_that_catches_up_drops_what_was_under_way_when_its_disk_filled() {
    let mut world = World::new(RecordLocation::Journal, 2);
    world.cut_off(C);
    world.produce(Acks::Leader, keyed("missed")).unwrap();
    world.written.push("missed".into());
    world.pass(20 * SECOND);
    let sent = world.stats(A).bytes_out_catch_up;
    world.held.insert((A, C));
    world.cut_off.clear();
    world.pass(3 * SECOND);
    assert!(world.stats(A).bytes_out_catch_up > sent, "the record is under way");
    set_full(&mut world, &[C], true);
    world.held.clear();
    world.pass(20 * SECOND);
    assert_eq!(world.replica(C, 0).log_end(), Offset(2));
    set_full(&mut world, &[C], false);
    assert_eq!(world.state.isr, ALL);
    world.assert_whole();
}

#[test]
fn the_leader_refuses_producers_for_followers_that_the_isr_needs() {
    let mut world = World::new(RecordLocation::Journal, 1);
    set_full(&mut world, &[B, C], true);
    for acks in [Acks::All, Acks::Leader] {
        assert_eq!(world.produce(acks, keyed("refused")).err(), Some(PartitionError::StorageFull));
    }
    world.pass(20 * SECOND);
    assert_eq!(world.state.isr, ALL);
    set_full(&mut world, &[B, C], false);
    world.write("taken");
    world.assert_whole();
}

#[test]
fn the_report_of_a_follower_that_has_restarted_with_room_expires() {
    let mut world = World::new(RecordLocation::Journal, 1);
    set_full(&mut world, &[C], true);
    world.write_numbered(1..4);
    world.crash(&[C]);
    world.start_up(&[C]);
    world.pass(15 * SECOND);
    assert_eq!(world.state.isr, ALL);
}

#[test]
fn a_full_follower_at_the_high_watermark_gets_the_rest_and_enters_an_isr_that_is_too_small() {
    let mut world = World::new(RecordLocation::Journal, 2);
    world.crash(&[B]);
    world.cut_off(C);
    world.produce(Acks::Leader, keyed("unreplicated")).unwrap();
    world.pass(20 * SECOND);
    assert_eq!(world.state.isr, [A]);
    set_full(&mut world, &[C], true);
    world.cut_off.clear();
    world.pass(5 * SECOND);
    assert_eq!(world.state.isr, [A, C]);
}

#[test]
fn a_full_leader_passes_the_lead_with_the_first_record_that_it_refuses() {
    for by_quorum in [false, true] {
        let mut world = World::new(RecordLocation::Journal, 2);
        world.by_quorum = by_quorum;
        world.publish();
        set_full(&mut world, &[A], true);
        world.pass(20 * SECOND);
        assert_eq!(world.leader(), A, "an idle partition keeps its leader");
        assert_eq!(world.produce(Acks::All, keyed("refused")).err(), Some(PartitionError::StorageFull));
        world.pass(SECOND);
        world.write_numbered(2..4);
        assert_eq!((world.leader(), &world.state.isr[..]), (B, &[B, C][..]));
        set_full(&mut world, &[A], false);
        world.assert_whole();
    }
}

#[test]
fn a_full_leader_stays_unless_the_partition_could_then_take_records() {
    for (isr_min, full, leader) in [(2, &[A, B][..], A), (1, &ALL, A), (3, &[A], A), (1, &[A, B], C)] {
        let mut world = World::new(RecordLocation::Journal, 1);
        world.state.config.isr_min = isr_min;
        world.publish();
        set_full(&mut world, full, true);
        assert_eq!(world.produce(Acks::All, keyed("refused")).err(), Some(PartitionError::StorageFull));
        world.pass(20 * SECOND);
        assert_eq!(world.leader(), leader, "{full:?} are full, and {isr_min} are needed");
    }
}

#[test]
fn a_full_leader_waits_until_its_successor_has_all_and_stays_if_it_gets_room() {
    for gets_room in [false, true] {
        let mut world = World::new(RecordLocation::Journal, 1);
        world.held.extend([(A, B), (A, C)]);
        world.produce(Acks::Leader, keyed("unreplicated")).unwrap();
        world.written.push("unreplicated".into());
        set_full(&mut world, &[A], true);
        world.produce(Acks::Leader, keyed("refused")).unwrap_err();
        world.pass(SECOND);
        assert_eq!(world.leader(), A);
        if gets_room {
            set_full(&mut world, &[A], false);
        }
        world.held.clear();
        world.pass(SECOND);
        assert_eq!(world.leader(), if gets_room { A } else { B });
        set_full(&mut world, &[A], false);
        world.assert_whole();
    }
}

#[test]
fn a_full_follower_gets_no_lead_in_a_preferred_election() {
    for (full, isr) in [(&[B][..], &[A, C][..]), (&[B, C], &ALL), (&ALL, &ALL)] {
        let mut world = World::new(RecordLocation::Journal, 1);
        set_full(&mut world, full, true);
        world.succession = Some(Succession::new(Some(B), Vec::new(), false));
        world.publish();
        world.pass(40 * SECOND);
        assert_eq!((world.leader(), &world.state.isr[..]), (A, isr));
        set_full(&mut world, full, false);
        world.pass(5 * SECOND);
        assert_eq!(world.leader(), B);
    }
}
