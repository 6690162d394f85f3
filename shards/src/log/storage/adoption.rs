//! Decides which logs *adopt* a full journal file. A log adopts a file by hard-linking the file as one of its segments.
//! The log's batches then need no copy from the journal, so they are written to disk only once.
//!
//! Several logs can adopt the same file, and each log reads only its own batches from the file. A group of logs
//! qualifies only if all of the following hold:
//!
//! - Each log's batches fill at least `1 / SHARES_MAX` of the file. A *small* share, down to `1 / SMALL_SHARES_MAX`,
//!   will do if it lies in long runs, and the shard has fewer than [`SEGMENTS_MAX`] segments.
//! - Together, their batches fill so much of the file that it needs no evacuation: four fifths.
//! - The logs have the same retention settings and, under a limit on size, similar rates.
//!
//! Logs that qualified are expected to fill the next file too. They keep their new batches in memory and wait until
//! that file is full. The wait ends early on shutdown, when memory or journal space runs low, or if the file fills too slowly.
//! All other logs copy their batches to segments as usual.
//!
//! Adoption takes these steps, which the diagram summarizes:
//!
//! 1. The file is full, and the log's batches in the file are below the high watermark.
//! 2. The journal marks the file as adopted, so that the file is not recycled.
//! 3. The file is hard-linked into the log's folder, and the folder is synced.
//! 4. A checkpoint records the new segment.
//! 5. The file is unlinked from the journal's directory. Only the segments' links remain.
//!
//! ```text
//! file full, batches below the high watermark -> marked in the journal -> linked -> folder synced
//!   -> checkpoint names the segment -> the journal's name is removed
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use super::ReplicationStateSource;
use super::agenda::Agenda;
use super::backlog::Backlog;
use super::core::StorageCore;
use super::disk_queue::StorageOp;
use super::evacuation::is_sparse;
use super::index::GrowingIndex;
use super::log::{PartitionLog, TailBatch};
use super::removal::LogRemovals;
use super::task::{LogTask, SegmentMove};
use super::writes::close_index;
use crate::log::adopted::LayoutBuilder;
use crate::log::disk::{DiskError, DiskOp, FileName, SegmentName};
use crate::log::journal::FilledFile;
use crate::log::segment::format::SegmentHeader;
use crate::log::{Lsn, Slot, adopted};
use crate::time::Instant;

/// Maximum number of logs that may share a file however finely their batches are interleaved. Reads may then fetch whole
/// chunks, so a smaller share would make them fetch too much of other logs' data.
const SHARES_MAX: u64 = 16;
/// Maximum number of logs that may share a file. Each costs a link, an index file and a sync of its folder.
const SMALL_SHARES_MAX: u64 = 128;
/// A shard with this many segments adopts no small shares, because every checkpoint lists all segments.
const SEGMENTS_MAX: u64 = 100_000;
/// How long logs postpone copying batches to segments, in the hope of hard-linking the journal file instead.
///
/// Only a full file can be linked. The time counts from when the previous file became full.
const WAIT: Duration = Duration::from_secs(10);
/// The wait is repeated while the file fills fast enough to be full within so many waits. Many shards on a slow disk
/// each fill their files slowly, and copies would take half of that disk. At a still lower rate, copying is cheap.
const WAITS_MAX: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct Adoptions {
    /// Full journal files that logs may hard-link as segments instead of copying their batches, oldest first. Files
    /// that no log needs any more are removed from the queue lazily.
    adoptable_files: VecDeque<AdoptableFile>,
    /// The logs that dominated the most recently filled journal file. These logs postpone their segment writes,
    /// expecting to reuse the next journal file as a segment. Ordered by slot.
    hot: Vec<Slot>,
    /// When the high-volume logs stop postponing their segment writes, unless the current journal file fills first.
    hot_until: Instant,
    /// The number of waits for the current journal file, the present one included.
    waits: u32,
    /// The bytes that were appended during the present wait.
    wait_bytes: u64,
    /// Sequence number of the last chunk in the most recently filled journal file.
    full: u64,
    /// Recent appends as `(sequence number of the journal write, log, bytes)`, oldest first. Used to compute each log's
    /// share of a journal file once that file is full.
    appended: VecDeque<(u64, Slot, u64)>,
    /// Logs whose segment writes are suspended. The journal file that holds their batches may soon become a segment
    /// itself, which would make those writes unnecessary.
    waiting: Vec<Slot>,
    /// Whether the file system has refused a hard link.
    is_unsupported: bool,
}

#[derive(Debug)]
struct AdoptableFile {
    file: FilledFile,
    /// The logs that may hard-link this file as a segment, each with the number of bytes that its batches take up. Each
    /// log reads only its own batches from the shared file.
    shares: Vec<(Slot, u64)>,
}

