//! Many subscribers of one topic, for the price of one consumer.
//!
//! A node reads the end of each partition once (`tail`), and passes the records to its cores. There a feed (`feed`) keeps
//! them for a while (`cache`), and wakes the subscribers whose keys they have (`keys`). A `subscriber` is only a range of
//! offsets for each partition. If the cache lacks its next record, the feed reads that part of the log (`catch_up`).

mod cache;
mod catch_up;
mod deferred;
mod feed;
mod inline_task;
mod keys;
mod shared_record;
mod subscriber;
mod tail;

use std::cell::RefCell;
use std::fmt;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, ready};

use self::deferred::DeferredWork;
use self::feed::TopicFeed;
pub(super) use self::feed::TopicFeeds;
pub use self::keys::KeyFilter;
pub use self::shared_record::SharedRecord;
use self::subscriber::FoundRecord;
pub(super) use self::tail::TailReaders;
use crate::handle::Result;

/// The connection to which a subscriber sends its records.
pub(super) trait SubscriberOutput {
    /// Is ready with whether it has room, once a write has been tried.
    fn poll_written(&self, cx: &Context<'_>) -> Poll<bool>;
}

/// One subscriber's view of a topic; see [`Session::subscribe`](crate::Session::subscribe). It holds no records and no
/// connection, so one that is not read costs nothing and delays nobody.
///
/// Each partition's records come in order, once they and their transactions are committed. Those that are deleted before
/// they are read are skipped.
#[non_exhaustive]
pub struct Subscription {
    feed: Rc<RefCell<TopicFeed>>,
    id: u64,
    output: Weak<dyn SubscriberOutput>,
    deferred: Rc<DeferredWork>,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a subscription at {:?}", self.positions())
    }
}

impl Subscription {
    fn with_feed<T>(&self, change: impl FnOnce(&mut TopicFeed) -> T) -> T {
        let outcome = change(&mut self.feed.borrow_mut());
        self.deferred.run();
        outcome
    }

    /// From the current positions on, takes only the records that one of `filters` matches. Others do not wake the
    /// session. A new subscription takes all.
    pub fn set_filters(&mut self, filters: impl IntoIterator<Item = KeyFilter>) {
        let filters = filters.into_iter().collect();
        self.with_feed(|feed| feed.set_filters(self.id, filters));
    }

    /// Adds one filter, without the cost of setting all anew.
    ///
    /// # Errors
    /// `Overloaded`, when the filters of this core's subscribers have used up their memory.
    pub fn add_filter(&mut self, filter: KeyFilter) -> Result<()> {
        self.with_feed(|feed| feed.add_filter(self.id, filter))
    }

    /// Removes a filter. One that was added twice has to be removed twice.
    pub fn remove_filter(&mut self, filter: &KeyFilter) {
        self.with_feed(|feed| feed.remove_filter(self.id, filter));
    }

    /// Merges the partitions' unread records: of the next one in each, the one with the lowest `rank` comes first. With
    /// [`SharedRecord::timestamp_ms`], a backlog comes in the order of time. Each partition keeps its own order, and one
    /// whose backlog cannot be read holds up the others.
    pub fn merge_by(&mut self, rank: fn(&SharedRecord) -> i64) {
        self.with_feed(|feed| feed.merge_by(self.id, rank));
    }

    /// Returns the next record of any partition. Giving up the wait loses none. While the session has no room, this
    /// first waits as [`Session::keeps_up`](crate::Session::keeps_up) does.
    ///
    /// # Errors
    /// - `Truncated`: an election has lost records. This comes once, and the partition goes on where its log has
    ///   diverged, unless the subscriber has not come that far.
    /// - Records are damaged, the topic was deleted, or the engine has stopped. To go on, subscribe anew and seek.
    pub async fn next(&mut self) -> Result<SharedRecord> {
        poll_fn(|cx| {
            // Records that are ready would otherwise use up the room before anything is written.
            if self.output.upgrade().is_some_and(|output| output.poll_written(cx).is_pending()) {
                return Poll::Pending;
            }
            loop {
                match ready!(self.with_feed(|feed| feed.poll_next(self.id, cx))) {
                    Ok(FoundRecord::Next(record)) => return Poll::Ready(Ok(record)),
                    Ok(FoundRecord::Unranked(record, rank_of)) => {
                        let rank = rank_of(&record);
                        self.with_feed(|feed| feed.set_head(self.id, &record, rank));
                    }
                    Err(error) => return Poll::Ready(Err(error)),
                }
            }
        })
        .await
    }

    /// Returns an earlier record again, whatever the filters and positions are, or `None` if it has been deleted.
    ///
    /// # Errors
    /// When there is no such partition, the record is damaged, or as `Invalid` if it is not committed yet. The
    /// subscription goes on after these. It also fails when the topic was deleted, or the engine has stopped.
    pub async fn record_at(&mut self, partition: u32, offset: u64) -> Result<Option<SharedRecord>> {
        poll_fn(|cx| self.with_feed(|feed| feed.poll_record(self.id, partition, offset, cx))).await
    }

    /// Returns for each partition the offset before which every record has been taken or filtered out.
    pub fn positions(&self) -> Vec<u64> {
        self.feed.borrow().positions(self.id)
    }

    /// Goes on at earlier [`Self::positions`], also those of another node. Partitions beyond them are read from the start.
    pub fn seek(&mut self, positions: &[u64]) {
        self.with_feed(|feed| feed.seek(self.id, positions));
    }

    /// Returns how far this core has seen each partition. A record that is published from now on comes there or later.
    pub fn ends(&self) -> Vec<u64> {
        self.feed.borrow().ends.clone()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        drop(self.with_feed(|feed| feed.remove(self.id)));
    }
}
