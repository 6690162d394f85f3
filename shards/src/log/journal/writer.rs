//! The writer of a running journal: packs entries into chunks, commits chunks in groups, and preallocates files. A
//! *chunk* is a run of entries that goes to disk in one write.
//!
//! A chunk passes through the states open, sealed, writing, written, syncing and durable. If its write includes a sync,
//! the chunk goes from writing straight to durable.
//!
//! # Group commit
//!
//! A group consists of the unflushed chunks up to the last chunk whose flush was requested. Its size is limited to
//! about `GROUP_CHUNKS` full chunks. If the open chunk belongs to the group, that chunk is sealed. One group is
//! committed at a time. Later entries wait for the next group, so groups grow with the load and no entry waits forever.
//!
//! Normally a group's chunks are written first, and then one sync per file makes them durable. If only one write
//! remains to be issued when the group forms, that write includes its own sync. Earlier writes still need the separate
//! sync.
//!
//! Several disk operations can be in flight, so chunks may become durable out of order. The writer still reports the
//! chunks as flushed in order.
//!
//! # Lazy entries
//!
//! No caller waits for the flush of an [`Urgency::Lazy`] entry. Such entries are written without a sync once they add
//! up to [`LAZY_WRITE_BYTES`]. Their flush is requested as soon as one of these is true:
//! - The oldest entry has waited for `flush_interval`.
//! - The unflushed bytes exceed the size limit of a group.
//! - The unflushed bytes exceed `backlog_bytes_max`.
//!
//! # After a restart
//!
//! The first chunk after a restart is empty and is called the *barrier*. No other chunk is written until the barrier is
//! durable; `recovery/` explains why. The barrier is deferred until the first append, so a run without appends does
//! not write a barrier.
//!
//! # Full disk
//!
//! Batches are accepted for at most one file that does not exist yet. If the disk refuses it, no checkpoint or deletion
//! ends until they are written, and the node's reserve has the room of only one ordinary file.
//!
//! On a copy-on-write file system, even an overwrite can fail because the disk is full. The write is then retried at
//! the same position every second, and appends are refused until the write succeeds. Meanwhile the chunk is missing or
//! torn on disk, as after a crash. That is safe, because neither this chunk nor any later chunk was reported flushed.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{BufMut, Bytes};

use super::ReplayStart;
use super::block::BlockPool;
use super::chunk::{
    CHUNK_HEADER_BYTES, ChunkHeader, ENTRY_HEADER_BYTES, EntryPlace, FileHeader, NOTE_BYTES, close_batch,
    put_batch_header, put_note, sectors,
};
use super::chunk_ranges::{ChunkRanges, FilledFile};
use super::files::JournalFiles;
use super::pending::{ChunkState, OpenChunk, SealedChunk};
use super::recovery::RecoveredJournal;
use super::{
    AppendRefused, AppendedBatch, AppendedNote, JournalConfig, JournalEvent, LogPosition, Marker,
    OVERLOAD_FACTOR, OpCounter, Urgency,
};
use crate::batch;
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FileNo, OpNo, SECTOR};
use crate::log::{FatalReason, Lsn, Note};
use crate::spares;
use crate::stats::JournalStats;
use crate::time::Instant;

