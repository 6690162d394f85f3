//! A local search that evens out replicas or leaderships. This module is pure.
//!
//! Each node has a penalty that grows with the square of its deviations from its share. The search takes the node that
//! deviates most, and makes the move that lowers the sum of the penalties most for its size. Its [`Thresholds`] bring it
//! to rest.

use std::collections::BTreeSet;

use highwater_metadata::balance::{Measure, MoveReason};
use highwater_shards::sort;

use super::model::{BYTES, COUNT, ClusterModel, PartitionWeight, TRAFFIC};
use super::shares;

/// Deviations, as parts of a node's share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thresholds {
    /// The search starts on a node only beyond `start`, and then goes on to `stop`.
    pub start: PartitionWeight,
    pub stop: PartitionWeight,
    /// A move has to help even if the measurements are off by this much.
    noise: PartitionWeight,
}

const STOP: PartitionWeight = [0.06, 0.06, 0.1];
pub(super) const AT_REST: Thresholds =
    Thresholds { start: [0.09, 0.09, 0.2], stop: STOP, noise: [0.02, 0.02, 0.0] };
/// These apply after moves, so that no node is left at the edge of [`AT_REST`].
pub(super) const SETTLING: Thresholds =
    Thresholds { start: [0.075, 0.075, 0.2], stop: STOP, noise: [0.01, 0.01, 0.0] };
/// A smaller share counts as this much, so that a few records or a trickle move nothing.
const SHARE_MIN: PartitionWeight = [16.0 * 1024.0 * 1024.0, 256.0 * 1024.0, 1.0];
/// The factors of the penalty: for any deviation, and for its part beyond [`STOP`].
const PENALTY: PartitionWeight = [1.0, 1.0, 0.3];
const PENALTY_BEYOND: PartitionWeight = [8.0, 8.0, 0.0];
/// Two partitions are exchanged only if one weighs this many times the other. Otherwise a node that cannot get even would
/// trade them whenever their measurements change places.
const EXCHANGE_RATIO_MIN: f64 = 1.15;
/// A smaller gain is an error of rounding.
const GAIN_MIN: f64 = 1e-12;
/// Each step chooses among this many helpful moves with each of this many other nodes.
const CHOICES_MAX: usize = 64;
const PEER_NODES_MAX: usize = 4;
/// Maximum number of moves that one search tries. The next plan goes on from there.
const TRIES_MAX: usize = 10_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BalancedRole {
    Replica,
    Leader,
}

#[derive(Debug)]
pub(super) struct LocalSearch<'a> {
    pub model: &'a mut ClusterModel,
    role: BalancedRole,
    /// The nodes that take part.
    members: Vec<usize>,
    shares: Vec<PartitionWeight>,
    loads: Vec<PartitionWeight>,
    /// The partitions in which each node has the role.
    pub held: Vec<BTreeSet<usize>>,
    noise: PartitionWeight,
    tries: usize,
}

/// One move, or an exchange with the partition `back`.
#[derive(Clone, Copy, Debug)]
struct CandidateMove {
    partition: usize,
    back: Option<usize>,
    from: usize,
    to: usize,
}

fn penalty(measure: usize, deviation: f64) -> f64 {
    let beyond = (deviation.abs() - STOP[measure]).max(0.0);
    PENALTY[measure] * deviation * deviation + PENALTY_BEYOND[measure] * beyond * beyond
}

impl<'a> LocalSearch<'a> {
    pub fn new(model: &'a mut ClusterModel, role: BalancedRole) -> Self {
        let members = model
            .open_nodes()
            .filter(|node| role == BalancedRole::Replica || model.nodes[*node].may_lead)
            .collect();
        let (loads, held) = (vec![[0.0; 3]; model.nodes.len()], vec![BTreeSet::new(); model.nodes.len()]);
        let mut search =
            Self { model, role, members, shares: Vec::new(), loads, held, noise: SETTLING.noise, tries: 0 };
        for partition in 0..search.model.partitions.len() {
            let replicas = search.model.partitions[partition].replicas.clone();
            for node in replicas.into_iter().take(if role == BalancedRole::Leader { 1 } else { usize::MAX }) {
                search.count(partition, node, true);
            }
        }
        let Self { members, loads, .. } = &search;
        let mean =
            |measure: usize| members.iter().map(|node| loads[*node][measure] / members.len() as f64).sum();
        search.shares = match role {
            BalancedRole::Replica => shares::of_replicas(search.model),
            BalancedRole::Leader => vec![std::array::from_fn(mean); loads.len()],
        };
        search
    }

