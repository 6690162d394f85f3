//! The files of one shard: runs [`DiskOp`]s as operations of the ring and reports their completions as [`DiskEvent`]s.
//!
//! The files belong to one shard core. Journal files are opened on first use and stay open. They use direct I/O if the
//! file system supports it. Segments and indexes go through the page cache, and only a limited number of them are kept
//! open. An operation owns its memory and its file until it has completed. Short writes and reads continue where they
//! stopped. Errors are reported once, and a failed flush is never retried.
//!
//! The kernel runs the blocking operations of a ring on a limited number of threads, so operations have two priorities:
//! - Operations that hold up the journal or a reader are submitted at once.
//! - Background work, such as copying batches into segments, comes in bursts of hundreds of operations. At most
//!   [`BACKGROUND_OPS_MAX`] of them are in flight at a time, and the rest are queued in order.
//!
//! Before that, an operation that opens a file passes the budget of descriptors (`descriptors.rs`), and each step passes
//! the node's disk scheduler (`schedule.rs`, `paced.rs`).

#![expect(unsafe_code, reason = "driver: file operations carry raw addresses")]

mod blocking;
mod descriptors;
mod dir_job;
mod dontcache;
mod file_job;
mod fresh_block;
mod gather;
mod journal;
mod paced;
mod partitions;
mod prepare;
mod read;
mod read_buffers;
mod removal;
mod schedule;
mod window;
mod zeros;

use std::collections::VecDeque;
use std::ffi::CString;
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hdrhistogram::Histogram;
use rustix::fs::{Mode, OFlags};

use super::pipes::PipePermit;
use super::ring::{Completion, CompletionKind, CompletionTag, FileCall, FileThreadPool, Ring, RingOp};
use crate::ids::{Map, PartitionId, ShardId};
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FileNo, OpNo, PUT_PARTS_MAX};
use crate::reactor::mailbox::Doorbell;
use crate::refusals::Feature;
use crate::spares;
use crate::time::Instant;
pub(super) use descriptors::DescriptorBudget;
use descriptors::{DescriptorRetry, is_out_of_descriptors};
use dir_job::{DirJob, DirJobStep, DirTask, RemovalTarget};
use file_job::{FileAction, FileJob};
use fresh_block::FreshBlock;
use gather::VectoredWrite;
pub(super) use journal::JournalDir;
use journal::{JournalWrite, check_parts};
use paced::SchedulerTicket;
pub(super) use partitions::PartitionsDir;
use prepare::PrepareJob;
use read::{FileRead, ReadCheck};
#[cfg(test)]
pub(super) use removal::FileRemoval;
pub(crate) use schedule::SharedDevice;
use schedule::{DiskScheduler, SMALL_BYTES};
use zeros::ZeroPacer;

/// Maximum size of one write or read, in bytes. A larger request is a bug in the caller.
const TRANSFER_MAX: usize = 1 << 30;

/// Maximum number of background operations in flight. The limit is smaller than io_uring's `WORKERS_MAX`, so that a
/// flush of the journal never has to wait for a kernel worker thread.
const BACKGROUND_OPS_MAX: usize = 48;

/// The log hears of a removal as soon as the name is gone, unless the blocks of so many files are still being freed.
const ORPHANS_MAX: usize = 4;

/// For this long after bulk, a kernel thread may still hold the locks of its file.
const BULK_LOCK_LINGER: Duration = Duration::from_millis(200);

/// One in so many writes to the journal is not linked to its flush, so that the time of the write alone is known.
const TIMED_WRITE_EVERY: u64 = 16;

/// The file extension of incomplete files, without the dot.
const TEMPORARY: &str = "preparing";

/// An open file, shared by all operations that use it.
type Fd = Rc<OwnedFd>;

