//! Runs one simulation of a node or a cluster, in virtual time.
//!
//! The simulation covers shards, their disks, messages between shards, network connections and clients. A
//! run has three phases:
//! - Clients send requests while random faults are injected.
//! - The faults end, and the nodes recover.
//! - A final check, the audit, reads every log.
//!
//! The shards' state machines ([`Machine`]) are driven as in production, except that the seed decides every choice.

mod absence;
mod budget;
mod conns;
mod counts;
mod damage;
mod faults;
mod final_state;
mod interventions;
mod links;
mod nodes;
mod placements;
mod selection;
mod space;
mod triggers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::front::Front;
use highwater_shards::handoff::ShardPlacements;
use highwater_shards::ids::{ConnId, NodeId, PartitionId, ShardId};
use highwater_shards::log::disk::OpNo;
use highwater_shards::log::storage::budgets::Budgets;
use highwater_shards::log::storage::space::DiskSpace;
use highwater_shards::mail::ShardMail;
use highwater_shards::shard::{BoxedHost, Machine, Shard};
use highwater_shards::time::Instant;

use crate::auditor::Auditor;
use crate::checkers::{CheckResult, Violation, broken, liveness};
use crate::client::{ClientAction, ClientContext, ClientRole, SimClient};
use crate::config::Config;
use crate::conn::{ClientSend, SimConn};
use crate::consumer::SimConsumer;
use crate::disk::CrashKind;
use crate::event_queue::EventQueue;
use crate::judge::Judge;
use crate::links::{LinkSide, SimLink};
use crate::net::{SimNet, node_id};
use crate::plane::{CommittedAssignments, Plane, PlaneCx, ToShard};
use crate::producer::SimProducer;
use crate::rng::Rng;
use crate::trace::RunTrace;
use crate::turn::TurnInput;
use crate::wire::WireProtocol;

use absence::NodeAbsence;
pub use counts::{Counts, RunOutcome};
use faults::SimFaultKind;
pub use faults::{ControlFault, SimFault};
pub use interventions::Intervention;
use nodes::SimNode;
use selection::FaultSelection;
pub use selection::{FaultChoice, RecordedFaults};
use space::SpaceStage;
use triggers::{FaultTriggers, TriggeredFault};

/// Maximum number of shard inputs and outputs in one run. Exceeding this limit indicates an endless loop.
const EVENTS_MAX: u64 = 4_000_000;

/// Builds the shards of the nodes under test.
pub trait SimNodeBuilder: Sized + 'static {
    type Wire: WireProtocol;
    type Machine: Machine<Front = FrontOf<Self>>;
    type Plane: Plane<Self::Wire>;

    fn wire(&self, config: &Config) -> Self::Wire;

    fn build(&mut self, plan: ShardParams<'_, FrontOf<Self>>) -> Self::Machine;

    /// Returns the real `Shard` behind a simulated shard, so that checkers can inspect its replicas.
    /// Returning `None` skips these checks.
    fn as_real_shard(_: &Self::Machine) -> Option<&Shard<FrontOf<Self>>> {
        None
    }
}

pub type FrontOf<B> = <<B as SimNodeBuilder>::Wire as WireProtocol>::Front;
type PlaneEvent<B> = <<B as SimNodeBuilder>::Plane as Plane<<B as SimNodeBuilder>::Wire>>::Event;
type JudgeOf<B> = <<B as SimNodeBuilder>::Plane as Plane<<B as SimNodeBuilder>::Wire>>::Judge;

/// The parameters with which a shard is built when its node starts.
pub struct ShardParams<'a, F: Front> {
    pub config: &'a Config,
    pub node: usize,
    pub shard: ShardId,
    /// Seed for the shard's own randomness.
    pub seed: u64,
    pub host: Option<BoxedHost<F>>,
    pub homes: Arc<ShardPlacements>,
    /// What the node's shards share, once the first has made it.
    pub budgets: &'a mut Option<Budgets>,
    /// What the node's shards know of their disk, if it has a size.
    pub space: Option<DiskSpace>,
}

/// A scheduled event for one shard. The event applies only to the node incarnation for which it was scheduled.
enum SimShardEvent<W: WireProtocol> {
    Wake,
    Timeout(u64),
    Disk(OpNo),
    Mail(ShardMail),
    FromControl(ToShard<W>),
    /// Delivers the shard's oldest outgoing message to the control plane.
    ToControl,
}

