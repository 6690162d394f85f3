//! Tests of records that no replica has: the error that names them, and the command that gives them up.

use super::cluster::*;
use super::damage::*;
use super::world::*;
use super::*;
use crate::repair::{RepairState, ShardCommand};

fn damaged(from: u64, to: Option<u64>) -> Result<Vec<String>, PartitionError> {
    Err(PartitionError::Damaged { from: Offset(from), to: to.map(Offset) })
}

#[test]
fn records_that_no_replica_has_are_an_error_with_their_range_until_they_are_given_up() {
    for replicas in [&[A][..], &ALL] {
        for (damage, lost) in [
            (InjectedDamage::Record, 14..15),
            (InjectedDamage::Frame, 14..15),
            (InjectedDamage::Cut, 14..20),
            (InjectedDamage::Removed, 10..20),
        ] {
            println!("{damage:?} on {replicas:?}");
            let mut world = World::of(RecordLocation::Segments, 35, replicas, |_| {});
            world.verify(replicas);
            replicas.iter().for_each(|&node| world.damage_segment(node, &numbered(14), damage));
            assert_eq!(world.consume(), Err(PartitionError::StorageFailed));
            world.pass(10 * SECOND);
            assert_eq!(world.consume(), damaged(lost.start, Some(lost.end)));
            assert_eq!(world.repair_stats(world.leader()).replicas[0].state, RepairState::Unrepairable);
            world.write("more");
            assert_eq!(world.consume_from(20).unwrap(), world.written[20..]);
            world.accept_loss();
            assert_eq!(world.repair_stats(world.leader()).lost_offsets, lost.end - lost.start);
            world.written.drain(lost.start as usize..lost.end as usize);
            world.assert_whole();
        }
    }
}

#[test]
fn a_lost_record_does_not_make_a_later_damage_a_loss() {
    for number in [4, 24] {
        let mut world = World::new(RecordLocation::Segments, 35);
        world.verify(&ALL);
        ALL.into_iter().for_each(|node| world.damage_segment(node, &numbered(14), InjectedDamage::Record));
        world.verify(&ALL);
        world.pass(10 * SECOND);
        assert_eq!(world.consume_from(14), damaged(14, Some(15)));
        // The hole stays open while its suppliers are away.
        let leader = world.leader();
        let followers: Vec<_> = ALL.into_iter().filter(|&node| node != leader).collect();
        world.crash(&followers);
        world.damage_segment(leader, &numbered(number), InjectedDamage::Record);
        world.verify(&[leader]);
        assert_eq!(world.consume_from(number), Err(PartitionError::StorageFailed));
        assert_eq!(world.consume_from(14), damaged(14, Some(15)));
    }
}

#[test]
fn a_lost_record_fails_the_reads_of_each_hole_in_its_segment() {
    let mut world = World::new(RecordLocation::Segments, 35);
    world.verify(&ALL);
    for (node, number) in [(A, 12), (A, 14), (B, 14), (C, 14), (A, 17)] {
        world.damage_segment(node, &numbered(number), InjectedDamage::Record);
    }
    world.verify(&ALL);
    world.pass(10 * SECOND);
    for from in [12, 14, 17] {
        assert_eq!(world.consume_from(from), damaged(from, Some(from + 1)));
    }
    world.accept_loss();
    world.written.remove(14);
    world.assert_whole();
}

#[test]
fn a_hole_that_was_never_committed_does_not_make_a_committed_one_a_loss() {
    let mut world = World::new(RecordLocation::Segments, 15);
    world.crash(&[B, C]);
    for number in 15..19 {
        world.produce(Acks::Leader, keyed(&numbered(number))).unwrap();
    }
    world.verify(&[A]);
    [12, 15]
        .into_iter()
        .for_each(|number| world.damage_segment(A, &numbered(number), InjectedDamage::Record));
    world.verify(&[A]);
    // This puts the truncation off.
    world.may_not_lead = Some(A);
    world.tell_capabilities(A);
    world.start_up(&[B, C]);
    assert!(world.pass_until(WAIT, |cluster| cluster.replica(A, 0).repairability.is_unrepairable()));
    assert_eq!((world.leader(), world.consume()), (A, Err(PartitionError::StorageFailed)));
}

#[test]
fn a_last_stable_offset_within_records_that_were_given_up_fails_no_read() {
    let mut world = World::of(RecordLocation::Segments, 14, &[A], |_| {});
    world.rig(A).send(super::transactions::P, 0, "<txn>");
    world.write_numbered(15..35);
    world.verify(&[A]);
    world.damage_segment(A, &numbered(12), InjectedDamage::Removed);
    world.verify(&[A]);
    world.pass(10 * SECOND);
    world.accept_loss();
    assert_eq!(world.repair_stats(A).lost_offsets, 10);
    assert_eq!(world.replica(A, 0).last_stable(), Offset(14));
    let answer = world.ask(A, Op::Committed(Box::new(read(10, 0))));
    assert!(matches!(&answer, Answer::Read(Ok(out)) if out.records.is_empty()), "{answer:?}");
    world.rig(A).end(super::transactions::P, crate::transaction::Outcome::Abort);
    world.pass(SECOND);
    world.written.drain(10..19);
    assert_eq!(world.consume().unwrap(), world.written);
}

