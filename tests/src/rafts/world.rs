//! Executes one run of the Raft simulation. The run has a phase of proposals and faults, then a recovery
//! phase, then a final check.
//!
//! Time is tokio's paused clock, which jumps to the next timer or event when all tasks are idle. All nodes share one
//! thread and are polled in a seeded random order, so the seed determines the whole run.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use highwater::control::ProposalId;
use highwater::metadata::command::{Command, Entry, RegisterNode};
use highwater::metadata::image::Incarnation;
use highwater::net::CallError;
use highwater::raft::{Member, REPLACED_BY_SNAPSHOT, RaftConfig, Status};
use highwater_shards::ids::{NodeId, Revision};
use tokio::sync::oneshot;

use super::checkers::RaftCheckers;
use super::checkers::history::{ProposalNumber, entry_of};
use super::net::{CallInTransit, NetConditions, RaftCallResult, RaftSimNet, ReplyInTransit};
use super::node::{RaftNodeCommand, RaftNodeReport, RaftNodeSetup, RaftSimNode, RunningIncarnation, member};
use super::older_copy::{ENDLESS, FencingStub, RESTORE_TIME, RolledBackNode};
use super::saboteur::{self, RaftSabotage};
use super::{RaftRunCounts, RaftRunOutcome};
use crate::checkers::{CheckResult, Violation, broken};
use crate::rng::Rng;

/// Duration of the first phase of a run, in which proposals are made and faults are injected.
const WORK: Duration = Duration::from_secs(25);
/// Time limit for the group to recover after fault injection ends.
///
/// The group has recovered when every member has committed a new proposal, and all members have
/// applied the same entries.
const HEAL: Duration = Duration::from_secs(60);
/// Time between two checks of whether the group has recovered.
const LOOK: Duration = Duration::from_millis(250);
/// Maximum number of pending proposals per node.
const PROPOSALS_MAX: u32 = 4;
/// Maximum number of polling rounds over the nodes in one simulation. Exceeding the limit is reported as a livelock.
const STEPS_MAX: u64 = 5_000_000;

#[derive(Debug)]
pub enum RaftWorldEvent {
    Call(CallInTransit),
    Reply(ReplyInTransit),
    /// Frees the reply channel of a lost RPC. Scheduled late, so that the sender sees a timeout, not a closed channel.
    Forget(oneshot::Sender<RaftCallResult>),
    Start(usize),
    Found(usize),
    Ask,
    Administer,
    Fault,
    /// Takes a copy of the victim's disk.
    Copy,
    /// Puts that copy back.
    Restore,
    GoOn {
        node: usize,
        incarnation: u64,
    },
    SpaceAgain(usize),
    Calm,
    Heal,
    Look,
}

pub struct RaftWorld {
    hub: Rc<RefCell<RaftSimNet>>,
    nodes: Vec<RaftSimNode>,
    setups: Vec<RaftNodeSetup>,
    founders: BTreeMap<NodeId, Member>,
    rng: Rng,
    order: Rng,
    checkers: RaftCheckers,
    counts: RaftRunCounts,
    sabotage: Option<RaftSabotage>,
    victim: Option<RolledBackNode>,
    fences: FencingStub,
    /// The nodes that are kept down, each until some time of the run.
    down_until: BTreeMap<usize, Duration>,
    next_number: ProposalNumber,
    seed: u64,
    /// Upper limits on the message loss and delay that this run injects, and whether messages stay in order.
    worst: NetConditions,
    healing: Option<HealingProgress>,
    violation: Option<Violation>,
    steps: u64,
}

/// The recovery after the faults. Every member makes one more proposal, which must succeed.
#[derive(Debug, Default)]
struct HealingProgress {
    since: Duration,
    given: BTreeMap<NodeId, ProposalNumber>,
    done: BTreeSet<NodeId>,
}

