//! The rules of a queue that need exact times or exact answers. The cluster simulator has the faults.

mod rig;
mod troubles;
mod waiting;

use std::time::Duration;

use self::rig::Rig;
use crate::QueueLimits;
use crate::wire::{AckRange, AcknowledgeType, AcquiredRange, QueueReply, QueueRequest};

const SECOND: Duration = Duration::from_secs(1);
const SLOTS_MAX: usize = QueueLimits::SMALL.slots_max;
const LIMIT: &str = "share.delivery.count.limit";
const LETTERS: (&str, &str) = ("errors.deadletterqueue.topic.name", "dlq.t");
const TIMED: (&str, &str) = ("highwater.share.deliver.at.enable", "true");
const ORDERED: (&str, &str) = ("highwater.share.order", "key");

fn rig(settings: &[(&str, &str)], records: u64) -> Rig {
    let mut rig = Rig::new(settings);
    if records > 0 {
        rig.produce((0..records).map(|_| (None, None)));
    }
    rig.run(SECOND);
    rig
}

fn settle(rig: &mut Rig, worker: u64, first: u64, last: u64, kind: AcknowledgeType) -> QueueReply {
    rig.ask(worker, QueueRequest::Settle(vec![AckRange { first, last, kind }]))
}

fn run(first: u64, last: u64, count: u16) -> AcquiredRange {
    AcquiredRange { first, last, count }
}

#[test]
fn a_worker_that_never_answers_loses_its_locks_unless_it_renews_them() {
    let mut rig = rig(&[], 3);
    assert_eq!(rig.take(1, 10), [run(0, 2, 1)]);
    assert_eq!(settle(&mut rig, 2, 0, 0, AcknowledgeType::Accept), QueueReply::NotHeld);
    assert_eq!(settle(&mut rig, 1, 0, 3, AcknowledgeType::Accept), QueueReply::NotHeld, "all or nothing");
    rig.run(SECOND / 2);
    assert_eq!(settle(&mut rig, 1, 1, 1, AcknowledgeType::Renew), QueueReply::Done);
    assert_eq!(rig.take(2, 10), [run(0, 0, 2), run(2, 2, 2)]);
    assert_eq!(settle(&mut rig, 1, 0, 0, AcknowledgeType::Accept), QueueReply::NotHeld);
    assert_eq!(settle(&mut rig, 1, 1, 1, AcknowledgeType::Accept), QueueReply::Done);
}

#[test]
fn a_poison_record_has_its_last_delivery_alone_and_becomes_one_letter() {
    let mut rig = rig(&[(LIMIT, "3"), LETTERS], 3);
    for count in 1..=2 {
        assert_eq!(rig.take(1, 10), [run(0, 2, count)]);
        rig.ask(1, QueueRequest::Leave);
    }
    for offset in 0..3 {
        assert_eq!(rig.take(1, 10), [run(offset, offset, 3)]);
        let verb = QueueRequest::Settle(vec![AckRange {
            first: offset,
            last: offset,
            kind: AcknowledgeType::Accept,
        }]);
        rig.ask(1, if offset == 1 { QueueRequest::Leave } else { verb });
    }
    rig.run(SECOND);
    assert_eq!(rig.letters.end(), 1);
    assert_eq!((rig.status().start, rig.status().lag), (3, 0));
    assert_eq!(rig.ask(0, QueueRequest::Revive(vec![1, 99])), QueueReply::Revived(1));
    assert_eq!(rig.take(1, 10), [run(1, 1, 1)]);
}

#[test]
fn the_wait_between_deliveries_doubles_up_to_its_limit() {
    let backoff =
        [("highwater.share.retry.backoff.ms", "2000"), ("highwater.share.retry.backoff.max.ms", "5000")];
    let mut rig = rig(&backoff, 1);
    rig.take(1, 1);
    for seconds in [2, 4, 5] {
        settle(&mut rig, 1, 0, 0, AcknowledgeType::Release);
        let since = rig.now;
        rig.take(1, 1);
        assert_eq!((rig.now.since(since) + SECOND / 2).as_secs(), seconds);
    }
}

#[test]
fn any_number_of_delayed_records_holds_up_no_other_and_survives_an_election() {
    let (mut rig, count) = (rig(&[TIMED], 0), 12 * SLOTS_MAX as u64);
    for batch in 0..count / 32 {
        let due_ms = rig.wall_ms() + 60_000;
        rig.produce((0..32).map(|at| (None, Some(due_ms + (batch as i64 * 7919 + at * 613) % 20_000))));
    }
    rig.produce([(None, None)]);
    assert_eq!(rig.take(9, 10), [run(count, count, 1)]);
    assert!(rig.now.as_nanos() < 10_000_000_000);
    settle(&mut rig, 9, count, count, AcknowledgeType::Accept);
    rig.elect(2);
    rig.run(SECOND);
    assert_eq!((rig.status().delayed, rig.status().waiting()), (count, 0));
    let mut delivered = Vec::new();
    while rig.status().lag > 0 {
        for AcquiredRange { first, last, .. } in rig.take(9, 10) {
            delivered.extend(first..=last);
            settle(&mut rig, 9, first, last, AcknowledgeType::Accept);
        }
    }
    delivered.sort_unstable();
    assert!(delivered.into_iter().eq(0..count));
}

