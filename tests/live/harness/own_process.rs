//! Gives a test a process of its own, for what concerns all threads.

use std::process::Command;

use super::node::free_ports;

/// Is set in the process that runs a single test, to the first of its [`PORTS`].
const IS_ALONE: &str = "LIVE_TEST_IS_ALONE";
/// The parent chooses them, since only it knows which ports other tests have chosen but not bound.
const PORTS: u16 = 32;

/// Returns the first port for a process that runs a single test.
pub fn first_port() -> Option<u16> {
    std::env::var(IS_ALONE).ok().map(|port| port.parse().unwrap())
}

/// Whether the calling test has its process to itself. If not, this runs the test again in such a process.
pub fn is_alone() -> bool {
    if first_port().is_some() {
        return true;
    }
    let (mut alone, test) = (Command::new(std::env::current_exe().unwrap()), std::thread::current());
    alone.args(["--exact", "--nocapture", test.name().unwrap()]).env(IS_ALONE, free_ports(PORTS).to_string());
    let output = alone.output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    println!("{said}");
    assert!(output.status.success() && said.contains(" 1 passed"));
    false
}
