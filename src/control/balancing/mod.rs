//! Balancing between nodes: the [`plan`], and the state machine that carries it out on the controller.
//!
//! This module is pure. It stores nothing but the moves in the metadata, so a new controller measures and plans anew.
//! A move is a reassignment: the old replica leaves only when the new one is in sync.

mod absences;
mod config;
mod disks;
mod loads;
mod model;
mod planner;
mod search;
mod shares;
mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use highwater_metadata::balance::{BalanceChange, BalanceMove, MoveReason};
use highwater_metadata::declarations::RACK_AWARE;
use highwater_metadata::image::{FeatureLevel, Image, PartitionState};
use highwater_metadata::request::Refusal;
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::sort;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use self::absences::Absences;
pub use self::config::{BalanceMode, BalancerConfig, DEAD_AFTER_MS, DISK_PERCENT_MAX, MODE};
#[doc(hidden)]
pub use self::disks::DiskFill;
use self::loads::LoadMeter;
pub use self::loads::{ClusterLoads, LoadReport};
use self::model::{is_whole, target};

pub use self::planner::{BalancePlan, Blocker, Goal, NodeTotals, PlannedMove, plan, plan_with};
pub use self::status::{BalancerStatus, ShownMove};

/// Unless it is urgent, a plan is carried out once there has been something to do for this many intervals. So nodes
/// that join one after the other get one plan.
const CONFIRM_INTERVALS: u32 = 2;
/// A plan is carried out as it is for this many intervals, unless nodes change or it lacks an urgent move. Half a plan
/// can look uneven in new ways.
const PLAN_INTERVALS: u32 = 60;
/// A move is cancelled once its destination has been down for this many intervals.
const CANCEL_INTERVALS: u32 = 6;
/// How far into the plan the next moves are looked for.
const LOOKAHEAD_MAX: usize = 1000;
/// Maximum length of each list of moves in the status.
const SHOWN_MAX: usize = 20;

/// A few times a second, the driver of every node calls [`Self::poll_survey`], and then [`Self::poll_changes`].
#[derive(Debug)]
pub struct NodeBalancer {
    me: NodeId,
    /// The settings in this node's file, and those in force.
    own_config: BalancerConfig,
    config: BalancerConfig,
    rack_aware: bool,
    absences: Absences,
    meter: LoadMeter,
    survey_at: Instant,
    /// What the plan was made for.
    assumptions: PlanAssumptions,
    /// The moves of the plan that have not begun.
    queue: VecDeque<PlannedMove>,
    /// Since when every plan has had moves.
    uneven_since: Option<Instant>,
    /// When the plan was made, if it is being carried out.
    approved_at: Option<Instant>,
    /// Whether moves were made since the cluster was last found even.
    is_settling: bool,
    notes: Vec<String>,
    /// What to log for each change that awaits its result.
    proposed: Vec<Option<ShownMove>>,
    latest: VecDeque<ShownMove>,
}

#[derive(PartialEq, Eq, Debug, Default)]
struct PlanAssumptions {
    term: u64,
    may_start_moves: bool,
    open: Vec<NodeId>,
    dead: BTreeSet<NodeId>,
    full: Vec<NodeId>,
    has_operator_moves: bool,
}

impl NodeBalancer {
    pub fn new(me: NodeId, config: BalancerConfig, rack_aware: bool) -> Self {
        Self {
            me,
            own_config: config,
            config,
            rack_aware,
            absences: Absences::default(),
            meter: LoadMeter::default(),
            survey_at: Instant::ZERO,
            assumptions: PlanAssumptions::default(),
            queue: VecDeque::new(),
            uneven_since: None,
            approved_at: None,
            is_settling: false,
            notes: Vec::new(),
            proposed: Vec::new(),
            latest: VecDeque::new(),
        }
    }

    pub fn configure(&mut self, config: BalancerConfig) {
        self.own_config = config;
    }

