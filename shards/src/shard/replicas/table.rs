//! The replicas of a shard, indexed by log id (`Slot`).

use std::collections::VecDeque;
use std::ops::{Index, IndexMut, Range};
use std::time::Duration;

use crate::ids::{LeaderEpoch, NodeId, Offset, PartitionId};
use crate::log::Slot;
use crate::log::checkpoint::LogState;
use crate::log::journal::Marker;
use crate::log::storage::ReplicationStateSource;
use crate::partition::epochs::EpochCache;
use crate::partition::{Partition, producers};
use crate::stats::{PARTITIONS_MAX, PartitionStats};

/// The table of a shard's local partition replicas, indexed by `Slot`. Indexing panics if the slot is empty.
pub struct ReplicaTable {
    node: NodeId,
    /// Idle time after which new replicas forget a producer.
    pub producer_expiry: Duration,
    slots: Vec<Option<Box<Partition>>>,
    /// The unflushed appends as `(journal position, slot, end offset)`, in journal order. Once the journal is flushed
    /// to that position, the log in `slot` is durable up to the end offset.
    flushing: VecDeque<(Marker, Slot, Offset)>,
}

impl ReplicaTable {
    pub fn new(node: NodeId) -> Self {
        Self { node, producer_expiry: producers::EXPIRY, slots: Vec::new(), flushing: VecDeque::new() }
    }

    /// Changes the idle time after which all replicas forget a producer. Timers that are set keep their times.
    pub fn set_producer_expiry(&mut self, idle: Duration) {
        if std::mem::replace(&mut self.producer_expiry, idle) != idle {
            self.slots.iter_mut().flatten().for_each(|partition| partition.producer_expiry = idle);
        }
    }

    pub fn get(&self, slot: Slot) -> Option<&Partition> {
        self.slots.get(slot.0 as usize)?.as_deref()
    }

    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut Partition> {
        self.slots.get_mut(slot.0 as usize)?.as_deref_mut()
    }

    /// Returns the replica in `slot`, creating an empty, offline replica if there is none.
    pub fn get_or_new(&mut self, slot: Slot, id: PartitionId) -> &mut Partition {
        let at = slot.0 as usize;
        if self.slots.len() <= at {
            self.slots.resize_with(at + 1, || None);
        }
        self.slots[at].get_or_insert_with(|| {
            let mut partition = Box::new(Partition::new(id, self.node));
            partition.producer_expiry = self.producer_expiry;
            partition
        })
    }

    pub fn insert(&mut self, slot: Slot, mut partition: Box<Partition>) {
        partition.producer_expiry = self.producer_expiry;
        let at = slot.0 as usize;
        self.slots.resize_with(self.slots.len().max(at + 1), || None);
        assert!(self.slots[at].replace(partition).is_none(), "a slot is never used for a second replica");
    }

    pub fn take(&mut self, slot: Slot) -> Option<Box<Partition>> {
        self.slots.get_mut(slot.0 as usize)?.take()
    }

    pub fn remove(&mut self, slot: Slot) {
        self.take(slot);
    }

    pub fn iter(&self) -> impl Iterator<Item = &Partition> {
        self.slots.iter().flatten().map(Box::as_ref)
    }

    pub fn taken(&self) -> impl Iterator<Item = Slot> + use<> {
        let taken = (0..).map(Slot).zip(&self.slots).filter(|(_, p)| p.is_some());
        let slots: Vec<Slot> = taken.map(|(slot, _)| slot).collect();
        slots.into_iter()
    }

    /// Records that a log has unflushed records before offset `end`. They become durable when the journal flush reaches
    /// position `marker`.
    pub fn note_flushing(&mut self, marker: Marker, slot: Slot, end: Offset) {
        assert!(
            self.flushing.back().is_none_or(|(last, ..)| *last <= marker),
            "appends come in journal order"
        );
        match self.flushing.back_mut() {
            Some((m, s, e)) if *m == marker && *s == slot => *e = end,
            _ => self.flushing.push_back((marker, slot, end)),
        }
    }

    /// Pops the oldest append if it is now durable, and returns its `(slot, end offset)`. `upto` says how far the
    /// journal is flushed. Call this until it returns `None`.
    pub fn pop_flushed(&mut self, upto: Marker) -> Option<(Slot, Offset)> {
        let &(marker, slot, end) = self.flushing.front()?;
        if marker > upto {
            return None;
        }
        self.flushing.pop_front();
        Some((slot, end))
    }

    /// Call this when the log in `slot` is truncated. It caps the end offsets of the log's unflushed appends at the new
    /// `end`, so that a later flush does not report truncated records as durable.
    pub fn forget_flushing(&mut self, slot: Slot, end: Offset) {
        for (_, _, flushing) in self.flushing.iter_mut().filter(|(_, s, _)| *s == slot) {
            *flushing = end.min(*flushing);
        }
    }

    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Returns all partitions, ordered by id.
    pub fn ids(&self) -> Vec<PartitionId> {
        let mut ids: Vec<PartitionId> = self.iter().map(|p| p.id).collect();
        ids.sort_unstable();
        ids
    }

    pub fn stats(&self) -> Vec<PartitionStats> {
        let mut known: Vec<&Partition> = self.iter().collect();
        known.sort_unstable_by_key(|p| p.id);
        let stats = |p: &Partition| PartitionStats {
            partition: p.id,
            log_start: p.first_offset(),
            high_watermark: p.high_watermark(),
            log_end: p.log_end(),
        };
        known.into_iter().take(PARTITIONS_MAX).map(stats).collect()
    }
}

impl Index<Slot> for ReplicaTable {
    type Output = Partition;

    fn index(&self, slot: Slot) -> &Partition {
        self.get(slot).expect("the slot of a replica")
    }
}

impl IndexMut<Slot> for ReplicaTable {
    fn index_mut(&mut self, slot: Slot) -> &mut Partition {
        self.get_mut(slot).expect("the slot of a replica")
    }
}

impl ReplicationStateSource for ReplicaTable {
    fn noted(&self, slot: Slot, state: &mut LogState) {
        if let Some(partition) = self.get(slot) {
            partition.note(state);
        }
    }

    fn high_watermark(&self, slot: Slot) -> Offset {
        self.get(slot).map_or(Offset::ZERO, Partition::high_watermark)
    }

    fn last_stable(&self, slot: Slot) -> Offset {
        self.get(slot).map_or(Offset::ZERO, Partition::last_stable)
    }

    fn is_fully_replicated(&self, slot: Slot) -> bool {
        self.get(slot).is_some_and(Partition::is_fully_replicated)
    }

    fn removable_below(&self, slot: Slot) -> Offset {
        self.get(slot).map_or(Offset::ZERO, Partition::removable_below)
    }

    fn retained(&self, slot: Slot) -> Option<Range<Offset>> {
        self.get(slot)?.tiered.as_ref().map(|tiered| tiered.start..tiered.kept_from())
    }

    fn epochs(&self, slot: Slot) -> Vec<(LeaderEpoch, Offset)> {
        self.get(slot).and_then(Partition::history).map(EpochCache::to_list).unwrap_or_default()
    }

    fn derived_end(&self, slot: Slot) -> Option<Offset> {
        self.get(slot)?.derived_end()
    }

    fn removed(&self, slot: Slot) -> Offset {
        self.get(slot).map_or(Offset::ZERO, |partition| partition.removal.applied)
    }
}
