//! Keeps the transactional ids within their share of the node's memory. This module is pure.
//!
//! Clients cannot delete a transactional id, so the longest idle ones expire early. As after the usual expiry, the old
//! producer of such an id is refused, and a new one can begin.

use std::time::Duration;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::transactions::{TxnError, TxnState};

use super::{TxnCoordinator, TxnTimer};

/// An id that was used within this time never expires early, in ms.
const IDLE_MS_MIN: i64 = 60_000;
/// The shortest time between two searches for idle ids.
const SEARCH_EVERY: Duration = Duration::from_secs(1);

/// Returns the memory that a transactional id takes, with its timer and a transaction of a few partitions.
pub(super) fn id_bytes(id: &str) -> usize {
    1024 + id.len()
}

impl TxnCoordinator {
    /// Limits the memory for transactional ids, in bytes.
    #[doc(hidden)]
    pub fn limit_ids(&mut self, bytes_max: usize) {
        self.bytes_max = Some(bytes_max);
    }

    /// Checks that there is room for `id`. An expiry must be written to the log first, so room is made in advance.
    pub(super) fn admit(&mut self, id: &str) -> Result<(), TxnError> {
        let Some(bytes_max) = self.bytes_max.filter(|_| !self.numbers.contains_key(id)) else {
            return Ok(());
        };
        let bytes = self.bytes + id_bytes(id);
        if bytes > bytes_max / 16 * 15 && self.now >= self.search_at {
            self.search_at = self.now + SEARCH_EVERY;
            self.expire_idlest(bytes - bytes_max / 8 * 7);
            if self.warning.is_due(self.now) {
                tracing::warn!(
                    "the {} KiB for transactional ids are used up: the longest idle ids expire early, and new ones wait for \
                     that; reuse transactional ids, or allow the node more memory (`memory_bytes`)",
                    bytes_max / 1024
                );
            }
        }
        if bytes <= bytes_max { Ok(()) } else { Err(TxnError::Loading) }
    }

    /// Lets the longest idle ids without a transaction expire, until they make up `bytes`.
    fn expire_idlest(&mut self, mut bytes: usize) {
        let idle = self.entries.iter().filter_map(|(&no, entry)| {
            let txn = entry.txn.as_ref().filter(|_| self.slots[&entry.slot].was_loaded())?;
            let is_idle = matches!(txn.state, TxnState::Empty | TxnState::Complete(_));
            (is_idle && self.wall_ms.saturating_sub(txn.updated_ms) >= IDLE_MS_MIN)
                .then_some((txn.updated_ms, no))
        });
        for (_, no) in idle.collect_sorted() {
            self.timers.set(TxnTimer::State(no), self.now);
            let Some(left) = bytes.checked_sub(id_bytes(&self.entries[&no].id)) else { return };
            bytes = left;
        }
    }
}
