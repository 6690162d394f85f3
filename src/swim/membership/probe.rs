//! SWIM's probe logic. In each interval one member is probed: first directly, then through other members. Also handles
//! other members' requests for indirect probes.
//!
//! This module does no I/O: it only queues datagrams for the caller to send.

use std::time::Duration;

use highwater_shards::round_trip::{excess, slack};
use highwater_shards::time::Instant;

use super::{GossipPeer, Membership, nanos};
use crate::auth::Reject;
use crate::identity::{GossipId, MemberIndex, Status};
use crate::members::random_below;
use crate::wire::GossipMessage;
use crate::{RELAYS_MAX, RELAYS_PER_SECOND_MAX};

/// How many members, on average, probe a new suspect as soon as they hear of it. These extra probes are called second
/// opinions.
const SECOND_OPINIONS: usize = 6;
/// Maximum number of second opinions (extra probes of new suspects) that one member has in flight.
const EXTRA_PROBES_MAX: usize = 4;

/// Maximum number of suspects to skip when choosing the target of a regular probe.
const SKIPPED_SUSPECTS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct ProbeState {
    /// Probes in flight: the regular ones, which overlap if their targets are far, and at most [`EXTRA_PROBES_MAX`] extra
    /// probes of new suspects.
    in_flight: Vec<ActiveProbe>,
    /// When the next regular probe begins.
    next_at: Option<Instant>,
    nonce: u32,
    relays: Vec<RelayedProbe>,
    /// The next wake-up time for probes run on behalf of other members. It may be early, but is never late.
    relays_due: Option<Instant>,
}

#[derive(Debug)]
struct ActiveProbe {
    slot: MemberIndex,
    id: GossipId,
    nonce: u32,
    /// Whether this is the regular probe, sent once per ping interval. Otherwise it is an extra probe of a new suspect.
    is_regular: bool,
    began: Instant,
    /// When to request indirect probes; `None` once they were requested.
    indirect_probe_at: Option<Instant>,
    ends_at: Instant,
    relays: u32,
    /// Number of relays (the other members that were asked to probe) that have not sent a nack.
    nacks_missing: u32,
    /// Whether this process was stalled during the probe. If so, a missing ack does not count against the target.
    was_stalled: bool,
}

/// A probe on behalf of another member.
#[derive(Debug)]
struct RelayedProbe {
    nonce: u32,
    target: GossipId,
    requester: MemberIndex,
    requester_id: GossipId,
    requester_nonce: u32,
    nack_at: Option<Instant>,
    ends_at: Instant,
}

impl ActiveProbe {
    fn due(&self) -> Instant {
        self.indirect_probe_at.unwrap_or(self.ends_at)
    }
}

impl RelayedProbe {
    fn due(&self) -> Instant {
        self.nack_at.unwrap_or(self.ends_at)
    }
}

impl ProbeState {
    pub(crate) fn due(&self) -> Option<Instant> {
        let probes = self.in_flight.iter().map(ActiveProbe::due).min();
        [probes, self.next_at, self.relays_due].into_iter().flatten().min()
    }

    pub(crate) fn postpone(&mut self, by: Duration) {
        for probe in &mut self.in_flight {
            probe.indirect_probe_at = probe.indirect_probe_at.map(|at| at + by);
            probe.ends_at = probe.ends_at + by;
            probe.was_stalled = true;
        }
        for relay in &mut self.relays {
            relay.nack_at = relay.nack_at.map(|at| at + by);
            relay.ends_at = relay.ends_at + by;
        }
        for due in [&mut self.next_at, &mut self.relays_due] {
            *due = due.map(|at| at + by);
        }
    }

    pub(crate) fn stop(&mut self) {
        self.in_flight.clear();
        self.next_at = None;
    }

    fn next_nonce(&mut self) -> u32 {
        self.nonce = self.nonce.wrapping_add(1);
        self.nonce
    }
}

impl Membership {
    /// Schedules the first regular probe at a random time within one interval, unless one is scheduled already.
    pub(crate) fn arm_probes(&mut self, now: Instant) {
        if self.probes.next_at.is_none() && !self.leaving {
            let interval = usize::try_from(nanos(self.config.ping_interval)).unwrap_or(usize::MAX);
            let phase = Duration::from_nanos(random_below(&mut self.rng, interval) as u64);
            self.probes.next_at = Some(now + phase);
        }
    }

    pub(crate) fn run_probes(&mut self, now: Instant) {
        for at in 0..self.probes.in_flight.len() {
            if self.probes.in_flight[at]
                .indirect_probe_at
                .is_some_and(|indirect_probe_at| indirect_probe_at <= now)
            {
                self.request_indirect_probes(at);
            }
        }
        let mut at = 0;
        while let Some(probe) = self.probes.in_flight.get(at) {
            if probe.ends_at <= now {
                let probe = self.probes.in_flight.remove(at);
                self.fail_probe(now, &probe);
            } else {
                at += 1;
            }
        }
        if self.probes.next_at.is_some_and(|at| at <= now) {
            self.probes.next_at = None;
            if let Some(slot) = self.next_regular_target() {
                self.probes.next_at = Some(self.start_probe(now, slot, true));
            }
        }
        if self.probes.relays_due.is_some_and(|due| due <= now) {
            self.run_relays(now);
        }
    }

