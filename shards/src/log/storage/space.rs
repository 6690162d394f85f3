//! What the shards of a node share about the free space of its disks. Each shard measures it for itself (`space_gauge.rs`).
//!
//! ```text
//! ample        everything runs
//! tight        the journal keeps one spare file, and every file that is a fifth dead is evacuated
//! below floor  producers, mirrors, repairs and catch-up wait; deletions and internal topics go on
//! exhausted    moves and compaction wait too; only evacuation and checkpoints write
//! ```
//!
//! Each disk has its own level. One that refuses writes is below the floor, whatever it reports (`disk_account.rs`).
//!
//! Another program can take all of that room. So the node also keeps a *reserve*, a file that it removes when an
//! evacuation has no room.
//!
//! The floor and the reserve each hold one evacuation, so they follow the largest file that logs share. That can be larger
//! than today's journal files.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::disk_account::{DiskAccount, SharedShortage};
use crate::log::room::Shortage;

/// The index of the partitions' disk, which also has the reserve.
pub(super) const PARTITIONS: usize = 0;
/// The room that is left to checkpoints and the metadata.
const SLACK_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum SpaceLevel {
    #[default]
    Ample,
    Tight,
    BelowFloor,
    Exhausted,
}

/// The node and each of its shards have a clone.
#[derive(Clone, Debug)]
pub struct DiskSpace(pub(super) Arc<SharedSpace>);

#[derive(Debug, Default)]
pub(super) struct SharedSpace {
    pub shards: u64,
    pub file_bytes: u64,
    disk_bytes: u64,
    configured_floor_bytes: Option<u64>,
    pub slack_bytes: u64,
    /// The size of each shard's largest adopted file.
    pub largest_file_bytes: Box<[AtomicU64]>,
    pub disks: Box<[DiskAccount]>,
    /// The index of each shard's journal in `disks`.
    pub journal_disks: Box<[usize]>,
    pub metadata_shortage: SharedShortage,
    /// The records of all shards that are still to be written to segments.
    pub unmoved_bytes: AtomicU64,
    pub dead_bytes: AtomicU64,
    /// See [`DiskSpace::set_free_goal`].
    pub free_goal_bytes: AtomicU64,
    pub shards_below_floor: AtomicU64,
    /// Whether a shard has the little room that is left, for its evacuation or for a trial.
    pub is_room_taken: AtomicBool,
    lacks_reserve: AtomicBool,
    wants_reserve: AtomicBool,
    has_reserve_failed: AtomicBool,
}

impl DiskSpace {
    /// Without `floor_bytes`, the floor holds the next journal file of each shard and one evacuation. It is less only on
    /// a disk that would otherwise have little room for records.
    pub fn new(
        shards: u16,
        journal_file_bytes: u64,
        disk_bytes: Option<u64>,
        floor_bytes: Option<u64>,
    ) -> Self {
        assert!(shards > 0, "a node has a shard");
        let (shards, disk_bytes) = (u64::from(shards), disk_bytes.unwrap_or(u64::MAX));
        let slack_bytes = SLACK_BYTES_MAX.min(journal_file_bytes / 2).min(disk_bytes / 16);
        Self(Arc::new(SharedSpace {
            shards,
            file_bytes: journal_file_bytes,
            disk_bytes,
            configured_floor_bytes: floor_bytes,
            slack_bytes,
            largest_file_bytes: (0..shards).map(|_| AtomicU64::new(0)).collect(),
            disks: [DiskAccount::new()].into(),
            journal_disks: vec![PARTITIONS; shards as usize].into(),
            ..SharedSpace::default()
        }))
    }

    /// Says on which devices the partitions and each shard's journal lie. Otherwise all are on one disk.
    #[must_use]
    pub fn on_devices(mut self, partitions: u64, journals: &[u64]) -> Self {
        let shared = Arc::get_mut(&mut self.0).expect("the disks are known before any shard starts");
        assert_eq!(journals.len(), shared.journal_disks.len(), "each shard has a journal");
        let mut devices = vec![partitions];
        for (disk, device) in shared.journal_disks.iter_mut().zip(journals) {
            *disk = devices.iter().position(|known| known == device).unwrap_or(devices.len());
            devices.extend((*disk == devices.len()).then_some(device));
        }
        shared.disks = devices.iter().map(|_| DiskAccount::new()).collect();
        self
    }

