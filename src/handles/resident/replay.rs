//! Replays the log of a partition into a resident, and runs the resident's callbacks.
//!
//! A resident can *follow* a partition that its shard leads. This is unrelated to follower replicas. The replay restarts
//! in each leader epoch, and [`ResidentReplayStage`] lists its steps.

use std::sync::mpsc::{Receiver, TryRecvError};
use std::sync::{Arc, Weak};
use std::time::Duration;

use highwater_host::GuestContext;
use highwater_shards::ids::{LeaderEpoch, Map, Offset, PartitionId};
use highwater_shards::mail::{Acks, Answer, Locate, Op, PartitionError, ReadError, ReadOut, Token};
use highwater_shards::time::Instant;

use super::Resident;
use super::core::{AppendId, Core, Partition, ResidentAction, ResidentReads};
use super::saves::{ResidentSnapshot, SaveThread};
use crate::handle::{Error, ErrorKind, Result};
use crate::record::Records;

/// How long an append may wait for replication.
const APPEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of one read in bytes.
const READ_BYTES: u32 = 1 << 20;
/// Backoff before an operation on a partition is retried. It doubles with each failure in a row.
const RETRY: Duration = Duration::from_millis(5);
/// The longest such backoff. An elected replica may refuse operations for long, while it compares or repairs its log.
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// How long calls wait for the repair of records that the replay needs.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
/// A replay waits for one operation or timer at a time.
const STEP: Token = Token(0);

enum ResidentReplayStage {
    /// The latest snapshot is being read from disk.
    Loading(Receiver<ResidentSnapshot>),
    /// The snapshot is being checked against the log. The snapshot is discarded if it includes records that have since
    /// been lost from the end of the log.
    Checking(ResidentSnapshot),
    /// The replay is looking up the high watermark, which it must reach before the application gets requests.
    /// `Resident::begins` has already been called.
    Locating,
    /// The replay is passing records to the application. Requests to the application wait until the replay reaches
    /// offset `until`.
    Reading { until: Offset },
    /// The replay stopped at records that are deleted, or that it cannot decode. The application's requests for this
    /// partition fail with this error.
    Failed(Error),
}

pub(super) struct ResidentPartition {
    partition: Partition,
    epoch: LeaderEpoch,
    stage: ResidentReplayStage,
    /// The offset of the next record to pass to the application. Always `>= saved`, the offset of the application's
    /// latest snapshot.
    next: Offset,
    saved: Offset,
    /// The end of the application's last committed append to the partition, or an offset within it.
    pub appended: Offset,
    /// Tells whether a snapshot is still being written to disk. The I/O thread owns the snapshot until the write ends,
    /// so this weak reference is live only until then.
    saving: Weak<ResidentSnapshot>,
    /// Whether the state began with a snapshot.
    is_resumed: bool,
    /// The last backoff, or zero if the last operation succeeded.
    backoff: Duration,
    /// Since when reads have failed on the disk.
    unreadable_since: Option<Instant>,
    /// The lasting damage that the replay has met. Requests fail with it until a retry succeeds.
    damage: Option<Error>,
}

impl ResidentPartition {
    /// Whether the state has yet to see the application's own last append.
    pub fn lags(&self) -> bool {
        self.has_caught_up().is_ok() && self.next < self.appended
    }

    pub fn has_caught_up(&self) -> Result<bool> {
        if let Some(damage) = &self.damage {
            return Err(damage.clone());
        }
        match &self.stage {
            ResidentReplayStage::Reading { until } => Ok(self.next >= *until),
            ResidentReplayStage::Failed(error) => Err(error.clone()),
            ResidentReplayStage::Loading(_)
            | ResidentReplayStage::Checking(_)
            | ResidentReplayStage::Locating => Ok(false),
        }
    }

    /// Keeps track of damage, from the outcome of an operation of the replay.
    fn note(&mut self, now: Instant, answer: &Answer) {
        let error = match answer {
            Answer::Readable => return,
            Answer::Read(Err(ReadError { error, .. }))
            | Answer::Located(Err(error))
            | Answer::EpochEnd(Err(error)) => *error,
            _ => {
                (self.backoff, self.unreadable_since, self.damage) = (Duration::ZERO, None, None);
                return;
            }
        };
        let why = match error {
            PartitionError::Damaged { .. } => error.to_string(),
            PartitionError::StorageFailed
                if now.since(*self.unreadable_since.get_or_insert(now)) >= REPAIR_TIMEOUT =>
            {
                format!("the log cannot be read at offset {}; see `highwater cluster status`", self.next)
            }
            _ => return,
        };
        self.damage = Some(Error::new(ErrorKind::Damaged, format!("{}: {why}", self.partition)));
    }

