//! Shows that every checker can fail, by injecting bugs that specific checkers must find. The bugs are either built
//! into a toy shard, or corrupt a real shard's inputs and outputs.

use highwater_sim::node::ShardBuilder;
use highwater_sim::run::RunParams;
use highwater_sim::saboteur::{SaboteurBuilder, ShardSabotage};
use highwater_sim::toy::{Bug, ToyBuilder};
use highwater_sim::world::SimNodeBuilder;

/// Number of seeds within which each bug must be found.
const SEEDS: u64 = 300;

/// Returns whether one of the `expected` checkers finds the bug. Findings of other checkers do not count.
fn is_caught<B: SimNodeBuilder>(expected: &[&str], builder: impl Fn() -> B) -> bool {
    (0..SEEDS).any(|seed| {
        let outcome = RunParams::of_seed(seed).run_with(builder(), false);
        outcome.violation.is_some_and(|v| expected.contains(&v.checker))
    })
}

#[test]
fn every_bug_of_a_toy_is_caught() {
    for bug in Bug::ALL {
        let expected: &[&str] = match bug {
            Bug::AcksBeforeFlush | Bug::ServesBeyondHighWatermark => &["I1 acked", "I2 high watermark"],
            Bug::DropsBatches | Bug::ForgetsProducers => &["I1 acked", "I1 order", "I1 idempotence"],
            Bug::ReversesBatches => &["I1 acked", "I1 order"],
            Bug::AnswersTwice | Bug::ForgetsToAnswer => &["I9 answered"],
            Bug::RegressesHighWatermark => &["I2 high watermark"],
            Bug::TakesStaleRevisions => &["I7 revisions"],
            Bug::RecoversWithoutSync | Bug::NeverFlushesReplicated => &["I1 acked", "I2 high watermark"],
            Bug::RecoversWithoutCrc | Bug::ReadsWrongBytes | Bug::AcceptsDamagedBatches => &["content"],
            Bug::IgnoresIsr => &["I10 visible"],
            Bug::StaysLeaderless => &["I11 liveness"],
            Bug::TakesLastForLargest => &["locate"],
        };
        assert!(is_caught(expected, || ToyBuilder { bug: Some(bug) }), "{bug:?}");
    }
}

#[test]
fn every_sabotage_of_a_real_shard_is_caught() {
    for sabotage in ShardSabotage::ALL {
        let expected: &[&str] = match sabotage {
            // The shard itself notices that flushed data is missing.
            ShardSabotage::EarlyWrites | ShardSabotage::NoSyncs | ShardSabotage::LostWrites => {
                &["fatal", "I1 acked"]
            }
            ShardSabotage::WrongReads => &["fatal", "content"],
            ShardSabotage::LostSends | ShardSabotage::LostMail => &["I9 answered"],
            ShardSabotage::ReorderedMail => &["I1 order", "I1 idempotence"],
            ShardSabotage::LostStop => &["I11 liveness"],
            ShardSabotage::WrongOffsets => &["I1 acked"],
        };
        let builder = || SaboteurBuilder { inner: ShardBuilder, sabotage };
        assert!(is_caught(expected, builder), "{sabotage:?}");
    }
}
