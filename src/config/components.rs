//! Translates the configuration into the settings of three components: storage, replication and topics.
//!
//! This code is pure. If `load` accepts a configuration, the translated settings are valid too, because `load`
//! checks the range of each key and rejects contradictory keys. The tests in this file verify this.

use std::time::Duration;

use highwater_shards::ids::ShardId;
use highwater_shards::log::journal::JournalConfig;
use highwater_shards::log::storage::StorageConfig;
use highwater_shards::shard::ReplicationConfig;

use super::shape::Keywords as _;
use super::{Config, JOURNAL_FILES_MIN, Storage};
use crate::metadata::topic_config::{BATCH_BYTES_LIMIT, TopicDefaults};

/// Upper estimate of a journal file's overhead, in bytes. The largest batch has to fit into the rest of the file.
const FILE_OVERHEAD_BYTES: u64 = 64 << 10;

/// Number of extra journal files that a shard keeps for reuse, beyond the files needed to hold `checkpoint_bytes`.
/// The extra files absorb the writes that arrive during a checkpoint.
const SPARE_FILES_MORE: u64 = 2;

/// What the two files of each shard's journal may take together before the files get smaller, in bytes.
const EMPTY_JOURNALS_MAX: u64 = 1 << 30;
const FITTED_FILE_MIN: u64 = 4 << 20;
/// On a disk of up to this size, the journal of the profile `dev` and the metadata would leave little for records.
const TOO_SMALL_FOR_DEV_BYTES: u64 = 128 << 20;

/// Limit on one shard's key map for compaction, in bytes. It holds 67 million keys. The node's memory plan usually
/// allows less.
const KEY_MAP_BYTES_MAX: usize = 2 << 30;

impl Storage {
    /// Returns the highest batch size limit that a topic may set, in bytes. A batch of this size fits into one
    /// journal file.
    pub fn batch_bytes_max(&self) -> u32 {
        let by_file = self.journal_file_bytes.saturating_sub(FILE_OVERHEAD_BYTES);
        u32::try_from(by_file).map_or(BATCH_BYTES_LIMIT, |by_file| by_file.min(BATCH_BYTES_LIMIT))
    }

    /// Returns these settings with smaller journals, if theirs are the default, or those of the profile `dev`, and
    /// would take much of the disk.
    /// [`Self::batch_bytes_max`] must still be taken from the original, so that it does not depend on the disk.
    #[doc(hidden)]
    pub fn fitted(&self, shards: usize, disk_bytes: Option<u64>, profile: Option<super::Profile>) -> Self {
        let (default, mut fitted) = (Config::default().storage, self.clone());
        let disk_bytes = disk_bytes.unwrap_or(u64::MAX);
        let dev = profile.filter(|it| *it == super::Profile::Dev && disk_bytes <= TOO_SMALL_FOR_DEV_BYTES);
        let dev = dev.map(|it| super::layers::of_profile(it).storage);
        let is_default =
            |size: fn(&Self) -> u64| dev.iter().chain([&default]).any(|it| size(it) == size(self));
        if is_default(|it| it.journal_file_bytes) {
            let each = share(EMPTY_JOURNALS_MAX.min(disk_bytes / 16), 2 * shards);
            fitted.journal_file_bytes = (1 << each.max(FITTED_FILE_MIN).ilog2()).min(self.journal_file_bytes);
        }
        if is_default(|it| it.journal_bytes_max) {
            fitted.journal_bytes_max = self.journal_bytes_max.min(disk_bytes / 4);
        }
        fitted
    }

    /// Returns the journal settings of one shard. `new_journal` is the id to use if the journal has to be created.
    /// The id must be unguessable, so that clients cannot craft records that look like journal headers.
    pub fn journal(&self, shard: ShardId, new_journal: u64) -> JournalConfig {
        JournalConfig {
            file_bytes: self.journal_file_bytes,
            batch_bytes_max: self.batch_bytes_max() as usize,
            flush_interval: self.flush_interval,
            on_damage: self.recovery,
            ..JournalConfig::new(shard, new_journal)
        }
    }

