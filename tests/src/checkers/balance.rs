//! Checks what the balancer does to the metadata, and what it leaves behind.

use std::collections::{BTreeMap, BTreeSet};

use highwater::metadata::balance::{BalanceChange, BalanceMove, MoveReason};
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::{Image, PartitionState};
use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex};
use highwater_shards::time::Instant;

use super::{CheckResult, broken};
use crate::cluster::balancing::BalancingScenario;
use crate::net::node_id;

pub const NAME: &str = "balancing";

#[derive(Debug, Default)]
pub struct BalanceChecker {
    /// When each node that is down went down.
    down_since: BTreeMap<NodeId, Instant>,
    /// The nodes that have been down for long enough to be replaced. A controller may hear of their return late.
    dead: BTreeSet<NodeId>,
    pub moves: u64,
}

pub fn ensure(holds: bool, what: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(broken(NAME, what())) }
}

pub fn partitions(image: &Image) -> impl Iterator<Item = (PartitionId, &PartitionState)> {
    image
        .topics()
        .flat_map(|topic| (0..).map(|index| topic.partition_id(PartitionIndex(index))).zip(&topic.partitions))
}

fn racks(image: &Image, nodes: &[NodeId]) -> usize {
    BTreeSet::from_iter(nodes.iter().map(|node| image.nodes[node].rack.as_ref().ok_or(node))).len()
}

impl BalanceChecker {
    /// Checks an entry that is about to be applied to `image`.
    pub fn on_entry(
        &mut self,
        now: Instant,
        entry: &Entry,
        image: &Image,
        run: &BalancingScenario,
    ) -> CheckResult {
        let is_long =
            |since: &Instant| run.balancer.dead_after.is_some_and(|after| now.since(*since) >= after);
        self.dead.extend(self.down_since.iter().filter(|(_, since)| is_long(since)).map(|(node, _)| *node));
        let mut image = image.clone();
        for command in &entry.commands {
            let old = image.clone();
            let (delta, _) = image.try_out(command);
            if let Command::Balance(BalanceChange::Move(id, new)) = command
                && delta.changed.contains(id)
            {
                self.moves += 1;
                self.check_move(*id, new, [&old, &image], run)?;
            }
        }
        let down = image.nodes.keys().filter(|node| !image.is_active(**node));
        self.down_since =
            down.map(|node| (*node, self.down_since.get(node).copied().unwrap_or(now))).collect();
        Ok(())
    }

    fn check_move(
        &self,
        id: PartitionId,
        new: &BalanceMove,
        [old, image]: [&Image; 2],
        run: &BalancingScenario,
    ) -> CheckResult {
        let [before, after] = [old, image].map(|image| image.partition(id).expect("it has changed"));
        let says = |what: &'static str| move || format!("{new:?} of {id} {what}: {before:?}");
        let factor = before.replicas.len() - before.adding.len();
        ensure(new.replicas.len() == factor, says("changes the number of replicas"))?;
        ensure(after.isr.len() >= before.isr.len().min(factor), says("drops a replica that is in sync"))?;
        match new.reason {
            MoveReason::Cancelled => return Ok(()),
            // Under other faults, a controller can miss a short return, or learn of it late.
            MoveReason::Dead(node) => {
                ensure(!run.is_calm || self.dead.contains(&node), says("comes too early"))?
            }
            _ => {
                ensure(
                    racks(image, &new.replicas) >= racks(image, &before.replicas),
                    says("gives up a rack"),
                )?;
                ensure(!old.balance.pinned.contains(&id), says("ignores a pin"))?;
            }
        }
        // Under other faults, a move that was without a leader can resume beside the next ones.
        for node in after.adding.iter().filter(|_| run.is_calm) {
            let moving = image.balance.moves.keys().filter_map(|id| image.partition(*id));
            let arriving = moving.filter(|state| state.adding.contains(node)).count();
            ensure(arriving <= run.balancer.moves_max as usize, says("is one too many at a time"))?;
        }
        Ok(())
    }
}

/// Checks that a node which returns from a long absence has been replaced, if enough others were there.
pub fn check_replaced(node: usize, image: &Image) -> CheckResult {
    let is_possible = image.nodes.values().filter(|info| info.is_active()).count() >= 3;
    let held = partitions(image).find(|(_, state)| state.replicas.contains(&node_id(node)));
    ensure(!is_possible || held.is_none(), || format!("a dead node still has {held:?}"))
}

/// Checks that racks are apart, and that disks and traffic are within 10 % of the mean. With racks, each of which has a
/// copy of everything, that is the mean of the node's rack.
pub fn check_even(image: &Image, run: &BalancingScenario) -> CheckResult {
    let mut sums: BTreeMap<NodeId, [u64; 2]> = image.nodes.keys().map(|node| (*node, [0; 2])).collect();
    for (id, state) in partitions(image) {
        let is_spread = racks(image, &state.replicas) >= state.replicas.len().min(3);
        ensure(is_spread || image.balance.pinned.contains(&id), || format!("{id} shares a rack: {state:?}"))?;
        for node in &state.replicas {
            sums.entry(*node)
                .and_modify(|sum| *sum = [0, 1].map(|measure| sum[measure] + run.weight(id)[measure]));
        }
    }
    for (node, measure) in sums.keys().flat_map(|node| [(node, 0), (node, 1)]) {
        let peers = sums.iter().filter(|(other, _)| image.nodes[*other].rack == image.nodes[node].rack);
        let mean = peers.clone().map(|(_, sum)| sum[measure]).sum::<u64>() / peers.count() as u64;
        ensure(sums[node][measure].abs_diff(mean) * 10 <= mean, || {
            format!("node {node} is uneven: {sums:?}")
        })?;
    }
    Ok(())
}
