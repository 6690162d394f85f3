//! The segment reader: serves batches that are no longer in memory by reading the segment files.
//!
//! This module is pure; each shard's storage owns one [`Reader`]. A read first finds its position in the segment: from
//! the sparse index, or from a *cursor*, which remembers where an earlier read ended. Then it reads the file in
//! *windows* of up to a MiB and checks each *frame* (a batch with its length and CRC). The returned batches share the
//! memory of the windows.
//!
//! When a consumer reads sequentially, its next windows are prefetched (`prefetch.rs`), about one in each turn of the
//! shard's loop. Large disk reads that are not urgent yield to writes (`throttle.rs`). Small and urgent disk reads have their own
//! queue, so they are not held up. Each queue is served in FIFO order.
//!
//! The reader never writes. It never returns a batch that has a bad checksum, or whose part of the file was removed or
//! truncated. Cached windows and indexes stay within their memory budgets, except that a single index may exceed the
//! index budget.

mod content;
mod cursors;
mod indexes;
mod job;
mod job_queue;
mod prefetch;
mod shared;
#[cfg(test)]
mod tests;
mod throttle;
mod windows;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

#[doc(hidden)]
pub use self::ReadOutput as Stretch;
pub(super) use self::content::WindowContent;
use self::cursors::SegmentCursors;
use self::indexes::IndexCache;
use self::job::{ReadGoal, ReadJob, ReadJobStep};
use self::job_queue::ReadJobQueue;
use self::prefetch::PrefetchPlan;
use self::shared::ReaderShared;
use self::throttle::BulkReadThrottle;
use self::windows::{WindowCache, WindowKey};
use super::Slot;
use super::disk::{DiskError, DiskEvent, DiskOp, DiskPurpose, FileName, OpNo, SegmentName};
use super::segment::SegmentMeta;
use super::segment::format::Seed;
use super::segment::index::{INDEX_ENTRY_BYTES, INDEX_HEADER_BYTES, INTERVAL_BYTES, Index, IndexEntry};
use crate::ids::{Map, Offset, PartitionId};
use crate::time::Instant;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::FinishedRead as Done;

/// No further disk read is issued in a turn of the shard's loop that has issued this many bytes. The kernel copies
/// cached bytes within the turn, and the next turn checks them.
const TURN_BYTES: u32 = 512 * 1024;
/// An index that is loaded only to prefetch is paid for by reading this many times its size. That bounds the waste
/// when the indexes of all logs that are read do not fit into memory.
const INDEX_PREFETCH_COST_FACTOR: u64 = 16;
/// The extents that one read waits for and shares with other logs span at most `1 / SHARED_EXTENTS_SHARE` of
/// [`ReaderConfig::ahead_bytes_max`]. The chunk cache has 3/16 of that size, so it still holds them for those logs.
const SHARED_EXTENTS_SHARE: usize = 8;

/// Identifies a [`ReadJob`], which is a read or search in progress. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct ReadJobId(u64);

/// Limits of a shard's reader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReaderConfig {
    /// Bytes fetched per disk read for a sequential consumer. A batch that exceeds this size is still read whole.
    pub read_bytes: u32,
    /// Replaces `read_bytes`, the normal disk read size, while the shard is writing. Urgent reads are exempt. Keep this
    /// size smaller, because a write may have to wait for one such read.
    pub read_bytes_beside_writes: u32,
    /// A non-urgent disk read of at least this many bytes is a *bulk read*, which yields to writes.
    pub bulk_bytes_min: u32,
    /// Maximum pause between two bulk reads (large disk reads that yield to writes).
    pub bulk_pause_max: Duration,
    /// Memory budget for cached and prefetched segment data, in bytes. One log gets up to half of it. 0 disables
    /// caching and prefetching.
    pub ahead_bytes_max: usize,
    /// Memory budget for indexes, in bytes.
    pub index_bytes_max: usize,
    /// Maximum number of reads that are served at the same time. Each read holds one buffer of up to `read_bytes`
    /// bytes, or several small ones with about as many in all. A buffer is larger only if a single batch needs it.
    pub reads_in_flight_max: usize,
    /// Maximum number of reads that wait to be served. Further reads end with [`ReadFault::Overloaded`].
    pub waiting_max: usize,
}

