//! Settings for the simulation of one shard's log, derived from the seed.
//! The limits are small, so that runs reach them often.

use std::time::Duration;

use highwater_shards::ids::ShardId;
use highwater_shards::log::journal::JournalConfig;
use highwater_shards::log::storage::StorageConfig;
use highwater_shards::mail::LogConfig;

use crate::clocks;
use crate::disk::DiskConfig;
use crate::rng::Rng;

/// Relative frequency of each kind of action. Some runs leave some kinds out.
#[derive(Clone, Copy, Debug)]
pub struct ActionWeights {
    pub append: u32,
    pub truncate: u32,
    pub start: u32,
    pub drop_log: u32,
    pub configure: u32,
    pub read: u32,
    pub find: u32,
    pub high_watermark: u32,
    pub produce: u32,
    pub jump: u32,
    pub fault: u32,
}

impl ActionWeights {
    pub fn sum(&self) -> u32 {
        self.append
            + self.truncate
            + self.start
            + self.drop_log
            + self.configure
            + self.read
            + self.find
            + self.high_watermark
            + self.produce
            + self.jump
            + self.fault
    }
}

#[derive(Clone, Debug)]
pub struct Config {
    pub seed: u64,
    pub partitions: u64,
    pub incarnations: u32,
    /// Number of random actions (appends, reads, faults and so on) after each start of the shard.
    pub actions: u64,
    pub disk: DiskConfig,
    pub weights: ActionWeights,
    pub batch_bytes_max: u32,
    pub keys: u32,
    /// Maximum length of a record's value, in bytes. Batches that are deliberately made large ignore this limit.
    pub value_max: u32,
    /// Chance, in thousandths, that a log is compacted.
    pub compacted: u32,
    /// Longest pause between two actions.
    pub pause: Duration,
    /// Longest time that the simulation skips in one jump.
    pub jump: Duration,
    /// Chance, in thousandths, that a crash is a power loss and not a killed process.
    pub power: u32,
    /// Chance, in thousandths, that the shard shuts down cleanly instead of crashing.
    pub stops: u32,
    /// Chance, in thousandths, that the checkpoint is missing or damaged at a start.
    pub lost_checkpoints: u32,
    /// Chance, in thousandths, that a read of a segment returns a wrong bit.
    pub wrong_reads: u32,
    /// Whether the run ends by corrupting a file (flipping one bit) and then restarting the shard.
    pub rots: bool,
    /// Whether the run tests that journal space is reclaimed.
    /// Near its end, such a run fills the journal twice over with small batches.
    pub fills: bool,
    /// Whether this is a bulk run: mostly large batches go to a few logs, which mostly share the same settings.
    ///
    /// Bulk runs exercise the shortcut that hard-links a whole journal file as a segment.
    /// They also truncate committed records, as after an unclean election.
    pub is_bulk: bool,
    /// What the monotonic clock reads when the run begins: how long the host has been up.
    pub uptime: Duration,
    /// The wall clock when the run begins, in ms since the epoch.
    pub wall_ms: i64,
}

impl Config {
    pub fn of_seed(seed: u64) -> Self {
        let mut r = Rng::new(seed, "log config", 0);
        let small = |r: &mut Rng, range: std::ops::Range<u64>| u32::try_from(r.range(range)).expect("small");
        let us = Duration::from_micros;
        let speed = *r.pick(&[1, 1, 1, 10]);
        let times = |r: &mut Rng, usual: u32| usual * r.pick(&[0, 1, 1, 1, 3]);
        let few = |r: &mut Rng, per_mille: u32| if r.chance(300) { per_mille } else { 0 };
        let is_bulk = Rng::new(seed, "bulk", 0).chance(300);
        let config = Self {
            seed,
            is_bulk,
            partitions: *r.pick(&[1, 1, 2, 3, 5, 8, 12]),
            incarnations: small(&mut r, 2..6),
            actions: r.range(20..140),
            disk: DiskConfig {
                write: us(10 * speed)..us(100 * speed),
                sync: us(50 * speed)..us(300 * speed),
                read: us(10 * speed)..us(80 * speed),
                prepare: us(100 * speed)..us(600 * speed),
            },
            weights: ActionWeights {
                append: 60 * r.pick(&[1, 1, 2]),
                truncate: times(&mut r, 5),
                start: times(&mut r, 3),
                drop_log: times(&mut r, 1),
                configure: times(&mut r, 2),
                read: times(&mut r, 15),
                find: times(&mut r, 4),
                high_watermark: 12,
                jump: times(&mut r, 5),
                fault: times(&mut r, 1),
                produce: times(&mut r, 1),
            },
            batch_bytes_max: *r.pick(&[3000, 3000, 9000]),
            keys: *r.pick(&[1, 3, 20]),
            value_max: *r.pick(&[10, 60, 400, 2000, 8000]),
            compacted: *r.pick(&[0, 0, 300, 1000]),
            pause: us(*r.pick(&[1, 50, 400, 3000])),
            jump: Duration::from_millis(*r.pick(&[10, 1000, 60_000, 3_600_000])),
            power: *r.pick(&[0, 600, 600, 1000]),
            stops: *r.pick(&[0, 150, 150, 600]),
            lost_checkpoints: few(&mut r, 300),
            wrong_reads: few(&mut r, 60),
            rots: r.chance(150),
            fills: r.chance(100),
            uptime: clocks::uptime(seed, 0, 0),
            wall_ms: clocks::date_ms(seed),
        };
        if !is_bulk {
            return config;
        }
        // One batch nearly fills a sector.
        Self {
            partitions: config.partitions.min(3),
            batch_bytes_max: 3950,
            compacted: config.compacted / 5,
            ..config
        }
    }