/// Number of buffered bytes at which the writer starts a disk write even though no flush was requested. This applies to
/// [`Urgency::Lazy`] entries, for which no caller waits. A later sync makes the written entries durable.
const LAZY_WRITE_BYTES: usize = 256 * 1024;
/// A group commit holds about `GROUP_CHUNKS * chunk_bytes_max` bytes at most.
///
/// A larger group would stall producers longer. Throughput would not improve, because the next group's writes already
/// overlap with the current flush.
const GROUP_CHUNKS: usize = 8;
/// Journal space that is reserved for *notes*, in bytes. A note is an entry that truncates a log, advances its start or
/// deletes the log.
///
/// On a full disk, topic deletion and retention must write a note before they can free any space. So if the journal
/// cannot create another file, batches may not use this many bytes at the end of the last file.
const NOTE_RESERVE_BYTES: u64 = 256 * 1024;
/// Delay before retrying a write that failed because the disk was full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct JournalWriter {
    config: JournalConfig,
    journal: u64,
    incarnation: u64,
    pub files: JournalFiles,
    chunk_ranges: ChunkRanges,
    /// Where recovery must start if no current journal file holds durable data, as `(position, sequence number)`.
    /// Initially this is the writer's start position. A clean stop sets the field to the journal's end.
    begins: (LogPosition, u64),
    /// Whether there is damage before `begins`, which no later recovery should meet again.
    follows_damage: bool,
    /// The current write position in the journal:
    /// - While a chunk (one journal write) is still collecting entries, this is where that chunk begins.
    /// - Otherwise this is where the last chunk ends. The next chunk begins here if it fits into the file.
    ///
    /// Position 0 means that the file header has not been written yet.
    next: LogPosition,
    /// The sequence number that the next new chunk (journal write) will get.
    sequence: u64,
    blocks: BlockPool,
    open: Option<OpenChunk>,
    /// The chunks (journal writes) that accept no more entries but are not yet reported as durable. Their sequence
    /// numbers are consecutive.
    chunks: VecDeque<SealedChunk>,
    /// Number of chunks at the front of `chunks` whose writes have been issued.
    issued: usize,
    /// When to retry a write that failed because the disk was full; `None` while there is space.
    disk_full_retry_at: Option<Instant>,
    /// The disk writes in flight, as `(operation id, sequence number of the chunk being written)`.
    writing: Vec<(OpNo, u64)>,
    syncing: Option<(OpNo, FileNo)>,
    /// Sequence number of the last chunk (journal write) that was reported durable. All earlier chunks are durable too.
    flushed: u64,
    /// Sequence number of the last journal write in the current group commit; `None` between group commits.
    group: Option<u64>,
    /// Sequence number of the newest journal write whose flush was requested. `self.group` never exceeds it.
    /// `self.flushed` may, because a sync also covers later writes that have completed.
    wanted: u64,
    /// Sequence number of the newest chunk when a note was last appended or refused.
    noted: u64,
    unflushed_bytes: usize,
    over_backlog: bool,
    refused_as_full: bool,
    stop: JournalShutdown,
    /// Whether the newest entries still need a later journal write, whose header records that they were flushed.
    /// Without that record, recovery would mistake corruption of these entries for a torn write.
    unconfirmed: bool,
    /// Whether the *barrier*, an empty first write after recovery, still has to be created. The barrier carries this
    /// run's number, so a later replay rejects any stale data from older runs that follows the barrier.
    barrier_due: bool,
    /// Sequence number of the *barrier*, the empty journal write that comes first after recovery. No later write is
    /// issued until the barrier is durable.
    barrier: u64,
    stats: JournalStats,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JournalShutdown {
    No,
    /// The appended entries are being flushed.
    Draining,
    /// The final chunk is being written. It is empty; its header tells recovery that all earlier chunks are durable.
    Closing,
    Done,
}

impl JournalWriter {
    pub fn new(config: JournalConfig, recovered: RecoveredJournal) -> Self {
        let flushed = recovered.next_sequence - 1;
        Self {
            config,
            journal: recovered.journal,
            incarnation: recovered.incarnation,
            files: JournalFiles::new(&config, recovered.files, recovered.end, flushed),
            chunk_ranges: ChunkRanges::default(),
            begins: (recovered.end, recovered.next_sequence),
            follows_damage: recovered.report.cut.is_some_and(|cut| cut.damaged),
            next: recovered.end,
            sequence: recovered.next_sequence,
            blocks: BlockPool::default(),
            open: None,
            chunks: VecDeque::new(),
            issued: 0,
            disk_full_retry_at: None,
            writing: Vec::new(),
            syncing: None,
            flushed,
            group: None,
            wanted: flushed,
            noted: flushed,
            unflushed_bytes: 0,
            over_backlog: false,
            refused_as_full: false,
            stop: JournalShutdown::No,
            unconfirmed: recovered.unconfirmed,
            barrier_due: recovered.needs_barrier,
            barrier: flushed,
            stats: JournalStats::default(),
        }
    }

    pub fn append(
        &mut self,
        now: Instant,
        partition: PartitionId,
        base: Offset,
        epoch: LeaderEpoch,
        batch: &[u8],
        urgency: Urgency,
    ) -> Result<AppendedBatch, AppendRefused> {
        let need = ENTRY_HEADER_BYTES + batch.len();
        if self.outruns_files(need) {
            return Err(AppendRefused::Overloaded);
        }
        let before = self.open_for(now, need, self.note_reserve())?;
        let block = self.blocks.current();
        let len = u32::try_from(batch.len()).expect("a batch fits a file, whose sectors fit 32 bits");
        put_batch_header(block, before, partition, len);
        batch::put_patched(block, batch, base, epoch);
        let crc = close_batch(block);
        let entry = block.split().freeze();
        let bytes = entry.slice(ENTRY_HEADER_BYTES..);
        let lsn = self.add(entry, crc, urgency);
        Ok(AppendedBatch { bytes, marker: Marker(lsn.chunk), lsn })
    }

    fn note_reserve(&self) -> u64 {
        NOTE_RESERVE_BYTES.min(self.config.file_bytes / 8)
    }

