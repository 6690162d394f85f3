//! Applies membership updates ("news") from other members, and gossips them on.
//!
//! This module does no I/O. An accusation claims that some member A is suspected, has died or has left. The receiver
//! compares the accusation's incarnation with A's known incarnation:
//!
//! - Same: the receiver applies the accusation.
//! - Older: the receiver gossips A's current state.
//! - Newer: the receiver only asks the sender for A's full record. Otherwise a forged, very high incarnation could
//!   override all of A's future updates.

use std::time::Duration;

use highwater_shards::time::Instant;

use super::{GossipPeer, Membership, nanos};
use crate::auth::{self, Reject};
use crate::events::Event;
use crate::identity::{GossipId, Incarnation, MemberIndex, Status};
use crate::keyring::TAG_BYTES;
use crate::member;
use crate::members::random_below;
use crate::outbox::GossipNotice;
use crate::queue::QueuedBroadcast;
use crate::suspicion::Suspicion;
use crate::wire::{DatagramReader, GossipMessage, MemberRecord, MemberUpdate};
use crate::{NEW_PER_DATAGRAM_MAX, NEW_PER_SECOND_MAX};

/// Piggybacking stops once this many queued updates have failed to fit into the datagram's remaining space.
const SKIPPED_UPDATES_MAX: usize = 4;

/// A token bucket that limits how many new members are accepted per second.
#[derive(Debug)]
pub(crate) struct NewMemberLimiter {
    left: u32,
    since: Instant,
}

impl NewMemberLimiter {
    pub(crate) fn new(now: Instant) -> Self {
        Self { left: NEW_PER_SECOND_MAX, since: now }
    }

    pub(crate) fn left(&mut self, now: Instant) -> u32 {
        let each = Duration::from_secs(1) / NEW_PER_SECOND_MAX;
        let more = nanos(now.since(self.since)) / nanos(each);
        if u64::from(self.left) + more >= u64::from(NEW_PER_SECOND_MAX) {
            self.left = NEW_PER_SECOND_MAX;
            self.since = now;
        } else {
            self.left += more as u32;
            self.since = self.since + each * more as u32;
        }
        self.left
    }

    fn take(&mut self, now: Instant) -> bool {
        let some = self.left(now) > 0;
        self.left -= u32::from(some);
        some
    }
}

/// State that is tracked while the updates of one datagram are applied:
/// - `new_members`: how many new members the updates announced.
/// - `accused`: whether an update claimed that the local member is not alive.
/// - `pulled`: whether an update has triggered a request for missing member details. Only one update may do so.
#[derive(Default)]
struct UpdateEffects {
    new_members: usize,
    accused: bool,
    pulled: bool,
}

impl Membership {
    /// Applies a peer's membership updates. `merge` is true if they came from anti-entropy; such updates need no
    /// further gossip.
    pub(crate) fn on_updates(
        &mut self,
        now: Instant,
        peer: GossipPeer,
        news: DatagramReader<'_>,
        merge: bool,
    ) -> Result<(), Reject> {
        let mut effects = UpdateEffects::default();
        let mut result = Ok(());
        for item in news {
            match item {
                Ok(MemberUpdate::Record(record)) => self.on_record(now, &record, merge, &mut effects),
                Ok(MemberUpdate::Suspect { id, incarnation, accuser }) => {
                    self.on_accusation(now, peer, (id, incarnation), accuser, Status::Suspect, &mut effects);
                }
                Ok(MemberUpdate::Dead { id, incarnation, accuser }) => {
                    self.on_accusation(now, peer, (id, incarnation), accuser, Status::Dead, &mut effects);
                }
                Ok(MemberUpdate::Left { id, incarnation }) => {
                    self.on_accusation(now, peer, (id, incarnation), id, Status::Left, &mut effects);
                }
                Err(_) => {
                    result = Err(Reject::Malformed);
                    break;
                }
            }
        }
        if effects.accused {
            self.refute(now);
            // The peer still believes the accusation, so it gets the refutation without delay.
            if matches!(peer, GossipPeer::Member(_)) {
                self.send(peer, GossipMessage::Gossip, true);
            }
        }
        result
    }

