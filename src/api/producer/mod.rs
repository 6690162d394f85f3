//! Publishes records from any thread.
//!
//! Publishing threads add their records to shared batches, which one lock guards. A shard needs the same lock to report
//! the result of an append, but a shard must never block. So the shard puts the result in a queue, and processes the
//! queue only if `try_lock` succeeds. Otherwise the lock's holder processes the queue: every thread checks it after
//! unlocking.

#![expect(clippy::disallowed_types, reason = "driver: publishing threads share the batches")]

mod delivery;
mod send_queue;

use std::fmt;
use std::future::poll_fn;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use crossbeam_queue::SegQueue;
use highwater_services::keys::of_key;
#[cfg(feature = "compression")]
use highwater_shards::batch::Compression;
use highwater_shards::batch::HEADER_BYTES;
use highwater_shards::ids::Revision;
use highwater_shards::mail::{Acks, Answer, Op, PartitionError, Token};
use highwater_shards::reactor::clock;
use highwater_shards::time::Instant;

pub use delivery::{Delivery, Placed};

use super::handle_env::{HandleEnv, ProducerIdAndEpoch};
use super::inbox::{InboxOwner, ResponseInbox};
use super::record::Record;
use super::routes::LeaderRoutes;
use crate::handle::{Error, ErrorKind, Pending, Result, block_on};
use crate::metadata::image::Topic;
use send_queue::{PartitionSendQueue, SendOptions, SendOutcome};

/// Backoff before a retry.
const RETRY: Duration = Duration::from_millis(20);
/// How long a batch may wait for replication before it is retried.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The size up to which a producer fills a batch, in bytes, unless the topic's limit is lower.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Longest time that a batch waits for more records.
const LINGER_MAX: Duration = Duration::from_secs(3600);

/// A builder for a [`Producer`].
#[derive(Clone, Debug)]
#[must_use = "`open` makes the producer"]
pub struct ProducerBuilder {
    env: Arc<HandleEnv>,
    topic: String,
    acks: Acks,
    buffer_bytes: usize,
    linger: Duration,
    is_idempotent: bool,
    options: SendOptions,
}

impl ProducerBuilder {
    pub(super) fn new(env: &Arc<HandleEnv>, topic: &str) -> Self {
        Self {
            env: Arc::clone(env),
            topic: topic.to_owned(),
            acks: Acks::All,
            buffer_bytes: 32 << 20,
            linger: Duration::ZERO,
            is_idempotent: true,
            options: SendOptions::default(),
        }
    }

    /// Acknowledges a record once the leader has it (`acks=1`), without waiting for all in-sync replicas.
    pub fn leader_only(mut self) -> Self {
        self.acks = Acks::Leader;
        self
    }

    /// Sets how many bytes may be queued or in flight. The default is 32 MiB.
    pub fn buffer_bytes(mut self, bytes: usize) -> Self {
        self.buffer_bytes = bytes;
        self
    }

    /// Lets each batch wait up to `time` (at most an hour) for more records, which trades latency for throughput. The
    /// wait ends early when the batch or the buffer is full, on [`Producer::flush`], and when the producer is dropped.
    /// Flush before you stop the engine, or the records that are still waiting will fail.
    ///
    /// The default is zero: the records that arrive while a batch is in flight form the next batch.
    pub fn linger(mut self, time: Duration) -> Self {
        self.linger = time.min(LINGER_MAX);
        self
    }

    /// Sets whether the log deduplicates retried batches. Idempotence is on by default and costs nothing.
    pub fn idempotent(mut self, is_idempotent: bool) -> Self {
        self.is_idempotent = is_idempotent;
        self
    }

    /// Sets how long a batch is sent again before its records fail, at most an hour. The default is 120 s.
    pub fn timeout(mut self, time: Duration) -> Self {
        self.options.timeout = time.min(LINGER_MAX);
        self
    }

    /// Compresses batches, on the thread that sends each. Under load, that is often one of the node's cores.
    #[cfg(feature = "compression")]
    pub fn compression(mut self, codec: Compression) -> Self {
        self.options.codec = codec;
        self
    }

