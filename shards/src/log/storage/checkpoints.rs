//! Writes the checkpoints of one shard. A checkpoint makes the segments durable and records the state of every log, so
//! that old journal files can be released. A checkpoint has four phases:
//!
//! 1. *Moving*: journal entries are applied to the segments, up to a target position.
//! 2. *Syncing*: for each log, the checkpoint takes a snapshot of the log's state and syncs the log's changed segments
//!    and folder. Then the snapshot is encoded. Batches continue to be written to segments meanwhile.
//! 3. *Flushing*: the journal is flushed up to the newest entry that the encoded checkpoint reflects.
//! 4. *Replacing*: the new checkpoint file replaces the previous file. Only then does the journal release files.
//!
//! The target of phase 1 is normally the last entry that was flushed when the checkpoint began. There are two
//! exceptions:
//!
//! - For the final checkpoint of a clean shutdown, the target is the end of the journal.
//! - High-volume logs may hold back the batches in the current journal file (`adoption.rs`). The target is then the end
//!   of the previous file, so that the checkpoint need not wait for those batches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::log::PartitionLog;
use super::task::LogTask;
use super::{RepairEvent, ReplicationStateSource, Storage, StorageEvent, StorageOp, StorageShutdown};
use crate::ids::{Offset, PartitionId};
use crate::log::checkpoint::{Damage, Encoder, LogState, ReplayStart};
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, SegmentName};
use crate::log::{FatalReason, Lsn, Slot};
use crate::time::Instant;

/// Maximum number of logs that a checkpoint examines in one event loop iteration.
const LOGS_PER_TURN: usize = 256;
/// Cost of encoding one log's fixed state, relative to encoding one segment's metadata. A checkpoint uses this ratio to
/// limit its work per event loop iteration.
const LOG_COST_IN_SEGMENTS: usize = 16;
/// Maximum number of segments at which a shard may double its checkpoint frequency.
///
/// The doubling applies only while journal files are hard-linked as segments. Checkpoints are cheap then, because
/// linked segments need no sync.
const FEW_SEGMENTS: u64 = 10_000;
/// Limit on a checkpoint's concurrent syncs while the journal has enough room. The limit is low so that journal writes
/// do not queue behind the syncs. In a test with 10,000 files, a journal flush took 5 times as long with 32 concurrent
/// syncs, but only 1.5 times as long with 2.
const SYNCS_WITHOUT_PRESSURE: usize = 2;
/// Time after a checkpoint at which a timer starts the next checkpoint, so that the journal shrinks even if appends
/// stop.
///
/// The timer runs only if the journal exceeds its checkpoint threshold by a whole file. Something must also have been
/// flushed since the last checkpoint began.
const INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Maximum delay between a compaction and the start of the next checkpoint. The files that the compaction replaced can
/// be removed only after a checkpoint, so this delay limits how long they occupy the disk.
const OBSOLETE_WAIT_MAX: Duration = Duration::from_secs(60);
/// The least time between a checkpoint and one that is wanted, such as for a change of a log's damage.
const REQUESTED_INTERVAL_MIN: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    state: CheckpointPhase,
    /// Sequence number of the most recently started checkpoint. Numbering begins at 1.
    number: u64,
    /// The number of the last checkpoint that is complete.
    completed: u64,
    /// Whether checkpoints leave out [`Damage::removed`], which a node of the cluster could not go back to.
    pub omits_removed: bool,
    /// The journal's size in bytes at the moment when the last checkpoint completed.
    journal_bytes_at_last: u64,
    /// The journal's flush position at the start of the latest checkpoint, as a write sequence number.
    flushed_at_last: u64,
    /// When the last checkpoint was completed.
    ended: Instant,
    /// Deadline for starting the next checkpoint: [`INTERVAL_MAX`] after the last checkpoint. `None` if the journal is
    /// small or nothing new was flushed.
    pause_ends_at: Option<Instant>,
    /// Whether the checkpoint in progress is the final checkpoint of a clean shutdown.
    is_last: bool,
    /// Whether recovery truncated a damaged journal and so requires a new checkpoint. Appends are refused until then.
    is_needed: bool,
    /// The number of a checkpoint that is to be made soon, although the journal may be small.
    wanted: Option<u64>,
    /// It does not begin before this chunk of the journal is durable.
    pub wanted_after_chunk: u64,
    /// Whether the final checkpoint of a clean shutdown is complete.
    is_clean: bool,
    /// Partitions that were deleted after the checkpoint in progress recorded them. The checkpoint skips them from then
    /// on, so that a recreated partition is not recorded twice.
    replaced: BTreeSet<PartitionId>,
    /// Segments that compaction has replaced, but that the last checkpoint still references.
    obsolete: Vec<ObsoleteSegment>,
    /// Segments that compaction has replaced and that the checkpoint in progress does not reference. They are removed
    /// when that checkpoint completes.
    removable: Vec<ObsoleteSegment>,
    /// When compaction replaced the oldest segment that still awaits a checkpoint. Only a checkpoint allows such a
    /// segment to be removed.
    obsolete_since: Option<Instant>,
    /// The logs whose compactions the checkpoint in progress makes durable.
    compacted: Vec<Slot>,
}

