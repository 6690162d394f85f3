//! Drives one shard's log through its incarnations: lets virtual time pass,
//! carries out disk operations, injects crashes, and handles the log's events.

mod incarnations;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use highwater_shards::ids::{Offset, PartitionId, PartitionIndex, TopicId};
use highwater_shards::log::Slot;
use highwater_shards::log::disk::{DiskEvent, DiskOp, FileName, OpNo};
use highwater_shards::log::storage::{Storage, StorageConfig, StorageEvent, StorageReport};
use highwater_shards::mail::LogConfig;
use highwater_shards::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::LogRunOutcome;
use super::checkers::answers::AnswerChecker;
use super::checkers::compaction::CompactionBounds;
use super::checkers::{adoption, bounds, content, recovery, retention};
use super::config::Config;
use super::counts::Counts;
use super::disks;
use super::model::{LogModel, ModelBatch};
use super::reads::OpenLogRead;
use super::saboteur::{DiskOpTreatment, LogSabotage, treatment};
use super::shard::{Digests, ReplayedLogState, ShardStub};
use crate::checkers::{CheckResult, Violation, broken};
use crate::clocks;
use crate::disk::{CrashKind, DiskFaults, SimDisk};
use crate::rng::Rng;

pub const LIVENESS: &str = "liveness";
/// Timeout for a recovery or a clean stop, in virtual time. Exceeding the timeout is a liveness violation.
const PATIENCE: Duration = Duration::from_secs(120);
/// Maximum number of events and disk operations that the log may emit in a row. More indicates an endless loop.
const TURN_MAX: u32 = 100_000;

/// The simulation's state for one partition, including the model of what the partition's log must contain.
#[derive(Debug)]
pub struct LogWorldPartition {
    pub id: PartitionId,
    pub slot: Option<Slot>,
    pub history: LogModel,
    pub heard: ReplayedLogState,
    /// Leader epoch of the next batches.
    pub epoch: u32,
    /// The partition's high watermark. Never exceeds the durable end offset of the log.
    pub high_watermark: u64,
    /// The high watermark at each deletion of this partition's log, kept because a crash may undo a deletion.
    /// Key 0 is the first deletion. The log can be re-created and deleted again.
    pub dropped: BTreeMap<u32, u64>,
    /// The current settings of the topic.
    pub settings: LogConfig,
    /// The settings passed to the log since the last restart, if any.
    pub configured: Option<LogConfig>,
    pub rules: CompactionBounds,
    /// Counts the operations that remove records: truncation, advancing the log start offset, and deleting the log. A
    /// read that overlaps such an operation may still return the removed records.
    pub changes: u64,
    /// Batches removed from the log, kept because a read that began before the removal may still return them.
    /// Each batch is paired with the value of `changes` just after its removal.
    pub removed: Vec<(u64, Rc<ModelBatch>)>,
    /// Whether the recovered log has a lower start offset than the model. Recovery without a checkpoint can cause this,
    /// by bringing deleted records back.
    pub is_start_behind: bool,
    /// How far a refused deletion has got, until the storage reports that.
    pub partial_start: Option<Offset>,
    /// Whether deleted records may have reappeared. If so, the checks tolerate a log start offset that is too low.
    ///
    /// Set by a recovery without a checkpoint. Cleared once a check finds that no records reappeared.
    pub may_start_behind: bool,
    /// The epoch and the next sequence number of each producer.
    pub producers: BTreeMap<u64, (u16, u32)>,
    /// Offset at which the next sequential read continues.
    pub cursor: u64,
    /// All batches that were ever appended. Filled only in runs that inject bit rot, and empty otherwise.
    pub ever: Vec<Rc<ModelBatch>>,
}

impl LogWorldPartition {
    /// Returns the partition's high watermark.
    ///
    /// If a crash has undone the deletion of the partition's log, returns the value from before the deletion.
    pub fn stable(&self) -> u64 {
        self.dropped.get(&self.history.now.drops).copied().unwrap_or(self.high_watermark)
    }

