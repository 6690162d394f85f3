//! Removes the folders of deleted logs, and remembers those logs for as long as the journal may name them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::agenda::Agenda;
use super::core::StorageCore;
use super::disk_queue::StorageOp;
use super::log::PartitionLog;
use super::task::LogTask;
use crate::ids::{Map, PartitionId};
use crate::log::checkpoint::ReplayStart;
use crate::log::disk::{DiskError, DiskEvent, DiskOp};
use crate::log::{Lsn, Slot};
use crate::marks::{self, RareBranch};

#[derive(Default, Debug)]
pub(super) struct LogRemovals {
    /// Partitions whose folder is being removed.
    removing: Map<PartitionId, FolderRemoval>,
    /// Tombstones: for each dropped partition, the position of its last journal entry. A tombstone is kept as long as
    /// the journal may hold entries of the dropped log.
    tombstones: BTreeMap<PartitionId, Lsn>,
    /// The tombstones that stand for a log which has gone to another shard, and whose folder must stay.
    departed: BTreeSet<PartitionId>,
    /// Deleted logs whose deletion is not yet recorded in the journal. Each log waits for the journal to accept its
    /// `Note::Dropped` entry.
    unjournaled_drops: VecDeque<Slot>,
}

/// The deleted logs of one partition whose files still have to be removed.
///
/// There can be several, because a partition can be recreated and deleted again before the first removal finishes. The
/// logs share one folder path, so they are processed in order.
#[derive(Default, Debug)]
struct FolderRemoval {
    /// The deleted logs in removal order, oldest first. A partition that was recreated and deleted again has several.
    /// `None` stands for a folder left over from an earlier run.
    logs: VecDeque<Option<Slot>>,
    /// The partition's new log, if the partition was recreated. The new log writes no files until the old folders are
    /// removed.
    waits: Option<Slot>,
}

impl LogRemovals {
    pub fn is_removing(&self, partition: PartitionId) -> bool {
        self.removing.contains_key(&partition)
    }

    pub fn is_idle(&self) -> bool {
        self.removing.is_empty()
    }

    pub fn tombstone(&self, partition: PartitionId) -> Option<Lsn> {
        self.tombstones.get(&partition).copied()
    }

    pub fn tombstones(&self) -> impl Iterator<Item = (PartitionId, Lsn)> {
        self.tombstones.iter().map(|(&partition, &lsn)| (partition, lsn))
    }

    pub fn has_departed(&self, partition: PartitionId) -> bool {
        self.departed.contains(&partition)
    }

    pub fn has_departures(&self) -> bool {
        !self.departed.is_empty()
    }

    /// Returns the dropped logs whose notes the journal does not hold yet, oldest first.
    pub fn unjournaled_drops(&self) -> &VecDeque<Slot> {
        &self.unjournaled_drops
    }

    /// Drops a log for which the journal has no room now. From now on the log cannot be read or appended to.
    pub fn drop_later(&mut self, core: &mut StorageCore, slot: Slot) {
        core.logs.hide(slot);
        self.unjournaled_drops.push_back(slot);
    }

    /// Notes that the first of [`Self::unjournaled_drops`] waits no longer.
    pub fn on_drop_journaled(&mut self, slot: Slot) {
        let first = self.unjournaled_drops.pop_front();
        assert_eq!(first, Some(slot), "drops are written in order");
    }

    /// Makes recovery skip the partition's entries up to `lsn`.
    pub fn set_tombstone(&mut self, partition: PartitionId, lsn: Lsn) {
        self.tombstones.insert(partition, lsn);
    }

    /// Notes that the journal drops the partition at `lsn`. `slot` is its log, if it has one whose folder must go.
    pub fn on_dropped(&mut self, partition: PartitionId, lsn: Lsn, slot: Option<Slot>) {
        self.tombstones.insert(partition, lsn);
        self.departed.remove(&partition);
        if slot.is_some() {
            self.removing.entry(partition).or_default().logs.push_back(slot);
        }
    }

    /// Makes recovery skip the partition's entries up to `lsn`, and leave its folder alone.
    pub fn depart(&mut self, partition: PartitionId, lsn: Lsn) {
        let tombstone = self.tombstones.entry(partition).or_default();
        *tombstone = lsn.max(*tombstone);
        self.departed.insert(partition);
    }

    pub fn on_arrived(&mut self, partition: PartitionId) {
        self.departed.remove(&partition);
    }

    /// Forgets the tombstones that a recovery from `resume` does not need.
    pub fn on_checkpoint(&mut self, resume: ReplayStart) {
        let (ReplayStart::From { sequence: first_chunk, .. }
        | ReplayStart::Clean { sequence: first_chunk, .. }) = resume;
        // The next checkpoint may resume at the start of this file. No entry there says that a log has departed.
        let may_go_back = matches!(resume, ReplayStart::Clean { .. });
        self.tombstones.retain(|partition, lsn| {
            lsn.chunk >= first_chunk
                || self.removing.contains_key(partition)
                || (may_go_back && self.departed.contains(partition))
        });
        self.departed.retain(|partition| self.tombstones.contains_key(partition));
    }

    /// Forgets the tombstones of a checkpoint that recovery cannot use.
    pub fn clear_tombstones(&mut self) {
        self.tombstones.clear();
        self.departed.clear();
    }

    /// Lowers all tombstones to `last`, where a damaged journal now ends.
    pub fn clamp_tombstones(&mut self, last: Lsn) {
        for lsn in self.tombstones.values_mut() {
            *lsn = (*lsn).min(last);
        }
    }

