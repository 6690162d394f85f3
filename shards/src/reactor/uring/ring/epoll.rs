//! The epoll back end of a ring: turns readiness into completions. It belongs to one shard core, and leaves files to
//! [`FileThreads`].
//!
//! A socket is registered once, edge-triggered, with its first operation. An operation is attempted when it is new and
//! after each event of its socket, until the result is no longer `EAGAIN`. So a request costs one `recv` and one `send`,
//! and a share of one `epoll_wait`.
//!
//! Multishot receives pick from the same ring of buffers as the kernel would, so an idle client holds no buffer.

#![expect(unsafe_code, reason = "driver: operations carry raw addresses")]

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use io_uring::types::BufRingEntry;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

use super::file_threads::FileThreads;
use super::operation::{FileCall, RingOp, SocketCall};
use super::{
    Completion, CompletionKind, CompletionTag, KernelFeatures, RingCounters, RingWait, error_of, syscalls,
};
use crate::reactor::clock;
use crate::reactor::file_cores::FileCores;
use crate::time::Instant;

/// The most events that one `epoll_wait` returns.
const EVENTS_MAX: usize = 256;
/// A multishot operation lets the other sockets go first after this many completions.
const SHOTS_MAX: usize = 8;
/// The timer is not set anew for a deadline that is only this much earlier.
const TIMER_SLACK: Duration = Duration::from_micros(20);
/// The events of the timer carry this tag. Those of [`FileThreads::doorbell`] carry [`CompletionTag::WOKEN`].
const TIMER: CompletionTag = CompletionTag::IGNORED;

/// A registered socket. Its events carry the tag of its accepts or receives.
#[derive(Default)]
struct WatchedSocket {
    /// The socket and its tag's generation. Closing a socket ends its registration, and the next one has a new generation.
    id: Option<(RawFd, u32)>,
    input: PendingSocketCall,
    output: PendingSocketCall,
    /// Whether a receive would find nothing until the next event.
    is_drained: bool,
    /// Whether an event has announced the stream's end, an error or urgent data. A receive stops short of those, and no
    /// further event follows.
    has_boundary: bool,
}

/// One direction of a socket.
#[derive(Default)]
struct PendingSocketCall {
    call: Option<SocketCall>,
    /// Whether the call's tag is in [`Epoll::runnable`].
    is_runnable: bool,
}

/// The consumer's end of the ring of receive buffers.
struct ProvidedBuffers {
    entries: *const BufRingEntry,
    count: u16,
    head: u16,
}

/// The shard's eventfd. Each write to it is an edge, so it is never read.
#[derive(Default)]
struct EventfdState {
    is_registered: bool,
    is_awaited: bool,
    is_signalled: bool,
}

pub(super) struct Epoll {
    epoll: OwnedFd,
    events: [libc::epoll_event; EVENTS_MAX],
    /// Whether a spin has just collected the events.
    is_polled: bool,
    /// `epoll_wait` counts in milliseconds, and many sandboxes lack `epoll_pwait2`.
    timer: OwnedFd,
    timer_due: Option<Instant>,
    eventfd: EventfdState,
    sockets: WatchedSockets,
    buffers: Option<ProvidedBuffers>,
    /// The socket calls that are worth an attempt.
    runnable: VecDeque<CompletionTag>,
    completions: VecDeque<Completion>,
    files: FileThreads,
}

/// The registered sockets, by their tags' slots.
#[derive(Default)]
struct WatchedSockets {
    listeners: Vec<WatchedSocket>,
    connections: Vec<WatchedSocket>,
}

impl Epoll {
    pub const OFFERED: KernelFeatures =
        KernelFeatures { accept_multi: true, recv_multi: true, msg_ring: false, write_and_flush: true };

