//! Detaches a running log from this storage, and attaches one that another shard has detached.
//!
//! The journal stays with its shard, so a log leaves only when its files hold all of it durably. It gets there in two
//! steps. While it still takes appends, most of it is written to segments and synced. Then its owner *freezes* it, and
//! the rest follows. Nothing changes a frozen log: neither appends nor retention, compaction or the scrubber.

use std::collections::VecDeque;

use bytes::Bytes;

use super::ReplicationStateSource;
use super::agenda::Agenda;
use super::checkpoints::Checkpointer;
use super::core::StorageCore;
use super::damage::Damages;
use super::disk_queue::StorageOp;
use super::log::{HandoffStage, MoveWatermark, PartitionLog, StrayFiles, Unsynced, state_of};
use super::obsolete::ObsoleteSegment;
use super::removal::LogRemovals;
use super::scrub::Scrubber;
use crate::handoff::Position;
use crate::ids::{Offset, PartitionId, ShardId};
use crate::log::checkpoint::{Damage, Encoder, LogState, ReplayStart};
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FileNo};
use crate::log::{FatalReason, Lsn, Slot};

/// How often a log is written out and synced while it takes appends, unless little is left sooner.
const ROUNDS_MAX: u8 = 3;

#[derive(Debug, Default)]
pub(super) struct LogHandoffs {
    leaving: Option<LeavingLog>,
    /// The handoffs that the checkpoint with this number will be the first to reflect.
    unstored: Vec<(u64, PartitionId, Option<Position>)>,
    stored: VecDeque<(PartitionId, Option<Position>)>,
}

#[derive(Debug)]
struct LeavingLog {
    slot: Slot,
    /// The last entry that this round writes to the segments.
    target: Lsn,
    rounds: u8,
    /// The number of syncs under way, and whether they cover all of the frozen log.
    syncs: (usize, bool),
    is_ready: bool,
    has_failed: bool,
    /// The files that compaction has replaced. Whoever owns the log next removes them.
    obsolete: Vec<ObsoleteSegment>,
}

/// A log between two shards.
#[derive(Debug)]
pub(crate) struct DetachedLog {
    log: Box<PartitionLog>,
    obsolete: Vec<ObsoleteSegment>,
}

impl LogHandoffs {
    pub fn leaving(&self) -> Option<Slot> {
        self.leaving.as_ref().map(|leaving| leaving.slot)
    }

    /// Notes that the checkpoint `number` is durable.
    pub fn on_checkpoint(&mut self, number: u64) {
        let stored = self.unstored.extract_if(.., |(needed, ..)| *needed <= number);
        self.stored.extend(stored.map(|(_, partition, since)| (partition, since)));
    }

