//! Limits the lines that say why a core's clients are turned away. One that retries must not hide the others.

use std::net::IpAddr;
use std::time::Duration;

use highwater_shards::time::Instant;

const WINDOW: Duration = Duration::from_secs(60);
/// The most lines within the window: of one address and kind of event, and in all.
const ALIKE_MAX: usize = 8;
const LINES_MAX: usize = 128;
const CHARS_MAX: usize = 400;

#[derive(Default)]
pub(super) struct CloseLog {
    recent: Vec<LoggedLine>,
    unlogged: u64,
}

struct LoggedLine {
    at: Instant,
    kind: (IpAddr, &'static str),
    why: String,
}

impl CloseLog {
    /// Returns how many lines were left out since the last one, or `None` if this one is left out too.
    pub fn note(&mut self, now: Instant, from: IpAddr, event: &'static str, why: &str) -> Option<u64> {
        self.recent.retain(|line| now.since(line.at) < WINDOW);
        let alike = || self.recent.iter().filter(|line| line.kind == (from, event));
        if self.recent.len() >= LINES_MAX
            || alike().count() >= ALIKE_MAX
            || alike().any(|line| line.why == why)
        {
            self.unlogged += 1;
            return None;
        }
        self.recent.push(LoggedLine { at: now, kind: (from, event), why: why.to_owned() });
        Some(std::mem::take(&mut self.unlogged))
    }
}

/// A reason may quote the client, who must not write lines of its own.
pub(super) fn printable(why: &str) -> String {
    why.chars()
        .take(CHARS_MAX)
        .map(|char| if char.is_control() { char::REPLACEMENT_CHARACTER } else { char })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_retries_hides_no_other_reason_or_address() {
        let (mut log, now) = (CloseLog::default(), Instant::ZERO);
        let mut lines = |at, hosts: std::ops::Range<u32>, event, reasons: u32| {
            let all =
                hosts.flat_map(|host| (0..500).map(move |n| (host.to_be_bytes(), (n % reasons).to_string())));
            Vec::from_iter(all.filter_map(|(host, why)| log.note(at, host.into(), event, &why)))
        };
        assert_eq!(lines(now, 0..1, "login", 1), [0]);
        assert_eq!(lines(now, 0..1, "failed", 2), [499, 0]);
        assert_eq!(lines(now, 1..2, "failed", 500).len(), ALIKE_MAX);
        assert_eq!(lines(now, 2..200, "failed", 1).len(), LINES_MAX - ALIKE_MAX - 3);
        assert_eq!(lines(now + WINDOW, 0..1, "login", 1).len(), 1);
        assert_eq!(printable(&"a\n".repeat(1000)), "a\u{fffd}".repeat(CHARS_MAX / 2));
    }
}