impl Default for ReaderConfig {
    fn default() -> Self {
        Self {
            read_bytes: 1024 * 1024,
            read_bytes_beside_writes: 256 * 1024,
            bulk_bytes_min: 128 * 1024,
            // With windows of 256 KiB, this leaves about 5 MB/s to readers.
            bulk_pause_max: Duration::from_millis(50),
            ahead_bytes_max: 64 * 1024 * 1024,
            index_bytes_max: 16 * 1024 * 1024,
            reads_in_flight_max: 64,
            waiting_max: 64 * 1024,
        }
    }
}

/// A request to read batches from the segments of a log.
#[derive(Clone, Copy, Debug)]
pub struct SegmentRead<'a> {
    /// Identifies the read in its result ([`FinishedRead`]).
    pub ticket: u64,
    /// Identifies the log within the shard. Waiting requests are queued per log.
    pub slot: Slot,
    /// The partition whose segments are read.
    pub partition: PartitionId,
    /// Offset at which the read begins. The first returned batch contains this offset, or follows it if compaction left
    /// a gap there.
    pub from: Offset,
    /// Only batches that end at or before this offset are returned.
    pub below: Offset,
    /// Maximum total size of the returned batches, in bytes. With `first_whole`, the first batch may exceed it.
    pub bytes_max: usize,
    /// Whether the first batch is returned even if it alone is larger than `bytes_max`.
    pub first_whole: bool,
    /// Whether the read is issued without delay, instead of yielding to writes.
    pub is_urgent: bool,
    /// The log's segments, ordered by base offset.
    pub segments: &'a [SegmentMeta],
}

/// A search for the first batch with a record whose timestamp is `timestamp_ms` or later.
#[derive(Clone, Copy, Debug)]
pub struct TimestampRead<'a> {
    /// Identifies the search in its result ([`FinishedRead`]).
    pub ticket: u64,
    /// Identifies the log within the shard. Waiting requests are queued per log.
    pub slot: Slot,
    /// The partition whose segments are searched.
    pub partition: PartitionId,
    /// The earliest timestamp that matches, in ms since the Unix epoch.
    pub timestamp_ms: i64,
    /// The log start offset: batches that end at or before it are skipped.
    pub from: Offset,
    /// Only batches that end at or before this offset are returned.
    pub below: Offset,
    /// The log's segments, ordered by base offset.
    pub segments: &'a [SegmentMeta],
}

/// What a read or a search found.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadOutput {
    /// Whole batches in order, with verified checksums. A read may return only some of the matching batches. A
    /// timestamp search returns at most one batch.
    pub batches: Vec<Bytes>,
    /// The offset at which to continue reading, normally the end offset of the last batch in `batches`.
    ///
    /// If a request for offsets 10..20 returns no batches, the value tells why:
    /// - 10 means that the first batch extends past the range or exceeds the size limit.
    /// - 11 to 19 means that the scan stopped early. Repeat the request from this offset.
    /// - 20 means that no batch in the segments satisfies the request.
    pub next: Offset,
}

/// Why a read or a search failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadFault {
    /// A file that the read needed was removed, truncated or replaced meanwhile. Retry the request with the current
    /// segments.
    #[error("a segment was removed, truncated or replaced during the read")]
    Gone,
    /// The queue of waiting reads has reached [`ReaderConfig::waiting_max`].
    #[error("too many reads wait for the disk")]
    Overloaded,
    /// The read reached a corrupt batch.
    #[error("{partition}: damaged batch at or after offset {offset}, in {file}.log at byte {position}")]
    Damaged {
        /// The partition whose log is damaged.
        partition: PartitionId,
        /// A lower bound on the base offset of the corrupt batch.
        offset: Offset,
        /// The segment that holds the corrupt batch.
        file: SegmentName,
        /// Byte position of the damage in the segment.
        position: u64,
    },
    /// The read reached a batch whose leader epoch is not the one that the log has at its offset.
    #[error("{}: {file}.log has a batch at offset {offset} that was truncated: the file is an older copy", .file.partition)]
    Foreign {
        /// The segment that holds the batch.
        file: SegmentName,
        /// The batch's base offset.
        offset: Offset,
    },
    /// A disk read failed.
    #[error("{}: {file}.log could not be read: {error}. Check the disk", .file.partition)]
    Failed {
        /// The segment that could not be read.
        file: SegmentName,
        /// The error that the disk operation returned.
        error: DiskError,
    },
    /// The read began in a range that the log is known to lack.
    #[error("the offsets from {from} up to {to} are damaged or missing")]
    Hole {
        /// The first offset of the range.
        from: Offset,
        /// The offset after the range.
        to: Offset,
    },
}

