//! Tests of what clients are told, and what waits, while a partition's leader changes.

use highwater_metadata::image::FeatureLevel;
use highwater_metadata::listeners::Advertised;
use highwater_shards::mail::{PartitionError, ReadError};

use super::*;
use crate::listener::{Listener, SecurityProtocol};
use crate::messages::api_versions::ApiVersionsRequest;
use crate::messages::fetch::FetchRequest;
use crate::messages::offsets::{OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic};
use crate::messages::produce::{NodeEndpoint, ProduceRequest};

const MILLISECOND: Duration = Duration::from_millis(1);

/// A partition's error code, and the leader and epoch that the response names.
type Hint = (i16, i32, i32);
const NO_HINT: Hint = (6, -1, -1);

fn produced(client: &mut Client, version: i16) -> (Vec<Hint>, Vec<NodeEndpoint>) {
    let (_, response) = client.response::<ProduceRequest>(version);
    let partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    let hints = partitions.map(|p| (p.error_code, p.current_leader.leader_id, p.current_leader.leader_epoch));
    (hints.collect(), response.node_endpoints)
}

fn fetched(client: &mut Client, version: i16) -> (Vec<Hint>, Vec<NodeEndpoint>) {
    let (_, response) = client.response::<FetchRequest>(version);
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    let hints = partitions.map(|p| (p.error_code, p.current_leader.leader_id, p.current_leader.leader_epoch));
    (hints.collect(), response.node_endpoints)
}

fn endpoint(node_id: i32, host: &str, port: i32) -> Vec<NodeEndpoint> {
    vec![NodeEndpoint { node_id, host: host.into(), port, rack: None }]
}

fn change_node(client: &mut Client, id: u32, change: impl FnOnce(&mut NodeInfo)) {
    change(Arc::make_mut(Arc::make_mut(&mut client.view).nodes.get_mut(&NodeId(id)).unwrap()));
}

/// Has `leader` lead partition 0, of which both nodes have a replica.
fn lead(client: &mut Client, leader: u32, epoch: u32) {
    let replicas = vec![NodeId(1), NodeId(2)];
    let state = PartitionState {
        leader: Some(NodeId(leader)),
        leader_epoch: LeaderEpoch(epoch),
        isr: replicas.clone(),
        replicas,
        ..PartitionState::default()
    };
    Arc::make_mut(&mut client.view).put_partitions(TOPIC, vec![(0, state)]);
}

/// Returns a client of node 1, while `leader` is drained and is to pass partition 0 to the other node.
fn passing_from(leader: u32) -> Client {
    let mut client = Client::new();
    Arc::make_mut(&mut client.view).feature_level = FeatureLevel::SUCCESSION;
    lead(&mut client, leader, 3);
    change_node(&mut client, leader, |node| node.drained = true);
    client
}

fn validation(current_leader_epoch: i32) -> OffsetForLeaderEpochRequest {
    let partitions = vec![OffsetForLeaderPartition { partition: 0, current_leader_epoch, leader_epoch: 3 }];
    let topics = vec![OffsetForLeaderTopic { topic: "events".into(), partitions }];
    OffsetForLeaderEpochRequest { topics, ..Default::default() }
}

fn park_fetch(client: &mut Client) {
    client.request(16, 1, &fetch::request(16, &[(1, 0)]));
    let read = client.take_ops().pop().unwrap();
    client.answer(read.token, read_out(0, &[], true));
}

#[test]
fn refusals_name_the_leader_in_the_versions_that_can() {
    let named = (vec![(6, 2, 3); 2], endpoint(2, "host-2", 9092));
    let unnamed = (vec![NO_HINT; 2], Vec::new());
    let mut client = Client::new();
    for version in 3..=13 {
        client.request(version, 1, &produce::request(version, 1, &[4, 4]));
        assert_eq!(&produced(&mut client, version), if version >= 10 { &named } else { &unnamed });
    }
    for version in versions(ApiKey::Fetch) {
        client.request(version, 1, &fetch::request(version, &[(4, 0), (4, 0)]));
        assert_eq!(&fetched(&mut client, version), if version >= 16 { &named } else { &unnamed });
    }
}

#[test]
fn a_hint_has_the_address_of_the_clients_listener_and_of_a_core() {
    let outside = Listener { name: "outside".into(), protocol: SecurityProtocol::Plaintext };
    let mut client = Client::with(KafkaConfig { listeners: vec![outside], ..KafkaConfig::default() });
    client.request(12, 1, &produce::request(12, 1, &[4]));
    assert_eq!(produced(&mut client, 12), (vec![NO_HINT], Vec::new()), "node 2 lacks the listener");
    change_node(&mut client, 2, |node| {
        node.shard_clients = vec![node.client.clone(); 3];
        let (name, host) = ("outside".into(), "far".into());
        node.listeners = vec![Advertised { name, host, port: 70, shard_ports: vec![71, 72, 73] }];
    });
    client.request(12, 1, &produce::request(12, 1, &[4]));
    assert_eq!(produced(&mut client, 12), (vec![(6, 2049, 3)], endpoint(2049, "far", 72)));
}

