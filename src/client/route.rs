//! The way from a node to the Kafka protocol of a node of its cluster.

use std::time::Duration;

use highwater_control::forming::show;
use highwater_metadata::image::Endpoint;
use highwater_net::peers::KafkaStream;
use highwater_shards::ids::NodeId;

use crate::error::{ExitStatus, Failure};
use crate::{ANSWER_GRACE, BlockingClient, BlockingStream, ConnectionSecurity};

/// A blocking client of one node.
pub type NodeClient = BlockingClient<Box<dyn BlockingStream>>;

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
    #[doc(hidden)]
    pub fn into_client(self, node: NodeId, timeout: Duration) -> Result<NodeClient, Failure> {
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