    /// Saves the batches outside `start..end` in `removed`. Call this before removing them from the log.
    pub fn lose(&mut self, start: u64, end: u64) {
        self.changes += 1;
        let gone = self.history.now.batches.iter().filter(|b| b.end <= start || b.base >= end);
        self.removed.extend(gone.map(|b| (self.changes, Rc::clone(b))));
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogWorldPhase {
    Down,
    Recovering,
    /// The log has recovered, but it was not yet compared with the model.
    Comparing,
    Running,
    Stopping,
}

/// The sizes of the batches that are appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BatchSizes {
    Mixed,
    /// The smallest possible batches.
    Tiny,
    /// The largest batches that the log accepts.
    Large,
}

enum LogWorldEvent {
    Disk(OpNo),
    Event(DiskEvent),
    /// A disk operation that is submitted late, as a deliberate bug to test the checkers.
    Late(DiskOp),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckpointLoss {
    Missing,
    Damaged,
}

/// Random number streams, one for each purpose.
pub struct LogRngs {
    pub act: Rng,
    pub batch: Rng,
    pub read: Rng,
    pub fault: Rng,
    crash: Rng,
    tie: Rng,
}

pub struct LogWorld {
    pub config: Config,
    pub storage_config: StorageConfig,
    pub storage: Option<Storage>,
    pub phase: LogWorldPhase,
    /// The monotonic clock.
    pub now: Instant,
    /// What the wall clock shows minus what the monotonic clock shows, in ms.
    wall_ms_at_zero: i64,
    pub disk: SimDisk,
    due: BTreeMap<(Instant, u64, u64), LogWorldEvent>,
    dues: u64,
    pub partitions: Vec<LogWorldPartition>,
    digests: RefCell<Digests>,
    /// Sequence number of the last journal chunk that the log has reported as flushed.
    pub flushed: u64,
    pub last_marker: u64,
    /// The journal positions at which recovery may have stopped. Several positions can fit the recovered offsets.
    /// `None` once a check of the logs' contents has picked one.
    cuts: Option<Vec<u64>>,
    /// Whether recovery must restore each log's fingerprint, a hash of its appends and truncations.
    /// Checkpoints store the fingerprints, so a recovery without a checkpoint clears this flag.
    /// The flag is set again once the logs have been compared with the model.
    is_known: bool,
    /// Whether any recovery has rebuilt the logs without a checkpoint.
    /// A rebuild restarts each log's running hash of appends and truncations.
    was_rebuilt: bool,
    report: Option<StorageReport>,
    was_stopped: bool,
    lost_checkpoint: Option<CheckpointLoss>,
    crash_at: Option<(u64, CrashKind)>,
    /// In-flight reads of segment files and index files.
    disk_reads: BTreeSet<OpNo>,
    /// In-flight operations that load or replace the checkpoint file.
    loads: BTreeSet<OpNo>,
    segment_reads: u64,
    /// Whether the logs of this incarnation were restored from a checkpoint.
    is_checkpoint_read: bool,
    is_over_debt: bool,
    /// Number of compactions in this incarnation so far.
    compactions: u64,
    journal_bytes_max: u64,
    /// Whether a fatal error of the log is acceptable, because a disk fault was injected since the last crash.
    pub may_be_fatal: bool,
    /// Whether a failed read or a report of corrupt data is acceptable, because a fault was injected
    /// since the last crash.
    pub may_fail_reads: bool,
    pub was_full: bool,
    pub full_until: Option<Instant>,
    pub slow_until: Option<Instant>,
    /// Whether bit rot was injected into a file. Lost batches are then tolerated, but every batch that a read returns
    /// must still be intact.
    rotten: bool,
    pub sizes: BatchSizes,
    /// The acknowledgements that producers still wait for. Reset when the simulated process ends.
    pub answers: AnswerChecker,
    pub readings: BTreeMap<u64, OpenLogRead>,
    pub tickets: u64,
    pub rngs: LogRngs,
    sabotage: Option<LogSabotage>,
    sabotaged: u64,
    told: BTreeSet<OpNo>,
    pub slots_used: BTreeSet<Slot>,
    pub counts: Counts,
    hash: u64,
    print: bool,
}

impl LogWorld {
    pub fn new(config: Config, sabotage: Option<LogSabotage>, print: bool) -> Self {
        let rng = |purpose| Rng::new(config.seed, purpose, 0);
        let mut settings = rng("log settings");
        let partitions = (0..config.partitions).map(|i| {
            let index = PartitionIndex(u32::try_from(i).expect("few partitions"));
            let settings = config.log(&mut settings);
            LogWorldPartition {
                id: PartitionId { topic: TopicId(u128::from(config.seed) << 64 | u128::from(i / 4)), index },
                slot: None,
                history: LogModel::default(),
                heard: ReplayedLogState::default(),
                epoch: 0,
                high_watermark: 0,
                dropped: BTreeMap::new(),
                settings,
                configured: None,
                rules: CompactionBounds::default(),
                changes: 0,
                removed: Vec::new(),
                is_start_behind: false,
                partial_start: None,
                may_start_behind: false,
                producers: BTreeMap::new(),
                cursor: 0,
                ever: Vec::new(),
            }
        });
        Self {
            partitions: partitions.collect(),
            storage_config: config.storage(0),
            storage: None,
            phase: LogWorldPhase::Down,
            now: Instant::ZERO + config.uptime,
            wall_ms_at_zero: config.wall_ms - clocks::wall_ms(Instant::ZERO + config.uptime),
            disk: SimDisk::new(config.disk.clone(), rng("disk")),
            due: BTreeMap::new(),
            dues: 0,
            digests: RefCell::default(),
            flushed: 0,
            last_marker: 0,
            cuts: None,
            is_known: true,
            was_rebuilt: false,
            report: None,
            was_stopped: false,
            lost_checkpoint: None,
            crash_at: None,
            disk_reads: BTreeSet::new(),
            loads: BTreeSet::new(),
            segment_reads: 0,
            is_checkpoint_read: false,
            is_over_debt: false,
            compactions: 0,
            journal_bytes_max: 0,
            may_be_fatal: false,
            may_fail_reads: false,
            was_full: false,
            full_until: None,
            slow_until: None,
            rotten: false,
            sizes: BatchSizes::Mixed,
            answers: AnswerChecker::default(),
            readings: BTreeMap::new(),
            tickets: 0,
            rngs: LogRngs {
                act: rng("act"),
                batch: rng("batch"),
                read: rng("read"),
                fault: rng("fault"),
                crash: rng("crash"),
                tie: rng("tie"),
            },
            sabotage,
            sabotaged: 0,
            told: BTreeSet::new(),
            slots_used: BTreeSet::new(),
            counts: Counts::default(),
            hash: 0,
            print,
            config,
        }
    }

