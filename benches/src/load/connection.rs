//! One connection and its requests: those in flight, and those that wait to be sent again.
//!
//! No request is dropped silently. Each one is counted as answered, as refused with an error code, or as unanswered.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::io::{ReadState, RequestBuffer, ResponseBuffer};
use super::recorder::IntervalRecorder;
use super::steering::SteeredPartition;
use super::{BatchArrival, DueRequest, LoadWire, LoadWireError, ReplyStatus, RequestTicket, SECOND};
use crate::socket::BrokerSocket;

/// Pause in sending after a retriable error, so that a broker in trouble is not overloaded.
const RETRY_PAUSE_NS: u64 = 20_000_000;
/// Pause before a lost connection is opened again.
const RECONNECT_PAUSE_NS: u64 = 50_000_000;
/// After so long without an answer, a steered connection looks whether its partition has another leader.
const SILENCE_NS: u64 = SECOND;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit of a blocking read, so that the worker notices the end of the run.
pub const READ_TIMEOUT: Duration = Duration::from_millis(100);

/// Decides when a connection may send its next new request.
pub trait RequestSupply {
    /// Claims the next request for the connection with index `conn`. Its scheduled send time is at most `now_ns`.
    /// Returns `None` if no request is ready to send.
    fn next_due(&mut self, conn: usize, now_ns: u64) -> Option<DueRequest>;
}

pub struct LoadConnection<W> {
    index: usize,
    pub wire: W,
    stream: Option<BrokerSocket>,
    is_blocking: bool,
    inbox: ResponseBuffer,
    outbox: RequestBuffer,
    /// Requests in flight, in the order in which their answers come. At most `in_flight_max`.
    pending: VecDeque<RequestTicket>,
    /// Requests that wait to be sent again, oldest first. At most `in_flight_max`.
    retries: VecDeque<RequestTicket>,
    in_flight_max: usize,
    /// End of the pause after an error. No request is sent before this time.
    resume_ns: u64,
    /// End of the pause that the server has asked for. Only a steered connection keeps it, as Kafka's clients do.
    throttled_until_ns: u64,
    /// The leader that has replaced a silent one.
    successor: Option<SocketAddr>,
    /// When the connection was lost, or `None` while it is open.
    down_since_ns: Option<u64>,
    /// The time at which a request last completed and freed an in-flight slot, in nanoseconds since the run's start.
    free_since_ns: u64,
    next_serial: u64,
    arrivals: Vec<BatchArrival>,
    /// Whether the present socket is in the worker's epoll set.
    pub is_registered: bool,
    pub steered: Option<SteeredPartition>,
    /// Whether the connection waits for its partition's consumers, or is throttled. No event on the socket ends that wait.
    pub is_held: bool,
}

impl<W: LoadWire> LoadConnection<W> {
    pub fn new(
        index: usize,
        wire: W,
        stream: impl Into<BrokerSocket>,
        in_flight_max: usize,
        inbox_bytes: usize,
    ) -> LoadConnection<W> {
        LoadConnection {
            index,
            wire,
            stream: Some(stream.into()),
            is_blocking: true,
            inbox: ResponseBuffer::with_capacity(inbox_bytes),
            outbox: RequestBuffer::default(),
            pending: VecDeque::new(),
            retries: VecDeque::new(),
            in_flight_max,
            resume_ns: 0,
            throttled_until_ns: 0,
            successor: None,
            down_since_ns: None,
            free_since_ns: 0,
            next_serial: 0,
            arrivals: Vec::new(),
            is_registered: false,
            steered: None,
            is_held: false,
        }
    }

    pub fn set_blocking(&mut self, is_blocking: bool) -> io::Result<()> {
        self.is_blocking = is_blocking;
        match &self.stream {
            Some(stream) => configure(stream, is_blocking),
            None => Ok(()),
        }
    }

    pub fn stream(&self) -> Option<&std::net::TcpStream> {
        self.stream.as_ref().map(|stream| &stream.tcp)
    }

