//! Tests Kafka's admin APIs on real nodes:
//!
//! - reassigning a partition under a replication throttle, while each core has its own client port
//! - describing the Raft quorum
//! - unregistering a node
//! - setting a producer quota

use highwater::kafka::api::{Call, decode_response, request_frame};
use highwater::kafka::messages::configs::{AlterConfigsRequest, AlterConfigsResource, AlterableConfig};
use highwater::kafka::messages::controller::{
    DescribeQuorumRequest, ReplicaState, RequestedPartitionData, RequestedTopicData, UnregisterBrokerRequest,
};
use highwater::kafka::messages::log_dirs::DescribeLogDirsRequest;
use highwater::kafka::messages::replicas::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use highwater::kafka::messages::topic_partitions::DescribeTopicPartitionsRequest;
use kafka_protocol::messages::alter_client_quotas_request::{
    AlterClientQuotasRequest, EntityData, EntryData, OpData,
};

use crate::cluster::{Fleet, wait_for_leader};
use crate::node::{Home, free_ports, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, LATEST};

fn call<C: Call>(home: &Home, request: &C) -> C::Response {
    let (mut conn, version) = (Conn::open(home.client).unwrap(), C::API.version_max());
    conn.send_raw(&request_frame(version, 0, "test", request)).unwrap();
    decode_response::<C>(version, &conn.read_frame().unwrap()).unwrap().1
}

fn members(home: &Home) -> Vec<ReplicaState> {
    let topic = RequestedTopicData {
        topic_name: "__cluster_metadata".into(),
        partitions: vec![RequestedPartitionData::default()],
    };
    let log =
        call(home, &DescribeQuorumRequest { topics: vec![topic] }).topics.remove(0).partitions.remove(0);
    [log.current_voters, log.observers].concat()
}

/// Moves a partition to node 2.
fn reassign(home: &Home, topic: &str, partition_index: i32) {
    let partitions = vec![ReassignablePartition { partition_index, replicas: Some(vec![2048]) }];
    let request = AlterPartitionReassignmentsRequest {
        topics: vec![ReassignableTopic { name: topic.into(), partitions }],
        ..Default::default()
    };
    wait_for("the reassignment", || {
        (call(home, &request).responses[0].partitions[0].error_code == 0).then_some(())
    });
}

fn size(home: &Home) -> Option<i64> {
    Some(
        call(home, &DescribeLogDirsRequest::default()).results.first()?.topics.first()?.partitions[0]
            .partition_size,
    )
}

#[test]
fn a_partition_moves_at_its_throttle_and_a_node_is_unregistered() {
    let mut fleet = Fleet::new("kafka-admin", 3);
    let by_core = |home: Home| {
        home.two_shards()
            .set("kafka.routing", "core")
            .set("kafka.core_port_first", &free_ports(2).to_string())
    };
    fleet.homes = fleet.homes.drain(..).map(by_core).collect();
    let _nodes = fleet.start();
    wait_for_leader(&fleet.homes.iter().collect::<Vec<_>>());
    for home in &fleet.homes {
        wait_for("the progress of all members", || {
            (members(home).iter().filter(|member| member.log_end_offset > 0).count() == 3).then_some(())
        });
    }
    let (first, second) = (&fleet.homes[0], &fleet.homes[1]);
    let mut conn = Conn::open(first.client).unwrap();
    conn.create_on("moved", &[[1024]], &[("follower.replication.throttled.replicas", "0:2048")]);
    let records = batch(-1, Producer::NOBODY, &[(None, Some(&[7; 10_000]))]);
    for _ in 0..10 {
        wait_for("an append", || (conn.produce("moved", 0, &records).unwrap().0 == 0).then_some(()));
    }
    let configure = |configs| {
        let resources =
            vec![AlterConfigsResource { resource_type: 4, resource_name: "2048".into(), configs }];
        let request = AlterConfigsRequest { resources, validate_only: false };
        wait_for("the setting", || (call(first, &request).responses[0].error_code == 0).then_some(()));
    };
    configure(vec![AlterableConfig {
        name: "follower.replication.throttled.rate".into(),
        value: Some("1".into()),
    }]);
    reassign(first, "moved", 0);
    wait_for("the first batch", || size(second).filter(|&bytes| bytes > 0));
    // An unthrottled topic catches up meanwhile, from both shards.
    conn.create_on("other", &[[1024]; 4], &[]);
    for index in 0..4 {
        wait_for("an append", || (conn.produce("other", index, &records).unwrap().0 == 0).then_some(()));
        reassign(first, "other", index);
    }
    wait_for("the other topic", || {
        call(first, &DescribeTopicPartitionsRequest::default()).topics[1]
            .partitions
            .iter()
            .all(|p| p.replica_nodes == [2048])
            .then_some(())
    });
    assert!(size(second) < Some(100_000), "at one byte per second, the other batches take hours");
    configure(Vec::new());
    for home in &fleet.homes {
        wait_for("the planned replicas", || {
            (call(home, &DescribeTopicPartitionsRequest::default()).topics.first()?.partitions[0]
                .replica_nodes
                == [2048])
            .then_some(())
        });
    }
    wait_for("all batches", || size(second).filter(|&bytes| bytes > 100_000));

    wait_for("the removal", || {
        matches!(call(first, &UnregisterBrokerRequest { broker_id: 3072 }).error_code, 0 | 102).then_some(())
    });
    wait_for("two members", || (members(first).len() == 2).then_some(()));
}

#[test]
fn a_throttled_producer_with_acks_0_loses_nothing_by_closing() {
    let home = Home::new("acks-0");
    let _node = home.start();
    let mut reader = Conn::open(home.client).unwrap();
    reader.create_topic("t", 1, &[]);
    let everybody = EntityData::default().with_entity_type("user".into()).with_entity_name(None);
    let rate = OpData::default().with_key("producer_byte_rate".into()).with_value(1000.0);
    let entry = EntryData::default().with_entity(vec![everybody]).with_ops(vec![rate]);
    let altered = reader.call(0, &AlterClientQuotasRequest::default().with_entries(vec![entry])).unwrap();
    assert_eq!(altered.entries[0].error_code, 0);

    let records = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&[0; 300]))]);
    let mut writer = Conn::open(home.client).unwrap();
    (0..20).for_each(|_| writer.send_produce("t", 0, 0, &records).unwrap());
    drop(writer);
    wait_for("all records", || (reader.list_offset("t", 0, LATEST).unwrap().1 == 20).then_some(()));
}
