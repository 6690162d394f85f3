//! Defines an operator's commands to a node's process, such as reload or restart, and their responses. The
//! `supervisor` module executes them.
//!
//! The CLI sends a command to any node's admin port. That node forwards it to the target node over the cluster port.
//! Commands are JSON, so that later releases can extend them.

use std::collections::BTreeMap;

use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::AdminArgs;
use super::hedging::watch;
use super::moves::summary;
use super::output::{printable, refused};
use super::rotation::RotationStep;
use highwater_base::error::{ExitStatus, Failure};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SupervisorCommand {
    /// Re-reads the configuration without applying it. Answers with how it differs from the running configuration.
    Diff,
    /// Re-reads the configuration, and applies the changes that need no restart. The reply lists all changes, including
    /// those not applied.
    Reload,
    /// Overrides configuration keys with these `(key, value)` pairs until the next reload or restart. The reply lists
    /// the old and new value of each changed key.
    Set(Vec<(String, String)>),
    /// Checks that the node could restart with the binary that is now installed on disk. Answers with a description of
    /// that binary.
    CheckProgram,
    /// Checks the installed binary as `CheckProgram` does. Then stops the node cleanly and executes that binary.
    Restart,
    /// Asks the node for replication lag statistics. The response has one [`FollowerLagTotals`] for each node that replicates
    /// from it.
    Followers,
    /// Runs one step of a cluster secret rotation, and answers with the fingerprint of the secret in use.
    Rotate(RotationStep),
}

/// How far one follower node lags behind one leader node. The figures cover all partitions that the follower replicates
/// from that leader.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FollowerLagTotals {
    pub out_of_sync: u64,
    pub lag_records: u64,
    pub lag_ms: u64,
    /// Number of acknowledgements from the follower since the leader started. `acks_us / acks` is their mean latency.
    pub acks: u64,
    /// Sum of the follower's acknowledgement latencies, in microseconds, as measured by the leader.
    pub acks_us: u64,
}

impl SupervisorCommand {
    pub fn send_to<T: DeserializeOwned + Send + 'static>(
        &self,
        admin: &AdminArgs,
        node: NodeId,
    ) -> Result<T, Failure> {
        let (own, body) = (admin.clone(), json!({ "node": node, "order": self }));
        let post = move || own.post::<Result<T, String>>("/nodes/order", &body);
        let check = || match summary(admin) {
            Ok(now) if now.nodes.get(&node).is_some_and(|it| !it.is_up) => {
                Err(Failure::new(ExitStatus::Unreachable, "it does not answer, and is down"))
            }
            _ => Ok(()),
        };
        watch(&format!("waiting for node {node}"), post, check)
            .and_then(|answer| answer.map_err(|why| refused(printable(&why.replace('\n', "; ")))))
            .map_err(|failure| Failure::new(failure.status, format!("node {node}: {failure}")))
    }

    /// Sends this request to every node, one at a time. A node that is down gets an error as its result.
    pub fn send_to_all<T: DeserializeOwned + Send + 'static>(
        &self,
        admin: &AdminArgs,
    ) -> Result<BTreeMap<NodeId, Result<T, Failure>>, Failure> {
        let (mut nodes, status) = (summary(admin)?.nodes, admin.get::<Value>("/cluster")?);
        // A removed node stays in the layout until another node has its replicas.
        let members = status["members"].as_array().map_or(&[][..], Vec::as_slice);
        nodes.retain(|id, node| node.is_up || members.iter().any(|member| member["id"] == id.0));
        if nodes.is_empty() {
            return Err(refused("the node is in no cluster yet; see `highwater cluster status`"));
        }
        let send_to = |id, is_up| {
            if is_up { self.send_to(admin, id) } else { Err(refused(format!("node {id} is down"))) }
        };
        Ok(nodes.into_iter().map(|(id, node)| (id, send_to(id, node.is_up))).collect_tree())
    }
}
