//! Inspects a segment file: its header, and every frame in it.

use std::path::Path;

use highwater_shards::log::segment::format::{SEGMENT_HEADER_BYTES, Seed, SegmentHeader};
use highwater_shards::log::segment::scan::{
    BadFrame, FIRST_FRAME, Frame, FrameCheckLevel, FrameOrderChecker, ScanResult, Scanner,
};
use serde_json::json;

use super::file::InspectedFile;
use super::report::{FindingSeverity, InspectionReport, batch_fields};
use super::{INDEX_BIT, SegmentExpectations, is_aside, is_in_aside_folder, segment_of};
use highwater_base::error::Failure;

/// Size in bytes of one read from the file. A larger batch is read whole.
const READ_BYTES: u64 = 4 << 20;

pub fn inspect(
    path: &Path,
    report: &mut InspectionReport<'_>,
    known: &mut SegmentExpectations,
) -> Result<(), Failure> {
    let source = match InspectedFile::open(path) {
        Ok(source) => source,
        Err(e) => return report.unreadable(path, 0, &e),
    };
    let by_name = segment_of(path, ".log");
    known.seen.extend(by_name);
    let header = match source.read(0, SEGMENT_HEADER_BYTES as u64) {
        Ok(bytes) => SegmentHeader::parse(&bytes),
        Err(e) => return report.unreadable(path, 0, &e),
    };
    let checkpointed_bytes = by_name.and_then(|name| known.checkpointed_bytes(&name));
    let header = match header {
        Ok(header) => header,
        Err(bad) => {
            report.file("segment", path, vec![("file_bytes", json!(source.bytes))])?;
            // When the log has a checkpoint that does not name this file, nothing in the file is guaranteed.
            let is_new = by_name.is_some_and(|name| !is_aside(&name))
                && !known.checkpointed_bytes.is_empty()
                && checkpointed_bytes.is_none();
            let severity = if is_new { FindingSeverity::Torn } else { FindingSeverity::Damaged };
            return report.finding(path, 0, severity, bad);
        }
    };
    let has_checkpoint = !known.checkpointed_bytes.is_empty() && !is_aside(&header.name);
    let mut pass = SegmentInspection { path, source, header, checkpointed_bytes: None, has_checkpoint };
    pass.checkpointed_bytes = known.checkpointed_bytes(&header.name);
    if by_name.is_some_and(|name| name != header.name) {
        report.damaged(path, "the header names another segment than the file name does")?;
    }
    pass.run(report)
}

/// The state of one segment file's inspection.
struct SegmentInspection<'a> {
    path: &'a Path,
    source: InspectedFile,
    header: SegmentHeader,
    checkpointed_bytes: Option<u64>,
    has_checkpoint: bool,
}

/// Maximum number of findings that are printed for one file.
const FINDINGS_MAX: usize = 1_000;

/// The first [`FINDINGS_MAX`] problems found in one file, each with its position. If there are more, only the position
/// of the next one is kept.
#[derive(Default)]
struct FileFindings {
    first: Vec<(u64, String)>,
    more_from: Option<u64>,
}

impl FileFindings {
    fn add(&mut self, position: u64, reason: String) {
        if self.first.len() < FINDINGS_MAX {
            self.first.push((position, reason));
        } else {
            self.more_from.get_or_insert(position);
        }
    }
}

/// Totals over the valid frames of a segment.
#[derive(Default)]
struct SegmentTotals {
    batches: u64,
    records: u64,
    bytes: u64,
    first: Option<Frame>,
    last: Option<Frame>,
    max_timestamp_ms: Option<i64>,
}

impl SegmentTotals {
    fn add(&mut self, frame: &Frame) {
        self.batches += 1;
        self.records += u64::from(frame.header.records);
        self.bytes += u64::from(frame.header.len);
        self.max_timestamp_ms = self.max_timestamp_ms.max(Some(frame.header.max_timestamp_ms));
        self.first.get_or_insert_with(|| frame.clone());
        self.last = Some(frame.clone());
    }
}

