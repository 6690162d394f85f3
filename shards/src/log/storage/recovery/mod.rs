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

mod homes;
mod rebuild;
mod salvage;
mod unread;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::vec;

use bytes::Bytes;

use self::homes::Homes;
use self::rebuild::{LogHole, RebuildOutput, StorageRebuild};
use self::salvage::LogReplayState;
use self::unread::UnreadSegments;
use super::applier::Applier;
use super::core::StorageCore;
use super::disk_queue::StorageOp;
use super::handoff::LogHandoffs;
use super::log::{CompactionProgress, PartitionLog, Segments, StrayFiles, TailBatch};
use super::scrub::Scrubber;
use super::{RecoverySource, RepairEvent, StorageEvent, StorageReport};
use crate::batch::BatchHeader;
use crate::handoff::ShardPlacements;
use crate::ids::{LeaderEpoch, Offset, PartitionId, ShardId};
use crate::log::checkpoint::{BadCheckpoint, Checkpoint, Damage, LogState, ReplayStart};
use crate::log::disk::{DiskEvent, DiskOp, FileName};
use crate::log::journal::{Journal, JournalStart, OnDamage, RecoveryReport};
use crate::log::{FatalReason, Lsn, Note, Slot};
use crate::marks::{self, RareBranch};
use crate::transaction::ledger::Entry;

/// Maximum number of logs that are restored in one event loop iteration.
const LOGS_PER_TURN: usize = 256;

#[derive(Debug)]
pub(super) struct StorageRecovery {
    stage: StorageRecoveryStage,
    homes: Homes,
    /// What is known of each log, by slot.
    logs: Vec<LogReplayState>,
    /// The last journal entry that any record of the checkpoint reflects, also one that restores no log.
    checkpointed: Lsn,
    /// What the checkpoint says that logs lack, until they are restored.
    damaged: BTreeMap<PartitionId, Damage>,
    /// Partitions that the checkpoint marks as deleted, but whose [`Note::Dropped`] entry the replay has not found. If
    /// the replay ends without finding the entry, recovery appends a new one.
    pending_drops: BTreeSet<PartitionId>,
    /// Gaps in the logs, in ascending order for each log.
    holes: BTreeMap<Slot, Vec<LogHole>>,
    unread: UnreadSegments,
    /// Where each leader epoch begins in the logs that were read from their segments.
    epoch_starts: BTreeMap<(Slot, LeaderEpoch), Offset>,
    has_lost_entries: bool,
    entries: u64,
}

#[derive(Debug)]
enum StorageRecoveryStage {
    Begin,
    Loading,
    Restoring(vec::IntoIter<LogState>, JournalStart),
    Rebuilding(Box<StorageRebuild>),
    Journal,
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

/// What is left to do once the journal is replayed and takes entries.
pub(super) struct RecoveryOutcome {
    pub report: StorageReport,
    /// The logs that must be truncated, each with its new end.
    pub cuts: Vec<(Slot, Offset)>,
    pub placements: Arc<ShardPlacements>,
}

impl StorageRecovery {
    pub fn new(shard: ShardId, placements: Arc<ShardPlacements>) -> Self {
        Self {
            stage: StorageRecoveryStage::Begin,
            homes: Homes::new(shard, placements),
            logs: Vec::new(),
            checkpointed: Lsn::ZERO,
            damaged: BTreeMap::new(),
            pending_drops: BTreeSet::new(),
            holes: BTreeMap::new(),
            unread: UnreadSegments::default(),
            epoch_starts: BTreeMap::new(),
            has_lost_entries: false,
            entries: 0,
        }
    }

