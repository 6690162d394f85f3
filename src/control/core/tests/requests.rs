//! Tests of requests: their results, when they are answered, and which are refused.

use super::*;

#[test]
fn a_request_is_answered_once_every_shard_has_applied_it() {
    let mut world = World::serving(2);
    world.shard_says(0, ToControl::Request { conn: ConnId(5), token: Token(6), request: create(&["a"], 3) });
    world.commit();
    assert!(world.shards.iter().all(|s| s.sent.is_empty()), "the placement is not kept yet");
    world.keep();
    world.step(0);
    assert!(world.shards[0].sent.is_empty(), "shard 1 has not applied");
    world.step(1);
    world.step(0);
    let [(conn, token, Reply::CreateTopics(slots))] = &world.shards[0].replies[..] else {
        panic!("one reply of that kind")
    };
    assert_eq!((*conn, *token), (ConnId(5), Token(6)));
    assert_eq!(slots[0].as_ref().map(|t| t.partitions), Ok(3));
    world.check_shards();
    assert_eq!(world.owned(), [2, 1]);
}

#[test]
fn what_is_asked_during_a_proposal_shares_the_next_one() {
    let mut world = World::serving(1);
    for id in 0..10 {
        world.ask(id, create(&[&format!("t{id}")], 1));
    }
    assert_eq!(world.proposals.len(), 1);
    world.commit();
    assert_eq!(world.proposals.len(), 1);
    assert_eq!(world.proposals[0].1.commands.len(), 9);
    world.run();
    assert_eq!(world.local.len(), 10);
    assert_eq!(world.control.image().topic_count(), 10);
}

#[test]
fn an_entry_waits_for_those_who_were_just_answered_as_long_as_they_come_back() {
    let mut world = World::serving(1);
    let mut next = 0;
    let mut ask = |world: &mut World, count: usize| {
        for _ in 0..count {
            world.ask(next, create(&[&format!("t{next}")], 1));
            next += 1;
        }
    };
    let entry = |world: &World| world.proposals.front().map(|(_, entry)| entry.commands.len());
    ask(&mut world, 1);
    ask(&mut world, 16);
    world.commit();
    assert_eq!(entry(&world), Some(16), "one client alone is not waited for");
    ask(&mut world, 16);
    world.commit();
    assert_eq!(entry(&world), None, "16 may come back to the 16 that wait");
    ask(&mut world, 7);
    assert_eq!(entry(&world), None);
    ask(&mut world, 1);
    assert_eq!(entry(&world), Some(24));
    ask(&mut world, 8);
    world.commit();
    // No further requests come: those that wait are proposed after a moment, and the next entry does not wait.
    assert_eq!(entry(&world), None);
    world.pass(LINGER_TIME_MAX);
    assert_eq!(entry(&world), Some(8));
    ask(&mut world, 8);
    world.commit();
    assert_eq!(entry(&world), Some(8));
    ask(&mut world, 8);
    world.commit();
    assert_eq!(entry(&world), None, "one is tried again");
    // The node's own commands do not wait, and queued requests go into the same entry.
    world.ask(100, Request::NewProducerId);
    while world.reply(100).is_some() {
        world.ask(100, Request::NewProducerId);
    }
    assert_eq!(entry(&world), Some(9));
    world.run();
    world.check_shards();
}

#[test]
fn requests_in_one_entry_see_each_other() {
    let mut world = World::serving(1);
    world.ask(0, create(&["first"], 1));
    world.ask(1, create(&["a"], 1));
    world.ask(2, create(&["a"], 1));
    world.ask(3, delete("a"));
    world.run();
    let mut why = |id| refusals(&world.reply(id).expect("answered"));
    assert_eq!(why(1), [None]);
    assert_eq!(why(2), [Some(Why::TopicExists)]);
    assert_eq!(why(3), [None]);
    world.check_shards();
}

