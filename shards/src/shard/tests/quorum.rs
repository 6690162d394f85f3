//! Tests of a partition that commits by a quorum of two of its three replicas.

use super::cluster::*;
use super::damage::*;
use super::world::*;
use super::*;
use crate::quorum::Quorum;
use crate::repair::{PeerCapabilities, ShardCommand};

const MOMENT: Duration = Duration::from_millis(50);

pub(super) fn by_quorum(records: u64) -> World {
    let mut world = World::new(RecordLocation::Journal, 0);
    world.by_quorum = true;
    world.publish();
    world.write_numbered(0..records);
    world
}

/// Returns a cluster in which only A and C have the last three of five committed records, and B is first in line.
pub(super) fn with_b_behind() -> World {
    let mut world = by_quorum(2);
    world.held.insert((A, B));
    world.write_numbered(2..5);
    assert_eq!((world.state.isr.len(), world.replica(B, 0).log_end()), (3, Offset(2)));
    world
}

fn leads(world: &World, node: NodeId) -> bool {
    world.replica(node, 0).is_leader()
}

fn send(world: &mut World, text: &str) -> u64 {
    let (leader, deadline) = (world.leader(), world.now() + WAIT);
    let token = world.rig(leader).op(0, Op::Append { acks: Acks::All, deadline, records: keyed(text) });
    world.pass(MOMENT);
    token
}

#[test]
fn a_record_is_committed_by_the_leader_and_any_follower_but_not_without_the_leader() {
    for (slow, is_committed) in [(&[B][..], true), (&[C], true), (&[B, C], false), (&[A], false)] {
        let mut world = by_quorum(1);
        world.slow_disks.extend(slow);
        let token = send(&mut world, "next");
        assert_eq!(world.base(A, token), is_committed.then_some(1), "{slow:?} are slow");
    }
}

#[test]
fn a_successor_copies_the_committed_records_that_it_lacks_and_keeps_the_lead() {
    let mut world = with_b_behind();
    world.crash(&[A]);
    world.held.clear();
    let epoch = world.state.leader_epoch;
    world.pass(MOMENT);
    assert_eq!((world.leader(), world.state.leader_epoch), (B, epoch));
    assert_eq!(world.consume().unwrap(), world.written);
    assert_eq!(world.elr, [], "B has confirmed that it and C have all records");
    world.start_up(&[A]);
    world.assert_whole();
}

#[test]
fn a_planned_successor_gets_the_end_of_the_log_from_the_old_leader() {
    let mut world = with_b_behind();
    world.cut_off(C);
    world.lead(B);
    world.held.clear();
    world.pass(SECOND);
    assert_eq!(world.leader(), B);
    assert_eq!(world.consume().unwrap(), world.written);
}

#[test]
fn a_successor_never_leads_without_enough_answers_until_an_operator_says_so() {
    let mut world = with_b_behind();
    world.crash(&[C, A]);
    world.pass(3 * WAIT);
    assert!(world.leader() == B && !leads(&world, B));
    world.accept_loss();
    assert!(leads(&world, B));
}

#[test]
fn a_fenced_follower_is_still_asked_until_the_others_have_what_it_had() {
    let mut world = with_b_behind();
    world.crash(&[C]);
    world.pass(SECOND);
    assert_eq!(world.elr, [C], "B lacks committed records");
    world.held.clear();
    world.pass(MOMENT);
    assert_eq!(world.elr, []);
    world.crash(&[A]);
    assert!(leads(&world, B), "B has all records, and need not ask");
}

/// Once that node has deleted the records up to 2, it no longer knows the successor's last epoch.
#[test]
fn a_successor_drops_its_own_records_for_those_of_a_node_that_may_not_lead() {
    for start in [0, 2, 3, 4] {
        let mut world = by_quorum(2);
        world.lead(B);
        world.pass(SECOND);
        world.cut_off(B);
        world.produce(Acks::Leader, keyed("replaced")).unwrap();
        world.lead(A);
        world.pass(SECOND);
        world.write_numbered(2..5);
        let deletion = world.deletion(start);
        world.rig(A).op(0, deletion);
        world.pass(SECOND);
        let peers = ALL.map(|node| PeerCapabilities { may_lead: node != C, ..PeerCapabilities::new(node) });
        world.direct(B, ShardCommand::Peers(peers.into()));
        world.crash(&[A]);
        world.cut_off.clear();
        world.pass(3 * SECOND);
        assert!(leads(&world, B), "{start}");
        assert_eq!(world.consume_from(start).unwrap(), world.written[usize::try_from(start).unwrap()..]);
    }
}

