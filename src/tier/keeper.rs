//! What the controller does for the whole cluster: retention, manifests, and the deletion of garbage.
//!
//! Retention reads only committed histories, so a failed upload or a change of leader cannot count anything twice. A
//! keeper that has not heard of its successor does no harm: its trims are refused, and garbage stays garbage.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use highwater_metadata::image::Image;
use highwater_metadata::snapshot;
use highwater_metadata::tiers::{Change, Folder, Garbage, History, ITEMS_MAX};
use highwater_metadata::topic_config::whole_log;
use highwater_shards::ids::{Offset, PartitionId, Revision};
use highwater_shards::mail::LogConfig;
use highwater_shards::time::Instant;

use crate::format::{cluster_folder, folder_name, manifest_revision, object_name};
use crate::watch::Work;
use crate::{Fault, REQUEST_TIME_MAX, Tier, World};

const TICK: Duration = Duration::from_millis(500);
/// The most pages of one history that one round unfolds, so that the manifest does not wait for a huge deletion.
const PASSES_MAX: usize = 64;

#[derive(Default)]
struct Keeper {
    /// The revision of the last manifest that this node has written, and the folders that it has.
    saved: (Revision, Vec<Folder>),
    /// When garbage was first deleted. An upload may still have been under way, so it is deleted once more.
    deleted: BTreeMap<Garbage, Instant>,
}

