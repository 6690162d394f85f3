//! Requests to the control core, and its replies. The requests come from client sessions, from the admin HTTP server,
//! or from a program that embeds Highwater.
//!
//! These are plain data types. The shard that holds the client's connection does the wire encoding.

use std::time::Duration;

use highwater_shards::ids::{NodeId, PartitionIndex, ProducerEpoch, ProducerId, TopicId};

pub use super::command::{ConfigChange, ConfigOp, ElectionKind};
use super::groups::request::{GroupReply, GroupRequest};
use super::key_values::{StoreOp, StoreRefusal};
use super::operation::{NodeOperation, Report};
use super::quotas::QuotaChange;
use super::security::SecurityChange;
use super::security::acl::{Acl, ResourceType};
use super::security::login::{LoginCheck, Verdict};
use super::transactions::{TxnOffsets, TxnRequest, TxnResult};

/// A request to the control core from a client session, the admin HTTP server or a program that embeds Highwater.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Creates topics, each of which succeeds or fails independently.
    CreateTopics {
        /// The topics to create.
        topics: Vec<NewTopic>,
        /// Whether to only validate the request and change nothing.
        validate_only: bool,
        /// How long to wait before answering [`Why::TimedOut`]; capped at 5 minutes.
        timeout: Duration,
    },
    /// Deletes topics with all of their records.
    DeleteTopics {
        /// The topics to delete, by name or by id.
        topics: Vec<TopicRef>,
        /// How long to wait before answering [`Why::TimedOut`]; capped at 5 minutes.
        timeout: Duration,
    },
    /// Adds partitions to existing topics.
    CreatePartitions {
        /// The topics to extend, each with its new partition count.
        topics: Vec<MorePartitions>,
        /// Whether to only validate the request and change nothing.
        validate_only: bool,
        /// How long to wait before answering [`Why::TimedOut`]; capped at 5 minutes.
        timeout: Duration,
    },
    /// Changes settings of topics, nodes or the cluster. Settings that are not named keep their values.
    AlterConfigs {
        /// The changes, grouped by resource.
        resources: Vec<AlterConfig>,
        /// Whether to only validate the request and change nothing.
        validate_only: bool,
    },
    /// Changes the quotas of clients.
    AlterQuotas {
        /// The changes, at most one per quota entity (such as a user or a client id).
        changes: Vec<QuotaChange>,
        /// Whether to only validate the request and change nothing.
        validate_only: bool,
    },
    /// Requests an unused producer id, at epoch 0.
    NewProducerId,
    /// Applies an operator's action to a node, such as fencing, draining or removing it.
    ChangeNode {
        /// The node to change.
        node: NodeId,
        /// The action that the operator requests.
        change: NodeChange,
        /// How long to wait before answering [`Why::TimedOut`]; capped at 5 minutes.
        timeout: Duration,
    },
    /// Begins, changes or cancels the reassignment of each of these partitions.
    Reassign {
        /// The partitions, each with its target replicas.
        partitions: Vec<Reassignment>,
        /// How long to wait before answering [`Why::TimedOut`]; capped at 5 minutes.
        timeout: Duration,
    },
    /// Runs leader elections for partitions (KIP-460).
    ElectLeaders {
        /// Whether the elections are preferred or unclean.
        kind: ElectionKind,
        /// The partitions to elect leaders for; `None` means all partitions that need an election.
        partitions: Option<Vec<PartitionRef>>,
        /// How long to wait before answering [`Why::TimedOut`]; capped at 5 minutes.
        timeout: Duration,
    },
    /// Raises the cluster's feature level to `level`, so that nodes
    /// may write the formats of that level. The level can never be lowered.
    SetFeatureLevel {
        /// The new feature level, which every registered node must support.
        level: u16,
        /// How long to wait before answering [`Why::TimedOut`]; capped at 5 minutes.
        timeout: Duration,
    },
    /// A request about transactions.
    Transaction(TxnRequest),
    /// A transactional offset commit. The transaction coordinator verifies it, and then the group coordinator commits
    /// the offsets. The reply is [`Reply::Transaction`] if verification fails, and [`Reply::Group`] otherwise.
    TxnOffsets(Box<TxnOffsets>),
    /// A request to the coordinator of a consumer group.
    Group(GroupRequest),
    /// An operation on the replicated key-value store that Highwater offers to a program that embeds it.
    Store(StoreOp),
    /// Changes users or ACLs. Each change succeeds or fails independently.
    Security(Vec<SecurityChange>),
    /// A login step, such as verifying a password. Unlike most requests, it bypasses the metadata state machine.
    Login(LoginCheck),
    /// An operator's request to describe the data directory or the Raft quorum, or to remove a node from the cluster.
    Operation(NodeOperation),
    /// Changes share groups. Each change succeeds or fails by itself, and the reply is [`Reply::AlterConfigs`].
    #[doc(hidden)]
    Queues(Vec<super::command::QueueChange>),
    /// Changes what the cluster has in its bucket. The reply is [`Reply::Store`].
    #[doc(hidden)]
    Tier(crate::tiers::Change),
    /// Changes the state of balancing. Each change succeeds or fails by itself, and the reply is [`Reply::Reassign`].
    #[doc(hidden)]
    Balance(Vec<crate::balance::BalanceChange>),
    /// Passes the lead of a service's partition to a replica that is in sync. The reply is [`Reply::Store`].
    #[doc(hidden)]
    HandOver(highwater_shards::repair::Handover),
    /// Comes from a mirror. The reply is [`Reply::Store`].
    #[doc(hidden)]
    Mirror(Box<MirrorRequest>),
}