    fn hole(&mut self, slot: Slot, hole: LogHole) {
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

    fn replayed(&mut self, slot: Slot) -> &mut LogReplayState {
        let logs = &mut self.logs;
        logs.resize(logs.len().max(slot.0 as usize + 1), LogReplayState::default());
        &mut logs[slot.0 as usize]
    }

    pub fn step(&mut self, applier: &mut Applier<'_>) {
        match &mut self.stage {
            StorageRecoveryStage::Begin => {
                self.stage = StorageRecoveryStage::Loading;
                applier.core.issue(StorageOp::Recovery, |op| DiskOp::Load { op, file: FileName::Checkpoint });
            }
            StorageRecoveryStage::Restoring(logs, start) => {
                let start = *start;
                let some: Vec<LogState> = logs.by_ref().take(LOGS_PER_TURN).collect();
                let is_done = some.len() < LOGS_PER_TURN;
                for state in some {
                    self.restore(applier, state, Vec::new());
                }
                if is_done {
                    self.end_restoring(applier, start);
                } else if applier.core.events.is_empty() {
                    // All logs of this turn were dropped partitions, which cause no
                    // events. So recovery goes on to the next logs without waiting.
                    self.step(applier);
                }
            }
            StorageRecoveryStage::Rebuilding(_) => self.step_rebuild(applier),
            StorageRecoveryStage::Loading | StorageRecoveryStage::Journal => {}
        }
    }

    /// Issues the next disk operation of the rebuild.
    ///
    /// Does nothing while an operation is in flight. Also does nothing until the caller has taken all queued
    /// `StorageEvent`s, such as the event that reports a restored log.
    fn step_rebuild(&mut self, applier: &mut Applier<'_>) {
        while applier.core.events.is_empty()
            && let StorageRecoveryStage::Rebuilding(rebuild) = &mut self.stage
            && rebuild.can_step()
        {
            match rebuild.step(applier.core) {
                Some(RebuildOutput::Log(state, holes)) => {
                    mark_rebuilt(applier.core);
                    self.restore(applier, *state, holes);
                }
                Some(RebuildOutput::Done(start)) => {
                    self.begin_journal(applier.core, start);
                    // A lost checkpoint may have been newer than the note of an arrival, so any segments come first.
                    // The stage must have changed, or these logs would count as rebuilt.
                    self.restore_arrivals(applier);
                }
                None => {}
            }
        }
    }

    fn end_restoring(&mut self, applier: &mut Applier<'_>, start: JournalStart) {
        let (has_arrivals, missing) = self.restore_arrivals(applier);
        if has_arrivals {
            applier.core.recover_from(RecoverySource::Checkpoint);
        }
        if missing.is_empty() {
            return self.begin_journal(applier.core, start);
        }
        marks::reach(RareBranch::ArrivalRebuilt);
        self.stage = StorageRecoveryStage::Rebuilding(Box::new(StorageRebuild::of(missing, start)));
        self.step_rebuild(applier);
    }

    /// Restores the logs that have arrived since the checkpoint. Returns whether there were any, and those for which
    /// only their folders are left, because they are disputed, or the checkpoint is an older copy.
    fn restore_arrivals(&mut self, applier: &mut Applier<'_>) -> (bool, VecDeque<PartitionId>) {
        let placements = self.homes.placements();
        let disputed = placements.disputed.keys().copied();
        let (mut is_any, mut missing) =
            (false, VecDeque::from_iter(disputed.filter(|&of| self.homes.has_won_dispute(of))));
        for (&partition, arrival) in &placements.arrivals {
            let is_known = applier.core.logs.slot(partition).is_some()
                || applier.removals.tombstone(partition).is_some();
            if is_known || self.homes.has_won_dispute(partition) || self.homes.arrived_at(partition).is_none()
            {
                continue;
            }
            marks::reach(RareBranch::ArrivalRestored);
            let sealed = arrival.state.as_ref().and_then(|bytes| Checkpoint::parse_with_damage(bytes).ok());
            let (state, mut lacks) =
                sealed.map(|(mut one, lacks)| (one.logs.pop(), lacks)).unwrap_or_default();
            match state {
                Some(state) => self.restore_lacking(applier, state, lacks.remove(&partition), Vec::new()),
                None if placements.in_journal.contains(&partition) => {}
                None => missing.push_back(partition),
            }
            if let Some(log) =
                applier.core.logs.slot(partition).and_then(|slot| applier.core.logs.get_mut(slot))
            {
                (log.stray_files, is_any) = (StrayFiles::Unknown, true);
            }
        }
        (is_any, missing)
    }

    pub fn handle(&mut self, applier: &mut Applier<'_>, event: DiskEvent) {
        match (&mut self.stage, event) {
            (StorageRecoveryStage::Loading, DiskEvent::Loaded { result: Ok(None), .. }) => {
                self.begin_rebuild(applier, RecoverySource::New)
            }
            (StorageRecoveryStage::Loading, DiskEvent::Loaded { result: Ok(Some(bytes)), .. }) => {
                self.on_loaded(applier, &bytes)
            }
            (StorageRecoveryStage::Loading, DiskEvent::Loaded { result: Err(error), .. }) => {
                if applier.core.salvages() && error.is_corruption() {
                    tracing::error!(%error, "the checkpoint cannot be read; rebuilding the logs from their segments");
                    return self.begin_rebuild(applier, RecoverySource::Rebuilt);
                }
                applier.core.fail(FatalReason::CheckpointUnread { error });
            }
            (StorageRecoveryStage::Rebuilding(rebuild), event) => {
                rebuild.handle(applier.core, event, &mut self.unread)
            }
            (stage, event) => unreachable!("{event:?} answers nothing of {stage:?}"),
        }
    }

    fn on_loaded(&mut self, applier: &mut Applier<'_>, bytes: &[u8]) {
        let shard = applier.core.config.journal.shard;
        let (checkpoint, damaged) = match Checkpoint::parse_with_damage(bytes) {
            Ok(parsed) if parsed.0.shard == shard => parsed,
            Ok((checkpoint, _)) => {
                tracing::error!(
                    %shard, found = %checkpoint.shard,
                    "the checkpoint belongs to another shard; rebuilding the logs from their segments"
                );
                return self.begin_rebuild(applier, RecoverySource::Rebuilt);
            }
            Err(BadCheckpoint::Version(version)) => {
                return applier.core.fail(FatalReason::CheckpointFormat { version });
            }
            Err(bad) => {
                marks::reach(RareBranch::CheckpointDamaged);
                tracing::error!(%shard, %bad, "the checkpoint is damaged; rebuilding the logs from their segments");
                return self.begin_rebuild(applier, RecoverySource::Rebuilt);
            }
        };
        let Checkpoint { journal, incarnation, resume, logs, .. } = checkpoint;
        self.homes.on_checkpoint_loaded(journal);
        self.damaged = damaged;
        self.checkpointed = logs.iter().map(|state| state.noted).max().unwrap_or(Lsn::ZERO);
        applier.core.recover_from(match resume {
            ReplayStart::Clean { .. } => RecoverySource::Clean,
            ReplayStart::From { .. } => RecoverySource::Checkpoint,
        });
        let start = JournalStart::At { resume, journal, incarnation };
        self.stage = StorageRecoveryStage::Restoring(logs.into_iter(), start);
    }

    /// Begins recovery again, because the checkpoint is an older copy. No file was changed yet.
    pub fn restart_without_checkpoint(&mut self, applier: &mut Applier<'_>) {
        let shard = applier.core.config.journal.shard;
        marks::reach(RareBranch::CheckpointOlder);
        tracing::error!(%shard, "the checkpoint is older than the journal; rebuilding the logs from their segments");
        for slot in applier.core.logs.slots().collect::<Vec<_>>() {
            applier.agenda.retention.forget(applier.core, slot);
            applier.core.logs.remove(slot);
            applier.core.events.push_back(StorageEvent::ReplayedNote {
                slot,
                note: Note::Dropped,
                is_noted: false,
            });
        }
        applier.removals.clear_tombstones();
        applier.damages.clear();
        (applier.core.counts.segments, applier.core.counts.segment_bytes) = (0, 0);
        applier.core.journal = None;
        *self = Self::new(shard, self.homes.placements());
        self.begin_rebuild(applier, RecoverySource::Rebuilt);
    }

    fn begin_rebuild(&mut self, applier: &mut Applier<'_>, start: RecoverySource) {
        let rebuild = StorageRebuild::default();
        applier.core.recover_from(start);
        self.stage = StorageRecoveryStage::Rebuilding(Box::new(rebuild));
        applier.core.issue(StorageOp::Recovery, |op| DiskOp::ListFolders { op });
    }

    fn begin_journal(&mut self, core: &mut StorageCore, start: JournalStart) {
        self.stage = StorageRecoveryStage::Journal;
        assert!(core.journal.is_none(), "the journal is opened once the logs are restored");
        let is_doubted = core.recovery_source() != Some(RecoverySource::Clean);
        let journal = Journal::new(core.config.journal, start).expecting(self.checkpointed.chunk, is_doubted);
        core.journal = Some(Box::new(journal));
    }

    /// Creates a log from `state`, which comes from the checkpoint or from a scan of the segment files.
    fn restore(&mut self, applier: &mut Applier<'_>, state: LogState, holes: Vec<LogHole>) {
        let damage = self.damaged.remove(&state.partition);
        self.restore_lacking(applier, state, damage, holes);
    }

    fn restore_lacking(
        &mut self,
        applier: &mut Applier<'_>,
        mut state: LogState,
        mut damage: Option<Damage>,
        holes: Vec<LogHole>,
    ) {
        let is_rebuilt = matches!(self.stage, StorageRecoveryStage::Rebuilding(_));
        if is_rebuilt {
            let since = self.homes.arrived_at(state.partition).unwrap_or(Lsn::ZERO);
            (state.moved, state.noted) = (since, since);
        } else if self.homes.has_left(applier.removals, &state) {
            return;
        }
        if is_tombstone(&state) && damage.is_none() {
            applier.removals.set_tombstone(state.partition, state.moved);
            self.pending_drops.insert(state.partition);
            return;
        }
        let mut log = PartitionLog::new(state.partition, state.moved);
        log.start = state.start;
        log.end = state.end;
        log.moved.start = state.start;
        log.moved.end = state.end;
        log.compaction = CompactionProgress::restored(state.cleaned);
        log.segments = Segments::new(std::mem::take(&mut state.segments));
        log.is_rebuilt = (is_rebuilt && applier.core.is_repair_enabled)
            || damage.as_mut().is_some_and(|damage| std::mem::take(&mut damage.has_unconfirmed_epochs));
        log.was_only_copy = !self.homes.is_replicated(state.partition);
        log.stray_files = if is_rebuilt { StrayFiles::Rebuilt } else { StrayFiles::AsLeft };
        if is_rebuilt {
            // It is not known which parts of a rebuilt log are durable.
            log.unsynced.from = log.segments.first().map(|segment| segment.base);
            log.unsynced.folder = true;
        }
        let first = log.segments.first().map_or(Offset::ZERO, |first| first.base);
        let slot = applier.core.add_log(log);
        applier.agenda.retention.schedule(applier.core, slot);
        *self.replayed(slot) = LogReplayState::of(&state, is_rebuilt);
        if self.homes.has_won_dispute(state.partition) {
            self.replayed(slot).in_segments = Some(holes.first().map_or(state.end, |hole| hole.end));
        }
        if is_rebuilt {
            self.epoch_starts.extend(state.epochs.iter().map(|&(epoch, start)| ((slot, epoch), start)));
        }
        let is_start_unknown = is_rebuilt && state.start < first;
        applier.core.events.push_back(StorageEvent::Restored { slot, state: Box::new(state) });
        if let Some(mut damage) = damage {
            restore_removed(applier.core, slot, std::mem::take(&mut damage.removed));
            let underived = damage.derived_end.take().map(RepairEvent::Underived);
            applier.core.events.extend(underived.map(|event| StorageEvent::Repair(slot, event)));
            // The holes behind the segments are found again in the journal.
            applier.damages.change(applier.core, applier.agenda, slot, |known| *known = damage);
        }
        if is_start_unknown {
            salvage::assume_leading_hole(applier, slot, first);
        }
        if applier.core.salvages() {
            holes
                .into_iter()
                .for_each(|hole| salvage::note_missing(applier, slot, hole.end..hole.next, false));
        } else if !holes.is_empty() {
            self.holes.insert(slot, holes);
        }
    }

    /// Returns the partition's log, to which the journal entry at position `lsn` must be applied. Creates the log if
    /// necessary.
    ///
    /// Returns `None` if the entry must be skipped, for one of these reasons:
    /// - The log's segments already include the entry.
    /// - The entry belongs to an earlier log of the partition, which has since been deleted.
    /// - The log has gone to another shard since.
    fn replayed_log(&self, applier: &mut Applier<'_>, partition: PartitionId, lsn: Lsn) -> Option<Slot> {
        if let Some(slot) = applier.core.logs.slot(partition) {
            let log = applier.core.logs.get(slot).expect("a log that is found by its partition is there");
            return (lsn > log.moved.lsn).then_some(slot);
        }
        if self.homes.is_elsewhere(partition) {
            applier.removals.depart(partition, lsn);
            return None;
        }
        let gone =
            applier.removals.tombstone(partition).max(self.homes.arrived_at(partition)).unwrap_or(Lsn::ZERO);
        (lsn > gone).then(|| applier.core.logs.add(PartitionLog::new(partition, gone)))
    }

    /// Passes over a journal entry of a disputed log if its segments are further, and returns whether it did. Such an
    /// entry may be of an earlier stay. `next` is the end of a batch, or 0 for a note.
    fn skips_entry(&mut self, core: &mut StorageCore, slot: Slot, next: Offset, lsn: Lsn) -> bool {
        let known = self.replayed(slot);
        known.in_segments = known.in_segments.filter(|&end| next <= end);
        let skips = known.in_segments.is_some();
        if let Some(log) = core.logs.get_mut(slot).filter(|_| skips) {
            (log.moved.lsn, log.last) = (lsn, lsn);
        }
        skips
    }

    pub fn replay_batch(
        &mut self,
        applier: &mut Applier<'_>,
        partition: PartitionId,
        header: &BatchHeader,
        base: Offset,
        lsn: Lsn,
        bytes: Bytes,
    ) {
        note_durable(applier.core);
        let Some(slot) = self.replayed_log(applier, partition, lsn) else { return };
        if self.skips_entry(applier.core, slot, base.plus(header.offsets()), lsn) {
            return;
        }
        self.unread.on_replayed(partition, base);
        let is_first = self.on_first_replayed_batch(applier, slot, base, lsn);
        let log = applier.core.logs.get(slot).expect("it was just found");
        let is_unknown = is_first && log.segments.is_empty() && log.end == Offset::ZERO;
        if is_unknown && base > Offset::ZERO && applier.core.is_repair_enabled {
            mark_rebuilt(applier.core);
            applier.core.logs.get_mut(slot).expect("it was just found").end = base;
            salvage::assume_leading_hole(applier, slot, base);
        }
        let is_noted = lsn <= self.replayed(slot).noted;
        if applier.core.salvages() {
            let epoch = LeaderEpoch::from_wire(header.leader_epoch);
            // The checkpoint knows the log up to `noted`, and may have released batches that a truncation takes back.
            if !is_first && !is_noted {
                let end = applier.core.logs.get(slot).expect("it was just found").end;
                self.check_continuity(slot, end, base, epoch);
            }
            self.bridge_gap(applier, slot, base, epoch, lsn);
        }
        let log = applier.core.logs.get(slot).expect("it was just found");
        let (end, next) = (log.end, base.plus(header.offsets()));
        // After a compacted segment a gap is no damage. An earlier rebuild may have
        // truncated the segment at an offset whose batches compaction had removed.
        let is_gap = is_first && log.segments.last().is_some_and(|last| last.compactions() > 0);
        if base < end {
            self.hole(slot, LogHole { end: base, next: end });
            return;
        }
        if base > end && !is_unknown && !is_gap {
            self.hole(slot, LogHole { end, next: base });
        }
        applier.core.logs.get_mut(slot).expect("it was just found").end = base;
        self.entries += 1;
        let timestamp_ms = header.max_timestamp_ms;
        let entry = Entry::of(header, base, &bytes).filter(|_| !is_noted);
        let (max_timestamp_ms, arrived) = (timestamp_ms, applier.core.now);
        let place = Default::default();
        applier
            .keep(slot, TailBatch { base, next, max_timestamp_ms, timestamp_ms, arrived, lsn, place, bytes });
        applier.core.events.push_back(StorageEvent::ReplayedBatch { slot, header: *header, base, is_noted });
        applier.core.events.extend(entry.map(|entry| StorageEvent::ReplayedTransactional { slot, entry }));
        if base > end && is_unknown {
            // The log has no segments, and nothing is known of its earlier
            // records. So it starts at its first batch in the journal.
            mark_rebuilt(applier.core);
            let log = applier.core.logs.get_mut(slot).expect("it was just found");
            (log.start, log.moved.start, log.moved.end) = (base, base, base);
            let note = Note::Started { start: base };
            applier.core.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted });
        }
    }