/// How a log's next batch gets from the journal into a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MoveMethod {
    /// Copy the log's batches from the journal into a segment file. The field is the sequence number of the last
    /// journal write to include.
    Copy(u64),
    /// Do not copy the batch, because its journal file may soon be hard-linked as a segment. Wait until the file is
    /// full and the log's batches in the file are below the high watermark.
    Wait,
    /// Hard-link the full journal file that holds the batch, so that the file becomes a segment of the log. The field
    /// is the file's index in `Adoptions::adoptable_files`, the list of files that are available for linking.
    Adopt(usize),
}

/// Returns the log's batches that are in `file` or an earlier journal file, but not yet in a segment.
fn unmoved_in<'a>(
    log: &'a PartitionLog,
    file: &FilledFile,
) -> impl DoubleEndedIterator<Item = &'a TailBatch> {
    let end = log.tail.partition_point(|batch| batch.lsn.chunk <= *file.chunks().end());
    log.tail.range((log.tail.len() - log.tail.unmoved().len()).min(end)..end)
}

impl Adoptions {
    pub fn on_appended(&mut self, slot: Slot, lsn: Lsn, len: u64) {
        self.wait_bytes += len;
        match self.appended.back_mut() {
            Some((chunk, last, bytes)) if (*chunk, *last) == (lsn.chunk, slot) => *bytes += len,
            _ => self.appended.push_back((lsn.chunk, slot, len)),
        }
    }

    /// Returns the sequence number of the last write in the newest full journal file, if any logs are postponing
    /// segment writes. Those logs hold back only later batches, hoping to hard-link the next file as a segment.
    pub fn waits_after(&self) -> Option<u64> {
        (!self.hot.is_empty()).then_some(self.full)
    }

    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub fn due(&self) -> Option<Instant> {
        (!self.hot.is_empty()).then_some(self.hot_until)
    }

    /// For each journal file that has just filled, selects the logs that may hard-link the file as a segment.
    /// Returns whether there was one.
    pub fn take_full_files(&mut self, core: &mut StorageCore, agenda: &Agenda) -> bool {
        let mut is_any = false;
        while let Some(file) = core.journal.as_mut().and_then(|journal| journal.poll_full_file()) {
            self.offer(core, agenda, file);
            is_any = true;
        }
        is_any
    }

    /// Whether each log that waits goes on doing so, whatever its high watermark is.
    #[inline]
    pub fn all_wait_for_next_file(
        &self,
        core: &StorageCore,
        backlog: &Backlog,
        removals: &LogRemovals,
        replicas: &dyn ReplicationStateSource,
    ) -> bool {
        let is_in_next_file = |log: &PartitionLog| {
            log.notes.is_empty() && log.tail.first_unmoved().is_some_and(|batch| batch.lsn.chunk > self.full)
        };
        self.waiting.iter().all(|&slot| {
            core.logs.get(slot).is_some_and(is_in_next_file)
                && self.route(core, backlog, removals, slot, replicas) == MoveMethod::Wait
        })
    }

    /// Resumes the logs that no longer need to wait for a link.
    pub fn step(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        backlog: &Backlog,
        removals: &LogRemovals,
        replicas: &dyn ReplicationStateSource,
    ) {
        if self.due().is_some_and(|due| due <= core.now) {
            if self.is_worth_another_wait(core) {
                self.begin_wait(core.now, self.waits + 1);
            } else {
                self.set_hot(core, Vec::new());
            }
        }
        for at in (0..self.waiting.len()).rev() {
            let slot = self.waiting[at];
            let has_note = core.logs.get(slot).is_some_and(|log| log.early_start(core.flushed).is_some());
            if has_note || self.route(core, backlog, removals, slot, replicas) != MoveMethod::Wait {
                self.waiting.swap_remove(at);
                agenda.moves.resume_work(core, slot);
            }
        }
    }

    fn offer(&mut self, core: &mut StorageCore, agenda: &Agenda, file: FilledFile) {
        let unmoved = agenda.moves.first_unmoved().map_or(u64::MAX, |lsn| lsn.chunk);
        self.adoptable_files.retain(|offer| *offer.file.chunks().end() >= unmoved);
        self.full = *file.chunks().end();
        let shares = self.take_shares(core, &file);
        self.set_hot(core, shares.iter().map(|&(slot, _)| slot).collect());
        if !shares.is_empty() {
            self.adoptable_files.push_back(AdoptableFile { file, shares });
        }
    }

    fn set_hot(&mut self, core: &mut StorageCore, hot: Vec<Slot>) {
        if let Some(journal) = &mut core.journal {
            journal.set_adopting(!hot.is_empty());
        }
        self.hot = hot;
        self.begin_wait(core.now, 1);
    }

