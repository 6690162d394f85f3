//! The work that waits for each background job. A job that changes a log adds to the agenda instead of calling the
//! jobs that the change concerns. Adding never issues a disk operation.

use super::checkpoint_requests::CheckpointRequests;
use super::compaction_schedule::CompactionSchedule;
use super::core::StorageCore;
use super::evacuation::Evacuator;
use super::moves::MoveScheduler;
use super::obsolete::{ObsoleteSegment, ObsoleteSegments};
use super::retention::RetentionSchedule;
use super::rolls::RollSchedule;
use super::sleeper::Sleeper;
use crate::log::Slot;

#[derive(Debug, Default)]
pub(super) struct Agenda {
    pub moves: MoveScheduler,
    pub retention: Sleeper<RetentionSchedule>,
    pub rolls: Sleeper<RollSchedule>,
    pub compactions: Sleeper<CompactionSchedule>,
    pub checkpoint: CheckpointRequests,
    pub obsolete: ObsoleteSegments,
    pub evacuator: Evacuator,
}

impl Agenda {
    /// Queues the log again if there is more work to do on its files.
    pub fn requeue_if_pending(&mut self, core: &mut StorageCore, slot: Slot) {
        self.moves.rekey(core, slot);
        self.rolls.schedule(core, slot);
        self.moves.queue_if_due(core, slot);
    }

    /// Has the next checkpoint come soon, and compaction look at the log again. Call this when a log becomes damaged or
    /// whole.
    pub fn on_replica_changed(&mut self, core: &StorageCore, slot: Slot) {
        self.checkpoint.want();
        self.compactions.check_soon(core, slot);
    }

    /// Schedules the upkeep of a log that has arrived from another shard, or that stays after all.
    pub fn take_up(&mut self, core: &mut StorageCore, slot: Slot, obsolete: Vec<ObsoleteSegment>) {
        obsolete.into_iter().for_each(|old| self.obsolete.add(core.now, old.name, old.end));
        self.retention.schedule(core, slot);
        self.rolls.schedule(core, slot);
        self.retention.check_soon(slot);
        self.evacuator.on_log(core, slot);
        self.compactions.check_soon(core, slot);
    }

    /// Removes a log that is dropped or leaves the shard from the timers of retention, rolls and compaction.
    pub fn forget(&mut self, core: &mut StorageCore, slot: Slot) {
        self.retention.forget(core, slot);
        self.rolls.forget(core, slot);
        self.compactions.on_dropped(slot);
    }
}
