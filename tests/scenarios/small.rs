//! The shallow part of the complete search.

use highwater_sim::small::SmallWorld;

use crate::in_parallel;

#[test]
fn every_short_script_keeps_the_laws() {
    // The manual promises most for these settings.
    let depth = |world: &SmallWorld| {
        if world.settings.is_replicated || world.settings.has_min_of_one { 1 } else { 2 }
    };
    let worlds = SmallWorld::all();
    let all = in_parallel(&worlds, |world| world.search(depth(world)));
    for (world, coverage) in worlds.iter().zip(&all) {
        println!(
            "{world} to a depth of {}: {} scripts, {} states",
            depth(world),
            coverage.scripts,
            coverage.states
        );
        assert!(coverage.failures.is_empty(), "{world}: {:?}", coverage.failures);
        assert!(depth(world) < 2 || coverage.states > 100, "{world} has too few states to show anything");
    }
}
