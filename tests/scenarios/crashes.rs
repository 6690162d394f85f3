//! Crashes or stops a simulated node at chosen moments.

use std::time::Duration;

use highwater_sim::cluster::ClusterBuilder;
use highwater_sim::config::{Config, Features};
use highwater_sim::disk::{CrashKind, DiskConfig};
use highwater_sim::saboteur::{SaboteurBuilder, ShardSabotage};
use highwater_sim::world::{RunOutcome, SimFault, SimWorld};

/// Returns the configuration of a short run with only the given features.
fn small(seed: u64, features: Features) -> Config {
    let us = Duration::from_micros;
    let mut config = Config::with(seed, features);
    config.topics.truncate(1);
    Config {
        shards: vec![1],
        producers: 2,
        consumers: 1,
        duration: Duration::from_millis(8),
        disk: DiskConfig {
            write: us(20)..us(100),
            sync: us(80)..us(300),
            read: us(10)..us(50),
            prepare: us(300)..us(900),
        },
        ..config
    }
}

/// Returns the fault for a script, `ms` after the node has started and leads its topics.
fn after_start(config: &Config, ms: u64, fault: SimFault) -> (Duration, SimFault) {
    (config.fault_free_start + Duration::from_millis(ms), fault)
}

fn run(config: Config) -> RunOutcome {
    let seed = config.seed;
    let (features, crash_at) = (config.features.names(), config.crash_at);
    let outcome = SimWorld::new(config, ClusterBuilder, false).run();
    assert_eq!(outcome.violation, None, "seed {seed}, crash at {crash_at:?}, {features:?}");
    outcome
}

/// Runs the same simulation repeatedly, and crashes the node one step later each time. A step is one input or output of
/// the node. Stops when a run ends before its crash could happen.
fn crash_at_every_step(seed: u64, features: Features, crash: CrashKind) {
    let config = Config { batches: 12, consumer_rests: Duration::from_millis(6), ..small(seed, features) };
    let mut uncrashed = SimWorld::new(config.clone(), ClusterBuilder, false);
    let acked =
        uncrashed.acked_until(config.fault_free_start + config.duration).expect("no invariant is broken");
    assert!(acked >= 10, "the crashes meet only {acked} batches");
    let crashed =
        |at: &u64| run(Config { crash_at: Some((*at, crash)), ..config.clone() }).counts.incarnations == 2;
    let steps = (1..).take_while(crashed).count();
    assert!(steps > 100, "a run of {steps} steps is too short to mean anything");
}

#[test]
fn crash_between_write_and_flush_loses_only_unacked() {
    crash_at_every_step(1, Features::default(), CrashKind::Power);
}

#[test]
fn a_killed_process_loses_nothing_acked_at_any_step() {
    crash_at_every_step(2, Features::default(), CrashKind::Kill);
}

#[test]
fn replicated_records_survive_a_crash_as_a_prefix_at_any_step() {
    let features = Features { replicated: true, acks_leader: true, small_files: true, ..Features::default() };
    crash_at_every_step(3, features, CrashKind::Power);
}

#[test]
fn idempotent_retries_after_a_crash_at_any_step_are_not_doubled() {
    let features = Features { idempotent: true, small_files: true, ..Features::default() };
    crash_at_every_step(4, features, CrashKind::Power);
}

/// Checks that recovered data survives a power loss that comes soon after a kill. A killed process leaves unflushed
/// writes in the cache, so recovery must flush them before relying on them.
#[test]
fn what_recovery_found_survives_the_power_loss_that_follows() {
    let config = |seed| {
        let config = small(seed, Features::default());
        let crash =
            |i: u64| SimFault::Crash(0, if i.is_multiple_of(2) { CrashKind::Kill } else { CrashKind::Power });
        let script = (0..8).map(|i| after_start(&config, 6 + 40 * i, crash(i))).collect();
        Config { duration: Duration::from_millis(340), batches: 1000, script, ..config }
    };
    for seed in 0..40 {
        assert!(run(config(seed)).counts.incarnations >= 3, "seed {seed}");
    }
    let careless = SaboteurBuilder { inner: ClusterBuilder, sabotage: ShardSabotage::RecoversWithoutSync };
    let fails = |seed| SimWorld::new(config(seed), careless, false).run().violation.is_some();
    assert!((0..40).any(fails), "no power loss meets what a recovery has found");
}

#[test]
fn a_clean_stop_flushes_what_was_only_in_memory() {
    for seed in 0..40 {
        let features = Features { replicated: true, acks_leader: true, ..Features::default() };
        let mut config = small(seed, features);
        // The flush interval is longer than the run, so that only a stop flushes.
        config.flush_interval = Duration::from_secs(3600);
        config.duration = Duration::from_millis(120);
        config.script = [10, 80].map(|ms| after_start(&config, ms, SimFault::Stop(0))).to_vec();
        assert!(run(config).counts.incarnations >= 2, "seed {seed}");
    }
}

/// Checks that the node never serves damaged data after a bit flips in the journal. Records may be lost, and the node
/// reports any loss that it can detect.
#[test]
fn a_flipped_bit_is_never_served() {
    let mut refused = 0;
    for seed in 0..100 {
        let mut config = small(seed, Features::default());
        config.rot = true;
        config.duration = Duration::from_millis(60);
        config.script = vec![after_start(&config, 20, SimFault::Crash(0, CrashKind::Kill))];
        let outcome = SimWorld::new(config, ClusterBuilder, false).run();
        refused += u64::from(outcome.counts.records_audited == 0 && outcome.violation.is_none());
        // A damaged last chunk looks like one that was never completed, so its records are lost without an error.
        let lost = ["I1 acked", "I2 high watermark", "I10 visible", "I1 idempotence"];
        if let Some(v) = outcome.violation {
            assert!(lost.contains(&v.checker), "seed {seed}: {v}");
        }
    }
    assert!(refused > 20, "{refused} of 100 nodes refused a damaged journal");
}
