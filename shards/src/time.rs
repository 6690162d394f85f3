//! The [`Instant`] type and a table of timers. The I/O drivers read the clock, and pass instants to the code that does
//! no I/O.
//!
//! Nothing here reads a clock.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::Hash;
use std::ops::{Add, Sub};
use std::time::Duration;

use crate::ids::Map;

/// A point in time on a monotonic clock, in nanoseconds. The I/O driver chooses the clock's origin, such as the time
/// when the driver started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(u64);

impl Instant {
    /// The origin of the clock, and the earliest instant.
    pub const ZERO: Self = Self(0);

    /// Returns the instant `nanos` nanoseconds after the clock's origin.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the nanoseconds since the clock's origin.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time since `earlier`, or zero if `earlier` is in fact later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, d: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.since(earlier)
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", Duration::from_nanos(self.0))
    }
}

/// Returns the first of several deadlines.
#[inline]
pub(crate) fn earliest<const N: usize>(deadlines: [Option<Instant>; N]) -> Option<Instant> {
    // This compiles to a few comparisons, which `flatten` and `min` do not.
    let (mut first, mut is_any) = (Instant(u64::MAX), false);
    for deadline in &deadlines {
        first = first.min(deadline.unwrap_or(first));
        is_any |= deadline.is_some();
    }
    is_any.then_some(first)
}

/// Rate-limits a log message to once per minute, for events that may occur very often.
#[derive(Clone, Copy, Default, Debug)]
pub struct LogLimit {
    quiet_until: Option<Instant>,
}

impl LogLimit {
    const QUIET: Duration = Duration::from_secs(60);

    /// Whether the message may be logged now. After returning true, this returns false for one minute.
    pub fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.quiet_until.is_none_or(|until| until <= now);
        if is_due {
            self.quiet_until = Some(now + Self::QUIET);
        }
        is_due
    }
}

/// A table of timers, with at most one deadline per key. It has no periodic tick, so it uses no CPU until a deadline is
/// due.
///
/// Timers with the same deadline fire in key order, which keeps simulations deterministic.
#[derive(Debug)]
pub struct TimerTable<K> {
    by_key: Map<K, Instant>,
    by_time: BTreeSet<(Instant, K)>,
}

impl<K> Default for TimerTable<K> {
    fn default() -> Self {
        Self { by_key: Map::default(), by_time: BTreeSet::new() }
    }
}

impl<K: Copy + Ord + Hash> TimerTable<K> {
    /// Sets or replaces the deadline of `key`.
    pub fn set(&mut self, key: K, at: Instant) {
        if let Some(old) = self.by_key.insert(key, at) {
            self.by_time.remove(&(old, key));
        }
        self.by_time.insert((at, key));
    }

    /// Sets the deadline of `key` to `at`, unless its current deadline is earlier.
    pub fn set_at_latest(&mut self, key: K, at: Instant) {
        if self.by_key.get(&key).is_none_or(|old| *old > at) {
            self.set(key, at);
        }
    }

    /// Whether the timer `key` is set.
    pub fn is_set(&self, key: K) -> bool {
        self.by_key.contains_key(&key)
    }

    /// Removes the deadline of `key`, if it has one.
    pub fn cancel(&mut self, key: K) {
        if let Some(old) = self.by_key.remove(&key) {
            self.by_time.remove(&(old, key));
        }
    }

    /// Returns the earliest deadline of any key.
    pub fn next(&self) -> Option<Instant> {
        self.by_time.first().map(|&(at, _)| at)
    }

    /// Removes and returns one key whose deadline is at or before `now`. Call it until it returns `None`.
    pub fn pop_due(&mut self, now: Instant) -> Option<K> {
        let &(at, key) = self.by_time.first()?;
        if at > now {
            return None;
        }
        self.by_time.pop_first();
        self.by_key.remove(&key);
        Some(key)
    }

    /// Returns the number of deadlines that are set, including those that are due.
    pub fn len(&self) -> usize {
        self.by_time.len()
    }

    /// Whether no deadline is set.
    pub fn is_empty(&self) -> bool {
        self.by_time.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limited_line_is_due_once_a_minute() {
        let mut limit = LogLimit::default();
        let mut is_due = |seconds| limit.is_due(Instant::ZERO + Duration::from_secs(seconds));
        assert_eq!(
            [0, 0, 59, 60, 61, 119, 120].map(&mut is_due),
            [true, false, false, true, false, false, true]
        );
    }

    #[test]
    fn timers_fire_in_order_and_once() {
        let mut t = TimerTable::default();
        t.set('b', Instant::from_nanos(2));
        t.set('a', Instant::from_nanos(2));
        t.set('c', Instant::from_nanos(1));
        t.set('c', Instant::from_nanos(9));
        t.set('d', Instant::from_nanos(1));
        t.cancel('d');
        assert_eq!(t.next(), Some(Instant::from_nanos(2)));
        assert_eq!(t.pop_due(Instant::from_nanos(1)), None);
        assert_eq!(t.pop_due(Instant::from_nanos(5)), Some('a'));
        assert_eq!(t.pop_due(Instant::from_nanos(5)), Some('b'));
        assert_eq!(t.pop_due(Instant::from_nanos(5)), None);
        assert_eq!(t.pop_due(Instant::from_nanos(9)), Some('c'));
        assert!(t.is_empty() && t.next().is_none());
    }
}
