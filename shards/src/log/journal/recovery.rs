//! Journal recovery: finds where the log begins and ends in the journal files, and replays what lies between. In this
//! module, *the log* is the journal's sequence of valid chunks, not a partition's log.
//!
//! This module does no I/O and reads no clock. Memory is bounded by one read of [`READ_BYTES`], or by one chunk if that
//! is larger.
//!
//! Each chunk carries a sequence number and an *incarnation*, which identifies the run that wrote the chunk and grows
//! with each restart. Recovery accepts chunks as long as they are complete, their sequences are consecutive and their
//! incarnations never decrease. It continues in the next file if that file begins with the expected chunk. The log ends
//! at the first chunk that fails these checks. That chunk was never reported flushed, so it is dropped as a whole.
//!
//! Where the log begins depends on the checkpoint:
//! - Without a checkpoint, the log begins at the first chunk of the oldest file that is still needed. Each file header
//!   has a field `oldest`, which names the oldest file needed when the header was written. Recovery takes the highest
//!   value. That file must exist: no file is recycled or removed until a durable header names a later file as `oldest`.
//! - With [`Resume::From`], the log begins at the first chunk of the file that the checkpoint references. This chunk
//!   was durable when the checkpoint was made.
//! - With [`Resume::Clean`], the log begins at the end position that the checkpoint recorded. If no later incarnation
//!   has written anything there, nothing else is read; see below.
//!
//! Files before the one in which the log begins are *spares*. They are not needed, and nothing in them is replayed.
//!
//! In a recycled file, stale chunks from the file's previous use remain after the new chunks. These *leftovers* are
//! recognized by their old file number, since a recycled file always gets a new number. They are neither part of the
//! log nor evidence of damage. The end of the log is certain if the next bytes are zeros or a leftover's header. Any
//! other bytes may be the middle of a leftover, or a torn or damaged chunk. Recovery cannot tell which, so it reports
//! them as torn or damaged.
//!
//! A crash can also leave chunks after the end of the log that carry the file's current number. These old chunks stay
//! on disk but must never be replayed. Zeros, leftovers or chunks of earlier incarnations may lie between the log's
//! end and an old chunk. In all these cases, three rules keep the old chunk from being replayed:
//! - Recovery scans everything after the end for the headers of old chunks. It then picks a new incarnation that is
//!   higher than any in these headers, in the file headers or in the checkpoint.
//! - The new incarnation first writes an empty chunk at the end, the *barrier*, and writes nothing else until the
//!   barrier is durable. Any old chunk after the new ones therefore has a lower incarnation, and replay stops there.
//!   This holds even if later writes happen to supply the missing bytes of a torn old chunk. The barrier is needed even
//!   if recovery found no old chunk, since unrecognized bytes may be part of one. Only a journal without any file needs
//!   no barrier.
//! - Replay never crosses a gap, because the chunk after the gap does not have the expected sequence.
//!
//! A torn write cannot make a leftover look like a current chunk. The CRC of a chunk's header covers the file number,
//! the incarnation and the sequence. The CRCs of its entries are seeded with the incarnation and the sequence.
//!
//! After a clean stop, recovery can skip the scan past the end. The stopped incarnation had made all its chunks
//! durable, and all other chunks on disk are older. So the checkpoint already records the highest incarnation, unless a
//! later one has run since. A later incarnation would have written its barrier exactly at the end, before anything
//! else. (If that write was torn, the next run writes the same bytes again.) Recovery therefore expects zeros, a
//! leftover or a whole barrier at the end. Anything else may be a damaged barrier, and recovery then scans all later
//! bytes as usual. This is rare, since a clean stop writes zeros after its last chunk.
//!
//! Recovery itself writes nothing. So a crash during recovery, or before the barrier is durable, changes nothing.
//!
//! *Damage* is the loss of flushed bytes. A chunk found after the end of the log proves damage if all of this is true:
//! - It carries its file's current number.
//! - Its incarnation is at least that of the last good chunk. The header of an older chunk proves nothing: it describes
//!   chunks that a previous recovery has already truncated.
//! - Its header says that the first missing chunk was already durable.
//!
//! The journal is also damaged if the file or chunk at which the checkpoint resumes is missing.
//!
//! With [`OnDamage::Truncate`], recovery cuts the log at the damage. The sequences of the lost chunks are then reused,
//! and the checkpoint names a position that no longer exists. The `storage` module must therefore replace the
//! checkpoint before anything new is acknowledged.
//!
//! If the process ended but the machine kept running, the last chunks may be readable although they were never synced.
//! Recovery replays them too, so it must sync their files before it reports completion.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Resume;
use super::chunk::{BadFileHeader, Body, CHUNK_BYTES_MAX, ChunkHeader, Entry, FileHeader, read_entries};
use super::files::{Begun, FoundFiles, UNUSABLE};
use super::{
    CUT_SHORT, Cut, CutReason, JournalConfig, JournalEvent, JournalStart, LogPosition, OnDamage, OpCounter,
    RecoveryReport,
};
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FileNo, OpNo, SECTOR};
use crate::log::{FatalReason, Lsn};

