//! The handles in a process without a node. They work on metadata that is asked of the cluster's Kafka port.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use highwater_base::CoreId;
use highwater_base::handle::on_any_thread;
use highwater_shards::ids::NodeId;

use super::handle_env::HandleEnv;
use super::process::{Process, ThreadPlacement};
use super::rights::HandleRights;
use super::service::{Service, ServiceHandle};
use super::stop::SharedOutcome;
use super::world::World;
use super::{
    ConsumerBuilder, GroupBuilder, ProducerBuilder, QueueBuilder, Transaction, remote_metadata, topic_changes,
};
use crate::client::{ClientCredentials, ConnectionSecurity};
use crate::core_mask::{CoreMask, can_pin_to};
use crate::handle::{Error, ErrorKind, Pending, Result, block_on};

/// A builder for a [`Remote`].
#[derive(Clone)]
#[must_use = "`connect` makes the client"]
#[non_exhaustive]
pub struct RemoteBuilder {
    addresses: Vec<String>,
    access: ConnectionSecurity,
    core: Option<CoreId>,
    polls: bool,
}

impl RemoteBuilder {
    /// Uses TLS, and trusts the CA in this PEM file, or without one the system's.
    pub fn tls(mut self, ca_file: Option<PathBuf>) -> Self {
        (self.access.tls, self.access.ca_file) = (true, ca_file);
        self
    }

    /// Uses TLS, and shows this certificate.
    pub fn certificate(mut self, cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> Self {
        (self.access.tls, self.access.cert_file, self.access.key_file) =
            (true, Some(cert_file.into()), Some(key_file.into()));
        self
    }

    /// Logs in. `mechanism` is `SCRAM-SHA-256`, `SCRAM-SHA-512`, or with TLS `PLAIN`.
    pub fn login(mut self, mechanism: &str, user: &str, password: &str) -> Self {
        self.access.login = Some(ClientCredentials {
            user: user.into(),
            password: password.to_owned().into(),
            mechanism: mechanism.into(),
        });
        self
    }

    /// Pins the thread of the connections to a core, as `cores.client` does in a node.
    pub fn client_core(mut self, core: u16) -> Self {
        self.core = Some(CoreId(core));
        self
    }

    /// Lets the thread of the connections poll without end, as `cores.poll_client` does in a node.
    pub fn poll_client(mut self) -> Self {
        self.polls = true;
        self
    }

    /// Blocks until one of the nodes has answered.
    ///
    /// # Errors
    /// When none does, or the login is refused.
    pub fn connect(self) -> Result<Remote> {
        block_on(on_any_thread(self.connect_async()))
    }

    /// Like [`Self::connect`], without blocking.
    pub fn connect_async(self) -> Pending<Remote> {
        let mut placement = ThreadPlacement::default();
        if let Some(core) = self.core {
            if !can_pin_to(core) {
                let why = format!("`client_core` names core {core}, on which this process cannot run");
                return Pending::ready(Err(Error::new(ErrorKind::Environment, why)));
            }
            let others =
                CoreMask::of(&Vec::from_iter(placement.helpers.cores().filter(|other| *other != core)));
            (placement.client, placement.helpers, placement.background) =
                (CoreMask::of([&core]), others, others);
        }
        let process = match Process::without_node(self.access, placement) {
            Ok(process) => Arc::new(process),
            Err(error) => return Pending::ready(Err(Error::new(ErrorKind::Environment, error.to_string()))),
        };
        let env = start(Arc::clone(&process) as _, self.addresses);
        if self.polls {
            process.poll_client(env.images.clone());
        }
        let answered = env.remote.as_ref().expect("it has no node").look_up(None);
        Pending::new(async move { answered.await.map(|()| Remote { env }) })
    }
}

/// A client of a cluster, for a process that has no node. It passes the nodes' TLS, logins and ACLs as a Kafka client
/// does, and has one thread for all its handles.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Remote {
    env: Arc<HandleEnv>,
}

impl Remote {
    /// Connects without TLS or a login; see [`Self::builder`].
    ///
    /// # Errors
    /// When no node answers.
    pub fn connect(addresses: &str) -> Result<Self> {
        Self::builder(addresses).connect()
    }

    /// `addresses` are the Kafka ports of some nodes, as `HOST:PORT` with commas between.
    pub fn builder(addresses: &str) -> RemoteBuilder {
        let addresses = addresses.split(',').map(|address| address.trim().to_owned()).collect();
        RemoteBuilder { addresses, access: ConnectionSecurity::default(), core: None, polls: false }
    }

    /// Returns a handle for calling the service `name`. Blocks until a node has described it.
    ///
    /// # Errors
    /// When there is no such service, or the user may not see it.
    pub fn service<S: Service>(&self, name: &str) -> Result<ServiceHandle<S>> {
        self.env.load_topic_blocking(name).map_err(|error| about_service(error, name))?;
        ServiceHandle::open(&self.env, name)
    }

