//! A client thread that sends requests and reads responses on its connections.
//!
//! A single closed-loop connection uses blocking I/O, which needs only two system calls per round trip. All other loads
//! use edge-triggered epoll. Its timeout has nanosecond resolution, so that open-loop requests are sent on time.

mod source;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::event::epoll;

use super::connection::LoadConnection;
use super::io::ReadState;
use super::recorder::{IntervalRecorder, MeasuredWindow};
use super::schedule::LoadPacing;
use super::{LoadWire, LoadWireError, RunClock};
use crate::socket::BrokerSocket;
pub use source::LoadSource;

/// How often the worker looks for lost connections and overdue answers.
const HOUSEKEEPING_NS: u64 = 50_000_000;
/// Maximum number of in-flight requests with blocking I/O. More requests could fill the socket buffers in both
/// directions and deadlock, so the worker uses epoll for higher limits.
const BLOCKING_IN_FLIGHT_MAX: usize = 512;
const EVENTS_MAX: usize = 256;

/// Stops the consumers of an end-to-end run. They go on until the producers have ended and all their records are read.
#[derive(Debug)]
pub struct ConsumeTarget {
    /// Time at which consumers stop even if records are missing; `u64::MAX` until the producers have ended.
    deadline_ns: AtomicU64,
}

impl Default for ConsumeTarget {
    fn default() -> ConsumeTarget {
        ConsumeTarget { deadline_ns: AtomicU64::new(u64::MAX) }
    }
}

impl ConsumeTarget {
    pub fn end_by(&self, deadline_ns: u64) {
        self.deadline_ns.fetch_min(deadline_ns, Ordering::AcqRel);
    }
}

/// The settings of one worker.
#[derive(Clone, Debug)]
pub struct WorkerPlan {
    pub clock: RunClock,
    pub window: MeasuredWindow,
    /// How long to wait for answers after the end of the measured window.
    pub drain_ns: u64,
    /// How long one request may take, retries included.
    pub timeout_ns: u64,
    pub pace: LoadPacing,
    /// Number of requests to send in the measured window, or `None` if the run ends by time.
    pub quota: Option<u64>,
    /// Number of records after which a consumer stops.
    pub records_max: Option<u64>,
    /// Number of records in a request. Needed only with acks=0, where no answer reports it.
    pub records_per_request: u64,
    pub bytes_per_request: u64,
    pub consume_target: Option<Arc<ConsumeTarget>>,
    /// Set when a worker had to stop early. The other workers stop too, unless they have a `consume_target`.
    pub abort: Arc<AtomicBool>,
    /// How long before a scheduled send the worker stops sleeping and busy-polls, in nanoseconds. Applies only to
    /// open-loop runs.
    pub spin_ns: u64,
}

pub struct LoadWorker<W> {
    plan: WorkerPlan,
    conns: Vec<LoadConnection<W>>,
    source: LoadSource,
    recorder: IntervalRecorder,
    next_housekeeping_ns: u64,
}

impl<W: LoadWire> LoadWorker<W> {
    pub fn new(plan: WorkerPlan, conns: Vec<LoadConnection<W>>, recorder: IntervalRecorder) -> LoadWorker<W> {
        assert!(!conns.is_empty());
        let source = LoadSource::new(&plan, conns.len());
        LoadWorker { plan, conns, source, recorder, next_housekeeping_ns: 0 }
    }

    /// Generates load until the run is over, then sends the result to the thread that collects the statistics.
    /// `in_flight` must equal the limit of in-flight requests that each [`LoadConnection`] was created with.
    ///
    /// Returns the open sockets. With acks=0, the caller must keep them open until the server has read all requests.
    pub fn run(mut self, in_flight: usize) -> Vec<BrokerSocket> {
        let is_blocking = self.conns.len() == 1
            && matches!(self.plan.pace, LoadPacing::Closed)
            && in_flight <= BLOCKING_IN_FLIGHT_MAX;
        let result = if is_blocking { self.run_blocking() } else { self.run_epoll() };
        let now = self.plan.clock.now();
        self.recorder.roll(now);
        if self.plan.consume_target.is_none() {
            for conn in &mut self.conns {
                conn.abandon(now, &mut self.recorder);
            }
            // These requests were due but were never sent, because too many others were in flight.
            for conn in 0..self.conns.len() {
                while let Some(due) = self.source.take_owed(conn) {
                    self.recorder.on_unanswered(due, now);
                }
            }
        }
        self.recorder.finish(now, result.map_err(|error| error.to_string()));
        self.conns.into_iter().filter_map(LoadConnection::into_stream).collect()
    }

