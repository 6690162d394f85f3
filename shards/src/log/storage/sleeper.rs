//! Lets a job sleep until its deadline. Whoever borrows the job mutably wakes it, so no caller has to remember that.

use std::ops::{Deref, DerefMut};

use crate::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct Sleeper<T> {
    job: T,
    pub(super) alarm: Alarm,
}

/// The default is that of a job that is awake.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Alarm {
    rings_at: Instant,
    /// The deadline that the job had when it fell asleep. `rings_at <= due`.
    due: Option<Instant>,
}

impl Alarm {
    /// Rings at the job's deadline, or at `latest`. No driver wakes up for the latter.
    pub fn new(due: Option<Instant>, latest: Instant) -> Self {
        Self { rings_at: due.map_or(latest, |due| due.min(latest)), due }
    }

    pub fn due(self) -> Option<Instant> {
        self.due
    }

    pub fn is_set(self) -> bool {
        self.rings_at > Instant::ZERO
    }

    pub fn is_ringing(self, now: Instant) -> bool {
        self.rings_at <= now
    }

    /// Returns the deadline of a job that sleeps, and otherwise what `ask` gets from the job.
    #[inline]
    pub fn due_or(self, now: Instant, ask: impl FnOnce() -> Option<Instant>) -> Option<Instant> {
        if self.is_ringing(now) { ask() } else { self.due }
    }

    /// Whether this alarm rings in time for the deadline `due`.
    pub fn is_in_time_for(self, due: Option<Instant>) -> bool {
        due.is_none_or(|due| self.due.is_some_and(|known| known <= due))
    }
}

impl<T> Sleeper<T> {
    pub fn new(job: T) -> Self {
        Self { job, alarm: Alarm::default() }
    }

    #[cfg(test)]
    pub fn is_asleep(&self) -> bool {
        self.alarm.is_set()
    }

    /// Returns the job for a change that gives it no work.
    pub(super) fn without_waking(&mut self) -> &mut T {
        &mut self.job
    }
}

impl<T> Deref for Sleeper<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.job
    }
}

impl<T> DerefMut for Sleeper<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.alarm.rings_at = Instant::ZERO;
        &mut self.job
    }
}
