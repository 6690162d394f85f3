//! A reader that works through a backlog while a step's load goes on. It reads what earlier steps have left in the topic.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Result, bail};

use super::topic::OwnTopic;
use crate::cli::BenchCommand;
use crate::run::{self, BacklogRead};

/// What the reader has done in one step.
#[derive(Default)]
pub struct CatchUpPasses {
    /// The records that it was behind when it began.
    pub backlog_records: u64,
    pub records: u64,
    pub seconds: f64,
    pub failure: Option<String>,
}

impl CatchUpPasses {
    /// Reads the last `backlog_records` of each partition, again and again until `is_over`.
    pub fn run(
        topic: &OwnTopic,
        backlog_records: u64,
        threads: usize,
        is_over: &Arc<AtomicBool>,
    ) -> CatchUpPasses {
        let mut passes = CatchUpPasses::default();
        let read = BacklogRead { records: backlog_records, abort: Arc::clone(is_over) };
        while !is_over.load(Relaxed) && passes.failure.is_none() {
            passes.failure = passes.pass(topic, threads, &read).err().map(|error| format!("{error:#}"));
        }
        passes
    }

    fn pass(&mut self, topic: &OwnTopic, threads: usize, read: &BacklogRead) -> Result<()> {
        let line = format!(
            "consume -b {} -t {} -c {} --threads {} --fetch-size 1MiB --no-files",
            topic.directory.brokers.join(","),
            topic.spec.name,
            topic.partitions(),
            threads.min(topic.partitions())
        );
        let BenchCommand::Consume(args) = BenchCommand::of_line(&line)? else { unreachable!("it says so") };
        let (run, backlog_records) = run::consume_with(&args, Some(read))?;
        if self.records == 0 {
            self.backlog_records = backlog_records;
        }
        self.records += run.throughput.records;
        self.seconds += run.throughput.window_s;
        match run.failure {
            Some(failure) => bail!(failure),
            None => Ok(()),
        }
    }
}
