//! Tests of groups that use the classic protocol.

use super::*;

#[test]
fn g1_a_join_that_cannot_work_is_refused() {
    let mut world = World::new();
    let mut refused = |join: Join| {
        let ask = world.join(join);
        world.joined(ask).unwrap().unwrap_err().0
    };
    assert_eq!(refused(Join { group: String::new(), ..member("") }), GroupError::InvalidGroup);
    assert_eq!(refused(Join { session_timeout_ms: 5999, ..member("") }), GroupError::InvalidSessionTimeout);
    let half_an_hour = 30 * 60 * 1000;
    let long = Join { session_timeout_ms: half_an_hour + 1, ..member("") };
    assert_eq!(refused(long), GroupError::InvalidSessionTimeout);
    assert_eq!(refused(member("stranger")), GroupError::UnknownMember);
    assert_eq!(world.state(), "Dead", "they did not make a group");
    world.stable(1);
    let other = Join { protocols: vec![("sticky".into(), Bytes::new())], ..member("") };
    let ask = world.join(other);
    assert_eq!(world.joined(ask).unwrap().unwrap_err().0, GroupError::InconsistentProtocol);
    let huge = Join { protocols: vec![("range".into(), vec![0; 1 << 20].into())], ..member("") };
    let ask = world.join(huge);
    assert_eq!(world.joined(ask).unwrap().unwrap_err().0, GroupError::GroupFull);
    // Whoever asks for ids and never joins with them fills the group only until they expire.
    let mut last = || {
        let ask = world.join(Join { needs_id: true, ..member("") });
        world.joined(ask).unwrap().unwrap_err().0
    };
    let pending_members = (0..10_000).take_while(|_| last() == GroupError::MemberIdRequired).count();
    assert!((1000..5000).contains(&pending_members), "{pending_members}");
    world.pass(10);
    let ask = world.join(Join { needs_id: true, ..member("") });
    assert_eq!(world.joined(ask).unwrap().unwrap_err().0, GroupError::MemberIdRequired);
}

#[test]
fn g2_a_new_member_learns_its_id_first_and_holds_up_the_group_no_longer_than_its_session() {
    let mut world = World::new();
    let first = world.stable(1).remove(0);
    let ask = world.join(Join { needs_id: true, ..member("") });
    let (error, id) = world.joined(ask).unwrap().unwrap_err();
    assert_eq!(error, GroupError::MemberIdRequired);
    assert!(id.starts_with("app-"), "{id}");
    // The first member joins again, and the rebalance waits for the pending one until its session is over.
    let again =
        Join { protocols: vec![("range".into(), Bytes::from_static(b"more"))], ..member(&first.member) };
    let waiting = world.join(again);
    world.pass(9);
    assert_eq!(world.joined(waiting), None);
    world.pass(1);
    assert_eq!(world.joined(waiting).unwrap().unwrap().generation, 2);
    let late = world.join(member(&id));
    assert_eq!(world.joined(late).unwrap().unwrap_err().0, GroupError::UnknownMember);
}

#[test]
fn g3_the_first_rebalance_waits_for_newcomers_and_later_ones_until_all_have_joined() {
    let mut world = World::new();
    let one = world.join(member(""));
    world.pass(2);
    let two = world.join(member(""));
    world.pass(3);
    assert_eq!(world.joined(one), None, "a newcomer came, so it waits anew");
    world.pass(1);
    let (one, two) = (world.joined(one).unwrap().unwrap(), world.joined(two).unwrap().unwrap());
    assert_eq!((one.generation, two.generation, one.members.len()), (1, 1, 2));
    // A third one begins a rebalance. One member stays away until the rebalance timeout, and is out.
    let three = world.join(member(""));
    let again = world.join(member(&one.member));
    for _ in 0..59 {
        world.pass(1);
        let _ = world.heartbeat(1, &two.member);
    }
    assert_eq!(world.joined(three), None);
    world.pass(1);
    assert_eq!(world.joined(three).unwrap().unwrap().generation, 2);
    assert_eq!(world.joined(again).unwrap().unwrap().members.len(), 2);
    assert_eq!(world.heartbeat(2, &two.member), Err(GroupError::UnknownMember));
}

#[test]
fn g4_sessions_do_not_expire_while_a_join_waits() {
    let mut world = World::new();
    let all = world.stable(2);
    let waiting = world.join(member(&all[0].member));
    for _ in 0..30 {
        world.pass(1);
        assert_eq!(world.heartbeat(1, &all[1].member), Err(GroupError::Rebalancing));
    }
    let last = world.join(member(&all[1].member));
    assert!(world.joined(waiting).unwrap().is_ok() && world.joined(last).unwrap().is_ok());
}

