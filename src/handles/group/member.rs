//! The background task of one group member. It sends heartbeats to the coordinator, handles assigned and revoked
//! partitions, and commits offsets. It tries each request once per turn, so none keeps the heartbeats waiting.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::time::Instant;

use super::attendance::Verdict;
use super::membership::{AssignmentReconciler, AssignmentStep};
use super::shared::{Member, MergedCommits};
use crate::client::ANSWER_GRACE;
use crate::coordinator::{Coordinator, CoordinatorCall, CoordinatorFailure, REQUEST_TIMEOUT};
use crate::handle::{Error, ErrorKind, Reason, Result};
use crate::handle_env::HandleEnv;
use crate::kafka::messages::consumer_heartbeat::{ConsumerGroupHeartbeatRequest, TopicPartitions};
use crate::kafka::messages::groups::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchRequest,
    OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
};
use crate::metadata::cluster_id::ClusterId;
use crate::metadata::collect::Collect as _;

/// Lower bound of the request timeout.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// A member hears of partitions that another has given up only through a heartbeat, and they stand until then. So it
/// reports this often, or ten times in the group's interval if that is longer than Kafka's default.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// The pause before offsets are fetched again that an open transaction may still change.
const FETCH_RETRY: Duration = Duration::from_millis(50);
/// How long an assignment waits for the leader epoch of a committed offset. One from another cluster may never come.
const EPOCH_WAIT_MAX: Duration = Duration::from_secs(10);
/// The pause after the coordinator has refused the member.
const REFUSAL_PAUSE: Duration = Duration::from_secs(10);
/// Rebalance timeout: how long the program may take to release revoked partitions. After that, the coordinator takes
/// the partitions away.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(300);
/// The special member epoch that a member sends in a heartbeat to leave the group.
const LEAVE_GROUP_EPOCH: i32 = -1;

pub(super) struct GroupMemberTask {
    env: Arc<HandleEnv>,
    member: Arc<Member>,
    id: String,
    membership: AssignmentReconciler,
    coordinator: Coordinator,
    /// Timeout of requests to the coordinator: twice the heartbeat interval, within fixed bounds. A short timeout lets
    /// the member replace a dead connection before its session expires.
    timeout: Duration,
    /// When the next heartbeat is due.
    due: Instant,
    /// The commits that are being tried, and whether an attempt may have succeeded.
    committing: Option<(MergedCommits, bool)>,
    /// Whether the member has left because the program does not read.
    is_absent: bool,
    /// Since when an assignment waits for the leader epoch of a committed offset.
    behind_since: Option<Instant>,
}

fn fetched_offsets(answer: &OffsetFetchResponse, partitions: &[u32]) -> Vec<(u32, Option<u64>)> {
    partitions.iter().map(|partition| (*partition, fetched_offset(answer, *partition))).collect()
}

fn new_id(env: &HandleEnv) -> Result<String> {
    Ok(ClusterId(env.random()?).to_string())
}

/// Asks for committed offsets that no open transaction can change, under a member's id and epoch or as an outsider.
pub(super) fn offset_fetch(
    member: &Member,
    asker: Option<(String, i32)>,
    partitions: &[u32],
) -> OffsetFetchRequest {
    let partition_indexes = partitions.iter().map(|partition| partition.cast_signed()).collect();
    let topic = OffsetFetchRequestTopics { name: member.topic.to_string(), partition_indexes };
    let (member_id, member_epoch) = asker.map_or((None, -1), |(id, epoch)| (Some(id), epoch));
    let group = OffsetFetchRequestGroup {
        group_id: member.group.to_string(),
        member_id,
        member_epoch,
        topics: Some(vec![topic]),
    };
    OffsetFetchRequest { groups: vec![group], require_stable: true, ..OffsetFetchRequest::default() }
}

pub(super) fn fetched_offset(answer: &OffsetFetchResponse, partition: u32) -> Option<u64> {
    let mut returned = answer.groups.iter().flat_map(|group| &group.topics).flat_map(|of| &of.partitions);
    u64::try_from(returned.find(|of| of.partition_index.cast_unsigned() == partition)?.committed_offset).ok()
}

