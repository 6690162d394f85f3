//! Decides which partitions change shards, from the processor time that the shards have measured. This module is pure.
//!
//! It comes to rest for three reasons. A move must lower the busier of two shards by a margin that noise does not
//! reach. The imbalance must last for two looks. And a partition that has moved rests, twice as long each time.

use std::time::Duration;

use highwater_shards::handoff::Load;
use highwater_shards::ids::{Map, PartitionId, ShardId};
use highwater_shards::sort;
use highwater_shards::time::Instant;

pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A shard that uses less of a core is left alone.
const BUSY_MIN: f64 = 0.2;
/// Two shards are balanced if they differ by less than this part of the busier one's load.
const GAP_MIN: f64 = 1.0 / 3.0;
/// Moves are made only if they take this part off the busier shard.
const GAIN_MIN: f64 = 0.1;
/// The most moves that one look makes for one shard.
const MOVES_MAX: usize = 16;
const COOLDOWN: Duration = Duration::from_secs(60);
const DOUBLINGS_MAX: u32 = 6;

#[derive(Debug)]
pub struct ShardBalancer {
    shards: Vec<ShardUsage>,
    /// Whether the last look found moves too.
    was_uneven: bool,
    /// For each partition that has moved: when its cooldown ends, and how often it has moved.
    cooldowns: Map<PartitionId, (Instant, u32)>,
}

/// What a shard has reported since the last look.
#[derive(Clone, Debug, Default)]
struct ShardUsage {
    /// When the last report came, and its processor time.
    last: Option<(Instant, Duration)>,
    time: Duration,
    busy: Duration,
    work: Map<PartitionId, u64>,
    other: u64,
}

/// A shard's load and that of its partitions, in cores.
#[derive(Clone, Debug, Default)]
struct CpuLoads {
    total: f64,
    partitions: Vec<(PartitionId, f64)>,
}

impl ShardUsage {
    fn take(&mut self) -> CpuLoads {
        let last = self.last;
        let Self { time, busy, work, other, .. } = std::mem::replace(self, Self { last, ..Self::default() });
        let total = if time.is_zero() { 0.0 } else { busy.as_secs_f64() / time.as_secs_f64() };
        let all = (work.values().sum::<u64>() + other).max(1) as f64;
        let mut partitions: Vec<_> =
            work.into_iter().map(|(id, own)| (id, total * own as f64 / all)).collect();
        sort::by(&mut partitions, |one, other| other.1.total_cmp(&one.1).then(one.0.cmp(&other.0)));
        CpuLoads { total, partitions }
    }
}

impl ShardBalancer {
    pub fn new(shards: u16) -> Self {
        Self {
            shards: vec![ShardUsage::default(); shards.into()],
            was_uneven: false,
            cooldowns: Map::default(),
        }
    }

    pub fn on_load(&mut self, now: Instant, shard: ShardId, load: Load) {
        let measured = &mut self.shards[usize::from(shard.0)];
        if let Some((then, busy)) = measured.last.replace((now, load.busy)) {
            measured.time += now - then;
            measured.busy += load.busy.saturating_sub(busy);
            measured.other += load.other;
            load.partitions.into_iter().for_each(|(id, work)| *measured.work.entry(id).or_default() += work);
        }
    }

    /// Notes a move, whoever wanted it. What was measured before it no longer holds.
    pub fn on_moved(&mut self, now: Instant, partition: PartitionId) {
        let (until, moves) = self.cooldowns.entry(partition).or_default();
        (*until, *moves) = (now + COOLDOWN * (1 << DOUBLINGS_MAX.min(*moves)), *moves + 1);
        self.shards.iter_mut().for_each(|measured| drop(measured.take()));
        self.was_uneven = false;
    }

    /// Returns the moves to make. `may` says whether a partition can go from one shard to another.
    pub fn look(
        &mut self,
        now: Instant,
        may: impl Fn(PartitionId, ShardId, ShardId) -> bool,
    ) -> Vec<(PartitionId, ShardId)> {
        self.cooldowns.retain(|_, (until, _)| now < *until + COOLDOWN * (1 << DOUBLINGS_MAX));
        let loads = self.shards.iter_mut().map(ShardUsage::take).collect();
        let is_rested = |id| self.cooldowns.get(&id).is_none_or(|(until, _)| *until <= now);
        let moves = plan(loads, |id, from, to| is_rested(id) && may(id, from, to));
        if std::mem::replace(&mut self.was_uneven, !moves.is_empty()) { moves } else { Vec::new() }
    }
}

