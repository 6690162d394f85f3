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
//!
//! A full disk stops phase 1. If replaced segments wait to be removed, a *partial* checkpoint then goes on with what the
//! segments hold. It releases less of the journal, and does not count for those who have asked for a checkpoint.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use litemap::LiteMap;

use super::agenda::Agenda;
use super::checkpoint_requests::CheckpointRequests;
use super::core::{NO_SPACE_RETRY, StorageCore};
use super::damage::Damages;
use super::disk_queue::StorageOp;
use super::log::{PartitionLog, Unsynced, state_of};
use super::removal::LogRemovals;
use super::scrub::Scrubber;
use super::task::LogTask;
use super::{RepairEvent, ReplicationStateSource, StorageEvent};
use crate::ids::{Offset, PartitionId};
use crate::log::checkpoint::{Damage, Encoder, LogState, ReplayStart};
use crate::log::disk::{DiskError, DiskOp, FileName};
use crate::log::{FatalReason, Lsn, Slot};
use crate::time::{Instant, earliest};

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
/// The least time between a checkpoint and one that is wanted, such as for a change of a log's damage.
const REQUESTED_INTERVAL_MIN: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Checkpointer {
    state: CheckpointPhase,
    /// Whether checkpoints leave out [`Damage::removed`], which a node of the cluster could not go back to.
    omits_removed: bool,
    /// The journal's size in bytes at the moment when the last checkpoint completed.
    journal_bytes_at_last: u64,
    /// The journal's flush position at the start of the latest checkpoint, as a write sequence number. It is 0 after a
    /// partial checkpoint, because another one can release more even if nothing is flushed.
    flushed_at_last: u64,
    /// When the last checkpoint was completed.
    ended: Instant,
    /// Deadline for starting the next checkpoint: [`INTERVAL_MAX`] after the last checkpoint. `None` if the journal is
    /// small or nothing new was flushed.
    pause_ends_at: Option<Instant>,
    /// Whether the checkpoint in progress is the final checkpoint of a clean shutdown.
    is_last: bool,
    /// Whether the checkpoint in progress has not reached its target.
    is_partial: bool,
    /// No checkpoint begins before this time, because the last one has found no room.
    retry_at: Instant,
    /// Whether the final checkpoint of a clean shutdown is complete.
    is_clean: bool,
    /// Partitions that were deleted after the checkpoint in progress recorded them. The checkpoint skips them from then
    /// on, so that a recreated partition is not recorded twice.
    replaced: BTreeSet<PartitionId>,
    /// The logs whose compactions the checkpoint in progress makes durable.
    compacted: Vec<Slot>,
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
    /// Slot of the next log to examine.
    next: usize,
    /// Logs whose syncs are in flight.
    open: LiteMap<Slot, SyncingLog>,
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
    /// The value of `PartitionLog::changes` when `self.state` was captured. If the counter has changed since, files may have
    /// been deleted on purpose, so a sync may find its file missing without error.
    changes: u32,
}

#[derive(Debug)]
struct EncodedCheckpoint {
    replay_from: Lsn,
    encoder: Encoder,
    noted: Lsn,
}

impl Checkpointer {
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

    /// Whether the checkpoint in progress is syncing the files of this log.
    pub fn is_syncing_log(&self, slot: Slot) -> bool {
        matches!(&self.state, CheckpointPhase::Syncing(syncing) if syncing.failed || syncing.open.contains_key(&slot))
    }

    pub fn is_clean(&self) -> bool {
        self.is_clean
    }

    pub fn omit_removed(&mut self, omits: bool) {
        self.omits_removed = omits;
    }

    /// Handles the deletion or departure of a log. If the checkpoint in progress has recorded the log, that checkpoint
    /// will skip a recreated log of the same partition.
    pub fn on_dropped(&mut self, requests: &CheckpointRequests, log: &PartitionLog) {
        if log.checkpointed == requests.begun() && !matches!(self.state, CheckpointPhase::Idle) {
            self.replaced.insert(log.partition);
        }
    }

    fn wanted_at(&self, requests: &CheckpointRequests, flushed: u64) -> Option<Instant> {
        requests.is_wanted_at(flushed).then(|| self.ended + REQUESTED_INTERVAL_MIN)
    }

