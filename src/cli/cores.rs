//! Moves replicas between the cores of their nodes, for `partition move --core` and `cluster rebalance`.

use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::AdminArgs;
use super::output::{TextTable, count, printable, refused};
use super::progress::step;
use highwater_base::error::Failure;

/// The moves in one request. A node makes them one after the other.
const BATCH: usize = 4;

#[derive(Deserialize, Default)]
pub(super) struct CoreLayout {
    pub nodes: Vec<NodeCores>,
}

#[derive(Deserialize)]
pub(super) struct NodeCores {
    pub id: NodeId,
    cores: u16,
    pub replicas: Vec<ReplicaCore>,
}

#[derive(Deserialize)]
pub(super) struct ReplicaCore {
    pub topic: String,
    pub partition: u32,
    pub core: u16,
    planned: Option<u16>,
}

#[derive(Serialize)]
pub(super) struct CoreMove {
    pub node: NodeId,
    pub topic: String,
    pub partition: u32,
    pub core: u16,
}

#[derive(Deserialize)]
struct CoreMoveResults {
    errors: Vec<Option<String>>,
}

impl CoreLayout {
    /// Asks the nodes. Those of older releases are left out.
    pub fn of(admin: &AdminArgs) -> Self {
        admin.get("/cluster/cores").unwrap_or_default()
    }

    /// Returns the moves that even out each node's cores.
    pub fn plan(&self) -> Vec<CoreMove> {
        let replicas =
            self.nodes.iter().flat_map(|node| node.replicas.iter().map(|replica| (node.id, replica)));
        let planned = |(node, of): (NodeId, &ReplicaCore)| {
            Some(CoreMove { node, topic: of.topic.clone(), partition: of.partition, core: of.planned? })
        };
        replicas.filter_map(planned).collect()
    }

    /// Renders the plan, if any node has one.
    pub fn render(&self) -> String {
        let mut table = TextTable::text(&["NODE", "CORES", "REPLICAS ON A CORE", "MOVES"]);
        for node in &self.nodes {
            let spread = |core_of: fn(&ReplicaCore) -> u16| {
                let counts =
                    (0..node.cores).map(|core| node.replicas.iter().filter(|of| core_of(of) == core).count());
                format!("{} to {}", counts.clone().min().unwrap_or(0), counts.max().unwrap_or(0))
            };
            let (before, after) = (spread(|of| of.core), spread(|of| of.planned.unwrap_or(of.core)));
            let moves = node.replicas.iter().filter(|of| of.planned.is_some()).count();
            table.row([
                node.id.to_string(),
                node.cores.to_string(),
                format!("{before} -> {after}"),
                moves.to_string(),
            ]);
        }
        if self.plan().is_empty() { String::new() } else { table.render("") }
    }
}

/// Makes the moves, and fails if any replica has stayed.
pub(super) fn carry_out(admin: &AdminArgs, moves: &[CoreMove]) -> Result<(), Failure> {
    let mut stayed = 0;
    for batch in moves.chunk_by(|one, next| one.node == next.node).flat_map(|of_node| of_node.chunks(BATCH)) {
        let list =
            batch.iter().map(|of| json!({ "topic": of.topic, "partition": of.partition, "core": of.core }));
        let body = json!({ "node": batch[0].node, "moves": Vec::from_iter(list) });
        let CoreMoveResults { errors } = admin.post("/partitions/move-core", &body)?;
        for (CoreMove { node, topic, partition, .. }, why) in batch.iter().zip(errors) {
            let Some(why) = why else { continue };
            step(&printable(&format!("{topic}:{partition} stays on its core of node {node}: {why}")));
            stayed += 1;
        }
    }
    match stayed {
        0 => Ok(()),
        _ => Err(refused(format!("{} of {} did not move", count(stayed, "replica"), moves.len()))),
    }
}