/// Size of recovery's sequential disk reads, in bytes.
const READ_BYTES: u64 = 1024 * 1024;
/// Size of a read that probes a single position, in bytes. At the start of a file, it covers the file header and the
/// first chunk's header.
const PEEK_BYTES: u64 = 2 * SECTOR as u64;

/// State from which a recovered journal continues.
#[derive(Debug)]
pub(super) struct Recovered {
    pub journal: u64,
    /// The journal's new incarnation number, for the run that follows this recovery.
    pub incarnation: u64,
    pub next_sequence: u64,
    pub files: FoundFiles,
    /// Position at which the next chunk is written.
    pub end: LogPosition,
    /// Whether the last non-empty chunk is unconfirmed. A chunk is confirmed once a later chunk's header records it as
    /// durable.
    pub unconfirmed: bool,
    /// Whether the new incarnation must write an empty chunk (the barrier) and make it durable before any other write.
    pub needs_barrier: bool,
    pub report: RecoveryReport,
}

#[derive(Debug)]
pub(super) enum Step {
    /// Recovery needs the result of another disk operation.
    GoOn,
    Recovered(Box<Recovered>),
}

#[derive(Debug)]
pub(super) struct Recovery {
    config: JournalConfig,
    start: JournalStart,
    /// The log's first file and all later journal files, in order of file number. Each is paired with its size in
    /// bytes.
    files: Vec<(FileNo, u64)>,
    /// The files that precede the log's first file. Each is paired with its size in bytes.
    spares: Vec<(FileNo, u64)>,
    /// Journal files that have a second hard link, for example as a segment.
    linked: Vec<FileNo>,
    /// The number of the file in which the log begins. That file may be missing from the disk.
    first: FileNo,
    /// Files that hold a chunk of the log.
    begun: Vec<Begun>,
    /// Header of the file that recovery most recently started to replay.
    entered: Option<FileHeader>,
    state: State,
    /// The next disk operation to issue. Recovery cannot advance until it completes.
    wanted: Option<Wanted>,
    /// Identifies the disk operation in progress.
    asked: Option<OpNo>,
    window: Window,
    /// Buffer for the current chunk's entries, reused to avoid allocation.
    entries: Vec<Entry>,
    journal: Option<u64>,
    last: Last,
    /// Where the valid chunks of the previous file ended. This is `Some` only while recovery checks whether the log
    /// continues in the current file.
    tail: Option<End>,
    /// Highest incarnation seen, in the log or after its end.
    incarnation_seen: u64,
    /// Highest chunk sequence that any chunk header of the log reports as durable.
    confirmed: u64,
    /// Sequence of the last chunk with entries.
    filled: u64,
    /// Files whose chunks may not be durable, each with the sequence of its last chunk.
    unsynced: VecDeque<(FileNo, u64)>,
    report: RecoveryReport,
    /// Total size in bytes of the chunks after the log's end, excluding stale content of recycled files.
    bytes_after: u64,
    /// End position of the last chunk that was added to `bytes_after`.
    after: Place,
    /// Minimum length of a disk read, in bytes.
    read_bytes: u64,
    damaged: bool,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Listing,
    /// Without a checkpoint, recovery reads all file headers, last file first. With `Headers(n)`, the headers of
    /// `files[n..]` have been read.
    Headers(usize),
    /// After a clean stop, recovery reads the headers at the start of the first file. It then skips to this position,
    /// which the checkpoint recorded as the log's end.
    Front(LogPosition),
    /// Recovery reads the start of the file with this index in `files`.
    File(usize),
    /// Recovery reads the chunk at this place.
    Chunk(Place),
    /// Recovery has found the log's end and scans the bytes after it for evidence of damage and for the highest
    /// incarnation. The first field is the position that the scan has reached.
    Behind(Place, End),
    Syncing(End),
}

