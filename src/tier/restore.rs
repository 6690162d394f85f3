//! Finds out what a bucket holds of a cluster that is gone, and gives that to this cluster.
//!
//! The newest manifest is completed with the objects that were uploaded after it. They hold only stable records, so it
//! does not matter whether the old cluster committed them. The bucket is taken over last, so a restore that is
//! interrupted has changed nothing in it and can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use highwater_metadata::image::Image;
use highwater_metadata::snapshot;
use highwater_metadata::tiers::{Change, Extent, Garbage, ITEMS_MAX, Part, Shelf, Span};
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionIndex, ProducerId};

use crate::claim::Claim;
use crate::format::{self, PARTS, SIGN, TOPICS, cluster_folder, folder_name, manifest_revision, object_name};
use crate::{Fault, Offsets, Tier, World};

/// The old cluster may have given out so many more numbers after its manifest.
const NUMBERS_SKIPPED: u64 = 1 << 32;
const EPOCHS_SKIPPED: u32 = 1000;
/// The list of an object's parts is no longer.
const TAIL_BYTES: u64 = 32 * 1024;

/// What a restore will do.
pub struct Restore {
    /// The old cluster's metadata.
    pub image: Image,
    /// How long ago that cluster gave its last sign of life.
    pub silent_ms: i64,
    /// Whether that is too recent to take the cluster for gone.
    pub may_live: bool,
    pub topics: Vec<TopicRestore>,
    /// Cut to the ends of the histories.
    pub offsets: Offsets,
    /// What the bucket should hold and does not, in words.
    pub missing: Vec<String>,
    claims: Vec<Claim>,
    garbage: Vec<Garbage>,
}

pub struct TopicRestore {
    pub name: String,
    pub partitions: usize,
    pub offsets: u64,
    pub bytes: u64,
    shelf: Shelf,
}

impl<W: World> Tier<W> {
    /// Reads the bucket, and changes nothing.
    pub async fn plan_restore(self: &Rc<Self>) -> Result<Restore, Fault> {
        let (claims, own) = (self.claims().await?, self.world.image());
        if claims.first().is_some_and(|claim| *claim.cluster == *own.cluster_id) {
            return Err(Fault::Other("the prefix belongs to this cluster: it is restored already, or `storage.remote.url` is another than the old cluster's".into()));
        }
        let (image, files) = self.newest_manifest(&claims).await?;
        let sign = claims[0].name();
        let signed_ms = format::open::<i64>(SIGN, &sign, &self.world.get(&sign, None).await?).unwrap_or(0);
        let silent_ms = self.world.wall_ms().saturating_sub(signed_ms).max(0);
        let mut missing = Vec::new();
        let offsets = self.read_offsets(&files, &mut missing).await?;
        let garbage = image.tiers.garbage.keys().cloned().collect();
        let may_live = silent_ms.cast_unsigned() < 3 * self.settings.interval.as_millis() as u64;
        let mut plan =
            Restore { image, silent_ms, may_live, topics: Vec::new(), offsets, missing, claims, garbage };
        self.plan_topics(&mut plan, &own).await?;
        let ends = |(topic, index): &(String, u32)| {
            let shelf = &plan.topics.iter().find(|known| known.name == *topic)?.shelf;
            Some(shelf.histories.get(&PartitionIndex(*index)).map_or(0, |history| history.end().0))
        };
        for offsets in plan.offsets.values_mut() {
            offsets.retain(|at, offset| ends(at).map(|end| *offset = end.min(*offset)).is_some());
        }
        plan.offsets.retain(|_, offsets| !offsets.is_empty());
        Ok(plan)
    }

    async fn newest_manifest(&self, claims: &[Claim]) -> Result<(Image, Vec<(String, u64)>), Fault> {
        for claim in claims {
            let files = self.world.list(&cluster_folder(&claim.cluster)).await?;
            if let Some((name, _)) = files.iter().filter(|(name, _)| manifest_revision(name).is_some()).max()
            {
                let image = snapshot::decode(&self.world.get(name, None).await?);
                return Ok((
                    image.map_err(|error| Fault::Other(format!("the object {name}: {error}")))?,
                    files,
                ));
            }
        }
        Err(Fault::Other("the bucket has no manifest under this prefix: check `storage.remote.url`".into()))
    }

