//! Records that wait in the ledger's pages.

use super::*;
use crate::Paging;

pub const DAY_MS: i64 = 86_400_000;

/// Accepts so many records, and returns each offset with the time of its delivery.
pub fn accept(rig: &mut Rig, count: usize) -> Vec<(u64, i64)> {
    let mut all = Vec::new();
    while all.len() < count {
        let acquired = rig.take(1, 10.min(count - all.len()) as u32);
        all.extend(
            acquired.iter().flat_map(|run| run.first..=run.last).map(|offset| (offset, rig.wall_ms())),
        );
        let acks = acquired.iter().map(|&AcquiredRange { first, last, .. }| AckRange {
            first,
            last,
            kind: AcknowledgeType::Accept,
        });
        assert_eq!(rig.ask(1, QueueRequest::Settle(acks.collect())), QueueReply::Done);
    }
    all
}

/// Produces records with scattered times within `span_ms`, waits until all are read, and returns their times.
pub fn delay(rig: &mut Rig, count: i64, after_ms: i64, span_ms: i64) -> Vec<i64> {
    let times = Vec::from_iter((0..count).map(|at| rig.wall_ms() + after_ms + at * at * 7919 % span_ms));
    times.chunks(20).for_each(|some| rig.produce(some.iter().map(|ms| (None, Some(*ms)))));
    rig.produce([(None, None)]);
    assert_eq!(accept(rig, 1)[0].0, rig.records.end() - 1);
    times
}

pub fn are_each_once(delivered: &[(u64, i64)], count: u64) -> bool {
    std::collections::BTreeSet::from_iter(delivered.iter().map(|(offset, _)| *offset))
        .into_iter()
        .eq(0..count)
}

#[test]
fn delayed_records_take_little_memory_and_come_on_time_after_an_election_that_reads_little() {
    let mut rig = rig(&[TIMED], 0);
    let times = delay(&mut rig, 6000, 200_000, 199_999);
    assert!(rig.queue_set.usage().bytes() < 24 << 10, "{:?}", rig.queue_set.usage());
    rig.run(100 * SECOND);
    let reads = rig.ledger.2 + rig.records.2;
    rig.elect(2);
    assert_eq!(rig.status().delayed, 6000);
    assert!(rig.ledger.2 + rig.records.2 - reads < 200);
    let delivered = accept(&mut rig, 6000);
    assert!(are_each_once(&delivered, 6000));
    for (offset, ms) in delivered {
        assert!(
            (0..100).contains(&(ms - times[offset as usize])),
            "{offset}: {} ms late",
            ms - times[offset as usize]
        );
    }
    assert!(rig.ledger.bytes() < 16 << 10);
}

#[test]
fn records_for_tomorrow_do_not_keep_the_ledger_from_being_trimmed() {
    let mut rig = rig(&[TIMED], 0);
    delay(&mut rig, 40, DAY_MS, 1000);
    for _ in 0..3000 {
        rig.produce([(None, None)]);
        accept(&mut rig, 1);
    }
    assert!(rig.ledger.bytes() < 80 << 10, "{}", rig.ledger.bytes());
    assert_eq!(rig.status().delayed, 40);
}

#[test]
fn any_number_of_records_can_back_off_or_wait_for_their_letters() {
    for kind in [AcknowledgeType::Release, AcknowledgeType::Reject] {
        let (mut rig, count) =
            (rig(&[("highwater.share.retry.backoff.ms", "60000"), LETTERS], 0), 10 * SLOTS_MAX as u64);
        let letters_to = rig.spec.letters_to.replace(Err("there is no topic".into()));
        rig.elect(2);
        (0..count / 8).for_each(|_| rig.produce([(None, None); 8]));
        for offset in 0..count {
            assert_eq!(rig.take(1, 1), [run(offset, offset, 1)]);
            settle(&mut rig, 1, offset, offset, kind);
        }
        rig.spec.letters_to = letters_to;
        rig.elect(3);
        rig.run(20 * SECOND);
        if kind == AcknowledgeType::Release {
            assert_eq!(rig.take(1, 1), [run(0, 0, 2)]);
            assert!(are_each_once(&accept(&mut rig, count as usize), count));
        }
        assert_eq!(
            (rig.status().lag, rig.letters.end()),
            (0, if kind == AcknowledgeType::Reject { count } else { 0 })
        );
    }
}

