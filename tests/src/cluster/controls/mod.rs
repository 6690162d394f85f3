//! Runs a real control plane ([`Control`]) on each node of a simulated cluster.
//!
//! A [`MetadataLogOracle`] replaces the metadata Raft log. The oracle is a single list of committed entries, with one leader at a
//! time. The simulation delays the delivery of entries and drops some proposals. It elects a new leader when the
//! current leader cannot reach a majority. It also delivers leases, and gossip about nodes that died or joined.
//!
//! All nodes vote, except in a users' cluster. There the nodes' own state machines found the cluster and choose its voters.

mod admin;
mod balancers;
mod forming;
mod handoffs;
pub mod harness;
mod leader;
mod members;
mod operator;
pub mod oracle;
mod plot;
mod single_node;

use std::collections::BTreeMap;
use std::time::Duration;

use highwater::control::lease::{LeaseDurations, LeaseRequest};
use highwater::control::{Control, Input, LeaseId, Output};
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::{FeatureLevel, Incarnation, PartitionState};
use highwater::metadata::request::{Reply, Request};
use highwater_shards::handoff::{HandoffReport, ShardPlacements};
use highwater_shards::host::GuestId;
use highwater_shards::ids::{
    ConnId, NodeId, PartitionId, PartitionIndex, RegistrationEpoch, ShardId, TopicId,
};
use highwater_shards::mail::{Answer, Assignment, Durability, FromControl, Op, ToControl, Token};
use highwater_shards::marks;
use highwater_shards::shard::BoxedHost;
use highwater_shards::time::Instant;

use self::admin::AdminWorkload;
use self::balancers::{Balancers, OF_BALANCER};
use self::handoffs::HandoffWorkload;
use self::harness::{ControlHarness, HarnessSettings};
use self::members::{LogMembership, MemberEvent, OF_ROSTER};
pub use self::operator::{prefer_another, reassign, set};
use self::oracle::{EntryOrigin, MetadataLogOracle};
use self::plot::{OF_PLOT, PlotState};
use super::apps::{Apps, OF_APPS, TaskEffect};
use super::config::Config;
use super::groups::{self, GroupWorkload};
use super::judge::ClusterCheckers;
use super::plane::{ClusterCx, FromShard, assignment, translated};
use super::transactions::{OF_CLIENT, OF_TRANSACTIONS, TxnWorkload};
use super::{index_of, node_id, space};
use crate::checkers::images::{self, ImageChecker};
use crate::checkers::shard_views::ShardViewChecker;
use crate::checkers::{CheckResult, broken, partitions};
use crate::clocks;
use crate::config::DamageScope;
use crate::front::{SimFront, SimWire, is_kafka};
use crate::net::ProcessState;
use crate::plane::{CommittedAssignments, KafkaOutput, Plane};
use crate::world::{self, ControlFault};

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
                cx.later
                    .push((soon, SimClusterEvent::Arrive { origin: (node, incarnation, proposal), entry }));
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
        let can_finish = |state: &PartitionState| {
            let mut staying = state.replicas.iter().filter(|node| !state.removing.contains(node));
            state.is_reassigned() && state.adding.iter().all(is_on) && staying.any(is_on)
        };
        if let Some(a) = owed.clone().find(|a| newest.partition(a.partition).is_some_and(can_finish)) {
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
        let settings = HarnessSettings {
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
            SimClusterEvent::Arrive { origin, entry } => {
                let (node, incarnation, proposal) = origin;
                let Some(leader) = self.oracle.leader.filter(|&l| self.leader_is_well(l, cx)) else {
                    // The node's driver tries again until the log has a leader.
                    cx.later.push((cx.now + self.patience, SimClusterEvent::Arrive { origin, entry }));
                    return Ok(());
                };
                let is_lost = node != leader && (!cx.net.is_open(node, controller) || cx.rng.chance(20));
                if is_lost || self.admin_fault_strikes(40) {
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
        self.input(node, Input::Stop { deadline: Duration::from_secs(1) }, cx)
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
        counts.handovers = self.handovers;
        counts.controllers_replaced = self.controllers_replaced;
        counts.handoffs = self.handoffs.done;
        counts.moves_of_the_balancer = self.balancers.checker.moves;
        counts.group_commits = self.groups.commits;
        counts.group_rebalances = self.groups.rebalances;
    }
}
