//! Tests of replicas that skip a part of the log, because it was deleted or compacted while they were behind.

use super::cluster::*;
use super::transactions::P;
use super::world::*;
use super::*;
use crate::batch::BatchProducer;
use crate::ids::Sequence;
use crate::repair::Veto;
use crate::transaction::Outcome::{Abort, Commit};

#[test]
fn a_follower_that_a_deletion_overtakes_keeps_no_transaction_open() {
    let mut world = World::new(RecordLocation::Segments, 0);
    world.crash(&[C]);
    world.rig(A).send(P, 0, "a");
    world.write_numbered(0..15);
    world.rig(A).end(P, Commit);
    world.write_numbered(15..25);
    world.rig(A).handle(Input::Control(FromControl::CatchUpLimit(Some(300))));
    world.start_up(&[C]);
    world.pass(SECOND);
    assert!((1..15).contains(&world.ends(C, 0).2), "C has the record and lacks its marker");
    world.delete_before(24);
    world.written.drain(..22);
    world.assert_whole();
}

#[test]
fn a_disk_read_that_a_deletion_overtakes_is_out_of_range() {
    let mut world = World::new(RecordLocation::Segments, 35);
    world.verify(&ALL);
    let (now, deletion) = (world.now(), world.deletion(15));
    let rig = world.rig(A);
    // The rig runs the disk's operations only after its own next call.
    let reply_to = ReplyTo { shard: OTHER_SHARD, conn: ConnId(1), token: Token(0) };
    rig.shard.handle(now, Input::Mail(ShardMail::Op { reply_to, partition: partition(0), op: read(3, 0) }));
    rig.op(0, deletion);
    assert_eq!(rig.error(0), Some(PartitionError::OffsetOutOfRange));
}

#[test]
fn a_log_without_records_keeps_its_start_in_a_crash() {
    let mut world = World::of(RecordLocation::Journal, 5, &[A, B], |_| {});
    world.delete_before(5);
    world.reassign(&ALL);
    world.pass(SECOND);
    assert_eq!(world.ends(C, 0).0, 5);
    world.crash(&[C]);
    world.cut_off(C);
    world.start_up(&[C]);
    assert_eq!(world.ends(C, 0).0, 5);
}

/// Returns a batch of one record from an idempotent producer.
fn sent(sequence: u32) -> Bytes {
    let producer = BatchProducer { id: P.id, epoch: P.epoch, base_sequence: Sequence(sequence) };
    BatchBuilder::new().producer(producer).record(1000, None, Some(b"a")).build()
}

#[test]
fn a_log_that_starts_anew_does_not_take_the_retry_of_a_lost_batch_for_a_duplicate() {
    let mut world = World::new(RecordLocation::Journal, 0);
    assert_eq!(world.produce(Acks::All, sent(0)), Ok(0));
    world.pass(SECOND);
    world.cut_off(A);
    assert_eq!(world.produce(Acks::Leader, sent(1)), Ok(1));
    world.crash(&[A]);
    world.cut_off.clear();
    world.write("other");
    world.delete_before(2);
    world.start_up(&[A]);
    world.pass(SECOND);
    world.lead(A);
    world.pass(SECOND);
    assert_eq!(world.produce(Acks::All, sent(1)), Ok(2));
}

#[test]
fn a_producer_goes_on_at_a_replica_that_was_away_while_its_last_records_came_and_went() {
    for restarts in [false, true] {
        let mut world = World::new(RecordLocation::Journal, 0);
        assert_eq!(world.produce(Acks::All, sent(0)), Ok(0));
        world.crash(&[C]);
        assert_eq!(world.produce(Acks::All, sent(1)), Ok(1));
        world.delete_before(2);
        world.start_up(&[C]);
        world.pass(SECOND);
        if restarts {
            world.crash(&[C]);
            world.start_up(&[C]);
            world.pass(SECOND);
        }
        world.lead(C);
        assert_eq!(world.produce(Acks::All, sent(2)), Ok(2));
    }
}