/// A byte position in a journal file. `index` is the file's index in `Recovery::files`.
#[derive(Clone, Copy, Debug)]
struct Place {
    index: usize,
    position: u64,
}

/// The position at which the log ends. `reason` says why recovery did not accept the bytes at that position as a chunk.
/// It is `None` if they are zeros or stale content of a recycled file.
#[derive(Clone, Copy, Debug)]
struct End {
    place: Place,
    reason: Option<CutReason>,
}

/// Incarnation and sequence of the last good chunk.
#[derive(Clone, Copy, Default, Debug)]
struct Last {
    incarnation: u64,
    sequence: u64,
}

#[derive(Clone, Copy, Debug)]
enum Wanted {
    List,
    Read(Place, u32),
    Sync(FileNo),
}

/// The file range and the data of the most recent disk read.
#[derive(Debug)]
struct Window {
    at: Place,
    /// Requested length, in bytes.
    len: u32,
    /// The data that was read. It is empty until the read has completed.
    bytes: Bytes,
}

impl Recovery {
    pub fn last_lsn(&self) -> Lsn {
        Lsn { chunk: self.last.sequence, entry: u32::MAX }
    }

    /// Returns the highest chunk sequence that the chunk headers read so far report as durable. All earlier chunks are
    /// durable too.
    pub fn confirmed(&self) -> u64 {
        self.confirmed
    }

    pub fn new(config: &JournalConfig, start: JournalStart) -> Self {
        let nowhere = Place { index: 0, position: 0 };
        Self {
            config: *config,
            start,
            files: Vec::new(),
            spares: Vec::new(),
            linked: Vec::new(),
            first: FileNo(0),
            begun: Vec::new(),
            entered: None,
            state: State::Listing,
            wanted: Some(Wanted::List),
            asked: None,
            window: Window { at: nowhere, len: 0, bytes: Bytes::new() },
            entries: Vec::new(),
            journal: None,
            last: Last::default(),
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
        }
    }

    pub fn poll_op(&mut self, ops: &mut OpCounter) -> Option<DiskOp> {
        let wanted = self.wanted.take()?;
        let op = ops.next();
        self.asked = Some(op);
        Some(match wanted {
            Wanted::List => DiskOp::List { op },
            Wanted::Read(at, len) => {
                self.window = Window { at, len, bytes: Bytes::new() };
                DiskOp::Read {
                    op,
                    file: FileName::Journal(self.files[at.index].0),
                    position: at.position,
                    len,
                }
            }
            Wanted::Sync(file) => DiskOp::Sync { op, file: FileName::Journal(file) },
        })
    }

    pub fn handle(
        &mut self,
        event: DiskEvent,
        events: &mut VecDeque<JournalEvent>,
    ) -> Result<Step, FatalReason> {
        let failed = |error: DiskError| FatalReason::RecoveryFailed { error };
        match event {
            DiskEvent::ListedWithLinks { op, files, linked } => {
                self.linked = linked;
                return self.handle(DiskEvent::Listed { op, result: Ok(files) }, events);
            }
            DiskEvent::Listed { op, result } if self.asked == Some(op) => {
                self.files = result.map_err(failed)?;
                self.files.sort_unstable();
                self.report.files = self.files.len() as u64;
                self.begin()?;
            }
            DiskEvent::Read { op, result } if self.asked == Some(op) => {
                let bytes = result.map_err(failed)?;
                // Reads stay within the listed size, so a shorter result is an error.
                if bytes.len() != self.window.len as usize {
                    return Err(failed(CUT_SHORT));
                }
                self.window.bytes = bytes;
            }
            DiskEvent::Synced { op, result } if self.asked == Some(op) => {
                let (file, _) = self.unsynced.pop_front().expect("the first of them was synced");
                result.map_err(|error| FatalReason::FlushFailed { file, error })?;
            }
            // This is not the result of the operation for which recovery waits.
            _ => return Ok(Step::GoOn),
        }
        self.asked = None;
        while self.wanted.is_none() {
            if let Some(recovered) = self.advance(events)? {
                return Ok(Step::Recovered(Box::new(recovered)));
            }
        }
        Ok(Step::GoOn)
    }

