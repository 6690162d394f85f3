//! Writes scattered buffers (parts) to a contiguous range of a file. Each vectored write takes as many parts as
//! possible, and a short write is resumed where it stopped.

use std::os::fd::RawFd;

use bytes::Bytes;

use super::super::ring::{FileCall, is_transient};
use super::dontcache::DontCacheSupport;
use super::{TRANSFER_MAX, checked};
use crate::log::disk::{DiskError, PUT_PARTS_MAX};

pub(super) struct VectoredWrite {
    position: u64,
    /// The parts to write, none of which is empty.
    parts: Vec<Bytes>,
    /// The index of the next part to write.
    next: usize,
    /// How many bytes of `parts[next]` have already been written.
    within: usize,
    /// The iovecs of the latest write, which stay unchanged while that write is in flight.
    vectors: Vec<libc::iovec>,
    done: u64,
    /// The length of all parts together.
    bytes: usize,
    dontcache: DontCacheSupport,
    /// The `RWF_*` flags of the most recently submitted write.
    flags: i32,
}

impl VectoredWrite {
    pub fn new(position: u64, mut parts: Vec<Bytes>, dontcache: &DontCacheSupport) -> Self {
        parts.retain(|part| !part.is_empty());
        assert!(parts.iter().all(|part| part.len() <= TRANSFER_MAX), "a part is at most TRANSFER_MAX");
        let bytes = parts.iter().map(Bytes::len).sum();
        let dontcache = dontcache.clone();
        Self { position, parts, next: 0, within: 0, vectors: Vec::new(), done: 0, bytes, dontcache, flags: 0 }
    }

    /// Whether nothing is left to write.
    pub fn is_done(&self) -> bool {
        self.next == self.parts.len()
    }

    /// Returns the number of bytes written so far.
    pub fn done(&self) -> u64 {
        self.done
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    pub fn unwritten(&self) -> usize {
        self.bytes - self.done as usize
    }

    pub fn call(&mut self, fd: RawFd, bytes_max: usize) -> FileCall {
        self.vectors.clear();
        let (mut within, mut room) = (self.within, bytes_max);
        for part in self.parts[self.next..].iter().take(PUT_PARTS_MAX) {
            let len = (part.len() - within).min(room);
            let start = part.as_ptr().wrapping_add(within).cast_mut().cast();
            self.vectors.push(libc::iovec { iov_base: start, iov_len: len });
            room -= len;
            within = 0;
            if room == 0 {
                break;
            }
        }
        self.flags = self.dontcache.flags(self.bytes);
        let count = u32::try_from(self.vectors.len()).expect("at most PUT_PARTS_MAX");
        let position = self.position + self.done;
        FileCall::Writev { fd, vectors: self.vectors.as_ptr(), count, position, flags: self.flags }
    }

    /// Handles the result of a vectored write. Returns the outcome, or `None` if something is left to write.
    pub fn on_result(&mut self, result: i32) -> Option<Result<(), DiskError>> {
        match checked(result) {
            Ok(0) => Some(Err(DiskError::Io(libc::EIO))),
            Ok(n) => {
                self.advance(n);
                self.is_done().then_some(Ok(()))
            }
            Err(_) if is_transient(-result) => None,
            Err(e) if self.dontcache.disable_if_unsupported(self.flags, e) => None,
            Err(e) => Some(Err(e)),
        }
    }

    fn advance(&mut self, mut n: usize) {
        self.done += n as u64;
        while n > 0 {
            let left = self.parts[self.next].len() - self.within;
            let take = left.min(n);
            n -= take;
            self.within += take;
            if take == left {
                self.next += 1;
                self.within = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::dontcache::LARGE_BYTES_MIN;
    use super::*;

    #[test]
    fn a_short_write_goes_on_within_a_part_and_behind_the_vector_limit() {
        let mut parts: Vec<Bytes> = vec![Bytes::from_static(b"12345678"), Bytes::new()];
        parts.extend(std::iter::repeat_n(Bytes::from_static(b"xy"), PUT_PARTS_MAX));
        let mut g = VectoredWrite::new(100, parts, &DontCacheSupport::default());
        let _ = g.call(0, TRANSFER_MAX);
        assert_eq!(g.vectors.len(), PUT_PARTS_MAX);
        assert_eq!(g.on_result(5), None);
        assert_eq!(g.on_result(-libc::EINTR), None);
        let _ = g.call(0, TRANSFER_MAX);
        assert_eq!((g.vectors[0].iov_len, g.vectors[1].iov_len), (3, 2), "the empty part is left out");
        assert_eq!(g.on_result(3 + 2 * (PUT_PARTS_MAX as i32 - 1)), None);
        let _ = g.call(0, TRANSFER_MAX);
        assert_eq!(g.vectors.len(), 1);
        assert_eq!(g.on_result(2), Some(Ok(())));
        assert_eq!(g.done(), 8 + 2 * PUT_PARTS_MAX as u64);
        assert_eq!(g.on_result(0), Some(Err(DiskError::Io(libc::EIO))));
        assert_eq!(g.on_result(-libc::ENOSPC), Some(Err(DiskError::NoSpace)));
    }

    #[test]
    fn a_refusal_to_pass_the_page_cache_is_met_once() {
        let dontcache = DontCacheSupport::default();
        let large = || VectoredWrite::new(0, vec![Bytes::from(vec![1; LARGE_BYTES_MIN])], &dontcache);
        let (mut first, mut beside, mut later) = (large(), large(), large());
        let _ = (first.call(0, TRANSFER_MAX), beside.call(0, TRANSFER_MAX));
        assert!(first.flags != 0 && beside.flags != 0);
        assert_eq!(first.on_result(-libc::EOPNOTSUPP), None, "it is tried again");
        assert_eq!(beside.on_result(-libc::EOPNOTSUPP), None, "it was on its way already");
        let _ = (first.call(0, TRANSFER_MAX), later.call(0, TRANSFER_MAX));
        assert_eq!((first.flags, later.flags), (0, 0));
        assert_eq!(later.on_result(-libc::EINVAL), Some(Err(DiskError::Io(libc::EINVAL))));
    }
}
