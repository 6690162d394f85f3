//! The batches of one partition, from their first record to their acknowledgement. This module does no I/O.
//!
//! An idempotent producer has up to five batches in flight, which the log remembers, so a repeated one is stored once.
//! After a failure it waits for all answers, and repeats them in order. If the log then expects another sequence number,
//! the producer raises its epoch, which fences what is still on its way, and numbers its batches anew.

mod growth;
mod open_batch;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{self, Attributes, BatchProducer, BatchWriter, Compression};
use highwater_shards::ids::{LeaderEpoch, ProducerEpoch, Sequence};
use highwater_shards::mail::{Appended, PartitionError};
use highwater_shards::time::Instant;

use self::growth::{GROWTH_MAX, Growth};
use self::open_batch::{Batch, Body, Change, Filling, OpenBatch};
pub(super) use self::open_batch::{Rework, Reworked};
use super::delivery::{BatchTicket, Delivery, RecordTicket, Waiters, Woken};
use super::spares::Spares;
use crate::coalescing::{COMMIT_LATENCY_MIN, CoalescingWindow};
use crate::handle::{Error, ErrorKind, Outcome, Reason};
use crate::handle_env::ProducerIdAndEpoch;
use crate::pool::NO_DESCRIPTORS;
use crate::record::Record;

/// The log remembers so many batches of a producer.
const IN_FLIGHT_MAX: usize = 5;
/// Backoff before a retry.
const RETRY: Duration = Duration::from_millis(20);
/// A leader may forget a producer that is idle for longer.
const KNOWN_FOR: Duration = Duration::from_secs(1);
/// The size up to which a batch is filled, unless the topic's limit is lower.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Records without a key avoid a partition that has acknowledged nothing for so long.
const STALLED_AFTER: Duration = Duration::from_millis(100);
const EPOCH_MAX: u16 = i16::MAX as u16;

#[derive(Clone, Copy, Debug)]
pub(super) struct SendOptions {
    /// How long after its call a record fails, beyond the linger.
    pub timeout: Duration,
    pub linger: Duration,
    pub codec: Compression,
    pub is_idempotent: bool,
    /// Whether a batch may be held for coalescing or growth.
    pub may_hold: bool,
}

impl Default for SendOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(120),
            linger: Duration::ZERO,
            codec: Compression::None,
            is_idempotent: true,
            may_hold: true,
        }
    }
}

/// A record as the program hands it over.
pub(super) struct PublishCall<'a> {
    pub record: &'a Record<'a>,
    /// How much of the producer's buffer it takes.
    pub bytes: usize,
    pub at: Instant,
    /// When its timeout begins, if it has waited for room. Otherwise that is `at`, or the end of the pause that lasts then.
    pub waits_since: Option<Instant>,
    /// Its timestamp, unless it has one.
    pub wall_ms: i64,
}

impl<'a> PublishCall<'a> {
    #[inline]
    pub fn new(record: &'a Record<'a>, at: Instant, wall_ms: i64) -> Self {
        Self { record, bytes: record.bytes(), at, waits_since: None, wall_ms }
    }
}

/// The memory into which a program writes a claimed record.
pub(super) enum Draft {
    /// The unused rest of the newest batch.
    Rest(BatchWriter),
    /// A batch with only this record.
    Whole(BatchWriter),
}

impl Draft {
    pub fn writer(&mut self) -> &mut BatchWriter {
        let (Self::Rest(writer) | Self::Whole(writer)) = self;
        writer
    }
}

#[derive(Debug)]
struct SealedBatch {
    batch: Batch,
    bytes: Bytes,
    sealed_at: Instant,
    stage: Stage,
    /// Whether an attempt has ended without a clear answer, so that the records may be in the log.
    is_doubtful: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Unsent,
    /// The attempt's number, and the leader epoch that it went to.
    InFlight(u32, LeaderEpoch),
    Refused(PartitionError),
    /// It waits only for the batches before it, and keeps its place among the five.
    Acknowledged,
}