    /// Handles a log's first replayed batch in a recovery without a checkpoint. For any other batch, does nothing and
    /// returns `false`.
    ///
    /// If the segments overlap the batch, the log is truncated to the batch's base offset, `base`. The journal's copy
    /// is preferred, because segments may have lost unsynced data.
    fn on_first_replayed_batch(
        &mut self,
        applier: &mut Applier<'_>,
        slot: Slot,
        base: Offset,
        lsn: Lsn,
    ) -> bool {
        // Without a checkpoint and without segments, the shard counts as new until the journal shows that it is not.
        if !matches!(applier.core.recovery_source(), Some(RecoverySource::Rebuilt | RecoverySource::New))
            || std::mem::replace(&mut self.replayed(slot).has_replayed_batch, true)
        {
            return false;
        }
        let log = applier.core.logs.get_mut(slot).expect("the caller found it");
        // After a crash before the first checkpoint the journal has every batch, so no epoch comes from a segment.
        log.is_rebuilt &= log.segments.first().is_some_and(|first| first.base < base);
        if log.end <= base {
            return true;
        }
        tracing::info!(
            partition = %log.partition, end = %log.end, %base,
            "truncating the rebuilt log to where the journal continues"
        );
        marks::reach(RareBranch::RebuiltLogMeetsJournal);
        salvage::rewind(applier, slot, base, lsn, false);
        self.close_holes(slot, Note::Truncated { end: base });
        true
    }

