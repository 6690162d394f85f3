//! Finds out what a bucket holds of a cluster that is gone, and gives that to this cluster.
//!
//! A restore deletes and overwrites nothing. The bucket is taken over last, so a restore that is interrupted can be
//! repeated, and one that leaves that step out is read-only.

mod topics;

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use futures_util::future::try_join_all;
use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::Image;
use highwater_metadata::tiers::{Change, Folder, Garbage, ITEMS_MAX, TieredTopic};
use highwater_shards::ids::{Offset, PartitionIndex, ProducerId};

use crate::claim::{PrefixClaim, is_superseded, refusal};
use crate::format::{self, SIGN};
use crate::object_numbers::NUMBERS_SKIPPED;
use crate::objects::unless_lost;
use crate::spans::PartitionSpan;
use crate::{Fault, Offsets, Tier, World};

/// A cluster that has been silent for three of its intervals, and for this long, is taken to be gone.
const SILENT_MS_MIN: i64 = 30_000;
/// The interval that a cluster without heartbeats is taken to have at least.
const DEFAULT_INTERVAL_MS: i64 = 60_000;
/// A restore has so many requests in flight.
const REQUESTS_MAX: usize = 64;
/// How often it repeats one that has failed.
const RETRIES_MAX: usize = 4;

/// What a restore will do.
#[derive(Default)]
pub struct Restore {
    /// The old cluster's metadata.
    pub image: Image,
    /// The name of the manifest that this is from, and how old that is.
    pub manifest: Option<(String, i64)>,
    /// How long ago that cluster gave its last sign of life.
    pub silent_ms: i64,
    /// Whether that is too recent to take the cluster for gone.
    pub may_live: bool,
    pub topics: Vec<TopicRestore>,
    /// Cut to the ends of the histories.
    pub offsets: Offsets,
    pub offsets_age_ms: Option<i64>,
    /// What the bucket should hold and does not, in words.
    pub missing: Vec<String>,
    /// Whether any of that is a loss that the operator has to accept.
    pub has_losses: bool,
    consent: Consent,
    gaps: Vec<(PartitionSpan, Range<Offset>)>,
    claims: Vec<PrefixClaim>,
    generation: u64,
    object_next: u64,
    /// The time of the last write to the bucket.
    written_ms: i64,
}

/// What the operator has allowed a restore.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Consent {
    /// To take the bucket from a cluster that may still run.
    pub force: bool,
    pub accept_loss: bool,
    /// Only to read the bucket.
    pub read_only: bool,
}

pub struct TopicRestore {
    pub name: String,
    pub partitions: usize,
    pub offsets: u64,
    pub bytes: u64,
    tiered_topic: TieredTopic,
}

impl TopicRestore {
    /// Returns the offsets of each partition that has a history.
    pub fn ranges(&self) -> impl Iterator<Item = (u32, Range<u64>)> {
        self.tiered_topic.histories.iter().map(|(index, history)| (index.0, history.start.0..history.end().0))
    }
}

impl Restore {
    fn lose(&mut self, what: String) {
        self.missing.push(what);
        self.has_losses = true;
    }

    /// Cuts the offsets of groups to the ends of the histories. Those beyond are the only trace of later records.
    fn cut_offsets(&mut self) {
        let shelves = self
            .topics
            .iter()
            .map(|topic| (&topic.name, &topic.tiered_topic))
            .collect_tree::<BTreeMap<_, _>>();
        let mut beyond = BTreeMap::new();
        for offsets in self.offsets.values_mut() {
            offsets.retain(|(topic, _), _| shelves.contains_key(topic));
            for ((topic, index), offset) in offsets {
                let end = shelves[topic]
                    .histories
                    .get(&PartitionIndex(*index))
                    .map_or(0, |history| history.end().0);
                if *offset > end {
                    let last = beyond.entry((topic, index, end)).or_insert(end);
                    *last = (*offset - 1).max(*last);
                    *offset = end;
                }
            }
        }
        self.missing.extend(beyond.into_iter().map(|((topic, index, end), last)| {
            format!(
                "{topic}/{index}, offsets {end} to {last}: a group had read them, but they were not uploaded yet, or \
                 the last objects are lost"
            )
        }));
        // A partition may be younger than the manifest and the objects, and a commit for it would never succeed.
        let exists = |topic: &str, index: u32| {
            self.image.topic(topic).is_some_and(|of| (index as usize) < of.partitions.len())
        };
        self.offsets.retain(|_, offsets| {
            offsets.retain(|(topic, index), _| exists(topic, *index));
            !offsets.is_empty()
        });
    }

