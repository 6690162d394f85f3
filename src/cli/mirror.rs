//! Implements `highwater mirror`.

#![expect(clippy::disallowed_methods, reason = "driver: reads the clock and waits")]

use std::collections::VecDeque;
use std::io::Write;
use std::time::{Duration, Instant, SystemTime};

use clap::{Args, Subcommand};
use highwater_base::error::Failure;
use highwater_config::parse_size;
use highwater_metadata::mirrors::MirrorSpec;
use highwater_mirror::leftovers::{self, Concern};
use highwater_mirror::status::{self, MirrorStatus, TopicStatus};
use highwater_mirror::{Order, Progress};
use serde_json::json;

use super::AdminArgs;
use super::admin::report;
use super::output::{Align, TextTable, count, or_dash, printable, refused, show, size};
use super::progress::{ProgressLine, step};

pub(super) const HELP: &str = "\
Every node reads how to reach the source from NAME.yaml in its folder `mirror.sources_dir`.

Examples:
  highwater mirror create old --topics 'orders.*,users' --throttle 100MiB
  highwater mirror status old --watch
  highwater mirror verify old
  highwater mirror sync old
  highwater mirror promote old --topics '*'
  highwater mirror delete old
";
const ANSWER_GRACE_S: u32 = 10;
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// The time left follows from so many looks.
const LOOKS_KEPT: usize = 30;
const BAR_CHARS: usize = 30;

#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum MirrorCommand {
    /// Begin to copy topics and the offsets of groups, or replace a mirror's lists and throttle
    Create {
        #[command(flatten)]
        mirror: MirrorArgs,
        /// The topics to copy, also those that are made later. `*` stands for any text
        #[arg(long, value_name = "NAME,...")]
        topics: String,
        /// The groups whose offsets to copy; '' for none
        #[arg(long, value_name = "NAME,...", default_value = "*")]
        groups: String,
        /// The most that all nodes together fetch in a second, such as 50MiB
        #[arg(long, value_name = "BYTES", value_parser = parse_size)]
        throttle: Option<u64>,
    },
    /// Show each topic's state and lag. Exits with 1 if one has failed or is stranded, or the source does not answer
    Status {
        /// The mirror; all by default
        name: Option<String>,
        /// Show the progress and the time left, until the copies have caught up
        #[arg(long)]
        watch: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Wait until all records and offsets that the source has now are copied: before stopped consumers start here
    Sync {
        #[command(flatten)]
        mirror: MirrorArgs,
        /// The topics to wait for
        #[arg(long, value_name = "NAME,...", default_value = "*")]
        topics: String,
    },
    /// Make copies ordinary topics, once they equal their source. Stop the producers first; there is no way back
    Promote {
        #[command(flatten)]
        mirror: MirrorArgs,
        /// The topics to promote
        #[arg(long, value_name = "NAME,...")]
        topics: String,
        /// Do not ask the source: give up what is not copied yet, and abort its open transactions
        #[arg(long)]
        accept_loss: bool,
        /// Promote although this is left behind: skipped, gaps, groups or share-groups
        #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
        accept: Vec<Concern>,
    },
    /// Read both sides, and compare what a read_committed consumer gets. Exits with 1 if they differ
    Verify {
        #[command(flatten)]
        mirror: MirrorArgs,
        /// The topics to compare
        #[arg(long, value_name = "NAME,...", default_value = "*")]
        topics: String,
    },
    /// Copy failed topics again from their start. They keep their names and the offsets of their groups
    Recopy {
        #[command(flatten)]
        mirror: MirrorArgs,
        /// The topics to copy again, as far as they have failed
        #[arg(long, value_name = "NAME,...")]
        topics: String,
        /// Also give up records that the copy has and the source has lost
        #[arg(long)]
        accept_loss: bool,
    },
    /// Stop watching the source, once all topics are promoted. They stay
    Delete(MirrorArgs),
}

