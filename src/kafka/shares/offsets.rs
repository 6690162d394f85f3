//! The three APIs for the offsets of share groups. Each asks the coordinator about the group first.

use std::time::Duration;

use highwater_metadata::command::{Edit, QueueChange};
use highwater_metadata::groups::request::{DescribedConsumers, GroupError, GroupReply, GroupRequest};
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::request::{Reply, Request, Why};
use highwater_queues::wire::{self, QueueCall, QueueRequest};
use highwater_shards::front::Cx;
use highwater_shards::ids::{PartitionId, PartitionIndex};
use highwater_shards::mail::{Answer, Op};

use super::members::plain;
use crate::api::ApiKey;
use crate::errors::{ErrorCode, refused};
use crate::messages::shares::*;
use crate::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use crate::route::find_partition;
use crate::security::{Operation, Resource};
use crate::wire::{DecodeError, Reader};

/// A leader that does not serve its queue yet is asked again for so long.
const RETRY_TIME_MAX: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(20);

fn groups_in(reply: Reply) -> Vec<Result<DescribedConsumers, GroupError>> {
    let Reply::Group(GroupReply::DescribeConsumers(groups)) = reply else { unreachable!("it was asked for") };
    groups
}

#[derive(Debug)]
pub(crate) struct ShareOffsetsQuery {
    request: DescribeShareGroupOffsetsRequest,
    response: DescribeShareGroupOffsetsResponse,
    /// The partitions whose leaders have not told yet, each with its group's, topic's and own position in the response.
    open: Vec<Option<(PartitionId, [usize; 3])>>,
    asked: usize,
}

impl ShareOffsetsQuery {
    pub fn start(
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        r: &mut Reader<'_>,
    ) -> Result<RequestStep<Self>, DecodeError> {
        let request: DescribeShareGroupOffsetsRequest = header.body(r)?;
        r.check_repeats(request.groups.iter().map(|group| &group.group_id))?;
        let groups = request.groups.iter().map(|group| group.group_id.clone()).collect();
        cx.ask(header.request_token(), Request::Group(GroupRequest::DescribeShares { groups }));
        Ok(RequestStep::Wait(Self { request, response: Default::default(), open: Vec::new(), asked: 0 }))
    }

    pub fn on_reply(
        mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        reply: Reply,
    ) -> RequestStep<Self> {
        for (asked, found) in std::mem::take(&mut self.request.groups).into_iter().zip(groups_in(reply)) {
            let allowed =
                kafka.authorize(cx.view, header, Operation::Describe, Resource::Group(&asked.group_id));
            let error = allowed.map_err(|_| GroupError::GroupDenied).and(found).err().map(plain);
            let mut group = GroupOffsets { group_id: asked.group_id, ..GroupOffsets::default() };
            match error.filter(|error| *error != GroupError::UnknownGroup) {
                None => self.list(kafka, cx.view, header, &mut group, asked.topics),
                Some(error) => {
                    (group.error_code, group.error_message) =
                        (kafka.error_code(header, error.into()), Some(error.to_string()));
                }
            }
            self.response.groups.push(group);
        }
        self.ask(cx, header);
        if self.asked == 0 {
            RequestStep::Answer(header.answer(&self.response))
        } else {
            RequestStep::Wait(self)
        }
    }

    fn list(
        &mut self,
        kafka: &mut Kafka,
        image: &Image,
        header: &RequestContext,
        group: &mut GroupOffsets,
        topics: Option<Vec<DescribeShareGroupOffsetsRequestTopic>>,
    ) {
        let known = image.share_groups.get(group.group_id.as_str());
        let whole = |topic: &Topic| DescribeShareGroupOffsetsRequestTopic {
            topic_name: topic.name.to_string(),
            partitions: (0..topic.partitions.len() as i32).collect(),
        };
        let topics = topics.unwrap_or_else(|| {
            let all =
                known.into_iter().flat_map(|known| known.keys()).filter_map(|id| image.topic_by_id(*id));
            let all = all.filter(|topic| {
                kafka.allows(image, header, Operation::Describe, Resource::Topic(&topic.name))
            });
            all.map(|topic| whole(topic)).collect()
        });
        for DescribeShareGroupOffsetsRequestTopic { topic_name, partitions } in topics {
            let denied =
                kafka.authorize(image, header, Operation::Describe, Resource::Topic(&topic_name)).err();
            let topic_id = image
                .topic(&topic_name)
                .filter(|_| denied.is_none())
                .map(|topic| topic.id)
                .unwrap_or_default();
            let mut item = Vec::new();
            for partition_index in partitions {
                let id =
                    PartitionId { topic: topic_id, index: PartitionIndex(partition_index.cast_unsigned()) };
                let state =
                    image.partition(id).filter(|_| known.is_some_and(|known| known.contains_key(&topic_id)));
                if self.open.len() >= kafka.limits.elements_max {
                    group.error_code = kafka.error_code(header, ErrorCode::InvalidRequest);
                    group.error_message =
                        Some("these are too many partitions for one request: name the topics".into());
                    group.topics.clear();
                    return self
                        .open
                        .retain(|open| open.is_some_and(|(_, at)| at[0] < self.response.groups.len()));
                }
                self.open.extend(
                    state.map(|_| Some((id, [self.response.groups.len(), group.topics.len(), item.len()]))),
                );
                item.push(PartitionOffsets {
                    partition_index,
                    leader_epoch: state.map_or(0, |state| state.leader_epoch.wire()),
                    error_code: denied.map_or(0, |denied| kafka.error_code(header, denied.into())),
                    ..PartitionOffsets::default()
                });
            }
            group.topics.push(TopicOffsets { topic_name, topic_id, partitions: item });
        }
    }

