//! `highwater cluster drain|undrain|rebalance`: shifts leaderships and replicas between nodes and cores.

use std::collections::BTreeSet;
use std::io::Write;

use clap::Args;
use highwater_shards::ids::NodeId;
use serde_json::{Value, json};

use super::status::Status;
use crate::cli::AdminArgs;
use crate::cli::cores::{self, Placement};
use crate::cli::moves::{self, Move, Pace, layout, summary};
use crate::cli::output::{Table, count, list, print, printable, refused, show};
use crate::cli::progress::{Progress, step};
use crate::error::Failure;
use crate::metadata::image::FeatureLevel;
use crate::metadata::placement::{Change, MovePlan};
use crate::runtime::layout::{Layout, Node, Partition};

/// Maximum number of partitions listed in a plan's text output. The JSON output lists all of them.
const SHOWN_MAX: usize = 20;

/// The arguments of `highwater cluster drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The id of the node
    node: u32,
    /// Also move the node's replicas to other nodes, so that the node can be removed
    #[arg(long)]
    replicas: bool,
    #[command(flatten)]
    pace: Pace,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// The arguments of `highwater cluster undrain`.
#[derive(Debug, Args)]
pub struct UndrainArgs {
    /// The id of the node
    node: u32,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

/// The arguments of `highwater cluster rebalance`.
#[derive(Debug, Args)]
pub struct RebalanceArgs {
    /// Carry out the plan; without this flag it is only shown
    #[arg(long)]
    execute: bool,
    #[command(flatten)]
    pace: Pace,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

impl DrainArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let (admin, id) = (&self.admin, NodeId(self.node));
        let leaders = node(admin, id)?.leaders;
        let mut others = summary(admin)?.nodes;
        others.remove(&id);
        if leaders > 0 && !others.is_empty() && !others.values().any(|node| node.takes_replicas) {
            return Err(refused("all other nodes are drained or down: undrain or start one of them first"));
        }
        if self.replicas {
            // A plan that is impossible is refused before anything changes.
            evacuation(&layout(admin)?, id)?;
        }
        let (level, needed) = (admin.get::<Status>("/cluster")?.feature_level, FeatureLevel::DRAINING.0);
        admin.post::<Value>("/cluster/drain", &json!({ "node": id }))?;
        if level < needed {
            step(&format!(
                "the feature level rose from {level} to {needed}, which rules out a downgrade to releases without it"
            ));
        }
        step(&format!("draining node {id}: handing over the lead of {}", count(leaders, "partition")));
        if self.replicas {
            let layout = layout(admin)?;
            let moves = evacuation(&layout, id)?;
            step(&format!("moving {} to other nodes", count(moves.len(), "replica")));
            self.pace.carry_out(admin, &moves)?;
        }
        self.wait_for_handover(id)?;
        let others = summary(admin)?.nodes;
        if let Some((down, _)) = others.iter().find(|(other, node)| **other != id && !node.is_up) {
            step(&format!("warning: node {down} is down, so stopping node {id} too may stop the cluster"));
        }
        report(admin, id, true, out)
    }

    /// Waits until the node leads no partition. The node can hand a partition over only when
    /// another replica is in sync.
    fn wait_for_handover(&self, id: NodeId) -> Result<(), Failure> {
        let mut progress = Progress::new();
        loop {
            let mut led = layout(&self.admin)?.partitions;
            led.retain(|partition| partition.leader == Some(id));
            let alone = led.iter().find(|partition| partition.replicas.len() == 1);
            let Some(example) = alone.or(led.first()) else { return Ok(()) };
            let still = format!(
                "node {id} still leads {}, such as {}",
                count(led.len(), "partition"),
                example.name()
            );
            if alone.is_some() {
                return Err(refused(format!(
                    "{still}, which has no other replica and is offline if the node stops. The node is marked as \
                     drained: move such partitions with `highwater partition move`, or all with `--replicas`"
                )));
            }
            if progress.elapsed() >= self.admin.timeout() {
                return Err(refused(format!(
                    "{still}, because no other replica that may lead is in sync. The node is marked as drained, and \
                     hands them over as soon as one is; see `highwater cluster lag`"
                )));
            }
            progress.wait(&format!("{still}: waiting for another replica to catch up"));
        }
    }
}

/// Plans the moves that take all replicas off a node.
fn evacuation(layout: &Layout, id: NodeId) -> Result<Vec<Move<'_>>, Failure> {
    let (mut nodes, partitions) = moves::site(layout);
    nodes.retain(|node| node.id != id);
    let plan = layout.placement.plan(&nodes, &partitions, &Change::Leave(vec![id]));
    let plan = plan.map_err(|error| refused(error.to_string()))?;
    if plan.shortfall > 0 {
        return Err(refused(format!(
            "no other node can take {} of node {id}: add a node first, or drain without `--replicas`",
            count(plan.shortfall, "replica")
        )));
    }
    let mut moves = moves::of_plan(layout, &plan);
    moves.retain(|(partition, _)| partition.replicas.contains(&id));
    Ok(moves)
}

impl UndrainArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let (admin, id) = (&self.admin, NodeId(self.node));
        admin.post::<Value>("/cluster/undrain", &json!({ "node": id }))?;
        let mut progress = Progress::new();
        while node(admin, id)?.is_up && progress.elapsed() < admin.timeout() {
            let partitions = layout(admin)?.partitions;
            let held = partitions.iter().filter(|partition| partition.replicas.contains(&id));
            let behind = held.clone().filter(|partition| !partition.in_sync.contains(&id)).count();
            if behind == 0 {
                moves::prefer(admin, held);
                break;
            }
            progress.wait(&format!("node {id} is catching up on {}", count(behind, "partition")));
        }
        drop(progress);
        report(admin, id, false, out)
    }
}

