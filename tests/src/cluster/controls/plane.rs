//! Lets the simulator's world drive the control planes: their starts and stops, their events and their faults.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater::control::lease::LeaseDurations;
use highwater::control::{Input, LeaseId};
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::{FeatureLevel, Incarnation};
use highwater::metadata::request::Request;
use highwater_shards::handoff::{HandoffReport, ShardPlacements};
use highwater_shards::ids::{ConnId, NodeId, PartitionId, RegistrationEpoch, ShardId, TopicId};
use highwater_shards::mail::{Answer, Durability, ToControl, Token};
use highwater_shards::shard::BoxedHost;
use highwater_shards::time::Instant;

use super::admin::AdminWorkload;
use super::balancers::Balancers;
use super::handoffs::HandoffWorkload;
use super::harness::{self, HarnessSettings};
use super::members::LogMembership;
use super::oracle::MetadataLogOracle;
use super::plot::PlotState;
use super::{ControlPlanes, PlaneNode, SimClusterEvent, operator, plot, to_host};
use crate::checkers::CheckResult;
use crate::checkers::shard_views::ShardViewChecker;
use crate::clocks;
use crate::cluster::apps::Apps;
use crate::cluster::config::Config;
use crate::cluster::groups::{self, GroupWorkload};
use crate::cluster::judge::ClusterCheckers;
use crate::cluster::plane::{ClusterCx, FromShard};
use crate::cluster::transactions::{OF_CLIENT, TxnWorkload};
use crate::cluster::{node_id, space};
use crate::config::DamageScope;
use crate::front::{SimFront, SimWire};
use crate::net::ProcessState;
use crate::plane::{CommittedAssignments, KafkaOutput, Plane};
use crate::world::{self, ControlFault};

impl Plane<SimWire> for ControlPlanes {
    type Event = SimClusterEvent;
    type Judge = ClusterCheckers;

    fn new(config: &Config) -> Self {
        Self {
            oracle: MetadataLogOracle::new(),
            members: (0..config.nodes).map(PlaneNode::new).collect(),
            committed_assignments: CommittedAssignments::new(),
            topic_last: TopicId::default(),
            has_changed: false,
            is_healing: false,
            is_idle: false,
            // This makes a session about as long as a lease.
            patience: config.session / 5,
            quorum_at: Instant::ZERO,
            elect_at: Instant::ZERO,
            leases_asked: BTreeMap::new(),
            last_lease: 0,
            stops_before_registration: 0,
            handovers: 0,
            controllers_replaced: 0,
            handoffs: HandoffWorkload::default(),
            balancers: Balancers::default(),
            groups: GroupWorkload::default(),
            transactions: TxnWorkload::new(),
            apps: config.has_apps().then(|| Apps::new(config)),
            admin: config.administers.then(|| AdminWorkload::new(config)),
            membership: config.users.as_ref().map(|_| LogMembership::default()),
            plot: config.users.as_ref().map(PlotState::new),
            hosts: config
                .users
                .as_ref()
                .filter(|users| users.plot == crate::cluster::users::Plot::Hosts)
                .map(|_| Default::default()),
            entries_checked: 0,
        }
    }

    fn begin(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        cx.later.push((cx.now + self.patience, SimClusterEvent::Tick));
        cx.later.push((cx.now + self.patience * 4, SimClusterEvent::Create));
        if cx.config.handoff_every.is_some() {
            cx.later.push((cx.now + cx.config.fault_free_start / 2, SimClusterEvent::Handoff));
        }
        if self.admin.is_some() {
            cx.later.push((cx.now + cx.config.fault_free_start, SimClusterEvent::Administer));
        }
        self.groups.begin(cx.config, cx);
        // A single node has no other copy of what it has acknowledged from memory.
        let is_volatile = cx.config.topics.iter().any(|topic| topic.durability == Durability::Replicated);
        cx.judge.allows_loss =
            cx.config.allows_loss || (cx.config.is_single_node && (is_volatile || cx.config.rot));
        cx.judge.has_sound_disks = cx.config.users.is_some() || (cx.config.is_single_node && !cx.config.rot);
        cx.judge.is_calm = cx.config.users.as_ref().is_some_and(|users| users.is_calm);
        if let Some(DamageScope::OneNode(victim)) = cx.config.damage {
            cx.judge.victim = Some(node_id(victim));
        }
        Ok(())
    }

