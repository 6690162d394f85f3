//! The log storage of one shard. It writes the batches of all the shard's partitions first to the journal (a shared
//! write-ahead log), and later to each partition's segment files.
//!
//! This module is a pure state machine that the shard drives. It reads no clock and touches no file: it issues disk
//! operations and handles their results. Three rules keep records safe:
//!
//! - An entry is reported as durable only once the journal is flushed.
//! - Only flushed entries are written to segments.
//! - A journal file is released only once the segments that hold its entries are durable.
//!
//! A batch goes through these stages:
//!
//! 1. The batch is appended to the journal, kept in memory (`log.rs`, `memory.rs`) and flushed.
//! 2. The batch is *moved*: written to the last segment of its log (`moves.rs`, `task.rs`). Only then may the batch be
//!    evicted from memory. Afterwards, reads take the batch from the segment (`reads.rs`).
//! 3. A *checkpoint* makes the segment durable (`checkpoints.rs`). After that the journal no longer needs the batch.
//!
//! A high-volume log skips the write in stage 2 and hard-links a full journal file as a segment (`adoption.rs`,
//! `recycling.rs`). The file may hold batches of other logs too, which reads of the segment skip.
//!
//! A storage that repairs ([`Storage::repair`]) knows what each log lacks (`damage.rs`). Recovery (`salvage.rs`) and the
//! scrubber (`scrub.rs`) find that out, and the damaged segments are written anew (`rewrites.rs`).
//!
//! A log can go to the storage of another shard while it runs (`handoff.rs`, `homes.rs`, `claims.rs`).
//!
//! A *note* is a journal entry that truncates a log, advances the log start offset, or deletes the log.
//!
//! A checkpoint takes these steps:
//!
//! 1. For each log, it syncs the segments and the folder, and then encodes the log's state.
//! 2. It waits until the journal has flushed every entry that the encoded states reflect.
//! 3. It replaces the previous checkpoint file with the new file.
//! 4. It releases the journal files before the *replay point*, the position where recovery starts to read the journal.
//!
//! The invariants below always hold. The first two compare journal positions: for example, a log is never
//! checkpointed further than it is written to segments. The last two order events in time: `a -> b` means that `a`
//! happens before `b`.
//!
//! ```text
//! checkpointed <= moved <= flushed <= appended      for each log, as positions in the journal
//! replay point <= the first entry of any log that is not checkpointed
//! segment and folder synced -> log encoded -> journal flushed that far -> checkpoint replaced
//!   -> journal files released
//! note flushed -> files truncated or removed -> later batches written
//! ```

mod adoption;
mod api;
mod borrowed_budget;
pub mod budgets;
mod checkpoints;
#[doc(hidden)]
pub mod claims;
mod compaction;
mod completions;
mod damage;
mod handoff;
mod homes;
mod index;
mod log;
mod marks;
mod memory;
mod moves;
mod reads;
mod rebuild;
mod recovery;
mod recycling;
mod removal;
mod retention;
mod rewrites;
mod rolls;
mod running;
mod salvage;
mod scrub;
mod task;
#[cfg(test)]
mod tests;
mod writes;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub use super::reader::ReadFault;
#[doc(hidden)]
pub use api::ReadRequest as Wanted;
pub use api::{
    FoundBatch, OwnedPartitions, ReadLookup, ReadRequest, RecoverySource, RepairEvent,
    ReplicationStateSource, StorageConfig, StorageEvent, StorageReport,
};

use super::FatalReason;
use super::checkpoint::Damage;
use super::disk::{DiskEvent, DiskOp, DiskPurpose, FileName, OpNo, SegmentName};
use super::journal::{AppendRefused, Journal, Marker, OPS_FROM, Urgency};
use super::reader::Reader;
use super::{Lsn, Note, Slot};
use crate::batch::BatchHeader;
use crate::ids::{LeaderEpoch, Map, Offset, PartitionId};
use crate::mail::LogConfig;
use crate::stats::{JournalStats, StorageStats};
use crate::time::Instant;

use super::adopted::{AdoptedReadStep, AdoptedReads};
use adoption::Adoptions;
use borrowed_budget::BorrowedBudget;
use checkpoints::Checkpoints;
use compaction::Compactions;
pub(crate) use handoff::DetachedLog;
use handoff::LogHandoffs;
use log::{PartitionLog, TailBatch};
use memory::TailMemory;
use moves::MoveScheduler;
use reads::PendingLogReads;
use recovery::StorageRecovery;
use recycling::RecycleStep;
use removal::LogRemovals;
use retention::RetentionSchedule;
use rewrites::RunningRewrite;
use scrub::Scrubber;
use task::LogTask;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    OwnedPartitions as Owned, ReadLookup as Found, RecoverySource as Start, ReplicationStateSource as Noted,
};

