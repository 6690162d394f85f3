//! The calls to a queue set, and its replies. Between nodes and from the command line, a call travels as the records of a
//! Produce request, as one to a service does. New variants go to the end.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    AckRange as Verdict, AcknowledgeType as Kind, AcquiredRange as Acquired, DeliveryCounts as Counts,
    QueueCall as Call, QueueReply as Reply, QueueRequest as Verb, QueueStatus as Status, TakeLimits as Want,
};

/// No record batch begins like this, since its offset would be negative.
const MAGIC: [u8; 2] = [0xff, b'Q'];

/// How the problem of a queue that stalls begins. Other nodes decode these words, so they must stay.
pub(crate) const STALLED: &str = "it delivers nothing";

/// A call about one group in one partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QueueCall<'a> {
    /// The group's name.
    pub group: &'a str,
    /// Identifies the session that holds locks.
    pub worker: u64,
    /// Whether another core has passed the call on. It then goes no further.
    pub is_relayed: bool,
    /// What is asked.
    pub verb: QueueRequest,
}

/// See [`QueueCall`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QueueRequest {
    /// Locks and returns records, if there are any now. Asking for none passes a wake-up on to the next worker.
    Take(TakeLimits),
    /// Waits until there may be records for this worker, for at most so many ms.
    Watch(u32),
    /// Ends or renews locks: all that are named, or none. The reply waits until that is stored.
    Settle(Vec<AckRange>),
    /// Releases the worker's records.
    Leave,
    /// Asks for the [`QueueStatus`]. Any node takes this.
    Describe,
    /// Puts finished records back. Any node takes this.
    Revive(Vec<u64>),
    /// Like [`Self::Take`], for a response that has the records below this offset already. It never goes to another node.
    TakeFrom(TakeLimits, u64),
}

/// The limits of a [`QueueRequest::Take`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TakeLimits {
    /// The most records.
    pub records: u32,
    /// The most bytes. The first record may have more, unless the worker has company for it.
    pub bytes: u32,
    /// Whether the worker gets records of other partitions together with these.
    pub has_company: bool,
}

/// What a worker says of the offsets `first..=last`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "see above")]
pub struct AckRange {
    pub first: u64,
    pub last: u64,
    pub kind: AcknowledgeType,
}

/// Kafka's types of acknowledgements, in the order of their numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AcknowledgeType {
    /// There was no record.
    Gap,
    /// It is done.
    Accept,
    /// It is to be delivered again.
    Release,
    /// It cannot be done.
    Reject,
    /// The worker needs more time.
    Renew,
}

impl AckRange {
    /// Adds a verdict to ascending ones, as part of the last one if it can be.
    pub fn push(self, all: &mut Vec<Self>) {
        match all.last_mut() {
            Some(before) if before.kind == self.kind && before.last + 1 == self.first => {
                before.last = self.last
            }
            _ => all.push(self),
        }
    }
}

/// The offsets `first..=last` are locked for their delivery number `count`, which begins at 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "see above")]
pub struct AcquiredRange {
    pub first: u64,
    pub last: u64,
    pub count: u16,
}

/// The reply to a [`QueueCall`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QueueReply {
    /// It is done, or a watch is over.
    Done,
    /// Nothing was done, because the queue is not served here at the moment.
    Again,
    /// The worker does not hold a record that it has named, so nothing was done.
    NotHeld,
    /// The group does not allow renewals, so nothing was done.
    NoRenewal,
    /// It may or may not be stored.
    Doubtful,
    /// Comes with record batches, which hold exactly these offsets.
    Taken {
        /// Ascending.
        acquired: Vec<AcquiredRange>,
        /// Whether this is a record's last delivery, which should go without company. Without records:
        /// whether the next one needs a response of its own.
        is_alone: bool,
    },
    /// See [`QueueRequest::Describe`].
    Status(Box<QueueStatus>),
    /// So many records are back. The log no longer has the others.
    Revived(u32),
    /// Answers [`QueueRequest::Describe`] in place of [`Self::Again`] if a fault keeps the leader from serving the queue.
    Unserved(String),
}

/// Why a queue delivers nothing, although records are due and a worker waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StallCause {
    /// The ledger cannot be written or read.
    Ledger,
    /// The topic cannot be read.
    Topic,
    /// Workers hold all the locks that they may have.
    Locks,
    /// The queue has used up its part of the core's memory.
    Memory,
    /// None of these.
    Unknown,
}

impl StallCause {
    /// Returns its label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ledger => "ledger",
            Self::Topic => "topic",
            Self::Locks => "locks",
            Self::Memory => "memory",
            Self::Unknown => "unknown",
        }
    }
}

/// One group in one partition, for operators.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QueueStatus {
    /// The first offset that is not finished.
    pub start: u64,
    /// The records that are not finished. Offsets that the group has not read yet count as records.
    pub lag: u64,
    /// Those of them that workers hold.
    pub in_flight: u64,
    /// Those that wait for a time.
    pub delayed: u64,
    /// Those that were delivered before.
    pub retried: u64,
    /// Those whose dead letters are not written yet.
    pub dying: u64,
    /// The offset that was delivered most often, and how often.
    pub most_tried: Option<(u64, u16)>,
    /// The timestamp of the record at `start`.
    pub oldest_ms: Option<i64>,
    /// Since this core serves the queue.
    pub counts: DeliveryCounts,
    /// What keeps it from going on.
    pub problem: Option<String>,
    /// Since the group's origin. It follows the encoded reply, where older releases do not look.
    #[serde(skip)]
    pub expired: ExpiredRecords,
    /// Set if the queue stalls; `problem` has the words. It follows `expired`.
    #[serde(skip)]
    pub stall: Option<StallCause>,
}

