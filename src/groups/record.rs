//! The records of the internal topics, and the batches that hold them. This module does no I/O.

use bytes::Bytes;
use highwater_shards::batch::{self, Attributes, BatchProducer, BatchWriter, Records};
use highwater_shards::ids::{ProducerId, TopicId};
use highwater_shards::transaction::marker::TxnMarker;
use highwater_shards::transaction::{Outcome, Producer};

/// Size limit for combining records into one append, in bytes. It is half of Kafka's default `max.message.bytes`.
pub const APPEND_BYTES_MAX: usize = 512 * 1024;
/// Maximum decompressed size of one batch's records, in bytes. The coordinator never writes a larger
/// batch, but another tool could.
const BATCH_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The key of the record header that holds [`CoordinatorRecord::topic_id`].
const TOPIC_ID: &[u8] = b"topic-id";

/// A record of a compacted internal topic.
pub trait CoordinatorRecord: Sized {
    /// Returns an upper bound for the size of the record, in bytes.
    fn bytes_max(&self) -> usize;

    fn key(&self) -> Vec<u8>;

    /// Encodes the record's value. Returns `None` for a tombstone.
    fn value(&self) -> Option<Vec<u8>>;

    /// Returns the id of the topic that the record is about, if it is about one.
    fn topic_id(&self) -> Option<TopicId> {
        None
    }

    /// Decodes a record. Returns `None` if it is of another kind, such as a record that another tool wrote.
    fn decode(key: &[u8], value: Option<&[u8]>, topic_id: Option<TopicId>) -> Option<Self>;
}

/// A record or a transaction marker that was read from an internal topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CoordinatorLogItem<R> {
    Plain(R),
    /// A record that takes effect if this producer's transaction commits.
    Pending(ProducerId, R),
    End(ProducerId, Outcome),
}

/// Decodes record batches and passes their content to `take`, in order. Returns the log offset after the last batch,
/// or `None` if the bytes are not valid stored batches.
pub fn replay<R: CoordinatorRecord>(
    mut batches: &[u8],
    mut take: impl FnMut(CoordinatorLogItem<R>),
) -> Option<u64> {
    let mut next = None;
    while !batches.is_empty() {
        let header = batch::parse_header(batches).ok()?;
        let (bytes, rest) = batches.split_at_checked(header.len as usize)?;
        next = Some(header.base()?.plus(header.offsets()).0);
        batches = rest;
        let producer = header.transactional().map(|producer| producer.id);
        if let Some(marker) = TxnMarker::parse(&header, bytes) {
            take(CoordinatorLogItem::End(producer?, marker.outcome));
            continue;
        }
        let mut plain = Vec::new();
        let records = batch::plain_records(&header, bytes, BATCH_BYTES_MAX, &mut plain).ok()?;
        for record in Records::new(&header, records) {
            let record = record.ok()?;
            let header = record.headers().find(|(key, _)| *key == TOPIC_ID).and_then(|(_, value)| value);
            let topic_id = header.and_then(|id| id.try_into().ok()).map(TopicId::from_bytes);
            match (record.key.and_then(|key| R::decode(key, record.value, topic_id)), producer) {
                (Some(record), None) => take(CoordinatorLogItem::Plain(record)),
                (Some(record), Some(producer)) => take(CoordinatorLogItem::Pending(producer, record)),
                (None, _) => {}
            }
        }
    }
    next
}

/// Encodes records as batches, which are transactional if `producer` is given. The result is one batch unless the
/// records total more than [`APPEND_BYTES_MAX`].
pub fn batches<'a, R: CoordinatorRecord + 'a>(
    wall_ms: i64,
    producer: Option<Producer>,
    records: impl Iterator<Item = &'a R>,
) -> Vec<Bytes> {
    let attributes = if producer.is_some() { Attributes::OF_TRANSACTION } else { Attributes::default() };
    let finish = |batch: BatchWriter| batch.finish(attributes, producer.map(BatchProducer::without_sequence));
    let (mut all, mut batch) = (Vec::new(), BatchWriter::default());
    for record in records {
        if batch.bytes() > APPEND_BYTES_MAX {
            all.push(finish(std::mem::take(&mut batch)));
        }
        let topic_id = record.topic_id().map(TopicId::to_bytes);
        let header = topic_id.as_ref().map(|id| (TOPIC_ID, Some(&id[..])));
        batch.push(wall_ms, Some(&record.key()), record.value().as_deref(), header.as_slice());
    }
    all.push(finish(batch));
    all
}
