//! Ways to collect an iterator that compile to little code, for all but the hot paths. This module is pure.

use std::collections::BinaryHeap;

/// Stands in for `collect` and `sort`, each of which instantiates several sorting algorithms for its item type.
pub trait Collect: Iterator + Sized {
    /// Collects into a `BTreeMap` or `BTreeSet` by insertion. As with `collect`, the last value of a key wins.
    fn collect_tree<T: Default + Extend<Self::Item>>(self) -> T {
        let mut tree = T::default();
        tree.extend(self);
        tree
    }

    /// Returns the items in ascending order, by a heapsort. Equal items may change places.
    fn collect_sorted(self) -> Vec<Self::Item>
    where
        Self::Item: Ord,
    {
        BinaryHeap::from(Vec::from_iter(self)).into_sorted_vec()
    }

    /// Returns the distinct items in ascending order.
    fn collect_distinct(self) -> Vec<Self::Item>
    where
        Self::Item: Ord,
    {
        let mut items = self.collect_sorted();
        items.dedup();
        items
    }
}

impl<I: Iterator> Collect for I {}
