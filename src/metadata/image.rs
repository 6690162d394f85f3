//! The immutable image of the cluster's committed metadata.
//!
//! This module is pure. For each change, the control core makes a new image that shares almost all memory with the old
//! one. Shards receive the image in a message and answer Metadata requests from it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub use highwater_shards::ids::RegistrationEpoch;
use highwater_shards::ids::{
    LeaderEpoch, NodeId, PartitionEpoch, PartitionId, PartitionIndex, ProducerId, Revision, ShardId, TopicId,
};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet, Vector};
use litemap::LiteMap;
use serde::{Deserialize, Serialize};

use super::listeners::Advertised;
use crate::groups::{GroupUpdate, StoredGroup};
use crate::key_values::KeyValues;
use crate::placement::NodeLoad;
use crate::queues::{ShareGroup, ledger_name};
use crate::quotas::{Entity, Rates};
use crate::security::Security;

/// A node's start counter: each start has a higher incarnation than the last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

/// The random id of a data directory, generated when the directory is created. A node that restarts with a different
/// disk id has lost its data.
///
/// The value 0 is a wildcard that matches any disk. It marks nodes that registered before disk ids existed, and nodes
/// that may replace a lost disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DiskId(pub u128);

impl DiskId {
    /// Wildcard: the node may register with any disk.
    pub const ANY: Self = Self(0);
    /// The id that matches no disk. A node recorded with it has lost its disk for good, and cannot register again.
    pub const NONE: Self = Self(u128::MAX);
}

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The cluster-wide format version, like Kafka's `metadata.version`. Nodes write a new format only once every node runs
/// a release that can read it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// The level at which every cluster begins.
    pub const FIRST: Self = Self(1);
    /// At this level and above, topics may have the settings `message.timestamp.after.max.ms`
    /// and `message.timestamp.before.max.ms`, which older releases refuse.
    pub const TIMESTAMP_BOUNDS: Self = Self(2);
    /// At this level and above, the metadata log may hold commands that mark the disk of a node as lost.
    pub const LOST_DISKS: Self = Self(2);
    /// At this level and above, the metadata log may hold consumer groups.
    pub const GROUPS: Self = Self(3);
    /// The cluster feature level that allows transactions. Older releases cannot parse transaction markers in partition
    /// logs.
    pub const TRANSACTIONS: Self = Self(5);
    /// At this level and above, the metadata log may hold key-value pairs for applications that embed Highwater.
    pub const STORE: Self = Self(4);
    /// At this level and above, nodes may advertise named listeners.
    pub const LISTENERS: Self = Self(5);
    /// At this level and above, nodes may be drained.
    pub const DRAINING: Self = Self(5);
    /// At this level and above, the metadata log may hold users and ACLs.
    pub const SECURITY: Self = Self(5);
    /// The lowest cluster feature level that allows client quotas and the full set of Kafka's topic configs. Lower
    /// levels allow only some topic configs and values.
    pub const KAFKA_SETTINGS: Self = Self(5);
    /// Nodes that support this level compare and repair their logs. At this level and above, the metadata log may hold
    /// a leader's request to pass its lead on.
    pub const REPAIR: Self = Self(6);
    /// Nodes that support this level report a stalled disk. At this level and above, topics may commit by quorum,
    /// and belong to services.
    pub const QUORUM: Self = Self(7);
    /// At this level and above, the metadata log may hold share groups and the settings of groups.
    pub const QUEUES: Self = Self(8);
    /// At this level and above, topics may keep their history in a bucket.
    pub const TIERS: Self = Self(9);
    /// Nodes that support this level refuse to truncate committed records for a leader that could do better. At this
    /// level and above, the metadata holds the verdicts on such vetoes.
    pub const VETO: Self = Self(10);
    /// At this level and above, a commit by quorum takes a majority of the ISR and the ELR.
    pub const MAJORITIES: Self = Self(10);
    /// Nodes that support this level report their load. At this level and above, the metadata holds the state of
    /// balancing between nodes.
    pub const BALANCE: Self = Self(11);
    /// At this level and above, the logs of services may hold addresses, calls that are answered in parts, and refused
    /// records.
    pub const PUSHES: Self = Self(12);
    /// At this level and above, the ledgers of queues may hold waiting records in pages, and the settings of a group
    /// name the user on whose behalf its dead letters are written.
    pub const QUEUE_PAGES: Self = Self(12);
    /// At this level and above, nodes declare their defaults and what they can serve, and the metadata holds the defaults
    /// on which they agree.
    pub const DECLARATIONS: Self = Self(13);
    /// At this level and above, a leader drains before a planned change, and a replica that restarts stays eligible.
    pub const SUCCESSION: Self = Self(13);
    /// At this level and above, the addresses of a service name the node and the incarnation that have opened them.
    pub const ADDRESS_OWNERS: Self = Self(13);
    /// At this level and above, the leader of a ledger follows that of its topic, and the metadata holds the names of the
    /// deleted topics of share groups.
    #[doc(hidden)]
    pub const QUEUE_TOPICS: Self = Self(13);
    /// At this level and above, the metadata may hold mirrors and their copies.
    #[doc(hidden)]
    pub const MIRRORS: Self = Self(14);
    /// Nodes that support this level copy batches of any size that a frame holds. At this level and above, a node serves
    /// topics whatever its largest batch is.
    #[doc(hidden)]
    pub const SPACE: Self = Self(15);
    /// At this level and above, a failed copy may be made again, a promotion that accepts loss begins a leader epoch, and a
    /// node without the sources of mirrors serves no copy.
    #[doc(hidden)]
    pub const RECOPIES: Self = Self(15);
    /// At this level and above, a mirror changes the partitions and settings of a copy with commands of its own, which a
    /// promoted topic refuses.
    #[doc(hidden)]
    pub const COPY_CHANGES: Self = Self(16);
    /// The highest level that this release can read and write.
    pub const HIGHEST: Self = Self(16);
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

