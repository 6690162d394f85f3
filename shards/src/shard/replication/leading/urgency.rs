//! Sets the catch-up priority (urgency) of a follower outside the ISR, based on whether its lag shrinks.
//!
//! Catch-up traffic normally yields to replication within the ISR, which producers wait for. With that rule alone, a
//! follower could never catch up while producers saturate the disks and cores. To prevent this, each follower's
//! progress is checked once per [`ADJUST_INTERVAL`]. Its urgency rises by one step if its lag shrinks too slowly, and falls
//! by one step if its lag shrinks fast.

use std::time::Duration;

use crate::ids::Offset;
use crate::time::Instant;

/// The shortest time between two changes of a follower's catch-up priority (its "urgency").
const ADJUST_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of times that a lagging follower's limit on bytes in flight is doubled. Four doublings give 16 times
/// the normal limit.
const URGENCY_MAX: u8 = 4;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CatchUpUrgency {
    urgency: u8,
    /// The values at the last check: `(time, next offset to send to the follower, leader's log end offset)`.
    seen: Option<(Instant, Offset, Offset)>,
    /// Whether the follower has been sent the whole log at some point since the last progress check.
    was_at_end: bool,
}

impl CatchUpUrgency {
    /// Raises the follower's catch-up priority if its lag shrinks too slowly, and lowers the priority if the lag
    /// shrinks fast. The priority changes at most once per [`ADJUST_INTERVAL`].
    ///
    /// `next` is the next offset to send to the follower, and `end` is the leader's log end offset.
    pub fn adjust_priority(&mut self, now: Instant, next: Offset, end: Offset) {
        let Some((at, next_before, end_before)) = self.seen else {
            self.seen = Some((now, next, end));
            return;
        };
        if now < at + ADJUST_INTERVAL {
            return;
        }
        self.seen = Some((now, next, end));
        let [sent, grown, left] = [(next_before, next), (end_before, end), (next, end)]
            .map(|(from, to)| to.0.saturating_sub(from.0));
        // A follower that is almost at the end need not get closer any faster: it is close enough to enter the ISR.
        let (is_slow, is_far) = (sent < grown + grown / 4, left > grown / 4);
        if std::mem::take(&mut self.was_at_end) || sent > grown * 2 {
            self.urgency = self.urgency.saturating_sub(1);
        } else if is_slow && is_far {
            self.urgency = (self.urgency + 1).min(URGENCY_MAX);
        }
    }

    /// Notes that the follower has been sent all records up to the leader's log end.
    pub fn reached_end(&mut self) {
        self.was_at_end = true;
    }

    pub fn is_urgent(&self) -> bool {
        self.urgency > 0
    }

    /// Scales up a limit on bytes in flight for a follower that catches up too slowly. The factor is 1, 2, 4, 8 or 16.
    pub fn scale(&self, bytes: usize) -> usize {
        bytes.saturating_mul(1 << self.urgency)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the urgency after each second. Each element of `seconds` is
    /// `(records appended, records sent to the follower)`. The follower starts 1,000 records behind.
    fn urgencies(seconds: &[(u64, u64)]) -> Vec<u8> {
        let (mut next, mut end) = (0, 1000);
        let mut urgency = CatchUpUrgency::default();
        urgency.adjust_priority(Instant::ZERO, Offset(next), Offset(end));
        let seconds = seconds.iter().zip(1..);
        seconds
            .map(|(&(grown, sent), second)| {
                (next, end) = (next + sent, end + grown);
                urgency.adjust_priority(Instant::ZERO + ADJUST_INTERVAL * second, Offset(next), Offset(end));
                urgency.urgency
            })
            .collect()
    }

    #[test]
    fn who_does_not_come_closer_is_served_with_more_and_more_urgency() {
        assert_eq!(urgencies(&[(100, 10); 6]), [1, 2, 3, 4, 4, 4]);
        assert_eq!(urgencies(&[(100, 124), (100, 124)]), [1, 2]);
    }

    #[test]
    fn who_comes_closer_is_not_urgent_and_who_does_so_fast_makes_room() {
        assert_eq!(urgencies(&[(100, 126); 3]), [0, 0, 0]);
        assert_eq!(urgencies(&[(0, 1); 3]), [0, 0, 0], "a log that does not grow is caught up with one day");
        assert_eq!(
            urgencies(&[(100, 0), (100, 0), (50, 80), (50, 101), (50, 101), (50, 101)]),
            [1, 2, 2, 1, 0, 0]
        );
    }

    #[test]
    fn who_is_almost_there_stays_as_urgent_as_it_is() {
        assert_eq!(urgencies(&[(4000, 100), (4000, 7950), (4000, 4000), (4000, 3990)]), [1, 1, 1, 1]);
    }

    #[test]
    fn who_was_sent_all_there_is_makes_room() {
        let mut urgency = CatchUpUrgency { urgency: 2, ..CatchUpUrgency::default() };
        let mut adjust_priority = |second, is_at_end| {
            if is_at_end {
                urgency.reached_end();
            }
            urgency.adjust_priority(
                Instant::ZERO + ADJUST_INTERVAL * second,
                Offset(0),
                Offset(u64::from(second) * 100),
            );
            urgency.urgency
        };
        assert_eq!(
            [(0, false), (1, true), (2, true), (3, false)].map(|(s, is)| adjust_priority(s, is)),
            [2, 1, 0, 1]
        );
    }

    #[test]
    fn it_is_not_judged_before_its_time() {
        let mut urgency = CatchUpUrgency::default();
        for ms in [0, 500, 999] {
            urgency.adjust_priority(Instant::ZERO + Duration::from_millis(ms), Offset(0), Offset(ms));
        }
        assert!(!urgency.is_urgent());
        urgency.adjust_priority(Instant::ZERO + ADJUST_INTERVAL, Offset(0), Offset(1000));
        assert!(urgency.is_urgent());
        assert_eq!((urgency.scale(512), urgency.scale(usize::MAX)), (1024, usize::MAX));
    }
}
