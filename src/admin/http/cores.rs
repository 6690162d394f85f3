//! The routes for the cores on which replicas run.
//!
//! | route | body | answer |
//! |---|---|---|
//! | `GET /cluster/cores` | | each node's replicas with their `core`, and the `planned` one that would even them out |
//! | `/partitions/move-core` | `{"node": 1, "moves": [{"topic": "t", "partition": 0, "core": 2}]}` | `{"errors": [null]}`, once each has moved or is given up |

use highwater_shards::ids::{NodeId, PartitionIndex, ShardId};
use serde::Deserialize;
use serde_json::json;

use super::operations::read;
use crate::control::membership::change::MembershipChangeError;
use crate::page::AdminPage;

pub(super) const MOVE: &str = "/partitions/move-core";
pub(super) const BODY_BYTES_MAX: usize = 64 << 10;
const MOVES_MAX: usize = 64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CoreMovesBody {
    node: NodeId,
    moves: Vec<CoreMoveEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CoreMoveEntry {
    topic: String,
    partition: PartitionIndex,
    core: ShardId,
}

pub(super) async fn carry_out(page: &AdminPage, body: &[u8]) -> Result<String, MembershipChangeError> {
    let (CoreMovesBody { node, moves }, image) = (read(body)?, page.local.image());
    if !image.nodes.contains_key(&node) {
        return Err(MembershipChangeError::refused(format!("node {node} is not in the cluster")));
    }
    if moves.len() > MOVES_MAX {
        return Err(MembershipChangeError::refused(format!("a request may have {MOVES_MAX} moves")));
    }
    let find = |CoreMoveEntry { topic: name, partition, core }| {
        let topic = image.topic(&name).filter(|topic| topic.partition(partition).is_some());
        let topic = topic
            .ok_or_else(|| MembershipChangeError::refused(format!("{name}:{partition} does not exist")))?;
        Ok((topic.partition_id(partition), core))
    };
    let moves = moves.into_iter().map(find).collect::<Result<_, MembershipChangeError>>()?;
    Ok(json!({ "errors": page.move_replicas(node, moves).await }).to_string())
}
