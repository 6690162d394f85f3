//! Follows the source's topics, their partitions and their settings, and watches those that are promoted.

use std::sync::Arc;

use futures_util::future::join_all;
use highwater_kafka::messages::cluster::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResult,
};
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::mirrors::{COPIED_SETTINGS, CopyState, MirrorChange, MirrorSpec, TopicCopy};
use highwater_metadata::request::{
    AlterConfig, ConfigChange, ConfigOp, ConfigResource, MirrorRequest, MorePartitions, NewTopic,
};
use highwater_metadata::topic_config::{SEGMENT_BYTES_MIN, normalize, shorten};
use highwater_shards::ids::LeaderEpoch;

use crate::codes::check;
use crate::history::is_same_topic;
use crate::names::is_chosen;
use crate::offsets::{Bound, bounds, indexes};
use crate::source::{Layout, SourceTopic};
use crate::{LOG, Node, Result, World};

/// How far a copy's leader epochs lie above its source's. A consumer hangs if it brings an epoch above the leader's.
const EPOCH_LEAD: u32 = 1 << 20;
const TOPICS_AT_ONCE: usize = 200;
const RESOURCE_TOPIC: i8 = 2;

/// Restricts a job to some topics.
pub type TopicFilter<'a> = &'a dyn Fn(&str) -> bool;

pub fn copy_of<'a>(spec: &MirrorSpec, image: &'a Image, name: &str) -> Option<(&'a Topic, &'a TopicCopy)> {
    let topic = image.topic(name)?;
    Some((
        topic,
        image.mirrors.topics.get(&topic.id).filter(|copy| copy.mirror.as_deref() == Some(&spec.name))?,
    ))
}

/// Returns the local topic if it still follows this one of the source.
pub fn following<'a>(
    spec: &MirrorSpec,
    image: &'a Image,
    name: &str,
    source: &SourceTopic,
) -> Option<&'a Topic> {
    let (topic, copy) = copy_of(spec, image, name)?;
    (copy.state == CopyState::Copying && is_same_topic(copy, source)).then_some(topic)
}

/// Returns the chosen topics whose names other local topics have.
pub fn skipped(spec: &MirrorSpec, layout: &Layout, image: &Image) -> Vec<Arc<str>> {
    let is_taken = |name: &str| image.topic_like(name).is_some() && copy_of(spec, image, name).is_none();
    layout.topics.keys().filter(|name| is_chosen(&spec.topics, name) && is_taken(name)).cloned().collect()
}

/// Creates, grows and configures the copies. One topic's problem holds up no other.
pub async fn align<W: World>(
    node: &Node<W>,
    spec: &MirrorSpec,
    layout: &Layout,
    only: TopicFilter<'_>,
) -> Result<()> {
    let image = node.world.image();
    let is_new = |name: &str| {
        is_chosen(&spec.topics, name)
            && image.topic_like(name).is_none()
            && !spec.retired.iter().any(|it| it == name)
    };
    let all = layout.topics.iter().filter(|(name, source)| {
        only(name) && (is_new(name) || following(spec, &image, name, source).is_some())
    });
    let mut outcome = Ok(());
    for some in Vec::from_iter(all).chunks(TOPICS_AT_ONCE) {
        let resources = some.iter().map(|(name, _)| DescribeConfigsResource {
            resource_type: RESOURCE_TOPIC,
            resource_name: name.to_string(),
            configuration_keys: Some(COPIED_SETTINGS.map(String::from).into()),
        });
        let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
        let answer = node.world.call(&layout.informant, 1..=4, request).await?;
        let each = some.iter().map(async |(name, source)| {
            let described = answer.results.iter().find(|result| result.resource_name == ***name);
            let settings = settings(described, node.settings.batch_bytes_max);
            let aligned = match (settings, following(spec, &image, name, source)) {
                (Ok(settings), Some(topic)) => update(node, topic, source, settings).await,
                (Ok(settings), None) => create(node, spec, name, source, settings).await,
                (Err(why), _) => Err(format!("the source does not tell its settings: {why}")),
            };
            aligned.map_err(|why| format!("topic '{}' cannot follow the source: {why}", shorten(name)))
        });
        outcome = join_all(each).await.into_iter().fold(outcome, Result::and);
    }
    outcome
}

