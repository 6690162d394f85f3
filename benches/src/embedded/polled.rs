//! `embedded --polled`: a pinned thread publishes one record at a time to a polling shard, and polls for its outcome. The
//! floor passes the same bytes to a bare polling thread on the shard's core, and back.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use highwater::Record;
use highwater::api::Deliveries;
use rustix::thread::{CpuSet, sched_getaffinity};

use super::cluster::BenchCluster;
use super::readers::pin_thread;
use crate::cli::embedded::{EmbeddedArgs, STAMP_BYTES};
use crate::floor::{self, FloorRow};
use crate::load::recorder::latency_histogram;
use crate::waiting::check_signals;

const RATE: f64 = 50_000.0;
const RECORD_BYTES_MAX: usize = 64 << 10;
/// A round trip looks for a signal after so many polls.
const POLLS_PER_CHECK: u32 = 1 << 16;
/// Ends the floor's second thread.
const END: u64 = u64::MAX;

/// Processors fetch lines in pairs.
#[derive(Default)]
#[repr(align(128))]
struct LinePair([AtomicU64; 16]);

/// The bytes of one record, which one thread writes and another watches.
struct Message(Vec<LinePair>, usize);

impl Message {
    fn new(bytes: usize) -> Self {
        Self(std::iter::repeat_with(LinePair::default).take(bytes.div_ceil(128)).collect(), bytes.div_ceil(8))
    }

    fn rest(&self) -> impl Iterator<Item = &AtomicU64> {
        self.0.iter().flat_map(|pair| &pair.0).take(self.1).skip(1)
    }

    fn send(&self, number: u64) {
        self.rest().for_each(|word| word.store(number, Ordering::Relaxed));
        self.0[0].0[0].store(number, Ordering::Release);
    }

    /// Waits for the message that follows `last`, reads all of it, and returns its number.
    fn receive(&self, last: u64) -> u64 {
        loop {
            let number = self.0[0].0[0].load(Ordering::Acquire);
            if number != last && self.rest().all(|word| word.load(Ordering::Relaxed) == number) {
                return number;
            }
        }
    }
}

pub fn run(args: &EmbeddedArgs) -> Result<()> {
    ensure!(
        (STAMP_BYTES..=RECORD_BYTES_MAX).contains(&args.record_size),
        "with --polled, --record-size must be from {STAMP_BYTES} to 64KiB"
    );
    let allowed = sched_getaffinity(None)?;
    let cores = || (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let own = args.publisher_core.or(cores().next_back()).context("this process has no core")?;
    let shard =
        cores().find(|core| *core != own).context("--polled needs two cores, and this process has one")?;
    let mut rows = vec![on_core(own, || measure_floor(args, shard))?];

    let pair = |key: &str, value: String| (key.to_owned(), value);
    let mut args = args.clone();
    // With two cores, the control core shares the shard's. A node allows that only if it places the shard itself.
    let shards = if cores().count() > 2 {
        ("cores.shards", format!("[{shard}]"))
    } else {
        ("cores.shard_count", "1".into())
    };
    let placement = [shards, ("cores.program", format!("[{own}]")), ("cores.poll_shards", "true".into())];
    args.set.splice(..0, placement.map(|(key, value)| pair(key, value)));
    if args.topic_config.iter().all(|(key, _)| key != "highwater.durability") {
        args.topic_config.push(pair("highwater.durability", "replicated".into()));
    }
    let mut cluster = BenchCluster::start(&args)?;
    for reads in [false, true] {
        rows.push(on_core(own, || measure_node(&args, &cluster, reads))?);
    }
    cluster.stop()?;
    floor::print(&rows, "record", args.output.json)
}

fn on_core<T: Send>(core: usize, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let pinned = || pin_thread(Some(core)).and_then(|()| work());
    std::thread::scope(|scope| scope.spawn(pinned).join())
        .map_err(|_| anyhow!("the polling thread has panicked"))?
}

/// A record begins once the last has ended, and no sooner than `--rate` allows.
fn measure(
    args: &EmbeddedArgs,
    name: &str,
    mut round_trip: impl FnMut(u64) -> Result<()>,
) -> Result<FloorRow> {
    let gap = Duration::try_from_secs_f64(1.0 / args.rate.unwrap_or(RATE)).context("--rate")?;
    let (mut latencies, start) = (latency_histogram(), Instant::now() + args.warmup);
    let end = start + args.duration;
    for number in 1.. {
        let began = Instant::now();
        round_trip(number)?;
        let took = began.elapsed();
        if began >= start {
            latencies.saturating_record(took.as_nanos() as u64);
        }
        check_signals()?;
        let is_over = || !latencies.is_empty() && Instant::now() >= end;
        while began.elapsed() < gap && !is_over() {
            check_signals()?;
        }
        if is_over() {
            break;
        }
    }
    let per_second = latencies.len() as f64 / start.elapsed().as_secs_f64();
    Ok(FloorRow::new(name.to_owned(), per_second, per_second * args.record_size as f64)
        .with_latency(&latencies))
}

fn measure_floor(args: &EmbeddedArgs, other_core: usize) -> Result<FloorRow> {
    let [there, back] = [(); 2].map(|()| Message::new(args.record_size));
    std::thread::scope(|scope| {
        let echo = scope.spawn(|| {
            let pinned = pin_thread(Some(other_core));
            let mut number = 0;
            while number != END {
                number = there.receive(number);
                back.send(number);
            }
            pinned
        });
        let row = measure(args, "floor: two polling threads", |number| {
            there.send(number);
            back.receive(number - 1);
            Ok(())
        });
        there.send(END);
        echo.join().map_err(|_| anyhow!("the floor's thread has panicked"))?.and(row)
    })
}

fn measure_node(args: &EmbeddedArgs, cluster: &BenchCluster, reads: bool) -> Result<FloorRow> {
    let producer = cluster.engine().producer(&cluster.topic).never_hold().open()?;
    let mut consumer = reads.then(|| cluster.engine().consumer(&cluster.topic).open()).transpose()?;
    let mut deliveries = Deliveries::with_capacity(1);
    let name = if reads { "polled: until the reader has it" } else { "polled: until its delivery report" };
    measure(args, name, |number| {
        let claim = producer.try_claim(Record::default().partition(0), args.record_size);
        let mut claim = claim.map_err(|_| anyhow!("the producer's buffer is full"))?;
        claim.value_mut()[..STAMP_BYTES].copy_from_slice(&number.to_le_bytes());
        deliveries.push(claim.commit(), ());
        let (mut is_read, mut polls) = (!reads, 0_u32);
        while !(is_read && deliveries.is_empty()) {
            deliveries.try_recv().map(|((), outcome)| outcome).transpose()?;
            if let Some(records) = consumer.as_mut().and_then(|consumer| consumer.try_recv()) {
                let is_this = |value: &[u8]| value.starts_with(&number.to_le_bytes());
                is_read = records?.iter().all(|record| record.value().is_some_and(is_this));
                ensure!(is_read, "the reader got another record than number {number}");
            }
            polls = polls.wrapping_add(1);
            if polls.is_multiple_of(POLLS_PER_CHECK) {
                check_signals()?;
            }
        }
        Ok(())
    })
}
