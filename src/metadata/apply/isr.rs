//! Applies [`AlterIsr`]: ISR changes that a leader proposes, each accepted or refused on its own (rule R9 in
//! `shards/README.md`).
//!
//! This module runs on the control core, and is pure and deterministic.

use highwater_shards::ids::{PartitionId, TopicId};
use highwater_shards::marks::{self, RareBranch};

use super::quorum::{commit, wanted};
use crate::command::{AlterIsr, NewIsr};
use crate::delta::Delta;
use crate::election::{SettleOptions, Target, settle_under};
use crate::image::{Image, PartitionState};
use crate::request::{Refusal, Why};

impl Image {
    /// Applies the proposed ISR changes. Returns one result per partition, in the order in which `alter` lists them.
    pub(super) fn alter_isr(&mut self, alter: &AlterIsr, delta: &mut Delta) -> Vec<Result<(), Refusal>> {
        let mut results = Vec::new();
        for of in &alter.topics {
            for new in &of.partitions {
                results.push(self.alter_one(alter, of.topic, new, delta));
            }
        }
        results
    }

    fn alter_one(
        &mut self,
        alter: &AlterIsr,
        topic: TopicId,
        isr_proposal: &NewIsr,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let id = PartitionId { topic, index: isr_proposal.index };
        let (old, rules) = self.known_partition(id)?;
        self.check_isr(alter, id, old, isr_proposal)?;
        // A leader that proposes an ISR has recovered.
        let mut spoken = PartitionState { recovering: false, ..old.clone() };
        let (isr, quorum) = (in_order(old, isr_proposal), self.quorum(id));
        // The members have the wanted copies, so no other replica needs to be asked any more (rule R47).
        let confirmed = quorum
            .as_ref()
            .map(|quorum| quorum.wanted_of_proposed(isr.len()))
            .filter(|wanted| wanted.is_none() || isr.len() >= rules.effective_min(old));
        let are_all_whole = self.has_successions()
            && quorum.as_ref().is_some_and(|quorum| quorum.assured >= old.isr.len() + old.elr.len());
        if confirmed == Some(None) && are_all_whole {
            // Nodes that stop together all stay eligible (rule R69). Otherwise rule R26 says who does.
            if !old.elr.is_empty() && !self.is_active(alter.node) {
                let words =
                    format!("node {} is stopping, and does not go on alone with partition {id}", alter.node);
                return Err(Refusal::new(Why::IneligibleNode, words));
            }
        } else if confirmed.is_some() {
            (spoken.isr, spoken.elr) = (isr.clone(), Vec::new());
        } else if quorum.is_some() {
            marks::reach(RareBranch::IsrTooSmallToConfirm);
        }
        let assured = confirmed.unwrap_or(quorum.map(|quorum| quorum.assured));
        let target = Target { isr, ..Target::of(&spoken) };
        let options = SettleOptions { commit: commit(assured), ..self.settle_options(id) };
        let new = settle_under(&options, &spoken, target, &rules).unwrap_or_else(|| {
            // The ISR stays the same, but the leader waits for a new partition epoch.
            let mut same = spoken;
            same.partition_epoch.0 += 1;
            same
        });
        if confirmed.is_some() {
            let of_topic = self.quorum_of(self.topic_by_id(topic).expect("its partition was found"));
            self.set_assured_copies(id, assured, wanted(of_topic, &new));
            self.put_counted(id, new, delta);
        } else {
            self.put_state(id, new, delta);
        }
        Ok(())
    }

    fn check_isr(
        &self,
        alter: &AlterIsr,
        id: PartitionId,
        old: &PartitionState,
        isr_proposal: &NewIsr,
    ) -> Result<(), Refusal> {
        let refuse = |why: Why, words: String| Err(Refusal::new(why, words));
        let sender = alter.node;
        if self.nodes.get(&sender).is_none_or(|info| info.epoch != alter.epoch) {
            return refuse(Why::Conflict, format!("node {sender} registered again since, or was removed"));
        }
        if isr_proposal.leader_epoch > old.leader_epoch || isr_proposal.partition_epoch > old.partition_epoch
        {
            let words = format!(
                "partition {id} is only at leader epoch {} and partition epoch {}: the ISR change names newer ones",
                old.leader_epoch, old.partition_epoch
            );
            return refuse(Why::NoController, words);
        }
        if isr_proposal.leader_epoch < old.leader_epoch {
            let words = format!("partition {id} is already at leader epoch {}", old.leader_epoch);
            return refuse(Why::FencedLeaderEpoch, words);
        }
        if old.leader != Some(sender) {
            return refuse(Why::InvalidRequest, format!("node {sender} does not lead partition {id}"));
        }
        if isr_proposal.partition_epoch < old.partition_epoch {
            let words = format!(
                "partition {id} is already at partition epoch {}, the ISR change was made for {}",
                old.partition_epoch, isr_proposal.partition_epoch
            );
            return refuse(Why::Conflict, words);
        }
        for (at, (node, _)) in isr_proposal.isr.iter().enumerate() {
            if !old.replicas.contains(node)
                || isr_proposal.isr[..at].iter().any(|(earlier, _)| earlier == node)
            {
                let words = format!(
                    "node {node} is in the proposed ISR twice, or is not a replica of partition {id}"
                );
                return refuse(Why::InvalidRequest, words);
            }
        }
        if !isr_proposal.isr.iter().any(|(node, _)| *node == sender) {
            let words = format!("node {sender} leads partition {id}, so it must be in the ISR");
            return refuse(Why::InvalidRequest, words);
        }
        for (node, epoch) in &isr_proposal.isr {
            // A stopping leader keeps the partitions that no one else can lead, and stays in their ISR.
            let eligible = |info: &&std::sync::Arc<_>| is_eligible(info, *epoch, *node == sender);
            if self.nodes.get(node).filter(eligible).is_none() {
                marks::reach(RareBranch::IsrMemberIneligible);
                let words = format!(
                    "node {node} cannot be in the ISR of partition {id}: it is fenced, stopping, removed or registered anew"
                );
                return refuse(Why::IneligibleNode, words);
            }
        }
        Ok(())
    }
}

fn is_eligible(
    info: &crate::image::NodeInfo,
    epoch: highwater_shards::ids::RegistrationEpoch,
    leads: bool,
) -> bool {
    info.epoch == epoch && !info.fenced && (leads || !info.stopping)
}

/// Returns the proposed ISR in the order of the partition's replicas, so that equal sets compare equal.
fn in_order(old: &PartitionState, isr_proposal: &NewIsr) -> Vec<highwater_shards::ids::NodeId> {
    let proposed =
        |node: &highwater_shards::ids::NodeId| isr_proposal.isr.iter().any(|(member, _)| member == node);
    old.replicas.iter().copied().filter(|node| proposed(node)).collect()
}