    /// Whether the files that exist can take a mark beside the reserve for notes.
    pub fn has_room_for_mark(&self) -> bool {
        let fits = self.open.as_ref().is_some_and(|open| open.len + NOTE_BYTES <= open.len_max);
        self.has_file_space(fits, NOTE_BYTES, self.note_reserve())
    }

    pub fn last_place(&self) -> Option<EntryPlace> {
        self.open.as_ref().map(|open| open.last_place)
    }

    pub fn note(
        &mut self,
        now: Instant,
        partition: PartitionId,
        note: Note,
        urgency: Urgency,
    ) -> Result<AppendedNote, AppendRefused> {
        let opened = self.open_for(now, NOTE_BYTES, 0);
        self.noted = self.sequence - 1;
        let before = opened?;
        let block = self.blocks.current();
        let crc = put_note(block, before, partition, note);
        let entry = block.split().freeze();
        let lsn = self.add(entry, crc, urgency);
        Ok(AppendedNote { marker: Marker(lsn.chunk), lsn })
    }

    /// Makes room in the write buffer for an entry of `need` bytes, or refuses the append. If the journal cannot create
    /// another file, the entry must leave `kept` bytes of file space free.
    ///
    /// Returns the entry's CRC seed: the previous entry's CRC, or a fresh seed for the first entry of a write.
    fn open_for(&mut self, now: Instant, need: usize, kept: u64) -> Result<u32, AppendRefused> {
        if self.stop != JournalShutdown::No {
            return Err(AppendRefused::NotReady);
        }
        if self.is_overloaded(need) {
            return Err(AppendRefused::Overloaded);
        }
        self.make_room(now, need, kept)?;
        Ok(self.open.as_ref().expect("room was made in it").last_crc)
    }

    /// Adds `entry` to the chunk (journal write) that is collecting entries, and returns the entry's journal position.
    ///
    /// A chunk is written from one contiguous buffer. `entry` must therefore be the next slice of that buffer.
    fn add(&mut self, entry: Bytes, crc: u32, urgency: Urgency) -> Lsn {
        let open = self.open.as_mut().expect("room was made in it");
        let need = entry.len();
        let lsn = Lsn { chunk: open.sequence, entry: open.entries };
        open.parts.push(entry);
        open.last_place = EntryPlace { at: open.len as u32, crc_before: open.last_crc };
        open.last_crc = crc;
        open.len += need;
        open.entries += 1;
        self.unflushed_bytes += need;
        self.over_backlog |= self.unflushed_bytes > self.config.backlog_bytes_max;
        if urgency == Urgency::Sync || self.over_backlog || self.unflushed_bytes > self.group_bytes() {
            self.wanted = lsn.chunk;
        }
        lsn
    }

    /// Ensures that the open chunk has room for `need` more bytes. If they do not fit, seals the chunk and opens
    /// another.
    fn make_room(&mut self, now: Instant, need: usize, kept: u64) -> Result<(), AppendRefused> {
        let fits = self.open.as_ref().is_some_and(|open| open.len + need <= open.len_max);
        // A file that is still being created is waited for. If it could not be created, the append is refused.
        if self.disk_full_retry_at.is_some()
            || (self.files.has_creation_failed() && !self.has_file_space(fits, need, kept))
        {
            self.refused_as_full = true;
            return Err(AppendRefused::Full);
        }
        if !fits {
            self.end_chunk(now);
            self.open_chunk(now, need);
        }
        Ok(())
    }

    /// Seals the open chunk, or the barrier if that is due.
    fn end_chunk(&mut self, now: Instant) {
        self.seal();
        if std::mem::take(&mut self.barrier_due) {
            self.barrier = self.sequence;
            self.wanted = self.sequence;
            self.open_chunk(now, 0);
            self.seal();
        }
    }

    /// See [`super::Journal::begin_file`].
    pub fn begin_file(&mut self, now: Instant) {
        if self.stop == JournalShutdown::No && self.sequence == 1 && self.files.is_ready(self.next.file) {
            self.barrier_due = false;
            (self.barrier, self.wanted) = (self.sequence, self.sequence);
            self.open_chunk(now, 0);
            self.seal();
        }
    }

    /// See [`super::Journal::roll_file`].
    pub fn roll_file(&mut self, now: Instant) -> Option<Marker> {
        let is_ready = self.files.is_ready(FileNo(self.next.file.0 + 1)) && !self.cannot_grow();
        if self.stop != JournalShutdown::No
            || self.disk_full_retry_at.is_some()
            || self.next.position == 0
            || !is_ready
        {
            return None;
        }
        self.end_chunk(now);
        self.next = LogPosition { file: FileNo(self.next.file.0 + 1), position: 0 };
        self.wanted = self.sequence;
        self.open_chunk(now, 0);
        self.seal();
        Some(Marker(self.wanted))
    }

