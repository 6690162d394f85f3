//! The nodes, their network and metadata, and the faults. No fault exceeds what the manual promises to survive.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater::net::{CallError, Incoming};
use highwater::raft::StateMachine as _;
use highwater::raft::host::Folder as _;
use highwater::replication::internals::{ClusterState, Command};
use highwater::replication::{Assignment, Fault};
use highwater_shards::ids::NodeId;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::laws::{ACKED, PartitionLaws, require};
use super::log::{LogContent, LogDrive, LogHealth};
use super::node::OwnLogProcess;
use super::{Counts, OwnLogOutcome};
use crate::checkers::{CheckResult, Violation};
use crate::rafts::disk::RaftSimDisk;
use crate::rafts::net::{NetConditions, RaftSimNet, ReplyInTransit};
use crate::rafts::world::RaftWorldEvent;
use crate::rng::Rng;

pub const PARTITIONS: [u64; 2] = [0, 1];
pub const REPLICAS: usize = 3;
pub const LAG_MAX: Duration = Duration::from_secs(1);
const FAULTS_FOR: Duration = Duration::from_secs(12);
const REST_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(25);
const AT_REST: &str = "I11 liveness";

/// Coordinators have the state, and programs that drive their managers have the assignments.
#[derive(Default)]
pub struct OwnLogMetadata {
    pub state: ClusterState,
    pub assignments: BTreeMap<u64, Assignment>,
}

/// A partition in either kind of metadata.
struct Holders {
    version: u32,
    leader: Option<NodeId>,
    isr: Vec<NodeId>,
    elr: Vec<NodeId>,
}

pub struct OwnLogWorld {
    pub has_coordinators: bool,
    pub trims: bool,
    /// A node that answers as a release without sessions does.
    pub knows_no_sessions: Option<NodeId>,
    pub net: Rc<RefCell<RaftSimNet>>,
    pub has_sent: Rc<Notify>,
    pub metadata: RefCell<OwnLogMetadata>,
    /// A `watch` channel would wake its receivers in an order that the seed does not decide.
    pub has_committed: Notify,
    pub drives: Vec<Rc<LogDrive>>,
    pub counts: Rc<RefCell<Counts>>,
    pub has_clients: Cell<bool>,
    /// The payloads of appends whose errors say that they are in no log.
    pub never_written: RefCell<BTreeSet<Bytes>>,
    processes: RefCell<BTreeMap<NodeId, Rc<OwnLogProcess>>>,
    runs: Cell<u64>,
    /// The node whose logs have vanished, until it is in sync again.
    lost: Cell<Option<NodeId>>,
    laws: RefCell<[PartitionLaws; PARTITIONS.len()]>,
    violation: RefCell<Option<Violation>>,
    rng: RefCell<Rng>,
}

pub async fn run(seed: u64, print: bool) -> OwnLogOutcome {
    let began = Instant::now();
    let world = Rc::new(OwnLogWorld::new(seed, print));
    spawn_local(Rc::clone(&world).deliver());
    world.nodes().for_each(|node| world.start(node));
    let gap = 4 + world.below(30);
    while began.elapsed() < FAULTS_FOR && world.violation.borrow().is_none() {
        sleep(LOOK_EVERY).await;
        world.report(world.look());
        world.fence_the_gone();
        if world.below(gap) == 0 {
            world.inflict();
        }
    }
    if world.violation.borrow().is_none() {
        world.report(world.come_to_rest().await);
    }
    world.processes.take().values().for_each(|process| process.kill());
    let epochs = world.laws.borrow().iter().map(|laws| laws.leaders.len() as u64).sum();
    let counts = Counts { epochs, ..*world.counts.borrow() };
    let hash = world.net.borrow().hash;
    OwnLogOutcome { hash, counts, time: began.elapsed(), violation: world.violation.take() }
}