    pub fn into_stream(self) -> Option<BrokerSocket> {
        self.stream
    }

    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.retries.is_empty()
    }

    pub fn is_exhausted(&self) -> bool {
        self.wire.is_exhausted() || self.steered.as_ref().is_some_and(|it| it.run.is_cut_short.load(Relaxed))
    }

    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the time at which the worker must handle this connection again, even without an event on its socket.
    pub fn wake_ns(&self) -> Option<u64> {
        (self.stream.is_none() || !self.retries.is_empty() || self.is_held).then_some(self.resume_ns)
    }

    /// Sends as many requests as the schedule and the in-flight limit allow.
    ///
    /// Returns true only with acks=0, once all queued requests are written to the socket. No responses will come, so
    /// the caller must call [`LoadConnection::complete_unanswered`]. The caller may then send more.
    pub fn send(
        &mut self,
        now_ns: u64,
        supply: &mut impl RequestSupply,
        recorder: &mut IntervalRecorder,
    ) -> bool {
        if self.is_held {
            self.free_since_ns = now_ns;
        }
        let is_throttled = now_ns < self.throttled_until_ns;
        self.is_held =
            self.steered.as_ref().is_some_and(|it| is_throttled || it.must_wait() || it.has_given_up(now_ns));
        loop {
            let Some(stream) = self.stream.as_mut() else { return false };
            while self.pending.len() < self.in_flight_max && self.outbox.accepts() && now_ns >= self.resume_ns
            {
                let Some(mut ticket) = self.retries.pop_front().or_else(|| {
                    if self.is_held || self.wire.is_exhausted() {
                        return None;
                    }
                    let DueRequest { due_ns, gathered } = supply.next_due(self.index, now_ns)?;
                    self.next_serial += 1;
                    Some(RequestTicket { gathered, ..RequestTicket::new(self.next_serial, due_ns, now_ns) })
                }) else {
                    break;
                };
                self.wire.encode(&mut ticket, &mut self.outbox);
                if ticket.attempts == 0 {
                    recorder.on_sent(&ticket, self.free_since_ns, now_ns);
                }
                ticket.attempts += 1;
                self.pending.push_back(ticket);
            }
            if self.outbox.is_empty() {
                return false;
            }
            match self.outbox.write_to(stream) {
                Ok(true) if !self.wire.is_answered() => return true,
                Ok(true) => {}
                Ok(false) => return false,
                Err(_) => {
                    self.lose_connection(now_ns, recorder);
                    return false;
                }
            }
        }
    }

    /// Counts all requests in flight as done. Called with acks=0, once the kernel has taken all their bytes.
    pub fn complete_unanswered(
        &mut self,
        now_ns: u64,
        records: u64,
        bytes: u64,
        recorder: &mut IntervalRecorder,
    ) {
        for ticket in self.pending.drain(..) {
            let count = ticket.gathered.map_or(records, |gathered| gathered.count);
            recorder.on_done(&ticket, now_ns, count, bytes / records * count);
        }
        self.free_since_ns = now_ns;
    }

    /// Reads from the socket once.
    pub fn read(&mut self) -> io::Result<ReadState> {
        match self.stream.as_mut() {
            Some(stream) => self.inbox.read_from(stream),
            None => Ok(ReadState::Nothing),
        }
    }

    /// Handles all complete answers that were read. They count as received at `now_ns`.
    pub fn take_answers(
        &mut self,
        now_ns: u64,
        recorder: &mut IntervalRecorder,
    ) -> Result<(), LoadWireError> {
        if !self.wire.is_answered() {
            // Some servers answer requests with acks=0 anyway. These answers are dropped.
            self.inbox.clear();
        }
        let mut moved = false;
        while let Some(ticket) = self.pending.front() {
            let Some(mut reply) = self.wire.decode(ticket, self.inbox.unread(), &mut self.arrivals)? else {
                break;
            };
            if let Ok(pause_ms @ 1..) =
                u64::try_from(self.wire.throttle_ms(&self.inbox.unread()[..reply.consumed]))
            {
                recorder.on_throttled(pause_ms);
                self.throttled_until_ns = now_ns + pause_ms * 1_000_000;
            }
            self.inbox.consume(reply.consumed);
            let ticket = self.pending.pop_front().expect("its front was just looked at");
            self.free_since_ns = now_ns;
            if let Some(steered) = &self.steered {
                steered.on_records(reply.records);
                if !steered.counts_towards_rate() {
                    (reply.records, reply.bytes) = (0, 0);
                }
            }
            match reply.answer {
                ReplyStatus::Done => recorder.on_done(&ticket, now_ns, reply.records, reply.bytes),
                ReplyStatus::Retry { code, moved: to_another } => {
                    recorder.on_records(reply.records, reply.bytes);
                    recorder.on_error(code);
                    recorder.on_retry();
                    self.retry(ticket);
                    self.resume_ns = now_ns + RETRY_PAUSE_NS;
                    moved |= to_another;
                }
                ReplyStatus::Refused { code } => {
                    recorder.on_error(code);
                    recorder.on_failed();
                    if self.wire.must_not_fail() {
                        return Err(LoadWireError::Stopped(
                            "an idempotent batch was refused, so its successors would be too".to_owned(),
                        ));
                    }
                }
            }
        }
        if self.pending.is_empty() && !self.inbox.unread().is_empty() {
            return Err(LoadWireError::Malformed("bytes came that no request asked for"));
        }
        for arrival in self.arrivals.drain(..) {
            if arrival.is_foreign {
                recorder.on_foreign(arrival.records);
            } else {
                recorder.on_arrival(arrival.due_ns, arrival.records, now_ns);
            }
        }
        if moved {
            self.drop_connection(now_ns);
        }
        Ok(())
    }

    /// Handles a broken connection: all requests in flight are sent again after reconnecting.
    pub fn lose_connection(&mut self, now_ns: u64, recorder: &mut IntervalRecorder) {
        recorder.on_connection_lost();
        for _ in 0..self.pending.len() {
            recorder.on_retry();
        }
        self.drop_connection(now_ns);
    }

    /// Queues a request to be sent again. Retries keep the order in which the requests were first sent, because the
    /// sequence numbers of an idempotent producer must arrive in order.
    fn retry(&mut self, ticket: RequestTicket) {
        let place = self.retries.partition_point(|waiting| waiting.serial < ticket.serial);
        self.retries.insert(place, ticket);
    }

    fn drop_connection(&mut self, now_ns: u64) {
        self.stream = None;
        self.inbox.clear();
        self.outbox.clear();
        while let Some(ticket) = self.pending.pop_front() {
            self.retry(ticket);
        }
        self.down_since_ns.get_or_insert(now_ns);
        self.resume_ns = now_ns + RECONNECT_PAUSE_NS;
    }

    /// Opens a lost connection again, and returns true if it did. Fails if the connection has been down for
    /// longer than `give_up_after_ns`.
    pub fn reconnect(&mut self, now_ns: u64, give_up_after_ns: u64) -> Result<bool, LoadWireError> {
        if self.stream.is_some() || now_ns < self.resume_ns {
            return Ok(false);
        }
        let opened = self.successor.take().map_or_else(|| self.wire.locate(), Ok).and_then(|address| {
            let stream = BrokerSocket::connect(address, CONNECT_TIMEOUT)?;
            configure(&stream, self.is_blocking)?;
            Ok(stream)
        });
        match opened {
            Ok(stream) => {
                self.stream = Some(stream);
                self.is_registered = false;
                self.down_since_ns = None;
                Ok(true)
            }
            Err(error) => {
                let since = *self.down_since_ns.get_or_insert(now_ns);
                if now_ns.saturating_sub(since) > give_up_after_ns {
                    return Err(LoadWireError::Stopped(format!(
                        "no connection to a leader for too long: {error}"
                    )));
                }
                self.resume_ns = now_ns + RECONNECT_PAUSE_NS;
                Ok(false)
            }
        }
    }

    fn successor_of_silent_leader(&self, now_ns: u64) -> Option<SocketAddr> {
        self.pending.front().filter(|ticket| now_ns.saturating_sub(ticket.first_sent_ns) > SILENCE_NS)?;
        let leader = self.steered.as_ref()?.leader()?;
        (self.stream()?.peer_addr().ok()? != leader).then_some(leader)
    }

    /// Gives up requests that were first sent more than `timeout_ns` ago. If one of them is still in flight,
    /// the connection is closed.
    pub fn expire(
        &mut self,
        now_ns: u64,
        timeout_ns: u64,
        recorder: &mut IntervalRecorder,
    ) -> Result<(), LoadWireError> {
        let is_old = |ticket: &RequestTicket| now_ns.saturating_sub(ticket.first_sent_ns) > timeout_ns;
        self.successor = self.successor.or_else(|| self.successor_of_silent_leader(now_ns));
        if self.stream.is_some() && self.successor.is_some() || self.pending.front().is_some_and(is_old) {
            self.lose_connection(now_ns, recorder);
        }
        while self.retries.front().is_some_and(is_old) {
            let ticket = self.retries.pop_front().expect("its front was just looked at");
            recorder.on_unanswered(ticket.due_ns, now_ns);
            if self.wire.must_not_fail() {
                return Err(LoadWireError::Stopped(
                    "an idempotent batch was not answered in time".to_owned(),
                ));
            }
        }
        Ok(())
    }

    /// Counts all remaining requests as unanswered, at the end of the run.
    pub fn abandon(&mut self, now_ns: u64, recorder: &mut IntervalRecorder) {
        for ticket in self.pending.drain(..).chain(self.retries.drain(..)) {
            recorder.on_unanswered(ticket.due_ns, now_ns);
        }
    }
}

fn configure(stream: &BrokerSocket, is_blocking: bool) -> io::Result<()> {
    stream.tcp.set_nodelay(true)?;
    stream.tcp.set_nonblocking(!is_blocking)?;
    if is_blocking {
        stream.tcp.set_read_timeout(Some(READ_TIMEOUT))?;
    }
    Ok(())
}
