//! Prepares a new journal file step by step: creates it under a temporary name, allocates its blocks, writes zeros
//! piece by piece, flushes it, renames it and flushes the directory. The rename follows the flush, so a file with its
//! final name is always complete.
//!
//! All steps run on one shard's core. Every step that may block is an operation of the ring, so other operations run in
//! between. If a step fails, the remaining steps are skipped and the temporary file is removed.

#![expect(unsafe_code, reason = "driver: an opened descriptor comes as a bare number")]

use std::ffi::CString;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;

use rustix::fs::OFlags;

use super::super::buffers::AlignedBuf;
use super::super::ring::{FileCall, PathAt, is_transient};
use super::journal::JournalDir;
use super::zeros::{ZERO_WRITE_BYTES, ZeroProgress};
use super::{TEMPORARY, checked};
use crate::log::disk::{DiskError, FileNo, OpNo, SECTOR};
use crate::refusals::Feature;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PrepareStep {
    Open,
    Allocate,
    Zero {
        done: u64,
    },
    Flush,
    Rename,
    FlushDir,
    /// Removes the temporary file after a failure.
    Unlink(DiskError),
}

pub(super) struct PrepareJob {
    pub op: OpNo,
    file: FileNo,
    size: u64,
    fd: Option<OwnedFd>,
    temporary: CString,
    name: CString,
    /// The buffer of zeros, or `None` if the file's blocks are to be allocated but not zero-filled.
    zeros: Option<Rc<AlignedBuf>>,
    step: PrepareStep,
    pub is_allocated: bool,
    /// Whether the remaining zeros may be left out.
    pub is_needed_soon: bool,
    /// The most zeros that the next step writes.
    pub piece_bytes: usize,
}

impl PrepareJob {
    pub fn new(op: OpNo, file: FileNo, size: u64, zeros: Option<Rc<AlignedBuf>>) -> Self {
        assert!(size > 0 && size.is_multiple_of(SECTOR as u64), "a journal file is whole sectors");
        let c_string = |s: String| CString::new(s).expect("file names hold no zero byte");
        Self {
            op,
            file,
            size,
            fd: None,
            temporary: c_string(format!("{file}.{TEMPORARY}")),
            name: c_string(file.to_string()),
            zeros,
            step: PrepareStep::Open,
            is_allocated: false,
            is_needed_soon: false,
            piece_bytes: ZERO_WRITE_BYTES,
        }
    }

    /// Returns how far the zeros reach, if the current step writes more.
    pub fn progress(&self) -> Option<ZeroProgress> {
        let PrepareStep::Zero { done } = self.step else { return None };
        Some(ZeroProgress { file: self.file, done, size: self.size })
    }

    /// Returns how many zeros the current step may write.
    pub fn unwritten(&self) -> usize {
        if let PrepareStep::Zero { done } = self.step {
            (self.size - done).min(self.piece_bytes.min(ZERO_WRITE_BYTES) as u64) as usize
        } else {
            0
        }
    }

    pub fn raw_fd(&self) -> RawFd {
        self.fd.as_ref().map_or(-1, AsRawFd::as_raw_fd)
    }

    /// Returns the call of the current step. The operation points only to memory that `self` keeps alive.
    pub fn call(&mut self, journal: &JournalDir, bytes_max: usize) -> FileCall {
        let (dir, fd) = (journal.dir.as_raw_fd(), self.raw_fd());
        let temporary = PathAt::new(dir, &self.temporary);
        match self.step {
            PrepareStep::Open => FileCall::Open(temporary, journal.flags() | OFlags::CREATE | OFlags::TRUNC),
            PrepareStep::Allocate => {
                FileCall::Fallocate { fd, len: self.size, mode: Feature::Fallocate.spoiler().cast_signed() }
            }
            PrepareStep::Zero { done } => {
                let len = u32::try_from(self.unwritten().min(bytes_max)).expect("a piece is 1 MiB");
                // A file system that cannot allocate gets zeros in any case.
                let zeros = self.zeros.get_or_insert_with(|| Rc::new(AlignedBuf::zeroed(ZERO_WRITE_BYTES)));
                FileCall::Write { fd, from: zeros.as_ptr(), len, position: done }
            }
            PrepareStep::Flush => FileCall::Fsync(fd),
            PrepareStep::Rename => FileCall::Rename { from: temporary, to: PathAt::new(dir, &self.name) },
            PrepareStep::FlushDir => FileCall::Fsync(dir),
            PrepareStep::Unlink(_) => FileCall::Unlink(temporary),
        }
    }

