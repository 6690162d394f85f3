//! Checks that requests are answered exactly once, in order, and in bounded time (invariant I9). Requests on a
//! connection that closes need no answer.

use std::time::Duration;

use highwater_shards::time::Instant;

use super::{CheckResult, broken};
use crate::wire::WireCall;

pub const NAME: &str = "I9 answered";

/// Extra time that the node gets to answer a request, on top of the request's own timeout. This is ample, because a
/// simulated disk delays an operation by a few tenths of a second at most.
pub const ALLOWANCE: Duration = Duration::from_secs(5);

/// Checks that an answer belongs to the oldest open call of its connection.
/// `correlation` is the id in the answer, and `expected` that of the call.
pub fn on_answer(correlation: u32, expected: Option<u32>) -> CheckResult {
    match expected {
        Some(e) if e == correlation => Ok(()),
        Some(e) => {
            Err(broken(NAME, format!("the answer to call {correlation} came where {e} is the oldest")))
        }
        None => Err(broken(NAME, format!("an answer to call {correlation}, though none is open"))),
    }
}

/// Checks that a connection's oldest unanswered request has not waited too long. Do not call this while the client has
/// paused reading responses.
pub fn on_waiting(open: &WireCall, sent_at: Instant, now: Instant) -> CheckResult {
    if now.since(sent_at) > open.patience() + ALLOWANCE {
        let waited = now.since(sent_at);
        return Err(broken(NAME, format!("no answer and no close after {waited:?}: {open:?}")));
    }
    Ok(())
}
