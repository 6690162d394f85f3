//! Runs a real control plane ([`Control`]) on each node of a simulated cluster.
//!
//! A [`MetadataLogOracle`] replaces the metadata Raft log. The oracle is a single list of committed entries, with one leader at a
//! time. The simulation delays the delivery of entries and drops some proposals. It elects a new leader when the
//! current leader cannot reach a majority. It also delivers leases, and gossip about nodes that died or joined.
//!
//! All nodes vote, except in a users' cluster. There the nodes' own state machines found the cluster and choose its voters.

mod addresses;
mod admin;
mod balancers;
mod forming;
mod handoffs;
pub mod harness;
mod leader;
mod members;
pub(crate) mod operator;
pub mod oracle;
mod plane;
mod plot;
mod single_node;

use std::collections::BTreeMap;
use std::time::Duration;

use highwater::control::lease::LeaseRequest;
use highwater::control::{Control, Input, LeaseId, Output};
use highwater::metadata::command::Entry;
use highwater::metadata::image::FeatureLevel;
use highwater::metadata::request::{Reply, Request};
use highwater_shards::host::GuestId;
use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, TopicId};
use highwater_shards::mail::{Assignment, FromControl, Op, ToControl};
use highwater_shards::marks;
use highwater_shards::time::Instant;

use self::admin::AdminWorkload;
use self::balancers::{Balancers, OF_BALANCER};
use self::handoffs::HandoffWorkload;
use self::harness::ControlHarness;
use self::members::{LogMembership, MemberEvent, OF_ROSTER};
pub use self::operator::{prefer_another, reassign, set};
use self::oracle::{EntryOrigin, MetadataLogOracle};
use self::plot::{OF_PLOT, PlotState};
use super::apps::{Apps, OF_APPS, TaskEffect};
use super::groups::{self, GroupWorkload};
use super::plane::{ClusterCx, assignment, translated};
use super::transactions::{OF_TRANSACTIONS, TxnWorkload};
use super::{index_of, node_id};
use crate::checkers::images::{self, ImageChecker};
use crate::checkers::progress::move_must_end;
use crate::checkers::shard_views::ShardViewChecker;
use crate::checkers::{CheckResult, broken, partitions};
use crate::front::is_kafka;
use crate::plane::CommittedAssignments;

/// Interval between heartbeats, and between lease renewals, in an idle cluster.
/// The long interval saves simulation steps while a run waits up to 45 s for a dead group member's session to expire.
const IDLE_STEP: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct ControlPlanes {
    oracle: MetadataLogOracle,
    members: Vec<PlaneNode>,
    committed_assignments: CommittedAssignments,
    /// The latest of the run's own topics that was created.
    topic_last: TopicId,
    has_changed: bool,
    is_healing: bool,
    /// Whether the cluster has recovered from all faults, and only the consumer groups have yet to settle.
    is_idle: bool,
    /// How long followers of the metadata log wait for its leader before they elect another one.
    patience: Duration,
    /// When the leader of the metadata log last reached a majority.
    quorum_at: Instant,
    elect_at: Instant,
    /// Lease requests that await an answer from the metadata leader.
    /// Each value holds the requesting node's index, that node's incarnation, and the time of the request.
    leases_asked: BTreeMap<LeaseId, (usize, u32, Instant)>,
    last_lease: u64,
    stops_before_registration: u64,
    handovers: u64,
    controllers_replaced: u64,
    handoffs: HandoffWorkload,
    balancers: Balancers,
    groups: GroupWorkload,
    transactions: TxnWorkload,
    apps: Option<Apps>,
    admin: Option<AdminWorkload>,
    /// `None` if all nodes are voters from the start.
    membership: Option<LogMembership>,
    plot: Option<PlotState>,
    /// `None` if addresses never change, and no disk exists twice.
    hosts: Option<addresses::Hosts>,
    /// Number of entries of the metadata log that the checkers have seen.
    entries_checked: usize,
}

#[derive(Debug)]
struct PlaneNode {
    host: ControlHarness,
    stopped: bool,
    /// The time of the controller's last contact with this node.
    heard: Instant,
    /// Whether the other nodes were told that this node is dead.
    is_reported_dead: bool,
    timer: Option<Instant>,
    /// Number of times that the timer was set. Timer events that carry an older number are ignored.
    timers: u64,
    images: ImageChecker,
    shard_views: ShardViewChecker,
}

