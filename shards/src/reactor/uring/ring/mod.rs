//! One core's ring: takes [`RingOp`]s and yields their completions. Its back end is an io_uring (`uring.rs`), or epoll
//! with threads for files (`epoll.rs`). The rest of the driver is the same for both.
//!
//! A ring belongs to one shard core, and knows nothing of connections or files. Each operation carries a [`CompletionTag`] that
//! identifies its owner. The owner keeps the operation's memory alive until its last completion has been reaped.

#![expect(unsafe_code, reason = "driver: operations carry raw addresses")]

mod epoll;
mod file_threads;
mod linked_writes;
mod operation;
mod standing_timers;
mod syscalls;
#[cfg(test)]
mod tests;
mod uring;

use std::collections::VecDeque;
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use io_uring::types::BufRingEntry;

use crate::reactor::file_cores::FileCores;
use crate::reactor::lifecycle::StartError;
use crate::reactor::mailbox::Doorbell;
use epoll::Epoll;
use file_threads::FileThreads;
pub(super) use operation::{
    BlockingWork, FILE_MODE, FileCall, FileThreadPool, LARGE_READ_BYTES, PathAt, RingOp, SocketCall,
};
pub(super) use syscalls::on_file as call_blocking;
use uring::Uring;

/// The kernel interface through which shards do their I/O.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum IoBackend {
    /// One io_uring for each shard.
    Uring,
    /// epoll for sockets and timers, and threads for files. It works where io_uring is denied.
    Epoll,
}

/// Which features of the running kernel to use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KernelUse {
    /// Uses all features that the kernel has.
    #[default]
    Newest,
    /// Uses only the features of the oldest supported kernel. This is a workaround in case a newer feature misbehaves.
    Oldest,
}

/// Where the ring's thread blocks when idle: in `io_uring_enter` on this ring, or in an async runtime (glommio).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SleepMode {
    InRing,
    /// The thread blocks on glommio's own ring instead of this ring. That rules out `IORING_SETUP_DEFER_TASKRUN`, which
    /// posts completions only when the thread enters this ring.
    #[cfg(feature = "glommio")]
    InExecutor,
}

/// What a back end offers beyond the io_uring of Linux 5.15.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct KernelFeatures {
    /// Whether one accept operation can yield many connections (Linux 5.19).
    pub accept_multi: bool,
    /// Whether the kernel supports multishot receives (Linux 6.0) with provided buffer rings (Linux 5.19).
    pub recv_multi: bool,
    /// Whether this ring can wake another ring with `IORING_OP_MSG_RING` (Linux 6.1).
    pub msg_ring: bool,
    /// Whether a write can be linked to its flush (used from Linux 6.1 on).
    pub write_and_flush: bool,
}

/// Identifies the owner of an operation. The kernel returns it with each of the operation's completions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CompletionTag {
    pub kind: CompletionKind,
    /// The table index of a connection, a listener or a file operation. For a wake-up, it is the target shard's id. The
    /// value fits in 24 bits.
    pub slot: u32,
    /// Distinguishes successive connections that use the same table index. This is the low 32 bits of a reuse counter,
    /// or 0 if the operation has no connection. The flush of a [`RingOp::WriteAndFlush`] has 1.
    pub generation: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum CompletionKind {
    /// An operation whose result is not needed: a cancellation or a timeout.
    Ignored = 1,
    /// Another core woke this core through io_uring.
    Woken = 2,
    /// A read of this core's eventfd. Other threads write to the eventfd to wake this core.
    Eventfd = 3,
    /// An attempt by this core to wake another shard. `CompletionTag::slot` holds the id of the target shard.
    Wake = 4,
    Accept = 5,
    Recv = 6,
    Send = 7,
    Disk = 8,
    /// One of the ring's own timeouts. The ring keeps its completion to itself.
    Timer = 9,
}

pub(super) const SLOT_BITS: u32 = 24;

impl CompletionTag {
    pub const IGNORED: Self = Self { kind: CompletionKind::Ignored, slot: 0, generation: 0 };
    pub const WOKEN: Self = Self { kind: CompletionKind::Woken, slot: 0, generation: 0 };
    pub const EVENTFD: Self = Self { kind: CompletionKind::Eventfd, slot: 0, generation: 0 };

    pub fn slot(kind: CompletionKind, slot: u32) -> Self {
        Self { kind, slot, generation: 0 }
    }

    fn of_flush(self) -> Self {
        Self { generation: 1, ..self }
    }

    pub fn to_bits(self) -> u64 {
        assert!(self.slot < 1 << SLOT_BITS, "slots are bounded below 2^24");
        (self.kind as u64) << 56 | u64::from(self.slot) << 32 | u64::from(self.generation)
    }

