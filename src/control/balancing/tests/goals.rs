//! Measures how even the nodes become, and for how many bytes. `BALANCE_SEEDS=200` runs more clusters.

use highwater_shards::ids::NodeId;

use super::rig::Rig;

const SIZES: [u32; 10] = [3, 4, 6, 9, 12, 5, 21, 30, 48, 99];

/// Returns each live node's load with the mean. Where each rack has one copy of everything, that is its rack's mean.
fn with_means(rig: &Rig, measure: usize, racks: u32) -> Vec<(f64, f64)> {
    let sums = rig.sums(measure);
    let up = || sums.iter().filter(|(node, _)| rig.image.serves(**node));
    let (groups, total) = (racks.max(1), sums.values().sum::<f64>());
    let peers = |node: &NodeId| up().filter(|(other, _)| other.0 % groups == node.0 % groups).count();
    up().map(|(node, sum)| (*sum, total / f64::from(groups) / peers(node) as f64)).collect()
}

/// Returns a lower bound of the bytes that have to be copied to bring all disks within 10 % of the mean.
fn least_bytes(rig: &Rig, racks: u32) -> f64 {
    let all = with_means(rig, 0, racks);
    let lost: f64 =
        rig.sums(0).iter().filter(|(node, _)| !rig.image.serves(**node)).map(|(_, sum)| sum).sum();
    let lack: f64 = all.iter().map(|(sum, mean)| (0.9 * mean - sum).max(0.0)).sum();
    lack.max(lost + all.iter().map(|(sum, mean)| (sum - 1.1 * mean).max(0.0)).sum::<f64>())
}

fn worst_deviation(rig: &Rig, racks: u32) -> f64 {
    let all = [0, 1].into_iter().flat_map(|measure| with_means(rig, measure, racks));
    all.map(|(sum, mean)| (sum / mean - 1.0).abs()).fold(0.0, f64::max)
}

#[test]
fn joins_and_deaths_end_even_for_few_bytes_and_a_steady_load_moves_nothing() {
    let seeds = std::env::var("BALANCE_SEEDS").map_or(10, |seeds| seeds.parse().unwrap());
    let mut misses = Vec::new();
    for seed in 0..seeds {
        let (nodes, racks) = (SIZES[seed % SIZES.len()], if (seed + seed / 10) % 2 == 0 { 3 } else { 0 });
        let mut rig = Rig::new(seed as u64, nodes, racks);
        let (partitions, spread) = (f64::from(nodes + 2) * 10.0 * rig.factor(3.0), 10.0 * rig.factor(100.0));
        rig.create(partitions as usize, 3, spread);
        rig.run(330);
        rig.settle();
        let (mut deviations, mut costs) = (vec![worst_deviation(&rig, racks)], Vec::new());
        let joining = if nodes < 99 { 1 + rig.factor(f64::from(nodes) / 2.0) as u32 } else { 1 };
        for joins in [true, false] {
            match joins {
                true => (nodes..nodes + joining).for_each(|node| rig.start(node)),
                false => rig.kill(1),
            }
            let (least, before) = (least_bytes(&rig, racks), rig.copied_bytes);
            rig.run(130);
            rig.settle();
            deviations.push(worst_deviation(&rig, racks));
            costs.push((rig.copied_bytes - before) / least);
        }
        assert_eq!(rig.held(1), 0, "seed {seed}");
        rig.moves.clear();
        rig.run(600);
        let figures = format!(
            "seed {seed}: {nodes}+{joining} nodes, {racks} racks, {partitions:.0} partitions, spread {spread:.0}: deviations \
             {deviations:.3?}, costs {costs:.2?}, {} moves at rest",
            rig.moves.len()
        );
        println!("{figures}");
        let is_met = deviations.iter().all(|it| *it <= 0.1)
            && costs.iter().all(|it| *it <= 1.3)
            && rig.moves.is_empty();
        misses.extend((!is_met).then_some(figures));
    }
    assert!(misses.is_empty(), "{misses:#?}");
}