impl GroupMemberTask {
    pub fn new(member: &Arc<Member>) -> Result<Self> {
        let env = &member.env;
        Ok(Self {
            env: Arc::clone(env),
            member: Arc::clone(member),
            id: new_id(env)?,
            membership: AssignmentReconciler::default(),
            coordinator: Coordinator::of_group(env, &member.group),
            timeout: REQUEST_TIMEOUT,
            due: env.now(),
            committing: None,
            is_absent: false,
            behind_since: None,
        })
    }

    /// Keeps the member in its group until the program leaves the group or drops the handle, the topic is deleted, or
    /// the engine stops.
    pub async fn run(mut self) {
        let mut images = self.env.images.clone();
        let until = loop {
            if self.env.has_stopped() {
                return;
            }
            if let Err(deleted) = self.member.check_topic() {
                // As a member it would keep the partitions of a new topic of that name from the others.
                break self.end(&deleted).await.unwrap_or(self.env.now());
            }
            self.commit().await;
            if self.committing.is_none()
                && let Some(until) = self.hand_back().await
            {
                break until;
            }
            let next_check = self.check_attendance().await;
            if self.is_absent {
                self.due = self.env.now() + REFUSAL_PAUSE;
            } else if self.due <= self.env.now() {
                self.heartbeat_and_reconcile().await;
            }
            self.resolve_doubts().await;
            let pause = next_check.map_or(self.due, |at| at.min(self.due)).since(self.env.now());
            if self.committing.is_none() && !pause.is_zero() {
                tokio::select! {
                    biased;
                    () = self.member.work.notified() => {}
                    _ = images.changed() => {}
                    () = self.env.sleep(pause) => {}
                }
            }
        };
        let left = if self.is_absent { Ok(()) } else { self.leave(until).await };
        self.member.left.set(left);
    }

    /// Leaves the group while the program does not read. Returns when to look again.
    async fn check_attendance(&mut self) -> Option<Instant> {
        let now = self.env.now();
        let (verdict, has_commits) = {
            let mut state = self.member.lock_async().await;
            (state.attendance.as_mut()?.check(now), state.commits.is_some() || self.committing.is_some())
        };
        if self.is_absent && verdict != Verdict::Stuck {
            (self.is_absent, self.due) = (false, now);
        }
        match verdict {
            Verdict::Wait(until) => return Some(until),
            Verdict::Wake => {
                self.member.program.wake();
                return Some(now);
            }
            Verdict::Stuck if self.is_absent || has_commits => {}
            Verdict::Stuck => {
                highwater_base::warn!(
                    group = &*self.member.group,
                    "a member leaves its group, because the program has not read within `max_poll_interval`"
                );
                self.rejoin().await;
                self.is_absent = true;
            }
        }
        None
    }

    /// Gives up what the program is done with, once no commit there is under way. Returns until when to try to leave, if
    /// the program has asked for that.
    async fn hand_back(&mut self) -> Option<Instant> {
        let mut state = self.member.lock_async().await;
        if state.leaves_until.is_some() && state.commits.is_none() && !state.holdings.has_claims() {
            state.holdings.lose_all();
            return state.leaves_until;
        }
        let mut waiting = state.commits.iter().flat_map(|commits| commits.offsets.keys());
        if waiting.all(|partition| state.holdings.holds(*partition)) && state.holdings.give_up_released() {
            self.membership.on_released();
            self.due = self.env.now();
        }
        None
    }

    /// Fails all that the program waits for or will ask. Returns until when to try to leave, if it has asked for that.
    async fn end(&mut self, why: &Error) -> Option<Instant> {
        let until = self
            .member
            .tell(|state| {
                state.end.get_or_insert_with(|| why.clone());
                state.leaves_until
            })
            .await;
        self.lose_holdings(why).await;
        until
    }

