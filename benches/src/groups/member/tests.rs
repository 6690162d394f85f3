use std::collections::BTreeMap;

use highwater::kafka::api::{Call, Head, response_frame};
use highwater::kafka::messages::coordinator::{Coordinator, FindCoordinatorResponse};
use highwater::kafka::wire::Reader;

use super::super::{APIS, GroupApiVersions};
use super::*;
use crate::load::SECOND;

fn setup(version_of: impl Fn(&ApiKey) -> i16) -> GroupRunSetup {
    GroupRunSetup {
        brokers: Vec::new(),
        versions: GroupApiVersions(
            APIS.iter().map(|api| (*api, version_of(api))).collect::<BTreeMap<_, _>>(),
        ),
        topic: "orders".into(),
        partitions: 8,
        heartbeat_ns: 3 * SECOND,
        members: 2,
        rate: None,
        is_idle: false,
        is_failover: true,
    }
}

/// Makes the member encode its next request, and returns the decoded request.
fn sent<C: Call>(member: &mut BenchMember, now_ns: u64, setup: &GroupRunSetup) -> C {
    if C::API != ApiKey::OffsetCommit {
        assert_eq!(member.next_request(now_ns), Some(C::API));
    }
    let frame = member.encode(C::API, 7, setup).slice(4..);
    let mut reader = Reader::new(&frame);
    let head = Head::decode(&mut reader).unwrap();
    let version = C::API.version(head.version);
    Head::decode_rest(&mut reader, version).unwrap();
    let request = C::decode(&mut reader, version).unwrap();
    assert_eq!((head.api_key, head.correlation, reader.remaining()), (C::API.wire(), 7, 0));
    request
}

fn answered<C: Call>(
    member: &mut BenchMember,
    now_ns: u64,
    setup: &GroupRunSetup,
    answer: C::Response,
) -> Result<GroupRequestOutcome, LoadWireError> {
    let version = C::API.version(setup.versions.0[&C::API]);
    let frame = response_frame(C::API, version, 7, &answer).slice(4..);
    member.handle_answer(C::API, &frame, now_ns, setup)
}

fn commit_answer(error_code: i16) -> OffsetCommitResponse {
    let partition = OffsetCommitResponsePartition { partition_index: 1, error_code };
    let topic = OffsetCommitResponseTopic { name: "orders".into(), partitions: vec![partition] };
    OffsetCommitResponse { topics: vec![topic], ..OffsetCommitResponse::default() }
}

/// Returns a member that has joined a group of two as the leader, and is ready to commit.
fn joined(setup: &GroupRunSetup) -> BenchMember {
    let mut member = BenchMember::new("g".into(), SECOND);
    let asked: FindCoordinatorRequest = sent(&mut member, 0, setup);
    let is_list = setup.versions.0[&ApiKey::FindCoordinator] >= 4;
    assert_eq!(if is_list { &asked.coordinator_keys[0] } else { &asked.key }, "g");
    assert_eq!(member.next_request(0), None, "one request at a time");
    let coordinator = Coordinator { host: "b".into(), port: 9, ..Coordinator::default() };
    let found = match is_list {
        true => FindCoordinatorResponse { coordinators: vec![coordinator], ..Default::default() },
        false => FindCoordinatorResponse { host: "b".into(), port: 9, ..Default::default() },
    };
    let outcome = answered::<FindCoordinatorRequest>(&mut member, 0, setup, found).unwrap();
    assert_eq!(outcome, GroupRequestOutcome::Coordinator { host: "b".into(), port: 9 });
    member.link = Some(3);

    let join: JoinGroupRequest = sent(&mut member, 0, setup);
    assert_eq!(join.member_id, "");
    assert_eq!(Subscription::decode(&join.protocols[0].metadata).unwrap().topics, ["orders"]);
    let told_id = JoinGroupResponse { error_code: 79, member_id: "m1".into(), ..Default::default() };
    assert_eq!(
        answered::<JoinGroupRequest>(&mut member, 0, setup, told_id).unwrap(),
        GroupRequestOutcome::Done
    );
    let join: JoinGroupRequest = sent(&mut member, 0, setup);
    assert_eq!(join.member_id, "m1");
    let other = |id: &str| JoinGroupResponseMember { member_id: id.into(), ..Default::default() };
    let joined = JoinGroupResponse {
        generation_id: 5,
        leader: "m1".into(),
        member_id: "m1".into(),
        members: vec![other("m0"), other("m1")],
        ..JoinGroupResponse::default()
    };
    answered::<JoinGroupRequest>(&mut member, 0, setup, joined).unwrap();
    assert!(!member.can_commit(0));

    let sync: SyncGroupRequest = sent(&mut member, 0, setup);
    assert_eq!((sync.generation_id, sync.assignments.len()), (5, 2));
    let own = sync.assignments.iter().find(|assigned| assigned.member_id == "m1").unwrap();
    let synced = SyncGroupResponse { assignment: own.assignment.clone(), ..SyncGroupResponse::default() };
    answered::<SyncGroupRequest>(&mut member, 0, setup, synced).unwrap();
    assert!(member.can_commit(0));
    member
}