/// The result of a read or search that has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FinishedRead {
    /// The ticket that the caller set in the request.
    pub ticket: u64,
    /// The batches that were found, or why the request failed.
    pub result: Result<ReadOutput, ReadFault>,
}

/// Counters of a reader since its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReaderStats {
    /// Number of reads and searches that were begun.
    pub reads: u64,
    /// Number of urgent reads, which do not yield to writes.
    pub urgent_reads: u64,
    /// Total size of the returned batches, in bytes.
    pub bytes: u64,
    /// Number of disk reads that were issued for segments and indexes, including read-ahead.
    pub disk_reads: u64,
    /// Number of bytes read from disk.
    pub disk_bytes: u64,
    /// Number of file ranges that were already cached when a read needed them.
    pub window_hits: u64,
    /// Number of file ranges that were prefetched.
    pub ahead_reads: u64,
    /// Number of file ranges that were prefetched and then used by a reader.
    pub ahead_hits: u64,
    /// Number of reads that continued where an earlier one had ended.
    pub cursor_hits: u64,
    /// Number of completed attempts to load an index file, successful or not.
    pub index_loads: u64,
    /// Number of indexes that were rebuilt because they were missing or at least partly wrong.
    pub index_rebuilds: u64,
    /// Number of reads and searches that ended with [`ReadFault::Damaged`].
    pub damaged_batches: u64,
}

/// Reads the segment files of one shard; see the [module's documentation](self).
#[derive(Debug)]
pub struct Reader {
    config: ReaderConfig,
    shared: ReaderShared,
    jobs: BTreeMap<ReadJobId, ReadJob>,
    last_job: u64,
    /// The jobs that have not started yet. They are started round-robin across logs.
    job_queue: ReadJobQueue,
    /// Number of jobs that are being served; at most `reads_in_flight_max`.
    active: usize,
    /// Queue of high-priority disk reads: small reads, and all reads and prefetches for requests marked urgent.
    /// A read that becomes obsolete while it waits is skipped.
    queued: VecDeque<DiskFetch>,
    /// Queued bulk reads, which have a lower priority than writes.
    queued_bulk: VecDeque<DiskFetch>,
    pace: BulkReadThrottle,
    /// Queue of low-priority prefetches, for requests not marked urgent. Their cache memory is already reserved.
    queued_prefetches: VecDeque<DiskFetch>,
    /// The disk reads in flight, at most `reads_in_flight_max`.
    in_flight: Map<OpNo, DiskFetch>,
    prefetches_in_flight: usize,
    /// The time of the current turn, and the bytes of the disk reads that were issued in it.
    turn: (Instant, u32),
    /// The value of `stats.disk_bytes` from which on another index may be loaded ahead.
    next_index_prefetch_at_bytes: u64,
    last_serial: u64,
    done: VecDeque<(FinishedRead, bool)>,
}

/// A disk read. The same position may be read again later, so `serial` tells such reads apart.
#[derive(Clone, Copy, Debug)]
struct DiskFetch {
    what: DiskFetchTarget,
    serial: u64,
    is_ahead: bool,
    /// Whether this disk read has a lower priority than writes. This applies to large, non-urgent reads.
    is_bulk: bool,
    purpose: DiskPurpose,
}

#[derive(Clone, Copy, Debug)]
enum DiskFetchTarget {
    Window(WindowKey),
    /// A segment's index file. The `u64` is the size of the segment, in bytes.
    Index(SegmentName, u64),
}

/// The result of a disk read.
enum DiskFetchData<'a> {
    /// The bytes, and how many of them the driver has checked.
    Bytes(&'a Bytes, usize),
    /// Batches of an adopted segment, which may be fewer than were asked for.
    Checked(WindowContent),
}

/// Returns a key range that covers all segment names of the partition.
fn names_of(partition: PartitionId) -> Range<SegmentName> {
    let name = |base, generation| SegmentName { partition, base, generation };
    name(Offset(0), 0)..name(Offset(u64::MAX), u32::MAX)
}