    /// Whether the restored cluster can count on from the old one's offsets, epochs, producer ids and object numbers.
    fn has_room(&self) -> bool {
        let has_room = |number: u64| i64::try_from(number.saturating_add(2 * NUMBERS_SKIPPED)).is_ok();
        has_room(self.object_next.max(self.image.producer_id_next.0))
            && self.topics.iter().all(|TopicRestore { tiered_topic, .. }| {
                i32::try_from(tiered_topic.epoch.0).is_ok()
                    && tiered_topic.histories.values().all(|history| has_room(history.end().0))
            })
    }

    /// Fails unless the operator has allowed all that the restore needs. Call it before the first step.
    pub fn confirm(&mut self, consent: Consent) -> Result<(), Fault> {
        if self.may_live && !consent.force && !consent.read_only {
            return Err(Fault::Other(format!(
                "cluster {} wrote to the bucket {} s ago and may still run: stop it, practise with --read-only, or add \
                 --force if it is gone",
                self.image.cluster_id,
                self.silent_ms / 1000
            )));
        }
        if self.has_losses && !consent.accept_loss {
            return Err(Fault::Other(
                "the bucket has gaps: put the objects back, or else add --accept-loss".into(),
            ));
        }
        self.consent = consent;
        Ok(())
    }
}

impl<W: World> Tier<W> {
    /// Reads the bucket, and changes nothing.
    pub async fn plan_restore(self: &Rc<Self>) -> Result<Restore, Fault> {
        self.plan_restore_until(i64::MAX).await
    }

    /// Likewise, from the newest manifest that is sound and not after `until_ms`.
    pub async fn plan_restore_until(self: &Rc<Self>, until_ms: i64) -> Result<Restore, Fault> {
        self.monitor.borrow_mut().status.restore_lookups = 0;
        let (claims, own) = (self.claims().await?, self.world.image());
        let mut newest = claims.iter().take_while(|claim| claim.rank() == claims[0].rank());
        match newest.find(|claim| *claim.cluster != *own.cluster_id) {
            Some(other) if is_superseded(&own, &claims) => {
                return Err(refusal(&own, &claims, &other.cluster));
            }
            None if !claims.is_empty() || is_superseded(&own, &claims) => {
                let words = "the prefix belongs to this cluster: it is restored already, or `storage.remote.url` is \
                             another than the old cluster's. A restore needs a new cluster";
                return Err(Fault::Other(words.into()));
            }
            _ => {}
        }
        let mut plan = Restore { claims, ..Restore::default() };
        self.plan_metadata(&mut plan, until_ms).await?;
        self.plan_topics(&mut plan).await?;
        if plan.manifest.is_none() && plan.topics.is_empty() {
            let words =
                "the bucket has no manifest and no records under this prefix: check `storage.remote.url`";
            return Err(Fault::Other(words.into()));
        }
        if !plan.has_room() {
            let words = "the bucket names an offset, an epoch or an id that no cluster reaches, so an object or the manifest \
                         is damaged: put back sound copies; --ago helps only if it is the manifest";
            return Err(Fault::Other(words.into()));
        }
        plan.topics.iter().try_for_each(|topic| check_existing_topic(topic, &self.world.image()))?;
        self.check_liveness(&mut plan).await?;
        plan.cut_offsets();
        Ok(plan)
    }

    /// Runs one of a restore's many requests. A short outage must not undo the work of all the others.
    async fn with_retries<T>(&self, request: impl AsyncFn() -> Result<T, Fault>) -> Result<T, Fault> {
        self.monitor.borrow_mut().status.restore_lookups += 1;
        for _ in 0..RETRIES_MAX {
            match request().await {
                Err(Fault::Other(_)) => self.world.sleep(self.retry_time()).await,
                result => return result,
            }
        }
        request().await
    }

