//! The [`World`] of a real process: one thread for timers, one for tasks and connections, and some for batches. All
//! start at once, so that no later call depends on a new thread, and end with the last handle.

mod client_thread;
mod helper_thread;

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use highwater_base::blocking::spawn_blocking;
use highwater_base::fork::Owner;
use highwater_shards::ids::{NodeId, PartitionId, ShardId};
use highwater_shards::mail::{Op, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::{Answers, Gate, Visitor};
use highwater_shards::time::Instant;
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::watch;

use self::client_thread::ClientThread;
use self::helper_thread::HelperThread;
use super::handle_env::Ask;
use super::pool::NO_DESCRIPTORS;
use super::world::{Helper, LocalShards, Peer, TimerJob, Wire, World};
use crate::client::{ConnectionSecurity, KafkaRoute, NodeClient};
use crate::core_mask::CoreMask;
use crate::error::{ExitStatus, Failure};
use crate::kafka::api::ApiKey;
use crate::metadata::image::{Image, Incarnation};

/// How long each step in opening a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// At most so many threads compress and split batches, and at most one for each of their cores.
const BATCH_THREADS_MAX: usize = 8;

/// Where the threads of the handles run, and whether the shards poll without end.
#[derive(Clone, Copy)]
pub struct ThreadPlacement {
    pub helpers: CoreMask,
    pub background: CoreMask,
    pub client: CoreMask,
    pub shards_poll: bool,
}

impl Default for ThreadPlacement {
    fn default() -> Self {
        let main = CoreMask::of_main_thread();
        Self { helpers: main, background: main, client: main, shards_poll: false }
    }
}

pub struct Process {
    gates: Vec<Gate>,
    /// The node's control core, which opens connections to nodes.
    routes: Arc<Ask<NodeId, KafkaRoute>>,
    incarnation: Option<Incarnation>,
    access: ConnectionSecurity,
    owner: Owner,
    timers: HelperThread,
    tasks: ClientThread,
    batch_threads: Vec<HelperThread>,
}

impl Process {
    pub fn with_node(
        gates: Vec<Gate>,
        routes: Ask<NodeId, KafkaRoute>,
        incarnation: Incarnation,
        placement: ThreadPlacement,
    ) -> io::Result<Self> {
        let relay = gates.first().filter(|_| placement.shards_poll).cloned();
        let process = Self::start(ConnectionSecurity::default(), placement, relay)?;
        Ok(Self { gates, routes: Arc::new(routes), incarnation: Some(incarnation), ..process })
    }

    pub fn without_node(access: ConnectionSecurity, placement: ThreadPlacement) -> io::Result<Self> {
        Self::start(access, placement, None)
    }

    fn start(
        access: ConnectionSecurity,
        placement: ThreadPlacement,
        relay: Option<Gate>,
    ) -> io::Result<Self> {
        let ThreadPlacement { helpers, background, client, .. } = placement;
        let batch_threads = background.cores().count().clamp(1, BATCH_THREADS_MAX);
        let start_batch_thread = |_| HelperThread::start("engine-batches", background, relay.clone());
        helpers.run(|| {
            Ok(Self {
                gates: Vec::new(),
                routes: Arc::new(Box::new(|_| Box::pin(async { None }))),
                incarnation: None,
                access,
                owner: Owner::default(),
                timers: HelperThread::start("engine-alarm", helpers, relay.clone())?,
                tasks: ClientThread::start(client, helpers)?,
                batch_threads: (0..batch_threads).map(start_batch_thread).collect::<io::Result<_>>()?,
            })
        })?
    }

    /// The table of methods is made here, where they are optimised for speed.
    #[inline(never)]
    pub fn into_world(self) -> Arc<dyn World> {
        Arc::new(self)
    }

    /// Lets the client thread poll until the sender of `images` is gone. Handles keep the thread alive beyond that stop.
    pub fn poll_client(&self, images: watch::Receiver<Arc<Image>>) {
        self.tasks.poll_until(move || images.has_changed().is_err());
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
        self.timers.set(at, job)
    }

    fn cancel_timer(&self, at: Instant, number: u64) {
        self.timers.cancel(at, number);
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        // In a forked child, the runtime's lock may be held for good.
        if !self.owner.is_parent() {
            self.tasks.handle.spawn(task);
        }
    }

    fn wake_on(&self, helper: Helper, waker: Waker) {
        match helper {
            Helper::Timers => self.timers.call(waker),
            Helper::Batches(number) => self.batch_threads[number % self.batch_threads.len()].call(waker),
            Helper::Client => self.tasks.call(waker),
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
        let dialed = async move {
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
        };
        Box::pin(dialed.map_err(blame_descriptors))
    }
}

/// Replaces the failure of a dial if the process cannot have the two descriptors of a connection.
fn blame_descriptors(failure: Failure) -> Failure {
    match UnixStream::pair().err().as_ref().and_then(Errno::from_io_error) {
        Some(Errno::MFILE | Errno::NFILE) => Failure::new(ExitStatus::Environment, NO_DESCRIPTORS),
        _ => failure,
    }
}

#[repr(align(128))]
struct Visitors(Vec<Visitor>);

impl LocalShards for Visitors {
    fn submit(&self, shard: ShardId, token: Token, partition: PartitionId, op: Op) {
        self.0[usize::from(shard.0)].submit(token, partition, op);
    }

    fn submit_committed(&self, shard: ShardId, token: Token, partition: PartitionId, op: Op) {
        self.0[usize::from(shard.0)].submit_committed(token, partition, op);
    }

    fn repeat_committed(&self, shard: ShardId, token: Token, partition: PartitionId, op: Op) {
        self.0[usize::from(shard.0)].repeat_committed(token, partition, op);
    }
}

/// A client's connection that no longer blocks.
struct Socket {
    client: NodeClient,
    /// Only tells when the client's stream is ready, which works for a Unix socket too.
    readiness: TcpStream,
    owner: Owner,
}

impl Socket {
    fn new(mut client: NodeClient) -> io::Result<Self> {
        let socket = std::net::TcpStream::from(client.socket.take().ok_or(ErrorKind::NotConnected)?);
        socket.set_nonblocking(true)?;
        Ok(Self { client, readiness: TcpStream::from_std(socket)?, owner: Owner::default() })
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.client.stream.read(buffer)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A forked child shares the socket, and would write into its parent's requests.
        if self.owner.is_parent() {
            Err(ErrorKind::WouldBlock.into())
        } else {
            self.client.stream.write(bytes)
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.owner.is_parent() { Err(ErrorKind::WouldBlock.into()) } else { self.client.stream.flush() }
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::coalescing::waker;

    #[test]
    fn polling_ends_at_the_stop() {
        let process = Process::without_node(Default::default(), Default::default()).unwrap();
        let (node, images) = watch::channel(Arc::default());
        process.poll_client(images);
        let call = || {
            let (done, is_done) = mpsc::channel();
            process.wake_on(Helper::Client, waker(move || _ = done.send(())));
            is_done.recv().unwrap();
        };
        let is_polling = || process.tasks.handle.metrics().num_alive_tasks() > 0;
        (0..10).for_each(|_| call());
        assert!(is_polling());
        drop(node);
        let deadline = clock::now() + Duration::from_secs(120);
        while is_polling() {
            assert!(clock::now() < deadline, "the thread still polls");
            call();
        }
        call();
    }
}
