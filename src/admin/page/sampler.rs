//! Observes this node's shards on demand, and turns their counters into rates.
//!
//! All users of the admin page share one sample, so more users cause no extra work for the shards.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use highwater_shards::ids::{Map, NodeId, PartitionId, ShardId};
use highwater_shards::observation::{Observation, Replica, Stream};
use highwater_shards::reactor::outside::Gate;
use highwater_shards::repair::RepairStats;
use highwater_shards::sort;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::off_core;
use super::query::{CoreDetail, CoreFigures, ReplicaFigures, StallFigures, StreamFigures};

/// How long a sample is reused before a new one is taken.
const CACHE_TTL: Duration = Duration::from_millis(900);
/// Maximum number of observations kept per shard for computing rates.
const HISTORY_MAX: usize = 4;
/// Observations older than this are not used to compute rates.
const STALE: Duration = Duration::from_secs(10);
/// A rate needs two observations. If there is no earlier one, the sampler takes two, this far apart.
const FIRST_SPAN: Duration = Duration::from_millis(150);
/// How long the sampler waits for a shard's answer before it reports the shard as silent.
const SHARD_TIME_MAX: Duration = Duration::from_millis(600);
/// Maximum length of a core's list of busiest replicas.
const BUSIEST_MAX: usize = 24;

/// A snapshot of the metrics of all shards on this node.
#[derive(Default)]
pub struct NodeSample {
    pub cores: Vec<CoreDetail>,
    pub streams: Vec<StreamFigures>,
    /// The longest silence of a stream to each follower.
    pub silent_seconds: BTreeMap<NodeId, u64>,
    pub replicas: BTreeMap<PartitionId, ReplicaFigures>,
    pub repairs: Vec<RepairStats>,
    pub turns: Vec<Vec<u64>>,
    pub stalls: Vec<Option<StallFigures>>,
}

pub struct Sampler {
    shards: Vec<SampledShard>,
    latest: Option<(Instant, Arc<NodeSample>)>,
}

struct SampledShard {
    gate: Gate,
    cpu: Option<u16>,
    /// The outstanding observation request. A stuck shard is not sent a second request.
    pending: Option<oneshot::Receiver<Observation>>,
    history: VecDeque<Arc<Observation>>,
}

impl Sampler {
    /// Creates a sampler. `shards` yields one pair per shard:
    /// - the handle through which other threads reach the shard
    /// - the CPU to which the shard is pinned, if any
    pub fn new(shards: impl Iterator<Item = (Gate, Option<u16>)>) -> Self {
        let watched = |(gate, cpu)| SampledShard { gate, cpu, pending: None, history: VecDeque::new() };
        Self { shards: shards.map(watched).collect(), latest: None }
    }

    pub async fn sample(&mut self) -> Arc<NodeSample> {
        if let Some((_, sample)) = self.latest.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return Arc::clone(sample);
        }
        let spans = join_all(self.shards.iter_mut().map(SampledShard::span)).await;
        let cpus: Vec<_> = self.shards.iter().map(|shard| shard.cpu).collect();
        let sample = off_core(move || {
            let mut sample = NodeSample::default();
            for ((shard, cpu), span) in (0..).map(ShardId).zip(cpus).zip(spans) {
                let core = CoreFigures { shard, cpu, is_silent: span.is_none(), ..CoreFigures::default() };
                let (old, new) = span.unwrap_or_default();
                sample.add_core(core, &old, &new);
            }
            Arc::new(sample)
        })
        .await;
        self.latest = Some((Instant::now(), Arc::clone(&sample)));
        sample
    }
}

impl SampledShard {
    /// Samples the shard's counters. Returns an earlier sample and the new sample, for computing rates. Returns `None`
    /// if the shard does not answer.
    async fn span(&mut self) -> Option<(Arc<Observation>, Arc<Observation>)> {
        self.observe().await?;
        if self.history.len() == 1 {
            tokio::time::sleep(FIRST_SPAN).await;
            self.observe().await?;
        }
        self.history.front().cloned().zip(self.history.back().cloned())
    }

    async fn observe(&mut self) -> Option<()> {
        // An answer that came too late for the last sample may be of any age.
        self.pending.take_if(|pending| !pending.is_empty());
        let pending = self.pending.get_or_insert_with(|| {
            let (reply, pending) = oneshot::channel();
            self.gate.observe(move |observation| drop(reply.send(observation)));
            pending
        });
        let answer = tokio::time::timeout(SHARD_TIME_MAX, pending).await.ok()?;
        self.pending = None;
        let new = answer.ok()?;
        self.history.retain(|old| new.at - old.at < STALE);
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(Arc::new(new));
        Some(())
    }
}

