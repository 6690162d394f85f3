//! Follows the source's topics, their partitions and their settings, and watches those that are promoted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use highwater_kafka::messages::cluster::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResult,
};
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::mirrors::{
    COPIED_SETTINGS, CopyState, EPOCH_LEAD, MirrorChange, MirrorSpec, TopicCopy,
};
use highwater_metadata::request::{
    AlterConfig, ConfigChange, ConfigOp, ConfigResource, MirrorRequest, MorePartitions, NewTopic,
};
use highwater_metadata::topic_config::{SEGMENT_BYTES_MIN, TopicDefaults, normalize, shorten, whole_log};
use highwater_metadata::wildcards::is_chosen;
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionIndex};

use crate::codes::check;
use crate::history::is_same_topic;
use crate::offsets::{Bound, bounds, indexes};
use crate::source::{Layout, NOT_LASTING, SourceTopic};
use crate::{LOG, Node, Peer, Result, World, doubt};

const TOPICS_AT_ONCE: usize = 200;
const RESOURCE_TOPIC: i8 = 2;
const CLEANUP_POLICY: &str = "cleanup.policy";
const COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
const TOMBSTONE_MS: &str = "delete.retention.ms";
/// What [`check_compaction`] looks at.
pub const COMPACTION_SETTINGS: [&str; 3] = [CLEANUP_POLICY, COMPACTION_LAG_MS, TOMBSTONE_MS];
/// Before Kafka 4.0 this bounds timestamps on each side for which no bound of its own is set.
const TIMESTAMP_DIFFERENCE: &str = "message.timestamp.difference.max.ms";

/// An answer to DescribeConfigs, by topic.
type Described = BTreeMap<String, DescribeConfigsResult>;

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

pub fn is_compacted(topic: &Topic, image: &Image) -> bool {
    whole_log(topic, image, &TopicDefaults::default()).compact
}

/// Returns the partitions of a copy that are in doubt, and how far each has been compared.
pub fn doubts<'a>(topic: &'a Topic, image: &'a Image) -> impl Iterator<Item = (PartitionIndex, Offset)> + 'a {
    let is_compacted = is_compacted(topic, image);
    indexes(topic.partitions.len()).filter_map(move |index| {
        Some((index, doubt::stored(image.mirrors.partition(topic.partition_id(index)), is_compacted).doubt?))
    })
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
    let is_new = |name: &str| spec.wants(name) && image.topic_like(name).is_none();
    let all = layout.topics.iter().filter(|(name, source)| {
        only(name) && (is_new(name) || following(spec, &image, name, source).is_some())
    });
    let (keys, mut outcome) = ([&COPIED_SETTINGS[..], &[TIMESTAMP_DIFFERENCE]].concat(), Ok(()));
    for some in Vec::from_iter(all).chunks(TOPICS_AT_ONCE) {
        let described =
            describe(&node.world, &layout.informant, some.iter().map(|(name, _)| &***name), &keys).await?;
        let mut plans = Vec::from_iter(some.iter().map(|&(name, source)| {
            let settings = settings(described.get(&**name), node.settings.batch_bytes_max);
            let plan = match (settings, following(spec, &image, name, source)) {
                (Ok(settings), Some(topic)) => Ok(updates(topic, source, settings)),
                (Ok(settings), None) => creation(spec, name, source, settings).map(|request| vec![request]),
                (Err(why), _) => Err(format!("the source does not tell its settings: {why}")),
            };
            (name, plan)
        }));
        plans.retain(|(_, plan)| !plan.as_ref().is_ok_and(Vec::is_empty));
        // The settings of a topic that was made again could compact or delete the last copy of the old one.
        let lasting = match plans.iter().any(|(_, plan)| plan.is_ok()) {
            true => layout.lasting_topics(&node.world, None).await?,
            false => BTreeSet::new(),
        };
        let each = plans.into_iter().map(async |(name, plan)| {
            let refusal = |why: String| format!("topic '{}' cannot follow the source: {why}", shorten(name));
            let requests = plan.map_err(refusal)?;
            if !lasting.contains(name) {
                return Err(refusal(NOT_LASTING.into()));
            }
            // A compacted copy may be waiting for its settings, so refused partitions must not hold them up.
            let mut outcome = Ok(());
            for request in requests {
                outcome = outcome.and(node.ask(request).await);
            }
            outcome.map_err(refusal)
        });
        outcome = join_all(each).await.into_iter().fold(outcome, Result::and);
    }
    outcome
}

