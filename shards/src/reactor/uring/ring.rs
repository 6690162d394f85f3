//! One core's io_uring: sets it up for the running kernel, submits operations and reaps their completions.
//!
//! A ring belongs to one shard core, and knows nothing of connections or files. Each operation carries a [`Tag`] that
//! identifies its owner. The owner keeps the operation's memory alive until its last completion has been reaped.

#![expect(unsafe_code, reason = "driver: submission entries carry raw addresses")]

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{IoUring, Probe, cqueue, opcode, squeue};

use crate::reactor::lifecycle::StartError;
use crate::refusals::Feature;

/// The size of the submission queue, which is the largest number of operations that one system call submits. Further
/// operations wait for the next event loop iteration.
const SUBMISSIONS: u32 = 1024;

/// The size of the completion queue. On overflow, the kernel buffers completions in its own memory, which is slower.
/// The `overflows` counter records this.
const COMPLETIONS: u32 = 8192;

/// The operations for which this driver has no fallback. Linux 5.15 is the first to have them all.
const NEEDED: [u8; 18] = [
    opcode::Accept::CODE,
    opcode::AsyncCancel::CODE,
    opcode::Close::CODE,
    opcode::Fallocate::CODE,
    opcode::Fsync::CODE,
    opcode::LinkAt::CODE,
    opcode::MkDirAt::CODE,
    opcode::OpenAt::CODE,
    opcode::Read::CODE,
    opcode::Recv::CODE,
    opcode::RenameAt::CODE,
    opcode::Send::CODE,
    opcode::SendMsg::CODE,
    opcode::SyncFileRange::CODE,
    opcode::Timeout::CODE,
    opcode::UnlinkAt::CODE,
    opcode::Write::CODE,
    opcode::Writev::CODE,
];

/// The largest number of kernel threads that execute blocking file operations of one ring.
pub(super) const WORKERS_MAX: u32 = 64;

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
pub(super) enum Sleep {
    InRing,
    /// The thread blocks on glommio's own ring instead of this ring. That rules out `IORING_SETUP_DEFER_TASKRUN`, which
    /// posts completions only when the thread enters this ring.
    #[cfg(feature = "glommio")]
    InExecutor,
}

/// The io_uring features that the running kernel offers beyond the Linux 5.15 baseline.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Kernel {
    /// Whether one accept operation can yield many connections (Linux 5.19).
    pub accept_multi: bool,
    /// Whether the kernel supports multishot receives (Linux 6.0) with provided buffer rings (Linux 5.19).
    pub recv_multi: bool,
    /// Whether this ring can wake another ring with `IORING_OP_MSG_RING` (Linux 6.1).
    pub msg_ring: bool,
}

/// Identifies the owner of an operation. The kernel returns it with each of the operation's completions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Tag {
    pub kind: Kind,
    /// The table index of a connection, a listener or a file operation. For a wake-up, it is the target shard's id. The
    /// value fits in 24 bits.
    pub slot: u32,
    /// Distinguishes successive connections that use the same table index. This is the low 32 bits of a reuse counter,
    /// or 0 if the operation has no connection.
    pub generation: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum Kind {
    /// An operation whose result is not needed: a cancellation or a timeout.
    Ignored = 1,
    /// Another core woke this core through io_uring.
    Woken = 2,
    /// A read of this core's eventfd. Other threads write to the eventfd to wake this core.
    Eventfd = 3,
    /// An attempt by this core to wake another shard. `Tag::slot` holds the id of the target shard.
    Wake = 4,
    Accept = 5,
    Recv = 6,
    Send = 7,
    Disk = 8,
}

pub(super) const SLOT_BITS: u32 = 24;

impl Tag {
    pub const IGNORED: Self = Self { kind: Kind::Ignored, slot: 0, generation: 0 };
    pub const WOKEN: Self = Self { kind: Kind::Woken, slot: 0, generation: 0 };
    pub const EVENTFD: Self = Self { kind: Kind::Eventfd, slot: 0, generation: 0 };

