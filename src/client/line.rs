//! A connection with many requests in flight, and the one thread that serves all of them.
//!
//! A [`Client`] opens the connection and logs in. The line then takes its socket over, and opens another one when that
//! fails. Responses come in the order of the requests, so a request that waits long needs a line of its own.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use highwater_shards::reactor::clock;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::access::why_unreachable;
use super::{ANSWER_BYTES_MAX, CLIENT_ID, Client, Transport};
use crate::error::{ExitStatus, Failure};
use crate::kafka::api::{ApiKey, Call, decode_response, request_frame};

const READ_BYTES: usize = 64 << 10;

type Open = Client<Box<dyn Transport>>;
/// Opens a connection. It blocks, on a thread that ends when it is idle.
pub type Dial = Arc<dyn Fn() -> Result<Open, Failure> + Send + Sync>;

/// The thread on which lines and other tasks of a client run. It ends when this is dropped.
#[derive(Debug)]
pub struct Io {
    handle: tokio::runtime::Handle,
    _end: oneshot::Sender<()>,
}

impl Io {
    pub fn start() -> io::Result<Self> {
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
        Ok(Self { handle, _end: end })
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.handle.spawn(task);
    }
}

/// Why a request has no response.
#[derive(Clone, Debug)]
pub struct Unanswered {
    pub failure: Failure,
    /// Whether the node may have got the request.
    pub was_sent: bool,
}

/// A request without its type.
trait Job: Send {
    fn api(&self) -> (ApiKey, RangeInclusive<i16>, Duration);
    fn encode(&self, version: i16, correlation: i32) -> Bytes;
    /// Returns `false` if the frame is not the response to this request.
    fn answer(self: Box<Self>, sent: (i16, i32), frame: &Bytes) -> bool;
    fn fail(self: Box<Self>, why: Unanswered);
}

struct Typed<C, F>(C, RangeInclusive<i16>, Duration, F);

impl<C: Call + Send, F: FnOnce(Result<C::Response, Unanswered>) + Send> Job for Typed<C, F> {
    fn api(&self) -> (ApiKey, RangeInclusive<i16>, Duration) {
        (C::API, self.1.clone(), self.2)
    }

    fn encode(&self, version: i16, correlation: i32) -> Bytes {
        request_frame(version, correlation, CLIENT_ID, &self.0)
    }

    fn answer(self: Box<Self>, (version, correlation): (i16, i32), frame: &Bytes) -> bool {
        let response = decode_response::<C>(version, frame).ok().filter(|(told, _)| *told == correlation);
        let is_sound = response.is_some();
        (self.3)(
            response
                .map(|(_, response)| response)
                .ok_or_else(|| lost("a node's response cannot be read", true)),
        );
        is_sound
    }

    fn fail(self: Box<Self>, why: Unanswered) {
        (self.3)(Err(why));
    }
}

fn lost(why: impl Into<String>, was_sent: bool) -> Unanswered {
    Unanswered { failure: Failure::new(ExitStatus::Unreachable, why), was_sent }
}

/// The way to one node. Its connection is closed when the last clone is dropped and all requests are answered.
#[derive(Clone, Debug)]
pub struct Line(mpsc::UnboundedSender<Box<dyn Job>>);

impl Line {
    /// Connects at the first request. Without `io`, every request fails.
    pub fn new(io: Option<&Io>, dial: Dial) -> Self {
        let (sender, jobs) = mpsc::unbounded_channel();
        io.into_iter().zip([jobs]).for_each(|(io, jobs)| io.spawn(run(Arc::clone(&dial), jobs)));
        Self(sender)
    }

    /// Sends `request` in the newest of `versions` that the node has. `done` runs once, and must not block.
    pub fn send<C: Call + Send + 'static>(
        &self,
        versions: RangeInclusive<i16>,
        timeout: Duration,
        request: C,
        done: impl FnOnce(Result<C::Response, Unanswered>) + Send + 'static,
    ) {
        if let Err(refused) = self.0.send(Box::new(Typed(request, versions, timeout, done))) {
            refused.0.fail(lost("the client has no thread for its connections", false));
        }
    }

    /// Like [`Self::send`], for who awaits the response.
    pub fn call<C: Call<Response: Send> + Send + 'static>(
        &self,
        versions: RangeInclusive<i16>,
        timeout: Duration,
        request: C,
    ) -> impl Future<Output = Result<C::Response, Unanswered>> + Send + use<C> {
        let (done, response) = oneshot::channel();
        self.send(versions, timeout, request, |response| _ = done.send(response));
        async { response.await.unwrap_or_else(|_| Err(lost("the client has stopped", true))) }
    }
}

type Jobs = mpsc::UnboundedReceiver<Box<dyn Job>>;