#[test]
fn records_that_are_due_soon_do_not_fill_the_slots() {
    let (mut rig, count) = (rig(&[TIMED], 0), 2 * SLOTS_MAX as u64);
    let due_ms = rig.wall_ms() + 1400;
    (0..count / 8).for_each(|_| rig.produce([(None, Some(due_ms)); 8]));
    rig.produce([(None, None)]);
    assert_eq!(rig.take(1, 10), [run(count, count, 1)]);
}

#[test]
fn a_record_holds_back_its_key_and_no_other() {
    let mut rig = rig(&[ORDERED], 0);
    rig.produce([Some(1), Some(1), Some(2), None, None].map(|key| (key, None)));
    assert_eq!(rig.take(1, 10), [run(0, 0, 1), run(2, 4, 1)]);
    settle(&mut rig, 1, 0, 0, AcknowledgeType::Release);
    assert_eq!(rig.take(1, 10), [run(0, 0, 2)]);
    settle(&mut rig, 1, 0, 0, AcknowledgeType::Reject);
    assert_eq!(rig.take(1, 10), [run(1, 1, 1)]);
}

#[test]
fn a_record_that_one_leader_has_passed_over_does_not_come_from_the_next() {
    for is_compacted in [true, false] {
        let mut rig = rig(&[ORDERED], 0);
        rig.spec.is_compacted = is_compacted;
        rig.elect(2);
        // With a fresh lease, the delivery needs no write for that.
        rig.ask(0, QueueRequest::Revive(Vec::new()));
        (0..2).for_each(|_| rig.produce([(Some(1), None)]));
        let whole = rig.records.0.clone();
        rig.records.0.pop_first();
        rig.records.1 = u64::from(!is_compacted);
        assert_eq!(rig.take(1, 10), [run(1, 1, 1)]);
        (rig.records.0, rig.records.1) = (whole, 0);
        rig.elect(3);
        assert_eq!(rig.take(1, 10), [run(1, 1, 1)]);
    }
}

#[test]
fn no_worker_gets_more_than_its_share_of_the_locks() {
    let mut rig = rig(&[("share.partition.max.record.locks", "12")], 40);
    (1..=3).for_each(|worker| _ = rig.ask(worker, QueueRequest::Take(Default::default())));
    assert_eq!(
        [1, 2, 3].map(|worker| rig.take(worker, 100)),
        [[run(0, 3, 1)], [run(4, 7, 1)], [run(8, 11, 1)]]
    );
    assert_eq!((rig.status().in_flight, rig.status().waiting()), (12, 28));
}

#[test]
fn a_group_follows_a_log_that_has_lost_its_end() {
    let mut rig = rig(&[], 5);
    rig.produce([(None, None); 5]);
    while rig.take(1, 10).last().unwrap().last < 9 {}
    settle(&mut rig, 1, 0, 9, AcknowledgeType::Accept);
    rig.records.0.pop_last();
    rig.elect(2);
    rig.run(SECOND);
    assert_eq!(rig.status().start, 5);
}

#[test]
fn a_ledger_of_format_1_is_read() {
    let mut rig = Rig::new(&[]);
    rig.produce([(None, None); 4]);
    // A claim, and a snapshot in which offset 2 of 3 was delivered twice.
    let write = [1, 1, 1, b'g', 1, 1, 1, 3, 1, 2, 1, 1, 2, 0, 0, 0, 0, 0, 0, 0, 0];
    rig.ledger.append_value(&[0]);
    rig.ledger.append_value(&[&[1, 0, 1, 7, 1, 1, 21], &write[..]].concat());
    assert_eq!(rig.take(1, 1), [run(2, 2, 3)]);
    assert_eq!(rig.take(1, 9), [run(3, 3, 1)]);
}

#[test]
fn a_deposed_leader_with_a_shorter_log_brings_no_record_back() {
    let mut rig = rig(&[], 6);
    rig.elect(2);
    assert_eq!(rig.take(1, 10), [run(0, 5, 1)]);
    assert_eq!(settle(&mut rig, 1, 0, 5, AcknowledgeType::Accept), QueueReply::Done);
    let whole = std::mem::take(&mut rig.records);
    rig.produce([(None, None); 3]);
    rig.elect(1);
    rig.ask(1, QueueRequest::Watch(5000));
    rig.run(5 * SECOND);
    rig.records = whole;
    rig.elect(3);
    rig.produce([(None, None)]);
    assert_eq!(rig.take(1, 10), [run(6, 6, 1)]);
}
