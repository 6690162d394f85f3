//! The log that a program brings.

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
/// After an error, the log must be as its [`Self::end`] says. A method must not block its thread: hand slow work to
/// another thread, so that a log that hangs holds up no other.
pub trait Log: 'static {
    /// Returns the offset after the last entry.
    fn end(&self) -> u64;

    /// Adds entries at the end. When this returns, they count as stored: flush them first, if they are to survive a crash.
    fn append(&mut self, entries: &[Entry]) -> impl Future<Output = io::Result<()>>;

    /// Returns the entry at `from`, and as many after it as keep their payloads within `bytes_max`.
    fn read(&mut self, from: u64, bytes_max: usize) -> impl Future<Output = io::Result<Vec<Entry>>>;

    /// Removes the entries from `end` on. They were never committed. Flush this, even if appends are not flushed.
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

    /// Deletes the entries before `offset`, or as many of them as suits the log. Only a program that calls `trim` needs
    /// this.
    fn delete_before(&mut self, offset: u64) -> impl Future<Output = io::Result<()>> {
        let why =
            format!("the log cannot delete the entries before {offset}: implement `Log::delete_before`");
        std::future::ready(Err(io::Error::new(io::ErrorKind::Unsupported, why)))
    }
}

/// Returns about the size of an entry in a message.
pub(crate) fn encoded_len(entry: &Entry) -> usize {
    entry.payload.len() + 9
}

/// Returns how many of `entries` fit into `bytes_max`. The first always does.
pub(crate) fn fitting<'a>(entries: impl Iterator<Item = &'a Entry>, bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fits = |(index, entry): &(usize, &Entry)| {
        bytes += encoded_len(entry);
        *index == 0 || bytes <= bytes_max
    };
    entries.enumerate().take_while(fits).count()
}
