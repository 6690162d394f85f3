//! The test rig runs a log on a simulated disk. It records every change, and checks the log against this history after
//! a crash.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::batch::{self, BatchBuilder};
use crate::ids::{LeaderEpoch, Offset, PartitionId, PartitionIndex, ShardId, TopicId};
use crate::log::checkpoint::LogState;
use crate::log::disk::{DiskEvent, DiskOp, FileName, SegmentName};
use crate::log::journal::{AppendRefused, JournalConfig, Urgency};
use crate::log::random::Random;
use crate::log::storage::space::DiskSpace;
use crate::log::storage::{
    ReadLookup, ReadRequest, ReplicationStateSource, Storage, StorageConfig, StorageEvent, StorageReport,
};
use crate::log::test_disk::Disk;
use crate::log::{FatalReason, Note, Slot, precheck};
use crate::mail::LogConfig;
use crate::time::Instant;

/// A stub for the shard's replication state. It holds only each log's high watermark.
pub struct StubWatermarks(pub BTreeMap<Slot, Offset>);

impl ReplicationStateSource for StubWatermarks {
    fn noted(&self, slot: Slot, state: &mut LogState) {
        state.high_watermark = self.high_watermark(slot);
        // Records without an epoch would look as if they had been deleted meanwhile.
        state.epochs.extend((state.start < state.end).then_some((crate::ids::LeaderEpoch(0), state.start)));
    }

    fn high_watermark(&self, slot: Slot) -> Offset {
        self.0.get(&slot).copied().unwrap_or_default()
    }
}

#[derive(Clone, Debug)]
pub enum Effect {
    Batch { base: Offset, next: Offset, bytes: Bytes },
    Note(Note),
}

/// The expected content of a log at some point in its history.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Content {
    pub start: Offset,
    pub end: Offset,
    pub batches: Vec<(Offset, Offset, Bytes)>,
}

impl Content {
    fn apply(&mut self, effect: &Effect) {
        match effect {
            Effect::Batch { base, next, bytes } => {
                assert_eq!(self.end, *base);
                self.batches.push((*base, *next, bytes.clone()));
                self.end = *next;
            }
            Effect::Note(Note::Truncated { end }) => {
                self.batches.retain(|(_, next, _)| next <= end);
                self.end = self.end.min(*end);
                self.start = self.start.min(self.end);
            }
            Effect::Note(Note::Started { start }) => {
                if *start > self.end {
                    self.end = *start;
                }
                self.start = self.start.max(*start);
                let start = self.start;
                self.batches.retain(|(_, next, _)| *next > start);
            }
            Effect::Note(Note::Dropped) => *self = Self::default(),
        }
    }
}

pub type Precheck = fn(SegmentName, &[u8]) -> usize;

pub struct Rig {
    pub config: StorageConfig,
    pub log_config: LogConfig,
    pub storage: Storage,
    pub disk: Disk,
    pub now: Instant,
    pub random: Random,
    pub known: StubWatermarks,
    /// Every change made to the logs. The `u64` is the sequence number of the journal chunk that holds the change.
    pub history: Vec<(u64, PartitionId, Effect)>,
    pub flushed: u64,
    pub report: Option<StorageReport>,
    pub fatal: Option<FatalReason>,
    pub stopped: bool,
    pub reads: BTreeMap<u64, Vec<Bytes>>,
    pub ticket: u64,
    /// The bytes that all reads of segments have asked for.
    pub read_bytes: u64,
    pub started: Vec<(Slot, Offset)>,
    /// Whether the rig reports 0 as each log's high watermark. Otherwise it reports the log's end offset.
    pub withheld: bool,
    /// Whether the rig simulates a bug that treats entries as flushed as soon as they are appended.
    pub trusts_unflushed: bool,
    /// How the driver checks reads, if it does.
    pub precheck: Option<Precheck>,
    /// Set if the storage measures the disk.
    pub space: Option<DiskSpace>,
}

pub fn partition(index: u32) -> PartitionId {
    PartitionId { topic: TopicId(77), index: PartitionIndex(index) }
}

pub fn small_config() -> StorageConfig {
    let journal = JournalConfig {
        file_bytes: 128 * 1024,
        batch_bytes_max: 24 * 1024,
        chunk_bytes_max: 32 * 1024,
        ..JournalConfig::new(ShardId(0), 99)
    };
    StorageConfig {
        tail_bytes_max: 64 * 1024,
        unmoved_bytes_soft: 64 * 1024,
        unmoved_bytes_max: 512 * 1024,
        checkpoint_bytes: 96 * 1024,
        move_bytes: 6 * 1024,
        moves_in_flight_max: 4,
        syncs_in_flight_max: 3,
        wall_ms_at_zero: 1_000_000_000,
        ..StorageConfig::new(journal)
    }
}

