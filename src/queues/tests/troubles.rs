//! Operations that fail, neighbours that are sick, clocks that step, and settings that change.

use std::collections::BTreeSet;

use highwater_shards::mail::Op;

use super::rig::{BUDGET_BYTES, Fate};
use super::waiting::{DAY_MS, accept, are_each_once, delay};
use super::*;
use crate::wire::{StallCause, TakeLimits};
use crate::{Paging, QueueBudget, QueueOpTarget, QueueUsage};

const HOUR_MS: i64 = 3_600_000;
const BACKOFF: &str = "highwater.share.retry.backoff.ms";

/// Asks for records for so long, accepts them, and returns their offsets.
fn work(rig: &mut Rig, time: Duration) -> Vec<u64> {
    let (until, mut all) = (rig.now + time, Vec::new());
    while rig.now < until {
        let want = TakeLimits { records: 50, bytes: u32::MAX, has_company: false };
        if let QueueReply::Taken { acquired, .. } = rig.call(1, QueueRequest::Take(want)) {
            for AcquiredRange { first, last, .. } in acquired {
                all.extend(first..=last);
                settle(rig, 1, first, last, AcknowledgeType::Accept);
            }
        }
        rig.run(SECOND / 500);
    }
    all
}

fn fail(rig: &mut Rig, which: impl Fn(QueueOpTarget, &Op) -> bool + 'static, fate: Fate) {
    rig.fate = Box::new(move |target, op| if which(target, op) { fate } else { Fate::Done });
}

fn is_ledger(target: QueueOpTarget, _: &Op) -> bool {
    target == QueueOpTarget::Ledger
}

fn produce_for_tomorrow(rig: &mut Rig, count: usize) {
    let due_ms = rig.wall_ms() + DAY_MS;
    (0..count / 20).for_each(|_| rig.produce([(None, Some(due_ms)); 20]));
}

/// Lets so many records wait for their second delivery.
fn release(rig: &mut Rig, count: u64) {
    let first = rig.records.end();
    (0..count).for_each(|_| rig.produce([(None, None)]));
    for offset in first..first + count {
        assert_eq!(rig.take(1, 1), [run(offset, offset, 1)]);
        settle(rig, 1, offset, offset, AcknowledgeType::Release);
    }
}

fn set_timed(rig: &mut Rig, is_timed: bool) {
    rig.spec.settings.is_timed = is_timed;
    rig.set_groups(&["g"]);
}

#[test]
fn delayed_records_all_come_whichever_operations_are_refused_or_in_doubt() {
    for seed in 0..8_u64 {
        let (mut rig, mut draws) = (rig(&[TIMED], 0), seed << 32..);
        rig.fate = Box::new(move |_, _| match crate::hash(&draws.next().unwrap().to_le_bytes()) % 10 {
            0 => Fate::Refused,
            1 => Fate::Doubtful,
            _ => Fate::Done,
        });
        let times = Vec::from_iter((0..600).map(|at| rig.wall_ms() + 15_000 + at * at * 7919 % 9973));
        times.chunks(20).for_each(|some| rig.produce(some.iter().map(|ms| (None, Some(*ms)))));
        let mut delivered = work(&mut rig, 14 * SECOND);
        assert_eq!(delivered, []);
        rig.elect(2);
        delivered = work(&mut rig, 40 * SECOND);
        delivered.sort_unstable();
        assert!(delivered.into_iter().eq(0..600), "seed {seed}");
        assert_eq!(rig.warnings, [""; 0]);
    }
}

/// Returns what a queue with a backlog of delayed records holds, once its operations have had this fate for a while.
fn usage_in_trouble(
    settings: &[(&str, &str)],
    which: fn(QueueOpTarget, &Op) -> bool,
    fate: Fate,
) -> QueueUsage {
    let mut sick = rig(settings, 0);
    sick.limits = &QueueLimits::USUAL;
    sick.elect(2);
    sick.status();
    produce_for_tomorrow(&mut sick, 20_000);
    fail(&mut sick, which, fate);
    work(&mut sick, SECOND);
    sick.queue_set.usage()
}