    /// Returns the storage settings for a single shard.
    ///
    /// - `shards` is the number of shards on the node.
    /// - `new_journal` is the id to give the shard's journal if the journal has to be created. The id must be
    ///   unguessable (see [`Self::journal`]).
    pub fn of_shard(&self, shard: ShardId, shards: usize, new_journal: u64) -> StorageConfig {
        let tail_bytes = self.tail_bytes_of_shard(shards) as u64;
        let checkpoint_bytes = self.checkpoint_bytes_of_shard(shards);
        let mut journal = self.journal(shard, new_journal);
        // There are enough spare files to reuse every file that a checkpoint releases.
        // Otherwise the file would be deleted and a new one filled with zeros, which
        // would increase the bytes written for the journal by up to half.
        let files = checkpoint_bytes.div_ceil(self.journal_file_bytes) + SPARE_FILES_MORE;
        journal.spare_files_max = usize::try_from(files).unwrap_or(usize::MAX);
        // Batches that are not yet in segments cannot leave memory. Bulk waits there until its journal file is full, so
        // a busy shard may exceed its share of the memory for recent records.
        let unmoved_bytes = tail_bytes.max(self.tail_bytes.min(4 * self.journal_file_bytes));
        let burst_bytes = self.burst_bytes.map_or(0, |all| share(all, shards));
        journal.backlog_bytes_max =
            journal.backlog_bytes_max.max(usize::try_from(burst_bytes).unwrap_or(usize::MAX));
        let mut defaults = StorageConfig::new(journal);
        defaults.cleaner.map_bytes_max = KEY_MAP_BYTES_MAX;
        StorageConfig {
            tail_bytes_max: tail_bytes,
            unmoved_bytes_soft: unmoved_bytes / 2 + burst_bytes,
            unmoved_bytes_max: unmoved_bytes.max(2 * u64::from(self.batch_bytes_max())) + burst_bytes,
            checkpoint_bytes,
            journal_bytes_max: self.journal_bytes_max_of_shard(shards),
            compaction_bytes_per_second: self.compaction_bytes_per_second_of_shard(shards),
            ..defaults
        }
    }

    /// Returns one shard's share of the memory for recent records, in bytes.
    pub fn tail_bytes_of_shard(&self, shards: usize) -> usize {
        usize::try_from(self.tail_bytes).unwrap_or(usize::MAX) / shards.max(1)
    }

    /// Returns the maximum size of one shard's journal in bytes. This is the shard's share of `journal_bytes_max`, but
    /// at least [`JOURNAL_FILES_MIN`] files.
    pub fn journal_bytes_max_of_shard(&self, shards: usize) -> u64 {
        share(self.journal_bytes_max, shards).max(self.journal_file_bytes * JOURNAL_FILES_MIN)
    }

    /// Returns the journal size, in bytes, above which one shard slows its producers down.
    pub fn journal_bytes_soft_of_shard(&self, shards: usize) -> u64 {
        self.journal_bytes_max_of_shard(shards) / 2
    }

    /// Returns how many bytes one shard writes to its journal between checkpoints.
    ///
    /// The result is the shard's share of the configured `checkpoint_bytes`, clamped to this range:
    ///
    /// - At least one journal file, because a checkpoint releases only whole files.
    /// - At most half the journal's soft limit. A checkpoint can then finish before that limit throttles
    ///   producers.
    pub fn checkpoint_bytes_of_shard(&self, shards: usize) -> u64 {
        let soft = self.journal_bytes_soft_of_shard(shards);
        share(self.checkpoint_bytes, shards).clamp(self.journal_file_bytes, soft / 2)
    }

