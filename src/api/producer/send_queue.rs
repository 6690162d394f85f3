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
use crate::api::coalescing::{CoalescingWindow, WaiterInterest};
use crate::api::handle_env::ProducerIdAndEpoch;
use crate::api::record::Record;
use crate::handle::{Error, Outcome};

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
pub(super) struct SendOptions {
    /// Delivery timeout: how long a batch is retried before its records fail.
    pub timeout: Duration,
    pub codec: Compression,
}

impl Default for SendOptions {
    fn default() -> Self {
        Self { timeout: DELIVERY_TIMEOUT, codec: Compression::None }
    }
}

#[derive(Debug)]
struct UnsealedBatch {
    writer: BatchWriter,
    /// Number of bytes that the records occupy in the producer's buffer.
    buffered_bytes: usize,
    ticket: Arc<BatchTicket>,
}

#[derive(Debug)]
struct InFlightBatch {
    bytes: Bytes,
    buffered_bytes: usize,
    records: u32,
    ticket: Arc<BatchTicket>,
    /// The deadline for retries.
    until: Instant,
    /// Whether an earlier attempt failed with an unknown outcome, so that the records may already be in the log.
    is_outcome_unknown: bool,
}

/// The producer's next step after a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    /// The batch succeeded, or it failed and will not be retried. The value is the number of bytes freed in the
    /// producer's buffer.
    Done(usize),
    /// The batch must be retried after a backoff.
    Retry,
    /// The batch failed, freeing this many bytes of the producer's buffer. The next sequence number is now uncertain,
    /// so the producer needs a new producer id.
    FailedSequenceUnknown(usize),
}

#[derive(Debug)]
pub(super) struct PartitionSendQueue {
    options: SendOptions,
    index: u32,
    /// The size up to which records are added to a batch. A larger record gets a batch of its own.
    pub batch_bytes_max: usize,
    filling: VecDeque<UnsealedBatch>,
    in_flight: Option<InFlightBatch>,
    /// Whether the current batch was sent and awaits its response.
    is_sent: bool,
    /// The linger deadline of the newest batch. `None` if that batch is ready to be sent.
    lingers_until: Option<Instant>,
    /// Whether a timer is set to call [`Self::on_linger_timer`].
    has_linger_timer: bool,
    coalescing: CoalescingWindow,
    /// Whether a timer is set for the end of the coalescing window.
    pub has_coalescing_timer: bool,
    identity: Option<ProducerIdAndEpoch>,
    sequence: u32,
    /// The first error since the last call to `take_error`.
    failed: Option<Error>,
}

impl PartitionSendQueue {
    pub fn new(index: u32, batch_bytes_max: usize) -> Self {
        Self {
            options: SendOptions::default(),
            index,
            batch_bytes_max,
            filling: VecDeque::new(),
            in_flight: None,
            is_sent: false,
            lingers_until: None,
            has_linger_timer: false,
            coalescing: CoalescingWindow::default(),
            has_coalescing_timer: false,
            identity: None,
            sequence: 0,
            failed: None,
        }
    }

