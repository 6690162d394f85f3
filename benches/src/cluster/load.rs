//! What `cluster`'s producers send: the settings of all steps, and the loads that the search tries.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::cli::{ClusterArgs, LatencyOrigin};
use crate::kafka::stamp::STAMP_BYTES;
use crate::kafka::values::{KeySpace, RECORD_OVERHEAD_BYTES, ValuePool};
use crate::report::summary::RecordShaping;
use crate::run::{self, IDEMPOTENT_IN_FLIGHT_MAX};
use crate::units::{counted, size};

/// The batch sizes of the search, from the default of Kafka's Java client to that of librdkafka. The search begins small,
/// since a narrow link would take minutes to deliver the largest load, and its follower would leave the ISR.
const BATCH_KIB: [usize; 4] = [16, 64, 256, 1000];
/// The search multiplies the producers by this, once batches may grow no more.
const PRODUCERS_FACTOR: usize = 4;
/// Below the top rate, a step has so many times the producers that its rate would keep busy.
const PRODUCERS_HEADROOM: f64 = 1.25;
pub const SEARCH_STEPS_MAX: usize = 5;
const BATCH_BYTES_MAX: usize = 8 << 20;
const IN_FLIGHT_BYTES_MAX: usize = 2 << 30;
const PARTITION_IN_FLIGHT_BYTES_MAX: usize = 20 << 20;
/// The search adds no producers beyond so many in all.
const CONNECTIONS_MAX: usize = 1024;

/// What each partition gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadShape {
    /// The most records in a batch.
    pub batch: usize,
    /// The most requests in flight on a connection.
    pub in_flight: usize,
    /// Each has a connection of its own.
    #[serde(default = "crate::report::summary::one")]
    pub producers: usize,
}

impl LoadShape {
    pub fn records_in_flight(&self) -> usize {
        self.batch * self.in_flight * self.producers
    }
}

/// What is the same in all steps. The default is the load of method 1.
#[derive(Clone, Serialize, Deserialize)]
pub struct ClientSettings {
    pub idempotent: bool,
    pub latency_from: LatencyOrigin,
    /// The consumers of each partition.
    pub readers: usize,
    #[serde(flatten)]
    pub shaping: RecordShaping,
}

impl Default for ClientSettings {
    fn default() -> ClientSettings {
        ClientSettings {
            idempotent: false,
            latency_from: LatencyOrigin::Batch,
            readers: 1,
            shaping: RecordShaping::default(),
        }
    }
}

impl ClientSettings {
    /// States the load in a report's head.
    pub fn line(&self, shape: LoadShape) -> String {
        format!(
            "At the top rate, each partition had {} with acks=all, {} in flight and batches of up to {}, and {}. {}",
            counted(shape.producers, if self.idempotent { "idempotent producer" } else { "producer" }),
            counted(shape.in_flight, "request"),
            counted(shape.batch, "record"),
            counted(self.readers, "consumer"),
            self.shaping.sentence()
        )
    }
}

pub struct ClusterLoad {
    pub settings: ClientSettings,
    pub linger: Duration,
    pub values: Arc<ValuePool>,
    /// The mean size of a value, with its stamp.
    pub record_bytes: usize,
    /// The same in a batch, with all that the batch needs for the record.
    pub stored_bytes: usize,
    /// The batch sizes to try, in records and in ascending order.
    batches: Vec<usize>,
    in_flight: usize,
    producers: Option<usize>,
}

impl ClusterLoad {
    pub fn plan(args: &ClusterArgs) -> Result<ClusterLoad> {
        let too_large = || {
            format!("a batch may have {}: lower --batch or the records' size", size(BATCH_BYTES_MAX as u64))
        };
        ensure!(args.record_size <= BATCH_BYTES_MAX, too_large());
        ensure!(
            args.no_idempotence || usize::from(args.in_flight) <= IDEMPOTENT_IN_FLIGHT_MAX,
            "an idempotent producer has at most {IDEMPOTENT_IN_FLIGHT_MAX} requests in flight: add --no-idempotence, or use --producers"
        );
        run::check_uncompressed(&args.topic_config)?;
        let values = run::value_pool(&args.content, args.record_size, STAMP_BYTES, None)?;
        let record_bytes = values.mean_bytes + STAMP_BYTES;
        let stored_bytes =
            record_bytes + RECORD_OVERHEAD_BYTES + args.content.keys.map_or(0, |_| KeySpace::KEY_BYTES);
        let mut batches = match args.batch {
            Some(batch) => vec![batch as usize],
            None => BATCH_KIB.map(|kib| ((kib << 10) / stored_bytes).max(1)).into(),
        };
        batches.dedup();
        let load = ClusterLoad {
            settings: ClientSettings {
                idempotent: !args.no_idempotence,
                latency_from: args.latency_from,
                readers: args.readers.into(),
                shaping: RecordShaping::of(&args.content, Some(args.linger)),
            },
            linger: args.linger,
            values,
            record_bytes,
            stored_bytes,
            batches,
            in_flight: args.in_flight.into(),
            producers: args.producers.map(usize::from),
        };
        ensure!(load.batch_bytes(load.batches[0]) <= BATCH_BYTES_MAX, too_large());
        Ok(load)
    }

