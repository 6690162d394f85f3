//! Builds fillers: empty batches that occupy a range of offsets. A leader sends fillers to its followers in place of
//! the gaps that compaction has left, because a follower must append contiguous offsets.
//!
//! A filler also tells the follower which leader epoch the missing offsets belong to. Otherwise the follower could
//! assign those offsets to the wrong epoch and then report a wrong end offset for that epoch.

use bytes::{BufMut, Bytes, BytesMut};

use super::rebuild::set_crc;
use super::{HEADER_BYTES, MAGIC, PREFIX_BYTES};
use crate::ids::{LeaderEpoch, Offset};

/// Largest number of offsets that one batch can span.
pub const FILLER_OFFSETS_MAX: u64 = 1 << 31;

/// Returns a batch without records that covers the offset range `base..base + offsets`. A leader sends such a batch to
/// a follower in place of a gap that compaction has left.
///
/// # Panics
/// If `offsets` is 0 or more than [`FILLER_OFFSETS_MAX`].
pub fn filler(base: Offset, offsets: u64, epoch: LeaderEpoch) -> Bytes {
    let last = offsets.checked_sub(1).and_then(|last| i32::try_from(last).ok());
    let last = last.expect("a batch takes up at least one offset, and at most 2^31");
    let mut b = BytesMut::with_capacity(HEADER_BYTES);
    b.put_i64(base.wire());
    b.put_u32((HEADER_BYTES - PREFIX_BYTES) as u32);
    b.put_i32(epoch.wire());
    b.put_u8(MAGIC);
    b.put_u32(0);
    b.put_u16(0);
    b.put_i32(last);
    // The batch has no timestamps, no producer and no records.
    b.put_i64(-1);
    b.put_i64(-1);
    b.put_i64(-1);
    b.put_i16(-1);
    b.put_i32(-1);
    b.put_i32(0);
    set_crc(&mut b);
    b.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{check_crc, parse_header};

    #[test]
    fn filler_takes_up_its_offsets_and_nothing_else() {
        for offsets in [1, 2, 1000, FILLER_OFFSETS_MAX] {
            let batch = filler(Offset(77), offsets, LeaderEpoch(5));
            let header = parse_header(&batch).unwrap();
            assert!(check_crc(&batch));
            assert_eq!((header.base(), header.offsets()), (Some(Offset(77)), offsets));
            assert_eq!((header.records, header.leader_epoch, header.len as usize), (0, 5, batch.len()));
            assert_eq!((header.producer, header.max_timestamp_ms), (None, -1));
        }
    }
}
