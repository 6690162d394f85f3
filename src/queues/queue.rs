//! One share group in one partition. It ties the window, the reader, the schedule, the workers and the dead letters together.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::group_config::Reset;
use highwater_shards::batch;
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::{Answer, Locate, Op};
use highwater_shards::time::Instant;

use crate::cache::UnpackedBatch;
use crate::dead_letters::{DeadLetterNeed, DeadLetterWriter};
use crate::delays::header_ms;
use crate::ledger::LedgerWriter;
use crate::reader::{self, QueueReader};
use crate::run::{LedgerPosition, SortedRun};
use crate::schedule::DelaySchedule;
use crate::stall::{OwedRecords, StallDetector};
use crate::state::{QueueDelta, QueueState};
use crate::window::DeliveryWindow;
use crate::wire::{
    AckRange, AcquiredRange, ExpiredRecords, QueueReply, QueueStatus, STALLED, StallCause, TakeLimits,
};
use crate::workers::QueueWorkers;
use crate::{
    BACKOFF, Output, Paging, QueueContext, QueueLimits, QueueOpPurpose, QueueOpTarget, QueueSpec, QueueUsage,
};

/// The least time between two looks at all locks and watches.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The wall clock can jump, so a time that is read from it is checked this often.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Workers have so long to take records that were read, before those may have to make room for other queues.
const CACHE_TIME_MIN: Duration = Duration::from_millis(250);
/// The least time between two warnings, or two requests to enable paging.
const NOTICE_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Offsets that were passed over are written after this time, unless a write for another reason has taken them along.
const PASSED_WRITE_DELAY: Duration = Duration::from_millis(250);
/// For so long, the status names expired records as a problem.
const EXPIRY_SHOWN: Duration = Duration::from_secs(600);

type QueueOutputs<C> = VecDeque<Output<C>>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum QueueStage {
    /// It has no start yet, and is to look that up.
    NeedsStartOffset(Locate),
    Locating(Locate),
    /// Its start goes with the next write, and then with the one under way. It delivers nothing before that is stored.
    Unwritten,
    Writing,
    Open,
}

pub(crate) struct GroupQueue<C> {
    pub name: String,
    number: u32,
    pub spec: QueueSpec,
    stage: QueueStage,
    window: DeliveryWindow,
    reader: QueueReader,
    pub schedule: DelaySchedule,
    workers: QueueWorkers<C>,
    letters: DeadLetterWriter,
    stall: StallDetector,
    /// Those who wait for the status, and the offset of its read under way.
    status_waiters: Vec<C>,
    probe: Option<u64>,
    /// An offset that was the start, and its timestamp. It saves reading a batch for each status.
    oldest: Option<(u64, i64)>,
    sweep_at: Option<Instant>,
    /// Whether records were read since the cache was last fitted to the grant, and when it is fitted again.
    has_read: bool,
    fit_at: Instant,
    /// Whether the cache was emptied for other queues. It is filled again only when a worker asks.
    has_released_cache: bool,
    /// Whether a read waits for memory.
    pub is_starved: bool,
    /// When it may warn again, and ask again to enable paging.
    next_warning_at: Instant,
    paging_request_at: Instant,
    /// What has expired lately, and until when that is shown.
    recent_expiry: (ExpiredRecords, Instant),
    /// What the queue set has counted for it.
    pub counted: QueueUsage,
}

