//! The writer of the Raft log: takes all queued writes, makes them durable with one flush, and reports the result.
//!
//! The writer has its own thread, except in the simulator. Votes and entries go through one queue, so that no entry is
//! durable before the vote that it relies on. Commit index updates and purges are deferred, because no caller waits for
//! them. They are flushed with the next vote, append or other write that a caller does wait for.
//!
//! When the disk is full, the writer retries until there is space or the node stops, and acknowledges nothing
//! meanwhile. Any other write error leaves the disk in an unknown state, so all pending and later writes fail.

#![expect(clippy::disallowed_methods, reason = "driver: measures flushes, waits for space on the disk")]

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot};

use super::super::metrics::{RaftCounters, record};
use super::super::types::{LogEntry, LogId, TypeConfig, Vote};
use super::db::{RaftLogDb, RaftLogOp, WriteDestination};
use highwater_store::StoreError;

/// Number of log entries at which a batch stops accepting writes.
const BATCH_ENTRIES_MAX: usize = 4096;
/// Maximum number of deferred writes. At this limit they are flushed even though no caller waits for them.
const DEFERRED_WRITES_MAX: usize = 256;
/// Delay before retrying a write that failed because the disk was full.
const RETRY_EVERY: Duration = Duration::from_millis(500);

pub(super) enum RaftLogWrite {
    Append {
        entries: Vec<LogEntry>,
        flushed: IOFlushed<TypeConfig>,
        at: Instant,
    },
    Vote {
        vote: Vote,
        done: oneshot::Sender<io::Result<()>>,
        at: Instant,
    },
    TruncateFrom {
        first: u64,
        done: oneshot::Sender<io::Result<()>>,
    },
    Purge(LogId),
    Committed(Option<LogId>),
    /// Like `Committed`, but flushed at once.
    FlushCommitted(Option<LogId>),
}

impl RaftLogWrite {
    fn op(&self) -> RaftLogOp<'_> {
        match self {
            Self::Append { entries, .. } => RaftLogOp::Append(entries),
            Self::Vote { vote, .. } => RaftLogOp::Vote(*vote),
            Self::TruncateFrom { first, .. } => RaftLogOp::TruncateFrom(*first),
            Self::Purge(upto) => RaftLogOp::Purge(*upto),
            Self::Committed(upto) | Self::FlushCommitted(upto) => RaftLogOp::Committed(*upto),
        }
    }

    fn entries(&self) -> usize {
        match self {
            Self::Append { entries, .. } => entries.len(),
            _ => 0,
        }
    }

    /// Whether this write has no waiter, so that it can be deferred to a later batch.
    fn is_deferrable(&self) -> bool {
        matches!(self, Self::Purge(_) | Self::Committed(_))
    }
}

/// State that the log's thread and the control core share.
#[derive(Debug, Default)]
pub(super) struct LogWriterProgress {
    /// Number of writes that have been applied to the database. This excludes writes that are still queued, or are only
    /// in the write-ahead journal.
    pub written: AtomicU64,
    /// Number of unfinished writes for which openraft awaits a confirmation of durability.
    pub waiting: AtomicU64,
    /// Number of batches that have been answered.
    pub flushes: AtomicU64,
    /// Whether the most recent write attempt failed because the disk was full.
    pub full: AtomicBool,
    /// Set when the node shuts down. From then on, a write to a full disk is dropped instead of retried.
    pub ends: AtomicBool,
}

/// The writer of the Raft log. A thread calls [`LogWriter::run`]; the simulator instead calls `next`, `write` and `end`
/// itself.
pub struct LogWriter {
    pub(super) db: Arc<RaftLogDb>,
    pub(super) progress: Arc<LogWriterProgress>,
    pub(super) counters: RaftCounters,
    pub(super) queue: mpsc::Receiver<RaftLogWrite>,
    /// Writes that were taken off the queue and are not acknowledged yet.
    pub(super) batch: Vec<RaftLogWrite>,
    /// Number of writes that are in the journal but not yet in the database.
    pub(super) journaled: u64,
    pub(super) failed: Option<String>,
}

/// Counts of the votes and entries in the writer's current batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct LogBatchCounts {
    /// Number of writes in the batch that store a Raft vote.
    pub votes: usize,
    /// Number of log entries that the batch appends.
    pub entries: usize,
}

impl LogWriter {
    /// Runs the writer until the queue is closed and everything in it is written.
    pub fn run(mut self) {
        while let Some(first) = self.queue.blocking_recv() {
            self.take(first);
            while let Some(pause) = self.write() {
                std::thread::sleep(pause);
            }
        }
        self.end();
    }

    /// Waits until a write is queued, then moves queued writes into the current batch, up to the batch limit. Returns
    /// `false` when the queue is closed.
    pub async fn next(&mut self) -> bool {
        let Some(first) = self.queue.recv().await else { return false };
        self.take(first);
        true
    }

    fn take(&mut self, first: RaftLogWrite) {
        let mut entries = first.entries();
        self.batch.push(first);
        while entries < BATCH_ENTRIES_MAX
            && let Ok(more) = self.queue.try_recv()
        {
            entries += more.entries();
            self.batch.push(more);
        }
    }