impl Reader {
    /// Creates an idle reader.
    ///
    /// # Panics
    /// Panics if a read size or `reads_in_flight_max` in `config` is 0.
    pub fn new(config: ReaderConfig) -> Self {
        assert!(
            config.read_bytes.min(config.read_bytes_beside_writes) > 0 && config.reads_in_flight_max > 0,
            "a reader reads something: {config:?}"
        );
        Self {
            config,
            shared: ReaderShared {
                read_bytes: config.read_bytes,
                urgent_read_bytes: config.read_bytes,
                copies_max: (config.ahead_bytes_max / SHARED_EXTENTS_SHARE / config.read_bytes as usize)
                    .max(1),
                windows: WindowCache::new(config.ahead_bytes_max, config.read_bytes as usize),
                indexes: IndexCache::new(config.index_bytes_max),
                cursors: SegmentCursors::default(),
                suspects: BTreeSet::new(),
                stats: ReaderStats::default(),
            },
            jobs: BTreeMap::new(),
            last_job: 0,
            job_queue: ReadJobQueue::default(),
            active: 0,
            queued: VecDeque::new(),
            queued_bulk: VecDeque::new(),
            pace: BulkReadThrottle::new(config.bulk_pause_max),
            queued_prefetches: VecDeque::new(),
            in_flight: Map::default(),
            prefetches_in_flight: 0,
            turn: (Instant::ZERO, 0),
            next_index_prefetch_at_bytes: 0,
            last_serial: 0,
            done: VecDeque::new(),
        }
    }

    /// Begins a read. [`Self::poll_done`] returns its result, which may already be available after this call.
    pub fn read(&mut self, read: SegmentRead<'_>) {
        self.read_for(DiskPurpose::Consumer, false, read);
    }

    pub(super) fn read_for(&mut self, purpose: DiskPurpose, checks_headers: bool, read: SegmentRead<'_>) {
        let goal = ReadGoal::Read {
            bytes_max: read.bytes_max,
            first_whole: read.first_whole,
            is_urgent: read.is_urgent,
            purpose,
        };
        let who = (read.ticket, read.slot, read.partition);
        let mut job = ReadJob::new(who, goal, read.from, read.below, read.segments);
        job.checks_headers = checks_headers;
        self.begin(job);
    }

    /// Begins a search. [`Self::poll_done`] returns its result, which may already be available after this call.
    pub fn find_timestamp(&mut self, read: TimestampRead<'_>) {
        let goal = ReadGoal::Timestamp(read.timestamp_ms);
        let who = (read.ticket, read.slot, read.partition);
        self.begin(ReadJob::new(who, goal, read.from, read.below, read.segments));
    }

    /// Extends a segment's cached index, if any, after batches were moved from the journal into the segment.
    ///
    /// - `part`: the byte range of the new batches.
    /// - `max_timestamp_ms`: the segment's largest timestamp.
    /// - `entries`: the index entries for the new batches.
    pub fn note_moved(
        &mut self,
        name: SegmentName,
        part: Range<u64>,
        max_timestamp_ms: i64,
        entries: &[IndexEntry],
    ) {
        self.shared.indexes.note_moved(name, part, max_timestamp_ms, entries);
    }

    /// Drops the cached data of a segment whose file was removed or replaced. Pending reads of that segment fail with
    /// [`ReadFault::Gone`].
    pub fn forget(&mut self, name: SegmentName) {
        self.fail_jobs_where(|job| job.needs(name));
        self.shared.windows.forget(name, 0);
        self.shared.cursors.forget(name, 0);
        self.shared.suspects.remove(&name);
        self.shared.indexes.forget(name);
        self.start_queued_jobs();
    }

    /// Handles the truncation of a segment's file to `bytes` bytes: drops the cached data past that length. Pending
    /// reads of that segment fail with [`ReadFault::Gone`]. Call this before the file grows again.
    pub fn cut(&mut self, name: SegmentName, bytes: u64) {
        self.fail_jobs_where(|job| job.needs(name));
        self.shared.windows.forget(name, bytes);
        self.shared.cursors.forget(name, bytes);
        if self.shared.indexes.get(name).is_some() {
            self.shared.indexes.truncate(name, bytes);
        } else {
            // An index that is being loaded may have entries for frames after the new end.
            self.shared.indexes.forget(name);
        }
        self.start_queued_jobs();
    }

    /// Drops the cached data for every segment in the partition's log; see [`Self::forget`].
    pub fn forget_log(&mut self, partition: PartitionId) {
        self.fail_jobs_where(|job| job.partition == partition);
        self.shared.windows.forget_log(names_of(partition));
        self.shared.cursors.forget_log(partition);
        self.shared.suspects.retain(|name| name.partition != partition);
        for name in self.shared.indexes.of_log(names_of(partition)) {
            self.shared.indexes.forget(name);
        }
        self.start_queued_jobs();
    }

