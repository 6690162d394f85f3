//! Checks that every append is acknowledged in time, except during disk faults.
//!
//! A shard holds back acknowledgements while its log has too many unflushed bytes, until the log signals that the
//! backlog has cleared. This checker does the same, so a missing signal shows up as a late acknowledgement.

use std::collections::VecDeque;
use std::time::Duration;

use highwater_shards::log::journal::Urgency;
use highwater_shards::time::Instant;

use crate::checkers::{CheckResult, broken};

pub const NAME: &str = "answers";
/// Maximum time from an append to its acknowledgement.
/// This allows for the slowest disk, and for the log's retry delay after it fails to create a file.
pub const ANSWER_MAX: Duration = Duration::from_secs(10);

/// The answers that a shard owes to its producers.
#[derive(Debug, Default)]
pub struct AnswerChecker {
    /// Appends that wait for a flush, as pairs of (journal position that the flush must reach, time of the append).
    unflushed: VecDeque<(u64, Instant)>,
    /// The append time of each batch whose acknowledgement is delayed because the log has too many unflushed bytes.
    held: Vec<Instant>,
    /// When a disk fault was last active. A fault may delay acknowledgements, so their timeout restarts at this time.
    faulty_until: Instant,
}

impl AnswerChecker {
    /// Starts tracking an append that needs an acknowledgement.
    ///
    /// - `marker`: the journal position that a flush must reach to cover the append
    /// - `is_over`: whether the number of unflushed bytes is over the limit
    pub fn owe(&mut self, now: Instant, marker: u64, urgency: Urgency, is_over: bool) {
        match urgency {
            Urgency::Sync => self.unflushed.push_back((marker, now)),
            Urgency::Lazy => self.answer(now, is_over),
        }
    }

    fn answer(&mut self, since: Instant, is_over: bool) {
        if is_over {
            self.held.push(since);
        }
    }

    pub fn flushed(&mut self, upto: u64, is_over: bool) {
        while let Some(&(marker, since)) = self.unflushed.front()
            && marker <= upto
        {
            self.unflushed.pop_front();
            self.answer(since, is_over);
        }
    }

    /// Releases the acknowledgements that were held back because of too many unflushed bytes.
    /// Called when the log signals that this backlog has cleared.
    pub fn release(&mut self) {
        self.held.clear();
    }

    pub fn owed(&self) -> usize {
        self.unflushed.len() + self.held.len()
    }

    /// Restarts the deadline of all pending acknowledgements at `now`, because a disk fault may have delayed them.
    pub fn excuse(&mut self, now: Instant) {
        self.faulty_until = now;
    }

    pub fn check(&self, now: Instant) -> CheckResult {
        let unflushed = self.unflushed.front().map(|&(_, since)| since);
        let Some(since) = self.held.iter().copied().chain(unflushed).min() else { return Ok(()) };
        if now.since(since.max(self.faulty_until)) <= ANSWER_MAX {
            return Ok(());
        }
        let (held, unflushed) = (self.held.len(), self.unflushed.len());
        Err(broken(
            NAME,
            format!(
                "a batch of {since:?} is not answered: {held} answers are held, {unflushed} wait for a flush"
            ),
        ))
    }
}