#[derive(Debug)]
pub enum SimClusterEvent {
    /// The leader of the metadata log sends a heartbeat.
    Tick,
    /// Creates the topics once all nodes are registered.
    Create,
    /// An operator moves a replica to another shard of its node.
    Handoff,
    /// The administrator sends a request.
    Administer,
    /// The balancers take a step.
    Balance,
    /// A proposal reaches the leader of the metadata log.
    Arrive {
        origin: EntryOrigin,
        /// The term that its node knew when it proposed.
        term: u64,
        entry: Entry,
    },
    /// A node's request for a lease reaches the leader of the metadata log.
    LeaseRequested {
        node: usize,
        incarnation: u32,
        asking: LeaseRequest,
        asked: Instant,
    },
    /// An event for one node: the node's index, its incarnation (start count), and the event.
    /// The event is dropped if that incarnation has ended.
    Node(usize, u32, PlaneNodeEvent),
    Group(groups::GroupWorkloadEvent),
    /// A transactional client's timer fires, and the client acts. The value is the timer's id.
    Transaction(u64),
    /// A timer of the applications' tasks is due.
    Apps,
}

#[derive(Debug)]
pub enum PlaneNodeEvent {
    Host(harness::HarnessEvent),
    /// The node applies the next entry of the metadata log.
    Deliver,
    Timer(u64),
    /// The node should ask the controller to renew its partition leadership lease.
    AskForLease,
    /// A transactional client's operation on a partition reaches the node. The first field is the request id.
    Op(u64, PartitionId, Op),
    Member(MemberEvent),
}

impl PlaneNode {
    fn new(node: usize) -> Self {
        let host = ControlHarness::new(node_id(node));
        Self {
            host,
            stopped: false,
            heard: Instant::ZERO,
            is_reported_dead: false,
            timer: None,
            timers: 0,
            images: ImageChecker::default(),
            shard_views: ShardViewChecker::default(),
        }
    }
}

impl ControlPlanes {
    fn input(&mut self, node: usize, input: Input, cx: &mut ClusterCx<'_>) -> CheckResult {
        let clock = cx.net.clock(node, cx.now);
        let member = &mut self.members[node];
        let outputs = member.host.handle(clock, input)?;
        cx.marks.extend(marks::take().map(|mark| (node, mark)));
        let (incarnation, timer) =
            (member.host.incarnation, member.host.control.as_ref().and_then(Control::poll_timeout));
        if timer != member.timer {
            (member.timer, member.timers) = (timer, member.timers + 1);
            if let Some(at) = timer {
                cx.later.push((
                    cx.now + at.since(clock),
                    SimClusterEvent::Node(node, incarnation, PlaneNodeEvent::Timer(member.timers)),
                ));
            }
        }
        for output in outputs {
            self.on_output(node, output, cx)?;
        }
        Ok(())
    }

