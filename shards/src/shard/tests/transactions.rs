//! Tests of transactions in partitions. The test plays the coordinator. A record's key is the first letter of its
//! value.

use super::cluster::*;
use super::*;
use crate::batch::{Attributes, BatchProducer, HEADER_BYTES, Records, parse_header};
use crate::ids::{ProducerEpoch, ProducerId, Sequence};
use crate::mail::LogConfig;
use crate::partition::Partition;
use crate::transaction::Outcome::{self, Abort, Commit};
use crate::transaction::ledger::CommittedFilter;
use crate::transaction::{CoordinatorStamp, EndTransactionRequest, Producer, TransactionClaim, Write};

pub(super) const P: Producer = Producer { id: ProducerId(1), epoch: ProducerEpoch(0) };
const Q: Producer = Producer { id: ProducerId(2), ..P };
const BUMPED: Producer = Producer { epoch: ProducerEpoch(1), ..P };

fn stamp(coordinator_epoch: u32, serial: u64) -> CoordinatorStamp {
    CoordinatorStamp { coordinator_epoch: LeaderEpoch(coordinator_epoch), serial }
}

fn of(Producer { id, epoch }: Producer, sequence: u32, record: &str) -> BatchBuilder {
    let batch = BatchBuilder::new().producer(BatchProducer { id, epoch, base_sequence: Sequence(sequence) });
    batch.attributes(Attributes::OF_TRANSACTION).record(
        0,
        Some(&record.as_bytes()[..1]),
        Some(record.as_bytes()),
    )
}

impl Rig {
    fn replica(&self) -> &Partition {
        self.shard.replicas.partitions.iter().next().unwrap()
    }

    fn offer(&mut self, producer: Producer, sequence: u32, record: &str) -> u64 {
        self.offer_batch(of(producer, sequence, record).build())
    }

    fn offer_batch(&mut self, records: Bytes) -> u64 {
        let deadline = self.now + Duration::from_secs(1);
        let append = Box::new(Op::Append { acks: Acks::Leader, deadline, records });
        self.op(0, Op::InTransaction(TransactionClaim { id: "t".into(), adds: false }, append))
    }

    /// Answers all pending verification requests with `verdict`, and returns how many there were.
    fn verify(&mut self, verdict: Result<CoordinatorStamp, PartitionError>) -> usize {
        let mut numbers = Vec::new();
        self.outputs.retain(|output| {
            let Output::Control(ToControl::Verify(all)) = output else { return true };
            numbers.extend(all.iter().map(|verification| verification.number));
            false
        });
        self.handle(Input::Control(FromControl::Verified { numbers: numbers.clone(), verdict }));
        self.run_disk();
        numbers.len()
    }

    /// Sends a first batch of two records.
    pub(super) fn send_two(&mut self, producer: Producer, first: &str, second: &str) {
        let records = of(producer, 0, first).record(0, None, Some(second.as_bytes())).build();
        let token = self.offer_batch(records);
        self.verify(Ok(stamp(1, token)));
        assert!(self.base(token).is_some());
    }

    pub(super) fn send(&mut self, producer: Producer, sequence: u32, record: &str) {
        let token = self.offer(producer, sequence, record);
        self.verify(Ok(stamp(1, token)));
        assert!(self.base(token).is_some());
    }

    fn mark(&mut self, current_epoch: LeaderEpoch, ending: EndTransactionRequest) -> Option<PartitionError> {
        let (deadline, writes) = (self.now + Duration::from_secs(30), vec![Write::End(ending)]);
        let token = self.op(0, Op::WriteTransactional { current_epoch, deadline, writes });
        self.run_disk();
        self.error(token)
    }

    pub(super) fn end(&mut self, producer: Producer, outcome: Outcome) -> EndTransactionRequest {
        let ending = EndTransactionRequest::Decided(producer, outcome, stamp(1, self.tokens + 1));
        assert_eq!(self.mark(self.replica().leads().unwrap(), ending), None);
        ending
    }

