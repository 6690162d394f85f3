//! Drives the balancer of each node, in the runs of [`crate::cluster::balancing`].

use std::collections::BTreeMap;
use std::time::Duration;

use highwater::control::balancing::{LoadReport, NodeBalancer};
use highwater::control::{Input, LocalId};
use highwater::metadata::balance::BalanceChange;
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request};
use highwater_shards::ids::{NodeId, TopicId};
use highwater_shards::time::Instant;

use super::leader::is_linked;
use super::{ControlPlanes, SimClusterEvent};
use crate::checkers::CheckResult;
use crate::checkers::balance::{BalanceChecker, check_even, ensure, partitions};
use crate::checkers::relief::RelievedDisk;
use crate::cluster::apps::Apps;
use crate::cluster::balancing::BalancingScenario;
use crate::cluster::plane::ClusterCx;
use crate::cluster::{index_of, node_id};

pub(super) const OF_BALANCER: LocalId = LocalId(u64::MAX);
const STEP: Duration = Duration::from_millis(10);
/// The cluster is at rest once a whole one has not moved anything for this long. A new controller knows the traffic by then.
const REST: Duration = Duration::from_millis(3500);
/// How long it then has to stay at rest.
const STEADY: Duration = Duration::from_millis(1000);

#[derive(Debug, Default)]
pub(super) struct Balancers {
    /// The balancer of each node that has started, and whether it waits for a reply.
    nodes: BTreeMap<usize, (NodeBalancer, bool)>,
    pub checker: BalanceChecker,
    /// The first node's disk, which has a size only if the run has a full disk.
    disk: RelievedDisk,
    moves_seen: u64,
    quiet_for: Duration,
}

impl Balancers {
    pub fn on_reply(&mut self, node: usize, reply: &Reply) {
        let (Some((balancer, waits)), Reply::Reassign(results)) = (self.nodes.get_mut(&node), reply) else {
            unreachable!("a balancer has asked for moves")
        };
        balancer.handle_results(results);
        *waits = false;
    }

    pub fn why_unrecovered(&self) -> Option<String> {
        (!self.nodes.is_empty() && self.quiet_for < REST + STEADY)
            .then(|| "the balancer is not at rest".into())
    }
}

impl ControlPlanes {
    pub(super) fn start_balancer(&mut self, node: usize, cx: &mut ClusterCx<'_>) -> CheckResult {
        let Some(run) = &cx.config.balancing else { return Ok(()) };
        if self.balancers.nodes.is_empty() {
            cx.later.push((cx.now, SimClusterEvent::Balance));
        }
        let new = (NodeBalancer::new(node_id(node), run.balancer, true), false);
        let has_returned = self.balancers.nodes.insert(node, new).is_some();
        if node < run.founders && self.membership.is_none() {
            let control = self.members[node].host.control.as_mut().expect("it has just started");
            control.on_founded((0..run.founders).map(node_id).collect());
        }
        if has_returned && run.is_calm {
            self.balancers.checker.check_return(cx.now, node_id(node), self.oracle.newest(), run)?;
        }
        Ok(())
    }

    pub(super) fn step_balancers(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        let run = cx.config.balancing.as_ref().expect("only such runs have balancers");
        cx.later.push((cx.now + STEP, SimClusterEvent::Balance));
        self.operate_balancer(run, cx);
        if run.has_full_disk {
            self.balancers.disk.step(cx.now, node_id(0), self.oracle.newest(), run);
        }
        for node in 0..cx.config.nodes {
            let control = self.members[node].host.control.as_ref().filter(|_| cx.net.runs(node, cx.now));
            let (Some(control), Some((balancer, waits @ false))) =
                (control, self.balancers.nodes.get_mut(&node))
            else {
                continue;
            };
            let (clock, image) = (cx.net.clock(node, cx.now), control.image());
            if balancer.poll_survey(clock, image) {
                let mut reports = reports(self.oracle.newest(), run, cx);
                reports.entry(node_id(0)).and_modify(|report| report.disk = self.balancers.disk.report());
                balancer.handle_reports(clock, image, &reports);
            }
            let changes = balancer.poll_changes(clock, image);
            if !changes.is_empty() {
                *waits = true;
                cx.judge.tell(|| format!("the balancer of node {} proposes {changes:?}", node_id(node)));
                self.input(node, Input::Local { id: OF_BALANCER, request: Request::Balance(changes) }, cx)?;
            }
        }
        if run.is_calm {
            self.balancers.checker.check_replacements(
                cx.now,
                self.oracle.newest(),
                &cx.judge.unserved,
                run,
            )?;
        }
        self.check_rest(run)
    }

    /// Pins one partition. Now and then it pauses the balancer, and unpins what other operators have placed.
    fn operate_balancer(&mut self, run: &BalancingScenario, cx: &mut ClusterCx<'_>) {
        let balance = &self.oracle.newest().balance;
        let change = match balance.is_paused {
            _ if self.committed_assignments.is_empty() => return,
            _ if balance.pinned.is_empty() => {
                BalanceChange::Pin { topic: TopicId(1), indexes: 0..1, is_pinned: true }
            }
            true if self.is_healing || cx.rng.chance(100) => BalanceChange::Pause(false),
            false if !self.is_healing && !run.is_calm && cx.rng.chance(3) => BalanceChange::Pause(true),
            false if !self.is_healing && self.apps.is_some() && cx.rng.chance(30) => {
                let topic = cx.rng.pick(&Vec::from_iter(balance.pinned.iter().copied())).topic;
                BalanceChange::Pin { topic, indexes: 0..u32::MAX, is_pinned: false }
            }
            _ => return,
        };
        self.append(Entry { commands: vec![Command::Balance(change)] }, None, cx);
    }

    fn check_rest(&mut self, run: &BalancingScenario) -> CheckResult {
        let is_left_alone = self.is_healing && self.apps.as_ref().is_none_or(Apps::is_over);
        let is_whole = is_left_alone && self.why_replicas_unrecovered().is_none();
        let Balancers { checker, disk, moves_seen, quiet_for, .. } = &mut self.balancers;
        let has_moved = std::mem::replace(moves_seen, checker.moves) != checker.moves;
        // Applications add partitions, whose average traffic rises for long. They and users have too few to be even.
        let is_steady = self.apps.is_none() && self.plot.is_none();
        ensure(!is_steady || !has_moved || *quiet_for < REST, || {
            "a steady load has moved a partition".into()
        })?;
        *quiet_for = if is_whole && !has_moved { *quiet_for + STEP } else { Duration::ZERO };
        disk.check(&checker.reliefs, *quiet_for == REST)?;
        if *quiet_for == REST && is_steady && !run.has_full_disk {
            check_even(self.oracle.newest(), run)
        } else {
            Ok(())
        }
    }
}

/// Returns the reports of the nodes that the controller reaches.
fn reports(image: &Image, run: &BalancingScenario, cx: &ClusterCx<'_>) -> BTreeMap<NodeId, LoadReport> {
    let reached = image.nodes.keys().filter(|node| image.serves(**node) && is_linked(index_of(**node), cx));
    let mut reports: BTreeMap<_, _> = reached.map(|node| (*node, LoadReport::default())).collect();
    for (id, state) in partitions(image).filter(|(id, _)| !cx.judge.unserved.contains(id)) {
        if let Some(report) = state.leader.and_then(|leader| reports.get_mut(&leader)) {
            let [bytes, rate] = run.weight(id);
            report.led.push((id, bytes, (rate as f64 * cx.now.since(Instant::ZERO).as_secs_f64()) as u64));
        }
    }
    reports
}
