//! Reads the partition for one group: new records at its tail, records that have left the cache, and deferred ranges.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use highwater_metadata::group_config::ShareSettings;
use highwater_shards::batch::{self, BatchHeader};
use highwater_shards::ids::Offset;
use highwater_shards::mail::{Answer, Op, PartitionError, ReadError, ReadOut};
use highwater_shards::time::Instant;
use highwater_shards::transaction::ledger::CommittedFilter;

use crate::cache::{DeliveryCache, UnpackedBatch};
use crate::delays::header_ms;
use crate::eviction::{self, EvictionBudget};
use crate::slot::RecordSlot;
use crate::state::DeferredRange;
use crate::window::DeliveryWindow;
use crate::wire::ExpiredRecords;
use crate::{BACKOFF, OPERATION_TIMEOUT, Paging, QueueContext, QueueLimits, QueueSpec, hash};

pub(crate) fn read(offset: u64, bytes_max: usize, watches: bool) -> Op {
    Op::Read {
        from_follower: false,
        nearer: Vec::new(),
        current_epoch: None,
        offset: Offset(offset),
        bytes_max: bytes_max as u32,
        first_batch_whole: true,
        watch_below_bytes: watches.into(),
    }
}

pub(crate) fn isolated(op: Op, settings: &ShareSettings) -> Op {
    if settings.is_committed_only { Op::Committed(Box::new(op)) } else { op }
}

