//! The send queue of one partition: the batch being filled, the queued batches, and the batch in flight.
//!
//! This module does no I/O. To keep records in order, only one batch per partition is in flight. Records that arrive
//! meanwhile form the next batch. An idempotent batch keeps its sequence numbers on retry, so the log stores the batch
//! only once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{BatchProducer, BatchWriter, Compression};
use highwater_shards::ids::Sequence;
use highwater_shards::mail::{Appended, PartitionError};
use highwater_shards::time::Instant;

use super::delivery::{BatchTicket, Delivery};
use crate::api::gathering::{CoalescingWindow, WaiterInterest};
use crate::api::record::Record;
use crate::api::site::ProducerIdAndEpoch;
use crate::handle::{Error, Outcome};

const TRIES_MAX: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
pub(super) struct SendOptions {
    /// Delivery timeout: how long a batch is retried before its records fail.
    pub timeout: Duration,
    pub codec: Compression,
}

impl Default for SendOptions {
    fn default() -> Self {
        Self { timeout: TRIES_MAX, codec: Compression::None }
    }
}

#[derive(Debug)]
struct UnsealedBatch {
    writer: BatchWriter,
    /// Number of bytes that the records occupy in the producer's buffer.
    room: usize,
    ticket: Arc<BatchTicket>,
}

#[derive(Debug)]
struct InFlightBatch {
    bytes: Bytes,
    room: usize,
    records: u32,
    ticket: Arc<BatchTicket>,
    /// The deadline for retries.
    until: Instant,
    /// Whether an earlier attempt failed with an unknown outcome, so that the records may already be in the log.
    is_doubtful: bool,
}

/// The producer's next step after a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    /// The batch succeeded, or it failed and will not be retried. The value is the number of bytes freed in the
    /// producer's buffer.
    Done(usize),
    /// The batch must be retried after a backoff.
    Again,
    /// The batch failed, freeing this many bytes of the producer's buffer. The next sequence number is now uncertain,
    /// so the producer needs a new producer id.
    Lost(usize),
}

#[derive(Debug)]
pub(super) struct PartitionSendQueue {
    terms: SendOptions,
    index: u32,
    /// The size up to which records are added to a batch. A larger record gets a batch of its own.
    pub batch_bytes_max: usize,
    filling: VecDeque<UnsealedBatch>,
    flight: Option<InFlightBatch>,
    /// Whether the current batch was sent and awaits its response.
    is_sent: bool,
    /// The linger deadline of the newest batch. `None` if that batch is ready to be sent.
    lingers_until: Option<Instant>,
    /// Whether a timer is set to call [`Self::on_linger_alarm`].
    has_alarm: bool,
    gathering: CoalescingWindow,
    /// Whether a timer is set for the end of the coalescing window.
    pub has_gathering_alarm: bool,
    identity: Option<ProducerIdAndEpoch>,
    sequence: u32,
    /// The first error since the last call to `take_error`.
    failed: Option<Error>,
}

impl PartitionSendQueue {
    pub fn new(index: u32, batch_bytes_max: usize) -> Self {
        Self {
            terms: SendOptions::default(),
            index,
            batch_bytes_max,
            filling: VecDeque::new(),
            flight: None,
            is_sent: false,
            lingers_until: None,
            has_alarm: false,
            gathering: CoalescingWindow::default(),
            has_gathering_alarm: false,
            identity: None,
            sequence: 0,
            failed: None,
        }
    }

    pub fn with(self, terms: SendOptions) -> Self {
        Self { terms, ..self }
    }

    /// Adds a record to the newest batch, or starts a new batch if the record does not fit. Returns the record's
    /// `Delivery`, and whether a new batch was started.
    pub fn push(&mut self, record: &Record<'_>, now_ms: i64) -> (Delivery, bool) {
        let len = record.bytes();
        let fits = |last: &UnsealedBatch| last.writer.bytes() + len <= self.batch_bytes_max;
        let is_new = !self.filling.back().is_some_and(fits);
        if is_new {
            // A batch tends to be about as large as the one before it, and growing it would copy its records again.
            let before = self.filling.back().map(|last| last.writer.bytes());
            let before = before.or(self.flight.as_ref().map(|flight| flight.bytes.len())).unwrap_or(0);
            let writer =
                BatchWriter::with_capacity((len + before + before / 2).min(self.batch_bytes_max.max(len)));
            self.filling.push_back(UnsealedBatch { writer, room: 0, ticket: BatchTicket::new(self.index) });
        }
        let last = self.filling.back_mut().expect("there is one now");
        let delivery = Delivery::new(&last.ticket, last.writer.records());
        last.room += len;
        record.write(&mut last.writer, now_ms);
        (delivery, is_new)
    }