    pub fn slot(kind: Kind, slot: u32) -> Self {
        Self { kind, slot, generation: 0 }
    }

    pub fn to_bits(self) -> u64 {
        assert!(self.slot < 1 << SLOT_BITS, "slots are bounded below 2^24");
        (self.kind as u64) << 56 | u64::from(self.slot) << 32 | u64::from(self.generation)
    }

    fn from_bits(bits: u64) -> Self {
        let kind = match bits >> 56 {
            1 => Kind::Ignored,
            2 => Kind::Woken,
            3 => Kind::Eventfd,
            4 => Kind::Wake,
            5 => Kind::Accept,
            6 => Kind::Recv,
            7 => Kind::Send,
            8 => Kind::Disk,
            other => unreachable!("a completion of the kind {other} was never asked for"),
        };
        Self { kind, slot: (bits >> 32) as u32 & ((1 << SLOT_BITS) - 1), generation: bits as u32 }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Completion {
    pub tag: Tag,
    /// The value that the corresponding system call would return. An error is a negative errno.
    pub result: i32,
    flags: u32,
}

impl Completion {
    /// Whether more completions of the same operation follow.
    pub fn more(&self) -> bool {
        cqueue::more(self.flags)
    }

    /// Returns the id of the provided buffer that holds the received bytes.
    pub fn buffer(&self) -> Option<u16> {
        cqueue::buffer_select(self.flags)
    }
}

/// How long [`Ring::enter`] may block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wait {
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
}

pub(super) struct Ring {
    uring: IoUring,
    /// Operations waiting for room in the submission queue. Their number is bounded, because connections, files and
    /// cross-core messages each have an in-flight limit.
    backlog: VecDeque<squeue::Entry>,
    pub kernel: Kernel,
    pub counters: RingCounters,
    /// Bytes of the sends that the next [`Self::enter`] will copy.
    pub send_bytes: usize,
}

/// Checks that this host lets the process use io_uring.
///
/// # Errors
/// Fails if the kernel is too old, or if io_uring is denied by the kernel or a seccomp filter.
pub fn check_host() -> Result<(), StartError> {
    Ring::new(KernelUse::Oldest, Sleep::InRing).map(drop)
}

impl Ring {
    /// Sets up a ring. Only the calling thread may use it.
    ///
    /// # Errors
    ///
    /// Fails if the kernel is too old, denies io_uring, or lacks memory.
    pub fn new(kernel_use: KernelUse, sleep: Sleep) -> Result<Self, StartError> {
        let uring = build(kernel_use, sleep)?;
        let offered = probe(&uring).ok_or_else(too_old)?;
        let kernel = match kernel_use {
            KernelUse::Newest => offered,
            KernelUse::Oldest => Kernel::default(),
        };
        // A refusal only leaves the kernel's own bound in place.
        let _ = uring.submitter().register_iowq_max_workers(&mut [WORKERS_MAX, WORKERS_MAX]);
        Ok(Self { uring, backlog: VecDeque::new(), kernel, counters: RingCounters::default(), send_bytes: 0 })
    }

    pub fn fd(&self) -> RawFd {
        self.uring.as_raw_fd()
    }

    pub fn uring(&self) -> &IoUring {
        &self.uring
    }

    /// Queues an operation for the next [`Self::enter`].
    ///
    /// # Safety
    ///
    /// All memory that `entry` points to must stay valid until the operation's last completion has been reaped. Until
    /// then, nobody else may touch the memory that the operation writes to.
    pub unsafe fn push(&mut self, entry: squeue::Entry, tag: Tag) {
        let entry = entry.user_data(tag.to_bits());
        // SAFETY: the caller answers for the entry's memory.
        if !self.backlog.is_empty() || unsafe { self.uring.submission().push(&entry) }.is_err() {
            self.backlog.push_back(entry);
        }
    }

