//! Tests of journals with checkpoints: where recovery begins, which files are freed, and how those files are reused.

use super::super::*;
use super::rig::*;
use crate::log::random::Random;

/// Appends and flushes `n` batches. Each batch gets its own two-sector chunk, and a file holds seven such chunks.
pub fn fill(rig: &mut Rig, n: usize) {
    for _ in 0..n {
        rig.sync(5000);
        rig.run();
    }
}

/// Returns a journal that has just been checkpointed and consists only of recycled files.
pub fn recycled() -> Rig {
    let mut rig = Rig::running();
    for _ in 0..10 {
        fill(&mut rig, 7);
        rig.save(rig.journal.last_lsn());
        rig.release();
        rig.run();
    }
    assert!(rig.disk.recycled > 5);
    rig
}

fn files(rig: &Rig) -> Vec<u64> {
    rig.disk.files.keys().map(number).collect()
}

#[test]
fn notes_are_replayed_between_batches_in_the_order_of_appending() {
    let mut rig = Rig::running();
    for note in [Note::Truncated { end: Offset(5) }, Note::Started { start: Offset(3) }, Note::Dropped] {
        rig.sync(100);
        rig.note(note, Urgency::Lazy).unwrap();
    }
    let last = rig.note(Note::Dropped, Urgency::Sync).unwrap();
    assert_eq!(rig.log.last().unwrap().lsn, Lsn { chunk: last.0, entry: 6 });
    rig.run();
    assert_eq!(rig.flushed, 7);
    rig.lose_power(1);
    rig.restart();
    assert_eq!((rig.replayed.len(), rig.report.unwrap().notes), (7, 4));
    assert_eq!(rig.journal.last_lsn(), Lsn { chunk: last.0, entry: u32::MAX });
}

#[test]
fn steady_use_writes_released_files_again_and_zeroes_none() {
    let mut rig = Rig::running();
    let mut prepared_late = 0;
    for round in 0..40 {
        for _ in 0..7 {
            rig.sync(5000);
            rig.poll();
            while !rig.disk.in_flight.is_empty() {
                prepared_late += usize::from(round > 5 && rig.doing().contains("prepare"));
                rig.complete(0);
                rig.poll();
            }
        }
        if round % 3 == 2 {
            rig.save(rig.journal.last_lsn());
            rig.release();
            assert!(rig.journal.live_bytes() <= 17 * SEC);
        }
        assert!(rig.journal.live_bytes() <= 4 * 16 * SEC, "{}", rig.journal.live_bytes());
        assert!(rig.disk.files.len() <= 9, "{:?}", files(&rig));
    }
    assert_eq!(prepared_late, 0);
    assert!(rig.disk.recycled > 30);
    assert_eq!(rig.flushed, rig.log.len());
    rig.lose_power(1);
    rig.restart();
    // The file's earlier content follows the end and may begin in the middle of a chunk.
    assert!(rig.report.unwrap().cut.is_none_or(|cut| !cut.damaged && cut.bytes_after == 0));
}

#[test]
fn more_spares_than_are_kept_are_removed() {
    let mut rig = Rig::new(JournalConfig { spare_files_max: 1, ..config() });
    rig.run();
    fill(&mut rig, 60);
    assert_eq!(files(&rig).len(), 10);
    rig.save(rig.journal.last_lsn());
    rig.release();
    rig.run();
    // According to the headers on disk, recovery without a checkpoint still needs these files.
    assert_eq!(files(&rig).len(), 10);
    fill(&mut rig, 7);
    assert_eq!(files(&rig), [7, 8, 9, 10]);
    assert_eq!(rig.disk.recycled, 1);
    // A removed file that comes back is a spare again.
    rig.stop();
    rig.disk.files.insert(name(2), rig.disk.files[&name(7)].clone());
    for is_lost in [true, false] {
        rig.is_checkpoint_lost = is_lost;
        rig.restart();
        assert_eq!(rig.report.unwrap().cut, None);
    }
    fill(&mut rig, 14);
    assert!(!files(&rig).contains(&2));
}

