//! Tests of bounds that lie within a batch. No read or search may take that batch for damage, but a truncation must.

use super::rig::{Rig, partition, small_config};
use crate::batch::BatchBuilder;
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::disk::FileName;
use crate::log::journal::Urgency;
use crate::log::storage::{FoundBatch, ReadLookup, ReadRequest};
use crate::mail::LogConfig;

const TICKET: u64 = 1;

/// Returns a log whose two segments have one batch each: offsets 0..3 at 1,000 ms, and 3..6 at 2,000 ms.
fn two_segments() -> (Rig, Slot) {
    let mut config = small_config();
    config.tail_bytes_max = 0;
    let mut rig = Rig::with(config, 1);
    rig.log_config = LogConfig { segment_bytes: 8 * 1024, retention_ms: None, ..LogConfig::default() };
    rig.recover();
    for timestamp_ms in [1_000, 2_000] {
        let add = |batch: BatchBuilder, _| batch.record(timestamp_ms, None, Some(&[7; 2_400]));
        rig.append_batch(0, &(0..3).fold(BatchBuilder::new(), add).build(), Urgency::Sync).unwrap();
        rig.rest();
    }
    let slot = rig.storage.slot(partition(0)).unwrap();
    assert_eq!(rig.storage.core.logs.get(slot).unwrap().segments.len(), 2);
    (rig, slot)
}

#[test]
fn a_search_that_skips_an_older_segment_finds_nothing_below_a_bound_within_a_batch() {
    let (mut rig, slot) = two_segments();
    let found = rig.storage.find_timestamp(rig.now, slot, 2_000, Offset(4), TICKET);
    assert!(matches!(found, FoundBatch::Later));
    rig.rest();
    assert!(rig.reads[&TICKET].is_empty());
}

#[test]
fn a_read_of_deleted_records_finds_nothing_if_the_log_was_emptied_within_their_batch() {
    let (mut rig, slot) = two_segments();
    rig.advance_start(0, Offset(4));
    rig.truncate(0, Offset(4));
    let (from, below) = (Offset(3), Offset(6));
    let wanted = ReadRequest { from, below, bytes_max: 1, first_whole: true, is_urgent: true };
    assert!(matches!(rig.storage.read(rig.now, slot, wanted, TICKET), ReadLookup::Later));
    rig.rest();
    assert!(rig.reads[&TICKET].is_empty());
}

#[test]
fn truncations_within_a_batch_report_damage_unless_the_last_takes_all_of_it() {
    for (ends, is_damaged) in [(&[5][..], true), (&[5, 4], true), (&[5, 3], false)] {
        let (mut rig, slot) = two_segments();
        rig.storage.core.is_repair_enabled = true;
        ends.iter().for_each(|end| rig.truncate(0, Offset(*end)));
        rig.rest();
        assert_eq!(rig.storage.damage(slot).is_some(), is_damaged, "{ends:?}");
    }
}

/// They may be the last copies of records that another replica has lost.
#[test]
fn two_truncations_keep_the_batches_behind_damage_as_the_last_alone_does() {
    let [once, twice] = [&[4][..], &[5, 4]].map(|ends| {
        let mut rig = Rig::started(1);
        rig.storage.core.is_repair_enabled = true;
        let batch = BatchBuilder::new().record(1_000, None, Some(&[7; 100])).build();
        (0..60).for_each(|_| rig.append_batch(0, &batch, Urgency::Sync).unwrap());
        rig.rest();
        let (_, file) =
            rig.disk.files.iter_mut().find(|(name, _)| matches!(name, FileName::Segment(_))).unwrap();
        file.content[batch.len()..2 * batch.len()].fill(0);
        ends.iter().for_each(|end| rig.truncate(0, Offset(*end)));
        rig.rest();
        let segment = rig.storage.core.logs.get(rig.storage.slot(partition(0)).unwrap()).unwrap().segments[0];
        (segment.end, segment.bytes)
    });
    assert_eq!(twice, once);
}

/// A hole there would tell the other replicas that this one lacks the record.
#[test]
fn a_truncation_behind_damage_makes_no_hole_of_the_last_intact_batch() {
    let mut rig = Rig::started(1);
    rig.storage.core.is_repair_enabled = true;
    let batch = BatchBuilder::new().record(1_000, None, Some(&[7; 100])).build();
    (0..60).for_each(|_| rig.append_batch(0, &batch, Urgency::Sync).unwrap());
    rig.rest();
    let (_, file) = rig.disk.files.iter_mut().find(|(name, _)| matches!(name, FileName::Segment(_))).unwrap();
    file.content[batch.len()..2 * batch.len()].fill(0);
    rig.truncate(0, Offset(5));
    rig.rest();
    let damage = rig.storage.damage(rig.storage.slot(partition(0)).unwrap()).expect("it is to be repaired");
    assert_eq!(damage.hole_from(Offset(4)), None);
}
