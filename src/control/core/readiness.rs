//! Explains to operators what keeps this node from serving clients.
//!
//! This module runs on the control core and is pure.

use super::{Control, ControlPhase};

impl Control {
    /// Describes what this node is waiting for. Returns `None` if the node is serving clients.
    pub fn waits_for(&self) -> Option<String> {
        let what = match self.phase {
            ControlPhase::Serving => return None,
            ControlPhase::Starting => {
                let recovering = self.shard_ids().zip(&self.shards).filter(|(_, s)| s.recovered.is_none());
                let recovering: Vec<String> = recovering.map(|(id, _)| id.to_string()).collect();
                match (recovering.is_empty(), self.leader) {
                    (false, _) => {
                        format!("waiting for the logs of shards {} to be recovered", recovering.join(", "))
                    }
                    (true, None) => {
                        "waiting for a leader of the metadata log, which needs a majority of the voters"
                            .into()
                    }
                    (true, Some(leader)) => {
                        format!(
                            "waiting for node {leader}, the leader of the metadata log, to register this node"
                        )
                    }
                }
            }
            ControlPhase::Assigning { .. } => "waiting for the shards to take over their partitions".into(),
            ControlPhase::Joining { .. } if self.leader.is_none() => {
                "waiting for a leader of the metadata log, which will unfence this node".into()
            }
            ControlPhase::Joining { .. } => "waiting for this node to be unfenced".into(),
            ControlPhase::TransferringLeadership { .. } | ControlPhase::Lingering => {
                "stopping: handing partition leadership over to other nodes".into()
            }
            ControlPhase::StoppingShards { .. } | ControlPhase::FencingSelf | ControlPhase::Terminated => {
                "stopping".into()
            }
        };
        Some(what)
    }
}