    fn on_record(
        &mut self,
        now: Instant,
        record: &MemberRecord<'_>,
        merge: bool,
        effects: &mut UpdateEffects,
    ) {
        let id = GossipId::of(record.name);
        if id == self.id {
            self.on_record_of_self(now, record, effects);
            return;
        }
        let Some(slot) = self.members.find(id) else {
            self.on_new(now, record, merge, effects);
            return;
        };
        let member = self.members.get(slot);
        if *member.name != *record.name {
            return;
        }
        let (known, status) = (member.incarnation, member.status);
        if record.incarnation > known {
            self.renew(now, slot, record, merge);
        } else if record.incarnation == known && record.boot == member.boot {
            match (status, record.status) {
                (Status::Alive, Status::Suspect) => self.suspect(now, slot, None),
                (Status::Alive | Status::Suspect, Status::Left) => self.mark_left(now, slot),
                // The peer counts the member as alive. If it is alive, it will refute its death when it is told of it.
                (Status::Dead, Status::Alive | Status::Suspect) if merge => {
                    self.notify_declared_dead(now, slot, false)
                }
                _ => {}
            }
        }
    }

    fn on_record_of_self(&mut self, now: Instant, record: &MemberRecord<'_>, effects: &mut UpdateEffects) {
        let own = self.members.get(MemberIndex::SELF);
        if self.leaving || record.incarnation < own.incarnation {
            return;
        }
        if record.boot == own.boot {
            effects.accused |= record.status != Status::Alive && record.incarnation == own.incarnation;
            return;
        }
        // The caller has lost the count of this member's starts, so an earlier start outranks the current one.
        let rumored = record.incarnation;
        let above = match rumored.boot_count.checked_add(1) {
            Some(boot_count) => Incarnation { boot_count, refutation: 0 },
            None => rumored.refuted(),
        };
        self.members.change(MemberIndex::SELF, now, |own| own.incarnation = above);
        self.queue_own_update(now);
    }

    fn on_new(&mut self, now: Instant, record: &MemberRecord<'_>, merge: bool, effects: &mut UpdateEffects) {
        if record.status == Status::Left || self.leaving {
            return;
        }
        effects.new_members += 1;
        if effects.new_members > NEW_PER_DATAGRAM_MAX || !self.new_member_limiter.take(now) {
            self.stats.members_refused += 1;
            return;
        }
        let Some(slot) = self.members.add(now, record, &mut self.rng) else {
            self.stats.members_refused += 1;
            return;
        };
        self.begin_session(slot);
        self.joined_event(slot);
        self.queue_for_gossip(now, slot, merge);
        self.arm_probes(now);
        if record.status == Status::Suspect {
            self.suspect(now, slot, None);
        }
    }

    /// Queues an update about a member for gossip.
    ///
    /// `merge` marks an update from anti-entropy, which needs no gossip. Such an update only replaces outdated news
    /// that is already queued.
    fn queue_for_gossip(&mut self, now: Instant, slot: MemberIndex, merge: bool) {
        if merge {
            // Older news of the member may be queued, and has to be replaced.
            if self.queue.contains(slot) {
                self.queue.put(slot);
            }
            return;
        }
        self.queue.put(slot);
        self.arm_gossip(now);
    }

    /// Sets up the sequence numbers and handshake state for a member that is new or has restarted.
    fn begin_session(&mut self, slot: MemberIndex) {
        let (id, boot) = (self.members.get(slot).id, self.members.get(slot).boot);
        let needs_handshake = self.members.is_earlier_boot(boot);
        let proven = self.hello.take_greeted_session(id, boot);
        self.members.get_mut(slot).session =
            proven.unwrap_or_else(|| self.hello.new_session(needs_handshake));
    }

