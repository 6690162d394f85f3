//! One client connection: its in-flight and queued requests, and the order of their responses.
//!
//! This module is pure and runs on the shard core that has the client's connection. It never touches a partition:
//! operations go to the owning shard by [`Cx::submit`], and changes of metadata go to the control core by [`Cx::ask`].
//!
//! Requests are answered in the order of their arrival, but some start before the previous ones are answered:
//!
//! - Produce requests start while earlier Produce requests are in flight.
//! - Changes of metadata start while earlier changes are in flight, within
//!   the limits of `changes.rs`. The control core keeps their order.
//! - Any other request starts when everything before it is answered, as in Kafka.
//!
//! These rules ensure that a pipelined request sees the effects of the client's earlier requests. They also limit a
//! connection to one large response at a time.
//!
//! A fetch stops waiting for records when a request of another kind arrives behind it.

mod start;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::front::{ClientCertificate, CloseReason, Cx, Front, Throttles, VerifiedCertificate};
use highwater_shards::handoff::PackedSession;
use highwater_shards::ids::{ConnId, PartitionId, ShardId, TopicId};
use highwater_shards::mail::{Answer, Token};
use highwater_shards::spares;
use highwater_shards::stats::{FrontStats, LoginStats};
use highwater_shards::time::Instant;

use super::api::ApiKey;
use super::changes::{InFlightChanges, PendingChange, is_change};
use super::fetch::PendingFetch;
use super::fetch_state::FetchSession;
use super::gather::PendingGather;
use super::identity::clients::ClientIdentity;
use super::leaders::{METADATA_POLL, MetadataWait};
use super::limits::REFUSED_BATCHES_ASSURED;
use super::messages::offsets::{DeleteRecordsRequest, ListOffsetsRequest, OffsetForLeaderEpochRequest};
use super::messages::transactions::DescribeProducersRequest;
use super::produce::PendingProduce;
use super::quotas::QuotaMeter;
use super::refused_batches::{RefusedBatches, SequencedBatch};
use super::request::{
    FOLLOWS_BATCH, Kafka, LOGIN, NUMBER_MASK, RequestContext, RequestStep, ResponseParts, SHARE_WATCH,
    THROTTLE_END, split_token,
};
use super::route::Brokers;
use super::security::login::LoginState;
use super::shares::{self, ShareFetch, ShareSessions};
use super::{groups, metadata, operations, replicas, security, throttles, transactions};
use highwater_metadata::request::{Reply, Request};
use highwater_metadata::services::Purpose;
use highwater_metadata::slots::is_internal;
use highwater_metadata::topic_config::timestamp_ahead_ms_max;

/// The state of one connection.
#[derive(Debug)]
pub struct Session {
    peer: SocketAddr,
    login: LoginState,
    /// The sequence number of the next request to start. The newest in-flight request of any kind has the number
    /// `next - 1` (wrapping).
    next: u64,
    /// Unanswered Produce requests, oldest first. At most one of the fields `produces`, `changes` and `other` is
    /// non-empty at a time.
    produces: VecDeque<PendingProduce>,
    refused: RefusedBatches,
    /// Whether the last Produce request had `acks=0`.
    is_acks_zero: bool,
    changes: InFlightChanges,
    other: Option<(RequestContext, ExclusiveRequest)>,
    shares: ShareSessions,
    /// Frames of the requests that have not started yet, the oldest first.
    waiting: VecDeque<Bytes>,
    waiting_bytes: usize,
    /// The end of the client's throttle time (KIP-219). No request from this client starts before it.
    throttled_until: Option<Instant>,
    /// The wait of the first request in `waiting`, if it was postponed.
    postponement: MetadataWait,
    /// When the client's last OffsetForLeaderEpoch request was answered.
    validated: Option<Instant>,
    /// Measures the client's usage against its quotas; `None` while the cluster has no quotas.
    meter: Option<Box<QuotaMeter>>,
    /// When this client began asking for metadata while the controller was unreachable. A client that keeps asking is
    /// disconnected (see `controller_contact.rs`). The value is ignored while the controller is reachable.
    first_lookup: Instant,
    /// Whether the client may be librdkafka, for which Metadata names the nodes that have just stopped.
    lists_stopped: bool,
    /// Whether a request could not be decoded. Later requests do not start, and the connection is closed once all
    /// earlier requests are answered.
    ends: bool,
    /// Whether the connection is being closed, so that nothing more is done for this client.
    closed: bool,
}

