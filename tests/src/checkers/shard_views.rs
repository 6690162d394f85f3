//! Checks what a control plane tells its shards (invariant I7). Revisions only increase, a shard hears of a node before
//! that node is in an ISR, and in the end the shards own what the metadata assigns to their node.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater::metadata::image::Image;
use highwater::metadata::request::Reply;
use highwater_shards::ids::{NodeId, PartitionEpoch, PartitionId, Revision, ShardId};
use highwater_shards::mail::FromControl;

use super::revisions::NAME;
use super::{CheckResult, broken};

/// The checker of one incarnation of a node.
#[derive(Debug, Default)]
pub struct ShardViewChecker {
    shards: BTreeMap<ShardId, ShardView>,
}

#[derive(Debug, Default)]
struct ShardView {
    revision: Revision,
    nodes: Vec<NodeId>,
    /// The leader and the version of each assignment.
    owned: BTreeMap<PartitionId, (Option<NodeId>, PartitionEpoch)>,
}

impl ShardViewChecker {
    pub fn on_told(
        &mut self,
        node: NodeId,
        shard: ShardId,
        message: &FromControl<Arc<Image>, Reply>,
    ) -> CheckResult {
        let known = self.shards.entry(shard).or_default();
        let wrong = |what: String| Err(broken(NAME, format!("shard {shard} of node {node} {what}")));
        match message {
            FromControl::Nodes(nodes) => known.nodes = nodes.iter().map(|peer| peer.node).collect(),
            FromControl::Delta { revision, view, assign, unassign } => {
                if *revision <= known.revision || view.revision != *revision {
                    return wrong(format!("is told {revision} after {}", known.revision));
                }
                let mut in_sync = assign.iter().flat_map(|it| &it.isr);
                if let Some(unknown) = in_sync.find(|member| !known.nodes.contains(member)) {
                    return wrong(format!("has not heard of node {unknown}, which is in sync"));
                }
                known.revision = *revision;
                known.owned.extend(assign.iter().map(|it| (it.partition, (it.leader, it.partition_epoch))));
                for partition in unassign {
                    known.owned.remove(partition);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the latest revision that the shard was told.
    pub fn revision(&self, shard: ShardId) -> Revision {
        self.shards.get(&shard).map(|known| known.revision).unwrap_or_default()
    }

    /// Describes how the shards differ from the node's `image`, if they do. Does not follow handoffs.
    pub fn why_outdated(&self, node: NodeId, image: &Image) -> Option<String> {
        for (&shard, known) in &self.shards {
            for (&partition, &told) in &known.owned {
                let state = image.partition(partition).map(|state| (state.leader, state.partition_epoch));
                if image.local_shard(partition) != Some(shard) || state != Some(told) {
                    return Some(format!("shard {shard} of node {node} has an old view of {partition}"));
                }
            }
        }
        let owned: usize = self.shards.values().map(|known| known.owned.len()).sum();
        let partitions = image.topics().flat_map(|topic| topic.partitions.iter());
        let expected = partitions.filter(|state| state.replicas.contains(&node)).count();
        (owned != expected).then(|| format!("the shards of node {node} own {owned} partitions of {expected}"))
    }
}