enum FileOp {
    Write(JournalWrite),
    SyncJournal {
        op: OpNo,
        fd: Fd,
    },
    Read {
        fd: Fd,
        read: FileRead,
    },
    Prepare(Box<PrepareJob>),
    File(Box<FileJob>),
    Dir(Box<DirJob>),
    /// An fsync of `partitions`, the parent directory of all partition folders. It makes the creation or removal of
    /// those folders durable. Several jobs can share one such fsync.
    FlushParent,
    /// Starts kernel writeback of a file range. Nothing waits for the result.
    WriteBack(partitions::WriteBack),
    /// Flushes a dirty segment or index before its eviction from the cache of open files. The close is a separate step.
    FlushToEvict(partitions::FileFlush),
    /// Closes the last descriptor of a file. If the file was removed, this frees its blocks, which takes a long time.
    Close(i32),
    TouchBlock(Box<FreshBlock>),
}

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct FileCounters {
    pub writes: u64,
    /// Number of journal flushes.
    pub syncs: u64,
    pub reads: u64,
    pub prepared: u64,
    pub recycled: u64,
    pub removed: u64,
    /// Number of times that a write or read was resubmitted to transfer its remaining bytes.
    pub continued: u64,
    pub puts: u64,
    pub put_bytes: u64,
    /// Number of segment and index flushes.
    pub file_syncs: u64,
    /// Number of flushes of partition folders and of their parent directory.
    pub folder_syncs: u64,
    pub write_backs: u64,
    pub replaced: u64,
    /// Number of steps that went through the scheduler's queues.
    pub scheduled: u64,
    /// Number of operations that waited for room in the budget of descriptors.
    pub descriptor_waits: u64,
    /// Number of times that the kernel had no descriptor.
    pub descriptor_refusals: u64,
}

/// A shard's place on the device that it shares with others.
pub(crate) struct DeviceHandle {
    pub device: Arc<SharedDevice>,
    /// The wake-up handles of all shards, by shard.
    pub doorbells: Arc<[Arc<Doorbell>]>,
}

pub(super) struct ShardFiles {
    journal: JournalDir,
    partitions: PartitionsDir,
    descriptors: DescriptorBudget,
    zeros: ZeroPacer,
    /// The operation whose next zeros wait for the journal.
    paused_zeros: Option<u32>,
    /// The number of the journal's writes at the last write-back.
    written_back_at: u64,
    /// The journal's files that are open.
    open: Map<FileNo, Fd>,
    /// The newest journal file that also serves as a segment, through a hard link. Only full files are linked, so a
    /// write to this file or an older one is a bug.
    linked: Option<FileNo>,
    ops: Vec<Option<FileOp>>,
    /// The ticket of each entry of `ops`.
    tickets: Vec<SchedulerTicket>,
    scheduler: DiskScheduler,
    window_offer_due: Instant,
    doorbells: Arc<[Arc<Doorbell>]>,
    /// The start of this turn of the loop.
    pub now: Instant,
    free: Vec<u32>,
    /// Indexes of background operations that are queued because [`BACKGROUND_OPS_MAX`] others are in flight.
    slow: VecDeque<u32>,
    background_in_flight: usize,
    /// The jobs that wait for the running fsync of the `partitions/` directory, as indexes into `ops`. That fsync makes
    /// the creation or removal of a partition folder durable.
    parent_flush_waiters: Vec<u32>,
    /// Jobs that wait for the next flush of the `partitions` directory.
    next_parent_flush_waiters: Vec<u32>,
    /// The number of removals that were reported and still free blocks.
    orphans: usize,
    /// Until when small writes to the journal go to a worker too.
    bulk_until: Instant,
    pub write_times: Histogram<u64>,
    stopping: bool,
    /// Events for the shard to handle, in the order of completion.
    pub events: Vec<DiskEvent>,
    /// The checks of the reads among `events`, in the same order.
    pub checks: VecDeque<(OpNo, ReadCheck)>,
    pub wants_pipes: bool,
    pub counters: FileCounters,
    #[cfg(feature = "fault-injection")]
    syncs_until_failure: Option<u64>,
}

impl ShardFiles {
    pub fn new(
        journal: JournalDir,
        partitions: PartitionsDir,
        descriptors: DescriptorBudget,
        shard: ShardId,
        device_handle: DeviceHandle,
    ) -> Self {
        Self {
            journal,
            partitions,
            descriptors,
            zeros: ZeroPacer::default(),
            paused_zeros: None,
            written_back_at: 0,
            open: Map::default(),
            linked: None,
            ops: Vec::new(),
            tickets: Vec::new(),
            scheduler: DiskScheduler::new(device_handle.device, shard.0.into()),
            window_offer_due: Instant::ZERO,
            doorbells: device_handle.doorbells,
            now: Instant::ZERO,
            free: Vec::new(),
            slow: VecDeque::new(),
            background_in_flight: 0,
            parent_flush_waiters: Vec::new(),
            next_parent_flush_waiters: Vec::new(),
            orphans: 0,
            bulk_until: Instant::ZERO,
            write_times: crate::stats::durations(),
            stopping: false,
            events: Vec::new(),
            checks: VecDeque::new(),
            wants_pipes: false,
            counters: FileCounters::default(),
            #[cfg(feature = "fault-injection")]
            syncs_until_failure: std::env::var("HIGHWATER_FAULT_SYNCS").ok().and_then(|n| n.parse().ok()),
        }
    }

