//! Decides which windows to prefetch for a sequential reader. This module does no I/O.
//!
//! A disk is fast only with several reads in flight, so a reader gets up to [`WINDOWS_MAX`] windows ahead. Many logs
//! that are read at once get fewer and smaller windows each.
//!
//! A window begins at a frame. The segment's index says where frames begin in bytes that have not arrived yet. Without
//! the index, the next window is known only when the one before it is there.

use super::super::disk::SegmentName;
use super::super::segment::index::{INTERVAL_BYTES, IndexEntry};
use super::shared::ReaderShared;
use super::windows::WindowKey;

/// How far a reader is prefetched for, in windows of the full size.
const WINDOWS_MAX: u64 = 4;
/// Maximum number of windows that one look ahead passes.
const STEPS_MAX: usize = 16;
/// Windows do not shrink below this size, however many logs are read.
const WINDOW_BYTES_MIN: u64 = 2 * INTERVAL_BYTES;

/// What a sequential reader will need next.
#[derive(Debug, Default)]
pub(super) struct PrefetchPlan {
    pub windows: Vec<(WindowKey, u32)>,
    /// A segment whose index would let the plan reach further, and the segment's size.
    pub index: Option<(SegmentName, u64)>,
}

/// Returns the size of a log's windows, given its fair share of the cache and the full size.
pub(super) fn window_bytes(shared: &ReaderShared, read_bytes: u32) -> u64 {
    (shared.windows.fair_bytes() as u64 / 2).max(WINDOW_BYTES_MIN).min(read_bytes.into())
}

/// Plans the reads of `segments`. Each comes as the place of the first frame that is wanted, and its size.
pub(super) fn plan(
    shared: &mut ReaderShared,
    segments: impl Iterator<Item = (WindowKey, u64)>,
    read_bytes: u32,
) -> PrefetchPlan {
    let window = window_bytes(shared, read_bytes);
    let mut left = (shared.windows.fair_bytes() as u64).clamp(window, WINDOWS_MAX * u64::from(read_bytes));
    // An index says nothing about windows that are shorter than the distance of its entries.
    let has_use_for_index = window >= INTERVAL_BYTES;
    let (mut plan, mut steps) = (PrefetchPlan::default(), 0);
    for ((name, mut position), size) in segments {
        let entries = shared.indexes.get(name).map(|index| index.entries());
        // A read of an adopted file returns one extent, which may be much less than a window.
        let one_read = if name.is_adopted() { INTERVAL_BYTES } else { window };
        if entries.is_none() && has_use_for_index && size > position + one_read {
            plan.index.get_or_insert((name, size));
        }
        let entries = entries.filter(|_| has_use_for_index).unwrap_or_default();
        while position < size {
            if left == 0 || steps == STEPS_MAX {
                return plan;
            }
            let (boundary, end) = match shared.windows.reach((name, position)) {
                Some(reach) => reach,
                // A short remainder may still grow, and allow one larger read.
                None if size - position < INTERVAL_BYTES.min(window) && !name.is_adopted() => break,
                None => {
                    // One extent of an adopted file is one disk read, however little of it is this log's.
                    let most = if name.is_adopted() && !entries.is_empty() { 1 } else { window };
                    let end = end_of_window(entries, position, position + most, size)
                        .unwrap_or(position + window)
                        .min(size);
                    let Ok(len) = u32::try_from(end - position) else { return plan };
                    plan.windows.push(((name, position), len));
                    (position, end)
                }
            };
            let next = if end >= size { size } else { last_frame(entries, end).max(boundary) };
            if next <= position {
                return plan;
            }
            left = left.saturating_sub(if name.is_adopted() { window } else { next - position });
            (position, steps) = (next, steps + 1);
        }
    }
    plan
}

/// Returns the last indexed position up to `end`, or 0.
fn last_frame(entries: &[IndexEntry], end: u64) -> u64 {
    entries[..entries.partition_point(|entry| entry.position <= end)].last().map_or(0, |entry| entry.position)
}

/// Returns where to end a window so that no frame is cut: at `wished` or before, or else behind one large batch.
fn end_of_window(entries: &[IndexEntry], start: u64, wished: u64, size: u64) -> Option<u64> {
    if wished >= size {
        return Some(size);
    }
    // The index may lack its end, as after a crash.
    let behind = entries.get(entries.partition_point(|entry| entry.position <= wished))?.position;
    Some(Some(last_frame(entries, wished)).filter(|&before| before > start).unwrap_or(behind))
}
