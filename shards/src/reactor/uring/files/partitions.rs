//! One shard's cached state of the `partitions` directory: which files are open, and which folders are
//! known to be durable.
//!
//! The cache belongs to one shard core. File handles are shared between this cache and the operations that use them. If
//! too many files are open, unused handles are evicted in LRU order. The cache holds no handle of a deleted file. A
//! handle opened during a deletion is not cached either, because it may refer to the deleted file or to a new file at
//! the same path.
//!
//! A dirty file is flushed before it is evicted, because the kernel may forget a writeback error once the file's last
//! descriptor is closed. A later flush would then wrongly succeed. If this *eviction flush* fails, its error is saved
//! and reported the next time the log flushes the file.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, io};

use rustix::fs::{Mode, OFlags};

use super::Fd;
use super::dontcache::DontCacheSupport;
use crate::ids::{Map, PartitionId};
use crate::log::disk::{DiskError, FileName, FolderName, SECTOR};
use crate::reactor::lifecycle::StartError;

/// The shard starts kernel writeback of a file each time this many bytes have been written to it. This cuts the tail
/// latency of journal flushes. Measurements on a shared host writing 286 MiB/s:
/// - The slowest flushes took 22-32 ms with early writeback and 218-249 ms without. The p50 and p99 did not change.
/// - A sync after writing 64 MiB took 1-5 ms with early writeback and 360-400 ms without.
pub(super) const WRITE_BACK_BYTES: u64 = 1024 * 1024;

pub(in crate::reactor::uring) struct PartitionsDir {
    pub path: PathBuf,
    pub dir: OwnedFd,
    pub dontcache: DontCacheSupport,
    open: Map<FileName, OpenFile>,
    /// Open files that may be closed without a flush, ordered by their last use.
    clean: BTreeMap<u64, FileName>,
    /// Open files that must be flushed before they may be closed, ordered by their last use.
    dirty: BTreeMap<u64, FileName>,
    /// The number of files that are being flushed so that they can be closed.
    evicting: usize,
    uses: u64,
    open_max: usize,
    /// A counter that is incremented at the start and at the end of each file or folder removal. A disk operation reads
    /// it before and after its own work to detect a concurrent removal.
    pub removals: u64,
    /// The partitions whose folder is known to survive a crash, because this process has flushed its directory entry.
    pub durable_folders: BTreeSet<PartitionId>,
    pub evicted: u64,
    /// The files of which a slice is being flushed for the disk scheduler.
    pub slice_flushes: Vec<FileName>,
    /// The descriptors that have left the cache in this turn. Closing them may sleep, so the ring does it.
    pub closing: Vec<Fd>,
}

struct OpenFile {
    fd: Fd,
    last_use: u64,
    /// The number of changes to the file since it was opened.
    changes: u64,
    /// The file's modification count at the start of its last successful flush. A higher current count means that the
    /// file is dirty.
    flushed: u64,
    /// Whether the file is being flushed so that it can be closed.
    is_evicting: bool,
    /// The error of a failed eviction flush, which is the flush before a dirty file is closed. The error is reported
    /// when the log later flushes this file.
    failed: Option<DiskError>,
    /// The byte range `(start, end)` spanning the writes that still await writeback.
    unwritten: Option<(u64, u64)>,
}

/// A flush of an open file. `changes` is the file's modification count when the flush began.
pub(super) struct FileFlush {
    pub file: FileName,
    pub fd: Fd,
    changes: u64,
}

/// A file range for which to start kernel writeback.
pub(super) struct WriteBack {
    pub fd: Fd,
    pub position: u64,
    pub len: u32,
}

