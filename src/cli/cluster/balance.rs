//! `highwater cluster drain|undrain|rebalance`: shifts leaderships and replicas between nodes and cores.

use std::collections::BTreeSet;
use std::io::Write;

use clap::Args;
use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::NodeId;
use serde_json::{Value, json};

use crate::AdminArgs;
use crate::cores::{self, CoreLayout};
use crate::moves::{self, MoveLimitArgs, PartitionMove, layout, noting_level, summary};
use crate::output::{TextTable, count, list, print, printable, refused, show, size};
use crate::planning::LayoutPlan;
use crate::progress::{ProgressLine, step};
use highwater_admin::layout::{ClusterLayout, NodeLayout, PartitionLayout};
use highwater_base::error::Failure;
use highwater_control::balancing::{BalancePlan, Goal, NodeTotals};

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
    pace: MoveLimitArgs,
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
    pace: MoveLimitArgs,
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
        let goal = Goal::Evacuate { node: id, may_shrink: &|_| false };
        if self.replicas {
            // A plan that is impossible is refused before anything changes.
            LayoutPlan::new(admin, goal)?.complete()?;
        }
        drain(admin, id)?;
        step(&format!("draining node {id}: handing over the lead of {}", count(leaders, "partition")));
        if self.replicas {
            evacuate(admin, id, goal, &self.pace)?;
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
        let mut progress = ProgressLine::new();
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
                    "{still}, because no other replica that may lead has caught up. The node is marked as drained, and \
                     hands them over as soon as one has; see `highwater cluster lag`. A replica with a full disk does not count, \
                     and a move that waits holds its partition back until `highwater partition cancel`"
                )));
            }
            progress.wait(&format!("{still}: waiting for another replica to catch up"));
        }
    }
}

pub(super) fn drain(admin: &AdminArgs, id: NodeId) -> Result<(), Failure> {
    noting_level(admin, || admin.post::<Value>("/cluster/drain", &json!({ "node": id }))).map(drop)
}

/// Takes all replicas off a drained node. Ledgers may arrive later than their topics, and take another round.
pub(super) fn evacuate(
    admin: &AdminArgs,
    id: NodeId,
    goal: Goal<'_>,
    pace: &MoveLimitArgs,
) -> Result<(), Failure> {
    while node(admin, id)?.replicas > 0 {
        let planned = LayoutPlan::new(admin, goal)?.complete()?;
        let moves = planned.moves(|partition| partition.replicas.contains(&id));
        step(&format!("taking {} off node {id}", count(moves.len(), "replica")));
        pace.carry_out(admin, &moves)?;
    }
    Ok(())
}

impl UndrainArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let (admin, id) = (&self.admin, NodeId(self.node));
        admin.post::<Value>("/cluster/undrain", &json!({ "node": id }))?;
        let mut progress = ProgressLine::new();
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

fn node(admin: &AdminArgs, id: NodeId) -> Result<NodeLayout, Failure> {
    summary(admin)?.nodes.remove(&id).ok_or_else(|| moves::not_a_member(id))
}

fn report(admin: &AdminArgs, id: NodeId, drained: bool, out: &mut dyn Write) -> Result<(), Failure> {
    let NodeLayout { leaders, replicas, is_up, .. } = node(admin, id)?;
    let has = format!("it leads {} and holds {}", count(leaders, "partition"), count(replicas, "replica"));
    let text = match (drained, replicas) {
        (true, _) => format!("node {id} is drained: {has}. `highwater cluster undrain {id}` ends this"),
        _ if !is_up => format!("node {id} is no longer drained, but it is down"),
        (false, 0) => format!(
            "node {id} is in service, and empty. The balancer or `highwater cluster rebalance` fills it"
        ),
        (false, _) => format!("node {id} is in service: {has}"),
    };
    let value = json!({"node": id, "drained": drained, "leaders": leaders, "replicas": replicas});
    show(out, admin.json, &text, &value)
}