#[test]
fn spare_is_not_touched_before_a_header_without_it_is_durable() {
    let mut rig = Rig::new(JournalConfig { spare_files_max: 0, ..config() });
    rig.run();
    fill(&mut rig, 13);
    rig.save(rig.journal.last_lsn());
    rig.release();
    rig.run();
    assert_eq!(files(&rig), [0, 1, 2]);
    // The next chunk goes into file 2.
    fill(&mut rig, 1);
    rig.sync(5000);
    rig.poll();
    assert_eq!((rig.at(14).file, rig.doing().as_str()), (FileNo(2), "write+"));
    rig.complete(0);
    rig.poll();
    assert_eq!(rig.doing(), "recycle");
    // The recycled file is not written to before it has its new name.
    for _ in 0..7 {
        rig.sync(5000);
        rig.poll();
        while let Some(i) = rig.disk.in_flight.iter().position(|f| !matches!(f.0, DiskOp::Recycle { .. })) {
            rig.complete(i);
            rig.poll();
        }
    }
    assert_eq!((rig.flushed, rig.doing().as_str()), (21, "recycle"));
    rig.run();
    assert_eq!((rig.flushed, rig.at(21).file), (22, FileNo(3)));
}

#[test]
fn file_that_cannot_be_recycled_is_made_anew() {
    let mut rig = Rig::running();
    fill(&mut rig, 13);
    rig.save(rig.journal.last_lsn());
    rig.release();
    fill(&mut rig, 1);
    rig.sync(5000);
    rig.poll();
    rig.complete(0);
    rig.poll();
    let event = rig.disk.fail(rig.index_of("recycle"), DiskError::Io(5));
    rig.give(event);
    rig.run();
    assert_eq!(rig.doing(), "");
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.doing(), "prepare");
    rig.run();
    fill(&mut rig, 20);
}

#[test]
fn a_folder_that_is_gone_ends_the_journal() {
    let mut rig = Rig::new(config());
    rig.poll();
    while !rig.doing().contains("prepare") {
        rig.complete(0);
        rig.poll();
    }
    let event = rig.disk.fail(rig.index_of("prepare"), DiskError::Missing);
    rig.give(event);
    assert!(matches!(rig.fatal, Some(FatalReason::JournalFolderMissing { .. })));
}

#[test]
fn recovery_begins_with_the_file_of_the_checkpoint() {
    let mut rig = Rig::running();
    fill(&mut rig, 30);
    let resume = rig.save(rig.log[20].lsn);
    let first = rig.log[14].lsn.chunk;
    assert_eq!(resume, ReplayStart::From { file: FileNo(2), sequence: first });
    rig.lose_power(1);
    rig.restart();
    assert_eq!((rig.replayed.len(), rig.replayed[0].lsn.chunk), (16, first));
    // Without the checkpoint everything is replayed, since no file was released.
    rig.is_checkpoint_lost = true;
    rig.restart();
    assert_eq!(rig.replayed.len(), 30);
}

#[test]
fn chunk_that_a_checkpoint_begins_with_must_be_there() {
    let mut rig = Rig::running();
    fill(&mut rig, 8);
    rig.save(rig.log[7].lsn);
    let first = rig.log[7].lsn.chunk;
    rig.disk.settle();
    let disk = rig.disk.clone();
    for damage in 0..4 {
        rig.disk = disk.clone();
        match damage {
            0 => drop(rig.disk.files.remove(&name(1))),
            1 => rig.disk.raw(1)[SECTOR + 20] ^= 1,
            2 => rig.disk.raw(1)[20] ^= 1,
            _ => rig.disk.raw(1).fill(0),
        }
        rig.begin_incarnation();
        rig.run();
        match rig.fatal {
            Some(FatalReason::JournalDamaged { file: FileNo(1), sequence, .. }) if sequence == first => {}
            ref other => panic!("{damage}: {other:?}"),
        }
        // If the damage is accepted, the log continues without what was lost.
        rig.config.on_damage = OnDamage::Truncate;
        rig.begin_incarnation();
        rig.run();
        assert_eq!((rig.fatal.clone(), rig.replayed.len()), (None, 0));
        assert!(rig.report.unwrap().cut.unwrap().damaged);
        rig.config.on_damage = OnDamage::Refuse;
    }
}

