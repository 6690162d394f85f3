//! The memory plan of a node. At startup, the node's memory budget is divided into one limit per component.
//!
//! Each component applies backpressure at its limit:
//!
//! - Producers are throttled while too many records are waiting to be written to log segments.
//! - The node stops reading requests while too many are in progress.
//! - The node stops reading from a client that does not read its responses.
//!
//! What clients leave behind is limited too: idle producers and transactional ids are forgotten, and further groups,
//! members, topics and ACLs are refused.
//!
//! This keeps the node below its container's memory limit, so the kernel does not kill it. If the configuration
//! sets a lower limit for a component, the lower limit applies. This code does no I/O.

use std::fmt;

use highwater_control::ControlMemory;
use highwater_shards::log::storage::StorageConfig;
use highwater_shards::shard::ShardMemory;

use super::{Config, REQUEST_OVERHEAD_BYTES};

const MIB: u64 = 1 << 20;

/// A node's baseline memory use in bytes, without shards or traffic. It covers metadata, databases, HTTP and
/// stacks.
const NODE_BYTES: u64 = 24 * MIB;
/// Baseline memory use of a shard, in bytes. It covers the spare buffers and the journal's next block too.
const SHARD_BYTES: u64 = 8 * MIB;
/// Minimum size of one shard's buffer memory, in bytes. The record cache, requests, responses and disk reads each
/// get a part. At this size, each part holds two typical batches.
const BUFFER_BYTES_MIN: u64 = 8 * MIB;
/// A shard takes one client connection for so many bytes of its buffer memory: enough for the state of TLS and for a
/// small request that has partly arrived.
const CONNECTION_BYTES: u64 = 16 * 1024;

/// The memory beyond the node's minimum is divided into these parts.
mod parts {
    pub const BUFFERS: u64 = 12;
    pub const METADATA: u64 = 8;
    pub const PRODUCERS: u64 = 3;
    pub const KEY_MAPS: u64 = 2;
    pub const QUEUES: u64 = 1;
    pub const GROUPS: u64 = 3;
    pub const MEMBERS: u64 = 2;
    pub const TRANSACTIONAL_IDS: u64 = 1;
    pub const ALL: u64 =
        BUFFERS + METADATA + PRODUCERS + KEY_MAPS + QUEUES + GROUPS + MEMBERS + TRANSACTIONAL_IDS;
}

/// A node's memory limit, and each shard's share of it for records, requests, responses and reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Memory {
    allowed: u64,
    needed: u64,
    shards: u64,
    /// Bytes of buffer memory per shard, split among the record cache, requests, responses and disk reads.
    load: u64,
    /// Size of one shard's cache of recent records, in bytes. Records not yet written to log segments count too.
    /// This is a part of `load`.
    records: u64,
    /// The bytes of one shard's records that may wait for the disk in a burst. They share the memory of `records`.
    burst: u64,
    /// The size of one of the [`parts`], in bytes.
    part: u64,
    /// The length of the largest request, in bytes.
    request: u64,
    /// The bytes for uploads to the bucket and reads from it.
    #[doc(hidden)]
    pub bucket: u64,
    /// The bytes for records on their way from the sources of mirrors.
    #[doc(hidden)]
    pub mirror: u64,
}

fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

impl Memory {
    /// Divides the node's memory among `shards` shards. The parameter `allows` is the memory limit of the host or
    /// container. It is used only if `memory_bytes` is not configured.
    pub fn plan(config: &Config, allows: Option<u64>, shards: usize) -> Self {
        let allowed = config.memory_bytes.or(allows).unwrap_or(u64::MAX);
        let shards = u64::try_from(shards.max(1)).unwrap_or(u64::MAX);
        // A quarter is left for memory that the allocator keeps for
        // reuse, and for files and sockets, which the kernel counts too.
        let usable = allowed / 4 * 3;
        let fixed = NODE_BYTES + SHARD_BYTES * shards;
        let least = fixed + BUFFER_BYTES_MIN * shards;
        let remote = &config.storage.remote;
        let bucket = remote.url.as_ref().map_or(0, |_| remote.memory_bytes.min(allowed / 8));
        let mirror =
            config.mirror.sources_dir.as_ref().map_or(0, |_| config.mirror.memory_bytes.min(allowed / 8));
        let part = usable.saturating_sub(least + bucket + mirror) / parts::ALL;
        let load = BUFFER_BYTES_MIN + part * parts::BUFFERS / shards;
        let records = (load / 8 * 3).min(config.storage.tail_bytes / shards);
        let burst = (load / 32 * 9).min(config.storage.burst_bytes.unwrap_or(0) / shards);
        // A request is held whole, and every shard may hold one of the largest size.
        let one_batch = config.cluster.topic_defaults.batch_bytes_max + REQUEST_OVERHEAD_BYTES;
        let request = (load / 4).max(one_batch).min(config.kafka.request_bytes_max);
        Self {
            allowed,
            needed: least.div_ceil(3) * 4,
            shards,
            load,
            records,
            burst,
            part,
            request,
            bucket,
            mirror,
        }
    }

