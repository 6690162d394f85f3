//! Starts a node while the caller waits. If any step fails, nothing is left running.
//!
//! 1. Lock the data directory.
//! 2. Open the local database and the metadata log.
//! 3. Bind the listeners.
//! 4. Start the shards and the control thread. The control core then creates or joins a cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

#[cfg(feature = "metrics")]
use highwater_admin::LocalQueryHandler;
use highwater_shards::reactor::boot::{Executors, raise_open_files};
use highwater_shards::reactor::clock::wall_ms;
use highwater_shards::reactor::handover::ToDriver;
use highwater_shards::reactor::outside::Gate;
use tokio::sync::{mpsc, watch};

use super::metadata_files::{self, MetadataFiles, MetadataRemedy};
use super::reshard::{StoredHomes, reshard};
use super::shard_count::{self, ProcessLimits};
use super::shards::{disk_space, entropy, shard_setups};
use crate::config::{
    Config, CoreClaims, CorePlan, HostCpus, LoadedConfig, Memory, Mode, ThreadCores, memory_limit,
};
use crate::control::forming::{ClusterId, Founders, Member};
use crate::control::lease::LeaseDurations;
use crate::control::{Control, ControlConfig, Reservations};
use crate::core_mask::{CoreMask, can_pin_to};
use crate::error::{ExitStatus, Failure};
use crate::fronts::{Protocol, ShardExtensions, shards::start_shards};
use crate::metadata::command::RegisterNode;
use crate::metadata::image::{Capabilities, Endpoint, Image, Incarnation};
use crate::raft::{self, RaftConfig};
#[cfg_attr(not(internals), doc(hidden))]
pub use crate::runtime::ask;
use crate::runtime::certificates::Certificates;
use crate::runtime::cluster::balancer::BalancerSetup;
use crate::runtime::cluster::{ClusterSetup, ControlAffinity, PeersSetup};
use crate::runtime::control_core::{self, ControlCore};
use crate::runtime::data_dir::{DataDir, mounts};
use crate::runtime::io_backend::{IoStatus, executors_of};
use crate::runtime::logins::LoginSetup;
use crate::runtime::owner::DataDirOwner;
use crate::runtime::{COMMANDS_MAX, Command, NodeError, listeners, reserve};
use crate::store::Identity;

/// Maximum number of protocols that an embedding program can add to a node.
const PROTOCOLS_MAX: usize = 100;

/// Logs the first lines of a start, for a reader who does not know the manual's words yet.
pub(crate) fn log_start(config: &Config, plan: &CorePlan) {
    let role = match config.cluster.mode {
        Mode::Standalone => "a standalone broker",
        Mode::Cluster => "a member of a cluster",
    };
    let (id, data_dir) = (config.cluster.node_id, config.storage.data_dir.display());
    highwater_base::info!("starting node {id} as {role}, with its data in {data_dir}");
    highwater_base::info!(
        "threads: each shard is a thread that serves some of the partitions, and a control thread coordinates them: {plan}"
    );
}

/// Chooses the CPU cores for the node's threads, according to the `cores` configuration. The returned `CoreClaims`
/// tells other nodes on this host that the pinned cores are in use. Dropping it releases the cores.
#[cfg_attr(not(internals), doc(hidden))]
pub fn plan_cores(loaded: &LoadedConfig) -> Result<(CorePlan, CoreClaims), Failure> {
    let (mut host, wanted) = (HostCpus::read(), &loaded.config.cores);
    let named =
        wanted.control.iter().chain(wanted.shards.iter().flatten()).filter(|_| wanted.pin != Some(false));
    // With `isolcpus`, the cores that are meant for pinned threads are outside the main thread's mask.
    for &core in named.chain(&wanted.client) {
        if !host.allowed.contains(&core) && can_pin_to(core) {
            host.allowed.insert(core);
        }
    }
    let mut claims = host.claim();
    let has_journal = |shard| loaded.config.storage.data_dir.join(DataDir::journal_name(shard)).exists();
    let plan = shard_count::plan(&loaded.config, &host, ProcessLimits::of_process(&loaded.config))
        .and_then(|plan| shard_count::spare_cores(plan, wanted, &host, has_journal))
        .map_err(|e| Failure::new(ExitStatus::Environment, e.to_string()))?;
    let (shards, cores) = (plan.shards.len(), host.usable(wanted).len());
    if shards > cores.max(1) {
        highwater_base::warn!(
            shards,
            cores,
            "there are more shards than cores, so they take turns and answers are slower: lower `cores.shard_count`"
        );
    }
    if wanted.poll_shards && !plan.pinned {
        highwater_base::warn!(
            "the shards poll without cores of their own, which delays other threads: set `cores.shards`"
        );
    }
    if wanted.poll_client && wanted.client.is_none_or(|core| plan.control == Some(core)) {
        highwater_base::warn!(
            "the client thread polls without a core of its own, which delays other threads: set `cores.client`"
        );
    }
    claims.keep(&plan);
    Ok((plan, claims))
}

