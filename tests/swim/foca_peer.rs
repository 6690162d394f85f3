//! Runs the foca crate, a third-party SWIM implementation, as a member of the simulated network, for comparison.
//!
//! foca uses its recommended LAN configuration. Its probe interval, gossip and suspicion time match those of the other
//! protocol variants under test. foca rejoins by itself after being declared down, and has no authentication. foca also
//! has no clock, so this adapter stores foca's timers and fires them when they are due.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use foca::{Config, Foca, Identity, NoCustomBroadcast, Notification, PostcardCodec, Runtime, State, Timer};
use highwater_shards::time::Instant;
use highwater_sim::rng::Rng;
use serde::{Deserialize, Serialize};

use crate::peer::{SwimPeer, SwimPeerOutput, suspicion_time};
use crate::world::{ReportedState, SwimSetup, addr, node_of};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct FocaId {
    node: u16,
    /// The incarnation of the member. Of two identities with the same address, the one with
    /// the higher incarnation wins.
    incarnation: u32,
}

impl Identity for FocaId {
    type Addr = u16;

    fn renew(&self) -> Option<Self> {
        Some(Self { incarnation: self.incarnation + 1, ..*self })
    }

    fn addr(&self) -> u16 {
        self.node
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.incarnation > other.incarnation
    }
}

struct FocaRng(Rng);

impl rand::TryRng for FocaRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.0.draw() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.0.draw())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&self.0.draw().to_le_bytes()[..part.len()]);
        }
        Ok(())
    }
}

/// Collects the outputs of one foca instance: datagrams, timers and membership changes. The foca library delivers these
/// outputs through its `Runtime` callback trait.
#[derive(Default)]
struct FocaOutputs {
    now: Instant,
    /// True while the foca library handles an expired suspicion timer. Distinguishes the deaths that this member
    /// declares from the deaths that it learns of through gossip.
    by_us: bool,
    sent: (u64, u64),
    did: VecDeque<SwimPeerOutput>,
    timers: BTreeMap<(Instant, u64), Timer<FocaId>>,
    count: u64,
}

impl Runtime<FocaId> for &mut FocaOutputs {
    fn notify(&mut self, notification: Notification<'_, FocaId>) {
        let (id, what) = match notification {
            Notification::MemberUp(id) => (id, ReportedState::Joined),
            Notification::MemberDown(id) => (id, ReportedState::Died { by_us: self.by_us }),
            _ => return,
        };
        self.did.push_back(SwimPeerOutput::Said { of: usize::from(id.node), what });
    }

    fn send_to(&mut self, to: FocaId, bytes: &[u8]) {
        self.sent = (self.sent.0 + 1, self.sent.1 + bytes.len() as u64);
        self.did.push_back(SwimPeerOutput::Send { to: addr(usize::from(to.node)), bytes: bytes.to_vec() });
    }

    fn submit_after(&mut self, timer: Timer<FocaId>, after: Duration) {
        self.count += 1;
        self.timers.insert((self.now + after, self.count), timer);
    }
}

pub struct FocaPeer {
    foca: Foca<FocaId, PostcardCodec, FocaRng, NoCustomBroadcast>,
    heard: FocaOutputs,
    seeds: Vec<FocaId>,
}

impl SwimPeer for FocaPeer {
    fn new(setup: &SwimSetup, node: usize, incarnation: u32, now: Instant) -> Self {
        let members = u32::try_from(setup.members).ok().and_then(NonZeroU32::new).expect("a few members");
        let mut config = Config::new_lan(members);
        config.suspect_to_down_after = suspicion_time(setup);
        let id = FocaId { node: u16::try_from(node).expect("few members"), incarnation: incarnation << 16 };
        let entropy =
            FocaRng(Rng::new(setup.seed, "foca member", node as u64 + (u64::from(incarnation) << 32)));
        let foca = Foca::new(id, config, entropy, PostcardCodec);
        Self { foca, heard: FocaOutputs { now, ..FocaOutputs::default() }, seeds: Vec::new() }
    }

    fn join(&mut self, now: Instant, seeds: Vec<SocketAddr>) {
        self.heard.now = now;
        let of = |seed: &SocketAddr| FocaId {
            node: u16::try_from(node_of(*seed)).expect("few members"),
            incarnation: 0,
        };
        self.seeds = seeds.iter().map(of).collect();
        for seed in &self.seeds {
            let _ = self.foca.announce(*seed, &mut self.heard);
        }
    }

    fn leave(&mut self, now: Instant) {
        self.heard.now = now;
        let _ = self.foca.leave_cluster(&mut self.heard);
        self.heard.did.push_back(SwimPeerOutput::Gone);
    }

    fn datagram(&mut self, now: Instant, _: SocketAddr, bytes: &[u8]) {
        self.heard.now = now;
        let _ = self.foca.handle_data(bytes, &mut self.heard);
    }

    fn timeout(&mut self, now: Instant) {
        self.heard.now = now;
        while let Some(entry) = self.heard.timers.first_entry().filter(|entry| entry.key().0 <= now) {
            let timer = entry.remove();
            self.heard.by_us = matches!(timer, Timer::ChangeSuspectToDown { .. });
            let _ = self.foca.handle_timer(timer, &mut self.heard);
            self.heard.by_us = false;
        }
    }

    fn poll(&mut self) -> Option<SwimPeerOutput> {
        self.heard.did.pop_front()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.heard.timers.first_key_value().map(|((at, _), _)| *at)
    }

    fn live_count(&self) -> usize {
        self.foca.iter_members().count() + 1
    }

    fn holds_dead(&self, of: usize) -> bool {
        let mut known = self.foca.iter_membership_state();
        known.any(|member| usize::from(member.id().node) == of && member.state() == State::Down)
    }

    fn dead_count(&self) -> usize {
        self.foca.iter_membership_state().filter(|member| member.state() == State::Down).count()
    }

    fn sent(&self) -> (u64, u64) {
        self.heard.sent
    }
}
