//! Makes `cargo bench` run `highwater-bench host`.
//!
//! Cargo builds the dependencies of a benchmark with unwinding, and those of a program without. This package has no
//! dependencies, so that the engine is built only once, and shares that build with `cargo run --release`.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    let (marks, flags): (Vec<_>, Vec<_>) = std::env::args_os().skip(1).partition(|word| word == "--bench");
    // `cargo test --all-targets` runs this too, without the mark.
    if marks.is_empty() {
        return ExitCode::SUCCESS;
    }
    let mut cargo = Command::new(env!("CARGO"));
    // Build scripts watch the variables that describe this package, and would run again.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|start| name.to_string_lossy().starts_with(start)) {
            cargo.env_remove(name);
        }
    }
    let error = cargo
        .args(["run", "--release", "--package", "highwater-bench", "--", "host"])
        .args(["--dir", env!("CARGO_TARGET_TMPDIR")])
        .args(flags)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .exec();
    eprintln!("error: cargo could not be started: {error}");
    ExitCode::FAILURE
}
