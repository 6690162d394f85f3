//! Large writes and reads that leave nothing in the page cache (RWF_DONTCACHE).
//!
//! The log keeps the data of a large write in its own memory. A second copy in the page cache would cost the kernel
//! a fresh page for each page of data. On a loaded host, RWF_DONTCACHE sped up appends of 1 MiB batches to one log from
//! 346 to 631 MB/s.
//!
//! ext4 supports the flag since Linux 6.17, and xfs since 6.16. Without support, the kernel rejects the operation
//! before transferring any data. After the first rejection, the flag is no longer used in that directory.

use std::cell::Cell;
use std::rc::Rc;

use crate::log::disk::DiskError;
use crate::refusals::Feature;

/// Reads and writes of at least this many bytes use RWF_DONTCACHE, so that they leave nothing in the page cache.
pub(super) const LARGE_BYTES_MIN: usize = 256 * 1024;
const RWF_DONTCACHE: i32 = 0x80;

/// Remembers whether the file system of a directory has refused the flag RWF_DONTCACHE. Clones share this state.
#[derive(Clone, Default, Debug)]
pub(in crate::reactor::uring) struct DontCacheSupport {
    is_refused: Rc<Cell<bool>>,
}

impl DontCacheSupport {
    /// Returns RWF_DONTCACHE for a large read or write, to keep its data out of the page cache. Returns 0 for a small
    /// operation, or if the file system has refused the flag.
    pub(super) fn flags(&self, bytes: usize) -> i32 {
        if bytes < LARGE_BYTES_MIN || self.is_refused.get() {
            return 0;
        }
        RWF_DONTCACHE | Feature::Dontcache.spoiler().cast_signed()
    }

    /// Returns whether `error` means that the file system does not support `flags`. If so, this method turns the flags
    /// off for later operations, and the caller must retry the failed operation without them.
    pub(super) fn disable_if_unsupported(&self, flags: i32, error: DiskError) -> bool {
        let is_refusal = flags != 0 && matches!(error, DiskError::Io(libc::EOPNOTSUPP | libc::EINVAL));
        self.is_refused.set(self.is_refused.get() || is_refusal);
        is_refusal
    }
}
