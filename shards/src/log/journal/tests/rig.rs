//! A test rig: a journal on the simulated disk, and a list of the entries that the journal is expected to hold.

use std::collections::BTreeMap;

use bytes::BytesMut;

pub use std::time::Duration;

pub use bytes::Bytes;

use super::super::*;
use crate::batch::{BatchBuilder, put_patched};
pub use crate::ids::ShardId;
use crate::ids::{PartitionIndex, TopicId};
pub use crate::log::disk::{DiskError, FileName, FileNo, SECTOR};
pub(super) use crate::log::journal::chunk::{CHUNK_HEADER_BYTES, ChunkHeader, ENTRY_HEADER_BYTES};
use crate::log::random::Random;
use crate::log::test_disk::Disk;

pub const SEC: u64 = SECTOR as u64;

pub fn config() -> JournalConfig {
    JournalConfig {
        file_bytes: 16 * SEC,
        batch_bytes_max: 5 * SECTOR,
        chunk_bytes_max: 2 * SECTOR,
        flush_interval: Duration::from_millis(10),
        backlog_bytes_max: 1 << 20,
        ..JournalConfig::new(ShardId(3), 0xfeed)
    }
}

/// An entry that the journal is expected to hold: a record batch, or a log change such as a truncation. For a log
/// change, `note` is set and `bytes` is empty.
#[derive(Clone, PartialEq, Eq)]
pub struct Logged {
    pub partition: PartitionId,
    pub lsn: Lsn,
    pub base: u64,
    pub bytes: Bytes,
    pub note: Option<Note>,
}

/// A checkpoint that is durable.
#[derive(Clone, Copy, Debug)]
pub struct Saved {
    pub resume: ReplayStart,
    pub journal: u64,
    pub incarnation: u64,
}

impl Saved {
    /// Returns the sequence number of the first chunk that recovery replays with this checkpoint.
    fn sequence(self) -> u64 {
        match self.resume {
            ReplayStart::From { sequence, .. } | ReplayStart::Clean { sequence, .. } => sequence,
        }
    }
}

impl std::fmt::Debug for Logged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { partition, lsn, base, bytes, note } = self;
        write!(f, "{} {base} ({} bytes, {note:?}, {}.{})", partition.index, bytes.len(), lsn.chunk, lsn.entry)
    }
}

pub struct Rig {
    pub config: JournalConfig,
    pub now: Instant,
    pub journal: Journal,
    pub disk: Disk,
    pub log: Vec<Logged>,
    /// Positions of the written chunks, by sequence.
    pub chunk_at: BTreeMap<u64, LogPosition>,
    pub saved: Option<Saved>,
    /// Whether the journal will restart without the checkpoint.
    pub is_checkpoint_lost: bool,
    /// Sequence number of the oldest chunk that the journal must keep. Older chunks were released for reuse.
    pub released: u64,
    /// Number of bytes read from disk since the last restart.
    pub read_bytes: u64,
    /// One pair per journal write with entries, since the last restart. `(m, n)` means that a flush up to `m` makes the
    /// first `n` entries of `self.log` durable.
    pub markers: Vec<(Marker, usize)>,
    /// Number of entries at the front of `log` that were reported flushed or were replayed.
    pub flushed: usize,
    pub replayed: Vec<Logged>,
    pub report: Option<RecoveryReport>,
    pub fatal: Option<FatalReason>,
    pub others: Vec<JournalEvent>,
    pub appended: u64,
    /// Selects the filler for the record value of a generated batch. Each value begins with an 8-byte append counter.
    /// - `true`: dots follow, so different batches have mostly the same bytes.
    /// - `false`: the counter is repeated, so different batches differ throughout.
    pub alike: bool,
}

impl Rig {
    pub fn new(config: JournalConfig) -> Self {
        Self::on(config, Disk::default())
    }

    pub fn on(config: JournalConfig, disk: Disk) -> Self {
        Self {
            config,
            now: Instant::ZERO,
            journal: Journal::new(config, JournalStart::Begin),
            disk,
            log: Vec::new(),
            chunk_at: BTreeMap::new(),
            saved: None,
            is_checkpoint_lost: false,
            released: 0,
            read_bytes: 0,
            markers: Vec::new(),
            flushed: 0,
            replayed: Vec::new(),
            report: None,
            fatal: None,
            others: Vec::new(),
            appended: 0,
            alike: false,
        }
    }