    /// Consumes the log in reads of `limit` bytes. Returns the record values, joined by spaces, and the number of
    /// transaction markers seen.
    fn consume(&mut self, is_committed: bool, limit: u32) -> (String, usize) {
        let (mut found, mut markers, mut next) = (Vec::new(), 0, self.replica().log_start());
        loop {
            let mut op = read(next.0, 0);
            if let Op::Read { from_follower, bytes_max, .. } = &mut op {
                (*from_follower, *bytes_max) = (true, limit);
            }
            let token = self.op(0, if is_committed { Op::Committed(Box::new(op)) } else { op });
            let Some(Answer::Read(Ok(out))) = self.answer(token) else { panic!("no records at {next}") };
            if out.records.is_empty() {
                return (found.join(" "), markers);
            }
            let mut filter = CommittedFilter::new(&out.aborted);
            for batch in &out.records {
                let header = parse_header(batch).unwrap();
                next = header.base().unwrap().plus(header.offsets());
                markers += usize::from(header.attributes.is_control());
                if filter.delivers(&header) {
                    let values = Records::new(&header, &batch[HEADER_BYTES..])
                        .map(|record| record.unwrap().value.unwrap());
                    found.extend(values.map(|value| String::from_utf8_lossy(value).into_owned()));
                }
            }
        }
    }

    fn committed(&mut self) -> String {
        let whole = self.consume(true, u32::MAX);
        assert_eq!(whole, self.consume(true, 1), "the size of reads makes no difference");
        whole.0
    }

    fn delete_before(&mut self, offset: u64) {
        self.op(0, Op::DeleteRecords { before: Some(Offset(offset)), deadline: self.now });
        self.run_disk();
    }

    fn idle(&mut self) {
        for _ in 0..30 {
            self.after(Duration::from_secs(1));
            self.run_disk();
        }
    }
}

/// Writes five interleaved transactions with one record each. `a` is aborted, and `b` and `c` are committed. `d`, at
/// offset 6, stays open. `e` comes after `d` and is committed.
fn interleave(rig: &mut Rig) {
    rig.send(P, 0, "a");
    rig.send(Q, 0, "b");
    rig.end(P, Abort);
    rig.send(P, 1, "c");
    rig.end(Q, Commit);
    rig.end(P, Commit);
    rig.send(Q, 1, "d");
    rig.send(P, 2, "e");
    rig.end(BUMPED, Commit);
}

#[test]
fn a_repeat_is_not_matched_across_a_marker() {
    let mut rig = led(PartitionConfig::default());
    let refusal = |rig: &mut Rig, sequence| {
        let token = rig.offer(P, sequence, "other");
        rig.verify(Ok(stamp(1, token)));
        rig.error(token)
    };
    (0..7).for_each(|sequence| rig.send(P, sequence, "aborted"));
    rig.end(P, Abort);
    // The first is remembered, and the second is only behind.
    assert_eq!(
        [6, 0].map(|sequence| refusal(&mut rig, sequence)),
        [Some(PartitionError::SequenceBeforeMarker); 2]
    );
    assert_eq!(refusal(&mut rig, 8), Some(PartitionError::OutOfOrderSequence));
    rig.send(P, 7, "a");
    rig.send(P, 7, "a");
    assert_eq!(refusal(&mut rig, 6), Some(PartitionError::SequenceBeforeMarker));
    rig.end(P, Commit);
    rig.send(BUMPED, 0, "b");
    rig.end(BUMPED, Commit);
    assert_eq!(rig.committed(), "a b");
}