    async fn lose_holdings(&mut self, why: &Error) {
        let waiting = self
            .member
            .tell(|state| {
                state.holdings.lose_all();
                state.commits.take()
            })
            .await;
        self.end_commits(Err(why.clone())).await;
        self.committing = waiting.map(|commits| (commits, false));
        self.end_commits(Err(why.clone())).await;
    }

    /// Tries at least once. A stop has its own limit of time.
    async fn leave(&mut self, mut until: Instant) -> Result<()> {
        let request =
            ConsumerGroupHeartbeatRequest { member_epoch: LEAVE_GROUP_EPOCH, ..self.heartbeat_request() };
        until = until.max(self.env.now() + TIMEOUT_MIN);
        loop {
            match self.coordinator.try_once(request.clone(), until).await {
                Ok(_) | Err(CoordinatorFailure::Fenced | CoordinatorFailure::StaleEpoch) => return Ok(()),
                Err(CoordinatorFailure::Passing(_)) if self.env.now() < until => {}
                Err(CoordinatorFailure::Passing(_)) if self.env.stop.has_begun() => {
                    until = self.env.now() + self.timeout
                }
                Err(CoordinatorFailure::Passing(why)) => {
                    return Err(self.coordinator.error(ErrorKind::NotAvailable, &why));
                }
                Err(CoordinatorFailure::Lasting(error)) => return Err(error),
            }
        }
    }

    /// Sends a request, and gives it up in time for the deadline of any commit.
    async fn call<C: CoordinatorCall>(&mut self, request: C) -> Result<C::Response, CoordinatorFailure> {
        let deadline = match &self.committing {
            Some((commits, _)) => Some(commits.until),
            None => self.member.lock_async().await.commits.as_ref().map(|commits| commits.until),
        };
        let until = self.env.now() + self.timeout + ANSWER_GRACE;
        self.coordinator.try_once(request, deadline.map_or(until, |deadline| deadline.min(until))).await
    }

    async fn heartbeat_and_reconcile(&mut self) {
        let (reconciled, pause) = match self.heartbeat().await {
            Ok(()) => (self.reconcile().await, FETCH_RETRY),
            failed => (failed, Duration::ZERO),
        };
        let refusal = match reconciled {
            Ok(()) => return,
            Err(CoordinatorFailure::Passing(why)) => {
                self.due = self.env.now() + pause;
                return highwater_base::debug!(group = &*self.member.group, "{why}");
            }
            Err(CoordinatorFailure::Fenced | CoordinatorFailure::StaleEpoch)
                if self.membership.epoch != 0 =>
            {
                return self.rejoin().await;
            }
            Err(failure) => self.coordinator.give_up(failure),
        };
        self.member.tell(|state| state.failure = Some(refusal)).await;
        self.due = self.env.now() + REFUSAL_PAUSE;
    }

    /// Joins as another member, after the coordinator has fenced this one. Under the same id, a commit that is still on
    /// its way could take effect after the partition is read again.
    async fn rejoin(&mut self) {
        let why = "another member has these partitions, and goes on after the last commit";
        self.lose_holdings(
            &self.coordinator.error(ErrorKind::NotAvailable, why).because(Reason::PartitionLost),
        )
        .await;
        self.membership = AssignmentReconciler::default();
        // Otherwise the old member's session expires.
        let _ = self.leave(self.env.now() + self.timeout).await;
        self.id = new_id(&self.env).unwrap_or_else(|_| format!("{}+", self.id));
        self.due = self.env.now();
    }

    /// Notifies the program of assigned or revoked partitions.
    async fn reconcile(&mut self) -> Result<(), CoordinatorFailure> {
        let behind_since = self.behind_since.take();
        match self.membership.next() {
            Some(AssignmentStep::Revoke(partitions)) => {
                self.member.tell(|state| state.holdings.revoke(&partitions)).await;
            }
            Some(AssignmentStep::Assign(partitions)) => {
                let offsets = self.starting_offsets(&partitions, behind_since).await;
                let offsets = offsets.inspect_err(|_| self.membership.defer_assignment(&partitions))?;
                self.member
                    .tell(|state| {
                        offsets
                            .into_iter()
                            .for_each(|(partition, offset)| state.holdings.assign(partition, offset));
                    })
                    .await;
                // The coordinator revokes no partition before it has heard that the member owns it.
                self.due = self.env.now();
            }
            None => {}
        }
        Ok(())
    }