    fn on_output(&mut self, node: usize, output: Output, cx: &mut ClusterCx<'_>) -> CheckResult {
        let incarnation = self.members[node].host.incarnation;
        let soon = cx.now + cx.rng.tailed(&cx.config.net);
        if let Output::ToShard { shard, message } = &output {
            self.members[node].shard_views.on_told(node_id(node), *shard, message)?;
        }
        match output {
            Output::Propose { proposal, entry } => {
                images::check_proposed(&entry)?;
                let (origin, term) = ((node, incarnation, proposal), self.members[node].host.term);
                cx.later.push((soon, SimClusterEvent::Arrive { origin, term, entry }));
            }
            Output::ToShard { shard, message } => match message {
                FromControl::Reply { conn, token, reply: Reply::NewProducerId(Err(_)) }
                    if GuestId::at(conn).is_none() && !is_kafka(conn) =>
                {
                    // The control plane refused the request of a client session, which is repeated.
                    let message = ToControl::Request { conn, token, request: Request::NewProducerId };
                    let again = harness::HarnessEvent::Input(Input::FromShard { shard, message });
                    cx.later.push((cx.now + self.patience * 2, to_host(node, incarnation, again)));
                }
                message => {
                    if let (Some(apps), FromControl::Delta { view, .. } | FromControl::Placed(_, view)) =
                        (&self.apps, &message)
                    {
                        apps.on_applied(node, view);
                    }
                    if let (Some(apps), FromControl::Lease { until }) = (&self.apps, &message) {
                        apps.on_lease(node, *until);
                    }
                    if let (Some(plot), FromControl::Delta { assign, .. }) = (&mut self.plot, &message) {
                        plot.check_assigned(node, assign)?;
                    }
                    cx.out.push((node, shard, translated(message, cx.config)));
                }
            },
            Output::Keep { id, .. } if self.admin_fault_strikes(50) => {
                let failed = Input::KeepFailed { id, reason: "disk full".to_owned() };
                keep(node, incarnation, harness::HarnessEvent::Input(failed), cx);
            }
            Output::Keep { id, changes } => {
                keep(node, incarnation, harness::HarnessEvent::Keep(id, changes, Vec::new()), cx)
            }
            Output::KeepWithArrivals { id, changes, arrivals } => {
                keep(node, incarnation, harness::HarnessEvent::Keep(id, changes, arrivals), cx);
            }
            Output::LocalReply { id: OF_BALANCER, reply } => self.balancers.on_reply(node, &reply),
            Output::LocalReply { id: OF_PLOT, reply } if self.plot.is_some() => {
                cx.judge.tell(|| format!("the operator is told {reply:?}"));
                self.plot.iter_mut().for_each(|plot| plot.on_reply(&reply));
            }
            Output::LocalReply { id, reply } if id.0 & OF_ROSTER != 0 && self.membership.is_some() => {
                self.on_recorded(node, id, reply, cx)
            }
            Output::Moved { result, .. } => self.on_moved(node, &result, cx),
            Output::AskForLease { asking, asked, .. } => {
                if cx.net.is_open(node, cx.net.controller()) {
                    cx.later
                        .push((soon, SimClusterEvent::LeaseRequested { node, incarnation, asking, asked }));
                }
            }
            Output::AnswerLease { id, granted } => {
                let (node, incarnation, asked) =
                    self.leases_asked.remove(&id).expect("each request is answered once");
                if granted
                    && cx.net.is_incarnation(node, incarnation)
                    && cx.net.is_open(cx.net.controller(), node)
                {
                    cx.later.push((
                        soon,
                        to_host(node, incarnation, harness::HarnessEvent::Input(Input::Leased { asked })),
                    ));
                }
            }
            Output::CallTxn { id, node: to, request } => {
                self.transactions.call(node, id, index_of(to), request, cx)
            }
            Output::LocalReply { id, reply } if id.0 & OF_APPS != 0 => {
                self.apps.as_ref().expect("they have asked").on_reply(node, id, reply)
            }
            Output::LocalReply { id, reply } if id.0 & OF_TRANSACTIONS != 0 => {
                self.transactions.on_reply(node, id, reply, cx)?
            }
            Output::LocalReply { id, reply } => {
                if let Some(admin) = &mut self.admin {
                    cx.judge.tell(|| format!("node {} answers {id:?}: {reply:?}", node_id(node)));
                    admin.on_reply(id, &reply, self.oracle.newest())?;
                } else if let Reply::Group(reply) = reply {
                    cx.judge.tell(|| format!("node {} answers {id:?}: {reply:?}", node_id(node)));
                    self.groups.coordinator_checker.on_reply(cx.now, id, &reply)?;
                    cx.later
                        .push((soon, SimClusterEvent::Group(groups::GroupWorkloadEvent::Hear { id, reply })));
                }
            }
            Output::Ready => {}
            Output::Stopped { late, clean } => {
                if !late.is_empty() && cx.net.runs(node, cx.now) {
                    let what = format!("shards {late:?} of node {} did not stop", node_id(node));
                    return Err(broken("I11 liveness", what));
                }
                self.members[node].stopped = true;
                self.stops_before_registration += u64::from(clean.is_none());
            }
            Output::Fatal(_) => unreachable!("the host has reported it"),
        }
        Ok(())
    }

    fn append(&mut self, entry: Entry, origin: Option<EntryOrigin>, cx: &mut ClusterCx<'_>) {
        self.oracle.append(entry, origin);
        let image = self.oracle.newest();
        self.groups.coordinator_checker.on_image(cx.now, image);
        if let Some(apps) = &self.apps {
            apps.on_committed(cx.now, image);
        }
        if self.apps.is_some()
            || self.admin.is_some()
            || cx.config.features.topics
            || cx.config.space.is_some()
        {
            let assigned = self.committed_assignments.len();
            self.committed_assignments.retain(|id, _| image.topic_by_id(id.topic).is_some());
            // Producers do not use the topics that applications delete.
            self.has_changed |= self.apps.is_none() && self.committed_assignments.len() < assigned;
        }
        for (node, member) in self.members.iter_mut().enumerate() {
            if std::mem::take(&mut member.host.awaits_entry) {
                let at = cx.now + cx.rng.between(Duration::ZERO, Duration::from_millis(4));
                cx.later.push((
                    at,
                    SimClusterEvent::Node(node, member.host.incarnation, PlaneNodeEvent::Deliver),
                ));
            }
        }
        for topic in image.topics_changed_since(self.oracle.image(self.oracle.len() - 1)) {
            self.has_changed = true;
            for (index, _) in (0..).zip(topic.partitions.iter()) {
                let id = topic.partition_id(PartitionIndex(index));
                if let Some(a) = assignment(image, id, cx.config) {
                    self.committed_assignments.insert(id, a);
                    cx.judge.on_quorum(id, image.quorum(id));
                }
            }
        }
    }