#[test]
fn read_committed_ends_at_the_oldest_open_transaction_and_wakes_at_its_marker() {
    let mut rig = led(PartitionConfig::default());
    interleave(&mut rig);
    assert_eq!((rig.committed(), rig.consume(false, 1).0), ("b c".into(), "a b c d e".into()));
    let latest = rig.op(0, Op::Committed(Box::new(Op::Locate { current_epoch: None, at: Locate::Latest })));
    assert!(matches!(rig.answer(latest), Some(Answer::Located(Ok(Some(end)))) if end.offset == Offset(6)));
    let watch = rig.op(0, Op::Committed(Box::new(read(6, 1))));
    assert!(matches!(rig.answer(watch), Some(Answer::Read(Ok(out))) if out.watching));
    rig.send(Q, 2, "f");
    assert!(rig.answer(watch).is_none());
    rig.end(Q, Abort);
    assert!(matches!(rig.answer(watch), Some(Answer::Readable)));
    assert_eq!(rig.committed(), "b c e");
}

#[test]
fn batches_wait_in_order_for_one_verification() {
    let mut rig = led(PartitionConfig::default());
    let tokens = [rig.offer(P, 0, "a"), rig.offer(P, 1, "b")];
    assert_eq!(rig.replica().log_end(), Offset(0));
    assert_eq!(rig.verify(Ok(stamp(1, 1))), 1);
    let third = rig.offer(P, 2, "c");
    assert_eq!([tokens[0], tokens[1], third].map(|token| rig.base(token)), [0, 1, 2].map(Some));
    let unanswered = rig.offer(Q, 0, "d");
    rig.after(Duration::from_secs(1));
    assert_eq!(rig.error(unanswered), Some(PartitionError::TimedOut));
    for batch in [of(Q, 0, "unverified"), of(P, 3, "outside").attributes(Attributes::default())] {
        let token = rig.append(0, Acks::Leader, batch.build());
        assert_eq!(rig.error(token), Some(PartitionError::NotInTransaction));
    }
    let overtaking = rig.offer(Q, 1, "e");
    rig.verify(Ok(stamp(1, 2)));
    assert_eq!(rig.error(overtaking), Some(PartitionError::OutOfOrderSequence));
    rig.send(Q, 0, "d");
}

#[test]
fn a_verification_that_a_marker_or_an_election_overtook_opens_no_transaction() {
    let mut rig = led(PartitionConfig::default());
    let late = rig.offer(P, 0, "a");
    rig.end(P, Abort);
    rig.verify(Ok(stamp(1, late)));
    rig.after(Duration::from_millis(200));
    assert_eq!(rig.verify(Err(PartitionError::NotInTransaction)), 1, "it is requested again");
    assert_eq!(rig.error(late), Some(PartitionError::NotInTransaction));
    let late = rig.offer(P, 0, "a");
    rig.assign(0, Some(NODE), 2, PartitionConfig::default());
    rig.verify(Ok(stamp(1, late)));
    rig.after(Duration::from_millis(200));
    assert_eq!(rig.error(late), Some(PartitionError::NotLeader));
}

#[test]
fn a_leader_that_has_missed_a_marker_sends_the_next_transaction_elsewhere() {
    let mut rig = led(PartitionConfig::default());
    rig.send(P, 0, "a");
    let next = rig.offer(BUMPED, 0, "b");
    rig.verify(Ok(stamp(1, next)));
    assert_eq!(rig.error(next), Some(PartitionError::NotLeader));
}

#[test]
fn a_late_marker_does_not_end_the_next_transaction() {
    let mut rig = led(PartitionConfig::default());
    rig.send(P, 0, "a");
    let late = rig.end(P, Commit);
    rig.send(P, 1, "b");
    assert_eq!(rig.mark(LeaderEpoch(1), late), None);
    rig.assign(0, Some(NODE), 2, PartitionConfig::default());
    assert_eq!(rig.mark(LeaderEpoch(1), late), Some(PartitionError::FencedLeaderEpoch));
    assert_eq!(
        rig.mark(LeaderEpoch(2), EndTransactionRequest::Decided(P, Commit, stamp(0, 99))),
        Some(PartitionError::FencedCoordinator)
    );
    assert_eq!(rig.committed(), "a");
}

