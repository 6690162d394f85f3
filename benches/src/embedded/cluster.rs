//! The nodes and the topic of a run. Dropping the cluster removes what the run has made.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use highwater::config::{NodeId, Setting, Sources};
use highwater::metadata::request::{NewTopic, Reply, Request};
use highwater::shards::ids::PartitionIndex;
use highwater::{Config, Engine, ErrorKind, Reason, Remote, Topic};
use rustix::process::{Pid, Signal};

use super::handles::BenchHandles;
use super::readers::SubscriberProtocol;
use crate::cli::embedded::{ClientKind, EmbeddedArgs, LeaderFault, LeaderPlace, ReaderKind};
use crate::floor::PeerProcess;
use crate::waiting::{SLICE, until};

type Keys = Vec<(String, String)>;

const ANY_PORT: &str = "127.0.0.1:0";
const TOPIC_TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds what a run keeps on the disk, unless `--topic-config` has these keys.
const RETENTION: [(&str, u32); 2] = [("retention.bytes", 256 << 20), ("segment.bytes", 64 << 20)];
/// Nodes that share this host have these, unless they are given a key of `cores`.
const SHARED_CORES: [(&str, &str); 3] =
    [("cores.shard_count", "1"), ("cores.pin", "false"), ("cores.spin_us", "0")];

pub struct BenchCluster {
    pub topic: String,
    pub partitions: u32,
    pub subscriber: SubscriberProtocol,
    /// The leader that the topic was given. `None` if the cluster has chosen.
    pub leader: Option<NodeId>,
    brokers: Option<String>,
    engine: Option<(NodeId, Engine)>,
    /// The nodes from id 2 on.
    peers: Vec<PeerProcess>,
    /// The data of the nodes, unless they are the user's.
    folder: Option<PathBuf>,
    may_have_topic: bool,
}

impl BenchCluster {
    pub fn start(args: &EmbeddedArgs) -> Result<Self> {
        let (pid, seconds) = (std::process::id(), SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs());
        let mut cluster = Self {
            topic: format!("highwater-bench-{seconds}-{pid}"),
            subscriber: SubscriberProtocol::default(),
            partitions: args.partitions.unwrap_or(1),
            leader: None,
            brokers: args.brokers.clone(),
            engine: None,
            peers: Vec::new(),
            folder: None,
            may_have_topic: false,
        };
        if let Some(path) = &args.config {
            let text = fs::read_to_string(path).with_context(|| format!("--config {}", path.display()))?;
            cluster.start_engine(args, load(Some((path.display().to_string(), text)), &args.set)?)?;
        } else if args.starts_cluster() {
            let folder = args.dir.join(format!("highwater-bench-embedded-{pid}"));
            fs::create_dir(&folder).with_context(|| format!("--dir {}", args.dir.display()))?;
            cluster.folder = Some(folder.clone());
            cluster.start_nodes(args, &folder)?;
        }
        cluster.create_topic(args).context("cannot create the topic")?;
        Ok(cluster)
    }

    fn start_nodes(&mut self, args: &EmbeddedArgs, folder: &Path) -> Result<()> {
        let ports = (0..args.nodes).map(|_| TcpListener::bind(ANY_PORT)).collect::<Result<Vec<_>, _>>()?;
        let addresses = ports.into_iter().map(|port| port.local_addr()).collect::<Result<Vec<_>, _>>()?;
        let own = load(None, &loopback_keys(1, &addresses, folder, &args.set)?)?;
        for id in 2..=addresses.len() {
            let keys = loopback_keys(id, &addresses, folder, &args.peer_set)?;
            load(None, &keys).context("--peer-set")?;
            let words = keys.iter().map(|(key, value)| format!("{key}={value}"));
            let words = Vec::from_iter(std::iter::once("member".to_owned()).chain(words));
            self.peers.push(PeerProcess::start(&words).with_context(|| format!("node {id}"))?);
        }
        self.start_engine(args, own)
    }

