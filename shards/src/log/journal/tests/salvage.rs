//! Tests of the replay behind damage (`OnDamage::Repair`), and of marks.

use std::ops::Range;

use super::super::*;
use super::checkpoint::{fill, recycled};
use super::rig::*;
use crate::log::disk::FileName;

/// Returns a journal of three files with 40 chunks of one batch and one sector each.
fn forty(has_checkpoint: bool) -> Rig {
    let mut rig = Rig::running();
    for _ in 0..40 {
        rig.sync(500);
        rig.run();
    }
    assert_eq!([14, 15, 29, 30].map(|entry| rig.at(entry).file.0), [0, 1, 1, 2]);
    if has_checkpoint {
        rig.save(rig.log[0].lsn);
    }
    rig
}

/// Returns the file of an entry, and the position of its chunk.
fn place(rig: &mut Rig, entry: usize) -> (&mut Vec<u8>, usize) {
    let LogPosition { file, position } = rig.at(entry);
    (rig.disk.raw(file.0), position as usize)
}

fn flip(rig: &mut Rig, entry: usize, within: usize) {
    let (file, at) = place(rig, entry);
    file[at + within] ^= 1;
}

fn cut(rig: &mut Rig, entry: usize) {
    let (file, at) = place(rig, entry);
    file.truncate(at + 100);
}

fn cut_within_a_long_chunk(rig: &mut Rig) {
    rig.sync(5000);
    rig.run();
    let (file, at) = place(rig, 40);
    file.truncate(at + SECTOR + 100);
}

fn losses(rig: &Rig) -> Vec<(Option<PartitionId>, Lsn)> {
    let loss = |event: &JournalEvent| match *event {
        JournalEvent::Lost { partition, upto } => Some((partition, upto)),
        _ => None,
    };
    rig.others.iter().filter_map(loss).collect()
}

fn recover(rig: &mut Rig) {
    rig.config.on_damage = OnDamage::Repair;
    rig.begin_incarnation();
    rig.run();
    assert_eq!(rig.fatal, None);
}

/// Asserts that exactly the entries `lost` were left out and reported, and that the journal goes on.
#[track_caller]
fn assert_lost(rig: &mut Rig, lost: Range<usize>) {
    let gone: Vec<Logged> = rig.log.drain(lost).collect();
    assert_eq!(rig.replayed, rig.log);
    assert!(rig.report.unwrap().cut.unwrap().damaged);
    let losses = losses(rig);
    assert_eq!(losses.is_empty(), gone.is_empty());
    for entry in gone {
        let names =
            |&(of, upto): &(Option<_>, Lsn)| of.is_none_or(|of| of == entry.partition) && entry.lsn <= upto;
        assert!(losses.iter().any(names), "{entry:?} is not among {losses:?}");
    }
    rig.save(rig.journal.last_lsn());
    rig.release();
    rig.flushed = 0;
    rig.sync(500);
    rig.run();
    recover(rig);
    assert_eq!(rig.replayed, rig.log[rig.log.len() - 1..], "a checkpoint leaves the damage behind");
    assert_eq!(rig.report.unwrap().cut, None);
}

#[test]
fn damage_costs_only_the_chunks_that_it_hits() {
    type Harm = fn(&mut Rig);
    let cases: [(Harm, Range<usize>); 16] = [
        (|rig| flip(rig, 0, 300), 0..1),
        (|rig| flip(rig, 14, 300), 14..15),
        (|rig| flip(rig, 20, CHUNK_HEADER_BYTES + ENTRY_HEADER_BYTES - 1), 20..21),
        (|rig| flip(rig, 0, 8), 0..1),
        (|rig| flip(rig, 15, 8), 15..16),
        (|rig| flip(rig, 38, 8), 38..39),
        (|rig| rig.disk.raw(0)[20] ^= 1, 0..0),
        (|rig| rig.disk.raw(1)[20] ^= 1, 0..0),
        (|rig| rig.disk.raw(1)[3 * SECTOR + 200..7 * SECTOR].fill(0), 17..21),
        (|rig| cut(rig, 20), 20..30),
        (|rig| cut(rig, 36), 36..40),
        (|rig| cut(rig, 30), 30..40),
        (|rig| rig.disk.raw(2).clear(), 30..40),
        (cut_within_a_long_chunk, 40..41),
        (|rig| drop(rig.disk.files.remove(&name(0))), 0..15),
        (|rig| drop(rig.disk.files.remove(&name(1))), 15..30),
    ];
    for (harm, lost) in cases {
        for has_checkpoint in [true, false] {
            println!("{lost:?}, with a checkpoint: {has_checkpoint}");
            let mut rig = forty(has_checkpoint);
            harm(&mut rig);
            recover(&mut rig);
            assert_lost(&mut rig, lost.clone());
        }
    }
}

#[test]
fn an_emptied_file_stops_a_journal_that_refuses_damage() {
    let mut rig = forty(true);
    rig.disk.raw(2).clear();
    rig.begin_incarnation();
    rig.run();
    assert!(matches!(rig.fatal, Some(crate::log::FatalReason::JournalDamaged { .. })), "{:?}", rig.fatal);
}