    /// Returns why writes are refused, if they are.
    pub fn shortage(&self) -> Option<Shortage> {
        self.0.disks.iter().filter_map(DiskAccount::shortage).chain(self.0.metadata_shortage.load()).max()
    }

    /// Says why the metadata cannot be written, or that it can. Producers are refused meanwhile.
    pub fn set_metadata_shortage(&self, shortage: Option<Shortage>) {
        self.0.metadata_shortage.store(shortage);
    }

    /// Has the shards try their disks before they rely on any free space, because the node was refused a file.
    pub fn doubt(&self) {
        self.0.disks.iter().for_each(DiskAccount::doubt);
    }

    /// Assumes that logs share files of `bytes`, until each shard has surveyed its own. Call this before the shards start,
    /// with the size of the reserve that an earlier run has left.
    pub fn expect_shared_files(&self, bytes: u64) {
        self.0.largest_file_bytes.iter().for_each(|largest| largest.store(bytes, Relaxed));
    }

    /// Returns the free space below which producers are refused.
    pub fn floor_bytes(&self) -> u64 {
        self.0.floor_bytes()
    }

    /// Whether producers are refused, or will be once the shards see that the partitions' disk has `free_bytes`.
    pub fn is_below_floor(&self, free_bytes: u64) -> bool {
        self.0.shards_below_floor.load(Relaxed) > 0
            || self.0.metadata_shortage.load().is_some()
            || self.0.level(PARTITIONS, free_bytes, SpaceLevel::Ample) >= SpaceLevel::BelowFloor
    }

    /// Returns the bytes of adopted files that no log uses, as of each shard's last survey.
    pub fn dead_bytes(&self) -> u64 {
        self.0.dead_bytes.load(Relaxed)
    }

    /// Has the shards free the dead bytes that they would otherwise keep, while the partitions' disk has less than `bytes`
    /// free. The balancer counts on that for a disk that it relieves. 0 ends it.
    #[doc(hidden)]
    pub fn set_free_goal(&self, bytes: u64) {
        self.0.free_goal_bytes.store(bytes, Relaxed);
    }

    #[doc(hidden)]
    pub fn has_free_goal(&self) -> bool {
        self.0.free_goal_bytes.load(Relaxed) > 0
    }

    /// Returns about how many bytes of records only the journals hold.
    pub fn unmoved_bytes(&self) -> u64 {
        self.0.unmoved_bytes.load(Relaxed)
    }

    /// Returns the size that the reserve should have. It can change while the node runs.
    pub fn reserve_bytes(&self) -> u64 {
        self.0.reserve_bytes()
    }

    /// Whether a shard could free space if the reserve were removed.
    pub fn wants_reserve(&self) -> bool {
        // A shard may ask just while the reserve is released.
        self.0.wants_reserve.load(Relaxed) && !self.0.lacks_reserve.load(Relaxed)
    }

    /// Says whether the reserve exists. Call this before removing it, so that other work leaves its room alone.
    pub fn set_reserve_held(&self, is_held: bool) {
        if self.0.lacks_reserve.swap(!is_held, Relaxed) == is_held {
            self.0.wants_reserve.store(false, Relaxed);
        }
    }

    /// Says whether the reserve cannot be made for another reason than room. Producers then do not wait for it.
    pub fn set_reserve_failed(&self, has_failed: bool) {
        self.0.has_reserve_failed.store(has_failed, Relaxed);
    }

    /// Whether a missing reserve, or a larger one, can be made now.
    pub fn may_refill_reserve(&self, free_bytes: u64) -> bool {
        let free_bytes = self.0.disks[PARTITIONS].usable_bytes(free_bytes);
        !self.0.is_room_taken.load(Relaxed) && free_bytes >= self.0.reserve_bytes() + self.0.slack_bytes
    }
}

impl SharedSpace {
    /// Returns the most that the evacuation of one file copies.
    fn evacuation_bytes(&self) -> u64 {
        self.largest_file_bytes.iter().map(|largest| largest.load(Relaxed)).fold(self.file_bytes, u64::max)
    }

