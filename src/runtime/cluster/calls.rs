//! Handles calls from other nodes: identity queries, join requests, membership changes, and Raft calls for the metadata
//! log.
//!
//! This code runs on the control core. A node accepts Raft calls only from nodes of its own cluster. Until it is in a
//! cluster, it therefore neither votes nor stores log entries.

use std::time::Duration;

use bytes::Bytes;
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::addresses::visit;
use super::balancer::CALL_BALANCER;
use super::lease::on_lease_request;
use super::mistake::CALL_KEEP;
use super::orders::CALL_ORDER;
use super::quorum::{self, CALL_QUORUM};
use super::transactions::{CALL_TXN, on_txn_call};
use super::{CALL_QUERY, ClusterDriver, ClusterEffect, ClusterPhase, JoinedCluster, OnChanged};
use crate::NodeError;
use crate::config::HostPort;
use crate::control::addresses::check_move;
use crate::control::addresses::roster_notice::CALL_ROSTER;
use crate::control::forming::wire::{
    CALL_JOIN, CALL_JOIN_FORWARDED, CALL_WHO, ClusterJoinRequest, JoinAnswer, decode_joining,
    encode_join_answer, encode_who,
};
use crate::control::forming::{self, Member, show};
use crate::control::lease::CALL_LEASE;
use crate::control::membership::change::{
    CALL_CHANGE, Change, MembershipChangeError, decode_change, decode_changed, encode_change, encode_changed,
};
use crate::control::membership::{Action, Admission};
use crate::metadata::image::{Endpoint, Image};
use crate::net::peers::Peers;
use crate::net::{Class, Incoming, Network as _};
use crate::raft;

/// Time limit for a request that is forwarded to the leader. The leader may have to wait for another change to end.
const FORWARD_TIME_MAX: Duration = Duration::from_secs(10);
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(5);

impl ClusterDriver {
    pub(super) fn on_call(
        &mut self,
        now: Instant,
        call: Incoming,
        image: &Image,
    ) -> Result<Vec<ClusterEffect>, NodeError> {
        self.listen_to(now, &call);
        match call.kind {
            CALL_WHO => {
                let from = call.from;
                match self.who() {
                    Some(who) => call.answer(encode_who(&who).into()),
                    None => call.refuse("this node is joining a cluster at the moment"),
                }
                return self.form(now, forming::Input::AskedBy(from));
            }
            CALL_JOIN => self.on_joining(call, image),
            CALL_ROSTER => return Ok(Vec::from_iter(self.on_roster(call))),
            _ => self.vet(now, call),
        }
        Ok(Vec::new())
    }

    /// Handles a call of a process that counts as a member.
    pub(super) fn on_member_call(&mut self, call: Incoming, image: &Image) -> Vec<ClusterEffect> {
        let ClusterPhase::Running(running) = &mut self.state else { return Vec::new() };
        match (call.kind, &self.balancer, &self.on_query) {
            (CALL_JOIN_FORWARDED, ..) => self.on_joining(call, image),
            (CALL_CHANGE, ..) => return on_change(running, call, image),
            (CALL_KEEP, ..) => return vec![self.on_keep(call)],
            (CALL_ORDER, ..) => self.on_order(call),
            (CALL_QUORUM, ..) => quorum::on_call(&running.raft.status(), call),
            (CALL_TXN, ..) => return Vec::from_iter(on_txn_call(call)),
            (CALL_LEASE, ..) => {
                return Vec::from_iter(on_lease_request(running, call).map(ClusterEffect::Input));
            }
            (CALL_BALANCER, Some(balancer), _) => balancer.clone().on_call(call),
            (CALL_QUERY, _, Some(on_query)) => on_query(call),
            _ => running.raft.on_call(call),
        }
        Vec::new()
    }

    /// Registers `on_query` as the handler for [`CALL_QUERY`] calls from this cluster's nodes. Returns the handle for
    /// calling those nodes.
    pub fn serve_queries(&mut self, on_query: Box<dyn Fn(Incoming)>) -> Option<Peers> {
        self.on_query = Some(on_query);
        self.peers.clone()
    }

    fn on_joining(&mut self, call: Incoming, image: &Image) {
        let joining = match decode_joining(&call.body) {
            Ok(joining) => joining,
            Err(error) => return call.refuse(&error.to_string()),
        };
        let ClusterPhase::Running(running) = &mut self.state else {
            return answer(call, &JoinAnswer::NotNow("that node is in no cluster itself yet".into()));
        };
        let is_forwarded = call.kind == CALL_JOIN_FORWARDED;
        let speaks_for_itself = call
            .peer()
            .is_none_or(|peer| (peer.node, peer.disk) == (joining.member.node, joining.member.disk));
        if !running.addresses.is_member() {
            return answer(call, &JoinAnswer::NotNow("that process does not count as its node".into()));
        }
        // Only a restore tells a node to spare the bucket and the mirrors' sources.
        if self.drill.is_some() && joining.cluster.is_none() {
            let why = "that cluster is a drill, and takes only nodes that were restored with `--drill`";
            return answer(call, &JoinAnswer::NotNow(why.into()));
        }
        if !is_forwarded && !speaks_for_itself {
            return call.refuse("the caller requests to join for another node");
        }
        let status = running.raft.status();
        match status.leader {
            Some(leader) if leader == self.member.node => self.on_joining_at_leader(call, joining, image),
            Some(leader) if !is_forwarded => {
                let Some(peers) = self.peers.clone() else { return call.refuse("this node is standalone") };
                spawn_local(async move {
                    let body = call.body.clone();
                    let class = Class::Urgent;
                    match peers.call(leader, class, CALL_JOIN_FORWARDED, body, FORWARD_TIME_MAX).await {
                        Ok(said) => call.answer(said),
                        Err(error) => {
                            let why =
                                format!("forwarding to the metadata leader, node {leader}, failed: {error}");
                            answer(call, &JoinAnswer::NotNow(why));
                        }
                    }
                });
            }
            // A member is accepted even without a leader, because the log may need this very node to elect one.
            // Only a leader changes an address.
            None if status
                .members
                .get(&joining.member.node)
                .is_some_and(|m| *m == raft_member(&joining.member)) =>
            {
                answer(call, &welcome(running));
            }
            _ => answer(call, &JoinAnswer::NotNow("there is no metadata leader at the moment".into())),
        }
    }

