//! The log that a program brings, and the searches for leader epochs in it.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// One entry of a log. Its offset is its position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Entry {
    /// The leader epoch in which it was appended. The log must store it.
    pub epoch: u32,
    /// The program's bytes.
    pub payload: Bytes,
}

impl Entry {
    /// Returns an entry, for a log that has read one.
    pub fn new(epoch: u32, payload: Bytes) -> Self {
        Self { epoch, payload }
    }
}

/// One replica's entries. The manager calls one method at a time, and lets each finish.
///
/// After an error, the log must be as its [`Self::end`] says.
pub trait Log: 'static {
    /// Returns the offset after the last entry.
    fn end(&self) -> u64;

    /// Adds entries at the end. When this returns, they count as stored: flush them first, if they are to survive a crash.
    fn append(&mut self, entries: &[Entry]) -> impl Future<Output = io::Result<()>>;

    /// Returns the entry at `from`, and as many after it as keep their payloads within `bytes_max`.
    fn read(&mut self, from: u64, bytes_max: usize) -> impl Future<Output = io::Result<Vec<Entry>>>;

    /// Removes the entries from `end` on. They were never committed.
    fn truncate(&mut self, end: u64) -> impl Future<Output = io::Result<()>>;

    /// Returns the offset of the first entry, for a log that deletes old ones. It may delete only below the high
    /// watermark, and must keep the last entry there.
    fn start(&self) -> u64 {
        0
    }

    /// Removes all entries, so that the next one has `offset`. Only a log whose leader deletes old entries needs this.
    fn start_at(&mut self, offset: u64) -> impl Future<Output = io::Result<()>> {
        async move {
            Err(io::Error::other(format!("the leader's log begins at {offset}: implement `Log::start_at`")))
        }
    }
}

/// Returns the epoch of the entry before `offset`, if the log has that entry.
pub(super) async fn epoch_before(log: &mut impl Log, offset: u64) -> io::Result<Option<u32>> {
    if offset <= log.start() || offset > log.end() {
        return Ok(None);
    }
    let entries = log.read(offset - 1, 0).await?;
    entries
        .first()
        .map(|entry| Some(entry.epoch))
        .ok_or_else(|| io::Error::other(format!("offset {} is missing", offset - 1)))
}

/// Returns the offset after the last entry of `epoch` or an earlier one. Epochs never fall along a log.
pub(super) async fn end_of_epoch(log: &mut impl Log, epoch: u32) -> io::Result<u64> {
    let (mut low, mut high) = (log.start(), log.end());
    while low < high {
        let middle = low + (high - low) / 2;
        if epoch_before(log, middle + 1).await? <= Some(epoch) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
