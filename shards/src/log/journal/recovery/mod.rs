//! Journal recovery: finds where the log begins and ends in the journal files, and replays what lies between.
//!
//! This module does no I/O and reads no clock. Memory is bounded by one read of [`READ_BYTES`], or by one chunk if that
//! is larger.
//!
//! # Terms
//!
//! - A *chunk* is a group of journal entries that are written together. Each chunk has a sequence number.
//! - *The log* is the journal's series of valid chunks, not a partition's log.
//! - An *incarnation* is one run of the journal. Its number grows with each restart and is stored in every chunk.
//! - A *leftover* is a chunk that remains in a recycled file from the file's previous use. A recycled file gets a new
//!   number, so a leftover is recognized by the outdated file number in its header.
//! - An *orphan* is a chunk that a crash left after the end of the log. An orphan carries its file's current number.
//!
//! # Where the log begins
//!
//! - Without a checkpoint, the log begins at the first chunk of the oldest file that is still needed. Each file header
//!   has a field `oldest`, which names the oldest file needed when the header was written. Recovery takes the highest
//!   value. That file must exist: no file is recycled or removed until a durable header names a later file as `oldest`.
//! - With `ReplayStart::From`, the log begins at the first chunk of the file that the checkpoint references. This chunk
//!   was durable when the checkpoint was made.
//! - With `ReplayStart::Clean`, the log begins at the end position that the checkpoint recorded.
//!
//! Files before the log's first file are *spares*. Nothing in a spare is replayed.
//!
//! # Where the log ends
//!
//! Recovery accepts a chunk if all of this is true:
//! - The chunk is complete.
//! - Its sequence number directly follows that of the previous chunk.
//! - Its incarnation is not lower than that of the previous chunk.
//!
//! Recovery continues in the next file if that file begins with the expected chunk. The log ends at the first chunk
//! that fails the checks. Unless the journal is damaged, that chunk was never reported flushed. The chunk is dropped as
//! a whole.
//!
//! If zeros or a leftover's header follow the log, the end is normal. Recovery reports any other bytes as torn or
//! damaged, although they may just be the middle of a leftover.
//!
//! A torn write cannot make a leftover look like a current chunk. The CRC of a chunk's header covers the file number,
//! the incarnation and the sequence number. The CRCs of the entries are seeded with the last two of these.
//!
//! If only the process crashed, the last chunks may be readable although they were never synced. Recovery replays these
//! chunks too, so it syncs their files before it reports completion. Recovery itself writes nothing.
//!
//! # Why orphans are never replayed
//!
//! Orphans stay on disk, and the log may later grow until it reaches one. An orphan may lie anywhere after the end,
//! even behind zeros, leftovers or other orphans. Three rules keep every orphan out of the log:
//!
//! 1. Recovery scans all bytes after the end for the headers of orphans. The new incarnation gets a higher number than
//!    any found in a chunk header, a file header or the checkpoint.
//! 2. The new incarnation first writes an empty chunk, the *barrier*, at the end of the log. Nothing else is written
//!    until the barrier is durable. A crash before that point changes nothing.
//! 3. Replay never crosses a gap, because the chunk after a gap has the wrong sequence number.
//!
//! Any later replay passes the barrier before it reaches an orphan. The orphan has a lower incarnation than the
//! barrier, so the replay stops there. This holds even if new writes happen to supply the missing bytes of a torn
//! orphan.
//!
//! The barrier is needed even if the scan found no orphan, since unrecognized bytes may be part of an orphan. Only a
//! journal without any file needs no barrier.
//!
//! # After a clean stop
//!
//! A clean stop makes all chunks durable, and its checkpoint records the highest incarnation on disk. Recovery can
//! therefore skip the scan of rule 1, unless a later incarnation has written something. That incarnation's first write
//! would be its barrier, exactly at the recorded end. So recovery looks at the bytes in that position:
//!
//! - Zeros or a leftover mean that nothing was written. Recovery reads no further.
//! - A whole barrier means that the log continues. Recovery replays and scans as usual.
//! - Anything else may be a damaged barrier, so recovery scans all later bytes. This case is rare, since a clean stop
//!   writes zeros after its last chunk.
//!
//! Recovery also scans if the shard has logs that the checkpoint lacks, since that may be an older copy.
//!
//! A torn barrier is harmless: the next recovery writes an identical barrier in the same place.
//!
//! # Damage
//!
//! *Damage* is the loss of flushed bytes. Each chunk header records how far the journal was durable, so an orphan can
//! prove damage. For example, the log ends with chunk 7, but an orphan says that chunk 8 was durable.
//!
//! Two kinds of chunks prove nothing:
//! - Leftovers.
//! - Orphans with a lower incarnation than the log's last chunk. They describe chunks that a previous recovery has
//!   already truncated.
//!
//! The journal is also damaged if the file or chunk at which the checkpoint resumes is missing.
//!
//! With `OnDamage::Truncate`, recovery cuts the log at the damage. The sequence numbers of the lost chunks are then
//! reused, and the checkpoint names a position that no longer exists. The `storage` module must therefore replace the
//! checkpoint before anything new is acknowledged. With `OnDamage::Repair`, the replay first goes on behind the damage
//! (`salvage.rs`), and a lost end leaves a gap in the numbers.