fn node(admin: &AdminArgs, id: NodeId) -> Result<Node, Failure> {
    summary(admin)?.nodes.remove(&id).ok_or_else(|| moves::not_a_member(id))
}

fn report(admin: &AdminArgs, id: NodeId, drained: bool, out: &mut dyn Write) -> Result<(), Failure> {
    let Node { leaders, replicas, is_up, .. } = node(admin, id)?;
    let has = format!("it leads {} and holds {}", count(leaders, "partition"), count(replicas, "replica"));
    let text = match (drained, replicas) {
        (true, _) => format!("node {id} is drained: {has}. `highwater cluster undrain {id}` ends this"),
        _ if !is_up => format!("node {id} is no longer drained, but it is down"),
        (false, 0) => format!("node {id} is in service, and empty. `highwater cluster rebalance` fills it"),
        (false, _) => format!("node {id} is in service: {has}"),
    };
    let value = json!({"node": id, "drained": drained, "leaders": leaders, "replicas": replicas});
    show(out, admin.json, &text, &value)
}

impl RebalanceArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let admin = &self.admin;
        let layout = layout(admin)?;
        let (nodes, partitions) = moves::site(&layout);
        let plan =
            layout.placement.rebalance(&nodes, &partitions).map_err(|error| refused(error.to_string()))?;
        let moves = moves::of_plan(&layout, &plan);
        if !admin.json {
            print(out, &render(&layout, &plan, &moves))?;
        }
        let moved: BTreeSet<_> = moves.iter().map(|(partition, _)| partition.id()).collect();
        let handovers = |layout: &Layout| {
            layout
                .partitions
                .iter()
                .filter(|p| !moved.contains(&p.id()) && awaits_handover(layout, p))
                .count()
        };
        let mut leaderships = handovers(&layout);
        if self.execute {
            self.pace.carry_out(admin, &moves)?;
            moves::prefer(admin, moves::layout(admin)?.partitions.iter());
            let left = handovers(&moves::layout(admin)?);
            if left > 0 {
                step(&format!("the cluster has yet to hand over {}", count(left, "leadership")));
            }
            leaderships = leaderships.saturating_sub(left);
        }
        // Replicas that have just arrived count too.
        let placement = Placement::of(admin);
        let core_moves = placement.plan();
        if !admin.json {
            print(out, &placement.render())?;
        }
        if self.execute {
            cores::carry_out(admin, &core_moves)?;
        }
        let (changed, copied) = (count(moves.len(), "partition"), count(plan.moves(), "replica"));
        let led = format!("{} to the preferred leaders", count(leaderships, "leadership"));
        let text = match (self.execute, moves.is_empty(), handovers(&layout)) {
            (_, true, 0) if layout.partitions.iter().any(|p| p.leader != p.replicas.first().copied()) => {
                "nothing can move now: some preferred leaders are down, drained or catching up".into()
            }
            (_, true, 0) if !core_moves.is_empty() => "the nodes are balanced".into(),
            (_, true, 0) => "the cluster is balanced: nothing has to move".into(),
            (true, true, _) => format!("returned {led}"),
            (true, false, 0) => format!("changed {changed} and copied {copied}"),
            (true, false, _) => format!("changed {changed}, copied {copied} and returned {led}"),
            (false, true, _) => {
                format!("the replicas are balanced, the leaders are not; `--execute` returns {led}")
            }
            (false, false, 0) => {
                format!("this plan changes {changed} and copies {copied}; `--execute` carries it out")
            }
            (false, false, _) => format!(
                "this plan changes {changed}, copies {copied} and returns {led}; `--execute` carries it out"
            ),
        };
        let text = match (self.execute, count(core_moves.len(), "replica")) {
            _ if core_moves.is_empty() => text,
            (true, replicas) => format!("{text}; moved {replicas} to other cores"),
            (false, replicas) => format!("{text}; `--execute` moves {replicas} to other cores"),
        };
        let value = json!({
            "core_moves": core_moves,
            "executed": self.execute, "nodes": plan.nodes, "moves": moves::to_json(&moves), "leaderships": leaderships,
        });
        show(out, admin.json, &text, &value)
    }
}

/// Whether the preferred replica could lead the partition, but does not.
fn awaits_handover(layout: &Layout, partition: &Partition) -> bool {
    partition.replicas.first().is_some_and(|id| {
        partition.leader != Some(*id)
            && partition.in_sync.contains(id)
            && layout.nodes.get(id).is_some_and(|node| node.takes_replicas)
    })
}

fn render(layout: &Layout, plan: &MovePlan, moves: &[Move<'_>]) -> String {
    let mut table = Table::text(&["NODE", "REPLICAS", "PREFERRED LEADERS", "LEADS NOW", ""]);
    for node in &plan.nodes {
        let takes_part = layout.nodes.get(&node.node).is_some_and(|node| node.takes_replicas);
        table.row([
            node.node.to_string(),
            format!("{} -> {}", node.replicas_before, node.replicas_after),
            format!("{} -> {}", node.leaders_before, node.leaders_after),
            layout.nodes.get(&node.node).map_or(0, |node| node.leaders).to_string(),
            if takes_part { "" } else { "down or drained: left as it is" }.into(),
        ]);
    }
    let mut text = table.render("");
    for (partition, to) in moves.iter().take(SHOWN_MAX) {
        text +=
            &format!("  {}  {} -> {}\n", printable(&partition.name()), list(&partition.replicas), list(to));
    }
    if moves.len() > SHOWN_MAX {
        text += &format!("  and {} more; `--json` lists all\n", moves.len() - SHOWN_MAX);
    }
    text
}
