//! A network of members in virtual time, with delays, loss, splits, and members whose process or socket is slow.
//!
//! A run depends only on its seed. The members run the production code or another implementation.
//! This file only drives them.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use highwater::swim::Extensions;
use highwater_shards::time::Instant;
use highwater_sim::rng::Rng;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::peer::{SwimPeer, SwimPeerOutput};

/// Time to process one queued datagram after a socket stall ends.
const DRAIN: Duration = Duration::from_micros(20);

/// The settings of a run, which are the same for all members.
#[derive(Clone, Debug)]
pub struct SwimSetup {
    pub seed: u64,
    pub members: usize,
    pub alpha: u32,
    pub extensions: Extensions,
    pub loss_permille: u32,
    /// Whether the probe interval is one second, as in the Lifeguard paper, instead of the default.
    pub paper_times: bool,
    /// Whether an injected socket stall also pauses the cluster member's timers, as in a single-threaded program.
    /// In the Lifeguard paper, the timers keep running.
    pub stands_still: bool,
}

pub struct SwimWorld<P> {
    pub now: Instant,
    setup: SwimSetup,
    rng: Rng,
    queue: BinaryHeap<Reverse<(Instant, u64, SwimWorldEvent)>>,
    count: u64,
    nodes: Vec<SwimNode<P>>,
    /// The side of a network split that each member is on. Only members on the same side can reach each other.
    sides: Vec<u8>,
    /// Hash of everything that was delivered and reported, in order.
    pub trace: u64,
    pub reports: Vec<SwimReport>,
    /// Number of seed members, which are the contact points for joining. The seeds have the indexes `0..seeds`.
    seeds: usize,
}

struct SwimNode<P> {
    member: P,
    up: bool,
    incarnation: u32,
    /// Time of the next wake-up that is scheduled.
    wake: Option<Instant>,
    /// Time until which the member's socket is blocked.
    blocked: Option<Instant>,
    inbox: VecDeque<(SocketAddr, Vec<u8>)>,
    unsent: Vec<(SocketAddr, Vec<u8>)>,
    /// Whether the member reads its datagrams late, though in order.
    reads_late: bool,
    last_read: Instant,
}