    fn start(&mut self, node: usize, cx: &mut ClusterCx<'_>) -> CheckResult {
        let delay = cx.config.far_links.iter().map(|links| links[node].delay).max();
        let settings = HarnessSettings {
            slack: highwater_shards::round_trip::slack(2 * delay.unwrap_or_default()),
            seed: cx.rng.draw(),
            shards: cx.config.shards[node],
            lease: LeaseDurations::of(self.patience),
            placement: self.admin.as_mut().map(AdminWorkload::placement).unwrap_or_default(),
            // Few coordinators last for the usual 3 s while there are faults.
            first_rebalance_delay: Duration::from_millis(*cx.rng.pick(&[0, 100, 3000])),
            feature_level: if cx.config.outdated == Some(node) && self.members[node].host.incarnation == 0 {
                FeatureLevel::TIERS
            } else if cx.config.quorum
                || cx.config.has_apps()
                || cx.config.forgets
                || cx.config.balancing.is_some()
                || cx.config.users.is_some()
                || cx.config.space.is_some()
                || cx.config.triggers()
                || matches!(cx.config.damage, Some(DamageScope::OneNode(_)))
            {
                FeatureLevel::HIGHEST
            } else if cx.config.groups || cx.config.transactions || cx.config.repairs() {
                FeatureLevel::REPAIR
            } else {
                FeatureLevel::FIRST
            },
            file: self.plot.as_mut().map(|plot| plot.read_file(node).defaults()),
        };
        let member = &mut self.members[node];
        (member.stopped, member.timer) = (false, None);
        member.shard_views = ShardViewChecker::default();
        member.host.rack = match &cx.config.users {
            Some(users) => users.rack(node),
            None => cx.config.balancing.as_ref().and_then(|run| run.rack(node)),
        };
        member.host.start(&self.oracle, settings);
        if cx.config.apps.mirror {
            // This is the entropy that comes closest to the ids of a Kafka.
            member.host.control =
                member.host.control.take().map(|control| control.with_producer_ids(0, Default::default()));
        }
        let wall_ms = clocks::date_ms(cx.config.seed) + clocks::wall_ms(cx.now);
        member
            .host
            .control
            .as_mut()
            .expect("it has just started")
            .set_wall_clock(cx.net.clock(node, cx.now), wall_ms);
        let incarnation = member.host.incarnation;
        assert_eq!(incarnation, cx.net.node(node).incarnation, "both count the starts");
        if self.membership.is_some() {
            self.find_cluster(node, cx)?;
        } else {
            self.follow_log(node, cx);
        }
        self.start_balancer(node, cx)
    }

    fn down(&mut self, node: usize) {
        self.members[node].host.end();
        self.handoffs.on_down(node);
        self.hosts.iter_mut().for_each(|hosts| hosts.end(node));
        self.admin.iter_mut().for_each(|admin| admin.on_down(node));
        self.membership.iter_mut().for_each(|log| drop(log.roles.remove(&node)));
        self.apps.iter().for_each(|apps| apps.on_down(node));
        // The other nodes notice this at the next heartbeat.
    }

    fn replace_disk(&mut self, node: usize) {
        self.members[node].host.replace_disk(&self.oracle);
    }

    fn hosts(&mut self, node: usize, raft_state: ProcessState) -> Vec<BoxedHost<SimFront>> {
        self.apps.as_ref().map(|apps| apps.start(node, raft_state)).unwrap_or_default()
    }

