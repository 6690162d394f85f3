//! A partition's leader follows the source, within one local leader epoch.
//!
//! An *attempt* confirms where the local log ends, compares the histories, and then appends what its fetcher brings,
//! without waiting for commits. Any error ends the attempt, and the next one begins from the log again.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::mirrors::{CopyNote, MirrorChange, PartitionCopy, StoredAudit};
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId, TopicId};
use highwater_shards::mail::copy::{CopyOp, CopyPhase, CopyStep};
use highwater_shards::mail::{Answer, Op, PartitionError};
use highwater_shards::time::Instant;

use crate::batches::{self, Appends, Batch, Served};
use crate::doubt::AuditState;
use crate::history::{self, Fingerprint};
use crate::markers::{self, OpenTransactions};
use crate::offsets::Place;
use crate::source::Source;
use crate::status::TopicFigures;
use crate::{LOG, Node, ROOM_POLL, Result, TICK, Trouble, World};

const OP_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A change of leaders ends a few attempts, and is no problem.
const FAILURES_UNTOLD: u32 = 3;

#[derive(Clone, Copy, PartialEq, Default)]
pub enum Stage {
    #[default]
    Resting,
    /// A task waits for the shard or the metadata.
    Busy,
    Unchecked,
    Fetching,
}

#[derive(Default)]
pub struct FollowerState {
    /// Counts the attempts, so that late answers to an earlier one are dropped.
    pub attempt: u64,
    pub stage: Stage,
    /// Where this attempt fetches.
    pub place: Option<Place>,
    pub source_id: TopicId,
    /// `start <= committed <= next`, where `next` follows the batches that are on their way to the log.
    start: Offset,
    committed: Offset,
    pub next: Offset,
    pub uncommitted_bytes: usize,
    /// The copy's last batch, until it has been compared with the source's.
    last: Option<Fingerprint>,
    /// That batch when it was last read, and its last offset.
    last_read: Option<(Offset, Option<Fingerprint>)>,
    source_start: Offset,
    source_end: Option<Offset>,
    /// In this attempt, the source has had the records before this offset, and settings that let them be compacted.
    pub compactable_end: Offset,
    pub audit: AuditState,
    /// Whether the log, or a batch on its way there, may have an open transaction.
    may_have_open: bool,
    /// It has been behind since this time at the latest.
    behind_since_ms: i64,
    /// The source's high watermark at some time, which the copy has yet to reach.
    goal: Option<(i64, Offset)>,
    /// When a fetch last had records.
    pub served_at: Instant,
    is_tidying: bool,
    retry_at: Instant,
    failures: u32,
    problem: String,
}

impl FollowerState {
    pub fn fetch_offset(&self) -> Offset {
        Offset(self.next.0 - u64::from(self.last.is_some())).max(self.source_start)
    }

    /// Whether the source is known to have records for the next fetch.
    pub fn is_behind(&self) -> bool {
        self.source_end.is_some_and(|end| self.next.max(self.source_start) < end)
    }

    pub fn on_checked(&mut self, source_start: Offset) {
        (self.stage, self.source_start, self.compactable_end) = (Stage::Fetching, source_start, Offset::ZERO);
        self.last.take_if(|_| source_start >= self.next);
    }

    fn on_committed(&mut self, end: Offset) {
        self.committed = self.committed.max(end);
        if let Some((at_ms, _)) = self.goal.take_if(|(_, goal)| *goal <= self.committed) {
            (self.audit.is_level, self.behind_since_ms, self.failures) = (true, at_ms, 0);
        }
    }
}

pub struct Follower<W> {
    node: Rc<Node<W>>,
    source: Rc<Source>,
    pub topic: Arc<str>,
    pub id: PartitionId,
    pub epoch: LeaderEpoch,
    /// `Copying` or `Promoting`.
    pub phase: CopyPhase,
    pub state: RefCell<FollowerState>,
}

