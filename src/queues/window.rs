//! The unfinished records of one group in one partition, and what each of them waits for.
//!
//! A record is in one of the sets here, or in none while its last change is being written.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::group_config::ShareSettings;
use highwater_shards::time::Instant;

use crate::budget::SLOT_BYTES;
use crate::cache::DeliveryCache;
use crate::delays::DelayRules;
use crate::run::{ParkedRecord, SortedRun};
use crate::slot::{DeadLetterCause, RecordSlot};
use crate::state::{DeferredRange, QueueState};
use crate::wire::{AckRange, AcknowledgeType, DeliveryCounts, ExpiredRecords, QueueReply};
use crate::{QueueContext, QueueSpec};

#[derive(Clone, Copy, Debug)]
struct AcquisitionLock {
    worker: u64,
    until: Instant,
}

/// What happens once a change is stored.
#[derive(Clone, Copy, PartialEq, Debug)]
enum WindowEffect {
    Place(u64),
    /// Takes this `(key, offset)` out of its key's order.
    Unblock(u64, u64),
}

#[derive(Debug, Default)]
pub(crate) struct DeliveryWindow {
    pub state: QueueState,
    pub cache: DeliveryCache,
    pub ready: BTreeSet<u64>,
    pub dying: BTreeSet<u64>,
    held: BTreeMap<u64, AcquisitionLock>,
    /// How many of them each worker has.
    locks_by_worker: BTreeMap<u64, usize>,
    /// `(due, offset)` of slots, and `(earliest, first offset)` of deferred ranges.
    not_due: BTreeSet<(i64, u64)>,
    deferred: BTreeSet<(i64, u64)>,
    /// Like `not_due`, for the slots that may go to a run: they hold no key, and are not due soon.
    parkable: BTreeSet<(i64, u64)>,
    /// The mean size of those lately.
    parkable_bytes: usize,
    /// The slots whose run is being written.
    parking: BTreeSet<u64>,
    /// That run's [`SortedRun::outdated_until`].
    parking_outdated_until: Option<i64>,
    /// The rules by which the records were sorted into these sets.
    rules: DelayRules,
    /// Records whose time has come, and which must be read again one by one. The ready ones do not wait for that.
    unread: BTreeSet<u64>,
    /// The delayed and ready records that have come from runs.
    recalled: BTreeSet<u64>,
    /// `(key, offset)` of all ordered records. Those that are not the first of their key are blocked.
    key_order: BTreeSet<(u64, u64)>,
    blocked: BTreeSet<u64>,
    unwritten: Vec<WindowEffect>,
    writing: Vec<WindowEffect>,
    /// The state's `next` in the write under way, and in the last one that is stored.
    writing_next: u64,
    stored_next: u64,
    /// Whether something waits for the next write. Slots of records that were only read do not.
    pub wants_write: bool,
    /// Since when `next` has passed offsets without records for workers, such as aborted ones, and that is not written.
    pub passed_at: Option<Instant>,
    /// Whether a later leader has stored the state. This node's log may then be the shorter one.
    pub has_newer_leader: bool,
    pub counts: DeliveryCounts,
    /// What the operator has not been told yet.
    pub unreported: ExpiredRecords,
    /// The end of the offsets that have expired before they were read.
    pub expired_unread_end: u64,
}

impl DeliveryWindow {
    pub fn new(cx: QueueContext, state: QueueState, settings: &ShareSettings) -> Self {
        let key_order =
            state.slots().iter().filter_map(|(offset, slot)| Some((slot.key?, *offset))).collect_tree();
        let deferred =
            state.deferred().iter().map(|(first, range)| (range.earliest_ms, *first)).collect_tree();
        let offsets = Vec::from_iter(state.slots().keys().copied());
        let (stored_next, rules) = (state.next, DelayRules::of(settings));
        let mut window = Self { stored_next, state, key_order, deferred, rules, ..Self::default() };
        offsets.into_iter().for_each(|offset| window.place(cx, offset));
        window
    }

