//! Remembers the leader epochs of the entries that have passed through a replica, so that logs are compared without
//! reading them. This module is pure.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::log::Entry;

/// The oldest epoch is forgotten beyond this many.
const EPOCHS_MAX: usize = 64;

/// For each epoch, offsets that are known to have it. Epochs never fall along a log, so two entries tell the epoch of
/// all between them.
#[derive(Default)]
pub(crate) struct EpochCache(BTreeMap<u32, Range<u64>>);

impl EpochCache {
    pub fn epoch_at(&self, offset: u64) -> Option<u32> {
        self.0.iter().rev().find(|(_, known)| known.contains(&offset)).map(|(epoch, _)| *epoch)
    }

    /// Notes that the log has `entries` from the offset `first` on.
    pub fn learn(&mut self, mut first: u64, entries: &[Entry]) {
        for run in entries.chunk_by(|a, b| a.epoch == b.epoch) {
            let end = first + run.len() as u64;
            if self.0.len() == EPOCHS_MAX && !self.0.contains_key(&run[0].epoch) {
                self.0.pop_first();
            }
            let known = self.0.entry(run[0].epoch).or_insert(first..end);
            *known = known.start.min(first)..known.end.max(end);
            first = end;
        }
    }

    /// Forgets the offsets from `end` on.
    pub fn truncate(&mut self, end: u64) {
        self.0.retain(|_, known| {
            known.end = known.end.min(end);
            !known.is_empty()
        });
    }
}
