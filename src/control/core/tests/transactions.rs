//! Tests of the verifications that shards ask for. The test plays the transaction coordinator on another node.

use highwater_metadata::slots::TRANSACTIONS_TOPIC;
use highwater_metadata::transactions::{TxnError, TxnReply, TxnStep};
use highwater_shards::ids::ProducerId;
use highwater_shards::mail::PartitionError;
use highwater_shards::transaction::{CoordinatorStamp, Producer, TransactionClaim, Verification};

use super::fencing::OTHER;
use super::*;

#[test]
fn a_partition_outside_the_transaction_fails_no_other_that_is_verified_with_it() {
    let mut world = World::serving(1);
    let node = RegisterNode {
        node: OTHER,
        incarnation: Incarnation(3),
        disk: DiskId(2),
        feature_level: FeatureLevel::HIGHEST,
        ..RegisterNode::default()
    };
    world.commit_elsewhere(vec![Command::RegisterNode(node)]);
    world.unfence_elsewhere();
    let topic = CreateTopic {
        id: TopicId(8),
        name: TRANSACTIONS_TOPIC.into(),
        replicas: vec![vec![OTHER]],
        ..CreateTopic::default()
    };
    let level = Command::SetFeatureLevel(FeatureLevel::TRANSACTIONS);
    world.commit_elsewhere(vec![level, Command::CreateTopics(vec![topic])]);

    let partition = |index| PartitionId { topic: TopicId(7), index: PartitionIndex(index) };
    let verification = |index: u32| Verification {
        number: index.into(),
        claim: TransactionClaim { id: "t".into(), adds: false },
        producer: Producer { id: ProducerId(1), epoch: ProducerEpoch(0) },
        partition: partition(index),
    };
    let (outside, stamp) = (partition(1), CoordinatorStamp::default());
    world.shard_says(0, ToControl::Verify((0..3).map(verification).collect()));
    assert_eq!(world.txn_calls.len(), 1, "one transaction's partitions share a request");
    while let Some((id, request)) = world.txn_calls.pop_front() {
        let TxnRequest::Step(_, TxnStep::Verify(_, all)) = &request else { panic!("{request:?}") };
        let result =
            if all.contains(&outside) { Err(TxnError::InvalidState) } else { Ok(TxnReply::Verified(stamp)) };
        world.input(Input::TxnCalled { id, result });
    }
    let mut verdicts = Vec::new();
    for message in &world.shards[0].sent {
        if let FromControl::Verified { numbers, verdict } = message {
            verdicts.extend(numbers.iter().map(|number| (*number, *verdict)));
        }
    }
    assert_eq!(verdicts, [(0, Ok(stamp)), (1, Err(PartitionError::NotInTransaction)), (2, Ok(stamp))]);
}