    /// Starts a probe. Returns the time at which the next regular one may begin.
    fn start_probe(&mut self, now: Instant, slot: MemberIndex, is_regular: bool) -> Instant {
        let nonce = self.probes.next_nonce();
        let next_at = now + self.health.scaled(self.config.ping_interval);
        let round_trip = self.round_trip_to(slot);
        self.distances.on_ping(now, self.members.get(slot).id, nonce);
        self.probes.in_flight.push(ActiveProbe {
            slot,
            id: self.members.get(slot).id,
            nonce,
            is_regular,
            began: now,
            indirect_probe_at: Some(now + self.health.scaled(self.config.ping_timeout) + excess(round_trip)),
            // An indirect probe takes two more round trips.
            ends_at: next_at + slack(round_trip),
            relays: 0,
            nacks_missing: 0,
            was_stalled: false,
        });
        self.stats.probes += 1;
        self.send(
            GossipPeer::Member(slot),
            GossipMessage::Ping { nonce, view: self.members.table_hash() },
            true,
        );
        next_at
    }

    /// Returns the member to probe in the next ping interval.
    ///
    /// The `second_opinion` option skips a suspect if a failed probe could not shorten the suspicion timeout:
    /// - this member has already raised or confirmed the suspicion, or
    /// - the timeout is already at its minimum.
    ///
    /// A skipped suspect is sent a gossip message about the suspicion instead of a ping.
    fn next_regular_target(&mut self) -> Option<MemberIndex> {
        let limits = self.limits();
        for _ in 0..SKIPPED_SUSPECTS_MAX.min(self.members.others().len()) {
            let slot = self.members.next_target(&mut self.rng)?;
            let suspicion = self.members.get(slot).suspicion.as_ref();
            let passed = self.config.extensions.second_opinion
                && suspicion.is_some_and(|held| held.is_confirmed(&limits) || held.has_accuser(self.id));
            if !passed {
                return Some(slot);
            }
            self.send(GossipPeer::Member(slot), GossipMessage::Gossip, true);
        }
        self.members.next_target(&mut self.rng)
    }

    /// Decides at random whether to probe a new suspect immediately. On average, each suspect gets [`SECOND_OPINIONS`]
    /// such probes from the whole cluster.
    pub(crate) fn maybe_probe_suspect(&mut self, now: Instant, slot: MemberIndex) {
        let probes = &self.probes.in_flight;
        if self.config.extensions.second_opinion
            && !self.leaving
            && probes.iter().filter(|probe| !probe.is_regular).count() < EXTRA_PROBES_MAX
            && !probes.iter().any(|probe| probe.slot == slot)
            && random_below(&mut self.rng, self.members.live()) < SECOND_OPINIONS
        {
            self.start_probe(now, slot, false);
        }
    }

    /// Requests indirect probes of the target, because its direct ack is late.
    fn request_indirect_probes(&mut self, at: usize) {
        let probe = &mut self.probes.in_flight[at];
        probe.indirect_probe_at = None;
        let (target, nonce, slot) = (probe.id, probe.nonce, probe.slot);
        let mut picked = std::mem::take(&mut self.picked);
        let (fair, members) = (self.config.extensions.fair_health, &self.members);
        let unfit = |other| other == slot || fair && members.get(other).status == Status::Suspect;
        members.pick(self.config.indirect_probes, &mut self.rng, unfit, &mut picked);
        for relay in &picked {
            self.stats.indirect_probes += 1;
            self.send(GossipPeer::Member(*relay), GossipMessage::PingRequest { nonce, target }, true);
        }
        let probe = &mut self.probes.in_flight[at];
        probe.relays = u32::try_from(picked.len()).expect("a handful of relays");
        probe.nacks_missing = probe.relays;
        self.picked = picked;
    }

    /// Ends an unanswered probe and marks its target as a suspect. The failure is ignored if this process was stalled
    /// or received no datagrams at all during the probe.
    fn fail_probe(&mut self, now: Instant, probe: &ActiveProbe) {
        let silent = self.is_silent_since(probe.began, now);
        if probe.was_stalled || silent {
            self.stats.probes_void += 1;
            if silent && self.config.extensions.local_health {
                self.health.worse(1);
            }
            return;
        }
        if !self.members.same(probe.slot, probe.id) || !self.members.get(probe.slot).status.is_live() {
            return;
        }
        self.stats.probes_failed += 1;
        if self.config.extensions.local_health {
            self.health.worse(self.health_penalty(probe));
        }
        self.suspect(now, probe.slot, Some(self.id));
    }