#[test]
fn an_operator_aborts_only_the_open_transaction() {
    let mut rig = led(PartitionConfig::default());
    rig.send(P, 0, "a");
    let errors =
        [BUMPED, P, P].map(|producer| rig.mark(LeaderEpoch(1), EndTransactionRequest::Forced(producer)));
    assert_eq!(
        errors,
        [Some(PartitionError::InvalidProducerEpoch), None, Some(PartitionError::NotInTransaction)]
    );
    assert_eq!(rig.consume(true, 1), (String::new(), 1));
}

#[test]
fn transactions_survive_a_crash_a_checkpoint_and_a_rebuild() {
    let keeps: [fn(&FileName) -> bool; 3] =
        [|_| true, |file| *file != FileName::Checkpoint, |file| matches!(file, FileName::Segment(_))];
    for (stops, keeps) in [(false, keeps[0]), (true, keeps[0]), (true, keeps[1]), (true, keeps[2])] {
        let mut rig = led(PartitionConfig::default());
        interleave(&mut rig);
        if stops {
            rig.handle(Input::Control(FromControl::Stop { deadline: Duration::from_secs(60) }));
            rig.idle();
            assert_eq!(rig.files[&FileName::Checkpoint][11], 4, "older releases must refuse it");
        }
        rig.files.retain(|file, _| keeps(file));
        let mut rig = Rig::over(rig.files, u64::MAX);
        rig.run_disk();
        rig.assign(0, Some(NODE), 2, PartitionConfig::default());
        assert_eq!(rig.committed(), "b c");
        let fenced = rig.offer(P, 3, "f");
        assert_eq!(rig.error(fenced), Some(PartitionError::InvalidProducerEpoch));
        rig.end(Q, Abort);
        assert_eq!(rig.committed(), "b c e");
    }
}

#[test]
fn a_transaction_outlasts_the_deletion_of_its_first_records() {
    let mut rig = led(PartitionConfig::default());
    rig.send(P, 0, "a");
    rig.send(P, 1, "b");
    rig.send(P, 2, "c");
    rig.delete_before(1);
    assert_eq!(rig.replica().last_stable(), Offset(1));
    rig.end(P, Abort);
    rig.append(0, Acks::All, batch("d"));
    rig.delete_before(2);
    assert_eq!(rig.committed(), "d");
    rig.delete_before(4);
    assert!(rig.replica().ledger().unwrap().aborted.is_empty());
}

#[test]
fn a_repeat_is_matched_in_a_transaction_whose_records_are_all_deleted() {
    let mut rig = led(PartitionConfig::default());
    rig.send(P, 0, "a");
    rig.delete_before(1);
    rig.send(P, 0, "a");
    assert_eq!(rig.replica().log_end(), Offset(1));
}

#[test]
fn a_truncated_marker_reopens_its_transaction() {
    for (outcome, expected) in [(Commit, "a b"), (Abort, "b")] {
        let mut cluster = Cluster::new();
        cluster.assign(0, A, 1, &[A, B, C], PartitionConfig::default());
        cluster.rig(A).send(P, 0, "a");
        cluster.settle();
        cluster.cut_off(A);
        cluster.rig(A).end(P, outcome);
        assert_eq!(cluster.replica(A, 0).last_stable(), Offset(0), "the marker is not replicated");
        cluster.assign(0, B, 2, &[B, C], PartitionConfig::default());
        cluster.append(B, 0, "b");
        cluster.cut_off.clear();
        cluster.assert_same(0, 2);
        assert_eq!(cluster.rig(A).committed(), "");
        cluster.rig(B).end(P, outcome);
        cluster.settle();
        assert_eq!([A, B, C].map(|node| cluster.rig(node).committed()), [expected; 3]);
    }
}