/// The roles that a node may have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Capabilities {
    /// Whether the node votes in the Raft group of the metadata log.
    pub voter: bool,
    /// Whether the node can lead partitions.
    pub leader: bool,
    /// Whether the node can hold replicas.
    pub replica: bool,
}

impl Default for Capabilities {
    fn default() -> Self {
        Self { voter: true, leader: true, replica: true }
    }
}

/// The committed cluster metadata as of `revision`, plus this node's partition-to-shard mapping.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Image {
    /// Revision of the last applied metadata entry. Each entry raises it by one.
    pub revision: Revision,
    /// The cluster id in the text form that Kafka clients see.
    pub cluster_id: Arc<str>,
    /// The Raft leader that most recently recorded itself as the controller in the metadata log.
    pub controller: Option<NodeId>,
    /// The Raft term in which the latest controller took over.
    pub controller_term: u64,
    /// The cluster's active feature level. It determines which formats nodes may write, and it never decreases.
    pub feature_level: FeatureLevel,
    /// All registered nodes, including fenced and stopping nodes.
    pub nodes: OrdMap<NodeId, Arc<NodeInfo>>,
    /// Cluster-wide defaults of topic settings, set at run time. They take precedence over the config file.
    pub cluster_config: Arc<BTreeMap<String, String>>,
    /// The first producer id that is not reserved yet.
    pub producer_id_next: ProducerId,
    /// A key-value store for applications that embed Highwater as a library.
    pub store: KeyValues,
    /// Users and ACLs.
    pub security: Security,
    /// The quotas of clients.
    pub quotas: OrdMap<Entity, Rates>,
    /// The share groups, by name.
    #[doc(hidden)]
    pub share_groups: OrdMap<Arc<str>, Arc<ShareGroup>>,
    /// The settings of groups, by name. They outlast their groups.
    #[doc(hidden)]
    pub group_configs: OrdMap<Arc<str>, Arc<BTreeMap<String, String>>>,
    /// The names of each share group's deleted topics, the oldest first. It consumes a new topic of such a name whole.
    #[doc(hidden)]
    pub deleted_queue_topics: OrdMap<Arc<str>, Arc<Vec<Arc<str>>>>,
    /// What is in the bucket.
    #[doc(hidden)]
    pub tiers: crate::tiers::Tiers,
    /// The state of balancing between nodes.
    #[doc(hidden)]
    pub balance: crate::balance::Balance,
    /// What the nodes have declared, and the defaults on which they agree.
    #[doc(hidden)]
    pub declarations: crate::declarations::Declarations,
    /// The mirrors, and the topics that they have copied.
    #[doc(hidden)]
    pub mirrors: crate::mirrors::Mirrors,
    topics: OrdMap<TopicId, Arc<Topic>>,
    names: OrdMap<Arc<str>, TopicId>,
    /// An index that detects colliding topic names, such as `a.b` and `a_b`, which would get the same metric names. The
    /// key is the topic name with each '.' replaced by '_'. Names that contain neither character are left out.
    normalized: OrdMap<Arc<str>, TopicId>,
    partitions: usize,
    replicas: usize,
    leaderless: usize,
    /// For each node, how many replicas it holds and how many partitions have it as their preferred leader. Nodes
    /// without replicas are left out.
    loads: LiteMap<NodeId, NodeLoad>,
    /// Partly uploaded replica assignments, by proposing node. If a topic's assignment is too large for one metadata
    /// log entry, the node first uploads ("stages") it in parts. A node can stage one topic at a time.
    staged: LiteMap<NodeId, Arc<Staged>>,
    /// The members and assignments of consumer groups, by group name.
    groups: OrdMap<Arc<str>, Arc<StoredGroup>>,
    member_bytes: usize,
    /// The partitions whose committed records may have fewer copies than are wanted now, each with the number that is
    /// assured. An entry lasts until the leader confirms the wanted number (rule R48 in `shards/README.md`).
    pub(crate) assured: OrdMap<PartitionId, usize>,
    /// The last leader epoch of each partition that has seen a veto.
    pub(crate) vetoes: OrdMap<PartitionId, (LeaderEpoch, highwater_shards::repair::Veto)>,
    /// The partitions whose leaders are to pass the lead to the preferred replica. A ledger prefers its topic's leader.
    pub(crate) preferred_elections: OrdSet<PartitionId>,
    /// The shard that owns this node's replica of each partition. This mapping is not replicated: each node chooses its
    /// own and stores it locally.
    local_shards: OrdMap<PartitionId, ShardId>,
}