#[test]
fn deferred_ranges_become_runs_once_all_nodes_can_read_those() {
    let mut rig = rig(&[TIMED], 0);
    rig.spec.paging = Paging::Unsupported;
    rig.elect(2);
    let has_pages =
        |rig: &Rig| rig.ledger.0.iter().any(|(end, batch)| crate::ledger::page_in(batch, end - 1).is_some());
    let times = delay(&mut rig, 600, 60_000, 9973);
    assert!(!has_pages(&rig));
    rig.spec.paging = Paging::Enabled;
    rig.elect(3);
    rig.ask(1, QueueRequest::Watch(10_000));
    assert!(has_pages(&rig));
    let delivered = accept(&mut rig, 600);
    assert!(are_each_once(&delivered, 600));
    assert!(delivered.iter().all(|(offset, ms)| *ms >= times[*offset as usize]));
}

#[test]
fn records_that_the_log_loses_while_they_wait_are_counted_and_named() {
    let mut rig = rig(&[TIMED], 0);
    delay(&mut rig, 600, 60_000, 9973);
    rig.records.1 = 250;
    assert!(accept(&mut rig, 350).iter().all(|(offset, _)| *offset >= 250));
    rig.ask(1, QueueRequest::Watch(10_000));
    assert!(rig.status().problem.unwrap().starts_with("250 of the records at offsets 0 to 249 expired"));
    assert!(rig.warnings[0].contains("expired"));
    rig.elect(2);
    assert_eq!((rig.status().expired.count, rig.status().lag), (250, 0));
}

#[test]
fn the_records_of_a_lost_page_are_found_again_in_the_topic() {
    let mut rig = rig(&[TIMED], 0);
    delay(&mut rig, 100, 60_000, 9973);
    rig.run(10 * SECOND);
    rig.ledger.1 = rig.ledger.end();
    let mut delivered = Vec::new();
    while rig.status().lag > 0 {
        delivered.extend(accept(&mut rig, 1));
    }
    assert!(are_each_once(&delivered, 101) && rig.warnings[0].contains("delivered again"));
}

#[test]
fn a_run_forgets_the_records_that_the_log_has_lost_at_its_end() {
    let mut rig = rig(&[TIMED], 0);
    delay(&mut rig, 200, 60_000, 9973);
    rig.records.0.retain(|end, _| *end <= 100);
    rig.elect(2);
    rig.ask(1, QueueRequest::Watch(1000));
    rig.produce([(None, None); 100]);
    assert!(are_each_once(&accept(&mut rig, 200), 200));
    rig.ask(1, QueueRequest::Watch(20_000));
    assert_eq!(rig.status().lag, 0);
}

#[test]
fn a_ledger_of_format_2_is_read() {
    let mut rig = Rig::new(&[]);
    rig.produce([(None, None); 4]);
    // A claim, a page with a copy of offset 2 after two deliveries, and a snapshot with its run and one expired record.
    let page = [2, 18, 0, 2, 2, 0, 0, 0, 11, 2, 0, 0, 0, 12, 0, 0, 4, 1, 1, 0];
    let write = [1, 1, 1, b'g', 1, 1, 1, 4, 0, 0, 0, 0, 0, 0];
    let extension = [1, 1, 0, 0, 1, 1, 1, 1, 1, 0, 0, 0, 1, 17, 2, 3, 1, 0, 0];
    rig.ledger.append_value(&[0]);
    rig.ledger.append_value(&page);
    rig.ledger.append_value(&[&[1, 0, 1, 7, 1, 1, 33], &write[..], &extension, &[0, 99]].concat());
    rig.records.0.values_mut().for_each(|batch| batch.clear());
    assert_eq!(rig.take(1, 9), [run(2, 2, 3)]);
    assert_eq!(rig.status().expired.count, 1);
}

