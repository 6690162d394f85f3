//! API for embedders: run a node inside your own process, and produce and consume records without a socket.
//!
//! ```no_run
//! use highwater::{Config, Engine, Record, Start, Topic};
//!
//! let engine = Engine::start(Config::new("./data"))?;
//! engine.ensure_topic(Topic::new("orders").partitions(8)).wait()?;
//!
//! let producer = engine.producer("orders").open()?;
//! let at = producer.publish(Record::new("filled").key("o-17")).wait()?;
//! println!("partition {}, offset {}", at.partition, at.offset);
//!
//! let mut consumer = engine.consumer("orders").from(Start::Earliest).open()?;
//! for record in &consumer.next().wait()? {
//!     println!("{:?}: {:?}", record.key(), record.value());
//! }
//! engine.stop()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Every asynchronous operation can be awaited in any async runtime, or blocked on by a plain thread.
//!
//! A [`service`] is your replicated state machine, and a [`Protocol`] your own network protocol on the node's cores.
//!
#![doc = include_str!("reference.md")]

mod advice;
mod extensions;
mod running;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use highwater_base::fork::Owner;
use highwater_base::handle::on_any_thread;
use highwater_handles::handle_env::{CHANGE_TIMEOUT, HandleEnv, asking, deleted_service};
use highwater_handles::process::{Process, ThreadPlacement};
use highwater_handles::{AnyResidentQueues, rights::HandleRights, topic_changes};
use highwater_shards::ids::{NodeId, PartitionIndex, ShardId};
use tokio::sync::{mpsc, watch};

pub use crate::handle::{Error, ErrorKind, Outcome, Pending, Reason, Result};
#[doc(inline)]
pub use crate::metadata::security::acl::{Operation, Resource};
pub use highwater_config::Serving;
pub use highwater_handles::{
    AppendId, Caller, Calls, Changes, Claim, Consumer, ConsumerBuilder, Core, Deliveries, Delivery, Event,
    Events, Full, Group, GroupBuilder, GroupEvent, Job, KeyFilter, Next, NextChange, NextEvent, OnCores,
    Partition, Placed, Producer, ProducerBuilder, Protocol, ProtocolLimits, Queue, QueueBuilder, Read,
    ReadId, Record, Records, Remote, RemoteBuilder, Resident, Session, SessionHandle, SharedRecord, Start,
    Store, Subscription, Topic, Transaction, Upcoming, fetched, service, world,
};
pub use highwater_shards::batch::Compression;

use running::{Running, RunningNode, StopThread};
use service::{Service, ServiceHandle};

use crate::boot::{Addresses, boot_extended, no_thread, plan_cores};
use crate::config::{Config, LoadedConfig, Setting, Sources, check, check_values, load};
use crate::core_mask::CoreMask;
use crate::error::{ExitStatus, Failure};
use crate::handle::{block_on, wait_on_for};
use crate::metadata::request::{Reply, Request};
use crate::runtime::{Command, NodeError, Snapshot, ask};

/// Builds a node's configuration. It starts from the defaults and overrides individual keys.
#[derive(Debug, Default)]
pub struct EngineBuilder {
    settings: Vec<Setting>,
}

impl EngineBuilder {
    /// Returns a builder with the default settings, which configure a standalone node.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the data directory, which holds everything that the node stores.
    #[must_use]
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.push(setting("storage.data_dir", path.into().display().to_string()));
        self
    }

    /// Sets any key of the configuration, like the flag `--set`. `highwater config show-default` prints all keys.
    ///
    /// # Errors
    /// When there is no such key, or the value is not valid for it.
    pub fn set(mut self, key: &str, value: &str) -> Result<Self, Failure> {
        self.settings.push(setting(key, value.to_owned()));
        let sources = Sources { flags: self.settings.clone(), ..Sources::default() };
        check_values(&sources).map_err(|problems| Failure::new(ExitStatus::Refused, problems.to_string()))?;
        Ok(self)
    }

    fn load(&self) -> Result<LoadedConfig, Failure> {
        let sources = Sources { flags: self.settings.clone(), ..Sources::default() };
        load(&sources).map_err(|problems| Failure::new(ExitStatus::Refused, problems.to_string()))
    }

    /// Starts the node and waits until it can serve.
    ///
    /// # Errors
    /// When the settings contradict each other, this machine cannot satisfy them, or the storage cannot be used.
    pub fn start(self) -> Result<Engine, Failure> {
        let mut loaded = self.load()?;
        loaded.warnings.extend(loaded.config.log.ignored_when_embedded());
        Engine::start(&loaded)
    }
}

