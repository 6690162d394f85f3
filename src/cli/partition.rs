//! `highwater partition`: lists partitions, moves their replicas, cancels moves, and elects preferred leaders. All
//! requests go to the admin port.

use std::collections::BTreeMap;
use std::io::Write;

use clap::{Args, Subcommand};
use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::NodeId;
use serde_json::{Value, json};

use super::AdminArgs;
use super::cores::{self, CoreLayout};
use super::damage::accept;
use super::moves::{self, MoveLimitArgs, PartitionMove, layout, noting_level};
use super::output::{TextTable, count, list, or_dash, printable, refused, show};
use super::planning::LayoutPlan;
use super::progress::step;
use super::values::{TopicOrPartition, target};
use highwater_admin::layout::PartitionLayout;
use highwater_base::error::Failure;
use highwater_control::balancing::Goal;

pub(super) const HELP: &str = "\
Examples:
  highwater partition list --unhealthy
  highwater partition move orders:3 --to 4,1,2
  highwater partition move orders:3 --core 2
  highwater partition move orders --replicas 3
  highwater partition unpin orders
  highwater partition cancel orders:3
  highwater partition elect orders

A partition stays available while it moves: the old replicas leave once the new ones are in sync. `move --to` and `cancel` pin
it, so that the balancer leaves it where it is.
";

/// The subcommands of `highwater partition`.
#[derive(Debug, Subcommand)]
pub enum PartitionCommand {
    /// Show where partitions are, and which are offline, under-replicated or moving
    List(ListArgs),
    /// Move partitions to other nodes or cores, or change their number of replicas, and wait until that is done
    Move(MoveArgs),
    /// Cancel moves in progress; the partitions keep their old replicas
    Cancel(PartitionSelection),
    /// Make each partition's preferred (first) replica its leader
    Elect(ElectArgs),
    /// Give up damaged records that no replica has, so that their partition is served again
    #[command(after_help = accept::HELP)]
    AcceptLoss(accept::AcceptLossArgs),
    /// Keep partitions on their nodes: the balancer and `cluster rebalance` leave them alone
    Pin(PartitionSelection),
    /// Let the balancer move partitions again
    Unpin(PartitionSelection),
}

/// The partitions that a command changes.
#[derive(Debug, Args)]
pub struct PartitionSelection {
    /// Topics, or single partitions of them
    #[arg(required = true, value_name = "TOPIC[:PARTITION]", value_parser = target)]
    targets: Vec<TopicOrPartition>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The arguments of `highwater partition list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Topics, or single partitions of them [default: all]
    #[arg(value_name = "TOPIC[:PARTITION]", value_parser = target)]
    targets: Vec<TopicOrPartition>,
    /// List only partitions with a replica on this node
    #[arg(long)]
    node: Option<u32>,
    /// List only partitions that are offline, under-replicated or moving
    #[arg(long)]
    unhealthy: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The arguments of `highwater partition move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// The complete list of replica nodes after the move, with the leader first
    #[arg(long, required_unless_present_any = ["core", "replicas"], value_name = "NODE,...", value_delimiter = ',')]
    to: Vec<u32>,
    /// Change the number of replicas instead, and let the planner choose the nodes
    #[arg(long, value_name = "N", conflicts_with_all = ["to", "core", "node"], value_parser = clap::value_parser!(u16).range(1..=32))]
    replicas: Option<u16>,
    /// Move the replicas to this core of their nodes instead, counted from 0 among the shards
    #[arg(long, conflicts_with_all = ["to", "fewer_replicas", "no_wait"])]
    core: Option<u16>,
    /// Move only the replicas on this node to the core
    #[arg(long, requires = "core", conflicts_with = "to")]
    node: Option<u32>,
    /// Allow fewer replicas than the partitions have now; the other copies are deleted
    #[arg(long)]
    fewer_replicas: bool,
    /// Start all moves and return at once
    #[arg(long, conflicts_with = "parallel")]
    no_wait: bool,
    #[command(flatten)]
    pace: MoveLimitArgs,
    #[command(flatten)]
    chosen: PartitionSelection,
}

