//! ShareFetch, and ShareAcknowledge as one that wants no records.
//!
//! All acknowledgements go out at once. Partitions are asked for records one after the other, because a record that is
//! locked cannot be left out of the response. The response waits until the acknowledgements are stored.
//!
//! A response that waits for `fetch.min.bytes` keeps the records that it has, and their locks run meanwhile.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use bytes::BytesMut;
use highwater_metadata::image::Image;
use highwater_queues::wire::{AckRange, AcknowledgeType, QueueReply, QueueRequest, TakeLimits};
use highwater_shards::front::Cx;
use highwater_shards::ids::{PartitionId, PartitionIndex, TopicId};
use highwater_shards::mail::Answer;
use highwater_shards::time::Instant;

use super::sessions::{CLOSE, SharePartitionState, ShareSessions};
use crate::api::{ApiKey, begin_response};
use crate::errors::ErrorCode;
use crate::leaders::{LeaderHints, RefusedPartition};
use crate::messages::shares::*;
use crate::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use crate::route::{TopicKey, route};
use crate::security::{Operation, Resource};
use crate::wire::{DecodeError, ELEMENTS_MAX, Reader, Wire};

/// A partition whose leader does not serve it yet is asked again after this time.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The position of the one request for records in tokens. Acknowledgements follow it.
const ACQUIRE_PART: usize = 0;

#[derive(Debug, Default)]
pub(crate) struct ShareFetch {
    session: u64,
    closes_session: bool,
    /// What the response still has room for.
    remaining_limits: TakeLimits,
    /// What it still lacks of the client's minimum.
    lacking_bytes: usize,
    deadline: Instant,
    /// Whether there is no room for its session. It says so only at its deadline, since clients ask again at once.
    is_over_limit: bool,
    response_data: BTreeMap<PartitionId, FetchedPartition>,
    acknowledged_partitions: Vec<PartitionId>,
    acks_in_flight: usize,
    acquiring_from: Option<PartitionId>,
    /// Once there are enough records, or errors, so many more partitions are looked at, and then the response is sent.
    partitions_left: Option<usize>,
    has_timer: bool,
}

fn partition_id(topic: TopicId, index: i32) -> PartitionId {
    PartitionId { topic, index: PartitionIndex(index.cast_unsigned()) }
}

fn ack_ranges(batches: &[AcknowledgementBatch], may_renew: bool) -> Option<Vec<AckRange>> {
    const KINDS: [AcknowledgeType; 5] = [
        AcknowledgeType::Gap,
        AcknowledgeType::Accept,
        AcknowledgeType::Release,
        AcknowledgeType::Reject,
        AcknowledgeType::Renew,
    ];
    let (mut all, mut from) = (Vec::new(), 0);
    for batch in batches {
        let (first, last) = (u64::try_from(batch.first_offset).ok()?, u64::try_from(batch.last_offset).ok()?);
        let (types, count) = (&batch.acknowledge_types, last.checked_sub(first)? + 1);
        // Nobody holds that many locks.
        (all.len() + types.len() <= ELEMENTS_MAX).then_some(())?;
        (first >= from && (types.len() == 1 || types.len() as u64 == count)).then_some(())?;
        for (offset, kind) in (first..).zip(types) {
            let kind = *KINDS
                .get(usize::from(*kind))
                .filter(|kind| may_renew || **kind != AcknowledgeType::Renew)?;
            AckRange { first: offset, last: if types.len() == 1 { last } else { offset }, kind }
                .push(&mut all);
        }
        from = last + 1;
    }
    Some(all)
}

/// Checks that the sender may take and settle records of a partition, and that this node leads it.
fn check(kafka: &Kafka, image: &Image, header: &RequestContext, id: PartitionId) -> Result<(), ErrorCode> {
    let topic = image.topic_by_id(id.topic).ok_or(ErrorCode::UnknownTopicId)?;
    kafka.authorize(image, header, Operation::Read, Resource::Topic(&topic.name))?;
    route(image, kafka.config.node, topic, id.index.0.cast_signed()).map(drop)
}

