//! Recovers the logs at startup, from the checkpoint and the journal entries after it.
//!
//! First, each log is restored to the state that the checkpoint records, without reading any segment. Then the journal
//! entries that the segments lack are replayed.
//!
//! If the checkpoint is missing or damaged, logs are rebuilt from their segments (`rebuild.rs`). Where segments and
//! journal overlap, the journal wins, because segments may have lost unsynced data. For example, if the segments end at
//! offset 100 and the journal starts at 80, the log is truncated to 80 and replayed from there.
//!
//! An offset gap in a log is damage, unless a later journal entry truncates or deletes the missing range.
//! `salvage.rs` turns damage into holes.

use std::collections::{BTreeMap, BTreeSet};
use std::vec;

use bytes::Bytes;

use super::index::IndexState;
use super::log::{PartitionLog, StrayFiles, TailBatch};
use super::rebuild::{LogHole, StorageRebuild};
use super::salvage::LogReplayState;
use super::{RecoverySource, RepairEvent, Storage, StorageEvent, StorageOp, StoragePhase, StorageReport};
use crate::batch::BatchHeader;
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::checkpoint::{BadCheckpoint, Checkpoint, Damage, LogState, ReplayStart};
use crate::log::disk::{DiskEvent, DiskOp, FileName};
use crate::log::journal::{Journal, JournalStart, OnDamage, RecoveryReport};
use crate::log::segment::SegmentMeta;
use crate::log::{FatalReason, Lsn, Note, Slot};
use crate::marks::{self, RareBranch};
use crate::transaction::ledger::Entry;

/// Maximum number of logs that are restored in one event loop iteration.
const LOGS_PER_TURN: usize = 256;

#[derive(Debug, Default)]
pub(super) struct StorageRecovery {
    stage: StorageRecoveryStage,
    start: RecoverySource,
    /// What is known of each log, by slot.
    logs: Vec<LogReplayState>,
    /// What the checkpoint says that logs lack, until they are restored.
    damaged: BTreeMap<PartitionId, Damage>,
    /// Logs that have had at least one batch replayed. Used only without a checkpoint, where the first replayed batch
    /// truncates any segment data that it overlaps.
    with_replayed_batch: BTreeSet<Slot>,
    /// Partitions that the checkpoint marks as deleted, but whose [`Note::Dropped`] entry the replay has not found. If
    /// the replay ends without finding the entry, recovery appends a new one.
    pending_drops: BTreeSet<PartitionId>,
    /// Gaps in the logs, in ascending order for each log.
    holes: BTreeMap<Slot, Vec<LogHole>>,
    entries: u64,
}

#[derive(Debug, Default)]
enum StorageRecoveryStage {
    #[default]
    Begin,
    Loading,
    Restoring(vec::IntoIter<LogState>, JournalStart),
    Rebuilding(Box<StorageRebuild>),
    Journal,
}

impl StorageRecovery {
    pub fn hole(&mut self, slot: Slot, hole: LogHole) {
        self.holes.entry(slot).or_default().push(hole);
    }

    /// Forgets a log's offset gaps if a replayed truncation or log deletion removes those offsets anyway. Gaps that
    /// remain after the replay are treated as damage.
    fn close_holes(&mut self, slot: Slot, note: Note) {
        let Some(holes) = self.holes.get_mut(&slot) else { return };
        match note {
            Note::Truncated { end } => {
                holes.retain(|hole| hole.end < end);
                holes.iter_mut().for_each(|hole| hole.next = hole.next.min(end));
            }
            Note::Dropped => holes.clear(),
            Note::Started { .. } => {}
        }
    }

    pub fn may_move(&self) -> bool {
        matches!(self.stage, StorageRecoveryStage::Journal)
    }

    /// Whether logs are being rebuilt from their segments. Such logs may still turn out to be damaged.
    pub fn is_rebuilding(&self) -> bool {
        self.start == RecoverySource::Rebuilt
    }
}

