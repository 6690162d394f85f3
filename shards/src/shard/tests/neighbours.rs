//! Tests of a quiet producer beside one that writes bulk.

use super::cluster::*;
use super::*;
use crate::batch::BatchProducer;
use crate::ids::{ProducerEpoch, ProducerId, Sequence};

const BULK: u64 = 1;
const QUIET: u64 = 2;

/// Returns a leader of the partitions 0 (`replicated`) and 1 (`fsync`), which has written its first records.
fn rig(fairness: Fairness, adjust: impl FnOnce(&mut StorageConfig)) -> Rig {
    let mut config = Rig::config(NODE, ShardId(0), u64::MAX, ReplicationConfig::default());
    (config.storage.journal.backlog_bytes_max, config.storage.unmoved_bytes_soft) = (2 << 20, 32 << 20);
    adjust(&mut config.storage);
    let shard = Shard::new(config, Echo { is_ready: true }).with_fairness(fairness);
    let mut rig = Rig::of(shard, BTreeMap::new(), Instant::from_nanos(1));
    rig.assign(0, Some(NODE), 1, replicated());
    rig.assign(1, Some(NODE), 1, PartitionConfig::default());
    rig.run_disk();
    rig
}

fn send(rig: &mut Rig, conn: u64, index: u32, len: usize) -> u64 {
    rig.tokens += 1;
    let reply_to = ReplyTo { shard: OTHER_SHARD, conn: ConnId(conn), token: Token(rig.tokens) };
    let op = Op::Append {
        acks: Acks::All,
        deadline: rig.now + Duration::from_secs(30),
        records: batch(&"a".repeat(len)),
    };
    rig.handle(Input::Mail(ShardMail::Op { reply_to, partition: partition(index), op }));
    rig.tokens
}

fn appended(rig: &Rig) -> u64 {
    rig.shard.replicas.stats.batches_appended
}

/// Runs the disk until `token` is answered. Returns the bytes that it wrote meanwhile.
fn written_until(rig: &mut Rig, token: u64) -> usize {
    let mut bytes = 0;
    while rig.base(token).is_none() {
        let op = rig.slow.pop_front().expect("the append waits for the disk");
        if let DiskOp::Write { parts, .. } = &op {
            bytes += parts.iter().map(Bytes::len).sum::<usize>();
        }
        let event = rig.do_disk(op);
        rig.handle(Input::Disk(event));
    }
    bytes
}

#[test]
fn only_an_append_that_needs_the_disk_wakes_the_storage() {
    let mut rig = rig(Fairness::default(), |_| {});
    (0..5).for_each(|_| _ = send(&mut rig, QUIET, 0, 200));
    for (index, sleeps_on) in [(0, true), (1, false)] {
        let reply_to = ReplyTo { shard: OTHER_SHARD, conn: ConnId(QUIET), token: Token(99) };
        let op =
            Op::Append { acks: Acks::All, deadline: rig.now + Duration::from_secs(30), records: batch("a") };
        rig.shard.handle(rig.now, Input::Mail(ShardMail::Op { reply_to, partition: partition(index), op }));
        assert_eq!(rig.shard.replicas.storage.is_asleep(), sleeps_on);
        rig.drain();
    }
}

#[test]
fn a_backlog_holds_and_queues_only_the_producer_that_causes_it() {
    let mut rig = rig(Fairness::default(), |_| {});
    let bulk: Vec<u64> = (0..30).map(|_| send(&mut rig, BULK, 0, 200_000)).collect();
    assert!(appended(&rig) < 30 && rig.answer(bulk[12]).is_none(), "bulk is held, and then queued");
    for _ in 0..100 {
        let token = send(&mut rig, QUIET, 0, 200);
        assert!(rig.base(token).is_some());
    }
}

#[test]
fn paced_bulk_stays_below_the_limit_and_leaves_a_share_to_a_writer_with_one_batch_in_flight() {
    let fairness = Fairness { paces_backlog: true, modest_bytes: 1000, ..Fairness::default() };
    let mut rig = rig(fairness, |storage| {
        (storage.journal.backlog_bytes_max, storage.journal.chunk_bytes_max) = (4 << 20, 64 << 10);
    });
    let (mut in_flight, mut sent) = ([vec![], vec![]], [0, 0]);
    for ms in 0..2000 {
        for (writer, depth) in [16, 1].into_iter().enumerate() {
            in_flight[writer].retain(|&token| rig.answer(token).is_none());
            while in_flight[writer].len() < depth {
                in_flight[writer].push(send(&mut rig, BULK + writer as u64, 0, 20_000));
                sent[writer] += u32::from(ms >= 1000);
            }
        }
        // The journal gets one write in 5 ms.
        let mut may_write = ms % 5 == 0;
        while let Some(op) = rig.slow.pop_front() {
            if matches!(op, DiskOp::Write { .. }) && !std::mem::take(&mut may_write) {
                rig.slow.push_front(op);
                break;
            }
            let event = rig.do_disk(op);
            rig.handle(Input::Disk(event));
        }
        assert!(ms < 1000 || rig.shard.replicas.storage.unflushed_bytes() < 4 << 20, "at {ms} ms");
        rig.after(Duration::from_millis(1));
    }
    assert!(sent[0] > 100 && sent[1] > sent[0] / 4, "{sent:?}");
}

#[test]
fn only_the_producer_that_fills_the_memory_is_throttled() {
    let mut rig = rig(Fairness::default(), |storage| {
        storage.journal.backlog_bytes_max = 64 << 20;
        (storage.unmoved_bytes_soft, storage.unmoved_bytes_max) = (1 << 20, 8 << 20);
    });
    let mut throttle = |conn, len| {
        let token = send(&mut rig, conn, 0, len);
        match rig.answer(token) {
            Some(Answer::Appended(Ok(appended))) => appended.throttle,
            other => panic!("{other:?}"),
        }
    };
    assert!((0..20).map(|_| throttle(BULK, 200_000)).max() > Some(Duration::ZERO));
    assert_eq!(throttle(QUIET, 200), Duration::ZERO);
}