    /// Whether the existing journal files have space for a new entry.
    ///
    /// - `fits`: whether the entry joins the write that is being assembled, instead of starting a new write.
    /// - `need`: the entry's size in bytes.
    /// - `kept`: bytes to leave free in the newest file.
    fn has_file_space(&self, fits: bool, need: usize, kept: u64) -> bool {
        let (at, len) = match &self.open {
            Some(open) if fits => (open.at, open.len + need),
            _ => (self.place(CHUNK_HEADER_BYTES + need), CHUNK_HEADER_BYTES + need),
        };
        let end = at.position + sectors(len) as u64;
        self.files.is_ready(at.file)
            && end + if at.position == 0 { SECTOR as u64 } else { 0 } <= self.files.size_of(at.file)
            && (self.files.is_ready(FileNo(at.file.0 + 1)) || end + kept <= self.files.size_of(at.file))
    }

    /// Returns where a new chunk of `len` bytes would be written. It goes after the last chunk if that file has room,
    /// and otherwise at position 0 of the next file. A write at position 0 begins with the file header.
    fn place(&self, len: usize) -> LogPosition {
        let mut at = self.next;
        if let Some(open) = &self.open {
            at = LogPosition { file: open.at.file, position: open.at.position + sectors(open.len) as u64 };
        }
        if at.position > 0 && at.position + sectors(len) as u64 > self.files.size_of(at.file) {
            at = LogPosition { file: FileNo(at.file.0 + 1), position: 0 };
        }
        at
    }

    /// Opens a chunk with room for `need` bytes of entries.
    fn open_chunk(&mut self, now: Instant, need: usize) {
        assert!(self.open.is_none(), "the chunk before was sealed");
        let place = self.place(CHUNK_HEADER_BYTES + need);
        let lead = if place.position == 0 { SECTOR } else { 0 };
        let at = LogPosition { file: place.file, position: place.position + lead as u64 };
        let len_min = sectors(CHUNK_HEADER_BYTES + need);
        if lead > 0 {
            self.files.enlarge(at.file, (lead + len_min) as u64);
        }
        let left = usize::try_from(self.files.size_of(at.file) - at.position).unwrap_or(usize::MAX);
        let len_max = self.config.chunk_bytes_max.max(len_min).min(left / SECTOR * SECTOR);
        let len_max = self.blocks.begin(lead + len_min, lead + len_max) - lead;
        let block = self.blocks.current();
        let mut parts = spares::list();
        if lead > 0 {
            let header = FileHeader {
                shard: self.config.shard,
                journal: self.journal,
                file: at.file,
                oldest: self.files.oldest(),
                first: self.sequence,
                incarnation: self.incarnation,
            };
            self.files.begin(at.file, self.sequence);
            header.put(block);
            parts.push(block.split().freeze());
        }
        block.put_bytes(0, CHUNK_HEADER_BYTES);
        let header = block.split();
        parts.push(Bytes::new());
        self.open = Some(OpenChunk {
            sequence: self.sequence,
            at,
            len: CHUNK_HEADER_BYTES,
            len_max,
            header,
            parts,
            entries: 0,
            last_crc: ChunkHeader::seed(self.incarnation, self.sequence),
            last_place: EntryPlace::default(),
            zeros: 0,
            since: now,
        });
        self.next = at;
        self.sequence += 1;
    }

    /// Closes the open chunk, if there is one, and queues it for writing.
    fn seal(&mut self) {
        let Some(mut open) = self.open.take() else {
            return;
        };
        let payload = open.len - CHUNK_HEADER_BYTES;
        let header = ChunkHeader {
            payload_len: u32::try_from(payload).expect("a chunk fits a file, whose sectors fit 32 bits"),
            entries: open.entries,
            last_crc: open.last_crc,
            position: open.at.position,
            journal: self.journal,
            incarnation: self.incarnation,
            sequence: open.sequence,
            flushed: self.flushed,
            file: open.at.file,
        };
        header.write(open.header.first_chunk_mut().expect("it was split off at this length"));
        let header_part = usize::from(open.parts.len() > 1 + open.entries as usize);
        open.parts[header_part] = open.header.freeze();
        let padding = sectors(open.len) - open.len + open.zeros;
        if padding > 0 {
            let block = self.blocks.current();
            block.put_bytes(0, padding);
            open.parts.push(block.split().freeze());
        }
        let lead = if header_part > 0 { SECTOR } else { 0 };
        self.next = LogPosition { file: open.at.file, position: open.at.position + sectors(open.len) as u64 };
        self.chunk_ranges.on_sealed(open.sequence, open.at, self.next.position);
        self.chunks.push_back(SealedChunk {
            sequence: open.sequence,
            file: open.at.file,
            position: open.at.position - lead as u64,
            bytes: payload,
            len: lead + sectors(open.len) + open.zeros,
            since: open.since,
            state: ChunkState::Sealed { parts: open.parts, sync: false },
        });
        let confirms_all = self.flushed + 1 == open.sequence;
        self.unconfirmed = open.entries > 0 || (self.unconfirmed && !confirms_all);
    }