#[test]
fn refused_and_validated_requests_never_reach_the_log() {
    let mut world = World::serving(1);
    let validate = Request::CreateTopics {
        topics: vec![
            NewTopic { name: "good".into(), ..NewTopic::default() },
            NewTopic { name: "bad name".into(), ..NewTopic::default() },
        ],
        validate_only: true,
        timeout: SECOND,
    };
    world.ask(1, validate);
    world.ask(2, delete("nope"));
    world.ask(3, alter(ConfigResource::Node(ME), "retention.ms", ConfigOp::Set("1".into())));
    assert!(world.proposals.is_empty());
    assert_eq!(refusals(&world.reply(1).unwrap()), [None, Some(Why::InvalidTopicName)]);
    assert_eq!(refusals(&world.reply(2).unwrap()), [Some(Why::UnknownTopic)]);
    assert_eq!(refusals(&world.reply(3).unwrap()), [Some(Why::InvalidConfig)]);
    assert_eq!(world.control.image().topic_count(), 0);
}

#[test]
fn an_automatic_creation_waits_until_the_one_under_way_is_applied() {
    let mut world = World::serving(1);
    let automatic = || Request::CreateTopics {
        topics: vec![NewTopic { name: "a".into(), automatic: true, ..NewTopic::default() }],
        validate_only: false,
        timeout: SECOND,
    };
    world.ask(1, automatic());
    world.ask(2, automatic());
    world.commit();
    world.keep();
    assert!(world.proposals.is_empty(), "the second one changes nothing");
    assert!(world.local.is_empty());
    world.run();
    let Some(Reply::CreateTopics(first)) = world.reply(1) else { panic!("answered") };
    let Some(Reply::CreateTopics(second)) = world.reply(2) else { panic!("answered") };
    assert_eq!(first, second);
    assert_eq!(first[0].as_ref().map(|t| t.partitions), Ok(4));
}

#[test]
fn requests_that_break_a_rule_are_refused_with_its_kind() {
    let mut world = World::serving(1);
    let mut why = |topic: NewTopic| {
        let topics = vec![topic];
        world.ask(1, Request::CreateTopics { topics, validate_only: false, timeout: SECOND });
        refusals(&world.reply(1).expect("answered at once"))[0]
    };
    let topic = || NewTopic { name: "a".into(), ..NewTopic::default() };
    assert_eq!(why(NewTopic { partitions: Some(0), ..topic() }), Some(Why::InvalidPartitions));
    assert_eq!(why(NewTopic { partitions: Some(u32::MAX), ..topic() }), Some(Why::LimitReached));
    assert_eq!(why(NewTopic { replication_factor: Some(2), ..topic() }), Some(Why::InvalidReplicationFactor));
    assert_eq!(why(NewTopic { replication_factor: Some(0), ..topic() }), Some(Why::InvalidReplicationFactor));
    assert_eq!(
        why(NewTopic { config: vec![("retention.ms".into(), None)], ..topic() }),
        Some(Why::InvalidConfig)
    );
    let assigned = |sets: &[(u32, &[u32])]| NewTopic {
        assignment: sets
            .iter()
            .map(|(index, set)| (PartitionIndex(*index), set.iter().map(|&n| NodeId(n)).collect()))
            .collect(),
        ..topic()
    };
    assert_eq!(why(assigned(&[(0, &[1]), (0, &[1])])), Some(Why::InvalidAssignment));
    assert_eq!(why(assigned(&[(0, &[1]), (2, &[1])])), Some(Why::InvalidAssignment));
    assert_eq!(why(assigned(&[(0, &[7])])), Some(Why::InvalidAssignment));
    assert_eq!(why(assigned(&[(0, &[1]), (1, &[1, 1])])), Some(Why::InvalidAssignment));
    assert_eq!(why(assigned(&[(0, &[])])), Some(Why::InvalidAssignment));
    let contradicting = NewTopic { partitions: Some(2), ..assigned(&[(0, &[1])]) };
    assert_eq!(why(contradicting), Some(Why::InvalidRequest));
}

