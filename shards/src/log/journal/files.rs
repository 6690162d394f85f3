//! Tracks the files of a running journal: which are needed, which can be reused, and which is created next.
//!
//! This module does no I/O, and the journal's writer owns its state. File numbers only grow. At most one file creation
//! and one file removal are in progress at a time. A file goes through these states:
//! - *ready*: chunks (the units of journal writes) may be written to the file.
//! - *begun*: the file holds a chunk.
//! - *spare*: recovery no longer needs the file. The file will be recycled under a new number, or removed.
//!
//! A full file may be *adopted*: hard-linked into a partition's folder as a segment. The journal later unlinks such a
//! file, because recycling would overwrite the segment. When retention drops the segment, the segment's link may be
//! moved back into the journal's folder as a spare.
//!
//! After a restart, this module no longer knows which files were adopted. As a safeguard, the disk driver refuses to
//! recycle any file that has a second hard link.
//!
//! Without a checkpoint, recovery starts at the file that the file headers name as `oldest`. If that file is missing,
//! recovery reports data loss. So spare 5, for example, must stay until a durable header says `oldest >= 6`. If a
//! removed file reappears after a crash, it becomes a spare again.

use std::collections::VecDeque;
use std::time::Duration;

use litemap::LiteMap;

use super::ReplayStart;
use super::{JournalConfig, LogPosition, OpCounter};
use crate::log::FatalReason;
use crate::log::disk::{DiskError, DiskOp, FileName, FileNo, OpNo};
use crate::time::Instant;

/// Delay after a failure before the next attempt to create a journal file.
const CREATE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A fake file size that marks a journal file as never to be written again. The mark works because files of the wrong
/// size are never recycled.
pub(super) const UNUSABLE: u64 = 0;

/// A journal file that holds at least one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StartedFile {
    pub file: FileNo,
    /// Sequence number of the file's first chunk.
    pub sequence: u64,
    /// The `oldest` field of this file's header: the first file to replay if recovery has no checkpoint.
    pub oldest: FileNo,
}

#[derive(Debug)]
pub(super) struct FoundFiles {
    /// The journal files that are in use or preallocated, with their sizes in bytes. Files after the end of the
    /// journal may have the wrong size, or the marker size `UNUSABLE`.
    pub ready: LiteMap<FileNo, u64>,
    /// The non-obsolete journal files that hold valid data, ordered by file number.
    pub begun: Vec<StartedFile>,
    /// Files before `oldest`, which recovery does not need, with their sizes in bytes.
    pub spares: LiteMap<FileNo, u64>,
    pub oldest: FileNo,
}

