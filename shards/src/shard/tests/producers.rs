//! Tests of the shard's memory budget for producers.

use super::cluster::*;
use super::*;
use crate::batch::{Attributes, BatchProducer};
use crate::ids::{ProducerEpoch, ProducerId, Sequence};
use crate::partition::producers::PRODUCERS_MAX;
use crate::transaction::{CoordinatorStamp, EndTransactionRequest, Outcome, Producer, Write};

const BUDGET: usize = 16 * 1024;

fn batch(id: u64, sequence: u32) -> BatchBuilder {
    let producer =
        BatchProducer { id: ProducerId(id), epoch: ProducerEpoch(0), base_sequence: Sequence(sequence) };
    BatchBuilder::new().producer(producer).record(1, None, Some(b"x"))
}

fn stamp(serial: u64) -> CoordinatorStamp {
    CoordinatorStamp { coordinator_epoch: LeaderEpoch(1), serial }
}

impl Rig {
    fn limit_producers(&mut self) {
        self.shard.replicas.producer_budget = ProducerBudget::new(BUDGET);
    }

    fn producer_bytes(&self) -> usize {
        self.shard.replicas.partitions.iter().map(|partition| partition.footprint().bytes()).sum()
    }

    /// Whether the first partition knows the sequence number of a producer.
    fn knows_producer(&self, id: u64) -> bool {
        let all = self.shard.replicas.partitions.iter().next().unwrap().active_producers(self.now, 0);
        all.iter().any(|known| known.producer.id.0 == id && known.last_sequence.is_some())
    }

    fn write_transactional(&mut self, write: Write) {
        let (current_epoch, deadline) = (LeaderEpoch(1), self.now + Duration::from_secs(30));
        let token = self.op(0, Op::WriteTransactional { current_epoch, deadline, writes: vec![write] });
        self.run_disk();
        assert!(self.base(token).is_some());
    }
}

fn alone() -> Rig {
    let mut rig = Rig::new();
    rig.run_disk();
    rig.assign(0, Some(NODE), 1, PartitionConfig::default());
    rig
}

#[test]
fn every_replica_forgets_the_longest_idle_producers_of_all_partitions() {
    let mut cluster = Cluster::new();
    (0..4).for_each(|index| cluster.assign(index, A, 1, &[A, B, C], PartitionConfig::default()));
    // C has more memory than the others.
    [A, B].into_iter().for_each(|node| cluster.rig(node).limit_producers());
    for round in 0..100 {
        // The lowest id is that of the producer that stays.
        cluster.rig(A).append(0, Acks::All, batch(0, round).build());
        for index in 0..4 {
            cluster.rig(A).append(index, Acks::All, batch(u64::from(round) + 1, 0).build());
        }
        cluster.after(Duration::from_millis(10));
        cluster.run();
        assert!(cluster.rig(A).producer_bytes() <= BUDGET && cluster.rig(B).producer_bytes() <= BUDGET);
    }
    cluster.settle();
    assert!(!cluster.rig(A).knows_producer(1) && !cluster.rig(B).knows_producer(1));

    // The forgotten producer goes on, and the replica that still knows it follows.
    let token = cluster.rig(A).append(0, Acks::All, batch(1, 1).build());
    cluster.settle();
    assert_eq!(cluster.base(A, token), Some(200));
    for (leader, epoch) in [(B, 2), (C, 3)] {
        cluster.assign(0, leader, epoch, &[A, B, C], PartitionConfig::default());
        for (id, sequence, base) in [(0, 99, 198), (100, 0, 199), (1, 1, 200)] {
            let token = cluster.rig(leader).append(0, Acks::All, batch(id, sequence).build());
            cluster.settle();
            assert_eq!(cluster.base(leader, token), Some(base), "{leader} knows the retry of {id}");
        }
    }
    cluster.assert_same(0, 201);
}

#[test]
fn a_restart_keeps_the_budget_and_idle_producers_still_expire() {
    let mut rig = alone();
    for id in 0..500 {
        rig.append(0, Acks::All, batch(id, 0).build());
    }
    rig.run_disk();
    assert!(rig.producer_bytes() > BUDGET);
    rig.shard = Shard::new(rig.shard.config.clone(), Echo { is_ready: true }).with_producer_bytes_max(BUDGET);
    rig.drain();
    rig.run_disk();
    assert!(rig.producer_bytes() <= BUDGET && rig.knows_producer(499) && !rig.knows_producer(0));
    rig.after(Duration::from_secs(25 * 60 * 60));
    assert!(!rig.knows_producer(499));
}

#[test]
fn a_producer_with_an_open_transaction_is_not_forgotten() {
    for is_limited in [true, false] {
        let mut rig = alone();
        if is_limited {
            rig.limit_producers();
        }
        rig.write_transactional(Write::Records(
            stamp(1),
            batch(0, 0).attributes(Attributes::OF_TRANSACTION).build(),
        ));
        for id in 1..=if is_limited { 200 } else { PRODUCERS_MAX as u64 } {
            rig.append(0, Acks::Leader, batch(id, 0).build());
        }
        rig.run_disk();
        assert!(rig.knows_producer(0) && !rig.knows_producer(1));
    }
}

#[test]
fn the_markers_of_transactional_producers_count_too() {
    let mut rig = alone();
    rig.limit_producers();
    for id in 0..200 {
        let producer = Producer { id: ProducerId(id), epoch: ProducerEpoch(0) };
        rig.write_transactional(Write::End(EndTransactionRequest::Decided(
            producer,
            Outcome::Commit,
            stamp(1),
        )));
        rig.after(Duration::from_secs(10));
        assert!(rig.producer_bytes() <= BUDGET);
    }
}

#[test]
fn a_batch_that_follows_another_is_never_the_first_of_its_producer() {
    let mut rig = alone();
    let first = rig.append(0, Acks::Leader, batch(1, 7).build());
    rig.tokens = FOLLOWING_TOKENS;
    let [known, unknown] = [1, 2].map(|id| rig.append(0, Acks::Leader, batch(id, 8).build()));
    rig.run_disk();
    assert!(rig.base(first).is_some() && rig.base(known).is_some());
    assert_eq!(rig.error(unknown), Some(PartitionError::BehindRefusal));
    assert!(!rig.knows_producer(2));
}
