//! All that the driver asks of the kernel, as data. Each back end of the ring performs these operations in its own way.
//!
//! An operation only borrows its descriptors and its memory. Its result is that of the system call of the same name.

use std::ffi::{CStr, c_char};
use std::os::fd::RawFd;

use rustix::fs::OFlags;

pub const FILE_MODE: u32 = 0o644;
pub const FOLDER_MODE: u32 = 0o755;
/// A longer read always goes to a thread for files.
pub const LARGE_READ_BYTES: u32 = 64 * 1024;

#[derive(Clone, Copy, Debug)]
pub enum RingOp {
    Socket(RawFd, SocketCall),
    File(FileCall, FileThreadPool),
    /// Like [`Self::File`], but io_uring makes no attempt on the shard's own thread.
    FileOnWorker(FileCall, FileThreadPool),
    /// A write of the journal, and then an fdatasync. It completes once: with the flush's result if the write was
    /// whole or the flush has failed, and else with the write's, as [`super::Completion::is_flush`] tells.
    /// Needs `KernelFeatures::write_and_flush`.
    WriteAndFlush {
        fd: RawFd,
        from: *const u8,
        len: u32,
        position: u64,
        /// Whether io_uring attempts the write on the shard's own thread.
        is_inline: bool,
    },
    /// Completes once the eventfd has been written to. It may store the eventfd's count.
    AwaitEventfd {
        fd: RawFd,
        count: *mut u64,
    },
    /// Wakes the shard that owns another ring. Needs `KernelFeatures::msg_ring`.
    Wake {
        ring: RawFd,
    },
    /// Completes after this time. Only for a shard that sleeps in an executor.
    #[cfg(feature = "glommio")]
    Timeout(*const io_uring::types::Timespec),
}

/// A call that waits until its socket is ready.
#[derive(Clone, Copy, Debug)]
pub enum SocketCall {
    Accept,
    /// Completes once for each connection. Needs `KernelFeatures::accept_multi`.
    AcceptMulti,
    Recv {
        into: *mut u8,
        len: u32,
    },
    /// Completes once for each shared buffer that it fills. Needs `KernelFeatures::recv_multi`.
    RecvMulti,
    Send {
        from: *const u8,
        len: u32,
    },
    SendMsg(*const libc::msghdr),
}

/// A call that may wait for the disk.
#[derive(Clone, Copy, Debug)]
pub enum FileCall {
    Open(PathAt, OFlags),
    Close(RawFd),
    /// `flags` are the `RWF_*` flags, here and in `Writev`.
    Read {
        fd: RawFd,
        into: *mut u8,
        len: u32,
        position: u64,
        flags: i32,
    },
    Write {
        fd: RawFd,
        from: *const u8,
        len: u32,
        position: u64,
    },
    Writev {
        fd: RawFd,
        vectors: *const libc::iovec,
        count: u32,
        position: u64,
        flags: i32,
    },
    Fsync(RawFd),
    Fdatasync(RawFd),
    Fallocate {
        fd: RawFd,
        len: u64,
        mode: i32,
    },
    /// Starts the writeback of a range.
    WriteBack {
        fd: RawFd,
        position: u64,
        len: u32,
    },
    /// Truncates a file to `len` bytes, if it is longer.
    Shorten {
        fd: RawFd,
        len: u64,
    },
    Mkdir(PathAt),
    Link {
        from: PathAt,
        to: PathAt,
        flags: i32,
    },
    Rename {
        from: PathAt,
        to: PathAt,
    },
    Unlink(PathAt),
    Run(*mut dyn BlockingWork),
}

/// Work on files that takes several system calls.
pub trait BlockingWork: Send {
    fn run(&mut self) -> std::io::Result<()>;
}

/// A path relative to an open directory.
#[derive(Clone, Copy, Debug)]
pub struct PathAt {
    pub dir: RawFd,
    pub path: *const c_char,
}

impl PathAt {
    pub fn new(dir: RawFd, path: &CStr) -> Self {
        Self { dir, path: path.as_ptr() }
    }
}

/// Which threads make a [`FileCall`] that io_uring does not. A call never waits behind those of another pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileThreadPool {
    /// The journal's writes and flushes, and the steps that give it files.
    Journal,
    Reads,
    Background,
}
