//! The io_uring back end of a ring: sets it up for the running kernel, and turns operations into submission entries.

#![expect(unsafe_code, reason = "driver: submission entries carry raw addresses")]

use std::collections::VecDeque;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, RawFd};

use io_uring::types::{BufRingEntry, Fd, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, Probe, cqueue, opcode, squeue};
use rustix::fs::OFlags;
use rustix::thread::CpuSet;

use super::file_threads::FileThreads;
use super::linked_writes::LinkedWrites;
use super::operation::{FILE_MODE, FOLDER_MODE, FileCall, LARGE_READ_BYTES, RingOp, SocketCall};
use super::standing_timers::{StandingTimers, TIMERS_MAX, WaitTimer};
use super::{
    Completion, CompletionKind, CompletionTag, KernelFeatures, KernelUse, RingCounters, RingWait, SleepMode,
};
use crate::reactor::clock;
use crate::reactor::file_cores::FileCores;
use crate::reactor::lifecycle::StartError;
use crate::refusals::Feature;

/// The size of the submission queue, which is the largest number of operations that one system call submits. Further
/// operations wait for the next event loop iteration.
pub(super) const SQ_ENTRIES: u32 = 1024;

/// The size of the completion queue. On overflow, the kernel buffers completions in its own memory, which is slower.
/// The `overflows` counter records this.
const CQ_ENTRIES: u32 = 8192;

/// The operations for which this driver has no fallback. Linux 5.15 is the first to have them all.
const REQUIRED_OPS: [u8; 17] = [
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
];

/// The largest number of kernel threads that execute blocking file operations of one ring.
const WORKERS_MAX: u32 = 64;

/// The buffer group id of the provided buffers. Each io_uring has only this one group.
const GROUP: u16 = 0;

/// Entries that go into the submission queue together.
enum Submission {
    One(squeue::Entry),
    /// A write and its flush. The kernel keeps their order only if it gets both in one call.
    Linked([squeue::Entry; 2]),
}

pub(super) struct Uring {
    uring: IoUring,
    /// Operations waiting for room in the submission queue. Their number is bounded, because connections, files and
    /// cross-core messages each have an in-flight limit.
    backlog: VecDeque<Submission>,
    /// The file calls that follow all else in the next submission, so that sends do not wait for the file system.
    last: Vec<Submission>,
    /// The place in the submission queue of each linked flush that the kernel has not taken yet.
    flush_places: Vec<usize>,
    linked: LinkedWrites,
    /// Whether the next submission has a file call that does not go straight to a worker.
    pub has_inline_file_call: bool,
    file_calls_in_flight: usize,
    /// The flags of a wait without any file call. The kernel would count it as waiting for I/O (until Linux 6.15 it does).
    idle_flags: EnterFlags,
    threads: FileThreads,
    timers: StandingTimers,
    /// The length of each standing timeout, which the kernel reads when it takes the entry.
    timer_lengths: Box<[Timespec; TIMERS_MAX]>,
}

/// Creates an io_uring that this driver can work with.
pub(super) fn set_up(
    kernel_use: KernelUse,
    sleep: SleepMode,
) -> Result<(IoUring, KernelFeatures), StartError> {
    let uring = build(kernel_use, sleep)?;
    let offered = probe(&uring)?;
    // A seccomp filter may allow the setup and still deny this call.
    uring.submit().map_err(start_error)?;
    Ok((uring, offered))
}

impl Uring {
    pub fn new(
        uring: IoUring,
        kernel_use: KernelUse,
        threads: FileThreads,
        file_cores: Option<FileCores>,
    ) -> Self {
        // A refusal only leaves the kernel's own bound in place.
        let _ = uring.submitter().register_iowq_max_workers(&mut [WORKERS_MAX, WORKERS_MAX]);
        if let Some(cores) = file_cores {
            // On older kernels, workers would run on other shards' cores too.
            let _ = uring.submitter().register_iowq_aff(&to_libc(&cores.urgent));
        }
        let mut idle_flags = EnterFlags::GETEVENTS;
        idle_flags.set(
            EnterFlags::NO_IOWAIT,
            kernel_use == KernelUse::Newest && uring.params().is_feature_no_iowait(),
        );
        Self {
            uring,
            backlog: VecDeque::new(),
            last: Vec::new(),
            flush_places: Vec::new(),
            linked: LinkedWrites::default(),
            has_inline_file_call: false,
            file_calls_in_flight: 0,
            idle_flags,
            threads,
            timers: StandingTimers::default(),
            timer_lengths: Box::default(),
        }
    }

