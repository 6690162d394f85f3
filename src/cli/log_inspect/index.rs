//! Inspects an index file, and checks each of its entries against the segment.

use std::path::Path;

use highwater_shards::log::segment::format::{FRAME_PREFIX_BYTES, Seed};
use highwater_shards::log::segment::index::{BadIndex, Index, IndexEntry, parse_index_header};
use highwater_shards::log::segment::scan::{FrameCheckLevel, ScanResult, Scanner};
use serde_json::json;

use super::file::InspectedFile;
use super::report::{FindingSeverity, InspectionReport};
use super::{INDEX_BIT, segment_of};
use highwater_base::error::Failure;

pub fn inspect(path: &Path, report: &mut InspectionReport<'_>) -> Result<(), Failure> {
    let bytes = match InspectedFile::whole(path) {
        Ok(bytes) => bytes,
        Err(e) => return report.unreadable(path, 0, &e),
    };
    let name = match parse_index_header(&bytes) {
        Ok(name) => name,
        Err(bad) => {
            report.file("index", path, vec![("file_bytes", json!(bytes.len()))])?;
            return report.damaged(path, bad);
        }
    };
    let segment = InspectedFile::open(&path.with_extension("log")).ok();
    let segment_bytes = segment.as_ref().map_or(u64::MAX, |segment| segment.bytes);
    let loaded = Index::load(&name, &bytes, segment_bytes);
    report.file(
        "index",
        path,
        vec![
            ("topic_id", json!(name.partition.topic.to_string())),
            ("partition", json!(name.partition.index.0 & !INDEX_BIT)),
            ("base_offset", json!(name.base.0)),
            ("generation", json!(name.generation)),
            ("entries", json!(loaded.index.entries().len())),
            ("last_offset", json!(loaded.index.entries().last().map(|e| e.offset.0))),
            ("last_position", json!(loaded.index.entries().last().map(|e| e.position))),
            ("file_bytes", json!(bytes.len())),
        ],
    )?;
    if segment_of(path, ".index").is_some_and(|by_name| by_name != name) {
        report.damaged(path, "the header names another index than the file name does")?;
    }
    if segment.is_none() {
        let reason = "its segment file is missing, so the index entries were not checked against it";
        report.finding(path, 0, FindingSeverity::Noted, reason)?;
    }
    for entry in loaded.index.entries() {
        report.item(
            "entry",
            path,
            vec![
                ("offset", json!(entry.offset.0)),
                ("position", json!(entry.position)),
                ("timestamp_before_ms", json!(entry.timestamp_before_ms)),
            ],
        )?;
        if let Some(segment) = &segment {
            let wrong = match leads_to(&Seed::of_segment(&name), segment, entry) {
                Ok(None) => continue,
                Ok(Some(wrong)) => wrong,
                Err(e) => format!("cannot be checked, because reading the segment there failed: {e}"),
            };
            let reason = format!("the entry for offset {} {wrong}", entry.offset);
            report.finding(path, entry.position, FindingSeverity::Damaged, reason)?;
        }
    }
    if let Some(bad) = loaded.bad {
        // Nothing guarantees that an index is synced, so a node rebuilds whatever follows the good part.
        let severity = match bad {
            BadIndex::CutShort | BadIndex::Beyond => FindingSeverity::Torn,
            _ => FindingSeverity::Damaged,
        };
        report.finding(path, loaded.good_bytes, severity, bad)?;
    }
    Ok(())
}

/// Checks that `entry` points to the start of a batch whose base offset matches the entry. Returns a description of the
/// problem, if any.
fn leads_to(seed: &Seed, segment: &InspectedFile, entry: &IndexEntry) -> std::io::Result<Option<String>> {
    let prefix = segment.read(entry.position, FRAME_PREFIX_BYTES as u64)?;
    let mut scanner = Scanner::new(*seed, FrameCheckLevel::Headers, &prefix, entry.position, segment.bytes);
    Ok(match scanner.scan() {
        ScanResult::Frame(frame) if frame.base == entry.offset => None,
        ScanResult::Frame(frame) => Some(format!("points to the batch at offset {}", frame.base)),
        ScanResult::Bad(bad) => Some(format!("points to an invalid frame: {bad}")),
        ScanResult::End | ScanResult::Incomplete { .. } => {
            Some("points beyond the end of the segment".to_owned())
        }
    })
}
