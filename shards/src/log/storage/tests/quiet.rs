//! Tests that the settings of time take effect on logs that get few records or none.

use super::rig::{Rig, partition, small_config};
use crate::batch::{self, BatchBuilder, HEADER_BYTES, Records};
use crate::log::journal::Urgency;
use crate::mail::LogConfig;

fn compacted() -> LogConfig {
    LogConfig { delete: false, compact: true, retention_ms: None, segment_ms: 2_000, ..LogConfig::default() }
}

fn rig_with(config: LogConfig) -> Rig {
    let mut rig = Rig::with(small_config(), 1);
    rig.log_config = config;
    rig.recover();
    rig
}

fn put(rig: &mut Rig, key: &str, value: Option<&str>) {
    let now_ms = rig.storage.wall_ms_at(rig.now);
    let batch = BatchBuilder::new().record(now_ms, Some(key.as_bytes()), value.map(str::as_bytes)).build();
    rig.append_batch(0, &batch, Urgency::Sync).unwrap();
    rig.settle();
}

fn pass(rig: &mut Rig, seconds: u64) {
    for _ in 0..seconds {
        rig.wait(1_000);
        rig.settle();
    }
}

/// Returns the offsets of the records that a consumer gets.
fn offsets(rig: &mut Rig) -> Vec<u64> {
    let slot = rig.storage.slot(partition(0)).unwrap();
    let mut offsets = Vec::new();
    for bytes in rig.read_all(slot, rig.storage.start(slot).unwrap()) {
        let header = batch::parse_header(&bytes).unwrap();
        let records = Records::new(&header, &bytes[HEADER_BYTES..]);
        offsets.extend(records.map(|r| header.base().unwrap().0 + u64::from(r.unwrap().offset_delta)));
    }
    offsets
}

#[test]
fn a_record_a_second_is_compacted_at_the_pace_of_segment_ms() {
    let mut rig = rig_with(compacted());
    for second in 1..=20 {
        put(&mut rig, "key", Some("value"));
        pass(&mut rig, 1);
        assert!(offsets(&mut rig).len() <= 2, "after {second} s");
    }
    assert_eq!(offsets(&mut rig), [19]);
}

#[test]
fn the_maximum_lag_holds_without_a_later_write_and_across_a_restart() {
    for restarts in [false, true] {
        let lag_ms = 30_000;
        let config = LogConfig { segment_ms: lag_ms, compaction_lag_ms_max: Some(lag_ms), ..compacted() };
        let mut rig = rig_with(LogConfig { dirty_permille: 1000, ..config });
        for round in 0..2 {
            put(&mut rig, "key", Some("secret"));
            put(&mut rig, "key", Some("erased"));
            pass(&mut rig, 10);
            if restarts {
                rig.stop();
                rig.flushed = rig.flushed.max(rig.last_chunk());
                rig.config.wall_ms_at_zero = rig.storage.wall_ms_at(rig.now);
                rig.restart();
                rig.recover();
            }
            pass(&mut rig, 19);
            assert!(
                restarts || offsets(&mut rig).contains(&(2 * round)),
                "only a restart closes the segment"
            );
            pass(&mut rig, 1);
            assert_eq!(offsets(&mut rig), [2 * round + 1], "restarts: {restarts}");
        }
    }
}

#[test]
fn the_minimum_lag_ends_without_a_later_write() {
    let mut rig = rig_with(LogConfig { compaction_lag_ms: 10_000, ..compacted() });
    put(&mut rig, "key", Some("old"));
    put(&mut rig, "key", Some("new"));
    pass(&mut rig, 9);
    assert_eq!(offsets(&mut rig), [0, 1]);
    pass(&mut rig, 1);
    assert_eq!(offsets(&mut rig), [1]);
}

#[test]
fn a_tombstone_goes_without_a_later_write_and_then_the_log_costs_nothing() {
    let mut rig = rig_with(LogConfig { tombstone_ms: 20_000, ..compacted() });
    put(&mut rig, "stays", Some("value"));
    put(&mut rig, "goes", Some("value"));
    put(&mut rig, "goes", None);
    pass(&mut rig, 21);
    assert_eq!(offsets(&mut rig), [0, 2], "the tombstone's time began with the compaction");
    pass(&mut rig, 1);
    assert_eq!(offsets(&mut rig), [0]);
    pass(&mut rig, 61);
    assert_eq!((rig.storage.stats().compactions, rig.storage.poll_timeout()), (2, None));
    put(&mut rig, "later", Some("value"));
    rig.crash(true);
    rig.recover();
    assert_eq!(offsets(&mut rig), [0, 3]);
}

#[test]
fn a_shorter_segment_ms_applies_to_the_records_that_are_there() {
    let mut rig = rig_with(LogConfig { segment_ms: 3_600_000, ..compacted() });
    put(&mut rig, "key", Some("old"));
    put(&mut rig, "key", Some("new"));
    pass(&mut rig, 5);
    assert_eq!(offsets(&mut rig), [0, 1]);
    rig.log_config = compacted();
    rig.open(0);
    rig.settle();
    assert_eq!(offsets(&mut rig), [1]);
}

#[test]
fn a_record_outlives_its_retention_by_at_most_segment_ms() {
    let mut rig =
        rig_with(LogConfig { segment_ms: 2_000, retention_ms: Some(20_000), ..LogConfig::default() });
    for second in 1..=60 {
        put(&mut rig, "key", Some("value"));
        pass(&mut rig, 1);
        let kept = offsets(&mut rig).len();
        assert!((second.min(19)..=21).contains(&kept), "{kept} records after {second} s");
    }
    pass(&mut rig, 20);
    assert_eq!((offsets(&mut rig), rig.storage.poll_timeout()), (Vec::new(), None));
}

#[test]
fn a_log_slows_down_long_before_its_generations_run_out() {
    let mut rig = rig_with(LogConfig { segment_ms: 1_000, dirty_permille: 0, ..compacted() });
    for _ in 0..2_200 {
        put(&mut rig, "key", Some("value"));
        pass(&mut rig, 1);
    }
    // It takes a second for each of the first 2,000 generations, and two seconds for each of the next thousand.
    assert_eq!(rig.storage.stats().compactions, 2_100);
}
