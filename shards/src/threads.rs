//! Starts the engine's threads.

use std::io;
use std::thread::{Builder, JoinHandle};

/// Rust's default, which `RUST_MIN_STACK` may raise but not lower.
const STACK_BYTES_MIN: usize = 2 << 20;

/// Returns the builder of a thread whose stack is large enough.
pub fn builder(name: &str) -> Builder {
    let wanted = std::env::var("RUST_MIN_STACK").ok().and_then(|bytes| bytes.parse().ok());
    Builder::new().name(name.into()).stack_size(STACK_BYTES_MIN.max(wanted.unwrap_or(0)))
}

/// Starts a thread, which inherits the cores, the policy and the blocked signals of the calling one.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    builder(name).spawn(work).map_err(|error| explain(name, &error))
}

/// Adds to the error of a thread's start what to do about it.
pub fn explain(name: &str, error: &io::Error) -> io::Error {
    let advice = "raise the limit on processes (`ulimit -u`, in a container `--pids-limit`)";
    io::Error::new(error.kind(), format!("cannot start the thread `{name}`: {error}; {advice}"))
}