    fn weight(&self, partition: usize) -> PartitionWeight {
        let [bytes, traffic, count] = self.model.partitions[partition].weight;
        [if self.role == BalancedRole::Replica { bytes } else { 0.0 }, traffic, count]
    }

    fn count(&mut self, partition: usize, node: usize, is_held: bool) {
        let weight = self.weight(partition);
        for (load, weight) in self.loads[node].iter_mut().zip(weight) {
            *load += if is_held { weight } else { -weight };
        }
        let is_news =
            if is_held { self.held[node].insert(partition) } else { self.held[node].remove(&partition) };
        assert!(is_news, "a partition counts once for a node");
    }

    /// Passes the role on. Replicas can also be added and dropped.
    pub fn shift(&mut self, partition: usize, from: Option<usize>, to: Option<usize>, reason: MoveReason) {
        from.into_iter().for_each(|from| self.count(partition, from, false));
        to.into_iter().for_each(|to| self.count(partition, to, true));
        if self.role == BalancedRole::Replica {
            return self.model.shift(partition, from, to, reason);
        }
        let partition = &mut self.model.partitions[partition];
        let at = partition.replicas.iter().position(|node| Some(*node) == to).expect("a replica leads");
        partition.replicas.swap(0, at);
        partition.reason.get_or_insert(reason);
    }

    fn unit(&self, node: usize, measure: usize) -> f64 {
        self.shares[node][measure].max(SHARE_MIN[measure])
    }

    fn deviation(&self, node: usize, measure: usize) -> f64 {
        (self.loads[node][measure] - self.shares[node][measure]) / self.unit(node, measure)
    }

    /// Returns how much the node's penalty rises at worst if its load changes by `change`.
    fn penalty_increase(&self, node: usize, measure: usize, change: f64) -> f64 {
        let before = self.deviation(node, measure) + self.noise[measure].copysign(change);
        penalty(measure, before + change / self.unit(node, measure)) - penalty(measure, before)
    }

    /// Returns how much the node's penalty rises if it takes the partition.
    pub fn penalty_for_taking(&self, partition: usize, node: usize) -> f64 {
        self.weight(partition)
            .iter()
            .enumerate()
            .map(|(measure, weight)| self.penalty_increase(node, measure, *weight))
            .sum()
    }

    /// Brings the nodes that deviate by more than `start` to within `stop`, as far as the partitions allow it.
    pub fn even_out(&mut self, Thresholds { start, stop, noise }: Thresholds) {
        // A node leads fewer partitions than it holds, so their errors cancel less.
        self.noise = noise.map(|noise| if self.role == BalancedRole::Leader { 2.0 * noise } else { noise });
        let (mut started, mut stuck, mut has_moved) = (BTreeSet::new(), BTreeSet::new(), false);
        while self.tries < TRIES_MAX {
            let distance = |&(node, measure): &(usize, usize)| self.deviation(node, measure).abs();
            let all =
                self.members.iter().flat_map(|node| [BYTES, TRAFFIC, COUNT].map(|measure| (*node, measure)));
            started.extend(all.filter(|it| distance(it) > start[it.1]));
            let open = started.difference(&stuck).filter(|it| distance(it) > stop[it.1]);
            let worst = open.max_by(|a, b| penalty(a.1, distance(a)).total_cmp(&penalty(b.1, distance(b))));
            match worst.copied() {
                Some((node, measure)) if self.improve(node, measure) => has_moved = true,
                Some(worst) => drop(stuck.insert(worst)),
                None if std::mem::take(&mut has_moved) => stuck.clear(),
                None => return,
            }
        }
    }

