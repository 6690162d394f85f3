//! A new leader's log has to continue the partition's history in the bucket (rule R55), or at a mirror's source (rule R73).

use super::JOURNAL_RETRY;
use super::core::ReplicationCore;
use super::log_lines::LogLineKind;
use super::relinquish::{cut, ensure_marked_suspect, reset_log};
use super::repair::Repairs;
use super::timer::ReplicationTimer;
use crate::ids::{LeaderEpoch, Map};
use crate::log::Slot;
use crate::mail::Assignment;
use crate::shard::replicas::ReplicaCore;

/// The elected replicas whose logs could not be restarted at once.
#[derive(Debug, Default)]
pub(super) struct HistoryWaits {
    /// The assignments that wait for [`ReplicationTimer::Continue`].
    assignments: Map<Slot, Assignment>,
}

impl HistoryWaits {
    pub fn begin(&mut self, core: &mut ReplicationCore, slot: Slot, assignment: Assignment) {
        let before = self.assignments.insert(slot, assignment);
        assert!(before.is_none(), "each change of role ends the wait");
        core.timers.set(ReplicationTimer::Continue(slot), core.now + JOURNAL_RETRY);
    }

    pub fn end(&mut self, slot: Slot) -> Option<Assignment> {
        self.assignments.remove(&slot)
    }

    pub fn is_waiting(&self, slot: Slot, epoch: LeaderEpoch) -> bool {
        self.assignments.get(&slot).is_some_and(|won| won.leader_epoch == epoch)
    }
}

/// Makes the log of a new leader in `epoch` continue the partition's history (rule R55). Returns `false` if it must try
/// again.
pub(super) fn continue_history(
    core: &mut ReplicationCore,
    repairs: &mut Repairs,
    replicas: &mut ReplicaCore,
    slot: Slot,
    epoch: LeaderEpoch,
) -> bool {
    let partition = &replicas.partitions[slot];
    let Some(end) = partition.history_end_if_apart() else { return true };
    let (id, log) = (partition.id, partition.log_start()..partition.log_end());
    let reason = if partition.tiered.is_some() {
        "the records in the bucket end"
    } else {
        "the mirror's source begins"
    };
    let is_emptied = log.end <= end
        || (ensure_marked_suspect(core, replicas, slot)
            && repairs.may_truncate(core, replicas, slot, end, epoch)
            && cut(core, replicas, slot, log.start));
    if !is_emptied || !reset_log(core, replicas, slot, end) {
        return false;
    }
    core.log_event(
        LogLineKind::Emptied,
        format_args!(
            "{}: restarting the log at {end}, where {reason}; it ended at {}",
            replicas.named(id),
            log.end
        ),
    );
    true
}
