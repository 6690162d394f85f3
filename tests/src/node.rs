//! Builds simulated nodes that run the real shard code. Clients use the Kafka protocol or a minimal test protocol.

use std::time::Duration;

use highwater::kafka::Kafka;
use highwater_shards::front::Front;
use highwater_shards::log::journal::JournalConfig;
use highwater_shards::log::reader::ReaderConfig;
use highwater_shards::log::storage::StorageConfig;
use highwater_shards::shard::{ReplicationConfig, Shard, ShardConfig};

use crate::config::{Config, READ_PAUSE_MAX};
use crate::control::ScriptedControl;
use crate::front::{SimFront, SimWire};
use crate::kafka::KafkaWire;
use crate::net::node_id;
use crate::rng::Rng;
use crate::world::{ShardParams, SimNodeBuilder};

#[derive(Clone, Copy, Debug, Default)]
pub struct ShardBuilder;

impl SimNodeBuilder for ShardBuilder {
    type Wire = SimWire;
    type Machine = Shard<SimFront>;
    type Plane = ScriptedControl;

    fn wire(&self, _: &Config) -> SimWire {
        SimWire
    }

    fn build(&mut self, plan: ShardParams<'_, SimFront>) -> Shard<SimFront> {
        Shard::new(shard_config(&plan), plan.front)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct KafkaBuilder;

impl SimNodeBuilder for KafkaBuilder {
    type Wire = KafkaWire;
    type Machine = Shard<Kafka>;
    type Plane = ScriptedControl;

    fn wire(&self, config: &Config) -> KafkaWire {
        KafkaWire::new(*Rng::new(config.seed, "kafka config", 0).pick(&[0, 10_000, 1 << 20]))
    }

    fn build(&mut self, plan: ShardParams<'_, Kafka>) -> Shard<Kafka> {
        Shard::new(shard_config(&plan), plan.front)
    }
}

/// Returns the configuration of a shard, with limits so small that
/// runs reach them. The limits are the same for all shards of a run.
pub fn shard_config<F: Front>(plan: &ShardParams<'_, F>) -> ShardConfig {
    let config = plan.config;
    let mut r = Rng::new(config.seed, "shard config", 0);
    let batch_bytes_max = config.batch_bytes_max as usize;
    let small = config.features.small_windows;
    let ms = Duration::from_millis;
    ShardConfig {
        node: node_id(plan.node),
        shard: plan.shard,
        storage: StorageConfig {
            tail_bytes_max: *r.pick(&[0, 10_000, 100_000, 100_000_000]),
            reader: ReaderConfig { bulk_pause_max: READ_PAUSE_MAX, ..ReaderConfig::default() },
            ..StorageConfig::new(JournalConfig {
                file_bytes: config.file_bytes,
                batch_bytes_max,
                chunk_bytes_max: *r.pick(&[4, 16, 64, 1024]) * 1024,
                flush_interval: config.flush_interval,
                writes_in_flight_max: 1 + r.index(4),
                backlog_bytes_max: batch_bytes_max * *r.pick(&[1, 4, 64]),
                ..JournalConfig::new(plan.shard, plan.seed)
            })
        },
        unsent_bytes_max: *r.pick(&[10_000, 1_000_000]),
        // A handle ends a waiting fetch with the request behind it.
        in_flight_max: *r.pick(&if config.apps.handles { [2, 5, 100] } else { [1, 2, 100] }),
        remote_ops_max: *r.pick(&[4, 1000]),
        replication: ReplicationConfig {
            lag_max: config.lag_max,
            stream_credit_bytes: if small { *r.pick(&[1, 1000, 50_000]) } else { 16 << 20 },
            unsent_bytes_max: if small { *r.pick(&[1, 5000]) } else { 4 << 20 },
            turn_bytes: if small { *r.pick(&[1, 2000]) } else { 512 << 10 },
            catch_up_in_flight_max: if small { *r.pick(&[1, 4000]) } else { 512 << 10 },
            reads_in_flight_max: 1 + r.index(4),
            catch_up_bytes_per_second: r.chance(200).then_some(2_000_000),
            watermark_delay: *r.pick(&[Duration::from_micros(100), ms(5)]),
            retry_min: ms(1 + r.below(5)),
            retry_max: ms(20 + r.below(60)),
            seed: plan.seed,
        },
    }
}