fn folders(image: &Image) -> impl Iterator<Item = Folder> {
    image.tiers.shelves.values().map(|shelf| shelf.folder)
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
        let (mut keeper, mut due, mut has_failed) = (Keeper::default(), Instant::ZERO, false);
        loop {
            self.world.sleep(TICK).await;
            // Without a manifest that has its topic, an object could not be restored.
            let has_news = !has_failed && !folders(&self.world.image()).eq(keeper.saved.1.iter().copied());
            if !self.is_controller() || !self.is_owner.get() {
                self.note(Work::Keep, Ok(()));
            } else if has_news || self.world.now() >= due {
                let result = self.keep_once(&mut keeper).await;
                has_failed = result.is_err();
                due = self.world.now() + if has_failed { self.retry_time() } else { self.settings.interval };
                self.note(
                    Work::Keep,
                    result.map_err(|fault| format!("the manifest or retention is held up: {fault}")),
                );
            }
        }
    }

    async fn keep_once(self: &Rc<Self>, keeper: &mut Keeper) -> Result<(), Fault> {
        let Some(claim) = self.own_claim().await else { return Ok(()) };
        let signed = self.sign(&claim).await;
        let retained = self.retain().await;
        let saved = self.save(keeper).await;
        // A full bucket takes no manifest, and still gives up what the last one does not need.
        self.purge(keeper).await.and(signed).and(retained).and(saved)
    }

    async fn retain(self: &Rc<Self>) -> Result<(), Fault> {
        let (image, mut result) = (self.world.image(), Ok(()));
        for (object, _) in image.tiers.intents.iter().filter(|(_, intent)| !image.serves(intent.node)) {
            self.world.propose(Change::Abandon(*object)).await?;
        }
        for _ in 0..PASSES_MAX {
            let (image, mut pages) = (self.world.image(), Vec::new());
            for (&topic, shelf) in &image.tiers.shelves {
                let Some(known) = image.topic_by_id(topic) else { continue };
                let (log, mut starts) = (whole_log(known, &image, &self.settings.defaults), Vec::new());
                for (&index, history) in &shelf.histories {
                    let start = retained_from(history, &log, self.world.wall_ms());
                    starts.extend((start > history.start).then_some((index, start)));
                    let page = history
                        .spans
                        .iter()
                        .find(|span| span.level > 0 || span.end > start)
                        .filter(|span| span.level > 0);
                    pages.extend(page.map(|page| (shelf.folder, PartitionId { topic, index }, page.extent)));
                }
                for starts in starts.chunks(ITEMS_MAX).map(<[_]>::to_vec) {
                    let controller = Some(self.settings.node);
                    self.world
                        .propose(Change::Trim { topic, folder: shelf.folder, controller, starts })
                        .await?;
                }
            }
            let mut has_unfolded = false;
            for (folder, partition, page) in pages {
                // One page that is lost must not end retention for all other partitions.
                match self.page(folder, page).await {
                    Ok(spans) => {
                        has_unfolded = self
                            .world
                            .propose(Change::Unfold { partition, page, spans })
                            .await
                            .map(|()| true)?
                    }
                    Err(fault @ (Fault::Missing(_) | Fault::Damaged(_))) => result = Err(fault),
                    Err(fault) => return Err(fault),
                }
            }
            if !has_unfolded {
                break;
            }
        }
        result
    }

    /// Writes a manifest if the metadata has changed, and deletes the older ones.
    async fn save(&self, keeper: &mut Keeper) -> Result<(), Fault> {
        let mut image = Image::clone(&self.world.image());
        if image.revision == keeper.saved.0 {
            return Ok(());
        }
        // The defaults of a restored cluster may be shorter, and must not delete the history.
        for id in Vec::from_iter(image.tiers.shelves.keys().copied()) {
            let Some(topic) = image.topic_by_id(id) else { continue };
            let (log, mut config) =
                (whole_log(topic, &image, &self.settings.defaults), BTreeMap::clone(&topic.config));
            config.insert("cleanup.policy".into(), "delete".into());
            config.insert("retention.ms".into(), log.retention_ms.unwrap_or(-1).to_string());
            config.insert(
                "retention.bytes".into(),
                log.retention_bytes.map_or("-1".into(), |bytes| bytes.to_string()),
            );
            // They may exceed a default, but not a setting.
            for (local, limit) in [
                ("local.retention.ms", log.retention_ms),
                ("local.retention.bytes", log.retention_bytes.map(u64::cast_signed)),
            ] {
                let exceeds = |kept: i64| limit.is_some_and(|limit| kept == -1 || kept > limit);
                config.retain(|name, kept| name != local || !kept.parse().is_ok_and(exceeds));
            }
            image.put_topic_config(id, config);
        }
        let (folder, revision) = (cluster_folder(&image.cluster_id), image.revision);
        self.world
            .put(&format!("{folder}/manifest-{:020}", revision.0), snapshot::encode(&image).into())
            .await?;
        let names = self.world.list(&folder).await?.into_iter().map(|(name, _)| name);
        self.world
            .delete(names.filter(|name| manifest_revision(name).is_some_and(|of| of < revision.0)).collect())
            .await?;
        keeper.saved = (revision, folders(&image).collect());
        Ok(())
    }

    async fn purge(&self, keeper: &mut Keeper) -> Result<(), Fault> {
        let (image, now) = (self.world.image(), self.world.now());
        keeper.deleted.retain(|garbage, _| image.tiers.garbage.contains_key(garbage));
        let (mut names, mut first, mut last) = (Vec::new(), Vec::new(), Vec::new());
        for (garbage, _) in image.tiers.garbage.iter().filter(|(_, since)| **since <= keeper.saved.0) {
            let is_last = match keeper.deleted.get(garbage) {
                Some(at) if now < *at + 2 * REQUEST_TIME_MAX => continue,
                at => at.is_some(),
            };
            let folder = match garbage {
                Garbage::Object(folder, object) => {
                    names.push(object_name(*folder, *object));
                    None
                }
                Garbage::Folder(folder) => Some(folder_name(*folder)),
                // By then the nodes have saved the offsets that were restored.
                Garbage::Cluster(_) if !is_last => None,
                Garbage::Cluster(cluster) => {
                    names.extend(
                        self.claims()
                            .await?
                            .iter()
                            .filter(|claim| claim.cluster == *cluster)
                            .map(|claim| claim.name()),
                    );
                    Some(cluster_folder(cluster))
                }
            };
            if let Some(folder) = folder {
                names.extend(self.world.list(&folder).await?.into_iter().map(|(name, _)| name));
            }
            if is_last { &mut last } else { &mut first }.push(garbage.clone());
        }
        self.world.delete(names).await?;
        keeper.deleted.extend(first.into_iter().map(|garbage| (garbage, self.world.now())));
        for garbage in last.chunks(ITEMS_MAX) {
            self.world.propose(Change::Purged(garbage.to_vec())).await?;
        }
        Ok(())
    }
}