    /// Returns the number of operations that have not completed.
    pub fn in_flight(&self) -> usize {
        self.ops.len() - self.free.len()
    }

    /// Returns the number of files that were closed to stay within the limit on open files.
    pub fn evicted(&self) -> u64 {
        self.partitions.evicted
    }

    /// Closes the files of a partition that another shard now writes and removes.
    pub fn close_folder(&mut self, partition: PartitionId) {
        self.partitions.forget_folder(partition);
    }

    /// Stops starting new work. Multi-step jobs end after their current step, and queued operations are dropped,
    /// because their events are no longer needed.
    pub fn stop(&mut self) {
        self.stopping = true;
        let waiting = self
            .slow
            .drain(..)
            .chain(self.next_parent_flush_waiters.drain(..))
            .chain(self.descriptors.drain())
            .chain(self.paused_zeros.take())
            .collect::<Vec<_>>();
        for slot in waiting.into_iter().chain(self.scheduler.drain()) {
            self.release(slot);
            self.vacate(slot);
        }
    }

    /// Tells the scheduler until when this shard expects small durable appends.
    pub fn set_urgent_until(&mut self, until: Instant) {
        self.scheduler.set_urgent_until(until);
    }

    /// Starts an operation. Its event is added to `events` when it ends, which may be before this call returns.
    pub fn start(&mut self, ring: &mut Ring, disk_op: DiskOp) {
        match disk_op {
            DiskOp::List { op } => {
                let preparing = self.ops.iter().flatten().any(|op| matches!(op, FileOp::Prepare(_)));
                assert!(!preparing, "files are listed before any is prepared");
                match self.journal.list(op).map_err(|e| io_error(&e)) {
                    Ok(listed) => self.events.push(listed),
                    Err(e) if is_out_of_descriptors(e) => self.on_refused(DescriptorRetry::Start(disk_op), e),
                    Err(e) => self.events.push(DiskEvent::Listed { op, result: Err(e) }),
                }
            }
            DiskOp::Prepare { op, file, size } => {
                let zeros = self.zeros.begin(self.now, size, self.scheduler.is_urgent(self.now));
                self.submit(ring, FileOp::Prepare(Box::new(PrepareJob::new(op, file, size, zeros))));
            }
            DiskOp::Allocate { op, file, size } => {
                self.submit(ring, FileOp::Prepare(Box::new(PrepareJob::new(op, file, size, None))));
            }
            DiskOp::Link { op, file, segment } => {
                self.linked = self.linked.max(Some(file));
                self.on_dir(ring, DirJob::link(op, file, segment));
            }
            DiskOp::Return { op, segment, to, size } => {
                let file = FileName::Segment(segment);
                self.forget(ring, file);
                let to = self.journal.path.join(to.to_string());
                self.on_dir(ring, DirJob::give_back(op, file, to, size, &self.partitions));
            }
            DiskOp::Recycle { op, from, to } => {
                assert!(!self.open.contains_key(&to), "there is no file of the new number");
                self.on_dir(ring, DirJob::recycle(op, from, to, &self.journal));
            }
            DiskOp::Write { op, file, position, parts, sync } => {
                assert!(Some(file) > self.linked, "{file} is written although it was full");
                let len = check_parts(&parts, position);
                self.counters.writes += 1;
                self.zeros.on_write(self.now, (file, position), len, sync);
                if len > SMALL_BYTES {
                    self.bulk_until = self.now + BULK_LOCK_LINGER;
                }
                match self.journal_file(file) {
                    _ if len == 0 => self.events.push(DiskEvent::Written { op, result: Ok(()) }),
                    Ok(fd) => self
                        .submit(ring, FileOp::Write(JournalWrite::new(op, fd, position, parts, len, sync))),
                    Err(e) if is_out_of_descriptors(e) => self.on_refused(
                        DescriptorRetry::Start(DiskOp::Write { op, file, position, parts, sync }),
                        e,
                    ),
                    Err(e) => self.events.push(DiskEvent::Written { op, result: Err(e) }),
                }
            }
            DiskOp::Sync { op, file: FileName::Journal(file) } => {
                self.counters.syncs += 1;
                match self.journal_file(file) {
                    Ok(fd) => self.submit(ring, FileOp::SyncJournal { op, fd }),
                    Err(e) if is_out_of_descriptors(e) => self.on_refused(DescriptorRetry::Start(disk_op), e),
                    Err(e) => self.events.push(DiskEvent::Synced { op, result: Err(e) }),
                }
            }
            DiskOp::Read { op, file: FileName::Journal(file), position, len } => {
                self.counters.reads += 1;
                match self.journal_file(file) {
                    _ if len == 0 => self.events.push(DiskEvent::Read { op, result: Ok(Bytes::new()) }),
                    Ok(fd) => {
                        let read = FileRead::new(op, position, len as usize, &self.journal.dontcache);
                        self.submit(ring, FileOp::Read { fd, read });
                    }
                    Err(e) if is_out_of_descriptors(e) => self.on_refused(DescriptorRetry::Start(disk_op), e),
                    Err(e) => self.events.push(DiskEvent::Read { op, result: Err(e) }),
                }
            }
            DiskOp::Put { op, file, position, parts } => {
                assert!(parts.len() <= PUT_PARTS_MAX, "a put has at most PUT_PARTS_MAX parts");
                self.counters.puts += 1;
                self.counters.put_bytes += parts.iter().map(|part| part.len() as u64).sum::<u64>();
                let gather = VectoredWrite::new(position, parts, &self.partitions.dontcache);
                self.on_file(ring, op, file, FileAction::Put(gather));
            }
            DiskOp::Sync { op, file } => {
                self.counters.file_syncs += 1;
                self.partitions.synced(file);
                self.on_file(ring, op, file, FileAction::Sync);
            }
            DiskOp::Read { op, file, position, len } => {
                self.counters.reads += 1;
                if len == 0 {
                    self.events.push(DiskEvent::Read { op, result: Ok(Bytes::new()) });
                    return;
                }
                let permit =
                    || PipePermit::take(Some(&self.descriptors.permits).filter(|_| self.wants_pipes)?);
                let read = FileRead::new(op, position, len as usize, &self.partitions.dontcache)
                    .with_check(file, permit);
                self.on_file(ring, op, file, FileAction::Read(read));
            }
            DiskOp::Cut { op, file, len } => self.on_file(ring, op, file, FileAction::Cut { len }),
            DiskOp::SyncFolder { op, partition } => {
                self.counters.folder_syncs += 1;
                let job = DirJob::sync_folder(op, partition, &self.partitions);
                self.on_dir(ring, job);
            }
            DiskOp::Replace { op, file, parts } => {
                let job = DirJob::replace(op, file, parts, &self.journal);
                self.on_dir(ring, job);
            }
            DiskOp::Load { op, file } => {
                assert!(file == FileName::Checkpoint, "only the checkpoint is loaded");
                match self.journal.load(file).map_err(|e| io_error(&e)) {
                    Err(e) if is_out_of_descriptors(e) => self.on_refused(DescriptorRetry::Start(disk_op), e),
                    result => self.events.push(DiskEvent::Loaded { op, result }),
                }
            }
            DiskOp::Remove { op, file } => self.remove(ring, op, RemovalTarget::File(file)),
            DiskOp::RemoveFolder { op, partition } => self.remove(ring, op, RemovalTarget::Folder(partition)),
            DiskOp::ListFolder { op, partition } => {
                self.on_dir(ring, DirJob::list_folder(op, partition, &self.partitions))
            }
            DiskOp::ListFolders { op } => self.on_dir(ring, DirJob::list_folders(op, &self.partitions)),
            DiskOp::CountLinks { op, segment } => {
                self.on_dir(ring, DirJob::count_links(op, segment, &self.partitions))
            }
            DiskOp::MeasureSpace { op, trial_bytes } => {
                self.on_dir(ring, DirJob::measure_space(op, trial_bytes, &self.journal, &self.partitions))
            }
        }
    }