/// Returns the batches of a read that have records for workers, and the offset behind all of them.
fn deliverable(read: ReadOut) -> Result<(VecDeque<(BatchHeader, Bytes)>, u64), String> {
    let (mut filter, mut batches, mut end) = (CommittedFilter::new(&read.aborted), VecDeque::new(), 0);
    for bytes in read.records {
        let header = batch::parse_header(&bytes).map_err(|error| error.to_string())?;
        end = header.base_offset.cast_unsigned() + header.offsets();
        batches.extend((filter.delivers(&header) && header.records > 0).then_some((header, bytes)));
    }
    Ok((batches, end))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum TailReadState {
    #[default]
    Idle,
    Reading(u64),
    Watching,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum QueueLookup {
    Records(u64),
    Deferred(u64),
    /// Only the ends of the log. A watch of committed records does not hear of those behind an open transaction.
    Ends(u64),
}

#[derive(Debug, Default)]
pub(crate) struct QueueReader {
    tail: TailReadState,
    /// What was read and not admitted yet: one unpacked batch, the batches behind it, and the offset behind those.
    current: Option<Arc<UnpackedBatch>>,
    ahead: VecDeque<(BatchHeader, Bytes)>,
    read_end: u64,
    /// The size of the read that `ahead` has come from.
    ahead_bytes: usize,
    /// Whether the last read did not fit. The next one then waits until all that was kept is delivered.
    has_overflowed: bool,
    /// The memory of a record in the last batches, on average.
    record_bytes: usize,
    lookup: Option<QueueLookup>,
    /// The record at which reading without workers has stopped.
    record_at: Option<u64>,
    /// Whether the last read has failed, or has brought neither records nor a watch, as one of a slow bucket does.
    pub is_retrying: bool,
    /// The records with dead letters that the log no longer has.
    pub gone: std::collections::BTreeSet<u64>,
    /// The readable offsets, as of the last read.
    pub log: std::ops::Range<u64>,
    /// How many offsets follow those, from an open transaction on, and when to look at that again.
    pub unstable: u64,
    unstable_until: Instant,
    pub backoff_until: Instant,
    pub problem: Option<String>,
}

/// How many records a queue may have before it admits no more.
#[derive(Clone, Copy)]
struct AdmissionLimits {
    slots: usize,
    ready: usize,
    parkable: usize,
}

impl AdmissionLimits {
    fn new(cx: QueueContext, window: &DeliveryWindow, spec: &QueueSpec) -> Self {
        let parks = spec.paging != Paging::Unsupported && (spec.settings.is_timed || window.parkable() > 0);
        Self {
            slots: cx.grant.slots,
            ready: spec.settings.locks_max.min(cx.grant.slots / 4) + window.recalled(),
            parkable: if parks { window.portion(cx) } else { usize::MAX },
        }
    }

    /// New records leave room for those of a deferred range that is due.
    fn of_tail(cx: QueueContext, window: &DeliveryWindow, spec: &QueueSpec) -> Self {
        let (all, is_due) = (Self::new(cx, window, spec), |(due_ms, _)| due_ms <= cx.wall_ms);
        if window.next_deferred().is_some_and(is_due) { Self { ready: all.ready / 2, ..all } } else { all }
    }

    fn has_room(self, window: &DeliveryWindow) -> bool {
        window.state.slots().len() < self.slots
            && window.ready_soon() < self.ready
            && window.parkable() < self.parkable
    }
}

impl QueueReader {
    /// Returns the memory of the reads that are under way.
    pub fn read_bytes(&self, limits: &QueueLimits) -> usize {
        let reads =
            usize::from(matches!(self.tail, TailReadState::Reading(_))) + usize::from(self.lookup.is_some());
        reads * limits.read_bytes
    }

    pub fn ahead_bytes(&self) -> usize {
        if self.ahead.is_empty() { 0 } else { self.ahead_bytes }
    }

    /// Gives up the answers to the reads under way.
    pub fn forget(&mut self) {
        (self.tail, self.lookup) = (TailReadState::Idle, None);
    }

    /// Drops all records, for want of workers or of memory.
    pub fn clear(&mut self, window: &mut DeliveryWindow) {
        window.cache = DeliveryCache::default();
        self.drop_unadmitted();
    }

    fn drop_unadmitted(&mut self) {
        (self.current, self.ahead, self.read_end) = (None, VecDeque::new(), 0);
    }

    /// Reads all from `offset` on again, as if it were new.
    pub fn rewind(&mut self, window: &mut DeliveryWindow, offset: u64) {
        window.truncate(offset);
        self.clear(window);
        self.record_at = None;
        self.gone.retain(|gone| *gone < offset);
        if self.tail == TailReadState::Watching {
            self.tail = TailReadState::Idle;
        }
    }

    fn wants_more(&self, cx: QueueContext, window: &DeliveryWindow, spec: &QueueSpec) -> bool {
        // The size of the cache would not do: it also has the batches of records that wait, until those are in the way.
        let prefetched = window.ready.len().saturating_sub(window.recalled());
        let is_full = self.has_overflowed || prefetched * self.record_bytes >= cx.grant.record_bytes / 3;
        let has_enough_prefetched = is_full && self.current.is_none() && prefetched > 0;
        let may_defer = spec.paging != Paging::Unsupported || window.state.deferred().len() < cx.grant.slots;
        !has_enough_prefetched && may_defer && AdmissionLimits::of_tail(cx, window, spec).has_room(window)
    }

    /// Drops records until the rest is within the grant, or is what the queue needs next, such as `wanted`.
    pub fn fit(
        &mut self,
        cx: QueueContext,
        window: &mut DeliveryWindow,
        settings: &ShareSettings,
        wanted: Option<u64>,
    ) {
        eviction::prune(window);
        if window.cache.bytes() + self.ahead_bytes() <= cx.grant.record_bytes {
            return;
        }
        if self.ahead_bytes() > cx.grant.record_bytes / 4 {
            (self.ahead, self.read_end, self.has_overflowed) = (VecDeque::new(), 0, true);
        }
        EvictionBudget::new(cx, window, settings, wanted)
            .fit(window, cx.grant.record_bytes - self.ahead_bytes());
        if self.current.as_ref().is_some_and(|batch| !window.cache.has_batch(batch)) {
            self.drop_unadmitted();
            self.has_overflowed = true;
        }
        self.has_overflowed |= window.ready.last().is_some_and(|last| !window.cache.has(*last));
    }

    /// Gives slots to records that were read. Returns how many bytes it has unpacked.
    pub fn admit(&mut self, cx: QueueContext, window: &mut DeliveryWindow, spec: &QueueSpec) -> usize {
        let mut unpacked = 0;
        self.has_overflowed &= window.ready.len() > window.recalled();
        while cx.now >= self.backoff_until
            && self.wants_more(cx, window, spec)
            && unpacked < cx.limits.turn_bytes()
        {
            if self.current.is_none() {
                let Some((header, bytes)) = self.ahead.pop_front() else {
                    window.pass_to(cx, self.read_end);
                    break;
                };
                match UnpackedBatch::unpack(header, &bytes).map(Arc::new) {
                    Ok(batch) => {
                        unpacked += batch.bytes();
                        self.record_bytes =
                            self.record_bytes.midpoint(batch.bytes() / header.records as usize);
                        window.cache.insert(self.current.insert(batch));
                    }
                    Err(why) => self.fail(cx, why),
                }
            }
            let Some(batch) = self.current.take() else { break };
            let (first, mut range) = (window.state.next, fresh(cx, window, spec));
            if batch.offsets().start > first {
                window.passed_at.get_or_insert(cx.now);
            }
            let end = scan(cx, window, spec, (&batch, first..u64::MAX), None, &mut range).0;
            window.state.next = first.max(end);
            defer(cx, window, first, DeferredRange { end: first.max(end), ..range });
            self.current = Some(batch).filter(|batch| end < batch.offsets().end);
        }
        eviction::prune(window);
        unpacked
    }

    /// Without workers, passes over markers and aborted records. Once the log has lost those, they would count as expired.
    pub fn pass_over(&mut self, cx: QueueContext, window: &mut DeliveryWindow) {
        let next_batch =
            self.current.as_ref().map(|batch| &batch.header).or(self.ahead.front().map(|of| &of.0));
        window.pass_to(cx, next_batch.map_or(self.read_end, |header| header.base_offset.cast_unsigned()));
        if next_batch.is_some() {
            self.record_at = Some(window.state.next);
        }
    }

    /// Whether [`Self::pass_over`] needs a read.
    pub fn wants_to_pass(&self, cx: QueueContext, window: &DeliveryWindow) -> bool {
        self.can_read_tail(cx) && self.problem.is_none() && self.record_at != Some(window.state.next)
    }

    fn can_read_tail(&self, cx: QueueContext) -> bool {
        let is_drained = self.current.is_none() && self.ahead.is_empty();
        self.tail == TailReadState::Idle && cx.now >= self.backoff_until && is_drained
    }

    pub fn can_admit(&self, cx: QueueContext, window: &DeliveryWindow, spec: &QueueSpec) -> bool {
        let has_records = self.current.is_some() || !self.ahead.is_empty();
        has_records && cx.now >= self.backoff_until && self.wants_more(cx, window, spec)
    }

    pub fn wants_tail(&self, cx: QueueContext, window: &DeliveryWindow, spec: &QueueSpec) -> bool {
        self.can_read_tail(cx) && self.wants_more(cx, window, spec)
    }

    pub fn begin_tail(&mut self, cx: QueueContext, window: &DeliveryWindow, settings: &ShareSettings) -> Op {
        let from = window.state.next.max(self.read_end);
        self.tail = TailReadState::Reading(from);
        isolated(read(from, cx.limits.read_bytes.min(cx.grant.record_bytes / 4 + 1), true), settings)
    }

    /// Returns the record at `missing`, or else a deferred range that is due or can become runs, if `has_workers`.
    pub fn next_lookup(
        &self,
        cx: QueueContext,
        window: &DeliveryWindow,
        spec: &QueueSpec,
        (missing, has_workers): (Option<u64>, bool),
    ) -> Option<QueueLookup> {
        if self.lookup.is_some() || cx.now < self.backoff_until {
            return None;
        }
        let deferred = window.next_deferred().filter(|(due_ms, _)| {
            let is_due = *due_ms <= cx.wall_ms || spec.paging == Paging::Enabled || !spec.settings.is_timed;
            is_due && has_workers && AdmissionLimits::new(cx, window, spec).has_room(window)
        });
        let is_blind = spec.settings.is_committed_only && self.tail == TailReadState::Watching;
        let ends = (is_blind && has_workers && cx.now >= self.unstable_until)
            .then_some(QueueLookup::Ends(self.log.end));
        missing.map(QueueLookup::Records).or(deferred.map(|(_, first)| QueueLookup::Deferred(first))).or(ends)
    }

    pub fn begin_lookup(
        &mut self,
        cx: QueueContext,
        window: &DeliveryWindow,
        settings: &ShareSettings,
        lookup: QueueLookup,
    ) -> Op {
        let (offset, is_single) = match *self.lookup.insert(lookup) {
            QueueLookup::Records(at) => {
                (at, window.state.slots().range(at..at.saturating_add(16)).nth(1).is_none())
            }
            QueueLookup::Ends(at) => (at, true),
            QueueLookup::Deferred(at) => (at, window.state.deferred()[&at].count == 1),
        };
        isolated(read(offset, if is_single { 1 } else { cx.limits.read_bytes }, false), settings)
    }

    pub fn on_tail(&mut self, cx: QueueContext, window: &mut DeliveryWindow, answer: Answer) {
        let (TailReadState::Reading(from), Answer::Read(read)) = (self.tail, answer) else {
            if self.tail == TailReadState::Watching {
                self.tail = TailReadState::Idle;
            }
            return;
        };
        self.tail = TailReadState::Idle;
        let Some(read) = self.note(cx, window, from, read) else { return };
        // The queue has gone back meanwhile.
        if from > window.state.next.max(self.read_end) {
            return;
        }
        self.is_retrying = read.records.is_empty() && !read.watching;
        if read.watching {
            self.tail = TailReadState::Watching;
        } else if read.records.is_empty() {
            self.backoff_until = cx.now + BACKOFF;
        }
        self.ahead_bytes =
            read.records.iter().map(|batch| batch.len() + size_of::<(BatchHeader, Bytes)>()).sum();
        match deliverable(read) {
            Ok((_, 0)) => {}
            Ok((batches, end)) => (self.ahead, self.read_end) = (batches, end),
            Err(why) => self.fail(cx, why),
        }
    }

    pub fn on_lookup(
        &mut self,
        cx: QueueContext,
        window: &mut DeliveryWindow,
        spec: &QueueSpec,
        answer: Answer,
    ) {
        let (Some(lookup), Answer::Read(read)) = (self.lookup.take(), answer) else { return };
        let (QueueLookup::Records(from) | QueueLookup::Deferred(from) | QueueLookup::Ends(from)) = lookup;
        let read = self.note(cx, window, from, read).filter(|_| !matches!(lookup, QueueLookup::Ends(_)));
        let Some(read) = read else { return };
        self.is_retrying = read.records.is_empty();
        if read.records.is_empty() {
            // A new leader may not know yet how much is committed, or the group has just chosen `read_committed`.
            self.backoff_until = cx.now + BACKOFF;
        }
        let range = window
            .state
            .deferred()
            .get(&from)
            .copied()
            .filter(|_| matches!(lookup, QueueLookup::Deferred(_)));
        let is_needed = |(header, _): &(BatchHeader, Bytes)| {
            let base = header.base_offset.cast_unsigned();
            range.is_some_and(|range| base < range.end)
                || window.state.slots().range(base..base + header.offsets()).next().is_some()
        };
        let found = deliverable(read).and_then(|(batches, mut end)| {
            let (mut unpacked, mut bytes) = (Vec::new(), 0);
            for (header, stored) in batches.into_iter().filter(is_needed) {
                if bytes >= cx.limits.turn_bytes() {
                    end = header.base_offset.cast_unsigned();
                    break;
                }
                unpacked.push(Arc::new(UnpackedBatch::unpack(header, &stored)?));
                bytes += unpacked[unpacked.len() - 1].bytes();
            }
            Ok((unpacked, end.max(from)))
        });
        let (batches, end) = match found {
            Ok(found) => found,
            Err(why) => return self.fail(cx, why),
        };
        batches.iter().for_each(|batch| window.cache.insert(batch));
        window.finish_deleted(from..end, |cache, offset| !cache.has(offset));
        window.on_read_again(from..end);
        self.gone.extend(window.dying.range(from..end).filter(|offset| !window.cache.has(**offset)));
        if let Some(old) = range {
            let (mut new, mut end, mut seen) = (fresh(cx, window, spec), end.min(old.end), 0);
            new.horizon_ms = new.horizon_ms.max(old.horizon_ms);
            for batch in &batches {
                let (reached, count) =
                    scan(cx, window, spec, (batch, from..end), Some(old.horizon_ms), &mut new);
                seen += count;
                if reached < batch.offsets().end.min(end) {
                    end = reached;
                    break;
                }
            }
            if end > from {
                window.defer(from, Some(DeferredRange { end, ..new }));
                let rest = DeferredRange { count: old.count.saturating_sub(seen), ..old };
                (end < old.end).then(|| window.defer(end, Some(rest)));
            }
            // The start of the log has cut the range.
            if end == old.end && !spec.is_compacted && window.state.log_start > 0 {
                window.count_expired(ExpiredRecords::among(
                    old.count.saturating_sub(seen),
                    0..window.state.log_start,
                ));
            }
        }
        // A batch that was read for a few of its records must not push out those at the tail.
        let mut eviction = EvictionBudget::new(cx, window, &spec.settings, Some(from));
        for batch in batches {
            let is_sparse =
                window.state.slots().range(batch.offsets()).nth(batch.header.records as usize / 8).is_none();
            if is_sparse && batch.offsets().end <= window.state.next {
                eviction.evict(window, &batch, true);
            }
        }
        self.fit(cx, window, &spec.settings, Some(from));
    }

    /// Follows the ends of the log, which every read reports. This one began at `from`.
    pub fn note(
        &mut self,
        cx: QueueContext,
        window: &mut DeliveryWindow,
        from: u64,
        read: Result<ReadOut, ReadError>,
    ) -> Option<ReadOut> {
        match &read {
            Ok(read) => {
                self.log = read.log_start.0..read.first_unstable.unwrap_or(read.high_watermark).0;
                self.unstable = read.high_watermark.0 - self.log.end;
                (self.unstable_until, self.problem) = (cx.now + OPERATION_TIMEOUT, None);
            }
            Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) }) => {
                let was_behind = from < ends.log_start.0;
                (self.log, self.unstable) = (ends.log_start.0..ends.high_watermark.0, 0);
                let is_beyond = !was_behind && window.state.next.max(self.read_end) > self.log.end;
                if is_beyond && window.has_newer_leader {
                    let words = "it is ahead of this leader's log; after a restore, use `highwater group reset-offsets`";
                    self.problem = Some(words.into());
                } else if is_beyond {
                    self.rewind(window, window.state.next.min(self.log.end));
                }
                self.backoff_until = cx.now + BACKOFF;
            }
            Err(read) => self.fail(cx, read.error.to_string()),
        }
        self.on_log_start(window, self.log.start);
        read.ok()
    }

    pub fn on_log_start(&mut self, window: &mut DeliveryWindow, start: u64) {
        self.log.start = start;
        window.follow_log_start(start);
        if !window.dying.is_empty() {
            self.gone.extend(window.dying.range(..start));
        }
    }

    fn fail(&mut self, cx: QueueContext, why: String) {
        self.drop_unadmitted();
        self.is_retrying = true;
        (self.backoff_until, self.problem) = (cx.now + 4 * BACKOFF, Some(format!("it cannot read: {why}")));
    }
}

