//! Tests of recovery: what is replayed, what is truncated, and what is refused.

use bytes::BytesMut;

use super::super::*;
use super::checkpoint::{fill, recycled};
use super::rig::*;
use crate::log::random::Random;

#[test]
fn recovery_that_cannot_list_or_read_is_fatal() {
    for reads in 0..3 {
        let mut rig = Rig::running();
        rig.sync(500);
        rig.stop();
        rig.begin_incarnation();
        rig.poll();
        for _ in 0..reads {
            rig.complete(0);
            rig.poll();
        }
        let event = rig.disk.fail(0, DiskError::Io(5));
        rig.give(event);
        assert_eq!(rig.fatal, Some(FatalReason::RecoveryFailed { error: DiskError::Io(5) }));
    }
}

#[test]
fn file_of_a_newer_format_is_refused_not_cut() {
    let mut rig = Rig::running();
    rig.sync(500);
    rig.run();
    rig.save(rig.journal.last_lsn());
    rig.stop();
    let raw = rig.disk.raw(0);
    raw[8..12].copy_from_slice(&9_u32.to_be_bytes());
    raw[4..8].fill(0);
    let crc = crc_fast::crc32_iscsi(&raw[..64]);
    raw[4..8].copy_from_slice(&crc.to_be_bytes());
    for is_lost in [true, false] {
        rig.is_checkpoint_lost = is_lost;
        rig.begin_incarnation();
        rig.run();
        assert_eq!(rig.fatal, Some(FatalReason::JournalFormat { file: FileNo(0), version: 9 }));
    }
}

#[test]
fn recovery_reads_little_at_a_time_and_waits_for_its_events_to_be_taken() {
    let mut rig = Rig::new(big());
    rig.run();
    for _ in 0..200 {
        rig.sync(16_000);
        rig.run();
    }
    rig.stop();
    rig.begin_incarnation();
    let mut replayed = 0;
    loop {
        let Some(op) = rig.journal.poll_op(rig.now) else { break };
        if let DiskOp::Read { len, .. } = op {
            assert!(len <= 1 << 20);
        }
        rig.disk.submit(op);
        let event = rig.disk.complete(0);
        rig.journal.handle(rig.now, event);
        if rig.journal.events.iter().any(|e| matches!(e, JournalEvent::Replayed { .. })) {
            assert!(rig.journal.poll_op(rig.now).is_none());
        }
        let mut events = 0;
        let mut recovered = false;
        while let Some(event) = rig.journal.poll_event() {
            events += 1;
            replayed += u64::from(matches!(event, JournalEvent::Replayed { .. }));
            recovered |= matches!(event, JournalEvent::Recovered(_));
        }
        assert!(events <= 70, "{events}");
        if recovered {
            break;
        }
    }
    assert_eq!(replayed, 200);
}

/// Returns a journal of `n` durable chunks with one batch each, and the positions of the chunks.
fn chunks(n: usize, len: usize) -> (Rig, Vec<LogPosition>) {
    let mut rig = Rig::running();
    for _ in 0..n {
        rig.sync(len);
        rig.run();
    }
    let at = (0..n).map(|i| rig.at(i)).collect();
    (rig, at)
}

#[test]
fn torn_chunk_is_cut_as_a_whole_and_reported() {
    let (mut rig, _) = chunks(3, 1000);
    for _ in 0..3 {
        rig.sync(2000);
    }
    rig.poll();
    assert_eq!(rig.doing(), "write+");
    // The whole write reaches the disk except its last sector.
    rig.complete(0);
    let torn = LogPosition { position: 4 * SEC, ..rig.at(3) };
    rig.disk.raw(0)[5 * SECTOR..6 * SECTOR].fill(0);
    rig.flushed = 3;
    rig.restart();
    assert_eq!(rig.replayed.len(), 3);
    let cut = rig.report.unwrap().cut.unwrap();
    assert_eq!((cut.file, cut.position), (torn.file, torn.position));
    assert_eq!((cut.reason, cut.bytes_after, cut.damaged), (CutReason::Entry, SEC, false));
    // The log continues at the cut.
    rig.sync(100);
    rig.run();
    rig.lose_power(0);
    rig.restart();
    assert_eq!((rig.flushed, rig.report.unwrap().cut), (4, None));
}

