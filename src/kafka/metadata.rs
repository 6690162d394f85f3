//! Handles the discovery APIs: ApiVersions, Metadata and DescribeCluster. The shard answers them from its own copy of
//! the cluster metadata. Only automatic topic creation needs the control core.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use highwater_metadata::collect::Collect as _;
use highwater_shards::front::Cx;
use highwater_shards::ids::{PartitionIndex, TopicId};

use super::api::ApiKey;
use super::coordinator::create;
use super::errors::ErrorCode;
use super::features;
use super::listed_brokers::{is_needed, may_be_librdkafka};
use super::listener::Listener;
use super::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
use super::messages::cluster::{DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse};
use super::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic,
};
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::route::Brokers;
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};
use highwater_metadata::declarations::{AUTO_CREATE, AUTO_CREATE_PARTITIONS};
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::request::{NewTopic, Refusal, Reply};
use highwater_metadata::slots::{is_internal, new_internal_topic};
use highwater_metadata::topic_name;
use highwater_metadata::wildcards::matches;

/// Answers ApiVersions, and notes in `lists_stopped` what the client's software needs.
pub(super) fn api_versions(
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
    lists_stopped: &mut bool,
) -> Result<ResponseParts, DecodeError> {
    let request: ApiVersionsRequest = header.body(r)?;
    *lists_stopped = may_be_librdkafka(&request.client_software_name);
    let api_keys = ApiKey::ALL.iter().copied().map(version_range).collect();
    Ok(header.answer(&ApiVersionsResponse { api_keys, ..features::describe(image) }))
}

/// Answers an ApiVersions request whose version is too new. The response lists the
/// supported versions of ApiVersions itself, in the oldest encoding (KIP-511).
pub(super) fn api_versions_unsupported(kafka: &mut Kafka, header: RequestContext) -> ResponseParts {
    kafka.stats.error(ApiKey::ApiVersions, ErrorCode::UnsupportedVersion);
    let oldest = RequestContext { v: ApiKey::ApiVersions.version(0), ..header };
    oldest.answer(&ApiVersionsResponse {
        error_code: ErrorCode::UnsupportedVersion.wire(),
        api_keys: vec![version_range(ApiKey::ApiVersions)],
        ..ApiVersionsResponse::default()
    })
}

fn version_range(api: ApiKey) -> ApiVersion {
    ApiVersion { api_key: api.wire(), min_version: api.version_min(), max_version: api.version_max() }
}

/// A Metadata request whose missing topics are being created.
#[derive(Debug)]
pub(super) struct PendingAutoCreate {
    request: MetadataRequest,
    creating: Vec<String>,
    /// The missing topics that the client is not allowed to create.
    refused: BTreeMap<String, Refusal>,
}

