//! `highwater partition accept-loss`: gives up records that no replica has, so that their partition is served again.

use std::collections::BTreeSet;
use std::io::Write;

use clap::Args;
use highwater_metadata::collect::Collect as _;
use highwater_shards::repair::DAMAGED_LISTED_MAX;
use serde_json::{Value, json};

use super::{ProgressTimeout, advice, fetch_damage};
use crate::AdminArgs;
use crate::admin::{AdminApi, AdminHttpClient};
use crate::output::{TextTable, count, printable, refused, show};
use crate::progress::{ProgressLine, step};
use crate::values::{TopicOrPartition, target};
use highwater_admin::damage::{DamageFinding, DamageSurvey, RepairAdvice};
use highwater_base::error::{ExitStatus, Failure};

pub(crate) const HELP: &str = "\
Examples:
  highwater partition accept-loss orders:3          shows what would be given up
  highwater partition accept-loss orders:3 --yes
  highwater partition accept-loss --all --yes

Consumers skip the offsets that are given up. Where the end of a log is lost, new records get its offsets again.
This cannot be undone: if a backup has the files, restore them instead.
";

/// The arguments of `highwater partition accept-loss`.
#[derive(Debug, Args)]
pub struct AcceptLossArgs {
    /// The topic, or one partition of it
    #[arg(value_name = "TOPIC[:PARTITION]", value_parser = target, required_unless_present = "all")]
    target: Option<TopicOrPartition>,
    /// Only this partition of the topic
    #[arg(long, value_name = "PARTITION", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// All partitions that have lost records, those of internal topics too
    #[arg(long, conflicts_with_all = ["target", "partition"])]
    all: bool,
    /// Give the records up. Without this, only show them
    #[arg(long, visible_alias = "execute")]
    yes: bool,
    /// Also give up records that a replica may still have, such as one on a node that is down
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
}