    fn on_answer(&mut self, node: usize, shard: ShardId, asker: (ConnId, Token), answer: Answer) {
        self.apps.as_ref().expect("they have asked").on_answer(node, shard, asker, answer);
    }

    fn on_kafka_output(&mut self, conn: ConnId, output: KafkaOutput) {
        self.apps.as_ref().expect("they have connected").on_kafka_output(conn, output);
    }

    fn has_work(&self) -> bool {
        self.entries_checked < self.oracle.len() || self.apps.as_ref().is_some_and(Apps::has_work)
    }

    fn work(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        if self.apps.as_ref().is_some_and(Apps::has_work) {
            self.run_apps(cx)?;
        }
        self.check_entries(cx)
    }

    fn on_shard_message(
        &mut self,
        node: usize,
        shard: ShardId,
        said: FromShard,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        if let ToControl::AlterIsr { changes } = &said {
            cx.judge.tell(|| format!("node {} proposes {changes:?}", node_id(node)));
        }
        let message = match said {
            ToControl::Answer { number, answer } if number & OF_CLIENT != 0 => {
                return self.transactions.on_answer(number, answer, cx);
            }
            ToControl::HandOver(handovers) => {
                cx.judge.tell(|| format!("node {} proposes {handovers:?}", node_id(node)));
                self.handovers += handovers.len() as u64;
                ToControl::HandOver(handovers)
            }
            ToControl::Handoff(report) => {
                self.handoffs.done += u64::from(matches!(report, HandoffReport::Arrived(_)));
                ToControl::Handoff(report)
            }
            ToControl::Dial { .. } | ToControl::Stats { .. } => return Ok(()),
            other => other,
        };
        self.input(node, Input::FromShard { shard, message }, cx)
    }