/// Returns a crashed journal with a gap. Three one-sector chunks are durable, the fourth was lost in the crash, and the
/// fifth reached the disk.
fn gap() -> Rig {
    let mut rig = Rig::new(JournalConfig { chunk_bytes_max: SECTOR, ..config() });
    rig.run();
    for _ in 0..3 {
        rig.sync(3000);
        rig.run();
    }
    rig.sync(3000);
    rig.sync(3000);
    rig.poll();
    assert_eq!(rig.doing(), "write write");
    let later = rig.disk.in_flight.iter().map(|f| op_no(&f.0)).max().unwrap();
    let index = rig.disk.in_flight.iter().position(|f| op_no(&f.0) == later).unwrap();
    rig.complete(index);
    rig.lose_in_flight();
    rig.disk.settle();
    rig
}

#[test]
fn chunk_behind_a_gap_never_comes_back() {
    let mut rig = gap();
    rig.restart();
    assert_eq!(rig.replayed.len(), 3);
    assert_eq!(rig.report.unwrap().cut.unwrap().reason, CutReason::Missing);
    // The next incarnation's first chunk fills the gap. It has the size and sequence of the lost one,
    // and nothing follows it.
    rig.sync(3000);
    rig.poll();
    rig.complete_kind("write+");
    rig.lose_in_flight();
    rig.disk.settle();
    rig.restart();
    assert_eq!(rig.replayed.len(), 3);
    assert_eq!(rig.report.unwrap().cut.unwrap().reason, CutReason::EarlierLife);
    rig.sync(3000);
    rig.run();
    rig.lose_power(1);
    rig.restart();
    assert_eq!((rig.replayed.len(), rig.report.unwrap().cut), (4, None));
}

#[test]
fn chunk_behind_a_gap_never_comes_back_after_two_crashes_in_a_row() {
    let mut rig = gap();
    // Two incarnations end before their first chunk is durable, the second while that chunk is being written.
    for incarnation in 0..2 {
        rig.begin_incarnation();
        rig.poll();
        while rig.report.is_none() {
            rig.complete(0);
            rig.poll();
        }
        rig.settle_incarnation();
        assert_eq!(rig.replayed.len(), 3);
        // Appended batches wait for the incarnation's first chunk, although
        // each fills a chunk that would otherwise be written immediately.
        for _ in 0..3 {
            rig.sync(3000);
        }
        rig.poll();
        assert_eq!(rig.doing(), "write+");
        if incarnation == 0 {
            rig.lose_in_flight();
        }
        rig.lose_power(2);
    }
    rig.restart();
    assert_eq!(rig.replayed.len(), 3);
    rig.sync(3000);
    rig.run();
    rig.lose_power(3);
    rig.restart();
    assert_eq!(rig.replayed.len(), 4);
}

#[test]
fn entries_of_a_lost_chunk_never_come_back_under_the_header_of_a_later_one() {
    let mut rig = Rig::running();
    rig.sync(100);
    rig.run();
    // Incarnation 1: the chunk's second sector reaches the disk, its header does not.
    rig.sync(6000);
    rig.poll();
    rig.complete(0);
    let start = 2 * SECTOR;
    rig.disk.raw(0)[start..start + SECTOR].fill(0);
    rig.flushed = 1;
    rig.restart();
    assert_eq!(rig.replayed.len(), 1);
    // Incarnation 2 writes another header in that place, and the old second sector still follows it.
    let old = rig.disk.raw(0)[start + SECTOR..start + 2 * SECTOR].to_vec();
    rig.sync(6000);
    rig.poll();
    rig.complete(0);
    rig.disk.raw(0)[start + SECTOR..start + 2 * SECTOR].copy_from_slice(&old);
    rig.flushed = 1;
    rig.restart();
    assert_eq!(rig.replayed.len(), 1);
}