    /// Returns whether the driver has to collect the nodes' reports now, for [`Self::handle_reports`].
    pub fn poll_survey(&mut self, now: Instant, image: &Image) -> bool {
        self.check_assumptions(now, image);
        let has_work = image.controller == Some(self.me) && image.nodes.len() > 1;
        has_work && self.mode(image) != BalanceMode::Off && self.survey_at <= now
    }

    /// Takes the reports of the nodes that have answered, and plans. This takes long in a large cluster.
    pub fn handle_reports(&mut self, now: Instant, image: &Image, reports: &BTreeMap<NodeId, LoadReport>) {
        self.follow_config(image);
        let interval = self.config.interval;
        self.meter.handle_reports(now, image, &self.config, reports);
        self.check_assumptions(now, image);
        self.survey_at = now + interval;
        let is_under_way =
            !self.queue.is_empty() && self.approved_at.is_some_and(|at| now < at + interval * PLAN_INTERVALS);
        if self.mode(image) == BalanceMode::Off || is_under_way && !self.lacks_urgent_move(image) {
            return;
        }
        let mut notes = self.reasons_to_wait(now, image);
        let evens_out = notes.is_empty();
        let goal = Goal::Maintain { dead: &self.assumptions.dead, evens_out, settles: self.is_settling };
        let plan = self.plan_for(goal, image);
        for obstacle in plan.obstacles(image) {
            if !self.notes.contains(&obstacle) {
                tracing::warn!("balancing: {obstacle}");
            }
            notes.push(obstacle);
        }
        (self.notes, self.queue) = (notes, plan.moves.into());
        self.uneven_since = self.queue.front().map(|_| self.uneven_since.unwrap_or(now));
        let is_urgent = self.queue.front().is_some_and(|first| first.reason.is_urgent());
        let is_confirmed = self.uneven_since.is_some_and(|since| since + interval * CONFIRM_INTERVALS <= now);
        self.approved_at = (self.assumptions.may_start_moves && (is_urgent || is_confirmed)).then_some(now);
        let has_settled = self.queue.is_empty() && evens_out && image.balance.moves.is_empty();
        self.is_settling = self.approved_at.is_some() || self.is_settling && !has_settled;
    }

    /// Returns the changes to propose. If there are any, [`Self::handle_results`] has to be called next, with an image
    /// that shows them from then on.
    pub fn poll_changes(&mut self, now: Instant, image: &Image) -> Vec<BalanceChange> {
        self.check_assumptions(now, image);
        self.proposed.clear();
        if image.controller != Some(self.me) {
            return Vec::new();
        }
        if image.feature_level < FeatureLevel::BALANCE {
            let enables = self.mode(image) == BalanceMode::On && outdated(image).is_none();
            return Vec::from_iter(enables.then_some(BalanceChange::Enable { by_default: false }));
        }
        let mut changes = self.review_moves(now, image);
        if self.approved_at.is_some() {
            for planned in self.take_next_moves(image) {
                self.proposed.push(ShownMove::of(&planned, image));
                changes.push(self.change(planned.partition, planned.to, planned.reason, image));
            }
        }
        changes
    }

    /// Logs the moves that have begun. One that was refused is left to the next plan.
    pub fn handle_results(&mut self, results: &[Result<(), Refusal>]) {
        for shown in self
            .proposed
            .drain(..)
            .zip(results)
            .filter_map(|(shown, result)| shown.filter(|_| result.is_ok()))
        {
            let [from, to] =
                [&shown.from, &shown.to].map(|nodes| Vec::from_iter(nodes.iter().map(|id| id.0)));
            tracing::info!(
                "moving {}:{} from nodes {from:?} to {to:?}: {}",
                shown.topic,
                shown.partition,
                shown.reason
            );
            self.latest.push_front(shown);
        }
        self.latest.truncate(SHOWN_MAX);
    }

    pub fn loads(&self) -> &ClusterLoads {
        &self.meter.loads
    }

