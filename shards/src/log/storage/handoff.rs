//! Detaches a running log from this storage, and attaches one that another shard has detached.
//!
//! The journal stays with its shard, so a log leaves only when its files hold all of it durably. It gets there in two
//! steps. While it still takes appends, most of it is written to segments and synced. Then its owner *freezes* it, and
//! the rest follows. Nothing changes a frozen log: neither appends nor retention, compaction or the scrubber.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::checkpoints::{ObsoleteSegment, state_of};
use super::log::{MoveWatermark, PartitionLog, StrayFiles};
use super::{ReplicationStateSource, Storage, StorageOp, StorageShutdown};
use crate::handoff::{Position, ShardPlacements};
use crate::ids::{Offset, PartitionId, ShardId};
use crate::log::checkpoint::{Damage, Encoder, LogState, ReplayStart};
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FileNo};
use crate::log::{FatalReason, Lsn, Slot};

/// How often a log is written out and synced while it takes appends, unless little is left sooner.
const ROUNDS_MAX: u8 = 3;

#[derive(Debug, Default)]
pub(super) struct LogHandoffs {
    /// Where the partitions were at the start. Only recovery needs this.
    pub homes: Arc<ShardPlacements>,
    /// The id of the journal according to the checkpoint, while recovery has one.
    pub journal: Option<u64>,
    /// The tombstones that stand for a log which has gone to another shard, and whose folder must stay.
    pub departed: BTreeSet<PartitionId>,
    leaving: Option<LeavingLog>,
    /// The handoffs that the checkpoint with this number will be the first to reflect.
    unstored: Vec<(u64, PartitionId, Option<Position>)>,
    stored: VecDeque<(PartitionId, Option<Position>)>,
}

#[derive(Debug)]
struct LeavingLog {
    slot: Slot,
    is_frozen: bool,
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
    pub fn is_leaving(&self, slot: Slot) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.slot == slot)
    }

    pub fn is_frozen(&self, slot: Slot) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.slot == slot && leaving.is_frozen)
    }

    /// Notes that the checkpoint `number` is durable.
    pub fn on_checkpoint(&mut self, number: u64) {
        let stored = self.unstored.extract_if(.., |(needed, ..)| *needed <= number);
        self.stored.extend(stored.map(|(_, partition, since)| (partition, since)));
    }
}

/// Returns the files whose changes may not be durable. `None` stands for the folder.
fn unsynced(log: &PartitionLog) -> Vec<Option<FileName>> {
    let is_new = |base: Offset| log.unsynced_from.is_some_and(|from| base >= from);
    let segments = log.segments.iter().rev().take_while(|segment| is_new(segment.base));
    let segments = segments.filter(|segment| !segment.is_adopted()).map(|s| FileName::Segment(log.name(s)));
    let index =
        log.segments.last().filter(|_| log.index_unsynced).map(|last| FileName::Index(log.name(last)));
    segments.chain(index).map(Some).chain(log.folder_unsynced.then_some(None)).collect()
}

