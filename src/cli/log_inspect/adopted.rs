//! Inspects adopted segments, which are hard links to a journal file.
//!
//! Also inspects each segment's layout, which maps offsets to byte ranges in that file.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bytes::Bytes;
use highwater_shards::batch::BatchHeader;
use highwater_shards::log::adopted::{ChunkScan, ChunkScanStop, Layout};
use highwater_shards::log::disk::{SECTOR, SegmentName};
use highwater_shards::log::segment::format::FRAME_HEADER_BYTES;
use highwater_shards::log::segment::scan::FIRST_FRAME;
use serde_json::json;

use super::file::InspectedFile;
use super::report::{FindingSeverity, InspectionReport, batch_fields};
use super::{Failure, SegmentExpectations, is_in_aside_folder};

const WINDOW_BYTES: u64 = 4 << 20;

/// A hard link to an adopted file, and the segment that the link's name stands for.
pub type Link<'a> = (&'a Path, SegmentName);

/// One partition's batches in an adopted file.
struct Share<'a> {
    link: Link<'a>,
    scan: ChunkScan,
    /// Each batch's header, with the position of its chunk.
    batches: Vec<(u64, BatchHeader)>,
    /// Whether the scan has reached the end of the valid chunks. Damaged records end only their own share.
    has_ended: bool,
}

/// Groups links by their file. The groups are in the order of their first links.
pub fn group_by_file<'a>(links: impl Iterator<Item = Link<'a>>) -> Vec<Vec<Link<'a>>> {
    let mut groups: Vec<Vec<Link<'a>>> = Vec::new();
    let mut group_of_file = BTreeMap::new();
    for (path, name) in links {
        // A running node may reuse an inode meanwhile, but for a file of another generation.
        let at = path.metadata().map_or(groups.len(), |file| {
            *group_of_file.entry((file.dev(), file.ino(), name.generation)).or_insert(groups.len())
        });
        match groups.get_mut(at) {
            Some(group) => group.push((path, name)),
            None => groups.push(vec![(path, name)]),
        }
    }
    groups
}

/// Inspects the segments of `links`, which all lead to one file. The file is read once.
pub fn inspect(
    links: &[Link<'_>],
    report: &mut InspectionReport<'_>,
    known: &mut SegmentExpectations,
) -> Result<(), Failure> {
    let (mut source, mut shares) = (None, Vec::new());
    for &(path, name) in links {
        if !is_in_aside_folder(path) {
            known.seen.insert(name);
        }
        let scan = ChunkScan::new(name);
        match InspectedFile::open(path) {
            Ok(file) => {
                source = Some(file);
                shares.push(Share { link: (path, name), scan, batches: Vec::new(), has_ended: false });
            }
            Err(e) => report.unreadable(path, scan.position, &e)?,
        }
    }
    let Some(source) = source else { return Ok(()) };
    let scanned = scan_shares(&source, &mut shares);
    for share in &shares {
        match &scanned {
            Err(e) if !share.has_ended => report.unreadable(share.link.0, share.scan.position, e)?,
            _ => report_share(share, source.bytes, report, known)?,
        }
    }
    Ok(())
}

/// Scans all shares in one pass. Those that have not ended are always at the same chunk.
fn scan_shares(source: &InspectedFile, shares: &mut [Share<'_>]) -> io::Result<()> {
    // The window holds the bytes before `end`.
    let (mut window, mut end) = (Bytes::new(), SECTOR as u64);
    while let Some(position) = shares.iter().find(|share| !share.has_ended).map(|share| share.scan.position) {
        let cut_chunk = &window[window.len() - (end - position) as usize..];
        let more = source.read(end, WINDOW_BYTES)?;
        end += more.len() as u64;
        window = [cut_chunk, &more[..]].concat().into();
        for Share { scan, batches, has_ended, .. } in shares.iter_mut().filter(|share| !share.has_ended) {
            let stop = scan.scan(window.clone(), |chunk, header, _| batches.push((chunk.start, *header)));
            *has_ended = stop == ChunkScanStop::NoChunk || (more.len() as u64) < WINDOW_BYTES;
        }
    }
    Ok(())
}

fn report_share(
    share: &Share<'_>,
    file_bytes: u64,
    report: &mut InspectionReport<'_>,
    known: &SegmentExpectations,
) -> Result<(), Failure> {
    let ((path, name), scan, batches) = (share.link, share.scan, &share.batches);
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
    // No checkpoint speaks of a file that was set aside, even if it names one like it.
    let checkpointed_bytes = known.checkpointed_bytes(&name).filter(|_| !is_in_aside_folder(path));
    // A running node may return the file to its journal during the scan.
    if checkpointed_bytes.or(layout.map(|layout| layout.segment().bytes)) > Some(found) && path.exists() {
        let reason = format!("no valid chunk begins here, but the segment continues at offset {}", scan.next);
        report.finding(path, scan.position, FindingSeverity::Damaged, reason)?;
    }
    Ok(())
}
