//! One share group in one partition. It ties the window, the reader, the workers and the dead letters together.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::group_config::Reset;
use highwater_shards::batch;
use highwater_shards::mail::{Answer, Locate, Op};
use highwater_shards::time::Instant;

use crate::letters::{Letters, Need};
use crate::reader::{self, Reader};
use crate::shelf::Batch;
use crate::state::{Change, State};
use crate::window::Window;
use crate::wire::{Acquired, Reply, Status, Verdict, Want};
use crate::workers::Workers;
use crate::{BACKOFF, Conditions, Output, Place, Task, Terms};

/// The least time between two looks at all locks and watches.
const SWEEP_MIN: Duration = Duration::from_millis(20);
/// The wall clock can jump, so a time that is read from it is checked this often.
const CLOCK_MAX: Duration = Duration::from_secs(1);
const WATCH_MAX: Duration = Duration::from_secs(60);

type Outputs<C> = VecDeque<Output<C>>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// It has no start yet, and is to look that up.
    Unplaced(Locate),
    Locating(Locate),
    /// Its start goes with the next write, and then with the one under way. It delivers nothing before that is stored.
    Unwritten,
    Writing,
    Open,
}

pub(crate) struct Queue<C> {
    pub name: String,
    number: u32,
    pub terms: Terms,
    stage: Stage,
    window: Window,
    reader: Reader,
    workers: Workers<C>,
    letters: Letters,
    /// Those who wait for the status, and whether its read is under way.
    describers: Vec<C>,
    is_probing: bool,
    /// An offset that was the start, and its timestamp. It saves reading a batch for each status.
    oldest: Option<(u64, i64)>,
    sweep_at: Option<Instant>,
    /// While ready records are read again, the last of them and when that began. Records that come due wait for the next
    /// round, or else those at low offsets would take all reads, a few at a time.
    round: Option<(u64, Instant)>,
    /// Rounds take at most a third of the time.
    next_round: Instant,
    /// What the desk has counted for it.
    pub counted_bytes: usize,
}

impl<C> Queue<C> {
    pub fn new(cx: Conditions, (name, number): (String, u32), terms: Terms, stored: Option<State>) -> Self {
        let stage = match (&stored, terms.origin.offset, terms.settings.reset) {
            (Some(_), ..) => Stage::Open,
            (None, Some(_), _) => Stage::Unwritten,
            (None, None, Reset::Earliest) => Stage::Unplaced(Locate::Earliest),
            (None, None, Reset::Latest) => Stage::Unplaced(Locate::Latest),
            (None, None, Reset::Before(ms)) => {
                Stage::Unplaced(Locate::Timestamp(cx.wall_ms.saturating_sub(ms).max(0)))
            }
        };
        let state =
            stored.unwrap_or_else(|| State::new(terms.origin.revision.0, terms.origin.offset.unwrap_or(0)));
        Self {
            name,
            number,
            terms,
            stage,
            window: Window::new(cx, state),
            reader: Reader::default(),
            workers: Workers::new(),
            letters: Letters::default(),
            describers: Vec::new(),
            is_probing: false,
            oldest: None,
            sweep_at: None,
            round: None,
            next_round: Instant::ZERO,
            counted_bytes: 0,
        }
    }

    pub fn bytes(&self, cx: Conditions) -> usize {
        self.window.bytes() + self.reader.bytes(cx)
    }

    pub fn is_open(&self) -> bool {
        self.stage == Stage::Open
    }

    pub fn wants_write(&self) -> bool {
        self.window.wants_write || self.stage == Stage::Unwritten
    }

    pub fn take_change(&mut self, is_whole: bool) -> Option<Change> {
        match self.stage {
            Stage::Unplaced(_) | Stage::Locating(_) => return None,
            Stage::Unwritten => self.stage = Stage::Writing,
            Stage::Writing | Stage::Open => {}
        }
        self.window.on_write();
        self.letters.on_write();
        Some(self.window.state.take_change(is_whole))
    }

    pub fn on_stored(&mut self, cx: Conditions) {
        if self.stage == Stage::Writing {
            self.stage = Stage::Open;
        }
        self.window.on_stored(cx);
        self.letters.on_stored();
    }

