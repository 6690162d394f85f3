//! One connection that carries the requests of one or several members, and is opened again when it is needed.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater::kafka::api::ApiKey;
use rustix::event::epoll;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::member::REBALANCE_TIMEOUT_MS;
use crate::kafka::whole_frame;
use crate::load::io::{ReadState, RequestBuffer, ResponseBuffer};
use crate::load::{LoadWireError, SECOND};
use crate::socket::{BrokerSocket, is_secured};

/// The request timeout of Kafka's clients.
const TIMEOUT_NS: u64 = 30 * SECOND;
/// Timeout of FindCoordinator. It is short because a silent broker may be dead, and another broker can be asked.
const LOOKUP_TIMEOUT_NS: u64 = 3 * SECOND;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const INBOX_BYTES: usize = 4 << 10;

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub struct SentGroupRequest {
    pub member: usize,
    pub api: ApiKey,
    pub at_ns: u64,
    /// Length of the request.
    pub bytes: usize,
}

impl SentGroupRequest {
    fn expires_ns(&self) -> u64 {
        self.at_ns
            + match self.api {
                ApiKey::FindCoordinator => LOOKUP_TIMEOUT_NS,
                // The coordinator answers when all members have joined, or when it has given up waiting for them.
                ApiKey::JoinGroup | ApiKey::SyncGroup => {
                    TIMEOUT_NS + REBALANCE_TIMEOUT_MS as u64 * (SECOND / 1000)
                }
                _ => TIMEOUT_NS,
            }
    }
}

pub struct MemberLink {
    pub address: SocketAddr,
    stream: Option<BrokerSocket>,
    /// Whether the broker has answered on the present connection.
    pub is_proven: bool,
    inbox: ResponseBuffer,
    outbox: RequestBuffer,
    /// Requests in flight, in the order in which their answers come.
    pending: VecDeque<SentGroupRequest>,
    /// Correlation id of the oldest request in flight. The ids count up by one.
    first_correlation: i32,
    nothing: Arc<[u8]>,
}

impl MemberLink {
    pub fn new(address: SocketAddr) -> MemberLink {
        MemberLink {
            address,
            stream: None,
            is_proven: false,
            inbox: ResponseBuffer::with_capacity(INBOX_BYTES),
            outbox: RequestBuffer::default(),
            pending: VecDeque::new(),
            first_correlation: 0,
            nothing: Arc::from([]),
        }
    }

    pub fn is_open(&self) -> bool {
        self.stream.is_some()
    }

    /// Opens the connection. The socket's epoll events carry `token`. This blocks only for TLS and for a login.
    pub fn open(&mut self, poller: &OwnedFd, token: u64) -> io::Result<()> {
        let stream = if is_secured() {
            BrokerSocket::connect(self.address, CONNECT_TIMEOUT)?
        } else {
            self.start_connect()?
        };
        stream.tcp.set_nonblocking(true)?;
        let interest =
            epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::RDHUP | epoll::EventFlags::ET;
        epoll::add(poller, &stream.tcp, epoll::EventData::new_u64(token), interest)?;
        self.stream = Some(stream);
        Ok(())
    }

    /// Starts a non-blocking connect. Requests stay in the outbox until the connection is established. If connecting
    /// fails later, a read reports the error.
    fn start_connect(&self) -> io::Result<BrokerSocket> {
        let family = if self.address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
        match rustix::net::connect(&socket, &self.address) {
            Ok(()) | Err(rustix::io::Errno::INPROGRESS) => {}
            Err(error) => return Err(error.into()),
        }
        let stream = TcpStream::from(socket);
        stream.set_nodelay(true)?;
        highwater::shards::reactor::keepalive::enable(&stream)?;
        Ok(stream.into())
    }

    /// Closes the connection, and returns the requests that were in flight.
    pub fn close(&mut self) -> VecDeque<SentGroupRequest> {
        self.stream = None;
        self.is_proven = false;
        self.inbox.clear();
        self.outbox.clear();
        self.first_correlation = 0;
        std::mem::take(&mut self.pending)
    }

    pub fn next_correlation(&self) -> i32 {
        self.first_correlation.wrapping_add(self.pending.len() as i32)
    }

    pub fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn is_overdue(&self, now_ns: u64) -> bool {
        self.pending.front().is_some_and(|sent| now_ns > sent.expires_ns())
    }

    pub fn send(&mut self, frame: &Bytes, sent: SentGroupRequest) -> io::Result<()> {
        self.outbox.push(frame, &self.nothing);
        self.pending.push_back(sent);
        self.flush()
    }

    /// Writes as many buffered bytes as the socket accepts without blocking.
    pub fn flush(&mut self) -> io::Result<()> {
        match &mut self.stream {
            Some(stream) => self.outbox.write_to(stream).map(|_| ()),
            None => Ok(()),
        }
    }

    pub fn read(&mut self) -> io::Result<ReadState> {
        match &mut self.stream {
            Some(stream) => self.inbox.read_from(stream),
            None => Ok(ReadState::Nothing),
        }
    }

    /// Takes the next complete answer that was read. Returns it without its length prefix.
    pub fn next_answer(&mut self) -> Result<Option<(SentGroupRequest, Bytes)>, LoadWireError> {
        let Some(total) = whole_frame(self.inbox.unread())? else { return Ok(None) };
        let Some(sent) = self.pending.pop_front() else {
            return Err(LoadWireError::Malformed("bytes came that no request asked for"));
        };
        let frame = Bytes::copy_from_slice(&self.inbox.unread()[4..total]);
        self.inbox.consume(total);
        let got = i32::from_be_bytes(*frame.first_chunk().expect("a frame has at least a header"));
        let expected = self.first_correlation;
        self.first_correlation = expected.wrapping_add(1);
        if got != expected {
            return Err(LoadWireError::Correlation { expected, got });
        }
        self.is_proven = true;
        Ok(Some((sent, frame)))
    }
}
