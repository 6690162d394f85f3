//! A connection with many requests in flight. It owns their correlation and deadlines, and dials again after a failure.
//!
//! Responses come in the order of the requests, so a request that waits long needs a connection of its own.

#![expect(clippy::disallowed_types, reason = "driver: senders only try the lock, and never wait for it")]

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use highwater_shards::time::Instant;
use tokio::sync::{Notify, mpsc, oneshot};

use super::timer::{Sleep, Timer};
use super::world::{Wire, World};
use crate::client::{ANSWER_BYTES_MAX, CLIENT_ID};
use crate::error::{ExitStatus, Failure};
use crate::kafka::api::{ApiKey, Call, decode_response, request_frame};

const READ_BYTES: usize = 64 << 10;
/// How often a connection looks at the time. A request is overdue when it has waited that long.
const TICK: Duration = Duration::from_millis(250);

/// Opens a connection.
pub type Dial = Box<dyn Fn() -> BoxFuture<'static, Result<Box<dyn Wire>, Failure>> + Send + Sync>;

/// How connections differ.
#[derive(Clone, Default)]
pub struct ConnectionOptions {
    /// Whoever sends on an idle connection writes to its socket, which saves waking a thread. This is only for connections
    /// whose senders no shard waits for.
    pub writes_inline: bool,
    /// Is notified while a request is overdue, since its node may have been replaced.
    pub overdue: Option<Arc<Notify>>,
}

/// Why a request has no response.
#[derive(Clone, Debug)]
pub struct RequestFailure {
    pub failure: Failure,
    /// Whether the node may have got the request.
    pub was_sent: bool,
}

/// A request without its type.
trait ErasedRequest: Send {
    fn api(&self) -> (ApiKey, RangeInclusive<i16>, Duration);
    fn encode(&self, version: i16, correlation: i32) -> Bytes;
    /// Returns `false` if the frame is not the response to this request.
    fn answer(self: Box<Self>, sent: (i16, i32), frame: &Bytes) -> bool;
    fn fail(self: Box<Self>, why: RequestFailure);
}

struct TypedRequest<C, F>(C, RangeInclusive<i16>, Duration, F);

impl<C: Call + Send, F: FnOnce(Result<C::Response, RequestFailure>) + Send> ErasedRequest
    for TypedRequest<C, F>
{
    fn api(&self) -> (ApiKey, RangeInclusive<i16>, Duration) {
        (C::API, self.1.clone(), self.2)
    }

    fn encode(&self, version: i16, correlation: i32) -> Bytes {
        request_frame(version, correlation, CLIENT_ID, &self.0)
    }

    fn answer(self: Box<Self>, (version, correlation): (i16, i32), frame: &Bytes) -> bool {
        let response =
            decode_response::<C>(version, frame).ok().filter(|(received, _)| *received == correlation);
        let is_sound = response.is_some();
        let Self(request, _, _, done) = *self;
        // A producer fills the memory of an answered batch again, if nothing else refers to it.
        drop(request);
        done(
            response
                .map(|(_, response)| response)
                .ok_or_else(|| lost("a node's response cannot be read", true)),
        );
        is_sound
    }

    fn fail(self: Box<Self>, why: RequestFailure) {
        (self.3)(Err(why));
    }
}

fn lost(why: impl Into<String>, was_sent: bool) -> RequestFailure {
    RequestFailure { failure: Failure::new(ExitStatus::Unreachable, why), was_sent }
}

enum Job {
    Send(Box<dyn ErasedRequest>),
    /// A sender could not write all of its request.
    Flush,
    Pause(Duration),
    Abort,
}

/// The way to one node. Its connection is closed when the last clone is dropped and all requests are answered.
#[derive(Clone)]
pub struct PipelinedConnection {
    jobs: mpsc::UnboundedSender<Job>,
    shared: Arc<Shared>,
}

