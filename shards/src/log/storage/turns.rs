//! Gives a turn to those jobs that may have work, and lets the whole storage sleep when none has.
//!
//! A job with timers is a [`Sleeper`]. A job that follows the journal compares a few numbers. All are asked on a slow
//! tick, and always while the storage recovers, stops or is short of space.
//!
//! With checks, those that were not woken are asked too, and must have nothing to do.

use std::time::Duration;

use super::sleeper::{Alarm, Sleeper};
use super::{ReplicationStateSource, Storage, StorageEvent};
use crate::handoff::Position;
use crate::ids::PartitionId;
use crate::log::Lsn;
use crate::log::disk::DiskOp;
use crate::time::{Instant, earliest};

/// A missed wake-up delays a busy shard this long. The tick has no timer, so it never wakes an idle one.
const SLOW_TICK: Duration = Duration::from_millis(100);
/// Longest sleep before the wall clock is checked again. A forward jump of the clock can make a deadline due early.
const WALL_CLOCK_RECHECK: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Turns {
    next_tick: Instant,
    has_checks: bool,
    checks_logs: bool,
    /// Whether a job had a timer when the storage fell asleep.
    had_timers: bool,
    /// Whether the last poll has woken no job and changed nothing, so that another one would find no work either.
    pub was_idle: bool,
    /// Whether the open chunk has grown while the storage slept.
    has_grown: bool,
}

#[derive(Clone, Copy, Debug)]
enum Job {
    Rolls,
    Compaction,
    Adoption,
    Handoff,
    Moves,
    Budget,
    Scrub,
    Evacuation,
    Rewrite,
    Retention,
    Checkpoint,
}

/// One walk over the jobs.
struct Walk<'a> {
    replicas: &'a dyn ReplicationStateSource,
    asks_all: bool,
    has_woken: bool,
}

/// What shows that a job has done something.
#[derive(PartialEq, Eq, Debug)]
struct Footprint {
    operations: u64,
    events: usize,
    journal_end: Option<Lsn>,
    moves: [usize; 3],
    checkpoints: (u64, bool),
}

impl Turns {
    pub fn new() -> Self {
        Self { has_checks: cfg!(debug_assertions), ..Self::default() }
    }

    /// Makes the next poll ask every job.
    pub fn wake_all(&mut self) {
        self.next_tick = Instant::ZERO;
    }
}

impl Storage {
    /// Makes each poll assert that the jobs that were not woken have nothing to do, as it does in a debug build.
    /// A poll that asks all jobs then also checks the invariants of each log.
    #[doc(hidden)]
    pub fn check_wake_ups(&mut self) {
        (self.turns.has_checks, self.turns.checks_logs) = (true, true);
    }

    /// Whether the deadlines of the jobs depend on nothing but their own state and the wall clock.
    fn is_calm(&self) -> bool {
        let core = &self.core;
        core.is_serving() && !core.space.is_tight() && !core.holds_moves()
    }

    /// Returns whether any job was woken.
    pub(super) fn give_turns(&mut self, replicas: &dyn ReplicationStateSource) -> bool {
        let (now, was_calm) = (self.core.now, self.is_calm());
        let asks_all = !was_calm || self.turns.next_tick <= now;
        if asks_all {
            self.turns.next_tick = now + SLOW_TICK;
            if self.turns.checks_logs {
                self.core.logs.iter_mut().for_each(|log| log.check_invariants());
                self.damages.check_invariants(&self.core);
            }
        }
        let walk = &mut Walk { replicas, asks_all, has_woken: false };
        self.give_turn(walk, Job::Rolls);
        self.give_turn(walk, Job::Compaction);
        walk.has_woken |= self.adoptions.take_full_files(&mut self.core, &self.agenda);
        self.give_turn(walk, Job::Adoption);
        self.give_turn(walk, Job::Handoff);
        self.give_turn(walk, Job::Moves);
        if walk.has_woken && self.compactor.has_pending_checks(&self.core, &self.agenda) {
            // A note was applied without a disk operation, and may have made a log due for compaction.
            self.step(Job::Compaction, replicas);
        }
        if self.core.is_running() {
            self.give_turn(walk, Job::Budget);
            self.give_turn(walk, Job::Scrub);
            self.give_turn(walk, Job::Evacuation);
            self.give_turn(walk, Job::Rewrite);
            self.give_turn(walk, Job::Retention);
            self.give_turn(walk, Job::Checkpoint);
            if self.checkpointer.target().is_some() {
                // The checkpoint may have begun without an event. No later turn would begin the work that it waits for.
                [Job::Moves, Job::Retention, Job::Checkpoint]
                    .into_iter()
                    .for_each(|job| self.step(job, replicas));
            }
        }
        if walk.has_woken && !(was_calm && self.is_calm()) {
            self.turns.wake_all();
        }
        walk.has_woken
    }

