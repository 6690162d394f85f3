//! All queues of one partition, on its leader. They share the ledger, and each write to it.
//!
//! After any input, call [`QueueSet::drive`] and take the outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{NodeId, Offset, PartitionId, PartitionIndex, Revision, TopicId};
use highwater_shards::mail::{Answer, Locate, Op};
use highwater_shards::time::{Instant, TimerTable};

use crate::ledger::{LEASE, LedgerEvent, LedgerWrite, LedgerWriter};
use crate::queue::GroupQueue;
use crate::state::QueueState;
use crate::wire::{QueueCall, QueueReply, QueueRequest, TakeLimits};
use crate::{
    OPERATION_TIMEOUT, Output, QueueBudget, QueueContext, QueueLimits, QueueOpPurpose, QueueOpTarget,
    QueueSetContext, QueueSpec, QueueUsage,
};

/// The pause after a trim has failed.
const TRIM_BACKOFF: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
struct TakeRequest {
    queue: u32,
    worker: u64,
    want: TakeLimits,
    from: u64,
}

/// What a caller gets once a write is stored.
enum AfterLedgerWrite {
    Reply(QueueReply),
    /// Records, because a write that began after the call shows that this queue set was still the ledger's writer then.
    Take(TakeRequest),
}

struct LedgerWaiter<C> {
    until: Instant,
    caller: C,
    then: AfterLedgerWrite,
}

/// See the module. `C` is the driver's address of a caller.
pub struct QueueSet<C> {
    /// The topic and the partition.
    at: (Arc<str>, PartitionId),
    budget: QueueBudget,
    limits: &'static QueueLimits,
    ledger: LedgerWriter,
    revision: Revision,
    wanted: BTreeMap<String, QueueSpec>,
    /// The stored states that no queue has taken up, or `None` until the ledger is read.
    stored: Option<BTreeMap<String, QueueState>>,
    queues: BTreeMap<u32, GroupQueue<C>>,
    numbers: BTreeMap<String, u32>,
    last_number: u32,
    /// The queues that have had an input, and when the others need to be driven.
    needs_drive: BTreeSet<u32>,
    timers: TimerTable<u32>,
    /// What goes with the next write, and with the one under way.
    dropped: Vec<String>,
    unwritten: BTreeSet<u32>,
    writing: Vec<u32>,
    waiters: VecDeque<LedgerWaiter<C>>,
    /// So many of them wait for the write under way.
    waiters_writing: usize,
    needs_lease_renewal: bool,
    /// Those who get records once the start of the log is known, and how many of them the look-up under way is for.
    takers: VecDeque<(C, TakeRequest)>,
    takers_locating: Option<usize>,
    /// Set while a snapshot is written: the ledger can then be trimmed up to it, or up to this older page.
    trim_before: Option<u64>,
    /// The size of all runs at the last snapshot, or more if they have grown since.
    run_bytes_max: u64,
    /// Set while runs from before this many bytes of the ledger are written anew. The ledger is trimmed after that.
    stale_bytes: Option<u64>,
    /// When a snapshot is written even if nothing has changed, because a trim is overdue.
    snapshot_at: Option<Instant>,
    usage: QueueUsage,
    /// The queues whose reads wait for memory, the longest waiting first.
    starved: VecDeque<u32>,
    outputs: VecDeque<Output<C>>,
}

