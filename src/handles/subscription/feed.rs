//! The subscribers of one core, by topic, and the reads that they share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use highwater_shards::ids::{Map, TopicId};

use super::cache::{CacheRole, RecordSpan, SpanCache, SpanMatch};
use super::catch_up::{CatchUpRead, CatchUpReader, WantedOffset};
use super::deferred::DeferredWork;
use super::keys::KeyIndex;
use super::subscriber::{FeedSubscriber, FoundRecord, RecordLookup};
use super::tail::{TailEvent, TailReaders, TailShare};
use super::{KeyFilter, SharedRecord, SubscriberOutput, Subscription};
use crate::Records;
use crate::handle::{Error, ErrorKind, Result};
use crate::handle_env::HandleEnv;

/// The most that each of a core's two caches holds. The log's own cache is behind them.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// How many reads of the tail a feed takes before its subscribers have their turn.
const READS_MAX: usize = 8;

/// Subscribers that are behind do not push out the records of those at the tail.
struct SpanCaches {
    recent: SpanCache,
    older: SpanCache,
}

impl SpanCaches {
    fn find(
        &mut self,
        of: (TopicId, u32),
        offsets: &Range<u64>,
        matches: &impl Fn(&[u8]) -> bool,
    ) -> Option<SpanMatch> {
        self.recent.find(of, offsets, matches).or_else(|| self.older.find(of, offsets, matches))
    }
}

/// What the filters of a core's subscribers take.
struct FilterMemory {
    bytes: Cell<usize>,
    bytes_max: usize,
}

impl FilterMemory {
    fn exchange(&self, old: &[KeyFilter], new: &[KeyFilter]) {
        let [old, new] = [old, new].map(|filters| filters.iter().map(KeyFilter::bytes).sum::<usize>());
        self.bytes.update(|bytes| bytes + new - old);
    }
}

pub(crate) struct TopicFeeds {
    filter_memory: Rc<FilterMemory>,
    tails: Arc<TailReaders>,
    caches: Rc<RefCell<SpanCaches>>,
    by_topic: RefCell<BTreeMap<TopicId, Weak<RefCell<TopicFeed>>>>,
    deferred: Rc<DeferredWork>,
    /// Has [`Self::poll`] called.
    waker: Waker,
}

impl TopicFeeds {
    pub fn new(tails: &Arc<TailReaders>, bytes_max: usize, waker: Waker) -> Self {
        let deferred = Rc::<DeferredWork>::default();
        let cache = |role| SpanCache::new(role, CACHE_BYTES_MAX.min(bytes_max / 2), Rc::clone(&deferred));
        let caches = Rc::new(RefCell::new(SpanCaches {
            recent: cache(CacheRole::Tail),
            older: cache(CacheRole::CatchUp),
        }));
        let filter_memory = Rc::new(FilterMemory { bytes: Cell::new(0), bytes_max: bytes_max / 2 });
        Self {
            filter_memory,
            tails: Arc::clone(tails),
            caches,
            by_topic: RefCell::default(),
            deferred,
            waker,
        }
    }

    pub async fn subscribe(
        &self,
        env: &Arc<HandleEnv>,
        topic: &str,
        output: Weak<impl SubscriberOutput + 'static>,
    ) -> Result<Subscription> {
        let feed = self.feed(env, topic)?;
        let id = feed.borrow_mut().add(Rc::clone(&self.deferred));
        let mut subscription = Subscription { feed, id, output, deferred: Rc::clone(&self.deferred) };
        poll_fn(|cx| subscription.with_feed(|feed| feed.poll_begun(id, cx))).await?;
        subscription.set_filters([KeyFilter::Prefix(Vec::new())]);
        Ok(subscription)
    }