impl<C> GroupQueue<C> {
    pub fn new(
        cx: QueueContext,
        (name, number): (String, u32),
        spec: QueueSpec,
        stored: Option<QueueState>,
    ) -> Self {
        let stage = match (&stored, spec.origin.offset, spec.settings.reset) {
            (Some(_), ..) => QueueStage::Open,
            (None, Some(_), _) => QueueStage::Unwritten,
            (None, None, Reset::Earliest) => QueueStage::NeedsStartOffset(Locate::Earliest),
            (None, None, Reset::Latest) => QueueStage::NeedsStartOffset(Locate::Latest),
            (None, None, Reset::Before(ms)) => {
                QueueStage::NeedsStartOffset(Locate::Timestamp(cx.wall_ms.saturating_sub(ms).max(0)))
            }
        };
        let state = stored
            .unwrap_or_else(|| QueueState::new(spec.origin.revision.0, spec.origin.offset.unwrap_or(0)));
        Self {
            name,
            number,
            window: DeliveryWindow::new(cx, state, &spec.settings),
            spec,
            stage,
            reader: QueueReader::default(),
            workers: QueueWorkers::new(),
            letters: DeadLetterWriter::default(),
            stall: StallDetector::default(),
            status_waiters: Vec::new(),
            probe: None,
            oldest: None,
            sweep_at: None,
            schedule: DelaySchedule::default(),
            has_read: false,
            fit_at: Instant::ZERO,
            has_released_cache: false,
            is_starved: false,
            next_warning_at: Instant::ZERO,
            paging_request_at: Instant::ZERO,
            recent_expiry: Default::default(),
            counted: QueueUsage::default(),
        }
    }

    pub fn usage(&self, limits: &QueueLimits) -> QueueUsage {
        let Self { window, reader, schedule, letters, .. } = self;
        let mut retry_bytes = 0;
        let mut unless_retried = |bytes: usize, is_retry: bool| {
            retry_bytes += if is_retry { bytes } else { 0 };
            if is_retry { 0 } else { bytes }
        };
        let read_bytes = unless_retried(reader.read_bytes(limits), reader.is_retrying)
            + unless_retried(schedule.read_bytes(limits), schedule.problem.is_some());
        let page_bytes = unless_retried(schedule.merge_bytes(limits), schedule.problem.is_some())
            + unless_retried(letters.bytes(), letters.problem.is_some());
        QueueUsage {
            queues: 1,
            slot_bytes: window.bytes(),
            record_bytes: window.cache.bytes() + reader.ahead_bytes() + read_bytes,
            page_bytes: page_bytes + schedule.parking_bytes(),
            retry_bytes,
        }
    }

    pub fn runs(&self) -> impl Iterator<Item = &SortedRun> {
        self.window.state.runs().values()
    }

    pub fn is_open(&self) -> bool {
        self.stage == QueueStage::Open
    }

    pub fn wants_write(&self) -> bool {
        self.window.wants_write || self.stage == QueueStage::Unwritten || self.schedule.has_pages()
    }

    pub fn take_change(&mut self, is_whole: bool) -> Option<QueueDelta> {
        match self.stage {
            QueueStage::NeedsStartOffset(_) | QueueStage::Locating(_) => return None,
            QueueStage::Unwritten => self.stage = QueueStage::Writing,
            QueueStage::Writing | QueueStage::Open => {}
        }
        self.window.on_write();
        self.letters.on_write();
        Some(self.window.state.take_change(is_whole))
    }

    pub fn on_stored(&mut self, cx: QueueContext, first: LedgerPosition) {
        if self.stage == QueueStage::Writing {
            self.stage = QueueStage::Open;
        }
        self.window.on_stored(cx);
        self.letters.on_stored();
        self.schedule.on_stored(cx, &mut self.window, first);
    }

    /// Frees what it holds for a write, since that may take long now.
    pub fn on_ledger_failed(&mut self, cx: QueueContext) {
        self.schedule.drop_pages(cx, &mut self.window);
        self.letters.drop_copies();
    }

    /// Notes that a worker wants records.
    fn on_ask(&mut self, cx: QueueContext) {
        self.has_released_cache = false;
        self.stall.on_ask(cx.now, self.workers.are_waiting());
    }

    /// Notes that a worker wants records, and returns whether there is one for it.
    pub fn on_take(&mut self, cx: QueueContext) -> bool {
        self.on_ask(cx);
        self.window.follow_clock(cx, &self.spec.settings);
        while self.window.skip_uncached() {}
        self.can_deliver()
    }

    /// Ends all watches, and gives up the answers to all operations.
    pub fn let_go(&mut self, now: Instant, out: &mut QueueOutputs<C>) {
        let mut end = |caller| out.push_back(Output::Respond(caller, QueueReply::Again.encode()));
        self.workers.sweep(now, &self.window, true, &mut end);
        self.status_waiters.drain(..).for_each(end);
        if let QueueStage::Locating(at) = self.stage {
            self.stage = QueueStage::NeedsStartOffset(at);
        }
        self.probe = None;
        self.schedule.forget();
        self.reader.forget();
        self.letters.forget();
    }

