//! Requests to the coordinator of a group, and its replies. These are plain data types; the Kafka protocol layer does
//! the wire encoding.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::consumer::{Assignor, ConsumerMember, Partitions};
use crate::security::authorizer::Subject;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{ClassicGroupDescription as Described, DepartingMember as Leaving, GroupListEntry as Listed};

/// A request to the group coordinator. The reply is the [`GroupReply`] variant of the same name, unless the request's
/// variant documents another reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GroupRequest {
    /// JoinGroup: a classic member joins its group, or rejoins for a rebalance.
    Join(Box<Join>),
    /// SyncGroup: a classic member fetches its assignment, and the group leader supplies all assignments.
    Sync(Box<Sync>),
    /// Heartbeat: a classic member keeps its session alive and learns of rebalances.
    Heartbeat(Caller),
    /// ConsumerGroupHeartbeat: a consumer-protocol member joins, reconciles its assignment or leaves (KIP-848).
    ConsumerHeartbeat(Box<ConsumerHeartbeat>),
    /// LeaveGroup: removes members from a group. The sender is the leaving member or an admin client.
    Leave {
        /// The group's name (`group.id`).
        group: String,
        /// The members to remove.
        members: Vec<DepartingMember>,
    },
    /// OffsetCommit: stores a group's offsets.
    CommitOffsets(CommitOffsets),
    /// OffsetFetch: reads a group's committed offsets.
    FetchOffsets(FetchOffsets),
    /// OffsetFetch with `require_stable` (KIP-447). The reply is [`GroupReply::UnstableOffsets`] if an open transaction
    /// has a pending offset for the group. Otherwise the reply is [`GroupReply::FetchOffsets`].
    FetchStableOffsets(FetchOffsets),
    /// OffsetDelete: deletes committed offsets of topics that the group is not subscribed to.
    DeleteOffsets {
        /// The group's name (`group.id`).
        group: String,
        /// The partition indexes, grouped by topic name.
        topics: Vec<(String, Vec<i32>)>,
    },
    /// ListGroups: lists the groups that this node coordinates.
    List(ListFilter),
    /// DescribeGroups: returns the state and members of classic groups.
    Describe {
        /// Ids of the groups to describe.
        groups: Vec<String>,
    },
    /// ConsumerGroupDescribe: returns the state and members of consumer-protocol groups.
    DescribeConsumers {
        /// Ids of the groups to describe.
        groups: Vec<String>,
    },
    /// DeleteGroups: deletes empty groups. Their committed offsets are deleted too.
    Delete {
        /// Ids of the groups to delete.
        groups: Vec<String>,
    },
    /// ShareGroupHeartbeat. Of the consumer protocol's fields, it has the ids, the epoch, the rack and the topics. The
    /// reply is [`GroupReply::ConsumerHeartbeat`].
    ShareHeartbeat(Box<ConsumerHeartbeat>),
    /// ShareGroupDescribe. The reply is [`GroupReply::DescribeConsumers`], with [`GroupError::InconsistentProtocol`] for
    /// a group of another kind.
    DescribeShares {
        /// The names of the groups.
        groups: Vec<String>,
    },
}

impl GroupRequest {
    /// Returns a reply that fails this request with `error`. If the request has a list of group ids, each group gets
    /// the error.
    pub fn refused(&self, error: GroupError) -> GroupReply {
        match self {
            Self::Join(join) => GroupReply::Join(Err(JoinRefused { error, member: join.member.clone() })),
            Self::Sync(_) => GroupReply::Sync(Err(error)),
            Self::Heartbeat(_) => GroupReply::Heartbeat(Err(error)),
            Self::ConsumerHeartbeat(_) | Self::ShareHeartbeat(_) => GroupReply::ConsumerHeartbeat(Err(error)),
            Self::Leave { .. } => GroupReply::Leave(Err(error)),
            Self::CommitOffsets(_) => GroupReply::CommitOffsets(Err(error)),
            Self::FetchOffsets(_) | Self::FetchStableOffsets(_) => GroupReply::FetchOffsets(Err(error)),
            Self::DeleteOffsets { .. } => GroupReply::DeleteOffsets(Err(error)),
            Self::List(_) => GroupReply::List(Err(error)),
            Self::Describe { groups } => GroupReply::Describe(groups.iter().map(|_| Err(error)).collect()),
            Self::DescribeConsumers { groups } | Self::DescribeShares { groups } => {
                GroupReply::DescribeConsumers(groups.iter().map(|_| Err(error)).collect())
            }
            Self::Delete { groups } => GroupReply::Delete(groups.iter().map(|_| Err(error)).collect()),
        }
    }
}

