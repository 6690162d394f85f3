//! Tests of batches whose headers lack the largest timestamp, and of records with implausible timestamps.

use bytes::Bytes;

use super::rig::{Rig, partition, small_config};
use crate::batch::BatchBuilder;
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::disk::FileName;
use crate::log::journal::Urgency;
use crate::log::storage::FoundBatch;
use crate::mail::LogConfig;

const RETENTION_MS: u64 = 100_000;

/// Returns a log whose records are deleted after [`RETENTION_MS`].
fn retaining(seed: u64) -> Rig {
    let mut rig = Rig::with(small_config(), seed);
    let retention_ms = Some(i64::try_from(RETENTION_MS).unwrap());
    rig.log_config = LogConfig { segment_bytes: 24 * 1024, retention_ms, ..LogConfig::default() };
    rig.recover();
    rig
}

/// Returns a batch so large that the storage writes it to a segment without buffering further batches.
fn large(timestamp_ms: i64) -> BatchBuilder {
    BatchBuilder::new().record(timestamp_ms, None, Some(&[7; 7_000]))
}

fn start(rig: &Rig) -> u64 {
    rig.storage.start(rig.storage.slot(partition(0)).unwrap()).unwrap().0
}

/// Lets time pass, and completes the disk operations that become due.
fn pass(rig: &mut Rig, ms: u64) {
    for _ in 0..ms / 1_000 {
        rig.wait(1_000);
        rig.settle();
    }
}

fn find(rig: &mut Rig, slot: Slot, timestamp_ms: i64) -> Option<Bytes> {
    rig.ticket += 1;
    let (ticket, end) = (rig.ticket, rig.storage.end(slot).unwrap());
    match rig.storage.find_timestamp(rig.now, slot, timestamp_ms, end, ticket) {
        FoundBatch::Nothing => None,
        FoundBatch::Memory(batch) => Some(batch),
        FoundBatch::Later => {
            let mut waits = 0;
            while !rig.reads.contains_key(&ticket) {
                if !rig.complete_one() {
                    // Reads give way to writes for a while.
                    rig.wait(10);
                    waits += 1;
                    assert!(waits < 1_000, "a search ends");
                }
            }
            rig.reads.remove(&ticket).unwrap().pop()
        }
    }
}

#[test]
fn records_of_batches_without_a_largest_timestamp_age_by_their_own() {
    let mut rig = retaining(1);
    let wall_ms = rig.config.wall_ms_at_zero;
    rig.append_batch(0, &large(wall_ms).build_without_max_timestamp(), Urgency::Sync).unwrap();
    rig.rest();
    pass(&mut rig, 90_000);
    // The batch goes to the same segment, which began 90 s ago.
    let young = large(wall_ms + 90_000).build_without_max_timestamp();
    rig.append_batch(0, &young, Urgency::Sync).unwrap();
    pass(&mut rig, 60_000);
    assert_eq!(start(&rig), 0, "the newest record is a minute old");
    pass(&mut rig, 60_000);
    assert_eq!(start(&rig), 2);
}

#[test]
fn records_of_batches_without_a_largest_timestamp_are_found_wherever_they_lie() {
    let mut config = small_config();
    config.tail_bytes_max = 0;
    let mut rig = Rig::with(config, 2);
    rig.recover();
    // The batches fill several segments, and only one in six has a largest timestamp in its header.
    for number in 0..30 {
        let batch = large(1_000 + number);
        let batch = if number % 6 == 0 { batch.build() } else { batch.build_without_max_timestamp() };
        rig.append_batch(0, &batch, Urgency::Sync).unwrap();
        rig.rest();
    }
    // The first round reads the log as it was appended, the second one after a
    // replay of the journal, and the third one after a rebuild from segments.
    for incarnation in 0..3 {
        let slot = rig.storage.slot(partition(0)).unwrap();
        for number in 0..30_u32 {
            let found = find(&mut rig, slot, 1_000 + i64::from(number)).expect("it is there");
            let header = crate::batch::parse_header(&found).unwrap();
            assert_eq!(header.base(), Some(Offset(number.into())), "in life {incarnation}");
        }
        assert_eq!(find(&mut rig, slot, 1_030), None);
        assert_eq!(rig.storage.largest_timestamp(slot, Offset(30)), Some(1_029), "in life {incarnation}");
        rig.crash(true);
        if incarnation == 1 {
            rig.disk.files.remove(&FileName::Checkpoint);
        }
        rig.recover();
    }
}

