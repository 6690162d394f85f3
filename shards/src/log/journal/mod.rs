//! The journal: a write-ahead log that all partitions of one shard share. It is stored in preallocated files as a
//! sequence of *chunks*. A chunk is a run of entries that is written to disk in one operation.
//!
//! This module is pure and owned by its shard. It opens no file and reads no clock: it issues disk operations
//! ([`DiskOp`]) and handles their results ([`DiskEvent`]). It reports nothing as flushed before the disk has confirmed
//! it, and after a failed write or sync it reports only [`JournalEvent::Fatal`].
//!
//! Appended batches gather in the open chunk. `poll_op` is the group commit point: it seals the open chunk and issues
//! its write (`writer.rs`). Progress is counted in chunks ([`Marker`]), and `flushed <= sealed <= appended` always
//! holds. `chunk.rs` defines the on-disk format, and `recovery/` replays the chunks when the shard starts.
//!
//! Recovery keeps a chunk as a whole or not at all. Dropping a torn chunk loses nothing that was reported flushed,
//! since a chunk is reported only once all of it is durable.

mod block;
pub(super) mod chunk;
mod chunk_ranges;
mod config;
mod files;
pub mod inspect;
mod io;
mod pending;
mod position;
mod recovery;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::VecDeque;

pub(super) use chunk_ranges::FilledFile;
pub use config::{JournalConfig, OVERLOAD_FACTOR, OnDamage};
pub use io::{
    AppendRefused, AppendedBatch, AppendedNote, CutReason, JournalEvent, JournalStart, JournalTruncation,
    OPS_FROM, RecoveryReport, Urgency,
};
use io::{OpCounter, UNEXPECTED_EOF};
pub use position::{LogPosition, Marker, ReplayStart};
use recovery::{JournalRecovery, JournalRecoveryStep};
use writer::JournalWriter;

use super::disk::{DiskEvent, DiskOp, FileNo};
use super::{FatalReason, Lsn, Mark, Note};
use crate::batch::COPIED_BYTES_MAX;
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::stats::JournalStats;
use crate::time::Instant;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    AppendedBatch as Placed, AppendedNote as Noted, JournalTruncation as Cut, ReplayStart as Resume,
};

/// The journal of one shard; see the [module's documentation](self).
#[derive(Debug)]
pub struct Journal {
    config: JournalConfig,
    phase: JournalPhase,
    /// The writer; `None` until recovery has ended. The writer is kept after a stop or a failure, because its disk
    /// operations may still be in flight and callers still query its state.
    writer: Option<Box<JournalWriter>>,
    is_replay_paused: bool,
    events: VecDeque<JournalEvent>,
    ops: OpCounter,
}

#[derive(Debug)]
enum JournalPhase {
    Recovering(Box<JournalRecovery>),
    Running,
    Stopped,
    Failed,
}

impl Journal {
    /// Creates a journal and starts its recovery. The first disk operation lists the journal files.
    ///
    /// # Panics
    /// Panics if the sizes in `config` contradict each other. User settings are validated earlier, so they cannot cause
    /// this panic.
    pub fn new(config: JournalConfig, start: JournalStart) -> Self {
        config.check();
        Self {
            config,
            phase: JournalPhase::Recovering(Box::new(JournalRecovery::new(&config, start))),
            writer: None,
            is_replay_paused: false,
            events: VecDeque::new(),
            ops: OpCounter::default(),
        }
    }

    /// Tells recovery that the chunk `sequence` was flushed, so that an earlier end is damage. `is_doubted` says that other
    /// files are newer than the checkpoint, so that a clean stop in it spares no scan.
    pub(crate) fn expecting(mut self, sequence: u64, is_doubted: bool) -> Self {
        if let JournalPhase::Recovering(recovery) = &mut self.phase {
            recovery.expect(sequence, is_doubted);
        }
        self
    }

    fn running(&mut self) -> Option<&mut JournalWriter> {
        match self.phase {
            JournalPhase::Running => self.writer.as_deref_mut(),
            _ => None,
        }
    }

    /// Handles the result of a disk operation.
    pub fn handle(&mut self, now: Instant, event: DiskEvent) {
        match &mut self.phase {
            JournalPhase::Recovering(recovery) => match recovery.handle(event, &mut self.events) {
                Ok(JournalRecoveryStep::Continue) => {}
                Ok(JournalRecoveryStep::Recovered(recovered)) => {
                    self.events.push_back(JournalEvent::Recovered(recovered.report));
                    self.writer = Some(Box::new(JournalWriter::new(self.config, *recovered)));
                    self.phase = JournalPhase::Running;
                }
                Ok(JournalRecoveryStep::Outdated) => {
                    self.events.push_back(JournalEvent::CheckpointOutdated);
                    self.phase = JournalPhase::Stopped;
                }
                Err(reason) => self.fail(reason),
            },
            JournalPhase::Running => {
                let writer = self.writer.as_deref_mut().expect("a running journal has a writer");
                if let Err(reason) = writer.handle(now, event, &mut self.events) {
                    self.fail(reason);
                }
                self.settle();
            }
            // The results of operations that were still in progress no longer matter.
            JournalPhase::Stopped | JournalPhase::Failed => {}
        }
    }

