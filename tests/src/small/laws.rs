//! What a small world promises, and when its faults exceed what its settings survive.

use std::hash::{Hash, Hasher};

use highwater::metadata::image::Image;
use highwater::metadata::topic_config::{TopicDefaults, partition_config};
use highwater_shards::ids::{LeaderEpoch, Offset};
use highwater_shards::mail::{Answer, Assignment};
use highwater_shards::quorum::Quorum;
use highwater_shards::shard::history::ReplicaHistory;

use super::cluster::{NODES, PARTITION};
use super::script::{Damage, Settings};
use crate::checkers::causes::{CauseChecker, PartitionFacts};
use crate::checkers::{CheckResult, broken, committed, deletions, truncation};
use crate::net::node_id;
use crate::records::ServedBatch;

#[derive(Clone, Debug, Default)]
pub struct Laws {
    causes: CauseChecker,
    metadata: Option<(Assignment, Option<Quorum>)>,
    /// The members of the ISR and the ELR, or the last leader.
    holders: Vec<usize>,
    pub settings: Settings,
    /// A setting is on here if it ever was.
    weakest: Settings,
    /// The only node that may be damaged.
    pub victim: Option<usize>,
    /// The damage that the victim has started with, until it is proven again.
    pub damage: Option<Damage>,
    has_flipped_bits: bool,
    /// Whether a bit has flipped in a record that was not committed, so that no other replica need have it.
    has_flipped_only_copy: bool,
    /// Whether an older segment may have taken the place of such a record.
    has_replaced_only_copy: bool,
    /// Whether the faults exceed what the settings survive, so that nothing is promised.
    pub is_beyond_budget: bool,
    /// The end of the records that were committed when all disks last kept up.
    flushed: Offset,
    /// Whether a crash under `replicated` has taken what was not flushed. Only the records below `flushed` are promised then.
    has_lost_memory: bool,
    /// The highest log start that a client has asked for.
    asked_start: Offset,
    /// The highest log start that a large enough ISR has answered for.
    answered_start: Offset,
}

impl Laws {
    pub fn on_settings(&mut self, settings: Settings) {
        self.settings = settings;
        self.weakest.is_replicated |= settings.is_replicated;
        self.weakest.by_quorum |= settings.by_quorum;
        self.weakest.has_min_of_one |= settings.has_min_of_one;
    }

    pub fn on_metadata(&mut self, image: &Image) {
        let Some((state, topic)) = image.partition(PARTITION).zip(image.topic_by_id(PARTITION.topic)) else {
            return;
        };
        let assignment = Assignment {
            partition: PARTITION,
            leader: state.leader,
            leader_epoch: state.leader_epoch,
            partition_epoch: state.partition_epoch,
            replicas: state.replicas.clone(),
            isr: state.isr.clone(),
            config: partition_config(topic, image, &TopicDefaults::default()),
        };
        self.metadata = Some((assignment, image.quorum(PARTITION)));
        let last_leader = state.last_leader.filter(|_| state.elr.is_empty());
        let holds =
            |node| state.isr.contains(&node) || state.elr.contains(&node) || last_leader == Some(node);
        self.holders = NODES.into_iter().filter(|&node| holds(node_id(node))).collect();
        let is_damaged = self.damage.is_some() || self.has_flipped_bits;
        self.is_beyond_budget |= (is_damaged && self.depends_on_victim()) || self.has_lost_its_quorum();
    }

    /// Whether all nodes of the quorum that had a record have crashed under `replicated`. They are no holders then (rule R27).
    fn has_lost_its_quorum(&self) -> bool {
        let Some(last) = self.promised_end().0.checked_sub(1).map(Offset) else { return false };
        let has_last = |&node: &usize| {
            self.causes.last_seen(node_id(node)).is_some_and(|(log, epochs, _)| {
                last < log.log_start
                    || (last < log.log_end && epochs.epoch_of(last) == self.promised_epoch(last))
            })
        };
        self.weakest.is_replicated && self.weakest.by_quorum && !self.holders.iter().any(has_last)
    }

    /// With `fsync` and a minimum of two, the rules themselves have to keep a second copy.
    fn depends_on_victim(&self) -> bool {
        let is_weak = self.weakest.is_replicated || self.weakest.has_min_of_one;
        let has_one_copy =
            self.metadata.iter().flat_map(|(_, quorum)| quorum).any(|quorum| quorum.assured < 2);
        // Only where a commit takes two replicas can a leader tell that its hole was not committed (rule R43).
        let must_keep_hole = self.has_flipped_only_copy && self.weakest.has_min_of_one;
        must_keep_hole
            || (is_weak && (has_one_copy || self.holders.iter().all(|&node| Some(node) == self.victim)))
    }

    /// Whether a leader may rightly wait for an operator at a hole, since it cannot tell that nothing there was committed.
    pub fn may_keep_hole(&self) -> bool {
        self.has_replaced_only_copy && self.settings.has_min_of_one
    }

