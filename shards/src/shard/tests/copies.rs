//! Tests of replicas of a mirror's copy. The test plays the metadata.

use std::cell::Cell;

use super::cluster::*;
use super::damage::InjectedDamage;
use super::world::*;
use super::*;
use crate::mail::copy::{CopyPhase, CopyRole};

thread_local! {
    static FLOOR: Cell<Option<Offset>> = const { Cell::new(None) };
}

pub(super) fn role((): &(), _: PartitionId) -> Option<CopyRole> {
    let floor = FLOOR.get()?;
    Some(CopyRole { phase: CopyPhase::Copying, first_epoch: LeaderEpoch(0), floor, end: None })
}

#[test]
fn a_damaged_log_that_alone_was_restarted_at_the_floor_needs_no_operator() {
    for damage in [InjectedDamage::Record, InjectedDamage::Frame, InjectedDamage::Chunk] {
        println!("{damage:?}");
        let mut world = World::new(RecordLocation::Journal, 10);
        // All join an epoch without records. A forgets it, since its mark lies behind the damage.
        world.lead(A);
        world.pass(SECOND);
        world.cut_off(A);
        FLOOR.set(Some(Offset(15)));
        world.lead(A);
        world.pass(SECOND);
        assert_eq!(ALL.map(|node| world.ends(node, 0).2), [15, 10, 10]);
        world.crash(&[C, B, A]);
        world.cut_off.clear();
        world.damage_journal(A, &numbered(9), damage);
        world.start_up(&[B, C, A]);
        world.pass(5 * SECOND);
        FLOOR.set(None);
        assert!(world.replica(world.leader(), 0).is_leader());
        assert_eq!(ALL.map(|node| world.ends(node, 0)), [(15, 15, 15); 3]);
    }
}
