//! Changes to the cluster's metadata, as stored in the metadata log. This module runs on the control core and is pure.
//!
//! These types define an on-disk format. Add variants and fields only at the end. To change what a command means, add a
//! new variant.
//!
//! Applying a command must give the same metadata on every node and at every replay. The proposing node therefore makes
//! all choices, such as random ids and replica placements, and stores them in the command.

use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionEpoch, PartitionIndex, TopicId};
use highwater_shards::repair::Handover;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use self::{ConfigChange as SettingChange, ConfigOp as SettingOp};
use super::balance::BalanceChange;
use super::declarations::Declaration;
use super::envelope::{self, EnvelopeError, Schema};
use super::groups::GroupChange;
use super::image::{Capabilities, DiskId, Endpoint, FeatureLevel, Incarnation, RegistrationEpoch};
use super::key_values::StoreOp;
use super::listeners::Advertised;
use super::quotas::QuotaChange;
use super::security::SecurityChange;
pub use super::topic_changes::{ConfigChange, ConfigOp, CreatePartitions, SetTopicConfig};

/// Number of producer ids in a block: the most that one [`Command::ReserveProducerIds`] can reserve.
pub const PRODUCER_ID_BLOCK: u32 = 1000;

/// An upper bound of the encoded length of one item of [`Command::HandOver`], in bytes.
#[doc(hidden)]
pub const HANDOVER_WEIGHT: usize = 56;

/// One entry of the metadata log: commands that become visible together.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    /// The commands, applied in order. A refused command does not undo the others.
    pub commands: Vec<Command>,
}

const ENTRY: Schema = Schema { name: "metadata log entry", kind: 1, schema: 2 };

impl Entry {
    /// Encodes the entry for storage, with a header that records its kind and schema version.
    pub fn encode(&self) -> Vec<u8> {
        envelope::seal(ENTRY, self)
    }

    /// Decodes a stored entry. Fails if the bytes are damaged or have another kind or schema version.
    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        envelope::open(ENTRY, bytes)
    }
}