/// An engine's configuration: either a [`Config`] built by the program, or the result of [`load`].
pub trait Settings {
    /// Checks the configuration as a whole.
    ///
    /// # Errors
    /// Fails if a value is invalid, or if values contradict each other.
    fn checked(self) -> Result<LoadedConfig, Failure>;

    /// Returns the program's extensions that run on the node's cores: custom protocols, per-core state and executors.
    fn on_cores(&self) -> OnCores {
        OnCores::default()
    }
}

impl Settings for Config {
    fn checked(self) -> Result<LoadedConfig, Failure> {
        check(&self).map_err(|problems| Failure::new(ExitStatus::Refused, problems.to_string()))
    }
}

impl Settings for &LoadedConfig {
    fn checked(self) -> Result<LoadedConfig, Failure> {
        Ok(self.clone())
    }
}

impl Settings for Serving {
    fn checked(self) -> Result<LoadedConfig, Failure> {
        self.config.checked()
    }

    fn on_cores(&self) -> OnCores {
        self.on_cores.clone()
    }
}

fn setting(path: &str, value: String) -> Setting {
    let flag = format!("{path}={value}");
    Setting { path: path.to_owned(), value, flag }
}

/// A running node. Its clones share the node, and any of them can stop it.
///
/// Dropping the last clone stops the node like [`Engine::stop`], and only logs an error. On one of the engine's own
/// threads, the drop leaves that to another thread. A clone that the node itself holds, as in a [`Resident`], is never
/// the last to be dropped, so stop such an engine explicitly.
#[derive(Clone, Debug)]
pub struct Engine {
    running: Arc<Running>,
    owner: Owner,
    addresses: Addresses,
    commands: mpsc::Sender<Command>,
    ready: watch::Receiver<bool>,
    #[doc(hidden)]
    pub env: Arc<HandleEnv>,
    /// Where helper threads run.
    #[doc(hidden)]
    pub helpers: CoreMask,
    advice: Vec<String>,
    resident: Option<AnyResidentQueues>,
    /// Whether the topics of each of the program's services are there.
    services: BTreeMap<String, watch::Receiver<Result<()>>>,
}

impl Engine {
    /// Starts a node as configured and waits until it can serve.
    ///
    /// # Errors
    /// See [`EngineBuilder::start`].
    pub fn start(settings: impl Settings) -> Result<Self, Failure> {
        let engine = Self::launch(settings)?;
        match block_on(on_any_thread(engine.ready())) {
            true => Ok(engine),
            false => Err(engine.stop().err().unwrap_or(NodeError::ControlPanicked).into()),
        }
    }

    /// Starts a node as configured, and returns before it can serve. A cluster node may wait indefinitely for other
    /// nodes or for a leader. [`Engine::ready`] resolves when the node can serve.
    ///
    /// This program runs a cluster of three small nodes in one process:
    ///
    /// ```no_run
    /// use std::net::SocketAddr;
    /// use std::time::Duration;
    ///
    /// use highwater::config::{HostPort, Mode, NodeId, Profile, Secret};
    /// use highwater::{Config, Engine, Record, Topic};
    ///
    /// fn configure(id: u16) -> Config {
    ///     let address = |id: u16| SocketAddr::from(([127, 0, 0, 1], 7100 + id));
    ///     let mut config = Config::new(format!("./cluster-data/{id}"));
    ///     config.profile = Some(Profile::Dev);
    ///     config.cluster.mode = Mode::Cluster;
    ///     config.cluster.node_id = NodeId(id.into());
    ///     config.cluster.cluster_addr = address(id);
    ///     config.cluster.seeds = (1..=3).map(|seed| HostPort::from(address(seed))).collect();
    ///     config.security.cluster_secret = Secret::new(b"known to these three nodes alone");
    ///     config
    /// }
    ///
    /// fn main() -> Result<(), Box<dyn std::error::Error>> {
    ///     let engines = (1..=3).map(|id| Engine::launch(configure(id))).collect::<Result<Vec<_>, _>>()?;
    ///     for engine in &engines {
    ///         engine.started().wait()?;
    ///     }
    ///
    ///     // This fails until all three nodes have joined.
    ///     let topic = Topic::new("orders").replicas(3).setting("min.insync.replicas", "2");
    ///     while engines[0].ensure_topic(topic.clone()).wait().is_err() {
    ///         std::thread::sleep(Duration::from_millis(100));
    ///     }
    ///     engines[0].producer("orders").open()?.publish(Record::new("filled")).wait()?;
    ///
    ///     for engine in engines {
    ///         engine.stop()?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`EngineBuilder::start`].
    pub fn launch(settings: impl Settings) -> Result<Self, Failure> {
        let on_cores = settings.on_cores();
        Self::launch_with(&settings.checked()?, &on_cores)
    }