    /// Overwrites a known member's table entry with newer state received from a peer.
    ///
    /// - `record` is the received state. Its incarnation is higher than the one in the table.
    /// - `merge` is true if the state came from anti-entropy rather than gossip.
    fn renew(&mut self, now: Instant, slot: MemberIndex, record: &MemberRecord<'_>, merge: bool) {
        let member = self.members.get(slot);
        let (was, is_other_boot) = (member.status, member.boot != record.boot);
        let changed = *member.metadata != *record.metadata || member.addr != record.addr;
        // Without the extension `fresh_timer`, the current suspicion
        // continues, although the member has refuted it in between.
        let goes_on = was == Status::Suspect
            && record.status == Status::Suspect
            && !is_other_boot
            && !self.config.extensions.fresh_timer;
        if was == Status::Suspect && !goes_on {
            self.end_suspicion(slot);
        }
        self.members.change(slot, now, |member| {
            member.incarnation = record.incarnation;
            member.addr = record.addr;
            member.boot = record.boot;
            if changed {
                member.metadata = record.metadata.into();
            }
            if !goes_on {
                member.status = Status::Alive;
            }
        });
        if is_other_boot {
            self.begin_session(slot);
        }
        if !was.is_live() || is_other_boot {
            self.joined_event(slot);
        } else {
            if was == Status::Suspect && !goes_on {
                let (name, incarnation) = self.named(slot);
                self.event(Event::Alive { name, incarnation });
            }
            if changed {
                let member = self.members.get(slot);
                let (name, incarnation) = (member.name.clone(), member.incarnation);
                let (addr, metadata) = (member.addr, member.metadata.clone());
                self.event(Event::MetadataChanged { name, addr, incarnation, metadata });
            }
        }
        self.queue_for_gossip(now, slot, merge);
        self.arm_probes(now);
        match record.status {
            Status::Suspect if !goes_on => self.suspect(now, slot, None),
            Status::Left => self.mark_left(now, slot),
            _ => {}
        }
    }

    /// Applies an update reporting that a member is suspect or dead, or has left.
    fn on_accusation(
        &mut self,
        now: Instant,
        peer: GossipPeer,
        (id, incarnation): (GossipId, Incarnation),
        accuser: GossipId,
        status: Status,
        effects: &mut UpdateEffects,
    ) {
        if id == self.id {
            let own = self.members.get(MemberIndex::SELF).incarnation;
            if self.leaving {
                return;
            }
            effects.accused |= incarnation == own;
            if incarnation < own && self.config.extensions.reassert {
                self.reassert(now, MemberIndex::SELF);
            }
            return;
        }
        let Some(slot) = self.members.find(id) else { return };
        let (known, is) = (self.members.get(slot).incarnation, self.members.get(slot).status);
        if incarnation > known {
            if !std::mem::replace(&mut effects.pulled, true) {
                self.pull(peer, &[id]);
            }
            return;
        }
        if incarnation < known {
            if is.is_live() && self.config.extensions.reassert {
                self.reassert(now, slot);
            }
            return;
        }
        match status {
            Status::Left => self.mark_left(now, slot),
            Status::Suspect if is.is_live() => {
                self.suspect(now, slot, Some(accuser));
                if is == Status::Alive {
                    self.maybe_probe_suspect(now, slot);
                }
            }
            Status::Dead if is.is_live() => self.mark_dead(now, slot, false),
            _ => {}
        }
    }

    /// Queues the member's current state for gossip, unless an update about the member is already queued.
    fn reassert(&mut self, now: Instant, slot: MemberIndex) {
        if !self.queue.contains(slot) {
            self.stats.reassertions += 1;
            self.queue.put(slot);
            self.arm_gossip(now);
        }
    }

    /// Suspects a live member, or confirms an existing suspicion. `accuser` is `None` for a suspicion learned through
    /// anti-entropy, which does not count as a confirmation.
    pub(crate) fn suspect(&mut self, now: Instant, slot: MemberIndex, accuser: Option<GossipId>) {
        // Neither the accused itself nor an unknown or dead member counts as an accuser.
        let accuser = accuser
            .filter(|id| *id != self.members.get(slot).id)
            .filter(|id| self.members.find(*id).is_some_and(|slot| self.members.get(slot).status.is_live()));
        let limits = self.limits_of(slot);
        let member = self.members.get_mut(slot);
        if let Some(suspicion) = &mut member.suspicion {
            let Some(accuser) = accuser else { return };
            if suspicion.confirm(accuser, &limits) {
                let deadline = suspicion.deadline;
                self.stats.confirmations += 1;
                self.note_deadline(deadline);
                self.queue.put(slot);
                self.arm_gossip(now);
            }
            return;
        }
        let suspicion = Suspicion::new(now, accuser.unwrap_or(GossipId::NOBODY), &limits);
        let deadline = suspicion.deadline;
        member.suspicion = Some(Box::new(suspicion));
        self.members.change(slot, now, |member| member.status = Status::Suspect);
        self.suspects.push(slot);
        self.note_deadline(deadline);
        self.stats.suspicions += 1;
        let (name, incarnation) = self.named(slot);
        self.event(Event::Suspected { name, incarnation });
        self.queue.put(slot);
        self.arm_gossip(now);
    }

