//! Runs the challenge-response handshake, and sends join requests to the seeds.
//!
//! A newly started peer must echo a challenge to prove that its datagrams are not replays. Like a SYN cookie, a
//! challenge is computed from the peer's identity, a local secret and the time. So no state is kept for peers that
//! never answer.
//!
//! In the code, `boot` is an id that a process generates at each start. This module does no I/O.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use highwater_shards::ids::Map;
use highwater_shards::time::Instant;
use siphasher::sip128::{Hasher128 as _, SipHasher24};

use super::{GossipPeer, Membership, nanos};
use crate::auth::{self, DatagramRecipient, Reject, ReplayWindow, VerifiedDatagram};
use crate::identity::{GossipId, MemberIndex, Status};
use crate::keyring::TAG_BYTES;
use crate::member::{self, GossipSession};
use crate::members::random_below;
use crate::outbox::GossipNotice;
use crate::wire::{self, CHALLENGE_BYTES, GossipMessage, JOIN_BYTES};
use crate::{GREETED_MAX, SEEDS_MAX};

/// How often handshake challenges change. A challenge is valid for the period in which it was issued, plus one more.
const CHALLENGE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of recent handshakes remembered for replay detection, one per peer process. At the limit, new
/// handshakes fail until old entries expire.
const RECENT_HANDSHAKES_MAX: usize = 8192;

#[derive(Debug)]
pub(crate) struct GossipHandshakes {
    key: [u64; 2],
    seeds: Vec<SocketAddr>,
    /// Nonces of the pending join requests with their times, oldest first.
    asked: Vec<(u128, Instant)>,
    due: Option<Instant>,
    /// The last sequence number sent to any unknown peer. Per-peer counters start here, so no peer sees a number twice.
    number: u64,
    nonces: u64,
    greeted: Vec<GreetedPeer>,
    greetings: u64,
    /// The last accepted handshake response of each peer process, kept to detect replays.
    ///
    /// Maps `(member id, boot id)` to `(challenge period, sequence number)`. A new response must have a higher sequence
    /// number.
    recent_handshakes: Map<(GossipId, u64), (u64, u64)>,
}

/// A peer that has passed a handshake challenge, but is not in the member table yet.
#[derive(Debug)]
struct GreetedPeer {
    id: GossipId,
    boot: u64,
    addr: SocketAddr,
    session: GossipSession,
    /// The order in which this peer completed its handshake. The peer with the lowest value is evicted first.
    greeting: u64,
}