impl Storage {
    fn recovery(&mut self) -> Option<&mut StorageRecovery> {
        match &mut self.phase {
            StoragePhase::Recovering(recovery) => Some(recovery),
            _ => None,
        }
    }

    pub(super) fn replayed(&mut self, slot: Slot) -> &mut LogReplayState {
        let logs = &mut self.recovery().expect("entries are replayed in recovery").logs;
        logs.resize(logs.len().max(slot.0 as usize + 1), LogReplayState::default());
        &mut logs[slot.0 as usize]
    }

    pub(super) fn step_recovery(&mut self) {
        let Some(recovery) = self.recovery() else { return };
        match &mut recovery.stage {
            StorageRecoveryStage::Begin => {
                recovery.stage = StorageRecoveryStage::Loading;
                self.issue(StorageOp::Recovery, |op| DiskOp::Load { op, file: FileName::Checkpoint });
            }
            StorageRecoveryStage::Restoring(logs, start) => {
                let start = *start;
                let some: Vec<LogState> = logs.by_ref().take(LOGS_PER_TURN).collect();
                let is_done = some.len() < LOGS_PER_TURN;
                for state in some {
                    self.restore(state, Vec::new());
                }
                if is_done {
                    self.end_restoring(start);
                } else if self.events.is_empty() {
                    // All logs of this turn were dropped partitions, which cause no
                    // events. So recovery goes on to the next logs without waiting.
                    self.step_recovery();
                }
            }
            StorageRecoveryStage::Rebuilding(_) => self.step_rebuild(),
            StorageRecoveryStage::Loading | StorageRecoveryStage::Journal => {}
        }
    }

    fn end_restoring(&mut self, start: JournalStart) {
        let (has_arrivals, missing) = self.restore_arrivals();
        let recovery = self.recovery().expect("logs are restored in recovery");
        if has_arrivals {
            recovery.start = RecoverySource::Checkpoint;
        }
        if missing.is_empty() {
            return self.begin_journal(start);
        }
        marks::reach(RareBranch::ArrivalRebuilt);
        recovery.stage = StorageRecoveryStage::Rebuilding(Box::new(StorageRebuild::of(missing, start)));
        self.step_rebuild();
    }

    pub(super) fn on_recovery_event(&mut self, event: DiskEvent) {
        let Some(recovery) = self.recovery() else { return };
        match (&mut recovery.stage, event) {
            (StorageRecoveryStage::Loading, DiskEvent::Loaded { result: Ok(None), .. }) => {
                self.begin_rebuild(RecoverySource::New)
            }
            (StorageRecoveryStage::Loading, DiskEvent::Loaded { result: Ok(Some(bytes)), .. }) => {
                self.on_loaded(&bytes)
            }
            (StorageRecoveryStage::Loading, DiskEvent::Loaded { result: Err(error), .. }) => {
                if self.salvages() && error.is_corruption() {
                    tracing::error!(%error, "the checkpoint cannot be read; rebuilding the logs from their segments");
                    return self.begin_rebuild(RecoverySource::Rebuilt);
                }
                self.fail(FatalReason::CheckpointUnread { error });
            }
            (StorageRecoveryStage::Rebuilding(_), event) => self.on_rebuild_event(event),
            (stage, event) => unreachable!("{event:?} answers nothing of {stage:?}"),
        }
    }

    fn on_loaded(&mut self, bytes: &[u8]) {
        let shard = self.config.journal.shard;
        let (checkpoint, damaged) = match Checkpoint::parse_with_damage(bytes) {
            Ok(parsed) if parsed.0.shard == shard => parsed,
            Ok((checkpoint, _)) => {
                tracing::error!(
                    %shard, found = %checkpoint.shard,
                    "the checkpoint belongs to another shard; rebuilding the logs from their segments"
                );
                return self.begin_rebuild(RecoverySource::Rebuilt);
            }
            Err(BadCheckpoint::Version(version)) => {
                return self.fail(FatalReason::CheckpointFormat { version });
            }
            Err(bad) => {
                marks::reach(RareBranch::CheckpointDamaged);
                tracing::error!(%shard, %bad, "the checkpoint is damaged; rebuilding the logs from their segments");
                return self.begin_rebuild(RecoverySource::Rebuilt);
            }
        };
        let Checkpoint { journal, incarnation, resume, logs, .. } = checkpoint;
        self.handoffs.journal = Some(journal);
        let recovery = self.recovery().expect("the checkpoint is read in recovery");
        recovery.damaged = damaged;
        recovery.start = match resume {
            ReplayStart::Clean { .. } => RecoverySource::Clean,
            ReplayStart::From { .. } => RecoverySource::Checkpoint,
        };
        let start = JournalStart::At { resume, journal, incarnation };
        recovery.stage = StorageRecoveryStage::Restoring(logs.into_iter(), start);
    }