    fn default_floor_bytes(&self) -> u64 {
        (self.shards * self.file_bytes + self.evacuation_bytes() + self.slack_bytes).min(self.disk_bytes / 8)
    }

    pub fn floor_bytes(&self) -> u64 {
        self.configured_floor_bytes.unwrap_or_else(|| self.default_floor_bytes())
    }

    /// Returns the room that a disk in doubt must give before producers are served again. A floor that was raised for
    /// the sake of other programs may exceed the node's whole quota, so it does not count.
    pub fn trial_bytes(&self, disk: usize) -> u64 {
        let floor_bytes = self.floor_bytes().min(self.default_floor_bytes()).max(self.file_bytes);
        floor_bytes + self.slack_bytes + self.promised_bytes(disk)
    }

    pub fn reserve_bytes(&self) -> u64 {
        self.evacuation_bytes().min(self.disk_bytes / 16)
    }

    pub fn awaits_reserve(&self) -> bool {
        self.lacks_reserve.load(Relaxed) && !self.has_reserve_failed.load(Relaxed)
    }

    fn missing_reserve_bytes(&self, disk: usize) -> u64 {
        if disk == PARTITIONS && self.lacks_reserve.load(Relaxed) { self.reserve_bytes() } else { 0 }
    }

    /// Returns what a missing reserve and the accepted records will take of a disk.
    pub fn promised_bytes(&self, disk: usize) -> u64 {
        self.missing_reserve_bytes(disk)
            + if disk == PARTITIONS { self.unmoved_bytes.load(Relaxed) } else { 0 }
    }

    /// Returns what is free beside the room of a missing reserve.
    pub fn room_bytes(&self, disk: usize, free_bytes: u64) -> u64 {
        free_bytes.saturating_sub(self.missing_reserve_bytes(disk))
    }

    /// Returns what is free once all accepted records are in segments.
    pub fn spare_bytes(&self, disk: usize, free_bytes: u64) -> u64 {
        free_bytes.saturating_sub(self.promised_bytes(disk))
    }

    pub fn level(&self, disk: usize, free_bytes: u64, before: SpaceLevel) -> SpaceLevel {
        // Without a margin, each checkpoint could let a few records in and change the ISRs.
        let margin = if before >= SpaceLevel::BelowFloor { self.slack_bytes } else { 0 };
        let (spare_bytes, floor_bytes) = (self.spare_bytes(disk, free_bytes), self.floor_bytes());
        if self.room_bytes(disk, free_bytes) < self.slack_bytes {
            SpaceLevel::Exhausted
        } else if spare_bytes < floor_bytes.saturating_add(margin) || self.disks[disk].shortage().is_some() {
            SpaceLevel::BelowFloor
        // A journal that begins to be adopted makes two more files at once.
        } else if spare_bytes < floor_bytes.saturating_add(2 * self.shards * self.file_bytes) {
            SpaceLevel::Tight
        } else {
            SpaceLevel::Ample
        }
    }

    pub fn want_reserve(&self) {
        self.wants_reserve.store(true, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_floor_follows_the_journal_and_not_the_disk() {
        let floor = |shards, file, disk| {
            DiskSpace::new(shards, file * MIB, Some(disk * MIB), None).floor_bytes() / MIB
        };
        assert_eq!([floor(3, 64, 100_000), floor(3, 64, 10_000_000), floor(1, 4, 64)], [260, 260, 8]);
    }

    #[test]
    fn a_late_request_does_not_keep_the_reserve_from_being_made_again() {
        let space = DiskSpace::new(1, 8 * MIB, None, None);
        space.set_reserve_held(false);
        space.0.want_reserve();
        assert!(!space.wants_reserve());
        space.set_reserve_held(true);
        assert!(!space.wants_reserve());
    }

    #[test]
    fn unmoved_records_and_a_missing_reserve_count_as_used() {
        let space = DiskSpace::new(1, 8 * MIB, None, None);
        assert!(space.is_below_floor(19 * MIB) && !space.is_below_floor(20 * MIB));
        space.0.unmoved_bytes.store(MIB, Relaxed);
        space.set_reserve_held(false);
        assert!(space.is_below_floor(28 * MIB) && !space.is_below_floor(29 * MIB));
    }
}