impl Rig {
    pub fn new(seed: u64) -> Self {
        Self::with(small_config(), seed)
    }

    pub fn with(config: StorageConfig, seed: u64) -> Self {
        Self {
            storage: Storage::new(config.clone()),
            config,
            log_config: LogConfig { segment_bytes: 24 * 1024, retention_ms: None, ..LogConfig::default() },
            disk: Disk::default(),
            now: Instant::ZERO,
            random: Random(seed),
            known: StubWatermarks(BTreeMap::new()),
            history: Vec::new(),
            flushed: 0,
            report: None,
            fatal: None,
            stopped: false,
            reads: BTreeMap::new(),
            ticket: 0,
            read_bytes: 0,
            started: Vec::new(),
            withheld: false,
            trusts_unflushed: false,
            precheck: seed.is_multiple_of(2).then_some(precheck::checked_len),
            space: None,
        }
    }

    /// Creates a rig and runs the log's recovery to completion.
    pub fn started(seed: u64) -> Self {
        let mut rig = Self::new(seed);
        rig.recover();
        rig
    }

    pub fn wait(&mut self, ms: u64) {
        self.now = self.now + Duration::from_millis(ms);
        if self.storage.poll_timeout().is_some_and(|at| at <= self.now) {
            self.storage.handle_timeout(self.now);
        }
    }

    /// Completes all disk operations, and then advances the clock to the next timer, or by `ms_max`.
    pub fn tick(&mut self, ms_max: u64) {
        self.settle();
        let ms = self.storage.poll_timeout().map_or(ms_max, |at| (at - self.now).as_millis() as u64 + 1);
        self.wait(ms.min(ms_max));
    }

    /// Handles all events of the log, and issues its disk operations.
    pub fn drain(&mut self) {
        loop {
            let mut is_done = true;
            while let Some(event) = self.storage.poll_event() {
                is_done = false;
                self.on_event(event);
            }
            for slot in self.storage.slots().collect::<Vec<_>>() {
                let end = if self.withheld { Offset::ZERO } else { self.storage.end(slot).unwrap() };
                self.known.0.insert(slot, end);
            }
            if self.trusts_unflushed {
                self.storage.core.flushed = self.storage.core.flushed.max(self.last_chunk());
            }
            while let Some(op) = self.storage.poll_op(self.now, &self.known) {
                is_done = false;
                if let DiskOp::Read { file: FileName::Segment(_), len, .. } = op {
                    self.read_bytes += u64::from(len);
                }
                self.disk.submit(op);
            }
            // The last call may have caused an event.
            if let Some(event) = self.storage.poll_event() {
                is_done = false;
                self.on_event(event);
            }
            if is_done {
                if self.storage.poll_timeout().is_some_and(|at| at <= self.now) && self.fatal.is_none() {
                    self.storage.handle_timeout(self.now);
                    continue;
                }
                return;
            }
        }
    }

    fn on_event(&mut self, event: StorageEvent) {
        match event {
            StorageEvent::Restored { slot, .. } => self.storage.configure(slot, &self.log_config),
            StorageEvent::Repair(..) => {}
            StorageEvent::Recovered(report) => {
                self.report = Some(*report);
                let upto = self.storage.core.flushed;
                assert!(upto >= self.flushed, "what was flushed is there: {upto} of {}", self.flushed);
                // The journal will use the numbers of later chunks again.
                self.history.retain(|(chunk, ..)| *chunk <= upto);
                self.flushed = upto;
            }
            StorageEvent::Flushed { upto } => self.flushed = upto.0,
            StorageEvent::Started { slot, start } => {
                let log = self.storage.core.logs.get(slot).unwrap();
                let effect = Effect::Note(Note::Started { start });
                self.history.push((log.last.chunk, log.partition, effect));
                self.started.push((slot, start));
            }
            StorageEvent::Read { ticket, result } => {
                self.reads.insert(ticket, result.expect("what is read is good"));
            }
            StorageEvent::FoundBatch { ticket, result } => {
                let found = result.expect("what is read is good").into_iter().collect();
                self.reads.insert(ticket, found);
            }
            StorageEvent::Stopped => self.stopped = true,
            StorageEvent::Fatal(reason) => self.fatal = Some(reason),
            StorageEvent::ReplayedBatch { .. }
            | StorageEvent::ReplayedNote { .. }
            | StorageEvent::ReplayedTransactional { .. }
            | StorageEvent::BacklogCleared
            | StorageEvent::Room => {}
        }
    }

