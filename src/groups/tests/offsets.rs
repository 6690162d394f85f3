//! Tests of committed offsets, and of behavior that is common to both group protocols.

use super::*;

#[test]
fn g21_only_members_of_the_present_generation_commit() {
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 5), Ok(()), "a group without members");
    assert_eq!(world.committed(), Ok(Some(5)));
    let one = world.stable(1).remove(0);
    assert_eq!(world.commit(-1, "", 6), Err(GroupError::UnknownMember));
    assert_eq!(world.commit(0, &one.member, 6), Err(GroupError::IllegalGeneration));
    assert_eq!(world.commit(1, "stranger", 6), Err(GroupError::UnknownMember));
    assert_eq!(world.commit(1, &one.member, 7), Ok(()));
    assert_eq!(world.committed(), Ok(Some(7)));
    // G10: while members join, they may still commit what they did before.
    world.join(member(""));
    assert_eq!(world.commit(1, &one.member, 8), Ok(()));
}

#[test]
fn offsets_and_members_outlive_a_takeover_and_nobody_rebalances() {
    let mut world = World::new();
    let all = world.stable(3);
    assert_eq!(world.commit(1, &all[0].member, 42), Ok(()));
    world.elect(OTHER, 2);
    assert_eq!(world.heartbeat(1, &all[0].member), Err(GroupError::NotCoordinator));
    assert_eq!(world.committed(), Err(GroupError::NotCoordinator));
    world.answers = false;
    world.elect(ME, 3);
    assert_eq!(world.heartbeat(1, &all[0].member), Ok(()), "while it reads the log");
    assert_eq!(world.committed(), Err(GroupError::Loading));
    world.answers = true;
    world.work();
    assert_eq!(world.committed(), Ok(Some(42)));
    for joined in &all[1..] {
        assert_eq!(world.heartbeat(1, &joined.member), Ok(()));
    }
    assert_eq!(world.state(), "Stable");
    // The other node may have confirmed the session of the first member until its lease was over.
    world.pass(5);
    for joined in &all[1..] {
        assert_eq!(world.heartbeat(1, &joined.member), Ok(()));
    }
    world.pass(7);
    assert_eq!(world.state(), "Stable", "a session of 10 s that began 3 s after the takeover");
    world.pass(1);
    assert_eq!(world.state(), "PreparingRebalance");
}

#[test]
fn offsets_are_fetched_only_after_the_commits_before_them() {
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 10), Ok(()));
    // The next commit is under way when a new owner of the partition asks where to go on.
    world.answers = false;
    let commit = world.ask_commit(-1, "", 20);
    let fetch = world.ask_committed();
    assert_eq!(world.fetched(fetch), None);
    world.answers = true;
    world.work();
    assert_eq!(world.reply(commit), Some(GroupReply::CommitOffsets(Ok(()))));
    assert_eq!(world.fetched(fetch), Some(Ok(Some(20))));
    // When the slot gets another coordinator, the client has to ask that one.
    world.answers = false;
    world.ask_commit(-1, "", 30);
    let fetch = world.ask_committed();
    world.elect(OTHER, 2);
    assert_eq!(world.fetched(fetch), Some(Err(GroupError::NotCoordinator)));
}

#[test]
fn a_coordinator_that_was_replaced_stores_nothing() {
    let mut world = World::new();
    world.stable(1);
    let change = |epoch| GroupChange {
        group: "g".into(),
        leader_epoch: LeaderEpoch(epoch),
        update: GroupUpdate::Remove,
    };
    assert_eq!(world.store(OTHER, vec![change(1)]), [Err(GroupError::NotCoordinator)]);
    assert_eq!(world.store(ME, vec![change(0)]), [Err(GroupError::NotCoordinator)]);
    assert_eq!(world.image.groups().count(), 1);
    assert_eq!(world.store(ME, vec![change(1)]), [Ok(())]);
}

#[test]
fn a_commit_of_which_nobody_knows_whether_it_worked_is_looked_up_in_the_log() {
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 1), Ok(()));
    world.refuse_append = Some(PartitionError::TimedOut);
    assert_eq!(world.commit(-1, "", 2), Err(GroupError::NotAvailable));
    assert_eq!(world.committed(), Err(GroupError::Loading));
    world.refuse_append = None;
    world.pass(1);
    assert_eq!(world.committed(), Ok(Some(1)));
}