    /// Asks what transactions have committed whose outcome is unknown.
    async fn resolve_doubts(&mut self) {
        let partitions = self.member.lock_async().await.holdings.doubtful();
        if partitions.is_empty() {
            return;
        }
        match self.committed(&partitions).await {
            Ok(offsets) => {
                self.member
                    .tell(|state| {
                        offsets
                            .into_iter()
                            .for_each(|(partition, offset)| state.holdings.on_stable(partition, offset));
                    })
                    .await
            }
            // A heartbeat is refused too, and tells the program.
            Err(CoordinatorFailure::Lasting(_)) => {}
            Err(_) => self.due = self.due.min(self.env.now() + FETCH_RETRY),
        }
    }

    /// A heartbeat with all fields is answered with the whole assignment, so a lost answer does no harm.
    fn heartbeat_request(&self) -> ConsumerGroupHeartbeatRequest {
        let partitions = Vec::from_iter(self.membership.owned().map(u32::cast_signed));
        let owned = Some(TopicPartitions { topic_id: self.member.topic_id, partitions });
        ConsumerGroupHeartbeatRequest {
            group_id: self.member.group.to_string(),
            member_id: self.id.clone(),
            member_epoch: self.membership.epoch,
            rebalance_timeout_ms: REBALANCE_TIMEOUT.as_millis() as i32,
            subscribed_topic_names: Some(vec![self.member.topic.to_string()]),
            topic_partitions: Some(Vec::from_iter(owned.filter(|owned| !owned.partitions.is_empty()))),
            ..ConsumerGroupHeartbeatRequest::default()
        }
    }

    async fn heartbeat(&mut self) -> Result<(), CoordinatorFailure> {
        let answer = self.call(self.heartbeat_request()).await?;
        let pause = Duration::from_millis(answer.heartbeat_interval_ms.max(10).unsigned_abs().into());
        self.due = self.env.now() + pause.min(HEARTBEAT_EVERY.max(pause / 10));
        self.timeout = (2 * pause).clamp(TIMEOUT_MIN, REQUEST_TIMEOUT);
        let assigned = answer.assignment.map(|assignment| assignment.topic_partitions);
        let is_own = |of: &TopicPartitions| of.topic_id == self.member.topic_id;
        // The topic may have been made again, and the new epoch would then let commits into the new one.
        if assigned.as_ref().is_some_and(|all| all.is_empty() || !all.iter().all(is_own))
            && self.membership.owned().next().is_some()
        {
            let _ = self.env.load_topic(&self.member.topic).await;
        } else if assigned.iter().flatten().any(|of| !is_own(of)) {
            self.env.mark_metadata_stale();
        }
        let target = assigned.map(|all| {
            all.into_iter().filter(is_own).flat_map(|of| of.partitions).map(i32::cast_unsigned).collect_tree()
        });
        self.membership.on_answer(answer.member_epoch, target);
        let mut state = self.member.lock_async().await;
        (state.id, state.epoch) = (self.id.clone(), answer.member_epoch);
        Ok(())
    }

    /// Returns the committed offset of each of these partitions. Fails while a transaction may still change one.
    async fn committed(&mut self, partitions: &[u32]) -> Result<Vec<(u32, Option<u64>)>, CoordinatorFailure> {
        let answer = self.fetch_offsets(partitions).await?;
        Ok(fetched_offsets(&answer, partitions))
    }

    async fn fetch_offsets(&mut self, partitions: &[u32]) -> Result<OffsetFetchResponse, CoordinatorFailure> {
        self.call(offset_fetch(&self.member, Some((self.id.clone(), self.membership.epoch)), partitions))
            .await
    }

