//! All queues of one partition, on its leader. They share the ledger, and each write to it.
//!
//! After any input, call [`Desk::drive`] and take the outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use highwater_shards::ids::{NodeId, Offset, Revision};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::time::{Instant, TimerTable};

use crate::journal::{Event, Journal, LEASE, Write};
use crate::queue::Queue;
use crate::state::State;
use crate::wire::{Call, Reply, Verb, Want};
use crate::{Conditions, Context, Limits, OPERATION_MAX, Output, Place, Task, Terms};

/// What a caller gets once a write is stored.
enum Then {
    Reply(Reply),
    /// Records, because a write that began after the call shows that this desk still reigned then.
    Take(u32, u64, Want),
}

struct Waiter<C> {
    until: Instant,
    caller: C,
    then: Then,
}

/// See the module. `C` is the driver's address of a caller.
pub struct Desk<C> {
    /// The topic and the partition.
    at: (Arc<str>, u32),
    limits: &'static Limits,
    journal: Journal,
    revision: Revision,
    wanted: BTreeMap<String, Terms>,
    /// The stored states that no queue has taken up, or `None` until the ledger is read.
    stored: Option<BTreeMap<String, State>>,
    queues: BTreeMap<u32, Queue<C>>,
    numbers: BTreeMap<String, u32>,
    last_number: u32,
    /// The queues that have had an input, and when the others need to be driven.
    stirred: BTreeSet<u32>,
    timers: TimerTable<u32>,
    /// What goes with the next write, and with the one under way.
    dropped: Vec<String>,
    unwritten: BTreeSet<u32>,
    writing: Vec<u32>,
    waiters: VecDeque<Waiter<C>>,
    /// So many of them wait for the write under way.
    waiters_writing: usize,
    renews: bool,
    bytes: usize,
    outputs: VecDeque<Output<C>>,
}

