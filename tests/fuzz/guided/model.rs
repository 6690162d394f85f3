//! The cluster behind the session of `requests`: its metadata, and what its shards and its control core answer.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use highwater_guided_fuzz::bit;
use highwater_metadata::groups::request::{GroupError, GroupReply, GroupRequest, MemberState};
use highwater_metadata::image::{Endpoint, FeatureLevel, Image, NodeInfo, PartitionState, Topic};
use highwater_metadata::operation::{LogDir, Report};
use highwater_metadata::quotas::{EntityType, Quota, Rate};
use highwater_metadata::request::{CreatedTopic, DeletedTopic, Refusal, Reply, Request, Why};
use highwater_metadata::security::acl::{Acl, Operation, Pattern, Permission, Resource};
use highwater_metadata::slots::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use highwater_metadata::topic_config::SERVICE;
use highwater_metadata::transactions::{TxnError, TxnReply, TxnRequest};
use highwater_queues::wire::{AcquiredRange, QueueCall, QueueReply, QueueRequest};
use highwater_shards::front::Front;
use highwater_shards::ids::{
    LeaderEpoch, NodeId, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, ShardId, TopicId,
};
use highwater_shards::mail::{Answer, Appended, Op, PartitionError, ReadOut};

use crate::connection::Connection;

