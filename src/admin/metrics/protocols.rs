//! The metrics of the embedding program's protocols.

use highwater_shards::ids::ShardId;
use highwater_shards::stats::ShardStats;

use super::{Exposition, MetricKind};

pub(super) fn render(out: &mut Exposition, up: &[(ShardId, &ShardStats)]) {
    let all = || up.iter().flat_map(|(shard, stats)| stats.protocols.iter().map(move |of| (shard, of)));
    let name = "highwater_protocol_connections";
    out.family(name, MetricKind::Gauge, "Open connections of a protocol of the embedding program.");
    for (shard, of) in all() {
        out.sample(name, &[("shard", shard), ("protocol", &of.name), ("index", &of.index)], of.connections);
    }
    let name = "highwater_protocol_unsent_bytes";
    out.family(name, MetricKind::Gauge, "Bytes queued for the clients of an embedded protocol.");
    for (shard, of) in all() {
        out.sample(name, &[("shard", shard), ("protocol", &of.name), ("index", &of.index)], of.unsent_bytes);
    }
    let name = "highwater_protocol_events_total";
    out.family(
        name,
        MetricKind::Counter,
        "Connections, traffic, reads and custom counters of an embedded protocol.",
    );
    for (shard, of) in all() {
        for (event, count) in &of.events {
            out.sample(
                name,
                &[("shard", shard), ("protocol", &of.name), ("index", &of.index), ("event", event)],
                count,
            );
        }
    }
}