/// What a member reported about another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SwimReport {
    pub at: Instant,
    pub by: usize,
    pub of: usize,
    pub what: ReportedState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReportedState {
    Joined,
    Suspected,
    Alive,
    Left,
    Died { by_us: bool },
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SwimWorldEvent {
    Arrive { to: usize, from: usize, bytes: Vec<u8> },
    Wake { node: usize, incarnation: u32 },
    Unblock { node: usize, incarnation: u32 },
    Drain { node: usize, incarnation: u32 },
}

pub fn addr(node: usize) -> SocketAddr {
    let [a, b] = u16::try_from(node).expect("few members").to_be_bytes();
    ([10, 1, a, b], 7946).into()
}

pub fn node_of(addr: SocketAddr) -> usize {
    let std::net::IpAddr::V4(ip) = addr.ip() else { unreachable!("this world has IPv4 only") };
    let [_, _, a, b] = ip.octets();
    usize::from(u16::from_be_bytes([a, b]))
}

impl<P: SwimPeer> SwimWorld<P> {
    /// Creates members that know nobody yet.
    pub fn new(setup: SwimSetup) -> Self {
        let mut world = Self {
            now: Instant::ZERO,
            rng: Rng::new(setup.seed, "swim net", 0),
            queue: BinaryHeap::new(),
            count: 0,
            nodes: Vec::new(),
            sides: vec![0; setup.members],
            trace: 0,
            reports: Vec::new(),
            seeds: 1,
            setup,
        };
        world.nodes = (0..world.setup.members).map(|n| world.node(n, 1)).collect();
        world
    }

    /// Creates members and runs them until they all know each other.
    pub fn joined(setup: SwimSetup) -> Self {
        let mut world = Self::new(setup);
        for node in 0..world.nodes.len() {
            world.join(node);
        }
        let quiet = if world.setup.paper_times { Duration::from_secs(15) } else { Duration::from_secs(3) };
        for _ in 0..20 {
            world.run(quiet);
            if world.all_know_all() {
                world.reports.clear();
                return world;
            }
        }
        panic!("seed {}: the members do not find each other", world.setup.seed);
    }

    fn node(&self, node: usize, incarnation: u32) -> SwimNode<P> {
        SwimNode {
            member: P::new(&self.setup, node, incarnation, self.now),
            up: true,
            incarnation,
            wake: None,
            blocked: None,
            inbox: VecDeque::new(),
            unsent: Vec::new(),
            reads_late: false,
            last_read: Instant::ZERO,
        }
    }

    pub fn join(&mut self, node: usize) {
        let seeds = (0..self.seeds).map(addr).collect();
        self.feed(node, |member, now| member.join(now, seeds));
    }

    pub fn leave(&mut self, node: usize) {
        self.feed(node, |member, now| member.leave(now));
    }

    /// Stops a member for good, without a message to the others.
    pub fn crash(&mut self, node: usize) {
        self.nodes[node].up = false;
        self.nodes[node].incarnation += 1;
    }

    /// Restarts a member with an empty membership list, and makes it rejoin the cluster.
    pub fn restart(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation + 1;
        self.nodes[node] = self.node(node, incarnation);
        self.join(node);
    }

    /// From now on, a member reads its datagrams half a second to two and a half seconds late.
    pub fn starve(&mut self, node: usize) {
        self.nodes[node].reads_late = true;
    }

    pub fn split(&mut self, side_of: impl Fn(usize) -> u8) {
        self.sides = (0..self.nodes.len()).map(side_of).collect();
    }

    pub fn lose(&mut self, permille: u32) {
        self.setup.loss_permille = permille;
    }

    /// Blocks a member's sends and receives for `time`. Its timers pause too if [`SwimSetup::stands_still`] is set.
    pub fn block(&mut self, node: usize, time: Duration) {
        let until = self.now + time;
        self.nodes[node].blocked = Some(until);
        let incarnation = self.nodes[node].incarnation;
        self.at(until, SwimWorldEvent::Unblock { node, incarnation });
    }

    pub fn run(&mut self, time: Duration) {
        self.run_until(self.now + time);
    }

    pub fn run_until(&mut self, end: Instant) {
        while self.queue.peek().is_some_and(|Reverse((at, _, _))| *at <= end) {
            let Some(Reverse((at, _, what))) = self.queue.pop() else { break };
            self.now = at;
            self.step(what);
        }
        self.now = end;
    }

    fn at(&mut self, at: Instant, what: SwimWorldEvent) {
        self.count += 1;
        self.queue.push(Reverse((at, self.count, what)));
    }

    fn step(&mut self, what: SwimWorldEvent) {
        match what {
            SwimWorldEvent::Arrive { to, from, bytes } => {
                let node = &mut self.nodes[to];
                if !node.up {
                    return;
                }
                if node.blocked.is_some() || !node.inbox.is_empty() {
                    node.inbox.push_back((addr(from), bytes));
                    return;
                }
                self.trace = xxh3_64_with_seed(&bytes, self.trace ^ self.now.as_nanos() ^ to as u64);
                self.feed(to, |member, now| member.datagram(now, addr(from), &bytes));
            }
            SwimWorldEvent::Wake { node, incarnation } => {
                let this = &mut self.nodes[node];
                if !this.up || this.incarnation != incarnation || this.wake != Some(self.now) {
                    return;
                }
                this.wake = None;
                let waits = match this.blocked {
                    Some(_) => self.setup.stands_still,
                    // Drivers of the production code handle waiting datagrams before timers. Arms
                    // without this extension do not.
                    None => !this.inbox.is_empty() && self.setup.extensions.stall_aware,
                };
                if waits {
                    return;
                }
                self.feed(node, P::timeout);
            }
            SwimWorldEvent::Unblock { node, incarnation } => {
                if self.nodes[node].incarnation != incarnation {
                    return;
                }
                self.nodes[node].blocked = None;
                for (to, bytes) in std::mem::take(&mut self.nodes[node].unsent) {
                    self.transmit(node, to, bytes);
                }
                self.at(self.now, SwimWorldEvent::Drain { node, incarnation });
            }
            SwimWorldEvent::Drain { node, incarnation } => {
                let this = &mut self.nodes[node];
                if !this.up || this.incarnation != incarnation || this.blocked.is_some() {
                    return;
                }
                if let Some((from, bytes)) = this.inbox.pop_front() {
                    self.at(self.now + DRAIN, SwimWorldEvent::Drain { node, incarnation });
                    self.feed(node, |member, now| member.datagram(now, from, &bytes));
                } else {
                    self.feed(node, P::timeout);
                }
            }
        }
    }

    fn feed(&mut self, node: usize, call: impl FnOnce(&mut P, Instant)) {
        let now = self.now;
        let this = &mut self.nodes[node];
        if !this.up {
            return;
        }
        call(&mut this.member, now);
        let mut sends = Vec::new();
        let mut gone = false;
        while let Some(did) = this.member.poll() {
            match did {
                SwimPeerOutput::Send { to, bytes } => sends.push((to, bytes)),
                SwimPeerOutput::Said { of, what } => {
                    self.trace = xxh3_64_with_seed(&[what.as_byte()], self.trace ^ of as u64);
                    self.reports.push(SwimReport { at: now, by: node, of, what });
                }
                SwimPeerOutput::Gone => gone = true,
            }
        }
        let (blocked, incarnation) = (this.blocked.is_some(), this.incarnation);
        let due = this.member.poll_timeout().map(|due| due.max(now));
        if due != this.wake {
            this.wake = due;
            if let Some(due) = due {
                self.at(due, SwimWorldEvent::Wake { node, incarnation });
            }
        }
        if blocked {
            self.nodes[node].unsent.extend(sends);
        } else {
            for (to, bytes) in sends {
                self.transmit(node, to, bytes);
            }
        }
        if gone {
            self.nodes[node].up = false;
            self.nodes[node].incarnation += 1;
        }
    }

    fn transmit(&mut self, from: usize, to: SocketAddr, bytes: Vec<u8>) {
        let to = node_of(to);
        if self.sides[from] != self.sides[to] || self.rng.chance(self.setup.loss_permille) {
            return;
        }
        let mut at = self.now + self.rng.between(Duration::from_micros(200), Duration::from_millis(1));
        let node = &mut self.nodes[to];
        if node.reads_late {
            let late = self.rng.between(Duration::from_millis(500), Duration::from_millis(2500));
            at = (at + late).max(node.last_read);
            node.last_read = at;
        }
        self.at(at, SwimWorldEvent::Arrive { to, from, bytes });
    }

    /// Returns the datagrams that reach a member within `time`, and withholds them from the member.
    pub fn intercept(&mut self, node: usize, time: Duration) -> Vec<(SocketAddr, Vec<u8>)> {
        self.block(node, time * 2);
        self.run(time);
        self.nodes[node].inbox.drain(..).collect()
    }

    pub fn member_mut(&mut self, node: usize) -> &mut P {
        &mut self.nodes[node].member
    }

    pub fn member(&self, node: usize) -> &P {
        &self.nodes[node].member
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn up(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].up)
    }

    /// Returns whether membership has converged: each running member counts the correct number of live members.
    pub fn all_know_all(&self) -> bool {
        let up = self.up().count();
        self.up().all(|node| self.nodes[node].member.live_count() == up)
    }
}

impl ReportedState {
    fn as_byte(self) -> u8 {
        match self {
            Self::Joined => 0,
            Self::Suspected => 1,
            Self::Alive => 2,
            Self::Left => 3,
            Self::Died { by_us } => 4 + u8::from(by_us),
        }
    }
}