#[test]
fn the_batches_of_delayed_records_do_not_keep_others_from_being_read_ahead() {
    let mut rig = rig(&[TIMED], 0);
    (0..400).for_each(|at| rig.produce([(None, Some(at % 2 * (1_800_000_000_000 + DAY_MS)))]));
    let mut count = 0;
    for _ in 0..30 {
        rig.run(SECOND / 20);
        for AcquiredRange { first, last, .. } in rig.take(1, 10) {
            settle(&mut rig, 1, first, last, AcknowledgeType::Accept);
            count += 1;
        }
    }
    assert!(count >= 90, "{count} records in 30 deliveries");
}

/// `QUEUE_JOBS=10000000` makes the delays last up to an hour. Each operation on a log takes 1 ms.
/// These logs cannot be watched, so the reader backs off at their end. That sets the latency of ordinary jobs, and the
/// maximum after an election.
#[test]
fn ordinary_and_delayed_jobs_are_on_time_within_the_budget_of_a_small_node() {
    let jobs: i64 = std::env::var("QUEUE_JOBS").map_or(40_000, |count| count.parse().unwrap());
    let mut rig = rig(&[TIMED], 0);
    rig.limits = &QueueLimits::USUAL;
    rig.elect(2);
    rig.status();
    // By offset: the time of each job that has not come yet, and whether it is delayed.
    let (mut times, mut lateness) = (Vec::new(), [Vec::new(), Vec::new()]);
    let (mut sent, mut next_ms, mut elections, mut calm_ms, mut bytes_max) = (0, rig.wall_ms(), 0, 0, 0);
    while sent < jobs || lateness[0].len() + lateness[1].len() < times.len() {
        if sent < jobs && rig.wall_ms() >= next_ms {
            let now_ms = rig.wall_ms();
            let due = |job: i64| now_ms + (crate::hash(&job.to_le_bytes()) % (jobs as u64 * 36 / 100)) as i64;
            let batch = Vec::from_iter((sent..sent + 200).map(|job| Some(due(job))).chain([None]));
            times.extend(batch.iter().map(|due_ms| Some((due_ms.unwrap_or(now_ms), due_ms.is_some()))));
            rig.produce(batch.into_iter().map(|due_ms| (None, due_ms)));
            (sent, next_ms) = (sent + 200, now_ms + 20);
        }
        if sent >= jobs / 2 * (elections + 1) {
            let (began, reads) = (rig.now, rig.ledger.2);
            elections += 1;
            rig.elect(2 + elections as u32);
            let (waiting, took) = (rig.status().delayed, rig.now.since(began));
            println!(
                "{waiting} wait in {} MB; a new leader takes {} reads and {took:?}",
                rig.ledger.bytes() / 1_000_000,
                rig.ledger.2 - reads
            );
            calm_ms = rig.wall_ms() + 2000;
        }
        let want = crate::wire::TakeLimits { records: 500, bytes: u32::MAX, has_company: false };
        let QueueReply::Taken { acquired, .. } = rig.ask(1, QueueRequest::Take(want)) else {
            panic!("no jobs")
        };
        for offset in acquired.iter().flat_map(|run| run.first..=run.last) {
            let (due_ms, is_delayed) = times[offset as usize].take().expect("a job comes once");
            assert!(due_ms <= rig.wall_ms(), "the job at {offset} is early");
            lateness[usize::from(is_delayed)]
                .push((due_ms >= calm_ms).then(|| (rig.wall_ms() - due_ms) as u32));
        }
        let acks = acquired.iter().map(|&AcquiredRange { first, last, .. }| AckRange {
            first,
            last,
            kind: AcknowledgeType::Accept,
        });
        rig.ask(1, QueueRequest::Settle(acks.collect()));
        bytes_max = bytes_max.max(rig.queue_set.usage().bytes());
    }
    println!("at most {} KiB", bytes_max >> 10);
    assert!(bytes_max <= rig::BUDGET_BYTES);
    for (kind, all) in ["ordinary", "delayed"].into_iter().zip(lateness) {
        let mut all = Vec::from_iter(all.into_iter().flatten());
        all.sort_unstable();
        let [p50, p99, max] = [50, 99, 100].map(|percent| all[(all.len() - 1) * percent / 100]);
        println!("{kind}: p50 {p50} ms, p99 {p99} ms, max {max} ms");
        assert!(p99 < 100);
    }
}
