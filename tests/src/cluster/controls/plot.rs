//! Takes the operator's steps in a run of [`crate::cluster::users`], and shows the run's entries and assignments to the
//! checkers that know the nodes' files.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use highwater::control::membership::change::{Change, MembershipChangeResult};
use highwater::control::{Input, LocalId};
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::{Image, NodeInfo};
use highwater::metadata::request::{NewTopic, Reply, Request, Why};
use highwater::metadata::slots::new_internal_topic;
use highwater::metadata::topic_config::REMOTE;
use highwater_shards::ids::{NodeId, PartitionId, TopicId};
use highwater_shards::mail::{Assignment, Durability};
use highwater_shards::time::Instant;

use super::{ControlPlanes, reassign};
use crate::checkers::balance::partitions;
use crate::checkers::defaults::DefaultsChecker;
use crate::checkers::progress::ProgressChecker;
use crate::checkers::{CheckResult, Violation, placement};
use crate::cluster::plane::ClusterCx;
use crate::cluster::users::{NodeFile, OperatorStep, UsersScenario};
use crate::cluster::{index_of, node_id};
use crate::world::{Counts, Intervention};

pub(super) const OF_PLOT: LocalId = LocalId(1 << 60);
/// The topic that takes all its settings from the files.
pub(super) const INHERITING: TopicId = TopicId(1);
pub(super) const TIERED: &str = "tiered";
/// The operator repeats a request this often.
const REPEAT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct PlotState {
    steps: VecDeque<OperatorStep>,
    step: StepState,
    /// The file of each node, as it was at the node's last start, and as it is for the next.
    files: Vec<NodeFile>,
    edited: Vec<NodeFile>,
    /// The nodes that are switched off.
    pub absent: BTreeSet<NodeId>,
    /// The nodes that have ever registered, and those of them that have ever served.
    registered: BTreeSet<NodeId>,
    served: BTreeSet<NodeId>,
    /// The partitions that need not return, and that clients have given up.
    pub written_off: BTreeSet<PartitionId>,
    progress: ProgressChecker,
    defaults: DefaultsChecker,
    pub forced_removals: u64,
    pub refused_removals: u64,
    pub counts: Counts,
}

#[derive(Debug, Default)]
struct StepState {
    since: Option<Instant>,
    asks_at: Instant,
    /// Whether the step's request was accepted. `None` until it has a final answer.
    is_accepted: Option<bool>,
}

impl PlotState {
    pub fn new(users: &UsersScenario) -> Self {
        Self {
            steps: users.steps.iter().cloned().collect(),
            files: users.files.clone(),
            edited: users.files.clone(),
            absent: (users.early..users.files.len()).map(node_id).collect(),
            ..Self::default()
        }
    }

    /// Returns the file with which a node starts.
    pub fn read_file(&mut self, node: usize) -> NodeFile {
        self.counts.files_changed += u64::from(self.files[node] != self.edited[node]);
        self.files[node] = self.edited[node];
        self.files[node]
    }

    pub fn is_owed(&self, id: PartitionId, image: &Image) -> bool {
        !self.written_off.contains(&id) && self.progress.is_owed(id, image, &self.absent)
    }

    pub fn check_entry(&mut self, old: &Image, new: &Image, cx: &ClusterCx<'_>) -> CheckResult {
        let runs = |info: &NodeInfo| cx.net.is_incarnation(index_of(info.id), info.incarnation.0 as u32);
        self.progress.on_entry(old, new, runs);
        // Until a node serves, the cluster may not know what its file says.
        let lacks_bucket = |node| self.served.contains(&node) && !self.files[index_of(node)].has_bucket;
        new.topics_changed_since(old).try_for_each(|topic| placement::check(topic, old, lacks_bucket))?;
        let is_newly_drained = |node: &&NodeId| new.is_drained(**node) && !old.is_drained(**node);
        self.counts.drains += new.nodes.keys().filter(is_newly_drained).count() as u64;
        self.registered.extend(new.nodes.keys());
        self.served.extend(new.nodes.keys().filter(|node| new.serves(**node)));
        if new.topic_count() > 0 {
            self.defaults
                .on_files(&Vec::from_iter(self.registered.iter().map(|it| self.files[index_of(*it)])));
        }
        Ok(())
    }

