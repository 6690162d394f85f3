//! Chooses the preferred leader of each partition, so that leaders are spread evenly over nodes.
//!
//! This module runs on the control core and is pure. The first node of a replica set is its preferred leader.

use std::collections::VecDeque;

use litemap::LiteMap;

/// Chooses a leader for each new replica set: the member that leads the fewest partitions so far. `leads[n]` is the
/// number of partitions that node `n` leads.
pub(super) fn choose(sets: &mut [Vec<usize>], leads: &mut [u32]) {
    for set in sets {
        let slots = 0..set.len();
        if let Some(slot) = slots.min_by_key(|slot| (leads[set[*slot]], *slot)) {
            set[..=slot].rotate_right(1);
            leads[set[0]] += 1;
        }
    }
}

/// Evens out how many partitions each node leads, as far as the replica sets allow.
///
/// Leaderships move along chains of nodes. For example, A hands one partition's leadership to B, and B hands another's
/// to C. A then leads one partition fewer, C leads one more, and B's count is unchanged. The balance is optimal once no
/// chain improves it. In graph terms, the chains are augmenting paths.
pub(super) fn even_out(sets: &mut [Vec<usize>], leads: &mut [u32]) {
    let mut offers = LeaderCandidates::new(sets, leads.len());
    // Nodes at which no chain can begin. This stays true for such a node `n`: all nodes that
    // chains from `n` reach lead at most one partition fewer than `n`. Later chains begin at nodes
    // that lead no more partitions than `n`, so none of them ends at a node that `n` reaches.
    let mut stuck = vec![false; leads.len()];
    loop {
        let sources = (0..leads.len()).filter(|node| !stuck[*node]);
        let Some(source) = sources.max_by_key(|node| (leads[*node], usize::MAX - node)) else { return };
        match offers.chain(source, sets, leads) {
            Some(chain) => {
                for pair in chain.windows(2) {
                    offers.hand_over(pair[0], pair[1], sets);
                }
                leads[source] -= 1;
                leads[chain[chain.len() - 1]] += 1;
            }
            None => stuck[source] = true,
        }
    }
}

/// The possible leadership handovers: `by_leader[a][b]` lists the partitions that node `a` leads and node `b` could
/// lead. The lists are cleaned up lazily, so they may still hold partitions that `a` no longer leads.
struct LeaderCandidates {
    by_leader: Vec<LiteMap<usize, Vec<u32>>>,
}

impl LeaderCandidates {
    fn new(sets: &[Vec<usize>], nodes: usize) -> Self {
        let mut offers = Self { by_leader: vec![LiteMap::new(); nodes] };
        for (partition, set) in (0..).zip(sets) {
            offers.add(partition, set);
        }
        offers
    }

    fn add(&mut self, partition: u32, set: &[usize]) {
        if let Some((leader, others)) = set.split_first() {
            for other in others {
                self.by_leader[*leader].entry(*other).or_default().push(partition);
            }
        }
    }

    /// Finds the shortest chain of nodes that can relieve `source` of one leadership. In the chain `[a, b, c]`, `a`
    /// hands a leadership to `b`, and `b` hands another to `c`.
    fn chain(&mut self, source: usize, sets: &[Vec<usize>], leads: &[u32]) -> Option<Vec<usize>> {
        let mut from = vec![usize::MAX; leads.len()];
        from[source] = source;
        let mut queue = VecDeque::from([source]);
        while let Some(node) = queue.pop_front() {
            // With a difference of one, the transfer would only swap the two counts.
            if leads[node] + 2 <= leads[source] {
                let mut chain = vec![node];
                let mut at = node;
                while at != source {
                    at = from[at];
                    chain.push(at);
                }
                chain.reverse();
                return Some(chain);
            }
            for (other, partitions) in &mut self.by_leader[node] {
                if from[*other] != usize::MAX {
                    continue;
                }
                while partitions.last().is_some_and(|p| sets[*p as usize][0] != node) {
                    partitions.pop();
                }
                if !partitions.is_empty() {
                    from[*other] = node;
                    queue.push_back(*other);
                }
            }
        }
        None
    }

    fn hand_over(&mut self, from: usize, to: usize, sets: &mut [Vec<usize>]) {
        let partitions = self.by_leader[from].get_mut(&to).expect("the chain goes along offers");
        let partition = partitions.pop().expect("the chain goes along offers that are not void");
        let set = &mut sets[partition as usize];
        let slot = set.iter().position(|node| *node == to).expect("an offer is to a replica");
        set.swap(0, slot);
        self.add(partition, &sets[partition as usize]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_evens_out_what_no_single_handover_can() {
        // Node 0 leads two partitions that only node 1 can take, and node 1 leads one that only node 2 can take.
        let mut sets = vec![vec![0, 1], vec![0, 1], vec![1, 2]];
        let mut leads = vec![2, 1, 0];
        even_out(&mut sets, &mut leads);
        assert_eq!(leads, [1, 1, 1]);
        let mut counted = [0; 3];
        sets.iter().for_each(|set| counted[set[0]] += 1);
        assert_eq!(counted, [1, 1, 1]);
    }

    #[test]
    fn the_outcome_is_the_best_that_any_choice_of_leaders_gives() {
        // Compares the result with every possible choice of leaders for a few small sets, by the sum of squares.
        for case in 0_u64..60 {
            let mut draw = case;
            let mut next = |n: u64| {
                draw = super::super::ring::mix(draw);
                usize::try_from(draw % n).unwrap()
            };
            let nodes = 2 + next(3);
            let sets: Vec<Vec<usize>> = (0..1 + next(7))
                .map(|_| {
                    let mut all: Vec<usize> = (0..nodes).collect();
                    let first = next(nodes as u64);
                    all.rotate_left(first);
                    all.truncate(1 + next(2).min(nodes - 1));
                    all
                })
                .collect();
            let cost = |leads: &[u32]| leads.iter().map(|n| n * n).sum::<u32>();
            let mut best = u32::MAX;
            let choices: usize = sets.iter().map(Vec::len).product();
            for mut choice in 0..choices {
                let mut leads = vec![0; nodes];
                for set in &sets {
                    leads[set[choice % set.len()]] += 1;
                    choice /= set.len();
                }
                best = best.min(cost(&leads));
            }
            let (mut sets, mut leads) = (sets, vec![0; nodes]);
            choose(&mut sets, &mut leads);
            even_out(&mut sets, &mut leads);
            assert_eq!(cost(&leads), best, "case {case}: {sets:?}");
        }
    }
}
