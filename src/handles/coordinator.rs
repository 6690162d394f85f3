//! Requests to the coordinator of one group or transactional id, wherever it is, and what its errors mean.

use std::future::pending;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::connection::PipelinedConnection;
use super::handle_env::HandleEnv;
use crate::handle::{Error, ErrorKind, Reason, Result};
use crate::kafka::api::Call;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::consumer_heartbeat::ConsumerGroupHeartbeatRequest;
use crate::kafka::messages::groups::{OffsetCommitRequest, OffsetFetchRequest};
use crate::kafka::messages::offsets::InitProducerIdRequest;
use crate::kafka::messages::shares::{DescribeShareGroupOffsetsRequest, ShareGroupHeartbeatRequest};
use crate::kafka::messages::transactions::{EndTxnRequest, TxnOffsetCommitRequest};
use crate::metadata::security::acl::Resource;

/// How long one request may stay unanswered, before it is repeated on a new connection.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed request. It doubles with each one in a row.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(80);
/// How often a process without a node asks who coordinates, while a request is unanswered.
const LOOKUP_EVERY: Duration = Duration::from_millis(500);

/// A request that a coordinator answers. Each of them may arrive twice.
pub(super) trait CoordinatorCall: Call<Response: Send> + Clone + Send + 'static {
    const VERSIONS: RangeInclusive<i16>;

    /// Returns the response's error code, the coordinator's words for it, and the throttle time in ms.
    fn status(response: &Self::Response) -> (i16, Option<&str>, i32);
}

/// Why a request has failed.
#[derive(Debug)]
pub(super) enum CoordinatorFailure {
    /// It may succeed when it is repeated, for this reason.
    Passing(String),
    /// The member has another epoch than it has named.
    StaleEpoch,
    /// The member is no longer in its group.
    Fenced,
    Lasting(Error),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Coordinated {
    Group,
    Transactions,
}

pub(super) struct Coordinator {
    env: Arc<HandleEnv>,
    kind: Coordinated,
    name: String,
    connection: Option<(NodeId, PipelinedConnection)>,
    /// Zero unless the last request has failed.
    backoff: Duration,
}

impl Coordinator {
    pub fn of_group(env: &Arc<HandleEnv>, group: &str) -> Self {
        let (env, name) = (Arc::clone(env), group.to_owned());
        Self { env, kind: Coordinated::Group, name, connection: None, backoff: Duration::ZERO }
    }

    pub fn of_transactions(env: &Arc<HandleEnv>, id: &str) -> Self {
        Self { kind: Coordinated::Transactions, ..Self::of_group(env, id) }
    }

    /// Returns an error that names the group or the transactional id.
    pub fn error(&self, kind: ErrorKind, why: &str) -> Error {
        let what = if self.kind == Coordinated::Group { "group" } else { "transactional id" };
        Error::new(kind, format!("{what} {:?}: {why}", self.name))
    }

    /// Repeats a request that names no member, until it succeeds, fails for good, or it is `until`.
    pub async fn ask<C: CoordinatorCall>(&mut self, request: C, until: Instant) -> Result<C::Response> {
        loop {
            match self.try_once(request.clone(), until).await {
                Ok(response) => return Ok(response),
                Err(CoordinatorFailure::Passing(_)) if self.env.now() < until => {}
                Err(failure) => return Err(self.give_up(failure)),
            }
        }
    }

    /// Returns the error of a request that is not repeated any more.
    pub fn give_up(&self, failure: CoordinatorFailure) -> Error {
        match failure {
            CoordinatorFailure::Passing(why) => self.error(ErrorKind::TimedOut, &why),
            CoordinatorFailure::StaleEpoch | CoordinatorFailure::Fenced => self.error(
                ErrorKind::Invalid,
                "its coordinator knows no such member, or no such group of this kind",
            ),
            CoordinatorFailure::Lasting(error) => error,
        }
    }

