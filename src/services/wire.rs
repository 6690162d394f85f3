//! The bytes of requests to a service, of its responses, and of the entries of its log.
//!
//! | | layout |
//! |---|---|
//! | request | the prefix of [`Access`], rkyv's format, a [`Request`], items |
//! | response | a [`Response`], items |
//! | entry | one record batch. The first key is 1, rkyv's format and a `Head`. Each value is a command or a timer's id |
//! | item | a length of 4 bytes, little-endian, and as many bytes; or a [`Void`] in place of the length |
//!
//! Types are in postcard's encoding, so their variants keep their order and their fields.

use bytes::Bytes;
use highwater_metadata::services::Access;
use highwater_shards::batch::{self, Attributes, BatchHeader, BatchWriter, HEADER_BYTES};
use serde::{Deserialize, Serialize};

use crate::message::{BYTES_MAX, check_format, format};

const ENTRY_FORMAT: u8 = 1;
/// The most items in one request or entry.
pub(crate) const ITEMS_MAX: usize = 2048;
/// A request or a shipment takes no further item once it has this many bytes.
pub(crate) const FULL_BYTES: usize = 128 << 10;

/// A client's session with one partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SessionId {
    /// The offset of the entry that opened it, so no id comes back after an eviction.
    pub(crate) offset: u64,
    /// The client's random number, which tells it from a client of an earlier topic of that name.
    pub(crate) nonce: u64,
}

/// A numbered group of calls. It is applied once, and only after its predecessor.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Calls {
    pub(crate) session: SessionId,
    pub(crate) number: u64,
    /// The client has the answers of all earlier groups.
    pub(crate) answered_below: u64,
}

/// What a replica has found when it saved its state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Saved {
    /// The state has applied all entries below this offset.
    pub mark: u64,
    pub(crate) digest: u64,
    /// The size of the snapshot.
    pub bytes: u64,
    /// The log's time at `mark`.
    pub time_ms: i64,
    /// Where the snapshot begins in the topic of snapshots, if this replica has stored it.
    pub first: Option<u64>,
}

/// What is asked of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Opens a session for the client with this random number.
    Open(u64),
    /// The items are commands.
    Calls(Calls),
    /// The items are queries.
    Queries {
        /// Whether any replica may answer from what it has applied.
        is_stale: bool,
    },
    /// The items are commands from the partition `.0`, in its shipment number `.1`.
    Messages(u32, u64),
    /// Tells the leader of a snapshot.
    Saved(Saved),
    /// Orders a snapshot.
    Snapshot,
    /// Asks for the replica's [`Status`].
    Describe,
}

impl Request {
    fn access(&self) -> Access {
        match self {
            Self::Open(_) | Self::Calls(_) => Access::Write,
            Self::Queries { is_stale: false } => Access::Read,
            Self::Queries { is_stale: true } => Access::ReadAnywhere,
            Self::Messages(..) | Self::Saved(_) => Access::Node,
            Self::Snapshot => Access::Alter,
            Self::Describe => Access::Describe,
        }
    }

    /// Returns the request with its items.
    pub fn encode(&self, items: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(48 + items.len());
        out.extend(self.access().prefix());
        out.push(format());
        let mut out = put(out, self);
        out.extend_from_slice(items);
        out.into()
    }

    pub(crate) fn decode(frame: &[u8]) -> Result<(Self, &[u8]), String> {
        let unknown = || "the request is malformed, or from a newer release than this node's".to_owned();
        let (&[.., format], rest) = frame.split_first_chunk::<{ Access::BYTES + 1 }>().ok_or_else(unknown)?;
        let (request, bytes) = postcard::take_from_bytes::<Self>(rest).map_err(|_| unknown())?;
        let mut left = Items(bytes);
        let count = left.by_ref().take(ITEMS_MAX).count();
        let wants_items = matches!(request, Self::Calls(_) | Self::Queries { .. } | Self::Messages(..));
        let is_whole = left.0.is_empty()
            && Items(bytes).all(|item| item.is_ok())
            && bytes.len() <= FULL_BYTES + BYTES_MAX + 4;
        // The node has checked the client's rights against the prefix alone.
        if Access::of(frame) != Some(request.access()) || !is_whole || wants_items != (count > 0) {
            return Err(unknown());
        }
        if wants_items {
            check_format("the caller", format)?;
        }
        Ok((request, bytes))
    }
}

/// What a replica says to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// The items are the answers, in order.
    Done,
    /// The session is open.
    Opened(SessionId),
    /// The request may or may not take effect, and is to be repeated at the leader. The text says why.
    Again(String),
    /// The session has ended.
    Evicted,
    /// The request will never be taken.
    Refused(String),
    /// The partition stands still until an operator acts.
    Stopped(String),
    /// Answers [`Request::Describe`].
    Status(Box<Status>),
    /// Answers [`Request::Snapshot`] with the offset that the snapshot will have.
    Marked(u64),
}

impl Response {
    /// Returns the response without items.
    pub fn encode(&self) -> Bytes {
        put(Vec::new(), self).into()
    }

    /// Returns a buffer for [`Self::Done`], to which items are added.
    pub(crate) fn begin(capacity: usize) -> Vec<u8> {
        put(Vec::with_capacity(capacity + 1), &Self::Done)
    }