    /// Whether a checkpoint is in progress or due, or the deadline of the next one has changed.
    #[inline]
    pub fn may_have_work(&self, core: &StorageCore, agenda: &Agenda, waits_after: Option<u64>) -> bool {
        !matches!(self.state, CheckpointPhase::Idle)
            || self.assess(core, agenda, waits_after) != (false, self.pause_ends_at)
    }

    /// Returns whether a checkpoint is due, and what `pause_ends_at` has to be.
    #[inline]
    fn assess(
        &self,
        core: &StorageCore,
        agenda: &Agenda,
        waits_after: Option<u64>,
    ) -> (bool, Option<Instant>) {
        let live = core.journal_bytes();
        // Adopted files need no sync, so checkpoints cost little and come twice as often.
        let bytes = core.config.checkpoint_bytes
            / if waits_after.is_some() && core.counts.segments <= FEW_SEGMENTS { 2 } else { 1 };
        let bytes = if core.space.is_tight() { bytes.min(core.config.journal.file_bytes) } else { bytes };
        // Only whole journal files are released. If the journal exceeds
        // the limit by less than a file, there may be none to release.
        let releasable = bytes + core.config.journal.file_bytes;
        let is_above = live >= releasable && core.flushed > self.flushed_at_last;
        let pause_ends_at = is_above.then(|| self.ended + INTERVAL_MAX);
        // Half of the limit may be left after a checkpoint, since only whole files
        // are released. Another checkpoint helps only if more has been flushed since.
        let is_near_end = live >= core.config.journal_bytes_max / 2;
        let is_due = agenda.checkpoint.is_needed()
            || (live >= bytes && live >= self.journal_bytes_at_last.saturating_add(bytes / 4))
            || (is_near_end && core.flushed > self.flushed_at_last)
            || pause_ends_at.is_some_and(|at| at <= core.now)
            || self.wanted_at(&agenda.checkpoint, core.flushed).is_some_and(|at| at <= core.now)
            || agenda.obsolete.due().is_some_and(|at| at <= core.now);
        (is_due, pause_ends_at)
    }

    /// Begins a checkpoint if one is due and none is in progress. `waits_after` is the last journal write whose batches
    /// no log holds back for adoption. `is_settled` says that a shutdown waits for nothing but its checkpoint.
    pub fn begin_if_due(
        &mut self,
        core: &StorageCore,
        agenda: &mut Agenda,
        waits_after: Option<u64>,
        is_settled: bool,
    ) {
        if !matches!(self.state, CheckpointPhase::Idle) {
            return;
        }
        let is_due;
        (is_due, self.pause_ends_at) = self.assess(core, agenda, waits_after);
        let is_settling = core.is_settling() && !self.is_clean;
        let may = (!core.is_stopping() && is_due) || (is_settling && is_settled);
        if !may
            || core.now < self.retry_at
            || (core.no_space_until().is_some() && !may_be_partial(core, agenda))
        {
            return;
        }
        // After a clean checkpoint, the next start does not search folders for leftover files.
        // So an ordinary checkpoint is made first if there are replaced files to remove.
        let is_last = is_settling && !agenda.obsolete.awaits_checkpoint();
        // The clean checkpoint includes every entry. The stop has flushed them all.
        let target = match is_last {
            true => Lsn { chunk: u64::MAX, entry: u32::MAX },
            false => Lsn { chunk: waits_after.unwrap_or(core.flushed), entry: u32::MAX },
        };
        (self.is_last, self.is_partial) = (is_last, false);
        self.flushed_at_last = core.flushed;
        agenda.checkpoint.on_begun();
        self.replaced.clear();
        self.pause_ends_at = None;
        self.state = CheckpointPhase::Moving { target };
    }

    /// Continues the checkpoint in progress.
    pub fn step(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        removals: &mut LogRemovals,
        damages: &Damages,
        replicas: &dyn ReplicationStateSource,
    ) {
        if let CheckpointPhase::Moving { target } = self.state {
            let first = agenda.moves.first_unmoved();
            if first.is_none_or(|first| first > target) && self.may_sync(agenda, removals) {
                self.begin_syncs(core, agenda, first);
            } else if core.holds_moves() && may_be_partial(core, agenda) {
                self.is_partial = true;
                self.begin_syncs(core, agenda, first);
            }
        }
        if matches!(self.state, CheckpointPhase::Syncing(_)) {
            self.step_syncs(core, agenda, removals, damages, replicas);
        }
        if let CheckpointPhase::Flushing(EncodedCheckpoint { noted, .. }) = &self.state
            && noted.chunk <= core.flushed
        {
            self.replace(core);
        }
    }

