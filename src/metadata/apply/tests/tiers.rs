//! The settings of tiered topics, and the stored form of their histories. `highwater-tier` simulates the rest.

use highwater_shards::ids::Offset;

use super::*;
use crate::tiers::{Change, Extent, Garbage, Intent, Part, Span};
use crate::topic_config::{REMOTE, partition_config};

fn tiered(more: &[(&str, &str)]) -> World {
    let mut world = World(Image::default());
    world.apply(upgraded(ME, 1));
    world.apply(Command::UnfenceNode { node: ME, epoch: world.0.nodes[&ME].epoch });
    world.apply(Command::SetFeatureLevel(FeatureLevel::TIERS));
    world.hold(&[1], &[&[(REMOTE, "true")], more].concat());
    world
}

fn alter(world: &mut World, changes: &[(&str, &str)]) -> String {
    let changes = changes.iter().map(|(name, value)| set(name, value)).collect();
    match world.apply(Command::SetTopicConfig(vec![SetTopicConfig { topic: HELD.topic, changes }])).1 {
        Outcome::TopicConfigSet(results) => {
            results[0].as_ref().err().map(Refusal::to_string).unwrap_or_default()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn no_setting_loses_a_history_by_accident() {
    let world = &mut tiered(&[("retention.ms", "1000")]);
    assert!(
        alter(world, &[("cleanup.policy", "compact,delete")]).contains("compacted topic cannot be tiered")
    );
    assert!(alter(world, &[("local.retention.ms", "1001")]).contains("must not exceed retention.ms"));
    assert!(alter(world, &[(REMOTE, "false")]).contains("remote.log.copy.disable=true to keep them"));
    let folder = world.0.tiers.shelves[&HELD.topic].folder;
    assert_eq!(alter(world, &[(REMOTE, "false"), ("remote.log.delete.on.disable", "true")]), "");
    assert!(world.0.tiered(HELD).is_none() && world.0.tiers.garbage.contains_key(&Garbage::Folder(folder)));
    assert_eq!(alter(world, &[(REMOTE, "true")]), "");
    assert_ne!(world.0.tiers.shelves[&HELD.topic].folder, folder);
}

#[test]
fn local_retention_holds_only_while_records_are_copied() {
    let world = &mut tiered(&[("local.retention.bytes", "8000000")]);
    world.apply(Command::SetClusterConfig(vec![set("cleanup.policy", "compact")]));
    let log =
        |image: &Image| partition_config(image.topic("held").unwrap(), image, &TopicDefaults::default()).log;
    let local = log(&world.0);
    assert_eq!(
        (local.retention_bytes, local.segment_bytes, local.compact),
        (Some(8_000_000), 2_000_000, false)
    );
    alter(world, &[("remote.log.copy.disable", "true")]);
    assert_eq!(
        (log(&world.0).retention_bytes, world.0.tiered(HELD).unwrap().kept_from()),
        (None, Offset(u64::MAX))
    );
}

#[test]
fn histories_keep_their_bytes_and_survive_a_snapshot() {
    let world = &mut tiered(&[]);
    let intent =
        Intent { node: ME, nonce: 9, topic: HELD.topic, folder: world.0.tiers.shelves[&HELD.topic].folder };
    let extent = Extent { object: 0, at: 70, len: 30, crc: 5 };
    let span = Span { end: Offset(4), extent, bytes: 70, newest_ms: 1, aged_ms: 2, ..Span::default() };
    let commit =
        Command::Tier(Change::Commit(0, vec![Part { index: HELD.index, epoch: LeaderEpoch(0), span }]));
    assert_eq!(
        postcard::to_stdvec(&commit).unwrap(),
        [29, 1, 0, 1, 0, 0, 0, 4, 0, 0, 70, 30, 5, 0, 70, 2, 4, 0, 0]
    );
    for command in [Command::Tier(Change::Begin(intent)), Command::Tier(Change::Begin(intent)), commit] {
        world.apply(command);
    }
    let shelves = [1, 244, 3, 244, 3, 4, 1, 0, 0, 1, 0, 4, 0, 0, 70, 30, 5, 1, 70, 2, 4, 0, 0, 0, 0];
    let rest = [0, 1, 1, 1, 9, 244, 3, 244, 3, 4, 0, 2];
    assert_eq!(postcard::to_stdvec(&world.0.tiers).unwrap(), [&shelves[..], &rest].concat());
    assert_eq!(snapshot::decode(&snapshot::encode(&world.0)).unwrap(), world.0);
}