    /// Panics if a record is lost between the sets, or is in the wrong one. It visits every slot.
    pub fn check_invariants(&self) {
        let (slots, timed) = (self.state.slots(), self.not_due.iter().chain(&self.parkable));
        let sets = [&self.ready, &self.dying, &self.parking, &self.unread, &self.blocked];
        let mut placed = Vec::from_iter(timed.map(|(_, offset)| *offset));
        placed.extend(sets.into_iter().flatten().chain(self.held.keys()));
        placed.sort_unstable();
        assert!(placed.is_sorted_by(|a, b| a < b), "a record waits for one thing");
        assert!(placed.iter().all(|offset| slots.contains_key(offset)), "no finished record waits");
        for (&offset, slot) in slots {
            let is_changing = || {
                [&self.unwritten, &self.writing].iter().any(|all| all.contains(&WindowEffect::Place(offset)))
            };
            assert!(placed.binary_search(&offset).is_ok() || is_changing(), "no record is forgotten");
            assert!(offset < self.state.next, "only a record that was read has a slot");
            assert!(slot.key.is_none_or(|key| self.key_order.contains(&(key, offset))), "keys are ordered");
        }
        let is_behind = |at: &u64| slots[at].key.is_some_and(|key| self.first_of(key) != Some(*at));
        assert!(self.blocked.iter().all(is_behind), "only an earlier record of its key blocks a record");
        assert_eq!(self.locks_by_worker.values().sum::<usize>(), self.held.len(), "locks are counted");
        assert_eq!(self.deferred.len(), self.state.deferred().len(), "each deferred range has a time");
    }

    pub fn bytes(&self) -> usize {
        (self.state.slots().len() + self.deferred.len()) * SLOT_BYTES + self.state.run_bytes()
    }

    pub fn held(&self) -> usize {
        self.held.len()
    }

    pub fn held_by(&self, worker: u64) -> usize {
        self.locks_by_worker.get(&worker).copied().unwrap_or(0)
    }

    pub fn is_held(&self, offset: u64) -> bool {
        self.held.contains_key(&offset)
    }

    /// Returns how many slots wait for a time.
    pub fn not_due(&self) -> usize {
        self.not_due.len() + self.parkable.len()
    }

    pub fn parkable(&self) -> usize {
        self.parkable.len()
    }

    pub fn is_parking(&self, offset: u64) -> bool {
        self.parking.contains(&offset)
    }

    pub fn recalled(&self) -> usize {
        self.recalled.len()
    }

    /// Returns how many records wait for a time, and how many for their dead letters.
    pub fn delayed_and_dead_letter_counts(&self) -> (u64, u64) {
        let deferred: u64 = self.state.deferred().values().map(|range| range.count).sum();
        let dying = self
            .parking
            .iter()
            .filter(|offset| self.state.slots()[offset].dead_letter_cause.is_some())
            .count();
        let delayed =
            (self.not_due() + self.parking.len() - dying) as u64 + deferred * u64::from(self.rules.is_timed);
        let is_freed = |run: &&SortedRun| !self.rules.is_timed && run.outdated_until() == Some(i64::MAX);
        let freed: u64 = self.state.runs().values().filter(is_freed).map(|run| run.count).sum();
        (
            delayed + self.state.parked(false) - freed,
            (self.dying.len() + dying) as u64 + self.state.parked(true),
        )
    }

    /// Whether a record that was read could be delivered, if the logs and the memory allowed.
    pub fn has_due(&self, cx: QueueContext) -> bool {
        self.ready_soon() + self.unread.len() > 0
            || self.next_deferred().is_some_and(|(due_ms, _)| due_ms <= cx.wall_ms)
            || self.state.runs().values().any(|run| !run.awaits_dead_letters && run.due_ms <= cx.wall_ms)
    }

    /// Returns how many records make a new run.
    pub fn portion(&self, cx: QueueContext) -> usize {
        cx.grant.portion(self.parkable_bytes)
    }

    /// Returns the records for a new run, in its order.
    pub fn parking_candidates(&self, cx: QueueContext) -> Vec<u64> {
        if self.parkable.len() >= self.portion(cx) {
            return self.parkable.iter().map(|(_, offset)| *offset).collect();
        }
        // The first one stays, to find out when letters can be written again.
        self.dying
            .iter()
            .skip(1)
            .filter(|offset| !self.state.outbox.offsets.contains(offset))
            .copied()
            .collect()
    }

    pub fn begin_parking(&mut self, offset: u64) -> RecordSlot {
        let slot = self.state.slots()[&offset];
        self.parkable.remove(&(slot.due_ms, offset));
        self.dying.remove(&offset);
        self.parking.insert(offset);
        slot
    }