    async fn plan_topics(self: &Rc<Self>, plan: &mut Restore, own: &Image) -> Result<(), Fault> {
        let mut folders: BTreeMap<String, BTreeMap<u64, u64>> = BTreeMap::new();
        for (name, size) in self.world.list(TOPICS).await? {
            if let Some((folder, Ok(object))) =
                name.rsplit_once('/').map(|(folder, at)| (folder, u64::from_str_radix(at, 16)))
            {
                folders.entry(folder.into()).or_default().insert(object, size);
            }
        }
        let tiers = plan.image.tiers.clone();
        for topic in Vec::from_iter(plan.image.topics().cloned()) {
            let Some(mut shelf) = tiers.shelves.get(&topic.id).cloned() else { continue };
            let (name, objects) =
                (topic.name.to_string(), folders.remove(&folder_name(shelf.folder)).unwrap_or_default());
            if own.topic_like(&name).is_some_and(|twin| {
                own.tiers.shelves.get(&twin.id).is_none_or(|of| of.folder != shelf.folder)
            }) {
                return Err(Fault::Other(format!(
                    "this cluster has a topic '{name}' of its own: restore into a new cluster"
                )));
            }
            let mut later = Vec::new();
            for (&object, &size) in
                objects.iter().filter(|(at, _)| **at >= tiers.object_next || tiers.intents.contains_key(*at))
            {
                let parts = self.parts_of(&object_name(shelf.folder, object), size).await?;
                let leaves = parts
                    .into_iter()
                    .filter(|part| part.span.level == 0 && topic.partition(part.index).is_some());
                later.push((object, leaves.collect()));
            }
            let mut unused = roll_forward(&mut shelf, later);
            // An earlier attempt may have seen fewer objects, and chosen others.
            let taken = own
                .tiers
                .shelves
                .values()
                .chain(own.tiers.awaited.values())
                .filter(|of| of.folder == shelf.folder);
            for span in taken.flat_map(|of| of.histories.values()).flat_map(|history| &history.spans) {
                unused.remove(&span.extent.object);
            }
            plan.garbage.extend(unused.into_iter().map(|object| Garbage::Object(shelf.folder, object)));
            let epochs = shelf.histories.values().filter_map(|history| Some(history.spans.last()?.epochs.1));
            let newest = epochs
                .chain(topic.partitions.iter().map(|state| state.leader_epoch))
                .max()
                .unwrap_or_default();
            shelf.epoch = LeaderEpoch(newest.0.saturating_add(EPOCHS_SKIPPED));
            self.check_shelf(&name, &shelf, &objects, &mut plan.missing).await?;
            let offsets = shelf.histories.values().map(|history| history.end().0 - history.start.0).sum();
            let bytes = shelf.histories.values().map(|history| history.bytes()).sum();
            plan.topics.push(TopicRestore {
                name,
                partitions: topic.partitions.len(),
                offsets,
                bytes,
                shelf,
            });
        }
        let is_known = |name: &String| {
            plan.garbage.iter().any(|of| matches!(of, Garbage::Folder(of) if folder_name(*of) == *name))
        };
        for folder in folders.keys().filter(|name| !is_known(name)) {
            plan.missing.push(format!(
                "the topic of the objects in {folder}, which is newer than the manifest; they are left alone"
            ));
        }
        Ok(())
    }

    /// Returns the parts of an object, or none if it is damaged.
    async fn parts_of(&self, name: &str, size: u64) -> Result<Vec<Part>, Fault> {
        if size == 0 {
            return Ok(Vec::new());
        }
        let tail = self.world.get(name, Some(size.saturating_sub(TAIL_BYTES)..size)).await?;
        let sealed = tail
            .split_last_chunk()
            .and_then(|(rest, len)| rest.get(rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?..));
        Ok(sealed.and_then(|sealed| format::open(PARTS, name, sealed).ok()).unwrap_or_default())
    }

    /// Names the offsets whose objects are missing or cut short.
    async fn check_shelf(
        self: &Rc<Self>,
        topic: &str,
        shelf: &Shelf,
        objects: &BTreeMap<u64, u64>,
        missing: &mut Vec<String>,
    ) -> Result<(), Fault> {
        for (index, history) in &shelf.histories {
            let mut ahead = Vec::from_iter(history.spans.iter().rev().copied());
            while let Some(Span { base, end, level, extent, .. }) = ahead.pop() {
                let is_there = objects
                    .get(&extent.object)
                    .is_some_and(|size| *size >= extent.at + u64::from(extent.len));
                let fault = match (is_there, level) {
                    _ if end <= history.start => continue,
                    (false, _) => Fault::Missing(object_name(shelf.folder, extent.object)),
                    (true, 0) => continue,
                    (true, _) => match self.page(shelf.folder, extent).await {
                        Err(fault @ Fault::Damaged(_)) => fault,
                        spans => {
                            ahead.extend(spans?.into_iter().rev());
                            continue;
                        }
                    },
                };
                missing.push(format!(
                    "{topic}/{index}, offsets {} to {}: {fault}",
                    base.max(history.start),
                    end.0 - 1
                ));
            }
        }
        Ok(())
    }

