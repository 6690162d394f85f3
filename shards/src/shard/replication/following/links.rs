//! The links to the leaders' shards: when each is dialed and closed, and when its partitions subscribe.

use std::collections::BTreeSet;
use std::time::Duration;

use litemap::LiteMap;

use super::super::core::ReplicationCore;
use super::super::timer::ReplicationTimer;
use crate::ids::{ConnId, NodeId, ShardId};
use crate::log::Slot;
use crate::shard::io::ReplicationOutput;
use crate::time::Instant;

/// The remote node and shard of a replication connection.
pub(in super::super) type LeaderLinkId = (NodeId, ShardId);

#[derive(Debug)]
pub(super) struct LeaderLinks {
    all: LiteMap<LeaderLinkId, LeaderLink>,
    /// Links that may have to be opened or closed, or that have subscriptions to send.
    busy: LiteMap<LeaderLinkId, ()>,
    /// The state of the generator of the backoff's jitter.
    random: u64,
}

/// What an open link needs.
pub(super) enum LinkTask {
    /// No partition needs the stream.
    Close(ConnId),
    Subscribe(LeaderLinkId, ConnId, BTreeSet<Slot>),
}

#[derive(Debug, Default)]
struct LeaderLink {
    state: LeaderLinkState,
    /// The number of failed dials and lost connections. It is reset when a subscription is accepted.
    tries: u32,
    /// Partitions that need a subscription as soon as the link is open.
    to_subscribe: BTreeSet<Slot>,
    /// `(retry time, partition)` for each subscription that is in backoff.
    later: BTreeSet<(Instant, Slot)>,
    /// Partitions with a pending or accepted subscription on this link.
    asked: BTreeSet<Slot>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LeaderLinkState {
    #[default]
    Idle,
    /// The link is to be dialed again when its timer fires.
    Waiting,
    Dialing,
    Open(ConnId),
}

impl LeaderLink {
    fn is_needed(&self) -> bool {
        !(self.to_subscribe.is_empty() && self.later.is_empty() && self.asked.is_empty())
    }

    fn conn(&self) -> Option<ConnId> {
        match self.state {
            LeaderLinkState::Open(conn) => Some(conn),
            _ => None,
        }
    }
}

impl LeaderLinks {
    pub fn new(seed: u64) -> Self {
        Self { all: LiteMap::new(), busy: LiteMap::new(), random: seed }
    }

    pub fn is_quiet(&self) -> bool {
        self.busy.is_empty()
    }

    /// Returns the stream of a link that is open.
    pub fn conn(&self, id: LeaderLinkId) -> Option<ConnId> {
        self.all.get(&id)?.conn()
    }

    /// Has a partition subscribe over a link: when it is `due`, or else as soon as the link is open.
    pub fn add(&mut self, id: LeaderLinkId, slot: Slot, due: Option<Instant>) {
        let link = self.all.entry(id).or_default();
        match due {
            Some(due) => link.later.insert((due, slot)),
            None => link.to_subscribe.insert(slot),
        };
        self.busy.insert(id, ());
    }

    /// Like [`Self::add`], for a partition whose subscription on this link has ended.
    pub fn retry(&mut self, id: LeaderLinkId, slot: Slot, due: Option<Instant>) {
        let Some(link) = self.all.get_mut(&id) else { return };
        link.asked.remove(&slot);
        self.add(id, slot, due);
    }

    pub fn remove(&mut self, id: LeaderLinkId, slot: Slot) {
        let Some(link) = self.all.get_mut(&id) else { return };
        link.to_subscribe.remove(&slot);
        link.later.retain(|&(_, later)| later != slot);
        link.asked.remove(&slot);
        self.busy.insert(id, ());
    }

    pub fn on_subscribed(&mut self, id: LeaderLinkId, slot: Slot) {
        let link = self.all.get_mut(&id).expect("the link has asked for the subscription");
        assert!(link.conn().is_some(), "only an open link subscribes");
        link.asked.insert(slot);
    }

    pub fn on_accepted(&mut self, id: LeaderLinkId) {
        if let Some(link) = self.all.get_mut(&id) {
            link.tries = 0;
        }
    }

    /// Returns the partitions that wait for a link to open.
    pub fn waiting(&self, id: LeaderLinkId) -> Vec<Slot> {
        let Some(link) = self.all.get(&id).filter(|link| link.conn().is_none()) else { return Vec::new() };
        link.to_subscribe.iter().copied().chain(link.later.iter().map(|&(_, slot)| slot)).collect()
    }

