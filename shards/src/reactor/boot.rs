//! Starts the shards of a process: binds their sockets, pins their threads, and connects all cores by message queues
//! (mailboxes). The caller gets the control core's ends of the mailboxes.
//!
//! [`start`] waits until every shard is set up. If a shard fails, `start` returns the first error and leaves no shard
//! running. Any thread can act as the control core: all it has to do is sleep on [`Shards::doorbell`], an eventfd.

#![expect(clippy::disallowed_methods, reason = "driver: waits for a port that is being given back")]

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{OwnedFd, RawFd};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::file_cores::FileCores;
use super::handover::{ToDriver, ToShard};
use super::lifecycle::ExitReporter;
pub use super::lifecycle::{ShardExit, StartError};
use super::mailbox::{Doorbell, Full, Receiver, Sender, mailbox};
use super::outside::Gate;
use super::permits::{DescriptorPermits, DescriptorShares};
use super::uring::{
    self, DeviceHandle, IoBackend, KernelUse, LinkConfig, Mailboxes, ShardThreadArgs, SharedDevice, Spin,
};
use crate::front::Front;
use crate::ids::ShardId;
use crate::mail::{ShardMail, ToControl};
use crate::refusals;
use crate::shard::Machine;

/// The number of attempts to bind a port that is in use. A killed process holds its ports for a while: the kernel
/// closes the listeners only after all pending io_uring operations have ended.
const PORT_TRIES: u32 = 100;
const PORT_RETRY: Duration = Duration::from_millis(30);

/// The capacity, in messages, of each of the two queues between a shard and the control core.
const CONTROL_SLOTS: usize = 1024;

/// How long to wait for a cancelled shard to exit. The shard itself waits at most 5 s for its in-flight I/O.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(6);

/// The default limit on the segment and index files that a shard keeps open.
pub const OPEN_FILES_MAX: usize = 512;

/// The parameters with which one shard is started.
pub struct ShardSetup<M> {
    /// The number of the shard. It must equal this setup's index in the list that is passed to `start`.
    pub shard: ShardId,
    /// The core to which the shard's thread is pinned, or `None` to leave the thread unpinned.
    pub core: Option<usize>,
    /// The directory of the shard's journal, which no other shard uses. It is created if it is missing.
    pub journal_dir: PathBuf,
    /// The directory that holds one folder per partition. All shards share this directory. It is created if it is
    /// missing.
    pub partitions_dir: PathBuf,
    /// The largest number of segments and indexes that the shard keeps open, usually [`OPEN_FILES_MAX`]. A lower number
    /// is used if the process's limit on open files is too low.
    pub open_files_max: usize,
    /// The addresses on which the shard accepts clients. Each listener is identified by its index in this list.
    pub listen: Vec<Listen>,
    /// Limits of the shard's connections and receive buffers.
    pub link: LinkConfig,
    /// How long the idle shard polls for work before it sleeps.
    pub spin: Spin,
    /// Which features of the running kernel the shard's driver uses.
    pub kernel_use: KernelUse,
    /// Creates the state machine. This is called on the shard's thread.
    pub make: Box<dyn FnOnce() -> M + Send>,
}

/// Selects whether each shard runs directly on a thread or as a task on a glommio async executor.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum Executors {
    /// Each shard has a thread with the event loop, and no executor.
    #[default]
    None,
    /// Each shard has a thread with a glommio executor. This needs the feature `glommio`.
    Glommio,
    /// The embedding program runs the shards on its own glommio executors. The callback receives each shard, and must
    /// pass it to an executor. That executor must not run on the thread that starts the shards.
    #[cfg(feature = "glommio")]
    Hosted(Arc<dyn Fn(super::glommio::HostedShard) + Send + Sync>),
}

impl Executors {
    /// Returns the back end for these executors on this host: the `wanted` one, or else the best that works. If that is
    /// a fallback, it comes with the reason why io_uring does not work.
    ///
    /// # Errors
    ///
    /// Fails if the host or the executors rule out what is wanted.
    pub fn backend(&self, wanted: Option<IoBackend>) -> Result<(IoBackend, Option<StartError>), StartError> {
        let needs_uring = !matches!(self, Self::None);
        if wanted == Some(IoBackend::Epoll) {
            if needs_uring {
                return Err(StartError::GlommioNeedsUring { why: "`cores.io` is `epoll`".into() });
            }
            return Ok((IoBackend::Epoll, None));
        }
        match uring::check_host() {
            Ok(()) => Ok((IoBackend::Uring, None)),
            Err(error @ StartError::Resources { .. }) => Err(error),
            Err(error) if needs_uring => Err(StartError::GlommioNeedsUring { why: error.to_string() }),
            Err(error) if wanted.is_some() => Err(error),
            Err(error) => Ok((IoBackend::Epoll, Some(error))),
        }
    }