    /// Replaces the slots by their stored run, unless the log has lost one of them meanwhile.
    pub fn end_parking(&mut self, cx: QueueContext, mut run: SortedRun) {
        if self.parking.len() as u64 != run.count {
            return self.cancel_parking(cx);
        }
        self.parking_outdated_until.take().into_iter().for_each(|until_ms| run.outdate(until_ms));
        for offset in std::mem::take(&mut self.parking) {
            self.state.put(offset, None);
            self.cache.remove_copy(offset);
        }
        self.state.put_run(run.oldest.offset, Some(run));
    }

    pub fn cancel_parking(&mut self, cx: QueueContext) {
        self.parking_outdated_until = None;
        std::mem::take(&mut self.parking).into_iter().for_each(|offset| self.place(cx, offset));
    }

    /// Gives a record of a run its slot again, unless an operator has put it back meanwhile.
    pub fn recall(&mut self, cx: QueueContext, ParkedRecord { offset, slot, copy }: ParkedRecord<'_>) {
        if self.state.slots().contains_key(&offset) {
            return;
        }
        if !copy.is_empty() && offset >= self.state.log_start {
            self.cache.insert_copy(offset, copy.into());
        }
        self.recalled.extend(slot.dead_letter_cause.is_none().then_some(offset));
        self.admit(cx, offset, slot, false);
    }

    /// Adds a record that was just read.
    pub fn admit(&mut self, cx: QueueContext, offset: u64, slot: RecordSlot, is_compacted: bool) {
        if let Some(key) = slot.key {
            self.key_order.insert((key, offset));
            // The next leader may still have an earlier record of this key, and must know that it was passed over.
            if is_compacted || self.stored_next < self.state.log_start {
                return self.change(offset, slot);
            }
        }
        self.state.put(offset, Some(slot));
        self.sort(cx, offset, slot);
    }

    /// Returns how many records are ready, or may be once their changes are stored.
    pub fn ready_soon(&self) -> usize {
        self.ready.len() + self.unwritten.len() + self.writing.len()
    }

    /// Puts a finished record back, once that is stored.
    pub fn revive(&mut self, offset: u64) {
        if !self.state.slots().contains_key(&offset) {
            self.change(offset, RecordSlot::default());
        }
    }

    fn change(&mut self, offset: u64, slot: RecordSlot) {
        self.state.put(offset, Some(slot));
        self.unwritten.push(WindowEffect::Place(offset));
        self.wants_write = true;
    }

    fn place(&mut self, cx: QueueContext, offset: u64) {
        if let Some(&slot) =
            self.state.slots().get(&offset).filter(|_| !self.is_held(offset) && !self.is_parking(offset))
        {
            self.sort(cx, offset, slot);
        }
    }

    fn sort(&mut self, cx: QueueContext, offset: u64, mut slot: RecordSlot) {
        let due_ms = if slot.due_ms > cx.wall_ms { self.rules.due_ms(cx.wall_ms, slot) } else { slot.due_ms };
        if std::mem::replace(&mut slot.due_ms, due_ms) != due_ms {
            self.state.put(offset, Some(slot));
        }
        match slot {
            RecordSlot { dead_letter_cause: Some(_), .. } => self.dying.insert(offset),
            RecordSlot { key: Some(key), .. } if self.first_of(key) != Some(offset) => {
                self.blocked.insert(offset)
            }
            RecordSlot { due_ms, key: None, .. } if due_ms > cx.wall_ms + cx.limits.due_soon_ms => {
                let size = self.cache.size(offset).filter(|size| *size <= cx.limits.copy_bytes());
                self.parkable_bytes = (7 * self.parkable_bytes + size.unwrap_or(0)).div_ceil(8);
                self.recalled.remove(&offset);
                self.parkable.insert((due_ms, offset))
            }
            RecordSlot { due_ms, .. } if due_ms > cx.wall_ms => self.not_due.insert((due_ms, offset)),
            _ => self.ready.insert(offset),
        };
    }

    fn first_of(&self, key: u64) -> Option<u64> {
        self.key_order.range((key, 0)..=(key, u64::MAX)).next().map(|(_, offset)| *offset)
    }

    pub fn on_write(&mut self) {
        self.writing.append(&mut self.unwritten);
        (self.wants_write, self.passed_at, self.writing_next) = (false, None, self.state.next);
    }

    pub fn on_stored(&mut self, cx: QueueContext) {
        self.stored_next = self.writing_next;
        for then in std::mem::take(&mut self.writing) {
            match then {
                WindowEffect::Place(offset) => self.place(cx, offset),
                WindowEffect::Unblock(key, offset) => {
                    self.key_order.remove(&(key, offset));
                    if let Some(next) = self.first_of(key).filter(|next| self.blocked.remove(next)) {
                        self.place(cx, next);
                    }
                }
            }
        }
    }

