//! Describes nodes that have fallen back to epoll.

use std::collections::BTreeMap;

use highwater_shards::ids::NodeId;

use super::{ClusterProblem, Notice};
use crate::runtime::io_backend::{EPOLL_COST, IoStatus};

/// The nodes of a cluster mostly share their reason, so one notice stands for all.
pub fn fallback_problem(nodes: &BTreeMap<NodeId, IoStatus>) -> Option<ClusterProblem> {
    let mut fallen = nodes.iter().filter_map(|(node, io)| Some((node, io.fallback.as_ref()?)));
    let (first, why) = fallen.next()?;
    let title = match fallen.count() {
        0 => format!("Node {first} runs without io_uring"),
        others => format!("{} nodes run without io_uring", others + 1),
    };
    let detail = format!(
        "Node {first} has fallen back to epoll: {why}. {EPOLL_COST}. Setting cores.io to epoll removes this notice."
    );
    Some(
        ClusterProblem::new(Notice, title, detail)
            .remedy("On its host, see what denies it", "highwater tune check"),
    )
}
