//! The background task of one group member. It sends heartbeats to the coordinator, handles assigned and revoked
//! partitions, and commits offsets.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::membership::{AssignmentReconciler, AssignmentStep};
use crate::api::handle_env::HandleEnv;
use crate::client::ANSWER_GRACE;
use crate::client::pipelined::{PipelinedConnection, RequestFailure};
use crate::handle::{Error, ErrorKind, Result};
use crate::kafka::api::Call;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::consumer_heartbeat::{ConsumerGroupHeartbeatRequest, TopicPartitions};
use crate::kafka::messages::groups::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchRequest,
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use crate::metadata::security::acl::Resource;

/// Lower bound of the request timeout. `TIMEOUT` is the upper bound.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff before retrying coordinator discovery.
const RETRY: Duration = Duration::from_millis(100);
/// Time limit for retrying a commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Rebalance timeout: how long the program may take to release revoked partitions. After that, the coordinator takes
/// the partitions away.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(300);
/// The special member epoch that a member sends in a heartbeat to leave the group.
const LEAVE_GROUP_EPOCH: i32 = -1;

/// A command from the group handle to the member task.
pub(super) enum GroupMemberCommand {
    /// The program has released the revoked partitions.
    Released,
    Commit {
        partition: u32,
        offset: u64,
        done: oneshot::Sender<Result<()>>,
    },
    Leave(oneshot::Sender<Result<()>>),
}

/// A notification from the member task to the group handle.
pub(super) enum GroupMemberEvent {
    /// Newly assigned partitions, as `(partition, last committed offset)` pairs.
    Assign(Vec<(u32, Option<u64>)>),
    Revoke(Vec<u32>),
    /// These partitions have already been reassigned to other members.
    Lost(Vec<u32>),
    Failed(Error),
}

pub(super) struct GroupMemberTask {
    pub env: Arc<HandleEnv>,
    pub group: String,
    pub topic: String,
    pub id: String,
    pub events: mpsc::UnboundedSender<GroupMemberEvent>,
    membership: AssignmentReconciler,
    coordinator: Option<PipelinedConnection>,
    pub epoch: Arc<AtomicI32>,
    /// Timeout of requests to the coordinator: twice the heartbeat interval, within fixed bounds. A short timeout lets
    /// the member find the new coordinator after a failover, before its session expires.
    timeout: Duration,
    /// When the next heartbeat is due.
    due: Instant,
    commits: BTreeMap<u32, u64>,
    waiting: Vec<oneshot::Sender<Result<()>>>,
}

/// Why a request to the coordinator failed.
enum CoordinatorFailure {
    /// The coordinator has moved or is unavailable.
    NotCoordinator,
    /// The request can be retried soon. Either:
    ///
    /// - The member epoch is stale. The next heartbeat fetches the current epoch.
    /// - An offset fetch found offsets that an open transaction may still change.
    Retriable,
    /// The member was fenced or is unknown to the coordinator.
    Fenced,
    Fatal(Error),
}

impl From<RequestFailure> for CoordinatorFailure {
    fn from(why: RequestFailure) -> Self {
        tracing::debug!("{}", why.failure.message);
        Self::NotCoordinator
    }
}

fn check(code: i16, message: Option<&str>) -> Result<(), CoordinatorFailure> {
    use ErrorCode as E;
    match E::ALL.iter().find(|known| known.wire() == code) {
        Some(E::None) => Ok(()),
        Some(E::NotCoordinator | E::CoordinatorNotAvailable | E::CoordinatorLoadInProgress) => {
            Err(CoordinatorFailure::NotCoordinator)
        }
        Some(E::StaleMemberEpoch) => Err(CoordinatorFailure::Retriable),
        Some(E::UnknownMemberId | E::FencedMemberEpoch) => Err(CoordinatorFailure::Fenced),
        Some(E::GroupAuthorizationFailed | E::TopicAuthorizationFailed) => Err(CoordinatorFailure::Fatal(
            Error::new(ErrorKind::Denied, "no ACL allows this user to read the group and its topic"),
        )),
        _ => {
            let why = message.map_or_else(|| format!("error {code} of the coordinator"), str::to_owned);
            Err(CoordinatorFailure::Fatal(Error::new(ErrorKind::Invalid, why)))
        }
    }
}

