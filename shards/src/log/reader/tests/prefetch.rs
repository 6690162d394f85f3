//! Tests of prefetching with windows of the real size.

use super::*;

const MIB: usize = 1024 * 1024;

fn rig_with(logs: u32, batches: usize, len: usize, config: ReaderConfig) -> (Rig, Vec<Log>) {
    let mut files = Files::new();
    let logs = (0..logs).map(|i| Log::simple(&mut files, i, batches, len)).collect();
    (Rig::new(config, files), logs)
}

/// Lets turns pass, without a completion, while the reader asks for one. Returns how many it took.
fn turns(rig: &mut Rig) -> usize {
    let mut count = 0;
    while rig.reader.poll_timeout(rig.now).is_some() {
        let before = rig.in_flight.len();
        pause(rig);
        assert!(rig.in_flight.len() <= before + 1, "one window in a turn");
        count += 1;
    }
    count
}

#[test]
fn a_sequential_reader_keeps_the_disk_busy_and_no_byte_is_read_twice() {
    // Windows of a fixed size would cut every second batch.
    let (mut rig, logs) = rig_with(1, 24, 600_000, ReaderConfig::default());
    let (mut from, mut deepest, mut waited) = (0, 0, 0);
    while from < 24 {
        let ticket = rig.begin(&logs[0], ask(from, MIB));
        waited += turns(&mut rig);
        deepest = deepest.max(rig.in_flight.len());
        while !rig.done.contains_key(&ticket) {
            rig.complete(0);
        }
        let output = rig.done.remove(&ticket).unwrap().unwrap();
        check_answer(&logs[0], ask(from, MIB), &output);
        from = output.next.0;
    }
    assert!(deepest >= 4 && waited > 0, "{deepest} reads in flight after {waited} turns");
    // The first windows are read before the index is there.
    let stats = rig.reader.stats();
    assert!(stats.disk_bytes < logs[0].segments[0].bytes + 3 * MIB as u64, "{stats:?}");
}

#[test]
fn many_logs_share_the_cache_without_reading_twice() {
    let config = ReaderConfig { ahead_bytes_max: 12 * MIB, ..ReaderConfig::default() };
    let (mut rig, mut logs) = rig_with(12, 400, 16_000, config);
    let (total, mut from) = (12 * logs[0].segments[0].bytes, [0; 12]);
    // The partitions of a fetch share its limit, and take turns at coming first.
    while from.iter().any(|&from| from < 400) {
        let mut left = 2 * MIB;
        for log in &logs {
            let from = &mut from[log.slot.0 as usize];
            let output =
                rig.read(log, TestRead { first_whole: false, below: 400, ..ask(*from, left) }).unwrap();
            left -= output.batches.iter().map(Bytes::len).sum::<usize>();
            *from = output.next.0;
        }
        logs.rotate_left(1);
    }
    let stats = rig.reader.stats();
    assert!(stats.disk_bytes < total / 10 * 12, "{total}: {stats:?}");
}

#[test]
fn a_read_without_room_for_the_next_batch_needs_no_disk() {
    let (mut rig, log) = rig_and_log(ReaderConfig { ahead_bytes_max: 0, ..small() });
    let next = rig.read(&log, ask(0, 2000)).unwrap().next;
    let (reads, tight) = (rig.ops, TestRead { first_whole: false, ..ask(next.0, 500) });
    assert_eq!(rig.read(&log, tight), Ok(ReadOutput { batches: Vec::new(), next }));
    assert_eq!(rig.ops, reads);
    assert_eq!(rig.read(&log, TestRead { bytes_max: 700, ..tight }).unwrap().batches.len(), 1);
}

#[test]
fn what_a_consumer_has_left_expires() {
    let (mut rig, log) = rig_and_log(small());
    let next = rig.read(&log, ask(0, 8192)).unwrap().next.0;
    rig.read(&log, ask(next, 8192)).unwrap();
    for is_kept in [true, false] {
        rig.now = rig.now + Duration::from_millis(600);
        rig.poll();
        assert_eq!(rig.reader.shared.windows.bytes() > 0, is_kept);
    }
}

#[test]
fn after_damage_a_segment_is_read_past_all_caches() {
    let (mut rig, log) = rig_and_log(small());
    let file = FileName::Segment(log.name(&log.segments[0]));
    let flip = |rig: &mut Rig| rig.files.get_mut(&file).unwrap()[300] ^= 1;
    let purpose = |rig: &Rig| match rig.in_flight[..] {
        [DiskOp::Read { op, .. }] => op.purpose(),
        _ => panic!("{:?}", rig.in_flight),
    };
    flip(&mut rig);
    let first = rig.begin(&log, ask(0, 2000));
    assert_eq!(purpose(&rig), DiskPurpose::Consumer);
    rig.run();
    assert!(matches!(rig.done[&first], Err(ReadFault::Damaged { .. })));
    flip(&mut rig);
    let second = rig.begin(&log, ask(0, 2000));
    assert_eq!(purpose(&rig), DiskPurpose::Check);
    rig.run();
    assert_eq!(rig.done[&second].as_ref().unwrap().batches.len(), 3);
}

#[test]
fn tiny_batches_come_in_bounded_answers_and_all_are_checked() {
    let (mut rig, logs) = rig_with(1, 3000, 10, ReaderConfig::default());
    let bad = &logs[0].batches[2500];
    rig.files.get_mut(&FileName::Segment(bad.segment)).unwrap()[bad.position as usize + 75] ^= 1;
    for (from, next) in [(0, 1024), (1024, 2048), (2048, 2500)] {
        assert_eq!(rig.read(&logs[0], ask(from, MIB)).unwrap().next, Offset(next));
    }
    assert!(matches!(rig.read(&logs[0], ask(2500, MIB)), Err(ReadFault::Damaged { .. })));
}
