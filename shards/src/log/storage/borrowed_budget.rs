//! Lends the memory and journal space of a node's quiet shards to those that write much.
//!
//! A quiet shard keeps half of its share of the cache, and uses little of its other limits. The busy shards divide what
//! the quiet ones leave. All they have to agree on is how many are busy.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::StorageConfig;
use super::backlog::Backlog;
use super::budgets::Budgets;
use super::core::StorageCore;
use crate::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A shard is busy if it appends this much between two looks.
const BUSY_BYTES: u64 = 256 * 1024;

#[derive(Debug)]
pub(super) struct BorrowedBudget {
    budgets: Budgets,
    /// The limits of a shard when all are busy.
    share: StorageConfig,
    is_busy: bool,
    appended: u64,
    /// The time of the next look. A shard that appends nothing and has nothing to give back needs none.
    due: Option<Instant>,
}

impl BorrowedBudget {
    pub fn new(budgets: Budgets, share: StorageConfig) -> Self {
        Self { budgets, share, is_busy: false, appended: 0, due: Some(Instant::ZERO) }
    }

    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    #[inline]
    pub fn on_appended(&mut self, now: Instant, bytes: u64) {
        self.appended += bytes;
        self.due.get_or_insert(now + CHECK_INTERVAL);
    }

    /// Returns what this shard may use of a limit now.
    fn limit(&self, of: fn(&StorageConfig) -> u64) -> u64 {
        let Budgets { busy, shards, whole, .. } = &self.budgets;
        let lent = if self.is_busy {
            of(&self.share).saturating_mul(*shards) / busy.load(Relaxed).max(1)
        } else {
            0
        };
        of(&self.share).midpoint(lent).min(of(whole))
    }

    /// Sets the limits in the storage's configuration to what this shard may use now, if a look is due.
    pub fn step(&mut self, core: &mut StorageCore, backlog: &mut Backlog) {
        let (now, unmoved) = (core.now, backlog.unmoved_bytes());
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        let is_busy = std::mem::take(&mut self.appended) >= BUSY_BYTES;
        match (std::mem::replace(&mut self.is_busy, is_busy), is_busy) {
            (false, true) => _ = self.budgets.busy.fetch_add(1, Relaxed),
            (true, false) => _ = self.budgets.busy.fetch_sub(1, Relaxed),
            _ => {}
        }
        let live = core.journal_bytes();
        let limit = |of: fn(&StorageConfig) -> u64| self.limit(of).max(of(&self.share));
        let (unmoved_max, journal_max) = (limit(|c| c.unmoved_bytes_max), limit(|c| c.journal_bytes_max));
        let config = &mut core.config;
        config.tail_bytes_max = self.limit(|c| c.tail_bytes_max);
        config.unmoved_bytes_soft = limit(|c| c.unmoved_bytes_soft);
        config.checkpoint_bytes = limit(|c| c.checkpoint_bytes);
        // The limits that refuse appends come down only behind what is in use.
        config.unmoved_bytes_max = unmoved_max.max(config.unmoved_bytes_max.min(unmoved.saturating_mul(2)));
        config.journal_bytes_max = journal_max.max(config.journal_bytes_max.min(live.saturating_mul(4)));
        let owes = config.unmoved_bytes_max > unmoved_max || config.journal_bytes_max > journal_max;
        self.due = (is_busy || owes).then(|| now + CHECK_INTERVAL);
        backlog.evict(core);
    }
}
