//! `highwater log inspect PATH`: prints the contents of the log's files, and verifies them in full.
//!
//! The command runs on the main thread and starts no shards. It only reads files, takes no lock and sends no requests,
//! so it is safe to run next to a live node. To bound memory use, it reads one item at a time: a batch, a journal
//! chunk, an index file or a checkpoint file. It detects a file's kind from the magic bytes, or from the file name if
//! the magic is unknown.

mod adopted;
pub(super) mod args;
mod checkpoint;
mod file;
mod index;
mod journal;
mod report;
mod segment;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::log::Lsn;
use highwater_shards::log::checkpoint::{CHECKPOINT_MAGIC, ReplayStart};
use highwater_shards::log::disk::{FileNo, FolderName, SegmentName};
use highwater_shards::log::inspect::JOURNAL_MAGIC;
use highwater_shards::log::segment::format::{SEGMENT_HEADER_BYTES, SEGMENT_MAGIC, SegmentHeader};
use highwater_shards::log::segment::index::{INDEX_MAGIC, parse_index_header};

use crate::output::file_error;
use crate::{InspectArgs, LogCommand};
use file::InspectedFile;
use highwater_admin::set_aside::{self, INDEX_BIT};
use highwater_base::error::{ExitStatus, Failure};
use report::{FindingSeverity, InspectionReport};

/// Maximum number of folder levels searched below the given path. Three is enough to reach every file from the parent
/// of a data directory.
const DEPTH_MAX: usize = 3;

impl LogCommand {
    /// Carries out the command, and prints to `out`, which is standard output.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Inspect(args) => inspect(args, out),
            Self::Verify(args) => args.run(out),
            Self::SetAside(command) => command.run(out),
        }
    }
}

/// Facts collected from checkpoints and journals. These facts determine how much of each segment must be present and
/// valid.
#[derive(Debug, Default)]
struct SegmentExpectations {
    /// For each segment, the number of bytes that a checkpoint guarantees to be present and valid.
    ///
    /// `None` if the checkpoints of two shards list the segment, as after a partition move. Either checkpoint could be
    /// the outdated one.
    checkpointed_bytes: BTreeMap<SegmentName, Option<u64>>,
    /// Maps each folder to three values from its checkpoint: the position at which journal recovery starts, the journal
    /// id, and the incarnation that wrote the checkpoint.
    resume: BTreeMap<PathBuf, (ReplayStart, u64, u64)>,
    /// For each partition, the last journal position that its segment files reflected at the checkpoint.
    moved: BTreeMap<PartitionId, Lsn>,
    /// Partitions that were truncated or deleted after the checkpoint was taken. Their segments may be shorter than the
    /// checkpoint says.
    truncated_or_deleted: BTreeSet<PartitionId>,
    seen: BTreeSet<SegmentName>,
}

