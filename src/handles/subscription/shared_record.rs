//! A decoded record, as the subscribers of one core share it.

use std::any::Any;
use std::cell::OnceCell;
use std::rc::Rc;

use bytes::Bytes;
use highwater_shards::batch::{BatchHeader, Record};

pub(super) fn offset_of(header: &BatchHeader, record: &Record<'_>) -> u64 {
    header.base().unwrap_or_default().0 + u64::from(record.offset_delta)
}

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
    /// `memory` holds the record's bytes.
    pub(super) fn new(partition: u32, header: &BatchHeader, record: &Record<'_>, memory: &Bytes) -> Self {
        let share = |part: &[u8]| memory.slice_ref(part);
        Self(Rc::new(RecordFields {
            partition,
            offset: offset_of(header, record),
            timestamp_ms: header.timestamp_ms(record.timestamp_delta_ms),
            key: record.key.map(share),
            value: record.value.map(share),
            headers: record.headers().map(|(name, value)| (share(name), value.map(share))).collect(),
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
