//! Sums up what the replicas of services say of themselves, for the page and for `highwater service`.

use std::collections::BTreeMap;

use highwater_services::wire::{ServiceDetails, ServiceReplicaStatus, ServiceStage};
use highwater_shards::ids::NodeId;
use serde::Serialize;

/// One partition's leader, and the status of each replica that has answered.
pub(crate) type ReplicaStatuses =
    (Option<NodeId>, BTreeMap<NodeId, Option<(ServiceReplicaStatus, ServiceDetails)>>);

#[derive(Serialize)]
pub struct ServiceSummary {
    pub name: String,
    pub partitions: usize,
    /// The lowest version among the partitions.
    pub version: Option<u32>,
    /// The worst of each figure among the replicas.
    pub lag: Option<u64>,
    pub snapshot_age_ms: Option<i64>,
    pub apply_ns: Option<u64>,
    pub problems: Vec<String>,
    /// Names the replicas that still build their state.
    pub unready: Vec<String>,
    pub replicas: Vec<ServiceReplicaRow>,
}

#[derive(Serialize)]
pub struct ServiceReplicaRow {
    pub partition: u32,
    pub node: NodeId,
    pub leads: bool,
    /// The records that the most advanced replica has applied, and this one has not.
    pub lag: Option<u64>,
    pub snapshot_age_ms: Option<i64>,
    /// The mean time for a record since the node started.
    pub apply_ns: Option<u64>,
    pub status: Option<ServiceReplicaStatus>,
    pub details: Option<ServiceDetails>,
}

impl ServiceSummary {
    pub fn new(name: &str, partitions: Vec<ReplicaStatuses>, now_ms: i64) -> Self {
        let (count, mut replicas, mut problems) = (partitions.len(), Vec::new(), Vec::new());
        for (partition, (leader, reports)) in (0..).zip(partitions) {
            let furthest = reports.values().flatten().map(|(status, _)| status.applied).max().unwrap_or(0);
            if leader.and_then(|leader| reports.get(&leader)?.as_ref()).is_none() {
                problems.push(format!(
                    "service {name}:{partition} has no leader that answers, or that runs the service"
                ));
            }
            for (node, report) in reports {
                let (status, details) = report.unzip();
                let of = status.as_ref();
                problems.extend(
                    of.and_then(|of| of.problem.clone()).filter(|problem| !problems.contains(problem)),
                );
                replicas.push(ServiceReplicaRow {
                    partition,
                    node,
                    leads: leader == Some(node),
                    lag: of.map(|of| furthest - of.applied),
                    snapshot_age_ms: of
                        .and_then(|of| of.snapshot)
                        .map(|saved| now_ms.saturating_sub(saved.time_ms).max(0)),
                    apply_ns: of.and_then(|of| of.apply_ns.checked_div(of.records)),
                    status,
                    details,
                });
            }
        }
        let running = replicas
            .iter()
            .filter_map(|of| of.status.as_ref())
            .filter(|of| of.stage == ServiceStage::Running);
        let is_unready = |of: &&ServiceReplicaRow| {
            of.status
                .as_ref()
                .is_some_and(|of| matches!(of.stage, ServiceStage::Loading | ServiceStage::Replaying))
        };
        let words = |of: &ServiceReplicaRow| {
            format!("node {} still builds the state of service {name}:{}", of.node, of.partition)
        };
        Self {
            name: name.to_owned(),
            partitions: count,
            version: running.map(|of| of.version).filter(|version| *version > 0).min(),
            lag: replicas.iter().filter_map(|of| of.lag).max(),
            snapshot_age_ms: replicas.iter().filter_map(|of| of.snapshot_age_ms).max(),
            apply_ns: replicas.iter().filter_map(|of| of.apply_ns).max(),
            problems,
            unready: replicas.iter().filter(is_unready).map(words).collect(),
            replicas,
        }
    }
}
