//! Metrics of the Raft group.
//!
//! The log thread updates them once per flush. The control core updates them once per proposal.

#![expect(
    clippy::disallowed_types,
    reason = "driver: the log thread and the control core count in one place"
)]

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;

/// Lower bound of the latency histograms, in ns. The upper bound is [`NANOS_MAX`].
const NANOS_MIN: u64 = 1_000;
const NANOS_MAX: u64 = 60_000_000_000;
/// Upper bound of the batch size histogram, in entries.
const BATCH_MAX: u64 = 1_000_000;

/// Counters and histograms of the Raft group since it started on this node. Times are in ns.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[cfg_attr(not(internals), doc(hidden))]
pub struct RaftStats {
    /// Number of proposals made on this node, not counting retries.
    pub proposals: u64,
    /// Number of this node's proposals that were reported as failed.
    pub proposals_failed: u64,
    /// Number of times that a proposal was sent again after its first attempt.
    pub proposals_repeated: u64,
    /// How many proposals this node, as the leader, has accepted from other nodes.
    pub forwarded: u64,
    /// Number of log entries that had no effect, because their proposal had already been applied.
    pub duplicates: u64,
    /// Number of log entries applied on this node.
    pub applied: u64,
    /// Number of snapshots that this node built from its own state.
    pub snapshots_built: u64,
    /// Number of snapshots that this node received from a leader and installed.
    pub snapshots_installed: u64,
    /// Number of snapshot transfers that this node finished as the sender.
    pub snapshots_sent: u64,
    /// Number of Raft calls from other nodes that this node refused.
    pub calls_refused: u64,
    /// Number of entries made durable in this node's log.
    pub entries_written: u64,
    /// Number of batches that were written to the log, each with one flush.
    pub flushes: u64,
    /// How often writing a batch failed because the disk was full.
    pub disk_full: u64,
    /// Time from a proposal until its entry is applied on this node.
    pub proposal_nanos: Histogram<u64>,
    /// Time from an append until its entries are durable.
    pub append_nanos: Histogram<u64>,
    /// Time to make a vote durable.
    pub vote_nanos: Histogram<u64>,
    /// Time to write and flush a batch of log entries.
    pub flush_nanos: Histogram<u64>,
    /// Number of log entries per flushed batch.
    pub batch_entries: Histogram<u64>,
}

impl Default for RaftStats {
    fn default() -> Self {
        let nanos = || Histogram::new_with_bounds(NANOS_MIN, NANOS_MAX, 2).expect("the bounds are sound");
        Self {
            proposals: 0,
            proposals_failed: 0,
            proposals_repeated: 0,
            forwarded: 0,
            duplicates: 0,
            applied: 0,
            snapshots_built: 0,
            snapshots_installed: 0,
            snapshots_sent: 0,
            calls_refused: 0,
            entries_written: 0,
            flushes: 0,
            disk_full: 0,
            proposal_nanos: nanos(),
            append_nanos: nanos(),
            vote_nanos: nanos(),
            flush_nanos: nanos(),
            batch_entries: Histogram::new_with_max(BATCH_MAX, 2).expect("the bounds are sound"),
        }
    }
}

/// Adds `time` to a histogram of nanoseconds.
pub(super) fn record(histogram: &mut Histogram<u64>, time: Duration) {
    histogram.saturating_record(u64::try_from(time.as_nanos()).unwrap_or(NANOS_MAX));
}

/// The counters that the log thread and the control core share.
#[derive(Clone, Debug, Default)]
pub(super) struct RaftCounters(Arc<Mutex<RaftStats>>);

impl RaftCounters {
    pub fn count(&self, f: impl FnOnce(&mut RaftStats)) {
        f(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub fn stats(&self) -> RaftStats {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