impl<W: World> Follower<W> {
    pub fn new(
        node: &Rc<Node<W>>,
        source: &Rc<Source>,
        topic: &Arc<str>,
        id: PartitionId,
        (epoch, phase): (LeaderEpoch, CopyPhase),
        is_compacted: bool,
    ) -> Rc<Self> {
        let audit = AuditState::new(node.world.image().mirrors.partition(id), is_compacted);
        let state =
            FollowerState { behind_since_ms: node.world.wall_ms(), audit, ..Default::default() }.into();
        Rc::new(Self {
            node: Rc::clone(node),
            source: Rc::clone(source),
            topic: Arc::clone(topic),
            id,
            epoch,
            phase,
            state,
        })
    }

    pub fn noted(&self) -> PartitionCopy {
        self.node.world.image().mirrors.partition(self.id)
    }

    /// Begins what is due.
    pub fn tick(self: &Rc<Self>, now: Instant) {
        let (mut state, this) = (self.state.borrow_mut(), Rc::clone(self));
        let attempt = state.attempt;
        match state.stage {
            Stage::Resting if state.retry_at <= now && state.uncommitted_bytes == 0 => {
                state.stage = Stage::Busy;
                match self.phase {
                    CopyPhase::Promoting => self.spawn(attempt, async move { this.seal().await }),
                    _ => self.spawn(attempt, async move { this.begin().await }),
                }
            }
            Stage::Fetching if !state.is_tidying && state.last.is_none() => {
                // The source may start within a batch, which has to be here first.
                let trim = Some(state.source_start)
                    .filter(|start| state.start < *start && *start <= state.committed);
                if let Some(before) = trim {
                    state.is_tidying = true;
                    self.spawn(attempt, async move {
                        let outcome = this.step(CopyStep::Trim(before)).await;
                        let mut state = this.state.borrow_mut();
                        state.is_tidying = false;
                        state.start = outcome?.start;
                        Ok(())
                    });
                }
            }
            _ => {}
        }
    }

    /// Ends the attempt if the source has another leader or topic now. The old leader may be silent.
    pub fn on_layout(self: &Rc<Self>) {
        let (layout, state) = (self.source.layout(), self.state.borrow());
        let has_moved = matches!(state.stage, Stage::Unchecked | Stage::Fetching)
            && (layout.place(&self.topic, self.id.index).ok() != state.place
                || layout.topic(&self.topic).map(|topic| topic.id) != Ok(state.source_id));
        let attempt = state.attempt;
        drop(state);
        if has_moved {
            self.end_attempt(attempt, "the source's leaders keep changing".to_owned().into());
        }
    }

    fn spawn(self: &Rc<Self>, attempt: u64, task: impl Future<Output = Result<(), Trouble>> + 'static) {
        let this = Rc::clone(self);
        self.node.world.spawn(Box::pin(async move {
            task.await.unwrap_or_else(|trouble| this.end_attempt(attempt, trouble))
        }));
    }

    pub(crate) fn end_attempt(self: &Rc<Self>, attempt: u64, trouble: Trouble) {
        let (mut state, this) = (self.state.borrow_mut(), Rc::clone(self));
        if state.attempt != attempt {
            return;
        }
        state.attempt += 1;
        match trouble {
            Trouble::Passing(why) => {
                state.retry_at = self.node.world.now() + (TICK * state.failures).min(BACKOFF_MAX);
                (state.stage, state.problem, state.failures) =
                    (Stage::Resting, why, state.failures.saturating_add(1));
                // A lasting problem must not make the node ask the source more often for good.
                self.source.is_stale.update(|is_stale| is_stale || TICK * state.failures < BACKOFF_MAX);
            }
            Trouble::Lasting(why) => {
                state.stage = Stage::Busy;
                self.spawn(state.attempt, async move { Ok(this.fail(why).await?) });
            }
        }
    }

    pub async fn fail(&self, why: String) -> Result<()> {
        self.note(CopyNote::Failed(why.clone())).await?;
        tracing::error!(target: LOG, "mirror {}: topic {} has failed, and keeps what it has: {why}", self.source.name, self.topic);
        Ok(())
    }

    async fn note(&self, note: CopyNote) -> Result<()> {
        self.node.propose(MirrorChange::Note(self.id, self.epoch, note)).await
    }

