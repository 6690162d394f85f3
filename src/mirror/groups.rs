//! Copies the offsets of the source's groups. The local coordinators decide which of them they take.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use highwater_kafka::errors::ErrorCode;
use highwater_kafka::messages::groups::{
    ListGroupsRequest, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetFetchRequest, OffsetFetchRequestGroup,
};
use highwater_metadata::mirrors::MirrorSpec;
use highwater_metadata::request::Request;
use highwater_metadata::slots::{OFFSETS_TOPIC, new_internal_topic};
use highwater_metadata::topic_config::shorten;
use highwater_shards::ids::Offset;

use crate::codes::check;
use crate::names::{is_chosen, matches};
use crate::offsets::{Bound, Place, bounds, indexes};
use crate::source::Layout;
use crate::topics::{TopicFilter, following};
use crate::{Node, Peer, Result, World};

const FETCHED_AT_ONCE: usize = 64;
const COMMITTED_AT_ONCE: usize = 8;
/// A coordinator refuses a commit that is larger than a batch.
const COMMIT_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, PartialEq)]
pub enum Care {
    /// The next round makes up for what this one misses.
    Routine,
    /// Every offset has to be copied, and none may wait for a transaction.
    Complete,
}

struct SourceOffset {
    topic: String,
    index: i32,
    offset: i64,
    metadata: Option<String>,
    error_code: i16,
}

#[derive(Default)]
pub struct CopiedGroups {
    /// How many have offsets in the copies.
    pub count: usize,
    /// Those that have kept other offsets. Only a complete round looks.
    pub differing: Vec<String>,
}

/// One pass over the groups of a source.
struct Round<'a, W> {
    world: &'a W,
    care: Care,
    /// Marks the offsets as copied, and in which round.
    epoch: i32,
    /// The high watermarks of the copies, to which offsets are lowered.
    ends: BTreeMap<(&'a str, i32), Offset>,
    differing: RefCell<Vec<String>>,
}

/// One group's problem holds up no other.
pub async fn copy<W: World>(
    node: &Node<W>,
    spec: &MirrorSpec,
    layout: &Layout,
    only: TopicFilter<'_>,
    care: Care,
) -> Result<CopiedGroups> {
    // The round is known before anything else is read, so that a later round has no older facts.
    let (world, image) = (&node.world, node.world.image());
    let topics = layout
        .topics
        .iter()
        .filter(|(name, _)| only(name))
        .filter_map(|(name, source)| following(spec, &image, name, source));
    let places =
        topics.flat_map(|topic| indexes(topic.partitions.len()).map(|index| Place::local(topic, index)));
    let places =
        places.filter(|place| place.is_ok() || care == Care::Complete).collect::<Result<Vec<_>>>()?;
    if places.is_empty() || spec.groups.is_empty() {
        return Ok(CopiedGroups::default());
    }
    let mut round = Round {
        world,
        care,
        epoch: image.mirrors.offsets_epoch(),
        ends: BTreeMap::new(),
        differing: RefCell::default(),
    };
    for (place, end) in places.iter().zip(bounds(world, &places, Bound::HighWatermark).await) {
        if end.is_ok() || care == Care::Complete {
            round.ends.insert((&place.topic, place.index.0.cast_signed()), end?);
        }
    }
    let lists = join_all(layout.brokers.iter().map(|broker| list(world, broker, &spec.groups))).await;
    let mut outcomes = Vec::new();
    for (broker, groups) in layout.brokers.iter().zip(&lists) {
        outcomes.push(async { round.copy_from(broker, groups.as_ref()?).await }.await);
    }
    let count = outcomes.into_iter().sum::<Result<usize>>()?;
    // A source leaves the groups out of its lists that the user may not describe.
    let is_idle = |pattern: &&String| !lists.iter().flatten().flatten().any(|group| matches(pattern, group));
    for pattern in spec.groups.iter().filter(is_idle) {
        let answers = round.fetch(&layout.informant, std::slice::from_ref(pattern)).await?;
        if answers[0].0 == ErrorCode::GroupAuthorizationFailed.wire() {
            return Err(format!(
                "the source hides the groups {pattern:?}: give its user the right Describe on them, or change --groups"
            ));
        }
    }
    Ok(CopiedGroups { count, differing: round.differing.take() })
}

async fn list(world: &impl World, broker: &Peer, patterns: &[String]) -> Result<Vec<String>> {
    let answer = world.call(broker, 0..=4, ListGroupsRequest::default()).await?;
    check(answer.error_code).map_err(|why| format!("the source does not list its groups: {why}"))?;
    let names =
        answer.groups.into_iter().filter(|group| group.protocol_type != "share").map(|group| group.group_id);
    Ok(names.filter(|name| is_chosen(patterns, name) && i16::try_from(name.len()).is_ok()).collect())
}

