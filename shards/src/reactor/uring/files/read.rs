//! Reads a byte range from a file. Each read fetches whole sectors into a private buffer, and returns only the
//! requested bytes.
//!
//! The [`DiskPurpose`] of a read decides how it uses the page cache:
//!
//! | purpose | takes from the cache | adds to it |
//! |---|---|---|
//! | a consumer | yes | yes |
//! | a replica | yes | only if it is small |
//! | background work | only if it is small | only if it is small |
//! | a check | no | no |
//!
//! The thread that makes a large read for a consumer or a replica also checks its batches, which are in its cache then.

#![expect(unsafe_code, reason = "driver: a thread for files makes a read with a bare descriptor")]

use std::io;
use std::os::fd::{BorrowedFd, RawFd};

use bytes::Bytes;

use super::super::pipes::{PagePipe, PipePermit};
use super::super::ring::{BlockingWork, FileCall, LARGE_READ_BYTES, call_blocking, is_transient};
use super::dontcache::{DontCacheSupport, LARGE_BYTES_MIN};
use super::read_buffers::ReadBuffer;
use super::{TRANSFER_MAX, checked};
use crate::log::disk::{DiskError, DiskPurpose, FileName, OpNo, SECTOR, SegmentName};
use crate::log::precheck;

pub(super) struct FileRead {
    pub op: OpNo,
    transfer: ReadTransfer,
    dontcache: DontCacheSupport,
}

/// The part of a read that a thread for files may work on.
struct ReadTransfer {
    fd: RawFd,
    buffer: ReadBuffer,
    /// The number of bytes to read. It is a multiple of the sector size. The buffer may be longer.
    read_len: usize,
    /// The file position of the buffer's first byte: the requested position, rounded down to a sector boundary.
    position: u64,
    done: usize,
    /// The position in the buffer at which the `len` requested bytes begin.
    skip: usize,
    len: usize,
    /// The `RWF_*` flags of the most recently submitted read.
    flags: i32,
    /// The segment whose batches the thread checks.
    checks: Option<SegmentName>,
    permit: Option<PipePermit>,
    outcome: ReadCheck,
}

/// What a thread for files has made of a read, beside its bytes.
#[derive(Default)]
pub(in super::super) struct ReadCheck {
    pub checked_len: usize,
    pub pipe: Option<PagePipe>,
}

impl ReadTransfer {
    fn call(&self) -> FileCall {
        let (into, position) =
            (self.buffer.as_ptr().wrapping_add(self.done), self.position + self.done as u64);
        let len = u32::try_from(self.read_len - self.done).expect("a read is at most TRANSFER_MAX");
        FileCall::Read { fd: self.fd, into, len, position, flags: self.flags }
    }

    /// Notes that a call has read `bytes`. Returns whether the read is over.
    fn advance(&mut self, bytes: usize) -> bool {
        self.done += bytes;
        // A read that ends inside a sector or returns nothing has reached the end of the file.
        bytes == 0 || !self.done.is_multiple_of(SECTOR) || self.done >= self.skip + self.len
    }

    fn requested(&self) -> std::ops::Range<usize> {
        self.skip..self.done.clamp(self.skip, self.skip + self.len)
    }
}

impl BlockingWork for ReadTransfer {
    fn run(&mut self) -> io::Result<()> {
        if let Some(permit) = self.permit.take() {
            // SAFETY: the job keeps the file open until this call has completed.
            let file = unsafe { BorrowedFd::borrow_raw(self.fd) };
            self.outcome.pipe = permit.fill(file, self.position + self.skip as u64, self.len);
        }
        loop {
            // SAFETY: so it does here, and the buffer is this transfer's own.
            let result = unsafe { call_blocking(self.call()) };
            if self.advance(usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))?) {
                break;
            }
        }
        let name = self.checks.expect("only a read that is checked runs here");
        self.outcome.checked_len = precheck::checked_len(name, &self.buffer.as_ref()[self.requested()]);
        Ok(())
    }
}