/// The log storage of one shard, which holds the batches of all its partitions; see the module's documentation.
#[derive(Debug)]
pub struct Storage {
    config: StorageConfig,
    phase: StoragePhase,
    now: Instant,
    /// All logs, indexed by slot. A dropped log stays here until its folder is removed.
    logs: Vec<Option<Box<PartitionLog>>>,
    /// Maps each partition to its index in `logs`. Dropped logs are left out.
    by_id: Map<PartitionId, Slot>,
    /// The journal, or `None` until all logs are restored from the checkpoint or rebuilt from their segments.
    journal: Option<Box<Journal>>,
    memory: TailMemory,
    /// Size of all batches that are not yet written to a segment, in bytes.
    unmoved_bytes: u64,
    /// Every journal chunk up to this sequence number is durable.
    flushed: u64,
    /// Whether the previous run shut down cleanly. If so, the folders hold exactly the files that the
    /// checkpoint references.
    is_clean_start: bool,
    in_flight: Map<OpNo, StorageOp>,
    last_op: u64,
    ops: VecDeque<DiskOp>,
    events: VecDeque<StorageEvent>,
    moves: MoveScheduler,
    retention: RetentionSchedule,
    removals: LogRemovals,
    checkpoints: Checkpoints,
    compactions: Compactions,
    adoptions: Adoptions,
    handoffs: LogHandoffs,
    /// What the shard borrows from the others, if there are any.
    borrowed_budget: Option<Box<BorrowedBudget>>,
    /// Whether damage is noted and repaired. Otherwise it fails the read or the recovery that meets it.
    is_repair_enabled: bool,
    /// What the logs lack. Whole logs have no entry.
    damaged: BTreeMap<Slot, Damage>,
    /// Whether recovery has lost entries of unknown partitions. A log that it did not find may then have had records.
    has_lost_logs: bool,
    /// The report of a recovery that found no journal file, until there is one. A shard that was given partitions and
    /// has no journal has therefore lost it.
    unreported: Option<Box<StorageReport>>,
    scrubber: Scrubber,
    rewriting: Option<Box<RunningRewrite>>,
    adopted_reads: AdoptedReads,
    /// Follow-up disk reads that are ready to be issued. One read of a segment can take several disk reads if the
    /// segment is a hard-linked journal file.
    view_reads: VecDeque<DiskOp>,
    reader: Reader,
    reads: PendingLogReads,
    /// Retry time after a disk-full error. Until then, no segment write, compaction or checkpoint begins.
    no_space_until: Option<Instant>,
    stop: StorageShutdown,
    counts: StorageStats,
}

#[derive(Debug)]
enum StoragePhase {
    /// The logs are being restored from the checkpoint and the journal.
    Recovering(Box<StorageRecovery>),
    Running,
    Stopped,
    Failed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StorageShutdown {
    No,
    /// Shutdown has begun. Log deletions that did not fit into the journal earlier are being appended.
    Dropping,
    /// The journal is being flushed.
    Flushing,
    /// The remaining journal entries are being applied to the segments, and the final checkpoint is being made.
    Settling,
}

/// The purpose of a disk operation in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StorageOp {
    /// Stores batches in a segment, either with a write or by hard-linking a full journal file as the segment.
    Put(Slot),
    /// Writes entries to a segment's index file. Losing these entries makes reads slower, but not wrong.
    PutIndex(Slot),
    List(Slot),
    Read(Slot),
    FileChanges(Slot, FileName),
    Recycle(RecycleStep),
    RemoveFolder(Slot),
    /// Makes the removal of the log's folder durable.
    SyncFolderRemoval(Slot),
    /// Removes a folder that belongs to no log.
    RemoveOrphan(PartitionId),
    SyncOrphan(PartitionId),
    /// Removes a file that compaction has replaced.
    RemoveObsolete(SegmentName),
    SyncFile(Slot, FileName),
    SyncFolder(Slot),
    /// Syncs a file of a log that is about to leave the shard, or with `None` its folder.
    SyncForHandoff(Slot, Option<FileName>),
    ReplaceCheckpoint,
    Recovery,
    Scrub,
    Rewrite,
}

