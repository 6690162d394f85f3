//! What all jobs of a shard's storage work on: the logs, the journal, the disk, the time and the storage's phase. It
//! holds the state of no job, and calls none.

use std::collections::VecDeque;
use std::time::Duration;

use super::disk_queue::{DiskQueue, StorageOp};
use super::log::{PartitionLog, StrayFiles};
use super::pieces::ChorePieces;
use super::space_gauge::SpaceGauge;
use super::table::LogTable;
use super::{RecoverySource, StorageConfig, StorageEvent};
use crate::log::disk::{DiskEvent, DiskOp, DiskPurpose, OpNo};
use crate::log::journal::{Journal, OnDamage};
use crate::log::reader::Reader;
use crate::log::{FatalReason, Slot};
use crate::stats::StorageStats;
use crate::time::Instant;

/// Pause between attempts to write to segments while the disk is full.
pub(super) const NO_SPACE_RETRY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct StorageCore {
    pub config: StorageConfig,
    pub now: Instant,
    pub logs: LogTable,
    /// The journal, or `None` until all logs are restored from the checkpoint or rebuilt from their segments.
    pub journal: Option<Box<Journal>>,
    /// Every journal chunk up to this sequence number is durable.
    pub flushed: u64,
    pub io: DiskQueue,
    /// Reads and caches segments. A job that changes a segment's file tells it so.
    pub reader: Reader,
    pub events: VecDeque<StorageEvent>,
    pub counts: StorageStats,
    pub space: SpaceGauge,
    pub pieces: ChorePieces,
    /// Whether damage is noted and repaired. Otherwise it fails the read or the recovery that meets it.
    pub is_repair_enabled: bool,
    /// Whether the previous run shut down cleanly. If so, the folders hold exactly the files that the
    /// checkpoint references.
    pub is_clean_start: bool,
    phase: StoragePhase,
    stop: StorageShutdown,
    /// Retry time after a disk-full error. Until then, only what frees space begins.
    no_space_until: Option<Instant>,
}

#[derive(Debug)]
enum StoragePhase {
    /// The logs are being restored from the checkpoint and the journal.
    Recovering(RecoverySource),
    Running,
    Stopped,
    Failed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StorageShutdown {
    No,
    /// Shutdown has begun. Log deletions that did not fit into the journal earlier are being appended.
    Dropping,
    /// The journal is being flushed.
    Flushing,
    /// The remaining journal entries are being applied to the segments, and the final checkpoint is being made.
    Settling,
}

fn whole_ms(now: Instant) -> i64 {
    i64::try_from(now.as_nanos() / 1_000_000).expect("nanoseconds of 64 bits are fewer milliseconds")
}

impl StorageCore {
    pub fn new(config: StorageConfig) -> Self {
        Self {
            now: Instant::ZERO,
            logs: LogTable::default(),
            journal: None,
            flushed: 0,
            io: DiskQueue::new(&config),
            reader: Reader::new(config.reader),
            events: VecDeque::new(),
            counts: StorageStats::default(),
            space: SpaceGauge::default(),
            pieces: ChorePieces::new(config.move_bytes),
            is_repair_enabled: false,
            is_clean_start: false,
            phase: StoragePhase::Recovering(RecoverySource::New),
            stop: StorageShutdown::No,
            no_space_until: None,
            config,
        }
    }

    pub fn add_log(&mut self, log: PartitionLog) -> Slot {
        self.counts.segments += log.segments.len() as u64;
        self.counts.segment_bytes += log.segments.bytes();
        self.logs.add(log)
    }

    pub fn remove_log(&mut self, slot: Slot) -> Box<PartitionLog> {
        let log = self.logs.remove(slot);
        self.counts.segments -= log.segments.len() as u64;
        self.counts.segment_bytes -= log.segments.bytes();
        log
    }

    pub fn is_running(&self) -> bool {
        matches!(self.phase, StoragePhase::Running)
    }