    /// Returns a running journal whose first two files are ready.
    pub fn running() -> Self {
        let mut rig = Self::new(config());
        rig.run();
        assert!(rig.report.is_some());
        rig
    }

    pub fn batch(&mut self, len: usize) -> Bytes {
        self.appended += 1;
        let mut value: Vec<_> = self.appended.to_be_bytes().into_iter().cycle().take(len).collect();
        if self.alike {
            value[8.min(len)..].fill(b'.');
        }
        BatchBuilder::new().record(1, None, Some(&value)).build()
    }

    pub fn append(&mut self, len: usize, urgency: Urgency) -> Result<Marker, AppendRefused> {
        let batch = self.batch(len);
        self.append_batch(&batch, urgency)
    }

    pub fn append_batch(&mut self, batch: &Bytes, urgency: Urgency) -> Result<Marker, AppendRefused> {
        let base = self.appended * 10;
        let epoch = LeaderEpoch(4);
        let partition = self.partition();
        let placed = self.journal.append(self.now, partition, Offset(base), epoch, batch, urgency)?;
        let mut patched = BytesMut::new();
        put_patched(&mut patched, batch, Offset(base), epoch);
        assert_eq!(placed.bytes, patched);
        let lsn = placed.lsn;
        self.logged(Logged { partition, lsn, base, bytes: placed.bytes, note: None }, placed.marker);
        Ok(placed.marker)
    }

    fn partition(&self) -> PartitionId {
        PartitionId { topic: TopicId(9), index: PartitionIndex((self.appended % 3) as u32) }
    }

    pub fn note(&mut self, note: Note, urgency: Urgency) -> Result<Marker, AppendRefused> {
        self.appended += 1;
        let partition = self.partition();
        let AppendedNote { marker, lsn } = self.journal.note(self.now, partition, note, urgency)?;
        self.logged(Logged { partition, lsn, base: 0, bytes: Bytes::new(), note: Some(note) }, marker);
        Ok(marker)
    }

    fn logged(&mut self, logged: Logged, marker: Marker) {
        assert_eq!((marker.0, self.journal.last_lsn()), (logged.lsn.chunk, logged.lsn));
        assert!(self.log.last().is_none_or(|last| last.lsn < logged.lsn));
        self.log.push(logged);
        match self.markers.last_mut() {
            Some((last, upto)) if *last == marker => *upto = self.log.len(),
            last => {
                assert!(last.is_none_or(|(last, _)| *last < marker));
                self.markers.push((marker, self.log.len()));
            }
        }
    }

    /// Returns the disk position of the journal write that holds `self.log[entry]`.
    pub fn at(&self, entry: usize) -> LogPosition {
        self.chunk_at[&self.log[entry].lsn.chunk]
    }

    /// Simulates a durable checkpoint, as if all entries before `lsn` had been copied to segments.
    pub fn save(&mut self, lsn: Lsn) -> ReplayStart {
        let resume = self.journal.resume_from(lsn).unwrap();
        self.save_resume(resume);
        resume
    }

    /// Makes a checkpoint at a random journal position after the previous checkpoint.
    pub fn save_somewhere(&mut self, random: &mut Random) {
        let from = self.saved.map_or(0, Saved::sequence);
        let from = self.log.partition_point(|l| l.lsn.chunk < from);
        let lsn = self.log.get(from + random.below(self.log.len() - from + 1)).map(|l| l.lsn);
        self.save(lsn.unwrap_or(self.journal.last_lsn()));
    }

    fn save_resume(&mut self, resume: ReplayStart) {
        let (journal, incarnation) = (self.journal.journal_id(), self.journal.incarnation());
        self.saved = Some(Saved { resume, journal, incarnation });
    }

    /// Releases the files that the checkpoint does not need.
    pub fn release(&mut self) {
        let saved = self.saved.expect("a checkpoint was made");
        self.journal.release(saved.resume);
        self.released = self.released.max(saved.sequence());
    }

    /// Stops the journal and simulates a checkpoint, as if all entries had been copied to segments.
    pub fn stop_clean(&mut self) {
        self.stop();
        let (end, sequence) = self.journal.end().unwrap();
        self.save_resume(ReplayStart::Clean { end, sequence });
        assert_eq!(self.flushed, self.log.len());
    }

    pub fn sync(&mut self, len: usize) -> Marker {
        self.append(len, Urgency::Sync).unwrap()
    }