    pub fn run(mut self) -> LogRunOutcome {
        let violation = self.live().err();
        if let Some(v) = &violation {
            self.tell(|| format!("VIOLATION {v}"));
        }
        let time = self.now.since(Instant::ZERO + self.config.uptime);
        LogRunOutcome { hash: self.hash, counts: self.counts, time, violation }
    }

    pub fn is_alive(&self) -> bool {
        self.storage.is_some()
    }

    pub fn wall_ms(&self) -> i64 {
        self.wall_ms_at_zero + clocks::wall_ms(self.now)
    }

    /// Moves only the wall clock forward, as when somebody sets it or the machine wakes from sleep.
    pub fn set_wall_clock_forward(&mut self, by: Duration) {
        self.wall_ms_at_zero += i64::try_from(by.as_millis()).expect("a jump is short");
        self.tell_wall_clock();
    }

    pub fn tell_wall_clock(&mut self) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        if let Some(storage) = &mut self.storage {
            storage.set_wall_clock(now, wall_ms);
        }
    }

    pub fn heal(&mut self) {
        self.disk.faults = DiskFaults::default();
        self.full_until = None;
        self.slow_until = None;
        self.crash_at = None;
        self.answers.excuse(self.now);
    }

    /// Ends the process that runs the log, with this kind of crash.
    pub fn die(&mut self, crash: CrashKind) {
        self.mark(&format!("{crash:?}"));
        match crash {
            CrashKind::Kill => self.counts.kills += 1,
            CrashKind::Power => self.counts.power_losses += 1,
        }
        self.storage = None;
        self.phase = LogWorldPhase::Down;
        self.disk.crash(crash);
        self.disk.faults = DiskFaults::default();
        self.due.clear();
        self.told.clear();
        self.disk_reads.clear();
        self.loads.clear();
        self.readings.clear();
        self.answers = AnswerChecker::default();
        (self.full_until, self.slow_until) = (None, None);
        (self.may_be_fatal, self.may_fail_reads, self.was_full) = (false, false, false);
        for p in &mut self.partitions {
            p.slot = None;
            p.removed.clear();
            p.cursor = 0;
        }
    }

