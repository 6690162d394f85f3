//! Says how full a disk is for the balancer. Deleted replicas leave a disk late, because they share files with others.
//!
//! This module is pure.

use std::time::Duration;

use highwater_shards::time::Instant;

/// Within this time a node has removed a replica's files, or counts them as dead bytes.
const RETURN_TIME_MAX: Duration = Duration::from_secs(60);

/// The share of a disk that stays free below its limit when it takes a replica that could also stay where it is.
pub(super) const DISK_MARGIN: f64 = 0.10;

/// Returns the share of a disk that is in use after a relief.
pub(super) fn relief_goal(percent_max: u32) -> f64 {
    f64::from(percent_max) / 100.0 - DISK_MARGIN / 2.0
}

/// The state of a node's file system for partitions.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct DiskFill {
    pub bytes: u64,
    pub free_bytes: u64,
    pub dead_bytes: u64,
    pub floor_bytes: u64,
    pub is_below_floor: bool,
}

impl DiskFill {
    /// Replicas cannot use the room below the floor. A size of 0 would mean that it is unknown.
    fn usable_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.floor_bytes).max(1)
    }

    /// Returns the size and the free bytes with which the balancer plans. Dead bytes count as free, because
    /// [`Self::free_goal`] brings them back when they are needed.
    pub fn for_replicas(&self, percent_max: u32) -> (u64, u64) {
        let bytes = self.usable_bytes();
        let free = (self.free_bytes + self.dead_bytes).saturating_sub(self.floor_bytes).min(bytes);
        // Until they have returned, the disk is at its limit at best. It then takes no replica, and need not lose one.
        (bytes, if self.is_below_floor { free.min(free_bytes_min(bytes, percent_max)) } else { free })
    }

    /// Returns the free space that the node has to reach, or 0. The goal is that of a relief. It holds from when the disk
    /// passes its limit, dead bytes included, until it is reached.
    pub fn free_goal(&self, percent_max: u32, has_goal: bool) -> u64 {
        let bytes = self.usable_bytes();
        let goal = self.floor_bytes + (bytes as f64 * (1.0 - relief_goal(percent_max))) as u64;
        let threshold = if has_goal { goal } else { self.floor_bytes + free_bytes_min(bytes, percent_max) };
        if self.free_bytes < threshold { goal } else { 0 }
    }
}

/// Returns the free space below which a disk of `bytes` is relieved.
pub(super) fn free_bytes_min(bytes: u64, percent_max: u32) -> u64 {
    bytes / 100 * u64::from(100 - percent_max)
}

/// A node's reports of the last [`RETURN_TIME_MAX`].
#[derive(Debug, Default)]
pub(super) struct DiskHistory(Vec<DiskSample>);

#[derive(Clone, Copy, Debug)]
pub(super) struct DiskSample {
    pub at: Instant,
    /// The size of the node's replicas, by the metadata.
    pub held_bytes: u64,
    pub used_bytes: u64,
}

impl DiskHistory {
    /// Returns by how much more the node's replicas have shrunk than its disk shows yet.
    pub fn add(&mut self, new: DiskSample) -> u64 {
        self.0.retain(|old| new.at < old.at + RETURN_TIME_MAX);
        self.0.push(new);
        let returning = |old: &DiskSample| {
            let freed_bytes = old.used_bytes.saturating_sub(new.used_bytes);
            old.held_bytes.saturating_sub(new.held_bytes).saturating_sub(freed_bytes)
        };
        self.0.iter().map(returning).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(free_bytes: u64, dead_bytes: u64) -> DiskFill {
        DiskFill { bytes: 1100, free_bytes, dead_bytes, floor_bytes: 100, is_below_floor: free_bytes < 100 }
    }

    #[test]
    fn dead_bytes_count_as_free_and_the_floor_is_no_room() {
        let reported = |free_bytes, dead_bytes| disk(free_bytes, dead_bytes).for_replicas(85);
        assert_eq!(reported(200, 0), (1000, 100));
        assert_eq!(reported(200, 400), (1000, 500));
        assert_eq!(reported(50, 0), (1000, 0));
        assert_eq!(reported(50, 400), (1000, 150));
    }

    #[test]
    fn dead_bytes_are_wanted_back_from_the_limit_on_until_the_goal() {
        let goals = |has_goal| {
            [249, 250, 298, 301].map(|free_bytes| disk(free_bytes, 400).free_goal(85, has_goal) > 0)
        };
        assert_eq!([goals(false), goals(true)], [[true, false, false, false], [true, true, true, false]]);
    }

    #[test]
    fn bytes_are_about_to_return_until_the_disk_shows_them_or_a_minute_has_passed() {
        let mut history = DiskHistory::default();
        let mut add = |seconds, held_bytes, used_bytes| {
            history.add(DiskSample {
                at: Instant::ZERO + Duration::from_secs(seconds),
                held_bytes,
                used_bytes,
            })
        };
        assert_eq!(
            [add(0, 800, 900), add(10, 700, 900), add(20, 700, 870), add(30, 700, 800)],
            [0, 100, 70, 0]
        );
        assert_eq!([add(90, 700, 800), add(100, 600, 800), add(150, 600, 800)], [0, 100, 0]);
    }
}