/// A shard's attempt to connect to another node.
#[derive(Clone, Copy)]
struct SimDial {
    node: usize,
    shard: ShardId,
    incarnation: u32,
    to: usize,
    to_shard: ShardId,
}

enum WorldEvent<B: SimNodeBuilder> {
    Shard(usize, ShardId, u32, SimShardEvent<B::Wire>),
    Plane(PlaneEvent<B>),
    Dial(SimDial),
    DialFailed(SimDial),
    Opened(usize, LinkSide),
    LinkTake(usize, LinkSide),
    LinkMove(usize, LinkSide),
    /// One end of a connection between shards learns that the other end has closed.
    LinkOver(usize, LinkSide),
    /// A dead-peer timeout expires on a connection between shards.
    ///
    /// The given side closes the connection unless contact has resumed. The `Instant` is when contact was lost.
    LinkSilent(usize, LinkSide, Instant),
    Up(ConnId, ClientSend),
    /// The kernel accepts bytes that a shard sends to a client.
    Take(ConnId),
    /// A client receives bytes, or learns that its connection is closed.
    Arrive(ConnId),
    Turn(usize, u64),
    Fault,
    Inflict(SimFault),
    Triggered(TriggeredFault),
    /// Damages segments, or begins an absence.
    Provoke,
    AcceptLoss,
    /// The operator looks whether the absence can take its next step.
    Absence,
    /// The next step of a run whose disks have a size.
    Space,
    Undo(SimFault),
    /// Ends a cut, also after the faults.
    Reconnect(usize, usize),
    Restart(usize),
    TakeDown(usize),
    Stop(usize, u32),
    /// The node hands over all its leaderships to other nodes.
    Relieve(usize),
    /// A random node hands over all its leaderships to other nodes. This event repeats itself.
    RelieveAny,
    /// Moves the leadership of some partitions to a lagging in-sync replica. Recurs for as long as the
    /// slow-network fault is active.
    HandOver,
    StopOverdue(usize, u32),
    Heal,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WorldPhase {
    Faults,
    Healing,
    Audit,
    Done,
}

/// What a [`ConnId`] refers to: a client's connection, or one end of a connection between shards.
enum ConnEndpoint {
    Client(SimConn),
    Peer(usize, LinkSide),
}

/// Random number streams, one for each purpose.
struct WorldRngs {
    wake: Rng,
    mail: Rng,
    net: Rng,
    plane: Rng,
    crash: Rng,
    machine: Rng,
    fault: Rng,
    provoke: Rng,
}

pub struct SimWorld<B: SimNodeBuilder> {
    config: Config,
    builder: B,
    wire: B::Wire,
    plane: B::Plane,
    now: Instant,
    net: SimNet,
    nodes: Vec<SimNode<B>>,
    queue: EventQueue<WorldEvent<B>>,
    trace: RunTrace,
    rngs: WorldRngs,
    places: Vec<ConnEndpoint>,
    links: Vec<SimLink>,
    clients: Vec<SimClient>,
    judge: JudgeOf<B>,
    counts: Counts,
    /// When the latest fault of each kind ends.
    going_on: BTreeMap<SimFaultKind, Instant>,
    /// The successors that the last recurring relief has named, until they lead.
    successors: Vec<(PartitionId, NodeId)>,
    triggers: FaultTriggers,
    /// `None` unless the run is shrunk.
    selection: Option<FaultSelection>,
    absence: Option<NodeAbsence>,
    /// The only node whose checkpoint or journal a failed read has lost.
    unreadable_node: Option<usize>,
    space_stage: SpaceStage,
    phase: WorldPhase,
    faults_from: Instant,
    healed_at: Instant,
    /// The partitions that clients produce to.
    partitions: Vec<PartitionId>,
    /// The partitions whose replicas are checked after each step.
    watched: Vec<PartitionId>,
    /// The clients' cached copy of the partition assignments, which may be stale.
    view: CommittedAssignments,
    /// When the clients next refresh their cached partition assignments.
    view_until: Instant,
    acts: Vec<ClientAction>,
    to_shards: Vec<(usize, ShardId, ToShard<B::Wire>)>,
    later: Vec<(Instant, PlaneEvent<B>)>,
}

impl<B: SimNodeBuilder> SimWorld<B> {
    pub fn new(config: Config, builder: B, print: bool) -> Self {
        let seed = config.seed;
        let rngs = |purpose| Rng::new(seed, purpose, 0);
        let mut judge = JudgeOf::<B>::new(&config, print);
        judge.sent_batches().date_ms = crate::clocks::date_ms(seed);
        let mut world = Self {
            wire: builder.wire(&config),
            builder,
            plane: B::Plane::new(&config),
            now: Instant::ZERO,
            net: SimNet::new(config.nodes),
            nodes: (0..config.nodes).map(|node| SimNode::new(node, &config)).collect(),
            queue: EventQueue::new(rngs("ties")),
            trace: RunTrace::new(print),
            rngs: WorldRngs {
                wake: rngs("wake"),
                mail: rngs("mail"),
                net: rngs("net"),
                plane: rngs("plane"),
                crash: rngs("crash"),
                machine: rngs("machine"),
                fault: rngs("fault"),
                provoke: rngs("provoke"),
            },
            places: Vec::new(),
            links: Vec::new(),
            clients: Vec::new(),
            judge,
            counts: Counts { seeds: 1, ..Counts::default() },
            going_on: BTreeMap::new(),
            successors: Vec::new(),
            triggers: FaultTriggers::new(&config),
            selection: None,
            absence: None,
            unreadable_node: None,
            space_stage: if config.space.is_some() { SpaceStage::Filling } else { SpaceStage::Done },
            phase: WorldPhase::Faults,
            faults_from: Instant::ZERO + config.fault_free_start,
            healed_at: Instant::ZERO,
            partitions: Vec::new(),
            watched: Vec::new(),
            view: CommittedAssignments::new(),
            view_until: Instant::ZERO,
            acts: Vec::new(),
            to_shards: Vec::new(),
            later: Vec::new(),
            config,
        };
        world.begin();
        world
    }

