//! Reads and writes a "slot": a partition of `__consumer_offsets` or `__transaction_state` that this node leads. The
//! group and transaction coordinators keep their state in slots. This module is pure.
//!
//! A new leader first loads the partition up to the high watermark. That offset is available only once it has reached
//! the new leader epoch. The load therefore includes every record that earlier leaders committed.
//!
//! After the load, the log is read again only to learn what an append wrote:
//!
//! - An append with an unknown outcome may or may not have reached the log.
//! - A transactional append may have had duplicate transaction markers dropped.

use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::image::Topic;
use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId, PartitionIndex};
use highwater_shards::mail::{Acks, Answer, Locate, Op, PartitionError};
use highwater_shards::time::Instant;
use highwater_shards::transaction::{CoordinatorStamp, EndTransactionRequest, Producer, Write};
use litemap::LiteMap;

use super::offsets::OffsetChange;
use super::record::{APPEND_BYTES_MAX, CoordinatorLogItem, CoordinatorRecord, batches, replay};

/// Backoff before a failed operation is retried.
const RETRY: Duration = Duration::from_millis(50);
/// Timeout for replicating a coordinator's write to `__consumer_offsets` or `__transaction_state`.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
const READ_BYTES: u32 = 1024 * 1024;

/// A set of changes that are appended together. `waiter` is the request or action that waits for the append.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotWrite<W, R = OffsetChange> {
    pub changes: Vec<R>,
    pub waiter: W,
    pub txn: Option<TxnRole>,
}

impl<W> SlotWrite<W> {
    /// Returns the group whose offsets change, or an empty string for a transaction marker.
    pub fn group(&self) -> &str {
        self.changes.first().map_or("", |change| &change.group)
    }
}

/// The role of a [`SlotWrite`] in a producer's transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnRole {
    /// The appended records belong to the producer's open transaction.
    ///
    /// The `CoordinatorStamp` is the logical time at which the transaction coordinator verified that the transaction was open.
    Pending(Producer, CoordinatorStamp),
    /// The append ends the transaction. It writes only a commit or abort marker, and no other records.
    End(EndTransactionRequest),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SlotPhase {
    /// A lookup of the partition's log start offset is pending.
    FindingLogStart,
    /// The partition's high watermark is being looked up, to learn how far to read the log.
    FindingHighWatermark,
    Reading {
        end: Offset,
    },
    Ready,
}

#[derive(Debug)]
pub struct SlotLog<W, R = OffsetChange> {
    pub partition: PartitionId,
    pub epoch: LeaderEpoch,
    phase: SlotPhase,
    /// All records before this offset have been loaded.
    next: Offset,
    /// The number that identifies the in-flight shard operation.
    asked: Option<u64>,
    retry_at: Instant,
    waiting: Vec<SlotWrite<W, R>>,
    /// The writes that are being appended to the partition.
    ///
    /// A transactional write stays here until it has been read back from the log.
    appending: Vec<SlotWrite<W, R>>,
    /// Whether the initial load of the partition has completed.
    was_loaded: bool,
    /// Number of writes to this partition that have finished, including failed writes.
    pub finished_writes: u64,
}

/// The outcome of a shard operation, for the coordinator to apply to its in-memory state.
#[derive(Debug)]
pub enum SlotOutcome<W, R> {
    Nothing,
    /// Records were read from the partition's log. `is_first` is set only once: when the reads first catch up with the
    /// log.
    Read {
        changes: Vec<CoordinatorLogItem<R>>,
        is_first: bool,
        /// The transactional writes that have now been read back from the log. First apply `changes`, then reply to
        /// these writes.
        read_back: Vec<SlotWrite<W, R>>,
    },
    Appended(Vec<SlotWrite<W, R>>),
    /// These writes failed. If their records may still have reached the log, the next step is to read the log and
    /// check.
    Failed(Vec<SlotWrite<W, R>>),
}

impl<W, R: CoordinatorRecord> SlotLog<W, R> {
    pub fn new(partition: PartitionId, epoch: LeaderEpoch) -> Self {
        Self {
            partition,
            epoch,
            phase: SlotPhase::FindingLogStart,
            next: Offset::ZERO,
            asked: None,
            retry_at: Instant::ZERO,
            waiting: Vec::new(),
            appending: Vec::new(),
            was_loaded: false,
            finished_writes: 0,
        }
    }

    pub fn is_ready(&self) -> bool {
        self.phase == SlotPhase::Ready || !self.appending.is_empty()
    }