/// The identity that the sender of a group request claims.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    /// The group's name (`group.id`).
    pub group: String,
    /// The sender's generation, or its member epoch in the consumer protocol; -1 if the request has neither.
    pub generation: i32,
    /// The sender's member id; empty for a client that is not a member.
    pub member: String,
    /// The `group.instance.id` of a static member (KIP-345); `None` for a dynamic member.
    pub instance: Option<String>,
}

/// A JoinGroup request of the classic protocol.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Join {
    /// The group's name (`group.id`).
    pub group: String,
    /// The sender's member id; empty if the coordinator has not assigned an id yet.
    pub member: String,
    /// The `group.instance.id` of a static member (KIP-345); `None` for a dynamic member.
    pub instance: Option<String>,
    /// The `client.id` from the member's request header.
    pub client_id: String,
    /// The client's IP address in Kafka's notation, such as `/10.0.0.1`.
    pub client_host: String,
    /// How long the coordinator waits for a heartbeat before it removes the member.
    pub session_timeout_ms: i32,
    /// How long the coordinator waits for the member to rejoin during a rebalance.
    pub rebalance_timeout_ms: i32,
    /// The group's protocol type, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// The assignment protocols that the member supports, the preferred one first, each with its subscription.
    pub protocols: Vec<(String, Bytes)>,
    /// Whether a new member is first given a member id, and must then repeat JoinGroup with that id (KIP-394).
    pub needs_id: bool,
    /// Whether the response may instruct the group leader to keep the current assignment (KIP-814).
    pub may_skip_assignment: bool,
}

/// A SyncGroup request of the classic protocol.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sync {
    /// The sending member and the generation that it joined.
    pub caller: Caller,
    /// The protocol type that the member expects (KIP-559); `None` skips the check.
    pub protocol_type: Option<String>,
    /// The assignment protocol that the member expects (KIP-559); `None` skips the check.
    pub protocol: Option<String>,
    /// The assignment of each member, by member id. Only the group leader sends these.
    pub assignments: Vec<(String, Bytes)>,
}

/// A ConsumerGroupHeartbeat request (KIP-848), with which a member joins, reports its partitions or leaves.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConsumerHeartbeat {
    /// The group's name (`group.id`).
    pub group: String,
    /// The sender's member id.
    pub member: String,
    /// The member epoch, or a special value: 0 to join, [`LEAVE`] to leave, or [`AWAY`](super::consumer::AWAY) for a
    /// static member that leaves temporarily.
    pub epoch: i32,
    /// The `group.instance.id` of a static member; `None` if unset or unchanged.
    pub instance: Option<String>,
    /// The client's `client.rack`; `None` if unset or unchanged.
    pub rack: Option<String>,
    /// The `client.id` from the member's request header.
    pub client_id: String,
    /// The client's IP address in Kafka's notation, such as `/10.0.0.1`.
    pub client_host: String,
    /// How long the member may take to revoke partitions; `None` if unchanged.
    pub rebalance_timeout_ms: Option<u32>,
    /// Names of the subscribed topics; `None` if unchanged.
    pub topics: Option<BTreeSet<String>>,
    /// A regular expression that subscribes the member to matching topics, in addition to `topics`. An empty string
    /// clears the pattern, and `None` leaves it unchanged.
    pub pattern: Option<String>,
    /// The server-side assignor that the member requests; `None` if unset or unchanged.
    pub assignor: Option<Assignor>,
    /// The partitions that the member currently owns; `None` if unchanged.
    pub owned: Option<Partitions>,
    /// The sender's identity for ACL checks; `None` if ACLs do not apply to the sender. If set, `pattern` matches only
    /// topics that the sender may describe.
    pub subject: Option<Arc<Subject>>,
}