#[test]
fn g5_in_a_stable_group_only_a_changed_member_or_the_leader_rebalances() {
    let mut world = World::new();
    let all = world.stable(2);
    let follower = all.iter().find(|joined| joined.member != joined.leader).unwrap().clone();
    let same = world.join(member(&follower.member));
    assert_eq!(world.joined(same).unwrap().unwrap().generation, 1);
    assert_eq!(world.state(), "Stable");
    let changed = Join { protocols: vec![("range".into(), Bytes::new())], ..member(&follower.member) };
    world.join(changed);
    assert_eq!(world.state(), "PreparingRebalance");
}

#[test]
fn g6_syncs_and_heartbeats_are_judged_by_member_generation_and_phase() {
    let mut world = World::new();
    let one = world.stable(1).remove(0);
    assert_eq!(world.heartbeat(1, &one.member), Ok(()));
    assert_eq!(world.heartbeat(0, &one.member), Err(GroupError::IllegalGeneration));
    assert_eq!(world.heartbeat(1, "stranger"), Err(GroupError::UnknownMember));
    let old = Joined { generation: 0, ..one.clone() };
    let ask = world.sync(&old, &[]);
    assert_eq!(world.synced(ask), Some(Err(GroupError::IllegalGeneration)));
    world.join(member(""));
    assert_eq!(world.heartbeat(1, &one.member), Err(GroupError::Rebalancing));
    let ask = world.sync(&one, &[]);
    assert_eq!(world.synced(ask), Some(Err(GroupError::Rebalancing)));
}

#[test]
fn g7_assignments_are_stored_before_anyone_hears_them_and_who_never_syncs_is_out() {
    let mut world = World::new();
    let asks = [world.join(member("")), world.join(member(""))];
    world.pass(6);
    let all = asks.map(|ask| world.joined(ask).unwrap().unwrap());
    let (leader, other) =
        if all[0].member == all[0].leader { (&all[0], &all[1]) } else { (&all[1], &all[0]) };
    world.answers = false;
    let ask = world.sync(leader, &[(&leader.member, "mine")]);
    assert_eq!(world.synced(ask), None, "it is not stored yet");
    world.answers = true;
    world.work();
    assert_eq!(world.synced(ask), Some(Ok(Bytes::from_static(b"mine"))));
    for _ in 0..60 {
        world.pass(1);
        let _ = world.heartbeat(1, &leader.member);
        let _ = world.heartbeat(1, &other.member);
    }
    assert_eq!(world.heartbeat(1, &other.member), Err(GroupError::UnknownMember));
    assert_eq!(world.heartbeat(1, &leader.member), Err(GroupError::Rebalancing));
}

#[test]
fn g8_members_leave_one_by_one_and_by_instance() {
    let mut world = World::new();
    let one = world.join(instance("", "a"));
    world.pass(3);
    let one = world.joined(one).unwrap().unwrap();
    let leaving = |member: &str, instance: Option<&str>| DepartingMember {
        member: member.to_owned(),
        instance: instance.map(str::to_owned),
    };
    let members = vec![leaving("stranger", None), leaving("", Some("b")), leaving("", Some("a"))];
    let ask = world.ask(GroupRequest::Leave { group: "g".into(), members });
    let results = vec![Err(GroupError::UnknownMember), Err(GroupError::UnknownMember), Ok(())];
    assert_eq!(world.reply(ask), Some(GroupReply::Leave(Ok(results))));
    assert_eq!(world.state(), "Empty");
    assert_eq!(world.heartbeat(1, &one.member), Err(GroupError::UnknownMember));
}

#[test]
fn g9_a_static_member_comes_back_without_a_rebalance_and_fences_its_old_self() {
    let mut world = World::new();
    let ask = world.join(instance("", "a"));
    world.pass(3);
    let one = world.joined(ask).unwrap().unwrap();
    let ask = world.sync(&one, &[(&one.member, "mine")]);
    assert!(world.synced(ask).unwrap().is_ok());
    let ask = world.join(Join { may_skip_assignment: true, ..instance("", "a") });
    let back = world.joined(ask).unwrap().unwrap();
    assert_ne!(back.member, one.member);
    assert_eq!((back.generation, back.skip_assignment, back.members.len()), (1, true, 1));
    let ask = world.sync(&back, &[]);
    assert_eq!(world.synced(ask), Some(Ok(Bytes::from_static(b"mine"))));
    let old = Caller { instance: Some("a".into()), ..caller(1, &one.member) };
    let ask = world.ask(GroupRequest::Heartbeat(old));
    assert_eq!(world.reply(ask), Some(GroupReply::Heartbeat(Err(GroupError::FencedInstance))));
    // The new id is known after a takeover, too.
    world.elect(OTHER, 2);
    world.elect(ME, 3);
    assert_eq!(world.heartbeat(1, &back.member), Ok(()));
}

#[test]
fn g10_members_of_a_rebalance_hear_of_it_at_once_and_go_on_committing() {
    let mut world = World::new();
    let all = world.stable(2);
    let third = world.join(member(""));
    assert_eq!((world.joined(third), world.state()), (None, "PreparingRebalance"));
    for one in &all {
        assert_eq!(world.heartbeat(one.generation, &one.member), Err(GroupError::Rebalancing));
        assert_eq!(world.commit(one.generation, &one.member, 7), Ok(()));
    }
}