mod begin;
mod end;
mod salvage;

use std::collections::VecDeque;

use bytes::Bytes;
use litemap::LiteMap;

use self::salvage::Salvage;
use super::chunk::{
    BadFileHeader, CHUNK_BYTES_MAX, ChunkEntry, ChunkEntryBody, ChunkHeader, FileHeader, read_entries,
    salvage_entries,
};
use super::files::{FoundFiles, StartedFile, UNUSABLE};
use super::{
    CutReason, JournalConfig, JournalEvent, JournalStart, LogPosition, OpCounter, RecoveryReport,
    UNEXPECTED_EOF,
};
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FileNo, OpNo, SECTOR};
use crate::log::{FatalReason, Lsn};

/// Size of recovery's sequential disk reads, in bytes.
const READ_BYTES: u64 = 1024 * 1024;
/// Size of a small disk read that only checks headers, in bytes. It covers a file's header and the header of the file's
/// first write.
const PEEK_BYTES: u64 = 2 * SECTOR as u64;

/// State from which a recovered journal continues.
#[derive(Debug)]
pub(super) struct RecoveredJournal {
    pub journal: u64,
    /// The journal's new incarnation number, for the run that follows this recovery.
    pub incarnation: u64,
    pub next_sequence: u64,
    pub files: FoundFiles,
    /// Position at which the next chunk is written.
    pub end: LogPosition,
    /// Whether no write header records yet that the journal's last entries are durable. Each write's header records
    /// this for earlier writes only.
    pub unconfirmed: bool,
    /// Whether the journal must first flush a *barrier*: an empty write that marks this restart.
    ///
    /// Once a replay has passed the barrier, it rejects data written before the restart. Data that this recovery
    /// discarded thus cannot come back.
    pub needs_barrier: bool,
    pub report: RecoveryReport,
}

#[derive(Debug)]
pub(super) enum JournalRecoveryStep {
    /// Recovery needs the result of another disk operation.
    Continue,
    Recovered(Box<RecoveredJournal>),
    /// See [`JournalEvent::CheckpointOutdated`].
    Outdated,
}

#[derive(Debug)]
pub(super) struct JournalRecovery {
    config: JournalConfig,
    start: JournalStart,
    /// The journal files to replay or scan, as `(file number, size in bytes)`. Sorted by file number.
    files: Vec<(FileNo, u64)>,
    /// Journal files that are too old to replay and can be recycled, as `(file number, size in bytes)`.
    spares: Vec<(FileNo, u64)>,
    /// Journal files that have a second hard link, for example as a segment.
    linked: Vec<FileNo>,
    /// The first journal file to replay. The number comes from the checkpoint if there is one, and otherwise from the
    /// file headers. In an empty or damaged journal, this file can be missing.
    first: FileNo,
    /// The journal files in which recovery has found valid data.
    begun: Vec<StartedFile>,
    /// Header of the file that recovery most recently started to replay.
    entered: Option<FileHeader>,
    state: JournalRecoveryState,
    /// The next disk operation to issue. Recovery cannot advance until it completes.
    wanted: Option<RecoveryOp>,
    /// Identifies the disk operation in progress.
    in_flight: Option<OpNo>,
    window: RecoveryWindow,
    /// Buffer for the current chunk's entries, reused to avoid allocation.
    entries: Vec<ChunkEntry>,
    journal: Option<u64>,
    last: LastValidChunk,
    /// End of the valid data in the previous file, kept while recovery checks whether the journal continues in the
    /// current file. `None` at other times.
    tail: Option<ValidEnd>,
    /// The highest incarnation seen so far, even in discarded data. The incarnation is a counter that grows with each
    /// restart.
    incarnation_seen: u64,
    /// Sequence number of the last journal write that is known to be durable, according to the headers replayed so far.
    confirmed: u64,
    /// Sequence number of the last replayed chunk (journal write) that was not empty.
    filled: u64,
    /// Files whose chunks may not be durable, each with the sequence of its last chunk.
    unsynced: VecDeque<(FileNo, u64)>,
    report: RecoveryReport,
    /// Number of bytes of discarded writes after the journal's valid end. Stale data in recycled files is excluded.
    bytes_after: u64,
    /// End position of the discarded write that the scan found most recently. Non-zero sectors up to here count as
    /// discarded bytes.
    after: ScanPosition,
    /// Minimum length of a disk read, in bytes.
    read_bytes: u64,
    damaged: bool,
    salvage: Salvage,
}

