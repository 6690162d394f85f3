//! The journal's directory, and writes to journal files. Writes use direct I/O and cover whole sectors.
//!
//! A write with `sync` set is a plain write followed by an fdatasync. Compared with a single RWF_DSYNC write, this is a
//! little slower on an idle core and far faster on a busy core. Latencies on a pre-written ext4 file:
//! - Idle core, p50 for 4 KiB, 64 KiB and 1 MiB: 106, 123 and 280 us with fdatasync; 96, 114 and 271 us with RWF_DSYNC.
//! - Loaded host with a thread that keeps the core busy, 4 KiB: 0.3-2.7 ms with fdatasync; 3.9-7.3 ms with RWF_DSYNC.
//!
//! The kernel completes an RWF_DSYNC write in a worker thread on the core that took the disk's interrupt. If the shard
//! is busy on that core, the worker has to wait. An io_uring fdatasync can run on any free core.
//!
//! A small write and its fdatasync are one operation of the ring where it offers that, so that the shard needs no turn
//! between them. A short write goes on where it stopped, and gets a new flush.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tracing::warn;

use super::super::ring::{FILE_MODE, FileCall, is_transient};
use super::dontcache::DontCacheSupport;
use super::removal::unless_missing;
use super::{Fd, TEMPORARY, TRANSFER_MAX, checked, direct_io};
use crate::log::disk::{DiskError, DiskEvent, FileName, FileNo, OpNo, SECTOR};
use crate::reactor::file_system::fits_direct_io;
use crate::reactor::lifecycle::StartError;
use crate::spares;

/// The journal's directory and the features of its file system, which are probed at startup.
pub(in crate::reactor::uring) struct JournalDir {
    pub path: PathBuf,
    pub dir: OwnedFd,
    /// Whether the file system supports direct I/O.
    pub direct: bool,
    pub dontcache: DontCacheSupport,
}

impl JournalDir {
    /// Creates the directory if it is missing, and tests whether it is writable and supports direct I/O.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created, opened or written.
    pub fn open(path: &Path) -> Result<Self, StartError> {
        let failed = |error: io::Error| StartError::JournalDir { path: path.to_owned(), error };
        std::fs::create_dir_all(path).map_err(failed)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = rustix::fs::open(path, flags, Mode::empty()).map_err(|e| failed(e.into()))?;
        let probe = format!("probe.{TEMPORARY}");
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        let tested = match rustix::fs::openat(&dir, &*probe, flags, Mode::from(FILE_MODE)) {
            Ok(_) => probe.clone(),
            // A node also starts on a disk that takes no new file.
            Err(e @ (Errno::NOSPC | Errno::DQUOT)) => {
                any_journal_file(path).ok_or_else(|| failed(e.into()))?.to_string()
            }
            Err(e) => return Err(failed(e.into())),
        };
        let direct = match rustix::fs::openat(&dir, &*tested, flags | direct_io(), Mode::from(FILE_MODE)) {
            Ok(file) if fits_direct_io(&file) => true,
            Ok(_) => {
                warn!(
                    dir = %path.display(),
                    "the disk takes no direct I/O in units of 4 KiB: the journal goes through the page cache and is slower"
                );
                false
            }
            Err(Errno::INVAL) => {
                warn!(
                    dir = %path.display(),
                    "the file system has no direct I/O: the journal goes through the page cache and is slower; use ext4 or xfs"
                );
                false
            }
            Err(e) => return Err(failed(e.into())),
        };
        if tested == probe {
            rustix::fs::unlinkat(&dir, &*probe, rustix::fs::AtFlags::empty())
                .map_err(|e| failed(e.into()))?;
        }
        // An embedding program may change its working directory.
        let path = std::path::absolute(path).map_err(failed)?;
        Ok(Self { path, dir, direct, dontcache: DontCacheSupport::default() })
    }

    /// Returns the flags with which a file of the journal is opened.
    pub fn flags(&self) -> OFlags {
        let flags = OFlags::RDWR | OFlags::CLOEXEC;
        if self.direct { flags | direct_io() } else { flags }
    }