    /// Returns how many votes and entries the current batch contains.
    pub fn contents(&self) -> LogBatchCounts {
        let votes = self.batch.iter().filter(|write| matches!(write, RaftLogWrite::Vote { .. })).count();
        LogBatchCounts { votes, entries: self.batch.iter().map(RaftLogWrite::entries).sum() }
    }

    /// Flushes the current batch if a caller is waiting for it, or if it has reached `DEFERRED_WRITES_MAX` writes. Then notifies
    /// the waiting callers. If the disk is full, returns the delay before the next attempt.
    pub fn write(&mut self) -> Option<Duration> {
        if self.failed.is_none()
            && self.batch.len() < DEFERRED_WRITES_MAX
            && self.batch.iter().all(RaftLogWrite::is_deferrable)
        {
            return None;
        }
        self.write_and_answer()
    }

    /// Flushes any remaining writes and closes the log. Call this once no more writes can arrive.
    pub fn end(mut self) {
        if self.failed.is_none() && !self.batch.is_empty() {
            // A failure does not matter: these writes only save work at the next start.
            let _ = self.write_and_answer();
        }
        self.db.close();
    }

    fn ends(&self) -> bool {
        self.queue.is_closed() || self.progress.ends.load(Ordering::Relaxed)
    }

    fn write_and_answer(&mut self) -> Option<Duration> {
        let begun = Instant::now();
        let written = match &self.failed {
            Some(why) => Err(why.clone()),
            None => match self.attempt() {
                Ok(stored) => Ok(stored),
                Err(StoreError::Full { .. }) if !self.ends() => return Some(RETRY_EVERY),
                Err(StoreError::Full { file }) => {
                    let why = "no disk space while the node stops: dropping the writes that do not fit, none \
                               of which was acknowledged";
                    highwater_base::warn!("{}: {why}", file.display());
                    Err(why.to_owned())
                }
                Err(error) => {
                    highwater_base::error!("{error}");
                    Err(error.to_string())
                }
            },
        };
        let batch = std::mem::take(&mut self.batch);
        match written {
            Ok(stored) => {
                self.journaled += batch.len() as u64;
                if stored == WriteDestination::Database {
                    self.progress.written.fetch_add(self.journaled, Ordering::Release);
                    self.journaled = 0;
                }
            }
            Err(why) => {
                self.answer(batch, Err(&why));
                self.failed = Some(why);
                return None;
            }
        }
        let entries = batch.iter().map(RaftLogWrite::entries).sum::<usize>() as u64;
        self.counters.count(|stats| {
            stats.flushes += 1;
            stats.entries_written += entries;
            record(&mut stats.flush_nanos, begun.elapsed());
            stats.batch_entries.saturating_record(entries);
        });
        self.answer(batch, Ok(()));
        None
    }

    /// Tries to make the batch durable. When the disk is full, the whole batch is retried, which is safe because
    /// all of its writes are idempotent.
    fn attempt(&self) -> Result<WriteDestination, StoreError> {
        let was_full = self.progress.full.load(Ordering::Relaxed);
        // After a failed write, the database accepts no more until it is opened again.
        let opened = if was_full { self.db.reopen() } else { Ok(()) };
        let written = opened.and_then(|()| self.db.write(self.batch.iter().map(RaftLogWrite::op)));
        let result = written.map_err(|failure| failure.at(&self.db.file));
        let is_full = matches!(result, Err(StoreError::Full { .. }));
        match (was_full, is_full) {
            (false, true) => highwater_base::warn!(
                "{}: no space left: this node takes no change of the metadata until there is",
                self.db.file.display()
            ),
            (true, false) if result.is_ok() => {
                highwater_base::info!(
                    "{}: disk space is available again, accepting metadata changes",
                    self.db.file.display()
                );
            }
            _ => {}
        }
        if is_full {
            self.counters.count(|stats| stats.disk_full += 1);
        }
        if was_full != is_full && (is_full || result.is_ok()) {
            self.progress.full.store(is_full, Ordering::Relaxed);
        }
        result
    }

    /// Sends `result` to every caller that waits for the batch. Skipping a caller would leave openraft waiting forever.
    fn answer(&self, batch: Vec<RaftLogWrite>, result: Result<(), &String>) {
        let waited = batch.iter().filter(|write| !write.is_deferrable()).count() as u64;
        self.counters.count(|stats| {
            for write in &batch {
                match write {
                    RaftLogWrite::Append { at, .. } => record(&mut stats.append_nanos, at.elapsed()),
                    RaftLogWrite::Vote { at, .. } => record(&mut stats.vote_nanos, at.elapsed()),
                    _ => {}
                }
            }
        });
        let error = || result.map_err(|why| io::Error::other(why.clone()));
        for write in batch {
            match write {
                RaftLogWrite::Append { flushed, .. } => flushed.io_completed(error()),
                // Sending fails only if the caller no longer waits.
                RaftLogWrite::Vote { done, .. } | RaftLogWrite::TruncateFrom { done, .. } => {
                    drop(done.send(error()))
                }
                RaftLogWrite::Purge(_) | RaftLogWrite::Committed(_) | RaftLogWrite::FlushCommitted(_) => {}
            }
        }
        self.progress.flushes.fetch_add(1, Ordering::Relaxed);
        self.progress.waiting.fetch_sub(waited, Ordering::Release);
    }
}