#[derive(Debug)]
pub(super) struct JournalFiles {
    bytes: u64,
    spares_max: usize,
    /// Whether partitions are currently *adopting* full journal files, that is, keeping them as segments. Adopted files
    /// cannot be recycled.
    pub is_adopting: bool,
    /// Whether the disk is short of space, so that the journal keeps as few files as it can.
    pub is_lean: bool,
    /// Whether the most recent file was created so late that writes had to wait for it. If so, the next file skips
    /// zero-filling to be ready sooner.
    pub was_late: bool,
    /// The fully allocated journal files, with their sizes in bytes. The map holds both the files that contain needed
    /// data and the empty files that are ready for writing.
    ready: LiteMap<FileNo, u64>,
    /// The files that hold chunks, ordered by number, with their sizes in bytes.
    begun: VecDeque<(StartedFile, u64)>,
    /// Total size in bytes of the journal files that recovery needs, except the file that is being written.
    full_bytes: u64,
    /// The oldest file that recovery still needs. Earlier files wait to be recycled or removed.
    oldest: FileNo,
    /// The obsolete files that wait to be recycled or removed, with their sizes in bytes. Recovery no longer needs
    /// them.
    spares: LiteMap<FileNo, u64>,
    /// The files whose header is not yet known to be durable, ordered by number. Once a header is durable, the files
    /// before its `oldest` field can be recycled or removed.
    unflushed_headers: VecDeque<StartedFile>,
    /// Only files with a lower number may be recycled or removed. Recovery never needs such files, even without a
    /// checkpoint.
    ///
    /// The value is the highest `oldest` field in any durable file header.
    free_below: FileNo,
    /// File numbers whose name may already be taken by an unusable file. These files must be created with
    /// [`DiskOp::Prepare`], which replaces an existing file. Recycling cannot replace a file.
    unusable: LiteMap<FileNo, ()>,
    /// The sizes of the files that must be made larger than the others, because they begin with a large batch.
    enlarged: LiteMap<FileNo, u64>,
    creation: Option<FileCreation>,
    removing: Option<(OpNo, FileNo)>,
    /// When to retry a failed file creation; `None` if the last attempt succeeded. No new file becomes available until
    /// a retry succeeds.
    create_retry_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct FileCreation {
    op: OpNo,
    file: FileNo,
    method: CreationMethod,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
enum CreationMethod {
    Recycle(FileNo),
    Prepare,
}

impl JournalFiles {
    /// Builds the state from the files that recovery found. `end` is the position of the next chunk to write. `flushed`
    /// is the sequence number of the last recovered chunk; all recovered chunks are durable.
    pub fn new(config: &JournalConfig, found: FoundFiles, end: LogPosition, flushed: u64) -> Self {
        let FoundFiles { mut ready, begun, spares, oldest } = found;
        // Files after the end were created ahead. They may hold chunks of earlier incarnations, which recovery no
        // longer accepts. Files of another size than the configured one are created again.
        let mut unusable = LiteMap::new();
        for (&file, &bytes) in ready.iter() {
            if (file > end.file && bytes != config.file_bytes) || bytes == UNUSABLE {
                unusable.insert(file, ());
            }
        }
        ready.retain(|file, _| !unusable.contains_key(file));
        let mut files = Self {
            bytes: config.file_bytes,
            spares_max: config.spare_files_max,
            is_adopting: false,
            is_lean: false,
            was_late: false,
            ready,
            begun: VecDeque::new(),
            full_bytes: 0,
            oldest,
            spares,
            unflushed_headers: VecDeque::new(),
            free_below: FileNo(0),
            unusable,
            enlarged: LiteMap::new(),
            creation: None,
            removing: None,
            create_retry_at: None,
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
        self.ready.get(&file).or(self.enlarged.get(&file)).copied().unwrap_or(self.bytes)
    }

    /// Has a file that holds no chunk yet made again with `bytes`, if it is smaller.
    pub fn enlarge(&mut self, file: FileNo, bytes: u64) {
        if self.size_of(file) < bytes {
            self.ready.remove(&file);
            self.unusable.insert(file, ());
            self.enlarged.insert(file, bytes.next_multiple_of(self.bytes));
        }
    }

    pub fn oldest(&self) -> FileNo {
        self.oldest
    }

    /// Returns the number of journal files, including spares and preallocated files.
    pub fn count(&self) -> u64 {
        (self.ready.len() + self.spares.len()) as u64
    }

    /// Returns the numbers of those files.
    pub fn numbers(&self) -> impl Iterator<Item = FileNo> {
        self.spares.iter().chain(self.ready.iter()).map(|(&file, _)| file)
    }

    /// Returns how many files to preallocate after the current file. One is not always enough, because heavy traffic
    /// can fill a file faster than a busy disk creates the next.
    pub fn ahead(&self) -> u64 {
        // A failed attempt is repeated even if adoption has ended since.
        if !self.is_lean && (self.is_adopting || self.has_creation_failed()) { 3 } else { 1 }
    }

    fn spares_max(&self) -> usize {
        if self.is_lean { self.spares_max.min(1) } else { self.spares_max }
    }

    /// Returns the number of released files that stay until the header of a new file says so.
    pub fn awaiting_header(&self) -> usize {
        let named = self.begun.back().map_or(self.oldest, |(last, _)| last.oldest);
        self.spares.keys().filter(|&&file| file >= named).count()
    }

    pub fn mark_adopted(&mut self, file: FileNo) {
        assert!(self.begun.back().is_some_and(|(last, _)| file < last.file), "only a full file is adopted");
        *self.ready.get_mut(&file).expect("a file is adopted before it is released") = UNUSABLE;
    }

    /// Whether a former journal file, since used as a segment, can be taken back for recycling. This requires that:
    /// - Recovery will never look for this file number.
    /// - The number is not in the recycling pool, and no removal or rename of it is in flight.
    /// - The recycling pool has room.
    pub fn wants_back(&self, file: FileNo) -> bool {
        let is_taken = self.spares.contains_key(&file)
            || self.removing.is_some_and(|(_, removing)| removing == file)
            || matches!(self.creation, Some(FileCreation { method: CreationMethod::Recycle(from), .. }) if from == file);
        file < self.free_below && !is_taken && self.usable_spares() < self.spares_max()
    }

    pub fn take_back(&mut self, file: FileNo) {
        self.spares.insert(file, self.bytes);
    }

    fn usable_spares(&self) -> usize {
        self.spares.values().filter(|&&bytes| bytes != UNUSABLE).count()
    }

    /// Records that chunk `sequence` is the first chunk of `file`.
    pub fn begin(&mut self, file: FileNo, sequence: u64) {
        self.push_begun(StartedFile { file, sequence, oldest: self.oldest });
    }

    fn push_begun(&mut self, begun: StartedFile) {
        if let Some((last, bytes)) = self.begun.back() {
            assert!(last.file < begun.file, "files are begun in order");
            self.full_bytes += bytes;
        }
        self.unflushed_headers.push_back(begun);
        self.begun.push_back((begun, self.size_of(begun.file)));
    }

    /// Records that every chunk up to sequence `flushed` is durable. This may allow released files to be recycled.
    pub fn on_flushed(&mut self, flushed: u64) {
        while let Some(begun) = self.unflushed_headers.front()
            && begun.sequence <= flushed
        {
            self.free_below = self.free_below.max(begun.oldest);
            self.unflushed_headers.pop_front();
        }
    }

    /// Returns the file at which recovery must start in order to replay the write numbered `sequence`.
    ///
    /// `flushed` is the number of the last durable write. Recovery can start only in a file whose first write is
    /// durable. Returns `None` if there is no such file.
    pub fn resume_from(&self, sequence: u64, flushed: u64) -> Option<ReplayStart> {
        let begins = |max: u64| self.begun.iter().rev().find(|(b, _)| b.sequence <= max);
        let oldest = || self.begun.front().filter(|(b, _)| b.sequence <= flushed);
        let (begun, _) = begins(sequence.min(flushed)).or_else(oldest)?;
        Some(ReplayStart::From { file: begun.file, sequence: begun.sequence })
    }

    /// Marks the files before `file` for recycling or removal, because recovery no longer needs them.
    pub fn release(&mut self, file: FileNo) {
        while let Some(&(begun, bytes)) = self.begun.front()
            && begun.file < file
        {
            self.begun.pop_front();
            self.full_bytes -= if self.begun.is_empty() { 0 } else { bytes };
        }
        for (&released, &bytes) in self.ready.iter().take_while(|&(&ready, _)| ready < file) {
            self.spares.insert(released, bytes);
        }
        self.ready.retain(|&ready, _| ready >= file);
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
        if self.is_lean && wanted.is_none() {
            // The file that could not be made is no longer needed.
            self.create_retry_at = None;
        }
        if let Some(file) = wanted
            && self.creation.is_none()
            && self.create_retry_at.is_none_or(|at| at <= now)
            && let Some(method) = self.creation_method(file)
        {
            let (op, size) = (ops.next(), self.size_of(file));
            self.creation = Some(FileCreation { op, file, method, bytes: size });
            return Some(match method {
                CreationMethod::Recycle(from) => {
                    self.spares.remove(&from);
                    DiskOp::Recycle { op, from, to: file }
                }
                CreationMethod::Prepare if self.is_adopting || self.was_late => {
                    DiskOp::Allocate { op, file, size }
                }
                CreationMethod::Prepare => DiskOp::Prepare { op, file, size },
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

    /// Decides whether to create `file` by recycling or by allocating. Returns `None` to postpone the allocation if:
    /// - An old file will soon be recyclable. Recycling is faster than zero-filling a new file.
    /// - File removals have fallen behind. Allocations must not outpace removals.
    fn creation_method(&self, file: FileNo) -> Option<CreationMethod> {
        let is_misfit = self.unusable.contains_key(&file);
        match self.free_spare(|bytes, full| bytes == full && !is_misfit) {
            Some(from) => Some(CreationMethod::Recycle(from)),
            // New files must not outrun the removal of adopted or enlarged ones.
            None if self.removing.is_some() && self.surplus().is_some() => None,
            None => (is_misfit || !self.frees_soon(file)).then_some(CreationMethod::Prepare),
        }
    }

    /// Returns the oldest file that is safe to recycle or remove, and that passes the filter `suits`. The filter
    /// receives the file's size and the configured size.
    fn free_spare(&self, suits: impl Fn(u64, u64) -> bool) -> Option<FileNo> {
        self.spares_below(self.free_below).find(|&(_, bytes)| suits(bytes, self.bytes)).map(|(file, _)| file)
    }

    fn spares_below(&self, end: FileNo) -> impl Iterator<Item = (FileNo, u64)> {
        self.spares.iter().map(|(&file, &bytes)| (file, bytes)).take_while(move |&(file, _)| file < end)
    }

    /// Returns a spare file to remove. If a spare has the wrong size, that one is chosen. If not, and there are too
    /// many spares, the oldest is chosen.
    fn surplus(&self) -> Option<FileNo> {
        let misfit = self.free_spare(|bytes, full| bytes != full);
        let is_too_many = self.usable_spares() > self.spares_max();
        misfit.or_else(|| self.free_spare(|_, _| is_too_many))
    }

    /// Whether a pending write will make an old file recyclable as `wanted`, once the write is durable.
    fn frees_soon(&self, wanted: FileNo) -> bool {
        // Only the headers of files before `wanted` count. Later headers cannot be written until `wanted` exists.
        let on_its_way = self.unflushed_headers.iter().rev().find(|begun| begun.file < wanted);
        on_its_way.is_some_and(|begun| self.spares_below(begun.oldest).any(|(_, bytes)| bytes == self.bytes))
    }

    pub fn is_creating(&self) -> bool {
        self.creation.is_some()
    }

    /// Whether the last attempt to create a file failed. Until a retry succeeds, the journal can only fill its existing
    /// files.
    pub fn has_creation_failed(&self) -> bool {
        self.create_retry_at.is_some()
    }

    /// Returns when to retry creating the file `wanted`, or `None` if no retry is pending.
    pub fn next_create_retry(&self, wanted: FileNo) -> Option<Instant> {
        self.create_retry_at.filter(|_| self.creation.is_none() && self.creation_method(wanted).is_some())
    }

    /// Handles the result of creating or recycling a file.
    pub fn on_created(
        &mut self,
        now: Instant,
        op: OpNo,
        result: Result<(), DiskError>,
    ) -> Result<(), FatalReason> {
        let FileCreation { op: creation, file, method, bytes } =
            self.creation.take().expect("each file is made once and answered once");
        assert_eq!(creation, op, "one file at a time is made");
        match (result, method) {
            (Err(DiskError::NotReusable), CreationMethod::Recycle(from)) => {
                self.spares.insert(from, UNUSABLE);
            }
            (Ok(()), _) if bytes < self.size_of(file) => {}
            (Ok(()), _) => {
                self.unusable.remove(&file);
                self.enlarged.remove(&file);
                self.ready.insert(file, bytes);
                self.create_retry_at = None;
            }
            // What is written from now on would go to files that no recovery finds.
            (Err(DiskError::Missing), CreationMethod::Prepare) => {
                return Err(FatalReason::JournalFolderMissing { file });
            }
            (Err(error), _) => {
                tracing::error!(%file, %error, "cannot create journal file; retrying every second");
                // After a failed rename, the file may have its old name or the new one.
                if let CreationMethod::Recycle(from) = method {
                    self.unusable.insert(file, ());
                    // A quota can refuse a rename. Removing the old file then makes the room for the new one.
                    if error == DiskError::NoSpace {
                        self.spares.insert(from, UNUSABLE);
                    }
                }
                self.create_retry_at = Some(now + CREATE_RETRY_DELAY);
            }
        }
        Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ShardId;

    #[test]
    fn enlarged_files_do_not_outrun_a_slow_removal() {
        let config = JournalConfig::new(ShardId(0), 0);
        let (current, next, large) = (FileNo(3), FileNo(4), 2 * config.file_bytes);
        let found = FoundFiles {
            ready: [(current, config.file_bytes)].into_iter().collect(),
            begun: vec![StartedFile { file: current, sequence: 1, oldest: current }],
            spares: [(FileNo(1), large), (FileNo(2), large)].into_iter().collect(),
            oldest: current,
        };
        let mut files = JournalFiles::new(&config, found, LogPosition { file: current, position: 0 }, 1);
        let mut ops = OpCounter::default();
        assert!(matches!(files.next_op(Instant::ZERO, None, &mut ops), Some(DiskOp::Remove { .. })));
        files.enlarge(next, large);
        assert!(files.next_op(Instant::ZERO, Some(next), &mut ops).is_none());
    }
}
