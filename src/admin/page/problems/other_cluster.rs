//! Describes the other clusters and the copies of members that this node meets.

use super::{ClusterProblem, Critical};
use crate::control::forming::OtherCluster;
use crate::runtime::cluster::IdentityReport;

pub fn identity_problems(report: &IdentityReport) -> impl Iterator<Item = ClusterProblem> {
    let copy = |copy| {
        ClusterProblem::new(Critical, "A node runs twice", format!("A data directory was copied: {copy}."))
    };
    report.other_clusters.iter().map(other_cluster_problem).chain(report.copies.iter().map(copy))
}

fn other_cluster_problem(other: &OtherCluster) -> ClusterProblem {
    ClusterProblem::new(Critical, "There are two clusters", format!("Clients may write to both: {other}."))
        .remedy("On that host, see what the other cluster holds", "highwater cluster status")
}