impl OwnLogWorld {
    fn new(seed: u64, print: bool) -> Self {
        let mut rng = Rng::new(seed, "own log", 0);
        let has_coordinators = seed % 4 != 3;
        let flushes = seed % 4 != 2;
        let nodes = if has_coordinators && rng.chance(200) { 4 } else { 3 };
        let counts = Rc::<RefCell<Counts>>::default();
        let drive = |node| LogDrive {
            disk: RefCell::new(RaftSimDisk::new(Rng::new(seed, "own log disk", node)).power_on()),
            health: Cell::new(LogHealth::Sound),
            losses: Cell::new(0),
            flushes,
            rng: RefCell::new(Rng::new(seed, "own log drive", node)),
            counts: Rc::clone(&counts),
        };
        let first =
            |id: u64| (id, Assignment::new(Vec::from_iter((0..3).map(|n| NodeId((id as u32 + n) % 3))), 2));
        let assignments = PARTITIONS.into_iter().filter(|_| !has_coordinators).map(first).collect();
        Self {
            has_coordinators,
            trims: rng.flip(),
            knows_no_sessions: (!has_coordinators && rng.chance(300)).then_some(NodeId(0)),
            net: Rc::new(RefCell::new(RaftSimNet::new(seed, print))),
            has_sent: Rc::default(),
            has_committed: Notify::new(),
            metadata: RefCell::new(OwnLogMetadata { assignments, ..OwnLogMetadata::default() }),
            drives: (0..nodes).map(drive).map(Rc::new).collect(),
            counts,
            has_clients: Cell::new(true),
            never_written: RefCell::default(),
            processes: RefCell::default(),
            runs: Cell::new(0),
            lost: Cell::new(None),
            laws: RefCell::default(),
            violation: RefCell::default(),
            rng: RefCell::new(rng),
        }
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    pub fn note(&self, what: &str) {
        self.net.borrow_mut().note(what, &[]);
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        (0..self.drives.len() as u32).map(NodeId)
    }

    pub fn drive(&self, node: NodeId) -> &Rc<LogDrive> {
        &self.drives[node.0 as usize]
    }

    pub fn process(&self, node: NodeId) -> Option<Rc<OwnLogProcess>> {
        self.processes.borrow().get(&node).cloned()
    }

    fn report(&self, result: CheckResult) {
        if let Err(violation) = result {
            self.violation.borrow_mut().get_or_insert(violation);
        }
    }

    pub fn on_committed<'a>(&self, partition: u64, first: u64, payloads: impl Iterator<Item = &'a Bytes>) {
        for (offset, payload) in (first..).zip(payloads) {
            self.report(self.laws.borrow_mut()[partition as usize].on_committed(ACKED, offset, payload));
        }
    }

    async fn deliver(self: Rc<Self>) {
        loop {
            let (next, now) = (self.net.borrow().queue.next_at(), self.net.borrow().now());
            if next.is_none_or(|next| next > now) {
                let alarm = next.map_or(Instant::now() + REST_WITHIN, |next| self.net.borrow().alarm(next));
                let _ = timeout_at(alarm, self.has_sent.notified()).await;
                continue;
            }
            let event = self.net.borrow_mut().queue.pop();
            match event {
                Some((_, RaftWorldEvent::Call(call))) => {
                    let (incoming, answer) = Incoming::new(call.from, call.kind, call.body.clone());
                    let is_up =
                        self.process(call.to).is_some_and(|process| process.calls.send(incoming).is_ok());
                    let world = Rc::clone(&self);
                    spawn_local(async move {
                        let answer = match answer.await {
                            Ok(answer) if is_up => answer.map_err(CallError::Refused),
                            _ => Err(CallError::Unreachable("the port is closed".into())),
                        };
                        world.net.borrow_mut().send_reply(ReplyInTransit { call, answer });
                        world.has_sent.notify_one();
                    });
                }
                Some((_, RaftWorldEvent::Reply(reply))) => drop(reply.call.reply.send(reply.answer)),
                _ => {}
            }
        }
    }

    fn reaches_majority(&self, node: NodeId) -> bool {
        let cut = &self.net.borrow().cut;
        let answers = |other: &NodeId| {
            let runs = self.process(*other).is_some_and(|process| !process.is_paused.get());
            *other == node || (runs && !cut.contains(&(node, *other)) && !cut.contains(&(*other, node)))
        };
        self.nodes().filter(answers).count() * 2 > self.drives.len()
    }

