//! Keeps a node that has taken the id of an earlier one from standing for election in that node's place.
//!
//! Such a node receives the log from its beginning, where the earlier node may be a voter, or the only one. If the leader
//! fell silent just then, the new node could be elected by voters that have long been replaced.

use openraft::async_runtime::WatchReceiver as _;

use super::RaftGroup;
use super::types::DiskId;

/// Switches the election timer on, except while the log lists the id `me` with another disk. Ends with the group.
pub(super) async fn guard(group: RaftGroup, me: u64, disk: DiskId) {
    let mut metrics = group.server_metrics();
    loop {
        let listed = metrics.borrow_and_update().membership_config.get_node(&me).map(|member| member.disk);
        let may_stand = listed.is_none_or(|listed| listed == disk);
        // The metrics change with each heartbeat, and setting the switch wakes openraft.
        if group.runtime_config().is_elect_enabled() != may_stand {
            group.runtime_config().elect(may_stand);
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