    fn can_deliver(&self) -> bool {
        self.window.ready.first().is_some_and(|offset| self.window.cache.has(*offset))
    }

    pub fn on_log_start(&mut self, start: u64) {
        self.reader.on_log_start(&mut self.window, start);
    }

    fn sweep_by(&mut self, at: Instant) {
        self.sweep_at = Some(self.sweep_at.map_or(at, |set| set.min(at)));
    }

    /// The worker cannot use records below `from` in this response.
    pub fn take(&mut self, cx: QueueContext, worker: u64, want: TakeLimits, from: u64) -> Bytes {
        let Self { window, reader, spec: QueueSpec { settings, .. }, .. } = self;
        window.follow_clock(cx, settings);
        let supply = window.ready.len() + reader.log.end.saturating_sub(window.state.next) as usize;
        let count = self.workers.allow(cx.now, window, settings, worker, supply).min(want.records as usize);
        let (mut acquired, mut records, mut is_alone) = (Vec::<AcquiredRange>::new(), Vec::new(), false);
        let (mut batch, mut positions, mut taken, mut bytes) = (None::<Arc<UnpackedBatch>>, Vec::new(), 0, 0);
        let until = cx.now + settings.lock;
        while taken < count && !is_alone {
            let Some(&offset) = window.ready.first() else { break };
            let known = batch.as_ref().and_then(|batch| Some((batch, batch.position(offset)?)));
            let other = known.is_none().then(|| window.cache.find(offset)).flatten();
            let Some((found, at)) = known.or(other.as_ref().map(|(batch, at)| (batch, *at))) else {
                // An unreadable copy must not keep the record from being read again.
                window.cache.remove_copy(offset);
                if window.skip_uncached() {
                    continue;
                }
                break;
            };
            let slot = window.state.slots()[&offset];
            // It may have been read while the group ignored times.
            if settings.is_timed && (slot.attempts, slot.due_ms) == (0, 0) {
                let due_ms = header_ms(&found.record(at));
                if due_ms > cx.wall_ms {
                    window.postpone(cx, due_ms);
                    continue;
                }
            }
            let count = slot.attempts + 1;
            // A record that kills its worker must not take others with it.
            let is_last = count >= settings.deliveries_max && count > 2;
            bytes += found.encoded(at).len() + if known.is_none() { batch::HEADER_BYTES } else { 0 };
            if (taken > 0 || want.has_company) && (is_last || bytes > want.bytes as usize || offset < from) {
                is_alone = taken == 0;
                break;
            }
            if let Some((found, _)) = other {
                batch.replace(found).inspect(|full| full.put(&mut records, &std::mem::take(&mut positions)));
            }
            positions.push(at);
            match acquired.last_mut() {
                Some(run) if run.last + 1 == offset && run.count == count => run.last = offset,
                _ => acquired.push(AcquiredRange { first: offset, last: offset, count }),
            }
            window.lock(worker, until);
            (taken, is_alone) = (taken + 1, is_last);
        }
        if let Some(batch) = batch {
            batch.put(&mut records, &positions);
            self.workers.on_taken(cx.now, worker, taken as u32);
            self.stall.on_delivery();
        }
        self.sweep_by(until.min(cx.now + CLOCK_CHECK_INTERVAL));
        QueueReply::Taken { acquired, is_alone }.encode_after(records)
    }

    pub fn watch(
        &mut self,
        cx: QueueContext,
        worker: u64,
        wait_ms: u32,
        caller: C,
        out: &mut QueueOutputs<C>,
    ) {
        let until = cx.now + WATCH_TIMEOUT_MAX.min(Duration::from_millis(wait_ms.into()));
        self.on_ask(cx);
        let earlier = self.workers.watch(cx.now, worker, until, caller);
        out.extend(earlier.map(|caller| Output::Respond(caller, QueueReply::Done.encode())));
        self.sweep_by(until);
    }

