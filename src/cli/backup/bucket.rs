//! Implements `highwater restore bucket`.

use std::io::Write;

use clap::Args;
use highwater_shards::reactor::clock;
use serde_json::json;

use crate::AdminArgs;
use crate::output::{TextTable, count, printable, refused, show, size};
use crate::progress::{ProgressLine, step};
use highwater_base::error::{ExitStatus, Failure};
use highwater_runtime::bucket::{BucketRestoreReport, RestoreProgress};

/// The arguments of `highwater restore bucket`.
#[derive(Debug, Args)]
pub struct BucketArgs {
    /// Restore; without this the command only says what it would do, and what is missing
    #[arg(long)]
    yes: bool,
    /// Go on although the old cluster wrote to the bucket a moment ago
    #[arg(long, requires = "yes")]
    force: bool,
    /// Restore although the bucket has gaps; consumers pass over them
    #[arg(long)]
    accept_loss: bool,
    /// Write nothing to the bucket and leave it to its cluster, which may be running
    #[arg(long, conflicts_with = "force")]
    read_only: bool,
    /// Take the topics, settings and offsets of so many seconds ago, to get back what was deleted since
    #[arg(long, value_name = "SECONDS")]
    ago: Option<u32>,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn restore(args: &BucketArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let until_ms = args.ago.map(|seconds| clock::wall_ms() - i64::from(seconds) * 1000);
    let post = args.admin.one_node()?;
    let ask = |apply: bool| {
        let options = [
            ("apply", json!(apply)),
            ("force", json!(args.force)),
            ("accept_loss", json!(args.accept_loss)),
            ("read_only", json!(args.read_only)),
            ("until_ms", json!(until_ms)),
        ];
        // An older node refuses the options that it does not know.
        let given = options.into_iter().filter(|(_, value)| !value.is_null() && *value != false);
        let (mut answer, mut line) =
            (post("/bucket/restore?background", &given.collect())?, ProgressLine::new());
        while let Ok(progress) = answer.read::<RestoreProgress>() {
            let doing = if apply { "restoring" } else { "reading the bucket" };
            line.show(&format!("{doing}: {} so far", count(progress.lookups as usize, "lookup")));
            answer = post("/bucket/restore/result", &json!(progress))?;
        }
        answer.read::<BucketRestoreReport>()
    };
    let plan = ask(false)?;
    if plan.has_losses && !args.accept_loss {
        show(out, args.admin.json, &describe(&plan), &json!(plan))?;
        let words = "nothing was changed, because the bucket has gaps: put the objects back from a copy or an older \
                     version, or else add --accept-loss to restore all the rest";
        return Err(Failure::new(ExitStatus::Damaged, words));
    }
    if !args.yes {
        let text = format!("{}\nnothing was changed: add --yes to restore", describe(&plan));
        return show(out, args.admin.json, &text, &json!(plan));
    }
    describe(&plan).lines().for_each(step);
    let report = ask(true)?;
    let (restored, failures) = report.done.as_ref().map(|done| (&done.restored, &done.failures[..])).unzip();
    let kinds = Vec::from_iter(restored.into_iter().flatten().map(|(kind, names)| count(names.len(), kind)));
    let text = format!("restored {}", if kinds.is_empty() { "nothing new".into() } else { kinds.join(", ") });
    show(out, args.admin.json, &text, &json!(report))?;
    let failures = Vec::from_iter(failures.into_iter().flatten().map(|why| printable(why)));
    if failures.is_empty() { Ok(()) } else { Err(refused(failures.join("\n"))) }
}

fn describe(plan: &BucketRestoreReport) -> String {
    let (cluster, silent) = (printable(&plan.cluster_id), plan.silent_seconds);
    let warning = if plan.may_live { ", so it may still run" } else { "" };
    let mut table = TextTable::figures(&["TOPIC", "PARTITIONS", "OFFSETS", "SIZE"]);
    for topic in &plan.tiered {
        table.row([
            printable(&topic.name),
            topic.partitions.to_string(),
            topic.offsets.to_string(),
            size(topic.bytes),
        ]);
    }
    let mut ranges = TextTable::figures(&["PARTITION", "START", "END"]);
    for topic in &plan.tiered {
        for (index, range) in &topic.ranges {
            ranges.row([
                printable(&format!("{}/{index}", topic.name)),
                range.start.to_string(),
                range.end.to_string(),
            ]);
        }
    }
    let age =
        |seconds: Option<i64>| seconds.map_or("none".into(), |seconds| format!("saved {seconds} s ago"));
    let mut lines = vec![
        format!("the bucket holds cluster {cluster}, which last wrote to it {silent} s ago{warning}"),
        table.render("  ").trim_end().to_owned(),
        ranges.render("  ").trim_end().to_owned(),
        format!("metadata: {}; groups: {}", age(plan.manifest_age_seconds), age(plan.offsets_age_seconds)),
        format!("with {}, {} and the offsets of {}", count(plan.users, "user"), count(plan.acls, "ACL"), count(plan.groups, "group")),
        "missing: records that were not uploaded yet, open transactions, and the state of queues and services".into(),
    ];
    if !plan.empty.is_empty() {
        lines.push(printable(&format!(
            "missing: the records of topics that are not tiered: {}",
            plan.empty.join(", ")
        )));
    }
    lines.extend(plan.missing.iter().map(|what| format!("missing: {}", printable(what))));
    lines.join("\n")
}
