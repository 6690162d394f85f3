//! Decides which connection of a worker may send a new request, and when that request was due.

use super::WorkerPlan;
use crate::load::DueRequest;
use crate::load::connection::RequestSupply;
use crate::load::linger::Accumulators;
use crate::load::recorder::MeasuredWindow;
use crate::load::schedule::{LoadPacing, OpenLoopSchedule};

/// Supplies new requests. In an open loop, it supplies the requests that are due by the schedule. In a closed loop, it
/// supplies a request whenever a connection has room for one.
pub struct LoadSource {
    pace: LoadPacing,
    window: MeasuredWindow,
    /// No new request is sent at or after this time. It is the end of the measured
    /// window, or `u64::MAX` for consumers that wait for the [`ConsumeTarget`](super::ConsumeTarget).
    stop_ns: u64,
    quota_left: Option<u64>,
    conns: u64,
    /// Number of requests whose scheduled send time has come. Used only in open-loop runs.
    released: u64,
    /// For each connection, the number of scheduled requests that this source has handed out to it. Used only in
    /// open-loop runs.
    taken: Vec<u64>,
    is_stopped: bool,
    /// With [`LoadPacing::Lingering`], this takes the place of `released` and `taken`.
    accumulators: Option<Accumulators>,
}

impl LoadSource {
    /// Creates the source of a worker with `conns` connections.
    pub fn new(plan: &WorkerPlan, conns: usize) -> LoadSource {
        let accumulators = match plan.pace {
            LoadPacing::Lingering(schedule, rules) => {
                Some(Accumulators::new(schedule, rules, plan.window.end_ns, conns))
            }
            LoadPacing::Closed | LoadPacing::Open(_) => None,
        };
        LoadSource {
            accumulators,
            pace: plan.pace,
            window: plan.window,
            stop_ns: if plan.consume_target.is_some() { u64::MAX } else { plan.window.end_ns },
            quota_left: plan.quota,
            conns: conns as u64,
            released: 0,
            taken: vec![0; conns],
            is_stopped: false,
        }
    }

    /// Returns the time at which the next open-loop request becomes due. Returns `None` if there is no further request,
    /// or if this is a closed-loop run.
    pub fn next_release_ns(&self) -> Option<u64> {
        match self.pace {
            LoadPacing::Open(schedule) if !self.is_over() => {
                Some(schedule.due_ns(self.released)).filter(|due| *due < self.stop_ns)
            }
            _ => self.accumulators.as_ref()?.next_ready_ns(),
        }
    }

    /// Takes the next request from the schedule if it is due, and returns the index of its connection.
    pub fn release(&mut self, now_ns: u64) -> Option<usize> {
        if let Some(accumulators) = &mut self.accumulators {
            return accumulators.release(now_ns);
        }
        let due = self.next_release_ns()?;
        if due > now_ns {
            return None;
        }
        if due >= self.window.start_ns
            && let Some(left) = self.quota_left.as_mut()
        {
            *left -= 1;
        }
        let conn = self.released % self.conns;
        self.released += 1;
        Some(conn as usize)
    }

    pub fn is_over(&self) -> bool {
        self.is_stopped || self.quota_left == Some(0)
    }

    /// Returns the backlog: the number of requests whose scheduled send time has come, but which have not been sent
    /// yet.
    pub fn owed(&self) -> u64 {
        match self.pace {
            LoadPacing::Open(_) => self.released - self.taken.iter().sum::<u64>(),
            _ => self.accumulators.as_ref().map_or(0, Accumulators::unfinished),
        }
    }

    /// Removes the oldest request from a connection's backlog, and returns the request's scheduled send time. `conn` is
    /// the connection's index.
    pub fn take_owed(&mut self, conn: usize) -> Option<u64> {
        if let Some(accumulators) = &mut self.accumulators {
            return Some(accumulators.take(conn, u64::MAX)?.due_ns);
        }
        let (schedule, n) = self.owed_to(conn)?;
        self.taken[conn] += 1;
        Some(schedule.due_ns(n))
    }

    /// Ends the supply of new requests.
    pub fn stop(&mut self, now_ns: u64) {
        self.is_stopped = true;
        self.accumulators.iter_mut().for_each(|accumulators| accumulators.stop(now_ns));
    }

    fn owed_to(&self, conn: usize) -> Option<(OpenLoopSchedule, u64)> {
        let LoadPacing::Open(schedule) = self.pace else { return None };
        let n = self.taken[conn] * self.conns + conn as u64;
        (n < self.released).then_some((schedule, n))
    }
}

impl RequestSupply for LoadSource {
    fn next_due(&mut self, conn: usize, now_ns: u64) -> Option<DueRequest> {
        let due_ns = match self.pace {
            LoadPacing::Closed => {
                if self.is_over() || now_ns >= self.stop_ns {
                    return None;
                }
                if now_ns >= self.window.start_ns
                    && let Some(left) = self.quota_left.as_mut()
                {
                    *left -= 1;
                }
                now_ns
            }
            LoadPacing::Open(_) => self.take_owed(conn)?,
            LoadPacing::Lingering(..) => return self.accumulators.as_mut()?.take(conn, now_ns),
        };
        Some(DueRequest { due_ns, gathered: None })
    }
}