    fn from_bits(bits: u64) -> Self {
        let kind = match bits >> 56 {
            1 => CompletionKind::Ignored,
            2 => CompletionKind::Woken,
            3 => CompletionKind::Eventfd,
            4 => CompletionKind::Wake,
            5 => CompletionKind::Accept,
            6 => CompletionKind::Recv,
            7 => CompletionKind::Send,
            8 => CompletionKind::Disk,
            9 => CompletionKind::Timer,
            other => unreachable!("a completion of the kind {other} was never asked for"),
        };
        Self { kind, slot: (bits >> 32) as u32 & ((1 << SLOT_BITS) - 1), generation: bits as u32 }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Completion {
    pub tag: CompletionTag,
    /// The value that the corresponding system call would return. An error is a negative errno.
    pub result: i32,
    more: bool,
    buffer: Option<u16>,
}

impl Completion {
    fn last(tag: CompletionTag, result: i32) -> Self {
        Self { tag, result, more: false, buffer: None }
    }

    /// Whether more completions of the same operation follow.
    pub fn more(&self) -> bool {
        self.more
    }

    /// Whether this is the result of the flush of a [`RingOp::WriteAndFlush`]. If it is a success, all bytes are written.
    pub fn is_flush(&self) -> bool {
        self.tag.kind == CompletionKind::Disk && self.tag == self.tag.of_flush()
    }

    /// Returns the id of the provided buffer that holds the received bytes.
    pub fn buffer(&self) -> Option<u16> {
        self.buffer
    }
}

/// How long [`Ring::enter`] may block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RingWait {
    No,
    AtMost(Duration),
    Forever,
}

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct RingCounters {
    pub enters: u64,
    pub submitted: u64,
    pub completions: u64,
    pub overflows: u64,
    /// The writes whose end wakes the shard's thread within its wait, so that the kernel begins their flush.
    pub linked_writes: u64,
}

pub(super) struct Ring {
    inner: RingBackend,
    pub kernel: KernelFeatures,
    pub counters: RingCounters,
    /// Bytes of the sends that the next [`Self::enter`] will copy.
    pub send_bytes: usize,
    /// The most that it will copy into large frames.
    pub recv_bytes: usize,
}

#[expect(clippy::large_enum_variant, reason = "a shard has one, and io_uring is spared the indirection")]
enum RingBackend {
    Uring(Uring),
    Epoll(Box<Epoll>),
}

/// Checks that this host lets the process use io_uring.
///
/// # Errors
/// Fails if the kernel is too old, or if io_uring is denied by the kernel or a seccomp filter.
pub fn check_host() -> Result<(), StartError> {
    uring::set_up(KernelUse::Oldest, SleepMode::InRing).map(drop)
}

impl Ring {
    /// Sets up a ring on io_uring. Only the calling thread may use it. File calls run on `file_cores`, and some
    /// announce their completion only through the shard's `doorbell`.
    ///
    /// # Errors
    ///
    /// Fails if the kernel is too old, denies io_uring, or lacks memory.
    pub fn uring(
        kernel_use: KernelUse,
        sleep: SleepMode,
        file_cores: Option<FileCores>,
        doorbell: Arc<Doorbell>,
    ) -> Result<Self, StartError> {
        let (uring, offered) = uring::set_up(kernel_use, sleep)?;
        let threads =
            FileThreads::new(file_cores, Some(doorbell)).map_err(|error| StartError::Resources { error })?;
        let mut uring = Uring::new(uring, kernel_use, threads, file_cores);
        uring.start_worker().map_err(|error| StartError::Resources { error })?;
        Ok(Self::new(RingBackend::Uring(uring), offered, kernel_use))
    }

    /// Sets up a ring on epoll. Its threads for files run on `file_cores`, or else where the calling thread may.
    ///
    /// # Errors
    ///
    /// Fails if the process has no descriptors or threads left.
    pub fn epoll(kernel_use: KernelUse, file_cores: Option<FileCores>) -> Result<Self, StartError> {
        let epoll = Epoll::new(file_cores).map_err(|error| StartError::Resources { error })?;
        Ok(Self::new(RingBackend::Epoll(Box::new(epoll)), Epoll::OFFERED, kernel_use))
    }

    fn new(inner: RingBackend, offered: KernelFeatures, kernel_use: KernelUse) -> Self {
        let kernel = match kernel_use {
            KernelUse::Newest => offered,
            KernelUse::Oldest => KernelFeatures::default(),
        };
        Self { inner, kernel, counters: RingCounters::default(), send_bytes: 0, recv_bytes: 0 }
    }

    /// Returns the descriptor that other shards name in [`RingOp::Wake`].
    pub fn fd(&self) -> RawFd {
        match &self.inner {
            RingBackend::Uring(uring) => uring.fd(),
            RingBackend::Epoll(_) => -1,
        }
    }

    /// Whether the sends of many connections share one system call.
    pub fn batches_sends(&self) -> bool {
        matches!(self.inner, RingBackend::Uring(_))
    }