/// A node of the cluster: its latest registration and its current state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeInfo {
    /// The node's id, which is stable across restarts.
    pub id: NodeId,
    /// The node's start counter (incarnation) at its last registration. The next registration must have a higher one.
    pub incarnation: Incarnation,
    /// The revision at which the node last registered, like Kafka's broker epoch.
    pub epoch: RegistrationEpoch,
    /// The id of the node's disk. If an operator declares the disk lost, the id becomes one of these values:
    ///
    /// - [`DiskId::ANY`]: the node may register again with a new disk.
    /// - [`DiskId::NONE`]: the node may not register again.
    pub disk: DiskId,
    /// Whether the node may vote, lead partitions and hold replicas.
    pub capabilities: Capabilities,
    /// The node's rack, for replica placement; `None` if no rack is configured.
    pub rack: Option<String>,
    /// Address at which Kafka clients reach the node.
    pub client: Endpoint,
    /// The address at which Kafka clients reach each shard. The list is empty unless the config sets `routing: core`,
    /// which presents every shard to clients as a separate broker.
    pub shard_clients: Vec<Endpoint>,
    /// The node's named listeners for Kafka clients. If the list is empty, clients can use only the addresses in the
    /// fields `client` and `shard_clients`.
    pub listeners: Vec<Advertised>,
    /// Address at which other nodes reach the node's control core.
    pub cluster: Endpoint,
    /// The port on which each shard accepts connections from other nodes. All shards use the host in `self.cluster`.
    pub shard_peers: Vec<u16>,
    /// The highest feature level that the node supports.
    pub feature_level: FeatureLevel,
    /// Whether the node is fenced. A fenced node leads no partitions and gets no new ones, and clients are not sent to
    /// it. A node starts out fenced until it has applied its own registration. It is fenced again when it is considered
    /// dead.
    pub fenced: bool,
    /// Whether the node is shutting down: it hands over its leaderships, leaves the ISRs and gets no new replicas.
    pub stopping: bool,
    /// Whether an operator has drained the node: it gets no new replicas, and leads only partitions that no other
    /// replica can lead. Its replicas stay in sync. The flag survives restarts.
    pub drained: bool,
    /// Settings of this node that were set at run time.
    pub config: Arc<BTreeMap<String, String>>,
}

