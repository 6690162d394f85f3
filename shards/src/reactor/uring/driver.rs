//! The event loop of one shard core.
//!
//! The loop runs on the thread that created it, and owns the shard's sockets, files and mailboxes. Each iteration
//! (*turn*) reads the clock once, and then:
//! - reaps the completions and passes all of them to the state machine;
//! - converts the state machine's outputs into operations of the ring;
//! - enters the ring once, to submit these operations and wait for the next completion.
//!
//! A turn that has used its budget leaves the remaining completions and frames to the next (`turns.rs`, `backlog.rs`).
//!
//! Only a few small sends bypass the ring. They are made earlier in the turn, by direct system calls.
//!
//! The loop contains no protocol logic and inspects only a few messages. It stops accepting connections on `Stop`, adds
//! its own figures to reports, and exits on `Stopped`. It moves the sockets of clients that change shards, and closes
//! the files of partitions that do.

#![expect(unsafe_code, reason = "driver: the kernel writes the eventfd's count into this loop's memory")]

use std::collections::VecDeque;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tracing::{error, info};

use super::accept::ListenSockets;
use super::backlog::EventBacklog;
use super::conn::SocketEvent;
use super::files::{DescriptorBudget, DeviceHandle, JournalDir, PartitionsDir, ShardFiles};
use super::guarded::GuardedMachine;
use super::links::{ConnTable, DetachedSocket, LinkConfig, ListenerOptions};
use super::mail_router::{IncomingMail, MailRouter};
use super::ring::{Completion, CompletionKind, CompletionTag, Ring, RingOp, RingWait};
use super::spin::Spinner;
use super::turns::{TurnMeter, is_spent};
use crate::front::{CloseReason, Front as _};
use crate::handoff::{HandoffReport, Mail, MovingClient};
use crate::ids::{ConnId, ShardId};
use crate::log::disk::DiskEvent;
use crate::mail::{FromControl, ShardMail, ToControl};
use crate::reactor::clock;
use crate::reactor::handover::ToDriver;
use crate::reactor::lifecycle::ShardExit;
use crate::reactor::permits::DescriptorPermits;
use crate::shard::{ClientInput, FatalReason, Input, Machine, Output, PeerInput, WALL_CLOCK_EVERY};
use crate::spares;
use crate::time::Instant;

/// The longest time that an exiting shard waits for its operations in flight to complete.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// An exiting shard no longer hears its doorbell, so it looks this often for the results of its threads.
const TEARDOWN_POLL: Duration = Duration::from_millis(1);

/// Maximum number of rounds per event loop iteration. In each round, the state machine receives the new events and its
/// outputs are carried out. Most sends complete immediately, so a second round lets the state machine see their
/// completion and send more. It asks for no timers, and for mail only if some has come from outside. Without a limit, a
/// client that reads as fast as the shard sends could occupy the core forever.
const ROUNDS: usize = 2;

/// The number of completions or small events between two looks at the clock.
const EVENTS_PER_CLOCK_READ: usize = 8;

/// The kernel has used a turn's budget before it begins if it has copied this much from sockets.
const RECEIVED_BYTES_MAX: usize = 512 * 1024;

/// A core that has clients and works for this percentage of the time takes no clients from others.
const SATURATED_PERCENT: u32 = 80;

#[derive(Clone, Copy, Default, Debug)]
struct LoopCounters {
    turns: u64,
    parks: u64,
    timeouts: u64,
}

/// The components from which a driver is built, except the state machine.
pub(super) struct ShardDriverParts<M: Machine> {
    pub shard: ShardId,
    pub ring: Ring,
    pub link: LinkConfig,
    pub permits: Arc<DescriptorPermits>,
    pub listeners: Vec<OwnedFd>,
    pub journal: JournalDir,
    pub partitions: PartitionsDir,
    pub descriptors: DescriptorBudget,
    pub device_handle: DeviceHandle,
    pub mail_router: MailRouter<M::Front>,
    pub spinner: Spinner,
}