pub(crate) fn thread_cores(config: &Config, plan: &CorePlan) -> ThreadCores {
    ThreadCores::plan(&config.cores, plan, CoreMask::of_main_thread().cores())
}

/// Reads the files that `config` names, as a start does, and changes nothing. Returns why a start would fail.
#[doc(hidden)]
pub fn check_files(config: &Config) -> Vec<String> {
    let (commands, _) = mpsc::channel(1);
    let has_peers = config.cluster.mode == Mode::Cluster;
    let problems = [
        Certificates::load(config, 0).err(),
        LoginSetup::read(config, commands.downgrade()).err(),
        config.security.secret().err().filter(|_| has_peers),
        config.security.next_secret().err().filter(|_| has_peers),
        #[cfg(feature = "remote")]
        crate::runtime::bucket::check(&config.storage.remote),
        DataDir::obstacle(&config.storage.data_dir),
    ];
    problems.into_iter().flatten().collect()
}

/// The addresses on which a started node listens.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Addresses {
    /// The Kafka address that all shards share. This is the PLAINTEXT listener's address, or the first listener's if
    /// there is no PLAINTEXT listener.
    pub clients: Option<SocketAddr>,
    /// Each shard's own Kafka address. Empty unless `kafka.routing` is `core`.
    pub shards: Vec<SocketAddr>,
    /// The address on which this node accepts connections from other nodes.
    pub peers: Option<SocketAddr>,
    /// The address of the admin HTTP endpoint, or `None` if it is switched off.
    pub admin: Option<SocketAddr>,
    /// The addresses of the embedding program's protocols, in the order in which they were added.
    pub protocols: Vec<SocketAddr>,
}

/// A node whose control core is running. It can serve once `ready` is true.
#[derive(Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Node {
    /// The addresses that the node has bound.
    pub addresses: Addresses,
    /// Sends commands to the control core. Senders wait while the queue is full.
    pub commands: mpsc::Sender<Command>,
    /// Whether the node can serve. Once true, it stays true. The channel closes when the node has ended.
    pub ready: watch::Receiver<bool>,
    /// The latest committed metadata.
    pub images: watch::Receiver<Arc<Image>>,
    /// One handle per shard, through which other threads of the process call that shard.
    pub gates: Vec<Gate>,
    /// The control core's thread. Joining the thread waits for the node to end, and returns the node's error, if any.
    pub control: JoinHandle<Result<(), NodeError>>,
}

/// Starts a node with its threads on the cores that `plan` names.
///
/// # Errors
/// When a step of the start fails. Nothing is left running then.
#[cfg_attr(not(internals), doc(hidden))]
pub fn boot(config: &Config, plan: &CorePlan) -> Result<Node, NodeError> {
    boot_with(config, plan, &[], None)
}

/// Like [`boot`], but also serves the embedding program's `protocols`. If given, `executors` selects the executor on
/// which each shard runs.
///
/// # Errors
/// See [`boot`].
#[cfg_attr(not(internals), doc(hidden))]
pub fn boot_with(
    config: &Config,
    plan: &CorePlan,
    protocols: &[Protocol],
    executors: Option<Executors>,
) -> Result<Node, NodeError> {
    boot_extended(
        config,
        plan,
        &ShardExtensions { protocols: protocols.to_vec(), ..ShardExtensions::default() },
        executors,
    )
    .map(|(node, _)| node)
}