impl NodeInfo {
    /// Whether new replicas may be placed on the node.
    pub fn takes_replicas(&self) -> bool {
        self.is_active() && self.capabilities.replica && !self.drained
    }

    /// Like [`Self::takes_replicas`], but also true for a node that is down and may return.
    #[doc(hidden)]
    pub fn takes_replicas_when_up(&self) -> bool {
        self.capabilities.replica && !self.drained && self.disk != DiskId::NONE
    }

    /// Whether the node can be elected partition leader: `capabilities.leader` is set, and the node is neither fenced
    /// nor stopping.
    pub fn can_lead(&self) -> bool {
        self.is_active() && self.capabilities.leader
    }

    /// Whether the node's replicas may be in an ISR: the node is neither fenced nor stopping.
    pub fn is_active(&self) -> bool {
        !self.fenced && !self.stopping
    }
}

/// The part of a topic's replica assignment that a node has written to the metadata log so far. An assignment may be
/// too large for one log entry. The node then writes ("stages") it in parts before it creates or extends the topic.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Staged {
    /// The topic that will be created or given more partitions.
    pub topic: TopicId,
    /// The replica sets staged so far, in partition order.
    pub replicas: Vector<Vec<NodeId>>,
}

/// A network address that a node advertises.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Endpoint {
    /// A host name or an IP address.
    pub host: String,
    /// The port to connect to on `host`.
    pub port: u16,
}

/// A topic's committed metadata: its identity, partitions and settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Topic {
    /// The topic's random id. A topic that is deleted and re-created gets a new id.
    pub id: TopicId,
    /// The topic's name, unique within the cluster.
    pub name: Arc<str>,
    /// The topic's partitions in the order of their indexes, without gaps.
    pub partitions: Vector<PartitionState>,
    /// The topic's own settings, which override the defaults. Their values have been checked.
    pub config: Arc<BTreeMap<String, String>>,
}

/// The committed leader, epochs and replica sets of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartitionState {
    /// The leader, which is always in `isr`; `None` while the partition is offline.
    pub leader: Option<NodeId>,
    /// The leader epoch. It increases whenever `leader` changes, including to or from `None`, and whenever a replica is
    /// removed.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch, which grows with every change to this state and fences stale ISR proposals.
    pub partition_epoch: PartitionEpoch,
    /// The nodes that hold a replica, in leader preference order: the first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// The in-sync replicas: a subset of `replicas` that includes the leader, if there is one.
    pub isr: Vec<NodeId>,
    /// Eligible leader replicas (KIP-966), which can be elected when the ISR is empty. They are a subset of `replicas`,
    /// disjoint from `isr`.
    pub elr: Vec<NodeId>,
    /// The replica that led the partition before its ISR became empty. If there was no leader, this is the ISR's last
    /// member, provided that it had only one. `None` while the partition has a leader.
    pub last_leader: Option<NodeId>,
    /// Whether the leader may lack acknowledged records, as after an unclean election. The flag is cleared when the
    /// leader first proposes an ISR.
    pub recovering: bool,
    /// The replicas that the current reassignment adds. They are a subset of `replicas`, and must catch up before the
    /// reassignment completes.
    pub adding: Vec<NodeId>,
    /// The replicas that the current reassignment removes once all replicas in `adding` are in sync. They are a subset
    /// of `replicas`, disjoint from `adding`.
    pub removing: Vec<NodeId>,
}

