//! Keeps a shard's open files and folders within the process's budget of descriptors, and waits out a lack of them.
//!
//! A shard has a share of its own, and borrows beyond it while clients leave room ([`DescriptorPermits::lend`]). An operation that
//! would open something beyond that waits until a file is closed. The journal's files count too, but never wait for the
//! budget, because acknowledgements wait for them.
//!
//! The kernel may refuse a descriptor all the same, since an embedding program opens files too. The shard then closes
//! what it can, and repeats the step until it succeeds. So the log never hears of `EMFILE` or `ENFILE`.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::super::ring::{FileThreadPool, Ring};
use super::{FileOp, ShardFiles};
use crate::log::disk::{DiskError, DiskOp};
use crate::reactor::permits::{DescriptorPermit, DescriptorPermits};
use crate::time::{Instant, LogLimit};

/// The time after which a refused step is repeated.
const RETRY: Duration = Duration::from_millis(10);

pub(in crate::reactor::uring) struct DescriptorBudget {
    share: usize,
    pub(super) permits: Arc<DescriptorPermits>,
    borrowed: Vec<DescriptorPermit>,
    /// The number of operations that may hold a descriptor which is in no cache.
    holders: usize,
    /// The operations that wait for room in the budget, by slot.
    waiting: VecDeque<u32>,
    refused: Vec<DescriptorRetry>,
    pub(super) retry_at: Option<Instant>,
    logged: LogLimit,
}

/// What the kernel had no descriptor for.
pub(super) enum DescriptorRetry {
    /// The current step of the operation in this slot.
    Step(u32),
    Start(DiskOp),
}

impl DescriptorBudget {
    pub fn new(share: usize, permits: Arc<DescriptorPermits>) -> Self {
        Self {
            share,
            permits,
            borrowed: Vec::new(),
            holders: 0,
            waiting: VecDeque::new(),
            refused: Vec::new(),
            retry_at: None,
            logged: LogLimit::default(),
        }
    }

    fn allowed(&self) -> usize {
        self.share + self.borrowed.len()
    }

    /// Gives up all that waits, and returns its slots.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = u32> {
        let slot = |refused| if let DescriptorRetry::Step(slot) = refused { Some(slot) } else { None };
        self.waiting.drain(..).chain(self.refused.drain(..).filter_map(slot))
    }
}

pub(super) fn is_out_of_descriptors(error: DiskError) -> bool {
    matches!(error, DiskError::Io(libc::EMFILE | libc::ENFILE))
}

impl ShardFiles {
    /// Begins the new operation in `slot` as soon as the budget has room for what it opens.
    pub(super) fn admit(&mut self, ring: &mut Ring, slot: u32) {
        let op = self.ops[slot as usize].as_ref().expect("the operation was put there");
        let closes = matches!(op, FileOp::Close(_));
        if !op.opens() && !closes {
            return self.schedule(ring, slot);
        }
        let never_waits = closes || op.pool() == FileThreadPool::Journal;
        if never_waits || (self.descriptors.waiting.is_empty() && self.make_room()) {
            return self.begin_holding(ring, slot);
        }
        self.counters.descriptor_waits += 1;
        self.descriptors.waiting.push_back(slot);
    }

    fn begin_holding(&mut self, ring: &mut Ring, slot: u32) {
        self.tickets[slot as usize].holds_descriptor = true;
        self.descriptors.holders += 1;
        self.schedule(ring, slot);
    }

    /// Takes the operation out of its slot for good.
    pub(super) fn vacate(&mut self, slot: u32) -> Option<FileOp> {
        self.descriptors.holders -= usize::from(self.tickets[slot as usize].holds_descriptor);
        self.free.push(slot);
        self.ops[slot as usize].take()
    }

    pub(super) fn on_refused(&mut self, refused: DescriptorRetry, error: DiskError) {
        self.counters.descriptor_refusals += 1;
        self.descriptors.refused.push(refused);
        self.descriptors.retry_at.get_or_insert(self.now + RETRY);
        if self.descriptors.logged.is_due(self.now) {
            tracing::warn!(
                "cannot open a file of the log: {error}; closing others and waiting for a descriptor. Raise the limit on \
                 open files (`ulimit -n`, in systemd `LimitNOFILE=`)"
            );
        }
    }

    /// Lets operations go on that have waited for a descriptor, and frees descriptors for the others.
    pub(super) fn resume_waiting(&mut self, ring: &mut Ring) {
        if self.descriptors.retry_at.take_if(|at| *at <= self.now).is_some() {
            self.retry_refused(ring);
        }
        while !self.descriptors.waiting.is_empty() {
            if !self.make_room() {
                self.flush_to_close(ring, self.descriptors.waiting.len());
                // With nothing else under way, the budget is taken by files that cannot be closed, such as those whose
                // flush has failed. One operation at a time goes beyond it then.
                if self.in_flight() > self.descriptors.waiting.len() {
                    break;
                }
            }
            let slot = self.descriptors.waiting.pop_front().expect("the queue is not empty");
            self.begin_holding(ring, slot);
        }
        if self.descriptors.holders == 0 {
            // A burst of reads leaves the cache above its limit.
            self.partitions.trim();
        }
        let beyond_share = self.held().saturating_sub(self.descriptors.share);
        self.descriptors.borrowed.truncate(beyond_share);
    }

    fn retry_refused(&mut self, ring: &mut Ring) {
        let refused = std::mem::take(&mut self.descriptors.refused);
        self.close_old_journal_files(1);
        let closed = refused.iter().take_while(|_| self.partitions.close_one()).count();
        self.flush_to_close(ring, refused.len() - closed);
        for refused in refused {
            match refused {
                DescriptorRetry::Step(slot) => self.schedule(ring, slot),
                DescriptorRetry::Start(disk_op) => self.start(ring, disk_op),
            }
        }
    }

    fn held(&self) -> usize {
        self.open.len() + self.partitions.open_count() + self.descriptors.holders
    }

    /// Borrows or closes until the budget has room for one more descriptor. Returns whether it has.
    fn make_room(&mut self) -> bool {
        while self.held() >= self.descriptors.allowed() {
            if let Some(permit) = self.descriptors.permits.lend() {
                self.descriptors.borrowed.push(permit);
            } else if !self.close_old_journal_files(self.descriptors.share / 4)
                && !self.partitions.close_one()
            {
                return false;
            }
        }
        true
    }

    /// Closes the oldest idle files of the journal until `most` are open. Returns whether it closed any.
    fn close_old_journal_files(&mut self, most: usize) -> bool {
        let before = self.open.len();
        // Without direct I/O, the kernel could forget a failed writeback of a closed file.
        while self.journal.direct && self.open.len() > most {
            let idle = self.open.iter().filter(|(_, fd)| Rc::strong_count(fd) == 1);
            let Some(oldest) = idle.map(|(file, _)| *file).min() else { break };
            self.open.remove(&oldest);
        }
        self.open.len() < before
    }

    /// Flushes dirty files so that they can be closed: `wanted` at a time, and all that the cache has too many of.
    pub(super) fn flush_to_close(&mut self, ring: &mut Ring, wanted: usize) {
        while !self.stopping
            && let Some(flush) = self.partitions.next_to_evict(wanted)
        {
            self.counters.file_syncs += 1;
            self.submit(ring, FileOp::FlushToEvict(flush));
        }
    }
}