    /// Has the kernel start the worker that it keeps for this thread. Without one, a flush would wait for as long as the
    /// process lacks threads.
    pub fn start_worker(&mut self) -> io::Result<()> {
        let entry = opcode::Nop::new().build().flags(squeue::Flags::ASYNC);
        // SAFETY: the operation points to no memory.
        unsafe { self.push_entry(entry, CompletionTag::IGNORED) };
        self.uring.submit()?;
        // The kernel does not report that it has failed, but then this fails too.
        let _ = crate::threads::spawn("file-probe", || ())?.join();
        let patience = Timespec::new().sec(1);
        let _ = self.uring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&patience));
        self.uring.completion().for_each(drop);
        Ok(())
    }

    pub fn fd(&self) -> RawFd {
        self.uring.as_raw_fd()
    }

    /// # Safety
    /// As for [`super::Ring::register_buffers`].
    pub unsafe fn register_buffers(&self, entries: *const BufRingEntry, count: u16) -> io::Result<()> {
        let flags = Feature::BufferRing.spoiler() as u16;
        // SAFETY: the caller answers for the memory.
        unsafe { self.uring.submitter().register_buf_ring_with_flags(entries as u64, count, GROUP, flags) }
    }

    pub fn unregister_buffers(&self) {
        // This fails only when nothing is registered, and then there is nothing to do.
        let _ = self.uring.submitter().unregister_buf_ring(GROUP);
    }

    #[cfg(feature = "glommio")]
    pub fn register_eventfd(&self, eventfd: RawFd) -> io::Result<()> {
        self.uring.submitter().register_eventfd(eventfd)
    }

    /// # Safety
    /// As for [`super::Ring::push`].
    #[inline]
    pub unsafe fn push(&mut self, operation: RingOp, tag: CompletionTag) {
        if let RingOp::File(call, pool) | RingOp::FileOnWorker(call, pool) = operation
            && needs_thread(call)
        {
            // SAFETY: the caller answers for the call's memory.
            return unsafe { self.threads.push(call, pool, tag) };
        }
        self.file_calls_in_flight += usize::from(tag.kind == CompletionKind::Disk);
        match operation {
            RingOp::WriteAndFlush { fd, from, len, position, is_inline } => {
                self.has_inline_file_call |= is_inline;
                self.linked.push(tag, len);
                let mut flags = squeue::Flags::IO_LINK;
                flags.set(squeue::Flags::ASYNC, !is_inline);
                let write = file_entry(FileCall::Write { fd, from, len, position }).flags(flags);
                let flush = file_entry(FileCall::Fdatasync(fd)).flags(squeue::Flags::ASYNC);
                let both = [write.user_data(tag.to_bits()), flush.user_data(tag.of_flush().to_bits())];
                self.last.push(Submission::Linked(both));
            }
            RingOp::File(..) => {
                self.has_inline_file_call = true;
                self.last.push(Submission::One(entry(operation).user_data(tag.to_bits())));
            }
            // SAFETY: the caller answers for the operation's memory.
            _ => unsafe { self.push_entry(entry(operation), tag) },
        }
    }

    pub fn cancel(&mut self, tag: CompletionTag) {
        // SAFETY: the operation points to no memory.
        unsafe { self.push_entry(opcode::AsyncCancel::new(tag.to_bits()).build(), CompletionTag::IGNORED) };
    }

    unsafe fn push_entry(&mut self, entry: squeue::Entry, tag: CompletionTag) {
        let entry = entry.user_data(tag.to_bits());
        // SAFETY: the caller answers for the entry's memory.
        if !self.backlog.is_empty() || unsafe { self.uring.submission().push(&entry) }.is_err() {
            self.backlog.push_back(Submission::One(entry));
        }
    }

    fn fill(&mut self) {
        if self.backlog.is_empty() && self.last.is_empty() {
            return;
        }
        self.backlog.extend(self.last.drain(..));
        let mut queue = self.uring.submission();
        while let Some(submission) = self.backlog.front() {
            let entries = match submission {
                Submission::One(entry) => std::slice::from_ref(entry),
                Submission::Linked(both) => both,
            };
            // SAFETY: whoever pushed the entries answers for their memory.
            if unsafe { queue.push_multiple(entries) }.is_err() {
                break;
            }
            if matches!(submission, Submission::Linked(_)) {
                self.flush_places.push(queue.len() - 1);
            }
            self.backlog.pop_front();
        }
    }

    pub fn has_submissions(&mut self) -> bool {
        let has_own = !self.backlog.is_empty() || !self.last.is_empty();
        has_own || !self.uring.submission().is_empty() || self.threads.has_submissions()
    }

    pub fn has_completions(&mut self) -> bool {
        self.unflushed_writes().is_none() || self.kernel_has_work()
    }

    /// Returns the length of the completion queue if it holds only linked writes, which give the driver nothing to do.
    fn unflushed_writes(&mut self) -> Option<u32> {
        // Only dropping the queue would consume the entries.
        let mut queue = ManuallyDrop::new(self.uring.completion());
        let len = queue.len() as u32;
        queue.all(|c| self.linked.awaits_flush(CompletionTag::from_bits(c.user_data()))).then_some(len)
    }

    pub fn enter(&mut self, wait: RingWait, counters: &mut RingCounters) {
        self.has_inline_file_call = false;
        self.threads.submit();
        let mut wait = self.with_standing_timer(wait);
        let deadline = if let RingWait::AtMost(time) = wait { Some(clock::now() + time) } else { None };
        // The end of a linked write wakes this thread in any case, to begin the flush. It is not worth a turn.
        while self.enter_once(wait, counters) {
            wait = deadline.map_or(wait, |at| RingWait::AtMost(at.since(clock::now())));
        }
    }

    /// Returns whether nothing but a linked write has ended the wait.
    fn enter_once(&mut self, wait: RingWait, counters: &mut RingCounters) -> bool {
        self.fill();
        let queued = {
            let queue = self.uring.submission();
            if queue.cq_overflow() {
                counters.overflows += 1;
            }
            queue.len()
        };
        let unflushed = self.unflushed_writes();
        let wanted = unflushed.unwrap_or(0) + 1;
        // Sends that went with a file call have completed already.
        let ends_at_once = wait == RingWait::No || unflushed.is_none();
        if ends_at_once && queued == 0 && !self.kernel_has_work() {
            return false;
        }
        let submitter = self.uring.submitter();
        let wait = if self.backlog.is_empty() { wait } else { RingWait::No };
        let flags = if self.file_calls_in_flight == 0 { self.idle_flags } else { EnterFlags::GETEVENTS };
        let entered = match wait {
            RingWait::No => submitter.submit(),
            // SAFETY: the call has no argument in memory.
            RingWait::Forever => unsafe {
                submitter.enter::<libc::sigset_t>(queued as u32, wanted, flags.bits(), None)
            },
            RingWait::AtMost(time) => {
                let time = Timespec::from(time);
                let (args, flags) = (SubmitArgs::new().timespec(&time), flags | EnterFlags::EXT_ARG);
                // SAFETY: `SubmitArgs` is what `EXT_ARG` announces, and lives until the call returns.
                unsafe { submitter.enter(queued as u32, wanted, flags.bits(), Some(&args)) }
            }
        };
        counters.enters += 1;
        if !self.flush_places.is_empty() {
            counters.linked_writes += self.flush_places.len() as u64;
            advance_places(&mut self.flush_places, queued - self.uring.submission().len());
        }
        if let Err(e) = entered {
            match e.raw_os_error() {
                // The time is over, a signal arrived, or completions have to be
                // reaped first. The caller's next turn handles all of these cases.
                Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => {}
                _ => panic!("io_uring_enter failed, so this shard cannot continue: {e}"),
            }
        }
        wait != RingWait::No && self.unflushed_writes().is_some_and(|count| count >= wanted)
    }

    /// Returns a wait without a limit if the completion of a timeout will end it in time.
    fn with_standing_timer(&mut self, wait: RingWait) -> RingWait {
        let RingWait::AtMost(time) = wait else { return wait };
        match self.timers.for_wait(clock::now(), time) {
            WaitTimer::Own => return wait,
            WaitTimer::Standing => {}
            WaitTimer::Start(index, time) => {
                self.timer_lengths[index] = time.into();
                let entry = opcode::Timeout::new(&raw const self.timer_lengths[index]).build();
                // SAFETY: the length is in a box that lives as long as the ring, and its place is not used again before
                // the timeout's completion.
                unsafe { self.push_entry(entry, CompletionTag::slot(CompletionKind::Timer, index as u32)) };
            }
        }
        RingWait::Forever
    }

    /// Whether the kernel holds completions that are not in the queue yet. It posts them only when this thread enters
    /// the kernel.
    fn kernel_has_work(&mut self) -> bool {
        let queue = self.uring.submission();
        queue.taskrun() || queue.cq_overflow()
    }

    pub fn reap(&mut self, into: &mut VecDeque<Completion>) {
        for c in self.uring.completion() {
            let tag = CompletionTag::from_bits(c.user_data());
            if tag.kind == CompletionKind::Timer {
                self.timers.on_completion(tag.slot as usize, c.result() == -libc::ETIME);
                continue;
            }
            let (more, buffer) = (cqueue::more(c.flags()), cqueue::buffer_select(c.flags()));
            if let Some(c) = self.linked.on_completion(Completion { tag, result: c.result(), more, buffer }) {
                self.file_calls_in_flight -= usize::from(tag.kind == CompletionKind::Disk);
                into.push_back(c);
            }
        }
        self.threads.reap(into);
    }
}