/// The arguments of `highwater partition elect`.
#[derive(Debug, Args)]
pub struct ElectArgs {
    /// Allow any running replica to lead an offline partition. Records that the new leader lacks are lost
    #[arg(long)]
    unclean: bool,
    #[command(flatten)]
    chosen: PartitionSelection,
}

impl PartitionCommand {
    /// Runs the command against the node given in its arguments, and prints to `out` (standard output).
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let (targets, admin) = match self {
            Self::List(ListArgs { targets, admin, .. })
            | Self::Move(MoveArgs { chosen: PartitionSelection { targets, admin }, .. })
            | Self::Elect(ElectArgs { chosen: PartitionSelection { targets, admin }, .. })
            | Self::Pin(PartitionSelection { targets, admin })
            | Self::Unpin(PartitionSelection { targets, admin })
            | Self::Cancel(PartitionSelection { targets, admin }) => (targets, admin),
            Self::AcceptLoss(args) => {
                args.target()?.map(|target| find(&args.admin, &[target])).transpose()?;
                return args.run(out);
            }
        };
        let mut partitions = find(admin, targets)?;
        match self {
            Self::List(args) => {
                if admin.get::<Value>("/cluster")?["leader"].is_null() {
                    step(
                        "warning: the metadata has no leader, so this list is out of date; see `highwater members`",
                    );
                }
                partitions.retain(|p| args.node.is_none_or(|node| p.replicas.contains(&NodeId(node))));
                partitions.retain(|p| !args.unhealthy || trouble(p).is_some());
                return render(&partitions, admin, out);
            }
            Self::AcceptLoss(_) => unreachable!("it has returned above"),
            Self::Move(args) => args.run(&partitions)?,
            Self::Cancel(_) => {
                partitions.retain(PartitionLayout::is_moving);
                step(&format!("cancelling {}", count(partitions.len(), "move")));
                moves::post(admin, "reassign", partitions.iter().map(|p| (p, None)))?;
            }
            Self::Pin(_) => {
                noting_level(admin, || moves::post(admin, "pin", partitions.iter().map(|p| (p, None))))?
            }
            Self::Unpin(_) => moves::post(admin, "unpin", partitions.iter().map(|p| (p, None)))?,
            Self::Elect(args) => {
                let route = if args.unclean { "elect-unclean" } else { "elect" };
                moves::post(admin, route, partitions.iter().map(|p| (p, None)))?;
                moves::wait_for_leaders(admin, partitions.iter());
            }
        }
        render(&find(admin, targets)?, admin, out)
    }
}

impl MoveArgs {
    fn to_core(&self, partitions: &[PartitionLayout], core: u16) -> Result<(), Failure> {
        let mut moves = Vec::new();
        for p in partitions {
            let nodes = self.node.map_or_else(|| p.replicas.clone(), |node| vec![NodeId(node)]);
            let one = |node| cores::CoreMove { node, topic: p.topic.clone(), partition: p.partition, core };
            moves.extend(nodes.into_iter().map(one));
        }
        moves.sort_by_key(|one| one.node);
        step(&format!("moving {} to core {core}", count(moves.len(), "replica")));
        cores::carry_out(&self.chosen.admin, &moves)
    }

