//! Writes exported records into a topic, each with a header that names its origin. These headers are the only record of
//! an export's progress, so a second run finds what the first one wrote.

use std::collections::BTreeMap;

use highwater_metadata::collect::Collect as _;
use highwater_shards::batch::{BatchProducer, BatchWriter, Compression, Record};
use highwater_shards::ids::Sequence;
use highwater_shards::reactor::clock::wall_ms;

use crate::NodeArgs;
use crate::connect::KafkaConnection;
use crate::output::{check_code, printable, refused};
use crate::progress::ProgressLine;
use crate::topic::{EARLIEST, LATEST, LeaderRouter, RESOURCE_TOPIC, new_producer};
use crate::values::TopicOrPartition;
use highwater_admin::set_aside::SetAsideFolder;
use highwater_base::error::Failure;
use highwater_kafka::messages::cluster::{DescribeConfigsRequest, DescribeConfigsResource};
use highwater_kafka::messages::offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use highwater_kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

/// Its value is `TOPIC_ID:PARTITION:LEADER_EPOCH:OFFSET:BATCH_CRC`.
const ORIGIN: &[u8] = b"__set_aside.origin";
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Upper bound on what a record grows by, besides the value of its new header.
const FRAMING_BYTES: usize = 64;

/// Identifies a record within what was set aside of a partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct RecordOrigin {
    pub epoch: i32,
    /// The CRC of the record's batch.
    pub crc: u32,
    pub offset: i64,
}

/// Takes the records of one partition after the other. Tests substitute a list.
pub(super) trait ExportSink {
    /// Begins with the partition of `folder`. None of its records is older than `oldest_ms`.
    fn begin(&mut self, folder: &SetAsideFolder, oldest_ms: i64) -> Result<(), Failure>;
    /// Whether an earlier run has written the record.
    fn has(&self, origin: RecordOrigin) -> bool;
    fn push(
        &mut self,
        origin: RecordOrigin,
        at_ms: i64,
        record: &Record<'_>,
        codec: Compression,
    ) -> Result<(), Failure>;
    /// Returns once all records are acknowledged.
    fn flush(&mut self) -> Result<(), Failure>;
}

pub(super) struct TopicSink<'a> {
    node: &'a NodeArgs,
    target: &'a TopicOrPartition,
    router: LeaderRouter<'a>,
    config: BTreeMap<String, String>,
    /// The partition that is written, and the producer with its next sequence number there.
    partition_producer: Option<(i32, BatchProducer)>,
    /// The part of the origin that names the partition.
    source: String,
    /// The records that the partition has from earlier runs: for the first of each run of offsets, the last offset.
    present: BTreeMap<RecordOrigin, i64>,
    batch: BatchWriter,
    codec: Compression,
}

impl<'a> TopicSink<'a> {
    pub fn new(node: &'a NodeArgs, target: &'a TopicOrPartition) -> Result<Self, Failure> {
        let mut client = node.connect()?;
        Ok(Self {
            node,
            target,
            router: LeaderRouter::new(&mut client, node, target)?,
            config: config(&mut client, &target.topic)?,
            partition_producer: None,
            source: String::new(),
            present: BTreeMap::new(),
            batch: BatchWriter::default(),
            codec: Compression::None,
        })
    }

    fn setting(&self, name: &str) -> &str {
        self.config.get(name).map_or("", String::as_str)
    }

    /// Fails if the topic would not keep the records as they are, because their folders are deleted afterwards.
    fn check_settings(&self, oldest_ms: i64) -> Result<(), Failure> {
        let is_expired =
            |retention_ms: i64| retention_ms >= 0 && (0..wall_ms() - retention_ms).contains(&oldest_ms);
        let why = if self.setting("message.timestamp.type") == "LogAppendTime" {
            "would replace the timestamps: choose a topic with `message.timestamp.type=CreateTime`"
        } else if self.setting("highwater.durability") == "replicated" {
            "would acknowledge records before they are on disk: choose a topic with `highwater.durability=fsync`"
        } else if self.setting("cleanup.policy").contains("delete")
            && self.setting("retention.ms").parse().is_ok_and(is_expired)
        {
            "would delete records of this age at once: choose a topic with `retention.ms=-1`"
        } else {
            return Ok(());
        };
        Err(refused(printable(&format!("{} {why}", self.target.topic))))
    }