    fn feed(&self, env: &Arc<HandleEnv>, name: &str) -> Result<Rc<RefCell<TopicFeed>>> {
        let image = env.image();
        let topic = image.topic(name).ok_or_else(|| Error::no_topic(name))?;
        if let Some(feed) = self.by_topic.borrow().get(&topic.id).and_then(Weak::upgrade) {
            return Ok(feed);
        }
        let feed = Rc::new(RefCell::new(TopicFeed {
            topic: topic.id,
            tail: self.tails.join(env, topic),
            catch_up: CatchUpReader::new(env, topic),
            subscriber_reads_max: 1,
            caches: Rc::clone(&self.caches),
            filter_memory: Rc::clone(&self.filter_memory),
            ends: Vec::new(),
            index: KeyIndex::default(),
            subscribers: Map::default(),
            last_id: 0,
        }));
        self.by_topic.borrow_mut().insert(topic.id, Rc::downgrade(&feed));
        self.waker.wake_by_ref();
        Ok(feed)
    }

    pub fn poll(&self) {
        self.by_topic
            .borrow_mut()
            .retain(|_, feed| feed.upgrade().is_some_and(|feed| feed.borrow_mut().poll(&self.waker)));
        self.deferred.run();
    }

    pub fn reads(&self) -> [(&'static str, u64); 2] {
        let caches = self.caches.borrow();
        [("tail_reads", caches.recent.inserted), ("catch_up_reads", caches.older.inserted)]
    }
}

pub(super) struct TopicFeed {
    topic: TopicId,
    tail: TailShare,
    catch_up: CatchUpReader,
    /// How many partitions one subscriber has read at once. It follows the size of the reads, and at most doubles with each.
    subscriber_reads_max: usize,
    caches: Rc<RefCell<SpanCaches>>,
    filter_memory: Rc<FilterMemory>,
    /// How far the tail has come in each partition. Empty until it has begun.
    pub ends: Vec<u64>,
    index: KeyIndex,
    subscribers: Map<u64, FeedSubscriber>,
    last_id: u64,
}

const KNOWN: &str = "a subscriber stays as long as its subscription";

impl TopicFeed {
    fn add(&mut self, deferred: Rc<DeferredWork>) -> u64 {
        self.last_id += 1;
        self.subscribers.insert(self.last_id, FeedSubscriber::new(deferred));
        self.last_id
    }

    /// Returns the subscriber's waker, which must not be dropped here.
    pub fn remove(&mut self, id: u64) -> Option<Waker> {
        let subscriber = self.subscribers.remove(&id).expect(KNOWN);
        subscriber.filters.iter().for_each(|filter| self.index.remove(filter, id));
        self.filter_memory.exchange(&subscriber.filters, &[]);
        for partition in subscriber.awaited.into_iter().chain(subscriber.lookup.map(|of| of.partition)) {
            self.catch_up.forget(partition, |wanted| wanted.subscriber == id);
        }
        subscriber.waker
    }

    /// Takes what has been read. Returns whether the feed goes on.
    fn poll(&mut self, waker: &Waker) -> bool {
        // One at a time, so that its subscribers see a span before the next can push it out of the cache.
        if let Some(read) = self.catch_up.poll(waker, &self.ends) {
            self.on_log_read(read);
            waker.wake_by_ref();
        }
        for id in self.catch_up.poll_overdue() {
            self.subscribers.get_mut(&id).expect(KNOWN).on_overdue();
        }
        for _ in 0..READS_MAX {
            let Poll::Ready(event) = self.tail.events.poll_recv(&mut Context::from_waker(waker)) else {
                return true;
            };
            match event.unwrap_or_else(|| TailEvent::Failed(Error::stopped())) {
                TailEvent::Ends(ends) => {
                    self.ends = ends;
                    self.subscribers.values_mut().for_each(FeedSubscriber::wake);
                }
                TailEvent::Records(records) => self.on_tail(&records),
                TailEvent::Truncated { partition, end, error } => self.on_truncated(partition, end, &error),
                TailEvent::Failed(error) => {
                    for subscriber in self.subscribers.values_mut() {
                        subscriber.error = Some(error.clone());
                        subscriber.wake();
                    }
                    return false;
                }
            }
        }
        waker.wake_by_ref();
        true
    }

