//! The thread that publishes, and that takes the acknowledgements while no record is due.

use std::collections::VecDeque;
use std::iter::Cycle;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use highwater::{Delivery, Producer, Record};

use super::tally::{LatencyTally, now_ns};
use crate::cli::embedded::{EmbeddedArgs, STAMP_BYTES};
use crate::load::schedule::OpenLoopSchedule;
use crate::waiting::{SLICE, check_signals};

const SPIN_NS: u64 = 100_000;
/// An open loop gives up when its calls are this far behind the schedule.
const BEHIND_MAX: Duration = Duration::from_secs(30);
/// A closed loop reads the clock once for so many records at most, and at least 64 times while its window turns over.
/// So the clock does not limit a high rate, and a latency is off by about a 64th at most.
const RECORDS_PER_READING_MAX: usize = 16;

pub struct TimedPublisher<'a> {
    producer: &'a Producer,
    value: Vec<u8>,
    partitions: Cycle<Range<u32>>,
    /// The records that are not acknowledged yet, with their due times.
    in_flight: VecDeque<(u64, Delivery)>,
    acknowledged: LatencyTally,
    /// The last reading of the clock.
    read_ns: u64,
}

impl<'a> TimedPublisher<'a> {
    /// Publishes from now until the window ends, and waits for all acknowledgements. An open loop calls `fault` just
    /// before the first record of the window.
    pub fn run(
        producer: &'a Producer,
        args: &EmbeddedArgs,
        partitions: Range<u32>,
        window_ns: Range<u64>,
        mut fault: Option<impl FnOnce() -> Result<()>>,
    ) -> Result<LatencyTally> {
        // With the kernel's default timer slack, records would be published up to 50 us late.
        let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1));
        let (end_ns, acknowledged) = (window_ns.end, LatencyTally::new(window_ns));
        let (value, in_flight) = (vec![7; args.record_size], VecDeque::new());
        let mut this = Self {
            producer,
            value,
            partitions: partitions.cycle(),
            in_flight,
            acknowledged,
            read_ns: now_ns(),
        };
        match args.rate {
            Some(rate) => {
                let schedule = OpenLoopSchedule::new(rate, 1, 1, 0).starting_at(now_ns());
                for due_ns in (0..).map(|n| schedule.due_ns(n)).take_while(|due_ns| *due_ns < end_ns) {
                    this.wait_until(due_ns, if args.spin { SPIN_NS } else { 0 })?;
                    if let Some(inflict) = fault.take_if(|_| due_ns >= this.acknowledged.window_ns.start) {
                        inflict()?;
                    }
                    this.publish(due_ns)?;
                }
            }
            None => this.keep_in_flight(args.in_flight as usize, end_ns)?,
        }
        while !this.in_flight.is_empty() {
            this.take_acknowledgement(SLICE)?;
        }
        Ok(this.acknowledged)
    }

    /// Publishes a record for each one that is acknowledged. One reading of the clock serves both.
    fn keep_in_flight(&mut self, window: usize, end_ns: u64) -> Result<()> {
        let (per_reading, mut since_reading) = ((window / 64).clamp(1, RECORDS_PER_READING_MAX), 0);
        while self.read_ns < end_ns {
            if self.in_flight.len() < window {
                self.publish(self.read_ns)?;
                since_reading += 1;
            }
            let is_reading_due = since_reading >= per_reading;
            if self.in_flight.len() < window {
                if is_reading_due {
                    (self.read_ns, since_reading) = (now_ns(), 0);
                }
            } else if !is_reading_due && let Some(due_ns) = self.pop_acknowledged(Duration::ZERO)? {
                self.acknowledged.record(due_ns, self.read_ns);
            } else {
                if !self.take_acknowledgement(SLICE)? {
                    self.read_ns = now_ns();
                }
                since_reading = 0;
            }
        }
        Ok(())
    }

    fn publish(&mut self, due_ns: u64) -> Result<()> {
        if let Some(stamp) = self.value.first_chunk_mut::<STAMP_BYTES>() {
            *stamp = due_ns.to_le_bytes();
        }
        let partition = self.partitions.next().expect("a topic has partitions");
        loop {
            if let Ok(delivery) = self.producer.try_enqueue(Record::new(&self.value).partition(partition)) {
                self.in_flight.push_back((due_ns, delivery));
                return Ok(());
            }
            self.take_acknowledgement(SLICE)?;
        }
    }

    fn wait_until(&mut self, due_ns: u64, spin_ns: u64) -> Result<()> {
        while self.take_acknowledgement(Duration::ZERO)? {}
        while let Some(left_ns) = due_ns.checked_sub(now_ns()) {
            let sleep = Duration::from_nanos(left_ns.saturating_sub(spin_ns)).min(SLICE);
            if !self.take_acknowledgement(sleep)? && sleep.is_zero() {
                std::thread::yield_now();
            }
        }
        ensure!(
            Duration::from_nanos(now_ns() - due_ns) < BEHIND_MAX,
            "the records are {BEHIND_MAX:?} behind their schedule: lower --rate, or find the highest with --in-flight"
        );
        Ok(())
    }

    /// Waits up to `time` for the oldest record in flight. Returns whether it was acknowledged.
    fn take_acknowledgement(&mut self, time: Duration) -> Result<bool> {
        check_signals()?;
        if self.in_flight.is_empty() {
            std::thread::sleep(time);
        }
        let Some(due_ns) = self.pop_acknowledged(time)? else { return Ok(false) };
        self.read_ns = now_ns();
        self.acknowledged.record(due_ns, self.read_ns);
        Ok(true)
    }

    /// Returns when the oldest record in flight was due, if it is acknowledged within `time`.
    fn pop_acknowledged(&mut self, time: Duration) -> Result<Option<u64>> {
        let Some(outcome) = self.in_flight.front_mut().and_then(|(_, delivery)| delivery.wait_for(time))
        else {
            return Ok(None);
        };
        outcome.context("a record has failed")?;
        Ok(self.in_flight.pop_front().map(|(due_ns, _)| due_ns))
    }
}