    /// Ends all watches, and gives up the answers to all operations.
    pub fn let_go(&mut self, now: Instant, out: &mut Outputs<C>) {
        let mut end = |caller| out.push_back(Output::Respond(caller, Reply::Again.encode()));
        self.workers.sweep(now, &self.window, true, &mut end);
        self.describers.drain(..).for_each(end);
        if let Stage::Locating(at) = self.stage {
            self.stage = Stage::Unplaced(at);
        }
        self.is_probing = false;
        self.reader.forget();
        self.letters.forget();
    }

    pub fn can_deliver(&self) -> bool {
        self.window.ready.first().is_some_and(|offset| self.reader.shelf.find(*offset).is_some())
    }

    fn sweep_by(&mut self, at: Instant) {
        self.sweep_at = Some(self.sweep_at.map_or(at, |set| set.min(at)));
    }

    pub fn take(&mut self, cx: Conditions, worker: u64, want: Want) -> Bytes {
        let Self { window, reader, terms: Terms { settings, .. }, .. } = self;
        let supply = window.ready.len() + reader.log.end.saturating_sub(window.state.next) as usize;
        let count = self.workers.allow(cx.now, window, settings, worker, supply).min(want.records as usize);
        let (mut acquired, mut records, mut is_alone) = (Vec::<Acquired>::new(), Vec::new(), false);
        let (mut batch, mut positions, mut taken, mut bytes) = (None::<&Arc<Batch>>, Vec::new(), 0, 0);
        let until = cx.now + settings.lock;
        while taken < count && !is_alone {
            let Some(&offset) = window.ready.first() else { break };
            let known = batch.and_then(|batch| Some((batch, batch.position(offset)?)));
            let Some((found, at)) = known.or_else(|| reader.shelf.find(offset)) else { break };
            let count = window.state.slots()[&offset].attempts + 1;
            // A record that kills its worker must not take others with it.
            let is_last = count >= settings.deliveries_max && count > 2;
            bytes += found.encoded(at).len() + if known.is_none() { batch::HEADER_BYTES } else { 0 };
            if (taken > 0 || want.has_company) && (is_last || bytes > want.bytes as usize) {
                break;
            }
            if known.is_none() {
                batch.replace(found).inspect(|full| full.put(&mut records, &std::mem::take(&mut positions)));
            }
            positions.push(at);
            match acquired.last_mut() {
                Some(run) if run.last + 1 == offset && run.count == count => run.last = offset,
                _ => acquired.push(Acquired { first: offset, last: offset, count }),
            }
            window.lock(worker, until);
            (taken, is_alone) = (taken + 1, is_last);
        }
        if let Some(batch) = batch {
            batch.put(&mut records, &positions);
            self.workers.on_taken(cx.now, worker, taken as u32);
        }
        self.sweep_by(until.min(cx.now + CLOCK_MAX));
        Reply::Taken { acquired, is_alone }.encode_after(records)
    }

    pub fn watch(&mut self, cx: Conditions, worker: u64, wait_ms: u32, caller: C, out: &mut Outputs<C>) {
        let until = cx.now + WATCH_MAX.min(Duration::from_millis(wait_ms.into()));
        let earlier = self.workers.watch(cx.now, worker, until, caller);
        out.extend(earlier.map(|caller| Output::Respond(caller, Reply::Done.encode())));
        self.sweep_by(until);
    }

    pub fn settle(&mut self, cx: Conditions, worker: u64, verdicts: &[Verdict]) -> Result<(), Reply> {
        self.window.settle(cx, &self.terms, worker, verdicts)?;
        self.workers.on_settled(cx.now, worker);
        self.sweep_by(cx.now + self.terms.settings.lock.min(CLOCK_MAX));
        Ok(())
    }

    pub fn leave(&mut self, cx: Conditions, worker: u64, out: &mut Outputs<C>) {
        out.extend(self.workers.leave(worker).map(|caller| Output::Respond(caller, Reply::Again.encode())));
        if self.window.held_by(worker) > 0 {
            self.window.expire(cx, &self.terms, Some(worker));
        }
    }

    pub fn describe(&mut self, caller: C) {
        self.describers.push(caller);
    }

    pub fn revive(&mut self, cx: Conditions, offsets: &[u64]) -> Result<u32, Reply> {
        let state = &self.window.state;
        let is_dying = |offset| state.slots().get(offset).is_some_and(|slot| slot.death.is_some());
        if cx.is_tight
            || state.slots().len() + offsets.len() > cx.limits.slots_max
            || offsets.iter().any(is_dying)
        {
            return Err(Reply::Again);
        }
        let known = self.reader.log.start..state.next;
        let known = offsets.iter().filter(|offset| known.contains(offset));
        Ok(known.map(|offset| self.window.revive(*offset)).count() as u32)
    }

