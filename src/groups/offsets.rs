//! A group's committed offsets: the in-memory table, and the record format in `__consumer_offsets`.
//!
//! This module is pure. The records have Kafka's format, so that tools can read the topic. A key names the group, the
//! topic and the partition. The latest record for a key wins, and a record without a value removes the offset. A
//! record header holds the topic's id, so that a new topic of the same name does not inherit the offset.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};

use super::record::CoordinatorRecord;
use highwater_metadata::groups::request::{Committed, FetchedOffsets};
use highwater_metadata::image::Image;
use highwater_metadata::mirrors::is_copied_offset;
use highwater_shards::ids::TopicId;

/// The key version of offset records. Kafka also writes records with key version 2, for group state. Highwater does
/// not, because it keeps group state in the metadata log.
const KEY_VERSION: u16 = 1;
const VALUE_VERSION: u16 = 3;
/// The memory that a committed offset takes, without its metadata.
const OFFSET_BYTES: usize = 112;
/// The memory that a group takes for each topic in which it has offsets, without the topic's name.
const TOPIC_BYTES: usize = 256;

/// A committed offset, with the time of the commit in ms since the Unix epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredOffset {
    pub committed: Committed,
    pub at_ms: i64,
    /// The id that the topic had when the offset was committed; `None` if the stored record has no topic id.
    pub topic_id: Option<TopicId>,
}

impl StoredOffset {
    /// Whether the offset is that of a mirror that still exists. It does not expire then.
    pub fn is_mirrored(&self, image: &Image) -> bool {
        is_copied_offset(self.committed.leader_epoch)
            && self
                .topic_id
                .and_then(|id| image.mirrors.topics.get(&id))
                .is_some_and(|copy| copy.mirror.is_some())
    }

    /// Whether this committed offset still applies, meaning that its topic has not been deleted or recreated. An offset
    /// that was stored without a topic id always applies.
    pub fn is_current(&self, image: &Image, topic: &str) -> bool {
        self.topic_id.is_none_or(|id| {
            image.topic(topic).is_some_and(|topic| topic.id == id || image.mirrors.has_replaced(topic.id, id))
        })
    }
}

/// The committed offsets of one group, by topic and partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OffsetTable {
    /// Sorted by name. Most groups have few topics and partitions, and a tree would reserve room for eleven of each.
    topics: Vec<(String, OffsetsByPartition)>,
    bytes: usize,
}

type OffsetsByPartition = BTreeMap<i32, Box<StoredOffset>>;

impl OffsetTable {
    pub fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    pub fn get(&self, topic: &str, partition: i32) -> Option<&StoredOffset> {
        self.topics[self.find(topic).ok()?].1.get(&partition).map(Box::as_ref)
    }

    fn find(&self, topic: &str) -> Result<usize, usize> {
        self.topics.binary_search_by(|(name, _)| name.as_str().cmp(topic))
    }

    /// Estimates the memory that the offsets take, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns by how much a commit in these partitions would raise [`Self::bytes`].
    pub fn growth(&self, topic: &str, partitions: &[(i32, Committed)]) -> usize {
        let known = self.find(topic).ok().map(|at| &self.topics[at].1);
        let of = |(partition, new): &(i32, Committed)| match known.and_then(|known| known.get(partition)) {
            Some(old) => new.metadata.len().saturating_sub(old.committed.metadata.len()),
            None => OFFSET_BYTES + new.metadata.len(),
        };
        let is_new_topic = known.is_none() && !partitions.is_empty();
        usize::from(is_new_topic) * (TOPIC_BYTES + topic.len()) + partitions.iter().map(of).sum::<usize>()
    }

    pub fn topics(&self) -> impl Iterator<Item = (&String, &OffsetsByPartition)> {
        self.topics.iter().map(|(name, partitions)| (name, partitions))
    }

    /// Returns the committed offsets of the given partitions, or all committed offsets if `topics` is `None`.
    pub fn fetch(&self, image: &Image, topics: Option<&[(String, Vec<i32>)]>) -> FetchedOffsets {
        let committed = |topic: &str, partition| {
            let stored_offset =
                self.get(topic, partition).filter(|stored_offset| stored_offset.is_current(image, topic))?;
            let mut committed = stored_offset.committed.clone();
            let hides = |id| image.mirrors.hides_epoch(id, committed.leader_epoch);
            if is_copied_offset(committed.leader_epoch)
                || image.topic(topic).is_some_and(|topic| hides(topic.id))
            {
                committed.leader_epoch = -1;
            }
            Some(committed)
        };
        let Some(topics) = topics else {
            let of = |(topic, all): (&String, &OffsetsByPartition)| {
                let found: Vec<_> =
                    all.keys().filter_map(|&p| Some((p, Some(committed(topic, p)?)))).collect();
                (!found.is_empty()).then(|| (topic.clone(), found))
            };
            return self.topics().filter_map(of).collect();
        };
        let of = |(topic, partitions): &(String, Vec<i32>)| {
            (topic.clone(), partitions.iter().map(|&p| (p, committed(topic, p))).collect())
        };
        topics.iter().map(of).collect()
    }