    /// Stores the audit, and a leader epoch of the source.
    pub async fn note_audit(&self, source_epoch: Option<LeaderEpoch>) -> Result<()> {
        let noting = Rc::clone(&self.state.borrow().audit.noting);
        let mut is_unsettled = noting.lock().await;
        if *is_unsettled {
            // The late note would undo those that follow it. A new leader epoch refuses it.
            self.note(CopyNote::Floor(Offset::ZERO)).await?;
            return Err("the partition begins a new leader epoch".into());
        }
        let audit = self.state.borrow().audit.current;
        let outcome = self.note(CopyNote::Progress { source_epoch, audit: audit.into() }).await;
        *is_unsettled = outcome.is_err();
        let state = &mut self.state.borrow_mut().audit;
        state.is_noted = outcome.is_ok() && state.current == audit;
        outcome
    }

    async fn lost_transactions(&self, place: &Place, batches: &[Batch]) -> Result<OpenTransactions, Trouble> {
        let Answer::Producers(producers) = self.node.world.run(self.id, Op::DescribeProducers).await else {
            unreachable!("it was asked for")
        };
        let producers = producers.map_err(|error| self.refusal(error))?;
        let offsets = (self.state.borrow().source_start, self.state.borrow().next);
        Ok(markers::lost_transactions(&self.node, producers, place, offsets, batches).await?)
    }

    fn refusal(&self, error: PartitionError) -> Trouble {
        let (topic, index, node) = (&self.topic, self.id.index, self.node.settings.node);
        match error {
            PartitionError::BatchTooLarge => Trouble::Lasting(format!(
                "{topic}/{index} has a batch that is too large for this cluster to replicate"
            )),
            PartitionError::StorageFull => Trouble::Passing(format!(
                "{topic}/{index} waits for disk space on node {node} or on a follower: see `highwater cluster disk`"
            )),
            _ => Trouble::Passing(format!("the log of {topic}/{index} on node {node} is not ready: {error}")),
        }
    }

    /// Returns the log's offsets as they were before the step, or after a trim its start.
    async fn step(&self, step: CopyStep) -> Result<Range<Offset>, Trouble> {
        let op = CopyOp { epoch: self.epoch, deadline: self.node.world.now() + OP_TIMEOUT, step };
        let outcome = match self.node.world.run(self.id, Op::Copy(Box::new(op))).await {
            Answer::Appended(outcome) => outcome.map(|done| done.log_start..done.base_offset),
            Answer::Deleted(outcome) => outcome.map(|start| start..start),
            other => unreachable!("no step of a copy is answered with {other:?}"),
        };
        outcome.map_err(|error| self.refusal(error))
    }

    async fn begin(&self) -> Result<(), Trouble> {
        let log = self.step(CopyStep::Confirm(CopyPhase::Copying)).await?;
        let last = if log.is_empty() { None } else { self.fingerprint(Offset(log.end.0 - 1)).await? };
        let image = self.node.world.image();
        let copy = image.mirrors.topics.get(&self.id.topic);
        let layout = history::layout_to_judge(&self.node.world, &self.source, &self.topic, copy).await?;
        let mut state = self.state.borrow_mut();
        (state.start, state.committed, state.next, state.last, state.goal) =
            (log.start, log.end, log.end, last, None);
        if layout.brokers.is_empty() {
            return Err("the source has not answered".to_owned().into());
        }
        let topic = layout.topic(&self.topic)?;
        copy.map_or(Ok(()), |copy| history::check_topic(copy, topic)).map_err(Trouble::Lasting)?;
        (state.place, state.source_id) = (Some(layout.place(&self.topic, self.id.index)?), topic.id);
        state.may_have_open = !log.is_empty();
        state.stage = Stage::Unchecked;
        Ok(())
    }

    async fn fingerprint(&self, offset: Offset) -> Result<Option<Fingerprint>, Trouble> {
        if let Some((_, known)) = self.state.borrow().last_read.filter(|(at, _)| *at == offset) {
            return Ok(known);
        }
        let _turn = self.node.reads[self.id.index.0 as usize % self.node.reads.len()].lock().await;
        let read = Op::Read {
            from_follower: false,
            nearer: Vec::new(),
            current_epoch: Some(self.epoch),
            offset,
            bytes_max: 1,
            first_batch_whole: true,
            watch_below_bytes: 0,
        };
        let Answer::Read(read) = self.node.world.run(self.id, read).await else {
            unreachable!("it is a read")
        };
        let found =
            read.map_err(|refused| self.refusal(refused.error))?.records.first().and_then(Fingerprint::of);
        self.state.borrow_mut().last_read = Some((offset, found));
        Ok(found)
    }