#[derive(Debug, Args)]
pub struct MirrorArgs {
    /// The mirror
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

fn names(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(String::from).collect()
}

impl MirrorCommand {
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let (mirror, order) = match self {
            Self::Status { name, watch, admin } => return show_status(admin, name.as_deref(), *watch, out),
            Self::Create { mirror, topics, groups, throttle } => {
                let (name, topics, groups) = (mirror.name.clone(), names(topics), names(groups));
                (
                    mirror,
                    Order::Create(MirrorSpec {
                        name,
                        topics,
                        groups,
                        bytes_per_second: *throttle,
                        ..Default::default()
                    }),
                )
            }
            Self::Sync { mirror, topics } => {
                (mirror, Order::Sync { mirror: mirror.name.clone(), topics: names(topics) })
            }
            Self::Promote { mirror, topics, accept_loss, accept } => (
                mirror,
                Order::Promote {
                    mirror: mirror.name.clone(),
                    topics: names(topics),
                    accepts_loss: *accept_loss,
                    accepted: accept.clone(),
                },
            ),
            Self::Verify { mirror, topics } => {
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                let run = now.as_nanos() as u64 ^ (u64::from(std::process::id()) << 32);
                (mirror, Order::Verify { mirror: mirror.name.clone(), topics: names(topics), run })
            }
            Self::Recopy { mirror, topics, accept_loss } => (
                mirror,
                Order::Recopy {
                    mirror: mirror.name.clone(),
                    topics: names(topics),
                    accepts_loss: *accept_loss,
                },
            ),
            Self::Delete(mirror) => (mirror, Order::Delete { mirror: mirror.name.clone() }),
        };
        let (admin, mut began) = (&mirror.admin, Instant::now());
        let left = |began: Instant| admin.timeout().saturating_sub(began.elapsed());
        // The node says what it has waited for when the time is up.
        let patient = AdminArgs { timeout_s: admin.timeout_s + ANSWER_GRACE_S, ..admin.clone() };
        let mut line = ProgressLine::new();
        loop {
            match patient
                .post("/mirrors", &json!({ "order": order, "timeout_ms": left(began).as_millis() as u64 }))?
            {
                Progress::Done(done) => {
                    drop(line);
                    return report(out, admin, &done);
                }
                // The node has waited before this answer.
                Progress::Comparing { done, total } => {
                    line.show(&bar(done, total));
                    began = Instant::now();
                    continue;
                }
                Progress::Waiting(why) if left(began) < 2 * WATCH_EVERY => {
                    return Err(refused(printable(&format!("after --timeout, {why}"))));
                }
                Progress::Waiting(why) => step(&printable(&why)),
            }
            std::thread::sleep(WATCH_EVERY);
        }
    }
}

fn bar(done: u64, total: u64) -> String {
    let share = (done as f64 / total.max(1) as f64).min(1.0);
    let filled = "#".repeat((share * BAR_CHARS as f64) as usize);
    format!("[{filled:BAR_CHARS$}] {:.1} % of {} compared", 100.0 * share, count(total, "offset"))
}

fn look(admin: &AdminArgs, name: Option<&str>) -> Result<Vec<MirrorStatus>, Failure> {
    let mut all: Vec<MirrorStatus> = admin.get("/cluster/mirrors")?;
    all.retain(|mirror| name.is_none_or(|name| mirror.name == name));
    Ok(all)
}

fn show_status(
    admin: &AdminArgs,
    name: Option<&str>,
    watches: bool,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let (mut all, mut looks) = (look(admin, name)?, VecDeque::new());
    while watches && let Some(line) = progress(&all, Instant::now(), &mut looks) {
        step(&printable(&line));
        std::thread::sleep(WATCH_EVERY);
        all = look(admin, name)?;
    }
    let unknown = name.filter(|_| all.is_empty()).map(status::unknown);
    let (text, value) = match (name, all.first()) {
        (Some(_), None) => (String::new(), json!({ "error": unknown, "topics": [] })),
        (Some(_), Some(one)) => (render(one), json!(one)),
        (None, None) => ("there is no mirror".into(), json!([])),
        (None, Some(_)) => (Vec::from_iter(all.iter().map(render)).join("\n\n"), json!(all)),
    };
    show(out, admin.json, &text, &value)?;
    unknown.or_else(|| all.iter().find_map(complaint)).map_or(Ok(()), |why| Err(refused(printable(&why))))
}

fn complaint(mirror: &MirrorStatus) -> Option<String> {
    let Some(TopicStatus { name, state, .. }) = mirror.topics.iter().find(|topic| topic.needs_operator())
    else {
        return mirror.error.clone();
    };
    Some(match &**state {
        "failed" => format!("topic '{name}' has failed. {}", status::REMEDY),
        _ => format!(
            "topic '{name}' is stranded: move its last producers, and copy their records before the source goes"
        ),
    })
}

