//! What a service's own steps change beside its state: timers, and output that has not arrived yet.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::outbox::Outbox;
use crate::wire::Target;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Books {
    /// The log's time. It never goes back, whatever the leaders' clocks do.
    pub time_ms: i64,
    /// Zero until the first entry.
    pub version: u32,
    pub timers: Timers,
    pub partitions: BTreeMap<u32, Outbox>,
    pub topics: BTreeMap<String, Outbox>,
}

impl Books {
    pub fn outbox(&mut self, to: &Target) -> Option<&mut Outbox> {
        match to {
            Target::Partition(index) => self.partitions.get_mut(index),
            Target::Topic(name) => self.topics.get_mut(name),
        }
    }

    /// Returns the bytes that wait for other partitions, and those that wait for topics.
    pub fn unshipped_bytes(&self) -> (usize, usize) {
        (self.partitions.values().map(Outbox::bytes).sum(), self.topics.values().map(Outbox::bytes).sum())
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Timers {
    by_id: BTreeMap<u64, i64>,
    by_time: BTreeSet<(i64, u64)>,
}

impl Timers {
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