#[test]
fn clean_start_reads_one_place_and_writes_nothing() {
    let mut rig = recycled();
    fill(&mut rig, 2);
    rig.stop_clean();
    for _ in 0..3 {
        rig.lose_power(1);
        let before = rig.disk.clone();
        rig.restart();
        assert!(rig.read_bytes <= 4 * SEC, "{}", rig.read_bytes);
        assert_eq!(rig.replayed.len(), 0);
        assert_eq!(rig.report.unwrap().cut, None);
        assert_eq!(rig.doing(), "");
        for (no, file) in &before.files {
            assert!(rig.disk.files.get(no).is_none_or(|now| now.content == file.content));
        }
        rig.stop();
    }
    // The log continues.
    rig.restart();
    fill(&mut rig, 3);
    rig.lose_power(1);
    rig.restart();
    assert_eq!(rig.replayed.len(), 3);
    // A checkpoint of the new incarnation works too.
    rig.save(rig.journal.last_lsn());
    rig.release();
    rig.restart();
    assert_eq!(rig.flushed, rig.log.len());
}

#[test]
fn incarnation_after_a_clean_mark_is_replayed_wherever_the_mark_lies_in_its_file() {
    for n in 0..16 {
        let mut rig = recycled();
        for _ in 0..n {
            rig.sync(100);
            rig.run();
        }
        rig.stop_clean();
        rig.restart();
        assert_eq!(rig.replayed.len(), 0);
        // Only the barrier is being written, so nothing is replayed after a power failure.
        for _ in 0..4 {
            rig.sync(5000);
        }
        rig.poll();
        assert_eq!(rig.doing().replace("recycle", "").trim(), "write+");
        let disk = rig.disk.clone();
        for seed in 0..8 {
            rig.disk = disk.clone();
            rig.lose_power(seed);
            let (saved, log) = (rig.log.clone(), rig.flushed);
            rig.restart();
            assert_eq!(rig.replayed.len(), 0);
            (rig.log, rig.flushed) = (saved, log);
        }
        rig.log.truncate(rig.flushed);
        rig.disk = disk;
        rig.lose_power(99);
        rig.restart();
        fill(&mut rig, 3);
        rig.sync(100);
        rig.poll();
        rig.lose_power(n);
        rig.restart();
        assert!(rig.replayed.len() >= 3, "{n}");
    }
}

#[test]
fn damaged_first_chunk_of_the_incarnation_after_a_clean_mark_is_damage() {
    let mut rig = recycled();
    rig.sync(100);
    rig.stop_clean();
    rig.restart();
    fill(&mut rig, 3);
    let Some(Saved { resume: ReplayStart::Clean { end, sequence }, .. }) = rig.saved else {
        panic!("{:?}", rig.saved)
    };
    rig.disk.raw(end.file.0)[end.position as usize + 30] ^= 1;
    rig.begin_incarnation();
    rig.run();
    let LogPosition { file, position } = end;
    assert_eq!(rig.fatal, Some(FatalReason::JournalDamaged { file, position, sequence }));
}

#[test]
fn leftovers_of_recycled_files_are_neither_log_nor_evidence() {
    let mut rig = recycled();
    fill(&mut rig, 2);
    let last = rig.at(rig.log.len() - 1);
    let end = last.position + 2 * SEC;
    // After the end and in the next file lie chunks that would continue the log, or prove that something was lost, if
    // they did not name another file.
    let next = rig.log.last().unwrap().lsn.chunk + 1;
    for (file, position) in [(last.file.0, end), (last.file.0, end + SEC), (last.file.0 + 1, SEC)] {
        let leftover = ChunkHeader {
            payload_len: 0,
            entries: 0,
            last_crc: ChunkHeader::seed(1000, next),
            position,
            journal: rig.journal.journal_id(),
            incarnation: 1000,
            sequence: next,
            flushed: next + 1000,
            file: FileNo(0),
        };
        let raw = rig.disk.raw(file);
        leftover.write(raw[position as usize..].first_chunk_mut().unwrap());
    }
    let n = rig.log.len();
    for is_lost in [false, true] {
        rig.is_checkpoint_lost = is_lost;
        rig.restart();
        assert_eq!((rig.log.len(), rig.report.unwrap().cut), (n, None));
        assert_eq!(rig.journal.incarnation(), 2);
    }
}

