//! A partition of the offsets topic (a "slot") that this node leads: loads committed offsets and appends new commits.
//!
//! Pure. After an election, the coordinator loads the partition up to the high watermark. The shard reports that
//! watermark only once it has reached the leader epoch's start offset. From then on the offsets in memory match the
//! log: after an append with an unknown outcome, the slot catches up from the log.

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId};
use highwater_shards::mail::{Acks, Answer, Locate, Op, PartitionError};
use highwater_shards::time::Instant;

use super::offsets::{Change, replay};

/// Backoff before a failed operation is retried.
const RETRY: Duration = Duration::from_millis(50);
/// How long an append may wait for the other replicas.
const APPEND_MAX: Duration = Duration::from_secs(5);
/// Commits are batched into one append up to this size in bytes, half of Kafka's default batch limit.
const APPEND_BYTES_MAX: usize = 512 * 1024;
const READ_BYTES: u32 = 1024 * 1024;

/// Offset changes that are appended together, and the request or action that waits for the append.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Commit<W> {
    pub changes: Vec<Change>,
    pub waiter: W,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Looking up the log start offset.
    Beginning,
    /// Looking up the high watermark, in order to read from `next` up to it.
    Looking,
    Reading {
        end: Offset,
    },
    Ready,
}

#[derive(Debug)]
pub struct Slot<W> {
    pub partition: PartitionId,
    pub epoch: LeaderEpoch,
    phase: Phase,
    /// All records before this offset have been loaded.
    next: Offset,
    /// The number that identifies the in-flight shard operation.
    asked: Option<u64>,
    retry_at: Instant,
    waiting: Vec<Commit<W>>,
    appending: Vec<Commit<W>>,
    /// Whether the initial load of the partition has completed.
    was_read: bool,
    /// The number of completed commits, successful or not.
    pub ended: u64,
}

/// The effect of a shard's response on the groups stored in this offsets-topic partition.
#[derive(Debug)]
pub enum Heard<W> {
    Nothing,
    /// Changes read from the log. `is_first` is set if they complete the initial load after an election.
    Read {
        changes: Vec<Change>,
        is_first: bool,
    },
    Appended(Vec<Commit<W>>),
    /// The commits failed. They may still be in the log, which is read again.
    Failed(Vec<Commit<W>>),
}

impl<W> Slot<W> {
    pub fn new(partition: PartitionId, epoch: LeaderEpoch) -> Self {
        Self {
            partition,
            epoch,
            phase: Phase::Beginning,
            next: Offset::ZERO,
            asked: None,
            retry_at: Instant::ZERO,
            waiting: Vec::new(),
            appending: Vec::new(),
            was_read: false,
            ended: 0,
        }
    }

    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    pub fn was_read(&self) -> bool {
        self.was_read
    }

    pub fn commit(&mut self, commit: Commit<W>) {
        self.waiting.push(commit);
    }

    /// Returns the value that [`Self::ended`] will have once the group's currently pending commits complete.
    pub fn ends_of(&self, group: &str) -> u64 {
        let pending = self.appending.iter().chain(&self.waiting);
        let last = (1..).zip(pending).filter(|(_, commit)| commit.changes[0].group == group).last();
        self.ended + last.map_or(0, |(count, _)| count)
    }

    /// Returns a group's queued and in-flight changes.
    pub fn pending(&self, group: &str) -> impl Iterator<Item = &Change> {
        let commits = self.appending.iter().chain(&self.waiting);
        commits.filter(move |commit| commit.changes[0].group == group).flat_map(|commit| &commit.changes)
    }

    /// Removes and returns all queued and in-flight commits.
    pub fn take_all(&mut self) -> impl Iterator<Item = Commit<W>> {
        std::mem::take(&mut self.appending).into_iter().chain(std::mem::take(&mut self.waiting))
    }

    /// Returns when [`Self::poll_op`] is next due, assuming that no response or commit arrives first.
    pub fn due(&self) -> Option<Instant> {
        let has_work = self.phase != Phase::Ready || !self.waiting.is_empty();
        (has_work && self.asked.is_none()).then_some(self.retry_at)
    }

