//! Plans and applies the changes that wait for a partition's leader to drain (rules R67 and R68 in `shards/README.md`).
//!
//! This module runs on the control core, and is pure and deterministic. From [`FeatureLevel::SUCCESSION`] on, no command
//! takes the lead from a running leader or drops a replica. What a command would have done follows from the metadata
//! that it leaves, and the leader asks for that with [`Command::PassLead`](crate::command::Command::PassLead).

use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::repair::{Handover, Succession};

use super::partitions::rules;
use crate::delta::Delta;
use crate::election::{Elect, SettleOptions, Target, settle_under};
use crate::image::{FeatureLevel, Image, PartitionState};
use crate::request::{Refusal, Why};

impl Image {
    /// Whether planned changes wait for their partitions' leaders.
    #[doc(hidden)]
    pub fn has_successions(&self) -> bool {
        self.feature_level >= FeatureLevel::SUCCESSION
    }

    /// Returns what the partition's leader has to drain for, if anything.
    #[doc(hidden)]
    pub fn succession(&self, id: PartitionId) -> Option<Succession> {
        let state = self.partition(id).filter(|_| self.has_successions())?;
        let leader = state.leader?;
        let is_stopping = self.nodes.get(&leader)?.stopping;
        // These are no rules of `planned`, because all releases must apply an entry alike.
        let keeps_copies = |new: &PartitionState| !self.drops_needed_copy(id, &new.replicas);
        let planned = self.planned(id, state);
        // A stop cannot wait for a move, and must not leave the lead where it is.
        let lead_only = planned
            .as_ref()
            .filter(|new| is_stopping && (new.leader == state.leader || !keeps_copies(new)))
            .and_then(|_| self.planned_among(id, state, &[false]));
        let move_waits = lead_only.is_some();
        let Some(planned) = lead_only.or(planned.filter(keeps_copies)) else {
            // Replicas that stop with their leader stay eligible, so it takes no records that they would miss.
            let holds = is_stopping && !state.elr.is_empty() && self.quorum(id).is_some();
            return holds.then(|| Succession::new(None, Vec::new(), true));
        };
        let stays =
            |node: &&NodeId| !move_waits && state.is_ready_to_drop() && !state.removing.contains(node);
        let flushes = state.isr.iter().filter(stays).copied().collect();
        let mut succession =
            Succession::new(planned.leader, flushes, is_stopping && planned.leader != state.leader);
        succession.move_waits = move_waits;
        Some(succession)
    }

    /// Whether the partition's leader is to pass the lead to the preferred replica.
    #[doc(hidden)]
    pub fn awaits_preferred_leader(&self, id: PartitionId) -> bool {
        self.preferred_elections.contains(&id)
    }

    /// Returns the state that the partition gets once its leader has drained, if it has another leader or fewer replicas.
    pub(super) fn planned(&self, id: PartitionId, old: &PartitionState) -> Option<PartitionState> {
        // If no replica that stays can lead, the reassignment waits.
        self.planned_among(id, old, &[true, false])
    }

    /// Like [`Self::planned`]. It tries in turn each of `drops`, which says whether a reassignment may end.
    fn planned_among(&self, id: PartitionId, old: &PartitionState, drops: &[bool]) -> Option<PartitionState> {
        let (topic, leader) = (self.topic_by_id(id.topic)?, self.nodes.get(&old.leader?)?);
        let is_asked = self.awaits_preferred_leader(id);
        let is_leaving = leader.stopping || leader.drained || !self.can_serve(leader.id, topic);
        if !(is_asked || is_leaving || old.is_ready_to_drop()) {
            return None;
        }
        let (rules, mut deferring) = (rules(&self.nodes, self.settings_of(topic)), self.settle_options(id));
        let followed = if is_asked { self.followed_leader(id) } else { None };
        if let Some(followed) = followed.filter(|node| !self.is_drained(*node)) {
            deferring.unable.extend(old.replicas.iter().filter(|node| **node != followed));
        }
        drops.iter().find_map(|&drops_replicas| {
            let elect = if is_asked && followed.is_none() { Elect::Preferred } else { Elect::IfNeeded };
            let options = SettleOptions { keeps_leader: false, drops_replicas, ..deferring.clone() };
            let new = settle_under(&options, old, Target { elect, ..Target::of(old) }, &rules)?;
            let is_in_sync = new.leader.is_some_and(|next| old.isr.contains(&next));
            (is_in_sync && new.leader_epoch != old.leader_epoch).then_some(new)
        })
    }

    pub(super) fn pass_lead(&mut self, request: &Handover, delta: &mut Delta) -> Result<(), Refusal> {
        let (id, (to, registration)) = (request.partition, request.to);
        let old = self.partition_as_asked(request)?.clone();
        let is_same_node = self.nodes.get(&to).is_some_and(|info| info.epoch == registration);
        let Some(new) = self.planned(id, &old).filter(|new| is_same_node && new.leader == Some(to)) else {
            // The new partition epoch tells the leader that it may take records again.
            let mut same = old;
            same.partition_epoch.0 += 1;
            self.put_state(id, same, delta);
            return Err(Refusal::new(
                Why::Conflict,
                format!("node {to} is no longer to lead partition {id}"),
            ));
        };
        self.put_state(id, new, delta);
        self.release_former_leader(id, old.leader, delta);
        Ok(())
    }

    /// Takes a stopping node out of the ISR of a partition whose lead it has just passed on.
    pub(super) fn release_former_leader(
        &mut self,
        id: PartitionId,
        former: Option<NodeId>,
        delta: &mut Delta,
    ) {
        let is_stopping = |node: &NodeId| self.nodes.get(node).is_some_and(|info| info.stopping);
        let Some(former) = former.filter(|node| self.has_successions() && is_stopping(node)) else { return };
        if self.partition(id).is_none_or(|state| state.leader == Some(former)) {
            return;
        }
        self.keep_eligible(id, former, |settings| settings.isr_min <= 1);
        let (state, rules) = self.known_partition(id).expect("it was just seen");
        if let Some(new) = self.settle(id, state, Target::of(state).without(former), &rules) {
            self.put_state(id, new, delta);
        }
    }

    /// Forgets the preferred elections that are over, or whose replica has left the ISR.
    pub(super) fn forget_finished_elections(&mut self, delta: &Delta) {
        if self.preferred_elections.is_empty() {
            return;
        }
        for id in delta.changed.iter().chain(&delta.removed) {
            let is_open =
                self.partition(*id).zip(self.preferred_leader(*id)).is_some_and(|(state, preferred)| {
                    state.leader != Some(preferred) && state.isr.contains(&preferred)
                });
            if !is_open {
                self.preferred_elections.remove(id);
            }
        }
    }
}
