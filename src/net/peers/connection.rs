//! One authenticated connection over any byte stream. Its reader reassembles frames into messages, and its writer sends
//! the content of the outbox. The client end and the server end each supply their own [`MessageHandler`].
//!
//! This module runs on the control core's thread. It lets other tasks run after each large read or write.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::channel::RpcChannel;
use crate::auth::session::FrameKey;
use crate::frame::{
    self, Assembler, FRAME_MAX, FrameType, RpcFrameError, RpcFrameHeader, RpcMessage, VerifiedFrame,
};
use crate::outbox::RpcOutbox;
use crate::stats::{PeerCounters, add};

/// Initial size of the reader's buffer, in bytes. It grows when a frame needs more.
const BUFFER_MIN: usize = 8 * 1024;
/// After a read or write of at least this many bytes, the task yields.
const YIELD_AFTER_BYTES: usize = FRAME_MAX / 2;

/// The outbox of one end of a connection, and the signal that wakes its writer.
pub(super) struct SendPipe {
    pub outbox: RefCell<RpcOutbox>,
    pub wakeup: Notify,
    /// Set when the outbox has no room for a response because the peer is not reading. The connection then ends.
    pub overrun: Cell<bool>,
}

impl SendPipe {
    pub fn new(bytes_max: [usize; 3]) -> Self {
        Self {
            outbox: RefCell::new(RpcOutbox::new(bytes_max)),
            wakeup: Notify::new(),
            overrun: Cell::new(false),
        }
    }
}

/// Handles the messages that the other end of a connection sends.
pub(super) trait MessageHandler {
    /// Decides whether to buffer a message's body or discard it. `header` comes from the message's first frame.
    fn wanted(&mut self, header: &RpcFrameHeader) -> bool;
    fn on_message(&mut self, message: RpcMessage) -> Result<(), RpcFrameError>;
    /// Whether the connection has been unused for long enough to be closed.
    fn is_idle(&self) -> bool;
}

/// Keepalive settings, with which one end detects a dead peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keepalive {
    /// This end sends a ping after it has received nothing for this long. `None` if only the other end pings.
    pub ping_after: Option<Duration>,
    /// This end closes the connection after it has received nothing for this long.
    pub silence_max: Duration,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum DisconnectReason {
    #[error("the peer closed the connection")]
    Closed,
    #[error("the connection broke: {0}")]
    Io(#[from] io::Error),
    #[error("the peer was silent for {0:?}")]
    Silent(Duration),
    #[error("the connection was idle")]
    Idle,
    #[error("the peer does not read the answers to its calls")]
    Overrun,
    #[error("{0}")]
    Frame(#[from] RpcFrameError),
}

impl DisconnectReason {
    /// Returns a metrics label if an invalid frame or invalid TLS data ended the connection, and `None` otherwise.
    pub fn violation(&self) -> Option<&'static str> {
        match self {
            Self::Frame(_) => Some(super::BAD_FRAME),
            Self::Io(error) if error.kind() == io::ErrorKind::InvalidData => Some(super::BAD_TLS),
            _ => None,
        }
    }
}

/// Runs the connection until it ends.
pub(super) async fn run(
    channel: RpcChannel,
    pipe: &SendPipe,
    counters: &PeerCounters,
    liveness: Keepalive,
    handler: &mut impl MessageHandler,
) -> DisconnectReason {
    let RpcChannel { stream, keys, transport, .. } = channel;
    let _open = counters.open(transport);
    let (read, write) = tokio::io::split(stream);
    let ended = tokio::select! {
        biased;
        ended = receive(read, keys.receive, pipe, counters, liveness, handler) => ended,
        ended = send(write, keys.send, pipe, counters) => ended,
    };
    let Err(ended) = ended;
    ended
}

/// The uninhabited `Ok` type of the send and receive loops, which return only on an error.
enum Never {}

async fn send<S: AsyncWrite>(
    mut stream: WriteHalf<S>,
    mut key: FrameKey,
    pipe: &SendPipe,
    counters: &PeerCounters,
) -> Result<Never, DisconnectReason> {
    let mut bytes = Vec::new();
    loop {
        if pipe.overrun.get() {
            return Err(DisconnectReason::Overrun);
        }
        bytes.clear();
        let frames = pipe.outbox.borrow_mut().fill(&mut key, &mut bytes);
        if frames == 0 {
            pipe.wakeup.notified().await;
            continue;
        }
        stream.write_all(&bytes).await?;
        stream.flush().await?;
        add(&counters.frames_out, frames);
        add(&counters.bytes_out, bytes.len() as u64);
        if bytes.len() >= YIELD_AFTER_BYTES {
            tokio::task::yield_now().await;
        }
    }
}

async fn receive<S: AsyncRead>(
    mut stream: ReadHalf<S>,
    mut key: FrameKey,
    pipe: &SendPipe,
    counters: &PeerCounters,
    liveness: Keepalive,
    handler: &mut impl MessageHandler,
) -> Result<Never, DisconnectReason> {
    let mut buffer = vec![0; BUFFER_MIN];
    let mut filled = 0;
    let mut assembler = Assembler::default();
    let mut heard = Instant::now();
    let mut pinged = false;
    loop {
        let wake_at = match liveness.ping_after {
            Some(ping_after) if !pinged => heard + ping_after,
            _ => heard + liveness.silence_max,
        };
        let Ok(read) = tokio::time::timeout_at(wake_at, stream.read(&mut buffer[filled..])).await else {
            if handler.is_idle() {
                return Err(DisconnectReason::Idle);
            }
            if heard.elapsed() >= liveness.silence_max {
                return Err(DisconnectReason::Silent(liveness.silence_max));
            }
            pinged = true;
            pipe.outbox.borrow_mut().ping();
            pipe.wakeup.notify_one();
            continue;
        };
        let len = match read {
            // Nodes close TLS sessions without `close_notify`. The frames show whether a message is complete.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
            read => read?,
        };
        if len == 0 {
            return Err(DisconnectReason::Closed);
        }
        heard = Instant::now();
        pinged = false;
        filled += len;
        add(&counters.bytes_in, len as u64);
        let mut used = 0;
        while let Some(frame) = frame::open(&buffer[used..filled], &mut key)? {
            let VerifiedFrame { header, chunk, used: len } = frame;
            used += len;
            add(&counters.frames_in, 1);
            if header.what == FrameType::Ping {
                pipe.outbox.borrow_mut().pong();
                pipe.wakeup.notify_one();
            } else if header.what != FrameType::Pong
                && let Some(message) = assembler.add(&header, chunk, |header| handler.wanted(header))?
            {
                handler.on_message(message)?;
            }
        }
        buffer.copy_within(used..filled, 0);
        filled -= used;
        if filled == buffer.len() {
            buffer.resize(FRAME_MAX, 0);
        }
        if pipe.overrun.get() {
            return Err(DisconnectReason::Overrun);
        }
        if len >= YIELD_AFTER_BYTES {
            tokio::task::yield_now().await;
        }
    }
}