/// A segment that compaction has replaced and that waits to be removed.
#[derive(Clone, Copy, Debug)]
pub(super) struct ObsoleteSegment {
    pub name: SegmentName,
    pub end: Offset,
}

#[derive(Debug, Default)]
enum CheckpointPhase {
    #[default]
    Idle,
    Moving {
        target: Lsn,
    },
    Syncing(Box<CheckpointSyncs>),
    Flushing(EncodedCheckpoint),
    Replacing(ReplayStart),
}

#[derive(Debug)]
struct CheckpointSyncs {
    replay_from: Lsn,
    encoder: Encoder,
    noted: Lsn,
    /// Index in `Storage::logs` of the next log to examine.
    next: usize,
    /// Logs whose syncs are in flight.
    open: BTreeMap<Slot, SyncingLog>,
    /// Syncs that are not issued yet.
    todo: VecDeque<StorageOp>,
    in_flight: usize,
    /// Current maximum number of syncs in flight. The maximum depends on how full the journal is, so it is recomputed
    /// in each event loop iteration.
    syncs_max: usize,
    failed: bool,
}

/// A snapshot of one log's state, which is added to the checkpoint once the log's files are synced.
#[derive(Debug)]
struct SyncingLog {
    state: LogState,
    /// What the segments in `state` lack.
    damage: Damage,
    /// Number of syncs that are not done yet.
    left: usize,
    /// The value of [`PartitionLog::changes`] when `self.state` was captured. If the counter has changed since, files may have
    /// been deleted on purpose, so a sync may find its file missing without error.
    changes: u32,
}

#[derive(Debug)]
struct EncodedCheckpoint {
    replay_from: Lsn,
    encoder: Encoder,
    noted: Lsn,
}

impl Checkpoints {
    /// Returns the journal position that the checkpoint in progress is waiting for. All entries up to that position
    /// must reach the segments before the checkpoint continues. Returns `None` if no checkpoint is waiting for segment
    /// writes.
    pub fn target(&self) -> Option<Lsn> {
        match self.state {
            CheckpointPhase::Moving { target } => Some(target),
            _ => None,
        }
    }

    /// Whether a checkpoint is in the phase that syncs the segments.
    ///
    /// Such a checkpoint may record a log's segment list from before this call, with replication state from after it.
    pub fn is_syncing(&self) -> bool {
        matches!(self.state, CheckpointPhase::Syncing(_))
    }

    /// Forces a checkpoint, and refuses appends until the checkpoint is complete.
    ///
    /// Call this after truncating a damaged journal. New entries will reuse journal positions that the old checkpoint
    /// may mark as applied, so a later recovery would skip those entries.
    pub fn need(&mut self) {
        self.is_needed = true;
    }

    /// Asks for a checkpoint that begins after this call, and returns its number.
    pub fn want(&mut self) -> u64 {
        *self.wanted.insert(self.number + 1)
    }

    /// Whether the checkpoint in progress is syncing the files of this log.
    pub fn is_syncing_log(&self, slot: Slot) -> bool {
        matches!(&self.state, CheckpointPhase::Syncing(syncing) if syncing.failed || syncing.open.contains_key(&slot))
    }

    pub fn is_wanted(&self) -> bool {
        self.wanted.is_some()
    }

    fn wanted_at(&self, flushed: u64) -> Option<Instant> {
        self.wanted
            .filter(|_| flushed >= self.wanted_after_chunk)
            .map(|_| self.ended + REQUESTED_INTERVAL_MIN)
    }

    pub fn is_needed(&self) -> bool {
        self.is_needed
    }

