//! Checks every version of every message against the `kafka-protocol` crate, which is generated from Kafka's schemas.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use highwater_shards::ids::TopicId;
use kafka_protocol::messages as theirs;
use kafka_protocol::protocol::{Decodable, Encodable, Message};

use super::{
    admin, api_versions, cluster, consumer_describe, consumer_heartbeat, coordinator, fetch, groups,
    metadata, offsets, produce, replicas, security,
};
use crate::api::{ApiKey, Call};
use crate::wire::{Nullable, Reader, Uuid, Version, Wire, Writer};

/// A small random number generator (splitmix64) with a seed, so that a failure can be repeated.
pub struct Random(pub u64);

impl Random {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, n: usize) -> usize {
        usize::try_from(self.next() % n as u64).unwrap()
    }
}

/// A type whose values can be generated at random for a given message version. Fields that do not exist in that version
/// get their defaults.
pub trait Arbitrary {
    fn arbitrary(random: &mut Random, v: Version) -> Self;
}

macro_rules! numbers {
    ($($ty:ty),*) => {$(
        impl Arbitrary for $ty {
            fn arbitrary(random: &mut Random, _: Version) -> Self {
                let all = random.next() as $ty;
                [all, all % 100, 0, -1, <$ty>::MAX, <$ty>::MIN][random.below(6)]
            }
        }
    )*};
}

numbers!(i8, i16, i32, i64);

impl Arbitrary for u16 {
    fn arbitrary(random: &mut Random, v: Version) -> Self {
        i16::arbitrary(random, v).cast_unsigned()
    }
}

impl<T: Arbitrary> Arbitrary for Box<T> {
    fn arbitrary(random: &mut Random, v: Version) -> Self {
        Self::new(T::arbitrary(random, v))
    }
}

impl Arbitrary for f64 {
    fn arbitrary(random: &mut Random, v: Version) -> Self {
        Self::from(i32::arbitrary(random, v)) / 7.0
    }
}

impl Arbitrary for bool {
    fn arbitrary(random: &mut Random, _: Version) -> Self {
        random.below(2) == 1
    }
}

impl Arbitrary for Uuid {
    fn arbitrary(random: &mut Random, _: Version) -> Self {
        Self(u128::from(random.next()) << 64 | u128::from(random.next()))
    }
}

impl Arbitrary for TopicId {
    fn arbitrary(random: &mut Random, v: Version) -> Self {
        Self(Uuid::arbitrary(random, v).0)
    }
}

impl Arbitrary for String {
    fn arbitrary(random: &mut Random, _: Version) -> Self {
        let len = [0, 1, 3, 200][random.below(4)];
        (0..len).map(|_| ['a', 'Z', '.', '-', 'ü', '漢'][random.below(6)]).collect()
    }
}

impl Arbitrary for Arc<str> {
    fn arbitrary(random: &mut Random, v: Version) -> Self {
        String::arbitrary(random, v).into()
    }
}

impl Arbitrary for Bytes {
    fn arbitrary(random: &mut Random, _: Version) -> Self {
        let len = [0, 1, 61, 300][random.below(4)];
        (0..len).map(|_| random.next() as u8).collect()
    }
}

impl<T: Arbitrary> Arbitrary for Vec<T> {
    fn arbitrary(random: &mut Random, v: Version) -> Self {
        (0..random.below(4)).map(|_| T::arbitrary(random, v)).collect()
    }
}

impl<T: Arbitrary + Nullable> Arbitrary for Option<T> {
    fn arbitrary(random: &mut Random, v: Version) -> Self {
        (random.below(4) != 0).then(|| T::arbitrary(random, v))
    }
}

/// Kafka has no such field, so the comparison leaves it out.
impl Arbitrary for fetch::DamagedRange {
    fn arbitrary(_: &mut Random, _: Version) -> Self {
        Self::default()
    }
}

