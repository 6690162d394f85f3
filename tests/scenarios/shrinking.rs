//! Shrinks failing runs, and repeats a selection of a run's faults.

use highwater_sim::cluster::ClusterBuilder;
use highwater_sim::cluster::config::{self, AIMED_FROM, TINY_FROM};
use highwater_sim::config::{Config, Features};
use highwater_sim::saboteur::{SaboteurBuilder, ShardSabotage};
use highwater_sim::shrink::{run_selected, shrink};
use highwater_sim::world::{FaultChoice, SimWorld};

use crate::share_of;

#[test]
fn a_run_with_all_its_faults_is_the_same_and_one_with_none_is_calm() {
    let all = FaultChoice { kept: Vec::from_iter(0..100_000), timing: 0 };
    for seed in (TINY_FROM..TINY_FROM + share_of(40)).chain(AIMED_FROM..AIMED_FROM + share_of(2)) {
        let config = config::of_seed(seed, false);
        let whole = SimWorld::new(config.clone(), ClusterBuilder, false).run();
        assert_eq!(run_selected(&config, ClusterBuilder, &all, false).hash, whole.hash, "seed {seed}");
        let calm = run_selected(&config, ClusterBuilder, &FaultChoice::default(), false).counts;
        let faults = (calm.incarnations, calm.damages, calm.cuts, calm.moves);
        assert_eq!(faults, (config.nodes as u64, 0, 0, 0), "seed {seed}");
    }
}

#[test]
fn a_missing_sync_shrinks_to_one_loss_of_power() {
    let builder = SaboteurBuilder { inner: ClusterBuilder, sabotage: ShardSabotage::NoSyncs };
    let features =
        Features { power_loss: true, stall: true, slow_disk: true, epochs: true, ..Features::default() };
    let (config, shrunk) = (0..100)
        .map(|seed| Config::with(seed, features))
        .filter_map(|config| shrink(&config, builder).map(|shrunk| (config, shrunk)))
        .find(|(_, shrunk)| shrunk.drawn >= 5)
        .expect("a run fails after several faults");
    assert_eq!(shrunk.choice.kept.len(), 1, "{shrunk:#?}");
    assert!(shrunk.notes.iter().any(|note| note.ends_with("node 1 loses power")), "{shrunk:#?}");
    assert_eq!(run_selected(&config, builder, &shrunk.choice, false).violation, Some(shrunk.violation));
}
