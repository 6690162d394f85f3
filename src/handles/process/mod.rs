//! The [`World`] of a real process: one thread for timers, and one for tasks and connections. Each starts when it is
//! first needed, and ends with the last handle.

mod timer_thread;

use std::io::{self, ErrorKind, Read, Write};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use highwater_base::task::spawn_blocking;
use highwater_shards::ids::{NodeId, PartitionId, ShardId};
use highwater_shards::mail::{Op, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::{Answers, Gate, Visitor};
use highwater_shards::time::Instant;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use self::timer_thread::TimerThread;
use super::handle_env::Ask;
use super::world::{LocalShards, Peer, TimerJob, Wire, World};
use crate::client::{ConnectionSecurity, KafkaRoute, NodeClient};
use crate::core_mask::CoreMask;
use crate::error::{ExitStatus, Failure};
use crate::kafka::api::ApiKey;
use crate::metadata::image::Incarnation;

/// How long each step in opening a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Process {
    gates: Vec<Gate>,
    /// The node's control core, which opens connections to nodes.
    routes: Arc<Ask<NodeId, KafkaRoute>>,
    incarnation: Option<Incarnation>,
    access: ConnectionSecurity,
    /// Where the threads run.
    cores: CoreMask,
    timers: OnceLock<TimerThread>,
    tasks: OnceLock<Option<TaskThread>>,
}

impl Process {
    pub fn with_node(
        gates: Vec<Gate>,
        routes: Ask<NodeId, KafkaRoute>,
        incarnation: Incarnation,
        cores: CoreMask,
    ) -> Self {
        Self {
            gates,
            routes: Arc::new(routes),
            incarnation: Some(incarnation),
            cores,
            ..Self::without_node(ConnectionSecurity::default())
        }
    }

    pub fn without_node(access: ConnectionSecurity) -> Self {
        Self {
            gates: Vec::new(),
            routes: Arc::new(Box::new(|_| Box::pin(async { None }))),
            incarnation: None,
            access,
            cores: CoreMask::of_main_thread(),
            timers: OnceLock::new(),
            tasks: OnceLock::new(),
        }
    }

    /// The table of methods is made here, where they are optimised for speed.
    #[inline(never)]
    pub fn into_world(self) -> Arc<dyn World> {
        Arc::new(self)
    }

    /// Starts both threads now, so that no shard has to. Returns whether tasks run.
    pub fn start_threads(&self) -> bool {
        self.timers();
        self.tasks().is_some()
    }

    fn timers(&self) -> &TimerThread {
        self.timers.get_or_init(|| TimerThread::start(self.cores))
    }

    fn tasks(&self) -> Option<&TaskThread> {
        let failed = |error: &_| highwater_base::error!(%error, "the engine cannot start a thread, so it reaches no other node");
        self.tasks.get_or_init(|| TaskThread::start(self.cores).inspect_err(failed).ok()).as_ref()
    }
}

impl World for Process {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn wall_ms(&self) -> i64 {
        clock::wall_ms()
    }

    #[expect(clippy::disallowed_methods, reason = "driver: this is the handles' clock")]
    fn lasting_wall_ms(&self) -> (i64, Duration) {
        let Ok(time) = SystemTime::now().duration_since(UNIX_EPOCH) else {
            return (clock::wall_ms(), Duration::ZERO);
        };
        (time.as_millis() as i64, Duration::from_nanos((1_000_000 - time.subsec_nanos() % 1_000_000).into()))
    }

    fn random(&self) -> io::Result<u128> {
        crate::entropy::entropy().map(u128::from_ne_bytes).map_err(io::Error::other)
    }

    fn set_timer(&self, at: Instant, job: TimerJob) -> u64 {
        self.timers().set(at, job)
    }

    fn cancel_timer(&self, at: Instant, number: u64) {
        self.timers().cancel(at, number);
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if let Some(thread) = self.tasks() {
            thread.handle.spawn(task);
        }
    }

    fn may_block(&self) -> bool {
        highwater_base::handle::may_block()
    }