impl PipelinedConnection {
    /// Dials at the first request.
    pub fn new(world: &Arc<dyn World>, options: ConnectionOptions, dial: Dial) -> Self {
        let (jobs, queue) = mpsc::unbounded_channel();
        let (socket, queued, is_open, paused_until_ns) = Default::default();
        let shared =
            Arc::new(Shared { world: Arc::clone(world), options, socket, queued, is_open, paused_until_ns });
        let connection = Self { jobs, shared: Arc::clone(&shared) };
        let task = ConnectionTask {
            shared,
            jobs: queue,
            waiting: VecDeque::new(),
            is_dropped: false,
            paused_until: Instant::ZERO,
        };
        world.spawn(Box::pin(task.run(dial)));
        connection
    }

    /// Sends `request` in the newest of `versions` that the node has. `done` runs once, later, and must not block.
    pub fn send<C: Call + Send + 'static>(
        &self,
        versions: RangeInclusive<i16>,
        timeout: Duration,
        request: C,
        done: impl FnOnce(Result<C::Response, RequestFailure>) + Send + 'static,
    ) {
        self.send_erased(Box::new(TypedRequest(request, versions, timeout, done)));
    }

    fn send_erased(&self, request: Box<dyn ErasedRequest>) {
        if let Some(Err(mpsc::error::SendError(Job::Send(request)))) =
            self.shared.try_send(request).map(|job| self.jobs.send(job))
        {
            let fail = move || request.fail(lost("the client has no thread for its connections", false));
            Timer::after(&self.shared.world, TICK, fail).detach();
        }
    }

    /// Like [`Self::send`], for who awaits the response.
    pub fn call<C: Call<Response: Send> + Send + 'static>(
        &self,
        versions: RangeInclusive<i16>,
        timeout: Duration,
        request: C,
    ) -> impl Future<Output = Result<C::Response, RequestFailure>> + Send + use<C> {
        let (done, response) = oneshot::channel();
        self.send(versions, timeout, request, |response| _ = done.send(response));
        async { response.await.unwrap_or_else(|_| Err(lost("the client has stopped", true))) }
    }

    /// Fails the requests so far, and closes the socket. The next request dials again.
    pub fn abort(&self) {
        self.shared.queued.fetch_add(1, Ordering::SeqCst);
        // Without the task there is no request.
        let _ = self.jobs.send(Job::Abort);
    }

    /// Whether `other` is a clone of this.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    pub fn is_open(&self) -> bool {
        self.shared.is_open.load(Ordering::Relaxed)
    }

    pub fn is_paused(&self, now: Instant) -> bool {
        now.as_nanos() < self.shared.paused_until_ns.load(Ordering::Relaxed)
    }

    /// Notes that the node reads nothing for a time, because of a quota. That time counts against no request.
    pub fn pause(&self, time: Duration) {
        if !time.is_zero() {
            self.shared.paused_until_ns.store((self.shared.world.now() + time).as_nanos(), Ordering::Relaxed);
            // Without the task there is no request.
            let _ = self.jobs.send(Job::Pause(time));
        }
    }
}

/// What the senders share with the connection's task.
struct Shared {
    world: Arc<dyn World>,
    options: ConnectionOptions,
    socket: Mutex<Option<Socket>>,
    /// The requests and aborts that wait for the task. No later request may overtake them.
    queued: AtomicUsize,
    is_open: AtomicBool,
    paused_until_ns: AtomicU64,
}

