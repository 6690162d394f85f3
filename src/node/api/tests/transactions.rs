//! Tests how in-process consumers read transactions written by a Kafka client.

use std::time::Duration;

use highwater_shards::batch::{Attributes, BatchBuilder, BatchProducer};
use highwater_shards::ids::{ProducerEpoch, ProducerId, Sequence};

use crate::api::{Engine, Start, Topic};
use crate::handle::block_on;
use crate::kafka::api::Call;
use crate::kafka::messages::coordinator::FindCoordinatorRequest;
use crate::kafka::messages::offsets::InitProducerIdRequest;
use crate::kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use crate::kafka::messages::transactions::EndTxnRequest;
use highwater_client::BlockingClient;

/// Sends a request to each node in turn until the request succeeds.
#[expect(clippy::disallowed_methods, reason = "a test that waits for other threads")]
fn call<C: Call>(nodes: &[Engine], version: i16, request: &C, code: fn(&C::Response) -> i16) -> C::Response {
    let responses = nodes.iter().cycle().map(|node| {
        std::thread::sleep(Duration::from_millis(20));
        let address = node.addresses().clients.unwrap().to_string();
        BlockingClient::connect_one_with(&address, Duration::from_secs(120), &Default::default())
            .unwrap()
            .call_up_to(version, version, request)
            .unwrap()
    });
    responses.take(5000).find(|response| code(response) == 0).unwrap()
}

/// Checks that consumers skip aborted records, both on the partition's leader and on every other node.
pub fn consumers_skip_aborted_records(nodes: &[Engine]) {
    nodes[0].create_topic(Topic::new("txn").partitions(1)).wait().unwrap();
    call(nodes, 2, &FindCoordinatorRequest { key: "t".into(), key_type: 1, ..Default::default() }, |r| {
        r.error_code
    });
    let init = InitProducerIdRequest {
        transactional_id: Some("t".into()),
        transaction_timeout_ms: 600_000,
        ..Default::default()
    };
    let init = call(nodes, 4, &init, |r| r.error_code);
    let producer_id = init.producer_id;
    for (producer_epoch, committed) in (init.producer_epoch..).zip([false, true]) {
        let (id, epoch) =
            (ProducerId(producer_id.cast_unsigned()), ProducerEpoch(producer_epoch.cast_unsigned()));
        let batch = BatchBuilder::new().producer(BatchProducer { id, epoch, base_sequence: Sequence(0) });
        let batch = batch.attributes(Attributes::OF_TRANSACTION).record(-1, None, Some(&[committed.into()]));
        let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.build()) }];
        let topic_data = vec![TopicProduceData { name: "txn".into(), partition_data, ..Default::default() }];
        let produce =
            ProduceRequest { transactional_id: Some("t".into()), acks: -1, timeout_ms: 60_000, topic_data };
        call(nodes, 12, &produce, |r| r.responses[0].partition_responses[0].error_code);
        call(
            nodes,
            5,
            &EndTxnRequest { transactional_id: "t".into(), producer_id, producer_epoch, committed },
            |r| r.error_code,
        );
    }
    for node in nodes {
        block_on(node.env.topic_is_ready("txn")).unwrap();
        let records = node.consumer("txn").from(Start::Earliest).open().unwrap().next().wait().unwrap();
        assert_eq!(records.iter().map(|record| record.value().unwrap()).collect::<Vec<_>>(), [[1]]);
    }
}