    pub fn status(&self, image: &Image) -> BalancerStatus {
        BalancerStatus {
            mode: self.mode(image),
            is_paused: image.balance.is_paused,
            notes: self.notes.clone(),
            pinned: image.balance.pinned.len(),
            moving: image.balance.moves.len(),
            planned: self.queue.len(),
            next: self.queue.iter().take(SHOWN_MAX).filter_map(|it| ShownMove::of(it, image)).collect(),
            latest: self.latest.iter().cloned().collect(),
        }
    }

    fn mode(&self, image: &Image) -> BalanceMode {
        self.config.mode.unwrap_or(if image.balance.is_on_by_default {
            BalanceMode::On
        } else {
            BalanceMode::Advise
        })
    }

    fn follow_config(&mut self, image: &Image) {
        let config = self.own_config.in_force(self.me, image);
        if std::mem::replace(&mut self.config, config) != config {
            self.drop_plan();
        }
    }

    /// Drops a plan that was made for other circumstances.
    fn check_assumptions(&mut self, now: Instant, image: &Image) {
        self.follow_config(image);
        self.absences.update(now, image);
        if image.controller != Some(self.me) {
            self.meter = LoadMeter::default();
        }
        let dead = self
            .absences
            .down(now)
            .filter(|(_, down)| self.config.dead_after.is_some_and(|after| *down >= after));
        let assumptions = PlanAssumptions {
            term: image.controller_term,
            may_start_moves: self.mode(image) == BalanceMode::On
                && image.feature_level >= FeatureLevel::BALANCE
                && !image.balance.is_paused,
            open: image.nodes.values().filter(|node| node.takes_replicas()).map(|node| node.id).collect(),
            dead: dead.map(|(id, _)| id).collect(),
            full: image.nodes.keys().copied().filter(|id| self.meter.loads.needs_relief(*id)).collect(),
            has_operator_moves: image.balance.moves.values().any(|it| it.automatic.is_none()),
        };
        if assumptions != self.assumptions {
            self.assumptions = assumptions;
            self.drop_plan();
        }
    }

    fn drop_plan(&mut self) {
        self.queue.clear();
        self.notes.clear();
        (self.survey_at, self.uneven_since, self.approved_at) = (Instant::ZERO, None, None);
    }

    fn plan_for(&self, goal: Goal<'_>, image: &Image) -> BalancePlan {
        let rack_aware = image.agreed_as(RACK_AWARE).unwrap_or(self.rack_aware);
        match self.absences.is_half_down {
            true => BalancePlan::default(),
            false => plan(image, &self.meter.loads, rack_aware, goal),
        }
    }

    /// Whether an urgent move could begin that is not in the queue. When the plan was made, its partition may have been
    /// moving, damaged or without a leader, or the move was refused.
    fn lacks_urgent_move(&self, image: &Image) -> bool {
        let PlanAssumptions { dead, full, .. } = &self.assumptions;
        if dead.is_empty() && full.is_empty() {
            return false;
        }
        let urgent = || self.queue.iter().filter(|it| it.reason.is_urgent());
        let queued: BTreeSet<PartitionId> = urgent().map(|it| it.partition).collect();
        let is_queued = |needed: &PlannedMove| match needed.reason {
            // Any of its replicas relieves a disk.
            MoveReason::DiskFull(_) => urgent().any(|it| it.reason == needed.reason),
            _ => queued.contains(&needed.partition),
        };
        let needed = self.plan_for(Goal::Maintain { dead, evens_out: false, settles: false }, image).moves;
        needed.iter().any(|it| !is_queued(it) && state_if_ready(it, image, &self.meter.loads).is_some())
    }