impl Shared {
    /// Writes a request if the connection is idle. Returns what is left for the task.
    fn try_send(&self, request: Box<dyn ErasedRequest>) -> Option<Job> {
        if self.options.writes_inline
            && let Ok(Some(socket)) = self.socket.try_lock().as_deref_mut()
            && socket.takes_inline_requests
            && socket.sent.is_empty()
            && self.queued.load(Ordering::SeqCst) == 0
            && let Ok(version) = socket.version(&*request)
        {
            socket.push(request, version, self.world.now());
            return socket.write().is_err().then_some(Job::Flush);
        }
        self.queued.fetch_add(1, Ordering::SeqCst);
        Some(Job::Send(request))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Socket>> {
        self.socket.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, work: impl FnOnce(&mut Socket) -> T) -> T {
        work(self.lock().as_mut().expect("only the task takes the socket away"))
    }

    fn on_overdue(&self) {
        self.options.overdue.iter().for_each(|overdue| overdue.notify_one());
    }
}

struct ConnectionTask {
    shared: Arc<Shared>,
    jobs: mpsc::UnboundedReceiver<Job>,
    /// The requests that no socket has taken yet.
    waiting: VecDeque<Box<dyn ErasedRequest>>,
    is_dropped: bool,
    paused_until: Instant,
}

impl ConnectionTask {
    async fn run(mut self, dial: Dial) {
        while poll_fn(|cx| self.poll_request(cx)).await {
            let Some(wire) = self.open(&dial).await else { continue };
            *self.shared.lock() = Some(Socket::new(wire));
            self.shared.is_open.store(true, Ordering::Relaxed);
            let (mut tick, mut is_expiring) = (Sleep::new(&self.shared.world, TICK), false);
            let served = poll_fn(|cx| self.poll_serve(cx, &mut tick, &mut is_expiring)).await;
            self.shared.is_open.store(false, Ordering::Relaxed);
            let socket = self.shared.lock().take();
            if let (Err(error), Some(Socket { wire, sent, .. })) = (served, socket) {
                let why = lost(wire.explain(&error), true);
                sent.into_iter().for_each(|sent| sent.request.fail(why.clone()));
            }
        }
    }

    /// Takes the senders' jobs, up to an abort. Returns whether there was one.
    fn take_jobs(&mut self, cx: &mut Context<'_>) -> bool {
        while !self.is_dropped
            && let Poll::Ready(job) = self.jobs.poll_recv(cx)
        {
            match job {
                Some(Job::Send(request)) => self.waiting.push_back(request),
                Some(Job::Flush) => {}
                Some(Job::Pause(time)) => {
                    self.paused_until = self.shared.world.now() + time;
                    if let Some(socket) = self.shared.lock().as_mut() {
                        socket.takes_inline_requests = false;
                        socket
                            .sent
                            .iter_mut()
                            .for_each(|sent| sent.since = sent.since.max(self.paused_until));
                    }
                }
                Some(Job::Abort) => {
                    self.shared.lock().iter_mut().for_each(|socket| socket.takes_inline_requests = false);
                    self.shared.queued.fetch_sub(1, Ordering::SeqCst);
                    self.fail_waiting(&lost("another node has taken this one's place", false));
                    return true;
                }
                None => self.is_dropped = true,
            }
        }
        false
    }

    fn fail_waiting(&mut self, why: &RequestFailure) {
        self.shared.queued.fetch_sub(self.waiting.len(), Ordering::SeqCst);
        self.waiting.drain(..).for_each(|request| request.fail(why.clone()));
    }

    /// Is ready with `true` when a request waits, and with `false` when none will come.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        while self.take_jobs(cx) {}
        if self.waiting.is_empty() && !self.is_dropped {
            Poll::Pending
        } else {
            Poll::Ready(!self.waiting.is_empty())
        }
    }

    /// Dials for as long as the first request may take. Without success, all waiting requests have failed.
    async fn open(&mut self, dial: &Dial) -> Option<Box<dyn Wire>> {
        let world = Arc::clone(&self.shared.world);
        let (mut opening, mut tick) = (dial(), Sleep::new(&world, TICK));
        let mut timeout = Sleep::new(&world, self.waiting.front()?.api().2);
        poll_fn(|cx| {
            if self.take_jobs(cx) {
                return Poll::Ready(None);
            }
            while tick.poll_unpin(cx).is_ready() {
                self.shared.on_overdue();
                tick = Sleep::new(&world, TICK);
            }
            let why = match opening.poll_unpin(cx) {
                Poll::Ready(Ok(wire)) => return Poll::Ready(Some(wire)),
                Poll::Ready(Err(failure)) => RequestFailure { failure, was_sent: false },
                Poll::Pending if timeout.poll_unpin(cx).is_pending() => return Poll::Pending,
                Poll::Pending => lost("the node does not answer a new connection in time", false),
            };
            self.fail_waiting(&why);
            Poll::Ready(None)
        })
        .await
    }

