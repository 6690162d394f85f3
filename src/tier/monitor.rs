//! Keeps the figures and problems that operators see, and forecasts when a backlog will fill the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_metadata::topic_config::is_copied;
use highwater_shards::ids::{Map, Offset, PartitionId};
use highwater_shards::mail::tier::Backlog;
use highwater_shards::time::{Instant, LogLimit};
use litemap::LiteMap;
use serde::{Deserialize, Serialize};

use crate::spans::{PartitionSpan, PartitionSpanKey};
use crate::{Hole, Tier, World};

/// The growth of the backlog is measured over one to two times this.
const GROWTH_TIME: Duration = Duration::from_secs(30);
/// How long a read that has failed is shown, if no other succeeds.
const READ_FAULT_TIME: Duration = Duration::from_secs(300);

/// The state of one node's use of the bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub problem: Option<String>,
    /// What this node's replicas hold and the bucket does not.
    pub backlog_bytes: u64,
    /// How long the oldest of that has waited.
    pub lag_seconds: u64,
    /// Whether that is much longer than it should.
    pub is_behind: bool,
    /// When the disk will be full, if uploads fail or are behind and the backlog grows.
    pub full_in_seconds: Option<u64>,
    pub uploaded_bytes: u64,
    pub downloaded_bytes: u64,
    pub cache_bytes: u64,
    /// The ranges of offsets that this node has found lost, and could not repair.
    pub holes: u64,
    pub repairs: u64,
    pub scrubbed_bytes: u64,
    /// How many listings, footers, pages and gaps the latest restore has dealt with.
    pub restore_lookups: u64,
}

/// What can fail. The first problem is the one that is shown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TierActivity {
    Claim,
    Upload,
    Maintenance,
    Offsets,
    Holes,
    Read,
    Scrub,
}

#[derive(Default)]
pub(crate) struct TierMonitor {
    pub status: Status,
    /// The spans that could not be read, with their holes once they are checked.
    pub suspects: BTreeMap<PartitionSpanKey, (PartitionSpan, Vec<Hole>)>,
    problems: LiteMap<TierActivity, (Instant, String)>,
    limits: LiteMap<TierActivity, LogLimit>,
    /// Since when the records before an offset wait.
    waiting: Map<PartitionId, (Instant, Offset)>,
    /// The backlog at two earlier times.
    samples: Option<[(Instant, u64); 2]>,
}

impl TierMonitor {
    pub fn holes(&self) -> impl Iterator<Item = &Hole> {
        self.suspects.values().flat_map(|(_, holes)| holes)
    }

    pub fn waiting_since(&self, partition: PartitionId) -> Option<Instant> {
        self.waiting.get(&partition).map(|(since, _)| *since)
    }
}

impl<W: World> Tier<W> {
    pub fn status(&self) -> Status {
        let monitor = self.monitor.borrow();
        let problem = monitor.problems.values().next().map(|(_, words)| words.clone());
        Status {
            problem,
            holes: monitor.holes().count() as u64,
            cache_bytes: self.cache.borrow().bytes,
            ..monitor.status.clone()
        }
    }

    pub(crate) fn note(&self, work: TierActivity, result: Result<(), String>) {
        let (monitor, now) = (&mut *self.monitor.borrow_mut(), self.world.now());
        match result {
            Err(words) => {
                // A drill never gets the claim, and so begins no other work that writes.
                let is_expected = self.safeguards.is_drill && work == TierActivity::Claim;
                if !is_expected && monitor.limits.entry(work).or_default().is_due(now) {
                    tracing::error!("bucket: {words}");
                }
                monitor.problems.insert(work, (now, words));
            }
            Ok(())
                if monitor.problems.remove(&work).is_some()
                    && work != TierActivity::Read
                    && monitor.problems.is_empty() =>
            {
                tracing::info!("bucket: it works again");
            }
            Ok(()) => {}
        }
    }

    pub(crate) fn watch_backlog(&self, backlog: &[Backlog]) {
        let (monitor, now, image) = (&mut *self.monitor.borrow_mut(), self.world.now(), self.world.image());
        let (before, mut bytes, mut leads) = (std::mem::take(&mut monitor.waiting), 0, false);
        for of in backlog.iter().filter(|of| of.from < of.below) {
            if image.topic_by_id(of.partition.topic).is_some_and(|topic| is_copied(topic)) {
                let still = before.get(&of.partition).filter(|(_, below)| of.from < *below);
                monitor.waiting.insert(of.partition, still.copied().unwrap_or((now, of.below)));
                (bytes, leads) = (bytes + of.bytes, leads || of.leads.is_some());
            }
        }
        monitor.problems.retain(|work, (at, _)| match work {
            TierActivity::Upload => leads,
            TierActivity::Read => now < *at + READ_FAULT_TIME,
            _ => true,
        });
        let lag = monitor.waiting.values().map(|(since, _)| now.since(*since)).max().unwrap_or_default();
        let samples = monitor.samples.get_or_insert([(now, bytes); 2]);
        if now >= samples[1].0 + GROWTH_TIME {
            *samples = [samples[1], (now, bytes)];
        }
        let (time, growth) = (now.since(samples[0].0), bytes.saturating_sub(samples[0].1));
        let status = &mut monitor.status;
        (status.backlog_bytes, status.lag_seconds) = (bytes, lag.as_secs());
        status.is_behind = lag > 3 * self.settings.interval + GROWTH_TIME;
        let is_stuck = status.is_behind || monitor.problems.keys().any(|work| *work <= TierActivity::Upload);
        let free = (is_stuck && growth > 0).then(|| self.world.disk_free_bytes()).flatten();
        status.full_in_seconds = free.map(|free| (free as f64 / growth as f64 * time.as_secs_f64()) as u64);
    }
}