    /// Advances the time to `until`, and handles everything that is due by then.
    pub fn pump(&mut self, until: Instant) -> CheckResult {
        while self.is_alive() && self.pump_once(until)? {}
        if self.is_alive() {
            self.now = self.now.max(until);
        }
        self.check_answers()
    }

    /// Handles the next timeout or the next results of disk operations,
    /// if they are due by `until`. Returns whether there were any.
    pub fn pump_once(&mut self, until: Instant) -> Result<bool, Violation> {
        let Some(storage) = &mut self.storage else { return Ok(false) };
        let timeout = storage.poll_timeout();
        let due = self.due.first_key_value().map(|(&(at, ..), _)| at);
        let Some(next) = timeout.into_iter().chain(due).min().filter(|next| *next <= until) else {
            return Ok(false);
        };
        self.now = self.now.max(next);
        if timeout.is_some_and(|t| t <= self.now) {
            storage.handle_timeout(self.now);
            self.step();
            self.drain()?;
            let again = self.storage.as_ref().and_then(Storage::poll_timeout);
            if again.is_some_and(|t| t <= self.now) && due.is_none_or(|d| d > self.now) {
                return Err(broken(LIVENESS, format!("at {:?} it wants to be woken at {again:?}", self.now)));
            }
            return Ok(true);
        }
        // Sometimes several completions are handled before the log is asked for operations.
        let turns = if self.rngs.tie.chance(200) { 4 } else { 1 };
        for _ in 0..turns {
            let Some(entry) = self.due.first_entry().filter(|e| e.key().0 <= next) else { break };
            let due = entry.remove();
            self.on_due(due)?;
        }
        self.drain()?;
        Ok(true)
    }

    /// Checks that appends were acknowledged in time. Skipped while a fault makes the disk full or slow.
    fn check_answers(&self) -> CheckResult {
        let is_at_fault = self.full_until.or(self.slow_until).is_some();
        if is_at_fault { Ok(()) } else { self.answers.check(self.now) }
    }

    /// Ends the disk faults whose time is over.
    pub fn end_faults(&mut self) {
        if self.full_until.or(self.slow_until).is_some() {
            self.answers.excuse(self.now);
        }
        if self.full_until.is_some_and(|t| t <= self.now) {
            self.full_until = None;
            self.disk.faults.full = false;
            self.disk.faults.copies_on_write = false;
        }
        if self.slow_until.is_some_and(|t| t <= self.now) {
            self.slow_until = None;
            self.disk.faults.slow = 0;
        }
    }

    fn on_due(&mut self, due: LogWorldEvent) -> CheckResult {
        self.step();
        if !self.is_alive() {
            return Ok(());
        }
        let event = match due {
            LogWorldEvent::Disk(op) => {
                let event = self.disk.complete(op);
                if self.told.remove(&op) {
                    return Ok(());
                }
                self.spoil(event)
            }
            LogWorldEvent::Event(event) => event,
            LogWorldEvent::Late(op) => return self.submit_to_disk(op),
        };
        self.tell(|| format!("<- {}", disks::event_in_words(&event)));
        self.mix(event.op().0);
        let now = self.now;
        self.storage.as_mut().expect("alive").handle(now, event);
        Ok(())
    }