    /// Begins recovery again, because the checkpoint is an older copy. No file was changed yet.
    pub(super) fn recover_without_checkpoint(&mut self) {
        let shard = self.config.journal.shard;
        marks::reach(RareBranch::CheckpointOlder);
        tracing::error!(%shard, "the checkpoint is older than the journal; rebuilding the logs from their segments");
        for slot in self.slots().collect::<Vec<_>>() {
            self.forget_expiry(slot);
            self.logs[slot.0 as usize] = None;
            self.events.push_back(StorageEvent::ReplayedNote { slot, note: Note::Dropped, is_noted: false });
        }
        self.by_id.clear();
        self.removals.tombstones.clear();
        self.handoffs.departed.clear();
        self.handoffs.journal = None;
        self.damaged.clear();
        (self.counts.segments, self.counts.segment_bytes) = (0, 0);
        self.journal = None;
        self.phase = StoragePhase::Recovering(Box::default());
        self.begin_rebuild(RecoverySource::Rebuilt);
    }

    fn begin_rebuild(&mut self, start: RecoverySource) {
        self.restore_arrivals();
        let rebuild = StorageRebuild::default();
        let recovery = self.recovery().expect("rebuilding is recovering");
        recovery.start = start;
        recovery.stage = StorageRecoveryStage::Rebuilding(Box::new(rebuild));
        self.issue(StorageOp::Recovery, |op| DiskOp::ListFolders { op });
    }

    pub(super) fn rebuild(&mut self) -> Option<&mut StorageRebuild> {
        match &mut self.recovery()?.stage {
            StorageRecoveryStage::Rebuilding(rebuild) => Some(rebuild),
            _ => None,
        }
    }

    /// Marks this recovery as a rebuild without a checkpoint, rather than the first start of a new shard.
    ///
    /// Call this on finding earlier data: a segment, or a log whose first batch in the journal starts above offset 0.
    pub(super) fn mark_rebuilt(&mut self) {
        self.recovery().expect("rebuilding is recovering").start = RecoverySource::Rebuilt;
    }

    pub(super) fn begin_journal(&mut self, start: JournalStart) {
        self.recovery().expect("the journal is begun in recovery").stage = StorageRecoveryStage::Journal;
        self.journal = Some(Box::new(Journal::new(self.config.journal, start)));
    }

    /// Creates a log from `state`, which comes from the checkpoint or from a scan of the segment files.
    pub(super) fn restore(&mut self, state: LogState, holes: Vec<LogHole>) {
        let damage = self.recovery().and_then(|recovery| recovery.damaged.remove(&state.partition));
        self.restore_lacking(state, damage, holes);
    }

