//! Passes on the operations that concern a partition's history, and reports what is left to upload.

use std::collections::BTreeSet;

use super::Replicas;
use crate::ids::{LeaderEpoch, Offset};
use crate::log::Slot;
use crate::mail::tier::{Backlog, TierJob, TierNotice};
use crate::mail::{Answer, Located, PartitionError, ReplyTo};

#[derive(Debug, Default)]
pub(super) struct TieredReplicas {
    /// The thread that reaches the bucket, once it has reported.
    worker: Option<ReplyTo>,
    /// The tiered replicas, and those that were at the last survey.
    slots: BTreeSet<Slot>,
}

impl Replicas {
    /// Takes a replica's history, in a bucket or in another cluster, from the latest metadata.
    pub fn learn_history(&mut self, slot: Slot) {
        let partition = &mut self.partitions[slot];
        partition.copy = self.topics.as_ref().and_then(|topics| topics.copy(partition.id)).map(Box::new);
        partition.tiered = self.topics.as_ref().and_then(|topics| topics.tiered(partition.id)).map(Box::new);
        if partition.tiered.is_some() {
            self.tier.slots.insert(slot);
            self.storage.check_retention_soon(slot);
        }
    }

    pub fn survey(&mut self, worker: ReplyTo) {
        let mut all = Vec::new();
        self.tier.slots.retain(|&slot| {
            let Some(partition) = self.partitions.get(slot) else { return false };
            let Some(tiered) = &partition.tiered else { return false };
            let (from, below) = (tiered.end.max(partition.log_start()), partition.last_stable());
            if below > tiered.end {
                let bytes = self.storage.bytes_from(slot, from);
                all.push(Backlog { partition: partition.id, leads: partition.leads(), from, below, bytes });
            }
            true
        });
        self.tier.worker = Some(worker);
        self.answer(worker, Answer::Tier(Box::new(TierNotice::Backlog(all))));
    }

    pub(super) fn pass_to_tier(&mut self, to: ReplyTo, slot: Slot, job: TierJob) {
        match self.tier.worker {
            Some(worker) => {
                let notice = TierNotice::Job(to, self.partitions[slot].id, job);
                self.answer(worker, Answer::Tier(Box::new(notice)));
            }
            None => self.answer(to, job.late()),
        }
    }

    pub(super) fn border(
        &self,
        slot: Slot,
        current_epoch: Option<LeaderEpoch>,
        is_local: bool,
    ) -> Result<Option<Located>, PartitionError> {
        let partition = &self.partitions[slot];
        partition.check_epoch(current_epoch)?;
        let at = |offset, leader_epoch| Located { offset, timestamp_ms: None, leader_epoch };
        if is_local {
            let start = partition.log_start().max(partition.first_offset());
            return Ok(Some(at(start, partition.epoch_of(start))));
        }
        let tiered = partition.tiered.as_ref().filter(|tiered| tiered.start < tiered.end);
        Ok(tiered.map(|tiered| at(Offset(tiered.end.0 - 1), tiered.last_epoch)))
    }
}