impl GroupMemberTask {
    pub fn new(
        env: &Arc<HandleEnv>,
        group: &str,
        topic: &str,
        id: String,
        events: mpsc::UnboundedSender<GroupMemberEvent>,
    ) -> Self {
        Self {
            env: Arc::clone(env),
            group: group.to_owned(),
            topic: topic.to_owned(),
            id,
            events,
            membership: AssignmentReconciler::default(),
            coordinator: None,
            epoch: Arc::default(),
            timeout: TIMEOUT,
            due: Instant::now(),
            commits: BTreeMap::new(),
            waiting: Vec::new(),
        }
    }

    /// Keeps the member in its group until the program leaves the group, drops the group handle, or stops the engine.
    pub async fn run(mut self, mut commands: mpsc::UnboundedReceiver<GroupMemberCommand>) {
        let left = loop {
            if self.env.has_stopped() {
                return;
            }
            match timeout_at(self.due, commands.recv()).await {
                Ok(Some(command)) => {
                    let others = std::iter::from_fn(|| commands.try_recv().ok());
                    if let Some(left) =
                        std::iter::once(command).chain(others).find_map(|command| self.on_command(command))
                    {
                        break Some(left);
                    }
                }
                Err(_) => {}
                Ok(None) => break None,
            }
            self.commit().await;
            if self.membership.needs_report || self.due <= Instant::now() {
                self.heartbeat_and_reconcile().await;
            }
        };
        self.commit().await;
        self.membership.epoch = LEAVE_GROUP_EPOCH;
        let returned = self
            .heartbeat()
            .await
            .map_err(|_| Error::new(ErrorKind::NotAvailable, "the coordinator is unreachable"));
        if let Some(left) = left {
            // Nobody may be waiting.
            let _ = left.send(returned);
        }
    }

    /// Handles a command. For `Leave`, this method only returns the command's reply channel. The caller then leaves the
    /// group and sends the reply.
    fn on_command(&mut self, command: GroupMemberCommand) -> Option<oneshot::Sender<Result<()>>> {
        match command {
            GroupMemberCommand::Released => self.membership.on_released(),
            GroupMemberCommand::Commit { partition, done, .. }
                if !self.membership.owned().any(|owned| owned == partition) =>
            {
                let why = format!(
                    "another member has {}/{partition}, and goes on after the last commit",
                    self.topic
                );
                // Nobody may be waiting.
                let _ = done.send(Err(Error::new(ErrorKind::NotAvailable, why)));
            }
            GroupMemberCommand::Commit { partition, offset, done } => {
                self.commits.insert(partition, offset);
                self.waiting.push(done);
            }
            GroupMemberCommand::Leave(left) => return Some(left),
        }
        None
    }

    async fn heartbeat_and_reconcile(&mut self) {
        match self.heartbeat().await {
            Ok(()) => self.reconcile().await,
            Err(CoordinatorFailure::NotCoordinator | CoordinatorFailure::Retriable) => {
                self.rediscover_coordinator()
            }
            Err(CoordinatorFailure::Fenced) => self.lose_all(),
            Err(CoordinatorFailure::Fatal(error)) => {
                self.tell(GroupMemberEvent::Failed(error));
                self.due = Instant::now() + TIMEOUT;
            }
        }
    }

    /// Reports all partitions as lost after the member was removed from the group. The member then rejoins.
    fn lose_all(&mut self) {
        let lost = self.membership.lose_all();
        if !lost.is_empty() {
            self.tell(GroupMemberEvent::Lost(lost));
        }
        self.due = Instant::now();
    }