impl<C> QueueSet<C> {
    /// Returns a queue set that begins by claiming the ledger.
    pub fn new(node: NodeId, topic: Arc<str>, index: u32) -> Self {
        Self {
            at: (topic, PartitionId { index: PartitionIndex(index), ..PartitionId::default() }),
            budget: QueueBudget::alone(usize::MAX),
            limits: &QueueLimits::USUAL,
            ledger: LedgerWriter::new(node),
            revision: Revision::default(),
            wanted: BTreeMap::new(),
            stored: None,
            queues: BTreeMap::new(),
            numbers: BTreeMap::new(),
            last_number: 0,
            needs_drive: BTreeSet::new(),
            timers: TimerTable::default(),
            dropped: Vec::new(),
            unwritten: BTreeSet::new(),
            writing: Vec::new(),
            waiters: VecDeque::new(),
            waiters_writing: 0,
            needs_lease_renewal: false,
            takers: VecDeque::new(),
            takers_locating: None,
            trim_before: None,
            run_bytes_max: 0,
            stale_bytes: None,
            snapshot_at: None,
            usage: QueueUsage::default(),
            starved: VecDeque::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Call this before any input.
    #[must_use]
    pub fn with_limits(self, limits: &'static QueueLimits) -> Self {
        Self { limits, ..self }
    }

    /// Sets the id by which dead letters name the topic.
    #[must_use]
    pub fn with_topic_id(mut self, id: TopicId) -> Self {
        self.at.1.topic = id;
        self
    }

    /// Sets the core's memory for the inputs that follow.
    pub fn set_budget(&mut self, budget: QueueBudget) {
        self.budget = budget;
    }

    /// Returns the sum of [`Self::usage`].
    pub fn bytes(&self) -> usize {
        self.usage.bytes()
    }

    /// Returns the memory of its queues.
    pub fn usage(&self) -> QueueUsage {
        self.usage
    }

    /// Whether it is to be driven once the budget allows a read, and it has the turn.
    pub fn is_starved(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Returns the conditions of a queue. No queue has the number 0.
    fn conditions(
        &self,
        QueueSetContext { now, wall_ms, may_lead, is_tight }: QueueSetContext,
        number: u32,
    ) -> QueueContext {
        let budget = if is_tight { QueueBudget::alone(0) } else { self.budget };
        let is_failing = self.ledger.problem.is_some();
        let grant = self
            .queues
            .get(&number)
            .map(|queue| budget.grant(self.limits, (self.usage, queue.counted), is_failing));
        QueueContext { now, wall_ms, may_lead, grant: grant.unwrap_or_default(), limits: self.limits }
    }

    /// Whether no caller waits for a write.
    pub fn is_quiet(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Returns the next thing to do.
    pub fn poll_output(&mut self) -> Option<Output<C>> {
        self.outputs.pop_front()
    }

    /// Handles the metadata of this revision.
    pub fn set_groups(
        &mut self,
        cx: QueueSetContext,
        revision: Revision,
        wanted: BTreeMap<String, QueueSpec>,
    ) {
        (self.revision, self.wanted) = (revision, wanted);
        self.align(cx);
    }

    fn align(&mut self, cx: QueueSetContext) {
        let Some(mut stored) = self.stored.take() else { return };
        for (name, number) in self.numbers.clone() {
            let queue = self.queues.get_mut(&number).expect("a number names a queue");
            match self.wanted.get(&name) {
                Some(spec) if *spec == queue.spec => {}
                Some(spec) if spec.origin == queue.spec.origin => {
                    queue.spec = spec.clone();
                    self.needs_drive.insert(number);
                }
                _ => {
                    self.close(cx.now, number);
                    self.dropped.push(name);
                }
            }
        }
        // A state from a later revision waits until this node has heard of that.
        let is_ahead = |state: &QueueState| state.origin > self.revision.0;
        for (name, spec) in &self.wanted {
            if !self.numbers.contains_key(name) && !stored.get(name).is_some_and(is_ahead) {
                let state = stored.remove(name).filter(|state| state.origin == spec.origin.revision.0);
                self.last_number = self.last_number % (u32::MAX >> QueueOpPurpose::BITS) + 1;
                let queue = GroupQueue::new(
                    self.conditions(cx, 0),
                    (name.clone(), self.last_number),
                    spec.clone(),
                    state,
                );
                self.numbers.insert(name.clone(), self.last_number);
                self.queues.insert(self.last_number, queue);
                self.needs_drive.insert(self.last_number);
            }
        }
        self.dropped
            .extend(stored.iter().filter(|(_, state)| !is_ahead(state)).map(|(name, _)| name.clone()));
        stored.retain(|_, state| is_ahead(state));
        self.stored = Some(stored);
    }

    fn close(&mut self, now: Instant, number: u32) {
        let Some(mut queue) = self.queues.remove(&number) else { return };
        queue.let_go(now, &mut self.outputs);
        self.numbers.remove(&queue.name);
        self.timers.cancel(number);
        self.usage = self.usage - queue.counted;
        self.starved.retain(|other| *other != number);
    }

    /// Answers all callers, and gives up the answers to all operations. The queue set can go on at another
    /// core after that.
    pub fn let_go(&mut self, now: Instant) {
        self.queues.values_mut().for_each(|queue| queue.let_go(now, &mut self.outputs));
        self.needs_drive.extend(self.queues.keys());
        self.fail_waiters(|_| true);
        self.ledger.forget();
        self.takers_locating = None;
        self.outputs.extend(
            self.takers.drain(..).map(|(caller, _)| Output::Respond(caller, QueueReply::Again.encode())),
        );
    }

    fn fail_waiters(&mut self, goes: impl Fn(&LedgerWaiter<C>) -> bool) {
        let writing = self.waiters_writing;
        for (at, waiter) in std::mem::take(&mut self.waiters).into_iter().enumerate() {
            if !goes(&waiter) {
                self.waiters.push_back(waiter);
                continue;
            }
            self.waiters_writing -= usize::from(at < writing);
            let reply = if matches!(waiter.then, AfterLedgerWrite::Take(..)) {
                QueueReply::Again
            } else {
                QueueReply::Doubtful
            };
            self.outputs.push_back(Output::Respond(waiter.caller, reply.encode()));
        }
    }

    /// Handles a call. It is answered once, now or later.
    pub fn on_call(
        &mut self,
        cx: QueueSetContext,
        caller: C,
        QueueCall { group, worker, verb, .. }: QueueCall<'_>,
    ) {
        let number = self.numbers.get(group).copied().unwrap_or(0);
        let cx = self.conditions(cx, number);
        let Some(queue) = self.queues.get_mut(&number).filter(|queue| queue.is_open()) else {
            let reply = match verb {
                QueueRequest::Settle(_) => QueueReply::NotHeld,
                QueueRequest::Describe if self.wanted.contains_key(group) => {
                    self.ledger.trouble(cx.now).map_or(QueueReply::Again, QueueReply::Unserved)
                }
                _ => QueueReply::Again,
            };
            return self.outputs.push_back(Output::Respond(caller, reply.encode()));
        };
        let lease = self.ledger.lease_left(cx.now);
        let from = if let QueueRequest::TakeFrom(_, from) = verb { from } else { 0 };
        // A worker that gets records has the queue driven then.
        let is_served = matches!(verb, QueueRequest::Take(want) | QueueRequest::TakeFrom(want, _) if want.records > 0 && queue.on_take(cx));
        self.needs_drive.extend((!is_served).then_some(number));
        let then = match verb {
            QueueRequest::Take(want) | QueueRequest::TakeFrom(want, _) => {
                let take = TakeRequest { queue: number, worker, want, from };
                if !is_served {
                    // Only `on_log_start` hands out records, once the lease and the log's start are checked.
                    let reply = queue.take(cx, worker, TakeLimits { records: 0, ..want }, from);
                    return self.outputs.push_back(Output::Respond(caller, reply));
                }
                if !lease.is_zero() {
                    self.needs_lease_renewal |= lease < LEASE / 2;
                    return self.takers.push_back((caller, take));
                }
                // The worker's other partitions must not wait for this one.
                if self.ledger.problem.is_some() {
                    Err(QueueReply::Again)
                } else {
                    Ok(AfterLedgerWrite::Take(take))
                }
            }
            QueueRequest::Watch(wait_ms) => {
                return queue.watch(cx, worker, wait_ms, caller, &mut self.outputs);
            }
            QueueRequest::Describe => return queue.describe(caller),
            QueueRequest::Settle(acks) => {
                queue.settle(cx, worker, &acks).map(|()| AfterLedgerWrite::Reply(QueueReply::Done))
            }
            QueueRequest::Revive(offsets) => {
                queue.revive(cx, &offsets).map(|count| AfterLedgerWrite::Reply(QueueReply::Revived(count)))
            }
            QueueRequest::Leave => {
                queue.leave(cx, worker, &mut self.outputs);
                let is_own = |take: &TakeRequest| (take.queue, take.worker) == (number, worker);
                self.fail_waiters(
                    |waiter| matches!(&waiter.then, AfterLedgerWrite::Take(take) if is_own(take)),
                );
                self.takers.iter_mut().filter(|(_, take)| is_own(take)).for_each(|(_, take)| take.queue = 0);
                Err(QueueReply::Done)
            }
        };
        match then {
            Ok(then) => {
                self.waiters.push_back(LedgerWaiter { until: cx.now + OPERATION_TIMEOUT, caller, then })
            }
            Err(reply) => self.outputs.push_back(Output::Respond(caller, reply.encode())),
        }
    }

    /// Handles the answer to an [`Output::Run`].
    pub fn on_answer(&mut self, cx: QueueSetContext, ticket: u32, answer: Answer) {
        let Some((task, number)) = QueueOpPurpose::of(ticket) else { return };
        if task == QueueOpPurpose::Ledger {
            let event = self.ledger.on_answer(cx.now, answer);
            event.into_iter().for_each(|event| self.on_event(cx, event));
        } else if task == QueueOpPurpose::Trim {
            // Only a write shows that this is still the ledger that the offset was meant for.
            if !matches!(answer, Answer::Deleted(Ok(_))) {
                self.snapshot_at = Some(cx.now + TRIM_BACKOFF);
            }
        } else if task == QueueOpPurpose::LogStart {
            self.on_log_start(cx, &answer);
        } else if let (cx, Some(queue)) = (self.conditions(cx, number), self.queues.get_mut(&number)) {
            queue.on_answer(cx, task, answer, &self.ledger, &mut self.outputs);
            self.needs_drive.insert(number);
        }
    }

    fn on_log_start(&mut self, cx: QueueSetContext, answer: &Answer) {
        for _ in 0..self.takers_locating.take().unwrap_or(0) {
            let (caller, take) = self.takers.pop_front().expect("they were counted");
            let cx = self.conditions(cx, take.queue);
            let reply = match (self.queues.get_mut(&take.queue), answer) {
                (Some(queue), Answer::Located(Ok(Some(start)))) => {
                    queue.on_log_start(start.offset.0);
                    self.needs_drive.insert(take.queue);
                    queue.take(cx, take.worker, take.want, take.from)
                }
                _ => QueueReply::Again.encode(),
            };
            self.outputs.push_back(Output::Respond(caller, reply));
        }
    }

    /// Handles the answer to an [`Output::NewProducer`].
    pub fn on_producer(&mut self, cx: QueueSetContext, ticket: u32, id: Result<u64, String>) {
        let cx = self.conditions(cx, ticket >> QueueOpPurpose::BITS);
        if let Some(queue) = self.queues.get_mut(&(ticket >> QueueOpPurpose::BITS)) {
            queue.on_producer(cx, id);
            self.needs_drive.insert(ticket >> QueueOpPurpose::BITS);
        }
    }

    fn on_event(&mut self, cx: QueueSetContext, event: LedgerEvent) {
        match event {
            LedgerEvent::Loaded(states) => {
                let runs = states.values().flat_map(|state| state.runs().values());
                self.run_bytes_max = runs.map(|run| run.bytes).fold(0, u64::saturating_add);
                // The last writer may have ended before it could trim.
                let is_long = self.ledger.was_untrimmed && self.excess_bytes(self.run_bytes_max) > 0;
                self.snapshot_at = is_long.then_some(cx.now);
                self.stored = Some(states);
                self.align(cx);
            }
            LedgerEvent::Failed => {
                let cx = self.conditions(cx, 0);
                self.queues.values_mut().for_each(|queue| queue.on_ledger_failed(cx));
                self.needs_drive.extend(self.queues.keys());
            }
            LedgerEvent::Stored(first) => {
                for number in std::mem::take(&mut self.writing) {
                    let cx = self.conditions(cx, number);
                    self.queues.get_mut(&number).into_iter().for_each(|queue| queue.on_stored(cx, first));
                    self.needs_drive.insert(number);
                }
                for LedgerWaiter { caller, then, .. } in
                    self.waiters.drain(..std::mem::take(&mut self.waiters_writing))
                {
                    match then {
                        AfterLedgerWrite::Reply(reply) => {
                            self.outputs.push_back(Output::Respond(caller, reply.encode()))
                        }
                        AfterLedgerWrite::Take(take) => self.takers.push_back((caller, take)),
                    }
                }
                let needed = self.trim_before.take().map(|page| page.min(first.offset));
                let trim = |before| Op::DeleteRecords {
                    before: Some(Offset(before)),
                    deadline: cx.now + OPERATION_TIMEOUT,
                };
                self.outputs.extend(
                    needed.map(|at| {
                        Output::Run(QueueOpPurpose::Trim.ticket(0), QueueOpTarget::Ledger, trim(at))
                    }),
                );
            }
            LedgerEvent::Superseded => {
                Vec::from_iter(self.queues.keys().copied())
                    .into_iter()
                    .for_each(|number| self.close(cx.now, number));
                self.fail_waiters(|_| true);
                (self.stored, self.dropped, self.unwritten, self.writing) = Default::default();
                (self.needs_lease_renewal, self.trim_before, self.stale_bytes) = (false, None, None);
            }
        }
    }

    /// Begins what is due, and returns when more will be.
    pub fn drive(&mut self, cx: QueueSetContext) -> Option<Instant> {
        self.ledger.poll_loaded(cx.now).into_iter().for_each(|event| self.on_event(cx, event));
        if self.waiters.front().is_some_and(|waiter| waiter.until <= cx.now) {
            self.fail_waiters(|waiter| waiter.until <= cx.now);
        }
        self.needs_drive.extend(std::iter::from_fn(|| self.timers.pop_due(cx.now)));
        if self.takers_locating.is_none() && !self.takers.is_empty() {
            self.takers_locating = Some(self.takers.len());
            let op = Op::Locate { current_epoch: None, at: Locate::Earliest };
            self.outputs.push_back(Output::Run(
                QueueOpPurpose::LogStart.ticket(0),
                QueueOpTarget::Records,
                op,
            ));
        }
        let may_read = self.starved.front().is_some_and(|first| self.conditions(cx, *first).grant.may_read);
        let served = may_read.then(|| self.starved.pop_front()).flatten();
        self.needs_drive.extend(served);
        while let Some(number) = self.needs_drive.pop_first() {
            let has_turn = served.map_or(self.starved.is_empty(), |served| served == number);
            let mut cx = self.conditions(cx, number);
            cx.grant.may_read &= has_turn;
            let Some(queue) = self.queues.get_mut(&number) else { continue };
            if let Some(due) = queue.drive(cx, (&self.at.0, self.at.1), &mut self.outputs) {
                self.timers.set_at_latest(number, due);
            }
            self.unwritten.extend(queue.wants_write().then_some(number));
            let usage = queue.usage(self.limits);
            self.usage = self.usage + usage - std::mem::replace(&mut queue.counted, usage);
            if queue.is_starved && !self.starved.contains(&number) {
                self.starved.push_back(number);
            }
        }
        let cx = self.conditions(cx, 0);
        let has_changes = !(self.unwritten.is_empty() && self.dropped.is_empty() && self.waiters.is_empty());
        let is_snapshot_due = self.next_snapshot().is_some_and(|at| at <= cx.now);
        if self.ledger.is_idle() && (has_changes || self.needs_lease_renewal || is_snapshot_due) {
            self.write(cx);
        }
        self.outputs.extend(
            self.ledger
                .poll_op(cx)
                .map(|op| Output::Run(QueueOpPurpose::Ledger.ticket(0), QueueOpTarget::Ledger, op)),
        );
        let deadline = self.waiters.front().map(|waiter| waiter.until);
        [self.timers.next(), self.ledger.due(), deadline, self.next_snapshot()].into_iter().flatten().min()
    }

    /// A snapshot would drop the stored states that no queue has taken up.
    fn can_snapshot(&self) -> bool {
        self.ledger.is_idle() && self.stored.as_ref().is_some_and(BTreeMap::is_empty)
    }

    fn next_snapshot(&self) -> Option<Instant> {
        self.snapshot_at.filter(|_| self.can_snapshot())
    }

    /// Returns how much of all that was ever written to the ledger is more than it may keep for runs of this size.
    fn excess_bytes(&self, run_bytes: u64) -> u64 {
        let kept_bytes = run_bytes.saturating_mul(3).saturating_add(8 * self.limits.ledger_bytes as u64);
        self.ledger.total_bytes().saturating_sub(kept_bytes)
    }

    /// Decides whether the next write is a snapshot, after which the ledger is trimmed.
    fn plan_snapshot(&mut self, cx: QueueContext) -> bool {
        let is_due = self.ledger.wants_snapshot(cx) || self.snapshot_at.is_some_and(|at| at <= cx.now);
        if !(is_due || self.run_bytes_max > 0) || !self.can_snapshot() {
            return false;
        }
        let runs = || self.queues.values().flat_map(GroupQueue::runs);
        let run_bytes = runs().map(|run| run.bytes).fold(0, u64::saturating_add);
        self.run_bytes_max = self.run_bytes_max.max(run_bytes);
        // The pages of a queue that was emptied must not stay until enough else is written.
        let is_emptied = run_bytes < self.run_bytes_max / 2;
        let has_older = |bytes: u64| runs().any(|run| run.oldest.bytes < bytes);
        if !is_due && !is_emptied && self.stale_bytes.is_none_or(has_older) {
            return false;
        }
        self.trim_before = Some(runs().map(|run| run.oldest.offset).min().unwrap_or(u64::MAX));
        let stale_bytes = self.excess_bytes(run_bytes);
        self.stale_bytes = has_older(stale_bytes).then_some(stale_bytes);
        (self.run_bytes_max, self.snapshot_at) = (run_bytes, None);
        self.queues.values_mut().for_each(|queue| queue.schedule.stale_bytes = stale_bytes);
        self.unwritten.extend(self.queues.keys());
        true
    }

    fn write(&mut self, cx: QueueContext) {
        let (is_snapshot, mut pages) = (self.plan_snapshot(cx), Vec::new());
        let mut groups = Vec::from_iter(self.dropped.drain(..).map(|name| (name, None)));
        for number in std::mem::take(&mut self.unwritten) {
            let Some(queue) = self.queues.get_mut(&number) else { continue };
            groups.extend(queue.take_change(is_snapshot).map(|change| (queue.name.clone(), Some(change))));
            if pages.is_empty() {
                pages = queue.schedule.take_pages();
            }
            self.writing.push(number);
        }
        (self.waiters_writing, self.needs_lease_renewal) = (self.waiters.len(), false);
        self.ledger.write(cx, &LedgerWrite { is_snapshot, groups }, pages);
    }
}
