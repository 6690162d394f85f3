//! The member table. It also keeps the probe order, and the hashes that peers use to compare their tables.
//!
//! This module runs on the control core and is pure. The first entry is this member itself.

use std::collections::VecDeque;
use std::net::SocketAddr;

use highwater_shards::ids::Map;
use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::RngCore as _;

use super::identity::{GossipId, MemberIndex, Status};
use super::member::{GossipMember, GossipSession, RelayAllowance};
use super::wire::{BUCKETS, MemberRecord};
use super::{MEMBERS_MAX, RETIRED_MAX};

#[derive(Debug)]
pub(super) struct MemberTable {
    slots: Vec<Option<GossipMember>>,
    free: Vec<MemberIndex>,
    by_id: Map<GossipId, MemberIndex>,
    /// All live members except the local member, in the order in which they are probed.
    order: Vec<MemberIndex>,
    /// Index in `order` of the next member to probe.
    next: usize,
    /// One hash per bucket of the table, for anti-entropy. Each is the sum of the digests of the bucket's live members.
    hashes: [u32; BUCKETS],
    /// `(time, table index, id)` of each member that died or left, oldest first. An entry is stale if its member is
    /// live again or was removed from the table.
    tombstones: VecDeque<(Instant, MemberIndex, GossipId)>,
    /// Number of members that are dead or have left.
    gone: usize,
    /// The boot ids (random, one per process start) of members removed from the table, oldest first.
    retired: VecDeque<u64>,
}

impl MemberTable {
    pub(super) fn new(own: GossipMember) -> Self {
        let mut members = Self {
            slots: Vec::new(),
            free: Vec::new(),
            by_id: Map::default(),
            order: Vec::new(),
            next: 0,
            hashes: [0; BUCKETS],
            tombstones: VecDeque::new(),
            gone: 0,
            retired: VecDeque::new(),
        };
        members.by_id.insert(own.id, MemberIndex::SELF);
        members.add_hash(&own);
        members.slots.push(Some(own));
        members
    }

    pub(super) fn find(&self, id: GossipId) -> Option<MemberIndex> {
        self.by_id.get(&id).copied()
    }

    pub(super) fn get(&self, slot: MemberIndex) -> &GossipMember {
        self.slots[slot.index()].as_ref().expect("slots of members that are no more are not kept")
    }

    pub(super) fn get_mut(&mut self, slot: MemberIndex) -> &mut GossipMember {
        self.slots[slot.index()].as_mut().expect("slots of members that are no more are not kept")
    }

