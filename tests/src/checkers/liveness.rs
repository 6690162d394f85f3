//! I11: within a bounded time after the last fault, all waiting requests end,
//! every partition accepts records, and every log is readable as a whole.

use std::time::Duration;

use super::{Violation, broken};

pub const NAME: &str = "I11 liveness";

/// Longest time that a clean stop may take.
pub const STOP_MAX: Duration = Duration::from_secs(25);

/// Returns the longest allowed virtual time from the end of the faults to the end of the final audit. It is longer with
/// consumer `groups`: a silent member delays a rebalance by its session timeout plus the rebalance timeout, and the
/// next rebalance may be delayed again.
pub fn bound(groups: bool) -> Duration {
    Duration::from_secs(if groups { 150 } else { 30 })
}

pub fn stuck(what: &str) -> Violation {
    broken(NAME, format!("{what}, long after the faults ended"))
}
