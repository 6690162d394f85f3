//! Reads the partition for one group: new records at its tail, records that have left the shelf, and deferred ranges.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use highwater_metadata::group_config::{DELIVER_AT_HEADER, ShareSettings};
use highwater_shards::batch::{self, BatchHeader, Record};
use highwater_shards::ids::Offset;
use highwater_shards::mail::{Answer, Op, PartitionError, ReadError, ReadOut};
use highwater_shards::time::Instant;
use highwater_shards::transaction::ledger::CommittedFilter;

use crate::shelf::{Batch, Shelf};
use crate::state::{Deferred, Slot};
use crate::window::Window;
use crate::{BACKOFF, Conditions, hash};

pub(crate) fn read(cx: Conditions, offset: u64, watches: bool) -> Op {
    Op::Read {
        from_follower: false,
        nearer: Vec::new(),
        current_epoch: None,
        offset: Offset(offset),
        bytes_max: cx.limits.read_bytes as u32,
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

fn due_ms(record: &Record<'_>) -> i64 {
    let value = record.headers().filter(|(name, _)| *name == DELIVER_AT_HEADER.as_bytes()).last();
    value.and_then(|(_, value)| str::from_utf8(value?).ok()?.trim().parse().ok()).unwrap_or(0)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Tail {
    #[default]
    Idle,
    Reading,
    Watching,
}

#[derive(Clone, Copy, Debug)]
enum Lookup {
    Records(u64),
    Deferred(u64),
}

#[derive(Debug, Default)]
pub(crate) struct Reader {
    pub shelf: Shelf,
    tail: Tail,
    /// What was read and not admitted yet: one unpacked batch, the batches behind it, and the offset behind those.
    current: Option<Arc<Batch>>,
    ahead: VecDeque<(BatchHeader, Bytes)>,
    read_end: u64,
    lookup: Option<Lookup>,
    /// The records with dead letters that the log no longer has.
    pub gone: std::collections::BTreeSet<u64>,
    /// The readable offsets, as of the last read.
    pub log: std::ops::Range<u64>,
    pub rests_until: Instant,
    pub problem: Option<String>,
}

impl Reader {
    pub fn bytes(&self, cx: Conditions) -> usize {
        self.shelf.bytes() + if self.ahead.is_empty() { 0 } else { cx.limits.read_bytes }
    }

    /// Gives up the answers to the reads under way.
    pub fn forget(&mut self) {
        (self.tail, self.lookup) = (Tail::Idle, None);
    }

    /// Drops all records, for want of workers or because they may be wrong.
    pub fn clear(&mut self) {
        (self.shelf, self.current, self.read_end) = (Shelf::default(), None, 0);
        self.ahead.clear();
    }

    fn has_room(cx: Conditions, window: &Window, settings: &ShareSettings) -> bool {
        window.state.slots().len() < cx.slots_max() && window.ready.len() < settings.locks_max
    }

    fn wants_more(&self, cx: Conditions, window: &Window, settings: &ShareSettings) -> bool {
        let is_stocked = !window.ready.is_empty() && self.shelf.bytes() >= Self::shelf_max(cx) / 2;
        Self::has_room(cx, window, settings) && window.state.deferred().len() < cx.slots_max() && !is_stocked
    }

    fn shelf_max(cx: Conditions) -> usize {
        if cx.is_tight { 0 } else { cx.limits.shelf_bytes }
    }

    fn tidy(&mut self, cx: Conditions, window: &Window) {
        self.shelf.prune(false, |offsets| window.state.slots().range(offsets).next().is_some());
        if self.shelf.bytes() > Self::shelf_max(cx) {
            let sets = [&window.ready, &window.dying];
            self.shelf
                .prune(true, |offsets| sets.iter().any(|set| set.range(offsets.clone()).next().is_some()));
            self.shelf.shrink(Self::shelf_max(cx), sets.map(|set| set.first().copied()));
        }
    }

    /// Gives slots to records that were read. Returns whether it has stopped only to let others have their turn.
    pub fn admit(&mut self, cx: Conditions, window: &mut Window, settings: &ShareSettings) -> bool {
        let mut unpacked = 0;
        while cx.now >= self.rests_until
            && self.wants_more(cx, window, settings)
            && unpacked < cx.limits.turn_bytes()
        {
            if self.current.is_none() {
                let Some((header, bytes)) = self.ahead.pop_front() else {
                    window.state.next = window.state.next.max(self.read_end);
                    break;
                };
                match Batch::unpack(header, &bytes) {
                    Ok(batch) => unpacked += self.current.insert(Arc::new(batch)).bytes(),
                    Err(why) => self.fail(cx, why),
                }
            }
            let Some(batch) = self.current.take() else { break };
            let (first, mut range) = (window.state.next, fresh(cx, window));
            let end = scan(cx, window, settings, (&batch, first..u64::MAX), None, &mut range).0;
            window.state.next = first.max(end);
            defer(cx, window, first, Deferred { end, ..range });
            self.shelf.insert(&batch);
            self.current = Some(batch).filter(|batch| end < batch.offsets().end);
        }
        self.tidy(cx, window);
        unpacked >= cx.limits.turn_bytes()
    }

    pub fn poll_tail(&mut self, cx: Conditions, window: &Window, settings: &ShareSettings) -> Option<Op> {
        let is_drained = self.current.is_none() && self.ahead.is_empty();
        let is_due = self.tail == Tail::Idle && cx.now >= self.rests_until;
        (is_due && is_drained && self.wants_more(cx, window, settings)).then(|| {
            self.tail = Tail::Reading;
            isolated(read(cx, window.state.next.max(self.read_end), true), settings)
        })
    }

    /// Reads the record at `missing` again, or else a deferred range that is due, if `has_workers`.
    pub fn poll_lookup(
        &mut self,
        cx: Conditions,
        window: &Window,
        settings: &ShareSettings,
        (missing, has_workers): (Option<u64>, bool),
    ) -> Option<Op> {
        if self.lookup.is_some() || cx.now < self.rests_until {
            return None;
        }
        let is_due = |due_ms| due_ms <= cx.wall_ms && has_workers && Self::has_room(cx, window, settings);
        let deferred = window.next_deferred().filter(|(due_ms, _)| is_due(*due_ms));
        self.lookup = missing.map(Lookup::Records).or(deferred.map(|(_, first)| Lookup::Deferred(first)));
        let (Lookup::Records(offset) | Lookup::Deferred(offset)) = self.lookup?;
        Some(isolated(read(cx, offset, false), settings))
    }

    pub fn on_tail(&mut self, cx: Conditions, window: &mut Window, answer: Answer) {
        self.tail = Tail::Idle;
        let Answer::Read(read) = answer else { return };
        let Some(read) = self.note(cx, window, read) else { return };
        if read.watching {
            self.tail = Tail::Watching;
        } else if read.records.is_empty() {
            self.rests_until = cx.now + BACKOFF;
        }
        match deliverable(read) {
            Ok((_, 0)) => {}
            Ok((batches, end)) => (self.ahead, self.read_end) = (batches, end),
            Err(why) => self.fail(cx, why),
        }
    }

    pub fn on_lookup(
        &mut self,
        cx: Conditions,
        window: &mut Window,
        settings: &ShareSettings,
        answer: Answer,
    ) {
        let (Some(lookup), Answer::Read(read)) = (self.lookup.take(), answer) else { return };
        let Some(read) = self.note(cx, window, read) else { return };
        let (Lookup::Records(from) | Lookup::Deferred(from)) = lookup;
        if read.records.is_empty() {
            // A new leader may not know yet how much is committed, or the group has just chosen `read_committed`.
            self.rests_until = cx.now + BACKOFF;
        }
        let found = deliverable(read).and_then(|(batches, mut end)| {
            let (mut unpacked, mut bytes) = (Vec::new(), 0);
            for (header, stored) in batches {
                if bytes >= cx.limits.turn_bytes() {
                    end = header.base_offset.cast_unsigned();
                    break;
                }
                unpacked.push(Arc::new(Batch::unpack(header, &stored)?));
                bytes += unpacked[unpacked.len() - 1].bytes();
            }
            Ok((unpacked, end.max(from)))
        });
        let (batches, end) = match found {
            Ok(found) => found,
            Err(why) => return self.fail(cx, why),
        };
        batches.iter().for_each(|batch| self.shelf.insert(batch));
        window.drop_gone(from..end, |offset| self.shelf.find(offset).is_none());
        self.gone.extend(window.dying.range(from..end).filter(|offset| self.shelf.find(**offset).is_none()));
        if let (Lookup::Deferred(_), Some(&old)) = (lookup, window.state.deferred().get(&from)) {
            let (mut new, mut end, mut seen) = (fresh(cx, window), end.min(old.end), 0);
            new.horizon_ms = new.horizon_ms.max(old.horizon_ms);
            for batch in &batches {
                let (reached, count) =
                    scan(cx, window, settings, (batch, from..end), Some(old.horizon_ms), &mut new);
                seen += count;
                if reached < batch.offsets().end.min(end) {
                    end = reached;
                    break;
                }
            }
            if end > from {
                window.defer(from, Some(Deferred { end, ..new }));
                let rest = Deferred { count: old.count.saturating_sub(seen), ..old };
                (end < old.end).then(|| window.defer(end, Some(rest)));
            }
        }
        self.tidy(cx, window);
    }

    /// Follows the ends of the log, which every read reports.
    pub fn note(
        &mut self,
        cx: Conditions,
        window: &mut Window,
        read: Result<ReadOut, ReadError>,
    ) -> Option<ReadOut> {
        match &read {
            Ok(read) => {
                self.log = read.log_start.0..read.first_unstable.unwrap_or(read.high_watermark).0;
                self.problem = None;
            }
            Err(ReadError { error: PartitionError::OffsetOutOfRange, ends: Some(ends) }) => {
                let was_behind = window.state.start() < ends.log_start.0;
                self.log = ends.log_start.0..ends.high_watermark.0;
                let is_beyond = !was_behind && window.state.next.max(self.read_end) > self.log.end;
                if is_beyond && window.is_outranked {
                    let words = "it is ahead of this leader's log; after a restore, use `highwater group reset-offsets`";
                    self.problem = Some(words.into());
                } else if is_beyond {
                    window.truncate(window.state.next.min(self.log.end));
                    self.clear();
                }
                self.rests_until = cx.now + BACKOFF;
            }
            Err(read) => self.fail(cx, read.error.to_string()),
        }
        let start = self.log.start;
        if window.state.start() < start {
            window.drop_gone(0..start, |_| true);
            self.gone.extend(window.dying.range(..start));
            for (first, range) in
                Vec::from_iter(window.state.deferred().range(..start).map(|(at, of)| (*at, *of)))
            {
                window.defer(first, None);
                (start < range.end).then(|| window.defer(start, Some(range)));
            }
            window.state.next = window.state.next.max(start);
        }
        read.ok()
    }

    fn fail(&mut self, cx: Conditions, why: String) {
        (self.current, self.read_end) = (None, 0);
        self.ahead.clear();
        (self.rests_until, self.problem) = (cx.now + 4 * BACKOFF, Some(format!("it cannot read: {why}")));
    }
}

/// Returns an empty range. Its horizon moves in steps, so that neighbouring ranges can be joined.
fn fresh(cx: Conditions, window: &Window) -> Deferred {
    // Records that wait for their times must not fill the slots, so ranges are read more often while many do.
    let step = if cx.is_tight || window.resting() >= cx.limits.slots_max / 8 {
        cx.limits.ahead_ms / 15
    } else {
        cx.limits.ahead_ms
    };
    Deferred { end: 0, horizon_ms: (cx.wall_ms / step + 2) * step, earliest_ms: i64::MAX, count: 0 }
}

/// Admits the records of a batch within `offsets` while there is room, or counts them in `range`. With `after_ms`, it
/// looks only at those with a later time. Returns how far it has got, and at how many it has looked.
fn scan(
    cx: Conditions,
    window: &mut Window,
    settings: &ShareSettings,
    (batch, offsets): (&Batch, std::ops::Range<u64>),
    after_ms: Option<i64>,
    range: &mut Deferred,
) -> (u64, u64) {
    let (is_timed, mut seen) = (settings.is_timed || after_ms.is_some(), 0);
    for (at, offset) in batch.records_from(offsets.start).take_while(|(_, offset)| *offset < offsets.end) {
        if !Reader::has_room(cx, window, settings) {
            return (offset, seen);
        }
        let mut slot = Slot::default();
        if is_timed || settings.is_ordered {
            let record = batch.record(at);
            slot.due_ms = if is_timed { due_ms(&record) } else { 0 };
            slot.key = record.key.filter(|_| settings.is_ordered).map(hash);
        }
        if after_ms.is_some_and(|after_ms| slot.due_ms <= after_ms) {
            continue;
        }
        seen += 1;
        // A record that holds back its key needs a place in the key's line.
        if slot.due_ms > range.horizon_ms && (!settings.is_ordered || after_ms.is_some()) {
            (range.earliest_ms, range.count) = (range.earliest_ms.min(slot.due_ms), range.count + 1);
        } else if after_ms.is_none() || !window.state.slots().contains_key(&offset) {
            window.admit(cx, offset, slot);
        }
    }
    (batch.offsets().end, seen)
}

/// Adds a range at the tail, as part of the one before if it can be.
fn defer(cx: Conditions, window: &mut Window, first: u64, new: Deferred) {
    match window.state.deferred().last_key_value() {
        _ if new.count == 0 => {}
        Some((&from, old))
            if old.horizon_ms == new.horizon_ms
                && old.end == first
                && new.end - from <= cx.limits.range_offsets =>
        {
            let (earliest_ms, count) = (old.earliest_ms.min(new.earliest_ms), old.count + new.count);
            window.defer(from, Some(Deferred { earliest_ms, count, ..new }));
        }
        _ => window.defer(first, Some(new)),
    }
}
