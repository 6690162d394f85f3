//! A queue for the entries of all batches in memory, which can be millions. A `VecDeque` would copy them all each time it
//! doubles, and appends would wait for tens of milliseconds.

use std::collections::VecDeque;
use std::ops::{Index, Range};

const PAGE_ITEMS: usize = 1024;

#[derive(Debug)]
pub struct PagedQueue<T> {
    /// A short queue has only this page. It is empty only if the queue is.
    first: VecDeque<T>,
    /// All but the last are full, and none is empty.
    pages: VecDeque<Vec<T>>,
}

impl<T> Default for PagedQueue<T> {
    fn default() -> Self {
        Self { first: VecDeque::new(), pages: VecDeque::new() }
    }
}

impl<T> PagedQueue<T> {
    pub fn len(&self) -> usize {
        self.first.len()
            + self.pages.back().map_or(0, |last| (self.pages.len() - 1) * PAGE_ITEMS + last.len())
    }

    pub fn get(&self, index: usize) -> Option<&T> {
        match index.checked_sub(self.first.len()) {
            None => self.first.get(index),
            Some(later) => self.pages.get(later / PAGE_ITEMS)?.get(later % PAGE_ITEMS),
        }
    }

    pub fn front(&self) -> Option<&T> {
        self.first.front()
    }

    pub fn back(&self) -> Option<&T> {
        self.pages.back().map_or_else(|| self.first.back(), |last| last.last())
    }

    pub fn range(
        &self,
        indexes: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator + Clone {
        indexes.map(|index| &self[index])
    }

    pub fn iter_from(&self, index: usize) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator + Clone {
        self.range(index..self.len())
    }

    /// Like [`slice::partition_point`].
    pub fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let page = self.pages.partition_point(|page| is_before(&page[0]));
        match page.checked_sub(1) {
            None => self.first.partition_point(is_before),
            Some(page) => self.first.len() + page * PAGE_ITEMS + self.pages[page].partition_point(is_before),
        }
    }

    #[inline]
    pub fn push_back(&mut self, item: T) {
        match self.pages.back_mut() {
            None if self.first.len() < PAGE_ITEMS => self.first.push_back(item),
            Some(last) if last.len() < PAGE_ITEMS => last.push(item),
            _ => self.begin_page(item),
        }
    }

    #[cold]
    fn begin_page(&mut self, item: T) {
        let mut page = Vec::with_capacity(PAGE_ITEMS);
        page.push(item);
        self.pages.push_back(page);
    }

    pub fn pop_front(&mut self) -> Option<T> {
        let item = self.first.pop_front();
        if self.first.is_empty()
            && let Some(page) = self.pages.pop_front()
        {
            self.first = page.into();
        }
        item
    }

    pub fn truncate(&mut self, len: usize) {
        let later = len.saturating_sub(self.first.len());
        self.pages.truncate(later.div_ceil(PAGE_ITEMS));
        if let Some(last) = self.pages.get_mut(later / PAGE_ITEMS) {
            last.truncate(later % PAGE_ITEMS);
        }
        self.first.truncate(len);
    }
}

impl<T> Index<usize> for PagedQueue<T> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        self.get(index).expect("the index is within the queue")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_behaves_as_one_queue_at_every_edge_of_a_page() {
        let counts = [0, 1, PAGE_ITEMS - 1, PAGE_ITEMS, PAGE_ITEMS + 1, 2 * PAGE_ITEMS, 3 * PAGE_ITEMS + 1];
        for (popped, kept) in counts.into_iter().flat_map(|popped| counts.map(|kept| (popped, kept))) {
            let (mut queue, mut model) = (PagedQueue::default(), VecDeque::new());
            let mut items = 0..;
            for pushed in [3 * PAGE_ITEMS, 2, PAGE_ITEMS] {
                for item in items.by_ref().take(pushed) {
                    queue.push_back(item);
                    model.push_back(item);
                }
                (0..popped).for_each(|_| assert_eq!(queue.pop_front(), model.pop_front()));
                queue.truncate(kept);
                model.truncate(kept);
                assert!(queue.iter_from(0).eq(&model));
                assert_eq!(
                    (queue.front(), queue.back(), queue.get(model.len())),
                    (model.front(), model.back(), None)
                );
                for bound in counts.map(|count| count + popped) {
                    assert_eq!(
                        queue.partition_point(|it| *it < bound),
                        model.partition_point(|it| *it < bound)
                    );
                }
            }
        }
    }
}