#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MirrorRequest {
    Change(crate::mirrors::MirrorChange),
    /// Creates a topic as a copy, so that no local write comes first. It gets the source's replicas as far as there are
    /// nodes, and at least the default.
    Create(NewTopic, crate::mirrors::TopicCopy),
    Grow(MorePartitions),
    Configure(AlterConfig),
}

/// An action that an operator can take on a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeChange {
    /// Fences the node as if it had died. The node leads no partitions while it is fenced. If it is still running, it
    /// automatically asks to be unfenced.
    Fence,
    /// Removes the node from the cluster; refused while it holds replicas.
    Remove,
    /// Removes the node from the cluster and drops its replicas; refused if it holds the only replica of a partition.
    RemoveByForce,
    /// Declares the node's disk lost, so that the node can rejoin with the same node id and a new disk. The node keeps
    /// its replica assignments.
    ///
    /// The node must be fenced, and must not hold the only complete replica of any partition.
    ReplaceDisk,
    /// Declares that the node's disk is lost and will not be replaced. The node cannot register again.
    GiveUpDisk,
    /// Moves leaderships off the node, and keeps new replicas and leaderships away from it.
    Drain,
    /// Undoes [`Self::Drain`], so that the node can get new replicas and leaderships again.
    Undrain,
}

/// A partition as clients identify it: by topic name and index.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PartitionRef {
    /// Name of the partition's topic.
    pub topic: String,
    /// Index of the partition within its topic.
    pub index: PartitionIndex,
}

/// The result of the leader election for each partition.
pub type Elections = Vec<(PartitionRef, Result<(), Refusal>)>;

/// A request to begin, change or cancel the reassignment of one partition (KIP-455).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reassignment {
    /// The partition whose replicas move.
    pub partition: PartitionRef,
    /// The new replicas in order of preference; `None` cancels the reassignment.
    pub replicas: Option<Vec<NodeId>>,
}

