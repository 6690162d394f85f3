//! Schedules waiting reads: round-robin across logs, and FIFO within each log. This module does no I/O.

use std::collections::VecDeque;

use super::super::Slot;
use super::ReadJobId;
use crate::ids::Map;

#[derive(Debug, Default)]
pub(super) struct ReadJobQueue {
    /// A FIFO queue of waiting jobs for each log. A log is removed from the map when its queue becomes empty.
    waiting: Map<Slot, VecDeque<ReadJobId>>,
    /// The round-robin order of the logs that have waiting reads. No log appears twice.
    order: VecDeque<Slot>,
    len: usize,
}

impl ReadJobQueue {
    pub fn push(&mut self, slot: Slot, job: ReadJobId) {
        let queue = self.waiting.entry(slot).or_default();
        if queue.is_empty() {
            self.order.push_back(slot);
        }
        queue.push_back(job);
        self.len += 1;
    }

    pub fn pop(&mut self) -> Option<ReadJobId> {
        let slot = self.order.pop_front()?;
        let queue = self.waiting.get_mut(&slot).expect("a log in the order waits");
        let job = queue.pop_front().expect("a log that waits has a job");
        if queue.is_empty() {
            self.waiting.remove(&slot);
        } else {
            self.order.push_back(slot);
        }
        self.len -= 1;
        Some(job)
    }

    /// Removes a job that is still waiting.
    pub fn remove(&mut self, slot: Slot, job: ReadJobId) {
        let Some(queue) = self.waiting.get_mut(&slot) else { return };
        let before = queue.len();
        queue.retain(|&j| j != job);
        self.len -= before - queue.len();
        if queue.is_empty() {
            self.waiting.remove(&slot);
            self.order.retain(|&s| s != slot);
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_with_many_reads_does_not_hold_up_another() {
        let mut job_queue = ReadJobQueue::default();
        for i in 0..5 {
            job_queue.push(Slot(1), ReadJobId(i));
        }
        job_queue.push(Slot(2), ReadJobId(10));
        job_queue.push(Slot(3), ReadJobId(20));
        job_queue.push(Slot(2), ReadJobId(11));
        job_queue.remove(Slot(3), ReadJobId(20));
        job_queue.remove(Slot(1), ReadJobId(1));
        assert_eq!(job_queue.len(), 6);
        let order: Vec<u64> = std::iter::from_fn(|| job_queue.pop()).map(|job| job.0).collect();
        assert_eq!(order, [0, 10, 2, 11, 3, 4]);
        assert_eq!(job_queue.len(), 0);
    }
}
