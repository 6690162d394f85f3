//! Downloads checked ranges of objects, each once for all who want it, and keeps the latest ones in memory.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, Shared};
use highwater_metadata::tiers::{Extent, Folder};

use crate::format::{checksum, object_name};
use crate::{Fault, Tier, World};

/// What an entry takes beside its bytes. It also bounds the number of requests in flight.
const ENTRY_BYTES: u64 = 16 * 1024;
/// How long a failure is remembered, so that clients who try again at once cost no requests.
const FAULT_TIME: Duration = Duration::from_millis(250);

type Download = Shared<LocalBoxFuture<'static, Result<Bytes, Fault>>>;
type Key = (u64, u64);

#[derive(Default)]
pub(crate) struct Cache {
    entries: BTreeMap<Key, Entry>,
    /// The entries that have arrived, least recently used first.
    idle: BTreeMap<u64, Key>,
    uses: u64,
    pub bytes: u64,
    loading_bytes: u64,
}

struct Entry {
    download: Download,
    bytes: u64,
    /// Its key in `idle`.
    used: Option<u64>,
}

impl Cache {
    fn touch(&mut self, key: Key) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        self.uses += 1;
        entry.used.replace(self.uses).into_iter().for_each(|before| _ = self.idle.remove(&before));
        self.idle.insert(self.uses, key);
    }

    fn remove(&mut self, key: Key) {
        if let Some(entry) = self.entries.remove(&key) {
            self.bytes -= entry.bytes;
            entry.used.into_iter().for_each(|used| _ = self.idle.remove(&used));
        }
    }
}

impl<W: World> Tier<W> {
    pub(crate) async fn load(self: &Rc<Self>, folder: Folder, extent: Extent) -> Result<Bytes, Fault> {
        loop {
            match self.begin_load(folder, extent, self.settings.cache_bytes) {
                Some(download) => return download.await,
                None => self.world.sleep(Duration::from_millis(5)).await,
            }
        }
    }

    /// Returns the download of `extent`, or `None` if more than `loading_max` bytes would be on their way.
    pub(crate) fn begin_load(
        self: &Rc<Self>,
        folder: Folder,
        extent: Extent,
        loading_max: u64,
    ) -> Option<Download> {
        let (cache, key) = (&mut *self.cache.borrow_mut(), (extent.object, extent.at));
        if let Some(Entry { download, used, .. }) = cache.entries.get(&key) {
            let download = download.clone();
            used.is_some().then(|| cache.touch(key));
            return Some(download);
        }
        let bytes = u64::from(extent.len) + ENTRY_BYTES;
        if cache.loading_bytes > 0 && cache.loading_bytes + bytes > loading_max {
            return None;
        }
        while cache.bytes + bytes > self.settings.cache_bytes
            && let Some((_, oldest)) = cache.idle.pop_first()
        {
            cache.remove(oldest);
        }
        let download = Rc::clone(self).download(folder, extent).boxed_local().shared();
        cache.entries.insert(key, Entry { download: download.clone(), bytes, used: None });
        (cache.bytes, cache.loading_bytes) = (cache.bytes + bytes, cache.loading_bytes + bytes);
        let (tier, own) = (Rc::clone(self), download.clone());
        self.world.spawn(Box::pin(async move {
            if own.await.is_ok() {
                tier.cache.borrow_mut().touch(key);
            } else {
                tier.world.sleep(FAULT_TIME).await;
                tier.cache.borrow_mut().remove(key);
            }
            tier.cache.borrow_mut().loading_bytes -= bytes;
        }));
        Some(download)
    }

    async fn download(self: Rc<Self>, folder: Folder, extent: Extent) -> Result<Bytes, Fault> {
        let name = object_name(folder, extent.object);
        let bytes = self.world.get(&name, Some(extent.at..extent.at + u64::from(extent.len))).await?;
        self.watch.borrow_mut().status.downloaded_bytes += bytes.len() as u64;
        if checksum(&bytes) != extent.crc {
            return Err(Fault::Damaged(name));
        }
        // A small answer may lie in a large buffer of the connection.
        Ok(if bytes.len() < 512 * 1024 { Bytes::copy_from_slice(&bytes) } else { bytes })
    }
}
