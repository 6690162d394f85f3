//! Lets another thread watch and end a run, and keeps each partition's producer from outrunning its consumers.

#![expect(clippy::disallowed_types, reason = "the lock is taken once a second, and for a silent leader")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};

use super::RunClock;

pub struct RunSteering {
    /// Set when the load begins.
    pub clock: OnceLock<RunClock>,
    /// Ends the run at once.
    pub abort: Arc<AtomicBool>,
    /// Ends the supply of records. Those that are under way still arrive.
    pub is_cut_short: AtomicBool,
    /// How many consumers each partition has.
    pub readers: usize,
    /// For each partition and each of its readers, the records that were acknowledged minus those that were received.
    unread_records: Vec<Vec<AtomicI64>>,
    unread_records_max: i64,
    /// From this time on, an open loop gives up the records that it has yet to send.
    backlog_end_ns: u64,
    leaders: Mutex<BTreeMap<i32, SocketAddr>>,
}

impl RunSteering {
    pub fn new(
        partitions: usize,
        readers: usize,
        unread_records_max: usize,
        backlog_end_ns: u64,
    ) -> Arc<RunSteering> {
        Arc::new(RunSteering {
            clock: OnceLock::new(),
            abort: Arc::default(),
            is_cut_short: AtomicBool::new(false),
            readers,
            unread_records: (0..partitions)
                .map(|_| (0..readers).map(|_| AtomicI64::new(0)).collect())
                .collect(),
            unread_records_max: unread_records_max as i64,
            backlog_end_ns,
            leaders: Mutex::default(),
        })
    }

    pub fn set_leader(&self, partition: i32, leader: SocketAddr) {
        self.leaders.lock().expect("no holder panics").insert(partition, leader);
    }
}

/// The part that one connection has in a steered run.
pub struct SteeredPartition {
    pub run: Arc<RunSteering>,
    pub partition: usize,
    /// Which of the partition's consumers this is, or `None` for a producer.
    pub reader: Option<usize>,
}

impl SteeredPartition {
    fn unread_records(&self) -> &[AtomicI64] {
        &self.run.unread_records[self.partition]
    }

    pub fn on_records(&self, records: u64) {
        match self.reader {
            Some(reader) => _ = self.unread_records()[reader].fetch_sub(records as i64, Relaxed),
            None => {
                self.unread_records().iter().for_each(|unread| _ = unread.fetch_add(records as i64, Relaxed))
            }
        }
    }

    /// A record counts once towards the rate, however many consumers read it.
    pub fn counts_towards_rate(&self) -> bool {
        self.reader.is_none_or(|reader| reader == 0)
    }

    pub fn has_given_up(&self, now_ns: u64) -> bool {
        self.reader.is_none() && now_ns >= self.run.backlog_end_ns
    }

    pub fn must_wait(&self) -> bool {
        let is_far_behind = |unread: &AtomicI64| unread.load(Relaxed) > self.run.unread_records_max;
        self.reader.is_none() && self.unread_records().iter().any(is_far_behind)
    }

    pub fn leader(&self) -> Option<SocketAddr> {
        self.run.leaders.lock().expect("no holder panics").get(&(self.partition as i32)).copied()
    }
}