/// The special member epoch that a member sends in a heartbeat to leave its group.
pub const LEAVE: i32 = -1;

/// A member that a LeaveGroup request removes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DepartingMember {
    /// The member id; may be empty if `instance` identifies the member.
    pub member: String,
    /// The `group.instance.id` of a static member (KIP-345); `None` for a dynamic member.
    pub instance: Option<String>,
}

/// An OffsetCommit request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CommitOffsets {
    /// The group and the committing member. A client that is not a member sends generation -1.
    pub caller: Caller,
    /// The offsets to commit, by topic name and partition index.
    pub topics: Vec<(String, Vec<(i32, Committed)>)>,
    /// Whether the client understands `GROUP_ID_NOT_FOUND` and member epochs (OffsetCommit version 9 or later).
    pub knows_missing_groups: bool,
}

/// A committed offset of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Committed {
    /// Offset of the next record that the group will consume.
    pub offset: i64,
    /// The leader epoch of the last record before the offset; -1 if it is not known.
    pub leader_epoch: i32,
    /// Opaque text that the client stores with the offset.
    pub metadata: String,
}

/// An OffsetFetch request for one group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FetchOffsets {
    /// The group's name (`group.id`).
    pub group: String,
    /// The partitions to look up; `None` means all that have a committed offset.
    pub topics: Option<Vec<(String, Vec<i32>)>>,
    /// The sender's member id and member epoch; `None` if the request names no member.
    pub member: Option<(String, i32)>,
}

/// Committed offsets by topic name and partition index; `None` for a partition without a committed offset.
pub type FetchedOffsets = Vec<(String, Vec<(i32, Option<Committed>)>)>;

/// The filters of a ListGroups request. A group must match both.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ListFilter {
    /// The group states to list, in lower case; empty means all states.
    pub states: Vec<String>,
    /// The group types to list, in lower case; empty means all types.
    pub types: Vec<String>,
}

/// The coordinator's reply to a [`GroupRequest`]. Each variant except `UnstableOffsets` is named after its request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GroupReply {
    /// The result of the join: details of the group's generation, or the reason for the refusal.
    Join(Result<Box<Joined>, JoinRefused>),
    /// The member's assignment, sent once it is available.
    Sync(Result<Synced, GroupError>),
    /// Whether the heartbeat was accepted; [`GroupError::Rebalancing`] tells the member to rejoin.
    Heartbeat(Result<(), GroupError>),
    /// The member's epoch and any change to its assignment.
    ConsumerHeartbeat(Result<MemberState, GroupError>),
    /// One result per requested member, or an error for the whole request.
    Leave(Result<Vec<Result<(), GroupError>>, GroupError>),
    /// A single result that applies to every partition in the request.
    CommitOffsets(Result<(), GroupError>),
    /// The committed offsets, or an error for the whole group.
    FetchOffsets(Result<FetchedOffsets, GroupError>),
    /// The committed offsets, and the unstable partitions as `(topic, index)`. A partition is unstable while an open
    /// transaction has a pending offset for it.
    UnstableOffsets(FetchedOffsets, BTreeSet<(String, i32)>),
    /// One result per requested partition, or an error for the whole request.
    DeleteOffsets(Result<Vec<Result<(), GroupError>>, GroupError>),
    /// The groups that this node coordinates and that match the filters.
    List(Result<Vec<GroupListEntry>, GroupError>),
    /// One description or error per group, in request order.
    Describe(Vec<Result<ClassicGroupDescription, GroupError>>),
    /// One description or error per group, in request order.
    DescribeConsumers(Vec<Result<DescribedConsumers, GroupError>>),
    /// One result per group, in request order.
    Delete(Vec<Result<(), GroupError>>),
}