    pub fn on_producer(&mut self, cx: Conditions, id: Result<u64, String>) {
        self.letters.on_producer(cx, &mut self.window, &self.terms, id);
    }

    pub fn on_answer(
        &mut self,
        cx: Conditions,
        task: Task,
        answer: Answer,
        problem: Option<&String>,
        out: &mut Outputs<C>,
    ) {
        let Self { window, reader, .. } = self;
        match (task, answer, self.stage) {
            (Task::Tail, answer, _) => reader.on_tail(cx, window, answer),
            (Task::Lookup, answer, _) => reader.on_lookup(cx, window, &self.terms.settings, answer),
            (Task::Letters, Answer::Appended(sent), _) => {
                self.letters.on_sent(cx, (window, reader), sent.err())
            }
            (Task::Locate, Answer::Located(Ok(Some(found))), Stage::Locating(_)) => {
                (window.state.next, self.stage) = (found.offset.0, Stage::Unwritten);
            }
            // All records are older.
            (Task::Locate, Answer::Located(Ok(None)), _) => self.stage = Stage::Unplaced(Locate::Latest),
            (Task::Locate, _, Stage::Locating(at)) => {
                (self.stage, reader.rests_until) = (Stage::Unplaced(at), cx.now + BACKOFF);
            }
            (Task::Probe, Answer::Read(read), _) => {
                let (before, read) = (window.state.start(), reader.note(cx, window, read));
                self.is_probing = false;
                // If retention has passed the start, the new one is read.
                if read.is_some() || window.state.start() == before {
                    let first = read.and_then(|read| batch::parse_header(read.records.first()?).ok());
                    self.oldest =
                        first.map(|header| (window.state.start(), header.timestamp_ms(0))).or(self.oldest);
                    let status = Reply::Status(Box::new(self.status(cx, problem))).encode();
                    out.extend(
                        self.describers.drain(..).map(|caller| Output::Respond(caller, status.clone())),
                    );
                }
            }
            _ => {}
        }
    }

    fn oldest_ms(&self) -> Option<i64> {
        let start = self.window.state.start();
        let shelved = self.reader.shelf.find(start);
        let exact = shelved.map(|(batch, at)| batch.header.timestamp_ms(batch.record(at).timestamp_delta_ms));
        exact.or(self.oldest.filter(|(offset, _)| *offset == start).map(|(_, ms)| ms))
    }

    fn status(&self, cx: Conditions, of_journal: Option<&String>) -> Status {
        let (window, state) = (&self.window, &self.window.state);
        let tried = state.slots().iter().filter(|(_, slot)| slot.attempts > 0 && slot.death.is_none());
        let deferred: u64 = state.deferred().values().map(|range| range.count).sum();
        let lag = state.slots().len() as u64 + deferred + self.reader.log.end.saturating_sub(state.next);
        let full = (state.slots().len() >= cx.limits.slots_max).then(|| {
            format!(
                "{} records wait for their key, their time or their dead letter, so it reads no more",
                cx.limits.slots_max
            )
        });
        let of_letters = self.letters.problem.as_ref().filter(|_| !window.dying.is_empty());
        Status {
            start: state.start(),
            lag,
            in_flight: window.held() as u64,
            delayed: window.delayed(),
            retried: tried.clone().count() as u64,
            dying: window.dying.len() as u64,
            most_tried: tried
                .rev()
                .map(|(offset, slot)| (*offset, slot.attempts))
                .max_by_key(|(_, count)| *count),
            oldest_ms: self.oldest_ms().filter(|_| lag > 0),
            counts: window.counts,
            problem: of_journal.or(self.reader.problem.as_ref()).or(of_letters).cloned().or(full),
        }
    }

    fn run(&self, task: Task, op: Op) -> Output<C> {
        Output::Run(task.ticket(self.number), Place::Records, op)
    }