    /// Whether the shard's storage has stopped or failed. Disk events that arrive later are ignored.
    pub fn is_over(&self) -> bool {
        matches!(self.phase, StoragePhase::Stopped | StoragePhase::Failed)
    }

    pub fn is_recovering(&self) -> bool {
        matches!(self.phase, StoragePhase::Recovering(_))
    }

    /// Whether segment files may be changed now. This is `false` after a stop or failure, and during part of recovery.
    pub fn can_move(&self) -> bool {
        match &self.phase {
            StoragePhase::Recovering(_) => self.journal.is_some(),
            StoragePhase::Running => true,
            StoragePhase::Stopped | StoragePhase::Failed => false,
        }
    }

    pub fn has_failed(&self) -> bool {
        matches!(self.phase, StoragePhase::Failed)
    }

    /// Whether the storage runs and no shutdown has begun.
    pub fn is_serving(&self) -> bool {
        self.is_running() && !self.is_stopping()
    }

    pub fn is_stopping(&self) -> bool {
        self.stop != StorageShutdown::No
    }

    pub fn is_settling(&self) -> bool {
        self.stop == StorageShutdown::Settling
    }

    pub fn shutdown(&self) -> StorageShutdown {
        self.stop
    }

    /// Returns what the logs are being recovered from, as far as that is known, or `None` after recovery.
    pub fn recovery_source(&self) -> Option<RecoverySource> {
        match self.phase {
            StoragePhase::Recovering(source) => Some(source),
            _ => None,
        }
    }

    pub fn recover_from(&mut self, source: RecoverySource) {
        assert!(self.is_recovering(), "recovery does not begin again");
        self.phase = StoragePhase::Recovering(source);
    }

    pub fn end_recovery(&mut self) -> RecoverySource {
        let source = self.recovery_source().expect("the journal is recovered once");
        assert!(self.journal.is_some(), "a running storage has a journal");
        self.phase = StoragePhase::Running;
        source
    }

    pub fn advance_shutdown(&mut self, next: StorageShutdown) {
        assert_eq!(next as u8, self.stop as u8 + 1, "a shutdown takes its steps in order");
        self.stop = next;
    }

    pub fn finish(&mut self) {
        assert!(self.is_recovering() || self.is_settling(), "a running storage settles before it stops");
        self.phase = StoragePhase::Stopped;
        self.events.push_back(StorageEvent::Stopped);
    }

    pub fn fail(&mut self, reason: FatalReason) {
        if self.has_failed() {
            return;
        }
        tracing::error!(%reason, "log storage failed");
        self.phase = StoragePhase::Failed;
        self.io.clear();
        self.events.push_back(StorageEvent::Fatal(reason));
    }

    pub fn issue(&mut self, what: StorageOp, op: impl FnOnce(OpNo) -> DiskOp) {
        let purpose = match what {
            StorageOp::Scrub | StorageOp::Rewrite => DiskPurpose::Check,
            // Requests wait for these.
            StorageOp::Put(slot) | StorageOp::PutIndex(slot) | StorageOp::SyncForHandoff(slot, _)
                if self.logs.is_frozen(slot) =>
            {
                DiskPurpose::Consumer
            }
            _ => DiskPurpose::Background,
        };
        self.io.issue(what, purpose, |number| self.space.count(op(number)));
    }

    /// Pauses all writes to segments for [`NO_SPACE_RETRY`], because the disk
    /// is full. Nothing is lost, since the journal still holds everything.
    pub fn on_no_space(&mut self, file: &dyn std::fmt::Display) {
        self.space.measure_soon();
        if self.no_space_until.is_none() {
            tracing::error!(
                shard = %self.config.journal.shard, %file,
                "disk full: no space left to move records to segments; retrying every second"
            );
        }
        self.no_space_until = Some(self.now + NO_SPACE_RETRY);
    }

