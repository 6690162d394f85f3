//! Recovers logs from a damaged journal, or from segments with offsets missing between them.
//!
//! What is lost between two batches of a log becomes a hole. A log that has no batch behind the damage may have lost its
//! end, and is marked as suspect. Lost entries may also have truncated a replicated log. Only committed records are
//! known to have stayed, so the others are given up too, unless the log goes on in the same leader epoch.

use std::ops::Range;

use super::StorageRecovery;
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::checkpoint::LogState;
use crate::log::journal::RecoveryReport;
use crate::log::storage::applier::Applier;
use crate::log::storage::core::StorageCore;
use crate::log::storage::{OwnedPartitions, RecoverySource, RepairEvent, StorageEvent};
use crate::log::{Lsn, Mark, Note, Slot};
use crate::marks::{self, RareBranch};

/// What recovery knows of one log at the entry that it replays.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogReplayState {
    /// The last journal entry that the checkpoint's replication state reflects.
    pub noted: Lsn,
    /// The first offset that this state knows of. A deletion may have taken it beyond the checkpoint's log start.
    noted_start: Offset,
    committed: Offset,
    /// The leader epoch of the last batch, if it is known.
    epoch: Option<LeaderEpoch>,
    /// Whether the journal has marks of the log, which only a replicated log writes.
    has_marks: bool,
    /// Whether entries of the log may have been lost since its last batch.
    may_have_lost_entries: bool,
    /// Whether the journal lacks a part of the log's life, as it does if the log has been on another shard meanwhile.
    has_been_away: bool,
    /// For a log that was read from its segments, their last epoch and their end. The replay must get there again.
    in_folder: (Option<LeaderEpoch>, Offset),
    /// For a disputed log, how far its segments hold it without a hole, until a batch continues them.
    pub in_segments: Option<Offset>,
    /// Whether a batch of the log was replayed. Used only without a checkpoint, where the first replayed batch truncates
    /// any segment data that it overlaps.
    pub has_replayed_batch: bool,
}

impl LogReplayState {
    pub fn of(state: &LogState, is_from_segments: bool) -> Self {
        let epoch = state.epochs.iter().rfind(|(_, start)| *start < state.end).map(|&(epoch, _)| epoch);
        let epoch = epoch.filter(|_| state.noted == state.moved);
        let noted_start = state.epochs.first().map_or(state.end, |&(_, start)| start);
        let in_folder = if is_from_segments { (epoch, state.end) } else { Default::default() };
        Self {
            noted: state.noted,
            noted_start,
            committed: state.high_watermark,
            epoch,
            in_folder,
            ..Self::default()
        }
    }

    pub fn on_note(&mut self, note: Note) {
        if let Note::Truncated { end } = note {
            (self.committed, self.epoch) = (self.committed.min(end), None);
            // Checkpoints leave an emptied log out, so its replay may begin at any of its former records.
            self.has_been_away &= end > Offset::ZERO;
        }
    }
}

impl StorageRecovery {
    pub fn replay_mark(&mut self, core: &mut StorageCore, partition: PartitionId, mark: Mark, lsn: Lsn) {
        let Some(slot) = core.logs.slot(partition) else { return };
        let log = self.replayed(slot);
        log.has_marks = true;
        // Without a checkpoint, only a batch in the journal shows that the segments have not lost their end. A shorter
        // log that claims the epoch would outrank whole ones.
        let is_end_known = log.has_replayed_batch
            || !matches!(core.recovery_source(), Some(RecoverySource::Rebuilt | RecoverySource::New));
        if matches!(mark, Mark::Joined(_)) && !is_end_known {
            return;
        }
        // Behind damage, a mark may speak of records that are not the ones in this log.
        if lsn > log.noted && !log.may_have_lost_entries {
            if let Mark::Committed(offset) = mark {
                log.committed = log.committed.max(offset);
            }
            report(core, slot, RepairEvent::Replayed(mark));
        }
    }