#[test]
fn g27_offsets_go_a_week_after_the_group_became_empty_and_then_the_group() {
    let mut world = World::new();
    let one = world.stable(1).remove(0);
    assert_eq!(world.commit(1, &one.member, 5), Ok(()));
    let leave = vec![DepartingMember { member: one.member, instance: None }];
    world.ask(GroupRequest::Leave { group: "g".into(), members: leave });
    let mut days = |count: i64| {
        world.wall_ms += count * 24 * 60 * 60 * 1000;
        world.pass(601);
        world.committed()
    };
    assert_eq!(days(6), Ok(Some(5)));
    assert_eq!(days(1), Ok(None));
    world.pass(601);
    assert_eq!(world.image.groups().count(), 0);
}

#[test]
fn g27_a_monthly_job_keeps_its_place_with_a_longer_retention() {
    let mut world = World::new();
    world.groups.offsets_retention = std::time::Duration::from_secs(40 * 24 * 60 * 60);
    assert_eq!(world.commit(-1, "", 5), Ok(()));
    for (days, committed) in [(39, Some(5)), (1, None)] {
        world.wall_ms += days * 24 * 60 * 60 * 1000;
        world.pass(601);
        assert_eq!(world.committed(), Ok(committed));
    }
}

#[test]
fn g28_a_group_is_deleted_only_without_members_and_with_its_offsets() {
    let mut world = World::new();
    let one = world.stable(1).remove(0);
    assert_eq!(world.commit(1, &one.member, 5), Ok(()));
    let delete = || GroupRequest::Delete { groups: vec!["g".into(), "none".into()] };
    let ask = world.ask(delete());
    let refused = vec![Err(GroupError::NotEmpty), Err(GroupError::UnknownGroup)];
    assert_eq!(world.reply(ask), Some(GroupReply::Delete(refused)));
    let leave = vec![DepartingMember { member: one.member, instance: None }];
    world.ask(GroupRequest::Leave { group: "g".into(), members: leave });
    let ask = world.ask(delete());
    assert_eq!(world.reply(ask), Some(GroupReply::Delete(vec![Ok(()), Err(GroupError::UnknownGroup)])));
    assert_eq!((world.committed(), world.image.groups().count()), (Ok(None), 0));
}

#[test]
fn g28_offsets_of_topics_that_members_read_are_not_deleted() {
    let mut world = World::new();
    let subscription = Bytes::from_static(b"\0\x01\0\0\0\x01\0\x06orders\xff\xff\xff\xff");
    let join = world.join(Join { protocols: vec![("range".into(), subscription)], ..member("") });
    world.pass(3);
    let one = world.joined(join).unwrap().unwrap();
    world.sync(&one, &[]);
    assert_eq!(world.commit(1, &one.member, 5), Ok(()));
    let topics = vec![("orders".to_owned(), vec![0]), ("old".to_owned(), vec![0])];
    let ask = world.ask(GroupRequest::DeleteOffsets { group: "g".into(), topics });
    let results = vec![Err(GroupError::Subscribed), Ok(())];
    assert_eq!(world.reply(ask), Some(GroupReply::DeleteOffsets(Ok(results))));
    assert_eq!(world.committed(), Ok(Some(5)));
}

