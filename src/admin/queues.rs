//! Sums up what leaders say of their queues, for the page, the metrics and `highwater group`.

use highwater_queues::wire::{DeliveryCounts, QueueStatus};
use serde::Serialize;
use serde_json::{Value, json};

/// A group, a topic and a partition, with its status.
pub(crate) type QueuePartitionStatus = ((String, String, u32), QueueStatus);

const PROBLEMS_MAX: usize = 5;

#[derive(Default, Serialize)]
pub struct QueueSummary {
    pub lag: u64,
    pub waiting: u64,
    pub in_flight: u64,
    pub delayed: u64,
    pub retried: u64,
    pub dying: u64,
    pub oldest_age_ms: Option<i64>,
    #[serde(skip)]
    pub counts: DeliveryCounts,
    /// The page does not get this from other nodes, and shows it among the problems.
    #[serde(skip)]
    pub expired_records: u64,
    /// The number of partitions that stall.
    pub stalled: usize,
    /// Those of partitions that stall come first.
    pub problems: Vec<String>,
}

impl QueueSummary {
    pub fn add(&mut self, topic: &str, index: u32, status: Option<&QueueStatus>, now_ms: i64) {
        let problem = status
            .map_or(Some("its leader does not answer, or does not serve it yet"), |of| of.problem.as_deref());
        if let Some(problem) = problem {
            let is_stalled = status.is_some_and(|of| of.stall.is_some());
            let at = if is_stalled { self.stalled } else { self.problems.len() };
            self.problems.insert(at.min(self.problems.len()), format!("{topic}:{index}: {problem}"));
            self.problems.truncate(PROBLEMS_MAX);
            self.stalled += usize::from(is_stalled);
        }
        let Some(of) = status else { return };
        self.oldest_age_ms =
            self.oldest_age_ms.max(of.oldest_ms.filter(|ms| *ms >= 0).map(|ms| (now_ms - ms).max(0)));
        for (sum, more) in [
            (&mut self.lag, of.lag),
            (&mut self.waiting, of.waiting()),
            (&mut self.in_flight, of.in_flight),
            (&mut self.delayed, of.delayed),
            (&mut self.retried, of.retried),
            (&mut self.expired_records, of.expired.count),
            (&mut self.dying, of.dying),
            (&mut self.counts.delivered, of.counts.delivered),
            (&mut self.counts.accepted, of.counts.accepted),
            (&mut self.counts.released, of.counts.released),
            (&mut self.counts.rejected, of.counts.rejected),
            (&mut self.counts.expired, of.counts.expired),
            (&mut self.counts.exhausted, of.counts.exhausted),
        ] {
            *sum += more;
        }
    }

    /// Returns one partition as the page and the command show it.
    pub fn row(topic: &str, index: u32, status: Option<&QueueStatus>, now_ms: i64) -> Value {
        let mut own = Self::default();
        own.add(topic, index, status, now_ms);
        let status = status.filter(|of| of.is_served());
        let mut row = if status.is_some() {
            json!(own)
        } else {
            json!({ "stalled": own.stalled, "problems": own.problems })
        };
        (row["topic"], row["partition"], row["start_offset"]) =
            (json!(topic), json!(index), json!(status.map(|of| of.start)));
        let tried = status.and_then(|of| of.most_tried);
        row["most_tried"] =
            json!(tried.map(|(offset, deliveries)| json!({ "offset": offset, "deliveries": deliveries })));
        row
    }
}