    /// Whether the table index `slot` still belongs to member `id`.
    pub(super) fn same(&self, slot: MemberIndex, id: GossipId) -> bool {
        self.slots.get(slot.index()).and_then(Option::as_ref).is_some_and(|member| member.id == id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (MemberIndex, &GossipMember)> {
        (0..).map(MemberIndex).zip(&self.slots).filter_map(|(slot, member)| Some((slot, member.as_ref()?)))
    }

    /// Returns the number of live members, including the local member.
    pub(super) fn live(&self) -> usize {
        self.order.len() + 1
    }

    /// Returns the live members except the local member.
    pub(super) fn others(&self) -> &[MemberIndex] {
        &self.order
    }

    /// Returns the number of members that are dead or have left.
    pub(super) fn gone(&self) -> usize {
        self.gone
    }

    pub(super) fn hashes(&self) -> impl Iterator<Item = u32> + '_ {
        self.hashes.iter().copied()
    }

    /// Returns a hash of all live members, which peers compare to detect that their tables differ.
    pub(super) fn table_hash(&self) -> u32 {
        self.hashes.iter().fold(0, |sum: u32, hash| sum.wrapping_add(*hash))
    }

    pub(super) fn bucket(id: GossipId) -> usize {
        (id.0 % BUCKETS as u64) as usize
    }

    fn add_hash(&mut self, member: &GossipMember) {
        let hash = &mut self.hashes[Self::bucket(member.id)];
        *hash = hash.wrapping_add(member.digest() as u32);
    }

    fn subtract_hash(&mut self, slot: MemberIndex) {
        let (bucket, digest) = (Self::bucket(self.get(slot).id), self.get(slot).digest() as u32);
        self.hashes[bucket] = self.hashes[bucket].wrapping_sub(digest);
    }

    /// Changes a member's incarnation or status. Also updates the anti-entropy hashes, probe order and tombstones.
    pub(super) fn change(&mut self, slot: MemberIndex, now: Instant, change: impl FnOnce(&mut GossipMember)) {
        let was = self.get(slot).status;
        if was.is_live() {
            self.subtract_hash(slot);
        }
        let member = self.get_mut(slot);
        change(member);
        let (is, id) = (member.status, member.id);
        if is != was {
            member.since = now;
        }
        if is.is_live() {
            let digest = self.get(slot).digest() as u32;
            let hash = &mut self.hashes[Self::bucket(id)];
            *hash = hash.wrapping_add(digest);
        }
        if slot == MemberIndex::SELF {
            return;
        }
        match (was.is_live(), is.is_live()) {
            (true, false) => {
                self.remove_from_probe_order(slot);
                self.gone += 1;
                self.tombstones.push_back((now, slot, id));
            }
            (false, true) => {
                self.gone -= 1;
                self.order.push(slot);
            }
            _ => {}
        }
    }

    fn remove_from_probe_order(&mut self, slot: MemberIndex) {
        let place = self.order.iter().position(|other| *other == slot);
        let place = place.expect("every live member but this one stands in the order");
        self.order.remove(place);
        if place < self.next {
            self.next -= 1;
        }
    }

    /// Adds a live member at a random position in the probe order. Returns `None` if the table is full of live members.
    pub(super) fn add(
        &mut self,
        now: Instant,
        record: &MemberRecord<'_>,
        rng: &mut Xoshiro256PlusPlus,
    ) -> Option<MemberIndex> {
        if self.by_id.len() >= MEMBERS_MAX && !self.forget_oldest() {
            return None;
        }
        let id = GossipId::of(record.name);
        let member = GossipMember {
            id,
            name: record.name.into(),
            addr: record.addr,
            metadata: record.metadata.into(),
            boot: record.boot,
            incarnation: record.incarnation,
            status: Status::Alive,
            since: now,
            suspicion: None,
            session: GossipSession {
                needs_handshake: self.is_earlier_boot(record.boot),
                ..GossipSession::default()
            },
            death_notified_at: None,
            relays: RelayAllowance::default(),
            round_trip: Default::default(),
        };
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            MemberIndex(u32::try_from(self.slots.len() - 1).expect("the table is bounded"))
        });
        self.add_hash(&member);
        self.slots[slot.index()] = Some(member);
        self.by_id.insert(id, slot);
        self.order.push(slot);
        let (last, place) = (self.order.len() - 1, random_below(rng, self.order.len()));
        self.order.swap(last, place);
        Some(slot)
    }

    pub(super) fn is_earlier_boot(&self, boot: u64) -> bool {
        self.retired.contains(&boot)
    }

    /// Removes the members that died or left before the given time. Calls `forgotten` with the table index of each
    /// removed member.
    pub(super) fn forget_before(&mut self, before: Instant, mut forgotten: impl FnMut(MemberIndex)) {
        while let Some((since, slot, id)) = self.tombstones.front().copied() {
            if since >= before {
                return;
            }
            self.tombstones.pop_front();
            if self.is_tombstone(since, slot, id) {
                self.forget(slot);
                forgotten(slot);
            }
        }
    }

    /// Returns when the oldest tombstone (a note that a member died or left) was created, for scheduling the cleanup.
    ///
    /// The member may have come back since. That is harmless: the cleanup just runs early.
    pub(super) fn oldest_tombstone(&self) -> Option<Instant> {
        self.tombstones.front().map(|(since, _, _)| *since)
    }

    fn is_tombstone(&self, since: Instant, slot: MemberIndex, id: GossipId) -> bool {
        self.same(slot, id) && !self.get(slot).status.is_live() && self.get(slot).since <= since
    }

    fn forget_oldest(&mut self) -> bool {
        while let Some((since, slot, id)) = self.tombstones.pop_front() {
            if self.is_tombstone(since, slot, id) {
                self.forget(slot);
                return true;
            }
        }
        false
    }

    fn forget(&mut self, slot: MemberIndex) {
        let member = self.slots[slot.index()].take().expect("a tombstone stands in the table");
        self.by_id.remove(&member.id);
        self.free.push(slot);
        self.gone -= 1;
        if self.retired.len() >= RETIRED_MAX {
            self.retired.pop_front();
        }
        self.retired.push_back(member.boot);
    }

    /// Returns the next member to probe. Each round goes through all members in a new random order.
    pub(super) fn next_target(&mut self, rng: &mut Xoshiro256PlusPlus) -> Option<MemberIndex> {
        if self.next >= self.order.len() {
            self.next = 0;
            for last in (1..self.order.len()).rev() {
                let place = random_below(rng, last + 1);
                self.order.swap(last, place);
            }
        }
        let slot = *self.order.get(self.next)?;
        self.next += 1;
        Some(slot)
    }

    /// Overwrites `picked` with up to `count` random live members. It skips the local member, and every member that
    /// matches the predicate `not`.
    pub(super) fn pick(
        &self,
        count: usize,
        rng: &mut Xoshiro256PlusPlus,
        not: impl Fn(MemberIndex) -> bool,
        picked: &mut Vec<MemberIndex>,
    ) {
        picked.clear();
        let others = &self.order;
        // In a large table, a few draws find enough members. In a small one, they
        // are drawn from a list of all that qualify.
        if others.len() > 4 * count {
            for _ in 0..4 * count {
                let slot = others[random_below(rng, others.len())];
                if picked.len() < count && !picked.contains(&slot) && !not(slot) {
                    picked.push(slot);
                }
            }
            return;
        }
        let mut rest: [MemberIndex; 64] = [MemberIndex::SELF; 64];
        let mut len = 0;
        for slot in others.iter().take(rest.len()).filter(|slot| !not(**slot)) {
            rest[len] = *slot;
            len += 1;
        }
        while picked.len() < count && len > 0 {
            let place = random_below(rng, len);
            picked.push(rest[place]);
            len -= 1;
            rest[place] = rest[len];
        }
    }

    /// Returns a random member that died at `since` or later. Members that left do not count.
    pub(super) fn random_dead(&self, since: Instant, rng: &mut Xoshiro256PlusPlus) -> Option<MemberIndex> {
        if self.gone == 0 {
            return None;
        }
        let dead = |slot: MemberIndex, id: GossipId| {
            self.same(slot, id) && self.get(slot).status == Status::Dead && self.get(slot).since >= since
        };
        let young = self.tombstones.partition_point(|(at, _, _)| *at < since);
        let len = self.tombstones.len() - young;
        let start = random_below(rng, len);
        let places = (start..len).chain(0..start).map(|place| self.tombstones[young + place]);
        places.map(|(_, slot, id)| (slot, id)).find(|(slot, id)| dead(*slot, *id)).map(|(slot, _)| slot)
    }

    pub(super) fn has_live_member_at(&self, addr: SocketAddr) -> bool {
        self.iter().any(|(_, member)| member.addr == addr && member.status.is_live())
    }
}

/// Returns a uniform random number below `n`; 0 if `n` is 0.
pub(super) fn random_below(rng: &mut Xoshiro256PlusPlus, n: usize) -> usize {
    let wide = u128::from(rng.next_u64()) * n as u128;
    (wide >> 64) as usize
}