#[test]
fn g29_groups_are_listed_by_state_and_type_in_any_case() {
    let mut world = World::new();
    world.stable(1);
    let mut listed = |states: &[&str], types: &[&str]| {
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let ask = world.ask(GroupRequest::List(ListFilter { states: of(states), types: of(types) }));
        match world.reply(ask) {
            Some(GroupReply::List(Ok(all))) => all.len(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([listed(&[], &[]), listed(&["stable"], &["CLASSIC"])], [1, 1]);
    assert_eq!([listed(&["Empty"], &[]), listed(&[], &["consumer"])], [0, 0]);
}

#[test]
fn every_request_to_delete_a_group_is_answered() {
    let delete = || GroupRequest::Delete { groups: vec!["g".into()] };
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 5), Ok(()));
    world.answers = false;
    let asks = [world.ask(delete()), world.ask(delete())];
    world.answers = true;
    world.work();
    for ask in asks {
        assert_eq!(world.reply(ask), Some(GroupReply::Delete(vec![Ok(())])));
    }
}

#[test]
fn a_deletion_that_waits_for_the_metadata_log_ends_with_its_coordinator() {
    let mut world = World::new();
    let leave = vec![DepartingMember { member: world.stable(1).remove(0).member, instance: None }];
    world.ask(GroupRequest::Leave { group: "g".into(), members: leave });
    world.answers = false;
    let ask = world.ask(GroupRequest::Delete { groups: vec!["g".into()] });
    world.elect(OTHER, 2);
    assert_eq!(world.reply(ask), Some(GroupReply::Delete(vec![Err(GroupError::NotCoordinator)])));
}

#[test]
fn commits_that_wait_together_fit_into_a_batch() {
    let mut world = World::new();
    world.answers = false;
    for _ in 0..100 {
        let caller = Caller { group: "g".repeat(30_000), generation: -1, ..Caller::default() };
        let topics = vec![("orders".to_owned(), vec![(0, Committed::default())])];
        world.ask(GroupRequest::CommitOffsets(CommitOffsets { caller, topics, ..CommitOffsets::default() }));
    }
    world.answers = true;
    world.work();
    assert_eq!(world.end, 100);
    assert!(world.log.iter().all(|batch| batch.len() < 1 << 20));
}

#[test]
fn metrics_have_the_committed_offsets_and_the_time_of_commits() {
    let mut world = World::new();
    world.answers = false;
    world.ask_commit(-1, "", 5);
    (world.answers, world.now) = (true, world.now + SECOND);
    world.work();
    let offset = GroupOffset { group: "g".into(), topic: "orders".into(), partition: 0, offset: 5 };
    assert_eq!(world.groups.offsets().collect::<Vec<_>>(), [offset]);
    assert_eq!((world.groups.stats().offsets, world.groups.stats().commit_times.sum), (1, SECOND));
}

#[test]
fn g28_a_deleted_group_does_not_come_back_with_a_takeover() {
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 5), Ok(()));
    let ask = world.ask(GroupRequest::Delete { groups: vec!["g".into()] });
    assert_eq!(world.reply(ask), Some(GroupReply::Delete(vec![Ok(())])));
    world.elect(ME, 9);
    world.work();
    assert_eq!(world.state(), "Dead");
}

#[test]
fn a_mirrors_offset_is_taken_unless_members_consume_its_topic_or_a_later_round_was_first() {
    use highwater_metadata::mirrors::{CopyState, TopicCopy};

    for (topic, wanted) in [("orders", None), ("others", Some(5))] {
        let mut world = World::new();
        let copy = TopicCopy {
            mirror: None,
            source_id: ORDERS,
            first_epoch: LeaderEpoch(0),
            state: CopyState::Copying,
        };
        world.image.mirrors.topics.insert(ORDERS, copy);
        world.look();
        let subscription = [b"\0\x01\0\0\0\x01\0\x06", topic.as_bytes(), &[0xff; 4]].concat();
        let join = world.join(Join { protocols: vec![("range".into(), subscription.into())], ..member("") });
        world.pass(3);
        let one = world.joined(join).unwrap().unwrap();
        world.sync(&one, &[]);
        for (round, offset) in [(1, 5), (0, 2)] {
            let copied = Committed {
                offset,
                leader_epoch: world.image.mirrors.offsets_epoch() + round,
                metadata: "m".into(),
            };
            let topics = vec![("orders".to_owned(), vec![(0, copied)])];
            let ask = world.ask(GroupRequest::CommitOffsets(CommitOffsets {
                caller: caller(-1, ""),
                topics,
                ..Default::default()
            }));
            assert_eq!(world.reply(ask), Some(GroupReply::CommitOffsets(Ok(()))));
            assert_eq!(world.committed(), Ok(wanted));
        }
    }
}