/// Fields that appear in the `Debug` output of `kafka-protocol`'s types, but not in ours: unknown tagged fields, and
/// fields of versions that are not advertised.
const NOT_OURS: [&str; 6] = [
    "unknown_tagged_fields: {}",
    "topic_id: 00000000-0000-0000-0000-000000000000",
    "enable_2_pc: false",
    "keep_prepared_txn: false",
    "ongoing_txn_producer_id: -1",
    "ongoing_txn_producer_epoch: -1",
];

/// Formats the fields of a value, leaving out the fields in `NOT_OURS`.
fn fields(value: &impl Debug) -> String {
    // Where Kafka gives several structures the same name, ours have a prefix.
    let text = format!("{value:?}")
        .replace("Requested", "")
        .replace("ListedTransaction", "Transaction")
        .replace("Altered", "")
        .replace(", damaged: DamagedRange(None)", "")
        .replace(", service_response: b\"\"", "")
        .replace("_match", "match");
    // These fields of AddPartitionsToTxn are for brokers.
    let text =
        text.replace("{ transactions: [], ", "{ ").replace("error_code: 0, results_by_transaction: [], ", "");
    NOT_OURS.iter().fold(text, |text, extra| text.replace(&format!(", {extra}"), ""))
}

/// Kafka has no field for the response of a service, so the comparison leaves it empty.
fn without_service<T: std::any::Any>(mut value: T) -> T {
    let any: &mut dyn std::any::Any = &mut value;
    for topic in any.downcast_mut::<produce::ProduceResponse>().into_iter().flat_map(|of| &mut of.responses) {
        topic.partition_responses.iter_mut().for_each(|partition| partition.service_response.clear());
    }
    value
}

fn same<Ours, Theirs>(api: ApiKey, versions: std::ops::RangeInclusive<i16>)
where
    Ours: Wire + Arbitrary + Default + PartialEq + Debug + 'static,
    Theirs: Encodable + Decodable + Message + Debug,
{
    for number in versions.clone() {
        let mut compared = 0;
        let v = api.version(number);
        let mut random = Random(number.unsigned_abs().into());
        for round in 0..300 {
            let value = if round == 0 { Ours::default() } else { Ours::arbitrary(&mut random, v) };
            let value = without_service(value);
            let mut w = Writer::frame(0);
            value.encode(&mut w, v);
            let ours = w.finish_frame(0).slice(4..);
            assert!(ours.len() >= Ours::size_min(v), "{api:?} {number}: size_min of {value:?}");

            let mut rest = ours.clone();
            let read = match Theirs::decode(&mut rest, number) {
                Ok(read) => read,
                // Some fields can be null only in later versions. In the last version, all of these fields can be null.
                Err(_) if number < *versions.end() && fields(&value).contains("None") => continue,
                Err(e) => panic!("{api:?} {number}: they cannot read {value:?}: {e}"),
            };
            compared += 1;
            assert_eq!(rest.remaining(), 0, "{api:?} {number}: they read less of {value:?}");
            assert_eq!(fields(&read), fields(&value), "{api:?} {number}");

            let mut encoded = BytesMut::new();
            read.encode(&mut encoded, number).unwrap();
            let encoded = encoded.freeze();
            assert_eq!(encoded, ours, "{api:?} {number}: {value:?}");

            let mut r = Reader::new(&encoded);
            let back = Ours::decode(&mut r, v).unwrap();
            assert_eq!(r.remaining(), 0);
            assert_eq!(back, value, "{api:?} {number}");

            for cut in (0..encoded.len()).filter(|_| round < 20) {
                let short = encoded.slice(..cut);
                assert!(Ours::decode(&mut Reader::new(&short), v).is_err(), "{api:?} {number} cut at {cut}");
            }
        }
        assert!(compared >= 30, "{api:?} {number}: only {compared} rounds were compared");
    }
}

