//! Encodes and parses the record of a checkpoint that says what a log lacks. This module is pure.
//!
//! The record begins like that of a log, but has 2^32 added to its partition index. These varints follow:
//! - flags: 1 for a suspect tail, 2 for an unknown start, 8 for unconfirmed epochs, 4, 16 and 32 if the next three fields are there;
//! - the end of the derived state;
//! - the offset below which tombstones may be missing, from version 7 on;
//! - the end of the records that were given up, from version 7 on;
//! - the list of holes: start (delta from the previous end), length.

use bytes::{BufMut, BytesMut};

use super::{RECORD_HEADER_BYTES, RECORD_PREFIX_BYTES, VarintReader, put_varint};
use crate::ids::{Offset, PartitionId, PartitionIndex, TopicId};
use crate::log::checkpoint::Damage;

const KIND: u64 = 1 << 32;

pub(super) fn put(out: &mut BytesMut, partition: PartitionId, damage: &Damage) {
    out.put_slice(&partition.topic.to_bytes());
    put_varint(out, KIND + u64::from(partition.index.0));
    let removed = Some(damage.removed).filter(|&removed| removed > Offset::ZERO);
    let flags = [
        damage.is_tail_suspect,
        damage.is_start_unknown,
        damage.derived_end.is_some(),
        damage.has_unconfirmed_epochs,
        removed.is_some(),
        damage.relinquished_end.is_some(),
    ];
    put_varint(out, (0..).zip(flags).map(|(bit, is_set)| u64::from(is_set) << bit).sum());
    for offset in damage.derived_end.into_iter().chain(removed).chain(damage.relinquished_end) {
        put_varint(out, offset.0);
    }
    put_varint(out, damage.holes.len() as u64);
    let mut before = Offset::ZERO;
    for hole in &damage.holes {
        assert!(before <= hole.start && hole.start <= hole.end, "holes ascend");
        put_varint(out, hole.start.0 - before.0);
        put_varint(out, hole.end.0 - hole.start.0);
        before = hole.end;
    }
}

/// Returns `None` for a record of another kind.
pub(super) fn parse(record: &[u8]) -> Result<Option<(PartitionId, Damage)>, &'static str> {
    let Some(topic) = record[RECORD_PREFIX_BYTES..].first_chunk() else { return Ok(None) };
    let mut r = VarintReader { left: &record[RECORD_HEADER_BYTES..] };
    let Some(Ok(index)) = r.varint()?.checked_sub(KIND).map(u32::try_from) else { return Ok(None) };
    let flags: u8 = r.small()?;
    let derived_end = if flags & 4 == 0 { None } else { Some(r.offset(Offset::ZERO)?) };
    let removed = if flags & 16 == 0 { Offset::ZERO } else { r.offset(Offset::ZERO)? };
    let relinquished_end = if flags & 32 == 0 { None } else { Some(r.offset(Offset::ZERO)?) };
    let mut end = Offset::ZERO;
    let holes = r.list(2, |r| {
        let start = r.offset(end)?;
        end = r.offset(start)?;
        Ok(start..end)
    })?;
    if flags >= 64 || (flags & 16 != 0) != (removed > Offset::ZERO) || !r.left.is_empty() {
        return Err("the record of a damaged log has unknown fields");
    }
    let [is_tail_suspect, is_start_unknown, has_unconfirmed_epochs] = [1, 2, 8].map(|bit| flags & bit != 0);
    let damage = Damage {
        holes,
        derived_end,
        is_tail_suspect,
        relinquished_end,
        is_start_unknown,
        removed,
        has_unconfirmed_epochs,
    };
    Ok(Some((PartitionId { topic: TopicId::from_bytes(*topic), index: PartitionIndex(index) }, damage)))
}