#[test]
fn a_member_joins_and_commits_its_own_partition_in_the_oldest_and_newest_versions() {
    for setup in [setup(|api| api.version_min().max(2)), setup(|api| api.version_max())] {
        let mut member = joined(&setup);
        for offset in 1..3 {
            let commit: OffsetCommitRequest = sent(&mut member, 0, &setup);
            assert_eq!((commit.generation_id_or_member_epoch, commit.member_id.as_str()), (5, "m1"));
            let partition = &commit.topics[0].partitions[0];
            assert_eq!((partition.partition_index, partition.committed_offset), (1, offset));
            assert!(!member.can_commit(0), "one commit at a time");
            let outcome = answered::<OffsetCommitRequest>(&mut member, 0, &setup, commit_answer(0)).unwrap();
            assert_eq!(outcome, GroupRequestOutcome::Done);
        }
    }
}

#[test]
fn heartbeats_are_due_at_the_members_own_time_of_each_interval() {
    let setup = setup(|api| api.version_max());
    let mut member = joined(&setup);
    assert_eq!(member.next_timer(0), Some(SECOND));
    assert_eq!(member.next_timer(0), None, "the timer is set");
    assert_eq!(member.next_request(SECOND - 1), None);
    assert!(member.on_timer(SECOND));
    for (answered_ns, next_ns) in [(SECOND, 4 * SECOND), (6 * SECOND, 7 * SECOND), (11 * SECOND, 13 * SECOND)]
    {
        sent::<HeartbeatRequest>(&mut member, answered_ns, &setup);
        assert_eq!(member.next_timer(answered_ns), None, "the answer comes first");
        answered::<HeartbeatRequest>(&mut member, answered_ns, &setup, HeartbeatResponse::default()).unwrap();
        assert_eq!(member.next_timer(answered_ns), Some(next_ns));
        assert!(member.on_timer(next_ns) && !member.on_timer(next_ns));
    }
}

#[test]
fn a_member_joins_again_when_it_is_told_to() {
    let setup = setup(|api| api.version_max());
    for (code, id) in [(22, "m1"), (25, ""), (27, "m1")] {
        let mut member = joined(&setup);
        sent::<OffsetCommitRequest>(&mut member, 0, &setup);
        let outcome = answered::<OffsetCommitRequest>(&mut member, 0, &setup, commit_answer(code)).unwrap();
        assert_eq!((outcome, member.rejoins), (GroupRequestOutcome::Error(code), 1));
        assert!(!member.can_commit(0));
        assert_eq!(sent::<JoinGroupRequest>(&mut member, 0, &setup).member_id, id);
    }
}

#[test]
fn a_member_keeps_its_generation_when_the_coordinator_moves() {
    let setup = setup(|api| api.version_max());
    let mut member = joined(&setup);
    sent::<OffsetCommitRequest>(&mut member, 0, &setup);
    answered::<OffsetCommitRequest>(&mut member, 0, &setup, commit_answer(16)).unwrap();
    assert_eq!(member.next_request(0), None, "it pauses first");
    assert_eq!(member.next_timer(0), Some(PAUSE_NS));
    assert_eq!(member.next_request(PAUSE_NS), Some(ApiKey::FindCoordinator));
    member.link = Some(4);
    assert!(member.can_commit(PAUSE_NS));
    assert_eq!(member.rejoins, 0);
}

#[test]
fn an_error_that_no_retry_heals_ends_the_run_with_words() {
    let setup = setup(|api| api.version_max());
    let mut member = joined(&setup);
    sent::<OffsetCommitRequest>(&mut member, 0, &setup);
    let error = answered::<OffsetCommitRequest>(&mut member, 0, &setup, commit_answer(30)).unwrap_err();
    let expected = "OffsetCommit of a member of `g` was answered with GROUP_AUTHORIZATION_FAILED (30)";
    assert_eq!(error.to_string(), expected);
}
