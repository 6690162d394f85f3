//! Checks that the system recovers within a bounded time after the last fault (invariant I11). By then:
//!
//! - all waiting requests have ended
//! - every partition accepts records
//! - every log can be read from start to end

use std::time::Duration;

use super::{Violation, broken};

pub const NAME: &str = "I11 liveness";

/// Longest time that a clean stop may take.
pub const STOP_MAX: Duration = Duration::from_secs(25);

/// Returns the limit on the simulated time between the last fault and the end of the run. Within this limit, the system
/// must recover and every log must be read back.
///
/// Some workloads `take_long`, such as an operator's steps or consumer groups. An unresponsive member delays a
/// rebalance by its session timeout plus the rebalance timeout. The same can happen in the next rebalance. After a
/// loss of records, an election may take its whole wait for the other replicas.
pub fn bound(take_long: bool) -> Duration {
    Duration::from_secs(if take_long { 150 } else { 30 })
}

pub fn stuck(what: &str) -> Violation {
    broken(NAME, format!("{what}, long after the faults ended"))
}