    /// Whether the checkpoint may begin its syncs. Only the final checkpoint of a clean shutdown must wait, until all
    /// file operations have ended. The next startup relies on finding no stray files.
    fn may_sync(&self, agenda: &Agenda, removals: &LogRemovals) -> bool {
        !self.is_last || (agenda.moves.is_idle() && removals.is_idle())
    }

    /// Returns the time at which the next checkpoint is due if nothing more is appended.
    pub fn due(&self, core: &StorageCore, agenda: &Agenda) -> Option<Instant> {
        let may = core.is_serving() && (core.no_space_until().is_none() || may_be_partial(core, agenda));
        if !may || !matches!(self.state, CheckpointPhase::Idle) {
            return None;
        }
        let wanted_at = self.wanted_at(&agenda.checkpoint, core.flushed);
        earliest([agenda.obsolete.due(), self.pause_ends_at, wanted_at]).map(|at| at.max(self.retry_at))
    }

    fn begin_syncs(&mut self, core: &StorageCore, agenda: &mut Agenda, first: Option<Lsn>) {
        let journal = core.journal.as_ref().expect("a running log has a journal");
        // If every entry is applied to the segments, replay begins after the last one.
        let next = Lsn { entry: journal.last_lsn().entry.saturating_add(1), ..journal.last_lsn() };
        let encoder = Encoder::new(core.config.journal.shard, journal.journal_id(), journal.incarnation());
        self.state = CheckpointPhase::Syncing(Box::new(CheckpointSyncs {
            replay_from: first.unwrap_or(next),
            encoder,
            // Until its first chunk is durable, a checkpoint can only say that the journal is empty.
            noted: Lsn { chunk: journal.last_lsn().chunk.min(1), entry: 0 },
            next: 0,
            open: LiteMap::new(),
            todo: VecDeque::new(),
            in_flight: 0,
            syncs_max: 0,
            failed: false,
        }));
        agenda.obsolete.on_checkpoint_syncing();
        self.compacted.clear();
    }

    fn step_syncs(
        &mut self,
        core: &mut StorageCore,
        agenda: &Agenda,
        removals: &mut LogRemovals,
        damages: &Damages,
        replicas: &dyn ReplicationStateSource,
    ) {
        let CheckpointPhase::Syncing(mut syncing) = std::mem::take(&mut self.state) else {
            unreachable!("the caller saw it");
        };
        syncing.syncs_max = syncs_max(core);
        let mut turns = LOGS_PER_TURN;
        loop {
            issue_syncs(core, &mut syncing);
            let done = syncing.open.iter().find(|(_, open)| open.left == 0).map(|(&slot, _)| slot);
            if let Some(slot) = done {
                let open = syncing.open.remove(&slot).expect("it was just found");
                encode(core, removals, &mut syncing, replicas, slot, open);
                continue;
            }
            let is_full = syncing.open.len() >= syncing.syncs_max;
            if is_full || turns == 0 || syncing.failed || syncing.next >= core.logs.slots_used() {
                break;
            }
            let slot = Slot(u32::try_from(syncing.next).expect("slots are 32 bits"));
            let segments = core.logs.get(slot).map_or(0, |log| log.segments.len());
            turns = turns.saturating_sub(1 + segments / LOG_COST_IN_SEGMENTS);
            syncing.next += 1;
            let removed = self.removed_to_store(core, replicas, slot);
            if let Some(log) = core.logs.get(slot).filter(|log| log.is_hidden && log.dropped.is_none()) {
                // The log is dropped, so its entries so far are obsolete, although the journal does not hold the note yet.
                removals.set_tombstone(log.partition, log.last);
            }
            if let Some(open) = self.begin_log(core, agenda, damages, slot, removed, &mut syncing.todo) {
                syncing.open.insert(slot, open);
            }
        }
        self.state = match syncing.open.is_empty() && syncing.in_flight == 0 {
            true if syncing.failed => CheckpointPhase::Idle,
            true if syncing.next >= core.logs.slots_used() => {
                let CheckpointSyncs { replay_from, mut encoder, mut noted, .. } = *syncing;
                self.encode_tombstones(core, agenda, removals, &mut encoder, &mut noted);
                CheckpointPhase::Flushing(EncodedCheckpoint { replay_from, encoder, noted })
            }
            _ => CheckpointPhase::Syncing(syncing),
        };
    }