    pub fn settle(&mut self, cx: QueueContext, worker: u64, acks: &[AckRange]) -> Result<(), QueueReply> {
        self.window.settle(cx, &self.spec, worker, acks)?;
        self.workers.on_settled(cx.now, worker);
        self.sweep_by(cx.now + self.spec.settings.lock.min(CLOCK_CHECK_INTERVAL));
        Ok(())
    }

    pub fn leave(&mut self, cx: QueueContext, worker: u64, out: &mut QueueOutputs<C>) {
        out.extend(
            self.workers.leave(worker).map(|caller| Output::Respond(caller, QueueReply::Again.encode())),
        );
        if self.window.held_by(worker) > 0 {
            self.window.expire(cx, &self.spec, Some(worker));
        }
    }

    pub fn describe(&mut self, caller: C) {
        self.status_waiters.push(caller);
    }

    pub fn revive(&mut self, cx: QueueContext, offsets: &[u64]) -> Result<u32, QueueReply> {
        let state = &self.window.state;
        let awaits_dead_letters =
            |offset| state.slots().get(offset).is_some_and(|slot| slot.dead_letter_cause.is_some());
        if state.slots().len() >= cx.grant.slots
            || state.slots().len() + offsets.len() > cx.limits.slots_max
            || offsets.iter().any(awaits_dead_letters)
        {
            return Err(QueueReply::Again);
        }
        let known = self.reader.log.start..state.next;
        let known = offsets.iter().filter(|offset| known.contains(offset));
        Ok(known.map(|offset| self.window.revive(*offset)).count() as u32)
    }

    pub fn on_producer(&mut self, cx: QueueContext, id: Result<u64, String>) {
        self.letters.on_producer(cx, &mut self.window, &self.spec, id);
    }

    pub fn on_answer(
        &mut self,
        cx: QueueContext,
        task: QueueOpPurpose,
        answer: Answer,
        ledger: &LedgerWriter,
        out: &mut QueueOutputs<C>,
    ) {
        let Self { window, reader, .. } = self;
        self.has_read |= matches!(
            (task, &answer),
            (QueueOpPurpose::Tail | QueueOpPurpose::Lookup | QueueOpPurpose::Recall, Answer::Read(_))
        );
        match (task, answer, self.stage) {
            (QueueOpPurpose::Recall | QueueOpPurpose::Merge, answer, _) => {
                self.schedule.on_read(cx, window, task, answer)
            }
            (QueueOpPurpose::Tail, answer, _) => reader.on_tail(cx, window, answer),
            (QueueOpPurpose::Lookup, answer, _) => reader.on_lookup(cx, window, &self.spec, answer),
            (QueueOpPurpose::Letters, Answer::Appended(sent), _) => {
                self.letters.on_sent(cx, (window, reader), sent.err())
            }
            (QueueOpPurpose::Locate, Answer::Located(Ok(Some(found))), QueueStage::Locating(_)) => {
                (window.state.next, self.stage) = (found.offset.0, QueueStage::Unwritten);
            }
            // All records are older.
            (QueueOpPurpose::Locate, Answer::Located(Ok(None)), _) => {
                self.stage = QueueStage::NeedsStartOffset(Locate::Latest)
            }
            (QueueOpPurpose::Locate, _, QueueStage::Locating(at)) => {
                (self.stage, reader.backoff_until) = (QueueStage::NeedsStartOffset(at), cx.now + BACKOFF);
            }
            (QueueOpPurpose::Probe, Answer::Read(read), _) => {
                let Some(before) = self.probe.take() else { return };
                let read = reader.note(cx, window, before, read);
                // If retention has passed the start, the new one is read.
                if read.is_some() || window.state.start() == before {
                    let first = read.and_then(|read| batch::parse_header(read.records.first()?).ok());
                    self.oldest = first.map(|header| (before, header.timestamp_ms(0))).or(self.oldest);
                    self.detect_stall(cx);
                    let status = QueueReply::Status(Box::new(self.status(cx, ledger))).encode();
                    out.extend(
                        self.status_waiters.drain(..).map(|caller| Output::Respond(caller, status.clone())),
                    );
                }
            }
            _ => {}
        }
    }

