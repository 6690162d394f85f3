//! Fuzzes the recovery of a journal.
//!
//! A fuzz input is the concatenation of a journal's files, each [`FILE_BYTES`] long. The input's trailing zeros are
//! omitted.

use bytes::Bytes;
use highwater_shards::batch::{BatchBuilder, HEADER_BYTES, OUTSIDE_CRC_BYTES};
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId, PartitionIndex, ShardId, TopicId};
use highwater_shards::log::checkpoint::ReplayStart;
use highwater_shards::log::disk::{FileName, FileNo, SECTOR};
use highwater_shards::log::inspect::JournalFile;
use highwater_shards::log::journal::{Journal, JournalConfig, JournalEvent, JournalStart, OnDamage, Urgency};
use highwater_shards::log::test_disk::{Files, carry_out};
use highwater_shards::log::{FatalReason, Lsn, Mark, Note};
use highwater_shards::time::Instant;
use highwater_sim::rng::Rng;

use crate::target::{FuzzTarget, hold, put_crc, u32_at};

const FILE_BYTES: usize = 8 * SECTOR;
/// Maximum number of operations that recovery may ask for, whatever the files contain.
const OPS_MAX: usize = 2_000;
/// Length of a journal entry's header, in bytes.
const ENTRY_HEADER_BYTES: usize = 32;
const NOTE_BYTES: usize = ENTRY_HEADER_BYTES + 8;
const CHUNK_HEADER_BYTES: usize = 64;
const ON_DAMAGE: [OnDamage; 3] = [OnDamage::Refuse, OnDamage::Truncate, OnDamage::Repair];

/// Fuzzes recovery, with and without a checkpoint.
pub struct JournalTarget;

fn config(journal: u64, on_damage: OnDamage) -> JournalConfig {
    JournalConfig {
        file_bytes: FILE_BYTES as u64,
        batch_bytes_max: 3 * SECTOR,
        chunk_bytes_max: SECTOR,
        on_damage,
        ..JournalConfig::new(ShardId(3), journal)
    }
}

/// An entry that was replayed.
#[derive(Clone, PartialEq, Eq, Debug)]
enum RecoveredEntry {
    Batch { partition: PartitionId, base: Offset, lsn: Lsn, bytes: Bytes },
    Note { partition: PartitionId, note: Note, lsn: Lsn },
    Mark { partition: PartitionId, mark: Mark, lsn: Lsn },
}

impl RecoveredEntry {
    fn lsn(&self) -> Lsn {
        match self {
            Self::Batch { lsn, .. } | Self::Note { lsn, .. } | Self::Mark { lsn, .. } => *lsn,
        }
    }

    fn partition(&self) -> PartitionId {
        let (Self::Batch { partition, .. } | Self::Note { partition, .. } | Self::Mark { partition, .. }) =
            self;
        *partition
    }
}

fn settle(journal: &mut Journal, files: &mut Files) {
    loop {
        // Replayed entries must be taken before the journal reads more.
        while let Some(event) = journal.poll_event() {
            assert!(!matches!(event, JournalEvent::Fatal(_)), "a journal of the corpus: {event:?}");
        }
        let Some(op) = journal.poll_op(Instant::ZERO) else { return };
        let event = carry_out(files, op);
        journal.handle(Instant::ZERO, event);
    }
}