pub async fn describe(
    world: &impl World,
    broker: &Peer,
    names: impl IntoIterator<Item = &str>,
    keys: &[&str],
) -> Result<Described> {
    let resources = names.into_iter().map(|name| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: name.into(),
        configuration_keys: Some(keys.iter().map(|&key| key.into()).collect()),
    });
    let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
    let results = world.call(broker, 1..=4, request).await?.results;
    Ok(results.into_iter().map(|result| (result.resource_name.clone(), result)).collect())
}

/// Fails if the compacted `copy` could remove a record that the source has to keep.
pub fn check_compaction(described: &Described, copy: &Topic, image: &Image) -> Result<()> {
    let (name, log) = (&copy.name, whole_log(copy, image, &TopicDefaults::default()));
    let settings = settings(described.get(&**name), u32::MAX)
        .map_err(|why| format!("the source does not tell the settings of '{name}': {why}"))?;
    let keeps_more = |(key, value): &&(String, String)| match &**key {
        CLEANUP_POLICY => !value.contains("compact"),
        COMPACTION_LAG_MS => value.parse().is_ok_and(|ms: i64| ms > log.compaction_lag_ms),
        TOMBSTONE_MS => value.parse().is_ok_and(|ms: i64| ms > log.tombstone_ms),
        _ => false,
    };
    settings.iter().find(keeps_more).map_or(Ok(()), |(key, value)| {
        Err(format!(
            "the source now has {key}={} for '{name}', and the copy waits for that setting",
            shorten(value)
        ))
    })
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
        described.configs.iter().any(|config| config.name == CLEANUP_POLICY && is_empty(&config.value));
    let told = |name: &str| described.configs.iter().find(|config| config.name == name)?.value.as_deref();
    let value = |name: &str| {
        let is_open = matches!(name, "message.timestamp.after.max.ms" | "message.timestamp.before.max.ms")
            && told(name).is_none_or(|text| text.parse() == Ok(i64::MAX));
        let text = told(TIMESTAMP_DIFFERENCE).filter(|_| is_open).or(told(name))?;
        Some(match (name, text.parse::<i64>()) {
            (CLEANUP_POLICY, _) if keeps_all => "delete".into(),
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

/// Returns the leader epoch with which a copy of this topic begins.
pub fn first_epoch(source: &SourceTopic) -> Result<LeaderEpoch> {
    let first_epoch = LeaderEpoch(source.highest_epoch.0 + EPOCH_LEAD);
    if i32::try_from(first_epoch.0 + EPOCH_LEAD).is_err() {
        return Err(format!("its leader epoch {} leaves no room for higher ones", source.highest_epoch));
    }
    Ok(first_epoch)
}

fn creation(
    spec: &MirrorSpec,
    name: &str,
    source: &SourceTopic,
    settings: Vec<(String, String)>,
) -> Result<MirrorRequest> {
    let first_epoch = first_epoch(source)?;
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
    Ok(MirrorRequest::Create(topic, copy))
}

fn updates(topic: &Topic, source: &SourceTopic, settings: Vec<(String, String)>) -> Vec<MirrorRequest> {
    let mut requests = Vec::new();
    if source.leaders.len() > topic.partitions.len() {
        let more = MorePartitions {
            topic: topic.name.to_string(),
            total: source.leaders.len() as u32,
            assignment: Vec::new(),
        };
        requests.push(MirrorRequest::Grow(more));
    }
    let changed = settings.into_iter().filter(|(key, value)| topic.config.get(key) != Some(value));
    let changes = Vec::from_iter(changed.map(|(key, value)| ConfigChange { key, op: ConfigOp::Set(value) }));
    if !changes.is_empty() {
        let resource = ConfigResource::Topic(topic.name.to_string());
        requests.push(MirrorRequest::Configure(AlterConfig { resource, changes }));
    }
    requests
}

/// Marks the promoted topics of which the source has more than was copied.
pub async fn find_stranded<W: World>(node: &Node<W>, spec: &MirrorSpec, layout: &Layout) -> Result<()> {
    let (image, mut places, mut ids) = (node.world.image(), Vec::new(), Vec::new());
    for (name, source) in &layout.topics {
        let promoted = copy_of(spec, &image, name).filter(|(_, copy)| copy.state == CopyState::Promoted);
        // A topic with such leader epochs is a copy of this one: the operator fails back.
        let Some((topic, copy)) = promoted.filter(|(_, copy)| source.highest_epoch < copy.first_epoch) else {
            continue;
        };
        for place in indexes(source.leaders.len()).filter_map(|index| layout.place(name, index).ok()) {
            // A forgotten producer may also have made the topic again.
            let copied = image.mirrors.partition(topic.partition_id(place.index)).end.unwrap_or_default();
            ids.push((topic.id, is_same_topic(copy, source).then_some(copied)));
            places.push(place);
        }
    }
    let ends = bounds(&node.world, &places, Bound::HighWatermark).await;
    let mut longer = Vec::new();
    for ((place, (topic, copied)), end) in places.iter().zip(ids).zip(&ends) {
        if end.as_ref().is_ok_and(|end| *end > copied.unwrap_or_default()) {
            longer.push((topic, place, copied));
        }
    }
    longer.dedup_by_key(|(topic, ..)| *topic);
    if !longer.is_empty() {
        // The topic may have been made again, copied and promoted since the layout.
        let lasting = layout.lasting_topics(&node.world, None).await?;
        longer.retain(|(_, place, _)| lasting.contains(&place.topic));
    }
    for (topic, place, copied) in longer {
        let why = match copied {
            Some(end) => {
                format!("the source has records of {place} from offset {end} on, which were not copied")
            }
            None => {
                format!("the topic was made again at the source, and no record of the new {place} was copied")
            }
        };
        node.propose(MirrorChange::Strand(topic, why.clone())).await?;
        tracing::warn!(target: LOG, "mirror {}: {why}; look for a producer that has not moved", spec.name);
    }
    ends.into_iter().try_for_each(|end| end.map(drop))
}

#[cfg(test)]
mod tests {
    use highwater_kafka::messages::cluster::DescribeConfigsResourceResult;

    use super::*;

    #[test]
    fn the_old_bound_of_timestamps_applies_where_no_new_one_is_set() {
        let (after, before, none) = (COPIED_SETTINGS[5], COPIED_SETTINGS[6], &*i64::MAX.to_string());
        let bounds = |told: &[(&str, &str)]| {
            let configs = told.iter().map(|&(name, value)| DescribeConfigsResourceResult {
                name: name.into(),
                value: Some(value.into()),
                ..Default::default()
            });
            let described = DescribeConfigsResult { configs: configs.collect(), ..Default::default() };
            Vec::from_iter(settings(Some(&described), 1).unwrap().into_iter().map(|(_, value)| value))
        };
        assert_eq!(bounds(&[(TIMESTAMP_DIFFERENCE, none)]), [none, none], "Kafka 2.8");
        assert_eq!(
            bounds(&[(TIMESTAMP_DIFFERENCE, "7"), (after, "5"), (before, none)]),
            ["5", "7"],
            "Kafka 3.9"
        );
        assert_eq!(bounds(&[(after, "5"), (before, none)]), ["5", none], "Kafka 4");
    }
}