    /// Is ready when the last sender is dropped, or when the login has to be renewed, which a new connection does.
    fn poll_serve(
        &mut self,
        cx: &mut Context<'_>,
        tick: &mut Sleep,
        is_expiring: &mut bool,
    ) -> Poll<io::Result<()>> {
        loop {
            if self.take_jobs(cx) {
                return Poll::Ready(Err(io::Error::other("another node has taken its place")));
            }
            while tick.poll_unpin(cx).is_ready() {
                *is_expiring |= self.shared.with(|socket| socket.wire.is_expiring());
                *tick = Sleep::new(&self.shared.world, self.on_tick(*is_expiring)?);
            }
            if !*is_expiring {
                self.push_waiting();
            }
            let wants_to_write = unless_blocked(self.shared.with(Socket::write))?.is_none();
            if (*is_expiring || self.is_dropped) && self.shared.with(|socket| socket.sent.is_empty()) {
                return Poll::Ready(Ok(()));
            }
            std::task::ready!(self.shared.with(|socket| socket.wire.poll_ready(cx, wants_to_write)))?;
            // The lock is free during an answer, for the next request of whoever it wakes.
            while let Some((sent, frame)) = unless_blocked(self.shared.with(Socket::read))? {
                sent.request
                    .answer((sent.version, sent.correlation), &frame)
                    .then_some(())
                    .ok_or_else(malformed)?;
            }
        }
    }

    fn push_waiting(&mut self) {
        while let Some(request) = self.waiting.pop_front() {
            let since = self.shared.world.now().max(self.paused_until);
            match self.shared.with(|socket| socket.version(&*request)) {
                Ok(version) => self.shared.with(|socket| socket.push(request, version, since)),
                Err(failure) => request.fail(RequestFailure { failure, was_sent: false }),
            }
            self.shared.queued.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Fails if a request has waited too long. Returns when to look at the time again.
    fn on_tick(&self, is_expiring: bool) -> io::Result<Duration> {
        let now = self.shared.world.now();
        let (deadline, is_overdue) = self.shared.with(|socket| {
            socket.takes_inline_requests = !is_expiring && self.paused_until <= now;
            let deadlines = socket.sent.iter().map(|sent| sent.since + sent.request.api().2);
            (
                deadlines.fold(now + TICK, Instant::min),
                socket.sent.front().is_some_and(|sent| sent.since + TICK <= now),
            )
        });
        if is_overdue {
            self.shared.on_overdue();
        }
        if deadline <= now { Err(ErrorKind::TimedOut.into()) } else { Ok(deadline - now) }
    }
}

struct SentRequest {
    request: Box<dyn ErasedRequest>,
    version: i16,
    correlation: i32,
    /// When its timeout begins.
    since: Instant,
}

struct Socket {
    wire: Box<dyn Wire>,
    takes_inline_requests: bool,
    correlation: i32,
    unwritten: BytesMut,
    unread: BytesMut,
    buffer: Vec<u8>,
    sent: VecDeque<SentRequest>,
}

impl Socket {
    fn new(wire: Box<dyn Wire>) -> Self {
        let (unwritten, unread, sent) = Default::default();
        Self {
            wire,
            takes_inline_requests: true,
            correlation: 0,
            unwritten,
            unread,
            buffer: vec![0; READ_BYTES],
            sent,
        }
    }

    fn version(&self, request: &dyn ErasedRequest) -> Result<i16, Failure> {
        let (api, versions, _) = request.api();
        Ok(self.wire.version(api, *versions.start())?.min(*versions.end()))
    }

    fn push(&mut self, request: Box<dyn ErasedRequest>, version: i16, since: Instant) {
        self.correlation = self.correlation.wrapping_add(1);
        let frame = request.encode(version, self.correlation);
        if self.unwritten.is_empty() {
            self.unwritten = frame.into();
        } else {
            self.unwritten.extend_from_slice(&frame);
        }
        self.sent.push_back(SentRequest { request, version, correlation: self.correlation, since });
    }

    fn write(&mut self) -> io::Result<()> {
        while !self.unwritten.is_empty() {
            match self.wire.write(&self.unwritten)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                written => self.unwritten.advance(written),
            }
        }
        self.wire.flush()
    }

    /// Returns the next response, with its request.
    fn read(&mut self) -> io::Result<(SentRequest, Bytes)> {
        loop {
            if let Some(len) = self.unread.first_chunk().map(|len| u32::from_be_bytes(*len) as usize) {
                if len > ANSWER_BYTES_MAX {
                    return Err(io::Error::other(format!("a response of {len} bytes is too large")));
                }
                if self.unread.len() >= 4 + len {
                    let frame = self.unread.split_to(4 + len).freeze().slice(4..);
                    return Ok((self.sent.pop_front().ok_or_else(malformed)?, frame));
                }
                self.unread.reserve(4 + len - self.unread.len());
            }
            match self.wire.read(&mut self.buffer)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                read => {
                    // Small responses share a block, so that a consumer seldom frees this thread's memory.
                    if !self.unread.try_reclaim(read) {
                        self.unread.reserve(READ_BYTES);
                    }
                    self.unread.extend_from_slice(&self.buffer[..read]);
                }
            }
        }
    }
}

