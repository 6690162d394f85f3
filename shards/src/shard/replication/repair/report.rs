//! Tells operators what is damaged, and how far its repair is.

use std::ops::Range;

use super::super::candidacy::Candidacies;
use super::super::leading::Leading;
use super::Repairs;
use crate::ids::{NodeId, Offset};
use crate::log::Slot;
use crate::marks::{self, RareBranch};
use crate::repair::{DAMAGED_LISTED_MAX, DamagedReplica, RepairState, RepairStats};
use crate::shard::replicas::ReplicaCore;
use crate::sort;

/// The most holes of one replica that are reported.
const HOLES_LISTED_MAX: usize = 16;

impl Repairs {
    /// Logs a replica's holes if there are more than the last time.
    pub(super) fn log_damage(&mut self, replicas: &ReplicaCore, slot: Slot) {
        let (Some(repair), Some(damage)) = (self.all.get_mut(&slot), replicas.storage.damage(slot)) else {
            return;
        };
        // Without a checkpoint, each log that has deleted records begins with a hole.
        let holes = &damage.holes[usize::from(damage.is_start_unknown)..];
        let missing = holes.iter().map(|hole| (hole.end.0 - hole.start.0).max(1)).sum();
        if replicas.topics.is_some() && std::mem::replace(&mut repair.logged, missing) < missing {
            marks::reach(RareBranch::HoleFound);
            let ranges = holes.iter().take(HOLES_LISTED_MAX).map(|hole| match hole.is_empty() {
                true => format!("the segment with offset {}", hole.start),
                false => format!("offsets {} to {}", hole.start, hole.end.0 - 1),
            });
            let (name, ranges) =
                (replicas.named(replicas.partitions[slot].id), ranges.collect::<Vec<_>>().join(", "));
            tracing::error!(
                "{name}: damaged or missing on this disk: {ranges}; repairing that from other replicas"
            );
        }
    }

    pub fn stats(&self, leading: &Leading, candidacies: &Candidacies, replicas: &ReplicaCore) -> RepairStats {
        let (checks_left, scrubbed_bytes) = replicas.storage.scrub_progress();
        let mut stats = RepairStats { checks_left, scrubbed_bytes, ..self.counts.clone() };
        let candidates = candidacies.slots();
        let mut slots: Vec<Slot> = replicas.storage.damaged().chain(self.all.keys().copied()).collect();
        let is_rebuilt = |slot: &Slot| replicas.partitions[*slot].trust.is_rebuilt();
        slots.extend(replicas.partitions.taken().filter(is_rebuilt));
        slots.extend(&candidates);
        slots.sort_unstable();
        slots.dedup();
        slots.retain(|&slot| replicas.partitions.get(slot).is_some());
        let is_damaged = |slot: &Slot| {
            replicas.storage.damage(*slot).is_some()
                || is_rebuilt(slot)
                || self.all.contains_key(slot)
                || replicas.is_unrepairable(*slot)
        };
        stats.damaged_replicas = slots.iter().filter(|slot| is_damaged(slot)).count() as u64;
        stats.unrepairable_replicas =
            slots.iter().filter(|&&slot| replicas.is_unrepairable(slot)).count() as u64;
        stats.comparing = candidates.len() as u64;
        sort::by_key(&mut slots, |slot| (!replicas.is_unrepairable(*slot), !is_damaged(slot), *slot));
        stats.replicas = slots
            .into_iter()
            .take(DAMAGED_LISTED_MAX)
            .map(|slot| describe(leading, candidacies, replicas, slot))
            .collect();
        stats
    }
}

pub(in super::super) fn on_unrepairable(replicas: &mut ReplicaCore, slot: Slot, lost: Vec<Range<Offset>>) {
    if std::mem::replace(&mut replicas.partitions[slot].repairability.lost, lost).is_empty() {
        tracing::error!("{}: {}", replicas.named(replicas.partitions[slot].id), replicas.loss(slot));
    }
}

fn describe(
    leading: &Leading,
    candidacies: &Candidacies,
    replicas: &ReplicaCore,
    slot: Slot,
) -> DamagedReplica {
    let (partition, damage) = (&replicas.partitions[slot], replicas.storage.damage(slot));
    let state = match replicas.storage.rewrite_progress() {
        _ if replicas.is_unrepairable(slot) => RepairState::Unrepairable,
        Some((of, percent)) if of == slot => RepairState::Rewriting { percent },
        _ if candidacies.is_candidate(slot) && !candidacies.is_best(slot) => RepairState::Comparing,
        _ if damage.and_then(|damage| damage.hole_from(Offset::ZERO)).is_some() => RepairState::Waiting,
        _ if partition.derived_end().is_some() => RepairState::Rereading,
        _ => RepairState::Waiting,
    };
    let is_heard = |node: &NodeId| {
        leading.log_infos(slot).any(|(of, _)| of.node == *node)
            || candidacies.answers(slot).iter().any(|answer| answer.node == *node)
    };
    let leader =
        partition.follower().map(|follower| follower.leader).filter(|_| state == RepairState::Waiting);
    let waits_for = match state == RepairState::Waiting && replicas.storage.lacks_room_to_repair(slot) {
        true => vec![partition.node],
        false => candidacies.others(slot).filter(|node| !is_heard(node)).chain(leader).collect(),
    };
    let may_lack_end = partition.trust.is_rebuilt() || damage.is_some_and(|damage| damage.is_tail_suspect);
    DamagedReplica {
        partition: partition.id,
        holes: damage.iter().flat_map(|damage| &damage.holes).take(HOLES_LISTED_MAX).cloned().collect(),
        lost_from: may_lack_end.then(|| partition.log_end()),
        state,
        waits_for,
    }
}