    pub fn new(file_cores: Option<FileCores>) -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let timer = rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        let files = FileThreads::new(file_cores, None)?;
        register(&epoll, timer.as_fd(), TIMER)?;
        register(&epoll, files.doorbell().as_fd(), CompletionTag::WOKEN)?;
        Ok(Self {
            epoll,
            events: [libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX],
            is_polled: false,
            timer,
            timer_due: None,
            eventfd: EventfdState::default(),
            sockets: WatchedSockets::default(),
            buffers: None,
            runnable: VecDeque::new(),
            completions: VecDeque::new(),
            files,
        })
    }

    /// # Safety
    /// As for [`super::Ring::register_buffers`].
    pub unsafe fn register_buffers(&mut self, entries: *const BufRingEntry, count: u16) {
        self.buffers = Some(ProvidedBuffers { entries, count, head: 0 });
    }

    /// # Safety
    /// As for [`super::Ring::push`].
    pub unsafe fn push(&mut self, operation: RingOp, tag: CompletionTag) {
        // SAFETY: the caller answers for the descriptors and the memory.
        let pushed = unsafe {
            match operation {
                RingOp::File(call, pool) | RingOp::FileOnWorker(call, pool) => {
                    return self.files.push(call, pool, tag);
                }
                RingOp::WriteAndFlush { fd, from, len, position, .. } => {
                    return self.files.push_with_flush(FileCall::Write { fd, from, len, position }, tag);
                }
                RingOp::Socket(fd, call) => self.push_socket_call(BorrowedFd::borrow_raw(fd), call, tag),
                RingOp::AwaitEventfd { fd, .. } => self.await_eventfd(BorrowedFd::borrow_raw(fd)),
                other => unreachable!("{other:?} needs io_uring"),
            }
        };
        if let Err(error) = pushed {
            self.completions.push_back(Completion::last(tag, -error.raw_os_error()));
        }
    }

    fn push_socket_call(
        &mut self,
        socket: BorrowedFd<'_>,
        call: SocketCall,
        tag: CompletionTag,
    ) -> Result<(), Errno> {
        let (watched, id) = (self.sockets.at(tag), Some((socket.as_raw_fd(), tag.generation)));
        if watched.id != id {
            assert!(watched.input.call.is_none(), "a slot is reused only after its last receive");
            assert!(watched.output.call.is_none(), "a slot is reused only after its last send");
            if tag.kind == CompletionKind::Accept {
                rustix::io::ioctl_fionbio(socket, true)?;
                register(&self.epoll, socket, tag)?;
            } else {
                register(&self.epoll, socket, CompletionTag { kind: CompletionKind::Recv, ..tag })?;
            }
            *watched = WatchedSocket { id, ..WatchedSocket::default() };
        }
        let is_worth_trying = tag.kind == CompletionKind::Send || !watched.is_drained;
        let pending = watched.pending(tag);
        assert!(pending.call.is_none(), "a socket has one operation in each direction");
        pending.call = Some(call);
        if is_worth_trying {
            pending.make_runnable(tag, &mut self.runnable);
        }
        Ok(())
    }

    fn await_eventfd(&mut self, eventfd: BorrowedFd<'_>) -> Result<(), Errno> {
        if !self.eventfd.is_registered {
            register(&self.epoll, eventfd, CompletionTag::EVENTFD)?;
            self.eventfd.is_registered = true;
        }
        self.eventfd.is_awaited = true;
        self.completions.extend(self.eventfd.poll_completion());
        Ok(())
    }

    pub fn cancel(&mut self, tag: CompletionTag) {
        let was_pending = match tag.kind {
            CompletionKind::Eventfd => std::mem::take(&mut self.eventfd.is_awaited),
            _ => {
                self.sockets.find(tag).is_some_and(|(_, watched)| watched.pending(tag).call.take().is_some())
            }
        };
        if was_pending {
            self.completions.push_back(Completion::last(tag, -libc::ECANCELED));
        }
    }

    pub fn forget(&mut self, socket: BorrowedFd<'_>) {
        // This fails only for a socket that never had an operation.
        let _ = epoll::delete(&self.epoll, socket);
    }

    pub fn has_submissions(&self) -> bool {
        !self.runnable.is_empty() || self.files.has_submissions()
    }

    pub fn has_completions(&mut self) -> bool {
        if !self.has_work() {
            self.poll(0);
            self.is_polled = self.has_work();
        }
        self.has_work()
    }

    fn has_work(&self) -> bool {
        !self.completions.is_empty() || !self.runnable.is_empty() || self.files.has_completions()
    }

    pub fn enter(&mut self, wait: RingWait, counters: &mut RingCounters) {
        self.files.submit();
        if !std::mem::take(&mut self.is_polled) {
            let may_sleep = wait != RingWait::No && self.files.doorbell().may_sleep(|| !self.has_work());
            if may_sleep && let RingWait::AtMost(time) = wait {
                self.set_timer(time);
            }
            self.poll(if may_sleep { -1 } else { 0 });
            self.files.doorbell().up();
            counters.enters += 1;
        }
        for _ in 0..self.runnable.len() {
            let tag = self.runnable.pop_front().expect("attempts only add to the queue");
            self.attempt(tag);
        }
    }

    pub fn reap(&mut self, into: &mut VecDeque<Completion>) {
        self.files.reap(into);
        into.append(&mut self.completions);
    }

    /// Ensures an event within `time`. A timer is never put off, since an early one only costs a turn of the loop.
    fn set_timer(&mut self, time: Duration) {
        // A time of zero would disarm the timer.
        let time = time.clamp(Duration::from_nanos(1), Duration::from_secs(3600));
        let due = clock::now() + time;
        if self.timer_due.is_some_and(|set| set <= due + TIMER_SLACK) {
            return;
        }
        let it_value = Timespec::try_from(time).expect("an hour fits");
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        rustix::time::timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)
            .expect("the time is valid");
        self.timer_due = Some(due);
    }

    fn poll(&mut self, timeout_ms: i32) {
        let (epoll, events) = (self.epoll.as_raw_fd(), self.events.as_mut_ptr());
        // SAFETY: the array has room for this many events.
        let result =
            syscalls::or_errno(unsafe { libc::epoll_wait(epoll, events, EVENTS_MAX as i32, timeout_ms) });
        let count = match usize::try_from(result) {
            Ok(count) => count,
            Err(_) if result == -libc::EINTR => 0,
            Err(_) => panic!("epoll_wait failed, so this shard cannot continue: {}", error_of(result)),
        };
        for index in 0..count {
            let event = self.events[index];
            match CompletionTag::from_bits(event.u64) {
                TIMER => self.timer_due = None,
                CompletionTag::WOKEN => {}
                CompletionTag::EVENTFD => {
                    self.eventfd.is_signalled = true;
                    self.completions.extend(self.eventfd.poll_completion());
                }
                tag => self.on_ready(tag, EventFlags::from_bits_retain(event.events)),
            }
        }
    }

    fn on_ready(&mut self, tag: CompletionTag, flags: EventFlags) {
        // A closed socket still has events while a forked child holds it.
        let Some((_, watched)) = self.sockets.find(tag) else { return };
        let broken = EventFlags::ERR | EventFlags::HUP;
        let boundary = broken | EventFlags::RDHUP | EventFlags::PRI;
        watched.has_boundary |= flags.intersects(boundary);
        if flags.intersects(EventFlags::IN | boundary) {
            watched.is_drained = false;
            watched.input.make_runnable(tag, &mut self.runnable);
        }
        if flags.intersects(EventFlags::OUT | broken) {
            watched
                .output
                .make_runnable(CompletionTag { kind: CompletionKind::Send, ..tag }, &mut self.runnable);
        }
    }

    fn attempt(&mut self, tag: CompletionTag) {
        let Some((fd, watched)) = self.sockets.find(tag) else { return };
        watched.pending(tag).is_runnable = false;
        let Some(call) = watched.pending(tag).call else { return };
        for _ in 0..SHOTS_MAX {
            // SAFETY: whoever pushed the call keeps the socket and the memory until its last completion.
            let (completion, is_short) = unsafe { perform(fd, call, tag, self.buffers.as_mut()) };
            if completion.result == -libc::EAGAIN {
                watched.is_drained |= tag.kind != CompletionKind::Send;
                return;
            }
            watched.is_drained |= is_short && !watched.has_boundary;
            self.completions.push_back(completion);
            if !completion.more {
                watched.pending(tag).call = None;
                return;
            }
            if watched.is_drained {
                return;
            }
        }
        watched.input.make_runnable(tag, &mut self.runnable);
    }
}