    fn on_event(&mut self, event: SimClusterEvent, cx: &mut ClusterCx<'_>) -> CheckResult {
        let is_for = match &event {
            SimClusterEvent::Node(node, incarnation, _)
            | SimClusterEvent::Group(groups::GroupWorkloadEvent::Ask { node, incarnation, .. }) => {
                Some((*node, *incarnation))
            }
            _ => None,
        };
        if let Some((node, incarnation)) = is_for {
            if !cx.net.is_incarnation(node, incarnation) {
                return Ok(());
            }
            let pause = cx.net.pause_left(node, cx.now);
            if !pause.is_zero() {
                cx.later.push((cx.now + pause, event));
                return Ok(());
            }
        }
        let controller = cx.net.controller();
        let soon = cx.now + cx.rng.tailed(&cx.config.net);
        match event {
            SimClusterEvent::Apps => self.run_apps(cx),
            SimClusterEvent::Tick => self.on_tick(cx).and_then(|()| self.follow_plot(cx)),
            SimClusterEvent::Balance => self.step_balancers(cx),
            SimClusterEvent::Administer => self.administer(cx),
            SimClusterEvent::Handoff => self.hand_off(cx),
            SimClusterEvent::Transaction(number) => {
                if self.is_healing {
                    self.transactions.heal();
                }
                self.transactions.turn(number, self.oracle.newest(), cx)
            }
            SimClusterEvent::Create => {
                self.on_create(cx);
                Ok(())
            }
            SimClusterEvent::Node(node, incarnation, event) => {
                self.on_node_event(node, incarnation, event, cx)
            }
            SimClusterEvent::Arrive { origin, term, entry } => {
                let (node, incarnation, proposal) = origin;
                let Some(leader) = self.oracle.leader.filter(|&l| self.leader_is_well(l, cx)) else {
                    // The node's driver tries again until the log has a leader.
                    cx.later.push((cx.now + self.patience, SimClusterEvent::Arrive { origin, term, entry }));
                    return Ok(());
                };
                let is_lost = node != leader && (!cx.net.is_open(node, controller) || cx.rng.chance(20));
                // The driver sends these in no later term.
                let ends_a_node =
                    |it: &Command| matches!(it, Command::RemoveNode { .. } | Command::LoseDisk { .. });
                let is_over = term != self.oracle.term && entry.commands.iter().any(ends_a_node);
                if is_lost || is_over || self.admin_fault_strikes(40) {
                    cx.later.push((soon, to_host(node, incarnation, harness::HarnessEvent::Lost(proposal))));
                    return Ok(());
                }
                if let Some(run) = &cx.config.balancing {
                    self.balancers.checker.on_entry(cx.now, &entry, self.oracle.newest(), run)?;
                }
                let fenced = groups::FencingCheck::of(&entry, self.oracle.newest());
                self.append(entry, Some(origin), cx);
                fenced.check(self.oracle.newest())
            }
            SimClusterEvent::LeaseRequested { node, incarnation, asking, asked } => {
                let leader = self.oracle.leader.filter(|&l| l != node && self.is_reached(l, cx));
                let Some(leader) = leader.filter(|&l| self.members[l].host.control.is_some()) else {
                    return Ok(());
                };
                self.last_lease += 1;
                let id = LeaseId(self.last_lease);
                self.leases_asked.insert(id, (node, incarnation, asked));
                let raft_state = self.raft_state(leader, node, cx);
                self.input(leader, Input::LeaseAsked { id, asking, standing: raft_state }, cx)
            }
            SimClusterEvent::Group(groups::GroupWorkloadEvent::Turn(member)) => {
                self.groups.turn(member, self.oracle.newest(), cx);
                Ok(())
            }
            SimClusterEvent::Group(groups::GroupWorkloadEvent::Watch(group)) => {
                self.groups.watch(group, self.oracle.newest(), cx);
                Ok(())
            }
            SimClusterEvent::Group(groups::GroupWorkloadEvent::Ask { node, id, mut request, .. }) => {
                let image = self.members[node].host.control.as_ref().expect("it is up").image();
                self.groups.coordinator_checker.on_request(cx.now, node, image, id, &mut request);
                cx.judge.tell(|| format!("node {} is asked {id:?}: {request:?}", node_id(node)));
                self.groups.arrive(id);
                self.input(node, Input::Local { id, request: Request::Group(request) }, cx)
            }
            SimClusterEvent::Group(groups::GroupWorkloadEvent::Hear { id, reply }) => {
                self.groups.hear(id, reply, cx)
            }
        }
    }

    fn inflict(&mut self, control_fault: ControlFault, cx: &mut ClusterCx<'_>) -> CheckResult {
        match control_fault {
            ControlFault::Disturb => return self.disturb(cx),
            ControlFault::Operate => self.operate(cx),
            ControlFault::Commit => self.change_commit(cx),
            ControlFault::Topics if cx.config.space.is_some() => {
                self.append(Entry { commands: vec![Command::DeleteTopics(vec![space::LARGE])] }, None, cx);
            }
            ControlFault::Topics => self.create_or_delete(cx),
            ControlFault::BumpEpoch => self.fence(true, cx),
            ControlFault::LoseLeader => self.fence(false, cx),
            ControlFault::StaleDelta => self.repeat_old_delta(cx),
        }
        Ok(())
    }

    /// Stops the node cleanly: its leaderships move to other nodes, then its shards stop.
    fn stop(&mut self, node: usize, cx: &mut ClusterCx<'_>) -> CheckResult {
        self.members[node].host.stopping = true;
        self.input(node, Input::Stop { deadline: cx.config.disk_wait_max() }, cx)
    }

    fn is_stopping(&self, node: usize) -> bool {
        self.members[node].host.stopping
    }

    fn has_stopped(&self, node: usize) -> bool {
        self.members[node].stopped
    }

    fn is_ready(&self, node: usize, _: ShardId) -> bool {
        self.members[node].host.ready && !self.members[node].host.stopping
    }

