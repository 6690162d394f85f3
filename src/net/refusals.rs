//! Counts refused connections by reason and limits their log lines: at most one a minute for each address.
//!
//! This module is pure: the time is an argument.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use litemap::LiteMap;

/// Minimum time between two log lines about one address.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of addresses whose log lines are rate-limited separately. All further addresses share one limit.
const ADDRESSES_MAX: usize = 1024;

/// The address that a log line is about. The port of an inbound connection is left out, because it is random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RefusedAddress {
    Inbound(IpAddr),
    Outbound(SocketAddr),
    /// The overflow bucket. At most [`ADDRESSES_MAX`] addresses have their own rate limit for log lines. All further
    /// addresses share the rate limit of this bucket.
    Overflow,
}

#[derive(Default)]
pub struct RefusalLog {
    by_reason: LiteMap<&'static str, u64>,
    quiet: LiteMap<RefusedAddress, LogSuppression>,
}

struct LogSuppression {
    until: Duration,
    suppressed: u64,
}

impl RefusalLog {
    /// Counts a refusal that does not need a log line.
    pub fn count(&mut self, reason: &'static str) {
        *self.by_reason.entry(reason).or_default() += 1;
    }

    /// Counts a refusal. Returns `None` if its log line is to be suppressed. Otherwise returns how many lines were
    /// suppressed since the previous line about `who`. `now` is a monotonic time with an arbitrary origin.
    pub fn note(&mut self, now: Duration, who: RefusedAddress, reason: &'static str) -> Option<u64> {
        self.count(reason);
        let mut who = who;
        if !self.quiet.contains_key(&who) && self.quiet.len() >= ADDRESSES_MAX {
            self.quiet.retain(|_, quiet| quiet.until > now);
            if self.quiet.len() >= ADDRESSES_MAX {
                who = RefusedAddress::Overflow;
            }
        }
        let quiet = self.quiet.entry(who).or_insert(LogSuppression { until: now, suppressed: 0 });
        if quiet.until > now {
            quiet.suppressed += 1;
            return None;
        }
        quiet.until = now + LOG_INTERVAL;
        Some(std::mem::take(&mut quiet.suppressed))
    }

    /// Returns the number of refusals for each reason, sorted by the reason's name.
    pub fn counts(&self) -> Vec<(&'static str, u64)> {
        self.by_reason.iter().map(|(reason, count)| (*reason, *count)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(n: u32) -> RefusedAddress {
        RefusedAddress::Inbound(IpAddr::from(n.to_be_bytes()))
    }

    #[test]
    fn an_address_gets_one_line_a_minute_with_the_count_of_what_was_not_told() {
        let mut refusals = RefusalLog::default();
        let at = Duration::from_secs;
        assert_eq!(refusals.note(at(0), from(1), "a"), Some(0));
        for second in 0..59 {
            assert_eq!(refusals.note(at(second), from(1), "b"), None);
        }
        assert_eq!(refusals.note(at(1), from(2), "a"), Some(0), "another address has its own line");
        assert_eq!(refusals.note(at(60), from(1), "a"), Some(59));
        assert_eq!(refusals.note(at(120), from(1), "a"), Some(0));
        assert_eq!(refusals.counts(), [("a", 4), ("b", 59)]);
    }

    #[test]
    fn more_addresses_than_are_kept_apart_share_a_line_and_take_no_memory() {
        let mut refusals = RefusalLog::default();
        let lines = (0..100_000).filter(|n| refusals.note(Duration::ZERO, from(*n), "a").is_some()).count();
        assert_eq!(lines, ADDRESSES_MAX + 1);
        assert_eq!(refusals.quiet.len(), ADDRESSES_MAX + 1);
        let later = Duration::from_secs(61);
        assert_eq!(refusals.note(later, from(200_000), "a"), Some(0));
        assert_eq!(refusals.quiet.len(), 1, "the old ones made room");
    }
}
