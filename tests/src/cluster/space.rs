//! Draws the runs of the scenario `space`, in which producers fill small disks until the large topic is deleted,
//! or until retention keeps up with them.

use std::time::Duration;

use highwater_shards::ids::{PartitionId, PartitionIndex, TopicId};
use highwater_shards::log::disk::SECTOR;
use highwater_shards::log::room::Shortage;
use highwater_shards::log::storage::StorageConfig;
use highwater_shards::mail::{Durability, LogConfig};

use super::config::{self, GROUPS_FROM, SPACE_FROM};
use crate::config::{Config, Features, SimTopic};
use crate::rng::Rng;

/// The topic that gets seven eighths of the bytes, and is deleted in most runs.
pub const LARGE: TopicId = TopicId(1);
pub const SURVIVOR: TopicId = TopicId(2);
/// The partition of an internal topic. Each producer sends it a small batch once in [`INTERNAL_EVERY`].
pub const INTERNAL: PartitionId = PartitionId { topic: TopicId(3), index: PartitionIndex(0) };
pub const INTERNAL_EVERY: Duration = Duration::from_secs(1);
/// Delay before a failed batch is sent again. Refusals last for many seconds here.
pub const BACKOFF: Duration = Duration::from_millis(100);

const FILE_BYTES: u32 = 128 * 1024;
const PRODUCERS: u32 = 2;

#[derive(Clone, Debug)]
pub struct SpaceScenario {
    /// The size of each node's disk.
    pub disk_bytes: u64,
    /// Whether only the first node's disk has that size. The others then have room for all records.
    pub has_one_small_disk: bool,
    /// Whether the large topic is deleted. If not, retention alone has to keep the disks free.
    pub has_deletion: bool,
    /// The deletion is due when a disk holds this much, or with `None` when a producer is refused.
    pub fill_bytes: Option<u64>,
    /// How long the deletion follows after it is due.
    pub deletion_delay: Duration,
    /// Whether another program takes all free space, from when the deletion is due until it has removed its folders.
    pub has_other_program: bool,
    /// A limit that the free space does not show. A quota takes the place of the disk's size. The free inodes are taken
    /// from when the deletion is due until the faults end.
    pub hidden_limit: Option<Shortage>,
    /// The limit of all partitions, since only logs with the same retention share files.
    pub retention_bytes: Option<u64>,
    /// The partitions that get bulk. Each is listed once for each share of the batches.
    shares: Vec<PartitionId>,
}

pub fn of_seed(seed: u64, features: Features) -> Config {
    let (r, ms) = (&mut Rng::new(seed, "space", 0), Duration::from_millis);
    let number = seed - SPACE_FROM;
    let (nodes, shards): (usize, u16) = (*r.pick(&[1, 3]), *r.pick(&[1, 2]));
    let has_one_small_disk = number % 25 == 5;
    let nodes = if has_one_small_disk { 3 } else { nodes };
    // The floor and the journals leave about two thirds of such a disk to the segments.
    let disk_bytes = (20 + 16 * u64::from(shards) + r.below(8)) * u64::from(FILE_BYTES);
    let has_deletion = number % 5 != 4;
    let (fill_percent, has_other_program, has_retention) = match number % 5 {
        0 => (None, false, false),
        1 => (r.flip().then_some(80), true, false),
        2 | 4 => (None, false, true),
        _ => (Some(r.range(30..90)), false, r.chance(300)),
    };
    let hidden_limit = match number / 5 % 5 {
        2 | 3 => Some(Shortage::Quota),
        4 => Some(Shortage::Inodes),
        _ => None,
    };
    let hot = if has_deletion { 9 } else { r.range(6..10) as usize };
    let large = if has_retention || r.flip() { [hot, 2, 2, 1] } else { [4, 4, 3, 3] };
    // Without a deletion, all six partitions have to fit.
    let retentions_per_disk = if has_deletion { 6..12 } else { 16..20 };
    let mut shares = Vec::new();
    for (topic, weights) in [(LARGE, &large[..]), (SURVIVOR, &[1, 1][..])] {
        for (index, &weight) in (0..).map(PartitionIndex).zip(weights) {
            shares.extend(std::iter::repeat_n(PartitionId { topic, index }, weight));
        }
    }
    let space = SpaceScenario {
        disk_bytes,
        has_one_small_disk,
        has_deletion,
        fill_bytes: fill_percent.map(|percent: u64| disk_bytes * percent / 100),
        // The checkers of refusals need some seconds of them.
        deletion_delay: ms(r.range(1000..3000)
            + hidden_limit.map_or(0, |_| 3000)
            + 5000 * u64::from(has_one_small_disk)),
        has_other_program,
        hidden_limit,
        retention_bytes: has_retention.then(|| disk_bytes / r.range(retentions_per_disk)),
        shares,
    };
    let Features { kill, power_loss, blackout, clean_stop, follower_reads, .. } = features;
    let features = Features { kill, power_loss, blackout, clean_stop, follower_reads, ..Features::default() };
    // The lowest seeds have no further workload.
    let base = config::with(number % GROUPS_FROM, features);
    let isr_min = if nodes > 1 { 2 } else { 1 };
    let topic = |partitions| SimTopic { partitions, replicas: nodes, isr_min, durability: Durability::Fsync };
    // The producers offer one and a half disks, in batches of three sectors on average.
    let batches = u32::try_from(disk_bytes * 3 / 2 / (3 * SECTOR as u64)).expect("small");
    Config {
        seed,
        nodes,
        shards: vec![shards; nodes],
        topics: vec![topic(4), topic(2), topic(1)],
        producers: PRODUCERS,
        consumers: 1,
        batches: batches / PRODUCERS + 20,
        producer_rests: ms(20),
        consumer_rests: ms(4000),
        fault_free_start: ms(2500),
        duration: ms(20_000),
        fault_every: ms(1000)..ms(*r.pick(&[4000, 12_000])),
        storm: false,
        streams: base.net.clone(),
        socket_bytes: 64 * 1024,
        // Long sessions make the idle seconds cheap.
        session: ms(1000),
        lag_max: ms(1500),
        file_bytes: FILE_BYTES.into(),
        batch_bytes_max: FILE_BYTES / 4,
        space: Some(space),
        ..base
    }
}

impl SpaceScenario {
    pub fn log(&self) -> LogConfig {
        let retention_bytes = self.retention_bytes;
        LogConfig { segment_bytes: FILE_BYTES, retention_ms: None, retention_bytes, ..LogConfig::default() }
    }

    pub fn draw_partition(&self, rng: &mut Rng) -> PartitionId {
        *rng.pick(&self.shares)
    }
}

/// Draws the length of a batch's only value. Bulk almost fills its sectors, since padded journal files are not adopted.
pub fn draw_value_len(partition: PartitionId, rng: &mut Rng) -> u32 {
    if partition == INTERNAL {
        return 16;
    }
    u32::try_from(rng.range(2..5) * SECTOR as u64 - 300).expect("small")
}

/// Gives the limits about the proportions to a journal file that they have on a real node.
pub fn scale_limits(storage: &mut StorageConfig, seed: u64) {
    let (mut r, file) = (Rng::new(seed, "space limits", 0), u64::from(FILE_BYTES));
    storage.journal.backlog_bytes_max = FILE_BYTES as usize;
    (storage.unmoved_bytes_soft, storage.unmoved_bytes_max) = (2 * file, 8 * file);
    (storage.checkpoint_bytes, storage.journal_bytes_max) = (*r.pick(&[2, 4]) * file, 32 * file);
    storage.move_bytes = file / *r.pick(&[2, 64]);
}