    /// Handles this partition's part of a fetch that was sent at `asked_ms`.
    pub(crate) fn on_fetched(
        self: &Rc<Self>,
        place: &Place,
        served: Served,
        asked_ms: i64,
    ) -> Result<(), Trouble> {
        let Served { log: Range { start, end }, records, batches } = served;
        let (mut state, this) = (self.state.borrow_mut(), Rc::clone(self));
        let (attempt, asked) = (state.attempt, state.fetch_offset());
        (state.source_start, state.source_end) = (start, Some(end));

        if asked > state.next {
            // The source has deleted what would come next. Its start may have fallen again since, after a crash.
            let first =
                batches.first().map(|first| first.base.min(asked)).or((end == asked).then_some(asked));
            let Some(floor) = first.filter(|_| start >= asked) else { return Ok(()) };
            if floor > state.next {
                state.stage = Stage::Busy;
                let is_gap = self.mark_gap(&mut state, asked);
                self.spawn(attempt, async move { this.begin_anew(floor, is_gap).await });
                return Ok(());
            }
            // The source starts within the next batch, whose first records are trimmed as soon as they are here. If that
            // is the log's first batch and a source epoch is noted, an earlier attempt has decided about it.
            let noted = self.noted();
            if state.next > noted.floor || noted.source_epoch.is_none() {
                self.mark_gap(&mut state, asked);
            }
        }
        state.goal.get_or_insert((asked_ms, end));
        if !state.may_have_open || batches::before_gap(&batches, state.next).len() == batches.len() {
            drop(state);
            return self.take(place, &records, &batches, Vec::new());
        }
        state.stage = Stage::Busy;
        drop(state);
        self.hold(records.len());
        let place = place.clone();
        self.spawn(attempt, async move {
            let is_current = || this.state.borrow().attempt == attempt;
            while is_current() && this.state.borrow().uncommitted_bytes > records.len() {
                this.node.world.sleep(ROOM_POLL).await;
            }
            let open = this.lost_transactions(&place, &batches).await;
            this.release(records.len());
            if !is_current() {
                return Ok(());
            }
            let open = open?;
            this.state.borrow_mut().may_have_open = open.count > 0;
            this.state.borrow_mut().stage = Stage::Fetching;
            this.take(&place, &records, &batches, open.aborts)
        });
        Ok(())
    }

    /// Appends the batches of an answer, once the metadata has what the next leader must know of them.
    fn take(
        self: &Rc<Self>,
        place: &Place,
        records: &Bytes,
        batches: &[Batch],
        aborts: Vec<Bytes>,
    ) -> Result<(), Trouble> {
        let (mut state, this) = (self.state.borrow_mut(), Rc::clone(self));
        let Appends { runs, highest_epoch, thinned_at } =
            Appends::of(place, records, batches, state.next, state.last, aborts)?;
        let (attempt, from) = (state.attempt, state.next);
        let next = runs.last().map_or(from, |(_, end)| *end);
        // One answer is of one moment, so only what was fetched before it can be out of date.
        if thinned_at.is_some() && state.start < state.next {
            state.audit.on_thinned(next);
        }
        if !batches.is_empty() {
            (state.last, state.served_at) = (None, self.node.world.now());
        }
        state.may_have_open |= batches.iter().any(|batch| batch.header.attributes.is_transactional());
        state.on_committed(Offset::ZERO);
        state.next = next;
        let is_noted = state.audit.is_noted && highest_epoch <= self.noted().source_epoch;
        if !is_noted {
            state.stage = Stage::Busy;
        }
        drop(state);
        let bytes = runs.iter().map(|(run, _)| run.len()).sum();
        self.hold(bytes);
        if is_noted {
            self.append(attempt, from, runs);
            return Ok(());
        }
        self.spawn(attempt, async move {
            let noted = this.note_audit(highest_epoch).await;
            if noted.is_ok() && this.state.borrow().attempt == attempt {
                this.state.borrow_mut().stage = Stage::Fetching;
                this.append(attempt, from, runs);
            } else {
                this.release(bytes);
            }
            Ok(noted?)
        });
        Ok(())
    }

