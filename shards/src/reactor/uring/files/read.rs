//! Reads a byte range from a file. Each read fetches whole sectors into a private buffer, and returns only the
//! requested bytes.
//!
//! Large reads ask the kernel not to keep their data in the page cache, because the log has its own cache. Their
//! buffers are reused, because allocating a fresh page costs more than copying into it.

use std::cell::RefCell;
use std::os::fd::RawFd;

use bytes::Bytes;
use io_uring::{opcode, squeue, types};

use super::super::buffers::AlignedBuf;
use super::super::ring::is_transient;
use super::uncached::{LARGE_BYTES_MIN, Uncached};
use super::{TRANSFER_MAX, checked};
use crate::log::disk::{DiskError, OpNo, SECTOR};

/// The largest number of buffers that a thread keeps for reuse.
const SPARE_MAX: usize = 64;

thread_local! {
    static SPARE: RefCell<Vec<AlignedBuf>> = const { RefCell::new(Vec::new()) };
}

/// The buffer of a read. When the buffer of a large read is dropped, its memory is kept for the next large read.
struct Buffer(Option<AlignedBuf>);

impl Buffer {
    fn new(len: usize) -> Self {
        if len < LARGE_BYTES_MIN {
            return Self(Some(AlignedBuf::zeroed(len)));
        }
        let len = len.next_multiple_of(LARGE_BYTES_MIN);
        let kept = SPARE.with_borrow_mut(|spare| {
            let at = spare.iter().rposition(|buffer| buffer.len() == len)?;
            Some(spare.swap_remove(at))
        });
        Self(Some(kept.unwrap_or_else(|| AlignedBuf::zeroed(len))))
    }

    fn get(&self) -> &AlignedBuf {
        self.0.as_ref().expect("taken only when dropped")
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self.get().as_slice()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(buffer) = self.0.take().filter(|buffer| buffer.len() >= LARGE_BYTES_MIN) else {
            return;
        };
        // The last buffers may be dropped after the thread has ended. These are not kept.
        let _ = SPARE.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            if spare.len() == SPARE_MAX {
                spare.swap_remove(0);
            }
            spare.push(buffer);
        });
    }
}

pub(super) struct Read {
    pub op: OpNo,
    buffer: Buffer,
    /// The number of bytes to read. It is a multiple of the sector size. The buffer may be longer.
    room: usize,
    /// The file position of the buffer's first byte: the requested position, rounded down to a sector boundary.
    position: u64,
    done: usize,
    /// The position in the buffer at which the `len` requested bytes begin.
    skip: usize,
    len: usize,
    uncached: Uncached,
    /// The `RWF_*` flags of the most recently submitted read.
    flags: i32,
}

impl Read {
    pub fn new(op: OpNo, position: u64, len: usize, uncached: &Uncached) -> Self {
        assert!(len <= TRANSFER_MAX, "a read is at most TRANSFER_MAX");
        let skip = (position % SECTOR as u64) as usize;
        let room = (skip + len).next_multiple_of(SECTOR);
        let position = position - skip as u64;
        let uncached = uncached.clone();
        Self { op, buffer: Buffer::new(room), room, position, done: 0, skip, len, uncached, flags: 0 }
    }

    pub fn entry(&mut self, fd: RawFd) -> squeue::Entry {
        let start = self.buffer.get().as_ptr().wrapping_add(self.done);
        let len = u32::try_from(self.room - self.done).expect("a read is at most TRANSFER_MAX");
        self.flags = self.uncached.flags(self.room);
        opcode::Read::new(types::Fd(fd), start, len)
            .offset(self.position + self.done as u64)
            .rw_flags(self.flags)
            .build()
    }

    /// Handles the result of an io_uring operation. Returns the outcome of the read, or `None` if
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
            Err(e) if self.uncached.refuses(self.flags, e) => None,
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
        let mut r = Read::new(OpNo(1), 5000, 10_000, &Uncached::default());
        assert_eq!((r.position, r.skip, r.room), (4096, 904, 3 * SECTOR));
        assert_eq!(r.on_result(4096), None);
        assert_eq!(r.on_result(100), Some(Ok(())));
        assert_eq!(r.into_bytes().len(), 4196 - 904);
        let mut r = Read::new(OpNo(1), 5000, 10, &Uncached::default());
        assert_eq!(r.on_result(0), Some(Ok(())));
        assert!(r.into_bytes().is_empty());
    }
}