fn malformed() -> io::Error {
    io::Error::other("it does not speak Kafka's protocol")
}

fn unless_blocked<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    outcome
        .map(Some)
        .or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(None) } else { Err(error) })
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a thread stands in for the node")]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
    use crate::process::Process;
    use crate::world::Peer;

    const LAST: i32 = 999;

    /// Answers each request with its place on the connection as the throttle time, and hangs up on the last.
    fn count_requests(mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        for place in -1..=LAST {
            let mut len = [0; 4];
            stream.read_exact(&mut len)?;
            let mut frame = vec![0; u32::from_be_bytes(len) as usize];
            stream.read_exact(&mut frame)?;
            if place < 0 {
                let only_produce_3 = [0, 0, 0, 0, 0, 1, 0, 0, 0, 3, 0, 3];
                stream.write_all(&[&[0, 0, 0, 16], &frame[4..8], &only_produce_3].concat())?;
            } else if place < LAST {
                stream.write_all(&[&[0, 0, 0, 12], &frame[4..8], &[0; 4], &place.to_be_bytes()].concat())?;
            }
        }
        Ok(())
    }

    fn connect(writes_inline: bool, serve: fn(TcpStream) -> io::Result<()>) -> PipelinedConnection {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = Peer::Address(listener.local_addr().unwrap().to_string());
        std::thread::spawn(move || listener.incoming().take(2).for_each(|stream| _ = serve(stream.unwrap())));
        let world: Arc<dyn World> =
            Arc::new(Process::without_node(Default::default(), Default::default()).unwrap());
        let (options, own) = (ConnectionOptions { writes_inline, overdue: None }, Arc::clone(&world));
        PipelinedConnection::new(&world, options, Box::new(move || own.dial(peer.clone())))
    }

    #[tokio::test]
    async fn an_abort_fails_a_request_that_waits_for_a_silent_node() {
        let connection = connect(false, |mut stream| io::copy(&mut stream, &mut io::sink()).map(drop));
        let response = connection.call(3..=3, Duration::from_secs(600), ProduceRequest::default());
        connection.abort();
        assert!(response.await.unwrap_err().failure.message.contains("another node"));
    }

    #[tokio::test]
    async fn requests_keep_their_order_whoever_writes_them_and_a_lost_connection_is_replaced() {
        for writes_inline in [false, true] {
            let pipelined = connect(writes_inline, count_requests);
            let send = |place: i32| {
                // Some are too large for the socket's buffer.
                let records = Some(vec![0; if place % 100 == 0 { 4 << 20 } else { 1 }].into());
                let partition_data = vec![PartitionProduceData { index: 0, records }];
                let topic_data = vec![TopicProduceData { partition_data, ..Default::default() }];
                pipelined.call(
                    3..=3,
                    Duration::from_secs(600),
                    ProduceRequest { topic_data, ..Default::default() },
                )
            };
            for first in (0..LAST).step_by(3) {
                for (place, response) in (first..).zip([first, first + 1, first + 2].map(send)) {
                    assert_eq!(response.await.unwrap().throttle_time_ms, place);
                }
            }
            assert!(send(LAST).await.unwrap_err().was_sent);
            assert_eq!(send(0).await.unwrap().throttle_time_ms, 0);
        }
    }
}
