//! The client-side state of one simulated consumer group member, and the requests that the member sends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use highwater::control::LocalId;
use highwater::metadata::groups::consumer::{AWAY, Partitions};
use highwater::metadata::groups::request::{
    Caller, CommitOffsets, Committed, ConsumerHeartbeat, DepartingMember, FetchOffsets, GroupRequest, Join,
    Joined, LEAVE, Sync,
};
use highwater_shards::ids::TopicId;
use highwater_shards::time::Instant;

/// The topic whose partitions the members share.
const TOPIC: &str = "t1";
const TOPIC_ID: TopicId = TopicId(1);
/// How long a member may take to join again, or to give partitions up.
pub const REBALANCE: Duration = Duration::from_secs(7);

/// The protocol that a member speaks with the coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SimMemberProtocol {
    /// The members compute the assignments.
    #[default]
    Classic,
    /// The coordinator computes the partition assignments (KIP-848).
    Consumer,
}

impl SimMemberProtocol {
    /// Returns the session timeout of a member that uses this protocol.
    ///
    /// - Classic protocol: the shortest timeout that a coordinator accepts.
    /// - Consumer protocol: the fixed timeout that applies to all members.
    pub fn session(self) -> Duration {
        Duration::from_secs(if self == Self::Classic { 6 } else { 45 })
    }
}

#[derive(Debug, Default)]
pub struct SimMember {
    pub group: usize,
    pub protocol: SimMemberProtocol,
    /// Whether the member keeps its partitions during a classic rebalance (KIP-429).
    pub is_cooperative: bool,
    /// The partitions that the member owned when it last sent a Join.
    pub claimed: BTreeSet<i32>,
    /// The name that a static member keeps when it restarts.
    pub instance: Option<String>,
    /// How many times the member's process has restarted.
    pub incarnation: u32,
    pub id: String,
    /// The generation, or the epoch, that the member has reached.
    pub generation: i32,
    pub phase: SimMemberPhase,
    pub open: Option<OpenGroupRequest>,
    /// The partitions that the member owns, with the next offset of each.
    pub owned: BTreeMap<i32, i64>,
    /// The partitions that the coordinator wants back. The member still works on them.
    pub giving_up: BTreeSet<i32>,
    /// Newly assigned partitions that the application has not finished setting up.
    /// Heartbeats do not yet report these partitions as owned.
    pub taking: BTreeSet<i32>,
    /// The time at which the member considers its session expired. After this time the member owns no partitions.
    pub owns_until: Instant,
    pub stands_still_until: Instant,
}

/// A member's stage in the group protocol. The stage determines the member's next request to the coordinator.
#[derive(Clone, Debug, Default)]
pub enum SimMemberPhase {
    #[default]
    Join,
    /// The leader sends the assignment of each member.
    Sync(Vec<(String, Bytes)>),
    Fetch,
    Work,
}

/// A request that waits for its answer.
#[derive(Clone, Debug)]
pub struct OpenGroupRequest {
    pub id: LocalId,
    pub node: usize,
    pub node_incarnation: u32,
    pub sent: Instant,
    /// The group's highest known generation when the request was sent.
    pub generation: i32,
    /// The group's committed offset for each partition when this request arrived. Only acknowledged commits count.
    pub acked: BTreeMap<i32, i64>,
    /// The offsets that the request commits.
    pub commits: BTreeMap<i32, i64>,
}

impl SimMember {
    fn caller(&self) -> Caller {
        let (member, instance) = (self.id.clone(), self.instance.clone());
        Caller { group: name_of(self.group), generation: self.generation, member, instance }
    }

    /// Drops all of the member's partitions, and makes the member rejoin the group.
    pub fn release(&mut self) {
        self.owned.clear();
        self.giving_up.clear();
        self.taking.clear();
        self.phase = SimMemberPhase::Join;
    }

    /// Returns this member after a restart of its process, with only its settings kept. `at` is the member's index.
    pub fn reborn(&self, at: usize) -> Self {
        let Self { group, protocol, is_cooperative, incarnation, ref instance, .. } = *self;
        let instance = instance.clone();
        let mut member = Self {
            group,
            protocol,
            is_cooperative,
            incarnation: incarnation + 1,
            instance,
            ..Self::default()
        };
        member.name_itself(at);
        member
    }

    /// Generates the member's id, as a KIP-848 client does. Does nothing for a member of the classic protocol.
    pub fn name_itself(&mut self, at: usize) {
        if self.protocol == SimMemberProtocol::Consumer {
            self.id = format!("{}-{at}-{}", self.instance.as_deref().unwrap_or("member"), self.incarnation);
        }
    }

    pub fn request(&self) -> GroupRequest {
        match (&self.phase, self.protocol) {
            (SimMemberPhase::Join, SimMemberProtocol::Classic) => GroupRequest::Join(Box::new(Join {
                group: name_of(self.group),
                member: self.id.clone(),
                instance: self.instance.clone(),
                session_timeout_ms: i32::try_from(self.protocol.session().as_millis()).expect("short"),
                rebalance_timeout_ms: i32::try_from(REBALANCE.as_millis()).expect("short"),
                protocol_type: "consumer".to_owned(),
                protocols: vec![("range".to_owned(), subscription(&self.claimed))],
                needs_id: true,
                may_skip_assignment: true,
                ..Join::default()
            })),
            (SimMemberPhase::Join, SimMemberProtocol::Consumer) => self.heartbeat(0),
            (SimMemberPhase::Sync(assignments), _) => GroupRequest::Sync(Box::new(Sync {
                caller: self.caller(),
                assignments: assignments.clone(),
                ..Sync::default()
            })),
            (SimMemberPhase::Fetch, _) => fetch(self.group, self.owned.keys().copied().collect()),
            (SimMemberPhase::Work, SimMemberProtocol::Classic) => GroupRequest::Heartbeat(self.caller()),
            (SimMemberPhase::Work, SimMemberProtocol::Consumer) => self.heartbeat(self.generation),
        }
    }

