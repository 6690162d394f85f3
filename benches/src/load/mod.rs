//! The load engine: connections, the schedule of requests, and the requests in flight. It knows no protocol: a
//! [`LoadWire`] encodes requests and decodes answers. So a Kafka produce, a Kafka fetch and a bare echo are
//! measured by the same client.

pub mod connection;
pub mod io;
mod linger;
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

/// Records that became due at even intervals.
#[derive(Clone, Copy, Debug)]
pub struct DueRecords {
    pub count: u64,
    first_ns: u64,
    spacing_ns: f64,
}

impl DueRecords {
    pub fn at_once(count: u64, due_ns: u64) -> DueRecords {
        DueRecords::between(count, due_ns, due_ns)
    }

    pub fn between(count: u64, first_ns: u64, last_ns: u64) -> DueRecords {
        DueRecords { count, first_ns, spacing_ns: (last_ns - first_ns) as f64 / (count - 1).max(1) as f64 }
    }

    pub fn times(self) -> impl Iterator<Item = u64> {
        (0..self.count as u32)
            .map(move |nth| self.first_ns + (f64::from(nth) * self.spacing_ns) as i64 as u64)
    }
}

/// A request that a connection may send. Its fields are those of [`RequestTicket`].
#[derive(Clone, Copy, Debug)]
pub struct DueRequest {
    pub due_ns: u64,
    pub gathered: Option<DueRecords>,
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
    /// The records of a batch that has lingered. Each one's latency counts from its own time instead.
    pub gathered: Option<DueRecords>,
    /// The time at which the request was first sent. This is never earlier than the scheduled send time, `due_ns`.
    pub first_sent_ns: u64,
    pub attempts: u32,
    /// Id that the answer repeats, set by [`LoadWire::encode`].
    pub correlation: i32,
    /// Index of the request's partition among the partitions of the connection.
    pub slot: u32,
    /// Number of the batch's first record, among those of the connection for its partition. Retries keep it.
    pub first_number: u64,
}

impl RequestTicket {
    pub fn new(serial: u64, due_ns: u64, first_sent_ns: u64) -> RequestTicket {
        RequestTicket {
            serial,
            due_ns,
            gathered: None,
            first_sent_ns,
            attempts: 0,
            correlation: 0,
            slot: 0,
            first_number: 0,
        }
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

/// Records of one batch that a consumer received. `due_ns` is the time in their stamps.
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

    /// Returns the pause that a decoded answer asks for.
    fn throttle_ms(&self, _answer: &[u8]) -> i32 {
        0
    }

    /// Returns whether a consumer has passed all records that are acknowledged so far.
    fn has_read_all(&self) -> bool {
        true
    }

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
