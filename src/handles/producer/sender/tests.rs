use std::time::Duration;

use highwater::config::Profile;
use highwater::{Config, Engine, Topic};

use super::*;
use crate::{Producer, Record, Remote, Start};

/// Runs `test` with a producer whose batches leave only at a flush.
fn with_producer(name: &str, test: impl FnOnce(&Remote, &Producer, &Sender)) {
    let folder = std::env::temp_dir().join(format!("highwater-{name}-{}", std::process::id()));
    let engine = Engine::start(Config { profile: Some(Profile::Dev), ..Config::new(&folder) }).unwrap();
    engine.create_topic(Topic::new("t").partitions(50)).wait().unwrap();
    let remote = Remote::connect(&engine.addresses().clients.unwrap().to_string()).unwrap();
    let producer = remote.producer("t").linger(Duration::MAX).open().unwrap();
    test(&remote, &producer, &producer.0.0);
    drop(engine);
    std::fs::remove_dir_all(folder).unwrap();
}

/// Does to the overflow what many `try_` calls and an answer would.
fn fill_reserve(sender: &Sender) {
    sender.with(|state| (0..256).for_each(|_| sender.on_try_call(state, 60)));
    sender.overflow.supply(&sender.waiters);
}

#[test]
fn records_are_accepted_in_order_while_the_lock_is_held() {
    with_producer("overflow", |remote, producer, sender| {
        let values = Vec::from_iter((0..100u8).map(|number| [number]));
        let record = |number: usize| {
            let record = Record::new(&values[number]).partition(number as u32 / 2 % 2).timestamp_ms(7);
            record.raw_headers(&[(b"null", None), (b"", Some(b"v"))])
        };
        let mut deliveries = Vec::with_capacity(values.len());
        deliveries.extend((0..80).map(|number| producer.try_enqueue(record(number)).unwrap()));
        fill_reserve(sender);
        let held = lock(&sender.state);
        let enqueue =
            || deliveries.extend((80..89).map(|number| producer.try_enqueue(record(number)).unwrap()));
        assert_eq!(allocation_counter::measure(enqueue).count_total, 0);
        let mut claim = producer.try_claim(record(89), 1).unwrap();
        claim.value_mut()[0] = 89;
        deliveries.push(claim.commit());
        drop(held);
        deliveries.extend((90..100).map(|number| producer.enqueue(record(number)).wait().unwrap()));
        producer.flush().wait().unwrap();
        let open = |partition| {
            remote.consumer("t").partitions(&[partition]).from(Start::Earliest).records_max(1).open().unwrap()
        };
        let mut consumers = [0, 1].map(open);
        for (number, delivery) in deliveries.into_iter().enumerate() {
            let placed = delivery.wait().unwrap();
            let records = consumers[placed.partition as usize].next().wait().unwrap();
            let read = records.iter().next().unwrap();
            assert_eq!(
                (read.offset(), Record::from(read).partition(placed.partition)),
                (placed.offset, record(number))
            );
        }
    });
}

#[test]
fn try_calls_fill_the_buffer_while_another_thread_stands_still_with_the_lock() {
    with_producer("stalled", |_, producer, sender| {
        let value = vec![7; 100_000];
        let held = lock(&sender.state);
        let room_bytes = held.sure_room();
        let late_claim = producer.try_claim(Record::default(), 1).unwrap();
        let mut deliveries =
            Vec::from_iter(std::iter::from_fn(|| producer.try_enqueue(Record::new(&value)).ok()));
        assert_eq!(deliveries.len(), room_bytes.div_ceil(Record::new(&value).bytes()));
        assert!(producer.try_claim(Record::default(), 1).is_err());
        deliveries.push(late_claim.commit());
        drop(held);
        producer.flush().wait().unwrap();
        assert!(deliveries.iter().all(|delivery| delivery.try_recv().is_some_and(|placed| placed.is_ok())));
        assert!(sender.overflow.has_room());
    });
}

#[test]
fn the_overflow_uses_its_reserve_again() {
    with_producer("reserve", |_, producer, sender| {
        let enqueue = |count| (0..count).for_each(|_| drop(producer.try_enqueue(Record::new("x")).unwrap()));
        for _ in 0..3 {
            fill_reserve(sender);
            let held = lock(&sender.state);
            assert_eq!(allocation_counter::measure(|| enqueue(200)).count_total, 0);
            drop(held);
            producer.flush().wait().unwrap();
        }
    });
}

#[test]
fn a_flush_visits_only_the_partitions_that_have_records() {
    with_producer("busy", |_, producer, sender| {
        for partitions in [Vec::from_iter(0..50), vec![7, 3], vec![]] {
            for partition in &partitions {
                producer.try_enqueue(Record::new("x").partition(*partition as u32)).unwrap();
            }
            assert_eq!(sender.with(|state| state.busy.members().to_vec()), partitions);
            producer.flush().wait().unwrap();
        }
    });
}

#[test]
fn a_pause_of_one_partition_puts_off_the_timeouts_of_the_others() {
    with_producer("pause", |_, producer, sender| {
        producer.try_enqueue(Record::new("x").partition(1)).unwrap();
        let (now, day) = (sender.env.now(), Duration::from_secs(24 * 3600));
        sender.with(|state| {
            state.queues[0].0.on_pause(now, now + day);
            sender.work(state, 0, now);
            state.queues[1].0.on_timeout(now + day, "it is paused");
            assert!(!state.queues[1].0.is_idle());
            state.queues[1].0.on_timeout(now + 2 * day, "the pause is over");
            assert!(state.queues[1].0.is_idle());
            sender.work(state, 1, now);
        });
    });
}

#[test]
fn an_answer_that_is_left_for_a_poll_reaches_a_waiter_and_a_later_batch() {
    with_producer("left", |remote, _, _| {
        let producer = remote.producer("t").never_hold().open().unwrap();
        let record = || Record::new("x").partition(0);
        let leave_answer = || {
            let delivery = producer.try_enqueue(record()).unwrap();
            while !producer.0.0.notices.has_left_answer() {
                assert!(delivery.look().is_none(), "nobody has taken the answer in");
                std::thread::yield_now();
            }
            delivery
        };
        producer.publish(record()).wait().unwrap();
        assert_eq!(leave_answer().wait().unwrap().offset, 1);
        assert_eq!(leave_answer().try_recv().unwrap().unwrap().offset, 2);
        let last =
            [(); 20].map(|()| producer.try_enqueue(record()).unwrap()).into_iter().next_back().unwrap();
        let mut consumer = remote.consumer("t").partitions(&[0]).from(Start::Offset(3)).open().unwrap();
        while consumer.next().wait().unwrap().iter().all(|record| record.offset() < 22) {}
        assert_eq!(last.wait().unwrap().offset, 22);
    });
}