    /// Returns the request to leave the group.
    /// With `comes_back`, a static member of the consumer protocol marks its leave as temporary.
    pub fn farewell(&self, comes_back: bool) -> GroupRequest {
        match self.protocol {
            SimMemberProtocol::Classic => {
                let leaving = DepartingMember { member: self.id.clone(), instance: self.instance.clone() };
                GroupRequest::Leave { group: name_of(self.group), members: vec![leaving] }
            }
            SimMemberProtocol::Consumer if comes_back && self.instance.is_some() => self.heartbeat(AWAY),
            SimMemberProtocol::Consumer => self.heartbeat(LEAVE),
        }
    }

    fn heartbeat(&self, epoch: i32) -> GroupRequest {
        let taken = self.owned.keys().filter(|partition| !self.taking.contains(partition));
        let owned: BTreeSet<u32> = taken.filter_map(|&partition| u32::try_from(partition).ok()).collect();
        let owned = if owned.is_empty() { Partitions::new() } else { Partitions::from([(TOPIC_ID, owned)]) };
        GroupRequest::ConsumerHeartbeat(Box::new(ConsumerHeartbeat {
            group: name_of(self.group),
            member: self.id.clone(),
            epoch,
            instance: self.instance.clone(),
            rebalance_timeout_ms: Some(u32::try_from(REBALANCE.as_millis()).expect("short")),
            topics: Some(BTreeSet::from([TOPIC.to_owned()])),
            owned: Some(owned),
            ..ConsumerHeartbeat::default()
        }))
    }

    pub fn commit(&self, commits: &BTreeMap<i32, i64>) -> GroupRequest {
        let committed = |offset| Committed { offset, leader_epoch: -1, metadata: String::new() };
        let partitions = commits.iter().map(|(&partition, &offset)| (partition, committed(offset)));
        GroupRequest::CommitOffsets(CommitOffsets {
            caller: self.caller(),
            topics: vec![(TOPIC.to_owned(), partitions.collect())],
            knows_missing_groups: true,
        })
    }
}

pub fn fetch(group: usize, partitions: Vec<i32>) -> GroupRequest {
    let topics = Some(vec![(TOPIC.to_owned(), partitions)]);
    GroupRequest::FetchOffsets(FetchOffsets { group: name_of(group), topics, member: None })
}

pub fn name_of(group: usize) -> String {
    format!("group-{group}")
}

/// The subscription of a consumer that owns these partitions.
fn subscription(owned: &BTreeSet<i32>) -> Bytes {
    let mut text = vec![0, 1, 0, 0, 0, 1, 0, u8::try_from(TOPIC.len()).expect("short")];
    text.put_slice(TOPIC.as_bytes());
    text.put_i32(-1);
    text.put_i32(i32::from(!owned.is_empty()));
    if !owned.is_empty() {
        text.put_u16(u16::try_from(TOPIC.len()).expect("short"));
        text.put_slice(TOPIC.as_bytes());
        text.put_i32(i32::try_from(owned.len()).expect("few"));
        owned.iter().for_each(|&partition| text.put_i32(partition));
    }
    text.into()
}

/// Divides the partitions among the members of a generation, as the group leader does.
/// Returns each member's id and assignment, encoded as Kafka's `ConsumerProtocolAssignment`.
///
/// If a partition must move but its old owner still holds it, no member gets the partition in this generation.
pub fn assignments(joined: &Joined, partitions: i32) -> Vec<(String, Bytes)> {
    let count = joined.members.len();
    let is_free = |at: usize, partition: i32| {
        let mut others = joined.members.iter().enumerate().filter(|(other, _)| *other != at);
        others.all(|(_, other)| !claimed(&other.subscription).contains(&partition))
    };
    let share = |at| (0..partitions).skip(at).step_by(count).filter(move |&partition| is_free(at, partition));
    let text = |at| {
        let mut text = vec![0, 1, 0, 0, 0, 1, 0, u8::try_from(TOPIC.len()).expect("short")];
        text.put_slice(TOPIC.as_bytes());
        text.put_i32(i32::try_from(share(at).count()).expect("few"));
        share(at).for_each(|partition| text.put_i32(partition));
        text.put_i32(-1);
        Bytes::from(text)
    };
    (0..).zip(&joined.members).map(|(at, member)| (member.id.clone(), text(at))).collect()
}

/// Decodes the partition numbers from a member's encoded assignment.
pub fn assigned(assignment: &[u8]) -> Vec<i32> {
    let begin = 2 + 4 + 2 + TOPIC.len() + 4;
    numbers(assignment.get(begin..assignment.len().saturating_sub(4)).unwrap_or_default())
}

/// Decodes a member's [`subscription`], and returns the partitions that the member claims to own.
fn claimed(subscription: &[u8]) -> Vec<i32> {
    let topic = 4 + 2 + TOPIC.len();
    numbers(subscription.get(2 + topic + 4 + topic + 4..).unwrap_or_default())
}

fn numbers(bytes: &[u8]) -> Vec<i32> {
    bytes.chunks_exact(4).map(|n| i32::from_be_bytes(n.try_into().expect("four bytes"))).collect()
}