    /// Sends a request once, after a short pause if the last one has failed. It ends at `until`, when another node
    /// coordinates, or when the engine stops.
    pub async fn try_once<C: CoordinatorCall>(
        &mut self,
        request: C,
        until: Instant,
    ) -> Result<C::Response, CoordinatorFailure> {
        let env = Arc::clone(&self.env);
        let exchange = env.timeout(until.since(env.now()), self.exchange(request));
        let outcome = match env.unless_stopped(exchange).await.map_err(CoordinatorFailure::Lasting)? {
            Some(outcome) => outcome,
            None => {
                self.disconnect();
                Err(CoordinatorFailure::Passing("no coordinator answers in time".into()))
            }
        };
        let longer = (2 * self.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
        self.backoff = if outcome.is_ok() { Duration::ZERO } else { longer };
        outcome
    }

    async fn exchange<C: CoordinatorCall>(&mut self, request: C) -> Result<C::Response, CoordinatorFailure> {
        if i16::try_from(self.name.len()).is_err() {
            let why = format!("the name of a group or a transactional id has at most {} bytes", i16::MAX);
            return Err(CoordinatorFailure::Lasting(Error::new(ErrorKind::Invalid, why)));
        }
        if !self.backoff.is_zero() {
            self.env.sleep(self.backoff).await;
        }
        // A node reads its image. A process without one has to ask, and does so only after a failure.
        let known = self.connection.as_ref().filter(|_| self.env.remote.is_some() && self.backoff.is_zero());
        let mut node = match known {
            Some((node, _)) => *node,
            None => self.look_up().await?,
        };
        loop {
            if self.connection.as_ref().is_some_and(|(other, _)| *other != node) {
                self.disconnect();
            }
            let (_, connection) = self.connection.get_or_insert_with(|| (node, self.env.connection(node)));
            let connection = connection.clone();
            let answered = tokio::select! {
                biased;
                answered = connection.call(C::VERSIONS, REQUEST_TIMEOUT, request.clone()) => answered,
                successor = self.successor_of(node) => {
                    node = successor;
                    continue;
                }
            };
            let response = answered.map_err(|why| self.on_wrong_node(why.failure.message))?;
            let (code, words, throttle_ms) = C::status(&response);
            if throttle_ms > 0 {
                connection.pause(Duration::from_millis(throttle_ms.unsigned_abs().into()));
            }
            return self.check(code, words).map(|()| response);
        }
    }

    fn disconnect(&mut self) {
        self.connection.take().inspect(|(_, connection)| connection.abort());
    }

    async fn look_up(&self) -> Result<NodeId, CoordinatorFailure> {
        let of = match self.kind {
            Coordinated::Group => Resource::Group(&self.name),
            Coordinated::Transactions => Resource::TransactionalId(&self.name),
        };
        let node = self.env.coordinator(of).await.map_err(CoordinatorFailure::Lasting)?;
        node.ok_or_else(|| CoordinatorFailure::Passing("it has no coordinator".into()))
    }

    /// Waits until another node than `node` coordinates.
    async fn successor_of(&self, node: NodeId) -> NodeId {
        let mut images = self.env.images.clone();
        // The image may have changed since the lookup.
        images.mark_changed();
        loop {
            if self.env.remote.is_some() {
                self.env.sleep(LOOKUP_EVERY).await;
            } else if images.changed().await.is_err() {
                return pending().await;
            }
            match self.look_up().await {
                Ok(other) if other != node => return other,
                _ => self.env.prefer_another_node(),
            }
        }
    }

    /// The node that has named this coordinator may be behind, and the new one may have an unknown address.
    fn on_wrong_node(&self, why: String) -> CoordinatorFailure {
        self.env.prefer_another_node();
        self.env.mark_metadata_stale();
        CoordinatorFailure::Passing(why)
    }

    fn check(&self, code: i16, words: Option<&str>) -> Result<(), CoordinatorFailure> {
        use ErrorCode as E;
        let known = E::ALL.iter().copied().find(|known| known.wire() == code);
        let why = || match (words, known) {
            (Some(words), _) => words.to_owned(),
            (None, Some(known)) => format!("its coordinator answers {}", known.name()),
            (None, None) => format!("its coordinator answers with Kafka's error {code}"),
        };
        let lasting = |kind, why: &str| CoordinatorFailure::Lasting(self.error(kind, why));
        Err(match known.unwrap_or(E::UnknownServerError) {
            E::None => return Ok(()),
            E::NotCoordinator | E::CoordinatorNotAvailable | E::UnknownTopicOrPartition => {
                self.on_wrong_node(why())
            }
            E::CoordinatorLoadInProgress
            | E::ConcurrentTransactions
            | E::UnstableOffsetCommit
            | E::RequestTimedOut => CoordinatorFailure::Passing(why()),
            E::StaleMemberEpoch | E::IllegalGeneration => CoordinatorFailure::StaleEpoch,
            E::UnknownMemberId | E::FencedMemberEpoch | E::GroupIdNotFound => CoordinatorFailure::Fenced,
            E::ProducerFenced | E::InvalidProducerEpoch => {
                CoordinatorFailure::Lasting(self.error(ErrorKind::Invalid, REPLACED).because(Reason::Fenced))
            }
            E::GroupAuthorizationFailed | E::TransactionalIdAuthorizationFailed => {
                CoordinatorFailure::Lasting(Error::denied(&self.name))
            }
            E::TopicAuthorizationFailed => lasting(
                ErrorKind::Denied,
                "no ACL allows this user to read its topic; `highwater acl list` shows them",
            ),
            _ => lasting(ErrorKind::Invalid, &why()),
        })
    }
}

/// Why the writer of a transactional id is fenced.
pub(super) const REPLACED: &str = "another writer has opened the transactional id since";

/// Returns the error that has made the other parts of a request fail, or 0.
fn cause(codes: impl Iterator<Item = i16>) -> i16 {
    codes.max_by_key(|code| (*code != 0, *code != ErrorCode::OperationNotAttempted.wire())).unwrap_or(0)
}

impl CoordinatorCall for ConsumerGroupHeartbeatRequest {
    const VERSIONS: RangeInclusive<i16> = 0..=1;