    /// Returns how many partition files one shard may keep open. The result is at least 16.
    pub fn open_files_max_of_shard(&self, shards: usize) -> usize {
        usize::try_from(self.open_files_max).unwrap_or(usize::MAX).div_ceil(shards.max(1)).max(16)
    }

    /// Returns one shard's limit on compaction I/O, in bytes per second. The result is at least 64 KiB per second.
    pub fn compaction_bytes_per_second_of_shard(&self, shards: usize) -> u64 {
        share(self.compaction_bytes_per_second, shards).max(64 << 10)
    }
}

fn share(of_node: u64, shards: usize) -> u64 {
    of_node / u64::try_from(shards.max(1)).unwrap_or(u64::MAX)
}

impl Config {
    /// Returns the replication settings for a single shard.
    ///
    /// - `shards` is the number of shards on the node.
    /// - `seed` is the random seed for the retry jitter. Any value will do.
    pub fn replication_of_shard(&self, shards: usize, seed: u64) -> ReplicationConfig {
        let own = &self.cluster.replication;
        ReplicationConfig {
            lag_max: own.lag_max,
            stream_credit_bytes: u32::try_from(own.stream_credit_bytes).unwrap_or(u32::MAX),
            catch_up_bytes_per_second: own
                .catch_up_bytes_per_second
                .map(|all| share(all, shards).max(64 << 10)),
            seed,
            ..ReplicationConfig::default()
        }
    }

    /// Returns the partition count of an auto-created topic. The first of these applies:
    ///
    /// 1. `kafka.auto_create_partitions`, if it is set.
    /// 2. `cluster.topic_defaults.partitions`, if it differs from its built-in default.
    /// 3. One partition.
    pub fn auto_create_partitions(&self) -> u32 {
        let for_all = Some(self.cluster.topic_defaults.partitions)
            .filter(|&count| count != TopicDefaults::default().partitions);
        self.kafka.auto_create_partitions.or(for_all).unwrap_or(1)
    }

    /// Returns the default topic settings, converted to Kafka's topic config names such as `retention.ms`.
    pub fn topic_defaults(&self) -> TopicDefaults {
        let own = &self.cluster.topic_defaults;
        let mut defaults = TopicDefaults::default();
        defaults.partitions = own.partitions;
        defaults.replication_factor = u16::try_from(own.replication_factor).unwrap_or(u16::MAX);
        defaults.has_bucket = self.storage.remote.url.is_some();
        defaults.batch_bytes_limit = self.storage.batch_bytes_max();
        let millis = |time: Duration| time.as_millis().to_string();
        let unbounded = || "-1".to_owned();
        for (name, value) in [
            ("highwater.durability", own.durability.word().to_owned()),
            ("min.insync.replicas", own.isr_min.to_string()),
            ("max.message.bytes", own.batch_bytes_max.to_string()),
            ("cleanup.policy", own.cleanup_policy.word().to_owned()),
            ("retention.ms", own.retention.map_or_else(unbounded, millis)),
            ("retention.bytes", own.retention_bytes.map_or_else(unbounded, |bytes| bytes.to_string())),
            ("segment.bytes", own.segment_bytes.to_string()),
            ("segment.ms", millis(own.segment_age)),
            ("delete.retention.ms", millis(own.tombstone_age)),
            ("min.compaction.lag.ms", millis(own.compaction_lag)),
            ("min.cleanable.dirty.ratio", (f64::from(own.dirty_permille) / 1000.0).to_string()),
        ] {
            defaults.set(name, &value).expect("the keys take only what the topic settings take");
        }
        defaults
    }
}

#[cfg(test)]
mod tests {
    use highwater_shards::log::journal::{Journal, JournalStart};

    use super::*;
    use crate::metadata::image::Image;
    use crate::metadata::topic_config::{ConfigSource, describe_cluster};
    use crate::{Setting, Sources, load};

