//! Reads a node's metrics, and turns several readings into the node's load.

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::Result;
use highwater::cli::AdminArgs;

use super::limit::{NodeLoad, ShardLoad};

/// The series of each metric, as their labels and value. The names lack `highwater_`, and histograms their buckets.
pub struct Scrape(BTreeMap<String, Vec<(String, f64)>>);

impl Scrape {
    pub fn take(admin: &AdminArgs) -> Result<Scrape> {
        Ok(Scrape::parse(&admin.get::<String>("/metrics")?))
    }

    fn parse(text: &str) -> Scrape {
        let mut all: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for (series, value) in
            text.lines().filter_map(|line| line.strip_prefix("highwater_")?.rsplit_once(' '))
        {
            let (name, labels) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
            if let Some(value) =
                value.parse().ok().filter(|value: &f64| value.is_finite() && !name.ends_with("_bucket"))
            {
                all.entry(name.to_owned()).or_default().push((labels.to_owned(), value));
            }
        }
        Scrape(all)
    }

    /// A shard that is late for a scrape has no series in it.
    pub fn has_all_shards(&self) -> bool {
        self.values("shard_up").all(|up| up > 0.0)
    }

    pub fn values(&self, name: &str) -> impl Iterator<Item = f64> {
        self.0.get(name).into_iter().flatten().map(|series| series.1)
    }

    /// Adds up the series that have the same value of `label`.
    pub fn by<K: FromStr + Ord>(&self, name: &str, label: &str) -> BTreeMap<K, f64> {
        let mut sums = BTreeMap::new();
        for (labels, value) in self.0.get(name).into_iter().flatten() {
            let key = labels.split(',').find_map(|pair| pair.strip_prefix(label)?.strip_prefix('='));
            if let Some(key) = key.and_then(|key| key.trim_matches('"').parse().ok()) {
                *sums.entry(key).or_default() += value;
            }
        }
        sums
    }
}

/// Returns a node's load between the first and the last reading. Each has its time in seconds.
pub fn load(id: i32, readings: &[(f64, Scrape)]) -> Option<NodeLoad> {
    let [(began, first), .., (ended, last)] = readings else { return None };
    let seconds = ended - began;
    let growth = |name: &str| (last.values(name).sum::<f64>() - first.values(name).sum::<f64>()).max(0.0);
    let mean = |name: &str| growth(&format!("{name}_sum")) / growth(&format!("{name}_count")).max(1.0);
    let growth_by = |name: &str, label: &str| {
        let (before, mut after) = (first.by::<i32>(name, label), last.by::<i32>(name, label));
        after
            .iter_mut()
            .for_each(|(key, value)| *value = (*value - before.get(key).unwrap_or(&0.0)).max(0.0));
        after
    };
    let wall = growth_by("turn_seconds_sum", "shard");
    let shard = |(shard, cpu): (i32, f64)| ShardLoad {
        busy: (cpu / seconds).min(1.0),
        stalled: ((wall.get(&shard).unwrap_or(&0.0) - cpu) / seconds).clamp(0.0, 1.0),
    };
    let acks = growth_by("follower_ack_seconds_count", "node");
    let ack = |(node, sum): (i32, f64)| Some((node, sum / acks.get(&node).filter(|count| **count > 0.0)?));
    let unflushed = readings.iter().flat_map(|(_, scrape)| scrape.values("journal_unflushed_bytes"));
    let written_bytes_per_s = growth("journal_written_bytes_total") / seconds;
    // Little's law gives the wait of a byte, which can be for several flushes.
    let queued_s = unflushed.sum::<f64>() / readings.len() as f64 / written_bytes_per_s.max(1.0);
    // The gauge is the shortest of three probes, so even its highest reading is no outlier.
    let mut round_trip_s = BTreeMap::<i32, f64>::new();
    for (node, seconds) in
        readings.iter().flat_map(|(_, scrape)| scrape.by("peer_round_trip_seconds", "node"))
    {
        let highest = round_trip_s.entry(node).or_default();
        *highest = highest.max(seconds);
    }
    Some(NodeLoad {
        id,
        shards: growth_by("turn_cpu_seconds_sum", "shard").into_iter().map(shard).collect(),
        produced_bytes_per_s: growth("appended_bytes_total") / seconds,
        replicated_bytes_per_s: growth("replication_received_bytes_total") / seconds,
        written_bytes_per_s,
        append_s: mean("append_seconds"),
        flush_s: mean("flush_seconds"),
        disk_wait_s: queued_s.min(seconds).max(mean("flush_seconds")),
        answers_held: growth("answer_held_seconds_sum") / seconds,
        follower_ack_s: growth_by("follower_ack_seconds_sum", "node").into_iter().filter_map(ack).collect(),
        control_lag_s: mean("control_lag_seconds"),
        appends_throttled: growth("appends_throttled_total"),
        round_trip_s,
        ..NodeLoad::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_is_what_the_counters_have_gained() {
        let at = |s: f64| {
            let series = [
                ("turn_cpu_seconds_sum{shard=\"10\"}", 9.0 + s / 2.0),
                ("turn_cpu_seconds_sum{shard=\"2\"}", s / 4.0),
                ("follower_ack_seconds_sum{shard=\"2\",node=\"3\"}", s),
                ("follower_ack_seconds_count{shard=\"2\",node=\"3\"}", s * 8.0),
                ("journal_written_bytes_total{shard=\"2\"}", s * 1000.0),
                ("journal_unflushed_bytes{shard=\"2\"}", 500.0),
                ("flush_seconds_sum", f64::NAN),
            ];
            (s, Scrape::parse(&series.map(|(name, value)| format!("highwater_{name} {value}\n")).concat()))
        };
        assert!(load(1, &[at(1.0)]).is_none());
        let load = load(1, &[at(1.0), at(5.0)]).unwrap();
        assert_eq!(Vec::from_iter(load.shards.iter().map(|shard| shard.busy)), [0.25, 0.5]);
        assert_eq!((load.follower_ack_s[&3], load.disk_wait_s, load.flush_s), (0.125, 0.5, 0.0));
    }
}
