//! Share groups, and the ledgers that follow their topics.

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, Revision, TopicId};
use highwater_shards::repair::Handover;

use crate::apply::Outcome;
use crate::command::*;
use crate::image::{FeatureLevel, Image, Incarnation};
use crate::snapshot;

const JOBS: TopicId = TopicId(1);

fn apply(image: &mut Image, command: Command) -> Outcome {
    image.apply(Revision(image.revision.0 + 1), &Entry { commands: vec![command] }).1.remove(0)
}

fn edit(image: &mut Image, group: &str, edit: Edit) -> bool {
    apply(image, Command::Queue(QueueChange { group: group.into(), edit })) == Outcome::Stored(Ok(()))
}

fn create(image: &mut Image, id: TopicId, replicas: &[u32]) {
    let replicas = vec![replicas.iter().copied().map(NodeId).collect()];
    apply(
        image,
        Command::CreateTopics(vec![CreateTopic { id, name: "jobs".into(), replicas, ..Default::default() }]),
    );
}

fn with_jobs_on(replicas: &[u32]) -> Image {
    let mut all = Image::default();
    let image = &mut all;
    for node in [1, 2].map(NodeId) {
        let (incarnation, feature_level) = (Incarnation(1), FeatureLevel::HIGHEST);
        apply(
            image,
            Command::RegisterNode(RegisterNode { node, incarnation, feature_level, ..Default::default() }),
        );
        apply(image, Command::UnfenceNode { node, epoch: image.nodes[&node].epoch });
    }
    create(image, JOBS, replicas);
    all
}

fn first_of(topic: TopicId) -> PartitionId {
    PartitionId { topic, index: PartitionIndex(0) }
}

fn handover(image: &Image, id: PartitionId, to: NodeId) -> Vec<Handover> {
    let state = image.partition(id).unwrap();
    vec![Handover::new(id, (state.leader_epoch, state.partition_epoch), (to, image.nodes[&to].epoch))]
}

/// Lets all leaders drain, and returns those of the topic and its ledger.
fn leaders(image: &mut Image) -> [u32; 2] {
    let both = [JOBS, image.ledger_of(JOBS).unwrap().id].map(first_of);
    for id in both {
        if let Some(to) = image.succession(id).and_then(|planned| planned.to) {
            apply(image, Command::PassLead(handover(image, id, to)));
        }
    }
    assert!(both.iter().all(|id| image.succession(*id).is_none() && !image.awaits_preferred_leader(*id)));
    both.map(|id| image.partition(id).unwrap().leader.unwrap().0)
}

#[test]
fn the_leader_of_a_ledger_follows_that_of_its_topic() {
    let image = &mut with_jobs_on(&[1, 2]);
    apply(image, Command::SetFeatureLevel(FeatureLevel::QUEUE_TOPICS));
    let elect = |topic| {
        let topics = vec![(topic, vec![PartitionIndex(0)])];
        Command::ElectLeaders(ElectLeaders { kind: ElectionKind::Preferred, topics })
    };
    let place = |topic, replicas: [u32; 2]| {
        let replicas = Some(replicas.map(NodeId).into());
        let partitions = vec![NewReplicas { index: PartitionIndex(0), replicas }];
        Command::Reassign(vec![ReassignTopic { topic, partitions }])
    };
    apply(image, Command::HandOver(handover(image, first_of(JOBS), NodeId(2))));
    assert!(edit(image, "g", Edit::Open(Some(JOBS))));
    assert_eq!(leaders(image), [2, 2], "a new ledger");
    let ledger = image.ledger_of(JOBS).unwrap().id;
    for (command, expected) in [
        (elect(ledger), [2, 2]),
        (elect(JOBS), [1, 1]),
        (place(JOBS, [2, 1]), [1, 1]),
        (elect(JOBS), [2, 2]),
        (place(ledger, [1, 2]), [2, 2]),
        (elect(ledger), [2, 1]),
        (place(JOBS, [2, 1]), [2, 2]),
    ] {
        apply(image, command.clone());
        assert_eq!(leaders(image), expected, "{command:?}");
    }
    apply(image, Command::HandOver(handover(image, first_of(ledger), NodeId(1))));
    assert_eq!(leaders(image), [2, 1], "a leader that gives up is not elected again at once");
    apply(image, elect(ledger));
    assert_eq!(leaders(image), [2, 2]);
}