    fn run_apps(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        for effect in self.apps.as_mut().expect("only they have tasks").run(cx)? {
            match effect {
                TaskEffect::World(intervention) => cx.interventions.push(intervention),
                TaskEffect::Request(node, id, request) => {
                    let request = to_host(
                        node,
                        cx.net.node(node).incarnation,
                        harness::HarnessEvent::Input(Input::Local { id, request }),
                    );
                    cx.later.push((cx.now + cx.rng.tailed(&cx.config.mail), request));
                }
                TaskEffect::Commit(commands) => self.append(Entry { commands }, None, cx),
                TaskEffect::Tell(line) => cx.judge.tell(|| line),
            }
        }
        Ok(())
    }

    /// Shows the checkers what the latest entries have changed.
    fn check_entries(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        while self.entries_checked < self.oracle.len() {
            let [old, new] = [0, 1].map(|after| self.oracle.image(self.entries_checked + after));
            let (entry, _) = self.oracle.entry(self.entries_checked).expect("it is within the log");
            self.entries_checked += 1;
            partitions::check_entry(old, entry, new)?;
            self.admin.iter_mut().try_for_each(|admin| admin.on_entry(old, entry, new))?;
            if old.feature_level >= FeatureLevel::SUCCESSION && cx.config.damage.is_none() {
                for topic in new.topics_changed_since(old) {
                    for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
                        let id = topic.partition_id(index);
                        old.partition(id)
                            .map_or(Ok(()), |before| cx.judge.flushed.check_move(id, before, state))?;
                    }
                }
            }
            self.plot.iter_mut().try_for_each(|plot| plot.check_entry(old, new, cx))?;
        }
        Ok(())
    }

    /// Lets a node that is in the cluster hear from the metadata log.
    fn follow_log(&mut self, node: usize, cx: &mut ClusterCx<'_>) {
        let (soon, incarnation) =
            (cx.now + cx.rng.tailed(&cx.config.net), self.members[node].host.incarnation);
        cx.later.push((soon, to_host(node, incarnation, self.leader())));
        cx.later.push((soon, SimClusterEvent::Node(node, incarnation, PlaneNodeEvent::Deliver)));
        cx.later.push((soon, SimClusterEvent::Node(node, incarnation, PlaneNodeEvent::AskForLease)));
    }

    fn on_node_event(
        &mut self,
        node: usize,
        incarnation: u32,
        event: PlaneNodeEvent,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        let input = match event {
            PlaneNodeEvent::Host(event @ harness::HarnessEvent::Leader { .. })
                if !cx.net.is_open(cx.net.controller(), node) =>
            {
                cx.later.push((cx.now + self.patience, to_host(node, incarnation, event)));
                None
            }
            PlaneNodeEvent::Host(event) => self.members[node].host.on_event(event),
            PlaneNodeEvent::Op(number, partition, op) => {
                let shard = self.members[node]
                    .host
                    .control
                    .as_ref()
                    .expect("it is up")
                    .image()
                    .local_shard(partition);
                cx.out.extend(shard.map(|shard| (node, shard, FromControl::Op { number, partition, op })));
                None
            }
            PlaneNodeEvent::Member(event) => return self.on_member_event(node, event, cx),
            PlaneNodeEvent::Deliver => return self.on_deliver(node, cx),
            PlaneNodeEvent::Timer(number) if number != self.members[node].timers => None,
            PlaneNodeEvent::Timer(number) => {
                let clock = cx.net.clock(node, cx.now);
                let member = &mut self.members[node];
                member.timer = member.host.control.as_ref().expect("it is up").poll_timeout();
                match member.timer.take_if(|at| *at <= clock) {
                    Some(_) => Some(Input::Timeout),
                    None => {
                        if let Some(at) = member.timer {
                            cx.later.push((
                                cx.now + at.since(clock),
                                SimClusterEvent::Node(node, incarnation, PlaneNodeEvent::Timer(number)),
                            ));
                        }
                        None
                    }
                }
            }
            PlaneNodeEvent::AskForLease if self.is_idle => {
                cx.later.push((
                    cx.now + IDLE_STEP,
                    SimClusterEvent::Node(node, incarnation, PlaneNodeEvent::AskForLease),
                ));
                Some(Input::Lease { until: cx.net.clock(node, cx.now) + IDLE_STEP + cx.config.session })
            }
            PlaneNodeEvent::AskForLease => {
                cx.later.push((
                    cx.now + self.patience,
                    SimClusterEvent::Node(node, incarnation, PlaneNodeEvent::AskForLease),
                ));
                Some(Input::RenewLease { standing: None })
            }
        };
        match input {
            Some(input) => self.input(node, input, cx),
            None => Ok(()),
        }
    }

    /// Delivers the next entry of the metadata log to the node, or a snapshot if that entry is compacted.
    fn on_deliver(&mut self, node: usize, cx: &mut ClusterCx<'_>) -> CheckResult {
        if self.members[node].host.applied == self.oracle.len() {
            self.members[node].host.awaits_entry = true;
            return Ok(());
        }
        let incarnation = self.members[node].host.incarnation;
        let pause = cx.rng.between(Duration::from_micros(200), Duration::from_millis(6));
        let wait = pause + cx.net.pause_left(node, cx.now);
        cx.later.push((cx.now + wait, SimClusterEvent::Node(node, incarnation, PlaneNodeEvent::Deliver)));
        if !cx.net.is_open(cx.net.controller(), node) || !cx.net.runs(node, cx.now) {
            return Ok(());
        }
        if let Some((snapshot, in_doubt)) = self.members[node].host.next_snapshot(node, &self.oracle) {
            let counts = &mut self.admin.as_mut().expect("only such a run compacts the log").counts;
            counts.metadata_snapshots += 1;
            // The node cannot know whether the snapshot includes the entry that it has proposed.
            if let Some(proposal) = in_doubt {
                counts.proposals_in_doubt += 1;
                cx.later.push((
                    cx.now + pause,
                    to_host(node, incarnation, harness::HarnessEvent::Lost(proposal)),
                ));
            }
            self.input(node, snapshot, cx)?;
        } else if let Some(entry) = self.members[node].host.next_entry(node, &self.oracle) {
            self.input(node, entry, cx)?;
        }
        let PlaneNode { host, images, .. } = &mut self.members[node];
        let image = host.control.as_ref().expect("it is up").image();
        images.check(host.id, image, |revision| {
            self.oracle.image(usize::try_from(revision.0).expect("few entries"))
        })
    }
}