#[test]
fn what_stands_twice_in_a_request_is_refused_both_times() {
    let mut world = World::serving(1);
    world.ask(1, create(&["a", "b", "a"], 1));
    world.run();
    let twice = Some(Why::InvalidRequest);
    assert_eq!(refusals(&world.reply(1).unwrap()), [twice, None, twice]);
    let id = world.control.image().topic("b").unwrap().id;
    let topics = vec![TopicRef::Id(id), TopicRef::Name("b".into()), TopicRef::Id(TopicId(9))];
    world.ask(2, Request::DeleteTopics { topics, timeout: SECOND });
    assert_eq!(refusals(&world.reply(2).unwrap()), [twice, twice, Some(Why::UnknownTopicId)]);
}

#[test]
fn partitions_are_added_and_placed_beside_the_old_ones() {
    let mut world = World::serving(2);
    world.ask(1, create(&["a"], 1));
    world.run();
    let mut grow = |total| {
        let more = MorePartitions { topic: "a".into(), total, assignment: Vec::new() };
        let request = Request::CreatePartitions { topics: vec![more], validate_only: false, timeout: SECOND };
        world.ask(2, request);
        world.run();
        world.check_shards();
        (refusals(&world.reply(2).unwrap())[0], world.owned())
    };
    assert_eq!(grow(4), (None, vec![2, 2]));
    assert_eq!(grow(4), (Some(Why::InvalidPartitions), vec![2, 2]));
    assert_eq!(grow(u32::MAX), (Some(Why::LimitReached), vec![2, 2]));
}

#[test]
fn deleted_topics_leave_their_shards_and_the_store() {
    let mut world = World::serving(2);
    world.ask(1, create(&["a", "b"], 3));
    world.run();
    world.ask(2, delete("a"));
    world.run();
    assert_eq!(refusals(&world.reply(2).unwrap()), [None]);
    world.check_shards();
    assert_eq!(world.disk.image.local_shards().count(), 3);
}

#[test]
fn a_cluster_setting_reaches_the_partitions_that_have_no_own_one() {
    let mut world = World::serving(1);
    world.ask(1, create(&["own", "inherits"], 1));
    world.run();
    world
        .ask(2, alter(ConfigResource::Topic("own".into()), "min.insync.replicas", ConfigOp::Set("7".into())));
    world.run();
    world.ask(3, alter(ConfigResource::Cluster, "min.insync.replicas", ConfigOp::Set("3".into())));
    world.commit();
    let Some(FromControl::Delta { assign, .. }) = world.shards[0].sent.front() else { panic!("a delta") };
    assert_eq!(assign.len(), 1, "only what changes is told");
    world.run();
    world.check_shards();
    let mut isr_min: Vec<u32> = world.shards[0].owned.values().map(|a| a.config.isr_min).collect();
    isr_min.sort_unstable();
    assert_eq!(isr_min, [3, 7]);
}

#[test]
fn both_kinds_of_resources_can_be_altered_in_one_request() {
    let mut world = World::serving(1);
    world.ask(1, create(&["a"], 1));
    world.run();
    let resource = |resource, key: &str| AlterConfig {
        resource,
        changes: vec![ConfigChange { key: key.into(), op: ConfigOp::Set("5".into()) }],
    };
    let resources = vec![
        resource(ConfigResource::Cluster, "retention.ms"),
        resource(ConfigResource::Topic("a".into()), "retention.ms"),
        resource(ConfigResource::Topic("b".into()), "retention.ms"),
    ];
    world.ask(2, Request::AlterConfigs { resources, validate_only: false });
    world.run();
    assert_eq!(refusals(&world.reply(2).unwrap()), [None, None, Some(Why::UnknownTopic)]);
    world.ask(3, alter(ConfigResource::Cluster, "segment.ms", ConfigOp::Set("0".into())));
    world.run();
    assert_eq!(refusals(&world.reply(3).unwrap()), [Some(Why::InvalidConfig)]);
}

