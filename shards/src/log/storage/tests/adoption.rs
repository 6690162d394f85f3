//! Tests of adoption: a full journal file is hard-linked as a segment, and is recycled once that segment is deleted.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::rig::{Precheck, Rig, partition, small_config};
use crate::batch::BatchBuilder;
use crate::ids::Offset;
use crate::log::disk::{FileName, SECTOR, SegmentName};
use crate::log::journal::Urgency;
use crate::log::precheck::checked_len;
use crate::log::storage::{RecoverySource, StorageConfig};
use crate::mail::LogConfig;

fn rig(change: impl FnOnce(&mut Rig)) -> Rig {
    let mut rig = Rig::with(StorageConfig { unmoved_bytes_soft: 256 * 1024, ..small_config() }, 1);
    rig.log_config.segment_bytes = 1 << 20;
    change(&mut rig);
    rig.recover();
    rig
}

/// Fills about six journal files by appending batches round-robin. `logs` is the number of logs to append to.
fn bulk(rig: &mut Rig, logs: u32) {
    for i in 0..100 {
        rig.append(i % logs, 3900, Urgency::Sync).unwrap();
        rig.settle();
    }
}

pub fn adopted(rig: &Rig) -> Vec<SegmentName> {
    let names = rig.disk.files.keys().filter_map(|file| match file {
        FileName::Segment(name) => Some(*name),
        _ => None,
    });
    names.filter(SegmentName::is_adopted).collect()
}

/// Returns a rig in which `logs` even logs have filled about eight files, with batches of about `batch_bytes`. Runs are
/// long from 1 KiB on.
pub fn even_logs(logs: u32, batch_bytes: usize) -> Rig {
    let mut config = StorageConfig { unmoved_bytes_soft: 256 * 1024, ..small_config() };
    config.reader.read_bytes = 32 * 1024;
    let mut rig = Rig::with(config, 1);
    rig.recover();
    let batch = BatchBuilder::new().record(1, None, Some(&vec![7; batch_bytes])).build();
    for i in 0..(1 << 20) / batch.len() as u32 {
        let is_last_of_write = i % 50 == 0;
        rig.append_batch(i % logs, &batch, if is_last_of_write { Urgency::Sync } else { Urgency::Lazy })
            .unwrap();
        if is_last_of_write {
            rig.settle();
        }
    }
    rig.stop();
    rig.restart();
    rig.recover();
    rig
}

#[test]
fn many_even_logs_adopt_and_each_reads_only_its_own_bytes() {
    for logs in [16, 48] {
        let mut rig = even_logs(logs, 1100);
        assert!(adopted(&rig).len() >= 5 * logs as usize);
        let before = rig.read_bytes;
        rig.read_all(rig.storage.slot(partition(5)).unwrap(), Offset::ZERO);
        assert!(rig.read_bytes - before < (2 << 20) / u64::from(logs));
        rig.check_contents();
        rig.disk.files.retain(|file, _| !matches!(file, FileName::Index(name) if name.is_adopted()));
        rebuild(&mut rig);
        rig.check_recovered();
    }
}

#[test]
fn small_shares_in_short_runs_are_copied() {
    assert_eq!(adopted(&even_logs(48, 500)), []);
}

fn checkpoint_version(rig: &Rig) -> u8 {
    rig.disk.files[&FileName::Checkpoint].content[11]
}

pub fn rebuild(rig: &mut Rig) {
    rig.stop();
    rig.disk.files.remove(&FileName::Checkpoint);
    rig.restart();
    rig.recover();
    assert_eq!(rig.report.unwrap().start, RecoverySource::Rebuilt);
}

#[test]
fn after_the_first_file_bulk_is_not_copied() {
    for logs in [1, 3] {
        let mut rig = rig(|_| {});
        bulk(&mut rig, logs);
        let copied =
            rig.disk.files.iter().filter(|(file, _)| matches!(file, FileName::Segment(s) if !s.is_adopted()));
        assert!(copied.map(|(_, file)| file.content.len()).sum::<usize>() < 128 * 1024);
        assert!(adopted(&rig).len() >= 4 * logs as usize);
        rig.check_contents();
        rig.crash(true);
        rig.recover();
        rig.check_recovered();
    }
}