    pub(super) fn restore_lacking(
        &mut self,
        mut state: LogState,
        mut damage: Option<Damage>,
        holes: Vec<LogHole>,
    ) {
        if self.rebuild().is_some() {
            let since = self.arrived_at(state.partition).unwrap_or(Lsn::ZERO);
            (state.moved, state.noted) = (since, since);
        } else if self.has_left(&state) {
            return;
        }
        if is_tombstone(&state) && damage.is_none() {
            self.removals.tombstones.insert(state.partition, state.moved);
            self.recovery().expect("logs are restored in recovery").pending_drops.insert(state.partition);
            return;
        }
        let mut log = PartitionLog::new(state.partition, state.moved);
        log.start = state.start;
        log.end = state.end;
        log.moved.start = state.start;
        log.moved.end = state.end;
        (log.cleaned, log.cleaned_stored) = (state.cleaned, state.cleaned);
        log.segments = std::mem::take(&mut state.segments);
        log.recount();
        let mark_rebuilt = self.rebuild().is_some();
        // A damaged segment may hold truncated batches behind its end.
        let damaged_to = damage.as_ref().and_then(|damage| damage.holes.last()).map(|hole| hole.end);
        let may_grow = |last: &SegmentMeta| last.generation == 0 && damaged_to < Some(last.base);
        log.is_last_segment_active = !mark_rebuilt && log.segments.last().is_some_and(may_grow);
        log.index = IndexState::Unknown;
        log.has_unconfirmed_epochs = (mark_rebuilt && self.is_repair_enabled)
            || damage.as_mut().is_some_and(|damage| std::mem::take(&mut damage.has_unconfirmed_epochs));
        log.stray_files = if mark_rebuilt { StrayFiles::Rebuilt } else { StrayFiles::AsLeft };
        if mark_rebuilt {
            // It is not known which parts of a rebuilt log are durable.
            log.unsynced_from = log.segments.first().map(|segment| segment.base);
            log.folder_unsynced = true;
        }
        self.counts.segments += log.segments.len() as u64;
        self.counts.segment_bytes += log.segment_bytes;
        let slot = self.add(log);
        self.schedule_expiry(slot);
        *self.replayed(slot) = LogReplayState::of(&state);
        if self.has_won_dispute(state.partition) {
            self.replayed(slot).in_segments = Some(holes.first().map_or(state.end, |hole| hole.end));
        }
        let first =
            self.log(slot).and_then(|log| log.segments.first()).map_or(Offset::ZERO, |first| first.base);
        let is_start_unknown = mark_rebuilt && state.start < first;
        self.events.push_back(StorageEvent::Restored { slot, state: Box::new(state) });
        if let Some(mut damage) = damage {
            self.restore_removed(slot, std::mem::take(&mut damage.removed));
            let underived = damage.derived_end.take().map(RepairEvent::Underived);
            self.events.extend(underived.map(|event| StorageEvent::Repair(slot, event)));
            // The holes behind the segments are found again in the journal.
            self.change_damage(slot, |known| *known = damage);
        }
        if is_start_unknown {
            self.assume_leading_hole(slot, first);
        }
        if self.salvages() {
            holes.into_iter().for_each(|hole| self.note_missing(slot, hole.end..hole.next, false));
        } else if !holes.is_empty() {
            self.recovery().expect("logs are restored in recovery").holes.insert(slot, holes);
        }
    }

    /// Returns the partition's log, to which the journal entry at position `lsn` must be applied. Creates the log if
    /// necessary.
    ///
    /// Returns `None` if the entry must be skipped, for one of these reasons:
    /// - The log's segments already include the entry.
    /// - The entry belongs to an earlier log of the partition, which has since been deleted.
    /// - The log has gone to another shard since.
    pub(super) fn replayed_log(&mut self, partition: PartitionId, lsn: Lsn) -> Option<Slot> {
        if let Some(slot) = self.slot(partition) {
            let log = self.log(slot).expect("a log that is found by its partition is there");
            return (lsn > log.moved.lsn).then_some(slot);
        }
        if self.is_elsewhere(partition) {
            self.depart(partition, lsn);
            return None;
        }
        let gone = self
            .removals
            .tombstones
            .get(&partition)
            .copied()
            .max(self.arrived_at(partition))
            .unwrap_or(Lsn::ZERO);
        (lsn > gone).then(|| self.add(PartitionLog::new(partition, gone)))
    }