    pub fn poll_op(&mut self, now: Instant, ops: &mut OpCounter) -> Option<DiskOp> {
        self.handle_timeout(now);
        self.form_group();
        self.seal_lazy();
        self.next_write(now, ops)
            .or_else(|| self.next_sync(ops))
            .or_else(|| self.files.next_op(now, self.missing_file(), ops))
    }

    fn group_bytes(&self) -> usize {
        GROUP_CHUNKS * self.config.chunk_bytes_max
    }

    /// Returns the sequence number of the journal write at which the unflushed data reaches the size `bytes`. Returns
    /// `u64::MAX` if the queued writes total less.
    fn last_within(&self, bytes: usize) -> u64 {
        let mut sum = 0;
        let last = self.chunks.iter().find(|chunk| {
            sum += chunk.bytes;
            sum >= bytes
        });
        last.map_or(u64::MAX, |chunk| chunk.sequence)
    }

    fn form_group(&mut self) {
        if self.group.is_some() || self.wanted <= self.flushed {
            return;
        }
        // Chunks that the barrier holds back cannot be in one group with it.
        let group = if self.flushed < self.barrier {
            self.barrier
        } else {
            self.wanted.min(self.last_within(self.group_bytes()))
        };
        if self.open.as_ref().is_some_and(|open| open.sequence <= group) {
            self.seal();
        }
        self.group = Some(group);
        let mut unwritten = self.chunks.iter_mut().skip(self.issued).take_while(|c| c.sequence <= group);
        if let (Some(SealedChunk { state: ChunkState::Sealed { sync, .. }, .. }), None) =
            (unwritten.next(), unwritten.next())
        {
            *sync = true;
        }
    }

    pub fn is_collecting(&self) -> bool {
        self.open.as_ref().is_some_and(|open| {
            open.entries > 1 && open.sequence > self.wanted && open.len < LAZY_WRITE_BYTES
        })
    }

    fn seal_lazy(&mut self) {
        let is_worth_it = self
            .open
            .as_ref()
            .is_some_and(|open| open.sequence > self.wanted && open.len >= LAZY_WRITE_BYTES);
        let is_free =
            self.issued == self.chunks.len() && self.writing.len() < self.config.writes_in_flight_max;
        if is_worth_it && is_free {
            self.seal();
        }
    }

    fn next_write(&mut self, now: Instant, ops: &mut OpCounter) -> Option<DiskOp> {
        // After a write found no space, a single write tests whether there is space again.
        let writes_max = if self.disk_full_retry_at.is_some() { 1 } else { self.config.writes_in_flight_max };
        if self.writing.len() >= writes_max || self.disk_full_retry_at.is_some_and(|at| now < at) {
            return None;
        }
        // Chunks after one that found no space may have been given to the disk already.
        let is_given = |chunk: &SealedChunk| !matches!(chunk.state, ChunkState::Sealed { .. });
        while self.chunks.get(self.issued).is_some_and(is_given) {
            self.issued += 1;
        }
        if self.chunks.get(self.issued)?.sequence > self.last_within(2 * self.group_bytes()) {
            return None;
        }
        let chunk = &mut self.chunks[self.issued];
        let is_held = chunk.sequence > self.barrier && self.flushed < self.barrier;
        if is_held || !self.files.is_ready(chunk.file) {
            return None;
        }
        let ChunkState::Sealed { parts, sync } = &mut chunk.state else {
            unreachable!("those that were given to the disk were passed over");
        };
        let (parts, sync) = (std::mem::take(parts), *sync);
        chunk.state = ChunkState::Writing { sync };
        let op = ops.next();
        self.writing.push((op, chunk.sequence));
        self.issued += 1;
        Some(DiskOp::Write { op, file: chunk.file, position: chunk.position, parts, sync })
    }