    fn begin(&mut self) {
        for i in 0..self.config.producers + self.config.consumers {
            let id = self.clients.len();
            let mut rng = Rng::new(self.config.seed, "client", u64::from(i));
            let role = if i < self.config.producers {
                ClientRole::Producer(SimProducer::new(id, &self.config, &mut rng))
            } else {
                ClientRole::Consumer(SimConsumer::new(&mut rng))
            };
            self.add_client(SimClient::new(id, role, rng));
        }
        for node in self.config.users.iter().flat_map(|users| users.early..self.config.nodes) {
            self.net.node_mut(node).is_kept_down = true;
        }
        // The nodes start without faults.
        let fault_free_start = self.config.fault_free_start;
        let first = self.rngs.fault.between(fault_free_start, fault_free_start * 112 / 100);
        self.after(first, WorldEvent::Fault);
        self.after(first + self.config.duration, WorldEvent::Heal);
        for (at, fault) in self.config.script.clone() {
            self.after(at, WorldEvent::Inflict(fault));
        }
        if self.config.triggers() {
            self.after(first + Duration::from_millis(500), WorldEvent::Provoke);
        }
        if self.config.space.is_some() {
            self.after(space::STEP, WorldEvent::Space);
        }
        if self.config.relieve_every.is_some() {
            self.after(first, WorldEvent::RelieveAny);
        }
    }

    fn add_client(&mut self, client: SimClient) {
        let id = client.id;
        self.clients.push(client);
        self.after(Duration::ZERO, WorldEvent::Turn(id, 0));
    }

    /// Runs until the final audit has passed or an invariant is broken.
    pub fn run(&mut self) -> RunOutcome {
        let verdict = self.run_until(None);
        (0..self.config.nodes).for_each(|node| self.count_repairs(node));
        let violation = verdict.and_then(|()| self.check_repairs()).and_then(|()| self.audit_remains()).err();
        self.counts.events = self.trace.events();
        self.counts.batches = self.judge.sent_batches().len() as u64;
        self.counts.seeds_with_groups = u64::from(self.config.groups);
        self.judge.count(&mut self.counts);
        self.plane.count(&mut self.counts);
        self.count_spread();
        self.nodes.iter().flat_map(|node| &node.hosts).for_each(|host| self.counts.add(&host.disk.counts));
        for client in &self.clients {
            match &client.role {
                ClientRole::Producer(p) => {
                    self.counts.acked_batches += p.acked;
                    self.counts.refused_appends += p.refused;
                    let stored = p.unanswered.iter().filter(|uid| self.judge.is_in_log(**uid));
                    self.counts.unanswered_batches_stored += stored.count() as u64;
                }
                ClientRole::Consumer(c) => self.counts.records_read += c.records,
                ClientRole::Auditor(a) => self.counts.records_audited += a.records,
            }
        }
        let time = self.now.since(Instant::ZERO);
        RunOutcome {
            hash: self.trace.hash(),
            counts: self.counts,
            marks: self.triggers.reached.clone(),
            time,
            violation,
        }
    }

