//! Exports from scripted nodes into a list.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use clap::Parser;
use highwater_shards::batch::{self, Attributes, BatchBuilder, BatchProducer, Compression, Record};
use highwater_shards::ids::{
    LeaderEpoch, NodeId, Offset, PartitionId, PartitionIndex, Producer, ProducerEpoch, ProducerId, Sequence,
    TopicId,
};
use highwater_shards::log::disk::SegmentName;
use highwater_shards::log::segment::format::{Seed, SegmentHeader, put_frame_header};
use highwater_shards::transaction::Outcome;
use highwater_shards::transaction::marker::TxnMarker;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::export::{ExportArgs, ExportSummary};
use super::sink::{ExportSink, RecordOrigin};
use crate::admin::{AdminApi, AdminResponse};
use crate::output::refused;
use highwater_admin::set_aside::{INDEX_BIT, SetAsideFile, SetAsideFolder, SetAsideRequest, folder_of};
use highwater_base::error::{ExitStatus, Failure};

const PARTITION: PartitionId = PartitionId { topic: TopicId(7), index: PartitionIndex(2) };

/// The files of all nodes, by node and name.
#[derive(Clone, Default)]
struct Nodes(BTreeMap<(u32, String), Vec<u8>>);

impl Nodes {
    /// Adds a segment. `bit` is [`INDEX_BIT`] if a follower has written it, and 0 if it was a part of the log.
    fn add(&mut self, node: u32, bit: u32, (epoch, base): (u32, u64), batches: &[Bytes]) -> &mut Vec<u8> {
        let partition = PartitionId { index: PartitionIndex(PARTITION.index.0 | bit), ..PARTITION };
        let name = SegmentName { partition, base: Offset(base), generation: 1 + epoch };
        let (mut file, mut next) = (SegmentHeader { name, begun_ms: 0 }.to_bytes().to_vec(), name.base);
        for bytes in batches {
            let mut stored = BytesMut::new();
            batch::put_patched(&mut stored, bytes, next, LeaderEpoch(epoch));
            next = next.plus(batch::parse_header(bytes).unwrap().offsets());
            put_frame_header(&mut file, Seed::of_segment(&name), &stored);
            file.extend(stored);
        }
        self.0.entry((node, format!("{name}.log"))).or_insert(file)
    }

    fn export(&mut self, flags: &str, list: &mut List) -> Result<ExportSummary, Failure> {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            args: ExportArgs,
        }
        let folder = |(node, _): &(u32, _)| SetAsideFolder {
            node: NodeId(*node),
            folder: folder_of(PARTITION),
            ..SetAsideFolder::default()
        };
        let mut folders: Vec<SetAsideFolder> = self.0.keys().map(folder).collect();
        folders.dedup_by_key(|folder| folder.node);
        Line::parse_from(format!("export t --to u {flags}").split_whitespace())
            .args
            .export(self, &folders, list)
    }
}

impl AdminApi for Nodes {
    fn get(&mut self, path: &str) -> Result<AdminResponse, Failure> {
        unreachable!("{path}")
    }

    fn post(&mut self, _: &str, body: &Value) -> Result<AdminResponse, Failure> {
        let node = u32::deserialize(&body["node"]).unwrap();
        let body = match SetAsideRequest::deserialize(&body["order"]).unwrap() {
            SetAsideRequest::List => {
                let own = self.0.iter().filter(|((at, _), _)| *at == node);
                let stored = own.map(|((_, name), file)| SetAsideFile {
                    name: name.clone(),
                    bytes: file.len() as u64,
                    modified_ns: 0,
                });
                json!(Vec::from_iter(stored))
            }
            SetAsideRequest::Read { file, position } => {
                let rest = &self.0[&(node, file.name)][position as usize..];
                BASE64_STANDARD.encode(&rest[..rest.len().min(50)]).into()
            }
            SetAsideRequest::Remove(files) => {
                self.0.retain(|(at, name), _| *at != node || files.iter().all(|file| file.name != *name));
                Value::Null
            }
        };
        Ok(AdminResponse { status: 200, body })
    }

    fn pause(&mut self, _: Duration) -> bool {
        false
    }
}

#[derive(Default)]
struct List {
    records: Vec<(RecordOrigin, u8)>,
    is_unacknowledged: bool,
}

impl List {
    fn text(&self) -> String {
        self.records.iter().map(|(_, value)| char::from(*value)).collect()
    }
}

impl ExportSink for List {
    fn begin(&mut self, _: &SetAsideFolder, _: i64) -> Result<(), Failure> {
        Ok(())
    }

    fn has(&self, origin: RecordOrigin) -> bool {
        self.records.iter().any(|(known, _)| *known == origin)
    }

