//! The bytes of requests to a service, of its responses, and of the entries of its log.
//!
//! | | layout |
//! |---|---|
//! | request | the prefix of [`Access`], rkyv's format, perhaps [`ServiceRequest::Typed`], a [`ServiceRequest`], items |
//! | response | a [`ServiceResponse`], items |
//! | entry | one record batch. The first key is 1, rkyv's format, a `ServiceEntryHeader`, and perhaps the size of the commands' type. Each value is a command, a timer's id or an address |
//! | item | a length of 4 bytes, little-endian, and as many bytes; or a [`NoAnswerReason`] in place of the length |
//! | marked item | a change of an address among commands, or a lookup among queries. In a request a `NoAnswerReason` precedes it, and in an entry it has a header |
//!
//! Types are in postcard's encoding, so their variants keep their order and their fields.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater_metadata::services::Access;
use highwater_shards::batch::{self, Attributes, BatchHeader, BatchWriter, HEADER_BYTES};
use serde::{Deserialize, Serialize};

use crate::message::{LARGE_BYTES_MAX, check_format, format, is_format};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    CallGroupHeader as Calls, CallerSessionId as SessionId, ItemIter as Items, NoAnswerReason as Void,
    ServiceReplicaStatus as Status, ServiceRequest as Request, ServiceResponse as Response,
    ServiceStage as Stage, SnapshotReport as Saved,
};

const ENTRY_FORMAT: u8 = 1;
/// Every release refuses with these words, by which a client recognises an older node.
pub(crate) const UNKNOWN_REQUEST: &str = "the request is malformed, or from a newer release than this node's";
/// The first byte of [`ServiceResponse::Part`].
const PART: u8 = 8;
/// The most items in one request or entry.
pub(crate) const ITEMS_MAX: usize = 2048;
/// A request or a shipment takes no further item once it has this many bytes.
pub(crate) const FULL_BYTES: usize = 128 << 10;

/// A client's session with one partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct CallerSessionId {
    /// The offset of the entry that opened it, so no id comes back after an eviction.
    pub(crate) offset: u64,
    /// The client's random number, which tells it from a client of an earlier topic of that name.
    pub(crate) nonce: u64,
}

/// A numbered group of calls. It is applied once, and only after its predecessor.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CallGroupHeader {
    pub(crate) session: CallerSessionId,
    pub(crate) number: u64,
    /// The client has the answers of all earlier groups.
    pub(crate) answered_below: u64,
}

/// What a replica has found when it saved its state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotReport {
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

/// The sizes of a service's archived types. rkyv finds a value by its size, so it misreads one of another size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TypeSizes {
    pub(crate) command: u32,
    pub(crate) query: u32,
    pub(crate) answer: u32,
}

/// Asks for a channel's pushes from the number `next` on, and confirms the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names say it")]
pub struct PushPoll {
    pub channel: u64,
    /// A replica that has not applied this offset cannot know the channel.
    pub opened_at: u64,
    pub next: u64,
}

/// One start of the node in whose process a handle runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names say it")]
pub struct CallerOrigin {
    pub node: u32,
    pub incarnation: u64,
}

/// One message for some addresses of a channel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names say it")]
pub struct ChannelPush {
    pub slots: Vec<u64>,
    pub message: Bytes,
}

/// What is asked of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ServiceRequest {
    /// Opens a session for the client with this random number.
    Open(u64),
    /// The items are commands.
    Calls(CallGroupHeader),
    /// The items are queries.
    Queries {
        /// Whether any replica may answer from what it has applied.
        is_stale: bool,
    },
    /// The items are commands from the partition `.0`, in its shipment number `.1`.
    Messages(u32, u64),
    /// Tells the leader of a snapshot.
    Saved(SnapshotReport),
    /// Orders a snapshot.
    Snapshot,
    /// Asks for the replica's [`ServiceReplicaStatus`].
    Describe,
    /// Precedes the request of a client that knows [`ServiceResponse::Part`].
    Typed(TypeSizes),
    /// Waits for pushes.
    Poll(PushPoll),
    /// Orders the version of the leader's program, whatever other nodes have.
    Upgrade,
    /// Orders that the refused records are emitted again, or else dropped.
    Release {
        /// Whether they are emitted again.
        is_retry: bool,
    },
    /// Like [`Self::Open`], once the service has heard that the addresses of the node's earlier incarnations are dead.
    OpenFrom(u64, CallerOrigin),
}