    pub fn is_clean(&self) -> bool {
        self.is_clean
    }

    /// Handles the deletion of a log. If the checkpoint in progress has recorded the log, that checkpoint will skip a
    /// recreated log of the same partition.
    ///
    /// `checkpointed` is the number of the last checkpoint that includes the log.
    pub fn on_dropped(&mut self, partition: PartitionId, checkpointed: u64) {
        if checkpointed == self.number && !matches!(self.state, CheckpointPhase::Idle) {
            self.replaced.insert(partition);
        }
        // These files are removed with their folder. They must not be
        // removed later, since a new log may create files of the same names.
        self.obsolete.retain(|old| old.name.partition != partition);
        self.removable.retain(|old| old.name.partition != partition);
    }

    /// Schedules a segment for removal after compaction has replaced it. The files stay on disk while a checkpoint
    /// references them. `end` is the segment's end offset.
    pub fn mark_obsolete(&mut self, now: Instant, name: SegmentName, end: Offset) {
        self.obsolete.push(ObsoleteSegment { name, end });
        self.obsolete_since.get_or_insert(now);
    }

    /// Returns the files that compaction has replaced and that lie wholly outside the log's offsets, `start..end`. The
    /// caller must remove these files at once, without waiting for a checkpoint:
    ///
    /// - A new segment may reuse the name of a file past the log's end.
    /// - A file before the log's start would show up as an offset gap in a recovery without a checkpoint. Its removal
    ///   must be durable before the journal discards the entry that advanced the start. The same holds for the removal
    ///   of the file that replaced it.
    ///
    /// The early removal is safe, because recovery replays the truncation or new log start that made the files
    /// obsolete.
    pub fn take_obsolete(
        &mut self,
        partition: PartitionId,
        (start, end): (Offset, Offset),
    ) -> impl Iterator<Item = FileName> {
        let mut taken = Vec::new();
        for names in [&mut self.obsolete, &mut self.removable] {
            let is_taken = |old: &mut ObsoleteSegment| {
                old.name.partition == partition && (old.name.base >= end || old.end <= start)
            };
            taken.extend(names.extract_if(.., is_taken).map(|old| old.name));
        }
        taken.into_iter().flat_map(|name| [FileName::Segment(name), FileName::Index(name)])
    }

    /// Returns the partition's replaced files, which this shard then does not remove.
    pub fn take_all_obsolete(&mut self, partition: PartitionId) -> Vec<ObsoleteSegment> {
        let lists = [&mut self.obsolete, &mut self.removable].into_iter();
        lists.flat_map(|all| all.extract_if(.., |old| old.name.partition == partition)).collect()
    }

    /// Returns the time at which a checkpoint must be forced, so that files replaced by compaction can be removed.
    fn obsolete_due(&self) -> Option<Instant> {
        self.obsolete_since.filter(|_| !self.obsolete.is_empty()).map(|since| since + OBSOLETE_WAIT_MAX)
    }
}

impl Storage {
    /// Asks for a checkpoint that begins after this call, and returns its number.
    pub(crate) fn checkpoint_soon(&mut self) -> u64 {
        self.checkpoints.want()
    }

    pub(crate) fn has_checkpoint(&self, number: u64) -> bool {
        self.checkpoints.completed >= number
    }

    /// Continues the checkpoint in progress, or begins one if it is due.
    pub(super) fn step_checkpoint(&mut self, replicas: &dyn ReplicationStateSource) {
        if matches!(self.checkpoints.state, CheckpointPhase::Idle) {
            self.begin_checkpoint();
        }
        if let CheckpointPhase::Moving { target } = self.checkpoints.state {
            let first = self.first_unmoved();
            if first.is_none_or(|first| first > target) && self.may_sync() {
                self.begin_syncs(first);
            }
        }
        if matches!(self.checkpoints.state, CheckpointPhase::Syncing(_)) {
            self.step_syncs(replicas);
        }
        if let CheckpointPhase::Flushing(EncodedCheckpoint { noted, .. }) = &self.checkpoints.state
            && noted.chunk <= self.flushed
        {
            self.replace_checkpoint();
        }
    }