    fn on_joining_at_leader(&mut self, call: Incoming, joining: ClusterJoinRequest, image: &Image) {
        let ClusterPhase::Running(running) = &mut self.state else { return };
        let node = joining.member.node;
        let admission = match running.members.admit(image, running.cluster, &joining) {
            Ok(admission) => admission,
            Err(unchanged) => return answer(call, &JoinAnswer::NotNow(unchanged.why)),
        };
        let welcome = welcome(running);
        let (action, news) = match admission {
            Admission::Known => return answer(call, &welcome),
            Admission::Refuse(why) => {
                highwater_base::warn!(
                    "refusing to let node {} at {} join: {why}",
                    joining.member.node,
                    show(&joining.member.at)
                );
                return answer(call, &JoinAnswer::Refused(why));
            }
            Admission::Add(member) => (Action::Add(member), "has joined"),
            Admission::Move(member) => (Action::Move(member), "is now"),
        };
        let at = joining.member.at;
        let Some(peers) = self.peers.clone() else { return call.refuse("this node is standalone") };
        // A node that is in no cluster yet answers no visit, and has acknowledged nothing.
        let is_heard = running.members.is_heard(node);
        let old = running.addresses.route(node).filter(|_| joining.cluster.is_some() || is_heard).cloned();
        if old.is_none() {
            peers.set_peer(node, at.clone());
        }
        let (raft, from) = (running.raft.clone(), self.member.at.clone());
        spawn_local(async move {
            if let Some(old) = old {
                let look = |at| visit(&peers, &from, at, Some(node));
                let (old, new) = tokio::join!(look(&old), look(&at));
                if let Err(why) = check_move(node, old.as_ref(), new.as_ref(), is_heard) {
                    return answer(call, &JoinAnswer::NotNow(why.to_string()));
                }
            }
            match act(&raft, action).await {
                Ok(()) => {
                    highwater_base::info!("node {node} {news} at {}", show(&at));
                    answer(call, &welcome);
                }
                Err(why) => answer(call, &JoinAnswer::NotNow(why)),
            }
        });
    }
}

fn on_change(running: &mut JoinedCluster, call: Incoming, image: &Image) -> Vec<ClusterEffect> {
    let change = match decode_change(&call.body) {
        Ok(Change::JoinThrough(_)) => {
            call.refuse("a request to join must go to the node that is to join");
            return Vec::new();
        }
        Ok(change) => change,
        Err(error) => {
            call.refuse(&error.to_string());
            return Vec::new();
        }
    };
    let reply: OnChanged = Box::new(move |changed| call.answer(encode_changed(&changed).into()));
    running.members.change(image, &change, reply)
}

/// Forwards an operator's request to the leader of the metadata log.
pub(super) fn forward_change(peers: Peers, leader: NodeId, change: Change, reply: OnChanged) {
    spawn_local(async move {
        let body = Bytes::from(encode_change(&change));
        let said = peers.call(leader, Class::Urgent, CALL_CHANGE, body, FORWARD_TIME_MAX).await;
        reply(match said {
            Ok(bytes) => decode_changed(&bytes)
                .unwrap_or_else(|error| Err(MembershipChangeError::refused(error.to_string()))),
            Err(error) => Err(MembershipChangeError::not_now(format!(
                "the request to the metadata leader, node {leader}, failed: {error}"
            ))),
        });
    });
}

fn welcome(running: &JoinedCluster) -> JoinAnswer {
    JoinAnswer::Welcome { cluster: running.cluster, founders: running.founders.clone() }
}

fn answer(call: Incoming, answer: &JoinAnswer) {
    call.answer(encode_join_answer(answer).into());
}

pub(super) async fn act(raft: &raft::Raft, action: Action) -> Result<(), String> {
    let done = match action {
        Action::SetVoters(voters) => raft.set_voters(&voters).await,
        Action::TransferLeader(to) => raft.transfer_leader(to, TRANSFER_TIME_MAX).await,
        Action::Remove(node) => raft.remove(node).await,
        Action::Add(member) => raft.add_learner(member.node, raft_member(&member)).await,
        Action::Move(member) => raft.move_member(member.node, raft_member(&member)).await,
    };
    done.map_err(|error| error.to_string())
}

pub(super) fn raft_member(member: &Member) -> raft::Member {
    raft::Member { disk: member.disk, cluster_addr: show(&member.at) }
}

/// Parses the address of a member. Returns `None` if it is not a `host:port`. A standalone node has no such address.
pub(super) fn endpoint(cluster_addr: &str) -> Option<Endpoint> {
    HostPort::parse(cluster_addr).map(|at| Endpoint { host: at.host, port: at.port })
}
