//! Maps the topics, partitions and broker ids in requests to nodes and shards, and maps nodes to broker ids. This
//! module is pure and reads only the cluster metadata.

use std::sync::Arc;

use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionId, PartitionIndex, ShardId, TopicId};

use super::errors::ErrorCode;
use super::listener::{self, Listener};
use super::wire::{DecodeError, Reader, Version, Wire, Writer};
use highwater_metadata::image::{Endpoint, Image, NodeInfo, PartitionState, Topic};

/// A topic as the request names it, by name or by id. The response has to name it in the same way.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum TopicKey {
    Name(Arc<str>),
    Id(TopicId),
}

/// Reads the name of a topic, or its id if `by_id` is true, and looks the topic up.
pub fn read_topic<'i>(
    r: &mut Reader<'_>,
    v: Version,
    by_id: bool,
    image: &'i Image,
) -> Result<(TopicKey, Result<&'i Topic, ErrorCode>), DecodeError> {
    if by_id {
        let key = TopicKey::Id(TopicId::decode(r, v)?);
        let topic = key.find(image);
        return Ok((key, topic));
    }
    let name = r.required_str(v)?;
    Ok(match image.topic(name) {
        Some(topic) => (TopicKey::Name(topic.name.clone()), Ok(topic)),
        None => (TopicKey::Name(name.into()), Err(ErrorCode::UnknownTopicOrPartition)),
    })
}

/// Returns the minimum size in bytes of a topic entry in a request: a name or id, and an empty partition array.
/// [`Reader::count`] uses this size to validate the number of topics.
pub fn topic_size_min(v: Version, by_id: bool) -> usize {
    let key = if by_id { 16 } else { String::size_min(v) };
    key + Vec::<i32>::size_min(v) + usize::from(v.flexible)
}

/// Looks up a partition by the name of its topic and its index.
pub fn find_partition(image: &Image, topic: &str, index: i32) -> Result<PartitionId, ErrorCode> {
    let index = PartitionIndex(index.cast_unsigned());
    let topic = image.topic(topic).filter(|topic| topic.partition(index).is_some());
    Ok(topic.ok_or(ErrorCode::UnknownTopicOrPartition)?.partition_id(index))
}

impl TopicKey {
    pub fn find<'i>(&self, image: &'i Image) -> Result<&'i Topic, ErrorCode> {
        match self {
            Self::Name(name) => image.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition),
            Self::Id(id) => image.topic_by_id(*id).ok_or(ErrorCode::UnknownTopicId),
        }
        .map(Arc::as_ref)
    }

    pub fn encode(&self, w: &mut Writer, v: Version) {
        match self {
            Self::Name(name) => w.str(Some(name), v),
            Self::Id(id) => w.u128(id.0),
        }
    }

    /// Returns the maximum length of the encoded topic name or id, in bytes.
    pub fn len_max(&self) -> usize {
        match self {
            Self::Name(name) => name.len() + 5,
            Self::Id(_) => 16,
        }
    }
}

/// Returns the shard of this node that owns a partition. It is an error if this node does not lead the partition.
pub fn route(
    image: &Image,
    node: NodeId,
    topic: &Topic,
    index: i32,
) -> Result<(ShardId, PartitionId), ErrorCode> {
    let (target, leads) = route_read(image, node, topic, index)?;
    if leads { Ok(target) } else { Err(ErrorCode::NotLeaderOrFollower) }
}

