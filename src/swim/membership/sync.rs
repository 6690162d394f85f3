//! Anti-entropy: repairs differences between the local member table and a peer's. This module does no I/O.
//!
//! Every ping and ack carries a hash of the sender's table. A receiver with a different hash starts an exchange:
//!
//! - The initiator splits its table into 64 buckets and sends a hash of each bucket.
//! - The peer lists its live members in the buckets that differ. Each datagram of this list is a *page*.
//! - The initiator requests the member records that it lacks, and sends the records that the peer lacks.
//!
//! The exchange does not spread deaths. If the peer lists a member that the initiator considers dead, the initiator
//! tells only that member. The member can then refute its death.

use std::time::Duration;

use highwater_shards::time::Instant;

use super::{GossipPeer, Membership};
use crate::NEW_PER_DATAGRAM_MAX;
use crate::auth;
use crate::identity::{GossipId, MemberIndex, Status};
use crate::keyring::TAG_BYTES;
use crate::member;
use crate::members::{MemberTable, random_below};
use crate::wire::{
    self, BUCKETS, EncodedNumbers, GossipMessage, PAGE_ENTRY_BYTES, PAGE_FIXED_BYTES, PULL_FIXED_BYTES,
};

/// Maximum number of datagrams ("pages") in the reply to an anti-entropy request.
const PAGES_MAX: usize = 4;
/// Maximum number of datagrams of member records sent in response to one `Page` or `Pull` message.
const RECORD_DATAGRAMS_MAX: usize = 10;
/// Minimum number of ping intervals between anti-entropy rounds when the gossip queue is short but not empty. Gossip
/// spreads a few updates faster than anti-entropy does.
const SYNC_DELAY_INTERVALS: u32 = 10;
const SHORT_GOSSIP_QUEUE: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct AntiEntropy {
    due: Option<Instant>,
    /// The member to compare tables with. If it is `None` or not live any more, a random member is chosen.
    with: Option<GossipId>,
    last: Option<Instant>,
}

impl AntiEntropy {
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(crate) fn postpone(&mut self, by: Duration) {
        self.due = self.due.map(|due| due + by);
    }
}

impl Membership {
    /// Schedules anti-entropy if `table_hash`, the hash of the peer's member table, differs from the local table's hash.
    pub(crate) fn compare_table_hashes(&mut self, now: Instant, peer: GossipPeer, table_hash: u32) {
        if table_hash == self.members.table_hash() || self.sync.due.is_some() || self.leaving {
            return;
        }
        // A little news spreads faster by gossip than by pages. Much news spreads faster by comparing tables.
        let patience = match self.queue.len() {
            0 => 0,
            1..SHORT_GOSSIP_QUEUE => SYNC_DELAY_INTERVALS,
            _ => 1,
        };
        let patience = self.config.ping_interval * patience;
        if self.sync.last.is_some_and(|last| now.since(last) < patience) {
            return;
        }
        let (id, _) = self.id_and_boot_of(peer);
        self.arm_sync(now, Some(id));
    }

    pub(crate) fn arm_sync(&mut self, now: Instant, with: Option<GossipId>) {
        if self.sync.due.is_none() {
            self.sync.with = with;
            self.sync.due = Some(now + self.jittered(self.config.ping_interval / 2));
        }
    }

    pub(crate) fn run_sync(&mut self, now: Instant) {
        if self.sync.due.is_none_or(|due| due > now) {
            return;
        }
        self.sync.due = None;
        let others = self.members.others();
        if others.is_empty() {
            return;
        }
        let named = self.sync.with.and_then(|id| self.members.find(id));
        let slot = match named.filter(|slot| self.members.get(*slot).status.is_live()) {
            Some(slot) => slot,
            None => others[random_below(&mut self.rng, others.len())],
        };
        self.start_sync(now, GossipPeer::Member(slot));
    }

    pub(crate) fn start_sync(&mut self, now: Instant, peer: GossipPeer) {
        self.sync.last = Some(now);
        self.stats.syncs += 1;
        let mut bytes = Vec::with_capacity(BUCKETS * 4);
        wire::hashes_bytes(self.members.hashes(), &mut bytes);
        self.send(peer, GossipMessage::Hashes(wire::list(&bytes)), false);
    }

