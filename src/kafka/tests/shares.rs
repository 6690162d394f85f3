//! Share sessions, against partition leaders whose replies the tests choose.

use highwater_queues::wire::{self, AckRange, AcknowledgeType, AcquiredRange, QueueRequest, TakeLimits};

use super::*;
use crate::messages::shares::{AcknowledgementBatch, ShareFetchRequest, SharePartition, ShareTopic};

/// Returns a fetch of 10 records, which says `types` of the offsets from 0 on in each partition.
pub fn fetch(epoch: i32, partitions: &[i32], types: &'static [u8]) -> ShareFetchRequest {
    let batch = AcknowledgementBatch { first_offset: 0, last_offset: 2, acknowledge_types: types.into() };
    let acknowledgement_batches = Vec::from_iter((!types.is_empty()).then_some(batch));
    let one = |&partition_index| SharePartition {
        partition_index,
        acknowledgement_batches: acknowledgement_batches.clone(),
    };
    ShareFetchRequest {
        group_id: Some("g".into()),
        member_id: Some("m".into()),
        share_session_epoch: epoch,
        max_wait_ms: 500,
        max_records: 10,
        topics: vec![ShareTopic {
            topic_id: partition(0).topic,
            partitions: partitions.iter().map(one).collect(),
        }],
        ..Default::default()
    }
}

impl Client {
    fn calls(&mut self) -> Vec<(Token, u32, QueueRequest)> {
        let call = |sent: Submitted| {
            let Op::Call(bytes) = sent.op else { panic!("{:?}", sent.op) };
            (sent.token, sent.partition.index.0, wire::QueueCall::decode(&bytes).unwrap().verb)
        };
        self.take_ops().into_iter().map(call).collect()
    }

    fn queue_reply(&mut self, token: Token, reply: wire::QueueReply) {
        self.answer(token, Answer::Called(Ok(reply.encode())));
    }
}

fn taken(count: u64) -> wire::QueueReply {
    let acquired = count.checked_sub(1).map(|last| AcquiredRange { first: 0, last, count: 1 });
    wire::QueueReply::Taken { acquired: acquired.into_iter().collect(), is_alone: false }
}

#[test]
fn partitions_share_the_limit_and_a_response_waits_for_its_acknowledgements() {
    let mut client = Client::new();
    client.request(2, 1, &fetch(0, &[0, 1], &[]));
    let [(token, 0, QueueRequest::Take(TakeLimits { records: 10, has_company: false, .. }))] =
        client.calls()[..]
    else {
        panic!()
    };
    client.queue_reply(token, taken(3));
    let [(token, 1, QueueRequest::Take(TakeLimits { records: 7, has_company: true, .. }))] =
        client.calls()[..]
    else {
        panic!()
    };
    client.queue_reply(token, taken(0));
    let [(watch, 1, QueueRequest::Watch(_))] = client.calls()[..] else { panic!() };
    assert_eq!(
        client.response::<ShareFetchRequest>(2).1.responses[0].partitions[0].acquired_records[0].last_offset,
        2
    );

    // A session without a request passes a wake-up on.
    client.queue_reply(watch, wire::QueueReply::Done);
    assert!(matches!(client.calls()[..], [(_, 1, QueueRequest::Take(TakeLimits { records: 0, .. }))]));

    client.request(2, 2, &fetch(1, &[0], &[1, 1, 3]));
    let calls = client.calls();
    let verdicts = [(0, 1, AcknowledgeType::Accept), (2, 2, AcknowledgeType::Reject)]
        .map(|(first, last, kind)| AckRange { first, last, kind });
    assert_eq!(calls[0].2, QueueRequest::Settle(verdicts.into()));
    client.queue_reply(calls[1].0, taken(10));
    assert!(client.frames().is_empty());
    client.queue_reply(calls[0].0, wire::QueueReply::NotHeld);
    assert_eq!(
        client.response::<ShareFetchRequest>(2).1.responses[0].partitions[0].acknowledge_error_code,
        121
    );

    client.hang_up();
    assert!(matches!(client.calls()[..], [(_, 0, QueueRequest::Leave), (_, 1, QueueRequest::Leave)]));
}

#[test]
fn a_waiting_fetch_makes_way_for_the_next_request_and_epochs_are_checked() {
    let mut client = Client::new();
    assert_eq!(client.ask(&fetch(1, &[], &[])).error_code, 122);
    assert_eq!(client.ask(&fetch(0, &[0], &[1])).error_code, 42);
    client.request(2, 1, &fetch(0, &[0], &[]));
    let token = client.calls()[0].0;
    client.queue_reply(token, taken(0));
    assert!(client.frames().is_empty());
    client.request(2, 2, &fetch(5, &[], &[]));
    let codes = client.frames().into_iter().map(|frame| decoded::<ShareFetchRequest>(2, &frame).1.error_code);
    assert!(codes.eq([0, 123]));
}

#[test]
fn a_fetch_waits_for_its_minimum_unless_the_next_record_needs_a_response_of_its_own() {
    let mut client = Client::new();
    client.request(2, 1, &ShareFetchRequest { min_bytes: 1000, ..fetch(0, &[0], &[]) });
    let token = client.calls()[0].0;
    client.queue_reply(token, taken(3));
    let [(token, 0, QueueRequest::TakeFrom(TakeLimits { records: 7, .. }, 3))] = client.calls()[..] else {
        panic!()
    };
    client.queue_reply(token, taken(0));
    let [(watch, 0, QueueRequest::Watch(_))] = client.calls()[..] else { panic!() };
    assert!(client.frames().is_empty());
    client.queue_reply(watch, wire::QueueReply::Done);
    let token = client.calls()[0].0;
    client.queue_reply(token, wire::QueueReply::Taken { acquired: Vec::new(), is_alone: true });
    assert_eq!(
        client.response::<ShareFetchRequest>(2).1.responses[0].partitions[0].acquired_records.len(),
        1
    );
}

#[test]
fn a_fetch_without_room_for_its_session_waits_before_it_says_so() {
    let mut client = Client::new();
    let open = |member: usize, max_wait_ms| ShareFetchRequest {
        member_id: Some(member.to_string()),
        max_wait_ms,
        ..fetch(0, &[], &[])
    };
    let refused = (0..100).find(|member| client.ask(&open(*member, 0)).error_code == 133).unwrap();
    client.request(2, 1, &open(refused, 500));
    assert!(client.frames().is_empty());
    client.request(2, 2, &open(refused, 0));
    assert!(
        client
            .frames()
            .iter()
            .map(|frame| decoded::<ShareFetchRequest>(2, frame).1.error_code)
            .eq([133, 133])
    );
}

#[test]
fn locks_in_a_forgotten_partition_end_with_the_session() {
    let mut client = Client::new();
    client.request(2, 1, &fetch(0, &[0], &[]));
    let token = client.calls()[0].0;
    client.queue_reply(token, taken(10));
    let mut request = fetch(1, &[], &[]);
    request.forgotten_topics_data.push(Default::default());
    request.forgotten_topics_data[0].topic_id = partition(0).topic;
    request.forgotten_topics_data[0].partitions.push(0);
    client.request(2, 2, &request);
    client.hang_up();
    assert!(matches!(client.calls()[..], [(_, 0, QueueRequest::Leave)]));
}
