//! `highwater cluster wait`: waits until all nodes are up and all replicas are in sync and whole.

use std::io::Write;

use super::status::{BrokerRow, ClusterStatus};
use crate::admin::{self, AdminApi as _, report};
use crate::output::{count, printable, refused};
use crate::progress::ProgressLine;
use crate::{AdminArgs, damage, moves, set_aside, topic};
use highwater_admin::damage::{NoReportReason, RepairAdvice};
use highwater_admin::set_aside::SetAsideInventory;
use highwater_base::error::{ExitStatus, Failure};
use highwater_client::BlockingClient;
use highwater_config::HostPort;
use highwater_runtime::mismatches::{Mismatch, MismatchKind};

/// The lowest feature level at which nodes accept operator commands (`/nodes/order`) and serve `/cluster/moving`.
pub(super) const SUPERVISOR_COMMANDS_LEVEL: u16 = 5;

pub(super) fn run(admin: &AdminArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let (status, aside) = wait(admin.timeout_s.into(), || {
        let status: ClusterStatus = admin.get("/cluster")?;
        if let Some(other) =
            status.other_clusters().next().or_else(|| status.refusal.as_deref().map(printable))
        {
            return Err(refused(other));
        }
        let healthy = check_healthy(admin, status, None)?;
        // An older release has no such route.
        let mismatches: Vec<Mismatch> = admin.get("/cluster/mismatches").unwrap_or_default();
        match mismatches.iter().find(|mismatch| mismatch.kind == MismatchKind::LeadsUnserved) {
            Some(unserved) => Err(refused(printable(&unserved.summary()))),
            None => Ok(healthy),
        }
    })?;
    let whole = format!("{} up, and all replicas in sync", count(status.nodes.len(), "node"));
    // Waiting does not help here. The status tells scripts that they may restart a node all the same.
    if let Some(first) = aside.folders.first() {
        let why = format!("{whole}, but {}; {}", printable(&first.summary()), set_aside::advice(first));
        return Err(Failure::new(ExitStatus::Damaged, why));
    }
    report(out, admin, &whole)
}

/// Waits until a node can be restarted. Records that are set aside do not hold that up, because their files stay.
/// Nor does another cluster, because correcting the seeds takes a restart.
pub(super) fn wait_until_healthy(
    admin: &AdminArgs,
    restarted: Option<&BrokerRow>,
    seconds: u64,
) -> Result<ClusterStatus, Failure> {
    Ok(wait(seconds, || check_healthy(admin, admin.get("/cluster")?, restarted))?.0)
}

fn wait<T>(seconds: u64, check: impl Fn() -> Result<T, Failure>) -> Result<T, Failure> {
    let mut progress = ProgressLine::new();
    loop {
        match check() {
            Err(why) if why.status != ExitStatus::Usage && progress.elapsed().as_secs() < seconds => {
                progress.wait(&format!("waiting: {why}"))
            }
            ended => return ended,
        }
    }
}

/// Returns the cluster's status and what is set aside, if all nodes are up and all replicas are in sync and whole.
///
/// `restarted` may hold a node as it was before a restart. The check then also fails until that node's incarnation
/// number has increased.
fn check_healthy(
    admin: &AdminArgs,
    status: ClusterStatus,
    restarted: Option<&BrokerRow>,
) -> Result<(ClusterStatus, SetAsideInventory), Failure> {
    if let Some(why) = &status.forming {
        return Err(refused(format!("in no cluster yet: {}", printable(why))));
    }
    if !status.ready || status.leader.is_none() {
        return Err(refused("the node that was asked is not ready, or knows no metadata leader"));
    }
    if let Some(id) = status.first_down() {
        return Err(refused(format!("node {id} is down")));
    }
    for node in &status.nodes {
        if restarted.is_some_and(|old| old.id == node.id && old.incarnation >= node.incarnation) {
            return Err(refused(format!("node {} has not restarted yet", node.id)));
        }
    }
    let behind = under_replicated(admin, &status)?;
    // Damage comes first, because it can be why replicas are out of sync.
    let aside = check_damage(admin)?;
    match behind {
        0 => check_services(admin).map(|()| (status, aside)),
        _ => Err(refused(format!("a replica is out of sync in {}", count(behind, "partition")))),
    }
}

/// Fails while a replica of a service could not take over yet. A node of an older release does not say.
fn check_services(admin: &AdminArgs) -> Result<(), Failure> {
    let answer = admin::AdminHttpClient::new(admin)?.get("/cluster/services")?;
    if answer.status == 404 {
        return Ok(());
    }
    let all: serde_json::Value = answer.read()?;
    let unready = all["services"].as_array().into_iter().flatten().find_map(|of| of["unready"][0].as_str());
    unready.map_or(Ok(()), |why| Err(refused(printable(why))))
}

/// Fails while a replica is damaged, or is elected and does not lead yet. Returns what is set aside.
fn check_damage(admin: &AdminArgs) -> Result<SetAsideInventory, Failure> {
    let Some(survey) = damage::fetch_if_supported(&mut admin::AdminHttpClient::new(admin)?)? else {
        return Ok(SetAsideInventory::default());
    };
    if let Some(first) = survey.replicas.first() {
        let mut why = first.summary();
        if first.next != RepairAdvice::Wait {
            why += &format!(": {}", damage::advice(first));
        }
        if survey.replicas.len() > 1 {
            why += &format!("; `highwater cluster status` lists {}", count(survey.replicas.len(), "replica"));
        }
        return Err(refused(printable(&why)));
    }
    // A node of an older release knows of no damage, and must not hold up its own upgrade.
    let aside = survey.set_aside.unwrap_or_default();
    match survey.unknown.iter().chain(&aside.unknown).find(|(_, why)| **why != NoReportReason::TooOld) {
        Some((id, why)) => Err(refused(damage::silence(*id, *why))),
        None => Ok(aside),
    }
}

fn under_replicated(admin: &AdminArgs, status: &ClusterStatus) -> Result<usize, Failure> {
    let Some(old) = status.nodes.iter().find(|node| node.feature_level < SUPERVISOR_COMMANDS_LEVEL) else {
        let layout = moves::summary(admin)?;
        // This also finds nodes that are stopping, and removed nodes whose replicas have no new place.
        return match layout.nodes.iter().find(|(_, node)| !node.is_up) {
            Some((id, _)) if !status.is_member(id.0) => {
                Err(refused(format!("node {id} was removed, and its replicas wait for a new node")))
            }
            Some((id, _)) => Err(refused(format!("node {id} is down"))),
            None => Ok(layout.under_replicated),
        };
    };
    // Such a release reports ISRs only on its Kafka port, which has neither TLS nor logins.
    let address = HostPort { host: old.host.clone(), port: old.port }.to_string();
    let mut client = BlockingClient::connect_one_with(&address, admin.timeout(), &Default::default())?;
    let topics = topic::metadata(&mut client, None)?.topics;
    Ok(topics
        .iter()
        .flat_map(|topic| &topic.partitions)
        .filter(|p| p.isr_nodes.len() < p.replica_nodes.len())
        .count())
}
