//! Tests of what a shard shows to operators.

use super::cluster::*;
use super::*;
use crate::observation::Observation;

fn led_by_a() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.assign(0, A, 1, &[A, B, C], PartitionConfig::default());
    cluster.settle();
    cluster
}

fn observe(cluster: &mut Cluster, node: NodeId) -> Observation {
    let now = cluster.now();
    cluster.rig(node).shard.observe(now)
}

#[test]
fn a_trace_has_the_time_of_the_leaders_disk_and_of_each_follower() {
    let mut cluster = led_by_a();
    observe(&mut cluster, A);
    cluster.slow_disks.extend([A, C]);
    cluster.append(A, 0, "a");
    for (node, ms) in [(A, 3), (C, 4)] {
        cluster.after(Duration::from_millis(ms));
        assert_eq!(observe(&mut cluster, A).traces, []);
        cluster.slow_disks.remove(&node);
        cluster.run();
    }
    let trace = observe(&mut cluster, A).traces.remove(0);
    let acks: BTreeMap<_, _> =
        trace.followers.iter().map(|follower| (follower.node, follower.acked_us)).collect();
    assert_eq!(acks, [(B, Some(0)), (C, Some(7000))].into());
    assert_eq!((trace.flushed_us, trace.committed_us), (Some(3000), 7000));
}

#[test]
fn appends_are_sampled_and_only_while_somebody_watches() {
    let mut cluster = led_by_a();
    cluster.append(A, 0, "unwatched");
    assert_eq!(observe(&mut cluster, A).traces, []);
    for _ in 0..30 {
        cluster.append(A, 0, "watched");
        cluster.after(Duration::from_millis(10));
    }
    assert_eq!(observe(&mut cluster, A).traces.len(), 3);
    cluster.after(Duration::from_secs(11));
    cluster.append(A, 0, "unwatched");
    assert_eq!(observe(&mut cluster, A).traces, []);
}

#[test]
fn a_stalled_stream_shows_its_lag_and_its_used_credit() {
    let mut cluster = led_by_a();
    cluster.held.insert((A, C));
    cluster.append_each(A, 0, 0..2, |_| "a".into());
    cluster.after(Duration::from_millis(5));
    let bytes = 2 * batch("a").len() as u64;
    let leader = observe(&mut cluster, A);
    let streams: Vec<_> =
        leader.streams.iter().map(|s| (s.node, s.bytes_sent, s.lag_records, s.lag_us)).collect();
    assert_eq!(streams, [(B, bytes, 0, 0), (C, bytes, 2, 5000)]);
    assert_eq!(leader.streams[1].window_bytes - leader.streams[1].credit_bytes, bytes);
    assert_eq!(leader.replicas[0].lags, [(C, 2)]);
    let follower = observe(&mut cluster, B).replicas.remove(0);
    assert_eq!((follower.bytes_written, follower.size_bytes), (bytes, bytes));
}