pub(super) struct ShardDriver<M: Machine> {
    shard: ShardId,
    machine: GuardedMachine<M>,
    links: ConnTable,
    listeners: ListenSockets,
    files: ShardFiles,
    mail_router: MailRouter<M::Front>,
    spinner: Spinner,
    /// The completions that are reaped and not yet handled.
    completions: VecDeque<Completion>,
    backlog: EventBacklog,
    /// The bytes that the kernel has received in this turn, and whether the last turn left its large frames waiting.
    received: usize,
    has_deferred: bool,
    turns: TurnMeter,
    /// The memory into which the kernel writes the eventfd's count.
    eventfd_count: Box<u64>,
    eventfd_armed: bool,
    /// The time at which the driver next reads the wall clock and passes the reading to the state machine.
    wall_clock_due: Instant,
    /// The processor time at that reading, and whether the core was nearly saturated before it.
    busy: (Duration, bool),
    /// The clients that go to another shard once their sockets are quiet.
    migrating_clients: Vec<ConnId>,
    /// The state machine's deadline at the end of the last turn. One that this turn sets is met by the next.
    machine_due: Option<Instant>,
    exit: Option<ShardExit>,
    counters: LoopCounters,
    /// The ring must be the last field, so that it is dropped last. A driver is dropped only when no
    /// operation is in flight, see [`ShardDriver::finish`].
    pub ring: Ring,
}

impl<M: Machine> ShardDriver<M> {
    pub fn new(parts: ShardDriverParts<M>, machine: M) -> Self {
        let machine = GuardedMachine::new(machine);
        let mut ring = parts.ring;
        let mut links = ConnTable::new(
            parts.link,
            parts.permits,
            M::Front::PROTOCOL,
            machine.requests_bytes_max(),
            &mut ring,
        );
        if machine.has_inside() {
            links.open_in_process();
        }
        Self {
            shard: parts.shard,
            links,
            machine,
            listeners: ListenSockets::new(parts.listeners),
            files: ShardFiles::new(
                parts.journal,
                parts.partitions,
                parts.descriptors,
                parts.shard,
                parts.device_handle,
            ),
            mail_router: parts.mail_router,
            spinner: parts.spinner,
            completions: VecDeque::new(),
            backlog: EventBacklog::default(),
            received: 0,
            has_deferred: false,
            turns: TurnMeter::new(parts.shard),
            eventfd_count: Box::new(0),
            eventfd_armed: false,
            wall_clock_due: Instant::ZERO,
            busy: (Duration::ZERO, false),
            migrating_clients: Vec::new(),
            machine_due: Some(Instant::ZERO),
            exit: None,
            counters: LoopCounters::default(),
            ring,
        }
    }

    /// Runs the event loop until the state machine stops or fails, sleeping in the ring between iterations.
    pub fn run(&mut self) -> ShardExit {
        let mut now = clock::now();
        loop {
            if let Some(exit) = self.turn(now) {
                return exit;
            }
            self.arm_eventfd();
            now = clock::now();
            let wait = self.wait(now);
            self.ring.enter(wait);
            now = if wait == RingWait::No { clock::now() } else { self.wake_up(now) };
        }
    }

    /// Shuts the driver down by cancelling the operations in flight.
    ///
    /// The callback `report` receives `exit`. A failure is reported at once, whereas a clean stop is reported only when
    /// the shutdown is over.
    ///
    /// Returns whether all operations have ended. If not, the kernel may still use this driver's memory, so the driver
    /// must not be dropped.
    pub fn finish(&mut self, exit: ShardExit, report: impl FnOnce(ShardExit)) -> bool {
        match exit {
            ShardExit::Stopped => {
                // The last turn's sends to peers go out before their sockets are shut down.
                self.ring.enter(RingWait::No);
                let clean = self.tear_down();
                report(exit);
                clean
            }
            ShardExit::Fatal(_) | ShardExit::Panicked => {
                report(exit);
                self.machine.discard();
                self.tear_down()
            }
        }
    }

