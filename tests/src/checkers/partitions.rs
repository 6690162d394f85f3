//! Checks the partition invariants in the metadata after every command: rules R1 and R25-R28 in `shards/README.md`.
//!
//! A log entry may hold several commands. Each command is checked separately, because the rules apply to single
//! transitions. The combined effect of two valid commands may appear to break a rule.

use std::sync::Arc;

use highwater::metadata::command::Entry;
use highwater::metadata::image::{FeatureLevel, Image, PartitionState};
use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex};

use super::{CheckResult, broken};

pub const NAME: &str = "partitions";

/// Checks each command of the entry that has turned `old` into `new`.
///
/// From [`FeatureLevel::REPAIR`] on, elections also compare the replicas' logs, which these rules do not describe.
pub fn check_entry(old: &Image, entry: &Entry, new: &Image) -> CheckResult {
    if new.feature_level >= FeatureLevel::REPAIR {
        return Ok(());
    }
    let mut before = old.clone();
    for command in &entry.commands[..entry.commands.len().saturating_sub(1)] {
        let mut after = before.clone();
        after.try_out(command);
        check(&before, &after)?;
        before = after;
    }
    check(&before, new)
}

/// Checks that the partitions in `new` are valid, and that their transitions from `old` are legal.
fn check(old: &Image, new: &Image) -> CheckResult {
    // An unchanged partition can only become invalid through a change of the nodes.
    let none = Image::default();
    for topic in new.topics_changed_since(if old.nodes == new.nodes { old } else { &none }) {
        let changed = old.topic_by_id(topic.id).filter(|before| !Arc::ptr_eq(before, topic));
        let mut before = changed.into_iter().flat_map(|before| &before.partitions);
        for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
            let id = topic.partition_id(index);
            state_holds(id, state, new)?;
            if let Some(before) = before.next() {
                step_holds(id, before, state, new)?;
            }
        }
    }
    Ok(())
}

fn state_holds(id: PartitionId, state: &PartitionState, image: &Image) -> CheckResult {
    let wrong = |what: &str| Err(broken(NAME, format!("{id} {what} at {}: {state:?}", image.revision)));
    let held = |nodes: &[NodeId]| nodes.iter().all(|node| state.replicas.contains(node));
    if ![&state.isr, &state.elr, &state.adding, &state.removing].iter().all(|nodes| held(nodes)) {
        return wrong("counts on a node that does not hold it");
    }
    if state.isr.iter().any(|node| state.elr.contains(node)) {
        return wrong("has a node that is in sync and only eligible");
    }
    if state.isr.iter().any(|node| !image.serves(*node)) {
        return wrong("has a fenced node in sync");
    }
    match state.leader {
        Some(leader) if !state.isr.contains(&leader) => wrong("is led by a node that is not in sync"),
        None if state.isr.iter().any(|node| image.can_lead(*node)) => {
            wrong("has no leader, and one that could")
        }
        None if state.isr.is_empty() && state.elr.iter().any(|node| image.can_lead(*node)) => {
            wrong("has no leader, and an eligible one")
        }
        _ => Ok(()),
    }
}

fn step_holds(id: PartitionId, old: &PartitionState, new: &PartitionState, image: &Image) -> CheckResult {
    let wrong = |what: &str| Err(broken(NAME, format!("{id} {what}: {old:?} {new:?}")));
    if old == new {
        return Ok(());
    }
    if new.partition_epoch <= old.partition_epoch {
        return wrong("changed within an epoch (R1)");
    }
    let has_left = old.replicas.iter().any(|node| !new.replicas.contains(node));
    if (new.leader != old.leader || has_left) != (new.leader_epoch > old.leader_epoch) {
        return wrong("has another leader epoch than it should (R1)");
    }
    // Whether a node has everything that was acknowledged. A leader
    // must be such a node, unless the partition is recovering.
    let had = |node: &NodeId| old.isr.contains(node) || old.elr.contains(node);
    // A live leader vouches for the replicas that it adds to the ISR, and may leave the ISR by the same change.
    let is_vouched_for = old.leader.is_some_and(|leader| image.serves(leader));
    if let Some(leader) = new.leader
        && new.leader != old.leader
        && !(had(&leader) || is_vouched_for)
        && !new.recovering
    {
        return wrong("is led by a node that may lack acknowledged records (R25)");
    }
    let is_done = !old.adding.is_empty() && new.adding.is_empty() && new.replicas.len() < old.replicas.len();
    let went = old.removing.iter().any(|node| !new.replicas.contains(node));
    let joined = old.adding.iter().all(|node| !new.replicas.contains(node) || new.isr.contains(node));
    if is_done && went && !joined {
        return wrong("gave replicas away before others were in sync");
    }
    Ok(())
}
