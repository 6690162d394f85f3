//! The random actions on the log: appends, truncations, deletions of old
//! records, deletions of whole logs, new settings, faults, and jumps in time.

use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use highwater_shards::batch::parse_header;
use highwater_shards::ids::{LeaderEpoch, Offset};
use highwater_shards::log::Slot;
use highwater_shards::log::journal::{AppendRefused, Marker, Urgency};

use super::batches::{self, KeyedBatchSpec, RecordSpec};
use super::checkers::answers::ANSWER_MAX;
use super::model::{ModelBatch, ModelChange};
use super::world::{BatchSizes, LIVENESS, LogWorld};
use crate::checkers::{CheckResult, Violation, broken};
use crate::records::ProducerStamp;

impl LogWorld {
    /// Takes one random action, then lets some time pass.
    pub fn act(&mut self) -> CheckResult {
        let w = self.config.weights;
        let mut n = u32::try_from(self.rngs.act.below(u64::from(w.sum()))).expect("small");
        let i = self.rngs.act.index(self.partitions.len());
        let mut is = |weight: u32| {
            let chosen = n < weight;
            n = n.wrapping_sub(weight);
            chosen
        };
        if is(w.append) {
            // Several appends in one turn share a chunk of the journal.
            for _ in 0..*self.rngs.act.pick(&[1, 1, 2, 6]) {
                let i =
                    if self.rngs.act.chance(600) { i } else { self.rngs.act.index(self.partitions.len()) };
                self.append(i)?;
            }
        } else if is(w.truncate) {
            self.truncate(i)?;
        } else if is(w.start) {
            self.advance(i)?;
        } else if is(w.drop_log) {
            self.drop_log(i)?;
        } else if is(w.configure) {
            self.partitions[i].settings = self.config.log(&mut self.rngs.act);
            self.configure(i);
        } else if is(w.read) {
            for _ in 0..*self.rngs.act.pick(&[1, 1, 3]) {
                self.read(i)?;
            }
        } else if is(w.find) {
            self.find(i)?;
        } else if is(w.high_watermark) {
            for p in &mut self.partitions {
                let most = p.history.flushed_end();
                if p.high_watermark < most {
                    let lag =
                        if self.rngs.act.flip() { 0 } else { self.rngs.act.below(most - p.high_watermark) };
                    p.high_watermark = most - lag;
                }
            }
        } else if is(w.produce) {
            self.produce(i)?;
        } else if is(w.jump) {
            let jump = self.config.jump;
            let far = self.rngs.act.between(Duration::ZERO, jump);
            self.drain()?;
            if self.rngs.fault.chance(250) {
                self.set_wall_clock_forward(far);
            } else {
                self.pump(self.now + far)?;
            }
        } else {
            self.fault();
        }
        self.drain()?;
        self.end_faults();
        if self.is_alive() && self.rngs.act.chance(700) {
            let throttle = self.storage.as_ref().expect("alive").throttle();
            self.counts.throttled += u64::from(!throttle.is_zero());
            if throttle > Duration::from_secs(1) {
                return Err(broken(super::checkers::bounds::NAME, format!("a throttle of {throttle:?}")));
            }
            let pause = self.rngs.act.between(Duration::ZERO, self.config.pause);
            // Some producers respect the throttle.
            let wait = if self.rngs.act.flip() { throttle } else { Duration::ZERO };
            self.pump(self.now + pause + wait)?;
        }
        Ok(())
    }

    /// Returns the log of a partition, and creates it if there is none.
    fn open(&mut self, i: usize) -> Result<Slot, Violation> {
        if let Some(slot) = self.partitions[i].slot {
            return Ok(slot);
        }
        let storage = self.storage.as_mut().expect("alive");
        let slot = storage.open(self.partitions[i].id);
        if !self.slots_used.insert(slot) {
            return Err(broken(LIVENESS, format!("{slot:?} is used again")));
        }
        self.partitions[i].slot = Some(slot);
        self.configure(i);
        Ok(slot)
    }

    pub fn configure(&mut self, i: usize) {
        let p = &mut self.partitions[i];
        let Some(slot) = p.slot else { return };
        let settings = p.settings;
        if settings.compact {
            p.rules.compacted = true;
            p.rules.lag_ms_min = p.rules.lag_ms_min.min(settings.compaction_lag_ms);
            p.rules.tombstone_ms_min = p.rules.tombstone_ms_min.min(settings.tombstone_ms);
        }
        p.configured = Some(settings);
        self.tell(|| format!("** configure {i}: {settings:?}"));
        self.storage.as_mut().expect("alive").configure(slot, &settings);
    }