    fn fail(&mut self, error: Error) {
        highwater_base::error!(%error, "{}: the resident cannot follow the log, so its calls fail", self.partition);
        self.stage = ResidentReplayStage::Failed(error);
    }
}

fn read_op(current_epoch: Option<LeaderEpoch>, offset: Offset, watch_below_bytes: u32) -> Op {
    Op::Committed(Box::new(Op::Read {
        from_follower: false,
        nearer: Vec::new(),
        current_epoch,
        offset,
        bytes_max: READ_BYTES,
        first_batch_whole: true,
        watch_below_bytes,
    }))
}

/// Decodes the batches that a [`Core::read`] returned. An out-of-range error gets a message that names the partition's
/// valid offsets.
pub(super) fn records_of(
    partition: &Partition,
    from: Offset,
    read: Result<ReadOut, ReadError>,
) -> Result<Records> {
    match read {
        Ok(read) => Records::new(&partition.topic, partition.index(), from, read),
        Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) }) => {
            let (start, end) = (ends.log_start, ends.high_watermark);
            let words = format!("{partition} has the offsets {start}..{end}; {from} is outside of them");
            Err(Error::new(ErrorKind::Invalid, words))
        }
        Err(failed) => Err(failed.error.into()),
    }
}

/// The embedding application's object on one shard, and the appends and reads that the object has started.
pub(super) struct ResidentRunner<R> {
    pub state: R,
    pub saves: Arc<SaveThread>,
    /// The id of the application's latest append or read.
    last_op: u64,
    /// The partitions of its unanswered appends.
    pub appends: Map<AppendId, PartitionId>,
    pub reads: ResidentReads,
    actions: Vec<ResidentAction>,
}

impl<R: Resident> ResidentRunner<R> {
    pub fn new(state: R, saves: Arc<SaveThread>) -> Self {
        let (appends, reads, actions) = Default::default();
        Self { state, saves, last_op: 0, appends, reads, actions }
    }

    pub fn follow(
        &mut self,
        cx: &mut GuestContext<'_>,
        partition: Partition,
        epoch: LeaderEpoch,
    ) -> ResidentPartition {
        let stage = ResidentReplayStage::Loading(self.saves.load(partition.id));
        let mut followed = ResidentPartition {
            partition,
            epoch,
            stage,
            next: Offset::ZERO,
            saved: Offset::ZERO,
            appended: Offset::ZERO,
            saving: Weak::new(),
            is_resumed: false,
            backoff: Duration::ZERO,
            unreadable_since: None,
            damage: None,
        };
        self.step(cx, &mut followed);
        followed
    }

    pub fn end(&mut self, cx: &mut GuestContext<'_>, mut followed: ResidentPartition) {
        cx.submit_here(followed.partition.id, STEP, Op::Unwatch);
        if !matches!(followed.stage, ResidentReplayStage::Loading(_) | ResidentReplayStage::Checking(_)) {
            self.save(&mut followed);
            self.call(cx, |state, core| state.ends(core, &followed.partition));
        }
    }