    /// Has the pages of the journal's next block touched, if it will need one.
    pub fn touch_wanted_block(&mut self, ring: &mut Ring) {
        if let Some(bytes) = spares::poll_wanted_block() {
            self.submit(ring, FileOp::TouchBlock(Box::new(FreshBlock(BytesMut::with_capacity(bytes)))));
        }
    }

    fn on_dir(&mut self, ring: &mut Ring, job: DirJob) {
        self.submit(ring, FileOp::Dir(Box::new(job)));
    }

    fn remove(&mut self, ring: &mut Ring, op: OpNo, what: RemovalTarget) {
        self.forget_removed(ring, what);
        self.on_dir(ring, DirJob::remove(op, what, &self.journal, &self.partitions));
    }

    /// Reports a removal that has only blocks left to free, because its log does nothing else until then.
    fn report_early(&mut self, ring: &mut Ring, job: &mut DirJob) {
        if let DirTask::Remove { what, removal, is_reported } = &mut job.task
            && !*is_reported
            && removal.are_names_gone()
            && self.orphans < ORPHANS_MAX
        {
            *is_reported = true;
            self.orphans += 1;
            self.counters.removed += 1;
            self.forget_removed(ring, *what);
            self.events.push(DiskEvent::Done { op: job.op, result: Ok(()) });
        }
    }

