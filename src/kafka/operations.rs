//! The APIs for node administration. This module implements DescribeQuorum and UnregisterBroker, and passes the other
//! APIs on to [`log_dirs`] and [`features`]. Each request waits for one reply from the control core.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use highwater_metadata::image::Image;
use highwater_metadata::operation::{NodeOperation, Quorum, QuorumMember, Report};
use highwater_metadata::request::{Refusal, Reply, Request, Why};
use highwater_shards::front::Cx;

use super::api::ApiKey;
use super::errors::ErrorCode;
use super::messages::controller::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, PartitionData, ReplicaState, TopicData,
    UnregisterBrokerRequest, UnregisterBrokerResponse, UpdateFeaturesRequest,
};
use super::messages::log_dirs::{AlterReplicaLogDirsRequest, DescribeLogDirsRequest};
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::route::Brokers;
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader, Uuid};
use super::{features, log_dirs};

/// The topic name that Kafka's tools use for the metadata log.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// A request that waits for the control core.
#[derive(Debug)]
pub(super) enum PendingNodeOperation {
    DescribeLogDirs(DescribeLogDirsRequest),
    AlterLogDirs(AlterReplicaLogDirsRequest),
    Quorum(DescribeQuorumRequest),
    Unregister(UnregisterBrokerRequest),
    Features(UpdateFeaturesRequest),
}

