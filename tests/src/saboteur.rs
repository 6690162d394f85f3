//! A wrapper around a shard that corrupts its inputs and outputs. It
//! adds bugs to the real shard, to test that the checkers find them.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use highwater_shards::log::disk::{DiskEvent, DiskOp, OpNo};
use highwater_shards::mail::{Answer, FromControl, ShardMail};
use highwater_shards::shard::{Input, Machine, Output};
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
}

impl ShardSabotage {
    pub const ALL: [Self; 9] = [
        Self::EarlyWrites,
        Self::NoSyncs,
        Self::LostWrites,
        Self::LostSends,
        Self::WrongReads,
        Self::LostMail,
        Self::ReorderedMail,
        Self::LostStop,
        Self::WrongOffsets,
    ];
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
        let inner = self.inner.build(plan);
        Saboteur {
            inner,
            sabotage: self.sabotage,
            now: Instant::ZERO,
            told: Vec::new(),
            count: 0,
            late: VecDeque::new(),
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
}

impl<M: Machine> Machine for Saboteur<M> {
    type Front = M::Front;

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
            Input::Mail(ShardMail::Answer { answer: Answer::Appended(Ok(a)), .. })
                if self.sabotage == ShardSabotage::WrongOffsets && a.base_offset.0 % 5 == 3 =>
            {
                a.base_offset.0 += 1;
            }
            _ => {}
        }
        self.inner.handle(now, input);
    }

    fn poll_output(&mut self) -> Option<Output<M::Front>> {
        loop {
            let Some(output) = self.inner.poll_output() else { return self.late.pop_front() };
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