impl GroupReply {
    /// Turns this reply into a failure with `error`. The coordinator calls this when it cannot store the group change
    /// that the reply was waiting for.
    ///
    /// This affects `Join`, `Sync`, `ConsumerHeartbeat` and `Leave` replies. A `Join` reply that has already failed
    /// keeps its error.
    pub fn refuse(self, error: GroupError) -> Self {
        match self {
            Self::Join(Ok(joined)) => Self::Join(Err(JoinRefused { error, member: joined.member })),
            Self::Sync(_) => Self::Sync(Err(error)),
            Self::ConsumerHeartbeat(_) => Self::ConsumerHeartbeat(Err(error)),
            Self::Leave(_) => Self::Leave(Err(error)),
            other => other,
        }
    }
}

/// A successful ConsumerGroupHeartbeat response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberState {
    /// The member id to use in later requests.
    pub member: String,
    /// The member epoch to use in later requests; negative once the member has left.
    pub epoch: i32,
    /// The partitions that the member may use; `None` if unchanged.
    pub assigned: Option<Partitions>,
    /// How long the member is to wait before its next heartbeat; zero once it has left.
    pub heartbeat_interval: std::time::Duration,
}

/// A successful JoinGroup response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Joined {
    /// The generation that the member joined.
    pub generation: i32,
    /// The group's protocol type, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// The assignment protocol that the coordinator selected, such as `range`.
    pub protocol: String,
    /// Member id of the group leader, which computes the assignments.
    pub leader: String,
    /// The member id to use in later requests.
    pub member: String,
    /// Whether the group leader must keep the current assignment instead of computing a new one (KIP-814).
    pub skip_assignment: bool,
    /// All members with their subscriptions if the recipient is the group leader; otherwise empty.
    pub members: Vec<JoinedMember>,
}

/// A member as listed in the group leader's JoinGroup response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct JoinedMember {
    /// The member id, which the coordinator assigned.
    pub id: String,
    /// The `group.instance.id` of a static member (KIP-345); `None` for a dynamic member.
    pub instance: Option<String>,
    /// The member's JoinGroup metadata for the selected assignment protocol.
    pub subscription: Bytes,
}

/// A failed JoinGroup response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinRefused {
    /// Why the member could not join.
    pub error: GroupError,
    /// The sender's member id. If the error is [`GroupError::MemberIdRequired`], this is a new id for the next
    /// JoinGroup.
    pub member: String,
}

/// A successful SyncGroup response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Synced {
    /// The group's protocol type, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// The assignment protocol that the coordinator selected, such as `range`.
    pub protocol: String,
    /// The member's assignment. Its encoding depends on the group's protocol type.
    pub assignment: Bytes,
}

/// One group in a ListGroups response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupListEntry {
    /// The group's name (`group.id`).
    pub group: String,
    /// The group type: `classic` or `consumer`.
    pub kind: &'static str,
    /// The group's protocol type, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// Kafka's name for the group's state, such as `Stable` or `Empty`.
    pub state: &'static str,
}

/// One classic group in a DescribeGroups response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClassicGroupDescription {
    /// Kafka's name for the group's state, such as `Stable` or `Empty`.
    pub state: &'static str,
    /// The group's protocol type, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// The selected assignment protocol; empty unless the group is stable.
    pub protocol: String,
    /// The group's current members.
    pub members: Vec<DescribedMember>,
}

/// One member in a DescribeGroups response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DescribedMember {
    /// The member id, which the coordinator assigned.
    pub id: String,
    /// The `group.instance.id` of a static member (KIP-345); `None` for a dynamic member.
    pub instance: Option<String>,
    /// The `client.id` from the member's request header.
    pub client_id: String,
    /// The client's IP address in Kafka's notation, such as `/10.0.0.1`.
    pub client_host: String,
    /// The member's JoinGroup metadata for the selected protocol; empty unless the group is stable.
    pub subscription: Bytes,
    /// The member's assignment as the group leader encoded it; empty unless the group is stable.
    pub assignment: Bytes,
}

