//! Drives the [`AddressBook`](crate::control::addresses::AddressBook): makes its visits, and holds back calls and
//! connections until it has judged their processes.
//!
//! This code runs on the control core. Every visit runs in a task with a deadline and reports its end exactly once.

use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::{ClusterDriver, ClusterEffect, ClusterPhase, JoinedCluster, TaskResult};
use crate::control::addresses::wire::{CALL_VISIT, VisitAnswer};
use crate::control::addresses::{Output, Process, Sighting};
use crate::control::forming::show;
use crate::control::forming::wire::{RollCallRequest, decode_roll_call, encode_roll_call};
use crate::metadata::image::{Endpoint, Image};
use crate::net::Incoming;
use crate::net::auth::PeerIdentity;
use crate::net::peers::{Applicant, Peers};

const NOT_COUNTED: &str =
    "this node does not reach the caller at the address that it has for the caller's node";

/// A call or a connection whose other end claims to be a member.
pub(super) enum MemberCall {
    Call(Incoming),
    Connection(Applicant),
}

pub(super) fn process(peer: &PeerIdentity, run: Option<u64>) -> Process {
    Process { node: peer.node, disk: peer.disk, incarnation: peer.incarnation, run }
}

/// Returns the process of this node's cluster that answers at `at`. `from` is this node's address.
pub(super) async fn visit(
    peers: &Peers,
    from: &Endpoint,
    at: &Endpoint,
    node: Option<NodeId>,
) -> Option<Sighting> {
    let (cluster, body) = (peers.me().cluster, encode_roll_call(&RollCallRequest::new(from.clone(), node)));
    let found =
        peers.visit(at, cluster, CALL_VISIT, body.into()).await.filter(|it| it.peer.cluster == cluster)?;
    let answer = found.answer.and_then(|bytes| VisitAnswer::decode(&bytes).ok()).unwrap_or_default();
    Some(Sighting { process: process(&found.peer, found.run), answer })
}

impl JoinedCluster {
    /// The log may have got the new address of a process since the last tick.
    fn update_addresses_unless_counted(&mut self, process: Process) {
        if !self.addresses.counts(process) {
            self.addresses.handle_log(&self.members.log_state(), self.members.controller());
        }
    }

    /// The address book hears of a controller only at its next tick, when the node may already be ready.
    pub(super) fn may_gossip(&self) -> bool {
        let is_counted = || self.is_new || self.members.controller().is_some();
        self.addresses.may_gossip() || self.addresses.is_member() && is_counted()
    }
}

impl ClusterDriver {
    pub(super) fn on_applicant(&mut self, now: Instant, applicant: Applicant) {
        let (ClusterPhase::Running(running), (peer, run)) = (&mut self.state, applicant.peer()) else {
            // A node that is in no cluster yet has no members to count.
            if let Some(peers) = self.peers.as_ref().filter(|_| applicant.is_dialed()) {
                peers.admit(applicant);
            }
            return;
        };
        let process = process(&peer, run);
        running.update_addresses_unless_counted(process);
        match applicant.is_dialed() {
            true => running.addresses.handle_dialed(process, MemberCall::Connection(applicant)),
            false => running.addresses.handle_call(now, process, MemberCall::Connection(applicant)),
        }
    }

    /// Takes a call that only a member may make.
    pub(super) fn vet(&mut self, now: Instant, call: Incoming) {
        let ClusterPhase::Running(running) = &mut self.state else {
            return call.refuse("this node is in no cluster yet");
        };
        let Some(peer) = call.peer().filter(|peer| peer.cluster == Some(running.cluster)) else {
            return call.refuse("the caller is not in this node's cluster");
        };
        let caller = process(peer, call.run());
        running.update_addresses_unless_counted(caller);
        if call.kind != CALL_VISIT {
            return running.addresses.handle_call(now, caller, MemberCall::Call(call));
        }
        match decode_roll_call(&call.body) {
            Ok(request) => {
                call.answer(running.addresses.handle_visitor(now, caller, &request.from).encode().into())
            }
            Err(error) => call.refuse(&error.to_string()),
        }
    }

    pub(super) fn on_visited(&mut self, now: Instant, at: &Endpoint, found: Option<Sighting>) {
        let ClusterPhase::Running(running) = &mut self.state else { return };
        let was_copy = running.addresses.original().is_some();
        running.addresses.handle_visited(now, at, found);
        if let Some(why) = self.why_copy().filter(|_| !was_copy) {
            highwater_base::error!("{why}");
        }
    }

    pub(super) fn tick_addresses(&mut self, now: Instant) {
        let copies = self.copies();
        let (Some(_), ClusterPhase::Running(running)) = (&self.peers, &mut self.state) else { return };
        running.addresses.handle_log(&running.members.log_state(), running.members.controller());
        running.addresses.handle_tick(now);
        if !copies.is_empty() && running.copies_logged.is_due(now) {
            copies.iter().for_each(|copy| highwater_base::warn!("{copy}"));
        }
    }

    /// Carries out what the address book has decided.
    pub(super) fn drain_addresses(&mut self, image: &Image, effects: &mut Vec<ClusterEffect>) {
        while let (Some(peers), ClusterPhase::Running(running)) = (&self.peers, &mut self.state)
            && let Some(output) = running.addresses.poll_output()
        {
            match output {
                Output::Visit(at, node) => {
                    let (peers, from, results) =
                        (peers.clone(), self.member.at.clone(), self.result_sender.clone());
                    spawn_local(async move {
                        let found = visit(&peers, &from, &at, node).await.map(Box::new);
                        // An error means that this node has stopped.
                        let _ = results.send(TaskResult::Visited { at, found }).await;
                    });
                }
                Output::Route(node, Some(at)) => peers.set_peer(node, at),
                Output::Route(node, None) => peers.remove_peer(node),
                Output::Counts(process) => peers.close_other_runs(process.node, process.run),
                Output::Admit(MemberCall::Call(call)) => effects.extend(self.on_member_call(call, image)),
                Output::Admit(MemberCall::Connection(applicant)) => peers.admit(applicant),
                Output::Refuse(MemberCall::Call(call)) => call.refuse(NOT_COUNTED),
                Output::Refuse(MemberCall::Connection(_)) => {}
                Output::Announce(at) => self.announce(at),
            }
        }
    }

    /// Says why this process does not serve, if it is a copy.
    pub fn why_copy(&self) -> Option<String> {
        let ClusterPhase::Running(running) = &self.state else { return None };
        let (node, at) = (self.member.node, show(running.addresses.original()?));
        Some(format!(
            "another process runs as node {node} at {at}, and one of the two data directories is a copy. This process \
             takes no part in the cluster, and keeps its files: stop it. To try a backup, restore it with `highwater \
             restore node --drill`. To add a node, give it a new id and an empty data directory. To move the node here, \
             stop the other process for good, and restart this one"
        ))
    }

    /// Describes the copies that call this node.
    pub(super) fn copies(&self) -> Vec<String> {
        let ClusterPhase::Running(running) = &self.state else { return Vec::new() };
        let describe = |(node, at): (NodeId, Option<&Endpoint>)| {
            let [at, member] = [at, running.addresses.route(node)]
                .map(|at| at.map(|at| format!(" at {}", show(at))).unwrap_or_default());
            format!(
                "a copy of node {node} runs{at}, and is refused: stop it, because it could take that node's place if it \
                 started while the node is down. If it is meant to, stop the node{member} for good, and restart the copy"
            )
        };
        running.addresses.copies().map(describe).collect()
    }
}
