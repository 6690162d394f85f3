//! Tests of `log inspect` with files of the real formats, both valid and damaged.

use std::fs;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::BytesMut;
use highwater_shards::batch::{BatchBuilder, put_patched};
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};
use highwater_shards::log::Note;
use highwater_shards::log::checkpoint::{Checkpoint, Damage, Encoder, LogState, ReplayStart};
use highwater_shards::log::disk::{ADOPTED, SECTOR};
use highwater_shards::log::journal::{Journal, JournalConfig, JournalEvent, JournalStart, Urgency};
use highwater_shards::log::segment::SegmentMeta;
use highwater_shards::log::segment::format::{Seed, SegmentHeader, put_frame_header};
use highwater_shards::log::segment::index::{Index, IndexBuilder};
use highwater_shards::log::test_disk::{self, Files};
use highwater_shards::time::Instant;
use serde_json::Value;

use super::*;

/// A data directory that is deleted at the end of the test.
struct Data(PathBuf);

impl Drop for Data {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn partition() -> PartitionId {
    PartitionId { topic: TopicId(0xabc << 70), index: PartitionIndex(2) }
}

fn segment_name() -> SegmentName {
    SegmentName { partition: partition(), base: Offset(100), generation: 0 }
}

fn stored(base: u64, value: &[u8]) -> BytesMut {
    let batch = BatchBuilder::new().record(1_000 + base as i64, None, Some(value)).build();
    let mut out = BytesMut::new();
    put_patched(&mut out, &batch, Offset(base), LeaderEpoch(3));
    out
}

/// Returns a segment file with forty batches of 5,000 bytes, and its index.
fn segment() -> (Vec<u8>, Index) {
    segment_named(segment_name())
}

fn segment_named(name: SegmentName) -> (Vec<u8>, Index) {
    let mut bytes = SegmentHeader { name, begun_ms: 1_100 }.to_bytes().to_vec();
    let (mut index, mut builder) = (Index::default(), IndexBuilder::new());
    for base in 100..140 {
        let batch = stored(base, &[7; 5_000]);
        if let Some(entry) = builder.add(Offset(base), bytes.len() as u64, 1_000 + base as i64) {
            index.push(entry);
        }
        put_frame_header(&mut bytes, Seed::of_segment(&name), &batch);
        bytes.extend_from_slice(&batch);
    }
    (bytes, index)
}

/// Carries out the disk operations of `journal` until there are no more, and returns the journal's events.
fn carry_out(journal: &mut Journal, files: &mut Files) -> Vec<JournalEvent> {
    while let Some(op) = journal.poll_op(Instant::ZERO) {
        journal.handle(Instant::ZERO, test_disk::carry_out(files, op));
    }
    std::iter::from_fn(|| journal.poll_event()).collect()
}

impl Data {
    /// Creates a data directory that contains:
    ///
    /// - a segment and its index
    /// - a checkpoint that lists the segment
    /// - a journal with four batches and a [`Note`]
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let root = std::env::temp_dir().join(format!("highwater-inspect-{}-{number}", std::process::id()));
        let data = Self(root);
        fs::create_dir_all(data.folder()).unwrap();
        fs::create_dir_all(data.journal_folder()).unwrap();
        fs::write(data.0.join("LOCK"), "1").unwrap();
        let (segment, index) = segment();
        fs::write(data.segment(), &segment).unwrap();
        let mut bytes = Vec::new();
        index.put_file(&mut bytes, &segment_name());
        fs::write(data.index(), bytes).unwrap();
        data.write_checkpoint(segment.len() as u64);
        data.write_journal(false);
        data
    }

    fn folder(&self) -> PathBuf {
        self.0.join("partitions").join(FolderName(partition()).to_string())
    }

    fn journal_folder(&self) -> PathBuf {
        self.0.join("journal-0")
    }

    fn journal(&self) -> PathBuf {
        self.journal_folder().join(FileNo(0).to_string())
    }