    /// Handles a disk completion: submits the next step of its operation, or ends the operation.
    pub fn on_completion(&mut self, ring: &mut Ring, c: &Completion) {
        let slot = c.tag.slot;
        let mut op = self.ops[slot as usize].take().expect("an operation completes once");
        if c.is_flush() {
            let FileOp::Write(write) = &mut op else { unreachable!("only the journal's writes are linked") };
            write.on_linked_write();
            self.counters.syncs += 1;
        }
        let result = self.after_faults(&op, c.result);
        self.background_in_flight -= usize::from(op.is_slow());
        if let Err(error) = checked(result)
            && is_out_of_descriptors(error)
            && op.opens()
            && !self.stopping
        {
            self.ops[slot as usize] = Some(op);
            self.release(slot);
            self.on_refused(DescriptorRetry::Step(slot), error);
            return self.begin_background(ring);
        }
        let flushed = self.tickets[slot as usize].flushing.take();
        if flushed.is_none() && matches!(op, FileOp::Write(JournalWrite { flushing: false, .. })) {
            self.write_times
                .saturating_record((self.now - self.tickets[slot as usize].pushed).as_nanos() as u64);
        }
        let outcome = match &mut op {
            op if flushed.is_some() => self.on_slice_flushed(op, result, flushed.flatten()),
            FileOp::Write(write) => write.on_result(result),
            FileOp::SyncJournal { .. } => Some(checked(result).map(drop)),
            FileOp::Read { read, .. } => read.on_result(result),
            FileOp::Prepare(prepare) => {
                prepare.is_needed_soon = prepare.progress().is_some_and(|of| self.zeros.are_in_the_way(of));
                prepare.on_result(result)
            }
            FileOp::File(job) => job.on_result(result, &mut self.partitions),
            FileOp::Dir(job) => match job.on_result(result, &mut self.partitions) {
                DirJobStep::Step => {
                    self.report_early(ring, job);
                    None
                }
                DirJobStep::Done(result) => Some(result),
                DirJobStep::FlushParent => {
                    self.ops[slot as usize] = Some(op);
                    self.release(slot);
                    self.next_parent_flush_waiters.push(slot);
                    self.flush_parent(ring);
                    return self.begin_background(ring);
                }
            },
            FileOp::FlushToEvict(_) => Some(checked(result).map(drop)),
            FileOp::FlushParent | FileOp::WriteBack(_) | FileOp::Close(_) | FileOp::TouchBlock(_) => {
                Some(Ok(()))
            }
        };
        // An unfinished new file has a temporary name, so the next start
        // removes it. All other unfinished work is left as after a crash.
        let is_abandoned = self.stopping && op.has_steps();
        let is_continued = matches!(op, FileOp::Write(_) | FileOp::Read { .. }) && flushed.is_none();
        self.ops[slot as usize] = Some(op);
        if !self.flush_slice(ring, slot, result, outcome, flushed.is_some()) {
            if outcome.is_some() || is_abandoned {
                let op = self.vacate(slot).expect("it was just put there");
                if let Some(outcome) = outcome {
                    self.end(ring, op, result, outcome);
                }
            } else {
                self.counters.continued += u64::from(is_continued);
                self.schedule(ring, slot);
            }
        }
        self.begin_background(ring);
    }

    /// Ends an operation and reports its outcome. `result` is the raw result of its last step.
    fn end(&mut self, ring: &mut Ring, op: FileOp, result: i32, outcome: Result<(), DiskError>) {
        match op {
            FileOp::Write(write) => {
                self.zeros.on_written();
                let (event, fd) = write.finish(outcome);
                self.events.push(event);
                self.release_file(ring, fd);
            }
            FileOp::SyncJournal { op, fd } => {
                self.events.push(DiskEvent::Synced { op, result: outcome });
                self.release_file(ring, fd);
            }
            FileOp::Read { fd, read } => {
                let op = read.op;
                self.events.push(DiskEvent::Read { op, result: outcome.map(|()| read.into_bytes()) });
                self.release_file(ring, fd);
            }
            FileOp::Prepare(prepare) => {
                let op = prepare.op;
                if outcome.is_ok() {
                    let (file, fd) = prepare.into_file();
                    // Recovery may have opened the file that this one replaces.
                    self.forget(ring, FileName::Journal(file));
                    self.open.insert(file, Rc::new(fd));
                    self.counters.prepared += 1;
                }
                self.events.push(DiskEvent::Prepared { op, result: outcome });
            }
            FileOp::File(job) => self.end_file_job(ring, *job, outcome),
            FileOp::Dir(job) => self.end_dir_job(ring, *job, outcome),
            FileOp::FlushParent => self.on_parent_flushed(ring, result),
            FileOp::WriteBack(back) => self.release_file(ring, back.fd),
            FileOp::FlushToEvict(flush) => {
                self.partitions.left(flush, outcome);
                self.flush_to_close(ring, 0);
            }
            FileOp::Close(_) => {}
            FileOp::TouchBlock(block) => spares::keep_block(block.0),
        }
    }

