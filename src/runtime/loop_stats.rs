//! Measures the control core's latency: how late its timers fire, and how long shards take to apply committed entries.
//!
//! This code runs on the control core. A one-shot timer measures event loop lag. It is armed only when the loop has
//! work, so it does not keep waking an idle loop.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use hdrhistogram::Histogram;
use highwater_base::task::spawn_local;
use highwater_shards::ids::Revision;
use highwater_shards::time::Instant;
use tokio::sync::Notify;

/// Lower bound of the histograms, in ns. The upper bound is [`NANOS_MAX`].
const NANOS_MIN: u64 = 1_000;
const NANOS_MAX: u64 = 60_000_000_000;
/// Duration of the test sleep that follows a loop iteration. The time by which the sleep overruns is recorded as event
/// loop lag.
const PROBE_AFTER: Duration = Duration::from_millis(5);
/// Maximum number of pending commit-to-apply latency measurements per shard. Further commits are not measured.
const COMMITS_MAX: usize = 1024;

/// Latency histograms kept by the node's control core, in ns, since startup. They cover its event loop lag, and the
/// time until metadata changes reach the shards.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LoopStats {
    /// How late the timers of the control core ran. Values up to 1 ms may come from the clock's granularity.
    pub lag_nanos: Histogram<u64>,
    /// Time between the control core receiving a committed entry and a shard reporting that it has applied the entry.
    pub delta_nanos: Histogram<u64>,
}

impl Default for LoopStats {
    fn default() -> Self {
        let nanos = || Histogram::new_with_bounds(NANOS_MIN, NANOS_MAX, 2).expect("the bounds are sound");
        Self { lag_nanos: nanos(), delta_nanos: nanos() }
    }
}

fn record(histogram: &mut Histogram<u64>, time: Duration) {
    histogram.saturating_record(u64::try_from(time.as_nanos()).unwrap_or(NANOS_MAX));
}

/// The revisions that a shard has not applied yet, each with the time when the control core received it.
#[derive(Clone, Debug, Default)]
struct UnappliedRevisions(VecDeque<(Revision, Instant)>);

/// Records the [`LoopStats`] of the control core.
pub(super) struct LoopMonitor {
    stats: Rc<RefCell<LoopStats>>,
    turned: Rc<Notify>,
    /// The commits that each shard has not applied yet, indexed by shard.
    pending: Vec<UnappliedRevisions>,
}

impl LoopMonitor {
    /// Starts measuring. Call this within a `LocalSet`.
    pub fn start(shards: usize) -> Self {
        let watch = Self {
            stats: Rc::default(),
            turned: Rc::default(),
            pending: vec![UnappliedRevisions::default(); shards],
        };
        spawn_local(probe(Rc::clone(&watch.stats), Rc::clone(&watch.turned)));
        watch
    }

    /// Arms the timer that measures event loop lag. Call this on each loop iteration.
    pub fn on_turn(&self) {
        self.turned.notify_one();
    }

    /// Notes the time at which the control core receives a committed entry.
    pub fn on_committed(&mut self, revision: Revision, now: Instant) {
        for UnappliedRevisions(commits) in &mut self.pending {
            if commits.len() < COMMITS_MAX {
                commits.push_back((revision, now));
            }
        }
    }

    /// Records the shard's apply latency for all commits up to `revision`.
    pub fn on_applied(&mut self, shard: usize, revision: Revision, now: Instant) {
        let UnappliedRevisions(commits) = &mut self.pending[shard];
        let mut stats = self.stats.borrow_mut();
        while let Some(&(_, since)) = commits.front().filter(|(committed, _)| *committed <= revision) {
            commits.pop_front();
            record(&mut stats.delta_nanos, now.since(since));
        }
    }

    pub fn stats(&self) -> LoopStats {
        self.stats.borrow().clone()
    }
}

async fn probe(stats: Rc<RefCell<LoopStats>>, turned: Rc<Notify>) {
    loop {
        turned.notified().await;
        let due = tokio::time::Instant::now() + PROBE_AFTER;
        tokio::time::sleep_until(due).await;
        record(&mut stats.borrow_mut().lag_nanos, due.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(at: u64) -> Instant {
        Instant::from_nanos(at * 1_000_000)
    }

    #[tokio::test(start_paused = true)]
    async fn each_commit_counts_once_for_each_shard_and_an_idle_loop_is_not_probed() {
        let local = tokio::task::LocalSet::new();
        local
            .run_until(async {
                let mut watch = LoopMonitor::start(2);
                watch.on_committed(Revision(1), ms(0));
                watch.on_committed(Revision(2), ms(10));
                watch.on_applied(0, Revision(2), ms(20));
                watch.on_applied(0, Revision(2), ms(90));
                watch.on_applied(1, Revision(1), ms(50));
                let stats = watch.stats();
                assert_eq!(stats.delta_nanos.len(), 3);
                assert!(stats.delta_nanos.max() >= 50_000_000 && stats.delta_nanos.max() < 51_000_000);

                tokio::time::sleep(Duration::from_secs(10)).await;
                assert_eq!(watch.stats().lag_nanos.len(), 0, "nothing was to be done");
                watch.on_turn();
                tokio::time::sleep(Duration::from_secs(10)).await;
                assert_eq!(watch.stats().lag_nanos.len(), 1);
            })
            .await;
    }
}
