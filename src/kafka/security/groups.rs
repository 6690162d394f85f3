//! Authorizes requests to the group coordinator, and filters the coordinator's replies down to what the client may see.
//! This module is pure.

use super::{Operation, Resource};
use crate::request::{Kafka, RequestContext};
use highwater_metadata::groups::consumer::ConsumerMember;
use highwater_metadata::groups::request::{GroupError, GroupReply, GroupRequest};
use highwater_metadata::image::Image;

/// Authorizes the sender for the group that `request` names. An error refuses the whole request.
pub(crate) fn authorize(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    request: &mut GroupRequest,
) -> Result<(), GroupError> {
    let Some(subject) = kafka.subject(header) else { return Ok(()) };
    let check = |operation, group: &str| {
        kafka.authorize(image, header, operation, Resource::Group(group)).map_err(|_| GroupError::GroupDenied)
    };
    match request {
        GroupRequest::Join(join) => check(Operation::Read, &join.group),
        GroupRequest::Sync(sync) => check(Operation::Read, &sync.caller.group),
        GroupRequest::Heartbeat(caller) => check(Operation::Read, &caller.group),
        GroupRequest::Leave { group, .. } => check(Operation::Read, group),
        GroupRequest::CommitOffsets(commit) => check(Operation::Read, &commit.caller.group),
        GroupRequest::FetchOffsets(fetch) | GroupRequest::FetchStableOffsets(fetch) => {
            check(Operation::Describe, &fetch.group)
        }
        GroupRequest::DeleteOffsets { group, .. } => check(Operation::Delete, group),
        GroupRequest::ConsumerHeartbeat(beat) | GroupRequest::ShareHeartbeat(beat) => {
            check(Operation::Read, &beat.group)?;
            beat.subject = Some(subject.clone());
            let describe =
                |name: &String| kafka.authorize(image, header, Operation::Describe, Resource::Topic(name));
            beat.topics.iter().flatten().try_for_each(describe).map_err(|_| GroupError::TopicDenied)
        }
        // `redact` filters the reply.
        GroupRequest::List(_) => Ok(()),
        // `permitted` has chosen the groups.
        GroupRequest::Describe { groups }
        | GroupRequest::DescribeConsumers { groups }
        | GroupRequest::DescribeShares { groups }
        | GroupRequest::Delete { groups } => {
            if groups.is_empty() {
                Err(GroupError::GroupDenied)
            } else {
                Ok(())
            }
        }
    }
}

/// Returns the groups for which the sender is authorized to perform `operation`. Also reorders `groups` so that the
/// denied groups come last.
pub(crate) fn permitted(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    operation: Operation,
    groups: &mut Vec<String>,
) -> Vec<String> {
    let is_allowed =
        |group: &String| kafka.authorize(image, header, operation, Resource::Group(group)).is_ok();
    let (allowed, denied): (Vec<_>, Vec<_>) = groups.drain(..).partition(is_allowed);
    groups.extend(allowed.iter().cloned().chain(denied));
    allowed
}

/// Yields the results of a request's authorized groups, then an authorization error for every further group.
///
/// The iterator is endless. Zip it with the group list from [`permitted`], which puts the denied groups last.
pub(crate) fn then_denied<T>(
    results: Vec<Result<T, GroupError>>,
) -> impl Iterator<Item = Result<T, GroupError>> {
    results.into_iter().chain(std::iter::repeat_with(|| Err(GroupError::GroupDenied)))
}

/// Removes the groups and topics that the sender may not describe.
pub(crate) fn redact(kafka: &Kafka, image: &Image, header: &RequestContext, reply: &mut GroupReply) {
    if kafka.subject(header).is_none() {
        return;
    }
    let sees = |resource: Resource<'_>| kafka.allows(image, header, Operation::Describe, resource);
    match reply {
        GroupReply::List(Ok(groups)) if !sees(Resource::Cluster) => {
            groups.retain(|listed| sees(Resource::Group(&listed.group)))
        }
        GroupReply::FetchOffsets(Ok(topics)) | GroupReply::UnstableOffsets(topics, _) => {
            topics.retain(|(name, _)| sees(Resource::Topic(name)))
        }
        GroupReply::DescribeConsumers(results) => {
            let has_hidden_topic = |member: &ConsumerMember| {
                let ids = member.assigned.keys().chain(member.target.keys());
                ids.filter_map(|id| image.topic_by_id(*id)).any(|topic| !sees(Resource::Topic(&topic.name)))
            };
            for result in results {
                if result
                    .as_ref()
                    .is_ok_and(|group| group.members.iter().any(|(_, member)| has_hidden_topic(member)))
                {
                    *result = Err(GroupError::TopicDenied);
                }
            }
        }
        _ => {}
    }
}