    /// Runs up to the time `until`, and returns how many batches have been acknowledged so far.
    pub fn acked_until(&mut self, until: Duration) -> Result<u64, Violation> {
        self.run_until(Some(Instant::ZERO + until))?;
        let acked = |client: &SimClient| {
            if let ClientRole::Producer(producer) = &client.role { producer.acked } else { 0 }
        };
        Ok(self.clients.iter().map(acked).sum())
    }

    /// Returns each partition's assignment, as the metadata has it now.
    pub fn committed_assignments(&self) -> Option<&CommittedAssignments> {
        self.plane.committed_assignments()
    }

    fn run_until(&mut self, until: Option<Instant>) -> CheckResult {
        if self.now == Instant::ZERO {
            self.with_plane(|plane, cx| plane.begin(cx))?;
            for node in 0..self.config.nodes {
                self.restart(node)?;
            }
        }
        while self.phase != WorldPhase::Done && until.is_none_or(|until| self.now <= until) {
            let result = self.step();
            for line in self.judge.commentary().into_iter().flat_map(|commentary| commentary.drain(..)) {
                self.trace.commentary(self.now, &line);
            }
            result?;
        }
        Ok(())
    }

    fn step(&mut self) -> CheckResult {
        let (at, event) = self.queue.pop().expect("clients always have an appointment");
        self.now = at;
        self.dispatch(event).or_else(|violation| self.note_if_tolerated(violation))?;
        for node in 0..self.nodes.len() {
            if let Some(crash) = self.scheduled_crash_of(node).filter(|_| self.net.node(node).up) {
                self.counts.kills_between_events += u64::from(crash == CrashKind::Kill);
                self.counts.power_losses_between_events += u64::from(crash == CrashKind::Power);
                self.crash(node, crash);
            }
        }
        if self.plane.has_work() {
            self.with_plane(|plane, cx| plane.work(cx))?;
        }
        self.budget_damage();
        if self.trace.events() > EVENTS_MAX {
            return Err(broken(liveness::NAME, "the nodes go round in circles"));
        }
        let Config { groups, transactions, ref users, .. } = self.config;
        let takes_long = groups
            || transactions
            || users.is_some()
            || self.counts.budgets_exceeded > 0
            || self.config.has_apps()
            || self.config.space.is_some();
        if self.phase != WorldPhase::Faults && self.now > self.healed_at + liveness::bound(takes_long) {
            return Err(liveness::stuck(&self.what_is_open()));
        }
        Ok(())
    }

    fn dispatch(&mut self, event: WorldEvent<B>) -> CheckResult {
        match event {
            WorldEvent::Shard(node, shard, incarnation, event) => {
                if self.net.is_incarnation(node, incarnation) {
                    return self.on_shard_event(node, shard, event);
                }
            }
            WorldEvent::Plane(event) => return self.with_plane(|plane, cx| plane.on_event(event, cx)),
            WorldEvent::Dial(dial) => self.on_dial(dial),
            WorldEvent::DialFailed(dial) => self.on_dial_failed(dial),
            WorldEvent::Opened(link, side) => self.on_link_opened(link, side),
            WorldEvent::LinkTake(link, side) => self.on_link_take(link, side),
            WorldEvent::LinkMove(link, side) => self.on_link_move(link, side),
            WorldEvent::LinkOver(link, side) => self.link_over(link, side),
            WorldEvent::LinkSilent(link, side, since) => self.on_link_silent(link, side, since),
            WorldEvent::Up(conn, up) => self.on_up(conn, up),
            WorldEvent::Take(conn) => self.on_take(conn),
            WorldEvent::Arrive(conn) => return self.on_arrive(conn),
            WorldEvent::Turn(client, wake_id) => return self.turn(client, wake_id),
            WorldEvent::Fault => return self.on_fault(),
            WorldEvent::Inflict(fault) => return self.inflict(fault),
            WorldEvent::Triggered(fault) => self.inflict_aimed(fault),
            WorldEvent::Provoke => return self.provoke(),
            WorldEvent::AcceptLoss => self.accept_loss(),
            WorldEvent::Absence => return self.step_absence(),
            WorldEvent::Space => return self.step_space(),
            WorldEvent::Undo(fault) => self.undo(fault),
            WorldEvent::Reconnect(from, to) => {
                self.net.reconnect(from, to);
                self.links_speak();
            }
            WorldEvent::Restart(node) => return self.restart(node),
            WorldEvent::Stop(node, incarnation) => {
                if self.net.is_incarnation(node, incarnation) && self.net.runs(node, self.now) {
                    return self.stop(node);
                }
            }
            WorldEvent::StopOverdue(node, incarnation) => {
                if self.net.is_incarnation(node, incarnation) && self.net.runs(node, self.now) {
                    return Err(broken(liveness::NAME, "a node did not stop by the deadline"));
                }
            }
            WorldEvent::Relieve(node) => return self.relieve(&self.successors_of(node)),
            WorldEvent::RelieveAny => return self.relieve_any(),
            WorldEvent::HandOver => return self.hand_over(),
            WorldEvent::TakeDown(node) => self.take_down(node),
            WorldEvent::Heal => return self.heal(),
        }
        Ok(())
    }