    /// Runs one event loop iteration without entering the ring. Returns the exit reason if the state machine has
    /// stopped or failed.
    pub fn turn(&mut self, now: Instant) -> Option<ShardExit> {
        self.counters.turns += 1;
        (self.files.now, self.received) = (now, 0);
        if self.wall_clock_due <= now {
            let (busy, time) = (self.busy_time(), now - self.wall_clock_due + WALL_CLOCK_EVERY);
            self.busy = (busy, busy.saturating_sub(self.busy.0) * 100 > time * SATURATED_PERCENT);
            self.wall_clock_due = now + WALL_CLOCK_EVERY;
            self.machine.set_wall_clock(now, clock::wall_ms());
            spares::release_buffers();
        }
        self.files.agree_on_window(|learnt, are_flushes_slow| {
            self.machine.set_slow_flushes(are_flushes_slow);
            self.machine.agree_on_disk_window(learnt)
        });
        // New input waits in the kernel while small frames are left over.
        if self.backlog.small.is_empty() {
            self.reap(now);
        }
        self.links.on_time(&mut self.ring, now);
        self.files.wants_pipes = self.links.pipes.are_wanted(now);
        for round in 0..ROUNDS {
            if round == 0 || self.mail_router.has_outside_mail() {
                self.feed(now);
            }
            self.feed_frames(now, round == 0);
            if round == 0 {
                self.feed_timeout(now);
            }
            self.files.set_urgent_until(self.machine.hurried_until());
            while let Some(output) = self.machine.poll_output() {
                self.carry_out(output);
                // A reader in this process gets its records before the journal's work is looked at.
                while let Some(read) = self.mail_router.next_repeat() {
                    self.turns.work.mail += 1;
                    self.machine.handle(now, Input::Mail(read));
                }
            }
            self.links.flush(&mut self.ring, now);
            self.send_migrating_clients(now);
            if self.links.events.is_empty() && !self.mail_router.has_outside_mail() {
                break;
            }
        }
        self.files.touch_wanted_block(&mut self.ring);
        self.files.hurry_zeros(|| self.machine.awaits_journal_file());
        self.files.dispatch(&mut self.ring);
        self.listeners.arm(&mut self.ring, now);
        self.mail_router.flush(&mut self.ring);
        self.ring.submit_file_calls();
        spares::wipe_copies();
        if self.machine.has_panicked() { Some(ShardExit::Panicked) } else { self.exit.take() }
    }

    fn busy_time(&self) -> Duration {
        clock::thread_time().saturating_sub(self.spinner.spun)
    }

    fn send_migrating_clients(&mut self, now: Instant) {
        self.migrating_clients.extend(std::iter::from_fn(|| self.machine.poll_mover()));
        if self.migrating_clients.is_empty() {
            return;
        }
        for conn in std::mem::take(&mut self.migrating_clients) {
            match self.links.is_quiet(conn) {
                Some(true) if !self.backlog.has(conn) => {
                    if let Some((to, traveller)) = self.machine.release(conn) {
                        let moved: Arc<(DetachedSocket, MovingClient)> =
                            Arc::new((self.links.take(&mut self.ring, conn), traveller));
                        self.mail_router.send_to_shard(to, ShardMail::Handoff(Mail::Connection(moved)));
                    }
                }
                Some(_) => self.migrating_clients.push(conn),
                None => {}
            }
        }
        while let Some(output) = self.machine.poll_output() {
            self.carry_out(output);
        }
        self.links.flush(&mut self.ring, now);
    }

