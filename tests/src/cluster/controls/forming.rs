//! Drives the real state machines by which nodes found a cluster, join it, and call those who are missing. Checks that
//! only one cluster is ever founded.

use std::time::Duration;

use highwater::control::forming::wire::{ClusterJoinRequest, JoinAnswer, JoinRefusal};
use highwater::control::forming::{
    CALL_INTERVAL, CallId, ClusterId, Fatal, FormationState, Forming, FormingConfig, Founders,
    IdentityQueryResult, Input, Member, NodeIdentityReport, Output, Rejection, RollCall, RollCallContext,
};
use highwater::control::membership::{Action, Admission, MembershipManager, VACANT};
use highwater::metadata::image::Endpoint;
use highwater_shards::time::Instant;

use super::members::{MemberEvent, NodeRole, schedule};
use super::{ControlPlanes, PlaneNode};
use crate::checkers::{CheckResult, ONE_CLUSTER, broken};
use crate::cluster::plane::ClusterCx;
use crate::cluster::{index_of, node_id};
use crate::world::Intervention;

fn can_call(from: usize, to: usize, cx: &ClusterCx<'_>) -> bool {
    cx.net.runs(to, cx.now) && cx.net.is_open(from, to) && cx.net.is_open(to, from)
}

fn send(node: usize, event: MemberEvent, cx: &mut ClusterCx<'_>) {
    schedule(node, cx.rng.tailed(&cx.config.net), event, cx);
}

fn node_at(at: &Endpoint, nodes: &[PlaneNode]) -> Option<usize> {
    nodes.iter().position(|node| node.host.address == *at)
}

impl ControlPlanes {
    pub(super) fn seeds(&self, cx: &ClusterCx<'_>) -> Vec<Endpoint> {
        let users = cx.config.users.as_ref().expect("only such runs form their cluster");
        self.members[..users.seeds].iter().map(|seed| seed.host.address.clone()).collect()
    }

    fn member(&self, node: usize) -> Member {
        Member {
            node: node_id(node),
            disk: self.members[node].host.disk,
            at: self.members[node].host.address.clone(),
        }
    }

    /// Whether the members refuse the node's connections, because they know it with another disk.
    fn has_other_disk(&mut self, node: usize) -> bool {
        let disk = self.members[node].host.disk;
        self.log().members.get(&node_id(node)).is_some_and(|known| ![disk, VACANT].contains(&known.disk))
    }

    /// Lets a node that starts take its place in the cluster, or look for one.
    pub(super) fn find_cluster(&mut self, node: usize, cx: &mut ClusterCx<'_>) -> CheckResult {
        if self.log().formed.contains(&node) {
            self.enter_cluster(node, cx);
            return Ok(());
        }
        let config = FormingConfig { member: self.member(node), seeds: self.seeds(cx), seed: cx.rng.draw() };
        let forming = Box::new(Forming::new(config));
        self.log().roles.insert(node, NodeRole::Forming { forming, timer: None });
        self.form(node, cx, |forming, clock| forming.handle(clock, Input::Timeout))
    }

    fn enter_cluster(&mut self, node: usize, cx: &mut ClusterCx<'_>) {
        let me = self.member(node);
        let roll = RollCall::new(&me, &self.seeds(cx));
        let roster = Box::new(MembershipManager::new(me, None, self.patience));
        self.log().formed.insert(node);
        self.log().roles.insert(node, NodeRole::Formed { roster, roll });
        schedule(node, Duration::ZERO, MemberEvent::CallRoll, cx);
        if self.hosts.is_some() {
            self.start_process((node, false), cx);
        }
        self.follow_log(node, cx);
    }

    /// Calls the node's state machine, if the node is in no cluster, and carries out its outputs.
    pub(super) fn form(
        &mut self,
        node: usize,
        cx: &mut ClusterCx<'_>,
        call: impl FnOnce(&mut Forming, Instant),
    ) -> CheckResult {
        let Some(NodeRole::Forming { forming, timer }) = self.log().roles.get_mut(&node) else {
            return Ok(());
        };
        let clock = cx.net.clock(node, cx.now);
        call(forming, clock);
        let due = forming.poll_timeout();
        if let Some(at) = due.filter(|at| *timer != due || *at <= clock) {
            schedule(node, at.since(clock), MemberEvent::Form(Input::Timeout), cx);
        }
        *timer = due;
        for output in Vec::from_iter(std::iter::from_fn(|| forming.poll_output())) {
            cx.judge.tell(|| format!("node {} is in no cluster: {output:?}", node_id(node)));
            match output {
                Output::Ask { call, seed } => send(
                    node,
                    MemberEvent::Ask(
                        call,
                        node_at(&seed, &self.members).expect("no seed moves before the founding"),
                    ),
                    cx,
                ),
                Output::Join { call, node: to, .. } => send(node, MemberEvent::Join(call, index_of(to)), cx),
                Output::Found { cluster, founders } => self.on_found(node, cluster, founders, cx)?,
                Output::Joined { .. } => self.enter_cluster(node, cx),
                Output::Waiting(_) => {}
                // Its supervisor starts the node again, until an operator has accepted the new disk.
                Output::Fatal(
                    Fatal::UnderOldIdentity { .. }
                    | Fatal::Refused {
                        why: JoinRefusal::DiskReplaced { .. } | JoinRefusal::Removed { .. },
                        ..
                    },
                ) if self.members[node].host.has_new_disk() => {
                    cx.interventions.push(Intervention::Exit(node))
                }
                Output::Fatal(fatal) => {
                    return Err(broken("fatal", format!("node {}: {fatal}", node_id(node))));
                }
            }
        }
        Ok(())
    }

