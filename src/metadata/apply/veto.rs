//! Applies a follower's veto, and the leader's verdict for it (rules R59 and R60 in `shards/README.md`).
//!
//! This module runs on the control core, and is pure and deterministic.

use highwater_shards::ids::PartitionId;
use highwater_shards::repair::{Handover, Veto};

use crate::delta::Delta;
use crate::image::{FeatureLevel, Image, PartitionState};
use crate::request::{Refusal, Why};

impl Image {
    /// Returns what a veto means for the partition's present leader epoch.
    #[doc(hidden)]
    pub fn veto(&self, id: PartitionId) -> Option<Veto> {
        let &(epoch, veto) = self.vetoes.get(&id)?;
        (self.partition(id)?.leader_epoch == epoch).then_some(veto)
    }

    /// Begins a leader epoch in which the leader compares its log with that of the follower that asks.
    pub(super) fn raise_veto(&mut self, request: &Handover, delta: &mut Delta) -> Result<(), Refusal> {
        let (id, (by, _)) = (request.partition, request.to);
        let (state, _) = self.known_partition(id)?;
        // Its own epoch cannot be vetoed again, so no veto loops.
        let is_open = state.leader_epoch == request.leader_epoch
            && state.leader.is_some_and(|leader| leader != by)
            && state.replicas.contains(&by)
            && matches!(self.veto(id), None | Some(Veto::Upheld));
        if !is_open {
            return Err(Refusal::new(
                Why::Conflict,
                format!("partition {id} has changed since node {by} asked"),
            ));
        }
        self.set_feature_level(self.feature_level.max(FeatureLevel::VETO), delta)?;
        let mut new = self.known_partition(id)?.0.clone();
        let veto = if new.recovering { Veto::Overruled } else { Veto::Raised(by) };
        new.leader_epoch.0 += u32::from(veto != Veto::Overruled);
        new.partition_epoch.0 += 1;
        self.vetoes.insert(id, (new.leader_epoch, veto));
        self.put_state(id, new, delta);
        Ok(())
    }

    /// Passes the lead to the replica whose committed records the leader lacks.
    pub(super) fn uphold_veto(&mut self, request: &Handover, delta: &mut Delta) -> Result<(), Refusal> {
        let (id, (to, _)) = (request.partition, request.to);
        if !matches!(self.veto(id), Some(Veto::Raised(_))) {
            return Err(Refusal::new(Why::Conflict, format!("partition {id} has no veto to decide")));
        }
        self.hand_over(request, delta)?;
        // The others were in sync with the wrong log.
        let new = PartitionState { isr: vec![to], elr: Vec::new(), ..self.known_partition(id)?.0.clone() };
        self.vetoes.insert(id, (new.leader_epoch, Veto::Upheld));
        self.put_state(id, new, delta);
        Ok(())
    }
}
