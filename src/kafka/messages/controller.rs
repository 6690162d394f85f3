//! Defines the messages of DescribeQuorum (API key 55), UpdateFeatures (57) and UnregisterBroker (64).

use super::*;
use crate::wire::Uuid;

messages! {
    struct DescribeQuorumRequest {
        topics: Vec<RequestedTopicData>;
    }

    struct RequestedTopicData {
        topic_name: String;
        partitions: Vec<RequestedPartitionData>;
    }

    struct RequestedPartitionData {
        partition_index: i32;
    }

    struct TopicData {
        topic_name: String;
        partitions: Vec<PartitionData>;
    }

    struct PartitionData {
        partition_index: i32;
        error_code: i16;
        error_message: Option<String> [2..] = Some(String::new());
        leader_id: i32;
        leader_epoch: i32;
        high_watermark: i64;
        current_voters: Vec<ReplicaState>;
        observers: Vec<ReplicaState>;
    }

    struct DescribeQuorumResponse {
        error_code: i16;
        error_message: Option<String> [2..] = Some(String::new());
        topics: Vec<TopicData>;
        nodes: Vec<Node> [2..];
    }

    struct Node {
        node_id: i32 [2..];
        listeners: Vec<Listener> [2..];
    }

    struct Listener {
        name: String [2..];
        host: String [2..];
        port: u16 [2..];
    }

    struct ReplicaState {
        replica_id: i32;
        replica_directory_id: Uuid [2..];
        log_end_offset: i64;
        last_fetch_timestamp: i64 [1..] = -1;
        last_caught_up_timestamp: i64 [1..] = -1;
    }

    struct UpdateFeaturesRequest {
        timeout_ms: i32 = 60_000;
        feature_updates: Vec<FeatureUpdateKey>;
        validate_only: bool [1..];
    }

    struct FeatureUpdateKey {
        feature: String;
        max_version_level: i16;
        allow_downgrade: bool [..=0];
        upgrade_type: i8 [1..] = 1;
    }

    struct UpdateFeaturesResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        results: Vec<UpdatableFeatureResult> [..=1];
    }

    struct UpdatableFeatureResult {
        feature: String;
        error_code: i16;
        error_message: Option<String>;
    }

    struct UnregisterBrokerRequest {
        broker_id: i32;
    }

    struct UnregisterBrokerResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
    }
}

calls! {
    DescribeQuorum: DescribeQuorumRequest => DescribeQuorumResponse;
    UpdateFeatures: UpdateFeaturesRequest => UpdateFeaturesResponse;
    UnregisterBroker: UnregisterBrokerRequest => UnregisterBrokerResponse;
}