impl ServiceRequest {
    fn access(&self) -> Access {
        match self {
            Self::Open(_) | Self::OpenFrom(..) | Self::Calls(_) | Self::Poll(_) | Self::Typed(_) => {
                Access::Write
            }
            Self::Queries { is_stale: false } => Access::Read,
            Self::Queries { is_stale: true } => Access::ReadAnywhere,
            Self::Messages(..) | Self::Saved(_) => Access::Node,
            Self::Snapshot | Self::Upgrade | Self::Release { .. } => Access::Alter,
            Self::Describe => Access::Describe,
        }
    }

    /// Returns the request with its items.
    pub fn encode(&self, items: &[u8]) -> Bytes {
        self.encode_typed(None, items)
    }

    pub(crate) fn encode_typed(&self, sizes: Option<TypeSizes>, items: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(64 + items.len());
        out.extend(self.access().prefix());
        out.push(format());
        if let Some(sizes) = sizes {
            out = put(out, &Self::Typed(sizes));
        }
        let mut out = put(out, self);
        out.extend_from_slice(items);
        out.into()
    }

    pub(crate) fn decode(frame: &[u8]) -> Result<(Self, Option<TypeSizes>, &[u8]), String> {
        let unknown = || UNKNOWN_REQUEST.to_owned();
        let (&[.., format], rest) = frame.split_first_chunk::<{ Access::BYTES + 1 }>().ok_or_else(unknown)?;
        let take = |bytes| postcard::take_from_bytes::<Self>(bytes).map_err(|_| unknown());
        let (sizes, (request, bytes)) = match take(rest)? {
            (Self::Typed(sizes), rest) => (Some(sizes), take(rest)?),
            plain => (None, plain),
        };
        let mut left = RequestItems(bytes);
        let count = left.by_ref().take(ITEMS_MAX).count();
        let wants_items = matches!(request, Self::Calls(_) | Self::Queries { .. } | Self::Messages(..));
        let is_whole = left.0.is_empty() && bytes.len() <= FULL_BYTES + LARGE_BYTES_MAX + 8;
        // The node has checked the client's rights against the prefix alone.
        if Access::of(frame) != Some(request.access()) || !is_whole || wants_items != (count > 0) {
            return Err(unknown());
        }
        if wants_items {
            check_format("the caller", format)?;
        }
        Ok((request, sizes, bytes))
    }
}

/// What a replica says to a [`ServiceRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ServiceResponse {
    /// The items are the answers, in order.
    Done,
    /// The session is open.
    Opened(CallerSessionId),
    /// The request may or may not take effect, and is to be repeated at the leader. The text says why.
    Again(String),
    /// The session or the channel has ended.
    Evicted,
    /// The request will never be taken.
    Refused(String),
    /// The partition stands still until an operator acts.
    Stopped(String),
    /// Answers [`ServiceRequest::Describe`]. [`ServiceDetails`] follow in place of items.
    Status(Box<ServiceReplicaStatus>),
    /// Answers [`ServiceRequest::Snapshot`] with the offset that the snapshot will have.
    Marked(u64),
    /// The items answer only the first of the group. The others and all later groups have no effect under their numbers.
    Part,
    /// Answers [`ServiceRequest::Poll`].
    Pushes(Vec<ChannelPush>),
}

impl ServiceResponse {
    /// Returns the response without items.
    pub fn encode(&self) -> Bytes {
        put(Vec::new(), self).into()
    }

