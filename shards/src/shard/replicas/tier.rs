//! Passes on the operations that concern a partition's history, and reports what is left to upload.

use std::collections::BTreeSet;

use super::core::ReplicaCore;
use crate::ids::{LeaderEpoch, Offset};
use crate::log::Slot;
use crate::mail::tier::{Backlog, TierJob, TierNotice};
use crate::mail::{Answer, Located, PartitionError, ReplyTo};

#[derive(Debug, Default)]
pub struct TieredReplicas {
    /// The thread that reaches the bucket, once it has reported.
    worker: Option<ReplyTo>,
    /// The tiered replicas, and those that were at the last survey.
    slots: BTreeSet<Slot>,
}

impl TieredReplicas {
    /// Takes a replica's history, in a bucket or in another cluster, from the latest metadata.
    pub fn learn_history(&mut self, core: &mut ReplicaCore, slot: Slot) {
        let partition = &mut core.partitions[slot];
        partition.learn_copy(core.topics.as_ref().and_then(|topics| topics.copy(partition.id)));
        partition.tiered = core.topics.as_ref().and_then(|topics| topics.tiered(partition.id)).map(Box::new);
        if partition.tiered.is_some() {
            self.slots.insert(slot);
            core.storage.check_retention_soon(slot);
        }
    }

    pub fn survey(&mut self, core: &mut ReplicaCore, worker: ReplyTo) {
        let mut all = Vec::new();
        self.slots.retain(|&slot| {
            let Some(partition) = core.partitions.get(slot) else { return false };
            let Some(tiered) = &partition.tiered else { return false };
            let (from, below) = (tiered.end.max(partition.log_start()), partition.last_stable());
            if below > tiered.end {
                let bytes = core.storage.bytes_from(slot, from);
                all.push(Backlog { partition: partition.id, leads: partition.leads(), from, below, bytes });
            }
            true
        });
        self.worker = Some(worker);
        core.answer(worker, Answer::Tier(Box::new(TierNotice::Backlog(all))));
    }

    pub(super) fn pass_on(&self, core: &mut ReplicaCore, to: ReplyTo, slot: Slot, job: TierJob) {
        match self.worker {
            Some(worker) => {
                let notice = TierNotice::Job(to, core.partitions[slot].id, job);
                core.answer(worker, Answer::Tier(Box::new(notice)));
            }
            None => core.answer(to, job.late()),
        }
    }
}

pub(super) fn border(
    core: &ReplicaCore,
    slot: Slot,
    current_epoch: Option<LeaderEpoch>,
    is_local: bool,
) -> Result<Option<Located>, PartitionError> {
    let partition = &core.partitions[slot];
    partition.check_epoch(current_epoch)?;
    let at = |offset, leader_epoch| Located { offset, timestamp_ms: None, leader_epoch };
    if is_local {
        let start = partition.log_start().max(partition.first_offset());
        return Ok(Some(at(start, partition.epoch_of(start))));
    }
    let tiered = partition.tiered.as_ref().filter(|tiered| tiered.start < tiered.end);
    Ok(tiered.map(|tiered| at(Offset(tiered.end.0 - 1), tiered.last_epoch)))
}