    #[inline(always)]
    fn give_turn(&mut self, walk: &mut Walk<'_>, job: Job) {
        if walk.asks_all || self.is_woken(job, walk.replicas) {
            walk.has_woken = true;
            self.step(job, walk.replicas);
        } else if self.turns.has_checks {
            self.assert_no_work(job, walk.replicas);
        }
    }

    /// A job that waits for the replicas is always woken, because the storage does not hear when they change.
    #[inline(always)]
    fn is_woken(&self, job: Job, replicas: &dyn ReplicationStateSource) -> bool {
        let Self { core, agenda, backlog, adoptions, .. } = self;
        let is_due = |due: Option<Instant>| due.is_some_and(|due| due <= core.now);
        match job {
            Job::Rolls => agenda.rolls.alarm.is_ringing(core.now),
            Job::Compaction => agenda.compactions.alarm.is_ringing(core.now) || self.compactor.is_busy(),
            Job::Adoption => {
                is_due(adoptions.due())
                    || !adoptions.all_wait_for_next_file(core, backlog, &self.removals, replicas)
            }
            Job::Handoff => self.handoffs.leaving().is_some(),
            Job::Moves => {
                let is_behind = backlog.is_behind(core, adoptions.is_waiting());
                agenda.moves.may_have_work(core.flushed, is_behind)
                    || self.checkpointer.target().is_some()
                    || self.mover.has_unreported_leftovers()
            }
            Job::Budget => is_due(self.budget.as_ref().and_then(|budget| budget.due())),
            Job::Scrub => self.scrubber.alarm.is_ringing(core.now),
            Job::Evacuation => is_due(agenda.evacuator.due(core)),
            Job::Rewrite => self.rewriter.slot().is_some(),
            Job::Retention => agenda.retention.alarm.is_ringing(core.now),
            Job::Checkpoint => self.checkpointer.may_have_work(core, agenda, adoptions.waits_after()),
        }
    }

    /// Whether a longer open chunk has given a job work, or a deadline before `alarm`.
    fn is_woken_by_growth(&self, alarm: Alarm, replicas: &dyn ReplicationStateSource) -> bool {
        self.is_woken(Job::Rolls, replicas)
            || self.is_woken(Job::Adoption, replicas)
            || self.is_woken(Job::Moves, replicas)
            || self.is_woken(Job::Retention, replicas)
            || self.is_woken(Job::Checkpoint, replicas)
            || !alarm.is_in_time_for(self.core.space.due())
            || !alarm.is_in_time_for(self.budget.as_ref().and_then(|budget| budget.due()))
    }

    /// Runs a job. One with timers then falls asleep.
    fn step(&mut self, job: Job, replicas: &dyn ReplicationStateSource) {
        let next_tick = self.turns.next_tick;
        let Self { core, agenda, backlog, damages, scrubber, .. } = self;
        match job {
            Job::Rolls => {
                agenda.rolls.step(core, &mut agenda.moves, &mut agenda.compactions);
                agenda.rolls.alarm = Alarm::new(agenda.rolls.due(core), next_tick);
            }
            Job::Compaction => {
                self.compactor.step(core, agenda, damages, scrubber, self.rewriter.slot(), replicas);
                agenda.compactions.alarm = match self.compactor.is_busy() {
                    true => Alarm::default(),
                    false => Alarm::new(self.compactor.due(core, agenda), next_tick),
                };
            }
            Job::Adoption => self.adoptions.step(core, agenda, backlog, &self.removals, replicas),
            Job::Handoff => self.step_handoff(),
            Job::Moves => self.begin_file_updates(replicas),
            Job::Budget => self.budget.iter_mut().for_each(|budget| budget.step(core, backlog)),
            Job::Scrub => {
                scrubber.step(core, agenda, backlog, damages, replicas);
                scrubber.alarm = Alarm::new(scrubber.due(core), scrubber.next_look(core.now, next_tick));
            }
            Job::Evacuation => self.advance_evacuation(),
            Job::Rewrite => self.rewriter.step(core, agenda, damages, scrubber, replicas),
            Job::Retention => {
                self.advance_log_starts(replicas);
                self.agenda.retention.alarm = Alarm::new(self.agenda.retention.due(&self.core), next_tick);
            }
            Job::Checkpoint => self.advance_checkpoint(replicas),
        }
    }

    /// Returns the first deadline of the jobs with timers.
    pub(super) fn timers_due(&self) -> Option<Instant> {
        let Self { core, agenda, scrubber, .. } = self;
        let may_sleep = self.turns.next_tick > core.now && self.is_calm();
        let alarm = |alarm: Alarm| if may_sleep { alarm } else { Alarm::default() };
        let next_check = || self.compactor.due(core, agenda).filter(|_| !self.compactor.is_busy());
        earliest([
            alarm(agenda.retention.alarm).due_or(core.now, || agenda.retention.due(core)),
            alarm(agenda.rolls.alarm).due_or(core.now, || agenda.rolls.due(core)),
            alarm(agenda.compactions.alarm).due_or(core.now, next_check),
            alarm(scrubber.alarm).due_or(core.now, || scrubber.due(core)),
        ])
    }

