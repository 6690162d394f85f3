//! Hands out producer ids from blocks that the metadata log reserved for this node.
//!
//! This module runs on the control core and does no I/O. A restart discards the rest of a block, so that no id is
//! handed out twice. An older copy of the metadata, such as a restored backup, reserves the same blocks again, and
//! nothing in it can tell. So each start also puts a random tag into the upper bits of its ids.

use std::collections::VecDeque;
use std::ops::Range;

use highwater_shards::ids::ProducerId;

use highwater_groups::transactions::RESERVED_ID_BITS;
use highwater_metadata::command::PRODUCER_ID_BLOCK;

/// Another block is reserved when fewer ids than this are left, so that clients seldom wait for a reservation.
const RESERVE_THRESHOLD: u64 = 250;

#[derive(Debug, Default)]
pub struct ProducerIds {
    blocks: VecDeque<Range<u64>>,
    reserving: bool,
    tag: u64,
}

impl ProducerIds {
    /// Fills the bits above the reserved number from `entropy`, except for the sign.
    pub fn set_tag(&mut self, entropy: u32) {
        // Kafka's ids have no tag, and a mirror's copies keep them.
        self.tag = ((u64::from(entropy) << RESERVED_ID_BITS) & (u64::MAX >> 1)).max(1 << RESERVED_ID_BITS);
    }

    /// Returns an unused id, or `None` when no reserved one is left.
    pub fn take(&mut self) -> Option<ProducerId> {
        let block = self.blocks.front_mut()?;
        let id = block.next().expect("empty blocks are removed");
        if block.is_empty() {
            self.blocks.pop_front();
        }
        Some(ProducerId(id ^ self.tag))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Whether another block should be reserved now. `waiting` is the number of requests that wait for an id.
    pub fn wants_block(&self, waiting: usize) -> bool {
        let in_hand: u64 = self.blocks.iter().map(|b| b.end - b.start).sum();
        !self.reserving && in_hand < RESERVE_THRESHOLD + waiting as u64
    }

    pub fn on_reserving(&mut self) {
        self.reserving = true;
    }

    /// Handles the result of the proposal to reserve a block of ids. `first` is the first id of the new block, or
    /// `None` when the proposal failed.
    pub fn on_reserved(&mut self, first: Option<ProducerId>) {
        self.reserving = false;
        if let Some(ProducerId(first)) = first {
            self.blocks.push_back(first..first + u64::from(PRODUCER_ID_BLOCK));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_that_is_reserved_again_gives_other_ids_and_none_is_negative() {
        let first = |entropy| {
            let mut ids = ProducerIds::default();
            ids.set_tag(entropy);
            ids.on_reserved(Some(ProducerId(3000)));
            i64::try_from(ids.take().unwrap().0).unwrap()
        };
        assert_ne!(first(1), first(u32::MAX));
        assert_ne!(first(0), 3000, "a Kafka may have given out this id");
    }

    #[test]
    fn the_next_block_is_wanted_before_the_last_one_runs_out() {
        let mut ids = ProducerIds::default();
        assert!(ids.wants_block(0) && ids.take().is_none());
        ids.on_reserving();
        assert!(!ids.wants_block(5), "one reservation at a time");
        ids.on_reserved(Some(ProducerId(3000)));
        let first: Vec<u64> = (0..751).filter_map(|_| ids.take()).map(|id| id.0).collect();
        assert_eq!(first, (3000..3751).collect::<Vec<_>>());
        assert!(ids.wants_block(0) && ids.take().is_some());
        ids.on_reserving();
        ids.on_reserved(None);
        assert!(ids.wants_block(0), "a failed reservation is tried again");
        ids.on_reserved(Some(ProducerId(9000)));
        let rest: Vec<u64> = std::iter::from_fn(|| ids.take()).map(|id| id.0).collect();
        assert_eq!(rest, (3752..4000).chain(9000..10_000).collect::<Vec<_>>());
    }
}
