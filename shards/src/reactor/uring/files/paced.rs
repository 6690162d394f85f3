//! Passes the steps of file operations through the disk scheduler.
//!
//! A large write goes to the disk in *slices* of one window, and each slice is flushed. Otherwise it would only fill a
//! cache, and the flush of the next small append would have to write it all.

use std::os::fd::RawFd;

use super::super::ring::Ring;
use super::schedule::{IoClass, IoDemand, IoDirection, IoGrant};
use super::{FileOp, ShardFiles, TRANSFER_MAX};
use crate::log::disk::{DiskError, DiskPurpose};
use crate::time::Instant;

/// A read or write of at most this many bytes never waits. A flush or a removal counts as this many.
pub(super) const SMALL_BYTES: usize = 64 * 1024;

/// How an operation stands with the scheduler.
#[derive(Debug)]
pub(super) struct SchedulerTicket {
    /// When the operation began, if the device was clear then.
    timed: Option<Instant>,
    /// When the step in flight was submitted.
    pub pushed: Instant,
    grant: Option<IoGrant>,
    /// Whether the step in flight is a slice.
    is_slice: bool,
    /// While a slice is flushed: the operation's outcome, if that was its last step.
    pub flushing: Option<Option<Result<(), DiskError>>>,
    /// Whether the operation counts against the budget of descriptors.
    pub holds_descriptor: bool,
}

impl SchedulerTicket {
    pub fn new(timed: Option<Instant>) -> Self {
        Self {
            timed,
            pushed: Instant::ZERO,
            grant: None,
            is_slice: false,
            flushing: None,
            holds_descriptor: false,
        }
    }

    /// Returns the most that the next step may write.
    pub fn bytes_max(&self) -> usize {
        self.grant.as_ref().filter(|_| self.is_slice).map_or(TRANSFER_MAX, |grant| grant.bytes)
    }
}

impl ShardFiles {
    /// Starts the steps that the scheduler lets go. Call this at the end of each turn, and at [`Self::due`].
    pub fn dispatch(&mut self, ring: &mut Ring) {
        self.resume_waiting(ring);
        while let Some(fd) = self.partitions.closing.pop() {
            self.release_file(ring, fd);
        }
        while let Some((slot, grant)) = self.scheduler.pop(self.now) {
            let ticket = &mut self.tickets[slot as usize];
            ticket.is_slice &= grant.is_some();
            ticket.grant = grant;
            self.counters.scheduled += 1;
            self.push(ring, slot);
        }
        for shard in self.scheduler.to_wake.drain(..) {
            self.doorbells[shard].wake();
        }
    }

    pub fn due(&self) -> Option<Instant> {
        self.scheduler.due(self.now).into_iter().chain(self.descriptors.retry_at).min()
    }

    /// Submits the next step of the operation in `slot`, or leaves it to the scheduler.
    pub(super) fn schedule(&mut self, ring: &mut Ring, slot: u32) {
        let ticket = &mut self.tickets[slot as usize];
        let op = self.ops[slot as usize].as_ref().expect("the operation was put there");
        if self.stopping || !self.scheduler.is_any_urgent(self.now) {
            // Zeros are never urgent, and the first small append should not have to flush them.
            ticket.is_slice = matches!(op, FileOp::Prepare(prepare) if prepare.writes());
            return self.push(ring, slot);
        }
        let Some(mut demand) = op.demand() else { return self.push(ring, slot) };
        if matches!(op, FileOp::Write(_)) {
            // A flush of buffered writes could take the error that the journal's own flush must report.
            demand.is_divisible = self.journal.direct;
            // This shard's small appends wait for the write, and the shard lets only a window of bulk into its journal.
            if self.scheduler.is_urgent(self.now) {
                ticket.is_slice = demand.is_divisible && self.scheduler.is_another_urgent(self.now);
                let bytes_max = if ticket.is_slice { self.scheduler.window_bytes() } else { usize::MAX };
                ticket.grant = Some(self.scheduler.take(IoDirection::Writes, demand.bytes.min(bytes_max)));
                return self.push(ring, slot);
            }
        }
        ticket.is_slice = demand.is_divisible;
        self.scheduler.push(self.now, slot, demand);
    }

