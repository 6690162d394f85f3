//! What a follower does about the tombstones that its leader may have removed (rules R40, R57 and R58).

use super::super::core::ReplicationCore;
use super::super::log_lines::LogLineKind;
use super::super::relinquish::{cut, ensure_marked_suspect};
use super::super::repair::Repairs;
use super::{Following, unsubscribe};
use crate::ids::{ConnId, Offset};
use crate::log::Slot;
use crate::marks::{self, RareBranch};
use crate::shard::replicas::ReplicaCore;
use crate::stream::Handle;

impl Following {
    /// Takes the offset below which the leader's log may lack tombstones and markers. Returns whether the subscription
    /// goes on. Otherwise it has ended, and is made again.
    pub(super) fn on_leader_tombstones_removed(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &mut Repairs,
        replicas: &mut ReplicaCore,
        slot: Slot,
        (conn, handle): (ConnId, Handle),
        removed: Offset,
    ) -> bool {
        let (cleaned, partition) = (replicas.storage.cleaned(slot), &mut replicas.partitions[slot]);
        let (start, end) = (partition.log_start(), partition.log_end());
        // The log holds records whose tombstones and markers it would never get.
        let misses_tombstones = start < end && end < removed && partition.removal.applied < removed;
        // The others did not wait for its compaction while it was no replica (rule R39a).
        let was_overtaken =
            partition.is_added && start < end && partition.removal.applied.max(cleaned).max(start) < removed;
        if start == end {
            let has_changed = removed > partition.removal.applied.max(start);
            (partition.removal.removed, partition.removal.applied) = (removed, removed);
            partition.removal.removable = partition.removal.removable.min(removed);
            if has_changed {
                // The marker of a transaction whose records are deleted may be among them.
                partition.forget_derived(start);
                self.checkpoint_tombstone_removal(replicas, slot);
            }
        }
        let removal = &mut replicas.partitions[slot].removal;
        // What was recopied before may hold records that these further tombstones delete.
        if misses_tombstones && removed > removal.removed {
            removal.recopied = Offset::ZERO;
            if repairs.rewriting() == Some(slot) {
                replicas.storage.cancel_rewrite();
            }
        }
        replicas.partitions[slot].removal.on_removed(removed);
        let may_recopy = core.peer_supports(conn, |peer| peer.supports_veto);
        let at_once = if misses_tombstones && !may_recopy || was_overtaken && !misses_tombstones {
            empty_stale_log(core, replicas, slot, removed)
        } else if repairs.set_misses_tombstones(core, slot, misses_tombstones) {
            if misses_tombstones {
                marks::reach(RareBranch::LogEndsStale);
                let name = replicas.named(replicas.partitions[slot].id);
                core.log_event(LogLineKind::Emptied, format_args!(
                    "{name}: copying the log anew, which ends at {end}: the leader may have removed tombstones up to {removed}"
                ));
            }
            // The leader sends no records to a subscription that says it is stale.
            true
        } else if self.awaits_checkpoint(replicas, slot) {
            false
        } else {
            // It acknowledges next, and may then enter the ISR before it hears of that.
            replicas.partitions[slot].is_added = false;
            return true;
        };
        unsubscribe(core, conn, handle);
        self.resubscribe(core, slot, at_once);
        false
    }

    /// Has the follower take no records until a checkpoint says which tombstones they lack.
    fn checkpoint_tombstone_removal(&mut self, replicas: &mut ReplicaCore, slot: Slot) {
        marks::reach(RareBranch::CopyLacksTombstones);
        self.awaited_checkpoints.insert(slot, replicas.storage.checkpoint_soon());
    }

    pub fn awaits_checkpoint(&self, replicas: &ReplicaCore, slot: Slot) -> bool {
        self.awaited_checkpoints
            .get(&slot)
            .is_some_and(|&checkpoint| !replicas.storage.has_checkpoint(checkpoint))
    }

    pub fn forget_awaited_checkpoint(&mut self, slot: Slot) {
        self.awaited_checkpoints.remove(&slot);
    }

    /// Lets a log that ended before removed tombstones take records again, now that it is recopied. Returns `false` if it
    /// must ask again.
    pub fn resume_recopied(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &mut Repairs,
        replicas: &mut ReplicaCore,
        slot: Slot,
    ) -> bool {
        // A crash before the next checkpoint leaves the log empty.
        if !ensure_marked_suspect(core, replicas, slot)
            || !replicas.storage.invalidate_journal_entries(core.now, slot)
        {
            return false;
        }
        marks::reach(RareBranch::StaleLogResumes);
        let removal = &mut replicas.partitions[slot].removal;
        removal.on_applied(removal.removed);
        self.checkpoint_tombstone_removal(replicas, slot);
        repairs.set_misses_tombstones(core, slot, false);
        let (conn, handle) = self.subscription(slot).expect("the log was recopied from its leader");
        unsubscribe(core, conn, handle);
        self.resubscribe(core, slot, false);
        true
    }
}

/// Empties a stale log whose leader would not wait for its recopying. Returns whether it did.
fn empty_stale_log(
    core: &mut ReplicationCore,
    replicas: &mut ReplicaCore,
    slot: Slot,
    removed: Offset,
) -> bool {
    let partition = &replicas.partitions[slot];
    let (id, start, end) = (partition.id, partition.log_start(), partition.log_end());
    if !ensure_marked_suspect(core, replicas, slot) || !cut(core, replicas, slot, start) {
        return false;
    }
    let name = replicas.named(id);
    core.log_event(LogLineKind::Emptied, format_args!(
        "{name}: emptying the log, which ends at {end}: the leader may have removed tombstones up to {removed}"
    ));
    true
}
