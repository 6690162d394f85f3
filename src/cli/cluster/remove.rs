//! `highwater cluster remove`: takes a node's replicas, leaderships and vote away, and then the node.

use std::io::Write;

use highwater_shards::ids::NodeId;
use serde_json::json;

use super::balance::{drain, evacuate};
use super::{fetch_status, get_if_available};
use crate::admin::{AdminApi, AdminHttpClient, POLL_INTERVAL, change, report};
use crate::moves::MoveLimitArgs;
use crate::output::{printable, refused};
use crate::planning::LayoutPlan;
use crate::progress::step;
use crate::{RemoveArgs, damage};
use highwater_admin::damage::DamageFinding;
use highwater_admin::layout::{ClusterLayout, PartitionLayout};
use highwater_base::error::{ExitStatus, Failure};
use highwater_control::balancing::{Blocker, Goal};
use highwater_control::membership::only_holder;
use highwater_metadata::slots::is_internal;

pub(super) fn run(node: &mut dyn AdminApi, args: &RemoveArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let (admin, id) = (&args.admin, NodeId(args.node));
    if args.force {
        check_half_copied(node, id)?;
        warn_if_needed(node, id.0);
        return report(out, admin, &remove_and_wait(node, args)?);
    }
    let advice = "remove it once `highwater cluster status` shows no damage and nothing set aside";
    let mut obstacles = Vec::from_iter(needs_files_of(node, id.0).map(|why| format!("{why}: {advice}")));
    let (mut has_replicas, mut is_asked) = (false, false);
    if let Some(layout) = get_if_available::<ClusterLayout>(node, "/cluster/moving") {
        let status = fetch_status(node)?.1;
        obstacles.extend(status.needs_vote_of(id.0));
        has_replicas = layout.nodes.get(&id).is_some_and(|node| node.replicas > 0);
        is_asked = status.node == Some(id.0);
    }
    // Internal topics get their replicas back by themselves when the cluster grows.
    let goal = Goal::Evacuate { node: id, may_shrink: &|topic| args.fewer_replicas || is_internal(topic) };
    let mut hint = "";
    if has_replicas {
        let planned = LayoutPlan::new(admin, goal)?;
        obstacles.extend(planned.obstacles);
        if !args.fewer_replicas && planned.plan.blocked.iter().any(|(_, why)| *why == Blocker::TooFewNodes) {
            hint = "\nWith --fewer-replicas, partitions that have a replica on every node lose one instead";
        }
    }
    if !obstacles.is_empty() {
        let lines =
            String::from_iter(obstacles.iter().map(|obstacle| format!("\n- {}", printable(obstacle))));
        return Err(refused(format!("node {id} cannot be removed, and nothing was changed:{lines}{hint}")));
    }
    let done = if has_replicas {
        drain(admin, id)?;
        evacuate(admin, id, goal, &MoveLimitArgs::USUAL)?;
        // The timeout begins anew after the moves.
        remove_and_wait(&mut AdminHttpClient::new(admin)?, args)
    } else {
        remove_and_wait(node, args)
    };
    match done {
        Err(failure) if is_asked && failure.status == ExitStatus::Unreachable => {
            let check = "`highwater cluster status` on another node shows whether it is out";
            report(
                out,
                admin,
                &format!("node {id} no longer answers, as is expected of a removed node; {check}"),
            )
        }
        done => report(out, admin, &done?),
    }
}

/// Fails if the dead node `id` has a partition whose other replicas are still being copied. A controller of an older
/// release takes those for copies.
fn check_half_copied(node: &mut dyn AdminApi, id: NodeId) -> Result<(), Failure> {
    let Some(layout) = get_if_available::<ClusterLayout>(node, "/cluster/moving") else { return Ok(()) };
    let is_only_here = |partition: &&PartitionLayout| {
        let original = partition.replicas.iter().filter(|replica| !partition.adding.contains(replica));
        partition.leader.is_none() && original.eq([&id])
    };
    let mut needed = layout.partitions.iter().filter(is_only_here);
    match needed.next() {
        Some(first) => Err(refused(printable(&only_holder(id, &first.name(), needed.count())))),
        None => Ok(()),
    }
}

/// Removes a node from the cluster, and waits until it is gone. The request is repeated meanwhile, because a new
/// metadata leader would not know of an unfinished removal.
fn remove_and_wait(
    node: &mut dyn AdminApi,
    &RemoveArgs { node: id, force, .. }: &RemoveArgs,
) -> Result<String, Failure> {
    let body = json!({ "node": id, "force": force });
    let mut done = change(node, "/cluster/remove", &body)?;
    while fetch_status(node)?.1.is_member(id) {
        if !node.pause(POLL_INTERVAL) {
            let why = format!(
                "node {id} is still in the cluster ({done}); its removal continues, see \
                 `highwater cluster status`"
            );
            return Err(refused(why));
        }
        done = match change(node, "/cluster/remove", &body) {
            Ok(done) => done,
            // The node was removed after its status was read, and before this request.
            Err(_) if !fetch_status(node)?.1.is_member(id) => break,
            Err(failure) => return Err(failure),
        };
    }
    Ok(format!("node {id} is out of the cluster"))
}

/// Describes records that node `id` has set aside, or a damaged replica whose repair may need its files.
fn needs_files_of(node: &mut dyn AdminApi, id: u32) -> Option<String> {
    let survey = damage::fetch_if_supported(node).ok()??;
    if let Some(folder) = survey.set_aside.iter().flat_map(|all| &all.folders).find(|it| it.node.0 == id) {
        return Some(printable(&folder.summary()));
    }
    let needs = |it: &&DamageFinding| it.node.0 != id && it.is_damaged() && it.replicas.contains(&NodeId(id));
    let summary = survey.replicas.iter().find(needs)?.summary();
    Some(printable(&format!("{summary}, and node {id} may have the only good copy")))
}

pub(super) fn warn_if_needed(node: &mut dyn AdminApi, id: u32) {
    if let Some(why) = needs_files_of(node, id) {
        step(&format!("warning: {why}: keep its data directory"));
    }
}