    /// Whether the checkpoint can make progress without waiting for the disk.
    pub fn can_progress(&self, core: &StorageCore) -> bool {
        match &self.state {
            CheckpointPhase::Syncing(s) => {
                !s.failed && s.next < core.logs.slots_used() && s.open.len() < s.syncs_max
            }
            _ => false,
        }
    }

    /// Starts checkpointing one log: returns a snapshot of its segment list, and adds the syncs of its files to `todo`.
    fn begin_log(
        &mut self,
        core: &mut StorageCore,
        agenda: &Agenda,
        damages: &Damages,
        slot: Slot,
        removed: Offset,
        todo: &mut VecDeque<StorageOp>,
    ) -> Option<SyncingLog> {
        let log = core.logs.get_mut(slot)?;
        let is_replaced = self.replaced.contains(&log.partition);
        // If a log was truncated to nothing, its folder must be synced before the journal
        // releases the truncation. Otherwise the removed segments could come back.
        let lacks = damages.of(slot).is_some() || removed > Offset::ZERO;
        let is_blank = log.is_blank() && !log.unsynced.folder && !lacks;
        // A rebuild knows nothing of a drop that the journal does not hold, and must find no gap in that log.
        let is_gone = log.dropped.is_some() || (log.is_hidden && log.unsynced.from.is_none());
        if is_gone || is_replaced || is_blank {
            return None;
        }
        log.checkpointed = agenda.checkpoint.begun();
        if log.compaction.begin_storing() {
            self.compacted.push(slot);
        }
        let state = state_of(log);
        let files = log.unsynced_files();
        log.unsynced = Unsynced::default();
        let sync = |file| StorageOp::SyncFile(slot, file);
        todo.extend(files.iter().map(|file| file.map_or(StorageOp::SyncFolder(slot), sync)));
        let mut damage = damages.of(slot).cloned().unwrap_or_default();
        damage.removed = removed;
        damage.relinquished_end.take_if(|_| self.omits_removed);
        damage.has_unconfirmed_epochs = log.is_rebuilt;
        Some(SyncingLog { state, damage, left: files.len(), changes: log.changes })
    }

    /// Adds a deletion marker to the checkpoint for each deleted partition that may still have entries in the journal.
    ///
    /// The marker stores the position of the partition's last journal entry. Recovery skips the partition's entries up
    /// to that position. In the checkpoint file, the marker has the same format as the state of an empty log.
    fn encode_tombstones(
        &self,
        core: &StorageCore,
        agenda: &Agenda,
        removals: &LogRemovals,
        encoder: &mut Encoder,
        noted: &mut Lsn,
    ) {
        let number = agenda.checkpoint.begun();
        let mut unnoted = BTreeSet::new();
        unnoted.extend(
            removals.unjournaled_drops().iter().filter_map(|&slot| Some(core.logs.get(slot)?.partition)),
        );
        let last_file = core.journal.as_ref().and_then(|journal| journal.resume_from(journal.last_lsn()));
        for (partition, lsn) in removals.tombstones() {
            // After a clean stop, a crash replays only from the start of the last file.
            // So only the drops and departures that the journal does not hold must be recorded.
            let is_past =
                matches!(last_file, Some(ReplayStart::From { sequence, .. }) if lsn.chunk < sequence);
            let has_departed = !is_past && removals.has_departed(partition);
            if self.is_last && !unnoted.contains(&partition) && !has_departed {
                continue;
            }
            let log = core.logs.slot(partition).and_then(|slot| core.logs.get(slot));
            let is_encoded =
                log.is_some_and(|log| log.checkpointed == number) || self.replaced.contains(&partition);
            if !is_encoded {
                let record =
                    if removals.has_departed(partition) { LogState::departure } else { LogState::tombstone };
                encoder.log(&record(partition, lsn));
                *noted = (*noted).max(lsn);
            }
        }
    }