/// A pending request that cannot be pipelined, unlike Produce and topic changes. Later requests on the same connection
/// wait until it is answered.
#[derive(Debug)]
enum ExclusiveRequest {
    Fetch(Box<PendingFetch>),
    Offsets(Box<PendingGather<ListOffsetsRequest>>),
    OffsetForLeaderEpoch(Box<PendingGather<OffsetForLeaderEpochRequest>>),
    Deletions(Box<PendingGather<DeleteRecordsRequest>>),
    Metadata(Box<metadata::PendingAutoCreate>),
    Replicas(Box<replicas::PendingReplicaChange>),
    Security(Box<security::changes::PendingSecurityChange>),
    Operation(Box<operations::PendingNodeOperation>),
    Producers(Box<PendingGather<DescribeProducersRequest>>),
    Transaction(Box<transactions::PendingTxnRequest>),
    Group(Box<groups::PendingGroupRequest>),
    Share(Box<shares::PendingShareRequest>),
    ShareFetch(Box<ShareFetch>),
}

/// The state of a request that has started but is not answered yet.
enum StartedRequest {
    /// A request that changes topics, configs or quotas. One connection can have several of these in progress at once.
    Change(PendingChange),
    /// Any other request, such as Fetch or CreateAcls. Later requests on the connection wait until it is answered.
    Other(ExclusiveRequest),
}

impl From<PendingChange> for StartedRequest {
    fn from(asked: PendingChange) -> Self {
        Self::Change(asked)
    }
}

impl From<ExclusiveRequest> for StartedRequest {
    fn from(other: ExclusiveRequest) -> Self {
        Self::Other(other)
    }
}

impl Front for Kafka {
    type Session = Session;
    type View = std::sync::Arc<highwater_metadata::image::Image>;
    type Request = Request;
    type Reply = Reply;
    const PROTOCOL: &'static str = "Kafka";

    fn local_shard(view: &Self::View, partition: PartitionId) -> Option<ShardId> {
        view.local_shard(partition)
    }

    fn timestamp_ahead_ms_max(&self, view: &Self::View, partition: PartitionId) -> i64 {
        let topic = view.topic_by_id(partition.topic);
        topic.map_or(i64::MAX, |t| timestamp_ahead_ms_max(t, view, &self.config.topic_defaults))
    }

    fn follows_batch(&self, _: ConnId, token: Token) -> bool {
        split_token(token).1 & FOLLOWS_BATCH != 0
    }

    fn has_tls(&self, listener: u8) -> bool {
        self.config.listeners.get(usize::from(listener)).is_some_and(|listener| listener.protocol.has_tls())
    }

    fn throttles(&self, view: &Self::View) -> Throttles {
        throttles::of(Brokers { image: view, local_node: self.config.node })
    }

    fn on_view(&mut self, now: Instant, view: &Self::View) {
        self.listed.on_view(now, view);
    }

    fn on_lease(&mut self, until: Instant) {
        self.controller_contact.on_lease(until);
    }

    /// Whether client requests can be handled now.
    ///
    /// Requests wait while every registered node is unable to serve clients. A Metadata response would list no brokers,
    /// which makes some clients wait minutes before retrying. If no node is registered, there is no cluster to wait
    /// for, so requests do not wait.
    fn is_ready(&self, view: &Self::View) -> bool {
        view.nodes.is_empty() || Brokers { image: view, local_node: self.config.node }.controller().is_some()
    }

    fn topic_name(view: &Self::View, topic: TopicId) -> Option<&str> {
        view.topic_by_id(topic).map(|topic| &*topic.name)
    }

    fn ignores_floor(view: &Self::View, topic: TopicId) -> bool {
        let topic = view.topic_by_id(topic);
        topic.is_some_and(|topic| is_internal(&topic.name) || Purpose::of(topic) == Some(Purpose::Snapshots))
    }

    fn open(&mut self, cx: &mut Cx<'_, Self>, peer: SocketAddr) -> Session {
        // A listener for both families sees the clients of IPv4 at mapped addresses.
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        Session {
            peer,
            login: LoginState::open(self, cx, peer),
            next: 0,
            produces: VecDeque::new(),
            refused: RefusedBatches::default(),
            is_acks_zero: false,
            changes: InFlightChanges::default(),
            other: None,
            shares: ShareSessions::default(),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            throttled_until: None,
            postponement: MetadataWait::default(),
            validated: None,
            meter: None,
            first_lookup: Instant::ZERO,
            lists_stopped: true,
            ends: false,
            closed: false,
        }
    }

