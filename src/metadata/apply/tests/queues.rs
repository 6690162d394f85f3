//! Share groups, and the ledgers that follow their topics.

use highwater_shards::ids::{NodeId, PartitionIndex, Revision, TopicId};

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

#[test]
fn a_ledger_follows_its_topic_and_is_never_the_same_twice() {
    let image = &mut Image::default();
    for node in [1, 2].map(NodeId) {
        let (incarnation, feature_level) = (Incarnation(1), FeatureLevel::HIGHEST);
        apply(
            image,
            Command::RegisterNode(RegisterNode { node, incarnation, feature_level, ..Default::default() }),
        );
        apply(image, Command::UnfenceNode { node, epoch: image.nodes[&node].epoch });
    }
    let replicas = vec![vec![NodeId(1)]];
    apply(
        image,
        Command::CreateTopics(vec![CreateTopic {
            id: JOBS,
            name: "jobs".into(),
            replicas,
            ..Default::default()
        }]),
    );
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
