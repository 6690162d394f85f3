//! Records: what a producer publishes, and what a consumer reads.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use highwater_shards::batch::{self, BatchHeader, BatchWriter};
use highwater_shards::ids::{LeaderEpoch, Offset, ProducerId, TopicId};
use highwater_shards::mail::ReadOut;
use highwater_shards::transaction::Aborted;
use highwater_shards::transaction::ledger::CommittedFilter;
use smallvec::SmallVec;

use crate::batch_list::{BatchList, Batches};
use crate::handle::{Error, ErrorKind, Reason, Result};
use crate::kafka::messages::fetch::PartitionData;

/// Maximum size of the decompressed records of one batch, in bytes.
const BATCH_BYTES_MAX: usize = 1 << 30;

/// A record to publish. It borrows its key, value and headers. The producer copies them once, into the outgoing batch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Record<'a> {
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) headers: Headers<'a>,
    pub(super) partition: Option<u32>,
    pub(super) timestamp_ms: Option<i64>,
}

type Header<'a> = (&'a [u8], Option<&'a [u8]>);

/// This is no `Cow`, which would make a record invariant in its lifetime.
#[derive(Clone, Eq)]
pub(super) enum Headers<'a> {
    Borrowed(&'a [Header<'a>]),
    Owned(Vec<Header<'a>>),
}

impl<'a> Headers<'a> {
    fn push(&mut self, header: Header<'a>) {
        match self {
            Self::Borrowed(earlier) => *self = earlier.iter().copied().chain([header]).collect(),
            Self::Owned(all) => all.push(header),
        }
    }
}

impl Default for Headers<'_> {
    #[inline]
    fn default() -> Self {
        Self::Borrowed(&[])
    }
}

impl<'a> Deref for Headers<'a> {
    type Target = [Header<'a>];

    #[inline]
    fn deref(&self) -> &Self::Target {
        match self {
            Self::Borrowed(all) => all,
            Self::Owned(all) => all,
        }
    }
}

impl<'a> FromIterator<Header<'a>> for Headers<'a> {
    fn from_iter<I: IntoIterator<Item = Header<'a>>>(headers: I) -> Self {
        Self::Owned(Vec::from_iter(headers))
    }
}

impl PartialEq for Headers<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl fmt::Debug for Headers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl<'a> Record<'a> {
    /// Returns a record with this value.
    pub fn new(value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self { value: Some(value.as_ref()), ..Self::default() }
    }

    /// Returns a tombstone: a record without a value, which deletes `key` from a compacted topic.
    pub fn tombstone(key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self { key: Some(key.as_ref()), ..Self::default() }
    }

    /// Sets the key. Records with the same key go to the same partition. Keys map to partitions as in Kafka's Java
    /// client.
    #[must_use]
    pub fn key(mut self, key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        self.key = Some(key.as_ref());
        self
    }

    /// Adds a header. A name may occur several times.
    #[must_use]
    pub fn header(mut self, name: &'a str, value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        self.headers.push((name.as_bytes(), Some(value.as_ref())));
        self
    }

    /// Adds a header whose name need not be text, and whose value may be null.
    #[must_use]
    pub fn raw_header(mut self, name: &'a [u8], value: Option<&'a [u8]>) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Replaces all headers with these names and values. Unlike [`Self::header`], this allocates nothing.
    #[must_use]
    pub fn raw_headers(mut self, headers: &'a [(&'a [u8], Option<&'a [u8]>)]) -> Self {
        self.headers = Headers::Borrowed(headers);
        self
    }

    /// Sets the partition. By default the key determines it, and records without a key rotate over all partitions.
    #[must_use]
    #[inline]
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Sets the record's timestamp, in ms since 1970. The default is the current time. -1 means none, and a record with
    /// a lower value is refused.
    #[must_use]
    #[inline]
    pub fn timestamp_ms(mut self, timestamp_ms: i64) -> Self {
        self.timestamp_ms = Some(timestamp_ms);
        self
    }

