//! Describes a bucket that fails or falls behind.

use std::collections::BTreeMap;

use highwater_shards::ids::NodeId;

use super::{ClusterProblem, Critical, READ_LOG, Warning};
use crate::runtime::bucket::Status;

/// A disk that fills sooner than this is critical.
const CRITICAL_SECONDS: u64 = 6 * 3600;

fn about(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} seconds"),
        120..7200 => format!("{} minutes", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Nodes share their bucket, so only the one whose disk fills first is described.
pub fn bucket_problem(nodes: &BTreeMap<NodeId, Status>) -> Option<ClusterProblem> {
    let troubled = || nodes.iter().filter(|(_, status)| status.problem.is_some() || status.is_behind);
    let (node, worst) = troubled().min_by_key(|(_, status)| status.full_in_seconds.unwrap_or(u64::MAX))?;
    let (title, mut detail) =
        match troubled().find_map(|(node, status)| Some((node, status.problem.as_ref()?))) {
            Some((node, problem)) => ("The bucket has a problem", format!("Node {node}: {problem}.")),
            None => (
                "Uploads to the bucket are behind",
                format!("Records have waited for {}.", about(worst.lag_seconds)),
            ),
        };
    detail += &format!(" Node {node} keeps {} MiB that are not uploaded.", worst.backlog_bytes >> 20);
    if let Some(seconds) = worst.full_in_seconds {
        detail += &format!(
            " At this rate its disk is full in about {}, and then refuses producers.",
            about(seconds)
        );
    }
    let has_holes = nodes.values().any(|status| status.holes > 0);
    let severity = if has_holes || worst.full_in_seconds.is_some_and(|seconds| seconds < CRITICAL_SECONDS) {
        Critical
    } else {
        Warning
    };
    Some(ClusterProblem::new(severity, title, detail).remedy("Read that node's log", READ_LOG))
}
