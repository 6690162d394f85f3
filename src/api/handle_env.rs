//! State shared by the API handles of one engine, such as its producers and consumers.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use highwater_shards::ids::{NodeId, ProducerEpoch, ProducerId};
use highwater_shards::reactor::outside::Gate;
use tokio::sync::{Notify, mpsc, watch};

use super::Client;
use super::timer_thread::TimerThread;
use crate::client::ConnectionSecurity;
use crate::client::pipelined::{ClientIoThread, PipelinedConnection};
use crate::control::forming::show;
use crate::error::Failure;
use crate::handle::{Error, ErrorKind, Pending, Result, block_on};
use crate::kafka::api::Call;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::coordinator::FindCoordinatorRequest;
use crate::kafka::messages::offsets::InitProducerIdRequest;
use crate::metadata::image::{Image, Topic};
use crate::metadata::request::{NewTopic, Reply, Request};
use crate::metadata::security::acl::Resource;
use crate::metadata::topic_config::{TopicDefaults, partition_config};
use crate::runtime::{Command, KafkaRoute, NodeClient, ask};

/// The id under which an idempotent producer writes.
pub(super) type ProducerIdAndEpoch = (ProducerId, ProducerEpoch);

pub(super) struct HandleEnv {
    pub node: NodeId,
    pub images: watch::Receiver<Arc<Image>>,
    pub gates: Vec<Gate>,
    pub client: Client,
    pub defaults: TopicDefaults,
    pub timer: OnceLock<TimerThread>,
    pub io: OnceLock<Option<ClientIoThread>>,
    pub remote: Option<RemoteEnv>,
}

/// What handles have in a process without a node.
pub(super) struct RemoteEnv {
    pub access: ConnectionSecurity,
    /// Asks for new metadata.
    pub stale: Arc<Notify>,
    /// Asks for the metadata of one more topic, or without one whether any node answers.
    pub lookups: mpsc::UnboundedSender<MetadataLookup>,
}

pub(super) type MetadataLookup = (Option<String>, tokio::sync::oneshot::Sender<Result<()>>);

impl RemoteEnv {
    pub fn look_up(&self, topic: Option<&str>) -> Pending<()> {
        let (done, outcome) = Pending::channel(Error::stopped);
        // Without the task, `done` is dropped.
        let _ = self.lookups.send((topic.map(str::to_owned), done));
        outcome
    }
}

/// How long a connection to a node may take to open, and the creation of a topic.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node may take to name a coordinator.
const FIND_COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);

impl fmt::Debug for HandleEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.node)
    }
}

impl HandleEnv {
    pub fn remote(images: watch::Receiver<Arc<Image>>, remote: RemoteEnv, client: Client) -> Self {
        let (gates, defaults, timer, io) = Default::default();
        // No broker's id is that large.
        Self { node: NodeId(u32::MAX), images, gates, client, defaults, timer, io, remote: Some(remote) }
    }

    /// Returns the thread for connections and background tasks.
    pub fn io(&self) -> Option<&ClientIoThread> {
        let failed = |error: &_| tracing::error!(%error, "the engine cannot start a thread, so it reaches no other node");
        // In a node, a shard may be the sender or wait for it.
        self.io.get_or_init(|| ClientIoThread::start(self.remote.is_some()).inspect_err(failed).ok()).as_ref()
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(io) = self.io() {
            io.spawn(task);
        }
    }

    /// Blocks until the metadata has the topic, if there is one. A node has all topics anyway.
    pub fn load_topic_blocking(&self, topic: &str) -> Result<()> {
        self.remote.as_ref().map_or(Ok(()), |remote| block_on(remote.look_up(Some(topic))))
    }

    /// Like [`Self::load_topic_blocking`], without blocking.
    pub async fn load_topic(&self, topic: &str) -> Result<()> {
        let Some(remote) = &self.remote else { return Ok(()) };
        remote.look_up(Some(topic)).await
    }

    /// Waits in any runtime.
    pub fn sleep(&self, time: Duration) -> impl Future<Output = ()> + use<> {
        let (done, elapsed) = tokio::sync::oneshot::channel::<()>();
        self.timer().after(time, move || drop(done));
        elapsed.map(drop)
    }

