//! Tests of how a session handles group requests from consumers and admin tools. A test name prefix such as `g22`
//! identifies the rule of Kafka's group protocol that the test checks.

use super::*;
use crate::heartbeats::{UNBATCHED_MAX, WINDOW};
use crate::messages::groups::*;
use highwater_metadata::groups::request::{Committed, FetchOffsets, GroupError, GroupReply, GroupRequest};

fn commit(topic: &str, partition_index: i32, metadata: &str) -> OffsetCommitRequestTopic {
    let partition = OffsetCommitRequestPartition {
        partition_index,
        committed_offset: 7,
        committed_metadata: Some(metadata.into()),
        ..OffsetCommitRequestPartition::default()
    };
    OffsetCommitRequestTopic { name: topic.into(), partitions: vec![partition] }
}

fn fetch(groups: &[&str], topic: &str) -> OffsetFetchRequest {
    let topics = || vec![OffsetFetchRequestTopics { name: topic.into(), partition_indexes: vec![0, 1] }];
    let group = |name: &&str| OffsetFetchRequestGroup {
        group_id: (*name).into(),
        member_id: Some("m".into()),
        member_epoch: 4,
        topics: Some(topics()),
    };
    let groups = groups.iter().map(group).collect();
    OffsetFetchRequest { groups, ..OffsetFetchRequest::default() }
}

#[test]
fn g22_what_cannot_be_committed_is_refused_and_the_rest_is_not() {
    let mut client = Client::new();
    let topics = vec![
        commit("missing", 0, ""),
        commit("events", 99, ""),
        commit("events", 1, &"x".repeat(4097)),
        commit("events", 0, &"x".repeat(4096)),
    ];
    client.request(9, 1, &OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() });
    let (token, request) = client.asks.remove(0);
    let Request::Group(GroupRequest::CommitOffsets(asked)) = request else { panic!("{request:?}") };
    assert_eq!((asked.topics.len(), asked.topics[0].1.len(), asked.topics[0].1[0].0), (1, 1, 0));
    client.reply(token, Reply::Group(GroupReply::CommitOffsets(Ok(()))));
    let (_, response) = client.response::<OffsetCommitRequest>(9);
    let codes: Vec<i16> = response.topics.iter().map(|topic| topic.partitions[0].error_code).collect();
    assert_eq!(codes, [3, 3, 12, 0]);
}

#[test]
fn g23_versions_with_topic_ids_are_not_offered_and_not_taken() {
    let mut client = Client::new();
    let body = OffsetCommitRequest { group_id: "g".into(), ..OffsetCommitRequest::default() };
    client.request(10, 1, &body);
    assert!(client.closed.is_some(), "as Apache Kafka 4.1 does");
}

#[test]
fn g24_offsets_of_many_groups_are_fetched_at_once() {
    let mut client = Client::new();
    client.request(9, 1, &fetch(&["g", "h"], "events"));
    let asks = std::mem::take(&mut client.asks);
    assert_eq!(asks.len(), 2);
    for (token, request) in asks {
        let Request::Group(GroupRequest::FetchOffsets(asked)) = request else { panic!("{request:?}") };
        let FetchOffsets { group, member, .. } = asked;
        assert_eq!(member, Some(("m".into(), 4)));
        let known = (group == "g").then(|| Committed { offset: 7, leader_epoch: 1, metadata: "x".into() });
        let found = vec![("events".to_owned(), vec![(0, known), (1, None)])];
        client.reply(token, Reply::Group(GroupReply::FetchOffsets(Ok(found))));
    }
    let (_, response) = client.response::<OffsetFetchRequest>(9);
    let of = |group: &OffsetFetchResponseGroup| {
        let partitions = group.topics[0].partitions.iter();
        partitions.map(|p| (p.committed_offset, p.error_code)).collect::<Vec<_>>()
    };
    let groups: Vec<_> = response.groups.iter().map(|group| (group.group_id.as_str(), of(group))).collect();
    assert_eq!(groups, [("g", vec![(7, 0), (-1, 0)]), ("h", vec![(-1, 0), (-1, 0)])]);
}

#[test]
fn g25_an_error_stands_at_the_group_and_at_each_partition() {
    for (error, code) in [(GroupError::Loading, 14), (GroupError::NotCoordinator, 16)] {
        let mut client = Client::new();
        client.request(9, 1, &fetch(&["g"], "events"));
        let (token, _) = client.asks.remove(0);
        client.reply(token, Reply::Group(GroupReply::FetchOffsets(Err(error))));
        let (_, response) = client.response::<OffsetFetchRequest>(9);
        let group = &response.groups[0];
        let partitions: Vec<i16> = group.topics[0].partitions.iter().map(|p| p.error_code).collect();
        assert_eq!((group.error_code, partitions), (code, vec![code; 2]));
    }
}

#[test]
fn requests_whose_answers_or_records_could_be_huge_end_their_connection() {
    let long = "g".repeat(32_768);
    for (groups, is_closed) in
        [(&["g"; 16][..], false), (&["g"; 17], true), (&[&long[1..]], false), (&[&long[..]], true)]
    {
        let mut client = Client::new();
        client.request(9, 1, &fetch(groups, "events"));
        assert_eq!((client.closed.is_some(), client.asks.is_empty()), (is_closed, is_closed));
    }
}

fn answer_heartbeat(client: &mut Client) {
    let (token, _) = client.asks.pop().expect("the heartbeat reached the coordinator");
    client.reply(token, Reply::Group(GroupReply::Heartbeat(Ok(()))));
    assert_eq!(client.response::<HeartbeatRequest>(4).1.error_code, 0);
}

fn with_held_heartbeat() -> Client {
    let mut client = Client::new();
    for _ in 0..UNBATCHED_MAX {
        client.request(4, 1, &HeartbeatRequest::default());
        answer_heartbeat(&mut client);
    }
    client.request(4, 1, &HeartbeatRequest::default());
    assert!(client.asks.is_empty());
    client
}

#[test]
fn frequent_heartbeats_are_held_until_their_window_ends() {
    let mut client = with_held_heartbeat();
    client.advance(WINDOW);
    answer_heartbeat(&mut client);
    client.request(4, 2, &HeartbeatRequest::default());
    answer_heartbeat(&mut client);
}

#[test]
fn a_held_heartbeat_delays_no_other_request() {
    let mut client = with_held_heartbeat();
    client.request(4, 2, &HeartbeatRequest::default());
    client.request(9, 3, &fetch(&["g"], "events"));
    answer_heartbeat(&mut client);
    answer_heartbeat(&mut client);
    assert!(matches!(client.asks[..], [(_, Request::Group(GroupRequest::FetchOffsets(_)))]));
    assert!(client.timers.is_empty());
}

#[test]
fn a_held_heartbeat_ends_with_its_connection() {
    let mut client = with_held_heartbeat();
    client.hang_up();
    assert!(client.timers.is_empty());
}
