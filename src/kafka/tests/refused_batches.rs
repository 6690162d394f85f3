//! Tests that no batch overtakes a refused one of its producer, and that the wait for that one ends.

use highwater_shards::batch::{BatchBuilder, BatchProducer};
use highwater_shards::ids::{ProducerEpoch, ProducerId, Sequence};
use highwater_shards::mail::PartitionError as E;

use super::*;
use crate::messages::metadata::MetadataRequest;
use crate::messages::produce::ProduceRequest;

const STORED: i16 = 0;
const HELD: i16 = 19;
const GAP: i16 = 45;

fn request(id: u64, sequence: u32, partitions: &[i32]) -> ProduceRequest {
    let producer =
        BatchProducer { id: ProducerId(id), epoch: ProducerEpoch(0), base_sequence: Sequence(sequence) };
    let batch = BatchBuilder::new().producer(producer).record(1, None, Some(b"x")).build();
    let mut request = produce::request(9, -1, partitions);
    request.topic_data[0].partition_data.iter_mut().for_each(|each| each.records = Some(batch.clone()));
    request
}

/// Producer 1, and the shard of partition 0.
struct Rig {
    client: Client,
    /// The next sequence number, if the partition knows the producer.
    expected: Option<u32>,
}

impl Rig {
    fn new(expected: Option<u32>) -> Self {
        Self { client: Client::new(), expected }
    }

    fn submit(&mut self, sequence: u32) -> Token {
        self.client.request(9, 0, &request(1, sequence, &[0]));
        self.client.op().token
    }

    fn append(&mut self, token: Token, sequence: u32) {
        let answer = match self.expected {
            None if self.client.kafka.follows_batch(ConnId(1), token) => {
                Answer::Appended(Err(E::BehindRefusal))
            }
            Some(expected) if expected != sequence => Answer::Appended(Err(E::OutOfOrderSequence)),
            _ => {
                self.expected = Some((sequence + 1) & i32::MAX as u32);
                appended(0)
            }
        };
        self.client.answer(token, answer);
    }

    fn codes(&mut self) -> Vec<i16> {
        let code =
            |frame| decoded::<ProduceRequest>(9, &frame).1.responses[0].partition_responses[0].error_code;
        self.client.frames().into_iter().map(code).collect()
    }

    /// Sends the batches without waiting for answers.
    fn send(&mut self, sequences: &[u32]) -> Vec<i16> {
        for (token, sequence) in Vec::from_iter(sequences.iter().map(|&each| (self.submit(each), each))) {
            self.append(token, sequence);
        }
        self.codes()
    }

    fn refuse(&mut self, sequence: u32, error: E) {
        let token = self.submit(sequence);
        self.client.answer(token, Answer::Appended(Err(error)));
        assert_ne!(self.codes(), [STORED]);
    }
}

#[test]
fn batches_wait_behind_each_retriable_refusal_of_a_shard() {
    for error in
        [E::NotOwned, E::NotLeader, E::NotEnoughReplicas, E::Overloaded, E::StorageFull, E::CorruptBatch]
    {
        for expected in [None, Some(7)] {
            let mut rig = Rig::new(expected);
            rig.refuse(7, error);
            assert_eq!(rig.send(&[8, 9, 10, 11]), [HELD; 4], "{error:?}");
            assert_eq!(rig.send(&[7, 9]), [STORED, HELD], "batch 8 was refused too");
            assert_eq!(rig.send(&[8, 9, 10, 11]), [STORED; 4]);
            assert_eq!(rig.client.kafka.refused_batches, 0);
            assert_eq!(rig.send(&[13]), [GAP]);
        }
    }
}

#[test]
fn a_batch_waits_behind_a_refusal_that_is_answered_after_it() {
    for expected in [None, Some(0)] {
        let mut rig = Rig::new(expected);
        let (first, second) = (rig.submit(0), rig.submit(1));
        rig.append(second, 1);
        rig.client.answer(first, Answer::Appended(Err(E::NotLeader)));
        assert_eq!(rig.codes(), [6, HELD]);
        assert_eq!(rig.send(&[0, 1]), [STORED; 2]);
    }
}

#[test]
fn a_batch_waits_behind_a_refusal_of_the_front() {
    for (expected, is_answered_late) in [(None, false), (None, true), (Some(0), false), (Some(0), true)] {
        let mut rig = Rig::new(expected);
        let slow = is_answered_late.then(|| {
            rig.client.request(9, 0, &request(1, 0, &[1]));
            rig.client.op().token
        });
        let with_topic = std::mem::take(&mut rig.client.view);
        rig.client.request(9, 0, &request(1, 0, &[0]));
        rig.client.view = with_topic;
        let second = rig.submit(1);
        rig.append(second, 1);
        slow.into_iter().for_each(|token| rig.client.answer(token, appended(0)));
        assert!(rig.codes().ends_with(&[3, HELD]));
        assert_eq!(rig.send(&[0, 1]), [STORED; 2]);
    }
}

