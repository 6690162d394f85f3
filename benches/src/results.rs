//! What a run has measured: the collector fills these types in, and the reports read them.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::load::recorder::{IntervalStats, RunPhase, TroubleCounts};
use crate::units::grouped;

/// What went wrong with the records of an end-to-end run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RecordFaults {
    /// Acknowledged, and not received.
    #[serde(rename = "missing_records")]
    pub lost: u64,
    /// Received again.
    #[serde(default, rename = "repeated_records")]
    pub repeated: u64,
    /// Received after a later record of the same producer.
    #[serde(default, rename = "reordered_records")]
    pub reordered: u64,
    /// Received with a wrong checksum, their own or their batch's.
    #[serde(default, rename = "damaged_records")]
    pub damaged: u64,
}

impl RecordFaults {
    pub fn combine(self, other: RecordFaults, of: fn(u64, u64) -> u64) -> RecordFaults {
        RecordFaults {
            lost: of(self.lost, other.lost),
            repeated: of(self.repeated, other.repeated),
            reordered: of(self.reordered, other.reordered),
            damaged: of(self.damaged, other.damaged),
        }
    }

    pub fn plus(self, other: RecordFaults) -> RecordFaults {
        self.combine(other, u64::saturating_add)
    }

    pub fn total(&self) -> u64 {
        self.lost + self.repeated + self.reordered + self.damaged
    }

    /// Returns the sentence that leads a report. `is_whole` is false if the run has stopped early.
    pub fn verdict(&self, acknowledged: u64, is_whole: bool) -> String {
        let [all, lost, repeated, reordered, damaged] =
            [acknowledged, self.lost, self.repeated, self.reordered, self.damaged]
                .map(|it| grouped(it as f64));
        match (self.total(), is_whole) {
            (0, true) => format!("all {all} acknowledged records arrived intact, once and in order"),
            (0, false) => {
                format!("no fault was seen in {all} acknowledged records, but some may not have been read")
            }
            _ => format!(
                "{lost} LOST, {repeated} REPEATED, {reordered} REORDERED and {damaged} DAMAGED, of {all} acknowledged records"
            ),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct CpuUse {
    pub wall_ns: u64,
    pub server_ns: Option<u64>,
    pub client_ns: u64,
    pub idle_cores: Option<f64>,
}

/// The results of all workers for one second of the run.
pub struct SecondStats {
    pub phase: RunPhase,
    /// Start of the second, in seconds from the start of the measured window; negative during warm-up.
    pub at: f64,
    pub length: f64,
    pub answers: Option<IntervalStats>,
    pub arrivals: Option<IntervalStats>,
}

impl SecondStats {
    /// Returns the statistics that hold the run's main latency. These are the consumers' statistics in an end-to-end
    /// run, and the request statistics otherwise.
    pub fn headline(&self) -> Option<&IntervalStats> {
        self.arrivals.as_ref().or(self.answers.as_ref())
    }
}

/// The throughput, latency and error figures for a one-second period of the run. The summary and the HTML report use
/// these figures.
#[derive(Clone, Copy, Debug)]
pub struct TimelinePoint {
    pub at: f64,
    pub length: f64,
    pub records: u64,
    pub bytes: u64,
    pub p50_ns: u64,
    pub p99_ns: u64,
    pub max_ns: u64,
    pub troubles: u64,
}

/// Everything that the workers reported.
pub struct RunResults {
    pub window_ns: u64,
    /// The request statistics of the measured window, which is the part of the run between warm-up and shutdown.
    /// - The counts cover the requests that were answered during the window.
    /// - The latencies cover the requests that were scheduled to be sent during the window, even if answered later.
    pub answers: IntervalStats,
    pub arrivals: Option<IntervalStats>,
    pub points: Vec<TimelinePoint>,
    /// Number of records that were acknowledged or, with acks=0, taken by the kernel, in all phases.
    pub acked: u64,
    /// Errors, retries and losses in all phases.
    pub troubles: TroubleCounts,
    pub cpu: Option<CpuUse>,
    /// Why a worker stopped early, or `None` if none did.
    pub failure: Option<String>,
}

impl RunResults {
    pub fn headline(&self) -> &IntervalStats {
        self.arrivals.as_ref().unwrap_or(&self.answers)
    }

    pub fn latencies(&self) -> &Histogram<u64> {
        &self.headline().latencies
    }
}