    fn begin_wait(&mut self, now: Instant, waits: u32) {
        (self.hot_until, self.waits, self.wait_bytes) = (now + WAIT, waits, 0);
    }

    fn is_worth_another_wait(&self, core: &StorageCore) -> bool {
        let total_ms = (WAIT * (self.waits + 1)).as_millis() as i64;
        let mut logs = self.hot.iter().filter_map(|&slot| core.logs.live(slot));
        let is_written =
            |log: &PartitionLog| log.tail.back().is_some_and(|last| core.now < last.arrived + WAIT / 2);
        self.waits < WAITS_MAX
            && logs.clone().any(is_written)
            && self.wait_bytes >= core.config.journal.file_bytes / u64::from(WAITS_MAX)
            && logs.all(|log| log.segment_span_ms() >= total_ms)
    }

    /// Selects the logs that may hard-link the full journal file `file` as a segment. Returns each selected log with
    /// the total size of its batches in the file, in bytes.
    fn take_shares(&mut self, core: &StorageCore, file: &FilledFile) -> Vec<(Slot, u64)> {
        let file_bytes = core.config.journal.file_bytes;
        let count = self.appended.partition_point(|(chunk, ..)| chunk <= file.chunks().end());
        let mut sums = vec![(0, 0); core.logs.slots_used()];
        for (_, slot, bytes) in self.appended.drain(..count).filter(|run| file.chunks().contains(&run.0)) {
            let (sum, runs) = &mut sums[slot.0 as usize];
            (*sum, *runs) = (*sum + bytes, *runs + 1);
        }
        if self.is_unsupported || core.config.unmoved_bytes_soft <= file_bytes {
            return Vec::new();
        }
        let large = (0..).map(Slot).zip(sums).filter(|&(_, (bytes, runs))| {
            let may_be_small = core.counts.segments < SEGMENTS_MAX
                && adopted::are_runs_long(bytes, runs, core.config.reader.read_bytes);
            bytes >= file_bytes / if may_be_small { SMALL_SHARES_MAX } else { SHARES_MAX }
        });
        let mut shares: Vec<_> = large
            .filter_map(|(slot, (bytes, _))| Some((slot, bytes, core.logs.live(slot)?.config)))
            .collect();
        shares.retain(|(_, bytes, config)| {
            !config.compact
                && *bytes <= config.segment_bytes.into()
                && config.segment_ms >= WAIT.as_millis() as i64
        });
        let Some(&(.., largest)) = shares.iter().max_by_key(|share| share.1) else { return Vec::new() };
        // The share that an average byte belongs to. One hot log raises it, however many slow ones there are.
        let squares: u128 = shares.iter().map(|share| u128::from(share.1).pow(2)).sum();
        let mean = (squares / shares.iter().map(|share| u128::from(share.1)).sum::<u128>().max(1)) as u64;
        // A file stays until its last name is gone. Under a limit on size, a slower log would keep it for longer.
        shares.retain(|(_, bytes, config)| {
            (config.delete, config.retention_ms, config.retention_bytes)
                == (largest.delete, largest.retention_ms, largest.retention_bytes)
                && (config.retention_bytes.is_none() || *bytes >= mean / 3)
        });
        if is_sparse(shares.iter().map(|share| share.1).sum(), file_bytes) {
            return Vec::new();
        }
        shares.into_iter().map(|(slot, bytes, _)| (slot, bytes)).collect()
    }

