//! The settings of a journal. This module does no I/O.

use std::time::Duration;

use super::chunk::CHUNK_BYTES_MAX;
use crate::ids::ShardId;
use crate::log::disk::SECTOR;

/// What recovery does when it finds damage in data that was already flushed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OnDamage {
    /// Recovery fails with [`JournalDamaged`](crate::log::FatalReason::JournalDamaged).
    #[default]
    Refuse,
    /// Recovery truncates the journal before the damage and continues.
    /// [`RecoveryReport::cut`](super::RecoveryReport::cut) says where.
    Truncate,
    /// Recovery skips the damage and replays what follows it. The logs note what they lack, so that other replicas can
    /// supply it.
    Repair,
}

/// Identity, size limits and flush settings of one shard's journal.
#[derive(Clone, Copy, Debug)]
pub struct JournalConfig {
    /// The shard that owns the journal.
    pub shard: ShardId,
    /// The id to use if a new journal is created. Recovery accepts only headers that carry the journal's id.
    ///
    /// The id must be random, so that a client cannot forge such a header inside a record.
    pub new_journal: u64,
    /// Size of a journal file in bytes, a multiple of [`SECTOR`].
    pub file_bytes: u64,
    /// Maximum size of a producer's batch, in bytes. A batch that is copied from another log may be larger. A batch
    /// that exceeds a journal file gets a larger one.
    pub batch_bytes_max: usize,
    /// Soft limit on the size of one journal write, in bytes; a multiple of [`SECTOR`]. A single large batch may exceed
    /// the limit.
    pub chunk_bytes_max: usize,
    /// Maximum delay between an append with [`Urgency::Lazy`](super::Urgency::Lazy) and the start of its flush.
    pub flush_interval: Duration,
    /// Maximum number of concurrent journal writes; at least 1.
    pub writes_in_flight_max: usize,
    /// Limit on the appended bytes that are not durable yet. Above it, the journal
    /// flushes without delay, and [`over_backlog`](super::Journal::over_backlog)
    /// returns `true`. At [`OVERLOAD_FACTOR`] times the limit, appends are refused.
    pub backlog_bytes_max: usize,
    /// Maximum number of obsolete journal files that are kept for recycling.
    pub spare_files_max: usize,
    /// What recovery does when it finds damage in flushed data: fail, or truncate the journal.
    pub on_damage: OnDamage,
}

/// The hard limit on unflushed bytes, as a multiple of [`JournalConfig::backlog_bytes_max`]. Above the hard limit,
/// appends are refused.
pub const OVERLOAD_FACTOR: usize = 2;

impl JournalConfig {
    /// Returns the default settings for `shard`. `new_journal` is the id to use if no journal exists yet.
    pub fn new(shard: ShardId, new_journal: u64) -> Self {
        Self {
            shard,
            new_journal,
            file_bytes: 64 * 1024 * 1024,
            batch_bytes_max: 16 * 1024 * 1024,
            chunk_bytes_max: 1024 * 1024,
            flush_interval: Duration::from_millis(50),
            writes_in_flight_max: 4,
            backlog_bytes_max: 64 * 1024 * 1024,
            spare_files_max: 4,
            on_damage: OnDamage::Refuse,
        }
    }

    pub(super) fn check(&self) {
        let sector = SECTOR as u64;
        assert!(self.file_bytes.is_multiple_of(sector), "a journal file is whole sectors");
        assert!(self.file_bytes / sector <= u64::from(u32::MAX), "sectors are counted in 32 bits");
        assert!(self.chunk_bytes_max.is_multiple_of(SECTOR), "a chunk is whole sectors");
        assert!(self.chunk_bytes_max > 0 && self.writes_in_flight_max > 0, "a bound of 0 lets nothing pass");
        assert!(
            (self.chunk_bytes_max + self.batch_bytes_max) as u64 <= CHUNK_BYTES_MAX / 2,
            "the length of a chunk fits 31 bits"
        );
        assert!(self.file_bytes >= 2 * sector, "a journal file holds its header and a chunk");
    }
}