    /// Returns the limits for one incarnation of the shard. They may differ from those of the previous incarnation.
    pub fn storage(&self, incarnation: u32) -> StorageConfig {
        let mut r = Rng::new(self.seed, "storage config", u64::from(incarnation));
        const KIB: u64 = 1024;
        let batch = u64::from(self.batch_bytes_max);
        // A file has room for its header, and for a chunk with the largest batch.
        let least = (4096 + 4096 + batch + 200).next_multiple_of(4096);
        let mut fixed = Rng::new(self.seed, "journal files", 0);
        let file_bytes = least + 4096 * *fixed.pick(&[0, 1, 4, 12]);
        let mut journal = JournalConfig::new(ShardId(0), Rng::new(self.seed, "journal", 0).draw());
        // In some runs the larger batches need files of their own.
        journal.file_bytes = if fixed.chance(150) { 8192 } else { file_bytes };
        journal.batch_bytes_max = usize::try_from(batch).expect("small");
        journal.chunk_bytes_max = *r.pick(&[4096, 8192, 16384]);
        journal.flush_interval =
            *r.pick(&[Duration::from_micros(100), Duration::from_millis(2), Duration::from_millis(50)]);
        journal.writes_in_flight_max = *r.pick(&[1, 2, 4]);
        journal.backlog_bytes_max = *r.pick(&[16, 64, 256]) * 1024;
        journal.spare_files_max = *r.pick(&[0, 1, 3]);
        let mut config = StorageConfig::new(journal);
        config.tail_bytes_max = *r.pick(&[0, 4, 16, 64]) * KIB;
        config.unmoved_bytes_soft = *r.pick(&[8, 16, 64]) * KIB;
        if self.is_bulk {
            config.unmoved_bytes_soft += file_bytes;
        }
        // Below the soft limit nothing has to be moved to segments, so
        // the largest batch must fit between the two limits.
        config.unmoved_bytes_max = config.unmoved_bytes_soft * *r.pick(&[2, 4]) + batch;
        config.checkpoint_bytes = file_bytes * *r.pick(&[1, 2, 5]);
        config.journal_bytes_max = config.checkpoint_bytes * *r.pick(&[2, 4]) + file_bytes * 4;
        if self.is_bulk {
            config.journal_bytes_max += file_bytes * 4;
        }
        config.move_bytes = *r.pick(&[1, 2 * KIB, 8 * KIB]);
        config.moves_in_flight_max = *r.pick(&[1, 2, 8]);
        config.syncs_in_flight_max = *r.pick(&[1, 2, 8]);
        config.reader.read_bytes = *r.pick(&[512, 4096, 16384]);
        config.reader.read_bytes_beside_writes = config.reader.read_bytes / *r.pick(&[1, 4]);
        config.reader.ahead_bytes_max = *r.pick(&[0, 16 * 1024, 256 * 1024]);
        config.reader.index_bytes_max = *r.pick(&[0, 1024, 64 * 1024]);
        config.reader.reads_in_flight_max = *r.pick(&[1, 2, 16]);
        config.reader.waiting_max = 1000;
        config
    }

    /// Draws the settings of one log.
    pub fn log(&self, r: &mut Rng) -> LogConfig {
        let compact = r.chance(self.compacted);
        let ms = |r: &mut Rng| {
            let most = i64::try_from(self.jump.as_millis()).expect("a jump is short");
            i64::try_from(r.below(most.cast_unsigned().max(1) * 2)).expect("short") + 1
        };
        let segment_bytes =
            u32::try_from(*r.pick(&[700_u64, 1500, 4000, 4000, 16_000, 400_000])).expect("small");
        let drawn = LogConfig {
            compaction_lag_ms_max: None,
            segment_bytes,
            segment_ms: if r.flip() { ms(r) } else { i64::MAX / 4 },
            delete: !compact || r.chance(300),
            compact,
            retention_ms: r.chance(300).then(|| ms(r)),
            retention_bytes: r.chance(300).then(|| r.below(20_000)),
            compaction_lag_ms: if r.flip() { 0 } else { ms(r) },
            tombstone_ms: if r.flip() { 0 } else { ms(r) },
            dirty_permille: *r.pick(&[0, 100, 500]),
        };
        if !self.is_bulk || compact || r.chance(100) {
            return drawn;
        }
        let mut common = Rng::new(self.seed, "bulk retention", 0);
        LogConfig {
            segment_bytes: 400_000,
            segment_ms: i64::MAX / 4,
            retention_ms: common.chance(300).then(|| ms(&mut common)),
            retention_bytes: common.chance(700).then(|| common.below(200_000)),
            ..drawn
        }
    }
}