    fn end_file_job(&mut self, ring: &mut Ring, mut job: FileJob, outcome: Result<(), DiskError>) {
        if let FileAction::Read(read) = &mut job.action {
            self.checks.extend(read.take_check().map(|check| (job.op, check)));
        }
        if matches!(job.action, FileAction::Put(_) | FileAction::Cut { .. }) {
            self.partitions.changed(job.file);
        }
        if let FileAction::Put(gather) = &job.action {
            self.write_back(ring, job.file, gather.position(), gather.done());
        }
        let (event, fd) = job.finish(outcome);
        self.events.push(event);
        if let Some(fd) = fd {
            self.release_file(ring, fd);
        }
        self.flush_to_close(ring, 0);
    }

    fn end_dir_job(&mut self, ring: &mut Ring, mut job: DirJob, outcome: Result<(), DiskError>) {
        if let DirTask::SyncFolder { dir: fd, .. } | DirTask::Replace { fd, .. } = &mut job.task {
            self.partitions.closing.extend(fd.take().map(Rc::new));
        }
        match &mut job.task {
            // An operator deletes what was set aside, and an open file would keep its space.
            DirTask::SyncFolder { partition, .. } if partition.index.0 & crate::log::disk::ASIDE != 0 => {
                self.close_folder(*partition);
            }
            DirTask::SyncFolder { .. }
            | DirTask::Link { .. }
            | DirTask::CountLinks(_)
            | DirTask::MeasureSpace(_)
            | DirTask::ListFolder(_)
            | DirTask::ListFolders(_) => {}
            DirTask::Return { file, .. } => self.forget(ring, *file),
            DirTask::Replace { .. } => self.counters.replaced += 1,
            DirTask::Recycle { from, to, reuse, renamed } => {
                self.forget(ring, FileName::Journal(*from));
                if outcome.is_ok()
                    && let Some(fd) = reuse.opened.take()
                {
                    self.open.insert(*to, Rc::new(fd));
                }
                self.counters.recycled += u64::from(*renamed);
            }
            DirTask::Remove { is_reported: true, .. } => {
                self.orphans -= 1;
                return;
            }
            DirTask::Remove { what, .. } => {
                self.counters.removed += 1;
                self.forget_removed(ring, *what);
            }
        }
        self.events.push(job.event(outcome));
    }

    /// Starts an operation on a segment or an index.
    fn on_file(&mut self, ring: &mut Ring, op: OpNo, file: FileName, action: FileAction) {
        let is_theirs = matches!(file, FileName::Segment(_) | FileName::Index(_));
        assert!(is_theirs, "{file} is neither a segment nor an index");
        let job = FileJob::new(op, file, action, &mut self.partitions);
        match job.at_once() {
            Some(outcome) => self.end_file_job(ring, job, outcome),
            None => self.submit(ring, FileOp::File(Box::new(job))),
        }
    }

    /// Starts one fsync of the `partitions/` directory for all jobs that need it. If an fsync is already running, those
    /// jobs stay queued for the next one.
    fn flush_parent(&mut self, ring: &mut Ring) {
        if !self.parent_flush_waiters.is_empty() || self.next_parent_flush_waiters.is_empty() {
            return;
        }
        std::mem::swap(&mut self.parent_flush_waiters, &mut self.next_parent_flush_waiters);
        self.counters.folder_syncs += 1;
        self.submit(ring, FileOp::FlushParent);
    }

    fn on_parent_flushed(&mut self, ring: &mut Ring, result: i32) {
        for slot in std::mem::take(&mut self.parent_flush_waiters) {
            let op = self.vacate(slot);
            let Some(FileOp::Dir(mut job)) = op else {
                unreachable!("only a folder waits for the one above")
            };
            let DirJobStep::Done(outcome) = job.on_result(result, &mut self.partitions) else {
                unreachable!("this was its last step")
            };
            self.end_dir_job(ring, *job, outcome);
        }
        if self.stopping {
            return self.stop();
        }
        self.flush_parent(ring);
    }

