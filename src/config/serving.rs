//! This module lets the embedding program add its own protocols to a node. The node's shards serve them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use highwater_host::{Guest, QueuesGuest, ServicesGuest, ShardHost};
use highwater_queues::QueueLimits;
use highwater_services::service::ServiceProgram;
use highwater_shards::front::Front;
use highwater_shards::ids::ShardId;
use highwater_shards::reactor::boot::Executors;
#[cfg(feature = "glommio")]
use highwater_shards::reactor::glommio::HostedShard;
use tokio::sync::watch;

use super::handle_env::HandleEnv;
use super::host::HostsShared;
use super::protocol::{ProtocolContext, ProtocolFront};
use super::resident::{self, AnyResidentQueues, Resident};
use super::service::{self, Service};
use super::{Settings, Topic};
use crate::config::{Config, LoadedConfig, Memory, Mode, memory_limit};
use crate::error::{ExitStatus, Failure};
use crate::handle::{Error, ErrorKind};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::runtime::CoreMask;
use crate::runtime::boot::Node;
use crate::runtime::fronts::{Protocol, ShardExtensions};

/// A [`Config`] plus your application's extensions: custom protocols, per-core state and executors. Pass it to
/// [`Engine::start`](super::Engine::start).
#[derive(Clone)]
pub struct Serving {
    config: Config,
    on_cores: OnCores,
}

/// The embedding program's extensions to a node: custom protocols, per-core state and executors.
#[derive(Clone, Default)]
pub struct OnCores {
    protocols: Vec<ProtocolListener>,
    services: BTreeMap<String, (Topic, Arc<ServiceProgram>)>,
    topics: Vec<Topic>,
    resident: Option<PrepareResidents>,
    pub(super) executors: Option<Executors>,
}

/// A protocol with an address. A [`super::Protocol`] is made once its context is known.
#[derive(Clone)]
enum ProtocolListener {
    Front(Protocol),
    Tasks(Arc<dyn Fn(ProtocolContext) -> Protocol + Send + Sync>),
}

/// What runs on the shards, the residents' queues, and what the hosts share.
type PreparedExtensions = (ShardExtensions, Option<AnyResidentQueues>, Arc<HostsShared>);

impl fmt::Debug for Serving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Serving").field("config", &self.config).finish_non_exhaustive()
    }
}

/// Sets up the application's `Resident` objects, given the number of shards and the cores of helper threads. Returns
/// their request queues, and the function that makes them.
type PrepareResidents =
    Arc<dyn Fn(&Config, usize, CoreMask) -> std::io::Result<(AnyResidentQueues, MakeGuest)> + Send + Sync>;
type MakeGuest = Box<dyn Fn(ShardId) -> Box<dyn Guest> + Send + Sync>;