impl RaftWorld {
    pub fn new(seed: u64, sabotage: Option<RaftSabotage>, print: bool) -> Self {
        let mut rng = Rng::new(seed, "rafts", 0);
        let founders: u32 = *rng.pick(&[1, 3, 3, 3, 4, 5]);
        let learners = u32::from(rng.chance(300));
        let ids = (1..=founders + learners).map(NodeId);
        let nodes: Vec<RaftSimNode> = ids.clone().map(|id| RaftSimNode::new(id, seed)).collect();
        let (snapshot_every, keep_entries) = (rng.range(4..50), rng.range(0..15));
        let disk_max = *rng.pick(&[2, 5, 20, 60]);
        let crashes = rng.chance(500);
        let ends_after_vote = if crashes { *rng.pick(&[0, 100, 300]) } else { 0 };
        let ends_after_append = if crashes { *rng.pick(&[0, 0, 5]) } else { 0 };
        let mut older = Rng::new(seed, "raft older copy", 0);
        let has_victim = founders >= 3 && sabotage.is_none() && older.chance(400);
        let election_wait = if has_victim { ENDLESS } else { Duration::from_millis(older.below(3000)) };
        let victim = has_victim.then(|| RolledBackNode {
            at: older.index(founders as usize),
            copy: None,
            was_restored: false,
            rng: older,
        });
        let setups = ids.map(|id| {
            // The clocks of the nodes go at different speeds.
            let speed = u32::try_from(rng.range(92..109)).expect("a small number");
            let time = |ms: u64| Duration::from_millis(ms) * speed / 100;
            let raft = RaftConfig {
                heartbeat: time(100),
                election_min: time(300),
                election_max: time(600),
                snapshot_every,
                keep_entries,
                ..RaftConfig::new(id, Incarnation(1))
            };
            let usual = Duration::from_millis(1)..Duration::from_millis(disk_max);
            RaftNodeSetup { raft, election_wait, usual, ends_after_vote, ends_after_append, sabotage }
        });
        let setups = setups.collect();
        let worst = NetConditions {
            lost: *rng.pick(&[0, 50, 200, 400]),
            delay_max: Duration::from_millis(*rng.pick(&[3, 30, 100, 400])),
            ordered: rng.flip(),
        };
        Self {
            hub: Rc::new(RefCell::new(RaftSimNet::new(seed, print))),
            nodes,
            setups,
            founders: (1..=founders).map(NodeId).map(|id| (id, member(id))).collect(),
            rng,
            order: Rng::new(seed, "raft order", 0),
            checkers: RaftCheckers::default(),
            counts: RaftRunCounts::default(),
            sabotage,
            victim,
            fences: FencingStub::default(),
            down_until: BTreeMap::new(),
            next_number: 1,
            seed,
            worst,
            healing: None,
            violation: None,
            steps: 0,
        }
    }

    pub async fn run(mut self) -> RaftRunOutcome {
        for node in 0..self.nodes.len() {
            // Most nodes start together, some much later.
            let late = if self.rng.chance(150) { 10_000 } else { 300 };
            let at = Duration::from_millis(self.rng.below(late));
            self.after(at, RaftWorldEvent::Start(node));
        }
        self.hub.borrow_mut().conditions.ordered = self.worst.ordered;
        self.after(Duration::from_millis(500), RaftWorldEvent::Ask);
        self.after(Duration::from_millis(1500), RaftWorldEvent::Fault);
        self.after(Duration::from_secs(2), RaftWorldEvent::Administer);
        self.after(Duration::from_secs(2), RaftWorldEvent::Copy);
        self.after(WORK, RaftWorldEvent::Heal);
        while self.violation.is_none() {
            let event = self.next_event().await;
            let Some(event) = event else { break };
            let is_over = matches!(event, RaftWorldEvent::Look) && self.healed();
            if let Err(violation) = self.on_event(event) {
                self.violation = Some(violation);
            }
            if is_over {
                break;
            }
        }
        self.end()
    }

