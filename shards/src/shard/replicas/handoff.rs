//! Takes a replica out of the shard's table while it runs, and puts one in.

use super::core::ReplicasTimer;
use super::{Replicas, producers};
use crate::handoff::Position;
use crate::log::Slot;
use crate::log::storage::DetachedLog;
use crate::partition::Partition;
use crate::partition::waiters::Waiter;

impl Replicas {
    /// Whether no request has begun at the replica and may still change its log or need it. Appends that only wait for
    /// followers move with it.
    pub fn is_drained(&self, slot: Slot) -> bool {
        let id = self.core.partitions[slot].id;
        !(self.queue.has(id)
            || self.paused.has(id)
            || self.unverified.has(id)
            || self.reads.has_clients_of(slot)
            || self.deferred.has(id)
            || self.deletions.has(slot))
    }

    /// Returns the frozen replica, its log and the appends that wait. Readers that wait are told to read again.
    pub fn detach(&mut self, slot: Slot) -> (Box<Partition>, DetachedLog, Vec<Waiter>) {
        self.core.wake_watchers(slot);
        self.core.tracer.abandon(slot);
        self.core.timers.cancel(ReplicasTimer::Waiters(slot));
        self.core.timers.cancel(ReplicasTimer::Producers(slot));
        let mut partition = self.core.partitions.take(slot).expect("a frozen replica is kept");
        let waiters = std::mem::take(&mut partition.waiters).take_produces().collect();
        (partition, self.core.storage.detach(), waiters)
    }

    pub fn attach(
        &mut self,
        mut partition: Box<Partition>,
        (log, since): (DetachedLog, Position),
        waiters: Vec<Waiter>,
    ) -> Slot {
        let slot = self.core.storage.attach(log, since);
        partition.counted_bytes = 0;
        for at in waiters.into_iter().filter_map(|waiter| partition.waiters.wait(waiter)) {
            self.core.timers.set(ReplicasTimer::Waiters(slot), at);
        }
        self.core.partitions.insert(slot, partition);
        self.tier.learn_history(&mut self.core, slot);
        producers::expire_producers(&mut self.core, slot);
        self.producer_budget.count(&mut self.core, slot);
        slot
    }
}