impl FileRead {
    pub fn new(op: OpNo, position: u64, len: usize, dontcache: &DontCacheSupport) -> Self {
        assert!(len <= TRANSFER_MAX, "a read is at most TRANSFER_MAX");
        let skip = (position % SECTOR as u64) as usize;
        let read_len = (skip + len).next_multiple_of(SECTOR);
        let transfer = ReadTransfer {
            fd: -1,
            buffer: ReadBuffer::new(read_len),
            read_len,
            position: position - skip as u64,
            done: 0,
            skip,
            len,
            flags: 0,
            checks: None,
            permit: None,
            outcome: ReadCheck::default(),
        };
        Self { op, transfer, dontcache: dontcache.clone() }
    }

    /// Has a large read of `file` checked where it is made. `permit` is asked if its pages may go into a pipe too.
    pub fn with_check(mut self, file: FileName, permit: impl FnOnce() -> Option<PipePermit>) -> Self {
        let is_large = self.transfer.read_len > LARGE_READ_BYTES as usize;
        self.transfer.checks = precheck::segment_to_check(self.op, file).filter(|_| is_large);
        if self.transfer.checks.is_some_and(|name| name.is_adopted())
            && self.op.purpose() == DiskPurpose::Consumer
        {
            self.transfer.permit = permit();
        }
        self
    }

    /// Whether the read must bypass the page cache, if its file is a segment.
    pub fn is_direct(&self) -> bool {
        match self.op.purpose() {
            DiskPurpose::Check => true,
            DiskPurpose::Background => self.transfer.read_len >= LARGE_BYTES_MIN,
            DiskPurpose::Replica | DiskPurpose::Consumer => false,
        }
    }

    /// Whether the read leaves nothing in the page cache, so that the kernel must not read ahead for it.
    pub fn is_uncached(&self) -> bool {
        self.is_direct()
            || (self.op.purpose() == DiskPurpose::Replica && self.transfer.read_len >= LARGE_BYTES_MIN)
    }

    pub fn unread(&self) -> usize {
        self.transfer.read_len - self.transfer.done
    }

    /// The read must not move until the call has completed.
    pub fn call(&mut self, fd: RawFd) -> FileCall {
        let transfer = &mut self.transfer;
        transfer.fd = fd;
        transfer.flags = if self.op.purpose() == DiskPurpose::Consumer {
            0
        } else {
            self.dontcache.flags(transfer.read_len)
        };
        if transfer.checks.is_some() { FileCall::Run(transfer) } else { transfer.call() }
    }

    /// Handles the result of an operation of the ring. Returns the outcome of the read, or `None` if
    /// something is left to read.
    pub fn on_result(&mut self, result: i32) -> Option<Result<(), DiskError>> {
        match checked(result) {
            Ok(bytes) => (self.transfer.checks.is_some() || self.transfer.advance(bytes)).then_some(Ok(())),
            Err(_) if is_transient(-result) => None,
            Err(e) if self.dontcache.disable_if_unsupported(self.transfer.flags, e) => None,
            Err(e) => Some(Err(e)),
        }
    }

    pub fn take_check(&mut self) -> Option<ReadCheck> {
        Some(std::mem::take(&mut self.transfer.outcome)).filter(|check| check.checked_len > 0)
    }

    pub fn into_bytes(self) -> Bytes {
        match self.transfer.requested() {
            range if range.is_empty() => Bytes::new(),
            range => Bytes::from_owner(self.transfer.buffer).slice(range),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_ends_at_the_end_of_the_file() {
        let mut r = FileRead::new(OpNo(1), 5000, 10_000, &DontCacheSupport::default());
        assert_eq!((r.transfer.position, r.transfer.skip, r.transfer.read_len), (4096, 904, 3 * SECTOR));
        assert_eq!(r.on_result(4096), None);
        assert_eq!(r.on_result(100), Some(Ok(())));
        assert_eq!(r.into_bytes().len(), 4196 - 904);
        let mut r = FileRead::new(OpNo(1), 5000, 10, &DontCacheSupport::default());
        assert_eq!(r.on_result(0), Some(Ok(())));
        assert!(r.into_bytes().is_empty());
    }
}