/// Makes one system call for `call`. Also returns whether that was a receive which got less than it had room for.
///
/// # Safety
/// As for [`syscalls::on_socket`].
unsafe fn perform(
    fd: RawFd,
    call: SocketCall,
    tag: CompletionTag,
    buffers: Option<&mut ProvidedBuffers>,
) -> (Completion, bool) {
    let is_short = |result: i32, len: u32| result > 0 && result.cast_unsigned() < len;
    if !matches!(call, SocketCall::RecvMulti) {
        // SAFETY: the caller answers for the socket and the memory.
        let result = unsafe { syscalls::on_socket(fd, call) };
        let more = matches!(call, SocketCall::AcceptMulti) && result >= 0;
        let is_short = matches!(call, SocketCall::Recv { len, .. } if is_short(result, len));
        return (Completion { tag, result, more, buffer: None }, is_short);
    }
    let buffers = buffers.expect("a multishot receive has registered buffers");
    let Some(entry) = buffers.peek() else { return (Completion::last(tag, -libc::ENOBUFS), false) };
    let (into, len, id) = (entry.addr() as *mut u8, entry.len(), entry.bid());
    // SAFETY: the caller answers for the socket, and a buffer is ours for as long as it is in the ring.
    let result = unsafe { syscalls::on_socket(fd, SocketCall::Recv { into, len }) };
    if result <= 0 {
        return (Completion::last(tag, result), false);
    }
    buffers.head = buffers.head.wrapping_add(1);
    (Completion { tag, result, more: true, buffer: Some(id) }, is_short(result, len))
}

