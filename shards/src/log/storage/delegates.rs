//! The shard's calls that only read the storage's state, or that one job answers.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::damage::LostLogs;
use super::handoff::DetachedLog;
use super::log::TailBatch;
use super::reads::ReadBound;
use super::space::SpaceLevel;
use super::{
    FoundBatch, ReadFault, ReadLookup, ReadRequest, ReplicationStateSource, Storage, handoff, reads, rewrites,
};
use crate::batch::BatchError;
use crate::handoff::Position;
use crate::ids::{LeaderEpoch, Offset, PartitionId, ShardId};
use crate::log::checkpoint::Damage;
use crate::log::disk::{DiskPurpose, FolderName};
use crate::log::journal::Marker;
use crate::log::stored_epochs::StoredEpochs;
use crate::log::{Lsn, Note, Slot};
use crate::stats::{JournalStats, StorageStats};
use crate::time::Instant;

impl Storage {
    /// Returns the shard-local id of the partition's log, or `None` if the shard has no log for the partition.
    pub fn slot(&self, partition: PartitionId) -> Option<Slot> {
        self.core.logs.slot(partition)
    }

    /// Returns the partition of the log in `slot`, or `None` if the log is unknown or dropped.
    pub fn partition(&self, slot: Slot) -> Option<PartitionId> {
        self.core.logs.partition(slot)
    }

