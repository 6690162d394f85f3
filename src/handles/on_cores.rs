//! What an embedding program runs on a node's shards, and how that is set up.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use highwater_base::blocking::BlockingPool;
use highwater_fronts::{Protocol, ShardExtensions};
use highwater_host::{Guest, QueuesGuest, ServicesGuest, ShardHost};
use highwater_queues::QueueLimits;
use highwater_services::service::ServiceProgram;
use highwater_shards::ids::{NodeId, ShardId};
use highwater_shards::reactor::boot::Executors;
use highwater_shards::shard::ShardMemory;
use tokio::sync::watch;

use super::Topic;
use super::handle_env::HandleEnv;
use super::host::HostsShared;
use super::protocol::{ProtocolContext, ProtocolFront};
use super::resident::{self, AnyResidentQueues, Resident};
use super::service::{self, Service};
use crate::core_mask::CoreMask;
use crate::error::{ExitStatus, Failure};
use crate::handle::{Error, ErrorKind};
use crate::kafka::security::SecurityConfig;
use crate::metadata::collect::Collect as _;
use crate::metadata::topic_config::TopicDefaults;

/// What the extensions need of the node's configuration.
#[doc(hidden)]
pub struct ExtensionSettings {
    pub node: NodeId,
    pub is_standalone: bool,
    /// The replicas of a declared topic that names none, unless the cluster's default is higher.
    pub replicas_min: u16,
    pub data_dir: PathBuf,
    pub defaults: TopicDefaults,
    pub security: SecurityConfig,
    pub shards: usize,
    pub helpers: CoreMask,
    pub connection_memory: ShardMemory,
    pub queue_bytes_max: usize,
    pub frame_bytes_max: usize,
    pub unsent_bytes_max: usize,
}

/// The embedding program's extensions to a node: custom protocols, per-core state and executors.
#[derive(Clone, Default)]
pub struct OnCores {
    protocols: Vec<ProtocolListener>,
    services: BTreeMap<String, (Topic, Arc<ServiceProgram>)>,
    #[doc(hidden)]
    pub topics: Vec<Topic>,
    resident: Option<PrepareResidents>,
    #[doc(hidden)]
    pub executors: Option<Executors>,
}

/// A protocol with an address. A [`super::Protocol`] is made once its context is known.
#[derive(Clone)]
enum ProtocolListener {
    Front(Protocol),
    Tasks(Arc<dyn Fn(ProtocolContext) -> Protocol + Send + Sync>),
}

/// What runs on the shards, the residents' queues, and what the hosts share.
type PreparedExtensions = (ShardExtensions, Option<AnyResidentQueues>, Arc<HostsShared>);

/// Sets up the application's `Resident` objects. Returns their request queues, and the function that makes them.
type PrepareResidents =
    Arc<dyn Fn(&ExtensionSettings) -> std::io::Result<(AnyResidentQueues, MakeGuest)> + Send + Sync>;
type MakeGuest = Box<dyn Fn(ShardId) -> Box<dyn Guest> + Send + Sync>;

#[doc(hidden)]
impl OnCores {
    pub fn add_front(&mut self, front: Protocol) {
        self.protocols.push(ProtocolListener::Front(front));
    }

    pub fn add_service<S: Service>(&mut self, topic: Topic, make: impl Fn() -> S + Send + Sync + 'static) {
        let (name, program) = (topic.0.name.clone(), ServiceProgram::new(&topic.0.name, make));
        self.services.insert(name, (topic, Arc::new(program)));
    }

    pub fn add_protocol<P: super::Protocol>(
        &mut self,
        address: SocketAddr,
        make: impl Fn() -> P + Send + Sync + 'static,
    ) {
        let make = Arc::new(make);
        self.protocols.push(ProtocolListener::Tasks(Arc::new(move |context| {
            let (make, context) = (Arc::clone(&make), Arc::new(context));
            Protocol::new(Some(address), move |shard| ProtocolFront::new(make(), &context, shard)).movable()
        })));
    }

    pub fn set_resident<R: Resident>(&mut self, make: impl Fn(ShardId) -> R + Send + Sync + 'static) {
        let make: Arc<dyn Fn(ShardId) -> R + Send + Sync> = Arc::new(make);
        let prepare = move |settings: &ExtensionSettings| {
            let (waiting, guest) = resident::prepare(Arc::clone(&make), settings)?;
            Ok((Arc::new(waiting) as AnyResidentQueues, Box::new(guest) as MakeGuest))
        };
        self.resident = Some(Arc::new(prepare));
    }