/// The reply to a request. Each variant answers the [`Request`] of the same name. Results are in the same order as the
/// request's items. The reply to a change is sent only after every shard of this node has applied the change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// One result per topic, with the details of the created topic.
    CreateTopics(Vec<Result<CreatedTopic, Refusal>>),
    /// One result per topic, with the id and name of the deleted topic.
    DeleteTopics(Vec<Result<DeletedTopic, Refusal>>),
    /// One result per topic.
    CreatePartitions(Vec<Result<(), Refusal>>),
    /// One result per resource.
    AlterConfigs(Vec<Result<(), Refusal>>),
    /// One result per quota change in the request.
    AlterQuotas(Vec<Result<(), Refusal>>),
    /// An unused producer id with epoch 0, or the refusal.
    NewProducerId(Result<(ProducerId, ProducerEpoch), Refusal>),
    /// The result of the action on the node.
    ChangeNode(Result<(), Refusal>),
    /// One result per partition. Success does not mean that the new replicas have caught up.
    Reassign(Vec<Result<(), Refusal>>),
    /// The election result for each partition. If the request had `partitions: None`, the list covers the partitions
    /// that needed an election. Only such a request can fail as a whole.
    ElectLeaders(Result<Elections, Refusal>),
    /// The result of setting the cluster's feature level. `Ok` means that the requested level is in effect.
    SetFeatureLevel(Result<(), Refusal>),
    /// The result of a request about transactions.
    Transaction(TxnResult),
    /// The group coordinator's reply.
    Group(GroupReply),
    /// The result of the operation on the key-value store.
    Store(Result<(), Refusal>),
    /// One result per change. `Ok` holds the ACLs that the change deleted, if any.
    Security(Vec<Result<Vec<Acl>, Refusal>>),
    /// The result of the authentication check.
    Login(Verdict),
    /// The result of the `NodeOperation`.
    Operation(Result<Report, Refusal>),
}

/// A topic that a client asks to create, before validation and replica placement.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NewTopic {
    /// The topic's name: 1 to 249 ASCII letters, digits, '.', '_' or '-'.
    pub name: String,
    /// Number of partitions. If this is `None`, the number is taken from `assignment`. If `assignment` is empty too,
    /// the configured default applies.
    pub partitions: Option<u32>,
    /// Number of replicas of each partition. If this is `None`, the number is taken from `assignment`. If `assignment`
    /// is empty too, the configured default applies.
    pub replication_factor: Option<u16>,
    /// Replicas of each partition, chosen by the client. If the list is empty, this node chooses the replicas.
    pub assignment: Vec<(PartitionIndex, Vec<NodeId>)>,
    /// The topic's own settings as (name, value) pairs. A `None` value (null on the wire) is refused.
    pub config: Vec<(String, Option<String>)>,
    /// Whether this is an auto-creation triggered by a Metadata request. If so, an existing topic counts as success.
    pub automatic: bool,
}

/// A newly created topic or, for an auto-creation, the topic that already existed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreatedTopic {
    /// The topic's randomly drawn id.
    pub id: TopicId,
    /// The topic's actual partition count, even if the request asked for the default.
    pub partitions: u32,
    /// Number of replicas of the topic's first partition.
    pub replication_factor: u16,
    /// The settings given for this topic (not the defaults).
    pub config: Vec<(String, String)>,
}

/// A topic, identified by name or by id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TopicRef {
    /// The topic that currently has this name.
    Name(String),
    /// The topic with this id. A topic that is deleted and re-created gets a new id.
    Id(TopicId),
}

/// The id and name of a deleted topic, regardless of how the request identified it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeletedTopic {
    /// The id that the topic had.
    pub id: TopicId,
    /// The name that the topic had, which is now free for reuse.
    pub name: String,
}

/// A request to raise the partition count of one topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MorePartitions {
    /// Name of the existing topic.
    pub topic: String,
    /// Number of partitions that the topic has after the change.
    pub total: u32,
    /// Replicas of each new partition. If the list is empty, this node chooses the replicas.
    pub assignment: Vec<Vec<NodeId>>,
}

/// Changes to the settings of one resource.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AlterConfig {
    /// The topic, node or cluster whose settings change.
    pub resource: ConfigResource,
    /// The changes, at most one per setting. If one change is refused, none is made.
    pub changes: Vec<ConfigChange>,
}

