//! Simulates the log of one shard: [`highwater_shards::log::storage::Storage`] alone on a simulated disk,
//! under random work, crashes and faults. A model knows what the log of each partition must contain.
//!
//! - [`world`] drives the log through its incarnations; [`actions`] and [`reads`] are the work that the log is given
//! - [`model`] is the model of one partition's log; [`checkers`] compare the log with it
//! - [`saboteur`] plants bugs between the log and its disk, to test the checkers

pub mod actions;
pub mod batches;
pub mod checkers;
pub mod config;
pub mod counts;
pub mod disks;
pub mod model;
pub mod reads;
pub mod saboteur;
pub mod shard;
pub mod world;

use std::time::Duration;

use crate::checkers::Violation;
use counts::Counts;
use saboteur::LogSabotage;

/// The result of a run. `violation` is `None` if every invariant held.
#[derive(Clone, Debug)]
pub struct LogRunOutcome {
    pub hash: u64,
    pub counts: Counts,
    pub time: Duration,
    pub violation: Option<Violation>,
}

/// Runs one seed. With `print`, every event is printed.
pub fn run(seed: u64, sabotage: Option<LogSabotage>, print: bool) -> LogRunOutcome {
    let mut config = config::Config::of_seed(seed);
    if sabotage == Some(LogSabotage::LostCuts) {
        // A lost truncation only shows if recovery has no checkpoint and must rely on the files.
        config.lost_checkpoints = 500;
        config.weights.truncate = 30;
    }
    world::LogWorld::new(config, sabotage, print).run()
}