    /// A cluster that was lost just after its own restore has saved nothing yet, and its predecessor stands in.
    async fn plan_metadata(&self, plan: &mut Restore, until_ms: i64) -> Result<(), Fault> {
        let clusters = self.lineage(&plan.claims).await?;
        let age_ms = |at_ms| self.world.wall_ms().saturating_sub(at_ms).max(0);
        plan.generation =
            plan.claims.first().map_or(clusters.len() as u64, |claim| claim.generation).saturating_add(1);
        for cluster in &clusters {
            let mut all = self.manifests(cluster).await?;
            plan.written_ms = all.iter().map(|of| of.modified_ms).fold(plan.written_ms, i64::max);
            all.retain(|of| of.modified_ms <= until_ms);
            if plan.manifest.is_none()
                && let Some((image, listed)) = self.newest_manifest(&all, &mut plan.missing).await?
            {
                (plan.object_next, plan.manifest) =
                    (image.tiers.object_next, Some((listed.name, age_ms(listed.modified_ms))));
                plan.image = image;
            }
            if plan.offsets_age_ms.is_none()
                && let Some((offsets, at_ms)) =
                    self.read_offsets(cluster, until_ms, &mut plan.missing).await?
            {
                (plan.offsets, plan.offsets_age_ms) = (offsets, Some(age_ms(at_ms)));
            }
        }
        if plan.manifest.is_none() {
            if until_ms < i64::MAX {
                return Err(Fault::Other(
                    "the bucket has no manifest that is so old: choose a later time".into(),
                ));
            }
            let owner = plan.claims.first().map(|claim| &claim.cluster).or(clusters.first());
            plan.image.cluster_id = owner.map_or("unknown", String::as_str).into();
            plan.lose("all manifests, and with them the users, the ACLs and all settings".into());
        }
        Ok(())
    }

    async fn check_liveness(&self, plan: &mut Restore) -> Result<(), Fault> {
        let mut interval_ms = DEFAULT_INTERVAL_MS.max(self.settings.interval.as_millis() as i64);
        if let Some(newest) = self.with_retries(async || self.claims().await).await?.first() {
            // An older release has no heartbeats, and writes the time into its claim.
            let name = PrefixClaim { heartbeat: None, ..newest.clone() }.name();
            let signed =
                self.world.get(&name, None).await.and_then(|bytes| format::open(SIGN, &name, &bytes));
            plan.written_ms = plan.written_ms.max(unless_lost(signed)?.unwrap_or(0));
            if let Some(write_heartbeat) = newest.heartbeat {
                (plan.written_ms, interval_ms) =
                    (plan.written_ms.max(write_heartbeat.wall_ms), write_heartbeat.interval_ms);
            }
        }
        plan.silent_ms = self.world.wall_ms().saturating_sub(plan.written_ms).max(0);
        plan.may_live = plan.silent_ms < interval_ms.saturating_mul(3).max(SILENT_MS_MIN);
        Ok(())
    }

    /// The first step: has the metadata wait for the topics. The caller then creates them.
    pub async fn await_topics(&self, plan: &Restore) -> Result<(), Fault> {
        let producer_id_next = ProducerId(plan.image.producer_id_next.0 + NUMBERS_SKIPPED);
        self.skip_numbers(plan.object_next + NUMBERS_SKIPPED, producer_id_next).await?;
        // Whoever deleted a topic of an earlier attempt meant this cluster's view of it, and not the objects.
        for garbage in Vec::from_iter(self.world.image().tiers.garbage.keys().cloned()).chunks(ITEMS_MAX) {
            self.world.propose(Change::Purged(garbage.to_vec())).await?;
        }
        for TopicRestore { name, tiered_topic, .. } in
            plan.topics.iter().filter(|topic| self.world.image().topic(&topic.name).is_none())
        {
            // An earlier attempt may have chosen other objects. Another folder empties the topic's histories.
            if self.world.image().tiers.awaited.contains_key(name) {
                let (name, folder, (spans, worn)) = (name.clone(), Folder::default(), Default::default());
                self.world
                    .propose(Change::Await { name, folder, epoch: tiered_topic.epoch, spans, worn })
                    .await?;
            }
            let mut spans = Vec::new();
            for (&index, history) in &tiered_topic.histories {
                spans.extend(history.spans.is_empty().then_some((index, history.start, None)));
                spans.extend(history.spans.iter().map(|span| (index, history.start, Some(*span))));
            }
            let worn = Vec::from_iter(tiered_topic.worn.clone());
            let of_spans = spans.chunks(ITEMS_MAX).map(|spans| (spans.to_vec(), Vec::new()));
            let of_worn = worn.chunks(ITEMS_MAX).map(|worn| (Vec::new(), worn.to_vec()));
            for (spans, worn) in of_spans.chain(of_worn).chain([Default::default()]) {
                let (name, folder, epoch) = (name.clone(), tiered_topic.folder, tiered_topic.epoch);
                self.world.propose(Change::Await { name, folder, epoch, spans, worn }).await?;
            }
        }
        Ok(())
    }

