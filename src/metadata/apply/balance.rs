//! Applies the planner's moves, and keeps track of the partitions that a person has placed.
//!
//! This module runs on the control core, and is pure and deterministic.

use highwater_shards::ids::{PartitionId, PartitionIndex, TopicId};

use super::unknown;
use crate::balance::{BalanceChange, BalanceMove, MoveReason};
use crate::command::{ElectionKind, NewReplicas};
use crate::delta::Delta;
use crate::image::{FeatureLevel, Image, PartitionState};
use crate::request::{Refusal, Why};

impl Image {
    pub(super) fn change_balance(
        &mut self,
        change: &BalanceChange,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        self.set_feature_level(self.feature_level.max(FeatureLevel::BALANCE), delta)?;
        match change {
            BalanceChange::Enable { by_default } => self.balance.is_on_by_default |= by_default,
            BalanceChange::Pause(is_paused) => self.balance.is_paused = *is_paused,
            BalanceChange::Pin { topic, indexes, is_pinned } => {
                let count = self.topic_by_id(*topic).ok_or_else(|| unknown(*topic))?.partitions.len();
                for index in indexes.clone().take_while(|index| (*index as usize) < count) {
                    let id = PartitionId { topic: *topic, index: PartitionIndex(index) };
                    match is_pinned {
                        true => self.balance.pinned.insert(id),
                        false => self.balance.pinned.remove(&id),
                    };
                }
            }
            BalanceChange::Move(id, new) => self.begin_move(*id, new, delta)?,
        }
        delta.cluster = true;
        Ok(())
    }

    /// Reassigns a partition and its ledger.
    pub(super) fn place(
        &mut self,
        topic: TopicId,
        new: &NewReplicas,
        pins: bool,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        self.reassign(topic, new, delta)?;
        self.move_ledger(topic, new, delta);
        if pins && self.feature_level >= FeatureLevel::BALANCE {
            delta.cluster |= self.balance.pinned.insert(PartitionId { topic, index: new.index }).is_none();
        }
        Ok(())
    }

    fn begin_move(&mut self, id: PartitionId, new: &BalanceMove, delta: &mut Delta) -> Result<(), Refusal> {
        if let Some(decided_for) = new.automatic {
            let is_stale = decided_for != (self.controller_term, self.known_partition(id)?.0.partition_epoch);
            let is_paused = self.balance.is_paused && new.reason != MoveReason::Cancelled;
            let is_pinned = self.balance.pinned.contains(&id) && !new.reason.overrides_pin();
            if is_stale || is_paused || is_pinned {
                return Err(Refusal::new(
                    Why::Conflict,
                    format!("the plan for partition {id} is out of date"),
                ));
            }
        }
        self.place(
            id.topic,
            &NewReplicas { index: id.index, replicas: Some(new.replicas.clone()) },
            false,
            delta,
        )?;
        let ledger = self.ledger_of(id.topic).map(|ledger| ledger.partition_id(id.index));
        for id in ledger.into_iter().chain([id]) {
            if self.partition(id).is_some_and(PartitionState::is_reassigned) {
                self.balance.moves.insert(id, new.clone());
            } else if new.reason != MoveReason::Cancelled {
                // A replica that cannot lead now is elected by the controller's periodic preferred leader scan.
                let _ = self.elect_leader(ElectionKind::Preferred, id, delta);
            }
        }
        Ok(())
    }

    pub(super) fn forget_finished_moves(&mut self, delta: &Delta) {
        for id in delta.changed.iter().chain(&delta.removed) {
            if self.balance.moves.contains_key(id)
                && !self.partition(*id).is_some_and(PartitionState::is_reassigned)
            {
                self.balance.moves.remove(id);
            }
        }
    }
}
