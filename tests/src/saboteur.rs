//! A wrapper around a shard that corrupts its inputs and outputs. It
//! adds bugs to the real shard, to test that the checkers find them.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use highwater_shards::ids::{PartitionId, Revision};
use highwater_shards::log::disk::{DiskEvent, DiskOp, OpNo};
use highwater_shards::mail::{
    Answer, Assignment, Durability, FromControl, PartitionError, ShardMail, ToControl,
};
use highwater_shards::shard::{ClientInput, Input, Machine, Output};
use highwater_shards::time::Instant;

use crate::config::Config;
use crate::world::{FrontOf, ShardParams, SimNodeBuilder};

/// A bug that [`Saboteur`] adds to a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardSabotage {
    /// The shard is told that a write is done before the disk has done it.
    EarlyWrites,
    /// The shard is told that syncs are done, but they never happen.
    NoSyncs,
    /// The shard is told that writes are done, but some of them never happen.
    LostWrites,
    LostSends,
    /// Some reads from the disk return a wrong byte.
    WrongReads,
    /// Some messages to other shards are lost.
    LostMail,
    /// Some messages to other shards are overtaken by later ones.
    ReorderedMail,
    /// The shard never receives the request to stop.
    LostStop,
    /// Some answers to appends name a wrong offset.
    WrongOffsets,
    /// The syncs of a recovery never happen, so the shard trusts data that may not be durable.
    RecoversWithoutSync,
    /// Topics with `Durability::Replicated` are flushed only with other topics, or at a stop.
    NeverFlushesReplicated,
    /// All topics acknowledge and serve records that are only in memory.
    IgnoresFsync,
    /// The high watermark advances while the ISR is below its minimum size.
    IgnoresIsrMin,
    /// Once a partition has lost its leader, the shard gets no further assignment of it.
    StaysLeaderless,
    /// The shard reports that it has applied a metadata delta that is not newer than its own metadata.
    TakesStaleRevisions,
    /// Some requests are answered twice.
    AnswersTwice,
    /// Some appends that have succeeded are refused as out of sequence.
    FalseRefusals,
    /// Some answers to reads have a wrong byte.
    WrongRecords,
    /// Waiting reads are not told of new records.
    LostWakeups,
    /// Some answers name an older high watermark.
    RegressesHighWatermark,
    /// A search for the largest timestamp finds the record before the right one.
    MissesLargestTimestamp,
}

/// Builds nodes whose shards are wrapped in a [`Saboteur`].
#[derive(Clone, Copy, Debug)]
pub struct SaboteurBuilder<B> {
    pub inner: B,
    pub sabotage: ShardSabotage,
}

impl<B: SimNodeBuilder> SimNodeBuilder for SaboteurBuilder<B> {
    type Wire = B::Wire;
    type Machine = Saboteur<B::Machine>;
    type Plane = B::Plane;

    fn wire(&self, config: &Config) -> B::Wire {
        self.inner.wire(config)
    }

    fn build(&mut self, plan: ShardParams<'_, FrontOf<B>>) -> Saboteur<B::Machine> {
        let mut config = plan.config.clone();
        if self.sabotage == ShardSabotage::NeverFlushesReplicated {
            config.flush_interval = Duration::from_secs(3600);
        }
        let inner = self.inner.build(ShardParams { config: &config, ..plan });
        Saboteur {
            inner,
            sabotage: self.sabotage,
            now: Instant::ZERO,
            told: Vec::new(),
            count: 0,
            late: VecDeque::new(),
            has_recovered: false,
            revision: Revision::default(),
            led: BTreeSet::new(),
            leaderless: BTreeSet::new(),
        }
    }
}

pub struct Saboteur<M: Machine> {
    inner: M,
    sabotage: ShardSabotage,
    now: Instant,
    /// Disk operations that the shard was told are done, though the disk has not done them yet.
    told: Vec<OpNo>,
    count: u64,
    /// Outputs that are delayed in order to reorder them. They are released once the wrapped shard has no other output.
    late: VecDeque<Output<M::Front>>,
    has_recovered: bool,
    /// The newest metadata revision that the shard was given.
    revision: Revision,
    /// The partitions that have had a leader.
    led: BTreeSet<PartitionId>,
    /// Those of `led` that have lost their leader.
    leaderless: BTreeSet<PartitionId>,
}

impl<M: Machine> Saboteur<M> {
    fn every(&mut self, n: u64) -> bool {
        self.count += 1;
        self.count.is_multiple_of(n)
    }

    /// Injects the configured bug into a disk operation of the shard.
    ///
    /// Returns the operation to submit to the disk, or `None` if the operation is dropped.
    fn disk(&mut self, op: DiskOp) -> Option<DiskOp> {
        let (no, event, is_write) = match &op {
            DiskOp::Write { op, .. } => (*op, DiskEvent::Written { op: *op, result: Ok(()) }, true),
            DiskOp::Sync { op, .. } => (*op, DiskEvent::Synced { op: *op, result: Ok(()) }, false),
            _ => return Some(op),
        };
        let sabotage = self.sabotage;
        match sabotage {
            ShardSabotage::EarlyWrites if is_write => {
                self.told.push(no);
                self.inner.handle(self.now, Input::Disk(event));
                Some(op)
            }
            ShardSabotage::NoSyncs if is_write => Some(match op {
                DiskOp::Write { op, file, position, parts, .. } => {
                    DiskOp::Write { op, file, position, parts, sync: false }
                }
                other => other,
            }),
            ShardSabotage::NoSyncs => {
                self.inner.handle(self.now, Input::Disk(event));
                None
            }
            ShardSabotage::RecoversWithoutSync if !is_write && !self.has_recovered => {
                self.inner.handle(self.now, Input::Disk(event));
                None
            }
            ShardSabotage::LostWrites if is_write && self.every(7) => {
                self.inner.handle(self.now, Input::Disk(event));
                None
            }
            _ => Some(op),
        }
    }

