//! Tests of how a leader answers a subscription, and of what a follower does with the answer. Each rule is tested
//! separately.

use super::follower::{AppliedEnds, BatchMismatch, Truncation};
use super::leader::SubscribeOutcome;
use super::*;
use crate::batch::{BatchBuilder, parse_header, put_patched};
use crate::ids::{PartitionIndex, RegistrationEpoch, TopicId};
use crate::mail::ReadEnds;
use crate::stream::{Handle, Refusal, Subscribe};

const US: NodeId = NodeId(1);
const THEM: NodeId = NodeId(2);
const NODE_EPOCH: RegistrationEpoch = RegistrationEpoch(3);
const ID: PartitionId = PartitionId { topic: TopicId(1), index: PartitionIndex(0) };

/// Returns a replica with records from `start` to `end`. `epochs` holds its leader epochs with their first offsets.
fn replica(start: u64, epochs: &[(u32, u64)], end: u64) -> Partition {
    let mut partition = Partition::new(ID, US);
    partition.restore(
        Instant::ZERO,
        &LogState {
            partition: ID,
            moved: crate::log::Lsn::ZERO,
            noted: crate::log::Lsn::ZERO,
            start: Offset(start),
            end: Offset(end),
            high_watermark: Offset(start),
            cleaned: Offset::ZERO,
            segments: Vec::new(),
            epochs: epochs.iter().map(|&(epoch, at)| (LeaderEpoch(epoch), Offset(at))).collect(),
            producers: Vec::new(),
            superseded: Vec::new(),
            ledger: None,
        },
    );
    partition
}

fn assign(partition: &mut Partition, leader: NodeId, epoch: u32) -> AssignmentEffect {
    assign_with_isr(partition, leader, epoch, &[US, THEM])
}

fn assign_with_isr(
    partition: &mut Partition,
    leader: NodeId,
    epoch: u32,
    isr: &[NodeId],
) -> AssignmentEffect {
    let assignment = Assignment {
        partition: ID,
        leader: Some(leader),
        leader_epoch: LeaderEpoch(epoch),
        partition_epoch: PartitionEpoch(partition.partition_epoch.0 + 1),
        replicas: vec![US, THEM],
        isr: isr.to_vec(),
        config: PartitionConfig::default(),
    };
    partition.assign(Instant::ZERO, &assignment)
}

fn leader(start: u64, epochs: &[(u32, u64)], end: u64, epoch: u32) -> Partition {
    let mut partition = replica(start, epochs, end);
    assert_eq!(assign(&mut partition, US, epoch), AssignmentEffect::LeadingAnew);
    partition
}

fn follower(start: u64, epochs: &[(u32, u64)], end: u64, epoch: u32) -> Partition {
    let mut partition = replica(start, epochs, end);
    assert_eq!(assign(&mut partition, THEM, epoch), AssignmentEffect::FollowingAnew);
    partition
}

fn ask(leader: &mut Partition, leader_epoch: u32, offset: u64, last_epoch: Option<u32>) -> SubscribeOutcome {
    let asked = Subscribe {
        handle: Handle(1),
        partition: ID,
        leader_epoch: LeaderEpoch(leader_epoch),
        offset: Offset(offset),
        last_epoch: last_epoch.map(LeaderEpoch),
    };
    leader.follow(THEM, NODE_EPOCH, &asked)
}

fn diverging(epoch: u32, end: u64) -> SubscribeOutcome {
    SubscribeOutcome::Diverging { epoch: LeaderEpoch(epoch), end: Offset(end) }
}

const ACCEPTED: SubscribeOutcome = SubscribeOutcome::Accepted { epoch: LeaderEpoch(6) };
const EPOCHS: &[(u32, u64)] = &[(1, 0), (3, 10), (5, 20)];

