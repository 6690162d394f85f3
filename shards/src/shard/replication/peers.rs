//! What the control core has told this shard about the cluster's nodes.

use litemap::LiteMap;

use crate::ids::{NodeId, RegistrationEpoch};
use crate::mail::PeerNode;
use crate::partition::Partition;
use crate::partition::isr::NodeStatus;
use crate::repair::PeerCapabilities;

#[derive(Debug, Default)]
pub(super) struct Peers {
    nodes: LiteMap<NodeId, NodeStatus>,
    /// What each node can do. Empty if this shard takes no part in comparisons and repairs.
    capabilities: LiteMap<NodeId, PeerCapabilities>,
}

impl Peers {
    pub fn set_nodes(&mut self, nodes: &[PeerNode]) {
        self.nodes.clear();
        for peer in nodes {
            self.nodes.insert(peer.node, NodeStatus { epoch: peer.epoch, eligible: peer.eligible });
        }
    }

    pub fn set_capabilities(&mut self, peers: &[PeerCapabilities]) {
        self.capabilities.clear();
        for peer in peers {
            self.capabilities.insert(peer.node, *peer);
        }
    }

    pub fn status(&self, node: NodeId) -> Option<NodeStatus> {
        self.nodes.get(&node).copied()
    }

    /// Whether `node` is neither fenced nor stopping.
    pub fn is_running(&self, node: NodeId) -> bool {
        self.status(node).is_some_and(|status| status.eligible)
    }

    /// Whether `node` has registered again since `epoch`.
    pub fn has_restarted(&self, node: NodeId, epoch: RegistrationEpoch) -> bool {
        self.status(node).is_some_and(|known| known.epoch > epoch)
    }

    /// Discards the progress that earlier incarnations of the nodes have reported to a leader.
    pub fn forget_earlier_incarnations(&self, partition: &mut Partition) {
        for (&node, status) in self.nodes.iter() {
            partition.forget_before(node, status.epoch);
        }
    }

    /// Returns what `node` can do in its registration `epoch`.
    pub fn capabilities(&self, node: NodeId, epoch: RegistrationEpoch) -> Option<&PeerCapabilities> {
        // The node may have been downgraded since the registration that this shard knows.
        self.status(node).filter(|known| known.epoch == epoch)?;
        self.capabilities.get(&node)
    }

    /// Whether this shard takes part in comparisons and repairs.
    pub fn compare_logs(&self) -> bool {
        !self.capabilities.is_empty()
    }

    /// Whether all nodes know the command that passes a lead on.
    pub fn all_support_handover(&self) -> bool {
        self.capabilities.values().all(|peer| peer.repairs)
    }

    /// Whether there are several `replicas`, and all take part in comparisons and repairs.
    pub fn all_support_repair(&self, replicas: &[NodeId]) -> bool {
        replicas.len() > 1
            && replicas.iter().all(|node| self.capabilities.get(node).is_some_and(|peer| peer.repairs))
    }

    /// Whether all nodes know the commands and formats of feature level 10.
    pub fn all_support_veto(&self) -> bool {
        self.compare_logs() && self.capabilities.values().all(|peer| peer.supports_veto)
    }

    pub fn any_reports_stalls(&self) -> bool {
        self.capabilities.values().any(|peer| peer.reports_stalls)
    }

    pub fn may_be_successor(&self, node: NodeId) -> bool {
        self.capabilities.get(&node).is_some_and(|peer| peer.may_lead) && self.all_support_handover()
    }
}
