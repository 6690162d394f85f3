//! One replica of one partition of a service. It runs on the core that owns the partition's log.
//!
//! Every replica applies what is committed (`following`). The leader also turns requests into entries (`requests`), and
//! logs what time and other logs bring about (`background`). After any input, call [`ServiceReplica::drive`] and take
//! the outputs.

mod background;
mod clock;
mod following;
mod peers;
mod polls;
mod requests;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use highwater_shards::mail::{Acks, Answer, Op};
use highwater_shards::time::Instant;
use litemap::LiteMap;

use self::clock::LogClock;
use self::polls::PushPolls;
use crate::service::{ServiceProgram, StepContext};
use crate::snapshot::{SnapshotLoad, SnapshotSave};
use crate::state::{ServiceHalt, ServiceState};
use crate::wire::{
    OutboxTarget, RefusedShipment, ServiceEntry, ServiceEntryHeader, ServiceReplicaStatus, ServiceResponse,
    ServiceStage, SnapshotReport,
};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    ServiceContext as Context, ServiceOpTarget as Place, ServiceReplica as Replica, ServiceRole as Role,
    SnapshotJobResult as Done,
};

/// How long an operation on a log may wait for its replicas.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// What a replica needs to know of its node.
#[derive(Clone, Copy)]
pub struct ServiceContext<'a> {
    /// The monotonic time.
    pub now: Instant,
    /// The node's clock, in ms since 1970.
    pub wall_ms: i64,
    /// Returns the number of partitions of an ordinary topic, if there is one of that name.
    pub partitions_of: &'a dyn Fn(&str) -> Option<u32>,
}

/// What the metadata says of the partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServiceRole {
    /// Whether this node leads.
    pub leads: bool,
    /// The other replicas.
    pub others: Vec<NodeId>,
    /// Those of them that are in sync.
    pub in_sync: Vec<NodeId>,
    /// The offsets that an operator has told all replicas to skip.
    pub skipped: Vec<u64>,
    /// The replicas to which this one could pass the lead.
    pub successors: Vec<NodeId>,
    /// Each other node that has a replica of the service, with the index of one.
    pub hosts: BTreeMap<NodeId, u32>,
    /// Whether the newer kinds of entries may be logged.
    pub level: PushLevel,
}

/// How far the cluster is from `FeatureLevel::PUSHES`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PushLevel {
    /// A node has an older release.
    Unsupported,
    /// The first use raises the level.
    Supported,
    /// The cluster has the level.
    #[default]
    Reached,
}

/// Where an operation runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ServiceOpTarget {
    /// This replica's log.
    Own,
    /// Another node's replica of a partition of this service.
    Node(NodeId, u32),
    /// The leader of a partition of this service.
    Partition(u32),
    /// The leader of the partition that holds this one's snapshots.
    Snapshots,
    /// The leader of a partition of an ordinary topic.
    Topic(String, u32),
}

/// What the driver has to do. `C` is its address of a caller.
pub enum Output<C> {
    /// Sends a response.
    Respond(C, Bytes),
    /// Runs an operation, and passes its answer to [`ServiceReplica::on_answer`] with this ticket.
    Run(u32, ServiceOpTarget, Op),
    /// Gets a new producer id for [`ServiceReplica::on_producer`].
    NewProducer(u32),
    /// Asks the cluster for `FeatureLevel::PUSHES`. The outcome shows in the next [`ServiceRole`].
    RaiseLevel(u32),
    /// Asks the cluster to let this node lead. The outcome shows in the next [`ServiceRole`].
    HandOver(u32, NodeId),
    /// Saves the state on another thread, for [`ServiceReplica::on_done`].
    Save(SnapshotSave),
    /// Loads a state on another thread, for [`ServiceReplica::on_done`].
    Load(SnapshotLoad),
    /// Frees a state on another thread, because a large one takes long.
    Free(Box<ServiceState>),
}

/// The results of work on another thread.
pub enum SnapshotJobResult {
    /// The state of [`Output::Save`] is back. [`Self::Saved`] follows.
    Returned(Box<ServiceState>),
    /// The snapshot has its digest, and is stored if that was asked for.
    Saved(Result<SnapshotReport, String>),
    /// Ends [`Output::Load`].
    Loaded(Result<Box<ServiceState>, String>),
}

enum ServicePhase {
    /// There is no state. The next one begins at offset 0.
    Blank,
    Loading,
    Applying(Box<ServiceState>),
    /// The state is lent out. Setting the flag brings it back early.
    Saving(Arc<AtomicBool>),
    /// Like `Saving`, but the state will be of no use.
    Outdated,
    Stopped(ServiceHalt),
}