impl Config {
    /// Serves a custom protocol at `address`, on the cores that own the partitions. `make` is called
    /// once per shard. Kafka clients still use the configured address. With port 0 the OS picks a port,
    /// which [`Addresses::protocols`](crate::runtime::boot::Addresses::protocols) reports.
    ///
    /// ```
    /// use std::io::{BufRead, BufReader, Write};
    /// use std::net::{SocketAddr, TcpStream};
    /// use std::sync::Arc;
    /// use std::time::Duration;
    ///
    /// use bytes::Bytes;
    /// use highwater::metadata::image::Image;
    /// use highwater::metadata::request::{Reply, Request};
    /// use highwater::shards::batch::{Attributes, BatchWriter};
    /// use highwater::shards::front::{CloseReason, Cx, Front};
    /// use highwater::shards::ids::PartitionIndex;
    /// use highwater::shards::mail::{Acks, Answer, Op, Token};
    /// use highwater::shards::reactor::clock::wall_ms;
    /// use highwater::{Config, Engine, Topic};
    ///
    /// /// Appends each frame to the topic "inbox", and answers with its offset.
    /// struct Inbox;
    ///
    /// impl Front for Inbox {
    ///     /// The number of frames that are not answered yet.
    ///     type Session = usize;
    ///     type View = Arc<Image>;
    ///     type Request = Request;
    ///     type Reply = Reply;
    ///
    ///     fn open(&mut self, _: &mut Cx<'_, Self>, _: SocketAddr) -> usize {
    ///         0
    ///     }
    ///
    ///     fn on_frame(&mut self, cx: &mut Cx<'_, Self>, unanswered: &mut usize, frame: Bytes) {
    ///         let partition = cx.view.topic("inbox").map(|topic| topic.partition_id(PartitionIndex(0)));
    ///         let Some((partition, shard)) = partition.and_then(|id| Some((id, cx.view.local_shard(id)?))) else {
    ///             return cx.close(CloseReason::UnansweredError);
    ///         };
    ///         let mut batch = BatchWriter::default();
    ///         batch.push(wall_ms(), None, Some(&frame), &[]);
    ///         let records = batch.finish(Attributes::default(), None);
    ///         let deadline = cx.now + Duration::from_secs(60);
    ///         cx.submit(shard, partition, Token(0), Op::Append { acks: Acks::All, deadline, records });
    ///         *unanswered += 1;
    ///     }
    ///
    ///     fn on_answer(&mut self, cx: &mut Cx<'_, Self>, unanswered: &mut usize, _: Token, answer: Answer) {
    ///         *unanswered -= 1;
    ///         match answer {
    ///             Answer::Appended(Ok(at)) => cx.send(vec![format!("{}\n", at.base_offset).into()]),
    ///             _ => cx.close(CloseReason::UnansweredError),
    ///         }
    ///     }
    ///
    ///     fn in_flight(&self, unanswered: &usize) -> usize {
    ///         *unanswered
    ///     }
    ///
    ///     fn on_reply(&mut self, _: &mut Cx<'_, Self>, _: &mut usize, _: Token, _: Reply) {}
    ///     fn on_timeout(&mut self, _: &mut Cx<'_, Self>, _: &mut usize, _: Token) {}
    ///     fn on_closed(&mut self, _: &mut Cx<'_, Self>, _: &mut usize) {}
    /// }
    ///
    /// # let data = std::env::temp_dir().join(format!("highwater-doc-serve-{}", std::process::id()));
    /// let engine = Engine::start(Config::new(&data).serve("127.0.0.1:0".parse()?, |_shard| Inbox))?;
    /// engine.create_topic(Topic::new("inbox").partitions(1)).wait()?;
    ///
    /// // A frame begins with its length: four bytes, big-endian.
    /// let mut client = TcpStream::connect(engine.addresses().protocols[0])?;
    /// client.write_all(b"\0\0\0\x05hello")?;
    /// assert_eq!(BufReader::new(client).lines().next().transpose()?.as_deref(), Some("0"));
    /// # engine.stop()?;
    /// # std::fs::remove_dir_all(data)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn serve<F>(self, address: SocketAddr, make: impl Fn(ShardId) -> F + Send + Sync + 'static) -> Serving
    where
        F: Front<View = Arc<Image>, Request = Request, Reply = Reply>,
    {
        Serving { config: self, on_cores: OnCores::default() }.serve(address, make)
    }

    /// Runs a [`Service`] on the topic `topic`, which the node creates if it is not there, with `NAME.snapshots` beside it.
    /// `make` returns the first state of a partition. Every node that can get a replica must add the service.
    pub fn service<S: Service>(self, topic: Topic, make: impl Fn() -> S + Send + Sync + 'static) -> Serving {
        Serving { config: self, on_cores: OnCores::default() }.service(topic, make)
    }