#[test]
fn after_a_crash_one_more_answer_outvotes_a_disk_that_lost_records_unnoticed() {
    let mut world = with_b_behind();
    world.crash(&[C, B, A]);
    world.held.clear();
    world.damage_journal(A, &numbered(3), InjectedDamage::Zeroed);
    world.start_up(&[A, B]);
    world.pass(WAIT / 2);
    assert!(!leads(&world, A) && !leads(&world, B));
    world.start_up(&[C]);
    world.assert_whole();
}

/// This is figure 8 of the Raft paper, with no fault but cut links.
#[test]
fn a_record_of_an_old_epoch_that_a_later_leader_committed_outranks_one_of_an_epoch_in_between() {
    for durability in [Durability::Fsync, Durability::Replicated] {
        let mut world = by_quorum(1);
        world.state.config.durability = durability;
        world.publish();
        world.cut_off(A);
        world.produce(Acks::Leader, keyed("committed")).unwrap();
        world.lead(C);
        world.pass(SECOND);
        world.cut_off(C);
        world.produce(Acks::Leader, keyed("replaced")).unwrap();
        world.cut_off.remove(&A);
        world.lead(A);
        world.pass(3 * SECOND);
        world.written.push("committed".into());
        assert_eq!(world.consume().unwrap(), world.written);
        world.cut_off(A);
        world.cut_off.remove(&C);
        world.lead(C);
        world.pass(3 * SECOND);
        assert_eq!(world.consume().unwrap(), world.written, "{durability:?}");
    }
}

#[test]
fn an_unclean_election_goes_on_without_enough_answers_only_after_its_wait() {
    let mut world = with_b_behind();
    world.crash(&[C, A]);
    let quorum = Quorum { allows_loss: true, ..Quorum::new(Some(2), 2, world.elr.clone()) };
    world.direct(B, ShardCommand::Quorums(vec![(partition(0), quorum)]));
    world.by_quorum = false;
    world.publish();
    world.pass(WAIT / 2);
    assert!(!leads(&world, B));
    world.pass(WAIT);
    assert!(leads(&world, B));
}

#[test]
fn a_successor_drops_a_log_that_shares_no_epoch_with_the_better_one() {
    let mut world = by_quorum(0);
    world.lead(B);
    world.pass(SECOND);
    world.cut_off(B);
    world.produce(Acks::Leader, keyed("replaced")).unwrap();
    world.lead(A);
    world.pass(SECOND);
    world.write_numbered(0..3);
    world.crash(&[A]);
    world.cut_off.clear();
    world.pass(3 * SECOND);
    assert_eq!(world.leader(), B);
    assert_eq!(world.consume().unwrap(), world.written);
}

#[test]
fn a_successor_keeps_records_whose_epoch_lies_in_a_hole_of_the_better_log() {
    let mut world = by_quorum(0);
    // B gets all records of the first epoch, and never hears that they are committed.
    world.held = [(B, A), (C, A)].into();
    for number in 0..5 {
        world.produce(Acks::Leader, keyed(&numbered(number))).unwrap();
        world.written.push(numbered(number));
    }
    world.pass(MOMENT);
    world.cut_off(B);
    world.held.clear();
    world.lead(A);
    world.pass(SECOND);
    // The journal gives up the file that has the first records.
    for numbers in [5..40, 40..55, 55..70, 70..85] {
        world.write_numbered(numbers);
        world.verify(&[A, C]);
    }
    world.crash(&[C, A]);
    world.files(C).remove(&FileName::Checkpoint);
    world.damage_segment(C, &numbered(0), InjectedDamage::Removed);
    world.cut_off.clear();
    world.start_up(&[C]);
    assert_eq!((world.leader(), world.replica(B, 0).high_watermark()), (B, Offset(0)));
    assert_eq!(world.replica(C, 0).end_of_epoch(LeaderEpoch(0)), None);
    world.pass(WAIT + 3 * SECOND);
    assert_eq!((world.leader(), world.replica(B, 0).log_end()), (B, Offset(5)));
    world.start_up(&[A]);
    world.assert_whole();
}