    /// Opens the producer. This does not block: records wait in the buffer until the producer has its id.
    ///
    /// # Errors
    /// When there is no such topic, or the engine has stopped.
    pub fn open(self) -> Result<Producer> {
        self.env.load_topic_blocking(&self.topic)?;
        let image = self.env.image();
        let topic = image.topic(&self.topic).ok_or_else(|| Error::no_topic(&self.topic))?;
        if self.env.has_stopped() {
            return Err(Error::stopped());
        }
        super::service::check_ordinary(topic)?;
        let mut accumulator = RecordAccumulator {
            options: self.options,
            queues: Vec::new(),
            revision: image.revision,
            bytes_max: 0,
            used_bytes: 0,
            has_freed: false,
            turn: 0,
            identity: None,
            awaits_producer_id: self.is_idempotent,
            ended: None,
            refused: None,
            to_send: Vec::new(),
        };
        accumulator.apply_topic(topic, self.env.batch_bytes_max(topic, &image));
        let shared = Arc::new_cyclic(|this: &Weak<ProducerShared>| {
            let inbox = ResponseInbox::new(this.clone() as Weak<dyn InboxOwner>);
            ProducerShared {
                this: this.clone(),
                topic: self.topic.clone(),
                routes: LeaderRoutes::new(topic, &self.env, Arc::clone(&inbox) as _),
                inbox,
                accumulator: Mutex::new(accumulator),
                room: SegQueue::new(),
                acks: self.acks,
                buffer_bytes: self.buffer_bytes,
                linger: self.linger,
                env: self.env,
            }
        });
        if self.is_idempotent {
            shared.renew_producer_id(Duration::ZERO);
        }
        Ok(Producer(Arc::new(ProducerHandle(shared))))
    }
}

/// Publishes records to one topic. Clones share one buffer, and may be used by any thread.
///
/// Records that were enqueued are delivered even if the producer is dropped, as long as the engine runs.
#[derive(Clone)]
pub struct Producer(Arc<ProducerHandle>);

impl fmt::Debug for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer").finish_non_exhaustive()
    }
}

/// A record that was not enqueued because the producer's buffer is full.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Full<'a>(pub Record<'a>);

impl Producer {
    /// Publishes a record. The result is the record's partition and offset, available once the record is acknowledged.
    /// If the buffer is full, the record first waits for room.
    pub fn publish(&self, record: Record<'_>) -> Pending<Placed> {
        match self.try_enqueue(record) {
            Ok(delivery) => Pending::new(delivery),
            Err(Full(record)) => {
                let enqueued = self.when_there_is_room(record);
                Pending::new(async move { enqueued.await?.await })
            }
        }
    }

    /// Enqueues a record as soon as the buffer has room. Await the returned [`Delivery`] for the acknowledgement.
    pub fn enqueue(&self, record: Record<'_>) -> Pending<Delivery> {
        match self.try_enqueue(record) {
            Ok(delivery) => Pending::ready(Ok(delivery)),
            Err(Full(record)) => Pending::new(self.when_there_is_room(record)),
        }
    }

    /// Enqueues a record if the buffer has room. Allocates nothing for a record without headers.
    ///
    /// # Errors
    /// When the buffer is full. [`Full`] gives the record back.
    pub fn try_enqueue<'a>(&self, record: Record<'a>) -> Result<Delivery, Full<'a>> {
        self.0.0.push(record)
    }

    fn when_there_is_room(
        &self,
        record: Record<'_>,
    ) -> impl Future<Output = Result<Delivery>> + Send + use<> {
        let (producer, record) = (self.clone(), record.into_owned());
        poll_fn(move |cx| {
            if let Ok(delivery) = producer.try_enqueue(record.borrow()) {
                return Poll::Ready(Ok(delivery));
            }
            producer.0.0.room.push(cx.waker().clone());
            // There may be room since, and then nobody wakes this.
            producer.try_enqueue(record.borrow()).map_or(Poll::Pending, |delivery| Poll::Ready(Ok(delivery)))
        })
    }

    /// Waits until all records enqueued so far are acknowledged. Fails if any record failed since the last flush.
    pub fn flush(&self) -> Pending<()> {
        let shared = Arc::clone(&self.0.0);
        let last: Vec<Delivery> = shared.with(|accumulator| {
            accumulator.send_all(&shared);
            accumulator.queues.iter().filter_map(PartitionSendQueue::last).collect()
        });
        Pending::new(async move {
            for delivery in last {
                // Its error is the send queue's, too, which may have had another one before.
                let _ = delivery.await;
            }
            let error = shared.with(|accumulator| {
                accumulator
                    .queues
                    .iter_mut()
                    .map(PartitionSendQueue::take_error)
                    .fold(accumulator.refused.take(), Option::or)
            });
            error.map_or(Ok(()), Err)
        })
    }
}

/// The handle that all clones of a producer share. Pending records are still sent after the last clone is dropped.
struct ProducerHandle(Arc<ProducerShared>);

