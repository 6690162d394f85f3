//! Tests of a second fault during the answer to a first.

use super::cluster::*;
use super::damage::*;
use super::skipping::with_a_stale_log;
use super::transactions::P;
use super::world::*;
use super::*;
use crate::marks::{self, RareBranch};
use crate::repair::ShardCommand;
use crate::transaction::Outcome::{Abort, Commit};

const TABLE: [&str; 8] = ["a=1st", "b=2nd", "c=3rd", "d=4th", "e=5th", "f=6th", "g=7th", "h=8th"];

/// Returns a compacted partition whose keys lie in several segments, and whose replicas have stored how far they are.
fn compacted() -> World {
    let mut world = World::new(RecordLocation::Compacted, 0);
    TABLE.into_iter().for_each(|text| world.write(text));
    world.churn();
    world.churn();
    world.verify(&ALL);
    world
}

/// Calls `then` with the cluster of `begin` at and after each step that reaches a mark. `through` must be among those.
fn at_each_step(begin: impl Fn() -> World, through: RareBranch, then: impl Fn(&mut World)) {
    let (mut world, mut changes, mut steps) = (begin(), Vec::new(), 0);
    marks::take().for_each(drop);
    let mut reached = Vec::new();
    world.pass_until(10 * SECOND, |_| {
        steps += 1;
        let before = reached.len();
        reached.extend(marks::take());
        if reached.len() > before {
            changes.extend([steps, steps + 1]);
        }
        false
    });
    assert!(reached.contains(&through), "{reached:?}");
    changes.dedup();
    for mut left in changes {
        println!("after {left} steps");
        let mut world = begin();
        assert!(world.pass_until(10 * SECOND, |_| {
            left -= 1;
            left == 0
        }));
        then(&mut world);
    }
}

fn with_two_holes() -> World {
    let mut world = compacted();
    [TABLE[1], TABLE[7]].into_iter().for_each(|text| world.damage_segment(B, text, InjectedDamage::Record));
    world.direct(B, ShardCommand::Verify);
    world
}

#[test]
fn two_holes_on_a_follower_and_the_death_of_its_leader_cost_no_key() {
    at_each_step(with_two_holes, RareBranch::RepairDone, |world| {
        world.crash(&[A]);
        // A leader that has added a record does not step back by itself.
        let _ = world.produce(Acks::Leader, keyed("z=0"));
        world.pass(5 * SECOND);
        world.start_up(&[A]);
        world.assert_table(&TABLE);
    });
}

#[test]
fn a_second_hole_is_no_reason_to_copy_the_log_anew_even_after_a_restart() {
    for restarts in [false, true] {
        let mut world = with_two_holes();
        marks::take().for_each(drop);
        assert!(world.pass_until(SECOND, |_| marks::take().any(|branch| branch == RareBranch::RepairDone)));
        let mut fetched_bytes = 0;
        if restarts {
            world.cut_off(B);
            world.pass(SECOND);
            fetched_bytes = world.repair_stats(B).fetched_bytes;
            world.crash(&[B]);
            world.cut_off.clear();
            world.start_up(&[B]);
        }
        world.verify(&[B]);
        assert_eq!(fetched_bytes + world.repair_stats(B).fetched_bytes, 2 * keyed(TABLE[0]).len() as u64);
        world.assert_table(&TABLE);
    }
}

/// Returns a cluster in which B has a hole where a tombstone was that only the others have applied.
fn with_a_lost_tombstone() -> World {
    with_a_tombstone_lost_by(InjectedDamage::Record)
}

fn with_a_tombstone_lost_by(damage: InjectedDamage) -> World {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.uncompacted.insert(B);
    world.publish();
    TABLE.into_iter().chain(["k=deleted"]).chain(["z=0"; 5]).for_each(|text| world.write(text));
    let batch = BatchBuilder::new().record(1000, Some(b"k"), None);
    world.produce(Acks::All, batch.record(1000, Some(b"m"), Some(b"m=beside")).build()).unwrap();
    world.churn();
    world.churn();
    world.verify(&ALL);
    world.crash(&[B]);
    world.reassign(&[A, C]);
    world.pass(3 * SECOND);
    assert!(!world.consume().unwrap().contains(&"k=".into()));
    world.reassign(&ALL);
    world.start_up(&[B]);
    world.pass(3 * SECOND);
    world.damage_segment(B, "m=beside", damage);
    world.direct(B, ShardCommand::Verify);
    world
}