pub(super) fn start(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingAutoCreate>, DecodeError> {
    let request: MetadataRequest = header.body(r)?;
    let may_create = cx.view.agreed_as(AUTO_CREATE).unwrap_or(kafka.config.auto_create_topics)
        && request.allow_auto_topic_creation;
    let mut creating = if may_create { missing(&request, cx.view) } else { Vec::new() };
    let mut refused = BTreeMap::new();
    creating.retain(|name| {
        if !kafka.allows(cx.view, header, Operation::Describe, Resource::Topic(name)) {
            return false;
        }
        let denied = kafka.authorize_topic_change(cx.view, header, Operation::Create, name).err();
        refused.extend(denied.map(|denied| (name.clone(), denied.into())));
        denied.is_none()
    });
    if creating.is_empty() {
        return Ok(RequestStep::Answer(answer(kafka, cx.view, header, &request, &refused)));
    }
    let topics = creating
        .iter()
        .map(|name| match name.as_str() {
            name if is_internal(name) => new_internal_topic(name, cx.view),
            _ => NewTopic {
                name: name.clone(),
                partitions: cx
                    .view
                    .agreed_as(AUTO_CREATE_PARTITIONS)
                    .or(Some(kafka.config.auto_create_partitions)),
                automatic: true,
                ..NewTopic::default()
            },
        })
        .collect();
    cx.ask(header.request_token(), create(topics));
    Ok(RequestStep::Wait(PendingAutoCreate { request, creating, refused }))
}

/// Returns the requested topic names that are valid, do not exist, and are not left to a mirror.
fn missing(request: &MetadataRequest, image: &Image) -> Vec<String> {
    let names = request.topics.iter().flatten().filter(|t| t.topic_id == TopicId::default());
    let names: BTreeSet<&str> = names.filter_map(|t| t.name.as_deref()).collect_tree();
    let creatable = |name: &&str| image.topic(name).is_none() && topic_name::check(name).is_ok();
    let mut missing: Vec<String> = names.into_iter().filter(creatable).map(str::to_owned).collect();
    for spec in &image.mirrors.specs {
        for pattern in &spec.topics {
            let is_wanted = |name: &String| matches(pattern, name) && spec.wants(name);
            if missing.iter().any(is_wanted) && !has_moved(image, &spec.name, pattern) {
                missing.retain(|name| !is_wanted(name));
            }
        }
    }
    missing
}

/// Whether a mirror has copies that match `pattern`, and has promoted them all. New topics then begin in this cluster.
fn has_moved(image: &Image, mirror: &str, pattern: &str) -> bool {
    let copies = image.mirrors.copies_of(mirror).filter_map(|(id, _)| image.topic_by_id(*id));
    let mut matching = copies.filter(|topic| matches(pattern, &topic.name)).peekable();
    matching.peek().is_some() && matching.all(|topic| !image.mirrors.is_read_only(topic.id))
}

pub(super) fn on_reply(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    waiting: PendingAutoCreate,
    reply: Reply,
) -> ResponseParts {
    let Reply::CreateTopics(results) = reply else { unreachable!("the reply is that of the request's name") };
    assert_eq!(results.len(), waiting.creating.len(), "one result for each topic");
    let refused =
        waiting.creating.into_iter().zip(results).filter_map(|(name, result)| Some((name, result.err()?)));
    answer(kafka, image, header, &waiting.request, &refused.chain(waiting.refused).collect_tree())
}

fn answer(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    request: &MetadataRequest,
    refused: &BTreeMap<String, Refusal>,
) -> ResponseParts {
    let brokers = Brokers { image, local_node: kafka.config.node };
    let listener = &kafka.config.listener(header.conn).clone();
    let operations = |kafka: &Kafka, name: &str| {
        kafka.operations_if(request.include_topic_authorized_operations, image, header, Resource::Topic(name))
    };
    let describe = |kafka: &Kafka, topic: &Topic| MetadataResponseTopic {
        name: Some(topic.name.clone()),
        topic_id: topic.id,
        is_internal: header.v.number > 0 && is_internal(&topic.name),
        partitions: (0..)
            .take(topic.partitions.len())
            .map(|at| partition(brokers, listener, topic, at))
            .collect(),
        topic_authorized_operations: operations(kafka, &topic.name),
        ..MetadataResponseTopic::default()
    };
    let listed = request.topics.as_ref().filter(|topics| header.v.number > 0 || !topics.is_empty());
    let topics: Vec<MetadataResponseTopic> = match listed {
        None => image
            .topics()
            .filter(|topic| kafka.allows(image, header, Operation::Describe, Resource::Topic(&topic.name)))
            .map(|topic| describe(kafka, topic))
            .collect(),
        // A topic that is named several times is described once, so the
        // answer cannot be larger than the description of all topics.
        Some(topics) => distinct_topics(topics)
            .map(|asked| match find(kafka, header, asked, image, refused) {
                Ok(topic) => describe(kafka, topic),
                Err(code) => {
                    kafka.stats.error(ApiKey::Metadata, code);
                    let name = asked.name.as_deref().map(Arc::from);
                    MetadataResponseTopic {
                        error_code: code.wire(),
                        name: if header.v.number >= 12 { name } else { Some(name.unwrap_or_default()) },
                        topic_id: asked.topic_id,
                        topic_authorized_operations: asked
                            .name
                            .as_deref()
                            .map_or(i32::MIN, |name| operations(kafka, name)),
                        ..MetadataResponseTopic::default()
                    }
                }
            })
            .collect(),
    };
    // Clients refuse an empty list.
    let lists_stopped = header.lists_stopped
        || !image.nodes.values().any(|node| node.is_active() && Brokers::listens(node, listener));
    let named = topics.iter().filter_map(|topic| image.topic_by_id(topic.topic_id));
    let nodes = image.nodes.values().filter(|node| lists_stopped || is_needed(node, image, named.clone()));
    let nodes = nodes.filter(|node| kafka.listed.names(node, header.arrived));
    let response = MetadataResponse {
        brokers: nodes
            .flat_map(|node| {
                Brokers::of(node, kafka.config.listener(header.conn)).map(|(node_id, at)| {
                    MetadataResponseBroker {
                        node_id,
                        host: at.host.clone(),
                        port: at.port.into(),
                        rack: node.rack.clone(),
                    }
                })
            })
            .collect(),
        cluster_id: Some(image.cluster_id.clone()),
        controller_id: brokers.controller_for(kafka.config.listener(header.conn)).unwrap_or(-1),
        topics,
        cluster_authorized_operations: kafka.operations_if(
            request.include_cluster_authorized_operations,
            image,
            header,
            Resource::Cluster,
        ),
        ..MetadataResponse::default()
    };
    header.answer(&response)
}

fn distinct_topics(topics: &[MetadataRequestTopic]) -> impl Iterator<Item = &MetadataRequestTopic> {
    let mut seen = BTreeSet::new();
    topics.iter().filter(move |t| {
        seen.insert((t.topic_id, t.name.as_deref().filter(|_| t.topic_id == TopicId::default())))
    })
}

fn find<'i>(
    kafka: &Kafka,
    header: &RequestContext,
    asked: &MetadataRequestTopic,
    image: &'i Image,
    refused: &BTreeMap<String, Refusal>,
) -> Result<&'i Topic, ErrorCode> {
    let found = match (&asked.name, asked.topic_id) {
        (None, TopicId(0)) => Err(ErrorCode::InvalidRequest),
        (Some(name), TopicId(0)) => match (image.topic(name), refused.get(name)) {
            (Some(topic), _) => Ok(&**topic),
            (None, Some(refusal)) => Err(refusal.why.into()),
            (None, None) if topic_name::check(name).is_err() => Err(ErrorCode::InvalidTopic),
            (None, None) => Err(ErrorCode::UnknownTopicOrPartition),
        },
        (_, id) => image.topic_by_id(id).map(Arc::as_ref).ok_or(ErrorCode::UnknownTopicId),
    };
    if let Some(name) = found.ok().map(|topic| &*topic.name).or(asked.name.as_deref()) {
        kafka.authorize(image, header, Operation::Describe, Resource::Topic(name))?;
    }
    found
}