    pub fn with(self, options: SendOptions) -> Self {
        Self { options, ..self }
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
            let before =
                before.or(self.in_flight.as_ref().map(|in_flight| in_flight.bytes.len())).unwrap_or(0);
            let writer =
                BatchWriter::with_capacity((len + before + before / 2).min(self.batch_bytes_max.max(len)));
            self.filling.push_back(UnsealedBatch {
                writer,
                buffered_bytes: 0,
                ticket: BatchTicket::new(self.index),
            });
        }
        let last = self.filling.back_mut().expect("there is one now");
        let delivery = Delivery::new(&last.ticket, last.writer.records());
        last.buffered_bytes += len;
        record.write(&mut last.writer, now_ms);
        (delivery, is_new)
    }

    /// Whether a new batch can be sent: one is ready, and no batch is in flight or awaiting a retry.
    pub fn can_send(&self) -> bool {
        self.in_flight.is_none() && self.filling.len() > usize::from(self.lingers_until.is_some())
    }

    /// If the next batch should wait for further records, returns until when, and who waits for it.
    pub fn coalesces_until(&self, now: Instant) -> Option<(Instant, &WaiterInterest)> {
        let until =
            self.coalescing.holds_until(now).filter(|_| self.can_send() && self.filling.len() == 1)?;
        Some((until, &self.filling[0].ticket.interest))
    }

    /// Delays sending the newest batch until the given time. Returns `true` if no linger timer is running yet, so the
    /// caller must start one.
    pub fn linger(&mut self, until: Instant) -> bool {
        self.lingers_until = Some(until);
        !std::mem::replace(&mut self.has_linger_timer, true)
    }

    /// Handles the expiry of the linger timer. Returns the next deadline if a newer batch still lingers.
    pub fn on_linger_timer(&mut self, now: Instant) -> Option<Instant> {
        self.lingers_until.take_if(|until| *until <= now);
        self.has_linger_timer = self.lingers_until.is_some();
        self.lingers_until
    }

    /// Cancels the linger delay of the newest batch. Returns `false` if there was no delay to cancel.
    pub fn end_linger(&mut self) -> bool {
        self.coalescing.end() | self.lingers_until.take().is_some()
    }

    pub fn is_idle(&self) -> bool {
        self.filling.is_empty() && self.in_flight.is_none()
    }

    /// Returns the batch to send now, unless a batch is already in flight.
    pub fn next(&mut self, now: Instant, identity: Option<ProducerIdAndEpoch>) -> Option<Bytes> {
        if self.is_sent {
            return None;
        }
        if self.can_send() {
            let UnsealedBatch { writer, buffered_bytes, ticket } = self.filling.pop_front()?;
            if self.identity != identity {
                (self.identity, self.sequence) = (identity, 0);
            }
            let producer = identity.map(|(id, epoch)| BatchProducer {
                id,
                epoch,
                base_sequence: Sequence(self.sequence),
            });
            self.coalescing.on_sent(now);
            let records = writer.records();
            let bytes = writer.finish_with(self.options.codec, producer);
            self.in_flight = Some(InFlightBatch {
                bytes,
                buffered_bytes,
                records,
                ticket,
                until: now + self.options.timeout,
                is_outcome_unknown: false,
            });
        }
        self.is_sent = self.in_flight.is_some();
        self.in_flight.as_ref().map(|in_flight| in_flight.bytes.clone())
    }

    pub fn on_answer(&mut self, now: Instant, answer: Result<Appended, PartitionError>) -> SendOutcome {
        self.is_sent = false;
        let Some(mut in_flight) = self.in_flight.take() else { return SendOutcome::Done(0) };
        let buffered_bytes = in_flight.buffered_bytes;
        match answer {
            Ok(appended) => {
                self.sequence = self.sequence.wrapping_add(in_flight.records) & i32::MAX as u32;
                let was_alone = in_flight.records == 1 && self.filling.is_empty();
                self.coalescing.on_answered(now, &in_flight.ticket.interest, was_alone);
                in_flight.ticket.end(Ok(appended.base_offset.0));
                SendOutcome::Done(buffered_bytes)
            }
            Err(error) => {
                let failure = Error::from(error);
                in_flight.is_outcome_unknown |= failure.outcome() == Outcome::Unknown;
                if is_retriable(error) && now < in_flight.until {
                    self.in_flight = Some(in_flight);
                    return SendOutcome::Retry;
                }
                let needs_id = in_flight.is_outcome_unknown || error == PartitionError::OutOfOrderSequence;
                let failure = if in_flight.is_outcome_unknown { failure.unknown() } else { failure };
                self.failed.get_or_insert_with(|| failure.clone());
                in_flight.ticket.end(Err(failure));
                if needs_id {
                    SendOutcome::FailedSequenceUnknown(buffered_bytes)
                } else {
                    SendOutcome::Done(buffered_bytes)
                }
            }
        }
    }

    /// Fails all pending records with `error`.
    pub fn fail_all(&mut self, error: &Error) {
        if !self.is_idle() {
            self.failed.get_or_insert_with(|| error.clone());
        }
        if let Some(in_flight) = self.in_flight.take() {
            in_flight.ticket.end(Err(error.clone().unknown()));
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
        filling.or_else(|| self.in_flight.as_ref().map(|in_flight| of(&in_flight.ticket, in_flight.records)))
    }
}

