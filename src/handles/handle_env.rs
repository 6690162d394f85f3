//! State shared by the API handles of one engine, such as its producers and consumers.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use highwater_base::fork::Owner;
use highwater_base::handle::on_any_thread;
use highwater_shards::ids::{NodeId, ProducerEpoch, ProducerId};
use highwater_shards::reactor::outside::Gate;
use highwater_shards::round_trip::RoundTrip;
use highwater_shards::time::Instant;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::connection::{ConnectionOptions, PipelinedConnection};
use super::pool::Pools;
use super::stop::{OrderlyStop, SharedOutcome};
use super::timer::{Sleep, Timer};
use super::world::{Peer, World};
use crate::client::ANSWER_BYTES_MAX;
use crate::control::forming::show;
use crate::error::{ExitStatus, Failure};
use crate::handle::{Error, ErrorKind, Pending, Result, block_on};
use crate::kafka::api::Call;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::api_versions::ApiVersionsRequest;
use crate::kafka::messages::coordinator::FindCoordinatorRequest;
use crate::kafka::messages::offsets::InitProducerIdRequest;
use crate::metadata::image::{Image, Topic};
use crate::metadata::request::{NewTopic, Reply, Request};
use crate::metadata::security::acl::Resource;
use crate::metadata::topic_config::{TopicDefaults, partition_config};

/// The id under which an idempotent producer writes.
pub(super) type ProducerIdAndEpoch = (ProducerId, ProducerEpoch);

/// Puts a question to the node's control core. There is no answer if the node has ended.
pub type Ask<Q, A> = Box<dyn Fn(Q) -> BoxFuture<'static, Option<A>> + Send + Sync>;

/// Returns an [`Ask`] that sends each question to `commands`, in the form that `command` gives it.
pub fn asking<C: Send + 'static, Q: 'static, A: Send + 'static>(
    commands: mpsc::Sender<C>,
    command: fn(Q, oneshot::Sender<A>) -> C,
) -> Ask<Q, A> {
    let owner = Owner::default();
    Box::new(move |question| {
        if owner.is_parent() {
            return Box::pin(async { None });
        }
        let (reply, answer) = oneshot::channel();
        let (commands, command) = (commands.clone(), command(question, reply));
        Box::pin(async move {
            commands.send(command).await.ok()?;
            answer.await.ok()
        })
    })
}

pub fn deleted_service(name: &str) -> Error {
    Error::deleted(name).reworded(format!("the service `{name}` was deleted, with its state"))
}

pub struct HandleEnv {
    pub node: NodeId,
    pub images: watch::Receiver<Arc<Image>>,
    pub gates: Vec<Gate>,
    pub control: Ask<Request, Reply>,
    pub defaults: TopicDefaults,
    pub world: Arc<dyn World>,
    pub remote: Option<RemoteEnv>,
    pub stop: OrderlyStop,
    pub pools: Pools,
    pub last_image: LastImage,
}

/// The metadata as a handle last took it from the channel, and a receiver that tells whether there is newer.
///
/// Reading the channel takes a lock. A thread that lost its core with it would hold up the next change of the metadata,
/// and behind that change every shard that reads.
#[derive(Default)]
pub struct LastImage(ArcSwapOption<(Arc<Image>, watch::Receiver<Arc<Image>>)>);

/// What handles have in a process without a node.
pub struct RemoteEnv {
    /// Asks for new metadata after an error, and while a request is overdue.
    pub stale: Arc<Notify>,
    pub overdue: Arc<Notify>,
    /// The place among the nodes of the one that is asked first.
    pub preferred: AtomicUsize,
    /// The round trip to the node that gives the metadata.
    pub round_trip: watch::Receiver<RoundTrip>,
    /// Asks for the metadata of one more topic, or without one whether any node answers.
    pub lookups: mpsc::UnboundedSender<MetadataLookup>,
    /// Ends the task that refreshes the metadata, which all handles take for a stop.
    pub end: Arc<Notify>,
    /// Is there from the first call of `Remote::close` on.
    pub closed: OnceLock<SharedOutcome>,
}

pub(super) type MetadataLookup = (Option<String>, oneshot::Sender<Result<()>>);

impl RemoteEnv {
    pub fn look_up(&self, topic: Option<&str>) -> Pending<()> {
        let (done, outcome) = Pending::channel(Error::stopped);
        // Without the task, `done` is dropped.
        let _ = self.lookups.send((topic.map(str::to_owned), done));
        outcome
    }
}

/// How long a node may take to answer a new connection, and how long before the next one is asked too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const HEDGE_AFTER: Duration = Duration::from_millis(100);
/// The one setting of a topic that a process without a node asks for.
pub(super) const BATCH_BYTES_MAX: &str = "max.message.bytes";
/// How long the creation of a topic may take.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node may take to name a coordinator, and to give out a producer id.
const FIND_COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);
const PRODUCER_ID_TIMEOUT: Duration = Duration::from_secs(2);

