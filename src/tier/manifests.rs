//! Saves the metadata in the bucket, in several generations.
//!
//! Garbage is deleted only once the oldest manifest that is kept names it. So each of them can be restored whole, and
//! the delay of deletions outlasts restarts and controllers.

use std::collections::BTreeMap;

use highwater_metadata::envelope::EnvelopeError;
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::snapshot;
use highwater_metadata::tiers::Folder;
use highwater_metadata::topic_config::whole_log;
use highwater_shards::ids::Revision;
use highwater_shards::sort;
use highwater_shards::time::Instant;

use crate::format::{cluster_folder, is_possible, manifest_name, manifest_number};
use crate::objects::{GENERATIONS, REFRESH_INTERVALS};
use crate::{Fault, Listed, Tier, World};

/// The last metadata that this node has saved.
#[derive(Default)]
pub(crate) struct SavedManifest {
    pub folders: Vec<Folder>,
    revision: Revision,
    /// The numbers of the first and the last manifest that hold it.
    first: (u64, u64),
    last: (u64, u64),
    at: Instant,
}

pub(crate) fn folders(image: &Image) -> impl Iterator<Item = Folder> {
    image.tiers.shelves.values().map(|tiered_topic| tiered_topic.folder)
}

fn has_possible_spans(image: &Image) -> bool {
    let mut histories = image.tiers.shelves.values().flat_map(|tiered_topic| tiered_topic.histories.values());
    histories.all(|history| history.spans.iter().all(is_possible))
}

impl<W: World> Tier<W> {
    /// Returns the manifests of a cluster, oldest first.
    pub(crate) async fn manifests(&self, cluster: &str) -> Result<Vec<Listed>, Fault> {
        let mut all = self.world.list_dated(&cluster_folder(cluster), None).await?;
        all.retain(|of| manifest_number(&of.name).is_some());
        sort::by_key(&mut all, |of| manifest_number(&of.name));
        Ok(all)
    }

    pub(crate) async fn read_manifest(&self, name: &str) -> Result<Image, Fault> {
        match snapshot::decode(&self.world.get(name, None).await?) {
            Ok(image) if has_possible_spans(&image) => Ok(image),
            Err(error @ EnvelopeError::Newer { .. }) => {
                Err(Fault::Other(format!("the object {name}: {error}")))
            }
            _ => Err(Fault::Damaged(name.into())),
        }
    }

    /// Returns the last of `all` that is sound. Adds those after it to `lost`.
    pub(crate) async fn newest_manifest(
        &self,
        all: &[Listed],
        lost: &mut Vec<String>,
    ) -> Result<Option<(Image, Listed)>, Fault> {
        for listed in all.iter().rev() {
            match self.read_manifest(&listed.name).await {
                Err(fault) if fault.is_loss() => lost.push(format!("a manifest: {fault}")),
                read => return Ok(Some((read?, listed.clone()))),
            }
        }
        Ok(None)
    }

    /// Names the damaged ones among this cluster's latest manifests and offsets.
    pub(crate) async fn damaged_generations(&self) -> Result<Vec<String>, Fault> {
        let (cluster, mut lost) = (self.world.image().cluster_id.clone(), Vec::new());
        for listed in self.manifests(&cluster).await?.iter().rev().take(GENERATIONS) {
            match self.read_manifest(&listed.name).await {
                Ok(_) | Err(Fault::Missing(_)) => {}
                Err(fault @ Fault::Damaged(_)) => lost.push(format!("a manifest: {fault}")),
                Err(fault) => return Err(fault),
            }
        }
        self.read_offsets(&cluster, i64::MAX, &mut lost).await?;
        Ok(lost.into_iter().map(|what| format!("{what}; a new generation will replace it")).collect())
    }

    /// Writes a manifest, unless `all` has enough copies of the present metadata.
    pub(crate) async fn save(&self, saved: &mut SavedManifest, all: &mut Vec<Listed>) -> Result<(), Fault> {
        let numbers = Vec::from_iter(all.iter().filter_map(|of| manifest_number(&of.name)));
        assert!(numbers.is_sorted(), "the last manifest has the highest number");
        let (highest, known) =
            (numbers.last().map_or(saved.last, |last| saved.last.max(*last)), self.world.image());
        let is_fresh = self.world.now() < saved.at + self.settings.interval * REFRESH_INTERVALS;
        let copies = numbers.iter().filter(|number| **number >= saved.first).count();
        if known.revision == saved.revision && copies >= GENERATIONS && is_fresh {
            return Ok(());
        }
        // A deposed controller must not put older metadata after its successor's.
        if highest.0 >= known.revision.0
            && highest != saved.last
            && known.feature_level >= FeatureLevel::TIERS
        {
            self.catch_up().await?;
        }
        let image = self.with_retention();
        // A request that fails may still take effect, so its number is spent.
        saved.last = (image.revision.0, 0).max((highest.0, highest.1.saturating_add(1)));
        let (name, bytes) = (manifest_name(&image.cluster_id, saved.last), snapshot::encode(&image));
        let listed = Listed { name, bytes: bytes.len() as u64, modified_ms: self.world.wall_ms() };
        self.create(&listed.name, bytes.into()).await?;
        all.push(listed);
        if image.revision != saved.revision {
            (saved.revision, saved.first, saved.folders) =
                (image.revision, saved.last, folders(&image).collect());
        }
        saved.at = self.world.now();
        Ok(())
    }

    /// Returns the metadata with the retention of each tiered topic as a setting of its own.
    fn with_retention(&self) -> Image {
        let mut image = Image::clone(&self.world.image());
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
        image
    }
}
