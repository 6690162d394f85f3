//! The decoded records that the subscribers of one core share.

use std::any::Any;
use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};
use std::rc::Rc;

use bytes::Bytes;
use highwater_shards::ids::TopicId;

use crate::api::{Read, Records};

/// What a record costs beside its bytes: its fields, its header list, and what a protocol derives from it.
const RECORD_OVERHEAD_BYTES: usize = 512;

/// A record that all subscribers of a core share. Clones are cheap.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SharedRecord(Rc<RecordFields>);

#[derive(Debug)]
struct RecordFields {
    partition: u32,
    offset: u64,
    timestamp_ms: i64,
    key: Option<Bytes>,
    value: Option<Bytes>,
    headers: Box<[(Bytes, Option<Bytes>)]>,
    derived: OnceCell<Rc<dyn Any>>,
}

impl SharedRecord {
    fn new(read: Read<'_>) -> Self {
        let share = |part: &[u8]| read.share(part);
        Self(Rc::new(RecordFields {
            partition: read.partition(),
            offset: read.offset(),
            timestamp_ms: read.timestamp_ms(),
            key: read.key().map(share),
            value: read.value_bytes(),
            headers: read.headers().map(|(name, value)| (share(name), value.map(share))).collect(),
            derived: OnceCell::new(),
        }))
    }

    /// Returns the index of the record's partition.
    pub fn partition(&self) -> u32 {
        self.0.partition
    }

    /// Returns the record's offset in its partition.
    pub fn offset(&self) -> u64 {
        self.0.offset
    }

    /// Returns the record's timestamp, in ms since 1970.
    pub fn timestamp_ms(&self) -> i64 {
        self.0.timestamp_ms
    }

    /// Returns the key, if the record has one.
    pub fn key(&self) -> Option<&[u8]> {
        self.0.key.as_deref()
    }

    /// Returns the value, or `None` for a tombstone.
    pub fn value(&self) -> Option<&Bytes> {
        self.0.value.as_ref()
    }

    /// Returns the names and values of the headers, in the order in which they were added.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.0.headers.iter().map(|(name, value)| (&name[..], value.as_deref()))
    }

    /// Returns what `make` derives from the record, such as your protocol's frame. The first subscriber of the core
    /// makes it for all. A record keeps one such value; another type is made each time.
    pub fn derived<T: 'static>(&self, make: impl FnOnce(&Self) -> T) -> Rc<T> {
        if let Some(known) = self.0.derived.get().and_then(|known| Rc::clone(known).downcast().ok()) {
            return known;
        }
        let made = Rc::new(make(self));
        self.0.derived.get_or_init(|| Rc::<T>::clone(&made));
        made
    }
}

/// All records that a partition has within a range of offsets.
pub(super) struct RecordSpan {
    pub offsets: Range<u64>,
    records: Vec<SharedRecord>,
    bytes: usize,
}

impl RecordSpan {
    pub fn new(start: u64, read: &Records) -> Self {
        let records = Vec::from_iter(read.iter().map(SharedRecord::new));
        let bytes = read.bytes() + (records.len() + 1) * RECORD_OVERHEAD_BYTES;
        Self { offsets: start..read.next_offset(), records, bytes }
    }

    pub fn deleted(offsets: Range<u64>) -> Self {
        Self { offsets, records: Vec::new(), bytes: RECORD_OVERHEAD_BYTES }
    }

    pub fn records_from(&self, offset: u64) -> &[SharedRecord] {
        &self.records[self.records.partition_point(|record| record.offset() < offset)..]
    }
}

/// A topic, a partition, and the end of a span.
type SpanKey = (TopicId, u32, u64);

/// Keeps the newest spans that fit, and at least one.
pub(super) struct SpanCache {
    spans: BTreeMap<SpanKey, Rc<RecordSpan>>,
    arrivals: VecDeque<(SpanKey, Rc<RecordSpan>)>,
    bytes: usize,
    bytes_max: usize,
    pub inserted: u64,
}

impl SpanCache {
    pub fn new(bytes_max: usize) -> Self {
        Self { spans: BTreeMap::new(), arrivals: VecDeque::new(), bytes: 0, bytes_max, inserted: 0 }
    }

    pub fn insert(&mut self, topic: TopicId, partition: u32, span: RecordSpan) {
        self.bytes += span.bytes;
        while self.bytes > self.bytes_max
            && let Some((key, oldest)) = self.arrivals.pop_front()
        {
            self.bytes -= oldest.bytes;
            if self.spans.get(&key).is_some_and(|known| Rc::ptr_eq(known, &oldest)) {
                self.spans.remove(&key);
            }
        }
        // A lookup finds the span that ends first, so none may lie within another.
        let (key, span) = ((topic, partition, span.offsets.end), Rc::new(span));
        while let Some((&inner, known)) = self.spans.range((topic, partition, 0)..key).next_back()
            && known.offsets.start >= span.offsets.start
        {
            self.spans.remove(&inner);
        }
        self.spans.insert(key, Rc::clone(&span));
        self.arrivals.push_back((key, span));
        self.inserted += 1;
    }

    pub fn find(&self, topic: TopicId, partition: u32, offset: u64) -> Option<&Rc<RecordSpan>> {
        let (key, span) =
            self.spans.range((Bound::Excluded((topic, partition, offset)), Bound::Unbounded)).next()?;
        ((key.0, key.1) == (topic, partition) && span.offsets.contains(&offset)).then_some(span)
    }
}
