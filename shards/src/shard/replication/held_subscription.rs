//! A replica's answer to a candidate.

use crate::ids::{ConnId, NodeId, RegistrationEpoch};
use crate::stream::{Handle, ReplicaLogInfo, Subscribe};

/// A subscription that waits for the candidate's decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeldSubscription {
    pub node: NodeId,
    pub registration: RegistrationEpoch,
    pub conn: ConnId,
    pub asked: Subscribe,
    pub log_info: Option<ReplicaLogInfo>,
}

impl HeldSubscription {
    /// Returns the stream and the handle that the replica's messages carry.
    pub fn id(&self) -> (ConnId, Handle) {
        (self.conn, self.asked.handle)
    }

    /// Returns the replica's position. An older release names only its last record.
    pub fn position(&self) -> ReplicaLogInfo {
        let Subscribe { offset: log_end, last_epoch, .. } = self.asked;
        self.log_info.unwrap_or(ReplicaLogInfo {
            joined: last_epoch,
            last_epoch,
            log_end,
            ..ReplicaLogInfo::default()
        })
    }
}
