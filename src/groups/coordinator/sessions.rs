//! Keeps group members from being evicted during a failover.
//!
//! A coordinator suspends session timeouts while it has no leadership lease, and accepts classic heartbeats while it
//! loads its groups. This module does no I/O.

use std::time::Duration;

use highwater_metadata::groups::request::{Caller, GroupError};
use highwater_metadata::slots::slot_of;
use highwater_shards::time::Instant;

use super::Coordinator;

/// How long a node without a leadership lease answers OffsetFetch with `Loading` instead of `NotCoordinator`. After
/// `NotCoordinator`, librdkafka would not consume its new partitions until the next rebalance.
///
/// The time counts from the lease's expiry or the last metadata change, whichever is later.
const LEASE_EXPECTED_FOR: Duration = Duration::from_secs(10);

impl Coordinator {
    /// Sets the time at which this node's leadership lease expires. `None` means that the lease never expires. Call
    /// this after [`Self::set_time`].
    ///
    /// Once the lease has expired, the node refuses heartbeats and may already be deposed. The node therefore suspends
    /// its timers and expires no members. When the lease is renewed, all member deadlines restart, as after a
    /// coordinator failover.
    pub fn set_lease(&mut self, until: Option<Instant>) {
        let had_lease = self.has_lease();
        self.lease_until = until;
        if !had_lease && self.has_lease() {
            // A timer that fires before its group's new deadline is set again.
            self.groups.values_mut().for_each(|known| known.group.restart_deadlines(self.now));
        }
    }

    pub(super) fn has_lease(&self) -> bool {
        self.lease_until.is_none_or(|until| until > self.now)
    }

    /// Checks that this node may answer an OffsetFetch request for the group. `leads` tells whether the node holds a
    /// leadership lease.
    ///
    /// A node without a lease first answers `Loading`. After a grace period it answers `NotCoordinator`, so that
    /// clients look for another coordinator.
    ///
    /// The grace period covers a controller failover, during which members may fetch offsets before the node has a new
    /// lease. librdkafka retries after `Loading`. After `NotCoordinator`, librdkafka would not consume its newly
    /// assigned partitions until the next rebalance.
    pub(super) fn check_fetch(&self, group: &str, leads: bool) -> Result<(), GroupError> {
        let contact = self.lease_until.map_or(self.image_at, |until| until.max(self.image_at));
        if !leads && self.now >= contact + LEASE_EXPECTED_FOR {
            return Err(GroupError::NotCoordinator);
        }
        self.check(group).and(if leads { Ok(()) } else { Err(GroupError::Loading) })
    }

    /// Handles a classic-protocol heartbeat for a group that this node coordinates.
    pub(super) fn heartbeat(&mut self, caller: &Caller) -> Result<(), GroupError> {
        // Sessions start when the first load ends. They keep running while a slot catches up after a failed append.
        if !self.slots[&slot_of(&caller.group, self.slot_count)].was_loaded() {
            return Ok(());
        }
        let known = self.groups.get_mut(&caller.group).ok_or(GroupError::UnknownMember)?;
        known.group.heartbeat(self.now, caller)
    }
}