    fn start_engine(&mut self, args: &EmbeddedArgs, config: Config) -> Result<()> {
        let (id, protocol) = (config.cluster.node_id, self.subscriber.clone());
        let engine = match args.reader.contains(&ReaderKind::Subscriber) {
            true => Engine::launch(config.protocol(ANY_PORT.parse()?, move || protocol.clone()))?,
            false => Engine::launch(config)?,
        };
        let mut started = engine.started();
        if let Err(ended) = until("the node to find its cluster", || Ok(started.wait_for(SLICE)))? {
            engine.stop()?;
            bail!(ended);
        }
        engine.advice().iter().for_each(|advice| eprintln!("advice: {advice}"));
        self.brokers = engine.addresses().clients.as_ref().map(SocketAddr::to_string);
        if args.spread && args.partitions.is_none() {
            self.partitions =
                engine.client().snapshot_blocking().context("the node has ended")?.shards.len() as u32;
        }
        self.engine = Some((id, engine));
        Ok(())
    }

    fn create_topic(&mut self, args: &EmbeddedArgs) -> Result<()> {
        let is_given = |key: &str| args.topic_config.iter().any(|(given, _)| given == key);
        let bounds = RETENTION.into_iter().filter(|(key, _)| !is_given(key));
        let settings = bounds.map(|(key, bytes)| (key.to_owned(), bytes.to_string()));
        let settings = settings.chain(args.topic_config.iter().cloned());
        let mut ready = match &self.engine {
            None => {
                let topic = Topic::new(&self.topic).partitions(self.partitions).replicas(args.nodes);
                let topic = settings.fold(topic, |topic, (key, value)| topic.setting(key, value));
                let remote = Remote::connect(self.brokers()?)?;
                self.may_have_topic = true;
                remote.create_topic(topic)
            }
            Some((own, engine)) => {
                let replicas = choose_replicas(args, *own, engine)?;
                (self.leader, self.may_have_topic) = (Some(replicas[0]), true);
                let topics = vec![NewTopic {
                    name: self.topic.clone(),
                    assignment: (0..self.partitions)
                        .map(|at| (PartitionIndex(at), replicas.clone()))
                        .collect(),
                    config: settings.map(|(key, value)| (key, Some(value))).collect(),
                    ..NewTopic::default()
                }];
                let request = Request::CreateTopics { topics, validate_only: false, timeout: TOPIC_TIMEOUT };
                let Some(Reply::CreateTopics(mut created)) = engine.client().ask_blocking(request) else {
                    bail!("the node has ended");
                };
                created.remove(0).map_err(|refusal| anyhow!(refusal.message))?;
                engine.ensure_topic(Topic::new(&self.topic))
            }
        };
        until("its leaders", || Ok(ready.wait_for(SLICE).transpose()?))
    }

    pub fn engine(&self) -> &Engine {
        &self.engine.as_ref().expect("the flags were checked").1
    }

    /// Returns the addresses of the protocols that the node in this process serves.
    pub fn listeners(&self) -> &[SocketAddr] {
        self.engine.as_ref().map_or(&[], |(_, engine)| &engine.addresses().protocols)
    }

    pub fn brokers(&self) -> Result<&str> {
        self.brokers.as_deref().context("the node has no Kafka listener")
    }

    pub fn handles(&self, kind: ClientKind) -> Result<BenchHandles<'_>> {
        Ok(match kind {
            ClientKind::Node => BenchHandles::Node(self.engine()),
            ClientKind::Remote => BenchHandles::Remote(Remote::connect(self.brokers()?)?),
        })
    }

    /// Returns the leader of the busy partition, if this process has a node and that knows of another than the first.
    pub fn new_leader(&self) -> Option<NodeId> {
        self.engine.as_ref()?.1.leader(&self.topic, 0).filter(|now| Some(*now) != self.leader)
    }

    pub fn inflict(&self, fault: LeaderFault) -> Result<()> {
        ensure!(self.new_leader().is_none(), "the leader has changed before the fault");
        let leader = self.leader.and_then(|id| self.peers.get(usize::try_from(id.0).ok()?.checked_sub(2)?));
        let pid = leader.and_then(|peer| Pid::from_raw(peer.pid().try_into().ok()?));
        let signal = if fault == LeaderFault::Death { Signal::KILL } else { Signal::STOP };
        Ok(rustix::process::kill_process(pid.expect("the flags were checked"), signal)?)
    }

    /// Removes what the run has made. Each step is tried once, also after another has failed.
    pub fn stop(&mut self) -> Result<()> {
        let is_in_users_cluster = std::mem::take(&mut self.may_have_topic) && self.folder.is_none();
        let deleted = if is_in_users_cluster { self.delete_topic() } else { Ok(()) };
        let stopped = self.engine.take().map_or(Ok(()), |(_, engine)| stop_engine(engine));
        self.peers.clear();
        if let Some(folder) = self.folder.take() {
            fs::remove_dir_all(&folder).with_context(|| folder.display().to_string())?;
        }
        deleted.with_context(|| {
            format!("the topic `{}` may be left: `highwater topic delete` removes it", self.topic)
        })?;
        Ok(stopped?)
    }

    fn delete_topic(&self) -> Result<()> {
        let deleted = match &self.engine {
            Some((_, engine)) => engine.delete_topic(&self.topic).wait(),
            None => Remote::connect(self.brokers()?)?.delete_topic(&self.topic).wait(),
        };
        match deleted {
            Err(error) if error.kind() != ErrorKind::Unknown => Err(error.into()),
            _ => Ok(()),
        }
    }
}