    /// Whether the log is the next of its partition to have the folder removed.
    pub fn is_next(&self, partition: PartitionId, slot: Slot) -> bool {
        let removing = self.removing.get(&partition).expect("a dropped log is to be removed");
        removing.logs.front() == Some(&Some(slot))
    }

    /// Returns whether a new log must wait for the removal of its partition's old folder. If so, it is resumed then.
    pub fn delays(&mut self, partition: PartitionId, slot: Slot) -> bool {
        let Some(removing) = self.removing.get_mut(&partition) else { return false };
        removing.waits = Some(slot);
        true
    }

    pub fn remove_folder(&self, core: &mut StorageCore, agenda: &mut Agenda, slot: Slot) {
        let partition = core.logs.get(slot).expect("the caller found it").partition;
        assert!(self.is_next(partition, slot), "the logs of a partition are removed in order");
        agenda.moves.set_task(core, slot, LogTask::RemoveFolder);
        core.issue(StorageOp::RemoveFolder(slot), |op| DiskOp::RemoveFolder { op, partition });
    }

    /// Removes the folders that deleted partitions may have left in an earlier run. The journal lacks the notes of
    /// `pending_drops`.
    pub fn remove_orphans(&mut self, core: &mut StorageCore, pending_drops: &BTreeSet<PartitionId>) {
        let orphans: Vec<PartitionId> = self
            .tombstones
            .keys()
            .copied()
            .filter(|partition| self.is_orphan_folder(core, partition))
            .collect();
        for partition in orphans {
            if pending_drops.contains(&partition) {
                self.drop_again(core, partition);
                continue;
            }
            self.removing.entry(partition).or_default().logs.push_back(None);
            core.issue(StorageOp::RemoveOrphan(partition), |op| DiskOp::RemoveFolder { op, partition });
        }
    }

    /// Whether a deleted partition's folder, if any, is orphaned. A folder is not orphaned if a new log or another shard
    /// uses it, or if its removal is already pending.
    fn is_orphan_folder(&self, core: &StorageCore, partition: &PartitionId) -> bool {
        core.logs.slot(*partition).is_none()
            && !self.removing.contains_key(partition)
            && !self.departed.contains(partition)
    }

    /// Queues a `Note::Dropped` entry for a deletion that the checkpoint records but the replay did not find. This
    /// can happen if the journal was full when the partition was deleted.
    ///
    /// The entry precedes all other appends, and the folder is removed once the entry is durable. Without the entry,
    /// losing the checkpoint would revive the deleted log and mix it with a recreated partition.
    fn drop_again(&mut self, core: &mut StorageCore, partition: PartitionId) {
        marks::reach(RareBranch::DropRepeated);
        let gone = self.tombstone(partition).unwrap_or(Lsn::ZERO);
        let slot = core.logs.add(PartitionLog::new(partition, gone));
        self.drop_later(core, slot);
    }

    pub fn handle(&mut self, core: &mut StorageCore, agenda: &mut Agenda, what: StorageOp, event: DiskEvent) {
        match (what, event) {
            (StorageOp::RemoveFolder(slot), DiskEvent::Done { result, .. }) => {
                on_folder_removed(core, slot, result)
            }
            (StorageOp::SyncFolderRemoval(slot), DiskEvent::Synced { .. }) => {
                self.finish_deletion(core, agenda, slot)
            }
            (StorageOp::RemoveOrphan(partition), event) => {
                core.log_failure(&event, "cannot remove a folder that belongs to no log");
                core.issue(StorageOp::SyncOrphan(partition), |op| DiskOp::SyncFolder { op, partition });
            }
            (StorageOp::SyncOrphan(partition), _) => self.folder_removed(core, agenda, partition),
            (what, event) => unreachable!("{event:?} answers no operation of {what:?}"),
        }
    }

    /// Completes the deletion of a log by freeing its in-memory state.
    ///
    /// This happens even if the log's folder could not be removed, which carries a risk. If the checkpoint is later
    /// lost, recovery may restore the deleted log from that folder.
    fn finish_deletion(&mut self, core: &mut StorageCore, agenda: &mut Agenda, slot: Slot) {
        let _ = agenda.moves.take_task(core, slot);
        let mut log = core.remove_log(slot);
        assert!(log.dropped.is_some(), "only a dropped log loses its folder");
        agenda.moves.unkey(&mut log, slot);
        core.counts.segments_deleted += log.segments.len() as u64;
        self.folder_removed(core, agenda, log.partition);
    }

    /// Handles the completed removal of a deleted log's folder.
    ///
    /// A recreated partition uses the same folder, so its logs take turns. This call resumes the next deleted log, or
    /// the live log if no deleted log remains.
    fn folder_removed(&mut self, core: &mut StorageCore, agenda: &mut Agenda, partition: PartitionId) {
        let Some(removing) = self.removing.get_mut(&partition) else { return };
        removing.logs.pop_front();
        let next = match removing.logs.front() {
            Some(&next) => next,
            None => self.removing.remove(&partition).and_then(|removing| removing.waits),
        };
        if let Some(slot) = next {
            agenda.moves.resume_work(core, slot);
        }
    }
}

fn on_folder_removed(core: &mut StorageCore, slot: Slot, result: Result<(), DiskError>) {
    let partition = core.logs.get(slot).expect("a log with work is kept").partition;
    if let Err(error) = result {
        tracing::warn!(
            %partition, %error,
            "cannot remove the folder of a deleted partition; leaving it on the disk"
        );
    }
    core.issue(StorageOp::SyncFolderRemoval(slot), |op| DiskOp::SyncFolder { op, partition });
}
