//! Asks nodes where their replicas run, and passes on an operator's requests to move replicas between cores.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::{NodeId, PartitionId, ShardId};
use highwater_shards::reactor::clock;
use highwater_shards::sort;
use serde_json::{Value, json};

use super::query::{PageQuery, RecentHandoff, ReplicaShards, SCHEMA};
use super::{AdminPage, LocalQueryHandler, off_core, topic_name};
use crate::control::ShardLoad;
use crate::net::CallError;
use crate::net::body::open;
use crate::runtime::Command;

/// How long a node may take for moves. It gives up after 20 s, but ends a move that it has begun.
pub(super) const MOVE_TIME_MAX: Duration = Duration::from_secs(40);
const SHOWN_MAX: usize = 20;

pub type HandoffTargets = Vec<(PartitionId, ShardId)>;

impl LocalQueryHandler {
    pub(super) async fn placed(&self) -> ReplicaShards {
        let (image, own @ (_, shards), reservations) = (self.image(), self.own, self.reservations.clone());
        off_core(move || ReplicaShards {
            shards,
            replicas: image.local_shards().collect(),
            plan: ShardLoad::evened(&image, own, &reservations),
        })
        .await
    }

    pub(super) async fn move_replicas(&self, moves: HandoffTargets) -> Vec<Result<(), String>> {
        let one = |(partition, to)| async move {
            let result = self.command(|reply| Command::Move { partition, to, reply }).await;
            result.unwrap_or_else(|| Err("the node is stopping".into()))
        };
        join_all(moves.into_iter().map(one)).await
    }

    pub(super) async fn handoffs(&self) -> Vec<RecentHandoff> {
        let all = self.command(|reply| Command::Handoffs { reply }).await.unwrap_or_default();
        let now = clock::wall_ms();
        let all = all.into_iter();
        all.map(|(at, of)| RecentHandoff {
            ago_ms: now - at,
            partition: of.partition,
            from: of.from,
            to: of.to,
        })
        .collect()
    }
}

impl AdminPage {
    /// Returns the core of every replica, and the core to which `cluster rebalance` would move it.
    pub async fn placement(&self) -> String {
        let image = self.local.image();
        let answers = self.ask_all(&image, PageQuery::Placed).await;
        off_core(move || {
            let (nodes, missing) = answers.decode::<ReplicaShards>();
            let nodes = nodes.into_iter().map(|(node, ReplicaShards { shards, replicas, plan })| {
                let plan = plan.into_iter().collect_tree::<BTreeMap<_, _>>();
                let replicas = replicas.into_iter().map(|(id, core)| {
                    let (topic, planned) = (topic_name(&image, id), plan.get(&id));
                    json!({ "topic": topic, "partition": id.index, "core": core, "planned": planned })
                });
                json!({ "id": node, "cores": shards, "replicas": Value::from_iter(replicas) })
            });
            json!({ "nodes": Value::from_iter(nodes), "missing": missing }).to_string()
        })
        .await
    }

    /// Moves replicas of `node`. Returns for each why it has stayed, if it has.
    pub async fn move_replicas(&self, node: NodeId, moves: HandoffTargets) -> Vec<Option<String>> {
        let count = moves.len();
        let results = match self.ask_one(node, PageQuery::Move(moves)).await {
            Ok(bytes) => open::<Vec<Result<(), String>>>(SCHEMA, &bytes).map_err(|error| error.to_string()),
            Err(CallError::Refused(why)) => {
                Err(format!("node {node} is busy, or of an older release: {why}"))
            }
            Err(_) => Err(format!("node {node} does not answer")),
        };
        results.map_or_else(|why| vec![Some(why); count], |all| all.into_iter().map(Result::err).collect())
    }

    /// Returns the cluster's latest moves between cores, newest first.
    pub async fn handoffs(&self) -> String {
        let image = self.local.image();
        let (nodes, _) = self.ask_all(&image, PageQuery::Handoffs).await.decode::<Vec<RecentHandoff>>();
        let mut all: Vec<_> =
            nodes.iter().flat_map(|(node, all)| all.iter().map(move |one| (node, one))).collect();
        sort::by_key(&mut all, |(_, one)| one.ago_ms);
        let rows = all.into_iter().take(SHOWN_MAX).map(|(node, RecentHandoff { ago_ms, partition, from, to })| {
            let (topic, index) = (topic_name(&image, *partition), partition.index);
            json!({ "node": node, "topic": topic, "partition": index, "from": from, "to": to, "ago_ms": ago_ms })
        });
        json!({ "handoffs": Value::from_iter(rows) }).to_string()
    }
}