impl Drop for BenchCluster {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            eprintln!("error: {error:#}");
        }
    }
}

/// Readers may still settle jobs of the deleted topic, or look for a dead coordinator. That does not fail a run.
fn stop_engine(engine: Engine) -> Result<(), highwater::Error> {
    match engine.stop().map_err(highwater::Error::from) {
        Err(error) if error.reason() == Some(Reason::Unfinished) => {
            eprintln!("warning: {error}");
            Ok(())
        }
        stopped => stopped,
    }
}

/// Returns the replicas of each partition, the leader first. A far leader's followers are far too, if there are enough.
fn choose_replicas(args: &EmbeddedArgs, own: NodeId, engine: &Engine) -> Result<Vec<NodeId>> {
    let is_far = args.leader == LeaderPlace::Far;
    let needed = usize::from(args.nodes).max(1 + usize::from(is_far));
    let mut nodes = until(&format!("{needed} nodes that can lead"), || {
        let image = engine.client().snapshot_blocking().context("the node has ended")?.image;
        let nodes = Vec::from_iter(image.nodes.keys().copied().filter(|node| image.can_lead(*node)));
        Ok((nodes.len() >= needed && (is_far || nodes.contains(&own))).then_some(nodes))
    })?;
    nodes.sort_by_key(|node| (*node == own) == is_far);
    nodes.truncate(args.nodes.into());
    Ok(nodes)
}

/// Returns the settings of node `id` of those that listen for each other on `addresses`.
fn loopback_keys(id: usize, addresses: &[SocketAddr], folder: &Path, given: &Keys) -> Result<Keys> {
    let mut keys = vec![
        ("storage.data_dir", folder.join(id.to_string()).display().to_string()),
        ("cluster.client_addr", TcpListener::bind(ANY_PORT)?.local_addr()?.to_string()),
        ("admin.addr", "none".to_owned()),
    ];
    if addresses.len() > 1 {
        let seeds = Vec::from_iter(addresses.iter().map(SocketAddr::to_string));
        keys.extend([
            ("cluster.mode", "cluster".to_owned()),
            ("cluster.node_id", id.to_string()),
            ("cluster.cluster_addr", seeds[id - 1].clone()),
            ("cluster.seeds", format!("[{}]", seeds.join(","))),
            ("security.cluster_secret", "a secret of the benchmarks".to_owned()),
        ]);
        if !given.iter().any(|(key, _)| key.starts_with("cores.")) {
            keys.extend(SHARED_CORES.map(|(key, value)| (key, value.to_owned())));
        }
    }
    for (key, _) in given {
        ensure!(
            keys.iter().all(|(own, _)| own != key),
            "the command sets `{key}` itself: use --config to choose it"
        );
    }
    Ok(keys.into_iter().map(|(key, value)| (key.to_owned(), value)).chain(given.iter().cloned()).collect())
}

fn load(file: Option<(String, String)>, keys: &[(String, String)]) -> Result<Config> {
    let flag = |(path, value): &(String, String)| Setting {
        path: path.clone(),
        value: value.clone(),
        flag: format!("{path}={value}"),
    };
    let sources = Sources { file, env: Vec::new(), flags: keys.iter().map(flag).collect() };
    Ok(highwater::config::load(&sources).map_err(|problems| anyhow!("{problems}"))?.config)
}

/// Runs one of the other nodes, until the process is killed.
pub fn serve(keys: &[(String, String)]) -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // Ctrl-C is for the command, which stops its own node while this one still runs.
    rustix::process::setsid()?;
    let engine = Engine::launch(load(None, keys)?)?;
    println!("{}", engine.addresses().clients.context("the node does not listen")?);
    if engine.started().wait().is_err() {
        return Ok(engine.stop()?);
    }
    loop {
        std::thread::park();
    }
}
