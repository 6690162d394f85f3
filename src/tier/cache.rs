//! Downloads checked ranges of objects, each once for all who want it.
//!
//! A download is *unread* until a reader has taken its last batch. Nothing is downloaded ahead unless it fits beside
//! all that is unread, and so readers do not evict each other's bytes, however many they are.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, Shared};
use highwater_metadata::tiers::Extent;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use crate::format::checksum;
use crate::{Fault, Tier, World};

/// What an entry takes beside its bytes. It also bounds the number of requests in flight.
const ENTRY_BYTES: u64 = 16 * 1024;
/// How long a failure is remembered, so that clients who try again at once cost no requests.
const FAILURE_TTL: Duration = Duration::from_millis(250);
/// A reader who has not come back after this time is taken to have left.
pub(crate) const IDLE_TIME: Duration = Duration::from_secs(30);
/// The most bytes of several chunks in one request.
pub(crate) const RUN_BYTES_MAX: u64 = 4 << 20;

/// An object, and a position in it.
type ChunkKey = (Rc<str>, u64);
/// The chunks of one request by position, without those that are damaged.
type DownloadedChunks = Rc<LiteMap<u64, Bytes>>;
type SharedDownload = Shared<LocalBoxFuture<'static, Result<DownloadedChunks, Fault>>>;
/// Whether an entry is unread, and the number of its last use. The lowest is evicted first.
type EvictionRank = (bool, u64);

#[derive(Default)]
pub(crate) struct DownloadCache {
    entries: BTreeMap<ChunkKey, CachedDownload>,
    ranks: BTreeMap<EvictionRank, (ChunkKey, Instant)>,
    uses: u64,
    /// `loading_bytes <= bytes`, and `unread_bytes <= bytes`.
    pub bytes: u64,
    unread_bytes: u64,
    loading_bytes: u64,
}

struct CachedDownload {
    download: SharedDownload,
    end: u64,
    bytes: u64,
    rank: EvictionRank,
    is_loading: bool,
    /// Such an entry only spares the bucket requests, so it keeps no other download waiting.
    has_failed: bool,
}

impl DownloadCache {
    fn find(&self, name: &Rc<str>, extent: Extent) -> Option<(&ChunkKey, &CachedDownload)> {
        let before = self.entries.range(..=(Rc::clone(name), extent.at)).next_back();
        before.filter(|((of, _), entry)| of == name && extent.at < entry.end)
    }

    pub fn has(&self, name: &Rc<str>, extent: Extent) -> bool {
        self.find(name, extent).is_some()
    }

    /// Notes that a reader has taken all of `extent`.
    pub fn finish(&mut self, name: &Rc<str>, extent: Extent, now: Instant) {
        if let Some((key, entry)) = self.find(name, extent)
            && entry.end == extent.at + u64::from(extent.len)
        {
            self.touch(key.clone(), false, now);
        }
    }

    fn end_load(&mut self, key: &ChunkKey, bytes: u64) -> Option<&mut CachedDownload> {
        assert!(bytes <= self.loading_bytes, "a download ends once");
        self.loading_bytes -= bytes;
        let entry = self.entries.get_mut(key)?;
        entry.is_loading = false;
        Some(entry)
    }

    fn on_failed(&mut self, key: &ChunkKey, bytes: u64, now: Instant) {
        if let Some(entry) = self.end_load(key, bytes) {
            entry.has_failed = true;
        }
        self.touch(key.clone(), false, now);
    }

    fn touch(&mut self, key: ChunkKey, is_unread: bool, now: Instant) {
        if let Some(entry) = self.remove(&key) {
            let is_unread = is_unread && !entry.has_failed;
            self.insert(key, entry, is_unread, now);
        }
    }

    fn insert(&mut self, key: ChunkKey, mut entry: CachedDownload, is_unread: bool, now: Instant) {
        assert!(!(is_unread && entry.has_failed), "a failure keeps no other download waiting");
        self.uses += 1;
        entry.rank = (is_unread, self.uses);
        self.bytes += entry.bytes;
        self.unread_bytes += entry.bytes * u64::from(is_unread);
        self.ranks.insert(entry.rank, (key.clone(), now));
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: &ChunkKey) -> Option<CachedDownload> {
        let entry = self.entries.remove(key)?;
        self.bytes -= entry.bytes;
        self.unread_bytes -= entry.bytes * u64::from(entry.rank.0);
        assert!(self.unread_bytes <= self.bytes, "unread bytes are cached bytes");
        let ranked = self.ranks.remove(&entry.rank);
        assert!(ranked.is_some(), "each entry has a rank");
        Some(entry)
    }

    fn expire(&mut self, now: Instant) {
        while let Some((_, (key, used))) = self.ranks.range((true, 0)..).next()
            && *used + IDLE_TIME <= now
        {
            self.touch(key.clone(), false, now);
        }
    }

    fn shrink_to(&mut self, bytes: u64) {
        while self.bytes > bytes {
            let mut keys = self.ranks.values().map(|(key, _)| key);
            let Some(key) = keys.find(|key| !self.entries[*key].is_loading).cloned() else { return };
            self.remove(&key);
        }
    }
}

