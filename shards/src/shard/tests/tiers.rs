//! Tests of replicas whose history is in a bucket. The test plays the metadata and the thread that reaches the bucket.

use std::cell::Cell;

use super::cluster::*;
use super::damage::InjectedDamage;
use super::world::*;
use super::*;
use crate::mail::tier::{TierJob, TierNotice};

thread_local! {
    static HISTORY: Cell<Option<TieredRange>> = const { Cell::new(None) };
}

pub(super) const HISTORIES: Histories<()> = Histories {
    of: |(), _| HISTORY.get(),
    changed: |(), ()| HISTORY.get().map(|_| partition(0)).into_iter().collect(),
};

impl World {
    /// Returns replicas with 40 records, which retention would delete at once.
    fn tiered(replicas: &[NodeId]) -> Self {
        HISTORY.set(Some(TieredRange { is_copied: true, ..TieredRange::default() }));
        let mut world = Self::of(RecordLocation::Segments, 40, replicas, |_| {});
        world.state.config.log.retention_bytes = Some(0);
        world.publish();
        world.pass(SECOND);
        world
    }

    fn upload(&mut self, offsets: std::ops::Range<u64>) {
        let (start, end, last_epoch) =
            (Offset(offsets.start), Offset(offsets.end), Some(self.state.leader_epoch));
        HISTORY.set(HISTORY.get().map(|old| TieredRange { start, end, last_epoch, newest_ms: 1000, ..old }));
        for (node, _) in self.rigs.keys().copied().collect::<Vec<_>>() {
            self.rig(node).revision += 1;
            self.rig(node).delta(vec![], vec![]);
        }
        self.pass(SECOND);
    }

    /// Returns the job that `op` becomes at the leader, whose result then reaches the client.
    fn job(&mut self, op: Op) -> TierJob {
        let leader = self.leader();
        let rig = self.rig(leader);
        let worker = rig.op(0, Op::Tier(Box::new(TierCommand::Survey)));
        rig.answer(worker).unwrap();
        let client = rig.op(0, op);
        let Some(Answer::Tier(notice)) = rig.answer(worker) else { panic!("{:?}", rig.answer(client)) };
        let TierNotice::Job(to, _, job) = *notice else { panic!("{notice:?}") };
        rig.op(7, Op::Tier(Box::new(TierCommand::Finish(to, Answer::Readable))));
        assert!(matches!(rig.answer(client), Some(Answer::Readable)));
        job
    }
}

#[test]
fn retention_keeps_what_is_not_uploaded_and_a_deletion_reaches_every_disk() {
    let mut world = World::tiered(&ALL);
    assert_eq!(ALL.map(|node| world.ends(node, 0).0), [0; 3]);
    world.upload(0..25);
    assert!(ALL.iter().all(|&node| (15..=25).contains(&world.ends(node, 0).0)));
    assert!(matches!(world.job(world.deletion(33)), TierJob::Delete { before: Offset(33) }));
    world.upload(33..33);
    assert_eq!(ALL.map(|node| world.ends(node, 0).0), [33; 3]);
}

#[test]
fn what_lies_before_the_local_log_goes_to_the_bucket() {
    let mut world = World::tiered(&ALL);
    world.upload(3..25);
    world.lead(B);
    world.pass(SECOND);
    let locate = |at| Op::Locate { current_epoch: None, at };
    assert!(
        matches!(world.ask(B, locate(Locate::Earliest)), Answer::Located(Ok(Some(at))) if at.offset == Offset(3))
    );
    assert!(matches!(world.job(read(3, 0)), TierJob::Read { ends, .. } if ends.log_start == Offset(3)));
    assert_eq!(world.consume_from(2), Err(PartitionError::OffsetOutOfRange));
    assert_eq!(world.consume_from(25).unwrap().len(), 15);
    assert!(matches!(world.job(locate(Locate::Timestamp(1000))), TierJob::Search { local: Ok(Some(_)), .. }));
    assert!(matches!(world.job(locate(Locate::LargestTimestamp)), TierJob::Search { at_ms: 1000, .. }));
    assert!(matches!(world.ask(B, locate(Locate::Timestamp(1001))), Answer::Located(Ok(None))));
    world.write_numbered(40..70);
    world.upload(3..70);
    assert!(matches!(
        world.job(Op::EpochEnd { current_epoch: None, epoch: LeaderEpoch(0) }),
        TierJob::EpochEnd { .. }
    ));
}

#[test]
fn a_replica_that_was_away_copies_only_the_local_tail() {
    let mut world = World::tiered(&ALL);
    world.crash(&[C]);
    world.write_numbered(40..90);
    world.upload(0..90);
    world.start_up(&[C]);
    world.pass(5 * SECOND);
    assert!(world.state.isr.contains(&C) && world.replica(C, 0).bytes_written < 2000);
}

#[test]
fn an_unclean_leader_begins_where_the_history_ends() {
    // In the last case, the history ends within a batch that the leader has to set aside.
    for (batches, records) in [(0, 1), (30, 1), (10, 3)] {
        let mut world = World::tiered(&ALL);
        world.crash(&[B, C]);
        if records > 1 {
            // Only committed records are set aside.
            world.state.config.isr_min = 1;
            world.publish();
        }
        let lost = (0..records).fold(BatchBuilder::new(), |batch, _| batch.record(1000, None, Some(b"lost")));
        let lost = lost.build();
        (0..batches).for_each(|_| _ = world.produce(Acks::Leader, lost.clone()));
        world.pass(SECOND);
        world.stop(&[A]);
        world.start_up(&[B, C]);
        world.lead(B);
        world.pass(5 * SECOND);
        world.write_numbered(40..55);
        world.upload(0..50);
        world.crash(&[B, C]);
        world.start_fenced(A);
        HISTORY.set(HISTORY.get().map(|old| TieredRange { is_unclean: true, ..old }));
        world.lead(A);
        world.pass(2 * WAIT);
        assert_eq!(world.produce(Acks::Leader, keyed("next")), Ok(50));
    }
}

#[test]
fn damage_that_the_bucket_has_is_no_loss() {
    let mut world = World::tiered(&[A]);
    world.state.config.log.retention_bytes = None;
    world.publish();
    world.upload(0..25);
    world.damage_segment(A, &numbered(12), InjectedDamage::Record);
    world.verify(&[A]);
    world.pass(5 * SECOND);
    assert_eq!(world.repair_stats(A).replicas, []);
    assert!(matches!(world.job(read(12, 0)), TierJob::Read { .. }));
    assert_eq!(world.consume_from(25).unwrap().len(), 15);
}