    /// Returns the response and its items.
    pub fn decode(frame: &Bytes) -> (Self, Bytes) {
        match postcard::take_from_bytes(frame) {
            Ok((response, items)) => (response, frame.slice(frame.len() - items.len()..)),
            Err(_) => (
                Self::Refused("the response is from a newer release than this client's".into()),
                Bytes::new(),
            ),
        }
    }
}

/// What a replica of a service is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// It applies records that it has missed.
    #[default]
    Replaying,
    /// It applies records as they are committed.
    Running,
    /// It loads a snapshot.
    Loading,
    /// It writes a snapshot, and applies nothing meanwhile.
    Saving,
    /// It cannot go on.
    Stopped,
}

/// One replica's view of its partition, for operators.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names say it")]
pub struct Status {
    pub stage: Stage,
    pub applied: u64,
    pub high_watermark: u64,
    /// The version that the log has, and the one of this node's program.
    pub version: u32,
    pub program_version: u32,
    pub snapshot: Option<Saved>,
    /// The records that this replica has applied since its node started, and the time that they took.
    pub records: u64,
    pub apply_ns: u64,
    pub sessions: u64,
    pub timers: u64,
    pub unshipped_bytes: u64,
    /// The offset of the command that has stopped the replica.
    pub poison: Option<u64>,
    pub problem: Option<String>,
    /// The ports of the node's protocols.
    pub ports: Vec<u16>,
}

/// Why a command or query has no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Void {
    /// It is malformed, or needs a version that the partition does not have yet. It had no effect.
    Unreadable,
    /// An operator has skipped it.
    Skipped,
    /// The query has panicked.
    Panicked,
    /// The answer is too large to be sent.
    TooLarge,
}

const VOIDS: [Void; 4] = [Void::Unreadable, Void::Skipped, Void::Panicked, Void::TooLarge];

pub(crate) fn put_item(out: &mut Vec<u8>, item: Result<&[u8], Void>) {
    let len = item.map_or_else(|void| u32::MAX - void as u32, |bytes| bytes.len() as u32);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(item.unwrap_or_default());
}

/// Iterates over items, and ends before a malformed one.
#[derive(Clone, Debug)]
pub struct Items<'a>(pub &'a [u8]);

impl<'a> Iterator for Items<'a> {
    type Item = Result<&'a [u8], Void>;

    fn next(&mut self) -> Option<Self::Item> {
        let (len, rest) = self.0.split_first_chunk()?;
        let len = u32::from_le_bytes(*len);
        let (item, rest) = match VOIDS.get((u32::MAX - len) as usize) {
            Some(void) => (Err(*void), rest),
            None => rest.split_at_checked(len as usize).map(|(item, rest)| (Ok(item), rest))?,
        };
        self.0 = rest;
        Some(item)
    }
}

/// Where a partition's output goes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Target {
    Partition(u32),
    Topic(String),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    /// Does nothing. A query that waits for it sees all that was answered before the query came.
    Barrier,
    Open(u64),
    Calls(Calls),
    Messages(u32, u64),
    /// Fires the timers in the values, if they are still due.
    Timers,
    /// The target has this shipment. A topic now has so many partitions.
    Shipped {
        to: Target,
        number: u64,
        partitions: u32,
    },
    /// Shipments to a topic use this producer id from `number` on, in place of `old`.
    Route {
        to: Target,
        number: u64,
        old: Option<u64>,
        producer: u64,
        partitions: u32,
    },
    /// The followers save their states here, and this node stores its own.
    Mark(u32),
    Saved(Saved),
    Version(u32),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Head {
    /// The version of the leader's program. That of the first entry is the partition's first version.
    pub version: u32,
    /// How far the leader had applied the log, and its digest there.
    pub check: (u64, u64),
    pub entry: Entry,
}

impl Head {
    /// Returns the entry as a batch. `bytes` is about the size of the values.
    pub fn encode<'a>(
        &self,
        time_ms: i64,
        bytes: usize,
        mut values: impl Iterator<Item = Option<&'a [u8]>>,
    ) -> Bytes {
        let key = put(Vec::from([ENTRY_FORMAT, format()]), self);
        let mut batch = BatchWriter::with_capacity(key.len() + 16 + bytes + bytes / 2);
        batch.push(time_ms, Some(&key), values.next().flatten(), &[]);
        values.for_each(|value| batch.push(time_ms, None, value, &[]));
        batch.finish(Attributes::default(), None)
    }

    /// Returns `None` for a batch that no service has written.
    pub fn decode(header: &BatchHeader, batch: &[u8]) -> Result<Option<Self>, String> {
        // A transaction leaves its marker also in a partition that has refused its records.
        if header.attributes.is_control() {
            return Ok(None);
        }
        let first = records(header, batch).next().and_then(|record| record.key);
        let Some((&[entry_format, format], head)) = first.and_then(<[u8]>::split_first_chunk) else {
            return Ok(None);
        };
        let newer = || "a newer release of Highwater has written it; upgrade this node".to_owned();
        let head =
            postcard::from_bytes(head).ok().filter(|_| entry_format == ENTRY_FORMAT).ok_or_else(newer)?;
        check_format("the log", format).map(|()| Some(head))
    }
}

/// Returns the records of a batch of a service's topics, which are never compressed.
pub(crate) fn records<'a>(
    header: &BatchHeader,
    batch: &'a [u8],
) -> impl Iterator<Item = batch::Record<'a>> + use<'a> {
    batch::Records::new(header, &batch[HEADER_BYTES..]).map_while(Result::ok)
}

pub(crate) fn put(out: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, out).expect("a vector has room")
}