impl Drop for ProducerHandle {
    fn drop(&mut self) {
        self.0.with(|accumulator| accumulator.send_all(&self.0));
        Arc::clone(&self.0).keep_until_idle();
    }
}

struct ProducerShared {
    this: Weak<Self>,
    topic: String,
    env: Arc<HandleEnv>,
    routes: LeaderRoutes,
    inbox: Arc<ResponseInbox>,
    accumulator: Mutex<RecordAccumulator>,
    /// Wakers of the callers that wait for room in the buffer.
    room: SegQueue<Waker>,
    acks: Acks,
    buffer_bytes: usize,
    linger: Duration,
}

struct RecordAccumulator {
    options: SendOptions,
    queues: Vec<PartitionSendQueue>,
    /// The revision of the metadata from which `bytes_max` and the number of send queues were taken.
    revision: Revision,
    /// The topic's `max.message.bytes`.
    bytes_max: usize,
    /// Size of all records that are not acknowledged yet, in bytes.
    used_bytes: usize,
    /// Whether buffer space was freed and the waiters have not been woken yet.
    has_freed: bool,
    /// The partition that receives records without a key. It advances round-robin with each new batch.
    turn: usize,
    identity: Option<ProducerIdAndEpoch>,
    /// Whether a request for a new producer id is pending. No new batch can be sent meanwhile.
    awaits_producer_id: bool,
    /// The error with which every record fails once the engine has stopped or the topic is deleted.
    ended: Option<Error>,
    /// The error of the first record rejected since the last flush.
    refused: Option<Error>,
    /// Partitions that may have something to send.
    to_send: Vec<usize>,
}

impl ProducerShared {
    /// Runs `work` with `self.core` locked, then handles any append results that were queued meanwhile.
    ///
    /// Shards never wait for this lock: they queue their results for the lock's holder. Code that locks directly must
    /// therefore unlock with [`Self::release`], which checks the queue.
    fn with<T>(&self, work: impl FnOnce(&mut RecordAccumulator) -> T) -> T {
        let mut accumulator = self.accumulator.lock().unwrap_or_else(PoisonError::into_inner);
        let result = work(&mut accumulator);
        if self.release(accumulator) {
            self.on_answers();
        }
        result
    }

