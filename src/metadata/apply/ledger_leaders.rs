//! Keeps the lead of each ledger on the node that leads its topic, which saves a queue a hop for each operation.
//!
//! This module runs on the control core, and is pure and deterministic. For a ledger, a preferred election is one of its
//! topic's leader. A ledger that an operator has given another first replica than its topic's is elected like any partition.

use std::collections::BTreeSet;

use highwater_shards::ids::{NodeId, PartitionId};

use crate::command::{Command, Entry};
use crate::delta::Delta;
use crate::image::{FeatureLevel, Image};
use crate::queues::topic_of_ledger;

impl Image {
    /// Returns the node that leads or is about to lead the topic's partition, if `id` is a ledger's that follows it.
    pub(super) fn followed_leader(&self, id: PartitionId) -> Option<NodeId> {
        let ledger =
            self.topic_by_id(id.topic).filter(|_| self.feature_level >= FeatureLevel::QUEUE_TOPICS)?;
        let of_topic = PartitionId { topic: topic_of_ledger(&ledger.name)?, ..id };
        let (own, state) = (ledger.partition(id.index)?, self.partition(of_topic)?);
        if own.replicas.first() != state.replicas.first() {
            return None;
        }
        self.planned(of_topic, state).map_or(state.leader, |planned| planned.leader)
    }

    /// Returns the node that a preferred election aims at.
    #[doc(hidden)]
    pub fn preferred_leader(&self, id: PartitionId) -> Option<NodeId> {
        self.followed_leader(id).or_else(|| self.partition(id)?.replicas.first().copied())
    }

    /// Whether a ledger is led by another node than its topic, although the topic's leader has it in sync.
    pub(super) fn is_ledger_apart(&self, id: PartitionId) -> bool {
        self.followed_leader(id)
            .zip(self.partition(id))
            .is_some_and(|(leader, state)| state.leader != Some(leader) && state.isr.contains(&leader))
    }

    /// Asks for an election in the ledgers that `entry` has left apart from their topics.
    pub(super) fn align_ledger_leaders(&mut self, entry: &Entry, delta: &mut Delta) {
        if self.share_groups.is_empty() || self.feature_level < FeatureLevel::QUEUE_TOPICS {
            return;
        }
        let (changed, mut ledgers) = (Vec::from_iter(delta.changed.iter().copied()), BTreeSet::new());
        for some in changed.chunk_by(|a, b| a.topic == b.topic) {
            let topic = self.ledger_of(some[0].topic).map_or(some[0].topic, |ledger| ledger.id);
            let all = some.iter().map(|id| PartitionId { topic, ..*id });
            ledgers.extend(all.filter(|id| self.is_ledger_apart(*id) || self.awaits_preferred_leader(*id)));
        }
        // A leader that has given up a damaged log needs time to repair it. The controller's periodic scan brings it back.
        for command in &entry.commands {
            if let Command::HandOver(all) | Command::UpholdVeto(all) = command {
                all.iter().for_each(|handover| _ = ledgers.remove(&handover.partition));
            }
        }
        // As changed partitions, they reach their leaders, and elections that are no longer needed are forgotten.
        delta.changed.extend(&ledgers);
        self.preferred_elections.extend(ledgers);
    }
}
