//! Tests of the requests that transactional producers, `read_committed` consumers and tools send.

use highwater_metadata::groups::request::{Committed, GroupReply, GroupRequest};
use highwater_metadata::transactions::{TxnError, TxnReply, TxnRequest, TxnResult, TxnStep};
use highwater_shards::batch::{Attributes, BatchBuilder};
use highwater_shards::ids::ProducerId;
use highwater_shards::mail::PartitionError;
use highwater_shards::transaction::Aborted;

use super::*;
use crate::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use crate::messages::groups::OffsetFetchRequest;
use crate::messages::offsets::InitProducerIdRequest;
use crate::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use crate::messages::transactions::*;

/// Returns an error reply that fits `request`, as if the control core had refused it.
pub fn refused(request: &TxnRequest) -> TxnResult {
    match request {
        TxnRequest::Mark(_, all) => Ok(TxnReply::Marked(vec![Err(TxnError::InvalidState); all.len()])),
        TxnRequest::Describe(ids) => Ok(TxnReply::Described(vec![Err(TxnError::NotFound); ids.len()])),
        TxnRequest::Step(..) | TxnRequest::List(_) => Err(TxnError::Fenced),
    }
}

/// Sends a request and has the control core refuse it. Returns the request that reached the control core, if any, and
/// the response to the client.
fn refuse<C: Call>(version: i16, body: &C) -> (Option<TxnRequest>, C::Response) {
    let mut client = Client::new();
    client.request(version, 1, body);
    let asked = client.asks.pop().map(|(token, request)| {
        let Request::Transaction(request) = request else { panic!("{request:?}") };
        client.reply(token, Reply::Transaction(refused(&request)));
        request
    });
    (asked, client.response::<C>(version).1)
}

#[test]
fn versions_decide_the_protocol_and_the_code_for_a_fenced_producer() {
    for version in versions(ApiKey::EndTxn) {
        let (asked, response) = refuse(version, &EndTxnRequest::default());
        let Some(TxnRequest::Step(_, TxnStep::End { bumps_epoch, .. })) = asked else { panic!("{asked:?}") };
        assert_eq!((bumps_epoch, response.error_code), (version == 5, if version < 2 { 47 } else { 90 }));
    }
    for (version, transaction_timeout_ms, producer_id, code) in
        [(3, 900_000, -1, 47), (4, 1, 7, 42), (4, 1, -1, 90), (4, 900_001, -1, 50)]
    {
        let body = InitProducerIdRequest {
            transactional_id: Some("t".into()),
            transaction_timeout_ms,
            producer_id,
            producer_epoch: -1,
        };
        assert_eq!(refuse(version, &body).1.error_code, code);
    }
}

#[test]
fn partitions_are_added_all_or_none() {
    let topic = AddPartitionsToTxnTopic { name: "events".into(), partitions: vec![4, 5, -1] };
    let (asked, response) =
        refuse(3, &AddPartitionsToTxnRequest { v3_and_below_topics: vec![topic], ..Default::default() });
    let codes =
        response.results_by_topic_v3_and_below[0].results_by_partition.iter().map(|p| p.partition_error_code);
    assert_eq!((asked, codes.collect()), (None, vec![55, 3, 3]));
}

#[test]
fn a_tool_can_abort_but_not_commit() {
    for (transaction_result, expected) in [(false, [3, 48]), (true, [42, 42])] {
        let topics = vec![WritableTxnMarkerTopic { name: "events".into(), partition_indexes: vec![9, 0] }];
        let markers = vec![WritableTxnMarker { transaction_result, topics, ..Default::default() }];
        let (_, response) = refuse(1, &WriteTxnMarkersRequest { markers });
        assert!(response.markers[0].topics[0].partitions.iter().map(|p| p.error_code).eq(expected));
    }
}

#[test]
fn a_transactional_batch_needs_a_transactional_id() {
    for (version, id, code) in
        [(10, Some("t"), 48), (11, Some("t"), 120), (12, Some("t"), 120), (12, None, 53)]
    {
        let records = Some(BatchBuilder::new().attributes(Attributes::OF_TRANSACTION).build());
        let partition_data = vec![PartitionProduceData { index: 0, records }];
        let topic_data =
            vec![TopicProduceData { name: "events".into(), partition_data, ..Default::default() }];
        let mut client = Client::new();
        client.request(
            version,
            1,
            &ProduceRequest { transactional_id: id.map(Into::into), acks: -1, timeout_ms: 1, topic_data },
        );
        for Submitted { token, op, .. } in client.take_ops() {
            assert!(matches!(&op, Op::InTransaction(claim, _) if claim.adds == (version >= 12)));
            client.answer(token, Answer::refusal(&op, PartitionError::NotInTransaction));
        }
        assert_eq!(
            client.response::<ProduceRequest>(version).1.responses[0].partition_responses[0].error_code,
            code
        );
    }
}

#[test]
fn a_fetch_waits_at_the_last_stable_offset_and_lists_aborted_transactions() {
    for version in versions(ApiKey::Fetch) {
        let partitions =
            vec![FetchPartition { fetch_offset: 3, partition_max_bytes: 99, ..Default::default() }];
        let topics = vec![FetchTopic { topic: "events".into(), topic_id: TOPIC, partitions }];
        let mut client = Client::new();
        client.request(
            version,
            1,
            &FetchRequest { isolation_level: 1, max_wait_ms: 9, min_bytes: 1, topics, ..Default::default() },
        );
        let Submitted { token, is_committed: true, .. } = client.op() else { panic!("not read_committed") };
        let stable_at = |end| ReadOut {
            high_watermark: Offset(9),
            first_unstable: Some(Offset(end)),
            ..ReadOut::default()
        };
        client.answer(token, Answer::Read(Ok(ReadOut { watching: true, ..stable_at(3) })));
        assert!(client.sent.is_empty());
        client.answer(token, Answer::Readable);
        let aborted = vec![Aborted { first: Offset(3), producer: ProducerId(7) }];
        client.answer(
            token,
            Answer::Read(Ok(ReadOut { records: vec!["batch".into()], aborted, ..stable_at(5) })),
        );
        let told = client.response::<FetchRequest>(version).1.responses.remove(0).partitions.remove(0);
        let aborted = told.aborted_transactions.unwrap().remove(0);
        assert_eq!(
            (told.high_watermark, told.last_stable_offset, aborted.producer_id, aborted.first_offset),
            (9, 5, 7, 3)
        );
    }
}

#[test]
fn only_unstable_offsets_are_withheld() {
    let mut client = Client::new();
    client.request(7, 1, &OffsetFetchRequest { require_stable: true, ..Default::default() });
    let (token, Request::Group(GroupRequest::FetchStableOffsets(_))) = client.asks.remove(0) else {
        panic!()
    };
    let offsets = [0, 1].map(|index| (index, Some(Committed { offset: 5, ..Committed::default() })));
    client.reply(
        token,
        Reply::Group(GroupReply::UnstableOffsets(
            vec![("events".into(), offsets.into())],
            [("events".into(), 1)].into(),
        )),
    );
    let (_, response) = client.response::<OffsetFetchRequest>(7);
    assert!(
        response.topics[0]
            .partitions
            .iter()
            .map(|p| (p.committed_offset, p.error_code))
            .eq([(5, 0), (-1, 88)])
    );
}
