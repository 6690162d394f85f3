//! The changes that one entry of the metadata log made. A [`Delta`] only names the nodes and partitions that changed.
//! Their new values are in the in-memory metadata (the image).
//!
//! This module runs on the control core and is pure.

use std::collections::BTreeSet;

use highwater_shards::ids::{NodeId, PartitionId, Revision};

/// The metadata changes between the revisions `from` and `to`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Delta {
    /// The metadata revision before the entry was applied.
    pub from: Revision,
    /// The metadata revision after the entry was applied; equal to `from` for a dry run.
    pub to: Revision,
    /// Nodes that registered, were fenced or unfenced, began to stop, changed their settings, or were removed.
    pub nodes: BTreeSet<NodeId>,
    /// Partitions that are new, or whose leader, epochs, replicas or topic settings changed.
    pub changed: BTreeSet<PartitionId>,
    /// Partitions that were deleted with their topics.
    pub removed: BTreeSet<PartitionId>,
    /// Whether cluster-level state may have changed. A new controller or feature level sets this flag. So does every
    /// applied command for quotas, users, ACLs or the key-value space, even one that changes nothing.
    pub cluster: bool,
    /// Whether a staged replica assignment changed. An assignment that is too large for one log entry is staged, that
    /// is, uploaded in parts. Clients do not see an assignment while it is staged.
    pub staged: bool,
    /// Whether consumer groups changed. Such changes matter only to group coordinators.
    pub groups: bool,
    /// Whether cluster-wide defaults changed, which may change the settings of any partition.
    pub cluster_config: bool,
}

impl Delta {
    /// Whether nothing changed but the revision.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
            && self.changed.is_empty()
            && self.removed.is_empty()
            && !(self.cluster || self.staged || self.groups || self.cluster_config)
    }
}
