//! A simulation of desks and workers over modelled logs, and directed tests in the same world.
//!
//! `SEEDS=FIRST..END cargo test -p highwater-queues` runs other seeds.

mod checker;
mod logs;
mod world;

use std::time::Duration;

use self::world::{Faults, World};
use crate::window::SLOTS_MAX;
use crate::wire::{Acquired, Kind, Reply, Verb, Verdict};

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: &str = "share.delivery.count.limit";
const LETTERS: (&str, &str) = ("errors.deadletterqueue.topic.name", "dlq.t");
const TIMED: (&str, &str) = ("highwater.share.deliver.at.enable", "true");
const ORDERED: (&str, &str) = ("highwater.share.order", "key");

#[test]
fn the_rules_hold_under_faults() {
    let seeds = std::env::var("SEEDS").unwrap_or("0..150".into());
    let (first, end) = seeds.split_once("..").unwrap();
    let mut deliveries = 0;
    for seed in first.parse().unwrap()..end.parse::<u64>().unwrap() {
        let all = [
            ORDERED,
            TIMED,
            ("highwater.share.retry.backoff.ms", "100"),
            ("share.isolation.level", "read_committed"),
            ("errors.deadletterqueue.copy.record.enable", "true"),
            ("share.partition.max.record.locks", "7"),
            ("highwater.share.fair.enable", "false"),
        ];
        let chosen = (0..)
            .zip(all)
            .filter(|(bit, _)| seed.wrapping_mul(37) >> bit & 1 == 1)
            .map(|(_, setting)| setting);
        let mut world = World::new(seed, &Vec::from_iter(chosen.chain([LETTERS, (LIMIT, "4")])));
        world.hire(4);
        world.faults = Faults::All;
        world.run(20 * SECOND);
        world.faults = Faults::None;
        world.run_until_finished();
        deliveries += world.checker.deliveries;
    }
    assert!(deliveries > 0);
}

fn world(settings: &[(&str, &str)], records: u64) -> World {
    let mut world = World::new(1, settings);
    world.logs.produce((0..records).map(|_| (None, None)), false);
    world.run(SECOND);
    world
}

fn settle(world: &mut World, worker: u64, first: u64, last: u64, kind: Kind) -> Reply {
    world.ask(worker, Verb::Settle(vec![Verdict { first, last, kind }]))
}

fn run(first: u64, last: u64, count: u16) -> Acquired {
    Acquired { first, last, count }
}

#[test]
fn a_worker_that_never_answers_loses_its_locks_unless_it_renews_them() {
    let mut world = world(&[], 3);
    assert_eq!(world.take(1, 10), [run(0, 2, 1)]);
    assert_eq!(settle(&mut world, 2, 0, 0, Kind::Accept), Reply::NotHeld);
    assert_eq!(settle(&mut world, 1, 0, 3, Kind::Accept), Reply::NotHeld, "all or nothing");
    world.run(SECOND / 2);
    assert_eq!(settle(&mut world, 1, 1, 1, Kind::Renew), Reply::Done);
    assert_eq!(world.take(2, 10), [run(0, 0, 2), run(2, 2, 2)]);
    assert_eq!(settle(&mut world, 1, 0, 0, Kind::Accept), Reply::NotHeld);
    assert_eq!(settle(&mut world, 1, 1, 1, Kind::Accept), Reply::Done);
}

#[test]
fn a_poison_record_has_its_last_delivery_alone_and_becomes_one_letter() {
    let mut world = world(&[(LIMIT, "3"), LETTERS], 3);
    for count in 1..=2 {
        assert_eq!(world.take(1, 10), [run(0, 2, count)]);
        world.ask(1, Verb::Leave);
    }
    for offset in 0..3 {
        assert_eq!(world.take(1, 10), [run(offset, offset, 3)]);
        let verb = Verb::Settle(vec![Verdict { first: offset, last: offset, kind: Kind::Accept }]);
        world.ask(1, if offset == 1 { Verb::Leave } else { verb });
    }
    world.run(SECOND);
    assert_eq!(world.logs.letters, [1]);
    assert_eq!((world.status().start, world.status().lag), (3, 0));
    assert_eq!(world.ask(0, Verb::Revive(vec![1, 99])), Reply::Revived(1));
    world.checker.forget(1);
    assert_eq!(world.take(1, 10), [run(1, 1, 1)]);
}

#[test]
fn the_wait_between_deliveries_doubles_up_to_its_limit() {
    let backoff =
        [("highwater.share.retry.backoff.ms", "2000"), ("highwater.share.retry.backoff.max.ms", "5000")];
    let mut world = world(&backoff, 1);
    world.take(1, 1);
    for seconds in [2, 4, 5] {
        settle(&mut world, 1, 0, 0, Kind::Release);
        let since = world.now;
        world.take(1, 1);
        assert_eq!((world.now.since(since) + SECOND / 2).as_secs(), seconds);
    }
}

