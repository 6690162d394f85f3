//! The notes of this node's handoffs, and which of them the database has yet to get. This module is pure.
//!
//! A note stays as long as its partition is placed here, because the journals may hold entries of earlier stays. It
//! stays longer if a shard's checkpoint does not reflect the handoff yet.

use std::collections::BTreeSet;

use highwater_shards::handoff::{HandoffNote, Position};
use highwater_shards::ids::{Map, PartitionId, ShardId};

use crate::io::Arrivals;

#[derive(Debug, Default)]
pub(super) struct ArrivalNotes {
    all: Map<PartitionId, HandoffNote>,
    /// The shards whose checkpoints do not reflect a partition's last handoff yet.
    unstored: BTreeSet<(PartitionId, ShardId)>,
    unwritten: BTreeSet<PartitionId>,
    /// The notes that the write in flight stores.
    writing: Option<BTreeSet<PartitionId>>,
    /// The shards of the replicas that were taken from this node. One that returns goes to the same shard, which alone
    /// knows whether its folder is still being removed.
    last: Map<PartitionId, ShardId>,
}

impl ArrivalNotes {
    /// Takes a note from the database of a node that now has this many `shards`. The partition is `placed` there.
    pub fn restore(
        &mut self,
        partition: PartitionId,
        mut arrival: HandoffNote,
        placed: Option<ShardId>,
        shards: u16,
    ) {
        let shard = arrival.shard;
        if shard.0 >= shards || placed.is_some_and(|placed| placed != shard) {
            self.unwritten.insert(partition);
            return;
        }
        // A shard that is gone writes no checkpoint.
        arrival.from = arrival.from.map(|from| if from.0 < shards { from } else { shard });
        self.insert(partition, arrival);
        self.unwritten.remove(&partition);
        if placed.is_none() {
            self.on_displaced(partition, Some(shard));
        }
    }

    pub fn insert(&mut self, partition: PartitionId, arrival: HandoffNote) {
        let shards = arrival.from.into_iter().flat_map(|from| [from, arrival.shard]);
        self.unstored.extend(shards.map(|shard| (partition, shard)));
        self.all.insert(partition, arrival);
        self.unwritten.insert(partition);
    }

    pub fn is_settled(&self, partition: PartitionId) -> bool {
        self.unstored.range((partition, ShardId(0))..).next().is_none_or(|(of, _)| *of != partition)
    }

    pub fn on_stored(
        &mut self,
        partition: PartitionId,
        shard: ShardId,
        since: Option<Position>,
        is_placed: bool,
    ) {
        self.unstored.remove(&(partition, shard));
        let is_settled = self.is_settled(partition);
        let Some(arrival) = self.all.get_mut(&partition) else { return };
        if arrival.shard == shard {
            (arrival.state, arrival.since) = (None, since.unwrap_or(arrival.since));
            self.unwritten.insert(partition);
        }
        if is_settled {
            arrival.from = None;
            self.unwritten.insert(partition);
        }
        if is_settled && !is_placed {
            self.all.remove(&partition);
        }
    }

    /// Notes that the node no longer has the replica. `shard` is `None` if the partition is gone for good.
    pub fn on_displaced(&mut self, partition: PartitionId, shard: Option<ShardId>) {
        match shard {
            Some(shard) => self.last.insert(partition, shard),
            None => self.last.remove(&partition),
        };
        // An unsettled note keeps its state, since a crash may undo the drop.
        if self.is_settled(partition) {
            self.unwritten.extend(self.all.remove(&partition).map(|_| partition));
        }
    }

    /// Notes that the node gets the replica anew. Its folder is then no longer the one that a note describes.
    pub fn on_placed(&mut self, partition: PartitionId) {
        if self.all.get_mut(&partition).is_some_and(|arrival| arrival.state.take().is_some()) {
            self.unwritten.insert(partition);
        }
    }

    /// Notes that `shard` has recovered a log that the database does not place there. A note of another shard is from an
    /// older copy, and goes.
    pub fn on_recovered(&mut self, partition: PartitionId, shard: ShardId) {
        if self.all.get(&partition).is_some_and(|arrival| arrival.shard == shard) {
            return;
        }
        self.unstored.retain(|(of, _)| *of != partition);
        self.unwritten.extend(self.all.remove(&partition).map(|_| partition));
    }

    pub fn on_arrived(&mut self, partition: PartitionId, shard: ShardId) {
        self.last.entry(partition).and_modify(|last| *last = shard);
    }

    /// Returns the shard to which a replica must return.
    pub fn last_shard(&self, partition: PartitionId) -> Option<ShardId> {
        self.last.get(&partition).copied()
    }

    pub fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// Returns what the next write stores. That includes what the last one failed to.
    pub fn begin_write(&mut self) -> Arrivals {
        assert!(self.writing.is_none(), "one write is under way at a time");
        let writing = self.writing.insert(std::mem::take(&mut self.unwritten));
        writing.iter().map(|&partition| (partition, self.all.get(&partition).cloned())).collect()
    }

    pub fn end_write(&mut self, is_done: bool) {
        let written = self.writing.take().expect("only a write that began ends");
        if !is_done {
            self.unwritten.extend(written);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use highwater_shards::ids::{PartitionIndex, TopicId};

    use super::*;

    fn unsettled() -> (PartitionId, HandoffNote) {
        let mut note = HandoffNote::new(ShardId(1), Position::default());
        (note.from, note.state) = (Some(ShardId(0)), Some(Bytes::from_static(b"log")));
        (PartitionId { topic: TopicId(1), index: PartitionIndex(0) }, note)
    }

    #[test]
    fn a_note_keeps_the_state_of_a_dropped_replica_until_that_returns() {
        let (partition, mut note) = unsettled();
        let mut notes = ArrivalNotes::default();
        notes.insert(partition, note.clone());
        notes.on_displaced(partition, Some(note.shard));
        assert_eq!(notes.begin_write(), [(partition, Some(note.clone()))]);
        notes.end_write(true);
        notes.on_placed(partition);
        note.state = None;
        assert_eq!(notes.begin_write(), [(partition, Some(note))]);
    }

    #[test]
    fn a_note_stays_if_a_crash_has_undone_the_drop_on_its_shard() {
        for (recovered_on, stays) in [(ShardId(1), true), (ShardId(0), false)] {
            let (partition, note) = unsettled();
            let mut notes = ArrivalNotes::default();
            notes.restore(partition, note, None, 2);
            notes.on_recovered(partition, recovered_on);
            assert_eq!(notes.begin_write().contains(&(partition, None)), !stays);
        }
    }
}
