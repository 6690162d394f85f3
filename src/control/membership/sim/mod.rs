//! Simulates, in virtual time, how a cluster removes, replaces and readmits nodes.
//!
//! The [`MembershipManager`] of each node and the metadata are real. Raft is a model: one list of members, which changes only with
//! a majority and through a joint consensus. Leaders crash between any two steps, results are late or lost, and nodes
//! lose their metadata or their whole disk. Whole zones fail. Operators repeat their requests, and ask for other changes meanwhile.
//!
//! [`check`] names the invariants. [`Planted`] bugs show that each check can fail.

mod check;
mod log;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_metadata::apply::Outcome;
use highwater_metadata::command::{Command, CreateTopic, Entry, RegisterNode};
use highwater_metadata::image::{DiskId, Endpoint, Image, Incarnation};
use highwater_metadata::request::{NodeChange, Refusal, Why};
use highwater_shards::ids::{NodeId, Revision, TopicId};
use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

use self::check::{Broken, Checker};
use self::log::Log;
use super::change::Change;
use super::{
    Action, Admission, Input, LogState, MembershipContext, MembershipManager, Output, Ticket, VACANT,
    disk_beside,
};
use crate::forming::wire::{ClusterJoinRequest, JoinRefusal};
use crate::forming::{ClusterId, Member};

const CLUSTER: ClusterId = ClusterId(1);
const TOPIC: TopicId = TopicId(1);
const TICK: Duration = Duration::from_millis(500);
const FAULT_TICKS: u32 = 200;
const QUIET_TICKS_MAX: u32 = 400;

/// A bug that is planted between the roster and its world.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Planted {
    Nothing,
    /// A new disk takes the place of the old one, without a replacement.
    AdmitsAnyDisk,
    /// A change of the voters keeps the ones that it is to demote, and demotes the others.
    DemotesTheOthers,
    /// The leader takes no notice of one member's answers.
    OneSeemsSilent,
    /// An empty disk claims to have the partition logs of the one that was lost.
    EmptyDiskClaimsLogs,
    /// A new leader takes the members for having answered when its term began.
    UnheardSeemHeard,
    /// The roster's answers to requests for a removal are dropped.
    DropsAnswers,
    /// The roster is not told that a step has failed.
    HidesFailures,
    /// The nodes register without their zones.
    HidesZones,
    /// The roster takes every replica that is being copied for a whole one.
    CopiesSeemWhole,
}

/// A machine with its data directory.
struct Host {
    /// The id of the metadata files.
    disk: DiskId,
    /// The id under which the partition logs are registered.
    logs: DiskId,
    /// Whether the metadata files name the cluster.
    has_joined: bool,
    /// Whether the host has lost its logs, and has not copied them again.
    is_empty: bool,
    /// Whether the host has joined under the id of a removed node, and has not registered yet.
    is_new: bool,
    incarnation: u64,
    /// `None` while the node is down.
    roster: Option<MembershipManager>,
    is_welcome: bool,
}

enum Work {
    Act(Option<Ticket>, Action),
    Record(Ticket, NodeId, NodeChange),
}

/// Work that a leader has begun.
struct Job {
    by: NodeId,
    incarnation: u64,
    term: u64,
    work: Work,
}

struct World {
    rng: Xoshiro256PlusPlus,
    planted: Planted,
    now: Instant,
    /// Whether the faults have ended.
    is_quiet: bool,
    /// Whether the faults spare the leader and last long, and operators are slow, so that the leader sees nodes die.
    is_slow: bool,
    /// The zone of each node, in the order of their ids; empty if they name none.
    zones: &'static str,
    hosts: BTreeMap<NodeId, Host>,
    log: Log,
    image: Image,
    jobs: Vec<Job>,
    /// The nodes that an operator was told are leaving.
    dismissed: BTreeSet<NodeId>,
    checker: Checker,
}

fn member(node: NodeId, disk: DiskId) -> Member {
    Member { node, disk, at: Endpoint { host: format!("n{node}"), port: 9093 } }
}