impl PartitionsDir {
    /// Opens the directory, creating it if it is missing. Whenever more than `open_max` files are open, the cache
    /// closes unused ones.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created or opened.
    pub fn open(path: &Path, open_max: usize) -> Result<Self, StartError> {
        let failed = |error: io::Error| StartError::PartitionsDir { path: path.to_owned(), error };
        fs::create_dir_all(path).map_err(failed)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = rustix::fs::open(path, flags, Mode::empty()).map_err(|e| failed(e.into()))?;
        Ok(Self {
            path: std::path::absolute(path).map_err(failed)?,
            dir,
            dontcache: DontCacheSupport::default(),
            open: Map::default(),
            clean: BTreeMap::new(),
            dirty: BTreeMap::new(),
            evicting: 0,
            uses: 0,
            open_max,
            removals: 0,
            durable_folders: BTreeSet::new(),
            evicted: 0,
            slice_flushes: Vec::new(),
            closing: Vec::new(),
        })
    }

    /// Returns the cached descriptor of `file`, if any, and marks the file as most recently used.
    pub fn find(&mut self, file: FileName) -> Option<Fd> {
        self.uses += 1;
        let uses = self.uses;
        self.update(file, |open| {
            open.last_use = uses;
            Rc::clone(&open.fd)
        })
    }

    /// Applies `change` to the cache entry of `file`, and updates the `clean` and `dirty` eviction lists to match.
    fn update<R>(&mut self, file: FileName, change: impl FnOnce(&mut OpenFile) -> R) -> Option<R> {
        let open = self.open.get_mut(&file)?;
        self.clean.remove(&open.last_use);
        self.dirty.remove(&open.last_use);
        let said = change(open);
        if open.failed.is_none() && !open.is_evicting {
            let is_clean = open.flushed == open.changes;
            let by_use = if is_clean { &mut self.clean } else { &mut self.dirty };
            by_use.insert(open.last_use, file);
        }
        Some(said)
    }

    /// Caches the newly opened `fd` and returns the descriptor to use. If another operation has opened `file` in the
    /// meantime, the already cached descriptor is returned instead.
    pub fn opened(&mut self, file: FileName, fd: Fd) -> Fd {
        if let Some(open) = self.find(file) {
            self.closing.push(fd);
            return open;
        }
        self.close_unused(self.open_max.saturating_sub(1));
        let open = OpenFile {
            fd: Rc::clone(&fd),
            last_use: 0,
            changes: 0,
            flushed: 0,
            is_evicting: false,
            failed: None,
            unwritten: None,
        };
        self.open.insert(file, open);
        self.find(file);
        fd
    }

    /// Closes clean, unused files until at most `most` files are open, or until no such file is left.
    fn close_unused(&mut self, most: usize) {
        while self.open.len() > most && self.evict_one() {}
    }

    /// Frees a descriptor at once, for a shard that has none left. Returns whether it could.
    pub(super) fn close_one(&mut self) -> bool {
        self.evict_one() && self.closing.pop().is_some()
    }

    /// Evicts the least recently used file that is clean and unused. Returns whether there was one.
    fn evict_one(&mut self) -> bool {
        let Some(file) = self.unused(&self.clean) else { return false };
        self.remove(file);
        self.evicted += 1;
        true
    }

    pub(super) fn open_count(&self) -> usize {
        self.open.len() + self.closing.len()
    }

    /// Returns the least recently used file in `by_use` that no operation uses.
    fn unused(&self, by_use: &BTreeMap<u64, FileName>) -> Option<FileName> {
        by_use.values().copied().find(|file| Rc::strong_count(&self.open[file].fd) == 1)
    }

    fn remove(&mut self, file: FileName) {
        if let Some(open) = self.open.remove(&file) {
            self.clean.remove(&open.last_use);
            self.dirty.remove(&open.last_use);
            self.evicting -= usize::from(open.is_evicting);
            self.closing.push(open.fd);
        }
    }

    /// If too many files are open, or fewer than `wanted` are leaving, picks a dirty file to evict and returns the flush
    /// to run before that file is closed.
    pub(super) fn next_to_evict(&mut self, wanted: usize) -> Option<FileFlush> {
        if self.open.len() - self.evicting <= self.open_max && self.evicting >= wanted {
            return None;
        }
        let file = self.unused(&self.dirty)?;
        self.evicting += 1;
        self.update(file, |open| open.is_evicting = true);
        self.flush(file)
    }