#[test]
fn a_request_whose_time_is_up_is_answered_once_with_that() {
    let mut world = World::serving(1);
    world.ask(1, create(&["a"], 1));
    world.ask(2, create(&["b"], 1));
    world.pass(9 * SECOND);
    assert!(world.local.is_empty());
    world.pass(2 * SECOND);
    assert_eq!(refusals(&world.reply(1).unwrap()), [Some(Why::TimedOut)]);
    assert_eq!(refusals(&world.reply(2).unwrap()), [Some(Why::TimedOut)]);
    world.run();
    assert!(world.local.is_empty(), "no second answer");
    assert_eq!(world.control.image().topic_count(), 1, "what was proposed still comes about");
    assert_eq!(world.control.poll_timeout(), None);
}

#[test]
fn requests_beyond_the_bound_are_refused_at_once() {
    let mut world = World::serving(1);
    for id in 0..=REQUESTS_MAX as u64 {
        world.ask(id, delete("nope"));
        world.local.clear();
        world.ask(id, create(&[&format!("t{id}")], 1));
    }
    assert_eq!(world.control.stats().requests_waiting, REQUESTS_MAX as u64);
    assert_eq!(refusals(&world.reply(REQUESTS_MAX as u64).unwrap()), [Some(Why::TimedOut)]);
    world.run();
    // The last entry waits for more requests, which do not come.
    world.pass(LINGER_TIME_MAX);
    world.run();
    assert_eq!(world.local.len(), REQUESTS_MAX);
    world.check_shards();
}

#[test]
fn a_failed_proposal_refuses_its_requests_and_the_next_one_goes_on() {
    let mut world = World::serving(1);
    world.ask(1, create(&["a"], 1));
    let (proposal, _) = world.proposals.pop_front().unwrap();
    world.ask(2, create(&["b"], 1));
    world.input(Input::ProposalFailed { proposal, reason: "disk full".into() });
    assert_eq!(refusals(&world.reply(1).unwrap()), [Some(Why::StorageFailed)]);
    world.run();
    assert_eq!(refusals(&world.reply(2).unwrap()), [None]);
    world.check_shards();
}

/// Returns a node with two pending requests that both delete topic `x`.
///
/// An uncommitted Raft entry holds the first request's deletion. The second request fails for `x` only if that entry
/// commits.
fn relying_on_an_entry() -> World {
    let mut world = World::serving(1);
    world.ask(0, create(&["x", "y"], 1));
    world.run();
    world.ask(0, create(&["first"], 1));
    world.ask(1, delete("x"));
    let topics = ["x", "y"].map(|name| TopicRef::Name(name.into())).to_vec();
    world.ask(2, Request::DeleteTopics { topics, timeout: 10 * SECOND });
    world.commit();
    assert_eq!(world.proposals[0].1.commands.len(), 2);
    world
}

#[test]
fn a_refusal_that_relies_on_an_entry_is_void_when_the_entry_fails() {
    let mut world = relying_on_an_entry();
    let (proposal, _) = world.proposals.pop_front().unwrap();
    world.input(Input::ProposalFailed { proposal, reason: "disk full".into() });
    assert_eq!(refusals(&world.reply(2).unwrap()), [Some(Why::StorageFailed); 2], "`x` is there");
    world.run();
    world.check_shards();
}

#[test]
fn a_refusal_that_relies_on_an_entry_is_void_when_the_time_is_up_before() {
    let mut world = relying_on_an_entry();
    world.pass(11 * SECOND);
    assert_eq!(refusals(&world.reply(2).unwrap()), [Some(Why::TimedOut); 2], "`x` may be there");
    world.run();
    world.check_shards();
}

#[test]
fn a_refusal_that_relies_on_an_entry_is_void_when_the_entry_comes_to_something_else() {
    let mut world = relying_on_an_entry();
    // By the time the entry is applied, `x` is another topic.
    let x = world.control.image().topic("x").unwrap().id;
    let other =
        CreateTopic { id: TopicId(9), name: "x".into(), replicas: vec![vec![ME]], ..CreateTopic::default() };
    world.commit_of_another(vec![Command::DeleteTopics(vec![x]), Command::CreateTopics(vec![other])]);
    world.run();
    assert_eq!(refusals(&world.reply(2).unwrap()), [Some(Why::NoController), None], "`x` is there");
    world.check_shards();
}