    /// Completes one disk operation. Returns `false` if none is in flight.
    pub fn complete_one(&mut self) -> bool {
        self.drain();
        if self.disk.in_flight.is_empty() {
            return false;
        }
        let index = self.random.below(self.disk.in_flight.len());
        let checks = match self.disk.in_flight[index].0 {
            DiskOp::Read { op, file, .. } => precheck::segment_to_check(op, file).zip(self.precheck),
            _ => None,
        };
        let event = self.disk.complete(index);
        if let (Some((name, check)), DiskEvent::Read { op, result: Ok(bytes) }) = (checks, &event) {
            self.storage.on_read_checked(*op, check(name, bytes));
        }
        self.storage.handle(self.now, event);
        self.drain();
        true
    }

    pub fn settle(&mut self) {
        while self.complete_one() {}
    }

    /// Completes all disk operations, and advances the clock far enough for timer-driven flushes to run.
    pub fn rest(&mut self) {
        for _ in 0..4 {
            self.settle();
            self.wait(60);
        }
        self.settle();
    }

    pub fn recover(&mut self) {
        self.settle();
        assert!(self.report.is_some() || self.fatal.is_some(), "recovery ends");
    }

    pub fn open(&mut self, index: u32) -> Slot {
        let slot = self.storage.open(partition(index));
        self.storage.configure(slot, &self.log_config);
        slot
    }

    pub fn append(&mut self, index: u32, len: usize, urgency: Urgency) -> Result<(), AppendRefused> {
        self.append_at(index, len, urgency, 1)
    }

    pub fn append_at(
        &mut self,
        index: u32,
        len: usize,
        urgency: Urgency,
        timestamp_ms: i64,
    ) -> Result<(), AppendRefused> {
        let mut value = vec![0; len];
        let fill = self.random.next();
        value.iter_mut().for_each(|byte| *byte = fill as u8);
        let records = 1 + self.random.below(3);
        let mut builder = BatchBuilder::new();
        for _ in 0..records {
            builder = builder.record(timestamp_ms, None, Some(&value));
        }
        self.append_batch(index, &builder.build(), urgency)
    }

    pub fn append_batch(&mut self, index: u32, bytes: &[u8], urgency: Urgency) -> Result<(), AppendRefused> {
        let slot = self.open(index);
        let base = self.storage.end(slot).unwrap();
        let header = batch::parse_header(bytes).unwrap();
        let epoch = LeaderEpoch(1);
        let marker = self.storage.append(self.now, slot, base, epoch, &header, bytes, urgency)?;
        let mut patched = BytesMut::new();
        batch::put_patched(&mut patched, bytes, base, epoch);
        let next = base.plus(header.offsets());
        let effect = Effect::Batch { base, next, bytes: patched.freeze() };
        self.history.push((marker.0, partition(index), effect));
        Ok(())
    }

    pub fn truncate(&mut self, index: u32, end: Offset) {
        let Some(slot) = self.storage.slot(partition(index)) else { return };
        if let Ok(marker) = self.storage.truncate(self.now, slot, end) {
            self.history.push((marker.0, partition(index), Effect::Note(Note::Truncated { end })));
        }
    }

    pub fn advance_start(&mut self, index: u32, start: Offset) {
        let Some(slot) = self.storage.slot(partition(index)) else { return };
        if let Ok(marker) = self.storage.advance_start(self.now, slot, start) {
            self.history.push((marker.0, partition(index), Effect::Note(Note::Started { start })));
        }
    }

    pub fn drop_log(&mut self, index: u32) {
        let Some(slot) = self.storage.slot(partition(index)) else { return };
        if self.storage.drop_log(self.now, slot).is_ok() {
            let chunk = self.storage.core.logs.get(slot).unwrap().last.chunk;
            self.history.push((chunk, partition(index), Effect::Note(Note::Dropped)));
        }
    }

    /// Returns what every log holds after all changes up to the journal chunk `upto`.
    pub fn contents(&self, upto: u64) -> BTreeMap<PartitionId, Content> {
        let mut logs: BTreeMap<PartitionId, Content> = BTreeMap::new();
        for (chunk, partition, effect) in &self.history {
            if *chunk <= upto {
                logs.entry(*partition).or_default().apply(effect);
            }
        }
        logs
    }