/// Notes that the kernel has `taken` so many entries. It stops short of the queue's end only if it has no memory.
fn advance_places(flush_places: &mut Vec<usize>, taken: usize) {
    assert!(
        !flush_places.contains(&taken),
        "the kernel has run out of memory between a write of the journal and its flush, so this shard cannot continue"
    );
    flush_places.retain(|place| *place > taken);
    flush_places.iter_mut().for_each(|place| *place -= taken);
}

/// Whether io_uring lacks the call, or the call may copy much. Newer kernels keep the workers of a pinned thread on its
/// core, while the shard's own threads can use a spare one.
fn needs_thread(call: FileCall) -> bool {
    match call {
        FileCall::Read { len, .. } => len > LARGE_READ_BYTES,
        FileCall::Writev { .. } | FileCall::Shorten { .. } | FileCall::Run(_) => true,
        _ => false,
    }
}

fn to_libc(cores: &CpuSet) -> libc::cpu_set_t {
    // SAFETY: all zeros is an empty set, and both kinds of set have room for `MAX_CPU` cores.
    unsafe {
        let mut set = std::mem::zeroed();
        (0..CpuSet::MAX_CPU)
            .filter(|&core| cores.is_set(core))
            .for_each(|core| libc::CPU_SET(core, &mut set));
        set
    }
}

