//! A shard's partition replicas, their logs, and the operations on them. This module does no I/O.
//!
//! Clients and followers reach the replicas only through this module, which knows nothing of their connections. Each
//! answer is queued with a token that identifies its request.
//!
//! Each job is a type with private state. It borrows the core (`core.rs`), and takes the jobs that it needs as arguments.
//! No job sees [`Replicas`], which passes them the operations (`operations.rs`), and the flushes and timers (this file).
//! Other modules take only the core, unless they call a job (`delegates.rs`).

mod acknowledgements;
mod append_queue;
mod appends;
mod backlog_pacer;
mod bulk_pacer;
mod copies;
mod core;
mod damage;
mod deferred;
mod delegates;
mod deletions;
mod fairness;
mod floor;
mod flushes;
mod handoff;
mod load;
mod names;
mod operations;
mod pacing;
mod paused;
mod producers;
mod reads;
mod recovery;
mod search;
mod table;
mod tier;
mod tracer;
mod transactions;

use std::ops::{Deref, DerefMut};

use self::acknowledgements::Acknowledgements;
use self::append_queue::AppendQueue;
use self::appends::DecompressionBudget;
pub use self::appends::{AppendRules, urgency};
pub use self::core::ReplicaCore;
use self::core::ReplicasTimer;
use self::deferred::DeferredOps;
use self::deletions::Deletions;
pub use self::fairness::Fairness;
use self::floor::FullFollowers;
use self::flushes::JournalFlushes;
pub use self::names::TopicLookup;
use self::pacing::Pacing;
use self::paused::PausedAppends;
pub use self::producers::ProducerBudget;
use self::reads::ReplicaReads;
pub use self::reads::{RepairRead, StreamRead};
use self::tier::TieredReplicas;
use self::transactions::UnverifiedAppends;
use super::ShardConfig;
use crate::log::Slot;
use crate::log::disk::{DiskEvent, DiskOp};
use crate::log::journal::Marker;
use crate::mail::Durability;
use crate::stats::ShardStats;
use crate::time::{Instant, earliest};

/// A shard's partition replicas, with their logs and pending requests.
pub struct Replicas {
    core: ReplicaCore,
    pub unverified: UnverifiedAppends,
    queue: AppendQueue,
    pub paused: PausedAppends,
    pub pacing: Pacing,
    pub full_followers: FullFollowers,
    pub producer_budget: ProducerBudget,
    pub reads: ReplicaReads,
    deletions: Deletions,
    tier: TieredReplicas,
    pub flushes: JournalFlushes,
    decompression: DecompressionBudget,
    acknowledgements: Acknowledgements,
    deferred: DeferredOps,
}

impl Deref for Replicas {
    type Target = ReplicaCore;

    #[inline]
    fn deref(&self) -> &ReplicaCore {
        &self.core
    }
}

impl DerefMut for Replicas {
    #[inline]
    fn deref_mut(&mut self) -> &mut ReplicaCore {
        &mut self.core
    }
}

impl Replicas {
    pub fn new(config: &ShardConfig) -> Self {
        let backlog_bytes_max = config.storage.journal.backlog_bytes_max;
        Self {
            core: ReplicaCore::new(config),
            unverified: UnverifiedAppends::default(),
            queue: AppendQueue::new(backlog_bytes_max.saturating_mul(2)),
            paused: PausedAppends::default(),
            pacing: Pacing::new(backlog_bytes_max as u64),
            full_followers: FullFollowers::default(),
            producer_budget: ProducerBudget::new(usize::MAX),
            reads: ReplicaReads::default(),
            deletions: Deletions::default(),
            tier: TieredReplicas::default(),
            flushes: JournalFlushes::default(),
            decompression: DecompressionBudget::default(),
            acknowledgements: Acknowledgements::default(),
            deferred: DeferredOps::default(),
        }
    }