    /// Runs an application callback, then performs the actions that it requested.
    pub fn call(&mut self, cx: &mut GuestContext<'_>, call: impl FnOnce(&mut R, &mut Core<'_>)) {
        let Self { state, last_op, appends, reads, actions, .. } = self;
        call(
            state,
            &mut Core { now: cx.now, node: cx.node, shard: cx.shard, view: cx.view, last_op, reads, actions },
        );
        // The application's operations and timers outlive the replay during which it began them.
        let mut cx = cx.of_shard();
        for action in actions.drain(..) {
            match action {
                ResidentAction::Append { id, partition, records } => {
                    appends.insert(id, partition);
                    let op = Op::Append { acks: Acks::All, deadline: cx.now + APPEND_TIMEOUT, records };
                    cx.submit(partition, Token(id.0), op);
                }
                ResidentAction::Read { id } => {
                    let (partition, from) = &reads[&id];
                    cx.submit(partition.id, Token(id.0), read_op(None, *from, 0));
                }
                ResidentAction::SetTimer { id, at } => cx.set_timer(Token(id.into()), at),
                ResidentAction::CancelTimer { id } => cx.cancel_timer(Token(id.into())),
            }
        }
    }

    fn begin(
        &mut self,
        cx: &mut GuestContext<'_>,
        followed: &mut ResidentPartition,
        saved: Option<ResidentSnapshot>,
    ) {
        followed.next = Offset(saved.as_ref().map_or(0, |saved| saved.next));
        followed.is_resumed = saved.is_some();
        (followed.saved, followed.stage) = (followed.next, ResidentReplayStage::Locating);
        self.call(cx, |state, core| state.begins(core, &followed.partition, saved.map(|saved| saved.state)));
    }

    fn apply(&mut self, cx: &mut GuestContext<'_>, followed: &mut ResidentPartition, read: ReadOut) {
        match Records::new(&followed.partition.topic, followed.partition.index(), followed.next, read) {
            // The snapshot may hold a key whose tombstone is gone. The compacted log alone does not.
            Ok(records)
                if records.has_holes && followed.is_resumed && followed.has_caught_up() == Ok(false) =>
            {
                highwater_base::info!(
                    "{}: the log was compacted after the resident's save; replaying it",
                    followed.partition
                );
                self.call(cx, |state, core| state.ends(core, &followed.partition));
                self.begin(cx, followed, None);
            }
            Ok(records) => {
                followed.next = records.next;
                self.call(cx, |state, core| state.committed(core, &followed.partition, &records));
                if followed.next.0 - followed.saved.0 >= R::SAVE_EVERY && followed.saving.strong_count() == 0
                {
                    self.save(followed);
                }
            }
            Err(error) => followed.fail(error),
        }
    }

    /// Handles a log that starts after the next record that the application needs.
    fn on_gap(&self, followed: &mut ResidentPartition, log_start: Offset) {
        let ResidentPartition { partition, next, .. } = &*followed;
        if self.state.tolerates_gaps(partition.topic()) {
            followed.next = log_start;
            return;
        }
        let words = format!(
            "{partition}: the records {next}..{log_start} were deleted, and no save on this node covers them, so the \
             resident's state would be wrong. Move the leadership to a node that has such a save, or create the topic \
             anew with retention.ms=-1. If the state does not need old records, implement `Resident::tolerates_gaps`"
        );
        followed.fail(Error::new(ErrorKind::Damaged, words));
    }

    fn save(&mut self, followed: &mut ResidentPartition) {
        if std::mem::replace(&mut followed.saved, followed.next) < followed.next
            && let Some(state) = self.state.save(&followed.partition)
        {
            let saved = ResidentSnapshot { epoch: followed.epoch, next: followed.next.0, state };
            followed.saving = self.saves.save(followed.partition.id, saved);
        }
    }

    /// Starts the next step of replaying a partition's log into the application. The steps, in order: load the
    /// application's snapshot, validate it, look up the high watermark, read records.
    fn step(&mut self, cx: &mut GuestContext<'_>, followed: &mut ResidentPartition) {
        let current_epoch = Some(followed.epoch);
        let op = match &followed.stage {
            ResidentReplayStage::Loading(loading) => {
                match loading.try_recv() {
                    Ok(saved) => followed.stage = ResidentReplayStage::Checking(saved),
                    Err(TryRecvError::Disconnected) => self.begin(cx, followed, None),
                    Err(TryRecvError::Empty) => return cx.set_timer(STEP, cx.now + RETRY),
                }
                return self.step(cx, followed);
            }
            ResidentReplayStage::Checking(saved) => Op::EpochEnd { current_epoch, epoch: saved.epoch },
            ResidentReplayStage::Locating => Op::Locate { current_epoch, at: Locate::Latest },
            ResidentReplayStage::Reading { .. } => read_op(current_epoch, followed.next, 1),
            ResidentReplayStage::Failed(_) => return,
        };
        cx.submit_here(followed.partition.id, STEP, op);
    }

    pub fn on_step(&mut self, cx: &mut GuestContext<'_>, followed: &mut ResidentPartition, answer: Answer) {
        followed.note(cx.now, &answer);
        match (answer, &followed.stage) {
            (Answer::EpochEnd(Ok(end)), ResidentReplayStage::Checking(saved)) => {
                // An unclean election, or a power failure under `replicated`, can take back committed records.
                let is_valid = end.is_some_and(|end| end.end.0 >= saved.next);
                if !is_valid {
                    highwater_base::warn!(
                        "{}: the log was truncated after the resident's save; replaying it",
                        followed.partition
                    );
                }
                let saved = is_valid.then(|| saved.clone());
                self.begin(cx, followed, saved);
            }
            (Answer::Located(Ok(Some(end))), _) => {
                followed.stage = ResidentReplayStage::Reading { until: end.offset }
            }
            (Answer::Read(Ok(read)), _) if !read.records.is_empty() => self.apply(cx, followed, read),
            (Answer::Read(Ok(read)), _) if read.watching => return,
            (
                Answer::Read(Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) })),
                _,
            ) if followed.next < ends.log_start => self.on_gap(followed, ends.log_start),
            (Answer::Readable, _) => {}
            // A new leader does not know the high watermark yet. A deposed leader is told by the next view.
            _ => {
                followed.backoff = (followed.backoff * 2).clamp(RETRY, BACKOFF_MAX);
                return cx.set_timer(STEP, cx.now + followed.backoff);
            }
        }
        self.step(cx, followed);
    }
}