#[derive(Clone, Copy, Debug)]
enum JournalRecoveryState {
    Listing,
    /// There is no checkpoint, so recovery is reading the file headers to find where to begin. The field is the number
    /// of headers still to read. The files are read from last to first.
    Headers(usize),
    /// After a clean stop, recovery is reading the first sequence number of the last file in use. Recovery then jumps
    /// to the given position, where the journal stopped.
    Front(LogPosition),
    /// Recovery reads the start of the file with this index in `files`.
    File(usize),
    /// Recovery is reading the journal write that starts at the given file position.
    Chunk(ScanPosition),
    /// The replay is over, and recovery is scanning all bytes after the valid data. The fields are the scan position
    /// and the end of the valid data.
    ///
    /// The scan looks for write headers. A header may show that missing data had been flushed. Headers also hold
    /// restart counters (incarnations), which the new counter must exceed.
    Behind(ScanPosition, ValidEnd),
    Syncing(ValidEnd),
}

/// A byte position in a journal file. `index` is the file's index in `JournalRecovery::files`.
#[derive(Clone, Copy, Debug)]
struct ScanPosition {
    index: usize,
    position: u64,
}

/// Where the journal's valid data ends.
///
/// `reason` says why recovery rejected the bytes at `place`. `reason` is `None` for a normal end, such as zeros or data
/// from an earlier use of a reused file.
#[derive(Clone, Copy, Debug)]
struct ValidEnd {
    place: ScanPosition,
    reason: Option<CutReason>,
}

/// Identifies the last valid journal write. `incarnation` is a counter that grows with each restart.
#[derive(Clone, Copy, Default, Debug)]
struct LastValidChunk {
    incarnation: u64,
    sequence: u64,
}

#[derive(Clone, Copy, Debug)]
enum RecoveryOp {
    List,
    Read(ScanPosition, u32),
    Sync(FileNo),
}

/// The file range and the data of the most recent disk read.
#[derive(Debug)]
struct RecoveryWindow {
    at: ScanPosition,
    /// Requested length, in bytes.
    len: u32,
    /// The data that was read. It is empty until the read has completed.
    bytes: Bytes,
}

impl JournalRecovery {
    pub fn last_lsn(&self) -> Lsn {
        Lsn { chunk: self.last.sequence, entry: u32::MAX }
    }

    /// Returns the sequence number up to which journal writes are known to be durable.
    pub fn confirmed(&self) -> u64 {
        self.confirmed
    }

    pub fn new(config: &JournalConfig, start: JournalStart) -> Self {
        let nowhere = ScanPosition { index: 0, position: 0 };
        Self {
            config: *config,
            start,
            files: Vec::new(),
            spares: Vec::new(),
            linked: Vec::new(),
            first: FileNo(0),
            begun: Vec::new(),
            entered: None,
            state: JournalRecoveryState::Listing,
            wanted: Some(RecoveryOp::List),
            in_flight: None,
            window: RecoveryWindow { at: nowhere, len: 0, bytes: Bytes::new() },
            entries: Vec::new(),
            journal: None,
            last: LastValidChunk::default(),
            tail: None,
            incarnation_seen: 0,
            confirmed: 0,
            filled: 0,
            unsynced: VecDeque::new(),
            report: RecoveryReport::default(),
            bytes_after: 0,
            after: nowhere,
            read_bytes: PEEK_BYTES,
            damaged: false,
            salvage: Salvage::default(),
        }
    }