    /// Handles a disk event. Returns `true` if the event completes one of this reader's disk reads.
    pub fn handle(&mut self, now: Instant, event: &DiskEvent) -> bool {
        self.handle_prechecked(now, event, 0)
    }

    /// Like [`Self::handle`], for a read of which the driver has checked the first `checked_len` bytes.
    pub(super) fn handle_prechecked(&mut self, now: Instant, event: &DiskEvent, checked_len: usize) -> bool {
        let DiskEvent::Read { op, result } = event else { return false };
        // A completion means that a new turn has begun.
        self.turn.1 = 0;
        let Some(fetch) = self.end_fetch(now, *op, result.as_ref().map_or(0, Bytes::len)) else {
            return false;
        };
        match fetch.what {
            DiskFetchTarget::Window(place) => {
                // The driver has seen an adopted file, and these bytes are its view.
                let checked_len = if place.0.is_adopted() { 0 } else { checked_len };
                let data = result.as_ref().map(|bytes| DiskFetchData::Bytes(bytes, checked_len));
                self.on_window(place, fetch.serial, data.map_err(|error| *error));
            }
            DiskFetchTarget::Index(name, segment_bytes) => {
                self.on_index(name, fetch.serial, segment_bytes, result)
            }
        }
        self.start_queued_jobs();
        true
    }

    /// Completes a disk read of an adopted segment with the batches that begin at its position.
    pub(super) fn handle_checked(&mut self, now: Instant, op: OpNo, content: WindowContent) {
        let Some(DiskFetch { what: DiskFetchTarget::Window(place), serial, .. }) =
            self.end_fetch(now, op, content.len())
        else {
            unreachable!("only the reader's windows come as checked batches")
        };
        self.on_window(place, serial, Ok(DiskFetchData::Checked(content)));
        self.start_queued_jobs();
    }

    fn end_fetch(&mut self, now: Instant, op: OpNo, bytes: usize) -> Option<DiskFetch> {
        let fetch = self.in_flight.remove(&op)?;
        self.size_reads(now);
        self.prefetches_in_flight -= usize::from(fetch.is_ahead);
        if fetch.is_bulk {
            self.pace.on_read_done(now, bytes);
        }
        self.shared.stats.disk_bytes += bytes as u64;
        Some(fetch)
    }

    /// Lets the size of reads, the cache and the turn's budget follow the time.
    #[inline]
    pub(super) fn on_time(&mut self, now: Instant) {
        self.size_reads(now);
        self.shared.windows.expire(now);
        if self.turn.0 != now {
            self.turn = (now, 0);
        }
    }

    /// Whether no disk read waits to be issued, and no result to be taken.
    #[inline]
    pub(super) fn is_quiet(&self) -> bool {
        self.queued.is_empty()
            && self.queued_bulk.is_empty()
            && self.queued_prefetches.is_empty()
            && self.done.is_empty()
    }

    /// Returns the next disk operation, if there is one. `number` is called to get the operation's `OpNo`.
    pub fn poll_op(&mut self, now: Instant, number: impl FnOnce() -> OpNo) -> Option<DiskOp> {
        self.on_time(now);
        if self.is_quiet() {
            return None;
        }
        let (fetch, file, position, len) = self.next_fetch(now)?;
        let segment = if let FileName::Segment(name) = file { Some(name) } else { None };
        // A read of an adopted segment fetches a whole extent, however little of it is asked for.
        let extent = if segment.is_some_and(|name| name.is_adopted()) { self.config.read_bytes } else { 0 };
        self.turn.1 = self.turn.1.saturating_add(len.max(extent));
        let is_suspect = segment.is_some_and(|name| self.shared.suspects.contains(&name));
        let op = number().with_purpose(if is_suspect { DiskPurpose::Check } else { fetch.purpose });
        let before = self.in_flight.insert(op, fetch);
        assert!(before.is_none(), "each operation has its own number");
        self.prefetches_in_flight += usize::from(fetch.is_ahead);
        if fetch.is_bulk {
            self.pace.on_read(now);
        }
        self.shared.stats.disk_reads += 1;
        Some(DiskOp::Read { op, file, position, len })
    }

    /// Returns the result of a read or search that has ended. Every read or search produces exactly one result.
    pub fn poll_done(&mut self) -> Option<FinishedRead> {
        self.poll_stopped().map(|(read, _)| read)
    }

