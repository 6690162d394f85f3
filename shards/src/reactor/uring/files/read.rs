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

use std::os::fd::RawFd;

use bytes::Bytes;

use super::super::ring::{FileCall, is_transient};
use super::dontcache::{DontCacheSupport, LARGE_BYTES_MIN};
use super::read_buffers::ReadBuffer;
use super::{TRANSFER_MAX, checked};
use crate::log::disk::{DiskError, DiskPurpose, OpNo, SECTOR};

pub(super) struct FileRead {
    pub op: OpNo,
    buffer: ReadBuffer,
    /// The number of bytes to read. It is a multiple of the sector size. The buffer may be longer.
    read_len: usize,
    /// The file position of the buffer's first byte: the requested position, rounded down to a sector boundary.
    position: u64,
    done: usize,
    /// The position in the buffer at which the `len` requested bytes begin.
    skip: usize,
    len: usize,
    dontcache: DontCacheSupport,
    /// The `RWF_*` flags of the most recently submitted read.
    flags: i32,
}

impl FileRead {
    pub fn new(op: OpNo, position: u64, len: usize, dontcache: &DontCacheSupport) -> Self {
        assert!(len <= TRANSFER_MAX, "a read is at most TRANSFER_MAX");
        let skip = (position % SECTOR as u64) as usize;
        let read_len = (skip + len).next_multiple_of(SECTOR);
        let position = position - skip as u64;
        let dontcache = dontcache.clone();
        Self {
            op,
            buffer: ReadBuffer::new(read_len),
            read_len,
            position,
            done: 0,
            skip,
            len,
            dontcache,
            flags: 0,
        }
    }

    /// Whether the read must bypass the page cache, if its file is a segment.
    pub fn is_direct(&self) -> bool {
        match self.op.purpose() {
            DiskPurpose::Check => true,
            DiskPurpose::Background => self.read_len >= LARGE_BYTES_MIN,
            DiskPurpose::Replica | DiskPurpose::Consumer => false,
        }
    }

    /// Whether the read leaves nothing in the page cache, so that the kernel must not read ahead for it.
    pub fn is_uncached(&self) -> bool {
        self.is_direct() || (self.op.purpose() == DiskPurpose::Replica && self.read_len >= LARGE_BYTES_MIN)
    }

    pub fn unread(&self) -> usize {
        self.read_len - self.done
    }

    pub fn call(&mut self, fd: RawFd) -> FileCall {
        let start = self.buffer.as_ptr().wrapping_add(self.done);
        let len = u32::try_from(self.read_len - self.done).expect("a read is at most TRANSFER_MAX");
        self.flags =
            if self.op.purpose() == DiskPurpose::Consumer { 0 } else { self.dontcache.flags(self.read_len) };
        FileCall::Read { fd, into: start, len, position: self.position + self.done as u64, flags: self.flags }
    }

    /// Handles the result of an operation of the ring. Returns the outcome of the read, or `None` if
    /// something is left to read.
    pub fn on_result(&mut self, result: i32) -> Option<Result<(), DiskError>> {
        match checked(result) {
            Ok(n) => {
                self.done += n;
                // A read that ends inside a sector or returns nothing has reached the end of the file.
                let at_end = n == 0 || !self.done.is_multiple_of(SECTOR);
                (at_end || self.done >= self.skip + self.len).then_some(Ok(()))
            }
            Err(_) if is_transient(-result) => None,
            Err(e) if self.dontcache.disable_if_unsupported(self.flags, e) => None,
            Err(e) => Some(Err(e)),
        }
    }

    pub fn into_bytes(self) -> Bytes {
        let end = self.done.min(self.skip + self.len);
        if end <= self.skip {
            return Bytes::new();
        }
        Bytes::from_owner(self.buffer).slice(self.skip..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_ends_at_the_end_of_the_file() {
        let mut r = FileRead::new(OpNo(1), 5000, 10_000, &DontCacheSupport::default());
        assert_eq!((r.position, r.skip, r.read_len), (4096, 904, 3 * SECTOR));
        assert_eq!(r.on_result(4096), None);
        assert_eq!(r.on_result(100), Some(Ok(())));
        assert_eq!(r.into_bytes().len(), 4196 - 904);
        let mut r = FileRead::new(OpNo(1), 5000, 10, &DontCacheSupport::default());
        assert_eq!(r.on_result(0), Some(Ok(())));
        assert!(r.into_bytes().is_empty());
    }
}