    #[doc(hidden)]
    pub fn launch_with(loaded: &LoadedConfig, on_cores: &OnCores) -> Result<Self, Failure> {
        for warning in &loaded.warnings {
            highwater_base::warn!("{warning}");
        }
        let (plan, claims) = plan_cores(loaded)?;
        crate::boot::log_start(&loaded.config, &plan);
        let threads = crate::boot::thread_cores(&loaded.config, &plan);
        let helpers = CoreMask::of(&threads.helpers);
        let stop_thread = StopThread::start(helpers).map_err(no_thread)?;
        let settings = extensions::settings(&loaded.config, plan.shards.len(), helpers);
        let (extensions, resident, hosts) = on_cores.prepare(&settings)?;
        let (node, incarnation) =
            boot_extended(&loaded.config, &plan, &extensions, on_cores.executors.clone())?;
        let routes = asking(node.commands.clone(), |node, reply| Command::Connect { node, reply });
        let placement = ThreadPlacement {
            helpers,
            background: CoreMask::of(&threads.background),
            client: CoreMask::of(&threads.client),
            shards_poll: loaded.config.cores.poll_shards,
        };
        let process = match Process::with_node(node.gates.clone(), routes, incarnation, placement) {
            Ok(process) => process,
            Err(error) => {
                // Nothing is left running.
                let _ = block_on(node.commands.send(Command::Stop));
                let _ = node.control.join();
                return Err(no_thread(error).into());
            }
        };
        if loaded.config.cores.poll_client {
            process.poll_client(node.images.clone());
        }
        let env = HandleEnv {
            node: loaded.config.cluster.node_id,
            images: node.images.clone(),
            gates: node.gates.clone(),
            control: asking(node.commands.clone(), |request, reply| Command::Request { request, reply }),
            defaults: loaded.config.topic_defaults(),
            world: process.into_world(),
            remote: None,
            stop: Default::default(),
            pools: Default::default(),
            last_image: Default::default(),
        };
        let env = Arc::new(env);
        let services = on_cores.start(&hosts, &env, &node.addresses.protocols, &node.ready, &settings);
        Ok(Self {
            env: Arc::clone(&env),
            owner: Owner::default(),
            services,
            addresses: node.addresses.clone(),
            commands: node.commands.clone(),
            ready: node.ready.clone(),
            advice: advice::of(&loaded.config, &plan),
            resident,
            helpers,
            running: Running::new(
                RunningNode { node, env, farewell: Arc::clone(&hosts.farewell), claims },
                stop_thread,
            ),
        })
    }

    /// Resolves to true when the node can serve, and to false if the node ends first.
    pub fn ready(&self) -> impl Future<Output = bool> + use<> {
        let (mut ready, is_own) = (self.ready.clone(), !self.env.is_inherited());
        async move { is_own && ready.wait_for(|ready| *ready).await.is_ok() }
    }

    /// Like [`Engine::ready`], for a thread that blocks. Fails if the node ends first.
    pub fn started(&self) -> Pending<()> {
        let ready = self.ready();
        Pending::new(async { ready.await.then_some(()).ok_or_else(Error::stopped) })
    }

    /// Returns the addresses on which the node listens.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns a handle that sends requests to the node from any thread.
    pub fn client(&self) -> Client {
        Client { commands: self.commands.clone(), owner: self.owner }
    }

    /// Creates a topic, and waits until each of its partitions has a leader.
    pub fn create_topic(&self, topic: Topic) -> Pending<()> {
        topic_changes::create(&self.env, topic)
    }

    /// Deletes a topic with its records.
    pub fn delete_topic(&self, name: &str) -> Pending<()> {
        topic_changes::delete(&self.env, name)
    }

    /// Deletes the records of a partition before the offset `before`.
    pub fn trim(&self, topic: &str, partition: u32, before: u64) -> Pending<()> {
        topic_changes::trim(&self.env, topic, partition, before)
    }

    /// Returns the node that leads a partition, as far as this node knows.
    pub fn leader(&self, topic: &str, partition: u32) -> Option<NodeId> {
        self.env.image().topic(topic)?.partition(PartitionIndex(partition))?.leader
    }