    fn fail(&mut self, reason: FatalReason) {
        tracing::error!(%reason, "journal failed");
        self.phase = JournalPhase::Failed;
        self.events.push_back(JournalEvent::Fatal(reason));
    }

    /// Reports `JournalEvent::Stopped` once the writer has finished after a call to [`Self::stop`].
    fn settle(&mut self) {
        if self.running().is_some_and(|writer| writer.is_stopped()) {
            self.phase = JournalPhase::Stopped;
            self.events.push_back(JournalEvent::Stopped);
        }
    }

    /// Handles the deadline that `poll_timeout` returned. `poll_op` then returns the disk operations that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        if let Some(writer) = self.running() {
            writer.handle_timeout(now);
        }
    }

    /// Returns the time at which `handle_timeout` must be called.
    /// Calls to `poll_op` may change this deadline.
    pub fn poll_timeout(&self) -> Option<Instant> {
        match (&self.phase, &self.writer) {
            (JournalPhase::Running, Some(writer)) => writer.poll_timeout(),
            _ => None,
        }
    }

    /// Returns the sequence number of the last replayed write that is known to be durable, or 0 after recovery.
    ///
    /// All earlier writes are durable too. Later writes may exist only in the page cache, so a power failure can still
    /// lose them.
    pub fn replayed_durably(&self) -> u64 {
        match &self.phase {
            JournalPhase::Recovering(recovery) => recovery.confirmed(),
            JournalPhase::Running | JournalPhase::Stopped | JournalPhase::Failed => 0,
        }
    }

    /// Pauses or resumes recovery. A paused recovery issues no disk operations, so that the caller can process the
    /// entries replayed so far.
    pub fn pause_replay(&mut self, pause: bool) {
        self.is_replay_paused = pause;
    }

    /// Returns the next disk operation. This call groups the pending appends into one write (group commit).
    ///
    /// After each round of inputs, first drain `poll_event`, then drain this method. Recovery waits until all events
    /// are drained, which bounds the event queue.
    pub fn poll_op(&mut self, now: Instant) -> Option<DiskOp> {
        match &mut self.phase {
            JournalPhase::Recovering(recovery) if self.events.is_empty() && !self.is_replay_paused => {
                recovery.poll_op(&mut self.ops)
            }
            JournalPhase::Running => {
                let writer = self.writer.as_deref_mut().expect("a running journal has a writer");
                writer.poll_op(now, &mut self.ops)
            }
            JournalPhase::Recovering(_) | JournalPhase::Stopped | JournalPhase::Failed => None,
        }
    }

    /// Returns the next event. Events come in the order in which they happened.
    pub fn poll_event(&mut self) -> Option<JournalEvent> {
        self.events.pop_front()
    }

    /// Appends a copy of one whole, validated record batch, and sets the copy's base offset to `base` and its leader
    /// epoch to `epoch`. No later step copies the bytes again.
    ///
    /// # Errors
    /// [`AppendRefused`] says why nothing was appended.
    ///
    /// # Panics
    /// Panics if `batch` is shorter than a batch header, or longer than both `batch_bytes_max` and what replicas copy.
    pub fn append(
        &mut self,
        now: Instant,
        partition: PartitionId,
        base: Offset,
        epoch: LeaderEpoch,
        batch: &[u8],
        urgency: Urgency,
    ) -> Result<AppendedBatch, AppendRefused> {
        let bytes_max = self.config.batch_bytes_max.max(COPIED_BYTES_MAX as usize);
        assert!(batch.len() <= bytes_max, "the largest batch was configured");
        match self.running() {
            Some(writer) => writer.append(now, partition, base, epoch, batch, urgency),
            None => Err(AppendRefused::NotReady),
        }
    }

    /// Appends a [`Note`], which records a truncation, a new log start or the deletion of a partition's log.
    ///
    /// # Errors
    /// [`AppendRefused`] says why nothing was appended.
    pub fn note(
        &mut self,
        now: Instant,
        partition: PartitionId,
        note: Note,
        urgency: Urgency,
    ) -> Result<AppendedNote, AppendRefused> {
        match self.running() {
            Some(writer) => writer.note(now, partition, note, urgency),
            None => Err(AppendRefused::NotReady),
        }
    }

    /// Appends a [`Mark`]. Marks leave the last room on a full disk to notes. Commits wait for [`Mark::Joined`], so that
    /// is taken for as long as a batch would be.
    pub(super) fn mark(
        &mut self,
        now: Instant,
        partition: PartitionId,
        mark: Mark,
        urgency: Urgency,
    ) -> Result<AppendedNote, AppendRefused> {
        let has_room = |writer: &JournalWriter| matches!(mark, Mark::Joined(_)) && writer.has_room_for_mark();
        if self.cannot_grow() && !self.writer.as_deref().is_some_and(has_room) {
            return Err(AppendRefused::Full);
        }
        self.note(now, partition, chunk::note_of(mark), urgency)
    }

    /// Writes an empty chunk if the journal has a file but no chunk. Only then can a checkpoint name that file.
    pub(super) fn begin_file(&mut self, now: Instant) {
        self.writer.iter_mut().for_each(|writer| writer.begin_file(now));
    }

    /// Continues in the next file, with an empty chunk, unless that would have to wait for the disk. Once the marker is
    /// flushed, a checkpoint needs no earlier file.
    pub(super) fn roll_file(&mut self, now: Instant) -> Option<Marker> {
        self.writer.as_mut()?.roll_file(now)
    }

    /// Returns where recovery must start in order to replay everything from `lsn` on. Returns `None` until the journal
    /// is recovered.
    ///
    /// This is normally the start of the file that holds `lsn`. If nothing in that file is durable yet, an earlier
    /// position is returned, because a crash could leave the file empty.
    pub fn resume_from(&self, lsn: Lsn) -> Option<ReplayStart> {
        Some(self.writer.as_ref()?.resume_from(lsn))
    }

    /// Returns where the stopped journal ends, or `None` if the journal has not stopped yet.
    ///
    /// The result is the file position and the sequence number of the next journal write. The final checkpoint stores
    /// both as [`ReplayStart::Clean`], so that the next run can continue there.
    pub fn end(&self) -> Option<(LogPosition, u64)> {
        self.writer.as_ref()?.end()
    }

    /// Releases the files before `resume` for reuse. `resume` comes from [`Journal::resume_from`] or [`Journal::end`],
    /// and must already be recorded in a durable checkpoint.
    pub fn release(&mut self, resume: ReplayStart) {
        if let Some(writer) = &mut self.writer {
            writer.release(resume);
        }
    }

    /// Returns the size in bytes of the part of the journal that recovery still needs. The part begins at a file's
    /// start, and ends after the last entry.
    pub fn live_bytes(&self) -> u64 {
        self.writer.as_ref().map_or(0, |writer| writer.live_bytes())
    }

    /// Returns the journal's current end. Existing entries have positions `<=` the result, and future entries have
    /// greater positions.
    pub fn last_lsn(&self) -> Lsn {
        match (&self.phase, &self.writer) {
            (JournalPhase::Recovering(recovery), _) => recovery.last_lsn(),
            (_, Some(writer)) => writer.last_lsn(),
            _ => Lsn::ZERO,
        }
    }

    /// Returns the journal's id, a number drawn at random when the journal was created. Returns 0 until
    /// the journal is recovered.
    pub fn journal_id(&self) -> u64 {
        self.writer.as_ref().map_or(0, |writer| writer.journal_id())
    }

    /// Returns the journal's incarnation, a number that identifies this run. Every earlier run that wrote to the
    /// journal had a lower number. Returns 0 until the journal is recovered.
    pub fn incarnation(&self) -> u64 {
        self.writer.as_ref().map_or(0, |writer| writer.incarnation())
    }

    /// Returns the journal's statistics, which are all zero until it is recovered.
    pub fn stats(&self) -> JournalStats {
        self.writer.as_ref().map_or_else(JournalStats::default, |writer| writer.stats())
    }

    pub(super) fn is_creating_file(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.files.is_creating())
    }

    /// Whether the last entry has only extended a chunk that is not due yet.
    #[inline]
    pub(super) fn is_collecting(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.is_collecting())
    }

    pub(crate) fn waits_for_file(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.waits_for_file())
    }

    /// Whether the caller should slow down producers because the journal's writes lag behind. The possible causes are:
    /// - Too many bytes are unflushed.
    /// - The disk is full.
    /// - A write is waiting for a new journal file.
    ///
    /// To slow them down, hold back the acknowledgements of [`Urgency::Lazy`] appends until
    /// [`JournalEvent::BacklogCleared`]. Other appends already wait for the disk.
    pub fn over_backlog(&self) -> bool {
        match (&self.phase, &self.writer) {
            (JournalPhase::Running, Some(writer)) => writer.over_backlog(),
            _ => false,
        }
    }

    /// Whether a batch of `len` bytes would be refused because the unflushed backlog is too large.
    pub(super) fn is_overloaded(&self, len: usize) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.is_overloaded(chunk::ENTRY_HEADER_BYTES + len))
    }

    /// Whether a batch of `len` bytes would be refused until the file exists that earlier entries wait for.
    pub(super) fn outruns_files(&self, len: usize) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.outruns_files(chunk::ENTRY_HEADER_BYTES + len))
    }

    pub(super) fn flush_soon(&mut self) {
        self.running().into_iter().for_each(JournalWriter::flush_soon);
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.lacks_space())
    }

    /// Whether the last attempt to create a journal file failed. If so, the journal is refusing entries or soon will.
    pub fn cannot_grow(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.cannot_grow())
    }

    /// Whether a write has found no room, and waits to be repeated.
    pub(super) fn is_write_refused(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.is_write_refused())
    }

    /// Whether a note is not flushed yet, or was refused behind entries that are not.
    pub(super) fn has_waiting_note(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.has_waiting_note())
    }

    /// Returns the next journal file that has become full, with the position of each write in the file.
    ///
    /// These positions are tracked only in memory. A file whose first write happened before the last restart is
    /// therefore never returned.
    pub(super) fn poll_full_file(&mut self) -> Option<FilledFile> {
        self.running()?.take_full_file()
    }

    /// Returns where the entry that was just appended lies in its chunk.
    pub(super) fn last_place(&self) -> chunk::EntryPlace {
        self.writer.as_ref().and_then(|writer| writer.last_place()).expect("an append leaves its chunk open")
    }

    /// Tells the journal whether its full files are currently being *adopted*, that is, hard-linked as segments.
    ///
    /// An adopted file cannot be recycled, so the journal must create a new file in its place. To create files fast
    /// enough, the journal skips zero-filling while `is_adopting` is set.
    pub(super) fn set_adopting(&mut self, is_adopting: bool) {
        if let Some(writer) = self.running() {
            writer.files.is_adopting = is_adopting;
        }
    }

    /// Tells the journal whether the disk is short of space. If so, it keeps no more files than it needs.
    pub(super) fn set_lean(&mut self, now: Instant, is_lean: bool) {
        let Some(writer) = self.running() else { return };
        writer.files.is_lean = is_lean;
        // While producers are refused, the current file would hardly ever fill.
        if is_lean && writer.files.awaiting_header() > 1 {
            writer.roll_file(now);
        }
    }

    /// Returns the numbers of all files that the journal has, including the spares.
    pub(super) fn file_numbers(&self) -> impl Iterator<Item = FileNo> {
        self.writer.iter().flat_map(|writer| writer.files.numbers())
    }

    /// Records that a full journal file is about to become a segment, through a hard link. The journal later unlinks
    /// the file instead of recycling it.
    pub(super) fn mark_adopted(&mut self, file: FileNo) {
        self.writer.as_mut().expect("a full file has a writer").files.mark_adopted(file);
    }

    /// Checks whether the journal can recycle a segment file that its partition no longer needs. Only a segment that
    /// began as one of this journal's files qualifies.
    ///
    /// `sector` is the file's first sector. Returns the file's original number, or `None` if the journal cannot use the
    /// file.
    pub(super) fn wants_back(&mut self, sector: &[u8]) -> Option<FileNo> {
        let (header, writer) = (chunk::FileHeader::parse(sector).ok()?, self.running()?);
        (header.journal == writer.journal_id() && writer.files.wants_back(header.file)).then_some(header.file)
    }

    /// Adds `file` to the recycling pool. The file is a former journal file that a partition used as a segment and no
    /// longer needs.
    pub(super) fn take_back(&mut self, file: FileNo) {
        if let Some(writer) = self.running() {
            writer.files.take_back(file);
        }
    }

    /// Stops accepting entries and makes the appended ones durable. [`JournalEvent::Stopped`]
    /// reports that this is done.
    pub fn stop(&mut self) {
        match &self.phase {
            JournalPhase::Recovering(_) => {
                self.phase = JournalPhase::Stopped;
                self.events.push_back(JournalEvent::Stopped);
            }
            JournalPhase::Running => {
                self.writer.as_deref_mut().expect("a running journal has a writer").stop();
                self.settle();
            }
            JournalPhase::Stopped | JournalPhase::Failed => {}
        }
    }
}