    fn segment(&self) -> PathBuf {
        self.folder().join(format!("{}.log", segment_name()))
    }

    fn index(&self) -> PathBuf {
        self.folder().join(format!("{}.index", segment_name()))
    }

    fn checkpoint(&self) -> PathBuf {
        self.journal_folder().join("checkpoint")
    }

    fn write_checkpoint(&self, segment_bytes: u64) {
        let segment = SegmentMeta {
            base: Offset(100),
            end: Offset(140),
            generation: 0,
            bytes: segment_bytes,
            max_timestamp_ms: 1_139,
            begun_ms: 1_100,
        };
        let log = LogState {
            partition: partition(),
            moved: Lsn { chunk: 5, entry: 0 },
            noted: Lsn { chunk: 5, entry: 0 },
            start: Offset(100),
            end: Offset(140),
            high_watermark: Offset(140),
            cleaned: Offset(0),
            segments: vec![segment],
            epochs: vec![(LeaderEpoch(3), Offset(100))],
            producers: Vec::new(),
            superseded: Vec::new(),
            ledger: None,
        };
        let checkpoint = Checkpoint {
            shard: ShardId(0),
            journal: 77,
            incarnation: 1,
            resume: ReplayStart::From { file: FileNo(0), sequence: 1 },
            logs: vec![log],
        };
        fs::write(self.checkpoint(), checkpoint.encode().concat()).unwrap();
    }

    /// Writes a journal in which damage to an early entry cannot be mistaken for a torn write. To that end, each entry
    /// is synced before the next is written.
    fn write_journal(&self, has_mark: bool) {
        let config = JournalConfig {
            file_bytes: 64 * SECTOR as u64,
            batch_bytes_max: 4 * SECTOR,
            chunk_bytes_max: 2 * SECTOR,
            ..JournalConfig::new(ShardId(0), 77)
        };
        let mut journal = Journal::new(config, JournalStart::Begin);
        let mut files = Files::new();
        carry_out(&mut journal, &mut files);
        for base in 136..140 {
            let batch = BatchBuilder::new().record(1, None, Some(&[9; 300])).build();
            let epoch = LeaderEpoch(3);
            journal.append(Instant::ZERO, partition(), Offset(base), epoch, &batch, Urgency::Sync).unwrap();
            carry_out(&mut journal, &mut files);
        }
        // A mark is stored as a truncation beyond every log.
        let mark = Note::Truncated { end: Offset(1 << 63 | 140) };
        if has_mark {
            journal.note(Instant::ZERO, partition(), mark, Urgency::Sync).unwrap();
        }
        let note = Note::Started { start: Offset(100) };
        journal.note(Instant::ZERO, partition(), note, Urgency::Sync).unwrap();
        carry_out(&mut journal, &mut files);
        journal.stop();
        let events = carry_out(&mut journal, &mut files);
        assert!(matches!(events.last(), Some(JournalEvent::Stopped)), "{events:?}");
        for (name, content) in files {
            fs::write(self.journal_folder().join(name.to_string()), content).unwrap();
        }
    }
}

/// Writes a journal file of 8 MiB in which three partitions have 20 batches each, and links it into their folders
/// under `root`. The values of partition `i` consist of the byte `0xa0 + i`. Returns the links.
fn write_shared_file(root: &Path) -> [PathBuf; 3] {
    let config = JournalConfig {
        file_bytes: 8 << 20,
        batch_bytes_max: 128 << 10,
        chunk_bytes_max: 256 << 10,
        ..JournalConfig::new(ShardId(0), 77)
    };
    let (mut journal, mut files) = (Journal::new(config, JournalStart::Begin), Files::new());
    carry_out(&mut journal, &mut files);
    let partitions = [0, 1, 2].map(|index| PartitionId { index: PartitionIndex(index), ..partition() });
    for base in 0..20 {
        for partition in partitions {
            let value = vec![0xa0 + partition.index.0 as u8; 100_000];
            let batch = BatchBuilder::new().record(1, None, Some(&value)).build();
            journal
                .append(Instant::ZERO, partition, Offset(base), LeaderEpoch(3), &batch, Urgency::Sync)
                .unwrap();
            carry_out(&mut journal, &mut files);
        }
    }
    let origin = [77, journal.incarnation(), 0].map(u64::to_be_bytes);
    let generation = ADOPTED | crc_fast::crc32_iscsi(origin.as_flattened());
    let links = partitions.map(|partition| {
        let folder = root.join(FolderName(partition).to_string());
        fs::create_dir_all(&folder).unwrap();
        folder.join(format!("{}.log", SegmentName { partition, base: Offset(0), generation }))
    });
    let (_, content) = files.into_iter().find(|(name, _)| name.to_string() == FileNo(0).to_string()).unwrap();
    fs::write(&links[0], content).unwrap();
    for link in &links[1..] {
        fs::hard_link(&links[0], link).unwrap();
    }
    links
}

