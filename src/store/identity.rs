//! The identity of the node, as stored in its data directory.

use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

use highwater_control::forming::{ClusterId, Founders};
use highwater_metadata::envelope::Schema;
use highwater_metadata::image::DiskId;
use highwater_metadata::image::{Incarnation, RegistrationEpoch};

pub(super) const IDENTITY: Schema = Schema { name: "node identity", kind: 3, schema: 3 };

/// The node's identity as stored in its data directory. This struct defines an on-disk format, so adding a field
/// requires a new schema version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// The id of the node's cluster; empty until the node has formed or joined a cluster.
    pub cluster_id: String,
    /// The node's configured id (`cluster.node_id`).
    pub node: NodeId,
    /// The node's incarnation number. Each start increments it before doing anything else.
    pub incarnation: Incarnation,
    /// The random id of this data directory. The Raft log records the same id, which ties the log to this store.
    pub disk: DiskId,
    /// The nodes that formed the cluster, or empty if this node formed it alone.
    pub founders: Founders,
    /// The clean shutdown marker: the broker epoch in which the node stopped with all data flushed. The marker proves
    /// to the controller that the node lost no records (rule R27 in `shards/README.md`).
    ///
    /// Only a new registration invalidates the marker. A restart alone does not, because an unregistered node changes
    /// no partition data.
    pub clean_stop: Option<RegistrationEpoch>,
}

/// Builds a new cluster id from random bytes. A node uses this when it forms a cluster alone.
pub(super) fn cluster_id(entropy: [u8; 16]) -> String {
    ClusterId(u128::from_be_bytes(entropy)).to_string()
}
