//! The handles in a process without a node. They work on metadata that is asked of the cluster's Kafka port.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{LeaderEpoch, NodeId};
use tokio::sync::{Notify, mpsc, watch};

use super::handle_env::{HandleEnv, MetadataLookup, RemoteEnv};
use super::rights::HandleRights;
use super::service::{Service, ServiceHandle};
use super::{
    ConsumerBuilder, GroupBuilder, ProducerBuilder, QueueBuilder, Transaction, remote_changes, topic_changes,
};
use crate::client::pipelined::{ConnectFn, PipelinedConnection};
use crate::client::{BlockingClient, ClientCredentials, ConnectionSecurity};
use crate::handle::{Error, ErrorKind, Pending, Result, block_on};
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use crate::metadata::image::{Endpoint, Image, NodeInfo, PartitionState, Topic};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to say who leads, before the next one is asked.
const METADATA_TIMEOUT: Duration = Duration::from_secs(1);
const REFRESH_EVERY: Duration = Duration::from_secs(5);
const REFRESH_PAUSE: Duration = Duration::from_millis(10);
/// The first version of Metadata with the ids of topics.
const FIRST_VERSION_WITH_IDS: i16 = 10;

/// A builder for a [`Remote`].
#[derive(Clone)]
#[must_use = "`connect` makes the client"]
#[non_exhaustive]
pub struct RemoteBuilder {
    addresses: Vec<String>,
    access: ConnectionSecurity,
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

    /// Blocks until one of the nodes has answered.
    ///
    /// # Errors
    /// When none does, or the login is refused.
    pub fn connect(self) -> Result<Remote> {
        let (images, seen) = watch::channel(Arc::default());
        let (lookups, asked) = mpsc::unbounded_channel();
        let stale = Arc::new(Notify::new());
        let (commands, requests) = mpsc::channel(1);
        let remote = RemoteEnv { access: self.access.clone(), stale: Arc::clone(&stale), lookups };
        let env = Arc::new(HandleEnv::remote(seen, remote, super::Client { commands }));
        let io = env
            .io()
            .ok_or_else(|| Error::new(ErrorKind::Environment, "the client cannot start its thread"))?;
        let weak = Arc::downgrade(&env);
        let connect_to = move |address: &str| {
            PipelinedConnection::new(
                weak.upgrade().as_deref().and_then(HandleEnv::io),
                dial(address, &self.access),
            )
        };
        let refresher = MetadataRefresher {
            addresses: self.addresses,
            connect_to: Box::new(connect_to),
            connection: None,
            images,
            topics: BTreeSet::new(),
            missing: BTreeMap::new(),
        };
        io.spawn(remote_changes::serve_queues(Arc::downgrade(&env), requests));
        io.spawn(refresher.run(asked, stale));
        env.remote.iter().try_for_each(|remote| block_on(remote.look_up(None)))?;
        Ok(Remote { env })
    }
}