    /// Brings the deadline forward to the next look at the wall clock, if a job `has_timers`.
    #[inline]
    pub(super) fn with_recheck(&self, due: Option<Instant>, has_timers: bool) -> Option<Instant> {
        due.map(|due| if has_timers { due.min(self.core.now + WALL_CLOCK_RECHECK) } else { due })
    }

    fn alarms(&mut self) -> [&mut Alarm; 4] {
        let Self { agenda, scrubber, .. } = self;
        [
            &mut agenda.rolls.alarm,
            &mut agenda.compactions.alarm,
            &mut agenda.retention.alarm,
            &mut scrubber.alarm,
        ]
    }

    fn footprint(&self) -> Footprint {
        Footprint {
            operations: self.core.io.issued(),
            events: self.core.events.len(),
            journal_end: self.core.journal.as_ref().map(|journal| journal.last_lsn()),
            moves: self.agenda.moves.lengths(),
            checkpoints: (self.agenda.checkpoint.begun(), self.agenda.checkpoint.is_wanted()),
        }
    }

    #[cold]
    fn assert_no_work(&mut self, job: Job, replicas: &dyn ReplicationStateSource) {
        let (alarms, before) = (self.alarms().map(|alarm| *alarm), self.footprint());
        self.step(job, replicas);
        assert_eq!(before, self.footprint(), "a missed wake-up: {job:?} had work");
        for (alarm, before) in self.alarms().into_iter().zip(alarms) {
            let is_in_time = !before.is_set() || !alarm.is_set() || before.is_in_time_for(alarm.due());
            assert!(is_in_time, "a missed wake-up: {job:?} is due earlier than it said");
            // The step has borrowed other jobs, which must not hide their own missed wake-ups.
            *alarm = before;
        }
    }
}

/// These take the place of the methods of [`Storage`], and ask it nothing while it sleeps.
impl Sleeper<Storage> {
    /// Runs a step of an append, which adds at most one entry. If that only extends the open chunk, the storage sleeps on.
    #[inline]
    pub fn appending<T>(&mut self, step: impl FnOnce(&mut Storage) -> T) -> T {
        let storage = self.without_waking();
        let result = step(storage);
        storage.turns.has_grown = true;
        if !storage.core.journal.as_ref().is_some_and(|journal| journal.is_collecting()) {
            self.alarm = Alarm::default();
        }
        result
    }

    #[inline]
    pub fn poll_event(&mut self) -> Option<StorageEvent> {
        if self.alarm.is_set() { None } else { self.without_waking().poll_event() }
    }

    #[inline]
    pub fn poll_stored(&mut self) -> Option<(PartitionId, Option<Position>)> {
        self.without_waking().poll_stored()
    }

    #[inline]
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.alarm.is_ringing(self.core.now) {
            return Storage::poll_timeout(self);
        }
        self.with_recheck(self.alarm.due(), self.turns.had_timers)
    }

    #[inline]
    pub fn poll_op(&mut self, now: Instant, replicas: &dyn ReplicationStateSource) -> Option<DiskOp> {
        if self.alarm.is_ringing(now) {
            return self.poll_awake(now, replicas);
        }
        let (alarm, storage) = (self.alarm, self.without_waking());
        storage.core.now = now;
        if std::mem::take(&mut storage.turns.has_grown) && storage.is_woken_by_growth(alarm, replicas) {
            return self.poll_awake(now, replicas);
        }
        storage.core.reader.on_time(now);
        if storage.turns.has_checks {
            let before = storage.footprint();
            let op = storage.poll_op(now, replicas);
            storage.pump();
            assert!(op.is_none(), "a missed wake-up: the storage had {op:?} to issue");
            assert_eq!(before, storage.footprint(), "a missed wake-up: the storage had work");
            assert!(
                alarm.is_in_time_for(storage.first_due(storage.timers_due())),
                "a missed wake-up: the storage is due earlier"
            );
        }
        None
    }

    fn poll_awake(&mut self, now: Instant, replicas: &dyn ReplicationStateSource) -> Option<DiskOp> {
        let storage: &mut Storage = self;
        storage.turns.has_grown = false;
        let op = storage.poll_op(now, replicas);
        if op.is_none() && storage.turns.was_idle {
            storage.pump();
            // A read that has just ended may have left an event, begun another read, or called for a check.
            if storage.core.events.is_empty()
                && storage.core.reader.is_quiet()
                && !storage.scrubber.alarm.is_ringing(now)
            {
                let latest = storage.scrubber.next_look(now, storage.turns.next_tick);
                let timers_due = storage.timers_due();
                storage.turns.had_timers = timers_due.is_some();
                self.alarm = Alarm::new(storage.first_due(timers_due), latest);
            }
        }
        op
    }
}
