//! Lets another thread watch and end a run, and keeps each partition's producer from outrunning its consumer.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use super::RunClock;

pub struct RunSteering {
    /// Set when the load begins.
    pub clock: OnceLock<RunClock>,
    /// Ends the run at once.
    pub abort: Arc<AtomicBool>,
    /// Ends the supply of records. Those that are under way still arrive.
    pub is_cut_short: AtomicBool,
    /// For each partition, the records that were acknowledged minus those that were received.
    unread_records: Vec<AtomicI64>,
    unread_records_max: i64,
    /// From this time on, an open loop gives up the records that it has yet to send.
    backlog_end_ns: u64,
}

impl RunSteering {
    pub fn new(partitions: usize, unread_records_max: usize, backlog_end_ns: u64) -> Arc<RunSteering> {
        Arc::new(RunSteering {
            clock: OnceLock::new(),
            abort: Arc::default(),
            is_cut_short: AtomicBool::new(false),
            unread_records: (0..partitions).map(|_| AtomicI64::new(0)).collect(),
            unread_records_max: unread_records_max as i64,
            backlog_end_ns,
        })
    }
}

/// The part that one connection has in a steered run.
pub struct SteeredPartition {
    pub run: Arc<RunSteering>,
    pub partition: usize,
    pub is_producer: bool,
}

impl SteeredPartition {
    pub fn on_records(&self, records: u64) {
        let change = if self.is_producer { records as i64 } else { -(records as i64) };
        self.run.unread_records[self.partition].fetch_add(change, Relaxed);
    }

    pub fn has_given_up(&self, now_ns: u64) -> bool {
        self.is_producer && now_ns >= self.run.backlog_end_ns
    }

    pub fn must_wait(&self) -> bool {
        self.is_producer
            && self.run.unread_records[self.partition].load(Relaxed) > self.run.unread_records_max
    }
}
