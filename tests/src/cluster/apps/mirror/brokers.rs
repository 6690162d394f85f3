//! Answers Kafka's requests from the model of a source.

use highwater::kafka::errors::ErrorCode;
use highwater::kafka::messages::cluster::*;
use highwater::kafka::messages::fetch::{
    AbortedTransaction, FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData,
};
use highwater::kafka::messages::groups::*;
use highwater::kafka::messages::metadata::*;
use highwater::kafka::messages::offsets::*;

use super::source::{BROKERS, EVENTS, SourceLog, SourceModel, TABLE};
use crate::checkers::batches::offsets;

pub const METADATA: &str = "from the source";

pub struct Broker<'a> {
    pub source: &'a SourceModel,
    /// Also its port.
    pub id: u64,
}

fn code<T>(outcome: &Result<T, ErrorCode>) -> i16 {
    outcome.as_ref().err().map_or(0, |code| code.wire())
}

impl Broker<'_> {
    fn led(&self, topic: &str, index: i32, epoch: i32) -> Result<&SourceLog, ErrorCode> {
        let log = &self.source.topics.get(topic).ok_or(ErrorCode::UnknownTopicId)?.logs[index as usize];
        if epoch != -1 && epoch != log.epoch().wire() {
            return Err(ErrorCode::FencedLeaderEpoch);
        }
        if log.leader == self.id { Ok(log) } else { Err(ErrorCode::NotLeaderOrFollower) }
    }

    pub fn metadata(&self, _: &MetadataRequest) -> MetadataResponse {
        let brokers = (0..BROKERS as i32).map(|id| MetadataResponseBroker {
            node_id: id,
            port: id,
            ..Default::default()
        });
        let partition = |(partition_index, log): (i32, &SourceLog)| MetadataResponsePartition {
            partition_index,
            leader_id: log.leader as i32,
            replica_nodes: vec![0, 1, 2],
            leader_epoch: log.epoch().wire(),
            ..Default::default()
        };
        let topics = self.source.topics.iter().map(|(&name, topic)| MetadataResponseTopic {
            name: Some(name.into()),
            topic_id: topic.id,
            partitions: (0..).zip(&topic.logs).map(partition).collect(),
            ..Default::default()
        });
        MetadataResponse {
            brokers: brokers.collect(),
            cluster_id: Some("source".into()),
            topics: topics.collect(),
            ..Default::default()
        }
    }

    pub fn describe_configs(&self, request: &DescribeConfigsRequest) -> DescribeConfigsResponse {
        let results = request.resources.iter().map(|DescribeConfigsResource { resource_name, .. }| {
            let policy = if resource_name == TABLE { "compact" } else { "delete" };
            let all = [
                ("cleanup.policy", policy),
                ("retention.ms", "-1"),
                ("delete.retention.ms", &self.source.tombstone_ms.to_string()),
            ];
            let configs = all.map(|(name, value)| DescribeConfigsResourceResult {
                name: name.into(),
                value: Some(value.into()),
                ..Default::default()
            });
            DescribeConfigsResult {
                resource_name: resource_name.clone(),
                configs: configs.into(),
                ..Default::default()
            }
        });
        DescribeConfigsResponse { results: results.collect(), ..Default::default() }
    }

    pub fn fetch(&self, request: &FetchRequest) -> FetchResponse {
        let (mut sent, mut answer) = (0, FetchResponse::default());
        for topic in &request.topics {
            let by_id = self
                .source
                .topics
                .iter()
                .find(|(_, known)| known.id == topic.topic_id)
                .map_or("", |(name, _)| name);
            let is_by_name = topic.topic_id == Default::default();
            let (name, said) = if is_by_name { (&*topic.topic, &*topic.topic) } else { (by_id, "") };
            let partitions = topic.partitions.iter().map(|asked| {
                let is_within =
                    |log: &&SourceLog| (log.start.wire()..=log.end().wire()).contains(&asked.fetch_offset);
                let log = self.led(name, asked.partition, asked.current_leader_epoch);
                let log = log.and_then(|log| Some(log).filter(is_within).ok_or(ErrorCode::OffsetOutOfRange));
                let data = PartitionData {
                    partition_index: asked.partition,
                    error_code: code(&log),
                    ..Default::default()
                };
                let Ok(log) = log else { return data };
                let batches = &log.batches
                    [log.batches.partition_point(|batch| offsets(batch).end.wire() <= asked.fetch_offset)..];
                let end = if request.isolation_level == 1 { log.stable() } else { log.end() };
                let batches = &batches[..batches.partition_point(|batch| offsets(batch).start < end)];
                let aborted =
                    log.aborted.iter().filter(|(marker, _)| marker.wire() >= asked.fetch_offset).map(
                        |(_, of)| AbortedTransaction {
                            producer_id: of.producer.0.cast_signed(),
                            first_offset: of.first.wire(),
                        },
                    );
                let whole = batches.first().filter(|_| sent == 0).map_or(0, |first| first.len());
                let mut records = batches.concat();
                records.truncate(
                    (asked.partition_max_bytes.min(request.max_bytes - sent).max(0) as usize).max(whole),
                );
                sent += records.len() as i32;
                PartitionData {
                    high_watermark: log.end().wire(),
                    last_stable_offset: log.stable().wire(),
                    aborted_transactions: Some(aborted.collect()),
                    log_start_offset: log.start.wire(),
                    records: Some(records.into()),
                    ..data
                }
            });
            answer.responses.push(FetchableTopicResponse {
                topic: said.into(),
                topic_id: topic.topic_id,
                partitions: partitions.collect(),
            });
        }
        answer
    }

    pub fn list_offsets(&self, request: &ListOffsetsRequest) -> ListOffsetsResponse {
        let topics = request.topics.iter().map(|ListOffsetsTopic { name, partitions }| {
            let partitions = partitions.iter().map(
                |&ListOffsetsPartition { partition_index, current_leader_epoch, timestamp }| {
                    let log = self.led(name, partition_index, current_leader_epoch);
                    let offset = log.map_or(-1, |log| match request.isolation_level {
                        _ if timestamp == -2 => log.start.wire(),
                        1 => log.stable().wire(),
                        _ => log.end().wire(),
                    });
                    ListOffsetsPartitionResponse {
                        partition_index,
                        error_code: code(&log),
                        offset,
                        ..Default::default()
                    }
                },
            );
            ListOffsetsTopicResponse { name: name.clone(), partitions: partitions.collect() }
        });
        ListOffsetsResponse { topics: topics.collect(), ..Default::default() }
    }

    pub fn epoch_ends(&self, request: &OffsetForLeaderEpochRequest) -> OffsetForLeaderEpochResponse {
        let topics = request.topics.iter().map(|OffsetForLeaderTopic { topic, partitions }| {
            let partitions = partitions.iter().map(
                |&OffsetForLeaderPartition { partition, current_leader_epoch, leader_epoch }| {
                    let log = self.led(topic, partition, current_leader_epoch);
                    let end = |log: &SourceLog| {
                        log.epochs
                            .get(leader_epoch as usize + 1)
                            .map_or(log.end(), |next| log.start.max(*next))
                    };
                    EpochEndOffset {
                        error_code: code(&log),
                        partition,
                        leader_epoch,
                        end_offset: log.map_or(-1, |log| end(log).wire()),
                    }
                },
            );
            OffsetForLeaderTopicResult { topic: topic.clone(), partitions: partitions.collect() }
        });
        OffsetForLeaderEpochResponse { topics: topics.collect(), ..Default::default() }
    }

    pub fn list_groups(&self, _: &ListGroupsRequest) -> ListGroupsResponse {
        let own = self.source.groups.keys().filter(|group| group.len() as u64 % BROKERS == self.id);
        let state = if self.source.is_old { "" } else { "Empty" };
        let groups = own.map(|&group| ListedGroup {
            group_id: group.into(),
            group_state: state.into(),
            ..Default::default()
        });
        ListGroupsResponse { groups: groups.collect(), ..Default::default() }
    }

    pub fn describe_groups(&self, request: &DescribeGroupsRequest) -> DescribeGroupsResponse {
        let groups = request
            .groups
            .iter()
            .map(|group| DescribedGroup { group_id: group.clone(), ..Default::default() });
        DescribeGroupsResponse { groups: groups.collect(), ..Default::default() }
    }

    pub fn fetch_offsets(&self, request: &OffsetFetchRequest) -> OffsetFetchResponse {
        let (offset, metadata) =
            (|group: &str| self.source.groups.get(group).copied().unwrap_or(-1), || Some(METADATA.into()));
        if self.source.is_old {
            let only = OffsetFetchResponsePartition {
                committed_offset: offset(&request.group_id),
                metadata: metadata(),
                ..Default::default()
            };
            return OffsetFetchResponse {
                topics: vec![OffsetFetchResponseTopic { name: EVENTS.into(), partitions: vec![only] }],
                ..Default::default()
            };
        }
        let groups = request.groups.iter().map(|OffsetFetchRequestGroup { group_id, .. }| {
            let only = OffsetFetchResponsePartitions {
                committed_offset: offset(group_id),
                metadata: metadata(),
                ..Default::default()
            };
            let topics = vec![OffsetFetchResponseTopics { name: EVENTS.into(), partitions: vec![only] }];
            OffsetFetchResponseGroup { group_id: group_id.clone(), topics, error_code: 0 }
        });
        OffsetFetchResponse { groups: groups.collect(), ..Default::default() }
    }
}