    fn begin_checkpoint(&mut self) {
        let live = self.journal.as_ref().map_or(0, |journal| journal.live_bytes());
        // Adopted files need no sync, so checkpoints cost little and come twice as often.
        let waits_after = self.adoptions.waits_after();
        let bytes = self.config.checkpoint_bytes
            / if waits_after.is_some() && self.counts.segments <= FEW_SEGMENTS { 2 } else { 1 };
        // Only whole journal files are released. If the journal exceeds
        // the limit by less than a file, there may be none to release.
        let releasable = bytes + self.config.journal.file_bytes;
        let is_above = live >= releasable && self.flushed > self.checkpoints.flushed_at_last;
        let pause_ends_at = is_above.then(|| self.checkpoints.ended + INTERVAL_MAX);
        self.checkpoints.pause_ends_at = pause_ends_at;
        // Half of the limit may be left after a checkpoint, since only whole files
        // are released. Another checkpoint helps only if more has been flushed since.
        let is_near_end = live >= self.config.journal_bytes_max / 2;
        let is_due = self.checkpoints.is_needed
            || (live >= bytes && live >= self.checkpoints.journal_bytes_at_last.saturating_add(bytes / 4))
            || (is_near_end && self.flushed > self.checkpoints.flushed_at_last)
            || pause_ends_at.is_some_and(|at| at <= self.now)
            || self.checkpoints.wanted_at(self.flushed).is_some_and(|at| at <= self.now)
            || self.checkpoints.obsolete_due().is_some_and(|at| at <= self.now);
        let is_settling = self.stop == StorageShutdown::Settling && !self.checkpoints.is_clean;
        let may = (self.stop == StorageShutdown::No && is_due) || (is_settling && !self.is_cleaning_up());
        if !may || self.no_space_until.is_some() {
            return;
        }
        // After a clean checkpoint, the next start does not search folders for leftover files.
        // So an ordinary checkpoint is made first if there are replaced files to remove.
        let is_last = is_settling && self.checkpoints.obsolete.is_empty();
        // The clean checkpoint includes every entry. The stop has flushed them all.
        let target = match is_last {
            true => Lsn { chunk: u64::MAX, entry: u32::MAX },
            false => Lsn { chunk: waits_after.unwrap_or(self.flushed), entry: u32::MAX },
        };
        self.checkpoints.is_last = is_last;
        self.checkpoints.flushed_at_last = self.flushed;
        self.checkpoints.number += 1;
        self.checkpoints.replaced.clear();
        self.checkpoints.pause_ends_at = None;
        self.checkpoints.state = CheckpointPhase::Moving { target };
    }

    /// Whether the checkpoint may begin its syncs. Only the final checkpoint of a clean shutdown must wait, until all
    /// file operations have ended. The next startup relies on finding no stray files.
    fn may_sync(&self) -> bool {
        !self.checkpoints.is_last
            || (self.moves.unchecked_folders.is_empty()
                && self.moves.tasks_in_flight == 0
                && self.removals.removing.is_empty())
    }