    fn replace(&mut self, core: &mut StorageCore) {
        let CheckpointPhase::Flushing(encoded) = std::mem::take(&mut self.state) else {
            unreachable!("the caller saw it");
        };
        let journal = core.journal.as_ref().expect("a running log has a journal");
        let resume = match self.is_last {
            true => journal.end().map(|(end, sequence)| ReplayStart::Clean { end, sequence }),
            false => journal.resume_from(encoded.replay_from),
        };
        let Some(resume) = resume else { return };
        let parts = encoded.encoder.finish(resume);
        self.state = CheckpointPhase::Replacing(resume);
        core.issue(StorageOp::ReplaceCheckpoint, |op| DiskOp::Replace {
            op,
            file: FileName::Checkpoint,
            parts,
        });
    }

    pub fn on_synced(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        scrubber: &mut Scrubber,
        slot: Slot,
        file: Option<FileName>,
        result: Result<(), DiskError>,
    ) {
        let CheckpointPhase::Syncing(syncing) = &mut self.state else {
            unreachable!("a sync belongs to a checkpoint");
        };
        assert!(syncing.in_flight > 0, "a sync ends once");
        syncing.in_flight -= 1;
        let mut changes = None;
        if !syncing.failed {
            let open = syncing.open.get_mut(&slot).expect("its syncs are not done");
            open.left -= 1;
            changes = Some(open.changes);
        }
        let Err(error) = result else { return };
        let Some(log) = core.logs.get(slot) else { return };
        let partition = log.partition;
        let is_changing = matches!(log.task(), Some(LogTask::FileChanges(_) | LogTask::RemoveFolder))
            || changes.is_none_or(|changes| changes != log.changes);
        let is_gone = is_changing
            || match file {
                // A segment without index entries has no index file.
                Some(FileName::Index(_)) => true,
                Some(FileName::Segment(name)) => {
                    let segment = log.segments.iter().find(|segment| log.name(segment) == name);
                    segment.is_none_or(|segment| core.logs.has_pending_truncation(slot, segment.end))
                }
                _ => log.dropped.is_some() || log.segments.is_empty(),
            };
        match (file, error) {
            // The file was removed meanwhile, because of a note that the journal holds.
            (_, DiskError::Missing) if is_gone => {}
            (Some(FileName::Segment(_)) | None, DiskError::Missing) if core.is_repair_enabled => {
                scrubber.check_folder(core, slot)
            }
            (None, DiskError::NoSpace) => {
                self.give_up_syncs(core, agenda);
                if let Some(log) = core.logs.get_mut(slot) {
                    log.unsynced.folder = true;
                }
                core.on_no_space(&partition);
            }
            (None, error) => core.fail(FatalReason::FolderFailed { partition, error }),
            (Some(file), error) => core.fail(FatalReason::SegmentFailed { file, error }),
        }
    }

    /// Abandons the checkpoint. Each log with unfinished syncs is marked as unsynced again, so that the next checkpoint
    /// repeats those syncs.
    fn give_up_syncs(&mut self, core: &mut StorageCore, agenda: &mut Agenda) {
        let CheckpointPhase::Syncing(syncing) = &mut self.state else { return };
        syncing.failed = true;
        syncing.todo.clear();
        for (slot, _) in std::mem::take(&mut syncing.open) {
            let Some(log) = core.logs.get_mut(slot) else { continue };
            log.unsynced = Unsynced { from: log.segments.first().map(|s| s.base), folder: true };
        }
        self.on_failed(core, agenda);
    }

    fn on_failed(&mut self, core: &StorageCore, agenda: &mut Agenda) {
        agenda.obsolete.on_checkpoint_failed(core.now);
        self.retry_at = core.now + NO_SPACE_RETRY;
        if agenda.obsolete.awaits_checkpoint() {
            core.space.want_reserve_for_journal();
        }
        // The next checkpoint is due as soon as the disk has room.
        self.journal_bytes_at_last = 0;
    }

