//! Tests of when the jobs and the whole storage sleep, and of the checker for missed wake-ups.

use std::time::Duration;

use super::rig::*;
use crate::log::disk::DiskOp;
use crate::log::journal::Urgency;
use crate::log::storage::Storage;
use crate::log::storage::sleeper::Sleeper;

/// Returns a storage that has fallen asleep with one flushed batch, and the rest of its rig.
fn asleep() -> (Sleeper<Storage>, Rig) {
    let mut rig = Rig::started(1);
    rig.append(0, 100, Urgency::Sync).unwrap();
    rig.settle();
    let mut storage = Sleeper::new(std::mem::replace(&mut rig.storage, Storage::new(rig.config.clone())));
    storage.check_wake_ups();
    storage.set_wall_clock(rig.now, rig.config.wall_ms_at_zero);
    // The first poll asks all jobs, the second one those that the first has woken, and the third one none.
    for _ in 0..3 {
        assert!(storage.poll_op(rig.now, &rig.known).is_none());
    }
    assert!(storage.alarm.is_set());
    (storage, rig)
}

#[test]
fn a_change_wakes_the_storage_and_a_look_does_not() {
    let (mut storage, rig) = asleep();
    let slot = storage.slot(partition(0)).unwrap();
    assert!(storage.poll_event().is_none() && storage.alarm.is_set());
    storage.drop_log(rig.now, slot).unwrap();
    assert!(matches!(storage.poll_op(rig.now, &rig.known), Some(DiskOp::Write { .. })));
}

#[test]
#[should_panic(expected = "a missed wake-up: the storage")]
fn the_checker_finds_a_storage_that_was_not_woken() {
    let (mut storage, rig) = asleep();
    let slot = storage.slot(partition(0)).unwrap();
    storage.without_waking().drop_log(rig.now, slot).unwrap();
    storage.poll_op(rig.now, &rig.known);
}

/// Has retention look at the log, which makes it write the log's batch to a segment.
fn miss_a_wake_up(storage: &mut Storage) {
    let slot = storage.slot(partition(0)).unwrap();
    storage.agenda.retention.without_waking().check_soon(slot);
}

#[test]
#[should_panic(expected = "a missed wake-up: Retention had work")]
fn the_checker_finds_a_job_that_was_not_woken() {
    let (mut storage, rig) = asleep();
    miss_a_wake_up(&mut storage);
    storage.poll_op(rig.now, &rig.known);
}

#[test]
fn the_slow_tick_makes_up_for_a_missed_wake_up_and_has_no_timer() {
    let (mut storage, rig) = asleep();
    miss_a_wake_up(storage.without_waking());
    let later = rig.now + Duration::from_millis(100);
    assert!(storage.poll_timeout().is_none_or(|due| due > later));
    assert!((0..2).any(|_| storage.poll_op(later, &rig.known).is_some()));
}