pub(crate) fn boot_extended(
    config: &Config,
    plan: &CorePlan,
    extensions: &ShardExtensions,
    executors: Option<Executors>,
) -> Result<(Node, Incarnation), NodeError> {
    let config = &config.clone().with_absolute_paths();
    if config.raise_file_limit {
        raise_open_files();
    }
    CoreMask::of(&thread_cores(config, plan).start)
        .run(|| boot_on_this_thread(config, plan, extensions, executors))
        .map_err(no_thread)?
}

pub(crate) fn no_thread(error: std::io::Error) -> NodeError {
    NodeError::Resources(error.to_string())
}

fn boot_on_this_thread(
    config: &Config,
    plan: &CorePlan,
    extensions: &ShardExtensions,
    executors: Option<Executors>,
) -> Result<(Node, Incarnation), NodeError> {
    let threads = thread_cores(config, plan);
    let helpers = CoreMask::of(&threads.helpers);
    let listening = extensions.protocols.iter().filter(|protocol| protocol.address.is_some()).count();
    if listening > PROTOCOLS_MAX {
        let why = format!("a node serves at most {PROTOCOLS_MAX} protocols of the program, not {listening}");
        return Err(NodeError::Resources(why));
    }
    if cfg!(not(feature = "remote")) && config.storage.remote.url.is_some() {
        let why = "`storage.remote.url` is set, but this program was built without the feature `remote`";
        return Err(NodeError::Bucket(why.into()));
    }
    if cfg!(not(feature = "mirror")) && config.mirror.sources_dir.is_some() {
        let why = "`mirror.sources_dir` is set, but this program was built without the feature `mirror`";
        return Err(NodeError::Resources(why.into()));
    }
    let memory = Memory::plan(config, memory_limit(), plan.shards.len());
    if let Some(why) = memory.too_little() {
        return Err(NodeError::Memory(why));
    }
    if let Some(why) = ProcessLimits::of_process(config).too_few_files() {
        return Err(NodeError::Resources(why));
    }
    highwater_base::info!("memory: {}", memory.summary());
    highwater_base::debug!("memory: {memory}");
    let executors = executors.unwrap_or_else(|| executors_of(&config.cores));
    let io = IoStatus::choose(&config.cores, &executors)?;
    io.log();
    let mut certificates = Certificates::load(config, listening).map_err(NodeError::Tls)?;
    let shard_count = u16::try_from(plan.shards.len()).expect("the configuration bounds the shards");
    let reservations =
        Reservations::new(config.cores.reserved.clone(), shard_count).map_err(NodeError::Reserved)?;
    let data_dir = DataDir::hold(&config.storage.data_dir)?;
    let space = disk_space(config, shard_count, &data_dir);
    let reserve = reserve::Reserve::prepare(data_dir.path(), &space);
    let MetadataFiles {
        store: unstarted,
        raft: raft::RecoveredRaft { storage, mut image },
        log_dir_id,
        cluster_to_rejoin,
    } = metadata_files::open(config, &data_dir)?;
    #[cfg(feature = "remote")]
    let bucket = crate::runtime::bucket::OpenedBucket::new(&config.storage.remote, storage.is_new())?;
    mounts::record(data_dir.path(), Some(log_dir_id));
    let first_id = metadata_files::first_producer_id_after_restore(data_dir.path(), &image);
    let (disk, is_new) = (storage.disk(), storage.is_new());
    let (events_sender, mut events) = mpsc::unbounded_channel();
    // The channel needs no bound: the store sends one event for
    // each work item that it gets, and their number is bounded.
    let start_store = move || unstarted.begin(disk, is_new, move |event| _ = events_sender.send(event));
    let mut opened = helpers.run(start_store).map_err(no_thread)??;
    if let Some(owner) = DataDirOwner::of(&opened.identity, log_dir_id) {
        owner.persist(data_dir.path());
    }
    for (partition, shard) in opened.placements {
        image.put_local_shard(partition, shard);
    }
    // In a drill, the snapshot may name the cluster that was copied.
    if !opened.identity.cluster_id.is_empty() {
        image.cluster_id = opened.identity.cluster_id.as_str().into();
    }
    let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
    let logins = LoginSetup::read(config, commands.downgrade()).map_err(NodeError::Logins)?;
    let mut homes = StoredHomes { arrivals: opened.arrivals, store: &mut opened.store, events: &mut events };
    reshard(config, &data_dir, (&mut image, &mut homes), shard_count)?;
    let arrivals = homes.arrivals;
    let admin = config.admin.addr.map(listen_admin).transpose()?;
    let peers = match config.cluster.mode {
        Mode::Standalone => None,
        Mode::Cluster => Some(PeersSetup::listen(config)?),
    };
    let setups = shard_setups(config, plan, &data_dir, &space, (&image, &arrivals), extensions)?;
    let shards = start_shards(&executors, io.backend(), setups)?.cancelled_on_drop();
    for (listener, tls) in certificates.take_updates() {
        for link in &shards.links {
            let sent = link.hand_over(ToDriver::SetTls { listener, tls: Arc::clone(&tls) });
            assert!(sent.is_ok(), "an empty mailbox has room for all listeners");
        }
    }
    let bound = listeners::bound(config, &shards.addresses);
    let addresses = Addresses {
        clients: Some(bound[0].shared),
        shards: bound[0].by_shard.clone(),
        peers: peers.as_ref().and_then(|peers| peers.listener.local_addr().ok()),
        admin: admin.as_ref().and_then(|listener| listener.local_addr().ok()),
        protocols: shards.addresses[0][listeners::of_sessions(config).len()..].to_vec(),
    };
    let first = &bound[0].advertised;
    let endpoint = |&port| Endpoint { host: first.host.clone(), port };
    let (images_sender, images) = watch::channel(Arc::new(image.clone()));
    let gates = shards.gates.clone();
    let balancer = BalancerSetup {
        config: config.cluster.balancer.into(),
        rack_aware: config.cluster.placement.rack_aware,
        gates: gates.clone(),
        folder: data_dir.partitions(),
        space: space.clone(),
        images: images.clone(),
        commands: commands.downgrade(),
    };
    let cluster = ClusterSetup {
        cluster_to_rejoin,
        ..cluster_setup(config, &opened.identity, storage, peers, balancer, shard_count)?
    };
    let (roles, incarnation) = (config.cluster.roles, opened.identity.incarnation);
    let register = RegisterNode {
        node: config.cluster.node_id,
        incarnation,
        rack: config.cluster.rack.clone(),
        client: endpoint(&first.port),
        shard_clients: first.shard_ports.iter().map(endpoint).collect(),
        disk: log_dir_id,
        capabilities: Capabilities { voter: roles.voter, leader: roles.leader, replica: roles.replica },
        cluster: cluster.member.at.clone(),
        clean_stop: opened.identity.clean_stop,
        feature_level: config.cluster.feature_level(),
        ..RegisterNode::default()
    };
    let mut declaration = config.declaration();
    declaration.services.clone_from(&extensions.services);
    if config.mirror.sources_dir.is_none() {
        declaration.services.insert(crate::metadata::mirrors::NO_SOURCES.into());
    }
    let control = Control::new(
        ControlConfig {
            register,
            shards: shard_count,
            defaults: config.topic_defaults(),
            placement: config.cluster.placement,
            lease: LeaseDurations::of(config.cluster.raft.election_timeout),
            first_rebalance_delay: config.cluster.groups.first_rebalance_delay,
            seed: entropy()?,
        },
        image,
    )
    .with_producer_ids(u32::from_ne_bytes(entropy()?), first_id)
    .with_memory(memory.of_control())
    .with_arrivals(arrivals)
    .with_reservations(reservations)
    .with_election_wait(config.cluster.replication.election_wait)
    .with_listeners(listeners::named(&bound))
    .with_offsets_retention(config.cluster.client_limits.offsets_retention)
    .with_transactional_id_expiry(config.cluster.client_limits.transactional_id_expiration)
    .with_session_max(config.cluster.client_limits.session_timeout_max)
    .with_session_min(config.cluster.groups.session_timeout_min)
    .with_consumer_session(config.cluster.groups.consumer_session_timeout)
    .with_declaration(declaration, config.cluster.mode == Mode::Standalone);
    let (ready_sender, ready) = watch::channel(false);
    // A program may start the next node when this channel closes, so it stays open until all ports and files are free.
    let until_ended = ready_sender.clone();
    let core = ControlCore {
        control,
        shards,
        store: opened.store,
        identity: opened.identity,
        log_dir_id,
        store_events: events,
        commands: inbox,
        ready: ready_sender,
        images: images_sender,
        certificates,
        reserve,
        data_dir,
    };
    #[cfg(feature = "metrics")]
    let start_admin = {
        #[allow(unused_mut, reason = "only some features add to it")]
        let mut local =
            LocalQueryHandler::new(config, io, &plan.shards, &gates, &commands, images.clone(), space);
        #[cfg(feature = "remote")]
        if let Some(bucket) = bucket {
            let started = bucket.start(
                (config, &threads.background[..], memory.bucket),
                &gates,
                &commands,
                images.clone(),
            );
            local.bucket = Some(started.map_err(no_thread)?);
        }
        #[cfg(feature = "mirror")]
        {
            let settings = (config, &threads.background[..], memory.mirror);
            let started =
                crate::runtime::mirror::MirrorHandle::start(settings, &gates, &commands, images.clone());
            local.mirrors = started.map_err(no_thread)?;
        }
        highwater_admin::prepare(config, admin, local, commands.clone(), images.clone(), &core.certificates)
    };
    #[cfg(not(feature = "metrics"))]
    let start_admin = Box::new(Ok);
    let pin = ControlAffinity { to: plan.control.map(|core| usize::from(core.0)), helpers };
    let remedy = MetadataRemedy::of(config);
    let control = helpers
        .spawn("control", move || {
            crate::handle::forbid_blocking();
            let ended = control_core::run(core, cluster, logins, pin, start_admin);
            let ended = ended.map_err(|error| remedy.explain(error, cluster_to_rejoin.is_some()));
            drop(until_ended);
            ended
        })
        .map_err(no_thread)?;
    Ok((Node { addresses, commands, ready, images, gates, control }, incarnation))
}

