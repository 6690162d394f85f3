//! The one way in which a replica gives up committed records (rule R56).
//!
//! Its trust falls first, and a checkpoint says so. Records that the other history lacks are then set aside. Both take
//! time, so the callers ask again until the answer is `true`.

use super::ShardReplication;
use crate::ids::{LeaderEpoch, Offset};
use crate::log::Slot;
use crate::partition::trust::{ReplicaTrust, TrustTransition};
use crate::shard::replicas::Replicas;

impl ShardReplication {
    /// Returns whether the replica's disk says that it may lack committed records, so that it may give some up.
    pub(super) fn ensure_marked_suspect(&mut self, replicas: &mut Replicas, slot: Slot) -> bool {
        // Nobody would ask such a shard how complete its log is.
        if self.peers.is_empty() {
            return true;
        }
        let has_changed = replicas.storage.relinquish_below(slot, replicas.partitions[slot].log_end());
        match replicas.partitions[slot].trust {
            trust if has_changed && trust.must_catch_up() => {
                let checkpoint = replicas.storage.checkpoint_soon();
                replicas.change_trust(slot, TrustTransition::RelinquishesMore(checkpoint));
            }
            ReplicaTrust::Refilling => {}
            ReplicaTrust::Relinquishing(checkpoint) if replicas.storage.has_checkpoint(checkpoint) => {
                replicas.change_trust(slot, TrustTransition::Stored);
            }
            ReplicaTrust::Relinquishing(_) => {}
            _ => replicas.begin_relinquishing(slot),
        }
        replicas.partitions[slot].trust == ReplicaTrust::Refilling
    }

    /// Returns whether the records from `kept` on may go, which the history of leader epoch `epoch` does not have.
    pub(super) fn may_truncate(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        kept: Offset,
        epoch: LeaderEpoch,
    ) -> bool {
        let partition = &replicas.partitions[slot];
        let kept = kept.max(partition.log_start());
        if kept >= partition.high_watermark() || self.peers.is_empty() {
            return true;
        }
        self.ensure_marked_suspect(replicas, slot)
            && (!replicas.has_committed_from(slot, kept)
                || self.ensure_set_aside(replicas, slot, kept, epoch))
    }

    /// Truncates the log to `end`. Returns whether the journal accepted the truncation.
    pub(super) fn cut(&mut self, replicas: &mut Replicas, slot: Slot, end: Offset) -> bool {
        let partition = &replicas.partitions[slot];
        let gives_up = end.max(partition.log_start()) < partition.high_watermark() && !self.peers.is_empty();
        assert!(
            !gives_up || partition.trust == ReplicaTrust::Refilling,
            "committed records go only after `relinquish`"
        );
        if replicas.storage.truncate(self.now, slot, end).is_err() {
            return false;
        }
        replicas.partitions.forget_flushing(slot, end);
        replicas.partitions[slot].cut(end);
        true
    }
}