    fn is_finished(&mut self, now_ns: u64) -> bool {
        if let Some(target) = &self.plan.consume_target {
            let deadline_ns = target.deadline_ns.load(Ordering::Acquire);
            let has_read_all = || self.conns.iter().all(|conn| conn.wire.has_read_all());
            return deadline_ns < u64::MAX && (now_ns >= deadline_ns || has_read_all());
        }
        if self.plan.abort.load(Ordering::Relaxed) {
            return true;
        }
        let has_enough = self.plan.records_max.is_some_and(|max| self.recorder.records_done >= max);
        if has_enough || self.conns.iter().all(LoadConnection::is_exhausted) {
            self.source.stop(now_ns);
        }
        let is_over = self.source.is_over() || now_ns >= self.plan.window.end_ns;
        if !is_over {
            return false;
        }
        let has_given_up = self.conns[0].steered.as_ref().is_some_and(|it| it.has_given_up(now_ns));
        // A worker that wakes after the window has yet to release its last requests.
        let has_sent_all =
            (self.source.owed() == 0 || has_given_up) && self.source.next_release_ns().is_none();
        let is_idle = has_sent_all && self.conns.iter().all(LoadConnection::is_idle);
        is_idle || now_ns >= self.plan.window.end_ns.saturating_add(self.plan.drain_ns)
    }

    fn send(&mut self, conn: usize, now_ns: u64) -> bool {
        let is_hot = self.conns[conn].send(now_ns, &mut self.source, &mut self.recorder);
        if is_hot {
            let now = self.plan.clock.now();
            self.recorder.roll(now);
            let (records, bytes) = (self.plan.records_per_request, self.plan.bytes_per_request);
            self.conns[conn].complete_unanswered(now, records, bytes, &mut self.recorder);
        }
        is_hot
    }

    fn run_blocking(&mut self) -> Result<(), LoadWireError> {
        self.conns[0].set_blocking(true).map_err(|error| LoadWireError::Stopped(error.to_string()))?;
        loop {
            let now = self.plan.clock.now();
            self.recorder.roll(now);
            if self.is_finished(now) {
                return Ok(());
            }
            self.keep_house(now)?;
            if self.send(0, now) {
                continue;
            }
            if !self.conns[0].has_pending() {
                // The connection pauses, is down, or has nothing left to request.
                std::thread::sleep(std::time::Duration::from_millis(1));
                continue;
            }
            let state = self.conns[0].read();
            self.on_read(0, state)?;
        }
    }