    /// Returns the most that a batch of so many records has.
    fn batch_bytes(&self, records: usize) -> usize {
        self.values.bytes_max(records).saturating_add(records * (self.stored_bytes - self.values.mean_bytes))
    }

    pub fn batch_bytes_max(&self) -> usize {
        self.batch_bytes(self.batches[self.batches.len() - 1])
    }

    fn lightest(&self) -> LoadShape {
        LoadShape {
            batch: self.batches[0],
            in_flight: self.in_flight,
            producers: self.producers.unwrap_or(1),
        }
    }

    /// Returns what a partition has in flight under the lightest load.
    pub fn in_flight_bytes_min(&self) -> u64 {
        (self.lightest().records_in_flight() * self.stored_bytes) as u64
    }

    /// Returns the load for a share of the top rate. All its producers would send more requests there than the rate needs.
    pub fn scaled(&self, top: LoadShape, share: f64) -> LoadShape {
        let needed = (top.producers as f64 * share * PRODUCERS_HEADROOM).ceil() as usize;
        LoadShape { producers: self.producers.unwrap_or(needed.clamp(1, top.producers)), ..top }
    }

    /// Returns the loads to try, which grow. None gets as far ahead of a consumer as retention reaches.
    pub fn shapes(&self, partitions: usize, retained_bytes: u64) -> Vec<LoadShape> {
        let bytes_max = (retained_bytes as usize / 8)
            .min(IN_FLIGHT_BYTES_MAX / partitions)
            .min(PARTITION_IN_FLIGHT_BYTES_MAX);
        let records_max = bytes_max / self.stored_bytes;
        let mut last = self.lightest();
        let mut shapes = vec![last];
        for &batch in &self.batches[1..] {
            last.batch = batch.min(records_max / (last.in_flight * last.producers)).max(last.batch);
            shapes.push(last);
        }
        shapes.dedup();
        let producers_max = (records_max / (last.batch * last.in_flight)).min(CONNECTIONS_MAX / partitions);
        while self.producers.is_none() && last.producers < producers_max && shapes.len() < SEARCH_STEPS_MAX {
            last.producers = producers_max.min(last.producers * PRODUCERS_FACTOR);
            shapes.push(last);
        }
        shapes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::BenchCommand;

    fn load(flags: &str) -> ClusterLoad {
        let Ok(BenchCommand::Cluster(args)) = BenchCommand::of_line(&format!("cluster {flags}")) else {
            panic!()
        };
        ClusterLoad::plan(&args).unwrap()
    }

    /// Returns the batch, the requests in flight and the producers of each load.
    fn shapes(flags: &str, partitions: usize, retained_mib: u64) -> Vec<[usize; 3]> {
        let shapes = load(flags).shapes(partitions, retained_mib << 20);
        shapes.iter().map(|it| [it.batch, it.in_flight, it.producers]).collect()
    }

    #[test]
    fn a_lower_rate_has_fewer_producers_unless_the_user_has_chosen_them() {
        let top = LoadShape { batch: 10, in_flight: 5, producers: 64 };
        let of = |load: ClusterLoad| [0.001, 0.5, 0.9].map(|share| load.scaled(top, share).producers);
        assert_eq!([of(load("")), of(load("--producers 64"))], [[1, 40, 64], [64; 3]]);
    }

    #[test]
    fn the_search_adds_connections_and_never_requests_in_flight() {
        let small = "--record-size 200 --batch 10";
        assert_eq!(shapes(small, 2, 256), [1, 4, 16, 64, 256].map(|producers| [10, 5, producers]));
        assert_eq!(shapes(small, 100, 256), [1, 4, 10].map(|producers| [10, 5, producers]));
        assert_eq!(shapes("", 2, 256), [[15, 5, 1], [63, 5, 1], [252, 5, 1], [984, 5, 1], [984, 5, 4]]);
        assert_eq!(shapes("--producers 2", 2, 8), [[15, 5, 2], [63, 5, 2], [100, 5, 2]]);
    }
}
