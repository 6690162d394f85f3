//! What the controller does for the whole cluster: retention, manifests, and the deletion of garbage.
//!
//! Retention reads only committed histories, so a failed upload or a change of leader cannot count anything twice. A
//! controller that has not heard of its successor does no harm: its trims are refused, and garbage stays garbage.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use highwater_metadata::envelope;
use highwater_metadata::tiers::{Change, Garbage, History, ITEMS_MAX, Span};
use highwater_metadata::topic_config::whole_log;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::LogConfig;
use highwater_shards::time::Instant;

use crate::chain::FIRST_GAP_NUMBER;
use crate::format::{PAGE, checksum, folder_name, object_name, parse_name, patches_name};
use crate::manifests::{SavedManifest, folders};
use crate::monitor::TierActivity;
use crate::objects::{GENERATIONS, unless_lost};
use crate::spans::PartitionSpan;
use crate::{Fault, Listed, REQUEST_TIME_MAX, Tier, World};

const TICK: Duration = Duration::from_millis(500);
/// The most pages of one history that one round unfolds, so that the manifest does not wait for a huge deletion.
const PASSES_MAX: usize = 64;

#[derive(Default)]
struct BucketMaintenance {
    saved: SavedManifest,
    /// When garbage was first deleted. An upload may still have been under way, so it is deleted once more.
    deleted: BTreeMap<Garbage, Instant>,
}

/// Returns what may replace a page at the front of a history that starts at `start`.
///
/// A page that was rebuilt may name a span that was never committed, whose end would count against the other spans of
/// its object. So unless it has the checksum of the original, it waits until it has expired, and shared objects stay.
fn unfolded(page: &Span, mut spans: Vec<Span>, start: Offset) -> Option<Vec<Span>> {
    if checksum(&envelope::seal(PAGE, &spans)) == page.extent.crc {
        return Some(spans);
    }
    spans.retain(|span| span.sharers == 1);
    (page.end <= start).then_some(spans)
}

/// Returns the start that retention asks for, as far as the spans at the front can tell.
fn retained_from(history: &History, log: &LogConfig, wall_ms: i64) -> Offset {
    let (mut start, mut bytes) = (history.start, history.bytes());
    for span in &history.spans {
        bytes -= span.bytes;
        let is_old = log.retention_ms.is_some_and(|ms| span.aged_ms.saturating_add(ms) <= wall_ms);
        if !(span.end <= start || is_old || log.retention_bytes.is_some_and(|most| bytes >= most)) {
            break;
        }
        start = start.max(span.end);
    }
    start
}

impl<W: World> Tier<W> {
    pub(crate) async fn keep(self: &Rc<Self>) {
        let (mut maintenance, mut due, mut has_failed) = (BucketMaintenance::default(), Instant::ZERO, false);
        loop {
            self.world.sleep(TICK).await;
            // Only a manifest has the settings of a new topic.
            let has_changes =
                !has_failed && !folders(&self.world.image()).eq(maintenance.saved.folders.iter().copied());
            if !self.is_controller() || !self.is_owner.get() {
                self.note(TierActivity::Maintenance, Ok(()));
            } else if has_changes || self.world.now() >= due {
                let result = self.keep_once(&mut maintenance).await;
                has_failed = result.is_err();
                due = self.world.now() + if has_failed { self.retry_time() } else { self.settings.interval };
                self.note(
                    TierActivity::Maintenance,
                    result.map_err(|fault| format!("cannot save the manifest or apply retention: {fault}")),
                );
            }
        }
    }

    async fn keep_once(self: &Rc<Self>, maintenance: &mut BucketMaintenance) -> Result<(), Fault> {
        let Some(claims) = self.own_claim().await.ok().filter(|own| !own.is_empty()) else { return Ok(()) };
        let signed = self.write_heartbeat(&claims).await;
        let retained = self.retain().await;
        let mut manifests = self.manifests(&claims[0].cluster).await?;
        let saved = self.save(&mut maintenance.saved, &mut manifests).await;
        // A full bucket takes no manifest, and still gives up what the last ones do not need.
        self.purge(maintenance, &manifests).await.and(signed).and(retained).and(saved)
    }