    fn rediscover_coordinator(&mut self) {
        self.coordinator = None;
        self.due = Instant::now() + RETRY;
    }

    fn tell(&self, events: GroupMemberEvent) {
        // Without its handle the member leaves at its next turn.
        let _ = self.events.send(events);
    }

    /// Notifies the program of assigned or revoked partitions.
    async fn reconcile(&mut self) {
        match self.membership.next() {
            Some(AssignmentStep::Revoke(partitions)) => self.tell(GroupMemberEvent::Revoke(partitions)),
            Some(AssignmentStep::Assign(partitions)) => loop {
                match self.committed(&partitions).await {
                    Ok(offsets) => return self.tell(GroupMemberEvent::Assign(offsets)),
                    Err(_) if self.env.has_stopped() => return,
                    Err(CoordinatorFailure::Fenced) => return self.lose_all(),
                    // The member's epoch or the offsets are about to change. Its other work goes on meanwhile.
                    Err(CoordinatorFailure::Retriable) => {
                        self.due = Instant::now() + RETRY;
                        return self.membership.defer_assignment(&partitions);
                    }
                    Err(CoordinatorFailure::Fatal(error)) => {
                        return self.tell(GroupMemberEvent::Failed(error));
                    }
                    Err(CoordinatorFailure::NotCoordinator) => {
                        self.coordinator = None;
                        sleep(RETRY).await;
                    }
                }
            },
            None => {}
        }
    }

