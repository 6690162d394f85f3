//! Tests of followers that are told to truncate committed records.

use super::cluster::*;
use super::comparing::with_a_short_log;
use super::damage::*;
use super::world::*;
use super::*;
use crate::repair::Veto;
use crate::trust::{Doubt, ReplicaTrust};

/// Returns a cluster that A leads without the last four of ten records. It has added one in their place.
fn with_a_leader_that_has_gone_on(prepare: impl FnOnce(&mut World)) -> World {
    let mut world = with_a_short_log();
    prepare(&mut world);
    world.start_up(&[A]);
    world.pass(WAIT + SECOND);
    assert_eq!(world.produce(Acks::Leader, keyed("other")), Ok(6));
    world
}

/// Asserts that B and C keep the records that A lacked beside their logs, and that A's history goes on.
#[track_caller]
fn assert_set_aside(world: &mut World) {
    world.pass(10 * SECOND);
    assert_eq!(world.leader(), A);
    for node in [B, C] {
        // The high watermark on disk lags behind the last records that were acknowledged.
        assert_eq!(world.repair_stats(node).set_aside_offsets, 4);
        let aside = world.files(node).iter().filter(|(file, _)| file.to_string().contains(".set-aside/"));
        let aside: Vec<u8> = aside.flat_map(|(_, bytes)| bytes.clone()).collect();
        assert_eq!([5, 6, 9].map(|number| find(&aside, &numbered(number)).is_some()), [false, true, true]);
    }
    world.written.splice(6.., ["other".into()]);
    world.assert_whole();
}

#[test]
fn a_leader_that_has_committed_nothing_in_their_place_gives_way_to_committed_records() {
    for up in [&[B, C][..], &[C], &[B]] {
        let mut world = with_a_leader_that_has_gone_on(|_| {});
        world.start_up(up);
        world.pass(5 * SECOND);
        assert!(
            up.contains(&world.leader()) && matches!(world.veto, Some((_, Veto::Upheld))),
            "{:?}",
            world.veto
        );
        assert_eq!(world.consume().unwrap(), world.written);
        world.start_up(&[B, C].into_iter().filter(|node| !up.contains(node)).collect::<Vec<_>>());
        assert_eq!(ALL.map(|node| world.repair_stats(node).set_aside_offsets), [0; 3]);
        world.assert_whole();
    }
}

#[test]
fn a_leader_that_has_committed_other_records_goes_on_after_one_comparison() {
    let mut world = with_a_leader_that_has_gone_on(|world| world.state.config.isr_min = 1);
    world.pass(SECOND);
    let epoch = world.state.leader_epoch.0;
    world.start_up(&[B, C]);
    world.pass(10 * SECOND);
    assert_eq!(world.state.leader_epoch.0, epoch + 1);
    assert_set_aside(&mut world);
}

#[test]
fn nor_does_a_leader_give_way_for_records_that_an_earlier_epoch_may_have_committed() {
    let mut world = with_a_leader_that_has_gone_on(|_| {});
    world.lead(A);
    world.start_up(&[B, C]);
    assert_set_aside(&mut world);
}

#[test]
fn a_loss_that_an_operator_has_accepted_stands() {
    let mut world = with_a_short_log();
    world.start_up(&[A]);
    world.accept_loss();
    assert_eq!(world.produce(Acks::Leader, keyed("other")), Ok(6));
    world.start_up(&[B, C]);
    assert_set_aside(&mut world);
}

#[test]
fn beside_a_release_that_knows_no_veto_committed_records_are_set_aside() {
    let mut world = with_a_leader_that_has_gone_on(|world| world.before_level_10 = [A].into());
    world.start_up(&[B, C]);
    world.pass(10 * SECOND);
    assert_eq!(world.veto, None);
    assert_set_aside(&mut world);
}

#[test]
fn a_follower_that_has_truncated_committed_records_is_suspect_also_after_a_crash() {
    let mut world = with_a_leader_that_has_gone_on(|world| world.state.config.isr_min = 1);
    world.start_up(&[B]);
    assert!(world.pass_until(10 * SECOND, |cluster| cluster.stats(B).truncations > 0));
    assert_eq!(world.replica(B, 0).trust, ReplicaTrust::Unproven(Doubt::Refilling));
    world.crash(&[A, B]);
    world.start_fenced(B);
    assert_eq!(world.replica(B, 0).trust, ReplicaTrust::Unproven(Doubt::Damaged));
}

#[test]
fn a_damaged_record_keeps_no_other_from_being_set_aside() {
    let mut world = World::new(RecordLocation::Segments, 6);
    world.crash(&[A]);
    world.write_numbered(6..35);
    world.stop(&[C, B]);
    world.damage_segment(B, &numbered(14), InjectedDamage::Record);
    world.start_up(&[A]);
    world.lead(A);
    world.accept_loss();
    assert_eq!(world.produce(Acks::Leader, keyed("other")), Ok(6));
    world.start_up(&[B]);
    world.pass(WAIT);
    assert_eq!(world.ends(B, 0), (0, 7, 7));
    let aside = world.files(B).iter().filter(|(file, _)| file.to_string().contains(".set-aside/"));
    let aside: Vec<u8> = aside.flat_map(|(_, bytes)| bytes.clone()).collect();
    assert_eq!(Vec::from_iter((6..35).filter(|&number| find(&aside, &numbered(number)).is_none())), [14]);
}

#[test]
fn a_follower_that_is_refilling_gives_up_further_records_only_once_its_disk_says_so() {
    let mut world = with_a_leader_that_has_gone_on(|world| world.state.config.isr_min = 1);
    world.cut_off(B);
    world.start_up(&[B]);
    let core = &mut world.rig(B).shard.replicas;
    let slot = core.slot(partition(0)).unwrap();
    core.partitions[slot].trust = ReplicaTrust::Unproven(Doubt::Refilling);
    world.cut_off.clear();
    assert!(world.pass_until(WAIT, |cluster| matches!(
        cluster.replica(B, 0).trust,
        ReplicaTrust::Unproven(Doubt::Relinquishing(_))
    )));
    assert_eq!(world.stats(B).truncations, 0);
    assert!(world.pass_until(WAIT, |cluster| cluster.stats(B).truncations > 0));
}