    fn recipe(&mut self, i: usize) -> KeyedBatchSpec {
        let wall_ms = self.wall_ms();
        let r = &mut self.rngs.batch;
        let p = &mut self.partitions[i];
        let is_tiny = self.sizes == BatchSizes::Tiny;
        let count = if is_tiny { 1 } else { *r.pick(&[1, 1, 2, 5]) };
        let is_large = self.sizes == BatchSizes::Large
            || !is_tiny && r.chance(if self.config.is_bulk { 950 } else { 30 });
        let least = 61 + 40 * count;
        let value_max = if is_tiny {
            8
        } else if is_large {
            (self.config.batch_bytes_max - least) / count
        } else {
            self.config.value_max.min((self.config.batch_bytes_max - least) / count)
        };
        let at_ms = match r.below(20) {
            0 => wall_ms - i64::try_from(r.below(10_000_000)).expect("small"),
            1 => wall_ms + i64::try_from(r.below(1000)).expect("small"),
            _ => wall_ms,
        };
        let records = (0..count)
            .map(|_| RecordSpec {
                timestamp_ms: at_ms + i64::try_from(r.below(3)).expect("small"),
                key: (!r.chance(50))
                    .then(|| u32::try_from(r.below(u64::from(self.config.keys))).expect("small")),
                value_len: (!r.chance(if self.config.is_bulk { 20 } else { 150 })).then(|| {
                    if is_large {
                        value_max
                    } else {
                        u32::try_from(r.below(u64::from(value_max) + 1)).expect("small")
                    }
                }),
            })
            .collect();
        let stamp = r.chance(400).then(|| {
            let producer = 7 + r.below(3);
            let next = p.producers.entry(producer).or_default();
            if r.chance(50) {
                *next = (next.0 + 1, 0);
            }
            ProducerStamp { producer, epoch: next.0, sequence: next.1 }
        });
        KeyedBatchSpec { base: p.history.now.end, epoch: p.epoch, stamp, records }
    }

    /// Appends one batch to each log, and fails if a batch is refused.
    /// Call this only while the storage is idle and no fault is active.
    pub fn take_one_each(&mut self) -> CheckResult {
        for i in 0..self.partitions.len() {
            let before = self.counts.refused;
            self.append(i)?;
            if self.counts.refused > before {
                return Err(broken(LIVENESS, "a batch is refused with nothing to do"));
            }
            self.drain()?;
            self.pump(self.now + Duration::from_secs(2))?;
            if !self.is_alive() {
                break;
            }
        }
        Ok(())
    }

    /// Fills the journal twice over with tiny batches, each in a separate write.
    /// Fails if the log keeps refusing a batch for more than a minute.
    pub fn fill(&mut self) -> CheckResult {
        let chunks = self.storage_config.journal_bytes_max / 4096 * 2;
        let mut waits = 0;
        self.mark("fill the journal");
        self.sizes = BatchSizes::Tiny;
        for _ in 0..chunks {
            loop {
                let before = self.counts.refused;
                let i = self.rngs.act.index(self.partitions.len());
                self.append(i)?;
                self.drain()?;
                let is_refused = self.counts.refused > before;
                let wait = if is_refused { Duration::from_millis(100) } else { Duration::from_millis(1) };
                self.pump(self.now + wait)?;
                if !self.is_alive() {
                    return Ok(());
                }
                if !is_refused {
                    waits = 0;
                    break;
                }
                waits += 1;
                if waits > 600 {
                    return Err(broken(LIVENESS, "batches are refused for a minute with nothing wrong"));
                }
            }
        }
        Ok(())
    }

    /// Appends large batches to one partition, as its only producer. The producer has a limited
    /// number of batches in flight, and sends the next one when an earlier one is answered.
    fn produce(&mut self, i: usize) -> CheckResult {
        let in_flight = *self.rngs.act.pick(&[1, 2, 4, 8]);
        let mut left = self.rngs.act.range(10..60);
        self.sizes = BatchSizes::Large;
        while left > 0 && self.is_alive() {
            let mut wait = ANSWER_MAX * 2;
            while self.answers.owed() < in_flight && left > 0 {
                left -= 1;
                let before = self.counts.refused;
                self.append(i)?;
                if self.counts.refused > before {
                    wait = Duration::from_millis(100);
                    break;
                }
            }
            self.drain()?;
            let until = self.now + wait;
            if !self.pump_once(until)? {
                self.pump(until)?;
            }
            self.end_faults();
        }
        self.sizes = BatchSizes::Mixed;
        Ok(())
    }