impl<C> Desk<C> {
    /// Returns a desk that begins by claiming the ledger.
    pub fn new(node: NodeId, topic: Arc<str>, index: u32) -> Self {
        Self {
            at: (topic, index),
            limits: &Limits::USUAL,
            journal: Journal::new(node),
            revision: Revision::default(),
            wanted: BTreeMap::new(),
            stored: None,
            queues: BTreeMap::new(),
            numbers: BTreeMap::new(),
            last_number: 0,
            stirred: BTreeSet::new(),
            timers: TimerTable::default(),
            dropped: Vec::new(),
            unwritten: BTreeSet::new(),
            writing: Vec::new(),
            waiters: VecDeque::new(),
            waiters_writing: 0,
            renews: false,
            bytes: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Call this before any input.
    #[must_use]
    pub fn with_limits(self, limits: &'static Limits) -> Self {
        Self { limits, ..self }
    }

    /// Returns the memory of its records.
    pub fn bytes(&self) -> usize {
        self.bytes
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
    pub fn set_groups(&mut self, cx: Context, revision: Revision, wanted: BTreeMap<String, Terms>) {
        let cx = Conditions::new(cx, self.limits);
        (self.revision, self.wanted) = (revision, wanted);
        self.align(cx);
    }

    fn align(&mut self, cx: Conditions) {
        let Some(mut stored) = self.stored.take() else { return };
        for (name, number) in self.numbers.clone() {
            let queue = self.queues.get_mut(&number).expect("a number names a queue");
            match self.wanted.get(&name) {
                Some(terms) if *terms == queue.terms => {}
                Some(terms) if terms.origin == queue.terms.origin => {
                    queue.terms = terms.clone();
                    self.stirred.insert(number);
                }
                _ => {
                    self.close(cx.now, number);
                    self.dropped.push(name);
                }
            }
        }
        // A state from a later revision waits until this node has heard of that.
        let is_ahead = |state: &State| state.origin > self.revision.0;
        for (name, terms) in &self.wanted {
            if !self.numbers.contains_key(name) && !stored.get(name).is_some_and(is_ahead) {
                let state = stored.remove(name).filter(|state| state.origin == terms.origin.revision.0);
                self.last_number = self.last_number % (u32::MAX >> Task::BITS) + 1;
                let queue = Queue::new(cx, (name.clone(), self.last_number), terms.clone(), state);
                self.numbers.insert(name.clone(), self.last_number);
                self.queues.insert(self.last_number, queue);
                self.stirred.insert(self.last_number);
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
        self.bytes -= queue.counted_bytes;
    }

    /// Answers all callers, and gives up the answers to all operations. The desk can go on at another core after that.
    pub fn let_go(&mut self, now: Instant) {
        self.queues.values_mut().for_each(|queue| queue.let_go(now, &mut self.outputs));
        self.stirred.extend(self.queues.keys());
        self.dismiss(|_| true);
        self.journal.forget();
    }

    fn dismiss(&mut self, goes: impl Fn(&Waiter<C>) -> bool) {
        let writing = self.waiters_writing;
        for (at, waiter) in std::mem::take(&mut self.waiters).into_iter().enumerate() {
            if !goes(&waiter) {
                self.waiters.push_back(waiter);
                continue;
            }
            self.waiters_writing -= usize::from(at < writing);
            let reply = if matches!(waiter.then, Then::Take(..)) { Reply::Again } else { Reply::Doubtful };
            self.outputs.push_back(Output::Respond(waiter.caller, reply.encode()));
        }
    }

    /// Handles a call. It is answered once, now or later.
    pub fn on_call(&mut self, cx: Context, caller: C, Call { group, worker, verb, .. }: Call<'_>) {
        let cx = Conditions::new(cx, self.limits);
        let number = self.numbers.get(group).copied().unwrap_or(0);
        let Some(queue) = self.queues.get_mut(&number).filter(|queue| queue.is_open()) else {
            let reply = if matches!(verb, Verb::Settle(_)) { Reply::NotHeld } else { Reply::Again };
            return self.outputs.push_back(Output::Respond(caller, reply.encode()));
        };
        self.stirred.insert(number);
        let lease = self.journal.lease_left(cx.now);
        let then = match verb {
            Verb::Take(want) if !lease.is_zero() || want.records == 0 || !queue.can_deliver() => {
                self.renews |= lease < LEASE / 2 && want.records > 0 && queue.can_deliver();
                return self.outputs.push_back(Output::Respond(caller, queue.take(cx, worker, want)));
            }
            // The worker's other partitions must not wait for this one.
            Verb::Take(_) if self.journal.problem.is_some() => Err(Reply::Again),
            Verb::Take(want) => Ok(Then::Take(number, worker, want)),
            Verb::Watch(wait_ms) => return queue.watch(cx, worker, wait_ms, caller, &mut self.outputs),
            Verb::Describe => return queue.describe(caller),
            Verb::Settle(verdicts) => queue.settle(cx, worker, &verdicts).map(|()| Then::Reply(Reply::Done)),
            Verb::Revive(offsets) => {
                queue.revive(cx, &offsets).map(|count| Then::Reply(Reply::Revived(count)))
            }
            Verb::Leave => {
                queue.leave(cx, worker, &mut self.outputs);
                self.dismiss(
                    |waiter| matches!(waiter.then, Then::Take(of, by, _) if (of, by) == (number, worker)),
                );
                Err(Reply::Done)
            }
        };
        match then {
            Ok(then) => self.waiters.push_back(Waiter { until: cx.now + OPERATION_MAX, caller, then }),
            Err(reply) => self.outputs.push_back(Output::Respond(caller, reply.encode())),
        }
    }

    /// Handles the answer to an [`Output::Run`].
    pub fn on_answer(&mut self, cx: Context, ticket: u32, answer: Answer) {
        let cx = Conditions::new(cx, self.limits);
        let Some((task, number)) = Task::of(ticket) else { return };
        if task == Task::Journal {
            let event = self.journal.on_answer(cx.now, answer);
            event.into_iter().for_each(|event| self.on_event(cx, event));
        } else if let Some(queue) = self.queues.get_mut(&number) {
            queue.on_answer(cx, task, answer, self.journal.problem.as_ref(), &mut self.outputs);
            self.stirred.insert(number);
        }
    }

    /// Handles the answer to an [`Output::NewProducer`].
    pub fn on_producer(&mut self, cx: Context, ticket: u32, id: Result<u64, String>) {
        let cx = Conditions::new(cx, self.limits);
        if let Some(queue) = self.queues.get_mut(&(ticket >> Task::BITS)) {
            queue.on_producer(cx, id);
            self.stirred.insert(ticket >> Task::BITS);
        }
    }

    fn on_event(&mut self, cx: Conditions, event: Event) {
        match event {
            Event::Loaded(states) => {
                self.stored = Some(states);
                self.align(cx);
            }
            Event::Stored(snapshot) => {
                for number in std::mem::take(&mut self.writing) {
                    self.queues.get_mut(&number).into_iter().for_each(|queue| queue.on_stored(cx));
                    self.stirred.insert(number);
                }
                for Waiter { caller, then, .. } in
                    self.waiters.drain(..std::mem::take(&mut self.waiters_writing))
                {
                    let reply = match then {
                        Then::Reply(reply) => reply.encode(),
                        Then::Take(number, worker, want) => {
                            self.stirred.insert(number);
                            let queue = self.queues.get_mut(&number);
                            queue.map_or_else(|| Reply::Again.encode(), |queue| queue.take(cx, worker, want))
                        }
                    };
                    self.outputs.push_back(Output::Respond(caller, reply));
                }
                // If this fails, the next snapshot's does it too.
                let trim = |before| Op::DeleteRecords {
                    before: Some(Offset(before)),
                    deadline: cx.now + OPERATION_MAX,
                };
                self.outputs
                    .extend(snapshot.map(|at| Output::Run(Task::Trim.ticket(0), Place::Ledger, trim(at))));
            }
            Event::Superseded => {
                Vec::from_iter(self.queues.keys().copied())
                    .into_iter()
                    .for_each(|number| self.close(cx.now, number));
                self.dismiss(|_| true);
                (self.stored, self.dropped, self.unwritten, self.writing) = Default::default();
                self.renews = false;
            }
        }
    }

    /// Begins what is due, and returns when more will be.
    pub fn drive(&mut self, cx: Context) -> Option<Instant> {
        let cx = Conditions::new(cx, self.limits);
        self.journal.poll_loaded(cx.now).into_iter().for_each(|event| self.on_event(cx, event));
        if self.waiters.front().is_some_and(|waiter| waiter.until <= cx.now) {
            self.dismiss(|waiter| waiter.until <= cx.now);
        }
        self.stirred.extend(std::iter::from_fn(|| self.timers.pop_due(cx.now)));
        while let Some(number) = self.stirred.pop_first() {
            let Some(queue) = self.queues.get_mut(&number) else { continue };
            if let Some(due) = queue.drive(cx, (&self.at.0, self.at.1), &mut self.outputs) {
                self.timers.set_at_latest(number, due);
            }
            self.unwritten.extend(queue.wants_write().then_some(number));
            self.bytes = self.bytes + queue.bytes(cx) - queue.counted_bytes;
            queue.counted_bytes = queue.bytes(cx);
        }
        let has_news = !(self.unwritten.is_empty() && self.dropped.is_empty() && self.waiters.is_empty());
        if self.journal.is_idle() && (has_news || self.renews) {
            self.write(cx);
        }
        self.outputs.extend(
            self.journal.poll_op(cx).map(|op| Output::Run(Task::Journal.ticket(0), Place::Ledger, op)),
        );
        let deadline = self.waiters.front().map(|waiter| waiter.until);
        [self.timers.next(), self.journal.due(), deadline].into_iter().flatten().min()
    }

    fn write(&mut self, cx: Conditions) {
        let is_snapshot =
            self.journal.wants_snapshot(cx) && self.stored.as_ref().is_some_and(BTreeMap::is_empty);
        if is_snapshot {
            self.unwritten.extend(self.queues.keys());
        }
        let mut groups = Vec::from_iter(self.dropped.drain(..).map(|name| (name, None)));
        for number in std::mem::take(&mut self.unwritten) {
            let Some(queue) = self.queues.get_mut(&number) else { continue };
            groups.extend(queue.take_change(is_snapshot).map(|change| (queue.name.clone(), Some(change))));
            self.writing.push(number);
        }
        (self.waiters_writing, self.renews) = (self.waiters.len(), false);
        self.journal.write(cx, &Write { is_snapshot, groups });
    }
}
