//! The process's budget of file descriptors. Each shard has a share for its files, and a reserve is kept for the
//! metadata, other nodes and health checks. The rest is for clients, and up to half of it is lent to the shards' files.
//!
//! All shards share one count of connections, because the kernel does not spread connections
//! evenly over them. The count is updated when a connection opens or closes, never per request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// The base number of file descriptors to reserve for uses other than clients and segments.
///
/// Each shard adds twice [`BACKLOG_MAX`] to the reserve. The total is capped at a quarter of the open file limit.
const RESERVED_MAX: usize = 4096;
/// The number of segments and indexes that a shard may always keep open, however low the limit on open files is.
pub(super) const FILES_MIN: usize = 16;
/// Maximum accept backlog of a shard, in connections. A low open file limit reduces the backlog.
const BACKLOG_MAX: usize = 4096;

/// How the process's file descriptors are divided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DescriptorShares {
    /// The number of segments and indexes that each shard may keep open.
    pub files_of_shard: usize,
    pub clients: usize,
    /// The accept backlog of each shard, in connections. It is at least 16.
    ///
    /// The kernel may deliver a whole backlog at once, and even a refused connection briefly holds a file descriptor.
    /// So half of the reserved descriptors are split among the shards' backlogs.
    pub backlog: usize,
}

impl DescriptorShares {
    /// Divides the process's open file limit between clients, log files and a reserve. `files` is the configured number
    /// of open segments and indexes, summed over all shards.
    pub fn of(limit: usize, shards: usize, files: usize) -> Self {
        let files_of_shard = (limit / 4 / shards).max(FILES_MIN);
        let files = files.min(files_of_shard.saturating_mul(shards));
        let reserved = (limit / 4).min(RESERVED_MAX + 2 * BACKLOG_MAX * shards);
        let left = limit.saturating_sub(files).saturating_sub(reserved);
        let backlog = (reserved / 2 / shards).clamp(16, BACKLOG_MAX);
        Self { files_of_shard, clients: left.max(limit / 4), backlog }
    }
}

/// Counts the client connections of the process, and limits their number.
#[derive(Debug)]
pub(super) struct DescriptorPermits {
    max: usize,
    limit: usize,
    taken: AtomicUsize,
    /// Whether the warning about the connection limit has been logged. The flag is cleared when the connection count
    /// falls to half the limit.
    has_warned: AtomicBool,
}

/// A permit for one client connection, or for one lent descriptor. Dropping it makes room for another.
#[derive(Debug)]
pub(super) struct DescriptorPermit(Arc<DescriptorPermits>);

impl DescriptorPermits {
    pub fn new(shares: DescriptorShares, limit: usize) -> Self {
        Self { max: shares.clients, limit, taken: AtomicUsize::new(0), has_warned: AtomicBool::new(false) }
    }

    /// Returns a permit for a file beyond its shard's share, as long as half of the permits stay free for clients.
    pub fn lend(self: &Arc<Self>) -> Option<DescriptorPermit> {
        let lent =
            self.taken.fetch_update(Relaxed, Relaxed, |taken| (taken < self.max / 2).then_some(taken + 1));
        lent.ok().map(|_| DescriptorPermit(Arc::clone(self)))
    }

    /// Returns a permit for a client connection, or `None` if the limit is reached. The first refusal is logged.
    pub fn take(self: &Arc<Self>) -> Option<DescriptorPermit> {
        if self.taken.fetch_add(1, Relaxed) < self.max {
            return Some(DescriptorPermit(Arc::clone(self)));
        }
        self.taken.fetch_sub(1, Relaxed);
        if !self.has_warned.swap(true, Relaxed) {
            tracing::warn!(
                "{} clients are connected, and the limit on open files ({}) leaves no room for more beside storage, other \
                 nodes and health checks: refusing new clients. Raise the limit (`ulimit -n`, in systemd `LimitNOFILE=`), \
                 or find the client that does not close its connections",
                self.max,
                self.limit
            );
        }
        None
    }
}

impl Drop for DescriptorPermit {
    fn drop(&mut self) {
        if self.0.taken.fetch_sub(1, Relaxed) <= self.0.max / 2 {
            self.0.has_warned.store(false, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_peers_and_health_keep_their_part_of_a_low_limit() {
        let shares = |limit, shards, files| {
            let DescriptorShares { files_of_shard, clients, backlog } =
                DescriptorShares::of(limit, shards, files);
            (files_of_shard, clients, backlog)
        };
        assert_eq!(shares(1024, 1, 512), (256, 512, 128));
        assert_eq!(shares(1024, 2, 1024), (128, 512, 64));
        assert_eq!(shares(1024, 1, 100), (256, 668, 128), "what storage does not want is for clients");
        assert_eq!(shares(1 << 20, 4, 2048), (1 << 16, (1 << 20) - 2048 - 9 * 4096, 4096));
        assert_eq!(shares(64, 4, 2048), (16, 16, 16));
    }

    #[test]
    fn files_borrow_only_what_leaves_half_of_the_places_to_clients() {
        let permits = Arc::new(DescriptorPermits::new(
            DescriptorShares { files_of_shard: 0, clients: 10, backlog: 1 },
            20,
        ));
        let _client = permits.take();
        let lent = Vec::from_iter(std::iter::from_fn(|| permits.lend()));
        let clients = Vec::from_iter(std::iter::from_fn(|| permits.take()));
        assert_eq!((lent.len(), clients.len()), (4, 5));
    }

    #[test]
    fn a_place_is_taken_once_and_free_again_when_it_is_dropped() {
        let permits = Arc::new(DescriptorPermits::new(
            DescriptorShares { files_of_shard: 0, clients: 2, backlog: 1 },
            10,
        ));
        let (first, second) = (permits.take(), permits.take());
        assert!(first.is_some() && second.is_some() && permits.take().is_none());
        drop(first);
        assert!(permits.take().is_some());
    }
}
