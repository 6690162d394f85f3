//! Implements `highwater restore bucket`.

use std::io::Write;

use clap::Args;
use serde_json::json;

use crate::cli::AdminArgs;
use crate::cli::output::{Table, count, printable, refused, show, size};
use crate::cli::progress::step;
use crate::error::Failure;
use crate::runtime::bucket::Report;

/// The arguments of `highwater restore bucket`.
#[derive(Debug, Args)]
pub struct BucketArgs {
    /// Restore; without this the command only says what it would do, and what is missing
    #[arg(long)]
    yes: bool,
    /// Go on although the old cluster wrote to the bucket a moment ago
    #[arg(long, requires = "yes")]
    force: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn restore(args: &BucketArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let ask = |apply: bool| {
        args.admin.post::<Report>("/bucket/restore", &json!({"apply": apply, "force": args.force}))
    };
    let plan = ask(false)?;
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

fn describe(plan: &Report) -> String {
    let (cluster, silent) = (printable(&plan.cluster_id), plan.silent_seconds);
    let warning = if plan.may_live { ", so it may still run" } else { "" };
    let mut table = Table::figures(&["TOPIC", "PARTITIONS", "OFFSETS", "SIZE"]);
    for topic in &plan.tiered {
        table.row([
            printable(&topic.name),
            topic.partitions.to_string(),
            topic.offsets.to_string(),
            size(topic.bytes),
        ]);
    }
    let mut lines = vec![
        format!("the bucket holds cluster {cluster}, which last wrote to it {silent} s ago{warning}"),
        table.render("  ").trim_end().to_owned(),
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