    fn on_log_read(&mut self, CatchUpRead { partition, span, served }: CatchUpRead) {
        let keep = |span: RecordSpan| {
            let mut caches = self.caches.borrow_mut();
            self.subscriber_reads_max =
                caches.older.subscriber_share(&span).min(2 * self.subscriber_reads_max);
            caches.older.insert(self.topic, partition, span);
        };
        let error = span.map(keep).err();
        for WantedOffset { offset, subscriber, is_lookup } in served {
            let subscriber = self.subscribers.get_mut(&subscriber).expect(KNOWN);
            if is_lookup {
                subscriber.lookup =
                    error.clone().map(|error| RecordLookup { partition, offset, error: Some(error) });
            } else {
                subscriber.on_read(partition);
                subscriber.error = subscriber.error.take().or_else(|| error.clone());
            }
            subscriber.wake();
        }
    }

    fn on_truncated(&mut self, partition: u32, end: u64, error: &Error) {
        let SpanCaches { recent, older } = &mut *self.caches.borrow_mut();
        [recent, older].into_iter().for_each(|cache| cache.remove_partition(self.topic, partition));
        self.catch_up.on_truncated(partition);
        self.ends.get_mut(partition as usize).into_iter().for_each(|known| *known = end);
        self.subscribers
            .values_mut()
            .for_each(|subscriber| subscriber.on_truncated(partition, end, error.clone()));
    }

    fn on_tail(&mut self, records: &Records) {
        let (partition, index) = (records.partition(), records.partition() as usize);
        self.ends.resize(self.ends.len().max(index + 1), 0);
        let span = RecordSpan::new(self.ends[index], records);
        self.ends[index] = span.offsets.end;
        // The subscribers of a filter hear once of all its records.
        let mut by_filter = BTreeMap::new();
        for record in records.iter() {
            self.index.matching(record.key().unwrap_or_default(), |ids| {
                let (offsets, _) =
                    by_filter.entry(std::ptr::from_ref(ids)).or_insert((record.offset()..0, ids));
                offsets.end = record.offset() + 1;
            });
        }
        // A subscriber with several filters must hear of its earliest record first.
        let mut by_filter = Vec::from_iter(by_filter.into_values());
        by_filter.sort_unstable_by_key(|(offsets, _)| offsets.start);
        for (offsets, ids) in by_filter {
            for id in ids {
                self.subscribers.get_mut(id).expect(KNOWN).add_unread(partition, offsets.clone());
            }
        }
        self.caches.borrow_mut().recent.insert(self.topic, partition, span);
    }

    fn poll_begun(&mut self, id: u64, cx: &Context<'_>) -> Poll<Result<()>> {
        if self.ends.is_empty() {
            self.subscribers.get_mut(&id).expect(KNOWN).wait(cx)
        } else {
            Poll::Ready(Ok(()))
        }
    }

    pub fn set_filters(&mut self, id: u64, filters: Vec<KeyFilter>) {
        let subscriber = self.subscribers.get_mut(&id).expect(KNOWN);
        subscriber.filters.iter().for_each(|filter| self.index.remove(filter, id));
        filters.iter().for_each(|filter| self.index.insert(filter, id));
        self.filter_memory.exchange(&subscriber.filters, &filters);
        subscriber.filters = filters;
        self.seek(id, &self.positions(id));
    }

    pub fn add_filter(&mut self, id: u64, filter: KeyFilter) -> Result<()> {
        let FilterMemory { bytes, bytes_max } = &*self.filter_memory;
        if bytes.get() + filter.bytes() > *bytes_max {
            let why = format!(
                "the filters of this core's subscribers take their {bytes_max} bytes; raise memory_bytes"
            );
            return Err(Error::new(ErrorKind::Overloaded, why));
        }
        bytes.update(|bytes| bytes + filter.bytes());
        self.index.insert(&filter, id);
        self.subscribers.get_mut(&id).expect(KNOWN).filters.push(filter);
        self.seek(id, &self.positions(id));
        Ok(())
    }

