//! The Raft log: votes and entries, which become durable in the order in which they were written.
//!
//! This code runs on the control core, and a dedicated thread writes and flushes. The latest entries are also kept in
//! memory, in the *tail*, so they are readable as soon as `append` returns. When the tail exceeds [`TAIL_BYTES_MAX`],
//! its oldest entries are evicted, but only once they are in the database. Older entries are read from the database,
//! in short transactions.

mod db;
mod journal;
mod thread;

#[cfg(test)]
mod tests;

use std::any::Any;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::Stream;
use futures_util::stream::{self, StreamExt as _};
use openraft::storage::IOFlushed;
use tokio::sync::{Notify, mpsc, oneshot};

pub use self::db::RaftLogFiles;
use self::db::{RaftLogDb, RaftLogMeta, weight};
pub use self::thread::{LogBatchCounts, LogWriter};
use self::thread::{LogWriterProgress, RaftLogWrite};
use super::metrics::RaftCounters;
use super::types::{DiskId, LogEntry, LogId, TypeConfig, Vote};
use highwater_store::StoreError;

/// Name of the database's file in the Raft folder.
pub const FILE_NAME: &str = "log.redb";
/// Name of the journal's file in the Raft folder.
pub const JOURNAL_NAME: &str = "log.journal";
/// Name of the file that holds the last known durable position in the Raft log's write-ahead journal. Recovery uses the
/// position to tell corruption from a torn write. Older releases ignore the file.
pub const MARK_NAME: &str = "log.mark";

/// Capacity of the log thread's write queue. openraft waits while the queue is full.
const QUEUE_MAX: usize = 1024;
/// Maximum number of bytes that one read of the log returns. This also limits the entries sent in one message. A single
/// larger entry is still returned whole.
const READ_BYTES_MAX: usize = 1024 * 1024;
/// Size limit of the in-memory tail in bytes. Above it, the oldest entries are evicted once they are in the database.
const TAIL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Retry interval for reads while the database is being reopened, which happens after a write fails on a full disk.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An open log whose writer does not run yet.
pub(super) struct UnstartedLog {
    db: Arc<RaftLogDb>,
    marks: RaftLogMeta,
}

impl UnstartedLog {
    /// Opens the log, or creates it with the disk id `disk`.
    pub fn open(place: RaftLogFiles, disk: DiskId) -> Result<Self, StoreError> {
        let (db, marks) = RaftLogDb::open(place, disk)?;
        Ok(Self { db, marks })
    }

    /// Returns the id of the disk that the log was created for.
    pub fn disk(&self) -> DiskId {
        self.marks.disk
    }

    /// Whether nothing was ever written to the log.
    pub fn is_new(&self) -> bool {
        self.marks.vote.is_none() && self.marks.last.is_none()
    }

    pub fn purged(&self) -> Option<LogId> {
        self.marks.purged
    }

    /// Returns the id of the last entry known to be committed, capped at the log's last entry.
    pub fn committed(&self) -> Option<LogId> {
        self.marks.committed.min(self.marks.last)
    }

    /// Returns the indexes of the log's entries.
    pub fn range(&self) -> Range<u64> {
        self.marks.first..next(self.marks.last)
    }

    /// Reads the entries in `range`. This is for use before the writer is started. Returns at most [`READ_BYTES_MAX`]
    /// bytes of entries, but at least one entry.
    pub fn read(&self, range: Range<u64>) -> Result<Vec<LogEntry>, StoreError> {
        self.db.read(range, READ_BYTES_MAX).expect("only its thread takes the database away")
    }