impl Storage {
    /// Returns why this storage can take no part in a handoff of `partition` now.
    fn storage_obstacle(&self, partition: PartitionId) -> Option<&'static str> {
        let is_hidden = |&slot: &Slot| self.log(slot).is_some_and(|log| log.partition == partition);
        if !self.is_running() || self.stop != StorageShutdown::No {
            Some("the node is stopping")
        } else if self.no_space_until.is_some() || self.lacks_space() || self.journal_comes_first() {
            Some("the disk is full")
        } else if self.removals.removing.contains_key(&partition)
            || self.removals.unjournaled_drops.iter().any(is_hidden)
        {
            Some("an earlier log of the partition is being removed")
        } else if self.checkpoints.is_needed()
            || self.handoffs.unstored.iter().any(|(_, of, _)| *of == partition)
        {
            Some("a checkpoint is being written")
        } else {
            None
        }
    }

    /// Returns the position behind which this journal will hold the partition, also after a crash.
    pub(crate) fn expect(&self, partition: PartitionId) -> Result<Position, &'static str> {
        match (self.storage_obstacle(partition), &self.journal) {
            (None, Some(journal)) if self.slot(partition).is_none() => {
                Ok(Position::new(journal.journal_id(), Lsn { chunk: self.flushed, entry: u32::MAX }))
            }
            (why, _) => Err(why.unwrap_or("the other core still has a log of the partition")),
        }
    }

    /// Returns why the log cannot leave now.
    pub(crate) fn obstacle(&self, slot: Slot) -> Option<&'static str> {
        let Some(log) = self.live(slot) else { return Some("its log is being removed") };
        let has_failed = self.handoffs.leaving.as_ref().is_some_and(|leaving| leaving.has_failed);
        let is_checked = self.scrubber.is_urgent_for(slot)
            || self.damaged.contains_key(&slot)
            || log.has_unconfirmed_epochs;
        let own = (has_failed || is_checked).then_some("its files are being checked or repaired");
        self.storage_obstacle(log.partition).or(own)
    }

    /// Begins to bring the log's files up to date.
    pub(crate) fn begin_leaving(&mut self, slot: Slot) {
        let target = self.log(slot).map_or(Lsn::ZERO, |log| log.last);
        self.handoffs.leaving = Some(LeavingLog {
            slot,
            is_frozen: false,
            target,
            rounds: 0,
            syncs: (0, false),
            is_ready: false,
            has_failed: false,
            obsolete: Vec::new(),
        });
        self.cancel_compaction_of(slot);
    }

    /// Whether the leaving log may be frozen or, if it is, detached.
    pub(crate) fn is_ready_to_leave(&self) -> bool {
        self.handoffs.leaving.as_ref().is_some_and(|leaving| leaving.is_ready)
    }

    /// The owner promises to change the leaving log no more.
    pub(crate) fn freeze(&mut self) {
        if let Some(leaving) = &mut self.handoffs.leaving {
            (leaving.is_frozen, leaving.is_ready) = (true, false);
        }
    }

    /// Lets the leaving log go on here.
    pub(crate) fn cancel_leaving(&mut self) {
        if let Some(LeavingLog { slot, obsolete, .. }) = self.handoffs.leaving.take() {
            self.take_up(slot, obsolete);
        }
    }

    fn take_up(&mut self, slot: Slot, obsolete: Vec<ObsoleteSegment>) {
        obsolete.into_iter().for_each(|old| self.checkpoints.mark_obsolete(self.now, old.name, old.end));
        self.schedule_expiry(slot);
        self.schedule_roll(slot);
        self.retention.oversized.push_back(slot);
        self.compact_soon(slot);
    }

    pub(super) fn step_outgoing_handoffs(&mut self) {
        let Some(mut leaving) = self.handoffs.leaving.take() else { return };
        let mut files = Vec::new();
        if leaving.syncs.0 == 0 && !leaving.has_failed {
            leaving.is_ready = self.advance(&mut leaving, &mut files);
        }
        let (slot, partition) = (leaving.slot, self.partition(leaving.slot));
        leaving.syncs.0 += files.len();
        self.handoffs.leaving = Some(leaving);
        for (file, partition) in files.into_iter().zip(partition.into_iter().cycle()) {
            self.issue(StorageOp::SyncForHandoff(slot, file), |op| match file {
                Some(file) => DiskOp::Sync { op, file },
                None => DiskOp::SyncFolder { op, partition },
            });
        }
    }

    /// Takes the next step, which may be to sync `files`. Returns whether none is left.
    fn advance(&mut self, leaving: &mut LeavingLog, files: &mut Vec<Option<FileName>>) -> bool {
        let slot = leaving.slot;
        let Some(log) = self.live(slot) else { return false };
        let is_little = !log.is_worth_a_move(self.config.move_bytes);
        if !leaving.is_frozen && leaving.rounds > 0 && (is_little || leaving.rounds >= ROUNDS_MAX) {
            return true;
        }
        let unmoved = log.first_unmoved().filter(|&first| leaving.is_frozen || first <= leaving.target);
        if unmoved.is_some() || !self.has_no_stray_files(log) || log.leftover.is_some() {
            self.prioritize_move(slot);
            return false;
        }
        let partition = log.partition;
        if !leaving.is_frozen {
            (*files, leaving.target) = (unsynced(log), log.last);
            leaving.rounds += 1;
            return files.is_empty();
        }
        // A checkpoint that has taken over the log's syncs may not have made them yet.
        if log.work.is_some() || self.checkpoints.is_syncing_log(slot) || self.is_cleaning_up_after(slot) {
            return false;
        }
        *files = unsynced(log);
        leaving.syncs.1 = true;
        leaving.obsolete.extend(self.checkpoints.take_all_obsolete(partition));
        files.is_empty() && self.scrubber.leave(slot)
    }

    /// Has the log's next entries written to its segments without delay.
    fn prioritize_move(&mut self, slot: Slot) {
        let flushed = self.flushed;
        let log = self.log_mut(slot).expect("the caller found it");
        let is_flushed = log.last.chunk <= flushed;
        if log.work.is_none() {
            log.is_move_due = true;
            if self.moves.due_logs.front() != Some(&(0, slot)) {
                self.moves.due_logs.push_front((0, slot));
            }
        }
        if !is_flushed {
            self.flush_soon();
        }
    }

    pub(super) fn on_leaving_synced(&mut self, slot: Slot, file: Option<FileName>, event: DiskEvent) {
        let (DiskEvent::Synced { result, .. } | DiskEvent::Done { result, .. }) = event else {
            unreachable!("{event:?} answers no sync")
        };
        let Some(log) = self.log(slot) else { return };
        let partition = log.partition;
        let may_lack = matches!(file, Some(FileName::Index(_))) || log.segments.is_empty();
        let has_failed = match (result, file) {
            (Ok(()), _) => false,
            // Until the log is frozen, retention may remove files.
            (Err(DiskError::Missing), _) => !may_lack && self.handoffs.is_frozen(slot),
            (Err(DiskError::NoSpace), None) => true,
            (Err(error), None) => return self.fail(FatalReason::FolderFailed { partition, error }),
            (Err(error), Some(file)) => return self.fail(FatalReason::SegmentFailed { file, error }),
        };
        if has_failed {
            self.check_folder(slot);
        }
        let Some(leaving) = self.handoffs.leaving.as_mut().filter(|leaving| leaving.slot == slot) else {
            return;
        };
        leaving.syncs.0 -= 1;
        leaving.has_failed |= has_failed;
        if leaving.syncs == (0, true) && !leaving.has_failed {
            let log = self.logs[slot.0 as usize].as_deref_mut().expect("it was just found");
            (log.unsynced_from, log.index_unsynced, log.folder_unsynced) = (None, false, false);
        }
    }

    /// Whether syncs of a cancelled handoff are under way. The next one would take their results for its own.
    pub(crate) fn has_stale_syncs(&self) -> bool {
        self.in_flight.values().any(|what| matches!(what, StorageOp::SyncForHandoff(..)))
    }

    /// Returns the state of the frozen log as a checkpoint of the shard `to`, in which it is the only log.
    pub(crate) fn seal(
        &self,
        slot: Slot,
        to: ShardId,
        since: Position,
        replicas: &dyn ReplicationStateSource,
    ) -> Bytes {
        let log = self.log(slot).expect("a frozen log is kept");
        let mut state = LogState { moved: since.lsn, noted: since.lsn, ..state_of(log) };
        replicas.noted(slot, &mut state);
        let mut encoder = Encoder::new(to, since.journal, 0);
        encoder.log(&state);
        let removed = self.removed_to_store(replicas, slot);
        if removed > Offset::ZERO {
            encoder.damage(state.partition, &Damage { removed, ..Damage::default() });
        }
        encoder.finish(ReplayStart::From { file: FileNo(0), sequence: 0 }).concat().into()
    }

    /// Gives the frozen log up, and leaves its files as they are.
    pub(crate) fn detach(&mut self) -> DetachedLog {
        let LeavingLog { slot, obsolete, .. } =
            self.handoffs.leaving.take().expect("only a frozen log leaves");
        self.forget_expiry(slot);
        self.forget_roll(slot);
        self.compactions.on_dropped(slot);
        let log = self.logs[slot.0 as usize].take().expect("a frozen log is kept");
        assert!(log.first_unmoved().is_none() && log.work.is_none(), "a frozen log does not change");
        let partition = log.partition;
        self.by_id.remove(&partition);
        self.counts.segments -= log.segments.len() as u64;
        self.counts.segment_bytes -= log.segment_bytes;
        self.reader.forget_log(partition);
        log.segments.iter().filter(|s| s.is_adopted()).for_each(|s| self.adopted_reads.forget(log.name(s)));
        self.checkpoints.on_dropped(partition, log.checkpointed);
        // The log's marks are not counted in `log.last`.
        let last = self.journal.as_ref().expect("a running log has a journal").last_lsn();
        self.depart(partition, last);
        self.store_handoff(partition, None);
        self.drain_reader();
        DetachedLog { log, obsolete }
    }

    /// Takes over a log. `since` is what [`Self::expect`] has returned.
    pub(crate) fn attach(&mut self, detached: DetachedLog, since: Position) -> Slot {
        let DetachedLog { log, obsolete } = detached;
        let (partition, fresh) = (log.partition, PartitionLog::new(log.partition, since.lsn));
        self.counts.segments += log.segments.len() as u64;
        self.counts.segment_bytes += log.segment_bytes;
        let slot = self.add(PartitionLog {
            config: log.config,
            start: log.start,
            end: log.end,
            moved: MoveWatermark { lsn: since.lsn, ..log.moved },
            segments: log.segments,
            segment_bytes: log.segment_bytes,
            is_last_segment_active: log.is_last_segment_active,
            grown: log.grown,
            index: log.index,
            cleaned: log.cleaned,
            cleaned_stored: log.cleaned_stored,
            horizon_ms: log.horizon_ms,
            held: log.held,
            paused_until: log.paused_until,
            stray_files: StrayFiles::CleanedUp,
            ..fresh
        });
        self.handoffs.departed.remove(&partition);
        self.take_up(slot, obsolete);
        self.store_handoff(partition, None);
        slot
    }

    /// Makes recovery skip the partition's entries up to `lsn`, and leave its folder alone.
    pub(super) fn depart(&mut self, partition: PartitionId, lsn: Lsn) {
        let tombstone = self.removals.tombstones.entry(partition).or_default();
        *tombstone = lsn.max(*tombstone);
        self.handoffs.departed.insert(partition);
    }

    /// Asks for a checkpoint, which [`Self::poll_stored`] then reports with `since`.
    pub(super) fn store_handoff(&mut self, partition: PartitionId, since: Option<Position>) {
        self.handoffs.unstored.push((self.checkpoints.want(), partition, since));
    }

    /// Returns the next partition whose handoff a checkpoint now reflects.
    pub(crate) fn poll_stored(&mut self) -> Option<(PartitionId, Option<Position>)> {
        self.handoffs.stored.pop_front()
    }
}