    fn on_certificate(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        certificate: &ClientCertificate,
    ) {
        self.on_certified(cx, session, &certificate.clone().into());
    }

    fn on_certified(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        certified: &VerifiedCertificate,
    ) {
        session.login.on_certificate(self, cx, certified);
        self.advance(cx, session);
    }

    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, frame: Bytes) {
        if session.closed || session.ends {
            return;
        }
        if session.waiting.is_empty() && session.can_start_request(&frame) {
            self.start_request(cx, session, &frame, true);
            self.advance(cx, session);
        } else if session.waiting.len() < self.config.waiting_frames_max {
            session.waiting_bytes += frame.len();
            session.waiting.push_back(frame);
            session.release_heartbeat(cx);
            self.advance(cx, session);
        } else {
            session.close(cx, CloseReason::TooMany);
        }
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, token: Token, answer: Answer) {
        let (number, part) = split_token(token);
        if session.closed {
            return;
        }
        if part == SHARE_WATCH {
            if let Some((header, ExclusiveRequest::ShareFetch(fetch))) = &mut session.other {
                let goes_on = session.shares.on_watch(cx, fetch.fetching_session(), number, &answer);
                let answer = goes_on.then(|| fetch.proceed(self, cx, header, &mut session.shares, false));
                self.answer_exclusive(cx, session, answer.flatten());
            } else {
                session.shares.on_watch(cx, None, number, &answer);
            }
        } else if let Some(produce) = session.produce(number) {
            produce.on_answer(part, answer);
        } else if matches!(answer, Answer::Readable) && self.fetch_sessions.wake(cx.conn, token) {
            if let Some((header, ExclusiveRequest::Fetch(fetch))) = &mut session.other {
                let answer = fetch.proceed(self, cx, header);
                self.answer_exclusive(cx, session, answer);
            }
        } else if let Some((header, other)) =
            session.other.as_mut().filter(|(header, _)| header.number == number)
        {
            let header = *header;
            let answer = match other {
                ExclusiveRequest::ShareFetch(fetch) => {
                    fetch.on_answer(self, cx, &header, &mut session.shares, part, answer)
                }
                ExclusiveRequest::Share(waiting) => waiting.on_answer(self, cx, &header, part, answer),
                ExclusiveRequest::Fetch(fetch) => fetch.on_answer(self, cx, &header, part, answer),
                ExclusiveRequest::Offsets(offsets) => offsets.on_answer(self, &header, part, answer),
                ExclusiveRequest::OffsetForLeaderEpoch(ends) => ends.on_answer(self, &header, part, answer),
                ExclusiveRequest::Deletions(deletions) => deletions.on_answer(self, &header, part, answer),
                ExclusiveRequest::Producers(producers) => producers.on_answer(self, &header, part, answer),
                ExclusiveRequest::Metadata(_)
                | ExclusiveRequest::Replicas(_)
                | ExclusiveRequest::Security(_)
                | ExclusiveRequest::Operation(_)
                | ExclusiveRequest::Transaction(_)
                | ExclusiveRequest::Group(_) => None,
            };
            self.answer_exclusive(cx, session, answer);
        }
        self.advance(cx, session);
    }

    fn on_reply(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, token: Token, reply: Reply) {
        let (number, part) = split_token(token);
        if session.closed {
            return;
        }
        if token == LOGIN {
            session.login.on_reply(self, cx, reply);
            return self.advance(cx, session);
        }
        if session.exclusive_by_number(number).is_none() {
            if session.changes.on_reply(self, cx.view, number, reply) {
                self.advance(cx, session);
            }
            return;
        }
        let Some((header, other)) = session.other.take() else { return };
        let step = match other {
            ExclusiveRequest::Metadata(waiting) => {
                RequestStep::Answer(metadata::on_reply(self, cx.view, &header, *waiting, reply))
            }
            ExclusiveRequest::Security(waiting) => {
                RequestStep::Answer(waiting.on_reply(self, &header, reply))
            }
            ExclusiveRequest::Replicas(waiting) => {
                RequestStep::Answer(replicas::on_reply(self, &header, *waiting, reply))
            }
            ExclusiveRequest::Operation(waiting) => {
                RequestStep::Answer(operations::on_reply(self, cx.view, &header, *waiting, reply))
            }
            ExclusiveRequest::Transaction(waiting) => {
                transactions::on_reply(self, cx, &header, part, *waiting, reply)
                    .boxed(ExclusiveRequest::Transaction)
            }
            ExclusiveRequest::Group(waiting) => {
                groups::on_reply(self, cx.view, &header, part, *waiting, reply).boxed(ExclusiveRequest::Group)
            }
            ExclusiveRequest::Share(waiting) => {
                waiting.on_reply(self, cx, &header, reply).boxed(ExclusiveRequest::Share)
            }
            waits_for_shards @ (ExclusiveRequest::Fetch(_)
            | ExclusiveRequest::ShareFetch(_)
            | ExclusiveRequest::Offsets(_)
            | ExclusiveRequest::OffsetForLeaderEpoch(_)
            | ExclusiveRequest::Producers(_)
            | ExclusiveRequest::Deletions(_)) => RequestStep::Wait(waits_for_shards.into()),
        };
        self.settle(cx, session, &header, step);
        self.advance(cx, session);
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, token: Token) {
        if token == LOGIN {
            session.login.on_timeout(self, cx.now);
            return self.advance(cx, session);
        }
        if token == THROTTLE_END {
            session.throttled_until = None;
            if !session.closed {
                self.advance(cx, session);
            }
            return;
        }
        let (number, _) = split_token(token);
        if session.closed {
            return;
        }
        match session.other.as_mut().filter(|(header, _)| header.number == number) {
            Some((header, ExclusiveRequest::ShareFetch(fetch))) => {
                let answer = fetch.proceed(self, cx, header, &mut session.shares, true);
                self.answer_exclusive(cx, session, answer);
                self.advance(cx, session);
            }
            Some((header, ExclusiveRequest::Share(waiting))) => waiting.on_timeout(cx, header),
            Some((header, ExclusiveRequest::Fetch(fetch))) => {
                let header = *header;
                let answer = fetch.on_timeout(self, cx, &header);
                self.answer_exclusive(cx, session, answer);
                self.advance(cx, session);
            }
            Some((header, ExclusiveRequest::Group(waiting))) => waiting.release(cx, header),
            _ => {}
        }
    }

    /// Starts the queued Produce requests of an `acks=0` client that has disconnected. Such a client may disconnect
    /// right after writing its last request. If the client expects acknowledgements, its queued requests are dropped
    /// instead, because it will retry them on a new connection.
    fn on_hang_up(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, frames: Vec<Bytes>) {
        for frame in std::mem::take(&mut session.waiting).into_iter().chain(frames) {
            let may_start =
                session.is_acks_zero && session.login.is_ready() && !(session.closed || session.ends);
            if may_start && api_of(&frame) == Some(ApiKey::Produce) {
                self.start_request(cx, session, &frame, false);
            }
        }
    }

    fn on_closed(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session) {
        session.closed = true;
        if session.throttled_until.take().is_some() {
            cx.cancel_timer(THROTTLE_END);
        }
        match session.other.take() {
            Some((header, ExclusiveRequest::Fetch(mut fetch))) => fetch.end(cx, &header),
            Some((header, ExclusiveRequest::Group(waiting))) if waiting.is_held() => {
                cx.cancel_timer(header.request_token())
            }
            Some((header, ExclusiveRequest::ShareFetch(_))) => cx.cancel_timer(header.request_token()),
            _ => {}
        }
        self.fetch_sessions.close(cx);
        session.shares.close_all(self, cx);
        session.login.on_closed(self, cx);
        session.produces.clear();
        self.refused_batches -= std::mem::take(&mut session.refused).len();
        session.changes = InFlightChanges::default();
        session.waiting.clear();
        session.waiting_bytes = 0;
    }

    /// A client at a shard's own address has chosen that shard. The watches of a share session name this shard.
    fn may_move(&self, conn: ConnId, session: &Session) -> bool {
        let is_free = conn.listener() != ConnId::NODES && !self.config.is_shard_address(conn);
        is_free && !session.closed && session.shares.is_empty() && session.login.is_settled()
    }

    fn pack(&mut self, cx: &mut Cx<'_, Self>, session: Session) -> PackedSession {
        self.refused_batches -= session.refused.len();
        Box::new((session, self.clients.take(cx.conn), self.fetch_sessions.take(cx)))
    }

    fn unpack(&mut self, cx: &mut Cx<'_, Self>, packed: PackedSession) -> Session {
        let (session, identity, fetches) = *packed
            .downcast::<(Session, ClientIdentity, Option<FetchSession>)>()
            .expect("a session goes back to the protocol that packed it");
        self.clients.put(cx.conn, identity);
        self.refused_batches += session.refused.len();
        if let Some(fetches) = fetches {
            self.fetch_sessions.put(cx.conn, fetches, self.limits.session_partitions_max);
        }
        session
    }

    fn in_flight(&self, session: &Session) -> usize {
        if session.ends
            || (!session.login.is_ready() && !session.waiting.is_empty())
            || session.throttled_until.is_some()
            || session.waiting_bytes > self.config.waiting_bytes_max
        {
            return usize::MAX;
        }
        let taken_up = session.produces.len() + session.changes.len() + usize::from(session.other.is_some());
        taken_up + session.waiting.len()
    }

    fn stats(&self) -> FrontStats {
        self.stats.snapshot()
    }

    fn logins(&self) -> Vec<LoginStats> {
        self.clients.logins()
    }
}

