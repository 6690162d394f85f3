//! The states of a copy, and their stored form. The cluster simulator runs the rest.

use highwater_shards::ids::Offset;

use super::*;
use crate::mirrors::{Audit, CopyNote, CopyState, MirrorChange, MirrorSpec, StoredAudit, TopicCopy};
use crate::topic_config::partition_config;

const FIRST: LeaderEpoch = LeaderEpoch(9);

fn define() -> MirrorChange {
    let (name, topics, cluster_id) = ("m".into(), vec!["*".into()], "c".into());
    MirrorChange::Define(MirrorSpec {
        name,
        topics,
        groups: Vec::new(),
        bytes_per_second: Some(5),
        cluster_id,
        retired: Vec::new(),
    })
}

fn adopt() -> MirrorChange {
    MirrorChange::Adopt(
        HELD.topic,
        TopicCopy {
            mirror: Some("m".into()),
            source_id: TopicId(3),
            first_epoch: FIRST,
            state: CopyState::Copying,
        },
    )
}

fn promote(accepts_loss: bool) -> MirrorChange {
    MirrorChange::Promote { topics: vec![HELD.topic], accepts_loss }
}

fn grow(staged: Option<(NodeId, u32)>) -> MirrorChange {
    let more = CreatePartitions { topic: HELD.topic, first: PartitionIndex(1), replicas: vec![vec![ME]] };
    MirrorChange::Grow { staged, more }
}

fn configure(name: &str, value: &str) -> MirrorChange {
    MirrorChange::Configure(SetTopicConfig { topic: HELD.topic, changes: vec![set(name, value)] })
}

impl World {
    fn mirroring() -> Self {
        let mut world = Self::upgraded(1);
        world.apply(Command::SetFeatureLevel(FeatureLevel::MIRRORS));
        world.hold(&[1], &[("retention.ms", "1000")]);
        assert!(world.takes(define()) && world.takes(adopt()));
        world
    }

    fn takes(&mut self, change: MirrorChange) -> bool {
        self.apply(Command::Mirror(change)).1 == Outcome::Stored(Ok(()))
    }

    fn notes(&mut self, note: CopyNote) -> bool {
        self.takes(MirrorChange::Note(HELD, FIRST, note))
    }

    fn retention_ms(&self) -> Option<i64> {
        partition_config(self.0.topic_by_id(HELD.topic).unwrap(), &self.0, &TopicDefaults::default())
            .log
            .retention_ms
    }
}

#[test]
fn a_failed_copy_keeps_its_records_and_its_mirror_until_its_loss_is_accepted() {
    let mut world = World::mirroring();
    assert!(world.notes(CopyNote::Failed("why".into())));
    assert!(!world.takes(promote(false)) && world.takes(promote(true)));
    assert!(!world.notes(CopyNote::Sealed), "the end comes first");
    assert!(world.notes(CopyNote::End(Offset(4))) && world.notes(CopyNote::End(Offset(5))));
    assert!(!world.takes(MirrorChange::Delete("m".into())) && world.retention_ms().is_none());
    assert!(world.notes(CopyNote::Sealed) && world.takes(MirrorChange::Delete("m".into())));
    assert!(world.takes(adopt()), "a repeat changes nothing");
    assert_eq!(
        (world.retention_ms(), world.0.mirrors.role(HELD).unwrap().end),
        (Some(1000), Some(Offset(4)))
    );
    world.apply(Command::DeleteTopics(vec![HELD.topic]));
    assert_eq!(world.0.mirrors, Default::default());
}

#[test]
fn only_a_topic_that_is_deleted_before_its_promotion_is_copied_anew() {
    for is_promoted in [false, true] {
        let mut world = World::mirroring();
        if is_promoted {
            assert!(
                world.takes(promote(false))
                    && world.notes(CopyNote::End(Offset(4)))
                    && world.notes(CopyNote::Sealed)
            );
        }
        world.apply(Command::DeleteTopics(vec![HELD.topic]));
        assert_eq!(world.0.mirrors.specs[0].retired.len(), usize::from(is_promoted));
    }
}

#[test]
fn a_floor_begins_a_leader_epoch_and_fences_the_notes_of_the_last() {
    let mut world = World::mirroring();
    assert!(world.notes(CopyNote::Floor(Offset(7))) && !world.notes(CopyNote::Floor(Offset(8))));
    assert_eq!((world.epochs().0, world.0.mirrors.partition(HELD).floor), (FIRST.0 + 1, Offset(7)));
}