fn delivers_beside(others: QueueUsage) -> bool {
    let mut healthy = rig(&[TIMED], 0);
    healthy.limits = &QueueLimits::USUAL;
    healthy.elect(2);
    healthy.queue_set.set_budget(QueueBudget { bytes_max: BUDGET_BYTES, others, has_turn: true });
    produce_for_tomorrow(&mut healthy, 2000);
    healthy.produce([(None, None)]);
    work(&mut healthy, 5 * SECOND) == [2000]
}

fn times(count: usize, usage: QueueUsage) -> QueueUsage {
    (0..count).fold(QueueUsage::default(), |sum, _| sum + usage)
}

#[test]
fn a_queue_whose_ledger_fails_gives_its_pages_back() {
    for fate in [Fate::Refused, Fate::Doubtful] {
        assert_eq!(usage_in_trouble(&[TIMED], is_ledger, fate).page_bytes, 0);
    }
}

#[test]
fn a_queue_delivers_while_the_pages_of_others_hold_the_budget() {
    let one = usage_in_trouble(&[TIMED], is_ledger, Fate::Unanswered);
    let pages = QueueUsage { record_bytes: 0, ..one };
    assert!(delivers_beside(times(BUDGET_BYTES / 4 / one.page_bytes, pages)));
}

#[test]
fn a_queue_delivers_while_others_repeat_reads_that_hang() {
    let mut sick = rig(&[], 0);
    sick.limits = &QueueLimits::USUAL;
    sick.elect(2);
    sick.produce([(None, None)]);
    for fate in [Fate::Refused, Fate::Unanswered] {
        fail(&mut sick, |target, op| target == QueueOpTarget::Records && matches!(op, Op::Read { .. }), fate);
        work(&mut sick, SECOND);
    }
    assert!(delivers_beside(times(24, sick.queue_set.usage())));
}

#[test]
fn records_wait_again_when_a_clock_that_was_ahead_is_corrected() {
    let mut rig = rig(&[TIMED], 0);
    rig.limits = &QueueLimits::USUAL;
    rig.elect(2);
    delay(&mut rig, 300, HOUR_MS, 1000);
    rig.ask(1, QueueRequest::Leave);
    rig.skew_ms = 2 * HOUR_MS;
    assert_eq!(rig.status().delayed, 0);
    rig.skew_ms = 0;
    assert_eq!(work(&mut rig, SECOND), []);
    assert_eq!(rig.status().delayed, 300);
    rig.skew_ms = HOUR_MS;
    assert!(are_each_once(&accept(&mut rig, 300), 300));
}

#[test]
fn retries_do_not_wait_out_a_step_back_of_the_clock() {
    for (count, is_new_leader) in [(1, false), (1, true), (300, false), (300, true)] {
        let mut rig = rig(&[TIMED, (BACKOFF, "20000")], 0);
        release(&mut rig, count);
        delay(&mut rig, 100, DAY_MS, 1000);
        rig.skew_ms = -HOUR_MS;
        if is_new_leader {
            rig.elect(2);
        }
        assert_eq!(work(&mut rig, 10 * SECOND), [], "they still back off");
        assert!(BTreeSet::from_iter(work(&mut rig, 15 * SECOND)).into_iter().eq(0..count));
        assert_eq!(rig.status().delayed, 100);
    }
}

#[test]
fn records_are_freed_when_times_are_switched_off_and_retries_are_not() {
    for (paging, is_new_leader) in
        [(Paging::Enabled, false), (Paging::Enabled, true), (Paging::Unsupported, false)]
    {
        let mut rig = rig(&[TIMED, (BACKOFF, "60000")], 0);
        rig.spec.paging = paging;
        rig.elect(2);
        release(&mut rig, 10);
        delay(&mut rig, 600, 1000 * DAY_MS, 9973);
        set_timed(&mut rig, false);
        if is_new_leader {
            rig.run(SECOND / 10);
            rig.elect(3);
        }
        let mut delivered = work(&mut rig, 20 * SECOND);
        delivered.sort_unstable();
        assert!(delivered.into_iter().eq(10..610), "{paging:?}");
        assert_eq!((rig.status().delayed, rig.status().lag), (10, 10));
    }
}