    fn oldest_ms(&self) -> Option<i64> {
        let start = self.window.state.start();
        let cached = self.window.cache.find(start);
        let exact = cached.map(|(batch, at)| batch.header.timestamp_ms(batch.record(at).timestamp_delta_ms));
        exact.or(self.oldest.filter(|(offset, _)| *offset == start).map(|(_, ms)| ms))
    }

    fn detect_stall(&mut self, cx: QueueContext) {
        let next = self.window.state.next;
        let unread = (next < self.reader.log.end + self.reader.unstable).then_some(OwedRecords::Unread(next));
        let owed = if self.window.has_due(cx) { Some(OwedRecords::Due) } else { unread };
        self.stall.update(cx.now, self.workers.are_waiting(), owed);
    }

    /// Returns the failure or the limit that keeps records from being delivered.
    fn obstacle(&self, cx: QueueContext, ledger: &LedgerWriter) -> Option<(StallCause, String)> {
        let state = &self.window.state;
        let of_pages = self.schedule.problem.clone().filter(|_| !state.runs().is_empty());
        if let Some(why) = ledger.trouble(cx.now).or(of_pages) {
            return Some((StallCause::Ledger, why));
        }
        if let Some(why) = &self.reader.problem {
            return Some((StallCause::Topic, why.clone()));
        }
        let slots = cx.grant.slots;
        (state.slots().len() >= slots && self.window.ready.is_empty()).then(|| {
            let why = format!(
                "it has memory for {slots} unfinished records, so it reads no more until some finish"
            );
            (StallCause::Memory, why)
        })
    }

    /// Returns what a queue that stalls without an obstacle waits for. For a moment, all of these are normal.
    fn wait(&self, cx: QueueContext) -> (StallCause, String) {
        let (window, held) = (&self.window, self.window.held());
        let (cause, why) = if held > 0 && self.can_deliver() {
            let why = format!(
                "its workers hold {held} records, and may have no more; see share.partition.max.record.locks"
            );
            return (StallCause::Locks, why);
        } else if !window.has_due(cx)
            && window.state.next >= self.reader.log.end
            && self.spec.settings.is_committed_only
        {
            let why = format!(
                "an open transaction holds back the records from offset {} on, until it ends or times out",
                self.reader.log.end
            );
            return (StallCause::Topic, why);
        } else if self.schedule.waits_for_ledger() {
            (StallCause::Ledger, "its ledger does not answer a read")
        } else if self.reader.is_retrying || self.reader.read_bytes(cx.limits) > 0 {
            (StallCause::Topic, "reads of its topic bring no records; the disk or the bucket may be slow")
        } else if self.is_starved || window.parkable() >= window.portion(cx) || window.ready.is_empty() {
            (StallCause::Memory, "other queues of its core hold the memory that it needs; see memory_bytes")
        } else {
            (
                StallCause::Unknown,
                "the reason is not known; move the partition to another leader, and report this",
            )
        };
        (cause, why.into())
    }

    fn expiry_words(&self, expired: ExpiredRecords) -> String {
        let note = "; that counts offsets which the group had not read, so it may include aborted records and markers";
        format!("{expired}{}", if expired.first < self.window.expired_unread_end { note } else { "" })
    }

    fn status(&self, cx: QueueContext, ledger: &LedgerWriter) -> QueueStatus {
        let (window, state) = (&self.window, &self.window.state);
        let tried =
            state.slots().iter().filter(|(_, slot)| slot.attempts > 0 && slot.dead_letter_cause.is_none());
        let deferred: u64 = state.deferred().values().map(|range| range.count).sum();
        let unslotted = deferred + state.parked(false) + state.parked(true);
        let unread = (self.reader.log.end + self.reader.unstable).saturating_sub(state.next);
        let lag = state.slots().len() as u64 + unslotted + unread;
        let ((delayed, dying), mut expired) =
            (window.delayed_and_dead_letter_counts(), self.shown_expiry(cx));
        expired.add(window.unreported);
        let of_letters = self.letters.problem.clone().filter(|_| !window.dying.is_empty());
        let (stall, problem) = match (self.stall.stalled_for(cx.now), self.obstacle(cx, ledger)) {
            (Some(time), obstacle) => {
                let (cause, why) = obstacle.unwrap_or_else(|| self.wait(cx));
                let seconds = time.as_secs();
                (Some(cause), Some(format!("{STALLED}, though workers have waited for {seconds} s: {why}")))
            }
            // Letters that wait may be what fills the memory.
            (None, Some((StallCause::Memory, why))) => (None, of_letters.or(Some(why))),
            (None, obstacle) => (None, obstacle.map(|(_, why)| why).or(of_letters)),
        };
        QueueStatus {
            start: state.start(),
            lag,
            in_flight: window.held() as u64,
            delayed,
            retried: tried.clone().count() as u64,
            dying,
            most_tried: tried
                .rev()
                .map(|(offset, slot)| (*offset, slot.attempts))
                .max_by_key(|(_, count)| *count),
            oldest_ms: self.oldest_ms().filter(|_| lag > 0),
            counts: window.counts,
            problem: problem.or_else(|| (expired.count > 0).then(|| self.expiry_words(expired))),
            expired: state.expired,
            stall,
        }
    }