/// Collects the settings for forming or joining a cluster. A standalone node counts as a one-node cluster that is
/// already formed.
fn cluster_setup(
    config: &Config,
    identity: &Identity,
    storage: raft::Storage,
    peers: Option<PeersSetup>,
    balancer: BalancerSetup,
    shards: u16,
) -> Result<ClusterSetup, NodeError> {
    let cluster = &config.cluster;
    let at = peers.as_ref().map(|_| Endpoint::from(&cluster.cluster_advertised())).unwrap_or_default();
    let member = Member { node: identity.node, disk: identity.disk, at };
    let formed = match identity.cluster_id.parse::<ClusterId>() {
        Ok(id) if identity.founders.members().is_empty() && peers.is_none() => {
            Some((id, Founders::new(vec![member.clone()]).expect("one has no id twice")))
        }
        Ok(id) => Some((id, identity.founders.clone())),
        Err(_) if identity.cluster_id.is_empty() => None,
        Err(error) => return Err(NodeError::Resources(error.to_string())),
    };
    let wall = Duration::from_millis(u64::try_from(wall_ms()).unwrap_or_default());
    let storage = match peers {
        Some(_) => storage.with_election_wait(cluster.replication.election_wait, wall),
        None => storage,
    };
    let raft = RaftConfig {
        heartbeat: cluster.raft.heartbeat_interval,
        election_min: cluster.raft.election_timeout,
        election_max: cluster.raft.election_timeout * 2,
        snapshot_every: cluster.raft.snapshot_threshold.into(),
        keep_entries: (cluster.raft.snapshot_threshold / 2).min(5000).into(),
        seed: u64::from_ne_bytes(entropy()?),
        ..RaftConfig::new(identity.node, identity.incarnation)
    };
    Ok(ClusterSetup {
        member,
        incarnation: identity.incarnation,
        may_vote: cluster.roles.voter,
        seeds: cluster.seeds.iter().map(Endpoint::from).collect(),
        voters: cluster.raft.voters,
        raft,
        storage,
        peers,
        formed,
        cluster_to_rejoin: None,
        balancer,
        data_dir: config.storage.data_dir.clone(),
        shards,
        seed: u64::from_ne_bytes(entropy()?),
    })
}

fn listen_admin(address: SocketAddr) -> Result<std::net::TcpListener, NodeError> {
    if cfg!(not(feature = "metrics")) {
        let reason = "this program was built without the feature `metrics`".into();
        return Err(NodeError::Admin { address, reason });
    }
    let failed = |error: std::io::Error| NodeError::Admin { address, reason: error.to_string() };
    let listener = std::net::TcpListener::bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    highwater_shards::reactor::keepalive::enable(&listener).map_err(|error| failed(error.into()))?;
    Ok(listener)
}
