//! The UDP driver for `highwater::swim`: it runs one member's state machine with a socket, a clock and a DNS resolver.
//!
//! This driver needs a tokio `current_thread` runtime; a node uses the control core's runtime. It needs nothing else of
//! the engine, so a program can use it on its own:
//!
//! ```
//! use highwater::config::HostPort;
//! use highwater::swim::{Event, Keyring, SwimConfig};
//! use highwater::runtime::swim::{Swim, bind};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! let start = |name: &str, seeds: Vec<HostPort>| {
//!     let socket = bind("127.0.0.1:0".parse()?)?;
//!     // The address at which other members reach this one.
//!     let config = SwimConfig::new(name, socket.local_addr()?);
//!     let keys = Keyring::new("my-cluster", 1, b"a secret of 16 bytes or more")?;
//!     Ok::<_, Box<dyn std::error::Error>>(Swim::start(socket, config, keys, seeds)?)
//! };
//! let mut a = start("a", vec![])?;
//! let mut b = start("b", vec![HostPort { host: "localhost".into(), port: a.local_addr()?.port() }])?;
//!
//! // Nothing happens unless `next` is awaited: it receives, sends and runs the timers.
//! let (a_saw, b_saw) = tokio::join!(a.next(), b.next());
//! assert!(matches!(a_saw, Some(Event::Joined { name, .. }) if &*name == "b"));
//! assert!(matches!(b_saw, Some(Event::Joined { name, .. }) if &*name == "a"));
//!
//! b.leave();
//! while b.next().await.is_some() {}
//! assert!(matches!(a.next().await, Some(Event::Left { name, .. }) if &*name == "b"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Before any timer runs, the driver reads all pending datagrams from the kernel. A process that was paused or starved
//! therefore sees the acks that arrived meanwhile before it suspects other members.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant as Clock};

use highwater_base::HostPort;
use highwater_base::entropy::entropy;
use highwater_gossip::{
    ConfigError, DATAGRAM_BYTES_MAX, Entropy, Event, Input, Keyring, MemberView, Membership, Output,
    SwimConfig, SwimStats,
};
use highwater_shards::time::Instant;

use crate::resolver::NameResolver;
pub use crate::socket::bind;
use crate::socket::{GossipPort, GossipSocket};

/// Maximum number of datagrams handled before timers run. This is more than the socket buffer can hold, so every
/// datagram that was already waiting is handled before the timers.
const TURN_DATAGRAMS_MAX: usize = 8192;
/// Maximum number of datagrams that are handled before the resulting outputs are sent.
const BATCH_DATAGRAMS_MAX: usize = 64;

/// Why a gossip member could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The SWIM configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The socket cannot be used, or the operating system provides no entropy.
    #[error("cannot use the gossip socket: {0}")]
    Socket(#[from] io::Error),
}

/// Runs the SWIM gossip protocol for the local cluster member. Gossip datagrams are sent and received only while
/// [`Swim::next`] is awaited.
pub struct Swim {
    membership: Membership,
    socket: GossipSocket,
    seeds: NameResolver,
    /// Time zero of the member's clock.
    started: Clock,
    events: VecDeque<Event>,
    is_gone: bool,
    /// Whether the last receive loop stopped at [`TURN_DATAGRAMS_MAX`], so that the socket may hold more datagrams.
    has_more: bool,
    send_failures: u64,
    /// The receive buffer. It is one byte longer than the longest valid datagram, to detect oversized datagrams.
    buffer: Box<[u8; DATAGRAM_BYTES_MAX + 1]>,
}

impl Swim {
    /// Starts a member that sends and receives through `socket` and looks
    /// for other members at `seeds`. Call this inside a tokio runtime.
    ///
    /// # Errors
    /// When the configuration is refused, the operating system
    /// provides no entropy, or the runtime cannot watch the socket.
    pub fn start(
        socket: UdpSocket,
        config: SwimConfig,
        keys: Keyring,
        seeds: Vec<HostPort>,
    ) -> Result<Self, StartError> {
        Self::start_on(socket.into(), config, keys, seeds)
    }

    #[doc(hidden)]
    pub fn start_on(
        socket: GossipPort,
        config: SwimConfig,
        keys: Keyring,
        seeds: Vec<HostPort>,
    ) -> Result<Self, StartError> {
        let membership = Membership::new(config, keys, &Entropy(entropy()?), Instant::ZERO)?;
        let mut seeds = NameResolver::new(seeds, u64::from_ne_bytes(entropy()?));
        seeds.ask();
        Ok(Self {
            membership,
            socket: GossipSocket::new(socket)?,
            seeds,
            started: Clock::now(),
            events: VecDeque::new(),
            is_gone: false,
            has_more: false,
            send_failures: 0,
            buffer: Box::new([0; DATAGRAM_BYTES_MAX + 1]),
        })
    }