    /// Prepares a flush for the caller to run. The flush covers all changes made to the file so far. Returns `None` if
    /// the file is not open.
    pub(super) fn flush(&self, file: FileName) -> Option<FileFlush> {
        let open = self.open.get(&file)?;
        Some(FileFlush { file, fd: Rc::clone(&open.fd), changes: open.changes })
    }

    /// Handles the completion of a flush that the log requested, and returns the result to report.
    ///
    /// The kernel reports a write error only once, possibly to the flush that precedes closing the file
    /// ([`Self::next_to_evict`]) or to that of a slice.
    /// - If that other flush has failed, its error is returned.
    /// - If that other flush is still running, a success proves nothing. The result is `None`, and the caller must
    ///   flush again.
    pub(super) fn flushed(
        &mut self,
        flush: &FileFlush,
        result: Result<(), DiskError>,
    ) -> Option<Result<(), DiskError>> {
        if !self.is_of(flush) {
            return Some(result);
        }
        let open = &self.open[&flush.file];
        if (open.is_evicting || self.slice_flushes.contains(&flush.file)) && result.is_ok() {
            return None;
        }
        let result = open.failed.map_or(result, Err);
        self.update(flush.file, |open| {
            if result.is_ok() {
                open.flushed = open.flushed.max(flush.changes);
            }
        });
        Some(result)
    }

    /// Records the result of a flush that was started so that the file can be closed. Then closes unused files if too
    /// many are open.
    pub(super) fn left(&mut self, flush: FileFlush, result: Result<(), DiskError>) {
        if self.is_of(&flush) {
            self.evicting -= 1;
            self.update(flush.file, |open| {
                open.is_evicting = false;
                match result {
                    Ok(()) => open.flushed = open.flushed.max(flush.changes),
                    Err(error) => open.failed = Some(error),
                }
            });
        }
        drop(flush);
        self.trim();
    }

    /// Closes clean, unused files while too many are open.
    pub(super) fn trim(&mut self) {
        self.close_unused(self.open_max);
    }

    /// Keeps the `failure` of a slice's flush for the log's next flush of the file.
    pub(super) fn on_slice_flushed(&mut self, file: FileName, failure: Option<DiskError>) {
        let at = self.slice_flushes.iter().position(|flushing| *flushing == file);
        self.slice_flushes.swap_remove(at.expect("its start was noted"));
        self.update(file, |open| open.failed = open.failed.or(failure));
    }

    /// Whether the flushed file is still open under the same descriptor.
    fn is_of(&self, flush: &FileFlush) -> bool {
        self.open.get(&flush.file).is_some_and(|open| Rc::ptr_eq(&open.fd, &flush.fd))
    }

    /// Drops the cached descriptor of `file`. Call this when the file is deleted.
    pub fn forget(&mut self, file: FileName) {
        self.removals += 1;
        self.remove(file);
    }

    /// Drops the cached handles of a partition's files during or after the deletion of its folder.
    pub fn forget_folder(&mut self, partition: PartitionId) {
        self.removals += 1;
        self.durable_folders.remove(&partition);
        let of_folder = |file: &FileName| folder_of(*file) == Some(partition);
        let gone: Vec<FileName> = self.open.keys().copied().filter(of_folder).collect();
        gone.into_iter().for_each(|file| self.forget(file));
    }

    /// Increments the change count of `file`, which marks the file as dirty until it is flushed.
    pub(super) fn changed(&mut self, file: FileName) {
        self.update(file, |open| open.changes += 1);
    }

    /// Records a write. Once the recorded writes span `bytes_min`, returns their range so that the caller can start
    /// writeback.
    pub(super) fn written(&mut self, file: FileName, range: Range<u64>, bytes_min: u64) -> Option<WriteBack> {
        let open = self.open.get_mut(&file)?;
        let (start, end) = open.unwritten.unwrap_or((range.start, range.start));
        let (start, end) = (start.min(range.start), end.max(range.end));
        if end - start < bytes_min {
            open.unwritten = Some((start, end));
            return None;
        }
        // The next write changes the last page again, and might have to wait for its writeback.
        let end = end - end % SECTOR as u64;
        open.unwritten = Some((end, end));
        let len = u32::try_from(end - start).unwrap_or(u32::MAX);
        Some(WriteBack { fd: Rc::clone(&open.fd), position: start, len })
    }