#[inline]
fn entry(operation: RingOp) -> squeue::Entry {
    match operation {
        RingOp::Socket(fd, call) => socket_entry(Fd(fd), call),
        RingOp::File(call, _) => file_entry(call),
        RingOp::FileOnWorker(call, _) => file_entry(call).flags(squeue::Flags::ASYNC),
        RingOp::WriteAndFlush { .. } => unreachable!("it takes two entries"),
        RingOp::AwaitEventfd { fd, count } => opcode::Read::new(Fd(fd), count.cast(), 8).build(),
        // A completion would cost the waker a turn, and only a failure needs one.
        RingOp::Wake { ring } => opcode::MsgRingData::new(Fd(ring), 0, CompletionTag::WOKEN.to_bits(), None)
            .build()
            .flags(squeue::Flags::SKIP_SUCCESS),
        #[cfg(feature = "glommio")]
        RingOp::Timeout(time) => opcode::Timeout::new(time).build(),
    }
}

#[inline]
fn socket_entry(fd: Fd, call: SocketCall) -> squeue::Entry {
    match call {
        SocketCall::Accept => {
            let none = std::ptr::null_mut();
            opcode::Accept::new(fd, none, none.cast()).flags(libc::SOCK_CLOEXEC).build()
        }
        SocketCall::AcceptMulti => opcode::AcceptMulti::new(fd).flags(libc::SOCK_CLOEXEC).build(),
        SocketCall::Recv { into, len } => opcode::Recv::new(fd, into, len).build(),
        SocketCall::RecvMulti => opcode::RecvMulti::new(fd, GROUP).build(),
        SocketCall::Send { from, len } => opcode::Send::new(fd, from, len).flags(libc::MSG_NOSIGNAL).build(),
        SocketCall::SendMsg(message) => {
            opcode::SendMsg::new(fd, message).flags(libc::MSG_NOSIGNAL.cast_unsigned()).build()
        }
    }
}

