//! Draws the runs of the scenario `tiny`: three nodes of one shard, one partition, few records and many elections.
//!
//! Such a run is cheap, and all its faults meet the same log. Any durability, minimum ISR and commit rule meets any fault.

use std::time::Duration;

use highwater_shards::mail::Durability;

use super::config::{self, GROUPS_FROM, TINY_FROM};
use crate::config::{Config, DamageScope, Features, SimTopic};
use crate::rng::Rng;

const NODES: usize = 3;
const FILE_BYTES: u32 = 32 * 1024;

pub fn of_seed(seed: u64, features: Features) -> Config {
    let r = &mut Rng::new(seed, "tiny", 0);
    let ms = Duration::from_millis;
    // Without the end of a node, few elections compare logs.
    let features = Features { kill: true, power_loss: true, small_files: true, ..features };
    // The lowest seeds have no further workload.
    let base = config::with((seed - TINY_FROM) % GROUPS_FROM, features);
    let durability =
        if features.replicated && r.chance(400) { Durability::Replicated } else { Durability::Fsync };
    let isr_min = if r.chance(400) { 1 } else { 2 };
    let damage = match r.below(10) {
        0..6 => Some(DamageScope::OneNode(r.index(NODES))),
        // With a minimum of 1, the damaged copy of a batch may be its only one.
        6 if isr_min == 2 => Some(DamageScope::OneCopy),
        _ => None,
    };
    let session = ms(r.range(60..120));
    let lasts = session * *r.pick(&[1, 2, 4]);
    Config {
        seed,
        nodes: NODES,
        shards: vec![1; NODES],
        topics: vec![SimTopic { partitions: 1, replicas: NODES, isr_min, durability }],
        producers: *r.pick(&[1, 2]),
        consumers: 1,
        batches: *r.pick(&[20, 40, 80]),
        producer_rests: ms(30),
        consumer_rests: ms(150),
        fault_free_start: session * 3,
        duration: ms(r.range(1000..3000)),
        fault_every: ms(5)..session * *r.pick(&[1, 2, 4]),
        fault_lasts: ms(6)..lasts,
        down: [ms(1)..ms(8), ms(6)..lasts, ms(6)..lasts * 2],
        relieve_every: (features.moves && r.chance(600)).then(|| ms(2)..ms(r.range(20..200))),
        storm: false,
        // Logs diverge only if records are under way when their leader goes.
        streams: Duration::from_micros(10)..ms(*r.pick(&[1, 10, 25])),
        // A log is rebuilt from its segments only once the journal has dropped a file.
        file_bytes: FILE_BYTES.into(),
        batch_bytes_max: FILE_BYTES / 4,
        silence: session..session * 3,
        view_lasts: ms(1)..session,
        session,
        lag_max: session * 5 / 4 + ms(r.range(0..100)),
        flush_interval: ms(r.range(1..10)),
        value_max: *r.pick(&[16, 100]),
        damage,
        quorum: r.chance(400),
        // Only a run with aims checks I15.
        aimed_marks: *r.pick(&[30, 150]),
        may_exceed_budget: true,
        ..base
    }
}