    /// Runs the protocol until any member's state changes, and returns that change. Returns `None` once the local
    /// member has left the cluster.
    ///
    /// The future is cancel-safe. The protocol makes progress only while the future is awaited.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Some(event);
            }
            if self.is_gone {
                return None;
            }
            let until = self.membership.poll_timeout();
            let until = until.map(|at| self.started + Duration::from_nanos(at.as_nanos()));
            let timer = async {
                match until {
                    _ if self.has_more => tokio::task::yield_now().await,
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            let found = tokio::select! {
                () = self.socket.readable() => None,
                () = timer => None,
                found = self.seeds.next() => Some(found),
            };
            self.take_turn();
            if let Some(seeds) = found {
                self.input(Input::Join { seeds });
            }
        }
    }

    /// Announces that this member is leaving the cluster. The first datagrams are sent before the call returns.
    /// [`Self::next`] returns `None` once the announcement has had time to reach all other members.
    pub fn leave(&mut self) {
        self.input(Input::Leave);
    }

    /// Replaces the seeds. If they changed, this member contacts them without delay.
    pub fn set_seeds(&mut self, seeds: Vec<HostPort>) {
        if self.seeds.replace(seeds) {
            self.seeds.ask();
        }
    }

    /// Sets the metadata of this member. Metadata of more than 512 bytes is ignored.
    pub fn set_metadata(&mut self, metadata: Vec<u8>) {
        self.input(Input::Metadata(metadata));
    }

    /// Changes the address at which the other members reach this one.
    #[doc(hidden)]
    pub fn set_addr(&mut self, addr: SocketAddr) {
        self.membership.set_addr(self.now(), addr);
        self.drain();
    }

    /// Returns the keyring, which may be changed while the member runs.
    pub fn keyring(&mut self) -> &mut Keyring {
        self.membership.keyring()
    }

    /// Returns `(key id, datagrams received)` for each key. The key in use comes first.
    pub fn keys(&self) -> impl Iterator<Item = (u8, u64)> + '_ {
        self.membership.keys()
    }

    /// Returns the source and key id of the last datagram with an unknown key; see [`Membership::take_foreign_key`].
    pub fn take_foreign_key(&mut self) -> Option<(SocketAddr, u8)> {
        self.membership.take_foreign_key()
    }

    /// Returns all known members, beginning with the local member.
    pub fn members(&self) -> impl Iterator<Item = MemberView<'_>> {
        self.membership.members()
    }

    #[doc(hidden)]
    pub fn round_trips(&self) -> impl Iterator<Item = (&str, std::time::Duration)> {
        self.membership.round_trips()
    }

    /// Returns the number of live members, including the local member.
    pub fn live_count(&self) -> usize {
        self.membership.live_count()
    }

    /// Returns this member's local health score, from 0 (healthy) to 8 (worst).
    pub fn local_health(&self) -> u32 {
        self.membership.local_health()
    }

    /// Returns the counters of the SWIM protocol since this member started.
    pub fn stats(&self) -> &SwimStats {
        self.membership.stats()
    }

    /// Returns the number of datagrams that the operating system refused to send.
    pub fn send_failures(&self) -> u64 {
        self.send_failures
    }

    /// Returns the address to which the UDP socket is bound, which may differ from the advertised address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn now(&self) -> Instant {
        Instant::from_nanos(u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    fn input(&mut self, input: Input<'_>) {
        self.membership.handle(self.now(), input);
        self.drain();
    }

    /// Handles all datagrams that have arrived, and then the timers that are due.
    fn take_turn(&mut self) {
        let mut taken = 0;
        self.has_more = true;
        while self.has_more && taken < TURN_DATAGRAMS_MAX {
            let now = self.now();
            for _ in 0..BATCH_DATAGRAMS_MAX {
                let Some((len, from)) = self.socket.receive(&mut self.buffer[..]) else {
                    self.has_more = false;
                    break;
                };
                taken += 1;
                self.membership.handle(now, Input::Datagram { from, bytes: &self.buffer[..len] });
            }
            self.drain();
        }
        let now = self.now();
        if self.membership.poll_timeout().is_some_and(|at| at <= now) {
            self.membership.handle(now, Input::Timeout);
            self.drain();
        }
    }

    fn drain(&mut self) {
        while let Some(output) = self.membership.poll_output() {
            match output {
                Output::Send { to, bytes } => {
                    self.send_failures += u64::from(!self.socket.send(to, bytes));
                }
                Output::Event(event) => self.events.push_back(event),
                Output::ResolveSeeds => self.seeds.ask(),
                Output::Gone => self.is_gone = true,
            }
        }
    }
}

#[cfg(test)]
mod tests;