    /// Returns the size of the record's content, in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len) + 10);
        self.key.map_or(0, <[u8]>::len) + self.value.map_or(0, <[u8]>::len) + headers.sum::<usize>() + 32
    }

    /// Returns a size that a batch with this record has at least, without compression.
    #[inline]
    pub(super) fn batch_bytes_min(&self) -> usize {
        self.bytes() + batch::HEADER_BYTES - 25 - 8 * self.headers.len()
    }

    /// A leader checks this only for a batch's first record, and then refuses the whole batch as malformed.
    #[inline]
    pub(super) fn has_negative_timestamp(&self) -> bool {
        self.timestamp_ms.is_some_and(|ms| ms < -1)
    }

    /// Adds the record to a batch. `now_ms` is the default timestamp.
    #[inline]
    pub(super) fn write(&self, batch: &mut BatchWriter, now_ms: i64) {
        batch.push(self.timestamp_ms.unwrap_or(now_ms), self.key, self.value, &self.headers);
    }

    pub(super) fn into_owned(self) -> OwnedRecord {
        let owned = |bytes: &[u8]| bytes.to_vec();
        OwnedRecord {
            key: self.key.map(owned),
            value: self.value.map(owned),
            headers: self.headers.iter().map(|(name, value)| (name.to_vec(), value.map(owned))).collect(),
            partition: self.partition,
            timestamp_ms: self.timestamp_ms,
        }
    }
}

pub(super) fn negative_timestamp(topic: &str) -> Error {
    let why = format!(
        "a record for `{topic}` has a negative timestamp: give milliseconds since 1970, or -1 for none"
    );
    Error::new(ErrorKind::Invalid, why).because(Reason::RecordRefused)
}

/// Forwards a record with its key, value, timestamp and headers. The partition is chosen anew.
impl<'a> From<Read<'a>> for Record<'a> {
    fn from(read: Read<'a>) -> Self {
        let (headers, timestamp_ms) = (read.headers().collect(), Some(read.timestamp_ms));
        Self { key: read.key(), value: read.value(), headers, partition: None, timestamp_ms }
    }
}

/// Forwards a job like a record that was read.
impl<'a> From<&'a super::Job> for Record<'a> {
    fn from(job: &'a super::Job) -> Self {
        Self {
            key: job.key.as_deref(),
            value: job.value.as_deref(),
            headers: job.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect(),
            partition: None,
            timestamp_ms: Some(job.timestamp_ms),
        }
    }
}

/// An owned copy of a record, kept while the producer's buffer is full.
pub(super) struct OwnedRecord {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    partition: Option<u32>,
    timestamp_ms: Option<i64>,
}

impl OwnedRecord {
    pub fn borrow(&self) -> Record<'_> {
        Record {
            key: self.key.as_deref(),
            value: self.value.as_deref(),
            headers: self.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect(),
            partition: self.partition,
            timestamp_ms: self.timestamp_ms,
        }
    }
}

/// Returns the batches and the aborted transactions of a Fetch response. Drops a truncated last batch.
#[doc(hidden)]
pub fn fetched(data: &PartitionData) -> ReadOut {
    let mut fetched = data.records.clone().unwrap_or_default();
    let mut batches = Vec::new();
    while let Ok(header) = batch::parse_header(&fetched)
        && fetched.len() >= header.len as usize
    {
        batches.push(fetched.split_to(header.len as usize));
    }
    let aborted = data.aborted_transactions.iter().flatten().map(|txn| Aborted {
        first: Offset::from_wire(txn.first_offset).unwrap_or_default(),
        producer: ProducerId(txn.producer_id.cast_unsigned()),
    });
    let mut aborted: Vec<_> = aborted.collect();
    aborted.sort_unstable();
    ReadOut { records: batches, aborted, ..ReadOut::default() }
}

/// A consumer group as the reader of one topic.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct GroupTopic {
    pub group: Arc<str>,
    pub topic: TopicId,
    /// Names one member's reading of the records' partition, which ends when it loses the partition or reads it again.
    pub reading: u128,
}

/// Records from one read of one partition. They share memory with the log.
#[derive(Clone)]
pub struct Records {
    topic: Arc<str>,
    high_watermark: Offset,
    partition: u32,
    batches: BatchList,
    /// The requested start offset; the first batch may also hold earlier records.
    pub(super) from: Offset,
    /// The offset after the last record.
    pub(super) next: Offset,
    /// Whether compaction has removed records between `from` and `next`.
    pub(super) has_holes: bool,
    /// The leader epochs of the batches that were read, each with the offset of its first one.
    pub(super) epochs: SmallVec<[(LeaderEpoch, Offset); 1]>,
    /// The group whose member has read the records, and so may commit them.
    pub(super) read_by: Option<GroupTopic>,
}

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "records {} to {} of partition {}", self.from, self.next, self.partition)
    }
}