#[test]
fn r02_an_assignment_that_is_older_than_what_is_known_changes_nothing() {
    let mut partition = leader(0, EPOCHS, 30, 6);
    partition.partition_epoch = PartitionEpoch(9);
    let mut old = Assignment {
        partition: ID,
        leader: Some(THEM),
        leader_epoch: LeaderEpoch(7),
        partition_epoch: PartitionEpoch(8),
        replicas: vec![US, THEM],
        isr: vec![THEM],
        config: PartitionConfig::default(),
    };
    assert_eq!(partition.assign(Instant::ZERO, &old), AssignmentEffect::Stale);
    assert!(partition.is_leader());
    old.partition_epoch = PartitionEpoch(9);
    assert_eq!(partition.assign(Instant::ZERO, &old), AssignmentEffect::FollowingAnew);
    assert_eq!(
        partition.assign(Instant::ZERO, &old),
        AssignmentEffect::Following,
        "the same again is no news"
    );
}

#[test]
fn r03_a_leaders_epoch_begins_at_the_end_of_its_log() {
    let mut partition = leader(0, EPOCHS, 30, 6);
    assert_eq!(ask(&mut partition, 6, 30, Some(5)), ACCEPTED);
    assert_eq!(ask(&mut partition, 6, 31, Some(5)), diverging(5, 30));
    assert_eq!(partition.latest(), Err(PartitionError::OffsetNotAvailable));
}

#[test]
fn r04_a_subscription_of_another_epoch_is_refused_by_its_direction() {
    let mut partition = leader(0, EPOCHS, 30, 6);
    assert_eq!(ask(&mut partition, 5, 30, Some(5)), SubscribeOutcome::Refused(Refusal::FencedEpoch));
    assert_eq!(ask(&mut partition, 7, 30, Some(5)), SubscribeOutcome::Refused(Refusal::UnknownEpoch));
    let mut partition = follower(0, EPOCHS, 30, 6);
    assert_eq!(ask(&mut partition, 6, 30, Some(5)), SubscribeOutcome::Refused(Refusal::NotLeader));
}

#[test]
fn r19_the_largest_common_epoch_and_its_end_are_the_answer_where_logs_part() {
    let mut partition = leader(0, EPOCHS, 30, 6);
    for (offset, last_epoch, answer) in [
        (30, Some(5), ACCEPTED),
        (25, Some(5), ACCEPTED),
        (20, Some(3), ACCEPTED),
        (0, None, ACCEPTED),
        (21, Some(3), diverging(3, 20)),
        (15, Some(4), diverging(3, 20)),
        (12, Some(2), diverging(1, 10)),
        (40, Some(5), diverging(5, 30)),
    ] {
        assert_eq!(ask(&mut partition, 6, offset, last_epoch), answer, "{offset} {last_epoch:?}");
    }
}

#[test]
fn r19_an_offset_before_the_log_is_out_of_range() {
    let mut partition = leader(15, &[(3, 15), (5, 20)], 30, 6);
    let out = SubscribeOutcome::Refused(Refusal::OutOfRange { start: Offset(15), end: Offset(30) });
    assert_eq!(ask(&mut partition, 6, 14, Some(3)), out);
    assert_eq!(ask(&mut partition, 6, 31, None), out);
    assert_eq!(ask(&mut partition, 6, 18, Some(2)), out, "no record of epoch 2 or before is left");
}

#[test]
fn r20_a_log_is_cut_where_the_common_epoch_ends_first() {
    let own = follower(0, EPOCHS, 30, 6);
    for ((epoch, end), cut) in [
        ((5, 25), 25),
        ((5, 40), 30),
        ((3, 15), 15),
        ((3, 40), 20),
        // The follower has no records of epoch 4. It truncates its
        // log to the end of epoch 3, and asks the leader again.
        ((4, 28), 20),
        ((0, 5), 0),
    ] {
        let truncation = own.truncation_for_divergence(LeaderEpoch(epoch), Offset(end));
        assert_eq!(truncation, Truncation::Cut { end: Offset(cut) }, "epoch {epoch} to {end}");
    }
    let own = follower(20, &[(5, 20)], 40, 6);
    assert_eq!(
        own.truncation_for_divergence(LeaderEpoch(3), Offset(30)),
        Truncation::Cut { end: Offset(20) }
    );
}

