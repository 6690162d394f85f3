//! The state machine of one consumer group member. This module does no I/O and reads no clock.
//!
//! The member follows Kafka's classic group protocol, but fetches neither records nor committed offsets.

use bytes::{BufMut, Bytes};
use highwater::groups::subscription::{Assignment, Subscription, encode_assignment};
use highwater::kafka::api::ApiKey;
use highwater::kafka::messages::coordinator::FindCoordinatorRequest;
use highwater::kafka::messages::groups::*;

use super::GroupRunSetup;
use crate::kafka::error_name;
use crate::load::{LoadWireError, RequestTicket};
use crate::report::summary::groups::CoordinatorOutage;

/// The session timeout of Kafka's consumers.
const SESSION_TIMEOUT_MS: i32 = 45_000;
/// How long the coordinator waits for the other members when one joins.
pub const REBALANCE_TIMEOUT_MS: i32 = 60_000;
/// Pause after an error or a lost connection, as in Kafka's clients.
const PAUSE_NS: u64 = 100_000_000;

/// The result of a group member's request, according to the broker's response.
#[derive(Debug, PartialEq, Eq)]
pub enum GroupRequestOutcome {
    Done,
    /// A successful FindCoordinator answer, with the address of the group's coordinator.
    Coordinator {
        host: String,
        port: i32,
    },
    /// A non-fatal error code. The member retries the request if it is still needed.
    Error(i16),
}

/// How far the member is in joining its group.
#[derive(Debug)]
enum BenchMemberPhase {
    /// The member has not joined the group. The next step is JoinGroup.
    Outside,
    /// JoinGroup has succeeded, and the next step is SyncGroup. For the group leader, the list holds the assignments of
    /// all members. For other members, the list is empty.
    Joined(Vec<SyncGroupRequestAssignment>),
    Stable,
    Left,
}

#[derive(Debug)]
pub struct BenchMember {
    group: String,
    id: String,
    generation: i32,
    phase: BenchMemberPhase,
    /// Index of the connection to the coordinator, or `None` while the coordinator has to be looked up.
    pub link: Option<usize>,
    /// Whether a request other than OffsetCommit is in flight. There is at most one.
    is_asking: bool,
    /// Whether an OffsetCommit is in flight. There is at most one.
    is_committing: bool,
    /// End of the pause after an error. No request is sent before this time.
    resume_ns: u64,
    /// Offset of this member's heartbeats within the heartbeat interval. The offsets of all members are spread over the
    /// interval, to imitate independent clients.
    heartbeat_offset_ns: u64,
    /// Due time of the heartbeat in flight, or of the next heartbeat if none is in flight.
    pub heartbeat_due_ns: u64,
    /// The commit that is in flight or has to be sent again.
    pub commit: Option<RequestTicket>,
    /// When the last commit was answered.
    pub free_since_ns: u64,
    /// The reusable OffsetCommit request for the member's partition. Its offset is incremented before each send.
    commit_request: OffsetCommitRequest,
    /// Expiry time of this member's pending timer, in nanoseconds since the run's start.
    timer_ns: Option<u64>,
    /// How often the member was told to join again.
    pub rejoins: u64,
    /// The first outage of the member's coordinator, if there was one.
    pub outage: Option<CoordinatorOutage>,
}

impl BenchMember {
    pub fn new(group: String, heartbeat_offset_ns: u64) -> BenchMember {
        BenchMember {
            group,
            id: String::new(),
            generation: -1,
            phase: BenchMemberPhase::Outside,
            link: None,
            is_asking: false,
            is_committing: false,
            resume_ns: 0,
            heartbeat_offset_ns,
            heartbeat_due_ns: 0,
            commit: None,
            free_since_ns: 0,
            commit_request: OffsetCommitRequest::default(),
            timer_ns: None,
            rejoins: 0,
            outage: None,
        }
    }

    pub fn is_stable(&self) -> bool {
        matches!(self.phase, BenchMemberPhase::Stable)
    }

    /// Returns which request the member has to send now to find, join and stay in its group.
    pub fn next_request(&self, now_ns: u64) -> Option<ApiKey> {
        if self.is_asking || now_ns < self.resume_ns {
            return None;
        }
        match self.phase {
            BenchMemberPhase::Left => None,
            _ if self.link.is_none() => Some(ApiKey::FindCoordinator),
            BenchMemberPhase::Outside => Some(ApiKey::JoinGroup),
            BenchMemberPhase::Joined(_) => Some(ApiKey::SyncGroup),
            BenchMemberPhase::Stable => (now_ns >= self.heartbeat_due_ns).then_some(ApiKey::Heartbeat),
        }
    }

    pub fn can_commit(&self, now_ns: u64) -> bool {
        self.is_stable() && self.link.is_some() && !self.is_committing && now_ns >= self.resume_ns
    }