/// Records that retention or DeleteRecords has removed before they were finished. Unread offsets count as records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExpiredRecords {
    /// Their number.
    pub count: u64,
    /// None has a lower offset.
    pub first: u64,
    /// None has a higher offset.
    pub last: u64,
}

impl ExpiredRecords {
    pub(crate) fn of(offset: u64) -> Self {
        Self { count: 1, first: offset, last: offset }
    }

    pub(crate) fn among(count: u64, offsets: Range<u64>) -> Self {
        Self { count, first: offsets.start, last: offsets.end.saturating_sub(1) }
    }

    pub(crate) fn add(&mut self, more: Self) {
        if self.count == 0 {
            *self = more;
        } else if more.count > 0 {
            let count = self.count.saturating_add(more.count);
            *self = Self { count, first: self.first.min(more.first), last: self.last.max(more.last) };
        }
    }
}

impl fmt::Display for ExpiredRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { count, first, last } = self;
        write!(f, "{count} of the records at offsets {first} to {last} expired: ")?;
        f.write_str("retention or DeleteRecords removed them before they were finished")
    }
}

impl QueueStatus {
    /// The `start` of a queue that is not served. Kafka's clients read it as -1.
    const UNKNOWN_START: u64 = u64::MAX;

    /// Completes a status that has come without [`Self::stall`], as the nodes of all releases send it to the page.
    pub fn decode_stall(&mut self) {
        self.stall = self.problem.as_ref().filter(|it| it.starts_with(STALLED)).map(|_| StallCause::Unknown);
    }

    /// Whether it has figures, and not only a problem.
    pub fn is_served(&self) -> bool {
        self.start != Self::UNKNOWN_START
    }

    /// Returns the records that wait for a worker, or for an earlier record of their key.
    pub fn waiting(&self) -> u64 {
        self.lag.saturating_sub(self.in_flight + self.delayed + self.dying)
    }
}

/// Numbers of records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names say it")]
pub struct DeliveryCounts {
    pub delivered: u64,
    pub accepted: u64,
    pub released: u64,
    pub rejected: u64,
    /// Their lock has expired, or their worker has gone.
    pub expired: u64,
    /// They have reached the limit of deliveries.
    pub exhausted: u64,
}

impl<'a> QueueCall<'a> {
    /// Returns a call that was not relayed.
    pub fn new(group: &'a str, worker: u64, verb: QueueRequest) -> Self {
        Self { group, worker, is_relayed: false, verb }
    }

    /// Whether the bytes are meant to be a call.
    #[inline]
    pub fn is_one(bytes: &[u8]) -> bool {
        bytes.starts_with(&MAGIC)
    }

    /// Returns `None` for anything else than a whole call.
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        postcard::from_bytes(bytes.strip_prefix(&MAGIC)?).ok()
    }

    /// See [`Self::decode`].
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend(MAGIC);
        postcard::to_extend(self, bytes).expect("a vector takes everything").into()
    }
}

impl QueueReply {
    /// Returns what a reply to [`QueueRequest::Describe`] tells an operator.
    pub fn into_status(self) -> Option<QueueStatus> {
        match self {
            Self::Status(status) => Some(*status),
            Self::Unserved(why) => Some(QueueStatus {
                start: QueueStatus::UNKNOWN_START,
                problem: Some(format!("{STALLED}, because its leader cannot open it: {why}")),
                stall: Some(StallCause::Ledger),
                ..QueueStatus::default()
            }),
            _ => None,
        }
    }

    /// Encodes a reply without records.
    pub fn encode(&self) -> Bytes {
        self.encode_after(Vec::new())
    }

    /// The reply follows the records, so that they need not be copied.
    pub(crate) fn encode_after(&self, records: Vec<u8>) -> Bytes {
        let at = records.len() as u32;
        let mut bytes = postcard::to_extend(self, records).expect("a vector takes everything");
        if let Self::Status(status) = self {
            bytes = postcard::to_extend(&(status.expired, status.stall), bytes)
                .expect("a vector takes everything");
        }
        bytes.extend(at.to_le_bytes());
        bytes.into()
    }

    /// Returns the reply and its records. Anything unreadable is [`Self::Doubtful`].
    pub fn decode(bytes: &Bytes) -> (Self, Bytes) {
        let read = || {
            let (rest, at) = bytes.split_last_chunk()?;
            let at = u32::from_le_bytes(*at) as usize;
            let (mut reply, behind) = postcard::take_from_bytes(rest.get(at..)?).ok()?;
            if let Self::Status(status) = &mut reply {
                let (expired, behind) = postcard::take_from_bytes(behind).unwrap_or_default();
                (status.expired, status.stall) = (expired, postcard::from_bytes(behind).unwrap_or_default());
            }
            Some((reply, bytes.slice(..at)))
        };
        read().unwrap_or((Self::Doubtful, Bytes::new()))
    }
}