    fn offset_at(&mut self, partition: i32, timestamp: i64) -> Result<i64, Failure> {
        let asked = ListOffsetsPartition { partition_index: partition, timestamp, ..Default::default() };
        let topics = vec![ListOffsetsTopic { name: self.target.topic.clone(), partitions: vec![asked] }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        self.router.retry(|router| {
            let answer = router.call(partition, 1, request.clone())?;
            let reported =
                answer.topics.into_iter().flat_map(|topic| topic.partitions).next().ok_or_else(unanswered)?;
            router.check(partition, reported.error_code, None).map(|()| reported.offset)
        })
    }

    /// Reads the partition from the first record that is recent enough to come from an earlier run.
    fn find_present(&mut self, partition: i32, oldest_ms: i64) -> Result<(), Failure> {
        let mut from = self.offset_at(partition, if oldest_ms < 0 { EARLIEST } else { oldest_ms })?;
        let (end, mut progress) = (self.offset_at(partition, LATEST)?, ProgressLine::new());
        self.present.clear();
        while (0..end).contains(&from) {
            progress.show(&format!("looking for records of an earlier run, at offset {from} of {end}"));
            let records = self.router.retry(|router| router.read(partition, from))?;
            for record in &records {
                let value = record.headers().filter(|(name, _)| *name == ORIGIN).last().and_then(|it| it.1);
                let Some(origin) = value.and_then(|value| self.parse(value)) else { continue };
                let before = RecordOrigin { offset: origin.offset.saturating_sub(1), ..origin };
                let last = self.present.entry(self.run_of(before).unwrap_or(origin)).or_default();
                *last = origin.offset.max(*last);
            }
            from = records.next_offset().cast_signed().max(from + 1);
        }
        Ok(())
    }

    fn parse(&self, value: &[u8]) -> Option<RecordOrigin> {
        let mut fields = str::from_utf8(value).ok()?.strip_prefix(&self.source)?.split(':');
        let (epoch, offset) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        Some(RecordOrigin { epoch, offset, crc: u32::from_str_radix(fields.next()?, 16).ok()? })
    }

    fn run_of(&self, origin: RecordOrigin) -> Option<RecordOrigin> {
        let (first, last) = self.present.range(..=origin).next_back()?;
        ((first.epoch, first.crc) == (origin.epoch, origin.crc) && origin.offset <= *last).then_some(*first)
    }
}

impl ExportSink for TopicSink<'_> {
    fn begin(&mut self, folder: &SetAsideFolder, oldest_ms: i64) -> Result<(), Failure> {
        self.check_settings(oldest_ms)?;
        let mut partitions = self.router.partitions.keys();
        let partition = *partitions.nth(folder.partition as usize % partitions.len()).expect("there is one");
        self.source = format!("{}:{}:", folder.topic_id, folder.partition);
        self.partition_producer = Some((partition, new_producer(&mut self.node.connect()?)?));
        self.find_present(partition, oldest_ms)
    }

    fn has(&self, origin: RecordOrigin) -> bool {
        self.run_of(origin).is_some()
    }

    fn push(
        &mut self,
        origin: RecordOrigin,
        at_ms: i64,
        record: &Record<'_>,
        codec: Compression,
    ) -> Result<(), Failure> {
        let origin = format!("{}{}:{}:{:08x}", self.source, origin.epoch, origin.offset, origin.crc);
        let bytes_max = self.setting("max.message.bytes").parse().unwrap_or(usize::MAX).min(BATCH_BYTES_MAX);
        if self.batch.bytes() + record.bytes.len() + origin.len() + FRAMING_BYTES > bytes_max {
            self.flush()?;
        }
        let headers: Vec<_> = record.headers().chain([(ORIGIN, Some(origin.as_bytes()))]).collect();
        self.batch.push(at_ms, record.key, record.value, &headers);
        // A record may fit into `max.message.bytes` only when it is compressed.
        self.codec = codec;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Failure> {
        let (batch, (index, next)) =
            (std::mem::take(&mut self.batch), self.partition_producer.as_mut().expect("it has begun"));
        let (index, count) = (*index, batch.records());
        if count == 0 {
            return Ok(());
        }
        let data = PartitionProduceData { index, records: Some(batch.finish_with(self.codec, Some(*next))) };
        next.base_sequence = Sequence((next.base_sequence.0 + count) & i32::MAX.cast_unsigned());
        let name = self.target.topic.as_str().into();
        let topic_data = vec![TopicProduceData { name, partition_data: vec![data], ..Default::default() }];
        let request =
            ProduceRequest { acks: -1, timeout_ms: self.node.timeout_ms(), topic_data, ..Default::default() };
        self.router.retry(|router| {
            let answer = router.call(index, 3, request.clone())?;
            let reported = answer.responses.iter().flat_map(|topic| &topic.partition_responses).next();
            let reported = reported.ok_or_else(unanswered)?;
            router.check(index, reported.error_code, reported.error_message.as_deref())
        })
    }
}

fn config(client: &mut KafkaConnection, topic: &str) -> Result<BTreeMap<String, String>, Failure> {
    let resource = DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: topic.into(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let result = client.call(1, &request)?.results.pop().ok_or_else(unanswered)?;
    check_code(result.error_code, result.error_message.as_deref())?;
    Ok(result.configs.into_iter().filter_map(|it| Some((it.name, it.value?))).collect_tree())
}

fn unanswered() -> Failure {
    refused("the node did not answer for the topic")
}
