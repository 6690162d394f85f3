//! A partition's committed records, as the simulation keeps them.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use highwater_shards::batch::{parse_header, put_patched};
use highwater_shards::ids::{LeaderEpoch, Offset};
use highwater_shards::mail::{Appended, PartitionError, ReadEnds, ReadError, ReadOut};

use crate::snapshot::SnapshotPartition;

/// A log recognises so many of a producer's last batches.
const REMEMBERED: usize = 5;

#[derive(Default)]
pub(super) struct SimulatedLog {
    pub start: u64,
    pub end: u64,
    pub batches: BTreeMap<u64, Bytes>,
    /// The first and the next sequence number of each producer's last batches.
    producers: BTreeMap<u64, VecDeque<(u32, u32)>>,
}

impl SimulatedLog {
    #[inline]
    pub fn append(&mut self, batch: &[u8]) -> Result<Appended, PartitionError> {
        let header = parse_header(batch).expect("a replica has written it");
        let (base_offset, log_start) = (Offset(self.end), Offset(self.start));
        let appended = Appended { base_offset, log_start, throttle: Duration::ZERO, log_append_ms: None };
        if let Some(producer) = header.producer {
            let known = self.producers.entry(producer.id.0).or_default();
            let span = (producer.base_sequence.0, producer.base_sequence.0 + header.records);
            if known.contains(&span) {
                return Ok(appended);
            }
            if known.back().is_some_and(|(_, next)| *next != span.0) {
                return Err(PartitionError::OutOfOrderSequence);
            }
            known.push_back(span);
            known.drain(..known.len().saturating_sub(REMEMBERED));
        }
        let mut stored = BytesMut::new();
        put_patched(&mut stored, batch, base_offset, LeaderEpoch(0));
        self.batches.insert(self.end, stored.freeze());
        self.end += header.offsets();
        Ok(appended)
    }

    /// Reads up to `count` batches at a replica that knows of the records below `known`.
    #[inline]
    pub fn read(&self, from: u64, known: u64, count: usize) -> Result<ReadOut, ReadError> {
        let (high_watermark, log_start) = (Offset(known), Offset(self.start));
        if from < self.start {
            let ends = Some(ReadEnds { high_watermark, log_start });
            return Err(ReadError { error: PartitionError::OffsetOutOfRange, ends });
        }
        let mut rest = self.batches.range(from..known.max(from)).map(|(_, batch)| batch.clone());
        let records = rest.by_ref().take(count).collect();
        Ok(ReadOut {
            high_watermark,
            log_start,
            records,
            watching: rest.next().is_none(),
            ..ReadOut::default()
        })
    }

    #[inline]
    pub fn trim(&mut self, before: u64) -> Offset {
        self.start = self.start.max(before);
        self.batches = self.batches.split_off(&self.start);
        Offset(self.start)
    }
}

/// A topic of snapshots. `copies` says how often the next batch is stored: 0 is a failure, and 2 a lost answer.
pub(super) struct FlakySnapshotPartition<'a> {
    pub log: &'a mut SimulatedLog,
    pub copies: &'a mut dyn FnMut() -> u64,
}

impl SnapshotPartition for FlakySnapshotPartition<'_> {
    #[inline]
    fn append(&mut self, batch: Bytes) -> io::Result<u64> {
        let last = (0..(self.copies)()).filter_map(|_| self.log.append(&batch).ok()).last();
        last.map(|at| at.base_offset.0).ok_or_else(|| io::Error::other("the simulation has cut the link"))
    }

    #[inline]
    fn read(&mut self, offset: Offset) -> io::Result<ReadOut> {
        Ok(self.log.read(offset.0.max(self.log.start), self.log.end, 2).unwrap_or_default())
    }
}
