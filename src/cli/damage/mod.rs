//! What the commands share about damaged replicas: how to ask for them, show them, and wait for their repair.

pub(super) mod accept;
#[cfg(test)]
mod tests;
pub(super) mod verify;

use std::time::Duration;

use highwater_shards::ids::NodeId;

use super::admin::AdminApi;
use super::output::{TextTable, printable};
use highwater_admin::damage::{
    DamageFinding, DamageSurvey, NoReportReason, RepairAdvice, RepairStateJson, nodes,
};
use highwater_base::error::Failure;

const ROUTE: &str = "/cluster/damage";
/// How long nothing must change before repairs count as unable to go on. A replica that waits for a dead node may
/// still get its records from a running one.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// The most lines of advice that are printed.
const ADVICE_MAX: usize = 10;

fn fetch_damage(node: &mut dyn AdminApi) -> Result<DamageSurvey, Failure> {
    node.get(ROUTE)?.read()
}

/// Returns what the nodes know of damage, or `None` if the release of the node that is asked cannot tell.
pub(super) fn fetch_if_supported(node: &mut dyn AdminApi) -> Result<Option<DamageSurvey>, Failure> {
    let answer = node.get(ROUTE)?;
    (answer.status != 404).then(|| answer.read()).transpose()
}

/// Says why a node's replicas are unknown.
pub(super) fn silence(node: NodeId, silence: NoReportReason) -> String {
    match silence {
        NoReportReason::Down => format!("node {node} is down"),
        NoReportReason::NoAnswer => format!("node {node} does not answer"),
        NoReportReason::NotReady => format!("node {node} is not ready"),
        NoReportReason::TooOld => {
            format!("node {node} runs a release that is too old for this, or has no admin port")
        }
    }
}

/// Says what to do about a replica, with the safest step first.
pub(super) fn advice(finding: &DamageFinding) -> String {
    let others = nodes(&finding.waits_for);
    match finding.next {
        RepairAdvice::Wait if finding.lacks_room() => {
            format!("make room for a copy of the segment on the disk of {others}")
        }
        RepairAdvice::Wait => "wait; if this lasts, read the log of the node".into(),
        RepairAdvice::StartNodes => format!("start {others}, which may have the records"),
        RepairAdvice::UpgradeNodes => format!("upgrade {others}, whose release cannot send the records"),
        RepairAdvice::RestoreOrAcceptLoss => format!(
            "no replica has the records; restore the files of {} from a copy, or give the records up with `{}`",
            finding.folder,
            finding.accept_loss("")
        ),
    }
}

/// Renders the replicas as a table, followed by what to do about each partition.
pub(super) fn render(findings: &[DamageFinding]) -> String {
    let mut table = TextTable::text(&["PARTITION", "NODE", "LACKS", "STATE"]);
    let mut lines = Vec::new();
    for finding in findings {
        table.row([finding.name(), finding.node.to_string(), finding.lacks(), finding.progress()]);
        lines.push(printable(&format!("{}: {}", finding.name(), advice(finding))) + "\n");
    }
    lines.dedup();
    lines.truncate(ADVICE_MAX);
    table.render("") + &lines.concat()
}

/// Decides how long to wait for checks and repairs: for as long as they advance.
struct ProgressTimeout {
    /// How long nothing may change, although no step is needed.
    timeout: Duration,
    figures: Vec<[u64; 5]>,
    changed_at: Duration,
}

impl ProgressTimeout {
    fn new(timeout: Duration) -> Self {
        Self { timeout, figures: Vec::new(), changed_at: Duration::ZERO }
    }

    /// Returns whether waiting longer is in vain. `needs_step` says whether all that is left waits for an operator.
    fn is_over(&mut self, now: Duration, survey: &DamageSurvey, needs_step: bool) -> bool {
        let figures = survey.nodes.values().map(|it| {
            // The scrubber's routine rounds are no progress.
            let checked = if it.checks_left > 0 { it.scrubbed_bytes } else { 0 };
            [checked, it.damaged, it.comparing, it.repairs, it.fetched_bytes]
        });
        let figures: Vec<_> = figures.collect();
        let is_working = survey
            .replicas
            .iter()
            .any(|it| matches!(it.state, RepairStateJson::Rewriting | RepairStateJson::Rereading));
        if is_working || figures != self.figures {
            (self.figures, self.changed_at) = (figures, now);
        }
        now - self.changed_at >= if needs_step { NO_PROGRESS_TIMEOUT.min(self.timeout) } else { self.timeout }
    }
}