    pub fn on_replaced(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        removals: &mut LogRemovals,
        result: Result<(), DiskError>,
    ) {
        let CheckpointPhase::Replacing(resume) = std::mem::take(&mut self.state) else {
            unreachable!("one checkpoint at a time");
        };
        match result {
            Ok(()) => {}
            Err(DiskError::NoSpace) => {
                // The previous checkpoint is still valid, and the journal holds everything after it.
                core.on_no_space(&FileName::Checkpoint);
                self.on_failed(core, agenda);
                return;
            }
            Err(error) => return core.fail(FatalReason::CheckpointFailed { error }),
        }
        core.counts.checkpoints += 1;
        if self.is_partial {
            self.flushed_at_last = 0;
        } else {
            agenda.checkpoint.on_completed();
        }
        self.is_clean = self.is_last;
        let journal = core.journal.as_mut().expect("a running log has a journal");
        journal.release(resume);
        self.journal_bytes_at_last = journal.live_bytes();
        self.ended = core.now;
        removals.on_checkpoint(resume);
        for slot in std::mem::take(&mut self.compacted) {
            let Some(log) = core.logs.get_mut(slot) else { continue };
            log.compaction.on_stored();
            if core.is_repair_enabled && core.logs.live(slot).is_some() {
                core.events.push_back(StorageEvent::Repair(slot, RepairEvent::Changed));
            }
        }
        agenda.obsolete.on_checkpoint_completed(core);
    }

    /// Returns the log's [`Damage::removed`].
    pub fn removed_to_store(
        &self,
        core: &StorageCore,
        replicas: &dyn ReplicationStateSource,
        slot: Slot,
    ) -> Offset {
        let log = core.logs.live(slot).filter(|_| !self.omits_removed);
        let is_needed =
            |removed: &Offset| log.is_some_and(|log| *removed > log.compaction.cleaned().max(log.start));
        Some(replicas.removed(slot)).filter(is_needed).unwrap_or_default()
    }
}

/// Whether a checkpoint frees space even without moves, and is safe without them.
fn may_be_partial(core: &StorageCore, agenda: &Agenda) -> bool {
    if !agenda.obsolete.awaits_checkpoint() || core.is_stopping() || agenda.checkpoint.bars_partial() {
        return false;
    }
    // A replay from a partial checkpoint meets the journal's damage again, and finds the same holes. But it may not repeat
    // a truncation that recovery has inferred, since it rebuilds no log, and can begin behind the marks that were the reason.
    let bars = |log: &PartitionLog| {
        log.has_inferred_cut() || (agenda.checkpoint.is_needed() && log.has_pending_cut())
    };
    !core.logs.slots().any(|slot| core.logs.get(slot).is_some_and(bars))
}

/// Returns how many syncs a checkpoint may have in flight now.
///
/// The number is normally low, so that journal writes do not queue behind the syncs. The number rises to the
/// configured maximum when the journal is filling up or the shard is stopping.
fn syncs_max(core: &StorageCore) -> usize {
    let live = core.journal_bytes();
    // Producers are throttled above half of the limit, and this is well below that.
    let is_under_pressure = core.is_stopping() || live >= core.config.journal_bytes_max / 8 * 3;
    let max = core.config.syncs_in_flight_max;
    if is_under_pressure { max } else { max.min(SYNCS_WITHOUT_PRESSURE) }
}

fn issue_syncs(core: &mut StorageCore, syncing: &mut CheckpointSyncs) {
    while syncing.in_flight < syncing.syncs_max
        && let Some(what) = syncing.todo.pop_front()
    {
        syncing.in_flight += 1;
        match what {
            StorageOp::SyncFile(_, file) => core.issue(what, |op| DiskOp::Sync { op, file }),
            StorageOp::SyncFolder(slot) => {
                let open = syncing.open.get(&slot).expect("its syncs are not done");
                let partition = open.state.partition;
                core.issue(what, |op| DiskOp::SyncFolder { op, partition });
            }
            other => unreachable!("{other:?} is no sync"),
        }
    }
}

fn encode(
    core: &mut StorageCore,
    removals: &mut LogRemovals,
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
    match core.logs.get(slot) {
        Some(log) if log.is_hidden && log.dropped.is_none() => {
            let (partition, last) = (log.partition, log.last);
            removals.set_tombstone(partition, last);
            core.logs.get_mut(slot).expect("it was just found").checkpointed = 0;
            return;
        }
        // An empty log is not recorded. Only its folder had to be synced.
        Some(log)
            if log.is_blank()
                && state.end == Offset::ZERO
                && state.segments.is_empty()
                && damage.is_none() =>
        {
            core.logs.get_mut(slot).expect("it was just found").checkpointed = 0;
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
            if core.is_repair_enabled && log.cut > state.moved {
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