    fn status(response: &Self::Response) -> (i16, Option<&str>, i32) {
        (response.error_code, response.error_message.as_deref(), response.throttle_time_ms)
    }
}

impl CoordinatorCall for ShareGroupHeartbeatRequest {
    const VERSIONS: RangeInclusive<i16> = 1..=1;

    fn status(response: &Self::Response) -> (i16, Option<&str>, i32) {
        ConsumerGroupHeartbeatRequest::status(response)
    }
}

impl CoordinatorCall for DescribeShareGroupOffsetsRequest {
    const VERSIONS: RangeInclusive<i16> = 0..=1;

    fn status(response: &Self::Response) -> (i16, Option<&str>, i32) {
        (cause(response.groups.iter().map(|group| group.error_code)), None, response.throttle_time_ms)
    }
}

impl CoordinatorCall for OffsetFetchRequest {
    /// The first version that asks for several groups, and the last one that names topics.
    const VERSIONS: RangeInclusive<i16> = 8..=9;

    fn status(response: &Self::Response) -> (i16, Option<&str>, i32) {
        let partitions = response.groups.iter().flat_map(|group| &group.topics).flat_map(|of| &of.partitions);
        let codes = partitions.map(|of| of.error_code).chain(response.groups.iter().map(|of| of.error_code));
        (cause(codes), None, response.throttle_time_ms)
    }
}

impl CoordinatorCall for OffsetCommitRequest {
    const VERSIONS: RangeInclusive<i16> = 9..=9;

    fn status(response: &Self::Response) -> (i16, Option<&str>, i32) {
        let codes = response.topics.iter().flat_map(|topic| &topic.partitions).map(|of| of.error_code);
        (cause(codes), None, response.throttle_time_ms)
    }
}

impl CoordinatorCall for InitProducerIdRequest {
    const VERSIONS: RangeInclusive<i16> = 4..=5;

    fn status(response: &Self::Response) -> (i16, Option<&str>, i32) {
        (response.error_code, None, response.throttle_time_ms)
    }
}

impl CoordinatorCall for TxnOffsetCommitRequest {
    /// This version adds the group to the transaction (KIP-890).
    const VERSIONS: RangeInclusive<i16> = 5..=5;

    fn status(response: &Self::Response) -> (i16, Option<&str>, i32) {
        let codes = response.topics.iter().flat_map(|topic| &topic.partitions).map(|of| of.error_code);
        (cause(codes), None, response.throttle_time_ms)
    }
}

impl CoordinatorCall for EndTxnRequest {
    /// This version raises the producer's epoch (KIP-890), so no late request reaches the next transaction.
    const VERSIONS: RangeInclusive<i16> = 5..=5;

    fn status(response: &Self::Response) -> (i16, Option<&str>, i32) {
        (response.error_code, None, response.throttle_time_ms)
    }
}
