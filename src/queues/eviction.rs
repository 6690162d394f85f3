//! Decides what stays in a queue's cache. A batch that goes leaves copies of the records that are needed soon.

use std::sync::Arc;

use highwater_metadata::group_config::ShareSettings;

use crate::QueueContext;
use crate::cache::{COPY_OVERHEAD_BYTES, UnpackedBatch};
use crate::window::DeliveryWindow;

/// Drops the batches in front whose records are all read and have no slots.
pub(crate) fn prune(window: &mut DeliveryWindow) {
    loop {
        let Some(first) = window.cache.batches().next() else { return };
        if first.offsets().end > window.state.next
            || window.state.slots().range(first.offsets()).next().is_some()
        {
            return;
        }
        window.cache.remove(&Arc::clone(first));
    }
}

pub(crate) struct EvictionBudget {
    /// These stay whatever their size, or the queue could not go on.
    kept: [Option<u64>; 3],
    /// What is left for copies of records that may be parked, and for those of the others.
    parkable_bytes: usize,
    other_bytes: usize,
    copy_bytes_max: usize,
    backs_off: bool,
}

impl EvictionBudget {
    /// `wanted` is the record that was just read again.
    pub fn new(
        cx: QueueContext,
        window: &DeliveryWindow,
        settings: &ShareSettings,
        wanted: Option<u64>,
    ) -> Self {
        Self {
            kept: [window.ready.first().copied(), window.dying.first().copied(), wanted],
            parkable_bytes: cx.grant.record_bytes / 2,
            other_bytes: cx.grant.record_bytes / if settings.is_timed { 4 } else { 2 },
            copy_bytes_max: cx.limits.copy_bytes(),
            backs_off: settings.backoff_ms > 0,
        }
    }

    /// Makes the cache fit: first without the batches that have nothing to deliver now, and then without those
    /// at the back.
    pub fn fit(mut self, window: &mut DeliveryWindow, bytes_max: usize) {
        let is_idle = |batch: &&Arc<UnpackedBatch>| {
            let sets = [&window.ready, &window.dying];
            batch.offsets().end <= window.state.next
                && sets.iter().all(|set| set.range(batch.offsets()).next().is_none())
        };
        let mut leaving = Vec::from_iter(window.cache.batches().filter(is_idle).cloned());
        while window.cache.bytes() > bytes_max && window.cache.batches().next().is_some() {
            let mut excess = if leaving.is_empty() { window.cache.bytes() - bytes_max } else { 0 };
            for batch in window.cache.batches().rev() {
                if excess == 0 {
                    break;
                }
                excess = excess.saturating_sub(batch.bytes());
                leaving.push(Arc::clone(batch));
            }
            leaving.sort_unstable_by_key(|batch| batch.offsets().start);
            // Records that are delivered soon are better kept as the batches in front.
            let are_last = leaving.len() == window.cache.batches().count();
            leaving.drain(..).for_each(|batch| self.evict(window, &batch, are_last));
        }
        window.cache.shrink_copies(bytes_max, &self.kept);
    }

    pub fn evict(&mut self, window: &mut DeliveryWindow, batch: &UnpackedBatch, copies_all: bool) {
        window.cache.remove(batch);
        for (&offset, slot) in window.state.slots().range(batch.offsets()) {
            let Some(at) = batch.position(offset) else { continue };
            let (size, is_held) = (batch.encoded(at).len(), window.is_held(offset));
            let waits =
                if is_held { self.backs_off } else { slot.due_ms > 0 && !window.ready.contains(&offset) };
            let left = if waits && slot.key.is_none() && size <= self.copy_bytes_max {
                &mut self.parkable_bytes
            } else if copies_all && !is_held {
                &mut self.other_bytes
            } else {
                &mut 0
            };
            let cost = size + COPY_OVERHEAD_BYTES;
            if (cost <= *left && !window.is_parking(offset)) || self.kept.contains(&Some(offset)) {
                *left = left.saturating_sub(cost);
                window.cache.copy_from(batch, at);
            }
        }
    }
}