impl PartitionState {
    /// Whether a reassignment is in progress.
    pub fn is_reassigned(&self) -> bool {
        !(self.adding.is_empty() && self.removing.is_empty())
    }

    /// Whether all that is left of a reassignment is to drop the old replicas.
    #[doc(hidden)]
    pub fn is_ready_to_drop(&self) -> bool {
        !self.removing.is_empty()
            && self.adding.iter().all(|node| self.isr.contains(node))
            && self.isr.iter().any(|node| !self.removing.contains(node))
    }
}

impl Topic {
    /// Returns the partition's state, or `None` if `index` is out of range.
    pub fn partition(&self, index: PartitionIndex) -> Option<&PartitionState> {
        self.partitions.get(usize::try_from(index.0).ok()?)
    }

    /// Returns the cluster-wide id of the partition at `index`, without checking that it exists.
    pub fn partition_id(&self, index: PartitionIndex) -> PartitionId {
        PartitionId { topic: self.id, index }
    }

    fn replica_count(&self) -> usize {
        self.partitions.iter().map(|p| p.replicas.len()).sum()
    }

    fn loads(&self) -> LiteMap<NodeId, NodeLoad> {
        loads_of(self.partitions.iter())
    }

    fn leaderless_count(&self) -> usize {
        self.partitions.iter().filter(|p| p.leader.is_none()).count()
    }
}