impl GossipHandshakes {
    pub(crate) fn new(key: [u64; 2]) -> Self {
        Self {
            key,
            seeds: Vec::new(),
            asked: Vec::new(),
            due: None,
            number: 0,
            nonces: 0,
            greeted: Vec::new(),
            greetings: 0,
            recent_handshakes: Map::default(),
        }
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(crate) fn postpone(&mut self, by: Duration) {
        self.due = self.due.map(|due| due + by);
    }

    pub(crate) fn stop(&mut self) {
        self.seeds.clear();
        self.due = None;
    }

    pub(crate) fn greeted(&self, id: GossipId, boot: u64) -> Option<usize> {
        self.greeted.iter().position(|peer| peer.id == id && peer.boot == boot)
    }

    pub(crate) fn session(&mut self, at: usize) -> &mut GossipSession {
        &mut self.greeted[at].session
    }

    pub(crate) fn peer(&mut self, at: usize) -> (GossipId, u64, SocketAddr, &mut GossipSession) {
        let peer = &mut self.greeted[at];
        (peer.id, peer.boot, peer.addr, &mut peer.session)
    }

    /// Removes a peer from the list of non-members that completed the handshake, and returns the peer's session. Call
    /// this when the peer becomes a member. Returns `None` if the peer is not in the list.
    pub(crate) fn take_greeted_session(&mut self, id: GossipId, boot: u64) -> Option<GossipSession> {
        self.greeted(id, boot).map(|at| self.greeted.swap_remove(at).session)
    }

    pub(crate) fn new_session(&self, needs_handshake: bool) -> GossipSession {
        GossipSession { sent: self.number, needs_handshake, ..GossipSession::default() }
    }

    /// Ends a join request, and returns whether it was pending and recent. A nonce that stayed valid would let a recording
    /// of its answer pass for a live process, and then all that this process has sent since.
    pub(crate) fn take_nonce(&mut self, now: Instant, nonce: u128) -> bool {
        let at = self.asked.iter().position(|(asked, _)| *asked == nonce);
        at.is_some_and(|at| now.since(self.asked.remove(at).1) < 2 * CHALLENGE_PERIOD)
    }

    fn greet(&mut self, opened: &VerifiedDatagram<'_>, addr: SocketAddr) -> usize {
        if let Some(at) = self.greeted(opened.from, opened.from_boot) {
            self.greeted.swap_remove(at);
        }
        if self.greeted.len() >= GREETED_MAX {
            let oldest = (0..self.greeted.len()).min_by_key(|at| self.greeted[*at].greeting);
            self.greeted.swap_remove(oldest.expect("the list is full"));
        }
        self.greetings += 1;
        let window = ReplayWindow::from(opened.number);
        self.greeted.push(GreetedPeer {
            id: opened.from,
            boot: opened.from_boot,
            addr,
            session: GossipSession { sent: self.number, window, heard: true, needs_handshake: false },
            greeting: self.greetings,
        });
        self.greeted.len() - 1
    }

    /// Validates and records a handshake response. The response must echo an unexpired challenge from this member, and
    /// must not be a replay.
    fn accept_echo(
        &mut self,
        now: Instant,
        opened: &VerifiedDatagram<'_>,
        addr: SocketAddr,
        challenge: u128,
    ) -> bool {
        let period = period(now);
        let mut good = [period, period.saturating_sub(1)].into_iter();
        if !good.any(|period| self.challenge(period, opened, addr) == challenge) {
            return false;
        }
        let boot = (opened.from, opened.from_boot);
        if self.recent_handshakes.get(&boot).is_some_and(|(_, number)| *number >= opened.number) {
            return false;
        }
        if self.recent_handshakes.len() >= RECENT_HANDSHAKES_MAX {
            self.recent_handshakes.retain(|_, (of, _)| *of + 1 >= period);
            if self.recent_handshakes.len() >= RECENT_HANDSHAKES_MAX {
                return false;
            }
        }
        self.recent_handshakes.insert(boot, (period, opened.number));
        true
    }

    fn random(&self, purpose: u8, parts: &[u64]) -> u128 {
        let mut hasher = SipHasher24::new_with_keys(self.key[0], self.key[1]);
        std::hash::Hasher::write_u8(&mut hasher, purpose);
        parts.iter().for_each(|part| std::hash::Hasher::write_u64(&mut hasher, *part));
        hasher.finish128().as_u128()
    }

    fn challenge(&self, period: u64, opened: &VerifiedDatagram<'_>, addr: SocketAddr) -> u128 {
        let ip = match addr.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let ip = u128::from(ip);
        let port = u64::from(addr.port());
        self.random(1, &[period, opened.from.0, opened.from_boot, ip as u64, (ip >> 64) as u64, port])
    }
}

fn period(now: Instant) -> u64 {
    now.as_nanos() / nanos(CHALLENGE_PERIOD)
}

impl Membership {
    pub(crate) fn join(&mut self, now: Instant, mut seeds: Vec<SocketAddr>) {
        if self.leaving {
            return;
        }
        seeds.truncate(SEEDS_MAX);
        self.hello.seeds = seeds;
        // If a timer runs, this call answers `ResolveSeeds`, and the new addresses are first used at the next attempt.
        if self.hello.due.is_none() {
            self.ask_seeds(now);
        }
    }

