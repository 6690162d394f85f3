//! Tests of the defaults on which members agree, and of nodes that cannot serve a topic.

use highwater_shards::mail::Durability;

use super::*;
use crate::declarations::{Declaration, keeping_most};
use crate::topic_config::{not_cluster_wide_yet, partition_config};

const FOR_EVER: (&str, &str) = ("retention.ms", "-1");
const REPLICATED: (&str, &str) = ("highwater.durability", "replicated");

fn file(settings: &[(&str, &str)]) -> TopicDefaults {
    let mut defaults = TopicDefaults::default();
    settings.iter().for_each(|(name, value)| defaults.set(name, value).unwrap());
    defaults
}

/// Returns a cluster with a topic, whose nodes have these files.
fn with_files(files: &[&[(&str, &str)]]) -> World {
    let mut world = World::upgraded(u32::try_from(files.len()).unwrap());
    world.hold(&[1], &[]);
    (1..).zip(files).for_each(|(node, settings)| world.declares(node, Declaration::of(&file(settings))));
    world
}

impl World {
    fn declares(&mut self, node: u32, declaration: Declaration) {
        let command = Command::Declare { node: NodeId(node), epoch: self.epoch(node), declaration };
        assert_eq!(self.apply(command).1, Outcome::NodeConfigSet(Ok(())));
    }

    /// Starts a node, or starts it again, with a file.
    fn starts_with(&mut self, node: u32, settings: &[(&str, &str)]) {
        self.done(upgraded(NodeId(node), self.0.revision.0));
        self.declares(node, Declaration::of(&file(settings)));
        self.unfence(node);
    }

    /// Returns the retention and the durability of the topic on a node with the built-in defaults.
    fn in_force(&self) -> (Option<i64>, Durability) {
        let config = partition_config(self.0.topic("held").unwrap(), &self.0, &TopicDefaults::default());
        (config.log.retention_ms, config.durability)
    }

    fn differing(&self) -> Vec<u32> {
        self.0.disagreements().iter().flat_map(|it| &it.nodes).map(|(node, _)| node.0).collect()
    }
}

#[test]
fn a_node_that_joins_with_another_file_changes_nothing_and_is_named() {
    let mut world = with_files(&[&[FOR_EVER], &[FOR_EVER]]);
    assert_eq!(world.differing(), [0; 0]);
    world.starts_with(3, &[REPLICATED]);
    assert_eq!((world.in_force(), world.differing()), ((None, Durability::Fsync), vec![3, 3]));
    assert_eq!(not_cluster_wide_yet(&world.0, &file(&[REPLICATED])).count(), 0);
    assert_eq!(snapshot::decode(&snapshot::encode(&world.0)).unwrap(), world.0);
}

#[test]
fn a_default_changes_once_all_members_run_with_the_new_value() {
    let mut world = with_files(&[&[REPLICATED], &[REPLICATED], &[REPLICATED]]);
    world.starts_with(3, &[]);
    world.fence(3);
    world.starts_with(1, &[]);
    world.starts_with(2, &[]);
    assert_eq!(world.in_force().1, Durability::Replicated, "a dead member counts as differing");
    world.starts_with(3, &[]);
    assert_eq!((world.in_force().1, world.differing()), (Durability::Fsync, Vec::new()));
}

#[test]
fn a_removal_completes_no_agreement_nor_does_a_restart_after_it() {
    let mut world = with_files(&[&[FOR_EVER], &[FOR_EVER]]);
    world.starts_with(1, &[]);
    world.done(Command::RemoveNode { node: NodeId(2), force: false });
    world.starts_with(1, &[]);
    assert_eq!(world.in_force().0, None);
    assert!(world.0.disagreements()[0].is_unanimous);
}

#[test]
fn kafkas_tools_outrank_the_files() {
    let mut world = with_files(&[&[], &[]]);
    world.apply(Command::SetClusterConfig(vec![set("retention.ms", "5")]));
    assert_eq!(world.differing(), [0; 0], "the files say nothing of it");
    [1, 2].into_iter().for_each(|node| world.starts_with(node, &[FOR_EVER]));
    assert!(world.in_force().0 == Some(5) && world.0.disagreements()[0].is_outranked);
    world.apply(Command::SetClusterConfig(vec![ConfigChange {
        key: "retention.ms".into(),
        op: ConfigOp::Delete,
    }]));
    assert_eq!(world.in_force().0, None);
}