    /// Brings one measure of one node closer to its share. Returns whether that was possible.
    fn improve(&mut self, node: usize, measure: usize) -> bool {
        let deviation = self.deviation(node, measure);
        // An exchange copies twice, so it is the last resort.
        let may_exchange = measure != COUNT && deviation.abs() > SETTLING.start[measure];
        let best = self
            .best(node, measure, false)
            .or_else(|| may_exchange.then(|| self.best(node, measure, true))?);
        let Some(CandidateMove { partition, back, from, to }) = best else { return false };
        let what = match self.role {
            BalancedRole::Replica => [Measure::Bytes, Measure::Traffic, Measure::Replicas][measure],
            BalancedRole::Leader if measure == TRAFFIC => Measure::LeaderTraffic,
            BalancedRole::Leader => Measure::Leaders,
        };
        let reason = if deviation > 0.0 { MoveReason::Above } else { MoveReason::Below }(
            self.model.nodes[node].id,
            what,
        );
        self.shift(partition, Some(from), Some(to), reason);
        back.into_iter().for_each(|back| self.shift(back, Some(to), Some(from), reason));
        true
    }

    fn best(&mut self, node: usize, measure: usize, exchanges: bool) -> Option<CandidateMove> {
        let gives = self.deviation(node, measure) > 0.0;
        let gap = |&(from, to): &(usize, usize)| self.deviation(from, measure) - self.deviation(to, measure);
        let pairs = self.members.iter().map(|&other| if gives { (node, other) } else { (other, node) });
        let mut pairs: Vec<_> = pairs.filter(|pair| gap(pair) > 2.0 * self.noise[measure]).collect();
        sort::by(&mut pairs, |a, b| gap(b).total_cmp(&gap(a)));
        let mut tries = self.members.len();
        let best_of_pair = |(from, to): (usize, usize)| {
            let backs: Vec<_> = match exchanges {
                true => self.movable(to, from).take(CHOICES_MAX).map(Some).collect(),
                false => vec![None],
            };
            let shifts = self.movable(from, to).flat_map(|partition| {
                backs.iter().map(move |&back| CandidateMove { partition, back, from, to })
            });
            let helpful =
                shifts.inspect(|_| tries += 1).filter_map(|shift| Some((self.score(shift, measure)?, shift)));
            helpful.take(CHOICES_MAX).max_by(|a, b| a.0.total_cmp(&b.0))
        };
        let best = pairs
            .into_iter()
            .filter_map(best_of_pair)
            .take(PEER_NODES_MAX)
            .max_by(|a, b| a.0.total_cmp(&b.0));
        self.tries += tries;
        best.map(|(_, shift)| shift)
    }

    /// Returns the partitions whose role can pass between two nodes. Each step begins somewhere else, so that a node
    /// does not get all of one topic.
    fn movable(&self, from: usize, to: usize) -> impl Iterator<Item = usize> {
        let first = self.tries.wrapping_mul(0x9e37_79b9) % self.model.partitions.len().max(1);
        let held = self.held[from].range(first..).chain(self.held[from].range(..first));
        held.copied().filter(move |&at| match (self.role, &self.model.partitions[at]) {
            (BalancedRole::Replica, _) => self.model.may_move(at, from, to),
            (BalancedRole::Leader, partition) => {
                partition.is_movable && partition.replicas.contains(&to) && self.model.can_serve(at, to)
            }
        })
    }

    /// Returns a shift's gain for its size, if it helps both `measure` and the whole.
    fn score(
        &self,
        CandidateMove { partition, back, from, to }: CandidateMove,
        measure: usize,
    ) -> Option<f64> {
        let (there, returned) = (self.weight(partition), back.map_or([0.0; 3], |back| self.weight(back)));
        if there[measure] < returned[measure] * EXCHANGE_RATIO_MIN {
            return None;
        }
        let gains: PartitionWeight = std::array::from_fn(|measure| {
            let change = there[measure] - returned[measure];
            -self.penalty_increase(from, measure, -change) - self.penalty_increase(to, measure, change)
        });
        let gain: f64 = gains.iter().sum();
        if gains[measure] < GAIN_MIN || gain < GAIN_MIN {
            return None;
        }
        let size = self.size(partition, from) + back.map_or(0.0, |back| self.size(back, to));
        Some(gain / size)
    }

    /// Returns what it costs to take a partition off a node. That is little if the plan has only just put it there.
    fn size(&self, partition: usize, from: usize) -> f64 {
        let parts = self
            .weight(partition)
            .into_iter()
            .enumerate()
            .map(|(measure, weight)| weight / self.unit(from, measure));
        let size = parts.map(|part| part * part).sum::<f64>().sqrt();
        if self.model.partitions[partition].before.contains(&from) { size } else { size / 8.0 }
    }
}