    /// Returns the coordinator of a group or a transactional id, if it has one now.
    pub async fn coordinator(self: &Arc<Self>, of: Resource<'_>) -> Result<Option<NodeId>> {
        let (image, (_, key)) = (self.image(), of.parts());
        let is_group = matches!(of, Resource::Group(_));
        if let Some(slot) = if is_group { image.slot_of_group(key) } else { image.slot_of_transaction(key) } {
            return Ok(slot.coordinator);
        }
        // This also creates the coordinators' topic. Version 3 is the last that asks for one key.
        let find = FindCoordinatorRequest {
            key: key.to_owned(),
            key_type: i8::from(!is_group),
            ..Default::default()
        };
        let denials = [ErrorCode::GroupAuthorizationFailed, ErrorCode::TransactionalIdAuthorizationFailed];
        match self.call_any(1..=3, FIND_COORDINATOR_TIMEOUT, find).await {
            Ok(returned) if returned.error_code == 0 => Ok(Some(NodeId(returned.node_id.cast_unsigned()))),
            Ok(returned) if denials.map(ErrorCode::wire).contains(&returned.error_code) => {
                Err(Error::denied(key))
            }
            _ => Ok(None),
        }
    }

    /// Sends a request to this process's node, or without one to each node in turn until one answers.
    pub async fn call_any<C: Call<Response: Send> + Clone + Send + 'static>(
        self: &Arc<Self>,
        versions: RangeInclusive<i16>,
        timeout: Duration,
        request: C,
    ) -> Result<C::Response> {
        let nodes = if self.remote.is_some() {
            self.image().nodes.keys().copied().collect()
        } else {
            vec![self.node]
        };
        let mut error = Error::new(ErrorKind::NotAvailable, "no node is known");
        for node in nodes {
            match self.connection(node).call(versions.clone(), timeout, request.clone()).await {
                Ok(response) => return Ok(response),
                Err(why) => error = Error::from(why.failure).unknown(),
            }
        }
        Err(error)
    }

    /// Notes that a leader may have changed. A node hears of that by itself.
    pub fn mark_metadata_stale(&self) {
        self.remote.iter().for_each(|remote| remote.stale.notify_one());
    }

    /// Returns the metadata that the node has now.
    pub fn image(&self) -> Arc<Image> {
        Arc::clone(&self.images.borrow())
    }

    pub fn timer(&self) -> &TimerThread {
        self.timer.get_or_init(TimerThread::start)
    }

    pub fn batch_bytes_max(&self, topic: &Topic, image: &Image) -> usize {
        partition_config(topic, image, &self.defaults).batch_bytes_max as usize
    }

    /// Whether this engine's node has stopped.
    pub fn has_stopped(&self) -> bool {
        self.images.has_changed().is_err()
    }

    /// Returns a new connection to any node, including the local one.
    pub fn connection(self: &Arc<Self>, node: NodeId) -> PipelinedConnection {
        let env = Arc::clone(self);
        PipelinedConnection::new(self.io(), Arc::new(move || env.connect(node)))
    }

    pub fn connect(&self, node: NodeId) -> std::result::Result<NodeClient, Failure> {
        if let (Some(remote), Some(info)) = (&self.remote, self.image().nodes.get(&node)) {
            return NodeClient::connect_one_with(&show(&info.client), CONNECT_TIMEOUT, &remote.access);
        }
        let route = block_on(ask(&self.client.commands, |reply| Command::Connect { node, reply }));
        route
            .unwrap_or_else(|| KafkaRoute::Failed("it is not known, or this node has stopped".into()))
            .into_client(node, CONNECT_TIMEOUT)
    }

    /// Creates a topic, without waiting for its leaders.
    pub async fn create_topic(&self, topic: NewTopic) -> Result<()> {
        let create =
            Request::CreateTopics { topics: vec![topic], validate_only: false, timeout: CHANGE_TIMEOUT };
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
    pub async fn new_identity(self: &Arc<Self>) -> Result<ProducerIdAndEpoch> {
        if self.remote.is_some() {
            for node in Vec::from_iter(self.image().nodes.keys().copied()) {
                let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
                match self.connection(node).call(0..=4, CONNECT_TIMEOUT, request).await {
                    Ok(returned) if returned.error_code == 0 => {
                        return Ok((
                            ProducerId(returned.producer_id.cast_unsigned()),
                            ProducerEpoch(returned.producer_epoch.cast_unsigned()),
                        ));
                    }
                    Ok(returned) if returned.error_code == ErrorCode::ClusterAuthorizationFailed.wire() => {
                        return Err(Error::denied("any topic"));
                    }
                    _ => {}
                }
            }
            return Err(Error::new(ErrorKind::NotAvailable, "cannot get a producer id from any node"));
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
        if let Err(error) = self.load_topic(name).await
            && error.kind() == ErrorKind::Denied
        {
            // A user may be allowed to create a topic, and not to see it.
            return Ok(());
        }
        self.mark_metadata_stale();
        match images.wait_for(is_ready).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::stopped()),
        }
    }
}