impl SegmentExpectations {
    /// Returns how many bytes of a segment must be present and valid according to its checkpoint. Returns `None` if
    /// there is no checkpoint to rely on for this segment.
    fn checkpointed_bytes(&self, name: &SegmentName) -> Option<u64> {
        if self.truncated_or_deleted.contains(&name.partition) {
            None
        } else {
            *self.checkpointed_bytes.get(name)?
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LogFileKind {
    Journal,
    Segment,
    Index,
    Checkpoint,
    /// A journal file that also serves as a segment. The segment's index is inspected at the same time.
    Adopted(SegmentName),
}

fn inspect(args: &InspectArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let path = &args.path;
    let environment = &file_error(path);
    let is_folder = std::fs::metadata(path).map_err(environment)?.is_dir();
    let mut report = InspectionReport::new(out, args.json, args.batches);
    let mut known = SegmentExpectations::default();
    if is_folder {
        let mut files = Vec::new();
        walk(path, DEPTH_MAX, &mut files).map_err(environment)?;
        files.sort_by(|(_, a), (_, b)| a.cmp(b));
        let is_whole = ["partitions", "journal-0"].iter().any(|folder| path.join(folder).is_dir());
        let mut journals: BTreeMap<PathBuf, Vec<PathBuf>> = BTreeMap::new();
        for (_, path) in files.iter().filter(|(kind, _)| *kind == LogFileKind::Journal) {
            journals.entry(path.parent().unwrap_or(path).to_owned()).or_default().push(path.clone());
        }
        // Checkpoints and journals are inspected first, because they say what the segments must contain.
        for (_, path) in files.iter().filter(|(kind, _)| *kind == LogFileKind::Checkpoint) {
            checkpoint::inspect(path, &mut report, &mut known)?;
        }
        for files in journals.into_values() {
            journal::inspect(&files, &mut report, &mut known)?;
        }
        for (kind, path) in &files {
            // No checkpoint speaks of a file that was set aside, even if it names one like it.
            let known =
                if is_in_aside_folder(path) { &mut SegmentExpectations::default() } else { &mut known };
            match kind {
                LogFileKind::Segment => segment::inspect(path, &mut report, known)?,
                LogFileKind::Index => index::inspect(path, &mut report)?,
                LogFileKind::Adopted(_) | LogFileKind::Checkpoint | LogFileKind::Journal => {}
            }
        }
        let links = files.iter().filter_map(|(kind, path)| match kind {
            LogFileKind::Adopted(name) => Some((path.as_path(), *name)),
            _ => None,
        });
        for links in adopted::group_by_file(links) {
            adopted::inspect(&links, &mut report, &mut known)?;
        }
        if is_whole {
            missing(path, &mut report, &known)?;
        }
    } else {
        match kind_of(path).map_err(environment)? {
            Some(LogFileKind::Checkpoint) => checkpoint::inspect(path, &mut report, &mut known)?,
            Some(LogFileKind::Journal) => {
                journal::inspect(std::slice::from_ref(path), &mut report, &mut known)?
            }
            Some(LogFileKind::Segment) => segment::inspect(path, &mut report, &mut known)?,
            Some(LogFileKind::Adopted(name)) => {
                adopted::inspect(&[(path.with_extension("log").as_path(), name)], &mut report, &mut known)?
            }
            Some(LogFileKind::Index) => index::inspect(path, &mut report)?,
            None => {
                let message = format!("{}: neither a journal, segment, index nor checkpoint", path.display());
                return Err(Failure::new(ExitStatus::Refused, message));
            }
        }
    }
    report.finish()
}

/// Finds all journal, segment, index and checkpoint files below `folder`. Symbolic links are not followed.
fn walk(folder: &Path, depth: usize, found: &mut Vec<(LogFileKind, PathBuf)>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let (path, kind) = (entry.path(), entry.file_type()?);
        // Only root may read the `lost+found` of a mounted disk.
        if kind.is_dir() && depth > 0 && entry.file_name() != "lost+found" {
            walk(&path, depth - 1, found)?;
        } else if kind.is_file() {
            match kind_of(&path) {
                Ok(Some(LogFileKind::Adopted(_))) if segment_of(&path, ".index").is_some() => {}
                Ok(Some(kind)) => found.push((kind, path)),
                Ok(None) => {}
                // A running node may delete files during the search.
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
    }
    Ok(())
}

/// Returns the kind of a file, or `None` if it is not part of a log.
fn kind_of(path: &Path) -> std::io::Result<Option<LogFileKind>> {
    if let Some(name) =
        segment_of(path, ".log").or_else(|| segment_of(path, ".index")).filter(SegmentName::is_adopted)
    {
        return Ok(Some(LogFileKind::Adopted(name)));
    }
    let begin = InspectedFile::open(path)?.read(0, 4)?;
    let by_magic = match <[u8; 4]>::try_from(&begin[..]) {
        Ok(JOURNAL_MAGIC) => Some(LogFileKind::Journal),
        Ok(SEGMENT_MAGIC) => Some(LogFileKind::Segment),
        Ok(INDEX_MAGIC) => Some(LogFileKind::Index),
        Ok(CHECKPOINT_MAGIC) => Some(LogFileKind::Checkpoint),
        _ => None,
    };
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let by_name = || {
        if FileNo::parse(name).is_some() {
            Some(LogFileKind::Journal)
        } else if segment_of(path, ".log").is_some() {
            Some(LogFileKind::Segment)
        } else if segment_of(path, ".index").is_some() {
            Some(LogFileKind::Index)
        } else {
            (name == "checkpoint").then_some(LogFileKind::Checkpoint)
        }
    };
    Ok(by_magic.or_else(by_name))
}

/// Returns the segment that a file belongs to, based on the file name and the folder name.
fn segment_of(path: &Path, suffix: &str) -> Option<SegmentName> {
    let folder = path.parent()?.canonicalize().ok()?;
    let folder = folder.file_name()?.to_str()?;
    let aside = set_aside::partition_of(folder);
    let partition = aside.or_else(|| Some(FolderName::parse(folder)?.0))?;
    let mut name = SegmentName::parse(partition, path.file_name()?.to_str()?.strip_suffix(suffix)?)?;
    // A partition's own files keep their names when they are moved aside.
    let is_moved = || {
        let header = InspectedFile::open(path)
            .and_then(|file| file.read(0, SEGMENT_HEADER_BYTES as u64))
            .unwrap_or_default();
        name.is_adopted()
            || SegmentHeader::parse_of(&name, &header).is_ok()
            || parse_index_header(&header) == Ok(name)
    };
    if aside.is_some() && !is_moved() {
        name.partition.index.0 |= INDEX_BIT;
    }
    Some(name)
}

fn is_in_aside_folder(path: &Path) -> bool {
    path.parent().is_some_and(|folder| folder.to_string_lossy().ends_with(set_aside::SUFFIX))
}

/// Whether a segment holds committed records that a follower saved before a truncation. No checkpoint names it.
fn is_aside(name: &SegmentName) -> bool {
    name.partition.index.0 & INDEX_BIT != 0
}

/// Returns the shard whose folder contains this journal file or checkpoint.
fn shard_of(path: &Path) -> Option<ShardId> {
    let folder = path.parent()?.canonicalize().ok()?;
    let number = folder.file_name()?.to_str()?.strip_prefix("journal-")?;
    number.parse().ok().map(ShardId)
}

/// Reports segments that are listed in a checkpoint but missing from disk.
fn missing(
    root: &Path,
    report: &mut InspectionReport<'_>,
    known: &SegmentExpectations,
) -> Result<(), Failure> {
    for name in known.checkpointed_bytes.keys().filter(|name| !known.seen.contains(name)) {
        let path =
            root.join("partitions").join(FolderName(name.partition).to_string()).join(format!("{name}.log"));
        let checkpointed_bytes = known.checkpointed_bytes(name).is_some();
        let severity = if checkpointed_bytes { FindingSeverity::Damaged } else { FindingSeverity::Noted };
        report.finding(&path, 0, severity, "this segment file is missing, but a checkpoint names it")?;
    }
    Ok(())
}
