//! The output of a partition for one target, until the log says that it has arrived.
//!
//! Output leaves in numbered shipments, one at a time. The log alone decides what a shipment holds, so every leader sends
//! the same bytes under the same number, and the target recognises a repetition.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use highwater_metadata::apply::PARTITIONS_PER_TOPIC_MAX;
use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{ProducerEpoch, ProducerId, Sequence};
use serde::{Deserialize, Serialize};

use crate::keys::of_key;
use crate::wire::{FULL_BYTES, ITEMS_MAX, Items, put_item};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outbox {
    /// The number of the first shipment.
    pub number: u64,
    /// The items of each shipment, and how many they are.
    shipments: VecDeque<(Vec<u8>, usize)>,
    /// The offset of the entry that has made the first shipment the first. Later entries add nothing to it.
    first_since: u64,
    bytes: usize,
    pub route: Option<Route>,
}

/// How shipments to a topic become batches of an idempotent producer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Route {
    pub producer: u64,
    /// The next sequence number in each partition of the topic.
    pub sequences: Vec<u32>,
}

impl Outbox {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_consistent(&self) -> bool {
        self.bytes == self.shipments.iter().map(|(bytes, _)| bytes.len()).sum::<usize>()
    }

    /// Adds items that stay in one shipment. `entry` is the offset of the entry that is being applied.
    pub fn push(&mut self, entry: u64, items: &[&[u8]]) {
        if self.shipments.is_empty() {
            self.first_since = entry;
        }
        let has_left = self.shipments.len() == 1 && self.first_since != entry;
        let is_full = |(bytes, count): &(Vec<u8>, usize)| bytes.len() >= FULL_BYTES || *count >= ITEMS_MAX;
        if has_left || self.shipments.back().is_none_or(is_full) {
            self.shipments.push_back(Default::default());
        }
        let (bytes, count) = self.shipments.back_mut().expect("there is one now");
        for item in items {
            put_item(bytes, Ok(item));
            self.bytes += 4 + item.len();
        }
        *count += 1;
    }

    pub fn first(&self) -> Option<&[u8]> {
        self.shipments.front().map(|(bytes, _)| &bytes[..])
    }

    /// Returns the first shipment's records as `(partition, time, key, value)`. Those without a key go to a partition
    /// that depends on `source`, which keeps their order.
    fn records(&self, source: u32) -> impl Iterator<Item = (u32, i64, &[u8], &[u8])> {
        let count = self.route.as_ref().map_or(0, |route| route.sequences.len() as u32);
        let mut items = Items(self.first().filter(|_| count > 0).unwrap_or_default()).flatten();
        std::iter::from_fn(move || {
            let (time, key, value) = (items.next()?.try_into().ok()?, items.next()?, items.next()?);
            let partition = if key.is_empty() { source % count } else { of_key(key, count) };
            Some((partition, i64::from_le_bytes(time), key, value))
        })
    }

    /// Returns the first shipment as one batch for each partition of the topic that it concerns.
    pub fn batches(&self, source: u32) -> Vec<(u32, Bytes)> {
        let Some(route) = &self.route else { return Vec::new() };
        let mut batches = BTreeMap::<u32, BatchWriter>::new();
        for (partition, time_ms, key, value) in self.records(source) {
            let key = Some(key).filter(|key| !key.is_empty());
            batches.entry(partition).or_default().push(time_ms, key, Some(value), &[]);
        }
        let finish = |(partition, batch): (u32, BatchWriter)| {
            let base_sequence = Sequence(route.sequences[partition as usize]);
            let producer =
                BatchProducer { id: ProducerId(route.producer), epoch: ProducerEpoch(0), base_sequence };
            (partition, batch.finish(Attributes::default(), Some(producer)))
        };
        batches.into_iter().map(finish).collect()
    }

    pub fn on_shipped(&mut self, entry: u64, number: u64, source: u32, partitions: u32) {
        if number != self.number {
            return;
        }
        let reached: Vec<u32> = self.records(source).map(|(partition, ..)| partition).collect();
        let Some((bytes, _)) = self.shipments.pop_front() else { return };
        (self.number, self.first_since, self.bytes) = (number + 1, entry, self.bytes - bytes.len());
        if let Some(Route { sequences, .. }) = &mut self.route {
            for partition in reached {
                let sequence = &mut sequences[partition as usize];
                *sequence = (*sequence + 1) & i32::MAX as u32;
            }
            sequences.resize(sequences.len().max(partitions as usize).min(PARTITIONS_PER_TOPIC_MAX), 0);
        }
    }

    pub fn on_route(&mut self, number: u64, old: Option<u64>, producer: u64, partitions: u32) {
        if number == self.number && old == self.route.as_ref().map(|route| route.producer) {
            let sequences = vec![0; PARTITIONS_PER_TOPIC_MAX.min(partitions as usize)];
            self.route = Some(Route { producer, sequences });
        }
    }
}