    /// Takes the next step of recovery. Changes `state`, or sets `wanted` if another disk operation is needed. Returns
    /// the result once recovery has ended.
    fn advance(&mut self, events: &mut VecDeque<JournalEvent>) -> Result<Option<Recovered>, FatalReason> {
        match self.state {
            State::Listing => unreachable!("left with the first event"),
            State::Headers(above) => self.read_headers(above)?,
            State::Front(end) => self.read_front(end)?,
            State::File(index) => self.enter_file(index)?,
            State::Chunk(at) => self.read_chunk(at, events),
            State::Behind(at, end) => self.look_behind(at, end)?,
            State::Syncing(end) => match self.unsynced.front() {
                Some(&(file, _)) => self.wanted = Some(Wanted::Sync(file)),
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
    fn bytes(&mut self, at: Place, len: usize) -> Option<Bytes> {
        let Window { at: from, bytes, .. } = &self.window;
        if from.index == at.index && at.position >= from.position {
            let start = usize::try_from(at.position - from.position).unwrap_or(usize::MAX);
            if start.saturating_add(len) <= bytes.len() {
                return Some(bytes.slice(start..start + len));
            }
        }
        let left = self.size(at.index) - at.position;
        let read = self.read_bytes.max(len as u64).min(left);
        let read = u32::try_from(read).expect("longer chunks are refused by their header");
        self.wanted = Some(Wanted::Read(at, read));
        None
    }

    /// Decides where to look for the beginning of the log. Runs after the journal files have been listed.
    fn begin(&mut self) -> Result<(), FatalReason> {
        match self.start {
            JournalStart::Begin => self.state = State::Headers(self.files.len()),
            JournalStart::At { resume, journal, incarnation } => {
                self.journal = Some(journal);
                self.incarnation_seen = incarnation;
                match resume {
                    Resume::From { file, sequence } => {
                        self.last = Last { incarnation: 0, sequence: sequence.saturating_sub(1) };
                        self.read_bytes = READ_BYTES;
                        if !self.begin_with(file) {
                            return self.begin_is_lost();
                        }
                        self.state = State::File(0);
                    }
                    Resume::Clean { end, sequence } => {
                        self.last = Last { incarnation, sequence: sequence.saturating_sub(1) };
                        self.confirmed = self.last.sequence;
                        let is_there = self.begin_with(end.file);
                        let is_new = end.position == 0 && self.files.is_empty();
                        if !end.position.is_multiple_of(SECTOR as u64) || !(is_there || is_new) {
                            return self.begin_is_lost();
                        }
                        // If the log ended before a file's first chunk, reading begins with that file's header.
                        self.state = if is_new {
                            let place = Place { index: 0, position: 0 };
                            State::Syncing(End { place, reason: None })
                        } else if end.position <= SECTOR as u64 {
                            State::File(0)
                        } else {
                            State::Front(end)
                        };
                    }
                }
            }
        }
        Ok(())
    }

    /// Sets `file` as the log's first file and marks earlier files for recycling. Returns whether `file` exists.
    fn begin_with(&mut self, file: FileNo) -> bool {
        self.first = file;
        let before = self.files.partition_point(|&(f, _)| f < file);
        self.spares = self.files.drain(..before).collect();
        self.files.first().is_some_and(|&(f, _)| f == file)
    }

    /// Handles a checkpoint whose resume position is missing from the journal. If the configuration accepts the loss,
    /// the log continues in a new file after all existing files.
    fn begin_is_lost(&mut self) -> Result<(), FatalReason> {
        self.damaged = true;
        let end = End {
            place: Place { index: self.files.len(), position: 0 },
            reason: Some(CutReason::FileHeader),
        };
        if self.config.on_damage == OnDamage::Refuse {
            return self.judge(end);
        }
        self.read_bytes = READ_BYTES;
        self.state = State::Behind(Place { index: 0, position: 0 }, end);
        Ok(())
    }

    /// Reads the header of `files[above - 1]`. Without a checkpoint, the file headers tell where the log begins.
    fn read_headers(&mut self, above: usize) -> Result<(), FatalReason> {
        let Some(index) = above.checked_sub(1) else {
            return self.begin_without_checkpoint();
        };
        if self.size(index) >= SECTOR as u64 {
            let Some(sector) = self.bytes(Place { index, position: 0 }, SECTOR) else {
                return Ok(());
            };
            let file = self.files[index].0;
            match FileHeader::parse(&sector) {
                Ok(header) if self.is_own(&header, index) => {
                    self.journal = Some(header.journal);
                    self.first = self.first.max(header.oldest.min(file));
                }
                Err(BadFileHeader::Version(version)) => {
                    return Err(FatalReason::JournalFormat { file, version });
                }
                Ok(_) | Err(BadFileHeader::Damaged) => {}
            }
        }
        self.state = State::Headers(index);
        Ok(())
    }

    fn begin_without_checkpoint(&mut self) -> Result<(), FatalReason> {
        let oldest_there = self.files.first().map_or(FileNo(0), |&(file, _)| file);
        // There may be chunks even if no file header is readable.
        let first = if self.journal.is_some() { self.first } else { oldest_there };
        let is_there = self.begin_with(first);
        // The indexes into `files` have changed, so the bytes in memory can no longer be found by them.
        self.window.bytes = Bytes::new();
        self.read_bytes = READ_BYTES;
        if self.files.is_empty() {
            self.state = State::Syncing(End { place: Place { index: 0, position: 0 }, reason: None });
            return Ok(());
        }
        self.state = State::File(0);
        if !is_there {
            self.damage(FatalReason::JournalDamaged { file: first, position: 0, sequence: 0 })?;
        }
        Ok(())
    }

    /// After a clean stop, reads the start of `end.file` to learn the sequence of its first chunk. Recovery then skips
    /// to `end`.
    fn read_front(&mut self, end: LogPosition) -> Result<(), FatalReason> {
        let start = Place { index: 0, position: 0 };
        if self.size(0) < PEEK_BYTES {
            return self.begin_is_lost();
        }
        let Some(bytes) = self.bytes(start, PEEK_BYTES as usize) else {
            return Ok(());
        };
        let first = Place { position: SECTOR as u64, ..start };
        let file = FileHeader::parse(&bytes).ok().filter(|h| self.is_own(h, 0));
        let chunk = ChunkHeader::parse(&bytes[SECTOR..]).filter(|h| self.belongs_here(h, first));
        let begun = match (file, chunk) {
            (Some(h), _) => Begun { file: h.file, sequence: h.first, oldest: h.oldest },
            (None, Some(h)) => Begun { file: h.file, sequence: h.sequence, oldest: FileNo(0) },
            (None, None) => return self.begin_is_lost(),
        };
        self.begun.push(begun);
        self.state = State::Chunk(Place { index: 0, position: end.position });
        Ok(())
    }

    /// Whether `header` matches this shard, this journal and the number of the file at `index`.
    fn is_own(&self, header: &FileHeader, index: usize) -> bool {
        header.file == self.files[index].0
            && header.shard == self.config.shard
            && self.journal.is_none_or(|journal| journal == header.journal)
    }

    fn enter_file(&mut self, index: usize) -> Result<(), FatalReason> {
        let start = Place { index, position: 0 };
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
                    self.last = Last { incarnation: header.incarnation, sequence };
                }
                self.entered = Some(header);
                self.state = State::Chunk(Place { index, position: SECTOR as u64 });
            }
            Ok(header) if self.journal == Some(header.journal) && header.file < file => {
                self.ends_at(start, None);
            }
            Ok(_) | Err(BadFileHeader::Damaged) => self.ends_at(start, Some(CutReason::FileHeader)),
        }
        Ok(())
    }

