//! Moves replicas between nodes, a few partitions at a time, and shows the progress.
//!
//! The cluster completes each started move by itself. If the command is interrupted, those moves go on, but no new ones
//! start. Running the command again resumes the work.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use highwater_shards::ids::NodeId;
use serde_json::{Value, json};

use super::AdminArgs;
use super::output::{count, list, refused};
use super::progress::Progress;
use crate::error::Failure;
use crate::metadata::placement::{MovePlan, NodeView, Placed};
use crate::metadata::queues::{is_ledger, ledger_name};
use crate::runtime::layout::{Layout, Partition};

/// Maximum number of partitions in one request.
const REQUEST_PARTITIONS_MAX: usize = 1000;

/// A partition and its target replicas.
pub(super) type Move<'a> = (&'a Partition, Vec<NodeId>);

/// How many partitions move at a time.
#[derive(Debug, Args)]
pub(super) struct Pace {
    /// Number of partitions that are copied at the same time
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..))]
    parallel: u16,
}

pub(super) fn layout(admin: &AdminArgs) -> Result<Layout, Failure> {
    admin.get("/cluster/layout")
}

/// Like [`layout`], but lists only the partitions that are moving, so it is cheap enough to poll.
pub(super) fn summary(admin: &AdminArgs) -> Result<Layout, Failure> {
    admin.get("/cluster/moving")
}

pub(super) fn not_a_member(id: NodeId) -> Failure {
    refused(format!("node {id} is not in the cluster; `highwater cluster status` shows all"))
}

/// Returns the input for planning replica moves: the nodes that accept replicas, and each partition's replica set. A
/// partition that is moving is listed with its target replicas.
pub(super) fn site(layout: &Layout) -> (Vec<NodeView>, Vec<Placed>) {
    let nodes = layout.nodes.iter().filter(|(_, node)| node.takes_replicas);
    let nodes = nodes.map(|(id, node)| NodeView { rack: node.rack.clone(), ..NodeView::new(*id) });
    // A ledger that lies beside its topic moves with it, so it needs no plan of its own.
    let beside = layout.partitions.iter().map(|p| ((ledger_name(p.id().topic), p.partition), p.target()));
    let beside = BTreeMap::from_iter(beside);
    let follows = |p: &Partition| {
        is_ledger(&p.topic) && beside.get(&(p.topic.clone(), p.partition)) == Some(&p.target())
    };
    (
        nodes.collect(),
        layout.partitions.iter().filter(|p| !follows(p)).map(|p| (p.id(), p.target()).into()).collect(),
    )
}

/// Returns the plan's moves, plus the moves that are already in progress.
pub(super) fn of_plan<'a>(layout: &'a Layout, plan: &MovePlan) -> Vec<Move<'a>> {
    let mut planned: BTreeMap<_, _> =
        plan.partitions.iter().map(|p| (p.partition, p.after.clone())).collect();
    let mut target = |p: &Partition| planned.remove(&p.id()).or_else(|| p.is_moving().then(|| p.target()));
    let mut moves: Vec<_> = layout.partitions.iter().filter_map(|p| Some((p, target(p)?))).collect();
    moves.sort_by_key(|(partition, _)| !partition.is_moving());
    moves
}

pub(super) fn to_json(moves: &[Move<'_>]) -> Value {
    moves
        .iter()
        .map(|(p, to)| json!({"topic": p.topic, "partition": p.partition, "from": p.replicas, "to": to}))
        .collect()
}

/// Posts `(partition, new replicas)` pairs to the admin endpoint `/partitions/{route}`. Pass `None` as the replicas if
/// the endpoint takes no replica list.
pub(super) fn post<'a>(
    admin: &AdminArgs,
    route: &str,
    partitions: impl Iterator<Item = (&'a Partition, Option<&'a Vec<NodeId>>)>,
) -> Result<(), Failure> {
    let all: Vec<_> = partitions
        .map(|(p, to)| json!({"topic": p.topic, "partition": p.partition, "replicas": to}))
        .collect();
    for some in all.chunks(REQUEST_PARTITIONS_MAX) {
        admin.post::<Value>(&format!("/partitions/{route}"), &some.into())?;
    }
    Ok(())
}

/// Requests a preferred leader election for these partitions.
pub(super) fn prefer<'a>(admin: &AdminArgs, partitions: impl Iterator<Item = &'a Partition>) {
    let others = partitions.filter(|p| p.leader != p.replicas.first().copied());
    // Where a preferred replica cannot lead yet, the controller elects it later.
    let _ = post(admin, "elect", others.map(|p| (p, None)));
}

impl Pace {
    /// Starts the moves, and waits until all of them are complete.
    pub fn carry_out(&self, admin: &AdminArgs, moves: &[Move<'_>]) -> Result<(), Failure> {
        let (mut progress, mut waiting, mut running) = (Progress::new(), moves, BTreeSet::new());
        while !(waiting.is_empty() && running.is_empty()) {
            let next;
            (next, waiting) = waiting.split_at(waiting.len().min(usize::from(self.parallel) - running.len()));
            post(admin, "reassign", next.iter().map(|(partition, to)| (*partition, Some(to))))?;
            running.extend(next.iter().map(|(partition, _)| partition.id()));
            let now = summary(admin)?;
            let moving: Vec<_> = now.partitions.iter().filter(|p| running.contains(&p.id())).collect();
            running = moving.iter().map(|p| p.id()).collect();
            if let Some(first) = moving.first() {
                let done = moves.len() - waiting.len() - running.len();
                progress.wait(&format!(
                    "{done} of {} moved; {} {}",
                    count(moves.len(), "partition"),
                    first.name(),
                    state(admin, &now, first)
                ));
            }
        }
        let wanted: BTreeMap<_, _> = moves.iter().map(|(partition, to)| (partition.id(), to)).collect();
        let now = layout(admin)?;
        let moved = now.partitions.iter().filter(|p| wanted.contains_key(&p.id()));
        if let Some(other) = moved.clone().find(|p| p.replicas != *wanted[&p.id()]) {
            let (name, nodes) = (other.name(), list(&other.replicas));
            return Err(refused(format!(
                "the move of {name} was cancelled or changed: it is on nodes {nodes}"
            )));
        }
        prefer(admin, moved);
        Ok(())
    }
}

/// Describes what a partition's reassignment is waiting for.
fn state(admin: &AdminArgs, layout: &Layout, partition: &Partition) -> String {
    let is_down = |id: &&NodeId| layout.nodes.get(id).is_none_or(|node| !node.is_up);
    if let Some(down) = partition.adding.iter().find(is_down) {
        return format!("waits for node {down}, which is down; `highwater partition cancel` gives up");
    }
    if partition.leader.is_none() {
        return "has no leader to copy from".into();
    }
    let figures: Value = admin.get("/api/moves").unwrap_or_default();
    let is_it = |it: &&Value| it["topic"] == partition.topic && it["partition"] == partition.partition;
    match figures["moves"].as_array().and_then(|all| all.iter().find(is_it)?["progress"].as_f64()) {
        Some(share) => format!("is {:.0}% copied", share * 100.0),
        None => "is being copied".into(),
    }
}
