//! Decides when requests are due. The open-loop schedule is fixed before the run and never waits for an answer: a
//! request that the server or this client delays keeps its due time, and its latency includes the delay.

/// The open-loop schedule of one worker: its n-th request is due at `first_ns + n * period`.
#[derive(Clone, Copy, Debug)]
pub struct OpenLoopSchedule {
    first_ns: u64,
    /// The period in nanoseconds is `numerator / denominator`. It is a fraction, so that the rate does not drift.
    numerator: u128,
    denominator: u128,
}

impl OpenLoopSchedule {
    /// Creates the send schedule of one worker thread. The worker gets the fraction `share / conns` of the total rate.
    /// - `rate`: requests per second of all workers together.
    /// - `share`: number of this worker's connections.
    /// - `conns`: number of connections of all workers together.
    /// - `phase`: this worker's index, which staggers the workers' first requests.
    pub fn new(rate: f64, share: usize, conns: usize, phase: usize) -> OpenLoopSchedule {
        assert!(rate > 0.0 && share > 0 && share <= conns);
        // The lowest rate is a thousandth of a request per second, which is one request in about 17 minutes.
        let milli_rate = ((rate * 1e3) as u128).max(1);
        let numerator = 1_000_000_000_000 * conns as u128;
        let denominator = milli_rate * share as u128;
        let first_ns = (1_000_000_000_000 / milli_rate * phase as u128) as u64;
        OpenLoopSchedule { first_ns, numerator, denominator }
    }

    /// Moves the whole schedule to a later start.
    pub fn starting_at(mut self, start_ns: u64) -> OpenLoopSchedule {
        self.first_ns += start_ns;
        self
    }

    pub fn due_ns(&self, n: u64) -> u64 {
        self.first_ns + (u128::from(n) * self.numerator / self.denominator) as u64
    }

    /// Returns how many are due at or before `at_ns`.
    pub fn count_until(&self, at_ns: u64) -> u64 {
        (u128::from((at_ns + 1).saturating_sub(self.first_ns)) * self.denominator).div_ceil(self.numerator)
            as u64
    }
}

#[derive(Clone, Copy, Debug)]
pub struct LingerRules {
    pub batch_max: u64,
    pub linger_ns: u64,
    /// Whether latency counts from when the batch was ready, and not from when each record was due.
    pub counts_from_batch: bool,
}

/// What decides when the next request is sent.
#[derive(Clone, Copy, Debug)]
pub enum LoadPacing {
    /// Closed loop: a connection sends a new request whenever it is below its limit of in-flight requests.
    Closed,
    /// Requests are sent when the schedule makes them due.
    Open(OpenLoopSchedule),
    /// The schedule makes single records due, and each connection gathers them into batches.
    Lingering(OpenLoopSchedule, LingerRules),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_odd_rate_does_not_drift() {
        let schedule = OpenLoopSchedule::new(333.333, 1, 1, 0);
        assert_eq!(schedule.due_ns(0), 0);
        let drift = schedule.due_ns(333_333).abs_diff(1_000_000_000_000);
        assert!(drift < 10, "off by {drift} ns after 1000 s");
    }

    #[test]
    fn workers_share_the_rate_by_their_connections() {
        let (a, b) = (OpenLoopSchedule::new(1000.0, 3, 4, 0), OpenLoopSchedule::new(1000.0, 1, 4, 1));
        let due = |s: &OpenLoopSchedule| (0..10_000).take_while(|n| s.due_ns(*n) < 1_000_000_000).count();
        assert_eq!(due(&a), 750);
        assert_eq!(due(&b), 250);
    }
}