    /// Removes a partition that is no longer assigned to this node, and deletes its records.
    pub fn remove(&mut self, slot: Slot) {
        self.core.timers.cancel(ReplicasTimer::Waiters(slot));
        self.core.timers.cancel(ReplicasTimer::Producers(slot));
        self.core.partitions.remove(slot);
        self.deletions.finish(&mut self.core);
        // This is refused only if the shard's log has failed. In that
        // case the next start finds an unassigned log and removes it.
        let _ = self.core.storage.drop_log(self.core.now, slot);
    }

    pub fn on_flushed(&mut self, upto: Marker) {
        while let Some((slot, end)) = self.core.partitions.pop_flushed(upto) {
            let Some(partition) = self.core.partitions.get_mut(slot) else { continue };
            partition.flushed(self.core.now, end);
            if partition.follower().is_none() {
                self.answer_committed(slot);
            } else if partition.durability() == Durability::Fsync {
                // Otherwise the leader learns of the flush with the next acknowledgement.
                self.core.progressed.push(slot);
            }
        }
        self.pacing.on_flushed(&mut self.core, upto);
        self.acknowledgements.release_flushed(&mut self.core, upto);
        self.deletions.on_flushed(&mut self.core, upto);
        self.resume_deferred();
    }

    pub fn refuse_all_waiters(&mut self) {
        self.paused.refuse_all(&mut self.core);
        for slot in self.core.partitions.taken() {
            self.core.refuse_waiters(slot);
        }
    }

    /// Fails the pending requests, so that their clients look for the new leader.
    fn on_lease_over(&mut self) {
        tracing::warn!(
            shard = %self.core.shard,
            "leadership lease expired without contact to the controller; refusing requests as leader"
        );
        self.refuse_all_waiters();
        for slot in self.core.partitions.taken() {
            self.core.wake_watchers(slot);
        }
    }

    /// Returns whether the answers that waited for the disk may go.
    pub fn on_timeout(&mut self) -> bool {
        let mut is_pause_over = false;
        while let Some(timer) = self.core.timers.pop_due(self.core.now) {
            match timer {
                ReplicasTimer::Waiters(slot) => acknowledgements::expire_waiters(&mut self.core, slot),
                ReplicasTimer::Producers(slot) => producers::expire_producers(&mut self.core, slot),
                ReplicasTimer::Queue => self.queue.expire(&mut self.core),
                // The shard looks at the queue after each input.
                ReplicasTimer::Room => {}
                ReplicasTimer::Held => self.acknowledgements.expire_held(&mut self.core),
                ReplicasTimer::Pause => {
                    self.pacing.end_pause();
                    is_pause_over = true;
                }
                ReplicasTimer::Deletions => self.deletions.expire(&mut self.core),
                ReplicasTimer::Deferred => self.resume_deferred(),
                ReplicasTimer::Lease => self.on_lease_over(),
                ReplicasTimer::Verification(number) => self.unverified.on_overdue(&mut self.core, number),
            }
        }
        if self.core.storage.poll_timeout().is_some_and(|at| at <= self.core.now) {
            self.core.storage.handle_timeout(self.core.now);
        }
        is_pause_over && !self.core.storage.over_backlog()
    }

    #[inline]
    pub fn poll_timeout(&self) -> Option<Instant> {
        earliest([self.core.timers.next(), self.core.storage.poll_timeout(), self.core.usage.due])
    }

    pub fn on_disk(&mut self, event: DiskEvent) {
        self.flushes.on_completed(&mut self.core, &event);
        self.core.storage.handle(self.core.now, event);
    }

    #[inline]
    pub fn poll_disk(&mut self) -> Option<DiskOp> {
        let op = self.core.storage.poll_op(self.core.now, &self.core.partitions)?;
        self.flushes.on_issued(self.core.now, &op);
        Some(op)
    }

    /// Returns the current state of the partitions and their logs, and the shard's counters.
    pub fn snapshot(&self) -> ShardStats {
        ShardStats {
            journal: self.core.storage.journal_stats(),
            storage: self.core.storage.stats(),
            partitions_total: self.core.partitions.len() as u64,
            partitions: self.core.partitions.stats(),
            log_bytes: self.core.storage.log_bytes(),
            ..self.core.stats.clone()
        }
    }
}