/// Returns `((shard, partition id), is_leader)` for a read on this node. Fails unless the node is the leader or an
/// in-sync follower. On an out-of-sync follower, consumers would miss records that other replicas have.
pub fn route_read(
    image: &Image,
    node: NodeId,
    topic: &Topic,
    index: i32,
) -> Result<((ShardId, PartitionId), bool), ErrorCode> {
    let index = PartitionIndex(u32::try_from(index).map_err(|_| ErrorCode::UnknownTopicOrPartition)?);
    let state = topic.partition(index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let leads = state.leader == Some(node);
    let follows_in_sync = state.leader.is_some() && state.isr.contains(&node);
    if !(leads || follows_in_sync) {
        return Err(ErrorCode::NotLeaderOrFollower);
    }
    let id = topic.partition_id(index);
    let shard = image.local_shard(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
    Ok(((shard, id), leads))
}

/// Checks a client's leader epoch against the partition's epoch in the metadata. Used for requests that are answered
/// without asking the partition's shard.
pub fn check_epoch(topic: &Topic, index: i32, current: Option<LeaderEpoch>) -> Result<(), ErrorCode> {
    match current.zip(topic.partition(PartitionIndex(index.cast_unsigned()))) {
        Some((current, state)) if current < state.leader_epoch => Err(ErrorCode::FencedLeaderEpoch),
        Some((current, state)) if current > state.leader_epoch => Err(ErrorCode::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

/// Returns a partition's in-sync followers in `rack` (KIP-392). Returns an empty list if the leader itself is in
/// `rack`. The parameter `local_node` must be the leader's node id.
pub fn followers_in(image: &Image, local_node: NodeId, partition: PartitionId, rack: &str) -> Vec<NodeId> {
    let is_there = |node: &NodeId| {
        image.nodes.get(node).is_some_and(|info| info.is_active() && info.rack.as_deref() == Some(rack))
    };
    match image.partition(partition) {
        // The order is that of preference as leader, so that every request gets the same follower first.
        Some(state) if !is_there(&local_node) => {
            state.replicas.iter().filter(|node| state.isr.contains(node) && is_there(node)).copied().collect()
        }
        _ => Vec::new(),
    }
}

/// Number of broker ids that are reserved for the shards of one node (`routing: core`).
const SHARDS_PER_NODE: i32 = 1024;

/// The brokers that Kafka clients see. A node normally appears as one broker. With `routing: core`, each shard appears
/// as its own broker, so that a client connects straight to the core that owns a partition.
#[derive(Clone, Copy, Debug)]
pub struct Brokers<'i> {
    pub image: &'i Image,
    /// The local node's id.
    pub local_node: NodeId,
}

impl Brokers<'_> {
    /// Returns the broker ids and addresses under which clients of `listener` see `node`. A node appears as one broker,
    /// or as one per shard with `routing: core`. Returns nothing if the node does not have that listener.
    pub fn of(node: &NodeInfo, listener: &Listener) -> impl Iterator<Item = (i32, Endpoint)> + use<> {
        let (shared, by_core) = match node.listeners.iter().find(|named| named.name == listener.name) {
            Some(named) => {
                let at = |&port| Endpoint { host: named.host.clone(), port };
                (Some(at(&named.port)), named.shard_ports.iter().map(at).collect())
            }
            None if Self::listens(node, listener) => (Some(node.client.clone()), node.shard_clients.clone()),
            None => (None, Vec::new()),
        };
        let id = node.id;
        let by_node = shared.filter(|_| by_core.is_empty()).map(|at| (wire(id), at));
        by_node.into_iter().chain((0..).zip(by_core).map(move |(shard, at)| (shard_broker(id, shard), at)))
    }

    /// Whether `node` accepts connections on `listener`. This is true in any of these cases:
    ///
    /// - `listener` is the inter-node listener, which every node has.
    /// - `listener` is the default listener, and `node` has no named listeners.
    /// - `node` has a listener of the same name.
    pub fn listens(node: &NodeInfo, listener: &Listener) -> bool {
        *listener == listener::NODES
            || (node.listeners.is_empty() && listener.name == listener::DEFAULT.name)
            || node.listeners.iter().any(|named| named.name == listener.name)
    }

    /// Returns the Kafka broker id of a node. If each of the node's shards appears as a separate broker, returns the id
    /// of shard 0.
    pub fn id(&self, node: NodeId) -> i32 {
        match self.image.nodes.get(&node) {
            Some(info) if !info.shard_clients.is_empty() => shard_broker(node, 0),
            _ => wire(node),
        }
    }

    /// Returns the id of the broker to which clients send changes of metadata. This is the controller if it can serve
    /// clients. Otherwise it is any node that serves clients, because every node forwards such changes to the
    /// controller. `None` if no node can serve clients.
    pub fn controller(&self) -> Option<i32> {
        self.controller_among(|_| true)
    }

    /// Like [`Self::controller`], but prefers the nodes that have `listener`, because its clients know no others.
    pub(crate) fn controller_for(&self, listener: &Listener) -> Option<i32> {
        let listens =
            |node: NodeId| self.image.nodes.get(&node).is_some_and(|info| Self::listens(info, listener));
        self.controller_among(listens).or_else(|| self.controller())
    }

    fn controller_among(&self, is_candidate: impl Fn(NodeId) -> bool) -> Option<i32> {
        let nodes = || {
            let preferred = self.image.controller.into_iter().chain([self.local_node]);
            preferred.chain(self.image.nodes.keys().copied()).filter(|node| is_candidate(*node))
        };
        // A client asks when a stopping node closes its connection, and librdkafka then keeps the answer for minutes.
        let staying = nodes().find(|node| self.image.is_active(*node));
        staying.or_else(|| nodes().find(|node| self.serves(*node))).map(|node| self.id(node))
    }

    /// Returns the broker id under which clients see `node`'s replica of `partition`.
    ///
    /// With `routing: core`, each shard of a node appears as its own broker, so the id depends on the partition.
    pub fn broker_id_of(&self, node: NodeId, partition: PartitionId) -> i32 {
        let shards = self.image.nodes.get(&node).map_or(0, |info| info.shard_clients.len());
        if shards == 0 {
            return wire(node);
        }
        // This node does not know which core of another node owns the partition.
        // Any core will do, because every core forwards operations to the owner.
        let shard = match self.image.local_shard(partition) {
            Some(shard) if node == self.local_node => usize::from(shard.0),
            _ => usize::try_from(partition.index.0).unwrap_or(0) % shards,
        };
        shard_broker(node, i32::try_from(shard).unwrap_or(0))
    }

    /// Whether clients can be sent to `node`.
    pub fn serves(&self, node: NodeId) -> bool {
        self.image.serves(node)
    }

    /// Returns the leader of a partition, if clients can be sent to it.
    pub fn leader(&self, state: &PartitionState) -> Option<NodeId> {
        state.leader.filter(|&node| self.serves(node))
    }

    /// Returns the node id for a broker id, or `None` if the broker id is negative. Does not check that the node
    /// exists.
    pub fn node(&self, broker: i32) -> Option<NodeId> {
        let by_core = NodeId(u32::try_from(broker / SHARDS_PER_NODE).ok()?);
        let by_node = NodeId(u32::try_from(broker).ok()?);
        let routes_by_core = |id| self.image.nodes.get(&id).is_some_and(|n| !n.shard_clients.is_empty());
        Some(if routes_by_core(by_core) { by_core } else { by_node })
    }
}

fn wire(node: NodeId) -> i32 {
    i32::try_from(node.0).unwrap_or(i32::MAX)
}

fn shard_broker(node: NodeId, shard: i32) -> i32 {
    wire(node).saturating_mul(SHARDS_PER_NODE).saturating_add(shard)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32, shards: u16) -> Arc<NodeInfo> {
        let at = |port| Endpoint { host: "h".into(), port };
        Arc::new(NodeInfo {
            id: NodeId(id),
            client: at(9092),
            shard_clients: (0..shards).map(|s| at(9100 + s)).collect(),
            ..NodeInfo::default()
        })
    }

    #[test]
    fn each_shard_of_a_node_that_routes_by_core_is_a_broker() {
        let mut image = Image::default();
        image.nodes.insert(NodeId(1), node(1, 0));
        image.nodes.insert(NodeId(2), node(2, 2));
        let brokers = Brokers { image: &image, local_node: NodeId(2) };
        let ids = |id| {
            Brokers::of(&image.nodes[&NodeId(id)], &listener::DEFAULT)
                .map(|(id, at)| (id, at.port))
                .collect::<Vec<_>>()
        };
        assert_eq!(ids(1), [(1, 9092)]);
        assert_eq!(ids(2), [(2048, 9100), (2049, 9101)]);
        assert_eq!((brokers.id(NodeId(1)), brokers.id(NodeId(2))), (1, 2048));
        for (broker, node) in [(1, 1), (2048, 2), (2049, 2), (7, 7)] {
            assert_eq!(brokers.node(broker), Some(NodeId(node)));
        }
        assert_eq!(brokers.node(-1), None);
    }

    #[test]
    fn a_partition_of_this_node_is_led_by_the_broker_of_its_shard() {
        let mut image = Image::default();
        image.nodes.insert(NodeId(2), node(2, 4));
        let partition = PartitionId { topic: TopicId(9), index: PartitionIndex(6) };
        image.put_local_shard(partition, ShardId(3));
        let here = Brokers { image: &image, local_node: NodeId(2) };
        let elsewhere = Brokers { image: &image, local_node: NodeId(1) };
        assert_eq!(here.broker_id_of(NodeId(2), partition), 2051);
        assert_eq!(elsewhere.broker_id_of(NodeId(2), partition), 2050);
    }
}