    pub fn poll_op(&mut self, ops: &mut OpCounter) -> Option<DiskOp> {
        let wanted = self.wanted.take()?;
        let op = ops.next();
        self.in_flight = Some(op);
        Some(match wanted {
            RecoveryOp::List => DiskOp::List { op },
            RecoveryOp::Read(at, len) => {
                self.window = RecoveryWindow { at, len, bytes: Bytes::new() };
                DiskOp::Read {
                    op,
                    file: FileName::Journal(self.files[at.index].0),
                    position: at.position,
                    len,
                }
            }
            RecoveryOp::Sync(file) => DiskOp::Sync { op, file: FileName::Journal(file) },
        })
    }

    pub fn handle(
        &mut self,
        event: DiskEvent,
        events: &mut VecDeque<JournalEvent>,
    ) -> Result<JournalRecoveryStep, FatalReason> {
        let failed = |error: DiskError| FatalReason::RecoveryFailed { error };
        match event {
            DiskEvent::ListedWithLinks { op, files, linked } => {
                self.linked = linked;
                return self.handle(DiskEvent::Listed { op, result: Ok(files) }, events);
            }
            DiskEvent::Listed { op, result } if self.in_flight == Some(op) => {
                self.files = result.map_err(failed)?;
                self.files.sort_unstable();
                self.report.files = self.files.len() as u64;
                self.begin()?;
            }
            DiskEvent::Read { op, result } if self.in_flight == Some(op) => {
                let bytes = self.zeros_if_unreadable(result).map_err(failed)?;
                // Reads stay within the listed size, so a shorter result is an error.
                if bytes.len() != self.window.len as usize {
                    return Err(failed(UNEXPECTED_EOF));
                }
                self.window.bytes = bytes;
            }
            DiskEvent::Synced { op, result } if self.in_flight == Some(op) => {
                let (file, _) = self.unsynced.pop_front().expect("the first of them was synced");
                result.map_err(|error| FatalReason::FlushFailed { file, error })?;
            }
            // This is not the result of the operation for which recovery waits.
            _ => return Ok(JournalRecoveryStep::Continue),
        }
        self.in_flight = None;
        while self.wanted.is_none() {
            if self.salvage.is_outdated {
                return Ok(JournalRecoveryStep::Outdated);
            }
            if let Some(recovered) = self.advance(events)? {
                return Ok(JournalRecoveryStep::Recovered(Box::new(recovered)));
            }
        }
        Ok(JournalRecoveryStep::Continue)
    }

    /// Takes the next step of recovery. Changes `state`, or sets `wanted` if another disk operation is needed. Returns
    /// the result once recovery has ended.
    fn advance(
        &mut self,
        events: &mut VecDeque<JournalEvent>,
    ) -> Result<Option<RecoveredJournal>, FatalReason> {
        match self.state {
            JournalRecoveryState::Listing => unreachable!("left with the first event"),
            JournalRecoveryState::Headers(above) => self.read_headers(above)?,
            JournalRecoveryState::Front(end) => self.read_front(end)?,
            JournalRecoveryState::File(index) => self.enter_file(index)?,
            JournalRecoveryState::Chunk(at) => self.read_chunk(at, events),
            JournalRecoveryState::Behind(at, end) => self.scan_past_end(at, end, events)?,
            JournalRecoveryState::Syncing(end) => match self.unsynced.front() {
                Some(&(file, _)) => self.wanted = Some(RecoveryOp::Sync(file)),
                None => return Ok(Some(self.finish(end))),
            },
        }
        Ok(None)
    }

    /// Returns the size in bytes of the file with this index, rounded down to whole sectors.
    fn size(&self, index: usize) -> u64 {
        self.files.get(index).map_or(0, |&(_, size)| size / SECTOR as u64 * SECTOR as u64)
    }

    /// Returns `len` bytes starting at `at`. The range must lie within the file. If the bytes are not in memory,
    /// requests a disk read and returns `None`.
    fn bytes(&mut self, at: ScanPosition, len: usize) -> Option<Bytes> {
        let RecoveryWindow { at: from, bytes, .. } = &self.window;
        if from.index == at.index && at.position >= from.position {
            let start = usize::try_from(at.position - from.position).unwrap_or(usize::MAX);
            if start.saturating_add(len) <= bytes.len() {
                return Some(bytes.slice(start..start + len));
            }
        }
        let left = self.size(at.index) - at.position;
        let read = self.read_bytes.max(len as u64).min(left);
        let read = u32::try_from(read).expect("longer chunks are refused by their header");
        self.wanted = Some(RecoveryOp::Read(at, read));
        None
    }