    /// Whether a write has just failed, or the little room that is left is kept for evacuation and checkpoints.
    pub fn is_disk_full(&self) -> bool {
        self.no_space_until.is_some() || self.space.is_exhausted()
    }

    /// Whether batches stay in the journal for lack of space.
    pub fn holds_moves(&self) -> bool {
        self.is_disk_full() || self.journal_comes_first()
    }

    pub fn no_space_until(&self) -> Option<Instant> {
        self.no_space_until
    }

    /// Lets writes to segments be tried again if their pause is over. Returns whether it has just ended.
    pub fn end_no_space_pause(&mut self) -> bool {
        self.no_space_until.take_if(|at| *at <= self.now).is_some()
    }

    /// Returns the size of the journal files that no checkpoint has released.
    pub fn journal_bytes(&self) -> u64 {
        self.journal.as_ref().map_or(0, |journal| journal.live_bytes())
    }

    /// Whether a full disk may keep appended records from being flushed.
    pub fn lacks_space(&self) -> bool {
        self.journal.as_ref().is_some_and(|journal| journal.lacks_space())
    }

    /// Whether segment writes must pause because the journal has failed to create its next file.
    ///
    /// On a full disk, any freed space must go to the journal first. Without a new file, the journal cannot recycle its
    /// old files and would refuse appends forever.
    pub fn journal_comes_first(&self) -> bool {
        self.is_serving()
            && !self.space.has_two_disks()
            && self.journal.as_ref().is_some_and(|journal| journal.cannot_grow())
    }

    /// Flushes what has been appended without waiting for the flush interval.
    pub fn flush_soon(&mut self) {
        self.journal.iter_mut().for_each(|journal| journal.flush_soon());
    }

    pub fn salvages(&self) -> bool {
        self.config.journal.on_damage == OnDamage::Repair
    }

    pub fn has_no_stray_files(&self, log: &PartitionLog) -> bool {
        match log.stray_files {
            StrayFiles::CleanedUp => true,
            StrayFiles::AsLeft => self.is_clean_start,
            StrayFiles::Unknown | StrayFiles::Rebuilt => false,
        }
    }

    pub fn log_failure(&self, event: &DiskEvent, what: &'static str) {
        if let DiskEvent::Done { result: Err(error), .. } = event {
            tracing::warn!(shard = %self.config.journal.shard, %error, "{what}; leaving it on the disk");
        }
    }

    /// Tells the storage that the monotonic time `now` equals the wall-clock time `wall_ms`, in ms since the epoch. The
    /// ages of records are computed from this mapping.
    pub fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.now = now;
        self.config.wall_ms_at_zero = wall_ms.saturating_sub(whole_ms(now));
    }

    /// Returns the wall-clock time in ms since the epoch.
    pub fn wall_ms(&self) -> i64 {
        self.wall_ms_at(self.now)
    }

    /// Converts the monotonic time `at` to wall-clock time, in ms since the epoch.
    pub fn wall_ms_at(&self, at: Instant) -> i64 {
        self.config.wall_ms_at_zero.saturating_add(whole_ms(at))
    }

    /// Converts the wall-clock time `at_ms` to a monotonic deadline.
    pub fn deadline_from_wall_ms(&self, at_ms: i64) -> Instant {
        let ms = u64::try_from(at_ms.saturating_sub(self.config.wall_ms_at_zero)).unwrap_or(0);
        Instant::ZERO + Duration::from_millis(ms)
    }

    /// Returns the size of a piece if chores give way to appends. Freeing space and stopping come first.
    pub fn piece_bytes(&self) -> Option<u64> {
        self.pieces.bytes(self.now).filter(|_| self.is_serving() && !self.space.is_tight())
    }

    /// Returns the bytes per second of checks that do not wait, and of rewrites.
    pub fn repair_rate(&self) -> u64 {
        self.config.compaction_bytes_per_second.saturating_mul(4).max(64 * 1024 * 1024)
    }
}