    pub(crate) fn run_hello(&mut self, now: Instant) {
        if self.hello.due.is_some_and(|due| due <= now) {
            self.outbox.notify(GossipNotice::ResolveSeeds);
            self.ask_seeds(now);
        }
    }

    fn ask_seeds(&mut self, now: Instant) {
        self.hello.due = None;
        if self.hello.seeds.is_empty() {
            return;
        }
        let own = self.members.get(MemberIndex::SELF).addr;
        for at in 0..self.hello.seeds.len() {
            let seed = self.hello.seeds[at];
            if seed == own || self.members.has_live_member_at(seed) {
                continue;
            }
            self.hello.nonces += 1;
            let nonce = self.hello.random(2, &[self.hello.nonces]);
            if self.hello.asked.len() >= 2 * SEEDS_MAX {
                self.hello.asked.remove(0);
            }
            self.hello.asked.push((nonce, now));
            auth::begin(&mut self.packet);
            GossipMessage::Join { nonce }.write(&mut self.packet);
            // The join is as long as its answer, so that a forged
            // source address never gets more bytes than were sent here.
            self.packet.resize(JOIN_BYTES - TAG_BYTES, 0);
            self.seal_and_push(DatagramRecipient::Any, seed);
        }
        let alone = self.members.others().is_empty();
        let usual = if alone { self.config.ping_interval } else { self.config.seed_interval };
        self.hello.due = Some(now + self.jittered(usual));
    }

    /// Returns a random duration between `time / 2` and `time`.
    pub(crate) fn jittered(&mut self, time: Duration) -> Duration {
        let nanos = usize::try_from(nanos(time)).unwrap_or(usize::MAX);
        Duration::from_nanos((nanos / 2 + random_below(&mut self.rng, nanos / 2 + 1)) as u64)
    }

    /// Responds to a join request with a challenge. Unlike other datagrams, a join request is not addressed to a
    /// particular member id, so any member can answer it.
    pub(crate) fn on_join(
        &mut self,
        now: Instant,
        from: SocketAddr,
        opened: &VerifiedDatagram<'_>,
        len: usize,
    ) -> Result<(), Reject> {
        let (message, mut rest) = wire::read(opened.body).map_err(|_| Reject::Malformed)?;
        let GossipMessage::Join { nonce } = message else { return Err(Reject::Malformed) };
        if rest.next().is_some() || len < JOIN_BYTES {
            return Err(Reject::Malformed);
        }
        if opened.from == self.id || self.leaving {
            return Err(Reject::Unasked);
        }
        self.challenge(now, from, opened, Some(nonce));
        Ok(())
    }

    /// Handles an authentic datagram from a process that has not completed the handshake.
    ///
    /// Only handshake messages are processed. Any other message could be a replay, so it is dropped and its sender is
    /// challenged.
    pub(crate) fn on_unknown_sender(
        &mut self,
        now: Instant,
        from: SocketAddr,
        opened: &VerifiedDatagram<'_>,
        len: usize,
    ) -> Result<(), Reject> {
        if self.leaving {
            return Err(Reject::UnknownBoot);
        }
        let (message, _) = wire::read(opened.body).map_err(|_| Reject::Malformed)?;
        match message {
            GossipMessage::Challenge { answers: Some(nonce), challenge } => {
                if !self.hello.take_nonce(now, nonce) {
                    return Err(Reject::Unasked);
                }
                let peer = GossipPeer::Greeted(self.hello.greet(opened, from));
                self.send_echo(peer, challenge);
                Ok(())
            }
            GossipMessage::Challenge { .. } => Err(Reject::Unasked),
            GossipMessage::Echo { challenge } => {
                if !self.hello.accept_echo(now, opened, from, challenge) {
                    return Err(Reject::Unasked);
                }
                if let Some(slot) = self.members.find(opened.from) {
                    let member = self.members.get_mut(slot);
                    if member.boot == opened.from_boot {
                        // The member was forgotten before, and has now proven
                        // again that it is live, so its session begins anew.
                        member.session.needs_handshake = false;
                        member.session.heard = true;
                        member.session.window = ReplayWindow::from(opened.number);
                        return self.on_body(now, GossipPeer::Member(slot), opened.body);
                    }
                }
                let at = self.hello.greet(opened, from);
                self.on_body(now, GossipPeer::Greeted(at), opened.body)
            }
            _ => {
                if len >= CHALLENGE_BYTES {
                    self.challenge(now, from, opened, None);
                }
                Err(Reject::UnknownBoot)
            }
        }
    }