fn dial(address: &str, access: &ConnectionSecurity) -> ConnectFn {
    let (address, access) = (address.to_owned(), access.clone());
    Arc::new(move || BlockingClient::connect_one_with(&address, CONNECT_TIMEOUT, &access))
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
        RemoteBuilder { addresses, access: ConnectionSecurity::default() }
    }

    /// Returns a handle for calling the service `name`. Blocks until a node has described it.
    ///
    /// # Errors
    /// When there is no such service, or the user may not see it.
    pub fn service<S: Service>(&self, name: &str) -> Result<ServiceHandle<S>> {
        let reword =
            |error: Error| if error.kind() == ErrorKind::Unknown { Error::no_service(name) } else { error };
        self.env.load_topic_blocking(name).map_err(reword)?;
        ServiceHandle::open(&self.env, name)
    }

    /// Like [`Engine::producer`](super::Engine::producer), but `open` blocks until a node has described the topic.
    pub fn producer(&self, topic: &str) -> ProducerBuilder {
        ProducerBuilder::new(&self.env, topic)
    }

    /// Like [`Engine::consumer`](super::Engine::consumer), but `open` blocks until a node has described the topic.
    pub fn consumer(&self, topic: &str) -> ConsumerBuilder {
        ConsumerBuilder::new(&self.env, topic)
    }

    /// Like [`Engine::group`](super::Engine::group), but `join` blocks until a node has described the topic.
    pub fn group(&self, group: &str, topic: &str) -> GroupBuilder {
        GroupBuilder::new(&self.env, group, topic)
    }

    /// Like [`Engine::queue`](super::Engine::queue). Blocks until a node has described the topic.
    ///
    /// # Errors
    /// When there is no such topic, or the user may not see it.
    pub fn queue(&self, group: &str, topic: &str) -> Result<QueueBuilder> {
        self.env.load_topic_blocking(topic).map(|()| QueueBuilder::new(&self.env, group, topic))
    }

    /// Like [`Engine::transaction`](super::Engine::transaction). The first record for a topic blocks until a node has
    /// described it.
    pub fn transaction(&self, id: &str) -> Pending<Transaction> {
        Transaction::open(&self.env, id, HandleRights::ALL)
    }

    /// Like [`Engine::create_topic`](super::Engine::create_topic).
    pub fn create_topic(&self, topic: super::Topic) -> Pending<()> {
        topic_changes::create(&self.env, topic)
    }

    /// Like [`Engine::ensure_topic`](super::Engine::ensure_topic).
    pub fn ensure_topic(&self, topic: super::Topic) -> Pending<()> {
        topic_changes::ensure(&self.env, topic)
    }

    /// Like [`Engine::delete_topic`](super::Engine::delete_topic).
    pub fn delete_topic(&self, name: &str) -> Pending<()> {
        topic_changes::delete(&self.env, name)
    }

    /// Like [`Engine::trim`](super::Engine::trim).
    pub fn trim(&self, topic: &str, partition: u32, before: u64) -> Pending<()> {
        topic_changes::trim(&self.env, topic, partition, before)
    }
}

/// Keeps the metadata of the topics in use up to date.
struct MetadataRefresher {
    /// The nodes to ask, in turn. `connection` leads to the first.
    addresses: Vec<String>,
    connect_to: Box<dyn Fn(&str) -> PipelinedConnection + Send + Sync>,
    connection: Option<PipelinedConnection>,
    images: watch::Sender<Arc<Image>>,
    topics: BTreeSet<String>,
    /// Since when, and in how many responses in a row, a topic of the image has been unknown.
    missing: BTreeMap<Arc<str>, (tokio::time::Instant, usize)>,
}

impl MetadataRefresher {
    async fn run(mut self, mut lookups: mpsc::UnboundedReceiver<MetadataLookup>, stale: Arc<Notify>) {
        loop {
            tokio::select! {
                Some((topic, done)) = lookups.recv() => drop(done.send(self.look_up(topic).await)),
                is_due = tokio::time::timeout(REFRESH_EVERY, stale.notified()) => {
                    // A node that is cut off from the others keeps naming the old leaders.
                    let has_changed = self.refresh(METADATA_TIMEOUT).await.is_ok_and(|(has_changed, _)| has_changed);
                    if (is_due.is_ok() && !has_changed) || !self.missing.is_empty() {
                        self.turn();
                    }
                    tokio::time::sleep(REFRESH_PAUSE).await;
                }
            }
        }
    }

    fn turn(&mut self) {
        self.addresses.rotate_left(1);
        self.connection = None;
    }

    async fn look_up(&mut self, topic: Option<String>) -> Result<()> {
        self.topics.extend(topic.clone());
        let mut outcome = Ok(());
        for _ in 0..self.addresses.len() {
            outcome = self.refresh(CONNECT_TIMEOUT).await.and_then(|(_, response)| {
                let returned =
                    response.topics.iter().find(|returned| returned.name.as_deref() == topic.as_deref());
                match (
                    returned.map_or(0, |returned| returned.error_code),
                    topic.as_deref().unwrap_or_default(),
                ) {
                    (0, _) => Ok(()),
                    (code, name) if code == ErrorCode::TopicAuthorizationFailed.wire() => {
                        Err(Error::denied(name))
                    }
                    (_, name) => Err(Error::no_topic(name)),
                }
            });
            if outcome.is_ok() {
                break;
            }
            self.turn();
        }
        outcome
    }