    /// Leaves the links as they are, because the shard stops.
    pub fn drop_tasks(&mut self) {
        self.busy.clear();
    }

    /// Dials the links that are needed, and forgets the others. Call this until it returns `None`.
    pub fn poll_task(&mut self, core: &mut ReplicationCore) -> Option<LinkTask> {
        loop {
            let (&id, ()) = self.busy.first()?;
            self.busy.remove(&id);
            let Some(link) = self.all.get_mut(&id) else { continue };
            match (link.state, link.is_needed()) {
                (LeaderLinkState::Open(conn), false) => {
                    self.all.remove(&id);
                    return Some(LinkTask::Close(conn));
                }
                (LeaderLinkState::Idle | LeaderLinkState::Waiting, false) => {
                    self.all.remove(&id);
                    core.timers.cancel(ReplicationTimer::Link(id.0, id.1));
                }
                (LeaderLinkState::Idle, true) => {
                    link.state = LeaderLinkState::Dialing;
                    core.counters.dials += 1;
                    let (node, shard) = id;
                    core.outputs.push_back(ReplicationOutput::Dial { node, shard });
                }
                (LeaderLinkState::Open(conn), true) => {
                    if let Some(&(due, _)) = link.later.first() {
                        core.timers.set(ReplicationTimer::Link(id.0, id.1), due);
                    }
                    return Some(LinkTask::Subscribe(id, conn, std::mem::take(&mut link.to_subscribe)));
                }
                // A connection that is being made is not given up. When it opens, it is
                // used if the link is needed again, and closed otherwise.
                (LeaderLinkState::Dialing, _) | (LeaderLinkState::Waiting, true) => {}
            }
        }
    }

    /// Returns whether the link needs its new stream.
    pub fn on_open(&mut self, core: &mut ReplicationCore, id: LeaderLinkId, conn: ConnId) -> bool {
        let Some(link) = self.all.get_mut(&id).filter(|link| link.is_needed()) else {
            self.all.remove(&id);
            return false;
        };
        link.state = LeaderLinkState::Open(conn);
        core.timers.cancel(ReplicationTimer::Link(id.0, id.1));
        self.busy.insert(id, ());
        true
    }

    /// Schedules a reconnect if `conn` was the link's stream. Returns the partitions whose subscriptions have ended.
    pub fn on_lost(&mut self, core: &mut ReplicationCore, id: LeaderLinkId, conn: ConnId) -> Vec<Slot> {
        let Some(link) = self.all.get_mut(&id).filter(|link| link.conn() == Some(conn)) else {
            return Vec::new();
        };
        let asked = std::mem::take(&mut link.asked);
        let later = std::mem::take(&mut link.later);
        let slots: Vec<Slot> = asked.into_iter().chain(later.into_iter().map(|(_, slot)| slot)).collect();
        link.to_subscribe.extend(&slots);
        link.state = LeaderLinkState::Dialing;
        self.dial_later(core, id);
        slots
    }

    pub fn dial_later(&mut self, core: &mut ReplicationCore, id: LeaderLinkId) {
        let Some(link) = self.all.get_mut(&id) else { return };
        if link.state != LeaderLinkState::Dialing {
            return;
        }
        link.state = LeaderLinkState::Waiting;
        let tries = link.tries;
        link.tries = tries.saturating_add(1);
        let wait = self.backoff(core, tries);
        core.timers.set(ReplicationTimer::Link(id.0, id.1), core.now + wait);
    }

    /// Handles a link's retry timer: redials the link, or retries the subscriptions that are due.
    pub fn on_due(&mut self, now: Instant, id: LeaderLinkId) {
        let Some(link) = self.all.get_mut(&id) else { return };
        if link.state == LeaderLinkState::Waiting {
            link.state = LeaderLinkState::Idle;
        }
        while let Some(&(due, slot)) = link.later.first()
            && due <= now
        {
            link.later.pop_first();
            link.to_subscribe.insert(slot);
        }
        self.busy.insert(id, ());
    }

    /// Returns the jittered backoff after `tries` failures.
    pub fn backoff(&mut self, core: &ReplicationCore, tries: u32) -> Duration {
        let config = &core.config;
        let most = config.retry_min.saturating_mul(1 << tries.min(20)).min(config.retry_max);
        let nanos = u64::try_from(most.as_nanos()).unwrap_or(u64::MAX).max(2);
        Duration::from_nanos(nanos - self.random() % (nanos / 2))
    }

    /// Returns the next pseudo-random number (SplitMix64).
    fn random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}
