//! Passes a partition's lead to the replica that its leader names (rules R35 and R41 in `shards/README.md`).
//!
//! This module runs on the control core, and is pure and deterministic.

use highwater_shards::marks::{self, RareBranch};
use highwater_shards::repair::Handover;

use crate::delta::Delta;
use crate::election::Target;
use crate::image::{FeatureLevel, Image, PartitionState};
use crate::request::{Refusal, Why};

impl Image {
    pub(super) fn hand_over(&mut self, handover: &Handover, delta: &mut Delta) -> Result<(), Refusal> {
        self.set_feature_level(self.feature_level.max(FeatureLevel::REPAIR), delta)?;
        let (id, (to, registration)) = (handover.partition, handover.to);
        let former = self.partition_as_asked(handover)?.leader;
        let (old, rules) = self.known_partition(id)?;
        let is_fit = old.leader.is_some()
            && old.replicas.contains(&to)
            && self.nodes.get(&to).is_some_and(|info| info.epoch == registration && info.can_lead());
        let mut new = old.clone();
        if is_fit {
            // A successor from outside the ISR has more than its members, which must catch up with it.
            let isr = if old.isr.contains(&to) {
                old.isr.clone()
            } else {
                marks::reach(RareBranch::HandoverLeavesIsr);
                vec![to]
            };
            let led = PartitionState { leader: Some(to), ..new };
            new = self.settle(id, &led, Target { isr, ..Target::of(old) }, &rules).unwrap_or(led);
            new.leader_epoch.0 = old.leader_epoch.0 + 1;
        } else {
            marks::reach(RareBranch::HandoverRefused);
        }
        // Also after a refusal, the new partition epoch tells the leader that its request can no longer be granted.
        new.partition_epoch.0 = old.partition_epoch.0 + 1;
        self.put_state(id, new, delta);
        self.release_former_leader(id, former, delta);
        let unfit = || Refusal::new(Why::IneligibleNode, format!("node {to} cannot lead partition {id} now"));
        is_fit.then_some(()).ok_or_else(unfit)
    }

    /// Returns the partition that a request is for, unless it has changed since.
    pub(super) fn partition_as_asked(&self, request: &Handover) -> Result<&PartitionState, Refusal> {
        let (state, _) = self.known_partition(request.partition)?;
        if (state.leader_epoch, state.partition_epoch) != (request.leader_epoch, request.partition_epoch) {
            let words = format!("partition {} has changed since its leader asked", request.partition);
            return Err(Refusal::new(Why::Conflict, words));
        }
        Ok(state)
    }
}
