//! The free space of one disk, which all shards that write to it share.
//!
//! A refused write outranks what the file system reports. The disk is then *in doubt*: about once a second a shard makes a
//! trial, and what that gets counts as the free space. The doubt ends with a trial that gets all it asks for, if no write
//! was refused since the trial before. A shortage also lasts until a released reserve is made again.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::Duration;

use crate::log::room::{DiskRoom, Shortage};
use crate::time::Instant;

/// Refused writes are repeated each second. At the same pace, a trial could hold the room each time.
const TRIAL_EVERY: Duration = Duration::from_millis(1100);

#[derive(Debug, Default)]
pub(super) struct SharedShortage(AtomicU8);

impl SharedShortage {
    pub fn load(&self) -> Option<Shortage> {
        let code = self.0.load(Relaxed);
        [Shortage::Bytes, Shortage::Quota, Shortage::Inodes].into_iter().find(|&it| it as u8 + 1 == code)
    }

    pub fn store(&self, shortage: Option<Shortage>) {
        self.0.store(shortage.map_or(0, |it| it as u8 + 1), Relaxed);
    }
}

#[derive(Debug, Default)]
pub(super) struct DiskAccount {
    /// What all shards have ever allocated, and what that sum would be on a full disk by the latest measurement.
    allocated_bytes: AtomicU64,
    allocated_bytes_max: AtomicU64,
    /// The same limit by the latest trial, or `u64::MAX` if that has found none.
    granted_bytes_max: AtomicU64,
    /// The part of `allocated_bytes` whose operations have ended, so that a measurement sees it.
    completed_bytes: AtomicU64,
    /// Whether a write was refused since the last trial ended.
    has_refused: AtomicBool,
    shortage: SharedShortage,
    next_trial_nanos: AtomicU64,
}

impl DiskAccount {
    pub fn new() -> Self {
        Self { allocated_bytes_max: u64::MAX.into(), granted_bytes_max: u64::MAX.into(), ..Self::default() }
    }

    /// Returns the latest measurement of any shard, less what all have allocated since.
    pub fn free_bytes(&self) -> u64 {
        self.allocated_bytes_max.load(Relaxed).saturating_sub(self.allocated_bytes.load(Relaxed))
    }

    /// Returns how much of the free space that the file system reports can be had.
    pub fn usable_bytes(&self, reported_bytes: u64) -> u64 {
        reported_bytes.min(self.granted_bytes_max.load(Relaxed).saturating_sub(self.completed_bytes()))
    }

    pub fn completed_bytes(&self) -> u64 {
        self.completed_bytes.load(Relaxed)
    }

    pub fn shortage(&self) -> Option<Shortage> {
        self.shortage.load()
    }

    pub fn on_issued(&self, bytes: u64) {
        self.allocated_bytes.fetch_add(bytes, Relaxed);
    }

    pub fn on_completed(&self, bytes: u64) {
        self.completed_bytes.fetch_add(bytes, Relaxed);
    }

    /// Notes that the disk has refused an operation, which was to allocate `bytes`.
    pub fn on_refused(&self, bytes: u64) {
        self.allocated_bytes.fetch_sub(bytes, Relaxed);
        self.has_refused.store(true, Relaxed);
    }

    /// Counts nothing as free until the next trial.
    pub fn doubt(&self) {
        self.granted_bytes_max.store(0, Relaxed);
    }

    /// Returns when the next trial is due, if the disk is in doubt.
    pub fn trial_due(&self) -> Option<Instant> {
        let has_shortage = self.shortage().is_some();
        // Only a trial makes a refusal count, so the pause after the last shortage must not delay it.
        if self.has_refused.load(Relaxed) && !has_shortage {
            return Some(Instant::ZERO);
        }
        let is_in_doubt = has_shortage || self.granted_bytes_max.load(Relaxed) < u64::MAX;
        is_in_doubt.then(|| Instant::ZERO + Duration::from_nanos(self.next_trial_nanos.load(Relaxed)))
    }

    pub fn hurry_trial(&self) {
        self.next_trial_nanos.store(0, Relaxed);
    }

    /// Takes the result of a trial, which began when the allocations were at `completed_bytes`.
    pub fn on_trial(&self, now: Instant, completed_bytes: u64, room: DiskRoom, awaits_reserve: bool) {
        let limit = room.shortage.map_or(u64::MAX, |_| completed_bytes.saturating_add(room.free_bytes));
        self.granted_bytes_max.store(limit, Relaxed);
        let of_write =
            self.has_refused.swap(false, Relaxed).then(|| self.shortage().unwrap_or(Shortage::Bytes));
        // The free space may show no limit, so nothing else keeps producers out of the reserve's room.
        let for_reserve = self.shortage().filter(|_| awaits_reserve);
        self.shortage.store(room.shortage.or(of_write).or(for_reserve));
        self.next_trial_nanos.store((now + TRIAL_EVERY).as_nanos(), Relaxed);
    }

    /// Takes a measurement, which began when the allocations were at `completed_bytes`. Returns the usable bytes.
    pub fn on_measured(&self, completed_bytes: u64, reported_bytes: u64) -> u64 {
        let limit = completed_bytes.saturating_add(reported_bytes).min(self.granted_bytes_max.load(Relaxed));
        self.allocated_bytes_max.store(limit, Relaxed);
        limit.saturating_sub(completed_bytes)
    }
}