    fn end(mut self) -> RaftRunOutcome {
        let hub = self.hub.borrow();
        let disks = self.nodes.iter().map(|node| node.disk.hash());
        let hash = disks.fold(hub.hash, |hash, disk| hash.rotate_left(7) ^ disk);
        for node in &self.nodes {
            let [ops, _, lost] = node.disk.counts();
            self.counts.disk_operations += ops;
            self.counts.sectors_lost += lost;
        }
        self.counts.calls = hub.calls;
        self.counts.messages_lost = hub.lost;
        self.counts.terms = self.checkers.leaders.terms();
        self.counts.votes = self.checkers.votes.count();
        self.counts.log_entries = self.checkers.entries.count();
        self.counts.committed = self.checkers.history.count();
        let time = Duration::from_nanos(hub.now().as_nanos());
        RaftRunOutcome { hash, counts: self.counts, time, violation: self.violation.clone() }
    }

    fn after(&self, delay: Duration, event: RaftWorldEvent) {
        self.hub.borrow_mut().after(delay, event);
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.hub.borrow().now().as_nanos())
    }

    /// Runs the nodes until the next event is due, and returns the
    /// event. Returns `None` if an invariant is broken before that.
    async fn next_event(&mut self) -> Option<RaftWorldEvent> {
        let mut alarm = pin!(tokio::time::sleep(Duration::ZERO));
        poll_fn(|cx| {
            self.run_nodes(cx);
            if self.violation.is_some() {
                return Poll::Ready(None);
            }
            let mut hub = self.hub.borrow_mut();
            let at = hub.queue.next_at().expect("there is always something to come");
            let at = hub.alarm(at);
            if alarm.deadline() != at {
                alarm.as_mut().reset(at);
            }
            match alarm.as_mut().poll(cx) {
                Poll::Ready(()) => Poll::Ready(hub.queue.pop().map(|(_, event)| event)),
                Poll::Pending => Poll::Pending,
            }
        })
        .await
    }

    /// Runs each node once, beginning with a random one, and handles what it reports.
    fn run_nodes(&mut self, cx: &mut Context<'_>) {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            self.violation = Some(broken("loop", "the nodes do not come to rest"));
            return;
        }
        let first = self.order.index(self.nodes.len());
        for n in 0..self.nodes.len() {
            let at = (first + n) % self.nodes.len();
            let Some(incarnation) = &mut self.nodes[at].incarnation else { continue };
            if incarnation.stalled {
                continue;
            }
            // The task reports its end through `seen`, so its result does not matter.
            let _ = Pin::new(&mut incarnation.tasks).poll(cx);
            let seen: Vec<RaftNodeReport> = incarnation.seen.borrow_mut().drain(..).collect();
            for seen in seen {
                if let Err(violation) = self.on_seen(at, seen) {
                    self.violation = Some(violation);
                    return;
                }
            }
            if self.nodes[at].incarnation.as_ref().is_some_and(|incarnation| !incarnation.disk.is_powered()) {
                self.on_crashed(at);
            }
        }
    }

    /// Marks a node as down after a power loss, and schedules its restart.
    fn on_crashed(&mut self, at: usize) {
        self.nodes[at].incarnation = None;
        self.counts.crashes += 1;
        self.fences.on_crashed(self.nodes[at].id, self.next_number);
        if let Some(healing) = &mut self.healing {
            healing.given.remove(&self.nodes[at].id);
        }
        self.hub.borrow_mut().note(&format!("** node {} has lost its power", self.nodes[at].id), &[]);
        let pause = match self.healing.is_some() || self.rng.flip() {
            true => Duration::from_millis(self.rng.range(1..100)),
            false => Duration::from_millis(self.rng.range(100..6000)),
        };
        self.after(pause, RaftWorldEvent::Start(at));
    }

    fn on_seen(&mut self, at: usize, seen: RaftNodeReport) -> CheckResult {
        let id = self.nodes[at].id;
        let note = format!("   node {id}: {}", seen.words());
        self.hub.borrow_mut().note(&note, &[]);
        match seen {
            RaftNodeReport::Opened { image, entries } => {
                let is_restored = self.victim.as_ref().is_some_and(|it| it.at == at && it.was_restored);
                // A node has never stored a vote that was forged on its way.
                let has_forgeries = self.sabotage == Some(RaftSabotage::VoteForged);
                self.checkers.votes.started(id, is_restored || has_forgeries);
                self.checkers.on_entries(None, &entries)?;
                if image.revision > Revision(0) {
                    self.checkers.history.image(id, &image)?;
                }
                Ok(())
            }
            RaftNodeReport::Committed { revision, proposal, entry, image } => {
                self.counts.applied += 1;
                self.checkers.history.applied(id, revision, &entry, &image)?;
                let Some(number) = proposal.map(number_of) else { return Ok(()) };
                self.fences.on_applied(id, number);
                self.tell_active(at);
                self.settled(at);
                self.counts.proposals_done += 1;
                if let Some(healing) = &mut self.healing
                    && healing.given.get(&id) == Some(&number)
                {
                    healing.done.insert(id);
                }
                match is_numbered(number) {
                    true => self.checkers.history.done(number),
                    false => Ok(()),
                }
            }
            RaftNodeReport::Installed(image) => {
                self.counts.snapshots_installed += 1;
                self.checkers.history.image(id, &image)
            }
            RaftNodeReport::ProposalFailed { proposal, reason } => {
                self.settled(at);
                let number = number_of(proposal);
                let passed_over = reason == REPLACED_BY_SNAPSHOT;
                if let Some(healing) = &mut self.healing
                    && healing.given.get(&id) == Some(&number)
                {
                    if passed_over {
                        healing.done.insert(id);
                    } else {
                        healing.given.remove(&id);
                    }
                }
                if passed_over {
                    self.counts.proposals_passed_over += 1;
                    return Ok(());
                }
                self.counts.proposals_failed += 1;
                match is_numbered(number) {
                    true => self.checkers.history.failed(number),
                    false => Ok(()),
                }
            }
            RaftNodeReport::Leadership { term, leader } => {
                self.checkers.votes.in_term(id, term)?;
                leader.map_or(Ok(()), |leader| self.checkers.leaders.told(term, leader))
            }
            RaftNodeReport::Administered => {
                self.counts.administered += 1;
                Ok(())
            }
            // A leader remembers what the node had acknowledged, and refuses it. The next leader takes it back.
            RaftNodeReport::OlderCopy
                if self.victim.as_ref().is_some_and(|it| it.at == at && it.was_restored) =>
            {
                self.nodes[at].incarnation.iter().for_each(|incarnation| incarnation.disk.crash());
                Ok(())
            }
            RaftNodeReport::OlderCopy => {
                Err(broken("lives", format!("node {id} is taken for an older copy")))
            }
            RaftNodeReport::NoSpace => {
                // The node is started again, as a supervisor would do.
                if let Some(incarnation) = &self.nodes[at].incarnation {
                    incarnation.disk.crash();
                }
                Ok(())
            }
            RaftNodeReport::Ended(why) => Err(broken("lives", format!("node {id} cannot go on: {why}"))),
        }
    }

    fn tell_active(&self, at: usize) {
        let active = self.fences.active(self.nodes[at].id, self.nodes.iter().map(|node| node.id));
        if let Some((raft, active)) =
            self.nodes[at].incarnation.as_ref().and_then(|incarnation| incarnation.raft.get()).zip(active)
        {
            raft.set_active(active);
        }
    }

    fn settled(&mut self, at: usize) {
        if let Some(incarnation) = &mut self.nodes[at].incarnation {
            incarnation.proposals = incarnation.proposals.saturating_sub(1);
        }
    }

    fn on_event(&mut self, event: RaftWorldEvent) -> CheckResult {
        match event {
            RaftWorldEvent::Call(call) => self.on_call(call)?,
            RaftWorldEvent::Reply(reply) => self.on_reply(reply)?,
            RaftWorldEvent::Forget(_) => {}
            RaftWorldEvent::Start(at) => self.start(at),
            RaftWorldEvent::Found(at) => self.found(at),
            RaftWorldEvent::Ask => self.ask(),
            RaftWorldEvent::Administer => self.administer(),
            RaftWorldEvent::Fault => self.fault(),
            RaftWorldEvent::Copy => self.copy(),
            RaftWorldEvent::Restore => self.restore(),
            RaftWorldEvent::GoOn { node, incarnation } => {
                if self.nodes[node].incarnations == incarnation
                    && let Some(incarnation) = &mut self.nodes[node].incarnation
                {
                    incarnation.stalled = false;
                }
            }
            RaftWorldEvent::SpaceAgain(node) => self.nodes[node].disk.set_full(false),
            RaftWorldEvent::Calm => self.calm(),
            RaftWorldEvent::Heal => self.heal(),
            RaftWorldEvent::Look => self.look()?,
        }
        Ok(())
    }

    fn on_call(&mut self, mut call: CallInTransit) -> CheckResult {
        let taken = saboteur::on_call(self.sabotage, &mut self.rng, &mut call);
        self.checkers.on_call(&call)?;
        if let Some(answer) = taken {
            self.hub.borrow_mut().send_reply(ReplyInTransit { call, answer });
            return Ok(());
        }
        let at = self.at(call.to);
        match &self.nodes[at].incarnation {
            // A node that is ending accepts no calls.
            Some(incarnation) => drop(incarnation.calls.send(call)),
            None => {
                let answer = Err(CallError::Unreachable(format!("node {} is down", call.to)));
                self.hub.borrow_mut().send_reply(ReplyInTransit { call, answer });
            }
        }
        Ok(())
    }

    fn on_reply(&mut self, mut reply: ReplyInTransit) -> CheckResult {
        saboteur::on_reply(self.sabotage, &mut reply);
        self.checkers.on_reply(&reply)?;
        // The caller may have given up, or be gone.
        drop(reply.call.reply.send(reply.answer));
        Ok(())
    }

    fn at(&self, node: NodeId) -> usize {
        self.nodes.iter().position(|n| n.id == node).expect("only nodes of this world are called")
    }

    fn start(&mut self, at: usize) {
        if self.nodes[at].incarnation.is_some() {
            return;
        }
        if let Some(left) = self.down_until.get(&at).and_then(|until| until.checked_sub(self.now())) {
            return self.after(left + Duration::from_millis(1), RaftWorldEvent::Start(at));
        }
        let incarnations = self.nodes[at].incarnations + 1;
        let id = self.nodes[at].id;
        self.fences.on_started(id);
        self.running().into_iter().for_each(|other| self.tell_active(other));
        let seed = self.rng.draw();
        self.setups[at].raft.seed = seed;
        if self.sabotage != Some(RaftSabotage::IncarnationReused) {
            self.setups[at].raft.incarnation = Incarnation(incarnations);
        }
        let rng = Rng::new(self.seed, "raft life", incarnations << 32 | u64::from(id.0));
        self.nodes[at].start(&self.setups[at], &self.hub, rng);
        self.counts.incarnations += 1;
        self.hub.borrow_mut().note(&format!("** node {id} begins life {incarnations}"), &[]);
        if self.healing.is_none() && self.rng.chance(200) {
            let ops = self.rng.range(1..400);
            self.nodes[at].disk.crash_after(ops);
        }
        // The first thing that a node does is to register.
        let register =
            RegisterNode { node: id, incarnation: Incarnation(incarnations), ..RegisterNode::default() };
        let entry = Entry { commands: vec![Command::RegisterNode(register)] };
        self.order(at, RaftNodeCommand::Propose { proposal: ProposalId(REGISTRATION), entry });
        if self.founders.contains_key(&id) {
            self.found(at);
        }
    }

    /// Lets an initial member try to bootstrap the cluster. It tries again and again until there is a cluster.
    fn found(&mut self, at: usize) {
        let id = self.nodes[at].id;
        if self.status(at).is_some_and(|status| !status.voters.is_empty()) {
            return;
        }
        let mut founders = self.founders.clone();
        if self.sabotage == Some(RaftSabotage::FoundedTwice) && id == NodeId(1) {
            founders.retain(|node, _| *node == id);
        }
        self.order(at, RaftNodeCommand::Found(founders));
        let again = Duration::from_millis(self.rng.range(200..1000));
        self.after(again, RaftWorldEvent::Found(at));
    }

    fn order(&mut self, at: usize, order: RaftNodeCommand) {
        if let Some(incarnation) = &mut self.nodes[at].incarnation {
            if matches!(order, RaftNodeCommand::Propose { .. }) {
                incarnation.proposals += 1;
            }
            // A node that is ending accepts no requests.
            let _ = incarnation.commands.send(order);
        }
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].incarnation.is_some()).collect()
    }

    fn status(&self, at: usize) -> Option<Status> {
        Some(self.nodes[at].incarnation.as_ref()?.raft.get()?.status())
    }

    /// Makes a proposal on a random node, and schedules the next one.
    fn ask(&mut self) {
        if self.healing.is_some() {
            return;
        }
        let running = self.running();
        if !running.is_empty() {
            let at = *self.rng.pick(&running);
            let waits = self.nodes[at].incarnation.as_ref().map_or(0, |incarnation| incarnation.proposals);
            if waits < PROPOSALS_MAX {
                self.propose(at);
            }
        }
        let again = Duration::from_millis(self.rng.range(5..120));
        self.after(again, RaftWorldEvent::Ask);
    }

    fn propose(&mut self, at: usize) -> ProposalNumber {
        let number = self.next_number;
        self.next_number += 1;
        let entry = entry_of(self.nodes[at].id, number);
        self.order(at, RaftNodeCommand::Propose { proposal: ProposalId(u64::from(number)), entry });
        number
    }

    /// Asks the leader for a random change: to hand over its
    /// leadership, to change who votes, or to append many entries.
    fn administer(&mut self) {
        if self.healing.is_some() {
            return;
        }
        let nodes: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let to = *self.rng.pick(&nodes);
        let running = self.running();
        let leader = running.iter().copied().find(|at| {
            let id = self.nodes[*at].id;
            self.status(*at).is_some_and(|status| status.leader == Some(id))
        });
        if let Some(leader) = leader {
            let order = match self.rng.below(8) {
                0 | 1 => RaftNodeCommand::Transfer(to),
                2..=4 if self.victim.is_some() => RaftNodeCommand::Transfer(to),
                2 => RaftNodeCommand::Demote(to),
                3 | 4 => RaftNodeCommand::Promote(to),
                5 => RaftNodeCommand::Learner(to),
                _ => RaftNodeCommand::Probe { entries: self.rng.range(1..200), bytes: self.rng.index(2000) },
            };
            if matches!(order, RaftNodeCommand::Probe { .. }) && self.rng.flip() {
                // Few other entries span several sectors, so this is where a power loss can tear a record.
                let (at, ops) = (*self.rng.pick(&running), self.rng.range(1..12));
                self.nodes[at].disk.crash_after(ops);
            }
            self.order(leader, order);
        }
        let again = Duration::from_millis(self.rng.range(100..4000));
        self.after(again, RaftWorldEvent::Administer);
    }

    fn fault(&mut self) {
        if self.healing.is_some() {
            return;
        }
        let at = self.rng.index(self.nodes.len());
        let other = self.rng.index(self.nodes.len());
        let (one, two) = (self.nodes[at].id, self.nodes[other].id);
        match self.rng.below(12) {
            0 => self.crash(at),
            1 | 2 => {
                let ops = match self.rng.flip() {
                    true => self.rng.range(1..20),
                    false => self.rng.range(1..400),
                };
                self.nodes[at].disk.crash_after(ops);
            }
            3 => drop(self.hub.borrow_mut().cut.insert((one, two))),
            4 => {
                let mut hub = self.hub.borrow_mut();
                hub.cut.insert((one, two));
                hub.cut.insert((two, one));
            }
            5 => {
                // The network splits into two sides that cannot reach each other.
                let side = self.rng.draw();
                let nodes: Vec<(u64, NodeId)> =
                    (0..).zip(&self.nodes).map(|(n, node)| (side >> n & 1, node.id)).collect();
                let mut hub = self.hub.borrow_mut();
                for (a, one) in &nodes {
                    let others = nodes.iter().filter(|(b, _)| a != b);
                    hub.cut.extend(others.map(|(_, other)| (*one, *other)));
                }
            }
            6 => {
                let conditions = NetConditions {
                    lost: u32::try_from(self.rng.below(u64::from(self.worst.lost) + 1)).expect("below 1000"),
                    delay_max: self.rng.between(Duration::ZERO, self.worst.delay_max),
                    ordered: self.worst.ordered,
                };
                self.hub.borrow_mut().conditions = conditions;
            }
            7 | 8 => {
                let incarnations = self.nodes[at].incarnations;
                let pause = Duration::from_millis(self.rng.range(20..3000));
                if let Some(incarnation) = &mut self.nodes[at].incarnation {
                    incarnation.stalled = true;
                    self.counts.stalls += 1;
                    self.after(pause, RaftWorldEvent::GoOn { node: at, incarnation: incarnations });
                }
            }
            9 => {
                self.nodes[at].disk.set_full(true);
                self.counts.full_disks += 1;
                let pause = Duration::from_millis(self.rng.range(50..4000));
                self.after(pause, RaftWorldEvent::SpaceAgain(at));
            }
            _ => self.calm(),
        }
        let again = Duration::from_millis(self.rng.range(50..2500));
        self.after(again, RaftWorldEvent::Fault);
    }

    fn crash(&mut self, at: usize) {
        if let Some(incarnation) = &self.nodes[at].incarnation {
            incarnation.disk.crash();
            self.on_crashed(at);
        }
    }

    /// Copies the victim's disk. Another node then ends or is cut off, so that what follows is committed without it.
    fn copy(&mut self) {
        let is_member = |at| self.status(at).is_some_and(|status| status.committed.is_some());
        let is_ready = self.victim.as_ref().is_some_and(|victim| is_member(victim.at));
        let now = self.now();
        let Some(victim) = self.victim.as_mut().filter(|_| self.healing.is_none()) else { return };
        if !is_ready {
            return self.after(LOOK, RaftWorldEvent::Copy);
        }
        victim.copy = Some(self.nodes[victim.at].disk.copy());
        let (other, ends) = (victim.rng.index(self.nodes.len()), victim.rng.flip());
        let pause = Duration::from_millis(victim.rng.range(100..4000));
        self.hub.borrow_mut().note("** a disk is copied", &[]);
        if ends {
            self.keep_down(other, now + pause);
        } else {
            let id = self.nodes[other].id;
            let paths = self.nodes.iter().flat_map(|node| [(id, node.id), (node.id, id)]);
            self.hub.borrow_mut().cut.extend(paths);
        }
        self.after(pause, RaftWorldEvent::Restore);
    }

    /// Puts the copy back. Some other nodes end at the same moment, and may return later than the victim.
    fn restore(&mut self) {
        let Some(mut victim) = self.victim.take_if(|_| self.healing.is_none()) else { return };
        let back = self.now() + RESTORE_TIME;
        for at in 0..self.nodes.len() {
            if at == victim.at {
                self.keep_down(at, back);
            } else if victim.rng.flip() {
                self.keep_down(at, back + Duration::from_millis(victim.rng.below(4000)));
            }
        }
        let node = &self.nodes[victim.at];
        node.disk.restore(victim.copy.take().expect("a copy comes first"));
        self.hub.borrow_mut().note(&format!("** node {} gets the older copy", node.id), &[]);
        self.counts.older_copies += 1;
        self.after(RESTORE_TIME, RaftWorldEvent::Calm);
        self.after(Duration::from_millis(victim.rng.range(3000..9000)), RaftWorldEvent::Copy);
        self.victim = Some(RolledBackNode { was_restored: true, ..victim });
    }

    fn keep_down(&mut self, at: usize, until: Duration) {
        let known = self.down_until.entry(at).or_default();
        *known = until.max(*known);
        self.crash(at);
    }

    fn calm(&mut self) {
        let mut hub = self.hub.borrow_mut();
        hub.cut.clear();
        hub.conditions = NetConditions { ordered: self.worst.ordered, ..NetConditions::CALM };
    }

    /// Ends all faults, so that the group can recover.
    fn heal(&mut self) {
        self.calm();
        self.hub.borrow_mut().note("** it heals", &[]);
        if self.sabotage == Some(RaftSabotage::NeverHealed) {
            let (first, last) = (self.nodes[0].id, self.nodes[self.nodes.len() - 1].id);
            self.hub.borrow_mut().cut.extend([(first, last), (last, first)]);
        }
        self.healing = Some(HealingProgress { since: self.now(), ..HealingProgress::default() });
        if self.victim.as_ref().is_some_and(|victim| victim.was_restored) {
            // A leader that refuses the victim does so for all of its term.
            for at in self.running() {
                if self.status(at).is_some_and(|status| status.leader == Some(status.node)) {
                    self.crash(at);
                }
            }
        }
        for at in 0..self.nodes.len() {
            self.nodes[at].disk.set_full(false);
            self.nodes[at].disk.crash_never();
            self.setups[at].ends_after_vote = 0;
            self.setups[at].ends_after_append = 0;
            match &mut self.nodes[at].incarnation {
                Some(incarnation) => {
                    incarnation.stalled = false;
                    incarnation.calm.set(true);
                }
                None => self.start(at),
            }
        }
        self.after(LOOK, RaftWorldEvent::Look);
    }

    /// Returns the indexes of the group's members, as the leader of the latest term knows them.
    fn members(&self) -> BTreeSet<usize> {
        let leading = self.running().into_iter().filter_map(|at| {
            let status = self.status(at)?;
            (status.leader == Some(self.nodes[at].id)).then_some(status)
        });
        match leading.max_by_key(|status| status.term) {
            Some(status) => status.members.keys().map(|node| self.at(*node)).collect(),
            None => BTreeSet::new(),
        }
    }

    fn look(&mut self) -> CheckResult {
        let members = self.members();
        let healing = self.healing.as_ref().expect("one looks while it heals");
        let since = healing.since;
        // Only nodes that are up are asked for their last proposal. Others follow at a later check.
        let is_missing =
            |node: &RaftSimNode| node.incarnation.is_some() && !healing.given.contains_key(&node.id);
        let missing: Vec<usize> = members.into_iter().filter(|at| is_missing(&self.nodes[*at])).collect();
        for at in missing {
            let number = self.propose(at);
            let id = self.nodes[at].id;
            self.healing.as_mut().expect("it heals").given.insert(id, number);
        }
        if self.now() > since + HEAL {
            let said = self.running().into_iter().filter_map(|at| self.status(at));
            let said: Vec<String> = said
                .map(|s| {
                    format!(
                        "node {} in term {} follows {:?}, log {:?}, committed {:?}, applied {:?}",
                        s.node, s.term, s.leader, s.last_log, s.committed, s.applied
                    )
                })
                .collect();
            let what = format!("{HEAL:?} after the last fault it has not converged: {}", said.join("; "));
            return Err(broken("I11 convergence", what));
        }
        self.after(LOOK, RaftWorldEvent::Look);
        Ok(())
    }

    /// Whether the group has recovered. Each member must have applied all entries that any node has applied, and must
    /// have made a successful proposal since the last fault.
    fn healed(&self) -> bool {
        let members = self.members();
        let Some(healing) = &self.healing else { return false };
        let newest = self.checkers.history.newest();
        let applied = |at: &usize| {
            let incarnation: Option<&RunningIncarnation> = self.nodes[*at].incarnation.as_ref();
            healing.done.contains(&self.nodes[*at].id)
                && incarnation.is_some_and(|incarnation| incarnation.revision.get() == newest)
        };
        !members.is_empty() && members.iter().all(applied)
    }
}

/// The proposal id of all node registrations. Other proposals are numbered from 1.
const REGISTRATION: u64 = 0;

fn number_of(proposal: ProposalId) -> ProposalNumber {
    ProposalNumber::try_from(proposal.0).expect("a run has few proposals")
}

fn is_numbered(number: ProposalNumber) -> bool {
    u64::from(number) != REGISTRATION
}