    /// Serves a [`Protocol`](super::Protocol) at `address`. `make` is called once on each core.
    ///
    /// ```
    /// use std::io::{Read, Write};
    ///
    /// use highwater::{Config, Engine, Protocol, Record, Result, Session, Topic};
    ///
    /// /// Appends each frame to the topic "inbox", and answers with its offset.
    /// struct Inbox;
    ///
    /// impl Protocol for Inbox {
    ///     async fn serve(&self, session: Session) -> Result<()> {
    ///         let inbox = session.producer("inbox")?.open()?;
    ///         while let Some(frame) = session.next_frame().await {
    ///             let at = inbox.publish(Record::new(&frame)).await?;
    ///             session.send(&at.offset.to_be_bytes());
    ///         }
    ///         Ok(())
    ///     }
    /// }
    ///
    /// # let data = std::env::temp_dir().join(format!("highwater-doc-protocol-{}", std::process::id()));
    /// let engine = Engine::start(Config::new(&data).protocol("127.0.0.1:0".parse()?, || Inbox))?;
    /// engine.create_topic(Topic::new("inbox").partitions(1)).wait()?;
    ///
    /// // A frame begins with its length: four bytes, big-endian.
    /// let (mut client, mut answer) = (std::net::TcpStream::connect(engine.addresses().protocols[0])?, [1; 12]);
    /// client.write_all(b"\0\0\0\x05hello")?;
    /// client.read_exact(&mut answer)?;
    /// assert_eq!(answer[4..], [0; 8]);
    /// # engine.stop()?;
    /// # std::fs::remove_dir_all(data)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn protocol<P: super::Protocol>(
        self,
        address: SocketAddr,
        make: impl Fn() -> P + Send + Sync + 'static,
    ) -> Serving {
        Serving { config: self, on_cores: OnCores::default() }.protocol(address, make)
    }

    /// Configures the node to run one [`Resident`], an object of your application, on each shard. `make` creates the
    /// object on the shard's thread. All of a node's residents have the same type.
    pub fn resident<R: Resident>(self, make: impl Fn(ShardId) -> R + Send + Sync + 'static) -> Serving {
        Serving { config: self, on_cores: OnCores::default() }.resident(make)
    }

    /// Runs the shards on the program's own glommio executors. At startup, `host` is called once per shard. It must
    /// pass the shard to an executor, and that executor must await [`HostedShard::run`]. glommio needs io_uring.
    ///
    /// Code on these executors must never block waiting for the engine: the shard that has to respond runs on the same
    /// thread. Instead:
    /// - Start the engine on another thread.
    /// - Await the engine's futures through a [`Relay`](crate::glommio::Relay).
    /// - Stop the engine with [`Engine::shutdown`](super::Engine::shutdown).
    ///
    /// ```
    /// use highwater::glommio::runtime::{LocalExecutorBuilder, spawn_local};
    /// use highwater::glommio::{HostedShard, Relay};
    /// use highwater::{Config, Engine, Record, Topic};
    ///
    /// # if let Err(why) = highwater::shards::reactor::uring::check_host() {
    /// #     eprintln!("left out: {why}");
    /// #     return Ok(());
    /// # }
    /// # let data = std::env::temp_dir().join(format!("highwater-doc-hosted-{}", std::process::id()));
    /// let mut config = Config::new(&data);
    /// config.cores.shard_count = Some(1);
    /// let (shards, hosted) = std::sync::mpsc::channel::<HostedShard>();
    /// let (started, engine) = tokio::sync::oneshot::channel::<Engine>();
    ///
    /// let executor = LocalExecutorBuilder::default().spawn(async move || {
    ///     let shard = spawn_local(hosted.recv().expect("the node has a shard").run());
    ///     // The program's own tasks run beside the shard, on the same thread.
    ///     let mut relay = Relay::new().expect("a file descriptor");
    ///     let engine = relay.wait(engine).await.expect("the node starts");
    ///     relay.wait(engine.create_topic(Topic::new("orders"))).await?;
    ///     let producer = engine.producer("orders").open()?;
    ///     let at = relay.wait(producer.publish(Record::new("filled"))).await?;
    ///     relay.wait(engine.shutdown()).await?;
    ///     shard.await;
    ///     highwater::Result::Ok(at.offset)
    /// })?;
    ///
    /// let engine = Engine::start(config.hosted(move |shard| shards.send(shard).expect("the executor waits")))?;
    /// started.send(engine).expect("the executor waits");
    /// assert_eq!(executor.join()?, Ok::<_, highwater::Error>(0));
    /// # std::fs::remove_dir_all(data)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg(feature = "glommio")]
    pub fn hosted(self, host: impl Fn(HostedShard) + Send + Sync + 'static) -> Serving {
        Serving { config: self, on_cores: OnCores::default() }.hosted(host)
    }
}

