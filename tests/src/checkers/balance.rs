//! Checks what the balancer does to the metadata, and what it leaves behind.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater::metadata::balance::{BalanceChange, BalanceMove, MoveReason};
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::{Image, PartitionState};
use highwater_shards::ids::{NodeId, PartitionEpoch, PartitionId, PartitionIndex};
use highwater_shards::time::Instant;

use super::{CheckResult, broken};
use crate::cluster::balancing::BalancingScenario;

pub const NAME: &str = "balancing";
/// Without other faults, this is enough for any one step of a replacement: a plan, a cancellation or a copy.
const STEP_MAX: Duration = Duration::from_millis(600);

#[derive(Debug, Default)]
pub struct BalanceChecker {
    /// When each node that is down went down.
    down_since: BTreeMap<NodeId, Instant>,
    /// The nodes that have been down for long enough to be replaced. A controller may hear of their return late.
    dead: BTreeSet<NodeId>,
    /// The partitions whose replacement is due: their partition epoch, and since when they are due in that epoch.
    due: BTreeMap<PartitionId, (PartitionEpoch, Instant)>,
    /// The moves in progress that have had no leader to copy from. They give up their places, and resume beside others.
    interrupted: BTreeSet<PartitionId>,
    pub moves: u64,
    /// The size of each replica that was moved off a full disk.
    pub reliefs: Vec<u64>,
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
                // A move comes again when its limit changes.
                if matches!(new.reason, MoveReason::DiskFull(_)) && !old.balance.moves.contains_key(id) {
                    self.reliefs.push(run.weight(*id)[0]);
                }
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
            let moving = image.balance.moves.keys().filter(|id| !self.interrupted.contains(id));
            let moving = moving.filter_map(|id| image.partition(*id));
            let arriving = moving.filter(|state| state.adding.contains(node)).count();
            ensure(arriving <= run.balancer.moves_max as usize, says("is one too many at a time"))?;
        }
        Ok(())
    }

    /// Checks that the replicas of dead nodes are replaced as fast as `moves_max` allows, in a run without other faults.
    ///
    /// How long all of them take depends on their number and their destinations, so the bound is on each step. A
    /// partition may stand still only while it has nobody to copy from, or other replacements leave no room for it.
    pub fn check_replacements(
        &mut self,
        now: Instant,
        image: &Image,
        unserved: &BTreeSet<PartitionId>,
        run: &BalancingScenario,
    ) -> CheckResult {
        let has_no_source = |id: PartitionId, state: &PartitionState| {
            state.leader.is_none() || unserved.contains(&id) && lacks_answers(image, id, state)
        };
        self.interrupted.retain(|id| image.balance.moves.contains_key(id));
        let (mut sent, mut received) = (BTreeMap::<NodeId, u32>::new(), BTreeMap::<NodeId, u32>::new());
        for (&id, moving) in &image.balance.moves {
            let state = image.partition(id).expect("it is moving");
            if state.leader.is_none() || unserved.contains(&id) {
                self.interrupted.insert(id);
            }
            if matches!(moving.reason, MoveReason::Dead(_)) && !has_no_source(id, state) {
                state.leader.iter().for_each(|node| *sent.entry(*node).or_default() += 1);
                state.adding.iter().for_each(|node| *received.entry(*node).or_default() += 1);
            }
        }
        let is_full = |moves: &u32| *moves >= run.balancer.moves_max;
        let lacks_room = |state: &PartitionState| {
            state.leader.and_then(|leader| sent.get(&leader)).is_some_and(is_full)
                || received.iter().any(|(node, moves)| is_full(moves) && !state.replicas.contains(node))
        };
        let has_destination = |state: &PartitionState| {
            image.nodes.keys().any(|node| image.is_active(*node) && !state.replicas.contains(node))
        };
        let before = std::mem::take(&mut self.due);
        for (id, state) in partitions(image) {
            if !state.replicas.iter().any(|node| self.dead_for(now, *node, run).is_some())
                || has_no_source(id, state)
                || !state.is_reassigned() && (lacks_room(state) || !has_destination(state))
            {
                continue;
            }
            let known = before.get(&id).filter(|(epoch, _)| *epoch == state.partition_epoch);
            let since = known.map_or(now, |(_, since)| *since);
            ensure(now.since(since) <= STEP_MAX, || {
                format!("a dead node still has {id}, which stands still: {state:?}")
            })?;
            self.due.insert(id, (state.partition_epoch, since));
        }
        Ok(())
    }

    /// Checks that a node which returns with replicas was dead for so long that [`Self::check_replacements`] could fail.
    pub fn check_return(
        &self,
        now: Instant,
        node: NodeId,
        image: &Image,
        run: &BalancingScenario,
    ) -> CheckResult {
        let has_replicas = partitions(image).any(|(_, state)| state.replicas.contains(&node));
        let was_dead = self.dead_for(now, node, run).is_some_and(|time| time > STEP_MAX);
        ensure(was_dead || !has_replicas, || {
            format!("node {node} returns before its replacement was checked")
        })
    }

    /// Returns for how long the node has counted as dead, if it does.
    fn dead_for(&self, now: Instant, node: NodeId, run: &BalancingScenario) -> Option<Duration> {
        now.since(*self.down_since.get(&node)?).checked_sub(run.balancer.dead_after?)
    }
}