#[test]
fn r20_asking_and_cutting_ends_with_a_common_log() {
    // Tries all pairs of logs with up to three leader epochs each, of which the first two are common to both logs.
    // After the truncations, the follower's log must be a prefix of the leader's. This may take at most four rounds.
    let histories = |last: u32| {
        let mut all = vec![];
        for starts in 0..64_u64 {
            let (a, b, c) = (starts % 4, starts / 4 % 4, starts / 16);
            let mut epochs = vec![];
            for (epoch, len) in [(1, a), (2, b), (last, c)] {
                let at: u64 = epochs.iter().map(|&(_, _, len): &(u32, u64, u64)| len).sum();
                if len > 0 {
                    epochs.push((epoch, at, len));
                }
            }
            all.push(epochs);
        }
        all
    };
    let build = |history: &[(u32, u64, u64)]| {
        let epochs: Vec<(u32, u64)> = history.iter().map(|&(epoch, at, _)| (epoch, at)).collect();
        (epochs, history.last().map_or(0, |&(_, at, len)| at + len))
    };
    for ours in histories(3) {
        for theirs in histories(4) {
            let second = |history: &[(u32, u64, u64)]| history.iter().find(|e| e.0 == 2).map(|e| e.1);
            if second(&ours).zip(second(&theirs)).is_some_and(|(a, b)| a != b) {
                // Such a pair is impossible, because an epoch begins at the same offset in all logs.
                continue;
            }
            let (epochs, end) = build(&ours);
            let mut leader = leader(0, &epochs, end, 6);
            let (epochs, end) = build(&theirs);
            let mut follower = follower(0, &epochs, end, 6);
            let mut rounds = 0;
            loop {
                let (offset, last_epoch) = follower.position();
                match ask(&mut leader, 6, offset.0, last_epoch.map(|e| e.0)) {
                    SubscribeOutcome::Accepted { .. } => break,
                    SubscribeOutcome::Diverging { epoch, end } => {
                        let Truncation::Cut { end } = follower.truncation_for_divergence(epoch, end) else {
                            panic!("a cut")
                        };
                        assert!(end < follower.log_end(), "each round cuts: {ours:?} {theirs:?}");
                        follower.cut(end);
                    }
                    SubscribeOutcome::Refused(Refusal::OutOfRange { .. }) => follower.cut(Offset(0)),
                    SubscribeOutcome::Refused(other) => panic!("{other:?}"),
                }
                rounds += 1;
                assert!(rounds <= 4, "{ours:?} {theirs:?}");
            }
            for offset in (0..follower.log_end().0).map(Offset) {
                assert_eq!(follower.epoch_of(offset), leader.epoch_of(offset), "{ours:?} {theirs:?}");
            }
        }
    }
}

#[test]
fn r21_an_answer_other_than_acceptance_is_no_progress() {
    let mut partition = leader(0, EPOCHS, 30, 6);
    let told = |p: &Partition| p.in_sync().unwrap().ends(THEM).unwrap();
    ask(&mut partition, 6, 40, Some(5));
    ask(&mut partition, 6, 21, Some(3));
    ask(&mut partition, 5, 30, Some(5));
    assert_eq!(told(&partition), Ends::default());
    ask(&mut partition, 6, 25, Some(5));
    assert_eq!(told(&partition), Ends { log: Offset(25), flushed: Offset(0) });
}

#[test]
fn a_follower_that_still_has_deleted_records_does_not_enter_the_isr() {
    for (log_start, enters) in [(4, false), (5, true)] {
        let mut partition = replica(5, &[(1, 5)], 30);
        assign_with_isr(&mut partition, US, 2, &[US]);
        ask(&mut partition, 2, 30, Some(1));
        let ends = Ends { log: Offset(30), flushed: Offset(30) };
        partition.on_follower_progress(Instant::ZERO, THEM, NODE_EPOCH, ends, Offset(log_start));
        let status = |_| Some(isr::NodeStatus { epoch: NODE_EPOCH, eligible: true });
        assert_eq!(partition.propose_isr(Instant::ZERO, None, status).is_some(), enters, "{log_start}");
    }
}

