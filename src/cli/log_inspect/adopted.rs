//! Inspects an adopted segment, which is a hard link to a journal file.
//!
//! Also inspects the segment's layout, which maps offsets to byte ranges in that file.

use std::path::Path;

use highwater_shards::log::adopted::{ChunkScan, ChunkScanStop, Layout};
use highwater_shards::log::disk::SegmentName;
use highwater_shards::log::segment::format::FRAME_HEADER_BYTES;
use highwater_shards::log::segment::scan::FIRST_FRAME;
use serde_json::json;

use super::file::InspectedFile;
use super::report::{FindingSeverity, InspectionReport, batch_fields};
use super::{Failure, SegmentExpectations};

const WINDOW_BYTES: u64 = 4 << 20;

pub fn inspect(
    path: &Path,
    name: SegmentName,
    report: &mut InspectionReport<'_>,
    known: &mut SegmentExpectations,
) -> Result<(), Failure> {
    known.seen.insert(name);
    let (mut scan, mut batches, mut len) = (ChunkScan::new(name), Vec::new(), WINDOW_BYTES);
    let scanned = InspectedFile::open(path).and_then(|source| {
        loop {
            let window = source.read(scan.position, len)?;
            let is_last = (window.len() as u64) < len;
            match scan.scan(window.into(), |chunk, header, _| batches.push((chunk.start, *header))) {
                ChunkScanStop::Needs(need) if !is_last => len = WINDOW_BYTES.max(need as u64),
                _ => return Ok(source.bytes),
            }
        }
    });
    let file_bytes = match scanned {
        Ok(bytes) => bytes,
        Err(e) => return report.unreadable(path, scan.position, &e),
    };
    let batch_bytes: u64 = batches.iter().map(|(_, header)| u64::from(header.len)).sum();
    let fields = vec![
        ("adopted", json!(true)),
        ("topic_id", json!(name.partition.topic.to_string())),
        ("partition", json!(name.partition.index.0)),
        ("base_offset", json!(name.base.0)),
        ("end_offset", json!(scan.next.0)),
        ("batches", json!(batches.len())),
        ("records", json!(batches.iter().map(|(_, header)| u64::from(header.records)).sum::<u64>())),
        ("batch_bytes", json!(batch_bytes)),
        ("file_bytes", json!(file_bytes)),
    ];
    report.file("segment", path, fields)?;
    for (position, header) in batches.iter().take(if report.lists { usize::MAX } else { 0 }) {
        report.item("batch", path, [vec![("position", json!(position))], batch_fields(header)].concat())?;
    }
    let index = path.with_extension("index");
    let layout = InspectedFile::whole(&index).ok().and_then(|bytes| Layout::parse(&name, &bytes));
    if layout.is_none() {
        report.finding(
            &index,
            0,
            FindingSeverity::Noted,
            "the index is missing or damaged; reads rebuild it",
        )?;
    }
    let found = FIRST_FRAME + batch_bytes + (batches.len() * FRAME_HEADER_BYTES) as u64;
    // A running node may return the file to its journal during the scan.
    if known.checkpointed_bytes(&name).or(layout.map(|layout| layout.segment().bytes)) > Some(found)
        && path.exists()
    {
        let reason = format!("no valid chunk begins here, but the segment continues at offset {}", scan.next);
        report.finding(path, scan.position, FindingSeverity::Damaged, reason)?;
    }
    Ok(())
}