    fn reap(&mut self, now: Instant) {
        self.ring.reap(&mut self.completions);
        for handled in 1.. {
            let Some(c) = self.completions.pop_front() else { return };
            self.turns.work.completions += 1;
            if matches!(c.tag.kind, CompletionKind::Recv | CompletionKind::Send) {
                self.turns.work.bytes_copied += usize::try_from(c.result).unwrap_or(0);
            }
            match c.tag.kind {
                CompletionKind::Recv => {
                    self.received += usize::try_from(c.result).unwrap_or(0);
                    self.links.on_recv(&mut self.ring, now, &c);
                }
                CompletionKind::Send => self.links.on_send(&mut self.ring, now, &c),
                CompletionKind::Disk => self.files.on_completion(&mut self.ring, &c),
                CompletionKind::Accept => {
                    if let Some((socket, peer)) = self.listeners.on_completion(now, &c) {
                        let listener = u8::try_from(c.tag.slot).expect("a shard has few listeners");
                        let (is_raw, has_tls) =
                            (self.machine.is_raw(listener), self.machine.has_tls(listener));
                        let at = ListenerOptions {
                            listener,
                            is_raw,
                            has_tls,
                            duplex: self.machine.duplex(listener),
                        };
                        self.links.on_accepted(now, at, socket, peer);
                    }
                }
                CompletionKind::Wake => self.mail_router.on_wake_completion(&c),
                CompletionKind::Eventfd => self.eventfd_armed = false,
                // A wake-up carries no data. Its only purpose is to end the wait.
                CompletionKind::Woken | CompletionKind::Timer | CompletionKind::Ignored => {}
            }
            if handled % EVENTS_PER_CLOCK_READ == 0 && is_spent(now) {
                return;
            }
        }
    }

    /// Passes the disk's events and the mail to the state machine, without collecting any output in between.
    fn feed(&mut self, now: Instant) {
        self.turns.work.disk_results += self.files.events.len();
        for event in self.files.events.drain(..) {
            if self.files.checks.front().is_some_and(|(op, _)| *op == event.op())
                && let Some((op, check)) = self.files.checks.pop_front()
            {
                self.machine.on_read_checked(op, check.checked_len);
                if let (Some(pipe), DiskEvent::Read { result: Ok(bytes), .. }) = (check.pipe, &event) {
                    self.links.pipes.add(now, pipe, bytes.slice(..check.checked_len));
                }
            }
            self.machine.handle(now, Input::Disk(event));
        }
        let mut stop = false;
        self.mail_router.drain(|incoming| {
            self.turns.work.mail += 1;
            let input = match incoming {
                IncomingMail::FromShard(ShardMail::Handoff(Mail::Connection(moved))) => {
                    let moved =
                        moved.downcast::<(DetachedSocket, MovingClient)>().ok().and_then(Arc::into_inner);
                    let (socket, traveller) = moved.expect("drivers send each other sockets");
                    let (clients, is_full) = self.links.clients();
                    let conn = self.links.resume(now, socket);
                    return self.machine.receive(
                        now,
                        conn,
                        traveller,
                        is_full || (self.busy.1 && clients > 0),
                    );
                }
                IncomingMail::FromShard(mail) => Input::Mail(mail),
                IncomingMail::FromControl(ToDriver::Control(message)) => {
                    stop |= matches!(message, FromControl::Stop { .. });
                    if let FromControl::Delta { assign, unassign, .. } = &message {
                        self.turns.work.assignments += assign.len() + unassign.len();
                    }
                    Input::Control(message)
                }
                IncomingMail::FromControl(ToDriver::DialFailed { node, shard }) => {
                    Input::Peer(PeerInput::DialFailed { node, shard })
                }
                IncomingMail::FromControl(ToDriver::Adopt(adopted)) => {
                    return self.links.adopt(now, adopted, None);
                }
                IncomingMail::FromControl(ToDriver::AdoptTls(adopted, tls)) => {
                    return self.links.adopt(now, adopted, Some(&tls));
                }
                IncomingMail::FromControl(ToDriver::AdoptClient { socket, tls }) => {
                    return self.links.adopt_client(now, socket, tls.as_ref());
                }
                IncomingMail::FromControl(ToDriver::SetTls { listener, tls }) => {
                    return self.links.set_tls(listener, tls);
                }
                IncomingMail::Cancel => {
                    self.exit.get_or_insert(ShardExit::Fatal(FatalReason::Cancelled));
                    return;
                }
                IncomingMail::Observe(reply) => {
                    let mut observation = self.machine.observe(now);
                    observation.busy = clock::thread_time().saturating_sub(self.spinner.spun);
                    observation.turns = self.turns.counts();
                    observation.stall = self.turns.stalls.longest(now);
                    return reply(observation);
                }
                IncomingMail::Knock => {
                    Input::Client(ClientInput::Frame { conn: ConnId::INSIDE, frame: Bytes::new() })
                }
            };
            self.machine.handle(now, input);
        });
        if stop {
            self.listeners.stop(&mut self.ring);
        }
    }