    pub fn replay_note(&mut self, applier: &mut Applier<'_>, partition: PartitionId, note: Note, lsn: Lsn) {
        note_durable(applier.core);
        if note == Note::Dropped && !self.homes.is_elsewhere(partition) {
            // An older note belongs to an earlier log of the same partition.
            let is_news = applier.removals.tombstone(partition).is_none_or(|gone| gone <= lsn);
            if is_news {
                self.pending_drops.remove(&partition);
            }
            if applier.core.logs.slot(partition).is_none() {
                if is_news {
                    applier.removals.on_dropped(partition, lsn, None);
                }
                return;
            }
        }
        let is_new = applier.core.logs.slot(partition).is_none();
        let Some(slot) = self.replayed_log(applier, partition, lsn) else { return };
        if self.skips_entry(applier.core, slot, Offset::ZERO, lsn) {
            return;
        }
        if note != Note::Dropped {
            self.bridge_to_note(applier, slot, is_new, lsn);
        }
        let is_noted = lsn <= self.replayed(slot).noted;
        self.replayed(slot).on_note(note);
        self.close_holes(slot, note);
        self.entries += 1;
        applier.apply_note(slot, lsn, note);
        applier.core.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted });
    }

    /// Lets the storage run. Returns `None` if it has failed instead.
    pub fn finish(
        self,
        applier: &mut Applier<'_>,
        scrubber: &mut Scrubber,
        handoffs: &mut LogHandoffs,
        report: RecoveryReport,
    ) -> Option<RecoveryOutcome> {
        self.unread.report();
        let start = applier.core.end_recovery();
        let mut damaged = self.resolve_replay_gaps(applier.core)?;
        let damaged_logs = damaged.len() as u64;
        let mut is_cut =
            report.cut.is_some_and(|cut| cut.damaged) || self.ends_before_checkpoint(applier.core);
        if applier.core.salvages() {
            is_cut |= self.end_salvage(applier, start, &report, &mut damaged);
        }
        if applier.core.is_repair_enabled {
            self.mark_guesses(applier, start, &report);
        }
        is_cut |= self.homes.resume_handoffs(applier.core, applier.agenda, handoffs);
        applier.core.is_clean_start = start == RecoverySource::Clean
            && report.chunks == 0
            && !(is_cut && applier.core.is_repair_enabled);
        let start = if start == RecoverySource::Clean && !applier.core.is_clean_start {
            RecoverySource::Checkpoint
        } else {
            start
        };
        refresh_flushed(applier.core);
        applier.agenda.moves.unpark(applier.core);
        if is_cut {
            clamp_journal_positions(applier);
        }
        if applier.core.is_clean_start {
            applier.core.logs.slots().for_each(|slot| scrubber.check_folder(applier.core, slot));
        } else {
            applier.agenda.moves.search_all_folders(applier.core);
        }
        applier.removals.remove_orphans(applier.core, &self.pending_drops);
        let report = StorageReport {
            start,
            entries: self.entries,
            damaged_logs,
            journal: report,
            ..StorageReport::default()
        };
        Some(RecoveryOutcome { report, cuts: damaged, placements: self.homes.placements() })
    }

    /// Whether the journal lacks entries that were flushed before the checkpoint was written. The journal cannot tell
    /// such a loss from a torn write if nothing is left behind it.
    fn ends_before_checkpoint(&self, core: &StorageCore) -> bool {
        self.checkpointed > core.journal.as_ref().expect("it was just recovered").last_lsn()
    }

    /// Decides what to do about the offset gaps that remain after the replay, according to the configuration:
    /// - If losing records is allowed, returns each damaged log with the offset to truncate it to.
    /// - Otherwise, a gap stops the shard with a fatal error, and the result is `None`.
    fn resolve_replay_gaps(&self, core: &mut StorageCore) -> Option<Vec<(Slot, Offset)>> {
        let mut damaged = Vec::new();
        for (&slot, holes) in &self.holes {
            let Some(log) = core.logs.live(slot) else { continue };
            // Records before the log start were deleted on purpose, so a gap before it is no damage.
            let Some(&hole) = holes.iter().find(|hole| hole.next > log.start) else { continue };
            let damage =
                FatalReason::LogDamaged { partition: log.partition, end: hole.end, found: hole.next };
            match core.config.journal.on_damage {
                OnDamage::Refuse => {
                    core.fail(damage);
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

/// Marks this recovery as a rebuild without a checkpoint, rather than the first start of a new shard.
///
/// Call this on finding earlier data: a segment, or a log whose first batch in the journal starts above offset 0.
fn mark_rebuilt(core: &mut StorageCore) {
    core.recover_from(RecoverySource::Rebuilt);
}

/// Tells the log's owner of the [`Damage::removed`] that it was stored with.
fn restore_removed(core: &mut StorageCore, slot: Slot, removed: Offset) {
    if removed > Offset::ZERO {
        core.events.push_back(StorageEvent::Repair(slot, RepairEvent::Removed(removed)));
    }
}

/// Advances the flushed position over the replayed entries that are known to be durable.
///
/// Only those entries may be written to segments. Otherwise, after a power loss, a segment could hold records that
/// the journal has lost.
fn note_durable(core: &mut StorageCore) {
    let durable = core.journal.as_ref().map_or(0, |journal| journal.replayed_durably());
    core.flushed = core.flushed.max(durable);
}

/// Clamps all recorded journal positions to the journal's end. This is necessary after recovery has truncated a
/// damaged journal, because new entries will reuse the positions past that end.
fn clamp_journal_positions(applier: &mut Applier<'_>) {
    let last = applier.core.journal.as_ref().expect("it was just recovered").last_lsn();
    marks::reach(RareBranch::JournalEndLost);
    for log in applier.core.logs.iter_mut() {
        log.moved.lsn = log.moved.lsn.min(last);
        log.last = log.last.min(last);
    }
    applier.removals.clamp_tombstones(last);
    applier.agenda.checkpoint.need();
}

fn refresh_flushed(core: &mut StorageCore) {
    let journal = core.journal.as_ref().expect("it was just recovered");
    // All replayed entries are durable, and none of them is in the open chunk.
    let last = journal.last_lsn();
    let sealed = if last.entry == u32::MAX { last.chunk } else { last.chunk - 1 };
    core.flushed = core.flushed.max(sealed);
}
