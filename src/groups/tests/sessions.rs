//! Tests that members stay in their group while the coordinator cannot serve them.

use super::*;

#[test]
fn a_commit_renews_the_session_of_a_classic_member() {
    let mut world = World::new();
    let all = world.stable(1);
    for offset in 0..3 {
        world.pass(9);
        assert_eq!(world.commit(1, &all[0].member, offset), Ok(()));
    }
    world.pass(9);
    assert_eq!(world.commit(7, &all[0].member, 3), Err(GroupError::IllegalGeneration));
    world.pass(1);
    assert_eq!(world.state(), "Empty", "a refused commit renews nothing");
}

#[test]
fn heartbeats_count_while_the_slot_catches_up_after_a_failed_append() {
    let mut world = World::new();
    let all = world.stable(1);
    world.refuse_append = Some(PartitionError::TimedOut);
    assert_eq!(world.commit(1, &all[0].member, 1), Err(GroupError::NotAvailable));
    world.answers = false;
    for _ in 0..3 {
        world.pass(5);
        assert_eq!(world.heartbeat(1, &all[0].member), Ok(()));
    }
    assert_eq!(world.groups.stats().expired, 0);
    assert_eq!(world.heartbeat(1, "stranger"), Err(GroupError::UnknownMember));
}

#[test]
fn a_coordinator_without_a_lease_expires_nobody_and_restarts_sessions_with_the_next_lease() {
    let mut world = World::new();
    world.stable(2);
    world.groups.set_lease(Some(world.now + LEASE));
    world.pass(30);
    assert_eq!(world.groups.stats().expired, 0);
    assert_eq!(world.groups.poll_timeout(), None, "an overdue timer would make the driver spin");
    world.groups.set_lease(Some(world.now + 60 * SECOND));
    world.pass(9);
    assert_eq!(world.state(), "Stable");
    world.groups.set_lease(Some(world.now + 60 * SECOND));
    world.pass(1);
    assert_eq!(world.groups.stats().expired, 2, "a lease that is renewed in time restarts nothing");
}

#[test]
fn a_rebalance_does_not_time_out_while_the_coordinator_has_no_lease() {
    let mut world = World::new();
    let all = world.stable(1);
    world.join(member(""));
    world.groups.set_lease(Some(world.now));
    world.pass(70);
    world.groups.set_lease(None);
    world.pass(1);
    assert_eq!(world.heartbeat(1, &all[0].member), Err(GroupError::Rebalancing));
}

#[test]
fn a_member_that_is_assigned_before_the_lease_returns_is_told_to_repeat_its_offset_fetch() {
    let mut world = World::new();
    let all = world.stable(1);
    assert_eq!(world.commit(1, &all[0].member, 5), Ok(()));
    world.pass(5);
    let ask = world.join(member(&all[0].member));
    let joined = world.joined(ask).unwrap().unwrap();
    world.answers = false;
    let ask = world.sync(&joined, &[(&joined.member, "share")]);

    // The metadata log has no leader for a minute. The next leader commits the assignment before it grants a lease.
    world.groups.set_lease(Some(world.now));
    world.leads = false;
    world.pass(9);
    assert_eq!(world.committed(), Err(GroupError::Loading));
    world.pass(51);
    assert_eq!(world.committed(), Err(GroupError::NotCoordinator), "the node may be cut off");
    world.answers = true;
    world.work();
    assert_eq!(world.synced(ask), Some(Ok(Bytes::from_static(b"share"))));
    assert_eq!(world.committed(), Err(GroupError::Loading));

    world.groups.set_lease(None);
    world.leads = true;
    assert_eq!(world.committed(), Ok(Some(5)));
}

#[test]
fn a_deposed_coordinator_sends_an_offset_fetch_to_its_successor() {
    let mut world = World::new();
    world.stable(1);
    world.leads = false;
    world.elect(OTHER, 2);
    assert_eq!(world.committed(), Err(GroupError::NotCoordinator));
}

#[test]
fn a_coordinator_that_is_cut_off_answers_its_queued_commits() {
    let mut world = World::new();
    world.answers = false;
    let first = world.ask_commit(-1, "", 5);
    let (number, ..) = world.groups.poll_op().unwrap();
    let (queued, fetch) = (world.ask_commit(-1, "", 6), world.ask_committed());
    world.groups.set_lease(Some(world.now));
    world.groups.on_answer(number, Answer::Appended(Err(PartitionError::TimedOut)));
    world.pass(1);
    let (number, ..) = world.groups.poll_op().unwrap();
    world.groups.on_answer(number, Answer::Located(Err(PartitionError::TimedOut)));
    world.work();
    assert_eq!(world.reply(first), Some(GroupReply::CommitOffsets(Err(GroupError::NotAvailable))));
    assert_eq!(world.reply(queued), Some(GroupReply::CommitOffsets(Err(GroupError::NotCoordinator))));
    assert_eq!(world.fetched(fetch), Some(Err(GroupError::Loading)));
}
