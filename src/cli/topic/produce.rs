//! `highwater topic produce`: writes the lines of standard input as records.
//!
//! The producer is idempotent and waits for all in-sync replicas, so a change of the leader neither loses nor repeats a
//! line.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, IsTerminal as _, Read as _, Write, stdin};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{ProducerEpoch, ProducerId, Sequence};
use highwater_shards::reactor::clock::wall_ms;
use serde_json::json;

use super::format::{JsonBytes, JsonRecord};
use super::router::LeaderRouter;
use crate::NodeArgs;
use crate::connect::KafkaConnection;
use crate::output::{count, error_message, refused, show};
use crate::progress::{ProgressLine, step};
use crate::values::{TopicOrPartition, key_and_value, target};
use highwater_base::error::Failure;
use highwater_kafka::messages::cluster::{DescribeConfigsRequest, DescribeConfigsResource};
use highwater_kafka::messages::offsets::InitProducerIdRequest;
use highwater_kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use highwater_services::keys::of_key as partition_of_key;

/// Number of buffered bytes that triggers a send. Records are also sent whenever no further input line is available.
const SEND_BYTES: usize = 256 << 10;
/// Upper bound on the size of a batch header plus one record's framing.
const FRAMING_BYTES: usize = 100;
const LINE_BYTES_MAX: u64 = 64 << 20;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The arguments of `highwater topic produce`.
#[derive(Debug, Args)]
pub struct ProduceArgs {
    /// The topic, or one partition of it. If no partition is given, keys are mapped to partitions
    /// as in Kafka's Java client
    #[arg(value_name = "TOPIC[:PARTITION]", value_parser = target)]
    target: TopicOrPartition,
    /// The key of every record that has none of its own
    #[arg(long, short)]
    key: Option<String>,
    /// Split each line into a key and a value at this separator
    #[arg(long, short = 'K', value_name = "TEXT", conflicts_with = "format", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    key_separator: Option<String>,
    /// Add this header to every record; may be repeated
    #[arg(long, short = 'H', value_name = "NAME=VALUE", value_parser = key_and_value)]
    header: Vec<(String, String)>,
    /// The format of each input line
    #[arg(long, value_enum, default_value = "text")]
    format: InputFormat,
    #[command(flatten)]
    pub(super) node: NodeArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum InputFormat {
    /// Each line is the value of a record
    Text,
    /// Each line is a record in the format that `topic consume --json` prints
    Json,
}

impl ProduceArgs {
    pub(super) fn run(&self, client: &mut KafkaConnection, out: &mut dyn Write) -> Result<(), Failure> {
        let router = LeaderRouter::new(client, &self.node, &self.target)?;
        let first = new_producer(client)?;
        let writers = router.partitions.keys().map(|index| (*index, first, BatchWriter::default())).collect();
        let mut producer =
            ConsoleProducer { args: self, router, writers, turn: first.id.0 as usize, bytes: 0, written: 0 };
        let copied = producer.copy_input(self.batch_bytes_max(client).unwrap_or(SEND_BYTES).min(SEND_BYTES));
        let said = format!("wrote {} to {}", count(producer.written, "record"), self.target);
        show(out, self.node.json, &said, &json!({"topic": self.target.topic, "records": producer.written}))?;
        copied
    }

    /// Returns the topic's `max.message.bytes`, if this client may read it.
    fn batch_bytes_max(&self, client: &mut KafkaConnection) -> Option<usize> {
        let resource = DescribeConfigsResource {
            resource_type: super::RESOURCE_TOPIC,
            resource_name: self.target.topic.clone(),
            configuration_keys: Some(vec!["max.message.bytes".into()]),
        };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        client.call(1, &request).ok()?.results.pop()?.configs.pop()?.value?.parse().ok()
    }

    /// Parses a line with its line end. Returns `None` if it holds no record.
    fn parse_line(&self, line: &[u8], is_first: bool) -> Result<Option<JsonRecord>, String> {
        let is_json = matches!(self.format, InputFormat::Json);
        let text = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line);
        if text.len() as u64 >= LINE_BYTES_MAX {
            return Err(format!("it exceeds {} MiB", LINE_BYTES_MAX >> 20));
        }
        if is_first && matches!(line, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            return Err("the input is UTF-16: convert it with `iconv -f UTF-16 -t UTF-8`".into());
        }
        let text = text.strip_prefix(BYTE_ORDER_MARK).filter(|_| is_first || is_json).unwrap_or(text);
        let is_empty =
            if is_json { text.trim_ascii().is_empty() } else { is_first && line == BYTE_ORDER_MARK };
        if is_empty { Ok(None) } else { self.parse(text).map(Some) }
    }

    fn parse(&self, text: &[u8]) -> Result<JsonRecord, String> {
        let blob = |bytes: &[u8]| Some(JsonBytes(bytes.into()));
        match (self.format, &self.key_separator) {
            (InputFormat::Json, _) => serde_json::from_slice(text).map_err(|error| error.to_string()),
            (InputFormat::Text, None) => Ok(JsonRecord { value: blob(text), ..JsonRecord::default() }),
            (InputFormat::Text, Some(separator)) => {
                let at = text.windows(separator.len()).position(|window| window == separator.as_bytes());
                let at = at.ok_or_else(|| format!("it has no key separator `{separator}`"))?;
                Ok(JsonRecord {
                    key: blob(&text[..at]),
                    value: blob(&text[at + separator.len()..]),
                    ..JsonRecord::default()
                })
            }
        }
    }
}

