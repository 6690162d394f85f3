//! Chooses voters that survive the loss of any one zone, where replacing dead voters would not.
//!
//! This module is pure. A zone that is down keeps its votes, because it may be back when the next one fails. A dead
//! learner never gets a vote: it lacks the log, so its vote would only raise the majority.

use std::collections::BTreeSet;

use highwater_shards::ids::NodeId;

use super::{HEARD_WITHIN, Node, View};

/// The fewest voters of which no zone has half.
const SPREAD_MIN: usize = 3;

impl View {
    /// Returns `healed` unless one zone has half of its votes and other voters with a live majority avoid that.
    pub(super) fn spread_over_zones(&self, healed: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        if healed.iter().all(|id| 2 * self.votes_in_zone_of(*id, &healed) < healed.len()) {
            return healed;
        }
        // Voters that cannot commit now would hold up a removal.
        let is_removal = self.voters().iter().any(|id| self.leaving.contains(id));
        let is_heard = |id: &&NodeId| self.nodes[*id].silent < HEARD_WITHIN;
        let can_commit = |voters: &BTreeSet<NodeId>| match is_removal {
            true => 2 * voters.iter().filter(is_heard).count() > voters.len(),
            false => self.has_majority(voters),
        };
        let fewest = if self.voters.is_some() { healed.len().max(SPREAD_MIN) } else { SPREAD_MIN };
        let counts = (fewest..=self.goal().min(self.nodes.len())).rev().filter(|count| count % 2 == 1);
        counts.filter_map(|count| self.spread_voters(count)).find(can_commit).unwrap_or(healed)
    }

    /// Returns `count` voters of which no zone has a majority, and as many of them alive as possible.
    fn spread_voters(&self, count: usize) -> Option<BTreeSet<NodeId>> {
        let mut voters = BTreeSet::new();
        while voters.len() < count {
            let is_eligible = |(id, node): &(&NodeId, &Node)| {
                (node.votes || node.can_be_promoted())
                    && !voters.contains(*id)
                    && self.votes_in_zone_of(**id, &voters) < count / 2
            };
            let rank = |(id, node): &(&NodeId, &Node)| (!node.is_alive(), self.rank(**id, &voters));
            let (id, _) = self.staying().filter(is_eligible).min_by_key(rank)?;
            voters.insert(*id);
        }
        Some(voters)
    }

    /// Orders the candidates for the next vote, which goes to the zone that has the fewest. Among equals, a node that
    /// has a vote keeps it.
    pub(super) fn rank(&self, id: NodeId, chosen: &BTreeSet<NodeId>) -> impl Ord + use<> {
        let node = &self.nodes[&id];
        (self.votes_in_zone_of(id, chosen), id != self.leader, !node.votes, node.silent >= HEARD_WITHIN, id)
    }

    fn votes_in_zone_of(&self, id: NodeId, voters: &BTreeSet<NodeId>) -> usize {
        let zone = |id: NodeId| self.nodes[&id].rack.as_ref().ok_or(id);
        voters.iter().filter(|voter| zone(**voter) == zone(id)).count()
    }
}
