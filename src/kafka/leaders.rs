//! What spares a client its backoff when a partition's leader changes.
//!
//! The old leader's refusal names the new leader and its address (KIP-951), and the client goes there at once. Nodes and
//! shards learn of the change one after the other, so either side may have to wait a moment for its metadata:
//!
//! - A shard can refuse a request before the session's shard knows whom to name. The response then waits.
//! - The client can reach the new leader before that node knows that it leads. The request then waits.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::time::Duration;

use highwater_metadata::image::{Image, PartitionState};
use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionId, PartitionIndex};
use highwater_shards::time::Instant;

use super::errors::ErrorCode;
use super::listener::Listener;
use super::messages::produce::{LeaderIdAndEpoch, NodeEndpoint};
use super::request::{Kafka, RequestContext};
use super::route::{Brokers, TopicKey};
use super::wire::{Version, Wire as _, Writer};

/// How long a request or a response waits for newer metadata. After this time, clients would have retried by themselves.
const METADATA_WAIT_MAX: Duration = Duration::from_millis(100);
/// The interval at which it looks at the metadata again.
pub(super) const METADATA_POLL: Duration = Duration::from_millis(1);

/// Returns the latest deadline of a fetch on a connection whose OffsetForLeaderEpoch request was answered at `validated`.
///
/// A consumer validates its position at a partition's new leader. Its next fetch often leaves before it has handled the
/// answer, and so lacks that partition. Fetches therefore begin with a short wait, which doubles up to the client's own.
pub(super) fn fetch_deadline_after_validation(validated: Instant, now: Instant) -> Instant {
    now + (now - validated).max(Duration::from_millis(2))
}

/// One bounded wait for newer metadata.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MetadataWait {
    until: Option<Instant>,
}

impl MetadataWait {
    /// Begins the wait, unless it has begun. Returns `false` once its time is over.
    pub fn goes_on(&mut self, now: Instant) -> bool {
        now < *self.until.get_or_insert(now + METADATA_WAIT_MAX)
    }

    pub fn has_begun(self) -> bool {
        self.until.is_some()
    }
}

/// A partition that a request names, and the error with which it is refused.
#[derive(Clone, Copy, Debug)]
pub(super) struct RefusedPartition<'a> {
    pub topic: &'a TopicKey,
    pub index: i32,
    pub code: ErrorCode,
}

impl RefusedPartition<'_> {
    /// Returns the partition, if the error says that the client has the wrong leader.
    fn misdirected<'i>(&self, image: &'i Image) -> Option<(PartitionId, &'i PartitionState)> {
        if !matches!(self.code, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch) {
            return None;
        }
        let (topic, index) = (self.topic.find(image).ok()?, PartitionIndex(self.index.cast_unsigned()));
        Some((topic.partition_id(index), topic.partition(index)?))
    }

    /// Whether `node` is passing the lead on, and `image` does not name the new leader yet.
    pub fn is_leaving(&self, image: &Image, node: NodeId) -> bool {
        self.misdirected(image)
            .is_some_and(|(id, state)| state.leader == Some(node) && image.succession(id).is_some())
    }

    /// Whether newer metadata may make `node` the leader: the lead is being passed to it, or the client knows a later
    /// leader epoch than `image`.
    pub fn is_arriving(&self, image: &Image, node: NodeId, client_epoch: Option<LeaderEpoch>) -> bool {
        self.misdirected(image).is_some_and(|(id, state)| {
            let is_successor = || image.succession(id).is_some_and(|next| next.to == Some(node));
            let is_follower = state.leader != Some(node) && state.replicas.contains(&node);
            is_follower && (client_epoch > Some(state.leader_epoch) || is_successor())
        })
    }
}

/// The leaders that one response names.
pub(super) struct LeaderHints<'a> {
    brokers: Brokers<'a>,
    listener: &'a Listener,
    /// The address of each of them, on the client's listener.
    pub endpoints: Vec<NodeEndpoint>,
}

impl<'a> LeaderHints<'a> {
    pub fn new(kafka: &'a Kafka, image: &'a Image, header: &RequestContext) -> Self {
        let brokers = Brokers { image, local_node: kafka.config.node };
        Self { brokers, listener: kafka.config.listener(header.conn), endpoints: Vec::new() }
    }

    /// Returns the leader that the client should ask instead, if there is one that it can reach.
    pub fn name(&mut self, refused: RefusedPartition<'_>) -> Option<LeaderIdAndEpoch> {
        let Brokers { image, local_node } = self.brokers;
        let (id, state) = refused.misdirected(image)?;
        let node = image.nodes.get(&self.brokers.leader(state)?)?;
        // A leader without a lease refuses too, and does not know who has replaced it.
        if node.id == local_node && refused.code == ErrorCode::NotLeaderOrFollower {
            return None;
        }
        let leader_id = self.brokers.broker_id_of(node.id, id);
        if !self.endpoints.iter().any(|known| known.node_id == leader_id) {
            let (node_id, at) = Brokers::of(node, self.listener).find(|(broker, _)| *broker == leader_id)?;
            let rack = node.rack.clone();
            self.endpoints.push(NodeEndpoint { node_id, host: at.host, port: at.port.into(), rack });
        }
        Some(LeaderIdAndEpoch { leader_id, leader_epoch: state.leader_epoch.wire() })
    }

    /// Writes the tagged fields that end a Produce or Fetch response.
    pub fn end_response(self, w: &mut Writer, v: Version) {
        if self.endpoints.is_empty() {
            return w.no_tags(v);
        }
        w.varint(1);
        w.tag(0, |w| self.endpoints.encode(w, v));
    }
}