#[derive(Debug)]
pub(super) struct PartitionSendQueue {
    topic: Arc<str>,
    index: u32,
    options: SendOptions,
    linger_ns: u64,
    timeout_ns: u64,
    /// The topic's limit as the metadata has it, and the size up to which records are added to a batch.
    limit: usize,
    batch_bytes_max: usize,
    open: VecDeque<OpenBatch>,
    /// The batches that have sequence numbers, in their order. They are older than the open ones.
    sealed: VecDeque<SealedBatch>,
    /// `None` while an idempotent producer waits for an id.
    identity: Option<ProducerIdAndEpoch>,
    sequence: u32,
    attempts: u32,
    /// The leader that has acknowledged the last batch, and when. One that does not know a producer lets it begin at
    /// any sequence number, so a second batch could overtake the first.
    known_by: Option<(LeaderEpoch, Instant)>,
    /// How the batches have failed that had the sequence numbers before those of `sealed`.
    gap: Option<Outcome>,
    retries_at: Instant,
    last_error: Option<PartitionError>,
    /// The time for which the leader has asked to pause. It counts against no timeout.
    throttled: Duration,
    pub throttled_until: Instant,
    pub is_offline: bool,
    /// When a batch was last acknowledged, or sent while none was under way.
    moved_at: Instant,
    /// Whether the last commit was so quick that a second batch in flight would gain no time.
    commits_quickly: bool,
    /// Until when the newest batch waits for more records.
    lingers_until: Option<Instant>,
    coalescing: CoalescingWindow,
    growth: Growth,
    /// The size of the batch that has taken the last record.
    newest_bytes: usize,
    /// What the producer has to pass to its helper after [`Self::poll_send`].
    pub rework: Option<Rework>,
    /// Whether a lack of descriptors explains a leader that cannot be reached.
    pub lacks_descriptors: bool,
    waiters: Arc<Waiters>,
    /// How much of the producer's buffer this partition takes.
    buffered_bytes: usize,
    pub ended: EndedRecords,
}

/// What the producer has to take over from a queue after each call.
#[derive(Debug, Default)]
pub(super) struct EndedRecords {
    pub freed_bytes: usize,
    /// The number of those that have failed, and the first one's error.
    pub failed: u64,
    pub error: Option<Error>,
    pub woken: Woken,
    /// The tickets and the bytes of acknowledged batches.
    pub spent: Vec<(Arc<BatchTicket>, Bytes)>,
}

impl PartitionSendQueue {
    pub fn new(topic: &Arc<str>, index: u32, options: SendOptions, waiters: &Arc<Waiters>) -> Self {
        Self {
            topic: Arc::clone(topic),
            index,
            options,
            linger_ns: options.linger.as_nanos() as u64,
            timeout_ns: options.timeout.as_nanos() as u64,
            limit: 0,
            batch_bytes_max: 0,
            open: VecDeque::new(),
            sealed: VecDeque::new(),
            identity: None,
            sequence: 0,
            attempts: 0,
            known_by: None,
            gap: None,
            retries_at: Instant::ZERO,
            last_error: None,
            throttled: Duration::ZERO,
            throttled_until: Instant::ZERO,
            is_offline: false,
            moved_at: Instant::ZERO,
            commits_quickly: false,
            lingers_until: None,
            coalescing: CoalescingWindow::default(),
            growth: Growth::default(),
            newest_bytes: 0,
            rework: None,
            lacks_descriptors: false,
            waiters: Arc::clone(waiters),
            buffered_bytes: 0,
            ended: EndedRecords::default(),
        }
    }

    /// Takes over the topic's `max.message.bytes`.
    pub fn set_limit(&mut self, limit: usize) {
        if std::mem::replace(&mut self.limit, limit) != limit {
            self.batch_bytes_max = limit.min(BATCH_BYTES_MAX);
        }
    }

    /// Whether batches wait for a producer id. Each partition counts its own epochs, and needs a new id after the last.
    pub fn needs_identity(&self) -> bool {
        self.options.is_idempotent && self.identity.is_none()
    }

    pub fn on_identity(&mut self, identity: ProducerIdAndEpoch) {
        self.identity.get_or_insert(identity);
    }

    /// Adds a record. Returns its ticket, and whether it has begun a batch.
    #[inline]
    pub fn push(&mut self, call: &PublishCall<'_>, spares: &mut Spares) -> (RecordTicket, bool) {
        let is_new = if let Some(filling) = self.filling(call) {
            filling.make_room(call.bytes, spares);
            call.record.write(&mut filling.writer, call.wall_ms);
            false
        } else {
            let mut writer = self.new_writer(call, spares);
            call.record.write(&mut writer, call.wall_ms);
            self.begin_batch(call.at, writer, spares);
            true
        };
        (self.count_record(call), is_new)
    }