    pub fn remove_filter(&mut self, id: u64, filter: &KeyFilter) {
        let filters = &mut self.subscribers.get_mut(&id).expect(KNOWN).filters;
        let Some(at) = filters.iter().position(|known| known == filter) else { return };
        self.filter_memory.exchange(&[filters.swap_remove(at)], &[]);
        if !filters[at..].contains(filter) {
            self.index.remove(filter, id);
        }
    }

    pub fn merge_by(&mut self, id: u64, rank: fn(&SharedRecord) -> i64) {
        let subscriber = self.subscribers.get_mut(&id).expect(KNOWN);
        (subscriber.rank, subscriber.heads) = (Some(rank), Vec::new());
    }

    pub fn set_head(&mut self, id: u64, record: &SharedRecord, rank: i64) {
        self.subscribers.get_mut(&id).expect(KNOWN).set_head(record, rank);
    }

    pub fn positions(&self, id: u64) -> Vec<u64> {
        let unread = &self.subscribers[&id].unread;
        let position = |index: usize| {
            let (unread, end) = (unread.get(index).unwrap_or(&(0..0)), self.ends.get(index).unwrap_or(&0));
            if unread.is_empty() { unread.start.max(*end) } else { unread.start }
        };
        (0..self.ends.len().max(unread.len())).map(position).collect()
    }

    pub fn seek(&mut self, id: u64, positions: &[u64]) {
        let subscriber = self.subscribers.get_mut(&id).expect(KNOWN);
        subscriber.unread = positions.iter().map(|position| *position..0).collect();
        subscriber.due.clear();
        subscriber.heads.clear();
        (0..).zip(&self.ends).for_each(|(partition, end)| subscriber.add_unread(partition, 0..*end));
    }

    pub fn poll_next(&mut self, id: u64, cx: &Context<'_>) -> Poll<Result<FoundRecord>> {
        let subscriber = self.subscribers.get_mut(&id).expect(KNOWN);
        // Looking at a few filters is cheaper than the index.
        let has_few = subscriber.filters.len() <= 8;
        let filters = std::mem::take(&mut subscriber.filters);
        let matches = |key: &[u8]| match has_few {
            true => filters.iter().any(|filter| filter.matches(key)),
            false => self.index.concerns(key, id),
        };
        let mut caches = self.caches.borrow_mut();
        let next = subscriber.poll_next(
            cx,
            self.subscriber_reads_max,
            &mut |partition, offsets| caches.find((self.topic, partition), offsets, &matches),
            &mut |partition, offset| {
                self.catch_up.want(partition, WantedOffset { offset, subscriber: id, is_lookup: false })
            },
        );
        subscriber.filters = filters;
        next
    }

    pub fn poll_record(
        &mut self,
        id: u64,
        partition: u32,
        offset: u64,
        cx: &Context<'_>,
    ) -> Poll<Result<Option<SharedRecord>>> {
        let offset = offset.min(i64::MAX as u64);
        let found = self.caches.borrow_mut().find((self.topic, partition), &(offset..offset + 1), &|_| true);
        if let Some(found) = found {
            return Poll::Ready(Ok(found.record));
        }
        self.catch_up.check(partition)?;
        let subscriber = self.subscribers.get_mut(&id).expect(KNOWN);
        // The call that has met an error may have been given up, and the record may have come since.
        let is_known = self.ends.get(partition as usize).is_some_and(|end| offset < *end);
        match subscriber.lookup.replace(RecordLookup { partition, offset, error: None }) {
            Some(last) if (last.partition, last.offset) != (partition, offset) => {
                self.catch_up.forget(last.partition, |wanted| wanted.is_lookup && wanted.subscriber == id);
            }
            Some(RecordLookup { error: None, .. }) => return subscriber.wait(cx),
            Some(RecordLookup { error: Some(error), .. })
                if !is_known || error.kind() != ErrorKind::Invalid =>
            {
                subscriber.lookup = None;
                return Poll::Ready(Err(error));
            }
            _ => {}
        }
        self.catch_up.want(partition, WantedOffset { offset, subscriber: id, is_lookup: true });
        subscriber.wait(cx)
    }
}
