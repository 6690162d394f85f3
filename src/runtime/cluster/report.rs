//! What the status says about copies, drills and other clusters. This code runs on the control core.

use highwater_shards::time::Instant;

use super::{ClusterDriver, ClusterPhase};
use crate::control::forming::OtherCluster;

/// From so many nodes on, a cluster outlives the loss of its only seed's disk.
const NODES_FOR_SEEDS: usize = 3;

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct IdentityReport {
    pub other_clusters: Vec<OtherCluster>,
    /// Why this node takes no records.
    pub refusal: Option<String>,
    pub copies: Vec<String>,
    pub warnings: Vec<&'static str>,
}

impl ClusterDriver {
    pub fn refusal(&self) -> Option<String> {
        self.why_copy().or_else(|| self.why_mistaken())
    }

    pub fn identity_report(&self, now: Instant) -> IdentityReport {
        let ClusterPhase::Running(running) = &self.state else { return IdentityReport::default() };
        let has_one_seed = self.seeds.len() == 1 && running.raft.status().members.len() >= NODES_FOR_SEEDS;
        let one_seed = has_one_seed.then_some(
            "`cluster.seeds` names a single node, which could found a second cluster if it lost its disk: name three \
             nodes there, on every node",
        );
        let drill = self
            .drill
            .as_ref()
            .map(|_| "this cluster is a drill: it writes to no bucket, and its mirrors are paused");
        let meeting = running.related_clusters.list(now).first().map(|_| crate::drill::MEETING);
        IdentityReport {
            other_clusters: running.other_clusters.list(now),
            refusal: self.refusal(),
            copies: self.copies(),
            warnings: one_seed.into_iter().chain(drill).chain(meeting).collect(),
        }
    }
}
