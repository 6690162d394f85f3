//! Writes objects once, keeps generations of them, and reads what an object says of itself.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater_metadata::declarations::DELETE_DELAY_MS;
use highwater_metadata::tiers::{Folder, Span};

use crate::format::{ObjectFooter, folder_name, parse_name};
use crate::{Fault, Listed, Tier, World};

/// So many manifests are kept at least, and as many generations of each node's offsets.
pub(crate) const GENERATIONS: usize = 3;
/// What has not changed is written anew after so many intervals, in case its copies have been damaged.
pub(crate) const REFRESH_INTERVALS: u32 = 60;
/// No footer is longer.
const FOOTER_BYTES_MAX: u64 = 40 * 1024;

/// What a listing shows under one object number.
#[derive(Default)]
pub(crate) struct InventoryEntry {
    pub original: Option<Listed>,
    pub patches: Vec<Listed>,
}

/// The objects of a folder, by number.
pub(crate) type FolderInventory = BTreeMap<u64, InventoryEntry>;

pub(crate) fn inventories(all: Vec<Listed>) -> BTreeMap<Folder, FolderInventory> {
    let mut folders: BTreeMap<Folder, FolderInventory> = BTreeMap::new();
    for listed in all {
        let Some((folder, object, is_patch)) = parse_name(&listed.name) else { continue };
        let entry = folders.entry(folder).or_default().entry(object).or_default();
        match is_patch {
            true => entry.patches.push(listed),
            false => entry.original = Some(listed),
        }
    }
    folders
}

/// Whether the span's object exists, and is long enough for it.
pub(crate) fn is_listed(inventory: &FolderInventory, Span { extent, .. }: &Span) -> bool {
    let original = inventory.get(&extent.object).and_then(|entry| entry.original.as_ref());
    original.is_some_and(|listed| listed.bytes >= extent.at.saturating_add(extent.len.into()))
}

/// Turns the loss of an object into `None`, and passes other faults on.
pub(crate) fn unless_lost<T>(result: Result<T, Fault>) -> Result<Option<T>, Fault> {
    match result {
        Err(fault) if fault.is_loss() => Ok(None),
        other => other.map(Some),
    }
}

impl<W: World> Tier<W> {
    /// Writes a new object. If the name is taken by the same bytes, the request has only been repeated.
    pub(crate) async fn create(&self, name: &str, bytes: Bytes) -> Result<(), Fault> {
        match self.world.put(name, bytes.clone()).await {
            Err(Fault::Exists(_)) if self.world.get(name, None).await.is_ok_and(|found| found == bytes) => {
                Ok(())
            }
            result => result,
        }
    }

    /// Returns the position of the first generation to keep, of `all` from the oldest on. It was the latest when the
    /// delay of deletions began, or is older. `None` means that there is no such generation yet.
    pub(crate) fn oldest_kept(&self, all: &[Listed]) -> Option<usize> {
        let agreed_ms = self.world.image().agreed_as(DELETE_DELAY_MS);
        let delay_ms = agreed_ms.unwrap_or(self.safeguards.delete_delay.as_millis() as i64);
        let is_aged =
            |of: &Listed| delay_ms == 0 || of.modified_ms.saturating_add(delay_ms) <= self.world.wall_ms();
        all[..all.len().saturating_sub(GENERATIONS - 1)].iter().rposition(is_aged)
    }

    pub(crate) async fn delete_listed(&self, all: &[Listed]) -> Result<(), Fault> {
        self.world.delete(all.iter().map(|of| of.name.clone()).collect()).await
    }

    pub(crate) async fn inventory(&self, folder: Folder) -> Result<FolderInventory, Fault> {
        let listed = self.world.list_dated(&folder_name(folder), None).await?;
        Ok(inventories(listed).remove(&folder).unwrap_or_default())
    }

    /// Reads the footer of an object that has so many `bytes`.
    pub(crate) async fn footer(&self, name: &str, bytes: u64) -> Result<ObjectFooter, Fault> {
        // The second attempt tells damage on the way from damage in the bucket.
        for _ in (0..2).filter(|_| bytes > 0) {
            let tail = self.world.get(name, Some(bytes.saturating_sub(FOOTER_BYTES_MAX)..bytes)).await?;
            if let Some(footer) = ObjectFooter::parse(&tail) {
                return Ok(footer);
            }
        }
        Err(Fault::Damaged(name.into()))
    }

    /// Returns the spans that an object holds, as a commit of all would have them. The patches of a lost object speak
    /// for it. An object of which nothing is known has no parts.
    pub(crate) async fn contents(&self, object: u64, entry: &InventoryEntry) -> Result<ObjectFooter, Fault> {
        let mut all = ObjectFooter::default();
        for (at, listed) in entry.original.iter().chain(&entry.patches).enumerate() {
            let Some(footer) = unless_lost(self.footer(&listed.name, listed.bytes).await)? else { continue };
            all.parts.extend(footer.parts);
            all.label = all.label.or(footer.label);
            if at == 0 && entry.original.is_some() {
                break;
            }
        }
        let sharers = all.parts.len() as u32;
        all.parts
            .iter_mut()
            .for_each(|part| (part.span.extent.object, part.span.sharers) = (object, sharers));
        Ok(all)
    }
}