    fn run(&self, partitions: &[PartitionLayout]) -> Result<(), Failure> {
        if let Some(core) = self.core {
            return self.to_core(partitions, core);
        }
        let admin = &self.chosen.admin;
        let to: Vec<NodeId> = self.to.iter().copied().map(NodeId).collect();
        let replicas = self.replicas.map_or(to.len(), usize::from);
        let before = |p: &PartitionLayout| p.replicas.len() - p.adding.len();
        if let Some(p) = partitions.iter().find(|p| !self.fewer_replicas && replicas < before(p)) {
            return Err(refused(format!(
                "{} has {} replicas: ask for as many, or delete copies with --fewer-replicas",
                p.name(),
                before(p)
            )));
        }
        if self.replicas.is_some() {
            let partitions = &partitions.iter().map(PartitionLayout::id).collect_tree();
            let planned = LayoutPlan::new(admin, Goal::Resize { partitions, replicas })?.complete()?;
            return self.carry_out(&planned.moves(|p| partitions.contains(&p.id())));
        }
        let is_new = |id| to.contains(id) && partitions.iter().any(|p| !p.replicas.contains(id));
        let nodes = moves::summary(admin)?.nodes;
        if let Some((id, _)) = nodes.iter().find(|(id, node)| !node.is_up && is_new(id)) {
            return Err(refused(format!("node {id} is down: start it, or choose another node")));
        }
        step(&format!("moving {} to nodes {}", count(partitions.len(), "partition"), list(&to)));
        if let Some(p) = partitions.iter().find(|p| p.target().len() != to.len()) {
            step(&format!("this changes the number of replicas from {} to {}", p.target().len(), to.len()));
        }
        let one = |partition| PartitionMove { partition, to: to.clone(), reason: None, has_begun: false };
        self.carry_out(&Vec::from_iter(partitions.iter().map(one)))
    }

    fn carry_out(&self, all: &[PartitionMove<'_>]) -> Result<(), Failure> {
        let admin = &self.chosen.admin;
        match self.no_wait {
            true => moves::start(admin, all, moves::summary(admin)?.has_pins),
            false => self.pace.carry_out(admin, all),
        }
    }
}

/// Returns the partitions of the targets, or all partitions if there are no targets.
fn find(admin: &AdminArgs, targets: &[TopicOrPartition]) -> Result<Vec<PartitionLayout>, Failure> {
    let names = |target: &TopicOrPartition, p: &PartitionLayout| {
        target.topic == p.topic && target.partition.is_none_or(|index| index.cast_unsigned() == p.partition)
    };
    let mut partitions = layout(admin)?.partitions;
    partitions.retain(|p| targets.is_empty() || targets.iter().any(|target| names(target, p)));
    match targets.iter().find(|target| !partitions.iter().any(|p| names(target, p))) {
        Some(missing) => {
            Err(refused(format!("{missing} does not exist; `highwater partition list` shows all")))
        }
        None => Ok(partitions),
    }
}

fn trouble(partition: &PartitionLayout) -> Option<String> {
    match partition {
        p if p.leader.is_none() => Some("offline".into()),
        p if p.is_moving() => Some(format!("moving to {}", list(&p.target()))),
        p => (p.in_sync.len() < p.replicas.len()).then(|| "under-replicated".into()),
    }
}

fn render(partitions: &[PartitionLayout], admin: &AdminArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let mut table = TextTable::text(&["PARTITION", "LEADER", "REPLICAS", "IN SYNC", "STATE", "CORES"]);
    let (mut values, placement) = (Vec::new(), CoreLayout::of(admin));
    let replicas =
        placement.nodes.iter().flat_map(|node| node.replicas.iter().map(|replica| (node.id, replica)));
    let placed: BTreeMap<_, _> =
        replicas.map(|(node, of)| ((node, &of.topic, of.partition), of.core)).collect_tree();
    for p in partitions {
        let cores: Vec<_> =
            p.replicas.iter().map(|&node| placed.get(&(node, &p.topic, p.partition))).collect();
        let leader = p.leader.map_or_else(|| "none".into(), |leader| leader.to_string());
        table.row([
            printable(&p.name()),
            leader,
            list(&p.replicas),
            list(&p.in_sync),
            trouble(p).unwrap_or_else(|| "ok".into()) + if p.is_pinned { ", pinned" } else { "" },
            list(&cores.iter().map(|core| or_dash(*core)).collect::<Vec<_>>()),
        ]);
        values.push(json!({
            "topic": p.topic, "partition": p.partition, "leader": p.leader, "replicas": p.replicas,
            "in_sync": p.in_sync, "adding": p.adding, "removing": p.removing, "cores": cores,
            "pinned": p.is_pinned,
        }));
    }
    let text = if partitions.is_empty() { "no such partitions".into() } else { table.render("") };
    show(out, admin.json, &text, &values.into())
}