impl ShareFetch {
    /// `limits` are the bytes that the client's quota allows, and the end of its login.
    pub fn start(
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        r: &mut Reader<'_>,
        sessions: &mut ShareSessions,
        limits: (usize, Instant),
    ) -> Result<RequestStep<Self>, DecodeError> {
        let request = if header.api == ApiKey::ShareFetch {
            header.body(r)?
        } else {
            let ShareAcknowledgeRequest { group_id, member_id, share_session_epoch, is_renew_ack, topics } =
                header.body(r)?;
            ShareFetchRequest {
                group_id,
                member_id,
                share_session_epoch,
                is_renew_ack,
                topics,
                ..Default::default()
            }
        };
        let mut fetch = Self::default();
        let deadline =
            limits.1.min(header.arrived + Duration::from_millis(request.max_wait_ms.max(0) as u64));
        match fetch.enter(kafka, cx, header, sessions, &request) {
            Ok(()) => {}
            Err(ErrorCode::ShareSessionLimitReached) if cx.now < deadline => {
                cx.set_timer(header.request_token(), deadline);
                return Ok(RequestStep::Wait(Self { is_over_limit: true, ..Self::default() }));
            }
            Err(code) => return Ok(RequestStep::Answer(refusal(kafka, header, code))),
        }
        fetch.settle(kafka, cx, header, sessions, &request);
        if !(fetch.closes_session || request.is_renew_ack || request.max_bytes == 0 || header.throttle_ms > 0)
        {
            let (records, bytes) =
                (request.max_records.max(0).cast_unsigned(), request.max_bytes.max(0).cast_unsigned());
            let bytes = bytes.min(kafka.config.fetch_bytes_max).min(limits.0.try_into().unwrap_or(u32::MAX));
            fetch.remaining_limits = TakeLimits { records, bytes, has_company: false };
            (fetch.deadline, fetch.lacking_bytes) = (deadline, request.min_bytes.max(0) as usize);
        }
        Ok(fetch
            .proceed(kafka, cx, header, sessions, true)
            .map_or(RequestStep::Wait(fetch), RequestStep::Answer))
    }

    fn enter(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        sessions: &mut ShareSessions,
        request: &ShareFetchRequest,
    ) -> Result<(), ErrorCode> {
        let (epoch, is_fetch) = (request.share_session_epoch, header.api == ApiKey::ShareFetch);
        let [group, member] =
            [&request.group_id, &request.member_id].map(|name| name.as_deref().unwrap_or_default());
        kafka.authorize(cx.view, header, Operation::Read, Resource::Group(group))?;
        let named = request
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(move |of| (topic.topic_id, of)));
        let has_acks = named.clone().any(|(_, of)| !of.acknowledgement_batches.is_empty());
        let renews_and_fetches = is_fetch
            && request.is_renew_ack
            && [request.max_records, request.max_wait_ms, request.max_bytes, request.min_bytes] != [0; 4];
        if group.is_empty() || member.is_empty() || renews_and_fetches || (epoch == 0 && is_fetch && has_acks)
        {
            return Err(ErrorCode::InvalidRequest);
        }
        if epoch == 0 && !is_fetch {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        (self.session, self.closes_session) =
            (sessions.enter(kafka, cx, (group, member), epoch)?, epoch == CLOSE);
        for (topic, of) in named {
            let id = partition_id(topic, of.partition_index);
            self.response_for(id);
            if is_fetch && let Err(code) = sessions.add(kafka, self.session, id) {
                sessions.close(kafka, cx, self.session);
                return Err(code);
            }
        }
        for topic in request.forgotten_topics_data.iter().filter(|_| !self.closes_session) {
            topic.partitions.iter().for_each(|index| {
                sessions.forget(kafka, cx.view, self.session, partition_id(topic.topic_id, *index))
            });
        }
        Ok(())
    }

    fn response_for(&mut self, id: PartitionId) -> &mut FetchedPartition {
        let partition_index = id.index.0.cast_signed();
        self.response_data
            .entry(id)
            .or_insert_with(|| FetchedPartition { partition_index, ..Default::default() })
    }

    fn settle(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        sessions: &ShareSessions,
        request: &ShareFetchRequest,
    ) {
        for topic in &request.topics {
            for of in topic.partitions.iter().filter(|of| !of.acknowledgement_batches.is_empty()) {
                let id = partition_id(topic.topic_id, of.partition_index);
                let all = ack_ranges(&of.acknowledgement_batches, request.is_renew_ack)
                    .ok_or(ErrorCode::InvalidRequest);
                match all.and_then(|all| check(kafka, cx.view, header, id).map(|()| all)) {
                    Ok(all) => {
                        self.acknowledged_partitions.push(id);
                        self.acks_in_flight += 1;
                        sessions.all[&self.session].call(
                            cx,
                            id,
                            header.token(self.acknowledged_partitions.len()),
                            QueueRequest::Settle(all),
                        );
                    }
                    Err(code) => {
                        self.response_for(id).acknowledge_error_code = kafka.error_code(header, code)
                    }
                }
            }
        }
    }

    /// Returns its session while it wants records.
    pub fn fetching_session(&self) -> Option<u64> {
        (self.remaining_limits.records > 0).then_some(self.session)
    }