    /// Handles the result of a read. Returns true if the socket may hold more bytes.
    fn on_read(&mut self, conn: usize, state: std::io::Result<ReadState>) -> Result<bool, LoadWireError> {
        let now = self.plan.clock.now();
        self.recorder.roll(now);
        match state {
            Ok(ReadState::Nothing) => Ok(false),
            Ok(read @ (ReadState::More | ReadState::Drained)) => {
                self.conns[conn].take_answers(now, &mut self.recorder)?;
                Ok(read == ReadState::More)
            }
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                Err(LoadWireError::TooLarge(super::io::INBOX_BYTES_MAX))
            }
            Ok(ReadState::Closed) | Err(_) => {
                self.conns[conn].lose_connection(now, &mut self.recorder);
                Ok(false)
            }
        }
    }

    /// Gives up overdue requests and reopens lost connections. Returns true if at least one was reopened.
    fn keep_house(&mut self, now_ns: u64) -> Result<bool, LoadWireError> {
        if now_ns < self.next_housekeeping_ns {
            return Ok(false);
        }
        self.next_housekeeping_ns = now_ns + HOUSEKEEPING_NS;
        let mut is_any_back = false;
        for conn in &mut self.conns {
            conn.expire(now_ns, self.plan.timeout_ns, &mut self.recorder)?;
            is_any_back |= conn.reconnect(now_ns, self.plan.timeout_ns)?;
        }
        Ok(is_any_back)
    }

    fn run_epoll(&mut self) -> Result<(), LoadWireError> {
        let stopped = |error: rustix::io::Errno| LoadWireError::Stopped(format!("epoll failed: {error}"));
        // With the kernel's default timer slack, open-loop requests would be sent up to 50 us late.
        let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1));
        let poller = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(stopped)?;
        for conn in &mut self.conns {
            conn.set_blocking(false).map_err(|error| LoadWireError::Stopped(error.to_string()))?;
        }
        let mut events: Vec<epoll::Event> = Vec::with_capacity(EVENTS_MAX);
        let mut is_hot = false;
        loop {
            let now = self.plan.clock.now();
            self.recorder.roll(now);
            if self.is_finished(now) {
                return Ok(());
            }
            while let Some(conn) = self.source.release(now) {
                is_hot |= self.send(conn, now);
            }
            if now >= self.next_housekeeping_ns || is_hot {
                self.keep_house(now)?;
                self.register(&poller).map_err(stopped)?;
                is_hot = false;
                for conn in 0..self.conns.len() {
                    is_hot |= self.send(conn, now);
                }
            }
            for conn in 0..self.conns.len() {
                if self.conns[conn].is_held {
                    is_hot |= self.send(conn, now);
                }
            }
            let wait_ns = if is_hot { 0 } else { self.sleep_until(now).saturating_sub(now) };
            events.clear();
            match crate::poller::wait(&poller, &mut events, wait_ns) {
                Ok(()) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(stopped(error)),
            }
            for event in &events {
                let conn = event.data.u64() as usize;
                let flags = event.flags;
                if flags.intersects(
                    epoll::EventFlags::IN
                        | epoll::EventFlags::RDHUP
                        | epoll::EventFlags::HUP
                        | epoll::EventFlags::ERR,
                ) {
                    // A short read means that the socket is empty, unless the peer has closed the connection. The end
                    // of the stream then still has to be read.
                    let to_the_end =
                        !flags.difference(epoll::EventFlags::IN | epoll::EventFlags::OUT).is_empty();
                    loop {
                        let state = self.conns[conn].read();
                        let is_nothing = matches!(state, Ok(ReadState::Nothing | ReadState::Closed) | Err(_));
                        let is_more = self.on_read(conn, state)?;
                        if is_nothing || !(is_more || to_the_end) {
                            break;
                        }
                    }
                }
                let now = self.plan.clock.now();
                is_hot |= self.send(conn, now);
            }
        }
    }

    /// Adds new sockets to the epoll set. The kernel removes closed ones by itself.
    fn register(&mut self, poller: &OwnedFd) -> Result<(), rustix::io::Errno> {
        for (index, conn) in self.conns.iter_mut().enumerate() {
            if let (Some(stream), false) = (conn.stream(), conn.is_registered) {
                let interest = epoll::EventFlags::IN
                    | epoll::EventFlags::OUT
                    | epoll::EventFlags::RDHUP
                    | epoll::EventFlags::ET;
                epoll::add(poller, stream, epoll::EventData::new_u64(index as u64), interest)?;
                conn.is_registered = true;
            }
        }
        Ok(())
    }

    fn sleep_until(&self, now_ns: u64) -> u64 {
        let mut until = self.next_housekeeping_ns.min(now_ns + HOUSEKEEPING_NS);
        if let Some(due) = self.source.next_release_ns() {
            until = until.min(due.saturating_sub(self.plan.spin_ns));
        }
        for conn in &self.conns {
            if let Some(wake) = conn.wake_ns() {
                until = until.min(wake.max(now_ns + 1_000_000));
            }
        }
        until
    }
}

#[cfg(test)]
mod tests;