/// Returns a cluster in which C is down and no replica any more. It has an aborted record and a deleted key, and A has
/// removed their marker and tombstone.
pub(super) fn with_a_stale_log(replicas: &[NodeId]) -> World {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.write("a=kept");
    world.write("d=deleted");
    world.rig(A).send(P, 0, "k=aborted");
    world.pass(SECOND);
    world.crash(&[C]);
    world.reassign(replicas);
    world.rig(A).end(P, Abort);
    world.write("d=");
    // The last batch of a producer stays.
    world.rig(A).send(P, 1, "p=committed");
    world.rig(A).end(P, Commit);
    world.churn();
    world.churn();
    assert!(!world.consume().unwrap().contains(&"d=".into()));
    world
}

#[test]
fn a_stale_log_is_recopied_when_its_partition_is_moved_back_after_a_compaction() {
    for (replicas, restarts) in [(&[A, B][..], false), (&[A, B], true), (&[A], false)] {
        let mut world = with_a_stale_log(replicas);
        if restarts {
            world.verify(replicas);
            world.crash(replicas);
            world.start_up(replicas);
        }
        world.reassign(&ALL);
        world.start_up(&[C]);
        world.assert_table(&["a=kept", "p=committed"]);
    }
}

/// C had seen the end of the transaction, and the recopied log has neither its record nor its marker.
#[test]
fn a_recopy_reopens_no_transaction_that_began_before_the_log_start() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.rigs.values_mut().for_each(|rig| rig.shard.replicas.partitions.set_producer_expiry(3 * SECOND));
    world.rig(A).send(P, 0, "k=1");
    world.write("a=kept");
    world.delete_before(1);
    world.rig(A).end(P, Abort);
    world.churn();
    world.verify(&ALL);
    world.churn();
    world.crash(&[C]);
    world.churn();
    world.verify(&[A, B]);
    world.crash(&[A, B]);
    world.start_up(&[A, B]);
    world.pass(SECOND);
    world.start_up(&[C]);
    world.assert_table(&["a=kept"]);
}

#[test]
fn an_empty_log_keeps_no_transaction_open_whose_marker_the_leader_may_have_removed() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.rigs.values_mut().for_each(|rig| rig.shard.replicas.partitions.set_producer_expiry(3 * SECOND));
    world.rig(A).send(P, 0, "k=1");
    world.pass(SECOND);
    world.delete_before(1);
    world.verify(&ALL);
    world.crash(&[C]);
    world.reassign(&[A, B]);
    world.rig(A).end(P, Abort);
    world.write("a=kept");
    world.churn();
    world.verify(&[A, B]);
    world.churn();
    world.reassign(&ALL);
    world.start_up(&[C]);
    world.assert_table(&["a=kept"]);
}

/// A has dropped the transaction's record for a later one, and then its marker. B has compacted less, and has both.
#[test]
fn a_copy_from_two_leaders_keeps_no_transaction_open() {
    for is_repaired in [false, true] {
        let mut world = World::of(RecordLocation::Compacted, 0, &[A, B], |_| {});
        // The last batch of a producer stays until that expires.
        world.rigs.values_mut().for_each(|rig| rig.shard.replicas.partitions.set_producer_expiry(3 * SECOND));
        world.rig(A).send(P, 0, "k=1");
        (b'a'..b'j').for_each(|key| world.write(&format!("{}=kept", char::from(key))));
        world.rig(A).end(P, Commit);
        world.churn();
        world.verify(&[A, B]);
        world.churn();
        world.uncompacted.insert(B);
        world.publish();
        world.write("k=2");
        world.churn();
        world.verify(&[A, B]);
        world.churn();
        if is_repaired {
            // A then forgets how far it had compacted.
            world.damage_segment(A, "a=kept", super::damage::InjectedDamage::Record);
            world.verify(&[A]);
            world.churn();
        }
        world.lead(B);
        world.rig(B).handle(Input::Control(FromControl::CatchUpLimit(Some(300))));
        world.reassign(&ALL);
        assert!(world.pass_until(10 * SECOND, |cluster| cluster.ends(C, 0).2 > 0));
        assert!(world.ends(C, 0).2 <= 10);
        world.lead(A);
        world.pass(10 * SECOND);
        world.lead(C);
        world.pass(SECOND);
        assert_eq!(world.replica(C, 0).last_stable(), world.replica(C, 0).high_watermark());
    }
}

