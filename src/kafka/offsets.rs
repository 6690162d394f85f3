//! This module handles ListOffsets, OffsetForLeaderEpoch and DeleteRecords. It translates each request into shard
//! operations, and builds the response from their results.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use highwater_metadata::topic_config::is_tiered;
use highwater_shards::ids::{LeaderEpoch, Offset};
use highwater_shards::mail::tier::TierCommand;
use highwater_shards::mail::{Answer, Locate, Op, PartitionError};

use super::errors::ErrorCode;
use super::gather::{Gather, GatherContext};
use super::messages::offsets::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult, EpochEndOffset, ListOffsetsPartition, ListOffsetsPartitionResponse,
    ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopicResponse, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse, OffsetForLeaderPartition, OffsetForLeaderTopicResult,
};
use super::request::RequestContext;
use super::route::check_epoch;
use super::security::Operation;
use highwater_metadata::services::Purpose;
use highwater_metadata::topic_config::partition_config;
use highwater_shards::ids::ConnId;

/// Special timestamp values in ListOffsets. Each requests a position, such as the start or the end of the log.
mod place {
    pub const LATEST: i64 = -1;
    pub const EARLIEST: i64 = -2;
    pub const LARGEST_TIMESTAMP: i64 = -3;
    /// The local log start offset (KIP-405). It equals the log start offset, because all records are local.
    pub const EARLIEST_LOCAL: i64 = -4;
    /// Requests the last offset in tiered storage.
    pub const LATEST_TIERED: i64 = -5;
}

/// The first version of ListOffsets in which a response may contain [`ErrorCode::OffsetNotAvailable`].
const OFFSET_NOT_AVAILABLE_FROM: i16 = 5;

impl Gather for ListOffsetsRequest {
    const OPERATION: Operation = Operation::Describe;
    type Question = ListOffsetsPartition;
    type Item = ListOffsetsPartitionResponse;

    fn take_topics(&mut self) -> impl Iterator<Item = (String, Vec<Self::Question>)> {
        self.topics
            .drain(..)
            .filter(|topic| !topic.partitions.is_empty())
            .map(|topic| (topic.name, topic.partitions))
    }

    fn index(asked: &Self::Question) -> i32 {
        asked.partition_index
    }

    fn current_epoch(asked: &Self::Question) -> Option<LeaderEpoch> {
        LeaderEpoch::from_wire(asked.current_leader_epoch)
    }

    fn is_supported(asked: &Self::Question, version: i16) -> bool {
        match asked.timestamp {
            place::LARGEST_TIMESTAMP => version >= 7,
            place::EARLIEST_LOCAL => version >= 8,
            place::LATEST_TIERED => version >= 9,
            timestamp => timestamp >= place::EARLIEST,
        }
    }

    fn shard_op(&self, at: GatherContext<'_>, asked: &Self::Question) -> Result<Option<Op>, ErrorCode> {
        let current_epoch = Self::current_epoch(asked);
        let at = match asked.timestamp {
            place::EARLIEST_LOCAL | place::LATEST_TIERED if is_tiered(&at.topic.config) => {
                let is_local = asked.timestamp == place::EARLIEST_LOCAL;
                return Ok(Some(Op::Tier(Box::new(TierCommand::Border { current_epoch, is_local }))));
            }
            place::LATEST => Locate::Latest,
            place::EARLIEST | place::EARLIEST_LOCAL => Locate::Earliest,
            place::LARGEST_TIMESTAMP => Locate::LargestTimestamp,
            place::LATEST_TIERED => {
                return check_epoch(at.topic, asked.partition_index, current_epoch).map(|()| None);
            }
            timestamp => Locate::Timestamp(timestamp),
        };
        let op = Op::Locate { current_epoch, at };
        Ok(Some(if self.isolation_level == 1 { Op::Committed(Box::new(op)) } else { op }))
    }

    fn item(index: i32) -> Self::Item {
        Self::Item { partition_index: index, ..Self::Item::default() }
    }

    fn error_code(item: &mut Self::Item) -> &mut i16 {
        &mut item.error_code
    }

