//! Keeps a node that has taken the id of an earlier one from standing for election in that node's place.
//!
//! Such a node receives the log from its beginning, where the earlier node may be a voter, or the only one. If the leader
//! fell silent just then, the new node could be elected by voters that have long been replaced.

use openraft::async_runtime::WatchReceiver as _;

use super::RaftGroup;
use super::types::{DiskId, StoredMembership};

/// Whether `membership` lists the id `me` with another disk than this node's.
pub(super) fn lists_previous_disk(membership: &StoredMembership, me: u64, disk: DiskId) -> bool {
    membership.membership().get_node(&me).is_some_and(|member| member.disk != disk)
}

/// Switches the election timer off while the log names a predecessor. Ends with the group.
pub(super) async fn guard(group: RaftGroup, me: u64, disk: DiskId) {
    let mut metrics = group.server_metrics();
    loop {
        group.runtime_config().elect(!lists_previous_disk(
            &metrics.borrow_watched().membership_config,
            me,
            disk,
        ));
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