    fn incarnation(&self) -> Option<Incarnation> {
        self.incarnation
    }

    fn enter(&self, answers: Arc<dyn Answers>) -> Box<dyn LocalShards> {
        Box::new(Visitors(self.gates.iter().map(|gate| gate.enter(Arc::clone(&answers))).collect()))
    }

    fn dial(&self, peer: Peer) -> BoxFuture<'static, Result<Box<dyn Wire>, Failure>> {
        let (routes, access) = (Arc::clone(&self.routes), self.access.clone());
        let failed = |why: String| Failure::new(ExitStatus::Unreachable, why);
        Box::pin(async move {
            // The handshakes are those of the commands' client, which blocks.
            let opened = match peer {
                Peer::Address(address) => {
                    spawn_blocking(move || NodeClient::connect_one_with(&address, CONNECT_TIMEOUT, &access))
                        .await
                }
                Peer::Node(node) => {
                    let unknown = || KafkaRoute::Failed("it is not known, or this node has stopped".into());
                    let route = routes(node).await.unwrap_or_else(unknown);
                    spawn_blocking(move || route.into_client(node, CONNECT_TIMEOUT)).await
                }
            };
            let client = opened.map_err(|error| failed(error.to_string()))??;
            let socket = Socket::new(client).map_err(|error| failed(error.to_string()))?;
            Ok(Box::new(socket) as Box<dyn Wire>)
        })
    }
}

/// The thread ends when this is dropped.
struct TaskThread {
    handle: tokio::runtime::Handle,
    _end: oneshot::Sender<()>,
}

impl TaskThread {
    /// The threads `engine-dial` are started by tasks, so they inherit `cores`.
    fn start(cores: CoreMask) -> io::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().thread_name("engine-dial").thread_keep_alive(Duration::from_secs(1));
        let runtime = builder.build()?;
        let (handle, (end, ended)) = (runtime.handle().clone(), oneshot::channel());
        cores.spawn("engine-client", move || {
            highwater_base::handle::forbid_blocking();
            // Nothing is ever sent.
            let _ = runtime.block_on(ended);
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, _end: end })
    }
}

struct Visitors(Vec<Visitor>);

impl LocalShards for Visitors {
    fn submit(&self, shard: ShardId, token: Token, partition: PartitionId, op: Op) {
        self.0[usize::from(shard.0)].submit(token, partition, op);
    }
}

/// A client's connection that no longer blocks.
struct Socket {
    client: NodeClient,
    /// Only tells when the client's stream is ready, which works for a Unix socket too.
    readiness: TcpStream,
}

impl Socket {
    fn new(mut client: NodeClient) -> io::Result<Self> {
        let socket = std::net::TcpStream::from(client.socket.take().ok_or(ErrorKind::NotConnected)?);
        socket.set_nonblocking(true)?;
        Ok(Self { client, readiness: TcpStream::from_std(socket)? })
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.client.stream.read(buffer)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.client.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.client.stream.flush()
    }
}

impl Wire for Socket {
    fn version(&self, api: ApiKey, version_min: i16) -> Result<i16, Failure> {
        self.client.version(api, version_min)
    }

    fn poll_ready(&mut self, cx: &mut Context<'_>, wants_to_write: bool) -> Poll<io::Result<()>> {
        let interest = if self.readiness.poll_read_ready(cx)?.is_ready() {
            Interest::READABLE
        } else if wants_to_write && self.readiness.poll_write_ready(cx)?.is_ready() {
            Interest::WRITABLE
        } else {
            return Poll::Pending;
        };
        // This clears the readiness, before the stream is tried.
        let _: io::Result<()> = self.readiness.try_io(interest, || Err(ErrorKind::WouldBlock.into()));
        Poll::Ready(Ok(()))
    }

    fn is_expiring(&self) -> bool {
        self.client.is_login_due(clock::now())
    }

    fn explain(&self, error: &io::Error) -> String {
        self.client.explain(error)
    }
}