    /// Starts one shard. Returns its thread, or `None` if the embedding program owns the thread.
    fn launch<M: Machine + 'static>(
        &self,
        start: ShardThreadArgs<M>,
    ) -> Result<Option<JoinHandle<()>>, StartError> {
        let run = match self {
            Self::None => uring::run,
            #[cfg(not(feature = "glommio"))]
            Self::Glommio => return Err(StartError::NoGlommio),
            #[cfg(feature = "glommio")]
            Self::Glommio => super::glommio::run,
            #[cfg(feature = "glommio")]
            Self::Hosted(host) => {
                host(super::glommio::HostedShard::new(start));
                return Ok(None);
            }
        };
        let thread = crate::threads::spawn(&format!("shard-{}", start.shard), move || run(start));
        thread.map(Some).map_err(|error| StartError::Resources { error })
    }
}

/// An address on which a shard accepts connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Listen {
    /// An address on which several shards listen (SO_REUSEPORT). The kernel spreads connections over these shards.
    ///
    /// Port 0 picks a free port for the shards to share. If each shard lists `127.0.0.1:0` twice, they share two ports.
    Shared(SocketAddr),
    /// An address that only this shard uses. With port 0, the shard gets a free port of its own.
    Own(SocketAddr),
}

/// The control core's access to all shards of this process.
pub struct Shards<F: Front> {
    /// The control core's link to each shard, indexed by shard.
    pub links: Vec<ControlLink<F>>,
    /// The handles through which other threads of this process reach each shard, indexed by shard.
    pub gates: Vec<Gate>,
    /// The addresses on which each shard listens, indexed by shard. They are in the order
    /// of [`ShardSetup::listen`], and port 0 is replaced by the port that was bound.
    pub addresses: Vec<Vec<SocketAddr>>,
    /// The eventfd through which shards wake the control core. When it becomes readable, the control core must:
    /// 1. mark itself awake with `Doorbell::up`, and reset the eventfd with `Doorbell::drain`
    /// 2. read each shard's messages from `links`, and collect ended shards with [`Self::try_exit`]
    /// 3. call [`Self::may_sleep`] before it sleeps again
    pub doorbell: Arc<Doorbell>,
    exits: ShardExits,
    threads: Vec<JoinHandle<()>>,
}

/// Receives each shard's exit status. The channel closes when all shards have ended, including shards that run on the
/// embedding program's executors.
struct ShardExits {
    channel: mpsc::Receiver<(ShardId, ShardExit)>,
    /// Handles to the shards that are ended at once, without flushing, when this value is dropped.
    cancel_on_drop: Vec<Gate>,
}

impl Drop for ShardExits {
    fn drop(&mut self) {
        self.cancel_on_drop.iter().for_each(Gate::cancel);
        while !self.cancel_on_drop.is_empty() && self.channel.recv_timeout(CANCEL_TIMEOUT).is_ok() {}
    }
}

/// The control core's link to one shard: a message queue in each direction.
pub struct ControlLink<F: Front> {
    /// The shard at the other end of the link.
    pub shard: ShardId,
    to: Sender<ToDriver<F>>,
    from: Receiver<ToControl<F::Request>>,
}

impl<F: Front> ControlLink<F> {
    /// Sends a message to the shard and wakes it if it sleeps.
    ///
    /// # Errors
    ///
    /// Fails if the ring is full. The error hands the message back.
    pub fn send(&self, message: ToShard<F>) -> Result<(), Full<ToDriver<F>>> {
        self.hand_over(ToDriver::Control(message))
    }

    /// Sends a message to the shard or to its I/O driver, and wakes the shard if it sleeps.
    ///
    /// # Errors
    ///
    /// Fails if the ring is full. The error hands the message back.
    pub fn hand_over(&self, message: ToDriver<F>) -> Result<(), Full<ToDriver<F>>> {
        self.to.push(message)?;
        self.to.doorbell().ring();
        Ok(())
    }