    /// Whether `header` matches this shard, this journal and the number of the file at `index`.
    fn is_own(&self, header: &FileHeader, index: usize) -> bool {
        header.file == self.files[index].0
            && header.shard == self.config.shard
            && self.journal.is_none_or(|journal| journal == header.journal)
    }

    fn enter_file(&mut self, index: usize) -> Result<(), FatalReason> {
        let start = ScanPosition { index, position: 0 };
        if self.size(index) < SECTOR as u64 {
            self.ends_at(start, None);
            return Ok(());
        }
        let Some(sector) = self.bytes(start, SECTOR) else {
            return Ok(());
        };
        if is_zero(&sector) {
            self.ends_at(start, None);
            return Ok(());
        }
        let file = self.files[index].0;
        match FileHeader::parse(&sector) {
            Err(BadFileHeader::Version(version)) => return Err(FatalReason::JournalFormat { file, version }),
            Ok(header) if self.is_own(&header, index) => {
                self.journal = Some(header.journal);
                self.incarnation_seen = self.incarnation_seen.max(header.incarnation);
                if self.start == JournalStart::Begin && self.report.chunks == 0 && index == 0 {
                    let sequence = header.first.saturating_sub(1);
                    self.last = LastValidChunk { incarnation: header.incarnation, sequence };
                }
                self.entered = Some(header);
                self.state = JournalRecoveryState::Chunk(ScanPosition { index, position: SECTOR as u64 });
            }
            Ok(header) if self.journal == Some(header.journal) && header.file < file => {
                self.ends_at(start, None);
            }
            Ok(_) | Err(BadFileHeader::Damaged) => self.ends_at(start, Some(CutReason::FileHeader)),
        }
        Ok(())
    }

    fn read_chunk(&mut self, at: ScanPosition, events: &mut VecDeque<JournalEvent>) {
        let left = self.size(at.index).saturating_sub(at.position);
        if left < SECTOR as u64 {
            self.ends_at(at, None);
            return;
        }
        let Some(sector) = self.bytes(at, SECTOR) else {
            return;
        };
        if is_zero(&sector) {
            self.ends_at(at, None);
            return;
        }
        let Some(header) = ChunkHeader::parse(&sector) else {
            self.ends_at(at, Some(CutReason::ChunkHeader));
            return;
        };
        if self.journal == Some(header.journal) && header.file < self.files[at.index].0 {
            // The chunk is a leftover.
            self.ends_at(at, None);
            return;
        }
        if self.belongs_here(&header, at) {
            self.expect_bytes(at.index, at.position + header.len() as u64);
        }
        let reason = if !self.belongs_here(&header, at) || header.len() as u64 > left.min(CHUNK_BYTES_MAX) {
            Some(CutReason::Misplaced)
        } else if at.position == SECTOR as u64 && !self.begins_file(&header) {
            Some(CutReason::FileHeader)
        } else if header.incarnation < self.last.incarnation {
            Some(CutReason::EarlierLife)
        } else if header.sequence != self.last.sequence + 1 {
            Some(CutReason::Sequence)
        } else {
            None
        };
        if reason.is_some() {
            self.ends_at(at, reason);
            return;
        }
        let Some(chunk) = self.bytes(at, header.len()) else {
            return;
        };
        let mut entries = std::mem::take(&mut self.entries);
        let read = if header.sequence <= self.salvage.flushed { salvage_entries } else { read_entries };
        if read(&header, &chunk, &mut entries) {
            self.replay(at, &header, &chunk, &entries, events);
        } else {
            self.ends_at(at, Some(CutReason::Entry));
        }
        self.entries = entries;
    }

    /// Whether a file's first write has the sequence number and restart counter (incarnation) that the file header
    /// announces. After a torn write, they can differ.
    fn begins_file(&self, header: &ChunkHeader) -> bool {
        let file = self.entered.expect("a file is entered by its header");
        (file.first, file.incarnation) == (header.sequence, header.incarnation)
    }

    /// Whether the journal id, file number and position stored in `header` match the place `at` where the header was
    /// read.
    fn belongs_here(&self, header: &ChunkHeader, at: ScanPosition) -> bool {
        header.file == self.files[at.index].0
            && header.position == at.position
            && self.journal.is_none_or(|journal| journal == header.journal)
    }

