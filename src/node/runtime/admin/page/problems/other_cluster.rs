//! Describes another cluster that this node meets.

use super::{ClusterProblem, Critical};
use crate::control::forming::OtherCluster;

pub fn other_cluster_problem(other: &OtherCluster) -> ClusterProblem {
    ClusterProblem::new(Critical, "There are two clusters", format!("Clients may write to both: {other}."))
        .remedy("On that host, see what the other cluster holds", "highwater cluster status")
}
