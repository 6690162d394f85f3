//! Tests of a disk that fills, with ten logs that share their files. The rig plays the node, which keeps the reserve.

use std::collections::BTreeSet;
use std::time::Duration;

use super::adoption::adopted;
use super::rig::{Rig, partition, small_config};
use crate::batch::BatchBuilder;
use crate::ids::Offset;
use crate::log::disk::{DiskOp, FileName, SECTOR, SegmentName};
use crate::log::journal::{AppendRefused, OnDamage, Urgency};
use crate::log::room::Shortage;
use crate::log::storage::{OwnedPartitions, StorageConfig};

const FILE_BYTES: usize = 128 * 1024;
const DISK_BYTES: usize = 24 * FILE_BYTES;

struct Node {
    rig: Rig,
    /// The size of the reserve's file, or 0 while that is missing.
    reserve_bytes: usize,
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
        Self { rig, reserve_bytes: usize::from(has_floor) * FILE_BYTES, least_free: u64::MAX }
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
        let (held, wanted) = (self.reserve_bytes, space.reserve_bytes() as usize);
        self.reserve_bytes = if held > 0 && space.wants_reserve() {
            0
        } else if wanted < held || space.may_refill_reserve(self.rig.disk.free()) {
            wanted
        } else {
            held
        };
        space.set_reserve_held(self.reserve_bytes > 0);
        let size = self.rig.disk.size.as_mut().unwrap();
        *size = *size + held - self.reserve_bytes;
    }

    /// Plays another program that takes all free space.
    fn take_free_space(&mut self) {
        self.rig.disk.size = Some(self.rig.disk.used());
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

    fn start(&mut self) {
        self.rig.restart();
        if self.rig.config.journal.on_damage == OnDamage::Repair {
            self.rig.storage.repair(None);
        }
        if let Some(space) = &self.rig.space {
            space.expect_shared_files(self.reserve_bytes as u64);
            space.set_reserve_held(self.reserve_bytes > 0);
        }
        self.rig.recover();
    }

    fn recover(&mut self) {
        self.start();
        self.rig.check_recovered();
    }

    /// Leaves batches of log 0 in the journal of a full disk, and starts with damage to a later batch of log 9.
    fn start_with_damage(&mut self, on_damage: OnDamage) {
        self.take_free_space();
        for (index, byte) in [(0, 1), (0, 2), (9, 3), (9, 4), (9, 5)] {
            let batch = BatchBuilder::new().record(1, None, Some(&[byte; 1100])).build();
            self.rig.append_batch(index, &batch, Urgency::Sync).unwrap();
            self.settle();
        }
        self.rig.disk.crash(&mut self.rig.random, true);
        let journal = self.rig.disk.files.iter_mut().filter(|(name, _)| matches!(name, FileName::Journal(_)));
        let mut sectors = journal.flat_map(|(_, file)| file.content.chunks_mut(SECTOR));
        sectors.find(|sector| sector.windows(64).any(|bytes| bytes == [3; 64])).unwrap().fill(0);
        (self.rig.config.journal.on_damage, self.rig.flushed) = (on_damage, 0);
        self.start();
        self.take_free_space();
        assert!(self.rig.storage.agenda.checkpoint.is_needed());
    }

    /// Starts again with journal files of a quarter of the size.
    fn lower_file_size(&mut self) {
        self.rig.stop();
        let journal = &mut self.rig.config.journal;
        journal.file_bytes /= 4;
        (journal.batch_bytes_max, journal.chunk_bytes_max) = (8 * 1024, 16 * 1024);
        self.recover();
    }

    fn keep_only(&mut self, survivors: u32) {
        assert!(adopted(&self.rig).len() > 70, "the logs share files");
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
    assert!(node.least_free > FILE_BYTES as u64 / 2 && node.reserve_bytes > 0, "{}", node.least_free);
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
fn an_evacuation_whose_room_is_taken_leaves_some_for_a_checkpoint() {
    // The rig refuses a write that does not fit, so only one that just fits would fill the disk.
    for room_kib in (12..30).step_by(3) {
        let mut node = Node::new(2, true);
        node.fill(10, 8 * FILE_BYTES as u64);
        node.idle(15);
        node.keep_only(3);
        while node.rig.storage.rewriter.slot().is_none() {
            assert!(node.rig.now.as_nanos() < 100_000_000_000, "no evacuation has begun");
            if !node.rig.complete_one() {
                node.rig.wait(20);
            }
        }
        node.rig.disk.size = Some(node.rig.disk.used() + room_kib * 1024);
        node.rig.storage.core.space.measure_soon();
        node.settle();
        node.idle(60);
        assert!(node.least_free > SECTOR as u64, "{room_kib}: {}", node.least_free);
        node.assert_free_and_working();
    }
}

#[test]
fn a_disk_that_another_program_has_filled_is_freed_with_the_reserve_despite_crashes() {
    for seed in 0..6 {
        let mut node = Node::new(seed, true);
        node.fill(10, 8 * FILE_BYTES as u64);
        node.take_free_space();
        node.fill(10, 0);
        node.keep_only(1 + seed as u32 % 2);
        for _ in 0..seed {
            node.idle(1 + seed % 3);
            node.crash();
        }
        node.idle(40);
        assert!(node.reserve_bytes > 0, "seed {seed}");
        node.assert_free_and_working();
    }
}

#[test]
fn a_hidden_quota_counts_as_a_full_disk_until_a_deletion_or_until_it_is_raised() {
    for seed in 0..4 {
        let mut node = Node::new(seed, true);
        node.rig.disk.hides_size = true;
        node.fill(10, 0);
        node.take_free_space();
        node.idle(5);
        assert!(node.rig.storage.is_below_floor());
        assert_eq!(node.rig.space.as_ref().unwrap().shortage(), Some(Shortage::Quota));
        if seed == 0 {
            node.rig.disk.size = Some(2 * DISK_BYTES);
            node.idle(2);
            assert!(!node.rig.storage.is_below_floor());
        }
        node.keep_only(1);
        node.idle(60);
        assert_eq!(node.rig.space.as_ref().unwrap().shortage(), None);
        node.assert_free_and_working();
    }
}

#[test]
fn a_refusal_just_after_a_successful_trial_counts_at_once() {
    let mut node = Node::new(0, true);
    node.rig.disk.hides_size = true;
    let space = node.rig.space.clone().unwrap();
    space.doubt();
    node.rig.storage.core.space.measure_soon();
    node.settle();
    assert!(!node.rig.storage.is_below_floor(), "the trial has ended the doubt");
    let tried_at = node.rig.now;
    node.take_free_space();
    node.fill(10, 0);
    assert_eq!(node.rig.now, tried_at);
    assert_eq!(space.shortage(), Some(Shortage::Quota));
    assert!(node.rig.storage.is_below_floor());
}

#[test]
fn a_deletion_behind_a_refused_write_of_the_journal_gets_the_reserve() {
    let mut node = Node::new(1, true);
    node.fill(10, 12 * FILE_BYTES as u64);
    node.idle(15);
    node.rig.append(0, 100, Urgency::Sync).unwrap();
    node.rig.drain();
    let is_write = |(op, _): &(DiskOp, u64)| matches!(op, DiskOp::Write { .. });
    let write = node.rig.disk.in_flight.iter().position(is_write).unwrap();
    node.rig.storage.handle(node.rig.now, node.rig.disk.find_no_room(write));
    node.settle();
    let space = node.rig.space.clone().unwrap();
    assert!(node.rig.storage.is_below_floor() && !space.wants_reserve());
    node.rig.drop_log(1);
    node.rig.storage.core.space.measure_soon();
    node.settle();
    assert!(space.wants_reserve());
}

#[test]
fn an_idle_journal_shrinks_once_the_moves_that_a_partial_checkpoint_left_have_room() {
    let mut node = Node::new(5, false);
    node.fill(10, 8 * FILE_BYTES as u64);
    node.idle(15);
    node.keep_only(3);
    (node.rig.disk.size, node.rig.disk.refuses_moves) = (None, true);
    while node.rig.storage.stats().unmoved_bytes < 300_000 {
        node.rig.append(0, 7000, Urgency::Sync).unwrap();
        node.settle();
    }
    let before = node.rig.storage.stats().checkpoints;
    node.idle(90);
    let bound = node.rig.config.checkpoint_bytes + FILE_BYTES as u64;
    assert!(node.rig.storage.stats().checkpoints > before && node.rig.storage.core.journal_bytes() > bound);
    node.rig.disk.refuses_moves = false;
    node.idle(20);
    assert!(node.rig.storage.core.journal_bytes() < bound);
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
    node.take_free_space();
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
fn a_full_disk_is_freed_after_damage_to_the_journal() {
    for (on_damage, crashes) in
        [OnDamage::Truncate, OnDamage::Repair].map(|it| [(it, false), (it, true)]).concat()
    {
        let mut node = Node::new(7, true);
        node.fill(10, 8 * FILE_BYTES as u64);
        node.idle(15);
        node.start_with_damage(on_damage);
        node.keep_only(1);
        node.settle();
        node.take_free_space();
        while node.rig.storage.stats().checkpoints == 0 {
            assert!(node.rig.now.as_nanos() < 40_000_000_000, "no checkpoint was made with {on_damage:?}");
            node.rig.wait(20);
            while node.rig.storage.stats().checkpoints == 0 && node.rig.complete_one() {}
            node.tend_reserve();
        }
        assert!(node.rig.storage.stats().unmoved_bytes > 0);
        assert!(node.rig.append(0, 100, Urgency::Sync).is_err(), "appends wait for a whole checkpoint");
        if crashes {
            node.crash();
        }
        node.idle(40);
        let slot = node.rig.storage.slot(partition(0)).unwrap();
        let is_suspect = node.rig.storage.damage(slot).is_some_and(|damage| damage.is_tail_suspect);
        assert_eq!(is_suspect, on_damage == OnDamage::Repair);
        node.assert_free_and_working();
    }
}

#[test]
fn after_damage_no_checkpoint_passes_over_a_truncation() {
    let mut node = Node::new(7, true);
    node.fill(10, 8 * FILE_BYTES as u64);
    node.idle(15);
    node.start_with_damage(OnDamage::Truncate);
    let (last_base, ..) = *node.rig.content(0).batches.last().unwrap();
    node.rig.truncate(0, last_base);
    node.keep_only(1);
    node.settle();
    node.take_free_space();
    node.idle(20);
    assert_eq!(node.rig.storage.stats().checkpoints, 0);
    node.rig.disk.size = Some(node.rig.disk.used() + 2 * FILE_BYTES);
    node.idle(40);
    node.assert_free_and_working();
}

#[test]
fn the_floor_and_the_reserve_hold_an_evacuation_of_earlier_larger_files() {
    for has_reserve in [true, false] {
        let mut node = Node::new(8, true);
        node.fill(10, 8 * FILE_BYTES as u64);
        if !has_reserve {
            node.reserve_bytes = 0;
        }
        node.lower_file_size();
        node.idle(15);
        let space = node.rig.space.clone().unwrap();
        let before = adopted(&node.rig).len();
        node.keep_only(5);
        node.settle();
        node.take_free_space();
        node.idle(30);
        assert!(adopted(&node.rig).len() < before / 4, "{} of {before} are left", adopted(&node.rig).len());
        (0..5).for_each(|index| node.rig.drop_log(index));
        node.idle(25);
        assert_eq!((space.floor_bytes(), node.reserve_bytes), (80 * 1024, FILE_BYTES / 4));
    }
}

#[test]
fn dead_bytes_are_reported_in_full_for_a_file_that_the_journal_still_has() {
    let mut cases = 0;
    for free_files in 12..16 {
        let mut node = Node::new(9, true);
        node.rig.disk.counts_journal_links = true;
        node.fill(10, free_files * FILE_BYTES as u64);
        node.idle(15);
        node.crash();
        node.idle(30);
        let (names, files) = (adopted(&node.rig), &node.rig.disk.files);
        let is_adopted =
            |content: &[u8]| names.iter().any(|&name| files[&FileName::Segment(name)].content == content);
        let journal = files.iter().filter(|(name, _)| matches!(name, FileName::Journal(_)));
        cases += journal.filter(|(_, file)| is_adopted(&file.content)).count();
        let shared_bytes = BTreeSet::from_iter(names.iter().map(|name| name.generation)).len() * FILE_BYTES;
        let segments = node.rig.storage.core.logs.iter_mut().flat_map(|log| log.segments.iter());
        let live_bytes: u64 = segments.filter(|it| it.is_adopted()).map(|segment| segment.bytes).sum();
        assert_eq!(node.rig.space.unwrap().dead_bytes(), shared_bytes as u64 - live_bytes);
    }
    assert!(cases > 0, "the journal has kept an adopted file");
}

#[test]
fn dead_bytes_of_a_file_that_the_journal_still_has_count_toward_the_quarter() {
    let batch = BatchBuilder::new().record(1, None, Some(&[7; 1100])).build();
    // With about 330 batches, the other dead bytes alone are just below the quarter.
    for batches in (300..360).step_by(12) {
        let mut node = Node::new(9, true);
        node.rig.disk.counts_journal_links = true;
        node.fill(10, 14 * FILE_BYTES as u64);
        (4..10).for_each(|index| node.rig.drop_log(index));
        for i in 0..batches {
            node.rig.append_batch(i % 4, &batch, Urgency::Sync).unwrap();
            if i % 30 == 0 {
                node.settle();
            }
        }
        node.idle(50);
        let (dead, live) = (node.rig.space.unwrap().dead_bytes(), node.rig.storage.stats().segment_bytes);
        assert!(dead > 0 && dead <= live / 4, "{dead} dead bytes beside {live}, after {batches} batches");
    }
}

#[test]
fn an_idle_shard_with_an_ample_disk_sets_no_timer() {
    let mut node = Node::new(6, true);
    node.rig.append(0, 100, Urgency::Sync).unwrap();
    node.idle(3);
    assert_eq!(node.rig.storage.core.space.due(), None);
}

#[test]
fn no_partial_checkpoint_keeps_records_that_a_rebuild_has_cut_off() {
    let mut rig = Rig::started(1);
    for _ in 0..12 {
        rig.append(0, 3_000, Urgency::Sync).unwrap();
        rig.rest();
    }
    rig.crash(false);
    rig.disk.files.remove(&FileName::Checkpoint);
    let is_cut = |rig: &Rig| {
        let log = rig.storage.slot(partition(0)).and_then(|slot| rig.storage.core.logs.get(slot));
        log.is_some_and(|log| !log.notes.is_empty())
    };
    while !is_cut(&rig) {
        assert!(rig.complete_one(), "the segments overlap the journal");
    }
    // The truncation waits for a listing of its folder.
    let do_the_rest = |rig: &mut Rig| {
        rig.drain();
        while let Some(at) =
            rig.disk.in_flight.iter().position(|(op, _)| !matches!(op, DiskOp::ListFolder { .. }))
        {
            let event = rig.disk.complete(at);
            rig.storage.handle(rig.now, event);
            rig.drain();
        }
    };
    do_the_rest(&mut rig);
    let replaced = SegmentName { partition: partition(1), base: Offset::ZERO, generation: 0 };
    rig.storage.agenda.obsolete.add(rig.now, replaced, Offset(1));
    rig.storage.agenda.obsolete.hurry(rig.now);
    rig.storage.core.on_no_space(&"another log");
    do_the_rest(&mut rig);
    assert!(rig.report.is_some() && is_cut(&rig));

    rig.crash(false);
    rig.recover();
    assert_eq!(rig.fatal, None);
    rig.check_recovered();
}

fn node_with_records_whose_file_cannot_be_made() -> Node {
    let mut node = Node::new(0, true);
    node.take_free_space();
    let batch = BatchBuilder::new().record(1, None, Some(&[7; FILE_BYTES / 8])).build();
    // The journal has two files, and learns only afterwards that it gets no third.
    for _ in 0..16 {
        node.rig.append_batch(0, &batch, Urgency::Sync).unwrap();
    }
    node
}

#[test]
fn a_stop_takes_the_reserve_for_records_whose_file_could_not_be_made() {
    let mut node = node_with_records_whose_file_cannot_be_made();
    node.settle();
    node.rig.storage.stop(node.rig.now);
    node.idle(3);
    assert!(node.rig.stopped);
    node.recover();
}

#[test]
fn a_deletion_whose_file_could_not_be_made_gets_the_reserve() {
    let mut node = node_with_records_whose_file_cannot_be_made();
    node.rig.drop_log(0);
    node.idle(5);
    assert!(node.rig.flushed >= node.rig.last_chunk());
}

#[test]
fn a_burst_takes_no_more_missing_files_than_the_reserve_makes_up_for() {
    for kib in [1, 5, 20] {
        let mut node = Node::new(0, true);
        node.take_free_space();
        let batch = BatchBuilder::new().record(1, None, Some(&vec![7; kib * 1024])).build();
        while node.rig.append_batch(0, &batch, Urgency::Sync).is_ok() {}
        node.rig.drop_log(0);
        node.idle(5);
        assert!(node.rig.flushed >= node.rig.last_chunk(), "batches of {kib} KiB");
        assert!(node.rig.storage.removals.unjournaled_drops().is_empty(), "batches of {kib} KiB");
    }
}

#[test]
fn bulk_leaves_room_for_modest_writers_in_a_file_that_is_late() {
    let mut rig = Rig::with(StorageConfig { unmoved_bytes_max: 64 << 20, ..small_config() }, 0);
    rig.recover();
    let batch = BatchBuilder::new().record(1, None, Some(&[7; 1100])).build();
    for is_modest in [false, true] {
        assert!(!rig.storage.is_overloaded(batch.len(), is_modest));
        while !rig.storage.is_overloaded(batch.len(), is_modest) {
            rig.append_batch(0, &batch, Urgency::Sync).unwrap();
        }
        assert!(rig.storage.core.journal.as_ref().unwrap().waits_for_file());
    }
    rig.settle();
    assert!(!rig.storage.is_overloaded(batch.len(), false));
}

#[test]
fn under_a_hidden_quota_the_reserve_returns_before_the_producers_unless_it_cannot_be_made() {
    for has_failed in [false, true] {
        let mut node = Node::new(0, true);
        node.rig.disk.hides_size = true;
        node.fill(10, 0);
        node.take_free_space();
        node.idle(5);
        node.rig.space.as_ref().unwrap().set_reserve_held(false);
        node.rig.space.as_ref().unwrap().set_reserve_failed(has_failed);
        (node.reserve_bytes, node.rig.disk.size) = (0, Some(2 * DISK_BYTES));
        for _ in 0..50 {
            node.rig.wait(100);
            node.settle();
        }
        assert_eq!(node.rig.storage.is_below_floor(), !has_failed);
        node.idle(2);
        assert!(node.reserve_bytes > 0 && !node.rig.storage.is_below_floor());
    }
}

/// Kills a node whose journal alone holds 420 KB of ten logs, and leaves it `room_kib` for its start.
fn node_killed_with_unmoved_records(room_kib: usize) -> Node {
    let mut node = Node::new(0, true);
    let batch = BatchBuilder::new().record(1, None, Some(&[7; 7000])).build();
    node.rig.disk.refuses_moves = true;
    for i in 0..60 {
        node.rig.append_batch(i % 10, &batch, Urgency::Sync).unwrap();
        node.settle();
    }
    node.rig.disk.crash(&mut node.rig.random, false);
    node.rig.disk.refuses_moves = false;
    node.rig.disk.size = Some(node.rig.disk.used() + room_kib * 1024);
    node.least_free = u64::MAX;
    node
}

/// Otherwise the next start would find partitions without a journal, and take their records for lost.
#[test]
fn on_a_full_disk_a_shard_starts_without_a_journal_only_if_it_has_lost_one() {
    for is_new in [true, false] {
        let mut config = small_config();
        config.journal.on_damage = OnDamage::Repair;
        config.owned = OwnedPartitions::Listed(BTreeSet::from_iter((!is_new).then(|| partition(0))).into());
        let mut rig = Rig::with(config, 0);
        rig.storage.repair(None);
        rig.disk.size = Some(0);
        (0..10).for_each(|_| rig.tick(500));
        assert_eq!(rig.report.is_none(), is_new);
        rig.disk.size = None;
        (0..10).for_each(|_| rig.tick(500));
        assert!(rig.report.is_some() && rig.fatal.is_none());
    }
}

#[test]
fn a_start_on_a_nearly_full_disk_leaves_room_for_a_checkpoint() {
    let is_measurement = |(op, _): &(DiskOp, u64)| matches!(op, DiskOp::MeasureSpace { .. });
    for (room_kib, measures_last) in (68..200).step_by(16).flat_map(|kib| [(kib, false), (kib, true)]) {
        let mut node = node_killed_with_unmoved_records(room_kib);
        node.rig.restart();
        node.rig.drain();
        while !node.rig.disk.in_flight.is_empty() {
            let next = node.rig.disk.in_flight.iter().position(|op| is_measurement(op) != measures_last);
            let event = node.rig.disk.complete(next.unwrap_or(0));
            node.rig.storage.handle(node.rig.now, event);
            node.rig.drain();
            node.least_free = node.least_free.min(node.rig.disk.free());
        }
        // The slack is half a file, and headers may take a little of it.
        let (least, slack) = (node.least_free, (FILE_BYTES / 2 - SECTOR) as u64);
        assert!(least > slack, "{least} bytes are left of {room_kib} KiB ({measures_last})");
        assert!(node.rig.report.is_some());
        node.rig.check_recovered();
        node.rig.disk.size = Some(DISK_BYTES);
        node.idle(3);
        node.assert_free_and_working();
    }
}

#[test]
fn a_start_that_lacks_memory_and_room_moves_only_what_its_memory_cannot_hold() {
    let mut node = node_killed_with_unmoved_records(100);
    node.rig.config.unmoved_bytes_max = 400 * 1024;
    node.rig.restart();
    node.settle();
    assert!(node.rig.storage.stats().unmoved_bytes <= 400 * 1024);
    assert!(node.least_free > 50 * 1024, "{}", node.least_free);
    node.rig.check_recovered();
}

#[test]
fn a_disk_below_its_goal_gives_back_dead_bytes_that_it_would_keep_and_no_more() {
    for goal_bytes in [0, FILE_BYTES as u64 / 4] {
        let mut node = Node::new(1, true);
        node.fill(10, 8 * FILE_BYTES as u64);
        node.idle(30);
        let (before, space) = (adopted(&node.rig).len(), node.rig.space.clone().unwrap());
        node.rig.drop_log(9);
        node.idle(5);
        let (free_bytes, kept) = (node.rig.disk.free(), adopted(&node.rig).len());
        assert!(kept < before && !node.rig.storage.core.space.is_tight());
        space.set_free_goal(if goal_bytes > 0 { free_bytes + goal_bytes } else { 0 });
        node.rig.append(0, 100, Urgency::Sync).unwrap();
        node.idle(60);
        let left = adopted(&node.rig).len();
        assert_eq!(left < kept, goal_bytes > 0);
        assert!(
            left > 0 && (goal_bytes == 0 || node.rig.disk.free() >= free_bytes + goal_bytes),
            "{left} of {kept}"
        );
        node.rig.check_contents();
    }
}

#[test]
fn a_file_that_goes_with_its_last_log_has_no_dead_bytes_any_more() {
    let mut node = Node::new(1, true);
    node.fill(10, 8 * FILE_BYTES as u64);
    node.idle(30);
    node.keep_only(1);
    let space = node.rig.space.clone().unwrap();
    while space.dead_bytes() < 4 * FILE_BYTES as u64 {
        node.idle(1);
    }
    node.rig.drop_log(0);
    assert!(space.dead_bytes() <= 2 * FILE_BYTES as u64, "only the journal's files are left");
}
