//! Gathers the round trips between the nodes, and the replication streams that carry nothing.

use std::collections::BTreeMap;

use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::AdminPage;
use super::query::PageQuery;
use crate::runtime::cluster::DistanceReport;

/// What one node knows of its links.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NodeLinks {
    pub distances: DistanceReport,
    /// For each follower with a silent stream, for how many seconds it has been so.
    pub silent_seconds: BTreeMap<NodeId, u64>,
}

pub(super) struct ClusterLinks(BTreeMap<NodeId, NodeLinks>);

impl ClusterLinks {
    /// Returns the warning about the longest round trip, since its advice covers the others.
    pub fn too_far(&self) -> Option<&String> {
        let warned = self.0.values().map(|links| &links.distances).filter(|it| it.warning.is_some());
        warned.max_by_key(|it| it.round_trips_us.values().max())?.warning.as_ref()
    }

    /// Describes each leader's silent streams to the nodes that are alive.
    pub fn silent_streams(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|(leader, links)| {
            let silent = links.silent_seconds.iter().filter(|(node, _)| links.distances.round_trips_us.contains_key(node));
            let (followers, seconds): (Vec<NodeId>, Vec<u64>) = silent.unzip();
            let seconds = seconds.into_iter().max()?;
            Some(format!(
                "replication from node {leader} to {} is connected, but has carried nothing for {seconds} s. Check \
                 that packets of the interface's full MTU pass both ways (`ping -M do -s`), and that the follower's \
                 disk works and has room",
                crate::runtime::mismatches::named(&followers)
            ))
        })
    }
}

impl AdminPage {
    /// This node answers even while it is fenced, as it may be because of its links.
    pub(super) async fn links(&self) -> ClusterLinks {
        let image = self.local.image();
        let others = image.nodes.values().filter(|node| !node.fenced && node.id != self.node);
        let queries =
            others.map(|node| node.id).chain([self.node]).map(|node| (node, PageQuery::Links)).collect();
        ClusterLinks(self.ask(queries).await.decode().0)
    }

    /// Returns the answer to `/cluster/links`.
    pub async fn links_json(&self) -> String {
        let links = self.links().await;
        let round_trips = links.0.iter().flat_map(|(from, links)| {
            links
                .distances
                .round_trips_us
                .iter()
                .map(move |(to, us)| json!({"from": from, "to": to, "us": us}))
        });
        let warnings = Vec::from_iter(links.silent_streams().chain(links.too_far().cloned()));
        json!({"round_trips": Vec::from_iter(round_trips), "warnings": warnings}).to_string()
    }
}