#[test]
fn torn_chunk_is_not_made_whole_by_equal_bytes_of_a_later_one() {
    let mut rig = Rig::running();
    rig.alike = true;
    rig.sync(100);
    rig.run();
    // Incarnation 1: the chunk's first sector reaches the disk, the second does not.
    rig.sync(6000);
    rig.poll();
    rig.complete(0);
    rig.disk.raw(0)[3 * SECTOR..].fill(0);
    rig.flushed = 1;
    rig.restart();
    assert_eq!(rig.replayed.len(), 1);
    // Incarnation 2 writes another batch, which has the same bytes
    // after the first sector. Only these bytes reach the disk.
    rig.sync(6000);
    rig.poll();
    while !rig.disk.in_flight.is_empty() {
        let before = rig.disk.raw(0).clone();
        let op = rig.disk.in_flight[0].0.clone();
        rig.complete(0);
        if let DiskOp::Write { position, parts, .. } = op
            && parts.iter().map(Bytes::len).sum::<usize>() > SECTOR
        {
            let first = position as usize..position as usize + SECTOR;
            rig.disk.raw(0)[first.clone()].copy_from_slice(&before[first]);
            break;
        }
        rig.poll();
    }
    rig.lose_in_flight();
    rig.flushed = 1;
    rig.restart();
    assert_eq!(rig.replayed.len(), 1);
}

#[test]
fn file_behind_a_cut_is_used_again_and_its_chunks_never_come_back() {
    let mut rig = Rig::new(JournalConfig { chunk_bytes_max: SECTOR, ..config() });
    rig.run();
    // File 0 has room for 15 chunks of a sector.
    for _ in 0..14 {
        rig.sync(3000);
        rig.run();
    }
    for _ in 0..4 {
        rig.sync(3000);
    }
    rig.poll();
    assert_eq!(rig.at(15).file, FileNo(1));
    rig.complete(0);
    rig.run();
    // The 15th chunk is lost, those in file 1 are not; none of them had been reported flushed.
    rig.disk.raw(0)[15 * SECTOR..].fill(0);
    rig.flushed = 14;
    rig.restart();
    assert_eq!(rig.replayed.len(), 14);
    let cut = rig.report.unwrap().cut.unwrap();
    assert_eq!((cut.file, cut.position, cut.reason), (FileNo(0), 15 * SEC, CutReason::Sequence));
    assert!(!cut.damaged);
    // The next chunk goes into file 1, over the old ones.
    rig.sync(3000);
    rig.run();
    rig.lose_power(5);
    rig.restart();
    assert_eq!(rig.replayed.len(), 15);
    rig.sync(3000);
    rig.run();
    rig.lose_power(6);
    rig.restart();
    assert_eq!(rig.replayed.len(), 16);
    assert_eq!((rig.at(14).file, rig.at(15).file), (FileNo(1), FileNo(1)));
}

#[test]
fn header_of_a_file_without_chunks_is_written_again() {
    let mut rig = Rig::running();
    rig.sync(3000);
    rig.poll();
    rig.complete(0);
    // Only the file's header is there, and it was never synced.
    rig.disk.raw(0)[SECTOR..].fill(0);
    rig.flushed = 0;
    rig.restart();
    assert_eq!(rig.replayed.len(), 0);
    rig.sync(3000);
    rig.poll();
    let DiskOp::Write { position, .. } = rig.disk.in_flight[0].0 else { panic!("{}", rig.doing()) };
    assert_eq!(position, 0);
}

#[test]
fn chunks_that_were_never_synced_are_synced_before_they_count() {
    let mut rig = Rig::new(big());
    rig.run();
    for _ in 0..20 {
        rig.lazy(16_000);
    }
    rig.poll();
    rig.complete_kind("write");
    // The process is killed. The machine loses power only after the next incarnation has recovered.
    rig.disk.crash(&mut Random(1), false);
    rig.restart();
    assert_eq!(rig.flushed, 20);
    for seed in 0..20 {
        let disk = rig.disk.clone();
        rig.lose_power(seed);
        rig.restart();
        assert_eq!(rig.flushed, 20);
        rig.disk = disk;
    }
}