impl RebalanceArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let admin = &self.admin;
        let planned = LayoutPlan::new(admin, Goal::Rebalance)?;
        let (LayoutPlan { layout, plan, obstacles }, moves) = (&planned, planned.moves(|_| true));
        if !admin.json {
            print(out, &render(layout, plan, &moves))?;
        }
        obstacles.iter().for_each(|obstacle| step(&format!("warning: {obstacle}")));
        let moved: BTreeSet<_> = moves.iter().map(|it| it.partition.id()).collect_tree();
        let handovers = |layout: &ClusterLayout| {
            layout
                .partitions
                .iter()
                .filter(|p| !moved.contains(&p.id()) && awaits_handover(layout, p))
                .count()
        };
        let mut leaderships = handovers(layout);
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
        let placement = CoreLayout::of(admin);
        let core_moves = placement.plan();
        if !admin.json {
            print(out, &placement.render())?;
        }
        if self.execute {
            cores::carry_out(admin, &core_moves)?;
        }
        let copies = plan.moves.iter().flat_map(|it| it.adding()).count();
        let (changed, copied) = (count(moves.len(), "partition"), count(copies, "replica"));
        let led = format!("{} to the preferred leaders", count(leaderships, "leadership"));
        let text = match (self.execute, moves.is_empty(), handovers(layout)) {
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
            "executed": self.execute, "nodes": Value::from_iter(plan.nodes.iter().map(node_to_json)),
            "moves": moves::to_json(&moves), "leaderships": leaderships,
        });
        show(out, admin.json, &text, &value)
    }
}

/// Whether the preferred replica could lead the partition, but does not.
fn awaits_handover(layout: &ClusterLayout, partition: &PartitionLayout) -> bool {
    partition.replicas.first().is_some_and(|id| {
        partition.leader != Some(*id)
            && partition.in_sync.contains(id)
            && layout.nodes.get(id).is_some_and(|node| node.takes_replicas)
    })
}

fn node_to_json((id, [before, after]): &(NodeId, [NodeTotals; 2])) -> Value {
    json!({
        "node": id, "replicas_before": before.replicas, "replicas_after": after.replicas,
        "leaders_before": before.leaders, "leaders_after": after.leaders,
        "bytes_before": before.bytes, "bytes_after": after.bytes,
        "bytes_per_second_before": before.bytes_per_second, "bytes_per_second_after": after.bytes_per_second,
    })
}

fn render(layout: &ClusterLayout, plan: &BalancePlan, moves: &[PartitionMove<'_>]) -> String {
    let mut table =
        TextTable::text(&["NODE", "REPLICAS", "PREFERRED LEADERS", "LEADS NOW", "STORED", "WRITTEN/S", ""]);
    for (id, [before, after]) in &plan.nodes {
        table.row([
            id.to_string(),
            format!("{} -> {}", before.replicas, after.replicas),
            format!("{} -> {}", before.leaders, after.leaders),
            layout.nodes[id].leaders.to_string(),
            format!("{} -> {}", size(before.bytes), size(after.bytes)),
            format!("{} -> {}", size(before.bytes_per_second), size(after.bytes_per_second)),
            if layout.nodes[id].takes_replicas { "" } else { "down or drained: left as it is" }.into(),
        ]);
    }
    let mut text = table.render("");
    if let pinned @ 1.. = layout.partitions.iter().filter(|partition| partition.is_pinned).count() {
        text += &format!(
            "the plan leaves out {}; see `highwater partition unpin`\n",
            count(pinned, "pinned partition")
        );
    }
    for PartitionMove { partition, to, reason, .. } in moves.iter().take(SHOWN_MAX) {
        let why = reason.map_or_else(|| "in progress".into(), |reason| reason.to_string());
        text += &format!(
            "  {}  {} -> {}  {why}\n",
            printable(&partition.name()),
            list(&partition.replicas),
            list(to)
        );
    }
    if moves.len() > SHOWN_MAX {
        text += &format!("  and {} more; `--json` lists all\n", moves.len() - SHOWN_MAX);
    }
    text
}
