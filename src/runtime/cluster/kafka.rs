//! Internal Kafka connections from this node to itself and to other nodes. The embedding API and the metrics use them.
//! They bypass the client listeners, so they need no login.
//!
//! The control core opens and accepts the connections. The requesting thread then uses its connection as a blocking
//! client.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use highwater_base::task::spawn_local;
use highwater_shards::ids::{NodeId, ShardId};
use highwater_shards::reactor::handover::ToDriver;
use tokio::sync::oneshot;

use super::{ClusterDriver, ClusterEffect};
use crate::client::{ANSWER_GRACE, BlockingClient, BlockingStream, ConnectionSecurity};
use crate::control::forming::show;
use crate::error::{ExitStatus, Failure};
use crate::metadata::image::{Endpoint, Image};
use crate::net::peers::KafkaStream;

/// A blocking client of one node.
pub(crate) type NodeClient = BlockingClient<Box<dyn BlockingStream>>;

/// How to reach a node's Kafka protocol handler.
#[derive(Debug)]
#[non_exhaustive]
pub enum KafkaRoute {
    /// An open, authenticated connection.
    Stream(KafkaStream),
    /// The node's plaintext client port. This is the fallback for older software versions, which cannot serve Kafka
    /// requests on the cluster port.
    Port(Endpoint),
    /// The node cannot be reached. The field gives the reason.
    Failed(String),
}

impl KafkaRoute {
    /// Creates a Kafka client for `node`, connecting first if necessary. Blocks until the node has answered. `timeout`
    /// applies separately to connecting, to each read and to each write.
    pub(crate) fn into_client(self, node: NodeId, timeout: Duration) -> Result<NodeClient, Failure> {
        let failed = |why: String| Failure::new(ExitStatus::Unreachable, format!("node {node}: {why}"));
        match self {
            Self::Stream(stream) => {
                let socket = stream.socket.try_clone().ok();
                let stream =
                    stream.into_blocking(timeout + ANSWER_GRACE).map_err(|e| failed(e.to_string()))?;
                Ok(NodeClient::start(Box::new(stream), &format!("node {node}"))?.on(socket))
            }
            Self::Port(at) => {
                BlockingClient::connect_one_with(&show(&at), timeout, &ConnectionSecurity::default())
            }
            Self::Failed(why) => Err(failed(why)),
        }
    }
}

impl ClusterDriver {
    /// Opens a Kafka connection to a node. A failure to send on `reply` is ignored, because the requester may be gone.
    pub fn open_kafka(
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
