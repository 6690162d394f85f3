//! A FIFO queue of appends that wait for room in the log.
//!
//! A producer that outruns the disk waits here instead of being refused. The queue is bounded in bytes.

use std::collections::VecDeque;

use bytes::Bytes;

use super::appends::Terms;
use super::{Replicas, Timer};
use crate::ids::{LeaderEpoch, PartitionId};
use crate::mail::{Answer, Op, PartitionError, ReplyTo};
use crate::time::Instant;

#[derive(Debug)]
pub(super) struct AppendQueue {
    appends: VecDeque<Queued>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct Queued {
    id: PartitionId,
    /// The leader epoch in which the append arrived. The append is refused if the epoch changes while it is queued,
    /// because the log may then no longer hold what the sender expects.
    epoch: LeaderEpoch,
    terms: Terms,
    records: Bytes,
    arrived: Instant,
}

impl AppendQueue {
    pub fn new(bytes_max: usize) -> Self {
        Self { appends: VecDeque::new(), bytes: 0, bytes_max }
    }

    fn push(&mut self, queued: Queued) {
        self.bytes += size_of::<Queued>() + queued.records.len();
        self.appends.push_back(queued);
    }

    fn pop(&mut self) -> Option<Queued> {
        self.appends.pop_front().inspect(|queued| self.bytes -= size_of::<Queued>() + queued.records.len())
    }
}

impl Replicas {
    /// Returns `op` if it can run now. If an append must wait for room in the log, this method queues it and returns
    /// `None`. If the queue is full, it refuses the append and also returns `None`.
    pub fn admit(&mut self, to: ReplyTo, id: PartitionId, op: Op) -> Option<Op> {
        let Op::Append { acks, deadline, records } = &op else { return Some(op) };
        if self.queue.appends.is_empty() && !self.storage.is_overloaded(records.len()) {
            return Some(op);
        }
        let Some(epoch) = self.leading_epoch(id) else { return Some(op) };
        if self.queue.bytes >= self.queue.bytes_max {
            self.refuse_as_overloaded(to);
            return None;
        }
        self.queue.push(Queued {
            id,
            epoch,
            terms: Terms { to, acks: *acks, deadline: *deadline },
            records: records.clone(),
            arrived: self.now,
        });
        self.timers.set_at_latest(Timer::Queue, *deadline);
        None
    }

    /// Pops the oldest queued append if the log has room for it. During shutdown, appends are popped even without room,
    /// so that they can be refused.
    pub fn next_admitted(&mut self) -> Option<(ReplyTo, PartitionId, Op)> {
        loop {
            let len = self.queue.appends.front()?.records.len();
            if !self.is_stopping && self.storage.is_overloaded(len) {
                return None;
            }
            let Queued { id, epoch, terms: Terms { to, acks, deadline }, records, arrived } =
                self.queue.pop()?;
            if self.leading_epoch(id) == Some(epoch) {
                self.tracer.on_dequeued(to, arrived);
                return Some((to, id, Op::Append { acks, deadline, records }));
            }
            self.answer(to, Answer::Appended(Err(PartitionError::NotLeader)));
        }
    }

    pub(super) fn leading_epoch(&self, id: PartitionId) -> Option<LeaderEpoch> {
        self.partitions[self.slot(id)?].leading_epoch()
    }

    pub(super) fn expire_queued(&mut self) {
        for _ in 0..self.queue.appends.len() {
            let Some(queued) = self.queue.pop() else { return };
            if queued.terms.deadline <= self.now {
                self.refuse_as_overloaded(queued.terms.to);
            } else {
                self.timers.set_at_latest(Timer::Queue, queued.terms.deadline);
                self.queue.push(queued);
            }
        }
    }

    pub(super) fn refuse_as_overloaded(&mut self, to: ReplyTo) {
        self.stats.appends_refused += 1;
        self.stats.appends_overloaded += 1;
        self.answer(to, Answer::Appended(Err(PartitionError::Overloaded)));
    }
}