    /// Begins what is due, and returns when more will be. `at` is the topic and the partition.
    pub fn drive(&mut self, cx: Conditions, at: (&str, u32), out: &mut Outputs<C>) -> Option<Instant> {
        let stored = &mut self.window.state.leader_epoch;
        *stored = self.terms.leader_epoch.max(*stored);
        self.window.is_outranked = *stored > self.terms.leader_epoch;
        let rests = |until: Instant| (until > cx.now).then_some(until);
        if let Stage::Unplaced(locate) = self.stage
            && cx.now >= self.reader.rests_until
        {
            self.stage = Stage::Locating(locate);
            let op = reader::isolated(Op::Locate { current_epoch: None, at: locate }, &self.terms.settings);
            out.push_back(self.run(Task::Locate, op));
        }
        if !self.is_open() {
            return rests(self.reader.rests_until);
        }
        if self.sweep_at.is_some_and(|at| at <= cx.now) {
            let locks = self.window.expire(cx, &self.terms, None);
            let end = |caller| out.push_back(Output::Respond(caller, Reply::Done.encode()));
            let workers = self.workers.sweep(cx.now, &self.window, false, end);
            self.sweep_at = locks.into_iter().chain(workers).min().map(|at| at.max(cx.now + SWEEP_MIN));
        }
        let is_wanted = !self.workers.is_empty();
        let is_over = |end: u64| !is_wanted || self.window.ready.first().is_none_or(|first| *first > end);
        if let Some((_, began)) = self.round.take_if(|(end, _)| is_over(*end)) {
            self.next_round = cx.now + CLOCK_MAX.min(2 * cx.now.since(began));
        }
        let resting_ms =
            (self.round.is_none() && cx.now >= self.next_round).then(|| self.window.wake(cx)).flatten();
        let due_ms = resting_ms.into_iter().chain(self.window.next_deferred().map(|(ms, _)| ms));
        let wait = |due_ms: i64| CLOCK_MAX.min(Duration::from_millis(due_ms.abs_diff(cx.wall_ms)));
        let due = due_ms
            .filter(|due_ms| is_wanted && *due_ms > cx.wall_ms)
            .min()
            .map(|due_ms| cx.now + wait(due_ms));
        let has_more = self.read(cx, at, is_wanted, out);
        let mut woken = None;
        while self.can_deliver() && woken.is_none() {
            match self.workers.wake(cx.now, &self.window, &self.terms.settings) {
                Ok(caller) => out.push_back(Output::Respond(caller, Reply::Done.encode())),
                Err(again) => woken = Some(again),
            }
        }
        let resting = [self.reader.rests_until, self.letters.rests_until, self.next_round].map(rests);
        [self.sweep_at, due, woken.flatten(), has_more.then_some(cx.now)]
            .into_iter()
            .chain(resting)
            .flatten()
            .min()
    }

    /// Returns whether more can be admitted in the next turn.
    fn read(
        &mut self,
        cx: Conditions,
        (topic, index): (&str, u32),
        is_wanted: bool,
        out: &mut Outputs<C>,
    ) -> bool {
        let wants_record = !self.describers.is_empty() && self.oldest_ms().is_none();
        let Self { window, reader, terms, .. } = self;
        let (ticket, mut missing) = (Task::Letters.ticket(self.number), None);
        match self.letters.poll(cx, (window, reader), terms, (&self.name, topic, index)) {
            Some(Need::Producer) => out.push_back(Output::NewProducer(ticket)),
            Some(Need::Send(to, op)) => out.push_back(Output::Run(ticket, Place::Letters(to), op)),
            Some(Need::Record(offset)) => missing = Some(offset),
            None if !is_wanted => reader.clear(),
            None => {}
        }
        let has_more = is_wanted && reader.admit(cx, window, &terms.settings);
        let unshelved =
            window.ready.first().filter(|offset| is_wanted && reader.shelf.find(**offset).is_none());
        self.round = self.round.or(unshelved.and(window.ready.last()).map(|last| (*last, cx.now)));
        let lookup =
            reader.poll_lookup(cx, window, &terms.settings, (missing.or(unshelved.copied()), is_wanted));
        let tail = is_wanted.then(|| reader.poll_tail(cx, window, &terms.settings)).flatten();
        let probe =
            (!self.describers.is_empty() && !std::mem::replace(&mut self.is_probing, true)).then(|| {
                let mut op = reader::read(cx, window.state.start(), false);
                if let Op::Read { bytes_max, first_batch_whole, .. } = &mut op {
                    (*bytes_max, *first_batch_whole) = (1, wants_record);
                }
                reader::isolated(op, &terms.settings)
            });
        let ops = [(Task::Lookup, lookup), (Task::Tail, tail), (Task::Probe, probe)];
        out.extend(ops.into_iter().filter_map(|(task, op)| Some(self.run(task, op?))));
        has_more
    }
}