    /// Notes that a step has ended with `result` and the operation with `outcome`. Returns whether a flush of the
    /// operation follows under the same grant. It has then been submitted.
    pub(super) fn flush_slice(
        &mut self,
        ring: &mut Ring,
        slot: u32,
        result: i32,
        outcome: Option<Result<(), DiskError>>,
    ) -> bool {
        let ticket = &mut self.tickets[slot as usize];
        let is_written = std::mem::take(&mut ticket.is_slice) && result > 0 && !self.stopping;
        match self.ops[slot as usize].as_ref().expect("the caller has put it back") {
            FileOp::Write(write) if write.flushing && outcome.is_none() => self.counters.syncs += 1,
            op if is_written => {
                ticket.flushing = Some(outcome);
                if let FileOp::File(job) = op {
                    self.partitions.slice_flushes.push(job.file);
                }
            }
            op => {
                if let (FileOp::Write(write), Some(began)) = (op, ticket.timed)
                    && write.flushing
                    && write.len <= SMALL_BYTES
                    && self.scheduler.can_sample_latency(self.now)
                {
                    self.scheduler.on_small_write(self.now - began);
                }
                self.release(slot);
                return false;
            }
        }
        self.push(ring, slot);
        true
    }

    pub(super) fn release(&mut self, slot: u32) {
        if let Some(grant) = self.tickets[slot as usize].grant.take() {
            self.scheduler.release(self.now, &grant);
        }
    }

    /// Handles the flush of a slice. Returns the operation's outcome, or `None` if it has further steps.
    pub(super) fn on_slice_flushed(
        &mut self,
        op: &mut FileOp,
        result: i32,
        outcome: Option<Result<(), DiskError>>,
    ) -> Option<Result<(), DiskError>> {
        // Earlier bytes of the file may be lost too, so this must not pass for a full disk, which is tried again.
        let failure = (result < 0).then_some(DiskError::Io(-result));
        match op {
            FileOp::File(job) => self.partitions.on_slice_flushed(job.file, failure),
            FileOp::Prepare(prepare) if result < 0 => return prepare.on_result(result),
            _ => {}
        }
        failure.map(Err).or(outcome)
    }
}

impl FileOp {
    /// Returns what the next step asks of the disk, or `None` if it does not wait.
    fn demand(&self) -> Option<IoDemand> {
        let class = match self {
            Self::Write(_) => IoClass::Bulk,
            Self::Prepare(_) => IoClass::Background,
            Self::File(job) => match job.op.purpose() {
                DiskPurpose::Consumer => IoClass::ConsumerRead,
                DiskPurpose::Replica => IoClass::CatchUp,
                DiskPurpose::Background => IoClass::Maintenance,
                DiskPurpose::Check => IoClass::Background,
            },
            Self::Dir(job) if job.shrinks() => IoClass::Freeing,
            _ => IoClass::Maintenance,
        };
        let whole = |direction, bytes| Some(IoDemand { direction, class, bytes, is_divisible: false });
        let bytes = match self {
            Self::Write(write) if write.len > SMALL_BYTES => write.unwritten(),
            Self::Prepare(prepare) => prepare.unwritten(),
            Self::File(job) => match (job.unread(), job.unwritten()) {
                (_, Some(bytes)) if bytes > SMALL_BYTES => bytes,
                (Some(bytes), _) if bytes > SMALL_BYTES => return whole(IoDirection::Reads, bytes),
                _ if job.flushes() => return whole(IoDirection::Writes, SMALL_BYTES),
                _ => return None,
            },
            Self::Dir(job) if job.shrinks() => usize::MAX,
            Self::WriteBack(back) => return whole(IoDirection::Writes, back.len as usize),
            _ if self.is_slow() => return whole(IoDirection::Writes, SMALL_BYTES),
            _ => return None,
        };
        (bytes > 0).then_some(IoDemand { direction: IoDirection::Writes, class, bytes, is_divisible: true })
    }

    /// Returns the file that a slice was written to.
    pub(super) fn written_fd(&self) -> RawFd {
        match self {
            Self::Write(write) => std::os::fd::AsRawFd::as_raw_fd(&*write.fd),
            Self::Prepare(prepare) => prepare.raw_fd(),
            Self::File(job) => job.raw_fd(),
            _ => unreachable!("nothing else is written in slices"),
        }
    }
}