    fn read_chunk(&mut self, at: Place, events: &mut VecDeque<JournalEvent>) {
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
        if read_entries(&header, &chunk, &mut entries) {
            self.replay(at, &header, &chunk, &entries, events);
        } else {
            self.ends_at(at, Some(CutReason::Entry));
        }
        self.entries = entries;
    }

    /// Whether this chunk header and the current file's header were written together, as they must be for a file's
    /// first chunk. After a torn write, either header may be left over from an earlier incarnation.
    fn begins_file(&self, header: &ChunkHeader) -> bool {
        let file = self.entered.expect("a file is entered by its header");
        (file.first, file.incarnation) == (header.sequence, header.incarnation)
    }

    /// Whether a chunk header that was read at `at` names this journal, that file and that position.
    fn belongs_here(&self, header: &ChunkHeader, at: Place) -> bool {
        header.file == self.files[at.index].0
            && header.position == at.position
            && self.journal.is_none_or(|journal| journal == header.journal)
    }

    fn replay(
        &mut self,
        at: Place,
        header: &ChunkHeader,
        chunk: &Bytes,
        entries: &[Entry],
        events: &mut VecDeque<JournalEvent>,
    ) {
        if at.position == SECTOR as u64 {
            let file = self.entered.expect("a file is entered by its header");
            let begun = Begun { file: header.file, sequence: header.sequence, oldest: file.oldest };
            self.begun.push(begun);
        }
        self.read_bytes = READ_BYTES;
        self.tail = None;
        self.last = Last { incarnation: header.incarnation, sequence: header.sequence };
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
        for (&Entry { partition, body }, number) in entries.iter().zip(0..) {
            let lsn = Lsn { chunk: header.sequence, entry: number };
            events.push_back(match body {
                Body::Batch { header: batch, at: batch_at } => {
                    let bytes = chunk.slice(batch_at..batch_at + batch.len as usize);
                    self.report.batches += 1;
                    self.report.bytes += bytes.len() as u64;
                    let base = batch.base().expect("a negative offset does not pass as an entry");
                    JournalEvent::Replayed { partition, header: batch, base, lsn, bytes }
                }
                Body::Note(note) => {
                    self.report.notes += 1;
                    JournalEvent::ReplayedNote { partition, note, lsn }
                }
            });
        }
        self.state = State::Chunk(Place { position: at.position + header.len() as u64, ..at });
    }

