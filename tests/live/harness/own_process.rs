//! Gives a test a process of its own, for what concerns all threads.

use std::process::Command;

/// Is set in the process that runs a single test.
const IS_ALONE: &str = "LIVE_TEST_IS_ALONE";

/// Whether the calling test has its process to itself. If not, this runs the test again in such a process.
pub fn is_alone() -> bool {
    if std::env::var_os(IS_ALONE).is_some() {
        return true;
    }
    let (mut alone, test) = (Command::new(std::env::current_exe().unwrap()), std::thread::current());
    let output =
        alone.args(["--exact", "--nocapture", test.name().unwrap()]).env(IS_ALONE, "1").output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    println!("{said}");
    assert!(output.status.success() && said.contains(" 1 passed"));
    false
}