    pub fn check_assigned(&mut self, node: usize, assign: &[Assignment]) -> CheckResult {
        let mut inheriting = assign.iter().filter(|it| it.partition.topic == INHERITING);
        inheriting.try_for_each(|it| self.defaults.on_assigned(node_id(node), it))
    }

    /// Takes the reply to a request for a topic.
    pub fn on_reply(&mut self, reply: &Reply) {
        // A cluster may refuse a tiered topic while some of its nodes have no bucket.
        if let (Some(OperatorStep::CreateTiered), Reply::CreateTopics(results)) = (self.steps.front(), reply)
            && let [Err(refusal)] = &results[..]
            && refusal.why == Why::InvalidConfig
        {
            self.step.is_accepted = Some(false);
        }
    }

    /// Whether it is time to send the step's request, for the first time or again.
    fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.step.asks_at <= now;
        if is_due {
            self.step.asks_at = now + REPEAT;
        }
        is_due
    }
}

impl ControlPlanes {
    fn plot(&mut self) -> &mut PlotState {
        self.plot.as_mut().expect("the run has a plot")
    }

    /// Takes the operator's next steps, up to one that has to wait.
    pub(super) fn follow_plot(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        if self.plot.is_none() || self.committed_assignments.is_empty() {
            return Ok(());
        }
        while let Some(step) = self.plot().steps.front().cloned() {
            if self.plot().step.since.is_none() {
                self.plot().step.since = Some(cx.now);
                cx.judge.tell(|| format!("the operator's next step is {step:?}"));
            }
            if !self.take_step(step, cx)? {
                return Ok(());
            }
            let plot = self.plot();
            plot.steps.pop_front();
            plot.step = StepState::default();
            // The next step has to see the nodes as the world will leave them.
            if !cx.interventions.is_empty() {
                return Ok(());
            }
        }
        let (plot, image) = (self.plot.as_mut().expect("it was just seen"), self.oracle.newest());
        for &id in self.committed_assignments.keys() {
            self.has_changed |= !plot.is_owed(id, image) && plot.written_off.insert(id);
        }
        Ok(())
    }