    /// The last step: makes the bucket this cluster's. The old one stops writing to it, should it still run.
    pub async fn take_over(&self, plan: &Restore) -> Result<(), Fault> {
        let image = self.world.image();
        // A client may have created a topic of the same name since the plan was made.
        plan.topics.iter().try_for_each(|topic| check_existing_topic(topic, &image))?;
        if plan.consent.read_only {
            return Ok(());
        }
        let is_there = |topic: &&TopicRestore| {
            image.topic(&topic.name).is_some_and(|own| own.partitions.len() >= topic.partitions)
        };
        if let Some(TopicRestore { name, .. }) = plan.topics.iter().find(|topic| !is_there(topic)) {
            return Err(Fault::Other(format!(
                "topic '{name}' is not restored, so the bucket is not taken over: run this again"
            )));
        }
        // This needs no clock, and so finds a cluster whose clock is behind.
        if !plan.consent.force && self.claims().await?.first() != plan.claims.first() {
            return Err(Fault::Other("another cluster has written to the bucket during the restore, so it is not taken over: stop that one".into()));
        }
        // What the old cluster's retention had decided is carried out after a new delay.
        let decided = plan.image.tiers.garbage.keys().filter(|of| !matches!(of, Garbage::Cluster(_)));
        for garbage in Vec::from_iter(decided.cloned()).chunks(ITEMS_MAX).map(<[_]>::to_vec) {
            self.world
                .propose(Change::Inherit { object_next: 0, producer_id_next: ProducerId(0), garbage })
                .await?;
        }
        let give_up = async |(place, gap): &(PartitionSpan, Range<Offset>)| {
            self.with_retries(async || self.give_up(*place, gap.clone()).await).await
        };
        for some in plan.gaps.chunks(REQUESTS_MAX).filter(|_| plan.consent.accept_loss) {
            try_join_all(some.iter().map(give_up)).await?;
        }
        let claim = PrefixClaim {
            generation: plan.generation,
            heartbeat: None,
            cluster: image.cluster_id.to_string(),
        };
        self.with_retries(async || self.write_claim(&claim).await).await?;
        self.with_retries(async || self.write_heartbeat(&self.own_claim().await?).await).await
    }
}

/// Checks that a topic of the same name in this cluster is from an earlier attempt, and lacks nothing.
fn check_existing_topic(
    TopicRestore { name, tiered_topic, .. }: &TopicRestore,
    own: &Image,
) -> Result<(), Fault> {
    let Some(twin) = own.topic_like(name) else { return Ok(()) };
    let Some(restored) = own.tiers.shelves.get(&twin.id).filter(|of| of.folder == tiered_topic.folder) else {
        return Err(Fault::Other(format!(
            "this cluster has a topic '{name}' of its own: restore into a new cluster"
        )));
    };
    let ends = |tiered_topic: &TieredTopic| {
        Vec::from_iter(tiered_topic.histories.iter().map(|(at, of)| (*at, of.start, of.end())))
    };
    if ends(restored) != ends(tiered_topic) {
        return Err(Fault::Other(format!(
            "topic '{name}' has changed here or in the bucket since this cluster restored it: restore into a new cluster"
        )));
    }
    Ok(())
}