    /// Returns why nothing should be evened out now.
    fn reasons_to_wait(&self, now: Instant, image: &Image) -> Vec<String> {
        if self.absences.is_half_down {
            return vec![
                "half of the nodes are down, which may be a cut network: nothing moves until more are back"
                    .into(),
            ];
        }
        if let Some(node) = outdated(image) {
            return vec![format!("node {node} runs an older release: balancing begins once it is upgraded")];
        }
        let away = self.absences.down(now).filter(|(id, _)| !self.assumptions.dead.contains(id));
        let away = away.map(|(id, down)| match self.config.dead_after {
            Some(after) => format!(
                "node {id} is down: its replicas are made anew in {} s, if other nodes can take them",
                after.saturating_sub(down).as_secs()
            ),
            None => format!("node {id} is down: start, drain or remove it"),
        });
        let silent = self.meter.loads.missing.iter().map(|id| format!("node {id} has not reported its load"));
        let moving =
            image.topics().flat_map(|topic| &topic.partitions).filter(|state| state.is_reassigned()).count();
        let has_others = self.assumptions.has_operator_moves || moving > image.balance.moves.len();
        away.chain(silent).chain(has_others.then(|| "other moves have to finish first".into())).collect()
    }

    fn change(
        &self,
        id: PartitionId,
        replicas: Vec<NodeId>,
        reason: MoveReason,
        image: &Image,
    ) -> BalanceChange {
        let mut new = BalanceMove::new(replicas, reason);
        new.automatic =
            Some((image.controller_term, image.partition(id).expect("it was just seen").partition_epoch));
        new.bytes_per_second = self.throttle_rate_of(id);
        BalanceChange::Move(id, new)
    }

    /// Returns the limit of a move. It lies well above the partition's traffic, or the copy would never catch up.
    fn throttle_rate_of(&self, id: PartitionId) -> Option<u64> {
        let share = self.config.bytes_per_second? / u64::from(self.config.moves_max);
        Some(share + self.meter.latest_bytes_per_second(id) * 3 / 2)
    }

    /// Cancels the moves that cannot or must not go on, and corrects the limits of the others.
    fn review_moves(&mut self, now: Instant, image: &Image) -> Vec<BalanceChange> {
        let mut changes = Vec::new();
        // A move whose leader is draining has nothing left to copy.
        for (id, moving, state) in own_moves(image).filter(|(id, ..)| image.succession(*id).is_none()) {
            let (rate, wanted) =
                (moving.bytes_per_second.unwrap_or(0), self.throttle_rate_of(id).unwrap_or(0));
            if let Some(why) = self.reason_to_cancel(now, image, id, state) {
                let (from, to) = (target(state).collect(), fallback(state));
                let back = PlannedMove { partition: id, from, to, reason: MoveReason::Cancelled, bytes: 0 };
                let reason = format!("{}, because {why}", back.reason);
                self.proposed.push(ShownMove::of(&back, image).map(|shown| ShownMove { reason, ..shown }));
                changes.push(self.change(id, back.to, back.reason, image));
            } else if self.assumptions.may_start_moves && rate.abs_diff(wanted) > rate / 4 {
                self.proposed.push(None);
                changes.push(self.change(id, target(state).collect(), moving.reason, image));
            }
        }
        changes
    }

    fn reason_to_cancel(
        &self,
        now: Instant,
        image: &Image,
        id: PartitionId,
        state: &PartitionState,
    ) -> Option<String> {
        let is_lost = |node: NodeId| {
            let patience = self.config.interval * CANCEL_INTERVALS;
            self.absences.down(now).any(|(id, down)| id == node && down >= patience)
        };
        let is_pinned =
            image.balance.pinned.contains(&id) && !image.balance.moves[&id].reason.overrides_pin();
        let topic = image.topic_by_id(id.topic)?;
        state.adding.iter().filter(|node| !state.isr.contains(node)).find_map(|&node| match node {
            _ if !self.assumptions.may_start_moves => Some("balancing was stopped".into()),
            _ if is_pinned => Some("the partition was pinned".into()),
            _ if self.meter.loads.damaged.contains(&id) => Some("a replica is damaged".into()),
            _ if !image.can_serve(node, topic) => Some(format!("node {node} cannot serve the topic")),
            _ if is_lost(node) || image.is_drained(node) => Some(format!("node {node} is down or drained")),
            _ => self.meter.loads.is_full(node).then(|| MoveReason::DiskFull(node).to_string()),
        })
    }

