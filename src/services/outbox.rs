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

use crate::emit::{EmittedRecord, RefusedRecords};
use crate::keys::of_key;
use crate::wire::{EmitRefusal, FULL_BYTES, ITEMS_MAX, RefusedShipment, put_item};

/// A refused shipment becomes so many.
const PIECES: usize = 4;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ServiceOutbox {
    /// The number of the first shipment.
    pub number: u64,
    /// The items of each shipment, and how many they are.
    shipments: VecDeque<(Vec<u8>, usize)>,
    /// The offset of the entry that has made the first shipment the first. Later entries add nothing to it.
    first_since: u64,
    bytes: usize,
    pub route: Option<OutboxRoute>,
}

/// How shipments to a topic become batches of an idempotent producer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OutboxRoute {
    pub producer: u64,
    /// The next sequence number in each partition of the topic.
    pub sequences: Vec<u32>,
}

impl ServiceOutbox {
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

    pub fn producer(&self) -> Option<u64> {
        self.route.as_ref().map(|route| route.producer)
    }

    /// Returns a record's partition. Without a key it depends on `source`, which keeps the order of such records.
    fn partition_of(&self, record: EmittedRecord<'_>, source: u32) -> Option<u32> {
        let count = Some(self.route.as_ref()?.sequences.len() as u32).filter(|count| *count > 0)?;
        let by_key = || record.key().map_or(source, |key| of_key(key, count));
        Some(record.partition().unwrap_or_else(by_key) % count)
    }

    /// Returns the first shipment's records with their partitions.
    fn records(&self, source: u32) -> impl Iterator<Item = (u32, EmittedRecord<'_>)> {
        EmittedRecord::all(self.first().unwrap_or_default())
            .map_while(move |record| Some((self.partition_of(record, source)?, record)))
    }

    /// Ends the first shipment. Of its refused batches, the records that are known to be the cause go to `refused`, and
    /// the others form smaller shipments.
    pub fn split(
        &mut self,
        entry: u64,
        source: u32,
        shipment: &RefusedShipment,
        refused: &mut RefusedRecords,
    ) {
        let Some((items, _)) = self.shipments.pop_front() else { return };
        (self.number, self.first_since, self.bytes) = (self.number + 1, entry, self.bytes - items.len());
        let mut batches = BTreeMap::<u32, Vec<EmittedRecord<'_>>>::new();
        for record in EmittedRecord::all(&items) {
            batches.entry(self.partition_of(record, source).unwrap_or(0)).or_default().push(record);
        }
        let mut pieces: [Vec<EmittedRecord<'_>>; PIECES] = Default::default();
        for (partition, batch) in batches {
            let Some(&why) = shipment.batches.get(&partition) else { continue };
            for (at, record) in batch.iter().enumerate() {
                let lacks_key = why == EmitRefusal::Invalid && record.key().is_none();
                if batch.len() == 1 || lacks_key || why == EmitRefusal::BadName {
                    refused.add(&shipment.topic, *record, why);
                } else {
                    pieces[at * PIECES / batch.len()].push(*record);
                }
            }
        }
        for piece in pieces.iter().rev().filter(|piece| !piece.is_empty()) {
            let items = EmittedRecord::join(piece);
            self.bytes += items.len();
            self.shipments.push_front((items, piece.len()));
        }
    }

    /// Returns the first shipment as one batch for each partition of the topic that it concerns.
    pub fn batches(&self, source: u32, epoch: u16, timestamp: impl Fn(i64) -> i64) -> Vec<(u32, Bytes)> {
        let Some(route) = &self.route else { return Vec::new() };
        let mut batches = BTreeMap::<u32, BatchWriter>::new();
        for (partition, record) in self.records(source) {
            record.write(batches.entry(partition).or_default(), &timestamp);
        }
        let finish = |(partition, batch): (u32, BatchWriter)| {
            let base_sequence = Sequence(route.sequences[partition as usize]);
            let producer =
                BatchProducer { id: ProducerId(route.producer), epoch: ProducerEpoch(epoch), base_sequence };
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
        if let Some(OutboxRoute { sequences, .. }) = &mut self.route {
            for partition in reached {
                let sequence = &mut sequences[partition as usize];
                *sequence = (*sequence + 1) & i32::MAX as u32;
            }
            sequences.resize(sequences.len().max(partitions as usize).min(PARTITIONS_PER_TOPIC_MAX), 0);
        }
    }

    pub fn on_route(&mut self, number: u64, old: Option<u64>, producer: u64, partitions: u32) {
        if number == self.number && old == self.producer() {
            let sequences = vec![0; PARTITIONS_PER_TOPIC_MAX.min(partitions as usize)];
            self.route = Some(OutboxRoute { producer, sequences });
        }
    }
}