    fn push<'a>(&self, record: Record<'a>) -> Result<Delivery, Full<'a>> {
        self.with(|accumulator| {
            let len = record.bytes();
            let has_room = |accumulator: &RecordAccumulator| {
                accumulator.used_bytes == 0 || accumulator.used_bytes + len <= self.buffer_bytes
            };
            if !has_room(accumulator) {
                accumulator.send_all(self);
            }
            if has_room(accumulator) { Ok(self.take(accumulator, &record, len)) } else { Err(Full(record)) }
        })
    }

    fn take(&self, accumulator: &mut RecordAccumulator, record: &Record<'_>, len: usize) -> Delivery {
        if !accumulator.allows(len)
            || record.partition.is_some_and(|partition| partition as usize >= accumulator.queues.len())
        {
            self.refresh(accumulator);
        }
        let count = accumulator.queues.len();
        let index = match (record.partition, record.key) {
            (Some(partition), _) => partition as usize,
            (None, Some(key)) => of_key(key, u32::try_from(count).unwrap_or(u32::MAX)) as usize,
            (None, None) => accumulator.turn,
        };
        if let Some(error) = self.refusal(accumulator, index, len) {
            accumulator.refused.get_or_insert_with(|| error.clone());
            return refused(index, error);
        }
        let (delivery, is_new) = accumulator.queues[index].push(record, clock::wall_ms());
        if is_new {
            if !self.linger.is_zero() && accumulator.queues[index].linger(clock::now() + self.linger) {
                self.set_linger_timer(self.linger, index);
            }
            self.refresh(accumulator);
            if record.partition.is_none() && record.key.is_none() {
                accumulator.turn = (index + 1) % accumulator.queues.len();
            }
        }
        accumulator.used_bytes += len;
        // Whatever makes an older batch ready also sends it.
        if is_new && accumulator.queues[index].can_send() {
            accumulator.to_send.push(index);
            accumulator.work(self);
        }
        delivery
    }

    /// Picks up partitions that were added to the topic, and a change of its size limit.
    fn refresh(&self, accumulator: &mut RecordAccumulator) {
        let image = self.env.image();
        if std::mem::replace(&mut accumulator.revision, image.revision) != image.revision
            && let Some(topic) = image.topic_by_id(self.routes.id)
        {
            accumulator.apply_topic(topic, self.env.batch_bytes_max(topic, &image));
        }
    }

    fn refusal(&self, accumulator: &RecordAccumulator, index: usize, len: usize) -> Option<Error> {
        if accumulator.ended.is_some() {
            return accumulator.ended.clone();
        }
        if index >= accumulator.queues.len() {
            let last = accumulator.queues.len() - 1;
            let words = format!("there is no partition {index}: the last one is {last}");
            return Some(Error::new(ErrorKind::Unknown, words));
        }
        (!accumulator.allows(len)).then(|| {
            let words = format!(
                "a record of {} bytes with its headers is larger than `{}` allows ({} bytes): raise its `max.message.bytes`",
                len + HEADER_BYTES, self.topic, accumulator.bytes_max
            );
            Error::new(ErrorKind::Invalid, words)
        })
    }

    /// Unlocks `self.core`. Returns `true` if append results are queued or a shard has just stopped. The caller must
    /// then call `on_answers`.
    fn release(&self, mut accumulator: MutexGuard<'_, RecordAccumulator>) -> bool {
        let (has_freed, is_over) = (std::mem::take(&mut accumulator.has_freed), accumulator.ended.is_some());
        drop(accumulator);
        if has_freed || is_over {
            while let Some(waker) = self.room.pop() {
                waker.wake();
            }
        }
        fence(Ordering::SeqCst);
        !self.inbox.is_empty() || (self.inbox.has_ended() && !is_over)
    }

    /// Schedules a send of the pending records of partition `index`, after the delay `time`.
    fn schedule_send(&self, time: Duration, index: usize) {
        let this = self.this.clone();
        self.env.timer().after(time, move || {
            if let Some(this) = this.upgrade() {
                this.with(|accumulator| {
                    accumulator.to_send.push(index);
                    accumulator.work(&this);
                });
            }
        });
    }

    /// Whether the send queue's next batch waits for further records. It is then sent when it is polled, or by a timer.
    fn hold_for_coalescing(&self, queue: &mut PartitionSendQueue, index: usize, now: Instant) -> bool {
        let Some((until, interest)) = queue.coalesces_until(now) else { return false };
        let resume = |is_timer: bool| {
            let this = self.this.clone();
            move || {
                let Some(this) = this.upgrade() else { return };
                this.with(|accumulator| {
                    accumulator.queues[index].has_coalescing_timer &= !is_timer;
                    if accumulator.queues[index].can_send() {
                        accumulator.to_send.push(index);
                        accumulator.work(&this);
                    }
                });
            }
        };
        let is_held = interest.hold(resume(false));
        if is_held && !std::mem::replace(&mut queue.has_coalescing_timer, true) {
            self.env.timer().after(until - now, resume(true));
        }
        is_held
    }

    /// Sets the linger timer of partition `index`. The timer fires after `time` and sends the waiting batch. If that
    /// batch was already sent and a newer one is waiting, the timer is set again for the newer batch.
    fn set_linger_timer(&self, time: Duration, index: usize) {
        let this = self.this.clone();
        self.env.timer().after(time, move || {
            let Some(this) = this.upgrade() else { return };
            this.with(|accumulator| {
                let now = clock::now();
                if let Some(until) = accumulator.queues[index].on_linger_timer(now) {
                    this.set_linger_timer(until - now, index);
                } else if accumulator.queues[index].can_send() {
                    accumulator.to_send.push(index);
                    accumulator.work(&this);
                }
            });
        });
    }

    /// Requests a new producer id after the delay `after`. The producer needs a new id at startup, and whenever a
    /// failed batch leaves the next sequence number uncertain.
    fn renew_producer_id(&self, after: Duration) {
        let this = self.this.clone();
        self.env.timer().after(after, move || {
            let Some(this) = this.upgrade() else { return };
            let identity = block_on(this.env.new_identity());
            this.with(|accumulator| match identity {
                Ok(identity) => {
                    (accumulator.identity, accumulator.awaits_producer_id) = (Some(identity), false);
                    accumulator.to_send = (0..accumulator.queues.len()).collect();
                    accumulator.work(&this);
                }
                Err(error) if error.is_retriable() => this.renew_producer_id(RETRY),
                Err(error) => accumulator.end(&error),
            });
        });
    }

    /// Keeps the shared state alive until all records are acknowledged.
    fn keep_until_idle(self: Arc<Self>) {
        let is_done = self.with(|accumulator| {
            accumulator.ended.is_some() || accumulator.queues.iter().all(PartitionSendQueue::is_idle)
        });
        if !is_done {
            let env = Arc::clone(&self.env);
            env.timer().after(RETRY, move || self.keep_until_idle());
        }
    }
}

