//! Fills offset gaps in the batches that a leader sends to followers. Compaction leaves such gaps.
//!
//! The leader sends empty batches in place of the missing offsets. Each empty batch carries the leader epoch that its
//! offsets have in the leader's log. This serves two purposes:
//! - A follower never receives a gap, so any gap in its journal or segments indicates corruption.
//! - All replicas agree on where each leader epoch ends. Otherwise a replica could attribute a gap to the wrong epoch
//!   and, as leader, fail to notice that a follower's log diverges within the gap.

use bytes::Bytes;

use crate::batch::{self, FILLER_OFFSETS_MAX};
use crate::ids::{LeaderEpoch, Offset};
use crate::partition::Partition;

/// Covers the offset gap `from..to` with empty batches, so that the follower receives contiguous offsets. The batches
/// are added to `parts`.
///
/// Each batch carries the leader epoch of its offsets. The parameter `epoch` is the fallback for offsets whose epoch
/// the log does not know.
pub(super) fn fill(
    partition: &Partition,
    mut from: Offset,
    to: Offset,
    epoch: LeaderEpoch,
    parts: &mut Vec<Bytes>,
) {
    while from < to {
        let known = partition.epoch_of(from).unwrap_or(epoch);
        let end = partition.end_of_epoch(known).map_or(to, |known| known.end);
        let end = if end > from { end.min(to) } else { to };
        let offsets = (end.0 - from.0).min(FILLER_OFFSETS_MAX);
        parts.push(batch::filler(from, offsets, known));
        from = from.plus(offsets);
    }
}

/// Fills the offset gaps in `batches` with empty batches, starting at offset `next`. Returns the gapless sequence and
/// its end offset, or `None` if `batches` are not valid stored batches.
pub(super) fn without_gaps(
    partition: &Partition,
    mut next: Offset,
    batches: Vec<Bytes>,
) -> Option<(Vec<Bytes>, Offset)> {
    let continued = |next: Offset, batch: &Bytes| {
        let header = batch::parse_header(batch).ok()?;
        (header.base() == Some(next) && header.len as usize == batch.len())
            .then(|| next.plus(header.offsets()))
    };
    if let Some(end) = batches.iter().try_fold(next, continued) {
        return Some((batches, end));
    }
    let mut parts = Vec::with_capacity(batches.len());
    for part in batches {
        let (mut kept, mut at) = (0, 0);
        while at < part.len() {
            let header = batch::parse_header(&part[at..]).ok()?;
            let base = header.base().filter(|_| header.len as usize <= part.len() - at)?;
            if base > next {
                if at > kept {
                    parts.push(part.slice(kept..at));
                    kept = at;
                }
                let epoch = LeaderEpoch::from_wire(header.leader_epoch)?;
                fill(partition, next, base, epoch, &mut parts);
            }
            let end = base.plus(header.offsets());
            // A log that was away may end within a gap that this one has stored as a filler.
            if header.records == 0 && base < next && next < end {
                fill(partition, next, end, LeaderEpoch::from_wire(header.leader_epoch)?, &mut parts);
                kept = at + header.len as usize;
            }
            next = end;
            at += header.len as usize;
        }
        if kept < part.len() {
            parts.push(part.slice(kept..));
        }
    }
    Some((parts, next))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::batch::{BatchBuilder, parse_header, put_patched};
    use crate::ids::{NodeId, PartitionId};
    use crate::log::checkpoint::LogState;
    use crate::time::Instant;

    /// Returns a two-record batch in the form in which a log stores it.
    fn stored(base: u64, epoch: u32) -> Bytes {
        let mut out = BytesMut::new();
        let batch = BatchBuilder::new().record(1, None, None).record(2, None, None).build();
        put_patched(&mut out, &batch, Offset(base), LeaderEpoch(epoch));
        out.freeze()
    }

    /// Returns the base offset, the end, the leader epoch and the number of records of each batch.
    fn seen(parts: &[Bytes]) -> Vec<(u64, u64, i32, u32)> {
        let of = |part: &Bytes| {
            let header = parse_header(part).unwrap();
            assert!(batch::check_crc(&part[..header.len as usize]));
            let base = header.base().unwrap();
            (base.0, base.plus(header.offsets()).0, header.leader_epoch, header.records)
        };
        parts.iter().map(of).collect()
    }

    #[test]
    fn gaps_are_filled_with_batches_of_the_epochs_that_the_log_knows() {
        let mut partition = Partition::new(PartitionId::default(), NodeId(1));
        let state = LogState {
            partition: PartitionId::default(),
            moved: crate::log::Lsn::ZERO,
            noted: crate::log::Lsn::ZERO,
            start: Offset(0),
            end: Offset(60),
            high_watermark: Offset(60),
            cleaned: Offset(0),
            segments: Vec::new(),
            epochs: vec![
                (LeaderEpoch(1), Offset(0)),
                (LeaderEpoch(3), Offset(20)),
                (LeaderEpoch(4), Offset(30)),
            ],
            producers: Vec::new(),
            superseded: Vec::new(),
            ledger: None,
        };
        partition.restore(Instant::ZERO, &state);
        let both = Bytes::from([stored(40, 4), stored(50, 4)].concat());
        let batches = vec![stored(10, 1), stored(12, 1), both];
        let (parts, next) = without_gaps(&partition, Offset(8), batches).unwrap();
        let expected = [
            (8, 10, 1, 0),
            (10, 12, 1, 2),
            (12, 14, 1, 2),
            (14, 20, 1, 0),
            (20, 30, 3, 0),
            (30, 40, 4, 0),
            (40, 42, 4, 2),
            (42, 50, 4, 0),
            (50, 52, 4, 2),
        ];
        assert_eq!((seen(&parts), next), (expected.to_vec(), Offset(52)));
    }

    #[test]
    fn a_stored_filler_is_cut_to_where_the_other_log_ends() {
        let partition = Partition::new(PartitionId::default(), NodeId(1));
        let batches = vec![batch::filler(Offset(4), 6, LeaderEpoch(1)), stored(10, 1)];
        for batches in [vec![batches.concat().into()], batches] {
            let (parts, _) = without_gaps(&partition, Offset(7), batches).unwrap();
            assert_eq!(seen(&parts), [(7, 10, 1, 0), (10, 12, 1, 2)]);
        }
    }

    #[test]
    fn batches_without_gaps_are_sent_as_they_lie() {
        let partition = Partition::new(PartitionId::default(), NodeId(1));
        let batches = vec![stored(10, 1), stored(12, 1)];
        let (parts, next) = without_gaps(&partition, Offset(11), batches.clone()).unwrap();
        assert_eq!(next, Offset(14));
        assert!(parts.iter().zip(&batches).all(|(part, batch)| part.as_ptr() == batch.as_ptr()));
        assert!(without_gaps(&partition, Offset(0), vec![Bytes::from_static(b"damage")]).is_none());
    }

    #[test]
    fn a_batch_that_is_cut_short_does_not_count_as_sent() {
        let (partition, whole) = (Partition::new(PartitionId::default(), NodeId(1)), stored(10, 1));
        assert_eq!(without_gaps(&partition, Offset(10), vec![whole.slice(..whole.len() - 1)]), None);
    }
}