    fn feed_timeout(&mut self, now: Instant) {
        let is_due = |at: Instant| at <= now;
        // The inputs of this turn may have put the deadline off.
        if self.machine_due.is_some_and(is_due) && self.machine.poll_timeout().is_some_and(is_due) {
            self.counters.timeouts += 1;
            self.turns.work.timeouts += 1;
            self.machine.handle(now, Input::Timeout);
        }
    }

    /// Passes on the events of connections as far as the budget allows, and a large frame at least in every other turn.
    fn feed_frames(&mut self, now: Instant, is_first: bool) {
        self.links.events.drain(..).for_each(|event| self.backlog.push(event));
        for handled in 1.. {
            let Some(event) = self.backlog.small.pop_front() else { break };
            self.deliver(now, event);
            if handled % EVENTS_PER_CLOCK_READ == 0 && is_spent(now) {
                break;
            }
        }
        if is_first {
            self.has_deferred = self.received >= RECEIVED_BYTES_MAX && !self.has_deferred;
        }
        let mut must = is_first;
        while !(self.backlog.is_empty() || self.has_deferred)
            && (std::mem::take(&mut must) || !is_spent(now))
            && let Some((event, freed)) = self.backlog.pop_bulk()
        {
            self.deliver(now, event);
            freed.into_iter().for_each(|conn| self.links.hold(&mut self.ring, conn, false));
        }
        self.backlog.waiting().for_each(|conn| self.links.hold(&mut self.ring, conn, true));
    }

    fn deliver(&mut self, now: Instant, event: SocketEvent) {
        let work = &mut self.turns.work;
        match &event {
            SocketEvent::Client(ClientInput::Frame { frame, .. }) => {
                (work.requests, work.bytes_in) = (work.requests + 1, work.bytes_in + frame.len());
            }
            SocketEvent::Peer(PeerInput::Frame { frame, .. }) => {
                (work.peer_frames, work.bytes_in) = (work.peer_frames + 1, work.bytes_in + frame.len());
            }
            SocketEvent::Client(ClientInput::Opened { .. } | ClientInput::Closed { .. }) => {
                work.connections += 1
            }
            _ => {}
        }
        event.deliver(now, &mut self.machine);
    }