/// Returns the first of `extents`, and those after it that stay within `bytes_max` together with it.
pub(crate) fn run_of(extents: &[Extent], bytes_max: u64) -> &[Extent] {
    let fitting = extents.partition_point(|of| of.at + u64::from(of.len) - extents[0].at <= bytes_max);
    &extents[..fitting.max(1).min(extents.len())]
}

pub(crate) fn bytes_of(extents: &[Extent]) -> u64 {
    extents.iter().map(|of| u64::from(of.len)).sum()
}

impl<W: World> Tier<W> {
    /// Returns the first of these adjoining extents. If it has to be downloaded, the others come along.
    pub(crate) async fn load(self: &Rc<Self>, name: &Rc<str>, extents: &[Extent]) -> Result<Bytes, Fault> {
        let download = loop {
            let found = self
                .cache
                .borrow()
                .find(name, extents[0])
                .map(|(key, of)| (key.clone(), of.download.clone()));
            if let Some((key, download)) = found {
                self.cache.borrow_mut().touch(key, true, self.world.now());
                break download;
            }
            let loading = self.cache.borrow().loading_bytes;
            if loading == 0 || self.has_room(extents, self.settings.cache_bytes) {
                break self.begin_load(name, extents);
            }
            self.world.sleep(Duration::from_millis(2)).await;
        };
        download.await?.get(&extents[0].at).cloned().ok_or_else(|| Fault::Damaged(name.to_string()))
    }

    /// Begins a download that nobody waits for yet, of extents whose first is not cached. Returns `false` if there is
    /// no room. The rest of the cache is for those who do wait.
    pub(crate) fn prefetch(self: &Rc<Self>, name: &Rc<str>, extents: &[Extent]) -> bool {
        let has_room = self.has_room(extents, self.settings.cache_bytes / 8 * 5);
        if has_room {
            drop(self.begin_load(name, extents));
        }
        has_room
    }

    fn has_room(&self, extents: &[Extent], unread_bytes_max: u64) -> bool {
        let cache = &mut *self.cache.borrow_mut();
        cache.expire(self.world.now());
        cache.unread_bytes.max(cache.loading_bytes) + bytes_of(extents) + ENTRY_BYTES <= unread_bytes_max
    }

    fn begin_load(self: &Rc<Self>, name: &Rc<str>, extents: &[Extent]) -> SharedDownload {
        let (cache, key) = (&mut *self.cache.borrow_mut(), (Rc::clone(name), extents[0].at));
        let extents = Vec::from_iter(extents.iter().copied().take_while(|of| !cache.has(name, *of)));
        assert!(!extents.is_empty(), "what is cached is not downloaded again");
        let (count, end, bytes) =
            (extents.len(), key.1 + bytes_of(&extents), bytes_of(&extents) + ENTRY_BYTES);
        cache.shrink_to(self.settings.cache_bytes.saturating_sub(bytes));
        let (tier, own) = (Rc::clone(self), key.clone());
        let download = async move {
            let run = tier.download(&own.0, &extents).await?;
            tier.monitor.borrow_mut().status.downloaded_bytes += bytes_of(&extents);
            if run.len() == count {
                tier.cache.borrow_mut().end_load(&own, bytes);
            }
            Ok(run)
        };
        let download = download.boxed_local().shared();
        let entry = CachedDownload {
            download: download.clone(),
            end,
            bytes,
            rank: EvictionRank::default(),
            is_loading: true,
            has_failed: false,
        };
        cache.insert(key.clone(), entry, true, self.world.now());
        cache.loading_bytes += bytes;
        let (tier, own) = (Rc::clone(self), download.clone());
        self.world.spawn(Box::pin(async move {
            if !own.await.is_ok_and(|run| run.len() == count) {
                tier.cache.borrow_mut().on_failed(&key, bytes, tier.world.now());
                tier.world.sleep(FAILURE_TTL).await;
                let cache = &mut *tier.cache.borrow_mut();
                // It may have been evicted, and begun again.
                if cache.entries.get(&key).is_some_and(|entry| entry.has_failed) {
                    cache.remove(&key);
                }
            }
        }));
        download
    }

    /// Downloads adjoining extents past the cache.
    pub(crate) async fn download(&self, name: &str, extents: &[Extent]) -> Result<DownloadedChunks, Fault> {
        let (first, mut run) = (extents[0].at, LiteMap::new_vec());
        // The second attempt tells damage on the way from damage in the bucket.
        for _ in 0..2 {
            let all = self.world.get(name, Some(first..first + bytes_of(extents))).await?;
            // A small answer may lie in a large buffer of the connection.
            let all = if all.len() < 512 * 1024 { Bytes::copy_from_slice(&all) } else { all };
            for extent in extents {
                let at = (extent.at - first) as usize;
                let Some(bytes) = all.get(at..at + extent.len as usize) else { break };
                if checksum(bytes) == extent.crc {
                    run.insert(extent.at, all.slice_ref(bytes));
                }
            }
            if run.len() == extents.len() {
                break;
            }
        }
        Ok(Rc::new(run))
    }
}