#[test]
fn a_producer_that_has_given_a_batch_up_gets_on_from_the_start_of_its_window() {
    for (expected, code) in [(None, STORED), (Some(0), GAP)] {
        let mut rig = Rig::new(expected);
        rig.refuse(0, E::NotLeader);
        let rounds = [(); 3].map(|()| [1, 2, 3].map(|sequence| rig.send(&[sequence])[0]));
        assert_eq!(rounds, [[HELD; 3], [HELD; 3], [code; 3]]);
        assert_eq!(rig.client.kafka.refused_batches, 0);
    }
}

#[test]
fn a_producer_that_never_retries_hears_of_the_gap() {
    let mut rig = Rig::new(Some(0));
    rig.refuse(0, E::NotLeader);
    assert_eq!((1..100).find(|&sequence| rig.send(&[sequence]) == [GAP]), Some(17));
}

#[test]
fn each_new_refusal_holds_a_whole_window_also_where_sequence_numbers_wrap() {
    let last = i32::MAX as u32;
    let mut rig = Rig::new(Some(last - 1));
    for _ in 0..10 {
        rig.refuse(last - 1, E::NotLeader);
        assert_eq!(rig.send(&[last, 0, 1, 2]), [HELD; 4]);
    }
    assert_eq!(rig.send(&[last - 1, last, 0, 1, 2]), [STORED; 5]);
    assert_eq!(rig.client.kafka.refused_batches, 0);
}

#[test]
fn nothing_waits_for_a_batch_that_will_not_come_again_or_is_stored() {
    let mut rig = Rig::new(Some(0));
    rig.refuse(0, E::NotLeader);
    rig.refuse(0, E::BatchTooLarge);
    assert_eq!(rig.send(&[1]), [GAP]);

    let mut rig = Rig::new(Some(1));
    rig.refuse(0, E::TimedOut);
    assert_eq!(rig.send(&[1]), [STORED]);

    let mut rig = Rig::new(None);
    rig.refuse(0, E::NotLeader);
    rig.client.advance(Duration::from_secs(300));
    rig.client.request(12, 0, &MetadataRequest::default());
    assert_eq!((rig.client.frames().len(), rig.client.kafka.refused_batches), (1, 0));
    assert_eq!(rig.send(&[1]), [STORED]);
}

#[test]
fn refused_batches_that_another_leader_has_stored_do_not_shorten_a_later_wait() {
    let mut rig = Rig::new(Some(15));
    (0..=15).for_each(|sequence| rig.refuse(sequence, E::NotLeader));
    assert_eq!(rig.send(&[16, 17, 18, 19]), [HELD; 4]);
}

#[test]
fn only_a_batch_of_the_same_producer_and_partition_is_followed() {
    for count in [2, 100] {
        let (mut client, mut image) = (Client::new(), image());
        add_topic(&mut image, TOPIC, "events", 210);
        client.view = Arc::new(image);
        client.request(9, 0, &request(1, 5, &Vec::from_iter((0..count).map(|n| 6 + 2 * n))));
        client.take_ops();
        let all = Vec::from_iter(6..6 + 2 * count);
        for (id, sequence, follows) in [(2, 6, false), (1, 6, true), (1, 5, false)] {
            client.request(9, 0, &request(id, sequence, &all));
            for Submitted { partition, token, .. } in client.take_ops() {
                assert_eq!(
                    client.kafka.follows_batch(ConnId(1), token),
                    follows && partition.index.0 % 2 == 0
                );
            }
        }
        assert_eq!(client.kafka.refused_batches, 0);
    }
}

#[test]
fn a_connection_is_closed_when_its_shard_cannot_remember_more_refusals() {
    let client = Client::new();
    let mut client = Client { kafka: client.kafka.within(1 << 20), ..client };
    let refused = (1..10_000).find(|&id| {
        client.request(9, 0, &request(id, 0, &[4]));
        assert_eq!(client.frames().len(), 1);
        client.closed.is_some()
    });
    assert_eq!((refused, client.closed), (Some(2049), Some(CloseReason::TooMany)));
    client.hang_up();
    assert_eq!(client.kafka.refused_batches, 0);
}

#[test]
fn refusals_move_to_another_shard_with_their_connection() {
    let mut rig = Rig::new(None);
    rig.refuse(0, E::NotLeader);
    rig.client.call(|kafka, cx, session| {
        let packed = kafka.pack(cx, std::mem::replace(session, Client::new().session));
        assert_eq!(kafka.refused_batches, 0);
        *kafka = Kafka::new(KafkaConfig::default());
        *session = kafka.unpack(cx, packed);
        assert_eq!(kafka.refused_batches, 1);
    });
    assert_eq!(rig.send(&[1]), [HELD]);
}