/// Pause between attempts to write to segments while the disk is full.
const NO_SPACE_RETRY: Duration = Duration::from_secs(1);
/// Maximum throttle time for producers.
const THROTTLE_MAX: Duration = Duration::from_secs(1);
/// Longest sleep before the wall clock is checked again. A forward jump of the clock can make a deadline due early.
const WALL_CLOCK_RECHECK: Duration = Duration::from_secs(60);

fn whole_ms(now: Instant) -> i64 {
    i64::try_from(now.as_nanos() / 1_000_000).expect("nanoseconds of 64 bits are fewer milliseconds")
}

impl Storage {
    /// Creates the log storage of a shard. The storage starts in recovery, and its first disk operation reads the
    /// checkpoint.
    pub fn new(config: StorageConfig) -> Self {
        assert!(config.unmoved_bytes_soft <= config.unmoved_bytes_max, "the soft bound comes first");
        assert!(
            config.moves_in_flight_max > 0 && config.syncs_in_flight_max > 0,
            "a bound of 0 lets nothing pass"
        );
        Self {
            phase: StoragePhase::Recovering(Box::default()),
            now: Instant::ZERO,
            logs: Vec::new(),
            by_id: Map::default(),
            journal: None,
            memory: TailMemory::default(),
            unmoved_bytes: 0,
            flushed: 0,
            is_clean_start: false,
            in_flight: Map::default(),
            last_op: 0,
            ops: VecDeque::new(),
            events: VecDeque::new(),
            moves: MoveScheduler::default(),
            retention: RetentionSchedule::default(),
            removals: LogRemovals::default(),
            checkpoints: Checkpoints::default(),
            compactions: Compactions::new(config.compaction_bytes_per_second),
            adoptions: Adoptions::default(),
            handoffs: LogHandoffs::default(),
            borrowed_budget: None,
            is_repair_enabled: false,
            damaged: BTreeMap::new(),
            has_lost_logs: false,
            unreported: None,
            scrubber: Scrubber::default(),
            rewriting: None,
            adopted_reads: AdoptedReads::new(config.reader.read_bytes, config.reader.ahead_bytes_max / 4),
            view_reads: VecDeque::new(),
            reader: Reader::new(config.reader),
            reads: PendingLogReads::default(),
            no_space_until: None,
            stop: StorageShutdown::No,
            counts: StorageStats::default(),
            config,
        }
    }

    /// Returns the shard-local id of the partition's log, or `None` if the shard has no log for the partition.
    pub fn slot(&self, partition: PartitionId) -> Option<Slot> {
        self.by_id.get(&partition).copied()
    }

    /// Returns the shard-local id of the partition's log. Creates an empty log if there is none.
    pub fn open(&mut self, partition: PartitionId) -> Slot {
        match self.slot(partition) {
            Some(slot) => slot,
            None => {
                let last = self.journal.as_ref().map_or(Lsn::ZERO, |journal| journal.last_lsn());
                self.add(PartitionLog::new(partition, last))
            }
        }
    }

    fn add(&mut self, log: PartitionLog) -> Slot {
        let slot = Slot(u32::try_from(self.logs.len()).expect("fewer than 2^32 logs in one run"));
        self.by_id.insert(log.partition, slot);
        self.logs.push(Some(Box::new(log)));
        slot
    }

    /// Returns the partition of the log in `slot`, or `None` if the log is unknown or dropped.
    pub fn partition(&self, slot: Slot) -> Option<PartitionId> {
        self.live(slot).map(|log| log.partition)
    }