    /// Returns whether the step is done.
    fn take_step(&mut self, step: OperatorStep, cx: &mut ClusterCx<'_>) -> Result<bool, Violation> {
        let since = self.plot().step.since.expect("it has begun");
        match step {
            OperatorStep::Rest(time) => return Ok(cx.now >= since + time),
            OperatorStep::Settle => return Ok(self.why_replicas_unrecovered().is_none()),
            OperatorStep::PowerOn(node) => self.power_on(node, false, cx),
            OperatorStep::PowerOnWithNewDisk(node) => {
                self.log().formed.remove(&node);
                cx.judge.on_disk_lost(node_id(node));
                self.power_on(node, true, cx);
            }
            OperatorStep::PowerOff(nodes) => self.power_off(nodes, cx),
            OperatorStep::Renumber { nodes, swaps } => self.renumber(&nodes, swaps, cx),
            OperatorStep::StartCopies(nodes) => {
                nodes.into_iter().for_each(|node| self.start_process((node, true), cx))
            }
            OperatorStep::EndCopies => self.host_processes().end_copies(),
            OperatorStep::PowerOffZone => {
                let zone = |first: usize| Vec::from_iter((first..cx.config.nodes).step_by(3));
                let zones = (0..3).filter(|&first| cx.net.node(first).up).map(zone);
                let most = zones.max_by_key(|zone| zone.iter().filter(|node| self.votes(**node)).count());
                let (plot, image) = (self.plot.as_mut().expect("it has this step"), self.oracle.newest());
                let is_first_lost =
                    !plot.absent.is_empty() && !plot.absent.iter().any(|node| image.serves(*node));
                plot.counts.second_zones_lost += u64::from(is_first_lost);
                self.power_off(most.expect("two zones are on"), cx);
            }
            OperatorStep::Restart(node, file) => {
                self.plot().edited[node] = file;
                let process = cx.net.node(node);
                if process.born > since {
                    return Ok(true);
                }
                cx.interventions.extend(cx.net.runs(node, cx.now).then_some(Intervention::Stop(node)));
                return Ok(false);
            }
            OperatorStep::Drain(node, drained) => {
                let drain = Command::DrainNode { node: node_id(node), drained };
                self.append(Entry { commands: vec![drain] }, None, cx);
            }
            OperatorStep::MoveAway(node) => self.move_away(node_id(node), cx),
            OperatorStep::Ask(change) => return self.ask_for(&change, cx),
            OperatorStep::CreateInternal(name) => {
                // Three partitions cost less than the usual 50, and are placed by the same rules.
                let topic =
                    NewTopic { partitions: Some(3), ..new_internal_topic(name, self.oracle.newest()) };
                return self.create(topic, |_| true, cx);
            }
            OperatorStep::CreateTiered => {
                let (files, absent) = (self.plot().files.clone(), self.plot().absent.clone());
                let is_able = |node: usize| files[node].has_bucket && !absent.contains(&node_id(node));
                let topic = NewTopic {
                    name: TIERED.into(),
                    partitions: Some(3),
                    replication_factor: Some(
                        (0..files.len()).filter(|node| is_able(*node)).take(2).count() as u16
                    ),
                    config: vec![(REMOTE.into(), Some("true".into()))],
                    ..NewTopic::default()
                };
                return self.create(topic, is_able, cx);
            }
            OperatorStep::BeginTransactions => self.transactions.begin(cx),
        }
        Ok(true)
    }

    fn power_on(&mut self, node: usize, has_new_disk: bool, cx: &mut ClusterCx<'_>) {
        self.plot().absent.remove(&node_id(node));
        cx.interventions.push(Intervention::BringBack { node, has_new_disk });
    }

    fn power_off(&mut self, nodes: Vec<usize>, cx: &mut ClusterCx<'_>) {
        self.plot().absent.extend(nodes.iter().copied().map(node_id));
        cx.interventions.extend(nodes.into_iter().map(Intervention::PowerOff));
    }

    fn move_away(&mut self, from: NodeId, cx: &mut ClusterCx<'_>) {
        let image = self.oracle.newest();
        let moves = partitions(image).filter(|(_, state)| state.replicas.contains(&from)).filter_map(
            |(id, state)| {
                let to = image.nodes.keys().find(|node| !state.replicas.contains(node))?;
                Some(reassign(
                    id,
                    Some(state.replicas.iter().map(|it| if *it == from { *to } else { *it }).collect()),
                ))
            },
        );
        self.append(Entry { commands: moves.collect() }, None, cx);
    }

    /// Asks a node for which `is_able` holds to create the topic. Returns whether it exists, or was refused for good.
    fn create(
        &mut self,
        topic: NewTopic,
        is_able: impl Fn(usize) -> bool,
        cx: &mut ClusterCx<'_>,
    ) -> Result<bool, Violation> {
        if self.oracle.newest().topic(&topic.name).is_some() || self.plot().step.is_accepted.is_some() {
            return Ok(true);
        }
        let serves =
            |node: &usize| self.members[*node].host.ready && cx.net.runs(*node, cx.now) && is_able(*node);
        let able = Vec::from_iter((0..cx.config.nodes).filter(serves));
        if !able.is_empty() && self.plot().is_due(cx.now) {
            let request =
                Request::CreateTopics { topics: vec![topic], validate_only: false, timeout: REPEAT };
            self.input(*cx.rng.pick(&able), Input::Local { id: OF_PLOT, request }, cx)?;
        }
        Ok(false)
    }