    fn fill(item: &mut Self::Item, header: &RequestContext, answer: Answer) -> Result<(), ErrorCode> {
        let Answer::Located(result) = answer else {
            unreachable!("a question for a place is answered with it")
        };
        match result {
            Ok(Some(found)) => {
                item.offset = found.offset.wire();
                item.timestamp = found.timestamp_ms.unwrap_or(-1);
                item.leader_epoch = found.leader_epoch.map_or(-1, LeaderEpoch::wire);
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(PartitionError::OffsetNotAvailable) if header.v.number < OFFSET_NOT_AVAILABLE_FROM => {
                Err(ErrorCode::LeaderNotAvailable)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn response(topics: impl Iterator<Item = (String, Vec<Self::Item>)>) -> ListOffsetsResponse {
        let topics = topics.map(|(name, partitions)| ListOffsetsTopicResponse { name, partitions });
        ListOffsetsResponse { topics: topics.collect(), ..ListOffsetsResponse::default() }
    }
}

impl Gather for OffsetForLeaderEpochRequest {
    const OPERATION: Operation = Operation::Describe;
    type Question = OffsetForLeaderPartition;
    type Item = EpochEndOffset;

    fn take_topics(&mut self) -> impl Iterator<Item = (String, Vec<Self::Question>)> {
        self.topics.drain(..).map(|topic| (topic.topic, topic.partitions))
    }

    fn index(asked: &Self::Question) -> i32 {
        asked.partition
    }

    fn current_epoch(asked: &Self::Question) -> Option<LeaderEpoch> {
        LeaderEpoch::from_wire(asked.current_leader_epoch)
    }

    fn shard_op(&self, at: GatherContext<'_>, asked: &Self::Question) -> Result<Option<Op>, ErrorCode> {
        let current_epoch = Self::current_epoch(asked);
        // A negative epoch is unknown. It has no end offset, which is not an error.
        match LeaderEpoch::from_wire(asked.leader_epoch) {
            Some(epoch) => Ok(Some(Op::EpochEnd { current_epoch, epoch })),
            None => check_epoch(at.topic, asked.partition, current_epoch).map(|()| None),
        }
    }

    fn item(index: i32) -> Self::Item {
        Self::Item { partition: index, ..Self::Item::default() }
    }

    fn error_code(item: &mut Self::Item) -> &mut i16 {
        &mut item.error_code
    }

    fn fill(item: &mut Self::Item, _: &RequestContext, answer: Answer) -> Result<(), ErrorCode> {
        let Answer::EpochEnd(result) = answer else {
            unreachable!("a question for an epoch is answered with it")
        };
        if let Some(end) = result? {
            item.leader_epoch = end.epoch.wire();
            item.end_offset = end.end.wire();
        }
        Ok(())
    }

    fn response(topics: impl Iterator<Item = (String, Vec<Self::Item>)>) -> OffsetForLeaderEpochResponse {
        let topics = topics.map(|(topic, partitions)| OffsetForLeaderTopicResult { topic, partitions });
        OffsetForLeaderEpochResponse { topics: topics.collect(), ..OffsetForLeaderEpochResponse::default() }
    }
}

/// The offset in DeleteRecords that stands for the high watermark.
const HIGH_WATERMARK: i64 = -1;

impl Gather for DeleteRecordsRequest {
    const OPERATION: Operation = Operation::Delete;
    type Question = DeleteRecordsPartition;
    type Item = DeleteRecordsPartitionResult;

    fn take_topics(&mut self) -> impl Iterator<Item = (String, Vec<Self::Question>)> {
        self.topics
            .drain(..)
            .filter(|topic| !topic.partitions.is_empty())
            .map(|topic| (topic.name, topic.partitions))
    }

    fn index(asked: &Self::Question) -> i32 {
        asked.partition_index
    }

    fn shard_op(&self, at: GatherContext<'_>, asked: &Self::Question) -> Result<Option<Op>, ErrorCode> {
        // Records cannot be deleted if a topic is only compacted,
        // because it promises to keep the last record of every key.
        if !partition_config(at.topic, at.image, &at.kafka.config.topic_defaults).log.delete {
            return Err(ErrorCode::PolicyViolation);
        }
        let is_trimmed_by_node =
            Purpose::of(at.topic).is_some() || highwater_metadata::queues::is_ledger(&at.topic.name);
        if is_trimmed_by_node && at.header.conn.listener() != ConnId::NODES {
            return Err(ErrorCode::PolicyViolation);
        }
        let before = match asked.offset {
            HIGH_WATERMARK => None,
            offset => Some(Offset::from_wire(offset).ok_or(ErrorCode::OffsetOutOfRange)?),
        };
        let timeout = super::admin::timeout(self.timeout_ms);
        Ok(Some(Op::DeleteRecords { before, deadline: at.header.arrived + timeout }))
    }

    fn item(index: i32) -> Self::Item {
        Self::Item { partition_index: index, ..Self::Item::default() }
    }

    fn error_code(item: &mut Self::Item) -> &mut i16 {
        &mut item.error_code
    }

    fn fill(item: &mut Self::Item, _: &RequestContext, answer: Answer) -> Result<(), ErrorCode> {
        let Answer::Deleted(result) = answer else {
            unreachable!("a deletion is answered with the log's start")
        };
        item.low_watermark = result?.wire();
        Ok(())
    }

    fn response(topics: impl Iterator<Item = (String, Vec<Self::Item>)>) -> DeleteRecordsResponse {
        let topics = topics.map(|(name, partitions)| DeleteRecordsTopicResult { name, partitions });
        DeleteRecordsResponse { topics: topics.collect(), ..DeleteRecordsResponse::default() }
    }
}