    /// Returns the mailbox, for a sender who wakes the shard once for several messages.
    #[doc(hidden)]
    pub fn sender(&self) -> &Sender<ToDriver<F>> {
        &self.to
    }

    /// Takes the shard's next message without blocking, or returns `None` if there is none.
    pub fn recv(&mut self) -> Option<ToControl<F::Request>> {
        self.from.pop()
    }

    /// Whether no message from the shard is waiting.
    pub fn is_empty(&self) -> bool {
        self.from.is_empty()
    }
}

impl<F: Front> Shards<F> {
    /// Whether the control core may go to sleep. Returns `false` if a message from a shard is waiting, which the caller
    /// must read first.
    #[must_use = "sleeping without leave loses wake-ups"]
    pub fn may_sleep(&self) -> bool {
        self.doorbell.may_sleep(|| self.links.iter().all(ControlLink::is_empty))
    }

    /// Returns the id and exit status of the next shard that has ended, or `None` if there is no new exit. Each exit
    /// wakes the control core through `doorbell`.
    pub fn try_exit(&mut self) -> Option<(ShardId, ShardExit)> {
        self.exits.channel.try_recv().ok()
    }

    /// Enables cancel-on-drop. Dropping the returned value then stops the running shards at once, without flushing, and
    /// frees their ports and files. Use this if the process keeps running after its node has failed.
    #[must_use]
    pub fn cancelled_on_drop(mut self) -> Self {
        self.exits.cancel_on_drop.clone_from(&self.gates);
        self
    }

    /// Waits until all shards have ended. Returns the exits that [`Self::try_exit`] has not returned yet.
    pub fn join(self) -> Vec<(ShardId, ShardExit)> {
        for thread in self.threads {
            // If the thread panicked, this was already reported as its exit.
            let _ = thread.join();
        }
        self.exits.channel.iter().collect()
    }
}

/// Starts all shards of the process. An unpinned shard inherits the CPU set of the calling
/// thread, so call this before pinning that thread. The shards use io_uring if the host allows it, and else epoll.
///
/// # Errors
///
/// Returns the first failure. No shard is left running.
pub fn start<M: Machine + 'static>(setups: Vec<ShardSetup<M>>) -> Result<Shards<M::Front>, StartError> {
    start_on(&Executors::None, setups)
}

/// Starts all shards like [`start`], and lets `executors` run them.
///
/// # Errors
///
/// Returns the first failure. No shard is left running.
pub fn start_on<M: Machine + 'static>(
    executors: &Executors,
    setups: Vec<ShardSetup<M>>,
) -> Result<Shards<M::Front>, StartError> {
    raise_open_files();
    start_with(executors, executors.backend(None)?.0, setups)
}