    /// Returns when the caller must wake the member for a heartbeat or a retry, in nanoseconds since the run's start.
    ///
    /// Returns `None` if no wake-up is needed, or if a timer is already set for that time or earlier.
    pub fn next_timer(&mut self, now_ns: u64) -> Option<u64> {
        let wake_ns = match self.phase {
            _ if now_ns < self.resume_ns => self.resume_ns,
            BenchMemberPhase::Stable if !self.is_asking => self.heartbeat_due_ns,
            _ => return None,
        };
        if self.timer_ns.is_some_and(|timer_ns| timer_ns <= wake_ns) {
            return None;
        }
        self.timer_ns = Some(wake_ns);
        Some(wake_ns)
    }

    /// Handles an expired timer. Returns false if the timer is stale, because another timer has replaced it.
    pub fn on_timer(&mut self, timer_ns: u64) -> bool {
        let is_current = self.timer_ns == Some(timer_ns);
        if is_current {
            self.timer_ns = None;
        }
        is_current
    }

    /// Encodes the member's next request of type `api`, and marks the request as in flight.
    pub fn encode(&mut self, api: ApiKey, correlation: i32, setup: &GroupRunSetup) -> Bytes {
        if api == ApiKey::OffsetCommit {
            self.is_committing = true;
            self.commit_request.topics[0].partitions[0].committed_offset += 1;
            return setup.versions.frame(correlation, &self.commit_request);
        }
        self.is_asking = true;
        let (group_id, member_id, generation_id) = (self.group.clone(), self.id.clone(), self.generation);
        match api {
            ApiKey::FindCoordinator => {
                let coordinator_keys = vec![group_id.clone()];
                let request = FindCoordinatorRequest { key: group_id, key_type: 0, coordinator_keys };
                setup.versions.frame(correlation, &request)
            }
            ApiKey::JoinGroup => {
                let protocol =
                    JoinGroupRequestProtocol { name: "range".into(), metadata: subscription(&setup.topic) };
                let request = JoinGroupRequest {
                    group_id,
                    member_id,
                    session_timeout_ms: SESSION_TIMEOUT_MS,
                    rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
                    protocol_type: "consumer".into(),
                    protocols: vec![protocol],
                    ..JoinGroupRequest::default()
                };
                setup.versions.frame(correlation, &request)
            }
            ApiKey::SyncGroup => {
                let assignments = match &self.phase {
                    BenchMemberPhase::Joined(assignments) => assignments.clone(),
                    _ => Vec::new(),
                };
                let request = SyncGroupRequest {
                    group_id,
                    generation_id,
                    member_id,
                    protocol_type: Some("consumer".into()),
                    protocol_name: Some("range".into()),
                    assignments,
                    ..SyncGroupRequest::default()
                };
                setup.versions.frame(correlation, &request)
            }
            ApiKey::Heartbeat => {
                let request =
                    HeartbeatRequest { group_id, generation_id, member_id, group_instance_id: None };
                setup.versions.frame(correlation, &request)
            }
            ApiKey::LeaveGroup => {
                self.phase = BenchMemberPhase::Left;
                let members =
                    vec![MemberIdentity { member_id: member_id.clone(), ..MemberIdentity::default() }];
                setup.versions.frame(correlation, &LeaveGroupRequest { group_id, member_id, members })
            }
            other => unreachable!("a member does not send {}", other.name()),
        }
    }

    /// Handles the answer to a request. Fails if the member cannot go on.
    pub fn handle_answer(
        &mut self,
        api: ApiKey,
        frame: &Bytes,
        now_ns: u64,
        setup: &GroupRunSetup,
    ) -> Result<GroupRequestOutcome, LoadWireError> {
        let versions = &setup.versions;
        if api == ApiKey::OffsetCommit {
            self.is_committing = false;
        } else {
            self.is_asking = false;
        }
        let code = match api {
            ApiKey::OffsetCommit => {
                let answer = versions.read::<OffsetCommitRequest>(frame)?;
                let partition = answer.topics.first().and_then(|topic| topic.partitions.first());
                partition.ok_or(LoadWireError::Malformed("a commit's answer has no partition"))?.error_code
            }
            ApiKey::Heartbeat => {
                let code = versions.read::<HeartbeatRequest>(frame)?.error_code;
                if code == 0 {
                    self.heartbeat_due_ns = self.next_heartbeat_ns(now_ns, setup.heartbeat_ns);
                }
                code
            }
            ApiKey::FindCoordinator => {
                let answer = versions.read::<FindCoordinatorRequest>(frame)?;
                // Since version 4, an answer is a list, because a request can ask about several groups.
                let (code, host, port) = match answer.coordinators.into_iter().next() {
                    Some(found) => (found.error_code, found.host, found.port),
                    None => (answer.error_code, answer.host, answer.port),
                };
                if code == 0 {
                    return Ok(GroupRequestOutcome::Coordinator { host, port });
                }
                code
            }
            ApiKey::JoinGroup => {
                let answer = versions.read::<JoinGroupRequest>(frame)?;
                match answer.error_code {
                    0 => {
                        let is_leader = answer.leader == answer.member_id;
                        let assignments = if is_leader { assign(answer.members, setup) } else { Vec::new() };
                        self.phase = BenchMemberPhase::Joined(assignments);
                        self.generation = answer.generation_id;
                        self.id = answer.member_id;
                    }
                    // Member id required: a new member is told its id, and joins with it.
                    79 => {
                        self.id = answer.member_id;
                        return Ok(GroupRequestOutcome::Done);
                    }
                    _ => {}
                }
                answer.error_code
            }
            ApiKey::SyncGroup => {
                let answer = versions.read::<SyncGroupRequest>(frame)?;
                if answer.error_code == 0 {
                    self.take_assignment(&answer.assignment, setup)?;
                    self.phase = BenchMemberPhase::Stable;
                    self.heartbeat_due_ns = self.next_heartbeat_ns(now_ns, setup.heartbeat_ns);
                }
                answer.error_code
            }
            _ => 0,
        };
        if code == 0 || matches!(self.phase, BenchMemberPhase::Left) {
            return Ok(GroupRequestOutcome::Done);
        }
        self.handle_error(api, code, now_ns)
    }