#[test]
fn a_file_that_several_logs_share_is_read_once_for_all() {
    let mut rig = rig(|_| {});
    // A file holds 15 of these, so the logs have the same order in each.
    let batch = BatchBuilder::new().record(1, None, Some(&[7; 7000])).build();
    for i in 0..100 {
        rig.append_batch(i % 3, &batch, Urgency::Sync).unwrap();
        rig.settle();
    }
    rig.stop();
    rig.restart();
    rig.recover();
    let files: Vec<_> = adopted(&rig).into_iter().filter(|name| name.partition == partition(1)).collect();
    assert!(!files.is_empty());
    for index in [0, 2] {
        rig.read_all(rig.storage.slot(partition(index)).unwrap(), Offset::ZERO);
    }
    // The chunks of the log in the middle came with those of the others, so it does not notice this.
    for name in files {
        rig.disk.files.get_mut(&FileName::Segment(name)).unwrap().content[32 * 1024..96 * 1024].fill(0);
    }
    rig.check_contents();
}

#[test]
fn logs_that_may_not_adopt_are_copied_and_stay_readable_for_older_releases() {
    let changes: [fn(&mut Rig); 5] = [
        |rig| rig.withheld = true,
        |rig| rig.disk.lacks_links = true,
        |rig| rig.log_config.compact = true,
        |rig| rig.log_config.segment_bytes = 64 * 1024,
        |rig| rig.log_config.segment_ms = 1000,
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut rig = rig(change);
        bulk(&mut rig, 1);
        rig.check_contents();
        rig.stop();
        assert_eq!((adopted(&rig), checkpoint_version(&rig)), (vec![], 2), "case {case}");
    }
}

#[test]
fn logs_with_different_retention_share_no_file() {
    let mut rig = rig(|_| {});
    for i in 0..100 {
        rig.log_config = LogConfig { retention_bytes: Some(1 << (30 + i % 2)), ..rig.log_config };
        rig.append(i % 2, 3900, Urgency::Sync).unwrap();
        rig.settle();
    }
    assert_eq!(adopted(&rig), []);
}

#[test]
fn under_a_limit_on_size_slow_logs_share_no_file_with_a_hot_one() {
    let mut config = StorageConfig { unmoved_bytes_soft: 256 * 1024, ..small_config() };
    config.reader.read_bytes = 32 * 1024;
    let batch = BatchBuilder::new().record(1, None, Some(&[7; 1100])).build();
    for (retention_bytes, shares) in [(None, true), (Some(1 << 30), false)] {
        let mut rig = Rig::with(config.clone(), 1);
        (rig.log_config.segment_bytes, rig.log_config.retention_bytes) = (1 << 20, retention_bytes);
        rig.recover();
        for i in 0..500 {
            rig.append_batch(if i % 50 < 31 { 0 } else { i % 50 }, &batch, Urgency::Lazy).unwrap();
            if i % 25 == 0 {
                rig.rest();
            }
        }
        assert_eq!(!adopted(&rig).is_empty(), shares);
    }
}

#[test]
fn a_checkpoint_that_names_an_adopted_segment_has_a_new_version() {
    let mut rig = rig(|_| {});
    rig.append(7, 10, Urgency::Sync).unwrap();
    bulk(&mut rig, 1);
    rig.stop();
    assert_eq!(checkpoint_version(&rig), 3);
    rig.restart();
    rig.recover();
    assert_eq!(rig.report.unwrap().start, RecoverySource::Clean);
    rig.check_recovered();
}

#[test]
fn files_that_fill_in_half_a_minute_are_adopted_unless_segments_roll_sooner() {
    for (pause_ms, segment_ms, adopts) in
        [(2000, 600_000, true), (2000, 15_000, false), (8000, 600_000, false)]
    {
        let mut rig = rig(|rig| rig.log_config.segment_ms = segment_ms);
        let batch = BatchBuilder::new().record(1, None, Some(&[7; 7000])).build();
        // A file holds 15 of these.
        for _ in 0..65 {
            rig.append_batch(0, &batch, Urgency::Sync).unwrap();
            rig.settle();
            rig.wait(pause_ms);
            rig.settle();
        }
        assert_eq!(adopted(&rig).len(), if adopts { 3 } else { 0 }, "{pause_ms}, {segment_ms}");
        rig.check_contents();
    }
}

#[test]
fn the_rest_of_a_burst_is_copied_after_a_while() {
    let mut rig = rig(|_| {});
    bulk(&mut rig, 1);
    assert!(rig.storage.stats().unmoved_bytes > 0);
    rig.wait(10_000);
    rig.settle();
    assert_eq!(rig.storage.stats().unmoved_bytes, 0);
}