fn same_call<C, Request, Response>()
where
    C: Call + Arbitrary + PartialEq + Debug + 'static,
    C::Response: Arbitrary + PartialEq + Debug + 'static,
    Request: Encodable + Decodable + Message + Debug,
    Response: Encodable + Decodable + Message + Debug,
{
    let known = |range: kafka_protocol::protocol::VersionRange| {
        range.min.max(C::API.version_min())..=C::API.version_max()
    };
    same::<C, Request>(C::API, known(Request::VERSIONS));
    same::<C::Response, Response>(C::API, known(Response::VERSIONS));
}

#[test]
fn every_message_of_every_version_is_kafkas_in_both_directions() {
    use theirs::*;
    same_call::<api_versions::ApiVersionsRequest, ApiVersionsRequest, ApiVersionsResponse>();
    same_call::<coordinator::FindCoordinatorRequest, FindCoordinatorRequest, FindCoordinatorResponse>();
    same_call::<metadata::MetadataRequest, MetadataRequest, MetadataResponse>();
    same_call::<produce::ProduceRequest, ProduceRequest, ProduceResponse>();
    same_call::<fetch::FetchRequest, FetchRequest, FetchResponse>();
    same_call::<offsets::ListOffsetsRequest, ListOffsetsRequest, ListOffsetsResponse>();
    same_call::<
        offsets::OffsetForLeaderEpochRequest,
        OffsetForLeaderEpochRequest,
        OffsetForLeaderEpochResponse,
    >();
    same_call::<offsets::DeleteRecordsRequest, DeleteRecordsRequest, DeleteRecordsResponse>();
    same_call::<offsets::InitProducerIdRequest, InitProducerIdRequest, InitProducerIdResponse>();
    same_call::<groups::OffsetCommitRequest, OffsetCommitRequest, OffsetCommitResponse>();
    same_call::<groups::OffsetFetchRequest, OffsetFetchRequest, OffsetFetchResponse>();
    same_call::<groups::JoinGroupRequest, JoinGroupRequest, JoinGroupResponse>();
    same_call::<groups::HeartbeatRequest, HeartbeatRequest, HeartbeatResponse>();
    same_call::<groups::LeaveGroupRequest, LeaveGroupRequest, LeaveGroupResponse>();
    same_call::<groups::SyncGroupRequest, SyncGroupRequest, SyncGroupResponse>();
    same_call::<groups::DescribeGroupsRequest, DescribeGroupsRequest, DescribeGroupsResponse>();
    same_call::<groups::ListGroupsRequest, ListGroupsRequest, ListGroupsResponse>();
    same_call::<groups::DeleteGroupsRequest, DeleteGroupsRequest, DeleteGroupsResponse>();
    same_call::<groups::OffsetDeleteRequest, OffsetDeleteRequest, OffsetDeleteResponse>();
    same_call::<
        consumer_heartbeat::ConsumerGroupHeartbeatRequest,
        ConsumerGroupHeartbeatRequest,
        ConsumerGroupHeartbeatResponse,
    >();
    same_call::<
        consumer_describe::ConsumerGroupDescribeRequest,
        ConsumerGroupDescribeRequest,
        ConsumerGroupDescribeResponse,
    >();
    same_call::<security::SaslHandshakeRequest, SaslHandshakeRequest, SaslHandshakeResponse>();
    same_call::<security::DescribeAclsRequest, DescribeAclsRequest, DescribeAclsResponse>();
    same_call::<security::CreateAclsRequest, CreateAclsRequest, CreateAclsResponse>();
    same_call::<security::DeleteAclsRequest, DeleteAclsRequest, DeleteAclsResponse>();
    same_call::<security::SaslAuthenticateRequest, SaslAuthenticateRequest, SaslAuthenticateResponse>();
    same_call::<
        security::DescribeUserScramCredentialsRequest,
        DescribeUserScramCredentialsRequest,
        DescribeUserScramCredentialsResponse,
    >();
    same_call::<
        security::AlterUserScramCredentialsRequest,
        AlterUserScramCredentialsRequest,
        AlterUserScramCredentialsResponse,
    >();
    same_call::<super::configs::AlterConfigsRequest, AlterConfigsRequest, AlterConfigsResponse>();
    same_call::<
        super::configs::ListConfigResourcesRequest,
        ListConfigResourcesRequest,
        ListConfigResourcesResponse,
    >();
    same_call::<
        super::log_dirs::AlterReplicaLogDirsRequest,
        AlterReplicaLogDirsRequest,
        AlterReplicaLogDirsResponse,
    >();
    same_call::<super::log_dirs::DescribeLogDirsRequest, DescribeLogDirsRequest, DescribeLogDirsResponse>();
    same_call::<super::controller::DescribeQuorumRequest, DescribeQuorumRequest, DescribeQuorumResponse>();
    same_call::<super::controller::UpdateFeaturesRequest, UpdateFeaturesRequest, UpdateFeaturesResponse>();
    same_call::<super::controller::UnregisterBrokerRequest, UnregisterBrokerRequest, UnregisterBrokerResponse>(
    );
    same_call::<
        super::topic_partitions::DescribeTopicPartitionsRequest,
        DescribeTopicPartitionsRequest,
        DescribeTopicPartitionsResponse,
    >();
    same_call::<
        super::quotas::DescribeClientQuotasRequest,
        DescribeClientQuotasRequest,
        DescribeClientQuotasResponse,
    >();
    same_call::<super::quotas::AlterClientQuotasRequest, AlterClientQuotasRequest, AlterClientQuotasResponse>(
    );
    same_call::<admin::CreateTopicsRequest, CreateTopicsRequest, CreateTopicsResponse>();
    same_call::<admin::DeleteTopicsRequest, DeleteTopicsRequest, DeleteTopicsResponse>();
    same_call::<admin::CreatePartitionsRequest, CreatePartitionsRequest, CreatePartitionsResponse>();
    same_call::<replicas::ElectLeadersRequest, ElectLeadersRequest, ElectLeadersResponse>();
    same_call::<
        replicas::AlterPartitionReassignmentsRequest,
        AlterPartitionReassignmentsRequest,
        AlterPartitionReassignmentsResponse,
    >();
    same_call::<
        replicas::ListPartitionReassignmentsRequest,
        ListPartitionReassignmentsRequest,
        ListPartitionReassignmentsResponse,
    >();
    same_call::<cluster::DescribeClusterRequest, DescribeClusterRequest, DescribeClusterResponse>();
    same_call::<cluster::DescribeConfigsRequest, DescribeConfigsRequest, DescribeConfigsResponse>();
    same_call::<
        cluster::IncrementalAlterConfigsRequest,
        IncrementalAlterConfigsRequest,
        IncrementalAlterConfigsResponse,
    >();
}

#[test]
fn messages_about_transactions_are_kafkas_in_both_directions() {
    use super::transactions as ours;
    use theirs::*;
    same_call::<ours::AddPartitionsToTxnRequest, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse>();
    same_call::<ours::AddOffsetsToTxnRequest, AddOffsetsToTxnRequest, AddOffsetsToTxnResponse>();
    same_call::<ours::EndTxnRequest, EndTxnRequest, EndTxnResponse>();
    same_call::<ours::WriteTxnMarkersRequest, WriteTxnMarkersRequest, WriteTxnMarkersResponse>();
    same_call::<ours::TxnOffsetCommitRequest, TxnOffsetCommitRequest, TxnOffsetCommitResponse>();
    same_call::<ours::DescribeProducersRequest, DescribeProducersRequest, DescribeProducersResponse>();
    same_call::<ours::DescribeTransactionsRequest, DescribeTransactionsRequest, DescribeTransactionsResponse>(
    );
    same_call::<ours::ListTransactionsRequest, ListTransactionsRequest, ListTransactionsResponse>();
}