    fn challenge(
        &mut self,
        now: Instant,
        from: SocketAddr,
        opened: &VerifiedDatagram<'_>,
        answers: Option<u128>,
    ) {
        let challenge = self.hello.challenge(period(now), opened, from);
        let (id, boot) = (opened.from, opened.from_boot);
        let known = self.members.find(id).filter(|slot| self.members.get(*slot).boot == boot);
        let sent = match (known, self.hello.greeted(id, boot)) {
            (Some(slot), _) => &mut self.members.get_mut(slot).session.sent,
            (None, Some(at)) => &mut self.hello.greeted[at].session.sent,
            (None, None) => &mut self.hello.number,
        };
        *sent += 1;
        let number = *sent;
        auth::begin(&mut self.packet);
        GossipMessage::Challenge { answers, challenge }.write(&mut self.packet);
        self.stats.challenges += 1;
        self.seal_and_push(DatagramRecipient::One { id, boot, number }, from);
    }

    /// Answers a peer's handshake challenge by echoing it, which proves that this member's datagrams are not replays.
    /// The answer includes this member's name, address, incarnation and metadata.
    pub(crate) fn send_echo(&mut self, peer: GossipPeer, challenge: u128) {
        if self.leaving {
            return;
        }
        auth::begin(&mut self.packet);
        GossipMessage::Echo { challenge }.write(&mut self.packet);
        member::put_record(&mut self.packet, self.members.get(MemberIndex::SELF), Status::Alive);
        self.send_packet(peer);
    }

    /// Completes a peer's handshake by sending it this member's record (name, address, incarnation and metadata).
    ///
    /// If the peer has restarted, also sends the peer's own previous record. The peer can then pick a higher
    /// incarnation.
    pub(crate) fn welcome(&mut self, peer: GossipPeer) {
        auth::begin(&mut self.packet);
        GossipMessage::Records.write(&mut self.packet);
        if self.leaving {
            return;
        }
        member::put_record(&mut self.packet, self.members.get(MemberIndex::SELF), Status::Alive);
        if let GossipPeer::Greeted(at) = peer
            && let Some(slot) = self.members.find(self.hello.greeted[at].id)
        {
            member::put_record(&mut self.packet, self.members.get(slot), Status::Alive);
        }
        self.send_packet(peer);
    }

    /// Looks up a datagram's sender again after the datagram's updates were applied. Returns `None` if the sender is no
    /// longer known.
    ///
    /// The updates can invalidate the index in `peer`, for example by moving the sender into the member table.
    pub(crate) fn find_sender_again(&self, peer: GossipPeer, id: GossipId, boot: u64) -> Option<GossipPeer> {
        match peer {
            GossipPeer::Member(slot) => self.members.same(slot, id).then_some(peer),
            GossipPeer::Greeted(_) => {
                let member = self.members.find(id).filter(|slot| self.members.get(*slot).boot == boot);
                let greeted = || self.hello.greeted(id, boot).map(GossipPeer::Greeted);
                member.map(GossipPeer::Member).or_else(greeted)
            }
        }
    }

    pub(crate) fn id_and_boot_of(&mut self, peer: GossipPeer) -> (GossipId, u64) {
        match peer {
            GossipPeer::Member(slot) => (self.members.get(slot).id, self.members.get(slot).boot),
            GossipPeer::Greeted(at) => (self.hello.greeted[at].id, self.hello.greeted[at].boot),
        }
    }
}
