//! The commands `highwater cluster`, `highwater members` and `highwater dev cluster`. The first two use the admin HTTP
//! port of a running node.
//!
//! The commands run on the main thread of a process without shards.

pub(super) mod args;
mod balance;
mod dev;
mod lag;
mod members;
mod rotate;
mod status;
#[cfg(test)]
mod tests;
mod upgrade;
mod wait;

use std::io::Write;

use highwater_shards::ids::NodeId;
use serde_json::{Value, json};

use crate::cli::admin::{Admin, Client, LOOK_AGAIN, change, report};
use crate::cli::output::{count, pretty, print, printable, refused};
use crate::cli::progress::step;
use crate::cli::{AdminArgs, ClusterCommand, RemoveArgs, damage, set_aside};
use crate::error::Failure;
use crate::runtime::damage::Finding;
use status::Status;

impl ClusterCommand {
    /// Runs the command against the node given in its arguments, and prints to `out` (standard output).
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        self.run_with(&mut Client::new(self.admin())?, out)
    }

    fn run_with(&self, node: &mut dyn Admin, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Status(args) => status(node, args, out),
            Self::Drain(args) => args.run(out),
            Self::Undrain(args) => args.run(out),
            Self::Rebalance(args) => args.run(out),
            Self::Upgrade(args) => args.run(out),
            Self::Wait(admin) => wait::run(admin, out),
            Self::RotateSecret(args) => args.run(out),
            Self::Lag(admin) => lag::run(admin, out),
            Self::Disk(admin) => crate::cli::top::disk(admin, out),
            Self::Join(args) => {
                let done = change(node, "/cluster/join", &json!({ "through": args.through }))?;
                report(out, &args.admin, &done)
            }
            Self::Remove(args) => remove(node, args, out),
            Self::Replace(args) => {
                warn_if_needed(node, args.node);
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

fn status(node: &mut dyn Admin, args: &AdminArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let (mut value, status) = look(node)?;
    let mut text = status.render();
    // The status needs no login, and must show while the cluster is in trouble.
    if let Ok(Some(survey)) = damage::look_if_known(node) {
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

/// Describes records that node `id` has set aside, or a damaged replica whose repair may need its files.
fn needs_files_of(node: &mut dyn Admin, id: u32) -> Option<String> {
    let survey = damage::look_if_known(node).ok()??;
    if let Some(folder) = survey.set_aside.iter().flat_map(|all| &all.folders).find(|it| it.node.0 == id) {
        return Some(printable(&folder.summary()));
    }
    let needs = |it: &&Finding| it.node.0 != id && it.is_damaged() && it.replicas.contains(&NodeId(id));
    let summary = survey.replicas.iter().find(needs)?.summary();
    Some(printable(&format!("{summary}, and node {id} may have the only good copy")))
}

fn warn_if_needed(node: &mut dyn Admin, id: u32) {
    if let Some(why) = needs_files_of(node, id) {
        step(&format!("warning: {why}: keep its data directory"));
    }
}

fn look(node: &mut dyn Admin) -> Result<(Value, Status), Failure> {
    let answer = node.get("/cluster")?;
    Ok((answer.read()?, answer.read()?))
}

/// Removes a node from the cluster, and waits until it is gone. The request is repeated meanwhile, because a new
/// metadata leader would not know of an unfinished removal.
fn remove(node: &mut dyn Admin, args: &RemoveArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let RemoveArgs { node: id, force, admin } = args;
    let id = *id;
    if *force {
        warn_if_needed(node, id);
    } else if let Some(why) = needs_files_of(node, id) {
        return Err(refused(format!(
            "{why}: remove it once `highwater cluster status` shows no damage and nothing set aside"
        )));
    }
    let body = json!({ "node": id, "force": force });
    let mut done = change(node, "/cluster/remove", &body)?;
    while look(node)?.1.is_member(id) {
        if !node.pause(LOOK_AGAIN) {
            let why = format!(
                "node {id} is still in the cluster ({done}); its removal continues, see \
                 `highwater cluster status`"
            );
            return Err(refused(why));
        }
        done = match change(node, "/cluster/remove", &body) {
            Ok(done) => done,
            // The node was removed after its status was read, and before this request.
            Err(_) if !look(node)?.1.is_member(id) => break,
            Err(failure) => return Err(failure),
        };
    }
    report(out, admin, &format!("node {id} is out of the cluster"))
}