    /// Notes that entries up to `upto` are lost, of one partition or of any.
    pub fn on_lost(&mut self, applier: &mut Applier<'_>, partition: Option<PartitionId>, upto: Lsn) {
        marks::reach(RareBranch::JournalEntriesLost);
        self.has_lost_entries = true;
        applier.damages.lost_logs.with_journal |= partition.is_none();
        let slots: Vec<Slot> = match partition {
            Some(partition) => self.replayed_log(applier, partition, upto).into_iter().collect(),
            None => applier
                .core
                .logs
                .slots()
                .filter(|&slot| applier.core.logs.get(slot).is_some_and(|log| log.moved.lsn < upto))
                .collect(),
        };
        for slot in slots {
            self.replayed(slot).may_have_lost_entries = true;
        }
    }

    /// Notes if the journal has not had the records before a batch at `base`, which is not its first one of the log.
    pub(super) fn check_continuity(
        &mut self,
        slot: Slot,
        end: Offset,
        base: Offset,
        epoch: Option<LeaderEpoch>,
    ) {
        let in_segments = epoch.and_then(|epoch| self.epoch_starts.get(&(slot, epoch)).copied());
        let known = self.replayed(slot);
        let has_begun_elsewhere = known.epoch != epoch && in_segments.is_some_and(|start| start < base);
        known.has_been_away |= !known.may_have_lost_entries && (end != base || has_begun_elsewhere);
    }

    /// Makes the log end at `base`, where the batch of `epoch` at `lsn` continues it.
    pub(super) fn bridge_gap(
        &mut self,
        applier: &mut Applier<'_>,
        slot: Slot,
        base: Offset,
        epoch: Option<LeaderEpoch>,
        lsn: Lsn,
    ) {
        let known = self.replayed(slot);
        let before = *known;
        (known.epoch, known.may_have_lost_entries) = (epoch, false);
        let log = applier.core.logs.get(slot).expect("the caller found it");
        // The marks may be among the lost entries, and the metadata may be older than a replica that was added.
        let is_replicated = before.has_marks || self.homes.is_replicated(log.partition);
        let is_doubtful = before.may_have_lost_entries && is_replicated && before.epoch != epoch;
        if base < log.end || is_doubtful {
            rewind(applier, slot, before.committed.max(log.start).min(base), lsn, lsn <= before.noted);
            marks::reach(RareBranch::SalvageRewinds);
        }
        let end = applier.core.logs.get(slot).expect("the caller found it").end;
        if end < base {
            applier.core.logs.get_mut(slot).expect("the caller found it").end = base;
            note_missing(applier, slot, end..base, lsn <= before.noted);
        }
    }

    /// Does what [`Self::end_salvage`] would, before the note at `lsn` hides that entries of the log are lost.
    pub(super) fn bridge_to_note(&mut self, applier: &mut Applier<'_>, slot: Slot, is_new: bool, lsn: Lsn) {
        let known = self.replayed(slot);
        // Unlike a batch, a note does not show where the log had ended.
        known.may_have_lost_entries |= is_new && applier.damages.lost_logs.with_journal;
        let log = applier.core.logs.get(slot).expect("the caller found it");
        if known.may_have_lost_entries && known.noted > log.last {
            let end = known.committed.max(log.start).min(log.end);
            rewind(applier, slot, end, lsn, true);
            if lsn > known.noted && applier.core.is_repair_enabled {
                report(applier.core, slot, RepairEvent::Rewound(end));
            }
        }
    }

    /// Marks the logs that have had to guess their start or their end, besides those with epochs from segments (rule R63).
    pub(super) fn mark_guesses(
        &self,
        applier: &mut Applier<'_>,
        start: RecoverySource,
        report: &RecoveryReport,
    ) {
        let last = applier.core.journal.as_ref().expect("it was just recovered").last_lsn();
        let lacks_checkpoint = matches!(start, RecoverySource::New | RecoverySource::Rebuilt);
        let has_lost_checkpoint = lacks_checkpoint && report.chunks < last.chunk;
        applier.damages.lost_logs.with_checkpoint = has_lost_checkpoint;
        let has_lost_entries = self.has_lost_entries || applier.damages.lost_logs.with_journal;
        for slot in applier.core.logs.slots().collect::<Vec<_>>() {
            let known = self.logs.get(slot.0 as usize).copied().unwrap_or_default();
            let is_start_unknown = applier.damages.of(slot).is_some_and(|damage| damage.is_start_unknown);
            let log = applier.core.logs.get_mut(slot).expect("it is live");
            // Only the segments know the records that a lost deletion has brought back.
            let forgotten =
                Some(log.start).filter(|&start| has_lost_entries && start < known.noted_start.min(log.end));
            // Only a checkpoint shows that the note of an arrival is the last one.
            let has_arrived = lacks_checkpoint && self.homes.arrived_at(log.partition).is_some();
            log.is_rebuilt |= is_start_unknown
                || forgotten.is_some()
                || known.has_been_away
                || (known.epoch, log.end) < known.in_folder
                || has_arrived
                || (has_lost_checkpoint && !known.has_replayed_batch);
            if let Some(start) = forgotten {
                self::report(applier.core, slot, RepairEvent::Underived(start));
            }
        }
    }

