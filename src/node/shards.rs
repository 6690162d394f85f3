//! Creates the settings with which the shards of a node are started.

use std::collections::BTreeSet;
use std::sync::Arc;

use highwater_shards::handoff::{HandoffNote, ShardPlacements};
use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::log::storage::budgets::Budgets;
use highwater_shards::log::storage::claims::check_homes;
use highwater_shards::log::storage::space::DiskSpace;
use highwater_shards::log::storage::{OwnedPartitions, StorageConfig};
use highwater_shards::reactor::boot::{Listen, ShardSetup};
use highwater_shards::reactor::uring::{KernelUse, LinkConfig, Spin};
use highwater_shards::shard::{Fairness, Shard, ShardConfig};

use super::data_dir_reader;
use crate::config::{Config, CorePlan, Memory, memory_limit};
use crate::fronts::{Fronts, ShardExtensions, shards::new_shard};
use crate::kafka::{Kafka, KafkaConfig};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::runtime::data_dir::{DataDir, device_of};
use crate::runtime::{NodeError, listeners};

/// Maximum number of requests in flight per connection.
const IN_FLIGHT_MAX: usize = 256;
/// Maximum number of operations that one shard has in flight to other shards.
const REMOTE_OPS_MAX: usize = 65_536;
/// The bulk that one turn of a shard's loop appends. Checking and copying it takes about a quarter of a millisecond.
const TURN_BYTES: usize = 512 << 10;
/// What the metadata's preallocated files and the reserve for a start take. It matters on a tiny disk.
const METADATA_BYTES: u64 = 40 << 20;

/// Creates the account of disk space that a node shares with its `shards` shards.
pub(super) fn disk_space(config: &Config, shards: u16, data_dir: &DataDir) -> DiskSpace {
    let disk_bytes = data_dir.disk_bytes();
    let fitted = config.storage.fitted(shards.into(), disk_bytes, config.profile);
    let for_logs = disk_bytes.map(|bytes| bytes.saturating_sub(METADATA_BYTES).max(bytes / 4));
    let journals: Vec<u64> =
        (0..shards).map(|shard| device_of(&data_dir.journal_of(ShardId(shard)))).collect();
    DiskSpace::new(shards, fitted.journal_file_bytes, for_logs, config.storage.free_bytes_min)
        .on_devices(device_of(&data_dir.partitions()), &journals)
}

