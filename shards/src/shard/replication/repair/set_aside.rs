//! Writes committed records to a file before a leader that lacks them has them truncated (rule R60).

use std::ops::Range;

use bytes::Bytes;

use super::super::core::ReplicationCore;
use super::super::relinquish::ensure_marked_suspect;
use super::super::supplying::wanted;
use super::fetching::supply_empty_batches;
use super::{RepairJob, Repairs};
use crate::ids::{LeaderEpoch, Offset};
use crate::log::Slot;
use crate::log::storage::ReadFault;
use crate::marks::{self, RareBranch};
use crate::shard::replicas::ReplicaCore;
use crate::stream::RangeRequest;

impl Repairs {
    /// Returns whether the records from `kept` on may go, which the history of leader epoch `epoch` does not have.
    pub fn may_truncate(
        &mut self,
        core: &ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
        kept: Offset,
        epoch: LeaderEpoch,
    ) -> bool {
        let partition = &replicas.partitions[slot];
        let kept = kept.max(partition.log_start());
        // A rebuilt log has forgotten its high watermark. If all of it goes, the other replicas may have been emptied.
        let is_emptied_guess = partition.trust.is_rebuilt() && kept == partition.log_start();
        let committed = if is_emptied_guess { partition.log_end() } else { partition.high_watermark() };
        if kept >= committed || !core.peers.compare_logs() {
            return true;
        }
        ensure_marked_suspect(core, replicas, slot)
            && (!replicas.can_read_any(slot, kept..committed)
                || self.ensure_set_aside(core, replicas, slot, kept, epoch))
    }

    /// Returns whether the records from `from` on are set aside. If not, it begins that. The history of `epoch` lacks them.
    fn ensure_set_aside(
        &mut self,
        core: &ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
        from: Offset,
        epoch: LeaderEpoch,
    ) -> bool {
        let partition = &replicas.partitions[slot];
        // The high watermark lags, so the records behind it may have been acknowledged too.
        let committed = from..partition.log_end();
        // The file begins with a whole batch, and another history may end within that.
        let covers = |done: &Range<Offset>| done.start <= from && done.end == committed.end;
        if self.set_aside.get(&slot).is_some_and(covers) {
            self.set_aside.remove(&slot);
            return true;
        }
        if self.job.is_none()
            && let Some(folder) = replicas.storage.begin_set_aside(slot, committed.clone(), epoch)
        {
            marks::reach(RareBranch::SetAside);
            self.set_job(RepairJob::new(slot, core.now, true));
            tracing::error!(
                "{}: the leader lacks committed records; the offsets {} to {} are written to partitions/{folder} before \
                 they are truncated; `highwater log set-aside export` writes them into a topic",
                replicas.named(partition.id),
                committed.start,
                committed.end.0 - 1
            );
        }
        false
    }

    pub fn on_aside_read(
        &mut self,
        replicas: &mut ReplicaCore,
        slot: Slot,
        from: Offset,
        result: Result<Vec<Bytes>, ReadFault>,
    ) {
        let job = self.job.as_mut().filter(|job| job.slot == slot && job.is_aside);
        let Some(fetch) = job.and_then(|job| job.fetch.take_if(|fetch| fetch.range.start == from)) else {
            return;
        };
        let to = fetch.range.end;
        match result {
            Ok(batches) if !batches.is_empty() => {
                let want = RangeRequest { from, to, cleaned: Offset::ZERO, anchor: None };
                if replicas.storage.supply(wanted(&replicas.partitions[slot], want, batches)).is_err() {
                    replicas.storage.cancel_rewrite();
                }
            }
            Err(ReadFault::Hole { to: resumes, .. }) => {
                supply_empty_batches(replicas, slot, from..resumes.min(to))
            }
            // Compaction has left no batch in the range.
            Ok(_) => supply_empty_batches(replicas, slot, from..to),
            // The later records may be sound. The next attempt finds a hole where the segment is damaged.
            Err(_) => replicas.storage.cancel_rewrite(),
        }
    }

    pub(super) fn on_set_aside(
        &mut self,
        replicas: &ReplicaCore,
        slot: Slot,
        range: Range<Offset>,
        is_done: bool,
    ) {
        let Some(partition) = replicas.partitions.get(slot) else { return };
        if is_done {
            self.counts.set_aside_offsets += range.end.0 - range.start.0;
            self.set_aside.insert(slot, range.start.max(partition.log_start())..range.end);
        }
    }
}
