//! Reports the members of other clusters that a handshake has refused, or that have refused this node.
//!
//! This code runs on the control core's thread.

use std::net::IpAddr;

use highwater_shards::ids::NodeId;
use tokio::sync::mpsc;

use super::{Peers, PeersInner};
use crate::auth::{ClusterId, HandshakeOutcome, Refusal};

/// Maximum number of reports that wait. Further ones are dropped; the next handshake repeats them.
const REPORTS_MAX: usize = 64;

/// An authenticated node of a cluster that this node is not in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ForeignMember {
    /// Its id in that cluster.
    pub node: NodeId,
    /// The cluster that it is in.
    pub cluster: ClusterId,
    /// The other end of the connection.
    pub host: IpAddr,
}

impl Peers {
    /// Returns a channel that names each member of another cluster that this node meets. While this node is in no
    /// cluster, it names the members that know this node with another disk.
    #[doc(hidden)]
    pub fn take_foreign_members(&self) -> mpsc::Receiver<ForeignMember> {
        let (sender, receiver) = mpsc::channel(REPORTS_MAX);
        self.inner.foreign_members.replace(Some(sender));
        receiver
    }
}

impl PeersInner {
    pub(super) fn report_if_foreign(&self, host: IpAddr, negotiated: &HandshakeOutcome) {
        let is_foreign = match negotiated.refusal {
            Some(Refusal::OtherCluster) => true,
            Some(Refusal::OtherDisk) => self.me.get().cluster.is_none(),
            _ => false,
        };
        if let Some(cluster) = negotiated.peer.cluster.filter(|_| is_foreign)
            && let Some(reports) = &*self.foreign_members.borrow()
        {
            let _ = reports.try_send(ForeignMember { node: negotiated.peer.node, cluster, host });
        }
    }
}