/// Returns an empty range. Its horizon moves in steps, so that neighbouring ranges can be joined.
fn fresh(cx: QueueContext, window: &DeliveryWindow, spec: &QueueSpec) -> DeferredRange {
    let empty = DeferredRange { end: 0, horizon_ms: i64::MAX, earliest_ms: i64::MAX, count: 0 };
    if spec.paging != Paging::Unsupported {
        return empty;
    }
    // Records that wait for their times must not fill the slots, so ranges are read more often while many do.
    let step =
        if window.not_due() >= cx.grant.slots / 8 { cx.limits.ahead_ms / 15 } else { cx.limits.ahead_ms };
    DeferredRange { horizon_ms: (cx.wall_ms / step + 2) * step, ..empty }
}

/// Admits the records of a batch within `offsets` while there is room, or counts them in `range`. With `after_ms`, it
/// looks only at those with a later time. Returns how far it has got, and at how many it has looked.
fn scan(
    cx: QueueContext,
    window: &mut DeliveryWindow,
    spec: &QueueSpec,
    (batch, offsets): (&UnpackedBatch, std::ops::Range<u64>),
    after_ms: Option<i64>,
    range: &mut DeferredRange,
) -> (u64, u64) {
    let limits = if after_ms.is_some() { AdmissionLimits::new } else { AdmissionLimits::of_tail };
    let (limits, settings) = (limits(cx, window, spec), &spec.settings);
    // A record that holds back its key needs a place in the key's order. No range may cover such a record.
    if !settings.is_timed || (after_ms.is_none() && settings.is_ordered) {
        range.horizon_ms = i64::MAX;
    }
    let (is_timed, mut seen) = (settings.is_timed || after_ms.is_some(), 0);
    for (at, offset) in batch.records_from(offsets.start).take_while(|(_, offset)| *offset < offsets.end) {
        if !limits.has_room(window) {
            return (offset, seen);
        }
        let mut slot = RecordSlot::default();
        if is_timed || settings.is_ordered {
            let record = batch.record(at);
            slot.due_ms = if is_timed { header_ms(&record) } else { 0 };
            slot.key = record.key.filter(|_| settings.is_ordered).map(hash);
        }
        if after_ms.is_some_and(|after_ms| slot.due_ms <= after_ms) {
            continue;
        }
        seen += 1;
        if slot.due_ms > range.horizon_ms {
            (range.earliest_ms, range.count) = (range.earliest_ms.min(slot.due_ms), range.count + 1);
        } else if after_ms.is_none() || !window.state.slots().contains_key(&offset) {
            window.admit(cx, offset, slot, spec.is_compacted);
        }
    }
    (batch.offsets().end, seen)
}

/// Adds a range at the tail, as part of the one before if it can be.
fn defer(cx: QueueContext, window: &mut DeliveryWindow, first: u64, new: DeferredRange) {
    match window.state.deferred().last_key_value() {
        Some((&from, old))
            if old.horizon_ms == new.horizon_ms
                && old.end == first
                && new.end - from <= cx.limits.range_offsets =>
        {
            let (earliest_ms, count) = (old.earliest_ms.min(new.earliest_ms), old.count + new.count);
            window.defer(from, Some(DeferredRange { earliest_ms, count, ..new }));
        }
        _ if new.count == 0 => {}
        _ => window.defer(first, Some(new)),
    }
}