fn register(epoll: &OwnedFd, fd: BorrowedFd<'_>, tag: CompletionTag) -> Result<(), Errno> {
    let mut flags = EventFlags::ET | EventFlags::IN;
    if tag.kind == CompletionKind::Recv {
        flags |= EventFlags::OUT | EventFlags::RDHUP | EventFlags::PRI;
    }
    epoll::add(epoll, fd, EventData::new_u64(tag.to_bits()), flags)
}

impl WatchedSockets {
    /// Returns the entry of the tag's slot, whichever socket it was for.
    fn at(&mut self, tag: CompletionTag) -> &mut WatchedSocket {
        let table =
            if tag.kind == CompletionKind::Accept { &mut self.listeners } else { &mut self.connections };
        let slot = tag.slot as usize;
        if table.len() <= slot {
            table.resize_with(slot + 1, WatchedSocket::default);
        }
        &mut table[slot]
    }

    /// Returns the tag's socket, unless another has taken its slot.
    fn find(&mut self, tag: CompletionTag) -> Option<(RawFd, &mut WatchedSocket)> {
        let watched = self.at(tag);
        let (fd, generation) = watched.id?;
        (generation == tag.generation).then_some((fd, watched))
    }
}

impl WatchedSocket {
    fn pending(&mut self, tag: CompletionTag) -> &mut PendingSocketCall {
        if tag.kind == CompletionKind::Send { &mut self.output } else { &mut self.input }
    }
}

impl PendingSocketCall {
    fn make_runnable(&mut self, tag: CompletionTag, runnable: &mut VecDeque<CompletionTag>) {
        if self.call.is_some() && !std::mem::replace(&mut self.is_runnable, true) {
            runnable.push_back(tag);
        }
    }
}

impl EventfdState {
    fn poll_completion(&mut self) -> Option<Completion> {
        if !(self.is_awaited && self.is_signalled) {
            return None;
        }
        (self.is_awaited, self.is_signalled) = (false, false);
        Some(Completion::last(CompletionTag::EVENTFD, 8))
    }
}

impl ProvidedBuffers {
    fn peek(&self) -> Option<&BufRingEntry> {
        // SAFETY: the entries are valid while they are registered, the index lies among them, and only this thread
        // writes them.
        unsafe {
            let is_empty = self.head == *BufRingEntry::tail(self.entries);
            (!is_empty).then(|| &*self.entries.add(usize::from(self.head & (self.count - 1))))
        }
    }
}