/// The scope that a setting applies to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ConfigResource {
    /// The topic with this name.
    Topic(String),
    /// Cluster-wide defaults (Kafka: broker resource with an empty name).
    Cluster,
    /// One node (Kafka: broker resource named by its id).
    Node(NodeId),
    /// The settings of one group, which need not exist yet.
    Group(String),
}

/// Why the control core refused a request, with a message for the user.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The kind of refusal, which determines the Kafka error code.
    pub why: Why,
    /// The explanation that is shown to the user.
    pub message: String,
}

/// The kinds of refusal. The Kafka protocol layer maps each kind to a Kafka error code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Why {
    /// A topic with the requested name already exists.
    TopicExists,
    /// The named topic or partition does not exist.
    UnknownTopic,
    /// No topic has the requested id.
    UnknownTopicId,
    /// The topic name is not allowed, or collides with an existing name. As in Kafka, `a.b` collides with `a_b`.
    InvalidTopicName,
    /// The partition count is out of range, or does not exceed the topic's current count.
    InvalidPartitions,
    /// The replication factor is out of range, or too few nodes can take replicas.
    InvalidReplicationFactor,
    /// A replica assignment is invalid: for example, it is empty, repeats a node or names an unknown node.
    InvalidAssignment,
    /// A setting is unknown or unsupported, or its value is not allowed.
    InvalidConfig,
    /// The request is malformed or not allowed, and no more specific variant applies.
    InvalidRequest,
    /// A limit was reached, such as the number of topics in a cluster. The message says which.
    LimitReached,
    /// The request timed out, or the node is overloaded or stopping. The change may still take effect.
    TimedOut,
    /// A write to the metadata log failed, or the node could not read its data directory.
    StorageFailed,
    /// The metadata log has no leader, or its leader could not accept the change. The change was not made.
    NoController,
    /// The request was based on outdated metadata. Read the metadata again, then retry.
    Conflict,
    /// A replica cannot join the ISR because its node is fenced, stopping or removed. Also returned if the partition
    /// leader gave an outdated broker epoch for that node (KIP-903).
    IneligibleNode,
    /// The node is not registered in the cluster.
    UnknownNode,
    /// A registration conflicts with the one recorded for the same node id. Either the disk id differs, or the
    /// incarnation (the node's start counter) has not increased.
    DuplicateNode,
    /// The node still holds replicas.
    NodeInUse,
    /// The request names a leader epoch that is older than the partition's.
    FencedLeaderEpoch,
    /// There is no reassignment to cancel.
    NoReassignment,
    /// The partition already has the leader that the election would choose.
    ElectionNotNeeded,
    /// The preferred leader is not in the ISR or cannot lead now.
    PreferredLeaderNotAvailable,
    /// An unclean election found no replica that can lead.
    EligibleLeadersNotAvailable,
    /// The client is not authorized for a resource of this type.
    Denied(ResourceType),
    /// ACLs are switched off.
    SecurityDisabled,
    /// The SCRAM mechanism is unknown.
    UnsupportedMechanism,
    /// The user's name, the salt or the number of iterations is not allowed.
    UnacceptableCredential,
    /// The credential does not exist.
    ResourceNotFound,
    /// The request changes one credential twice.
    DuplicateResource,
}

impl Refusal {
    /// Creates a refusal. `message` is shown to the user.
    pub fn new(why: Why, message: impl Into<String>) -> Self {
        Self { why, message: message.into() }
    }
}

impl From<StoreRefusal> for Refusal {
    fn from(refusal: StoreRefusal) -> Self {
        let why = match refusal {
            StoreRefusal::KeyTooLong(_) | StoreRefusal::ValueTooLong(_) => Why::InvalidRequest,
            StoreRefusal::Mismatch => Why::Conflict,
            StoreRefusal::Full => Why::LimitReached,
        };
        Self::new(why, refusal.to_string())
    }
}