#[test]
fn parts_that_were_done_stay_done_when_a_later_entry_comes_to_something_else() {
    let mut world = World::serving(1);
    world.ask(0, create(&["x", "y"], 1));
    world.run();
    let more = |name: &str| MorePartitions { topic: name.into(), total: 1001, assignment: Vec::new() };
    let topics = vec![more("x"), more("y")];
    world.ask(1, Request::CreatePartitions { topics, validate_only: false, timeout: 10 * SECOND });
    // The requests take so many producer ids that the next entry reserves another block.
    for id in 100..2100 {
        world.ask(id, Request::NewProducerId);
    }
    let y = world.control.image().topic("y").unwrap().id;
    world.commit_of_another(vec![Command::DeleteTopics(vec![y])]);
    world.commit();
    assert_eq!(world.control.image().topic("x").unwrap().partitions.len(), 1001);
    assert!(matches!(world.proposals[0].1.commands[..], [Command::ReserveProducerIds { .. }]));
    world.commit_of_another(vec![Command::ReserveProducerIds { node: ME, count: 7 }]);
    world.run();
    assert_eq!(refusals(&world.reply(1).unwrap()), [None, Some(Why::UnknownTopicId)]);
    world.check_shards();
}

#[test]
fn a_placement_that_could_not_be_kept_is_kept_later() {
    let mut world = World::serving(1);
    world.ask(1, create(&["a"], 1));
    world.commit();
    let (id, _) = world.keeps.pop_front().unwrap();
    world.input(Input::KeepFailed { id, reason: "disk full".into() });
    world.ask(2, alter(ConfigResource::Topic("a".into()), "retention.ms", ConfigOp::Set("5".into())));
    world.commit();
    assert!(world.shards[0].sent.is_empty(), "later changes do not overtake");
    world.pass(SECOND);
    world.run();
    assert_eq!(refusals(&world.reply(1).unwrap()), [None]);
    world.check_shards();
}