/// Returns a `Delivery` that has already failed with `error`, for a record that could not be enqueued.
fn refused(index: usize, error: Error) -> Delivery {
    let ticket = delivery::BatchTicket::new(u32::try_from(index).unwrap_or(u32::MAX));
    ticket.end(Err(error));
    Delivery::new(&ticket, 0)
}

impl InboxOwner for ProducerShared {
    fn on_answers(&self) {
        fence(Ordering::SeqCst);
        loop {
            let mut accumulator = match self.accumulator.try_lock() {
                Ok(accumulator) => accumulator,
                Err(TryLockError::Poisoned(accumulator)) => accumulator.into_inner(),
                // Whoever holds the lock looks again after it lets go.
                Err(TryLockError::WouldBlock) => return,
            };
            let has_ended = self.inbox.has_ended();
            accumulator.work(self);
            if has_ended && accumulator.ended.is_none() {
                accumulator.end(&Error::stopped());
            }
            if !self.release(accumulator) {
                return;
            }
        }
    }
}

impl RecordAccumulator {
    /// Takes over the topic's partitions and its size limit.
    fn apply_topic(&mut self, topic: &Topic, bytes_max: usize) {
        let batch_bytes_max = BATCH_BYTES_MAX.min(bytes_max);
        self.bytes_max = bytes_max;
        self.queues.iter_mut().for_each(|queue| queue.batch_bytes_max = batch_bytes_max);
        let new = (0..).take(topic.partitions.len()).skip(self.queues.len());
        self.queues
            .extend(new.map(|index| PartitionSendQueue::new(index, batch_bytes_max).with(self.options)));
    }

    /// Whether the topic takes a batch with one record of `len` bytes.
    fn allows(&self, len: usize) -> bool {
        len + HEADER_BYTES <= self.bytes_max
    }

    /// Ends the linger time of all batches, then sends the batches that are ready (see [`Self::work`]).
    fn send_all(&mut self, shared: &ProducerShared) {
        for (index, queue) in self.queues.iter_mut().enumerate() {
            if queue.end_linger() && queue.can_send() {
                self.to_send.push(index);
            }
        }
        self.work(shared);
    }

    /// Handles responses, and sends the batches that are ready.
    fn work(&mut self, shared: &ProducerShared) {
        while let Some((Token(token), answer)) = shared.inbox.next() {
            let Answer::Appended(answer) = answer else { unreachable!("a producer only appends") };
            let index = usize::try_from(token).expect("it is the index of a partition");
            self.on_answer(shared, index, answer);
        }
        while let Some(index) = self.to_send.pop() {
            if self.awaits_producer_id || self.ended.is_some() {
                continue;
            }
            let now = clock::now();
            if shared.hold_for_coalescing(&mut self.queues[index], index, now) {
                continue;
            }
            let Some(records) = self.queues[index].next(now, self.identity) else { continue };
            let op = Op::Append {
                acks: shared.acks,
                deadline: now + APPEND_TIMEOUT.min(self.options.timeout),
                records,
            };
            let partition = u32::try_from(index).expect("partitions are few");
            match shared.routes.submit(partition, Token(index as u64), op) {
                Ok(true) => {}
                Ok(false) => self.on_answer(shared, index, Err(PartitionError::NotOwned)),
                Err(error) => self.end(&error),
            }
        }
    }

    fn on_answer(
        &mut self,
        shared: &ProducerShared,
        index: usize,
        answer: Result<highwater_shards::mail::Appended, PartitionError>,
    ) {
        match self.queues[index].on_answer(clock::now(), answer) {
            SendOutcome::Retry => shared.schedule_send(RETRY, index),
            next @ (SendOutcome::Done(room) | SendOutcome::FailedSequenceUnknown(room)) => {
                self.used_bytes -= room;
                self.has_freed = true;
                self.to_send.push(index);
                if matches!(next, SendOutcome::FailedSequenceUnknown(_))
                    && self.identity.is_some()
                    && !self.awaits_producer_id
                {
                    self.awaits_producer_id = true;
                    shared.renew_producer_id(Duration::ZERO);
                }
            }
        }
    }

    fn end(&mut self, error: &Error) {
        self.ended = Some(error.clone());
        self.queues.iter_mut().for_each(|queue| queue.fail_all(error));
        self.used_bytes = 0;
    }
}