    /// Has the in-sync replica on the node `to` lead a partition. It also becomes the preferred replica, so that the lead
    /// stays there.
    pub fn move_leader(&self, topic: &str, partition: u32, to: NodeId) -> Pending<()> {
        topic_changes::move_leader(&self.env, topic, partition, to)
    }

    /// Opens a writer of transactions. An earlier one with this transactional id is ended, and its transaction aborted.
    pub fn transaction(&self, id: &str) -> Pending<Transaction> {
        Transaction::open(&self.env, id, HandleRights::ALL)
    }

    /// Returns a handle for calling a service, whichever nodes run it. If this program has added the service, this
    /// blocks for up to 30 s while its topics are being created.
    ///
    /// # Errors
    /// When there is no such service, or the cluster has too few nodes for its replicas so far.
    pub fn service<S: Service>(&self, name: &str) -> Result<ServiceHandle<S>> {
        if let Some(created) = self.services.get(name).cloned() {
            // Only the state at the end of the wait counts.
            let _ = wait_on_for(&mut Pending::new(service_is_settled(created)), CHANGE_TIMEOUT);
        }
        open_service(&self.env, name, self.services.get(name))
    }

    /// Like [`Engine::service`], without blocking.
    pub fn service_async<S: Service>(&self, name: &str) -> Pending<ServiceHandle<S>> {
        let (env, created, name) = (Arc::clone(&self.env), self.services.get(name).cloned(), name.to_owned());
        Pending::new(async move {
            if let Some(created) = created.clone() {
                env.timeout(CHANGE_TIMEOUT, service_is_settled(created)).await;
            }
            open_service(&env, &name, created.as_ref())
        })
    }

    /// Creates a topic like [`Engine::create_topic`], unless it exists. An existing topic keeps its settings.
    ///
    /// The result comes when each partition has a leader, however long that takes. [`Pending::wait_for`] sets a limit.
    pub fn ensure_topic(&self, topic: Topic) -> Pending<()> {
        topic_changes::ensure(&self.env, topic)
    }

    /// Returns a builder for a [`Producer`] that writes to `topic`.
    pub fn producer(&self, topic: &str) -> ProducerBuilder {
        ProducerBuilder::new(&self.env, topic)
    }

    /// Returns a builder for a [`Consumer`] that reads `topic`.
    pub fn consumer(&self, topic: &str) -> ConsumerBuilder {
        ConsumerBuilder::new(&self.env, topic)
    }

    /// Returns a builder for joining a [`Group`], whose members share the partitions of `topic`.
    pub fn group(&self, group: &str, topic: &str) -> GroupBuilder {
        GroupBuilder::new(&self.env, group, topic)
    }

    /// Returns the builder of a worker of the share group `group`, which takes the records of `topic` as jobs.
    pub fn queue(&self, group: &str, topic: &str) -> QueueBuilder {
        QueueBuilder::new(&self.env, group, topic)
    }

    /// Returns a handle for sending requests to your application's per-core `Resident` objects. Returns `None` unless
    /// the node was started with [`Config::resident`].
    pub fn resident<R: Resident>(&self) -> Option<Calls<R>> {
        Calls::new(&self.env, self.resident.as_deref()?)
    }

    /// Returns a small key-value store for your application's own data. All nodes of the cluster share the store.
    pub fn store(&self) -> Store {
        Store::new(&self.env)
    }

    /// Returns a stream that reports changes to the cluster's leaders, in-sync replicas, topics and nodes from now on.
    pub fn events(&self) -> Events {
        Events::new(&self.env)
    }

    /// Returns one recommendation for each process setting that slows or limits this node, such as a low limit on open
    /// files.
    pub fn advice(&self) -> &[String] {
        &self.advice
    }

    /// Moves this node's replica of a partition to the shard `core`, while it serves. [`Cores::reserved`](crate::config::Cores)
    /// keeps partitions on chosen shards for good.
    pub fn move_to_core(&self, topic: &str, partition: u32, core: u16) -> Pending<()> {
        let (client, name, index) =
            (self.client(), format!("{topic}/{partition}"), PartitionIndex(partition));
        let Some(partition) = self.env.image().topic(topic).map(|topic| topic.partition_id(index)) else {
            return Pending::ready(Err(Error::no_topic(topic)));
        };
        Pending::begun(async move {
            let moved = ask(client.own_commands().ok_or_else(Error::stopped)?, |reply| Command::Move {
                partition,
                to: ShardId(core),
                reply,
            });
            let stays = |why| Error::new(ErrorKind::NotAvailable, format!("{name} stays on its core: {why}"));
            moved.await.ok_or_else(Error::stopped)?.map_err(stays)
        })
    }

