//! Tests of large batches, and of nodes that differ in the largest batch that they take from producers.

use super::cluster::*;
use super::world::{ALL, RecordLocation, SECOND, World};
use super::*;
use crate::batch::COPIED_BYTES_MAX;

/// Exceeds the limit of a node in a [`World`], and its journal files.
const LARGE_BYTES: usize = 100_000;

/// Raises the limit of the leader alone. The new streams tell the followers of it.
fn raise_limit(world: &mut World) {
    world.rig(A).shard.replicas.batch_bytes_max = u32::MAX;
    world.state.config.batch_bytes_max = u32::MAX;
    world.publish();
    world.break_streams(A);
    world.pass(2 * SECOND);
}

fn assert_all_end_at(world: &mut World, end: u64) {
    world.pass(SECOND);
    assert_eq!(ALL.map(|node| world.ends(node, 0).2), [end; 3]);
}

#[test]
fn followers_copy_a_batch_that_they_would_refuse_from_a_producer() {
    let mut world = World::new(RecordLocation::Segments, 1);
    raise_limit(&mut world);
    world.write(&"x".repeat(LARGE_BYTES));
    assert_all_end_at(&mut world, 2);
    world.lead(B);
    world.pass(SECOND);
    assert_eq!(world.produce(Acks::All, batch(&"y".repeat(LARGE_BYTES))), Err(PartitionError::BatchTooLarge));
}

#[test]
fn a_new_replica_copies_a_batch_from_before_the_limit_was_lowered() {
    let mut world = World::of(RecordLocation::Segments, 1, &[A, B], |_| {});
    let usual = world.rig(A).shard.replicas.batch_bytes_max;
    raise_limit(&mut world);
    world.write(&"x".repeat(LARGE_BYTES));
    world.rig(A).shard.replicas.batch_bytes_max = usual;
    world.pass(SECOND);
    world.reassign(&ALL);
    world.pass(5 * SECOND);
    assert_all_end_at(&mut world, 2);
}

#[test]
fn a_batch_that_exceeds_the_journals_backlog_is_committed() {
    let mut world = World::of(RecordLocation::Journal, 1, &ALL, |cluster| cluster.backlog_bytes_max = 4096);
    world.write(&"x".repeat(12_000));
    assert_all_end_at(&mut world, 2);
}

#[test]
fn a_batch_that_no_frame_holds_is_refused_at_once() {
    let mut world = World::new(RecordLocation::Journal, 1);
    raise_limit(&mut world);
    let huge = batch(&"x".repeat(COPIED_BYTES_MAX as usize));
    assert_eq!(world.produce(Acks::All, huge), Err(PartitionError::BatchTooLarge));
    world.write("next");
    assert_all_end_at(&mut world, 2);
}