#[test]
fn records_are_freed_when_times_were_switched_off_while_nobody_led() {
    let mut rig = rig(&[TIMED], 0);
    delay(&mut rig, 600, HOUR_MS, 9973);
    rig.spec.settings.is_timed = false;
    rig.elect(2);
    assert_eq!(work(&mut rig, 20 * SECOND).len(), 600);
}

#[test]
fn retries_come_sooner_when_the_backoff_is_lowered() {
    let mut rig = rig(&[TIMED, (BACKOFF, "600000")], 0);
    release(&mut rig, 300);
    rig.spec.settings.backoff_ms = 1000;
    rig.set_groups(&["g"]);
    assert_eq!(work(&mut rig, 10 * SECOND).len(), 300);
}

#[test]
fn records_that_were_read_already_wait_when_times_are_switched_on() {
    let mut rig = rig(&[], 1);
    produce_for_tomorrow(&mut rig, 100);
    rig.produce([(None, None)]);
    accept(&mut rig, 1);
    rig.run(SECOND / 10);
    set_timed(&mut rig, true);
    assert_eq!(work(&mut rig, 2 * SECOND), [101]);
    assert_eq!(rig.status().delayed, 100);
}

#[test]
fn an_idle_ledger_is_trimmed_after_a_group_is_deleted() {
    for (fails_to_trim, is_new_leader) in [(false, false), (true, false), (true, true)] {
        let mut rig = rig(&[TIMED], 0);
        delay(&mut rig, 40, DAY_MS, 1000);
        rig.ask(1, QueueRequest::Leave);
        rig.set_groups(&["g", "h"]);
        rig.group = "h";
        assert_eq!(accept(&mut rig, 1)[0].0, 40);
        delay(&mut rig, 6000, DAY_MS, 9973);
        rig.run(20 * SECOND);
        assert!(rig.ledger.bytes() > 200 << 10);
        fail(&mut rig, move |_, op| fails_to_trim && matches!(op, Op::DeleteRecords { .. }), Fate::Refused);
        rig.set_groups(&["g"]);
        rig.run(2 * SECOND);
        fail(&mut rig, is_ledger, Fate::Done);
        if is_new_leader {
            rig.elect(2);
        }
        rig.run(10 * SECOND);
        assert!(rig.ledger.bytes() < 48 << 10, "{}", rig.ledger.bytes());
        (rig.group, rig.skew_ms) = ("g", DAY_MS);
        assert_eq!((work(&mut rig, 30 * SECOND).len(), rig.warnings.len()), (6041, 0));
    }
}

#[test]
fn aborted_records_and_markers_do_not_expire() {
    for has_worker in [false, true] {
        let mut rig = rig(&[("share.isolation.level", "read_committed")], 0);
        rig.records.append_aborted(500);
        if has_worker {
            assert_eq!(work(&mut rig, SECOND), []);
        }
        rig.run(SECOND);
        rig.records.1 = 501;
        rig.elect(2);
        let status = rig.status();
        assert_eq!((status.expired.count, status.problem), (0, None));
    }
}

#[test]
fn a_count_of_expired_offsets_that_were_not_read_says_so() {
    let mut rig = rig(&[("share.isolation.level", "read_committed")], 1);
    rig.records.append_aborted(500);
    rig.records.1 = 502;
    assert!(rig.status().problem.unwrap().contains("may include aborted records"));
}