#[test]
fn a_follower_that_skips_a_deleted_marker_keeps_no_open_transaction() {
    let mut cluster = Cluster::new();
    cluster.assign(0, A, 1, &[A, B, C], PartitionConfig::default());
    cluster.rig(A).send(P, 0, "a");
    cluster.settle();
    cluster.cut_off(C);
    let leader = cluster.rig(A);
    leader.send(Q, 0, "b");
    leader.end(P, Commit);
    leader.send(Q, 1, "c");
    leader.end(Q, Abort);
    cluster.append(A, 0, "d");
    cluster.assign(0, A, 1, &[A, B], PartitionConfig::default());
    cluster.settle();
    cluster.rig(A).delete_before(3);
    assert_eq!((cluster.replica(C, 0).log_end(), cluster.replica(A, 0).log_start()), (Offset(1), Offset(3)));
    cluster.cut_off.clear();
    cluster.settle();
    assert_eq!(cluster.rig(C).committed(), "d");
}

#[test]
fn compaction_lets_no_open_or_aborted_record_replace_a_committed_one() {
    for replicas in [vec![NODE], vec![NODE, B]] {
        let log = LogConfig {
            segment_bytes: 400,
            compact: true,
            delete: false,
            tombstone_ms: 1,
            dirty_permille: 0,
            ..LogConfig::default()
        };
        let mut rig = Rig::over(BTreeMap::new(), 0);
        rig.run_disk();
        let assignment = Assignment {
            partition: partition(0),
            leader: Some(NODE),
            leader_epoch: LeaderEpoch(1),
            partition_epoch: PartitionEpoch(1),
            replicas: replicas.clone(),
            isr: vec![NODE],
            config: PartitionConfig { log, ..PartitionConfig::default() },
        };
        rig.delta(vec![assignment], vec![]);
        let mut sequences = 0..;
        let mut churn = |rig: &mut Rig| {
            for sequence in sequences.by_ref().take(10) {
                rig.send(Q, sequence, "z");
                rig.end(Q, Commit);
                rig.idle();
            }
        };
        rig.send(P, 0, "k=old");
        rig.send(P, 1, "k=committed");
        rig.end(P, Commit);
        churn(&mut rig);
        rig.send(P, 2, "k=aborted");
        churn(&mut rig);
        assert!(rig.committed().starts_with("k=committed z"), "{}", rig.committed());
        rig.end(P, Abort);
        churn(&mut rig);
        let (left, markers) = rig.consume(false, 1);
        assert_eq!((left.trim_end_matches(" z"), &left), ("k=committed", &rig.committed()));
        assert!(if replicas.len() == 1 { markers < 16 } else { markers == 32 }, "{markers} markers");
        assert!(rig.replica().ledger().unwrap().aborted.is_empty());
        // The marker of the surviving record must be there for a replica that reads the log from its start.
        rig.handle(Input::Control(FromControl::Stop { deadline: Duration::from_secs(60) }));
        rig.idle();
        rig.files.retain(|file, _| matches!(file, FileName::Segment(_)));
        let mut rig = Rig::over(rig.files, 0);
        rig.run_disk();
        rig.assign(0, Some(NODE), 2, PartitionConfig::default());
        assert_eq!(rig.committed(), left);
    }
}

#[test]
fn with_an_epoch_for_each_transaction_a_new_producer_begins_at_zero() {
    let mut rig = led(PartitionConfig::default());
    let (deadline, records) = (rig.now + Duration::from_secs(1), of(P, 1, "b").build());
    let append = Box::new(Op::Append { acks: Acks::Leader, deadline, records });
    let second = rig.op(0, Op::InTransaction(TransactionClaim { id: "t".into(), adds: true }, append));
    rig.verify(Ok(stamp(1, 1)));
    assert_eq!(rig.error(second), Some(PartitionError::OutOfOrderSequence));
    rig.send(P, 0, "a");
    rig.send(P, 1, "b");
}