    pub fn lazy(&mut self, len: usize) -> Marker {
        self.append(len, Urgency::Lazy).unwrap()
    }

    pub fn drain_events(&mut self) {
        while let Some(event) = self.journal.poll_event() {
            assert!(self.fatal.is_none(), "{event:?} after the end");
            match event {
                JournalEvent::Replayed { partition, header, base, lsn, bytes } => {
                    assert!(self.report.is_none());
                    assert_eq!(header.len as usize, bytes.len());
                    self.replayed.push(Logged { partition, lsn, base: base.0, bytes, note: None });
                }
                JournalEvent::ReplayedNote { partition, note, lsn } => {
                    assert!(self.report.is_none());
                    let bytes = Bytes::new();
                    self.replayed.push(Logged { partition, lsn, base: 0, bytes, note: Some(note) });
                }
                JournalEvent::Recovered(report) => self.report = Some(report),
                JournalEvent::Flushed { upto } => {
                    let upto = self
                        .markers
                        .iter()
                        .rev()
                        .find(|&&(m, _)| m <= upto)
                        .map_or(self.flushed, |&(_, n)| n);
                    assert!(upto >= self.flushed);
                    self.flushed = upto;
                }
                JournalEvent::Fatal(reason) => self.fatal = Some(reason),
                other => self.others.push(other),
            }
        }
    }

    /// Records the journal's pending events in the rig, and submits the journal's operations to the disk.
    pub fn poll(&mut self) {
        self.drain_events();
        while let Some(op) = self.journal.poll_op(self.now) {
            self.observe(&op);
            self.disk.submit(op);
        }
        self.drain_events();
        if let Some(at) = self.journal.poll_timeout() {
            let busy = at <= self.now;
            // A past deadline without anything to do would make the driver spin.
            assert!(!busy || !self.disk.in_flight.is_empty(), "due at {at:?}, now {:?}", self.now);
        }
    }

    fn observe(&mut self, op: &DiskOp) {
        match op {
            DiskOp::Read { len, .. } => self.read_bytes += u64::from(*len),
            DiskOp::Write { file, position, parts, .. } => {
                let sector: Vec<u8> = parts.iter().flatten().copied().take(2 * SECTOR).collect();
                let lead = if &sector[..4] == b"HWJF" { SECTOR } else { 0 };
                let header = ChunkHeader::parse(&sector[lead..]).expect("each write is of one chunk");
                let at = LogPosition { file: *file, position: position + lead as u64 };
                assert_eq!((header.file, header.position), (at.file, at.position));
                self.chunk_at.insert(header.sequence, at);
            }
            _ => {}
        }
    }

    pub fn give(&mut self, event: DiskEvent) {
        self.journal.handle(self.now, event);
        self.drain_events();
    }

    /// Completes the disk operation `disk.in_flight[index]`.
    pub fn complete(&mut self, index: usize) {
        let event = self.disk.complete(index);
        self.give(event);
    }

    /// Runs until nothing is left to do at this instant.
    pub fn run(&mut self) {
        self.poll();
        while !self.disk.in_flight.is_empty() {
            self.complete(0);
            self.poll();
        }
    }

    pub fn pass(&mut self, time: Duration) {
        self.now = self.now + time;
        self.journal.handle_timeout(self.now);
        self.poll();
    }

    /// Lists the kinds of the operations in flight, separated by spaces. For example, `"sync write"` means one sync and
    /// one write. The kind `write+` is a write that also syncs.
    pub fn doing(&self) -> String {
        let mut kinds: Vec<_> = self
            .disk
            .in_flight
            .iter()
            .map(|f| match &f.0 {
                DiskOp::List { .. } => "list",
                DiskOp::Prepare { .. } | DiskOp::Allocate { .. } => "prepare",
                DiskOp::Recycle { .. } => "recycle",
                DiskOp::Remove { .. } => "remove",
                DiskOp::Write { sync: false, .. } => "write",
                DiskOp::Write { sync: true, .. } => "write+",
                DiskOp::Sync { .. } => "sync",
                DiskOp::Read { .. } => "read",
                _ => "other",
            })
            .collect();
        kinds.sort_unstable();
        kinds.join(" ")
    }

    /// Completes the first in-flight operation whose kind is `kind`.
    pub fn complete_kind(&mut self, kind: &str) {
        let index = self.index_of(kind);
        self.complete(index);
        self.poll();
    }