    /// Whether a new batch can be sent: one is ready, and no batch is in flight or awaiting a retry.
    pub fn can_send(&self) -> bool {
        self.flight.is_none() && self.filling.len() > usize::from(self.lingers_until.is_some())
    }

    /// If the next batch should wait for further records, returns until when, and who waits for it.
    pub fn gathers(&self, now: Instant) -> Option<(Instant, &WaiterInterest)> {
        let until = self.gathering.holds_until(now).filter(|_| self.can_send() && self.filling.len() == 1)?;
        Some((until, &self.filling[0].ticket.interest))
    }

    /// Delays sending the newest batch until the given time. Returns `true` if no linger timer is running yet, so the
    /// caller must start one.
    pub fn linger(&mut self, until: Instant) -> bool {
        self.lingers_until = Some(until);
        !std::mem::replace(&mut self.has_alarm, true)
    }

    /// Handles the expiry of the linger timer. Returns the next deadline if a newer batch still lingers.
    pub fn on_linger_alarm(&mut self, now: Instant) -> Option<Instant> {
        self.lingers_until.take_if(|until| *until <= now);
        self.has_alarm = self.lingers_until.is_some();
        self.lingers_until
    }

    /// Cancels the linger delay of the newest batch. Returns `false` if there was no delay to cancel.
    pub fn end_linger(&mut self) -> bool {
        self.gathering.end() | self.lingers_until.take().is_some()
    }

    pub fn is_idle(&self) -> bool {
        self.filling.is_empty() && self.flight.is_none()
    }

    /// Returns the batch to send now, unless a batch is already in flight.
    pub fn next(&mut self, now: Instant, identity: Option<ProducerIdAndEpoch>) -> Option<Bytes> {
        if self.is_sent {
            return None;
        }
        if self.can_send() {
            let UnsealedBatch { writer, room, ticket } = self.filling.pop_front()?;
            if self.identity != identity {
                (self.identity, self.sequence) = (identity, 0);
            }
            let producer = identity.map(|(id, epoch)| BatchProducer {
                id,
                epoch,
                base_sequence: Sequence(self.sequence),
            });
            self.gathering.on_sent(now);
            let records = writer.records();
            let bytes = writer.finish_with(self.terms.codec, producer);
            self.flight = Some(InFlightBatch {
                bytes,
                room,
                records,
                ticket,
                until: now + self.terms.timeout,
                is_doubtful: false,
            });
        }
        self.is_sent = self.flight.is_some();
        self.flight.as_ref().map(|flight| flight.bytes.clone())
    }

    pub fn on_answer(&mut self, now: Instant, answer: Result<Appended, PartitionError>) -> SendOutcome {
        self.is_sent = false;
        let Some(mut flight) = self.flight.take() else { return SendOutcome::Done(0) };
        let room = flight.room;
        match answer {
            Ok(appended) => {
                self.sequence = self.sequence.wrapping_add(flight.records) & i32::MAX as u32;
                let was_alone = flight.records == 1 && self.filling.is_empty();
                self.gathering.on_answered(now, &flight.ticket.interest, was_alone);
                flight.ticket.end(Ok(appended.base_offset.0));
                SendOutcome::Done(room)
            }
            Err(error) => {
                let told = Error::from(error);
                flight.is_doubtful |= told.outcome() == Outcome::Unknown;
                if is_passing(error) && now < flight.until {
                    self.flight = Some(flight);
                    return SendOutcome::Again;
                }
                let needs_id = flight.is_doubtful || error == PartitionError::OutOfOrderSequence;
                let told = if flight.is_doubtful { told.unknown() } else { told };
                self.failed.get_or_insert_with(|| told.clone());
                flight.ticket.end(Err(told));
                if needs_id { SendOutcome::Lost(room) } else { SendOutcome::Done(room) }
            }
        }
    }

    /// Fails all pending records with `error`.
    pub fn give_up(&mut self, error: &Error) {
        if !self.is_idle() {
            self.failed.get_or_insert_with(|| error.clone());
        }
        if let Some(flight) = self.flight.take() {
            flight.ticket.end(Err(error.clone().unknown()));
        }
        for filling in self.filling.drain(..) {
            filling.ticket.end(Err(error.clone()));
        }
    }

    /// Returns the first error since the last call.
    pub fn take_error(&mut self) -> Option<Error> {
        self.failed.take()
    }

    /// Returns a `Delivery` with which to wait for the newest unacknowledged record, if there is such a record.
    pub fn last(&self) -> Option<Delivery> {
        let of = |ticket, records: u32| Delivery::new(ticket, records.saturating_sub(1));
        let filling = self.filling.back().map(|filling| of(&filling.ticket, filling.writer.records()));
        filling.or_else(|| self.flight.as_ref().map(|flight| of(&flight.ticket, flight.records)))
    }
}