#[test]
fn a_search_goes_on_past_many_segments_whose_newest_record_was_truncated() {
    let mut config = small_config();
    config.tail_bytes_max = 0;
    let mut rig = Rig::with(config, 3);
    rig.recover();
    // A segment keeps its largest timestamp when the batch with that timestamp is truncated.
    for end in 1..=30 {
        for timestamp_ms in [1_000, 9_000] {
            rig.append_batch(0, &large(timestamp_ms).build(), Urgency::Sync).unwrap();
            rig.rest();
        }
        rig.truncate(0, Offset(end));
        rig.rest();
    }
    for timestamp_ms in [5_000, 6_000] {
        rig.append_batch(0, &large(timestamp_ms).build(), Urgency::Sync).unwrap();
        rig.rest();
    }
    let slot = rig.storage.slot(partition(0)).unwrap();
    let found = find(&mut rig, slot, 5_000).expect("it is there");
    assert_eq!(crate::batch::parse_header(&found).unwrap().base(), Some(Offset(30)));
    assert_eq!(find(&mut rig, slot, 6_001), None);
}

#[test]
fn timestamps_from_the_far_future_and_missing_ones_age_by_arrival() {
    for missing in [false, true] {
        let mut rig = retaining(3);
        // The producer sends microseconds instead of milliseconds.
        let odd_ms = if missing { -1 } else { rig.config.wall_ms_at_zero * 1_000 };
        rig.append_batch(0, &large(odd_ms).build(), Urgency::Sync).unwrap();
        rig.rest();
        pass(&mut rig, 60_000);
        rig.append_batch(0, &large(odd_ms).build(), Urgency::Sync).unwrap();
        pass(&mut rig, 60_000);
        assert_eq!(start(&rig), 0, "the newest record came a minute ago");
        // The age of a full segment is computed from the time at which the next one began.
        let wall_ms = rig.config.wall_ms_at_zero + 120_000;
        for _ in 0..4 {
            rig.append_batch(0, &large(wall_ms).build(), Urgency::Sync).unwrap();
            rig.rest();
        }
        pass(&mut rig, 90_000);
        assert_eq!(start(&rig), 0, "the first segment was written to 90 s ago");
        pass(&mut rig, 30_000);
        assert_eq!(start(&rig), 6);
    }
}

#[test]
fn timestamp_from_the_far_future_holds_compaction_back_for_its_lag_only() {
    let mut rig = retaining(4);
    rig.log_config = LogConfig {
        segment_bytes: 24 * 1024,
        delete: false,
        compact: true,
        compaction_lag_ms: 100_000,
        dirty_permille: 0,
        ..LogConfig::default()
    };
    let wall_ms = rig.config.wall_ms_at_zero;
    for number in 0..8 {
        let timestamp_ms = if number == 0 { wall_ms * 1_000 } else { wall_ms };
        let batch = BatchBuilder::new().record(timestamp_ms, Some(b"key"), Some(&[7; 7_000])).build();
        rig.append_batch(0, &batch, Urgency::Sync).unwrap();
        rig.rest();
    }
    pass(&mut rig, 90_000);
    assert_eq!(rig.storage.stats().compactions, 0, "the records are young");
    pass(&mut rig, 60_000);
    assert!(rig.storage.stats().compactions > 0);
}
