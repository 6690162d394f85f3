//! The identity of the node, as stored in its data directory.

use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::control::forming::{ClusterId, Founders};
use crate::metadata::envelope::Schema;
use crate::metadata::image::{Incarnation, RegistrationEpoch};
use crate::raft::DiskId;

pub(super) const IDENTITY: Schema = Schema { name: "node identity", kind: 3, schema: 3 };

/// The node's identity as stored in its data directory. It is a file format, so a new field needs a new schema.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster that the node is in, or empty if it is in none yet.
    pub cluster_id: String,
    /// The node's configured id (`cluster.node_id`).
    pub node: NodeId,
    /// The current incarnation. It grows by one at each start, before anything else is done.
    pub incarnation: Incarnation,
    /// The disk id with which this data directory's Raft log was created.
    pub disk: DiskId,
    /// The nodes that formed the cluster, or empty if this node formed it alone.
    pub founders: Founders,
    /// The node's registration epoch at its last clean shutdown, when all data was flushed (rule R27 in
    /// `shards/README.md`). It stays valid until the node registers again. If the node restarts and stops without
    /// registering, no records have changed, so the value is kept.
    pub clean_stop: Option<RegistrationEpoch>,
}

/// Returns the id for a cluster that a node forms alone.
pub(super) fn cluster_id(entropy: [u8; 16]) -> String {
    ClusterId(u128::from_be_bytes(entropy)).to_string()
}