#[test]
fn producers_that_wait_for_room_get_equal_bytes() {
    let mut rig = rig(Fairness::default(), |_| {});
    (0..20).for_each(|_| _ = send(&mut rig, 9, 1, 200_000));
    let large: Vec<u64> = (0..5).map(|_| send(&mut rig, 3, 1, 400_000)).collect();
    let small: Vec<u64> = (0..8).map(|_| send(&mut rig, 4, 1, 190_000)).collect();
    rig.run_disk();
    let [large, small] =
        [large, small].map(|all| Vec::from_iter(all.into_iter().map(|token| rig.base(token).unwrap())));
    assert!(large.is_sorted() && small.is_sorted());
    assert!(large[1] < small[7] && small[7] < large[4], "{large:?} {small:?}");
}

#[test]
fn a_small_durable_append_waits_for_one_batch_of_bulk_at_most() {
    for index in [0, 1] {
        let mut rig = rig(Fairness::default(), |_| {});
        let first = send(&mut rig, QUIET, 1, 200);
        written_until(&mut rig, first);
        (0..10).for_each(|_| _ = send(&mut rig, BULK, index, 400_000));
        let mut waited = Vec::new();
        while appended(&rig) < 11 + waited.len() as u64 {
            let token = send(&mut rig, QUIET, 1, 200);
            waited.push(written_until(&mut rig, token));
        }
        // The first batches of bulk passed as modest.
        assert!(waited.len() > 5 && waited[1..].iter().all(|&bytes| bytes < 450_000), "{waited:?}");
    }
}

#[test]
fn small_appends_from_memory_wait_for_no_flush_beside_a_durable_one() {
    let mut rig = rig(Fairness { modest_bytes: 1000, ..Fairness::default() }, |_| {});
    let first = send(&mut rig, QUIET, 1, 200);
    written_until(&mut rig, first);
    for count in 0..400 {
        let token = send(&mut rig, BULK, 0, 3000);
        assert!(rig.base(token).is_some(), "{count}");
        if count % 20 == 0 {
            rig.run_disk();
        }
    }
}

#[test]
fn where_flushes_are_slow_small_appends_get_none_of_their_own() {
    for are_slow in [false, true] {
        let mut rig = rig(Fairness { modest_bytes: 1000, ..Fairness::default() }, |_| {});
        rig.shard.set_slow_flushes(are_slow);
        let first = send(&mut rig, QUIET, 1, 200);
        written_until(&mut rig, first);
        let bulk = [(); 3].map(|()| send(&mut rig, BULK, 1, 400_000));
        send(&mut rig, QUIET, 1, 200);
        written_until(&mut rig, bulk[0]);
        assert_eq!(appended(&rig), 3 + u64::from(are_slow));
    }
}

#[test]
fn bulk_has_the_whole_journal_again_when_the_small_appends_end() {
    let mut rig = rig(Fairness::default(), |_| {});
    send(&mut rig, QUIET, 1, 200);
    (0..8).for_each(|_| _ = send(&mut rig, BULK, 1, 400_000));
    assert!(appended(&rig) < 5);
    rig.after(Duration::from_secs(2));
    assert_eq!(appended(&rig), 9);
}

#[test]
fn a_turn_appends_a_bounded_amount_of_bulk_and_all_that_is_modest() {
    let mut rig = rig(Fairness { turn_bytes: 500_000, modest_bytes: 1000, ..Fairness::default() }, |_| {});
    (0..6).for_each(|_| _ = send(&mut rig, BULK, 0, 200_000));
    send(&mut rig, QUIET, 0, 200);
    for expected in [3, 5, 7] {
        assert_eq!(appended(&rig), expected);
        rig.now = rig.shard.poll_timeout().unwrap();
        rig.handle(Input::Timeout);
    }
}

#[test]
fn a_follower_whose_disk_is_behind_slows_only_the_partition_that_fills_it() {
    let mut cluster = Cluster::new();
    cluster.backlog_bytes_max = 2 << 20;
    cluster.start(on(B), BTreeMap::new());
    cluster.tell_nodes();
    (0..2).for_each(|index| cluster.assign(index, A, 1, &[A, B, C], replicated()));
    cluster.slow_disks.insert(B);
    let is_answered = |cluster: &mut Cluster, conn, index, len| {
        let token = send(cluster.rig(A), conn, index, len);
        cluster.run();
        cluster.rig(A).base(token).is_some()
    };
    assert!((0..12).any(|_| !is_answered(&mut cluster, BULK, 0, 200_000)));
    let held = cluster.rig(A).tokens;
    assert!(is_answered(&mut cluster, QUIET, 1, 200));
    cluster.slow_disks.clear();
    cluster.run();
    assert!(cluster.rig(A).base(held).is_some());
}

#[test]
fn bulk_that_wrote_nothing_holds_up_no_further_bulk() {
    let mut rig = rig(Fairness { modest_bytes: 1000, ..Fairness::default() }, |_| {});
    send(&mut rig, QUIET, 1, 200);
    rig.run_disk();
    let producer = BatchProducer { id: ProducerId(7), epoch: ProducerEpoch(0), base_sequence: Sequence(0) };
    let records = BatchBuilder::new().producer(producer).record(1, None, Some(&[0; 300_000])).build();
    for _ in 0..3 {
        let token = rig.append(1, Acks::All, records.clone());
        rig.run_disk();
        assert_eq!(rig.base(token), Some(1));
    }
}
