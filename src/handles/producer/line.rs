//! The calls that wait for room in a producer's buffer. Each partition has a line of its own, so that one which does not
//! get on delays no other. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

/// A call's number among all calls of its producer, and its partition.
pub(super) type Spot = (u64, u32);

pub(super) struct Lines<T> {
    by_partition: BTreeMap<u32, BTreeMap<u64, T>>,
    /// The first call of each line.
    heads: BTreeSet<Spot>,
}

impl<T> Default for Lines<T> {
    fn default() -> Self {
        Self { by_partition: BTreeMap::new(), heads: BTreeSet::new() }
    }
}

impl<T> Lines<T> {
    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }

    #[inline]
    pub fn has(&self, partition: u32) -> bool {
        !self.is_empty() && self.by_partition.contains_key(&partition)
    }

    /// Adds a call that is later than all others.
    pub fn push(&mut self, spot @ (number, partition): Spot, call: T) {
        let line = self.by_partition.entry(partition).or_default();
        if line.is_empty() {
            self.heads.insert(spot);
        }
        line.insert(number, call);
    }

    /// Returns the oldest call after the number `after` that is first in its line.
    pub fn head_after(&self, after: u64) -> Option<(Spot, &T)> {
        let spot @ (number, partition) = *self.heads.range((after + 1, 0)..).next()?;
        Some((spot, &self.by_partition[&partition][&number]))
    }

    pub fn remove(&mut self, spot @ (number, partition): Spot) -> Option<T> {
        let line = self.by_partition.get_mut(&partition)?;
        let call = line.remove(&number)?;
        self.heads.remove(&spot);
        match line.keys().next() {
            Some(next) => _ = self.heads.insert((*next, partition)),
            None => _ = self.by_partition.remove(&partition),
        }
        Some(call)
    }
}

/// How full a producer's buffer is.
///
/// A quarter of it is kept in equal shares for the partitions, since those without a leader would fill all of it. What a
/// partition has beyond its share is in the common part.
#[derive(Default)]
pub(super) struct Fill {
    share_bytes: usize,
    common_bytes_max: usize,
    common_bytes: usize,
    /// The size of all records that are not acknowledged yet.
    pub used_bytes: usize,
}

impl Fill {
    /// `own_bytes` says how much each partition has.
    pub fn divide(&mut self, buffer_bytes: usize, own_bytes: impl ExactSizeIterator<Item = usize> + Clone) {
        let (kept, before) = (if own_bytes.len() > 1 { buffer_bytes / 4 } else { 0 }, self.share_bytes);
        (self.share_bytes, self.common_bytes_max) = (kept / own_bytes.len().max(1), buffer_bytes - kept);
        let beyond = |share| own_bytes.clone().map(|own| own.saturating_sub(share)).sum::<usize>();
        self.common_bytes = self.common_bytes + beyond(self.share_bytes) - beyond(before);
    }

    /// Returns how much of `len` further bytes does not fit into a partition's share.
    fn beyond_share(&self, own_bytes: usize, len: usize) -> usize {
        len.saturating_sub(self.share_bytes.saturating_sub(own_bytes))
    }

    /// Whether a partition that has `own_bytes` may add `len` bytes.
    ///
    /// An empty partition with a leader may overdraw the common part by a record, or smaller records would overtake a large
    /// one for ever.
    #[inline]
    pub fn has_room(&self, own_bytes: usize, len: usize, is_offline: bool) -> bool {
        let (beyond, may_overdraw) = (self.beyond_share(own_bytes, len), own_bytes == 0 && !is_offline);
        let needed = if may_overdraw { 0 } else { beyond };
        beyond == 0 || self.used_bytes == 0 || self.common_bytes + needed <= self.common_bytes_max
    }

    /// Returns how much any partition may add.
    #[inline]
    pub fn common_room(&self) -> usize {
        self.common_bytes_max.saturating_sub(self.common_bytes)
    }

    #[inline]
    pub fn add(&mut self, own_bytes_before: usize, len: usize) {
        self.common_bytes += self.beyond_share(own_bytes_before, len);
        self.used_bytes += len;
    }

    pub fn free(&mut self, own_bytes_after: usize, len: usize) {
        self.common_bytes -= self.beyond_share(own_bytes_after, len);
        self.used_bytes -= len;
    }
}

/// Stands for the own bytes of a partition that is not known yet, and so has no share.
pub(super) const NO_SHARE: usize = usize::MAX;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_come_in_the_order_of_their_calls() {
        let mut lines = Lines::default();
        [(1, 7), (2, 7), (3, 0), (4, 7)].into_iter().for_each(|spot| lines.push(spot, ()));
        let head_after = |lines: &Lines<()>, after| lines.head_after(after).map(|(spot, ())| spot);
        assert_eq!([0, 1, 3].map(|after| head_after(&lines, after)), [Some((1, 7)), Some((3, 0)), None]);
        lines.remove((2, 7));
        lines.remove((1, 7));
        assert_eq!([0, 3].map(|after| head_after(&lines, after)), [Some((3, 0)), Some((4, 7))]);
        lines.remove((4, 7));
        assert!(!lines.has(7) && lines.has(0));
    }

    #[test]
    fn offline_partitions_leave_room_for_records_of_any_size() {
        for (len, taken) in [(10, [3250, 250, 250]), (700, [2800, 700, 0])] {
            let (mut fill, mut own) = (Fill::default(), [0; 3]);
            fill.divide(4000, [0; 4].into_iter());
            for own in &mut own {
                while fill.has_room(*own, len, true) {
                    fill.add(*own, len);
                    *own += len;
                }
            }
            assert_eq!(own, taken);
            assert!(fill.has_room(0, 9000, false) && fill.has_room(240, 10, false));
            fill.add(0, 9000);
            assert!(!fill.has_room(0, 9000, false), "only one record overdraws");
            fill.divide(4000, own.into_iter().chain([9000, 0]).collect::<Vec<_>>().into_iter());
            own.into_iter().chain([9000]).for_each(|own| fill.free(0, own));
            assert_eq!((fill.used_bytes, fill.common_bytes), (0, 0));
        }
    }
}
