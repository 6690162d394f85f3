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
//! 1. The batch is appended to the journal, kept in memory (`applier.rs`, `backlog.rs`) and flushed.
//! 2. The batch is *moved*: written to the last segment of its log (`moves.rs`, `pieces.rs`, `mover/`). Only then may
//!    the batch be evicted from memory. Afterwards, reads take the batch from the segment (`reads.rs`).
//! 3. A *checkpoint* makes the segment durable (`checkpoints.rs`). After that the journal no longer needs the batch.
//!
//! A high-volume log skips the write in stage 2 and hard-links a full journal file as a segment (`adoption.rs`,
//! `recycling.rs`). The file may hold batches of other logs too, which reads of the segment skip. If most of
//! those are deleted, the rest is copied out (`evacuation.rs`).
//!
//! As the disk fills, the work that frees nothing stops first (`space.rs`).
//!
//! A storage that repairs ([`Storage::repair`]) knows what each log lacks (`damage.rs`). Recovery (`recovery/`) and the
//! scrubber (`scrub.rs`) find that out, and the damaged segments are written anew (`rewrites.rs`).
//!
//! A log can go to the storage of another shard while it runs (`handoff.rs`, `recovery/homes.rs`, `claims.rs`).
//!
//! Each of these jobs is a type with private state. It borrows the logs, the journal and the disk (`core.rs`), and leaves
//! work for other jobs on the agenda (`agenda.rs`). No job sees [`Storage`], which takes the entries (this file), gives
//! each job its turn (`turns.rs`) and its disk events (`running.rs`), and passes on the shard's other calls
//! (`delegates.rs`).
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
mod agenda;
mod api;
mod applier;
mod backlog;
mod borrowed_budget;
pub mod budgets;
mod checkpoint_requests;
mod checkpoints;
#[doc(hidden)]
pub mod claims;
mod compaction;
mod compaction_schedule;
mod core;
mod damage;
mod delegates;
mod disk_account;
mod disk_queue;
mod evacuation;
mod handoff;
mod index;
mod log;
mod memory;
mod mover;
mod moves;
mod obsolete;
mod paged;
mod pieces;
mod reads;
mod recovery;
mod recycling;
mod removal;
mod retention;
mod rewrites;
mod rolls;
mod running;
mod scrub;
mod sleeper;
#[doc(hidden)]
pub mod space;
mod space_gauge;
mod table;
mod task;
#[cfg(test)]
mod tests;
mod turns;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use self::adoption::Adoptions;
use self::agenda::Agenda;
use self::applier::Applier;
use self::backlog::Backlog;
use self::borrowed_budget::BorrowedBudget;
use self::budgets::Budgets;
use self::checkpoints::Checkpointer;
use self::compaction::Compactor;
use self::core::StorageCore;
use self::damage::Damages;
use self::handoff::LogHandoffs;
use self::log::{PartitionLog, TailBatch};
use self::mover::Mover;
use self::reads::LogReads;
use self::recovery::StorageRecovery;
use self::removal::LogRemovals;
use self::rewrites::Rewriter;
use self::scrub::Scrubber;
pub(crate) use self::sleeper::Sleeper;
use self::space::DiskSpace;
use self::space_gauge::SpaceGauge;
use self::turns::Turns;
use crate::batch::BatchHeader;
use crate::handoff::ShardPlacements;
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::journal::{AppendRefused, Marker, Urgency};
use crate::log::{Lsn, Mark, Note, Slot};
use crate::mail::LogConfig;
use crate::time::Instant;

pub use super::reader::ReadFault;
#[doc(hidden)]
pub use api::ReadRequest as Wanted;
pub use api::{
    FoundBatch, OwnedPartitions, ReadLookup, ReadRequest, RecoverySource, RepairEvent,
    ReplicationStateSource, StorageConfig, StorageEvent, StorageReport,
};
pub(crate) use handoff::DetachedLog;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    OwnedPartitions as Owned, ReadLookup as Found, RecoverySource as Start, ReplicationStateSource as Noted,
};