    /// Marks the logs that may have lost their end. Adds those that must be truncated to `cuts`. Returns whether
    /// the journal ends earlier than the other files say.
    pub(super) fn end_salvage(
        &self,
        applier: &mut Applier<'_>,
        start: RecoverySource,
        report: &RecoveryReport,
        cuts: &mut Vec<(Slot, Offset)>,
    ) -> bool {
        let last = applier.core.journal.as_ref().expect("it was just recovered").last_lsn();
        // Only a shard with a journal is given partitions.
        let has_had_one = start == RecoverySource::Rebuilt
            || matches!(&applier.core.config.owned, OwnedPartitions::Listed(all) if !all.is_empty());
        let is_gone = report.files == 0
            && has_had_one
            && matches!(start, RecoverySource::New | RecoverySource::Rebuilt);
        let is_end_lost = is_gone || self.logs.iter().any(|log| log.noted > last);
        applier.damages.lost_logs.with_journal |= is_end_lost;
        for slot in applier.core.logs.slots().collect::<Vec<_>>() {
            let known = self.logs.get(slot.0 as usize).copied().unwrap_or_default();
            if !known.may_have_lost_entries && !is_end_lost {
                continue;
            }
            // The checkpoint may reflect a truncation that its segments do not, and whose entry is lost.
            let log = applier.core.logs.get(slot).expect("it is live");
            if known.noted > log.last && known.committed < log.end {
                cuts.push((slot, known.committed.max(log.start)));
            }
            applier.damages.mark_tail_suspect(applier.core, applier.agenda, slot, true);
        }
        is_end_lost
    }
}

fn report(core: &mut StorageCore, slot: Slot, event: RepairEvent) {
    core.events.push_back(StorageEvent::Repair(slot, event));
}

/// Notes offsets that recovery did not find. `is_noted` says that the checkpoint has what was derived from them.
pub(super) fn note_missing(applier: &mut Applier<'_>, slot: Slot, hole: Range<Offset>, is_noted: bool) {
    if !is_noted {
        report(applier.core, slot, RepairEvent::Underived(hole.start));
    }
    applier.damages.add_hole(applier.core, applier.agenda, slot, hole);
}

/// Lets a log that was found without a checkpoint begin at offset 0, with a hole before `first`. Other replicas know
/// whether those records were deleted.
pub(super) fn assume_leading_hole(applier: &mut Applier<'_>, slot: Slot, first: Offset) {
    marks::reach(RareBranch::LogStartUnknown);
    note_missing(applier, slot, Offset::ZERO..first, false);
    applier.damages.change(applier.core, applier.agenda, slot, |damage| damage.is_start_unknown = true);
}

/// Takes back the records from `end` on, before the entry at `lsn` is replayed.
pub(super) fn rewind(applier: &mut Applier<'_>, slot: Slot, end: Offset, lsn: Lsn, is_noted: bool) {
    let log = applier.core.logs.get(slot).expect("the caller found it");
    if log.end <= end {
        return;
    }
    let note = Note::Truncated { end };
    applier.apply_note(slot, lsn.previous().max(log.last), note);
    let log = applier.core.logs.get_mut(slot).expect("the caller found it");
    log.notes.back_mut().expect("it was just added").is_inferred = true;
    if applier.core.is_repair_enabled && !is_noted {
        report(applier.core, slot, RepairEvent::Rewound(end));
    }
    applier.core.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted });
}