    /// Returns a buffer for [`Self::Done`], to which items are added.
    pub(crate) fn begin(capacity: usize) -> Vec<u8> {
        put(Vec::with_capacity(capacity + 1), &Self::Done)
    }

    /// Turns a buffer of [`Self::begin`] into a [`Self::Part`].
    pub(crate) fn make_part(response: &mut [u8]) {
        response[0] = PART;
    }

    pub(crate) fn is_part(response: &[u8]) -> bool {
        response.first() == Some(&PART)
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
pub enum ServiceStage {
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
pub struct ServiceReplicaStatus {
    pub stage: ServiceStage,
    pub applied: u64,
    pub high_watermark: u64,
    /// The version that the log has, and the one of this node's program.
    pub version: u32,
    pub program_version: u32,
    pub snapshot: Option<SnapshotReport>,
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

/// What a replica adds to its [`ServiceReplicaStatus`], unless its node has an older release.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names say it")]
pub struct ServiceDetails {
    pub addresses: u64,
    pub refused_records: u64,
    /// How far the log's time is ahead of the node's clock.
    pub time_ahead_ms: u64,
    pub gauges: BTreeMap<String, f64>,
    pub status_line: String,
}

impl ServiceDetails {
    /// Reads what follows a [`ServiceResponse::Status`].
    pub fn decode(bytes: &[u8]) -> Self {
        postcard::from_bytes(bytes).unwrap_or_default()
    }
}

/// Why a command or query has no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoAnswerReason {
    /// It is malformed, or needs a version that the partition does not have yet. It had no effect.
    Unreadable,
    /// An operator has skipped it.
    Skipped,
    /// The query has panicked.
    Panicked,
    /// The answer is too large to be sent.
    TooLarge,
}

const NO_ANSWER_REASONS: [NoAnswerReason; 4] =
    [NoAnswerReason::Unreadable, NoAnswerReason::Skipped, NoAnswerReason::Panicked, NoAnswerReason::TooLarge];

#[inline]
pub(crate) fn put_item(out: &mut Vec<u8>, item: Result<&[u8], NoAnswerReason>) {
    let len = item.map_or_else(|void| u32::MAX - void as u32, |bytes| bytes.len() as u32);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(item.unwrap_or_default());
}

/// Iterates over items, and ends before a malformed one.
#[derive(Clone, Debug)]
pub struct ItemIter<'a>(pub &'a [u8]);

impl<'a> Iterator for ItemIter<'a> {
    type Item = Result<&'a [u8], NoAnswerReason>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (len, rest) = self.0.split_first_chunk()?;
        let len = u32::from_le_bytes(*len);
        let (item, rest) = match NO_ANSWER_REASONS.get((u32::MAX - len) as usize) {
            Some(void) => (Err(*void), rest),
            None => rest.split_at_checked(len as usize).map(|(item, rest)| (Ok(item), rest))?,
        };
        self.0 = rest;
        Some(item)
    }
}

/// Iterates over a request's items, each with whether it is marked. It ends before a malformed one.
pub(crate) struct RequestItems<'a>(pub &'a [u8]);

impl RequestItems<'_> {
    #[inline]
    pub fn put(out: &mut Vec<u8>, item: &[u8], is_marked: bool) {
        if is_marked {
            put_item(out, Err(NoAnswerReason::Unreadable));
        }
        put_item(out, Ok(item));
    }
}

impl<'a> Iterator for RequestItems<'a> {
    type Item = (&'a [u8], bool);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let mut items = ItemIter(self.0);
        let item = match items.next()? {
            Ok(item) => (item, false),
            Err(_) => (items.next()?.ok()?, true),
        };
        self.0 = items.0;
        Some(item)
    }
}

/// Why a topic will never take a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum EmitRefusal {
    TooLarge,
    Invalid,
    BadName,
}