/// Whether the error is retriable.
fn is_passing(error: PartitionError) -> bool {
    use PartitionError as E;
    matches!(
        error,
        E::NotOwned
            | E::NotLeader
            | E::NotEnoughReplicas
            | E::NotEnoughReplicasAfterAppend
            | E::TimedOut
            | E::StorageFull
            | E::Overloaded
    )
}

#[cfg(test)]
mod tests {
    use highwater_shards::batch::parse_header;
    use highwater_shards::ids::{Offset, ProducerEpoch, ProducerId};

    use super::*;
    use crate::api::ErrorKind;

    const ID: Option<ProducerIdAndEpoch> = Some((ProducerId(7), ProducerEpoch(0)));

    fn push(lane: &mut PartitionSendQueue) -> Delivery {
        lane.push(&Record::new("x"), 5).0
    }

    /// Returns the base sequence and record count of the next batch.
    fn sent(lane: &mut PartitionSendQueue) -> Option<(u32, u32)> {
        let header = parse_header(&lane.next(Instant::ZERO, ID)?).unwrap();
        Some((header.producer.unwrap().base_sequence.0, header.records))
    }

    fn appended(base: u64) -> Result<Appended, PartitionError> {
        Ok(Appended {
            base_offset: Offset(base),
            log_start: Offset::ZERO,
            throttle: Duration::ZERO,
            log_append_ms: None,
        })
    }

    #[test]
    fn what_comes_while_a_batch_is_under_way_is_the_next_one() {
        let mut lane = PartitionSendQueue::new(3, 1000);
        let first = push(&mut lane);
        assert_eq!(sent(&mut lane), Some((0, 1)));
        let rest = [push(&mut lane), push(&mut lane)];
        assert_eq!(sent(&mut lane), None, "one at a time");
        assert!(matches!(lane.on_answer(Instant::ZERO, appended(40)), SendOutcome::Done(1..)));
        assert_eq!(sent(&mut lane), Some((1, 2)));
        lane.on_answer(Instant::ZERO, appended(41));
        let places = [first].into_iter().chain(rest).map(|each| each.wait().unwrap());
        assert_eq!(
            places.map(|at| (at.partition, at.offset)).collect::<Vec<_>>(),
            [(3, 40), (3, 41), (3, 42)]
        );
        assert!(lane.is_idle() && lane.take_error().is_none());
    }

    #[test]
    fn records_that_are_sent_again_keep_their_sequence_numbers() {
        let mut lane = PartitionSendQueue::new(0, 1000);
        let record = push(&mut lane);
        for error in [PartitionError::NotLeader, PartitionError::TimedOut] {
            assert_eq!(sent(&mut lane), Some((0, 1)));
            assert_eq!(lane.on_answer(Instant::ZERO, Err(error)), SendOutcome::Again);
        }
        assert_eq!(sent(&mut lane), Some((0, 1)));
        // They may be in the log since the time ran out. So the numbers that follow are unknown.
        let late = Instant::ZERO + TRIES_MAX;
        assert!(matches!(lane.on_answer(late, Err(PartitionError::NotLeader)), SendOutcome::Lost(_)));
        assert_eq!(record.wait().unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(lane.take_error().map(|error| error.kind()), Some(ErrorKind::NotAvailable));
    }

    #[test]
    fn a_batch_lingers_until_its_own_time_or_until_it_is_full() {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let mut lane = PartitionSendQueue::new(0, 1000);
        push(&mut lane);
        assert!(lane.linger(at(5)));
        push(&mut lane);
        assert_eq!(sent(&mut lane), None);
        assert!(lane.push(&Record::new(&[0; 900]), 5).1, "the first batch is full");
        assert!(!lane.linger(at(8)), "a lane has one alarm");
        assert_eq!(sent(&mut lane), Some((0, 2)));
        lane.on_answer(at(4), appended(0));
        assert_eq!((lane.on_linger_alarm(at(5)), sent(&mut lane)), (Some(at(8)), None));
        assert_eq!((lane.on_linger_alarm(at(8)), sent(&mut lane)), (None, Some((2, 1))));
    }

    #[test]
    fn refused_records_take_no_sequence_numbers() {
        let mut lane = PartitionSendQueue::new(0, 1000);
        let record = push(&mut lane);
        sent(&mut lane);
        assert!(matches!(
            lane.on_answer(Instant::ZERO, Err(PartitionError::KeyMissing)),
            SendOutcome::Done(_)
        ));
        assert_eq!(record.wait().unwrap_err().outcome(), Outcome::NotWritten);
        push(&mut lane);
        assert_eq!(sent(&mut lane), Some((0, 1)));
    }
}
