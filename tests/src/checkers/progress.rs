//! Decides which partitions must make progress while some nodes stay down: those with a replica that is known to be whole
//! among the others. The run waits for these, so [`super::liveness`] reports one that stays offline.
//!
//! The ISR and the ELR are known to be whole. So is a member of the ISR that restarts while no leader runs, because
//! nothing can have been committed without it. That holds whatever the metadata makes of the restart.

use std::collections::{BTreeMap, BTreeSet};

use highwater::metadata::image::{Image, NodeInfo, PartitionState};
use highwater::metadata::topic_config::{Settings, settings};
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::mail::Durability;

use super::balance::partitions;

#[derive(Debug, Default)]
pub struct ProgressChecker {
    /// The replicas that a restart has taken out of the ISR since a leader last ran.
    returned: BTreeMap<PartitionId, BTreeSet<NodeId>>,
}

fn settings_of(id: PartitionId, image: &Image) -> Settings {
    settings(&image.topic_by_id(id.topic).expect("it has this partition").config, image)
}

/// Whether the partition has a reassignment that must end, although only the nodes for which `is_on` holds are up.
pub fn move_must_end(id: PartitionId, image: &Image, is_on: impl Fn(&NodeId) -> bool + Copy) -> bool {
    let Some(state) = image.partition(id).filter(|state| state.is_reassigned()) else { return false };
    let staying = || state.replicas.iter().filter(|node| !state.removing.contains(node));
    // A move waits rather than drop a copy that the minimum ISR needs (rule R43a).
    let drops_copy = image.has_successions() && state.removing.iter().any(is_on);
    let needed = if drops_copy { settings_of(id, image).isr_min.min(staying().count()) } else { 1 };
    state.adding.iter().all(is_on) && staying().filter(|node| is_on(node)).count() >= needed.max(1)
}

impl ProgressChecker {
    /// Takes the images before and after an entry. `runs` is whether the incarnation that has registered is up.
    pub fn on_entry(&mut self, old: &Image, new: &Image, runs: impl Fn(&NodeInfo) -> bool) {
        let is_led =
            |state: &PartitionState, image: &Image| state.leader.is_some_and(|it| runs(&image.nodes[&it]));
        let epoch = |node: &NodeId, image: &Image| image.nodes.get(node).map(|info| info.epoch);
        for (id, state) in partitions(new) {
            if is_led(state, new) {
                self.returned.remove(&id);
            } else if let Some(before) = old.partition(id).filter(|before| !is_led(before, old))
                && settings_of(id, old).durability == Durability::Fsync
            {
                let restarted = before.isr.iter().filter(|node| epoch(node, old) != epoch(node, new));
                self.returned.entry(id).or_default().extend(restarted);
            }
        }
    }

    /// Whether the partition must take records without the `absent` nodes.
    pub fn is_owed(&self, id: PartitionId, image: &Image, absent: &BTreeSet<NodeId>) -> bool {
        let Some(state) = image.partition(id) else { return false };
        let present = Vec::from_iter(state.replicas.iter().filter(|node| !absent.contains(node)));
        let mut whole =
            state.isr.iter().chain(&state.elr).chain(self.returned.get(&id).into_iter().flatten());
        let needed = settings_of(id, image).isr_min.min(state.replicas.len() - state.adding.len());
        present.len() == state.replicas.len()
            || (present.len() >= needed && whole.any(|node| present.contains(&node)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use highwater::metadata::image::{FeatureLevel, Topic};

    use super::*;

    #[test]
    fn a_move_may_wait_only_if_it_would_drop_a_copy_that_the_minimum_needs() {
        let (id, nodes) = (PartitionId::default(), |ids: &[u32]| ids.iter().copied().map(NodeId).collect());
        for (isr_min, removing, must_end) in
            [("2", &[1][..], false), ("1", &[1], true), ("2", &[3], true), ("2", &[1, 3], true)]
        {
            let (mut image, mut state) = (Image::default(), PartitionState::default());
            (state.replicas, state.removing) = (nodes(&[1, 2, 3]), nodes(removing));
            let config = Arc::new([("min.insync.replicas".into(), isr_min.into())].into());
            image.feature_level = FeatureLevel::HIGHEST;
            image.put_topic(Topic {
                id: id.topic,
                name: "t".into(),
                partitions: [state].into_iter().collect(),
                config,
            });
            assert_eq!(move_must_end(id, &image, |node| node.0 != 3), must_end, "{isr_min} {removing:?}");
        }
    }
}