/// Whether an election cannot end, because too few of the replicas that may have committed records are up (rule R49).
fn lacks_answers(image: &Image, id: PartitionId, state: &PartitionState) -> bool {
    let up = state.isr.iter().chain(&state.elr).filter(|node| image.is_active(**node)).count();
    image.quorum(id).is_some_and(|quorum| up < quorum.answers_needed(state.isr.len()))
}

/// Checks that racks are apart, and that disks and traffic are within 10 % of the mean. With racks, each of which has a
/// copy of everything, that is the mean of the node's rack. Three nodes may be further off only if no placement is better.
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
        ensure(
            sums[node][measure].abs_diff(mean) * 10 <= mean || is_best_on_three_nodes(image, run),
            || format!("node {node} is uneven: {sums:?}"),
        )?;
    }
    Ok(())
}

/// Whether there are three nodes, and no placement is more even in one measure without being less even in the other.
///
/// Three nodes differ only by the partitions that an operator has shrunk, so no others can make up for a heavy one.
fn is_best_on_three_nodes(image: &Image, run: &BalancingScenario) -> bool {
    let Ok(nodes) = <[NodeId; 3]>::try_from(Vec::from_iter(image.nodes.keys().copied())) else {
        return false;
    };
    let mut actual = [[0; 3]; 2];
    let mut possible = BTreeSet::from([actual]);
    for (id, state) in partitions(image) {
        let (weight, held) = (run.weight(id), nodes.map(|node| u64::from(state.replicas.contains(&node))));
        // On three nodes, each placement of a partition is a rotation of any other.
        let turns = if image.balance.pinned.contains(&id) { 1 } else { 3 };
        let add = |sums: [[u64; 3]; 2], turn: usize| {
            [0, 1].map(|measure| {
                [0, 1, 2].map(|at| sums[measure][at] + weight[measure] * held[(at + turn) % 3])
            })
        };
        actual = add(actual, 0);
        possible =
            possible.into_iter().flat_map(|sums| (0..turns).map(move |turn| add(sums, turn))).collect();
    }
    // All that is within 10 % is equally good.
    let worst = |sums: [u64; 3]| {
        let mean = sums.iter().sum::<u64>() / 3;
        sums.iter().map(|sum| sum.abs_diff(mean)).fold(mean / 10, u64::max)
    };
    let actual = actual.map(worst);
    let mut others = possible.into_iter().map(|sums| sums.map(worst));
    !others.any(|other| other != actual && other[0] <= actual[0] && other[1] <= actual[1])
}

#[cfg(test)]
mod tests {
    use highwater::metadata::command::{CreateTopic, NewReplicas, ReassignTopic, RegisterNode};
    use highwater_shards::ids::{Revision, TopicId};

    use super::*;
    use crate::cluster::balancing::{self, BALANCING_SEEDS};
    use crate::config::Features;

    /// This partition has a sixth of the traffic.
    const HEAVY: u32 = 17;

    fn apply(image: &mut Image, command: Command) {
        image.apply(Revision(image.revision.0 + 1), &Entry { commands: vec![command] });
    }

    /// Checks 24 partitions that are on the nodes 1 to 3, except for those that an operator has `shrunk`.
    fn is_even(nodes: u32, shrunk: &[(u32, &[u32])]) -> bool {
        let config = balancing::of_seed(BALANCING_SEEDS.start + 927_484_356, Features::default());
        let (mut image, topic) = (Image::default(), TopicId(1));
        for node in (1..=nodes).map(NodeId) {
            apply(&mut image, Command::RegisterNode(RegisterNode { node, ..RegisterNode::default() }));
            let epoch = image.nodes[&node].epoch;
            apply(&mut image, Command::UnfenceNode { node, epoch });
        }
        let replicas = vec![Vec::from([1, 2, 3].map(NodeId)); 24];
        let new = CreateTopic { id: topic, name: "t".into(), replicas, ..CreateTopic::default() };
        apply(&mut image, Command::CreateTopics(vec![new]));
        for &(index, to) in shrunk {
            let (index, replicas) = (PartitionIndex(index), Some(to.iter().copied().map(NodeId).collect()));
            let partitions = vec![NewReplicas { index, replicas }];
            apply(&mut image, Command::Reassign(vec![ReassignTopic { topic, partitions }]));
            assert_eq!(image.partition(PartitionId { topic, index }).unwrap().replicas.len(), to.len());
        }
        check_even(&image, &config.balancing.unwrap()).is_ok()
    }

    #[test]
    fn nodes_may_be_uneven_only_if_no_placement_is_better() {
        assert!(is_even(3, &[(HEAVY, &[2, 3])]));
        assert!(is_even(3, &[(HEAVY, &[2])]));
        assert!(is_even(3, &[(HEAVY, &[2, 3]), (5, &[1, 3])]));
        assert!(!is_even(3, &[(HEAVY, &[2, 3]), (5, &[2, 3])]), "another node could lack the second one");
        assert!(!is_even(4, &[(HEAVY, &[2, 3])]), "the fourth node is empty");
    }
}
