//! Stable sorts that share one instance of the algorithm, for all but the hot paths. Each call of a slice's own `sort_by`
//! compiles another.

use std::cmp::Ordering;

/// Works like [`slice::sort_by`].
pub fn by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let mut ranks = ranks(items.len(), &|a, b| compare(&items[a], &items[b]));
    for at in 0..items.len() {
        // Each swap puts one item in its place.
        while ranks[at] != at {
            let rank = ranks[at];
            items.swap(at, rank);
            ranks.swap(at, rank);
        }
    }
}

/// Works like [`slice::sort_by_key`].
pub fn by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    by(items, |a, b| key(a).cmp(&key(b)));
}

/// Returns the position of each of `count` items once they are sorted.
fn ranks(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let (mut order, mut ranks) = (Vec::from_iter(0..count), vec![0; count]);
    order.sort_by(|a, b| compare(*a, *b));
    for (rank, at) in order.into_iter().enumerate() {
        ranks[at] = rank;
    }
    ranks
}

#[cfg(test)]
mod tests {
    #[test]
    fn items_with_equal_keys_keep_their_order() {
        for count in 0..100 {
            let mut items = Vec::from_iter((0..count).map(|at| (at * 37 % 11, at)));
            let mut expected = items.clone();
            expected.sort_unstable();
            super::by_key(&mut items, |(key, _)| *key);
            assert_eq!(items, expected);
        }
    }
}
