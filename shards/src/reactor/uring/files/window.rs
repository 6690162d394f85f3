//! Learns the disk scheduler's window: how many bytes a device writes and flushes within a target time.
//!
//! A step can be slow because the device is crowded, or because each flush takes long. A smaller window helps only in
//! the first case. To tell them apart, the scheduler now and then lets one tiny step run alone. These *probes* give the
//! *idle latency*, from which the target follows. No other step may raise the target: it has waited for a window, so
//! the target and the window would raise each other without end.
//!
//! All shards on the device share this state. A race between them loses one measurement, so relaxed ordering is enough.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use crate::log::disk::{DISK_WINDOW_BYTES, SECTOR};
use crate::time::Instant;

const WINDOW_BYTES_MIN: usize = 128 * 1024;
const WINDOW_BYTES_MAX: usize = 16 * 1024 * 1024;
pub(super) const TARGET_MIN: Duration = Duration::from_millis(1);
/// The target time grows by this multiple of the idle latency. Steps wait for each other's flushes, so that among
/// others even a tiny one takes two to three times as long as alone.
const TARGET_FACTOR: u32 = 4;
/// The idle latency is the second shortest of this many probes, since disturbances only add to a probe's time.
const PROBES: usize = 5;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval after a probe that suggests another target. It outlasts a short stall, which thus spoils only one probe.
const PROBE_INTERVAL_IN_DOUBT: Duration = Duration::from_millis(100);

/// Times are in nanoseconds.
#[derive(Debug)]
pub(super) struct DiskWindow {
    bytes: AtomicUsize,
    is_fixed: AtomicBool,
    /// The times of the last probes, newest first.
    probes: [AtomicU64; PROBES],
    idle_latency: AtomicU64,
    probe_due: AtomicU64,
}

impl DiskWindow {
    pub fn new() -> Self {
        let (is_fixed, probes, idle_latency, probe_due) = Default::default();
        Self { bytes: DISK_WINDOW_BYTES.into(), is_fixed, probes, idle_latency, probe_due }
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Ends the learning of the size. Probes go on, because deadlines need the target.
    pub fn fix(&self, bytes: usize) {
        self.is_fixed.store(true, Relaxed);
        self.bytes.store(bytes.next_multiple_of(SECTOR).max(SECTOR), Relaxed);
    }

    fn idle_latency(&self) -> Duration {
        Duration::from_nanos(self.idle_latency.load(Relaxed))
    }

    /// Whether even the smallest step misses the lowest target.
    pub fn are_flushes_slow(&self) -> bool {
        self.idle_latency() > TARGET_MIN
    }

    pub fn target(&self) -> Duration {
        target_for(self.idle_latency())
    }

    /// Whether a probe is due or in flight.
    pub fn wants_probe(&self, now: Instant) -> bool {
        now.as_nanos() >= self.probe_due.load(Relaxed)
    }

    pub fn on_probe(&self, now: Instant, took: Duration) {
        let mut newer = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let mut times = [0; PROBES];
        for (probe, time) in self.probes.iter().zip(&mut times) {
            *time = newer;
            newer = probe.swap(newer, Relaxed);
        }
        times.sort_unstable();
        self.idle_latency.store(times[1], Relaxed);
        let (target, suggested) = (self.target(), target_for(took));
        let is_in_doubt = target.max(suggested) > target.min(suggested) * 2;
        let interval = if is_in_doubt { PROBE_INTERVAL_IN_DOUBT } else { PROBE_INTERVAL.max(took * 16) };
        self.probe_due.store((now + interval).as_nanos(), Relaxed);
    }

    /// Learns from `bytes` that were written and flushed in `took`. With them, `load_bytes` were in flight.
    pub fn on_flushed(&self, bytes: usize, load_bytes: usize, took: Duration) {
        let (window, idle, target) = (self.bytes(), self.idle_latency(), self.target());
        if load_bytes < window / 2 || self.is_fixed.load(Relaxed) {
            return;
        }
        // Urgent writes may exceed the window, which answers only for its own part of the time.
        let took = idle + took.saturating_sub(idle).mul_f64(window as f64 / load_bytes.max(window) as f64);
        // The steps of one window together move it once.
        let is_far_off = took < idle + (target - idle) / 2 || took > target * 2;
        let step = (bytes.min(window) / if is_far_off { 4 } else { 16 }).next_multiple_of(SECTOR);
        let next = if took > target { window - step } else { window + step };
        self.bytes.store(next.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX), Relaxed);
    }
}

/// A disk keeps the lowest target as long as a quarter of that is left for a window's bytes.
fn target_for(idle_latency: Duration) -> Duration {
    (idle_latency * TARGET_FACTOR).saturating_sub(TARGET_MIN * 2).max(TARGET_MIN)
}