    /// Returns memory for a record that [`Self::adopt`] may add later. The batches stay as they are, and may leave.
    pub fn lend(&mut self, call: &PublishCall<'_>, spares: &mut Spares) -> Draft {
        match self.filling(call) {
            Some(filling) if filling.is_contended => {
                Draft::Whole(BatchWriter::in_buffer(spares.buffer(batch::HEADER_BYTES + call.bytes)))
            }
            Some(filling) => {
                filling.make_room(call.bytes, spares);
                Draft::Rest(filling.writer.split_rest())
            }
            None => Draft::Whole(self.new_writer(call, spares)),
        }
    }

    /// Like [`Self::push`], without a copy. Returns the draft if the batches have changed so that it no longer fits.
    pub fn adopt(
        &mut self,
        call: &PublishCall<'_>,
        draft: Draft,
        spares: &mut Spares,
    ) -> Result<(RecordTicket, bool), Draft> {
        let is_new = matches!(draft, Draft::Whole(_));
        match (self.filling(call), draft) {
            (Some(filling), Draft::Rest(rest)) if filling.writer.is_continued_by(&rest) => {
                filling.writer.join(rest)
            }
            (None, Draft::Whole(writer)) => self.begin_batch(call.at, writer, spares),
            (_, draft) => return Err(draft),
        }
        Ok((self.count_record(call), is_new))
    }

    /// Returns the newest batch, if it takes the record.
    #[inline]
    fn filling(&mut self, call: &PublishCall<'_>) -> Option<&mut Filling> {
        let Body::Filling(last) = &mut self.open.back_mut()?.body else { return None };
        (last.writer.bytes() + call.bytes <= self.batch_bytes_max && call.at <= last.takes_until)
            .then_some(last)
    }

    #[inline]
    fn count_record(&mut self, call: &PublishCall<'_>) -> RecordTicket {
        let batch = &mut self.open.back_mut().expect("the record is in it").batch;
        let ticket = batch.ticket.at(batch.records);
        batch.buffered_bytes += call.bytes;
        batch.records += 1;
        self.buffered_bytes += call.bytes;
        self.newest_bytes = batch.buffered_bytes;
        let begins = call.waits_since.unwrap_or(call.at.max(self.throttled_until));
        // The records of a batch share the linger of the first.
        let patience_ns = self.timeout_ns + if batch.records == 1 { self.linger_ns } else { 0 };
        let deadline_ns = (begins.as_nanos() + patience_ns).saturating_sub(self.throttled.as_nanos() as u64);
        batch.deadline = batch.deadline.max(Instant::from_nanos(deadline_ns));
        self.growth.on_record(call.at);
        ticket
    }

    #[inline(never)]
    fn new_writer(&self, call: &PublishCall<'_>, spares: &mut Spares) -> BatchWriter {
        // A batch tends to be about as large as the one before it, and growing it would copy its records again.
        let expected = self.newest_bytes.min(self.batch_bytes_max);
        BatchWriter::in_buffer(spares.buffer(expected.max(batch::HEADER_BYTES + call.bytes)))
    }

    #[inline(never)]
    fn begin_batch(&mut self, now: Instant, writer: BatchWriter, spares: &mut Spares) {
        let SendOptions { timeout, linger, .. } = self.options;
        self.ended.spent.reserve(1);
        self.sealed.reserve(1);
        self.open.push_back(OpenBatch {
            batch: Batch::new(spares.ticket(self.index, &self.waiters), Instant::ZERO),
            body: Body::Filling(Filling::new(writer, now + linger + timeout / 32)),
        });
        self.lingers_until = (!linger.is_zero()).then(|| now + linger);
        if linger < GROWTH_MAX {
            self.growth.on_batch(now);
        }
    }

    /// Whether the newest batch has just grown for long enough. Its caller sees that before any timer does.
    #[inline]
    pub fn has_grown(&mut self, now: Instant) -> bool {
        self.growth.until.take_if(|until| *until <= now).is_some()
    }