#[test]
fn damage_to_flushed_chunks_is_refused_and_named() {
    let (mut rig, at) = chunks(5, 1000);
    rig.disk.raw(0)[at[2].position as usize + 200] ^= 1;
    rig.begin_incarnation();
    rig.run();
    let LogPosition { file, position } = at[2];
    assert_eq!(rig.fatal, Some(FatalReason::JournalDamaged { file, position, sequence: 3 }));
    // No operation follows, so that nothing is overwritten.
    assert_eq!(rig.doing(), "");
}

#[test]
fn damage_is_cut_off_when_so_configured_and_stays_so() {
    let (mut rig, at) = chunks(8, 1000);
    rig.disk.raw(0)[at[2].position as usize + 200] ^= 1;
    rig.config.on_damage = OnDamage::Truncate;
    rig.flushed = 2;
    rig.restart();
    assert_eq!(rig.replayed.len(), 2);
    assert!(rig.report.unwrap().cut.unwrap().damaged);
    let damaged = rig.disk.raw(0).to_vec();
    rig.sync(1000);
    rig.run();
    assert!(rig.disk.raw(0)[..] == damaged, "a log may have adopted the damaged file");
    // What the earlier incarnation recorded as durable no longer proves damage.
    rig.config.on_damage = OnDamage::Refuse;
    rig.lose_power(1);
    rig.restart();
    assert_eq!(rig.replayed.len(), 3);
    assert_eq!(rig.report.unwrap().cut, None);
}

#[test]
fn missing_file_is_damage() {
    for missing in [0, 1] {
        let (mut rig, at) = chunks(40, 3000);
        assert!(at[39].file.0 > 1);
        rig.disk.files.remove(&name(missing));
        rig.begin_incarnation();
        rig.run();
        assert!(matches!(rig.fatal, Some(FatalReason::JournalDamaged { .. })), "{:?}", rig.fatal);
    }
}

#[test]
fn damaged_file_header_is_damage() {
    let (mut rig, _) = chunks(40, 3000);
    for file in [0, 1] {
        rig.disk.raw(file)[30] ^= 1;
        rig.begin_incarnation();
        rig.run();
        assert!(
            matches!(rig.fatal, Some(FatalReason::JournalDamaged { position, .. }) if position == 0 || file == 1)
        );
        rig.disk.raw(file)[30] ^= 1;
    }
    rig.restart();
}

#[test]
fn record_bytes_that_imitate_a_chunk_prove_nothing() {
    let (mut rig, _) = chunks(3, 1000);
    // A client that knows the format, but not the journal's id, sends a chunk header that will lie at
    // the start of a sector.
    let fake = ChunkHeader {
        payload_len: 0,
        entries: 0,
        last_crc: 0,
        position: 5 * SEC,
        journal: 0,
        incarnation: u64::MAX - 1,
        sequence: u64::MAX - 1,
        flushed: u64::MAX - 1,
        file: FileNo(0),
    };
    let mut header = [0; CHUNK_HEADER_BYTES];
    fake.write(&mut header);
    let mut batch = BytesMut::from(&rig.batch(6000)[..]);
    let in_batch = SECTOR - CHUNK_HEADER_BYTES - ENTRY_HEADER_BYTES;
    batch[in_batch..in_batch + header.len()].copy_from_slice(&header);
    rig.append_batch(&batch.freeze(), Urgency::Sync).unwrap();
    rig.poll();
    rig.complete(0);
    assert_eq!(rig.disk.raw(0)[5 * SECTOR..5 * SECTOR + 64], header);
    // The chunk that holds the imitation is torn.
    rig.disk.raw(0)[4 * SECTOR..5 * SECTOR].fill(0);
    rig.flushed = 3;
    rig.restart();
    assert_eq!(rig.replayed.len(), 3);
    rig.sync(100);
    rig.run();
    rig.restart();
    assert_eq!(rig.replayed.len(), 4);
}

#[test]
fn spare_of_another_size_is_prepared_again() {
    let (mut rig, _) = chunks(3, 1000);
    rig.stop();
    rig.config.file_bytes = 32 * SEC;
    rig.restart();
    for _ in 0..30 {
        rig.sync(5000);
        rig.run();
    }
    let sizes: Vec<_> = rig.disk.files.values().map(|f| f.content.len() / SECTOR).collect();
    assert_eq!(sizes[..3], [16, 32, 32]);
    rig.restart();
    assert_eq!(rig.flushed, 33);
}

