//! This module lets the embedding program add its own protocols to a node. The node's shards serve them.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use highwater_fronts::Protocol;
use highwater_handles::{OnCores, Resident, Topic, service::Service};
use highwater_shards::front::Front;
use highwater_shards::ids::ShardId;
#[cfg(feature = "glommio")]
use highwater_shards::reactor::{boot::Executors, glommio::HostedShard};

use crate::Config;
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};

/// A [`Config`] plus your application's extensions: custom protocols, per-core state and executors. Pass it to
/// `Engine::start`.
#[derive(Clone)]
pub struct Serving {
    #[doc(hidden)]
    pub config: Config,
    #[doc(hidden)]
    pub on_cores: OnCores,
}

impl fmt::Debug for Serving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Serving").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Config {
    /// Serves a custom protocol at `address`, on the cores that own the partitions. `make` is called
    /// once per shard. Kafka clients still use the configured address. With port 0 the OS picks a port,
    /// which `Addresses::protocols` reports.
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
        Serving::from(self).serve(address, make)
    }

    /// Runs a [`Service`] on the topic `topic`, which the node creates if it is not there, with `NAME.snapshots` beside it.
    /// `make` returns the first state of a partition. Every node that can get a replica must add the service.
    pub fn service<S: Service>(self, topic: Topic, make: impl Fn() -> S + Send + Sync + 'static) -> Serving {
        Serving::from(self).service(topic, make)
    }

    /// Serves a [`Protocol`](highwater_handles::Protocol) at `address`. `make` is called once on each core.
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
    pub fn protocol<P: highwater_handles::Protocol>(
        self,
        address: SocketAddr,
        make: impl Fn() -> P + Send + Sync + 'static,
    ) -> Serving {
        Serving::from(self).protocol(address, make)
    }

    /// Configures the node to run one [`Resident`], an object of your application, on each shard. `make` creates the
    /// object on the shard's thread. All of a node's residents have the same type.
    pub fn resident<R: Resident>(self, make: impl Fn(ShardId) -> R + Send + Sync + 'static) -> Serving {
        Serving::from(self).resident(make)
    }

    /// Runs the shards on the program's own glommio executors. At startup, `host` is called once per shard. It must
    /// pass the shard to an executor, and that executor must await [`HostedShard::run`]. glommio needs io_uring.
    ///
    /// Code on these executors must never block waiting for the engine: the shard that has to respond runs on the same
    /// thread. Instead:
    /// - Start the engine on another thread.
    /// - Await the engine's futures through a [`Relay`](highwater_shards::reactor::glommio::Relay).
    /// - Stop the engine with `Engine::shutdown`.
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
        Serving::from(self).hosted(host)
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
        self.on_cores.add_front(Protocol::new(Some(address), make));
        self
    }

    /// Adds a service; see [`Config::service`].
    #[must_use]
    pub fn service<S: Service>(mut self, topic: Topic, make: impl Fn() -> S + Send + Sync + 'static) -> Self {
        self.on_cores.add_service(topic, make);
        self
    }

    /// Adds a protocol; see [`Config::protocol`].
    #[must_use]
    pub fn protocol<P: highwater_handles::Protocol>(
        mut self,
        address: SocketAddr,
        make: impl Fn() -> P + Send + Sync + 'static,
    ) -> Self {
        self.on_cores.add_protocol(address, make);
        self
    }

    /// Keeps application state on the cores that own the partitions; see [`Config::resident`]. `make` creates one
    /// instance of `R` per shard. A node supports only one such type, so calling this method again replaces the earlier
    /// `make`.
    #[must_use]
    pub fn resident<R: Resident>(mut self, make: impl Fn(ShardId) -> R + Send + Sync + 'static) -> Self {
        self.on_cores.set_resident(make);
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