    /// Returns an error message if there is too little memory for this number of shards.
    pub fn too_little(&self) -> Option<String> {
        (self.allowed < self.needed).then(|| {
            format!(
                "the node may use {} MiB of memory (`memory_bytes`, or else the limit of its container or host), and needs {} \
                 MiB with {} shards: allow it more, or give it fewer shards (`cores.shard_count`)",
                self.allowed / MIB,
                self.needed.div_ceil(MIB),
                self.shards
            )
        })
    }

    /// Returns the most shards with which the node would start.
    #[doc(hidden)]
    pub fn shards_max(&self) -> usize {
        size((self.allowed / 4 * 3).saturating_sub(NODE_BYTES) / (SHARD_BYTES + BUFFER_BYTES_MIN))
    }

    fn requests(&self) -> u64 {
        self.load / 4
    }

    /// Returns the bytes in `count` parts. The smallest node takes them from the quarter that is left over.
    fn share(&self, count: u64) -> u64 {
        self.part.max(MIB / 2) * count
    }

    fn answers(&self) -> u64 {
        self.load / 4
    }

    /// Returns the bytes that one shard may use for read-ahead, indexes and compaction.
    fn reads(&self) -> u64 {
        self.load / 8
    }

    /// Returns the bytes that one shard may use for the key map of compaction.
    fn key_map(&self) -> u64 {
        self.reads() / 4 + self.part * parts::KEY_MAPS / self.shards
    }

    /// Returns a copy of `config` with its memory limits lowered to fit this plan.
    #[must_use]
    pub fn bound(&self, config: &Config) -> Config {
        let mut config = config.clone();
        let (kafka, replication) = (&mut config.kafka, &mut config.cluster.replication);
        config.storage.tail_bytes = self.records * self.shards;
        config.storage.burst_bytes = config.storage.burst_bytes.map(|_| self.burst * self.shards);
        kafka.request_bytes_max = self.request;
        kafka.connections_max =
            kafka.connections_max.min(u32::try_from(self.load / CONNECTION_BYTES).unwrap_or(u32::MAX));
        // These limits apply to one connection, and there are many connections.
        kafka.unsent_bytes_max = kafka.unsent_bytes_max.min(self.answers() / 4);
        kafka.fetch_bytes_max = kafka.fetch_bytes_max.min(self.answers() / 4);
        replication.stream_credit_bytes = replication.stream_credit_bytes.min(self.requests() / 4);
        config
    }

    /// Lowers the memory limits in one shard's storage settings so that they fit this plan.
    pub fn bound_storage(&self, storage: &mut StorageConfig) {
        let at_most = |bytes: &mut usize, max: u64| *bytes = (*bytes).min(size(max));
        storage.unmoved_bytes_max = storage.unmoved_bytes_max.min(self.load / 8 * 3);
        storage.unmoved_bytes_soft =
            storage.unmoved_bytes_soft.min(storage.unmoved_bytes_max.midpoint(self.burst));
        // Recovery may have to hold all records since the last checkpoint: those that follow a deletion or a truncation
        // cannot be written to segments until the replay has ended.
        storage.checkpoint_bytes = storage.checkpoint_bytes.min(self.load / 2);
        at_most(&mut storage.journal.backlog_bytes_max, self.burst.max(self.load / 8));
        at_most(&mut storage.reader.ahead_bytes_max, self.reads() / 2);
        at_most(&mut storage.reader.index_bytes_max, self.reads() / 4);
        at_most(&mut storage.cleaner.map_bytes_max, self.key_map());
    }

    /// Returns the memory limits for all connections of one shard together.
    pub fn of_connections(&self) -> ShardMemory {
        // The limit is only half of the share, because one more request of any size may come in.
        ShardMemory { requests_bytes_max: size(self.requests() / 2), answers_bytes_max: size(self.answers()) }
    }

    /// Returns the bytes that one shard may use for requests.
    #[doc(hidden)]
    pub fn of_requests(&self) -> usize {
        size(self.requests())
    }

    /// Returns the bytes that one shard may use for what its replicas know about producers.
    #[doc(hidden)]
    pub fn of_producers(&self) -> usize {
        size(self.share(parts::PRODUCERS) / self.shards)
    }

    /// Returns the bytes that one shard may use for the records of queues.
    #[doc(hidden)]
    pub fn of_queues(&self) -> usize {
        size(self.share(parts::QUEUES) / self.shards)
    }

    /// Returns the shares of the control core.
    #[doc(hidden)]
    pub fn of_control(&self) -> ControlMemory {
        ControlMemory {
            metadata: size(self.share(parts::METADATA)),
            groups: size(self.share(parts::GROUPS)),
            members: size(self.share(parts::MEMBERS)),
            transactional_ids: size(self.share(parts::TRANSACTIONAL_IDS)),
        }
    }