/// Corrupts each byte of a journal in turn by flipping one bit, and runs recovery each time. Recovery must either fail
/// or, if the byte is unused, replay all batches unchanged. If the journal was not stopped cleanly, recovery may also
/// drop the last chunk.
#[test]
fn every_flipped_byte_is_noticed_or_means_nothing() {
    for closed in [true, false] {
        let mut rig = Rig::new(JournalConfig { file_bytes: 8 * SEC, ..config() });
        rig.run();
        for i in 0..7 {
            rig.sync(40 + 700 * i);
            rig.sync(30);
            rig.run();
        }
        if closed {
            rig.stop();
        }
        rig.disk.settle();
        let (log, disk) = (rig.log.clone(), rig.disk.clone());
        let last_chunk = *rig.markers.iter().rev().nth(1).map(|(_, n)| n).unwrap();
        let (mut refused, mut cut, mut same) = (0, 0, 0);
        for (&file, content) in &disk.files {
            let content = &content.content;
            let used = content.iter().rposition(|&b| b != 0).map_or(0, |n| n + 100);
            for at in 0..used {
                rig.disk = disk.clone();
                rig.disk.raw(number(&file))[at] ^= 1 << (at % 8);
                rig.begin_incarnation();
                // The loop ends with recovery, before the journal prepares its next file.
                while rig.report.is_none() && rig.fatal.is_none() {
                    let op = rig.journal.poll_op(rig.now).unwrap();
                    rig.disk.submit(op);
                    rig.complete(0);
                }
                let n = rig.replayed.len();
                assert_eq!(rig.replayed[..], log[..n], "{file} {at}");
                match (rig.fatal, n == log.len()) {
                    (Some(FatalReason::JournalDamaged { .. } | FatalReason::JournalFormat { .. }), _) => {
                        refused += 1
                    }
                    (None, true) => same += 1,
                    (None, false) if !closed && n == last_chunk => cut += 1,
                    other => panic!("{other:?}: {n} batches, {file} byte {at}"),
                }
                rig.fatal = None;
            }
        }
        assert!(refused > 10_000 && same > 1000 && (cut > 0) != closed, "{refused} {same} {cut}");
    }
}

#[test]
fn first_chunk_of_a_file_counts_only_with_the_header_it_was_written_with() {
    // Seven chunks of two sectors leave one sector in file 0.
    let (mut rig, _) = chunks(7, 5000);
    rig.sync(5000);
    rig.poll();
    rig.complete_kind("write+");
    rig.lose_in_flight();
    // Incarnation 1 began file 1: the header is on disk, the chunk is not.
    rig.disk.raw(1)[SECTOR..].fill(0);
    let header = rig.disk.raw(1)[..SECTOR].to_vec();
    rig.flushed = 7;
    rig.restart();
    // Incarnation 2 begins the file again: the chunk reaches the disk, the header does not.
    rig.sync(5000);
    rig.poll();
    rig.complete_kind("write+");
    rig.complete_kind("write+");
    rig.lose_in_flight();
    assert_eq!((rig.at(7).file, rig.flushed), (FileNo(1), 8));
    rig.disk.raw(1)[..SECTOR].copy_from_slice(&header);
    rig.flushed = 7;
    rig.restart();
    assert_eq!((rig.replayed.len(), rig.report.unwrap().cut.unwrap().reason), (7, CutReason::FileHeader));
}