    /// Damages data on its way from the disk to the log, or withholds the checkpoint, if the run is configured for it.
    fn spoil(&mut self, event: DiskEvent) -> DiskEvent {
        match event {
            DiskEvent::Loaded { op, result: Ok(Some(bytes)) } if self.loads.remove(&op) => {
                let result = match self.lost_checkpoint {
                    None => Some(bytes),
                    Some(CheckpointLoss::Missing) => None,
                    Some(CheckpointLoss::Damaged) => Some(self.flip(&bytes)),
                };
                self.is_checkpoint_read = self.lost_checkpoint.is_none() && !self.rotten;
                DiskEvent::Loaded { op, result: Ok(result) }
            }
            DiskEvent::Read { op, result: Ok(bytes) } if self.disk_reads.remove(&op) => {
                let is_wrong = self.phase == LogWorldPhase::Running
                    && !bytes.is_empty()
                    && self.rngs.fault.chance(self.config.wrong_reads);
                if !is_wrong {
                    return DiskEvent::Read { op, result: Ok(bytes) };
                }
                self.may_fail_reads = true;
                self.may_be_fatal = true;
                self.tell(|| format!("{op:?}: a bit is wrong"));
                DiskEvent::Read { op, result: Ok(self.flip(&bytes)) }
            }
            DiskEvent::Done { op, result: Ok(()) } if self.loads.remove(&op) => {
                self.lost_checkpoint = None;
                DiskEvent::Done { op, result: Ok(()) }
            }
            other => other,
        }
    }

    fn flip(&mut self, bytes: &Bytes) -> Bytes {
        let mut wrong = BytesMut::from(&bytes[..]);
        let at = self.rngs.fault.index(wrong.len());
        wrong[at] ^= 1 << self.rngs.fault.index(8);
        wrong.freeze()
    }

    /// Advances the step counter, and crashes the simulated process if a crash is scheduled for this step.
    ///
    /// A step is the submission of a disk operation, the completion of a disk operation, or a timeout.
    fn step(&mut self) {
        self.counts.steps += 1;
        if self.is_alive()
            && let Some((_, crash)) = self.crash_at.filter(|(at, _)| *at <= self.counts.steps)
        {
            self.crash_at = None;
            self.die(crash);
        }
    }

    /// Handles all events and disk operations that the log puts out.
    pub fn drain(&mut self) -> CheckResult {
        for _ in 0..TURN_MAX {
            let Some(storage) = &mut self.storage else { return Ok(()) };
            if let Some(event) = storage.poll_event() {
                self.on_event(event)?;
                continue;
            }
            let is_recovered = matches!(self.phase, LogWorldPhase::Running | LogWorldPhase::Stopping);
            let view = ShardStub { partitions: &self.partitions, is_recovered, digests: &self.digests };
            let op = storage.poll_op(self.now, &view);
            // These events must be handled before the operation is submitted. The log may crash at that
            // moment, and what retention has announced with the operation may then be on the disk.
            let mut is_any = false;
            while let Some(event) = self.storage.as_mut().and_then(Storage::poll_event) {
                is_any = true;
                self.on_event(event)?;
            }
            match op {
                Some(op) => self.submit(op)?,
                None if is_any => {}
                None => return self.check(),
            }
        }
        Err(broken(LIVENESS, "a turn does not end"))
    }

    fn submit(&mut self, op: DiskOp) -> CheckResult {
        self.tell(|| format!("-> {}", disks::op_in_words(&op)));
        self.mix(disks::op_in_numbers(&op));
        disks::count(&op, &mut self.counts);
        adoption::check(&op, &self.partitions)?;
        match &op {
            DiskOp::Read { op, file: FileName::Segment(_) | FileName::Index(_), .. } => {
                self.segment_reads += 1;
                self.disk_reads.insert(*op);
            }
            DiskOp::Load { op, .. } | DiskOp::Replace { op, .. } => {
                self.loads.insert(*op);
            }
            _ => {}
        }
        self.sabotaged += 1;
        match treatment(self.sabotage, op, self.sabotaged) {
            DiskOpTreatment::Done(op) => self.submit_to_disk(op)?,
            DiskOpTreatment::Lost(event) => self.push(Duration::from_micros(1), LogWorldEvent::Event(event)),
            DiskOpTreatment::Early(event, op) => {
                self.told.insert(event.op());
                self.push(Duration::from_micros(1), LogWorldEvent::Event(event));
                self.push(Duration::from_millis(40), LogWorldEvent::Late(op));
            }
        }
        self.step();
        Ok(())
    }

    fn submit_to_disk(&mut self, op: DiskOp) -> CheckResult {
        match self.disk.submit(op) {
            Ok((no, after)) => {
                self.push(after, LogWorldEvent::Disk(no));
                Ok(())
            }
            Err(what) => Err(broken("disk contract", what)),
        }
    }

    fn push(&mut self, after: Duration, due: LogWorldEvent) {
        self.dues += 1;
        let tie = self.rngs.tie.draw();
        self.due.insert((self.now + after, tie, self.dues), due);
    }