    fn note_deadline(&mut self, deadline: Instant) {
        self.suspects_due = Some(self.suspects_due.map_or(deadline, |due| due.min(deadline)));
    }

    fn end_suspicion(&mut self, slot: MemberIndex) {
        self.members.get_mut(slot).suspicion = None;
        self.suspects.retain(|other| *other != slot);
    }

    fn mark_dead(&mut self, now: Instant, slot: MemberIndex, by_us: bool) {
        self.end_suspicion(slot);
        self.members.change(slot, now, |member| member.status = Status::Dead);
        self.stats.deaths += 1;
        let (name, incarnation) = self.named(slot);
        self.event(Event::Died { name, incarnation, by_us });
        self.queue.put(slot);
        self.arm_gossip(now);
        if self.reconnect_due.is_none() && !self.leaving {
            self.reconnect_due = Some(now + self.jittered(self.config.reconnect_interval));
        }
    }

    fn mark_left(&mut self, now: Instant, slot: MemberIndex) {
        let was = self.members.get(slot).status;
        if was == Status::Left {
            return;
        }
        self.end_suspicion(slot);
        self.members.change(slot, now, |member| member.status = Status::Left);
        if was.is_live() {
            let (name, incarnation) = self.named(slot);
            self.event(Event::Left { name, incarnation });
        }
        self.queue.put(slot);
        self.arm_gossip(now);
    }

    pub(crate) fn run_suspicions(&mut self, now: Instant) {
        if self.suspects_due.is_none_or(|due| due > now) {
            return;
        }
        let deadline = |members: &crate::members::MemberTable, slot: MemberIndex| {
            members.get(slot).suspicion.as_ref().map(|suspicion| suspicion.deadline)
        };
        let mut at = 0;
        while let Some(slot) = self.suspects.get(at).copied() {
            // `mark_dead` removes the slot from the list, so `at` now points to the next one.
            if deadline(&self.members, slot).is_some_and(|deadline| deadline <= now) {
                self.mark_dead(now, slot, true);
            } else {
                at += 1;
            }
        }
        self.suspects_due = self.suspects.iter().filter_map(|slot| deadline(&self.members, *slot)).min();
    }

    /// Handles an authentic datagram received directly from the member in `slot`, which proves that the member is
    /// alive.
    pub(crate) fn on_sign_of_life(&mut self, now: Instant, slot: MemberIndex) {
        match self.members.get(slot).status {
            Status::Suspect if self.config.extensions.evidence_veto => {
                let limits = self.limits_of(slot);
                let suspicion = self.members.get_mut(slot).suspicion.as_mut();
                let counts = suspicion.expect("a suspect has a suspicion").restart_timer(now, &limits);
                self.stats.vetoes += u64::from(counts);
            }
            Status::Dead => self.notify_declared_dead(now, slot, false),
            _ => {}
        }
    }

    /// Notifies a member that it was declared dead, so that it can refute the claim.
    ///
    /// Each member gets at most one notice per `ping_interval`. Set `again` to bypass this limit.
    pub(crate) fn notify_declared_dead(&mut self, now: Instant, slot: MemberIndex, again: bool) {
        let member = self.members.get(slot);
        if !again
            && member
                .death_notified_at
                .is_some_and(|death_notified_at| now.since(death_notified_at) < self.config.ping_interval)
        {
            return;
        }
        self.members.get_mut(slot).death_notified_at = Some(now);
        auth::begin(&mut self.packet);
        GossipMessage::Gossip.write(&mut self.packet);
        member::put_dead(&mut self.packet, self.members.get(slot), self.id);
        self.send_packet(GossipPeer::Member(slot));
    }

    pub(crate) fn run_reconnect(&mut self, now: Instant) {
        if self.reconnect_due.is_none_or(|due| due > now) {
            return;
        }
        self.reconnect_due = None;
        if let Some(slot) = self.members.random_dead(Instant::ZERO, &mut self.rng) {
            self.notify_declared_dead(now, slot, true);
            self.reconnect_due = Some(now + self.jittered(self.config.reconnect_interval));
        }
    }

    fn refute(&mut self, now: Instant) {
        self.members.change(MemberIndex::SELF, now, |own| own.incarnation = own.incarnation.refuted());
        self.stats.refutations += 1;
        if self.config.extensions.local_health {
            self.health.worse(1);
        }
        self.queue_own_update(now);
    }