    /// Returns the shard-local ids of all logs that are not dropped, in the order in which they were opened.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.core.logs.slots()
    }

    /// Returns the log start offset, or `None` if the log is unknown or dropped.
    pub fn start(&self, slot: Slot) -> Option<Offset> {
        self.core.logs.live(slot).map(|log| log.start)
    }

    /// Returns the log end offset, including unflushed batches, or `None` if the log is unknown or dropped.
    pub fn end(&self, slot: Slot) -> Option<Offset> {
        self.core.logs.live(slot).map(|log| log.end)
    }

    /// Returns the end offset of the durable part of the log. It lies between the log start offset and the log end
    /// offset, inclusive.
    pub fn flushed_end(&self, slot: Slot) -> Option<Offset> {
        let log = self.core.logs.live(slot)?;
        let flushed = log.tail.partition_point(|batch| batch.lsn.chunk <= self.core.flushed);
        Some(log.tail.get(flushed).map_or(log.end, |batch| batch.base))
    }

    /// Returns the log start offset that a crash would leave.
    pub(crate) fn flushed_start(&self, slot: Slot) -> Offset {
        let Some(log) = self.core.logs.live(slot) else { return Offset::ZERO };
        let flushed = log.notes.iter().take_while(|pending| pending.lsn.chunk <= self.core.flushed);
        let starts = flushed.filter_map(|pending| match pending.note {
            Note::Started { start } => Some(start),
            Note::Truncated { .. } | Note::Dropped => None,
        });
        starts.fold(log.moved.start, Offset::max).min(log.start)
    }

    /// Returns the size of a log in bytes: its segments, plus the batches that are still only in the journal.
    pub fn size_bytes(&self, slot: Slot) -> u64 {
        self.core.logs.get(slot).map_or(0, |log| log.segments.bytes() + log.tail.unmoved_bytes())
    }

    /// Returns the size of each log, in bytes: its segments, and the records that are only in the journal.
    pub fn log_bytes(&self) -> Vec<(PartitionId, u64)> {
        self.core
            .logs
            .slots()
            .filter_map(|slot| Some((self.core.logs.live(slot)?.partition, self.size_bytes(slot))))
            .collect()
    }

    /// Estimates the size of a log from an offset on.
    pub(crate) fn bytes_from(&self, slot: Slot, from: Offset) -> u64 {
        let Some(log) = self.core.logs.live(slot) else { return 0 };
        let share = |bytes: u64, base: Offset, end: Offset| {
            let later = end.0.saturating_sub(from.0.max(base.0));
            (u128::from(bytes) * u128::from(later) / u128::from(end.0.saturating_sub(base.0).max(1))) as u64
        };
        let later = log.segments.iter().rev().take_while(|segment| segment.end > from);
        later.map(|of| share(of.bytes, of.base, of.end)).sum::<u64>()
            + share(log.tail.unmoved_bytes(), log.moved.end, log.end)
    }

    /// Returns a value that changes whenever the log is truncated.
    pub(crate) fn last_truncation(&self, slot: Slot) -> Lsn {
        self.core.logs.live(slot).map_or(Lsn::ZERO, |log| log.cut)
    }

    /// Returns the journal position that must be flushed to make all appends so far durable.
    pub(crate) fn last_marker(&self) -> Marker {
        Marker(self.core.journal.as_ref().map_or(0, |journal| journal.last_lsn().chunk))
    }

    /// Whether the journal is durable up to `marker`.
    pub(crate) fn is_flushed(&self, marker: Marker) -> bool {
        marker.0 <= self.core.flushed
    }

    pub(crate) fn is_running(&self) -> bool {
        self.core.is_running()
    }

    /// Whether a full disk may keep appended records from being flushed.
    pub(crate) fn lacks_space(&self) -> bool {
        self.core.lacks_space()
    }

    /// Whether the disk has only the room left that freeing needs.
    pub(crate) fn is_below_floor(&self) -> bool {
        self.core.space.level() >= SpaceLevel::BelowFloor
    }

    /// Whether an append, a stop or the freeing of space may be waiting for the journal's next file.
    pub(crate) fn awaits_journal_file(&self) -> bool {
        (self.core.is_stopping() && self.removals.has_departures())
            || self.core.space.is_tight()
            || self.core.journal.as_ref().is_some_and(|journal| journal.waits_for_file())
    }

    /// Flushes what has been appended without waiting for the flush interval.
    pub(crate) fn flush_soon(&mut self) {
        self.core.flush_soon()
    }

    /// Tells the storage that the monotonic time `now` equals the wall-clock time `wall_ms`, in ms since the epoch. The
    /// ages of records are computed from this mapping.
    pub fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.core.set_wall_clock(now, wall_ms);
        self.turns.wake_all();
    }

    /// Returns the wall-clock time in ms since the epoch.
    pub fn wall_ms(&self) -> i64 {
        self.core.wall_ms()
    }

    /// Converts the monotonic time `at` to wall-clock time, in ms since the epoch.
    pub fn wall_ms_at(&self, at: Instant) -> i64 {
        self.core.wall_ms_at(at)
    }

    /// Whether an append of `len` bytes must wait for the disk to catch up. Any of these makes the append wait:
    /// - Too many bytes in the journal are not flushed yet, or wait for a new file.
    /// - Too many bytes are not yet written to segments. This case also switches segment writes to full speed.
    /// - The journal has reached its size limit, or a required checkpoint is still pending.
    pub(crate) fn is_overloaded(&mut self, len: usize, is_modest: bool) -> bool {
        self.backlog.is_overloaded(&self.core, &self.agenda.checkpoint, len, is_modest)
    }

    /// Whether deferrable appends, such as those of a follower that is catching up, can be accepted without delaying
    /// urgent appends.
    pub fn has_slack(&self) -> bool {
        self.backlog.has_slack(&self.core)
    }

    /// Returns how long producers should wait before their next request.
    pub fn throttle(&self) -> Duration {
        self.backlog.throttle(&self.core, self.adoptions.waits_after().is_some())
    }

    /// Whether the caller should slow down producers because the journal's writes lag behind.
    ///
    /// [`Urgency::Lazy`](crate::log::journal::Urgency::Lazy) appends are acknowledged without waiting for a flush.
    /// While this method returns `true`, the caller should delay their acknowledgements until
    /// [`StorageEvent::BacklogCleared`](super::StorageEvent::BacklogCleared) arrives.
    pub fn over_backlog(&self) -> bool {
        self.core.journal.as_ref().is_some_and(|journal| journal.over_backlog())
    }

    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.core.journal.as_ref().map_or(0, |journal| journal.stats().unflushed_bytes)
    }

    /// Names the cause of [`Self::over_backlog`], for metrics.
    pub(crate) fn backlog_reason(&self) -> &'static str {
        match &self.core.journal {
            _ if self.core.lacks_space() => "disk_full",
            Some(journal) if journal.waits_for_file() => "journal_file",
            _ => "backlog",
        }
    }

    /// Returns the journal's statistics, including the size of the recent batches kept in memory.
    pub fn journal_stats(&self) -> JournalStats {
        let Some(journal) = &self.core.journal else { return JournalStats::default() };
        JournalStats {
            tail_bytes: self.backlog.memory_bytes(),
            live_bytes: journal.live_bytes(),
            ..journal.stats()
        }
    }

    /// Returns a snapshot of the storage statistics, including counters of the segment reader.
    pub fn stats(&self) -> StorageStats {
        let reader = self.core.reader.stats();
        StorageStats {
            unmoved_bytes: self.backlog.unmoved_bytes(),
            read_ahead_hits: reader.ahead_hits,
            urgent_reads: reader.urgent_reads,
            damaged_batches: reader.damaged_batches,
            ..self.core.counts
        }
    }

    /// Reads batches, starting with the batch that contains `wanted.from`. May return fewer batches than are available.
    ///
    /// If the disk is needed, the result follows as a [`StorageEvent::Read`](super::StorageEvent::Read) with
    /// this `ticket`. All pending reads and searches must have different tickets.
    pub fn read(&mut self, now: Instant, slot: Slot, wanted: ReadRequest, ticket: u64) -> ReadLookup {
        self.core.now = now;
        let read = (wanted, DiskPurpose::Consumer, ReadBound::Anywhere);
        self.reads.begin_read(&mut self.core, &self.damages, slot, read, ticket, 0)
    }

    /// Like [`Self::read`], up to the high watermark or the last stable offset. A stored batch across those fails the read.
    pub(crate) fn read_visible(
        &mut self,
        now: Instant,
        slot: Slot,
        wanted: ReadRequest,
        ticket: u64,
    ) -> ReadLookup {
        self.core.now = now;
        let read = (wanted, DiskPurpose::Consumer, ReadBound::BetweenBatches);
        self.reads.begin_read(&mut self.core, &self.damages, slot, read, ticket, 0)
    }

    /// Adds the wanted batches to `batches` if they are in memory, and returns whether there are any. This read wakes no
    /// job, and needs no new vector.
    pub(crate) fn read_recent(&self, slot: Slot, wanted: ReadRequest, batches: &mut Vec<Bytes>) -> bool {
        assert!(batches.is_empty(), "the batches of the last read were taken");
        let is_whole = self.damages.of(slot).is_none();
        if let Some(log) = self.core.logs.live(slot).filter(|log| is_whole && wanted.from >= log.tail_base())
        {
            log.tail.find(wanted, batches);
        }
        !batches.is_empty()
    }

    /// Like [`Self::read`], for a follower or a repair.
    pub(crate) fn read_for_replica(
        &mut self,
        now: Instant,
        slot: Slot,
        wanted: ReadRequest,
        ticket: u64,
    ) -> ReadLookup {
        self.core.now = now;
        let read = (wanted, DiskPurpose::Replica, ReadBound::Anywhere);
        self.reads.begin_read(&mut self.core, &self.damages, slot, read, ticket, 0)
    }

    /// Finds the first batch with a record at `timestamp_ms` or later. The offset `below` is the exclusive end of the
    /// search; only whole batches count.
    ///
    /// A search that must read segments delivers its result later, as a
    /// [`StorageEvent::FoundBatch`](super::StorageEvent::FoundBatch) with this `ticket`.
    pub fn find_timestamp(
        &mut self,
        now: Instant,
        slot: Slot,
        timestamp_ms: i64,
        below: Offset,
        ticket: u64,
    ) -> FoundBatch {
        self.core.now = now;
        self.reads.find_timestamp(&mut self.core, slot, timestamp_ms, (below, ReadBound::Anywhere), ticket)
    }

    /// Like [`Self::find_timestamp`], with a bound as in [`Self::read_visible`].
    pub(crate) fn find_visible_timestamp(
        &mut self,
        now: Instant,
        slot: Slot,
        timestamp_ms: i64,
        below: Offset,
        ticket: u64,
    ) -> FoundBatch {
        self.core.now = now;
        let below = (below, ReadBound::BetweenBatches);
        self.reads.find_timestamp(&mut self.core, slot, timestamp_ms, below, ticket)
    }

    /// Returns the largest timestamp before the given offset, without reading from the disk.
    ///
    /// The result may be too high. If the offset lies inside a segment, that whole segment's largest timestamp is used.
    pub fn largest_timestamp(&self, slot: Slot, below: Offset) -> Option<i64> {
        reads::largest_timestamp(&self.core, slot, below)
    }

    /// Has retention look at a log whose bounds have moved.
    pub(crate) fn check_retention_soon(&mut self, slot: Slot) {
        self.agenda.retention.check_soon(slot);
    }

    /// Asks for a checkpoint that begins after this call, and returns its number.
    pub(crate) fn checkpoint_soon(&mut self) -> u64 {
        self.agenda.checkpoint.want()
    }

    pub(crate) fn has_checkpoint(&self, number: u64) -> bool {
        self.agenda.checkpoint.completed() >= number
    }

    /// Sets whether checkpoints may hold [`Damage::removed`] and [`Damage::relinquished_end`], which releases
    /// before feature level 10 cannot read.
    pub(crate) fn store_removed(&mut self, may: bool) {
        self.checkpointer.omit_removed(!may);
    }

    /// Returns an offset below which compaction has removed all aborted records from the log.
    ///
    /// The same holds for the segments in every checkpoint that is encoded after this call.
    pub fn compacted_before(&self, slot: Slot) -> Offset {
        // A pending truncation may lower `cleaned`.
        let log =
            self.core.logs.live(slot).filter(|log| log.notes.is_empty() && !self.checkpointer.is_syncing());
        log.map_or(Offset::ZERO, |log| log.compaction.cleaned())
    }

    /// Returns the offset below which this replica's compaction has removed all that tombstones and markers made
    /// obsolete.
    pub(crate) fn cleaned(&self, slot: Slot) -> Offset {
        self.core.logs.live(slot).map_or(Offset::ZERO, |log| log.compaction.cleaned())
    }

    /// Returns how much of [`Storage::cleaned`] a crash cannot undo.
    pub(crate) fn cleaned_stored(&self, slot: Slot) -> Offset {
        self.core.logs.live(slot).map_or(Offset::ZERO, |log| log.compaction.stored())
    }

    /// Has compaction look at the log again, because more of its tombstones and markers may go.
    pub(crate) fn on_removable(&mut self, slot: Slot) {
        if self.core.logs.live(slot).is_some_and(|log| log.compaction.held.is_some()) {
            self.agenda.compactions.check_soon(&self.core, slot);
        }
    }

    /// Cancels the running job if it compacts this log. Returns whether it has yet to end.
    pub(crate) fn cancel_compaction_of(&mut self, slot: Slot) -> bool {
        self.compactor.cancel_for(&mut self.core, &mut self.agenda, &mut self.scrubber, slot)
    }

    /// Returns what the log is known to lack. Its `derived_end` and `removed` are kept by the log's owner, and not set
    /// here.
    pub fn damage(&self, slot: Slot) -> Option<&Damage> {
        self.damages.of(slot)
    }

    /// Returns the logs that are known to lack something.
    pub(crate) fn damaged(&self) -> impl Iterator<Item = Slot> {
        self.damages.slots()
    }

    /// Whether the log's epochs or its start are a guess. [`Self::damage`] leaves that out: such a log lacks nothing so far.
    pub(crate) fn is_rebuilt(&self, slot: Slot) -> bool {
        self.core.logs.live(slot).is_some_and(|log| log.is_rebuilt)
    }

    pub(crate) fn set_rebuilt(&mut self, slot: Slot, is_rebuilt: bool) {
        let log = self.core.logs.get_mut(slot);
        if log.is_some_and(|log| std::mem::replace(&mut log.is_rebuilt, is_rebuilt) != is_rebuilt) {
            self.damages
                .change(&mut self.core, &mut self.agenda, slot, |damage| damage.is_start_unknown = false);
            self.agenda.on_replica_changed(&self.core, slot);
        }
    }

    /// Returns what may have become of the partitions that have no log. Only the first call after recovery tells.
    pub(crate) fn take_lost_logs(&mut self) -> LostLogs {
        std::mem::take(&mut self.damages.lost_logs)
    }

    pub(crate) fn set_compared(&mut self, slot: Slot, is_compared: bool) {
        self.core.logs.get_mut(slot).into_iter().for_each(|log| log.is_compared = is_compared);
    }

    /// Sets [`Damage::is_tail_suspect`], without a bound on what is lost.
    pub(crate) fn mark_tail_suspect(&mut self, slot: Slot, is_suspect: bool) {
        self.damages.mark_tail_suspect(&mut self.core, &mut self.agenda, slot, is_suspect)
    }

    /// Makes the tail suspect, because the log may give up its records, which lie below `end`. Returns whether that is
    /// news.
    pub(crate) fn relinquish_below(&mut self, slot: Slot, end: Offset) -> bool {
        self.damages.relinquish_below(&mut self.core, &mut self.agenda, slot, end)
    }

    /// Has the next checkpoint come soon, and compaction look at the log again. Call this when a log becomes damaged or
    /// whole.
    pub(crate) fn on_replica_changed(&mut self, slot: Slot) {
        self.agenda.on_replica_changed(&self.core, slot)
    }

    /// Checks all segments without delay, and writes a checkpoint, so that no unchecked file is needed any more.
    pub fn verify(&mut self) {
        self.scrubber.verify(&mut self.core, &mut self.agenda)
    }

    /// Returns how many checks are to be made without delay, and how many bytes all checks have read.
    pub(crate) fn scrub_progress(&self) -> (u64, u64) {
        self.scrubber.progress(&self.agenda)
    }

    /// Drops the log from memory if a batch there, before `end`, contradicts `epochs`, since only reads of segments are
    /// checked (rule R63j). Returns `false` if such a batch must stay, because it is in no segment yet.
    pub(crate) fn evict_foreign(
        &mut self,
        slot: Slot,
        epochs: &[(LeaderEpoch, Offset)],
        end: Offset,
    ) -> bool {
        let Some(log) = self.core.logs.get_mut(slot) else { return true };
        let epochs = StoredEpochs(epochs.to_vec());
        let is_foreign = |batch: &TailBatch| batch.base < end && epochs.excludes(&batch.bytes);
        if log.tail.unmoved().any(is_foreign) {
            self.agenda.moves.schedule_move(&mut self.core, slot);
            return false;
        }
        if log.tail.iter_from(0).any(is_foreign) {
            log.tail.evict_before(log.end);
        }
        true
    }

    /// Has the segment checked in which a read has met a batch of another history at `offset`. Returns the read's fault.
    pub(crate) fn on_foreign_batch(&mut self, slot: Slot, offset: Offset) -> ReadFault {
        self.scrubber.on_foreign_batch(&mut self.core, slot, offset)
    }

    /// Begins to repair the first hole from `from` on. Returns `false` if the log's files are busy, or there is none.
    pub(crate) fn begin_repair(&mut self, slot: Slot, from: Offset) -> bool {
        let hole = self
            .damages
            .of(slot)
            .and_then(|damage| damage.holes.iter().find(|h| h.end > from || h.start >= from));
        hole.cloned().is_some_and(|hole| self.rewrite_segment(slot, hole.start.max(from)..hole.end, true))
    }

    /// Begins to replace the segment with the offset `at` by supplied batches. Returns `false` if the log's files are
    /// busy.
    pub(crate) fn begin_recopy(&mut self, slot: Slot, at: Offset) -> bool {
        self.rewrite_segment(slot, at..Offset(u64::MAX), false)
    }

    /// Whether the repair of the log's first hole has to wait for disk space.
    pub(crate) fn lacks_room_to_repair(&self, slot: Slot) -> bool {
        let hole = self.damages.of(slot).and_then(|damage| damage.holes.first());
        hole.is_some_and(|hole| !rewrites::has_room(&self.core, slot, hole.start))
    }

    fn rewrite_segment(&mut self, slot: Slot, range: Range<Offset>, keeps: bool) -> bool {
        self.agenda.evacuator.give_way(&self.core);
        if !rewrites::has_room(&self.core, slot, range.start) {
            return false;
        }
        let Some((job, is_busy)) = self.rewriter.plan(&mut self.core, &mut self.agenda, slot, range, keeps)
        else {
            return false;
        };
        if self.cancel_compaction_of(slot) || is_busy {
            return false;
        }
        self.rewriter.begin(&self.core, slot, job);
        true
    }

    /// Begins to write `range` to a folder beside the log's, and returns that folder. `epoch` keeps apart what is set
    /// aside at different times.
    pub(crate) fn begin_set_aside(
        &mut self,
        slot: Slot,
        range: Range<Offset>,
        epoch: LeaderEpoch,
    ) -> Option<FolderName> {
        self.agenda.evacuator.give_way(&self.core);
        self.rewriter.begin_set_aside(&self.core, slot, range, epoch)
    }

    /// Answers [`RepairEvent::Wanted`](super::RepairEvent::Wanted) with batches from the start of the range.
    ///
    /// # Errors
    /// Fails if a batch is damaged or out of place. What is still missing is wanted again.
    pub(crate) fn supply(&mut self, batches: Bytes) -> Result<(), BatchError> {
        self.rewriter.supply(&self.core, &self.damages, &mut self.scrubber, batches)
    }

    /// Gives the rewrite up. [`RepairEvent::Ended`](super::RepairEvent::Ended) follows once its files are removed.
    pub(crate) fn cancel_rewrite(&mut self) {
        self.rewriter.cancel_repair(&self.core)
    }

    /// Returns the log of the rewrite under way, and how much of it is done in percent.
    pub(crate) fn rewrite_progress(&self) -> Option<(Slot, u8)> {
        self.rewriter.progress()
    }

    /// Keeps a recovery without a checkpoint from replaying the batches that recopied segments have replaced. Returns
    /// `false` if that is not possible now.
    ///
    /// The journal gets a truncation of the whole log, which counts as applied to the segments. So it takes effect
    /// only in a recovery from before the next checkpoint.
    pub(crate) fn invalidate_journal_entries(&mut self, now: Instant, slot: Slot) -> bool {
        rewrites::invalidate_journal_entries(&mut self.core, now, slot)
    }

    /// Returns the position behind which this journal will hold the partition, also after a crash.
    pub(crate) fn expect(&self, partition: PartitionId) -> Result<Position, &'static str> {
        self.handoffs.expect(&self.core, &self.agenda, &self.removals, partition)
    }

    /// Returns why the log cannot leave now.
    pub(crate) fn obstacle(&self, slot: Slot) -> Option<&'static str> {
        self.handoffs.obstacle(&self.core, &self.agenda, &self.removals, &self.damages, &self.scrubber, slot)
    }

    /// Begins to bring the log's files up to date.
    pub(crate) fn begin_leaving(&mut self, slot: Slot) {
        self.handoffs.begin_leaving(&mut self.core, slot);
        self.cancel_compaction_of(slot);
    }

    /// Whether the leaving log may be frozen or, if it is, detached.
    pub(crate) fn is_ready_to_leave(&self) -> bool {
        self.handoffs.is_ready_to_leave()
    }

    /// The owner promises to change the leaving log no more.
    pub(crate) fn freeze(&mut self) {
        self.handoffs.freeze(&mut self.core)
    }

    /// Lets the leaving log go on here.
    pub(crate) fn cancel_leaving(&mut self) {
        self.handoffs.cancel_leaving(&mut self.core, &mut self.agenda)
    }

    /// Whether syncs of a cancelled handoff are under way. The next one would take their results for its own.
    pub(crate) fn has_stale_syncs(&self) -> bool {
        self.core.io.is_syncing_for_handoff()
    }

    /// Returns the state of the frozen log as a checkpoint of the shard `to`, in which it is the only log.
    pub(crate) fn seal(
        &self,
        slot: Slot,
        to: ShardId,
        since: Position,
        replicas: &dyn ReplicationStateSource,
    ) -> Bytes {
        handoff::seal(&self.core, &self.checkpointer, slot, to, since, replicas)
    }

    /// Gives the frozen log up, and leaves its files as they are.
    pub(crate) fn detach(&mut self) -> DetachedLog {
        let detached = self.handoffs.detach(
            &mut self.core,
            &mut self.agenda,
            &mut self.removals,
            &mut self.checkpointer,
        );
        self.reads.drain(&mut self.core, &self.damages, &mut self.scrubber);
        detached
    }

    /// Takes over a log. `since` is what [`Self::expect`] has returned.
    pub(crate) fn attach(&mut self, detached: DetachedLog, since: Position) -> Slot {
        self.handoffs.attach(&mut self.core, &mut self.agenda, &mut self.removals, detached, since)
    }

    /// Returns the next partition whose handoff a checkpoint now reflects.
    pub(crate) fn poll_stored(&mut self) -> Option<(PartitionId, Option<Position>)> {
        self.handoffs.poll_stored()
    }
}