pub(super) fn shard_setups(
    config: &Config,
    plan: &CorePlan,
    data_dir: &DataDir,
    space: &DiskSpace,
    (image, arrivals): (&Image, &[(PartitionId, HandoffNote)]),
    extensions: &ShardExtensions,
) -> Result<Vec<ShardSetup<Shard<Fronts>>>, NodeError> {
    let count = plan.shards.len();
    let memory = Memory::plan(config, memory_limit(), count);
    let budgets = budgets(config, count, data_dir.disk_bytes());
    let config = &memory.bound(config);
    let fitted = config.storage.fitted(count, data_dir.disk_bytes(), config.profile);
    let (file, most) = (fitted.journal_file_bytes, fitted.journal_bytes_max_of_shard(count));
    highwater_base::info!(
        "disk: besides the topics' records, the write-ahead log takes {} MiB now, and up to {} MiB under load; \
         producers are refused when less than {} MiB are free",
        (2 * file * count as u64) >> 20,
        (most * count as u64) >> 20,
        space.floor_bytes() >> 20
    );
    let stored =
        ShardPlacements::new(image.local_shards().collect_tree(), arrivals.iter().cloned().collect_tree());
    let replicas = |partition| {
        let own = image.partition(partition).filter(|state| state.replicas.contains(&config.cluster.node_id));
        own.map_or(0, |state| state.replicas.len())
    };
    let shards = u16::try_from(count).expect("the plan is bounded by its keys");
    let mut files = data_dir_reader::DataDirReader { data_dir, journal_file_bytes: file };
    let homes = Arc::new(check_homes(stored, shards, &mut files, replicas));
    let moves_partitions = count > 1 && config.cores.balance.unwrap_or(extensions.are_movable());
    let moves_clients = count > 1 && config.cores.balance != Some(false);
    let kafka = &config.kafka;
    let bounded = |bytes: u64| u32::try_from(bytes).unwrap_or(u32::MAX);
    let link = LinkConfig {
        frame_bytes_max: bounded(kafka.request_bytes_max),
        connections_max: kafka.connections_max,
        connection_idle: kafka.connection_idle,
        ..LinkConfig::default()
    };
    let spin = match config.cores.spin {
        _ if config.cores.poll_shards => Spin::ENDLESS,
        None => Spin::Auto,
        Some(time) => Spin::Micros(u32::try_from(time.as_micros()).unwrap_or(u32::MAX)),
    };
    let front = KafkaConfig {
        node: config.cluster.node_id,
        listeners: listeners::of_sessions(config),
        security: config.security.clients.of_sessions(entropy()?),
        auto_create_topics: kafka.auto_create_topics,
        auto_create_partitions: config.auto_create_partitions(),
        topic_defaults: config.topic_defaults(),
        request_bytes_max: usize::try_from(kafka.request_bytes_max).unwrap_or(usize::MAX),
        fetch_bytes_max: bounded(kafka.fetch_bytes_max),
        transaction_timeout_ms_max: kafka.transaction_timeout_ms_max,
        offset_metadata_max: config.cluster.client_limits.offset_metadata_bytes_max as usize,
        described: config.broker_settings(),
        ..KafkaConfig::default()
    };
    let producer_expiry = config.cluster.client_limits.producer_id_expiration;
    let scrub_interval = config.storage.scrub_interval;
    let mut fairness = Fairness::default();
    fairness.turn_bytes = TURN_BYTES;
    fairness.paces_backlog = true;
    fairness.disk_window_bytes = config.storage.disk_window_bytes.map(|bytes| bounded(bytes) as usize);
    let mut owned = vec![BTreeSet::new(); count];
    for (&partition, shard) in &homes.placed {
        if let Some(owned) = owned.get_mut(usize::from(shard.0)) {
            owned.insert(partition);
        }
    }
    let mut setups = Vec::with_capacity(count);
    for ((number, core), owned) in (0..).zip(&plan.shards).zip(owned) {
        let shard = ShardId(number);
        let mut storage = fitted.of_shard(shard, count, u64::from_ne_bytes(entropy()?));
        storage.journal.batch_bytes_max = config.storage.batch_bytes_max() as usize;
        storage.unmoved_bytes_max = storage.unmoved_bytes_max.max(2 * storage.journal.batch_bytes_max as u64);
        memory.bound_storage(&mut storage);
        // The shards hold each other to the node's rates.
        storage.compaction_bytes_per_second = config.storage.compaction_bytes_per_second_of_shard(1);
        let shard_config = ShardConfig {
            node: config.cluster.node_id,
            shard,
            storage: StorageConfig { owned: OwnedPartitions::Listed(Arc::new(owned)), ..storage },
            unsent_bytes_max: usize::try_from(kafka.unsent_bytes_max).unwrap_or(usize::MAX),
            in_flight_max: IN_FLIGHT_MAX,
            remote_ops_max: REMOTE_OPS_MAX,
            replication: config.replication_of_shard(1, u64::from_ne_bytes(entropy()?)),
        };
        let (front, own, homes, budgets) =
            (front.clone(), extensions.protocols.clone(), Arc::clone(&homes), budgets.clone());
        let (host, space) = (extensions.host.clone(), space.clone());
        let mut listen = listeners::of_shard(config, number);
        let for_kafka = u8::try_from(listen.len()).expect("the keys allow few listeners");
        listen.extend(own.iter().filter_map(|protocol| protocol.address).map(Listen::Shared));
        setups.push(ShardSetup {
            shard,
            core: core.map(|core| usize::from(core.0)),
            journal_dir: data_dir.journal_of(shard),
            partitions_dir: data_dir.partitions(),
            open_files_max: config.storage.open_files_max_of_shard(count),
            listen,
            link,
            spin,
            kernel_use: KernelUse::default(),
            make: Box::new(move || {
                let fronts =
                    Fronts::new(Kafka::new(front).within(memory.of_requests()), for_kafka, &own, shard);
                let shard = new_shard(shard_config, fronts, host.map(|make| make(shard)));
                if count > 1 { shard.with_budgets(&budgets) } else { shard }
                    .with_space(&space)
                    .with_homes(homes)
                    .with_moves(moves_partitions, moves_clients)
                    .with_producer_expiry(producer_expiry)
                    .with_repair(scrub_interval)
                    .with_fairness(fairness)
                    .within(memory.of_connections())
                    .with_producer_bytes_max(memory.of_producers())
            }),
        });
    }
    Ok(setups)
}

fn budgets(config: &Config, shards: usize, disk_bytes: Option<u64>) -> Budgets {
    let memory = Memory::plan(config, memory_limit(), 1);
    let mut whole =
        memory.bound(config).storage.fitted(shards, disk_bytes, config.profile).of_shard(ShardId(0), 1, 0);
    memory.bound_storage(&mut whole);
    Budgets::new(u16::try_from(shards).expect("the plan is bounded by its keys"), whole)
}

pub(super) fn entropy<const N: usize>() -> Result<[u8; N], NodeError> {
    crate::entropy::entropy().map_err(|error| NodeError::Resources(error.to_string()))
}