    fn on_event(&mut self, event: StorageEvent) -> CheckResult {
        self.tell(|| format!("   {}", in_words(&event)));
        match event {
            StorageEvent::Repair(..) => unreachable!("this log repairs nothing"),
            StorageEvent::Restored { slot, state } => {
                let fresh =
                    xxh3_64(format!("{}{}", self.counts.incarnations, state.partition).as_bytes()) >> 2;
                let i = self.index(state.partition)?;
                let p = &mut self.partitions[i];
                p.slot = Some(slot);
                p.heard.restored(i, &state, fresh, &self.digests.borrow())
            }
            StorageEvent::ReplayedTransactional { .. } => unreachable!("these logs have no transactions"),
            StorageEvent::ReplayedBatch { slot, header, base, is_noted } => {
                let Some(i) = self.of_replayed(slot)? else { return Ok(()) };
                let p = &mut self.partitions[i];
                p.slot = Some(slot);
                p.heard.replayed_batch(&header, base, is_noted);
                Ok(())
            }
            StorageEvent::ReplayedNote { slot, note, is_noted } => {
                let Some(i) = self.of_replayed(slot)? else { return Ok(()) };
                let p = &mut self.partitions[i];
                p.slot = Some(slot);
                p.heard.replayed_note(note, is_noted);
                if note == highwater_shards::log::Note::Dropped {
                    p.slot = None;
                }
                Ok(())
            }
            StorageEvent::Recovered(report) => {
                self.report = Some(*report);
                Ok(())
            }
            StorageEvent::Flushed { upto } => self.on_flushed(upto.0),
            StorageEvent::BacklogCleared => {
                self.answers.release();
                Ok(())
            }
            StorageEvent::Room => Ok(()),
            StorageEvent::Started { slot, start } => self.on_started(slot, start.0),
            StorageEvent::Read { ticket, result } => self.on_read(ticket, result),
            StorageEvent::FoundBatch { ticket, result } => self.on_found(ticket, result),
            StorageEvent::Stopped if self.phase == LogWorldPhase::Stopping => {
                self.phase = LogWorldPhase::Down;
                self.answers = AnswerChecker::default();
                Ok(())
            }
            StorageEvent::Stopped => Err(broken(LIVENESS, "it stopped without being asked to")),
            StorageEvent::Fatal(reason) => {
                if !self.may_be_fatal {
                    return Err(broken("fatal", reason.to_string()));
                }
                self.counts.fatals += 1;
                let crash = self.draw_crash();
                self.die(crash);
                Ok(())
            }
        }
    }

    fn index(&self, partition: PartitionId) -> Result<usize, Violation> {
        let i = self.partitions.iter().position(|p| p.id == partition);
        i.ok_or_else(|| broken(recovery::NAME, format!("{partition} is restored, and nobody knows it")))
    }

    fn of_slot(&self, slot: Slot) -> Result<usize, Violation> {
        if let Some(i) = self.partitions.iter().position(|p| p.slot == Some(slot)) {
            return Ok(i);
        }
        match self.storage.as_ref().and_then(|s| s.partition(slot)) {
            Some(partition) => self.index(partition),
            None => Err(broken(recovery::NAME, format!("{slot:?} is replayed and has no partition"))),
        }
    }

    /// Returns the index of the partition whose log is in `slot`, for use during journal replay.
    ///
    /// Returns `None` if the log is deleted further on in the journal.
    fn of_replayed(&self, slot: Slot) -> Result<Option<usize>, Violation> {
        if let Some(i) = self.partitions.iter().position(|p| p.slot == Some(slot)) {
            return Ok(Some(i));
        }
        let partition = self.storage.as_ref().and_then(|s| s.partition(slot));
        partition.map(|partition| self.index(partition)).transpose()
    }

