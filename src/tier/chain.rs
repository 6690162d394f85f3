//! Orders the spans that objects hold into a history, where no metadata says which of them were committed.
//!
//! Objects hold only stable records, so two spans with the same offsets agree unless an election was unclean.

use std::cmp::Reverse;
use std::ops::Range;

use highwater_metadata::tiers::{Extent, Span};
use highwater_shards::ids::{LeaderEpoch, Map, Offset, PartitionIndex};
use highwater_shards::sort;

/// No upload gets an object number from here on.
pub(crate) const FIRST_GAP_NUMBER: u64 = 1 << 63;

/// Returns a span for offsets that no known object holds. It reads like one whose object is lost, and expires with
/// its `neighbour`.
pub(crate) fn gap(
    index: PartitionIndex,
    offsets: Range<Offset>,
    epoch: LeaderEpoch,
    neighbour: &Span,
) -> Span {
    let object = FIRST_GAP_NUMBER | ((u64::from(index.0) << 43) ^ offsets.start.0);
    Span {
        base: offsets.start,
        end: offsets.end,
        extent: Extent { object, at: 0, len: 1, crc: 0 },
        sharers: 1,
        newest_ms: i64::MIN,
        aged_ms: neighbour.aged_ms,
        epochs: (epoch, epoch),
        ..Span::default()
    }
}

pub(crate) fn is_gap(span: &Span) -> bool {
    span.extent.object >= FIRST_GAP_NUMBER
}

/// Returns adjoining spans from `from` to the end of the last candidate, with a [`gap`] wherever there is none.
/// `epoch` is the leader epoch before `from`.
pub(crate) fn chain(
    index: PartitionIndex,
    mut from: Offset,
    epoch: LeaderEpoch,
    mut candidates: Vec<Span>,
) -> Vec<Span> {
    // Records of an older epoch after those of a newer one were truncated.
    sort::by_key(&mut candidates, |span| (span.end, Reverse(span.epochs.1)));
    let mut newest = epoch;
    candidates.retain(|span| {
        newest = newest.max(span.epochs.1);
        span.base < span.end && span.epochs.1 == newest
    });
    sort::by_key(&mut candidates, |span| Reverse(span.base));
    // How far spans that adjoin exactly lead from each offset.
    let mut reach: Map<Offset, Offset> = Map::default();
    for span in &candidates {
        let far = reach.get(&span.end).copied().unwrap_or(span.end);
        reach.entry(span.base).and_modify(|known| *known = far.max(*known)).or_insert(far);
    }
    let (mut spans, mut open) = (Vec::<Span>::new(), Vec::new());
    loop {
        open.extend(std::iter::from_fn(|| candidates.pop_if(|span| span.base <= from)));
        open.retain(|span| span.end > from && (span.level == 0 || span.base == from));
        let best = open.iter().max_by_key(|span| {
            (
                span.base == from,
                reach.get(&span.end).copied().unwrap_or(span.end),
                span.level,
                span.extent.object,
            )
        });
        let span = match (best, candidates.last()) {
            (Some(best), _) => Span { base: from, ..*best },
            (None, Some(next)) => {
                gap(index, from..next.base, spans.last().map_or(epoch, |last| last.epochs.1), next)
            }
            (None, None) => return spans,
        };
        assert_eq!(span.base, from, "the spans of a history adjoin");
        assert!(span.end > from, "each span has offsets");
        from = span.end;
        spans.push(span);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chained(candidates: &[(u64, u64, u32)]) -> Vec<(u64, u64, bool)> {
        let span = |&(base, end, epoch)| Span {
            base: Offset(base),
            end: Offset(end),
            epochs: (LeaderEpoch(epoch), LeaderEpoch(epoch)),
            ..Span::default()
        };
        let spans =
            chain(PartitionIndex(0), Offset(0), LeaderEpoch(0), candidates.iter().map(span).collect());
        spans.iter().map(|span| (span.base.0, span.end.0, is_gap(span))).collect()
    }

    #[test]
    fn a_chain_crosses_gaps_and_overlaps_and_leaves_out_what_was_truncated() {
        assert_eq!(chained(&[(7, 9, 0), (0, 5, 0)]), [(0, 5, false), (5, 7, true), (7, 9, false)]);
        assert_eq!(chained(&[(0, 6, 0), (0, 5, 0), (5, 9, 0)]), [(0, 5, false), (5, 9, false)]);
        assert_eq!(chained(&[(0, 6, 0), (5, 9, 0)]), [(0, 6, false), (6, 9, false)]);
        assert_eq!(chained(&[(0, 9, 1), (0, 5, 2)]), [(0, 5, false)]);
    }
}