    fn carry_out(&mut self, output: Output<M::Front>) {
        match output {
            Output::Send { conn, parts } => {
                self.turns.work.sends += 1;
                self.turns.work.bytes_out += parts.iter().map(Bytes::len).sum::<usize>();
                self.links.send(conn, parts);
            }
            Output::Disk(op) => {
                self.turns.work.disk_operations += 1;
                self.files.start(&mut self.ring, op);
            }
            Output::Mail { to, mail } => {
                if let ShardMail::Handoff(Mail::Replica(handoff, _)) = &mail {
                    self.files.close_folder(handoff.partition);
                }
                self.mail_router.send_to_shard(to, mail);
            }
            Output::LimitFrames { conn, bytes_max } => {
                self.links.limit_frames(&mut self.ring, conn, bytes_max)
            }
            Output::Receive { conn, on } => self.links.receive(&mut self.ring, conn, on),
            Output::Close { conn, flush, reason } => self.links.close(&mut self.ring, conn, flush, reason),
            Output::Control(mut message) => {
                if let ToControl::Stats { stats, .. } = &mut message {
                    stats.driver = self.stats();
                    stats.turn_times = Some(self.turns.times.clone());
                    self.turns.stalls.report(&mut stats.stalls);
                    stats.stalls.journal_writes = Some(self.files.write_times.clone());
                }
                if let ToControl::Handoff(HandoffReport::Load(load)) = &mut message {
                    load.busy = self.busy_time();
                }
                if matches!(message, ToControl::Stopped) {
                    self.exit.get_or_insert(ShardExit::Stopped);
                }
                self.mail_router.send_to_control(message);
            }
            Output::Fatal(reason) => {
                error!(shard = %self.shard, "{reason}");
                self.exit.get_or_insert(ShardExit::Fatal(reason));
            }
        }
    }

    /// Ends the turn, and returns how long the core may sleep. This call may spin for a while first. Unless the result is [`RingWait::No`],
    /// the core is marked as asleep, which tells other cores to wake it when they send it a message. [`Self::wake_up`]
    /// clears the mark.
    pub fn wait(&mut self, now: Instant) -> RingWait {
        self.turns.end(now, self.spinner.spun);
        self.machine_due = self.machine.poll_timeout();
        let deadline = [self.machine_due, self.links.next(), self.listeners.next(), self.files.due()]
            .into_iter()
            .flatten()
            .min();
        let is_left_over = !self.completions.is_empty() || !self.backlog.is_empty();
        let events = is_left_over || !self.links.events.is_empty() || !self.files.events.is_empty();
        if events || deadline.is_some_and(|at| at <= now) || self.spin(now) || !self.may_sleep() {
            return RingWait::No;
        }
        let time = [deadline.map(|at| at - now), self.mail_router.retry()].into_iter().flatten().min();
        time.map_or(RingWait::Forever, RingWait::AtMost)
    }

    /// Marks the core as awake after a sleep that began at `since`. Returns the time at which the next event loop
    /// iteration begins.
    pub fn wake_up(&mut self, since: Instant) -> Instant {
        self.counters.parks += 1;
        self.mail_router.doorbell().up();
        let woken = clock::now();
        self.spinner.parked(woken - since);
        self.turns.stalls.on_linked_writes(self.ring.counters.linked_writes);
        self.turns.stalls.resume(woken, self.spinner.spun);
        woken
    }

    /// Notes that other tasks have had the thread since the last turn.
    #[cfg(feature = "glommio")]
    pub fn resume(&mut self, now: Instant) {
        self.turns.resume(now, self.spinner.spun);
    }

    /// Spins for a while if the [`Spinner`] expects that to pay off. Returns whether there is something to do.
    fn spin(&mut self, now: Instant) -> bool {
        let budget = self.spinner.budget(now);
        if budget == Duration::ZERO {
            return false;
        }
        if self.ring.has_submissions() {
            self.ring.enter(RingWait::No);
        }
        let (ring, mail_router) = (&mut self.ring, &self.mail_router);
        self.spinner.spin(budget, clock::now, || ring.has_completions() || !mail_router.is_empty())
    }

    fn may_sleep(&self) -> bool {
        !self.spinner.is_endless() && self.mail_router.doorbell().may_sleep(|| self.mail_router.is_empty())
    }

    fn arm_eventfd(&mut self) {
        if std::mem::replace(&mut self.eventfd_armed, true) {
            return;
        }
        let fd = self.mail_router.doorbell().as_raw_fd();
        let count = &raw mut *self.eventfd_count;
        // SAFETY: the count is in a box that lives as long as this loop, which is not dropped before the operation
        // completed.
        unsafe { self.ring.push(RingOp::AwaitEventfd { fd, count }, CompletionTag::EVENTFD) };
    }

