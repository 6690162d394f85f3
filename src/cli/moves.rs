//! Moves replicas between nodes, a few partitions at a time, and shows the progress.
//!
//! The cluster completes each started move by itself. If the command is interrupted, those moves go on, but no new ones
//! start. Running the command again resumes the work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::NodeId;
use serde_json::{Value, json};

use super::AdminArgs;
use super::output::{count, list, refused};
use super::progress::{ProgressLine, step};
use highwater_admin::layout::{ClusterLayout, PartitionLayout};
use highwater_base::error::Failure;
use highwater_metadata::balance::MoveReason;

/// Maximum number of partitions in one request.
const REQUEST_PARTITIONS_MAX: usize = 1000;
/// How long a command waits for leaders to drain. That covers a drain that is put off once.
const DRAIN_WAIT_MAX: Duration = Duration::from_secs(6);

/// A partition and its target replicas.
pub(super) struct PartitionMove<'a> {
    pub partition: &'a PartitionLayout,
    pub to: Vec<NodeId>,
    /// Why the planner has chosen the move, if it has.
    pub reason: Option<MoveReason>,
    /// Whether the move is only waited for.
    pub has_begun: bool,
}

/// How many partitions move at a time.
#[derive(Debug, Args)]
pub(super) struct MoveLimitArgs {
    /// Number of partitions that are copied at the same time
    #[arg(long, value_name = "N", default_value_t = MoveLimitArgs::USUAL.parallel, value_parser = clap::value_parser!(u16).range(1..))]
    parallel: u16,
}

pub(super) fn layout(admin: &AdminArgs) -> Result<ClusterLayout, Failure> {
    admin.get("/cluster/layout")
}

/// Like [`layout`], but lists only the partitions that are moving, so it is cheap enough to poll.
pub(super) fn summary(admin: &AdminArgs) -> Result<ClusterLayout, Failure> {
    admin.get("/cluster/moving")
}

/// Makes a change, and says so if that has raised the feature level.
pub(super) fn noting_level<T>(
    admin: &AdminArgs,
    change: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let level = || Ok::<_, Failure>(admin.get::<Value>("/cluster")?["feature_level"].as_u64().unwrap_or(0));
    let (before, done, now) = (level()?, change()?, level()?);
    if before < now {
        step(&format!(
            "the feature level rose from {before} to {now}, which rules out a downgrade to releases without it"
        ));
    }
    Ok(done)
}

pub(super) fn not_a_member(id: NodeId) -> Failure {
    refused(format!("node {id} is not in the cluster; `highwater cluster status` shows all"))
}

pub(super) fn to_json(moves: &[PartitionMove<'_>]) -> Value {
    let one = |PartitionMove { partition: p, to, reason, .. }: &PartitionMove<'_>| {
        let reason = reason.map(|reason| reason.to_string());
        json!({"topic": p.topic, "partition": p.partition, "from": p.replicas, "to": to, "reason": reason})
    };
    moves.iter().map(one).collect()
}

/// Starts moves. Those that the planner has chosen must not pin their partitions, if the cluster `has_pins`.
pub(super) fn start(admin: &AdminArgs, moves: &[PartitionMove<'_>], has_pins: bool) -> Result<(), Failure> {
    let new = moves.iter().filter(|it| !it.has_begun);
    let (planned, placed): (Vec<_>, Vec<_>) = new.partition(|it| has_pins && it.reason.is_some());
    for some in planned.chunks(REQUEST_PARTITIONS_MAX) {
        let one = |PartitionMove { partition: p, to, reason, .. }: &&PartitionMove<'_>| json!({"topic": p.topic, "partition": p.partition, "replicas": to, "reason": reason});
        admin.post::<Value>("/partitions/rebalance", &some.iter().map(one).collect())?;
    }
    post(admin, "reassign", placed.iter().map(|it| (it.partition, Some(&it.to))))
}

/// Posts `(partition, new replicas)` pairs to the admin endpoint `/partitions/{route}`. Pass `None` as the replicas if
/// the endpoint takes no replica list.
pub(super) fn post<'a>(
    admin: &AdminArgs,
    route: &str,
    partitions: impl Iterator<Item = (&'a PartitionLayout, Option<&'a Vec<NodeId>>)>,
) -> Result<(), Failure> {
    let all: Vec<_> = partitions
        .map(|(p, to)| json!({"topic": p.topic, "partition": p.partition, "replicas": to}))
        .collect();
    for some in all.chunks(REQUEST_PARTITIONS_MAX) {
        admin.post::<Value>(&format!("/partitions/{route}"), &some.into())?;
    }
    Ok(())
}