    fn append(&mut self, i: usize) -> CheckResult {
        if !self.is_alive() {
            return Ok(());
        }
        // A shard that was rebuilt from its segments does not know a log without segments, so `open` creates it.
        let slot = self.open(i)?;
        if self.partitions[i].is_start_behind && !self.catch_up_start(i)? {
            return Ok(());
        }
        let recipe = self.recipe(i);
        let stored = batches::build(&recipe, &mut self.rngs.batch);
        let urgency = if self.rngs.act.chance(700) { Urgency::Sync } else { Urgency::Lazy };
        // A producer sends a batch without its offset and epoch; a follower gets it with both.
        let mut sent = BytesMut::from(&stored[..]);
        if self.rngs.act.flip() {
            sent[..8].fill(0);
            sent[12..16].fill(0xff);
        }
        let header = parse_header(&sent).expect("the world makes good batches");
        let parsed = batches::parse(&stored).expect("the world makes good batches");
        self.tell(|| {
            format!("** append to {i}: {}..{}, {} bytes, {urgency:?}", parsed.base, parsed.end, parsed.len)
        });
        let (now, wall_ms) = (self.now, self.wall_ms());
        let storage = self.storage.as_mut().expect("alive");
        let (base, epoch) = (Offset(recipe.base), LeaderEpoch(recipe.epoch));
        let said = storage.append(now, slot, base, epoch, &header, &sent, urgency);
        let Some(marker) = self.accepted(said)? else { return Ok(()) };
        self.counts.appends += 1;
        let is_over = self.storage.as_ref().expect("alive").over_backlog();
        self.answers.owe(now, marker, urgency, is_over);
        self.counts.held += u64::from(is_over);
        let p = &mut self.partitions[i];
        if let Some(s) = recipe.stamp {
            let count = u32::try_from(recipe.records.len()).expect("small");
            p.producers.insert(s.producer, (s.epoch, s.sequence + count));
        }
        let batch = Rc::new(ModelBatch {
            base: parsed.base,
            end: parsed.end,
            epoch: recipe.epoch,
            bytes: stored,
            max_ms: parsed.max_ms,
            wall_ms,
            stamp: recipe.stamp,
        });
        if self.config.rots {
            p.ever.push(Rc::clone(&batch));
        }
        p.history.push(marker, ModelChange::Batch(batch));
        Ok(())
    }

    /// Checks the result of a log operation: append, truncate, or advance the start offset.
    /// Returns the operation's position in the journal, or `None` if the log had a valid reason to refuse.
    fn accepted(&mut self, said: Result<Marker, AppendRefused>) -> Result<Option<u64>, Violation> {
        let fail = |what: String| Err(broken("append", what));
        match said {
            Ok(Marker(marker)) => {
                if marker <= self.flushed || marker < self.last_marker {
                    let (flushed, last) = (self.flushed, self.last_marker);
                    return fail(format!("marker {marker} is given after {last}, flushed up to {flushed}"));
                }
                self.last_marker = marker;
                self.partitions.iter_mut().for_each(|p| p.history.bound(marker));
                Ok(Some(marker))
            }
            Err(refused) => {
                self.counts.refused += 1;
                self.tell(|| format!("   refused: {refused}"));
                match refused {
                    AppendRefused::Full if !self.was_full => fail("refused as full; the disk was not".into()),
                    AppendRefused::NotReady => fail("refused as not ready".into()),
                    _ => Ok(None),
                }
            }
        }
    }

    /// Truncates a log, as a follower does before it takes the records of a newer leader.
    fn truncate(&mut self, i: usize) -> CheckResult {
        let p = &self.partitions[i];
        let Some(slot) = p.slot.filter(|_| !p.is_start_behind) else { return Ok(()) };
        let state = &p.history.now;
        let is_unclean = self.config.is_bulk && !p.rules.compacted && self.rngs.act.chance(300);
        let least = if is_unclean { state.start } else { p.high_watermark.max(state.start) };
        if least > state.end {
            return Ok(());
        }
        let wanted = self.rngs.act.range(least..state.end + 1);
        let mut end = state.boundary(wanted);
        if end < least {
            // The high watermark or the log start lies within a batch.
            end = state.batches.iter().map(|b| b.end).find(|e| *e >= least).unwrap_or(state.end);
        }
        if let Some(first) = state.batches.front().filter(|b| b.base < end && end < b.end) {
            // The log starts within this batch.
            end = first.end;
        }
        let is_moved = end < p.history.flushed_end();
        self.tell(|| format!("** truncate {i} to {end}"));
        let now = self.now;
        let said = self.storage.as_mut().expect("alive").truncate(now, slot, Offset(end));
        let Some(marker) = self.accepted(said)? else { return Ok(()) };
        self.counts.truncations += 1;
        self.counts.truncations_of_moved += u64::from(is_moved);
        let p = &mut self.partitions[i];
        p.lose(0, end);
        p.history.push(marker, ModelChange::Truncated { end });
        p.high_watermark = p.high_watermark.min(end);
        p.epoch += 1;
        p.cursor = p.cursor.min(end);
        Ok(())
    }