    /// Responds to a peer's bucket hashes with the local entries of the buckets that differ. Starts at a random bucket,
    /// so that the page limit does not always cut off the same buckets.
    pub(crate) fn on_hashes(&mut self, peer: GossipPeer, theirs: EncodedNumbers<'_, 4>) {
        let mut differing = [false; BUCKETS];
        for (bucket, (ours, theirs)) in self.members.hashes().zip(theirs.hashes()).enumerate() {
            differing[bucket] = ours != theirs;
        }
        if !differing.contains(&true) {
            return;
        }
        let first = random_below(&mut self.rng, BUCKETS);
        let mut entries: Vec<(usize, GossipId, super::Incarnation)> = self
            .members
            .iter()
            .filter(|(_, member)| member.status.is_live() && differing[MemberTable::bucket(member.id)])
            .map(|(_, member)| {
                let place = (MemberTable::bucket(member.id) + BUCKETS - first) % BUCKETS;
                (place, member.id, member.incarnation)
            })
            .collect();
        entries.sort_unstable();
        let room = (self.config.datagram_bytes_max - PAGE_FIXED_BYTES) / PAGE_ENTRY_BYTES;
        let (mut bytes, mut mask, mut pages) = (Vec::new(), 0_u64, 0);
        for place in (0..BUCKETS).filter(|place| differing[(place + first) % BUCKETS]) {
            let start = entries.partition_point(|entry| entry.0 < place);
            let end = entries.partition_point(|entry| entry.0 <= place);
            if bytes.len() / PAGE_ENTRY_BYTES + (end - start) > room && mask != 0 {
                self.send(peer, GossipMessage::Page { buckets: mask, entries: wire::list(&bytes) }, false);
                (mask, pages) = (0, pages + 1);
                bytes.clear();
                if pages == PAGES_MAX {
                    return;
                }
            }
            // A bucket that is too large for a page is listed in part, and its bit in the mask stays 0.
            let listed = (end - start).min(room);
            if listed == end - start {
                mask |= 1 << ((place + first) % BUCKETS);
            }
            for (_, id, incarnation) in &entries[start..start + listed] {
                wire::put_entry(&mut bytes, *id, *incarnation);
            }
            if mask == 0 {
                self.send(peer, GossipMessage::Page { buckets: 0, entries: wire::list(&bytes) }, false);
                pages += 1;
                bytes.clear();
                if pages == PAGES_MAX {
                    return;
                }
            }
        }
        if mask != 0 {
            self.send(peer, GossipMessage::Page { buckets: mask, entries: wire::list(&bytes) }, false);
        }
    }

    pub(crate) fn on_page(
        &mut self,
        now: Instant,
        peer: GossipPeer,
        buckets: u64,
        entries: EncodedNumbers<'_, 16>,
    ) {
        let most = (self.config.datagram_bytes_max - PULL_FIXED_BYTES) / 8;
        let most = most.min(NEW_PER_DATAGRAM_MAX * RECORD_DATAGRAMS_MAX);
        let mut new_left = self.new_member_limiter.left(now) as usize;
        let (mut lacking, mut owed, mut listed) = (Vec::new(), Vec::new(), Vec::new());
        let mut refused = false;
        for (id, incarnation) in entries.entries() {
            listed.push(id);
            let Some(slot) = self.members.find(id) else {
                if new_left > 0 && lacking.len() < most {
                    new_left -= 1;
                    lacking.push(id);
                } else {
                    refused = true;
                }
                continue;
            };
            let member = self.members.get(slot);
            if incarnation > member.incarnation {
                if lacking.len() < most {
                    lacking.push(id);
                }
            } else if incarnation < member.incarnation {
                if member.status != Status::Dead {
                    owed.push(slot);
                }
            } else if member.status == Status::Left {
                owed.push(slot);
            } else if member.status == Status::Dead {
                // The peer counts the member as alive. If it is alive, it will refute its death when it is told of it.
                self.notify_declared_dead(now, slot, false);
            }
        }
        listed.sort_unstable();
        for (slot, member) in self.members.iter() {
            let whole = buckets >> MemberTable::bucket(member.id) & 1 == 1;
            if whole && member.status.is_live() && listed.binary_search(&member.id).is_err() {
                owed.push(slot);
            }
        }
        self.send_records(peer, &owed);
        if !lacking.is_empty() {
            self.pull(peer, &lacking);
        }
        if (!lacking.is_empty() || refused) && self.sync.due.is_none() {
            // This member still lacks records, which it can get from any other member.
            self.sync.with = None;
            self.sync.due = Some(now + self.jittered(self.config.ping_interval / 4));
        }
    }

    /// Requests the records of these members from the peer.
    pub(crate) fn pull(&mut self, peer: GossipPeer, ids: &[GossipId]) {
        let bytes: Vec<u8> = ids.iter().flat_map(|id| id.0.to_le_bytes()).collect();
        self.send(peer, GossipMessage::Pull(wire::list(&bytes)), false);
    }

    pub(crate) fn on_pull(&mut self, peer: GossipPeer, ids: EncodedNumbers<'_, 8>) {
        let slots: Vec<MemberIndex> = ids.ids().filter_map(|id| self.members.find(id)).collect();
        self.send_records(peer, &slots);
    }

    fn send_records(&mut self, peer: GossipPeer, slots: &[MemberIndex]) {
        let most = self.config.datagram_bytes_max - TAG_BYTES;
        let mut slots =
            slots.iter().filter(|slot| self.members.get(**slot).status != Status::Dead).peekable();
        let mut packets: Vec<Vec<u8>> = Vec::new();
        while slots.peek().is_some() && packets.len() < RECORD_DATAGRAMS_MAX {
            let mut packet = Vec::with_capacity(most);
            auth::begin(&mut packet);
            GossipMessage::Records.write(&mut packet);
            let mut records = 0;
            while let Some(slot) = slots.peek() {
                let (member, mark) = (self.members.get(**slot), packet.len());
                member::put_record(&mut packet, member, member.status);
                if packet.len() > most || records == NEW_PER_DATAGRAM_MAX {
                    packet.truncate(mark);
                    break;
                }
                records += 1;
                slots.next();
            }
            packets.push(packet);
        }
        for packet in packets {
            self.packet = packet;
            self.send_packet(peer);
        }
    }
}
