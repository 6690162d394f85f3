//! Tests of copying the last segments out of adopted files.

use std::collections::BTreeSet;
use std::time::Duration;

use super::adoption::{adopted, even_logs, rebuild};
use super::rig::{Rig, partition};
use crate::log::disk::FileName;

/// Lets about `seconds` pass.
fn idle(rig: &mut Rig, seconds: u64) {
    let until = rig.now + Duration::from_secs(seconds);
    while rig.now < until {
        rig.tick(1000);
    }
    rig.settle();
}

fn with_survivors(survivors: u32) -> Rig {
    let mut rig = even_logs(48, 1100);
    (survivors..48).for_each(|index| rig.drop_log(index));
    rig.rest();
    assert!(adopted(&rig).len() >= 5 * survivors as usize);
    rig
}

#[test]
fn logs_that_outlive_most_others_keep_no_shared_file() {
    for survivors in [1, 12] {
        let mut rig = with_survivors(survivors);
        idle(&mut rig, 55);
        assert_eq!(adopted(&rig), []);
        rig.check_contents();
        rebuild(&mut rig);
        rig.check_recovered();
    }
}

#[test]
fn an_evacuation_ends_beside_sparse_appends() {
    let mut rig = with_survivors(2);
    let before = adopted(&rig);
    for _ in 0..300 {
        super::pieces::trickle(&mut rig, 3, 1, crate::log::journal::Urgency::Lazy);
        rig.wait(200);
    }
    assert!(rig.storage.core.piece_bytes().is_some());
    assert!(adopted(&rig).iter().all(|name| !before.contains(name)));
    rig.check_contents();
}

#[test]
fn files_that_are_still_well_used_are_kept() {
    let mut rig = with_survivors(46);
    let before = adopted(&rig);
    idle(&mut rig, 200);
    assert_eq!(adopted(&rig), before);
}

#[test]
fn half_empty_files_are_evacuated_until_a_quarter_is_dead() {
    let mut rig = with_survivors(24);
    idle(&mut rig, 60);
    let files = BTreeSet::from_iter(adopted(&rig).iter().map(|name| name.generation)).len() as u64;
    let dead_bytes = files * rig.config.journal.file_bytes / 2;
    assert!(files > 0 && dead_bytes <= rig.storage.stats().segment_bytes / 4, "{files} files are left");
    rig.check_contents();
}

#[test]
fn files_that_are_about_to_expire_are_left_to_retention() {
    let mut rig = with_survivors(1);
    // The records have the timestamp 1.
    rig.log_config.retention_ms = Some(rig.storage.wall_ms() + 50_000);
    rig.open(0);
    let before = adopted(&rig);
    idle(&mut rig, 45);
    assert_eq!(adopted(&rig), before);
    idle(&mut rig, 10);
    assert_eq!(adopted(&rig), []);
}

#[test]
fn files_that_other_shards_still_use_are_kept_until_those_names_go() {
    let mut rig = even_logs(48, 1100);
    let of_others = |name: &FileName| matches!(name, FileName::Segment(it) if it.partition != partition(0));
    let mut others = rig.disk.files.clone();
    others.retain(|name, _| of_others(name));
    let before = adopted(&rig);
    (1..48).for_each(|index| rig.drop_log(index));
    rig.rest();
    rig.disk.files.extend(others);
    idle(&mut rig, 200);
    assert_eq!(adopted(&rig), before);
    rig.disk.files.retain(|name, _| !of_others(name));
    idle(&mut rig, 200);
    assert_eq!(adopted(&rig), []);
}

#[test]
fn a_power_cut_at_any_step_loses_nothing_and_the_work_goes_on() {
    let mut rig = with_survivors(2);
    for steps in 1..60 {
        let before = rig.disk.done;
        for _ in 0..1000 {
            if rig.disk.done < before + steps && !rig.complete_one() {
                rig.wait(100);
            }
        }
        rig.crash(true);
        rig.recover();
        rig.check_recovered();
    }
    idle(&mut rig, 200);
    assert_eq!(adopted(&rig), []);
}

#[test]
fn a_damaged_segment_stays_for_its_repair() {
    for repairs in [false, true] {
        let mut rig = with_survivors(1);
        if repairs {
            rig.storage.repair(None);
        }
        let damaged = *adopted(&rig).last().unwrap();
        rig.disk.files.get_mut(&FileName::Segment(damaged)).unwrap().content[64 * 1024..].fill(0);
        idle(&mut rig, 200);
        assert_eq!(adopted(&rig), [damaged]);
    }
}

#[test]
fn files_of_an_earlier_larger_size_are_evacuated_too() {
    let mut rig = with_survivors(12);
    rig.stop();
    rig.config.journal.file_bytes /= 2;
    rig.restart();
    rig.recover();
    idle(&mut rig, 200);
    assert_eq!(adopted(&rig), []);
}

#[test]
fn a_rewrite_that_ends_or_is_given_up_leaves_no_deadline_in_the_past() {
    let mut rig = with_survivors(1);
    let damaged = *adopted(&rig).last().unwrap();
    rig.disk.files.get_mut(&FileName::Segment(damaged)).unwrap().content[64 * 1024..].fill(0);
    for _ in 0..20_000 {
        rig.wait(5);
        if !rig.disk.in_flight.is_empty() {
            let event = rig.disk.complete(0);
            rig.storage.handle(rig.now, event);
        }
        // `Rig::drain` would hide such a deadline, because it handles timeouts until none is due.
        loop {
            while let Some(op) = rig.storage.poll_op(rig.now, &rig.known) {
                rig.disk.submit(op);
            }
            if rig.storage.poll_event().is_none() {
                break;
            }
        }
        let due = match rig.storage.rewriter.slot() {
            Some(_) => rig.storage.rewriter.due(),
            None => rig.storage.agenda.evacuator.due(&rig.storage.core),
        };
        assert!(due.is_none_or(|at| at > rig.now), "due at {due:?}, and it is {:?}", rig.now);
    }
    assert_eq!(adopted(&rig), [damaged]);
}