#[test]
fn setting_that_a_node_does_not_know_is_refused_until_the_node_is_upgraded() {
    const NAME: &str = "message.timestamp.after.max.ms";
    let mut world = World::serving(1);
    let other = |start_count, feature_level| {
        let incarnation = Incarnation(start_count);
        let node = RegisterNode { node: NodeId(2), incarnation, feature_level, ..RegisterNode::default() };
        vec![Command::RegisterNode(node)]
    };
    let ask = |world: &mut World, request| {
        world.ask(1, request);
        world.run();
        refusals(&world.reply(1).expect("it is answered"))
    };
    let set = || alter(ConfigResource::Topic("t".into()), NAME, ConfigOp::Set("5".into()));
    let unset = || alter(ConfigResource::Cluster, NAME, ConfigOp::Delete);
    let with = |name: &str| {
        let config = vec![(NAME.into(), Some("7".into()))];
        let bounded = NewTopic { name: name.into(), partitions: Some(1), config, ..NewTopic::default() };
        let plain = NewTopic { name: format!("{name}-plain"), partitions: Some(1), ..NewTopic::default() };
        Request::CreateTopics { topics: vec![plain, bounded], validate_only: false, timeout: 10 * SECOND }
    };
    assert_eq!(ask(&mut world, create(&["t"], 1)), [None]);
    world.commit_of_another(other(1, FeatureLevel::FIRST));
    world.run();
    assert_eq!(ask(&mut world, set()), [Some(Why::InvalidConfig)]);
    assert_eq!(ask(&mut world, unset()), [None], "there is nothing to delete");
    assert_eq!(ask(&mut world, with("early")), [None, Some(Why::InvalidConfig)]);
    assert_eq!(world.control.image().feature_level, FeatureLevel::FIRST);
    world.commit_of_another(other(2, FeatureLevel::HIGHEST));
    world.run();
    assert_eq!(ask(&mut world, with("late")), [None, None]);
    // Nodes of the older release can no longer join, because they would refuse the log's entries.
    assert_eq!(world.control.image().feature_level, FeatureLevel::TIMESTAMP_BOUNDS);
    assert_eq!(ask(&mut world, set()), [None]);
    assert_eq!(world.control.image().topic("t").unwrap().config[NAME], "5");
    assert_eq!(world.control.image().topic("late").unwrap().config[NAME], "7");
    let read = || Request::Store(highwater_metadata::key_values::StoreOp::Barrier);
    world.commit_of_another(other(3, FeatureLevel::GROUPS));
    world.run();
    assert_eq!(ask(&mut world, read()), [Some(Why::InvalidConfig)], "the store waits for all nodes too");
    world.commit_of_another(other(4, FeatureLevel::STORE));
    world.run();
    assert_eq!(ask(&mut world, read()), [None]);
    assert_eq!(world.control.image().feature_level, FeatureLevel::STORE);
    let revision = world.control.image().revision;
    assert_eq!(ask(&mut world, read()), [None]);
    assert!(world.control.image().revision > revision, "a read goes through the log");
    let of_topic =
        |name, value: &str| alter(ConfigResource::Topic("t".into()), name, ConfigOp::Set(value.into()));
    assert_eq!(ask(&mut world, of_topic("compression.type", "producer")), [None]);
    let changes = vec![highwater_metadata::quotas::QuotaChange { entity: [].into(), rates: [].into() }];
    let new = [
        of_topic("compression.type", "lz4"),
        of_topic("flush.messages", "1"),
        Request::AlterQuotas { changes, validate_only: false },
    ];
    assert_eq!(new.clone().map(|request| ask(&mut world, request)[0]), [Some(Why::InvalidConfig); 3]);
    world.commit_of_another(other(5, FeatureLevel::HIGHEST));
    world.run();
    for request in new {
        assert_eq!(ask(&mut world, request), [None]);
        assert_eq!(world.control.image().feature_level, FeatureLevel::KAFKA_SETTINGS);
    }
}

#[test]
fn the_level_rises_once_nodes_differ_in_their_largest_batch_and_all_support_that() {
    use highwater_metadata::declarations::Declaration;

    let mut world = World::serving(1);
    world.ask(1, create(&["t"], 1));
    world.run();
    let mut start = |id: u32, feature_level: FeatureLevel, less: u32| {
        let (node, incarnation) = (NodeId(id), Incarnation(world.control.image().revision.0));
        let register = RegisterNode {
            node,
            incarnation,
            disk: DiskId(id.into()),
            feature_level,
            ..RegisterNode::default()
        };
        world.commit_of_another(vec![Command::RegisterNode(register)]);
        let epoch = world.control.image().nodes[&node].epoch;
        let mut declaration = Declaration::of(&TopicDefaults::default());
        declaration.batch_bytes_limit -= less;
        world.commit_of_another(vec![Command::Declare { node, epoch, declaration }]);
        world.run();
        let image = world.control.image();
        (image.feature_level, image.can_serve(node, image.topic("t").unwrap()))
    };
    assert_eq!(start(2, FeatureLevel::HIGHEST, 0), (FeatureLevel::DECLARATIONS, true));
    assert_eq!(start(3, FeatureLevel::MIRRORS, 1), (FeatureLevel::DECLARATIONS, false));
    assert_eq!(start(3, FeatureLevel::HIGHEST, 1), (FeatureLevel::SPACE, true));
}

#[test]
fn an_internal_topic_that_an_operator_creates_gets_its_settings() {
    let mut world = World::serving(1);
    world.ask(1, create(&["__transaction_state"], 1));
    world.run();
    let config = &world.control.image().topic("__transaction_state").unwrap().config;
    assert_eq!([&config["highwater.durability"], &config["cleanup.policy"]], ["fsync", "compact"]);
}