    /// Drops the cached descriptor of a file that is being deleted or replaced, so that no later operation uses it.
    ///
    /// A deletion calls this both when it starts and when it ends, because another operation may open the file in
    /// between.
    fn forget(&mut self, ring: &mut Ring, file: FileName) {
        let FileName::Journal(no) = file else {
            self.note_removed(|other| other == file);
            return self.partitions.forget(file);
        };
        if let Some(fd) = self.open.remove(&no) {
            self.release_file(ring, fd);
        }
    }

    fn forget_removed(&mut self, ring: &mut Ring, what: RemovalTarget) {
        match what {
            RemovalTarget::File(file) => self.forget(ring, file),
            RemovalTarget::Folder(partition) => {
                self.note_removed(|file| partitions::folder_of(file) == Some(partition));
                self.partitions.forget_folder(partition);
            }
        }
    }

    fn note_removed(&mut self, is_gone: impl Fn(FileName) -> bool) {
        for op in self.ops.iter_mut().flatten() {
            if let FileOp::File(job) = op {
                job.on_removed(&is_gone);
            }
        }
    }

    /// Releases a reference to an open file, and closes the file if no reference remains. The close runs on a kernel
    /// thread, because freeing the blocks of a deleted file takes a long time.
    fn release_file(&mut self, ring: &mut Ring, fd: Fd) {
        if let Ok(fd) = Rc::try_unwrap(fd) {
            self.submit(ring, FileOp::Close(fd.into_raw_fd()));
        }
    }

    fn submit(&mut self, ring: &mut Ring, op: FileOp) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.ops.push(None);
            self.tickets.push(SchedulerTicket::default());
            u32::try_from(self.ops.len() - 1).expect("the log bounds its outstanding operations")
        });
        self.ops[slot as usize] = Some(op);
        self.tickets[slot as usize] = SchedulerTicket::default();
        self.admit(ring, slot);
    }

    /// Submits the next step of the operation at index `slot`. A background operation is queued instead if `BACKGROUND_OPS_MAX`
    /// others are in flight.
    fn push(&mut self, ring: &mut Ring, slot: u32) {
        let op = self.ops[slot as usize].as_mut().expect("the operation was put there");
        if op.is_slow() {
            if self.background_in_flight == BACKGROUND_OPS_MAX {
                self.slow.push_back(slot);
                return;
            }
            self.background_in_flight += 1;
        }
        let ticket = &mut self.tickets[slot as usize];
        ticket.pushed = self.now;
        let pool = op.pool();
        let operation = if ticket.flushing.is_some() {
            RingOp::FileOnWorker(FileCall::Fdatasync(op.written_fd()), pool)
        } else {
            // A file system may sleep within the submission, for a lock or for its own blocks. Only small writes to a
            // quiet journal are attempted there, since they would feel the way to a worker and back.
            let is_quiet_journal = matches!(op, FileOp::Write(_))
                && self.journal.direct
                && self.bulk_until <= self.now
                && !Feature::InlineWrites.is_refused();
            // A small write is never cut into slices.
            let is_linked = matches!(op, FileOp::Write(write) if write.precedes_flush() && write.len <= SMALL_BYTES)
                && ring.kernel.write_and_flush
                && self.counters.writes % TIMED_WRITE_EVERY != 1;
            match op.call(&self.journal, &self.partitions, ticket.bytes_max()) {
                FileCall::Write { fd, from, len, position } if is_linked => {
                    assert!(ticket.bytes_max() >= SMALL_BYTES, "a linked write has all remaining bytes");
                    RingOp::WriteAndFlush { fd, from, len, position, is_inline: is_quiet_journal }
                }
                write @ FileCall::Write { len, .. } if is_quiet_journal && len as usize <= SMALL_BYTES => {
                    RingOp::File(write, pool)
                }
                call => RingOp::FileOnWorker(call, pool),
            }
        };
        // SAFETY: the operation in its slot owns the memory and is taken out only by its completion; the shared zeros
        // are reference-counted.
        unsafe { ring.push(operation, CompletionTag::slot(CompletionKind::Disk, slot)) };
    }

    fn begin_background(&mut self, ring: &mut Ring) {
        while self.background_in_flight < BACKGROUND_OPS_MAX {
            let Some(slot) = self.slow.pop_front() else { return };
            self.push(ring, slot);
        }
    }

    fn journal_file(&mut self, file: FileNo) -> Result<Fd, DiskError> {
        if let Some(fd) = self.open.get(&file) {
            return Ok(Rc::clone(fd));
        }
        let opened =
            rustix::fs::openat(&self.journal.dir, file.to_string(), self.journal.flags(), Mode::empty())
                .map_err(|e| disk_error(e.raw_os_error()))?;
        let fd = Rc::new(opened);
        self.open.insert(file, Rc::clone(&fd));
        Ok(fd)
    }

    #[cfg(feature = "fault-injection")]
    fn after_faults(&mut self, op: &FileOp, result: i32) -> i32 {
        let syncs = match op {
            FileOp::SyncJournal { .. }
            | FileOp::Write(JournalWrite { flushing: true, .. })
            | FileOp::FlushParent
            | FileOp::FlushToEvict(_) => true,
            FileOp::File(job) => job.flushes(),
            FileOp::Dir(job) => job.flushes(),
            _ => false,
        };
        match &mut self.syncs_until_failure {
            Some(0) if syncs => -libc::EIO,
            Some(n) if syncs => {
                *n -= 1;
                result
            }
            _ => result,
        }
    }

    #[cfg(not(feature = "fault-injection"))]
    fn after_faults(&mut self, _: &FileOp, result: i32) -> i32 {
        result
    }
}