/// C has the tombstone, but has not applied it. A copy of its log that another leader completes would keep the key.
#[test]
fn a_returning_replica_keeps_no_record_whose_tombstone_the_others_have_removed() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.uncompacted.insert(C);
    world.publish();
    ["a=kept", "d=deleted", "d="].into_iter().for_each(|text| world.write(text));
    world.churn();
    world.churn();
    world.crash(&[C]);
    world.reassign(&[A, B]);
    world.pass(3 * SECOND);
    assert!(!world.consume().unwrap().contains(&"d=".into()));
    world.added = Some(C);
    world.reassign(&ALL);
    world.start_up(&[C]);
    world.pass(3 * SECOND);
    assert!(world.state.isr.contains(&C));
    world.lead(C);
    assert!(!world.consume().unwrap().contains(&"d=deleted".into()));
    world.assert_table(&["a=kept"]);
}

/// C has acknowledged its log, so its leader may have proposed it for the ISR, whatever C has heard of that.
fn assert_kept_after_a_broken_stream(mut world: World) {
    let end = world.replica(world.leader(), 0).log_end();
    assert_eq!(world.replica(C, 0).log_end(), end);
    assert!(!world.state.isr.contains(&C));
    world.cut_off(C);
    world.cut_off.clear();
    assert!(!world.pass_until(5 * SECOND, |cluster| cluster.replica(C, 0).log_end() < end));
}

#[test]
fn an_added_replica_that_leaves_the_elr_keeps_the_log_that_it_has_acknowledged() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.uncompacted.insert(C);
    world.publish();
    world.churn();
    world.stop(&[C, A, B]);
    world.start_up(&[B, A]);
    world.pass(3 * SECOND);
    let leader = world.leader();
    world.deaf.insert(leader);
    world.start_up(&[C]);
    world.pass(SECOND);
    world.added = Some(C);
    world.publish();
    assert_kept_after_a_broken_stream(world);
}

/// Beside a release that does not say how far it has compacted, the leader waits for nobody.
#[test]
fn an_added_replica_keeps_the_log_that_it_has_acknowledged_while_its_leader_compacts() {
    let mut world =
        World::of(RecordLocation::Compacted, 0, &[A, B], |cluster| cluster.repairing = [A, C].into());
    world.uncompacted.insert(C);
    world.added = Some(C);
    world.reassign(&ALL);
    world.deaf.insert(A);
    world.churn();
    assert_kept_after_a_broken_stream(world);
}

#[test]
fn a_stale_log_is_also_recopied_from_a_restarted_leader_that_only_copied_the_compacted_log() {
    let mut world = with_a_stale_log(&[A]);
    world.uncompacted.insert(B);
    world.reassign(&[A, B]);
    world.verify(&[A, B]);
    world.crash(&[A, B]);
    world.start_up(&[B, A]);
    world.pass(SECOND);
    assert_eq!(world.leader(), B);
    world.reassign(&ALL);
    world.start_up(&[C]);
    world.assert_table(&["a=kept", "p=committed"]);
}

/// Begins a `read_committed` read on a follower, with token 0. Returns its disk operation, which is not carried out.
fn hold_committed_read(rig: &mut Rig, offset: u64) -> DiskOp {
    let mut op = read(offset, 0);
    if let Op::Read { from_follower, .. } = &mut op {
        *from_follower = true;
    }
    let op = Op::Committed(Box::new(op));
    let reply_to = ReplyTo { shard: OTHER_SHARD, conn: ConnId(1), token: Token(0) };
    rig.shard.handle(rig.now, Input::Mail(ShardMail::Op { reply_to, partition: partition(0), op }));
    let Some(Output::Disk(held @ DiskOp::Read { .. })) = rig.shard.poll_output() else {
        panic!("the records are in memory");
    };
    held
}