#[test]
fn a_group_consumes_a_topic_whole_that_replaces_one_of_its_own() {
    let (image, new) = (&mut with_jobs_on(&[1]), TopicId(1 << 64));
    apply(image, Command::SetFeatureLevel(FeatureLevel::QUEUE_TOPICS));
    assert!(edit(image, "old", Edit::Open(Some(JOBS))));
    apply(image, Command::DeleteTopics(vec![JOBS]));
    *image = snapshot::decode(&snapshot::encode(image)).unwrap();
    create(image, new, &[1]);
    let mut start = |group: &str| {
        assert!(edit(image, group, Edit::Forget(new)) && edit(image, group, Edit::Open(Some(new))));
        image.share_groups[group][&new].origin(0).offset
    };
    assert_eq!([start("old"), start("other"), start("old")], [Some(0), None, None]);
    assert!(image.deleted_queue_topics.is_empty());
}

#[test]
fn a_ledger_follows_its_topic_and_is_never_the_same_twice() {
    let image = &mut with_jobs_on(&[1]);
    assert!(!edit(image, "a", Edit::Open(Some(JOBS))), "the feature level is too low");
    apply(image, Command::SetFeatureLevel(FeatureLevel::QUEUES));
    assert!(edit(image, "a", Edit::Open(Some(JOBS))) && edit(image, "b", Edit::Seek(JOBS, vec![(0, 7)])));
    let first = image.ledger_of(JOBS).unwrap().id;

    let more = CreatePartitions { topic: JOBS, first: PartitionIndex(1), replicas: vec![vec![NodeId(2)]] };
    apply(image, Command::CreatePartitions(vec![more]));
    let partitions = vec![NewReplicas { index: PartitionIndex(0), replicas: Some(vec![NodeId(2)]) }];
    apply(image, Command::Reassign(vec![ReassignTopic { topic: JOBS, partitions }]));
    let set =
        |key: &str, value: &str| vec![ConfigChange { key: key.into(), op: ConfigOp::Set(value.into()) }];
    apply(
        image,
        Command::SetTopicConfig(vec![SetTopicConfig {
            topic: JOBS,
            changes: set("min.insync.replicas", "2"),
        }]),
    );
    let (topic, ledger) = (image.topic("jobs").unwrap(), image.ledger_of(JOBS).unwrap());
    assert_eq!((&ledger.partitions, &*ledger.config["min.insync.replicas"]), (&topic.partitions, "2"));
    let origins =
        ["a", "b"].map(|group| [0, 1].map(|index| image.share_groups[group][&JOBS].origin(index).offset));
    assert_eq!(origins, [[None, Some(0)], [Some(7), Some(0)]]);
    assert!(edit(image, "c", Edit::Configure(set("share.delivery.count.limit", "3"))));
    assert_eq!(snapshot::decode(&snapshot::encode(image)).unwrap(), *image);

    assert!(edit(image, "a", Edit::Forget(JOBS)) && image.ledger_of(JOBS).is_some());
    assert!(edit(image, "b", Edit::Forget(JOBS)) && image.ledger_of(JOBS).is_none());
    assert!(edit(image, "a", Edit::Open(Some(JOBS))));
    assert_ne!(image.ledger_of(JOBS).unwrap().id, first);
    apply(image, Command::DeleteTopics(vec![JOBS]));
    assert_eq!((image.topic_count(), image.share_groups["a"].len()), (0, 0));
}