/// Identifies the entry whose effect a caller waits for. Any copy of it in the log will do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum AwaitedEntry {
    Open(u64),
    Calls(u64, u64),
    Messages(u32, u64),
}

impl AwaitedEntry {
    fn of(entry: &ServiceEntry) -> Option<Self> {
        match *entry {
            ServiceEntry::Open(nonce) => Some(Self::Open(nonce)),
            ServiceEntry::Calls(calls) | ServiceEntry::TypedCalls(calls) => {
                Some(Self::Calls(calls.session.offset ^ calls.session.nonce, calls.number))
            }
            ServiceEntry::Messages(source, number) => Some(Self::Messages(source, number)),
            _ => None,
        }
    }
}

/// Work that a replica begins by itself. One of each kind is under way at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum BackgroundWork {
    Timers,
    Ship(OutboxTarget),
    Mark,
    Trim,
    Upgrade,
    Report,
    Channels,
    Closed,
    RaiseLevel,
    HandOver,
}

/// Background work is not begun again before `until`, unless the log is applied beyond `past`.
#[derive(Debug)]
struct WorkAttempt {
    until: Instant,
    past: Option<u64>,
    /// The operations of this attempt that have not succeeded yet.
    waiting: Vec<u32>,
    /// For a shipment to a topic, what has been refused so far.
    refused: Option<Box<RefusedShipment>>,
}

impl WorkAttempt {
    fn new(until: Instant, waiting: Vec<u32>) -> Self {
        Self { until, past: None, waiting, refused: None }
    }
}

/// The items of a request with queries.
struct QueryGroup {
    items: Bytes,
    is_typed: bool,
}

/// What is to happen with the answer to an operation.
enum ServiceOpPurpose<C> {
    Request(AwaitedEntry),
    Barrier(Vec<(C, QueryGroup)>),
    /// The caller only waits for the commit.
    Commit(C),
    /// The entry that ends background work is being appended.
    Logged(BackgroundWork),
    /// A step of background work. The entry is appended once all steps of the attempt have succeeded.
    Step(BackgroundWork, ServiceOpTarget, Option<ServiceEntry>),
}

/// See the module.
pub struct ServiceReplica<C> {
    program: Arc<ServiceProgram>,
    node: NodeId,
    role: ServiceRole,
    phase: ServicePhase,
    turn: StepContext,
    /// The figures for operators. `applied` and `version` also stand in for a state that is lent out.
    status: ServiceReplicaStatus,
    digest: u64,
    /// `(offset, digest)` after each entry that no leader's digest has confirmed yet.
    digests: VecDeque<(u64, u64)>,
    /// Whether the state has reached the high watermark since it was made or loaded.
    is_current: bool,
    /// The ticket of the read or watch, or else when to read next.
    reading: Result<u32, Instant>,
    is_saving: bool,
    unreported: Option<SnapshotReport>,
    /// The marks of the snapshots for which both logs are being trimmed, and are trimmed.
    trimming_below: u64,
    trimmed_below: u64,
    /// The first proof that the service is not deterministic.
    divergence: Option<String>,
    /// Why the last attempt at each kind of work has failed, or under `None`, why the state cannot be built.
    last_errors: LiteMap<Option<BackgroundWork>, String>,
    /// Each caller with the ticket of its append.
    waiters: BTreeMap<AwaitedEntry, (C, u32)>,
    /// Queries that wait for the next barrier, and those that wait for theirs to be applied.
    queries: Vec<(C, QueryGroup)>,
    barriers: VecDeque<(u64, Vec<(C, QueryGroup)>)>,
    has_barrier: bool,
    polls: PushPolls<C>,
    clock: LogClock,
    /// The topics that have refused the timestamps of their current shipment.
    restamped: LiteMap<String, ()>,
    /// The version with which an empty log begins, and since when this leader has asked other nodes about it.
    first_version: u32,
    empty_since: Option<Instant>,
    /// Since when this replica leads without a state to answer from.
    unready_since: Option<Instant>,
    attempts: LiteMap<BackgroundWork, WorkAttempt>,
    tasks: BTreeMap<u32, ServiceOpPurpose<C>>,
    last_ticket: u32,
    outputs: VecDeque<Output<C>>,
}

impl<C> fmt::Display for ServiceReplica<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service {}:{}", self.program.name, self.turn.index)
    }
}