/// The topics have the ids from 1 on. This node leads three of the four partitions of each.
static IMAGE: LazyLock<Image> = LazyLock::new(|| {
    let mut image = Image::default();
    image.controller = Some(NodeId(1));
    for id in [1, 2].map(NodeId) {
        let client = Endpoint { host: "host".into(), port: 9092 };
        image.nodes.insert(
            id,
            Arc::new(NodeInfo { id, client, feature_level: FeatureLevel::HIGHEST, ..NodeInfo::default() }),
        );
    }
    for (id, name) in (1..).map(TopicId).zip(["a", "b", "s", OFFSETS_TOPIC, TRANSACTIONS_TOPIC]) {
        let state = |leader| PartitionState {
            leader: Some(NodeId(leader)),
            leader_epoch: LeaderEpoch(1),
            replicas: vec![NodeId(1), NodeId(2)],
            isr: vec![NodeId(1), NodeId(2)],
            ..PartitionState::default()
        };
        for index in 0..4 {
            image.put_local_shard(
                PartitionId { topic: id, index: PartitionIndex(index.into()) },
                ShardId(index),
            );
        }
        let config = Arc::new((name == "s").then(|| (SERVICE.into(), "log".into())).into_iter().collect());
        let partitions = [1, 1, 1, 2].into_iter().map(state).collect();
        image.put_topic(Topic { id, name: name.into(), partitions, config });
    }
    let subscription = serde_json::from_str(r#"{"since":0,"partitions":4,"offset_overrides":{}}"#).unwrap();
    image.share_groups.insert("a".into(), Arc::new([(TopicId(1), subscription)].into()));
    for resource in [Resource::Topic("a"), Resource::Group("a"), Resource::TransactionalId("a")] {
        let (resource_type, name) = resource.parts();
        image.security.acls.insert(Acl {
            principal: "User:ANONYMOUS".into(),
            resource_type,
            name: name.into(),
            pattern: Pattern::Prefixed,
            host: "*".into(),
            operation: Operation::All,
            permission: Permission::Allow,
        });
    }
    image
});

pub fn image(is_old: bool, has_quotas: bool) -> Arc<Image> {
    let mut image = IMAGE.clone();
    image.feature_level = if is_old { FeatureLevel::FIRST } else { FeatureLevel::HIGHEST };
    if has_quotas {
        let quotas = [Quota::Produce, Quota::Fetch, Quota::Requests, Quota::Mutations];
        let rates = quotas.map(|quota| (quota, Rate::new(10.0).unwrap()));
        image.quotas.insert([(EntityType::ClientId, None)].into(), rates.into());
    }
    Arc::new(image)
}

/// Answers all that the session asks for. `options` say whether it is refused, and whether the partitions are empty.
pub fn serve(connection: &mut Connection, options: u8) {
    let (refuses, is_empty) = (bit(options, 0), bit(options, 1));
    while !connection.is_closed {
        if let Some((token, request)) = connection.asks.pop_front() {
            connection.call(|kafka, cx, session| kafka.on_reply(cx, session, token, reply(request, refuses)));
            continue;
        }
        let Some((token, op)) = connection.ops.pop_front() else { return };
        if let Some(answer) = answer(op, refuses, is_empty) {
            connection.call(|kafka, cx, session| kafka.on_answer(cx, session, token, answer));
        }
    }
}

fn answer(op: Op, refuses: bool, is_empty: bool) -> Option<Answer> {
    Some(match op {
        Op::Unwatch => return None,
        _ if refuses => Answer::refusal(&op, PartitionError::NotLeader),
        Op::Committed(op) | Op::InTransaction(_, op) => return answer(*op, refuses, is_empty),
        Op::Append { .. } => Answer::Appended(Ok(Appended {
            base_offset: Offset(1),
            log_start: Offset(0),
            throttle: Duration::ZERO,
            log_append_ms: None,
        })),
        Op::Read { bytes_max, first_batch_whole, watch_below_bytes, .. } => {
            let len = if !is_empty && (first_batch_whole || bytes_max >= 70) { 70 } else { 0 };
            let records = Vec::from_iter((len > 0).then_some(Bytes::from_static(&[0; 70])));
            let watching = len < watch_below_bytes;
            Answer::Read(Ok(ReadOut { high_watermark: Offset(2), records, watching, ..ReadOut::default() }))
        }
        Op::Call(call) => {
            let acquired =
                Vec::from_iter((!is_empty).then_some(AcquiredRange { first: 0, last: 0, count: 1 }));
            let reply = match QueueCall::decode(&call).map(|call| call.verb) {
                Some(QueueRequest::Take(_)) => QueueReply::Taken { acquired, is_alone: false },
                Some(QueueRequest::Watch(_)) => QueueReply::Again,
                Some(QueueRequest::Describe) => QueueReply::Status(Box::default()),
                _ => QueueReply::Done,
            };
            Answer::Called(Ok(reply.encode()))
        }
        Op::Locate { .. } => Answer::Located(Ok(None)),
        Op::EpochEnd { .. } => Answer::EpochEnd(Ok(None)),
        Op::DeleteRecords { .. } => Answer::Deleted(Ok(Offset(1))),
        Op::DescribeProducers => Answer::Producers(Ok(Vec::new())),
        op => panic!("no client may cause {op:?}"),
    })
}

fn reply(request: Request, refuses: bool) -> Reply {
    let outcome = if refuses { Err(Refusal::new(Why::UnknownTopic, "refused")) } else { Ok(()) };
    match request {
        Request::CreateTopics { topics, .. } => {
            let topic =
                CreatedTopic { id: TopicId(9), partitions: 1, replication_factor: 1, config: Vec::new() };
            Reply::CreateTopics(vec![outcome.and(Ok(topic)); topics.len()])
        }
        Request::DeleteTopics { topics, .. } => {
            let topic = DeletedTopic { id: TopicId(1), name: "a".into() };
            Reply::DeleteTopics(vec![outcome.and(Ok(topic)); topics.len()])
        }
        Request::CreatePartitions { topics, .. } => Reply::CreatePartitions(vec![outcome; topics.len()]),
        Request::AlterConfigs { resources, .. } => Reply::AlterConfigs(vec![outcome; resources.len()]),
        Request::Reassign { partitions, .. } => Reply::Reassign(vec![outcome; partitions.len()]),
        Request::ElectLeaders { partitions, .. } => Reply::ElectLeaders(Ok(partitions
            .into_iter()
            .flatten()
            .map(|one| (one, outcome.clone()))
            .collect())),
        Request::Security(changes) => Reply::Security(vec![outcome.and(Ok(Vec::new())); changes.len()]),
        Request::Queues(changes) => Reply::AlterConfigs(vec![outcome; changes.len()]),
        Request::AlterQuotas { changes, .. } => Reply::AlterQuotas(vec![outcome; changes.len()]),
        Request::Operation(_) => Reply::Operation(outcome.and(Ok(Report::LogDir(LogDir::default())))),
        Request::NewProducerId => Reply::NewProducerId(outcome.and(Ok((ProducerId(1), ProducerEpoch(0))))),
        Request::Group(request) if refuses => Reply::Group(request.refused(GroupError::NotCoordinator)),
        Request::Group(GroupRequest::ConsumerHeartbeat(beat) | GroupRequest::ShareHeartbeat(beat)) => {
            let state = MemberState { epoch: beat.epoch, assigned: beat.owned, ..MemberState::default() };
            Reply::Group(GroupReply::ConsumerHeartbeat(Ok(state)))
        }
        Request::Group(request) => Reply::Group(request.refused(GroupError::UnknownGroup)),
        Request::Transaction(TxnRequest::Mark(_, all)) => {
            Reply::Transaction(Ok(TxnReply::Marked(vec![Err(TxnError::InvalidState); all.len()])))
        }
        Request::Transaction(TxnRequest::Describe(ids)) => {
            Reply::Transaction(Ok(TxnReply::Described(vec![Err(TxnError::NotFound); ids.len()])))
        }
        Request::Transaction(_) | Request::TxnOffsets(_) => Reply::Transaction(Err(TxnError::Fenced)),
        request => panic!("no client may cause {request:?}"),
    }
}