impl Image {
    /// Returns the topic with exactly this name, if it exists.
    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        self.topics.get(self.names.get(name)?)
    }

    /// Returns the topic with this id, if it exists.
    pub fn topic_by_id(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.topics.get(&id)
    }

    /// Returns the highest feature level that every node supports.
    #[doc(hidden)]
    pub fn supported_level(&self) -> FeatureLevel {
        self.nodes.values().map(|node| node.feature_level).min().unwrap_or(FeatureLevel::HIGHEST)
    }

    /// Whether the node's replicas may be in an ISR: the node is registered, and neither fenced nor stopping.
    pub fn is_active(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|info| info.is_active())
    }

    /// Whether the node is in the cluster and not fenced.
    pub fn serves(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|info| !info.fenced)
    }

    /// Whether the node is registered and can be elected partition leader.
    pub fn can_lead(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|info| info.can_lead())
    }

    /// Whether the node is registered and drained.
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|info| info.drained)
    }

    /// Returns the topics whose ids are `first` or higher, in the order of their ids.
    pub fn topics_from(&self, first: TopicId) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics.range(first..).map(|(_, topic)| topic)
    }

    /// Returns all topics in the order of their names.
    pub fn topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.names.values().filter_map(|id| self.topics.get(id))
    }

    /// Returns the topics created or changed since `old`. The two images share most of their topic map in memory, and
    /// the comparison skips the shared parts.
    pub fn topics_changed_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = &'a Arc<Topic>> {
        old.topics.diff(&self.topics).filter_map(|item| match item {
            DiffItem::Add(_, topic) | DiffItem::Update { new: (_, topic), .. } => Some(topic),
            DiffItem::Remove(..) => None,
        })
    }

    /// Whether `self` and `other` hold the same replicated metadata, given that they did earlier.
    ///
    /// `before` holds earlier copies of `self` and `other`, which must agree with each other. Topics that have not
    /// changed since then are skipped.
    // Only the simulator compares images, so a node should not compile this.
    #[inline]
    pub fn still_agrees_with(&self, other: &Self, before: (&Self, &Self)) -> bool {
        let rest = |image: &Self| Self {
            topics: OrdMap::new(),
            names: OrdMap::new(),
            local_shards: OrdMap::new(),
            ..image.clone()
        };
        before.0.topics.diff(&self.topics).eq(before.1.topics.diff(&other.topics))
            && before.0.names.diff(&self.names).eq(before.1.names.diff(&other.names))
            && rest(self) == rest(other)
    }

    /// Returns the number of topics, including internal topics.
    pub fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Returns the shard that owns this node's replica of the partition.
    pub fn local_shard(&self, partition: PartitionId) -> Option<ShardId> {
        self.local_shards.get(&partition).copied()
    }

    /// Returns the number of partitions of all topics, in constant time.
    pub fn partition_count(&self) -> usize {
        self.partitions
    }

    /// Returns the number of replicas on all nodes, in constant time.
    pub fn replica_count(&self) -> usize {
        self.replicas
    }

    /// Returns the number of partitions without a leader, in constant time.
    pub fn leaderless_count(&self) -> usize {
        self.leaderless
    }

    /// Returns the parts received so far of a replica assignment that is too large for one log entry. `by` is the
    /// proposing node.
    pub fn staged(&self, by: NodeId) -> Option<&Arc<Staged>> {
        self.staged.get(&by)
    }

    /// Stores the parts received so far of a replica assignment that spans several log entries. This replaces any parts
    /// stored for the proposing node, `by`.
    pub fn put_staged(&mut self, by: NodeId, staged: Staged) {
        self.staged.insert(by, Arc::new(staged));
    }

    /// Removes and returns the parts received so far of a replica assignment that spans several log entries. `by` is
    /// the proposing node.
    pub fn take_staged(&mut self, by: NodeId) -> Option<Arc<Staged>> {
        self.staged.remove(&by)
    }

    /// Returns the incomplete replica assignments, ordered by the node that proposes them. A large assignment spans
    /// several log entries, and is incomplete until the last entry is applied.
    pub fn all_staged(&self) -> impl Iterator<Item = (NodeId, &Arc<Staged>)> {
        self.staged.iter().map(|(&by, staged)| (by, staged))
    }

    /// Returns all consumer groups in the order of their names.
    pub fn groups(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<StoredGroup>)> {
        self.groups.iter()
    }

    /// Returns the ledger of a topic. It exists while a share group consumes the topic.
    #[doc(hidden)]
    pub fn ledger_of(&self, topic: TopicId) -> Option<&Arc<Topic>> {
        self.topic(&ledger_name(topic))
    }

    pub(crate) fn has_group(&self, name: &str) -> bool {
        self.groups.contains_key(name)
    }

    /// Changes a consumer group, or removes it. Returns false only when asked to remove a group that does not exist.
    pub fn update_group(&mut self, name: &str, update: GroupUpdate) -> bool {
        let new = update.apply(self.groups.get(name).map(AsRef::as_ref));
        self.put_group(name, new)
    }

    /// Sets the state of a consumer group, or removes the group. Returns false only when asked to remove a group that
    /// does not exist.
    pub fn put_group(&mut self, name: &str, new: Option<StoredGroup>) -> bool {
        let is_set = new.is_some();
        self.member_bytes += new.as_ref().map_or(0, StoredGroup::member_bytes);
        let old = match new {
            Some(new) => self.groups.insert(name.into(), Arc::new(new)),
            None => self.groups.remove(name),
        };
        self.member_bytes -= old.as_deref().map_or(0, StoredGroup::member_bytes);
        is_set || old.is_some()
    }

    /// Returns the number of consumer groups.
    #[doc(hidden)]
    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    /// Estimates the memory that the members of all consumer groups take in this image, in bytes.
    #[doc(hidden)]
    pub fn member_bytes(&self) -> usize {
        self.member_bytes
    }

    /// Returns the partition's state, or `None` if the topic or the partition does not exist.
    pub fn partition(&self, id: PartitionId) -> Option<&PartitionState> {
        self.topics.get(&id.topic)?.partition(id.index)
    }

    /// Looks up a topic by name, treating '.' and '_' as the same character.
    pub fn topic_like(&self, name: &str) -> Option<&Arc<Topic>> {
        match normalize_name(name) {
            Some(normalized) => self.topics.get(self.normalized.get(normalized.as_str())?),
            None => self.topic(name),
        }
    }

    /// Replaces the settings of an existing topic. Unlike [`Self::put_topic`], it changes nothing else.
    pub fn put_topic_config(&mut self, id: TopicId, config: BTreeMap<String, String>) {
        let topic = self.topics.get_mut(&id).expect("the topic is there");
        Arc::make_mut(topic).config = Arc::new(config);
    }

    /// Adds the topic, or replaces the one with the same id.
    pub fn put_topic(&mut self, topic: Topic) {
        self.remove_topic(topic.id);
        self.partitions += topic.partitions.len();
        self.replicas += topic.replica_count();
        self.leaderless += topic.leaderless_count();
        self.add_loads(&topic.loads());
        self.names.insert(topic.name.clone(), topic.id);
        if let Some(normalized) = normalize_name(&topic.name) {
            self.normalized.insert(normalized.into(), topic.id);
        }
        self.topics.insert(topic.id, Arc::new(topic));
    }

    /// Removes and returns the topic, if it exists. This does not update the node-local mapping from partitions to
    /// shards. The control core removes those entries separately, with `remove_local_shard`.
    pub fn remove_topic(&mut self, id: TopicId) -> Option<Arc<Topic>> {
        let topic = self.topics.remove(&id)?;
        self.names.remove(&topic.name);
        if let Some(normalized) = normalize_name(&topic.name) {
            self.normalized.remove(normalized.as_str());
        }
        self.partitions -= topic.partitions.len();
        self.replicas -= topic.replica_count();
        self.leaderless -= topic.leaderless_count();
        self.subtract_loads(&topic.loads());
        Some(topic)
    }

    /// Replaces the states of existing partitions, each given by its index. Unlike [`Self::put_topic`], it does not
    /// visit the topic's other partitions.
    pub fn put_partitions(&mut self, topic: TopicId, states: Vec<(usize, PartitionState)>) {
        let topic = Arc::make_mut(self.topics.get_mut(&topic).expect("the topic is there"));
        let (mut more, mut less) = (LiteMap::new(), LiteMap::new());
        for (at, state) in states {
            let old = topic.partitions.get_mut(at).expect("the partition is there");
            self.replicas = self.replicas + state.replicas.len() - old.replicas.len();
            self.leaderless =
                self.leaderless + usize::from(state.leader.is_none()) - usize::from(old.leader.is_none());
            if old.replicas != state.replicas {
                count_loads(&mut more, &state);
                count_loads(&mut less, old);
            }
            *old = state;
        }
        self.add_loads(&more);
        self.subtract_loads(&less);
    }

    /// Returns, for each node, how many replicas it holds and how many partitions have it as their preferred leader.
    /// Nodes without replicas are left out.
    pub fn loads(&self) -> impl Iterator<Item = (NodeId, NodeLoad)> + '_ {
        self.loads.iter().map(|(&node, &load)| (node, load))
    }

    pub(crate) fn load_of(&self, node: NodeId) -> NodeLoad {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    fn add_loads(&mut self, more: &LiteMap<NodeId, NodeLoad>) {
        for (&node, more) in more {
            let load = self.loads.entry(node).or_default();
            load.replicas += more.replicas;
            load.leaders += more.leaders;
        }
    }

    fn subtract_loads(&mut self, less: &LiteMap<NodeId, NodeLoad>) {
        for (node, less) in less {
            let load = self.loads.get_mut(node).expect("what is taken away was counted");
            load.replicas -= less.replicas;
            load.leaders -= less.leaders;
            if load.replicas == 0 {
                self.loads.remove(node);
            }
        }
    }

    /// Records which shard owns this node's replica of the partition.
    pub fn put_local_shard(&mut self, partition: PartitionId, shard: ShardId) {
        self.local_shards.insert(partition, shard);
    }

    /// Removes the partition from this node's partition-to-shard mapping, if it is there.
    pub fn remove_local_shard(&mut self, partition: PartitionId) {
        self.local_shards.remove(&partition);
    }

    /// Clears this node's partition-to-shard mapping, leaving only the replicated metadata.
    pub fn clear_local_shards(&mut self) {
        self.local_shards.clear();
    }

    /// Returns the shard that owns each of this node's replicas.
    pub fn local_shards(&self) -> impl Iterator<Item = (PartitionId, ShardId)> + '_ {
        self.local_shards.iter().map(|(&partition, &shard)| (partition, shard))
    }
}

