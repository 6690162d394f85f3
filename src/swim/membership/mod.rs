//! [`Membership`] holds the state of one member, and passes each input to its handler.
//!
//! This module runs on the control core and is pure.

mod distance;
mod hello;
mod probe;
mod rumors;
mod silence;
mod sync;

use std::net::SocketAddr;
use std::time::Duration;

use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng as _;
use siphasher::sip::SipHasher24;

use super::METADATA_BYTES_MAX;
use super::auth::{self, DatagramRecipient, Reject};
use super::config::{ConfigError, SwimConfig};
use super::encryption;
use super::events::{Event, Input, MemberView, Output, SwimStats};
use super::health::LocalHealth;
use super::identity::{GossipId, Incarnation, MemberIndex, Status};
use super::keyring::Keyring;
use super::member::{GossipMember, GossipSession, RelayAllowance};
use super::members::MemberTable;
use super::outbox::{GossipNotice, GossipOutbox};
use super::queue::BroadcastQueue;
use super::suspicion::SuspicionBounds;
use super::wire::{self, CHALLENGE_BYTES, GossipMessage};
use distance::Distances;
use hello::GossipHandshakes;
use probe::ProbeState;
use rumors::NewMemberLimiter;
use silence::SilenceDetector;
use sync::AntiEntropy;

/// Secret random bytes: the only source of randomness in a [`Membership`].
pub struct Entropy(pub [u8; 32]);

impl Entropy {
    /// Derives a pseudorandom number from the secret bytes, using `purpose` for domain separation. The result reveals
    /// neither the secret bytes nor the results for other `purpose` values.
    fn derive(&self, purpose: u8) -> u64 {
        let (key, rest) = self.0.split_at(16);
        let key: &[u8; 16] = key.try_into().expect("half of 32 bytes");
        let mut text = [0; 17];
        text[0] = purpose;
        text[1..].copy_from_slice(rest);
        SipHasher24::new_with_key(key).hash(&text)
    }
}

/// One member of a cluster, as a state machine. The [crate root](crate) shows how to drive it.
pub struct Membership {
    pub(crate) config: SwimConfig,
    pub(crate) keys: Keyring,
    pub(crate) id: GossipId,
    pub(crate) boot: u64,
    pub(crate) rng: Xoshiro256PlusPlus,
    pub(crate) members: MemberTable,
    pub(crate) queue: BroadcastQueue,
    pub(crate) outbox: GossipOutbox,
    pub(crate) health: LocalHealth,
    pub(crate) probes: ProbeState,
    pub(crate) distances: Distances,
    pub(crate) hello: GossipHandshakes,
    pub(crate) sync: AntiEntropy,
    pub(crate) new_member_limiter: NewMemberLimiter,
    pub(crate) silence: SilenceDetector,
    pub(crate) suspects: Vec<MemberIndex>,
    /// When to check for expired suspicions. This may be before the earliest expiry, but never after it.
    pub(crate) suspects_due: Option<Instant>,
    pub(crate) gossip_due: Option<Instant>,
    pub(crate) reconnect_due: Option<Instant>,
    pub(crate) leaving: bool,
    pub(crate) stats: SwimStats,
    /// Source address and key id of the last datagram with an unknown key. The address is not authenticated.
    foreign_key: Option<(SocketAddr, u8)>,
    /// The datagram that is being written.
    pub(crate) packet: Vec<u8>,
    /// The buffer into which received datagrams are decrypted.
    plaintext: Vec<u8>,
    pub(crate) picked: Vec<MemberIndex>,
}

/// A handle to a remote process: either a member, or a non-member that has completed the join handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GossipPeer {
    Member(MemberIndex),
    Greeted(usize),
}

impl Membership {
    /// Creates a member. It knows no other members until it joins a cluster. `now` must come from the same clock as the
    /// times passed with later inputs.
    pub fn new(
        config: SwimConfig,
        keys: Keyring,
        entropy: &Entropy,
        now: Instant,
    ) -> Result<Self, ConfigError> {
        config.check()?;
        let own = GossipMember {
            id: GossipId::of(&config.name),
            name: config.name.as_str().into(),
            addr: config.addr,
            metadata: config.metadata.as_slice().into(),
            boot: encryption::boot_id(keys.encryption, entropy.derive(1)),
            incarnation: Incarnation { boot_count: config.boot_count, refutation: 0 },
            status: Status::Alive,
            since: now,
            suspicion: None,
            session: GossipSession::default(),
            death_notified_at: None,
            relays: RelayAllowance::default(),
            round_trip: Default::default(),
        };
        let challenges = [entropy.derive(2), entropy.derive(3)];
        Ok(Self {
            keys,
            id: own.id,
            boot: own.boot,
            rng: Xoshiro256PlusPlus::seed_from_u64(entropy.derive(4)),
            members: MemberTable::new(own),
            queue: BroadcastQueue::default(),
            outbox: GossipOutbox::default(),
            health: LocalHealth::default(),
            probes: ProbeState::default(),
            distances: Distances::default(),
            hello: GossipHandshakes::new(challenges),
            sync: AntiEntropy::default(),
            new_member_limiter: NewMemberLimiter::new(now),
            silence: SilenceDetector::new(now),
            suspects: Vec::new(),
            suspects_due: None,
            gossip_due: None,
            reconnect_due: None,
            leaving: false,
            stats: SwimStats::default(),
            foreign_key: None,
            packet: Vec::with_capacity(config.datagram_bytes_max),
            plaintext: Vec::with_capacity(config.datagram_bytes_max),
            picked: Vec::new(),
            config,
        })
    }

