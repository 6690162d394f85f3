//! Holds the high watermark for a follower that cannot reach it while it moves (rule R77). This module is pure.
//!
//! A far follower's acknowledgements are a round trip old. If nearer replicas commit something in each round trip, it
//! never meets rule R7, however well it keeps up.

use std::time::Duration;

use super::InSync;
use crate::ids::NodeId;
use crate::time::Instant;

/// For so long a follower may try without a hold. A near one needs less, and so delays no commit.
const UNAIDED_FOR: Duration = Duration::from_secs(1);
/// The longest hold. It normally ends after one round trip.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// The time between a follower's first and second hold. It doubles with each further one, at most `DOUBLINGS_MAX` times.
const HOLD_INTERVAL: Duration = Duration::from_secs(10);
const DOUBLINGS_MAX: u8 = 3;

/// The follower for which the high watermark stands still.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryHold {
    node: NodeId,
    until: Instant,
}

/// The holds of one follower since it was last in the ISR.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HoldBackoff {
    next: Option<Instant>,
    doublings: u8,
}

// The standalone replication manager of another crate holds too.
#[doc(hidden)]
impl InSync {
    /// Begins a hold for `node` if one is due and can succeed, and returns whether it did. Call it when nothing but the
    /// link keeps the follower from the high watermark.
    pub fn hold_for(&mut self, now: Instant, node: NodeId) -> bool {
        let may_propose = self.isr_proposal.is_none() && self.wait_until <= now && self.hold.is_none();
        let Some(replica) = self.get_mut(node).filter(|r| !r.counts()) else { return false };
        let is_close = replica.caught_up.is_some_and(|at| now - at <= HOLD_MAX);
        let HoldBackoff { next, doublings } = &mut replica.holds;
        let begins =
            *next.get_or_insert(now + UNAIDED_FOR) <= now && may_propose && replica.is_ready && is_close;
        if begins {
            *next = Some(now + HOLD_INTERVAL * (1 << *doublings));
            *doublings = DOUBLINGS_MAX.min(*doublings + 1);
            self.hold = Some(EntryHold { node, until: now + HOLD_MAX });
        }
        begins
    }

    /// Returns the follower for which the high watermark must stand still.
    pub fn held_for(&self) -> Option<NodeId> {
        self.hold.map(|hold| hold.node)
    }

    /// Ends the hold if its follower is proposed, may no longer enter, or takes too long. Returns that follower.
    pub fn end_hold(&mut self, now: Instant) -> Option<NodeId> {
        let is_awaited = |node| self.replicas.iter().any(|r| r.node == node && r.is_ready && !r.counts());
        self.hold.take_if(|hold| hold.until <= now || !is_awaited(hold.node)).map(|hold| hold.node)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Ends, EntryThreshold, NodeStatus};
    use super::*;
    use crate::ids::{Offset, PartitionEpoch, RegistrationEpoch};
    use crate::mail::Durability;

    #[test]
    fn holds_grow_rare_for_a_follower_that_receives_all_and_flushes_nothing() {
        let (leader, follower, epoch) = (NodeId(1), NodeId(2), RegistrationEpoch(1));
        let mut in_sync = InSync::new(leader, Instant::ZERO, &[leader, follower], &[leader]);
        in_sync.on_subscribed(follower, epoch, Offset::ZERO);
        let held = (1..300).filter(|&second| {
            let (now, log) = (Instant::ZERO + Duration::from_secs(second), Offset(second));
            in_sync.on_local(now, Ends { log, flushed: log });
            in_sync.on_progress(now, follower, epoch, Ends { log, flushed: Offset::ZERO }, Offset::ZERO);
            let threshold = EntryThreshold {
                high_watermark: log,
                epoch_start: Offset::ZERO,
                log_end: log,
                durability: Durability::Fsync,
            };
            let status = |_| Some(NodeStatus { epoch, eligible: true });
            assert!(in_sync.propose_isr(now, PartitionEpoch(1), None, threshold, status).is_none());
            in_sync.end_hold(now);
            in_sync.hold_for(now, follower);
            in_sync.held_for().is_some()
        });
        assert_eq!(Vec::from_iter(held), [2, 12, 32, 72, 152, 232]);
    }
}