#[test]
fn a_queue_that_owes_records_to_a_worker_says_why() {
    let is_page: fn(QueueOpTarget, &Op) -> bool =
        |target, op| is_ledger(target, op) && matches!(op, Op::Read { .. });
    let is_record: fn(QueueOpTarget, &Op) -> bool = |target, op| {
        target == QueueOpTarget::Records && matches!(op, Op::Read { watch_below_bytes: 1.., .. })
    };
    for (which, fate, cause, words) in [
        (is_ledger as fn(QueueOpTarget, &Op) -> bool, Fate::Refused, StallCause::Ledger, "its ledger fails"),
        (is_ledger, Fate::Unanswered, StallCause::Ledger, "its ledger"),
        (is_page, Fate::Unanswered, StallCause::Ledger, "does not answer a read"),
        (is_record, Fate::Refused, StallCause::Topic, "its topic"),
    ] {
        let mut rig = rig(&[TIMED], 0);
        delay(&mut rig, 100, 30_000, 1);
        assert_eq!((work(&mut rig, 15 * SECOND).len(), rig.status().stall), (0, None), "nothing is due");
        fail(&mut rig, which, fate);
        if cause == StallCause::Topic {
            rig.produce([(None, None)]);
            rig.status();
        } else {
            rig.skew_ms = 30_000;
        }
        work(&mut rig, 12 * SECOND);
        let status = rig.status();
        let problem = status.problem.unwrap_or_default();
        assert!(status.stall == Some(cause) && problem.contains(words), "{words}: {problem}");
        rig.run(20 * SECOND);
        assert_eq!(rig.status().stall, None, "no worker waits");
    }
}

#[test]
fn a_queue_behind_an_open_transaction_says_so() {
    let mut rig = rig(&[("share.isolation.level", "read_committed")], 0);
    assert_eq!((work(&mut rig, 20 * SECOND).len(), rig.status().stall), (0, None));
    rig.records.4 = 100;
    work(&mut rig, 20 * SECOND);
    let status = rig.status();
    assert_eq!((status.lag, status.stall), (100, Some(StallCause::Topic)));
    assert!(status.problem.unwrap().contains("open transaction"));
}

#[test]
fn a_queue_at_a_limit_says_which() {
    let locks = [("share.partition.max.record.locks", "1"), ("share.record.lock.duration.ms", "60000")];
    let mut locked = rig(&locks, 2);
    locked.take(2, 1);
    let mut full = rig(&[TIMED, ORDERED], 0);
    let due_ms = full.wall_ms() + DAY_MS;
    full.produce((0..200).map(|key| (Some(key), Some(due_ms))));
    for (mut rig, cause) in [(locked, StallCause::Locks), (full, StallCause::Memory)] {
        assert_eq!((work(&mut rig, 12 * SECOND).len(), rig.status().stall), (0, Some(cause)));
    }
}

#[test]
fn a_queue_that_cannot_be_opened_says_why() {
    let mut rig = rig(&[], 1);
    fail(&mut rig, is_ledger, Fate::Refused);
    rig.elect(2);
    let status = rig.ask(0, QueueRequest::Describe).into_status().unwrap();
    assert!(!status.is_served() && status.problem.unwrap().contains("its ledger fails"));
}

#[test]
fn a_take_that_passes_over_an_uncached_record_gets_no_deleted_one() {
    for is_deleted in [false, true] {
        let mut rig = rig(&[(BACKOFF, "2000")], 0);
        // Only the small record is kept in memory while both wait.
        for (offset, bytes) in [(0, 20_000), (1, 1)] {
            rig.records.append_value(&vec![0; bytes]);
            assert_eq!(rig.take(1, 1), [run(offset, offset, 1)]);
            settle(&mut rig, 1, offset, offset, AcknowledgeType::Release);
        }
        assert_eq!(work(&mut rig, SECOND * 195 / 100), []);
        rig.ask(1, QueueRequest::Leave);
        rig.run(SECOND / 16);
        rig.records.1 = if is_deleted { 2 } else { 0 };
        let want = TakeLimits { records: 1, bytes: u32::MAX, has_company: false };
        let QueueReply::Taken { acquired, .. } = rig.call(1, QueueRequest::Take(want)) else { panic!() };
        assert_eq!(acquired, Vec::from_iter((!is_deleted).then_some(run(1, 1, 2))));
    }
}
