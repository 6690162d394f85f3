//! Finds the commit that `highwater --version` prints: the variable `HIGHWATER_COMMIT`, or else that of the checkout.

use std::env;
use std::path::Path;
use std::process::Command;

const SOURCES: [&str; 4] = ["../../Cargo.lock", "../../Cargo.toml", "../../shards/src", "../../src"];

fn main() {
    println!("cargo::rerun-if-env-changed=HIGHWATER_COMMIT");
    let given = env::var("HIGHWATER_COMMIT").ok().filter(|commit| !commit.is_empty());
    // `cargo run` passes this variable on, and a node refuses unknown ones that begin with its name.
    println!("cargo::rustc-env=BUILD_COMMIT={}", given.or_else(checked_out).as_deref().unwrap_or("unknown"));
}

fn checked_out() -> Option<String> {
    // A vendored copy must not take the commit of the repository around it.
    if !(Path::new("../../.git").exists() && Path::new("../../shards/Cargo.toml").exists()) {
        return None;
    }
    // A rerun recompiles the crate, so the commit is that at which the sources last changed in this checkout.
    for path in SOURCES {
        println!("cargo::rerun-if-changed={path}");
    }
    let commit = git(&["rev-parse", "--short=8", "HEAD"])?;
    let changes = git(&[&["--no-optional-locks", "status", "--porcelain", "--"], &SOURCES[..]].concat())?;
    Some(if changes.is_empty() { commit } else { format!("{commit}-modified") })
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
