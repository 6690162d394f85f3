//! ShareGroupHeartbeat and ShareGroupDescribe.

use std::net::SocketAddr;
use std::time::Duration;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::command::{Edit, QueueChange};
use highwater_metadata::groups::request::{
    ConsumerHeartbeat, DescribedConsumers, GroupError, GroupReply, GroupRequest, LEAVE, MemberState,
};
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::queues::{NAME_BYTES_MAX, TOPICS_MAX};
use highwater_metadata::request::{Reply, Request, Why};
use highwater_shards::front::Cx;

use crate::consumers;
use crate::errors::ErrorCode;
use crate::messages::consumer_describe::Assignment;
use crate::messages::shares::{
    DescribedGroup, Member, ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest,
};
use crate::request::{Kafka, RequestContext, RequestStep};
use crate::security::groups::{authorize, permitted, redact, then_denied};
use crate::security::{Operation, Resource};
use crate::wire::{DecodeError, Reader};

/// When a member reports again whose topics could not be opened.
const RETRY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) enum PendingShareMemberRequest {
    Heartbeat(String),
    /// The member hears of its partitions once the group is known to consume them.
    Opening(MemberState),
    Describe(ShareGroupDescribeRequest),
}

fn refuse(
    kafka: &mut Kafka,
    header: &RequestContext,
    code: ErrorCode,
    words: impl ToString,
) -> RequestStep<PendingShareMemberRequest> {
    RequestStep::Answer(header.answer(&consumers::refused(kafka.error_code(header, code), words)))
}

fn check(image: &Image, request: &ShareGroupHeartbeatRequest) -> Result<(), (ErrorCode, &'static str)> {
    let (epoch, topics) = (request.member_epoch, request.subscribed_topic_names.as_ref().map_or(0, Vec::len));
    let words = if image.supported_level() < FeatureLevel::QUEUES {
        return Err((ErrorCode::UnsupportedVersion, "share groups begin when all nodes are upgraded"));
    } else if request.member_id.is_empty() || request.rack_id.as_ref().is_some_and(String::is_empty) {
        "the member id or the rack is empty"
    } else if request.group_id.is_empty() || request.group_id.len() > NAME_BYTES_MAX {
        "the name of the group is empty or too long"
    } else if epoch < LEAVE {
        "there is no such member epoch"
    } else if epoch == 0 && topics == 0 {
        "who joins must name topics"
    } else if topics > TOPICS_MAX {
        "a share group consumes at most 1000 topics"
    } else {
        return Ok(());
    };
    Err((ErrorCode::InvalidRequest, words))
}

pub(super) fn heartbeat(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    request: ShareGroupHeartbeatRequest,
    (peer, client_id): (SocketAddr, Option<&str>),
) -> RequestStep<PendingShareMemberRequest> {
    let checked = check(cx.view, &request);
    let mut beat = GroupRequest::ShareHeartbeat(Box::new(ConsumerHeartbeat {
        group: request.group_id.clone(),
        member: request.member_id,
        epoch: request.member_epoch,
        rack: request.rack_id,
        client_id: client_id.unwrap_or_default().to_owned(),
        client_host: format!("/{}", peer.ip()),
        topics: request.subscribed_topic_names.map(|names| names.into_iter().collect_tree()),
        ..ConsumerHeartbeat::default()
    }));
    if let Err(error) = authorize(kafka, cx.view, header, &mut beat) {
        return refuse(kafka, header, error.into(), error);
    }
    if let Err((code, words)) = checked {
        return refuse(kafka, header, code, words);
    }
    cx.ask(header.request_token(), Request::Group(beat));
    RequestStep::Wait(PendingShareMemberRequest::Heartbeat(request.group_id))
}

