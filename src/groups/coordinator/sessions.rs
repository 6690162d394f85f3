//! This module lets group members stay in their groups and keep consuming while the coordinator is unavailable. It does
//! no I/O.

use std::time::Duration;

use highwater_metadata::groups::request::{Caller, GroupError};
use highwater_metadata::groups::slots::slot_of;
use highwater_shards::time::Instant;

use super::Coordinator;

/// How long a node answers OffsetFetch with `Loading` while it has no leadership lease from the controller. After that
/// it answers `NotCoordinator`. The time counts from the lease's expiry or the last metadata change, whichever is
/// later.
const LEASE_EXPECTED_FOR: Duration = Duration::from_secs(10);

impl Coordinator {
    /// Sets the expiry of this node's leadership lease; `None` means no limit. Call it after [`Self::set_time`].
    ///
    /// Without a lease, the node refuses heartbeats and may already be deposed, so it suspends its timers and expires
    /// no members. When the node regains a lease, all member deadlines restart, as after a coordinator failover.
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

    /// Checks that this node may answer an OffsetFetch request for the group. `leads` is false if the node has no
    /// leadership lease. Such a node answers `Loading` for a while (`LEASE_EXPECTED_FOR`). Then it answers
    /// `NotCoordinator`, so that clients look for another coordinator.
    ///
    /// During a controller failover, it is normal for a node to have no lease for a moment. The new controller first
    /// commits pending assignments, and only then grants leases. In between, members get their assignments and fetch
    /// offsets. librdkafka retries if the answer is `Loading`. If the answer were `NotCoordinator`, librdkafka would
    /// not consume its new partitions until the next rebalance.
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
        if !self.slots[&slot_of(&caller.group, self.slot_count)].was_read() {
            return Ok(());
        }
        let known = self.groups.get_mut(&caller.group).ok_or(GroupError::UnknownMember)?;
        known.group.heartbeat(self.now, caller)
    }
}