#[test]
fn a_disk_read_that_an_unclean_election_overtakes_delivers_no_open_transaction() {
    let mut world = World::new(RecordLocation::Segments, 0);
    world.rig(A).send(P, 0, "aborted");
    world.write_numbered(0..25);
    world.cut_off(B);
    world.state.isr = vec![A, C];
    world.publish();
    world.rig(A).end(P, Abort);
    world.pass(SECOND);
    world.verify(&[C]);
    assert_eq!(world.replica(C, 0).last_stable(), Offset(27));
    let held = hold_committed_read(world.rig(C), 0);
    world.veto = Some((LeaderEpoch(1), Veto::Overruled));
    world.lead(B);
    world.produce(Acks::Leader, keyed("other")).unwrap();
    world.cut_off.clear();
    world.pass(SECOND);
    assert_eq!(world.replica(C, 0).last_stable(), Offset::ZERO, "C has lost the marker");
    let rig = world.rig(C);
    let event = rig.do_disk(held);
    rig.handle(Input::Disk(event));
    let Some(Answer::Read(Ok(out))) = rig.answer(0) else { panic!("the read has failed") };
    assert_eq!(out.records, Vec::<Bytes>::new());
}

#[test]
fn a_disk_read_that_a_recopying_overtakes_delivers_no_aborted_record() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.uncompacted.insert(C);
    world.publish();
    world.write("a=kept");
    world.rig(A).send(P, 0, "k=aborted");
    world.rig(A).end(P, Abort);
    world.write("d=deleted");
    world.pass(SECOND);
    world.verify(&ALL);
    world.crash(&[C]);
    world.reassign(&[A, B]);
    world.write("d=");
    world.churn();
    world.churn();
    world.reassign(&ALL);
    // C begins the read before it hears that its log is stale.
    world.cut_off.insert(C);
    world.start_up(&[C]);
    world.cut_off.clear();
    assert_eq!(world.replica(C, 0).last_stable(), Offset(4));
    let held = hold_committed_read(world.rig(C), 1);
    world.rig(C).held_rewrites = Some(Vec::new());
    world.pass(SECOND);
    assert_eq!(world.replica(C, 0).derived_end(), Some(Offset::ZERO), "C has forgotten the abort");
    let rig = world.rig(C);
    let event = rig.do_disk(held);
    rig.handle(Input::Disk(event));
    assert_eq!(rig.error(0), Some(PartitionError::NotLeader));
    rig.release_rewrites();
    world.assert_table(&["a=kept"]);
}

#[test]
fn a_tombstone_stays_until_a_replica_that_is_away_has_it_too() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.write("a=kept");
    world.write("d=deleted");
    world.crash(&[C]);
    world.write("d=");
    world.churn();
    world.churn();
    assert_eq!(world.consume().unwrap()[..2], ["a=kept", "d="]);
    world.start_up(&[C]);
    world.assert_table(&["a=kept"]);
    for node in ALL {
        world.lead(node);
        world.pass(SECOND);
        assert_eq!(world.consume().unwrap()[..2], ["a=kept", "z=0"], "no new record is needed for that");
    }
}

#[test]
fn a_tombstone_that_is_damaged_here_and_removed_elsewhere_brings_no_key_back() {
    for down in [&[A][..], &[C, B, A]] {
        let mut world = World::new(RecordLocation::Compacted, 0);
        world.write("d=deleted");
        let batch = crate::batch::BatchBuilder::new().record(1000, Some(b"d"), None);
        world.produce(Acks::All, batch.record(1000, Some(b"m"), Some(b"m=beside")).build()).unwrap();
        world.churn();
        world.churn();
        world.verify(&[B, C]);
        world.crash(down);
        // The journal then brings back the record that compaction had removed.
        world.files(A).remove(&crate::log::disk::FileName::Checkpoint);
        world.damage_journal(A, "m=beside", super::damage::InjectedDamage::Record);
        world.start_up(&ALL[..down.len()]);
        world.pass(3 * SECOND);
        world.assert_table(&["m=beside"]);
    }
}

