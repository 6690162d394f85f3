//! The routes for damage and its repair. Each answers with a [`DamageSurvey`] of all nodes, taken after the command.
//!
//! | route | body | effect |
//! |---|---|---|
//! | `GET /cluster/damage` | | |
//! | `/logs/verify` | `{"nodes": [1]}` | these nodes check all their segments |
//! | `/partitions/accept-loss` | `[{"topic": "t", "partition": 0, "node": 1}]` | the node, if it is the elected leader, gives up the records that no running replica has |
//!
//! [`DamageSurvey`]: crate::damage::DamageSurvey

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, PartitionIndex};
use serde::Deserialize;

use super::RouteResponse;
use super::operations::{read, respond};
use crate::control::membership::change::MembershipChangeError;
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::page::{AdminPage, RepairCommand};

const VERIFY: &str = "/logs/verify";
pub(super) const BODY_BYTES_MAX: usize = 4 << 20;

type RepairCommands = BTreeMap<NodeId, RepairCommand>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VerifyBody {
    nodes: Vec<NodeId>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LossBody {
    topic: String,
    partition: PartitionIndex,
    node: NodeId,
}

/// Whether [`change`] handles requests for this path.
pub(super) fn is_change(path: &str) -> bool {
    matches!(path, VERIFY | "/partitions/accept-loss")
}

pub(super) async fn look(page: &AdminPage) -> RouteResponse {
    respond(survey(page, |_| Ok(RepairCommands::new())).await)
}

pub(super) async fn change(page: &AdminPage, path: &str, body: &[u8]) -> RouteResponse {
    let commands = if path == VERIFY { checks } else { losses };
    respond(survey(page, |image| commands(image, body)).await)
}

async fn survey(
    page: &AdminPage,
    commands: impl FnOnce(&Image) -> Result<RepairCommands, MembershipChangeError>,
) -> Result<String, MembershipChangeError> {
    let image = page.local.image();
    if image.nodes.is_empty() {
        return Err(MembershipChangeError::not_now("the node is starting, or is in no cluster yet"));
    }
    let commands = commands(&image)?;
    Ok(serde_json::to_string(&page.survey(image, commands).await).expect("its keys are numbers"))
}

fn checks(image: &Image, body: &[u8]) -> Result<RepairCommands, MembershipChangeError> {
    let action = |node| match image.nodes.contains_key(&node) {
        true => Ok((node, RepairCommand::Verify)),
        false => Err(MembershipChangeError::refused(format!("node {node} is not in the cluster"))),
    };
    read::<VerifyBody>(body)?.nodes.into_iter().map(action).collect()
}

fn losses(image: &Image, body: &[u8]) -> Result<RepairCommands, MembershipChangeError> {
    let mut all: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
    for LossBody { topic: name, partition, node } in read::<Vec<_>>(body)? {
        let topic = image.topic(&name).filter(|topic| topic.partition(partition).is_some());
        let topic = topic
            .ok_or_else(|| MembershipChangeError::refused(format!("{name}:{partition} does not exist")))?;
        all.entry(node).or_default().push(topic.partition_id(partition));
    }
    Ok(all.into_iter().map(|(node, partitions)| (node, RepairCommand::AcceptLoss(partitions))).collect_tree())
}
