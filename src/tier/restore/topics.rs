//! Finds the histories of a restore: those of the manifest, completed with the objects that were uploaded after it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::try_join_all;
use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::{Image, PartitionState, Topic};
use highwater_metadata::tiers::{Folder, Garbage, Span, TieredTopic};
use highwater_metadata::topic_config::{REMOTE, is_tiered};
use highwater_shards::ids::{LeaderEpoch, Map, NodeId, Offset, PartitionIndex, TopicId};
use highwater_shards::sort;

use super::{REQUESTS_MAX, Restore, TopicRestore};
use crate::chain::{FIRST_GAP_NUMBER, chain, gap, is_gap};
use crate::format::{ObjectLabel, TOPICS, folder_name, object_name};
use crate::objects::{FolderInventory, inventories, is_listed};
use crate::spans::PartitionSpan;
use crate::{Fault, Hole, Tier, World};

const EPOCHS_SKIPPED: u32 = 1000;
/// So many lost spans are checked at once. Each may download patches, in runs of an eighth of the cache.
const CHECKS_MAX: usize = 8;

/// What the objects after the manifest say of a topic.
#[derive(Default)]
struct UploadsAfterManifest {
    spans: BTreeMap<PartitionIndex, Vec<Span>>,
    /// How far the histories are known to be deleted.
    starts: Map<PartitionIndex, Offset>,
    label: Option<ObjectLabel>,
}

impl<W: World> Tier<W> {
    pub(super) async fn plan_topics(self: &Rc<Self>, plan: &mut Restore) -> Result<(), Fault> {
        let listed = self.with_retries(async || self.world.list_dated(TOPICS, None).await).await?;
        let (mut folders, tiers) = (inventories(listed), plan.image.tiers.clone());
        let ids = tiers
            .shelves
            .iter()
            .map(|(id, tiered_topic)| (tiered_topic.folder, *id))
            .collect_tree::<BTreeMap<_, _>>();
        ids.keys().for_each(|folder| _ = folders.entry(*folder).or_default());
        // Of two topics with one name, the later gets it.
        let mut folders = Vec::from_iter(folders);
        sort::by_key(&mut folders, |(_, inventory)| std::cmp::Reverse(last_object(inventory)));
        for (folder, inventory) in folders {
            plan.object_next = plan.object_next.max(last_object(&inventory) + 1);
            let written = inventory.values().filter_map(|entry| Some(entry.original.as_ref()?.modified_ms));
            plan.written_ms = written.fold(plan.written_ms, i64::max);
            let id = ids.get(&folder);
            if id.is_none() && tiers.garbage.contains_key(&Garbage::Folder(folder)) {
                continue;
            }
            let later = self.read_later(plan, folder, &inventory, id.is_some()).await?;
            let mut topic = match id.and_then(|id| plan.image.topic_by_id(*id)) {
                Some(topic) => Topic::clone(topic),
                None if later.spans.is_empty() => continue,
                None => {
                    let topic = unknown_topic(
                        &plan.image,
                        folder,
                        later.label.as_ref(),
                        self.world.image().nodes.len(),
                    );
                    plan.missing.push(format!(
                        "the settings of the topic in {}, which no manifest has: it comes back as '{}' and keeps all records",
                        folder_name(folder),
                        topic.name
                    ));
                    topic
                }
            };
            let counts =
                later.spans.keys().map(|index| index.0 + 1).chain(later.label.iter().map(|of| of.partitions));
            let first = topic.partitions.front().cloned().unwrap_or_default();
            for _ in topic.partitions.len() as u32..counts.max().unwrap_or(0) {
                topic.partitions.push_back(first.clone());
            }
            let mut tiered_topic =
                id.map_or(TieredTopic { folder, ..TieredTopic::default() }, |id| tiers.shelves[id].clone());
            roll_forward(&mut tiered_topic, later);
            let epochs =
                tiered_topic.histories.values().filter_map(|history| Some(history.spans.last()?.epochs.1));
            let newest = epochs.chain(topic.partitions.iter().map(|state| state.leader_epoch)).max();
            tiered_topic.epoch = LeaderEpoch(newest.unwrap_or_default().0.saturating_add(EPOCHS_SKIPPED));
            self.find_gaps(plan, &topic.name, &tiered_topic, &inventory).await?;
            plan.topics.push(TopicRestore {
                name: topic.name.to_string(),
                partitions: topic.partitions.len(),
                offsets: tiered_topic
                    .histories
                    .values()
                    .map(|history| history.end().0 - history.start.0)
                    .fold(0, u64::saturating_add),
                bytes: tiered_topic.histories.values().map(|history| history.bytes()).sum(),
                tiered_topic,
            });
            plan.image.put_topic(topic);
        }
        sort::by(&mut plan.topics, |a, b| a.name.cmp(&b.name));
        Ok(())
    }

