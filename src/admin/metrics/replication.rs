//! Metrics of replication, with one series for each shard.
//!
//! A partition is counted only by its leader's shard, so a sum over all nodes includes each partition once. Leaderless
//! partitions are the exception: every shard that holds a replica counts them. For an exact number of leaderless
//! partitions, use `highwater_partitions_without_leader`.

use highwater_shards::ids::ShardId;
use highwater_shards::stats::{FollowerStats, ReplicationStats, ShardStats};

use super::{Exposition, Family, MetricKind, MetricLabel, counter, gauge};

const REPLICATION: [Family<ReplicationStats>; 23] = [
    gauge("partitions_led", "Partitions that the shard leads.", |r| r.leading),
    gauge("partitions_followed", "Partitions that the shard follows.", |r| r.following),
    gauge("partitions_offline", "Leaderless partitions with a replica on the shard.", |r| r.offline),
    gauge("partitions_under_replicated", "Partitions led here with a replica that is not in sync.", |r| {
        r.under_replicated
    }),
    gauge(
        "partitions_under_min_isr",
        "Partitions led here with fewer replicas in sync than acks=all needs.",
        |r| r.under_min_isr,
    ),
    gauge(
        "replication_lag_records",
        "The largest lag in records of an in-sync follower, over the partitions led here.",
        |r| r.lag_records_max,
    ),
    gauge("replication_streams_out", "Open replication streams to followers.", |r| r.streams_out),
    gauge("replication_streams_in", "Open replication streams from leaders.", |r| r.streams_in),
    counter("replication_sent_bytes_total", "Bytes of record batches sent to followers.", |r| r.bytes_out),
    counter(
        "replication_catch_up_bytes_total",
        "Bytes of record batches sent to followers that were not in sync.",
        |r| r.bytes_out_catch_up,
    ),
    counter(
        "replication_urgent_bytes_total",
        "Bytes of record batches sent at raised priority to followers whose lag was not shrinking.",
        |r| r.bytes_out_urgent,
    ),
    counter("replication_received_bytes_total", "Bytes of record batches received from leaders.", |r| {
        r.bytes_in
    }),
    counter("replication_dials_total", "Attempts to open a stream to a leader.", |r| r.dials),
    counter("replication_dial_failures_total", "Failed attempts to open a stream to a leader.", |r| {
        r.dials_failed
    }),
    counter("replication_streams_broken_total", "Streams to leaders that broke.", |r| r.streams_broken),
    counter(
        "replication_subscriptions_total",
        "Requests of followers to replicate a partition from this shard.",
        |r| r.subscriptions,
    ),
    counter("replication_subscriptions_refused_total", "Replication subscriptions that were refused.", |r| {
        r.subscriptions_refused
    }),
    counter("isr_shrinks_total", "ISR shrinks that the shard proposed.", |r| r.isr_shrinks),
    counter("isr_expands_total", "ISR expansions that the shard proposed.", |r| r.isr_expands),
    counter("isr_changes_refused_total", "ISR proposals that were refused.", |r| r.isr_refused),
    counter(
        "replication_truncations_total",
        "Logs of followers that were truncated because they diverged from the leader's.",
        |r| r.truncations,
    ),
    counter(
        "replication_truncations_below_high_watermark_total",
        "Truncations below the high watermark, which remove committed records from a log.",
        |r| r.truncations_below_high_watermark,
    ),
    counter(
        "replication_misfits_total",
        "Batches from a leader that a follower here could not append.",
        |r| r.misfits,
    ),
];

const FOLLOWER: [Family<FollowerStats>; 2] = [
    gauge(
        "follower_replicas_out_of_sync",
        "Replicas on the node that are not in sync, of partitions led here.",
        |f| f.out_of_sync,
    ),
    gauge("follower_lag_records", "The node's largest lag in records, over the partitions led here.", |f| {
        f.lag_records_max
    }),
];

pub(super) fn render(out: &mut Exposition, up: &[(ShardId, &ShardStats)]) {
    let name = "highwater_replication_lag_seconds";
    out.family(
        name,
        MetricKind::Gauge,
        "The longest lag of an in-sync follower, over the partitions led here.",
    );
    for (shard, stats) in up {
        out.sample(name, &[("shard", shard)], stats.replication.lag_max.as_secs_f64());
    }
    for family in &REPLICATION {
        let name = out.head(family);
        for (shard, stats) in up {
            out.sample(&name, &[("shard", shard)], (family.value)(&stats.replication));
        }
    }
    for family in &FOLLOWER {
        let name = out.head(family);
        for_each_follower(up, |labels, follower| out.sample(&name, labels, (family.value)(follower)));
    }
    let name = "highwater_follower_lag_seconds";
    out.family(name, MetricKind::Gauge, "The node's longest lag, over the partitions led here.");
    for_each_follower(up, |labels, follower| out.sample(name, labels, follower.lag_max.as_secs_f64()));
    let name = "highwater_follower_ack_seconds";
    let help = "From sending records to the node to their acknowledgement, while its replica is in sync.";
    out.family(name, MetricKind::Histogram, help);
    for_each_follower(up, |labels, follower| out.power_of_two_histogram(name, labels, &follower.acks));
}

fn for_each_follower(
    up: &[(ShardId, &ShardStats)],
    mut each: impl FnMut(&[MetricLabel<'_>], &FollowerStats),
) {
    for (shard, stats) in up {
        for follower in &stats.followers {
            each(&[("shard", shard), ("node", &follower.node)], follower);
        }
    }
}
