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

    pub fn has(&self, partition: u32) -> bool {
        self.by_partition.contains_key(&partition)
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
#[derive(Clone, Copy)]
pub(super) struct Fill {
    pub buffer_bytes: usize,
    pub used_bytes: usize,
    pub partitions: usize,
}

impl Fill {
    /// Whether a partition that takes `own_bytes` may add `len` bytes.
    ///
    /// The last quarter of the buffer is kept in equal shares for the partitions, since those without a leader would fill
    /// all of it. An empty partition takes a record of any size, or smaller ones would overtake a large one for ever.
    pub fn has_room(self, own_bytes: usize, len: usize) -> bool {
        let kept = if self.partitions > 1 { self.buffer_bytes / 4 } else { 0 };
        match own_bytes {
            0 => self.used_bytes <= self.buffer_bytes,
            _ if own_bytes + len <= kept / self.partitions => self.used_bytes + len <= self.buffer_bytes,
            _ => self.used_bytes + len <= self.buffer_bytes - kept,
        }
    }
}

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
    fn partitions_that_stand_leave_each_other_one_its_share() {
        let (mut fill, mut own) = (Fill { buffer_bytes: 4000, used_bytes: 0, partitions: 4 }, [0; 4]);
        for own in &mut own {
            while fill.has_room(*own, 10) {
                (*own, fill.used_bytes) = (*own + 10, fill.used_bytes + 10);
            }
        }
        assert_eq!(own, [3000, 250, 250, 250]);
        assert!(Fill { partitions: 1, used_bytes: 3990, ..fill }.has_room(3990, 10));
    }
}