    /// Moves the log start offset forward, as DeleteRecords does.
    fn advance(&mut self, i: usize) -> CheckResult {
        let p = &self.partitions[i];
        let state = &p.history.now;
        if p.slot.is_none() || p.is_start_behind || p.high_watermark <= state.start {
            return Ok(());
        }
        let start = if self.rngs.act.chance(200) {
            p.high_watermark
        } else {
            self.rngs.act.range(state.start + 1..p.high_watermark + 1)
        };
        self.advance_to(i, start).map(drop)
    }

    fn advance_to(&mut self, i: usize, start: u64) -> Result<bool, Violation> {
        let slot = self.partitions[i].slot.expect("it has a log");
        self.tell(|| format!("** start {i} at {start}"));
        let now = self.now;
        let storage = self.storage.as_mut().expect("alive");
        let before = storage.start(slot);
        let said = storage.advance_start(now, slot, Offset(start));
        // On a full disk, a first note deletes what is in segments. A crash or a refusal can leave only that note.
        if self.was_full {
            let p = &mut self.partitions[i];
            if said.is_ok() {
                p.history.may_stop_before(start);
            } else {
                p.partial_start = storage.start(slot).filter(|it| Some(*it) != before && it.0 < start);
            }
        }
        let Some(marker) = self.accepted(said)? else { return Ok(false) };
        self.counts.starts += 1;
        let p = &mut self.partitions[i];
        p.lose(start, u64::MAX);
        p.history.push(marker, ModelChange::Started { start });
        Ok(true)
    }

    /// Advances a log's start offset to the value that the test expects. Returns whether the log accepted the change.
    /// Needed after a rebuild from segments, which may restore deleted records.
    fn catch_up_start(&mut self, i: usize) -> Result<bool, Violation> {
        let start = self.partitions[i].history.now.start;
        let is_done = self.advance_to(i, start)?;
        self.partitions[i].is_start_behind = !is_done;
        Ok(is_done)
    }

    fn drop_log(&mut self, i: usize) -> CheckResult {
        let Some(slot) = self.partitions[i].slot else { return Ok(()) };
        self.tell(|| format!("** drop {i}"));
        let now = self.now;
        let said = self.storage.as_mut().expect("alive").drop_log(now, slot);
        if let Err(refused) = said {
            return Err(broken("append", format!("a drop is refused: {refused}")));
        }
        self.counts.drops += 1;
        let p = &mut self.partitions[i];
        p.lose(u64::MAX, 0);
        p.dropped.insert(p.history.now.drops, p.high_watermark);
        p.history.drop_after(self.last_marker);
        p.slot = None;
        p.high_watermark = 0;
        p.cursor = 0;
        p.is_start_behind = false;
        p.configured = None;
        let storage = self.storage.as_ref().expect("alive");
        if storage.slot(p.id).is_some() || storage.end(slot).is_some() {
            return Err(broken("append", format!("{} was dropped and is there", p.id)));
        }
        Ok(())
    }

    fn fault(&mut self) {
        self.counts.faults += 1;
        let r = &mut self.rngs.fault;
        let most = Duration::from_millis(*r.pick(&[1, 20, 500]));
        let until = self.now + r.between(Duration::ZERO, most);
        let what = r.below(8);
        match what {
            0..=2 => {
                self.disk.faults.full = true;
                self.disk.faults.copies_on_write = what == 0;
                self.was_full = true;
                self.full_until = Some(until);
            }
            3 | 4 => {
                self.disk.faults.slow = 20;
                self.slow_until = Some(until);
            }
            5 => {
                self.disk.faults.fail_next_write = true;
                self.may_be_fatal = true;
            }
            6 => {
                self.disk.faults.fail_next_sync = true;
                self.may_be_fatal = true;
            }
            _ => {
                self.disk.faults.fail_next_read = true;
                self.may_be_fatal = true;
                self.may_fail_reads = true;
            }
        }
        self.mark(&format!("fault {what} until {until:?}"));
    }
}