/// Returns a batch's records, all of which can be read. A leader checks only those that are not compressed.
fn unpack(header: &BatchHeader, bytes: &Bytes) -> Result<Bytes, String> {
    let mut unpacked = Vec::new();
    let plain =
        batch::plain_records(header, bytes, BATCH_BYTES_MAX, &mut unpacked).map_err(|why| why.to_string())?;
    if header.attributes.compression() == Some(batch::Compression::None) {
        return Ok(bytes.slice_ref(plain));
    }
    batch::Records::new(header, plain)
        .try_for_each(|record| record.map(drop))
        .map_err(|why| why.to_string())?;
    Ok(unpacked.into())
}

impl Records {
    /// Wraps the batches of a log read, and filters out transaction markers and aborted transactions.
    #[doc(hidden)]
    pub fn new(topic: &Arc<str>, partition: u32, from: Offset, mut read: ReadOut) -> Result<Self> {
        Self::drain(topic, partition, from, &mut read)
    }

    /// Like [`Self::new`], but leaves the emptied list of batches in `read`.
    pub(super) fn drain(topic: &Arc<str>, partition: u32, from: Offset, read: &mut ReadOut) -> Result<Self> {
        let damaged = |why: String| {
            Error::new(
                ErrorKind::Damaged,
                format!("records of partition {partition} from offset {from} on: {why}"),
            )
        };
        let (mut batches, mut next) = (BatchList::new(), from);
        let (mut has_holes, mut epochs) = (false, SmallVec::<[(LeaderEpoch, Offset); 1]>::new());
        batches.0.reserve(read.records.len());
        let mut filter = CommittedFilter::new(&read.aborted);
        for bytes in read.records.drain(..) {
            let header = batch::parse_header(&bytes).map_err(|why| damaged(why.to_string()))?;
            let base = header.base().ok_or_else(|| damaged("a batch has no offset".into()))?;
            let end = base.plus(header.offsets());
            match filter.delivers(&header).then(|| unpack(&header, &bytes)).transpose() {
                Ok(plain) => batches.0.extend(plain.map(|plain| (header, plain))),
                // The records before it are delivered first, and the next read begins here.
                Err(_) if next > from => break,
                Err(why) => return Err(damaged(format!("{why}; to give them up, go on at offset {end}"))),
            }
            has_holes |= base > next || u64::from(header.records) < header.offsets();
            let epoch = LeaderEpoch::from_wire(header.leader_epoch);
            epochs.extend(
                epoch.filter(|epoch| epochs.last().is_none_or(|(last, _)| last != epoch)).zip(Some(next)),
            );
            next = next.max(end);
        }
        let (topic, high_watermark) = (Arc::clone(topic), read.high_watermark);
        Ok(Self { topic, high_watermark, partition, batches, from, next, has_holes, epochs, read_by: None })
    }

    /// Splits the first `count` records off, unless there are no more than that.
    pub(super) fn split_first(&mut self, count: usize) -> Option<Self> {
        let next = Offset(self.iter().nth(count)?.offset);
        let (mut batches, rest) = (BatchList::new(), &mut self.batches.0);
        let base = |header: &BatchHeader| header.base().unwrap_or_default();
        while base(&rest[0].0).plus(rest[0].0.offsets()) <= next {
            batches.0.extend(rest.pop_front());
        }
        let (header, plain) = &mut rest[0];
        let (records, bytes) = batch::Records::new(header, plain)
            .map_while(Result::ok)
            .take_while(|record| base(header).plus(record.offset_delta.into()) < next)
            .fold((0, 0), |(records, bytes), record| (records + 1, bytes + record.bytes.len()));
        batches.0.push_back((BatchHeader { records, ..*header }, plain.split_to(bytes)));
        header.records -= records;
        let (from, topic) = (std::mem::replace(&mut self.from, next), Arc::clone(&self.topic));
        Some(Self { topic, batches, from, next, epochs: self.epochs.clone(), read_by: None, ..*self })
    }

    /// Whether there is nothing to deliver: the read was empty, or held only transaction markers and aborted records.
    pub(super) fn has_nothing_to_deliver(&self) -> bool {
        self.batches.0.is_empty()
    }

    /// Returns the size of the decompressed batches.
    pub(super) fn bytes(&self) -> usize {
        self.batches.0.iter().map(|(_, plain)| plain.len()).sum()
    }

    pub(super) fn batches(&self) -> &Batches {
        &self.batches.0
    }

    /// Returns the name of the topic that the records are from.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the offset after the last record that was committed when these were read.
    pub fn high_watermark(&self) -> u64 {
        self.high_watermark.0
    }