/// Returns `None` once the copies have caught up. `looks` keeps the lag of the last calls.
fn progress(all: &[MirrorStatus], now: Instant, looks: &mut VecDeque<(Instant, u64)>) -> Option<String> {
    let copying = || all.iter().flat_map(|mirror| &mirror.topics).filter(|topic| topic.state == "copying");
    let problem =
        all.iter().flat_map(|mirror| &mirror.error).chain(copying().flat_map(|topic| &topic.reason)).next();
    // A copy that has just begun has not been behind for long either.
    let is_level = |topic: &TopicStatus| {
        topic.lag.is_some_and(|lag| lag == 0 || looks.len() > 1) && topic.lag_seconds == Some(0)
    };
    copying().find(|topic| !is_level(topic))?;
    let (lag, records) = copying().fold((0_u64, 0_u64), |(lag, records), topic| {
        (lag.saturating_add(topic.lag.unwrap_or(0)), records.saturating_add(topic.records.unwrap_or(0)))
    });
    if copying().any(|topic| topic.lag.is_none()) {
        looks.clear();
    } else {
        looks.drain(..looks.len().saturating_sub(LOOKS_KEPT));
        looks.push_back((now, lag));
    }
    let outlook = match (problem, looks.front().filter(|_| looks.len() > 1)) {
        (Some(problem), _) => format!("it waits: {problem}"),
        (None, None) => "the time left is not known yet".into(),
        (None, Some(&(_, before))) if before <= lag => "the copy does not gain on the source".into(),
        (None, Some(&(then, before))) => {
            let seconds = ((now - then).as_secs_f64() * lag as f64 / (before - lag) as f64) as u64;
            format!("{}:{:02}:{:02} left", seconds / 3600, seconds / 60 % 60, seconds % 60)
        }
    };
    let percent = 100.0 * records.saturating_sub(lag) as f64 / records.max(1) as f64;
    Some(format!("{percent:.1} % of {} copied; {outlook}", count(records, "record")))
}

fn render(MirrorStatus { name, definition, error, groups, topics, leftovers }: &MirrorStatus) -> String {
    let mut head = format!(
        "mirror {name}: topics {}; groups {}",
        definition.topics.join(","),
        or_dash(Some(definition.groups.join(",")).filter(|all| !all.is_empty()))
    );
    // Only the groups of topics that are still being copied are counted.
    let is_copying = topics.iter().any(|topic| topic.state == "copying");
    head.extend(groups.filter(|_| is_copying).map(|groups| format!(" ({groups} copied)")));
    head.extend(definition.bytes_per_second.map(|rate| format!("; at most {}/s", size(rate))));
    head.extend(error.iter().map(|error| format!("; {error}")));
    let (left, right) = (Align::Left, Align::Right);
    let mut table = TextTable::new(&[
        ("TOPIC", left),
        ("STATE", left),
        ("LAG", right),
        ("SECONDS", right),
        ("REASON", left),
    ]);
    for TopicStatus { name, state, lag, lag_seconds, reason, unverified, .. } in topics {
        let compares = (*unverified > 0)
            .then(|| format!("{} to compare with the source", count(unverified, "partition")));
        table.row([
            name.to_string(),
            state.clone(),
            or_dash(*lag),
            or_dash(*lag_seconds),
            or_dash(reason.as_ref().or(compares.as_ref())),
        ]);
    }
    let lines = [printable(&head), table.render("").trim_end().into()].into_iter();
    Vec::from_iter(lines.chain(leftovers::sentences(leftovers).iter().map(|words| printable(words))))
        .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_tells_the_time_left_and_ends_when_the_copy_keeps_up() {
        let (began, mut looks) = (Instant::now(), VecDeque::new());
        let mut at = |seconds, lag, lag_seconds| {
            let topic = json!({"name": "t", "state": "copying", "lag": lag, "records": 10_000, "lag_seconds": lag_seconds});
            let status = json!({"name": "old", "definition": MirrorSpec::default(), "topics": [topic]});
            progress(
                &[serde_json::from_value(status).unwrap()],
                began + Duration::from_secs(seconds),
                &mut looks,
            )
        };
        assert!(at(0, 9000, 0).unwrap().starts_with("10.0 % of 10000 records"));
        assert!(at(1, 9000, 1).unwrap().ends_with("does not gain on the source"));
        assert!(at(10, 8000, 10).unwrap().ends_with("0:01:20 left"));
        assert_eq!(at(90, 7, 0), None);
    }
}
