//! The orders that commands give to the process of each node, and their answers. `supervisor` carries them out.
//!
//! An order goes to any admin port, and from there over the cluster port. It is JSON, so that releases can add to it.

use std::collections::BTreeMap;

use highwater_shards::ids::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::AdminArgs;
use super::moves::summary;
use super::output::{printable, refused};
use super::patience::watch;
use super::rotation::Step;
use crate::error::{ExitStatus, Failure};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Order {
    /// Answers with the differences between the running configuration and its sources.
    Diff,
    /// Applies those differences that need no restart, and answers with all of them.
    Reload,
    /// Sets keys until the next reload or restart, and answers with the differences.
    Set(Vec<(String, String)>),
    /// Checks that the installed program could take over, and answers with a description of it.
    CheckProgram,
    /// Makes the same check, then stops the node cleanly and executes the installed program.
    Restart,
    /// Answers with a [`Follower`] for each node that follows this one.
    Followers,
    /// Takes one step of a rotation, and answers with the fingerprint of the secret in use.
    Rotate(Step),
}

/// How one node keeps up with the partitions that another one leads.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Follower {
    pub out_of_sync: u64,
    pub lag_records: u64,
    pub lag_ms: u64,
    /// Number of timed acknowledgements since the leader started.
    pub acks: u64,
    /// Their total duration.
    pub acks_us: u64,
}

impl Order {
    pub fn give<T: DeserializeOwned + Send + 'static>(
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

    /// Gives the order to one node after the other. It fails for a node that is down.
    pub fn give_all<T: DeserializeOwned + Send + 'static>(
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
        let give =
            |id, is_up| if is_up { self.give(admin, id) } else { Err(refused(format!("node {id} is down"))) };
        Ok(nodes.into_iter().map(|(id, node)| (id, give(id, node.is_up))).collect())
    }
}
