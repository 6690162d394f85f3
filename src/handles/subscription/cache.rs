//! The reads that the subscribers of one core share. A decoded record can cost fifty times its bytes, so the cache keeps
//! the bytes, and decodes a slice of a batch when a subscriber wants one of its records.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};
use std::rc::Rc;

use bytes::Bytes;
use highwater_shards::batch::{self, BatchHeader, Record};
use highwater_shards::ids::TopicId;

use super::deferred::DeferredWork;
use super::shared_record::{SharedRecord, offset_of};
use crate::Records;

/// What a decoded record costs beside its bytes: its fields, its header list, and what a protocol derives from it.
const RECORD_OVERHEAD_BYTES: usize = 512;
const SPAN_OVERHEAD_BYTES: usize = 256;
const SLICE_RECORDS: usize = 64;

/// Up to [`SLICE_RECORDS`] records of one batch.
struct RecordSlice {
    header: BatchHeader,
    /// The slice's part of the decompressed batch.
    bytes: Bytes,
    /// No record of the slice has this offset or a later one.
    end: u64,
    /// Empty until a record is wanted, and again after an eviction.
    decoded: Vec<SharedRecord>,
}

impl RecordSlice {
    fn records(&self) -> impl Iterator<Item = Record<'_>> {
        batch::Records::new(&self.header, &self.bytes).map_while(Result::ok).take(SLICE_RECORDS)
    }

    fn decode(&mut self, partition: u32) {
        let decode = |record| SharedRecord::new(partition, &self.header, &record, &self.bytes);
        self.decoded = self.records().map(decode).collect();
    }

    /// Returns the position of the first record within `offsets` whose key `matches`.
    fn position(&self, offsets: &Range<u64>, matches: &impl Fn(&[u8]) -> bool) -> Option<usize> {
        let is_wanted =
            |offset, key: Option<&[u8]>| offsets.contains(&offset) && matches(key.unwrap_or_default());
        if self.decoded.is_empty() {
            return self.records().position(|record| is_wanted(offset_of(&self.header, &record), record.key));
        }
        let first = self.decoded.partition_point(|record| record.offset() < offsets.start);
        (first..self.decoded.len()).find(|at| is_wanted(self.decoded[*at].offset(), self.decoded[*at].key()))
    }
}

/// All records that a partition has within a range of offsets.
pub(super) struct RecordSpan {
    pub offsets: Range<u64>,
    slices: Vec<RecordSlice>,
    bytes: usize,
    /// The span's number in its cache.
    arrival: u64,
    /// The offset of the record that a subscriber has found last.
    found_at: Option<u64>,
}

impl RecordSpan {
    pub fn new(start: u64, read: &Records) -> Self {
        let (mut slices, mut bytes) = (Vec::with_capacity(read.batches().len()), SPAN_OVERHEAD_BYTES);
        for (header, plain) in read.batches() {
            let slice = |part: Range<usize>, end| RecordSlice {
                header: *header,
                bytes: plain.slice(part),
                end,
                decoded: Vec::new(),
            };
            let (mut from, mut passed) = (0, 0);
            let sliced = (header.records as usize).saturating_sub(1) / SLICE_RECORDS * SLICE_RECORDS;
            for (count, record) in (1..=sliced).zip(batch::Records::new(header, plain).map_while(Result::ok))
            {
                passed += record.bytes.len();
                if count % SLICE_RECORDS == 0 {
                    slices.push(slice(from..passed, offset_of(header, &record) + 1));
                    from = passed;
                }
            }
            slices.push(slice(from..plain.len(), header.base().unwrap_or_default().0 + header.offsets()));
            bytes += plain.len();
        }
        bytes += slices.capacity() * size_of::<RecordSlice>();
        Self { offsets: start..read.next_offset(), slices, bytes, arrival: 0, found_at: None }
    }

    pub fn deleted(offsets: Range<u64>) -> Self {
        Self { offsets, slices: Vec::new(), bytes: SPAN_OVERHEAD_BYTES, arrival: 0, found_at: None }
    }

    /// Returns the records that a subscriber amid this span takes next, in at most half of its bytes. They are copied, so
    /// that the batch is freed.
    fn shortened(&self) -> Option<Self> {
        let start = self.found_at.filter(|offset| offset + 1 < self.offsets.end)?;
        let (mut slices, mut bytes) = (Vec::new(), SPAN_OVERHEAD_BYTES);
        for slice in self.slices.iter().skip_while(|slice| slice.end <= start) {
            let with_slice = bytes + size_of::<RecordSlice>() + slice.bytes.len();
            if with_slice > self.bytes / 2 {
                break;
            }
            bytes = with_slice;
            let copy = Bytes::copy_from_slice(&slice.bytes);
            slices.push(RecordSlice {
                header: slice.header,
                bytes: copy,
                end: slice.end,
                decoded: Vec::new(),
            });
        }
        let end = slices.last()?.end;
        Some(Self { offsets: start..end, slices, bytes, arrival: 0, found_at: Some(start) })
    }
}