fn file_entry(call: FileCall) -> squeue::Entry {
    match call {
        FileCall::Open(at, flags) => {
            let flags = (flags | OFlags::CLOEXEC).bits().cast_signed();
            opcode::OpenAt::new(Fd(at.dir), at.path).flags(flags).mode(FILE_MODE).build()
        }
        FileCall::Close(fd) => opcode::Close::new(Fd(fd)).build(),
        FileCall::Read { fd, into, len, position, flags } => {
            opcode::Read::new(Fd(fd), into, len).offset(position).rw_flags(flags).build()
        }
        FileCall::Write { fd, from, len, position } => {
            opcode::Write::new(Fd(fd), from, len).offset(position).build()
        }
        FileCall::Fsync(fd) => opcode::Fsync::new(Fd(fd)).build(),
        FileCall::Fdatasync(fd) => opcode::Fsync::new(Fd(fd)).flags(FsyncFlags::DATASYNC).build(),
        FileCall::Fallocate { fd, len, mode } => opcode::Fallocate::new(Fd(fd), len).mode(mode).build(),
        FileCall::WriteBack { fd, position, len } => opcode::SyncFileRange::new(Fd(fd), len)
            .offset(position)
            .flags(libc::SYNC_FILE_RANGE_WRITE)
            .build(),
        FileCall::Mkdir(at) => opcode::MkDirAt::new(Fd(at.dir), at.path).mode(FOLDER_MODE).build(),
        FileCall::Link { from, to, flags } => {
            opcode::LinkAt::new(Fd(from.dir), from.path, Fd(to.dir), to.path).flags(flags).build()
        }
        FileCall::Rename { from, to } => {
            opcode::RenameAt::new(Fd(from.dir), from.path, Fd(to.dir), to.path).build()
        }
        FileCall::Unlink(at) => opcode::UnlinkAt::new(Fd(at.dir), at.path).build(),
        FileCall::Writev { .. } | FileCall::Shorten { .. } | FileCall::Run(_) => {
            unreachable!("threads make these calls")
        }
    }
}

fn too_old() -> StartError {
    StartError::KernelTooOld { release: rustix::system::uname().release().to_string_lossy().into_owned() }
}

