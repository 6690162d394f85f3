//! What releases promised, held against this build: programs written against them keep working, and what they stored
//! opens whole.
//!
//! Each release has a folder here, written by `make.py` with that release's binary, and by `names.py` from its sources.

mod folders;
mod level_5;
mod program;
mod program_with_handles;
mod surface;

use std::path::{Path, PathBuf};

/// The commits that count as released.
const RELEASES: [&str; 7] =
    ["4281d30", "d425cae", "af744654", "dd2c0d76", "8d684e0f", "412f3175", "f722126c"];

fn noted(release: &str, file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(release).join(file)
}

fn lines(release: &str, file: &str) -> Vec<String> {
    let path = noted(release, file);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    text.lines().map(str::to_owned).collect()
}