/// Flips the bits of the last chunk one at a time, and recovers the journal after each flip. The
/// chunk holds several batches.
fn flip_the_last_chunk(mut rig: Rig) {
    for _ in 0..3 {
        rig.append(60, Urgency::Lazy).unwrap();
    }
    rig.sync(60);
    rig.run();
    let all = rig.log.len();
    assert_eq!(rig.flushed, all);
    let last = rig.log[all - 1].lsn.chunk;
    let kept = rig.log.partition_point(|logged| logged.lsn.chunk < last);
    let at = rig.at(all - 1);
    let (log, disk, released) = (rig.log.clone(), rig.disk.clone(), rig.released);
    // All written bytes, and a few of the zeros after them.
    let (mut lost, mut whole) = (0, 0);
    for bit in (0..900 * 8).chain((900 * 8..SECTOR * 8).step_by(101)) {
        (rig.log, rig.disk, rig.released, rig.flushed) = (log.clone(), disk.clone(), released, kept);
        rig.disk.raw(at.file.0)[at.position as usize + bit / 8] ^= 1 << (bit % 8);
        rig.restart();
        let cut = rig.report.unwrap().cut;
        if rig.log.len() == all {
            whole += 1;
            continue;
        }
        lost += 1;
        assert_eq!(rig.log.len(), kept, "bit {bit}: none of the chunk comes back");
        let cut = cut.unwrap_or_else(|| panic!("bit {bit}: the loss is reported"));
        assert_eq!((cut.file, cut.position, cut.damaged), (at.file, at.position, false), "bit {bit}");
    }
    assert!(lost > 64 * 8 && whole > 0, "{lost} lost, {whole} whole");
}

#[test]
fn flipped_bit_of_the_last_chunk_is_reported_where_it_loses_the_chunk() {
    flip_the_last_chunk(chunks(3, 1000).0);
    let mut rig = recycled();
    fill(&mut rig, 2);
    flip_the_last_chunk(rig);
}

#[test]
fn adopted_files_after_the_damage_are_replaced_even_in_a_later_incarnation() {
    let (mut rig, at) = chunks(90, 3000);
    assert!(at[89].file.0 > 4);
    rig.disk.linked = vec![FileNo(4)];
    rig.disk.raw(0)[at[2].position as usize + 200] ^= 1;
    rig.config.on_damage = OnDamage::Truncate;
    rig.flushed = 2;
    rig.restart();
    rig.sync(1000);
    rig.run();
    rig.lose_power(1);
    rig.restart();
    for _ in 0..90 {
        rig.sync(3000);
        rig.run();
    }
    assert_eq!(rig.disk.linked, [], "the file was written in place");
}

#[test]
fn short_read_is_not_taken_for_the_end_of_the_journal() {
    let mut rig = Rig::running();
    fill(&mut rig, 2);
    rig.begin_incarnation();
    rig.poll();
    rig.complete_kind("list");
    rig.disk.raw(0).truncate(3 * SECTOR);
    rig.run();
    assert!(matches!(rig.fatal, Some(FatalReason::RecoveryFailed { .. })), "{:?}", rig.fatal);
}

#[test]
fn records_after_a_clean_start_are_replayed_or_reported_when_their_file_is_damaged() {
    let damages: [fn(&mut Rig); 4] = [
        |rig| rig.disk.raw(0)[20] ^= 1,
        |rig| rig.disk.raw(0)[..2 * SECTOR].fill(1),
        |rig| rig.disk.raw(0).truncate(SECTOR),
        |rig| drop(rig.disk.files.remove(&name(0))),
    ];
    for (at, damage) in damages.into_iter().enumerate() {
        let mut rig = Rig::running();
        fill(&mut rig, 1);
        rig.stop_clean();
        rig.restart();
        fill(&mut rig, 2);
        damage(&mut rig);
        rig.begin_incarnation();
        rig.run();
        match at {
            0 => assert_eq!((rig.fatal, &rig.replayed[..]), (None, &rig.log[1..])),
            _ => assert!(
                matches!(rig.fatal, Some(FatalReason::JournalDamaged { .. })),
                "{at}: {:?}",
                rig.fatal
            ),
        }
    }
}

#[test]
fn journal_that_stops_in_recovery_takes_nothing_and_loses_nothing() {
    let mut rig = Rig::running();
    fill(&mut rig, 2);
    rig.begin_incarnation();
    rig.poll();
    assert_eq!(rig.note(Note::Dropped, Urgency::Sync), Err(AppendRefused::NotReady));
    rig.stop();
    assert_eq!(rig.journal.end(), None, "no checkpoint may call this stop clean");
    rig.restart();
    assert_eq!(rig.replayed.len(), 2);
}