/// Creates an io_uring with the best setup flags that the kernel accepts.
fn build(kernel_use: KernelUse, sleep: SleepMode) -> Result<IoUring, StartError> {
    if Feature::IoUring.is_refused() {
        return Err(start_error(io::Error::from_raw_os_error(libc::EPERM)));
    }
    let mut error = None;
    let ways = [TaskRunMode::Deferred, TaskRunMode::Cooperative, TaskRunMode::Plain];
    let is_allowed = |way: &TaskRunMode| match way {
        TaskRunMode::Deferred => kernel_use == KernelUse::Newest && sleep == SleepMode::InRing,
        TaskRunMode::Cooperative => kernel_use == KernelUse::Newest,
        TaskRunMode::Plain => true,
    };
    for way in ways.into_iter().filter(is_allowed) {
        let mut builder = IoUring::builder();
        builder.setup_cqsize(CQ_ENTRIES).setup_clamp();
        if way != TaskRunMode::Plain {
            builder.setup_coop_taskrun().setup_taskrun_flag().setup_submit_all();
        }
        if way == TaskRunMode::Deferred {
            builder.setup_single_issuer().setup_defer_taskrun();
        }
        if way != TaskRunMode::Plain && Feature::NewRing.is_refused() {
            // Without a polling thread this flag gets EINVAL, like a flag that the kernel does not know.
            builder.setup_sqpoll_cpu(0);
        }
        match builder.build(SQ_ENTRIES) {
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
    Err(start_error(error.expect("the loop runs at least once and leaves only with an error")))
}

fn start_error(error: io::Error) -> StartError {
    match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => StartError::Resources { error },
        Some(libc::EPERM | libc::ENOSYS | libc::EACCES) => StartError::Denied { error },
        Some(libc::EINVAL) => too_old(),
        _ => StartError::Ring { error },
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskRunMode {
    /// Completions are produced only when this thread enters the kernel to fetch them (Linux 6.1).
    Deferred,
    /// Completions wait for this thread's next system call instead of interrupting the thread (Linux 5.19).
    Cooperative,
    Plain,
}

/// Asks the kernel what it can do. Its version number does not tell, because vendors backport io_uring: RHEL 9 calls
/// itself 5.14. Fails if something is missing that this driver needs.
fn probe(uring: &IoUring) -> Result<KernelFeatures, StartError> {
    let mut probe = Probe::new();
    uring.submitter().register_probe(&mut probe).map_err(start_error)?;
    if !(uring.params().is_feature_nodrop() && uring.params().is_feature_ext_arg()) {
        return Err(too_old());
    }
    let last = if Feature::NewRing.is_refused() { opcode::LinkAt::CODE } else { u8::MAX };
    KernelFeatures::with(|code| code <= last && probe.is_supported(code)).ok_or_else(too_old)
}

impl KernelFeatures {
    /// Returns the features of a kernel that `has` these operations, or `None` if it lacks one of [`REQUIRED_OPS`].
    fn with(has: impl Fn(u8) -> bool) -> Option<Self> {
        // Multishot operations have no opcode of their own, so an opcode that came with the same kernel version
        // stands for them.
        let v5_19 = has(opcode::Socket::CODE);
        let v6_0 = has(opcode::SendZc::CODE);
        let v6_1 = has(opcode::SendMsgZc::CODE);
        let kernel =
            Self { accept_multi: v5_19, recv_multi: v5_19 && v6_0, msg_ring: v6_1, write_and_flush: v6_1 };
        REQUIRED_OPS.into_iter().all(has).then_some(kernel)
    }
}

#[cfg(test)]
mod tests {
    use super::super::SLOT_BITS;
    use super::*;

    #[test]
    fn the_operations_of_linux_5_15_are_enough_and_those_of_5_14_are_not() {
        assert_eq!(KernelFeatures::with(|code| code <= opcode::UnlinkAt::CODE), None);
        assert_eq!(
            KernelFeatures::with(|code| code <= opcode::LinkAt::CODE),
            Some(KernelFeatures::default())
        );
        assert_eq!(
            KernelFeatures::with(|_| true),
            Some(KernelFeatures {
                accept_multi: true,
                recv_multi: true,
                msg_ring: true,
                write_and_flush: true
            })
        );
    }

    #[test]
    #[should_panic(expected = "between a write of the journal and its flush")]
    fn a_flush_that_the_kernel_has_parted_from_its_write_is_never_submitted() {
        let mut places = vec![1, 6];
        advance_places(&mut places, 0);
        advance_places(&mut places, 2);
        assert_eq!(places, [4]);
        advance_places(&mut places, 4);
    }

    #[test]
    fn a_tag_survives_its_bits() {
        for kind in
            [CompletionKind::Ignored, CompletionKind::Accept, CompletionKind::Recv, CompletionKind::Disk]
        {
            let tag = CompletionTag { kind, slot: (1 << SLOT_BITS) - 1, generation: u32::MAX };
            assert_eq!(CompletionTag::from_bits(tag.to_bits()), tag);
        }
    }
}