    /// Requests the cancellation of the operations that carry `tag`. Their completions still arrive.
    pub fn cancel(&mut self, tag: Tag) {
        // SAFETY: the operation points to no memory.
        unsafe { self.push(opcode::AsyncCancel::new(tag.to_bits()).build(), Tag::IGNORED) };
    }

    fn fill(&mut self) {
        if self.backlog.is_empty() {
            return;
        }
        let mut queue = self.uring.submission();
        while let Some(entry) = self.backlog.front() {
            // SAFETY: whoever pushed the entry answers for its memory.
            if unsafe { queue.push(entry) }.is_err() {
                break;
            }
            self.backlog.pop_front();
        }
    }

    /// Whether any queued operation has not been submitted yet.
    pub fn has_submissions(&mut self) -> bool {
        !self.backlog.is_empty() || !self.uring.submission().is_empty()
    }

    /// Whether any completion is ready, either in the completion queue or deferred until the next [`Self::enter`]. A
    /// spinning core polls this.
    pub fn has_completions(&mut self) -> bool {
        !self.uring.completion().is_empty() || self.kernel_has_work()
    }

    /// Submits the queued operations, lets the kernel post pending
    /// completions, and waits for a completion for as long as `wait` allows.
    pub fn enter(&mut self, wait: Wait) {
        self.fill();
        let queued = {
            let queue = self.uring.submission();
            if queue.cq_overflow() {
                self.counters.overflows += 1;
            }
            queue.len()
        };
        if wait == Wait::No && queued == 0 && !self.kernel_has_work() {
            return;
        }
        let submitter = self.uring.submitter();
        let wait = if self.backlog.is_empty() { wait } else { Wait::No };
        let entered = match wait {
            Wait::No => submitter.submit(),
            Wait::Forever => submitter.submit_and_wait(1),
            Wait::AtMost(time) => {
                let time = Timespec::new().sec(time.as_secs()).nsec(time.subsec_nanos());
                submitter.submit_with_args(1, &SubmitArgs::new().timespec(&time))
            }
        };
        self.counters.enters += 1;
        self.send_bytes = 0;
        match entered {
            Ok(n) => self.counters.submitted += n as u64,
            Err(e) => match e.raw_os_error() {
                // The time is over, a signal arrived, or completions have to be
                // reaped first. The caller's next turn handles all of these cases.
                Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => {}
                _ => panic!("io_uring_enter failed, so this shard cannot continue: {e}"),
            },
        }
    }

    /// Whether the kernel holds completions that are not in the queue yet. It posts them only when this thread enters
    /// the kernel.
    fn kernel_has_work(&mut self) -> bool {
        let queue = self.uring.submission();
        queue.taskrun() || queue.cq_overflow()
    }