    pub fn index_of(&self, kind: &str) -> usize {
        let is = |op: &DiskOp| match op {
            DiskOp::List { .. } => kind == "list",
            DiskOp::Prepare { .. } | DiskOp::Allocate { .. } => kind == "prepare",
            DiskOp::Recycle { .. } => kind == "recycle",
            DiskOp::Remove { .. } => kind == "remove",
            DiskOp::Write { sync, .. } => kind == if *sync { "write+" } else { "write" },
            DiskOp::Sync { .. } => kind == "sync",
            DiskOp::Read { .. } => kind == "read",
            _ => false,
        };
        self.disk
            .in_flight
            .iter()
            .position(|f| is(&f.0))
            .unwrap_or_else(|| panic!("no {kind}: {}", self.doing()))
    }

    /// Restarts the journal on the same disk. Its recovery must succeed.
    pub fn restart(&mut self) {
        self.begin_incarnation();
        self.run();
        assert_eq!(self.fatal, None);
        self.settle_incarnation();
    }

    pub fn begin_incarnation(&mut self) {
        assert!(self.disk.in_flight.is_empty());
        let saved = self.saved.filter(|_| !self.is_checkpoint_lost);
        // The new incarnation releases the files before its checkpoint.
        self.released = self.released.max(saved.map_or(0, Saved::sequence));
        let start = saved.map_or(JournalStart::Begin, |Saved { resume, journal, incarnation }| {
            JournalStart::At { resume, journal, incarnation }
        });
        self.journal = Journal::new(self.config, start);
        self.read_bytes = 0;
        self.markers.clear();
        self.replayed.clear();
        self.report = None;
        self.fatal = None;
        self.others.clear();
    }

    /// Checks a finished replay against `self.log`, the list of entries that the test appended. Then removes the
    /// entries that did not survive the restart from that list.
    ///
    /// The replay must start at the checkpoint and include every later flushed entry. Without a checkpoint, only
    /// flushed entries that an earlier checkpoint made obsolete may be missing.
    pub fn settle_incarnation(&mut self) {
        let report = self.report.unwrap();
        let first_of = |sequence| self.log.partition_point(|l| l.lsn.chunk < sequence);
        let begin = match (self.saved, self.replayed.first()) {
            (Some(saved), _) if !self.is_checkpoint_lost => first_of(saved.sequence()),
            (_, Some(first)) => first_of(first.lsn.chunk),
            (_, None) => first_of(self.released).max(self.flushed),
        };
        assert!(!self.is_checkpoint_lost || begin <= first_of(self.released).max(self.flushed));
        let n = begin + self.replayed.len();
        assert!(n >= self.flushed, "{n} replayed, {} were flushed", self.flushed);
        assert!(n <= self.log.len(), "{n} replayed, {} were appended", self.log.len());
        for (replayed, logged) in self.replayed.iter().zip(&self.log[begin..]) {
            assert_eq!(replayed, logged);
        }
        assert_eq!((report.batches + report.notes) as usize, self.replayed.len());
        if let Some(saved) = self.saved {
            assert_eq!(self.journal.journal_id(), saved.journal);
            assert!(self.is_checkpoint_lost || self.journal.incarnation() > saved.incarnation);
        }
        self.log.truncate(n);
        self.flushed = n;
    }

    pub fn lose_power(&mut self, seed: u64) {
        self.disk.crash(&mut Random(seed), true);
    }

    pub fn lose_in_flight(&mut self) {
        self.disk.in_flight.clear();
    }

    pub fn stop(&mut self) {
        self.journal.stop();
        self.run();
        assert!(matches!(self.others.last(), Some(JournalEvent::Stopped)), "{:?}", self.others);
    }
}

pub fn big() -> JournalConfig {
    JournalConfig { file_bytes: 4 << 20, chunk_bytes_max: 1 << 20, ..config() }
}

pub fn name(number: u64) -> FileName {
    FileName::Journal(FileNo(number))
}

pub fn number(file: &FileName) -> u64 {
    let FileName::Journal(FileNo(number)) = *file else { panic!("{file} is not of a journal") };
    number
}

/// Returns the number of a write or a sync.
pub fn op_no(op: &DiskOp) -> crate::log::disk::OpNo {
    let (DiskOp::Write { op, .. } | DiskOp::Sync { op, .. }) = op else { panic!("{op:?}") };
    *op
}