impl From<Config> for Serving {
    fn from(config: Config) -> Self {
        Self { config, on_cores: OnCores::default() }
    }
}

impl Serving {
    /// Has the node create a topic that is not there, as soon as the cluster has the nodes for it. Unless `topic` says
    /// otherwise, it has three replicas and `min.insync.replicas=2` if there are three seeds. A topic that exists keeps
    /// its settings, and the node warns of those that differ.
    #[must_use]
    pub fn topic(mut self, topic: Topic) -> Self {
        self.on_cores.topics.push(topic);
        self
    }

    /// Adds a custom protocol, served at `address`. A node supports up to 100 custom protocols.
    #[must_use]
    pub fn serve<F>(
        mut self,
        address: SocketAddr,
        make: impl Fn(ShardId) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Front<View = Arc<Image>, Request = Request, Reply = Reply>,
    {
        self.on_cores.protocols.push(ProtocolListener::Front(Protocol::new(Some(address), make)));
        self
    }

    /// Adds a service; see [`Config::service`].
    #[must_use]
    pub fn service<S: Service>(mut self, topic: Topic, make: impl Fn() -> S + Send + Sync + 'static) -> Self {
        let (name, program) = (topic.0.name.clone(), ServiceProgram::new(&topic.0.name, make));
        self.on_cores.services.insert(name, (topic, Arc::new(program)));
        self
    }

    /// Adds a protocol; see [`Config::protocol`].
    #[must_use]
    pub fn protocol<P: super::Protocol>(
        mut self,
        address: SocketAddr,
        make: impl Fn() -> P + Send + Sync + 'static,
    ) -> Self {
        let make = Arc::new(make);
        self.on_cores.protocols.push(ProtocolListener::Tasks(Arc::new(move |context| {
            let (make, context) = (Arc::clone(&make), Arc::new(context));
            Protocol::new(Some(address), move |shard| ProtocolFront::new(make(), &context, shard)).movable()
        })));
        self
    }

    /// Keeps application state on the cores that own the partitions; see [`Config::resident`]. `make` creates one
    /// instance of `R` per shard. A node supports only one such type, so calling this method again replaces the earlier
    /// `make`.
    #[must_use]
    pub fn resident<R: Resident>(mut self, make: impl Fn(ShardId) -> R + Send + Sync + 'static) -> Self {
        let make: Arc<dyn Fn(ShardId) -> R + Send + Sync> = Arc::new(make);
        let prepare = move |config: &Config, shards, helpers| {
            let (waiting, guest) = resident::prepare(Arc::clone(&make), config, shards, helpers)?;
            Ok((Arc::new(waiting) as AnyResidentQueues, Box::new(guest) as MakeGuest))
        };
        self.on_cores.resident = Some(Arc::new(prepare));
        self
    }

    /// Runs the shards on the program's own executors; see [`Config::hosted`].
    #[cfg(feature = "glommio")]
    #[must_use]
    pub fn hosted(mut self, host: impl Fn(HostedShard) + Send + Sync + 'static) -> Self {
        self.on_cores.executors = Some(Executors::Hosted(Arc::new(host)));
        self
    }
}

impl OnCores {
    pub(super) fn prepare(
        &self,
        config: &Config,
        shards: usize,
        helpers: CoreMask,
    ) -> Result<PreparedExtensions, Failure> {
        let resident = self.resident.as_ref().map(|prepare| prepare(config, shards, helpers));
        let resident = resident.transpose().map_err(|error| {
            Failure::new(
                ExitStatus::Environment,
                format!("cannot start the thread that saves residents: {error}"),
            )
        })?;
        let (waiting, resident) = resident.unzip();
        let hosts = HostsShared::new(config.storage.data_dir.clone(), shards, helpers);
        let memory = Memory::plan(config, memory_limit(), shards);
        let tails = Arc::default();
        let listening = self.protocols.iter().enumerate().map(|(index, protocol)| match protocol {
            ProtocolListener::Front(protocol) => protocol.clone(),
            ProtocolListener::Tasks(make) => {
                // The seed is for SCRAM, which these protocols do not speak.
                let security = config.security.clients.of_sessions([0; 32]);
                let kafka = memory.bound(config).kafka;
                make(ProtocolContext {
                    hosts: Arc::clone(&hosts),
                    is_standalone: config.cluster.mode == Mode::Standalone,
                    security,
                    resident: waiting.clone(),
                    index,
                    tails: Arc::clone(&tails),
                    service_partitions: self
                        .services
                        .iter()
                        .filter_map(|(name, (topic, _))| Some((name.clone(), topic.0.partitions?)))
                        .collect_tree(),
                    memory: memory.of_connections(),
                    frame_bytes_max: kafka.request_bytes_max as usize,
                    unsent_bytes_max: kafka.unsent_bytes_max as usize,
                    connections: Default::default(),
                })
            }
        });
        let programs = BTreeMap::from_iter(
            self.services.iter().map(|(name, (_, program))| (name.clone(), Arc::clone(program))),
        );
        let (node, shared) = (config.cluster.node_id, Arc::clone(&hosts));
        let bytes_max = memory.of_queues();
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

    /// Whether code that runs on the shards has handles.
    pub(super) fn uses_handles(&self) -> bool {
        !self.services.is_empty() || self.protocols.iter().any(|of| matches!(of, ProtocolListener::Tasks(_)))
    }

    /// Lets hosts and protocols begin. Returns for each service whether its topics are there.
    pub(super) fn start(
        &self,
        hosts: &HostsShared,
        env: &Arc<HandleEnv>,
        node: &Node,
        config: &Config,
    ) -> BTreeMap<String, watch::Receiver<crate::handle::Result<()>>> {
        hosts.start(env, node.addresses.protocols.iter().map(SocketAddr::port).collect());
        let once_ready = |topic: &Topic| {
            let (topic, cluster, mut ready, env) =
                (topic.clone(), config.cluster.clone(), node.ready.clone(), Arc::clone(env));
            async move {
                ready.wait_for(|ready| *ready).await.ok()?;
                let topic = topic.within(env.defaults.batch_bytes_limit);
                topic.warn_if_different(&env.image());
                Some((service::replicated(topic, &cluster, &env.image()), env))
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
            let (ready, mode) = (once_ready(topic), config.cluster.mode);
            env.spawn(async move {
                if let Some((topic, env)) = ready.await {
                    service::create(env, topic, mode, outcome).await;
                }
            });
            (name.clone(), seen)
        };
        self.services.iter().map(create).collect_tree()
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

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpStream;
    use std::time::Duration;

    use bytes::Bytes;
    use highwater_shards::batch::{Attributes, BatchWriter};
    use highwater_shards::front::Cx;
    use highwater_shards::ids::PartitionIndex;
    use highwater_shards::mail::{Acks, Answer, Op, Token};
    use highwater_shards::reactor::clock::wall_ms;

    use super::*;
    use crate::api::{Engine, Start, Topic};

    /// Appends each line to the topic "lines", and answers with its offset.
    struct Lines;

    #[derive(Default)]
    struct Session {
        /// The bytes received after the last complete line.
        rest: Vec<u8>,
        open: usize,
        offsets: VecDeque<u64>,
    }

    impl Front for Lines {
        type Session = Session;
        type View = Arc<Image>;
        type Request = Request;
        type Reply = Reply;

        fn is_raw(&self, _: u8) -> bool {
            true
        }

        fn open(&mut self, cx: &mut Cx<'_, Self>, _: SocketAddr) -> Session {
            cx.send(vec![Bytes::from_static(b"welcome\n")]);
            Session::default()
        }

        fn on_frame(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, received: Bytes) {
            session.rest.extend_from_slice(&received);
            while let Some(end) = session.rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = session.rest.drain(..=end).collect();
                let mut batch = BatchWriter::default();
                batch.push(wall_ms(), None, Some(&line[..end]), &[]);
                let partition =
                    cx.view.topic("lines").expect("it was created").partition_id(PartitionIndex(0));
                let shard = cx.view.local_shard(partition).expect("this node leads it");
                let records = batch.finish(Attributes::default(), None);
                let deadline = cx.now + Duration::from_secs(60);
                session.open += 1;
                cx.submit(shard, partition, Token(0), Op::Append { acks: Acks::All, deadline, records });
            }
        }

        fn on_answer(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, _: Token, answer: Answer) {
            let Answer::Appended(Ok(at)) = answer else { panic!("{answer:?}") };
            session.open -= 1;
            session.offsets.push_back(at.base_offset.0);
            cx.send(vec![format!("{}\n", at.base_offset.0).into()]);
        }

        fn on_reply(&mut self, _: &mut Cx<'_, Self>, _: &mut Session, _: Token, _: Reply) {}
        fn on_timeout(&mut self, _: &mut Cx<'_, Self>, _: &mut Session, _: Token) {}
        fn on_closed(&mut self, _: &mut Cx<'_, Self>, _: &mut Session) {}

        fn in_flight(&self, session: &Session) -> usize {
            session.open
        }
    }

    #[test]
    fn a_whole_node_serves_protocols_of_the_program_beside_kafka() {
        let folder = std::env::temp_dir().join(format!("highwater-serving-{}", std::process::id()));
        let mut config = Config::new(&folder);
        config.cores.shard_count = Some(2);
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let engine =
            Engine::start(config.serve(any, |_| Lines).serve(any, |_| Lines)).expect("the node starts");
        engine.create_topic(Topic::new("lines").partitions(1)).wait().expect("a new topic");
        let addresses = engine.addresses();
        let ports: std::collections::BTreeSet<u16> =
            addresses.protocols.iter().chain(&addresses.clients).map(SocketAddr::port).collect();
        assert_eq!(ports.len(), 3, "{addresses:?}");
        for (at, first) in engine.addresses().protocols.iter().zip([0, 100]) {
            let mut client = TcpStream::connect(at).expect("the protocol is served");
            let mut answers = BufReader::new(client.try_clone().unwrap()).lines().map(Result::unwrap);
            assert_eq!(answers.next().as_deref(), Some("welcome"));
            // Lines come in pieces of any size.
            let lines: String = (first..first + 100).map(|n| format!("line {n}\n")).collect();
            for piece in lines.as_bytes().chunks(37) {
                client.write_all(piece).unwrap();
            }
            for n in first..first + 100 {
                assert_eq!(answers.next(), Some(n.to_string()));
            }
        }
        let mut consumer = engine.consumer("lines").from(Start::Earliest).open().unwrap();
        let mut seen = Vec::new();
        while seen.len() < 200 {
            let records = consumer.next().wait().unwrap();
            seen.extend(
                records.iter().map(|record| String::from_utf8(record.value().unwrap().to_vec()).unwrap()),
            );
        }
        assert!(seen.iter().enumerate().all(|(n, value)| *value == format!("line {n}")), "{seen:?}");
        engine.stop().expect("a clean end");
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