#[test]
fn retention_returns_files_and_does_not_interrupt_adoption() {
    let mut rig = rig(|rig| rig.log_config.retention_bytes = Some(400 * 1024));
    for _ in 0..3 {
        bulk(&mut rig, 1);
    }
    assert!(rig.disk.returned >= 10, "{}", rig.disk.returned);
    let log = rig.storage.core.logs.get(rig.storage.slot(partition(0)).unwrap()).unwrap();
    assert!(log.segments.iter().all(|segment| segment.is_adopted()));
    rig.crash(true);
    rig.recover();
    rig.check_recovered();
}

#[test]
fn a_truncation_within_an_adopted_segment_survives_the_loss_of_the_checkpoint() {
    let mut rig = rig(|_| {});
    bulk(&mut rig, 1);
    let name = adopted(&rig)[1];
    let before = rig.disk.files[&FileName::Segment(name)].content.clone();
    let end: Offset = rig.content(0).batches.iter().find(|batch| batch.0 > name.base).unwrap().1;
    rig.truncate(0, end);
    // The journal releases the note.
    for _ in 0..100 {
        rig.append(1, 3900, Urgency::Sync).unwrap();
        rig.settle();
    }
    rebuild(&mut rig);
    rig.check_recovered();
    assert!(rig.disk.files[&FileName::Segment(name)].content == before);
}

#[test]
fn lost_and_damaged_layouts_are_found_again() {
    let mut rig = rig(|_| {});
    bulk(&mut rig, 2);
    let names = adopted(&rig);
    rig.disk.files.remove(&FileName::Index(names[0]));
    rig.disk.files.get_mut(&FileName::Index(names[1])).unwrap().content[70] ^= 1;
    rig.check_contents();
    rebuild(&mut rig);
    rig.check_recovered();
}

#[test]
#[should_panic(expected = "Damaged")]
fn a_damaged_chunk_is_never_served() {
    let mut rig = rig(|_| {});
    bulk(&mut rig, 1);
    let file = FileName::Segment(adopted(&rig)[0]);
    rig.disk.files.get_mut(&file).unwrap().content[SECTOR + 1000] ^= 1;
    rig.check_contents();
}

#[test]
fn damaged_records_pass_neither_the_drivers_check_nor_the_shards_which_trusts_it() {
    let lie: Precheck = |_, bytes| bytes.len();
    // Whole chunks; short runs, which are gathered and checked again; and ordinary segments.
    for (logs, batch_bytes, trusts) in [(1, 1100, true), (48, 1100, false), (48, 500, true)] {
        let outcome = |is_damaged: bool, precheck: Option<Precheck>| {
            let mut rig = even_logs(logs, batch_bytes);
            rig.precheck = precheck;
            let batch = rig.content(0).batches.swap_remove(rig.content(0).batches.len() / 2).2;
            for file in rig.disk.files.values_mut().filter(|_| is_damaged) {
                let found = file.content.windows(batch.len()).enumerate().filter(|(_, bytes)| batch == bytes);
                for at in Vec::from_iter(found.map(|(at, _)| at)) {
                    file.content[at + 200] ^= 1;
                }
            }
            let slot = rig.storage.slot(partition(0)).unwrap();
            catch_unwind(AssertUnwindSafe(|| rig.read_all(slot, Offset::ZERO).contains(&batch))).ok()
        };
        assert_eq!(outcome(false, Some(checked_len)), Some(true));
        assert_eq!([outcome(true, None), outcome(true, Some(checked_len))], [None, None]);
        assert_eq!(outcome(true, Some(lie)), trusts.then_some(false));
    }
}

#[test]
fn a_file_that_holds_the_same_offsets_twice_is_not_adopted() {
    let mut rig = rig(|_| {});
    bulk(&mut rig, 1);
    for _ in 0..3 {
        let end = rig.content(0).end;
        rig.append(0, 10, Urgency::Lazy).unwrap();
        rig.truncate(0, end);
        let files = adopted(&rig).len();
        // The next truncation lies near the start of a file, so that most of the file is left to adopt.
        while adopted(&rig).len() == files {
            rig.append(0, 3900, Urgency::Sync).unwrap();
            rig.settle();
        }
    }
    rig.check_contents();
}

#[test]
fn a_disk_that_was_full_during_a_burst_is_used_again() {
    let mut rig = rig(|_| {});
    bulk(&mut rig, 1);
    rig.disk.is_full = true;
    while !rig.storage.core.journal_comes_first() {
        rig.append(0, 3900, Urgency::Sync).unwrap();
        rig.settle();
    }
    rig.wait(10_000);
    rig.settle();
    rig.disk.is_full = false;
    rig.wait(2000);
    rig.rest();
    assert!(!rig.storage.core.journal_comes_first());
}