    fn shown_expiry(&self, cx: QueueContext) -> ExpiredRecords {
        let (expired, until) = self.recent_expiry;
        if cx.now < until { expired } else { ExpiredRecords::default() }
    }

    fn run(&self, task: QueueOpPurpose, op: Op) -> Output<C> {
        Output::Run(task.ticket(self.number), QueueOpTarget::Records, op)
    }

    /// Begins what is due, and returns when more will be. `at` is the topic and the partition.
    pub fn drive(
        &mut self,
        cx: QueueContext,
        at: (&str, PartitionId),
        out: &mut QueueOutputs<C>,
    ) -> Option<Instant> {
        if cx.limits.has_checks {
            self.window.check_invariants();
        }
        let stored = &mut self.window.state.leader_epoch;
        *stored = self.spec.leader_epoch.max(*stored);
        self.window.has_newer_leader = *stored > self.spec.leader_epoch;
        let rests = |until: Instant| (until > cx.now).then_some(until);
        if let QueueStage::NeedsStartOffset(locate) = self.stage
            && cx.now >= self.reader.backoff_until
        {
            self.stage = QueueStage::Locating(locate);
            let op = reader::isolated(Op::Locate { current_epoch: None, at: locate }, &self.spec.settings);
            out.push_back(self.run(QueueOpPurpose::Locate, op));
        }
        if !self.is_open() {
            return rests(self.reader.backoff_until);
        }
        if self.sweep_at.is_some_and(|at| at <= cx.now) {
            let locks = self.window.expire(cx, &self.spec, None);
            let end = |caller| out.push_back(Output::Respond(caller, QueueReply::Done.encode()));
            let workers = self.workers.sweep(cx.now, &self.window, false, end);
            self.sweep_at =
                locks.into_iter().chain(workers).min().map(|at| at.max(cx.now + SWEEP_INTERVAL_MIN));
        }
        let is_wanted = !self.workers.is_empty() && (!self.has_released_cache || self.workers.are_waiting());
        self.is_starved = false;
        self.recover_lost_run(out);
        self.window.follow_clock(cx, &self.spec.settings);
        self.window.wake(cx);
        let missing = self.write_dead_letters(cx, at, out);
        let unpacked = if is_wanted { self.reader.admit(cx, &mut self.window, &self.spec) } else { 0 };
        self.has_read |= unpacked > 0;
        if self.workers.is_empty() {
            self.reader.pass_over(cx, &mut self.window);
        }
        self.window.wants_write |=
            self.window.passed_at.take_if(|at| *at + PASSED_WRITE_DELAY <= cx.now).is_some();
        let parking_at = self.park(cx, out);
        let fit_at = self.fit(cx);
        let is_wanted = is_wanted && (!self.has_released_cache || self.workers.are_waiting());
        let recall_ms = self.read_pages(cx, is_wanted, out);
        self.read_records(cx, (missing, is_wanted), out);
        // What was just admitted may be due first.
        let next_due_ms = self.window.wake(cx);
        let due_ms =
            [next_due_ms, recall_ms, self.window.next_deferred().map(|(ms, _)| ms)].into_iter().flatten();
        let wait = |due_ms: i64| CLOCK_CHECK_INTERVAL.min(Duration::from_millis(due_ms.abs_diff(cx.wall_ms)));
        let due = due_ms
            .filter(|due_ms| is_wanted && *due_ms > cx.wall_ms)
            .min()
            .map(|due_ms| cx.now + wait(due_ms));
        let mut woken = None;
        while self.can_deliver() && woken.is_none() {
            match self.workers.wake(cx.now, &self.window, &self.spec.settings) {
                Ok(caller) => out.push_back(Output::Respond(caller, QueueReply::Done.encode())),
                Err(again) => woken = Some(again),
            }
        }
        let backoffs =
            [self.reader.backoff_until, self.letters.backoff_until, self.schedule.backoff_until].map(rests);
        let has_more = is_wanted && self.reader.can_admit(cx, &self.window, &self.spec);
        let retry_at = std::mem::take(&mut self.schedule.lacks_memory).then(|| cx.now + BACKOFF);
        // Nothing tells a queue that its grant has grown.
        let is_full = is_wanted && self.window.state.slots().len() >= cx.grant.slots;
        let retry_at = retry_at.or(is_full.then(|| cx.now + CACHE_TIME_MIN));
        let warn_at = self.warn_of_expiry(cx, out);
        self.detect_stall(cx);
        [
            self.sweep_at,
            due,
            woken.flatten(),
            has_more.then_some(cx.now),
            parking_at,
            fit_at,
            retry_at,
            warn_at,
            self.window.passed_at.map(|at| at + PASSED_WRITE_DELAY),
        ]
        .into_iter()
        .chain(backoffs)
        .flatten()
        .min()
    }