    /// Returns why this storage can take no part in a handoff of `partition` now.
    fn storage_obstacle(
        &self,
        core: &StorageCore,
        agenda: &Agenda,
        removals: &LogRemovals,
        partition: PartitionId,
    ) -> Option<&'static str> {
        let is_hidden = |&slot: &Slot| core.logs.get(slot).is_some_and(|log| log.partition == partition);
        if !core.is_serving() {
            Some("the node is stopping")
        } else if core.is_disk_full() || core.lacks_space() || core.journal_comes_first() {
            Some("the disk is full")
        } else if removals.is_removing(partition) || removals.unjournaled_drops().iter().any(is_hidden) {
            Some("an earlier log of the partition is being removed")
        } else if agenda.checkpoint.is_needed() || self.unstored.iter().any(|(_, of, _)| *of == partition) {
            Some("a checkpoint is being written")
        } else {
            None
        }
    }

    /// Returns the position behind which this journal will hold the partition, also after a crash.
    pub fn expect(
        &self,
        core: &StorageCore,
        agenda: &Agenda,
        removals: &LogRemovals,
        partition: PartitionId,
    ) -> Result<Position, &'static str> {
        match (self.storage_obstacle(core, agenda, removals, partition), &core.journal) {
            (None, Some(journal)) if core.logs.slot(partition).is_none() => {
                Ok(Position::new(journal.journal_id(), Lsn { chunk: core.flushed, entry: u32::MAX }))
            }
            (why, _) => Err(why.unwrap_or("the other core still has a log of the partition")),
        }
    }

    /// Returns why the log cannot leave now.
    pub fn obstacle(
        &self,
        core: &StorageCore,
        agenda: &Agenda,
        removals: &LogRemovals,
        damages: &Damages,
        scrubber: &Scrubber,
        slot: Slot,
    ) -> Option<&'static str> {
        let Some(log) = core.logs.live(slot) else { return Some("its log is being removed") };
        let has_failed = self.leaving.as_ref().is_some_and(|leaving| leaving.has_failed);
        let is_checked = scrubber.is_urgent_for(slot) || damages.of(slot).is_some() || log.is_rebuilt;
        let own = (has_failed || is_checked).then_some("its files are being checked or repaired");
        self.storage_obstacle(core, agenda, removals, log.partition).or(own)
    }

    /// Begins to bring the log's files up to date.
    pub fn begin_leaving(&mut self, core: &mut StorageCore, slot: Slot) {
        assert!(self.leaving.is_none(), "one log leaves at a time");
        let target = core.logs.get(slot).map_or(Lsn::ZERO, |log| log.last);
        set_stage(core, slot, HandoffStage::Leaving);
        self.leaving = Some(LeavingLog {
            slot,
            target,
            rounds: 0,
            syncs: (0, false),
            is_ready: false,
            has_failed: false,
            obsolete: Vec::new(),
        });
    }

    /// Whether the leaving log may be frozen or, if it is, detached.
    pub fn is_ready_to_leave(&self) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.is_ready)
    }

    /// The owner promises to change the leaving log no more.
    pub fn freeze(&mut self, core: &mut StorageCore) {
        if let Some(leaving) = &mut self.leaving {
            leaving.is_ready = false;
            set_stage(core, leaving.slot, HandoffStage::Frozen);
        }
    }

    /// Lets the leaving log go on here.
    pub fn cancel_leaving(&mut self, core: &mut StorageCore, agenda: &mut Agenda) {
        if let Some(LeavingLog { slot, obsolete, .. }) = self.leaving.take() {
            set_stage(core, slot, HandoffStage::Staying);
            agenda.take_up(core, slot, obsolete);
        }
    }

    /// Brings the leaving log's files up to date. `is_in_use` says that another job still works on them.
    pub fn step(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        scrubber: &mut Scrubber,
        is_in_use: bool,
    ) {
        let Some(mut leaving) = self.leaving.take() else { return };
        let mut files = Vec::new();
        if leaving.syncs.0 == 0 && !leaving.has_failed {
            leaving.is_ready = advance(core, agenda, scrubber, &mut leaving, &mut files, is_in_use);
        }
        let (slot, partition) = (leaving.slot, core.logs.partition(leaving.slot));
        leaving.syncs.0 += files.len();
        self.leaving = Some(leaving);
        for (file, partition) in files.into_iter().zip(partition.into_iter().cycle()) {
            core.issue(StorageOp::SyncForHandoff(slot, file), |op| match file {
                Some(file) => DiskOp::Sync { op, file },
                None => DiskOp::SyncFolder { op, partition },
            });
        }
    }

    pub fn on_synced(
        &mut self,
        core: &mut StorageCore,
        scrubber: &mut Scrubber,
        slot: Slot,
        file: Option<FileName>,
        event: DiskEvent,
    ) {
        let (DiskEvent::Synced { result, .. } | DiskEvent::Done { result, .. }) = event else {
            unreachable!("{event:?} answers no sync")
        };
        let Some(log) = core.logs.get(slot) else { return };
        let partition = log.partition;
        let may_lack = matches!(file, Some(FileName::Index(_))) || log.segments.is_empty();
        let has_failed = match (result, file) {
            (Ok(()), _) => false,
            // Until the log is frozen, retention may remove files.
            (Err(DiskError::Missing), _) => !may_lack && core.logs.is_frozen(slot),
            (Err(DiskError::NoSpace), None) => true,
            (Err(error), None) => return core.fail(FatalReason::FolderFailed { partition, error }),
            (Err(error), Some(file)) => return core.fail(FatalReason::SegmentFailed { file, error }),
        };
        if has_failed {
            scrubber.check_folder(core, slot);
        }
        let Some(leaving) = self.leaving.as_mut().filter(|leaving| leaving.slot == slot) else {
            return;
        };
        leaving.syncs.0 -= 1;
        leaving.has_failed |= has_failed;
        if leaving.syncs == (0, true) && !leaving.has_failed {
            core.logs.get_mut(slot).expect("it was just found").unsynced = Unsynced::default();
        }
    }

    /// Gives the frozen log up, and leaves its files as they are.
    pub fn detach(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        removals: &mut LogRemovals,
        checkpointer: &mut Checkpointer,
    ) -> DetachedLog {
        let LeavingLog { slot, obsolete, .. } = self.leaving.take().expect("only a frozen log leaves");
        agenda.forget(core, slot);
        let log = core.remove_log(slot);
        assert_eq!(log.handoff, HandoffStage::Frozen, "only a frozen log leaves");
        assert!(log.first_unmoved().is_none() && log.work.task.is_none(), "a frozen log does not change");
        let partition = log.partition;
        core.reader.forget_log(partition);
        log.segments.iter().filter(|s| s.is_adopted()).for_each(|s| core.io.forget_view(log.name(s)));
        checkpointer.on_dropped(&agenda.checkpoint, &log);
        agenda.obsolete.on_dropped(partition);
        // The log's marks are not counted in `log.last`.
        let last = core.journal.as_ref().expect("a running log has a journal").last_lsn();
        removals.depart(partition, last);
        self.store(agenda, partition, None);
        DetachedLog { log, obsolete }
    }

    /// Takes over a log. `since` is what [`Self::expect`] has returned.
    pub fn attach(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        removals: &mut LogRemovals,
        detached: DetachedLog,
        since: Position,
    ) -> Slot {
        let DetachedLog { log, obsolete } = detached;
        let (partition, fresh) = (log.partition, PartitionLog::new(log.partition, since.lsn));
        let slot = core.add_log(PartitionLog {
            config: log.config,
            start: log.start,
            end: log.end,
            moved: MoveWatermark { lsn: since.lsn, ..log.moved },
            segments: log.segments,
            grown: log.grown,
            compaction: log.compaction,
            stray_files: StrayFiles::CleanedUp,
            has_arrived: true,
            ..fresh
        });
        removals.on_arrived(partition);
        agenda.take_up(core, slot, obsolete);
        self.store(agenda, partition, None);
        slot
    }

    /// Asks for a checkpoint, which [`Self::poll_stored`] then reports with `since`.
    pub fn store(&mut self, agenda: &mut Agenda, partition: PartitionId, since: Option<Position>) {
        self.unstored.push((agenda.checkpoint.want(), partition, since));
    }

    /// Returns the next partition whose handoff a checkpoint now reflects.
    pub fn poll_stored(&mut self) -> Option<(PartitionId, Option<Position>)> {
        self.stored.pop_front()
    }
}