impl fmt::Debug for HandleEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.node)
    }
}

impl HandleEnv {
    pub fn now(&self) -> Instant {
        self.world.now()
    }

    pub fn wall_ms(&self) -> i64 {
        self.world.wall_ms()
    }

    pub fn random(&self) -> Result<u128> {
        self.world.random().map_err(|error| Error::new(ErrorKind::Environment, error.to_string()))
    }

    /// Returns the time to add to a wait for one answer of a far cluster. A node's handles ask their own node.
    pub fn slack(&self) -> Duration {
        self.remote.as_ref().map_or(Duration::ZERO, |remote| remote.round_trip.borrow().slack())
    }

    /// Whether this process is a forked child of the engine's. It has none of the threads, and any lock may be held for good.
    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.stop.owner.is_parent()
    }

    pub fn may_block(&self) -> bool {
        self.world.may_block()
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.world.spawn(Box::pin(task));
    }

    pub(crate) fn after(&self, time: Duration, job: impl FnOnce() + Send + 'static) -> Timer {
        Timer::after(&self.world, time, job)
    }

    pub fn sleep(&self, time: Duration) -> Sleep {
        Sleep::new(&self.world, time)
    }

    /// Returns the outcome of `future`, or `None` once `time` has passed since this call.
    pub fn timeout<F: Future>(
        &self,
        time: Duration,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        self.sleep(time).limit(future)
    }

    /// Blocks until the metadata has the topic, if there is one. A node has all topics anyway, and a thread that must
    /// not block makes do with a topic that is known.
    pub fn load_topic_blocking(&self, topic: &str) -> Result<()> {
        match &self.remote {
            _ if self.is_inherited() => Err(Error::stopped()),
            Some(remote) if self.may_block() || self.partitions(topic) == 0 => {
                block_on(on_any_thread(remote.look_up(Some(topic))))
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::load_topic_blocking`], without blocking.
    pub async fn load_topic(&self, topic: &str) -> Result<()> {
        if self.is_inherited() {
            return Err(Error::stopped());
        }
        let Some(remote) = &self.remote else { return Ok(()) };
        remote.look_up(Some(topic)).await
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
            _ => {
                self.prefer_another_node();
                Ok(None)
            }
        }
    }

    /// Sends a request to this process's node, or without one to any node that answers.
    pub async fn call_any<C: Call<Response: Send> + Send + 'static>(
        self: &Arc<Self>,
        versions: RangeInclusive<i16>,
        timeout: Duration,
        request: C,
    ) -> Result<C::Response> {
        let connection = match &self.remote {
            Some(remote) => self.answering_connection(remote).await?,
            None => self.connection(self.node),
        };
        connection.call(versions, timeout + self.slack(), request).await.map_err(|why| {
            let error = Error::from(why.failure);
            if why.was_sent { error.unknown() } else { error }
        })
    }

    /// Dials the nodes one after the other, without waiting long for any, and returns the first that answers.
    async fn answering_connection(self: &Arc<Self>, remote: &RemoteEnv) -> Result<PipelinedConnection> {
        let nodes = Vec::from_iter(self.image().nodes.keys().copied());
        let first = remote.preferred.load(Ordering::Relaxed);
        let mut places = (0..nodes.len()).map(|step| (first + step) % nodes.len());
        let (mut probes, mut dialed) = (FuturesUnordered::new(), Vec::new());
        let mut error = Error::new(ErrorKind::NotAvailable, "no node is known");
        loop {
            if let Some(place) = places.next() {
                let connection = self.connection(nodes[place]);
                let probe = connection.call(0..=0, CONNECT_TIMEOUT, ApiVersionsRequest::default());
                let number = dialed.len();
                dialed.push((place, connection));
                probes.push(async move { probe.await.map(|_| number) });
            }
            match self.timeout(HEDGE_AFTER, probes.next()).await {
                Some(Some(Ok(number))) => {
                    let (place, connection) = dialed.swap_remove(number);
                    dialed.iter().for_each(|(_, slower)| slower.abort());
                    remote.preferred.store(place, Ordering::Relaxed);
                    return Ok(connection);
                }
                Some(Some(Err(why))) => error = why.failure.into(),
                Some(None) => return Err(error),
                None => {}
            }
        }
    }

    /// Has [`Self::call_any`] begin with another node. One that is cut off from the others answers, but cannot help.
    pub fn prefer_another_node(&self) {
        self.remote.iter().for_each(|remote| _ = remote.preferred.fetch_add(1, Ordering::Relaxed));
    }

    /// Notes that a leader may have changed. A node hears of that by itself.
    pub fn mark_metadata_stale(&self) {
        self.remote.iter().for_each(|remote| remote.stale.notify_one());
    }

    /// Returns the metadata that the node has now.
    pub fn image(&self) -> Arc<Image> {
        if let Some((image, images)) = self.last_image.0.load().as_deref()
            && images.has_changed().is_ok_and(|has_changed| !has_changed)
        {
            return Arc::clone(image);
        }
        let mut images = self.images.clone();
        let image = Arc::clone(&images.borrow_and_update());
        self.last_image.0.store(Some(Arc::new((Arc::clone(&image), images))));
        image
    }

    pub fn batch_bytes_max(&self, topic: &Topic, image: &Image) -> usize {
        match self.remote {
            // If the user may not describe the topic's settings, its leaders judge.
            Some(_) => topic
                .config
                .get(BATCH_BYTES_MAX)
                .and_then(|bytes| bytes.parse().ok())
                .unwrap_or(ANSWER_BYTES_MAX),
            None => partition_config(topic, image, &self.defaults).batch_bytes_max as usize,
        }
    }

    /// Whether this engine's node has stopped.
    pub fn has_stopped(&self) -> bool {
        self.images.has_changed().is_err() || self.is_inherited()
    }

    /// Returns the outcome of `future`, or an error as soon as the engine has stopped.
    pub async fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        if self.is_inherited() {
            return Err(Error::stopped());
        }
        let mut images = self.images.clone();
        tokio::select! {
            biased;
            outcome = future => Ok(outcome),
            () = async { while images.changed().await.is_ok() {} } => Err(Error::stopped()),
        }
    }

    /// Returns a new connection to any node, including the local one.
    pub fn connection(&self, node: NodeId) -> PipelinedConnection {
        self.connection_with(node, self.remote.is_some())
    }

    pub(crate) fn connection_with(&self, node: NodeId, writes_inline: bool) -> PipelinedConnection {
        let shortage = Arc::clone(&self.pools.shortage);
        let overdue = self.remote.as_ref().map(|remote| Arc::clone(&remote.overdue));
        let (world, images, is_remote) = (Arc::clone(&self.world), self.images.clone(), overdue.is_some());
        let dial = move || {
            let address =
                images.borrow().nodes.get(&node).filter(|_| is_remote).map(|info| show(&info.client));
            let (clock, shortage) = (Arc::clone(&world), Arc::clone(&shortage));
            // Descriptors may come free, so the handles go on trying as for any node that they cannot reach.
            let note = move |failure: Failure| {
                if failure.status != ExitStatus::Environment {
                    return failure;
                }
                shortage.note(clock.now());
                Failure::new(ExitStatus::Unreachable, failure.message)
            };
            world.dial(address.map_or(Peer::Node(node), Peer::Address)).map_err(note).boxed()
        };
        PipelinedConnection::new(&self.world, ConnectionOptions { writes_inline, overdue }, Box::new(dial))
    }

    /// Creates a topic, without waiting for its leaders.
    pub async fn create_topic(&self, topic: NewTopic) -> Result<()> {
        let create =
            Request::CreateTopics { topics: vec![topic], validate_only: false, timeout: CHANGE_TIMEOUT };
        match (self.control)(create).await {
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
            let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
            return match self.call_any(0..=4, PRODUCER_ID_TIMEOUT, request).await {
                Ok(returned) if returned.error_code == 0 => Ok((
                    ProducerId(returned.producer_id.cast_unsigned()),
                    ProducerEpoch(returned.producer_epoch.cast_unsigned()),
                )),
                Ok(returned) if returned.error_code == ErrorCode::ClusterAuthorizationFailed.wire() => {
                    Err(Error::denied("any topic"))
                }
                _ => {
                    self.prefer_another_node();
                    Err(Error::new(ErrorKind::NotAvailable, "no node gives out a producer id"))
                }
            };
        }
        match (self.control)(Request::NewProducerId).await {
            Some(Reply::NewProducerId(identity)) => identity.map_err(Error::refused),
            _ => Err(Error::stopped()),
        }
    }

    /// Waits until the local metadata contains the topic and each of its partitions has a leader. Fails if it is deleted.
    pub async fn topic_is_ready(&self, name: &str) -> Result<()> {
        let mut images = self.images.clone();
        let is_ready = |topic: &Arc<Topic>| topic.partitions.iter().all(|state| state.leader.is_some());
        if let Err(error) = self.load_topic(name).await
            && error.kind() == ErrorKind::Denied
        {
            // A user may be allowed to create a topic, and not to see it.
            return Ok(());
        }
        self.mark_metadata_stale();
        let appears = async { images.wait_for(|image| image.topic(name).is_some()).await.is_ok() };
        self.timeout(CHANGE_TIMEOUT, appears).await;
        let image = images
            .wait_for(|image| image.topic(name).is_none_or(is_ready))
            .await
            .map_err(|_| Error::stopped())?;
        image.topic(name).map(drop).ok_or_else(|| Error::no_topic(name))
    }
}