/// Starts all shards like [`start_on`], on a back end that [`Executors::backend`] has returned. It leaves the limit
/// on open files as it is.
///
/// # Errors
///
/// Returns the first failure. No shard is left running.
pub fn start_with<M: Machine + 'static>(
    executors: &Executors,
    backend: IoBackend,
    setups: Vec<ShardSetup<M>>,
) -> Result<Shards<M::Front>, StartError> {
    assert!(!setups.is_empty(), "a process has a shard at least");
    assert!(
        (0..).zip(&setups).all(|(k, s)| s.shard == ShardId(k)),
        "shards are numbered from 0 in their order"
    );
    let refused = refusals::refused().map_err(StartError::UnknownFeature)?;
    if !refused.is_empty() {
        tracing::warn!(
            ?refused,
            "{} makes the kernel refuse features, which slows the node",
            refusals::VARIABLE
        );
    }
    let count = setups.len();
    let spare_core = std::thread::available_parallelism().is_ok_and(|cores| cores.get() > count);
    let limit =
        getrlimit(Resource::Nofile).current.map_or(usize::MAX, |n| n.try_into().unwrap_or(usize::MAX));
    let shares = DescriptorShares::of(limit, count, setups.iter().map(|setup| setup.open_files_max).sum());
    let permits = Arc::new(DescriptorPermits::new(shares, limit));
    let (sockets, addresses) = bind_all(&setups, shares.backlog)?;
    let resources = |error| StartError::Resources { error };
    let control = Arc::new(Doorbell::new().map_err(resources)?);
    let doorbells: Arc<[_]> =
        (0..count).map(|_| Doorbell::new().map(Arc::new)).collect::<io::Result<_>>().map_err(resources)?;
    let (mails, links) = connect::<M::Front>(&doorbells, &control);
    let gates: Vec<Gate> = mails.iter().map(|mail| mail.gate.clone()).collect();
    let (exits_sender, exits) = mpsc::channel();
    let pinned: Vec<usize> = setups.iter().filter_map(|setup| setup.core).collect();
    let mut devices = BTreeMap::new();
    let mut threads = Vec::with_capacity(count);
    let mut starting = Vec::with_capacity(count);
    for ((setup, listeners), mail) in setups.into_iter().zip(sockets).zip(mails) {
        let (go_sender, go) = mpsc::channel();
        let (ready, set_up) = mpsc::channel();
        starting.push(StartingShard {
            shard: setup.shard,
            set_up,
            go: Some(go_sender),
            doorbell: Arc::clone(&mail.doorbell),
        });
        let device = devices
            .entry(super::file_system::device_of(&setup.journal_dir))
            .or_insert_with(|| Arc::new(SharedDevice::new(count)));
        let start = ShardThreadArgs {
            device_handle: DeviceHandle { device: Arc::clone(device), doorbells: Arc::clone(&doorbells) },
            shard: setup.shard,
            core: setup.core,
            journal_dir: std::path::absolute(&setup.journal_dir).unwrap_or(setup.journal_dir),
            partitions_dir: std::path::absolute(&setup.partitions_dir).unwrap_or(setup.partitions_dir),
            open_files_max: setup.open_files_max.min(shares.files_of_shard),
            permits: Arc::clone(&permits),
            listeners,
            link: setup.link,
            spin: setup.spin,
            spare_core,
            kernel_use: setup.kernel_use,
            backend,
            file_cores: FileCores::of_shard(setup.core, &pinned, setup.spin == Spin::ENDLESS),
            exit: ExitReporter::new(
                setup.shard,
                exits_sender.clone(),
                Arc::clone(&control),
                mail.gate.clone(),
            ),
            mail,
            make: setup.make,
            ready,
            go,
        };
        threads.extend(executors.launch(start)?);
    }
    let rings = starting.iter().map(StartingShard::ring).collect::<Result<Vec<_>, _>>()?;
    for shard in starting {
        shard.go(rings.clone());
    }
    Ok(Shards {
        links,
        gates,
        addresses,
        doorbell: control,
        exits: ShardExits { channel: exits, cancel_on_drop: Vec::new() },
        threads,
    })
}

/// A handle to a shard that was launched but is not serving yet. Dropping the handle ends the shard.
struct StartingShard {
    shard: ShardId,
    set_up: mpsc::Receiver<Result<RawFd, StartError>>,
    go: Option<mpsc::Sender<Vec<RawFd>>>,
    doorbell: Arc<Doorbell>,
}

impl StartingShard {
    /// Waits until the shard is set up. Returns the descriptor of its io_uring.
    fn ring(&self) -> Result<RawFd, StartError> {
        self.set_up.recv().unwrap_or(Err(StartError::NotRun { shard: self.shard }))
    }

    /// Signals the shard to start serving.
    fn go(self, rings: Vec<RawFd>) {
        // A shard that was cancelled meanwhile has reported its exit.
        let _ = self.go.as_ref().map(|go| go.send(rings));
    }
}

impl Drop for StartingShard {
    fn drop(&mut self) {
        // A shard on an executor looks at the channel only when its doorbell rings.
        self.go = None;
        self.doorbell.wake();
    }
}

/// Raises the soft limit on open files to the hard limit, if the process may do that.
pub fn raise_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

type MailboxEnds<F> = (Vec<Mailboxes<F>>, Vec<ControlLink<F>>);

/// Creates one message queue for each ordered pair of cores.
fn connect<F: Front>(doorbells: &[Arc<Doorbell>], control: &Arc<Doorbell>) -> MailboxEnds<F> {
    let count = doorbells.len();
    let mut to: Vec<Vec<Option<Sender<ShardMail>>>> = Vec::new();
    let mut from: Vec<Vec<Receiver<ShardMail>>> = (0..count).map(|_| Vec::new()).collect();
    for sender in 0..count {
        let row = (0..count).map(|receiver| {
            (receiver != sender).then(|| {
                let (tx, rx) = mailbox(mail_slots(count), &doorbells[receiver]);
                from[receiver].push(rx);
                tx
            })
        });
        to.push(row.collect());
    }
    let mut links = Vec::new();
    let mut mails = Vec::new();
    for (((shard, doorbell), to_shards), from_shards) in (0..).zip(doorbells).zip(to).zip(from) {
        let (to_control, from_shard) = mailbox(CONTROL_SLOTS, control);
        let (to_shard, from_control) = mailbox(CONTROL_SLOTS, doorbell);
        links.push(ControlLink { shard: ShardId(shard), to: to_shard, from: from_shard });
        let (gate, doorbell) = (Gate::new(doorbell), Arc::clone(doorbell));
        mails.push(Mailboxes { to_shards, from_shards, to_control, from_control, gate, doorbell });
    }
    (mails, links)
}