    /// Returns the next sync operation of the current group commit. The group's files are synced one at a time, oldest
    /// first. Returns `None` while the file to be synced still has unfinished writes from this group.
    fn next_sync(&mut self, ops: &mut OpCounter) -> Option<DiskOp> {
        let group = self.group?;
        if self.syncing.is_some() {
            return None;
        }
        let of_group = || self.chunks.iter().take_while(|c| c.sequence <= group);
        let file = of_group().find(|c| matches!(c.state, ChunkState::Written))?.file;
        let is_full = self.disk_full_retry_at.is_some();
        let is_incomplete = of_group().filter(|c| c.file == file).any(|c| match c.state {
            ChunkState::Writing { sync } => !sync,
            // While the disk is full, written chunks are synced without waiting for the sealed ones.
            ChunkState::Sealed { sync, .. } => !sync && !is_full,
            _ => false,
        });
        if is_incomplete {
            return None;
        }
        for chunk in
            self.chunks.iter_mut().filter(|c| c.file == file && matches!(c.state, ChunkState::Written))
        {
            chunk.state = ChunkState::Syncing;
        }
        let op = ops.next();
        self.syncing = Some((op, file));
        Some(DiskOp::Sync { op, file: FileName::Journal(file) })
    }

    /// Returns the lowest-numbered journal file that is needed but not created yet. A file is needed if buffered
    /// entries are assigned to it, or if it is due for preallocation.
    fn missing_file(&self) -> Option<FileNo> {
        let waiting = self.chunks.get(self.issued).map(|c| c.file);
        let first = waiting.unwrap_or(self.next.file).0;
        let last = match self.stop {
            JournalShutdown::No => self.next.file.0 + self.files.ahead(),
            // While stopping, only files that appended chunks need are created.
            _ => waiting?.0,
        };
        (first..=last).map(FileNo).find(|&file| !self.files.is_ready(file))
    }

    pub fn handle(
        &mut self,
        now: Instant,
        event: DiskEvent,
        events: &mut VecDeque<JournalEvent>,
    ) -> Result<(), FatalReason> {
        let was_over_backlog = self.over_backlog();
        match event {
            DiskEvent::Written { op, result } => self.on_written(now, op, result, events)?,
            DiskEvent::Unwritten { op, parts } => self.on_unwritten(now, op, parts),
            DiskEvent::Synced { op, result } => self.on_synced(op, result, events)?,
            DiskEvent::Prepared { op, result } => self.on_prepared(now, op, result, events)?,
            DiskEvent::Done { op, result } => self.files.on_removed(op, result),
            // The results of recovery's operations may arrive late. Nothing waits for them.
            _ => {}
        }
        // Only disk events end a backlog, so a caller that waits for its end is always notified here.
        if was_over_backlog && !self.over_backlog() {
            events.push_back(JournalEvent::BacklogCleared);
        }
        Ok(())
    }

    /// Removes the write `op` from `writing` and returns the index of its chunk in `chunks`.
    fn take_writing(&mut self, op: OpNo) -> usize {
        let at =
            self.writing.iter().position(|&(writing, _)| writing == op).expect("each write is answered once");
        let (_, sequence) = self.writing.swap_remove(at);
        let first = self.chunks.front().expect("a chunk that is being written is kept").sequence;
        usize::try_from(sequence - first).expect("chunks in memory are few")
    }

    fn on_unwritten(&mut self, now: Instant, op: OpNo, parts: Vec<Bytes>) {
        let at = self.take_writing(op);
        let chunk = &mut self.chunks[at];
        let ChunkState::Writing { sync } = chunk.state else {
            unreachable!("a chunk is written once at a time");
        };
        if self.disk_full_retry_at.is_none() {
            tracing::error!(
                file = %chunk.file,
                "disk full: no space left to write to the journal file; retrying every second"
            );
        }
        chunk.state = ChunkState::Sealed { parts, sync };
        self.issued = self.issued.min(at);
        self.disk_full_retry_at = Some(now + DISK_FULL_RETRY_DELAY);
    }

    fn on_written(
        &mut self,
        now: Instant,
        op: OpNo,
        result: Result<(), DiskError>,
        events: &mut VecDeque<JournalEvent>,
    ) -> Result<(), FatalReason> {
        let at = self.take_writing(op);
        let chunk = &mut self.chunks[at];
        result.map_err(|error| FatalReason::FlushFailed { file: chunk.file, error })?;
        self.stats.chunks_written += 1;
        self.stats.bytes_written += chunk.len as u64;
        let ChunkState::Writing { sync } = chunk.state else {
            unreachable!("a chunk is written once at a time");
        };
        chunk.state = if sync { ChunkState::Durable } else { ChunkState::Written };
        // Only a write that began after the failed one proves that there is space again.
        if self.disk_full_retry_at.take_if(|at| *at <= now).is_some() {
            self.report_room(events);
        }
        if sync {
            self.stats.syncs += 1;
            self.advance(events);
        }
        Ok(())
    }