/// Relieves the shards, the busiest first. Each gives its largest partitions that fit to the idlest shards.
fn plan(
    loads: Vec<CpuLoads>,
    may: impl Fn(PartitionId, ShardId, ShardId) -> bool,
) -> Vec<(PartitionId, ShardId)> {
    let mut totals: Vec<f64> = loads.iter().map(|loads| loads.total).collect();
    let mut shards: Vec<(u16, CpuLoads)> =
        (0..).zip(loads).filter(|(_, loads)| loads.total >= BUSY_MIN).collect();
    sort::by(&mut shards, |one, other| other.1.total.total_cmp(&one.1.total));
    let mut all = Vec::new();
    for (from, CpuLoads { total, partitions }) in shards {
        let (mut after, mut moves) = (totals.clone(), Vec::new());
        for (id, cost) in partitions {
            let others =
                (0..).zip(&after).filter(|&(to, _)| to != from && may(id, ShardId(from), ShardId(to)));
            let Some((to, &idlest)) = others.min_by(|one, other| one.1.total_cmp(other.1)) else { continue };
            let gap = after[usize::from(from)] - idlest;
            let is_uneven = total - totals[usize::from(to)] >= total * GAP_MIN;
            // A partition that would only turn the gap round stays, and so does one that would change nothing.
            if is_uneven && cost <= gap * 0.75 && cost >= total / 1000.0 && moves.len() < MOVES_MAX {
                after[usize::from(from)] -= cost;
                after[usize::from(to)] += cost;
                moves.push((id, ShardId(to)));
            }
        }
        let gain = total
            - moves.iter().map(|(_, to)| after[usize::from(to.0)]).fold(after[usize::from(from)], f64::max);
        // Many small partitions may each gain little, and take several looks.
        if gain >= total * GAIN_MIN || moves.len() == MOVES_MAX {
            totals = after;
            all.append(&mut moves);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use highwater_shards::ids::{PartitionIndex, TopicId};
    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

    use super::*;

    /// Runs a node for ten minutes. Each partition has a cost in cores, give or take a fifth. Returns the seconds at which
    /// partitions moved, and the shards' loads in the end.
    fn run(shards: u16, partitions: &[(u16, f64)]) -> (Vec<u64>, Vec<f64>) {
        let (mut balancer, mut partitions) = (ShardBalancer::new(shards), partitions.to_vec());
        let (mut busy, mut moved) = (vec![Duration::ZERO; shards.into()], Vec::new());
        let mut dice = Xoshiro256PlusPlus::seed_from_u64(7);
        for second in 1..=600 {
            let now = Instant::ZERO + Duration::from_secs(second);
            for (shard, busy) in (0..).zip(&mut busy) {
                let mut load = Load::default();
                for (index, (_, cost)) in (0..).zip(&partitions).filter(|(_, (on, _))| *on == shard) {
                    let cost =
                        Duration::from_secs_f64(cost * (0.8 + f64::from(dice.next_u32() % 400) / 1000.0));
                    let id = PartitionId { topic: TopicId(1), index: PartitionIndex(index) };
                    load.partitions.push((id, cost.as_micros() as u64));
                    *busy += cost;
                }
                load.busy = *busy;
                balancer.on_load(now, ShardId(shard), load);
            }
            for (id, to) in if second % 2 == 0 { balancer.look(now, |_, _, _| true) } else { Vec::new() } {
                partitions[id.index.0 as usize].0 = to.0;
                balancer.on_moved(now, id);
                moved.push(second);
            }
        }
        let load = |shard| partitions.iter().filter(|(on, _)| *on == shard).map(|(_, cost)| cost).sum();
        (moved, (0..shards).map(load).collect())
    }

    #[test]
    fn two_hot_partitions_part_at_once_and_for_good() {
        let (moved, loads) = run(8, &[(3, 0.45), (3, 0.45), (1, 0.01)]);
        assert_eq!(moved, [4]);
        assert!(loads.iter().all(|&load| load < 0.5), "{loads:?}");
    }

    #[test]
    fn nothing_moves_that_would_not_help() {
        for partitions in [&[(0, 0.9)][..], &[(0, 0.3), (0, 0.3), (1, 0.3)], &[(0, 0.05), (0, 0.05)]] {
            assert_eq!(run(2, partitions).0, [0; 0], "{partitions:?}");
        }
    }

    #[test]
    fn added_shards_get_work_and_then_it_rests() {
        let partitions: Vec<_> = (0..400).map(|at| (at % 2, 0.002 + f64::from(at % 7) * 0.001)).collect();
        let (moved, loads) = run(4, &partitions);
        assert!(moved.last().is_some_and(|&last| last < 60), "{moved:?}");
        assert!(loads.iter().all(|load| (0.35..0.65).contains(load)), "{loads:?}");
    }
}