    /// Returns whether the change is made, or was refused for good. A new leader knows of no removal until it is repeated.
    fn ask_for(&mut self, change: &Change, cx: &mut ClusterCx<'_>) -> Result<bool, Violation> {
        let is_left = matches!(change, Change::RemoveByForce(node) if self.log().members.contains_key(node));
        if self.plot().step.is_accepted.is_some_and(|is_accepted| !is_accepted || !is_left) {
            return Ok(true);
        }
        if let Some(leader) = self.oracle.leader.filter(|&leader| self.is_reached(leader, cx))
            && self.plot().is_due(cx.now)
        {
            self.with_roster(leader, cx, |roster, facts| roster.handle_change(facts, change));
            self.drain_roster(leader, cx)?;
        }
        Ok(false)
    }

    pub(super) fn on_change_answered(
        &mut self,
        result: MembershipChangeResult,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        cx.judge.tell(|| format!("the operator is told {result:?}"));
        let plot = self.plot.as_mut().expect("only its operator asks");
        let Some(OperatorStep::Ask(change)) = plot.steps.front() else { return Ok(()) };
        // The cluster abandons an accepted removal if the other holders of a partition fail before the node has left.
        // After any other refusal, an accepted removal still has to finish.
        let is_only_holder = |node| self.oracle.newest().partitions_only_on(node).next().is_some();
        let is_abandoned = plot.step.is_accepted == Some(true)
            && result.is_err()
            && matches!(change, Change::RemoveByForce(node) if is_only_holder(*node));
        let is_decided = plot.step.is_accepted.is_some() && !is_abandoned;
        if is_decided || result.as_ref().is_err_and(|error| error.try_again) {
            return Ok(());
        }
        plot.step.is_accepted = Some(result.is_ok());
        match (change, result) {
            (&Change::RemoveByForce(node), Ok(_)) => {
                plot.forced_removals += 1;
                let is_durable =
                    |id| cx.config.topic(id).is_some_and(|it| it.durability == Durability::Fsync);
                return cx.judge.flushed.check_removal(node, self.oracle.newest(), is_durable);
            }
            (Change::RemoveByForce(_), Err(_)) => plot.refused_removals += 1,
            _ => {}
        }
        Ok(())
    }

    /// Describes what is missing before the cluster is as the nodes that are switched on can make it.
    pub(super) fn why_members_unsettled(&self) -> Option<String> {
        let (plot, log, image) = (self.plot.as_ref()?, self.membership.as_ref()?, self.oracle.newest());
        if self.oracle.leader.is_none_or(|leader| plot.absent.contains(&node_id(leader))) {
            return Some(format!(
                "the voters {:?} elect no controller without {:?}",
                log.voters, plot.absent
            ));
        }
        let mut nodes = (0..self.members.len()).map(node_id);
        if let Some(node) = nodes.find(|node| plot.absent.contains(node) == image.serves(*node)) {
            return Some(format!("node {node} is not as its power switch has it"));
        }
        let is_short = self.members.len() >= 3 && plot.absent.is_empty() && log.voters.len() < 3;
        is_short.then(|| format!("only {:?} vote", log.voters)).or_else(|| self.why_addresses_unsettled())
    }

    /// Describes the step that the operator waits at, or a replica that lacks the settings on which the files agree.
    pub(super) fn why_plot_unfinished(&self) -> Option<String> {
        let plot = self.plot.as_ref()?;
        if let Some(step) = plot.steps.front() {
            return Some(format!("the operator is at {step:?}"));
        }
        let mut inheriting =
            self.committed_assignments.values().filter(|it| it.partition.topic == INHERITING);
        inheriting.find_map(|it| plot.defaults.why_behind(it).filter(|_| plot.absent.is_empty()))
    }
}
