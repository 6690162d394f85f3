//! A connection with many requests in flight, and the one thread that serves all of them.
//!
//! A [`BlockingClient`] opens the connection and logs in. The pipeline then takes its socket over, and opens another one when that
//! fails. Responses come in the order of the requests, so a request that waits long needs a connection of its own.

#![expect(clippy::disallowed_types, reason = "driver: senders only try the lock, and never wait for it")]

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use highwater_shards::reactor::clock;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use super::access::why_unreachable;
use super::{ANSWER_BYTES_MAX, BlockingClient, BlockingStream, CLIENT_ID};
use crate::error::{ExitStatus, Failure};
use crate::kafka::api::{ApiKey, Call, decode_response, request_frame};

const READ_BYTES: usize = 64 << 10;

type ConnectedClient = BlockingClient<Box<dyn BlockingStream>>;
/// Opens a connection. It blocks, on a thread that ends when it is idle.
pub type ConnectFn = Arc<dyn Fn() -> Result<ConnectedClient, Failure> + Send + Sync>;

/// The thread on which connections and other tasks of a client run. It ends when this is dropped.
#[derive(Debug)]
pub struct ClientIoThread {
    handle: tokio::runtime::Handle,
    writes_inline: bool,
    _end: oneshot::Sender<()>,
}

