//! The disk operations of a shard's storage: their numbers, those that wait to be submitted, and the purpose of those in
//! flight. The journal numbers and tracks its own.

use std::collections::VecDeque;

use super::StorageConfig;
use crate::ids::{Map, PartitionId};
use crate::log::Slot;
use crate::log::adopted::{AdoptedReadStep, AdoptedReads};
use crate::log::disk::{DiskEvent, DiskOp, DiskPurpose, FileName, FileNo, OpNo, SegmentName};
use crate::log::journal::OPS_FROM;

/// The purpose of a disk operation in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StorageOp {
    /// Stores batches in a segment, either with a write or by hard-linking a full journal file as the segment.
    Put(Slot),
    /// Writes entries to a segment's index file. Losing these entries makes reads slower, but not wrong.
    PutIndex(Slot),
    List(Slot),
    Read(Slot),
    FileChanges(Slot, FileName),
    Recycle(RecycleStep),
    RemoveFolder(Slot),
    /// Makes the removal of the log's folder durable.
    SyncFolderRemoval(Slot),
    /// Removes a folder that belongs to no log.
    RemoveOrphan(PartitionId),
    SyncOrphan(PartitionId),
    /// Removes a file that compaction has replaced.
    RemoveObsolete(SegmentName),
    SyncFile(Slot, FileName),
    SyncFolder(Slot),
    /// Syncs a file of a log that is about to leave the shard, or with `None` its folder.
    SyncForHandoff(Slot, Option<FileName>),
    ReplaceCheckpoint,
    Recovery,
    Scrub,
    Rewrite,
    CountLinks,
    MeasureSpace,
}

/// The current step in recycling a deleted segment's file as a journal file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecycleStep {
    ReadHeader,
    Rename(FileNo),
    Remove,
}

#[derive(Debug)]
pub(super) struct DiskQueue {
    in_flight: Map<OpNo, StorageOp>,
    last_op: u64,
    ops: VecDeque<DiskOp>,
    adopted_reads: AdoptedReads,
    /// Follow-up disk reads that are ready to be issued. One read of a segment can take several disk reads if the
    /// segment is a hard-linked journal file.
    view_reads: VecDeque<DiskOp>,
    /// The read whose result comes next, and how many of its bytes the driver has checked.
    pub checked: Option<(OpNo, usize)>,
}

impl DiskQueue {
    pub fn new(config: &StorageConfig) -> Self {
        Self {
            in_flight: Map::default(),
            last_op: 0,
            ops: VecDeque::new(),
            adopted_reads: AdoptedReads::new(config.reader.read_bytes, config.reader.ahead_bytes_max / 4),
            view_reads: VecDeque::new(),
            checked: None,
        }
    }

    /// Returns how many operations have got a number.
    pub fn issued(&self) -> u64 {
        self.last_op
    }

    pub fn next_op(&mut self) -> OpNo {
        self.last_op += 1;
        assert!(self.last_op < OPS_FROM.0, "the numbers above are the journal's");
        OpNo(self.last_op)
    }

    pub fn issue(&mut self, what: StorageOp, purpose: DiskPurpose, op: impl FnOnce(OpNo) -> DiskOp) {
        let number = self.next_op().with_purpose(purpose);
        self.in_flight.insert(number, what);
        self.ops.push_back(op(number));
    }

    /// Queues an operation whose issuer recognizes the result itself.
    pub fn push(&mut self, op: DiskOp) {
        self.ops.push_back(op);
    }

    pub fn pop(&mut self) -> Option<DiskOp> {
        self.ops.pop_front()
    }

    /// Drops the operations that are not submitted yet.
    pub fn clear(&mut self) {
        self.ops.clear();
    }

    /// Returns the purpose of an operation that has ended, if it came from [`Self::issue`].
    pub fn complete(&mut self, op: OpNo) -> Option<StorageOp> {
        self.in_flight.remove(&op)
    }

    /// Whether files that compaction has replaced are being removed, of one partition or of any.
    pub fn is_removing_obsolete(&self, of: Option<PartitionId>) -> bool {
        let is_meant = |name: &SegmentName| of.is_none_or(|partition| name.partition == partition);
        self.in_flight.values().any(|what| matches!(what, StorageOp::RemoveObsolete(name) if is_meant(name)))
    }

    pub fn is_syncing_for_handoff(&self) -> bool {
        self.in_flight.values().any(|what| matches!(what, StorageOp::SyncForHandoff(..)))
    }

    /// Translates a read of a segment that is a hard link to a journal file, and so has the journal's format, into
    /// reads of that file. Other operations pass unchanged.
    pub fn translate(&mut self, op: DiskOp) -> AdoptedReadStep {
        if matches!(&op, DiskOp::Read { op, .. } if matches!(self.in_flight.get(op), Some(StorageOp::Recycle(_))))
        {
            return AdoptedReadStep::Disk(op);
        }
        self.adopted_reads.begin(op)
    }

    /// The counterpart of [`Self::translate`] for a result.
    pub fn translate_back(&mut self, event: DiskEvent, checked_len: usize, wall_ms: i64) -> AdoptedReadStep {
        self.adopted_reads.handle(event, checked_len, wall_ms)
    }

    pub fn push_view_read(&mut self, op: DiskOp) {
        self.view_reads.push_back(op);
    }

    pub fn pop_view_read(&mut self) -> Option<DiskOp> {
        self.view_reads.pop_front()
    }

    /// Forgets where the batches of an adopted segment lie in its file.
    pub fn forget_view(&mut self, name: SegmentName) {
        self.adopted_reads.forget(name);
    }
}
