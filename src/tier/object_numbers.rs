//! Keeps a cluster whose metadata has gone back, as after `restore node`, from harming what it wrote before.
//!
//! Such a cluster would use offsets again, and take committed uploads for abandoned ones. So each node compares the
//! bucket with its metadata before it writes anything. Apart from that, object numbers leap to the clock with each start
//! of a node, so that none is used again even where its object is deleted or still on its way.

use futures_util::future::try_join_all;
use highwater_metadata::tiers::{Change, Folder, Tiers};
use highwater_shards::ids::ProducerId;

use crate::format::{folder_name, object_name, parse_name};
use crate::manifests::folders;
use crate::{Fault, Tier, World};

/// A cluster may have given out so many more numbers than the bucket shows.
pub(crate) const NUMBERS_SKIPPED: u64 = 1 << 32;
const NUMBERS_PER_MS: u64 = 1 << 20;
/// So many folders are listed at once.
const LISTINGS_MAX: usize = 16;

/// How far uploads have come, as the bucket shows.
#[derive(Default)]
pub(crate) struct UploadProgress {
    object_next: u64,
    /// The uploads that were open then, if a manifest says.
    intents: Option<Vec<u64>>,
}

impl UploadProgress {
    fn is_ahead_of(&self, own: &Tiers) -> bool {
        let has_ended = |object| self.intents.as_ref().is_some_and(|open| !open.contains(object));
        own.object_next < self.object_next
            || (own.object_next == self.object_next && own.intents.keys().any(has_ended))
    }
}

impl<W: World> Tier<W> {
    /// Fails if the bucket is newer than the metadata. Metadata never goes back while a node runs, so one success lasts.
    pub(crate) async fn check_current(&self) -> Result<(), Fault> {
        if self.is_current.get() {
            return Ok(());
        }
        let is_behind = |seen: &UploadProgress| seen.is_ahead_of(&self.world.image().tiers);
        if !self.newer.borrow().as_ref().is_some_and(is_behind) {
            let seen = self.newest_uploads().await?;
            if is_behind(&seen) {
                self.catch_up().await?;
            }
            self.is_current.set(!is_behind(&seen));
            self.newer.replace(Some(seen).filter(is_behind));
        }
        let words = "the bucket is newer than this cluster's metadata, as after `restore node`, so nothing in it is \
                     written or deleted: `highwater restore bucket` in a new cluster brings back all that it holds; \
                     `highwater bucket resume` goes on without its newer records";
        if self.is_current.get() { Ok(()) } else { Err(Fault::Other(words.into())) }
    }

    async fn newest_uploads(&self) -> Result<UploadProgress, Fault> {
        let image = self.world.image();
        let manifest =
            self.newest_manifest(&self.manifests(&image.cluster_id).await?, &mut Vec::new()).await?;
        let mut seen = manifest.map_or_else(UploadProgress::default, |(saved, _)| UploadProgress {
            object_next: saved.tiers.object_next,
            intents: Some(saved.tiers.intents.keys().copied().collect()),
        });
        let list = async |folder: &Folder| {
            let after = image.tiers.object_next.checked_sub(1).map(|last| object_name(*folder, last));
            self.world.list_dated(&folder_name(*folder), after.as_deref()).await
        };
        for some in Vec::from_iter(folders(&image)).chunks(LISTINGS_MAX) {
            for listed in try_join_all(some.iter().map(list)).await?.iter().flatten() {
                if let Some((_, object, false)) = parse_name(&listed.name)
                    && object >= seen.object_next
                {
                    seen = UploadProgress { object_next: object + 1, intents: None };
                }
            }
        }
        Ok(seen)
    }

    /// Returns once this node's metadata is as new as the cluster's was at the call.
    pub(crate) async fn catch_up(&self) -> Result<(), Fault> {
        self.world.propose(Change::Purged(Vec::new())).await
    }

    /// Has object numbers go on from the clock, and from `least` at least.
    pub(crate) async fn skip_numbers(&self, least: u64, producer_id_next: ProducerId) -> Result<(), Fault> {
        let of_clock = self.world.wall_ms().clamp(0, 1 << 42).cast_unsigned() * NUMBERS_PER_MS;
        let object_next = least.max(of_clock + self.world.random() % NUMBERS_PER_MS);
        self.world.propose(Change::Inherit { object_next, producer_id_next, garbage: Vec::new() }).await
    }

    /// Lets a cluster write again whose bucket is newer than its metadata. The newer objects stay, and are not read.
    /// Returns `false` if there was no need.
    pub async fn resume(&self) -> Result<bool, Fault> {
        self.judge_claims().await?;
        match self.check_current().await {
            Err(_) if self.newer.borrow().is_some() => {}
            result => return result.map(|()| false),
        }
        for (object, intent) in self.world.image().tiers.intents.clone() {
            self.disown(intent.folder, object).await?;
        }
        self.skip_numbers(self.newest_uploads().await?.object_next + NUMBERS_SKIPPED, ProducerId(0)).await?;
        self.own_claim().await.map(|_| true)
    }
}
