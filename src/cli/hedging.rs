//! Hedged requests for the CLI: if a node is slow to answer, the same request also goes to another node. A CLI command
//! thus neither hangs on a frozen node nor gives up on a node that is merely slow.
//!
//! Each request runs on its own thread with its full timeout, while the command tries alternatives. An abandoned
//! request ends at its timeout, or when the process exits.

#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "driver: threads of a command")]

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::progress::{ProgressLine, step};
use highwater_base::error::{ExitStatus, Failure};

/// How long to wait for a node's response before also trying the next address.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// How long to wait before also trying the next address, if the first node has already answered this process.
/// Switching is a last resort, because another node may not have seen this process's changes yet.
const HEDGE_DELAY_IN_USE: Duration = Duration::from_secs(5);

/// The addresses from which this process has received a response, most recent first.
static IN_USE: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Runs `attempt` on one address after another, and returns the first success. `attempt` must be idempotent, because
/// the next address is tried as soon as an attempt fails or is slow.
///
/// If all attempts fail, returns all failures. If a node refuses the request, stops at once and returns only the
/// refusal.
pub(super) fn first_to_answer<T: Send + 'static>(
    mut addresses: Vec<String>,
    attempt: impl Fn(&str) -> Result<T, Failure> + Clone + Send + 'static,
) -> Result<T, Vec<Failure>> {
    let in_use = || IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
    let known = in_use().clone();
    addresses.sort_by_key(|at| known.iter().position(|used| used == at).unwrap_or(usize::MAX));
    let (sender, results) = channel();
    let (mut untried, mut progress) = (addresses.iter().enumerate(), ProgressLine::new());
    let (mut silent, mut failures) = (Vec::new(), Vec::new());
    while failures.len() < addresses.len() {
        let mut hedge_delay = HEDGE_DELAY;
        if let Some((index, at)) = untried.next() {
            if index == 0 && known.contains(at) {
                hedge_delay = HEDGE_DELAY_IN_USE;
            }
            silent.push(at.clone());
            let (at, attempt, sender) = (at.clone(), attempt.clone(), sender.clone());
            std::thread::spawn(move || drop(sender.send((attempt(&at), at))));
        }
        match results.recv_timeout(hedge_delay) {
            Ok((Ok(answer), at)) => {
                drop(progress);
                if let Some(first) = silent.first().filter(|first| **first != at) {
                    step(&format!("{first} has not answered; using {at}"));
                }
                let mut in_use = in_use();
                in_use.retain(|used| !silent.contains(used));
                in_use.insert(0, at);
                return Ok(answer);
            }
            Ok((Err(failure), _)) if failure.status == ExitStatus::Refused => return Err(vec![failure]),
            Ok((Err(failure), at)) => {
                silent.retain(|other| *other != at);
                failures.push(failure);
            }
            Err(_) => progress.show(&format!("waiting for {}", silent.join(" or "))),
        }
    }
    Err(failures)
}

/// Runs `request`, and shows `waiting` as the progress message in the meantime. Calls `check` every second, and
/// abandons the request if `check` fails.
pub(super) fn watch<T: Send + 'static>(
    waiting: &str,
    request: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    check: impl Fn() -> Result<(), Failure>,
) -> Result<T, Failure> {
    let ((sender, result), mut progress) = (channel(), ProgressLine::new());
    std::thread::spawn(move || drop(sender.send(request())));
    loop {
        match result.recv_timeout(HEDGE_DELAY) {
            Err(RecvTimeoutError::Timeout) => progress.show(waiting),
            ended => return ended.expect("a request does not panic"),
        }
        check()?;
    }
}
