//! Consumer groups: translates requests from members and tools into coordinator requests, and the coordinator's replies
//! into responses. The coordinator runs on a node's control core.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use highwater_shards::front::Cx;

use super::api::ApiKey;
use super::errors::ErrorCode;
use super::messages::consumer_describe::ConsumerGroupDescribeRequest;
use super::messages::coordinator::FindCoordinatorRequest;
use super::messages::groups::*;
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::route::find_partition;
use super::security::groups::{authorize, permitted, redact, then_denied};
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};
use super::{consumers, coordinator};
use highwater_metadata::groups::request::{
    Caller, ClassicGroupDescription, CommitOffsets, Committed, DepartingMember, FetchOffsets, FetchedOffsets,
    GroupError, GroupListEntry, GroupReply, GroupRequest, Join, JoinRefused, Joined, ListFilter, Sync,
    Synced,
};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Reply, Request};

/// A group's committed offsets, and the partitions that have pending transactional offset commits.
type OffsetFetchResult = Result<(FetchedOffsets, BTreeSet<(String, i32)>), GroupError>;

/// Copies bytes that the coordinator keeps. A slice would keep the whole request in memory, and with it a part of the
/// shard's memory for requests.
fn detached(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// A request that waits for the coordinator, with the data needed to build its response.
#[derive(Debug)]
pub(super) enum PendingGroupRequest {
    Find(FindCoordinatorRequest),
    Join,
    Sync,
    Heartbeat,
    ConsumerHeartbeat,
    /// A heartbeat that is delayed so that it can be batched with others. Holds the unsent request, and the variant
    /// that replaces `Held` once the request is sent.
    Held(Box<(GroupRequest, PendingGroupRequest)>),
    Leave(Vec<MemberIdentity>),
    /// An OffsetCommit, with its partial response. The coordinator's error code is copied to each partition that has
    /// not already failed.
    Commit(OffsetCommitResponse),
    /// An OffsetFetch. Each requested group is paired with the coordinator's reply, which is `None` until it arrives.
    Fetch(Vec<(OffsetFetchRequestGroup, Option<OffsetFetchResult>)>),
    /// An OffsetDelete, with its unfinished response. The coordinator's reply fills in the response entries that have
    /// no error yet.
    DeleteOffsets(OffsetDeleteResponse),
    List,
    Describe(DescribeGroupsRequest),
    DescribeConsumers(ConsumerGroupDescribeRequest),
    Delete(DeleteGroupsRequest),
}

impl PendingGroupRequest {
    pub fn is_held(&self) -> bool {
        matches!(self, Self::Held(_))
    }

    /// If a heartbeat is being held for batching, sends it to the coordinator now.
    pub fn release(&mut self, cx: &mut Cx<'_, Kafka>, header: &RequestContext) {
        *self = match std::mem::replace(self, Self::Heartbeat) {
            Self::Held(held) => {
                let (request, waiting) = *held;
                cx.ask(header.request_token(), Request::Group(request));
                waiting
            }
            sent => sent,
        };
    }
}

fn committed(partition: OffsetCommitRequestPartition) -> Committed {
    Committed {
        offset: partition.committed_offset,
        leader_epoch: partition.committed_leader_epoch,
        metadata: partition.committed_metadata.unwrap_or_default(),
    }
}

/// Starts handling a request to any of the group APIs. `peer` and `client_id` identify the client.
pub(super) fn start(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
    (peer, client_id): (SocketAddr, Option<&str>),
) -> Result<RequestStep<PendingGroupRequest>, DecodeError> {
    let (waiting, mut request) = match header.api {
        ApiKey::FindCoordinator => {
            return Ok(coordinator::find(kafka, cx, header, r)?.map(PendingGroupRequest::Find));
        }
        ApiKey::JoinGroup => {
            let request: JoinGroupRequest = header.body(r)?;
            let join = Join {
                group: request.group_id,
                member: request.member_id,
                instance: request.group_instance_id,
                client_id: client_id.unwrap_or_default().to_owned(),
                client_host: format!("/{}", peer.ip()),
                session_timeout_ms: request.session_timeout_ms,
                rebalance_timeout_ms: match header.v.number {
                    0 => request.session_timeout_ms,
                    _ => request.rebalance_timeout_ms,
                },
                protocol_type: request.protocol_type,
                protocols: request.protocols.into_iter().map(|p| (p.name, detached(&p.metadata))).collect(),
                needs_id: header.v.number >= 4,
                may_skip_assignment: header.v.number >= 9,
            };
            (PendingGroupRequest::Join, GroupRequest::Join(Box::new(join)))
        }
        ApiKey::SyncGroup => {
            let request: SyncGroupRequest = header.body(r)?;
            if header.v.number >= 5 && (request.protocol_type.is_none() || request.protocol_name.is_none()) {
                let error_code = code_of(kafka, header, Err(GroupError::InconsistentProtocol));
                let response = SyncGroupResponse { error_code, ..SyncGroupResponse::default() };
                return Ok(RequestStep::Answer(header.answer(&response)));
            }
            let sync = Sync {
                caller: Caller {
                    group: request.group_id,
                    generation: request.generation_id,
                    member: request.member_id,
                    instance: request.group_instance_id,
                },
                protocol_type: request.protocol_type,
                protocol: request.protocol_name,
                assignments: request
                    .assignments
                    .into_iter()
                    .map(|a| (a.member_id, detached(&a.assignment)))
                    .collect(),
            };
            (PendingGroupRequest::Sync, GroupRequest::Sync(Box::new(sync)))
        }
        ApiKey::Heartbeat => {
            let request: HeartbeatRequest = header.body(r)?;
            let caller = Caller {
                group: request.group_id,
                generation: request.generation_id,
                member: request.member_id,
                instance: request.group_instance_id,
            };
            (PendingGroupRequest::Heartbeat, GroupRequest::Heartbeat(caller))
        }
        ApiKey::ConsumerGroupHeartbeat => {
            match consumers::heartbeat(header, header.body(r)?, peer, client_id) {
                Ok(beat) => {
                    (PendingGroupRequest::ConsumerHeartbeat, GroupRequest::ConsumerHeartbeat(Box::new(beat)))
                }
                Err((code, words)) => {
                    let response = consumers::refused(kafka.error_code(header, code), words);
                    return Ok(RequestStep::Answer(header.answer(&response)));
                }
            }
        }
        ApiKey::ConsumerGroupDescribe => {
            let mut request: ConsumerGroupDescribeRequest = header.body(r)?;
            r.check_repeats(request.group_ids.iter())?;
            let describe = GroupRequest::DescribeConsumers {
                groups: permitted(kafka, cx.view, header, Operation::Describe, &mut request.group_ids),
            };
            (PendingGroupRequest::DescribeConsumers(request), describe)
        }
        ApiKey::LeaveGroup => {
            let request: LeaveGroupRequest = header.body(r)?;
            let members = match header.v.number {
                ..=2 => vec![MemberIdentity { member_id: request.member_id, ..MemberIdentity::default() }],
                _ => request.members,
            };
            let leaving = |m: &MemberIdentity| DepartingMember {
                member: m.member_id.clone(),
                instance: m.group_instance_id.clone(),
            };
            let leave = GroupRequest::Leave {
                group: request.group_id,
                members: members.iter().map(leaving).collect(),
            };
            (PendingGroupRequest::Leave(members), leave)
        }
        ApiKey::OffsetCommit => return commit(kafka, cx, header, header.body(r)?),
        ApiKey::OffsetFetch => return fetch(kafka, cx, header, r),
        ApiKey::OffsetDelete => {
            let request: OffsetDeleteRequest = header.body(r)?;
            let (mut response, mut topics) = (OffsetDeleteResponse::default(), Vec::new());
            for OffsetDeleteRequestTopic { name, partitions } in request.topics {
                let denied = kafka.authorize(cx.view, header, Operation::Read, Resource::Topic(&name)).err();
                let error = denied.map_or(ErrorCode::UnknownTopicOrPartition, ErrorCode::from);
                let known = |p: &OffsetDeleteRequestPartition| {
                    denied.is_none() && find_partition(cx.view, &name, p.partition_index).is_ok()
                };
                let partition = |p: &OffsetDeleteRequestPartition| OffsetDeleteResponsePartition {
                    partition_index: p.partition_index,
                    error_code: if known(p) { 0 } else { error.wire() },
                };
                let indexes = partitions.iter().filter(|p| known(p)).map(|p| p.partition_index).collect();
                topics.push((name.clone(), indexes));
                // Kafka leaves out a topic of which nothing was asked, if it exists.
                if !partitions.is_empty() || denied.is_some() || cx.view.topic(&name).is_none() {
                    let partitions = partitions.iter().map(partition).collect();
                    response.topics.push(OffsetDeleteResponseTopic { name, partitions });
                }
            }
            (
                PendingGroupRequest::DeleteOffsets(response),
                GroupRequest::DeleteOffsets { group: request.group_id, topics },
            )
        }
        ApiKey::ListGroups => {
            let request: ListGroupsRequest = header.body(r)?;
            let filter = ListFilter { states: request.states_filter, types: request.types_filter };
            (PendingGroupRequest::List, GroupRequest::List(filter))
        }
        ApiKey::DescribeGroups => {
            let mut request: DescribeGroupsRequest = header.body(r)?;
            r.check_repeats(request.groups.iter())?;
            let describe = GroupRequest::Describe {
                groups: permitted(kafka, cx.view, header, Operation::Describe, &mut request.groups),
            };
            (PendingGroupRequest::Describe(request), describe)
        }
        ApiKey::DeleteGroups => {
            let mut request: DeleteGroupsRequest = header.body(r)?;
            let delete = GroupRequest::Delete {
                groups: permitted(kafka, cx.view, header, Operation::Delete, &mut request.groups_names),
            };
            (PendingGroupRequest::Delete(request), delete)
        }
        api => unreachable!("{api:?} is not about groups"),
    };
    if let Err(error) = authorize(kafka, cx.view, header, &mut request) {
        return Ok(on_reply(kafka, cx.view, header, 0, waiting, Reply::Group(request.refused(error))));
    }
    if let Some(until) = kafka.heartbeats.hold_until(cx.now, &request) {
        cx.set_timer(header.request_token(), until);
        return Ok(RequestStep::Wait(PendingGroupRequest::Held(Box::new((request, waiting)))));
    }
    cx.ask(header.request_token(), Request::Group(request));
    Ok(RequestStep::Wait(waiting))
}

/// Starts an OffsetCommit. Nonexistent partitions are rejected here; the rest go to the coordinator.
fn commit(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    request: OffsetCommitRequest,
) -> Result<RequestStep<PendingGroupRequest>, DecodeError> {
    let mut response = OffsetCommitResponse::default();
    let mut topics = Vec::new();
    let may_commit = kafka.authorize(cx.view, header, Operation::Read, Resource::Group(&request.group_id));
    for topic in request.topics {
        let denied = may_commit
            .and_then(|()| kafka.authorize(cx.view, header, Operation::Read, Resource::Topic(&topic.name)))
            .err();
        let is_known = denied.is_none() && cx.view.topic(&topic.name).is_some();
        let mut answered =
            OffsetCommitResponseTopic { name: topic.name.clone(), ..OffsetCommitResponseTopic::default() };
        let mut partitions = Vec::new();
        for asked in topic.partitions {
            let partition_index = asked.partition_index;
            let is_long = asked
                .committed_metadata
                .as_ref()
                .is_some_and(|text| text.chars().count() > kafka.config.offset_metadata_max);
            let code = match find_partition(cx.view, &topic.name, partition_index) {
                Err(code) => code,
                Ok(_) if is_long => ErrorCode::OffsetMetadataTooLarge,
                Ok(_) => ErrorCode::None,
            };
            let code = denied.map_or(code, ErrorCode::from);
            if code == ErrorCode::None {
                partitions.push((partition_index, committed(asked)));
            }
            let error_code = kafka.error_code(header, code);
            answered.partitions.push(OffsetCommitResponsePartition { partition_index, error_code });
        }
        if !partitions.is_empty() {
            topics.push((topic.name, partitions));
        }
        // Kafka leaves out a topic of which nothing was asked.
        if !is_known || !answered.partitions.is_empty() {
            response.topics.push(answered);
        }
    }
    if topics.is_empty() {
        return Ok(RequestStep::Answer(header.answer(&response)));
    }
    let caller = Caller {
        group: request.group_id,
        generation: request.generation_id_or_member_epoch,
        member: request.member_id,
        instance: request.group_instance_id,
    };
    let commit = CommitOffsets { caller, topics, knows_missing_groups: header.v.number >= 9 };
    cx.ask(header.request_token(), Request::Group(GroupRequest::CommitOffsets(commit)));
    Ok(RequestStep::Wait(PendingGroupRequest::Commit(response)))
}

/// Starts an OffsetFetch, with one coordinator request per group.
fn fetch(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingGroupRequest>, DecodeError> {
    let request: OffsetFetchRequest = header.body(r)?;
    let groups = if header.v.number >= 8 {
        request.groups
    } else {
        let topics = |t: OffsetFetchRequestTopic| OffsetFetchRequestTopics {
            name: t.name,
            partition_indexes: t.partition_indexes,
        };
        vec![OffsetFetchRequestGroup {
            group_id: request.group_id,
            topics: request.topics.map(|all| all.into_iter().map(topics).collect()),
            ..OffsetFetchRequestGroup::default()
        }]
    };
    r.check_repeats(groups.iter().map(|group| &group.group_id))?;
    for topics in groups.iter().flat_map(|group| &group.topics) {
        r.check_repeats(
            topics.iter().flat_map(|t| t.partition_indexes.iter().map(|index| (index, &t.name))),
        )?;
    }
    let mut groups: Vec<_> = groups.into_iter().map(|group| (group, None)).collect();
    for (part, (group, result)) in groups.iter_mut().enumerate() {
        let partitions = |t: &OffsetFetchRequestTopics| (t.name.clone(), t.partition_indexes.clone());
        let topics = group.topics.as_ref().map(|topics| topics.iter().map(partitions).collect());
        let is_member = group.member_id.is_some() || group.member_epoch >= 0;
        let member = is_member.then(|| (group.member_id.clone().unwrap_or_default(), group.member_epoch));
        let fetch = FetchOffsets { group: group.group_id.clone(), topics, member };
        let mut request = if request.require_stable {
            GroupRequest::FetchStableOffsets(fetch)
        } else {
            GroupRequest::FetchOffsets(fetch)
        };
        match authorize(kafka, cx.view, header, &mut request) {
            Ok(()) => cx.ask(header.token(part), Request::Group(request)),
            Err(error) => *result = Some(Err(error)),
        }
    }
    if groups.iter().all(|(_, result)| result.is_some()) {
        return Ok(RequestStep::Answer(fetched(kafka, cx.view, header, groups)));
    }
    Ok(RequestStep::Wait(PendingGroupRequest::Fetch(groups)))
}

/// Handles the reply that a client's group request was waiting for.
///
/// An OffsetFetch gets one reply per group, and `part` is the group's position in the request.
pub(super) fn on_reply(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    part: usize,
    waiting: PendingGroupRequest,
    mut reply: Reply,
) -> RequestStep<PendingGroupRequest> {
    if let Reply::Group(reply) = &mut reply {
        redact(kafka, image, header, reply);
        if let GroupReply::List(Ok(groups)) = reply {
            groups.retain(|listed| {
                coordinator::lists(kafka, image, header, image.slot_of_group(&listed.group))
            });
        }
    }
    let reply = match (reply, waiting) {
        (_, PendingGroupRequest::Find(request)) => {
            return RequestStep::Answer(coordinator::answer(kafka, image, header, request));
        }
        (Reply::Group(reply), PendingGroupRequest::Fetch(mut groups)) => {
            groups[part].1 = Some(match reply {
                GroupReply::FetchOffsets(result) => result.map(|offsets| (offsets, BTreeSet::new())),
                GroupReply::UnstableOffsets(offsets, unstable) => Ok((offsets, unstable)),
                other => unreachable!("the reply is that of the request's name, not {other:?}"),
            });
            if groups.iter().any(|(_, result)| result.is_none()) {
                return RequestStep::Wait(PendingGroupRequest::Fetch(groups));
            }
            return RequestStep::Answer(fetched(kafka, image, header, groups));
        }
        (Reply::Group(reply), waiting) => (reply, waiting),
        (other, _) => unreachable!("the reply is that of the request's name, not {other:?}"),
    };
    let mut code = |result: Result<(), GroupError>| code_of(kafka, header, result);
    RequestStep::Answer(match reply {
        (GroupReply::Join(result), PendingGroupRequest::Join) => match result {
            Ok(joined) => header.answer(&joined_response(header, *joined)),
            Err(JoinRefused { error, member }) => header.answer(&JoinGroupResponse {
                error_code: code(Err(error)),
                protocol_name: (header.v.number < 7).then(String::new),
                // Another node has to look at the request.
                member_id: if error.is_about_coordinator() { String::new() } else { member },
                ..JoinGroupResponse::default()
            }),
        },
        (GroupReply::Sync(result), PendingGroupRequest::Sync) => header.answer(&match result {
            Ok(Synced { protocol_type, protocol, assignment }) => SyncGroupResponse {
                protocol_type: Some(protocol_type),
                protocol_name: Some(protocol),
                assignment,
                ..SyncGroupResponse::default()
            },
            Err(error) => SyncGroupResponse { error_code: code(Err(error)), ..SyncGroupResponse::default() },
        }),
        (GroupReply::Heartbeat(result), PendingGroupRequest::Heartbeat) => {
            header.answer(&HeartbeatResponse { error_code: code(result), ..HeartbeatResponse::default() })
        }
        (GroupReply::ConsumerHeartbeat(result), PendingGroupRequest::ConsumerHeartbeat) => {
            let answer = result.map_or_else(|e| consumers::refused(code(Err(e)), e), consumers::heard);
            header.answer(&answer)
        }
        (GroupReply::DescribeConsumers(results), PendingGroupRequest::DescribeConsumers(request)) => {
            let is_asked = request.include_authorized_operations;
            let with_operations = |group: String| {
                let operations = kafka.operations_if(is_asked, image, header, Resource::Group(&group));
                (group, operations)
            };
            let groups =
                request.group_ids.into_iter().map(with_operations).zip(then_denied(results)).collect();
            header.answer(&consumers::described(image, groups, |error| code_of(kafka, header, Err(error))))
        }
        (GroupReply::Leave(result), PendingGroupRequest::Leave(members)) => {
            let mut response = LeaveGroupResponse::default();
            match result {
                Err(error) => response.error_code = code(Err(error)),
                Ok(results) if header.v.number <= 2 => {
                    response.error_code = code(results.into_iter().next().unwrap_or(Ok(())));
                }
                Ok(results) => {
                    let member = |(member, result): (MemberIdentity, _)| MemberResponse {
                        member_id: member.member_id,
                        group_instance_id: member.group_instance_id,
                        error_code: code(result),
                    };
                    response.members = members.into_iter().zip(results).map(member).collect();
                }
            }
            header.answer(&response)
        }
        (GroupReply::CommitOffsets(result), PendingGroupRequest::Commit(mut response)) => {
            let error_code = code(result);
            let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            partitions.filter(|p| p.error_code == 0).for_each(|p| p.error_code = error_code);
            header.answer(&response)
        }
        (GroupReply::DeleteOffsets(result), PendingGroupRequest::DeleteOffsets(mut response)) => {
            match result {
                Err(error) => {
                    let error_code = code(Err(error));
                    response = OffsetDeleteResponse { error_code, ..OffsetDeleteResponse::default() };
                }
                Ok(results) => {
                    let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
                    for (partition, result) in partitions.filter(|p| p.error_code == 0).zip(results) {
                        partition.error_code = code(result);
                    }
                }
            }
            header.answer(&response)
        }
        (GroupReply::List(result), PendingGroupRequest::List) => {
            let mut response = ListGroupsResponse::default();
            match result {
                Err(error) => response.error_code = code(Err(error)),
                Ok(groups) => {
                    let listed = |group: GroupListEntry| ListedGroup {
                        group_id: group.group,
                        protocol_type: group.protocol_type,
                        group_state: group.state.to_owned(),
                        group_type: group.kind.to_owned(),
                    };
                    response.groups = groups.into_iter().map(listed).collect();
                }
            }
            header.answer(&response)
        }
        (GroupReply::Describe(results), PendingGroupRequest::Describe(request)) => {
            let is_asked = request.include_authorized_operations;
            let described = |(group_id, result): (String, Result<ClassicGroupDescription, GroupError>)| {
                let operations = kafka.operations_if(is_asked, image, header, Resource::Group(&group_id));
                let mut code = |result| code_of(kafka, header, result);
                // Those of the default stand for "not asked for".
                let group = DescribedGroup { group_id, ..DescribedGroup::default() };
                match result {
                    Ok(found) if found.state == "Dead" && header.v.number >= 6 => DescribedGroup {
                        error_code: code(Err(GroupError::UnknownGroup)),
                        error_message: Some(format!("Group {} not found.", group.group_id)),
                        group_state: "Dead".to_owned(),
                        ..group
                    },
                    Ok(found) => {
                        described_group(DescribedGroup { authorized_operations: operations, ..group }, found)
                    }
                    Err(error) => DescribedGroup { error_code: code(Err(error)), ..group },
                }
            };
            let groups = request.groups.into_iter().zip(then_denied(results)).map(described).collect();
            header.answer(&DescribeGroupsResponse { groups, ..DescribeGroupsResponse::default() })
        }
        (GroupReply::Delete(results), PendingGroupRequest::Delete(request)) => {
            let result = |(group_id, result)| DeletableGroupResult { group_id, error_code: code(result) };
            let results = request.groups_names.into_iter().zip(then_denied(results)).map(result).collect();
            header.answer(&DeleteGroupsResponse { results, ..DeleteGroupsResponse::default() })
        }
        (reply, _) => unreachable!("the reply is that of the request's name, not {reply:?}"),
    })
}

fn code_of(kafka: &mut Kafka, header: &RequestContext, result: Result<(), GroupError>) -> i16 {
    result.map_or_else(|error| kafka.error_code(header, error.into()), |()| 0)
}

fn joined_response(header: &RequestContext, joined: Joined) -> JoinGroupResponse {
    JoinGroupResponse {
        generation_id: joined.generation,
        protocol_type: (header.v.number >= 7).then_some(joined.protocol_type),
        protocol_name: Some(joined.protocol),
        leader: joined.leader,
        skip_assignment: joined.skip_assignment,
        member_id: joined.member,
        members: joined
            .members
            .into_iter()
            .map(|member| JoinGroupResponseMember {
                member_id: member.id,
                group_instance_id: member.instance,
                metadata: member.subscription,
            })
            .collect(),
        ..JoinGroupResponse::default()
    }
}

fn described_group(group: DescribedGroup, found: ClassicGroupDescription) -> DescribedGroup {
    let members = found.members.into_iter().map(|member| DescribedGroupMember {
        member_id: member.id,
        group_instance_id: member.instance,
        client_id: member.client_id,
        client_host: member.client_host,
        member_metadata: member.subscription,
        member_assignment: member.assignment,
    });
    DescribedGroup {
        group_state: found.state.to_owned(),
        protocol_type: found.protocol_type,
        protocol_data: found.protocol,
        members: members.collect(),
        ..group
    }
}

/// Builds an OffsetFetch response. A group's error is repeated on each requested partition, because some clients check
/// only partition errors.
fn fetched(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    groups: Vec<(OffsetFetchRequestGroup, Option<OffsetFetchResult>)>,
) -> ResponseParts {
    let mut all = Vec::new();
    for (asked, result) in groups {
        let result = result.expect("the request has all of its replies");
        let error_code = code_of(kafka, header, result.as_ref().map(|_| ()).map_err(|error| *error));
        let (offsets, unstable) = result.unwrap_or_default();
        let mut offsets: Vec<_> =
            offsets.into_iter().map(|(name, partitions)| (name, partitions, 0)).collect();
        for OffsetFetchRequestTopics { name, partition_indexes } in asked.topics.into_iter().flatten() {
            let error_code = match error_code {
                0 if kafka.authorize(image, header, Operation::Describe, Resource::Topic(&name)).is_ok() => {
                    continue;
                }
                0 => code_of(kafka, header, Err(GroupError::TopicDenied)),
                of_group => of_group,
            };
            offsets.push((
                name,
                partition_indexes.into_iter().map(|index| (index, None)).collect(),
                error_code,
            ));
        }
        let partition =
            |topic: &String, (partition_index, committed): (i32, Option<Committed>), error_code| {
                let is_stable = error_code != 0
                    || unstable.is_empty()
                    || !unstable.contains(&(topic.clone(), partition_index));
                let error_code = if is_stable { error_code } else { ErrorCode::UnstableOffsetCommit.wire() };
                let nothing = Committed { offset: -1, leader_epoch: -1, metadata: String::new() };
                let Committed { offset, leader_epoch, metadata } =
                    committed.filter(|_| is_stable).unwrap_or(nothing);
                OffsetFetchResponsePartitions {
                    partition_index,
                    committed_offset: offset,
                    committed_leader_epoch: leader_epoch,
                    metadata: Some(metadata),
                    error_code,
                }
            };
        let topic = |(name, partitions, error_code): (String, Vec<_>, i16)| OffsetFetchResponseTopics {
            partitions: partitions.into_iter().map(|offset| partition(&name, offset, error_code)).collect(),
            name,
        };
        let topics = offsets.into_iter().map(topic).collect();
        all.push(OffsetFetchResponseGroup { group_id: asked.group_id, topics, error_code });
    }
    if header.v.number >= 8 {
        return header.answer(&OffsetFetchResponse { groups: all, ..OffsetFetchResponse::default() });
    }
    let OffsetFetchResponseGroup { topics, error_code, .. } = all.remove(0);
    let partition = |p: OffsetFetchResponsePartitions| OffsetFetchResponsePartition {
        partition_index: p.partition_index,
        committed_offset: p.committed_offset,
        committed_leader_epoch: p.committed_leader_epoch,
        metadata: p.metadata,
        error_code: p.error_code,
    };
    let topic = |t: OffsetFetchResponseTopics| OffsetFetchResponseTopic {
        name: t.name,
        partitions: t.partitions.into_iter().map(partition).collect(),
    };
    let topics = topics.into_iter().map(topic).collect();
    header.answer(&OffsetFetchResponse { topics, error_code, ..OffsetFetchResponse::default() })
}