    /// Like [`Self::poll_done`], and tells whether the scan stopped before a batch without records.
    pub(crate) fn poll_stopped(&mut self) -> Option<(FinishedRead, bool)> {
        self.done.pop_front()
    }

    /// Returns the reader's counters since its creation.
    pub fn stats(&self) -> ReaderStats {
        ReaderStats { ahead_hits: self.shared.windows.ahead_hits, ..self.shared.stats }
    }

    /// Returns the memory that cached segment data and indexes take up, in bytes, as charged to their budgets.
    pub fn bytes_kept(&self) -> usize {
        self.shared.windows.bytes() + self.shared.indexes.bytes()
    }

    /// Whether no read or search is in progress or waits to be served. Prefetches may still be pending.
    pub fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    fn size_reads(&mut self, now: Instant) {
        let alone = self.config.read_bytes;
        let beside_writes = self.config.read_bytes_beside_writes.min(alone);
        self.shared.read_bytes = if self.pace.is_paced(now) { beside_writes } else { alone };
    }

    fn begin(&mut self, mut job: ReadJob) {
        self.shared.stats.reads += 1;
        self.shared.stats.urgent_reads += u64::from(job.is_urgent());
        // A job that has to queue must hold no batches, since no budget covers them.
        job.may_gather = self.active < self.config.reads_in_flight_max;
        let walk = job.walk(&mut self.shared);
        if let ReadJobStep::Done(result) = walk {
            self.finish(&job, result);
            return;
        }
        if self.job_queue.len() >= self.config.waiting_max && self.active >= self.config.reads_in_flight_max {
            self.done
                .push_back((FinishedRead { ticket: job.ticket, result: Err(ReadFault::Overloaded) }, false));
            return;
        }
        self.last_job += 1;
        let id = ReadJobId(self.last_job);
        job.rest();
        self.job_queue.push(job.slot, id);
        self.jobs.insert(id, job);
        self.start_queued_jobs();
    }

    fn start_queued_jobs(&mut self) {
        while self.active < self.config.reads_in_flight_max
            && let Some(id) = self.job_queue.pop()
        {
            self.jobs.get_mut(&id).expect("a job that waits is there").is_active = true;
            self.active += 1;
            self.advance(id);
        }
    }

    /// Runs an active read or search until it finishes or must wait for the disk.
    fn advance(&mut self, id: ReadJobId) {
        let mut job = self.jobs.get_mut(&id).expect("the caller looked it up");
        let who = (job.purpose(), job.is_urgent());
        let mut step = job.walk(&mut self.shared);
        if job.has_batches() {
            // The job is gathering. Prefetching keeps several of its windows in flight, beginning with the next one.
            let plan = job.ahead(&mut self.shared);
            self.prefetch(plan, who);
            job = self.jobs.get_mut(&id).expect("it was there just now");
            step = job.walk(&mut self.shared);
        }
        match step {
            ReadJobStep::Done(result) => {
                let job = self.jobs.remove(&id).expect("it was there just now");
                self.active -= 1;
                self.finish(&job, result);
            }
            ReadJobStep::Loading(place) => {
                // The window may still be queued to be fetched ahead, behind others. This
                // requests it without that delay.
                if let Some((serial, len)) = self.shared.windows.wait(place, id) {
                    self.queue_fetch(DiskFetchTarget::Window(place), serial, u64::from(len), who);
                }
            }
            ReadJobStep::Window(place, len) => {
                self.last_serial += 1;
                let serial = self.last_serial;
                self.shared.windows.expect(place, serial, len, id);
                self.queue_fetch(DiskFetchTarget::Window(place), serial, u64::from(len), who);
            }
            ReadJobStep::Index(name) => {
                let segment_bytes = job.segment_bytes(name);
                self.last_serial += 1;
                let serial = self.last_serial;
                if self.shared.indexes.wait(name, serial, id) {
                    self.queue_fetch(
                        DiskFetchTarget::Index(name, segment_bytes),
                        serial,
                        index_bytes_max(segment_bytes),
                        who,
                    );
                }
            }
        }
    }

    fn finish(&mut self, job: &ReadJob, result: Result<ReadOutput, ReadFault>) {
        if result.is_ok() {
            let plan = job.ahead(&mut self.shared);
            self.prefetch(plan, (job.purpose(), job.is_urgent()));
        }
        self.done.push_back((FinishedRead { ticket: job.ticket, result }, job.is_at_filler));
    }

