//! Prints the results of `log inspect` as text or JSON, with one line per file and one per finding. With `--batches`,
//! it also prints one line per item in a file, such as a batch or an index entry.

use std::io::{self, Write};
use std::path::Path;

use highwater_shards::batch::{BatchHeader, Compression};
use serde_json::{Map, Value, json};

use crate::output::environment;
use highwater_base::error::{ExitStatus, Failure};

/// The severity of a problem or observation that the inspection reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FindingSeverity {
    /// Required data is missing or invalid.
    Damaged,
    /// A torn write that a crash left after the durable part of a file. The node truncates or rebuilds this tail at
    /// startup.
    Torn,
    /// A fact that is worth knowing but is not a problem.
    Noted,
}

impl FindingSeverity {
    fn name(self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Torn => "torn",
            Self::Noted => "noted",
        }
    }
}

/// Field names and values, in the order in which they are printed.
pub type ReportFields = Vec<(&'static str, Value)>;

pub struct InspectionReport<'a> {
    out: &'a mut dyn Write,
    json: bool,
    /// Whether to print each file's items, such as batches and index entries.
    pub lists: bool,
    files: u64,
    damaged: u64,
    torn: u64,
    /// Whether standard output was closed, for example by `| head`. If so, printing stops but verification continues.
    is_closed: bool,
}

impl<'a> InspectionReport<'a> {
    pub fn new(out: &'a mut dyn Write, json: bool, lists: bool) -> Self {
        Self { out, json, lists, files: 0, damaged: 0, torn: 0, is_closed: false }
    }

    /// Prints a line for a file, with a summary of its contents.
    pub fn file(&mut self, kind: &'static str, path: &Path, fields: ReportFields) -> Result<(), Failure> {
        self.files += 1;
        self.line(kind, path, false, fields)
    }

    /// Prints one item of a file, such as a batch or an index entry, if `lists` is set.
    pub fn item(&mut self, kind: &'static str, path: &Path, fields: ReportFields) -> Result<(), Failure> {
        if self.lists { self.line(kind, path, true, fields) } else { Ok(()) }
    }

    pub fn finding(
        &mut self,
        path: &Path,
        position: u64,
        severity: FindingSeverity,
        reason: impl ToString,
    ) -> Result<(), Failure> {
        match severity {
            FindingSeverity::Damaged => self.damaged += 1,
            FindingSeverity::Torn => self.torn += 1,
            FindingSeverity::Noted => {}
        }
        let reason = reason.to_string();
        if self.json {
            let fields = vec![
                ("severity", json!(severity.name())),
                ("position", json!(position)),
                ("reason", json!(reason)),
            ];
            return self.line("finding", path, false, fields);
        }
        let text = format!("  {}: {} at byte {position}: {reason}\n", severity.name(), path.display());
        self.print(&text)
    }

    /// Reports damage that concerns a file as a whole.
    pub fn damaged(&mut self, path: &Path, reason: impl ToString) -> Result<(), Failure> {
        self.finding(path, 0, FindingSeverity::Damaged, reason)
    }

    /// Reports an unreadable file. A missing file does not count as damage, because a running node deletes files.
    pub fn unreadable(&mut self, path: &Path, position: u64, error: &io::Error) -> Result<(), Failure> {
        let is_gone = error.kind() == io::ErrorKind::NotFound;
        let severity = if is_gone { FindingSeverity::Noted } else { FindingSeverity::Damaged };
        self.finding(path, position, severity, format!("it cannot be read: {error}"))
    }

    /// Prints the summary line. Fails if there was damage.
    pub fn finish(mut self) -> Result<(), Failure> {
        let (files, damaged, torn) = (self.files, self.damaged, self.torn);
        if self.json {
            let line = json!({"kind": "summary", "files": files, "damaged": damaged, "torn": torn});
            self.print(&format!("{line}\n"))?;
        } else {
            self.print(&format!("{files} files, {damaged} damaged places, {torn} torn tails\n"))?;
        }
        if damaged == 0 {
            return Ok(());
        }
        let message = format!(
            "{damaged} damaged places were found in {files} files; each is named above. Delete nothing: start the node, \
             and `highwater log verify` has it repair them from other replicas"
        );
        Err(Failure::new(ExitStatus::Damaged, message))
    }

    fn line(
        &mut self,
        kind: &'static str,
        path: &Path,
        is_item: bool,
        fields: ReportFields,
    ) -> Result<(), Failure> {
        let text = if self.json {
            let mut object = Map::new();
            object.insert("kind".into(), json!(kind));
            object.insert("path".into(), json!(path.display().to_string()));
            object.extend(fields.into_iter().map(|(name, value)| (name.to_owned(), value)));
            format!("{}\n", Value::Object(object))
        } else {
            let mut text =
                if is_item { format!("  {kind}") } else { format!("{kind} {}\n   ", path.display()) };
            for (i, (name, value)) in fields.iter().filter(|(_, value)| !value.is_null()).enumerate() {
                let comma = if i == 0 { "" } else { "," };
                let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                text += &format!("{comma} {} {value}", name.replace('_', " "));
            }
            text + "\n"
        };
        self.print(&text)
    }

    fn print(&mut self, text: &str) -> Result<(), Failure> {
        if !self.is_closed
            && let Err(e) = self.out.write_all(text.as_bytes())
        {
            if e.kind() != io::ErrorKind::BrokenPipe {
                return Err(environment(format!("cannot write to standard output: {e}")));
            }
            self.is_closed = true;
        }
        Ok(())
    }
}

/// Returns the fields to print for a batch in a segment or in the journal.
pub fn batch_fields(header: &BatchHeader) -> ReportFields {
    let codec = match header.attributes.compression() {
        Some(Compression::None) => "none",
        Some(Compression::Gzip) => "gzip",
        Some(Compression::Snappy) => "snappy",
        Some(Compression::Lz4) => "lz4",
        Some(Compression::Zstd) => "zstd",
        None => "unknown",
    };
    let producer = header.producer;
    vec![
        ("base_offset", json!(header.base_offset)),
        ("last_offset", json!(header.base_offset.saturating_add(header.last_offset_delta.into()))),
        ("leader_epoch", json!(header.leader_epoch)),
        ("records", json!(header.records)),
        ("bytes", json!(header.len)),
        ("codec", json!(codec)),
        ("base_timestamp_ms", json!(header.base_timestamp_ms)),
        ("max_timestamp_ms", json!(header.max_timestamp_ms)),
        ("producer_id", json!(producer.map(|p| p.id.0))),
        ("producer_epoch", json!(producer.map(|p| p.epoch.0))),
        ("base_sequence", json!(producer.map(|p| p.base_sequence.0))),
    ]
}