#[test]
fn damage_to_the_journal_of_the_only_replica_is_an_error_until_the_loss_is_accepted() {
    for (damage, to) in
        [(InjectedDamage::Record, Some(6)), (InjectedDamage::Chunk, Some(6)), (InjectedDamage::Cut, None)]
    {
        let mut world = World::of(RecordLocation::Journal, 10, &[A], |_| {});
        world.damage_journal(A, &numbered(5), damage);
        for _ in 0..2 {
            world.crash(&[A]);
            world.start_up(&[A]);
            world.pass(2 * SECOND);
            assert_eq!(world.consume(), damaged(5, to), "{damage:?}");
        }
        world.accept_loss();
        world.written.drain(5..to.unwrap_or(10) as usize);
        world.write("more");
        world.assert_whole();
    }
}

#[test]
fn a_shard_rests_while_only_an_operator_can_help() {
    let mut world = World::of(RecordLocation::Segments, 35, &[A], |_| {});
    world.damage_segment(A, &numbered(14), InjectedDamage::Removed);
    world.verify(&[A]);
    world.pass(WAIT);
    let (timeouts, before) = (world.timeouts, world.repair_stats(A));
    world.pass(WAIT);
    assert!(world.timeouts - timeouts < 20, "{} timeouts", world.timeouts - timeouts);
    assert_eq!((before.unrepairable_replicas, world.repair_stats(A)), (1, before));
}

#[test]
fn records_are_not_called_lost_while_a_replica_that_may_have_them_is_away() {
    let mut world = World::new(RecordLocation::Segments, 35);
    world.crash(&[C]);
    [A, B].into_iter().for_each(|node| world.damage_segment(node, &numbered(14), InjectedDamage::Record));
    world.verify(&[A, B]);
    world.direct(B, ShardCommand::AcceptLoss(partition(0)));
    world.pass(WAIT);
    assert_eq!(world.consume(), Err(PartitionError::StorageFailed));
    assert_eq!(world.repair_stats(A).replicas[0].waits_for, [C]);
    world.start_up(&[C]);
    world.assert_whole();
}

#[test]
fn if_all_replicas_may_have_lost_their_end_an_operator_lets_the_longest_log_lead() {
    let mut world = World::new(RecordLocation::Journal, 10);
    world.crash(&[C, B, A]);
    for (node, number) in [(A, 4), (B, 8), (C, 6)] {
        world.damage_journal(node, &numbered(number), InjectedDamage::Cut);
    }
    world.start_up(&ALL);
    world.pass(2 * WAIT);
    assert_eq!(world.consume(), damaged(4, None));
    world.accept_loss();
    assert_eq!((world.leader(), world.consume()), (B, Ok(world.written[..8].to_vec())));
    world.written.truncate(8);
    world.assert_whole();
}

#[test]
fn deleted_records_are_no_loss_to_a_sole_replica_that_has_forgotten_its_log_start() {
    let mut world = World::of(RecordLocation::Segments, 25, &[A], |_| {});
    world.delete_before(20);
    // The journal gives up the file that has the deletion.
    for first in [25, 45, 65] {
        world.write_numbered(first..first + 20);
        world.verify(&[A]);
    }
    world.stop(&[A]);
    world.files(A).remove(&FileName::Checkpoint);
    world.start_up(&[A]);
    world.written.drain(..20);
    world.assert_whole();
}

#[test]
fn an_older_checkpoint_does_not_cost_a_single_replica_the_segments_that_were_compacted_since() {
    let mut world = World::of(RecordLocation::Compacted, 0, &[A], |_| {});
    world.uncompacted.insert(A);
    world.publish();
    ["a=1", "b=1", "a=2", "c=1", "b=2", "c=", "d=1", "d=2"].into_iter().for_each(|text| world.write(text));
    world.stop(&[A]);
    let older = world.files(A)[&FileName::Checkpoint].clone();
    world.uncompacted.clear();
    world.start_up(&[A]);
    world.churn();
    world.stop(&[A]);
    world.files(A).insert(FileName::Checkpoint, older);
    world.start_up(&[A]);
    // This also replaces the journal's files.
    world.verify(&[A]);
    world.pass(10 * SECOND);
    assert!(matches!(world.consume(), Err(PartitionError::Damaged { .. })));
    // A rebuild shows that the files still have the records.
    world.stop(&[A]);
    world.files(A).remove(&FileName::Checkpoint);
    world.start_up(&[A]);
    world.assert_table(&["a=2", "b=2", "d=2"]);
}
