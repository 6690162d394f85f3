//! Large writes and reads that leave nothing in the page cache (RWF_DONTCACHE).
//!
//! The log keeps the data of a large transfer in its own memory. Caching that data again would cost the kernel a fresh
//! page for each page of data. With the flag, appends of 1 MiB batches to one log went from 346 to 631 MB/s, on a
//! loaded host. ext4 supports the flag from Linux 6.17 on and xfs from 6.16 on. Without support, the kernel rejects the
//! operation before transferring any data. After the first rejection, the flag is no longer used in that directory.

use std::cell::Cell;
use std::rc::Rc;

use crate::log::disk::DiskError;

/// Transfers of at least this many bytes leave nothing in the page cache.
pub(super) const LARGE_BYTES_MIN: usize = 256 * 1024;
const RWF_DONTCACHE: i32 = 0x80;

/// Remembers whether the file system of a directory has refused the flag RWF_DONTCACHE. Clones share this knowledge.
#[derive(Clone, Default, Debug)]
pub(in crate::reactor::uring) struct Uncached {
    is_refused: Rc<Cell<bool>>,
}

impl Uncached {
    /// Returns the read or write flags for an operation whose total size is `bytes`.
    pub(super) fn flags(&self, bytes: usize) -> i32 {
        if bytes >= LARGE_BYTES_MIN && !self.is_refused.get() { RWF_DONTCACHE } else { 0 }
    }

    /// Whether `error` means that `flags` are unsupported, so the transfer must be retried without them. A refusal also
    /// disables the flags for later transfers.
    pub(super) fn refuses(&self, flags: i32, error: DiskError) -> bool {
        let is_refusal = flags != 0 && matches!(error, DiskError::Io(libc::EOPNOTSUPP | libc::EINVAL));
        self.is_refused.set(self.is_refused.get() || is_refusal);
        is_refusal
    }
}