/// Builds a valid journal, and returns its files concatenated.
///
/// - `incarnations` is the number of times that the journal is opened.
/// - `appends` is the number of batches to append each time.
/// - `released` says whether old files are freed for reuse during the writing.
/// - `marked` says whether a mark precedes each batch.
fn make(id: u64, incarnations: u64, appends: u64, released: bool, marked: bool) -> Vec<u8> {
    let mut files = Files::new();
    let mut base = 0;
    for incarnation in 0..incarnations {
        let mut journal = Journal::new(config(id, OnDamage::Refuse), JournalStart::Begin);
        settle(&mut journal, &mut files);
        for i in 0..appends {
            let partition = PartitionId { topic: TopicId(77), index: PartitionIndex((i % 3) as u32) };
            let value: Vec<u8> = (0..(i * 531) % 2_500).map(|at| (at + i + incarnation) as u8).collect();
            let batch = BatchBuilder::new().record(5, None, Some(&value)).build();
            let epoch = LeaderEpoch(incarnation as u32);
            if marked {
                // This is how a high watermark and a joined epoch are stored.
                let end = Offset(if i % 2 == 0 { 2 << 62 | base } else { 3 << 62 | incarnation });
                journal
                    .note(Instant::ZERO, partition, Note::Truncated { end }, Urgency::Lazy)
                    .expect("there is room");
            }
            let placed = journal.append(Instant::ZERO, partition, Offset(base), epoch, &batch, Urgency::Sync);
            let placed = placed.expect("there is room");
            base += 1;
            if i % 4 == 1 {
                let note = match i % 3 {
                    0 => Note::Dropped,
                    1 => Note::Truncated { end: Offset(base) },
                    _ => Note::Started { start: Offset(base) },
                };
                journal.note(Instant::ZERO, partition, note, Urgency::Sync).expect("there is room");
            }
            if i % 3 == 0 || i + 1 == appends {
                settle(&mut journal, &mut files);
            }
            if released
                && i % 5 == 4
                && let Some(resume) = journal.resume_from(placed.lsn)
            {
                journal.release(resume);
                settle(&mut journal, &mut files);
            }
        }
    }
    // The corpus stores the files without their numbers, so the numbers must be consecutive.
    let numbers: Vec<u64> = files
        .keys()
        .map(|name| if let FileName::Journal(no) = name { no.0 } else { panic!("{name}") })
        .collect();
    assert!(numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{numbers:?}");
    let mut all = files.into_values().collect::<Vec<_>>().concat();
    let used = all.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
    all.truncate(used.next_multiple_of(512));
    all
}

/// Splits a journal into its files, numbered from `first`.
fn split(first: u64, bytes: &[u8]) -> Files {
    let mut files = Files::new();
    for (number, piece) in (first..).zip(bytes.chunks(FILE_BYTES)) {
        let mut piece = piece.to_vec();
        piece.resize(FILE_BYTES, 0);
        files.insert(FileName::Journal(FileNo(number)), piece);
    }
    files
}

#[derive(Default)]
struct JournalReplay {
    entries: Vec<RecoveredEntry>,
    /// The fields of each [`JournalEvent::Lost`].
    losses: Vec<(Option<PartitionId>, Lsn)>,
    /// The id of the journal, once it is recovered.
    journal: Option<u64>,
    fatal: Option<FatalReason>,
}

fn recover(files: &mut Files, start: JournalStart, on_damage: OnDamage) -> Result<JournalReplay, String> {
    let mut journal = Journal::new(config(0, on_damage), start);
    let (mut entries, mut losses) = (Vec::new(), Vec::new());
    for _ in 0..OPS_MAX {
        while let Some(event) = journal.poll_event() {
            match event {
                JournalEvent::Replayed { partition, header, base, lsn, bytes, .. } => {
                    hold(header.len as usize == bytes.len(), || {
                        format!("{header:?} of {} bytes", bytes.len())
                    })?;
                    entries.push(RecoveredEntry::Batch { partition, base, lsn, bytes });
                }
                JournalEvent::ReplayedNote { partition, note, lsn } => {
                    entries.push(RecoveredEntry::Note { partition, note, lsn });
                }
                JournalEvent::ReplayedMark { partition, mark, lsn } => {
                    entries.push(RecoveredEntry::Mark { partition, mark, lsn });
                }
                JournalEvent::Lost { partition, upto } if on_damage == OnDamage::Repair => {
                    losses.push((partition, upto));
                }
                JournalEvent::CheckpointOutdated if on_damage == OnDamage::Repair && entries.is_empty() => {
                    return Ok(JournalReplay::default());
                }
                JournalEvent::Recovered(_) => {
                    return Ok(JournalReplay {
                        entries,
                        losses,
                        journal: Some(journal.journal_id()),
                        fatal: None,
                    });
                }
                JournalEvent::Fatal(reason) => {
                    return Ok(JournalReplay { entries, losses, journal: None, fatal: Some(reason) });
                }
                other => return Err(format!("recovery says {other:?}")),
            }
        }
        let op = journal.poll_op(Instant::ZERO).ok_or("recovery waits for nothing")?;
        journal.handle(Instant::ZERO, carry_out(files, op));
    }
    Err(format!("recovery does not end within {OPS_MAX} operations"))
}

/// Returns the number of a journal's first file. `good` is the concatenation of the undamaged journal's files.
fn first_no(good: &[u8]) -> Result<u64, String> {
    let mut numbers = good.chunks(FILE_BYTES).enumerate().filter_map(|(i, file)| {
        let header = JournalFile::parse(file.get(..SECTOR)?).ok()?;
        header.file.0.checked_sub(i as u64)
    });
    // A recycled file keeps its old, lower number until it is written to, so the largest result is the right one.
    numbers.clone().max().or(numbers.next()).ok_or_else(|| "the corpus is no good: no header".to_owned())
}

/// Returns all places where recovery can start: the beginning, and every file that has a valid header.
fn starts(good: &[u8]) -> Result<Vec<JournalStart>, String> {
    let first = first_no(good)?;
    let mut starts = vec![JournalStart::Begin];
    for (no, file) in (first..).zip(good.chunks(FILE_BYTES)) {
        let Some(Ok(header)) = file.get(..SECTOR).map(JournalFile::parse) else { continue };
        if header.file.0 == no {
            let resume = ReplayStart::From { file: header.file, sequence: header.first };
            starts.push(JournalStart::At { resume, journal: header.journal, incarnation: 1 });
        }
    }
    Ok(starts)
}

impl FuzzTarget for JournalTarget {
    fn name(&self) -> &'static str {
        "journal"
    }

    fn generate(&self) -> Vec<(&'static str, Vec<u8>)> {
        vec![
            ("one-life", make(11, 1, 9, false, false)),
            ("three-lives", make(12, 3, 8, false, false)),
            ("released", make(13, 2, 24, true, false)),
            ("marks", make(14, 2, 13, false, true)),
        ]
    }

    fn seal(&self, bytes: &mut [u8]) {
        for file in bytes.chunks_mut(FILE_BYTES) {
            if file.len() < SECTOR {
                return;
            }
            put_crc(&mut file[..64], 4, [0; 4]);
            let mut at = SECTOR;
            while at + CHUNK_HEADER_BYTES <= file.len() {
                if &file[at..at + 4] != b"HWJC" {
                    at += SECTOR;
                    continue;
                }
                let left = file.len() - at - CHUNK_HEADER_BYTES;
                let payload = u32_at(file, at + 8).min(left);
                let chunk = &mut file[at..at + CHUNK_HEADER_BYTES + payload];
                seal_chunk(chunk);
                at += (CHUNK_HEADER_BYTES + payload).next_multiple_of(SECTOR);
            }
        }
    }

    fn damaged(&self, rng: &mut Rng, good: &[u8], bytes: &[u8]) -> Result<(), String> {
        let journal_of = |bytes: &[u8]| {
            let headers =
                bytes.chunks(FILE_BYTES).filter_map(|file| JournalFile::parse(file.get(..SECTOR)?).ok());
            headers.map(|header| header.journal).next()
        };
        let start = *rng.pick(&starts(good)?);
        if start == JournalStart::Begin && journal_of(bytes).is_some_and(|id| Some(id) != journal_of(good)) {
            // Without a checkpoint, recovery does not know which journal to expect, so another journal is valid too.
            return Ok(());
        }
        let on_damage = *rng.pick(&ON_DAMAGE);
        let first = first_no(good)?;
        let before = recover(&mut split(first, good), start, OnDamage::Refuse)?;
        let after = recover(&mut split(first, bytes), start, on_damage)?;
        if start == JournalStart::Begin && on_damage == OnDamage::Repair && after.journal != before.journal {
            // Without any file header, a salvage takes the journal of the first chunk that it finds.
            return Ok(());
        }
        hold(before.fatal.is_none(), || format!("the corpus is no good: {:?}", before.fatal))?;
        // Only entries that were written may be replayed, and in their order. Entries may only be missing at the end,
        // before a file if the headers of earlier files are damaged, or if their loss is reported.
        let mut known = before.entries.iter();
        for entry in &after.entries {
            hold(known.any(|k| k == entry), || format!("replayed: {entry:?}"))?;
        }
        let gap = after.entries.windows(2).find(|pair| {
            let (a, b) = (pair[0].lsn(), pair[1].lsn());
            before.entries.iter().filter(|entry| a < entry.lsn() && entry.lsn() < b).any(|entry| {
                !after.losses.iter().any(|&(partition, upto)| {
                    (entry.lsn()..b).contains(&upto) && partition.is_none_or(|of| of == entry.partition())
                })
            })
        });
        hold(gap.is_none(), || format!("entries are missing in between: {gap:?}"))?;
        // Recovery cannot notice that the last chunk is missing: what is in its place may be what a
        // file held before it was recycled. But undamaged files must be replayed in full.
        hold(good != bytes || before.entries == after.entries, || {
            "a good journal was not replayed".to_owned()
        })
    }

    fn hostile(&self, rng: &mut Rng, bytes: &[u8]) -> Result<(), String> {
        let first = rng.below(3);
        let start = if rng.flip() {
            JournalStart::Begin
        } else {
            let file = FileNo(rng.below(6));
            let resume = if rng.flip() {
                ReplayStart::From { file, sequence: rng.below(40) }
            } else {
                let position = rng.below(2 * FILE_BYTES as u64) / SECTOR as u64 * SECTOR as u64;
                let end = highwater_shards::log::journal::LogPosition { file, position };
                ReplayStart::Clean { end, sequence: rng.below(40) }
            };
            JournalStart::At { resume, journal: 11 + rng.below(3), incarnation: rng.below(5) }
        };
        let on_damage = *rng.pick(&ON_DAMAGE);
        let outcome = recover(&mut split(first, bytes), start, on_damage)?;
        let ascends = outcome.entries.windows(2).all(|pair| pair[0].lsn() < pair[1].lsn());
        hold(ascends, || "entries are not replayed in their order".to_owned())
    }
}

