//! Publishes records from any thread.

mod deliveries;
mod delivery;
mod failures;
mod index_set;
mod line;
mod overflow;
mod send_queue;
mod sender;
mod spares;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[cfg(feature = "compression")]
use highwater_shards::batch::Compression;
use highwater_shards::mail::Acks;

pub use deliveries::Deliveries;
pub use delivery::{Delivery, Placed};
pub use sender::Claim;

use super::errands::TryCall;
use super::handle_env::HandleEnv;
use super::record::Record;
use crate::handle::{Error, Pending, Result};
use delivery::RecordTicket;
use send_queue::SendOptions;
use sender::{Entry, Sender};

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
    options: SendOptions,
}

impl ProducerBuilder {
    #[doc(hidden)]
    pub fn new(env: &Arc<HandleEnv>, topic: &str) -> Self {
        Self {
            env: Arc::clone(env),
            topic: topic.to_owned(),
            acks: Acks::All,
            buffer_bytes: 32 << 20,
            options: SendOptions::default(),
        }
    }

    /// Acknowledges a record once the leader has it (`acks=1`), without waiting for all in-sync replicas. A crash of
    /// the leader can then lose the record.
    pub fn leader_only(mut self) -> Self {
        self.acks = Acks::Leader;
        self
    }

    /// Sets how many bytes may be queued or in flight. The default is 32 MiB. One record may exceed that.
    ///
    /// A quarter is kept in equal shares for the partitions, so that those without a leader cannot take all the room.
    pub fn buffer_bytes(mut self, bytes: usize) -> Self {
        self.buffer_bytes = bytes;
        self
    }

    /// Lets each batch wait up to `time` (at most an hour) for more records, which trades latency for throughput. The
    /// wait ends early when the batch or the buffer is full, on [`Producer::flush`], when the producer is dropped,
    /// and when the engine stops.
    ///
    /// The default is zero. A batch can also wait for [other reasons](Producer#when-a-batch-leaves).
    pub fn linger(mut self, time: Duration) -> Self {
        self.options.linger = time.min(LINGER_MAX);
        self
    }

    /// Holds no batch for a time, whatever [`Self::linger`] says. A batch then waits only for those in flight.
    pub fn never_hold(mut self) -> Self {
        self.options.may_hold = false;
        self
    }

    /// Sets whether the log deduplicates retried batches. It does by default. Without that, only one batch of a
    /// partition is in flight.
    pub fn idempotent(mut self, is_idempotent: bool) -> Self {
        self.options.is_idempotent = is_idempotent;
        self
    }

    /// Sets how long after its call a record fails, at most an hour. The default is 120 s. The linger does not count,
    /// nor does the time for which a quota holds the producer back. A batch fails as a whole, so its earlier records can
    /// fail later by up to a thirty-second of `time`.
    pub fn timeout(mut self, time: Duration) -> Self {
        self.options.timeout = time.min(LINGER_MAX);
        self
    }

    /// Compresses batches, which is off by default. One helper thread does that for all partitions of this producer.
    #[cfg(feature = "compression")]
    pub fn compression(mut self, codec: Compression) -> Self {
        self.options.codec = codec;
        self
    }

    /// Opens the producer. Records wait in the buffer until the producer has its id, so only a `Remote` blocks here.
    ///
    /// # Errors
    /// When there is no such topic, or the engine has stopped.
    pub fn open(self) -> Result<Producer> {
        self.env.load_topic_blocking(&self.topic)?;
        self.open_loaded()
    }

    /// Like [`Self::open`], without blocking.
    pub fn open_async(self) -> Pending<Producer> {
        Pending::begun(async move {
            self.env.load_topic(&self.topic).await?;
            self.open_loaded()
        })
    }

    fn open_loaded(mut self) -> Result<Producer> {
        if !self.options.may_hold {
            self.options.linger = Duration::ZERO;
        }
        let image = self.env.image();
        let topic = image.topic(&self.topic).ok_or_else(|| Error::no_topic(&self.topic))?;
        if self.env.has_stopped() {
            return Err(Error::stopped());
        }
        super::service::check_ordinary(topic)?;
        let sender = Sender::open(self.env, topic, self.acks, self.buffer_bytes, self.options)?;
        Ok(Producer(Arc::new(ProducerHandle(sender)), Arc::default()))
    }
}