    /// Takes as long as a round of Raft may.
    pub async fn consensus(&self, node: NodeId) {
        let millis_max = if self.below(10) == 0 { 400 } else { 20 };
        sleep(Duration::from_millis(self.below(millis_max))).await;
        while !self.reaches_majority(node) {
            sleep(Duration::from_millis(100)).await;
        }
    }

    pub fn commit(&self, command: Command) -> u64 {
        self.note(&format!("{command:?} is committed"));
        self.has_committed.notify_waiters();
        self.metadata.borrow_mut().state.apply(command)
    }

    pub fn assign(&self, partition: u64, next: impl FnOnce(&Assignment) -> Option<Assignment>) {
        let Some(next) = next(&self.metadata.borrow().assignments[&partition]) else { return };
        self.note(&format!("partition {partition} has {next:?}"));
        self.metadata.borrow_mut().assignments.insert(partition, next);
        self.has_committed.notify_waiters();
    }

    fn holders(&self, partition: u64) -> Option<Holders> {
        let metadata = self.metadata.borrow();
        if let Some(Assignment { version, leader, isr, .. }) = metadata.assignments.get(&partition).cloned() {
            return Some(Holders { version, leader: Some(leader), isr, elr: Vec::new() });
        }
        let record = metadata.state.partitions.get(&partition)?.clone();
        Some(Holders { version: record.version, leader: record.leader, isr: record.isr, elr: record.elr })
    }

    /// Whether `node` runs with an intact log, and knows that it is in the partition's present ISR.
    fn is_in_sync(&self, node: NodeId, partition: u64) -> bool {
        let (Some(process), Some(holders)) = (self.process(node), self.holders(partition)) else {
            return false;
        };
        let is_intact = |log: Rc<RefCell<LogContent>>| log.borrow().losses == self.drive(node).losses.get();
        holders.isr.contains(&node)
            && process.content(partition).is_some_and(is_intact)
            && process
                .manager
                .progress(partition)
                .is_some_and(|own| own.assignment.version == holders.version)
    }

    fn look(&self) -> CheckResult {
        for process in self.processes.borrow().values() {
            let node = process.node;
            for (&partition, open) in process.logs.borrow_mut().iter_mut() {
                let Some((progress, log)) = process.manager.progress(partition).zip(open.content.upgrade())
                else {
                    continue;
                };
                let (laws, log) = (&mut self.laws.borrow_mut()[partition as usize], log.borrow());
                laws.on_replica(node, &progress, &log, &mut open.seen)?;
                let lacks = matches!(progress.fault, Some(Fault::LeaderLacks(_)));
                let is_newest =
                    || self.holders(partition).is_some_and(|it| it.version == progress.assignment.version);
                let leads = progress.assignment.leader == node && is_newest();
                require(
                    !(lacks && is_newest()) && (!leads || laws.end_in(&log) == laws.end()),
                    ACKED,
                    || {
                        format!(
                            "{} entries of partition {partition} are committed; node {node} has {progress:?}",
                            laws.end()
                        )
                    },
                )?;
            }
        }
        Ok(())
    }

    fn fence(&self, node: NodeId) {
        if !self.has_coordinators {
            let is_member = |last: &&Assignment| last.isr.contains(&node);
            return PARTITIONS
                .into_iter()
                .for_each(|id| self.assign(id, |last| Some(last).filter(is_member)?.without(node)));
        }
        let known = self.metadata.borrow().state.nodes.get(&node).copied();
        if let Some(known) = known.filter(|known| !known.is_fenced) {
            self.commit(Command::Fence { node, run: known.run });
        }
    }

    fn fence_the_gone(&self) {
        let is_there =
            |node| self.process(node).is_some_and(|it| !it.is_paused.get()) && self.reaches_majority(node);
        let node = NodeId(self.below(20) as u32);
        if self.nodes().any(|known| known == node) && !is_there(node) && self.nodes().any(is_there) {
            self.fence(node);
        }
    }

