//! The records that a service emits, and those that their topics have refused for good.
//!
//! In an outbox a record is three items: a head, the key and the value. The head is the time. Unless the record is
//! plain, items follow in it: the partition or nothing, a byte unless it is a tombstone, and each header's name and value.

use std::collections::VecDeque;
use std::fmt;

use highwater_shards::batch::BatchWriter;
use serde::{Deserialize, Serialize};

use crate::wire::{EmitRefusal, ItemIter, put_item};

/// Beyond this, the oldest refused records are dropped.
const REFUSED_BYTES_MAX: usize = 16 << 20;
const NAMED_BYTES_MAX: usize = 64;

/// A record for [`Step::emit_record`](crate::service::Step::emit_record).
#[derive(Clone, Debug)]
#[must_use]
#[non_exhaustive]
pub struct Emit<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: Option<&'a [u8]>,
    partition: Option<u32>,
    headers: Vec<u8>,
}

impl<'a> Emit<'a> {
    /// Returns a record without a key.
    pub fn new(value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self { key: &[], value: Some(value.as_ref()), partition: None, headers: Vec::new() }
    }

    /// Returns a record without a value, which deletes its key from a compacted topic.
    pub fn tombstone(key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self { key: key.as_ref(), value: None, partition: None, headers: Vec::new() }
    }

    /// Sets the key, which chooses the partition. An empty key counts as none.
    pub fn key(self, key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self { key: key.as_ref(), ..self }
    }

    /// Chooses the partition, whatever the key is. The index is taken modulo the number of the topic's partitions.
    pub fn partition(self, index: u32) -> Self {
        Self { partition: Some(index), ..self }
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: &(impl AsRef<[u8]> + ?Sized)) -> Self {
        put_item(&mut self.headers, Ok(name.as_bytes()));
        put_item(&mut self.headers, Ok(value.as_ref()));
        self
    }

    /// Returns `None` for a plain record.
    pub(crate) fn long_head(&self, time: [u8; 8]) -> Option<Vec<u8>> {
        if self.value.is_some() && self.partition.is_none() && self.headers.is_empty() {
            return None;
        }
        let mut head = Vec::with_capacity(24 + self.headers.len());
        head.extend(time);
        put_item(&mut head, Ok(self.partition.map(u32::to_le_bytes).as_slice().as_flattened()));
        put_item(&mut head, Ok(self.value.map(|_| 1).as_slice()));
        head.extend_from_slice(&self.headers);
        Some(head)
    }
}

/// The three items of a record.
#[derive(Clone, Copy)]
pub(crate) struct EmittedRecord<'a>(pub [&'a [u8]; 3]);

impl<'a> EmittedRecord<'a> {
    pub fn all(items: &'a [u8]) -> impl Iterator<Item = Self> {
        let mut items = ItemIter(items).flatten();
        std::iter::from_fn(move || Some(Self([items.next()?, items.next()?, items.next()?])))
    }

    pub fn join(records: &[Self]) -> Vec<u8> {
        let mut items = Vec::new();
        records.iter().flat_map(|record| record.0).for_each(|item| put_item(&mut items, Ok(item)));
        items
    }

    pub fn key(self) -> Option<&'a [u8]> {
        Some(self.0[1]).filter(|key| !key.is_empty())
    }

    pub fn partition(self) -> Option<u32> {
        let index = ItemIter(self.0[0].get(8..)?).next()?.ok()?;
        index.try_into().ok().map(u32::from_le_bytes)
    }

    pub fn bytes(self) -> usize {
        self.0.iter().map(|item| item.len()).sum()
    }

    /// `timestamp` turns the time of the record's step into that of the record.
    pub fn write(self, batch: &mut BatchWriter, timestamp: impl Fn(i64) -> i64) {
        let [head, _, value] = self.0;
        let (time, more) = head.split_first_chunk().unwrap_or((&[0; 8], &[]));
        let mut items = ItemIter(more).flatten().skip(1);
        let has_value = items.next().is_none_or(|flag| !flag.is_empty());
        let headers = Vec::from_iter(std::iter::from_fn(|| Some((items.next()?, items.next()))));
        let value = has_value.then_some(value);
        batch.push(timestamp(i64::from_le_bytes(*time)), self.key(), value, &headers);
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RefusedRecord {
    pub topic: String,
    pub items: Vec<u8>,
    why: EmitRefusal,
}

impl RefusedRecord {
    fn bytes(&self) -> usize {
        64 + self.topic.len() + self.items.len()
    }
}

impl fmt::Display for RefusedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(EmittedRecord([_, key, value])) = EmittedRecord::all(&self.items).next() else {
            return Ok(());
        };
        let [topic, name] =
            [self.topic.as_bytes(), key].map(|all| all[..all.len().min(NAMED_BYTES_MAX)].escape_ascii());
        let why = match self.why {
            EmitRefusal::TooLarge => {
                "it is over the topic's max.message.bytes, or over the service's EMIT_BYTES_MAX"
            }
            EmitRefusal::Invalid if key.is_empty() => "a compacted topic needs a key",
            EmitRefusal::Invalid => "the topic finds it invalid",
            EmitRefusal::BadName => "no ordinary topic can have this name",
        };
        write!(f, "key \"{name}\" with {} bytes for \"{topic}\": {why}", value.len())
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RefusedRecords {
    pub kept: VecDeque<RefusedRecord>,
    /// Also counts those that were dropped.
    pub count: u64,
    bytes: usize,
}

impl RefusedRecords {
    pub fn is_consistent(&self) -> bool {
        self.bytes == self.kept.iter().map(RefusedRecord::bytes).sum::<usize>()
    }

    pub fn add(&mut self, topic: &str, record: EmittedRecord<'_>, why: EmitRefusal) {
        let record = RefusedRecord { topic: topic.to_owned(), items: EmittedRecord::join(&[record]), why };
        self.bytes += record.bytes();
        while self.bytes > REFUSED_BYTES_MAX
            && let Some(oldest) = self.kept.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
        self.kept.push_back(record);
        self.count = self.count.saturating_add(1);
    }
}