/// A new journal can start from a checkpoint alone, without any journal file. Changing a node's shard count leaves each
/// shard in this state.
#[test]
fn checkpoint_made_by_hand_begins_a_new_journal_and_stays_good() {
    let mut rig = Rig::new(config());
    let end = LogPosition { file: FileNo(0), position: 0 };
    rig.saved =
        Some(Saved { resume: ReplayStart::Clean { end, sequence: 1 }, journal: 0xabcd, incarnation: 0 });
    rig.restart();
    assert_eq!((rig.journal.journal_id(), rig.journal.incarnation()), (0xabcd, 1));
    rig.sync(100);
    // Nothing else is written before this incarnation's first chunk is durable.
    for _ in 0..3 {
        rig.sync(5000);
    }
    rig.run();
    assert_eq!(rig.chunk_at[&1], LogPosition { file: FileNo(0), position: SEC });
    for incarnation in 2..5 {
        rig.lose_power(incarnation);
        rig.restart();
        assert_eq!((rig.replayed.len(), rig.flushed), (rig.log.len(), 2 * incarnation as usize));
        assert_eq!((rig.journal.journal_id(), rig.journal.incarnation()), (0xabcd, incarnation));
        fill(&mut rig, 2);
    }
}

#[test]
fn paused_replay_asks_for_nothing_until_it_goes_on() {
    let mut rig = Rig::running();
    fill(&mut rig, 20);
    rig.begin_incarnation();
    rig.poll();
    rig.journal.pause_replay(true);
    while !rig.disk.in_flight.is_empty() {
        rig.complete(0);
        rig.poll();
    }
    assert!(rig.report.is_none());
    rig.journal.pause_replay(false);
    rig.run();
    rig.settle_incarnation();
    assert_eq!(rig.flushed, 20);
}

#[test]
fn journal_without_a_durable_chunk_resumes_where_its_incarnation_began() {
    let mut rig = Rig::running();
    let end = LogPosition { file: FileNo(0), position: 0 };
    assert_eq!(rig.save(Lsn::ZERO), ReplayStart::Clean { end, sequence: 1 });
    rig.release();
    rig.sync(100);
    rig.sync(5000);
    rig.poll();
    assert_eq!(rig.save(rig.journal.last_lsn()), ReplayStart::Clean { end, sequence: 1 });
    rig.disk.crash(&mut Random(3), false);
    rig.restart();
    fill(&mut rig, 2);
    rig.lose_power(1);
    rig.restart();
    assert_eq!(rig.journal.end(), None);
    rig.stop_clean();
}

#[test]
fn file_that_has_another_name_is_removed_and_not_written_again() {
    let mut rig = recycled();
    while rig.append(5000, Urgency::Sync).is_ok() {}
    rig.poll();
    while !rig.doing().contains("recycle") {
        rig.complete(0);
        rig.poll();
    }
    let index = rig.index_of("recycle");
    let DiskOp::Recycle { from, .. } = rig.disk.in_flight[index].0 else { unreachable!() };
    let event = rig.disk.fail(index, DiskError::NotReusable);
    rig.give(event);
    rig.poll();
    let removal = &rig.disk.in_flight[rig.index_of("remove")].0;
    assert!(matches!(removal, DiskOp::Remove { file, .. } if *file == name(from.0)), "{removal:?}");
    rig.run();
    fill(&mut rig, 14);
    assert_eq!(rig.flushed, rig.log.len());
}