/// Whether the error is retriable.
fn is_retriable(error: PartitionError) -> bool {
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

    fn push(queue: &mut PartitionSendQueue) -> Delivery {
        queue.push(&Record::new("x"), 5).0
    }

    /// Returns the base sequence and record count of the next batch.
    fn sent(queue: &mut PartitionSendQueue) -> Option<(u32, u32)> {
        let header = parse_header(&queue.next(Instant::ZERO, ID)?).unwrap();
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
        let mut queue = PartitionSendQueue::new(3, 1000);
        let first = push(&mut queue);
        assert_eq!(sent(&mut queue), Some((0, 1)));
        let rest = [push(&mut queue), push(&mut queue)];
        assert_eq!(sent(&mut queue), None, "one at a time");
        assert!(matches!(queue.on_answer(Instant::ZERO, appended(40)), SendOutcome::Done(1..)));
        assert_eq!(sent(&mut queue), Some((1, 2)));
        queue.on_answer(Instant::ZERO, appended(41));
        let places = [first].into_iter().chain(rest).map(|each| each.wait().unwrap());
        assert_eq!(
            places.map(|at| (at.partition, at.offset)).collect::<Vec<_>>(),
            [(3, 40), (3, 41), (3, 42)]
        );
        assert!(queue.is_idle() && queue.take_error().is_none());
    }

    #[test]
    fn records_that_are_sent_again_keep_their_sequence_numbers() {
        let mut queue = PartitionSendQueue::new(0, 1000);
        let record = push(&mut queue);
        for error in [PartitionError::NotLeader, PartitionError::TimedOut] {
            assert_eq!(sent(&mut queue), Some((0, 1)));
            assert_eq!(queue.on_answer(Instant::ZERO, Err(error)), SendOutcome::Retry);
        }
        assert_eq!(sent(&mut queue), Some((0, 1)));
        // They may be in the log since the time ran out. So the numbers that follow are unknown.
        let late = Instant::ZERO + DELIVERY_TIMEOUT;
        assert!(matches!(
            queue.on_answer(late, Err(PartitionError::NotLeader)),
            SendOutcome::FailedSequenceUnknown(_)
        ));
        assert_eq!(record.wait().unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(queue.take_error().map(|error| error.kind()), Some(ErrorKind::NotAvailable));
    }

    #[test]
    fn a_batch_lingers_until_its_own_time_or_until_it_is_full() {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let mut queue = PartitionSendQueue::new(0, 1000);
        push(&mut queue);
        assert!(queue.linger(at(5)));
        push(&mut queue);
        assert_eq!(sent(&mut queue), None);
        assert!(queue.push(&Record::new(&[0; 900]), 5).1, "the first batch is full");
        assert!(!queue.linger(at(8)), "a lane has one alarm");
        assert_eq!(sent(&mut queue), Some((0, 2)));
        queue.on_answer(at(4), appended(0));
        assert_eq!((queue.on_linger_timer(at(5)), sent(&mut queue)), (Some(at(8)), None));
        assert_eq!((queue.on_linger_timer(at(8)), sent(&mut queue)), (None, Some((2, 1))));
    }

    #[test]
    fn refused_records_take_no_sequence_numbers() {
        let mut queue = PartitionSendQueue::new(0, 1000);
        let record = push(&mut queue);
        sent(&mut queue);
        assert!(matches!(
            queue.on_answer(Instant::ZERO, Err(PartitionError::KeyMissing)),
            SendOutcome::Done(_)
        ));
        assert_eq!(record.wait().unwrap_err().outcome(), Outcome::NotWritten);
        push(&mut queue);
        assert_eq!(sent(&mut queue), Some((0, 1)));
    }
}
