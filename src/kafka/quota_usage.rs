//! Tracks the quota usage of a node's clients in a hash table of atomics.
//!
//! All shards share the table, because a client's connections may be on different shards. Only requests that have a
//! quota touch the table.
//!
//! Clients that share a quota share one table entry, called an account. Accounts use the generic cell rate algorithm
//! (GCRA): usage is a debt that is paid off at the quota's rate. An account stores only the time at which its debt
//! reaches zero. After that time, the entry is free for reuse.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use highwater_shards::time::Instant;

/// Number of buckets in the hash table that tracks quota usage.
///
/// A bucket has [`WAYS`] entries. Clients that share a quota share an entry. Clients that find their bucket full are
/// charged to its first entry.
const BUCKETS: usize = 8192;
const WAYS: usize = 8;
/// The burst allowance. An idle client saves up unused quota for at most this long, and can then spend it without being
/// throttled.
const BURST: Duration = Duration::from_secs(1);
/// Maximum throttle time. Excess usage that would need a longer throttle time is forgiven.
const THROTTLE_MAX: Duration = Duration::from_secs(300);

#[derive(Default)]
struct QuotaSlot {
    account: AtomicU64,
    paid_at_nanos: AtomicU64,
}

/// The quota usage of one node's clients. All clones share the same table of accounts. The memory is allocated when the
/// first client is charged.
#[derive(Clone, Default)]
pub struct QuotaUsage(Arc<OnceLock<Box<[[QuotaSlot; WAYS]]>>>);

impl fmt::Debug for QuotaUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuotaUsage").finish_non_exhaustive()
    }
}

impl QuotaUsage {
    /// Records usage against a quota, and returns how long to throttle the clients that share the quota.
    ///
    /// - `account` is a hash that identifies the quota and its clients.
    /// - `seconds` is the amount used, divided by the quota's rate. For example, 2 MB at 1 MB/s gives 2.0.
    pub(crate) fn charge(&self, now: Instant, account: u64, seconds: f64) -> Duration {
        let buckets = self.0.get_or_init(|| (0..BUCKETS).map(|_| Default::default()).collect());
        let bucket = &buckets[account as usize % BUCKETS];
        let now = now.since(Instant::ZERO).as_nanos() as u64;
        // Two shards may claim one slot at once. One request is then charged to the wrong account.
        let claim = || {
            bucket
                .iter()
                .find(|slot| slot.paid_at_nanos.load(Relaxed) <= now)
                .inspect(|slot| slot.account.store(account, Relaxed))
        };
        let slot = bucket
            .iter()
            .find(|slot| slot.account.load(Relaxed) == account)
            .or_else(claim)
            .unwrap_or(&bucket[0]);
        let latest = now + (BURST + THROTTLE_MAX).as_nanos() as u64;
        let charged = |paid_at: u64| paid_at.max(now).saturating_add((seconds * 1e9) as u64).min(latest);
        let (Ok(before) | Err(before)) =
            slot.paid_at_nanos.fetch_update(Relaxed, Relaxed, |at| Some(charged(at)));
        Duration::from_nanos(charged(before) - now).saturating_sub(BURST)
    }
}
