//! The one way in which a replica gives up committed records (rule R56).
//!
//! Its trust falls first, and a checkpoint says so. Records that the other history lacks are then set aside. Both take
//! time, so the callers ask again until the answer is `true`.

use super::core::ReplicationCore;
use crate::ids::Offset;
use crate::log::Slot;
use crate::shard::replicas::ReplicaCore;
use crate::trust::{Doubt, TrustTransition};

/// Returns whether the replica's disk says that it may lack committed records, so that it may give some up.
pub(super) fn ensure_marked_suspect(core: &ReplicationCore, replicas: &mut ReplicaCore, slot: Slot) -> bool {
    // Nobody would ask such a shard how complete its log is.
    if !core.peers.compare_logs() {
        return true;
    }
    let has_changed = replicas.storage.relinquish_below(slot, replicas.partitions[slot].log_end());
    match replicas.partitions[slot].trust.doubt().filter(|_| !has_changed) {
        Some(Doubt::Relinquishing(checkpoint)) if replicas.storage.has_checkpoint(checkpoint) => {
            replicas.change_trust(slot, TrustTransition::Stored);
        }
        Some(Doubt::Relinquishing(_) | Doubt::Refilling) => {}
        _ => replicas.begin_relinquishing(slot),
    }
    replicas.partitions[slot].trust.doubt() == Some(Doubt::Refilling)
}

/// Truncates the log to `end`. Returns whether the journal accepted the truncation.
pub(super) fn cut(core: &ReplicationCore, replicas: &mut ReplicaCore, slot: Slot, end: Offset) -> bool {
    let partition = &replicas.partitions[slot];
    let gives_up = end.max(partition.log_start()) < partition.high_watermark() && core.peers.compare_logs();
    assert!(
        !gives_up || partition.trust.doubt() == Some(Doubt::Refilling),
        "R56: committed records go only once a checkpoint says so"
    );
    if replicas.storage.truncate(core.now, slot, end).is_err() {
        return false;
    }
    replicas.partitions.forget_flushing(slot, end);
    replicas.partitions[slot].cut(end);
    true
}

/// Empties the log, so that the next record gets offset `start`. That offset must not precede the log's current
/// first offset. Returns whether the log changed.
pub(super) fn reset_log(
    core: &ReplicationCore,
    replicas: &mut ReplicaCore,
    slot: Slot,
    start: Offset,
) -> bool {
    let partition = &replicas.partitions[slot];
    // The leader may have had other records at these offsets. If these counted as deleted, their producers' retries
    // would be acknowledged as duplicates (rule R38).
    let committed = partition.high_watermark();
    if committed < start && start <= partition.log_end() && !cut(core, replicas, slot, committed) {
        return false;
    }
    let partition = &replicas.partitions[slot];
    let (log_start, end) = (partition.log_start(), partition.log_end());
    if start > log_start {
        if replicas.storage.advance_start(core.now, slot, start).is_err() {
            return false;
        }
        replicas.partitions[slot].start_at(start);
    }
    if end > start {
        return cut(core, replicas, slot, start);
    }
    // The log is empty now, so the leader epochs of its former records are forgotten.
    replicas.partitions[slot].cut(start);
    start > log_start || end < start
}