    /// Decides how the log's next batch gets from the journal into a segment.
    pub fn route(
        &self,
        core: &StorageCore,
        backlog: &Backlog,
        removals: &LogRemovals,
        slot: Slot,
        replicas: &dyn ReplicationStateSource,
    ) -> MoveMethod {
        let copy_all = MoveMethod::Copy(core.flushed);
        let Some(log) = core.logs.live(slot).filter(|log| !log.config.compact && !self.is_unsupported) else {
            return copy_all;
        };
        let Some(first) = log.tail.first_unmoved().map(|batch| batch.lsn.chunk) else { return copy_all };
        if core.logs.is_leaving(slot) {
            return copy_all;
        }
        // The first segment creates the folder. A note that cannot be applied early needs the batches before it.
        if log.segments.is_empty() || (!log.notes.is_empty() && log.early_start(u64::MAX).is_none()) {
            return copy_all;
        }
        let may_wait = self.hot.binary_search(&slot).is_ok() && backlog.has_room_to_wait(core);
        if first > self.full {
            return if may_wait { MoveMethod::Wait } else { copy_all };
        }
        let adoptable_files = &self.adoptable_files;
        let Some((at, AdoptableFile { file, shares })) =
            adoptable_files.iter().enumerate().find(|(_, o)| first <= *o.file.chunks().end())
        else {
            return copy_all;
        };
        let (begin, end) = file.chunks().into_inner();
        let Some(&(_, share)) = shares.iter().find(|share| share.0 == slot) else { return copy_all };
        if first < begin {
            return MoveMethod::Copy(begin - 1);
        }
        // After a truncation or a drop, the file may hold the same offsets twice.
        let cut = removals.tombstone(log.partition).map_or(log.cut, |dropped| dropped.max(log.cut));
        if cut.chunk >= begin {
            return MoveMethod::Copy(end);
        }
        if unmoved_in(log, file).next_back().is_some_and(|last| last.next > replicas.high_watermark(slot)) {
            return if may_wait { MoveMethod::Wait } else { MoveMethod::Copy(end) };
        }
        // What was copied already would take its space twice.
        let left: u64 = unmoved_in(log, file).map(|batch| batch.bytes.len() as u64).sum();
        // So would a file whose other logs are gone.
        let live: u64 =
            shares.iter().filter(|share| core.logs.live(share.0).is_some()).map(|share| share.1).sum();
        if left < share / 4 * 3 || live < core.config.journal.file_bytes / 2 {
            MoveMethod::Copy(end)
        } else {
            MoveMethod::Adopt(at)
        }
    }

    pub fn wait(&mut self, core: &mut StorageCore, agenda: &mut Agenda, slot: Slot) {
        agenda.moves.wait(core, slot);
        if !self.waiting.contains(&slot) {
            self.waiting.push(slot);
        }
    }

    /// Hard-links a full journal file into the log's folder as a segment, and writes an index file that locates the
    /// log's batches in it. The results are handled like those of an ordinary segment write.
    pub fn begin(&self, core: &mut StorageCore, agenda: &mut Agenda, slot: Slot, offer: usize) {
        let begun_ms = core.wall_ms();
        let AdoptableFile { file: filled, shares } = &self.adoptable_files[offer];
        assert!(
            shares.iter().any(|share| share.0 == slot),
            "a log adopts only a file that it has a share of"
        );
        let log = core.logs.get_mut(slot).expect("the caller found it");
        let journal = core.journal.as_mut().expect("a full file has a journal");
        let file = filled.file;
        let generation = adopted::generation(journal.journal_id(), journal.incarnation(), file);
        let base = log.tail.first_unmoved().expect("the file holds a batch of the log").base;
        let name = SegmentName { partition: log.partition, base, generation };
        let mut layout = LayoutBuilder::new(SegmentHeader { name, begun_ms }, core.config.reader.read_bytes);
        let (mut upto, mut end) = (log.moved.lsn, name.base);
        for batch in unmoved_in(log, filled) {
            let chunk = filled.place(batch.lsn.chunk);
            layout.push(
                chunk,
                batch.place,
                batch.next.0 - batch.base.0,
                batch.bytes.len(),
                batch.timestamp_ms,
            );
            (upto, end) = (batch.lsn, batch.next);
        }
        let layout = layout.finish();
        assert!(log.notes.front().is_none_or(|note| note.lsn > upto), "notes in the file were applied");
        journal.mark_adopted(file);
        log.grown = Some(core.now);
        let (segment, closed) = (layout.segment(), close_index(log));
        assert_eq!(segment.end, end, "the segment has each offset that counts as moved");
        let (index, in_flight) = (GrowingIndex::default(), 2 + usize::from(closed.is_some()));
        let work =
            SegmentMove { upto, end: segment.end, segment, is_new: true, index, in_flight, failed: None };
        agenda.moves.set_task(core, slot, LogTask::Move(work));
        agenda.evacuator.on_adopted(core.now);
        let parts = vec![layout.to_bytes()];
        core.issue(StorageOp::PutIndex(slot), |op| DiskOp::Put {
            op,
            file: FileName::Index(name),
            position: 0,
            parts,
        });
        core.issue(StorageOp::Put(slot), |op| DiskOp::Link { op, file, segment: name });
        if let Some(closed) = closed {
            core.issue(StorageOp::PutIndex(slot), |op| closed.into_op(op));
        }
    }

    pub fn on_link_failed(&mut self, core: &mut StorageCore, name: SegmentName, error: DiskError) {
        let file = FileName::Segment(name);
        if error == DiskError::NoSpace {
            core.on_no_space(&file);
        } else if !std::mem::replace(&mut self.is_unsupported, true) {
            tracing::warn!(
                %file, %error,
                "cannot link a journal file into the partition's folder, so bulk is written twice; keep the whole \
                 data directory on one file system with hard links"
            );
        }
    }
}