    /// Returns the time at which the next checkpoint is due if nothing more is appended.
    pub(super) fn checkpoint_due(&self) -> Option<Instant> {
        let may = self.is_running() && self.stop == StorageShutdown::No && self.no_space_until.is_none();
        if !may || !matches!(self.checkpoints.state, CheckpointPhase::Idle) {
            return None;
        }
        [
            self.checkpoints.obsolete_due(),
            self.checkpoints.pause_ends_at,
            self.checkpoints.wanted_at(self.flushed),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn begin_syncs(&mut self, first: Option<Lsn>) {
        let journal = self.journal.as_ref().expect("a running log has a journal");
        // If every entry is applied to the segments, replay begins after the last one.
        let next = Lsn { entry: journal.last_lsn().entry.saturating_add(1), ..journal.last_lsn() };
        let encoder = Encoder::new(self.config.journal.shard, journal.journal_id(), journal.incarnation());
        self.checkpoints.state = CheckpointPhase::Syncing(Box::new(CheckpointSyncs {
            replay_from: first.unwrap_or(next),
            encoder,
            noted: Lsn::ZERO,
            next: 0,
            open: BTreeMap::new(),
            todo: VecDeque::new(),
            in_flight: 0,
            syncs_max: 0,
            failed: false,
        }));
        self.checkpoints.removable.append(&mut self.checkpoints.obsolete);
        self.checkpoints.obsolete_since = None;
        self.checkpoints.compacted.clear();
    }

    /// Returns how many syncs a checkpoint may have in flight now.
    ///
    /// The number is normally low, so that journal writes do not queue behind the syncs. The number rises to the
    /// configured maximum when the journal is filling up or the shard is stopping.
    fn syncs_max(&self) -> usize {
        let live = self.journal.as_ref().map_or(0, |journal| journal.live_bytes());
        // Producers are throttled above half of the limit, and this is well below that.
        let is_under_pressure =
            self.stop != StorageShutdown::No || live >= self.config.journal_bytes_max / 8 * 3;
        let max = self.config.syncs_in_flight_max;
        if is_under_pressure { max } else { max.min(SYNCS_WITHOUT_PRESSURE) }
    }

    fn step_syncs(&mut self, replicas: &dyn ReplicationStateSource) {
        let CheckpointPhase::Syncing(mut syncing) = std::mem::take(&mut self.checkpoints.state) else {
            unreachable!("the caller saw it");
        };
        syncing.syncs_max = self.syncs_max();
        let mut turns = LOGS_PER_TURN;
        loop {
            self.issue_syncs(&mut syncing);
            let done = syncing.open.iter().find(|(_, open)| open.left == 0).map(|(&slot, _)| slot);
            if let Some(slot) = done {
                let open = syncing.open.remove(&slot).expect("it was just found");
                self.encode(&mut syncing, replicas, slot, open);
                continue;
            }
            let is_full = syncing.open.len() >= syncing.syncs_max;
            if is_full || turns == 0 || syncing.failed || syncing.next >= self.logs.len() {
                break;
            }
            let segments = self.logs[syncing.next].as_ref().map_or(0, |log| log.segments.len());
            turns = turns.saturating_sub(1 + segments / LOG_COST_IN_SEGMENTS);
            let slot = Slot(u32::try_from(syncing.next).expect("slots are 32 bits"));
            syncing.next += 1;
            self.begin_log_checkpoint(&mut syncing, slot, self.removed_to_store(replicas, slot));
        }
        self.checkpoints.state = match syncing.open.is_empty() && syncing.in_flight == 0 {
            true if syncing.failed => CheckpointPhase::Idle,
            true if syncing.next >= self.logs.len() => {
                let CheckpointSyncs { replay_from, mut encoder, mut noted, .. } = *syncing;
                self.encode_tombstones(&mut encoder, &mut noted);
                CheckpointPhase::Flushing(EncodedCheckpoint { replay_from, encoder, noted })
            }
            _ => CheckpointPhase::Syncing(syncing),
        };
    }

    /// Whether the checkpoint can make progress without waiting for the disk.
    pub(super) fn checkpoint_can_progress(&self) -> bool {
        match &self.checkpoints.state {
            CheckpointPhase::Syncing(s) => {
                !s.failed && s.next < self.logs.len() && s.open.len() < s.syncs_max
            }
            _ => false,
        }
    }

    /// Starts checkpointing one log: stores a snapshot of its segment list in `syncing`, and queues syncs of its files.
    fn begin_log_checkpoint(&mut self, syncing: &mut CheckpointSyncs, slot: Slot, removed: Offset) {
        let Some(log) = self.logs[slot.0 as usize].as_deref_mut() else { return };
        let is_replaced = self.checkpoints.replaced.contains(&log.partition);
        if log.is_hidden && log.dropped.is_none() {
            // The log is dropped, so its entries so far are obsolete, although the journal does not hold the note yet.
            self.removals.tombstones.insert(log.partition, log.last);
        }
        // If a log was truncated to nothing, its folder must be synced before the journal
        // releases the truncation. Otherwise the removed segments could come back.
        let lacks = self.damaged.contains_key(&slot) || removed > Offset::ZERO;
        let is_blank = log.is_blank() && !log.folder_unsynced && !lacks;
        // A rebuild knows nothing of a drop that the journal does not hold, and must find no gap in that log.
        let is_gone = log.dropped.is_some() || (log.is_hidden && log.unsynced_from.is_none());
        if is_gone || is_replaced || is_blank {
            return;
        }
        log.checkpointed = self.checkpoints.number;
        log.cleaned_storing = log.cleaned;
        if log.cleaned > log.cleaned_stored {
            self.checkpoints.compacted.push(slot);
        }
        let state = state_of(log);
        let mut left = 0;
        if let Some(from) = log.unsynced_from.take() {
            for segment in log
                .segments
                .iter()
                .rev()
                .take_while(|segment| segment.base >= from)
                .filter(|s| !s.is_adopted())
            {
                syncing.todo.push_back(StorageOp::SyncFile(slot, FileName::Segment(log.name(segment))));
                left += 1;
            }
        }
        if std::mem::take(&mut log.index_unsynced)
            && let Some(last) = log.segments.last()
        {
            syncing.todo.push_back(StorageOp::SyncFile(slot, FileName::Index(log.name(last))));
            left += 1;
        }
        if std::mem::take(&mut log.folder_unsynced) {
            syncing.todo.push_back(StorageOp::SyncFolder(slot));
            left += 1;
        }
        let changes = log.changes;
        let mut damage = self.damaged.get(&slot).cloned().unwrap_or_default();
        damage.removed = removed;
        damage.relinquished_end.take_if(|_| self.checkpoints.omits_removed);
        damage.has_unconfirmed_epochs = log.has_unconfirmed_epochs && !log.segments.is_empty();
        syncing.open.insert(slot, SyncingLog { state, damage, left, changes });
    }

    fn issue_syncs(&mut self, syncing: &mut CheckpointSyncs) {
        while syncing.in_flight < syncing.syncs_max
            && let Some(what) = syncing.todo.pop_front()
        {
            syncing.in_flight += 1;
            match what {
                StorageOp::SyncFile(_, file) => self.issue(what, |op| DiskOp::Sync { op, file }),
                StorageOp::SyncFolder(slot) => {
                    let open = syncing.open.get(&slot).expect("its syncs are not done");
                    let partition = open.state.partition;
                    self.issue(what, |op| DiskOp::SyncFolder { op, partition });
                }
                other => unreachable!("{other:?} is no sync"),
            }
        }
    }

    fn encode(
        &mut self,
        syncing: &mut CheckpointSyncs,
        replicas: &dyn ReplicationStateSource,
        slot: Slot,
        open: SyncingLog,
    ) {
        let SyncingLog { mut state, damage, .. } = open;
        // Damage that was found since the snapshot has asked for another checkpoint.
        // A later `removed` is not true of these segments, unless a truncation has lowered it.
        let removed = damage.removed.min(replicas.removed(slot));
        let damage = Damage { derived_end: replicas.derived_end(slot), removed, ..damage };
        let damage = Some(damage).filter(|damage| *damage != Damage::default());
        match self.log(slot) {
            Some(log) if log.is_hidden && log.dropped.is_none() => {
                let (partition, last) = (log.partition, log.last);
                self.removals.tombstones.insert(partition, last);
                self.log_mut(slot).expect("it was just found").checkpointed = 0;
                return;
            }
            // An empty log is not recorded. Only its folder had to be synced.
            Some(log)
                if log.is_blank()
                    && state.end == Offset::ZERO
                    && state.segments.is_empty()
                    && damage.is_none() =>
            {
                self.log_mut(slot).expect("it was just found").checkpointed = 0;
                return;
            }
            Some(log) => {
                state.noted = log.last.max(state.moved);
                // The shard keeps no replication state of a dropped log. Because `noted` includes the
                // `Dropped` note, the journal is flushed up to this note before the checkpoint takes effect.
                if log.dropped.is_none() {
                    replicas.noted(slot, &mut state);
                }
                // If the journal loses the truncation, only the records below it can be trusted.
                if self.is_repair_enabled && log.cut > state.moved {
                    state.high_watermark = state.high_watermark.min(log.truncated_to);
                }
            }
            // The log was dropped and its folder is gone. The journal holds the note.
            None => state.noted = state.moved,
        }
        syncing.noted = syncing.noted.max(state.noted);
        syncing.encoder.log(&state);
        if let Some(damage) = damage {
            syncing.encoder.damage(state.partition, &damage);
        }
    }

    /// Adds a deletion marker to the checkpoint for each deleted partition that may still have entries in the journal.
    ///
    /// The marker stores the position of the partition's last journal entry. Recovery skips the partition's entries up
    /// to that position. In the checkpoint file, the marker has the same format as the state of an empty log.
    fn encode_tombstones(&mut self, encoder: &mut Encoder, noted: &mut Lsn) {
        let number = self.checkpoints.number;
        let unnoted = self.removals.unjournaled_drops.iter().filter_map(|&slot| self.log(slot));
        let unnoted: BTreeSet<PartitionId> = unnoted.map(|log| log.partition).collect();
        let last_file = self.journal.as_ref().and_then(|journal| journal.resume_from(journal.last_lsn()));
        for (&partition, &lsn) in &self.removals.tombstones {
            // After a clean stop, a crash replays only from the start of the last file.
            // So only the drops and departures that the journal does not hold must be recorded.
            let is_past =
                matches!(last_file, Some(ReplayStart::From { sequence, .. }) if lsn.chunk < sequence);
            let has_departed = !is_past && self.handoffs.departed.contains(&partition);
            if self.checkpoints.is_last && !unnoted.contains(&partition) && !has_departed {
                continue;
            }
            let log = self.by_id.get(&partition).and_then(|&slot| self.log(slot));
            let is_encoded = log.is_some_and(|log| log.checkpointed == number)
                || self.checkpoints.replaced.contains(&partition);
            if !is_encoded {
                let record = if self.handoffs.departed.contains(&partition) {
                    LogState::departure
                } else {
                    LogState::tombstone
                };
                encoder.log(&record(partition, lsn));
                *noted = (*noted).max(lsn);
            }
        }
    }

    fn replace_checkpoint(&mut self) {
        let CheckpointPhase::Flushing(encoded) = std::mem::take(&mut self.checkpoints.state) else {
            unreachable!("the caller saw it");
        };
        let journal = self.journal.as_ref().expect("a running log has a journal");
        let resume = match self.checkpoints.is_last {
            true => journal.end().map(|(end, sequence)| ReplayStart::Clean { end, sequence }),
            false => journal.resume_from(encoded.replay_from),
        };
        let Some(resume) = resume else { return };
        let parts = encoded.encoder.finish(resume);
        self.checkpoints.state = CheckpointPhase::Replacing(resume);
        self.issue(StorageOp::ReplaceCheckpoint, |op| DiskOp::Replace {
            op,
            file: FileName::Checkpoint,
            parts,
        });
    }

    pub(super) fn on_checkpoint_event(&mut self, what: StorageOp, event: DiskEvent) {
        match (what, event) {
            (StorageOp::SyncFile(slot, file), DiskEvent::Synced { result, .. }) => {
                self.on_synced(slot, Some(file), result);
            }
            (
                StorageOp::SyncFolder(slot),
                DiskEvent::Synced { result, .. } | DiskEvent::Done { result, .. },
            ) => {
                self.on_synced(slot, None, result);
            }
            (StorageOp::ReplaceCheckpoint, DiskEvent::Done { result, .. }) => self.on_replaced(result),
            (what, event) => unreachable!("{event:?} answers no operation of {what:?}"),
        }
    }

    fn on_synced(&mut self, slot: Slot, file: Option<FileName>, result: Result<(), DiskError>) {
        let CheckpointPhase::Syncing(syncing) = &mut self.checkpoints.state else {
            unreachable!("a sync belongs to a checkpoint");
        };
        syncing.in_flight -= 1;
        let mut changes = None;
        if !syncing.failed {
            let open = syncing.open.get_mut(&slot).expect("its syncs are not done");
            open.left -= 1;
            changes = Some(open.changes);
        }
        let Err(error) = result else { return };
        let Some(log) = self.log(slot) else { return };
        let partition = log.partition;
        let is_changing =
            matches!(log.work.as_deref(), Some(LogTask::FileChanges(_) | LogTask::RemoveFolder))
                || changes.is_none_or(|changes| changes != log.changes);
        let is_gone = is_changing
            || match file {
                // A segment without index entries has no index file.
                Some(FileName::Index(_)) => true,
                Some(FileName::Segment(name)) => {
                    let segment = log.segments.iter().find(|segment| log.name(segment) == name);
                    segment.is_none_or(|segment| self.has_pending_truncation(slot, segment.end))
                }
                _ => log.dropped.is_some() || log.segments.is_empty(),
            };
        match (file, error) {
            // The file was removed meanwhile, because of a note that the journal holds.
            (_, DiskError::Missing) if is_gone => {}
            (Some(FileName::Segment(_)) | None, DiskError::Missing) if self.is_repair_enabled => {
                self.check_folder(slot)
            }
            (None, DiskError::NoSpace) => {
                self.give_up_syncs();
                if let Some(log) = self.log_mut(slot) {
                    log.folder_unsynced = true;
                }
                self.on_no_space(&partition);
            }
            (None, error) => self.fail(FatalReason::FolderFailed { partition, error }),
            (Some(file), error) => self.fail(FatalReason::SegmentFailed { file, error }),
        }
    }

    /// Abandons the checkpoint. Each log with unfinished syncs is marked as unsynced again, so that the next checkpoint
    /// repeats those syncs.
    fn give_up_syncs(&mut self) {
        let CheckpointPhase::Syncing(syncing) = &mut self.checkpoints.state else { return };
        syncing.failed = true;
        syncing.todo.clear();
        for slot in std::mem::take(&mut syncing.open).into_keys() {
            let Some(log) = self.logs[slot.0 as usize].as_deref_mut() else { continue };
            log.unsynced_from = log.segments.first().map(|segment| segment.base);
            log.index_unsynced = true;
            log.folder_unsynced = true;
        }
        self.keep_obsolete();
    }

    /// Defers the removal of replaced files after a failed checkpoint, since the previous checkpoint still references
    /// them.
    fn keep_obsolete(&mut self) {
        let mut removable = std::mem::take(&mut self.checkpoints.removable);
        self.checkpoints.obsolete.append(&mut removable);
        self.checkpoints.obsolete_since.get_or_insert(self.now);
        // The next checkpoint is due as soon as the disk has room.
        self.checkpoints.journal_bytes_at_last = 0;
    }

    fn on_replaced(&mut self, result: Result<(), DiskError>) {
        let CheckpointPhase::Replacing(resume) = std::mem::take(&mut self.checkpoints.state) else {
            unreachable!("one checkpoint at a time");
        };
        match result {
            Ok(()) => {}
            Err(DiskError::NoSpace) => {
                // The previous checkpoint is still valid, and the journal holds everything after it.
                self.on_no_space(&FileName::Checkpoint);
                self.keep_obsolete();
                return;
            }
            Err(error) => return self.fail(FatalReason::CheckpointFailed { error }),
        }
        self.counts.checkpoints += 1;
        self.checkpoints.completed = self.checkpoints.number;
        self.checkpoints.is_clean = self.checkpoints.is_last;
        self.checkpoints.is_needed = false;
        self.checkpoints.wanted = self.checkpoints.wanted.filter(|&wanted| wanted > self.checkpoints.number);
        let journal = self.journal.as_mut().expect("a running log has a journal");
        journal.release(resume);
        self.checkpoints.journal_bytes_at_last = journal.live_bytes();
        self.checkpoints.ended = self.now;
        let first_chunk = match resume {
            ReplayStart::From { sequence, .. } | ReplayStart::Clean { sequence, .. } => sequence,
        };
        let removing = &self.removals.removing;
        // The next checkpoint may resume at the start of this file. No entry there says that a log has departed.
        let (departed, may_go_back) = (&self.handoffs.departed, matches!(resume, ReplayStart::Clean { .. }));
        self.removals.tombstones.retain(|partition, lsn| {
            lsn.chunk >= first_chunk
                || removing.contains_key(partition)
                || (may_go_back && departed.contains(partition))
        });
        self.handoffs.departed.retain(|partition| self.removals.tombstones.contains_key(partition));
        self.handoffs.on_checkpoint(self.checkpoints.number);
        for slot in std::mem::take(&mut self.checkpoints.compacted) {
            let Some(log) = self.log_mut(slot) else { continue };
            log.cleaned_stored = log.cleaned_stored.max(log.cleaned_storing);
            if self.is_repair_enabled && self.live(slot).is_some() {
                self.events.push_back(StorageEvent::Repair(slot, RepairEvent::Changed));
            }
        }
        for ObsoleteSegment { name, .. } in std::mem::take(&mut self.checkpoints.removable) {
            self.reader.forget(name);
            for file in [FileName::Segment(name), FileName::Index(name)] {
                self.issue(StorageOp::RemoveObsolete(name), |op| DiskOp::Remove { op, file });
            }
        }
    }
}

/// Returns a snapshot of a log's segment state, in the form that a checkpoint records.
pub(super) fn state_of(log: &PartitionLog) -> LogState {
    LogState {
        partition: log.partition,
        moved: log.moved.lsn,
        noted: log.moved.lsn,
        start: log.moved.start,
        end: log.moved.end,
        high_watermark: Offset::ZERO,
        cleaned: log.cleaned,
        segments: log.segments.clone(),
        epochs: Vec::new(),
        producers: Vec::new(),
        superseded: Vec::new(),
        ledger: None,
    }
}