    fn start(self: &Rc<Self>, node: NodeId) {
        if self.process(node).is_none() {
            self.runs.set(self.runs.get() + 1);
            self.note(&format!("node {node} starts"));
            let process = OwnLogProcess::start(self, node, self.runs.get());
            self.processes.borrow_mut().insert(node, process);
        }
    }

    fn crash(self: &Rc<Self>, node: NodeId) {
        let Some(process) = self.processes.borrow_mut().remove(&node) else { return };
        self.note(&format!("node {node} crashes"));
        self.counts.borrow_mut().crashes += 1;
        process.kill();
        let mut disk = self.drive(node).disk.borrow_mut();
        disk.crash();
        *disk = disk.power_on();
        self.later(move |world| world.start(node));
    }

    /// Ends a fault after a while.
    fn later(self: &Rc<Self>, end: impl FnOnce(&Rc<Self>) + 'static) {
        let millis_max = if self.below(3) == 0 { 100 } else { 3000 };
        let (world, pause) = (Rc::clone(self), Duration::from_millis(self.below(millis_max)));
        spawn_local(async move {
            sleep(pause).await;
            end(&world);
        });
    }

    fn inflict(self: &Rc<Self>) {
        let node = NodeId(self.below(self.drives.len() as u64) as u32);
        let drive = Rc::clone(self.drive(node));
        let keeps_running = |id| self.nodes().any(|other| other != node && self.is_in_sync(other, id));
        match self.below(16) {
            0..3 if drive.flushes || PARTITIONS.into_iter().all(keeps_running) => self.crash(node),
            3 => self.crash_all(),
            4 | 5 if drive.flushes => self.lose_logs(node),
            6 => {
                let Some(process) = self.process(node) else { return };
                self.note(&format!("node {node} pauses"));
                self.counts.borrow_mut().pauses += 1;
                process.is_paused.set(true);
                self.later(move |_| process.resume());
            }
            7..10 => {
                let ways = self.nodes().flat_map(|other| [(node, other), (other, node)]);
                let is_whole = self.below(2) == 0;
                let cut = Vec::from_iter(ways.filter(|_| is_whole || self.below(3) == 0));
                self.note(&format!("{cut:?} are cut"));
                self.counts.borrow_mut().cuts += 1;
                self.net.borrow_mut().cut.extend(&cut);
                self.later(move |world| world.net.borrow_mut().cut.retain(|way| !cut.contains(way)));
            }
            10 => {
                let delay_max = Duration::from_millis(self.below(200));
                self.net.borrow_mut().conditions = NetConditions { lost: 10, delay_max, ordered: false };
                self.later(|world| world.net.borrow_mut().conditions = NetConditions::CALM);
            }
            11 if self.nodes().any(|node| self.reaches_majority(node)) => {
                self.counts.borrow_mut().mistaken_fences += 1;
                self.fence(node);
            }
            12.. => {
                let faults =
                    [LogHealth::Slow, LogHealth::Hangs, LogHealth::FailsReads, LogHealth::FailsWrites];
                drive.health.set(*self.rng.borrow_mut().pick(&faults));
                self.note(&format!("the drive of node {node} is {:?}", drive.health.get()));
                self.later(move |_| drive.health.set(LogHealth::Sound));
            }
            _ => {}
        }
    }

    /// Without flushes, what one holder has kept must survive.
    fn crash_all(self: &Rc<Self>) {
        self.counts.borrow_mut().crashes_of_all += 1;
        self.nodes().for_each(|node| self.crash(node));
        for partition in PARTITIONS.into_iter().filter(|_| !self.drives[0].flushes) {
            let Some(Holders { isr, elr, .. }) = self.holders(partition) else { continue };
            let laws = &mut self.laws.borrow_mut()[partition as usize];
            let kept = |node: &NodeId| {
                let recovered = LogContent::recover(&self.drive(*node).disk.borrow(), partition);
                laws.end_in(&recovered.expect("the disk has power").0)
            };
            let end = isr.iter().chain(&elr).map(kept).max().expect("a partition has holders");
            self.counts.borrow_mut().acknowledged_entries_unflushed_on_all += laws.forgive_from(end);
        }
    }

