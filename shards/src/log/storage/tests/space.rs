//! Tests of a disk that fills, with ten logs that share their files. The rig plays the node, which keeps the reserve.

use std::time::Duration;

use super::adoption::adopted;
use super::rig::{Rig, partition, small_config};
use crate::batch::BatchBuilder;
use crate::log::journal::{AppendRefused, Urgency};
use crate::log::storage::StorageConfig;

const FILE_BYTES: usize = 128 * 1024;
const DISK_BYTES: usize = 24 * FILE_BYTES;

struct Node {
    rig: Rig,
    has_reserve: bool,
    least_free: u64,
}

impl Node {
    fn new(seed: u64, has_floor: bool) -> Self {
        let mut config = StorageConfig { unmoved_bytes_soft: 256 * 1024, ..small_config() };
        config.reader.read_bytes = 32 * 1024;
        let mut rig = Rig::with(config, seed);
        (rig.log_config.segment_bytes, rig.disk.size) = (1 << 20, Some(DISK_BYTES));
        if has_floor {
            rig.measure_space();
        }
        rig.recover();
        Self { rig, has_reserve: has_floor, least_free: u64::MAX }
    }

    fn settle(&mut self) {
        while self.rig.complete_one() {
            self.least_free = self.least_free.min(self.rig.disk.free());
        }
    }

    /// Writes to the first `logs` logs until a record is refused or `until` bytes are free.
    fn fill(&mut self, logs: u32, until: u64) {
        let batch = BatchBuilder::new().record(1, None, Some(&[7; 1100])).build();
        while !self.rig.storage.is_below_floor() && self.rig.disk.free() >= until {
            for i in 0..30 {
                match self.rig.append_batch(i % logs, &batch, Urgency::Sync) {
                    Err(AppendRefused::Full) => return self.settle(),
                    result => result.unwrap(),
                }
            }
            self.settle();
        }
    }

    fn tend_reserve(&mut self) {
        let Some(space) = &self.rig.space else { return };
        let wants = if self.has_reserve {
            !space.wants_reserve()
        } else {
            space.may_refill_reserve(self.rig.disk.free())
        };
        space.set_reserve_held(wants);
        let size = self.rig.disk.size.as_mut().unwrap();
        *size = *size + usize::from(self.has_reserve) * FILE_BYTES - usize::from(wants) * FILE_BYTES;
        self.has_reserve = wants;
    }

    fn idle(&mut self, seconds: u64) {
        let until = self.rig.now + Duration::from_secs(seconds);
        while self.rig.now < until {
            self.rig.tick(200);
            self.settle();
            self.tend_reserve();
        }
    }

    fn crash(&mut self) {
        self.rig.disk.crash(&mut self.rig.random, true);
        self.recover();
    }

    fn recover(&mut self) {
        self.rig.restart();
        self.rig.space.iter().for_each(|space| space.set_reserve_held(self.has_reserve));
        self.rig.recover();
        self.rig.check_recovered();
    }

    fn keep_only(&mut self, survivors: u32) {
        assert!(adopted(&self.rig).len() > 100, "the logs share files");
        (survivors..10).for_each(|index| self.rig.drop_log(index));
    }

    fn assert_free_and_working(&mut self) {
        assert!(self.rig.disk.used() < DISK_BYTES / 2, "{} bytes are used", self.rig.disk.used());
        assert!(!self.rig.storage.is_below_floor() && self.rig.storage.stats().unmoved_bytes < 64 * 1024);
        self.rig.append(0, 100, Urgency::Sync).unwrap();
        self.rig.rest();
        self.rig.check_contents();
        self.crash();
    }
}

#[test]
fn the_floor_leaves_room_and_a_deletion_frees_the_shared_files() {
    let mut node = Node::new(1, true);
    node.fill(10, 0);
    node.idle(5);
    node.fill(10, 0);
    assert!(node.rig.storage.is_below_floor());
    node.keep_only(1);
    node.idle(30);
    assert!(node.least_free > FILE_BYTES as u64 / 2 && node.has_reserve, "{}", node.least_free);
    node.assert_free_and_working();
    assert!(node.rig.space.unwrap().dead_bytes() <= node.rig.storage.stats().segment_bytes / 4);
}

