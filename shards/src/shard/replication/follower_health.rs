//! What a leader knows of its followers' disks and logs, besides their progress.

use super::leading::Leading;
use super::stalls::DiskStalls;
use crate::ids::NodeId;
use crate::log::Slot;
use crate::time::Instant;

#[derive(Clone, Copy)]
pub(super) struct FollowerHealth<'a> {
    leading: &'a Leading,
    stalls: &'a DiskStalls,
}

impl<'a> FollowerHealth<'a> {
    pub fn new(leading: &'a Leading, stalls: &'a DiskStalls) -> Self {
        Self { leading, stalls }
    }

    pub fn may_enter_isr(self, now: Instant, slot: Slot, node: NodeId) -> bool {
        // A follower that does not know its producers and transactions could not lead.
        let lacks_producer_state =
            self.leading.log_infos(slot).any(|(of, log)| of.node == node && log.lacks_producer_state);
        self.leading.is_subscribed(slot, node) && !lacks_producer_state && !self.stalls.is_stalled(now, node)
    }

    pub fn should_leave_isr(self, now: Instant, node: NodeId) -> bool {
        self.stalls.should_evict(now, node)
    }

    /// Whether the follower would pass a lead straight back.
    pub fn is_sick(self, now: Instant, slot: Slot, node: NodeId) -> bool {
        self.stalls.is_stalled(now, node)
            || self.leading.log_infos(slot).any(|(of, log)| of.node == node && !log.is_whole())
    }
}