/// Returns the capacity of each shard-to-shard message queue, in messages.
///
/// Each ordered pair of shards has its own queue. With many shards the queues are smaller, to limit their total memory.
/// While a queue is full, the sender buffers further messages.
fn mail_slots(shards: usize) -> usize {
    (4096 / shards).clamp(64, 1024)
}

type BoundListeners = (Vec<Vec<OwnedFd>>, Vec<Vec<SocketAddr>>);

fn bind_all<M>(setups: &[ShardSetup<M>], backlog: usize) -> Result<BoundListeners, StartError> {
    // Holds each shared address as it is configured and as it was first
    // bound, so that port 0 becomes the same port for all shards.
    let mut shared: Vec<(SocketAddr, SocketAddr)> = Vec::new();
    let mut sockets = Vec::new();
    let mut addresses = Vec::new();
    for setup in setups {
        let mut own_sockets = Vec::new();
        let mut own_addresses = Vec::new();
        for (index, listen) in setup.listen.iter().enumerate() {
            // A shard that names port 0 several times gets several ports, and shares each with the other shards.
            let before = setup.listen[..index].iter().filter(|other| *other == listen).count();
            let (socket, bound) = match *listen {
                Listen::Own(address) => bind(address, PortSharing::Alone, backlog)?,
                Listen::Shared(address) => {
                    match shared.iter().filter(|(asked, _)| *asked == address).nth(before) {
                        Some(&(_, bound)) => bind(bound, PortSharing::Next, backlog)?,
                        None => {
                            let (socket, bound) = bind(address, PortSharing::First, backlog)?;
                            shared.push((address, bound));
                            (socket, bound)
                        }
                    }
                }
            };
            own_sockets.push(socket);
            own_addresses.push(bound);
        }
        sockets.push(own_sockets);
        addresses.push(own_addresses);
    }
    Ok((sockets, addresses))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PortSharing {
    Alone,
    /// The first socket that this process binds to a shared address. Other shards bind the same address later.
    First,
    Next,
}

fn bind(
    address: SocketAddr,
    share: PortSharing,
    backlog: usize,
) -> Result<(OwnedFd, SocketAddr), StartError> {
    if share == PortSharing::First && address.port() != 0 {
        // A bind with SO_REUSEPORT would succeed even if another process listens on the
        // address with the same option. A bind without the option detects that process.
        let mut tries = 0;
        let probe = loop {
            tries += 1;
            match bind(address, PortSharing::Alone, backlog) {
                Err(StartError::AddressInUse { .. }) if tries < PORT_TRIES => std::thread::sleep(PORT_RETRY),
                outcome => break outcome?.0,
            }
        };
        // A child that the program is just starting has a copy, which would go on listening.
        let _ = rustix::net::shutdown(&probe, rustix::net::Shutdown::Both);
    }
    let failed = |e: rustix::io::Errno| match e {
        rustix::io::Errno::ADDRINUSE => StartError::AddressInUse { address },
        e => StartError::Listen { address, error: e.into() },
    };
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket =
        rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None).map_err(failed)?;
    sockopt::set_socket_reuseaddr(&socket, true).map_err(failed)?;
    if share != PortSharing::Alone {
        sockopt::set_socket_reuseport(&socket, true).map_err(failed)?;
    }
    // Accepted sockets inherit these options.
    super::keepalive::enable(&socket).map_err(failed)?;
    sockopt::set_tcp_nodelay(&socket, true).map_err(failed)?;
    rustix::net::bind(&socket, &address).map_err(failed)?;
    rustix::net::listen(&socket, i32::try_from(backlog).unwrap_or(i32::MAX)).map_err(failed)?;
    let bound = rustix::net::getsockname(&socket).and_then(SocketAddr::try_from).map_err(failed)?;
    Ok((socket, bound))
}