    /// The topic still has the records of a lost page, so they are found again, at the price of repeating others.
    fn recover_lost_run(&mut self, out: &mut QueueOutputs<C>) {
        let state = &mut self.window.state;
        let Some((&id, run)) = self.schedule.lost.take().and_then(|id| state.runs().get_key_value(&id))
        else {
            return;
        };
        let from = run.offsets.start.max(state.log_start).min(state.next);
        state.put_run(id, None);
        self.reader.rewind(&mut self.window, from);
        let words =
            format!("the ledger has lost waiting records, so all from offset {from} on are delivered again");
        out.push_back(Output::Warn(self.name.clone(), words));
    }

    fn warn_of_expiry(&mut self, cx: QueueContext, out: &mut QueueOutputs<C>) -> Option<Instant> {
        if self.window.unreported.count == 0 {
            return None;
        }
        if cx.now < self.next_warning_at {
            return Some(self.next_warning_at);
        }
        let (new, mut shown) = (std::mem::take(&mut self.window.unreported), self.shown_expiry(cx));
        shown.add(new);
        (self.recent_expiry, self.next_warning_at) =
            ((shown, cx.now + EXPIRY_SHOWN), cx.now + NOTICE_INTERVAL_MIN);
        out.push_back(Output::Warn(self.name.clone(), self.expiry_words(new)));
        None
    }

    /// Returns the record that the letters need from the log.
    fn write_dead_letters(
        &mut self,
        cx: QueueContext,
        (topic, partition): (&str, PartitionId),
        out: &mut QueueOutputs<C>,
    ) -> Option<u64> {
        let Self { window, reader, spec, .. } = self;
        let ticket = QueueOpPurpose::Letters.ticket(self.number);
        match self.letters.poll(cx, (window, reader), spec, (&self.name, topic, partition))? {
            DeadLetterNeed::Producer => out.push_back(Output::NewProducer(ticket)),
            DeadLetterNeed::Send(to, op) => {
                out.push_back(Output::Run(ticket, QueueOpTarget::Letters(to), op))
            }
            DeadLetterNeed::Record(offset) => return Some(offset),
        }
        None
    }

