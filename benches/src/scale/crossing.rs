//! The loads of `scale` that cross cores. They show a cost of many shards, which a connection to one partition avoids.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use hdrhistogram::Histogram;
use highwater::{Record, Remote};
use serde::Serialize;

use super::{PER_SHARD, ScaleCounters};
use crate::cli::{BenchCommand, BenchProduceArgs};
use crate::cpu::CpuReading;
use crate::floor::PeerProcess;
use crate::groups;
use crate::load::recorder::latency_histogram;
use crate::report::summary::{RunMode, RunSummary};
use crate::run::{self, ProduceExtras};

/// The same for every number of shards, since one control core serves them all.
const COMMITTERS: usize = 64;
const TRANSACTION_WRITERS: usize = 16;

#[derive(Debug, Default, Serialize)]
pub struct CrossingLoads {
    /// Counts the records of requests that have a batch for each of [`PER_SHARD`] neighbouring partitions.
    pub spanning: CrossingFigures,
    pub commits: CrossingFigures,
    /// Each has a record for each of [`PER_SHARD`] neighbouring partitions.
    pub transactions: CrossingFigures,
}

#[derive(Debug, Default, Serialize)]
pub struct CrossingFigures {
    pub per_s: f64,
    pub p99_us: f64,
    /// The processor time of all the node's threads.
    pub cpu_us_each: f64,
    pub messages_each: f64,
}

/// How many operations a load has completed, and their p99 in microseconds.
type Completed = (u64, f64);

impl CrossingLoads {
    /// `plain` is the load that has made the topic.
    pub fn measure(plain: &BenchProduceArgs, node: &PeerProcess, data: &Path) -> Result<Self> {
        let length = plain.run.duration.expect("the load is timed");
        let metered = |load: fn(&BenchProduceArgs, Duration) -> Result<Completed>| {
            let (before, cpu) = (ScaleCounters::take(node.pid(), data)?, CpuReading::of(node.pid())?);
            let (count, p99_us) = load(plain, length)?;
            let each = |total: f64| total / count.max(1) as f64;
            anyhow::Ok(CrossingFigures {
                per_s: count as f64 / length.as_secs_f64(),
                p99_us,
                cpu_us_each: each(CpuReading::of(node.pid())?.since(&cpu) as f64 / 1e3),
                messages_each: each(ScaleCounters::take(node.pid(), data)?.messages - before.messages),
            })
        };
        Ok(Self {
            spanning: metered(spanning).context("requests that span shards")?,
            commits: metered(commits).context("offset commits")?,
            transactions: metered(transactions).context("transactions")?,
        })
    }
}

fn completed(run: &RunSummary) -> Result<Completed> {
    ensure!(run.is_clean(), "the run was not clean:\n{}", run.text());
    Ok((run.throughput.records, run.latency.p99_us))
}

fn spanning(plain: &BenchProduceArgs, _: Duration) -> Result<Completed> {
    // As many batches are in flight as in the plain load.
    let mut load =
        BenchProduceArgs { in_flight: plain.in_flight.map(|all| all / PER_SHARD as usize), ..plain.clone() };
    load.target.topic_config.clear();
    let extras = ProduceExtras { span: Some(PER_SHARD as i32), ..ProduceExtras::default() };
    completed(&run::produce_with(&load, RunMode::Produce, &extras)?)
}

fn commits(plain: &BenchProduceArgs, length: Duration) -> Result<Completed> {
    let line = format!(
        "groups -b {} -m {COMMITTERS} -g {COMMITTERS} --threads {} -d {}ms --warmup 0s --no-files",
        plain.target.bootstrap.brokers[0],
        plain.run.threads.min(COMMITTERS),
        length.as_millis()
    );
    let BenchCommand::Groups(load) = BenchCommand::of_line(&line)? else { unreachable!("it says so") };
    completed(&groups::measure(&load)?)
}

fn transactions(plain: &BenchProduceArgs, length: Duration) -> Result<Completed> {
    let (remote, value) = (Remote::connect(&plain.target.bootstrap.brokers[0])?, vec![7; plain.record_size]);
    let write = |writer: usize| -> Result<Histogram<u64>> {
        let mut transaction = remote.transaction(&format!("scale-{writer}")).wait()?;
        let mut partitions = (0..plain.run.connections as u32).cycle().skip(writer * PER_SHARD as usize);
        let (mut latencies, began) = (latency_histogram(), Instant::now());
        while began.elapsed() < length {
            let opened = Instant::now();
            for partition in partitions.by_ref().take(PER_SHARD as usize) {
                transaction.publish(&plain.target.topic, Record::new(&value).partition(partition))?;
            }
            transaction.commit().wait()?;
            latencies.saturating_record(opened.elapsed().as_nanos() as u64);
        }
        Ok(latencies)
    };
    std::thread::scope(|scope| {
        let mut all = latency_histogram();
        for writer in
            Vec::from_iter((0..TRANSACTION_WRITERS).map(|writer| scope.spawn(move || write(writer))))
        {
            all += writer.join().expect("a writer does not panic")?;
        }
        Ok((all.len(), all.value_at_quantile(0.99) as f64 / 1e3))
    })
}
