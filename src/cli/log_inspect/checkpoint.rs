//! Inspects a checkpoint file. Also collects the segment sizes that it lists, so that the segments can be checked
//! against them.

use std::path::Path;

use highwater_shards::log::checkpoint::{BadCheckpoint, Checkpoint, Damage, LogState, ReplayStart};
use highwater_shards::log::disk::{FolderName, SegmentName};
use serde_json::{Value, json};

use super::file::InspectedFile;
use super::report::{FindingSeverity, InspectionReport};
use super::{SegmentExpectations, shard_of};
use highwater_base::error::Failure;

pub fn inspect(
    path: &Path,
    report: &mut InspectionReport<'_>,
    known: &mut SegmentExpectations,
) -> Result<(), Failure> {
    let bytes = match InspectedFile::whole(path) {
        Ok(bytes) => bytes,
        Err(e) => return report.unreadable(path, 0, &e),
    };
    let (checkpoint, damaged) = match Checkpoint::parse_with_damage(&bytes) {
        Ok(parsed) => parsed,
        Err(bad) => {
            report.file("checkpoint", path, vec![("file_bytes", json!(bytes.len()))])?;
            let position = match bad {
                BadCheckpoint::Crc(position) | BadCheckpoint::Value { position, .. } => position,
                _ => 0,
            };
            return report.finding(path, position, FindingSeverity::Damaged, bad);
        }
    };
    let (kind, file, position, sequence) = match checkpoint.resume {
        ReplayStart::From { file, sequence } => ("from", file, None, sequence),
        ReplayStart::Clean { end, sequence } => ("clean", end.file, Some(end.position), sequence),
    };
    report.file(
        "checkpoint",
        path,
        vec![
            ("shard", json!(checkpoint.shard.0)),
            ("journal", json!(format!("{:016x}", checkpoint.journal))),
            ("incarnation", json!(checkpoint.incarnation)),
            ("resume", json!(kind)),
            ("resume_file", json!(file.to_string())),
            ("resume_position", json!(position)),
            ("resume_sequence", json!(sequence)),
            ("logs", json!(checkpoint.logs.len())),
            ("segments", json!(checkpoint.logs.iter().map(|log| log.segments.len()).sum::<usize>())),
            ("file_bytes", json!(bytes.len())),
        ],
    )?;
    if shard_of(path).is_some_and(|shard| shard != checkpoint.shard) {
        report.damaged(path, "the checkpoint belongs to another shard than its folder")?;
    }
    if let Some(folder) = path.parent() {
        let resume = (checkpoint.resume, checkpoint.journal, checkpoint.incarnation);
        known.resume.insert(folder.to_owned(), resume);
    }
    for log in checkpoint.logs.iter().filter(|log| !log.is_departure()) {
        report.item("log", path, log_fields(log))?;
        if let Some(damage) = damaged.get(&log.partition) {
            report_damage(path, log, damage, report)?;
        }
        known.moved.insert(log.partition, log.moved);
        for segment in &log.segments {
            let name =
                SegmentName { partition: log.partition, base: segment.base, generation: segment.generation };
            // After a partition moved between shards, two checkpoints
            // may name its segments, and one of them is outdated.
            known
                .checkpointed_bytes
                .entry(name)
                .and_modify(|bytes| *bytes = None)
                .or_insert(Some(segment.bytes));
        }
    }
    Ok(())
}

/// Reports the damage that the node had found, and not repaired yet, when it wrote the checkpoint.
fn report_damage(
    path: &Path,
    log: &LogState,
    damage: &Damage,
    report: &mut InspectionReport<'_>,
) -> Result<(), Failure> {
    let name = format!("the log in partitions/{}", FolderName(log.partition));
    for hole in &damage.holes {
        let what = match hole.is_empty() {
            true => format!("has a damaged segment at offset {}, which lacks no record", hole.start),
            false => format!("lacks the offsets {} to {}", hole.start, hole.end.0 - 1),
        };
        report.damaged(path, format!("{name} {what}"))?;
    }
    if damage.is_tail_suspect {
        report.damaged(path, format!("{name} may lack records from offset {} on", log.end))?;
    }
    if damage.is_start_unknown {
        let reason =
            format!("the start of {name} was lost with a checkpoint, so a hole there may be deleted records");
        report.finding(path, 0, FindingSeverity::Noted, reason)?;
    }
    if damage.removed.0 > 0 {
        let reason =
            format!("{name} has records from a log that was compacted up to offset {}", damage.removed);
        report.finding(path, 0, FindingSeverity::Noted, reason)?;
    }
    if let Some(from) = damage.derived_end {
        let reason =
            format!("{name} must be read again from offset {from}, for its producers and transactions");
        report.finding(path, 0, FindingSeverity::Noted, reason)?;
    }
    Ok(())
}

fn log_fields(log: &LogState) -> Vec<(&'static str, Value)> {
    let segments = log.segments.iter().map(|s| {
        json!({
            "base_offset": s.base.0, "end_offset": s.end.0, "generation": s.generation, "bytes": s.bytes,
            "max_timestamp_ms": s.max_timestamp_ms, "begun_ms": s.begun_ms,
        })
    });
    let epochs = log.epochs.iter().map(|(epoch, start)| json!({"epoch": epoch.0, "start_offset": start.0}));
    vec![
        ("topic_id", json!(log.partition.topic.to_string())),
        ("partition", json!(log.partition.index.0)),
        ("moved", json!(format!("{}.{}", log.moved.chunk, log.moved.entry))),
        ("noted", json!(format!("{}.{}", log.noted.chunk, log.noted.entry))),
        ("start_offset", json!(log.start.0)),
        ("end_offset", json!(log.end.0)),
        ("high_watermark", json!(log.high_watermark.0)),
        ("cleaned", json!(log.cleaned.0)),
        ("producers", json!(log.producers.len())),
        ("segments", segments.collect()),
        ("epochs", epochs.collect()),
    ]
}
