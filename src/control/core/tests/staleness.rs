//! Tests of requests to a node whose image (its copy of the metadata) is behind the committed metadata log.

use highwater_metadata::declarations::Declaration;
use highwater_metadata::mirrors::{CopyNote, CopyState, MirrorChange, MirrorSpec, TopicCopy};
use highwater_metadata::request::MirrorRequest;
use highwater_metadata::topic_config::REMOTE;
use highwater_shards::ids::Offset;

use super::*;

const OTHER: NodeId = NodeId(2);

/// Starts a node as the Raft follower in a two-node cluster. Topic `a` already exists.
fn follower() -> World {
    let mut world = World::serving(1);
    world.ask(0, create(&["a"], 1));
    world.run();
    let other = RegisterNode { node: OTHER, incarnation: Incarnation(1), ..RegisterNode::default() };
    world.commit_of_another(vec![Command::RegisterNode(other)]);
    world.input(Input::Leadership { term: 2, leader: Some(OTHER) });
    world.run();
    world
}

fn deletion_of_a(world: &World) -> Vec<Command> {
    vec![Command::DeleteTopics(vec![world.control.image().topic("a").unwrap().id])]
}

#[test]
fn a_stale_image_refuses_nothing() {
    for names in [&["a"][..], &["b", "a"]] {
        let mut world = follower();
        world.ask(1, create(names, 1));
        world.commit_of_another(deletion_of_a(&world));
        world.run();
        assert_eq!(refusals(&world.reply(1).unwrap()), vec![None; names.len()]);
        world.check_shards();
    }
}

#[test]
fn a_stale_image_validates_nothing() {
    let mut world = follower();
    let topics = vec![NewTopic { name: "b".into(), ..NewTopic::default() }];
    world.ask(1, Request::CreateTopics { topics, validate_only: true, timeout: SECOND });
    let b =
        CreateTopic { id: TopicId(9), name: "b".into(), replicas: vec![vec![ME]], ..CreateTopic::default() };
    world.commit_of_another(vec![Command::CreateTopics(vec![b])]);
    world.run();
    assert_eq!(refusals(&world.reply(1).unwrap()), [Some(Why::TopicExists)]);
}

#[test]
fn a_change_is_not_skipped_because_a_stale_image_has_it_already() {
    let mut world = follower();
    let set = |value: &str| ConfigOp::Set(value.into());
    world.ask(1, alter(ConfigResource::Cluster, "retention.ms", set("1")));
    world.run();
    let before = world.control.image().cluster_config.clone();
    world.ask(2, alter(ConfigResource::Cluster, "retention.ms", set("1")));
    let change = ConfigChange { key: "retention.ms".into(), op: set("2") };
    world.commit_of_another(vec![Command::SetClusterConfig(vec![change])]);
    assert_ne!(world.control.image().cluster_config, before);
    world.run();
    assert_eq!(refusals(&world.reply(2).unwrap()), [None]);
    assert_eq!(world.control.image().cluster_config, before);
}

#[test]
fn a_stale_image_tiers_nothing_on_a_node_without_the_bucket() {
    let with_bucket = |has_bucket| {
        let mut defaults = TopicDefaults::default();
        defaults.has_bucket = has_bucket;
        defaults
    };
    let declare = |world: &World, has_bucket| {
        let declaration = Declaration::of(&with_bucket(has_bucket));
        Command::Declare { node: OTHER, epoch: world.control.image().nodes[&OTHER].epoch, declaration }
    };
    let on_other = |name: &str, config| {
        let assignment = vec![(PartitionIndex(0), vec![OTHER])];
        let topics = vec![NewTopic { name: name.into(), config, assignment, ..NewTopic::default() }];
        Request::CreateTopics { topics, validate_only: false, timeout: SECOND }
    };
    let tiered = || vec![(REMOTE.into(), Some("true".into()))];
    let more = MorePartitions { topic: "tiered".into(), total: 2, assignment: vec![vec![OTHER]] };
    for (request, why) in [
        (on_other("new", tiered()), Why::InvalidAssignment),
        (
            Request::CreatePartitions { topics: vec![more], validate_only: false, timeout: SECOND },
            Why::InvalidAssignment,
        ),
        (
            alter(ConfigResource::Topic("plain".into()), REMOTE, ConfigOp::Set("true".into())),
            Why::InvalidConfig,
        ),
    ] {
        let mut world = World::start_with(1, Disk::default(), with_bucket(true));
        world.recover_empty();
        world.run();
        let (incarnation, feature_level) = (Incarnation(2), FeatureLevel::HIGHEST);
        let other = RegisterNode { node: OTHER, incarnation, feature_level, ..RegisterNode::default() };
        world.commit_of_another(vec![Command::RegisterNode(other)]);
        world.input(Input::Leadership { term: 2, leader: Some(OTHER) });
        world.commit_of_another(vec![declare(&world, true)]);
        world.run();
        for (token, request) in [(1, on_other("tiered", tiered())), (2, on_other("plain", Vec::new()))] {
            world.ask(token, request);
            world.run();
            assert_eq!(refusals(&world.reply(token).unwrap()), [None]);
        }

        world.ask(3, request);
        world.commit_of_another(vec![declare(&world, false)]);
        world.run();
        assert_eq!(refusals(&world.reply(3).unwrap()), [Some(why)]);
    }
}