    /// The first step: has the metadata wait for the topics. The caller then creates them.
    pub async fn await_topics(&self, plan: &Restore) -> Result<(), Fault> {
        self.inherit(plan, &[]).await?;
        for TopicRestore { name, shelf, .. } in
            plan.topics.iter().filter(|topic| self.world.image().topic(&topic.name).is_none())
        {
            let mut spans = Vec::new();
            for (&index, history) in &shelf.histories {
                spans.extend(history.spans.is_empty().then_some((index, history.start, None)));
                spans.extend(history.spans.iter().map(|span| (index, history.start, Some(*span))));
            }
            let worn = Vec::from_iter(shelf.worn.clone());
            let of_spans = spans.chunks(ITEMS_MAX).map(|spans| (spans.to_vec(), Vec::new()));
            let of_worn = worn.chunks(ITEMS_MAX).map(|worn| (Vec::new(), worn.to_vec()));
            for (spans, worn) in of_spans.chain(of_worn).chain([Default::default()]) {
                let (name, folder, epoch) = (name.clone(), shelf.folder, shelf.epoch);
                self.world.propose(Change::Await { name, folder, epoch, spans, worn }).await?;
            }
        }
        Ok(())
    }

    /// The last step: makes the bucket this cluster's. The old one stops writing to it, should it still run.
    pub async fn take_over(&self, plan: &Restore) -> Result<(), Fault> {
        let image = self.world.image();
        let is_there = |topic: &&TopicRestore| {
            image.topic(&topic.name).is_some_and(|own| own.partitions.len() >= topic.partitions)
        };
        if let Some(TopicRestore { name, .. }) = plan.topics.iter().find(|topic| !is_there(topic)) {
            return Err(Fault::Other(format!(
                "topic '{name}' is not restored, so the bucket is not taken over: run this again"
            )));
        }
        let clusters = plan.claims.iter().filter(|claim| *claim.cluster != *image.cluster_id);
        let garbage = Vec::from_iter(
            clusters.map(|claim| Garbage::Cluster(claim.cluster.clone())).chain(plan.garbage.clone()),
        );
        for garbage in garbage.chunks(ITEMS_MAX) {
            self.inherit(plan, garbage).await?;
        }
        self.sign(&Claim {
            generation: plan.claims[0].generation + 1,
            cluster: image.cluster_id.to_string(),
        })
        .await?;
        self.own_claim().await;
        Ok(())
    }

    async fn inherit(&self, plan: &Restore, garbage: &[Garbage]) -> Result<(), Fault> {
        let object_next = plan.image.tiers.object_next + NUMBERS_SKIPPED;
        let producer_id_next = ProducerId(plan.image.producer_id_next.0 + NUMBERS_SKIPPED);
        self.world.propose(Change::Inherit { object_next, producer_id_next, garbage: garbage.to_vec() }).await
    }
}

/// Extends each history as far as a chain of the `later` objects reaches. Returns the objects that none uses.
fn roll_forward(shelf: &mut Shelf, later: Vec<(u64, Vec<Part>)>) -> BTreeSet<u64> {
    let mut candidates: BTreeMap<PartitionIndex, Vec<Span>> = BTreeMap::new();
    for (object, Part { index, span, .. }) in
        later.iter().flat_map(|(object, parts)| parts.iter().map(|part| (*object, *part)))
    {
        let extent = Extent { object, ..span.extent };
        candidates
            .entry(index)
            .or_default()
            .extend((span.base < span.end).then_some(Span { extent, ..span }));
    }
    let (mut chains, mut sharers) = (Vec::new(), BTreeMap::<u64, u32>::new());
    for (index, mut spans) in candidates {
        let known = shelf
            .histories
            .get(&index)
            .map_or(Offset::ZERO..Offset::ZERO, |history| history.start..history.end());
        spans.retain(|span| span.base >= known.end);
        spans.sort_by_key(|span| span.base);
        let root = spans.first().filter(|_| known.is_empty()).map_or(known.end, |first| first.base);
        let mut reached: BTreeMap<Offset, Span> = BTreeMap::new();
        for span in spans {
            if span.base == root || reached.contains_key(&span.base) {
                reached.insert(span.end, span);
            }
        }
        let chain = Vec::from_iter(
            std::iter::successors(reached.values().next_back(), |span| reached.get(&span.base)).copied(),
        );
        chain.iter().for_each(|span| *sharers.entry(span.extent.object).or_default() += 1);
        chains.push((index, chain));
    }
    for (index, chain) in chains {
        let history = Arc::make_mut(shelf.histories.entry(index).or_default());
        chain
            .into_iter()
            .rev()
            .for_each(|span| history.add(Span { sharers: sharers[&span.extent.object], ..span }));
    }
    later.into_iter().map(|(object, _)| object).filter(|object| !sharers.contains_key(object)).collect()
}