impl FileOp {
    /// Whether this is a background operation. At most [`BACKGROUND_OPS_MAX`] such operations are in flight at a time.
    fn is_slow(&self) -> bool {
        match self {
            Self::File(job) => job.is_slow(),
            Self::Dir(job) => job.is_slow(),
            Self::WriteBack(_) | Self::FlushToEvict(_) => true,
            _ => false,
        }
    }

    fn pool(&self) -> FileThreadPool {
        match self {
            _ if self.is_slow() => FileThreadPool::Background,
            Self::FlushParent | Self::Close(_) | Self::TouchBlock(_) => FileThreadPool::Background,
            Self::Read { .. } | Self::File(_) => FileThreadPool::Reads,
            Self::Dir(job) if job.lists() => FileThreadPool::Reads,
            _ => FileThreadPool::Journal,
        }
    }

    /// Whether the current step opens a file or a folder.
    fn opens(&self) -> bool {
        match self {
            Self::Prepare(prepare) => prepare.raw_fd() < 0,
            Self::File(job) => job.raw_fd() < 0,
            Self::Dir(job) => {
                job.lists()
                    || matches!(
                        job.task,
                        DirTask::SyncFolder { dir: None, .. }
                            | DirTask::Replace { fd: None, .. }
                            | DirTask::Remove { .. }
                    )
            }
            _ => false,
        }
    }

    fn has_steps(&self) -> bool {
        matches!(self, Self::Prepare(_) | Self::File(_) | Self::Dir(_))
    }

    /// Returns the call of the next step, which writes at most `bytes_max`.
    fn call(&mut self, journal: &JournalDir, partitions: &PartitionsDir, bytes_max: usize) -> FileCall {
        match self {
            Self::Write(write) => write.call(bytes_max),
            Self::SyncJournal { fd, .. } => FileCall::Fdatasync(fd.as_raw_fd()),
            Self::Read { fd, read } => read.call(fd.as_raw_fd()),
            Self::Prepare(prepare) => prepare.call(journal, bytes_max),
            Self::File(job) => job.call(partitions, bytes_max),
            Self::Dir(job) => job.call(journal, partitions, bytes_max),
            Self::FlushParent => FileCall::Fsync(partitions.dir.as_raw_fd()),
            Self::WriteBack(back) => {
                FileCall::WriteBack { fd: back.fd.as_raw_fd(), position: back.position, len: back.len }
            }
            Self::FlushToEvict(flush) => FileCall::Fsync(flush.fd.as_raw_fd()),
            Self::Close(fd) => FileCall::Close(*fd),
            Self::TouchBlock(block) => block.call(),
        }
    }
}

/// Returns the flag that opens a file for direct I/O.
fn direct_io() -> OFlags {
    OFlags::DIRECT | OFlags::from_bits_retain(Feature::DirectIo.spoiler())
}

/// Converts the result of a completion to the number of bytes, or to the error.
fn checked(result: i32) -> Result<usize, DiskError> {
    usize::try_from(result).map_err(|_| disk_error(-result))
}

fn disk_error(errno: i32) -> DiskError {
    match errno {
        libc::ENOSPC | libc::EDQUOT => DiskError::NoSpace,
        libc::ENOENT => DiskError::Missing,
        errno => DiskError::Io(errno),
    }
}

fn io_error(error: &std::io::Error) -> DiskError {
    disk_error(error.raw_os_error().unwrap_or(libc::EIO))
}

fn c_string(name: String) -> CString {
    CString::new(name).expect("file names hold no zero byte")
}

/// Returns a descriptor for tests that need one but never use it.
#[cfg(test)]
fn no_file() -> Fd {
    Rc::new(rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap())
}