    pub(super) fn replay_batch(
        &mut self,
        partition: PartitionId,
        header: &BatchHeader,
        base: Offset,
        lsn: Lsn,
        bytes: Bytes,
    ) {
        self.note_durable();
        let Some(slot) = self.replayed_log(partition, lsn) else { return };
        if self.skips_entry(slot, base.plus(header.offsets()), lsn) {
            return;
        }
        let is_first = self.on_first_replayed_batch(slot, base, lsn);
        let log = self.log(slot).expect("it was just found");
        let is_unknown = is_first && log.segments.is_empty() && log.end == Offset::ZERO;
        if is_unknown && base > Offset::ZERO && self.is_repair_enabled {
            self.mark_rebuilt();
            self.log_mut(slot).expect("it was just found").end = base;
            self.assume_leading_hole(slot, base);
        }
        if self.salvages() {
            self.bridge_gap(slot, base, LeaderEpoch::from_wire(header.leader_epoch), lsn);
        }
        let is_noted = lsn <= self.replayed(slot).noted;
        let log = self.log(slot).expect("it was just found");
        let (end, next) = (log.end, base.plus(header.offsets()));
        // After a compacted segment a gap is no damage. An earlier rebuild may have
        // truncated the segment at an offset whose batches compaction had removed.
        let is_gap = is_first && log.segments.last().is_some_and(|last| last.compactions() > 0);
        let recovery = self.recovery().expect("entries are replayed in recovery");
        if base < end {
            recovery.hole(slot, LogHole { end: base, next: end });
            return;
        }
        if base > end && !is_unknown && !is_gap {
            recovery.hole(slot, LogHole { end, next: base });
        }
        self.log_mut(slot).expect("it was just found").end = base;
        let recovery = self.recovery().expect("entries are replayed in recovery");
        recovery.entries += 1;
        let timestamp_ms = header.max_timestamp_ms;
        let entry = Entry::of(header, base, &bytes).filter(|_| !is_noted);
        let (max_timestamp_ms, arrived) = (timestamp_ms, self.now);
        self.keep(slot, TailBatch { base, next, max_timestamp_ms, timestamp_ms, arrived, lsn, bytes });
        self.events.push_back(StorageEvent::ReplayedBatch { slot, header: *header, base, is_noted });
        self.events.extend(entry.map(|entry| StorageEvent::ReplayedTransactional { slot, entry }));
        if base > end && is_unknown {
            // The log has no segments, and nothing is known of its earlier
            // records. So it starts at its first batch in the journal.
            self.mark_rebuilt();
            let log = self.log_mut(slot).expect("it was just found");
            (log.start, log.moved.start, log.moved.end) = (base, base, base);
            let note = Note::Started { start: base };
            self.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted });
        }
    }

    /// Handles a log's first replayed batch in a recovery without a checkpoint. For any other batch, does nothing and
    /// returns `false`.
    ///
    /// If the segments overlap the batch, the log is truncated to the batch's base offset, `base`. The journal's copy
    /// is preferred, because segments may have lost unsynced data.
    fn on_first_replayed_batch(&mut self, slot: Slot, base: Offset, lsn: Lsn) -> bool {
        let recovery = self.recovery().expect("entries are replayed in recovery");
        // Without a checkpoint and without segments, the shard counts as new until the journal shows that it is not.
        if !matches!(recovery.start, RecoverySource::Rebuilt | RecoverySource::New)
            || !recovery.with_replayed_batch.insert(slot)
        {
            return false;
        }
        let log = self.log(slot).expect("the caller found it");
        if log.end <= base {
            return true;
        }
        tracing::info!(
            partition = %log.partition, end = %log.end, %base,
            "truncating the rebuilt log to where the journal continues"
        );
        marks::reach(RareBranch::RebuiltLogMeetsJournal);
        self.rewind(slot, base, lsn, false);
        self.recovery()
            .expect("entries are replayed in recovery")
            .close_holes(slot, Note::Truncated { end: base });
        true
    }

    pub(super) fn replay_note(&mut self, partition: PartitionId, note: Note, lsn: Lsn) {
        self.note_durable();
        if note == Note::Dropped && !self.is_elsewhere(partition) {
            // An older note belongs to an earlier log of the same partition.
            let is_news = self.removals.tombstones.get(&partition).is_none_or(|&gone| gone <= lsn);
            if is_news {
                self.recovery().expect("entries are replayed in recovery").pending_drops.remove(&partition);
            }
            if self.slot(partition).is_none() {
                if is_news {
                    self.removals.tombstones.insert(partition, lsn);
                    self.handoffs.departed.remove(&partition);
                }
                return;
            }
        }
        let Some(slot) = self.replayed_log(partition, lsn) else { return };
        if self.skips_entry(slot, Offset::ZERO, lsn) {
            return;
        }
        let is_noted = lsn <= self.replayed(slot).noted;
        self.replayed(slot).on_note(note);
        let recovery = self.recovery().expect("entries are replayed in recovery");
        recovery.close_holes(slot, note);
        recovery.entries += 1;
        self.apply_note(slot, lsn, note);
        self.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted });
    }

    /// Advances `self.flushed` over the replayed entries that are known to be durable.
    ///
    /// Only those entries may be written to segments. Otherwise, after a power loss, a segment could hold records that
    /// the journal has lost.
    fn note_durable(&mut self) {
        let durable = self.journal.as_ref().map_or(0, |journal| journal.replayed_durably());
        self.flushed = self.flushed.max(durable);
    }

    pub(super) fn on_journal_recovered(&mut self, report: RecoveryReport) {
        let StoragePhase::Recovering(recovery) = std::mem::replace(&mut self.phase, StoragePhase::Running)
        else {
            unreachable!("the journal is recovered once");
        };
        let StorageRecovery { start, holes, entries, pending_drops, logs, .. } = *recovery;
        let Some(mut damaged) = self.resolve_replay_gaps(&holes) else { return };
        let damaged_logs = damaged.len() as u64;
        let mut is_cut = report.cut.is_some_and(|cut| cut.damaged);
        if self.salvages() {
            is_cut |= self.end_salvage(&logs, start, &report, &mut damaged);
        }
        is_cut |= self.resume_handoffs();
        self.is_clean_start =
            start == RecoverySource::Clean && report.chunks == 0 && !(is_cut && self.is_repair_enabled);
        let start = if start == RecoverySource::Clean && !self.is_clean_start {
            RecoverySource::Checkpoint
        } else {
            start
        };
        self.refresh_flushed();
        self.unpark();
        if is_cut {
            self.clamp_journal_positions();
        }
        if self.is_clean_start {
            self.slots().collect::<Vec<_>>().into_iter().for_each(|slot| self.check_folder(slot));
        } else {
            self.moves.unchecked_folders = self.slots().collect();
        }
        {
            let orphans: Vec<PartitionId> = self
                .removals
                .tombstones
                .keys()
                .copied()
                .filter(|partition| self.is_orphan_folder(partition))
                .collect();
            for partition in orphans {
                if pending_drops.contains(&partition) {
                    self.drop_again(partition);
                    continue;
                }
                self.removals.removing.entry(partition).or_default().logs.push_back(None);
                let what = StorageOp::RemoveOrphan(partition);
                self.issue(what, |op| DiskOp::RemoveFolder { op, partition });
            }
        }
        // If the journal refuses some of these notes now, they are written as soon as it has room.
        let _ = self.write_drops();
        for &(slot, end) in &damaged {
            let note = Note::Truncated { end };
            if self.note(self.now, slot, note).is_ok() {
                self.events.extend(
                    self.is_repair_enabled.then_some(StorageEvent::Repair(slot, RepairEvent::Rewound(end))),
                );
                self.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted: false });
            }
        }
        self.end_disputes();
        let report = StorageReport {
            start,
            logs: self.by_id.len() as u64,
            segments: self.counts.segments,
            entries,
            damaged_logs,
            journal: report,
        };
        if self.salvages()
            && report.journal.files == 0
            && matches!(start, RecoverySource::New | RecoverySource::Rebuilt)
        {
            self.unreported = Some(Box::new(report));
        } else {
            self.events.push_back(StorageEvent::Recovered(Box::new(report)));
        }
    }

    /// Whether a deleted partition's folder, if any, is orphaned. A folder is not orphaned if a new log or another shard
    /// uses it, or if its removal is already pending.
    fn is_orphan_folder(&self, partition: &PartitionId) -> bool {
        self.slot(*partition).is_none()
            && !self.removals.removing.contains_key(partition)
            && !self.handoffs.departed.contains(partition)
    }

    /// Queues a [`Note::Dropped`] entry for a deletion that the checkpoint records but the replay did not find. This
    /// can happen if the journal was full when the partition was deleted.
    ///
    /// The entry precedes all other appends, and the folder is removed once the entry is durable. Without the entry,
    /// losing the checkpoint would revive the deleted log and mix it with a recreated partition.
    fn drop_again(&mut self, partition: PartitionId) {
        marks::reach(RareBranch::DropRepeated);
        let gone = self.removals.tombstones.get(&partition).copied().unwrap_or(Lsn::ZERO);
        let slot = self.add(PartitionLog::new(partition, gone));
        self.by_id.remove(&partition);
        self.log_mut(slot).expect("it was just added").is_hidden = true;
        self.removals.unjournaled_drops.push_back(slot);
    }

    /// Clamps all recorded journal positions to the journal's end. This is necessary after recovery has truncated a
    /// damaged journal, because new entries will reuse the positions past that end.
    fn clamp_journal_positions(&mut self) {
        let last = self.journal.as_ref().expect("it was just recovered").last_lsn();
        marks::reach(RareBranch::JournalEndLost);
        for log in self.logs.iter_mut().flatten() {
            log.moved.lsn = log.moved.lsn.min(last);
            log.last = log.last.min(last);
        }
        for lsn in self.removals.tombstones.values_mut() {
            *lsn = (*lsn).min(last);
        }
        self.checkpoints.need();
    }

    fn refresh_flushed(&mut self) {
        let journal = self.journal.as_ref().expect("it was just recovered");
        // All replayed entries are durable, and none of them is in the open chunk.
        let last = journal.last_lsn();
        let sealed = if last.entry == u32::MAX { last.chunk } else { last.chunk - 1 };
        self.flushed = self.flushed.max(sealed);
    }

    /// Decides what to do about the offset gaps that remain after the replay, according to the configuration:
    /// - If losing records is allowed, returns each damaged log with the offset to truncate it to.
    /// - Otherwise, a gap stops the shard with a fatal error, and the result is `None`.
    fn resolve_replay_gaps(&mut self, holes: &BTreeMap<Slot, Vec<LogHole>>) -> Option<Vec<(Slot, Offset)>> {
        let mut damaged = Vec::new();
        for (&slot, holes) in holes {
            let Some(log) = self.live(slot) else { continue };
            // Records before the log start were deleted on purpose, so a gap before it is no damage.
            let Some(&hole) = holes.iter().find(|hole| hole.next > log.start) else { continue };
            let damage =
                FatalReason::LogDamaged { partition: log.partition, end: hole.end, found: hole.next };
            match self.config.journal.on_damage {
                OnDamage::Refuse => {
                    self.fail(damage);
                    return None;
                }
                OnDamage::Truncate | OnDamage::Repair => {
                    tracing::error!(
                        %damage,
                        "truncating at the damage and losing the records after it, as `storage.recovery: truncate` allows"
                    );
                    damaged.push((slot, hole.end));
                }
            }
        }
        Some(damaged)
    }
}

/// Whether `state`, read from a checkpoint, is a deletion marker rather than the state of an existing log.
///
/// In a marker, `state.moved` is the position of the deleted log's last journal entry. Recovery skips the partition's
/// entries up to that position.
pub(super) fn is_tombstone(state: &LogState) -> bool {
    state.segments.is_empty()
        && state.end == Offset::ZERO
        && state.noted == state.moved
        && state.high_watermark == Offset::ZERO
        && state.epochs.is_empty()
        && state.producers.is_empty()
}