/// One change of the cluster's metadata. Where a variant holds a list, each
/// item succeeds or fails on its own unless the variant says otherwise.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Creates topics whose ids and replicas the proposing node has chosen.
    CreateTopics(Vec<CreateTopic>),
    /// Deletes topics with all of their partitions.
    DeleteTopics(Vec<TopicId>),
    /// Adds partitions to existing topics.
    CreatePartitions(Vec<CreatePartitions>),
    /// Changes the settings of existing topics.
    SetTopicConfig(Vec<SetTopicConfig>),
    /// Changes cluster-wide defaults of topic settings. If one change is refused, none is made.
    SetClusterConfig(Vec<ConfigChange>),
    /// Reserves the next `count` producer ids for `node`. That node then assigns the ids to producers.
    ReserveProducerIds {
        /// The registered node that hands out the ids.
        node: NodeId,
        /// Number of ids: 1 to [`PRODUCER_ID_BLOCK`].
        count: u32,
    },
    /// Registers a node that has started. The node leaves every ISR, loses its leaderships and stays fenced until
    /// [`Command::UnfenceNode`]. It can lead again only in a new leader epoch, so two incarnations of a node never lead
    /// in the same epoch.
    RegisterNode(RegisterNode),
    /// Fences a node that is considered dead or has stopped. The node leaves every ISR and loses its leaderships, and
    /// new leaders are elected. One command covers all of the node's partitions (rule R32 in `shards/README.md`).
    FenceNode {
        /// The node to fence.
        node: NodeId,
        /// The node's registration epoch. The command is refused if the node has registered again since.
        epoch: RegistrationEpoch,
    },
    /// Unfences a node. This is proposed once the node has applied the log entry that registered it. Leaderless
    /// partitions may then elect a leader (rule R31 in `shards/README.md`).
    UnfenceNode {
        /// The node to unfence, which must not be stopping.
        node: NodeId,
        /// The node's registration epoch. The command is refused if the node has registered again since.
        epoch: RegistrationEpoch,
    },
    /// Begins the controlled shutdown of a node. If a partition has another in-sync replica that can lead, the node
    /// leaves that partition's ISR and stops leading it. The remaining partitions are unchanged until the node is
    /// fenced.
    StopNode {
        /// The node that is shutting down.
        node: NodeId,
        /// The node's registration epoch. The command is refused unless this is the node's current epoch.
        epoch: RegistrationEpoch,
    },
    /// Removes a node from the cluster. If the node still holds replicas, `force` is required, and the replicas are
    /// dropped. The command is always refused if the node holds the only replica of a partition.
    RemoveNode {
        /// The node to remove.
        node: NodeId,
        /// Whether to drop the replicas that the node still holds.
        force: bool,
    },
    /// Makes `node` the controller. A node proposes this after it becomes the Raft leader of the metadata log.
    TakeControl {
        /// The new controller, which must be registered.
        node: NodeId,
        /// The node's Raft term. The command is refused if a later term is already recorded.
        term: u64,
    },
    /// Raises the cluster's feature level. A higher level allows nodes to write newer data formats. The command is
    /// refused unless every node supports the new level. The level never goes down.
    SetFeatureLevel(FeatureLevel),
    /// Changes settings of a node. If one change is refused, none is made.
    SetNodeConfig {
        /// The node whose settings change.
        node: NodeId,
        /// The changes, at most one per setting.
        changes: Vec<ConfigChange>,
    },
    /// Applies ISR changes proposed by the partitions' leader.
    AlterIsr(AlterIsr),
    /// Runs a preferred or unclean leader election for each listed partition.
    ElectLeaders(ElectLeaders),
    /// Begins, changes or cancels the reassignment of replicas (KIP-455).
    Reassign(Vec<ReassignTopic>),
    /// Uploads part of a topic's replica assignment when the whole is too large for one log entry. The assignment has
    /// one replica set (a list of nodes) per partition. The sets take effect only when the same node proposes
    /// [`Command::CreateStaged`] or [`Command::GrowStaged`].
    Stage(Stage),
    /// Creates a topic whose replica assignment is too large for one log entry. Earlier [`Command::Stage`] entries
    /// carry the start of the assignment, and this command carries the rest.
    CreateStaged {
        /// The node that proposes this topic. It has split the large replica assignment over several log entries.
        by: NodeId,
        /// Number of partitions whose replicas were sent ahead in earlier log entries. The topic is not created if a
        /// different number arrived.
        staged: u32,
        /// The topic to create. A large replica assignment is split over several log entries, and this field holds only
        /// the last part.
        topic: CreateTopic,
    },
    /// Adds partitions to a topic when their replica assignment is too large for one log entry. Earlier
    /// [`Command::Stage`] entries carried the first part of the assignment. This command carries the rest.
    GrowStaged {
        /// The node that proposes the new partitions. It has split their large replica assignment over several log
        /// entries.
        by: NodeId,
        /// Number of partitions whose replicas were sent ahead in earlier log entries. No partitions are added if a
        /// different number arrived.
        staged: u32,
        /// The partitions to add. A large replica assignment is split over several log entries, and this field holds
        /// only the last part.
        more: CreatePartitions,
    },
    /// Marks the disk of a node as lost, at an operator's request. If `returns` is set, the node may register again
    /// with a replacement disk, and its replicas stay assigned to it. Otherwise the node will not come back.
    ///
    /// This is refused unless the node is fenced. With `returns`, it is also refused while the node holds the only
    /// complete replica of any partition. It requires [`FeatureLevel::LOST_DISKS`].
    LoseDisk {
        /// The fenced node whose disk is lost.
        node: NodeId,
        /// Whether the node may register again with a new disk.
        returns: bool,
    },
    /// Applies consumer group changes proposed by the groups' coordinator. This requires [`FeatureLevel::GROUPS`].
    ChangeGroups {
        /// The proposing node, which must be the coordinator of each changed group.
        node: NodeId,
        /// The changes, applied in order.
        changes: Vec<GroupChange>,
    },
    /// An operation on the embedding program's key-value space. This requires [`FeatureLevel::STORE`].
    Store(StoreOp),
    /// Replaces a node's named listeners, and raises the cluster's feature level to [`FeatureLevel::LISTENERS`].
    SetListeners {
        /// The node that proposes this.
        node: NodeId,
        /// The node's current registration epoch.
        epoch: RegistrationEpoch,
        /// The node's complete list of listeners.
        listeners: Vec<Advertised>,
    },
    /// Sets whether a node is drained. A drained node gets no new replicas, and leads only partitions that no other
    /// replica can lead. Undraining restores the node's preferred leaderships. Requires [`FeatureLevel::DRAINING`].
    DrainNode {
        /// The node to change.
        node: NodeId,
        /// `true` drains the node, and `false` undrains it.
        drained: bool,
    },
    /// Changes users or ACLs. This requires [`FeatureLevel::SECURITY`].
    Security(SecurityChange),
    /// Changes the quotas of clients. This requires [`FeatureLevel::KAFKA_SETTINGS`].
    AlterQuotas(Vec<QuotaChange>),
    /// Passes the lead of partitions to the replicas that their leaders have found to have better logs, and raises the
    /// cluster's feature level to [`FeatureLevel::REPAIR`].
    HandOver(Vec<Handover>),
    /// Changes a share group, or the settings of any group. Needs [`FeatureLevel::QUEUES`].
    Queue(QueueChange),
    /// Changes what the cluster has in its bucket. Needs [`FeatureLevel::TIERS`].
    Tier(crate::tiers::Change),
    /// Has the leaders of partitions compare their logs with followers that refuse to truncate committed records, and raises
    /// the cluster's feature level to [`FeatureLevel::VETO`].
    RaiseVeto(Vec<Handover>),
    /// Passes the lead of partitions to such followers.
    UpholdVeto(Vec<Handover>),
    /// Changes the state of balancing, and raises the cluster's feature level to [`FeatureLevel::BALANCE`].
    Balance(BalanceChange),
    /// Like [`Command::Reassign`], and pins the partitions. Needs [`FeatureLevel::BALANCE`].
    Place(Vec<ReassignTopic>),
    /// Stores what a node's file and program say, and raises the cluster's feature level to
    /// [`FeatureLevel::DECLARATIONS`].
    Declare {
        /// The node that proposes this.
        node: NodeId,
        /// The node's current registration epoch.
        epoch: RegistrationEpoch,
        /// What it declares.
        declaration: Declaration,
    },
    /// Carries out the planned changes of partitions whose leaders have drained. Needs [`FeatureLevel::SUCCESSION`].
    PassLead(Vec<Handover>),
    /// Like [`Command::FenceNode`], when further nodes may be down. The node's replicas stay eligible until their leaders
    /// confirm that they go on. Needs [`FeatureLevel::SUCCESSION`].
    FenceInOutage {
        /// The node to fence.
        node: NodeId,
        /// The node's registration epoch. The command is refused if the node has registered again since.
        epoch: RegistrationEpoch,
    },
    /// Changes a mirror or one of its copies. Needs feature level 14.
    #[doc(hidden)]
    Mirror(crate::mirrors::MirrorChange),
}

