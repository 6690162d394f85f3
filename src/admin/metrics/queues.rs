//! Metrics of queues, with one series for each share group and topic. A node reports the partitions that it leads.

use std::collections::BTreeMap;

use super::{Exposition, Family, MetricKind, counter, gauge};
use crate::queues::{QueuePartitionStatus, QueueSummary};

const QUEUES: [Family<QueueSummary>; 14] = [
    gauge("queue_waiting_records", "Records that wait for a worker, or for their key.", |q| q.waiting),
    gauge("queue_in_flight_records", "Records that workers hold.", |q| q.in_flight),
    gauge("queue_delayed_records", "Records that wait for a time.", |q| q.delayed),
    gauge("queue_retried_records", "Unfinished records that were delivered before.", |q| q.retried),
    gauge("queue_dying_records", "Records whose dead letters are not written yet.", |q| q.dying),
    gauge("queue_oldest_age_seconds", "Age of the oldest unfinished record.", |q| {
        q.oldest_age_ms.unwrap_or(0) as u64 / 1000
    }),
    gauge("queue_has_problem", "1 if `highwater group describe` names a problem.", |q| {
        u64::from(!q.problems.is_empty())
    }),
    counter("queue_delivered_total", "Deliveries of records, since the node leads their partitions.", |q| {
        q.counts.delivered
    }),
    counter("queue_accepted_total", "Deliveries that a worker accepted.", |q| q.counts.accepted),
    counter("queue_released_total", "Deliveries that a worker gave back.", |q| q.counts.released),
    counter("queue_rejected_total", "Deliveries that a worker rejected.", |q| q.counts.rejected),
    counter("queue_expired_total", "Deliveries whose lock expired, or whose worker went away.", |q| {
        q.counts.expired
    }),
    counter("queue_exhausted_total", "Records that reached the limit of deliveries.", |q| q.counts.exhausted),
    counter(
        "queue_expired_records_total",
        "Unfinished records that retention or DeleteRecords removed.",
        |q| q.expired_records,
    ),
];

pub(crate) fn render(all: &[QueuePartitionStatus], now_ms: i64) -> String {
    let (mut out, mut sums) = (Exposition::default(), BTreeMap::<_, QueueSummary>::new());
    for ((group, topic, index), status) in all {
        sums.entry((group, topic)).or_default().add(topic, *index, Some(status), now_ms);
    }
    for family in QUEUES.iter().filter(|_| !sums.is_empty()) {
        let name = out.head(family);
        for ((group, topic), sum) in &sums {
            out.sample(&name, &[("group", group), ("topic", topic)], (family.value)(sum));
        }
    }
    let mut stalled = BTreeMap::<_, u64>::new();
    for ((group, topic, _), status) in all {
        status.stall.inspect(|cause| *stalled.entry((group, topic, cause.name())).or_default() += 1);
    }
    let name = "highwater_queue_stalled_partitions";
    out.family(
        name,
        MetricKind::Gauge,
        "Partitions that deliver nothing, although records are due and a worker waits.",
    );
    for ((group, topic, reason), count) in stalled {
        out.sample(name, &[("group", group), ("topic", topic), ("reason", &reason)], count);
    }
    out.text
}
