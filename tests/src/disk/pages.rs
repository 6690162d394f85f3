//! A segment or index file of the simulated disk, written through a simulated page cache.
//!
//! Each unsynced page keeps its older versions, because a power loss may restore any of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater_shards::log::disk::{FileNo, SECTOR};

use super::crash_odds::{CrashOdds, tear};
use super::sectors::SharedSectorFile;
use crate::rng::Rng;

/// Size of a page in bytes. A power loss keeps, loses or tears each page independently.
pub(super) const PAGE: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct PageFile {
    /// The content that readers see.
    data: Vec<u8>,
    dirty: BTreeMap<usize, DirtyPage>,
    /// The file's earlier lengths, starting with the durable length.
    /// Each length is tagged with the sequence number of the change that replaced it.
    lens: Vec<(u64, usize)>,
    /// The latest sync request covers all changes up to this sequence number.
    barrier: u64,
    /// Set if this segment is a hard link to a journal file. Holds the journal file's number when linked, and its data.
    pub(super) link: Option<(FileNo, SharedSectorFile)>,
}

/// A page whose visible content is not durable.
#[derive(Debug, Default)]
struct DirtyPage {
    /// The page's earlier versions, starting with the durable version. A version may be shorter than a full page.
    /// Each version is tagged with the sequence number of the change that replaced it.
    ///
    /// At most one version is saved between two sync requests.
    older: Vec<(u64, Bytes)>,
    /// Whether a sync of the page has failed. The kernel then treats
    /// the page as clean, and only another write makes it dirty again.
    given_up: bool,
}

impl PageFile {
    pub(super) fn len(&self) -> usize {
        self.link.as_ref().map_or(self.data.len(), |(_, file)| file.borrow().sectors() * SECTOR)
    }

    pub(super) fn read(&self, position: u64, len: u32) -> Bytes {
        if let Some((_, file)) = &self.link {
            return file.borrow().read(position, len);
        }
        let start = usize::try_from(position).unwrap_or(usize::MAX).min(self.data.len());
        let end = start.saturating_add(len as usize).min(self.data.len());
        Bytes::copy_from_slice(&self.data[start..end])
    }

    /// Writes the first `take` bytes of `parts` at `position`.
    /// The write stays unsynced until a sync covers the sequence number `number`.
    pub(super) fn write(&mut self, position: usize, parts: &[Bytes], take: usize, number: u64) {
        if take == 0 {
            return;
        }
        let end = position + take;
        self.touch(position, end, number);
        if end > self.data.len() {
            self.lens.push((number, self.data.len()));
            self.data.resize(end, 0);
        }
        let mut at = position;
        for part in parts {
            let n = part.len().min(end - at);
            self.data[at..at + n].copy_from_slice(&part[..n]);
            at += n;
        }
        assert_eq!(at, end, "no more is taken than there is");
    }

    pub(super) fn cut(&mut self, len: usize, number: u64) {
        if len >= self.data.len() {
            return;
        }
        self.touch(len, self.data.len(), number);
        self.lens.push((number, self.data.len()));
        self.data.truncate(len);
    }

    /// Adds the pages in the byte range `start..end` to the undo history, so that a power loss can restore them.
    /// `number` is the sequence number of the change that is about to modify the pages.
    fn touch(&mut self, start: usize, end: usize, number: u64) {
        for page in start / PAGE..end.div_ceil(PAGE) {
            let dirty = self.dirty.entry(page).or_default();
            dirty.given_up = false;
            if dirty.older.last().is_none_or(|&(last, _)| last <= self.barrier) {
                dirty.older.push((number, Bytes::copy_from_slice(of_page(&self.data, page))));
            }
        }
    }

    /// Records that a sync was requested. The sync will cover all changes with a sequence number up to `number`.
    pub(super) fn ask_sync(&mut self, number: u64) {
        self.barrier = number;
    }

    pub(super) fn sync(&mut self, up_to: u64) {
        self.dirty.retain(|_, dirty| {
            if !dirty.given_up {
                dirty.older.retain(|&(number, _)| number > up_to);
            }
            !dirty.older.is_empty()
        });
        self.lens.retain(|&(number, _)| number > up_to);
    }

    pub(super) fn fail_sync(&mut self) {
        self.dirty.values_mut().for_each(|dirty| dirty.given_up = true);
    }

    pub(super) fn lose_power(&mut self, odds: CrashOdds, rng: &mut Rng) {
        if let Some((_, file)) = &self.link {
            file.borrow_mut().lose_power(odds, rng);
        }
        let seen = self.data.len();
        let lens = std::mem::take(&mut self.lens);
        if let Some(&(_, durable)) = lens.first()
            && !odds.keeps(rng)
        {
            let least = lens.iter().map(|l| l.1).min().expect("there is one").min(seen);
            let most = lens.iter().map(|l| l.1).max().expect("there is one").max(seen);
            let any = rng.range(least as u64..most as u64 + 1);
            let len = if odds.tears(rng) { usize::try_from(any).expect("between two") } else { durable };
            self.data.resize(len, 0);
        }
        for (page, dirty) in std::mem::take(&mut self.dirty) {
            if odds.keeps(rng) {
                continue;
            }
            let is_torn = odds.tears(rng);
            let which = if is_torn { rng.index(dirty.older.len()) } else { 0 };
            let start = (page * PAGE).min(self.data.len());
            let end = (start + PAGE).min(self.data.len());
            if start == end {
                continue;
            }
            let place = &mut self.data[start..end];
            let older = &dirty.older[which].1;
            let n = older.len().min(place.len());
            if is_torn && rng.flip() {
                let mut whole = [0; PAGE];
                whole[..n].copy_from_slice(&older[..n]);
                tear(rng, place, &whole[..end - start]);
            } else {
                place[..n].copy_from_slice(&older[..n]);
                place[n..].fill(0);
            }
        }
    }

    /// Replaces the content durably.
    pub(super) fn overwrite(&mut self, content: Vec<u8>) {
        match &self.link {
            Some((_, file)) => file.borrow_mut().overwrite(content.into()),
            None => *self = Self { data: content, barrier: self.barrier, ..Self::default() },
        }
    }

    pub(super) fn flip(&mut self, at: usize, bit: usize) {
        match &self.link {
            Some((_, file)) => file.borrow_mut().flip(at / SECTOR, at % SECTOR * 8 + bit),
            None => self.data[at] ^= 1 << bit,
        }
    }
}

fn of_page(data: &[u8], page: usize) -> &[u8] {
    let start = (page * PAGE).min(data.len());
    &data[start..(start + PAGE).min(data.len())]
}