    async fn call<C: Call<Response: Send> + Send + 'static>(
        &mut self,
        versions: RangeInclusive<i16>,
        request: C,
    ) -> Result<C::Response, CoordinatorFailure> {
        let connection = match &mut self.coordinator {
            Some(connection) => connection,
            none => {
                let node = self
                    .env
                    .coordinator(Resource::Group(&self.group))
                    .await
                    .map_err(CoordinatorFailure::Fatal)?;
                none.insert(self.env.connection(node.ok_or(CoordinatorFailure::NotCoordinator)?))
            }
        };
        Ok(connection.call(versions, self.timeout + ANSWER_GRACE, request).await?)
    }

    async fn heartbeat(&mut self) -> Result<(), CoordinatorFailure> {
        let image = self.env.image();
        let topic = image.topic(&self.topic).map(|topic| topic.id);
        let epoch = self.membership.epoch;
        // A heartbeat with all fields is answered with the whole assignment, so a lost answer does no harm.
        let owned = topic.map(|topic_id| {
            let partitions: Vec<i32> =
                self.membership.owned().filter_map(|p| i32::try_from(p).ok()).collect();
            let owned = TopicPartitions { topic_id, partitions };
            if owned.partitions.is_empty() { Vec::new() } else { vec![owned] }
        });
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.clone(),
            member_id: self.id.clone(),
            member_epoch: epoch,
            rebalance_timeout_ms: i32::try_from(REBALANCE_TIMEOUT.as_millis()).unwrap_or(i32::MAX),
            subscribed_topic_names: Some(vec![self.topic.clone()]),
            topic_partitions: owned,
            ..ConsumerGroupHeartbeatRequest::default()
        };
        let answer = self.call(0..=i16::MAX, request).await?;
        check(answer.error_code, answer.error_message.as_deref())?;
        self.membership.needs_report = false;
        let pause =
            Duration::from_millis(u64::try_from(answer.heartbeat_interval_ms).unwrap_or_default().max(10));
        self.due = Instant::now() + pause;
        self.timeout = (2 * pause).clamp(TIMEOUT_MIN, TIMEOUT);
        self.epoch.store(answer.member_epoch, Ordering::SeqCst);
        let target = answer.assignment.map(|assignment| {
            let own = assignment.topic_partitions.iter().filter(|of| Some(of.topic_id) == topic);
            own.flat_map(|of| &of.partitions).filter_map(|p| u32::try_from(*p).ok()).collect()
        });
        if epoch != LEAVE_GROUP_EPOCH {
            self.membership.on_answer(answer.member_epoch, target);
        }
        Ok(())
    }

    /// Returns the committed offset of each of these partitions.
    async fn committed(&mut self, partitions: &[u32]) -> Result<Vec<(u32, Option<u64>)>, CoordinatorFailure> {
        let indexes = partitions.iter().filter_map(|p| i32::try_from(*p).ok()).collect();
        let topic = OffsetFetchRequestTopics { name: self.topic.clone(), partition_indexes: indexes };
        let group = OffsetFetchRequestGroup {
            group_id: self.group.clone(),
            member_id: Some(self.id.clone()),
            member_epoch: self.membership.epoch,
            topics: Some(vec![topic]),
        };
        let request =
            OffsetFetchRequest { groups: vec![group], require_stable: true, ..OffsetFetchRequest::default() };
        // The first version that asks for several groups, and the last one that names topics.
        let answer = self.call(8..=9, request).await?;
        let group = answer.groups.first().ok_or(CoordinatorFailure::NotCoordinator)?;
        check(group.error_code, None)?;
        let returned: Vec<_> = group.topics.iter().flat_map(|topic| &topic.partitions).collect();
        if returned.iter().any(|returned| returned.error_code == ErrorCode::UnstableOffsetCommit.wire()) {
            // A transaction of the previous owner is still open.
            return Err(CoordinatorFailure::Retriable);
        }
        let offset = |partition: &u32| {
            let returned =
                returned.iter().find(|returned| u32::try_from(returned.partition_index) == Ok(*partition));
            (*partition, returned.and_then(|returned| u64::try_from(returned.committed_offset).ok()))
        };
        Ok(partitions.iter().map(offset).collect())
    }

    /// Commits all pending offsets in one request.
    async fn commit(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let until = Instant::now() + COMMIT_TIMEOUT;
        let outcome = loop {
            match self.try_commit().await {
                Ok(()) => break Ok(()),
                Err(CoordinatorFailure::Fatal(error)) => break Err(error),
                Err(CoordinatorFailure::Fenced) => {
                    self.due = Instant::now();
                    let why = "another member has these partitions, and goes on after the last commit";
                    break Err(Error::new(ErrorKind::NotAvailable, why));
                }
                Err(_) if Instant::now() > until || self.env.has_stopped() => {
                    break Err(Error::new(ErrorKind::TimedOut, "the coordinator is unreachable").unknown());
                }
                // If this fails, the next try says why.
                Err(CoordinatorFailure::Retriable) => _ = self.heartbeat().await,
                Err(CoordinatorFailure::NotCoordinator) => {
                    self.coordinator = None;
                    sleep(RETRY).await;
                }
            }
        };
        self.commits.clear();
        for done in self.waiting.drain(..) {
            // Nobody may be waiting.
            let _ = done.send(outcome.clone());
        }
    }

    async fn try_commit(&mut self) -> Result<(), CoordinatorFailure> {
        let partition = |(partition, offset): (&u32, &u64)| OffsetCommitRequestPartition {
            partition_index: i32::try_from(*partition).unwrap_or(i32::MAX),
            committed_offset: i64::try_from(*offset).unwrap_or(i64::MAX),
            ..OffsetCommitRequestPartition::default()
        };
        let topic = OffsetCommitRequestTopic {
            name: self.topic.clone(),
            partitions: self.commits.iter().map(partition).collect(),
        };
        let request = OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: self.membership.epoch,
            member_id: self.id.clone(),
            topics: vec![topic],
            ..OffsetCommitRequest::default()
        };
        // The last version that names topics.
        let answer = self.call(8..=9, request).await?;
        answer
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .try_for_each(|partition| check(partition.error_code, None))
    }
}