#[test]
fn any_number_of_delayed_records_holds_up_no_other_and_survives_an_election() {
    let (mut world, count) = (world(&[TIMED], 0), 12 * SLOTS_MAX as u64);
    for batch in 0..count / 32 {
        let due_ms = world.wall_ms() + 60_000;
        world.logs.produce(
            (0..32).map(|at| (None, Some(due_ms + (batch as i64 * 7919 + at * 613) % 20_000))),
            false,
        );
    }
    world.logs.produce([(None, None)], false);
    assert_eq!(world.take(9, 10), [run(count, count, 1)]);
    assert!(world.now.as_nanos() < 10_000_000_000);
    settle(&mut world, 9, count, count, Kind::Accept);
    world.elect();
    world.run(SECOND);
    assert_eq!((world.status().delayed, world.status().waiting()), (count, 0));
    world.hire(2);
    world.run_until_finished();
    assert_eq!(world.checker.deliveries, count + 1);
}

#[test]
fn records_that_are_due_soon_do_not_fill_the_slots() {
    let (mut world, count) = (world(&[TIMED], 0), 2 * SLOTS_MAX as u64);
    let due_ms = world.wall_ms() + 1400;
    (0..count / 8).for_each(|_| world.logs.produce([(None, Some(due_ms)); 8], false));
    world.logs.produce([(None, None)], false);
    assert_eq!(world.take(1, 10), [run(count, count, 1)]);
}

#[test]
fn a_record_holds_back_its_key_and_no_other() {
    let mut world = world(&[ORDERED], 0);
    world.logs.produce([Some(1), Some(1), Some(2), None, None].map(|key| (key, None)), false);
    assert_eq!(world.take(1, 10), [run(0, 0, 1), run(2, 4, 1)]);
    settle(&mut world, 1, 0, 0, Kind::Release);
    assert_eq!(world.take(1, 10), [run(0, 0, 2)]);
    settle(&mut world, 1, 0, 0, Kind::Reject);
    assert_eq!(world.take(1, 10), [run(1, 1, 1)]);
}

#[test]
fn no_worker_gets_more_than_its_share_of_the_locks() {
    let mut world = world(&[("share.partition.max.record.locks", "12")], 40);
    (1..=3).for_each(|worker| _ = world.ask(worker, Verb::Take(Default::default())));
    assert_eq!(
        [1, 2, 3].map(|worker| world.take(worker, 100)),
        [[run(0, 3, 1)], [run(4, 7, 1)], [run(8, 11, 1)]]
    );
    assert_eq!((world.status().in_flight, world.status().waiting()), (12, 28));
}

#[test]
fn a_group_follows_a_log_that_has_lost_its_end() {
    let mut world = world(&[], 5);
    world.logs.produce([(None, None); 5], false);
    while world.take(1, 10).last().unwrap().last < 9 {}
    settle(&mut world, 1, 0, 9, Kind::Accept);
    world.logs.records.pop_last();
    world.logs.end = 5;
    world.elect();
    world.run(SECOND);
    assert_eq!(world.status().start, 5);
}

#[test]
fn a_ledger_of_format_1_is_read() {
    let mut world = World::new(1, &[]);
    world.logs.produce([(None, None); 4], false);
    // A claim, and a snapshot in which offset 2 of 3 was delivered twice.
    let write = [1, 1, 1, b'g', 1, 1, 1, 3, 1, 2, 1, 1, 2, 0, 0, 0, 0, 0, 0, 0, 0];
    world.logs.append_to_ledger(&[0]);
    world.logs.append_to_ledger(&[&[1, 0, 1, 7, 1, 1, 21], &write[..]].concat());
    world.checker.forget(0);
    assert_eq!(world.take(1, 1), [run(2, 2, 3)]);
    assert_eq!(world.take(1, 9), [run(3, 3, 1)]);
}

#[test]
fn a_deposed_leader_with_a_shorter_log_brings_no_record_back() {
    let mut world = world(&[], 6);
    world.elect();
    assert_eq!(world.take(1, 10), [run(0, 5, 1)]);
    assert_eq!(settle(&mut world, 1, 0, 5, Kind::Accept), Reply::Done);
    world.haunt(3);
    world.ask(1, Verb::Watch(5000));
    world.run(5 * SECOND);
    world.elect();
    world.logs.produce([(None, None)], false);
    assert_eq!(world.take(1, 10), [run(6, 6, 1)]);
}
