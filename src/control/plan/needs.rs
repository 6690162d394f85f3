//! Keeps requests from giving a node a topic that it cannot serve. This module runs on the control core and is pure.

use highwater_metadata::image::Topic;
use highwater_metadata::topic_config::{change as changed, inherited};

use super::*;

/// Returns a topic that does not exist yet, to ask what it needs.
pub(super) fn draft(name: &str, config: BTreeMap<String, String>) -> Topic {
    Topic { id: TopicId::default(), name: name.into(), partitions: Default::default(), config: config.into() }
}

/// Refuses an assignment that names a node which cannot serve the topic.
pub(super) fn check_assignment(topic: &Topic, sets: &[Vec<NodeId>], image: &Image) -> Result<(), Refusal> {
    let nodes = BTreeSet::from_iter(sets.iter().flatten().copied());
    match nodes.into_iter().find_map(|node| Some((node, image.why_cannot_serve(node, topic)?))) {
        Some((node, why)) => {
            let words = format!("node {node} cannot hold replicas of topic '{}': it {why}", topic.name);
            Err(Refusal::new(Why::InvalidAssignment, words))
        }
        None => Ok(()),
    }
}

/// Refuses settings under which a node could no longer serve its replicas of the topic.
pub(super) fn check_changes(
    topic: &Topic,
    changes: &[ConfigChange],
    context: &PlanContext<'_>,
) -> Result<(), Refusal> {
    let image = context.image;
    // Applying refuses an invalid change.
    let Ok(config) = changed(&topic.config, changes, |name| inherited(name, image, context.defaults)) else {
        return Ok(());
    };
    let new = Topic { config: config.into(), ..topic.clone() };
    let holds = |node: &NodeId| topic.partitions.iter().any(|state| state.replicas.contains(node));
    let unable = image.nodes.keys().filter_map(|&node| Some((node, image.why_cannot_serve(node, &new)?)));
    match unable.filter(|(node, _)| image.can_serve(*node, topic)).find(|(node, _)| holds(node)) {
        Some((node, why)) => {
            let words = format!(
                "node {node} holds replicas of topic '{}', and {why}: mend that, or move them to other nodes first",
                topic.name
            );
            Err(Refusal::new(Why::InvalidConfig, words))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use highwater_metadata::command::{Entry, RegisterNode};
    use highwater_metadata::declarations::{Declaration, PARTITIONS};
    use highwater_metadata::image::{DiskId, Incarnation};
    use highwater_metadata::request::MorePartitions;
    use highwater_metadata::topic_config::{REMOTE, SERVICE};
    use highwater_shards::ids::Revision;
    use rand_xoshiro::rand_core::SeedableRng as _;

    use super::*;
    use crate::refill::ReplicaRefill;

    type Change = fn(&mut Declaration);

    /// Settings of a topic, each with a change after which a node cannot serve it.
    const LACKS: [(&str, &str, Change); 8] = [
        (REMOTE, "true", |own| own.bucket = None),
        (REMOTE, "true", |own| own.bucket = Some("s3://other".into())),
        (SERVICE, "log", |own| own.services.clear()),
        ("compression.type", "zstd", |own| own.compresses = false),
        ("compression.type", "uncompressed", |own| own.compresses = false),
        ("cleanup.policy", "compact", |own| own.compresses = false),
        ("message.timestamp.before.max.ms", "1000", |own| own.compresses = false),
        ("retention.ms", "1000", |own| own.batch_bytes_limit -= 1),
    ];

    fn apply(image: &mut Image, command: Command) {
        image.apply(Revision(image.revision.0 + 1), &Entry { commands: vec![command] });
    }

    fn start(image: &mut Image, id: u32, change: Change) {
        let (node, incarnation, feature_level) =
            (NodeId(id), Incarnation(image.revision.0), FeatureLevel::HIGHEST);
        let mut declaration = Declaration::of(&TopicDefaults::default());
        (declaration.bucket, declaration.services) = (Some("s3://records".into()), ["t".into()].into());
        change(&mut declaration);
        apply(
            image,
            Command::RegisterNode(RegisterNode {
                node,
                incarnation,
                disk: DiskId(id.into()),
                feature_level,
                ..Default::default()
            }),
        );
        let epoch = image.nodes[&node].epoch;
        apply(image, Command::Declare { node, epoch, declaration });
        apply(image, Command::UnfenceNode { node, epoch });
    }

    /// Returns four nodes, of which the last has the `lack`.
    fn cluster(lack: Change) -> Image {
        let mut image = Image::default();
        (1..=3).for_each(|id| start(&mut image, id, |_| {}));
        start(&mut image, 4, lack);
        image
    }

    /// Plans a request of one item on a node without a bucket, and applies it.
    fn carry_out(image: &mut Image, request: &Request) -> Result<(), String> {
        let (defaults, placement) = (&TopicDefaults::default(), &Placement::default());
        let entropy = &mut Xoshiro256PlusPlus::seed_from_u64(image.revision.0);
        let plan = RequestPlan::new(
            request,
            &mut PlanContext { image, defaults, placement, entropy, node: NodeId(4) },
        );
        if let Some(Err(refusal)) = &plan.slots[0] {
            return Err(refusal.to_string());
        }
        plan.steps.into_iter().for_each(|step| apply(image, step.command));
        Ok(())
    }

    fn create(replicas: u16, name: &str, value: &str, assignment: &[u32]) -> Request {
        let nodes = Vec::from_iter(assignment.iter().copied().map(NodeId));
        let topic = NewTopic {
            name: "t".into(),
            replication_factor: Some(replicas),
            config: vec![(name.into(), Some(value.into()))],
            assignment: Vec::from_iter((!nodes.is_empty()).then_some((PartitionIndex(0), nodes))),
            ..NewTopic::default()
        };
        Request::CreateTopics { topics: vec![topic], validate_only: false, timeout: REQUEST_TIMEOUT }
    }

    fn holders(image: &Image) -> Vec<u32> {
        image.loads().map(|(node, _)| node.0).collect()
    }

    #[test]
    fn new_partitions_and_refills_go_only_to_nodes_that_can_serve_them() {
        for (name, value, lack) in LACKS {
            let mut image = cluster(lack);
            let refusal = carry_out(&mut image, &create(1, name, value, &[4])).unwrap_err();
            assert!(refusal.contains("node 4 cannot hold"), "{refusal}");
            carry_out(&mut image, &create(2, name, value, &[])).unwrap();
            assert_eq!(holders(&image), [1, 2, 3], "{name}");
            if name != SERVICE {
                let topics = vec![MorePartitions { topic: "t".into(), total: 12, assignment: Vec::new() }];
                let grow =
                    Request::CreatePartitions { topics, validate_only: false, timeout: REQUEST_TIMEOUT };
                carry_out(&mut image, &grow).unwrap();
                assert_eq!((image.partition_count(), holders(&image)), (12, vec![1, 2, 3]), "{name}");
            }
            let (epoch, mut refill) = (image.nodes[&NodeId(3)].epoch, ReplicaRefill::default());
            apply(&mut image, Command::FenceNode { node: NodeId(3), epoch });
            refill.update_nodes([1, 2, 4].map(NodeId).into_iter(), &image);
            let command = refill.next(&image, &Placement::default(), STEP_BYTES_MAX).unwrap();
            apply(&mut image, command);
            for state in &image.topic("t").unwrap().partitions {
                assert!([1, 2].iter().all(|id| state.replicas.contains(&NodeId(*id))), "{name}: {state:?}");
            }
        }
    }

    #[test]
    fn too_few_able_nodes_refuse_a_topic_but_let_a_new_service_begin() {
        let refusal =
            carry_out(&mut cluster(|own| own.bucket = None), &create(4, REMOTE, "true", &[])).unwrap_err();
        assert!(refusal.contains("only 3 can serve it: node 4 has no bucket"), "{refusal}");
        let mut image = cluster(|own| own.services.clear());
        carry_out(&mut image, &create(4, SERVICE, "log", &[])).unwrap();
        let topic = image.topic("t").unwrap();
        for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
            let next = image.succession(topic.partition_id(index)).and_then(|succession| succession.to);
            assert_ne!(next.or(state.leader), Some(NodeId(4)));
        }
    }

    #[test]
    fn a_codec_or_a_service_that_no_node_has_holds_no_topic_back() {
        for (name, value) in [("compression.type", "zstd"), (SERVICE, "log")] {
            let mut image = Image::default();
            (1..=2).for_each(|id| {
                start(&mut image, id, |own| (own.compresses, own.services) = Default::default())
            });
            carry_out(&mut image, &create(2, name, value, &[])).unwrap();
        }
    }

    #[test]
    fn a_topic_is_tiered_only_if_the_nodes_of_its_replicas_have_the_bucket() {
        for (assignment, is_refused) in [([1, 2], false), ([1, 4], true)] {
            let mut image = cluster(|own| own.bucket = None);
            carry_out(&mut image, &create(2, "retention.ms", "-1", &assignment)).unwrap();
            let changes = vec![ConfigChange { key: REMOTE.into(), op: ConfigOp::Set("true".into()) }];
            let resources = vec![AlterConfig { resource: ConfigResource::Topic("t".into()), changes }];
            let altered = carry_out(&mut image, &Request::AlterConfigs { resources, validate_only: false });
            assert_eq!(altered.is_err_and(|why| why.contains("node 4 holds replicas")), is_refused);
            assert_eq!(image.can_serve(NodeId(4), image.topic("t").unwrap()), is_refused);
        }
    }

    #[test]
    fn a_new_topic_has_the_agreed_partitions_whatever_the_file_of_the_node_that_is_asked_says() {
        let mut image = Image::default();
        start(&mut image, 1, |own| _ = own.settings.insert(PARTITIONS.into(), "9".into()));
        carry_out(&mut image, &create(1, "retention.ms", "-1", &[])).unwrap();
        assert_eq!(image.partition_count(), 9);
    }
}
