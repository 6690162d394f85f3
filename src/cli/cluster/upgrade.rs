//! `highwater cluster upgrade`: a rolling restart, in which a node restarts only while all replicas are in sync and whole.

use std::io::Write;
use std::process::Command;

use clap::Args;
use highwater_shards::ids::NodeId;
use serde_json::json;

use super::status::ClusterStatus;
use super::wait::{SUPERVISOR_COMMANDS_LEVEL, wait_until_healthy};
use crate::output::{count, refused, show};
use crate::progress::step;
use crate::supervisor_command::SupervisorCommand;
use crate::{AdminArgs, moves};
use highwater_base::error::{ExitStatus, Failure};

/// The arguments of `highwater cluster upgrade`.
#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Restart only these nodes [default: all]
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    node: Vec<u32>,
    /// A shell command that restarts the node $NODE on $HOST, such as 'ssh $HOST systemctl restart highwater' [default:
    /// each node restarts itself from the installed binary]
    #[arg(long, value_name = "COMMAND")]
    with: Option<String>,
    /// Seconds that each node may take to come back and catch up
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait: u64,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

impl UpgradeArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let admin = &self.admin;
        let ids =
            self.prepare().map_err(|f| Failure::new(f.status, format!("{f}\nNo node was restarted")))?;
        for (number, id) in (1..).zip(&ids) {
            step(&format!("restarting node {id} ({number} of {})", ids.len()));
            self.restart(*id).map_err(|f| {
                Failure::new(f.status, format!("{f}\nThe upgrade stopped at node {id}: look at its log"))
            })?;
            step(&format!("node {id} is back, and all replicas are in sync"));
        }
        if let Ok(layout) = moves::layout(admin) {
            moves::prefer(admin, layout.partitions.iter());
        }
        let level = admin.get::<ClusterStatus>("/cluster")?.feature_level;
        let text = format!("restarted {}; the cluster uses feature level {level}", count(ids.len(), "node"));
        show(out, admin.json, &text, &json!({"restarted": ids, "feature_level": level}))
    }

    /// Checks that the rolling restart can begin. Returns the nodes to restart, with the metadata leader last.
    ///
    /// All replicas must be in sync. Unless the operator gave a restart command, each node must also be able to execute
    /// its installed binary.
    fn prepare(&self) -> Result<Vec<u32>, Failure> {
        let status: ClusterStatus = self.admin.get("/cluster")?;
        let mut ids: Vec<u32> = status.nodes.iter().map(|node| node.id).collect();
        if let Some(unknown) = self.node.iter().find(|id| !ids.contains(id)) {
            return Err(refused(format!("node {unknown} is not in the cluster")));
        }
        ids.retain(|id| self.node.is_empty() || self.node.contains(id));
        ids.sort_by_key(|id| status.leader == Some(*id));
        wait_until_healthy(&self.admin, None, self.admin.timeout_s.into())?;
        for node in status.nodes.iter().filter(|node| self.with.is_none() && ids.contains(&node.id)) {
            if node.feature_level < SUPERVISOR_COMMANDS_LEVEL {
                let why =
                    format!("the release of node {} cannot restart itself: use `--with COMMAND`", node.id);
                return Err(refused(why));
            }
            let program: String = SupervisorCommand::CheckProgram.send_to(&self.admin, NodeId(node.id))?;
            step(&format!("node {} will run {program}", node.id));
        }
        Ok(ids)
    }

    fn restart(&self, id: u32) -> Result<(), Failure> {
        let status = wait_until_healthy(&self.admin, None, self.wait)?;
        let Some(node) = status.nodes.iter().find(|node| node.id == id) else { return Ok(()) };
        if let Some(line) = &self.with {
            let mut shell = Command::new("sh");
            shell
                .args(["-c", line])
                .env("NODE", id.to_string())
                .env("HOST", &node.host)
                .stdout(std::io::stderr());
            let ended = shell.status().map_err(|error| refused(format!("cannot run sh: {error}")))?;
            if !ended.success() {
                return Err(refused(format!("`{line}` failed ({ended})")));
            }
        } else if let Err(failure) = SupervisorCommand::Restart.send_to::<String>(&self.admin, NodeId(id))
            // The node may have stopped before its answer was sent.
            && failure.status != ExitStatus::Unreachable
        {
            return Err(failure);
        }
        wait_until_healthy(&self.admin, Some(node), self.wait).map(drop)
    }
}
