//! Passes the steps of file operations through the disk scheduler.
//!
//! A large write goes to the disk in *slices* of one window, and each slice is flushed. Otherwise it would only fill a
//! cache, and the flush of the next small append would have to write it all.

use std::os::fd::RawFd;
use std::time::Duration;

use super::super::ring::Ring;
use super::partitions::WRITE_BACK_BYTES;
use super::schedule::{IoClass, IoDemand, IoDirection, IoGrant, SMALL_BYTES};
use super::zeros::WRITES_PER_PIECE;
use super::{FileOp, ShardFiles, TRANSFER_MAX};
use crate::log::disk::{DiskError, DiskPurpose, FileName, SECTOR};
use crate::time::{Instant, earliest};

/// The window grows only while it is used, so the shard's pacing of bulk has to follow it closely.
const WINDOW_OFFER_INTERVAL: Duration = Duration::from_millis(10);

/// How an operation stands with the scheduler.
#[derive(Debug, Default)]
pub(super) struct SchedulerTicket {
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
    /// Returns the most that the next step may write.
    pub fn bytes_max(&self) -> usize {
        self.grant.as_ref().filter(|_| self.is_slice).map_or(TRANSFER_MAX, |grant| grant.bytes)
    }
}

impl ShardFiles {
    /// Offers the scheduler's window to `agree` if that is due, and says whether flushes are slow. `agree` may return a
    /// fixed window.
    pub fn agree_on_window(&mut self, agree: impl FnOnce(usize, bool) -> Option<usize>) {
        if self.window_offer_due <= self.now {
            self.window_offer_due = self.now + WINDOW_OFFER_INTERVAL;
            self.zeros.are_flushes_slow = self.scheduler.are_flushes_slow();
            if let Some(bytes) = agree(self.scheduler.window_bytes(), self.scheduler.are_flushes_slow()) {
                self.scheduler.fix_window(bytes);
            }
        }
    }

    /// Starts the steps that the scheduler lets go. Call this at the end of each turn, and at [`Self::due`].
    pub fn dispatch(&mut self, ring: &mut Ring) {
        self.resume_waiting(ring);
        if let Some(slot) = self.paused_zeros.take() {
            self.schedule(ring, slot);
        }
        while let Some(fd) = self.partitions.closing.pop() {
            self.release_file(ring, fd);
        }
        while let Some((slot, grant)) = self.scheduler.pop(self.now) {
            let ticket = &mut self.tickets[slot as usize];
            ticket.is_slice = grant.as_ref().is_some_and(|grant| grant.is_slice);
            ticket.grant = grant;
            self.counters.scheduled += 1;
            self.push(ring, slot);
        }
        for shard in self.scheduler.to_wake.drain(..) {
            self.doorbells[shard].wake();
        }
    }

    pub fn due(&self) -> Option<Instant> {
        let zeros = self.paused_zeros.map(|_| self.zeros.pauses_at);
        earliest([self.scheduler.due(self.now), self.descriptors.retry_at, zeros])
    }

    /// Leaves out the remaining zeros of the next journal file if that `is_awaited`.
    pub fn hurry_zeros(&mut self, is_awaited: impl FnOnce() -> bool) {
        self.zeros.is_awaited = self.zeros.is_zeroing() && is_awaited();
    }

    /// Notes a write to the page cache, and passes it on to the disk once enough has gathered.
    pub(super) fn write_back(&mut self, ring: &mut Ring, file: FileName, position: u64, len: u64) {
        let has_earned = self.counters.writes >= self.written_back_at + WRITES_PER_PIECE;
        let bytes_min = match len <= SMALL_BYTES as u64 {
            true if has_earned && self.scheduler.is_any_urgent(self.now) => SMALL_BYTES as u64,
            true => WRITE_BACK_BYTES / 4,
            false => WRITE_BACK_BYTES,
        };
        if let Some(back) = self.partitions.written(file, position..position + len, bytes_min) {
            self.written_back_at = self.counters.writes;
            self.counters.write_backs += 1;
            self.submit(ring, FileOp::WriteBack(back));
        }
    }

    /// Submits the next step of the operation in `slot`, or leaves it to the scheduler.
    pub(super) fn schedule(&mut self, ring: &mut Ring, slot: u32) {
        let ticket = &mut self.tickets[slot as usize];
        let op = self.ops[slot as usize].as_mut().expect("the operation was put there");
        if let FileOp::Prepare(prepare) = op
            && let Some(progress) =
                prepare.progress().filter(|_| self.journal.direct && self.paused_zeros.is_none())
        {
            let Some(bytes) = self.zeros.poll_piece(self.now, progress) else {
                self.paused_zeros = Some(slot);
                return;
            };
            let is_last = prepare.is_allocated && self.zeros.are_in_the_way(progress);
            prepare.piece_bytes = if is_last { SECTOR } else { bytes };
            // The journal's next flush empties the disk's cache of so little.
            if prepare.piece_bytes <= SMALL_BYTES {
                return self.push(ring, slot);
            }
        }
        if self.stopping || !self.scheduler.is_any_urgent(self.now) {
            // Zeros are never urgent, and the first small append should not have to flush them.
            ticket.is_slice = matches!(op, FileOp::Prepare(prepare) if prepare.progress().is_some());
            return self.push(ring, slot);
        }
        let Some(mut demand) = op.demand() else { return self.push(ring, slot) };
        if matches!(op, FileOp::Write(_)) {
            // A flush of buffered writes could take the error that the journal's own flush must report.
            demand.is_divisible = self.journal.direct;
            if self.scheduler.is_urgent(self.now) {
                demand.class = IoClass::Urgent;
            }
        }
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
        is_slice_flushed: bool,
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
                if matches!(op, FileOp::SyncJournal { .. }) {
                    self.scheduler.on_journal_flushed(self.now);
                }
                if let Some(grant) = ticket.grant.take() {
                    let is_flushed = is_slice_flushed || matches!(op, FileOp::Write(write) if write.flushing);
                    self.scheduler.release(self.now, &grant, is_flushed);
                }
                return false;
            }
        }
        self.push(ring, slot);
        true
    }

    /// Gives back the grant of a step that did not write.
    pub(super) fn release(&mut self, slot: u32) {
        if let Some(grant) = self.tickets[slot as usize].grant.take() {
            self.scheduler.release(self.now, &grant, false);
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