    pub fn prepare(&self, settings: &ExtensionSettings) -> Result<PreparedExtensions, Failure> {
        let start_threads = || {
            let resident = self.resident.as_ref().map(|prepare| prepare(settings)).transpose()?;
            let has_services = !self.services.is_empty();
            let snapshots = has_services.then(|| BlockingPool::start("engine-snapshot", settings.helpers));
            Ok((resident, snapshots.transpose()?))
        };
        let (resident, snapshots) = (settings.helpers.run(start_threads).and_then(|started| started))
            .map_err(|error| Failure::new(ExitStatus::Environment, error.to_string()))?;
        let (waiting, resident) = resident.unzip();
        let hosts = HostsShared::new(settings.data_dir.clone(), settings.shards, snapshots);
        let tails = Arc::default();
        let listening = self.protocols.iter().enumerate().map(|(index, protocol)| match protocol {
            ProtocolListener::Front(protocol) => protocol.clone(),
            ProtocolListener::Tasks(make) => make(ProtocolContext {
                hosts: Arc::clone(&hosts),
                is_standalone: settings.is_standalone,
                security: settings.security.clone(),
                resident: waiting.clone(),
                index,
                tails: Arc::clone(&tails),
                service_partitions: self
                    .services
                    .iter()
                    .filter_map(|(name, (topic, _))| Some((name.clone(), topic.0.partitions?)))
                    .collect_tree(),
                memory: settings.connection_memory,
                frame_bytes_max: settings.frame_bytes_max,
                unsent_bytes_max: settings.unsent_bytes_max,
                connections: Default::default(),
            }),
        });
        let programs = self
            .services
            .iter()
            .map(|(name, (_, program))| (name.clone(), Arc::clone(program)))
            .collect_tree::<BTreeMap<_, _>>();
        let (node, shared) = (settings.node, Arc::clone(&hosts));
        let bytes_max = settings.queue_bytes_max;
        let make_host = move |shard| {
            let mut host = ShardHost::new(node, shard, shared.driver(shard), bytes_max);
            host.add(Box::new(ServicesGuest::new(programs.clone())));
            host.add(Box::new(QueuesGuest::new(&QueueLimits::USUAL)));
            if let Some(make) = &resident {
                host.add(make(shard));
            }
            host
        };
        let extensions = ShardExtensions {
            protocols: listening.collect(),
            host: Some(Arc::new(make_host)),
            has_resident: waiting.is_some(),
            services: self.services.keys().cloned().collect_tree(),
        };
        Ok((extensions, waiting, hosts))
    }

    /// Lets hosts and protocols begin. Returns for each service whether its topics are there.
    pub fn start(
        &self,
        hosts: &HostsShared,
        env: &Arc<HandleEnv>,
        addresses: &[SocketAddr],
        ready: &watch::Receiver<bool>,
        settings: &ExtensionSettings,
    ) -> BTreeMap<String, watch::Receiver<crate::handle::Result<()>>> {
        hosts.start(env, addresses.iter().map(SocketAddr::port).collect());
        let once_ready = |topic: &Topic| {
            let (topic, replicas_min, mut ready, env) =
                (topic.clone(), settings.replicas_min, ready.clone(), Arc::clone(env));
            async move {
                ready.wait_for(|ready| *ready).await.ok()?;
                let topic = topic.within(env.defaults.batch_bytes_limit);
                topic.warn_if_different(&env.image());
                Some((service::replicated(topic, replicas_min, &env), env))
            }
        };
        for topic in &self.topics {
            let ready = once_ready(topic);
            env.spawn(async move {
                if let Some((topic, env)) = ready.await {
                    super::topic_changes::create_declared(env, topic).await;
                }
            });
        }
        let create = |(name, (topic, _)): (&String, &(Topic, _))| {
            let (outcome, seen) =
                watch::channel(Err(Error::new(ErrorKind::NotAvailable, "the node is not ready yet")));
            let (ready, is_standalone) = (once_ready(topic), settings.is_standalone);
            env.spawn(async move {
                if let Some((topic, env)) = ready.await {
                    service::create(env, topic, is_standalone, outcome).await;
                }
            });
            (name.clone(), seen)
        };
        self.services.iter().map(create).collect_tree()
    }
}
