//! Removes the folders of deleted logs, and remembers those logs for as long as the journal may name them.

use std::collections::{BTreeMap, VecDeque};

use super::{Storage, StorageOp};
use crate::ids::PartitionId;
use crate::log::disk::{DiskError, DiskOp};
use crate::log::{Lsn, Slot};

#[derive(Default, Debug)]
pub(super) struct LogRemovals {
    /// Partitions whose folder is being removed.
    pub removing: BTreeMap<PartitionId, FolderRemoval>,
    /// Tombstones: for each dropped partition, the position of its last journal entry. A tombstone is kept as long as
    /// the journal may hold entries of the dropped log.
    pub tombstones: BTreeMap<PartitionId, Lsn>,
    /// Deleted logs whose deletion is not yet recorded in the journal. Each log waits for the journal to accept its
    /// `Note::Dropped` entry.
    pub unjournaled_drops: VecDeque<Slot>,
}

/// The deleted logs of one partition whose files still have to be removed.
///
/// There can be several, because a partition can be recreated and deleted again before the first removal finishes. The
/// logs share one folder path, so they are processed in order.
#[derive(Default, Debug)]
pub(super) struct FolderRemoval {
    /// The deleted logs in removal order, oldest first. A partition that was recreated and deleted again has several.
    /// `None` stands for a folder left over from an earlier run.
    pub logs: VecDeque<Option<Slot>>,
    /// The partition's new log, if the partition was recreated. The new log writes no files until the old folders are
    /// removed.
    pub waits: Option<Slot>,
}

impl Storage {
    pub(super) fn on_folder_removed(&mut self, slot: Slot, result: Result<(), DiskError>) {
        let partition = self.log(slot).expect("a log with work is kept").partition;
        if let Err(error) = result {
            tracing::warn!(
                %partition, %error,
                "cannot remove the folder of a deleted partition; leaving it on the disk"
            );
        }
        self.issue(StorageOp::SyncFolderRemoval(slot), |op| DiskOp::SyncFolder { op, partition });
    }

    /// Completes the deletion of a log by freeing its in-memory state.
    ///
    /// This happens even if the log's folder could not be removed, which carries a risk. If the checkpoint is later
    /// lost, recovery may restore the deleted log from that folder.
    pub(super) fn finish_deletion(&mut self, slot: Slot) {
        let _ = self.take_task(slot);
        if let Some(key) = self.log_mut(slot).and_then(|log| log.key.take()) {
            self.moves.waiting.remove(&(key, slot));
            self.moves.busy.remove(&(key, slot));
        }
        let log = self.logs[slot.0 as usize].take().expect("a log with work is kept");
        self.counts.segments -= log.segments.len() as u64;
        self.counts.segment_bytes -= log.segment_bytes;
        self.counts.segments_deleted += log.segments.len() as u64;
        self.folder_removed(log.partition);
    }

    /// Handles the completed removal of a deleted log's folder.
    ///
    /// A recreated partition uses the same folder, so its logs take turns. This call resumes the next deleted log, or
    /// the live log if no deleted log remains.
    pub(super) fn folder_removed(&mut self, partition: PartitionId) {
        let Some(removing) = self.removals.removing.get_mut(&partition) else { return };
        removing.logs.pop_front();
        let next = match removing.logs.front() {
            Some(&next) => next,
            None => self.removals.removing.remove(&partition).and_then(|removing| removing.waits),
        };
        if let Some(slot) = next {
            self.resume_work(slot);
        }
    }
}