    /// Whether the partition is loaded and has no in-flight operation or queued commit.
    pub fn is_idle(&self) -> bool {
        self.phase == SlotPhase::Ready && self.asked.is_none() && self.waiting.is_empty()
    }

    pub fn was_loaded(&self) -> bool {
        self.was_loaded
    }

    pub fn commit(&mut self, commit: SlotWrite<W, R>) {
        self.waiting.push(commit);
    }

    /// Removes and returns all queued and in-flight commits.
    pub fn take_all(&mut self) -> impl Iterator<Item = SlotWrite<W, R>> {
        std::mem::take(&mut self.appending).into_iter().chain(std::mem::take(&mut self.waiting))
    }

    /// Gives up on the pending writes and returns them, so that the caller can fail them.
    ///
    /// If an operation is in flight on the partition, this does nothing and returns an empty list.
    pub fn abandon(&mut self) -> Vec<SlotWrite<W, R>> {
        if self.asked.is_some() {
            return Vec::new();
        }
        self.appending.append(&mut self.waiting);
        self.end_appending()
    }

    /// Returns the next time to call [`Self::poll_op`], assuming that no response or commit arrives first.
    pub fn due(&self) -> Option<Instant> {
        let has_work = self.phase != SlotPhase::Ready || !self.waiting.is_empty();
        (has_work && self.asked.is_none()).then_some(self.retry_at)
    }

    /// Returns the next operation for the shard that owns the partition. Only one operation is in flight at a time.
    pub fn poll_op(&mut self, now: Instant, wall_ms: i64, number: u64) -> Option<Op> {
        if self.asked.is_some() || now < self.retry_at {
            return None;
        }
        let current_epoch = Some(self.epoch);
        let op = match self.phase {
            SlotPhase::FindingLogStart => Op::Locate { current_epoch, at: Locate::Earliest },
            SlotPhase::FindingHighWatermark => Op::Locate { current_epoch, at: Locate::Latest },
            SlotPhase::Reading { .. } => Op::Read {
                from_follower: false,
                nearer: Vec::new(),
                current_epoch,
                offset: self.next,
                bytes_max: READ_BYTES,
                first_batch_whole: true,
                watch_below_bytes: 0,
            },
            SlotPhase::Ready if self.waiting.is_empty() => return None,
            SlotPhase::Ready => self.append(now + APPEND_TIMEOUT, wall_ms),
        };
        self.asked = Some(number);
        Some(op)
    }

    /// Returns the operation that appends the next queued commits. They are either all transactional or all
    /// non-transactional.
    fn append(&mut self, deadline: Instant, wall_ms: i64) -> Op {
        let (is_plain, mut bytes) = (self.waiting[0].txn.is_none(), 0);
        let mut fits = |commit: &SlotWrite<W, R>| {
            bytes += commit.changes.iter().map(R::bytes_max).sum::<usize>();
            bytes <= APPEND_BYTES_MAX && commit.txn.is_none() == is_plain
        };
        let taken = self.waiting.iter().take_while(|commit| fits(commit)).count().max(1);
        self.appending = self.waiting.drain(..taken).collect();
        if is_plain {
            let mut all = batches(wall_ms, None, self.appending.iter().flat_map(|commit| &commit.changes));
            let records = if all.len() == 1 { all.remove(0) } else { all.concat().into() };
            return Op::Append { acks: Acks::All, deadline, records };
        }
        let mut writes = Vec::new();
        for SlotWrite { changes, txn, .. } in &self.appending {
            match txn.expect("plain commits are not taken") {
                TxnRole::Pending(producer, stamp) => {
                    let all = batches(wall_ms, Some(producer), changes.iter());
                    writes.extend(all.into_iter().map(|batch| Write::Records(stamp, batch)));
                }
                TxnRole::End(ending) => writes.push(Write::End(ending)),
            }
        }
        Op::WriteTransactional { current_epoch: self.epoch, deadline, writes }
    }

    fn end_appending(&mut self) -> Vec<SlotWrite<W, R>> {
        self.finished_writes += self.appending.len() as u64;
        std::mem::take(&mut self.appending)
    }