    fn prefetch(&mut self, plan: PrefetchPlan, (purpose, is_urgent): (DiskPurpose, bool)) {
        for (place, len) in plan.windows {
            self.last_serial += 1;
            let serial = self.last_serial;
            if !self.shared.windows.reserve_prefetch(place, serial, len) {
                return;
            }
            self.shared.stats.ahead_reads += 1;
            let is_bulk = len >= self.config.bulk_bytes_min && !is_urgent;
            let queue = if is_urgent { &mut self.queued } else { &mut self.queued_prefetches };
            queue.push_back(DiskFetch {
                what: DiskFetchTarget::Window(place),
                serial,
                is_ahead: true,
                is_bulk,
                purpose,
            });
        }
        let disk_bytes = self.shared.stats.disk_bytes;
        if let Some((name, segment_bytes)) =
            plan.index.filter(|_| self.next_index_prefetch_at_bytes <= disk_bytes)
        {
            self.last_serial += 1;
            if self.shared.indexes.expect(name, self.last_serial) {
                let len = index_bytes_max(segment_bytes);
                self.next_index_prefetch_at_bytes = disk_bytes + INDEX_PREFETCH_COST_FACTOR * len;
                self.queue_fetch(
                    DiskFetchTarget::Index(name, segment_bytes),
                    self.last_serial,
                    len,
                    (purpose, is_urgent),
                );
            }
        }
    }

    /// Fails every job that matches the predicate with [`ReadFault::Gone`]. Call this when segment files have been
    /// removed, truncated or replaced.
    fn fail_jobs_where(&mut self, is: impl Fn(&ReadJob) -> bool) {
        let gone: Vec<ReadJobId> = self.jobs.iter().filter(|(_, job)| is(job)).map(|(id, _)| *id).collect();
        for id in gone {
            self.fail(id, ReadFault::Gone);
        }
    }

    fn fail(&mut self, id: ReadJobId, fault: ReadFault) {
        let Some(job) = self.jobs.remove(&id) else { return };
        if job.is_active {
            self.active -= 1;
        } else {
            self.job_queue.remove(job.slot, id);
        }
        self.done.push_back((FinishedRead { ticket: job.ticket, result: Err(fault) }, false));
    }

    fn on_window(&mut self, place: WindowKey, serial: u64, result: Result<DiskFetchData<'_>, DiskError>) {
        let Some(loading) = self.shared.windows.loading(place, serial) else { return };
        let len = loading.len as usize;
        match result {
            Ok(arrived) => {
                let (kept, is_short) = match arrived {
                    DiskFetchData::Bytes(bytes, checked_len) => {
                        let kept = bytes.slice(..bytes.len().min(len));
                        (
                            WindowContent::check(Seed::of_segment(&place.0), kept, checked_len),
                            bytes.len() < len,
                        )
                    }
                    DiskFetchData::Checked(content) => (content, false),
                };
                let waiters = self.shared.windows.complete_read(place, (!is_short).then_some(&kept));
                for id in waiters {
                    if let Some(job) = self.jobs.get_mut(&id) {
                        job.take(place, kept.clone(), is_short);
                        self.advance(id);
                    }
                }
            }
            Err(error) => {
                let file = place.0;
                let waiters = self.shared.windows.complete_read(place, None);
                let fault = match error {
                    DiskError::Missing => ReadFault::Gone,
                    error => {
                        tracing::error!(partition = %file.partition, segment = %file, %error, "a segment could not be read");
                        ReadFault::Failed { file, error }
                    }
                };
                for id in waiters {
                    match self.jobs.get_mut(&id) {
                        // The job returns what it has gathered, and the caller's next read reports the fault.
                        Some(job) if job.has_batches() => {
                            job.may_gather = false;
                            self.advance(id);
                        }
                        _ => self.fail(id, fault.clone()),
                    }
                }
            }
        }
    }

    fn on_index(
        &mut self,
        name: SegmentName,
        serial: u64,
        segment_bytes: u64,
        result: &Result<Bytes, DiskError>,
    ) {
        if !self.shared.indexes.is_loading(name, serial) {
            return;
        }
        self.shared.stats.index_loads += 1;
        // Without its file, the index is built while reads scan the segment.
        let (index, bad) = match result {
            Ok(bytes) => {
                let loaded = Index::load(&name, bytes, segment_bytes);
                (loaded.index, loaded.bad.map(|bad| (bad.to_string(), !bad.is_unfinished())))
            }
            // A young segment has no index file yet.
            Err(error) => (Index::default(), Some((error.to_string(), *error != DiskError::Missing))),
        };
        if let Some((bad, is_damaged)) = bad {
            self.shared.stats.index_rebuilds += 1;
            let entries = index.entries().len();
            if is_damaged {
                tracing::warn!(
                    partition = %name.partition, index = %name, entries, bad,
                    "the index is damaged; rebuilding all but its valid entries"
                );
            }
        }
        for id in self.shared.indexes.insert(name, index) {
            if self.jobs.contains_key(&id) {
                self.advance(id);
            }
        }
    }