impl SegmentInspection<'_> {
    /// Returns how severe a finding at `position` is.
    fn severity(&self, position: u64) -> FindingSeverity {
        match self.checkpointed_bytes {
            Some(bytes) if position >= bytes => FindingSeverity::Torn,
            None if self.has_checkpoint => FindingSeverity::Torn,
            _ => FindingSeverity::Damaged,
        }
    }

    fn run(&self, report: &mut InspectionReport<'_>) -> Result<(), Failure> {
        let name = self.header.name;
        // The summary of the file is known only at its end but printed
        // above the frames, so listing them takes a second pass.
        let mut findings = FileFindings::default();
        let counts = self.scan(&mut findings, &mut |_| Ok(()))?;
        report.file(
            "segment",
            self.path,
            vec![
                ("topic_id", json!(name.partition.topic.to_string())),
                ("partition", json!(name.partition.index.0 & !INDEX_BIT)),
                ("set_aside", json!(is_aside(&name).then_some(true))),
                ("base_offset", json!(name.base.0)),
                ("generation", json!(name.generation)),
                ("begun_ms", json!(self.header.begun_ms)),
                ("first_offset", json!(counts.first.as_ref().map(|f| f.base.0))),
                ("end_offset", json!(counts.last.as_ref().map_or(name.base.0, |f| f.end().0))),
                ("batches", json!(counts.batches)),
                ("records", json!(counts.records)),
                ("batch_bytes", json!(counts.bytes)),
                ("first_epoch", json!(counts.first.as_ref().map(|f| f.epoch.0))),
                ("last_epoch", json!(counts.last.as_ref().map(|f| f.epoch.0))),
                ("max_timestamp_ms", json!(counts.max_timestamp_ms)),
                ("file_bytes", json!(self.source.bytes)),
                ("checkpoint_bytes", json!(self.checkpointed_bytes)),
            ],
        )?;
        if is_aside(&name) || is_in_aside_folder(self.path) {
            let reason = "these committed records were set aside, and no log has them; see `highwater log set-aside list`";
            report.finding(self.path, 0, FindingSeverity::Noted, reason)?;
        }
        if report.lists {
            self.scan(&mut FileFindings::default(), &mut |frame| {
                let mut fields = vec![("position", json!(frame.position))];
                fields.extend(batch_fields(&frame.header));
                report.item("batch", self.path, fields)
            })?;
        }
        for (position, reason) in findings.first {
            report.finding(self.path, position, self.severity(position), reason)?;
        }
        if let Some(position) = findings.more_from {
            let reason = "there are more findings from here on, which are not listed";
            report.finding(self.path, position, self.severity(position), reason)?;
        }
        if let Some(bytes) = self.checkpointed_bytes.filter(|bytes| *bytes > self.source.bytes) {
            let reason = format!("the file ends here; a checkpoint says that it has {bytes} bytes");
            report.finding(self.path, self.source.bytes, FindingSeverity::Damaged, reason)?;
        }
        Ok(())
    }

    /// Calls `on_frame` for every valid frame, and adds every problem to `findings`.
    fn scan(
        &self,
        findings: &mut FileFindings,
        on_frame: &mut dyn FnMut(&Frame) -> Result<(), Failure>,
    ) -> Result<SegmentTotals, Failure> {
        let seed = Seed::of_segment(&self.header.name);
        let (mut order, mut counts) = (FrameOrderChecker::new(&self.header.name), SegmentTotals::default());
        let (mut position, mut need) = (FIRST_FRAME, 0);
        loop {
            let window = match self.source.read(position, READ_BYTES.max(need)) {
                Ok(window) => window,
                Err(e) => {
                    findings.add(position, format!("it cannot be read: {e}"));
                    return Ok(counts);
                }
            };
            // Without this many bytes the scanner makes no progress.
            if (window.len() as u64) < READ_BYTES.max(need).min(self.source.bytes - position) {
                findings.add(position, "the file became shorter while it was read".to_owned());
                return Ok(counts);
            }
            // Only headers are checked while scanning, so that the scan continues after a batch with damaged records.
            let mut scanner =
                Scanner::new(seed, FrameCheckLevel::Headers, &window, position, self.source.bytes);
            loop {
                position = scanner.position();
                match scanner.scan() {
                    ScanResult::Frame(frame) if !frame.is_within(&window) => {
                        need = frame.end_position() - position;
                        break;
                    }
                    ScanResult::Frame(frame) => {
                        match order.check(&frame).and_then(|()| frame.check_records(&window)) {
                            Ok(()) => {
                                counts.add(&frame);
                                on_frame(&frame)?;
                            }
                            Err(bad) => findings.add(position, bad.to_string()),
                        }
                    }
                    ScanResult::Incomplete { need: n } => {
                        need = n as u64;
                        break;
                    }
                    ScanResult::End => return Ok(counts),
                    ScanResult::Bad(bad) => {
                        let left = self.source.bytes - position;
                        let rest = match bad {
                            BadFrame::CutShort => String::new(),
                            _ => format!("; the {left} bytes from here on cannot be read"),
                        };
                        findings.add(position, format!("{bad}{rest}"));
                        return Ok(counts);
                    }
                }
            }
        }
    }
}
