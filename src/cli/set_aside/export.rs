//! `highwater log set-aside export`: writes what the nodes have set aside into a topic, and then deletes it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use clap::{Args, ValueEnum};
use highwater_metadata::collect::Collect as _;
use highwater_shards::batch::{Compression, OUTSIDE_CRC_BYTES};
use highwater_shards::transaction::Outcome;
use serde::Serialize;
use serde_json::json;

use super::chosen;
use super::contents::SetAsideContents;
use super::files::{BatchOrDamage, NodeFolder, SetAsideBatch, SetAsideReader};
use super::sink::{ExportSink, RecordOrigin, TopicSink};
use crate::admin::{AdminApi, AdminHttpClient};
use crate::output::{count, printable, refused, show};
use crate::progress::ProgressLine;
use crate::values::{TopicOrPartition, target};
use crate::{AdminArgs, NodeArgs};
use highwater_admin::set_aside::SetAsideFolder;
use highwater_base::error::{ExitStatus, Failure};
use highwater_base::text::command;

pub(super) const HELP: &str = "\
Keys, values, headers, timestamps and the order of each partition are kept. Each record gets one more header,
`__set_aside.origin`, so that it is written once: also if several nodes have it, or if you run this again. Records of aborted
transactions are left out. A partition's folders are deleted once all its records are acknowledged.
";

/// The arguments of `highwater log set-aside export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The topic whose records were set aside, by name or id, or one partition of it
    #[arg(value_name = "TOPIC[:PARTITION]", value_parser = target)]
    source: TopicOrPartition,
    /// The topic to write to. Without a partition, records keep the number of theirs, modulo the number of partitions
    #[arg(long, value_name = "TOPIC[:PARTITION]", value_parser = target, allow_hyphen_values = true)]
    to: TopicOrPartition,
    /// What to do with the records of transactions whose end was not set aside [default: refuse]
    #[arg(long, value_enum, value_name = "WHAT")]
    open_transactions: Option<OpenTransactionPolicy>,
    /// Write what can be read of damaged files. Their folders stay
    #[arg(long)]
    skip_damaged: bool,
    /// Kafka address of a node, or several separated by commas; the first that answers is used
    #[arg(long, short, value_name = "HOST:PORT", default_value = "127.0.0.1:9092")]
    bootstrap: String,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum OpenTransactionPolicy {
    /// Write them, as if the transactions had committed
    Write,
    /// Leave them out and delete them, as if the transactions had aborted
    Discard,
}

/// What became of one partition's records.
#[derive(Debug, Default, Serialize)]
pub(super) struct ExportSummary {
    partition: String,
    pub written: u64,
    /// The records that the topic had from an earlier run.
    pub written_before: u64,
    pub aborted: u64,
    /// The records of open transactions that were left out.
    pub open: u64,
    /// Why folders were kept.
    pub damage: Vec<String>,
}