    /// Returns the index of the partition that the records are from.
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// Returns the offset after the last record, where the next read starts.
    pub fn next_offset(&self) -> u64 {
        self.next.0
    }

    /// Returns the records in order. Unlike `for record in &records`, which boxes its iterator, this allocates nothing.
    pub fn iter(&self) -> impl Iterator<Item = Read<'_>> + Send {
        ReadIter { of: self, batches: self.batches.0.iter(), current: None }
    }
}

struct ReadIter<'a> {
    of: &'a Records,
    batches: std::collections::vec_deque::Iter<'a, (BatchHeader, Bytes)>,
    /// The batch that is being read, its base offset, and its unread records.
    current: Option<(&'a (BatchHeader, Bytes), Offset, batch::Records<'a>)>,
}

impl<'a> Iterator for ReadIter<'a> {
    type Item = Read<'a>;

    #[inline]
    fn next(&mut self) -> Option<Read<'a>> {
        loop {
            if let Some(((header, memory), base, records)) = &mut self.current
                && let Some(Ok(record)) = records.next()
            {
                let offset = base.0 + u64::from(record.offset_delta);
                if offset < self.of.from.0 {
                    continue;
                }
                let timestamp_ms = header.timestamp_ms(record.timestamp_delta_ms);
                return Some(Read { partition: self.of.partition, offset, timestamp_ms, record, memory });
            }
            let next @ (header, plain) = self.batches.next()?;
            self.current =
                Some((next, header.base().unwrap_or_default(), batch::Records::new(header, plain)));
        }
    }
}

impl<'a> IntoIterator for &'a Records {
    type Item = Read<'a>;
    type IntoIter = Box<dyn Iterator<Item = Read<'a>> + Send + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

/// A record that was read.
#[derive(Clone, Copy)]
pub struct Read<'a> {
    partition: u32,
    offset: u64,
    timestamp_ms: i64,
    record: batch::Record<'a>,
    memory: &'a Bytes,
}

impl fmt::Debug for Read<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "record {} of partition {}", self.offset, self.partition)
    }
}

impl<'a> Read<'a> {
    /// Returns the index of the record's partition.
    #[inline]
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// Returns the record's offset in its partition.
    #[inline]
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the record's timestamp, in ms since 1970.
    #[inline]
    pub fn timestamp_ms(&self) -> i64 {
        self.timestamp_ms
    }

    /// Returns the key, if the record has one.
    #[inline]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.record.key
    }

    /// Returns the value, or `None` for a tombstone.
    #[inline]
    pub fn value(&self) -> Option<&'a [u8]> {
        self.record.value
    }

    /// Returns the value as reference-counted `Bytes`, without a copy. The result can outlive the [`Records`].
    ///
    /// It keeps all the memory alive that the value was read from: a block of the journal, a read from the disk, or
    /// another node's response. That can be megabytes for a small value, so keep [`Self::value_copy`] instead.
    pub fn value_bytes(&self) -> Option<Bytes> {
        self.record.value.map(|value| self.share(value))
    }

    /// Returns a copy of the value, which holds no other memory.
    pub fn value_copy(&self) -> Option<Bytes> {
        self.record.value.map(Bytes::copy_from_slice)
    }

    /// Returns a part of this record without a copy.
    pub(super) fn share(&self, part: &[u8]) -> Bytes {
        self.memory.slice_ref(part)
    }

    /// Returns the names and values of the headers, in the order in which they were added.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Send + use<'a> {
        self.record.headers()
    }
}

#[cfg(all(test, feature = "compression"))]
mod tests {
    use super::*;

    #[test]
    fn a_compressed_batch_that_lacks_records_is_an_error_after_the_batches_before_it() {
        let stored = [(0, 1), (1, 3)].map(|(base, claimed)| {
            let (mut writer, mut stored) = (BatchWriter::default(), bytes::BytesMut::new());
            Record::new(&[0; 200]).write(&mut writer, 0);
            writer.set_body(claimed, writer.clone().body());
            let packed = writer.finish_with(batch::Compression::Lz4, None);
            batch::put_patched(&mut stored, &packed, Offset(base), LeaderEpoch(0));
            stored.freeze()
        });
        let read = |from: usize| {
            let read = ReadOut { records: stored[from..].to_vec(), ..ReadOut::default() };
            Records::new(&"t".into(), 0, Offset(from as u64), read)
        };
        assert_eq!(read(0).map(|records| (records.iter().count(), records.next_offset())), Ok((1, 1)));
        assert!(read(1).unwrap_err().to_string().contains("go on at offset 4"));
    }
}