/// What the span that holds the first of some offsets has of them.
pub(super) struct SpanMatch {
    pub record: Option<SharedRecord>,
    pub span_end: u64,
}

/// A topic, a partition, and the end of a span.
type SpanKey = (TopicId, u32, u64);

struct DecodedSlice {
    arrival: u64,
    index: usize,
    bytes: usize,
}

/// Whose reads a cache holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheRole {
    /// Many subscribers want the same records, so decoded slices take up to half of the room.
    Tail,
    /// Subscribers are at different places, so decoded slices take up to an eighth. A span that is in use is halved instead
    /// of evicted, since each miss reads a whole batch again.
    CatchUp,
}

/// Keeps the newest spans that fit, and at least one.
pub(super) struct SpanCache {
    role: CacheRole,
    /// Takes the decoded records that are evicted, because those own what the program has derived from them.
    deferred: Rc<DeferredWork>,
    spans: BTreeMap<SpanKey, RecordSpan>,
    arrivals: BTreeMap<u64, SpanKey>,
    last_arrival: u64,
    /// The oldest comes first. One whose span has gone counts until it is evicted.
    decoded: VecDeque<DecodedSlice>,
    span_bytes: usize,
    decoded_bytes: usize,
    bytes_max: usize,
    pub inserted: u64,
}

impl SpanCache {
    pub fn new(role: CacheRole, bytes_max: usize, deferred: Rc<DeferredWork>) -> Self {
        let (spans, arrivals, decoded) = Default::default();
        Self {
            role,
            deferred,
            spans,
            arrivals,
            last_arrival: 0,
            decoded,
            span_bytes: 0,
            decoded_bytes: 0,
            bytes_max,
            inserted: 0,
        }
    }

    /// Returns how many spans like this one a subscriber may have read at once, without pushing out those of others.
    pub fn subscriber_share(&self, span: &RecordSpan) -> usize {
        (self.bytes_max / 8 / span.bytes).max(1)
    }

    pub fn insert(&mut self, topic: TopicId, partition: u32, span: RecordSpan) {
        self.inserted += 1;
        let key = self.place(topic, partition, span);
        self.evict(key);
    }

    fn place(&mut self, topic: TopicId, partition: u32, span: RecordSpan) -> SpanKey {
        // A lookup finds the span that ends first, so none may lie within another.
        let key = (topic, partition, span.offsets.end);
        self.remove(key);
        while let Some((&inner, known)) = self.spans.range((topic, partition, 0)..key).next_back()
            && known.offsets.start >= span.offsets.start
        {
            self.remove(inner);
        }
        self.last_arrival += 1;
        self.span_bytes += span.bytes;
        self.arrivals.insert(self.last_arrival, key);
        self.spans.insert(key, RecordSpan { arrival: self.last_arrival, ..span });
        key
    }

    pub fn remove_partition(&mut self, topic: TopicId, partition: u32) {
        while let Some((&key, _)) =
            self.spans.range((topic, partition, 0)..=(topic, partition, u64::MAX)).next()
        {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: SpanKey) {
        if let Some(span) = self.spans.remove(&key) {
            self.span_bytes -= span.bytes;
            self.arrivals.remove(&span.arrival);
            self.deferred.discard(span);
        }
    }

    fn evict(&mut self, in_use: SpanKey) {
        let is_tail = self.role == CacheRole::Tail;
        let decoded_bytes_max = self.bytes_max / if is_tail { 2 } else { 8 };
        while self.decoded_bytes > decoded_bytes_max
            && self.decoded.len() > 1
            && let Some(DecodedSlice { arrival, index, bytes }) = self.decoded.pop_front()
        {
            self.decoded_bytes -= bytes;
            if let Some(span) = self.arrivals.get(&arrival).and_then(|key| self.spans.get_mut(key)) {
                self.deferred.discard(std::mem::take(&mut span.slices[index].decoded));
            }
        }
        while self.span_bytes + self.decoded_bytes > self.bytes_max
            && let Some(&oldest) = self.arrivals.values().find(|key| **key != in_use)
        {
            let shortened = if is_tail { None } else { self.spans[&oldest].shortened() };
            self.remove(oldest);
            if let Some(span) = shortened {
                self.place(oldest.0, oldest.1, span);
            }
        }
    }

    /// Looks for the first record within `offsets` whose key `matches`. Returns `None` if no span has their start.
    pub fn find(
        &mut self,
        (topic, partition): (TopicId, u32),
        offsets: &Range<u64>,
        matches: &impl Fn(&[u8]) -> bool,
    ) -> Option<SpanMatch> {
        let later = (Bound::Excluded((topic, partition, offsets.start)), Bound::Unbounded);
        let (&key, span) = self.spans.range_mut(later).next()?;
        if (key.0, key.1) != (topic, partition) || !span.offsets.contains(&offsets.start) {
            return None;
        }
        let (span_end, arrival) = (span.offsets.end, span.arrival);
        let first = span.slices.partition_point(|slice| slice.end <= offsets.start);
        for (index, slice) in (first..).zip(&mut span.slices[first..]) {
            if let Some(at) = slice.position(offsets, matches) {
                let was_encoded = slice.decoded.is_empty();
                if was_encoded {
                    slice.decode(partition);
                }
                let (record, bytes) =
                    (slice.decoded[at].clone(), slice.decoded.len() * RECORD_OVERHEAD_BYTES);
                span.found_at = Some(record.offset());
                if was_encoded {
                    self.decoded.push_back(DecodedSlice { arrival, index, bytes });
                    self.decoded_bytes += bytes;
                    self.evict(key);
                }
                return Some(SpanMatch { record: Some(record), span_end });
            }
            if slice.end >= offsets.end {
                break;
            }
        }
        Some(SpanMatch { record: None, span_end })
    }
}

#[cfg(test)]
mod tests {
    use highwater_shards::batch::{Attributes, BatchWriter};
    use highwater_shards::ids::Offset;
    use highwater_shards::mail::ReadOut;