fn loads_of<'a>(partitions: impl Iterator<Item = &'a PartitionState>) -> LiteMap<NodeId, NodeLoad> {
    let mut loads: LiteMap<NodeId, NodeLoad> = LiteMap::new();
    partitions.for_each(|partition| count_loads(&mut loads, partition));
    loads
}

fn count_loads(loads: &mut LiteMap<NodeId, NodeLoad>, partition: &PartitionState) {
    for (slot, &node) in partition.replicas.iter().enumerate() {
        let load = loads.entry(node).or_default();
        load.replicas += 1;
        // The first replica is the preferred leader.
        load.leaders += u32::from(slot == 0);
    }
}

/// Returns the key for detecting topic names that collide in metric names, such as `a.b` and `a_b`. The key is `name`
/// with each '.' replaced by '_'. A name without any '.' or '_' cannot collide, and yields `None`.
fn normalize_name(name: &str) -> Option<String> {
    name.contains(['.', '_']).then(|| name.replace('.', "_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(id: u128, name: &str, partitions: usize) -> Topic {
        let state = PartitionState {
            leader: Some(NodeId(1)),
            replicas: vec![NodeId(1)],
            isr: vec![NodeId(1)],
            ..PartitionState::default()
        };
        Topic {
            id: TopicId(id),
            name: name.into(),
            partitions: (0..partitions).map(|_| state.clone()).collect(),
            config: Arc::default(),
        }
    }

    #[test]
    fn names_that_differ_in_dots_and_underscores_only_are_found_as_alike() {
        let mut image = Image::default();
        image.put_topic(topic(1, "a.b", 1));
        image.put_topic(topic(2, "plain", 1));
        assert_eq!(image.topic_like("a_b").map(|t| t.id), Some(TopicId(1)));
        assert_eq!(image.topic_like("a.b").map(|t| t.id), Some(TopicId(1)));
        assert_eq!(image.topic_like("plain").map(|t| t.id), Some(TopicId(2)));
        assert_eq!(image.topic_like("ab"), None);
        image.remove_topic(TopicId(1));
        assert_eq!(image.topic_like("a_b"), None);
    }

    #[test]
    fn a_difference_in_any_topic_is_seen_among_shared_ones() {
        let many = || {
            let mut image = Image::default();
            (0..300).for_each(|id| image.put_topic(topic(id, &format!("t{id}"), 1)));
            image
        };
        let before = (&many(), &many());
        for id in (0..300).map(TopicId) {
            let (mut one, mut other) = (before.0.clone(), before.1.clone());
            let config = BTreeMap::from([("retention.ms".to_owned(), "1".to_owned())]);
            one.put_topic_config(id, config.clone());
            assert!(one.topics_changed_since(before.0).map(|topic| topic.id).eq([id]));
            assert!(!one.still_agrees_with(&other, before));
            other.put_topic_config(id, config);
            assert!(one.still_agrees_with(&other, before));
            other.controller_term += 1;
            assert!(!one.still_agrees_with(&other, before));
        }
    }

    #[test]
    fn partitions_are_counted_through_puts_and_removals() {
        let mut image = Image::default();
        image.put_topic(topic(1, "a", 3));
        image.put_topic(topic(1, "a", 5));
        image.put_topic(topic(2, "b", 1));
        assert_eq!((image.partition_count(), image.replica_count()), (6, 6));
        image.remove_topic(TopicId(1));
        assert_eq!((image.partition_count(), image.replica_count(), image.topic_count()), (1, 1, 1));
    }
}