/// The check of the folder only says which segment is to be written anew, and its repair finds what it lacks.
#[test]
fn a_lost_tombstone_that_only_the_repair_finds_brings_no_key_back() {
    let table: Vec<&str> = TABLE.into_iter().chain(["m=beside"]).collect();
    with_a_tombstone_lost_by(InjectedDamage::Removed).assert_table(&table);
}

/// B runs on, and sees only the last assignment.
#[test]
fn a_recopy_begins_anew_if_more_tombstones_were_removed_meanwhile() {
    let mut world = with_a_lost_tombstone();
    assert!(world.pass_until(10 * SECOND, |cluster| cluster.replica(B, 0).removal.recopied > Offset::ZERO));
    world.cut_off(B);
    world.deaf.insert(B);
    world.reassign(&[A, C]);
    world.write("a=");
    world.churn();
    world.verify(&[A, C]);
    world.churn();
    assert!(!world.consume().unwrap().contains(&"a=".into()));
    world.deaf.clear();
    world.cut_off.clear();
    world.added = Some(B);
    world.reassign(&ALL);
    world.assert_table(&[&TABLE[1..], &["m=beside"]].concat());
}

#[test]
fn a_log_that_is_recopied_survives_a_crash_of_any_node_at_any_step() {
    let table: Vec<&str> = TABLE.into_iter().chain(["m=beside"]).collect();
    for down in [&[A][..], &[B], &[C, A, B]] {
        at_each_step(with_a_lost_tombstone, RareBranch::RecopyBegins, |world| {
            world.crash(down);
            if down.len() < ALL.len() {
                world.pass(2 * SECOND);
            }
            world.start_up(down);
            world.pass(2 * SECOND);
            world.verify(&[B]);
            world.assert_table(&table);
        });
    }
}

#[test]
fn a_log_that_is_recopied_supplies_what_all_others_lack() {
    let mut world = with_a_lost_tombstone();
    [A, C].into_iter().for_each(|node| world.damage_segment(node, TABLE[2], InjectedDamage::Record));
    world.pass(5 * SECOND);
    world.verify(&ALL);
    world.assert_table(&TABLE.into_iter().chain(["m=beside"]).collect::<Vec<_>>());
}

fn with_a_stale_log_that_returns() -> World {
    let mut world = with_a_stale_log(&[A, B]);
    world.reassign(&ALL);
    // C takes its first step only when the test lets it.
    world.cut_off.insert(C);
    world.start_up(&[C]);
    world.cut_off.clear();
    world
}

#[test]
fn a_log_that_ends_before_removed_tombstones_brings_no_key_back_after_a_crash_at_any_step() {
    for has_checkpoint in [true, false] {
        at_each_step(with_a_stale_log_that_returns, RareBranch::StaleLogResumes, |world| {
            world.crash(&[C]);
            world.files(C).retain(|file, _| has_checkpoint || *file != FileName::Checkpoint);
            world.start_up(&[C]);
            world.pass(5 * SECOND);
            world.assert_table(&["a=kept", "p=committed"]);
        });
    }
}

#[test]
fn a_recopied_segment_is_no_repair_although_the_leader_changes_while_it_is_written() {
    let mut world = with_a_stale_log_that_returns();
    world.rig(C).held_rewrites = Some(Vec::new());
    world.pass(SECOND);
    assert!(world.rig(C).holds_a_rewrite());
    world.cut_off(C);
    world.lead(B);
    world.rig(C).release_rewrites();
    world.pass(SECOND);
    world.cut_off.clear();
    world.pass(5 * SECOND);
    assert_eq!(world.repair_stats(C).repairs, 0);
}

