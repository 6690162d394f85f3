//! Every `highwater` command of the manual is parsed. Blocks that are marked `sh run` are also run.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use clap::Parser as _;
use clap::error::ErrorKind;
use highwater::cli::Cli;
use rustix::process::{Pid, Signal, kill_process_group};

use super::{Page, check_pages};
use crate::node::{Home, free_port, without_own_settings};

/// Splits a line of shell into words, up to a comment.
fn words(line: &str) -> Vec<String> {
    let parts = line.split(" #").next().unwrap().split('\'').enumerate();
    let split = |(number, part): (usize, &str)| match number % 2 {
        0 => part.split_whitespace().map(String::from).collect(),
        _ => vec![part.to_owned()],
    };
    parts.flat_map(split).collect()
}

/// Returns what is wrong with each call of `highwater` in a line. A line that is not `is_whole` may leave out arguments.
fn refusals(line: &str, is_whole: bool) -> Vec<String> {
    let words = words(line);
    let calls = words.split(|word| ["|", "||", "&&", ">", "&"].contains(&&**word));
    let calls = calls.map(|call| call.strip_prefix(&["sudo".to_owned()]).unwrap_or(call));
    let calls =
        calls.filter(|call| call.first().is_some_and(|it| it.rsplit('/').next() == Some("highwater")));
    let refusal = |call: &[String]| {
        // A word in capitals stands for a value.
        let is_placeholder = |word: &str| word.chars().all(|c| c.is_ascii_uppercase() || c == '_');
        let known = call.iter().filter(|word| !word.starts_with('$') && *word != "COMMAND");
        let error =
            Cli::try_parse_from(known.map(|word| if is_placeholder(word) { "1" } else { word })).err()?;
        match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => None,
            ErrorKind::MissingRequiredArgument | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                if !is_whole =>
            {
                None
            }
            _ => Some(format!("`{line}`: {error}")),
        }
    };
    calls.filter_map(refusal).collect()
}

#[test]
fn every_command_is_understood() {
    assert_eq!(refusals("echo a | highwater topic produce t --no-such-flag # and so on", true).len(), 1);
    check_pages(|page| {
        let lines = page.code("sh").chain(page.code("sh run")).flat_map(str::lines);
        let quoted = page.quoted().flat_map(|line| refusals(&line, false));
        lines.flat_map(|line| refusals(line, true)).chain(quoted).collect()
    });
}

/// Runs the marked blocks of a page as one script, in an empty folder and on free ports.
fn run(page: &str) {
    let home = Home::new("manual");
    let mut script = Page::read(Path::new(page)).code("sh run").collect::<Vec<_>>().join("\n");
    assert!(script.contains("highwater serve"));
    for node in 1..=3 {
        for port in 92..=94 {
            script = format!("p{node}{port}={}\n", free_port())
                + &script.replace(&format!(":9{node}{port}"), &format!(":$p{node}{port}"));
        }
    }
    for port in 92..=94 {
        script = script.replace(&format!(":9${{n}}{port}"), &format!(":$((p${{n}}{port}))"));
    }
    // A slow machine needs longer than the commands wait by default, and must not fence nodes that are alive.
    let patient = r#"highwater() {
      if [ "$1" = serve ]; then "$PROGRAM" "$@" $TIMEOUTS; else "$PROGRAM" "$@" --timeout 120; fi
    }"#;
    let log = File::create(&home.log).unwrap();
    let mut shell = Command::new("bash");
    without_own_settings(&mut shell);
    shell.args(["-exo", "pipefail", "-c", &format!("{patient}\n{script}")]).current_dir(&home.root);
    shell.env("PROGRAM", env!("CARGO_BIN_EXE_highwater")).env("XDG_CONFIG_HOME", &home.root);
    shell.env("TIMEOUTS", home.timeout_flags());
    shell.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    let mut child = shell.process_group(0).spawn().unwrap();
    let status = child.wait().unwrap();
    // The script leaves its nodes running.
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    assert!(status.success(), "{}", fs::read_to_string(&home.log).unwrap());
}

#[test]
fn the_page_on_security_secures_a_cluster() {
    // The page makes its certificates with a program that README does not ask for.
    if let Err(why) = Command::new("openssl").arg("version").output() {
        assert!(std::env::var_os("HIGHWATER_NO_SKIP").is_none(), "this machine must have openssl: {why}");
        // The output of a passing test is not shown, except for what is written to the stream directly.
        return writeln!(std::io::stderr(), "SKIPPED, no openssl for the page on security: {why}").unwrap();
    }
    run("docs/security.md");
}

#[test]
fn the_page_on_operating_works_on_its_cluster() {
    run("docs/operate.md");
}

#[test]
fn the_page_on_cores_pins_a_node() {
    // The tutorial needs one core for the control thread and another for the shard.
    if rustix::thread::sched_getaffinity(None).unwrap().count() >= 2 {
        run("docs/cores.md");
    }
}