    /// Starts the writer. `run` spawns the writer's thread and returns a guard that joins the thread on drop.
    pub fn start(
        self,
        counters: RaftCounters,
        run: impl FnOnce(LogWriter) -> io::Result<Box<dyn Any>>,
    ) -> io::Result<LogStore> {
        let (queue, inbox) = mpsc::channel(QUEUE_MAX);
        let progress = Arc::new(LogWriterProgress::default());
        let (db, writer_progress) = (Arc::clone(&self.db), Arc::clone(&progress));
        let writer = LogWriter {
            db,
            progress: writer_progress,
            counters,
            queue: inbox,
            batch: Vec::new(),
            journaled: 0,
            failed: None,
        };
        let writer = run(writer)?;
        let RaftLogMeta { vote, committed, purged, first, last, .. } = self.marks;
        let state = RaftLogState {
            vote,
            committed,
            purged,
            first,
            last,
            tail: VecDeque::new(),
            tail_bytes: 0,
            writes: 0,
        };
        let (state, deferred) = (RefCell::new(state), Notify::new());
        let shared = RaftLogShared { db: self.db, progress, state, queue: queue.downgrade(), deferred };
        Ok(LogStore { reader: LogReader(Rc::new(shared)), queue, writer })
    }
}

/// The writing end of the log. Dropping it waits until everything is durable.
pub struct LogStore {
    reader: LogReader,
    // `queue` must be dropped before `writer`, as it is in this order: the writer ends only when the queue is closed.
    queue: mpsc::Sender<RaftLogWrite>,
    #[expect(dead_code, reason = "its drop waits for the writer")]
    writer: Box<dyn Any>,
}

#[derive(Clone)]
pub struct LogReader(Rc<RaftLogShared>);

struct RaftLogShared {
    db: Arc<RaftLogDb>,
    progress: Arc<LogWriterProgress>,
    state: RefCell<RaftLogState>,
    queue: mpsc::WeakSender<RaftLogWrite>,
    /// Signals that a new commit index waits for the next flush.
    deferred: Notify,
}

struct RaftLogState {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// Index of the first entry, or the next index to append if the log is empty. The indexes always satisfy `purged <
    /// first <= last + 1`.
    first: u64,
    /// Id of the last entry, or of the last purged entry if the log is empty. Never less than `purged`.
    last: Option<LogId>,
    /// Copies of the latest entries, up to `last` and without gaps.
    tail: VecDeque<CachedEntry>,
    tail_bytes: usize,
    /// Number of writes that were given to the log's thread so far.
    writes: u64,
}

/// A log entry in memory.
struct CachedEntry {
    entry: LogEntry,
    bytes: usize,
    /// Sequence number of the write that contains the entry. The entry is in the database once `LogWriterProgress::written`
    /// reaches this number.
    write: u64,
}

impl RaftLogState {
    /// Returns the index of the first entry in memory, or of the next entry if none is in memory.
    fn tail_start(&self) -> u64 {
        match self.tail.front() {
            Some(kept) => kept.entry.log_id.index,
            None => next(self.last),
        }
    }

    fn push(&mut self, entries: &[LogEntry], written: u64) {
        self.writes += 1;
        for entry in entries {
            let bytes = weight(entry);
            match self.last {
                Some(last) => assert_eq!(entry.log_id.index, last.index + 1, "the log has no gaps"),
                None => self.first = entry.log_id.index,
            }
            self.last = Some(entry.log_id);
            self.tail_bytes += bytes;
            self.tail.push_back(CachedEntry { entry: entry.clone(), bytes, write: self.writes });
        }
        while self.tail_bytes > TAIL_BYTES_MAX && self.drop_first(|kept| kept.write <= written) {}
    }

    /// Evicts the oldest cached entry if it satisfies `is_one`. Returns whether an entry was evicted.
    fn drop_first(&mut self, is_one: impl Fn(&CachedEntry) -> bool) -> bool {
        let Some(bytes) = self.tail.front().filter(|kept| is_one(kept)).map(|kept| kept.bytes) else {
            return false;
        };
        self.tail_bytes -= bytes;
        self.tail.pop_front();
        true
    }

    fn truncate(&mut self, last: Option<LogId>) {
        self.writes += 1;
        while let Some(kept) = self.tail.back()
            && kept.entry.log_id.index >= next(last)
        {
            self.tail_bytes -= kept.bytes;
            self.tail.pop_back();
        }
        self.last = last.min(self.last).max(self.purged);
        self.first = self.first.min(next(self.last));
    }