impl NodeSample {
    fn add_core(&mut self, core: CoreFigures, old: &Observation, new: &Observation) {
        let (shard, seconds) = (core.shard, (new.at - old.at).as_secs_f32().max(1e-3));
        let rate = |old: u64, new: u64| new.saturating_sub(old) as f32 / seconds;
        let before: Map<PartitionId, &Replica> =
            old.replicas.iter().map(|old| (old.partition, old)).collect();
        let with_rates = |new: &Replica| {
            let old = before.get(&new.partition).copied().unwrap_or(new);
            ReplicaFigures {
                shard,
                state: new.clone(),
                records_in: rate(old.log_end.0, new.log_end.0),
                bytes_in: rate(old.bytes_written, new.bytes_written),
            }
        };
        let mut replicas: Vec<ReplicaFigures> = new.replicas.iter().map(with_rates).collect();
        sort::by(&mut replicas, |a, b| b.bytes_in.total_cmp(&a.bytes_in));
        let mut traces = new.traces.clone();
        sort::by_key(&mut traces, |trace| trace.committed_us);
        let median = traces.get(traces.len() / 2);
        let figures = CoreFigures {
            busy: (new.busy.saturating_sub(old.busy).as_secs_f32() / seconds).min(1.0),
            connections: new.connections,
            leaders: new.replicas.iter().filter(|replica| replica.is_leader).count(),
            replicas: new.replicas.len(),
            size_bytes: new.replicas.iter().map(|replica| replica.size_bytes).sum(),
            damaged_batches: new.damaged_batches,
            records_in: rate(old.records_appended, new.records_appended),
            bytes_in: rate(old.bytes_appended, new.bytes_appended),
            bytes_out: rate(old.bytes_read, new.bytes_read),
            bytes_written: replicas.iter().fold(0.0, |sum, replica| sum + replica.bytes_in),
            ack_us: median.map(|trace| trace.committed_us),
            ..core
        };
        let busiest =
            replicas.iter().take(BUSIEST_MAX).filter(|replica| replica.bytes_in > 0.0).cloned().collect();
        self.cores.push(CoreDetail {
            figures,
            busiest,
            samples: traces.len(),
            traces: median.cloned().zip(traces.last().cloned()),
        });
        self.replicas.extend(replicas.into_iter().map(|replica| (replica.state.partition, replica)));
        self.repairs.push(new.repair.clone());
        self.turns.push(new.turns.iter().zip(old.turns).map(|(new, old)| new.saturating_sub(old)).collect());
        self.stalls.push(new.stall.map(|stall| StallFigures {
            us: stall.took.as_micros() as u64,
            cause: stall.cause.description().into(),
        }));
        for (node, time) in &new.silent_streams {
            let longest = self.silent_seconds.entry(*node).or_default();
            *longest = time.as_secs().max(*longest);
        }
        for &to in &new.streams {
            let is_same = |old: &&Stream| (old.node, old.shard) == (to.node, to.shard);
            let sent = old.streams.iter().find(is_same).unwrap_or(&to).bytes_sent;
            self.streams.push(StreamFigures { shard, to, bytes_out: rate(sent, to.bytes_sent) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a shard observation taken at time `seconds`. The shard is constantly 25% busy.
    fn observation(seconds: u64, bytes_written: &[(u32, u64)]) -> Observation {
        let mut observation = Observation::default();
        observation.at = observation.at + Duration::from_secs(seconds);
        observation.busy = Duration::from_secs(seconds) / 4;
        for &(index, bytes) in bytes_written {
            let mut replica = Replica::default();
            (replica.partition.index.0, replica.bytes_written) = (index, bytes);
            observation.replicas.push(replica);
        }
        observation
    }

    #[test]
    fn rates_follow_each_partition_and_a_new_or_recreated_replica_has_none() {
        let old = observation(10, &[(0, 100), (1, 100), (2, 900)]);
        let new = observation(12, &[(3, 5000), (2, 10), (0, 120), (1, 300)]);
        let mut sample = NodeSample::default();
        sample.add_core(CoreFigures::default(), &old, &new);
        let CoreDetail { figures, busiest, .. } = &sample.cores[0];
        let rates: Vec<_> = busiest.iter().map(|r| (r.state.partition.index.0, r.bytes_in)).collect();
        assert_eq!(rates, [(1, 100.0), (0, 10.0)]);
        assert_eq!((figures.busy, figures.bytes_written, figures.replicas), (0.25, 110.0, 4));
    }
}