/// A follower of 0.1.7 that is still joining acknowledges the offset before the epoch's start, which may lie within a batch.
#[test]
fn r36_the_acknowledgement_of_a_joining_follower_commits_nothing() {
    let mut partition = leader(0, EPOCHS, 30, 6);
    ask(&mut partition, 6, 30, Some(5));
    for (flushed, committed) in [(29, 0), (30, 30)] {
        let ends = Ends { log: Offset(30), flushed: Offset(flushed) };
        partition.on_follower_progress(Instant::ZERO, THEM, NODE_EPOCH, ends, Offset::ZERO);
        assert_eq!(partition.high_watermark(), Offset(committed));
    }
}

/// A follower joins the epoch only when the answer to its subscription arrives. Until then, its log would lose a comparison
/// to a shorter one of an epoch in between.
#[test]
fn r36_a_subscription_commits_nothing_without_fsync_either() {
    for quorum in [Some(Quorum::new(Some(2), 2, Vec::new())), None] {
        let mut partition = leader(0, EPOCHS, 30, 6);
        partition.config.durability = Durability::Replicated;
        partition.quorum = quorum;
        assert_eq!(ask(&mut partition, 6, 30, Some(5)), ACCEPTED);
        partition.flushed(Instant::ZERO, Offset(30));
        assert_eq!(partition.high_watermark(), Offset::ZERO, "{:?}", partition.quorum);
        let ends = Ends { log: Offset(30), flushed: Offset::ZERO };
        partition.on_follower_progress(Instant::ZERO, THEM, NODE_EPOCH, ends, Offset::ZERO);
        assert_eq!(partition.high_watermark(), Offset(30), "{:?}", partition.quorum);
    }
}

#[test]
fn r36_a_replica_counts_as_far_as_its_mark_has_got() {
    let (epoch, start) = (LeaderEpoch(6), Offset(30));
    let mut partition = leader(0, EPOCHS, 30, 6);
    let ends = |flushed| Some(Ends { log: start, flushed: Offset(flushed) });
    assert_eq!(partition.counted_ends(epoch, start), None);
    partition.join(epoch, Join::Writing(7));
    partition.on_journal_flushed(6);
    assert_eq!(partition.counted_ends(epoch, start), ends(0));
    partition.on_journal_flushed(7);
    assert_eq!(partition.counted_ends(epoch, start), ends(30));
    assert_eq!(partition.counted_ends(LeaderEpoch(7), start), None);
}

#[test]
fn r36_a_follower_below_the_epoch_start_commits_nothing_without_fsync_either() {
    let mut partition = leader(0, EPOCHS, 30, 6);
    partition.config.durability = Durability::Replicated;
    assert_eq!(ask(&mut partition, 6, 20, None), ACCEPTED);
    for (log, committed) in [(20, 0), (30, 30)] {
        let ends = Ends { log: Offset(log), flushed: Offset::ZERO };
        partition.on_follower_progress(Instant::ZERO, THEM, NODE_EPOCH, ends, Offset::ZERO);
        assert_eq!(partition.high_watermark(), Offset(committed));
    }
}

#[test]
fn r36_a_subscription_alone_does_not_bring_a_follower_into_the_isr() {
    let mut partition = replica(0, EPOCHS, 30);
    assign_with_isr(&mut partition, US, 6, &[US]);
    partition.config.durability = Durability::Replicated;
    assert_eq!(ask(&mut partition, 6, 30, Some(5)), ACCEPTED);
    let status = |_| Some(isr::NodeStatus { epoch: NODE_EPOCH, eligible: true });
    assert!(partition.propose_isr(Instant::ZERO, None, status).is_none());
    let ends = Ends { log: Offset(30), flushed: Offset::ZERO };
    partition.on_follower_progress(Instant::ZERO, THEM, NODE_EPOCH, ends, Offset::ZERO);
    assert!(partition.propose_isr(Instant::ZERO, None, status).is_some());
}

