//! The files of a running journal: which are needed, which can be reused, and which is created next.
//!
//! This module is pure and owned by the writer. File numbers only grow. At most one file creation and one file removal
//! are in progress at a time. A file goes through these states:
//! - *ready*: chunks may be written to it.
//! - *begun*: it holds a chunk.
//! - *spare*: recovery no longer needs it. It will be recycled under a new number, or removed.
//!
//! A full file may be *adopted*: hard-linked into a partition's folder as a segment. Recycling would overwrite the
//! segment's data, so the journal unlinks an adopted file instead. When retention deletes the segment, the file may
//! come back as a spare under its old number. After a restart, this module no longer knows which files were adopted. As
//! a safeguard, the disk driver refuses to recycle any file that has a second hard link.
//!
//! Each file header has a field `oldest`: the number of the oldest file that was still needed when the header was
//! written. If there is no checkpoint, recovery starts at that file, and reports data loss if the file is missing. A
//! spare must therefore stay until a durable header names a later file as `oldest`. Only then is the spare recycled or
//! removed. If a removed file reappears after a crash, it becomes a spare again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::Resume;
use super::{JournalConfig, LogPosition, OpCounter};
use crate::log::disk::{DiskError, DiskOp, FileName, FileNo, OpNo};
use crate::time::Instant;

/// Delay after a failure before the next attempt to create a journal file.
const MAKE_RETRY: Duration = Duration::from_secs(1);

/// A sentinel file size for a file that must never be written again. The file then appears to have the wrong size, and
/// such files are removed or replaced rather than reused.
pub(super) const UNUSABLE: u64 = 0;

/// A journal file that holds at least one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Begun {
    pub file: FileNo,
    /// Sequence number of the file's first chunk.
    pub sequence: u64,
    /// The oldest file that was still needed when the header of this file was written.
    pub oldest: FileNo,
}

#[derive(Debug)]
pub(super) struct FoundFiles {
    /// The files numbered `oldest` or higher, with their sizes in bytes. Files that come after the end of the journal
    /// may not have the configured size.
    pub ready: BTreeMap<FileNo, u64>,
    /// The files in `ready` that hold valid chunks, ordered by number.
    pub begun: Vec<Begun>,
    /// Files before `oldest`, which recovery does not need, with their sizes in bytes.
    pub spares: BTreeMap<FileNo, u64>,
    pub oldest: FileNo,
}

#[derive(Debug)]
pub(super) struct Files {
    bytes: u64,
    spares_max: usize,
    /// Whether full journal files are currently being hard-linked as segments instead of recycled.
    pub is_adopting: bool,
    /// Whether the most recent file was created so late that writes had to wait for it. If so, the next file skips
    /// zero-filling to be ready sooner.
    pub was_late: bool,
    /// The fully allocated files that are in use or ready for use, with their sizes in bytes. They include
    /// the files in `begun`.
    ready: BTreeMap<FileNo, u64>,
    /// The files that hold chunks, ordered by number, with their sizes in bytes.
    begun: VecDeque<(Begun, u64)>,
    /// Total size of the files in `begun` except the last one, in bytes.
    full_bytes: u64,
    /// The oldest file that recovery still needs. Earlier files have been released and are not in `ready` or `begun`.
    oldest: FileNo,
    /// Files before `oldest`, which recovery no longer needs, with their sizes in bytes.
    spares: BTreeMap<FileNo, u64>,
    /// Files that hold chunks but whose headers may not be durable yet, ordered by number.
    announced: VecDeque<Begun>,
    /// Each file header names the oldest file that was still needed. This is the highest such file number in any
    /// durable header. Recovery never starts at an earlier file, even without a checkpoint. Only spares with a lower
    /// number may be recycled or removed.
    free_below: FileNo,
    /// File numbers that may already be taken by an unusable file on disk. A new file with such a number must be
    /// created with [`DiskOp::Prepare`], which replaces an existing file. Recycling would not work: it renames a spare,
    /// and that rename must not overwrite a file.
    misfits: BTreeSet<FileNo>,
    making: Option<Making>,
    removing: Option<(OpNo, FileNo)>,
    /// When to retry a failed file creation; `None` if the last attempt succeeded. No new file becomes available until
    /// a retry succeeds.
    again_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Making {
    op: OpNo,
    file: FileNo,
    way: Way,
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Recycle(FileNo),
    Prepare,
}

impl Files {
    /// Builds the state from the files that recovery found. `end` is the position of the next chunk to write. `flushed`
    /// is the sequence number of the last recovered chunk; all recovered chunks are durable.
    pub fn new(config: &JournalConfig, found: FoundFiles, end: LogPosition, flushed: u64) -> Self {
        let FoundFiles { mut ready, begun, spares, oldest } = found;
        // Files after the end were created ahead. They may hold chunks of earlier incarnations, which recovery no
        // longer accepts. Files of another size than the configured one are created again.
        let misfits: BTreeSet<_> = ready
            .iter()
            .filter(|&(&file, &bytes)| (file > end.file && bytes != config.file_bytes) || bytes == UNUSABLE)
            .map(|(&file, _)| file)
            .collect();
        ready.retain(|file, _| !misfits.contains(file));
        let mut files = Self {
            bytes: config.file_bytes,
            spares_max: config.spare_files_max,
            is_adopting: false,
            was_late: false,
            ready,
            begun: VecDeque::new(),
            full_bytes: 0,
            oldest,
            spares,
            announced: VecDeque::new(),
            free_below: FileNo(0),
            misfits,
            making: None,
            removing: None,
            again_at: None,
        };
        for begun in begun {
            files.push_begun(begun);
        }
        files.on_flushed(flushed);
        files
    }