/// Inspects `path`. Returns the output lines, parsed as JSON, and whether damage was found.
fn inspected(path: &Path, batches: bool) -> (Vec<Value>, bool) {
    let mut out = Vec::new();
    let args = InspectArgs { path: path.to_owned(), batches, json: true };
    let done = inspect(&args, &mut out);
    let lines: Vec<Value> =
        String::from_utf8(out).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let damaged = lines.last().unwrap()["damaged"].as_u64().unwrap() > 0;
    match done {
        Ok(()) => assert!(!damaged),
        Err(failure) => assert_eq!((failure.status, damaged), (ExitStatus::Damaged, true)),
    }
    (lines, damaged)
}

fn of_kind<'a>(lines: &'a [Value], kind: &str) -> Vec<&'a Value> {
    lines.iter().filter(|line| line["kind"] == kind).collect()
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_whole_data_directory_is_described_and_found_good() {
    let data = Data::new();
    let (lines, damaged) = inspected(&data.0, false);
    assert!(!damaged);
    assert_eq!(of_kind(&lines, "batch").len(), 0);
    let [segment] = of_kind(&lines, "segment")[..] else { panic!("{lines:?}") };
    assert_eq!(segment["batches"], 40);
    assert_eq!(segment["end_offset"], 140);
    assert_eq!(segment["checkpoint_bytes"], segment["file_bytes"]);
    assert_eq!(segment["path"], data.segment().display().to_string());
    assert_eq!(of_kind(&lines, "index")[0]["entries"], 3);
    assert_eq!(of_kind(&lines, "checkpoint")[0]["logs"], 1);
    let written: Vec<_> =
        of_kind(&lines, "journal").into_iter().filter(|line| line["file"].is_string()).collect();
    assert_eq!(written.len(), 1);
    assert_eq!((&written[0]["batches"], &written[0]["notes"]), (&4.into(), &1.into()));
    // Journal files that were prepared for later use are reported as facts, not as damage.
    assert!(of_kind(&lines, "finding").iter().all(|line| line["severity"] == "noted"), "{lines:?}");
}

#[test]
fn batches_notes_entries_and_logs_are_listed_when_asked_for() {
    let data = Data::new();
    let (lines, _) = inspected(&data.0, true);
    assert_eq!(of_kind(&lines, "batch").len(), 44);
    assert_eq!(of_kind(&lines, "entry").len(), 3);
    assert_eq!(of_kind(&lines, "log").len(), 1);
    let note = of_kind(&lines, "note")[0];
    assert_eq!((&note["note"], &note["offset"]), (&"started".into(), &100.into()));
    let batch = of_kind(&lines, "batch").into_iter().find(|line| line["position"] == 64).unwrap();
    assert_eq!((&batch["base_offset"], &batch["codec"]), (&100.into(), &"none".into()));
}