/// The registration that a node proposes at each start, for [`Command::RegisterNode`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RegisterNode {
    /// The node that registers.
    pub node: NodeId,
    /// A number that identifies this run of the node. It must increase with each restart.
    pub incarnation: Incarnation,
    /// Id of the node's data directory. It must match the disk id recorded for the node, unless the recorded id is
    /// [`DiskId::ANY`].
    pub disk: DiskId,
    /// Whether the node may vote, lead partitions and hold replicas.
    pub capabilities: Capabilities,
    /// The node's rack, for replica placement; `None` if no rack is configured.
    pub rack: Option<String>,
    /// Address at which Kafka clients reach the node.
    pub client: Endpoint,
    /// The address of each shard for Kafka clients. The list is empty unless `routing: core` is set.
    pub shard_clients: Vec<Endpoint>,
    /// Address at which other nodes reach the node's control core.
    pub cluster: Endpoint,
    /// The ports at which other nodes reach this node's shards, one per shard. The host is the same as in `cluster`.
    pub shard_peers: Vec<u16>,
    /// The highest feature level that the node supports. It must be at least the cluster's level.
    pub feature_level: FeatureLevel,
    /// The node's registration epoch at its last clean stop, or `None` if it never stopped cleanly.
    ///
    /// The cluster compares this value with the latest registration epoch that it has recorded for the node. If they
    /// match, the previous run stopped cleanly and flushed everything. Otherwise the node may have lost unflushed
    /// records (rule R27 in `shards/README.md`).
    pub clean_stop: Option<RegistrationEpoch>,
}

/// ISR changes that a node proposes for partitions that it leads.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AlterIsr {
    /// The leader of the partitions.
    pub node: NodeId,
    /// The leader's registration epoch. All changes are refused if the leader has registered again since.
    pub epoch: RegistrationEpoch,
    /// The ISR proposals, grouped by topic.
    pub topics: Vec<IsrOfTopic>,
}

/// The ISR proposals for the partitions of one topic.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IsrOfTopic {
    /// The topic that the partitions belong to.
    pub topic: TopicId,
    /// One proposal per partition, each accepted or refused independently.
    pub partitions: Vec<NewIsr>,
}

/// The proposed ISR of one partition. It is refused if the partition's epochs have changed, or if a proposed member is
/// no longer allowed in the ISR (rule R9 in `shards/README.md`).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NewIsr {
    /// Index of the partition within its topic.
    pub index: PartitionIndex,
    /// The leader epoch in which the leader made the proposal.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch of the state that the proposal is based on.
    pub partition_epoch: PartitionEpoch,
    /// The members of the ISR, each with the registration epoch that it reported to the leader.
    pub isr: Vec<(NodeId, RegistrationEpoch)>,
}

