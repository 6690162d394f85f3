//! State shared by the API handles of one engine, such as its producers and consumers.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use highwater_shards::ids::{NodeId, ProducerEpoch, ProducerId};
use highwater_shards::reactor::outside::Gate;
use tokio::sync::{Notify, mpsc, watch};

use super::Client;
use super::alarm::Alarm;
use crate::client::Access;
use crate::client::line::{Io, Line};
use crate::control::forming::show;
use crate::error::Failure;
use crate::handle::{Error, ErrorKind, Result, block_on};
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::offsets::InitProducerIdRequest;
use crate::metadata::image::{Image, Topic};
use crate::metadata::request::{NewTopic, Reply, Request};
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
    pub io: OnceLock<Option<Io>>,
    pub far: Option<Far>,
}

/// What handles have in a process without a node.
pub(super) struct Far {
    pub access: Access,
    /// Asks for new metadata.
    pub stale: Arc<Notify>,
    /// Asks for the metadata of one more topic, or without one whether any node answers.
    pub asks: mpsc::UnboundedSender<Ask>,
}

pub(super) type Ask = (Option<String>, tokio::sync::oneshot::Sender<Result<()>>);

impl Far {
    pub fn look_up(&self, topic: Option<&str>) -> Result<()> {
        let (done, outcome) = crate::handle::Pending::channel(Error::stopped);
        // Without the task, `done` is dropped.
        let _ = self.asks.send((topic.map(str::to_owned), done));
        outcome.wait()
    }
}

/// How long a connection to a node may take to open, and the creation of a topic.
const CONNECT_MAX: Duration = Duration::from_secs(10);
pub(super) const CHANGE_MAX: Duration = Duration::from_secs(30);

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.node)
    }
}

impl Site {
    pub fn far(images: watch::Receiver<Arc<Image>>, far: Far) -> Self {
        let (gates, defaults, alarm, io) = Default::default();
        let client = Client { commands: mpsc::channel(1).0 };
        // No broker's id is that large.
        Self { node: NodeId(u32::MAX), images, gates, client, defaults, alarm, io, far: Some(far) }
    }

    /// Returns the thread for connections and background tasks.
    pub fn io(&self) -> Option<&Io> {
        let failed = |error: &_| tracing::error!(%error, "the engine cannot start a thread, so it reaches no other node");
        // In a node, a shard may be the sender or wait for it.
        self.io.get_or_init(|| Io::start(self.far.is_some()).inspect_err(failed).ok()).as_ref()
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(io) = self.io() {
            io.spawn(task);
        }
    }

    /// Blocks until the metadata has the topic, if there is one. A node has all topics anyway.
    pub fn know(&self, topic: &str) -> Result<()> {
        self.far.as_ref().map_or(Ok(()), |far| far.look_up(Some(topic)))
    }

    /// Notes that a leader may have changed. A node hears of that by itself.
    pub fn doubt_metadata(&self) {
        self.far.iter().for_each(|far| far.stale.notify_one());
    }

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

    /// Returns a new line to any node, including the local one.
    pub fn line(self: &Arc<Self>, node: NodeId) -> Line {
        let site = Arc::clone(self);
        Line::new(self.io(), Arc::new(move || site.connect(node)))
    }

    pub fn connect(&self, node: NodeId) -> std::result::Result<NodeClient, Failure> {
        if let (Some(far), Some(info)) = (&self.far, self.image().nodes.get(&node)) {
            return NodeClient::connect_one_with(&show(&info.client), CONNECT_MAX, &far.access);
        }
        let route = block_on(ask(&self.client.commands, |reply| Command::Connect { node, reply }));
        route
            .unwrap_or_else(|| KafkaRoute::Failed("it is not known, or this node has stopped".into()))
            .into_client(node, CONNECT_MAX)
    }

    /// Creates a topic, without waiting for its leaders.
    pub async fn create_topic(&self, topic: NewTopic) -> Result<()> {
        let create = Request::CreateTopics { topics: vec![topic], validate_only: false, timeout: CHANGE_MAX };
        match self.client.ask(create).await {
            Some(Reply::CreateTopics(mut created)) if created.len() == 1 => {
                created.remove(0).map(drop).map_err(Error::refused)
            }
            _ => Err(Error::stopped()),
        }
    }

    /// Returns the number of partitions that a topic has now, or 0 if the topic is unknown. More may be added later.
    pub fn partitions(&self, topic: &str) -> usize {
        self.image().topic(topic).map_or(0, |topic| topic.partitions.len())
    }

    /// Returns an id for a new idempotent producer.
    pub async fn new_identity(self: &Arc<Self>) -> Result<Identity> {
        if self.far.is_some() {
            for node in Vec::from_iter(self.image().nodes.keys().copied()) {
                let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
                match self.line(node).call(0..=4, CONNECT_MAX, request).await {
                    Ok(told) if told.error_code == 0 => {
                        return Ok((
                            ProducerId(told.producer_id.cast_unsigned()),
                            ProducerEpoch(told.producer_epoch.cast_unsigned()),
                        ));
                    }
                    Ok(told) if told.error_code == ErrorCode::ClusterAuthorizationFailed.wire() => {
                        return Err(Error::denied("any topic"));
                    }
                    _ => {}
                }
            }
            return Err(Error::new(ErrorKind::NotAvailable, "no node gives out a producer id"));
        }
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
