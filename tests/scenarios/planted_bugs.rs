//! Shows that every checker of what clients hear can fail, by corrupting a real shard's inputs and outputs.

use highwater_shards::mail::Durability;
use highwater_sim::cluster::{self, ClusterBuilder};
use highwater_sim::config::{Config, Features};
use highwater_sim::run::RunParams;
use highwater_sim::saboteur::{SaboteurBuilder, ShardSabotage};
use highwater_sim::world::SimWorld;

/// Number of seeds within which each bug must be found.
const SEEDS: u64 = 100;

/// Asserts that one of the `expected` checkers finds the bug. Findings of other checkers do not count.
fn check_caught(sabotage: ShardSabotage, expected: &[&str], config: impl Fn(u64) -> Config) {
    let is_caught = (0..SEEDS).any(|seed| {
        let outcome =
            SimWorld::new(config(seed), SaboteurBuilder { inner: ClusterBuilder, sabotage }, false).run();
        outcome.violation.is_some_and(|v| expected.contains(&v.checker))
    });
    assert!(is_caught, "{expected:?} miss {sabotage:?}");
}

fn single_node(seed: u64) -> Config {
    RunParams::of_seed(seed).config()
}

#[test]
fn every_sabotage_of_a_disk_is_caught() {
    // The shard itself may notice that flushed data is missing or damaged.
    for (sabotage, checker) in [
        (ShardSabotage::EarlyWrites, "I1 acked"),
        (ShardSabotage::NoSyncs, "I1 acked"),
        (ShardSabotage::LostWrites, "I1 acked"),
        (ShardSabotage::RecoversWithoutSync, "I1 acked"),
        (ShardSabotage::WrongReads, "content"),
    ] {
        check_caught(sabotage, &["fatal", checker], single_node);
    }
}

#[test]
fn every_sabotage_of_a_shard_is_caught_by_its_checker() {
    for (sabotage, checker) in [
        (ShardSabotage::WrongOffsets, "I1 acked"),
        (ShardSabotage::IgnoresFsync, "I1 acked"),
        (ShardSabotage::ReorderedMail, "I1 order"),
        (ShardSabotage::FalseRefusals, "I1 idempotence"),
        (ShardSabotage::IgnoresFsync, "I2 high watermark"),
        (ShardSabotage::RegressesHighWatermark, "I2 high watermark"),
        (ShardSabotage::TakesStaleRevisions, "I7 revisions"),
        (ShardSabotage::LostSends, "I9 answered"),
        (ShardSabotage::LostMail, "I9 answered"),
        (ShardSabotage::AnswersTwice, "I9 answered"),
        (ShardSabotage::LostWakeups, "I9 answered"),
        (ShardSabotage::LostStop, "I11 liveness"),
        (ShardSabotage::StaysLeaderless, "I11 liveness"),
        (ShardSabotage::WrongRecords, "content"),
        (ShardSabotage::FalseRefusals, "content"),
        (ShardSabotage::MissesLargestTimestamp, "locate"),
    ] {
        check_caught(sabotage, &[checker], single_node);
    }
}

#[test]
fn a_high_watermark_that_advances_below_the_minimum_isr_is_caught() {
    check_caught(ShardSabotage::IgnoresIsrMin, &["I10 visible"], |seed| {
        cluster::config::of_seed(seed, seed % 2 == 1)
    });
}

#[test]
fn a_missed_flush_interval_is_caught() {
    check_caught(ShardSabotage::NeverFlushesReplicated, &["I1 acked"], |seed| {
        // Another topic's flush would cover these records, and so would a consumer's search for the latest offset.
        let mut config = Config::with(seed, Features { power_loss: true, ..Features::default() });
        config.topics.iter_mut().for_each(|topic| topic.durability = Durability::Replicated);
        Config { consumers: 0, ..config }
    });
}