/// Requests a preferred leader election for these partitions, and waits for the new leaders.
pub(super) fn prefer<'a>(admin: &AdminArgs, partitions: impl Iterator<Item = &'a PartitionLayout>) {
    let others = Vec::from_iter(partitions.filter(|p| p.leader != p.replicas.first().copied()));
    // Where a preferred replica cannot lead yet, the controller elects it later.
    let _ = post(admin, "elect", others.iter().map(|p| (*p, None)));
    wait_for_leaders(admin, others.into_iter());
}

/// Waits until the leaders of these partitions have drained and passed the lead on. The cluster goes on with those that
/// take longer.
pub(super) fn wait_for_leaders<'a>(admin: &AdminArgs, partitions: impl Iterator<Item = &'a PartitionLayout>) {
    let (asked, mut progress) =
        (BTreeSet::from_iter(partitions.map(PartitionLayout::id)), ProgressLine::new());
    while !asked.is_empty()
        && let Ok(now) = layout(admin)
        && let Some(first) = now.partitions.iter().find(|p| p.is_draining && asked.contains(&p.id()))
    {
        let waits = format!("the leader of {} waits for its successor to catch up", first.name());
        if progress.elapsed() >= DRAIN_WAIT_MAX {
            drop(progress);
            return step(&format!("warning: {waits}, and passes the lead on then"));
        }
        progress.wait(&waits);
    }
}

impl MoveLimitArgs {
    pub const USUAL: Self = Self { parallel: 32 };

    /// Starts the moves, and waits until all of them are complete.
    pub fn carry_out(&self, admin: &AdminArgs, moves: &[PartitionMove<'_>]) -> Result<(), Failure> {
        let (mut progress, mut waiting, mut running) = (ProgressLine::new(), moves, BTreeSet::new());
        let has_pins = summary(admin)?.has_pins;
        while !(waiting.is_empty() && running.is_empty()) {
            let next;
            (next, waiting) = waiting.split_at(waiting.len().min(usize::from(self.parallel) - running.len()));
            start(admin, next, has_pins)?;
            running.extend(next.iter().map(|it| it.partition.id()));
            let now = summary(admin)?;
            let moving: Vec<_> = now.partitions.iter().filter(|p| running.contains(&p.id())).collect();
            running = moving.iter().map(|p| p.id()).collect_tree();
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
        let wanted: BTreeMap<_, _> =
            moves.iter().filter(|it| !it.has_begun).map(|it| (it.partition.id(), &it.to)).collect_tree();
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
fn state(admin: &AdminArgs, layout: &ClusterLayout, partition: &PartitionLayout) -> String {
    let is_down = |id: &&NodeId| layout.nodes.get(id).is_none_or(|node| !node.is_up);
    if let Some(down) = partition.adding.iter().find(is_down) {
        return format!("waits for node {down}, which is down; `highwater partition cancel` gives up");
    }
    if partition.leader.is_none() {
        return "has no leader to copy from".into();
    }
    if partition.is_draining {
        return "waits for its new replicas to flush".into();
    }
    let lags = |id: &&NodeId| !partition.in_sync.contains(id) && !partition.removing.contains(id);
    if partition.adding.iter().all(|id| partition.in_sync.contains(id))
        && let Some(lagging) = partition.replicas.iter().find(lags)
    {
        return format!(
            "waits for node {lagging}, which stays and is not in sync; `highwater partition cancel` gives up"
        );
    }
    let figures: Value = admin.get("/api/moves").unwrap_or_default();
    let is_it = |it: &&Value| it["topic"] == partition.topic && it["partition"] == partition.partition;
    match figures["moves"].as_array().and_then(|all| all.iter().find(is_it)?["progress"].as_f64()) {
        Some(share) => format!("is {:.0}% copied", share * 100.0),
        None => "is being copied".into(),
    }
}