#[test]
fn a_compaction_from_before_a_replica_was_added_is_cancelled() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.uncompacted.extend(ALL);
    world.publish();
    world.write("d=deleted");
    world.rig(A).send(P, 0, "k=aborted");
    world.pass(SECOND);
    world.crash(&[C]);
    world.reassign(&[A]);
    world.rig(A).end(P, Abort);
    world.write("d=");
    // The last batch of a producer stays.
    world.rig(A).send(P, 1, "p=committed");
    world.rig(A).end(P, Commit);
    world.churn();
    world.rig(A).held_rewrites = Some(Vec::new());
    world.uncompacted.clear();
    world.publish();
    world.churn();
    assert!(world.rig(A).holds_a_rewrite());
    marks::take().for_each(drop);
    world.reassign(&ALL);
    assert!(marks::take().any(|branch| branch == RareBranch::CompactionMeetsNewReplica));
    world.rig(A).release_rewrites();
    world.start_up(&[C]);
    world.assert_table(&["p=committed"]);
}

/// A move may make the replica the only one in the same step in which it enters the ISR, which then proves nothing.
#[test]
fn a_suspect_replica_is_proven_by_catching_up_before_it_enters_the_isr() {
    let mut world = World::new(RecordLocation::Journal, 10);
    world.crash(&[C]);
    world.damage_journal(C, &numbered(6), InjectedDamage::Cut);
    world.deaf.insert(A);
    world.cut_off(C);
    world.start_up(&[C]);
    world.pass(SECOND);
    assert!(world.replica(C, 0).trust.is_suspect());
    world.cut_off.clear();
    world.pass(3 * SECOND);
    assert!(!world.state.isr.contains(&C));
    assert!(world.replica(C, 0).trust.doubt().is_none());
}

#[test]
fn a_recopied_log_does_not_keep_its_leader_from_dropping_damage_that_was_never_committed() {
    let begin = || {
        let mut world = with_a_stale_log(&[A, B]);
        world.reassign(&ALL);
        world.crash(&[B]);
        for text in ["u=uncommitted"].into_iter().chain(["z=0"; 3]) {
            world.produce(Acks::Leader, keyed(text)).unwrap();
        }
        world.damage_segment(A, "u=uncommitted", InjectedDamage::Record);
        world.cut_off.insert(C);
        world.start_up(&[C]);
        world.cut_off.clear();
        world
    };
    at_each_step(begin, RareBranch::StaleLogResumes, |world| {
        // In a new epoch, only a follower that has got past the hole enters the ISR.
        world.crash(&[C]);
        world.lead(A);
        world.start_up(&[B, C]);
        // The leader may first wait out a question that the crash left unanswered.
        assert!(world.pass_until(60 * SECOND, |cluster| cluster.replica(A, 0).log_end()
            == cluster.replica(B, 0).log_end()));
        world.pass(3 * SECOND);
        world.write("w=written");
        world.assert_table(&["a=kept", "p=committed", "w=written"]);
    });
}

#[test]
fn such_a_log_keeps_its_records_until_it_is_recopied() {
    let mut world = with_a_stale_log(&[A, B]);
    [A, B].into_iter().for_each(|node| world.damage_segment(node, "a=kept", InjectedDamage::Record));
    world.reassign(&ALL);
    world.start_up(&[C]);
    world.pass(5 * SECOND);
    world.verify(&ALL);
    world.assert_table(&["a=kept", "p=committed"]);
}

#[test]
fn for_an_older_leader_such_a_log_is_emptied_and_then_does_not_lead_alone() {
    let mut world = with_a_stale_log(&[A, B]);
    world.before_level_10 = [A].into();
    world.reassign(&ALL);
    world.cut_off.insert(C);
    world.start_up(&[C]);
    // The next checkpoint then takes a while.
    world.direct(C, ShardCommand::Verify);
    world.run();
    world.cut_off.clear();
    assert!(world.pass_until(5 * SECOND, |cluster| cluster.ends(C, 0).2 == 0));
    world.crash(&[A, B, C]);
    world.start_up(&[C]);
    world.lead(C);
    world.pass(2 * WAIT);
    assert!(!world.replica(C, 0).is_leader());
    world.start_up(&[A, B]);
    world.assert_table(&["a=kept", "p=committed"]);
}

#[test]
fn a_replica_that_copied_a_compacted_log_knows_so_after_a_restart() {
    for go_down in [World::crash, World::stop] {
        let mut world = with_a_stale_log(&[A]);
        world.uncompacted.insert(B);
        world.reassign(&[A, B]);
        world.pass(3 * SECOND);
        world.lead(B);
        world.reassign(&[B]);
        go_down(&mut world, &[B]);
        world.start_up(&[B]);
        world.reassign(&ALL);
        world.start_up(&[C]);
        world.assert_table(&["a=kept", "p=committed"]);
    }
}