/// Returns the header of a batch of two records.
fn header(base: u64, epoch: u32) -> BatchHeader {
    let mut out = bytes::BytesMut::new();
    let batch = BatchBuilder::new().record(1, None, None).record(2, None, None).build();
    put_patched(&mut out, &batch, Offset(base), LeaderEpoch(epoch));
    parse_header(&out).unwrap()
}

#[test]
fn r22_only_what_comes_next_fits() {
    let own = follower(0, EPOCHS, 30, 6);
    let fits = |epoch, base, batch_epoch| own.fits(LeaderEpoch(epoch), &header(base, batch_epoch));
    assert_eq!(fits(6, 30, 5), Ok((Offset(30), LeaderEpoch(5))));
    assert_eq!(fits(6, 30, 6), Ok((Offset(30), LeaderEpoch(6))));
    assert_eq!(fits(5, 30, 5), Err(BatchMismatch::OtherEpoch));
    for (base, batch_epoch) in [(29, 5), (31, 5), (30, 7), (30, 4)] {
        assert!(fits(6, base, batch_epoch).is_err(), "{base} {batch_epoch}");
    }
    // Only an empty log may begin within a batch.
    let empty = follower(31, &[], 31, 6);
    assert_eq!(empty.fits(LeaderEpoch(6), &header(30, 6)), Ok((Offset(30), LeaderEpoch(6))));
    assert!(empty.fits(LeaderEpoch(6), &header(29, 6)).is_err());
}

#[test]
fn r17_the_high_watermark_of_a_follower_is_the_leaders_within_its_log() {
    let mut own = follower(5, &[(5, 5)], 30, 6);
    let mut learn = |epoch, high_watermark, log_start| {
        let ends = ReadEnds { high_watermark: Offset(high_watermark), log_start: Offset(log_start) };
        let learnt = own.learn(LeaderEpoch(epoch), ends);
        (own.high_watermark().0, learnt)
    };
    let moved = AppliedEnds { moved: true, start: None };
    assert_eq!(learn(6, 20, 0), (20, moved));
    assert_eq!(learn(5, 25, 0), (20, AppliedEnds::default()), "of another epoch");
    assert_eq!(learn(6, 18, 0), (20, AppliedEnds::default()), "what is committed stays so");
    assert_eq!(learn(6, 99, 0), (30, moved));
    assert_eq!(learn(6, 99, 50), (30, AppliedEnds { moved: false, start: Some(Offset(30)) }));
}

#[test]
fn r24_a_log_that_does_not_meet_the_leaders_begins_anew() {
    let truncation = |own: &Partition, start, end| own.truncation_for_range(Offset(start), Offset(end));
    let own = follower(0, EPOCHS, 30, 6);
    assert_eq!(truncation(&own, 50, 60), Truncation::Anew { start: Offset(50) });
    assert_eq!(truncation(&own, 0, 0), Truncation::Anew { start: Offset(0) });
    let own = follower(20, EPOCHS, 30, 6);
    assert_eq!(truncation(&own, 10, 25), Truncation::Anew { start: Offset(20) });
    let empty = follower(30, &[], 30, 6);
    assert_eq!(truncation(&empty, 0, 10), Truncation::Cut { end: Offset(10) });
}

#[test]
fn an_epoch_without_records_is_forgotten_with_its_leadership() {
    let mut partition = leader(0, EPOCHS, 30, 6);
    assert_eq!(partition.end_of_epoch(LeaderEpoch(6)).map(|e| e.epoch), Some(LeaderEpoch(6)));
    assign(&mut partition, THEM, 7);
    assert_eq!(partition.position(), (Offset(30), Some(LeaderEpoch(5))));
    assert_eq!(partition.epochs.latest(), Some(LeaderEpoch(5)), "a batch of epoch 5 still fits");
}

