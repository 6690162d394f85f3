//! Tracks which assigned partitions a group member has not yet confirmed. A member confirms a partition by listing it
//! as owned in a heartbeat. This module does no I/O.
//!
//! The tracking prevents this race:
//!
//! 1. The coordinator assigns partition P to a member, and soon afterwards revokes P.
//! 2. The application has not accepted the assignment yet, so the client's heartbeat still omits P.
//! 3. The coordinator wrongly concludes that the client has released P.
//!
//! The coordinator therefore delays revoking P until the member has confirmed P, for at most one rebalance timeout.
//!
//! Some members never list their partitions. The delay therefore applies only to members that have sent a list to this
//! coordinator since joining.

use highwater_metadata::groups::consumer::{Assigned, Partitions};
use highwater_shards::ids::TopicId;
use highwater_shards::time::Instant;

#[derive(Debug, Default)]
pub struct UnreportedPartitions {
    /// The assigned partitions that no heartbeat has yet reported as owned, in ascending order. `None` until the member
    /// first sends a list of owned partitions.
    unreported: Option<Vec<(TopicId, u32)>>,
    /// The deadline for the member to confirm its assigned partitions in a heartbeat. Revocation is delayed until then
    /// at most.
    wait_until: Option<Instant>,
}

fn lists(partitions: &Partitions, (topic, partition): &(TopicId, u32)) -> bool {
    partitions.get(topic).is_some_and(|all| all.contains(partition))
}

/// Iterates over the assigned partitions in ascending order.
pub fn each(assigned: &Assigned) -> impl Iterator<Item = (TopicId, u32)> + '_ {
    assigned.iter().flat_map(|(&topic, all)| all.keys().map(move |&partition| (topic, partition)))
}

impl UnreportedPartitions {
    /// Records the partitions that a heartbeat lists as owned.
    pub fn on_report(&mut self, assigned: &Assigned, owned: &Partitions) {
        let unreported = self.unreported.get_or_insert_with(|| each(assigned).collect());
        unreported.retain(|partition| !lists(owned, partition));
        unreported.shrink_to_fit();
    }

    /// Records a change of the member's assignment from `old` to `new`.
    pub fn on_assignment(&mut self, old: &Assigned, new: &Assigned) {
        let Some(unreported) = &mut self.unreported else { return };
        let is_new = |(topic, partition): &_| !old.get(topic).is_some_and(|all| all.contains_key(partition));
        let was_unreported = |partition: &_| unreported.binary_search(partition).is_ok();
        *unreported = each(new).filter(|partition| is_new(partition) || was_unreported(partition)).collect();
    }

    /// Whether the member's heartbeats suggest that it has missed its current assignment. The coordinator must then
    /// resend the assignment, because librdkafka does not ask again after a heartbeat times out.
    ///
    /// `revoking` holds the partitions that the member has yet to release.
    pub fn is_behind(&self, revoking: &Partitions) -> bool {
        self.unreported.as_ref().is_some_and(|unreported| !unreported.is_empty() || !revoking.is_empty())
    }

    /// Whether to delay revoking partitions, because the member has not yet confirmed receiving them. Until it
    /// confirms, a heartbeat that omits a partition could be mistaken for its release.
    ///
    /// - `deadline` limits the delay, if this call starts one.
    /// - `is_subscribed` selects the topics to wait for. A client may never confirm partitions of a topic that it does
    ///   not subscribe to.
    pub fn must_delay_revocation(
        &mut self,
        now: Instant,
        deadline: Instant,
        revoking: &Partitions,
        mut is_subscribed: impl FnMut(TopicId) -> bool,
    ) -> bool {
        let mut unreported = self.unreported.iter().flatten();
        let is_awaited = unreported.any(|partition| lists(revoking, partition) && is_subscribed(partition.0));
        let until = self.wait_until.unwrap_or(deadline);
        self.wait_until = (is_awaited && now < until).then_some(until);
        self.wait_until.is_some()
    }
}