#[test]
fn a_follower_that_lacks_the_abort_marker_brings_no_aborted_record_into_a_copied_log() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.crash(&[B]);
    world.write(TABLE[0]);
    world.rig(A).send(P, 0, "k=aborted");
    TABLE[1..].iter().for_each(|text| world.write(text));
    world.pass(SECOND);
    world.crash(&[C]);
    world.state.config.isr_min = 1;
    world.publish();
    world.write("m=missed");
    world.rig(A).end(P, Abort);
    world.churn();
    // B copies the compacted log, and so never sees the aborted record.
    world.uncompacted.extend([B, C]);
    world.start_up(&[B]);
    world.pass(3 * SECOND);
    world.crash(&[A]);
    world.damage_segment(B, TABLE[0], InjectedDamage::Zeroed);
    world.damage_segment(B, "m=missed", InjectedDamage::Record);
    world.verify(&[B]);
    // C waits at the second hole, before the marker.
    world.start_up(&[C]);
    world.pass(3 * SECOND);
    world.start_up(&[A]);
    world.assert_table(&TABLE.into_iter().chain(["m=missed"]).collect::<Vec<_>>());
}

/// A has lost the batch of a committed transaction. C is down, and has that batch but not its marker.
fn with_a_batch_that_its_follower_withholds() -> World {
    let mut world = World::of(RecordLocation::Compacted, 0, &[A, C], |_| {});
    world.state.config.isr_min = 1;
    world.uncompacted.extend([A, C]);
    world.publish();
    world.rig(A).send(P, 0, "k=committed");
    world.pass(SECOND);
    world.crash(&[C]);
    world.write_numbered(0..40);
    world.rig(A).end(P, Commit);
    world.verify(&[A]);
    world.damage_segment(A, "k=committed", InjectedDamage::Record);
    world
}

#[test]
fn a_leader_says_so_if_its_follower_waits_for_a_marker_behind_a_lost_record() {
    let mut world = with_a_batch_that_its_follower_withholds();
    world.damage_segment(A, &numbered(0), InjectedDamage::Record);
    world.verify(&[A]);
    world.start_up(&[C]);
    world.pass(2 * WAIT);
    assert_eq!(world.repair_stats(A).unrepairable_replicas, 1);
}

#[test]
fn a_batch_is_not_called_lost_while_a_follower_has_it_and_waits_for_its_marker() {
    let mut world = with_a_batch_that_its_follower_withholds();
    world.verify(&[A]);
    world.rig(A).handle(Input::Control(FromControl::CatchUpLimit(Some(300))));
    world.start_up(&[C]);
    let is_called_lost = |cluster: &Cluster| cluster.replica(A, 0).repairability.is_unrepairable();
    assert!(!world.pass_until(2 * WAIT, is_called_lost));
    assert!(world.consume().unwrap().contains(&"k=committed".into()));
}

#[test]
fn a_leader_says_so_if_it_and_all_followers_have_lost_tombstones() {
    let mut world = World::of(RecordLocation::Compacted, 0, &[A, B, C], |_| {});
    world.uncompacted.extend([B, C]);
    world.publish();
    TABLE.into_iter().for_each(|text| world.write(text));
    world.churn();
    world.churn();
    world.stop(&[A]);
    world.start_up(&[A]);
    world.pass(SECOND);
    world.lead(A);
    world.pass(SECOND);
    world.lead(B);
    world.reassign(&[B, C]);
    world.pass(SECOND);
    world.verify(&[B, C]);
    world.damage_segment(B, TABLE[1], InjectedDamage::Record);
    world.damage_segment(C, TABLE[2], InjectedDamage::Record);
    world.verify(&[B, C]);
    world.pass(2 * WAIT);
    assert_eq!(world.repair_stats(world.leader()).unrepairable_replicas, 1);
    world.accept_loss();
    world.pass(2 * WAIT);
    assert_eq!(world.repair_stats(B).lost_offsets, 0);
    world.reassign(&ALL);
    world.assert_table(&TABLE);
}