    fn spoil(&mut self, bytes: Bytes) -> Bytes {
        if bytes.len() < 200 || !self.every(5) {
            return bytes;
        }
        let mut wrong = BytesMut::from(&bytes[..]);
        let middle = wrong.len() / 2;
        wrong[middle] ^= 1;
        wrong.freeze()
    }

    fn on_delta(&mut self, revision: Revision, assign: &mut Vec<Assignment>) {
        match self.sabotage {
            ShardSabotage::IgnoresFsync => {
                assign.iter_mut().for_each(|it| it.config.durability = Durability::Replicated);
            }
            ShardSabotage::IgnoresIsrMin => assign.iter_mut().for_each(|it| it.config.isr_min = 1),
            ShardSabotage::StaysLeaderless => {
                assign.retain(|it| !self.leaderless.contains(&it.partition));
                for Assignment { partition, leader, .. } in assign.iter() {
                    if leader.is_some() {
                        self.led.insert(*partition);
                    } else if self.led.contains(partition) {
                        self.leaderless.insert(*partition);
                    }
                }
            }
            ShardSabotage::TakesStaleRevisions if revision <= self.revision => {
                self.late.push_back(Output::Control(ToControl::Applied { revision }));
            }
            _ => {}
        }
        self.revision = self.revision.max(revision);
    }

    /// Injects the configured bug into an answer from another shard.
    fn on_answer(&mut self, answer: &mut Answer) {
        match (self.sabotage, answer) {
            (ShardSabotage::WrongOffsets, Answer::Appended(Ok(done))) if done.base_offset.0 % 5 == 3 => {
                done.base_offset.0 += 1;
            }
            (ShardSabotage::FalseRefusals, Answer::Appended(result)) if result.is_ok() && self.every(10) => {
                *result = Err(PartitionError::OutOfOrderSequence);
            }
            (ShardSabotage::WrongRecords, Answer::Read(Ok(read))) => {
                read.records.iter_mut().for_each(|batch| *batch = self.spoil(batch.clone()));
            }
            (ShardSabotage::RegressesHighWatermark, Answer::Located(Ok(Some(found))))
                if found.timestamp_ms.is_none() && self.every(3) =>
            {
                found.offset.0 = found.offset.0.saturating_sub(1);
            }
            (ShardSabotage::MissesLargestTimestamp, Answer::Located(Ok(Some(found))))
                if found.timestamp_ms.is_some() =>
            {
                found.offset.0 = found.offset.0.saturating_sub(1);
            }
            _ => {}
        }
    }
}

impl<M: Machine> Machine for Saboteur<M> {
    type Front = M::Front;

    fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.inner.set_wall_clock(now, wall_ms);
    }

    fn handle(&mut self, now: Instant, mut input: Input<M::Front>) {
        self.now = now;
        match &mut input {
            Input::Disk(DiskEvent::Written { op, .. }) if self.told.contains(op) => {
                self.told.retain(|o| o != op);
                return;
            }
            Input::Disk(DiskEvent::Read { result: Ok(bytes), .. })
                if self.sabotage == ShardSabotage::WrongReads =>
            {
                *bytes = self.spoil(bytes.clone());
            }
            Input::Control(FromControl::Stop { .. }) if self.sabotage == ShardSabotage::LostStop => return,
            Input::Control(FromControl::Delta { revision, assign, .. }) => self.on_delta(*revision, assign),
            Input::Mail(ShardMail::Answer { answer: Answer::Readable, .. })
                if self.sabotage == ShardSabotage::LostWakeups =>
            {
                return;
            }
            Input::Mail(ShardMail::Answer { answer, .. }) => self.on_answer(answer),
            Input::Client(ClientInput::Frame { conn, frame })
                if self.sabotage == ShardSabotage::AnswersTwice && self.every(20) =>
            {
                let again = ClientInput::Frame { conn: *conn, frame: frame.clone() };
                self.inner.handle(now, Input::Client(again));
            }
            _ => {}
        }
        self.inner.handle(now, input);
    }

    fn poll_output(&mut self) -> Option<Output<M::Front>> {
        loop {
            let Some(output) = self.inner.poll_output() else { return self.late.pop_front() };
            self.has_recovered |= matches!(output, Output::Control(ToControl::Recovered { .. }));
            match output {
                Output::Disk(op) => {
                    if let Some(op) = self.disk(op) {
                        return Some(Output::Disk(op));
                    }
                }
                Output::Send { .. } if self.sabotage == ShardSabotage::LostSends && self.every(30) => {}
                Output::Mail { .. } if self.sabotage == ShardSabotage::LostMail && self.every(30) => {}
                output @ Output::Mail { .. }
                    if self.sabotage == ShardSabotage::ReorderedMail && self.every(3) =>
                {
                    self.late.push_back(output);
                }
                output => return Some(output),
            }
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.inner.poll_timeout()
    }
}