    /// One node may be behind, so a topic counts as deleted only when all that answer have not known it for a while.
    fn forget_deleted(&mut self, image: &mut Image, response: &MetadataResponse) {
        const MISSING_TOPIC_TIMEOUT: Duration = Duration::from_secs(3);
        let earlier = std::mem::take(&mut self.missing);
        let is_unknown =
            |code| code == ErrorCode::UnknownTopicOrPartition.wire() && response.controller_id >= 0;
        for returned in response.topics.iter().filter(|returned| is_unknown(returned.error_code)) {
            let Some(topic) = returned.name.as_ref().and_then(|name| image.topic(name)).cloned() else {
                continue;
            };
            let (since, count) =
                earlier.get(&topic.name).copied().unwrap_or((tokio::time::Instant::now(), 0));
            if count >= self.addresses.len() && since.elapsed() > MISSING_TOPIC_TIMEOUT {
                image.remove_topic(topic.id);
            } else {
                self.missing.insert(Arc::clone(&topic.name), (since, count + 1));
            }
        }
    }

    /// Returns whether a leader has changed, and the response.
    async fn refresh(&mut self, timeout: Duration) -> Result<(bool, MetadataResponse)> {
        let asked = |name: &String| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() };
        let topics = Some(self.topics.iter().map(asked).collect());
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        let connection = self.connection.get_or_insert_with(|| (self.connect_to)(&self.addresses[0]));
        let response = connection
            .call(FIRST_VERSION_WITH_IDS..=i16::MAX, timeout, request)
            .await
            .map_err(|why| why.failure)?;
        let mut image = Image::clone(&self.images.borrow());
        let has_changed = apply_metadata(&mut image, &response);
        self.forget_deleted(&mut image, &response);
        for address in image.nodes.values().map(|node| crate::control::forming::show(&node.client)) {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
        self.images.send_replace(Arc::new(image));
        Ok((has_changed, response))
    }
}

/// Takes over what is new in a response, and returns whether there are other leaders.
fn apply_metadata(image: &mut Image, response: &MetadataResponse) -> bool {
    let node = |id: &i32| u32::try_from(*id).ok().map(NodeId);
    for broker in &response.brokers {
        let (Some(id), Ok(port)) = (node(&broker.node_id), u16::try_from(broker.port)) else { continue };
        let client = Endpoint { host: broker.host.clone(), port };
        image.nodes.insert(id, Arc::new(NodeInfo { id, client, ..NodeInfo::default() }));
    }
    let mut has_changed = false;
    // A node that has just started knows no topic, so one that is missing stays for now.
    for returned in
        response.topics.iter().filter(|returned| returned.error_code == 0 && !returned.partitions.is_empty())
    {
        let Some(name) = returned.name.clone() else { continue };
        let old = image.topic(&name).map(|old| old.id).and_then(|id| image.remove_topic(id));
        let known = old.filter(|old| old.id == returned.topic_id);
        let mut partitions = known.map(|old| old.partitions.clone()).unwrap_or_default();
        (partitions.len()..returned.partitions.len())
            .for_each(|_| partitions.push_back(PartitionState::default()));
        for returned in &returned.partitions {
            let leader_epoch = LeaderEpoch::from_wire(returned.leader_epoch).unwrap_or_default();
            let state = partitions.get_mut(returned.partition_index.cast_unsigned() as usize);
            let Some(state) = state.filter(|state| state.leader_epoch <= leader_epoch) else { continue };
            has_changed |= state.leader != node(&returned.leader_id);
            let [replicas, isr] = [&returned.replica_nodes, &returned.isr_nodes]
                .map(|ids| ids.iter().filter_map(node).collect());
            *state = PartitionState {
                leader: node(&returned.leader_id),
                leader_epoch,
                replicas,
                isr,
                ..Default::default()
            };
        }
        image.put_topic(Topic { id: returned.topic_id, name, partitions, config: Arc::default() });
    }
    image.revision.0 += 1;
    has_changed
}