/// Corrects the CRCs of a chunk: those of its entries, then that of its header.
fn seal_chunk(chunk: &mut [u8]) {
    let (header, mut left) = chunk.split_at_mut(CHUNK_HEADER_BYTES);
    let payload = left.len() as u32;
    let mut crc = crc_fast::crc32_iscsi(&header[32..48]).to_be_bytes();
    let mut entries = 0_u32;
    while left.len() >= NOTE_BYTES {
        let is_batch = left[4] == 1 && left.len() >= ENTRY_HEADER_BYTES + HEADER_BYTES;
        let rest = left.len() - ENTRY_HEADER_BYTES;
        let len = if is_batch { u32_at(left, 8).clamp(HEADER_BYTES, rest) } else { 8 };
        let (entry, after) = left.split_at_mut(ENTRY_HEADER_BYTES + len);
        entry[8..12].copy_from_slice(&(len as u32).to_be_bytes());
        let covered = if is_batch {
            let batch = &mut entry[ENTRY_HEADER_BYTES..];
            batch[8..12].copy_from_slice(&(len as u32 - 12).to_be_bytes());
            let batch_crc = crc_fast::crc32_iscsi(&batch[OUTSIDE_CRC_BYTES..]);
            batch[OUTSIDE_CRC_BYTES - 4..OUTSIDE_CRC_BYTES].copy_from_slice(&batch_crc.to_be_bytes());
            ENTRY_HEADER_BYTES + OUTSIDE_CRC_BYTES
        } else {
            NOTE_BYTES
        };
        crc = put_crc(&mut entry[..covered], 0, crc);
        entries += 1;
        left = after;
    }
    header[8..12].copy_from_slice(&payload.to_be_bytes());
    header[12..16].copy_from_slice(&entries.to_be_bytes());
    header[16..20].copy_from_slice(&crc);
    put_crc(header, 4, [0; 4]);
}
