//! A run: waiting records in the order of their times, as pages in the ledger. These types are format 2 of the ledger.
//!
//! A page begins with its height. One of height 0 holds [`ParkedRecord`] records, and any other the offsets of lower pages.
//! So a run's description grows only with the logarithm of its length.

use std::collections::VecDeque;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::slot::RecordSlot;

/// A record in a page.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ParkedRecord<'a> {
    pub offset: u64,
    pub slot: RecordSlot,
    /// The record itself, or nothing. It saves reading a whole batch for each record that is due.
    #[serde(serialize_with = "crate::serialize_bytes")]
    pub copy: &'a [u8],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PageLink {
    pub at: u64,
    height: u8,
}

/// A place in the ledger.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LedgerPosition {
    pub offset: u64,
    /// About how much was ever written before it.
    pub bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SortedRun {
    links: VecDeque<PageLink>,
    /// So many bytes of the first page's records were taken.
    taken: usize,
    /// No record is due before this. A negative time also says [`Self::outdated_until`].
    pub due_ms: i64,
    pub count: u64,
    pub bytes: u64,
    /// Covers all records that it has had. Those behind its end are void, because the log was truncated.
    pub offsets: Range<u64>,
    /// No page lies before this.
    pub oldest: LedgerPosition,
    /// Whether the records wait for their dead letters, and not for a time.
    pub awaits_dead_letters: bool,
}

/// A page is gone, or is not what its run says.
pub(crate) struct PageLost;

impl SortedRun {
    /// Returns the offset of the page to read next, or `None` if the run is used up.
    pub fn next_page(&self) -> Option<u64> {
        self.links.front().map(|link| link.at)
    }

    /// Returns the time up to which its records are recalled at once, because they may not have to wait so long any more.
    pub fn outdated_until(&self) -> Option<i64> {
        (self.due_ms < 0).then(|| self.due_ms.saturating_neg())
    }

    /// Sets [`Self::outdated_until`], if it may have such records. Older releases take it for a lower bound, as it is.
    pub fn outdate(&mut self, until_ms: i64) {
        if !self.awaits_dead_letters && self.due_ms <= until_ms {
            self.due_ms = self.due_ms.min(until_ms.saturating_neg());
        }
    }

    pub fn memory_bytes(&self) -> usize {
        2 * size_of::<Self>() + self.links.len() * size_of::<PageLink>()
    }

    /// Returns the first record and its encoding, given the next page. `None` says that another page is next now.
    pub fn peek<'p>(&mut self, page: &'p [u8]) -> Result<Option<(ParkedRecord<'p>, &'p [u8])>, PageLost> {
        let (link, (height, body)) = self.links.front().zip(page.split_first()).ok_or(PageLost)?;
        if *height != link.height {
            return Err(PageLost);
        }
        if let Some(height) = height.checked_sub(1) {
            let lower: Vec<u64> = postcard::from_bytes(body).map_err(|_| PageLost)?;
            self.links.pop_front();
            lower.into_iter().rev().for_each(|at| self.links.push_front(PageLink { at, height }));
            return Ok(None);
        }
        // Pages of records are written in their order, and before the pages that name them.
        self.oldest.offset = link.at;
        let rest = body.get(self.taken..).ok_or(PageLost)?;
        let (first, behind) = postcard::take_from_bytes::<ParkedRecord<'_>>(rest).map_err(|_| PageLost)?;
        self.due_ms = first.slot.due_ms;
        Ok(Some((first, &rest[..rest.len() - behind.len()])))
    }

    /// Removes the record that [`Self::peek`] has returned. Returns whether the page has more.
    pub fn pop(&mut self, page: &[u8], encoded: &[u8]) -> bool {
        self.taken += encoded.len();
        self.count = self.count.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(encoded.len() as u64);
        let has_more = 1 + self.taken < page.len();
        if !has_more {
            self.links.pop_front();
            self.taken = 0;
        }
        has_more
    }

    /// Adds a run whose records are not due before any of this one's.
    pub fn append(&mut self, later: Self) {
        self.links.extend(later.links);
        (self.count, self.bytes) =
            (self.count.saturating_add(later.count), self.bytes.saturating_add(later.bytes));
        self.offsets = self.offsets.start.min(later.offsets.start)..self.offsets.end.max(later.offsets.end);
    }

    /// Returns so many neighbouring links of one height, and the page that can replace them.
    pub fn index(&self, count: usize) -> Option<(Vec<PageLink>, Vec<u8>)> {
        let unread = Vec::from_iter(self.links.iter().skip(1).copied());
        let links = unread.chunk_by(|a, b| a.height == b.height).find_map(|same| same.get(..count))?;
        let offsets = Vec::from_iter(links.iter().map(|link| link.at));
        let page = postcard::to_extend(&offsets, vec![links[0].height.checked_add(1)?]);
        Some((links.to_vec(), page.expect("a vector takes everything")))
    }

    /// Replaces the links of [`Self::index`] by its page at `at`, unless the run has reached them meanwhile.
    pub fn on_indexed(&mut self, links: &[PageLink], at: u64) {
        if let Some(from @ 1..) =
            self.links.make_contiguous().windows(links.len()).position(|some| some == links)
        {
            self.links.drain(from + 1..from + links.len());
            self.links[from] = PageLink { at, height: links[0].height + 1 };
        }
    }
}

/// Fills the pages of a new run.
#[derive(Debug, Default)]
pub(crate) struct RunWriter {
    /// Its links count from the first page.
    run: SortedRun,
    /// The pages that the ledger writer has not taken yet.
    pub pages: Vec<Vec<u8>>,
}

impl RunWriter {
    pub fn bytes(&self) -> usize {
        self.run.bytes as usize
    }

    pub fn page_count(&self) -> u64 {
        self.run.links.len() as u64
    }

    pub fn push(
        &mut self,
        page_bytes: usize,
        ParkedRecord { offset, slot, .. }: ParkedRecord<'_>,
        encoded: &[u8],
    ) {
        let run = &mut self.run;
        if run.count == 0 {
            (run.due_ms, run.awaits_dead_letters, run.offsets) =
                (slot.due_ms, slot.dead_letter_cause.is_some(), offset..offset);
        }
        run.offsets = run.offsets.start.min(offset)..run.offsets.end.max(offset + 1);
        (run.count, run.bytes) = (run.count + 1, run.bytes + encoded.len() as u64);
        match self.pages.last_mut() {
            Some(page) if page.len() + encoded.len() <= page_bytes => page.extend_from_slice(encoded),
            _ => {
                run.links.push_back(PageLink { at: self.pages.len() as u64, height: 0 });
                self.pages.push([&[0], encoded].concat());
            }
        }
    }

    /// Returns the run, once its pages are stored from `first` on.
    pub fn finish(mut self, first: LedgerPosition) -> SortedRun {
        self.run.links.iter_mut().for_each(|link| link.at += first.offset);
        SortedRun { oldest: first, ..self.run }
    }
}