    fn with(settings: &[(&str, &str)]) -> Option<Config> {
        let flag = |(path, value): &(&str, &str)| Setting {
            path: (*path).into(),
            value: (*value).into(),
            flag: String::new(),
        };
        load(&Sources { flags: settings.iter().map(flag).collect(), ..Sources::default() })
            .ok()
            .map(|l| l.config)
    }

    #[test]
    fn a_shard_replicates_as_its_own_defaults_say_unless_a_key_says_otherwise() {
        let replication = |settings: &[_]| with(settings).unwrap().replication_of_shard(4, 7);
        assert_eq!(replication(&[]), ReplicationConfig { seed: 7, ..ReplicationConfig::default() });
        let slow = replication(&[
            ("cluster.replication.lag_max_ms", "1500"),
            ("cluster.replication.stream_credit_bytes", "1MiB"),
            ("cluster.replication.catch_up_bytes_per_second", "40MiB"),
        ]);
        assert_eq!(slow.lag_max, Duration::from_millis(1500));
        assert_eq!(slow.stream_credit_bytes, 1 << 20);
        assert_eq!(slow.catch_up_bytes_per_second, Some(10 << 20));
        assert!(with(&[("cluster.replication.stream_credit_bytes", "2GiB")]).is_none());
    }

    #[test]
    fn what_the_configuration_accepts_the_parts_accept() {
        let mut accepted = 0;
        for file in ["1MiB", "1028KiB", "2MiB", "8MiB", "64MiB", "128MiB", "4GiB"] {
            for batch in ["1KiB", "983040", "983041", "1MiB", "4MiB", "8MiB", "100MiB"] {
                for request in ["64KiB", "100MiB", "1GiB"] {
                    let settings = [
                        ("storage.journal_file_bytes", file),
                        ("cluster.topic_defaults.batch_bytes_max", batch),
                        ("kafka.request_bytes_max", request),
                        ("storage.journal_bytes_max", "16GiB"),
                    ];
                    let Some(config) = with(&settings) else { continue };
                    accepted += 1;
                    let journal = config.storage.journal(ShardId(0), 7);
                    assert!(config.cluster.topic_defaults.batch_bytes_max <= journal.batch_bytes_max as u64);
                    Journal::new(journal, JournalStart::Begin);
                    config.topic_defaults();
                }
            }
        }
        assert!(accepted > 20, "only {accepted}: the bounds refuse what should work");
    }

    #[test]
    fn topic_settings_take_the_place_of_kafkas_defaults() {
        let keys = [
            ("cluster.topic_defaults.durability", "replicated"),
            ("cluster.topic_defaults.batch_bytes_max", "2MiB"),
            ("cluster.topic_defaults.partitions", "9"),
            ("cluster.topic_defaults.cleanup_policy", "compact,delete"),
            ("cluster.topic_defaults.retention_ms", "none"),
            ("cluster.topic_defaults.retention_bytes", "3GiB"),
            ("cluster.topic_defaults.segment_bytes", "1KiB"),
            ("cluster.topic_defaults.segment_ms", "1h"),
            ("cluster.topic_defaults.tombstone_ms", "0"),
            ("cluster.topic_defaults.compaction_lag_ms", "5min"),
            ("cluster.topic_defaults.dirty_permille", "15"),
        ];
        let mut want = TopicDefaults::default();
        want.partitions = 9;
        want.batch_bytes_limit = Config::default().storage.batch_bytes_max();
        want.set("highwater.durability", "replicated").unwrap();
        want.set("max.message.bytes", "2097152").unwrap();
        for (name, value) in [
            ("cleanup.policy", "compact,delete"),
            ("retention.ms", "-1"),
            ("retention.bytes", "3221225472"),
            ("segment.bytes", "1024"),
            ("segment.ms", "3600000"),
            ("delete.retention.ms", "0"),
            ("min.compaction.lag.ms", "300000"),
            ("min.cleanable.dirty.ratio", "0.015"),
        ] {
            want.set(name, value).unwrap();
        }
        assert_eq!(with(&keys).unwrap().topic_defaults(), want);
    }