    /// Lets the newest batch go without waiting for more records. Returns whether it may have waited.
    pub fn end_linger(&mut self) -> bool {
        self.end_hold() | self.lingers_until.take().is_some()
    }

    /// Ends the coalescing and the growth, but not the linger.
    pub fn end_hold(&mut self) -> bool {
        self.coalescing.end() | self.growth.end()
    }

    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.sealed.is_empty()
    }

    /// Whether the next answer may let a batch go.
    pub fn has_unsent(&self) -> bool {
        !self.open.is_empty() || self.sealed.iter().any(|of| !matches!(of.stage, Stage::InFlight(..)))
    }

    #[inline]
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.is_offline || (!self.sealed.is_empty() && self.moved_at + STALLED_AFTER <= now)
    }

    /// Returns whether the next batch waits for further records. If so, the hold ends when somebody begins to wait
    /// for any batch, since the caller has then refilled its window. Else a window would split into five small batches.
    pub fn holds(&self, now: Instant) -> bool {
        if self.coalesces_until(now).is_none() {
            return false;
        }
        self.waiters.is_holding.store(true, Ordering::SeqCst);
        let unanswered = self.sealed.iter().filter(|of| of.stage != Stage::Acknowledged);
        let mut batches = unanswered.map(|of| &of.batch).chain(self.open.iter().map(|of| &of.batch));
        batches.all(|of| !of.ticket.interest.is_awaited())
    }

    fn coalesces_until(&self, now: Instant) -> Option<Instant> {
        let repeats = |of: &SealedBatch| matches!(of.stage, Stage::Unsent | Stage::Refused(_));
        let until = self.coalescing.holds_until(now).max(self.growth.until.filter(|until| now < *until));
        until.filter(|_| self.options.may_hold && self.is_next_filling() && !self.sealed.iter().any(repeats))
    }

    /// Whether the batch that leaves next still takes records.
    fn is_next_filling(&self) -> bool {
        self.open.len() == 1 && matches!(self.open[0].body, Body::Filling(_))
    }

    /// Returns the next batch for the leader of `epoch`, with the number of this attempt. Call it until it has none.
    pub fn poll_send(&mut self, now: Instant, epoch: LeaderEpoch) -> Option<(u32, Bytes)> {
        if now < self.retries_at || self.sealed.iter().any(|of| matches!(of.stage, Stage::Refused(_))) {
            return None;
        }
        let is_known = self.known_by.is_some_and(|(by, at)| by == epoch && now < at + KNOWN_FOR);
        let may_pipeline = is_known && self.options.is_idempotent;
        if !may_pipeline && self.has_in_flight() {
            return None;
        }
        let unsent = self.sealed.iter().position(|of| of.stage == Stage::Unsent);
        let place = unsent.or_else(|| self.seal(now))?;
        self.attempts = self.attempts.wrapping_add(1);
        self.sealed[place].stage = Stage::InFlight(self.attempts, epoch);
        Some((self.attempts, self.sealed[place].bytes.clone()))
    }

    fn has_in_flight(&self) -> bool {
        self.sealed.iter().any(|of| matches!(of.stage, Stage::InFlight(..)))
    }

    /// Gives the oldest open batch its sequence numbers, if it may go. Returns its place.
    fn seal(&mut self, now: Instant) -> Option<usize> {
        self.lingers_until.take_if(|until| *until <= now);
        // Else a fast caller's records would leave one by one, and each would cost as much as a batch.
        let awaits_answer = self.commits_quickly && !self.sealed.is_empty();
        let is_ready = !(self.is_next_filling() && (self.lingers_until.is_some() || awaits_answer));
        // If the leader refuses a batch after a doubtful attempt, those behind it could not be numbered anew. After
        // any other refusal, they would be written again.
        if self.sealed.iter().any(|of| of.bytes.len() > self.limit || of.batch.is_suspect) {
            return None;
        }
        if !is_ready || self.sealed.len() >= IN_FLIGHT_MAX || self.gap.is_some() || self.needs_identity() {
            return None;
        }
        let (writer, attributes) = self.take_next_body()?;
        let batch = self.open.pop_front()?.batch;
        let (records, base_sequence) = (writer.records(), Sequence(self.sequence));
        assert_eq!(records, batch.records, "each accepted record is in its batch");
        self.sequence = self.sequence.wrapping_add(records) & i32::MAX as u32;
        self.coalescing.on_sent(now);
        if self.sealed.is_empty() {
            self.moved_at = now;
        }
        let producer = self.identity.map(|(id, epoch)| BatchProducer { id, epoch, base_sequence });
        let bytes = writer.finish(attributes, producer);
        let stage = Stage::Unsent;
        self.sealed.push_back(SealedBatch { batch, bytes, sealed_at: now, stage, is_doubtful: false });
        Some(self.sealed.len() - 1)
    }

    /// Returns the records of the oldest open batch, unless the helper has to work on them first.
    fn take_next_body(&mut self) -> Option<(BatchWriter, Attributes)> {
        let (next, codec) = (self.open.front_mut()?, self.options.codec);
        match std::mem::replace(&mut next.body, Body::WithHelper) {
            Body::Filling(Filling { writer, .. }) | Body::Closed(writer) if codec == Compression::None => {
                Some((writer, Attributes::default()))
            }
            Body::Compressed(writer, attributes) => Some((writer, attributes)),
            Body::WithHelper => None,
            body => {
                let open = OpenBatch { batch: next.batch.clone(), body };
                let earlier =
                    self.rework.replace(Rework { open, codec, batch_bytes_max: self.batch_bytes_max });
                assert!(earlier.is_none(), "the producer passes each batch on");
                None
            }
        }
    }

    pub fn on_answer(&mut self, now: Instant, attempt: u32, answer: Result<Appended, PartitionError>) {
        let is_alone = self.sealed.len() == 1 && self.open.is_empty();
        let found = self.sealed.iter_mut().find_map(|of| match of.stage {
            Stage::InFlight(number, epoch) if number == attempt => Some((of, epoch)),
            _ => None,
        });
        // The batch may have timed out.
        let Some((sealed, epoch)) = found else { return };
        match answer {
            Ok(appended) => {
                (sealed.stage, self.moved_at) = (Stage::Acknowledged, now);
                self.commits_quickly = now < sealed.sealed_at + COMMIT_LATENCY_MIN;
                (self.known_by, self.gap, self.last_error) = (Some((epoch, now)), None, None);
                if sealed.batch.ticket.interest.is_awaited() {
                    self.growth.end();
                }
                self.coalescing.on_answered(
                    now,
                    &sealed.batch.ticket.interest,
                    is_alone && sealed.batch.records == 1,
                );
                self.buffered_bytes -= sealed.batch.buffered_bytes;
                self.ended.freed_bytes += sealed.batch.buffered_bytes;
                sealed.batch.ticket.end(Ok(appended.base_offset.0), &mut self.ended.woken);
                self.on_pause(now, now + appended.throttle);
            }
            Err(error) => {
                sealed.stage = Stage::Refused(error);
                sealed.is_doubtful |= Error::from(error).outcome() == Outcome::Unknown;
            }
        }
        self.settle(now);
    }

    /// Notes that a quota holds the producer back from `now` to `until`.
    pub fn on_pause(&mut self, now: Instant, until: Instant) {
        self.throttled += until.since(self.throttled_until.max(now));
        self.throttled_until = self.throttled_until.max(until);
    }

    /// Decides about refused batches, once all attempts are answered.
    fn settle(&mut self, now: Instant) {
        while self.sealed.front().is_some_and(|first| first.stage == Stage::Acknowledged) {
            let first = self.sealed.pop_front().expect("there is one");
            self.ended.spent.push((first.batch.ticket, first.bytes));
        }
        // Each record takes some of the buffer from its call to its outcome.
        assert_eq!(self.is_idle(), self.buffered_bytes == 0, "each accepted record gets one outcome");
        if self.has_in_flight() {
            return;
        }
        if let Some(&SealedBatch { stage: Stage::Refused(error), .. }) = self.sealed.front() {
            self.known_by = None;
            self.on_refusal(now, error);
            for later in self.sealed.iter_mut().filter(|of| matches!(of.stage, Stage::Refused(_))) {
                later.stage = Stage::Unsent;
            }
            return self.settle(now);
        }
        if self.sealed.is_empty() && self.gap.is_some() {
            self.raise_epoch();
        }
    }

    fn on_refusal(&mut self, now: Instant, error: PartitionError) {
        use PartitionError as E;
        let first = &self.sealed[0];
        // A record that is numbered anew would land behind a later one, or twice if its first copy is only late.
        let is_overtaken = self.sealed.iter().any(|later| later.stage == Stage::Acknowledged);
        let is_bound = is_overtaken
            || (self.gap == Some(Outcome::Unknown) && self.sealed.iter().any(|of| of.is_doubtful));
        match error {
            E::NotOwned
            | E::NotLeader
            | E::NotEnoughReplicas
            | E::NotEnoughReplicasAfterAppend
            | E::TimedOut
            | E::StorageFull
            | E::FoundedByMistake
            | E::Overloaded => (self.retries_at, self.last_error) = (now + RETRY, Some(error)),
            E::OutOfOrderSequence if !is_bound && self.identity.is_some() => {
                self.retries_at = if self.sequence_of_first() == Some(0) { now + RETRY } else { now };
                self.reopen(None);
            }
            E::OutOfOrderSequence => {
                let why = format!(
                    "{}/{}: an earlier batch has failed, so this one cannot be repeated",
                    self.topic, self.index
                );
                self.fail_first(Error::new(ErrorKind::NotAvailable, why));
            }
            E::BatchTooLarge if first.batch.records > 1 && !first.is_doubtful && !is_bound => {
                let bytes = first.batch.buffered_bytes.min(self.batch_bytes_max);
                self.batch_bytes_max = bytes / 2;
                self.reopen(None);
            }
            // The leader refuses a whole batch for one record. Halving finds that, and the others get through.
            E::KeyMissing | E::InvalidTimestamp | E::TimestampTooOld
                if first.batch.records > 1 && !first.is_doubtful && !is_bound =>
            {
                self.reopen(Some(error));
            }
            // The refusal's own reason would tell the program to give up good records.
            E::BatchTooLarge | E::KeyMissing | E::InvalidTimestamp | E::TimestampTooOld
                if first.batch.records > 1 =>
            {
                let why =
                    format!("the batch cannot be repeated in parts after an unanswered attempt, and {error}");
                self.fail_first(Error::new(ErrorKind::NotAvailable, why).about(&self.topic, self.index));
            }
            E::BatchTooLarge => self.fail_first(too_large(&self.topic, first.bytes.len())),
            E::Denied => self.fail_first(Error::denied(&self.topic)),
            _ => self.fail_first(Error::from(error).about(&self.topic, self.index)),
        }
    }

    fn sequence_of_first(&self) -> Option<u32> {
        Some(batch::parse_header(&self.sealed.front()?.bytes).ok()?.producer?.base_sequence.0)
    }

    fn fail_first(&mut self, error: Error) {
        let first = self.sealed.pop_front().expect("a batch has failed");
        let may_be_stored = first.is_doubtful || matches!(first.stage, Stage::InFlight(..));
        let error = if may_be_stored { error.unknown() } else { error.not_written() };
        if self.options.is_idempotent && self.gap != Some(Outcome::Unknown) {
            self.gap = Some(error.outcome());
        }
        self.fail(&first.batch, error);
    }

    fn fail(&mut self, batch: &Batch, error: Error) {
        self.ended.error.get_or_insert_with(|| error.clone());
        self.ended.failed += u64::from(batch.records);
        self.buffered_bytes -= batch.buffered_bytes;
        self.ended.freed_bytes += batch.buffered_bytes;
        batch.ticket.end(Err(error), &mut self.ended.woken);
    }

    fn raise_epoch(&mut self) {
        let next = self.identity.filter(|(_, epoch)| epoch.0 < EPOCH_MAX);
        self.identity = next.map(|(id, epoch)| (id, ProducerEpoch(epoch.0 + 1)));
        (self.sequence, self.gap, self.known_by) = (0, None, None);
    }

    /// Takes all sequence numbers back. None of the sealed batches is in the log. `flaw` is what the leader has found
    /// in a record of the first one.
    fn reopen(&mut self, flaw: Option<PartitionError>) {
        while let Some(sealed) = self.sealed.pop_back() {
            let flaw = flaw.filter(|_| self.sealed.is_empty());
            self.open.push_front(OpenBatch { batch: sealed.batch, body: Body::Reopened(sealed.bytes, flaw) });
        }
        self.raise_epoch();
    }

    /// Takes a batch back from the helper, unless it has failed meanwhile.
    pub fn on_reworked(&mut self, Reworked(ticket, change): Reworked) {
        let Some(place) = self.open.iter().position(|of| Arc::ptr_eq(&of.batch.ticket, &ticket)) else {
            return;
        };
        match change {
            Change::Compressed(body) => self.open[place].body = body,
            Change::Split { parts, keyless, runs } => {
                self.open.remove(place);
                parts.into_iter().rev().for_each(|part| self.open.insert(place, part));
                if keyless.records > 0 {
                    self.fail(
                        &keyless,
                        Error::from(PartitionError::KeyMissing).about(&self.topic, self.index),
                    );
                }
                ticket.split(runs, &mut self.ended.woken);
            }
        }
    }

    /// Returns when the oldest record times out.
    fn deadline(&self) -> Option<Instant> {
        let oldest = self.sealed.front().map(|of| &of.batch).or(self.open.front().map(|of| &of.batch));
        oldest.map(|batch| batch.deadline + self.throttled)
    }

    /// Returns when to call [`Self::on_timeout`] and [`Self::poll_send`].
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let held = self.coalesces_until(now);
        let pauses =
            [Some(self.retries_at), self.lingers_until, held].into_iter().flatten().filter(|at| now < *at);
        Some(pauses.fold(self.deadline()?, Instant::min))
    }

    /// Fails the records whose time is over. `why` says what they have waited for, if no leader has refused any.
    pub fn on_timeout(&mut self, now: Instant, why: &str) {
        while self.deadline().is_some_and(|deadline| deadline <= now) {
            let late =
                || Error::new(ErrorKind::TimedOut, format!("the producer's timeout is over, and {why}"));
            let error = self.last_refusal().unwrap_or_else(late);
            self.fail_oldest(error.about(&self.topic, self.index));
            self.settle(now);
        }
    }

    fn last_refusal(&self) -> Option<Error> {
        self.last_error.map(|refusal| match refusal {
            PartitionError::NotOwned if self.lacks_descriptors => {
                Error::from(refusal).reworded(NO_DESCRIPTORS)
            }
            PartitionError::NotOwned => {
                Error::from(refusal).reworded("the partition has no leader that can be reached")
            }
            _ => Error::from(refusal),
        })
    }

    fn fail_oldest(&mut self, error: Error) {
        match self.sealed.front() {
            Some(first) if first.stage == Stage::Acknowledged => drop(self.sealed.pop_front()),
            Some(_) => self.fail_first(error),
            None => self
                .open
                .pop_front()
                .into_iter()
                .for_each(|first| self.fail(&first.batch, error.clone().not_written())),
        }
        self.lingers_until.take_if(|_| self.open.is_empty());
    }

    /// Fails all pending records with `error`.
    pub fn fail_all(&mut self, error: &Error) {
        let refusal = self.last_refusal().filter(|_| error.kind() == ErrorKind::Stopped);
        let words = refusal.map(|refusal| format!("{error}, and until then {refusal}"));
        let error = words.map_or_else(|| error.clone(), |words| error.clone().reworded(words));
        while !self.is_idle() {
            self.fail_oldest(error.clone());
        }
    }

    /// Returns deliveries whose batches all end only when every record so far has.
    pub fn last(&self) -> impl Iterator<Item = Delivery> {
        let sealed = self.sealed.iter().map(|of| (&of.batch, of.batch.records));
        // Acknowledgements may come in any order.
        let open = self.open.iter().rev().take(IN_FLIGHT_MAX).map(|of| (&of.batch, of.batch.records));
        sealed.chain(open).map(|(batch, records)| Delivery::new(&batch.ticket, records - 1))
    }
}

pub(super) fn too_large(topic: &str, bytes: usize) -> Error {
    let why = format!(
        "a record of {bytes} bytes with its headers is larger than `{topic}` allows: raise its `max.message.bytes`"
    );
    Error::new(ErrorKind::Invalid, why).because(Reason::RecordTooLarge)
}

#[cfg(test)]
mod tests;