    /// Sets the offset of a partition, or removes it.
    pub fn put(&mut self, topic: &str, partition: i32, stored_offset: Option<StoredOffset>) {
        let bytes_of = |stored_offset: &StoredOffset| OFFSET_BYTES + stored_offset.committed.metadata.len();
        let at = self.find(topic).unwrap_or_else(|at| {
            self.topics.reserve_exact(1);
            self.topics.insert(at, (topic.to_owned(), OffsetsByPartition::new()));
            self.bytes += TOPIC_BYTES + topic.len();
            at
        });
        let partitions = &mut self.topics[at].1;
        self.bytes += stored_offset.as_ref().map_or(0, bytes_of);
        let old = match stored_offset {
            Some(stored_offset) => partitions.insert(partition, Box::new(stored_offset)),
            None => partitions.remove(&partition),
        };
        self.bytes -= old.as_deref().map_or(0, bytes_of);
        if partitions.is_empty() {
            self.topics.remove(at);
            self.bytes -= TOPIC_BYTES + topic.len();
        }
    }
}

/// A change to one committed offset. It is stored as one record in `__consumer_offsets`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OffsetChange {
    pub group: String,
    pub topic: String,
    pub partition: i32,
    pub new: Option<StoredOffset>,
}

pub(super) fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_u16(u16::try_from(text.len()).expect("names and metadata are short"));
    out.put_slice(text.as_bytes());
}

pub(super) fn get_text(bytes: &mut &[u8]) -> Option<String> {
    let len = bytes.try_get_u16().ok()?;
    let (text, rest) = bytes.split_at_checked(len.into())?;
    *bytes = rest;
    String::from_utf8(text.to_vec()).ok()
}

impl CoordinatorRecord for OffsetChange {
    fn bytes_max(&self) -> usize {
        self.group.len()
            + self.topic.len()
            + self.new.as_ref().map_or(0, |stored_offset| stored_offset.committed.metadata.len())
            + 96
    }

    fn key(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(10 + self.group.len() + self.topic.len());
        out.put_u16(KEY_VERSION);
        put_text(&mut out, &self.group);
        put_text(&mut out, &self.topic);
        out.put_i32(self.partition);
        out
    }

    fn value(&self) -> Option<Vec<u8>> {
        let StoredOffset { committed, at_ms, .. } = self.new.as_ref()?;
        let mut out = Vec::with_capacity(24 + committed.metadata.len());
        out.put_u16(VALUE_VERSION);
        out.put_i64(committed.offset);
        out.put_i32(committed.leader_epoch);
        put_text(&mut out, &committed.metadata);
        out.put_i64(*at_ms);
        Some(out)
    }

    fn topic_id(&self) -> Option<TopicId> {
        self.new.as_ref()?.topic_id
    }

    fn decode(mut key: &[u8], value: Option<&[u8]>, topic_id: Option<TopicId>) -> Option<Self> {
        // Version 0 has the same fields.
        if key.try_get_u16().ok()? > KEY_VERSION {
            return None;
        }
        let (group, topic) = (get_text(&mut key)?, get_text(&mut key)?);
        let partition = key.try_get_i32().ok()?;
        let new = match value {
            Some(value) => Some(decode_value(value, topic_id)?),
            None => None,
        };
        Some(Self { group, topic, partition, new })
    }
}

fn decode_value(mut value: &[u8], topic_id: Option<TopicId>) -> Option<StoredOffset> {
    let version = value.try_get_u16().ok()?;
    let offset = value.try_get_i64().ok()?;
    let leader_epoch = if version >= 3 { value.try_get_i32().ok()? } else { -1 };
    let metadata = get_text(&mut value)?;
    let at_ms = value.try_get_i64().ok()?;
    Some(StoredOffset { committed: Committed { offset, leader_epoch, metadata }, at_ms, topic_id })
}

#[cfg(test)]
mod tests {
    use highwater_shards::batch::{BatchBuilder, put_patched};
    use highwater_shards::ids::{LeaderEpoch, Offset};

    use super::*;
    use crate::record::{CoordinatorLogItem, replay};

    fn change(partition: i32, offset: Option<i64>) -> OffsetChange {
        let committed = |offset| Committed { offset, leader_epoch: 4, metadata: "there".into() };
        let new =
            offset.map(|offset| StoredOffset { committed: committed(offset), at_ms: 77, topic_id: None });
        OffsetChange { group: "billing".into(), topic: "orders".into(), partition, new }
    }

    #[test]
    fn records_are_those_of_kafka_and_come_back_as_they_went_in() {
        let one = change(5, Some(42));
        assert_eq!(one.key(), b"\0\x01\0\x07billing\0\x06orders\0\0\0\x05");
        let value = b"\0\x03\0\0\0\0\0\0\0\x2a\0\0\0\x04\0\x05there\0\0\0\0\0\0\0\x4d";
        assert_eq!(one.value().as_deref(), Some(&value[..]));
        let all = [change(0, Some(1)), change(1, Some(2)), change(0, None)];
        let mut batch = BatchBuilder::new().record(5, Some(b"\0\x02\0\x01g"), Some(b"a group of Kafka"));
        for change in &all {
            batch = batch.record(5, Some(&change.key()), change.value().as_deref());
        }
        let mut stored = bytes::BytesMut::new();
        put_patched(&mut stored, &batch.build(), Offset(10), LeaderEpoch(1));
        let (mut seen, mut offsets) = (Vec::new(), OffsetTable::default());
        let next = replay::<OffsetChange>(&stored, |logged| {
            let CoordinatorLogItem::Plain(change) = logged else { panic!("{logged:?}") };
            offsets.put(&change.topic, change.partition, change.new.clone());
            seen.push(change);
        });
        assert_eq!((next, seen), (Some(14), all.to_vec()));
        assert_eq!(offsets.get("orders", 0), None);
        assert_eq!(offsets.get("orders", 1).map(|stored_offset| stored_offset.committed.offset), Some(2));
        assert_eq!(replay::<OffsetChange>(b"damage", |_| ()), None);
    }
}
