//! Kafka's requests. An input is a byte of settings, and then a step for each frame of one connection.

#![no_main]

mod connection;
mod model;

use std::time::Duration;

use bytes::Bytes;
use highwater_guided_fuzz::{bit, steps, within};
use highwater_kafka::KafkaConfig;
use highwater_kafka::api::{ApiKey, Call, Head, decode_response, request_frame, response_frame};
use highwater_kafka::messages::*;
use highwater_kafka::security::SecurityConfig;
use highwater_kafka::wire::Reader;
use highwater_shards::front::Front;

use connection::Connection;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [settings, input @ ..] = input else { return };
    let security = SecurityConfig {
        acls: bit(*settings, 0),
        allow_if_no_acl: bit(*settings, 4),
        ..SecurityConfig::default()
    };
    let config = KafkaConfig { security, auto_create_topics: bit(*settings, 1), ..KafkaConfig::default() };
    let mut connection = Connection::open(config, model::image(bit(*settings, 2), bit(*settings, 3)));
    let requests = within((2 << 20) + 1024 * input.len(), || converse(&mut connection, input));

    let mut responses = connection.sent.iter().peekable();
    for request in &requests {
        let Ok(head) = Head::decode(&mut Reader::new(request)) else { break };
        let response = responses.next_if(|response| response[..4] == head.correlation.to_be_bytes());
        let api = ApiKey::from_wire(head.api_key).filter(|api| api.supports(head.version));
        let may_be_silent = connection.is_closed || decode(request).is_some_and(wants_no_acks);
        assert!(response.is_some() || may_be_silent, "{head:?} has no response");
        if let Some(api) = api {
            round_trips_of(api)(head, request, response);
        }
    }
    assert_eq!(responses.next(), None, "a response is out of order");
    connection.close();
});

/// Sends the frames, and serves the session until it is idle. Returns the frames.
fn converse(connection: &mut Connection, input: &[u8]) -> Vec<Bytes> {
    let mut requests = Vec::new();
    for (correlation, (options, frame)) in (0_i32..).zip(steps(input)) {
        let mut frame = frame.to_vec();
        if let Some(field) = frame.get_mut(4..8) {
            field.copy_from_slice(&correlation.to_be_bytes());
        }
        let frame = Bytes::from(frame);
        requests.push(frame.clone());
        connection.call(|kafka, cx, session| kafka.on_frame(cx, session, frame));
        let is_pipelined = bit(options, 2);
        if !is_pipelined {
            model::serve(connection, options);
        }
        if bit(options, 3) {
            connection.fire_timer();
        }
        if connection.is_closed {
            return requests;
        }
    }
    for _ in 0..1000 {
        model::serve(connection, 0);
        if connection.is_closed || connection.kafka.in_flight(&connection.session) == 0 {
            return requests;
        }
        // A fetch may have asked for a wait of weeks.
        connection.now = connection.now + Duration::from_secs(1 << 22);
        assert!(connection.fire_timer(), "the session waits for nothing: {:?}", connection.session);
    }
    panic!("the session never gets idle: {:?}", connection.session);
}

fn wants_no_acks(request: produce::ProduceRequest) -> bool {
    request.acks == 0
}

fn decode<C: Call>(frame: &Bytes) -> Option<C> {
    let reader = &mut Reader::new(frame);
    let head = Head::decode(reader).ok().filter(|head| head.api_key == C::API.wire())?;
    let version = C::API.version(head.version);
    Head::decode_rest(reader, version).ok()?;
    C::decode(reader, version).ok()
}

fn round_trips<C: Call>(head: Head, request: &Bytes, response: Option<&Bytes>) {
    let encode = |body: C| request_frame(head.version, 0, "", &body).slice(4..);
    if let Some(canonical) = decode(request).map(encode) {
        assert_eq!(decode(&canonical).map(encode), Some(canonical));
    }
    if let Some(response) = response {
        let (correlation, body) = decode_response::<C>(head.version, response).expect("a client reads it");
        assert_eq!(
            response_frame(C::API, C::API.version(head.version), correlation, &body).slice(4..),
            response
        );
    }
}

