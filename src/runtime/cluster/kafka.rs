//! Internal Kafka connections from this node to itself and to other nodes. The embedding API and the metrics use them.
//! They bypass the client listeners, so they need no login.
//!
//! The control core opens and accepts the connections. The requesting thread then uses its connection as a blocking
//! client.

use std::os::unix::net::UnixStream;

use highwater_base::task::spawn_local;
use highwater_shards::ids::{NodeId, ShardId};
use highwater_shards::reactor::handover::ToDriver;
use tokio::sync::oneshot;

use super::{ClusterDriver, ClusterEffect};
use crate::KafkaRoute;
use crate::metadata::image::Image;
use crate::net::peers::KafkaStream;

impl ClusterDriver {
    /// Opens a Kafka connection to a node. A failure to send on `reply` is ignored, because the requester may be gone.
    pub(crate) fn open_kafka(
        &mut self,
        node: NodeId,
        image: &Image,
        reply: oneshot::Sender<KafkaRoute>,
    ) -> Option<ClusterEffect> {
        if node == self.member.node {
            let end = |socket: UnixStream| KafkaStream { socket: socket.into(), tls: None };
            let (route, effect) = match UnixStream::pair() {
                Ok((near, far)) => (KafkaRoute::Stream(end(near)), Some(self.on_kafka(end(far)))),
                Err(error) => (KafkaRoute::Failed(error.to_string()), None),
            };
            let _ = reply.send(route);
            return effect;
        }
        let (Some(peers), Some(info)) = (self.peers.clone(), image.nodes.get(&node).cloned()) else {
            let _ = reply.send(KafkaRoute::Failed("it is not in the cluster".into()));
            return None;
        };
        spawn_local(async move {
            let _ = reply.send(match peers.open_kafka(node, &info.cluster).await {
                Ok(Some(stream)) => KafkaRoute::Stream(stream),
                Ok(None) => KafkaRoute::Port(info.client.clone()),
                Err(error) => KafkaRoute::Failed(error.to_string()),
            });
        });
        None
    }

    /// Assigns an accepted internal Kafka connection to a shard, round-robin.
    pub(super) fn on_kafka(&mut self, KafkaStream { socket, tls }: KafkaStream) -> ClusterEffect {
        let next = self.kafka_shard.0 + 1;
        self.kafka_shard = ShardId(if usize::from(next) < self.dials.len() { next } else { 0 });
        ClusterEffect::ToDriver { shard: self.kafka_shard, message: ToDriver::AdoptClient { socket, tls } }
    }
}