    /// Takes the moves off the plan for which their nodes have room now, and drops those that are out of date.
    fn take_next_moves(&mut self, image: &Image) -> Vec<PlannedMove> {
        let mut busy: LiteMap<MoveSide, u32> = LiteMap::new();
        // A move whose leader does not serve copies nothing, and may stay so until dead nodes return.
        let copying = own_moves(image).filter(|(id, ..)| !self.meter.loads.unserved.contains(id));
        for end in copying.flat_map(|(.., state)| ends(state, state.adding.iter().copied())) {
            *busy.entry(end).or_default() += 1;
        }
        // An urgent move needs room on all its nodes at once. It would hardly get that if others took each free place.
        let mut reserved = BTreeSet::new();
        let (mut next, mut waiting) = (Vec::new(), Vec::new());
        for planned in self.queue.drain(..self.queue.len().min(LOOKAHEAD_MAX)) {
            let Some(state) = state_if_ready(&planned, image, &self.meter.loads) else { continue };
            assert_eq!(planned.to.len(), planned.from.len(), "the balancer keeps the replication factor");
            let is_urgent = planned.reason.is_urgent();
            if !is_urgent && ends(state, planned.adding()).any(|end| reserved.contains(&end)) {
                waiting.push(planned);
                continue;
            }
            if ends(state, planned.adding())
                .all(|end| busy.get(&end).is_none_or(|moves| *moves < self.config.moves_max))
            {
                ends(state, planned.adding()).for_each(|end| *busy.entry(end).or_default() += 1);
                next.push(planned);
            } else {
                reserved.extend(ends(state, planned.adding()).filter(|_| is_urgent));
                waiting.push(planned);
            }
        }
        waiting.into_iter().rev().for_each(|planned| self.queue.push_front(planned));
        next
    }
}

/// Returns the state of the move's partition, if that is as the plan expects and allows the move.
fn state_if_ready<'a>(
    planned: &PlannedMove,
    image: &'a Image,
    loads: &ClusterLoads,
) -> Option<&'a PartitionState> {
    let id = planned.partition;
    let state = image.partition(id).filter(|state| state.replicas == planned.from)?;
    let is_ready = match planned.reason {
        _ if loads.damaged.contains(&id) || loads.unserved.contains(&id) => false,
        MoveReason::Dead(_) => state.leader.is_some() && !state.is_reassigned(),
        _ => is_whole(state) && image.succession(id).is_none(),
    };
    is_ready.then_some(state)
}

/// A node's part in a move.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum MoveSide {
    Sender(NodeId),
    Receiver(NodeId),
}

fn ends(state: &PartitionState, adding: impl Iterator<Item = NodeId>) -> impl Iterator<Item = MoveSide> {
    adding.map(MoveSide::Receiver).chain(state.leader.map(MoveSide::Sender))
}

/// Returns the balancer's moves in progress. One without a leader copies nothing, and is left as it is.
fn own_moves(image: &Image) -> impl Iterator<Item = (PartitionId, &BalanceMove, &PartitionState)> {
    let own = image.balance.moves.iter().filter(|(_, moving)| moving.automatic.is_some());
    own.filter_map(|(id, moving)| {
        Some((*id, moving, image.partition(*id).filter(|state| state.leader.is_some())?))
    })
}

/// Returns the replicas that a cancelled move leaves: the old ones, but a new one that is in sync before one that is not.
fn fallback(state: &PartitionState) -> Vec<NodeId> {
    let mut replicas = state.replicas.clone();
    sort::by_key(&mut replicas, |node| {
        (!state.isr.contains(node), state.adding.contains(node), state.leader != Some(*node))
    });
    replicas.truncate(state.replicas.len() - state.adding.len());
    replicas
}

fn outdated(image: &Image) -> Option<NodeId> {
    image.nodes.values().find(|node| node.feature_level < FeatureLevel::BALANCE).map(|node| node.id)
}