impl AcceptLossArgs {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        self.run_with(&mut AdminHttpClient::new(&self.admin)?, out)
    }

    pub(crate) fn target(&self) -> Result<Option<TopicOrPartition>, Failure> {
        match (self.target.clone(), self.partition) {
            (Some(TopicOrPartition { partition: Some(_), .. }), Some(_)) => Err(Failure::new(
                ExitStatus::Usage,
                "name the partition once: as TOPIC:PARTITION, or with --partition",
            )),
            (Some(target), partition @ Some(_)) => Ok(Some(TopicOrPartition { partition, ..target })),
            (target, _) => Ok(target),
        }
    }

    pub(super) fn run_with(&self, node: &mut dyn AdminApi, out: &mut dyn Write) -> Result<(), Failure> {
        let target = self.target()?;
        let is_chosen = |it: &DamageFinding| {
            let names = |index: i32| index.cast_unsigned() == it.partition;
            target
                .as_ref()
                .is_none_or(|target| target.topic == it.topic && target.partition.is_none_or(names))
        };
        let survey = self.settled(node, &is_chosen)?;
        let losses = self.losses(&survey)?;
        let mut table = TextTable::text(&["PARTITION", "LEADER", "TO GIVE UP"]);
        losses.iter().for_each(|it| table.row([it.name(), it.node.to_string(), self.range(it)]));
        if losses.is_empty() || !self.yes {
            let text = match losses.is_empty() {
                true => "nothing to give up; `highwater log verify` looks for damage".into(),
                false => {
                    table.render("") + "nothing was given up: add --yes to do that, which cannot be undone"
                }
            };
            show(out, self.admin.json, &text, &json!({ "executed": false, "partitions": losses }))?;
            return check_complete(&survey, &losses);
        }
        table.render("").lines().for_each(step);
        let after = self.give_up(node, &losses)?;
        let lost = after.nodes.iter().filter_map(|(id, now)| {
            let before = survey.nodes.get(id).filter(|before| before.started_ms == now.started_ms);
            now.lost_offsets.checked_sub(before.map_or(0, |before| before.lost_offsets))
        });
        let lost: u64 = lost.sum();
        let is_left = |loss: &&DamageFinding| after.replicas.iter().any(|it| it.name() == loss.name());
        let (left, done): (Vec<_>, Vec<_>) = losses.iter().partition(is_left);
        let line =
            |it: &&DamageFinding| printable(&format!("{}: gave up {}", it.name(), self.range(it))) + "\n";
        let mut text: String = done.iter().map(line).collect();
        if losses.iter().any(|it| !it.holes.is_empty()) {
            // A running replica may have had a part of a range.
            text += &format!("lost within these ranges: {}", count(lost, "offset"));
        }
        show(
            out,
            self.admin.json,
            &text,
            &json!({ "executed": true, "partitions": done, "lost_offsets": lost }),
        )?;
        match after.replicas.first().filter(|_| !left.is_empty()) {
            Some(first) => Err(refused(printable(&format!("not finished: {}", first.summary())))),
            None => check_complete(&survey, &losses),
        }
    }

    fn range(&self, finding: &DamageFinding) -> String {
        match finding.is_damaged() {
            true => finding.lacks(),
            false => "any records that only the other replicas have".into(),
        }
    }

    /// Returns the chosen replicas once no repair of them advances any more.
    fn settled(
        &self,
        node: &mut dyn AdminApi,
        is_chosen: &dyn Fn(&DamageFinding) -> bool,
    ) -> Result<DamageSurvey, Failure> {
        let (mut progress, mut stall) = (ProgressLine::new(), ProgressTimeout::new(self.admin.timeout()));
        loop {
            let mut survey = fetch_damage(node)?;
            survey.replicas.retain(is_chosen);
            let goes_on = survey.replicas.iter().any(|it| it.next == RepairAdvice::Wait);
            match survey.replicas.iter().find(|it| it.next != RepairAdvice::RestoreOrAcceptLoss) {
                Some(open) if !stall.is_over(progress.elapsed(), &survey, !goes_on) => {
                    progress.wait(&format!("waiting: {}", open.summary()))
                }
                _ => return Ok(survey),
            }
        }
    }

    /// Returns the elected replicas that are to give records up. Fails if a safer step exists for any partition.
    fn losses(&self, survey: &DamageSurvey) -> Result<Vec<DamageFinding>, Failure> {
        let losses: Vec<DamageFinding> =
            survey.replicas.iter().filter(|it| it.is_elected()).cloned().collect();
        let mut refusals = Vec::new();
        for it in &survey.replicas {
            let otherwise = match it.is_elected() {
                true if self.force || it.next == RepairAdvice::RestoreOrAcceptLoss => continue,
                true => "; if that cannot be done, add --force",
                // Only a leader gives records up. A follower is repaired from it.
                false if !losses.is_empty() => continue,
                false => "",
            };
            refusals.push(printable(&format!("{}: {}{otherwise}", it.summary(), next_step(it))));
        }
        if refusals.is_empty() {
            Ok(losses)
        } else {
            Err(refused(refusals.join("\n") + "\nNothing was given up"))
        }
    }

    /// Sends the request to each partition's elected leader, and again if the lead passes to a better log. Returns the
    /// replicas of these partitions that are still damaged in the end.
    fn give_up(&self, node: &mut dyn AdminApi, losses: &[DamageFinding]) -> Result<DamageSurvey, Failure> {
        let (mut progress, mut stall) = (ProgressLine::new(), ProgressTimeout::new(self.admin.timeout()));
        let names: BTreeSet<String> = losses.iter().map(DamageFinding::name).collect_tree();
        let (mut ordered, mut due) = (BTreeSet::new(), losses.to_vec());
        // The leader's report can be missing for a moment while the lead passes on.
        let mut was_whole = false;
        loop {
            let request =
                |it: &DamageFinding| json!({ "topic": it.topic, "partition": it.partition, "node": it.node });
            let mut survey: DamageSurvey = match due.is_empty() {
                true => fetch_damage(node)?,
                false => node
                    .post("/partitions/accept-loss", &Value::from_iter(due.iter().map(request)))?
                    .read()?,
            };
            ordered.extend(
                due.iter().filter(|it| survey.nodes.contains_key(&it.node)).map(|it| (it.name(), it.node)),
            );
            survey.replicas.retain(|it| names.contains(&it.name()));
            let is_due = |it: &&DamageFinding| {
                it.is_elected()
                    && (self.force || it.next == RepairAdvice::RestoreOrAcceptLoss)
                    && !ordered.contains(&(it.name(), it.node))
            };
            due = survey.replicas.iter().filter(is_due).cloned().collect();
            let silent = losses.iter().find(|it| !survey.nodes.contains_key(&it.node));
            let is_whole = survey.replicas.is_empty() && silent.is_none();
            if std::mem::replace(&mut was_whole, is_whole) && is_whole {
                return Ok(survey);
            }
            if stall.is_over(progress.elapsed(), &survey, false) {
                let unknown = |it: &DamageFinding| {
                    refused(format!("node {} stopped answering; run this again", it.node))
                };
                return silent.map_or(Ok(survey), |it| Err(unknown(it)));
            }
            progress.wait(&survey.replicas.first().map_or_else(|| "waiting".into(), DamageFinding::summary));
        }
    }
}

/// Fails if the chosen partitions have damage besides `losses`, or may have some that `survey` does not list.
fn check_complete(survey: &DamageSurvey, losses: &[DamageFinding]) -> Result<(), Failure> {
    let names: BTreeSet<String> = losses.iter().map(DamageFinding::name).collect_tree();
    let others = survey.replicas.iter().filter(|it| !names.contains(&it.name()));
    let mut lines =
        Vec::from_iter(others.map(|it| printable(&format!("left out: {}: {}", it.summary(), next_step(it)))));
    if survey.unlisted > 0 {
        lines.push(format!(
            "a core lists only {DAMAGED_LISTED_MAX} damaged replicas at a time, which leaves out {}: give these \
             up, and run this again",
            survey.unlisted
        ));
    }
    if lines.is_empty() { Ok(()) } else { Err(refused(lines.join("\n"))) }
}

fn next_step(finding: &DamageFinding) -> String {
    match finding.leader {
        Some(_) => advice(finding),
        None => format!(
            "it has no leader; start the nodes that `highwater cluster status` names, or, if their disks are lost, \
             run `{}`",
            finding.elect_unclean()
        ),
    }
}