    fn named(&self, slot: MemberIndex) -> (std::sync::Arc<str>, Incarnation) {
        let member = self.members.get(slot);
        (member.name.clone(), member.incarnation)
    }

    fn joined_event(&mut self, slot: MemberIndex) {
        let member = self.members.get(slot);
        let (name, incarnation) = (member.name.clone(), member.incarnation);
        let (addr, metadata) = (member.addr, member.metadata.clone());
        self.event(Event::Joined { name, addr, incarnation, metadata });
    }

    pub(crate) fn arm_gossip(&mut self, now: Instant) {
        if self.gossip_due.is_none() && !self.members.others().is_empty() {
            let interval = usize::try_from(nanos(self.config.gossip_interval)).unwrap_or(usize::MAX);
            let phase = Duration::from_nanos(random_below(&mut self.rng, interval) as u64);
            self.gossip_due = Some(now + phase);
        }
    }

    pub(crate) fn run_gossip(&mut self, now: Instant) {
        if self.gossip_due.is_none_or(|due| due > now) {
            return;
        }
        self.gossip_due = None;
        if self.queue.is_empty() || self.members.others().is_empty() {
            if self.leaving {
                self.outbox.notify(GossipNotice::Gone);
            }
            return;
        }
        let mut picked = std::mem::take(&mut self.picked);
        self.members.pick(self.config.gossip_fanout, &mut self.rng, |_| false, &mut picked);
        // Recently dead members get a share of the news, so that they can refute their death if they are alive.
        let young = now.as_nanos().saturating_sub(nanos(self.config.gossip_to_dead));
        for slot in &mut picked {
            let all = self.members.others().len() + self.members.gone();
            if random_below(&mut self.rng, all) >= self.members.others().len()
                && let Some(dead) = self.members.random_dead(Instant::from_nanos(young), &mut self.rng)
            {
                *slot = dead;
            }
        }
        for slot in &picked {
            self.send(GossipPeer::Member(*slot), GossipMessage::Gossip, true);
        }
        self.picked = picked;
        self.gossip_due = Some(now + self.config.gossip_interval);
    }

    /// Piggybacks membership updates on the datagram. If the receiver is suspected or declared dead, that update comes
    /// first. Then come the updates that were sent least often.
    pub(crate) fn add_updates(&mut self, peer: GossipPeer, packet: &mut Vec<u8>) {
        let most = self.config.datagram_bytes_max - TAG_BYTES;
        if let GossipPeer::Member(slot) = peer {
            let member = self.members.get(slot);
            match (member.status, &member.suspicion) {
                (Status::Suspect, Some(suspicion)) if self.config.extensions.buddy => {
                    member::put_suspect(packet, member, suspicion.accuser());
                }
                (Status::Dead, _) => member::put_dead(packet, member, self.id),
                _ => {}
            }
        }
        if self.queue.is_empty() {
            return;
        }
        let limit = self.config.retransmit_multiplier * (self.members.live().ilog10() + 1);
        let mut taken: [Option<QueuedBroadcast>; 64] = [None; 64];
        let (mut count, mut misfits, mut records) = (0, 0, 0);
        while count < taken.len() && misfits < SKIPPED_UPDATES_MAX && records < NEW_PER_DATAGRAM_MAX {
            let Some(mut entry) = self.queue.pop() else { break };
            let mark = packet.len();
            records += usize::from(self.put_update(entry.slot, packet));
            if packet.len() > most {
                packet.truncate(mark);
                misfits += 1;
            } else {
                entry.sent += 1;
            }
            taken[count] = Some(entry);
            count += 1;
        }
        for entry in taken.into_iter().flatten().filter(|entry| entry.sent < limit) {
            self.queue.put_back(entry);
        }
    }

    /// Writes an update about a member. Returns `true` if it wrote a full record, from which a receiver can add a
    /// member that it does not know yet.
    fn put_update(&self, slot: MemberIndex, packet: &mut Vec<u8>) -> bool {
        let member = self.members.get(slot);
        match (member.status, &member.suspicion) {
            (Status::Alive, _) => {
                member::put_record(packet, member, Status::Alive);
                return true;
            }
            (Status::Suspect, Some(suspicion)) => member::put_suspect(packet, member, suspicion.accuser()),
            (Status::Suspect, None) => unreachable!("a suspect has a suspicion"),
            (Status::Dead, _) => member::put_dead(packet, member, self.id),
            (Status::Left, _) => member::put_left(packet, member),
        }
        false
    }
}
