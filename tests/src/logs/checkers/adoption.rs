//! Checks *adoption*, in which a journal file becomes a segment of a log through a hard link.
//!
//! All of the log's batches in the file must be committed. A compacted log must never adopt a file.

use highwater_shards::log::adopted::Layout;
use highwater_shards::log::disk::{DiskOp, FileName};

use crate::checkers::{CheckResult, broken};
use crate::logs::world::LogWorldPartition;

pub const NAME: &str = "adoption";

/// Checks that a journal file becomes a segment only if its records are committed and its log is not compacted.
///
/// The check runs when `op` writes the new segment's index file, which gives the segment's end offset.
pub fn check(op: &DiskOp, partitions: &[LogWorldPartition]) -> CheckResult {
    let DiskOp::Put { file: FileName::Index(name), parts, .. } = op else { return Ok(()) };
    let Some(layout) = parts.first().and_then(|bytes| Layout::parse(name, bytes)) else { return Ok(()) };
    let end = layout.segment().end.0;
    match partitions.iter().find(|p| p.id == name.partition) {
        Some(p) if end > p.high_watermark => {
            Err(broken(NAME, format!("{name} ends at {end}, above the high watermark {}", p.high_watermark)))
        }
        Some(p) if p.configured.is_some_and(|config| config.compact) => {
            Err(broken(NAME, format!("{name} is adopted by a compacted log")))
        }
        _ => Ok(()),
    }
}
