//! The commands `highwater cluster`, `highwater members` and `highwater dev cluster`. The first two use the admin HTTP
//! port of a running node.
//!
//! The commands run on the main thread of a process without shards.

pub(super) mod args;
mod balance;
mod balancer;
mod dev;
mod lag;
mod members;
mod remove;
mod rotate;
mod status;
#[cfg(test)]
mod tests;
mod upgrade;
mod wait;

use std::io::Write;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::admin::{AdminApi, AdminHttpClient, change, report};
use crate::output::{count, pretty, print, printable};
use crate::{AdminArgs, ClusterCommand, damage, set_aside};
use highwater_base::error::Failure;
use highwater_runtime::mismatches::Mismatch;
use status::{ClusterLinks, ClusterSpace, ClusterStatus, Hosts};

impl ClusterCommand {
    /// Runs the command against the node given in its arguments, and prints to `out` (standard output).
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        self.run_with(&mut AdminHttpClient::new(self.admin())?, out)
    }

    fn run_with(&self, node: &mut dyn AdminApi, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Status(args) => status(node, args, out),
            Self::Drain(args) => args.run(out),
            Self::Undrain(args) => args.run(out),
            Self::Rebalance(args) => args.run(out),
            Self::Balance(args) => args.run(out),
            Self::Upgrade(args) => args.run(out),
            Self::Wait(admin) => wait::run(admin, out),
            Self::RotateSecret(args) => args.run(out),
            Self::Lag(admin) => lag::run(admin, out),
            Self::Disk(admin) => crate::top::disk(admin, out),
            Self::Join(args) => {
                let done = change(node, "/cluster/join", &json!({ "through": args.through }))?;
                report(out, &args.admin, &done)
            }
            Self::Keep(admin) => report(out, admin, &change(node, "/cluster/keep", &json!({}))?),
            Self::Remove(args) => remove::run(node, args, out),
            Self::Replace(args) => {
                remove::warn_if_needed(node, args.node);
                let done = change(node, "/cluster/replace", &json!({ "node": args.node }))?;
                report(out, &args.admin, &done)
            }
            Self::TransferLeader(args) => {
                let body = args.to.map_or_else(|| json!({}), |to| json!({ "to": to }));
                let done = change(node, "/cluster/transfer-leader", &body)?;
                report(out, &args.admin, &done)
            }
        }
    }
}

fn status(node: &mut dyn AdminApi, args: &AdminArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let (mut value, status) = fetch_status(node)?;
    let mut text = status.render();
    if let Some(links) = get_if_available::<ClusterLinks>(node, "/cluster/links") {
        text += &links.render();
        value["links"] = json!(links);
    }
    // The status needs no login, and must show while the cluster is in trouble.
    if status.leader.is_some() && status.nodes.len() > 1 {
        if let Some(outages) = get_if_available::<Vec<_>>(node, "/cluster/outages") {
            let hosts: Option<Hosts> = get_if_available(node, "/cluster/hosts");
            text += &status.render_outages(&outages, hosts.as_ref().map_or(&[], |hosts| &hosts.critical));
            value["outages"] = json!(outages);
            value["hosts"] = json!(hosts);
        }
        if let Some(balance) = get_if_available(node, "/cluster/balance") {
            text += &balancer::render(&balance);
            value["balance"] = json!(balance);
        }
    }
    if let Some(mismatches) = get_if_available::<Vec<Mismatch>>(node, "/cluster/mismatches") {
        text.extend(mismatches.iter().map(|mismatch| printable(&mismatch.summary()) + "\n"));
        value["mismatches"] = json!(mismatches);
    }
    if let Some(space) = get_if_available::<ClusterSpace>(node, "/cluster/space") {
        text += &space.render();
        value["space"] = json!(space);
    }
    if let Ok(Some(survey)) = damage::fetch_if_supported(node) {
        if !survey.replicas.is_empty() {
            text += &format!("\n{}", damage::render(&survey.replicas));
        }
        if survey.unlisted > 0 {
            text += &format!("and {}\n", count(survey.unlisted, "more damaged replica"));
        }
        text.extend(survey.set_aside.as_ref().map(set_aside::render));
        value["damage"] = json!(survey);
    }
    print(out, &if args.json { pretty(&value) } else { text })
}

fn fetch_status(node: &mut dyn AdminApi) -> Result<(Value, ClusterStatus), Failure> {
    let answer = node.get("/cluster")?;
    Ok((answer.read()?, answer.read()?))
}

/// Reads a route that an older release lacks, or that needs a login.
fn get_if_available<T: DeserializeOwned>(node: &mut dyn AdminApi, path: &str) -> Option<T> {
    node.get(path).ok()?.read().ok()
}
