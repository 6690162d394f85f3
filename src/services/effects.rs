//! What a service's own steps change beside its state: timers, and output that has not arrived yet.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::emit::{EmittedRecord, RefusedRecords};
use crate::outbox::ServiceOutbox;
use crate::pushes::PushChannels;
use crate::wire::{EmitRefusal, OutboxTarget, RefusedShipment};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct StepEffects {
    /// The log's time. It never goes back, whatever the leaders' clocks do.
    pub time_ms: i64,
    /// Zero until the first entry.
    pub version: u32,
    pub timers: ServiceTimers,
    pub partitions: BTreeMap<u32, ServiceOutbox>,
    pub topics: BTreeMap<String, ServiceOutbox>,
    /// `None` for as long as the state fits into the first format of snapshots, which older releases read.
    #[serde(skip)]
    pub extension: Option<StepEffectsExtension>,
}

/// What the second format of snapshots adds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct StepEffectsExtension {
    pub channels: PushChannels,
    pub refused: RefusedRecords,
    /// The producer epoch for each topic that has refused a shipment.
    epochs: BTreeMap<String, u16>,
    /// The version of the last calls, and the size of their type.
    pub command_size: Option<(u32, u32)>,
}

impl StepEffects {
    pub fn extend(&mut self) -> &mut StepEffectsExtension {
        self.extension.get_or_insert_default()
    }

    pub fn channels(&self) -> Option<&PushChannels> {
        self.extension.as_ref().map(|of| &of.channels)
    }

    pub fn epoch(&self, topic: &str) -> u16 {
        self.extension.as_ref().and_then(|of| of.epochs.get(topic)).copied().unwrap_or(0)
    }

    pub fn is_consistent(&self) -> bool {
        self.partitions.values().chain(self.topics.values()).all(ServiceOutbox::is_consistent)
            && self
                .extension
                .as_ref()
                .is_none_or(|of| of.channels.is_consistent() && of.refused.is_consistent())
    }

    pub fn emit(&mut self, entry: u64, topic: &str, record: EmittedRecord<'_>, bytes_max: usize) {
        if record.bytes() > bytes_max {
            return self.extend().refused.add(topic, record, EmitRefusal::TooLarge);
        }
        let outbox = match self.topics.get_mut(topic) {
            Some(outbox) => outbox,
            None => self.topics.entry(topic.to_owned()).or_default(),
        };
        outbox.push(entry, &record.0);
    }

    pub fn on_refused(&mut self, entry: u64, source: u32, shipment: &RefusedShipment) {
        let is_meant = |outbox: &&mut ServiceOutbox| {
            (outbox.number, outbox.producer()) == (shipment.number, shipment.producer)
        };
        let Some(outbox) = self.topics.get_mut(&shipment.topic).filter(is_meant) else { return };
        let extension = self.extension.get_or_insert_default();
        outbox.split(entry, source, shipment, &mut extension.refused);
        let Some(route) = &mut outbox.route else { return };
        // If an earlier attempt has arrived after all, the topic would take other records for its repetition.
        let epoch = extension.epochs.entry(shipment.topic.clone()).or_default();
        *epoch = epoch.wrapping_add(1) % i16::MAX as u16;
        route.sequences.fill(0);
        if *epoch == 0 {
            outbox.route = None;
        }
    }

    pub fn release_refused(&mut self, entry: u64, is_retry: bool, bytes_max: usize) {
        let refused = std::mem::take(&mut self.extend().refused);
        for record in refused.kept.iter().filter(|_| is_retry) {
            EmittedRecord::all(&record.items)
                .for_each(|items| self.emit(entry, &record.topic, items, bytes_max));
        }
    }

    pub fn outbox(&mut self, to: &OutboxTarget) -> Option<&mut ServiceOutbox> {
        match to {
            OutboxTarget::Partition(index) => self.partitions.get_mut(index),
            OutboxTarget::Topic(name) => self.topics.get_mut(name),
        }
    }

    /// Returns the bytes that wait for other partitions, and those that wait for topics.
    pub fn unshipped_bytes(&self) -> (usize, usize) {
        (
            self.partitions.values().map(ServiceOutbox::bytes).sum(),
            self.topics.values().map(ServiceOutbox::bytes).sum(),
        )
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ServiceTimers {
    by_id: BTreeMap<u64, i64>,
    by_time: BTreeSet<(i64, u64)>,
}

impl ServiceTimers {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn set(&mut self, id: u64, at_ms: i64) {
        self.cancel(id);
        self.by_id.insert(id, at_ms);
        self.by_time.insert((at_ms, id));
    }

    pub fn cancel(&mut self, id: u64) -> bool {
        self.by_id.remove(&id).is_some_and(|at_ms| self.by_time.remove(&(at_ms, id)))
    }

    /// Removes the timer if it is due, and returns whether it was.
    pub fn fire(&mut self, id: u64, time_ms: i64) -> bool {
        self.by_id.get(&id).is_some_and(|&at_ms| at_ms <= time_ms) && self.cancel(id)
    }

    /// Returns `(time, id)` of each timer, the earliest first.
    pub fn iter(&self) -> impl Iterator<Item = (i64, u64)> {
        self.by_time.iter().copied()
    }
}
