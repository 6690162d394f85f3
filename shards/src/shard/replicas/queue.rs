//! A FIFO queue of appends that wait for room in the log.
//!
//! A producer that outruns the disk waits here instead of being refused. The queue is bounded. Queued requests also
//! count against the shard's request memory limit; at that limit, socket reads pause.

use std::collections::VecDeque;

use bytes::Bytes;

use super::appends::Terms;
use super::{Replicas, Timer};
use crate::ids::PartitionId;
use crate::mail::{Answer, Op, PartitionError, ReplyTo};

#[derive(Debug)]
pub(super) struct AppendQueue {
    appends: VecDeque<(PartitionId, Terms, Bytes)>,
    bytes: usize,
    bytes_max: usize,
}

impl AppendQueue {
    pub fn new(bytes_max: usize) -> Self {
        Self { appends: VecDeque::new(), bytes: 0, bytes_max }
    }
}

impl Replicas {
    /// Returns `op` if it can run now. An append for which the log has no room is queued instead.
    pub fn admit(&mut self, to: ReplyTo, id: PartitionId, op: Op) -> Option<Op> {
        let Op::Append { acks, deadline, records } = &op else { return Some(op) };
        if self.queue.appends.is_empty() && !self.storage.is_overloaded(records.len()) {
            return Some(op);
        }
        if self.queue.bytes >= self.queue.bytes_max {
            self.refuse_as_overloaded(to);
            return None;
        }
        self.queue.bytes += records.len();
        self.queue.appends.push_back((id, Terms { to, acks: *acks, deadline: *deadline }, records.clone()));
        self.timers.set_at_latest(Timer::Queue, *deadline);
        None
    }

    /// Dequeues the first append if the log has room for it. During shutdown it is dequeued regardless, to be refused.
    pub fn next_admitted(&mut self) -> Option<(ReplyTo, PartitionId, Op)> {
        let len = self.queue.appends.front()?.2.len();
        if !self.is_stopping && self.storage.is_overloaded(len) {
            return None;
        }
        let (id, Terms { to, acks, deadline }, records) = self.queue.appends.pop_front()?;
        self.queue.bytes -= len;
        Some((to, id, Op::Append { acks, deadline, records }))
    }

    pub(super) fn expire_queued(&mut self) {
        for (id, terms, records) in std::mem::take(&mut self.queue.appends) {
            if terms.deadline <= self.now {
                self.queue.bytes -= records.len();
                self.refuse_as_overloaded(terms.to);
            } else {
                self.timers.set_at_latest(Timer::Queue, terms.deadline);
                self.queue.appends.push_back((id, terms, records));
            }
        }
    }

    fn refuse_as_overloaded(&mut self, to: ReplyTo) {
        self.stats.appends_refused += 1;
        self.stats.appends_overloaded += 1;
        self.answer(to, Answer::Appended(Err(PartitionError::Overloaded)));
    }
}