    pub fn is_ready(&self, file: FileNo) -> bool {
        self.ready.contains_key(&file)
    }

    /// Returns the size in bytes of a file that exists or will be created.
    pub fn size_of(&self, file: FileNo) -> u64 {
        self.ready.get(&file).copied().unwrap_or(self.bytes)
    }

    pub fn oldest(&self) -> FileNo {
        self.oldest
    }

    /// Returns the number of journal files, including spares and preallocated files.
    pub fn count(&self) -> u64 {
        (self.ready.len() + self.spares.len()) as u64
    }

    /// Returns how many files to preallocate after the current file. One is not always enough, because heavy traffic
    /// can fill a file faster than a busy disk creates the next.
    pub fn ahead(&self) -> u64 {
        // A failed attempt is repeated even if adoption has ended since.
        if self.is_adopting || self.cannot_be_made() { 2 } else { 1 }
    }

    pub fn mark_adopted(&mut self, file: FileNo) {
        assert!(self.begun.back().is_some_and(|(last, _)| file < last.file), "only a full file is adopted");
        *self.ready.get_mut(&file).expect("a file is adopted before it is released") = UNUSABLE;
    }

    /// Whether the journal can take `file` back as a spare. The file was hard-linked as a segment, and that segment has
    /// been deleted. The file's number must be unused, and there must be room for another spare.
    pub fn wants_back(&self, file: FileNo) -> bool {
        let is_taken = self.spares.contains_key(&file)
            || self.removing.is_some_and(|(_, removing)| removing == file)
            || matches!(self.making, Some(Making { way: Way::Recycle(from), .. }) if from == file);
        file < self.free_below && !is_taken && self.usable_spares() < self.spares_max
    }

    pub fn take_back(&mut self, file: FileNo) {
        self.spares.insert(file, self.bytes);
    }

    fn usable_spares(&self) -> usize {
        self.spares.values().filter(|&&bytes| bytes != UNUSABLE).count()
    }

    /// Records that chunk `sequence` is the first chunk of `file`.
    pub fn begin(&mut self, file: FileNo, sequence: u64) {
        self.push_begun(Begun { file, sequence, oldest: self.oldest });
    }

    fn push_begun(&mut self, begun: Begun) {
        if let Some((last, bytes)) = self.begun.back() {
            assert!(last.file < begun.file, "files are begun in order");
            self.full_bytes += bytes;
        }
        self.announced.push_back(begun);
        self.begun.push_back((begun, self.size_of(begun.file)));
    }

    /// Records that every chunk up to sequence `flushed` is durable. This may allow released files to be recycled.
    pub fn on_flushed(&mut self, flushed: u64) {
        while let Some(begun) = self.announced.front()
            && begun.sequence <= flushed
        {
            self.free_below = self.free_below.max(begun.oldest);
            self.announced.pop_front();
        }
    }

    /// Returns the file at which recovery must start in order to replay chunk `sequence`.
    ///
    /// Only files whose first chunk is durable are candidates. The result is the newest candidate that begins at or
    /// before `sequence`, or else the oldest candidate. It is `None` if there is no candidate.
    pub fn resume_from(&self, sequence: u64, flushed: u64) -> Option<Resume> {
        let begins = |max: u64| self.begun.iter().rev().find(|(b, _)| b.sequence <= max);
        let oldest = || self.begun.front().filter(|(b, _)| b.sequence <= flushed);
        let (begun, _) = begins(sequence.min(flushed)).or_else(oldest)?;
        Some(Resume::From { file: begun.file, sequence: begun.sequence })
    }

    /// Marks the files before `file` for recycling or removal, because recovery no longer needs them.
    pub fn release(&mut self, file: FileNo) {
        while let Some(&(begun, bytes)) = self.begun.front()
            && begun.file < file
        {
            self.begun.pop_front();
            self.full_bytes -= if self.begun.is_empty() { 0 } else { bytes };
        }
        let needed = self.ready.split_off(&file);
        self.spares.append(&mut self.ready);
        self.ready = needed;
        self.oldest = self.oldest.max(file);
    }

    /// Returns the journal's length in bytes, from the start of its oldest file in use up to `end`. `end` is the
    /// position of the next entry.
    pub fn live_bytes(&self, end: LogPosition) -> u64 {
        match self.begun.back() {
            Some((last, bytes)) if last.file < end.file => self.full_bytes + bytes + end.position,
            _ => self.full_bytes + end.position,
        }
    }

