//! Works out each node's fair share of the replicas' weight. This module is pure.
//!
//! The share is the mean unless racks prevent that: with three racks and three replicas, each rack holds one copy of
//! everything, however many nodes it has.

use super::model::{ClusterModel, PartitionWeight};
use litemap::LiteMap;

/// The steps of the bisection, which leave an error of a trillionth of the total.
const STEPS: usize = 40;

/// Returns the share of each node. That of a node which is not open has no meaning.
pub(super) fn of_replicas(model: &ClusterModel) -> Vec<PartitionWeight> {
    let mut by_factor: LiteMap<usize, PartitionWeight> = LiteMap::new();
    for partition in &model.partitions {
        let nodes = partition.replicas.iter().map(|node| &model.nodes[*node]);
        let sum =
            by_factor.entry(nodes.filter(|node| node.is_open || node.must_evacuate).count()).or_default();
        *sum = std::array::from_fn(|measure| sum[measure] + partition.weight[measure]);
    }
    let sizes: Vec<usize> = model.racks.iter().map(Vec::len).collect();
    let of_racks: [Vec<f64>; 3] = std::array::from_fn(|measure| {
        fill(&sizes, by_factor.iter().map(|(factor, sum)| (*factor, sum[measure])))
    });
    model.nodes.iter().map(|node| of_racks.each_ref().map(|shares| shares[node.rack])).collect()
}

/// Returns the share of one node of each rack. `sums` has the partitions' weight for each replication factor.
fn fill(sizes: &[usize], sums: impl Iterator<Item = (usize, f64)>) -> Vec<f64> {
    let (mut bounds, mut total) = (vec![(0.0, 0.0); sizes.len()], 0.0);
    for (factor, sum) in sums {
        // Replicas are dealt to the racks in rounds, and only the last round leaves a choice.
        let dealt = |rounds: usize| sizes.iter().map(|size| rounds.min(*size)).sum::<usize>();
        let rounds = (1..=factor).take_while(|rounds| dealt(*rounds) <= factor).count();
        let begun = rounds + usize::from(dealt(rounds) < factor);
        for ((least, most), &size) in bounds.iter_mut().zip(sizes).filter(|(_, size)| **size > 0) {
            *least += sum * rounds.min(size) as f64 / size as f64;
            *most += sum * begun.min(size) as f64 / size as f64;
        }
        total += sum * factor as f64;
    }
    let shares =
        |level: f64| bounds.iter().map(move |&(least, most): &(f64, f64)| level.max(least).min(most));
    let (mut low, mut high) = (0.0, total);
    for _ in 0..STEPS {
        let level = (low + high) / 2.0;
        match shares(level).zip(sizes).map(|(share, size)| share * *size as f64).sum::<f64>() < total {
            true => low = level,
            false => high = level,
        }
    }
    shares(high).collect()
}