#[test]
fn evacuation_takes_at_most_one_file_of_room() {
    for has_floor in [false, true] {
        let mut node = Node::new(2, has_floor);
        node.fill(10, 5 * FILE_BYTES as u64);
        node.idle(15);
        node.keep_only(3);
        node.settle();
        let before = node.rig.disk.free();
        node.least_free = before;
        node.idle(40);
        assert!(before - node.least_free < FILE_BYTES as u64 * 9 / 8, "{before}, {}", node.least_free);
        assert!(node.rig.disk.free() > before + 8 * FILE_BYTES as u64);
    }
}

#[test]
fn a_disk_that_another_program_has_filled_is_freed_with_the_reserve_despite_crashes() {
    for seed in 0..6 {
        let mut node = Node::new(seed, true);
        node.fill(10, 8 * FILE_BYTES as u64);
        node.rig.disk.size = Some(node.rig.disk.used());
        node.fill(10, 0);
        node.keep_only(1 + seed as u32 % 2);
        for _ in 0..seed {
            node.idle(1 + seed % 3);
            node.crash();
        }
        node.idle(40);
        assert!(node.has_reserve, "seed {seed}");
        node.assert_free_and_working();
    }
}

#[test]
fn a_disk_that_was_filled_without_a_floor_is_freed_with_little_room() {
    let mut node = Node::new(3, false);
    node.fill(10, 0);
    node.keep_only(1);
    node.settle();
    node.rig.disk.crash(&mut node.rig.random, false);
    // A start releases the small reserve of earlier releases.
    node.rig.disk.size = Some(node.rig.disk.used() + FILE_BYTES / 4);
    node.rig.measure_space();
    node.recover();
    node.idle(40);
    node.assert_free_and_working();
}

#[test]
fn deleting_records_frees_a_full_disk_although_their_last_batches_cannot_be_moved() {
    let mut node = Node::new(4, true);
    node.rig.log_config.segment_bytes = 24 * 1024;
    node.fill(1, 12 * FILE_BYTES as u64);
    node.rig.disk.is_full = true;
    node.rig.append(0, 7000, Urgency::Sync).unwrap();
    node.settle();
    let (slot, before) = (node.rig.storage.slot(partition(0)).unwrap(), node.rig.disk.used());
    let end = node.rig.storage.end(slot).unwrap();
    node.rig.advance_start(0, end);
    node.idle(1);
    assert!(node.rig.storage.stats().unmoved_bytes > 0 && node.rig.disk.used() < before / 2);
    node.crash();
}

#[test]
fn a_checkpoint_without_moves_does_not_count_as_a_wanted_one() {
    let mut node = Node::new(5, true);
    node.fill(10, 8 * FILE_BYTES as u64);
    node.idle(15);
    node.keep_only(1);
    node.settle();
    node.rig.disk.size = Some(node.rig.disk.used());
    node.rig.append(0, 7000, Urgency::Sync).unwrap();
    node.settle();
    let (number, before) = (node.rig.storage.checkpoint_soon(), node.rig.storage.stats().checkpoints);
    while node.rig.storage.stats().checkpoints == before {
        assert!(node.rig.now.as_nanos() < 100_000_000_000, "no checkpoint was made");
        node.rig.wait(20);
        while node.rig.storage.stats().checkpoints == before && node.rig.complete_one() {}
        node.tend_reserve();
    }
    assert!(node.rig.storage.stats().unmoved_bytes > 0 && !node.rig.storage.has_checkpoint(number));
    node.idle(30);
    assert!(node.rig.storage.has_checkpoint(number));
}

#[test]
fn an_idle_shard_with_an_ample_disk_sets_no_timer() {
    let mut node = Node::new(6, true);
    node.rig.append(0, 100, Urgency::Sync).unwrap();
    node.idle(3);
    assert_eq!(node.rig.storage.core.space.due(), None);
}