    /// Returns how much a failed probe adds to Lifeguard's local health multiplier, which slows this member's probes.
    ///
    /// Indirect probers should answer with a nack, so missing nacks suggest a local fault. The penalty is 1, plus 1 per
    /// missing nack. With the `fair_health` option, the first matching rule applies:
    /// - If most nacks arrived, the penalty is 0.
    /// - If other members also suspect the target, only the missing nacks count.
    fn health_penalty(&self, probe: &ActiveProbe) -> u32 {
        let suspicion = self.members.get(probe.slot).suspicion.as_ref();
        let shared = suspicion.is_some_and(|suspicion| suspicion.has_other_accuser(self.id));
        // Nacks from most relays show that this member can send and receive.
        let heard = probe.nacks_missing * 2 < probe.relays;
        match self.config.extensions.fair_health {
            true if heard => 0,
            true if shared => probe.nacks_missing,
            _ => probe.nacks_missing + 1,
        }
    }

    pub(crate) fn on_ack(&mut self, peer: GossipPeer, nonce: u32) {
        let (from, _) = self.id_and_boot_of(peer);
        let mut probes = self.probes.in_flight.iter();
        let answered = probes.position(|probe| {
            probe.nonce == nonce && (probe.id == from || probe.indirect_probe_at.is_none())
        });
        if let Some(at) = answered {
            self.probes.in_flight.remove(at);
            self.stats.acks += 1;
            self.health.better();
            return;
        }
        let relays = &mut self.probes.relays;
        let Some(at) = relays.iter().position(|relay| relay.nonce == nonce && relay.target == from) else {
            return;
        };
        let relay = relays.swap_remove(at);
        if self.members.same(relay.requester, relay.requester_id) {
            let ack = GossipMessage::Ack { nonce: relay.requester_nonce, view: self.members.table_hash() };
            self.send(GossipPeer::Member(relay.requester), ack, true);
        }
    }

    pub(crate) fn on_nack(&mut self, peer: GossipPeer, nonce: u32) {
        let mut probes = self.probes.in_flight.iter_mut();
        if let Some(probe) = probes.find(|probe| probe.nonce == nonce && probe.indirect_probe_at.is_none())
            && matches!(peer, GossipPeer::Member(_))
        {
            probe.nacks_missing = probe.nacks_missing.saturating_sub(1);
            self.stats.nacks += 1;
        }
    }

    /// Probes `target` on behalf of a member that cannot reach it.
    pub(crate) fn on_ping_request(
        &mut self,
        now: Instant,
        peer: GossipPeer,
        nonce: u32,
        target: GossipId,
    ) -> Result<(), Reject> {
        let GossipPeer::Member(requester) = peer else { return Err(Reject::Relay) };
        let second = Duration::from_secs(1);
        let member = self.members.get_mut(requester);
        let allowance = &mut member.relays;
        if now.since(allowance.since) >= second {
            allowance.since = now;
            allowance.used = 0;
        }
        if !member.status.is_live() || allowance.used >= RELAYS_PER_SECOND_MAX {
            return Err(Reject::Relay);
        }
        allowance.used += 1;
        let requester_id = member.id;
        if target == self.id {
            self.send(peer, GossipMessage::Ack { nonce, view: self.members.table_hash() }, true);
            return Ok(());
        }
        let slot = self.members.find(target).filter(|slot| self.members.get(*slot).status.is_live());
        let Some(slot) = slot else { return Err(Reject::Relay) };
        if self.probes.relays.len() >= RELAYS_MAX {
            return Err(Reject::Relay);
        }
        let own_nonce = self.probes.next_nonce();
        // A nack that is sent at this time reaches the requester before
        // its probe ends, even if its intervals are the shortest.
        let distance = excess(self.round_trip_to(slot));
        let nack_at = now + (self.config.ping_interval - self.config.ping_timeout) * 4 / 5 + distance;
        self.probes.relays.push(RelayedProbe {
            nonce: own_nonce,
            target,
            requester,
            requester_id,
            requester_nonce: nonce,
            nack_at: Some(nack_at),
            ends_at: now + self.config.ping_interval * 9 + distance,
        });
        self.probes.relays_due = Some(self.probes.relays_due.map_or(nack_at, |due| due.min(nack_at)));
        self.stats.relays += 1;
        self.send(
            GossipPeer::Member(slot),
            GossipMessage::Ping { nonce: own_nonce, view: self.members.table_hash() },
            false,
        );
        Ok(())
    }

    fn run_relays(&mut self, now: Instant) {
        let mut at = 0;
        while let Some(relay) = self.probes.relays.get_mut(at) {
            if relay.nack_at.is_some_and(|nack_at| nack_at <= now) {
                relay.nack_at = None;
                let (requester, id, nonce) = (relay.requester, relay.requester_id, relay.requester_nonce);
                if self.members.same(requester, id) {
                    self.send(GossipPeer::Member(requester), GossipMessage::Nack { nonce }, true);
                }
            }
            if self.probes.relays[at].ends_at <= now {
                self.probes.relays.swap_remove(at);
            } else {
                at += 1;
            }
        }
        self.probes.relays_due = self.probes.relays.iter().map(RelayedProbe::due).min();
    }
}