    /// Returns when to ask again for paging.
    fn park(&mut self, cx: QueueContext, out: &mut QueueOutputs<C>) -> Option<Instant> {
        DelaySchedule::wants_to_park(cx, &self.window, self.letters.problem.is_some()).then_some(())?;
        match self.spec.paging {
            Paging::Enabled => self.schedule.park(cx, &mut self.window, &self.spec),
            Paging::Supported if cx.now >= self.paging_request_at => {
                self.paging_request_at = cx.now + NOTICE_INTERVAL_MIN;
                out.push_back(Output::EnablePaging);
            }
            Paging::Supported | Paging::Unsupported => {}
        }
        (self.spec.paging == Paging::Supported).then_some(self.paging_request_at)
    }

    /// Keeps the cache within the grant, which shrinks when other queues grow. Returns when to look again.
    fn fit(&mut self, cx: QueueContext) -> Option<Instant> {
        let has_read = std::mem::take(&mut self.has_read);
        if self.window.cache.bytes() + self.reader.ahead_bytes() == 0 {
            return None;
        }
        if has_read || cx.now >= self.fit_at {
            self.reader.fit(cx, &mut self.window, &self.spec.settings, None);
            self.fit_at = cx.now + CACHE_TIME_MIN;
            let is_in_the_way = cx.grant.is_tight && self.window.cache.bytes() > cx.grant.record_bytes;
            self.has_released_cache = !has_read && (is_in_the_way || self.workers.is_empty());
            if self.has_released_cache {
                self.reader.clear(&mut self.window);
            }
        }
        Some(self.fit_at)
    }

    /// Whether a read may begin now. If not, the queue waits for its turn, or for the retries of other queues.
    fn may_read(&mut self, cx: QueueContext, is_retry: bool) -> bool {
        if is_retry && !cx.grant.may_retry {
            self.schedule.lacks_memory = true;
            return false;
        }
        self.is_starved = !cx.grant.may_read;
        cx.grant.may_read
    }

    /// Returns when the next page is to be read.
    fn read_pages(&mut self, cx: QueueContext, is_wanted: bool, out: &mut QueueOutputs<C>) -> Option<i64> {
        let merge = self.schedule.poll_merge(cx, &mut self.window);
        out.extend(
            merge.map(|op| Output::Run(QueueOpPurpose::Merge.ticket(self.number), QueueOpTarget::Ledger, op)),
        );
        let (due_ms, run) = self.schedule.next_recall(cx, &self.window, is_wanted)?;
        if due_ms <= cx.wall_ms
            && cx.now >= self.schedule.backoff_until
            && self.may_read(cx, self.schedule.problem.is_some())
        {
            let op = self.schedule.begin_recall(&self.window, run);
            out.push_back(Output::Run(QueueOpPurpose::Recall.ticket(self.number), QueueOpTarget::Ledger, op));
        }
        Some(due_ms)
    }

    fn read_records(
        &mut self,
        cx: QueueContext,
        (missing, is_wanted): (Option<u64>, bool),
        out: &mut QueueOutputs<C>,
    ) {
        while is_wanted && self.window.skip_uncached() {}
        let uncached = is_wanted.then(|| self.window.next_unread(cx.grant.record_bytes / 8)).flatten();
        let lookup = self.reader.next_lookup(cx, &self.window, &self.spec, (missing.or(uncached), is_wanted));
        if let Some(lookup) = lookup.filter(|_| self.may_read(cx, self.reader.is_retrying)) {
            let op = self.reader.begin_lookup(cx, &self.window, &self.spec.settings, lookup);
            out.push_back(self.run(QueueOpPurpose::Lookup, op));
        }
        let wants_tail = match self.workers.is_empty() {
            true => self.reader.wants_to_pass(cx, &self.window),
            false => is_wanted && self.reader.wants_tail(cx, &self.window, &self.spec),
        };
        if wants_tail && self.may_read(cx, self.reader.is_retrying) {
            let op = self.reader.begin_tail(cx, &self.window, &self.spec.settings);
            out.push_back(self.run(QueueOpPurpose::Tail, op));
        }
        if !self.status_waiters.is_empty() && self.probe.is_none() {
            let mut op = reader::read(*self.probe.insert(self.window.state.start()), 1, false);
            if let Op::Read { first_batch_whole, .. } = &mut op {
                *first_batch_whole = self.oldest_ms().is_none();
            }
            out.push_back(self.run(QueueOpPurpose::Probe, reader::isolated(op, &self.spec.settings)));
        }
    }
}
