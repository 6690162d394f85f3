//! Implements `highwater bucket`.

use std::io::Write;

use clap::{Args, Subcommand};
use highwater_tier::{Findings, Scope};
use serde_json::json;

use super::AdminArgs;
use super::admin::report;
use super::output::{count, printable, show, size};
use super::progress::ProgressLine;
use highwater_base::error::{ExitStatus, Failure};

pub(super) const HELP: &str = "\
Examples:
  highwater bucket verify
  highwater bucket verify events:3
  highwater bucket accept-loss events:3 --offset 1200 --yes

`highwater restore bucket` restores a cluster from its bucket.
";

/// The subcommands of `highwater bucket`.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum BucketCommand {
    /// Download and check all histories, and upload again what is lost while a replica has it
    Verify(BucketVerifyArgs),
    /// Give up records that neither the bucket nor a replica has, so that consumers pass over them
    AcceptLoss(BucketAcceptLossArgs),
    /// Let a cluster that was restored from an older backup write to its bucket again, without the newer records there
    Resume(ResumeArgs),
}

/// The arguments of `highwater bucket verify`.
#[derive(Debug, Args)]
pub struct BucketVerifyArgs {
    /// Only this topic or partition
    #[arg(value_name = "TOPIC[:PARTITION]", value_parser = scope)]
    only: Option<Scope>,
    /// Only the object that holds this offset
    #[arg(long, requires = "only")]
    offset: Option<u64>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The arguments of `highwater bucket accept-loss`.
#[derive(Debug, Args)]
pub struct BucketAcceptLossArgs {
    /// Every tiered topic
    #[arg(long, conflicts_with = "only", required_unless_present = "only")]
    all: bool,
    /// Give them up; without this the command only names them
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    verify: BucketVerifyArgs,
}

/// The arguments of `highwater bucket resume`.
#[derive(Debug, Args)]
pub struct ResumeArgs {
    /// Do it; without this the command only says what it means
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

fn scope(text: &str) -> Result<Scope, String> {
    let (topic, partition) = text.split_once(':').map_or((text, None), |(topic, index)| (topic, Some(index)));
    let mut scope = Scope::default();
    scope.topic = Some(topic.into());
    scope.partition = partition
        .map(str::parse)
        .transpose()
        .map_err(|_| "expected a topic, or a partition such as events:3")?;
    Ok(scope)
}

impl BucketCommand {
    /// Runs the command, and writes its result to `out`.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Verify(args) => verify(args, None, out),
            Self::AcceptLoss(args) => verify(&args.verify, Some(args.yes), out),
            Self::Resume(ResumeArgs { yes: false, admin }) => {
                let words = "nothing was changed. With --yes, new records take the offsets of those that the bucket got \
                             after the backup, and no later restore has these. To keep them, first run `highwater \
                             restore bucket --read-only` in a new cluster";
                report(out, admin, words)
            }
            Self::Resume(ResumeArgs { admin, .. }) => match admin.post("/bucket/resume", &json!({}))? {
                true => report(out, admin, "the cluster writes to its bucket again"),
                false => report(out, admin, "nothing was changed: the bucket is not newer than the cluster"),
            },
        }
    }
}

/// `is_accepted` is `None` if nobody has asked to give anything up.
fn verify(args: &BucketVerifyArgs, is_accepted: Option<bool>, out: &mut dyn Write) -> Result<(), Failure> {
    let (mut scope, mut all) = (args.only.clone().unwrap_or_default(), Findings::default());
    (scope.offset, scope.accept_loss) = (args.offset, is_accepted == Some(true));
    let (mut result, mut progress) = (Ok(()), ProgressLine::new());
    while result.is_ok() {
        result = args.admin.post("/bucket/verify", &json!(scope)).map(|more| all.append(more));
        let Some((topic, index, offset)) = &all.next else { break };
        progress.show(&format!("checked {}, up to offset {offset} of {topic}/{index}", size(all.bytes)));
        scope.from.clone_from(&all.next);
    }
    drop(progress);
    if scope.from.is_none() {
        result.clone()?;
    }
    let mut lines = Vec::from_iter(all.notes.iter().map(|note| printable(&format!("note: {note}"))));
    for (what, holes) in
        [("uploaded again", &all.repaired), ("given up", &all.given_up), ("lost", &all.holes)]
    {
        lines.extend(holes.iter().map(|hole| printable(&format!("{what}: {hole}"))));
    }
    lines.push(format!("checked {}: {}", size(all.bytes), count(all.holes.len(), "hole")));
    show(out, args.admin.json, &lines.join("\n"), &json!(all))?;
    let Some(first) = result.map(|()| all.holes.first())? else { return Ok(()) };
    let remedy = match is_accepted {
        None => printable(&first.remedy()),
        Some(false) => "nothing was given up: add --yes, unless you can put the objects back".into(),
        Some(true) => {
            "records that a replica may have are not given up: start or replace its node, and run this again"
                .into()
        }
    };
    Err(Failure::new(ExitStatus::Damaged, remedy))
}