    /// Like [`Self::service`], without blocking.
    pub fn service_async<S: Service>(&self, name: &str) -> Pending<ServiceHandle<S>> {
        let (env, name) = (Arc::clone(&self.env), name.to_owned());
        Pending::begun(async move {
            env.load_topic(&name).await.map_err(|error| about_service(error, &name))?;
            ServiceHandle::open(&env, &name)
        })
    }

    /// Like `Engine::producer`, but `open` blocks until a node has described the topic.
    pub fn producer(&self, topic: &str) -> ProducerBuilder {
        ProducerBuilder::new(&self.env, topic)
    }

    /// Like `Engine::consumer`, but `open` blocks until a node has described the topic.
    pub fn consumer(&self, topic: &str) -> ConsumerBuilder {
        ConsumerBuilder::new(&self.env, topic)
    }

    /// Like `Engine::group`, but `join` blocks until a node has described the topic.
    pub fn group(&self, group: &str, topic: &str) -> GroupBuilder {
        GroupBuilder::new(&self.env, group, topic)
    }

    /// Like `Engine::queue`. Blocks until a node has described the topic.
    ///
    /// # Errors
    /// When there is no such topic, or the user may not see it.
    pub fn queue(&self, group: &str, topic: &str) -> Result<QueueBuilder> {
        self.env.load_topic_blocking(topic).map(|()| QueueBuilder::new(&self.env, group, topic))
    }

    /// Like [`Self::queue`], without blocking.
    pub fn queue_async(&self, group: &str, topic: &str) -> Pending<QueueBuilder> {
        let (env, builder, topic) =
            (Arc::clone(&self.env), QueueBuilder::new(&self.env, group, topic), topic.to_owned());
        Pending::begun(async move { env.load_topic(&topic).await.map(|()| builder) })
    }

    /// Like `Engine::transaction`. The first record for a topic blocks until a node has
    /// described it, unless [`Transaction::add_topic`] has asked before.
    pub fn transaction(&self, id: &str) -> Pending<Transaction> {
        Transaction::open(&self.env, id, HandleRights::ALL)
    }

    /// Like `Engine::create_topic`.
    pub fn create_topic(&self, topic: super::Topic) -> Pending<()> {
        topic_changes::create(&self.env, topic)
    }

    /// Like `Engine::ensure_topic`.
    pub fn ensure_topic(&self, topic: super::Topic) -> Pending<()> {
        topic_changes::ensure(&self.env, topic)
    }

    /// Like `Engine::delete_topic`.
    pub fn delete_topic(&self, name: &str) -> Pending<()> {
        topic_changes::delete(&self.env, name)
    }

    /// Like `Engine::trim`.
    pub fn trim(&self, topic: &str, partition: u32, before: u64) -> Pending<()> {
        topic_changes::trim(&self.env, topic, partition, before)
    }

    /// Finishes what the handles of this client and its clones have accepted, as `Engine::stop`
    /// does, and then ends them. Dropping a `Remote` ends no handle.
    pub fn close(&self) -> Pending<()> {
        close(&self.env)
    }

    /// Sets how long [`Self::close`] waits for the handles. The default is 10 s.
    pub fn set_stop_timeout(&self, time: Duration) {
        self.env.stop.set_timeout(time);
    }
}

fn about_service(error: Error, name: &str) -> Error {
    if error.kind() == ErrorKind::Unknown { Error::no_service(name) } else { error }
}

pub fn close(env: &Arc<HandleEnv>) -> Pending<()> {
    if env.is_inherited() {
        return Pending::ready(Err(Error::stopped()));
    }
    let (remote, outcome) = (env.remote.as_ref().expect("it has no node"), SharedOutcome::default());
    if remote.closed.set(outcome.clone()).is_ok() {
        let (own, finished, end) = (Arc::clone(env), env.stop.finish(&env.world), Arc::clone(&remote.end));
        env.spawn(async move {
            let finished = finished.await;
            end.notify_one();
            let _ = own.unless_stopped(std::future::pending::<()>()).await;
            outcome.set(finished);
        });
    }
    Pending::new(remote.closed.get().expect("it is set now").get())
}

/// Starts the tasks of a process without a node. They end with its last handle.
pub fn start(world: Arc<dyn World>, addresses: Vec<String>) -> Arc<HandleEnv> {
    let (remote, images) = remote_metadata::start(&world, addresses);
    Arc::new(HandleEnv {
        // No broker's id is that large.
        node: NodeId(u32::MAX),
        images,
        gates: Vec::new(),
        control: Box::new(|_| Box::pin(async { None })),
        defaults: Default::default(),
        world,
        remote: Some(remote),
        stop: Default::default(),
        pools: Default::default(),
        last_image: Default::default(),
    })
}