/// A shipment of which a topic has refused some batches for good, and has taken all others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RefusedShipment {
    pub topic: String,
    pub number: u64,
    pub producer: Option<u64>,
    /// By partition. Without a route, all records count as partition 0.
    pub batches: BTreeMap<u32, EmitRefusal>,
}

/// Where a partition's output goes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum OutboxTarget {
    Partition(u32),
    Topic(String),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ServiceEntry {
    /// Does nothing. A query that waits for it sees all that was answered before the query came.
    Barrier,
    Open(u64),
    Calls(CallGroupHeader),
    Messages(u32, u64),
    /// Fires the timers in the values, if they are still due.
    Timers,
    /// The target has this shipment. A topic now has so many partitions.
    Shipped {
        to: OutboxTarget,
        number: u64,
        partitions: u32,
    },
    /// Shipments to a topic use this producer id from `number` on, in place of `old`.
    Route {
        to: OutboxTarget,
        number: u64,
        old: Option<u64>,
        producer: u64,
        partitions: u32,
    },
    /// The followers save their states here, and this node stores its own.
    Mark(u32),
    Saved(SnapshotReport),
    Version(u32),
    /// Calls that may get a [`ServiceResponse::Part`], and may be marked. This and all below need `FeatureLevel::PUSHES`.
    TypedCalls(CallGroupHeader),
    /// Channels have received their pushes below a number, or are cut off.
    Channels {
        confirmed: Vec<(u64, u64)>,
        silent: Vec<u64>,
    },
    /// Tells the service of the dead addresses in the values, unless it has heard of them.
    Closed,
    Refused(Box<RefusedShipment>),
    Release {
        is_retry: bool,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ServiceEntryHeader {
    /// The version of the leader's program. That of the first entry is the partition's first version.
    pub version: u32,
    /// How far the leader had applied the log, and its digest there.
    pub check: (u64, u64),
    pub entry: ServiceEntry,
    /// The size of the leader's type of commands. Older releases neither write nor read it.
    #[serde(skip)]
    pub command_size: Option<u32>,
}

impl ServiceEntryHeader {
    /// Returns the entry as a batch. `bytes` is about the size of the values, which say whether they are marked.
    pub fn encode<'a>(
        &self,
        time_ms: i64,
        bytes: usize,
        mut values: impl Iterator<Item = (Option<&'a [u8]>, bool)>,
    ) -> Bytes {
        let key = put(Vec::with_capacity(64), &(ENTRY_FORMAT, format(), self, self.command_size));
        let mut batch = BatchWriter::with_capacity(key.len() + 16 + bytes + bytes / 2);
        let mut push = |key, (value, is_marked)| {
            batch.push(time_ms, key, value, if is_marked { &[(b"", None)] } else { &[] })
        };
        push(Some(&key[..]), values.next().unwrap_or_default());
        values.for_each(|value| push(None, value));
        batch.finish(Attributes::default(), None)
    }

    /// Returns `None` for a batch that no service has written.
    pub fn decode(header: &BatchHeader, batch: &[u8]) -> Result<Option<Self>, String> {
        // Such a batch may be the marker that a transaction leaves also in a partition that has refused its records.
        if header.producer.is_some() || header.attributes != Attributes::default() {
            return Ok(None);
        }
        let first = records(header, batch).next().and_then(|record| record.key);
        let Some(&[ENTRY_FORMAT, format, ref head @ ..]) = first else { return Ok(None) };
        if !is_format(format) {
            return Ok(None);
        }
        let (head, rest) = postcard::take_from_bytes::<Self>(head)
            .map_err(|_| "a newer release of Highwater has written it, or no service has")?;
        check_format("the log", format)?;
        Ok(Some(Self { command_size: postcard::from_bytes(rest).unwrap_or(None), ..head }))
    }
}

/// Whether an entry's record has a header. Without one, a record ends in their count.
pub(crate) fn is_marked(record: &batch::Record<'_>) -> bool {
    record.bytes.last() != Some(&0)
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