    fn after(&mut self, delay: Duration, event: WorldEvent<B>) {
        self.queue.push(self.now + delay, event);
    }

    /// Runs the closure `call` on the object that simulates the control planes of all nodes. Then schedules the
    /// messages and events that the closure produced.
    fn with_plane(
        &mut self,
        call: impl FnOnce(&mut B::Plane, &mut PlaneCx<'_, B::Wire, B::Plane>) -> CheckResult,
    ) -> CheckResult {
        let (mut marks, mut interventions) = (Vec::new(), Vec::new());
        let mut cx = PlaneCx {
            now: self.now,
            config: &self.config,
            net: &self.net,
            judge: &mut self.judge,
            rng: &mut self.rngs.plane,
            out: &mut self.to_shards,
            later: &mut self.later,
            marks: &mut marks,
            interventions: &mut interventions,
        };
        call(&mut self.plane, &mut cx)?;
        for (node, mark) in marks {
            self.on_mark(node, None, mark);
        }
        for (at, event) in self.later.drain(..) {
            self.queue.push(at.max(self.now), WorldEvent::Plane(event));
        }
        let mut to_shards = std::mem::take(&mut self.to_shards);
        for (node, shard, from_control) in to_shards.drain(..) {
            let incarnation = self.net.node(node).incarnation;
            let at = self.now + self.rngs.plane.tailed(&self.config.mail);
            let at = self.host(node, shard).from_control.arrival(at);
            self.queue.push(
                at,
                WorldEvent::Shard(node, shard, incarnation, SimShardEvent::FromControl(from_control)),
            );
        }
        self.to_shards = to_shards;
        interventions.into_iter().try_for_each(|intervention| self.intervene(intervention))?;
        if self.plane.take_changed() {
            if let Some(committed_assignments) = self.plane.committed_assignments() {
                self.judge.on_committed_assignment(committed_assignments)?;
                let leads = |(id, node): &mut (PartitionId, NodeId)| {
                    committed_assignments.get(id).is_some_and(|now| now.leader == Some(*node))
                };
                self.counts.leaders_relieved += self.successors.extract_if(.., leads).count() as u64;
            }
            self.partitions.clear();
            self.partitions.extend(self.plane.partitions(&self.config));
            let watches_all = self.config.triggers() || self.config.users.is_some();
            self.watched = match self.plane.committed_assignments().filter(|_| watches_all) {
                Some(committed_assignments) => committed_assignments
                    .keys()
                    .copied()
                    .filter(|id| self.config.topic(*id).is_some())
                    .collect(),
                None => self.partitions.clone(),
            };
        }
        for node in 0..self.config.nodes {
            if self.net.node(node).up && self.plane.has_stopped(node) {
                self.stopped(node);
            }
        }
        Ok(())
    }

    fn look_who_leads(&mut self) {
        if self.is_view_late()
            && (self.view_until <= self.now || self.view.len() < self.partitions.len())
            && let Some(committed_assignments) = self.plane.committed_assignments()
        {
            self.view.clone_from(committed_assignments);
            let lasts = self.config.view_lasts.clone();
            self.view_until = self.now + self.rngs.net.between(lasts.start, lasts.end);
        }
    }

    fn is_view_late(&self) -> bool {
        self.config.features.late_clients && self.phase == WorldPhase::Faults
    }

    fn shards(&self, node: usize) -> impl Iterator<Item = ShardId> + use<B> {
        (0..self.config.shards[node]).map(ShardId)
    }

    /// Returns the node's shards that are ready for client connections.
    fn ready(&self, node: usize) -> impl Iterator<Item = ShardId> {
        let up = self.net.node(node).up;
        self.shards(node).filter(move |&shard| up && self.plane.is_ready(node, shard))
    }

    fn context(&mut self) -> (&mut Vec<SimClient>, &B::Wire, ClientContext<'_>) {
        let serving = (0..self.config.nodes).filter(|&n| self.ready(n).next().is_some()).collect();
        let context = ClientContext {
            now: self.now,
            config: &self.config,
            partitions: &self.partitions,
            committed_assignments: if self.is_view_late() {
                Some(&self.view)
            } else {
                self.plane.committed_assignments()
            },
            actual_assignments: self.plane.committed_assignments(),
            counts: &mut self.counts,
            serving,
            healing: self.phase != WorldPhase::Faults,
            judge: &mut self.judge,
        };
        (&mut self.clients, &self.wire, context)
    }

    fn appoint(&mut self, client: usize) -> u64 {
        self.clients[client].wake_id += 1;
        self.clients[client].wake_id
    }

    fn turn(&mut self, client: usize, wake_id: u64) -> CheckResult {
        if self.clients[client].wake_id != wake_id {
            return Ok(());
        }
        let mut acts = std::mem::take(&mut self.acts);
        self.look_who_leads();
        let rest = {
            let (clients, wire, mut context) = self.context();
            clients[client].turn(wire, &mut context, &mut acts)?
        };
        for act in acts.drain(..) {
            self.act(client, act);
        }
        self.acts = acts;
        let wake_id = self.appoint(client);
        self.after(rest, WorldEvent::Turn(client, wake_id));
        self.end_of_phase();
        Ok(())
    }

    fn end_of_phase(&mut self) {
        match self.phase {
            // Clients cannot finish on a log that has lost their records.
            WorldPhase::Healing if self.config.allows_loss => {
                let has_recovered = self.config.users.is_none() || self.why_unrecovered().is_none();
                if self.plane.is_whole() && self.is_at_rest() && has_recovered {
                    self.phase = WorldPhase::Done;
                }
            }
            WorldPhase::Healing
                if self.clients.iter().all(SimClient::is_done)
                    && self.absence.is_none()
                    && self.space_stage == SpaceStage::Done
                    && self.why_unrecovered().is_none() =>
            {
                self.trace.note(self.now, "the audit begins");
                self.phase = WorldPhase::Audit;
                let id = self.clients.len();
                let rng = Rng::new(self.config.seed, "auditor", 0);
                self.add_client(SimClient::new(id, ClientRole::Auditor(Auditor::default()), rng));
            }
            WorldPhase::Audit if self.clients.iter().all(SimClient::is_done) && self.is_at_rest() => {
                self.phase = WorldPhase::Done;
            }
            WorldPhase::Faults | WorldPhase::Healing | WorldPhase::Audit | WorldPhase::Done => {}
        }
    }

    fn is_at_rest(&self) -> bool {
        self.unrepaired().is_none() && self.absence.is_none() && self.uneven().is_none()
    }

    /// Describes why the nodes have not fully recovered yet. Returns `None` if they have.
    fn why_unrecovered(&self) -> Option<String> {
        let is_serving = |&node: &usize| self.ready(node).count() == usize::from(self.config.shards[node]);
        let may_stay_down = |&node: &usize| self.config.users.is_some() && self.net.node(node).is_kept_down;
        match (0..self.config.nodes).find(|node| !is_serving(node) && !may_stay_down(node)) {
            Some(node) => Some(format!("node {} does not serve", node_id(node))),
            None => self.unrepaired().or_else(|| self.plane.why_unrecovered()),
        }
    }

    /// Returns error message text that says why the run has not finished.
    fn what_is_open(&self) -> String {
        if let Some(why_unrecovered) = self.uneven().or_else(|| self.why_unrecovered()) {
            return why_unrecovered;
        }
        match self.clients.iter().find(|c| !c.is_done()).map(|c| (c.id, &c.role)) {
            Some((_, ClientRole::Auditor(a))) => format!("the auditor is at {}", a.place()),
            Some((id, role)) => format!("client {id} is not done: {role:?}"),
            None => "nothing is open".to_owned(),
        }
    }
}