fn keep(node: usize, incarnation: u32, write: harness::HarnessEvent, cx: &mut ClusterCx<'_>) {
    let at = cx.now + cx.rng.between(Duration::from_micros(100), Duration::from_millis(3));
    cx.later.push((at, to_host(node, incarnation, write)));
}

pub(super) fn to_host(node: usize, incarnation: u32, event: harness::HarnessEvent) -> SimClusterEvent {
    SimClusterEvent::Node(node, incarnation, PlaneNodeEvent::Host(event))
}

impl ControlPlanes {
    /// Describes why the cluster is not fully replicated, for example a fenced node or an incomplete ISR. Returns
    /// `None` if all nodes serve and all replicas are in sync. Nodes that an operator has switched off do not count, nor
    /// do the partitions that cannot do without them.
    fn why_replicas_unrecovered(&self) -> Option<String> {
        if self.committed_assignments.is_empty() {
            return Some("the topics are not made".to_owned());
        }
        if let Some(why) = self.why_members_unsettled() {
            return Some(why);
        }
        let newest = self.oracle.newest();
        let is_on = |node: &NodeId| self.plot.as_ref().is_none_or(|plot| !plot.absent.contains(node));
        if let Some(info) =
            newest.nodes.values().find(|info| (info.fenced || info.stopping) && is_on(&info.id))
        {
            return Some(format!("node {} is fenced or stopping", info.id));
        }
        let mut nodes = (0..self.members.len()).map(node_id).filter(is_on);
        if let Some(node) = nodes.find(|node| self.members[index_of(*node)].host.applied < self.oracle.len())
        {
            return Some(format!("node {node} has not applied the log"));
        }
        let is_owed =
            |a: &&Assignment| self.plot.as_ref().is_none_or(|plot| plot.is_owed(a.partition, newest));
        let mut owed = self.committed_assignments.values().filter(is_owed);
        if let Some(a) = owed.clone().find(|a| move_must_end(a.partition, newest, is_on)) {
            return Some(format!("the replicas of {} are being moved", a.partition));
        }
        let missing = |a: &&Assignment| {
            a.leader.is_none_or(|leader| !self.members[index_of(leader)].host.ready)
                || a.replicas.iter().any(|node| is_on(node) && !a.isr.contains(node))
        };
        owed.find(missing)
            .map(|a| format!("{} has the leader {:?} and the ISR {:?}", a.partition, a.leader, a.isr))
    }
}