    /// Sorts the records again if the clock has gone back, or the rules have changed.
    pub fn follow_clock(&mut self, cx: QueueContext, settings: &ShareSettings) {
        let old = std::mem::replace(&mut self.rules, DelayRules::of(settings));
        let before_ms = std::mem::replace(&mut self.state.wall_ms, cx.wall_ms);
        if !self.rules.is_timed && !self.state.runs().is_empty() {
            // No leader may have seen the change.
            self.outdate_runs(self.rules.last_retry_ms(cx.wall_ms), i64::MAX);
        }
        if old == self.rules && before_ms <= cx.wall_ms {
            return;
        }
        if let Some(until_ms) = self.rules.outdated_until(cx.wall_ms, (old, before_ms)) {
            self.outdate_runs(i64::MIN, until_ms);
            if !self.parking.is_empty() {
                self.parking_outdated_until = self.parking_outdated_until.max(Some(until_ms));
            }
        }
        let delayed = [&mut self.not_due, &mut self.parkable].map(std::mem::take);
        let mut offsets = Vec::from_iter(delayed.into_iter().flatten().map(|(_, offset)| offset));
        for set in [&mut self.ready, &mut self.unread] {
            let (early, due) = set.iter().partition(|offset| self.state.slots()[offset].due_ms > cx.wall_ms);
            *set = due;
            offsets.extend(early);
        }
        offsets.into_iter().for_each(|offset| self.place(cx, offset));
    }

    /// Has the runs that begin after `after_ms` read again, up to `until_ms`.
    fn outdate_runs(&mut self, after_ms: i64, until_ms: i64) {
        let late = self.state.runs().iter().filter(|(_, run)| run.due_ms > after_ms);
        for (id, mut run) in Vec::from_iter(late.map(|(id, run)| (*id, run.clone()))) {
            run.outdate(until_ms);
            self.state.put_run(id, Some(run));
            self.wants_write = true;
        }
    }

    /// Lets the first ready record wait for a time that was not looked at when it was read.
    pub fn postpone(&mut self, cx: QueueContext, due_ms: i64) {
        let offset = self.ready.pop_first().expect("the caller has seen it");
        let slot = RecordSlot { due_ms, ..self.state.slots()[&offset] };
        self.state.put(offset, Some(slot));
        self.sort(cx, offset, slot);
    }

    /// Moves on to `offset`, before which there are no more records for workers.
    pub fn pass_to(&mut self, cx: QueueContext, offset: u64) {
        if offset > self.state.next {
            self.state.next = offset;
            self.passed_at.get_or_insert(cx.now);
        }
    }

    /// Makes the records ready whose time has come. Returns the time of the next one.
    pub fn wake(&mut self, cx: QueueContext) -> Option<i64> {
        let wake = |set: &mut BTreeSet<(i64, u64)>| {
            while let Some((_, offset)) = set.first().copied().filter(|(due, _)| *due <= cx.wall_ms) {
                set.pop_first();
                self.ready.insert(offset);
            }
            set.first().map(|(due, _)| *due)
        };
        [&mut self.not_due, &mut self.parkable].into_iter().filter_map(wake).min()
    }

    /// Sets the first ready record aside if it has waited for a time, and is not in the cache. Returns whether it has.
    pub fn skip_uncached(&mut self) -> bool {
        let first = self.ready.first().copied().filter(|first| !self.cache.has(*first));
        let Some(first) = first.filter(|first| self.state.slots()[first].due_ms > 0) else { return false };
        self.ready.pop_first();
        self.unread.insert(first);
        true
    }

    /// Returns the record to read again, unless workers have more than `bytes_max` to take before it.
    pub fn next_unread(&self, bytes_max: usize) -> Option<u64> {
        let uncached = self.ready.first().filter(|first| !self.cache.has(**first));
        let first = *uncached.into_iter().chain(self.unread.first()).min()?;
        let mut sizes = self
            .ready
            .range(..first)
            .map(|offset| self.cache.size(*offset).unwrap_or(0).max(bytes_max / 64 + 1));
        sizes.try_fold(bytes_max, usize::checked_sub).map(|_| first)
    }

    pub fn on_read_again(&mut self, offsets: Range<u64>) {
        for offset in Vec::from_iter(self.unread.range(offsets).copied()) {
            self.unread.remove(&offset);
            self.ready.insert(offset);
        }
    }