#[test]
fn an_epoch_without_records_is_forgotten_by_a_life_after_it() {
    let led = leader(0, EPOCHS, 30, 6);
    let noted: Vec<_> = led.epochs.to_list().iter().map(|&(epoch, at)| (epoch.0, at.0)).collect();
    assert_eq!(noted.last(), Some(&(6, 30)), "the checkpoint was made while it led");
    let mut next = replica(0, &noted, 30);
    // After the checkpoint, the replica received a batch of an earlier epoch as a follower.
    next.replay(Instant::ZERO, &header(30, 5), Offset(30), false);
    next.recovered();
    assert_eq!(next.position(), (Offset(32), Some(LeaderEpoch(5))));
}

#[test]
fn a_log_that_is_emptied_after_a_restart_keeps_the_epoch_of_its_last_record() {
    let mut partition = replica(0, &[], 0);
    partition.replay(Instant::ZERO, &header(0, 5), Offset(0), false);
    partition.recovered();
    partition.start_at(partition.log_end());
    assert_eq!((partition.position().1, partition.joined_epoch()), (None, Some(LeaderEpoch(5))));
}

/// The storage lowers its start too, and only a difference to the leader's makes the follower write that down again.
#[test]
fn a_truncation_below_the_start_lowers_that_although_the_checkpoint_reflects_it() {
    let mut partition = replica(100, &[], 100);
    partition.replay_cut(Offset(95), true);
    assert_eq!(partition.log_start(), Offset(95));
}

/// Retention writes its entry before the replica hears of it, and a checkpoint can fall in between.
#[test]
fn a_deletion_over_a_hole_forgets_transactions_although_the_checkpoint_reflects_its_entry() {
    let mut partition = replica(0, &[(0, 0)], 50);
    partition.ledger = Some(Box::default());
    partition.stop_deriving(Offset(10));
    partition.replay_start(Offset(30), true);
    assert_eq!(
        (partition.derived_end(), partition.ledger().unwrap().forgotten),
        (Some(Offset(30)), Offset(30))
    );
}

#[test]
fn a_promoted_copy_forgets_an_open_transaction_with_its_last_record() {
    use crate::batch::{Attributes, BatchProducer};
    use crate::ids::{ProducerEpoch, ProducerId, Sequence};
    use crate::mail::copy::{CopyPhase, CopyRole};
    use crate::transaction::ledger::Entry;

    // Returns the last stable offset of a log up to 10, whose open transaction has the offsets 2 to 4.
    let last_stable = |start, phase, end: Option<u64>, learns_first: bool| {
        let mut partition = follower(0, &[(1, 0)], 2, 1);
        let producer =
            BatchProducer { id: ProducerId(7), epoch: ProducerEpoch(0), base_sequence: Sequence(5) };
        let empty = BatchBuilder::new().producer(producer).attributes(Attributes::OF_TRANSACTION);
        let batch = (0..3).fold(empty, |batch, _| batch.record(0, None, Some(b"open"))).build();
        let header = parse_header(&batch).unwrap();
        partition.replicated(Instant::ZERO, &header, Offset(2), LeaderEpoch(1));
        partition.record_transactional(Entry::of(&header, Offset(2), &batch).unwrap(), Offset::ZERO);
        (partition.ends.log, partition.high_watermark) = (Offset(10), Offset(10));
        assert_eq!(partition.expire_producers(Instant::ZERO + 2 * producers::EXPIRY), None);
        let role =
            Some(CopyRole { phase, first_epoch: LeaderEpoch(0), floor: Offset::ZERO, end: end.map(Offset) });
        partition.learn_copy(role.filter(|_| learns_first));
        partition.start_at(Offset(start));
        if !learns_first {
            partition.learn_copy(role);
        }
        partition.last_stable().0
    };
    for learns_first in [false, true] {
        let promoted = |start, end| last_stable(start, CopyPhase::Promoted, end, learns_first);
        assert_eq!(promoted(5, Some(8)), 10);
        assert_eq!(promoted(4, Some(8)), 4, "a record is left");
        assert_eq!(promoted(5, Some(2)), 5, "a client has begun it after the promotion");
        assert_eq!(promoted(5, None), 5, "the partition was added after the promotion");
        assert_eq!(
            last_stable(5, CopyPhase::Promoting, Some(8), learns_first),
            5,
            "a marker reaches all replicas"
        );
    }
}