pub(super) fn start(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingNodeOperation>, DecodeError> {
    let waiting = match header.api {
        ApiKey::DescribeLogDirs => PendingNodeOperation::DescribeLogDirs(header.body(r)?),
        ApiKey::AlterReplicaLogDirs => PendingNodeOperation::AlterLogDirs(header.body(r)?),
        ApiKey::DescribeQuorum => PendingNodeOperation::Quorum(header.body(r)?),
        ApiKey::UnregisterBroker => PendingNodeOperation::Unregister(header.body(r)?),
        ApiKey::UpdateFeatures => PendingNodeOperation::Features(header.body(r)?),
        other => unreachable!("{other:?} is dispatched elsewhere"),
    };
    Ok(match request(kafka, cx.view, header, &waiting) {
        Ok(Some(request)) => {
            cx.ask(header.request_token(), request);
            RequestStep::Wait(waiting)
        }
        known => RequestStep::Answer(answer(kafka, cx.view, header, waiting, known.map(|_| Report::Done))),
    })
}

/// Translates the client's request into one for the control core. Returns `None` if there is nothing to do.
fn request(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    waiting: &PendingNodeOperation,
) -> Result<Option<Request>, Refusal> {
    Ok(Some(Request::Operation(match waiting {
        PendingNodeOperation::DescribeLogDirs(_) => NodeOperation::DescribeLogDir,
        PendingNodeOperation::AlterLogDirs(_) => {
            kafka.authorize(image, header, Operation::Alter, Resource::Cluster)?;
            NodeOperation::DescribeLogDir
        }
        PendingNodeOperation::Quorum(_) => NodeOperation::DescribeQuorum,
        PendingNodeOperation::Unregister(UnregisterBrokerRequest { broker_id }) => {
            let node = Brokers { image, local_node: kafka.config.node }.node(*broker_id);
            let unknown =
                || Refusal::new(Why::UnknownNode, format!("broker {broker_id} is not in the cluster"));
            NodeOperation::Remove(node.filter(|node| image.nodes.contains_key(node)).ok_or_else(unknown)?)
        }
        PendingNodeOperation::Features(request) => return features::update(image, request),
    })))
}

pub(super) fn on_reply(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    waiting: PendingNodeOperation,
    reply: Reply,
) -> ResponseParts {
    let result = match reply {
        Reply::Operation(result) => result,
        Reply::SetFeatureLevel(result) => result.map(|()| Report::Done),
        _ => unreachable!("the reply is that of the request's name"),
    };
    answer(kafka, image, header, waiting, result)
}

fn answer(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    waiting: PendingNodeOperation,
    result: Result<Report, Refusal>,
) -> ResponseParts {
    let (report, (error_code, error_message)) = match result {
        Ok(report) => (Some(report), (ErrorCode::None.wire(), None)),
        Err(refusal) => (None, kafka.refuse(header, refusal)),
    };
    let dir = match &report {
        Some(Report::LogDir(dir)) => Ok(dir),
        _ => Err(error_code),
    };
    match (waiting, &report) {
        (PendingNodeOperation::DescribeLogDirs(request), _) => {
            header.answer(&log_dirs::describe(image, &request, dir))
        }
        (PendingNodeOperation::AlterLogDirs(request), _) => {
            header.answer(&log_dirs::alter(image, request, dir))
        }
        (PendingNodeOperation::Quorum(request), Some(Report::Quorum(quorum))) => {
            header.answer(&describe_quorum(Brokers { image, local_node: kafka.config.node }, request, quorum))
        }
        (PendingNodeOperation::Quorum(_), _) => {
            header.answer(&DescribeQuorumResponse { error_code, error_message, ..Default::default() })
        }
        (PendingNodeOperation::Unregister(_), _) => {
            header.answer(&UnregisterBrokerResponse { throttle_time_ms: 0, error_code, error_message })
        }
        (PendingNodeOperation::Features(request), _) => {
            header.answer(&features::updated(request, error_code, error_message))
        }
    }
}

fn describe_quorum(
    brokers: Brokers<'_>,
    request: DescribeQuorumRequest,
    quorum: &Quorum,
) -> DescribeQuorumResponse {
    let is_metadata_log = matches!(&request.topics[..], [topic] if topic.topic_name == METADATA_TOPIC && topic.partitions.iter().map(|p| p.partition_index).eq([0]));
    let members = |votes| quorum.members.iter().filter(move |member| member.is_voter == votes);
    let state = |member: &QuorumMember| ReplicaState {
        replica_id: brokers.id(member.node),
        replica_directory_id: Uuid(brokers.image.nodes.get(&member.node).map_or(0, |info| info.disk.0)),
        log_end_offset: member.log_end.map_or(-1, u64::cast_signed),
        last_fetch_timestamp: member.heard_ms.unwrap_or(-1),
        last_caught_up_timestamp: member
            .heard_ms
            .filter(|_| member.log_end >= Some(quorum.committed))
            .unwrap_or(-1),
    };
    let partition = |partition_index| {
        let bare = |code: ErrorCode| PartitionData {
            partition_index,
            error_code: code.wire(),
            error_message: None,
            ..PartitionData::default()
        };
        match quorum.leader {
            _ if !is_metadata_log => bare(ErrorCode::UnknownTopicOrPartition),
            None => bare(ErrorCode::NotLeaderOrFollower),
            Some(leader) => PartitionData {
                leader_id: brokers.id(leader),
                leader_epoch: i32::try_from(quorum.term).unwrap_or(i32::MAX),
                high_watermark: quorum.committed.cast_signed(),
                current_voters: members(true).map(state).collect(),
                observers: members(false).map(state).collect(),
                ..bare(ErrorCode::None)
            },
        }
    };
    let topics = request.topics.into_iter().map(|topic| TopicData {
        partitions: topic.partitions.iter().map(|p| partition(p.partition_index)).collect(),
        topic_name: topic.topic_name,
    });
    let voters =
        members(true).filter(|_| is_metadata_log).filter_map(|member| brokers.image.nodes.get(&member.node));
    let nodes = voters.map(|info| Node {
        node_id: brokers.id(info.id),
        listeners: vec![Listener {
            name: "CONTROLLER".to_owned(),
            host: info.cluster.host.clone(),
            port: info.cluster.port,
        }],
    });
    DescribeQuorumResponse { topics: topics.collect(), nodes: nodes.collect(), ..Default::default() }
}