    fn purge(&mut self, upto: LogId) {
        self.writes += 1;
        while self.drop_first(|kept| kept.entry.log_id.index <= upto.index) {}
        self.purged = Some(upto);
        self.first = self.first.max(upto.index + 1);
        if next(self.last) <= upto.index + 1 {
            self.last = Some(upto);
        }
    }
}

fn next(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

impl LogReader {
    /// Reads the entries of `range` that the log has. Stops before `bytes_max`
    /// is exceeded, but returns at least one entry if there are any.
    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        loop {
            let stored = {
                let state = self.0.state.borrow();
                let range = range.start.max(state.first)..range.end.min(next(state.last));
                if range.is_empty() {
                    return Ok(Vec::new());
                }
                let tail_start = state.tail_start();
                if range.start >= tail_start {
                    return Ok(read_tail(&state.tail, tail_start, range, bytes_max));
                }
                range.start..range.end.min(tail_start)
            };
            match self.0.db.read(stored, bytes_max) {
                Some(found) => return found.map_err(io::Error::other),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns the last vote that was saved.
    pub fn vote(&self) -> Option<Vote> {
        self.0.state.borrow().vote
    }

    /// Returns the id of the last entry, or of the last purged one if the log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.0.state.borrow().last
    }

    /// Returns the id of the last entry that a snapshot has replaced.
    pub fn purged(&self) -> Option<LogId> {
        self.0.state.borrow().purged
    }

    /// Returns the id of the last entry that is known to be committed.
    pub fn committed(&self) -> Option<LogId> {
        self.0.state.borrow().committed
    }

    /// Makes the commit index durable whenever it has stood still for `idle`. In a busy log it rides along with
    /// the next entry. Without it, a member would not know after a crash which of its entries it has acted on.
    pub async fn flush_commits(self, idle: Duration) {
        loop {
            self.0.deferred.notified().await;
            while tokio::time::timeout(idle, self.0.deferred.notified()).await.is_ok() {}
            let Some(queue) = self.0.queue.upgrade() else { return };
            if let Ok(place) = queue.try_reserve() {
                self.0.state.borrow_mut().writes += 1;
                self.0.progress.waiting.fetch_add(1, Ordering::Release);
                place.send(RaftLogWrite::FlushCommitted(self.committed()));
            }
        }
    }

    /// Returns the number of the flush that Raft is waiting for, if there is one.
    pub fn awaited_flush(&self) -> Option<u64> {
        let progress = &self.0.progress;
        (progress.waiting.load(Ordering::Acquire) > 0).then(|| progress.flushes.load(Ordering::Relaxed))
    }

    /// Whether the log thread is busy with a write that Raft is waiting for. Returns false while the thread is only
    /// waiting for disk space.
    #[cfg(test)]
    pub fn is_writing(&self) -> bool {
        let waits_for_space = self.is_full() && !self.0.progress.ends.load(Ordering::Relaxed);
        self.0.progress.waiting.load(Ordering::Acquire) > 0 && !waits_for_space
    }

    /// Makes writes fail on a full disk instead of waiting for space. Call this when the node is shutting down.
    pub fn stop_waiting_for_space(&self) {
        self.0.progress.ends.store(true, Ordering::Relaxed);
    }

    /// Whether the disk has no space for the log.
    pub fn is_full(&self) -> bool {
        self.0.progress.full.load(Ordering::Relaxed)
    }

    /// Reads the entries in pieces, so that applying a long log does not need all of it in memory.
    pub fn stream(self, range: impl RangeBounds<u64>) -> impl Stream<Item = io::Result<LogEntry>> {
        let pieces = stream::unfold(Some((self, bounds(&range))), async |state| {
            let (reader, mut range) = state?;
            match reader.read(range.clone(), READ_BYTES_MAX).await {
                Ok(entries) => {
                    let last = entries.last()?.log_id;
                    range.start = last.index + 1;
                    Some((
                        stream::iter(entries.into_iter().map(Ok).collect::<Vec<_>>()),
                        Some((reader, range)),
                    ))
                }
                Err(error) => Some((stream::iter(vec![Err(error)]), None)),
            }
        });
        pieces.flatten()
    }

    pub async fn read_all(&self, range: impl RangeBounds<u64>) -> io::Result<Vec<LogEntry>> {
        let mut range = bounds(&range);
        let mut found = Vec::new();
        loop {
            let more = self.read(range.clone(), usize::MAX).await?;
            let Some(last) = more.last() else { return Ok(found) };
            range.start = last.log_id.index + 1;
            found.extend(more);
        }
    }

    /// Reads as much from the start of `range` as one message may hold.
    pub async fn read_some(&self, range: Range<u64>) -> io::Result<Vec<LogEntry>> {
        self.read(range, READ_BYTES_MAX).await
    }
}

fn read_tail(tail: &VecDeque<CachedEntry>, start: u64, range: Range<u64>, bytes_max: usize) -> Vec<LogEntry> {
    let at = |index: u64| usize::try_from(index - start).expect("the tail is in memory");
    let mut bytes = 0;
    let within = |kept: &&CachedEntry| {
        let first = bytes == 0;
        bytes += kept.bytes;
        first || bytes <= bytes_max
    };
    tail.range(at(range.start)..at(range.end)).take_while(within).map(|kept| kept.entry.clone()).collect()
}

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl LogStore {
    /// Reserves a slot in the log thread's queue, so that enqueuing a write needs no `await`. Cancellation then cannot
    /// separate an in-memory update from its write.
    async fn place(&self) -> io::Result<mpsc::Permit<'_, RaftLogWrite>> {
        self.queue.reserve().await.map_err(|_| io::Error::other("the thread of the metadata log has ended"))
    }

    /// Increments the count of writes that Raft is waiting for.
    fn wait(&self) {
        self.reader.0.progress.waiting.fetch_add(1, Ordering::Release);
    }

    pub fn reader(&self) -> LogReader {
        self.reader.clone()
    }

    pub async fn save_vote(&self, vote: &Vote) -> Result<(), io::Error> {
        let (done, durable) = oneshot::channel();
        let place = self.place().await?;
        self.reader.0.state.borrow_mut().writes += 1;
        self.wait();
        place.send(RaftLogWrite::Vote { vote: *vote, done, at: clock() });
        durable.await.map_err(io::Error::other)??;
        self.reader.0.state.borrow_mut().vote = Some(*vote);
        Ok(())
    }

    pub async fn save_committed(&self, committed: Option<LogId>) -> Result<(), io::Error> {
        let place = self.place().await?;
        let mut state = self.reader.0.state.borrow_mut();
        state.writes += 1;
        state.committed = committed;
        place.send(RaftLogWrite::Committed(committed));
        self.reader.0.deferred.notify_one();
        Ok(())
    }

    pub async fn append(&self, entries: Vec<LogEntry>, flushed: IOFlushed<TypeConfig>) -> io::Result<()> {
        let place = match self.place().await {
            Ok(place) => place,
            Err(error) => {
                // Without this call, openraft would wait forever.
                flushed.io_completed(Err(io::Error::other(error.to_string())));
                return Err(error);
            }
        };
        let written = self.reader.0.progress.written.load(Ordering::Acquire);
        self.reader.0.state.borrow_mut().push(&entries, written);
        self.wait();
        place.send(RaftLogWrite::Append { entries, flushed, at: clock() });
        Ok(())
    }

    pub async fn truncate_after(&self, last: Option<LogId>) -> Result<(), io::Error> {
        let place = self.place().await?;
        self.reader.0.state.borrow_mut().truncate(last);
        let (done, durable) = oneshot::channel();
        self.wait();
        place.send(RaftLogWrite::TruncateFrom { first: next(last), done });
        // Waits until the truncation is durable, because openraft may install a snapshot
        // next. Entries that contradict the snapshot must not reappear after a crash.
        durable.await.map_err(io::Error::other)?
    }

    pub async fn purge(&self, upto: LogId) -> Result<(), io::Error> {
        let place = self.place().await?;
        self.reader.0.state.borrow_mut().purge(upto);
        place.send(RaftLogWrite::Purge(upto));
        Ok(())
    }
}

#[expect(clippy::disallowed_methods, reason = "driver: measures how long writes wait")]
fn clock() -> Instant {
    Instant::now()
}