    /// Like [`Self::committed`], but also fails while the metadata is older than one of the commits. It would name a
    /// deposed leader, whose log may end before the offset, and the member would go back to that end.
    async fn starting_offsets(
        &mut self,
        partitions: &[u32],
        behind_since: Option<Instant>,
    ) -> Result<Vec<(u32, Option<u64>)>, CoordinatorFailure> {
        let answer = self.fetch_offsets(partitions).await?;
        let mut returned = answer.groups.iter().flat_map(|group| &group.topics).flat_map(|of| &of.partitions);
        let is_behind = returned.any(|of| {
            of.committed_leader_epoch > self.member.leader_epoch(of.partition_index.cast_unsigned())
        });
        let now = self.env.now();
        let since = behind_since.unwrap_or(now);
        if is_behind && now.since(since) < EPOCH_WAIT_MAX {
            self.behind_since = Some(since);
            self.env.mark_metadata_stale();
            return Err(CoordinatorFailure::Passing(
                "the metadata lacks the leader epoch of a commit".into(),
            ));
        }
        Ok(fetched_offsets(&answer, partitions))
    }

    /// Tries the oldest commits once.
    async fn commit(&mut self) {
        if self.committing.is_none() {
            self.committing = self.member.lock_async().await.commits.take().map(|commits| (commits, false));
        }
        let Some((MergedCommits { offsets, until, .. }, _)) = &self.committing else { return };
        let partitions = {
            let state = self.member.lock_async().await;
            let partition = |(partition, offset): (&u32, &u64)| OffsetCommitRequestPartition {
                partition_index: partition.cast_signed(),
                committed_offset: i64::try_from(*offset).unwrap_or(i64::MAX),
                committed_leader_epoch: state.holdings.epoch_before(*partition, *offset),
                ..OffsetCommitRequestPartition::default()
            };
            offsets.iter().map(partition).collect()
        };
        let name = self.member.topic.to_string();
        let request = OffsetCommitRequest {
            group_id: self.member.group.to_string(),
            generation_id_or_member_epoch: self.membership.epoch,
            member_id: self.id.clone(),
            topics: vec![OffsetCommitRequestTopic { name, partitions }],
            ..OffsetCommitRequest::default()
        };
        let until = *until;
        let failure = match self.call(request).await {
            Ok(_) => return self.end_commits(Ok(())).await,
            Err(CoordinatorFailure::Lasting(error)) => return self.end_commits(Err(error)).await,
            Err(CoordinatorFailure::Fenced) => return self.rejoin().await,
            Err(CoordinatorFailure::StaleEpoch) => {
                self.due = self.env.now();
                "the member's epoch is outdated".into()
            }
            Err(CoordinatorFailure::Passing(why)) => {
                self.committing.iter_mut().for_each(|(_, is_doubtful)| *is_doubtful = true);
                why
            }
        };
        if self.env.now() >= until {
            self.end_commits(Err(self.coordinator.error(ErrorKind::TimedOut, &failure))).await;
        }
    }

    async fn end_commits(&mut self, outcome: Result<()>) {
        let Some((commits, is_doubtful)) = self.committing.take() else { return };
        let is_unknown = |error: &Error| is_doubtful || error.kind() == ErrorKind::Stopped;
        let outcome = outcome.map_err(|error| if is_unknown(&error) { error.unknown() } else { error });
        if let (Err(error), true) = (&outcome, self.env.stop.has_begun()) {
            self.member.lock_async().await.failed_in_stop.get_or_insert_with(|| error.clone());
        }
        commits.done.send_replace(Some(outcome));
        self.member.lock_async().await.open_commits -= 1;
    }
}

/// The task may also be dropped with its thread.
impl Drop for GroupMemberTask {
    fn drop(&mut self) {
        let waiting = self.member.tell_now(|state| {
            state.end.get_or_insert_with(Error::stopped);
            state.holdings.lose_all();
            if std::mem::take(&mut state.open_commits) > 0 && self.env.stop.has_begun() {
                state.failed_in_stop.get_or_insert_with(|| Error::stopped().unknown());
            }
            state.commits.take()
        });
        drop((self.committing.take(), waiting));
        self.member.left.set(Err(Error::stopped()));
    }
}
