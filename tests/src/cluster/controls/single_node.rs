//! The faults of a single node's metadata. In a larger cluster, the faults between the nodes change the leaders.

use highwater::metadata::command::{Command, Entry};
use highwater_shards::ids::{Revision, ShardId, TopicId};
use highwater_shards::mail::FromControl;

use super::ControlPlanes;
use crate::cluster::node_id;
use crate::cluster::plane::ClusterCx;

/// Maximum number of topics in a run that creates and deletes topics at random.
const TOPICS_MAX: usize = 6;

impl ControlPlanes {
    /// Creates or deletes a topic while clients use it. One topic always stays.
    pub(super) fn create_or_delete(&mut self, cx: &mut ClusterCx<'_>) {
        let mut topics: Vec<_> = self.committed_assignments.keys().map(|id| id.topic).collect();
        topics.dedup();
        if topics.len() >= TOPICS_MAX || (topics.len() > 1 && cx.rng.flip()) {
            let commands = vec![Command::DeleteTopics(vec![*cx.rng.pick(&topics)])];
            self.append(Entry { commands }, None, cx);
        } else if !topics.is_empty() {
            let id = TopicId(self.topic_last.0 + 1);
            self.create_topic(id, format!("t{}", id.0), &[node_id(0)], cx);
        }
    }

    /// Fences the node. Unless the same entry unfences it, the node has to ask for that.
    pub(super) fn fence(&mut self, unfences: bool, cx: &mut ClusterCx<'_>) {
        let node = node_id(0);
        let Some(info) = self.oracle.newest().nodes.get(&node).filter(|info| info.is_active()) else {
            return;
        };
        let mut commands = vec![Command::FenceNode { node, epoch: info.epoch }];
        commands.extend(unfences.then_some(Command::UnfenceNode { node, epoch: info.epoch }));
        self.append(Entry { commands }, None, cx);
    }

    /// Sends each shard a delta that is not newer than its metadata, which the shard must ignore.
    /// The delta unassigns all partitions, so a shard that applies it loses them.
    pub(super) fn repeat_old_delta(&self, cx: &mut ClusterCx<'_>) {
        let member = &self.members[0];
        if !member.host.ready || member.host.stopping {
            return;
        }
        for shard in (0..cx.config.shards[0]).map(ShardId) {
            let latest = member.shard_views.revision(shard);
            let revision = if cx.rng.flip() { latest } else { Revision(cx.rng.below(latest.0) + 1) };
            let unassign = self.committed_assignments.keys().copied().collect();
            let delta =
                FromControl::Delta { revision, view: Default::default(), assign: Vec::new(), unassign };
            cx.out.push((0, shard, delta));
        }
    }
}
