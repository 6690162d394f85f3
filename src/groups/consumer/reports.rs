//! Tracks the partitions that are assigned to a member but that its heartbeats have not yet reported as owned.
//!
//! This module does no I/O. A client reports a new partition only after the application has accepted the assignment.
//! Until then the client may repeat an older report. That report lacks the partition, as if the client had released the
//! partition. To avoid this confusion, the coordinator revokes a partition only after the member has reported it.
//!
//! The coordinator waits for one rebalance timeout at most. It does not wait for a member that has sent no report since
//! it joined or since the coordinator took over, because that member may never send one.

use std::collections::BTreeSet;

use highwater_metadata::groups::consumer::{Assigned, Partitions};
use highwater_shards::ids::TopicId;
use highwater_shards::time::Instant;

#[derive(Debug, Default)]
pub struct Reports {
    /// The assigned partitions that no heartbeat has yet reported as owned. `None` until the member first sends a list
    /// of owned partitions.
    unreported: Option<BTreeSet<(TopicId, u32)>>,
    /// When the coordinator stops waiting for the member to report its partitions as owned.
    wait_until: Option<Instant>,
}

fn lists(partitions: &Partitions, (topic, partition): &(TopicId, u32)) -> bool {
    partitions.get(topic).is_some_and(|all| all.contains(partition))
}

/// Iterates over the assigned partitions.
pub fn each(assigned: &Assigned) -> impl Iterator<Item = (TopicId, u32)> + '_ {
    assigned.iter().flat_map(|(&topic, all)| all.keys().map(move |&partition| (topic, partition)))
}

impl Reports {
    /// Records the partitions that a heartbeat lists as owned.
    pub fn on_report(&mut self, assigned: &Assigned, owned: &Partitions) {
        let unreported = self.unreported.get_or_insert_with(|| each(assigned).collect());
        unreported.retain(|partition| !lists(owned, partition));
    }

    /// Records a change of the member's assignment from `old` to `new`.
    pub fn on_assignment(&mut self, old: &Assigned, new: &Assigned) {
        let Some(unreported) = &mut self.unreported else { return };
        let is_new = |(topic, partition): &_| !old.get(topic).is_some_and(|all| all.contains_key(partition));
        *unreported =
            each(new).filter(|partition| is_new(partition) || unreported.contains(partition)).collect();
    }

    /// Whether the member's reports show that it may have missed its current assignment. The coordinator then sends the
    /// assignment again, because librdkafka does not ask for it after a heartbeat has timed out.
    pub fn is_behind(&self, revoking: &Partitions) -> bool {
        self.unreported.as_ref().is_some_and(|unreported| !unreported.is_empty() || !revoking.is_empty())
    }

    /// Whether revoking the partitions in `revoking` must wait, because the member has not yet reported them as owned.
    /// If this call starts the wait, the wait ends at `deadline`.
    ///
    /// Only topics for which `is_subscribed` is true count. A client does not look up other topics, so it may never
    /// report their partitions.
    pub fn must_wait(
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
