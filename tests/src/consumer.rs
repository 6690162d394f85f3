//! A simulated consumer. It fetches from leaders and followers, waits for new records, and queries start and end
//! offsets. Every response goes to the invariant checkers.

use std::time::Duration;

use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Locate, PartitionError};

use crate::checkers::{CheckResult, acked, broken, visible};
use crate::client::{ClientContext, ClientStep, OpenCall};
use crate::config::PIPELINE_MAX;
use crate::rng::Rng;
use crate::wire::{ReadCall, WireAnswer, WireCall};

/// A read limit in bytes that is larger than any log of a run.
pub const READ_BYTES: u32 = 1 << 26;

#[derive(Debug)]
pub struct SimConsumer {
    pipeline: usize,
    at: Option<(PartitionId, u64)>,
    /// Number of records read so far.
    pub records: u64,
}

impl SimConsumer {
    pub fn new(rng: &mut Rng) -> Self {
        Self { pipeline: 1 + rng.index(PIPELINE_MAX as usize), at: None, records: 0 }
    }

    pub fn next_move(&mut self, context: &mut ClientContext<'_>, rng: &mut Rng, open: usize) -> ClientStep {
        let pause = rng.between(Duration::from_micros(50), context.config.consumer_rests);
        if open >= self.pipeline || context.partitions.is_empty() || context.healing || rng.chance(250) {
            return ClientStep::Rest(pause);
        }
        let (partition, offset) = match self.at.filter(|at| context.partitions.contains(&at.0)) {
            Some(at) if !rng.chance(100) => at,
            Some((partition, offset)) if rng.flip() => (partition, rng.below(offset + 1)),
            _ => (*rng.pick(context.partitions), 0),
        };
        let offset = offset.max(context.judge.deleted(partition));
        let leader = context.leader(partition, rng);
        if rng.chance(200) {
            let at = *rng.pick(&[Locate::Earliest, Locate::Latest, Locate::Latest, Locate::LargestTimestamp]);
            return ClientStep::Call(leader, WireCall::Locate { partition, at }, Vec::new());
        }
        self.at = Some((partition, offset));
        let from_follower = context.config.features.follower_reads && rng.chance(300);
        let node = if from_follower { *rng.pick(&context.replicas(partition)) } else { leader };
        let read = ReadCall {
            partition,
            offset: Offset(offset),
            bytes_max: *rng.pick(&[1, 200, 4096, 65_536, READ_BYTES]),
            bytes_min: *rng.pick(&[0, 1, 1, 1000, 100_000]),
            wait: Duration::from_millis(*rng.pick(&[0, 1, 10, 100])),
            from_follower,
        };
        ClientStep::Call(node, WireCall::Read(read), Vec::new())
    }

    pub fn hear(
        &mut self,
        open: &OpenCall,
        said: WireAnswer,
        context: &mut ClientContext<'_>,
    ) -> CheckResult {
        match (&open.call, said) {
            (WireCall::Read(read), WireAnswer::Read(Ok(said))) => {
                let (_, next) = context.judge.on_read(open, read, &said, context.now, context.config)?;
                self.records += next - read.offset.0;
                if read.from_follower && context.is_led_by_another(read.partition, open.node) {
                    context.counts.records_read_from_followers += next - read.offset.0;
                }
                if self.at == Some((read.partition, read.offset.0)) {
                    self.at = Some((read.partition, next));
                }
                Ok(())
            }
            (WireCall::Read(read), WireAnswer::Read(Err(PartitionError::OffsetOutOfRange))) => {
                let (partition, offset) = (read.partition, read.offset);
                let least = open.known.least;
                if !read.from_follower && (context.judge.deleted(partition)..=least).contains(&offset.0) {
                    let what =
                        format!("{partition}: {offset} is out of range, though {least} had been passed");
                    return Err(broken(visible::NAME, what));
                }
                Ok(())
            }
            (WireCall::Read(read), WireAnswer::Read(Err(PartitionError::Damaged { .. }))) => Err(broken(
                acked::NAME,
                format!("{}: the records at {} are given up", read.partition, read.offset),
            )),
            (WireCall::Read(_), WireAnswer::Read(Err(_)))
            | (WireCall::Locate { .. }, WireAnswer::Located(Err(_))) => Ok(()),
            (&WireCall::Locate { partition, at }, WireAnswer::Located(Ok(found))) => match (at, found) {
                (Locate::Earliest, Some(start)) if start.0 <= context.judge.deleted(partition) => Ok(()),
                (Locate::Latest, Some(offset)) => {
                    context.judge.on_latest(open, partition, offset.0, context.now)
                }
                (Locate::LargestTimestamp, Some(offset)) => {
                    context.judge.on_largest(open, partition, offset, context.now)
                }
                // There is no largest timestamp if there are no records.
                (Locate::LargestTimestamp, None) if open.known.least <= context.judge.deleted(partition) => {
                    Ok(())
                }
                (at, found) => Err(broken("locate", format!("{partition}: {at:?}: {found:?}"))),
            },
            (call, said) => Err(broken("wire", format!("{call:?} was answered with {said:?}"))),
        }
    }
}
