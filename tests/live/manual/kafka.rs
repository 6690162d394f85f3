//! Writes the table of Kafka APIs from the code.

use std::fs;

use highwater::kafka::api::ApiKey::{self, *};

fn users(api: ApiKey) -> &'static str {
    match api {
        ApiVersions | Metadata => "every client",
        Produce => "producers",
        InitProducerId => "idempotent producers",
        Fetch | ListOffsets => "consumers",
        OffsetForLeaderEpoch => "consumers, after an election",
        FindCoordinator | OffsetCommit | OffsetFetch => "consumers in groups",
        JoinGroup | SyncGroup | Heartbeat | LeaveGroup => "classic groups, Connect, Streams",
        ConsumerGroupHeartbeat => "`group.protocol=consumer`",
        DescribeGroups | ListGroups | DeleteGroups | OffsetDelete | ConsumerGroupDescribe => {
            "kafka-consumer-groups"
        }
        ShareGroupHeartbeat | ShareFetch | ShareAcknowledge => "share consumers",
        ShareGroupDescribe | DescribeShareGroupOffsets | AlterShareGroupOffsets | DeleteShareGroupOffsets => {
            "kafka-share-groups"
        }
        AddPartitionsToTxn | AddOffsetsToTxn | EndTxn | TxnOffsetCommit => "transactional producers",
        WriteTxnMarkers | DescribeProducers | DescribeTransactions | ListTransactions => "kafka-transactions",
        SaslHandshake | SaslAuthenticate => "clients that log in",
        DescribeAcls | CreateAcls | DeleteAcls => "kafka-acls",
        CreateTopics | DeleteTopics | CreatePartitions | DescribeTopicPartitions => {
            "kafka-topics, admin clients"
        }
        DeleteRecords => "kafka-delete-records, Streams",
        DescribeConfigs
        | IncrementalAlterConfigs
        | ListConfigResources
        | DescribeClientQuotas
        | AlterClientQuotas
        | DescribeUserScramCredentials
        | AlterUserScramCredentials => "kafka-configs, admin clients",
        AlterConfigs => "KafkaJS, aiokafka, Terraform",
        DescribeLogDirs => "kafka-log-dirs, user interfaces",
        AlterPartitionReassignments | ListPartitionReassignments | AlterReplicaLogDirs => {
            "kafka-reassign-partitions"
        }
        ElectLeaders => "kafka-leader-election",
        DescribeQuorum => "kafka-metadata-quorum",
        UpdateFeatures => "kafka-features",
        DescribeCluster | UnregisterBroker => "kafka-cluster, admin clients",
    }
}

#[test]
fn the_manual_lists_every_api() {
    let read = |path| fs::read_to_string(super::root().join(path)).unwrap();
    // Each of these tests has a list of APIs, in which this text follows a name.
    let tests = [
        ("schema", read("src/kafka/messages/tests.rs"), "Request"),
        ("hostile", read("src/kafka/tests/hostile.rs"), "Request"),
        ("rights", read("src/kafka/tests/rights.rs"), " =>"),
        ("differential", read("tests/differential/invent.py"), "="),
    ];
    let mut table = "| API | key | versions | used by | tested by |\n|---|---:|---|---|---|".to_owned();
    for &api in ApiKey::ALL {
        let (name, min, max) = (api.name(), api.version_min(), api.version_max());
        let versions = if min == max { min.to_string() } else { format!("{min} to {max}") };
        let has = |text: &str, after| {
            [' ', ':'].iter().any(|before| text.contains(&format!("{before}{name}{after}")))
        };
        let tested: Vec<_> =
            tests.iter().filter(|(_, text, after)| has(text, *after)).map(|test| test.0).collect();
        table +=
            &format!("\n| {name} | {} | {versions} | {} | {} |", api.wire(), users(api), tested.join(", "));
    }
    highwater_base::manual::assert_up_to_date("docs/kafka-apis.md", &table);
}