/// Asks for the id of an idempotent producer.
pub(crate) fn new_producer(client: &mut KafkaConnection) -> Result<BatchProducer, Failure> {
    let granted = client.call(0, &InitProducerIdRequest::default())?;
    if granted.error_code != 0 {
        return Err(refused(format!("cannot get a producer id: {}", error_message(granted.error_code))));
    }
    Ok(BatchProducer {
        id: ProducerId(granted.producer_id.cast_unsigned()),
        epoch: ProducerEpoch(granted.producer_epoch.cast_unsigned()),
        base_sequence: Sequence(0),
    })
}

struct ConsoleProducer<'a> {
    args: &'a ProduceArgs,
    router: LeaderRouter<'a>,
    /// One entry per partition: `(partition index, producer state with the next sequence number, unsent records)`.
    writers: Vec<(i32, BatchProducer, BatchWriter)>,
    /// Round-robin counter that selects the partition for records without a key. It advances each time the buffered
    /// records are sent.
    turn: usize,
    /// Size of the unsent records.
    bytes: usize,
    /// Number of acknowledged records.
    written: u64,
}

impl ConsoleProducer<'_> {
    fn copy_input(&mut self, bytes_max: usize) -> Result<(), Failure> {
        let mut progress = (!stdin().is_terminal()).then(ProgressLine::new);
        if progress.is_none() {
            step("each line becomes a record; Ctrl-D ends the input");
        }
        let (mut input, mut text) = (BufReader::with_capacity(SEND_BYTES, stdin().lock()), Vec::new());
        let headers: usize = self.args.header.iter().map(|(name, value)| name.len() + value.len() + 10).sum();
        let overhead = FRAMING_BYTES + headers + self.args.key.as_ref().map_or(0, String::len);
        for number in 1_u64.. {
            text.clear();
            let line = match (&mut input).take(LINE_BYTES_MAX).read_until(b'\n', &mut text) {
                Ok(0) => break,
                Ok(_) => self.args.parse_line(&text, number == 1),
                Err(error) => Err(error.to_string()),
            };
            match line {
                Ok(None) => {}
                Ok(Some(line)) => {
                    if self.bytes + text.len() + overhead > bytes_max {
                        self.send()?;
                    }
                    self.push(&line);
                }
                Err(why) => return self.send().and(Err(refused(format!("stopped at line {number}: {why}")))),
            }
            if !input.buffer().contains(&b'\n') {
                self.send()?;
                if let Some(progress) = &mut progress {
                    progress.show(&format!("wrote {}", count(self.written, "record")));
                }
            }
        }
        Ok(())
    }

    fn push(&mut self, line: &JsonRecord) {
        fn bytes(blob: &Option<JsonBytes>) -> Option<&[u8]> {
            blob.as_ref().map(|blob| &blob.0[..])
        }
        let key = bytes(&line.key).or(self.args.key.as_deref().map(str::as_bytes));
        let writers = self.writers.len();
        let writer_index =
            key.map_or(self.turn % writers, |key| partition_of_key(key, writers as u32) as usize);
        let own = line.headers.iter().map(|(name, value)| (&name.0[..], bytes(value)));
        let common = self.args.header.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())));
        let (.., batch) = &mut self.writers[writer_index];
        let before = batch.bytes();
        batch.push(
            line.timestamp_ms.unwrap_or_else(wall_ms),
            key,
            bytes(&line.value),
            &own.chain(common).collect::<Vec<_>>(),
        );
        self.bytes += batch.bytes() - before;
    }

    fn send(&mut self) -> Result<(), Failure> {
        (self.turn, self.bytes) = (self.turn.wrapping_add(1), 0);
        let mut unsent: BTreeMap<i32, (Bytes, u32)> = BTreeMap::new();
        for (index, next, batch) in self.writers.iter_mut().filter(|(.., batch)| batch.records() > 0) {
            let records = batch.records();
            unsent.insert(*index, (std::mem::take(batch).finish(Attributes(0), Some(*next)), records));
            next.base_sequence.0 = (next.base_sequence.0 + records) & i32::MAX.cast_unsigned();
        }
        let mut full_since = None;
        self.router.retry(|router| {
            for group in router.by_leader(unsent.keys().copied()) {
                let data = |index: &i32| {
                    Some(PartitionProduceData { index: *index, records: Some(unsent.get(index)?.0.clone()) })
                };
                let topic = TopicProduceData {
                    name: self.args.target.topic.as_str().into(),
                    partition_data: group.iter().filter_map(data).collect(),
                    ..TopicProduceData::default()
                };
                let request = ProduceRequest {
                    acks: -1,
                    timeout_ms: self.args.node.timeout_ms(),
                    topic_data: vec![topic],
                    transactional_id: None,
                };
                let answer = router.call(group[0], 3, request)?;
                let mut results = answer.responses.iter().flat_map(|topic| &topic.partition_responses);
                for result in results.clone().filter(|result| result.error_code == 0) {
                    self.written += unsent.remove(&result.index).map_or(0, |(_, records)| u64::from(records));
                }
                results.try_for_each(|p| router.check_produced(p, &mut full_since))?;
            }
            if unsent.is_empty() {
                Ok(())
            } else {
                Err(refused("the node did not answer for every partition"))
            }
        })
    }
}