    pub fn content(&self, index: u32) -> Content {
        self.contents(u64::MAX).remove(&partition(index)).unwrap_or_default()
    }

    pub fn last_chunk(&self) -> u64 {
        self.history.iter().map(|(chunk, ..)| *chunk).max().unwrap_or(0)
    }

    /// Simulates a process crash and a restart. If `with_power` is set, also simulates a power loss.
    pub fn crash(&mut self, with_power: bool) {
        self.disk.crash(&mut self.random, with_power);
        self.restart();
    }

    pub fn restart(&mut self) {
        self.storage = Storage::new(self.config.clone());
        if self.space.is_some() {
            self.measure_space();
        }
        self.report = None;
        self.fatal = None;
        self.stopped = false;
        self.reads.clear();
        self.known.0.clear();
        self.now = Instant::ZERO;
    }

    pub fn measure_space(&mut self) {
        let space = DiskSpace::new(1, self.config.journal.file_bytes, None, None);
        self.storage.set_space(&space);
        self.space = Some(space);
    }

    pub fn stop(&mut self) {
        self.storage.stop(self.now);
        self.settle();
        assert!(self.stopped, "{:?}", self.storage);
    }

    /// Reads a log from `from` to its end.
    pub fn read_all(&mut self, slot: Slot, from: Offset) -> Vec<Bytes> {
        let (mut at, end) = (from, self.storage.end(slot).unwrap());
        let mut all = Vec::new();
        while at < end {
            self.ticket += 1;
            let ticket = self.ticket;
            let wanted =
                ReadRequest { from: at, below: end, bytes_max: 10_000, first_whole: true, is_urgent: false };
            let parts = match self.storage.read(self.now, slot, wanted, ticket) {
                ReadLookup::Memory(parts) => parts,
                ReadLookup::Nothing => panic!("nothing at {at} of {slot:?}, which ends at {end}"),
                ReadLookup::Later => {
                    while !self.reads.contains_key(&ticket) {
                        let more = self.complete_one();
                        assert!(more || self.reads.contains_key(&ticket), "a read ends: {:?}", self.fatal);
                        assert_eq!(self.fatal, None);
                    }
                    self.reads.remove(&ticket).unwrap()
                }
            };
            assert!(!parts.is_empty(), "nothing at {at} of {slot:?}, which ends at {end}");
            for part in parts {
                let header = batch::parse_header(&part).unwrap();
                let base = header.base().unwrap();
                assert!(at < base.plus(header.offsets()), "batch at {base} for {at}");
                at = base.plus(header.offsets());
                all.push(part);
            }
        }
        all
    }

    /// Checks each log's start offset, end offset and batches against the expected result of all operations so far.
    pub fn check_contents(&mut self) {
        for (partition, content) in self.contents(u64::MAX) {
            let Some(slot) = self.storage.slot(partition) else {
                assert_eq!(content, Content::default(), "{partition} is gone");
                continue;
            };
            assert_eq!(self.storage.start(slot), Some(content.start), "{partition}");
            assert_eq!(self.storage.end(slot), Some(content.end), "{partition}");
            let got = self.read_all(slot, content.start);
            let expected: Vec<Bytes> = content.batches.into_iter().map(|(.., bytes)| bytes).collect();
            assert_eq!(got.len(), expected.len(), "{partition}");
            assert!(got == expected, "{partition}: other bytes");
        }
    }

    /// Checks that the recovered logs match the recorded `history`, up to the last change that survived the crash.
    pub fn check_recovered(&mut self) {
        assert_eq!(self.fatal, None);
        let recovered: BTreeMap<PartitionId, (Offset, Offset)> = self
            .storage
            .slots()
            .map(|slot| {
                let ends = (self.storage.start(slot).unwrap(), self.storage.end(slot).unwrap());
                (self.storage.partition(slot).unwrap(), ends)
            })
            .filter(|(_, ends)| *ends != (Offset::ZERO, Offset::ZERO))
            .collect();
        let expected: BTreeMap<PartitionId, (Offset, Offset)> = self
            .contents(u64::MAX)
            .iter()
            .map(|(&partition, content)| (partition, (content.start, content.end)))
            .filter(|(_, ends)| *ends != (Offset::ZERO, Offset::ZERO))
            .collect();
        assert_eq!(recovered, expected, "recovered up to {}", self.flushed);
        self.check_contents();
    }
}