    pub fn on_damage(&mut self, node: usize, damage: Damage) {
        self.victim = Some(node);
        let end = self.causes.last_seen(node_id(node)).map(|(offsets, ..)| offsets.log_end);
        self.has_replaced_only_copy |= damage == Damage::OlderSegments && end > Some(self.promised_end());
        // An older disk stays one, whatever else happens to it.
        self.damage = self.damage.filter(|&before| before == Damage::OlderDisk).or(Some(damage));
        self.is_beyond_budget |= self.depends_on_victim();
    }

    pub fn on_flip(&mut self, node: usize, offset: Offset) {
        (self.victim, self.has_flipped_bits) = (Some(node), true);
        self.has_flipped_only_copy |= self.promised_end() <= offset;
        self.is_beyond_budget |= self.depends_on_victim();
    }

    pub fn on_crash(&mut self, replica: Option<ReplicaHistory<'_>>) {
        let is_unflushed = replica.is_some_and(|it| {
            it.offsets.flushed_end < it.offsets.log_end || it.mark.is_some_and(|(_, is_flushed)| !is_flushed)
        });
        self.has_lost_memory |= self.weakest.is_replicated && is_unflushed;
    }

    pub fn on_all_flushed(&mut self) {
        if !self.has_lost_memory {
            self.flushed = self.committed_end();
        }
    }

    pub fn on_deletion_asked(&mut self, before: Offset) {
        self.asked_start = self.asked_start.max(before);
    }

    /// As in Kafka, an ISR below its minimum promises nothing by its answer to a deletion.
    pub fn on_answer(&mut self, answer: &Answer) {
        if let (Answer::Deleted(Ok(start)), Some((assignment, _))) = (answer, &self.metadata)
            && assignment.isr.len() >= assignment.config.isr_min as usize
        {
            self.answered_start = self.answered_start.max(*start);
        }
    }

    fn committed_end(&self) -> Offset {
        self.causes.history().last().map_or(Offset::ZERO, |(span, _)| span.end)
    }

    /// Returns the end of the records that must never be lost.
    pub fn promised_end(&self) -> Offset {
        if self.has_lost_memory { self.flushed } else { self.committed_end() }
    }

    fn promised_epoch(&self, offset: Offset) -> Option<LeaderEpoch> {
        let span = self.causes.history().iter().find(|(span, _)| span.contains(&offset));
        span.filter(|_| offset < self.promised_end()).map(|&(_, epoch)| epoch)
    }

    pub fn on_look(&mut self, node: usize, incarnation: u32, replica: &ReplicaHistory<'_>) -> CheckResult {
        if self.victim == Some(node) && replica.is_proven && !replica.is_rebuilt {
            self.damage = None;
        }
        let Some((assignment, quorum)) = self.metadata.as_ref().filter(|_| !self.is_beyond_budget) else {
            return Ok(());
        };
        let (id, offsets) = (node_id(node), replica.offsets);
        let leads = offsets.leads == Some(assignment.leader_epoch);
        if offsets.log_start > self.asked_start || (leads && offsets.log_start < self.answered_start) {
            let what = format!(
                "a log starts at the wrong offset: that of node {id} at {}, where {} was asked for and {} answered",
                offsets.log_start, self.asked_start, self.answered_start
            );
            return Err(broken(deletions::NAME, what));
        }
        if self.has_lost_memory {
            return Ok(());
        }
        let first_gone = offsets.log_end;
        if let Some((before, epochs, _)) = self.causes.last_seen(id).filter(|_| self.victim != Some(node))
            && (before.log_start..before.flushed_end).contains(&first_gone)
            && self.promised_epoch(first_gone).is_some_and(|epoch| epochs.epoch_of(first_gone) == Some(epoch))
        {
            let what =
                format!("a sound replica truncates a committed record: node {id} at offset {first_gone}");
            return Err(broken(truncation::NAME, what));
        }
        let facts = PartitionFacts { assignment, quorum: quorum.as_ref(), victim: self.victim.map(node_id) };
        self.causes.on_look(&facts, id, incarnation, replica)
    }

    /// Checks the batch that a consumer gets for `offset`. An offset is given out once in an epoch.
    pub fn on_served(&self, node: usize, offset: Offset, batch: &ServedBatch) -> CheckResult {
        let is_other = |epoch: LeaderEpoch| epoch.wire() != batch.leader_epoch;
        if batch.base_offset > offset.0 || self.promised_epoch(offset).is_some_and(is_other) {
            let what = format!(
                "a wrong record is served: node {} has {batch:?} for offset {offset}, where one of {:?} is committed",
                node_id(node),
                self.promised_epoch(offset)
            );
            return Err(broken(committed::AGREEMENT, what));
        }
        Ok(())
    }

    /// Adds what the laws know to the fingerprint of a state. That includes the logs of the nodes that are down.
    pub fn hash(&self, hasher: &mut impl Hasher) {
        (self.settings, self.weakest, self.victim, self.damage, self.has_flipped_bits, self.has_lost_memory)
            .hash(hasher);
        (
            self.has_flipped_only_copy,
            self.has_replaced_only_copy,
            self.flushed,
            self.asked_start,
            self.answered_start,
            self.causes.history(),
        )
            .hash(hasher);
        format!("{:?}", self.metadata.as_ref().map(|(_, quorum)| quorum)).hash(hasher);
        format!("{:?}", NODES.map(|node| self.causes.last_seen(node_id(node)))).hash(hasher);
    }
}