    /// Handles a `place` that holds no valid chunk. The log may still continue in the next file, so recovery remembers
    /// `place` in `tail` and tries that file. If the next file does not begin with a valid chunk, the log ends at the
    /// place in `tail`.
    fn ends_at(&mut self, place: Place, reason: Option<CutReason>) {
        let here = End { place, reason };
        if self.report.chunks == 0
            && let JournalStart::At { resume, .. } = self.start
        {
            let is_full = self.size(place.index).saturating_sub(place.position) < SECTOR as u64;
            // If the log ended at the end of a file, the start of the next file has to be checked too.
            let is_sure = self.tail.map_or(!is_full, |tail| tail.reason.is_none());
            match resume {
                Resume::From { .. } => self.damaged = true,
                // No later incarnation has written anything.
                Resume::Clean { .. } if reason.is_none() && is_sure => {
                    self.state = State::Syncing(self.tail.take().unwrap_or(here));
                    return;
                }
                Resume::Clean { .. } => {}
            }
        }
        let next = place.index + 1;
        let follows =
            self.files.get(next).is_some_and(|&(file, _)| file.0 == self.files[place.index].0.0 + 1);
        let end = match self.tail.take() {
            None if follows => {
                self.tail = Some(here);
                self.state = State::File(next);
                return;
            }
            None => here,
            Some(tail) => End { place: tail.place, reason: tail.reason.or(reason) },
        };
        self.read_bytes = READ_BYTES;
        self.state = State::Behind(end.place, end);
    }