    /// Returns the next operation for the shard that owns the partition. Only one operation is in flight at a time.
    pub fn poll_op(&mut self, now: Instant, wall_ms: i64, number: u64) -> Option<Op> {
        if self.asked.is_some() || now < self.retry_at {
            return None;
        }
        let current_epoch = Some(self.epoch);
        let op = match self.phase {
            Phase::Beginning => Op::Locate { current_epoch, at: Locate::Earliest },
            Phase::Looking => Op::Locate { current_epoch, at: Locate::Latest },
            Phase::Reading { .. } => Op::Read {
                from_follower: false,
                nearer: Vec::new(),
                current_epoch,
                offset: self.next,
                bytes_max: READ_BYTES,
                first_batch_whole: true,
                watch_below_bytes: 0,
            },
            Phase::Ready if self.waiting.is_empty() => return None,
            Phase::Ready => {
                let mut bytes = 0;
                let mut fits = |commit: &Commit<W>| {
                    bytes += commit.changes.iter().map(Change::bytes_max).sum::<usize>();
                    bytes <= APPEND_BYTES_MAX
                };
                let taken = self.waiting.iter().take_while(|commit| fits(commit)).count().max(1);
                self.appending = self.waiting.drain(..taken).collect();
                let records = batches(wall_ms, self.appending.iter().flat_map(|commit| &commit.changes));
                Op::Append { acks: Acks::All, deadline: now + APPEND_MAX, records }
            }
        };
        self.asked = Some(number);
        Some(op)
    }

    /// Handles the response to operation `number`. Late responses to earlier operations are ignored.
    pub fn on_answer(&mut self, now: Instant, number: u64, answer: Answer) -> Heard<W> {
        if self.asked != Some(number) {
            return Heard::Nothing;
        }
        self.asked = None;
        if let Answer::Appended(_) = answer {
            self.ended += self.appending.len() as u64;
        }
        match (self.phase, answer) {
            (Phase::Beginning, Answer::Located(Ok(Some(start)))) => {
                (self.next, self.phase) = (start.offset, Phase::Looking);
                Heard::Nothing
            }
            (Phase::Looking, Answer::Located(Ok(Some(end)))) => self.read_up_to(end.offset, Vec::new()),
            (Phase::Reading { end }, Answer::Read(Ok(read))) => {
                let mut changes = Vec::new();
                for records in &read.records {
                    match replay(records, |change| changes.push(change)) {
                        Some(next) => self.next = self.next.max(Offset(next)),
                        None => {
                            let partition = self.partition;
                            tracing::error!(%partition, "committed offsets cannot be read: {}", self.next);
                            self.next = end;
                        }
                    }
                }
                if read.records.is_empty() {
                    // Compaction has removed everything up to the end.
                    self.next = end;
                }
                self.read_up_to(end, changes)
            }
            (Phase::Ready, Answer::Appended(Ok(done))) => {
                let appended = std::mem::take(&mut self.appending);
                let count = appended.iter().map(|commit| commit.changes.len() as u64).sum();
                if done.base_offset == self.next {
                    self.next = self.next.plus(count);
                } else {
                    // An append that had failed was committed after all.
                    self.phase = Phase::Looking;
                }
                Heard::Appended(appended)
            }
            (Phase::Ready, Answer::Appended(Err(error))) => {
                self.retry_at = now + RETRY;
                let is_refused = matches!(
                    error,
                    PartitionError::NotEnoughReplicas
                        | PartitionError::Overloaded
                        | PartitionError::StorageFull
                );
                if !is_refused {
                    self.phase = Phase::Looking;
                }
                tracing::debug!(partition = %self.partition, %error, "committing offsets failed");
                Heard::Failed(std::mem::take(&mut self.appending))
            }
            // The log was shortened by its retention, or the shard is not ready for this leader epoch yet.
            (_, Answer::Read(Err(error))) if error.error == PartitionError::OffsetOutOfRange => {
                self.phase = Phase::Beginning;
                Heard::Nothing
            }
            _ => {
                self.retry_at = now + RETRY;
                Heard::Nothing
            }
        }
    }

    fn read_up_to(&mut self, end: Offset, changes: Vec<Change>) -> Heard<W> {
        let is_ready = self.next >= end;
        self.phase = if is_ready { Phase::Ready } else { Phase::Reading { end } };
        let is_first = is_ready && !std::mem::replace(&mut self.was_read, true);
        Heard::Read { changes, is_first }
    }
}

/// Encodes changes as record batches. Only a commit above [`APPEND_BYTES_MAX`] needs more than one.
fn batches<'a>(wall_ms: i64, changes: impl Iterator<Item = &'a Change>) -> Bytes {
    let (mut all, mut batch) = (Vec::new(), BatchWriter::default());
    for change in changes {
        if batch.bytes() > APPEND_BYTES_MAX {
            all.push(std::mem::take(&mut batch).finish(Attributes::default(), None));
        }
        batch.push(wall_ms, Some(&change.key()), change.value().as_deref(), &[]);
    }
    let last = batch.finish(Attributes::default(), None);
    if all.is_empty() { last } else { [&all.concat(), &last[..]].concat().into() }
}