    /// Asks for all that is open. This core passes a call on to wherever its leader is.
    pub fn ask(&mut self, cx: &mut Cx<'_, Kafka>, header: &RequestContext) {
        for (part, (id, at)) in self.open.iter().enumerate().filter_map(|(part, open)| Some((part, (*open)?)))
        {
            let call = QueueCall::new(&self.response.groups[at[0]].group_id, 0, QueueRequest::Describe);
            cx.submit(
                cx.view.local_shard(id).unwrap_or(cx.shard),
                id,
                header.token(part),
                Op::Call(call.encode()),
            );
            self.asked += 1;
        }
    }

    pub fn on_answer(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        part: usize,
        answer: Answer,
    ) -> Option<ResponseParts> {
        let (_, [group, topic, partition]) = self.open[part]?;
        let item = &mut self.response.groups[group].topics[topic].partitions[partition];
        let reply = super::replied(&answer).0;
        if let wire::QueueReply::Status(status) = &reply {
            (item.start_offset, item.lag) = (status.start.cast_signed(), status.lag.cast_signed());
            item.status = if self.request.wants_status { reply.encode() } else { Default::default() };
            self.open[part] = None;
        } else if cx.now >= header.arrived + RETRY_TIME_MAX {
            item.error_code = kafka.error_code(header, ErrorCode::LeaderNotAvailable);
            item.status = if self.request.wants_status { reply.encode() } else { Default::default() };
            let problem = reply.into_status().and_then(|status| status.problem);
            item.error_message =
                problem.or_else(|| Some("the partition or its ledger has no leader that answers".into()));
            self.open[part] = None;
        }
        self.asked -= 1;
        let is_over = self.asked == 0 && self.open.iter().all(Option::is_none);
        if self.asked == 0 && !is_over {
            cx.set_timer(header.request_token(), cx.now + RETRY_DELAY);
        }
        is_over.then(|| header.answer(&self.response))
    }
}

type ShareOffsetResult = Result<(), (ErrorCode, Option<String>)>;

/// AlterShareGroupOffsets, or DeleteShareGroupOffsets as one without partitions.
#[derive(Debug)]
pub(crate) struct ShareOffsetsChange {
    request: AlterShareGroupOffsetsRequest,
    /// Those of the topics. One that is `Ok` waits for the metadata log.
    outcomes: Vec<ShareOffsetResult>,
}

impl ShareOffsetsChange {
    pub fn start(
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        r: &mut Reader<'_>,
    ) -> Result<RequestStep<Self>, DecodeError> {
        let (request, operation) = if header.api == ApiKey::AlterShareGroupOffsets {
            (header.body(r)?, Operation::Read)
        } else {
            let DeleteShareGroupOffsetsRequest { group_id, topics } = header.body(r)?;
            let topics = topics
                .into_iter()
                .map(|NamedTopic { topic_name }| TopicStarts { topic_name, partitions: Vec::new() });
            (AlterShareGroupOffsetsRequest { group_id, topics: topics.collect() }, Operation::Delete)
        };
        let changing = Self { request, outcomes: Vec::new() };
        if kafka.authorize(cx.view, header, operation, Resource::Group(&changing.request.group_id)).is_err() {
            return Ok(RequestStep::Answer(changing.answer(
                kafka,
                cx.view,
                header,
                Some(GroupError::GroupDenied),
            )));
        }
        let groups = vec![changing.request.group_id.clone()];
        cx.ask(header.request_token(), Request::Group(GroupRequest::DescribeShares { groups }));
        Ok(RequestStep::Wait(changing))
    }