/// The log storage of one shard, which holds the batches of all its partitions; see the module's documentation.
#[derive(Debug)]
pub struct Storage {
    core: StorageCore,
    agenda: Agenda,
    backlog: Backlog,
    adoptions: Adoptions,
    mover: Mover,
    checkpointer: Checkpointer,
    removals: LogRemovals,
    compactor: Compactor,
    reads: LogReads,
    damages: Damages,
    scrubber: Sleeper<Scrubber>,
    rewriter: Rewriter,
    handoffs: LogHandoffs,
    turns: Turns,
    /// What the shard borrows from the others, if there are any.
    budget: Option<Box<BorrowedBudget>>,
    /// `None` once the journal is replayed.
    recovery: Option<Box<StorageRecovery>>,
    /// The report of a recovery that found no journal file, until there is one. A shard that was given partitions and
    /// has no journal has therefore lost it.
    unreported: Option<Box<StorageReport>>,
    /// Whether the shard has never had a log.
    is_new: bool,
    /// A new shard or journal takes no records before a checkpoint names its first file. So no crash makes it rebuild a
    /// log (rule R63), and the loss of all its files shows.
    owes_first_checkpoint: bool,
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
            agenda: Agenda::default(),
            backlog: Backlog::default(),
            adoptions: Adoptions::default(),
            mover: Mover::default(),
            checkpointer: Checkpointer::default(),
            removals: LogRemovals::default(),
            compactor: Compactor::new(config.compaction_bytes_per_second),
            reads: LogReads::default(),
            damages: Damages::default(),
            scrubber: Sleeper::default(),
            rewriter: Rewriter::default(),
            handoffs: LogHandoffs::default(),
            turns: Turns::new(),
            budget: None,
            recovery: Some(Box::new(StorageRecovery::new(config.journal.shard, Arc::default()))),
            unreported: None,
            is_new: false,
            owes_first_checkpoint: false,
            core: StorageCore::new(config),
        }
    }

    /// Makes the storage note damage and go on, and read all segments once in `scrub_every`. Call this before the
    /// first disk operation.
    pub fn repair(&mut self, scrub_every: Option<Duration>) {
        self.core.is_repair_enabled = true;
        self.scrubber.set_round(scrub_every);
    }

    /// Makes this storage one of several that share the `budgets`. Call this before the first disk operation.
    pub(crate) fn share(&mut self, budgets: &Budgets) {
        self.compactor.share(budgets.compaction.clone());
        self.budget = Some(Box::new(BorrowedBudget::new(budgets.clone(), self.core.config.clone())));
    }

    /// Makes the storage measure the disk's free space, and keep room for freeing. Call this before the first disk
    /// operation.
    pub(crate) fn set_space(&mut self, space: &DiskSpace) {
        self.core.space = SpaceGauge::new(space.clone(), self.core.config.journal.shard);
    }

    /// Call this before the first disk operation.
    pub(crate) fn set_homes(&mut self, homes: Arc<ShardPlacements>) {
        self.recovery = Some(Box::new(StorageRecovery::new(self.core.config.journal.shard, homes)));
    }

    /// Returns the shard-local id of the partition's log. Creates an empty log if there is none.
    pub fn open(&mut self, partition: PartitionId) -> Slot {
        match self.core.logs.slot(partition) {
            Some(slot) => slot,
            None => {
                let last = self.core.journal.as_ref().map_or(Lsn::ZERO, |journal| journal.last_lsn());
                self.core.logs.add(PartitionLog::new(partition, last))
            }
        }
    }

    /// Applies segment, retention and compaction settings to a log. Does nothing if the log is unknown or dropped.
    pub fn configure(&mut self, slot: Slot, config: &LogConfig) {
        if self.core.logs.live(slot).is_none() {
            return;
        }
        let log = self.core.logs.get_mut(slot).expect("it was just found");
        let is_other = log.config != *config;
        log.config = *config;
        if is_other {
            self.agenda.compactions.on_configured(&self.core, slot);
            if !config.compact {
                self.compactor.cancel_for(&mut self.core, &mut self.agenda, &mut self.scrubber, slot);
            }
            self.agenda.requeue_if_pending(&mut self.core, slot);
        }
        self.agenda.retention.schedule(&mut self.core, slot);
        self.agenda.retention.check_soon(slot);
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
        self.core.now = now;
        let len = batch.len() as u64;
        let log = self.core.logs.live(slot).ok_or(AppendRefused::NotReady)?;
        let partition = log.partition;
        // The notes of pending drops are written first. Otherwise the journal could hold
        // entries of a new log before it knows that the partition's earlier log is dropped.
        self.write_drops()?;
        self.backlog.check_room(&self.core, &self.agenda.checkpoint, len, 0)?;
        let journal = self.core.journal.as_mut().ok_or(AppendRefused::NotReady)?;
        let placed = journal.append(now, partition, base, epoch, batch, urgency)?;
        let batch = TailBatch {
            base,
            next: base.plus(header.offsets()),
            max_timestamp_ms: header.max_timestamp_ms,
            timestamp_ms: header.max_timestamp_ms,
            arrived: now,
            lsn: placed.lsn,
            place: journal.last_place(),
            bytes: placed.bytes,
        };
        self.adoptions.on_appended(slot, batch.lsn, len);
        self.core.reader.on_appended(len as usize);
        self.core.space.on_written(len);
        self.budget.iter_mut().for_each(|budget| budget.on_appended(now, len));
        self.applier().keep(slot, batch);
        if self.core.pieces.on_appended(now, len, urgency) {
            self.agenda.moves.keep_up(&self.core, slot);
        }
        Ok(placed.marker)
    }

    /// Lets the high watermark ride along with the append of `len` bytes that follows, once for each journal write.
    #[inline]
    pub(crate) fn mark_committed(&mut self, now: Instant, slot: Slot, high_watermark: Offset, len: usize) {
        let (Some(journal), Some(log)) = (&self.core.journal, self.core.logs.live(slot)) else { return };
        let last = journal.last_lsn();
        let is_marked = last.chunk == log.marked && last.entry != u32::MAX;
        if !is_marked
            && self.backlog.check_room(&self.core, &self.agenda.checkpoint, len as u64, 0).is_ok()
            && let Some(Marker(chunk)) = self.mark(now, slot, Mark::Committed(high_watermark), Urgency::Lazy)
        {
            self.core.logs.get_mut(slot).expect("it was just found").marked = chunk;
        }
    }

    /// Records that the log has reached the start of `epoch`. Returns `None` if the journal has no room.
    pub(crate) fn mark_joined(&mut self, now: Instant, slot: Slot, epoch: LeaderEpoch) -> Option<Marker> {
        let marker = self.mark(now, slot, Mark::Joined(epoch), Urgency::Sync)?;
        self.core.logs.get_mut(slot)?.joined = Some((epoch, marker));
        Some(marker)
    }

    /// Returns the epoch and the position of the last such mark.
    pub(crate) fn joined_mark(&self, slot: Slot) -> Option<(LeaderEpoch, Marker)> {
        self.core.logs.live(slot)?.joined
    }

    /// Writes a mark to the journal. It changes no segment, and a checkpoint reflects it through [`ReplicationStateSource`].
    fn mark(&mut self, now: Instant, slot: Slot, mark: Mark, urgency: Urgency) -> Option<Marker> {
        // The mark must not precede the drop of the partition's earlier log.
        self.write_drops().ok()?;
        let partition = self.core.logs.live(slot)?.partition;
        Some(self.core.journal.as_mut()?.mark(now, partition, mark, urgency).ok()?.marker)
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
        // A start behind the segments waits for the batches before it to be written. One at their end does not.
        let passed = self.core.logs.live(slot).filter(|log| log.notes.is_empty() && start <= log.end);
        let early =
            passed.map(|log| log.moved.end).filter(|&end| Some(end) > self.start(slot) && end < start);
        let Some(early) = early.filter(|_| self.core.is_disk_full()) else {
            return self.note(now, slot, Note::Started { start });
        };
        self.note(now, slot, Note::Started { start: early })?;
        self.note(now, slot, Note::Started { start })
            .inspect_err(|_| self.core.events.push_back(StorageEvent::Started { slot, start: early }))
    }

    /// Drops the log and deletes its files. After this call `slot` is invalid, and the partition can be opened again as
    /// an empty log. If the journal has no room for the [`Note::Dropped`] entry, that entry is written later.
    ///
    /// # Errors
    /// Fails only if the shard is stopping, failed or not recovered, or if the log is unknown or already dropped.
    /// The log is unchanged in these cases.
    pub fn drop_log(&mut self, now: Instant, slot: Slot) -> Result<(), AppendRefused> {
        if !self.core.is_serving() || self.core.logs.live(slot).is_none() {
            return Err(AppendRefused::NotReady);
        }
        if self.note(now, slot, Note::Dropped).is_err() {
            self.removals.drop_later(&mut self.core, slot);
        }
        Ok(())
    }

    fn note(&mut self, now: Instant, slot: Slot, note: Note) -> Result<Marker, AppendRefused> {
        self.core.now = now;
        self.write_drops()?;
        let log = self.core.logs.live(slot).ok_or(AppendRefused::NotReady)?;
        let partition = log.partition;
        let journal = self.core.journal.as_mut().ok_or(AppendRefused::NotReady)?;
        let noted = journal.note(now, partition, note, Urgency::Sync)?;
        self.on_noted(slot, noted.lsn, note);
        Ok(noted.marker)
    }

    /// Writes the queued `Note::Dropped` entries, which record log deletions, to the journal. An entry stays queued
    /// while the journal has no room for it. Returns an error if the journal refuses one.
    fn write_drops(&mut self) -> Result<(), AppendRefused> {
        while let Some(&slot) = self.removals.unjournaled_drops().front() {
            let Some(log) = self.core.logs.get(slot) else {
                self.removals.on_drop_journaled(slot);
                continue;
            };
            let journal = self.core.journal.as_mut().expect("only running storage drops one");
            let noted = journal.note(self.core.now, log.partition, Note::Dropped, Urgency::Sync)?;
            self.removals.on_drop_journaled(slot);
            self.on_noted(slot, noted.lsn, Note::Dropped);
        }
        Ok(())
    }

    /// Applies a note that the running journal has accepted, and tells the jobs that may be working on the log.
    fn on_noted(&mut self, slot: Slot, lsn: Lsn, note: Note) {
        if note == Note::Dropped {
            let log = self.core.logs.get(slot).expect("the caller found it");
            self.checkpointer.on_dropped(&self.agenda.checkpoint, log);
        }
        self.rewriter.cancel_for(&self.core, slot, note);
        self.applier().apply_note(slot, lsn, note);
    }

    fn applier(&mut self) -> Applier<'_> {
        let Self { core, agenda, backlog, removals, damages, .. } = self;
        Applier { core, agenda, backlog, removals, damages }
    }
}