#[test]
fn text_names_the_file_the_place_and_the_reason() {
    let data = Data::new();
    flip(&data.segment(), 64 + 8 + 100);
    let mut out = Vec::new();
    let args = InspectArgs { path: data.0.clone(), batches: true, json: false };
    assert_eq!(inspect(&args, &mut out).unwrap_err().status, ExitStatus::Damaged);
    let text = String::from_utf8(out).unwrap();
    let expected = format!("damaged: {} at byte 64: the records are damaged", data.segment().display());
    assert!(text.contains(&expected), "{text}");
    assert!(text.contains("base offset 101"), "{text}");
    assert!(text.contains("note lsn"), "{text}");
}

#[test]
fn each_file_alone_is_told_by_what_it_begins_with() {
    let data = Data::new();
    for (path, kind) in [
        (data.segment(), "segment"),
        (data.index(), "index"),
        (data.checkpoint(), "checkpoint"),
        (data.journal(), "journal"),
    ] {
        let renamed = data.0.join("renamed");
        fs::copy(&path, &renamed).unwrap();
        for path in [path, renamed] {
            let (lines, damaged) = inspected(&path, false);
            assert_eq!((lines[0]["kind"].as_str(), damaged), (Some(kind), false), "{lines:?}");
        }
    }
    let args = InspectArgs { path: data.0.join("LOCK"), batches: false, json: false };
    assert_eq!(inspect(&args, &mut Vec::new()).unwrap_err().status, ExitStatus::Refused);
    let args = InspectArgs { path: data.0.join("none"), batches: false, json: false };
    assert_eq!(inspect(&args, &mut Vec::new()).unwrap_err().status, ExitStatus::Environment);
}

#[test]
fn a_flipped_bit_anywhere_in_any_file_is_found() {
    let data = Data::new();
    for path in [data.segment(), data.index(), data.checkpoint()] {
        let good = fs::read(&path).unwrap();
        for at in (0..good.len()).step_by(if good.len() > 1_000 { 997 } else { 1 }) {
            flip(&path, at);
            // When the magic bytes are damaged, the name still tells the kind of the file.
            let (lines, damaged) = inspected(&data.0, false);
            assert!(damaged, "{} byte {at}: {lines:?}", path.display());
            fs::write(&path, &good).unwrap();
        }
    }
}

#[test]
fn a_damaged_chunk_of_the_journal_is_found() {
    let data = Data::new();
    let good = fs::read(data.journal()).unwrap();
    // These are the bytes of the header and of the first chunk. Later chunks say that the first chunk was flushed.
    for at in (0..64).chain(SECTOR..SECTOR + 64 + 300) {
        flip(&data.journal(), at);
        let (lines, damaged) = inspected(&data.0, false);
        assert!(damaged, "byte {at}: {lines:?}");
        fs::write(data.journal(), &good).unwrap();
    }
}

#[test]
fn what_a_checkpoint_promised_and_is_not_there_is_damage_and_what_lies_behind_is_torn() {
    let data = Data::new();
    let good = fs::read(data.segment()).unwrap();
    fs::write(data.segment(), &good[..good.len() - 1]).unwrap();
    assert!(inspected(&data.0, false).1);
    fs::remove_file(data.segment()).unwrap();
    assert!(inspected(&data.0, false).1);
    let mut longer = good.clone();
    longer.extend_from_slice(&[0; 500]);
    fs::write(data.segment(), &longer).unwrap();
    let (lines, damaged) = inspected(&data.0, false);
    assert!(!damaged && lines.last().unwrap()["torn"] == 1, "{lines:?}");
    // If a segment is inspected without its checkpoint, all of it must be valid.
    assert!(inspected(&data.segment(), false).1);
    // The journal says that the log was truncated after the checkpoint.
    fs::write(data.segment(), &good[..200]).unwrap();
    let mut checkpoint = Checkpoint::parse(&fs::read(data.checkpoint()).unwrap()).unwrap();
    checkpoint.logs[0].moved = Lsn { chunk: 1, entry: 0 };
    fs::write(data.checkpoint(), checkpoint.encode().concat()).unwrap();
    let (lines, damaged) = inspected(&data.0, false);
    assert!(!damaged, "{lines:?}");
}