    fn replay(
        &mut self,
        at: ScanPosition,
        header: &ChunkHeader,
        chunk: &Bytes,
        entries: &[ChunkEntry],
        events: &mut VecDeque<JournalEvent>,
    ) {
        if self.begun.last().is_none_or(|begun| begun.file < header.file) {
            let file = self.entered.expect("a file is entered by its header");
            self.begun.push(StartedFile { file: header.file, sequence: file.first, oldest: file.oldest });
        }
        self.read_bytes = READ_BYTES;
        self.tail = None;
        self.last = LastValidChunk { incarnation: header.incarnation, sequence: header.sequence };
        self.incarnation_seen = self.incarnation_seen.max(header.incarnation);
        self.confirmed = self.confirmed.max(header.flushed);
        if !entries.is_empty() {
            self.filled = header.sequence;
        }
        match self.unsynced.back_mut() {
            Some((file, last)) if *file == header.file => *last = header.sequence,
            _ => self.unsynced.push_back((header.file, header.sequence)),
        }
        while self.unsynced.front().is_some_and(|&(_, last)| last <= self.confirmed) {
            self.unsynced.pop_front();
        }
        self.report.chunks += 1;
        for (&ChunkEntry { partition, body, .. }, number) in entries.iter().zip(0..) {
            let lsn = Lsn { chunk: header.sequence, entry: number };
            events.push_back(match body {
                ChunkEntryBody::Batch { header: batch, at: batch_at } => {
                    let bytes = chunk.slice(batch_at..batch_at + batch.len as usize);
                    self.report.batches += 1;
                    self.report.bytes += bytes.len() as u64;
                    let base = batch.base().expect("a negative offset does not pass as an entry");
                    JournalEvent::Replayed { partition, header: batch, base, lsn, bytes }
                }
                ChunkEntryBody::Note(note) => {
                    self.report.notes += 1;
                    JournalEvent::ReplayedNote { partition, note, lsn }
                }
                ChunkEntryBody::Mark(mark) => JournalEvent::ReplayedMark { partition, mark, lsn },
                ChunkEntryBody::Damaged => JournalEvent::Lost { partition: Some(partition), upto: lsn },
            });
        }
        self.state =
            JournalRecoveryState::Chunk(ScanPosition { position: at.position + header.len() as u64, ..at });
    }

    /// Converts a position with a file list index into a position with a file number. An index past the last file
    /// stands for a new file.
    fn position(&self, place: ScanPosition) -> LogPosition {
        let new = || self.files.last().map_or(self.first, |&(last, _)| FileNo(last.0 + 1));
        let file = self.files.get(place.index).map_or_else(new, |&(file, _)| file);
        LogPosition { file, position: place.position }
    }

    fn finish(&mut self, end: ValidEnd) -> RecoveredJournal {
        let mut at = self.position(end.place);
        // No chunk follows the file's header, and the header may not be durable. It is written
        // again with the first chunk.
        if at.position == SECTOR as u64 {
            at.position = 0;
        }
        // Damage can end the log in a file that was full and adopted, or before one.
        if (self.damaged || self.salvage.cut.is_some()) && at.position > 0 {
            at = LogPosition { file: FileNo(at.file.0 + 1), position: 0 };
        }
        let unused = self.files.iter_mut().filter(|(file, _)| LogPosition { file: *file, position: 0 } >= at);
        for (_, bytes) in unused.chain(&mut self.spares).filter(|(file, _)| self.linked.contains(file)) {
            *bytes = UNUSABLE;
        }
        let is_new = self.start == JournalStart::Begin && self.report.files == 0;
        let begun = std::mem::take(&mut self.begun);
        let oldest = begun.first().map_or(at.file, |begun| begun.file);
        let (mut spares, mut ready) = (LiteMap::new(), LiteMap::new());
        for &(file, bytes) in self.spares.iter().chain(&self.files) {
            let sizes = if file < oldest { &mut spares } else { &mut ready };
            sizes.insert(file, bytes / SECTOR as u64 * SECTOR as u64);
        }
        RecoveredJournal {
            journal: self.journal.unwrap_or(self.config.new_journal),
            incarnation: self.incarnation_seen + 1,
            next_sequence: self.next_sequence(),
            files: FoundFiles { ready, begun, spares, oldest },
            end: at,
            unconfirmed: self.filled > self.confirmed,
            needs_barrier: !is_new,
            report: self.report,
        }
    }
}

fn is_zero(sector: &[u8]) -> bool {
    // Without an early exit the compiler vectorises this.
    sector.iter().fold(0, |any, byte| any | byte) == 0
}