pub(super) fn describe(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingShareMemberRequest>, DecodeError> {
    let mut request: ShareGroupDescribeRequest = header.body(r)?;
    r.check_repeats(request.group_ids.iter())?;
    let groups = permitted(kafka, cx.view, header, Operation::Describe, &mut request.group_ids);
    if groups.is_empty() {
        let none = Reply::Group(GroupReply::DescribeConsumers(Vec::new()));
        return Ok(PendingShareMemberRequest::Describe(request).on_reply(kafka, cx, header, none));
    }
    cx.ask(header.request_token(), Request::Group(GroupRequest::DescribeShares { groups }));
    Ok(RequestStep::Wait(PendingShareMemberRequest::Describe(request)))
}

/// Returns the changes that make the group a consumer of the member's topics.
fn subscription_changes(image: &Image, group: &str, state: &MemberState) -> Vec<QueueChange> {
    let known = image.share_groups.get(group);
    let topics = state.assigned.iter().flat_map(|assigned| assigned.keys().copied());
    let new = topics.filter(|topic| known.is_none_or(|known| !known.contains_key(topic))).map(Some);
    let itself = (known.is_none() && state.epoch != LEAVE).then_some(None);
    itself
        .into_iter()
        .chain(new)
        .map(|topic| QueueChange { group: group.to_owned(), edit: Edit::Open(topic) })
        .collect()
}

impl PendingShareMemberRequest {
    pub fn on_reply(
        self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        reply: Reply,
    ) -> RequestStep<Self> {
        let state = match (self, reply) {
            (Self::Heartbeat(group), Reply::Group(GroupReply::ConsumerHeartbeat(Ok(state)))) => {
                let changes = subscription_changes(cx.view, &group, &state);
                if !changes.is_empty() {
                    cx.ask(header.request_token(), Request::Queues(changes));
                    return RequestStep::Wait(Self::Opening(state));
                }
                state
            }
            (Self::Heartbeat(_), Reply::Group(GroupReply::ConsumerHeartbeat(Err(error)))) => {
                return refuse(kafka, header, error.into(), error);
            }
            (Self::Opening(state), Reply::AlterConfigs(results)) => match results
                .into_iter()
                .find_map(Result::err)
            {
                None => state,
                Some(refusal) if refusal.why == Why::LimitReached => {
                    return refuse(kafka, header, ErrorCode::GroupMaxSizeReached, refusal);
                }
                Some(refusal) if refusal.why == Why::InvalidRequest => {
                    return refuse(kafka, header, ErrorCode::InvalidRequest, refusal);
                }
                Some(_) => MemberState { heartbeat_interval: state.heartbeat_interval.min(RETRY), ..state },
            },
            (Self::Describe(request), Reply::Group(mut reply)) => {
                redact(kafka, cx.view, header, &mut reply);
                let GroupReply::DescribeConsumers(results) = reply else { unreachable!("it was asked for") };
                let is_asked = request.include_authorized_operations;
                let groups = request.group_ids.into_iter().zip(then_denied(results));
                let groups = groups
                    .map(|(name, found)| described(kafka, cx.view, header, (name, is_asked), found))
                    .collect();
                return RequestStep::Answer(
                    header.answer(&ShareGroupDescribeResponse { throttle_time_ms: 0, groups }),
                );
            }
            (_, other) => unreachable!("the reply is that of the request's name, not {other:?}"),
        };
        RequestStep::Answer(header.answer(&consumers::heard(state)))
    }
}

/// Kafka does not tell a group of another kind from none.
pub(super) fn plain(error: GroupError) -> GroupError {
    if error == GroupError::InconsistentProtocol { GroupError::UnknownGroup } else { error }
}

fn described(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    (group_id, wants_operations): (String, bool),
    found: Result<DescribedConsumers, GroupError>,
) -> DescribedGroup {
    let found = match found.map_err(plain) {
        Ok(found) => found,
        Err(error) => {
            let (error_code, error_message) =
                (kafka.error_code(header, error.into()), Some(error.to_string()));
            return DescribedGroup { group_id, error_code, error_message, ..DescribedGroup::default() };
        }
    };
    let members = found.members.into_iter().map(|(member_id, member)| Member {
        member_id,
        rack_id: member.rack.clone(),
        member_epoch: member.epoch,
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        subscribed_topic_names: member.topics.iter().cloned().collect(),
        assignment: Assignment {
            topic_partitions: member
                .target
                .iter()
                .filter_map(|(id, all)| consumers::named(image, id, all))
                .collect(),
        },
    });
    DescribedGroup {
        authorized_operations: kafka.operations_if(
            wants_operations,
            image,
            header,
            Resource::Group(&group_id),
        ),
        group_id,
        group_state: found.state.to_owned(),
        group_epoch: found.epoch,
        assignment_epoch: found.target_epoch,
        assignor_name: "simple".to_owned(),
        members: members.collect(),
        ..DescribedGroup::default()
    }
}