#[test]
fn a_failed_copy_is_replaced_by_one_that_keeps_its_name_its_gaps_and_its_groups() {
    let (mut world, gap) = (World::mirroring(), Audit { doubt: None, has_gap: true });
    let recopy = || MirrorChange::Recopy {
        topic: HELD.topic,
        source_id: TopicId(4),
        first_epoch: FIRST,
        partitions: 1,
    };
    let name = world.0.topic_by_id(HELD.topic).unwrap().name.clone();
    world.apply(Command::SetFeatureLevel(FeatureLevel::RECOPIES));
    assert!(!world.takes(recopy()), "it has not failed");
    let audit = Audit { doubt: Some(Offset(5)), ..gap }.into();
    assert!(world.notes(CopyNote::Progress { source_epoch: Some(LeaderEpoch(2)), audit }));
    assert!(world.notes(CopyNote::Failed("why".into())) && world.takes(recopy()) && !world.takes(recopy()));
    let (topic, mirrors) = (world.0.topic(&name).unwrap(), &world.0.mirrors);
    assert!(topic.id != HELD.topic && mirrors.has_replaced(topic.id, HELD.topic));
    assert!(
        topic.partitions[0].leader_epoch > FIRST && mirrors.topics[&topic.id].state == CopyState::Copying
    );
    let noted = mirrors.partition(topic.partition_id(HELD.index));
    assert_eq!((noted.source_epoch, noted.audit.read(true)), (None, gap));
}

#[test]
fn an_audit_is_stored_as_no_time_and_a_time_is_a_doubt() {
    for (doubt, has_gap, stored) in [(None, false, -1), (None, true, -2), (Some(Offset(5)), false, -23)] {
        let audit = Audit { doubt, has_gap };
        assert_eq!((audit.into(), StoredAudit(stored).read(true)), (StoredAudit(stored), audit));
    }
    let doubts =
        [(0, true), (77, false), (77, true)].map(|(time, compacts)| StoredAudit(time).read(compacts).doubt);
    assert_eq!(doubts, [None, None, Some(Offset::ZERO)]);
}

#[test]
fn mirrors_keep_their_bytes() {
    // The topic's id is 244, 3.
    let mut world = World::mirroring();
    let (spec, copy) = ([1, b'm', 1, 1, b'*', 0, 1, 5, 1, b'c', 0], [244, 3, 1, 1, b'm', 3, 9, 0]);
    let note = MirrorChange::Note(
        HELD,
        FIRST,
        CopyNote::Progress { source_epoch: Some(LeaderEpoch(2)), audit: StoredAudit(3) },
    );
    let commands = [define(), adopt(), note.clone(), promote(true)].map(Command::Mirror).into();
    let rest = [37, 3, 244, 3, 0, 9, 0, 1, 2, 6, 37, 5, 1, 244, 3, 1];
    assert_eq!(Entry { commands }.encode()[16..], [&[4, 37, 0][..], &spec, &[37, 2], &copy, &rest].concat());
    assert!(world.takes(note) && world.takes(MirrorChange::NextOffsetsRound));
    let stored = snapshot::encode(&world.0);
    assert!(stored.ends_with(&[&[1][..], &spec, &[1], &copy, &[1, 244, 3, 0, 1, 2, 6, 0, 0, 0, 1]].concat()));
    assert_eq!(snapshot::decode(&stored).unwrap(), world.0);
}

#[test]
fn changes_of_a_copy_keep_their_bytes() {
    let topic = HELD.topic;
    let changes: [(_, &[u8]); 4] = [
        (
            MirrorChange::Recopy { topic, source_id: TopicId(4), first_epoch: FIRST, partitions: 2 },
            &[7, 244, 3, 4, 9, 2],
        ),
        (grow(None), &[8, 0, 244, 3, 1, 1, 1, 1]),
        (grow(Some((NodeId(2), 5))), &[8, 1, 2, 5, 244, 3, 1, 1, 1, 1]),
        (configure("x", "5"), &[9, 244, 3, 1, 1, b'x', 0, 1, b'5']),
    ];
    for (change, body) in changes {
        let entry = Entry { commands: vec![Command::Mirror(change)] };
        assert_eq!(entry.encode()[16..], [&[1, 37][..], body].concat());
    }
}

#[test]
fn staged_partitions_are_added_only_to_a_topic_that_is_still_copied() {
    for is_promoted in [false, true] {
        let mut world = World::mirroring();
        assert!(!world.takes(grow(None)), "the level is too low");
        world.apply(Command::SetFeatureLevel(FeatureLevel::COPY_CHANGES));
        world.apply(Command::Stage(Stage { by: ME, topic: HELD.topic, at: 0, replicas: vec![vec![ME]; 2] }));
        if is_promoted {
            assert!(world.takes(promote(false)));
            assert!(world.notes(CopyNote::End(Offset(4))) && world.notes(CopyNote::Sealed));
        }
        assert!(world.0.staged(ME).is_some());
        assert_eq!(world.takes(grow(Some((ME, 2)))), !is_promoted);
        assert_eq!(world.0.partition_count(), if is_promoted { 1 } else { 4 });
        assert!(world.0.staged(ME).is_none(), "the staged sets go either way");
    }
}

#[test]
fn a_repeated_or_refused_setting_of_a_copy_changes_nothing() {
    let mut world = World::mirroring();
    world.apply(Command::SetFeatureLevel(FeatureLevel::COPY_CHANGES));
    for (value, is_change) in [("5", true), ("5", false), ("x", false)] {
        let (delta, _) = world.apply(Command::Mirror(configure("retention.ms", value)));
        assert_eq!(delta.is_empty(), !is_change, "{value}");
    }
}