    /// Returns the shard-local ids of all logs that are not dropped, in the order in which they were opened.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        (0..).map(Slot).take(self.logs.len()).filter(|&slot| self.live(slot).is_some())
    }

    /// Returns the log in `slot`, unless it is dropped.
    fn live(&self, slot: Slot) -> Option<&PartitionLog> {
        let log = self.logs.get(slot.0 as usize)?.as_deref();
        log.filter(|log| log.dropped.is_none() && !log.is_hidden)
    }

    fn log(&self, slot: Slot) -> Option<&PartitionLog> {
        self.logs.get(slot.0 as usize)?.as_deref()
    }

    fn log_mut(&mut self, slot: Slot) -> Option<&mut PartitionLog> {
        self.logs.get_mut(slot.0 as usize)?.as_deref_mut()
    }

    /// Applies segment, retention and compaction settings to a log. Does nothing if the log is unknown or dropped.
    pub fn configure(&mut self, slot: Slot, config: &LogConfig) {
        if self.live(slot).is_none() {
            return;
        }
        let log = self.log_mut(slot).expect("it was just found");
        let is_other = log.config != *config;
        log.config = *config;
        if is_other {
            self.on_compaction_configured(slot);
            self.requeue_if_pending(slot);
        }
        self.schedule_expiry(slot);
        self.retention.oversized.push_back(slot);
    }

    /// Appends one whole, validated batch, with `base` and `epoch`
    /// written into its header. `base` must be the log end offset.
    ///
    /// # Errors
    /// [`AppendRefused`] says why nothing was appended.
    #[expect(clippy::too_many_arguments, reason = "one append is one call")]
    pub fn append(
        &mut self,
        now: Instant,
        slot: Slot,
        base: Offset,
        epoch: LeaderEpoch,
        header: &BatchHeader,
        batch: &[u8],
        urgency: Urgency,
    ) -> Result<Marker, AppendRefused> {
        self.now = now;
        let len = batch.len() as u64;
        let log = self.live(slot).ok_or(AppendRefused::NotReady)?;
        let partition = log.partition;
        // The notes of pending drops are written first. Otherwise the journal could hold
        // entries of a new log before it knows that the partition's earlier log is dropped.
        self.write_drops()?;
        self.check_room(len, 0)?;
        let journal = self.journal.as_mut().ok_or(AppendRefused::NotReady)?;
        let placed = journal.append(now, partition, base, epoch, batch, urgency)?;
        let batch = TailBatch {
            base,
            next: base.plus(header.offsets()),
            max_timestamp_ms: header.max_timestamp_ms,
            timestamp_ms: header.max_timestamp_ms,
            arrived: now,
            lsn: placed.lsn,
            bytes: placed.bytes,
        };
        self.adoptions.on_appended(slot, batch.lsn, len);
        self.reader.on_appended(len as usize);
        self.borrowed_budget.iter_mut().for_each(|borrowed_budget| borrowed_budget.on_appended(now, len));
        self.keep(slot, batch);
        Ok(placed.marker)
    }

    /// Adds a batch to its log and keeps it in memory, after the journal has accepted the batch.
    fn keep(&mut self, slot: Slot, batch: TailBatch) {
        let (lsn, len) = (batch.lsn, batch.bytes.len());
        let move_bytes = self.config.move_bytes;
        let log = self.log_mut(slot).expect("the caller found it");
        log.push(batch);
        let is_move_due = log.is_worth_a_move(move_bytes) && !log.is_move_due;
        log.is_move_due |= is_move_due;
        let is_new = log.key.is_none();
        let is_first = log.segments.is_empty() && log.expiry_ms.is_none() && log.config.delete;
        if is_move_due {
            self.moves.due_logs.push_back((lsn.chunk, slot));
        }
        if is_new {
            self.rekey(slot);
            self.schedule_roll(slot);
        }
        if is_first {
            self.schedule_expiry(slot);
        }
        self.memory.push(slot, lsn, len);
        self.unmoved_bytes += len as u64;
        self.evict();
    }

    /// Whether an append of `len` bytes must wait for the disk to catch up. Any of these makes the append wait:
    /// - Too many bytes in the journal are not flushed yet.
    /// - Too many bytes are not yet written to segments. This case also switches segment writes to full speed.
    /// - The journal has reached its size limit, or a required checkpoint is still pending.
    pub(crate) fn is_overloaded(&mut self, len: usize, is_modest: bool) -> bool {
        // The last of the room is left to followers, offset commits and retention, and as much again to modest writers.
        let reserves = if is_modest { 1 } else { 2 };
        let reserved = (reserves * self.reserve()) as usize;
        self.check_room(len as u64, reserves) == Err(AppendRefused::Overloaded)
            || self.journal.as_ref().is_some_and(|journal| journal.is_overloaded(len + reserved))
    }

    fn reserve(&self) -> u64 {
        (self.config.journal.backlog_bytes_max as u64).min(self.config.unmoved_bytes_max) / 16
    }

    /// Flushes what has been appended without waiting for the flush interval.
    pub(crate) fn flush_soon(&mut self) {
        self.journal.iter_mut().for_each(|journal| journal.flush_soon());
    }

    /// Whether a full disk may keep appended records from being flushed.
    pub(crate) fn lacks_space(&self) -> bool {
        self.journal.as_ref().is_some_and(|journal| journal.lacks_space())
    }

    /// Returns the journal position that must be flushed to make all appends so far durable.
    pub(crate) fn last_marker(&self) -> Marker {
        Marker(self.journal.as_ref().map_or(0, |journal| journal.last_lsn().chunk))
    }

    /// Refuses an append of `len` bytes if segment writes lag too far behind, or if the journal has reached its size
    /// limit. The append must leave this many `reserves` free below these limits.
    fn check_room(&mut self, len: u64, reserves: u64) -> Result<(), AppendRefused> {
        let reserved = reserves * self.reserve();
        let journal = self.journal.as_ref().ok_or(AppendRefused::NotReady)?;
        let has_room =
            self.unmoved_bytes == 0 || self.unmoved_bytes + len + reserved <= self.config.unmoved_bytes_max;
        self.moves.is_under_pressure = !has_room;
        let live_max =
            self.config.journal_bytes_max - reserved.min(reserves * (self.config.journal_bytes_max / 16));
        if has_room && journal.live_bytes() < live_max && !self.checkpoints.is_needed() {
            return Ok(());
        }
        Err(if self.no_space_until.is_some() { AppendRefused::Full } else { AppendRefused::Overloaded })
    }

    /// Truncates the log to `end`, which must be the end of a batch.
    ///
    /// # Errors
    /// [`AppendRefused`] says why nothing has changed.
    pub fn truncate(&mut self, now: Instant, slot: Slot, end: Offset) -> Result<Marker, AppendRefused> {
        self.note(now, slot, Note::Truncated { end })
    }

    /// Advances the log start offset to `start` and deletes the records before it. A log that ends
    /// before `start` becomes empty and continues at `start`.
    ///
    /// # Errors
    /// [`AppendRefused`] says why nothing has changed.
    pub fn advance_start(
        &mut self,
        now: Instant,
        slot: Slot,
        start: Offset,
    ) -> Result<Marker, AppendRefused> {
        self.note(now, slot, Note::Started { start })
    }

    /// Drops the log and deletes its files. After this call `slot` is invalid, and the partition can be opened again as
    /// an empty log. If the journal has no room for the [`Note::Dropped`] entry, that entry is written later.
    ///
    /// # Errors
    /// Fails only if the shard is stopping, failed or not recovered, or if the log is unknown or already dropped.
    /// The log is unchanged in these cases.
    pub fn drop_log(&mut self, now: Instant, slot: Slot) -> Result<(), AppendRefused> {
        if !self.is_running() || self.stop != StorageShutdown::No || self.live(slot).is_none() {
            return Err(AppendRefused::NotReady);
        }
        match self.note(now, slot, Note::Dropped) {
            Ok(_) => {}
            Err(_) => {
                // From now on the log cannot be read or appended to, although the journal does not hold the note yet.
                let log = self.log_mut(slot).expect("it is live");
                log.is_hidden = true;
                let partition = log.partition;
                self.by_id.remove(&partition);
                self.removals.unjournaled_drops.push_back(slot);
            }
        }
        Ok(())
    }

    fn note(&mut self, now: Instant, slot: Slot, note: Note) -> Result<Marker, AppendRefused> {
        self.now = now;
        self.write_drops()?;
        let log = self.live(slot).ok_or(AppendRefused::NotReady)?;
        let partition = log.partition;
        let journal = self.journal.as_mut().ok_or(AppendRefused::NotReady)?;
        let noted = journal.note(now, partition, note, Urgency::Sync)?;
        self.apply_note(slot, noted.lsn, note);
        Ok(noted.marker)
    }

    /// Applies a truncation, a new log start offset or a log deletion to the in-memory state. Call this after the
    /// journal has accepted the change.
    fn apply_note(&mut self, slot: Slot, lsn: Lsn, note: Note) {
        let log = self.log_mut(slot).expect("the caller found it");
        let partition = log.partition;
        let gone = log.note(lsn, note);
        log.is_move_due = true;
        if note == Note::Dropped && matches!(log.work.as_deref(), Some(LogTask::Wait)) {
            log.work = None;
        }
        let was_checkpointed = log.checkpointed;
        self.unmoved_bytes -= gone;
        self.moves.due_logs.push_back((lsn.chunk, slot));
        // The note may free space, and what waits before it needs little.
        if self.is_running()
            && let Some(at) = self.moves.parked.iter().position(|&parked| parked == slot)
        {
            self.moves.parked.swap_remove(at);
            self.resume_work(slot);
        }
        self.rekey(slot);
        if note == Note::Dropped {
            if self.by_id.get(&partition) == Some(&slot) {
                self.by_id.remove(&partition);
            }
            self.removals.tombstones.insert(partition, lsn);
            self.handoffs.departed.remove(&partition);
            self.removals.removing.entry(partition).or_default().logs.push_back(Some(slot));
            self.reader.forget_log(partition);
            self.checkpoints.on_dropped(partition, was_checkpointed);
            self.forget_expiry(slot);
            self.schedule_roll(slot);
            self.compactions.on_dropped(slot);
        }
        self.cancel_rewrite_for(slot, note);
        self.trim_damage(slot);
        self.evict();
    }

    /// Returns the log start offset, or `None` if the log is unknown or dropped.
    pub fn start(&self, slot: Slot) -> Option<Offset> {
        self.live(slot).map(|log| log.start)
    }

    /// Returns the log end offset, including unflushed batches, or `None` if the log is unknown or dropped.
    pub fn end(&self, slot: Slot) -> Option<Offset> {
        self.live(slot).map(|log| log.end)
    }

    /// Returns the end offset of the durable part of the log. It lies between the log start offset and the log end
    /// offset, inclusive.
    pub fn flushed_end(&self, slot: Slot) -> Option<Offset> {
        let log = self.live(slot)?;
        let flushed = log.tail.partition_point(|batch| batch.lsn.chunk <= self.flushed);
        Some(log.tail.get(flushed).map_or(log.end, |batch| batch.base))
    }

    /// Returns how long producers should wait before their next request.
    pub fn throttle(&self) -> Duration {
        let live = self.journal.as_ref().map_or(0, |journal| journal.live_bytes());
        let share = |bytes: u64, soft: u64, max: u64| {
            if bytes <= soft { 0.0 } else { (bytes - soft) as f64 / (max - soft).max(1) as f64 }
        };
        let (soft, max) = (self.config.unmoved_bytes_soft, self.config.unmoved_bytes_max);
        // Above the soft limit, batches are written to segments faster, and catch-up
        // replication is held back. Producers are throttled only if that is not enough.
        // Batches that wait to be adopted will cost the disk nothing.
        let unmoved_bytes = if self.adoptions.waits_after().is_some() {
            self.unmoved_bytes.saturating_sub(self.config.journal.file_bytes)
        } else {
            self.unmoved_bytes
        };
        let unmoved = share(unmoved_bytes, soft + (max - soft) / 4, max);
        let journal = share(live, self.config.journal_bytes_max / 2, self.config.journal_bytes_max);
        THROTTLE_MAX.mul_f64(unmoved.max(journal).min(1.0))
    }

    /// Whether deferrable appends, such as those of a follower that is catching up, can be accepted without delaying
    /// urgent appends.
    pub fn has_slack(&self) -> bool {
        let Some(journal) = &self.journal else { return false };
        let unflushed_max = self.config.journal.backlog_bytes_max as u64 / 8;
        !self.moves.is_under_pressure
            && self.unmoved_bytes <= self.config.unmoved_bytes_soft
            && journal.live_bytes() <= self.config.journal_bytes_max / 8 * 3
            && journal.stats().unflushed_bytes <= unflushed_max
    }

    /// Whether the caller should slow down producers because the journal's writes lag behind.
    ///
    /// [`Urgency::Lazy`] appends are acknowledged without waiting for a flush. While this method returns `true`, the
    /// caller should delay their acknowledgements until [`StorageEvent::BacklogCleared`] arrives.
    pub fn over_backlog(&self) -> bool {
        self.journal.as_ref().is_some_and(|journal| journal.over_backlog())
    }

    /// Names the cause of [`Self::over_backlog`], for metrics.
    pub(crate) fn backlog_reason(&self) -> &'static str {
        match &self.journal {
            _ if self.lacks_space() => "disk_full",
            Some(journal) if journal.waits_for_file() => "journal_file",
            _ => "backlog",
        }
    }

    /// Returns the journal's statistics, including the size of the recent batches kept in memory.
    pub fn journal_stats(&self) -> JournalStats {
        let Some(journal) = &self.journal else { return JournalStats::default() };
        JournalStats { tail_bytes: self.memory.bytes(), live_bytes: journal.live_bytes(), ..journal.stats() }
    }

    /// Returns a snapshot of the storage statistics, including counters of the segment reader.
    pub fn stats(&self) -> StorageStats {
        let reader = self.reader.stats();
        StorageStats {
            unmoved_bytes: self.unmoved_bytes,
            read_ahead_hits: reader.ahead_hits,
            urgent_reads: reader.urgent_reads,
            damaged_batches: reader.damaged_batches,
            ..self.counts
        }
    }

    /// Returns the size of a log in bytes: its segments, plus the batches that are still only in the journal.
    pub fn size_bytes(&self, slot: Slot) -> u64 {
        self.log(slot).map_or(0, |log| log.segment_bytes + log.unmoved_bytes)
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.phase, StoragePhase::Running)
    }

    /// Whether the shard's storage has stopped or failed. Disk events that arrive later are ignored.
    fn is_over(&self) -> bool {
        matches!(self.phase, StoragePhase::Stopped | StoragePhase::Failed)
    }

    fn is_recovering(&self) -> bool {
        matches!(self.phase, StoragePhase::Recovering(_))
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

    /// Converts the wall-clock time `at_ms` to a monotonic deadline. The deadline is at most [`WALL_CLOCK_RECHECK`]
    /// in the future.
    fn deadline_from_wall_ms(&self, at_ms: i64) -> Instant {
        let ms = u64::try_from(at_ms.saturating_sub(self.config.wall_ms_at_zero)).unwrap_or(0);
        (Instant::ZERO + Duration::from_millis(ms)).min(self.now + WALL_CLOCK_RECHECK)
    }

    fn next_op(&mut self) -> OpNo {
        self.last_op += 1;
        assert!(self.last_op < OPS_FROM.0, "the numbers above are the journal's");
        OpNo(self.last_op)
    }

    fn issue(&mut self, what: StorageOp, op: impl FnOnce(OpNo) -> DiskOp) {
        let purpose = match what {
            StorageOp::Scrub | StorageOp::Rewrite => DiskPurpose::Check,
            // Requests wait for these.
            StorageOp::Put(slot) | StorageOp::PutIndex(slot) | StorageOp::SyncForHandoff(slot, _)
                if self.handoffs.is_frozen(slot) =>
            {
                DiskPurpose::Consumer
            }
            _ => DiskPurpose::Background,
        };
        let number = self.next_op().with_purpose(purpose);
        self.in_flight.insert(number, what);
        self.ops.push_back(op(number));
    }

    fn fail(&mut self, reason: FatalReason) {
        if matches!(self.phase, StoragePhase::Failed) {
            return;
        }
        tracing::error!(%reason, "log storage failed");
        self.phase = StoragePhase::Failed;
        self.ops.clear();
        self.events.push_back(StorageEvent::Fatal(reason));
    }

    /// Handles the result of a disk operation.
    pub fn handle(&mut self, now: Instant, event: DiskEvent) {
        self.now = now;
        if self.is_over() {
            return;
        }
        let event = match self.adopted_reads.handle(event, self.wall_ms()) {
            AdoptedReadStep::Disk(op) => return self.view_reads.push_back(op),
            AdoptedReadStep::Checked(op, content) => return self.on_checked(op, content),
            AdoptedReadStep::Done(event) => event,
        };
        if !matches!(event, DiskEvent::Read { .. }) {
            self.reader.on_written(now);
        }
        if event.op() >= OPS_FROM {
            if let Some(journal) = &mut self.journal {
                journal.handle(now, event);
            }
        } else if let Some(what) = self.in_flight.remove(&event.op()) {
            self.on_done(what, event);
        } else if !self.compactions.handle(&event) {
            self.reader.handle(now, &event);
        }
        self.process_events();
    }

    /// Handles the timeout that [`Self::poll_timeout`] announced. [`Self::poll_op`] returns the resulting operations.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        if self.is_over() {
            return;
        }
        if let Some(journal) = &mut self.journal {
            journal.handle_timeout(now);
        }
        self.process_events();
    }

    /// Returns the next event. Events come in the order in which they occurred.
    pub fn poll_event(&mut self) -> Option<StorageEvent> {
        if let Some(event) = self.events.pop_front() {
            return Some(event);
        }
        if self.is_over() {
            return None;
        }
        self.pump();
        self.events.pop_front()
    }
}
