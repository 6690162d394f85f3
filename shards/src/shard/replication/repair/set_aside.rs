//! Writes committed records to a file before a leader that lacks them has them truncated (rule R60).

use std::ops::Range;

use bytes::Bytes;

use super::super::ShardReplication;
use super::RepairJob;
use super::supplying::{SUPPLY_BYTES, wanted};
use crate::ids::{LeaderEpoch, Offset};
use crate::log::Slot;
use crate::log::storage::ReadFault;
use crate::marks::{self, RareBranch};
use crate::shard::replicas::{RepairRead, Replicas};
use crate::stream::RangeRequest;

impl ShardReplication {
    /// Returns whether the records from `from` on are set aside. If not, it begins that. The history of `epoch` lacks them.
    pub(in super::super) fn ensure_set_aside(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        from: Offset,
        epoch: LeaderEpoch,
    ) -> bool {
        let partition = &replicas.partitions[slot];
        // The high watermark lags, so the records behind it may have been acknowledged too.
        let committed = from..partition.log_end();
        // The file begins with a whole batch, and another history may end within that.
        let covers = |done: &Range<Offset>| done.start <= from && done.end == committed.end;
        if self.repairs.set_aside.get(&slot).is_some_and(covers) {
            self.repairs.set_aside.remove(&slot);
            return true;
        }
        if self.repairs.job.is_none()
            && let Some(folder) = replicas.storage.begin_set_aside(slot, committed.clone(), epoch)
        {
            marks::reach(RareBranch::SetAside);
            self.repairs.job = Some(RepairJob::new(slot, self.now, true));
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

    pub(super) fn read_aside(&mut self, replicas: &mut Replicas, slot: Slot, range: Range<Offset>) {
        let log_end = replicas.partitions[slot].log_end();
        replicas.read_for_repair(slot, range.start..log_end, SUPPLY_BYTES, RepairRead::Aside(range.start));
    }

    pub(super) fn on_aside_read(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        from: Offset,
        result: Result<Vec<Bytes>, ReadFault>,
    ) {
        let job = self.repairs.job.as_mut().filter(|job| job.slot == slot && job.is_aside);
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
                self.supply_empty_batches(replicas, slot, from..resumes.min(to))
            }
            _ => self.supply_empty_batches(replicas, slot, from..to),
        }
    }

    pub(super) fn on_set_aside(
        &mut self,
        replicas: &Replicas,
        slot: Slot,
        range: Range<Offset>,
        is_done: bool,
    ) {
        let Some(partition) = replicas.partitions.get(slot) else { return };
        if is_done {
            self.repairs.counts.set_aside_offsets += range.end.0 - range.start.0;
            self.repairs.set_aside.insert(slot, range.start.max(partition.log_start())..range.end);
        }
    }
}