    /// Marks a gap before `source_start`, unless the copy has only now begun. Returns whether there is one.
    fn mark_gap(&self, state: &mut FollowerState, source_start: Offset) -> bool {
        let noted = self.noted();
        let has_begun = noted.audit != StoredAudit::default() || noted.source_epoch.is_some();
        if has_begun {
            (state.audit.current.has_gap, state.audit.is_noted) = (true, false);
            tracing::warn!(
                target: LOG,
                "mirror {}: {}/{} has a gap: the source has deleted the offsets from {} to {source_start} before they were copied",
                self.source.name, self.topic, self.id.index, state.next
            );
        }
        has_begun
    }

    /// Lets the log begin at `floor`.
    async fn begin_anew(&self, floor: Offset, is_gap: bool) -> Result<(), Trouble> {
        if is_gap {
            self.note_audit(None).await?;
        }
        Ok(self.note(CopyNote::Floor(floor)).await?)
    }

    fn append(self: &Rc<Self>, attempt: u64, mut from: Offset, runs: Vec<(Bytes, Offset)>) {
        for (run, end) in runs {
            let (this, bytes, start) = (Rc::clone(self), run.len(), std::mem::replace(&mut from, end));
            self.spawn(attempt, async move {
                let outcome = this.step(CopyStep::Append(run)).await;
                // Appends end in their order, although an answer by way of the partition's former shard can be overtaken.
                let is_early = |state: &FollowerState| state.attempt == attempt && state.committed < start;
                while outcome.is_ok() && is_early(&this.state.borrow()) {
                    this.node.world.sleep(ROOM_POLL).await;
                }
                this.release(bytes);
                outcome?;
                let mut state = this.state.borrow_mut();
                state.failures = 0;
                state.on_committed(end);
                Ok(())
            });
        }
    }

    fn hold(&self, bytes: usize) {
        self.state.borrow_mut().uncommitted_bytes += bytes;
        self.node.uncommitted_bytes.update(|all| all + bytes);
    }

    fn release(&self, bytes: usize) {
        self.state.borrow_mut().uncommitted_bytes -= bytes;
        self.node.uncommitted_bytes.update(|all| all - bytes);
    }

    /// Does this partition's part of a promotion. The end is noted before markers follow it.
    async fn seal(&self) -> Result<(), Trouble> {
        let log = self.step(CopyStep::Confirm(CopyPhase::Promoting)).await?;
        self.note(CopyNote::End(log.end)).await?;
        self.step(CopyStep::Abort).await?;
        Ok(self.note(CopyNote::Sealed).await?)
    }

    /// Panics if the follower's state contradicts itself.
    pub fn check_invariants(&self) {
        let state = self.state.borrow();
        assert!(state.start <= state.committed, "only what is committed is trimmed");
        assert!(state.committed <= state.next, "only what was fetched is committed");
        assert!(state.uncommitted_bytes <= self.node.uncommitted_bytes.get(), "the node counts each batch");
        if matches!(state.stage, Stage::Unchecked | Stage::Fetching) {
            assert_eq!(self.phase, CopyPhase::Copying, "a promotion fetches nothing");
            assert!(state.place.is_some(), "an attempt knows where to fetch");
            let is_appending = state.committed < state.next;
            assert_eq!(state.uncommitted_bytes > 0, is_appending, "only appends under way hold memory");
            let is_compared = state.stage == Stage::Fetching && state.last.is_none();
            assert!(is_compared || !is_appending, "the histories are compared before an append");
        }
    }

    pub fn problem(&self) -> Option<String> {
        let state = self.state.borrow();
        (state.failures > FAILURES_UNTOLD).then(|| state.problem.clone())
    }

    pub fn figures(&self) -> TopicFigures {
        let state = self.state.borrow();
        let (start, end) = (state.source_start.0, state.source_end.unwrap_or_default().0);
        TopicFigures {
            partitions: state.source_end.is_some().into(),
            records: end.saturating_sub(start),
            lag: end.saturating_sub(start.max(state.committed.0)),
            lag_ms: (self.node.world.wall_ms() - state.behind_since_ms).try_into().unwrap_or(0),
            problem: self.problem(),
        }
    }
}