async fn run(dial: Dial, mut jobs: Jobs) {
    while let Some(first) = jobs.recv().await {
        let (dial, (.., timeout)) = (Arc::clone(&dial), first.api());
        let opened = match tokio::time::timeout(timeout, tokio::task::spawn_blocking(move || dial())).await {
            Ok(Ok(opened)) => opened.map_err(|failure| Unanswered { failure, was_sent: false }),
            _ => Err(lost("the node does not answer a new connection in time", false)),
        };
        match opened
            .and_then(|client| Connection::new(client).map_err(|error| lost(error.to_string(), false)))
        {
            Ok(mut connection) => {
                connection.take(first);
                if let Err(error) = connection.serve(&mut jobs).await {
                    let why = lost(why_unreachable(&connection.client.address, &error, ""), true);
                    connection.sent.drain(..).for_each(|sent| sent.job.fail(why.clone()));
                }
            }
            Err(why) => {
                let waiting: Vec<_> = std::iter::from_fn(|| jobs.try_recv().ok()).collect();
                std::iter::once(first).chain(waiting).for_each(|job| job.fail(why.clone()));
            }
        }
    }
}

struct Sent {
    job: Box<dyn Job>,
    version: i16,
    correlation: i32,
    deadline: Instant,
}

struct Connection {
    client: Open,
    /// Only tells when the client's stream is ready, which works for a Unix socket too.
    socket: TcpStream,
    unwritten: BytesMut,
    /// Whether TLS may hold bytes that the socket has not taken.
    is_unflushed: bool,
    unread: BytesMut,
    buffer: Vec<u8>,
    sent: VecDeque<Sent>,
}

impl Connection {
    fn new(mut client: Open) -> io::Result<Self> {
        let socket = std::net::TcpStream::from(client.socket.take().ok_or(ErrorKind::NotConnected)?);
        socket.set_nonblocking(true)?;
        let (unwritten, unread, sent) = Default::default();
        let (socket, buffer) = (TcpStream::from_std(socket)?, vec![0; READ_BYTES]);
        Ok(Self { client, socket, unwritten, is_unflushed: false, unread, buffer, sent })
    }

    fn take(&mut self, job: Box<dyn Job>) {
        let (api, versions, timeout) = job.api();
        match self.client.version(api, *versions.start()) {
            Ok(version) => {
                self.client.correlation = self.client.correlation.wrapping_add(1);
                let (version, correlation) = (version.min(*versions.end()), self.client.correlation);
                self.unwritten.extend_from_slice(&job.encode(version, correlation));
                self.is_unflushed = true;
                self.sent.push_back(Sent { job, version, correlation, deadline: Instant::now() + timeout });
            }
            Err(failure) => job.fail(Unanswered { failure, was_sent: false }),
        }
    }

    /// Returns when the line is dropped, or when the login has to be renewed, which a new connection does.
    async fn serve(&mut self, jobs: &mut Jobs) -> io::Result<()> {
        let mut takes = true;
        // One timer serves all requests, and is set again only when it has fired.
        let mut alarm = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            while takes && let Ok(job) = jobs.try_recv() {
                self.take(job);
            }
            until_blocked(self.write())?;
            if !takes && self.sent.is_empty() {
                return Ok(());
            }
            let interest =
                if self.is_unflushed { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
            tokio::select! {
                biased;
                ready = self.socket.ready(interest) => {
                    ready?;
                    // This clears the readiness, before the stream is tried.
                    until_blocked(self.socket.try_io(interest, || Err(ErrorKind::WouldBlock.into())))?;
                    until_blocked(self.write())?;
                    until_blocked(self.read())?;
                }
                () = &mut alarm => {
                    let (now, deadline) = (Instant::now(), self.sent.front().map(|sent| sent.deadline));
                    if deadline.is_some_and(|deadline| deadline <= now) {
                        return Err(ErrorKind::TimedOut.into());
                    }
                    takes &= self.client.renewal.as_ref().is_none_or(|(at, _)| clock::now() < *at);
                    alarm.as_mut().reset(deadline.into_iter().fold(now + Duration::from_millis(250), Instant::min));
                }
                job = jobs.recv(), if takes => match job {
                    Some(job) => self.take(job),
                    None => takes = false,
                },
            }
        }
    }

    fn write(&mut self) -> io::Result<()> {
        while !self.unwritten.is_empty() {
            match self.client.stream.write(&self.unwritten)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                written => self.unwritten.advance(written),
            }
        }
        self.client.stream.flush()?;
        self.is_unflushed = false;
        Ok(())
    }

    fn read(&mut self) -> io::Result<()> {
        let malformed = || io::Error::other("it does not speak Kafka's protocol");
        loop {
            match self.client.stream.read(&mut self.buffer)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                read => self.unread.extend_from_slice(&self.buffer[..read]),
            }
            while let Some(len) = self.unread.first_chunk().map(|len| u32::from_be_bytes(*len) as usize) {
                if len > ANSWER_BYTES_MAX {
                    return Err(io::Error::other(format!("a response of {len} bytes is too large")));
                }
                if self.unread.len() < 4 + len {
                    break;
                }
                let frame = self.unread.split_to(4 + len).freeze().slice(4..);
                let Sent { job, version, correlation, .. } = self.sent.pop_front().ok_or_else(malformed)?;
                job.answer((version, correlation), &frame).then_some(()).ok_or_else(malformed)?;
            }
        }
    }
}

fn until_blocked(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(()) } else { Err(error) })
}