impl ExportArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let AdminArgs { json, timeout_s, access, .. } = self.admin.clone();
        let kafka = NodeArgs { bootstrap: self.bootstrap.clone(), json, timeout_s, access };
        let node = &mut AdminHttpClient::new(&self.admin)?;
        let folders = chosen(node, &self.source, None)?;
        let (mut sink, mut done) = (TopicSink::new(&kafka, &self.to)?, Vec::new());
        let ended = folders.chunk_by(|a, b| a.folder == b.folder).try_for_each(|folders| {
            self.export(node, folders, &mut sink).map(|exported| done.push(exported))
        });
        if json || !done.is_empty() {
            let lines: Vec<String> = done.iter().map(|it| printable(&it.summary(&self.to))).collect();
            show(out, json, &lines.join("\n"), &json!({ "to": self.to.topic, "partitions": done }))?;
        }
        ended?;
        let Some(kept) = done.iter().find(|it| !it.damage.is_empty()) else { return Ok(()) };
        let discard = command("log set-aside discard", &kept.partition, "");
        Err(damaged(&kept.damage[0], &format!("its folder stays until you run `{discard}`")))
    }

    /// Exports one partition, of which each of `folders` is one node's.
    pub(super) fn export(
        &self,
        node: &mut dyn AdminApi,
        folders: &[SetAsideFolder],
        sink: &mut dyn ExportSink,
    ) -> Result<ExportSummary, Failure> {
        let copies =
            folders.iter().map(|folder| NodeFolder::open(node, folder)).collect::<Result<Vec<_>, _>>()?;
        let (contents, partition) = (SetAsideContents::read(node, &copies)?, folders[0].name());
        if let Some(damage) = contents.damage.values().next().filter(|_| !self.skip_damaged) {
            let advice =
                "nothing of this partition was written or deleted; --skip-damaged writes what can be read";
            return Err(damaged(damage, advice));
        }
        if self.open_transactions.is_none() && contents.has_open_transactions() {
            return Err(refused(printable(&format!(
                "{partition} has records of transactions that may have committed or aborted, so nothing of it was \
                 written or deleted: choose with `--open-transactions write` or `--open-transactions discard`"
            ))));
        }
        let damage = contents.damage.values().cloned().collect();
        let mut exported = ExportSummary { partition, damage, ..ExportSummary::default() };
        if let Some(oldest_ms) = contents.oldest_ms {
            let written = sink.begin(&folders[0], oldest_ms);
            let written = written.and_then(|()| self.write(node, &contents, sink, &mut exported));
            written.and_then(|()| sink.flush()).map_err(|failure| {
                let advice = printable(&format!(
                    "the folders of {} stay, and you can run this again",
                    exported.partition
                ));
                Failure::new(failure.status, format!("{}; {advice}", failure.message))
            })?;
        }
        let mut whole = copies.iter().filter(|copy| !contents.damage.contains_key(&copy.folder.node));
        whole.try_for_each(|copy| copy.remove(node))?;
        Ok(exported)
    }

    /// Merges the segments of all nodes by place. Only segments that overlap are open at the same time.
    fn write(
        &self,
        node: &mut dyn AdminApi,
        contents: &SetAsideContents<'_>,
        sink: &mut dyn ExportSink,
        exported: &mut ExportSummary,
    ) -> Result<(), Failure> {
        let firsts = contents.segments.iter().enumerate();
        let mut due: BTreeMap<_, Option<(SetAsideBatch, SetAsideReader<'_>)>> =
            firsts.map(|(index, (first, _))| ((*first, index), None)).collect_tree();
        let (mut progress, mut seen) = (ProgressLine::new(), BTreeSet::new());
        while let Some(((place, index), open)) = due.pop_first() {
            let mut reader = match open {
                None => SetAsideReader::open(node, contents.segments[index].1)?,
                Some((batch, reader)) => {
                    // Epochs repeat after a restore, so only the CRC tells that two nodes have the same batch.
                    let crc = batch.bytes[..OUTSIDE_CRC_BYTES].last_chunk().expect("the header ends with it");
                    let crc = u32::from_be_bytes(*crc);
                    seen.retain(|(at, _)| *at == place);
                    if seen.insert((place, crc)) {
                        self.write_batch(&batch, crc, contents, sink, exported)?;
                        progress.show(&format!("wrote {}", count(exported.written, "record")));
                    }
                    reader
                }
            };
            while let Some(item) = reader.next(node)? {
                match item {
                    BatchOrDamage::Batch(batch) => {
                        due.insert((batch.place(), index), Some((batch, reader)));
                        break;
                    }
                    BatchOrDamage::Damage(_)
                        if contents.damage.contains_key(&contents.segments[index].1.copy.folder.node) => {}
                    BatchOrDamage::Damage(why) => {
                        return Err(damaged("a file was damaged after its check", &why));
                    }
                }
            }
        }
        Ok(())
    }

    fn write_batch(
        &self,
        batch: &SetAsideBatch,
        crc: u32,
        contents: &SetAsideContents<'_>,
        sink: &mut dyn ExportSink,
        exported: &mut ExportSummary,
    ) -> Result<(), Failure> {
        let (header, mut unpacked) = (&batch.header, Vec::new());
        // The check has reported a batch whose records cannot be decoded.
        let (Ok(records), false) = (batch.records(&mut unpacked), header.attributes.is_control()) else {
            return Ok(());
        };
        match header.transactional().map(|producer| contents.outcome(producer.id, batch.place())) {
            Some(Some(Outcome::Abort)) => exported.aborted += records.len() as u64,
            Some(None) if self.open_transactions != Some(OpenTransactionPolicy::Write) => {
                exported.open += records.len() as u64;
            }
            _ => {
                let codec = header.attributes.compression().unwrap_or(Compression::None);
                for record in records {
                    let offset = header.base_offset + i64::from(record.offset_delta);
                    let origin = RecordOrigin { epoch: header.leader_epoch, crc, offset };
                    if sink.has(origin) {
                        exported.written_before += 1;
                    } else {
                        sink.push(origin, header.timestamp_ms(record.timestamp_delta_ms), &record, codec)?;
                        exported.written += 1;
                    }
                }
            }
        }
        Ok(())
    }
}

impl ExportSummary {
    fn summary(&self, to: &TopicOrPartition) -> String {
        let left_out = [
            (self.written_before, "that it had already"),
            (self.aborted, "of aborted transactions"),
            (self.open, "of open transactions"),
        ];
        let left_out = left_out.iter().filter(|(records, _)| *records > 0);
        let left_out: String =
            left_out.map(|(records, which)| format!("; left out {records} {which}")).collect();
        format!("{}: wrote {} to {to}{left_out}", self.partition, count(self.written, "record"))
    }
}

fn damaged(what: &str, advice: &str) -> Failure {
    Failure::new(ExitStatus::Damaged, printable(&format!("{what}; {advice}")))
}