    /// Returns the time and the first offset of the deferred range that is due first.
    pub fn next_deferred(&self) -> Option<(i64, u64)> {
        self.deferred.first().copied()
    }

    pub fn defer(&mut self, first: u64, range: Option<DeferredRange>) {
        let range = range.filter(|range| range.count > 0 && range.end > first);
        if let Some(old) = self.state.defer(first, range) {
            self.deferred.remove(&(old.earliest_ms, first));
        }
        self.deferred.extend(range.map(|range| (range.earliest_ms, first)));
    }

    /// Locks the first ready record.
    pub fn lock(&mut self, worker: u64, until: Instant) {
        let offset = self.ready.pop_first().expect("the caller has seen it");
        if !self.recalled.is_empty() {
            self.recalled.remove(&offset);
        }
        self.held.insert(offset, AcquisitionLock { worker, until });
        *self.locks_by_worker.entry(worker).or_default() += 1;
        self.counts.delivered += 1;
    }

    fn unlock(&mut self, offset: u64) {
        let Some(AcquisitionLock { worker, .. }) = self.held.remove(&offset) else { return };
        match self.locks_by_worker.get_mut(&worker) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = self.locks_by_worker.remove(&worker),
        }
    }

    /// Removes a record that is not held, ready or delayed.
    pub fn finish(&mut self, offset: u64) {
        self.cache.remove_copy(offset);
        self.remove_slot(offset);
    }

    fn remove_slot(&mut self, offset: u64) {
        let key = self.state.put(offset, None).and_then(|slot| slot.key);
        self.unwritten.extend(key.map(|key| WindowEffect::Unblock(key, offset)));
        self.wants_write = true;
    }

    /// Finishes records that the log no longer has. Workers and dead letters go on with theirs.
    pub fn finish_deleted(&mut self, offsets: Range<u64>, is_gone: impl Fn(&DeliveryCache, u64) -> bool) {
        let slots = self.state.slots().range(offsets).map(|(offset, slot)| (*offset, *slot));
        let is_free = |offset: &u64, slot: &RecordSlot| {
            slot.dead_letter_cause.is_none() && !self.held.contains_key(offset)
        };
        for (offset, slot) in Vec::from_iter(
            slots.filter(|(offset, slot)| is_gone(&self.cache, *offset) && is_free(offset, slot)),
        ) {
            self.ready.remove(&offset);
            self.blocked.remove(&offset);
            self.not_due.remove(&(slot.due_ms, offset));
            self.parkable.remove(&(slot.due_ms, offset));
            self.parking.remove(&offset);
            self.unread.remove(&offset);
            self.recalled.remove(&offset);
            self.finish(offset);
            if offset < self.state.log_start {
                self.count_expired(ExpiredRecords::of(offset));
            }
        }
    }

    pub fn count_expired(&mut self, expired: ExpiredRecords) {
        if expired.count > 0 {
            self.state.expired.add(expired);
            self.unreported.add(expired);
            self.wants_write = true;
        }
    }

    /// Gives up what lies before the start of the log. A run that reaches beyond it loses such records when it is read.
    pub fn follow_log_start(&mut self, start: u64) {
        let has_moved = std::mem::replace(&mut self.state.log_start, start) != start;
        // Those that workers have held may have come back.
        if self.state.slots().first_key_value().is_some_and(|(first, _)| *first < start) {
            self.finish_deleted(0..start, |_, _| true);
        }
        if !has_moved {
            return;
        }
        for (first, range) in Vec::from_iter(self.state.deferred().range(..start).map(|(at, of)| (*at, *of)))
        {
            self.defer(first, None);
            if start < range.end {
                self.defer(start, Some(range));
            } else {
                self.count_expired(ExpiredRecords::among(range.count, first..range.end));
            }
        }
        let gone =
            self.state.runs().iter().filter(|(_, run)| run.offsets.end <= start && !run.awaits_dead_letters);
        for (id, expired) in
            Vec::from_iter(gone.map(|(id, run)| (*id, ExpiredRecords::among(run.count, run.offsets.clone()))))
        {
            self.state.put_run(id, None);
            self.count_expired(expired);
        }
        let next = self.state.next;
        if next < start {
            self.count_expired(ExpiredRecords::among(start - next, next..start));
            (self.state.next, self.expired_unread_end) = (start, start);
        }
    }

    /// Forgets all about the offsets from `end` on, and reads them again.
    pub fn truncate(&mut self, end: u64) {
        for offset in Vec::from_iter(self.state.slots().range(end..).map(|(offset, _)| *offset)) {
            self.unlock(offset);
            self.dying.remove(&offset);
            let slot = RecordSlot { dead_letter_cause: None, ..self.state.slots()[&offset] };
            self.state.put(offset, Some(slot));
        }
        self.finish_deleted(end..u64::MAX, |_, _| true);
        for (first, range) in self.state.deferred().clone().into_iter().filter(|(_, range)| range.end > end) {
            self.defer(first, Some(DeferredRange { end, ..range }));
        }
        for (id, mut run) in self.state.runs().clone() {
            run.offsets.end = run.offsets.end.min(end);
            self.state.put_run(id, Some(run));
        }
        self.state.rewind(end);
        self.wants_write = true;
    }

    /// Ends a delivery that has not succeeded.
    fn fail(
        &mut self,
        cx: QueueContext,
        spec: &QueueSpec,
        offset: u64,
        dead_letter_cause: Option<DeadLetterCause>,
        backs_off: bool,
    ) {
        self.unlock(offset);
        let (mut slot, settings) = (self.state.slots()[&offset], &spec.settings);
        slot.attempts = slot.attempts.saturating_add(1);
        slot.dead_letter_cause = dead_letter_cause
            .or((slot.attempts >= settings.deliveries_max).then_some(DeadLetterCause::Exhausted));
        self.counts.exhausted += u64::from(slot.dead_letter_cause == Some(DeadLetterCause::Exhausted));
        if slot.dead_letter_cause.is_none() {
            slot.due_ms =
                if backs_off { DelayRules::of(settings).retry_ms(cx.wall_ms, slot.attempts) } else { 0 };
            return self.change(offset, slot);
        }
        if spec.letters_to.is_none() {
            return self.finish(offset);
        }
        self.remove_slot(offset);
        self.change(offset, RecordSlot { key: None, ..slot });
    }

    pub fn settle(
        &mut self,
        cx: QueueContext,
        spec: &QueueSpec,
        worker: u64,
        acks: &[AckRange],
    ) -> Result<(), QueueReply> {
        // As in Kafka, what lies before the start counts as settled.
        let (mut from, mut all) = (self.state.start(), Vec::new());
        for &AckRange { first, last, kind } in acks {
            if kind == AcknowledgeType::Renew && !spec.settings.may_renew {
                return Err(QueueReply::NoRenewal);
            }
            let (first, before) = (first.max(from), all.len());
            if first > last {
                continue;
            }
            let own = self.held.range(first..=last).filter(|(_, lock)| lock.worker == worker);
            all.extend(own.map(|(offset, _)| (*offset, kind)));
            let named = match kind {
                AcknowledgeType::Gap => self.state.slots().range(first..=last).count() as u64,
                _ => (last - first).saturating_add(1),
            };
            if (all.len() - before) as u64 != named {
                return Err(QueueReply::NotHeld);
            }
            from = last.saturating_add(1);
        }
        for (offset, kind) in all {
            match kind {
                AcknowledgeType::Gap | AcknowledgeType::Accept => {
                    self.counts.accepted += 1;
                    self.unlock(offset);
                    self.finish(offset);
                }
                AcknowledgeType::Release => {
                    self.counts.released += 1;
                    self.fail(cx, spec, offset, None, true);
                }
                AcknowledgeType::Reject => {
                    self.counts.rejected += 1;
                    self.fail(cx, spec, offset, Some(DeadLetterCause::Rejected), false);
                }
                AcknowledgeType::Renew => {
                    _ = self
                        .held
                        .insert(offset, AcquisitionLock { worker, until: cx.now + spec.settings.lock })
                }
            }
        }
        Ok(())
    }

    /// Ends the locks that have expired, and those of a worker that has gone. Returns when the next one expires.
    pub fn expire(&mut self, cx: QueueContext, spec: &QueueSpec, gone: Option<u64>) -> Option<Instant> {
        let is_over = |lock: &AcquisitionLock| lock.until <= cx.now || Some(lock.worker) == gone;
        let over =
            self.held.iter().filter(|(_, lock)| is_over(lock)).map(|(offset, lock)| (*offset, lock.worker));
        for (offset, worker) in Vec::from_iter(over) {
            self.counts.expired += 1;
            self.fail(cx, spec, offset, None, Some(worker) != gone);
        }
        self.held.values().map(|lock| lock.until).min()
    }
}