/// One consumer-protocol group in a ConsumerGroupDescribe response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DescribedConsumers {
    /// Kafka's name for the group's state, such as `Stable` or `Reconciling`.
    pub state: &'static str,
    /// The group epoch, which grows when members, subscriptions or the subscribed topics' partitions change.
    pub epoch: i32,
    /// The group epoch for which the target assignment was computed. This value never exceeds `epoch`.
    pub target_epoch: i32,
    /// The assignor that most members request; `Uniform` on a tie.
    pub assignor: Assignor,
    /// The group's current members, each with its member id.
    pub members: Vec<(String, Arc<ConsumerMember>)>,
}

/// Why a coordinator refuses a request. The Kafka protocol layer maps each reason to a Kafka error code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum GroupError {
    /// This node does not coordinate the group; the client must look up the coordinator again.
    #[error("this node does not coordinate the group")]
    NotCoordinator,
    /// The coordinator is still loading committed offsets; the client should retry.
    #[error("the coordinator is still reading the group's offsets")]
    Loading,
    /// The group cannot be served now, for example because a write failed or the group is being deleted.
    #[error("the group has no coordinator at the moment")]
    NotAvailable,
    /// The group id is empty.
    #[error("the name of the group is empty")]
    InvalidGroup,
    /// The group has no member with the given id.
    #[error("the group has no such member")]
    UnknownMember,
    /// Another member has taken over the sender's `group.instance.id`.
    #[error("another member has joined with the same instance id")]
    FencedInstance,
    /// The request's generation is not the group's current generation.
    #[error("the generation is not the group's present one")]
    IllegalGeneration,
    /// The member's protocol type or assignment protocols do not match the group's.
    #[error("the members of the group have no assignment protocol in common")]
    InconsistentProtocol,
    /// The session timeout is outside the range that the coordinator allows.
    #[error("the session timeout is out of range")]
    InvalidSessionTimeout,
    /// The group is rebalancing, so the member must rejoin.
    #[error("the group is rebalancing")]
    Rebalancing,
    /// A new member must repeat JoinGroup with the member id from the response (KIP-394).
    #[error("a new member must join with the id that it was given")]
    MemberIdRequired,
    /// The group's stored state would exceed [`GROUP_BYTES_MAX`](super::GROUP_BYTES_MAX).
    #[error("the group has too many members")]
    GroupFull,
    /// The offset commit is larger than the coordinator's size limit.
    #[error("the commit is too large: commit fewer partitions at once")]
    CommitTooLarge,
    /// No group of the requested type has the given id.
    #[error("the group does not exist")]
    UnknownGroup,
    /// The operation requires a group without members.
    #[error("the group still has members")]
    NotEmpty,
    /// The offsets cannot be deleted while a member is subscribed to their topic.
    #[error("a member of the group is subscribed to the topic")]
    Subscribed,
    /// The heartbeat has the wrong member epoch; the member must give up all partitions and rejoin.
    #[error("the member is not in this epoch: it must give up all partitions and join again")]
    FencedEpoch,
    /// The sender tries to join with a `group.instance.id` that another member still holds.
    #[error("another member uses this instance id and has not left")]
    UnreleasedInstance,
    /// An OffsetCommit or OffsetFetch has the wrong member epoch. For a commit, an older epoch is wrong only if the
    /// member has not held all of the partitions since then.
    #[error("the member was not assigned the partition in this epoch")]
    StaleEpoch,
    /// The subscription pattern is not a valid regular expression.
    #[error("the subscription's pattern is not a valid regular expression")]
    InvalidPattern,
    /// A consumer-protocol member sent an OffsetCommit older than version 9. Those versions carry no member epoch.
    #[error("this version of the request cannot name the epoch of a member")]
    UnsupportedVersion,
    /// The ACLs of the group do not allow the request.
    #[error("not authorized for the group")]
    GroupDenied,
    /// The client lacks the Describe permission on a topic that the request or its reply names.
    #[error("not authorized for a topic of the group")]
    TopicDenied,
}

impl GroupError {
    /// Whether the coordinator has moved or is unavailable, so that the client should retry, possibly at another node.
    pub fn is_about_coordinator(self) -> bool {
        matches!(self, Self::NotCoordinator | Self::Loading | Self::NotAvailable)
    }
}