/// Publishes records to one topic. Clones share one buffer, and may be used by any thread.
///
/// Records that were enqueued are delivered even if the producer is dropped, and a stop of the engine waits for them.
///
/// While the buffer has room, a record is copied once, into its batch. New batches use the memory of acknowledged ones,
/// of which the producer keeps up to its buffer's size (at least 4 MiB) until it has not been needed for a minute.
/// For the highest rate, call [`Self::enqueue`] and then [`Self::flush`], or keep some thousands of records in flight.
///
/// # When a batch leaves
/// A lone record leaves at once. A partition has at most five batches in flight, and further records collect in the
/// next one. If the last commit took less than 50 µs, records already collect behind one batch in flight.
///
/// Besides [`ProducerBuilder::linger`], two rules hold a batch that is not full for a time. Both end as soon as you
/// wait or poll for any record, and [`ProducerBuilder::never_hold`] switches them off.
/// - While a partition gets more than 250,000 records a second, each batch grows for up to 200 µs.
/// - Just after an awaited batch of several records was answered, new records collect for up to 0.5 ms. The records
///   with which a caller refills its window thus share one commit. Calls to a service are grouped in the same way.
///
/// # Refused records
/// A record that the topic refuses for its size, its timestamp or a missing key fails alone, and the rest of its batch
/// is sent again. The producer finds a refused timestamp by halving the batch, which takes several round trips for each.
///
/// A batch cannot be split if an earlier attempt may be in the log, as after a timeout, a restart or a change of the
/// leader. All its records then fail as `NotAvailable`, and [`Error::outcome`] says whether they may be stored.
///
/// # A thread that polls
/// In the steady state, [`Self::try_enqueue`], [`Self::try_claim`], [`Claim::commit`], [`Delivery::try_recv`],
/// [`Deliveries::try_recv`] and [`Consumer::try_recv`](crate::Consumer::try_recv) neither sleep, allocate nor compress.
/// With `cores.poll_shards`, and for other nodes' partitions `cores.poll_client`, they make no system call either.
///
/// The steady state excludes errors, changes of the metadata, and loads that need more memory than the last minute did.
///
/// These calls never wait for another thread. If one has the producer's lock, a call spins for up to 20 µs, and then
/// leaves a copy of its record to that thread. A claim then allocates its room, and so do copies beyond the first 256
/// or 32 KiB. Such a call cannot use its partition's share of the buffer, so it finds the buffer full a little sooner.
pub struct Producer(
    Arc<ProducerHandle>,
    /// The number of failed records that this clone's flushes need not report.
    Arc<AtomicU64>,
);

impl Clone for Producer {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0), Arc::new(self.0.0.reported.load(Ordering::Relaxed).into()))
    }
}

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
    /// If the buffer is full, the record first waits for room, behind earlier ones of its partition.
    pub fn publish(&self, record: Record<'_>) -> Pending<Placed> {
        match self.0.0.push(&record) {
            Entry::Taken(ticket) => ticket.into_published(),
            Entry::Waiting(place) => Pending::new(async { place.turn().await?.into_delivery().await }),
        }
    }

    /// Enqueues a record as soon as the buffer has room. Await the returned [`Delivery`] for the acknowledgement.
    pub fn enqueue(&self, record: Record<'_>) -> Pending<Delivery> {
        match self.0.0.push(&record) {
            Entry::Taken(ticket) => ticket.into_enqueued(),
            Entry::Waiting(place) => {
                Pending::new(async { place.turn().await.map(RecordTicket::into_delivery) })
            }
        }
    }

    /// Enqueues a record if the buffer has room, and no earlier one waits for it.
    ///
    /// # Errors
    /// When the buffer is full. [`Full`] gives the record back.
    pub fn try_enqueue<'a>(&self, record: Record<'a>) -> Result<Delivery, Full<'a>> {
        let _call = TryCall::begin();
        self.0.0.try_push(&record).map(RecordTicket::into_delivery).ok_or(Full(record))
    }

    /// Like [`Self::try_enqueue`], but you write a value of `len` bytes straight into the batch. `record` gives all but
    /// the value. The value is copied only if the batch leaves or gets another record before the commit.
    ///
    /// ```
    /// # fn send(producer: &highwater::Producer, price: u64) {
    /// if let Ok(mut claim) = producer.try_claim(highwater::Record::default().key("ACME"), 8) {
    ///     claim.value_mut().copy_from_slice(&price.to_le_bytes());
    ///     claim.commit();
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the buffer is full. A claim counts against the buffer from its commit on, which never fails for room.
    ///
    /// # Panics
    /// If `len` is 2 GiB or more.
    pub fn try_claim<'a>(&'a self, record: Record<'a>, len: usize) -> Result<Claim<'a>, Full<'a>> {
        let _call = TryCall::begin();
        Claim::new(&self.0.0, record, len).map_err(Full)
    }

    /// Waits until the records of all earlier calls are acknowledged, whichever clone has made them. Fails if any
    /// record has failed since the last flush of this clone, so no clone takes an error away from another. A new clone
    /// does not hear of failures that a flush has reported before.
    pub fn flush(&self) -> Pending<()> {
        if self.0.0.is_inherited() {
            return Pending::ready(Err(Error::stopped()));
        }
        let (sender, reported, place) = (Arc::clone(&self.0.0), Arc::clone(&self.1), self.0.0.flush());
        Pending::new(async move {
            // Another flush of this clone may take the error of these first.
            let mut seen = None;
            for delivery in place.turn().await? {
                seen = seen.or(delivery.whole_batch().await.err());
            }
            sender.report_failure(&reported).or(seen).map_or(Ok(()), Err)
        })
    }
}

/// The handle that all clones of a producer share. Pending records are still sent after the last clone is dropped.
struct ProducerHandle(Arc<Sender>);

impl Drop for ProducerHandle {
    fn drop(&mut self) {
        if !self.0.is_inherited() {
            self.0.orphan();
        }
    }
}
