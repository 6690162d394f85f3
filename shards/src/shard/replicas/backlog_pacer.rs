//! Slows bulk to the disk's pace before the journal's backlog reaches its limit.
//!
//! At the limit, answers wait until several flushes have made room, and all writers then rush in at once. So within
//! the last part of the backlog, each appended byte is worth a short pause instead, in which answers are held. The disk
//! has work all the while, so a wrong estimate of its rate costs no throughput.

use std::time::Duration;

use crate::time::Instant;

/// The size of the paced part of the backlog, unless that is more than half of it. It holds four group commits.
const PACED_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Each flush leaves this many eighths of the estimate before it.
const KEPT_EIGHTHS: u32 = 7;

#[derive(Debug, Default)]
pub(super) struct BacklogPacer {
    /// The backlog at which pauses begin, and the one at which the journal's own limit takes over, in bytes.
    paced: std::ops::Range<u64>,
    backlog_bytes: u64,
    /// When the last flush ended, if the disk has had much to do ever since.
    busy_since: Option<Instant>,
    /// The bytes of recent flushes, and the time that they took.
    drained: (u64, Duration),
    /// Stays until [`Self::end_pause`], so that no answer overtakes those that are held.
    pause_until: Option<Instant>,
}

impl BacklogPacer {
    pub fn new(backlog_bytes_max: u64) -> Self {
        let paced = backlog_bytes_max - PACED_BYTES_MAX.min(backlog_bytes_max / 2)..backlog_bytes_max;
        Self { paced, ..Self::default() }
    }

    /// Notes an append of `len` bytes. Returns the end of the pause, if there is one.
    pub fn on_appended(&mut self, now: Instant, len: usize) -> Option<Instant> {
        self.backlog_bytes += len as u64;
        let (excess, (bytes, time)) = (self.backlog_bytes.checked_sub(self.paced.start)?, self.drained);
        if bytes == 0 {
            return None;
        }
        // The pause equals the disk's time in the middle of the paced part, so the backlog settles there.
        let width = (self.paced.end - self.paced.start).max(1);
        let factor = 0.5 + excess.min(width) as f64 / width as f64;
        let time_for = |len: f64| time.mul_f64(len / bytes as f64);
        let end = self.pause_until.map_or(now, |until| until.max(now)) + time_for(len as f64 * factor);
        // Writers that wait for no answer would otherwise pile up a pause that outlasts them.
        self.pause_until = Some(end.min(now + time_for(width as f64 / 2.0)));
        self.pause_until
    }

    /// Notes that a flush has left a backlog of `backlog_bytes`. Returns whether a pause should end now.
    pub fn on_flushed(&mut self, now: Instant, backlog_bytes: u64) -> bool {
        let flushed_bytes =
            std::mem::replace(&mut self.backlog_bytes, backlog_bytes).saturating_sub(backlog_bytes);
        if let Some(since) = self.busy_since {
            let (bytes, time) = self.drained;
            let kept_bytes = bytes * u64::from(KEPT_EIGHTHS) / 8;
            self.drained = (kept_bytes + flushed_bytes, time * KEPT_EIGHTHS / 8 + (now - since));
        }
        self.busy_since = (backlog_bytes >= (self.paced.end - self.paced.start) / 4).then_some(now);
        backlog_bytes < self.paced.start && self.holds()
    }

    pub fn end_pause(&mut self) {
        self.pause_until = None;
    }

    pub fn holds(&self) -> bool {
        self.pause_until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    /// A writer with 4 MiB in flight, and a disk that flushes 8 MiB at a time. Returns the largest backlog, and the
    /// longest wait of the writer in ms, once the disk's new pace is known.
    fn steady_state(pacer: &mut BacklogPacer, ms: &mut u64, flush_ms: u64) -> (u64, u64) {
        let (mut backlog_max, mut wait_max, mut sent_at) = (0, 0, *ms);
        for step in 0..100 * flush_ms {
            *ms += 1;
            let now = Instant::ZERO + Duration::from_millis(*ms);
            if step % flush_ms == 0 {
                assert!(step < 50 * flush_ms || pacer.backlog_bytes >= 16 * MIB, "the disk never idles");
                pacer.on_flushed(now, pacer.backlog_bytes.saturating_sub(8 * MIB));
            }
            pacer.pause_until.take_if(|until| *until <= now);
            if !pacer.holds() && pacer.backlog_bytes <= 64 * MIB {
                pacer.on_appended(now, 4 * MIB as usize);
                let waited = *ms - std::mem::replace(&mut sent_at, *ms);
                if step > 50 * flush_ms {
                    (backlog_max, wait_max) = (backlog_max.max(pacer.backlog_bytes), wait_max.max(waited));
                }
            }
        }
        (backlog_max, wait_max)
    }

    #[test]
    fn a_writer_waits_evenly_and_stays_below_the_limit_as_the_disk_changes_its_pace() {
        let (mut pacer, mut ms) = (BacklogPacer::new(64 * MIB), 0);
        for flush_ms in [80, 400, 20] {
            let (backlog_max, wait_max) = steady_state(&mut pacer, &mut ms, flush_ms);
            assert!(backlog_max < 60 * MIB, "{backlog_max}");
            assert!(wait_max <= flush_ms * 6 / 10 + 1, "{wait_max} of {flush_ms}");
        }
    }

    #[test]
    fn a_small_backlog_has_no_pause_and_a_flush_into_one_ends_it() {
        let (mut pacer, mut ms) = (BacklogPacer::new(64 * MIB), 0);
        steady_state(&mut pacer, &mut ms, 80);
        let now = Instant::ZERO + Duration::from_millis(ms);
        let end = pacer.on_appended(now, 1 << 30).unwrap();
        assert!(end - now < Duration::from_millis(170));
        assert!(pacer.on_flushed(now, MIB));
        assert_eq!(pacer.on_appended(now, 30 * MIB as usize), None);
    }
}