#[test]
fn damage_that_a_checkpoint_records_is_named() {
    let data = Data::new();
    let checkpoint = Checkpoint::parse(&fs::read(data.checkpoint()).unwrap()).unwrap();
    let (mut encoder, mut damage) = (Encoder::new(ShardId(0), 77, 1), Damage::default());
    damage.holes.push(Offset(110)..Offset(120));
    encoder.log(&checkpoint.logs[0]);
    encoder.damage(partition(), &damage);
    fs::write(data.checkpoint(), encoder.finish(checkpoint.resume).concat()).unwrap();
    let (lines, damaged) = inspected(&data.0, false);
    let finding = of_kind(&lines, "finding")[0];
    assert!(damaged && finding["reason"].as_str().unwrap().ends_with("-2 lacks the offsets 110 to 119"));
}

#[test]
fn a_data_directory_without_its_partitions_is_damaged() {
    let data = Data::new();
    fs::remove_dir_all(data.0.join("partitions")).unwrap();
    assert!(inspected(&data.0, false).1);
}

#[test]
fn a_shared_file_is_read_once_and_each_share_is_checked() {
    let data = Data::new();
    let root = data.0.join("shared");
    let links = write_shared_file(&root);
    let batches = || {
        let (lines, _) = inspected(&root, false);
        Vec::from_iter(of_kind(&lines, "segment").iter().map(|line| line["batches"].as_u64().unwrap()))
    };
    let (content, before) = (fs::read(&links[0]).unwrap(), file::READ_BYTES.get());
    assert_eq!(batches(), [20, 20, 20]);
    assert!(file::READ_BYTES.get() - before <= content.len());

    flip(&links[0], content.windows(64).position(|bytes| bytes == [0xa0; 64]).unwrap() + 100);
    assert_eq!(batches(), [0, 20, 20]);
}

#[test]
fn marks_are_listed() {
    let data = Data::new();
    data.write_journal(true);
    let (lines, damaged) = inspected(&data.0, true);
    let [mark] = of_kind(&lines, "mark")[..] else { panic!("{lines:?}") };
    assert!(!damaged && mark["high_watermark"] == 140, "{mark}");
}

#[test]
fn records_that_were_set_aside_are_read_and_are_no_damage() {
    let (data, mut name) = (Data::new(), segment_name());
    name.partition.index.0 |= INDEX_BIT;
    let folder = data.0.join("partitions").join(FolderName(name.partition).to_string());
    let path = folder.join(format!("{name}.log"));
    fs::create_dir(&folder).unwrap();
    fs::write(&path, segment_named(name).0).unwrap();
    assert_eq!(segment_of(&path, ".log"), Some(name));
    let (lines, damaged) = inspected(&data.0, false);
    let aside = lines.iter().find(|line| line["set_aside"] == true).unwrap();
    assert!(!damaged && aside["partition"] == 2 && aside["records"] == 40, "{aside}");
    flip(&path, 9_000);
    assert!(inspected(&data.0, false).1, "nothing cuts such a file at a start, so it is not merely torn");

    // A partition's own segment keeps its name in such a folder.
    fs::write(&path, segment_named(segment_name()).0).unwrap();
    assert_eq!((segment_of(&path, ".log"), inspected(&data.0, false).1), (Some(segment_name()), false));
}

#[test]
fn an_index_that_leads_elsewhere_is_found() {
    let data = Data::new();
    let (_, index) = segment();
    let mut wrong = Index::default();
    for (i, entry) in index.entries().iter().enumerate() {
        let mut entry = *entry;
        entry.position += u64::from(i == 1);
        wrong.push(entry);
    }
    let mut bytes = Vec::new();
    wrong.put_file(&mut bytes, &segment_name());
    fs::write(data.index(), bytes).unwrap();
    let (lines, damaged) = inspected(&data.folder(), false);
    assert!(damaged);
    assert_eq!(of_kind(&lines, "finding").len(), 1);
}