    /// Appends the completions in the queue to `into`, in order.
    pub fn reap(&mut self, into: &mut VecDeque<Completion>) {
        let before = into.len();
        into.extend(self.uring.completion().map(|c| Completion {
            tag: Tag::from_bits(c.user_data()),
            result: c.result(),
            flags: c.flags(),
        }));
        self.counters.completions += (into.len() - before) as u64;
    }
}

fn too_old() -> StartError {
    StartError::KernelTooOld { release: rustix::system::uname().release().to_string_lossy().into_owned() }
}

/// Creates an io_uring with the best setup flags that the kernel accepts.
fn build(kernel_use: KernelUse, sleep: Sleep) -> Result<IoUring, StartError> {
    let mut error = None;
    let ways = [Setup::Deferred, Setup::Cooperative, Setup::Plain];
    let is_allowed = |way: &Setup| match way {
        Setup::Deferred => kernel_use == KernelUse::Newest && sleep == Sleep::InRing,
        Setup::Cooperative => kernel_use == KernelUse::Newest,
        Setup::Plain => true,
    };
    for way in ways.into_iter().filter(is_allowed) {
        let mut builder = IoUring::builder();
        builder.setup_cqsize(COMPLETIONS).setup_clamp();
        if way != Setup::Plain {
            builder.setup_coop_taskrun().setup_taskrun_flag().setup_submit_all();
        }
        if way == Setup::Deferred {
            builder.setup_single_issuer().setup_defer_taskrun();
        }
        if way != Setup::Plain && Feature::NewRing.is_refused() {
            // Without a polling thread this flag gets EINVAL, like a flag that the kernel does not know.
            builder.setup_sqpoll_cpu(0);
        }
        match builder.build(SUBMISSIONS) {
            Ok(uring) => return Ok(uring),
            Err(e) => {
                let refused = e.raw_os_error() == Some(libc::EINVAL);
                error = Some(e);
                if !refused {
                    break;
                }
            }
        }
    }
    let error = error.expect("the loop runs at least once and leaves only with an error");
    Err(match error.raw_os_error() {
        Some(libc::EPERM | libc::ENOSYS | libc::EACCES) => StartError::Denied { error },
        Some(libc::EINVAL) => too_old(),
        _ => StartError::Ring { error },
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// Completions are produced only when this thread enters the kernel to fetch them (Linux 6.1).
    Deferred,
    /// Completions wait for this thread's next system call instead of interrupting the thread (Linux 5.19).
    Cooperative,
    Plain,
}

/// Asks the kernel what it can do. Its version number does not tell, because vendors backport io_uring: RHEL 9 calls
/// itself 5.14. Returns `None` if something is missing that this driver needs.
fn probe(uring: &IoUring) -> Option<Kernel> {
    let mut probe = Probe::new();
    uring.submitter().register_probe(&mut probe).ok()?;
    if !(uring.params().is_feature_nodrop() && uring.params().is_feature_ext_arg()) {
        return None;
    }
    let last = if Feature::NewRing.is_refused() { opcode::LinkAt::CODE } else { u8::MAX };
    Kernel::with(|code| code <= last && probe.is_supported(code))
}

impl Kernel {
    /// Returns the features of a kernel that `has` these operations, or `None` if it lacks one of [`NEEDED`].
    fn with(has: impl Fn(u8) -> bool) -> Option<Self> {
        // Multishot operations have no opcode of their own, so an opcode that came with the same kernel version
        // stands for them.
        let v5_19 = has(opcode::Socket::CODE);
        let v6_0 = has(opcode::SendZc::CODE);
        let v6_1 = has(opcode::SendMsgZc::CODE);
        let kernel = Self { accept_multi: v5_19, recv_multi: v5_19 && v6_0, msg_ring: v6_1 };
        NEEDED.into_iter().all(has).then_some(kernel)
    }
}

/// Whether the error is transient, so that the operation should be retried.
pub(super) fn is_transient(errno: i32) -> bool {
    matches!(errno, libc::EAGAIN | libc::EINTR)
}

/// Converts a completion's negative result to an [`io::Error`].
pub(super) fn error_of(result: i32) -> io::Error {
    io::Error::from_raw_os_error(-result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operations_of_linux_5_15_are_enough_and_those_of_5_14_are_not() {
        assert_eq!(Kernel::with(|code| code <= opcode::UnlinkAt::CODE), None);
        assert_eq!(Kernel::with(|code| code <= opcode::LinkAt::CODE), Some(Kernel::default()));
        assert_eq!(
            Kernel::with(|_| true),
            Some(Kernel { accept_multi: true, recv_multi: true, msg_ring: true })
        );
    }

    #[test]
    fn a_tag_survives_its_bits() {
        for kind in [Kind::Ignored, Kind::Accept, Kind::Recv, Kind::Disk] {
            let tag = Tag { kind, slot: (1 << SLOT_BITS) - 1, generation: u32::MAX };
            assert_eq!(Tag::from_bits(tag.to_bits()), tag);
        }
    }
}