impl World {
    fn new(seed: u64, planted: Planted) -> Self {
        let mut world = Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            planted,
            now: Instant::ZERO,
            is_quiet: false,
            is_slow: seed.is_multiple_of(3),
            zones: ["", "abcabc", "abcaab"][usize::try_from(seed / 12 % 3).unwrap()],
            hosts: BTreeMap::new(),
            log: Log::default(),
            image: Image::default(),
            jobs: Vec::new(),
            dismissed: BTreeSet::new(),
            checker: Checker::default(),
        };
        for node in (1..=3 + u32::try_from(seed % 4).unwrap()).map(NodeId) {
            let disk = world.empty_disk();
            let (has_joined, is_empty, is_welcome) = (true, false, false);
            let host = Host {
                disk,
                logs: disk,
                has_joined,
                is_empty,
                is_new: false,
                incarnation: 0,
                roster: None,
                is_welcome,
            };
            world.hosts.insert(node, host);
            world.log.found(node, disk, node.0 <= 3);
            world.start(node);
            world.register(node);
        }
        let mut replicas = vec![vec![NodeId(1), NodeId(2), NodeId(3)]];
        replicas.extend(world.one_in(2).then(|| vec![NodeId(3)]));
        let config = vec![("min.insync.replicas".into(), (1 + world.pick(2)).to_string())];
        let topic = CreateTopic { id: TOPIC, name: "t".into(), replicas, config, automatic: false };
        world.apply(Command::CreateTopics(vec![topic])).unwrap();
        world
    }

    fn pick(&mut self, below: usize) -> usize {
        usize::try_from(self.rng.next_u64() % u64::try_from(below).unwrap()).unwrap()
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.pick(count) == 0
    }

    fn fault(&mut self, one_in: usize) -> bool {
        !self.is_quiet && self.one_in(one_in)
    }

    fn any_node(&mut self) -> NodeId {
        NodeId(1 + u32::try_from(self.pick(self.hosts.len())).unwrap())
    }

    fn zone(&self, node: NodeId) -> Option<char> {
        self.zones.chars().nth(usize::try_from(node.0 - 1).unwrap())
    }

    fn empty_disk(&mut self) -> DiskId {
        DiskId(u128::from(self.rng.next_u64()) << 64)
    }

    fn host(&mut self, node: NodeId) -> &mut Host {
        self.hosts.get_mut(&node).unwrap()
    }

    fn apply(&mut self, command: Command) -> Result<(), Refusal> {
        let revision = Revision(self.image.revision.0 + 1);
        match self.image.apply(revision, &Entry { commands: vec![command] }).1.remove(0) {
            Outcome::Registered(result) | Outcome::Fenced(result) | Outcome::NodeRemoved(result) => result,
            Outcome::Created(mut results) => results.remove(0).map(drop),
            other => unreachable!("{other:?}"),
        }
    }

    fn start(&mut self, node: NodeId) {
        let host = self.host(node);
        host.roster = Some(MembershipManager::new(member(node, host.disk), None, Duration::from_millis(300)));
        (host.incarnation, host.is_welcome) = (host.incarnation + 1, false);
    }

    fn crash(&mut self, node: NodeId) {
        self.host(node).roster = None;
        self.log.leader.take_if(|leader| *leader == node);
        self.checker.on_crash(node);
    }

    /// Gives the node new metadata files, with or without its partition logs.
    fn lose(&mut self, node: NodeId, logs_too: bool) {
        self.crash(node);
        let (empty, entropy) = (self.empty_disk(), self.rng.next_u64());
        let keeps_id = !logs_too || self.planted == Planted::EmptyDiskClaimsLogs;
        let host = self.host(node);
        host.logs = if keeps_id { host.logs } else { empty };
        (host.disk, host.has_joined) = (disk_beside(host.logs, entropy), false);
        host.is_empty |= logs_too;
        self.on_disk_lost(node);
    }

    /// Whether the node runs, and takes part in the log.
    fn answers(&self, node: NodeId) -> bool {
        self.hosts[&node].roster.is_some() && self.has_member_disk(node)
    }

    fn has_member_disk(&self, node: NodeId) -> bool {
        let host = &self.hosts[&node];
        host.has_joined && self.log.members.get(&node) == Some(&host.disk)
    }

    fn is_registered(&self, node: NodeId) -> bool {
        self.image.nodes.get(&node).is_some_and(|info| info.incarnation.0 == self.hosts[&node].incarnation)
    }

    fn register(&mut self, node: NodeId) {
        let Host { logs: disk, incarnation, .. } = self.hosts[&node];
        let (incarnation, cluster) = (Incarnation(incarnation), member(node, disk).at);
        let rack = self.zone(node).filter(|_| self.planted != Planted::HidesZones).map(String::from);
        let register = RegisterNode { node, incarnation, disk, cluster, rack, ..RegisterNode::default() };
        if !self.is_registered(node) && self.apply(Command::RegisterNode(register)).is_err() {
            return self.crash(node);
        }
        if !self.image.serves(node) {
            self.apply(Command::UnfenceNode { node, epoch: self.image.nodes[&node].epoch }).unwrap();
        }
    }

    fn state_for(&self, node: NodeId) -> LogState {
        let mut state = self.log.state(self.now, self.log.leader == Some(node));
        for (id, member) in &mut state.members {
            match self.planted {
                Planted::OneSeemsSilent if id.0 == 2 => member.silent = None,
                Planted::UnheardSeemHeard => {
                    member.silent = member.silent.or(Some(self.now - self.log.since))
                }
                _ => {}
            }
        }
        state
    }

    /// Calls the node's roster, if the node runs.
    fn with_roster<T>(
        &mut self,
        node: NodeId,
        call: impl FnOnce(&mut MembershipManager, MembershipContext<'_>) -> T,
    ) -> Option<T> {
        let log = self.state_for(node);
        let mut image = self.image.clone();
        if self.planted == Planted::CopiesSeemWhole {
            let mut state = image.topic_by_id(TOPIC).unwrap().partitions[0].clone();
            state.elr = state.replicas.iter().copied().filter(|node| !state.isr.contains(node)).collect();
            image.put_partitions(TOPIC, vec![(0, state)]);
        }
        let roster = self.hosts.get_mut(&node)?.roster.as_mut()?;
        Some(call(roster, MembershipContext { now: self.now, log: &log, image: &image }))
    }

    fn tell(&mut self, node: NodeId, input: Input) -> Result<(), Broken> {
        self.with_roster(node, |roster, facts| roster.handle(facts, input));
        self.drain(node)
    }

    fn begin(&mut self, by: NodeId, work: Work) {
        self.jobs.push(Job { by, incarnation: self.hosts[&by].incarnation, term: self.log.term, work });
    }

    fn drain(&mut self, by: NodeId) -> Result<(), Broken> {
        while let Some(output) = self.host(by).roster.as_mut().and_then(MembershipManager::poll_output) {
            match output {
                Output::Act(ticket, mut action) => {
                    if let (Action::SetVoters(new), Planted::DemotesTheOthers) = (&mut action, self.planted) {
                        *new = self.log.voters().filter(|node| *node == by || !new.contains(node)).collect();
                    }
                    self.check_action(&action)?;
                    self.begin(by, Work::Act(Some(ticket), action));
                }
                Output::Record(ticket, node, change) => self.begin(by, Work::Record(ticket, node, change)),
                Output::Answer(ticket, changed) => self.on_answer(by, ticket, changed.is_ok())?,
                Output::Heard(heard) => {
                    for (node, silent) in heard.silent {
                        if silent > TICK && self.image.serves(node) {
                            self.record(node, NodeChange::Fence).unwrap();
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn record(&mut self, node: NodeId, change: NodeChange) -> Result<(), Refusal> {
        let info = self.image.nodes.get(&node).ok_or_else(|| Refusal::new(Why::UnknownNode, "unknown"))?;
        self.apply(match change {
            NodeChange::Fence => Command::FenceNode { node, epoch: info.epoch },
            NodeChange::Remove => Command::RemoveNode { node, force: false },
            _ => Command::LoseDisk { node, returns: change == NodeChange::ReplaceDisk },
        })
    }

    fn ask(&mut self, change: Change) -> Result<(), Broken> {
        let Some(leader) = self.log.leader else { return Ok(()) };
        let ticket = self.with_roster(leader, |roster, facts| roster.handle_change(facts, &change)).unwrap();
        self.checker.on_request(leader, ticket, change, self.now);
        self.drain(leader)
    }

    fn finish(&mut self, job: Job) -> Result<(), Broken> {
        let is_awaited = self.hosts[&job.by].incarnation == job.incarnation;
        let leads = self.log.leader == Some(job.by) && self.log.term == job.term;
        let input = match job.work {
            Work::Act(ticket, action) => {
                let answering = self.hosts.keys().copied().filter(|node| self.answers(*node)).collect();
                let has_effect = leads && !self.fault(12);
                let result = if has_effect { self.log.change(&action, &answering) } else { Err("no".into()) };
                if let (Ok(()), Action::TransferLeader(to)) = (&result, &action) {
                    self.log.elect(*to, self.now);
                } else if result.is_ok() && self.log.is_joint() {
                    self.jobs.push(Job { work: Work::Act(ticket, action), ..job });
                    return Ok(());
                }
                let is_hidden = result.is_err() && self.planted == Planted::HidesFailures;
                ticket.filter(|_| !is_hidden).map(|ticket| Input::Acted(ticket, result))
            }
            Work::Record(ticket, node, change) => {
                // A proposal of a deposed leader may still be committed, and a proposal that timed out too.
                let is_committed = self.log.leader.is_some() && (leads || self.one_in(2));
                let result = is_committed.then(|| self.record(node, change)).filter(|_| !self.fault(8));
                Some(Input::Recorded(
                    ticket,
                    result.unwrap_or_else(|| Err(Refusal::new(Why::TimedOut, "late"))),
                ))
            }
        };
        input.filter(|_| is_awaited).map_or(Ok(()), |input| self.tell(job.by, input))
    }

    /// Takes the next step of a running node towards serving.
    fn come_up(&mut self, node: NodeId, leader: NodeId) -> Result<(), Broken> {
        let Host { disk, has_joined, is_welcome, .. } = self.hosts[&node];
        if self.answers(node) && is_welcome {
            let is_new = std::mem::take(&mut self.host(node).is_new);
            match self.image.nodes.contains_key(&node) || is_new {
                true => self.register(node),
                false if node != leader => self.crash(node),
                false => {}
            }
            return Ok(());
        }
        let joining = ClusterJoinRequest {
            member: member(node, disk),
            voter: true,
            cluster: has_joined.then_some(CLUSTER),
        };
        match self.with_roster(leader, |roster, facts| roster.handle_joining(facts, CLUSTER, true, &joining))
        {
            Some(Ok(Admission::Known)) => {
                (self.host(node).has_joined, self.host(node).is_welcome) = (true, true)
            }
            Some(Ok(Admission::Add(new))) => {
                if !self.image.nodes.contains_key(&node) {
                    self.host(node).is_new = true;
                    self.dismissed.remove(&node);
                }
                self.begin(leader, Work::Act(None, Action::Add(new)));
            }
            Some(Ok(Admission::Move(new))) => self.begin(leader, Work::Act(None, Action::Move(new))),
            Some(Ok(Admission::Refuse(JoinRefusal::DiskReplaced { known: VACANT, .. }))) if has_joined => {
                self.lose(node, false);
            }
            Some(Ok(Admission::Refuse(JoinRefusal::DiskReplaced { .. })))
                if self.planted == Planted::AdmitsAnyDisk =>
            {
                self.log.members.insert(node, disk);
            }
            Some(Ok(Admission::Refuse(_))) => self.crash(node),
            Some(Err(_)) | None => {}
        }
        self.drain(leader)
    }

    /// Lets the replicas on serving nodes catch up with their leader.
    fn replicate(&mut self) {
        let mut state = self.image.topic_by_id(TOPIC).unwrap().partitions[0].clone();
        let serves =
            |node: &NodeId| self.image.serves(*node) && self.answers(*node) && self.is_registered(*node);
        let behind = state.replicas.iter().copied().find(|node| serves(node) && !state.isr.contains(node));
        if let Some(node) = behind.filter(|_| state.leader.as_ref().is_some_and(serves)) {
            state.isr.push(node);
            state.elr.clear();
            self.image.put_partitions(TOPIC, vec![(0, state)]);
            self.host(node).is_empty = false;
        }
    }

    fn inject_faults(&mut self) -> Result<(), Broken> {
        let node = self.any_node();
        let all_have_disks = self.log.voters().all(|voter| self.has_member_disk(voter));
        match self.pick(60) {
            0..=3 if self.is_slow && self.log.leader == Some(node) => {}
            0 => self.crash(node),
            1 | 2 if all_have_disks && self.log.voters().count() > 2 => {
                let logs_too = self.one_in(2);
                self.lose(node, logs_too);
            }
            3 if self.is_slow => self.crash(node),
            3 => self.ask(Change::TransferLeader(None))?,
            4 if self.one_in(2) => self.ask(Change::Remove(node))?,
            5 if self.one_in(3) => self.ask(Change::RemoveByForce(node))?,
            6..12 if !self.is_slow => self.ask(Change::Replace(node))?,
            6 if self.zone(node).is_some()
                && self.log.leader.is_some_and(|it| self.zone(it) != self.zone(node)) =>
            {
                let beside = self.hosts.keys().copied().filter(|other| self.zone(*other) == self.zone(node));
                Vec::from_iter(beside).into_iter().for_each(|other| self.crash(other));
            }
            _ => {}
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), Broken> {
        self.now = self.now + TICK;
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        let answering: BTreeSet<NodeId> = nodes.iter().copied().filter(|node| self.answers(*node)).collect();
        let candidate = self.any_node();
        self.log.heartbeat(&answering, candidate, self.now);
        if !self.is_quiet {
            self.inject_faults()?;
        }
        for node in nodes {
            if self.hosts[&node].roster.is_none() {
                // Some nodes stay away for longer than a dead voter keeps its vote.
                let is_long = self.log.leader.is_some() && self.is_slow;
                if self.is_quiet || self.one_in(if is_long { 300 } else { 10 }) {
                    self.start(node);
                }
            } else if let Some(leader) = self.log.leader.filter(|_| self.one_in(2)) {
                self.come_up(node, leader)?;
            }
            if self.log.leader == Some(node) || self.checker.waits_at(node) {
                self.tell(node, Input::Look)?;
            }
            if self.one_in(if self.is_slow && !self.is_quiet { 80 } else { 4 }) {
                self.change_for(node).map_or(Ok(()), |change| self.ask(change))?;
            }
        }
        while !self.jobs.is_empty() && !self.one_in(3) {
            let at = self.pick(self.jobs.len());
            let job = self.jobs.swap_remove(at);
            self.finish(job)?;
            if let Some(leader) = self.log.leader.filter(|_| !self.is_slow && self.fault(10)) {
                self.crash(leader);
            }
        }
        self.check_state()?;
        self.replicate();
        Ok(())
    }

    /// Returns the request that an operator repeats until the node is as it should be.
    fn change_for(&self, node: NodeId) -> Option<Change> {
        let is_member = self.log.members.contains_key(&node);
        match self.image.nodes.get(&node) {
            None if self.hosts[&node].is_new && self.has_member_disk(node) => None,
            None => is_member.then_some(Change::Remove(node)),
            Some(_) if self.dismissed.contains(&node) => is_member.then_some(Change::RemoveByForce(node)),
            // A forced removal has given its disk up, and the answer was lost.
            Some(info) if info.disk == DiskId::NONE && self.has_member_disk(node) => {
                Some(Change::RemoveByForce(node))
            }
            Some(_) => (!self.has_member_disk(node)).then_some(Change::Replace(node)),
        }
    }

    /// Returns whether the cluster has settled. If not, faults beyond the budget have cost it its majority.
    fn run(&mut self) -> Result<bool, Broken> {
        (0..FAULT_TICKS).try_for_each(|_| self.tick())?;
        self.is_quiet = true;
        for _ in 0..QUIET_TICKS_MAX {
            self.tick()?;
            if !self.check_majority()? || self.is_settled() {
                return Ok(self.is_settled());
            }
        }
        Err(Broken::Unsettled)
    }
}

#[test]
fn random_faults_break_no_invariant() {
    let seeds = option_env!("HIGHWATER_SEEDS").map_or(200, |seeds| seeds.parse().unwrap());
    let (mut settled, mut vacancies) = (0, 0);
    for seed in 0..seeds {
        let mut world = World::new(seed, Planted::Nothing);
        settled += u64::from(world.run().unwrap_or_else(|broken| panic!("seed {seed}: {broken:?}")));
        vacancies += world.checker.vacancies_filled;
    }
    println!("{settled} settled, {} exceeded the budget, {vacancies} vacancies were filled", seeds - settled);
    assert!(vacancies * 20 > seeds, "only {vacancies} nodes returned with records that they alone had");
}

#[test]
fn a_removal_does_not_count_on_a_voter_that_lost_its_disk_just_before() {
    let ([leader, lost, removed], mut world) = ([1, 2, 3].map(NodeId), World::new(4, Planted::Nothing));
    world.image = Image::default();
    [leader, lost].into_iter().for_each(|node| world.register(node));
    let replicas = vec![vec![leader, lost]];
    let topic = CreateTopic { id: TOPIC, name: "t".into(), replicas, config: Vec::new(), automatic: false };
    world.apply(Command::CreateTopics(vec![topic])).unwrap();
    world.log.elect(leader, world.now);
    world.log.heartbeat(&[leader, lost, removed].into(), leader, world.now);

    world.lose(lost, true);
    world.ask(Change::Remove(removed)).unwrap();
    assert!(world.dismissed.contains(&removed));
    world.tell(leader, Input::Look).unwrap();
    assert!(world.jobs.is_empty(), "the voters that would stay can never commit anything");
    world.log.heartbeat(&[leader, removed].into(), leader, world.now + TICK);
    world.now = world.now + 2 * TICK;
    world.tell(leader, Input::Look).unwrap();
    assert!(world.jobs.is_empty(), "the answer of the voter that leaves does not count");
}

#[test]
fn a_node_that_registered_while_it_was_taken_out_is_fenced() {
    let ([leader, other, out], mut world) = ([1, 2, 3].map(NodeId), World::new(4, Planted::Nothing));
    world.log.elect(leader, world.now);
    while world.log.members.contains_key(&out) {
        world.log.change(&Action::Remove(out), &[leader, other].into()).unwrap();
    }
    assert!(world.image.serves(out));
    world.tell(leader, Input::Look).unwrap();
    assert!(!world.image.serves(out) && world.image.serves(other));
}

#[test]
fn force_never_removes_the_last_node_with_all_records() {
    let [leader, other, copying, first, second] = [1, 2, 3, 4, 5].map(NodeId);
    let remove_both = |planted| {
        let mut world = World { is_quiet: true, ..World::new(2, planted) };
        [first, second].into_iter().for_each(|node| world.record(node, NodeChange::Fence).unwrap());
        let mut state = world.image.topic_by_id(TOPIC).unwrap().partitions[0].clone();
        (state.replicas, state.leader) = (vec![first, second, copying], None);
        (state.isr, state.elr) = (Vec::new(), vec![first, second]);
        world.image.put_partitions(TOPIC, vec![(0, state)]);
        world.log.elect(leader, world.now);
        world.log.heartbeat(&[leader, other, copying].into(), leader, world.now);
        for node in [first, second] {
            world.ask(Change::RemoveByForce(node))?;
            while let Some(job) = world.jobs.pop() {
                world.finish(job)?;
                world.tell(leader, Input::Look)?;
            }
        }
        Ok(Vec::from_iter(world.log.members.into_keys()))
    };
    assert_eq!(remove_both(Planted::Nothing), Ok(vec![leader, other, copying, second]));
    assert_eq!(remove_both(Planted::CopiesSeemWhole), Err(Broken::HolderRemoved));
}

#[test]
fn each_check_finds_a_planted_bug() {
    for (planted, broken) in [
        (Planted::AdmitsAnyDisk, Broken::ForgottenVotes),
        (Planted::DemotesTheOthers, Broken::DeadMajority),
        (Planted::OneSeemsSilent, Broken::RemovedUnasked),
        (Planted::EmptyDiskClaimsLogs, Broken::EmptyLeader),
        (Planted::UnheardSeemHeard, Broken::FalseAnswer),
        (Planted::DropsAnswers, Broken::Unanswered),
        (Planted::HidesFailures, Broken::Unsettled),
        (Planted::HidesZones, Broken::ZoneMajority),
    ] {
        let seed = (0..300).find(|seed| World::new(*seed, planted).run() == Err(broken));
        println!("{planted:?}: seed {}", seed.unwrap_or_else(|| panic!("{planted:?} goes unseen")));
    }
}