    fn partitions(&self, config: &Config) -> impl Iterator<Item = PartitionId> {
        let is_kept = |id: &PartitionId| self.plot.as_ref().is_none_or(|plot| !plot.written_off.contains(id));
        self.committed_assignments.keys().copied().filter(|id| config.is_for_clients(*id)).filter(is_kept)
    }

    fn committed_assignments(&self) -> Option<&CommittedAssignments> {
        Some(&self.committed_assignments)
    }

    fn holders(&self, id: PartitionId) -> impl Iterator<Item = NodeId> {
        let state = self.oracle.newest().partition(id);
        state.into_iter().flat_map(|state| state.isr.iter().chain(&state.elr)).copied()
    }

    fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    fn heal(&mut self, _: &mut ClusterCx<'_>) {
        self.is_healing = true;
        self.apps.iter().for_each(Apps::heal);
    }

    fn is_whole(&self) -> bool {
        self.why_replicas_unrecovered().is_none()
    }

    fn why_unrecovered(&self) -> Option<String> {
        let why_unrecovered = self
            .why_replicas_unrecovered()
            .or_else(|| self.why_plot_unfinished())
            .or_else(|| self.why_admin_unfinished())
            .or_else(|| self.handoffs.why_unrecovered())
            .or_else(|| self.balancers.why_unrecovered());
        let why_unrecovered = why_unrecovered.or_else(|| {
            self.apps.as_ref().filter(|apps| !apps.is_over()).map(|_| "the applications are not done".into())
        });
        why_unrecovered
            .or_else(|| self.groups.why_unrecovered())
            .or_else(|| self.transactions.why_unrecovered())
    }

    fn homes(&self, node: usize) -> Option<ShardPlacements> {
        Some(self.members[node].host.homes())
    }

    fn registration(&self, node: usize) -> Option<RegistrationEpoch> {
        let member = &self.members[node];
        let info = member.host.control.as_ref()?.image().nodes.get(&node_id(node))?;
        (info.incarnation == Incarnation(u64::from(member.host.incarnation))).then_some(info.epoch)
    }

    fn hand_over(&mut self, next: &[(PartitionId, NodeId)], cx: &mut ClusterCx<'_>) {
        self.elect_leaders(next, cx);
    }

    fn reassign(&mut self, id: PartitionId, replicas: Vec<NodeId>, cx: &mut ClusterCx<'_>) {
        self.append(Entry { commands: vec![operator::reassign(id, Some(replicas))] }, None, cx);
    }

    fn count(&self, counts: &mut world::Counts) {
        counts.stops_before_registration = self.stops_before_registration;
        (counts.transactions_committed, counts.aborted_batches_skipped) = self.transactions.checker.counts();
        self.apps.iter().for_each(|apps| apps.count(counts));
        self.admin.iter().for_each(|admin| counts.add(&admin.counts));
        if let (Some(plot), Some(log)) = (&self.plot, &self.membership) {
            (counts.forced_removals, counts.refused_removals) = (plot.forced_removals, plot.refused_removals);
            counts.partitions_written_off = plot.written_off.len() as u64;
            counts.changes_of_voters = log.voter_changes;
            counts.add(&plot.counts);
            counts.tiered_topics = u64::from(self.oracle.newest().topic(plot::TIERED).is_some());
        }
        counts.rewound_batches_refused = self.transactions.rewound_batches_refused;
        if let Some(hosts) = &self.hosts {
            (counts.addresses_changed, counts.calls_of_copies_refused) = (hosts.moves, hosts.copies_refused);
        }
        counts.handovers = self.handovers;
        counts.controllers_replaced = self.controllers_replaced;
        counts.handoffs = self.handoffs.done;
        counts.moves_of_the_balancer = self.balancers.checker.moves;
        counts.group_commits = self.groups.commits;
        counts.group_rebalances = self.groups.rebalances;
    }
}