    use super::*;

    /// Returns one batch whose keys are its offsets.
    fn span(offsets: Range<u64>) -> RecordSpan {
        let mut batch = BatchWriter::default();
        offsets.clone().for_each(|offset| batch.push(0, Some(&offset.to_be_bytes()), None, &[]));
        let mut batch = batch.finish(Attributes::default(), None).to_vec();
        batch[..8].copy_from_slice(&offsets.start.to_be_bytes());
        let read = ReadOut { records: vec![batch.into()], ..ReadOut::default() };
        RecordSpan::new(offsets.start, &Records::new(&"t".into(), 0, Offset(offsets.start), read).unwrap())
    }

    #[test]
    fn batches_that_would_not_fit_decoded_stay_and_give_each_record() {
        let (mut cache, topic) =
            (SpanCache::new(CacheRole::Tail, 256 << 10, Rc::default()), TopicId::default());
        for offsets in [0..1, 1..65, 65..130, 130..2000, 2000..4000] {
            cache.insert(topic, 0, span(offsets));
        }
        for offset in (0..4000).chain((0..4000).rev()) {
            let record = cache.find((topic, 0), &(offset..4000), &|_| true).unwrap().record.unwrap();
            assert_eq!((record.offset(), record.key().unwrap()), (offset, &offset.to_be_bytes()[..]));
        }
        let decoded = cache.spans.values().flat_map(|span| &span.slices).map(|slice| slice.decoded.len());
        assert!(decoded.sum::<usize>() * RECORD_OVERHEAD_BYTES <= 128 << 10);

        let mut find =
            |offsets| cache.find((topic, 0), &offsets, &|key| key == 1500_u64.to_be_bytes()).unwrap();
        assert_eq!(find(130..4000).record.unwrap().offset(), 1500);
        assert!(find(130..1500).record.is_none() && find(1501..4000).record.is_none());
        cache.remove_partition(topic, 0);
        assert_eq!((cache.span_bytes, cache.arrivals.len()), (0, 0));
    }

    #[test]
    fn a_span_in_use_keeps_its_next_records_and_one_that_is_finished_goes() {
        let (bytes_max, topic) = (span(0..20_000).bytes * 2, TopicId::default());
        let mut cache = SpanCache::new(CacheRole::CatchUp, bytes_max, Rc::default());
        let find = |cache: &mut SpanCache, partition: u32, offset: u64| {
            let record = cache.find((topic, partition), &(offset..20_000), &|_| true)?.record?;
            assert_eq!(record.key().unwrap(), offset.to_be_bytes());
            Some(record.offset())
        };
        for (partition, offset) in [(0, 19_999), (1, 1000), (2, 0)] {
            cache.insert(topic, partition, span(0..20_000));
            assert_eq!(find(&mut cache, partition, offset), Some(offset));
        }
        assert!(cache.span_bytes + cache.decoded_bytes <= bytes_max);
        assert!([(0, 19_999), (1, 999), (1, 15_000)].iter().all(|at| find(&mut cache, at.0, at.1).is_none()));
        assert!((1000..9000).all(|offset| find(&mut cache, 1, offset) == Some(offset)));
    }
}