    fn on_found(
        &mut self,
        node: usize,
        cluster: ClusterId,
        founders: Founders,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        let ids = Vec::from_iter(founders.members().iter().map(|member| member.node));
        let log = self.log();
        match &log.cluster {
            Some((first, _)) if *first != cluster => {
                return Err(broken(
                    ONE_CLUSTER,
                    format!("node {} founds {cluster} beside {first}", node_id(node)),
                ));
            }
            Some(_) => {}
            None => {
                log.members = ids.iter().copied().zip(founders.members().iter().cloned()).collect();
                log.voters = ids.iter().copied().collect();
                log.cluster = Some((cluster, founders));
            }
        }
        if cx.config.balancing.is_some() {
            self.members[node].host.control.as_mut().expect("it is up").on_founded(ids);
        }
        self.enter_cluster(node, cx);
        Ok(())
    }

    pub(super) fn on_asked(
        &mut self,
        node: usize,
        call: CallId,
        to: usize,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        let (member, has_other_disk) = (self.member(to), self.has_other_disk(node));
        let log = self.log();
        let is_heard = can_call(node, to, cx);
        let heard = match log.roles.get(&to).filter(|_| is_heard) {
            None => IdentityQueryResult::Failed("no answer".into()),
            Some(NodeRole::Forming { forming, .. }) => IdentityQueryResult::Who(Box::new(forming.who())),
            Some(NodeRole::Formed { .. }) if has_other_disk => {
                IdentityQueryResult::Rejected(Rejection::DiskReplaced)
            }
            Some(NodeRole::Formed { .. }) => {
                let (cluster, founders) = log.cluster.clone().expect("a node is in it");
                let standing = FormationState::Formed { cluster, founders };
                IdentityQueryResult::Who(Box::new(NodeIdentityReport {
                    member,
                    seeds: self.seeds(cx),
                    standing,
                }))
            }
        };
        send(node, MemberEvent::Form(Input::Heard { call, from: Ok(vec![heard]) }), cx);
        if is_heard {
            schedule(to, Duration::ZERO, MemberEvent::Form(Input::AskedBy(node_id(node))), cx);
        }
        Ok(())
    }

    pub(super) fn on_joining(
        &mut self,
        node: usize,
        call: CallId,
        to: usize,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        let leader = self.oracle.leader.filter(|&leader| self.leader_is_well(leader, cx));
        let answer = match leader.filter(|_| can_call(node, to, cx) && self.is_reached(to, cx)) {
            Some(leader) => Ok(self.admit(leader, node, cx)),
            None => Err("the request has not reached a leader".into()),
        };
        send(node, MemberEvent::Form(Input::JoinAnswered { call, answer }), cx);
        Ok(())
    }

    /// Answers a request to join. As on a real node, the roster's outputs wait for its next look.
    fn admit(&mut self, leader: usize, node: usize, cx: &mut ClusterCx<'_>) -> JoinAnswer {
        let (cluster, founders) = self.log().cluster.clone().expect("it has a leader");
        let joining = ClusterJoinRequest { member: self.member(node), voter: true, cluster: None };
        let admission = self
            .with_roster(leader, cx, |roster, facts| roster.handle_joining(facts, cluster, false, &joining));
        let admitted = match admission {
            Ok(Admission::Known) => Ok(()),
            Ok(Admission::Add(member)) => self.act(leader, Action::Add(member), cx),
            Ok(Admission::Move(member)) => self.act(leader, Action::Move(member), cx),
            Ok(Admission::Refuse(why)) => return JoinAnswer::Refused(why),
            Err(error) => Err(error.why),
        };
        admitted.map_or_else(JoinAnswer::NotNow, |()| JoinAnswer::Welcome { cluster, founders })
    }

    pub(super) fn call_roll(&mut self, node: usize, cx: &mut ClusterCx<'_>) -> CheckResult {
        schedule(node, CALL_INTERVAL, MemberEvent::CallRoll, cx);
        let has_leader = self.oracle.leader.is_some() && self.is_reached(node, cx);
        let context = RollCallContext { has_leader, votes: self.votes(node) };
        let log = self.membership.as_mut().expect("the run has a real membership");
        let cluster = log.cluster.as_ref().expect("the node is in it").0;
        let Some(NodeRole::Formed { roll, .. }) = log.roles.get_mut(&node) else {
            unreachable!("it has entered")
        };
        let mut reached = Vec::new();
        for absentee in
            roll.poll_calls(self.members[node].host.control.as_ref().expect("it is up").image(), context)
        {
            let to = node_at(&absentee.at, &self.members).filter(|&to| can_call(node, to, cx));
            roll.handle_call_ended(&absentee.at, to.filter(|to| log.formed.contains(to)).map(node_id));
            reached.extend(to);
        }
        for to in reached {
            let at = (!self.has_other_disk(to)).then(|| self.members[node].host.address.clone());
            self.form(to, cx, |forming, clock| {
                forming.handle_member_call(clock, node_id(node), cluster, at)
            })?;
        }
        Ok(())
    }
}
