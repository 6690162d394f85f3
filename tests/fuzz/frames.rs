//! What the targets of queues and services share: files that are a series of frames, and a log that never fails.

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::ids::Offset;
use highwater_shards::mail::{
    Answer, Appended, Locate, Located, Op, PartitionError, ReadEnds, ReadError, ReadOut,
};
use highwater_sim::checkers::batches::{offsets, split as split_batches};

/// Ends each frame. With lengths in front, nearly every insertion would spoil all later frames.
const END: u8 = 0xa5;

pub fn join<T: AsRef<[u8]>>(frames: impl IntoIterator<Item = T>) -> Vec<u8> {
    frames.into_iter().flat_map(|frame| [frame.as_ref(), &[END; 2]].concat()).collect()
}

pub fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let len = bytes.windows(2).position(|pair| pair == [END; 2])?;
        bytes.split_off(..len + 2).map(|frame| &frame[..len])
    })
}

#[derive(Default)]
pub struct FuzzLog {
    pub start: Offset,
    pub batches: Vec<Bytes>,
}

impl FuzzLog {
    pub fn end(&self) -> Offset {
        self.batches.last().map_or(self.start, |last| offsets(last).end)
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let mut batch = BatchWriter::default();
        batch.push(1, Some(key), Some(value), &[]);
        self.append(&batch.finish(Attributes::default(), None));
    }

    fn append(&mut self, batch: &[u8]) {
        self.batches.push([&self.end().0.to_be_bytes(), &batch[8..]].concat().into());
    }

    pub fn run(&mut self, op: Op) -> Answer {
        let (log_start, high_watermark) = (self.start, self.end());
        match op {
            Op::Append { records, .. } => {
                split_batches(&records).for_each(|batch| self.append(batch));
                Answer::Appended(Ok(Appended {
                    base_offset: high_watermark,
                    log_start,
                    throttle: Duration::ZERO,
                    log_append_ms: None,
                }))
            }
            Op::Read { offset, .. } if (log_start..=high_watermark).contains(&offset) => {
                let records =
                    self.batches.iter().filter(|batch| offsets(batch).end > offset).cloned().collect();
                Answer::Read(Ok(ReadOut {
                    records,
                    log_start,
                    high_watermark,
                    watching: true,
                    ..ReadOut::default()
                }))
            }
            Op::Read { .. } => Answer::Read(Err(ReadError {
                error: PartitionError::OffsetOutOfRange,
                ends: Some(ReadEnds { high_watermark, log_start }),
            })),
            Op::Locate { at: Locate::Earliest, .. } => Answer::Located(Ok(Some(Located {
                offset: log_start,
                timestamp_ms: None,
                leader_epoch: None,
            }))),
            op => Answer::refusal(&op, PartitionError::TimedOut),
        }
    }
}
