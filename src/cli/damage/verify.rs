//! `highwater log verify`: has the nodes check all their segments, and waits for the repairs.

use std::collections::BTreeMap;
use std::io::Write;

use clap::Args;
use highwater_shards::ids::NodeId;
use serde_json::json;

use super::{ProgressTimeout, fetch_damage, render, silence};
use crate::AdminArgs;
use crate::admin::{AdminApi, AdminHttpClient};
use crate::output::{count, refused, show, size};
use crate::progress::ProgressLine;
use highwater_admin::damage::{
    DamageFinding, DamageSurvey, NoReportReason, RepairAdvice, RepairTotals, nodes,
};
use highwater_base::error::{ExitStatus, Failure};

pub(crate) const HELP: &str = "\
Examples:
  highwater log verify
  highwater log verify --node 2 --no-wait

The nodes keep serving, and repair what they find from other replicas. The command waits as long as checks or repairs
advance, and --timeout seconds longer. It exits with 0 if all is whole, with 6 if damage is left, and with 1 if a node
was not checked or an elected replica does not lead yet.
";

/// The arguments of `highwater log verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Check only these nodes [default: all]
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    node: Vec<u32>,
    /// Start the checks and return at once
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The check of one node.
struct NodeCheck {
    /// The node's figures before it got the request.
    before: RepairTotals,
    is_done: bool,
}

type NodeChecks = BTreeMap<NodeId, NodeCheck>;

impl VerifyArgs {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        self.run_with(&mut AdminHttpClient::new(&self.admin)?, out)
    }

    pub(super) fn run_with(&self, node: &mut dyn AdminApi, out: &mut dyn Write) -> Result<(), Failure> {
        let (mut progress, mut stall) = (ProgressLine::new(), ProgressTimeout::new(self.admin.timeout()));
        let mut checks = NodeChecks::new();
        loop {
            let survey = self.poll(node, &mut checks)?;
            let is_checking =
                survey.nodes.keys().any(|id| !checks.get(id).is_some_and(|check| check.is_done));
            let may_answer = |silence: &NoReportReason| {
                matches!(silence, NoReportReason::NoAnswer | NoReportReason::NotReady)
            };
            let goes_on = is_checking
                || survey.unknown.values().any(may_answer)
                || survey.replicas.iter().any(|finding| finding.next == RepairAdvice::Wait);
            let is_whole = survey.total(|it| it.damaged + it.comparing) == 0;
            if self.no_wait || (is_whole && !goes_on) || stall.is_over(progress.elapsed(), &survey, !goes_on)
            {
                drop(progress);
                return self.report(&survey, &checks, out);
            }
            progress.wait(&match survey.replicas.first() {
                Some(finding) if !is_checking => finding.summary(),
                _ => format!(
                    "{} read, {} left, {}",
                    size(since(&survey, &checks, |it| it.scrubbed_bytes)),
                    count(survey.total(|it| it.checks_left), "check"),
                    count(survey.total(|it| it.damaged), "damaged replica"),
                ),
            });
        }
    }

    /// Returns the state of the chosen nodes, after ordering a check on those that have none: also on a node that has
    /// restarted or returned since the last call.
    fn poll(&self, node: &mut dyn AdminApi, checks: &mut NodeChecks) -> Result<DamageSurvey, Failure> {
        let is_same = |a: &RepairTotals, b: &RepairTotals| a.started_ms == b.started_ms;
        let before = self.chosen(fetch_damage(node)?)?;
        checks.retain(|id, check| before.nodes.get(id).is_none_or(|now| is_same(now, &check.before)));
        let due: Vec<NodeId> = before.nodes.keys().copied().filter(|id| !checks.contains_key(id)).collect();
        let survey = match due.is_empty() {
            true => before.clone(),
            // A shard reports only after it has taken the request, so `checks_left` is never the 0 from before it.
            false => self.chosen(node.post("/logs/verify", &json!({ "nodes": due }))?.read()?)?,
        };
        for (id, now) in &survey.nodes {
            let Some(&before) = before.nodes.get(id).filter(|before| is_same(before, now)) else {
                checks.remove(id);
                continue;
            };
            checks.entry(*id).or_insert(NodeCheck { before, is_done: false }).is_done |= now.checks_left == 0;
        }
        Ok(survey)
    }

    fn chosen(&self, mut survey: DamageSurvey) -> Result<DamageSurvey, Failure> {
        let exists = |id| survey.nodes.contains_key(&id) || survey.unknown.contains_key(&id);
        if let Some(id) = self.node.iter().find(|id| !exists(NodeId(**id))) {
            return Err(refused(format!("node {id} is not in the cluster")));
        }
        let is_chosen = |id: &NodeId| self.node.is_empty() || self.node.contains(&id.0);
        survey.nodes.retain(|id, _| is_chosen(id));
        survey.unknown.retain(|id, _| is_chosen(id));
        survey.replicas.retain(|finding| is_chosen(&finding.node));
        Ok(survey)
    }

    fn report(&self, survey: &DamageSurvey, checks: &NodeChecks, out: &mut dyn Write) -> Result<(), Failure> {
        let (checked, unfinished): (Vec<NodeId>, Vec<NodeId>) = survey
            .nodes
            .keys()
            .partition(|id| checks.get(id).is_some_and(|check| check.is_done || self.no_wait));
        let mut faults: Vec<String> =
            survey.unknown.iter().map(|(id, why)| format!("not checked: {}", silence(*id, *why))).collect();
        faults.extend(
            unfinished.iter().map(|id| format!("not checked: the check of node {id} does not advance")),
        );
        let (read, repairs) =
            (since(survey, checks, |it| it.scrubbed_bytes), since(survey, checks, |it| it.repairs));
        let mut status = ExitStatus::Refused;
        let (text, value) = if self.no_wait {
            let text =
                format!("started the check of {}; `highwater cluster status` shows damage", nodes(&checked));
            (text, json!({ "started": checked, "unknown": survey.unknown }))
        } else {
            let damaged = survey.total(|it| it.damaged);
            if damaged > 0 || survey.replicas.iter().any(DamageFinding::is_damaged) {
                status = ExitStatus::Damaged;
                faults.insert(0, format!("damage is left in {}", count(damaged, "replica")));
            } else if let comparing @ 1.. = survey.total(|it| it.comparing) {
                faults.insert(
                    0,
                    format!("the elected replica does not lead yet in {}", count(comparing, "partition")),
                );
            }
            let text = format!(
                "{}checked {}: read {}, repaired {}{}",
                if survey.replicas.is_empty() { String::new() } else { render(&survey.replicas) },
                count(checked.len(), "node"),
                size(read),
                count(repairs, "segment"),
                if faults.is_empty() { "; all is whole" } else { "" }
            );
            let value = json!({
                "whole": faults.is_empty(), "checked": checked, "read_bytes": read, "repairs": repairs,
                "unknown": survey.unknown, "replicas": survey.replicas,
            });
            (text, value)
        };
        if self.admin.json || !checked.is_empty() || !survey.replicas.is_empty() {
            show(out, self.admin.json, &text, &value)?;
        }
        if faults.is_empty() { Ok(()) } else { Err(Failure::new(status, faults.join("\n"))) }
    }
}

/// Returns by how much a counter has grown since the checks began.
fn since(survey: &DamageSurvey, checks: &NodeChecks, counter: fn(&RepairTotals) -> u64) -> u64 {
    let grown = |(id, check): (&NodeId, &NodeCheck)| {
        counter(survey.nodes.get(id)?).checked_sub(counter(&check.before))
    };
    checks.iter().filter_map(grown).sum()
}