impl<W: World> Round<'_, W> {
    async fn copy_from(&self, broker: &Peer, mut groups: &[String]) -> Result<usize> {
        let mut outcomes = Vec::new();
        while !groups.is_empty() {
            let answers = self.fetch(broker, &groups[..groups.len().min(FETCHED_AT_ONCE)]).await?;
            for some in Vec::from_iter(groups.iter().zip(&answers)).chunks(COMMITTED_AT_ONCE) {
                let each = some.iter().map(async |(group, (code, offsets))| {
                    let copied = self.copy_group(group, *code, offsets).await;
                    copied.map(usize::from).map_err(|why| {
                        format!("the offsets of group {:?} are not copied: {why}", shorten(group))
                    })
                });
                outcomes.extend(join_all(each).await);
            }
            groups = &groups[answers.len()..];
        }
        outcomes.into_iter().sum()
    }

    /// Returns the error code and the offsets of each group, or from a source before Kafka 3.0 those of the first.
    async fn fetch(&self, broker: &Peer, groups: &[String]) -> Result<Vec<(i16, Vec<SourceOffset>)>> {
        // The two forms of the answer have types of their own.
        macro_rules! offsets {
            ($of:expr) => {{
                let all =
                    $of.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |one| (topic, one)));
                let all = all.map(|(topic, one)| SourceOffset {
                    topic: topic.name.clone(),
                    index: one.partition_index,
                    offset: one.committed_offset,
                    metadata: one.metadata.clone(),
                    error_code: one.error_code,
                });
                ($of.error_code, all.collect())
            }};
        }
        let whole = |group: &String| OffsetFetchRequestGroup {
            group_id: group.clone(),
            topics: None,
            ..Default::default()
        };
        let request = OffsetFetchRequest {
            group_id: groups[0].clone(),
            topics: None,
            groups: groups.iter().map(whole).collect(),
            // Within a round, the offset from before a transaction must not replace that from after it.
            require_stable: true,
        };
        let answer = self.world.call(broker, 2..=8, request).await?;
        if answer.groups.is_empty() {
            return Ok(vec![offsets!(answer)]);
        }
        let of = |name: &String| {
            answer.groups.iter().find(|group| group.group_id == *name).map(|group| offsets!(group))
        };
        groups
            .iter()
            .map(|name| of(name).ok_or_else(|| "the source leaves a group out of its answer".into()))
            .collect()
    }

    /// Returns whether the group has offsets in the copies.
    async fn copy_group(&self, group: &str, code: i16, offsets: &[SourceOffset]) -> Result<bool> {
        if code == ErrorCode::GroupIdNotFound.wire() {
            return Ok(false);
        }
        check(code).map_err(|why| format!("the source refuses: {why}"))?;
        let (mut topics, mut bytes) = (Vec::<OffsetCommitRequestTopic>::new(), 0);
        for SourceOffset { topic, index, offset, metadata, error_code } in offsets {
            let Some(end) = self.ends.get(&(topic, *index)) else { continue };
            if self.care == Care::Routine && *error_code == ErrorCode::UnstableOffsetCommit.wire() {
                continue;
            }
            check(*error_code).map_err(|why| format!("the source refuses {topic}/{index}: {why}"))?;
            if *offset < 0 {
                continue;
            }
            if bytes > COMMIT_BYTES {
                self.commit(group, std::mem::take(&mut topics)).await?;
                bytes = 0;
            }
            bytes += 96 + group.len() + topic.len() + metadata.as_ref().map_or(0, String::len);
            let partition = OffsetCommitRequestPartition {
                partition_index: *index,
                committed_offset: end.wire().min(*offset),
                committed_leader_epoch: self.epoch,
                committed_metadata: metadata.clone(),
            };
            match topics.last_mut().filter(|last| last.name == *topic) {
                Some(last) => last.partitions.push(partition),
                None => {
                    topics.push(OffsetCommitRequestTopic { name: topic.clone(), partitions: vec![partition] })
                }
            }
        }
        if topics.is_empty() { Ok(false) } else { self.commit(group, topics).await.map(|()| true) }
    }

    async fn commit(&self, group: &str, topics: Vec<OffsetCommitRequestTopic>) -> Result<()> {
        let image = self.world.image();
        if image.offsets_topic().is_none() {
            let (topics, timeout) =
                (vec![new_internal_topic(OFFSETS_TOPIC, &image)], Duration::from_secs(10));
            self.world.request(Request::CreateTopics { topics, validate_only: false, timeout }).await;
        }
        let slot = self.world.image().slot_of_group(group);
        let node = slot.and_then(|slot| slot.coordinator).ok_or("it has no coordinator in this cluster")?;
        let request = OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() };
        let answer = self.world.call(&Peer::Node(node), 8..=8, request.clone()).await?;
        let mut all = answer.topics.iter().flat_map(|topic| &topic.partitions);
        all.try_for_each(|partition| check(partition.error_code))
            .map_err(|why| format!("node {node} refuses: {why}"))?;
        if self.care == Care::Complete {
            self.read_back(&Peer::Node(node), request).await?;
        }
        Ok(())
    }

    async fn read_back(&self, coordinator: &Peer, commit: OffsetCommitRequest) -> Result<()> {
        let (code, offsets) =
            self.fetch(coordinator, std::slice::from_ref(&commit.group_id)).await?.remove(0);
        let mut stored = BTreeMap::new();
        stored.extend(offsets.iter().map(|of| ((&*of.topic, of.index), Offset(of.offset.cast_unsigned()))));
        let is_equal = |topic: &OffsetCommitRequestTopic| {
            topic.partitions.iter().all(|of| {
                stored.get(&(&*topic.name, of.partition_index)).copied()
                    == Offset::from_wire(of.committed_offset)
            })
        };
        if code != ErrorCode::GroupIdNotFound.wire() {
            check(code)?;
        }
        if !commit.topics.iter().all(is_equal) && !self.differing.borrow().contains(&commit.group_id) {
            self.differing.borrow_mut().push(commit.group_id);
        }
        Ok(())
    }
}