    /// Handles the result of the current step. Returns the outcome
    /// of the preparation, or `None` if another step follows.
    pub fn on_result(&mut self, result: i32) -> Option<Result<(), DiskError>> {
        // A failed flush is never tried again.
        if is_transient(-result) && !matches!(self.step, PrepareStep::Flush | PrepareStep::FlushDir) {
            return None;
        }
        match (self.step, checked(result)) {
            // Whether the file could be removed does not matter: the first failure is reported.
            (PrepareStep::Unlink(error), _) => return Some(Err(error)),
            (PrepareStep::Open, Ok(_)) => {
                // SAFETY: the kernel opened the descriptor for us just now, and nobody else knows its number.
                self.fd = Some(unsafe { OwnedFd::from_raw_fd(result) });
                self.step = PrepareStep::Allocate;
            }
            (PrepareStep::Open, Err(error)) => return Some(Err(error)),
            (PrepareStep::Allocate, Ok(_)) if self.zeros.is_none() => self.step = PrepareStep::Flush,
            (PrepareStep::Allocate, Ok(_) | Err(DiskError::Io(libc::EOPNOTSUPP))) => {
                self.is_allocated = result >= 0;
                self.step = PrepareStep::Zero { done: 0 }
            }
            (PrepareStep::Zero { .. }, Ok(0)) => self.step = PrepareStep::Unlink(DiskError::Io(libc::EIO)),
            // The same call would follow, without end.
            (PrepareStep::Zero { .. }, Ok(..SECTOR)) => self.step = PrepareStep::Unlink(DiskError::NoSpace),
            (PrepareStep::Zero { done }, Ok(n)) => {
                let done = done + n as u64;
                // Direct I/O can continue only at the start of a sector.
                let whole = done - done % SECTOR as u64;
                let is_done = done >= self.size || (self.is_allocated && self.is_needed_soon);
                self.step = if is_done { PrepareStep::Flush } else { PrepareStep::Zero { done: whole } };
            }
            (PrepareStep::Flush, Ok(_)) => self.step = PrepareStep::Rename,
            (PrepareStep::Rename, Ok(_)) => self.step = PrepareStep::FlushDir,
            (PrepareStep::FlushDir, Ok(_)) => return Some(Ok(())),
            // The file has its final name, but the name may not be durable, so this is reported as a failure.
            (PrepareStep::FlushDir, Err(error)) => return Some(Err(error)),
            (_, Err(error)) => self.step = PrepareStep::Unlink(error),
        }
        None
    }

    /// Returns the number of the prepared file and its open descriptor.
    pub fn into_file(self) -> (FileNo, OwnedFd) {
        (self.file, self.fd.expect("a prepared file is open"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_not_prepared_after_a_step_has_failed() {
        let interrupted = (-libc::EINTR, DiskError::Io(libc::EINTR));
        for (step, (result, error)) in [
            (PrepareStep::Open, (-libc::ENOSPC, DiskError::NoSpace)),
            (PrepareStep::Zero { done: 0 }, (0, DiskError::Io(libc::EIO))),
            (PrepareStep::Zero { done: 0 }, (1024, DiskError::NoSpace)),
            (PrepareStep::Flush, interrupted),
            (PrepareStep::FlushDir, interrupted),
        ] {
            let mut job = PrepareJob { step, ..PrepareJob::new(OpNo(1), FileNo(1), 2 * SECTOR as u64, None) };
            assert_eq!(job.on_result(result).or_else(|| job.on_result(0)), Some(Err(error)), "{step:?}");
        }
    }
}
