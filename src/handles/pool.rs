//! The connections to one node that the handles of an engine take turns on.
//!
//! Responses come in the order of their requests. So a connection has one tenant at a time, for as long as that has
//! requests in flight: one handle, or if many handles are busy, one partition. Only when even those connections are
//! used up do strangers share one, and then one that has answered lately.

#![expect(clippy::disallowed_types, reason = "driver: neither a shard nor a `try_` call takes these locks")]

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};
use highwater_shards::mail::Acks;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use super::connection::PipelinedConnection;

/// So many connections to a node may each belong to a handle, and so many there are at most.
const OF_HANDLES_MAX: usize = 16;
const CONNECTIONS_MAX: usize = 48;
/// A connection that has not answered for so long gets no stranger's request.
const STALLED_AFTER: Duration = Duration::from_millis(100);
/// A dial that has lacked descriptors explains the failures of this long after it.
const SHORTAGE_LASTS: Duration = Duration::from_secs(10);

pub(super) const NO_DESCRIPTORS: &str = "the process has no file descriptor for another connection: raise the limit on \
                                         open files (`ulimit -n`, in systemd `LimitNOFILE=`)";

/// The pools of one engine. Each closes its connections when its last handle is dropped.
#[derive(Default)]
pub struct Pools {
    by_node: Mutex<LiteMap<NodeId, Weak<Pool>>>,
    pub(super) shortage: Arc<DescriptorShortage>,
}

impl Pools {
    pub(super) fn of(&self, node: NodeId) -> Arc<Pool> {
        let mut pools = self.by_node.lock().unwrap_or_else(PoisonError::into_inner);
        let pool = pools.get(&node).and_then(Weak::upgrade).unwrap_or_default();
        pools.insert(node, Arc::downgrade(&pool));
        pool
    }
}

#[derive(Default)]
pub(super) struct DescriptorShortage {
    until_ns: AtomicU64,
}

impl DescriptorShortage {
    pub fn note(&self, now: Instant) {
        if self.until_ns.swap((now + SHORTAGE_LASTS).as_nanos(), Ordering::Relaxed) <= now.as_nanos() {
            highwater_base::warn!("{NO_DESCRIPTORS}");
        }
    }

    pub fn lasts(&self, now: Instant) -> bool {
        now.as_nanos() < self.until_ns.load(Ordering::Relaxed)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tenant {
    Handle(u64),
    /// The appends with these `Acks`, or else the reads and lookups.
    Partition(TopicId, PartitionIndex, Option<Acks>),
}

#[derive(Default)]
pub(super) struct Pool {
    connections: Mutex<Vec<(Tenant, Arc<Pooled>)>>,
    handles: AtomicU64,
}

struct Pooled {
    connection: PipelinedConnection,
    /// When it last got a tenant or an answer.
    moved_at_ns: AtomicU64,
}

impl Drop for Pooled {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// One handle's use of a connection.
pub(super) struct Lease(Arc<Pooled>);

impl Lease {
    pub fn connection(&self) -> &PipelinedConnection {
        &self.0.connection
    }

    pub fn on_moved(&self, now: Instant) {
        self.0.moved_at_ns.store(now.as_nanos(), Ordering::Relaxed);
    }
}

impl Pool {
    fn lock(&self) -> MutexGuard<'_, Vec<(Tenant, Arc<Pooled>)>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn new_handle(&self) -> Tenant {
        Tenant::Handle(self.handles.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns a connection, and whether it is for `handle` rather than for `partition`.
    pub fn lease(
        &self,
        now: Instant,
        [handle, partition]: [Tenant; 2],
        open: impl FnOnce() -> PipelinedConnection,
    ) -> (Lease, bool) {
        // A quota's pause stays with the tenant that has caused it.
        let is_busy = |of: &Arc<Pooled>| Arc::strong_count(of) > 1 || of.connection.is_paused(now);
        let mut all = self.lock();
        all.retain(|(_, of)| is_busy(of) || of.connection.is_open());
        let of_others =
            all.iter().filter(|(by, of)| matches!(by, Tenant::Handle(_)) && *by != handle && is_busy(of));
        let tenant = if of_others.count() < OF_HANDLES_MAX { handle } else { partition };
        // A node moves a connection to the shard of its partitions, so a tenant gets its last one again.
        let known = all.iter().position(|(by, _)| *by == tenant);
        let place = match known.or_else(|| all.iter().rposition(|(_, of)| !is_busy(of))) {
            Some(place) => place,
            None if all.len() < CONNECTIONS_MAX => {
                all.push((tenant, Arc::new(Pooled { connection: open(), moved_at_ns: 0.into() })));
                all.len() - 1
            }
            None => {
                let rank = |of: &&Arc<Pooled>| {
                    let silence = now.since(Instant::from_nanos(of.moved_at_ns.load(Ordering::Relaxed)));
                    (silence.max(STALLED_AFTER), Arc::strong_count(of))
                };
                let best = all.iter().map(|(_, of)| of).min_by_key(rank).expect("the pool is full");
                return (Lease(Arc::clone(best)), false);
            }
        };
        let (by, pooled) = &mut all[place];
        let (was_busy, lease) = (is_busy(pooled), Lease(Arc::clone(pooled)));
        if !was_busy {
            lease.on_moved(now);
        }
        *by = tenant;
        (lease, tenant == handle)
    }

    /// Gives a connection to nobody else, so that it is closed with its last lease.
    pub fn retire(&self, lease: &Lease) {
        self.lock().retain(|(_, of)| !Arc::ptr_eq(of, &lease.0));
    }

    /// Closes the connection that a handle was the last to use.
    pub fn leave(&self, handle: Tenant) {
        self.lock().retain(|(by, _)| *by != handle);
    }
}