#[test]
fn a_mirror_with_a_stale_image_changes_no_promoted_topic() {
    promote_amid_changes_of_a_mirror(|_| {});
}

#[test]
fn a_promotion_that_commits_after_the_barrier_refuses_the_change_of_a_mirror() {
    promote_amid_changes_of_a_mirror(|world| {
        assert!(world.commit(), "the barrier");
        assert!(world.proposals.iter().any(|(_, entry)| !entry.commands.is_empty()), "the change");
    });
}

/// A mirror asks for a change of its copy. Once `meanwhile` has run, another node's promotion is committed.
fn promote_amid_changes_of_a_mirror(meanwhile: fn(&mut World)) {
    let more = MorePartitions { topic: "a".into(), total: 2, assignment: Vec::new() };
    let changes = vec![ConfigChange { key: "retention.ms".into(), op: ConfigOp::Set("1".into()) }];
    let settings = AlterConfig { resource: ConfigResource::Topic("a".into()), changes };
    for request in [MirrorRequest::Grow(more), MirrorRequest::Configure(settings)] {
        let mut world = follower();
        let before = world.control.image().topic("a").unwrap().clone();
        let (id, first_epoch) = (before.partition_id(PartitionIndex(0)), before.partitions[0].leader_epoch);
        let (incarnation, feature_level) = (Incarnation(2), FeatureLevel::HIGHEST);
        let other = RegisterNode { node: OTHER, incarnation, feature_level, ..RegisterNode::default() };
        let (mirror, state) = (Some("m".into()), CopyState::Copying);
        let copy = TopicCopy { mirror, source_id: TopicId(3), first_epoch, state };
        world.commit_of_another(vec![
            Command::RegisterNode(other),
            Command::SetFeatureLevel(FeatureLevel::MIRRORS),
            Command::Mirror(MirrorChange::Define(MirrorSpec { name: "m".into(), ..MirrorSpec::default() })),
            Command::Mirror(MirrorChange::Adopt(id.topic, copy)),
        ]);
        world.run();
        assert!(world.control.image().mirrors.is_read_only(id.topic));

        world.ask(1, Request::Mirror(Box::new(request)));
        meanwhile(&mut world);
        let promotion = [
            MirrorChange::Promote { topics: vec![id.topic], accepts_loss: false },
            MirrorChange::Note(id, first_epoch, CopyNote::End(Offset::ZERO)),
            MirrorChange::Note(id, first_epoch, CopyNote::Sealed),
        ];
        world.commit_of_another(promotion.map(Command::Mirror).into());
        assert!(!world.control.image().mirrors.is_read_only(id.topic));
        world.run();
        assert_eq!(refusals(&world.reply(1).unwrap()), [Some(Why::InvalidRequest)]);
        let after = world.control.image().topic("a").unwrap();
        assert_eq!((after.partitions.len(), &after.config), (1, &before.config));
    }
}

#[test]
fn one_barrier_serves_all_requests_that_came_before_it() {
    let mut world = follower();
    let before = world.control.stats().proposals;
    (1..=10).for_each(|id| world.ask(id, create(&["a"], 1)));
    world.run();
    assert!((1..=10).all(|id| refusals(&world.reply(id).unwrap()) == [Some(Why::TopicExists)]));
    assert_eq!(world.control.stats().proposals - before, 2, "one for the first, and one for the other nine");
}

#[test]
fn a_failed_barrier_refuses_its_request_and_is_not_repeated() {
    let mut world = follower();
    world.ask(1, create(&["a"], 1));
    let (proposal, _) = world.proposals.pop_front().expect("a barrier");
    world.input(Input::ProposalFailed { proposal, reason: "the leader is gone".into() });
    assert_eq!(refusals(&world.reply(1).unwrap()), [Some(Why::NoController)]);
    assert!(world.proposals.is_empty());
}

#[test]
fn an_automatic_creation_is_refused_without_the_log() {
    let mut world = follower();
    let topic =
        NewTopic { name: "b".into(), replication_factor: Some(3), automatic: true, ..NewTopic::default() };
    world.ask(1, Request::CreateTopics { topics: vec![topic], validate_only: false, timeout: SECOND });
    assert_eq!(refusals(&world.reply(1).unwrap()), [Some(Why::InvalidReplicationFactor)]);
    assert!(world.proposals.is_empty());
}