    /// Returns the limits that matter to a first-time reader of the log. `Display` gives all of them.
    #[doc(hidden)]
    pub fn summary(&self) -> String {
        format!(
            "{} MiB may be used, and are taken only as needed (`memory_bytes` sets the limit); the largest request \
             of a client may have {} MiB",
            self.allowed / MIB,
            self.request / MIB
        )
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of_node = |share: u64| share * self.shards / MIB;
        write!(
            f,
            "{} MiB may be used: up to {} for recent records, {} for requests, {} for answers, {} for reads from disk, \
             {} for topics and partitions, {} for producers, {} for groups and offsets, {} for their members; a request \
             may have {} MiB",
            self.allowed / MIB,
            of_node(self.records.max(self.burst)),
            of_node(self.requests()),
            of_node(self.answers()),
            of_node(self.reads()),
            self.share(parts::METADATA) / MIB,
            self.share(parts::PRODUCERS) / MIB,
            self.share(parts::GROUPS) / MIB,
            self.share(parts::MEMBERS) / MIB,
            self.request / MIB
        )
    }
}

#[cfg(test)]
mod tests {
    use highwater_shards::ids::ShardId;

    use super::*;

    fn plan(mib: u64, shards: usize) -> Memory {
        Memory::plan(&Config::default(), Some(mib * MIB), shards)
    }

    #[test]
    fn a_large_host_keeps_the_configured_bounds() {
        let config = Config::default();
        let memory = plan(64 << 10, 4);
        assert_eq!(memory.bound(&config), config);
        let configured = config.storage.of_shard(ShardId(0), 4, 7);
        let mut bounded = configured.clone();
        memory.bound_storage(&mut bounded);
        // The key map follows the memory, because a job that fills it must rewrite the log once more.
        let keys = std::mem::replace(&mut bounded.cleaner, configured.cleaner).map_bytes_max / 32;
        assert!(keys > 10_000_000, "{keys}");
        assert_eq!(format!("{bounded:?}"), format!("{configured:?}"));
    }

    #[test]
    fn in_a_small_container_all_parts_together_stay_below_its_limit() {
        for (mib, shards) in [(64, 1), (200, 1), (200, 3), (512, 2), (1024, 8)] {
            let memory = plan(mib, shards);
            if memory.too_little().is_some() {
                continue;
            }
            let config = memory.bound(&Config::default());
            let mut storage = config.storage.of_shard(ShardId(0), shards, 7);
            memory.bound_storage(&mut storage);
            let connections = memory.of_connections();
            let records = storage.unmoved_bytes_max.max(storage.tail_bytes_max);
            assert!(storage.unmoved_bytes_soft <= storage.unmoved_bytes_max && records > 2 * MIB);
            let all = records
                + (2 * connections.requests_bytes_max + connections.answers_bytes_max) as u64
                + (storage.reader.ahead_bytes_max + storage.reader.index_bytes_max) as u64
                + (storage.cleaner.map_bytes_max + memory.of_producers()) as u64;
            let ControlMemory { metadata, groups, members, transactional_ids } = memory.of_control();
            let all = all * shards as u64 + (metadata + groups + members + transactional_ids) as u64;
            assert!(all <= mib * MIB / 4 * 3, "{mib} MiB, {shards} shards: {all}");
            assert!(
                config.kafka.request_bytes_max * shards as u64 <= mib * MIB / 8,
                "{mib} MiB, {shards} shards"
            );
            assert!(config.kafka.request_bytes_max > config.cluster.topic_defaults.batch_bytes_max);
            assert!(
                u64::from(config.kafka.connections_max) * CONNECTION_BYTES * shards as u64 <= mib * MIB / 3
            );
        }
    }

    #[test]
    fn a_burst_has_the_memory_that_it_asks_for_as_far_as_there_is_any() {
        for (mib, backlog_mib) in [(64 << 10, 1024..=1024), (4 << 10, 130..=170), (200, 3..=8)] {
            let mut config = Config::default();
            config.storage.burst_bytes = Some(2048 * MIB);
            let memory = Memory::plan(&config, Some(mib * MIB), 2);
            let mut storage = memory.bound(&config).storage.of_shard(ShardId(0), 2, 7);
            memory.bound_storage(&mut storage);
            let backlog = storage.journal.backlog_bytes_max as u64;
            assert!(backlog_mib.contains(&(backlog / MIB)), "{mib} MiB: {backlog}");
            assert!(backlog < storage.unmoved_bytes_soft, "a burst is not throttled");
            assert!(storage.unmoved_bytes_soft < storage.unmoved_bytes_max);
            assert!(storage.unmoved_bytes_max <= memory.load / 8 * 3);
        }
    }

    #[test]
    fn what_cannot_work_is_refused_and_says_how_much_is_needed() {
        assert_eq!(plan(64, 1).too_little(), None);
        let why = plan(64, 4).too_little().unwrap();
        assert!(why.starts_with("the node may use 64 MiB") && why.contains("`cores.shard_count`"), "{why}");
        let needed: u64 = why.split("needs ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
        assert!(
            plan(needed, 4).too_little().is_none() && plan(needed - 2, 4).too_little().is_some(),
            "{why}"
        );
        let explicit = Config { memory_bytes: Some(1 << 30), ..Config::default() };
        assert_eq!(
            Memory::plan(&explicit, Some(64 * MIB), 4).too_little(),
            None,
            "the configuration knows better"
        );
    }
}
