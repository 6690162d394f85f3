//! The workers of one queue: who waits, who is woken next, and how much each may take.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use highwater_metadata::group_config::ShareSettings;
use highwater_shards::time::Instant;

use crate::window::DeliveryWindow;

/// A worker without locks and without a watch is forgotten after this time.
const IDLE_WORKER_TIMEOUT: Duration = Duration::from_secs(1);
/// If a worker that was woken takes nothing within this time, the next one is woken.
const WAKE_TIMEOUT: Duration = Duration::from_millis(10);
/// Work that takes less than this is not divided among workers.
const SPLIT_WORK_TIME_MIN: Duration = Duration::from_millis(4);

#[derive(Debug)]
struct QueueWorker {
    seen: Instant,
    /// When it last took records, and how many.
    last_take: Option<(Instant, u32)>,
}

#[derive(Debug)]
pub(crate) struct QueueWorkers<C> {
    known: BTreeMap<u64, QueueWorker>,
    /// `(worker, deadline, caller)`, the longest waiting first.
    watches: VecDeque<(u64, Instant, C)>,
    /// One worker is woken at a time, so that a record does not stir all of them.
    woken_until: Option<Instant>,
    /// How long a worker needs for a record, on average.
    time_per_record: Option<Duration>,
}

impl<C> QueueWorkers<C> {
    pub fn new() -> Self {
        Self { known: BTreeMap::new(), watches: VecDeque::new(), woken_until: None, time_per_record: None }
    }

    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    pub fn are_waiting(&self) -> bool {
        !self.watches.is_empty()
    }

    fn touch_worker(&mut self, now: Instant, worker: u64) -> &mut QueueWorker {
        let known = self.known.entry(worker).or_insert(QueueWorker { seen: now, last_take: None });
        known.seen = now;
        known
    }

    /// Returns how many more locks a worker may have.
    fn room(&self, window: &DeliveryWindow, settings: &ShareSettings, worker: u64) -> usize {
        let share = if settings.is_fair { settings.locks_max / self.known.len().max(1) } else { usize::MAX };
        let room = settings.locks_max.saturating_sub(window.held());
        room.min(share.max(1).saturating_sub(window.held_by(worker)))
    }

    /// Returns how many of `supply` records a worker may take now.
    pub fn allow(
        &mut self,
        now: Instant,
        window: &DeliveryWindow,
        settings: &ShareSettings,
        worker: u64,
        supply: usize,
    ) -> usize {
        self.touch_worker(now, worker);
        self.woken_until = None;
        let portion = self
            .time_per_record
            .map_or(1, |time_per_record| SPLIT_WORK_TIME_MIN.as_nanos() / time_per_record.as_nanos().max(1))
            as usize;
        let part =
            if settings.is_fair { supply.div_ceil(self.watches.len() + 1).max(portion) } else { usize::MAX };
        part.min(self.room(window, settings, worker))
    }

    pub fn on_taken(&mut self, now: Instant, worker: u64, count: u32) {
        self.touch_worker(now, worker).last_take = Some((now, count));
    }

    pub fn on_settled(&mut self, now: Instant, worker: u64) {
        if let Some((at, count)) = self.touch_worker(now, worker).last_take.take() {
            let time_per_record = now.since(at) / count;
            self.time_per_record =
                Some(self.time_per_record.map_or(time_per_record, |mean| (mean * 3 + time_per_record) / 4));
        }
    }

    /// Returns the worker's earlier watch, which this one replaces.
    pub fn watch(&mut self, now: Instant, worker: u64, until: Instant, caller: C) -> Option<C> {
        self.touch_worker(now, worker);
        let earlier = self.unwatch(worker);
        self.watches.push_back((worker, until, caller));
        earlier
    }

    fn unwatch(&mut self, worker: u64) -> Option<C> {
        let at = self.watches.iter().position(|(other, ..)| *other == worker)?;
        self.watches.remove(at).map(|(.., caller)| caller)
    }

    /// Returns the worker's watch.
    pub fn leave(&mut self, worker: u64) -> Option<C> {
        self.known.remove(&worker);
        self.woken_until = None;
        self.unwatch(worker)
    }

    /// Call this while records can be taken. Returns the watch to end, or else when to ask again.
    pub fn wake(
        &mut self,
        now: Instant,
        window: &DeliveryWindow,
        settings: &ShareSettings,
    ) -> Result<C, Option<Instant>> {
        if self.watches.is_empty() || window.held() >= settings.locks_max {
            return Err(None);
        }
        if self.woken_until.is_some_and(|until| until > now) {
            return Err(self.woken_until);
        }
        let at = self
            .watches
            .iter()
            .position(|(worker, ..)| self.room(window, settings, *worker) > 0)
            .ok_or(None)?;
        let (worker, _, caller) = self.watches.remove(at).expect("it was just found");
        self.touch_worker(now, worker);
        self.woken_until = Some(now + WAKE_TIMEOUT);
        Ok(caller)
    }

    /// Ends the watches whose time is up, or all of them, and forgets absent workers. Returns when to do so again.
    pub fn sweep(
        &mut self,
        now: Instant,
        window: &DeliveryWindow,
        all: bool,
        mut end: impl FnMut(C),
    ) -> Option<Instant> {
        for (worker, until, caller) in std::mem::take(&mut self.watches) {
            self.touch_worker(now, worker);
            if all || until <= now { end(caller) } else { self.watches.push_back((worker, until, caller)) }
        }
        self.known.retain(|worker, known| {
            now.since(known.seen) < IDLE_WORKER_TIMEOUT || window.held_by(*worker) > 0
        });
        let absent = (self.known.len() > self.watches.len()).then_some(now + IDLE_WORKER_TIMEOUT);
        self.watches.iter().map(|(_, until, _)| *until).chain(absent).min()
    }
}