/// A request to run one kind of leader election for a list of partitions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ElectLeaders {
    /// The kind of election to run for every listed partition.
    pub kind: ElectionKind,
    /// The partitions, grouped by topic.
    pub topics: Vec<(TopicId, Vec<PartitionIndex>)>,
}

/// The election type, as in Kafka's ElectLeaders request (KIP-460).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ElectionKind {
    /// Elects the first replica, if it is in sync.
    #[default]
    Preferred,
    /// If the partition has no leader, elects any replica that can lead. Records that the new leader lacks are lost.
    Unclean,
}

/// The reassignments for the partitions of one topic.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReassignTopic {
    /// The topic that the partitions belong to.
    pub topic: TopicId,
    /// One reassignment per partition, each accepted or refused independently.
    pub partitions: Vec<NewReplicas>,
}

/// The target replicas of one partition in a reassignment.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NewReplicas {
    /// Index of the partition within its topic.
    pub index: PartitionIndex,
    /// The new replicas in the order of preference as leader; `None` cancels the reassignment.
    pub replicas: Option<Vec<NodeId>>,
}

/// One part of a replica assignment that is too large for a single log entry. See [`Command::Stage`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stage {
    /// The node that proposes this part of a large replica assignment. Each node can send only one such assignment at a
    /// time.
    pub by: NodeId,
    /// The topic that will be created or given more partitions.
    pub topic: TopicId,
    /// Number of partitions in the earlier parts of this replica assignment, which is split over several log entries.
    ///
    /// 0 starts a new assignment, and discards any parts that the proposing node sent before.
    pub at: u32,
    /// The replica sets to append, one per partition, each with the preferred leader first.
    pub replicas: Vec<Vec<NodeId>>,
}

/// A topic to create, with its id and replica placement already decided.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CreateTopic {
    /// Random id, drawn by the node that proposes the topic.
    pub id: TopicId,
    /// The topic's name. It must be unique even if '.' and '_' are treated as the same character.
    pub name: String,
    /// The replicas of each partition; the first of each is the preferred leader.
    pub replicas: Vec<Vec<NodeId>>,
    /// The topic's own settings as (name, value) pairs. No name may appear twice.
    pub config: Vec<(String, String)>,
    /// Whether the topic is being auto-created. If so, it is not an error that a topic of this name already exists.
    pub automatic: bool,
}

/// A change of one group.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QueueChange {
    /// The group's name.
    pub group: String,
    /// What happens to it.
    pub edit: Edit,
}

/// The kinds of [`QueueChange`]. They are stored, so new ones go to the end.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Edit {
    /// Makes it a share group, which consumes this topic if there is one.
    Open(Option<TopicId>),
    /// Like `Open`, and begins anew at these offsets, by partition.
    Seek(TopicId, Vec<(u32, u64)>),
    /// Drops its state in a topic.
    Forget(TopicId),
    /// Changes its settings. It need not exist, and can be of any kind.
    Configure(Vec<ConfigChange>),
}

impl QueueChange {
    /// Returns an upper bound of its size in the metadata log.
    pub fn weight(&self) -> usize {
        self.group.len()
            + 32
            + match &self.edit {
                Edit::Seek(_, offsets) => 15 * offsets.len(),
                Edit::Configure(all) => changes(all),
                Edit::Open(_) | Edit::Forget(_) => 0,
            }
    }
}