fn set_stage(core: &mut StorageCore, slot: Slot, stage: HandoffStage) {
    if let Some(log) = core.logs.get_mut(slot) {
        log.handoff = stage;
    }
}

/// Takes the next step, which may be to sync `files`. Returns whether none is left.
fn advance(
    core: &mut StorageCore,
    agenda: &mut Agenda,
    scrubber: &mut Scrubber,
    leaving: &mut LeavingLog,
    files: &mut Vec<Option<FileName>>,
    is_in_use: bool,
) -> bool {
    let slot = leaving.slot;
    let Some(log) = core.logs.live(slot) else { return false };
    let is_frozen = log.handoff == HandoffStage::Frozen;
    let is_little = !log.is_worth_a_move(core.config.move_bytes);
    if !is_frozen && leaving.rounds > 0 && (is_little || leaving.rounds >= ROUNDS_MAX) {
        return true;
    }
    let unmoved = log.first_unmoved().filter(|&first| is_frozen || first <= leaving.target);
    if unmoved.is_some() || !core.has_no_stray_files(log) || log.work.leftover.is_some() {
        agenda.moves.prioritize_move(core, slot);
        return false;
    }
    let partition = log.partition;
    if !is_frozen {
        (*files, leaving.target) = (log.unsynced_files(), log.last);
        leaving.rounds += 1;
        return files.is_empty();
    }
    if log.work.task.is_some() || is_in_use {
        return false;
    }
    *files = log.unsynced_files();
    leaving.syncs.1 = true;
    leaving.obsolete.extend(agenda.obsolete.take_all(partition));
    files.is_empty() && scrubber.leave(slot)
}

/// Returns the state of the frozen log as a checkpoint of the shard `to`, in which it is the only log.
pub(super) fn seal(
    core: &StorageCore,
    checkpointer: &Checkpointer,
    slot: Slot,
    to: ShardId,
    since: Position,
    replicas: &dyn ReplicationStateSource,
) -> Bytes {
    let log = core.logs.get(slot).expect("a frozen log is kept");
    let mut state = LogState { moved: since.lsn, noted: since.lsn, ..state_of(log) };
    replicas.noted(slot, &mut state);
    let mut encoder = Encoder::new(to, since.journal, 0);
    encoder.log(&state);
    let removed = checkpointer.removed_to_store(core, replicas, slot);
    if removed > Offset::ZERO {
        encoder.damage(state.partition, &Damage { removed, ..Damage::default() });
    }
    encoder.finish(ReplayStart::From { file: FileNo(0), sequence: 0 }).concat().into()
}