    fn on_synced(
        &mut self,
        op: OpNo,
        result: Result<(), DiskError>,
        events: &mut VecDeque<JournalEvent>,
    ) -> Result<(), FatalReason> {
        let (syncing, file) = self.syncing.take().expect("each sync is answered once");
        assert_eq!(syncing, op, "one sync at a time");
        result.map_err(|error| FatalReason::FlushFailed { file, error })?;
        self.stats.syncs += 1;
        for chunk in self.chunks.iter_mut().filter(|c| matches!(c.state, ChunkState::Syncing)) {
            chunk.state = ChunkState::Durable;
        }
        self.advance(events);
        Ok(())
    }

    /// Reports the longest durable prefix of `chunks` as flushed.
    fn advance(&mut self, events: &mut VecDeque<JournalEvent>) {
        let before = self.flushed;
        while self.chunks.front().is_some_and(|c| matches!(c.state, ChunkState::Durable)) {
            let chunk = self.chunks.pop_front().expect("one is there");
            assert_eq!(chunk.sequence, self.flushed + 1, "chunks become durable without a gap");
            self.flushed = chunk.sequence;
            self.unflushed_bytes -= chunk.bytes;
            self.issued = self.issued.saturating_sub(1);
        }
        if self.flushed == before {
            return;
        }
        self.files.on_flushed(self.flushed);
        events.push_back(JournalEvent::Flushed { upto: Marker(self.flushed) });
        self.group = self.group.filter(|&group| group > self.flushed);
        // The backlog ends well below the limit, so that it does not hold and release answers in quick turns.
        let limit = self.config.backlog_bytes_max;
        if self.over_backlog && self.unflushed_bytes <= limit - self.group_bytes().min(limit / 2) {
            self.over_backlog = false;
        }
        self.advance_shutdown();
    }

    fn on_prepared(
        &mut self,
        now: Instant,
        op: OpNo,
        result: Result<(), DiskError>,
        events: &mut VecDeque<JournalEvent>,
    ) -> Result<(), FatalReason> {
        let made = result.is_ok();
        self.files.was_late = self.waits_for_file();
        self.files.on_created(now, op, result)?;
        if made && self.disk_full_retry_at.is_none() {
            self.report_room(events);
        }
        Ok(())
    }

    fn report_room(&mut self, events: &mut VecDeque<JournalEvent>) {
        if std::mem::take(&mut self.refused_as_full) {
            events.push_back(JournalEvent::Room);
        }
    }

    /// Returns the deadline for starting to flush the oldest unflushed entries. Returns `None` if there are none, or if
    /// their flush was already requested.
    fn flush_at(&self) -> Option<Instant> {
        let (sequence, since) = match (self.chunks.front(), &self.open) {
            (Some(chunk), _) => (chunk.sequence, chunk.since),
            (None, Some(open)) => (open.sequence, open.since),
            (None, None) => return None,
        };
        (sequence > self.wanted).then(|| since + self.config.flush_interval)
    }

    pub fn poll_timeout(&self) -> Option<Instant> {
        let make_at = self.missing_file().and_then(|file| self.files.next_create_retry(file));
        // While a write is in progress, its result decides what comes next.
        let disk_full_retry_at = self.disk_full_retry_at.filter(|_| self.writing.is_empty());
        [self.flush_at(), make_at, disk_full_retry_at].into_iter().flatten().min()
    }

    pub fn handle_timeout(&mut self, now: Instant) {
        if self.flush_at().is_some_and(|at| at <= now) {
            self.flush_soon();
        }
    }

    pub fn flush_soon(&mut self) {
        self.wanted = self.sequence - 1;
    }

    pub fn stop(&mut self) {
        if self.stop == JournalShutdown::No {
            self.stop = JournalShutdown::Draining;
            self.wanted = self.sequence - 1;
            self.advance_shutdown();
        }
    }

    fn advance_shutdown(&mut self) {
        if !self.is_drained() {
            return;
        }
        match self.stop {
            JournalShutdown::Draining => {
                // If there is no file for this chunk, the stop does not wait for one. Without the
                // chunk, recovery merely cannot distinguish the end of the log from a torn chunk.
                let place = self.place(CHUNK_HEADER_BYTES);
                if self.unconfirmed && self.files.is_ready(place.file) {
                    // No other chunk of this incarnation follows, so this one needs no barrier before it. After a
                    // clean stop, recovery looks at what follows this chunk, and reads nothing else if it finds zeros.
                    self.barrier_due = false;
                    let has_room = self.place(CHUNK_HEADER_BYTES + SECTOR) == place;
                    let zeros = if has_room { SECTOR } else { 0 };
                    self.open_chunk(Instant::ZERO, zeros);
                    self.open.as_mut().expect("it was opened").zeros = zeros;
                    self.wanted = self.sequence - 1;
                    self.stop = JournalShutdown::Closing;
                } else {
                    self.stop = JournalShutdown::Done;
                }
            }
            JournalShutdown::Closing => self.stop = JournalShutdown::Done,
            JournalShutdown::No | JournalShutdown::Done => {}
        }
    }