#[test]
fn a_leader_names_itself_only_to_a_client_with_an_old_epoch() {
    let mut client = Client::new();
    for (error, hint) in
        [(PartitionError::NotLeader, NO_HINT), (PartitionError::FencedLeaderEpoch, (74, 1, 3))]
    {
        client.request(16, 1, &fetch::request(16, &[(0, 0)]));
        let read = client.op();
        client.answer(read.token, Answer::Read(Err(ReadError { error, ends: None })));
        assert_eq!(fetched(&mut client, 16).0, [hint]);
    }
}

#[test]
fn a_refusal_waits_a_moment_until_this_shard_knows_the_new_leader() {
    for (is_produce, is_known) in [(true, true), (true, false), (false, true), (false, false)] {
        let (mut client, error) = (passing_from(1), PartitionError::NotLeader);
        let refusal = if is_produce {
            client.request(12, 1, &produce::request(12, 1, &[0]));
            Answer::Appended(Err(error))
        } else {
            client.request(16, 1, &fetch::request(16, &[(0, 0)]));
            Answer::Read(Err(ReadError { error, ends: None }))
        };
        let op = client.op();
        client.answer(op.token, refusal);
        client.advance(50 * MILLISECOND);
        assert!(client.sent.is_empty());
        if is_known {
            lead(&mut client, 2, 4);
        }
        client.advance(if is_known { MILLISECOND } else { 50 * MILLISECOND });
        let (hints, _) = if is_produce { produced(&mut client, 12) } else { fetched(&mut client, 16) };
        assert_eq!(hints, [if is_known { (6, 2, 4) } else { NO_HINT }]);
        assert_eq!((client.in_flight(), client.timers.len()), (0, 0));
    }
}

#[test]
fn produces_that_reach_the_successor_early_start_in_order_once_it_leads() {
    let mut client = passing_from(2);
    client.request(12, 1, &produce::request(12, 1, &[1, 0]));
    client.request(12, 2, &produce::request(12, 1, &[2]));
    client.advance(MILLISECOND);
    assert!(client.ops.is_empty() && client.sent.is_empty());
    lead(&mut client, 1, 4);
    client.advance(MILLISECOND);
    let ops = client.take_ops();
    assert_eq!(ops.iter().map(|op| op.partition).collect::<Vec<_>>(), [1, 0, 2].map(partition));
    ops.iter().for_each(|op| client.answer(op.token, appended(0)));
    assert_eq!((client.frames().len(), client.in_flight()), (2, 0));
}

#[test]
fn an_early_request_is_refused_if_the_lead_does_not_come() {
    let mut client = passing_from(2);
    client.request(12, 1, &produce::request(12, 1, &[0]));
    client.advance(99 * MILLISECOND);
    assert!(client.sent.is_empty());
    client.advance(MILLISECOND);
    assert_eq!(produced(&mut client, 12).0, [(6, 2, 3)]);
}

#[test]
fn a_read_with_a_later_leader_epoch_waits_for_that_epoch() {
    for is_fetch in [true, false] {
        let mut client = Client::new();
        lead(&mut client, 2, 3);
        let mut fetch = fetch::request(16, &[(0, 0)]);
        fetch.topics[0].partitions[0].current_leader_epoch = 4;
        if is_fetch {
            client.request(16, 1, &fetch)
        } else {
            client.request(4, 1, &validation(4))
        }
        assert!(client.ops.is_empty() && client.sent.is_empty());
        lead(&mut client, 1, 4);
        client.advance(MILLISECOND);
        assert_eq!(client.op().partition, partition(0));
    }
}

#[test]
fn only_a_request_of_another_kind_ends_the_wait_of_a_fetch() {
    let mut client = Client::new();
    park_fetch(&mut client);
    client.request(16, 2, &fetch::request(16, &[(1, 0)]));
    assert!(client.sent.is_empty());
    client.request(3, 3, &ApiVersionsRequest::default());
    assert_eq!(client.frames().len(), 1);
    let read = client.take_ops().pop().unwrap();
    client.answer(read.token, read_out(0, &[], true));
    assert_eq!((client.frames().len(), client.in_flight(), client.timers.len()), (2, 0, 0));
}

#[test]
fn the_waits_of_fetches_double_after_a_validation() {
    let mut client = Client::new();
    client.request(4, 1, &validation(3));
    let op = client.op();
    client.answer(op.token, Answer::EpochEnd(Ok(None)));
    let waits = [(); 11].map(|()| {
        park_fetch(&mut client);
        let wait = *client.timers.values().next().unwrap() - client.now;
        client.advance(wait);
        wait.as_millis()
    });
    assert_eq!(waits, [2, 2, 4, 8, 16, 32, 64, 128, 256, 500, 500]);
}
