//! The `SwimPeer` trait for a simulated cluster member, and its implementation for Highwater's SWIM code.

use std::net::SocketAddr;
use std::time::Duration;

use highwater::swim::{Entropy, Event, Input, Keyring, Membership, Output, Status, SwimConfig};
use highwater_shards::time::Instant;
use highwater_sim::rng::Rng;

use crate::world::{ReportedState, SwimSetup, addr};

/// An output of a simulated cluster member: a datagram to send, or a membership event.
pub enum SwimPeerOutput {
    Send {
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    Said {
        of: usize,
        what: ReportedState,
    },
    /// The member has left.
    Gone,
}

pub trait SwimPeer: Sized {
    fn new(setup: &SwimSetup, node: usize, incarnation: u32, now: Instant) -> Self;

    fn join(&mut self, now: Instant, seeds: Vec<SocketAddr>);

    fn leave(&mut self, now: Instant);

    fn datagram(&mut self, now: Instant, from: SocketAddr, bytes: &[u8]);

    fn timeout(&mut self, now: Instant);

    /// Returns the member's next output. After any call that changes the member, call `poll` until it returns `None`.
    fn poll(&mut self) -> Option<SwimPeerOutput>;

    fn poll_timeout(&self) -> Option<Instant>;

    /// Returns the number of members that this one considers alive, including itself.
    fn live_count(&self) -> usize;

    fn holds_dead(&self, of: usize) -> bool;

    /// Returns the number of members that this one considers dead.
    fn dead_count(&self) -> usize;

    /// Returns the number of datagrams and the number of bytes that this member has sent.
    fn sent(&self) -> (u64, u64);
}

/// Name of the cluster that all members belong to.
pub const CLUSTER: &str = "experiment";
/// The shared secret with which all members authenticate their datagrams.
pub const SECRET: [u8; 32] = [7; 32];

pub struct HighwaterPeer {
    pub member: Membership,
}

fn name(node: usize) -> String {
    format!("node-{node}")
}

fn of_name(name: &str) -> usize {
    name.strip_prefix("node-").and_then(|n| n.parse().ok()).expect("names are made here")
}

impl SwimPeer for HighwaterPeer {
    fn new(setup: &SwimSetup, node: usize, incarnation: u32, now: Instant) -> Self {
        let mut config = SwimConfig::new(&name(node), addr(node));
        if setup.paper_times {
            config = config.with_paper_times();
        }
        config.suspicion_multiplier = setup.alpha;
        config.extensions = setup.extensions;
        config.boot_count = incarnation;
        let mut draw = Rng::new(setup.seed, "swim member", node as u64 + (u64::from(incarnation) << 32));
        let mut entropy = [0; 32];
        entropy.chunks_exact_mut(8).for_each(|part| part.copy_from_slice(&draw.draw().to_le_bytes()));
        let keys = Keyring::new(CLUSTER, 1, &SECRET).expect("a good secret");
        let member = Membership::new(config, keys, &Entropy(entropy), now).expect("a good configuration");
        Self { member }
    }

    fn join(&mut self, now: Instant, seeds: Vec<SocketAddr>) {
        self.member.handle(now, Input::Join { seeds });
    }

    fn leave(&mut self, now: Instant) {
        self.member.handle(now, Input::Leave);
    }

    fn datagram(&mut self, now: Instant, from: SocketAddr, bytes: &[u8]) {
        self.member.handle(now, Input::Datagram { from, bytes });
    }

    fn timeout(&mut self, now: Instant) {
        self.member.handle(now, Input::Timeout);
    }

    fn poll(&mut self) -> Option<SwimPeerOutput> {
        loop {
            let said = match self.member.poll_output()? {
                Output::Send { to, bytes } => {
                    return Some(SwimPeerOutput::Send { to, bytes: bytes.to_vec() });
                }
                Output::Gone => return Some(SwimPeerOutput::Gone),
                Output::Event(event) => said(&event),
                _ => None,
            };
            if let Some((of, what)) = said {
                return Some(SwimPeerOutput::Said { of, what });
            }
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.member.poll_timeout()
    }

    fn live_count(&self) -> usize {
        self.member.live_count()
    }

    fn holds_dead(&self, of: usize) -> bool {
        let name = name(of);
        self.member.members().any(|member| **member.name == *name && member.status == Status::Dead)
    }

    fn dead_count(&self) -> usize {
        self.member.members().filter(|member| member.status == Status::Dead).count()
    }

    fn sent(&self) -> (u64, u64) {
        let stats = self.member.stats();
        (stats.datagrams_sent, stats.bytes_sent)
    }
}

fn said(event: &Event) -> Option<(usize, ReportedState)> {
    Some(match event {
        Event::Joined { name, .. } => (of_name(name), ReportedState::Joined),
        Event::Suspected { name, .. } => (of_name(name), ReportedState::Suspected),
        Event::Alive { name, .. } => (of_name(name), ReportedState::Alive),
        Event::Left { name, .. } => (of_name(name), ReportedState::Left),
        Event::Died { name, by_us, .. } => (of_name(name), ReportedState::Died { by_us: *by_us }),
        _ => return None,
    })
}

/// Returns the suspicion time of plain SWIM: `alpha * log10(members)` probe intervals of one second.
pub fn suspicion_time(setup: &SwimSetup) -> Duration {
    Duration::from_secs_f64(f64::from(setup.alpha) * (setup.members as f64).log10().max(1.0))
}