    /// Returns the next disk operation, which either creates the file `wanted` or removes a surplus spare file.
    pub fn next_op(&mut self, now: Instant, wanted: Option<FileNo>, ops: &mut OpCounter) -> Option<DiskOp> {
        if let Some(file) = wanted
            && self.making.is_none()
            && self.again_at.is_none_or(|at| at <= now)
            && let Some(way) = self.way_to_make(file)
        {
            let op = ops.next();
            self.making = Some(Making { op, file, way });
            return Some(match way {
                Way::Recycle(from) => {
                    self.spares.remove(&from);
                    DiskOp::Recycle { op, from, to: file }
                }
                Way::Prepare if self.is_adopting || self.was_late => {
                    DiskOp::Allocate { op, file, size: self.bytes }
                }
                Way::Prepare => DiskOp::Prepare { op, file, size: self.bytes },
            });
        }
        if self.removing.is_none()
            && let Some(file) = self.surplus()
        {
            self.spares.remove(&file);
            let op = ops.next();
            self.removing = Some((op, file));
            return Some(DiskOp::Remove { op, file: FileName::Journal(file) });
        }
        None
    }

    /// Chooses how to create `file`. Returns `None` if the creation should wait, for one of two reasons:
    /// - A spare is about to become recyclable. Recycling is faster than zero-filling a new file.
    /// - No spare can be recycled, and the removal of surplus files has fallen behind.
    fn way_to_make(&self, file: FileNo) -> Option<Way> {
        if self.misfits.contains(&file) {
            return Some(Way::Prepare);
        }
        match self.free_spare(|bytes, full| bytes == full) {
            Some(from) => Some(Way::Recycle(from)),
            // New files must not outrun the removal of adopted ones.
            None if self.removing.is_some() && self.surplus().is_some() => None,
            None => (!self.frees_soon(file)).then_some(Way::Prepare),
        }
    }

    /// Returns the oldest spare file that may be recycled or removed and whose size matches. A size matches if
    /// `suits(size, configured file size)` is true.
    fn free_spare(&self, suits: impl Fn(u64, u64) -> bool) -> Option<FileNo> {
        let mut free = self.spares.range(..self.free_below);
        free.find(|&(_, &bytes)| suits(bytes, self.bytes)).map(|(&file, _)| file)
    }

    /// Returns a spare file to remove. If a spare has the wrong size, that one is chosen. If not, and there are too
    /// many spares, the oldest is chosen.
    fn surplus(&self) -> Option<FileNo> {
        let misfit = self.free_spare(|bytes, full| bytes != full);
        let is_too_many = self.usable_spares() > self.spares_max;
        misfit.or_else(|| self.free_spare(|_, _| is_too_many))
    }

    /// Whether a spare can soon be recycled to create the file `wanted`. A spare becomes recyclable once a durable file
    /// header marks it as obsolete, so this method checks the headers that are still being written. Only the headers of
    /// files before `wanted` count, because the others cannot be written until `wanted` exists.
    fn frees_soon(&self, wanted: FileNo) -> bool {
        let on_its_way = self.announced.iter().rev().find(|begun| begun.file < wanted);
        on_its_way
            .is_some_and(|begun| self.spares.range(..begun.oldest).any(|(_, &bytes)| bytes == self.bytes))
    }

    /// Whether the last attempt to create a file failed. Until a retry succeeds, only existing files can take chunks.
    pub fn cannot_be_made(&self) -> bool {
        self.again_at.is_some()
    }

    /// Returns when to retry creating the file `wanted`, or `None` if no retry is pending.
    pub fn make_again_at(&self, wanted: FileNo) -> Option<Instant> {
        self.again_at.filter(|_| self.making.is_none() && self.way_to_make(wanted).is_some())
    }

    /// Handles the result of creating or recycling a file.
    pub fn on_made(&mut self, now: Instant, op: OpNo, result: Result<(), DiskError>) {
        let Making { op: making, file, way } =
            self.making.take().expect("each file is made once and answered once");
        assert_eq!(making, op, "one file at a time is made");
        match (result, way) {
            (Err(DiskError::NotReusable), Way::Recycle(from)) => {
                self.spares.insert(from, UNUSABLE);
            }
            (Ok(()), _) => {
                self.misfits.remove(&file);
                self.ready.insert(file, self.bytes);
                self.again_at = None;
            }
            (Err(error), _) => {
                tracing::error!(%file, %error, "cannot create journal file; retrying every second");
                // After a failed rename, the file may have its old name or the new one.
                if matches!(way, Way::Recycle(_)) {
                    self.misfits.insert(file);
                }
                self.again_at = Some(now + MAKE_RETRY);
            }
        }
    }

    pub fn on_removed(&mut self, op: OpNo, result: Result<(), DiskError>) {
        let Some((_, file)) = self.removing.take_if(|(removing, _)| *removing == op) else {
            return;
        };
        if let Err(error) = result {
            tracing::warn!(%file, %error, "journal file that is no longer needed could not be removed");
        }
    }
}