    pub fn on_answer(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        sessions: &mut ShareSessions,
        part: usize,
        answer: Answer,
    ) -> Option<ResponseParts> {
        let (reply, records) = super::replied(&answer);
        if part != ACQUIRE_PART {
            let (code, words) = match reply {
                QueueReply::Done => (ErrorCode::None, None),
                QueueReply::NotHeld => {
                    (ErrorCode::InvalidRecordState, Some("the lock has expired, or the leader has changed"))
                }
                QueueReply::NoRenewal => {
                    (ErrorCode::InvalidRecordState, Some("the group does not allow renewing locks"))
                }
                _ => (
                    ErrorCode::RequestTimedOut,
                    Some("the acknowledgement may not be stored, so the record may come again"),
                ),
            };
            let response_data = self.response_for(self.acknowledged_partitions[part - 1]);
            if code != ErrorCode::None {
                (response_data.acknowledge_error_code, response_data.acknowledge_error_message) =
                    (kafka.error_code(header, code), words.map(str::to_owned));
            }
            self.acks_in_flight -= 1;
            return self.proceed(kafka, cx, header, sessions, false);
        }
        let (id, session) = (self.acquiring_from.take()?, sessions.all.get_mut(&self.session)?);
        match reply {
            QueueReply::Taken { acquired, is_alone: true } if acquired.is_empty() => {
                session.partitions.insert(id, SharePartitionState::Woken);
                self.partitions_left.get_or_insert(session.partitions.len() - 1);
            }
            QueueReply::Taken { acquired, .. } if acquired.is_empty() => sessions.watch(cx, self.session, id),
            QueueReply::Taken { acquired, is_alone } => {
                let count: u64 = acquired.iter().map(|run| run.last - run.first + 1).sum();
                let bytes = self.remaining_limits.bytes.saturating_sub(records.len() as u32);
                let left = if is_alone || bytes == 0 {
                    0
                } else {
                    self.remaining_limits.records.saturating_sub(count as u32)
                };
                self.remaining_limits = TakeLimits { records: left, bytes, has_company: true };
                self.lacking_bytes = self.lacking_bytes.saturating_sub(records.len());
                if self.lacking_bytes == 0 {
                    self.partitions_left.get_or_insert(session.partitions.len() - 1);
                } else {
                    // The worker keeps most of its time.
                    let lock = Duration::from_millis(session.lock_ms(cx.view) as u64);
                    self.deadline = self.deadline.min(cx.now + lock / 4);
                }
                let response_data = self.response_for(id);
                response_data.records = if response_data.records.is_empty() {
                    records
                } else {
                    let mut all = BytesMut::from(std::mem::take(&mut response_data.records));
                    all.extend_from_slice(&records);
                    all.freeze()
                };
                response_data.acquired_records.extend(acquired.into_iter().map(|run| AcquiredRecords {
                    first_offset: run.first.cast_signed(),
                    last_offset: run.last.cast_signed(),
                    delivery_count: run.count.cast_signed(),
                }));
            }
            _ => _ = session.partitions.insert(id, SharePartitionState::BackingOff),
        }
        self.proceed(kafka, cx, header, sessions, false)
    }

    /// Ends the wait for records.
    pub fn stop_waiting(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        sessions: &mut ShareSessions,
    ) -> Option<ResponseParts> {
        self.deadline = Instant::ZERO;
        self.proceed(kafka, cx, header, sessions, false)
    }

