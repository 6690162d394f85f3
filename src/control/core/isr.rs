//! Proposes ISR changes to the metadata log for the partitions that this node leads.
//!
//! This module runs on the control core, does no I/O and reads no clock. It has at most one metadata log entry in
//! flight. Proposals that arrive in the meantime are batched into the next entry. Only the latest proposal per
//! partition is kept.
//!
//! If a proposal is committed, the shard sees the new ISR in its next metadata update. The shard gets a direct reply
//! only if the proposal will definitely not be committed (rule R10 in `shards/README.md`).

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, PartitionId, RegistrationEpoch};
use highwater_shards::mail::{FromControl, IsrChange, IsrRefusal};

use super::outbox::Outbox;
use highwater_metadata::command::{AlterIsr, Command, IsrOfTopic, NewIsr};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Refusal, Why};

/// The ISR changes that this node wants to write to the metadata log.
///
/// Each partition has at most one change queued, and at most one change proposed to Raft but not yet committed.
#[derive(Debug, Default)]
pub(super) struct IsrProposals {
    waiting: BTreeMap<PartitionId, IsrChange>,
    /// The proposals in flight, in the order in which the `AlterIsr` command lists them.
    proposed: Vec<IsrChange>,
}

impl IsrProposals {
    pub fn propose_isr(&mut self, change: IsrChange) {
        let is_newer = |had: &IsrChange| {
            (had.leader_epoch, had.partition_epoch) > (change.leader_epoch, change.partition_epoch)
        };
        if !self.waiting.get(&change.partition).is_some_and(is_newer) {
            self.waiting.insert(change.partition, change);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns an `AlterIsr` command with as many pending proposals as fit into `bytes_max`. A proposal with a stale
    /// leader epoch or partition epoch is dropped without a reply. The shard that made it gets the newer state in a
    /// metadata update.
    pub fn command(
        &mut self,
        node: NodeId,
        epoch: RegistrationEpoch,
        image: &Image,
        bytes_max: usize,
    ) -> Option<Command> {
        assert!(self.proposed.is_empty(), "one proposal is under way at a time");
        let mut alter = AlterIsr { node, epoch, topics: Vec::new() };
        let mut bytes = 22;
        while let Some(first) = self.waiting.first_entry() {
            let isr_proposal = first.get();
            let PartitionId { topic, index } = isr_proposal.partition;
            let is_past = image.partition(isr_proposal.partition).is_none_or(|state| {
                (state.leader_epoch, state.partition_epoch)
                    > (isr_proposal.leader_epoch, isr_proposal.partition_epoch)
            });
            if is_past {
                first.remove();
                continue;
            }
            let new = NewIsr {
                index,
                leader_epoch: isr_proposal.leader_epoch,
                partition_epoch: isr_proposal.partition_epoch,
                isr: isr_proposal.isr.clone(),
            };
            let is_same_topic = alter.topics.last().is_some_and(|last| last.topic == topic);
            bytes += new.weight() + if is_same_topic { 0 } else { IsrOfTopic::WEIGHT };
            if bytes > bytes_max {
                break;
            }
            if !is_same_topic {
                alter.topics.push(IsrOfTopic { topic, partitions: Vec::new() });
            }
            alter.topics.last_mut().expect("one was just pushed").partitions.push(new);
            self.proposed.push(first.remove());
        }
        (!alter.topics.is_empty()).then_some(Command::AlterIsr(alter))
    }

    /// Requeues the proposals in flight after their `AlterIsr` command has failed. Skips any partition that has a newer
    /// pending proposal.
    pub fn on_failed(&mut self) {
        for change in std::mem::take(&mut self.proposed) {
            self.waiting.entry(change.partition).or_insert(change);
        }
    }

    /// Handles the committed results of the proposals in flight.
    pub fn on_altered(&mut self, results: Vec<Result<(), Refusal>>, image: &Image, out: &mut Outbox) {
        let proposed = std::mem::take(&mut self.proposed);
        assert_eq!(proposed.len(), results.len(), "one result for each proposal");
        for (change, result) in proposed.into_iter().zip(results) {
            let Err(refusal) = result else { continue };
            tracing::debug!("ISR change of partition {} refused: {refusal}", change.partition);
            if refusal.why == Why::IneligibleNode
                && let Some(shard) = image.local_shard(change.partition)
            {
                let IsrChange { partition, partition_epoch, .. } = change;
                let refusal = IsrRefusal::Ineligible;
                out.send(shard, FromControl::IsrRefused { partition, partition_epoch, refusal });
            }
        }
    }
}