    /// Clears the file's pending writeback range, because a sync covers that range.
    pub fn synced(&mut self, file: FileName) {
        if let Some(open) = self.open.get_mut(&file) {
            open.unwritten = None;
        }
    }

    pub fn folder(&self, partition: PartitionId) -> PathBuf {
        self.path.join(FolderName(partition).to_string())
    }
}

/// Returns the partition whose folder contains the file, or `None` for a file in the journal's directory.
pub(super) fn folder_of(file: FileName) -> Option<PartitionId> {
    match file {
        FileName::Segment(name) | FileName::Index(name) => Some(name.partition),
        FileName::Journal(_) | FileName::Checkpoint => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::no_file;
    use super::*;
    use crate::ids::{Offset, PartitionIndex, TopicId};
    use crate::log::disk::SegmentName;

    fn file(base: u64) -> FileName {
        let partition = PartitionId { topic: TopicId(1), index: PartitionIndex(0) };
        FileName::Segment(SegmentName { partition, base: Offset(base), generation: 0 })
    }

    /// Returns a cache with three dirty open files and a limit of two.
    fn full() -> PartitionsDir {
        let mut partitions = PartitionsDir::open(&std::env::temp_dir(), 2).unwrap();
        for base in 0..3 {
            partitions.opened(file(base), no_file());
            partitions.changed(file(base));
        }
        partitions
    }

    #[test]
    fn a_file_that_was_written_to_is_flushed_before_it_is_closed() {
        let mut partitions = full();
        assert_eq!((partitions.open.len(), partitions.evicted), (3, 0));
        let flush = partitions.next_to_evict(0).unwrap();
        assert_eq!(flush.file, file(0), "the least recently used");
        assert!(partitions.next_to_evict(0).is_none(), "one is enough");
        partitions.left(flush, Ok(()));
        assert_eq!((partitions.open.len(), partitions.evicted), (2, 1));
        // A file that the log has flushed is closed without another flush.
        let flush = partitions.flush(file(1)).unwrap();
        assert_eq!(partitions.flushed(&flush, Ok(())), Some(Ok(())));
        drop(flush);
        partitions.opened(file(3), no_file());
        assert!(partitions.find(file(1)).is_none() && partitions.find(file(2)).is_some());
    }

    #[test]
    fn what_is_written_during_a_flush_needs_another() {
        let mut partitions = full();
        let flush = partitions.next_to_evict(0).unwrap();
        partitions.changed(file(0));
        partitions.left(flush, Ok(()));
        assert_eq!(partitions.open.len(), 3);
        assert_eq!(partitions.next_to_evict(0).unwrap().file, file(0));
    }

    #[test]
    fn the_log_hears_of_a_slice_whose_flush_failed() {
        let mut partitions = full();
        partitions.slice_flushes.push(file(0));
        let flush = partitions.flush(file(0)).unwrap();
        assert_eq!(partitions.flushed(&flush, Ok(())), None);
        partitions.on_slice_flushed(file(0), Some(DiskError::Io(5)));
        assert_eq!(partitions.flushed(&flush, Ok(())), Some(Err(DiskError::Io(5))));
    }

    #[test]
    fn the_log_hears_of_a_flush_that_failed_before_it_asked() {
        let mut partitions = full();
        let evicting = partitions.next_to_evict(0).unwrap();
        let flush = partitions.flush(file(0)).unwrap();
        assert_eq!(partitions.flushed(&flush, Ok(())), None, "the other one may be told of what failed");
        partitions.left(evicting, Err(DiskError::Io(5)));
        assert!(partitions.find(file(0)).is_some(), "the file stays open with its error");
        assert_eq!(partitions.flushed(&flush, Ok(())), Some(Err(DiskError::Io(5))));
    }
}
