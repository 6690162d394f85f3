//! Limits the log lines about events that strike many partitions at once, as when a node rejoins.
//!
//! The first lines of each kind in a period are logged as `info`. The others are logged as `debug`, and one line at the
//! end of the period gives their number.

use std::fmt::Arguments;
use std::time::Duration;

use litemap::LiteMap;

use crate::ids::ShardId;
use crate::time::Instant;

const PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of `info` lines of one kind in one period.
const LINES_MAX: u64 = 5;

/// A kind of event that is logged for a partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum LogLineKind {
    IsrProposed,
    IsrRefused,
    HeldInVain,
    FollowerDiverged,
    Truncated,
    Emptied,
    Compared,
    Uncompared,
    Repaired,
    Rebuilt,
    Reread,
    Resigned,
    LeftFullDisk,
    PutOff,
    Undrained,
}

impl LogLineKind {
    fn plural(self) -> &'static str {
        match self {
            Self::IsrProposed => "proposed ISR changes",
            Self::IsrRefused => "refused ISR changes",
            Self::HeldInVain => "commits that waited in vain for a follower to enter the ISR",
            Self::FollowerDiverged => "followers' logs that diverge",
            Self::Truncated => "logs truncated where the leader's log diverges",
            Self::Emptied => "logs restarted where the leader's log begins",
            Self::Compared => "leaderships transferred to a replica with a better log",
            Self::Uncompared => "leaders whose logs too few replicas have confirmed",
            Self::Repaired => "repaired replicas",
            Self::Rebuilt => "elected logs that have lost their checkpoint",
            Self::Reread => "rebuilt logs that are checked against another replica's leader epochs",
            Self::Resigned => "leaderships transferred because the disk stands still",
            Self::LeftFullDisk => "leaderships transferred because the disk is full",
            Self::PutOff => "planned changes that are put off",
            Self::Undrained => "leaderships transferred at this stop to a replica that had not caught up",
        }
    }
}

/// The events of the current period.
#[derive(Debug, Default)]
pub(super) struct LogLineLimiter {
    end: Instant,
    counts: LiteMap<LogLineKind, u64>,
}

impl LogLineLimiter {
    /// Counts an event, and returns whether it gets a line of its own.
    fn count(&mut self, now: Instant, kind: LogLineKind) -> bool {
        // A period with surplus events ends only when they are reported.
        if self.end <= now && self.counts.values().all(|count| *count <= LINES_MAX) {
            *self = Self { end: now + PERIOD, counts: LiteMap::new() };
        }
        let count = self.counts.entry(kind).or_default();
        *count += 1;
        *count <= LINES_MAX
    }

    /// Ends the period. Returns the number of events of each kind that got no line.
    fn take_suppressed(&mut self) -> impl Iterator<Item = (LogLineKind, u64)> + use<> {
        let counts = std::mem::take(self).counts.into_iter();
        counts.filter(|(_, count)| *count > LINES_MAX).map(|(kind, count)| (kind, count - LINES_MAX))
    }

    /// Logs an event of one partition. Returns when [`Self::log_summary`] is due, if the event got no line of its own.
    pub fn log(&mut self, now: Instant, kind: LogLineKind, line: Arguments<'_>) -> Option<Instant> {
        if !self.count(now, kind) {
            tracing::debug!("{line}");
            return Some(self.end);
        }
        match kind {
            LogLineKind::Undrained => tracing::warn!("{line}"),
            _ => tracing::info!("{line}"),
        }
        None
    }

    pub fn log_summary(&mut self, shard: ShardId) {
        for (kind, count) in self.take_suppressed() {
            tracing::info!(%shard, "{}: {count} more; `log.level: debug` names each", kind.plural());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_gets_a_line_or_is_counted_and_rare_events_all_get_lines() {
        let (mut log_lines, mut now) = (LogLineLimiter::default(), Instant::ZERO);
        assert_eq!((0..1000).filter(|_| log_lines.count(now, LogLineKind::IsrProposed)).count(), 5);
        assert!(log_lines.count(now, LogLineKind::Truncated), "one kind does not hide another");
        now = now + PERIOD;
        assert!(!log_lines.count(now, LogLineKind::IsrProposed), "the summary is still due");
        assert_eq!(Vec::from_iter(log_lines.take_suppressed()), [(LogLineKind::IsrProposed, 996)]);
        for _ in 0..20 {
            assert!(log_lines.count(now, LogLineKind::IsrProposed));
            now = now + PERIOD / 4;
        }
        assert_eq!(log_lines.take_suppressed().count(), 0);
    }
}
