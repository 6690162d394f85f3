//! Runs `highwater` commands against one node, and checks how they end.

use std::io::Write as _;
use std::process::{Command, Stdio};

use crate::node::{Home, without_own_settings};

pub const REFUSED: i32 = 1;
pub const DAMAGED: i32 = 6;

/// Runs a command against the node of `home`. Returns its exit status, and what it printed.
pub fn run_with(home: &Home, line: &str, input: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater"));
    without_own_settings(&mut command);
    command
        .env("HIGHWATER_ADMIN", home.admin.to_string())
        .env("HIGHWATER_BOOTSTRAP", home.client.to_string());
    command.env("XDG_CONFIG_HOME", &home.root).current_dir(&home.root).args(line.split(' '));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    println!("$ highwater {line}\n{said}");
    (output.status.code().unwrap(), said.into_owned())
}

#[track_caller]
pub fn ends(home: &Home, line: &str, status: i32, words: &str) {
    let (ended, said) = run_with(home, line, "");
    assert!(
        ended == status && said.contains(words),
        "{line}: expected status {status} and `{words}`: {ended}"
    );
}