#[test]
fn a_leader_that_has_lost_tombstones_drops_the_uncommitted_hole_at_which_its_followers_wait() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.uncompacted.insert(B);
    world.publish();
    TABLE.into_iter().for_each(|text| world.write(text));
    world.churn();
    world.churn();
    // After a restart, A has to assume that it has removed tombstones as far as it has compacted. B learns of that.
    world.stop(&[A]);
    world.start_up(&[A]);
    world.pass(SECOND);
    world.lead(A);
    world.pass(SECOND);
    world.lead(B);
    world.pass(SECOND);
    world.crash(&[A, C]);
    for text in ["u=uncommitted", "z=0"] {
        world.produce(Acks::Leader, keyed(text)).unwrap();
    }
    // The followers enter the ISR only behind the start of this epoch.
    world.lead(B);
    world.pass(2 * WAIT);
    world.verify(&[B]);
    world.damage_segment(B, TABLE[1], InjectedDamage::Record);
    world.damage_segment(B, "u=uncommitted", InjectedDamage::Record);
    world.verify(&[B]);
    let replicas = &world.rig(B).shard.replicas;
    assert!(replicas.has_lost_tombstones(replicas.slot(partition(0)).unwrap(), Offset::ZERO));
    marks::take().for_each(drop);
    world.start_up(&[A, C]);
    world.pass(2 * WAIT);
    assert!(marks::take().any(|branch| branch == RareBranch::StaleLeaderTruncates));
    world.assert_table(&TABLE);
}

#[test]
fn a_replica_that_crashes_as_the_only_one_right_after_its_recopying_loses_nothing() {
    let mut world = with_a_stale_log_that_returns();
    marks::take().for_each(drop);
    assert!(world.pass_until(10 * SECOND, |_| marks::take().any(|branch| branch == RareBranch::Refilled)));
    while !world.state.isr.contains(&C) {
        world.pass(Duration::from_millis(1));
    }
    world.lead(C);
    world.reassign(&[C]);
    world.crash(&[C]);
    world.start_up(&[C]);
    world.pass(2 * WAIT);
    assert!(world.replica(C, 0).is_leader());
    world.assert_table(&["a=kept", "p=committed"]);
}

#[test]
fn a_log_that_becomes_whole_while_it_subscribes_enters_the_isr() {
    let mut world = World::new(RecordLocation::Journal, 30);
    world.crash(&[B]);
    world.damage_journal(B, &numbered(15), InjectedDamage::Record);
    world.held.insert((A, B));
    world.start_up(&[B]);
    world.held.clear();
    marks::take().for_each(drop);
    assert!(world.pass_until(SECOND, |_| marks::take().any(|branch| branch == RareBranch::RepairDone)));
    assert!(world.replica(B, 0).derived_end().is_some());

    world.held.insert((A, B));
    world.lead(A);
    world.pass(SECOND / 2);
    assert!(world.replica(B, 0).derived_end().is_none());
    world.held.clear();
    world.pass(2 * SECOND);
    assert!(world.state.isr.contains(&B));
}

#[test]
fn the_longest_log_learns_in_its_election_that_its_hole_may_have_held_removed_tombstones() {
    let mut world = World::new(RecordLocation::Compacted, 0);
    world.uncompacted.insert(A);
    world.publish();
    ["k=deleted"].into_iter().chain(["z=0"; 5]).for_each(|text| world.write(text));
    let batch = BatchBuilder::new().record(1000, Some(b"k"), None);
    world.produce(Acks::All, batch.record(1000, Some(b"m"), Some(b"m=beside")).build()).unwrap();
    for _ in 0..4 {
        world.churn();
        world.verify(&ALL);
    }
    world.crash(&[C, B]);
    world.produce(Acks::Leader, keyed("z=0")).unwrap();
    world.stop(&[A]);
    // No holder is sound, so the longest log contends.
    [A, B].into_iter().for_each(|node| drop(world.files(node).remove(&FileName::Checkpoint)));
    world.damage_segment(A, "m=beside", InjectedDamage::Record);
    world.start_up(&ALL);
    assert!(world.pass_until(WAIT, |cluster| cluster.replica(A, 0).repairability.is_beyond_repair));
    world.pass(WAIT);
    world.assert_table(&["m=beside"]);
}
