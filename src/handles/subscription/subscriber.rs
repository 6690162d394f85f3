//! The records that one subscriber has yet to take, and which of them comes next.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::cache::SpanMatch;
use super::deferred::DeferredWork;
use super::{KeyFilter, SharedRecord};
use crate::handle::{Error, Result};

/// The last record that a subscriber has asked the log for. It is being read while there is no error.
pub(super) struct RecordLookup {
    pub partition: u32,
    pub offset: u64,
    pub error: Option<Error>,
}

pub(super) enum FoundRecord {
    Next(SharedRecord),
    /// The next record of a partition, whose rank a merge needs. The program's function must run outside of the feed.
    Unranked(SharedRecord, fn(&SharedRecord) -> i64),
}

#[derive(Default)]
pub(super) struct FeedSubscriber {
    pub filters: Vec<KeyFilter>,
    /// For each partition, the offsets that hold all its records for this subscriber up to the feed's end. It wants
    /// nothing before their start, also if they are empty.
    pub unread: Vec<Range<u64>>,
    /// The partitions with unread offsets, in the order of their turns.
    pub due: VecDeque<u32>,
    /// With this, the partitions are merged instead of taking turns.
    pub rank: Option<fn(&SharedRecord) -> i64>,
    /// The offset and rank of each partition's next record. The record itself would keep its whole batch in memory.
    pub heads: Vec<Option<(u64, i64)>>,
    /// The partitions of which it waits for a read of the log.
    pub awaited: Vec<u32>,
    /// How many of those reads are not overdue. `timely_reads <= awaited.len()`
    timely_reads: usize,
    pub lookup: Option<RecordLookup>,
    /// The losses of which it has yet to hear, by partition.
    truncations: BTreeMap<u32, Error>,
    pub waker: Option<Waker>,
    deferred: Rc<DeferredWork>,
    pub error: Option<Error>,
}

impl FeedSubscriber {
    pub fn new(deferred: Rc<DeferredWork>) -> Self {
        Self { deferred, ..Self::default() }
    }

    pub fn add_unread(&mut self, partition: u32, offsets: Range<u64>) {
        let index = partition as usize;
        self.unread.resize(self.unread.len().max(index + 1), 0..0);
        let unread = &mut self.unread[index];
        if Range::is_empty(unread) && unread.start < offsets.end {
            unread.start = unread.start.max(offsets.start);
            self.due.push_back(partition);
        }
        unread.end = unread.end.max(offsets.end);
        self.wake();
    }

    pub fn wake(&mut self) {
        self.waker.take().into_iter().for_each(|waker| self.deferred.wake(waker));
    }

    pub fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<Result<T>> {
        if let Some(error) = &self.error {
            return Poll::Ready(Err(error.clone()));
        }
        if let Some(replaced) = self.waker.take_if(|known| !known.will_wake(cx.waker())) {
            self.deferred.discard(replaced);
        }
        self.waker.get_or_insert_with(|| cx.waker().clone());
        Poll::Pending
    }

    pub fn on_read(&mut self, partition: u32) {
        self.awaited.retain(|awaited| *awaited != partition);
        self.timely_reads = self.timely_reads.saturating_sub(1);
    }

    /// Lets the other partitions be read, since one may be offline.
    pub fn on_overdue(&mut self) {
        if std::mem::take(&mut self.timely_reads) > 0 {
            self.wake();
        }
    }

    pub fn on_truncated(&mut self, partition: u32, end: u64, error: Error) {
        if let Some(unread) = self.unread.get_mut(partition as usize) {
            *unread = unread.start.min(end)..unread.end.min(end);
            if Range::is_empty(unread) {
                self.due.retain(|due| *due != partition);
            }
        }
        self.on_read(partition);
        self.heads.clear();
        self.truncations.insert(partition, error);
        self.wake();
    }

    /// `find` looks in the caches, and `want` asks for what they lack. Up to `reads_max` partitions are read at once: more
    /// would push each other out of the cache before their turns.
    pub fn poll_next(
        &mut self,
        cx: &Context<'_>,
        reads_max: usize,
        find: &mut impl FnMut(u32, &Range<u64>) -> Option<SpanMatch>,
        want: &mut impl FnMut(u32, u64),
    ) -> Poll<Result<FoundRecord>> {
        if let Some((_, truncation)) = self.truncations.pop_first() {
            return Poll::Ready(Err(truncation));
        }
        let mut misses = 0;
        while misses < self.due.len() {
            // A merge first learns each partition's head, and then reads only the one that has its turn.
            let merge = self.rank.filter(|_| self.due.len() > 1);
            let is_ranked = merge.is_some() && self.put_lowest_first();
            let partition = self.due[0];
            if merge.is_some() && !is_ranked && self.head(partition).is_some() {
                self.due.rotate_left(1);
                misses += 1;
                continue;
            }
            let unread = &mut self.unread[partition as usize];
            let Some(SpanMatch { record, span_end }) = find(partition, unread) else {
                if self.error.is_none() && self.timely_reads < reads_max && !self.awaited.contains(&partition)
                {
                    self.timely_reads += 1;
                    self.awaited.push(partition);
                    want(partition, unread.start);
                }
                self.due.rotate_left(1);
                misses += if is_ranked { self.due.len() } else { 1 };
                continue;
            };
            misses = 0;
            if let (Some(rank), Some(record)) = (merge, &record)
                && (!is_ranked || record.offset() != unread.start)
            {
                unread.start = record.offset();
                return Poll::Ready(Ok(FoundRecord::Unranked(record.clone(), rank)));
            }
            unread.start = record.as_ref().map_or(span_end.min(unread.end), |record| record.offset() + 1);
            if unread.start == unread.end {
                self.due.pop_front();
            } else if unread.start == span_end {
                self.due.rotate_left(1);
            }
            if let Some(record) = record {
                return Poll::Ready(Ok(FoundRecord::Next(record)));
            }
        }
        self.wait(cx)
    }

    pub fn set_head(&mut self, record: &SharedRecord, rank: i64) {
        let index = record.partition() as usize;
        self.heads.resize(self.heads.len().max(index + 1), None);
        self.heads[index] = Some((record.offset(), rank));
    }

    /// Returns the rank of the partition's next record, if that is known.
    fn head(&self, partition: u32) -> Option<i64> {
        let (offset, rank) = (*self.heads.get(partition as usize)?)?;
        (offset == self.unread[partition as usize].start).then_some(rank)
    }

    /// Returns `false` while a head is unknown.
    fn put_lowest_first(&mut self) -> bool {
        let lowest = (0..self.due.len()).map(|at| (self.head(self.due[at]), at)).min();
        let Some((Some(_), at)) = lowest else { return false };
        self.due.swap(0, at);
        true
    }
}