    fn on_flushed(&mut self, upto: u64) -> CheckResult {
        if upto < self.flushed {
            return Err(broken(recovery::NAME, format!("flushed up to {upto} after {}", self.flushed)));
        }
        // What recovery flushes is compared after the end of the recovery.
        if matches!(self.phase, LogWorldPhase::Running | LogWorldPhase::Stopping) {
            self.flushed = upto;
            for p in &mut self.partitions {
                p.history.flushed(upto);
                if self.config.is_bulk && self.rngs.act.chance(700) {
                    p.high_watermark = p.high_watermark.max(p.history.flushed_end());
                }
            }
            let is_over = self.storage.as_ref().is_some_and(Storage::over_backlog);
            self.answers.flushed(upto, is_over);
        }
        Ok(())
    }

    fn on_started(&mut self, slot: Slot, start: u64) -> CheckResult {
        let wall_ms = self.wall_ms();
        let i = self.of_slot(slot)?;
        let p = &mut self.partitions[i];
        let is_partial = p.partial_start.take() == Some(Offset(start));
        if p.is_start_behind && start <= p.history.now.start {
            return Ok(());
        }
        self.counts.retained += 1;
        // Retention frees space, so the journal takes its notes even at the limit. Each may need a sector.
        if self
            .storage
            .as_ref()
            .is_some_and(|s| s.journal_stats().live_bytes >= self.storage_config.journal_bytes_max)
        {
            self.journal_bytes_max += 4096;
        }
        if !is_partial {
            retention::check(p, start, wall_ms)?;
        }
        p.lose(start, u64::MAX);
        p.history.retained(start);
        Ok(())
    }

    /// Checks the invariants that always hold: memory use, journal size, and each log's start and end offsets.
    fn check(&mut self) -> CheckResult {
        let Some(storage) = &self.storage else { return Ok(()) };
        let stats = storage.stats();
        self.counts.compactions += stats.compactions - self.compactions;
        self.compactions = stats.compactions;
        let is_rebuilding = self.phase == LogWorldPhase::Recovering && !self.is_checkpoint_read;
        if !is_rebuilding && !self.is_over_debt {
            bounds::check(&self.storage_config, &stats, self.phase)?;
        }
        // What recovery has read is moved to segments only after the end of the recovery.
        self.is_over_debt = (self.is_over_debt || self.phase == LogWorldPhase::Recovering)
            && stats.unmoved_bytes > self.storage_config.unmoved_bytes_max;
        bounds::check_journal(&self.storage_config, self.journal_bytes_max, self.disk.journal_only_bytes())?;
        if self.phase != LogWorldPhase::Running {
            return Ok(());
        }
        for p in &self.partitions {
            let Some(slot) = p.slot else { continue };
            let now = &p.history.now;
            let (start, end) = (storage.start(slot), storage.end(slot));
            if end != Some(Offset(now.end)) || start != Some(Offset(now.start)) && !p.is_start_behind {
                let expected = (now.start, now.end);
                return Err(broken(content::NAME, format!("{}: {start:?}..{end:?}, not {expected:?}", p.id)));
            }
            let (flushed, expected) = (storage.flushed_end(slot), p.history.flushed_end());
            if flushed != Some(Offset(expected)) {
                return Err(broken(
                    content::NAME,
                    format!("{}: flushed up to {flushed:?}, not {expected}", p.id),
                ));
            }
        }
        Ok(())
    }

    fn mix(&mut self, word: u64) {
        self.hash =
            (self.hash.rotate_left(5) ^ word ^ self.now.as_nanos()).wrapping_mul(0x517c_c1b7_2722_0a95);
    }

    /// Records an action of the simulation, such as a crash. The action goes into the printed trace, and into the hash
    /// that fingerprints the run.
    pub fn mark(&mut self, what: &str) {
        self.mix(xxh3_64(what.as_bytes()));
        self.tell(|| format!("** {what}"));
    }

    pub fn tell(&self, what: impl FnOnce() -> String) {
        if self.print {
            let ms = self.now.as_nanos() / 1_000;
            println!("{:>10}.{:03} ms {:>6}  {}", ms / 1000, ms % 1000, self.counts.steps, what());
        }
    }
}

fn in_words(event: &StorageEvent) -> String {
    match event {
        StorageEvent::Read { ticket, result: Ok(read) } => format!("Read {ticket}: {} batches", read.len()),
        StorageEvent::FoundBatch { ticket, result: Ok(found) } => {
            format!("FoundBatch {ticket}: {:?}", found.as_ref().map(|b| content::describe(b)))
        }
        other => format!("{other:?}"),
    }
}