    fn look_behind(&mut self, at: Place, end: End) -> Result<(), FatalReason> {
        if at.index >= self.files.len() {
            return self.judge(end);
        }
        let left = self.size(at.index).saturating_sub(at.position);
        if left < SECTOR as u64 {
            self.state = State::Behind(Place { index: at.index + 1, position: 0 }, end);
            return Ok(());
        }
        let Some(sector) = self.bytes(at, SECTOR) else {
            return Ok(());
        };
        if !is_zero(&sector) {
            if let Some(header) = ChunkHeader::parse(&sector).filter(|h| self.belongs_here(h, at)) {
                self.incarnation_seen = self.incarnation_seen.max(header.incarnation);
                self.damaged |=
                    header.incarnation >= self.last.incarnation && header.flushed > self.last.sequence;
                self.after = Place { position: at.position + header.len() as u64, ..at };
            }
            if self.after.index == at.index && at.position < self.after.position {
                self.bytes_after += SECTOR as u64;
            }
        }
        self.state = State::Behind(Place { position: at.position + SECTOR as u64, ..at }, end);
        Ok(())
    }

    /// Decides whether flushed bytes are missing, after recovery has read everything.
    fn judge(&mut self, end: End) -> Result<(), FatalReason> {
        let at = self.position(end.place);
        // Any bytes after the end are reported, except zeros and leftovers. They are mostly a torn write or the middle
        // of a leftover, but a damaged chunk whose header is lost looks the same.
        if end.reason.is_some() || self.bytes_after > 0 || self.damaged {
            let cut = Cut {
                file: at.file,
                position: at.position,
                reason: end.reason.unwrap_or(CutReason::Missing),
                bytes_after: self.bytes_after,
                damaged: self.damaged,
            };
            tracing::warn!(shard = %self.config.shard, ?cut, "the journal ends here; what follows is a torn write or damage");
            self.report.cut = Some(cut);
        }
        if self.damaged {
            // The error names the place where the missing chunk should be.
            let file = if self.report.chunks == 0 { self.first } else { at.file };
            let position = if file == at.file { at.position } else { 0 };
            let sequence = self.last.sequence + 1;
            self.damage(FatalReason::JournalDamaged { file, position, sequence })?;
        }
        self.state = State::Syncing(end);
        Ok(())
    }

    fn damage(&mut self, damage: FatalReason) -> Result<(), FatalReason> {
        self.damaged = true;
        match self.config.on_damage {
            OnDamage::Refuse => return Err(damage),
            OnDamage::Truncate => {
                tracing::error!(
                    %damage,
                    "truncating at the damage and losing the records after it, as `storage.recovery: truncate` allows"
                )
            }
        }
        Ok(())
    }

    /// Converts `place`, which indexes `files`, to a file number and position. An index past the last file maps to the
    /// start of a new file.
    fn position(&self, place: Place) -> LogPosition {
        let new = || self.files.last().map_or(self.first, |&(last, _)| FileNo(last.0 + 1));
        let file = self.files.get(place.index).map_or_else(new, |&(file, _)| file);
        LogPosition { file, position: place.position }
    }

    fn finish(&mut self, end: End) -> Recovered {
        let mut at = self.position(end.place);
        // No chunk follows the file's header, and the header may not be durable. It is written
        // again with the first chunk.
        if at.position == SECTOR as u64 {
            at.position = 0;
        }
        // Damage can end the log in a file that was full and adopted, or before one.
        if self.damaged && at.position > 0 {
            at = LogPosition { file: FileNo(at.file.0 + 1), position: 0 };
        }
        let unused = self.files.iter_mut().filter(|(file, _)| LogPosition { file: *file, position: 0 } >= at);
        for (_, bytes) in unused.chain(&mut self.spares).filter(|(file, _)| self.linked.contains(file)) {
            *bytes = UNUSABLE;
        }
        let is_new = self.start == JournalStart::Begin && self.report.files == 0;
        let begun = std::mem::take(&mut self.begun);
        let oldest = begun.first().map_or(at.file, |begun| begun.file);
        let size = |&(file, bytes): &(FileNo, u64)| (file, bytes / SECTOR as u64 * SECTOR as u64);
        let all = self.spares.iter().chain(&self.files).map(size);
        let (spares, ready) = all.partition(|&(file, _)| file < oldest);
        Recovered {
            journal: self.journal.unwrap_or(self.config.new_journal),
            incarnation: self.incarnation_seen + 1,
            next_sequence: self.last.sequence + 1,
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
