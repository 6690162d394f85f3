//! Tests of oversized or inconsistent requests, and of offset removals that race with other operations.

use super::*;

const WEEK_MS: i64 = 7 * 24 * 60 * 60 * 1000;

#[test]
fn a_static_member_that_omits_its_instance_id_stays_static() {
    let mut world = World::new();
    let ask = world.join(instance("", "a"));
    world.pass(3);
    let one = world.joined(ask).unwrap().unwrap();
    world.sync(&one, &[]);
    world.join(member(&one.member));
    world.pass(600);
    let ask = world.join(instance("", "a"));
    world.pass(3);
    assert!(world.joined(ask).unwrap().is_ok());
}

#[test]
fn assignments_that_the_metadata_log_cannot_hold_are_refused_and_the_group_goes_on() {
    let mut world = World::new();
    let ask = world.join(member(""));
    world.pass(3);
    let one = world.joined(ask).unwrap().unwrap();
    let ask = world.sync(&one, &[(&one.member, "x".repeat(1 << 20).leak())]);
    assert_eq!(world.synced(ask), Some(Err(GroupError::GroupFull)));
    world.stable(1);
    assert_eq!(world.state(), "Stable");
}

#[test]
fn a_large_commit_takes_several_batches_and_a_huge_one_is_refused() {
    let mut world = World::new();
    for (count, result) in [(500, Ok(())), (10_000, Err(GroupError::CommitTooLarge))] {
        let committed = Committed { metadata: "m".repeat(4000), ..Committed::default() };
        let topics = vec![("orders".to_owned(), (0..count).map(|p| (p, committed.clone())).collect())];
        let commit = CommitOffsets { caller: caller(-1, ""), topics, ..CommitOffsets::default() };
        let ask = world.ask(GroupRequest::CommitOffsets(commit));
        assert_eq!(world.reply(ask), Some(GroupReply::CommitOffsets(result)));
    }
    assert_eq!((world.end, world.log.len()), (500, 4));
}

#[test]
fn g27_an_offset_does_not_expire_while_a_newer_one_is_under_way() {
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 5), Ok(()));
    (world.answers, world.wall_ms) = (false, world.wall_ms + WEEK_MS);
    world.ask_commit(-1, "", 6);
    world.pass(600);
    world.answers = true;
    assert_eq!(world.committed(), Ok(Some(6)));
}

#[test]
fn g27_nothing_expires_while_the_slot_is_read() {
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 5), Ok(()));
    world.wall_ms += WEEK_MS;
    assert_eq!(world.commit(-1, "", 6), Ok(()));
    // The new coordinator has read only the old commit when its timer expires.
    let newest = world.log.pop().unwrap();
    world.answers = false;
    world.elect(ME, 2);
    for _ in 0..3 {
        let (number, _, op) = world.groups.poll_op().unwrap();
        let answer = world.answer(op);
        world.groups.on_answer(number, answer);
    }
    world.pass(600);
    world.log.push(newest);
    world.answers = true;
    world.work();
    assert_eq!(world.committed(), Ok(Some(6)));
}

#[test]
fn g27_a_new_coordinator_removes_the_offsets_of_a_topic_that_was_deleted_before() {
    let mut world = World::new();
    let topics = vec![("deleted".to_owned(), vec![(0, Committed::default())])];
    world.ask(GroupRequest::CommitOffsets(CommitOffsets {
        caller: caller(-1, ""),
        topics,
        ..CommitOffsets::default()
    }));
    assert_eq!(world.groups.stats().offsets, 1);
    world.elect(ME, 2);
    assert_eq!(world.groups.stats().offsets, 0);
}

#[test]
fn an_append_that_is_committed_after_its_timeout_is_read() {
    let mut world = World::new();
    world.answers = false;
    world.ask_commit(-1, "", 5);
    let (number, _, late) = world.groups.poll_op().unwrap();
    world.groups.on_answer(number, Answer::Appended(Err(PartitionError::TimedOut)));
    world.answers = true;
    world.pass(1);
    world.answer(late);
    let topics = vec![("orders".to_owned(), vec![(1, Committed::default())])];
    world.ask(GroupRequest::CommitOffsets(CommitOffsets {
        caller: caller(-1, ""),
        topics,
        ..CommitOffsets::default()
    }));
    assert_eq!(world.committed(), Ok(Some(5)), "the next coordinator would find it");
}

#[test]
fn g27_a_topic_that_is_created_again_inherits_no_offsets() {
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 5), Ok(()));
    // The topic is deleted and created again while the group has no coordinator.
    world.elect(OTHER, 2);
    world.image = image(ME, 3);
    world.image.remove_topic(ORDERS);
    put_topic(&mut world.image, TopicId(7), "orders", std::iter::once(PartitionState::default()));
    world.look();
    world.work();
    assert_eq!((world.committed(), world.groups.offsets().count()), (Ok(None), 0));
    let ask =
        world.ask(GroupRequest::FetchOffsets(FetchOffsets { group: "g".into(), topics: None, member: None }));
    assert_eq!(world.reply(ask), Some(GroupReply::FetchOffsets(Ok(Vec::new()))));
    world.pass(601);
    assert_eq!(world.groups.stats().offsets, 0);
    assert_eq!(world.commit(-1, "", 1), Ok(()));
    assert_eq!(world.committed(), Ok(Some(1)));
}

#[test]
fn g9_a_static_member_comes_back_to_a_full_group() {
    let mut world = World::new();
    let large = || Join { protocols: vec![("range".into(), vec![0; 500 << 10].into())], ..instance("", "a") };
    let ask = world.join(large());
    world.pass(3);
    let one = world.joined(ask).unwrap().unwrap();
    world.sync(&one, &[]);
    let ask = world.join(Join { instance: Some("b".into()), ..large() });
    assert_eq!(world.joined(ask).unwrap().unwrap_err().0, GroupError::GroupFull);
    let ask = world.join(large());
    assert_eq!(world.joined(ask).unwrap().map(|joined| joined.generation), Ok(one.generation));
}
