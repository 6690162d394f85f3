//! Sends the requests by which a node finds its cluster and joins it.
//!
//! This code runs on the control core. Every request runs in a
//! task with a deadline and reports its result exactly once.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use highwater_shards::sort;
use tokio::task::JoinSet;

use super::{ClusterDriver, ClusterPhase, TaskResult};
use crate::control::forming::wire::{
    CALL_JOIN, CALL_WHO, ClusterJoinRequest, JoinAnswer, decode_join_answer, decode_who, encode_joining,
};
use crate::control::forming::{self, ADDRESSES_MAX, CallId, IdentityQueryResult, Member, Rejection};
use crate::metadata::image::Endpoint;
use crate::net::auth::Refusal;
use crate::net::peers::Peers;
use crate::net::{CallError, Class};

/// Timeout for resolving a seed's host name. Together with [`ASK_TIME_MAX`], it must fit within one round of cluster
/// discovery.
const RESOLVE_TIME_MAX: Duration = Duration::from_secs(2);
const ASK_TIME_MAX: Duration = Duration::from_secs(2);
/// Time limit for a request to join, which may wait for an election.
const JOIN_TIME_MAX: Duration = Duration::from_secs(12);

impl ClusterDriver {
    /// Resolves `seed`, and asks the node at each address for its identity and its cluster.
    pub(super) fn ask(&self, call: CallId, seed: Endpoint) {
        let (Some(peers), me, result_sender) =
            (self.peers.clone(), self.member.clone(), self.result_sender.clone())
        else {
            return;
        };
        spawn_local(async move {
            let from = ask_all(&peers, &me, &seed).await;
            // An error means that this node has stopped.
            let _ = result_sender.send(TaskResult::SeedsAnswered { call, from }).await;
        });
    }

    pub(super) fn ask_to_join(&self, call: CallId, node: NodeId, at: Endpoint) {
        let Some(peers) = self.peers.clone() else { return };
        let (joining, result_sender) = (self.joining(), self.result_sender.clone());
        spawn_local(async move {
            let answer = ask_to_join(&peers, &joining, Some(node), &at).await;
            let _ = result_sender.send(TaskResult::JoinAnswered { call, answer }).await;
        });
    }

    fn joining(&self) -> ClusterJoinRequest {
        let cluster = match &self.state {
            ClusterPhase::Running(running) => Some(running.cluster),
            _ => None,
        };
        ClusterJoinRequest { member: self.member.clone(), voter: self.may_vote, cluster }
    }

    /// Announces this node to the cluster, in case the node's address has changed. The response says whether the node
    /// was removed from the cluster while it was away.
    pub(super) fn announce(&self, to: Endpoint) {
        let Some(peers) = self.peers.clone() else { return };
        let (joining, result_sender) = (self.joining(), self.result_sender.clone());
        spawn_local(async move {
            let answer = ask_to_join(&peers, &joining, None, &to).await;
            let _ = result_sender.send(TaskResult::Announced(answer.ok())).await;
        });
    }
}

/// Resolves `seed`, queries the node at each address, and returns one result per address.
async fn ask_all(peers: &Peers, me: &Member, seed: &Endpoint) -> Result<Vec<IdentityQueryResult>, String> {
    let lookup = highwater_base::blocking::lookup_host(&seed.host, seed.port);
    let mut addresses: Vec<SocketAddr> = match tokio::time::timeout(RESOLVE_TIME_MAX, lookup).await {
        Ok(Ok(addresses)) => addresses.collect(),
        Ok(Err(e)) => return Err(format!("the name cannot be resolved: {e}")),
        Err(_) => return Err("the name could not be resolved in time".into()),
    };
    sort::by(&mut addresses, Ord::cmp);
    addresses.dedup();
    addresses.truncate(ADDRESSES_MAX);
    let mut questions = JoinSet::new();
    for address in addresses {
        let (peers, me) = (peers.clone(), me.clone());
        questions.spawn_local(async move { ask_one(&peers, &me, address).await });
    }
    let mut heard = Vec::new();
    while let Some(answer) = questions.join_next().await {
        heard.push(match answer {
            // The caller puts the seed in front of this text. If the
            // seed is an address, the text already begins with it.
            Ok(IdentityQueryResult::Failed(why)) => {
                IdentityQueryResult::Failed(without_prefix(&why, &forming::show(seed)))
            }
            Ok(answer) => answer,
            Err(e) => IdentityQueryResult::Failed(e.to_string()),
        });
    }
    Ok(heard)
}

fn without_prefix(text: &str, prefix: &str) -> String {
    text.strip_prefix(prefix).and_then(|rest| rest.strip_prefix(": ")).unwrap_or(text).to_owned()
}

async fn ask_one(peers: &Peers, me: &Member, address: SocketAddr) -> IdentityQueryResult {
    let at = Endpoint { host: address.ip().to_string(), port: address.port() };
    let asked = peers.call_endpoint(&at, Class::Urgent, CALL_WHO, Bytes::new(), ASK_TIME_MAX).await;
    let (peer, body) = match asked {
        Ok(answered) => answered,
        Err(CallError::Rejected { refusal: Refusal::SameNodeId, .. }) => {
            return IdentityQueryResult::Rejected(Rejection::SameNodeId);
        }
        Err(CallError::Rejected { refusal: Refusal::OtherDisk, .. }) => {
            return IdentityQueryResult::Rejected(Rejection::DiskReplaced);
        }
        // This text already begins with the address.
        Err(CallError::Unreachable(why)) => return IdentityQueryResult::Failed(why),
        Err(error) => return IdentityQueryResult::Failed(error.to_string()),
    };
    if (peer.node, peer.disk) == (me.node, me.disk) {
        return IdentityQueryResult::Myself;
    }
    match decode_who(&body) {
        Ok(who) if (who.member.node, who.member.disk) == (peer.node, peer.disk) => {
            IdentityQueryResult::Who(Box::new(who))
        }
        Ok(who) => IdentityQueryResult::Failed(format!(
            "node {} reports itself as node {}",
            peer.node, who.member.node
        )),
        Err(error) => {
            IdentityQueryResult::Failed(format!("cannot decode the answer of node {}: {error}", peer.node))
        }
    }
}

/// Sends a join request to the address `at`. If `node` is set, the response must come from that node.
async fn ask_to_join(
    peers: &Peers,
    joining: &ClusterJoinRequest,
    node: Option<NodeId>,
    at: &Endpoint,
) -> Result<JoinAnswer, String> {
    let body = Bytes::from(encode_joining(joining));
    let (peer, answer) = peers
        .call_endpoint(at, Class::Urgent, CALL_JOIN, body, JOIN_TIME_MAX)
        .await
        .map_err(|e| e.to_string())?;
    if node.is_some_and(|node| node != peer.node) {
        return Err(format!("node {} answers at that address instead", peer.node));
    }
    decode_join_answer(&answer).map_err(|e| e.to_string())
}
