//! The consumer protocol (KIP-848): translates ConsumerGroupHeartbeat and ConsumerGroupDescribe into coordinator
//! requests, and the coordinator's replies into responses.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::net::SocketAddr;
use std::sync::Arc;

use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::TopicId;

use super::errors::ErrorCode;
use super::messages::consumer_describe::{self, ConsumerGroupDescribeResponse, DescribedGroup, Member};
use super::messages::consumer_heartbeat::{
    Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};
use super::request::RequestContext;
use highwater_metadata::groups::consumer::{AWAY, Assignor, ConsumerMember, Partitions};
use highwater_metadata::groups::request::{
    ConsumerHeartbeat, DescribedConsumers, GroupError, LEAVE, MemberState,
};
use highwater_metadata::image::Image;

/// The first version of ConsumerGroupHeartbeat in which members generate their own ids.
const CLIENT_MEMBER_IDS_FROM: i16 = 1;

/// ConsumerGroupDescribe reports this member type for a member that uses the classic protocol.
const CLASSIC_MEMBER: i8 = 0;
const CONSUMER_MEMBER: i8 = 1;

/// Validates a heartbeat and translates it into a coordinator request.
pub(super) fn heartbeat(
    header: &RequestContext,
    request: ConsumerGroupHeartbeatRequest,
    peer: SocketAddr,
    client_id: Option<&str>,
) -> Result<ConsumerHeartbeat, (ErrorCode, &'static str)> {
    let epoch = request.member_epoch;
    let invalid = |words| Err((ErrorCode::InvalidRequest, words));
    let is_empty = |text: &Option<String>| text.as_ref().is_some_and(String::is_empty);
    if request.member_id.is_empty() && (header.v.number >= CLIENT_MEMBER_IDS_FROM || epoch != 0) {
        return invalid("the member id is empty");
    }
    if request.group_id.is_empty() || is_empty(&request.instance_id) || is_empty(&request.rack_id) {
        return invalid("the name of the group, the instance id or the rack is empty");
    }
    let has_subscription =
        request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    match epoch {
        0 if request.rebalance_timeout_ms < 0 => return invalid("who joins must name a rebalance timeout"),
        0 if !request.topic_partitions.as_ref().is_some_and(Vec::is_empty) => {
            return invalid("who joins must say that it has no partitions");
        }
        0 if !has_subscription => return invalid("who joins must name topics or a pattern"),
        AWAY if request.instance_id.is_none() => {
            return invalid("only a static member can leave for a restart");
        }
        AWAY | LEAVE | 0.. => {}
        _ => return invalid("there is no such member epoch"),
    }
    let unknown = (ErrorCode::UnsupportedAssignor, "the assignors are uniform and range");
    let find = |name| Assignor::ALL.into_iter().find(|assignor| assignor.name() == name).ok_or(unknown);
    let assignor = request.server_assignor.as_deref().map(find).transpose()?;
    Ok(ConsumerHeartbeat {
        group: request.group_id,
        member: request.member_id,
        epoch,
        instance: request.instance_id,
        rack: request.rack_id,
        client_id: client_id.unwrap_or_default().to_owned(),
        client_host: format!("/{}", peer.ip()),
        rebalance_timeout_ms: u32::try_from(request.rebalance_timeout_ms).ok(),
        topics: request.subscribed_topic_names.map(|names| names.into_iter().collect_tree()),
        pattern: request.subscribed_topic_regex,
        assignor,
        owned: request.topic_partitions.map(owned),
        subject: None,
    })
}

fn owned(topics: Vec<TopicPartitions>) -> Partitions {
    let mut all = Partitions::new();
    for TopicPartitions { topic_id, partitions } in topics {
        let partitions = partitions.into_iter().filter_map(|index| u32::try_from(index).ok());
        all.entry(topic_id).or_default().extend(partitions);
    }
    all
}

/// Converts partition indexes to the protocol's `i32`. The index of an existing partition always fits in an `i32`.
fn indexes<'a>(partitions: impl IntoIterator<Item = &'a u32>) -> Vec<i32> {
    partitions.into_iter().filter_map(|&index| i32::try_from(index).ok()).collect()
}

pub(super) fn heard(state: MemberState) -> ConsumerGroupHeartbeatResponse {
    let partitions = |(topic_id, all)| TopicPartitions { topic_id, partitions: indexes(&all) };
    let assignment =
        |all: Partitions| Assignment { topic_partitions: all.into_iter().map(partitions).collect() };
    ConsumerGroupHeartbeatResponse {
        member_id: Some(state.member),
        member_epoch: state.epoch,
        heartbeat_interval_ms: i32::try_from(state.heartbeat_interval.as_millis()).unwrap_or(i32::MAX),
        assignment: state.assigned.map(assignment),
        ..ConsumerGroupHeartbeatResponse::default()
    }
}

pub(super) fn refused(code: i16, words: impl ToString) -> ConsumerGroupHeartbeatResponse {
    ConsumerGroupHeartbeatResponse {
        error_code: code,
        error_message: Some(words.to_string()),
        ..ConsumerGroupHeartbeatResponse::default()
    }
}

/// Builds the ConsumerGroupDescribe response. In `groups`, the `String` is the group id, and the `i32` holds the
/// operations that the client may perform on that group.
pub(super) fn described(
    image: &Image,
    groups: Vec<((String, i32), Result<DescribedConsumers, GroupError>)>,
    mut code: impl FnMut(GroupError) -> i16,
) -> ConsumerGroupDescribeResponse {
    let groups = groups.into_iter().map(|((group_id, operations), result)| match result {
        Ok(found) => DescribedGroup {
            group_id,
            group_state: found.state.to_owned(),
            group_epoch: found.epoch,
            assignment_epoch: found.target_epoch,
            assignor_name: found.assignor.name().to_owned(),
            members: found.members.iter().map(|(id, member)| described_member(image, id, member)).collect(),
            authorized_operations: operations,
            ..DescribedGroup::default()
        },
        Err(error) => DescribedGroup {
            group_id,
            error_code: code(error),
            error_message: Some(error.to_string()),
            ..DescribedGroup::default()
        },
    });
    ConsumerGroupDescribeResponse { groups: groups.collect(), ..ConsumerGroupDescribeResponse::default() }
}

pub(super) fn named<'a>(
    image: &Image,
    id: &TopicId,
    partitions: impl IntoIterator<Item = &'a u32>,
) -> Option<consumer_describe::TopicPartitions> {
    let topic_name = image.topic_by_id(*id)?.name.to_string();
    Some(consumer_describe::TopicPartitions { topic_id: *id, topic_name, partitions: indexes(partitions) })
}

fn described_member(image: &Image, id: &str, member: &Arc<ConsumerMember>) -> Member {
    let assigned = member.assigned.iter().filter_map(|(id, all)| named(image, id, all.keys()));
    let target = member.target.iter().filter_map(|(id, all)| named(image, id, all));
    Member {
        member_id: id.to_owned(),
        instance_id: member.instance.clone(),
        rack_id: member.rack.clone(),
        member_epoch: member.epoch,
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        subscribed_topic_names: member.topics.iter().cloned().collect(),
        subscribed_topic_regex: Some(member.pattern.clone()),
        assignment: consumer_describe::Assignment { topic_partitions: assigned.collect() },
        target_assignment: consumer_describe::Assignment { topic_partitions: target.collect() },
        member_type: if member.classic.is_some() { CLASSIC_MEMBER } else { CONSUMER_MEMBER },
    }
}