    async fn retain(self: &Rc<Self>) -> Result<(), Fault> {
        let (image, mut result) = (self.world.image(), Ok(()));
        for (object, _) in image.tiers.intents.iter().filter(|(_, intent)| !image.serves(intent.node)) {
            self.world.propose(Change::Abandon(*object)).await?;
        }
        for _ in 0..PASSES_MAX {
            let (image, mut pages) = (self.world.image(), Vec::new());
            for (&topic, tiered_topic) in &image.tiers.shelves {
                let Some(known) = image.topic_by_id(topic) else { continue };
                let (log, mut starts) = (whole_log(known, &image, &self.settings.defaults), Vec::new());
                for (&index, history) in &tiered_topic.histories {
                    let start = retained_from(history, &log, self.world.wall_ms());
                    starts.extend((start > history.start).then_some((index, start)));
                    let page = history
                        .spans
                        .iter()
                        .find(|span| span.level > 0 || span.end > start)
                        .filter(|span| span.level > 0);
                    pages.extend(page.map(|&span| {
                        (topic, PartitionSpan { folder: tiered_topic.folder, index, span }, start)
                    }));
                }
                for starts in starts.chunks(ITEMS_MAX).map(<[_]>::to_vec) {
                    let controller = Some(self.settings.node);
                    self.world
                        .propose(Change::Trim { topic, folder: tiered_topic.folder, controller, starts })
                        .await?;
                }
            }
            let mut has_unfolded = false;
            for (topic, place, start) in pages {
                let (partition, page) = (PartitionId { topic, index: place.index }, place.span.extent);
                match self.page(place).await.map(|spans| unfolded(&place.span, spans, start)) {
                    Ok(Some(spans)) => {
                        self.world.propose(Change::Unfold { partition, page, spans }).await?;
                        has_unfolded = true;
                    }
                    Ok(None) => {}
                    // One page that is archived must not end retention for all other partitions.
                    Err(fault) if result.is_ok() => result = Err(fault),
                    Err(fault) => return Err(fault),
                }
            }
            if !has_unfolded {
                break;
            }
        }
        result
    }

    /// Deletes the manifests that are no longer kept, and the garbage that none of the others needs.
    async fn purge(&self, maintenance: &mut BucketMaintenance, manifests: &[Listed]) -> Result<(), Fault> {
        let Some(oldest) = self.oldest_kept(manifests) else { return Ok(()) };
        assert!(manifests.len() - oldest >= GENERATIONS, "enough manifests outlast the loss of some");
        self.delete_listed(&manifests[..oldest]).await?;
        let (image, now) = (self.world.image(), self.world.now());
        maintenance.deleted.retain(|garbage, _| image.tiers.garbage.contains_key(garbage));
        if image.tiers.garbage.is_empty() {
            return Ok(());
        }
        // If it is damaged, a later one takes its place in time.
        let Some(manifest) = unless_lost(self.read_manifest(&manifests[oldest].name).await)? else {
            return Ok(());
        };
        let decided = manifest.tiers.garbage;
        let (mut names, mut first, mut last, mut objects) =
            (Vec::new(), Vec::new(), Vec::new(), BTreeSet::new());
        for (garbage, _) in image.tiers.garbage.iter().filter(|(of, since)| decided.get(*of) == Some(since)) {
            let is_last = match maintenance.deleted.get(garbage) {
                Some(at) if now < *at + 2 * REQUEST_TIME_MAX => continue,
                at => at.is_some(),
            };
            match garbage {
                Garbage::Object(folder, object) => _ = objects.insert((*folder, *object)),
                Garbage::Folder(folder) if folders(&image).all(|used| used != *folder) => {
                    names.extend(
                        self.world.list(&folder_name(*folder)).await?.into_iter().map(|(name, _)| name),
                    );
                }
                // The restore of an older release has left these.
                Garbage::Folder(_) | Garbage::Cluster(_) => {}
            }
            if is_last { &mut last } else { &mut first }.push(garbage.clone());
        }
        names.extend(
            objects
                .iter()
                .filter(|(_, object)| *object < FIRST_GAP_NUMBER)
                .map(|(folder, object)| object_name(*folder, *object)),
        );
        let mut patched = Vec::from_iter(objects.iter().map(|(folder, _)| *folder));
        patched.dedup();
        for folder in patched {
            let patches = self.world.list(&patches_name(folder)).await?.into_iter().map(|(name, _)| name);
            names.extend(
                patches.filter(|name| {
                    parse_name(name).is_some_and(|(_, of, _)| objects.contains(&(folder, of)))
                }),
            );
        }
        // The round may have taken long enough for a restore to take over.
        if !names.is_empty() && self.own_claim().await?.is_empty() {
            return Ok(());
        }
        self.world.delete(names).await?;
        maintenance.deleted.extend(first.into_iter().map(|garbage| (garbage, self.world.now())));
        for garbage in last.chunks(ITEMS_MAX) {
            self.world.propose(Change::Purged(garbage.to_vec())).await?;
        }
        Ok(())
    }
}