#[test]
fn the_first_agreement_keeps_most_and_takes_over_what_a_controller_had_copied() {
    for (second, expected) in
        [(&[FOR_EVER][..], Durability::Fsync), (&[FOR_EVER, REPLICATED], Durability::Replicated)]
    {
        let mut world = World::upgraded(2);
        world.hold(&[1], &[]);
        world.apply(Command::SetClusterConfig(vec![set(REPLICATED.0, REPLICATED.1)]));
        world.declares(1, Declaration::of(&file(&[REPLICATED])));
        assert_eq!(world.0.agreed("retention.ms"), None, "a member has not declared its file");
        world.declares(2, Declaration::of(&file(second)));
        assert_eq!((world.in_force(), world.0.cluster_config.len()), ((None, expected), 0));
    }
    for (name, most, other) in [
        ("retention.bytes", "-1", "100"),
        ("min.insync.replicas", "10", "9"),
        ("unclean.leader.election.enable", "false", "true"),
        ("cleanup.policy", "delete", "compact,delete"),
        ("auto.create.topics.enable", "false", "true"),
    ] {
        assert_eq!([[most, other], [other, most]].map(|values| keeping_most(name, values)), [Some(most); 2]);
    }
}

#[test]
fn an_upgrade_with_files_that_differ_neither_compacts_nor_deletes_nor_raises_the_minimum_isr() {
    let world = with_files(&[&[], &[("cleanup.policy", "compact"), ("min.insync.replicas", "3")]]);
    let config = partition_config(world.0.topic("held").unwrap(), &world.0, &TopicDefaults::default());
    assert_eq!((config.log.compact, config.log.delete, config.isr_min), (false, false, 1));
}

#[test]
fn the_last_members_new_value_is_in_force_before_it_is_unfenced() {
    let mut world = with_files(&[&[]]);
    world.restart(1, true);
    world.declares(1, Declaration::of(&file(&[FOR_EVER])));
    assert_eq!(world.in_force().0, None);
}

#[test]
fn one_node_of_several_weakens_no_topic_below_the_level_of_declarations() {
    let mut world = World::of(2);
    let defaults = file(&[REPLICATED, ("min.insync.replicas", "2")]);
    assert_eq!(not_cluster_wide_yet(&world.0, &defaults).count(), 2);
    world.hold(&[1], &[]);
    assert_eq!(Vec::from_iter(not_cluster_wide_yet(&world.0, &defaults)), [("min.insync.replicas", "2")]);
}

#[test]
fn a_node_that_cannot_serve_a_topic_gets_no_replica_and_leads_last() {
    let mut world = World::upgraded(4);
    let plain = Declaration::of(&TopicDefaults::default());
    for node in 1..=4 {
        world.declares(node, Declaration { compresses: node % 2 == 1, ..plain.clone() });
    }
    world.hold(&[1, 2, 3], &[("compression.type", "zstd")]);
    let partitions = vec![NewReplicas { index: HELD.index, replicas: Some(ids(&[1, 2, 4])) }];
    let (_, outcome) = world.apply(Command::Reassign(vec![ReassignTopic { topic: HELD.topic, partitions }]));
    assert!(matches!(&outcome, Outcome::Reassigned(results) if results[0].is_err()), "{outcome:?}");
    for (dead, next) in [(1, 3), (3, 2)] {
        world.fence(dead);
        assert_eq!(world.held().leader, Some(NodeId(next)));
    }
    world.unfence(1);
    world.propose_isr(&[1, 2]).unwrap();
    assert_eq!(world.0.succession(HELD).unwrap().to, Some(ME));
}

#[test]
fn a_declaration_keeps_its_bytes() {
    let declaration = Declaration {
        settings: [("a".to_owned(), "1".to_owned())].into(),
        bucket: Some("b".into()),
        services: ["s".to_owned()].into(),
        compresses: true,
        batch_bytes_limit: 7,
    };
    let mut world = World::upgraded(1);
    let (node, epoch) = (ME, world.epoch(1));
    let declared = [1, 1, b'a', 1, b'1', 1, 1, b'b', 1, 1, b's', 1, 7];
    let commands = vec![
        Command::Declare { node, epoch, declaration: declaration.clone() },
        Command::PassLead(Vec::new()),
        Command::FenceInOutage { node, epoch },
    ];
    assert_eq!(
        Entry { commands }.encode()[16..],
        [&[3, 34, 1, 1][..], &declared, &[35, 0, 36, 1, 1]].concat()
    );
    world.declares(1, declaration);
    let tail = [&[1, 1, 1][..], &declared, &[1, 1, 1, b'a', 1, b'1', 0, 7, 1, 1, b'b', 0, 0]].concat();
    assert!(snapshot::encode(&world.0).ends_with(&tail));
}