    fn edit(
        &self,
        kafka: &Kafka,
        image: &Image,
        header: &RequestContext,
        asked: &TopicStarts,
    ) -> Result<Edit, ErrorCode> {
        kafka.authorize(image, header, Operation::Read, Resource::Topic(&asked.topic_name))?;
        let id = image.topic(&asked.topic_name).ok_or(ErrorCode::UnknownTopicOrPartition)?.id;
        if header.api == ApiKey::DeleteShareGroupOffsets {
            let is_known = image
                .share_groups
                .get(self.request.group_id.as_str())
                .is_some_and(|group| group.contains_key(&id));
            return is_known.then_some(Edit::Forget(id)).ok_or(ErrorCode::UnknownTopicOrPartition);
        }
        let start = |at: &PartitionStart| {
            Some((at.partition_index.try_into().ok()?, at.start_offset.try_into().ok()?))
        };
        Ok(Edit::Seek(id, asked.partitions.iter().filter_map(start).collect()))
    }

    pub fn on_reply(
        mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        reply: Reply,
    ) -> RequestStep<Self> {
        if let Reply::AlterConfigs(results) = reply {
            for (outcome, result) in self.outcomes.iter_mut().filter(|outcome| outcome.is_ok()).zip(results) {
                *outcome = result.map_err(|refusal| match refusal.why {
                    Why::NoController => (ErrorCode::CoordinatorNotAvailable, Some(refusal.message)),
                    _ => refused(refusal),
                });
            }
            return RequestStep::Answer(self.answer(kafka, cx.view, header, None));
        }
        let error = match groups_in(reply).remove(0) {
            Ok(group) => (!group.members.is_empty()).then_some(GroupError::NotEmpty),
            Err(GroupError::UnknownGroup) if header.api == ApiKey::AlterShareGroupOffsets => None,
            Err(error) => Some(plain(error)),
        };
        let mut changes = Vec::new();
        for asked in self.request.topics.iter().filter(|_| error.is_none()) {
            let edit = self.edit(kafka, cx.view, header, asked).map_err(|code| (code, None));
            self.outcomes.push(
                edit.map(|edit| changes.push(QueueChange { group: self.request.group_id.clone(), edit })),
            );
        }
        if changes.is_empty() {
            return RequestStep::Answer(self.answer(kafka, cx.view, header, error));
        }
        cx.ask(header.request_token(), Request::Queues(changes));
        RequestStep::Wait(self)
    }

    fn answer(
        self,
        kafka: &mut Kafka,
        image: &Image,
        header: &RequestContext,
        error: Option<GroupError>,
    ) -> ResponseParts {
        let mut code = |outcome: ShareOffsetResult| {
            outcome.err().map_or((0, None), |(code, words)| (kafka.error_code(header, code), words))
        };
        let (error_code, error_message) =
            code(error.map_or(Ok(()), |error| Err((error.into(), Some(error.to_string())))));
        let topics = self.request.topics.into_iter().zip(self.outcomes).map(|(asked, outcome)| {
            let is_denied = matches!(outcome, Err((ErrorCode::TopicAuthorizationFailed, _)));
            let id = image.topic(&asked.topic_name).filter(|_| !is_denied).map(|topic| topic.id);
            (asked, id.unwrap_or_default(), outcome)
        });
        if header.api == ApiKey::DeleteShareGroupOffsets {
            let responses = topics.map(|(TopicStarts { topic_name, .. }, topic_id, outcome)| {
                let (error_code, error_message) = code(outcome);
                ForgottenTopic { topic_name, topic_id, error_code, error_message }
            });
            let responses = responses.collect();
            return header.answer(&DeleteShareGroupOffsetsResponse {
                throttle_time_ms: 0,
                error_code,
                error_message,
                responses,
            });
        }
        let responses = topics.map(|(TopicStarts { topic_name, partitions }, topic_id, outcome)| {
            let partitions =
                partitions.into_iter().map(|PartitionStart { partition_index, start_offset }| {
                    let found = find_partition(image, &topic_name, partition_index);
                    let own = found
                        .and_then(|_| (start_offset >= 0).then_some(()).ok_or(ErrorCode::InvalidRequest));
                    let (error_code, error_message) =
                        code(outcome.clone().and(own.map_err(|code| (code, None))));
                    AlteredPartition { partition_index, error_code, error_message }
                });
            AlteredTopic { partitions: partitions.collect(), topic_name, topic_id }
        });
        let responses = responses.collect();
        header.answer(&AlterShareGroupOffsetsResponse {
            throttle_time_ms: 0,
            error_code,
            error_message,
            responses,
        })
    }
}