    fn next_heartbeat_ns(&self, now_ns: u64, interval_ns: u64) -> u64 {
        let in_interval = (now_ns + interval_ns - self.heartbeat_offset_ns) % interval_ns;
        now_ns + interval_ns - in_interval
    }

    fn take_assignment(&mut self, assignment: &[u8], setup: &GroupRunSetup) -> Result<(), LoadWireError> {
        let partition = Assignment::decode(assignment)
            .and_then(|assignment| assignment.partitions.first()?.1.first().copied())
            .ok_or(LoadWireError::Malformed("a member was assigned no partition"))?;
        let partition = OffsetCommitRequestPartition {
            partition_index: partition,
            committed_offset: 0,
            ..OffsetCommitRequestPartition::default()
        };
        self.commit_request = OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: self.generation,
            member_id: self.id.clone(),
            topics: vec![OffsetCommitRequestTopic { name: setup.topic.clone(), partitions: vec![partition] }],
            ..OffsetCommitRequest::default()
        };
        Ok(())
    }

    fn handle_error(
        &mut self,
        api: ApiKey,
        code: i16,
        now_ns: u64,
    ) -> Result<GroupRequestOutcome, LoadWireError> {
        match code {
            // Unknown topic or partition, timeout, network error, coordinator loading.
            3 | 7 | 13 | 14 => self.pause(now_ns),
            // Coordinator not available, or another one.
            15 | 16 => self.lose_coordinator(now_ns),
            // Illegal generation, rebalance in progress.
            22 | 27 => self.rejoin(),
            // Unknown member id.
            25 => {
                self.id.clear();
                self.rejoin();
            }
            _ => {
                return Err(LoadWireError::Stopped(format!(
                    "{} of a member of `{}` was answered with {}",
                    api.name(),
                    self.group,
                    error_name(code)
                )));
            }
        }
        Ok(GroupRequestOutcome::Error(code))
    }

    /// Handles a request whose answer cannot come any more, because its connection is lost.
    pub fn handle_loss(&mut self, api: ApiKey, now_ns: u64) {
        match api {
            ApiKey::OffsetCommit => self.is_committing = false,
            _ => self.is_asking = false,
        }
        if api == ApiKey::SyncGroup {
            self.rejoin();
        }
        self.pause(now_ns);
    }

    pub fn lose_coordinator(&mut self, now_ns: u64) {
        self.link = None;
        self.pause(now_ns);
    }

    pub fn pause(&mut self, now_ns: u64) {
        self.resume_ns = now_ns + PAUSE_NS;
    }

    fn rejoin(&mut self) {
        if matches!(self.phase, BenchMemberPhase::Joined(_) | BenchMemberPhase::Stable) {
            self.phase = BenchMemberPhase::Outside;
            self.rejoins += 1;
            if let Some(outage) = &mut self.outage {
                outage.has_rejoined = true;
            }
        }
    }
}

/// Encodes what a member tells the group's leader: the topic that it wants to read. The format is version 0 of Kafka's
/// `ConsumerProtocolSubscription`.
fn subscription(topic: &str) -> Bytes {
    let mut out = Vec::with_capacity(topic.len() + 12);
    out.put_i16(0);
    out.put_i32(1);
    out.put_i16(topic.len() as i16);
    out.put_slice(topic.as_bytes());
    out.put_i32(-1);
    out.into()
}

/// Assigns one partition to each member. If there are fewer partitions than members, some get the same one.
fn assign(members: Vec<JoinGroupResponseMember>, setup: &GroupRunSetup) -> Vec<SyncGroupRequestAssignment> {
    let partitions = (0..setup.partitions).cycle();
    let assign = |(member, partition): (JoinGroupResponseMember, i32)| {
        let assigned = vec![(setup.topic.clone(), vec![partition])];
        let assignment = encode_assignment(&Subscription::default(), &assigned);
        SyncGroupRequestAssignment { member_id: member.member_id, assignment }
    };
    members.into_iter().zip(partitions).map(assign).collect()
}

#[cfg(test)]
mod tests;