    /// Queues a disk read that a request is waiting for. Large, non-urgent reads get a lower priority.
    fn queue_fetch(
        &mut self,
        what: DiskFetchTarget,
        serial: u64,
        len: u64,
        (purpose, is_urgent): (DiskPurpose, bool),
    ) {
        let is_bulk = len >= u64::from(self.config.bulk_bytes_min) && !is_urgent;
        let queue = if is_bulk { &mut self.queued_bulk } else { &mut self.queued };
        queue.push_back(DiskFetch { what, serial, is_ahead: false, is_bulk, purpose });
    }

    fn next_fetch(&mut self, now: Instant) -> Option<(DiskFetch, FileName, u64, u32)> {
        if self.in_flight.len() >= self.config.reads_in_flight_max {
            return None;
        }
        // At most half of the reads in flight fetch windows ahead. The other half is left to jobs that wait for data.
        let ahead_max = self.config.reads_in_flight_max.div_ceil(2);
        let may_read_bulk = self.pace.may_read(now);
        let has_room = self.turn.1 < TURN_BYTES;
        let may_ask = has_room || self.in_flight.is_empty();
        loop {
            let queues = [&mut self.queued, &mut self.queued_bulk, &mut self.queued_prefetches];
            let may_prefetch = has_room && may_read_bulk && self.prefetches_in_flight < ahead_max;
            let allowed = [may_ask, may_ask && may_read_bulk, may_prefetch];
            let fetch = queues
                .into_iter()
                .zip(allowed)
                .find_map(|(queue, is_allowed)| if is_allowed { queue.pop_front() } else { None })?;
            match fetch.what {
                DiskFetchTarget::Window(place) => {
                    if let Some(loading) = self.shared.windows.loading(place, fetch.serial)
                        && !std::mem::replace(&mut loading.is_issued, true)
                    {
                        return Some((fetch, FileName::Segment(place.0), place.1, loading.len));
                    }
                }
                DiskFetchTarget::Index(name, segment_bytes) => {
                    if self.shared.indexes.is_loading(name, fetch.serial) {
                        let len = u32::try_from(index_bytes_max(segment_bytes)).unwrap_or(u32::MAX);
                        return Some((fetch, FileName::Index(name), 0, len));
                    }
                }
            }
        }
    }

    /// Returns the time at which the next disk read may begin. A bulk read is a large disk read that yields to writes.
    ///
    /// Returns `None` if no read is queued, or if another disk operation must complete first.
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let waits = !self.queued_bulk.is_empty() || !self.queued_prefetches.is_empty();
        let may_go_on = !self.queued.is_empty() || (waits && self.pace.may_read(now));
        if may_go_on && self.turn.1 >= TURN_BYTES {
            return Some(self.turn.0 + Duration::from_nanos(1));
        }
        if waits { self.pace.due(now) } else { None }
    }

    /// Records that the shard issued a disk operation other than a read.
    pub fn on_write(&mut self, now: Instant) {
        self.pace.on_write(now);
        self.size_reads(now);
    }

    /// Records that the journal has taken a batch of this many bytes.
    pub(super) fn on_appended(&mut self, bytes: usize) {
        self.pace.add_credit(bytes);
    }

    /// Tells the reader that a disk operation other than a read has finished.
    pub fn on_written(&mut self, now: Instant) {
        self.pace.on_written(now);
    }

    /// Sets whether the shard has fallen behind in copying batches from the journal to the segments.
    ///
    /// While the shard is behind, the pause between large, non-urgent reads rises to its configured maximum.
    pub fn note_behind(&mut self, is_behind: bool) {
        self.pace.note_behind(is_behind);
    }
}

pub(super) fn index_bytes_max(segment_bytes: u64) -> u64 {
    INDEX_HEADER_BYTES as u64 + (segment_bytes / INTERVAL_BYTES + 1) * INDEX_ENTRY_BYTES as u64
}