    pub fn resume_from(&self, lsn: Lsn) -> ReplayStart {
        let (end, sequence) = self.begins;
        let is_past = self.follows_damage && lsn >= Lsn { chunk: sequence - 1, entry: u32::MAX };
        match self.files.resume_from(lsn.chunk, self.flushed) {
            Some(from @ ReplayStart::From { file, .. }) if !is_past || file >= end.file => from,
            _ => ReplayStart::Clean { end, sequence },
        }
    }

    pub fn end(&self) -> Option<(LogPosition, u64)> {
        // This is not `place()`, since the next incarnation begins exactly here with an empty chunk, which may fit
        // where a larger one does not.
        self.is_stopped().then_some((self.next, self.sequence))
    }

    fn is_drained(&self) -> bool {
        self.open.is_none() && self.chunks.is_empty()
    }

    pub fn release(&mut self, resume: ReplayStart) {
        let file = match resume {
            ReplayStart::From { file, .. } => file,
            ReplayStart::Clean { end, sequence } => {
                self.begins = (end, sequence);
                end.file
            }
        };
        let first = self.chunks.front().map_or(self.next.file, |chunk| chunk.file);
        assert!(file <= first, "{file} is released, {first} is not durable");
        self.files.release(file);
        self.chunk_ranges.release(file);
    }

    pub fn take_full_file(&mut self) -> Option<FilledFile> {
        self.chunk_ranges.take_full(self.flushed)
    }

    pub fn live_bytes(&self) -> u64 {
        let end = match &self.open {
            Some(open) => LogPosition { position: open.at.position + open.len as u64, ..open.at },
            None => self.next,
        };
        self.files.live_bytes(end)
    }

    pub fn last_lsn(&self) -> Lsn {
        match &self.open {
            Some(open) if open.entries > 0 => Lsn { chunk: open.sequence, entry: open.entries - 1 },
            Some(open) => Lsn { chunk: open.sequence - 1, entry: u32::MAX },
            None => Lsn { chunk: self.sequence - 1, entry: u32::MAX },
        }
    }

    pub fn journal_id(&self) -> u64 {
        self.journal
    }

    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub fn is_stopped(&self) -> bool {
        self.stop == JournalShutdown::Done
    }

    pub fn over_backlog(&self) -> bool {
        // A file that is not made yet may find the disk full, and then its records could never be flushed.
        self.over_backlog || self.disk_full_retry_at.is_some() || self.waits_for_file()
    }

    pub fn is_overloaded(&self, need: usize) -> bool {
        let bytes_max = self.config.backlog_bytes_max.saturating_mul(OVERLOAD_FACTOR);
        // A huge batch may exceed the limit. It cannot wait for an empty backlog, because its own mark precedes it.
        self.unflushed_bytes + need.min(bytes_max / 4 * 3) > bytes_max
    }

    /// Whether a batch has to wait, because it would leave notes no room in the one file that is still being created.
    pub fn outruns_files(&self, need: usize) -> bool {
        let len = CHUNK_HEADER_BYTES + need + self.note_reserve() as usize;
        self.waits_for_file() && !self.cannot_grow() && self.place(len).file > self.next.file
    }

    pub fn lacks_space(&self) -> bool {
        self.disk_full_retry_at.is_some() || self.cannot_grow()
    }

    pub fn is_write_refused(&self) -> bool {
        self.disk_full_retry_at.is_some()
    }

    pub fn has_waiting_note(&self) -> bool {
        self.noted > self.flushed
    }

    pub fn cannot_grow(&self) -> bool {
        self.files.has_creation_failed()
    }

    /// Whether an unwritten chunk is waiting for its journal file to be created.
    pub fn waits_for_file(&self) -> bool {
        let unwritten = self.chunks.get(self.issued).map(|chunk| chunk.file);
        let first = unwritten.or_else(|| self.open.as_ref().map(|open| open.at.file));
        // Chunks lie in consecutive files, and the newest one in that of `next`.
        first.is_some_and(|first| (first.0..=self.next.file.0).any(|file| !self.files.is_ready(FileNo(file))))
    }

    pub fn stats(&self) -> JournalStats {
        JournalStats { files: self.files.count(), unflushed_bytes: self.unflushed_bytes as u64, ..self.stats }
    }
}