    /// Cancels all operations in flight and waits for them to end, because the kernel may use their memory until then.
    /// The wait is limited to `TEARDOWN_TIMEOUT`. Returns whether all operations have ended.
    fn tear_down(&mut self) -> bool {
        let deadline = clock::now() + TEARDOWN_TIMEOUT;
        self.listeners.stop(&mut self.ring);
        self.links.close_all(&mut self.ring, CloseReason::Stopping);
        self.files.stop();
        self.ring.cancel(CompletionTag::EVENTFD);
        loop {
            self.links.flush(&mut self.ring, clock::now());
            self.mail_router.flush(&mut self.ring);
            self.links.events.clear();
            self.files.events.clear();
            self.files.checks.clear();
            let open = (self.links.open(), self.files.in_flight());
            let done = open == (0, 0) && !self.eventfd_armed && !self.listeners.in_flight();
            let now = clock::now();
            if done && self.mail_router.retry().is_none() {
                // The last wake-ups have to be submitted.
                self.ring.enter(RingWait::No);
                self.ring.unregister_buffers();
                info!(shard = %self.shard, "stopped");
                return true;
            }
            if now >= deadline {
                error!(
                    shard = %self.shard,
                    connections = open.0,
                    disk_operations = open.1,
                    "operations did not end within {TEARDOWN_TIMEOUT:?} of stopping; leaving them to the kernel"
                );
                return done;
            }
            if self.completions.is_empty() {
                self.ring.enter(RingWait::AtMost(self.mail_router.retry().unwrap_or(TEARDOWN_POLL)));
            }
            self.reap(now);
        }
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let (ring, links, files) = (&self.ring.counters, &self.links.counters, &self.files.counters);
        vec![
            ("loop_turns", self.counters.turns),
            ("loop_parks", self.counters.parks),
            ("loop_timeouts", self.counters.timeouts),
            ("loop_spins", self.spinner.spins),
            ("loop_spins_found_work", self.spinner.found),
            ("ring_enters", ring.enters),
            ("ring_submitted", ring.submitted),
            ("ring_completions", ring.completions),
            ("ring_completion_overflows", ring.overflows),
            ("mail_wakes", self.mail_router.counters.wakes),
            ("mail_overflowed", self.mail_router.counters.overflowed),
            ("accept_pauses", self.listeners.pauses),
            ("connections_refused", links.refused),
            ("tls_handshakes", links.tls_handshakes),
            ("tls_failures", links.tls_failures),
            ("peers_opened", links.peers_opened),
            ("peers_closed", links.peers_closed),
            ("peers_refused", links.peers_refused),
            ("peer_bytes_received", links.peer_bytes_received),
            ("peer_bytes_sent", links.peer_bytes_sent),
            ("receives_without_buffer", links.no_buffers),
            ("receives_bulk", links.bulk),
            ("sends", links.sends),
            ("sends_by_ring", links.ring_sends),
            ("sent_bytes_spliced", self.links.pipes.sent_bytes),
            ("disk_writes", files.writes),
            ("disk_syncs", files.syncs),
            ("disk_reads", files.reads),
            ("disk_files_prepared", files.prepared),
            ("disk_continued", files.continued),
            ("disk_files_recycled", files.recycled),
            ("disk_files_removed", files.removed),
            ("disk_puts", files.puts),
            ("disk_put_bytes", files.put_bytes),
            ("disk_file_syncs", files.file_syncs),
            ("disk_folder_syncs", files.folder_syncs),
            ("disk_write_backs", files.write_backs),
            ("disk_checkpoints", files.replaced),
            ("disk_steps_scheduled", files.scheduled),
            ("disk_descriptor_waits", files.descriptor_waits),
            ("disk_descriptor_refusals", files.descriptor_refusals),
            ("disk_files_evicted", self.files.evicted()),
        ]
    }
}