    /// Asks the next partition, or returns the response. `is_backoff_over` says that a pause has passed.
    pub fn proceed(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        sessions: &mut ShareSessions,
        is_backoff_over: bool,
    ) -> Option<ResponseParts> {
        if self.is_over_limit {
            cx.cancel_timer(header.request_token());
            return Some(refusal(kafka, header, ErrorCode::ShareSessionLimitReached));
        }
        if self.acquiring_from.is_some() {
            return None;
        }
        let session = sessions.all.get_mut(&self.session).expect("a session outlasts its requests");
        if is_backoff_over {
            session
                .partitions
                .values_mut()
                .filter(|state| **state == SharePartitionState::BackingOff)
                .for_each(|state| *state = SharePartitionState::Due);
        }
        let count = session.partitions.len();
        for _ in 0..count {
            if self.remaining_limits.records == 0 || self.partitions_left == Some(0) {
                break;
            }
            let behind = session
                .partitions
                .range((session.turn.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
            let Some((&id, &state)) = behind.chain(&session.partitions).next() else { break };
            (session.turn, self.partitions_left) = (Some(id), self.partitions_left.map(|left| left - 1));
            if !matches!(state, SharePartitionState::Due | SharePartitionState::Woken) {
                continue;
            }
            if let Err(code) = check(kafka, cx.view, header, id) {
                self.response_for(id).error_code = kafka.error_code(header, code);
                self.partitions_left.get_or_insert(count - 1);
                continue;
            }
            session.partitions.insert(id, SharePartitionState::Due);
            let verb = match self
                .response_data
                .get(&id)
                .and_then(|response_data| response_data.acquired_records.last())
            {
                Some(run) => {
                    QueueRequest::TakeFrom(self.remaining_limits, run.last_offset.cast_unsigned() + 1)
                }
                None => QueueRequest::Take(self.remaining_limits),
            };
            session.call(cx, id, header.token(ACQUIRE_PART), verb);
            self.acquiring_from = Some(id);
            return None;
        }
        if self.remaining_limits.records > 0 && self.partitions_left.is_none() && cx.now < self.deadline {
            let rests = session.partitions.values().any(|state| *state == SharePartitionState::BackingOff);
            cx.set_timer(
                header.request_token(),
                if rests { self.deadline.min(cx.now + RETRY_DELAY) } else { self.deadline },
            );
            self.has_timer = true;
            return None;
        }
        // A whole round ends where it began, so the next request would begin with the same partition.
        if std::mem::take(&mut self.remaining_limits).has_company && self.partitions_left == Some(0) {
            session.turn = self
                .response_data
                .iter()
                .find(|(_, response_data)| !response_data.records.is_empty())
                .map(|(id, _)| *id);
        }
        session.pass_on_wakeups(cx);
        if std::mem::take(&mut self.has_timer) {
            cx.cancel_timer(header.request_token());
        }
        if self.acks_in_flight > 0 {
            return None;
        }
        let response = self.response(kafka, cx.view, header, session.lock_ms(cx.view));
        if self.closes_session {
            sessions.close(kafka, cx, self.session);
        }
        Some(encode(header, response))
    }

    fn response(
        &mut self,
        kafka: &Kafka,
        image: &Image,
        header: &RequestContext,
        lock_ms: i32,
    ) -> ShareFetchResponse {
        let mut response = ShareFetchResponse { acquisition_lock_timeout_ms: lock_ms, ..Default::default() };
        let mut hints = LeaderHints::new(kafka, image, header);
        for (id, mut response_data) in std::mem::take(&mut self.response_data) {
            let code = ErrorCode::NotLeaderOrFollower;
            if [response_data.error_code, response_data.acknowledge_error_code].contains(&code.wire()) {
                let (topic, index) = (&TopicKey::Id(id.topic), response_data.partition_index);
                let leader = hints.name(RefusedPartition { topic, index, code }).unwrap_or_default();
                response_data.current_leader =
                    LeaderIdAndEpoch { leader_id: leader.leader_id, leader_epoch: leader.leader_epoch };
            }
            match response.responses.last_mut() {
                Some(topic) if topic.topic_id == id.topic => topic.partitions.push(response_data),
                _ => response
                    .responses
                    .push(FetchedTopic { topic_id: id.topic, partitions: vec![response_data] }),
            }
        }
        let endpoints = hints.endpoints.into_iter();
        response.node_endpoints = endpoints
            .map(|at| NodeEndpoint { node_id: at.node_id, host: at.host, port: at.port, rack: at.rack })
            .collect();
        response
    }
}

fn refusal(kafka: &mut Kafka, header: &RequestContext, code: ErrorCode) -> ResponseParts {
    encode(header, ShareFetchResponse { error_code: kafka.error_code(header, code), ..Default::default() })
}

fn encode(header: &RequestContext, mut response: ShareFetchResponse) -> ResponseParts {
    if header.api == ApiKey::ShareFetch {
        response.throttle_time_ms = header.throttle_ms;
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        let bytes: usize = partitions
            .map(|response_data| 64 + response_data.records.len() + 20 * response_data.acquired_records.len())
            .sum();
        let mut w = begin_response(header.api, header.v, header.correlation, 64 + bytes);
        response.encode(&mut w, header.v);
        return vec![w.finish_frame(0)];
    }
    let partition = |response_data: FetchedPartition| AcknowledgedPartition {
        partition_index: response_data.partition_index,
        error_code: response_data.acknowledge_error_code,
        error_message: response_data.acknowledge_error_message,
        current_leader: response_data.current_leader,
    };
    let topic = |FetchedTopic { topic_id, partitions }| AcknowledgedTopic {
        topic_id,
        partitions: partitions.into_iter().map(partition).collect(),
    };
    header.answer(&ShareAcknowledgeResponse {
        error_code: response.error_code,
        acquisition_lock_timeout_ms: response.acquisition_lock_timeout_ms,
        responses: response.responses.into_iter().map(topic).collect(),
        node_endpoints: response.node_endpoints,
        ..ShareAcknowledgeResponse::default()
    })
}