impl Command {
    /// Returns an upper bound of the command's encoded length, in bytes.
    pub fn weight(&self) -> usize {
        4 + match self {
            Self::CreateTopics(topics) => topics.iter().map(CreateTopic::weight).sum(),
            Self::DeleteTopics(ids) => 19 * ids.len(),
            Self::CreatePartitions(all) => all.iter().map(CreatePartitions::weight).sum(),
            Self::SetTopicConfig(all) => all.iter().map(SetTopicConfig::weight).sum(),
            Self::SetClusterConfig(all) => changes(all),
            Self::RegisterNode(r) => {
                let endpoints = endpoints(&r.shard_clients)
                    + endpoints(std::slice::from_ref(&r.client))
                    + endpoints(std::slice::from_ref(&r.cluster));
                endpoints + text(r.rack.as_ref()) + 3 * r.shard_peers.len() + 76
            }
            Self::SetNodeConfig { changes: all, .. } => 5 + changes(all),
            Self::AlterIsr(alter) => 18 + alter.topics.iter().map(IsrOfTopic::weight).sum::<usize>(),
            Self::ElectLeaders(elect) => {
                4 + elect.topics.iter().map(|(_, indexes)| 22 + 5 * indexes.len()).sum::<usize>()
            }
            Self::Reassign(topics) | Self::Place(topics) => topics.iter().map(ReassignTopic::weight).sum(),
            Self::Stage(stage) => 32 + replica_sets(&stage.replicas),
            Self::CreateStaged { topic, .. } => 10 + topic.weight(),
            Self::GrowStaged { more, .. } => 10 + more.weight(),
            Self::ChangeGroups { changes, .. } => 8 + changes.iter().map(GroupChange::weight).sum::<usize>(),
            Self::AlterQuotas(all) => all.iter().map(QuotaChange::weight).sum(),
            Self::Store(op) => op.weight(),
            Self::Queue(change) => change.weight(),
            Self::Tier(change) => change.weight(),
            Self::Mirror(change) => change.weight(),
            Self::HandOver(all) | Self::RaiseVeto(all) | Self::UpholdVeto(all) | Self::PassLead(all) => {
                HANDOVER_WEIGHT * all.len()
            }
            Self::Declare { declaration, .. } => 16 + declaration.weight(),
            Self::Balance(BalanceChange::Move(_, new)) => 64 + replica_set(&new.replicas),
            Self::Balance(_) => 64,
            Self::Security(change) => change.weight(),
            Self::SetListeners { listeners, .. } => {
                18 + listeners.iter().map(Advertised::weight).sum::<usize>()
            }
            Self::ReserveProducerIds { .. }
            | Self::FenceNode { .. }
            | Self::FenceInOutage { .. }
            | Self::UnfenceNode { .. }
            | Self::StopNode { .. }
            | Self::RemoveNode { .. }
            | Self::TakeControl { .. }
            | Self::LoseDisk { .. }
            | Self::DrainNode { .. }
            | Self::SetFeatureLevel(_) => 16,
        }
    }
}

impl CreateTopic {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        let config: usize = self.config.iter().map(|(k, v)| k.len() + v.len() + 6).sum();
        26 + self.name.len() + replica_sets(&self.replicas) + config
    }
}

impl CreatePartitions {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        27 + replica_sets(&self.replicas)
    }
}

impl SetTopicConfig {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        22 + changes(&self.changes)
    }
}

impl IsrOfTopic {
    /// An upper bound of the encoded length in bytes, not counting `partitions`.
    pub const WEIGHT: usize = 22;

    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        Self::WEIGHT + self.partitions.iter().map(NewIsr::weight).sum::<usize>()
    }
}

impl NewIsr {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        let members = self.isr.iter().map(|(node, epoch)| varint(node.0) + long_varint(epoch.0));
        16 + members.sum::<usize>()
    }
}

impl ReassignTopic {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        let set = |new: &NewReplicas| 7 + new.replicas.as_ref().map_or(0, |replicas| replica_set(replicas));
        22 + self.partitions.iter().map(set).sum::<usize>()
    }
}

/// Returns an upper bound of the length of a varint, in bytes.
fn varint(number: u32) -> usize {
    match number {
        0..0x80 => 1,
        0x80..0x4000 => 2,
        0x4000..0x20_0000 => 3,
        _ => 5,
    }
}

fn long_varint(number: u64) -> usize {
    match u32::try_from(number) {
        Ok(number) => varint(number),
        Err(_) => 10,
    }
}

/// Returns an upper bound of the encoded length of one partition's replica list, in bytes.
pub fn replica_set(nodes: &[NodeId]) -> usize {
    1 + nodes.iter().map(|node| varint(node.0)).sum::<usize>()
}

fn replica_sets(sets: &[Vec<NodeId>]) -> usize {
    3 + sets.iter().map(|set| replica_set(set)).sum::<usize>()
}

fn changes(changes: &[ConfigChange]) -> usize {
    3 + changes.iter().map(|c| c.key.len() + c.op.operand().len() + 8).sum::<usize>()
}

fn endpoints(endpoints: &[Endpoint]) -> usize {
    3 + endpoints.iter().map(|e| e.host.len() + 8).sum::<usize>()
}

fn text(text: Option<&String>) -> usize {
    4 + text.map_or(0, String::len)
}

impl ConfigOp {
    fn operand(&self) -> &str {
        match self {
            Self::Set(v) | Self::Append(v) | Self::Subtract(v) => v,
            Self::Delete => "",
        }
    }
}