    /// Handles the response to operation `number`. Late responses to earlier operations are ignored.
    pub fn on_answer(&mut self, now: Instant, number: u64, answer: Answer) -> SlotOutcome<W, R> {
        if self.asked != Some(number) {
            return SlotOutcome::Nothing;
        }
        self.asked = None;
        match (self.phase, answer) {
            (SlotPhase::FindingLogStart, Answer::Located(Ok(Some(start)))) => {
                (self.next, self.phase) = (start.offset, SlotPhase::FindingHighWatermark);
                SlotOutcome::Nothing
            }
            (SlotPhase::FindingHighWatermark, Answer::Located(Ok(Some(end)))) => {
                self.read_up_to(end.offset, Vec::new())
            }
            (SlotPhase::Reading { end }, Answer::Read(Ok(read))) => {
                let mut changes = Vec::new();
                for records in &read.records {
                    match replay(records, |change| changes.push(change)) {
                        Some(next) => self.next = self.next.max(Offset(next)),
                        None => {
                            let partition = self.partition;
                            tracing::error!(%partition, "an internal topic cannot be read at offset {}", self.next);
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
            (SlotPhase::Ready, Answer::Appended(Ok(_))) if self.appending[0].txn.is_some() => {
                // Read the writes back, because only the log shows which transaction markers were written.
                self.phase = SlotPhase::FindingHighWatermark;
                SlotOutcome::Nothing
            }
            (SlotPhase::Ready, Answer::Appended(Ok(done))) => {
                let appended = self.end_appending();
                let count = appended.iter().map(|commit| commit.changes.len() as u64).sum();
                if done.base_offset == self.next {
                    self.next = self.next.plus(count);
                } else {
                    // An append that had failed was committed after all.
                    self.phase = SlotPhase::FindingHighWatermark;
                }
                SlotOutcome::Appended(appended)
            }
            (SlotPhase::Ready, Answer::Appended(Err(error))) => {
                self.retry_at = now + RETRY;
                let is_refused = matches!(
                    error,
                    PartitionError::NotEnoughReplicas
                        | PartitionError::Overloaded
                        | PartitionError::StorageFull
                );
                if !is_refused {
                    self.phase = SlotPhase::FindingHighWatermark;
                }
                tracing::debug!(partition = %self.partition, %error, "appending to an internal topic failed");
                SlotOutcome::Failed(self.end_appending())
            }
            // The log was shortened by its retention, or the shard is not ready for this leader epoch yet.
            (_, Answer::Read(Err(error))) if error.error == PartitionError::OffsetOutOfRange => {
                self.phase = SlotPhase::FindingLogStart;
                SlotOutcome::Nothing
            }
            _ => {
                self.retry_at = now + RETRY;
                SlotOutcome::Nothing
            }
        }
    }

    fn read_up_to(&mut self, end: Offset, changes: Vec<CoordinatorLogItem<R>>) -> SlotOutcome<W, R> {
        let is_ready = self.next >= end;
        self.phase = if is_ready { SlotPhase::Ready } else { SlotPhase::Reading { end } };
        let is_first = is_ready && !std::mem::replace(&mut self.was_loaded, true);
        let read_back = if is_ready { self.end_appending() } else { Vec::new() };
        SlotOutcome::Read { changes, is_first, read_back }
    }
}

impl<W> SlotLog<W> {
    /// Returns the value that the write counter [`Self::finished_writes`] will have once the group's pending offset commits have
    /// finished.
    pub fn ends_of(&self, group: &str) -> u64 {
        let pending = self.appending.iter().chain(&self.waiting);
        let last = (1..).zip(pending).filter(|(_, commit)| commit.group() == group).last();
        self.finished_writes + last.map_or(0, |(count, _)| count)
    }

    /// Returns a group's queued and in-flight changes.
    pub fn pending(&self, group: &str) -> impl Iterator<Item = &OffsetChange> {
        let commits = self.appending.iter().chain(&self.waiting);
        commits.filter(move |commit| commit.group() == group).flat_map(|commit| &commit.changes)
    }
}

/// Returns the partitions of an internal topic that `node` leads, with their leader epochs.
pub fn led_by(
    node: NodeId,
    topic: Option<&Arc<Topic>>,
) -> LiteMap<PartitionIndex, (PartitionId, LeaderEpoch)> {
    let mut led = LiteMap::new();
    let Some(topic) = topic else { return led };
    for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
        if state.leader == Some(node) {
            led.insert(index, (topic.partition_id(index), state.leader_epoch));
        }
    }
    led
}

/// Multiplier that packs a partition index into the id of a coordinator's read or append:
/// `id = sequence * SLOT_NUMBERS + partition index`.
///
/// The index routes the response, and must be below this value.
pub const SLOT_NUMBERS: u64 = 1 << 20;

/// Extracts the partition index from the id of a coordinator's read or append.
pub fn index_of(number: u64) -> PartitionIndex {
    PartitionIndex(u32::try_from(number % SLOT_NUMBERS).expect("it is below that"))
}