fn round_trips_of(api: ApiKey) -> fn(Head, &Bytes, Option<&Bytes>) {
    match api {
        ApiKey::CreateTopics => round_trips::<admin::CreateTopicsRequest>,
        ApiKey::DeleteTopics => round_trips::<admin::DeleteTopicsRequest>,
        ApiKey::CreatePartitions => round_trips::<admin::CreatePartitionsRequest>,
        ApiKey::ApiVersions => round_trips::<api_versions::ApiVersionsRequest>,
        ApiKey::DescribeCluster => round_trips::<cluster::DescribeClusterRequest>,
        ApiKey::DescribeConfigs => round_trips::<cluster::DescribeConfigsRequest>,
        ApiKey::IncrementalAlterConfigs => round_trips::<cluster::IncrementalAlterConfigsRequest>,
        ApiKey::AlterConfigs => round_trips::<configs::AlterConfigsRequest>,
        ApiKey::ListConfigResources => round_trips::<configs::ListConfigResourcesRequest>,
        ApiKey::ConsumerGroupDescribe => round_trips::<consumer_describe::ConsumerGroupDescribeRequest>,
        ApiKey::ConsumerGroupHeartbeat => round_trips::<consumer_heartbeat::ConsumerGroupHeartbeatRequest>,
        ApiKey::DescribeQuorum => round_trips::<controller::DescribeQuorumRequest>,
        ApiKey::UpdateFeatures => round_trips::<controller::UpdateFeaturesRequest>,
        ApiKey::UnregisterBroker => round_trips::<controller::UnregisterBrokerRequest>,
        ApiKey::FindCoordinator => round_trips::<coordinator::FindCoordinatorRequest>,
        ApiKey::Fetch => round_trips::<fetch::FetchRequest>,
        ApiKey::OffsetCommit => round_trips::<groups::OffsetCommitRequest>,
        ApiKey::OffsetFetch => round_trips::<groups::OffsetFetchRequest>,
        ApiKey::JoinGroup => round_trips::<groups::JoinGroupRequest>,
        ApiKey::Heartbeat => round_trips::<groups::HeartbeatRequest>,
        ApiKey::LeaveGroup => round_trips::<groups::LeaveGroupRequest>,
        ApiKey::SyncGroup => round_trips::<groups::SyncGroupRequest>,
        ApiKey::DescribeGroups => round_trips::<groups::DescribeGroupsRequest>,
        ApiKey::ListGroups => round_trips::<groups::ListGroupsRequest>,
        ApiKey::DeleteGroups => round_trips::<groups::DeleteGroupsRequest>,
        ApiKey::OffsetDelete => round_trips::<groups::OffsetDeleteRequest>,
        ApiKey::AlterReplicaLogDirs => round_trips::<log_dirs::AlterReplicaLogDirsRequest>,
        ApiKey::DescribeLogDirs => round_trips::<log_dirs::DescribeLogDirsRequest>,
        ApiKey::Metadata => round_trips::<metadata::MetadataRequest>,
        ApiKey::ListOffsets => round_trips::<offsets::ListOffsetsRequest>,
        ApiKey::OffsetForLeaderEpoch => round_trips::<offsets::OffsetForLeaderEpochRequest>,
        ApiKey::DeleteRecords => round_trips::<offsets::DeleteRecordsRequest>,
        ApiKey::InitProducerId => round_trips::<offsets::InitProducerIdRequest>,
        ApiKey::Produce => round_trips::<produce::ProduceRequest>,
        ApiKey::DescribeClientQuotas => round_trips::<quotas::DescribeClientQuotasRequest>,
        ApiKey::AlterClientQuotas => round_trips::<quotas::AlterClientQuotasRequest>,
        ApiKey::ElectLeaders => round_trips::<replicas::ElectLeadersRequest>,
        ApiKey::AlterPartitionReassignments => round_trips::<replicas::AlterPartitionReassignmentsRequest>,
        ApiKey::ListPartitionReassignments => round_trips::<replicas::ListPartitionReassignmentsRequest>,
        ApiKey::SaslHandshake => round_trips::<security::SaslHandshakeRequest>,
        ApiKey::SaslAuthenticate => round_trips::<security::SaslAuthenticateRequest>,
        ApiKey::DescribeAcls => round_trips::<security::DescribeAclsRequest>,
        ApiKey::CreateAcls => round_trips::<security::CreateAclsRequest>,
        ApiKey::DeleteAcls => round_trips::<security::DeleteAclsRequest>,
        ApiKey::DescribeUserScramCredentials => round_trips::<security::DescribeUserScramCredentialsRequest>,
        ApiKey::AlterUserScramCredentials => round_trips::<security::AlterUserScramCredentialsRequest>,
        ApiKey::ShareGroupHeartbeat => round_trips::<shares::ShareGroupHeartbeatRequest>,
        ApiKey::ShareGroupDescribe => round_trips::<shares::ShareGroupDescribeRequest>,
        ApiKey::ShareFetch => round_trips::<shares::ShareFetchRequest>,
        ApiKey::ShareAcknowledge => round_trips::<shares::ShareAcknowledgeRequest>,
        ApiKey::DescribeShareGroupOffsets => round_trips::<shares::DescribeShareGroupOffsetsRequest>,
        ApiKey::AlterShareGroupOffsets => round_trips::<shares::AlterShareGroupOffsetsRequest>,
        ApiKey::DeleteShareGroupOffsets => round_trips::<shares::DeleteShareGroupOffsetsRequest>,
        ApiKey::DescribeTopicPartitions => round_trips::<topic_partitions::DescribeTopicPartitionsRequest>,
        ApiKey::AddPartitionsToTxn => round_trips::<transactions::AddPartitionsToTxnRequest>,
        ApiKey::AddOffsetsToTxn => round_trips::<transactions::AddOffsetsToTxnRequest>,
        ApiKey::EndTxn => round_trips::<transactions::EndTxnRequest>,
        ApiKey::WriteTxnMarkers => round_trips::<transactions::WriteTxnMarkersRequest>,
        ApiKey::TxnOffsetCommit => round_trips::<transactions::TxnOffsetCommitRequest>,
        ApiKey::DescribeProducers => round_trips::<transactions::DescribeProducersRequest>,
        ApiKey::DescribeTransactions => round_trips::<transactions::DescribeTransactionsRequest>,
        ApiKey::ListTransactions => round_trips::<transactions::ListTransactionsRequest>,
    }
}