/// Returns the effective values, with the source's defaults. Sizes are fitted to what a node can have.
fn settings(
    described: Option<&DescribeConfigsResult>,
    batch_bytes_max: u32,
) -> Result<Vec<(String, String)>> {
    let described = described.ok_or("its answer lacks the topic")?;
    check(described.error_code)?;
    let is_empty = |value: &Option<String>| matches!(value.as_deref(), Some("" | "none"));
    let keeps_all =
        described.configs.iter().any(|config| config.name == "cleanup.policy" && is_empty(&config.value));
    let value = |name: &str| {
        let text = described.configs.iter().find(|config| config.name == name)?.value.as_deref()?;
        Some(match (name, text.parse::<i64>()) {
            ("cleanup.policy", _) if keeps_all => "delete".into(),
            ("retention.bytes" | "retention.ms", _) if keeps_all => "-1".into(),
            ("max.message.bytes", Ok(bytes)) => bytes.min(batch_bytes_max.into()).to_string(),
            ("segment.bytes", Ok(bytes)) => {
                bytes.clamp(SEGMENT_BYTES_MIN.into(), i32::MAX.into()).to_string()
            }
            ("retention.bytes" | "retention.ms", Ok(..0)) => "-1".into(),
            // Redpanda switches these off with -1.
            ("delete.retention.ms" | "segment.ms", Ok(..0)) => i64::MAX.to_string(),
            ("min.cleanable.dirty.ratio", Ok(..0)) => "0".into(),
            ("compression.type", _) if text == "none" => "producer".into(),
            _ => normalize(text),
        })
    };
    Ok(COPIED_SETTINGS.iter().filter_map(|&name| Some((name.into(), value(name)?))).collect())
}

async fn create<W: World>(
    node: &Node<W>,
    spec: &MirrorSpec,
    name: &str,
    source: &SourceTopic,
    settings: Vec<(String, String)>,
) -> Result<()> {
    let first_epoch = LeaderEpoch(source.highest_epoch.0 + EPOCH_LEAD);
    if i32::try_from(first_epoch.0 + EPOCH_LEAD).is_err() {
        return Err(format!("its leader epoch {} leaves no room for higher ones", source.highest_epoch));
    }
    let (config, partitions) =
        (settings.into_iter().map(|(key, value)| (key, Some(value))).collect(), source.leaders.len() as u32);
    // The controller and an operator's command may both create it.
    let topic = NewTopic {
        name: name.into(),
        partitions: Some(partitions),
        replication_factor: Some(source.replicas),
        config,
        automatic: true,
        ..Default::default()
    };
    let copy = TopicCopy {
        mirror: Some(spec.name.as_str().into()),
        source_id: source.id,
        first_epoch,
        state: CopyState::Copying,
    };
    node.ask(MirrorRequest::Create(topic, copy)).await
}

async fn update<W: World>(
    node: &Node<W>,
    topic: &Topic,
    source: &SourceTopic,
    settings: Vec<(String, String)>,
) -> Result<()> {
    if source.leaders.len() > topic.partitions.len() {
        let more = MorePartitions {
            topic: topic.name.to_string(),
            total: source.leaders.len() as u32,
            assignment: Vec::new(),
        };
        node.ask(MirrorRequest::Grow(more)).await?;
    }
    let changed = settings.into_iter().filter(|(key, value)| topic.config.get(key) != Some(value));
    let changes = Vec::from_iter(changed.map(|(key, value)| ConfigChange { key, op: ConfigOp::Set(value) }));
    if changes.is_empty() {
        return Ok(());
    }
    node.ask(MirrorRequest::Configure(AlterConfig {
        resource: ConfigResource::Topic(topic.name.to_string()),
        changes,
    }))
    .await
}

/// Marks the promoted topics of which the source has more than was copied.
pub async fn find_stranded<W: World>(node: &Node<W>, spec: &MirrorSpec, layout: &Layout) -> Result<()> {
    let (image, mut places, mut ids) = (node.world.image(), Vec::new(), Vec::new());
    for (name, source) in &layout.topics {
        let promoted = copy_of(spec, &image, name).filter(|(_, copy)| copy.state == CopyState::Promoted);
        let Some((topic, copy)) = promoted else { continue };
        for place in indexes(source.leaders.len()).filter_map(|index| layout.place(name, index).ok()) {
            // A forgotten producer may also have made the topic again.
            let copied = image
                .mirrors
                .partition(topic.partition_id(place.index))
                .end
                .filter(|_| is_same_topic(copy, source));
            ids.push((topic.id, copied.unwrap_or_default()));
            places.push(place);
        }
    }
    let (ends, mut last) = (bounds(&node.world, &places, Bound::HighWatermark).await, None);
    for ((place, (topic, copied)), end) in places.iter().zip(ids).zip(&ends) {
        if let Ok(end) = end
            && *end > copied
            && last.replace(topic) != Some(topic)
        {
            let why =
                format!("the source has records of {place} from offset {copied} on, which were not copied");
            node.propose(MirrorChange::Strand(topic, why.clone())).await?;
            tracing::warn!(target: LOG, "mirror {}: {why}; look for a producer that has not moved", spec.name);
        }
    }
    ends.into_iter().try_for_each(|end| end.map(drop))
}
