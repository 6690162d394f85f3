//! Proposes the requests of this node's leaders to pass their lead on. This module is pure.

use std::collections::BTreeMap;

use highwater_metadata::command::{Command, HANDOVER_WEIGHT};
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_shards::ids::PartitionId;
use highwater_shards::repair::{Handover, HandoverReason};

#[derive(Debug, Default)]
pub(super) struct HandoverProposals {
    /// The requests that are not proposed yet. Shards repeat them, so one that fails is dropped.
    waiting: BTreeMap<PartitionId, Handover>,
}

impl HandoverProposals {
    pub fn propose(&mut self, handover: Handover) {
        self.waiting.insert(handover.partition, handover);
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns a command with as many of the waiting requests as have the first one's reason and fit into `bytes_max`.
    pub fn command(&mut self, image: &Image, bytes_max: usize) -> Option<Command> {
        let reason = self.waiting.first_key_value()?.1.reason;
        let (command, level): (fn(Vec<Handover>) -> Command, _) = match reason {
            HandoverReason::Veto => (Command::RaiseVeto, FeatureLevel::VETO),
            HandoverReason::VetoUpheld => (Command::UpholdVeto, FeatureLevel::VETO),
            HandoverReason::Drained => (Command::PassLead, FeatureLevel::SUCCESSION),
            _ => (Command::HandOver, FeatureLevel::REPAIR),
        };
        let is_known = image.nodes.values().all(|node| node.feature_level >= level);
        let is_current = |handover: &Handover| {
            let state = image.partition(handover.partition);
            is_known && state.is_some_and(|state| state.partition_epoch == handover.partition_epoch)
        };
        let waiting = std::iter::from_fn(|| {
            self.waiting.first_entry().filter(|next| next.get().reason == reason).map(|next| next.remove())
        });
        let all: Vec<Handover> =
            waiting.filter(is_current).take(bytes_max.saturating_sub(4) / HANDOVER_WEIGHT).collect();
        (!all.is_empty()).then(|| command(all))
    }
}
