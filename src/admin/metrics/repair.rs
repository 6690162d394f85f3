//! Metrics of damage and its repair, with one series for each shard.

use highwater_shards::ids::ShardId;
use highwater_shards::repair::RepairStats;
use highwater_shards::stats::ShardStats;

use super::{Exposition, Family, counter, gauge};

const REPAIR: [Family<RepairStats>; 8] = [
    gauge("damaged_replicas", "Replicas whose files are damaged or missing.", |r| r.damaged_replicas),
    gauge("unrepairable_replicas", "Elected replicas that lack records which no other replica has.", |r| {
        r.unrepairable_replicas
    }),
    gauge(
        "comparing_replicas",
        "Elected replicas that compare their log with others before they lead.",
        |r| r.comparing,
    ),
    counter("repairs_total", "Damaged segments that were written anew.", |r| r.repairs),
    counter("repair_fetched_bytes_total", "Bytes received from other replicas for repairs.", |r| {
        r.fetched_bytes
    }),
    counter("lost_offsets_total", "Offsets of damaged ranges that an operator gave up.", |r| r.lost_offsets),
    counter(
        "set_aside_offsets_total",
        "Committed offsets that were saved to a file, because their leader lacked them.",
        |r| r.set_aside_offsets,
    ),
    counter("scrubbed_bytes_total", "Bytes of segments that were read to check them.", |r| r.scrubbed_bytes),
];

pub(super) fn render(out: &mut Exposition, up: &[(ShardId, &ShardStats)]) {
    for family in &REPAIR {
        let name = out.head(family);
        for (shard, stats) in up {
            out.sample(&name, &[("shard", shard)], (family.value)(&stats.repair));
        }
    }
}
