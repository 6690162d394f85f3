//! State shared by the API handles of one engine, such as its producers and consumers.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use highwater_shards::ids::{NodeId, ProducerEpoch, ProducerId};
use highwater_shards::reactor::outside::Gate;
use tokio::sync::watch;

use super::Client;
use super::alarm::Alarm;
use crate::error::Failure;
use crate::handle::{Error, Result, block_on};
use crate::metadata::image::{Image, Topic};
use crate::metadata::request::{Reply, Request};
use crate::metadata::topic_config::{TopicDefaults, partition_config};
use crate::runtime::{Command, KafkaRoute, NodeClient, ask};

/// The id under which an idempotent producer writes.
pub(super) type Identity = (ProducerId, ProducerEpoch);

pub(super) struct Site {
    pub node: NodeId,
    pub images: watch::Receiver<Arc<Image>>,
    pub gates: Vec<Gate>,
    pub client: Client,
    pub defaults: TopicDefaults,
    pub alarm: OnceLock<Alarm>,
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.node)
    }
}

impl Site {
    /// Returns the metadata that the node has now.
    pub fn image(&self) -> Arc<Image> {
        Arc::clone(&self.images.borrow())
    }

    pub fn alarm(&self) -> &Alarm {
        self.alarm.get_or_init(Alarm::start)
    }

    pub fn batch_bytes_max(&self, topic: &Topic, image: &Image) -> usize {
        partition_config(topic, image, &self.defaults).batch_bytes_max as usize
    }

    /// Whether this engine's node has stopped.
    pub fn has_stopped(&self) -> bool {
        self.images.has_changed().is_err()
    }

    /// Opens a Kafka connection to any node, including the local node. The call blocks. `timeout` applies separately to
    /// each network operation.
    pub fn connect(&self, node: NodeId, timeout: Duration) -> std::result::Result<NodeClient, Failure> {
        let route = block_on(ask(&self.client.commands, |reply| Command::Connect { node, reply }));
        route.unwrap_or_else(|| KafkaRoute::Failed("this node has stopped".into())).into_client(node, timeout)
    }

    /// Returns the number of partitions that a topic has now, or 0 if the topic is unknown. More may be added later.
    pub fn partitions(&self, topic: &str) -> usize {
        self.image().topic(topic).map_or(0, |topic| topic.partitions.len())
    }

    /// Returns an id for a new idempotent producer.
    pub async fn new_identity(&self) -> Result<Identity> {
        match self.client.ask(Request::NewProducerId).await {
            Some(Reply::NewProducerId(identity)) => identity.map_err(Error::refused),
            _ => Err(Error::stopped()),
        }
    }

    /// Waits until the local metadata contains the topic and each of its partitions has a leader.
    pub async fn topic_is_ready(&self, name: &str) -> Result<()> {
        let mut images = self.images.clone();
        let is_ready = |image: &Arc<Image>| {
            image.topic(name).is_some_and(|topic| topic.partitions.iter().all(|p| p.leader.is_some()))
        };
        match images.wait_for(is_ready).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::stopped()),
        }
    }
}