impl Kafka {
    /// Sends the responses that are complete, and starts the requests that waited for them.
    fn advance(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session) {
        loop {
            while let Some(produce) = session.produces.front_mut().filter(|produce| produce.is_done()) {
                if produce.awaits_hint(cx.view, self.config.node, cx.now) {
                    session.pause_for_metadata(cx);
                    break;
                }
                let mut produce = session.produces.pop_front().expect("there is a front");
                let has_room = self.note_outcomes(cx.now, session, &mut produce);
                if !produce.throttle().is_zero() {
                    session.pause(cx, produce.throttle());
                    self.stats.pauses += 1;
                }
                match produce.finish(self, cx.view, cx.now) {
                    Ok(Some(answer)) => cx.send(spares::list_of(answer)),
                    Ok(None) => {}
                    Err(reason) => return session.close(cx, reason),
                }
                // To forget a refusal would be unsafe. On a new connection, the client begins with its oldest batches.
                if !has_room {
                    return session.close(cx, CloseReason::TooMany);
                }
            }
            while let Some(answer) = session.changes.pop_answered(self, cx.now) {
                cx.send(answer);
            }
            let is_no_fetch = |frame: &Bytes| api_of(frame) != Some(ApiKey::Fetch);
            let answer = match &mut session.other {
                // A worker's acknowledgements must not wait behind its fetch, which may be waiting for them.
                Some((header, ExclusiveRequest::ShareFetch(fetch))) if !session.waiting.is_empty() => {
                    fetch.stop_waiting(self, cx, header, &mut session.shares)
                }
                // Two fetches that ended each other's wait would keep the client and this shard busy.
                Some((header, ExclusiveRequest::Fetch(fetch))) if session.waiting.iter().any(is_no_fetch) => {
                    fetch.stop_waiting(self, cx, header)
                }
                _ => None,
            };
            self.answer_exclusive(cx, session, answer);
            let ends = session.ends || session.login.has_failed();
            if ends && session.produces.is_empty() && session.changes.is_empty() && !session.closed {
                let reason = if session.ends { CloseReason::Malformed } else { CloseReason::Unauthenticated };
                return session.close(cx, reason);
            }
            if session.closed
                || !session.waiting.front().is_some_and(|frame| session.can_start_request(frame))
            {
                return;
            }
            let frame = session.waiting.pop_front().expect("there is a front");
            session.waiting_bytes -= frame.len();
            self.start_request(cx, session, &frame, true);
            session.release_heartbeat(cx);
        }
    }