    #[test]
    fn a_topic_without_settings_has_the_log_of_the_defaults_and_says_where_each_comes_from() {
        let sources = |config: &Config| -> Vec<_> {
            let given = describe_cluster(&Image::default(), &config.topic_defaults()).into_iter();
            given.filter(|entry| entry.source != ConfigSource::Default).map(|e| (e.name, e.source)).collect()
        };
        assert_eq!(sources(&Config::default()), [("max.message.bytes", ConfigSource::File)]);
        let config = with(&[("cluster.topic_defaults.retention_ms", "1h")]).unwrap();
        let want = [("max.message.bytes", ConfigSource::File), ("retention.ms", ConfigSource::File)];
        assert_eq!(sources(&config), want);
    }

    #[test]
    fn the_journal_is_shared_by_the_shards_and_each_has_room_for_its_files() {
        const MIB: u64 = 1 << 20;
        let storage = Config::default().storage;
        assert_eq!(storage.journal_bytes_max_of_shard(1), 2048 * MIB);
        assert_eq!(storage.journal_bytes_max_of_shard(4), 512 * MIB);
        assert_eq!(storage.journal_bytes_max_of_shard(100), 256 * MIB, "four files");
        assert_eq!(storage.journal_bytes_soft_of_shard(4), 256 * MIB);
        assert_eq!(storage.checkpoint_bytes_of_shard(2), 256 * MIB);
        assert_eq!(storage.checkpoint_bytes_of_shard(100), 64 * MIB, "one file");
        assert_eq!((storage.open_files_max_of_shard(4), storage.open_files_max_of_shard(4000)), (4096, 16));
        assert_eq!(storage.compaction_bytes_per_second_of_shard(4), 16 * MIB);
    }

    #[test]
    fn journal_bounds_that_cannot_work_are_refused() {
        let refused = |settings: &[(&str, &str)]| with(settings).is_none();
        let (max, file, checkpoint) =
            ("storage.journal_bytes_max", "storage.journal_file_bytes", "storage.checkpoint_bytes");
        assert!(refused(&[(max, "255MiB"), (checkpoint, "1MiB")]), "less than four files");
        assert!(!refused(&[(max, "256MiB"), (checkpoint, "64MiB")]));
        assert!(refused(&[(file, "1GiB")]), "the bound must grow with the files");
        assert!(refused(&[(checkpoint, "513MiB")]), "producers are slowed down before a checkpoint ends");
        assert!(!refused(&[(checkpoint, "512MiB")]));
    }

    #[test]
    fn shards_share_the_tail() {
        let config = Config::default();
        assert_eq!(config.storage.tail_bytes_of_shard(4), 64 << 20);
        assert_eq!(config.storage.tail_bytes_of_shard(0), 256 << 20);
    }

    #[test]
    fn journals_shrink_with_many_shards_and_with_a_small_disk_unless_their_size_is_set() {
        let mut storage = Config::default().storage;
        let mib = |storage: &Storage, shards, gib: u64| {
            storage.fitted(shards, Some(gib << 30), None).journal_file_bytes >> 20
        };
        assert_eq!([1, 8, 9, 64, 256].map(|shards| mib(&storage, shards, 1000)), [64, 64, 32, 8, 4]);
        assert_eq!([1, 4].map(|shards| mib(&storage, shards, 1)), [32, 8]);
        assert_eq!(storage.fitted(1, Some(4 << 30), None).journal_bytes_max, 1 << 30);
        storage.journal_file_bytes = 128 << 20;
        assert_eq!(mib(&storage, 64, 1), 128);
        let dev = Config::from_yaml("profile: dev").unwrap();
        let file_mib =
            |disk_mib: u64| dev.storage.fitted(1, Some(disk_mib << 20), dev.profile).journal_file_bytes >> 20;
        assert_eq!([64, 256].map(file_mib), [4, 16]);
    }
}