impl<C> ServiceReplica<C> {
    /// Returns a replica that has applied nothing.
    pub fn new(program: &Arc<ServiceProgram>, node: NodeId, index: u32, partitions: u32) -> Self {
        Self {
            program: Arc::clone(program),
            node,
            role: ServiceRole::default(),
            phase: ServicePhase::Blank,
            turn: StepContext { index, partitions, ..StepContext::default() },
            status: ServiceReplicaStatus {
                program_version: program.version,
                ..ServiceReplicaStatus::default()
            },
            digest: 0,
            digests: VecDeque::new(),
            is_current: false,
            reading: Err(Instant::ZERO),
            is_saving: false,
            unreported: None,
            trimming_below: 0,
            trimmed_below: 0,
            divergence: None,
            last_errors: LiteMap::new(),
            waiters: BTreeMap::new(),
            queries: Vec::new(),
            barriers: VecDeque::new(),
            has_barrier: false,
            polls: PushPolls::new(),
            clock: LogClock::default(),
            restamped: LiteMap::new(),
            first_version: program.version,
            empty_since: None,
            unready_since: None,
            attempts: LiteMap::new(),
            tasks: BTreeMap::new(),
            last_ticket: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Handles new metadata.
    pub fn set_role(&mut self, role: ServiceRole) {
        let old = std::mem::replace(&mut self.role, role);
        let reached = match &self.phase {
            ServicePhase::Stopped(_) => u64::MAX,
            _ => self.status.applied,
        };
        if self.role.skipped.iter().any(|offset| *offset < reached && !old.skipped.contains(offset)) {
            self.start_over();
        }
        if old.leads != self.role.leads {
            self.let_go("the partition's leader has changed");
            if let (ServicePhase::Saving(is_cancelled), true) = (&self.phase, self.role.leads) {
                is_cancelled.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Takes the incarnation of each node from new metadata. The addresses of earlier ones die.
    pub fn set_incarnations(&mut self, now: Instant, incarnations: BTreeMap<NodeId, u64>) {
        self.polls.set_incarnations(now, incarnations);
    }

    /// Tells all callers to try again, and forgets all operations. The replica can go on at another core after that.
    pub fn let_go(&mut self, why: &str) {
        self.fail_waiters(&ServiceResponse::Again(why.to_owned()));
    }

    fn fail_waiters(&mut self, response: &ServiceResponse) {
        let mut queries = std::mem::take(&mut self.queries);
        queries.extend(self.barriers.drain(..).flat_map(|(_, queries)| queries));
        let mut callers: Vec<C> =
            std::mem::take(&mut self.waiters).into_values().map(|(caller, _)| caller).collect();
        for task in std::mem::take(&mut self.tasks).into_values() {
            match task {
                ServiceOpPurpose::Barrier(more) => queries.extend(more),
                ServiceOpPurpose::Commit(caller) => callers.push(caller),
                _ => {}
            }
        }
        callers.extend(self.polls.take_callers());
        self.empty_since = None;
        let response = response.encode();
        let callers = callers.into_iter().chain(queries.into_iter().map(|(caller, _)| caller));
        self.outputs.extend(callers.map(|caller| Output::Respond(caller, response.clone())));
        self.attempts.clear();
        self.last_errors.clear();
        (self.has_barrier, self.reading) = (false, Err(Instant::ZERO));
    }

    /// Gives up the state and the callers, before the replica is dropped or builds its state anew.
    pub fn start_over(&mut self) {
        match &self.phase {
            ServicePhase::Saving(is_cancelled) => {
                is_cancelled.store(true, Ordering::Relaxed);
                self.phase = ServicePhase::Outdated;
            }
            ServicePhase::Loading | ServicePhase::Outdated => {}
            _ => self.enter(ServicePhase::Blank),
        }
        self.let_go("the replica builds its state anew");
    }

    fn enter(&mut self, phase: ServicePhase) {
        if let ServicePhase::Applying(state) = std::mem::replace(&mut self.phase, phase) {
            self.outputs.push_back(Output::Free(state));
        }
        self.is_current = false;
        self.digests.clear();
        self.note_progress();
    }

    fn note_progress(&mut self) {
        if let ServicePhase::Applying(state) = &self.phase {
            let own = &state.own;
            (self.status.applied, self.status.version, self.digest) =
                (own.next, own.effects.version, own.digest);
            self.status.snapshot = own.snapshot;
        }
    }

    /// Handles the answer to an [`Output::Run`].
    pub fn on_answer(&mut self, cx: ServiceContext<'_>, ticket: u32, answer: Answer) {
        if self.reading == Ok(ticket) {
            return self.on_read(cx, answer);
        }
        match self.tasks.remove(&ticket) {
            Some(ServiceOpPurpose::Logged(work)) => self.on_logged(cx, ticket, work, &answer),
            Some(ServiceOpPurpose::Step(work, place, then)) => {
                self.on_step(cx, ticket, work, place, then, answer)
            }
            Some(task) => self.on_appended(ticket, task, &answer),
            None => {}
        }
    }

    /// Begins what is due, and returns when more will be.
    pub fn drive(&mut self, cx: ServiceContext<'_>) -> Option<Instant> {
        let read_at = self.read_next(cx);
        self.serve_queries(cx);
        if let ServicePhase::Applying(state) = &self.phase {
            self.clock.observe(cx, state.own.effects.time_ms);
        }
        read_at.into_iter().chain(self.drive_background_work(cx)).min()
    }

    /// Returns the next thing to do.
    pub fn poll_output(&mut self) -> Option<Output<C>> {
        self.outputs.pop_front()
    }

    /// Counts time that [`Self::on_answer`] has taken to apply records.
    pub fn add_apply_time(&mut self, time: Duration) {
        self.status.apply_ns = self.status.apply_ns.saturating_add(time.as_nanos() as u64);
    }

    /// Whether the service is not deterministic, or its state cannot be built.
    pub(crate) fn is_faulty(&self) -> bool {
        self.divergence.is_some() || self.last_errors.contains_key(&None)
    }

    /// Returns the figures for operators.
    pub fn status(&self) -> ServiceReplicaStatus {
        let problem = self.divergence.as_ref().or(self.last_errors.values().next()).cloned();
        let mut status =
            ServiceReplicaStatus { problem: problem.or_else(|| self.name_refused()), ..self.status.clone() };
        status.stage = match &self.phase {
            ServicePhase::Applying(state) => {
                let (effects, (to_partitions, to_topics)) =
                    (&state.own.effects, state.own.effects.unshipped_bytes());
                (status.sessions, status.timers) =
                    (state.own.sessions.len() as u64, effects.timers.len() as u64);
                status.unshipped_bytes = (to_partitions + to_topics) as u64;
                if self.is_current { ServiceStage::Running } else { ServiceStage::Replaying }
            }
            ServicePhase::Blank | ServicePhase::Outdated => ServiceStage::Replaying,
            ServicePhase::Loading => ServiceStage::Loading,
            ServicePhase::Saving(_) => ServiceStage::Saving,
            ServicePhase::Stopped(halt) => {
                (status.poison, status.problem) = (halt.poison, Some(self.explain(halt)));
                ServiceStage::Stopped
            }
        };
        status
    }

    fn name_refused(&self) -> Option<String> {
        let refused = &self.state()?.own.effects.extension.as_ref()?.refused;
        Some(format!(
            "{self} has set refused records aside: {}, of which it keeps {}. The last is {}. Use `highwater service retry` \
             or `discard`",
            refused.count,
            refused.kept.len(),
            refused.kept.back()?
        ))
    }

    fn explain(&self, ServiceHalt { poison, why }: &ServiceHalt) -> String {
        let Some(offset) = poison else { return format!("{self} has stopped on node {}: {why}", self.node) };
        format!(
            "{self} has stopped at offset {offset}: {why}. Restart its nodes with a program that can apply this, or \
             give it up with `highwater service skip {}:{} --offset {offset}`",
            self.program.name, self.turn.index
        )
    }

    pub(crate) fn state(&self) -> Option<&ServiceState> {
        if let ServicePhase::Applying(state) = &self.phase { Some(state) } else { None }
    }

    fn new_ticket(&mut self) -> u32 {
        self.last_ticket = self.last_ticket.wrapping_add(1);
        self.last_ticket
    }

    fn run(&mut self, place: ServiceOpTarget, op: Op, task: ServiceOpPurpose<C>) -> u32 {
        let ticket = self.new_ticket();
        self.tasks.insert(ticket, task);
        self.outputs.push_back(Output::Run(ticket, place, op));
        ticket
    }

    fn head(&self, entry: ServiceEntry) -> ServiceEntryHeader {
        let version = if self.status.version == 0 { self.first_version } else { self.program.version };
        let command_size = Some(self.program.sizes.command);
        ServiceEntryHeader { version, check: (self.status.applied, self.digest), entry, command_size }
    }

    /// Appends an entry that has no values.
    fn log(&mut self, cx: ServiceContext<'_>, entry: ServiceEntry, task: ServiceOpPurpose<C>) -> u32 {
        let batch = self.head(entry).encode(self.clock.time_ms(cx), 0, std::iter::empty());
        self.run(ServiceOpTarget::Own, append(cx, batch), task)
    }

    fn respond(&mut self, caller: C, response: &ServiceResponse) {
        self.outputs.push_back(Output::Respond(caller, response.encode()));
    }
}

fn append(cx: ServiceContext<'_>, records: Bytes) -> Op {
    Op::Append { acks: Acks::All, deadline: cx.now + OPERATION_TIMEOUT, records }
}

/// Returns the offset of a committed entry, or why the append has failed.
fn offset_of(answer: &Answer) -> Result<u64, String> {
    let Answer::Appended(appended) = answer else { unreachable!("an append is answered with its outcome") };
    appended.map(|at| at.base_offset.0).map_err(|error| error.to_string())
}