    async fn read_later(
        &self,
        plan: &mut Restore,
        folder: Folder,
        inventory: &FolderInventory,
        is_known: bool,
    ) -> Result<UploadsAfterManifest, Fault> {
        let (tiers, mut later) = (plan.image.tiers.clone(), UploadsAfterManifest::default());
        let is_later = |at: &u64| *at >= tiers.object_next || tiers.intents.contains_key(at);
        let is_garbage = |at: &u64| tiers.garbage.contains_key(&Garbage::Object(folder, *at));
        let objects = inventory
            .range(..FIRST_GAP_NUMBER)
            .filter(|(at, _)| (!is_known || is_later(at)) && !is_garbage(at));
        for some in Vec::from_iter(objects).chunks(REQUESTS_MAX) {
            let footers = some
                .iter()
                .map(|&(&object, entry)| self.with_retries(async move || self.contents(object, entry).await));
            for ((object, _), footer) in some.iter().zip(try_join_all(footers).await?) {
                if footer.parts.is_empty() {
                    plan.lose(format!(
                        "records at unknown offsets: {}",
                        Fault::Damaged(object_name(folder, **object))
                    ));
                }
                for part in footer.parts.iter().filter(|part| part.span.level == 0) {
                    later.spans.entry(part.index).or_default().push(part.span);
                }
                let Some(label) = footer.label else { continue };
                later.starts.extend(label.starts.iter().copied());
                plan.image.producer_id_next = plan.image.producer_id_next.max(label.producer_id_next);
                later.label = Some(label);
            }
        }
        Ok(later)
    }

    /// Names the offsets whose objects are missing or cut short.
    async fn find_gaps(
        self: &Rc<Self>,
        plan: &mut Restore,
        topic: &str,
        tiered_topic: &TieredTopic,
        inventory: &FolderInventory,
    ) -> Result<(), Fault> {
        let start = |place: &PartitionSpan| tiered_topic.histories[&place.index].start;
        let (mut ahead, mut unlisted) = (Vec::new(), Vec::new());
        for (&index, history) in &tiered_topic.histories {
            ahead.extend(history.spans.iter().map(|&span| PartitionSpan {
                folder: tiered_topic.folder,
                index,
                span,
            }));
        }
        while !ahead.is_empty() {
            let mut pages = Vec::new();
            while pages.len() < REQUESTS_MAX
                && let Some(place) = ahead.pop()
            {
                match place.span.level {
                    _ if place.span.end <= start(&place) => {}
                    0 if is_listed(inventory, &place.span) => {}
                    0 => unlisted.push(place),
                    _ => pages.push(place),
                }
            }
            let reads = pages.iter().map(|&page| self.with_retries(async move || self.page(page).await));
            for (page, spans) in pages.iter().zip(try_join_all(reads).await?) {
                ahead.extend(spans.into_iter().map(|span| PartitionSpan { span, ..*page }));
            }
        }
        sort::by_key(&mut unlisted, PartitionSpan::key);
        for some in unlisted.chunks(CHECKS_MAX) {
            let checks = some
                .iter()
                .map(|&place| self.with_retries(async move || self.holes(place, start(&place)).await));
            for (&place, (holes, cause)) in some.iter().zip(try_join_all(checks).await?) {
                for hole in holes {
                    plan.lose(Hole::new(topic, place, &hole, &cause).to_string());
                    plan.gaps.push((place, hole));
                }
            }
        }
        Ok(())
    }
}

fn last_object(inventory: &FolderInventory) -> u64 {
    inventory.range(..FIRST_GAP_NUMBER).next_back().map_or(0, |(object, _)| *object)
}

/// Describes a topic that only its objects know of, with one partition.
fn unknown_topic(image: &Image, folder: Folder, label: Option<&ObjectLabel>, nodes: usize) -> Topic {
    let name = label.map(|label| label.topic.clone()).filter(|name| {
        // The topic may have been tiered after the manifest.
        image.topic_like(name).is_none_or(|twin| twin.id == folder.0 && !is_tiered(&twin.config))
    });
    let name = name.unwrap_or_else(|| format!("restored-{:032x}-{}", folder.0.0, folder.1));
    let free =
        (0..).map(TopicId).find(|id| image.topic_by_id(*id).is_none()).expect("there are endless many");
    let replicas =
        (1..).map(NodeId).take(label.map_or(3, |label| label.replicas.into()).clamp(1, nodes.max(1)));
    let config =
        [(REMOTE, "true"), ("cleanup.policy", "delete"), ("retention.ms", "-1"), ("retention.bytes", "-1")];
    Topic {
        id: image.topic(&name).map_or(free, |twin| twin.id),
        name: name.into(),
        partitions: FromIterator::from_iter([PartitionState {
            replicas: replicas.collect(),
            ..Default::default()
        }]),
        config: Arc::new(config.into_iter().map(|(name, value)| (name.into(), value.into())).collect()),
    }
}

/// Extends each history to its last span, across all gaps.
fn roll_forward(
    tiered_topic: &mut TieredTopic,
    UploadsAfterManifest { spans, starts, .. }: UploadsAfterManifest,
) {
    let (mut added, mut sharers) = (Vec::new(), Map::<u64, u32>::default());
    for (index, candidates) in spans {
        let history = Arc::make_mut(tiered_topic.histories.entry(index).or_default());
        // Without a label, nothing tells a lost first object from one that retention has deleted.
        let first = candidates.iter().map(|span| span.base).min().filter(|_| history.start == history.end());
        let deleted = starts.get(&index).copied().or(first).unwrap_or_default();
        let epoch = history.spans.last().map(|last| last.epochs.1).unwrap_or_default();
        for mut span in chain(index, history.end(), epoch, candidates) {
            if is_gap(&span) && span.base < deleted {
                history.start = span.end.min(deleted);
                span = gap(index, history.start..span.end, span.epochs.0, &span);
            }
            if span.base < span.end {
                *sharers.entry(span.extent.object).or_default() += 1;
                history.spans.push(span);
            }
        }
        added.push(index);
    }
    for index in added {
        for span in &mut Arc::make_mut(&mut tiered_topic.histories[&index]).spans {
            span.sharers = sharers.get(&span.extent.object).copied().unwrap_or(span.sharers);
        }
    }
}