    /// Returns the node's metrics in the text format of Prometheus, for a program that serves HTTP itself.
    ///
    /// Only the admin port also has the metrics of disk space, set-aside records, the I/O back end, queues and tiered storage.
    #[cfg(feature = "metrics")]
    pub fn metrics(&self) -> Pending<String> {
        let client = self.client();
        Pending::new(async move {
            let snapshot = client.snapshot().await.ok_or_else(Error::stopped)?;
            Ok(highwater_admin::render_now(&snapshot))
        })
    }

    /// Resolves when the node ends without having been asked to stop, for example after a panic in a [`Resident`]. Its
    /// ports and its data directory are free by then, and [`Engine::stop`] returns the reason.
    pub fn ended(&self) -> impl Future<Output = ()> + use<> {
        let (mut ready, is_own) = (self.ready.clone(), !self.env.is_inherited());
        async move { while is_own && ready.changed().await.is_ok() {} }
    }

    /// Stops the node, for all clones of the engine.
    ///
    /// The handles refuse further work and finish what they have accepted: producers send their records, commits and
    /// calls end, and members leave their groups. That takes at most [the stop timeout](Self::set_stop_timeout). The node
    /// then flushes its logs, answers the requests that it has accepted, and closes its connections.
    ///
    /// # Errors
    /// When the node had ended by itself or did not stop cleanly, and when the handles could not finish
    /// ([`Reason::Unfinished`]). A member or worker that only could not leave is no error, and is logged as a warning.
    /// After an error the node has stopped all the same. On one of the engine's own threads, this only begins
    /// the stop, and fails with [`Reason::WouldBlock`].
    pub fn stop(self) -> Result<(), NodeError> {
        self.running.stop()
    }

    /// Stops the node like [`Engine::stop`], without blocking the calling thread.
    pub fn shutdown(self) -> Pending<()> {
        let closed = self.close();
        Running::detach(self.running);
        closed
    }

    /// Like [`Engine::shutdown`], for an engine that is borrowed or in an `Arc`. Each caller gets the outcome, and the
    /// drop of the last clone waits for it.
    pub fn close(&self) -> Pending<()> {
        self.running.close()
    }

    /// Sets how long a stop waits for the handles. The default is 10 s. The node's own stop follows that wait.
    pub fn set_stop_timeout(&self, time: Duration) {
        self.env.stop.set_timeout(time);
    }
}

/// Waits until the topics of one of the program's services are there, or cannot be created any more.
async fn service_is_settled(mut created: watch::Receiver<Result<()>>) -> Result<()> {
    let is_final =
        |outcome: &Result<()>| outcome.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::Exists);
    created.wait_for(is_final).await.map(drop).map_err(|_| Error::stopped())
}

fn open_service<S: Service>(
    env: &Arc<HandleEnv>,
    name: &str,
    created: Option<&watch::Receiver<Result<()>>>,
) -> Result<ServiceHandle<S>> {
    if let Some(created) = created {
        created.borrow().clone()?;
        env.image().topic(name).ok_or_else(|| deleted_service(name))?;
    }
    ServiceHandle::open(env, name)
}

/// Sends requests to a running node.
#[derive(Clone, Debug)]
pub struct Client {
    #[doc(hidden)]
    pub commands: mpsc::Sender<Command>,
    owner: Owner,
}

impl Client {
    /// Returns `None` in a forked child, where nobody would answer.
    fn own_commands(&self) -> Option<&mpsc::Sender<Command>> {
        (!self.owner.is_parent()).then_some(&self.commands)
    }

    /// Sends a request, such as one that creates topics or changes settings. Returns `None` if the node has ended.
    pub async fn ask(&self, request: Request) -> Option<Reply> {
        ask(self.own_commands()?, |reply| Command::Request { request, reply }).await
    }

    /// Does the same as [`Client::ask`] but blocks the calling thread.
    pub fn ask_blocking(&self, request: Request) -> Option<Reply> {
        block_on(self.ask(request))
    }

    /// Returns the node's metadata and counters, or `None` if the node has ended.
    pub async fn snapshot(&self) -> Option<Snapshot> {
        ask(self.own_commands()?, |reply| Command::Snapshot { reply }).await
    }

    /// Does the same as [`Client::snapshot`] but blocks the calling thread.
    pub fn snapshot_blocking(&self) -> Option<Snapshot> {
        block_on(self.snapshot())
    }
}

#[cfg(test)]
mod tests;
