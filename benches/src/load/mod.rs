//! The load engine: connections, the schedule of requests, and the requests in flight. It knows no protocol: a
//! [`LoadWire`] encodes requests and decodes answers. So a Kafka produce, a Kafka fetch and a bare echo are
//! measured by the same client.

pub mod connection;
pub mod io;
pub mod recorder;
pub mod schedule;
pub mod steering;
pub mod worker;

use std::io::Error as IoError;
use std::net::SocketAddr;
use std::time::Instant;

pub use io::RequestBuffer;

/// Number of nanoseconds in a second. The load engine measures all times in nanoseconds.
pub const SECOND: u64 = 1_000_000_000;

/// A clock that counts nanoseconds from the run's start. All threads of the process use copies of the same clock.
#[derive(Clone, Copy, Debug)]
pub struct RunClock(Instant);

impl RunClock {
    pub fn start() -> RunClock {
        RunClock(Instant::now())
    }

    pub fn now(&self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }
}

/// Tracks one request until its answer arrives. A retry reuses the ticket, so the latency includes all attempts.
#[derive(Clone, Debug)]
pub struct RequestTicket {
    /// Serial number of the request on its connection. Requests
    /// are numbered in the order in which they were first sent.
    pub serial: u64,
    /// When the request was due by the schedule (open loop), or when it was first sent (closed loop).
    /// Latency counts from this time.
    pub due_ns: u64,
    /// The time at which the request was first sent. This is never earlier than the scheduled send time, `due_ns`.
    pub first_sent_ns: u64,
    pub attempts: u32,
    /// Id that the answer repeats, set by [`LoadWire::encode`].
    pub correlation: i32,
    /// Index of the request's partition among the partitions of the connection.
    pub slot: u32,
    /// Base sequence number of an idempotent batch. Retries keep it.
    pub sequence: i32,
}

impl RequestTicket {
    pub fn new(serial: u64, due_ns: u64, first_sent_ns: u64) -> RequestTicket {
        RequestTicket { serial, due_ns, first_sent_ns, attempts: 0, correlation: 0, slot: 0, sequence: 0 }
    }
}

/// The server's answer to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyStatus {
    Done,
    /// The request may be tried again. `moved` means that another server leads the partition now.
    Retry {
        code: i16,
        moved: bool,
    },
    Refused {
        code: i16,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub struct ParsedReply {
    /// Length of the answer in bytes, including its length prefix.
    pub consumed: usize,
    /// Number of records fetched or acknowledged. If some partitions succeeded, this can be above 0 even though the
    /// request must be retried.
    pub records: u64,
    pub bytes: u64,
    pub answer: ReplyStatus,
}

/// A record batch that a consumer received. `due_ns` is the batch's scheduled send time, which the producer wrote into
/// the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchArrival {
    pub due_ns: u64,
    pub records: u64,
    /// Whether the batch was written by something other than this benchmark run. If so, `due_ns` is meaningless.
    pub is_foreign: bool,
}

/// The server broke the protocol, or cannot be used for this run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadWireError {
    #[error("the server answered with correlation id {got} where {expected} was due")]
    Correlation { expected: i32, got: i32 },
    #[error("the server's answer does not parse: {0}")]
    Malformed(&'static str),
    #[error("an answer of {0} bytes is beyond this client's limit of {limit} bytes", limit = io::INBOX_BYTES_MAX)]
    TooLarge(usize),
    #[error("{0}")]
    Stopped(String),
}

/// The protocol of one connection: encodes requests and decodes answers. Answers come in the order of the requests.
pub trait LoadWire {
    /// Appends one encoded request to `out`. `ticket` tracks the request until its response arrives.
    ///
    /// The caller must first check with [`RequestBuffer::accepts`] that `out` has room.
    fn encode(&mut self, ticket: &mut RequestTicket, out: &mut RequestBuffer);

    /// Decodes the answer to `ticket` from the start of `bytes`. Returns `None` while the answer is incomplete.
    fn decode(
        &mut self,
        ticket: &RequestTicket,
        bytes: &[u8],
        arrivals: &mut Vec<BatchArrival>,
    ) -> Result<Option<ParsedReply>, LoadWireError>;

    /// Returns the address of the server to connect to. May ask the cluster for it, which blocks
    /// for about a second at most.
    fn locate(&mut self) -> Result<SocketAddr, IoError>;

    /// Returns whether the server answers requests. With acks=0 it does not, and a request is done once the
    /// kernel has taken its bytes.
    fn is_answered(&self) -> bool {
        true
    }

    /// Returns true when there is nothing left to request.
    fn is_exhausted(&self) -> bool {
        false
    }

    /// Returns whether the run must stop after a request has failed for good. This is true for an idempotent producer,
    /// whose later sequence numbers would all be refused.
    fn must_not_fail(&self) -> bool {
        false
    }
}