impl ClientIoThread {
    /// With `writes_inline`, whoever sends on an idle connection writes to its socket, which saves waking this thread.
    pub fn start(writes_inline: bool) -> io::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder
            .enable_all()
            .thread_name("engine-dial")
            .thread_keep_alive(Duration::from_secs(1))
            .build()?;
        let (handle, (end, ended)) = (runtime.handle().clone(), oneshot::channel());
        std::thread::Builder::new().name("engine-client".into()).spawn(move || {
            // Nothing is ever sent.
            let _ = runtime.block_on(ended);
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, writes_inline, _end: end })
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.handle.spawn(task);
    }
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
        (self.3)(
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

/// The way to one node. Its connection is closed when the last clone is dropped and all requests are answered.
#[derive(Clone, Debug)]
pub struct PipelinedConnection {
    jobs: mpsc::UnboundedSender<Box<dyn ErasedRequest>>,
    shared: Weak<PipelineShared>,
}

impl PipelinedConnection {
    /// Connects at the first request. Without `io`, every request fails.
    pub fn new(io: Option<&ClientIoThread>, dial: ConnectFn) -> Self {
        let (jobs, queue) = mpsc::unbounded_channel();
        let shared = Arc::new(PipelineShared {
            writes_inline: io.is_some_and(|io| io.writes_inline),
            ..PipelineShared::default()
        });
        let pipelined = Self { jobs, shared: Arc::downgrade(&shared) };
        if let Some(io) = io {
            io.spawn(shared.run(dial, queue));
        }
        pipelined
    }

    /// Sends `request` in the newest of `versions` that the node has. `done` runs once, and must not block.
    pub fn send<C: Call + Send + 'static>(
        &self,
        versions: RangeInclusive<i16>,
        timeout: Duration,
        request: C,
        done: impl FnOnce(Result<C::Response, RequestFailure>) + Send + 'static,
    ) {
        let job: Box<dyn ErasedRequest> = Box::new(TypedRequest(request, versions, timeout, done));
        let left = match self.shared.upgrade() {
            Some(shared) => shared.try_send(job),
            None => Some(job),
        };
        if let Some(Err(refused)) = left.map(|job| self.jobs.send(job)) {
            refused.0.fail(lost("the client has no thread for its connections", false));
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
}

type ErasedRequestReceiver = mpsc::UnboundedReceiver<Box<dyn ErasedRequest>>;

/// What the senders share with the connection's task, which owns it.
#[derive(Default)]
struct PipelineShared {
    writes_inline: bool,
    connection: Mutex<Option<PipelineSocket>>,
    /// The jobs that wait for the task. No later one may overtake them.
    queued: AtomicUsize,
    /// Tells the task that a sender could not write all of its request.
    unflushed: Notify,
}

impl PipelineShared {
    /// Writes a request if the connection is idle. Otherwise counts it as queued, and returns it.
    fn try_send(&self, job: Box<dyn ErasedRequest>) -> Option<Box<dyn ErasedRequest>> {
        if self.writes_inline
            && let Ok(Some(connection)) = self.connection.try_lock().as_deref_mut()
            && connection.accepts_requests
            && connection.sent.is_empty()
            && self.queued.load(Ordering::SeqCst) == 0
            && let Ok(version) = connection.version(&*job)
        {
            connection.push(job, version);
            if connection.write().is_err() {
                self.unflushed.notify_one();
            }
            return None;
        }
        self.queued.fetch_add(1, Ordering::SeqCst);
        Some(job)
    }

    fn lock(&self) -> MutexGuard<'_, Option<PipelineSocket>> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, work: impl FnOnce(&mut PipelineSocket) -> T) -> T {
        work(self.lock().as_mut().expect("only the task takes the connection away"))
    }

    async fn run(self: Arc<Self>, dial: ConnectFn, mut jobs: ErasedRequestReceiver) {
        while let Some(first) = jobs.recv().await {
            let (dial, (.., timeout)) = (Arc::clone(&dial), first.api());
            let opened =
                match tokio::time::timeout(timeout, tokio::task::spawn_blocking(move || dial())).await {
                    Ok(Ok(opened)) => opened.map_err(|failure| RequestFailure { failure, was_sent: false }),
                    _ => Err(lost("the node does not answer a new connection in time", false)),
                };
            match opened.and_then(|client| {
                PipelineSocket::new(client).map_err(|error| lost(error.to_string(), false))
            }) {
                Ok((connection, socket)) => {
                    *self.lock() = Some(connection);
                    self.take(first);
                    let served = self.serve(&socket, &mut jobs).await;
                    let connection = self.lock().take();
                    if let (Err(error), Some(PipelineSocket { client, sent, .. })) = (served, connection) {
                        let why = lost(why_unreachable(&client.address, &error, ""), true);
                        sent.into_iter().for_each(|sent| sent.job.fail(why.clone()));
                    }
                }
                Err(why) => {
                    let waiting: Vec<_> = std::iter::from_fn(|| jobs.try_recv().ok()).collect();
                    self.queued.fetch_sub(1 + waiting.len(), Ordering::SeqCst);
                    std::iter::once(first).chain(waiting).for_each(|job| job.fail(why.clone()));
                }
            }
        }
    }

    fn take(&self, job: Box<dyn ErasedRequest>) {
        self.with(|connection| match connection.version(&*job) {
            Ok(version) => connection.push(job, version),
            Err(failure) => job.fail(RequestFailure { failure, was_sent: false }),
        });
        self.queued.fetch_sub(1, Ordering::SeqCst);
    }

    /// Returns when the last sender is dropped, or when the login has to be renewed, which a new connection does.
    async fn serve(&self, socket: &TcpStream, jobs: &mut ErasedRequestReceiver) -> io::Result<()> {
        // One timer serves all requests, and is set again only when it has fired.
        let mut timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            let accepts_requests = self.with(|connection| connection.accepts_requests);
            while accepts_requests && let Ok(job) = jobs.try_recv() {
                self.take(job);
            }
            let interest = match unless_blocked(self.with(PipelineSocket::write))? {
                Some(()) => Interest::READABLE,
                None => Interest::READABLE | Interest::WRITABLE,
            };
            if !accepts_requests && self.with(|connection| connection.sent.is_empty()) {
                return Ok(());
            }
            tokio::select! {
                biased;
                ready = socket.ready(interest) => {
                    ready?;
                    // This clears the readiness, before the stream is tried.
                    unless_blocked::<()>(socket.try_io(interest, || Err(ErrorKind::WouldBlock.into())))?;
                    unless_blocked(self.with(PipelineSocket::write))?;
                    // The lock is free during an answer, for the next request of whoever it wakes.
                    while let Some((sent, frame)) = unless_blocked(self.with(PipelineSocket::read))? {
                        sent.job.answer((sent.version, sent.correlation), &frame).then_some(()).ok_or_else(malformed)?;
                    }
                }
                () = &mut timer => timer.as_mut().reset(self.with(PipelineSocket::on_timer)?),
                () = self.unflushed.notified() => {}
                job = jobs.recv(), if accepts_requests => match job {
                    Some(job) => self.take(job),
                    None => self.with(|connection| connection.accepts_requests = false),
                },
            }
        }
    }
}

struct InFlightRequest {
    job: Box<dyn ErasedRequest>,
    version: i16,
    correlation: i32,
    deadline: Instant,
}

