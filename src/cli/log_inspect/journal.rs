//! Inspects the journal files in one folder by doing a dry run of startup recovery. The dry run only reads the files.
//! It never syncs or writes them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use highwater_shards::log::checkpoint::ReplayStart;
use highwater_shards::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FileNo, SECTOR};
use highwater_shards::log::inspect::{BadJournalFile, JournalFile};
use highwater_shards::log::journal::{
    CutReason, Journal, JournalConfig, JournalEvent, JournalStart, OnDamage, RecoveryReport,
};
use highwater_shards::log::{FatalReason, Lsn, Mark, Note};
use highwater_shards::time::Instant;
use serde_json::{Value, json};

use super::SegmentExpectations;
use super::file::InspectedFile;
use super::report::{FindingSeverity, InspectionReport, ReportFields, batch_fields};
use highwater_base::error::Failure;

struct InspectedJournalFile<'a> {
    path: &'a Path,
    source: InspectedFile,
    header: Result<JournalFile, BadJournalFile>,
    counts: JournalTotals,
}

#[derive(Clone, Copy, Default)]
struct JournalTotals {
    batches: u64,
    batch_bytes: u64,
    notes: u64,
    marks: u64,
    first: Option<Lsn>,
    last: Option<Lsn>,
}

impl JournalTotals {
    fn add(&mut self, lsn: Lsn) {
        self.first.get_or_insert(lsn);
        self.last = Some(lsn);
    }
}

/// Inspects a journal. `paths` lists either all of the journal's files or a consecutive range of them.
pub fn inspect(
    paths: &[PathBuf],
    report: &mut InspectionReport<'_>,
    known: &mut SegmentExpectations,
) -> Result<(), Failure> {
    let mut files = BTreeMap::new();
    for path in paths {
        let read = InspectedFile::open(path).and_then(|source| Ok((source.read(0, SECTOR as u64)?, source)));
        let (sector, source) = match read {
            Ok(read) => read,
            Err(e) => {
                report.unreadable(path, 0, &e)?;
                continue;
            }
        };
        let header = JournalFile::parse(&sector);
        let by_name = path.file_name().and_then(|name| FileNo::parse(name.to_str()?));
        match by_name.or(header.ok().map(|header| header.file)) {
            Some(file) => {
                files.insert(
                    file,
                    InspectedJournalFile { path, source, header, counts: JournalTotals::default() },
                );
            }
            None => {
                report.file("journal", path, vec![("file_bytes", json!(source.bytes))])?;
                report.damaged(
                    path,
                    "neither the file name nor the header gives the number of this journal file",
                )?;
            }
        }
    }
    let Some(first) = files.values().next() else { return Ok(()) };
    let folder = first.path.parent().unwrap_or(first.path).to_owned();
    let mut pass = JournalInspection { start: start(&folder, &files, known), folder, files };
    pass.run(report, known)
}

/// Returns the position at which recovery begins.
fn start(
    folder: &Path,
    files: &BTreeMap<FileNo, InspectedJournalFile<'_>>,
    known: &SegmentExpectations,
) -> JournalStart {
    // After a clean stop, a node reads nothing of the journal. The inspection verifies all of it nevertheless.
    if let Some(&(resume @ ReplayStart::From { .. }, journal, incarnation)) = known.resume.get(folder) {
        return JournalStart::At { resume, journal, incarnation };
    }
    // A single file may come from the middle of the journal.
    match files.values().next().map(|file| file.header) {
        Some(Ok(JournalFile { file, first, journal, .. })) if files.len() == 1 => {
            let resume = ReplayStart::From { file, sequence: first };
            JournalStart::At { resume, journal, incarnation: 0 }
        }
        _ => JournalStart::Begin,
    }
}

/// How a run of recovery ended.
enum DryRunOutcome {
    Recovered(RecoveryReport),
    Fatal(FatalReason),
}

struct JournalInspection<'a> {
    folder: PathBuf,
    start: JournalStart,
    files: BTreeMap<FileNo, InspectedJournalFile<'a>>,
}