    /// Queues an operation for the next [`Self::enter`].
    ///
    /// # Safety
    ///
    /// The operation's descriptors, and all memory that it points to, must stay valid until its last completion has
    /// been reaped. Until then, nobody else may touch the memory that the operation writes to.
    #[inline]
    pub unsafe fn push(&mut self, operation: RingOp, tag: CompletionTag) {
        self.counters.submitted += 1;
        // SAFETY: the caller answers for the operation's memory.
        unsafe {
            match &mut self.inner {
                RingBackend::Uring(uring) => uring.push(operation, tag),
                RingBackend::Epoll(epoll) => epoll.push(operation, tag),
            }
        }
    }

    /// Requests the cancellation of the accept, receive or eventfd read that carries `tag`. Its completion still arrives.
    pub fn cancel(&mut self, tag: CompletionTag) {
        self.counters.submitted += 1;
        match &mut self.inner {
            RingBackend::Uring(uring) => uring.cancel(tag),
            RingBackend::Epoll(epoll) => epoll.cancel(tag),
        }
    }

    /// Stops watching a socket that stays open for another shard. It has no operation in flight.
    pub fn forget(&mut self, socket: BorrowedFd<'_>) {
        if let RingBackend::Epoll(epoll) = &mut self.inner {
            epoll.forget(socket);
        }
    }

    /// Names the ring of `count` buffers from which [`SocketCall::RecvMulti`] picks.
    ///
    /// # Errors
    ///
    /// Fails if the kernel refuses.
    ///
    /// # Safety
    ///
    /// The entries and their buffers must stay valid until [`Self::unregister_buffers`].
    pub unsafe fn register_buffers(&mut self, entries: *const BufRingEntry, count: u16) -> io::Result<()> {
        // SAFETY: the caller answers for the memory.
        unsafe {
            match &mut self.inner {
                RingBackend::Uring(uring) => uring.register_buffers(entries, count)?,
                RingBackend::Epoll(epoll) => epoll.register_buffers(entries, count),
            }
        }
        Ok(())
    }

    /// Call this once no receive is in flight, and start no other.
    pub fn unregister_buffers(&self) {
        if let RingBackend::Uring(uring) = &self.inner {
            uring.unregister_buffers();
        }
    }

    /// Has the kernel signal `eventfd` for each completion.
    #[cfg(feature = "glommio")]
    pub fn register_eventfd(&self, eventfd: RawFd) -> io::Result<()> {
        let RingBackend::Uring(uring) = &self.inner else {
            unreachable!("executors run shards only on io_uring")
        };
        uring.register_eventfd(eventfd)
    }

    /// Whether any queued operation has not been submitted yet.
    pub fn has_submissions(&mut self) -> bool {
        match &mut self.inner {
            RingBackend::Uring(uring) => uring.has_submissions(),
            RingBackend::Epoll(epoll) => epoll.has_submissions(),
        }
    }

    /// Whether any completion is ready, or will be after the next [`Self::enter`]. A spinning core polls this.
    pub fn has_completions(&mut self) -> bool {
        match &mut self.inner {
            RingBackend::Uring(uring) => uring.has_completions(),
            RingBackend::Epoll(epoll) => epoll.has_completions(),
        }
    }

    /// Submits the queued operations, and waits for a completion for as long as `wait` allows. It may return sooner.
    pub fn enter(&mut self, wait: RingWait) {
        match &mut self.inner {
            RingBackend::Uring(uring) => uring.enter(wait, &mut self.counters),
            RingBackend::Epoll(epoll) => epoll.enter(wait, &mut self.counters),
        }
        (self.send_bytes, self.recv_bytes) = (0, 0);
    }

    /// Submits the queued operations if the kernel will attempt a file call among them on this thread. It may sleep in
    /// the attempt, and within a waiting [`Self::enter`] that would pass for a park.
    pub fn submit_file_calls(&mut self) {
        if matches!(&self.inner, RingBackend::Uring(uring) if uring.has_inline_file_call) {
            self.enter(RingWait::No);
        }
    }

    /// Appends the completions that are ready to `into`, in order.
    pub fn reap(&mut self, into: &mut VecDeque<Completion>) {
        let before = into.len();
        match &mut self.inner {
            RingBackend::Uring(uring) => uring.reap(into),
            RingBackend::Epoll(epoll) => epoll.reap(into),
        }
        self.counters.completions += (into.len() - before) as u64;
    }
}

/// Returns how much the next send or receive may copy, if those before it in this turn copy `taken` bytes. The kernel
/// copies on this core, so each gets half of what is left of the turn's budget, and a piece in any case.
pub(super) fn share_of_turn(taken: usize) -> usize {
    const TURN_BYTES: usize = 1024 * 1024;
    const PIECE_MIN: usize = 64 * 1024;
    (TURN_BYTES.saturating_sub(taken) / 2).max(PIECE_MIN)
}

/// Whether the error is transient, so that the operation should be retried.
pub(super) fn is_transient(errno: i32) -> bool {
    matches!(errno, libc::EAGAIN | libc::EINTR)
}

/// Converts a completion's negative result to an [`io::Error`].
pub(super) fn error_of(result: i32) -> io::Error {
    io::Error::from_raw_os_error(-result)
}