struct PipelineSocket {
    client: ConnectedClient,
    /// Whether it takes further requests.
    accepts_requests: bool,
    unwritten: BytesMut,
    unread: BytesMut,
    buffer: Vec<u8>,
    sent: VecDeque<InFlightRequest>,
}

impl PipelineSocket {
    /// Also returns a socket that only tells when the client's stream is ready, which works for a Unix socket too.
    fn new(mut client: ConnectedClient) -> io::Result<(Self, TcpStream)> {
        let socket = std::net::TcpStream::from(client.socket.take().ok_or(ErrorKind::NotConnected)?);
        socket.set_nonblocking(true)?;
        let (unwritten, unread, sent) = Default::default();
        let connection =
            Self { client, accepts_requests: true, unwritten, unread, buffer: vec![0; READ_BYTES], sent };
        Ok((connection, TcpStream::from_std(socket)?))
    }

    fn version(&self, job: &dyn ErasedRequest) -> Result<i16, Failure> {
        let (api, versions, _) = job.api();
        Ok(self.client.version(api, *versions.start())?.min(*versions.end()))
    }

    fn push(&mut self, job: Box<dyn ErasedRequest>, version: i16) {
        self.client.correlation = self.client.correlation.wrapping_add(1);
        let (correlation, (.., timeout)) = (self.client.correlation, job.api());
        self.unwritten.extend_from_slice(&job.encode(version, correlation));
        self.sent.push_back(InFlightRequest {
            job,
            version,
            correlation,
            deadline: Instant::now() + timeout,
        });
    }

    /// Returns when to look at the time again.
    fn on_timer(&mut self) -> io::Result<Instant> {
        let (now, deadline) = (Instant::now(), self.sent.front().map(|sent| sent.deadline));
        if deadline.is_some_and(|deadline| deadline <= now) {
            return Err(ErrorKind::TimedOut.into());
        }
        self.accepts_requests &= self.client.renewal.as_ref().is_none_or(|(at, _)| clock::now() < *at);
        Ok(deadline.into_iter().fold(now + Duration::from_millis(250), Instant::min))
    }

    fn write(&mut self) -> io::Result<()> {
        while !self.unwritten.is_empty() {
            match self.client.stream.write(&self.unwritten)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                written => self.unwritten.advance(written),
            }
        }
        self.client.stream.flush()
    }

    /// Returns the next response, with its request.
    fn read(&mut self) -> io::Result<(InFlightRequest, Bytes)> {
        loop {
            if let Some(len) = self.unread.first_chunk().map(|len| u32::from_be_bytes(*len) as usize) {
                if len > ANSWER_BYTES_MAX {
                    return Err(io::Error::other(format!("a response of {len} bytes is too large")));
                }
                if self.unread.len() >= 4 + len {
                    let frame = self.unread.split_to(4 + len).freeze().slice(4..);
                    return Ok((self.sent.pop_front().ok_or_else(malformed)?, frame));
                }
            }
            match self.client.stream.read(&mut self.buffer)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                read => self.unread.extend_from_slice(&self.buffer[..read]),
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
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::kafka::messages::api_versions::ApiVersion;
    use crate::kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

    const LAST: i32 = 999;

    /// Answers each request with its place on the connection as the throttle time, and hangs up on the last.
    fn count_requests(mut stream: UnixStream) -> io::Result<()> {
        for place in 0..=LAST {
            let mut len = [0; 4];
            stream.read_exact(&mut len)?;
            let mut frame = vec![0; u32::from_be_bytes(len) as usize];
            stream.read_exact(&mut frame)?;
            if place < LAST {
                stream.write_all(&[&[0, 0, 0, 12], &frame[4..8], &[0; 4], &place.to_be_bytes()].concat())?;
            }
        }
        Ok(())
    }

    fn dial() -> ConnectedClient {
        let (own, other) = UnixStream::pair().unwrap();
        std::thread::spawn(move || count_requests(other));
        let mut client =
            ConnectedClient::new(Box::new(own.try_clone().unwrap()), "a node").on(Some(own.into()));
        client.versions =
            vec![ApiVersion { api_key: ApiKey::Produce.wire(), min_version: 3, max_version: 3 }];
        client
    }

    #[tokio::test]
    async fn requests_keep_their_order_whoever_writes_them_and_a_lost_connection_is_replaced() {
        for writes_inline in [false, true] {
            let io = ClientIoThread::start(writes_inline).unwrap();
            let pipelined = PipelinedConnection::new(Some(&io), Arc::new(|| Ok(dial())));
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
