//! Draws the configuration of a simulated node's shards.

use std::time::Duration;

use highwater_shards::front::Front;
use highwater_shards::log::journal::JournalConfig;
use highwater_shards::log::reader::ReaderConfig;
use highwater_shards::log::storage::StorageConfig;
use highwater_shards::shard::{ReplicationConfig, ShardConfig};

use crate::config::READ_PAUSE_MAX;
use crate::net::node_id;
use crate::rng::Rng;
use crate::world::ShardParams;

/// Returns the configuration of a shard, with limits so small that
/// runs reach them. The limits are the same for all shards of a run.
pub fn shard_config<F: Front>(plan: &ShardParams<'_, F>) -> ShardConfig {
    let config = plan.config;
    let mut r = Rng::new(config.seed, "shard config", 0);
    let batch_bytes_max = config.batch_bytes_max as usize;
    let small = config.features.small_windows;
    // Transactions write thousands of batches, which one per round trip cannot copy in time. Users have at least 1 MiB.
    let credit_min = if config.transactions && !config.far_links.is_empty() { 1000 } else { 1 };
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
            stream_credit_bytes: if small { *r.pick(&[credit_min, 1000, 50_000]) } else { 16 << 20 },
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