    /// Reads a whole file, or returns `None` if it is missing. This call blocks, so it is used only at start.
    pub fn load(&self, file: FileName) -> io::Result<Option<Bytes>> {
        match std::fs::read(self.path.join(file.to_string())) {
            Ok(content) => Ok(Some(content.into())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Returns the journal's files with their sizes in bytes. Also removes temporary files that an earlier run left
    /// behind. This call blocks, so it is used only at start.
    pub fn list(&self, op: OpNo) -> io::Result<DiskEvent> {
        let (mut files, mut linked) = (Vec::new(), Vec::new());
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some(name) = name.to_str() else { continue };
            if let Some(file) = FileNo::parse(name) {
                let metadata = entry.metadata()?;
                files.push((file, metadata.len()));
                linked.extend((metadata.nlink() > 1).then_some(file));
            } else if name.strip_suffix(TEMPORARY).is_some_and(|stem| stem.ends_with('.')) {
                // The file of a trial goes by itself.
                unless_missing(std::fs::remove_file(entry.path()))?;
            }
        }
        files.sort_unstable();
        Ok(DiskEvent::listed(op, files, linked))
    }
}

fn any_journal_file(folder: &Path) -> Option<FileNo> {
    std::fs::read_dir(folder).ok()?.find_map(|entry| FileNo::parse(entry.ok()?.file_name().to_str()?))
}

pub(super) struct JournalWrite {
    pub op: OpNo,
    pub fd: Fd,
    position: u64,
    /// The buffers to write. They are contiguous in memory, so one plain write covers them all.
    parts: Vec<Bytes>,
    pub len: usize,
    done: usize,
    sync: bool,
    /// Whether all bytes are written and are now being flushed.
    pub flushing: bool,
}

impl JournalWrite {
    /// Creates a write of `parts`. `len` is the length that [`check_parts`] returned for them.
    pub fn new(op: OpNo, fd: Fd, position: u64, parts: Vec<Bytes>, len: usize, sync: bool) -> Self {
        Self { op, fd, position, parts, len, done: 0, sync, flushing: false }
    }

    pub fn unwritten(&self) -> usize {
        self.len.saturating_sub(self.done)
    }

    /// Whether the next call writes, and a flush has to follow.
    pub fn precedes_flush(&self) -> bool {
        self.sync && !self.flushing
    }

    /// Notes that the ring has gone on to the flush by itself, so that the next result ends the write.
    pub fn on_linked_write(&mut self) {
        assert!(self.precedes_flush(), "a write is flushed once");
        (self.done, self.flushing) = (self.len, true);
    }

    pub fn call(&mut self, bytes_max: usize) -> FileCall {
        if self.flushing {
            return FileCall::Fdatasync(self.fd.as_raw_fd());
        }
        // The parts were checked to lie one after the other.
        let start = self.parts[0].as_ptr().wrapping_add(self.done);
        let len = u32::try_from(self.unwritten().min(bytes_max)).expect("a write is at most TRANSFER_MAX");
        let position = self.position + self.done as u64;
        FileCall::Write { fd: self.fd.as_raw_fd(), from: start, len, position }
    }

    /// Returns the write's completion event and the file descriptor.
    pub fn finish(self, outcome: Result<(), DiskError>) -> (DiskEvent, Fd) {
        let Self { op, fd, parts, flushing, .. } = self;
        let event = match outcome {
            // After a failed flush the state of the bytes is unknown, whatever the reason, so it is
            // reported as an error.
            Err(DiskError::NoSpace) if !flushing => DiskEvent::Unwritten { op, parts },
            result => {
                spares::keep_list(parts);
                DiskEvent::Written { op, result }
            }
        };
        (event, fd)
    }

    /// Handles the result of one io_uring write or fdatasync. Returns the outcome of the whole `Write`, or `None` if
    /// something is left to write or flush.
    pub fn on_result(&mut self, result: i32) -> Option<Result<(), DiskError>> {
        if self.flushing {
            return Some(checked(result).map(drop));
        }
        match checked(result) {
            Ok(0) => Some(Err(DiskError::Io(libc::EIO))),
            // The same call would follow, without end.
            Ok(..SECTOR) => Some(Err(DiskError::NoSpace)),
            Ok(n) => {
                self.done += n;
                if self.done >= self.len {
                    self.flushing = self.sync;
                    return (!self.sync).then_some(Ok(()));
                }
                // Direct I/O can continue only at the start of a sector.
                self.done -= self.done % SECTOR;
                None
            }
            Err(_) if is_transient(-result) => None,
            Err(e) => Some(Err(e)),
        }
    }
}

/// Asserts that a write's buffers are contiguous in memory and that the write is sector-aligned, as
/// [`crate::log::disk::DiskOp::Write`] requires. Returns the buffers' total length in bytes.
pub(super) fn check_parts(parts: &[Bytes], position: u64) -> usize {
    assert!(
        position.is_multiple_of(SECTOR as u64),
        "a write begins at a sector of the file, not at {position}"
    );
    let Some(first) = parts.first() else { return 0 };
    let start = first.as_ptr() as usize;
    assert!(start.is_multiple_of(SECTOR), "a write begins at a multiple of SECTOR in memory");
    let mut end = start;
    for part in parts {
        assert!(part.as_ptr() as usize == end, "the parts of a write lie one after the other in memory");
        end += part.len();
    }
    let len = end - start;
    assert!(len.is_multiple_of(SECTOR), "a write is whole sectors, not {len} bytes");
    assert!(len <= TRANSFER_MAX, "a write is at most TRANSFER_MAX");
    len
}

#[cfg(test)]
mod tests {
    use super::super::super::buffers::AlignedBuf;
    use super::super::no_file;
    use super::*;

    #[test]
    fn a_short_write_goes_on_at_a_sector() {
        let mut w = JournalWrite {
            op: OpNo(1),
            fd: no_file(),
            position: 0,
            parts: vec![Bytes::new()],
            len: 4 * SECTOR,
            done: 0,
            sync: false,
            flushing: false,
        };
        assert_eq!(w.on_result(5000), None);
        assert_eq!(w.done, SECTOR);
        assert_eq!(w.on_result(-libc::EINTR), None);
        assert_eq!(w.on_result(3 * 4096), Some(Ok(())));
        assert_eq!(w.on_result(-libc::ENOSPC), Some(Err(DiskError::NoSpace)));
        assert_eq!(w.on_result(0), Some(Err(DiskError::Io(libc::EIO))));
    }

    #[test]
    fn a_durable_write_is_done_when_it_was_flushed() {
        let mut w = JournalWrite {
            op: OpNo(1),
            fd: no_file(),
            position: 0,
            parts: vec![Bytes::new()],
            len: SECTOR,
            done: 0,
            sync: true,
            flushing: false,
        };
        assert_eq!(w.on_result(4096), None);
        assert!(w.flushing);
        assert_eq!(
            w.on_result(-libc::EINTR),
            Some(Err(DiskError::Io(libc::EINTR))),
            "a flush is not tried again"
        );
        assert_eq!(w.on_result(0), Some(Ok(())));
    }

    #[test]
    fn a_write_without_room_comes_back_unless_it_was_the_flush_that_had_none() {
        let sector = || Bytes::from_owner(AlignedBuf::zeroed(SECTOR));
        let mut w = JournalWrite::new(OpNo(1), no_file(), 0, vec![sector()], SECTOR, true);
        let outcome = w.on_result(-libc::ENOSPC).unwrap();
        let (event, _) = w.finish(outcome);
        assert!(matches!(event, DiskEvent::Unwritten { op: OpNo(1), parts } if parts == [sector()]));
        let mut w = JournalWrite::new(OpNo(1), no_file(), 0, vec![sector()], SECTOR, true);
        assert_eq!(w.on_result(4096), None);
        let outcome = w.on_result(-libc::ENOSPC).unwrap();
        let (event, _) = w.finish(outcome);
        assert!(matches!(event, DiskEvent::Written { result: Err(DiskError::NoSpace), .. }));
    }

    #[test]
    fn a_linked_flush_that_fails_is_not_tried_again() {
        for errno in [libc::EINTR, libc::EAGAIN, libc::ENOSPC, libc::ECANCELED] {
            let mut w = JournalWrite::new(OpNo(1), no_file(), 0, vec![Bytes::new()], 2 * SECTOR, true);
            assert_eq!((w.on_result(4096), w.precedes_flush()), (None, true));
            w.on_linked_write();
            let outcome = w.on_result(-errno).unwrap();
            assert!(matches!(w.finish(outcome).0, DiskEvent::Written { result: Err(_), .. }));
        }
    }

    #[test]
    #[should_panic(expected = "one after the other in memory")]
    fn parts_that_do_not_follow_each_other_are_a_bug() {
        let buffer = Bytes::from_owner(AlignedBuf::zeroed(2 * SECTOR));
        check_parts(&[buffer.slice(..SECTOR), buffer.slice(..SECTOR)], 0);
    }

    #[test]
    fn a_write_that_gains_no_whole_sector_is_not_repeated_forever() {
        let mut w = JournalWrite::new(OpNo(1), no_file(), 0, vec![Bytes::new()], 2 * SECTOR, true);
        assert_eq!(w.on_result(5000), None);
        assert_eq!(w.on_result(5000 - 4096), Some(Err(DiskError::NoSpace)));
    }
}