#[test]
fn nor_does_one_that_is_found_damaged_before_a_restarted_replica_has_compacted_again() {
    for leader in [A, B] {
        let mut world = World::new(RecordLocation::Compacted, 0);
        world.write("d=deleted");
        (0..5).for_each(|_| world.write("z=0"));
        let batch = crate::batch::BatchBuilder::new().record(1000, Some(b"d"), None);
        world.produce(Acks::All, batch.record(1000, Some(b"m"), Some(b"m=beside")).build()).unwrap();
        world.churn();
        world.churn();
        world.verify(&[B, C]);
        world.crash(&[A]);
        world.files(A).retain(|file, _| matches!(file, crate::log::disk::FileName::Journal(_)));
        world.uncompacted.insert(A);
        world.start_up(&[A]);
        world.pass(3 * SECOND);
        world.lead(leader);
        world.damage_segment(A, "m=beside", super::damage::InjectedDamage::Record);
        world.verify(&[A]);
        world.pass(3 * SECOND);
        world.assert_table(&["m=beside"]);
    }
}

#[test]
fn nor_does_a_repair_from_a_replica_whose_compaction_a_crash_has_undone() {
    for records in 6..16 {
        let mut world = World::new(RecordLocation::Compacted, 0);
        ["a=kept", "d=deleted"].into_iter().for_each(|text| world.write(text));
        (0..5).for_each(|_| world.write("z=0"));
        world.write("d=");
        for _ in 0..records {
            world.write("z=0");
            world.pass(SECOND / 10);
        }
        world.verify(&[B, C]);
        world.crash(&[A]);
        world.uncompacted.insert(A);
        world.start_up(&[A]);
        world.pass(3 * SECOND);
        world.lead(A);
        world.damage_segment(B, "a=kept", super::damage::InjectedDamage::Removed);
        world.verify(&[B]);
        world.assert_table(&["a=kept"]);
    }
}

#[test]
fn followers_that_must_recopy_first_give_the_leader_what_it_lacks() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.uncompacted.extend([B, C]);
    world.stop(&[B, C]);
    world.start_up(&[B, C]);
    world.pass(SECOND);
    let table = ["a=first", "b=second", "c=third", "d=fourth"];
    table.into_iter().for_each(|text| world.write(text));
    world.churn();
    world.churn();
    // After a restart, A has to assume that it has removed tombstones as far as it has compacted.
    world.stop(&ALL);
    for (node, text) in ALL.into_iter().zip(&table[1..]) {
        world.damage_segment(node, text, super::damage::InjectedDamage::Record);
    }
    world.start_up(&ALL);
    world.pass(SECOND);
    world.lead(A);
    world.verify(&[B, C]);
    world.pass(10 * SECOND);
    world.assert_table(&table);
}

#[test]
fn a_deletion_is_answered_once_it_is_on_every_disk_and_a_repeated_one_no_sooner() {
    for slow in ALL {
        let mut world = World::new(RecordLocation::Journal, 5);
        world.slow_disks.insert(slow);
        let tokens = [world.deletion(3), world.deletion(3)].map(|op| {
            let token = world.rig(A).op(0, op);
            world.pass(SECOND);
            token
        });
        assert!(tokens.iter().all(|&token| world.rig(A).answer(token).is_none()), "{slow}");
        world.slow_disks.clear();
        world.pass(SECOND);
        for token in tokens {
            assert!(matches!(world.rig(A).answer(token), Some(Answer::Deleted(Ok(Offset(3))))), "{slow}");
        }
    }
}