    /// Has the session remember which batches of a request were refused. Returns whether the shard has room for them.
    fn note_outcomes(&mut self, now: Instant, session: &mut Session, produce: &mut PendingProduce) -> bool {
        let before = session.refused.len();
        produce.note_outcomes(now, &mut session.refused);
        let (after, max) = (session.refused.len(), self.limits.refused_batches_max);
        self.refused_batches = self.refused_batches - before + after;
        let has_room = after <= before.max(REFUSED_BATCHES_ASSURED) || self.refused_batches <= max;
        if !has_room && self.refused_batches_warning.is_due(now) {
            tracing::warn!(
                "the connection of a client at {} is closed: it has {after} refused batches to send again, and the shard's \
                 memory allows {max} for all clients; mend the cause of the refusals, or allow the node more memory (`memory_bytes`)",
                session.peer
            );
        }
        has_room
    }

    fn settle(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        header: &RequestContext,
        step: RequestStep<StartedRequest>,
    ) {
        match step {
            RequestStep::Answer(parts) if session.changes.is_empty() => {
                self.stats.answered(header.api, cx.now - header.arrived);
                if let Some(meter) = &session.meter
                    && matches!(header.api, ApiKey::Fetch | ApiKey::ShareFetch)
                    && header.throttle_ms == 0
                {
                    meter.on_fetched(&self.config, cx.now, parts.iter().map(Bytes::len).sum());
                }
                if header.api == ApiKey::OffsetForLeaderEpoch {
                    session.validated = Some(cx.now);
                }
                cx.send(parts);
            }
            RequestStep::Answer(parts) => session.changes.push(*header, RequestStep::Answer(parts)),
            RequestStep::Wait(StartedRequest::Change(asked)) => {
                session.changes.push(*header, RequestStep::Wait(asked))
            }
            RequestStep::Wait(StartedRequest::Other(other)) => session.other = Some((*header, other)),
            RequestStep::Postpone => unreachable!("a postponed request has not started"),
        }
    }

