//! Tests of `log verify` and `partition accept-loss` against a scripted node.

use std::collections::VecDeque;

use clap::Parser as _;
use highwater_shards::repair::RepairState::{Unrepairable, Waiting};
use serde_json::{Value, json};

use super::*;
use crate::admin::AdminResponse;
use crate::{Cli, Command, LogCommand, PartitionCommand};
use highwater_admin::damage::samples::{damaged, survey, whole};
use highwater_base::error::ExitStatus;

/// Answers each request with the next survey, and repeats the last one.
struct Script {
    surveys: VecDeque<DamageSurvey>,
    requests: Vec<Value>,
}

impl AdminApi for Script {
    fn get(&mut self, _: &str) -> Result<AdminResponse, Failure> {
        let body = json!(self.surveys[0]);
        if self.surveys.len() > 1 {
            self.surveys.pop_front();
        }
        Ok(AdminResponse { status: 200, body })
    }

    fn post(&mut self, path: &str, body: &Value) -> Result<AdminResponse, Failure> {
        self.requests.push(body.clone());
        self.get(path)
    }

    fn pause(&mut self, _: Duration) -> bool {
        false
    }
}

/// Returns the command's result, its output, and the requests that it sent.
fn run(line: &str, surveys: &[DamageSurvey]) -> (Result<(), Failure>, String, Vec<Value>) {
    let mut node = Script { surveys: surveys.iter().cloned().collect(), requests: Vec::new() };
    let mut out = Vec::new();
    let result = match Cli::parse_from(format!("highwater {line} --timeout 1").split(' ')).into_command() {
        Command::Log(LogCommand::Verify(args)) => args.run_with(&mut node, &mut out),
        Command::Partition(PartitionCommand::AcceptLoss(args)) => args.run_with(&mut node, &mut out),
        other => panic!("{other:?}"),
    };
    (result, String::from_utf8(out).unwrap(), node.requests)
}

fn all_whole() -> DamageSurvey {
    survey([whole(), whole(), whole()])
}

fn lost() -> DamageSurvey {
    survey([damaged(Unrepairable), damaged(Waiting), damaged(Waiting)])
}

fn with_node_2(change: impl FnOnce(&mut highwater_admin::damage::RepairTotals)) -> DamageSurvey {
    let mut survey = all_whole();
    change(survey.nodes.get_mut(&NodeId(2)).unwrap());
    survey
}

#[test]
fn verify_waits_for_the_checks_and_names_what_they_find() {
    let (result, text, requests) =
        run("log verify", &[all_whole(), with_node_2(|it| it.checks_left = 3), lost()]);
    assert_eq!(requests, [json!({"nodes": [1, 2, 3]})]);
    assert_eq!(result.unwrap_err().status, ExitStatus::Damaged);
    assert!(text.contains("--all:0    1     offsets 10 to 19  unrepairable\n"), "{text}");
    assert!(text.contains("`highwater partition accept-loss -- --all:0`"), "{text}");
}

#[test]
fn verify_asks_again_when_a_node_has_restarted() {
    let surveys = [all_whole(), with_node_2(|it| it.checks_left = 3), with_node_2(|it| it.started_ms = 2)];
    let (result, _, requests) = run("log verify", &surveys);
    assert_eq!((result, &requests[1..]), (Ok(()), &[json!({"nodes": [2]})][..]));
}

#[test]
fn verify_takes_no_node_for_whole_that_it_has_not_checked() {
    let surveys = [survey([whole(), Err(NoReportReason::Down), Err(NoReportReason::TooOld)])];
    for line in ["log verify", "log verify --no-wait"] {
        let why = run(line, &surveys).0.unwrap_err().message;
        assert!(why.contains("node 2 is down") && why.contains("node 3 runs a release"), "{why}");
    }
    assert_eq!(run("log verify --node 1", &surveys).0, Ok(()));
    assert_eq!(run("log verify --node 4", &surveys).0.unwrap_err().message, "node 4 is not in the cluster");
    let stuck = run("log verify", &[with_node_2(|it| it.checks_left = 3)]).0.unwrap_err();
    assert_eq!(stuck.message, "not checked: the check of node 2 does not advance");
}

#[test]
fn a_loss_is_only_shown_without_yes_and_only_for_the_chosen_partition() {
    let (result, text, requests) = run("partition accept-loss --all", &[lost()]);
    assert!(result.is_ok() && requests.is_empty() && text.contains("offsets 10 to 19"), "{text}");
    let (result, text, requests) = run("partition accept-loss other --yes", &[lost()]);
    assert!(result.is_ok() && requests.is_empty() && text.starts_with("nothing to give up"), "{text}");
}

#[test]
fn a_loss_that_a_dead_node_may_prevent_needs_force() {
    let waiting = survey([damaged(Waiting), whole(), Err(NoReportReason::Down)]);
    let (result, _, requests) = run("partition accept-loss --all --yes", std::slice::from_ref(&waiting));
    assert!(result.unwrap_err().message.contains("start node 3") && requests.is_empty());
    // The request is sent, and the scripted node does not act on it.
    let (result, _, requests) = run("partition accept-loss --all --yes --force", &[waiting]);
    assert!(result.unwrap_err().message.starts_with("not finished"));
    assert_eq!(requests, [json!([{"topic": "--all", "partition": 0, "node": 1}])]);
}

#[test]
fn a_partition_without_a_leader_is_named_and_does_not_keep_the_others_damaged() {
    let mut both = lost();
    let mut offline = both.replicas[1].clone();
    (offline.partition, offline.leader) = (1, None);
    both.replicas.push(offline);
    let (result, text, _) = run("partition accept-loss --all --yes", &[both, all_whole()]);
    let why = result.unwrap_err().message;
    assert!(why.starts_with("left out: --all:1") && why.contains("elect --unclean -- --all:1`"), "{why}");
    assert!(text.starts_with("--all:0: gave up"), "{text}");
}

#[test]
fn the_request_follows_the_leadership() {
    let mut passed = survey([whole(), damaged(Unrepairable), whole()]);
    passed.replicas[0].leader = Some(NodeId(2));
    let surveys = [lost(), all_whole(), passed, with_node_2(|it| it.lost_offsets = 4)];
    let (result, text, requests) = run("partition accept-loss --all --yes", &surveys);
    assert_eq!(requests.iter().map(|request| request[0]["node"].clone()).collect::<Vec<_>>(), [1, 2]);
    assert_eq!(
        (result, &*text),
        (Ok(()), "--all:0: gave up offsets 10 to 19\nlost within these ranges: 4 offsets\n")
    );
}