    /// Handles one input. Drain [`Self::poll_output`] afterwards.
    pub fn handle(&mut self, now: Instant, input: Input<'_>) {
        self.compensate_for_stall(now);
        self.pause_suspicions_if_silent(now);
        match input {
            Input::Datagram { from, bytes } => self.handle_datagram(now, from, bytes),
            Input::Timeout => self.on_timeout(now),
            Input::Join { seeds } => self.join(now, seeds),
            Input::Leave => self.leave(now),
            Input::Metadata(metadata) => self.set_metadata(now, &metadata),
        }
    }

    /// Changes the address at which the other members reach this one. Drain [`Self::poll_output`] afterwards.
    #[doc(hidden)]
    pub fn set_addr(&mut self, now: Instant, addr: SocketAddr) {
        if self.leaving {
            return;
        }
        self.members.change(MemberIndex::SELF, now, |own| {
            own.addr = addr;
            own.incarnation = own.incarnation.refuted();
        });
        self.queue_own_update(now);
    }

    /// Returns the next output; `None` once all are drained.
    pub fn poll_output(&mut self) -> Option<Output<'_>> {
        self.outbox.poll()
    }

    /// Returns the time at which the next [`Input::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let tombstone = self.members.oldest_tombstone().map(|oldest| oldest + self.config.tombstone_age);
        self.due().into_iter().chain(tombstone).min()
    }

    /// Returns the earliest deadline, excluding the expiry of tombstones (members that died or left).
    fn due(&self) -> Option<Instant> {
        [
            self.probes.due(),
            self.suspects_due,
            self.gossip_due,
            self.reconnect_due,
            self.hello.due(),
            self.sync.due(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns all known members, the local member first. Dead members and those that left are
    /// included until they are forgotten.
    pub fn members(&self) -> impl Iterator<Item = MemberView<'_>> {
        self.members.iter().map(|(_, member)| MemberView {
            name: &member.name,
            addr: member.addr,
            status: member.status,
            incarnation: member.incarnation,
            metadata: &member.metadata,
        })
    }

    /// Returns the number of live members, including the local member.
    pub fn live_count(&self) -> usize {
        self.members.live()
    }

    /// Returns the keyring, so that keys can be changed at run time.
    pub fn keyring(&mut self) -> &mut Keyring {
        &mut self.keys
    }

    /// Returns each key's id and the number of received datagrams that the key authenticated. The key in use is first.
    pub fn keys(&self) -> impl Iterator<Item = (u8, u64)> + '_ {
        self.keys.received()
    }

    /// Returns and clears the source address and key id of the last datagram that used an unknown key. The address is
    /// not authenticated.
    pub fn take_foreign_key(&mut self) -> Option<(SocketAddr, u8)> {
        self.foreign_key.take()
    }

    /// Returns the local health score, from 0 (healthy) to 8 (worst). As in the Lifeguard extension of SWIM, the score
    /// grows with each sign that this member itself is slow.
    pub fn local_health(&self) -> u32 {
        self.health.value()
    }

    /// Returns the counters since this member was created.
    pub fn stats(&self) -> &SwimStats {
        &self.stats
    }

    fn handle_datagram(&mut self, now: Instant, from: SocketAddr, bytes: &[u8]) {
        self.stats.datagrams_received += 1;
        self.stats.bytes_received += bytes.len() as u64;
        let mut plaintext = std::mem::take(&mut self.plaintext);
        let taken = self.authenticate_and_handle(now, from, bytes, &mut plaintext);
        self.plaintext = plaintext;
        if let Err(reject) = taken {
            self.stats.rejected[reject as usize] += 1;
            if reject == Reject::Key {
                self.foreign_key = auth::key_of(bytes).map(|key| (from, key));
            }
        }
    }

    fn authenticate_and_handle(
        &mut self,
        now: Instant,
        from: SocketAddr,
        bytes: &[u8],
        plaintext: &mut Vec<u8>,
    ) -> Result<(), Reject> {
        let max = self.config.datagram_bytes_max;
        let opened = auth::open(&mut self.keys, self.id, self.boot, max, bytes, plaintext)?;
        if opened.to_any {
            return self.on_join(now, from, &opened, bytes.len());
        }
        if opened.from == self.id {
            return Err(Reject::UnknownBoot);
        }
        let Some(peer) = self.session_of(&opened)? else {
            return self.on_unknown_sender(now, from, &opened, bytes.len());
        };
        self.on_body(now, peer, opened.body)
    }

    /// Returns the datagram's sender, and rejects replays. Returns `None` if the sender must first pass the handshake,
    /// for example because it has restarted.
    fn session_of(&mut self, opened: &auth::VerifiedDatagram<'_>) -> Result<Option<GossipPeer>, Reject> {
        let slot = self.members.find(opened.from).filter(|slot| {
            let member = self.members.get(*slot);
            member.boot == opened.from_boot && !member.session.needs_handshake
        });
        let (peer, session) = match slot {
            Some(slot) => (GossipPeer::Member(slot), &mut self.members.get_mut(slot).session),
            None => match self.hello.greeted(opened.from, opened.from_boot) {
                Some(at) => (GossipPeer::Greeted(at), self.hello.session(at)),
                None => return Ok(None),
            },
        };
        if !session.window.accept(opened.number) {
            return Err(Reject::Replay);
        }
        session.heard = true;
        Ok(Some(peer))
    }

    /// Handles the body of a datagram that is authentic and not a replay.
    pub(crate) fn on_body(&mut self, now: Instant, peer: GossipPeer, body: &[u8]) -> Result<(), Reject> {
        let (message, news) = wire::read(body).map_err(|_| Reject::Malformed)?;
        if let GossipPeer::Member(slot) = peer {
            self.silence.on_received(now);
            self.on_sign_of_life(now, slot);
        }
        // The news is applied first, so that the answer to the message can carry the refutation of an accusation.
        let merge = matches!(message, GossipMessage::Records);
        let (id, boot) = self.id_and_boot_of(peer);
        let greeted = matches!(peer, GossipPeer::Greeted(_));
        self.on_updates(now, peer, news, merge)?;
        // The news may have made the peer a member, or have shown
        // that the peer has restarted since it sent the datagram.
        let Some(peer) = self.find_sender_again(peer, id, boot) else { return Ok(()) };
        if greeted && matches!((peer, message), (GossipPeer::Member(_), GossipMessage::Records)) {
            // This is the seed's answer to a join, so the seed's table is fetched without delay.
            self.start_sync(now, peer);
        }
        match message {
            GossipMessage::Ping { nonce, view } => {
                self.send(peer, GossipMessage::Ack { nonce, view: self.members.table_hash() }, true);
                self.compare_table_hashes(now, peer, view);
            }
            GossipMessage::Ack { nonce, view } => {
                if let GossipPeer::Member(slot) = peer {
                    self.measure_ack(now, slot, nonce);
                }
                self.on_ack(peer, nonce);
                self.compare_table_hashes(now, peer, view);
            }
            GossipMessage::PingRequest { nonce, target } => self.on_ping_request(now, peer, nonce, target)?,
            GossipMessage::Nack { nonce } => self.on_nack(peer, nonce),
            GossipMessage::Gossip | GossipMessage::Records => {}
            GossipMessage::Join { .. } => return Err(Reject::Unasked),
            GossipMessage::Challenge { answers, challenge } => {
                if let Some(nonce) = answers {
                    self.hello.take_nonce(now, nonce);
                }
                self.send_echo(peer, challenge);
                // The peer has ignored all datagrams that it got before the echo, so the tables have to be compared.
                self.arm_sync(now, Some(id));
            }
            GossipMessage::Echo { .. } => self.welcome(peer),
            GossipMessage::Hashes(hashes) => self.on_hashes(peer, hashes),
            GossipMessage::Page { buckets, entries } => self.on_page(now, peer, buckets, entries),
            GossipMessage::Pull(ids) => self.on_pull(peer, ids),
        }
        Ok(())
    }

    fn on_timeout(&mut self, now: Instant) {
        self.run_suspicions(now);
        self.run_probes(now);
        self.run_gossip(now);
        self.run_reconnect(now);
        self.run_hello(now);
        self.run_sync(now);
        if let Some(before) = now.as_nanos().checked_sub(nanos(self.config.tombstone_age)) {
            let queue = &mut self.queue;
            let before = Instant::from_nanos(before + 1);
            self.members.forget_before(before, |slot| queue.remove(slot));
        }
    }

    /// Postpones all timers by the time for which this process was stalled (stopped, starved or blocked). The process
    /// could not read datagrams during the stall, so a missing ack does not mean that a member is dead.
    fn compensate_for_stall(&mut self, now: Instant) {
        if !self.config.extensions.stall_aware {
            return;
        }
        let Some(due) = self.due() else { return };
        let late = now.since(due);
        if late <= self.config.ping_timeout / 2 {
            return;
        }
        self.probes.postpone(late);
        self.silence.postpone(late);
        self.postpone_suspicions(late);
        for due in [&mut self.gossip_due, &mut self.reconnect_due] {
            *due = due.map(|at| at + late);
        }
        self.hello.postpone(late);
        self.sync.postpone(late);
    }

    pub(crate) fn postpone_suspicions(&mut self, by: Duration) {
        for slot in &self.suspects {
            if let Some(suspicion) = &mut self.members.get_mut(*slot).suspicion {
                suspicion.postpone(by);
            }
        }
        self.suspects_due = self.suspects_due.map(|at| at + by);
    }

    /// Sends a message to the peer. If `news` is true, queued updates are piggybacked in the remaining space.
    pub(crate) fn send(&mut self, peer: GossipPeer, message: GossipMessage<'_>, news: bool) {
        let mut packet = std::mem::take(&mut self.packet);
        auth::begin(&mut packet);
        message.write(&mut packet);
        if news {
            self.add_updates(peer, &mut packet);
        }
        self.packet = packet;
        self.send_packet(peer);
    }

    /// Adds the header and authentication tag to the datagram in `self.packet`, and queues the datagram for `peer`.
    pub(crate) fn send_packet(&mut self, peer: GossipPeer) {
        let (id, boot, addr, session) = match peer {
            GossipPeer::Member(slot) => {
                let member = self.members.get_mut(slot);
                (member.id, member.boot, member.addr, &mut member.session)
            }
            GossipPeer::Greeted(at) => self.hello.peer(at),
        };
        session.sent += 1;
        let number = session.sent;
        if !session.heard {
            // The peer may not know this member yet, and then answers with a
            // challenge. The datagram must be at least as long as that answer.
            let least = CHALLENGE_BYTES - super::keyring::TAG_BYTES;
            if self.packet.len() < least {
                self.packet.resize(least, 0);
            }
        }
        self.seal_and_push(DatagramRecipient::One { id, boot, number }, addr);
    }

    pub(crate) fn seal_and_push(&mut self, to: DatagramRecipient, addr: SocketAddr) {
        auth::seal(&self.keys, self.id, self.boot, to, &mut self.packet);
        assert!(self.packet.len() <= self.config.datagram_bytes_max, "what is written is bounded");
        if self.outbox.send(addr, &self.packet) {
            self.stats.datagrams_sent += 1;
            self.stats.datagrams_unencrypted += u64::from(self.packet[0] == auth::TO_ONE);
            self.stats.bytes_sent += self.packet.len() as u64;
        } else {
            self.stats.datagrams_dropped += 1;
        }
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.outbox.notify(GossipNotice::Event(event));
    }

    /// Returns the bounds of the suspicion timeout at the current size of the cluster.
    pub(crate) fn limits(&self) -> SuspicionBounds {
        SuspicionBounds::new(&self.config, self.members.live())
    }

    /// Queues an update about the local member.
    pub(crate) fn queue_own_update(&mut self, now: Instant) {
        self.queue.put(MemberIndex::SELF);
        self.arm_gossip(now);
    }

    fn set_metadata(&mut self, now: Instant, metadata: &[u8]) {
        if metadata.len() > METADATA_BYTES_MAX || *self.members.get(MemberIndex::SELF).metadata == *metadata {
            return;
        }
        self.members.change(MemberIndex::SELF, now, |own| {
            own.metadata = metadata.into();
            own.incarnation = own.incarnation.refuted();
        });
        self.queue_own_update(now);
    }

    fn leave(&mut self, now: Instant) {
        if std::mem::replace(&mut self.leaving, true) {
            return;
        }
        self.members.change(MemberIndex::SELF, now, |own| own.status = Status::Left);
        self.probes.stop();
        self.hello.stop();
        self.reconnect_due = None;
        if self.members.others().is_empty() {
            self.outbox.notify(GossipNotice::Gone);
            return;
        }
        self.queue_own_update(now);
        // These members hear directly that this one leaves. In a small cluster, these are all the members.
        let mut picked = std::mem::take(&mut self.picked);
        self.members.pick(LEAVE_NOTICES_MAX, &mut self.rng, |_| false, &mut picked);
        for slot in &picked {
            self.send(GossipPeer::Member(*slot), GossipMessage::Gossip, true);
        }
        self.picked = picked;
    }
}

/// Maximum number of members that a leaving member notifies directly.
const LEAVE_NOTICES_MAX: usize = 16;

pub(crate) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