fn partition(
    brokers: Brokers<'_>,
    listener: &Listener,
    topic: &Topic,
    index: u32,
) -> MetadataResponsePartition {
    let id = topic.partition_id(PartitionIndex(index));
    let state = topic.partition(id.index).expect("the caller counts the partitions");
    let leader = brokers
        .leader(state)
        .filter(|node| brokers.image.nodes.get(node).is_some_and(|node| Brokers::listens(node, listener)));
    let replicas = |nodes: &[_]| nodes.iter().map(|&node| brokers.broker_id_of(node, id)).collect();
    let offline: Vec<_> = state.replicas.iter().copied().filter(|&node| !brokers.serves(node)).collect();
    MetadataResponsePartition {
        error_code: if leader.is_some() { ErrorCode::None } else { ErrorCode::LeaderNotAvailable }.wire(),
        partition_index: i32::try_from(index).unwrap_or(i32::MAX),
        leader_id: leader.map_or(-1, |node| brokers.broker_id_of(node, id)),
        leader_epoch: state.leader_epoch.wire(),
        replica_nodes: replicas(&state.replicas),
        isr_nodes: replicas(&state.isr),
        offline_replicas: replicas(&offline),
    }
}

/// The DescribeCluster endpoint type that selects brokers rather than controllers (KIP-919).
const ENDPOINTS_OF_BROKERS: i8 = 1;
const ENDPOINTS_OF_CONTROLLERS: i8 = 2;

pub(super) fn describe_cluster(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<ResponseParts, DecodeError> {
    let request: DescribeClusterRequest = header.body(r)?;
    let brokers = Brokers { image, local_node: kafka.config.node };
    if request.endpoint_type != ENDPOINTS_OF_BROKERS {
        let code = match request.endpoint_type {
            ENDPOINTS_OF_CONTROLLERS => ErrorCode::MismatchedEndpointType,
            _ => ErrorCode::UnsupportedEndpointType,
        };
        return Ok(header.answer(&DescribeClusterResponse {
            error_code: kafka.error_code(header, code),
            error_message: Some("this is a broker: ask for the endpoints of brokers (type 1)".to_owned()),

            ..DescribeClusterResponse::default()
        }));
    }
    let shown = image.nodes.values().filter(|node| request.include_fenced_brokers || !node.fenced);
    Ok(header.answer(&DescribeClusterResponse {
        cluster_id: image.cluster_id.clone(),
        controller_id: brokers.controller_for(kafka.config.listener(header.conn)).unwrap_or(-1),
        brokers: shown
            .flat_map(|node| {
                Brokers::of(node, kafka.config.listener(header.conn)).map(|(broker_id, at)| {
                    DescribeClusterBroker {
                        broker_id,
                        host: at.host.clone(),
                        port: at.port.into(),
                        rack: node.rack.clone(),
                        is_fenced: node.fenced,
                    }
                })
            })
            .collect(),
        cluster_authorized_operations: kafka.operations_if(
            request.include_cluster_authorized_operations,
            image,
            header,
            Resource::Cluster,
        ),
        ..DescribeClusterResponse::default()
    }))
}