    /// Sends the response to the pending request in `session.other`, such as a waiting Fetch. Does nothing if `answer`
    /// is `None`.
    fn answer_exclusive(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        answer: Option<ResponseParts>,
    ) {
        let Some(parts) = answer else { return };
        let Some((header, _)) = session.other.take() else { return };
        self.settle(cx, session, &header, RequestStep::Answer(parts));
    }
}

impl Session {
    /// Returns `true` if the request in `frame` can start now, and `false` if the request must stay queued.
    fn can_start_request(&self, frame: &Bytes) -> bool {
        if self.ends || self.throttled_until.is_some() || self.other.is_some() || !self.login.is_ready() {
            return false;
        }
        if self.produces.is_empty() && self.changes.is_empty() {
            return true;
        }
        match api_of(frame) {
            Some(ApiKey::Produce) => self.changes.is_empty(),
            Some(api) => is_change(api) && self.produces.is_empty() && !self.changes.is_full(),
            None => false,
        }
    }

    /// Whether an earlier batch of the same producer and partition is unanswered, or was refused and will come again.
    fn follows_batch(&self, batch: SequencedBatch) -> bool {
        let follows_unanswered = self.produces.iter().rev().any(|produce| produce.has_batch_before(batch));
        follows_unanswered || self.refused.holds(batch)
    }

    /// Forwards a heartbeat that was delayed for batching, if later requests on the connection are waiting for it.
    fn release_heartbeat(&mut self, cx: &mut Cx<'_, Kafka>) {
        if let Some((header, ExclusiveRequest::Group(request))) = &mut self.other
            && request.is_held()
            && !self.waiting.is_empty()
        {
            cx.cancel_timer(header.request_token());
            request.release(cx, header);
        }
    }

    /// Holds back this client's requests for the duration `pause`. This slows down even a client that ignores the
    /// throttle time.
    fn pause(&mut self, cx: &mut Cx<'_, Kafka>, pause: Duration) {
        let until = cx.now + pause;
        if self.throttled_until.is_none_or(|at| at < until) {
            self.throttled_until = Some(until);
            cx.set_timer(THROTTLE_END, until);
        }
    }

    /// Has the session look at its requests again when its metadata may be newer.
    fn pause_for_metadata(&mut self, cx: &mut Cx<'_, Kafka>) {
        if self.throttled_until.is_none() {
            self.pause(cx, METADATA_POLL);
        }
    }

    /// Increments the connection's request sequence number, with wraparound. Call this when a request starts.
    fn count(&mut self) {
        self.next = (self.next + 1) & NUMBER_MASK;
    }

    #[cfg(test)]
    pub(super) fn set_next(&mut self, number: u64) {
        self.next = number;
    }

    fn produce(&mut self, number: u64) -> Option<&mut PendingProduce> {
        if self.other.is_some() {
            return None;
        }
        let age = usize::try_from(self.next.wrapping_sub(number) & NUMBER_MASK).ok()?;
        let at = self.produces.len().checked_sub(age)?;
        self.produces.get_mut(at)
    }

    fn exclusive_by_number(&mut self, number: u64) -> Option<&mut (RequestContext, ExclusiveRequest)> {
        self.other.as_mut().filter(|(header, _)| header.number == number)
    }

    fn close(&mut self, cx: &mut Cx<'_, Kafka>, reason: CloseReason) {
        self.closed = true;
        cx.close(reason);
    }
}

fn api_of(frame: &[u8]) -> Option<ApiKey> {
    ApiKey::from_wire(i16::from_be_bytes(*frame.first_chunk()?))
}