#[test]
fn g26_a_join_while_the_group_is_deleted_is_to_be_repeated() {
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 10), Ok(()));
    world.answers = false;
    world.ask(GroupRequest::Delete { groups: vec!["g".into()] });
    let ask = world.join(member(""));
    assert_eq!(world.joined(ask), Some(Err((GroupError::Rebalancing, String::new()))));
    world.answers = true;
    world.work();
    let ask = world.join(member(""));
    world.pass(3);
    assert!(world.joined(ask).unwrap().is_ok());
}

#[test]
fn g4_a_session_begins_anew_when_a_waiting_sync_is_refused() {
    let mut world = World::new();
    let asks = [20_000, 6000].map(|session_timeout_ms| world.join(Join { session_timeout_ms, ..member("") }));
    world.pass(6);
    let [leader, follower] = asks.map(|ask| world.joined(ask).unwrap().unwrap());
    assert_eq!(leader.leader, leader.member);
    let sync = world.sync(&follower, &[]);
    world.pass(21);
    assert_eq!(world.synced(sync), Some(Err(GroupError::Rebalancing)));
    assert_eq!(world.heartbeat(1, &follower.member), Err(GroupError::Rebalancing), "it is still a member");
}

#[test]
fn a_rebalance_takes_some_time_although_its_members_allow_it_none() {
    let mut world = World::new();
    let asks = ["a", "b"].map(|name| world.join(Join { rebalance_timeout_ms: 0, ..instance("", name) }));
    world.pass(3);
    let both = asks.map(|ask| world.joined(ask).unwrap().unwrap());
    for joined in &both {
        world.sync(joined, &[]);
    }
    let members = vec![DepartingMember { member: both[0].member.clone(), instance: None }];
    world.ask(GroupRequest::Leave { group: "g".into(), members });
    world.pass(2);
    assert_eq!(world.state(), "PreparingRebalance");
}

#[test]
fn the_refusal_of_a_change_from_an_earlier_epoch_does_not_concern_the_restored_group() {
    let mut world = World::new();
    let one = world.stable(1).remove(0);
    world.answers = false;
    let members = vec![DepartingMember { member: one.member.clone(), instance: None }];
    world.ask(GroupRequest::Leave { group: "g".into(), members });
    let changes = world.groups.changes(&mut world.draw, 1 << 20, true);
    world.elect(ME, 2);
    while let Some((number, _, op)) = world.groups.poll_op() {
        let answer = world.answer(op);
        world.groups.on_answer(number, answer);
    }
    let results = world.store(ME, changes);
    assert_eq!(results, [Err(GroupError::NotCoordinator)]);
    world.groups.on_stored(&mut world.draw, results);
    assert_eq!(world.heartbeat(1, &one.member), Ok(()));
}

#[test]
fn g8_a_member_that_leaves_before_it_used_its_id_starts_a_rebalance() {
    let mut world = World::new();
    world.stable(1);
    let ask = world.join(Join { needs_id: true, ..member("") });
    let (_, member) = world.joined(ask).unwrap().unwrap_err();
    world.ask(GroupRequest::Leave {
        group: "g".into(),
        members: vec![DepartingMember { member, instance: None }],
    });
    assert_eq!(world.state(), "PreparingRebalance");
}

#[test]
fn g29_a_group_that_rebalances_is_described_with_its_last_assignments() {
    let mut world = World::new();
    world.stable(1);
    world.join(member(""));
    let ask = world.ask(GroupRequest::Describe { groups: vec!["g".into()] });
    let Some(GroupReply::Describe(all)) = world.reply(ask) else { panic!() };
    let group = all[0].as_ref().unwrap();
    assert_eq!((group.state, &group.members[0].assignment[..]), ("PreparingRebalance", &b"share"[..]));
}

#[test]
fn g1_the_longest_session_is_a_setting() {
    let mut world = World::new();
    world.groups.session_max = std::time::Duration::from_secs(3600);
    for (session_timeout_ms, error) in
        [(3_600_000, GroupError::MemberIdRequired), (3_600_001, GroupError::InvalidSessionTimeout)]
    {
        let ask = world.join(Join { session_timeout_ms, needs_id: true, ..member("") });
        assert_eq!(world.joined(ask).unwrap().unwrap_err().0, error);
    }
}

#[test]
fn g1_a_group_keeps_its_protocol_type_until_its_last_rebalance_ends() {
    let mut world = World::new();
    let last = DepartingMember { member: world.stable(1).remove(0).member, instance: None };
    world.join(Join { needs_id: true, ..member("") });
    world.ask(GroupRequest::Leave { group: "g".into(), members: vec![last] });
    let ask = world.join(Join { protocol_type: "connect".into(), ..member("") });
    assert_eq!(world.joined(ask).unwrap().unwrap_err().0, GroupError::InconsistentProtocol);
}