impl JournalInspection<'_> {
    fn run(
        &mut self,
        report: &mut InspectionReport<'_>,
        known: &mut SegmentExpectations,
    ) -> Result<(), Failure> {
        // The summary of a file is printed before its entries, so listing the entries takes a second run.
        let mut counts: BTreeMap<FileNo, JournalTotals> = BTreeMap::new();
        let ended = self.recover(&mut |event| {
            match event {
                JournalEvent::Replayed { lsn, bytes, .. } => {
                    let count = counts.entry(self.file_of(*lsn)).or_default();
                    count.add(*lsn);
                    count.batches += 1;
                    count.batch_bytes += bytes.len() as u64;
                }
                JournalEvent::ReplayedNote { partition, lsn, .. } => {
                    let count = counts.entry(self.file_of(*lsn)).or_default();
                    count.add(*lsn);
                    count.notes += 1;
                    if known.moved.get(partition).is_none_or(|moved| lsn > moved) {
                        known.truncated_or_deleted.insert(*partition);
                    }
                }
                JournalEvent::ReplayedMark { lsn, .. } => {
                    let count = counts.entry(self.file_of(*lsn)).or_default();
                    count.add(*lsn);
                    count.marks += 1;
                }
                _ => {}
            }
            Ok(())
        })?;
        for (file, count) in counts {
            self.files.get_mut(&file).expect("entries lie in files that are there").counts = count;
        }
        for (&no, file) in &self.files {
            report.file("journal", file.path, file_fields(file))?;
            match file.header {
                Ok(header) if header.file != no => {
                    let reason = format!(
                        "this recycled file still has the header of {}: it has not been written again yet",
                        header.file
                    );
                    report.finding(file.path, 0, FindingSeverity::Noted, reason)?;
                }
                Ok(_) => {}
                Err(bad @ BadJournalFile::Empty) => {
                    report.finding(file.path, 0, FindingSeverity::Noted, bad)?
                }
                Err(bad @ BadJournalFile::Version(_)) => report.damaged(file.path, bad)?,
                // If records were lost with this file, recovery reports that.
                Err(bad) => report.finding(file.path, 0, FindingSeverity::Torn, bad)?,
            }
        }
        if report.lists {
            let files = &*self;
            self.recover(&mut |event| files.list(event, report))?;
        }
        match ended {
            DryRunOutcome::Recovered(recovered) => self.report_cut(&recovered, report),
            DryRunOutcome::Fatal(reason) => report.damaged(&self.folder, reason),
        }
    }

    /// Returns which journal file contains the entry at `lsn`.
    fn file_of(&self, lsn: Lsn) -> FileNo {
        let begun =
            |file: &InspectedJournalFile<'_>| file.header.is_ok_and(|header| header.first <= lsn.chunk);
        let mut files = self.files.iter().rev();
        // A recycled file that was not written again still has the header of an older file, so it is skipped.
        files
            .find(|(no, file)| begun(file) && file.header.is_ok_and(|header| header.file == **no))
            .map_or(FileNo(0), |(&no, _)| no)
    }

    fn list(&self, event: &JournalEvent, report: &mut InspectionReport<'_>) -> Result<(), Failure> {
        let path = |lsn| self.files.get(&self.file_of(lsn)).map_or(&*self.folder, |file| file.path);
        let fields = |lsn: Lsn, partition: highwater_shards::ids::PartitionId| -> ReportFields {
            vec![
                ("lsn", json!(lsn_text(lsn))),
                ("topic_id", json!(partition.topic.to_string())),
                ("partition", json!(partition.index.0)),
            ]
        };
        match event {
            JournalEvent::Replayed { partition, header, lsn, .. } => {
                let mut fields = fields(*lsn, *partition);
                fields.extend(batch_fields(header));
                report.item("batch", path(*lsn), fields)
            }
            JournalEvent::ReplayedNote { partition, note, lsn } => {
                let mut fields = fields(*lsn, *partition);
                fields.extend(match note {
                    Note::Truncated { end } => [("note", json!("truncated")), ("offset", json!(end.0))],
                    Note::Started { start } => [("note", json!("started")), ("offset", json!(start.0))],
                    Note::Dropped => [("note", json!("dropped")), ("offset", Value::Null)],
                });
                report.item("note", path(*lsn), fields)
            }
            JournalEvent::ReplayedMark { partition, mark, lsn } => {
                let mut fields = fields(*lsn, *partition);
                fields.extend(match mark {
                    Mark::Committed(offset) => Some(("high_watermark", json!(offset.0))),
                    Mark::Joined(epoch) => Some(("joined_epoch", json!(epoch.0))),
                    _ => None,
                });
                report.item("mark", path(*lsn), fields)
            }
            _ => Ok(()),
        }
    }

    fn report_cut(
        &self,
        recovered: &RecoveryReport,
        report: &mut InspectionReport<'_>,
    ) -> Result<(), Failure> {
        let Some(cut) = recovered.cut else { return Ok(()) };
        let path = self.files.get(&cut.file).map_or(&*self.folder, |file| file.path);
        let why = match cut.reason {
            CutReason::Missing => "nothing was written here, but there is data after it",
            CutReason::FileHeader => "the file header is damaged or belongs to another file",
            CutReason::ChunkHeader => "there is no complete chunk header",
            CutReason::Misplaced => "the chunk header names another journal, file or position",
            CutReason::Sequence => "the sequence number of the chunk does not follow the previous one",
            CutReason::EarlierLife => {
                "the chunk is of an earlier incarnation and was truncated by a previous recovery"
            }
            CutReason::Entry => "an entry of the chunk is damaged",
        };
        let (severity, lost) = if cut.damaged {
            (FindingSeverity::Damaged, "flushed records are missing on this node")
        } else {
            (FindingSeverity::Torn, "nothing proves that they had been flushed")
        };
        let reason = format!("the valid journal ends here: {why}; {} bytes follow; {lost}", cut.bytes_after);
        report.finding(path, cut.position, severity, reason)
    }

    /// Runs recovery over the journal files, and passes each recovery event to `on_event`.
    fn recover(
        &self,
        on_event: &mut dyn FnMut(&JournalEvent) -> Result<(), Failure>,
    ) -> Result<DryRunOutcome, Failure> {
        let header = self.files.values().find_map(|file| file.header.ok());
        // Without any header no entry is found, whatever the journal's id.
        let (shard, id) = header.map_or_else(Default::default, |header| (header.shard, header.journal));
        let config = JournalConfig { on_damage: OnDamage::Truncate, ..JournalConfig::new(shard, id) };
        let mut journal = Journal::new(config, self.start);
        loop {
            while let Some(event) = journal.poll_event() {
                match event {
                    JournalEvent::Recovered(report) => return Ok(DryRunOutcome::Recovered(report)),
                    JournalEvent::Fatal(reason) => return Ok(DryRunOutcome::Fatal(reason)),
                    event => on_event(&event)?,
                }
            }
            let op = journal.poll_op(Instant::ZERO).expect("recovery asks until it ends");
            journal.handle(Instant::ZERO, self.answer(op));
        }
    }

    fn answer(&self, op: DiskOp) -> DiskEvent {
        match op {
            DiskOp::List { op } => {
                let files = self.files.iter().map(|(&file, f)| (file, f.source.bytes)).collect();
                DiskEvent::Listed { op, result: Ok(files) }
            }
            DiskOp::Read { op, file: FileName::Journal(file), position, len } => {
                let source = &self.files[&file].source;
                let read = source.read(position, len.into());
                DiskEvent::Read { op, result: read.map(Into::into).map_err(|e| disk_error(&e)) }
            }
            DiskOp::Sync { op, .. } => DiskEvent::Synced { op, result: Ok(()) },
            other => unreachable!("recovery writes nothing: {other:?}"),
        }
    }
}

fn disk_error(error: &io::Error) -> DiskError {
    DiskError::Io(error.raw_os_error().unwrap_or(rustix::io::Errno::IO.raw_os_error()))
}

fn lsn_text(lsn: Lsn) -> String {
    format!("{}.{}", lsn.chunk, lsn.entry)
}

fn file_fields(file: &InspectedJournalFile<'_>) -> ReportFields {
    let header = file.header.ok();
    let counts = file.counts;
    vec![
        ("shard", json!(header.map(|h| h.shard.0))),
        ("journal", json!(header.map(|h| format!("{:016x}", h.journal)))),
        ("file", json!(header.map(|h| h.file.to_string()))),
        ("oldest_file", json!(header.map(|h| h.oldest.to_string()))),
        ("first_sequence", json!(header.map(|h| h.first))),
        ("batches", json!(counts.batches)),
        ("batch_bytes", json!(counts.batch_bytes)),
        ("notes", json!(counts.notes)),
        ("marks", json!(counts.marks)),
        ("first_lsn", json!(counts.first.map(lsn_text))),
        ("last_lsn", json!(counts.last.map(lsn_text))),
        ("file_bytes", json!(file.source.bytes)),
    ]
}