    /// Empties a node's disk, unless another node's logs are still lost. Its process may run on.
    fn lose_logs(self: &Rc<Self>, node: NodeId) {
        let has_healed = |lost| {
            let hosts = |id: &u64| {
                self.metadata.borrow().state.partitions.get(id).is_none_or(|it| it.replicas.contains(&lost))
            };
            PARTITIONS.into_iter().filter(hosts).all(|id| self.is_in_sync(lost, id))
        };
        let is_needed = |last: &Assignment| last.without(node).is_none();
        if self.lost.get().is_some_and(|lost| lost != node && !has_healed(lost))
            || self.metadata.borrow().assignments.values().any(is_needed)
        {
            return;
        }
        self.note(&format!("the logs of node {node} vanish"));
        self.counts.borrow_mut().logs_vanished += 1;
        self.lost.set(Some(node));
        if !self.has_coordinators || self.below(2) == 0 {
            self.crash(node);
        }
        let drive = self.drive(node);
        drive.losses.set(drive.losses.get() + 1);
        for partition in PARTITIONS {
            let disk = drive.disk.borrow();
            disk.remove(&partition.to_string()).and_then(|()| disk.sync()).expect("the disk has power");
            if !self.has_coordinators {
                self.assign(partition, |last| last.without(node));
            }
        }
    }

    /// Lets the faults end. Each partition must then commit, with all its replicas in sync and equal.
    async fn come_to_rest(self: &Rc<Self>) -> CheckResult {
        self.has_clients.set(false);
        sleep(Duration::from_secs(3)).await;
        let deadline = Instant::now() + REST_WITHIN;
        for partition in PARTITIONS {
            let mut has_committed = false;
            while !(has_committed && self.is_at_rest(partition)) {
                require(Instant::now() < deadline, AT_REST, || {
                    let all = Vec::from_iter(
                        self.processes.borrow().values().map(|it| it.manager.progress(partition)),
                    );
                    format!(
                        "partition {partition} is {:?}, with {all:?}",
                        self.metadata.borrow().state.partitions.get(&partition)
                    )
                })?;
                sleep(LOOK_EVERY * 4).await;
                self.look()?;
                let leader = self.holders(partition).and_then(|holders| self.process(holders.leader?));
                if let Some(leader) = leader.filter(|_| !has_committed || self.has_stale_log(partition)) {
                    let payload = Bytes::from(format!("at rest {:?}", deadline - Instant::now()));
                    if let Ok(Ok(offset)) =
                        timeout(LAG_MAX, leader.manager.append(partition, vec![payload.clone()])).await
                    {
                        self.on_committed(partition, offset, [&payload].into_iter());
                        has_committed = true;
                    }
                }
            }
            self.audit(partition)?;
        }
        Ok(())
    }

    /// A log that has vanished is noticed only when it is used.
    fn has_stale_log(&self, partition: u64) -> bool {
        self.holders(partition).is_some_and(|it| it.isr.iter().any(|node| !self.is_in_sync(*node, partition)))
    }

    fn is_at_rest(&self, partition: u64) -> bool {
        let end = self.laws.borrow()[partition as usize].end();
        let is_level = |process: &&Rc<OwnLogProcess>| {
            let progress = process.manager.progress(partition);
            progress.is_some_and(|own| own.end == end && own.high_watermark == end)
                && self.is_in_sync(process.node, partition)
        };
        self.processes.borrow().values().filter(is_level).count() == REPLICAS
    }

    fn audit(&self, partition: u64) -> CheckResult {
        for log in self.processes.borrow().values().filter_map(|process| process.content(partition)) {
            let log = log.borrow();
            require(self.trims || log.start == 0, ACKED, || format!("a log begins at {}", log.start))?;
            for offset in log.start..log.end() {
                let payload = &log.at(offset).expect("it is in the log").payload;
                self.laws.borrow_mut()[partition as usize].on_committed(ACKED, offset, payload)?;
                let is_allowed = !self.never_written.borrow().contains(payload);
                require(is_allowed, ACKED, || {
                    format!("{payload:?} is committed, though its append wrote nothing")
                })?;
            }
        }
        Ok(())
    }
}
