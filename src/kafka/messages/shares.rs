//! The messages of share groups (keys 76 to 79 and 90 to 92), as of Kafka 4.4.

use bytes::Bytes;
use highwater_shards::ids::TopicId;

use super::consumer_describe::Assignment as DescribedAssignment;
use super::consumer_heartbeat::{ConsumerGroupHeartbeatResponse, TopicPartitions};
use super::*;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    DescribeShareGroupOffsetsRequestGroup as AskedGroup, DescribeShareGroupOffsetsRequestTopic as AskedTopic,
};

messages! {
    struct ShareGroupHeartbeatRequest {
        group_id: String;
        member_id: String;
        member_epoch: i32;
        rack_id: Option<String>;
        subscribed_topic_names: Option<Vec<String>>;
    }

    struct ShareGroupDescribeRequest {
        group_ids: Vec<String>;
        include_authorized_operations: bool;
    }

    struct ShareGroupDescribeResponse {
        throttle_time_ms: i32;
        groups: Vec<DescribedGroup>;
    }

    struct DescribedGroup {
        error_code: i16;
        error_message: Option<String>;
        group_id: String;
        group_state: String;
        group_epoch: i32;
        assignment_epoch: i32;
        assignor_name: String;
        members: Vec<Member>;
        authorized_operations: i32 = i32::MIN;
    }

    struct Member {
        member_id: String;
        rack_id: Option<String>;
        member_epoch: i32;
        client_id: String;
        client_host: String;
        subscribed_topic_names: Vec<String>;
        assignment: DescribedAssignment;
    }
}

messages! {
    inline;

    struct ShareFetchRequest {
        group_id: Option<String>;
        member_id: Option<String>;
        share_session_epoch: i32;
        max_wait_ms: i32;
        min_bytes: i32;
        max_bytes: i32 = i32::MAX;
        max_records: i32;
        batch_size: i32;
        share_acquire_mode: i8 [2..];
        is_renew_ack: bool [2..];
        topics: Vec<ShareTopic>;
        forgotten_topics_data: Vec<TopicPartitions>;
    }

    struct ShareAcknowledgeRequest {
        group_id: Option<String>;
        member_id: Option<String>;
        share_session_epoch: i32;
        is_renew_ack: bool [2..];
        topics: Vec<ShareTopic>;
    }

    struct ShareTopic {
        topic_id: TopicId;
        partitions: Vec<SharePartition>;
    }

    struct SharePartition {
        partition_index: i32;
        acknowledgement_batches: Vec<AcknowledgementBatch>;
    }

    struct AcknowledgementBatch {
        first_offset: i64;
        last_offset: i64;
        acknowledge_types: AcknowledgeTypes;
    }

    struct ShareFetchResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        acquisition_lock_timeout_ms: i32;
        responses: Vec<FetchedTopic>;
        node_endpoints: Vec<NodeEndpoint>;
    }

    struct FetchedTopic {
        topic_id: TopicId;
        partitions: Vec<FetchedPartition>;
    }

    struct FetchedPartition {
        partition_index: i32;
        error_code: i16;
        error_message: Option<String>;
        acknowledge_error_code: i16;
        acknowledge_error_message: Option<String>;
        current_leader: LeaderIdAndEpoch;
        records: Bytes;
        acquired_records: Vec<AcquiredRecords>;
    }

    struct LeaderIdAndEpoch {
        leader_id: i32;
        leader_epoch: i32;
    }

    struct AcquiredRecords {
        first_offset: i64;
        last_offset: i64;
        delivery_count: i16;
    }

    struct NodeEndpoint {
        node_id: i32;
        host: String;
        port: i32;
        rack: Option<String>;
    }

    struct ShareAcknowledgeResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        acquisition_lock_timeout_ms: i32 [2..];
        responses: Vec<AcknowledgedTopic>;
        node_endpoints: Vec<NodeEndpoint>;
    }

    struct AcknowledgedTopic {
        topic_id: TopicId;
        partitions: Vec<AcknowledgedPartition>;
    }

    struct AcknowledgedPartition {
        partition_index: i32;
        error_code: i16;
        error_message: Option<String>;
        current_leader: LeaderIdAndEpoch;
    }
}

messages! {
    struct DescribeShareGroupOffsetsRequest {
        groups: Vec<DescribeShareGroupOffsetsRequestGroup>;
        /// Highwater's own: asks for each partition's `status`.
        wants_status: bool, tag 10_000;
    }

    struct DescribeShareGroupOffsetsRequestGroup {
        group_id: String;
        topics: Option<Vec<DescribeShareGroupOffsetsRequestTopic>>;
    }

    struct DescribeShareGroupOffsetsRequestTopic {
        topic_name: String;
        partitions: Vec<i32>;
    }

    struct DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32;
        groups: Vec<GroupOffsets>;
    }

    struct GroupOffsets {
        group_id: String;
        topics: Vec<TopicOffsets>;
        error_code: i16;
        error_message: Option<String>;
    }

    struct TopicOffsets {
        topic_name: String;
        topic_id: TopicId;
        partitions: Vec<PartitionOffsets>;
    }

    struct PartitionOffsets {
        partition_index: i32;
        start_offset: i64 = -1;
        leader_epoch: i32;
        lag: i64 [1..] = -1;
        error_code: i16;
        error_message: Option<String>;
        /// Highwater's own: the reply of the partition's leader.
        status: Bytes, tag 10_000;
    }

    struct AlterShareGroupOffsetsRequest {
        group_id: String;
        topics: Vec<TopicStarts>;
    }

    struct TopicStarts {
        topic_name: String;
        partitions: Vec<PartitionStart>;
    }

    struct PartitionStart {
        partition_index: i32;
        start_offset: i64;
    }

    struct AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        responses: Vec<AlteredTopic>;
    }

    struct AlteredTopic {
        topic_name: String;
        topic_id: TopicId;
        partitions: Vec<AlteredPartition>;
    }

    struct AlteredPartition {
        partition_index: i32;
        error_code: i16;
        error_message: Option<String>;
    }

    struct DeleteShareGroupOffsetsRequest {
        group_id: String;
        topics: Vec<NamedTopic>;
    }

    struct NamedTopic {
        topic_name: String;
    }

    struct DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        responses: Vec<ForgottenTopic>;
    }

    struct ForgottenTopic {
        topic_name: String;
        topic_id: TopicId;
        error_code: i16;
        error_message: Option<String>;
    }
}

/// An array of `int8`. It is encoded as bytes are, and so does not count against a request's limit of elements.
pub type AcknowledgeTypes = Bytes;

calls! {
    ShareGroupHeartbeat: ShareGroupHeartbeatRequest => ConsumerGroupHeartbeatResponse;
    ShareGroupDescribe: ShareGroupDescribeRequest => ShareGroupDescribeResponse;
    ShareFetch: ShareFetchRequest => ShareFetchResponse;
    ShareAcknowledge: ShareAcknowledgeRequest => ShareAcknowledgeResponse;
    DescribeShareGroupOffsets: DescribeShareGroupOffsetsRequest => DescribeShareGroupOffsetsResponse;
    AlterShareGroupOffsets: AlterShareGroupOffsetsRequest => AlterShareGroupOffsetsResponse;
    DeleteShareGroupOffsets: DeleteShareGroupOffsetsRequest => DeleteShareGroupOffsetsResponse;
}