#[test]
fn a_flipped_batch_costs_no_other_entry_of_its_chunk_and_names_its_partition() {
    let mut rig = Rig::running();
    for _ in 0..2 {
        (0..3).for_each(|_| _ = rig.sync(500));
        rig.run();
    }
    assert_eq!(rig.at(0), rig.at(2));
    flip(&mut rig, 1, 1000);
    recover(&mut rig);
    assert_eq!(losses(&rig), [(Some(rig.log[1].partition), rig.log[1].lsn)]);
    assert_lost(&mut rig, 1..2);
}

/// Recovers from a disk that cannot read the second file from `from` on.
fn recover_unreadable(rig: &mut Rig, from: u64) {
    rig.config.on_damage = OnDamage::Repair;
    rig.begin_incarnation();
    rig.poll();
    while let Some(first) = rig.disk.in_flight.first() {
        let event = match first.0 {
            DiskOp::Read { file: FileName::Journal(FileNo(1)), position, .. } if position >= from => {
                rig.disk.fail(0, DiskError::Io(5))
            }
            _ => rig.disk.complete(0),
        };
        rig.give(event);
        rig.poll();
    }
}

#[test]
fn a_file_that_the_disk_cannot_read_is_skipped() {
    let mut rig = forty(true);
    recover_unreadable(&mut rig, 0);
    assert_lost(&mut rig, 15..30);
}

/// Returns a journal whose checkpoint is that of a clean stop in its second file, before the entry 20.
fn restarted(entries: usize) -> Rig {
    let mut rig = Rig::running();
    for entry in 0..entries {
        if entry == 20 {
            rig.stop_clean();
            rig.restart();
        }
        rig.sync(500);
        rig.run();
    }
    rig
}

#[test]
fn a_file_that_is_cut_before_the_end_of_a_clean_stop_does_not_pass_for_full() {
    let mut rig = restarted(22);
    cut(&mut rig, 18);
    recover(&mut rig);
    assert!(rig.report.unwrap().cut.is_some_and(|cut| cut.damaged));
    assert_eq!(losses(&rig), [(None, Lsn { chunk: u64::MAX, entry: u32::MAX })]);
}

#[test]
fn an_unreadable_sector_behind_a_clean_stop_does_not_pass_for_the_end() {
    let mut rig = restarted(40);
    recover_unreadable(&mut rig, SECTOR as u64);
    assert!(rig.report.unwrap().cut.is_some_and(|cut| cut.damaged));
    assert_eq!(rig.replayed.last(), rig.log.last());
}

#[test]
fn torn_writes_are_cut_and_not_taken_for_damage() {
    let mut torn = 0;
    for seed in 0..40 {
        let mut rig = Rig::running();
        rig.config.on_damage = OnDamage::Repair;
        for incarnation in 0..3 {
            fill(&mut rig, 2);
            for _ in 0..8 {
                rig.lazy(3000);
                rig.poll();
            }
            rig.lose_power(seed * 3 + incarnation);
            rig.restart();
            let cut = rig.report.unwrap().cut;
            assert!(losses(&rig).is_empty() && cut.is_none_or(|cut| !cut.damaged), "seed {seed}: {cut:?}");
            torn += u32::from(cut.is_some());
        }
    }
    assert!(torn > 20, "{torn}");
}

#[test]
fn a_checkpoint_whose_file_was_recycled_is_outdated_and_nothing_is_replayed() {
    let mut rig = recycled();
    let saved = rig.saved.unwrap();
    rig.saved = Some(Saved { resume: ReplayStart::From { file: FileNo(1), sequence: 8 }, ..saved });
    recover(&mut rig);
    assert!(matches!(rig.others[..], [JournalEvent::CheckpointOutdated]), "{:?}", rig.others);
    assert!(rig.replayed.is_empty() && rig.report.is_none());
}

#[test]
fn marks_are_replayed_and_are_truncations_beyond_every_log_for_older_releases() {
    let marks = [
        (Mark::Committed(Offset(0)), 0x8000_0000_0000_0000_u64),
        (Mark::Committed(Offset((1 << 62) - 1)), 0xbfff_ffff_ffff_ffff),
        (Mark::Joined(LeaderEpoch(0)), 0xc000_0000_0000_0000),
        (Mark::Joined(LeaderEpoch(0x7fff_ffff)), 0xc000_0000_7fff_ffff),
    ];
    for (mark, end) in marks {
        let (mut rig, mut older) = (Rig::running(), Rig::running());
        let partition = PartitionId::default();
        let noted = rig.journal.mark(rig.now, partition, mark, Urgency::Sync).unwrap();
        older.journal.note(rig.now, partition, Note::Truncated { end: Offset(end) }, Urgency::Sync).unwrap();
        rig.run();
        older.run();
        assert!(rig.disk.raw(0) == older.disk.raw(0), "{mark:?}");
        recover(&mut rig);
        let JournalEvent::ReplayedMark { partition: of, mark: read, lsn } = rig.others[0] else {
            panic!("{mark:?}")
        };
        assert_eq!((of, read, lsn, rig.replayed.len()), (partition, mark, noted.lsn, 0));
    }
}