#[test]
fn a_rebuilt_log_is_not_one_of_the_answers_that_a_successor_needs() {
    let mut world = by_quorum(0);
    // The journal gives up the file that has the first records.
    for numbers in [0..40, 40..55, 55..70, 70..85] {
        world.write_numbered(numbers);
        world.verify(&ALL);
    }
    world.held.insert((A, B));
    world.write_numbered(85..88);
    world.crash(&[C, A]);
    world.held.clear();
    world.files(C).remove(&FileName::Checkpoint);
    world.start_up(&[C]);
    for node in [B, C] {
        let peers = ALL.map(|node| PeerCapabilities { may_lead: node != C, ..PeerCapabilities::new(node) });
        world.direct(node, ShardCommand::Peers(peers.into()));
    }
    world.pass(WAIT + 3 * SECOND);
    assert!(!leads(&world, B));
    world.start_up(&[A]);
    world.pass(SECOND);
    assert!(leads(&world, B));
    assert_eq!(world.consume().unwrap(), world.written);
}

#[test]
fn a_successor_whose_source_falls_silent_waits_for_another() {
    let mut world = with_b_behind();
    let peers = ALL.map(|node| PeerCapabilities { may_lead: node != C, ..PeerCapabilities::new(node) });
    world.direct(B, ShardCommand::Peers(peers.into()));
    world.crash(&[A]);
    world.held = [(B, C)].into();
    world.pass(2 * SECOND);
    assert!(!leads(&world, B));
    world.start_up(&[A]);
    world.pass(2 * WAIT);
    assert_eq!(world.consume().unwrap(), world.written);
}

/// The controller would take that for a confirmation, and B, which has all records, would be no holder any more.
#[test]
fn on_the_way_back_to_the_whole_isr_a_leader_does_not_drop_its_last_follower_for_its_lag() {
    let mut world = by_quorum(2);
    world.held.insert((A, C));
    world.write_numbered(2..5);
    world.by_quorum = false;
    world.crash(&[B]);
    world.direct(A, ShardCommand::Quorums(vec![(partition(0), Quorum::new(None, 2, vec![B]))]));
    world.publish();
    world.pass(3 * WAIT);
    assert_eq!(world.state.isr, [A, C]);
    world.start_up(&[B]);
    world.direct(A, ShardCommand::Quorums(vec![(partition(0), Quorum::new(None, 2, vec![B]))]));
    world.publish();
    world.pass(WAIT);
    assert!(world.state.isr.contains(&B));
}

#[test]
fn a_successor_starts_anew_where_the_log_of_a_node_that_may_not_lead_begins() {
    let mut world = with_b_behind();
    let deletion = world.deletion(4);
    world.rig(A).op(0, deletion);
    world.pass(SECOND);
    let peers = ALL.map(|node| PeerCapabilities { may_lead: node != C, ..PeerCapabilities::new(node) });
    world.direct(B, ShardCommand::Peers(peers.into()));
    world.crash(&[A]);
    world.held.clear();
    world.pass(3 * SECOND);
    assert!(leads(&world, B));
    assert_eq!(world.consume().unwrap(), world.written[4..]);
}

#[test]
fn on_the_way_back_to_the_whole_isr_a_leader_does_not_make_itself_the_only_holder() {
    let mut world = by_quorum(2);
    world.crash(&[B, C]);
    world.by_quorum = false;
    let quorum = Quorum::new(None, 2, vec![B, C]);
    world.direct(A, ShardCommand::Quorums(vec![(partition(0), quorum)]));
    world.publish();
    let before = world.state.partition_epoch;
    world.pass(SECOND);
    assert_eq!(world.state.partition_epoch, before, "it has confirmed an ISR of one");
}