    fn push(
        &mut self,
        origin: RecordOrigin,
        at_ms: i64,
        record: &Record<'_>,
        _: Compression,
    ) -> Result<(), Failure> {
        let value = record.value.unwrap()[0];
        assert_eq!(at_ms, i64::from(value));
        self.records.push((origin, value));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Failure> {
        if self.is_unacknowledged { Err(refused("no answer")) } else { Ok(()) }
    }
}

/// Returns a batch with one record for each letter.
fn letters(text: &str) -> BatchBuilder {
    text.bytes().fold(BatchBuilder::new(), |batch, letter| batch.record(letter.into(), None, Some(&[letter])))
}

fn plain(text: &str) -> Bytes {
    letters(text).build()
}

fn of_transaction(id: u64, text: &str) -> Bytes {
    let producer = BatchProducer { id: ProducerId(id), epoch: ProducerEpoch(0), base_sequence: Sequence(0) };
    letters(text).producer(producer).attributes(Attributes::OF_TRANSACTION).build()
}

fn marker(id: u64, outcome: Outcome) -> Bytes {
    let producer = Producer { id: ProducerId(id), epoch: ProducerEpoch(0) };
    TxnMarker { outcome, coordinator_epoch: LeaderEpoch(0) }.batch(producer, 0)
}

#[test]
fn the_copies_of_several_nodes_are_written_once_and_in_the_order_of_their_appends() {
    let (mut nodes, mut list) = (Nodes::default(), List::default());
    let (packed, filler) =
        (letters("cd").packed(Compression::Lz4).build(), batch::filler(Offset(0), 3, LeaderEpoch(1)));
    nodes.add(1, INDEX_BIT, (1, 12), &[packed.clone(), filler, plain("e")]);
    nodes.add(2, INDEX_BIT, (1, 10), &[plain("ab"), packed]);
    nodes.add(2, INDEX_BIT, (4, 3), &[plain("f")]);
    // After a restore, another record can have the same epoch and offset.
    nodes.add(3, 0, (4, 3), &[plain("g")]);
    let exported = nodes.export("", &mut list).unwrap();
    assert_eq!((&*list.text(), exported.written, exported.written_before), ("abcdefg", 7, 0));
    assert!(nodes.0.is_empty());
}

#[test]
fn files_stay_until_all_is_acknowledged_and_a_second_run_repeats_nothing() {
    let (mut nodes, mut list) = (Nodes::default(), List { is_unacknowledged: true, ..List::default() });
    nodes.add(1, INDEX_BIT, (1, 0), &[plain("abc")]);
    assert!(nodes.export("", &mut list).unwrap_err().message.contains("run this again"));
    list.records.pop();
    list.is_unacknowledged = false;
    assert_eq!((nodes.0.len(), nodes.export("", &mut list).unwrap().written_before), (1, 2));
    assert_eq!((&*list.text(), nodes.0.len()), ("abc", 0));
}

#[test]
fn aborted_transactions_are_left_out_and_open_ones_need_a_decision() {
    let mut nodes = Nodes::default();
    let begun = [of_transaction(1, "a"), of_transaction(2, "X"), plain("b")];
    let ended = [marker(2, Outcome::Abort), marker(1, Outcome::Commit)];
    nodes.add(1, INDEX_BIT, (1, 0), &begun);
    nodes.add(2, 0, (1, 0), &begun);
    nodes.add(2, 0, (1, 3), &ended);
    let mut list = List::default();
    assert_eq!((nodes.clone().export("", &mut list).unwrap().aborted, &*list.text()), (1, "ab"));

    // The marker of a later history does not end this transaction.
    nodes.add(1, INDEX_BIT, (2, 5), &[of_transaction(1, "o")]);
    nodes.add(1, INDEX_BIT, (3, 6), &[of_transaction(1, "Y"), marker(1, Outcome::Abort)]);
    let mut list = List::default();
    assert!(nodes.export("", &mut list).unwrap_err().message.contains("--open-transactions"));
    assert_eq!((list.records.len(), nodes.0.len()), (0, 5));
    for (choice, text, open) in [("write", "abo", 0), ("discard", "ab", 1)] {
        let mut list = List::default();
        let exported = nodes.clone().export(&format!("--open-transactions {choice}"), &mut list).unwrap();
        assert_eq!((&*list.text(), exported.aborted, exported.open), (text, 2, open));
    }
}

#[test]
fn damage_to_any_byte_is_refused_and_costs_one_batch_at_most() {
    let mut whole = Nodes::default();
    let len = whole.add(1, INDEX_BIT, (1, 0), &[plain("a"), plain("b"), plain("c")]).len();
    let check = |change: &dyn Fn(&mut Vec<u8>), readable: usize| {
        let (mut nodes, mut list) = (whole.clone(), List::default());
        nodes.0.values_mut().for_each(change);
        let failure = nodes.export("", &mut list).unwrap_err();
        assert_eq!((failure.status, list.records.len()), (ExitStatus::Damaged, 0));
        assert_eq!(nodes.export("--skip-damaged", &mut list).unwrap().damage.len(), 1);
        assert_eq!((list.records.len(), nodes.0.len()), (readable, 1));
        failure.message
    };
    (0..len).for_each(|at| drop(check(&|file| file[at] ^= 1, if at < 64 { 3 } else { 2 })));
    assert!(check(&|file| file.truncate(len - 1), 2).contains("ends within a frame"));
    assert!(check(&|file| file[..64].fill(0), 3).contains("still writes it"));
    assert!(check(&Vec::clear, 0).contains("on node 1 is not whole"));
}
